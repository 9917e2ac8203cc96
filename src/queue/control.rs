//! Finds one job of an open queue, and acts on it.

use std::ops::ControlFlow;

use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::queue::catch_up::{CaughtUp, Control};
use crate::queue::job_info::{JobAction, JobInfo, JobKey, JobState};
use crate::queue::migrate;
use crate::queue::partition::dead_letter::{DELIVERIES, ERROR, REASON, header, is_same_job, job_of, origin, removing};
use crate::queue::partition::single_job::{JOB_ID, Obstacle, id_is_taken};
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::dead_jobs::{id_hash, position_hash};
use crate::queue::store::job_ids::JobId;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::RetryDelay;
use crate::queue::store::stored_state::RowId;

/// The partition and the offset of a job, and the time at which it was sent if that is known.
type Place<'a> = (&'a QueuePartition, Offset, Option<Timestamp>);

/// A job that has left the queue, and the time at which it was sent if that is known. It may have a dead letter.
type Finished = (JobInfo, Option<Timestamp>);

/// How a dead job comes back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Redrive {
    /// With its ID, for this queue only, and if possible at its own offset.
    InPlace,
    /// As an ordinary new record, which keeps only its priority.
    AsNew,
}

/// A job in a dead-letter topic.
struct DeadJob {
    info: JobInfo,
    /// The job as it was sent.
    record: JobRecord,
    /// Its letters, newest first, each with the row of its partition. One that has died before the migration can have several.
    letters: Vec<(RowId, JobRecord)>,
}

impl DeadJob {
    fn age(&self) -> (Timestamp, Offset) {
        (self.record.timestamp(), self.record.offset())
    }
}

impl Control<'_> {
    /// Applies `action` to the job `key`, and describes the result once it is durable. Returns `None` if no such job is known.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if `key` is ambiguous, or names another topic. Any error from reading or writing the queue.
    pub(crate) fn job(&self, key: &JobKey, action: JobAction) -> Result<Option<JobInfo>> {
        let action = match action {
            JobAction::RunAfter(delay) => {
                JobAction::RunAt(RetryDelay::new(self.queue.context.clock.now(), delay).not_before)
            }
            other => other,
        };
        let mut caught_up = self.catch_up(Some(key));
        let mut job = caught_up.act_on_unfinished(key, action)?.ok();
        if job.is_none() {
            if action == JobAction::Redrive {
                self.wait_for_quota()?;
            }
            self.queue.catch_up(self.partitions)?;
            let _no_redrive = self.queue.table.redriving.lock();
            // A redrive may have brought the job back meanwhile, or a producer may have sent it again.
            caught_up = self.catch_up(Some(key));
            job = match caught_up.act_on_unfinished(key, action)? {
                Ok(job) => Some(job),
                Err(finished) => caught_up.act_on_ended(key, finished, action)?,
            };
        }
        if job.as_ref().is_some_and(|job| job.was_changed) {
            self.queue.counters.cancelled.add(u64::from(action == JobAction::Cancel));
            self.queue.counters.revocations.add(u64::from(action != JobAction::Cancel));
            self.queue.changed.notify_all();
            if !seeded_bug!("queue_steers_without_sync") {
                self.sync()?;
            }
        }
        Ok(job)
    }

    pub(super) fn sync(&self) -> Result<()> {
        let changelog = self.queue.table.changelog();
        let end = changelog.end();
        changelog.sync_to(end)?;
        self.partitions.iter().for_each(|partition| partition.note_synced(end));
        Ok(())
    }

    /// Returns one partition of each topic.
    pub(super) fn firsts(&self) -> impl Iterator<Item = &QueuePartition> {
        self.partitions.iter().map(|partition| &**partition).filter(|partition| partition.name().partition == 0)
    }
}

