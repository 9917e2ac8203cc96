//! Steers the jobs of an open queue: finds one job and acts on it, and redrives or drops dead letters.
//!
//! A redriven job returns as a parked job at its own offset, with a copy of its record. The topic does not change, so no
//! other reader sees the job again. Only if that offset is not the job's any more, it is sent as a new record.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::partition::replication::Capability;
use crate::common::config::{Acks, OnThrottle};
use crate::common::error::{Error, Result};
use crate::common::record::{Header, RecordView};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::platform::time::Deadline;
use crate::queue::access::Access;
use crate::queue::job_info::{JobAction, JobInfo, JobKey, JobState};
use crate::queue::job_options::{self, JobHeaders};
use crate::queue::open_queue::OpenQueue;
use crate::queue::partition::dead_letter::{
    DELIVERIES, DeadLetters, ERROR, Letters, REASON, copy_of, encode_job, header, origin,
};
use crate::queue::partition::intake::state_limit_error;
use crate::queue::partition::loader::Loader;
use crate::queue::partition::state::{Blocking, QueuePartition};
use crate::queue::partition::steering::{Obstacle, Returning, due_after_redrive, id_is_taken, is_same_job};
use crate::queue::store::job_ids::{Claim, JobId};
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::RetryDelay;
use crate::queue::store::state_record::StateUpdate;
use crate::queue::store::stored_state::RowId;

/// The most dead letters that are redriven with one fsync.
const REDRIVE_BATCH_MAX: usize = 256;
/// The interval at which a node checks whether it has learnt the other nodes' releases.
const LEVELS_CHECK: Duration = Duration::from_millis(10);

/// The partitions and dead-letter topics of a queue that `caller` has been authorized to steer.
pub(crate) struct Control<'a> {
    pub(crate) queue: &'a OpenQueue,
    pub(crate) lines: &'a [Arc<QueuePartition>],
    pub(crate) dead_letters: Vec<Arc<DeadLetters>>,
    /// The identity whose quota a redrive uses.
    pub(crate) caller: &'a Caller,
}

/// The partition and the offset of a job.
type Place<'a> = (&'a QueuePartition, Offset);

impl OpenQueue {
    /// Checks that every node knows the state that steering writes. Waits for their reports if this node has just started.
    ///
    /// # Errors
    /// [`Error::Unsupported`] or [`Error::Closed`].
    pub(crate) fn check_steering(&self) -> Result<()> {
        loop {
            self.context.check_open()?;
            match self.context.role().supports(Capability::SteeredJobs) {
                Some(true) => return Ok(()),
                Some(false) => {
                    let what =
                        "a node of the cluster is too old to steer jobs or pause a queue; upgrade every node first";
                    return Err(Error::Unsupported { what: what.into() });
                }
                None => _ = self.changed.wait_without_spinning(Deadline::after(LEVELS_CHECK), || None::<()>),
            }
        }
    }
}