impl CaughtUp<'_> {
    /// Applies `action` to the job `key` if that is unfinished. The inner error has its description as a finished job.
    fn act_on_unfinished(&self, key: &JobKey, action: JobAction) -> Result<Result<JobInfo, Option<Finished>>> {
        let place = match key {
            JobKey::Id(id) => self.find_id(id)?,
            JobKey::Position { topic, partition, offset } => match self.partition(topic.as_deref(), *partition)? {
                Some(queue_partition) if *offset < self.end_of(queue_partition)? => {
                    Some((queue_partition, *offset, None))
                }
                _ => None,
            },
        };
        let Some((queue_partition, offset, sent)) = place else { return Ok(Err(None)) };
        Ok(self.apply(queue_partition, offset, action)?.ok_or_else(|| {
            // A record behind an open transaction is not a job yet.
            let job = describe_finished(queue_partition, offset);
            (job.outcome.is_some() || offset < queue_partition.jobs.lock().scanned).then_some((job, sent))
        }))
    }

    /// Applies `action` to the job at `offset`, if that is unfinished.
    pub(super) fn apply(
        &self,
        partition: &QueuePartition,
        offset: Offset,
        action: JobAction,
    ) -> Result<Option<JobInfo>> {
        let Some(job) = partition.apply_action(offset, JobAction::LookUp, &[])? else { return Ok(None) };
        let mut rivals = Vec::new();
        match action {
            JobAction::LookUp => return Ok(Some(job)),
            JobAction::Cancel => self.drop_duplicates(partition, &job),
            // Running a job now claims no ID, and so needs no other partition.
            JobAction::RunAt(time) if time <= self.queue.context.clock.now() => {}
            JobAction::RunAt(_) | JobAction::Redrive => {
                rivals = self.pending_rivals(partition, offset, job.id.as_deref())?
            }
            _ => {}
        }
        partition.apply_action(offset, action, &rivals)
    }

    /// Keeps the duplicates of a job that is about to be cancelled from inheriting its ID, as far as they can be read.
    fn drop_duplicates(&self, partition: &QueuePartition, job: &JobInfo) {
        if job.id.is_some() {
            let _ = self.topic_of(partition).try_for_each(|other| self.end_of(other).map(drop));
        }
    }

    pub(super) fn find_partition(&self, topic: &str, partition: PartitionId) -> Option<&QueuePartition> {
        let is_meant = |queue_partition: &&QueuePartition| {
            queue_partition.name().partition == partition && queue_partition.topic().name().as_str() == topic
        };
        self.partitions.iter().map(|queue_partition| &**queue_partition).find(is_meant)
    }

    /// Returns the partition that a position names, if it exists.
    fn partition(&self, topic: Option<&str>, partition: PartitionId) -> Result<Option<&QueuePartition>> {
        let names = Vec::from_iter(self.firsts().map(|queue_partition| queue_partition.topic().name().as_str()));
        match (topic, &names[..]) {
            (Some(topic), _) if names.contains(&topic) => Ok(self.find_partition(topic, partition)),
            (None, [only]) => Ok(self.find_partition(only, partition)),
            _ => {
                let limit = format!("a job's position must name one of the queue's topics: {}", names.join(", "));
                Err(Error::InvalidConfig { setting: "topic", value: topic.unwrap_or("nothing").into(), limit })
            }
        }
    }

    /// Returns the place of the unfinished job with `id`, or else of the newest one that is finished or dead.
    fn find_id(&self, id: &[u8]) -> Result<Option<Place<'_>>> {
        self.partitions.iter().try_for_each(|queue_partition| self.end_of(queue_partition).map(drop))?;
        let mut unfinished = Vec::new();
        let mut finished = None::<Place<'_>>;
        for first in self.firsts() {
            let hash = JobId::new(first.topic().id(), id, Timestamp(0), Timestamp(0)).hash;
            let partition_of = |partition| self.find_partition(first.topic().name().as_str(), partition);
            self.topic_of(first).try_for_each(migrate::job_ids)?;
            let claims = self.queue.table.read(|state| Vec::from_iter(state.ids(first.row).with_hash(hash)));
            let former = self.queue.table.read(|state| state.ids(first.row).former.get(hash));
            for (partition, claim) in former.into_iter().chain(claims.iter().copied()) {
                let Some((queue_partition, offset)) = partition_of(partition).zip(claim.offset) else { continue };
                let place = (queue_partition, offset, Some(claim.id.sent));
                if queue_partition.read_row(|row| row.is_live(offset)) {
                    // A redriven job can have its ID both as a former and as a current one.
                    unfinished.retain(|(other, at, _): &Place<'_>| (other.row, *at) != (queue_partition.row, offset));
                    unfinished.push(place);
                } else if finished.is_none_or(|(.., sent)| sent <= place.2) {
                    finished = Some(place);
                }
            }
        }
        if let [_, _, ..] = unfinished[..] {
            let shown = unfinished
                .iter()
                .take(10)
                .map(|(queue_partition, offset, _)| format!("{} at {offset}", queue_partition.name()));
            let count = unfinished.len();
            let shown = Vec::from_iter(shown).join(", ");
            let limit = format!("{count} unfinished jobs have this ID ({shown}); name one by its position");
            return Err(Error::InvalidConfig { setting: JOB_ID, value: id.escape_ascii().to_string(), limit });
        }
        Ok(unfinished.pop().or(finished))
    }

    /// Applies `action` to the dead job that `key` names, or else returns the `finished` one.
    pub(super) fn act_on_ended(
        &self,
        key: &JobKey,
        finished: Option<Finished>,
        action: JobAction,
    ) -> Result<Option<JobInfo>> {
        let is_superseded = |dead: &DeadJob| match &finished {
            // The letter is from an earlier topic of that name, or from before a reset.
            Some((job, _)) if JobKey::from(job) == JobKey::from(&dead.info) => {
                let partition = self.find_partition(&job.topic, job.partition);
                partition.is_some_and(|partition| partition.has_ended_otherwise(job.offset))
            }
            // A job that was sent again after its death may have succeeded, and must not be run once more by its ID.
            Some((_, sent)) => *sent >= Some(dead.record.timestamp()),
            None => false,
        };
        let dead = self.find_dead(key, finished.as_ref().map(|(job, _)| job))?.filter(|dead| !is_superseded(dead));
        dead.map_or(Ok(finished.map(|(job, _)| job)), |dead| self.act_on_dead(dead, action).map(Some))
    }

    /// Returns the newest dead job that `key` names. `known` is the newest job that the rows have for that key.
    fn find_dead(&self, key: &JobKey, known: Option<&JobInfo>) -> Result<Option<DeadJob>> {
        let id = match key {
            JobKey::Id(id) => &id[..],
            JobKey::Position { topic, partition, offset } => {
                let only_topic =
                    self.firsts().next().map_or("", |queue_partition| queue_partition.topic().name().as_str());
                return self.dead_at((topic.as_deref().unwrap_or(only_topic), *partition, *offset), None);
            }
        };
        let at = |job: &JobInfo| self.dead_at((&job.topic, job.partition, job.offset), Some(id));
        // Any number of dead jobs can have the ID, so only the one that has died last is read.
        let last = self.newest_dead(id_hash(id), &|job| job.id.as_deref() == Some(id), ControlFlow::Break(()))?;
        let Some(last) = last else { return Ok(None) };
        let known = known.filter(|job| JobKey::from(*job) != JobKey::from(&last.info));
        let newer = known.map(at).transpose()?.flatten().filter(|job| job.age() > last.age());
        newer.map_or_else(|| at(&last.info), |job| Ok(Some(job)))
    }

    /// Returns the newest dead job at `position`, with all its letters. It must have the `id` if there is one.
    fn dead_at(&self, position: (&str, PartitionId, Offset), id: Option<&[u8]>) -> Result<Option<DeadJob>> {
        let is_meant = |job: &JobInfo| {
            (job.topic.as_str(), job.partition, job.offset) == position && (id.is_none() || job.id.as_deref() == id)
        };
        self.newest_dead(position_hash(position), &is_meant, ControlFlow::Continue(()))
    }

    /// Returns the newest of the dead jobs with `hash` that are meant. `after_match` says whether to read older letters too.
    fn newest_dead(
        &self,
        hash: u32,
        is_meant: &dyn Fn(&JobInfo) -> bool,
        after_match: ControlFlow<()>,
    ) -> Result<Option<DeadJob>> {
        let mut newest = None::<DeadJob>;
        for topic in &self.dead_letters {
            migrate::letters(&self.queue.table, &self.queue.context, topic)?;
            topic.find(hash, &mut |row, letter| {
                let info = describe_letter(&letter.view())
                    .filter(|job| is_meant(job) && !self.is_of_other_topic(&letter, Redrive::InPlace));
                let Some(info) = info else { return Ok(ControlFlow::Continue(())) };
                let job = DeadJob { info, record: job_of(&letter)?.0, letters: vec![(row, letter)] };
                match &mut newest {
                    Some(known)
                        if JobKey::from(&known.info) == JobKey::from(&job.info)
                            && is_same_job(&known.record, &job.record) =>
                    {
                        known.letters.extend(job.letters);
                    }
                    Some(known) if known.age() >= job.age() => {}
                    _ => newest = Some(job),
                }
                Ok(after_match)
            })?;
        }
        Ok(newest)
    }

    fn act_on_dead(&self, DeadJob { info: dead, record, letters }: DeadJob, action: JobAction) -> Result<JobInfo> {
        let mut updates = Vec::new();
        let (row, letter) = letters.first().expect("a dead job has a letter");
        let partition = self.find_partition(&dead.topic, dead.partition);
        let job = match action {
            JobAction::Cancel => {
                if let Some(partition) = partition {
                    self.drop_duplicates(partition, &dead);
                    updates = partition.cancelling((*row, letter.offset()), &record);
                }
                JobInfo { state: JobState::Cancelled, ..dead }
            }
            JobAction::Redrive => {
                let is_in_place = match self.send_back(*row, std::slice::from_ref(letter))?[..] {
                    [(_, Obstacle::Id)] => return Err(id_is_taken(&dead)),
                    [(_, Obstacle::Room)] => return Err(self.state_limit_error()),
                    [(_, Obstacle::Unreadable(ref error))] => return Err(error.clone()),
                    [(_, Obstacle::Ended)] => true,
                    ref obstacles => obstacles.is_empty(),
                };
                let sent = JobInfo { state: JobState::Ready, deliveries: Some(0), error: None, reason: None, ..dead };
                match partition.filter(|_| is_in_place) {
                    // The job is not there if it has run already.
                    Some(partition) => {
                        self.apply(partition, sent.offset, JobAction::LookUp)?.unwrap_or_else(|| JobInfo {
                            state: JobState::Finished,
                            outcome: describe_finished(partition, sent.offset).outcome,
                            ..sent
                        })
                    }
                    None => sent,
                }
            }
            _ => return Ok(dead),
        };
        let letters = Vec::from_iter(letters.iter().map(|(row, letter)| (*row, letter.offset())));
        self.queue.table.update_rows(|state| [removing(state, &letters), updates].concat())?;
        Ok(JobInfo { was_changed: true, ..job })
    }
}

/// Describes the job of a dead letter, unless the letter does not say where that was.
fn describe_letter(letter: &RecordView<'_>) -> Option<JobInfo> {
    let (topic, partition, offset) = origin(letter)?;
    Some(JobInfo {
        deliveries: header(letter, DELIVERIES).and_then(|text| text.parse().ok()),
        error: header(letter, ERROR).map(Into::into),
        reason: header(letter, REASON).map(Into::into),
        ..JobInfo::new(JobState::Dead, topic, partition, offset).with_record(letter)
    })
}

/// Describes the finished job at `offset`.
fn describe_finished(partition: &QueuePartition, offset: Offset) -> JobInfo {
    let name = partition.name();
    let outcome = partition.read_row(|row| row.endings.outcome(offset));
    JobInfo { outcome, ..JobInfo::new(JobState::Finished, name.topic.as_str(), name.partition, offset) }
}