impl Control<'_> {
    /// Applies `action` to the job `key`, and describes the result once it is durable. Returns `None` if no such job is known.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if `key` is ambiguous, or names another topic. Any error from reading or writing the queue.
    pub(crate) fn job(&self, key: &JobKey, action: JobAction) -> Result<Option<JobInfo>> {
        self.queue.check_steering()?;
        let action = match action {
            JobAction::RunAfter(delay) => {
                JobAction::RunAt(RetryDelay::new(self.queue.context.clock.now(), delay).not_before)
            }
            other => other,
        };
        let mut job = self.act_on_unfinished(key, action)?.ok();
        let failed = job.clone().filter(|job| job.state == JobState::Cancelled && job.reason.is_some());
        if job.is_none() {
            if action == JobAction::Redrive {
                self.wait_for_quota()?;
            }
            let _no_redrive = self.queue.table.redriving.lock();
            // A redrive may have brought the job back meanwhile.
            job = match self.act_on_unfinished(key, action)? {
                Ok(job) => Some(job),
                Err(finished) => self.act_on_dead(key, action)?.or(finished),
            };
        }
        if job.as_ref().is_some_and(|job| job.was_changed) {
            self.queue.counters.cancelled.add(u64::from(action == JobAction::Cancel));
            self.queue.changed.notify_all();
            if !seeded_bug!("queue_steers_without_sync") {
                self.sync()?;
            }
        }
        failed.map(|job| self.drop_stray_letter(&job)).transpose()?;
        Ok(job)
    }

    /// Drops the dead letter of a failed job that has been cancelled, in case its write has succeeded despite an error.
    fn drop_stray_letter(&self, job: &JobInfo) -> Result<()> {
        let (key, _no_redrive) = (job.into(), self.queue.table.redriving.lock());
        // The dead-letter topic may be unreadable, since it was unwritable.
        let letter = self.act_on_dead(&key, JobAction::LookUp).ok().flatten();
        if letter.is_some_and(|letter| (&letter.id, &letter.key, &letter.value) == (&job.id, &job.key, &job.value)) {
            self.act_on_dead(&key, JobAction::Cancel)?;
        }
        self.sync()
    }

    fn sync(&self) -> Result<()> {
        let changelog = self.queue.table.changelog();
        changelog.sync_to(changelog.end())
    }

    /// Applies `action` to the job `key` if that is unfinished. The inner error has its description as a finished job.
    fn act_on_unfinished(&self, key: &JobKey, action: JobAction) -> Result<Result<JobInfo, Option<JobInfo>>> {
        let place = match key {
            JobKey::Id(id) => self.find_id(id)?,
            JobKey::Position { topic, partition, offset } => match self.line(topic.as_deref(), *partition)? {
                Some(line) if *offset < line.intake().catch_up()? => Some((line, *offset)),
                _ => None,
            },
        };
        let Some((line, offset)) = place else { return Ok(Err(None)) };
        // Duplicates in other partitions must not inherit the ID of a cancelled job.
        self.lines.iter().filter(|_| action == JobAction::Cancel).for_each(|it| it.intake().scan(Blocking::Allowed));
        Ok(line.single_jobs().apply(offset, action)?.ok_or_else(|| {
            // A record behind an open transaction is not a job yet.
            let (name, is_read) = (line.partition().name(), offset < line.jobs.lock().scanned);
            is_read.then(|| JobInfo::new(JobState::Finished, name.topic.as_str(), name.partition, offset))
        }))
    }

    /// Returns one partition of each topic.
    fn firsts(&self) -> impl Iterator<Item = &QueuePartition> {
        self.lines.iter().map(|line| &**line).filter(|line| line.partition().name().partition == 0)
    }

    fn find_line(&self, topic: &str, partition: PartitionId) -> Option<&QueuePartition> {
        let is_meant = |line: &&QueuePartition| {
            line.partition().name().partition == partition && line.topic().name().as_str() == topic
        };
        self.lines.iter().map(|line| &**line).find(is_meant)
    }

    /// Returns the partition that a position names, if it exists.
    fn line(&self, topic: Option<&str>, partition: PartitionId) -> Result<Option<&QueuePartition>> {
        let names = Vec::from_iter(self.firsts().map(|line| line.topic().name().as_str()));
        match (topic, &names[..]) {
            (Some(topic), _) if names.contains(&topic) => Ok(self.find_line(topic, partition)),
            (None, [only]) => Ok(self.find_line(only, partition)),
            _ => {
                let limit = format!("a job's position must name one of the queue's topics: {}", names.join(", "));
                Err(Error::InvalidConfig { setting: "topic", value: topic.unwrap_or("nothing").into(), limit })
            }
        }
    }

    /// Returns the place of the unfinished job with `id`, or else of the newest finished one.
    fn find_id(&self, id: &[u8]) -> Result<Option<Place<'_>>> {
        self.lines.iter().try_for_each(|line| line.intake().catch_up().map(drop))?;
        let (mut unfinished, mut finished) = (Vec::new(), None::<(Timestamp, Place<'_>)>);
        for first in self.firsts() {
            let hash = JobId::new(first.topic().id(), id, Timestamp(0), Timestamp(0)).hash;
            let read = || self.queue.table.read(|state| Vec::from_iter(state.ids(first.row).with_hash(hash)));
            let line_of = |partition| self.find_line(first.topic().name().as_str(), partition);
            let mut claims = read();
            if claims.iter().any(|(_, claim)| claim.offset.is_none()) {
                let mut lines = claims.iter().filter_map(|(partition, _)| line_of(*partition));
                lines.try_for_each(|line| line.single_jobs().locate_old_ids())?;
                claims = read();
            }
            for (partition, claim) in claims {
                let Some((line, offset)) = line_of(partition).zip(claim.offset) else { continue };
                if line.read_row(|row| row.is_unfinished(offset)) {
                    unfinished.push((line, offset));
                } else if finished.is_none_or(|(sent, _)| sent <= claim.id.sent) {
                    finished = Some((claim.id.sent, (line, offset)));
                }
            }
        }
        if let [_, _, ..] = unfinished[..] {
            let shown =
                unfinished.iter().take(10).map(|(line, offset)| format!("{} at {offset}", line.partition().name()));
            let (count, shown) = (unfinished.len(), Vec::from_iter(shown).join(", "));
            let limit = format!("{count} unfinished jobs have this ID ({shown}); name one by its position");
            return Err(Error::InvalidConfig { setting: "job ID", value: id.escape_ascii().to_string(), limit });
        }
        Ok(unfinished.pop().or(finished.map(|(_, place)| place)))
    }

    /// Applies `action` to the newest dead job that `key` names. That takes a scan of the dead letters.
    fn act_on_dead(&self, key: &JobKey, action: JobAction) -> Result<Option<JobInfo>> {
        let only_topic = self.firsts().next().map(|line| line.topic().name().as_str());
        let is_meant = |letter: &RecordView<'_>| match key {
            JobKey::Id(id) => JobHeaders::parse(letter).is_ok_and(|options| options.id.is_some_and(|it| it.0 == id)),
            JobKey::Position { topic, partition, offset } => {
                origin(letter) == topic.as_deref().or(only_topic).map(|topic| (topic, *partition, *offset))
            }
        };
        // A crash can leave several letters of one job.
        let (mut found, mut newest) = (Vec::<(RowId, JobRecord)>::new(), None::<JobRecord>);
        for topic in &self.dead_letters {
            topic.scan(REDRIVE_BATCH_MAX, |Letters { row, records, .. }| {
                for letter in records.into_iter().filter(|it| is_meant(&it.view()) && !self.is_of_other_handle(it)) {
                    let job = job_of(&letter)?.0;
                    match found.last().zip(newest.as_ref()) {
                        Some(((_, last), its_job))
                            if origin(&last.view()) == origin(&letter.view()) && is_same_job(its_job, &job) => {}
                        Some(((_, last), _)) if last.timestamp() > letter.timestamp() => continue,
                        _ => found.clear(),
                    }
                    found.push((row, letter));
                    newest = Some(job);
                }
                Ok(REDRIVE_BATCH_MAX)
            })?;
        }
        let Some(((_, letter), record)) = found.last().zip(newest) else { return Ok(None) };
        let Some(dead) = describe_letter(&letter.view()) else { return Ok(None) };
        let line = self.find_line(&dead.topic, dead.partition);
        let job = match action {
            JobAction::Cancel => {
                line.map(|line| line.single_jobs().free_id(&record)).transpose()?;
                JobInfo { state: JobState::Cancelled, ..dead }
            }
            JobAction::Redrive => {
                let is_in_place = match self.send_back(std::slice::from_ref(letter))?[..] {
                    [(_, Obstacle::Id)] => return Err(id_is_taken(&dead)),
                    [(_, Obstacle::Room)] => return Err(self.state_limit_error()),
                    ref obstacles => obstacles.is_empty(),
                };
                let sent = JobInfo { state: JobState::Ready, deliveries: Some(0), error: None, reason: None, ..dead };
                match line.filter(|_| is_in_place) {
                    // The job is not there if it has run already.
                    Some(line) => (line.single_jobs().apply(sent.offset, JobAction::LookUp)?)
                        .unwrap_or(JobInfo { state: JobState::Finished, ..sent }),
                    None => sent,
                }
            }
            _ => return Ok(Some(dead)),
        };
        for (row, letter) in &found {
            self.queue.table.append(*row, &[StateUpdate::Done(letter.offset()..letter.offset() + 1)])?;
        }
        Ok(Some(JobInfo { was_changed: true, ..job }))
    }

    /// Returns whether a dead letter comes from a topic that only another handle of the queue reads.
    fn is_of_other_handle(&self, letter: &JobRecord) -> bool {
        let topic = origin(&letter.view()).map(|(topic, ..)| topic).filter(|topic| self.find_line(topic, 0).is_none());
        topic.is_some_and(|topic| self.queue.wishes.has_topic(topic))
    }

    /// Blocks while the caller has used up its quota for redrives.
    fn wait_for_quota(&self) -> Result<()> {
        let context = &self.queue.context;
        let mut meters =
            self.firsts().filter_map(|line| Access::Redrive.meter(context, self.caller, line.topic().name()));
        meters.try_for_each(|mut meter| meter.pass(|| 0, OnThrottle::Wait, || context.check_open()))
    }

    /// Brings back up to `max` dead jobs, oldest first, and returns their number once that is durable.
    ///
    /// The jobs are stored before the queue stores how far it has read the dead-letter topic. After a crash in between, the
    /// next call brings them back again.
    pub(crate) fn redrive(&self, max: u64) -> Result<u64> {
        // A node that has just started has to learn first whether the jobs can return in place.
        self.queue.check_steering().or_else(|error| if error.is_closed() { Err(error) } else { Ok(()) })?;
        self.wait_for_quota()?;
        let (mut rivals, mut is_full) = (0, false);
        let mut count = self.remove_letters(max, |letters| {
            let mut staying = self.send_back(letters)?;
            staying.retain(|(_, obstacle)| *obstacle != Obstacle::Offset);
            rivals += staying.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Id).count();
            is_full |= staying.iter().any(|(_, obstacle)| *obstacle == Obstacle::Room);
            Ok(staying.into_iter().map(|(index, _)| index).collect())
        })?;
        for line in self.lines {
            let failed = Vec::from_iter(line.jobs.lock().parking.failed().iter());
            let mut offsets = failed.into_iter().flatten();
            while let Some(offset) = offsets.next().filter(|_| count < max) {
                match line.single_jobs().apply(offset, JobAction::Redrive) {
                    Err(Error::InvalidConfig { .. }) => rivals += 1,
                    job => count += u64::from(job?.is_some_and(|job| job.was_changed)),
                }
            }
        }
        if rivals > 0 {
            self.queue
                .report_problem(format!("a redrive has left {rivals} jobs dead, because other jobs have their IDs"));
        }
        self.queue.changed.notify_all();
        self.sync()?;
        if is_full && count == 0 { Err(self.state_limit_error()) } else { Ok(count) }
    }

    fn state_limit_error(&self) -> Error {
        let entries = |line: &&QueuePartition| line.table.read(|state| state.entries_in_topic(line.row));
        let fullest = self.firsts().max_by_key(entries).unwrap_or(&self.lines[0]);
        state_limit_error(self.queue.context.queue_state_limit, fullest.topic().name())
    }

    /// Passes over all dead letters, so that no redrive brings them back, and returns their number.
    #[cfg(feature = "network")]
    pub(crate) fn purge_letters(&self) -> Result<u64> {
        self.remove_letters(u64::MAX, |_| Ok(Vec::new()))
    }

    /// Calls `handle` with up to `max` dead letters, and stores that they are dealt with, except for those whose indexes it
    /// returns. Returns their number.
    fn remove_letters(&self, max: u64, mut handle: impl FnMut(&[JobRecord]) -> Result<Vec<usize>>) -> Result<u64> {
        let (table, mut count) = (&self.queue.table, 0);
        let _one_at_a_time = table.redriving.lock();
        let most = |count: u64| usize::try_from(max - count).unwrap_or(usize::MAX).min(REDRIVE_BATCH_MAX);
        let mut with_gaps = Vec::new();
        for topic in &self.dead_letters {
            topic.scan(most(count), |Letters { row, mut records, end }| {
                let before = records.len();
                records.retain(|letter| !self.is_of_other_handle(letter));
                let (staying, mut indexes) = (handle(&records)?, 0..);
                records.retain(|_| indexes.next().is_some_and(|index| !staying.contains(&index)));
                with_gaps.extend((records.len() < before).then_some(row));
                count += records.len() as u64;
                let done = records.iter().map(|letter| StateUpdate::Done(letter.offset()..letter.offset() + 1));
                let updates = if with_gaps.contains(&row) { done.collect() } else { vec![StateUpdate::Base(end)] };
                if !updates.is_empty() {
                    table.changelog().sync_to(table.append(row, &updates)?)?;
                }
                Ok(most(count))
            })?;
        }
        Ok(count)
    }

    /// Returns the jobs of `letters` to the queue, without an fsync of its state. Returns the indexes of those that could
    /// not return in place, each with the reason.
    fn send_back(&self, letters: &[JobRecord]) -> Result<Vec<(usize, Obstacle)>> {
        let (context, mut obstacles, mut claims) = (&self.queue.context, Vec::new(), Vec::new());
        let mut entries = SortedMap::<&str, usize>::new();
        let mut by_line: SortedMap<RowId, (&QueuePartition, Loader, Vec<ReturningJob>)> = SortedMap::new();
        for (index, letter) in letters.iter().enumerate() {
            let ((record, bytes), letter) = (job_of(letter)?, letter.view());
            let (topic, partition, _) = origin(&letter).unwrap_or_default();
            let due = due_after_redrive(&record, header(&letter, REASON), context.clock.now());
            if let Some(line) = self.find_line(topic, partition) {
                let new = || (line, Loader::new(context, line.partition()), Vec::new());
                let (_, loader, jobs) = by_line.entry(line.row).or_insert_with(new);
                // Of several dead jobs with one ID the oldest returns, whatever its partition.
                let claim = line.claim_of(&record).map(|claim| (line.row, claim));
                let is_rival = |(row, older): &(RowId, Claim)| {
                    claim.is_some_and(|(its_row, claim)| *row != its_row && older.excludes(&claim))
                };
                if (claims.iter().any(is_rival) && line.may_steer()) || line.single_jobs().has_rival(&record) {
                    obstacles.push((index, Obstacle::Id));
                    continue;
                }
                claims.extend(claim);
                if line.single_jobs().can_take_back(loader, &record)? {
                    let stored = || line.table.read(|state| state.entries_in_topic(line.row));
                    let (used, needed) =
                        (entries.entry(topic).or_insert_with(stored), line.single_jobs().entries_for(&record));
                    if *used + needed > context.queue_state_limit {
                        obstacles.push((index, Obstacle::Room));
                        continue;
                    }
                    *used += needed;
                    jobs.push(ReturningJob { index, record, bytes, due });
                    continue;
                }
            }
            obstacles.push((index, Obstacle::Offset));
        }
        for (line, _, jobs) in by_line.into_values().filter(|(.., jobs)| !jobs.is_empty()) {
            obstacles.extend(self.park(line, jobs)?);
        }
        let resent = obstacles.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Offset).map(|(index, _)| {
            let (topic, partition, _) = origin(&letters[*index].view()).unwrap_or_default();
            Ok((topic, partition, job_of(&letters[*index])?.0))
        });
        self.resend(&resent.collect::<Result<Vec<_>>>()?).map(|()| obstacles)
    }

    /// Copies `jobs` to the job store, and parks them in `line`. Returns those that cannot return there now.
    fn park(&self, line: &QueuePartition, mut jobs: Vec<ReturningJob>) -> Result<Vec<(usize, Obstacle)>> {
        let OpenQueue { table, context, .. } = self.queue;
        let copies = Vec::from_iter(jobs.iter_mut().map(|job| std::mem::take(&mut job.bytes)));
        let (store, bytes) = (table.open_job_store(&self.queue.registry)?, copies.iter().map(Vec::len).sum());
        // The store may overdraw the disk budget to free other space, which a redrive does not.
        store.log().admit(bytes as u64)?;
        Access::Redrive.charge(context, self.caller, line.topic().name(), bytes);
        let only_writer = table.collector.lock();
        let copies = store.append(&copies, context.clock.now())?;
        let returning =
            jobs.iter().zip(copies).map(|(job, copy)| Returning { record: &job.record, copy, due: job.due });
        let refused = line.single_jobs().take_back(&Vec::from_iter(returning))?;
        drop(only_writer);
        self.queue.changed.notify_all();
        Ok(refused.into_iter().map(|(at, obstacle)| (jobs[at].index, obstacle)).collect())
    }

    /// Sends jobs as new records to their topics and partitions, or to the queue's first topic if it no longer reads theirs.
    /// A header keeps other queues from running them.
    fn resend(&self, jobs: &[(&str, PartitionId, JobRecord)]) -> Result<()> {
        let queue = self.queue.membership.group();
        for (at, first) in self.firsts().enumerate() {
            let (topic, may_steer) = (first.topic(), first.may_steer());
            let is_for_topic = |name| name == topic.name().as_str() || (at == 0 && self.find_line(name, 0).is_none());
            let (mut records, mut bytes) = (Vec::new(), 0);
            for (_, partition, job) in jobs.iter().filter(|(name, ..)| is_for_topic(name)) {
                let mut record = copy_of(&job.view());
                // With its delay, the job would wait again. An older node would drop it as a duplicate of itself. Invalid
                // options all stay: the job has never waited, and would run too early without them.
                let is_valid = JobHeaders::parse(&job.view()).is_ok();
                let is_kept = |name| name == job_options::PRIORITY || (may_steer && job_options::is_about_id(name));
                record.headers.retain(|it| !is_valid || !it.name.starts_with(job_options::PREFIX) || is_kept(it.name));
                record
                    .headers
                    .extend(may_steer.then_some(Header { name: job_options::QUEUE, value: Some(queue.as_bytes()) }));
                record.partition = Some(*partition).filter(|partition| *partition < topic.partition_count());
                records.push(record);
                bytes += job.size();
            }
            if !records.is_empty() {
                topic.producer_builder().acks(Acks::Synced).build()?.send_batch(&records).map_err(Error::from)?;
                Access::Redrive.charge(&self.queue.context, self.caller, topic.name(), bytes);
            }
        }
        Ok(())
    }
}

/// A dead job as it was sent, as a record and as an encoded copy.
struct ReturningJob {
    /// The index of its letter.
    index: usize,
    record: JobRecord,
    bytes: Vec<u8>,
    due: Timestamp,
}

/// Returns the job of a dead letter as it was sent, as a record and as an encoded copy.
fn job_of(letter: &JobRecord) -> Result<(JobRecord, Vec<u8>)> {
    let bytes = encode_job(&letter.view())?;
    Ok((JobRecord::of_single_batch(bytes.clone()).expect("the batch was just encoded"), bytes))
}

/// Describes the job of a dead letter, unless the letter does not say where that was.
pub(crate) fn describe_letter(letter: &RecordView<'_>) -> Option<JobInfo> {
    let (topic, partition, offset) = origin(letter)?;
    Some(JobInfo {
        deliveries: header(letter, DELIVERIES).and_then(|text| text.parse().ok()),
        error: header(letter, ERROR).map(Into::into),
        reason: header(letter, REASON).map(Into::into),
        ..JobInfo::new(JobState::Dead, topic, partition, offset).with_record(letter)
    })
}
