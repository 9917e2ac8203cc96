//! Redrives the dead jobs of an open queue, and purges jobs.
//!
//! A redriven job returns as a parked job at its own offset, with a copy of its record. The topic does not change, so no
//! other reader sees the job again. Only if that offset is not the job's any more, it is sent as a new record.

use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedMap;
use crate::common::types::{Timestamp, TopicName};
use crate::queue::access::Access;
use crate::queue::catch_up::{CaughtUp, Control};
use crate::queue::control::Redrive;
#[cfg(feature = "listener")]
use crate::queue::job_info::JobState;
use crate::queue::job_info::{JobAction, JobKey};
use crate::queue::job_options::JobHeaders;
use crate::queue::migrate;
use crate::queue::open_queue::OpenQueue;
#[cfg(feature = "listener")]
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::dead_letter::{LetterId, Letters, REASON, header, job_of, origin, removing};
use crate::queue::partition::intake::state_limit_error;
use crate::queue::partition::loader::Loader;
use crate::queue::partition::single_job::{JOB_ID, Obstacle, Returning, due_after_redrive};
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::job_ids::Claim;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::stored_state::RowId;

/// The most dead jobs that are redriven with one fsync. Their updates fit into one batch of the changelog.
const REDRIVE_BATCH_MAX: usize = 256;

/// Deals with some letters of the partition with a row. Returns the indexes of those whose jobs stay dead, and whether to go on
/// in that topic.
type Handle<'a> = dyn FnMut(RowId, &[JobRecord]) -> Result<(Vec<usize>, bool)> + 'a;

/// The number of letters that are dealt with, and the lack of space that has left the others.
struct Removed {
    count: u64,
    shortage: Option<Error>,
}

/// Returns the error of `result` if that is a lack of space, and fails with any other.
fn shortage_of(result: Result<()>) -> Result<Option<Error>> {
    result.map_or_else(|error| if error.is_full() { Ok(Some(error)) } else { Err(error) }, |()| Ok(None))
}

impl Control<'_> {
    /// Returns the result of a redrive that has brought back `count` jobs. A `shortage` is an error only if that is none.
    fn count_or_shortage(&self, count: u64, shortage: Option<Error>) -> Result<u64> {
        match shortage {
            Some(error) if count == 0 => return Err(error),
            Some(error) => self.queue.report_problem(format!("a redrive has left jobs dead after {count}: {error}")),
            None => {}
        }
        Ok(count)
    }

    /// Blocks while the caller has used up its quota for redrives.
    pub(super) fn wait_for_quota(&self) -> Result<()> {
        Access::Redrive.wait_for_quota(
            &self.queue.context,
            self.caller,
            self.firsts().map(|partition| partition.topic().name()),
        )
    }

    /// Brings back up to `max` dead jobs, oldest first, and returns their number once that is durable.
    pub(crate) fn redrive(&self, max: u64, how: Redrive) -> Result<u64> {
        self.wait_for_quota()?;
        // An owner that is cut off may not know of the newest deaths.
        self.queue.context.knowledge.catch_up([ShardKey::METADATA])?;
        let _one_at_a_time = self.queue.table.redriving.lock();
        let caught_up = self.catch_up(None);
        match how {
            Redrive::InPlace => caught_up.bring_back(max),
            Redrive::AsNew => {
                let write_letters = |partition: &Arc<QueuePartition>| {
                    while self.queue.write_dead_letters(partition, None, REDRIVE_BATCH_MAX)? {}
                    Ok(())
                };
                let unwritten = shortage_of(self.partitions.iter().try_for_each(write_letters))?;
                let Removed { count, shortage } = caught_up.remove_letters(max, how, &mut |row, letters| {
                    caught_up.resend(row, letters, how).map(|()| (Vec::new(), true))
                })?;
                self.count_or_shortage(count, shortage.or(unwritten))
            }
        }
    }

    /// Drops the jobs in `state`, and returns their number once that is durable.
    #[cfg(feature = "listener")]
    pub(crate) fn purge(&self, state: JobState) -> Result<u64> {
        if state == JobState::Ready {
            self.queue.backlog.memory_part().map_or(Ok(()), |part| part.flush())?;
        }
        self.queue.catch_up(self.partitions)?;
        let caught_up = self.catch_up(None);
        let mut jobs = 0;
        for partition in self.partitions {
            let purged = partition.purge(state, caught_up.end_of(partition)?);
            self.queue.counters.revocations.add(1);
            self.queue.changed.notify_all();
            let (count, end) = purged?;
            self.queue.table.changelog().sync_to(end)?;
            partition.note_synced(end);
            partition.commit(&self.queue.membership, CommitPolicy::Now);
            jobs += count;
        }
        // The letters go last, so that no job escapes by becoming one in between.
        if state == JobState::Dead {
            let _no_redrive = self.queue.table.redriving.lock();
            let mut free_ids = |_, letters: &[JobRecord]| caught_up.free_ids(letters).map(|()| (Vec::new(), true));
            let Removed { count, shortage } = caught_up.remove_letters(u64::MAX, Redrive::InPlace, &mut free_ids)?;
            jobs += shortage.map_or(Ok(count), Err)?;
        }
        Ok(jobs)
    }
}

impl CaughtUp<'_> {
    /// Returns whether a dead letter comes from a topic of the queue that this handle does not read. Only
    /// the topics that have consumers count for a new record.
    pub(super) fn is_of_other_topic(&self, letter: &JobRecord, how: Redrive) -> bool {
        let topic =
            origin(&letter.view()).map(|(topic, ..)| topic).filter(|topic| self.find_partition(topic, 0).is_none());
        let topic = topic.and_then(|topic| self.queue.context.meta.find(&TopicName::new(topic).ok()?));
        topic.is_some_and(|topic| match how {
            Redrive::InPlace => self.queue.table.worker_settings(self.queue.membership.group(), topic.id).is_some(),
            Redrive::AsNew => self.queue.has_consumers_in(topic.id),
        })
    }

    /// Frees the IDs of the dead jobs of `letters`, without an fsync.
    #[cfg(feature = "listener")]
    fn free_ids(&self, letters: &[JobRecord]) -> Result<()> {
        let mut freed = Vec::new();
        for letter in letters {
            let Some((topic, partition, offset)) = origin(&letter.view()) else { continue };
            let queue_partition = self
                .find_partition(topic, partition)
                .filter(|queue_partition| !queue_partition.read_row(|row| row.is_unfinished(offset)));
            if let Some(queue_partition) = queue_partition.filter(|_| JobHeaders::id_of(&letter.view()).is_some()) {
                freed.extend(queue_partition.freeing(&job_of(letter)?.0).map(|update| (queue_partition.row, update)));
            }
        }
        self.queue.table.update_rows(|_| freed).map(drop)
    }

    fn bring_back(&self, max: u64) -> Result<u64> {
        let mut unreadable = None;
        let mut ended = 0;
        let mut rivals = 0;
        let mut is_full = false;
        let limit = self.queue.context.queue_state_limit;
        // These may get their letters too late for the scan.
        let without_letters =
            Vec::from_iter(self.partitions.iter().map(|partition| (partition, partition.jobs.lock().dead())));
        let Removed { mut count, shortage } = self.remove_letters(max, Redrive::InPlace, &mut |row, letters| {
            let mut staying = self.send_back(row, letters)?;
            for (_, obstacle) in &staying {
                match obstacle {
                    Obstacle::Id => rivals += 1,
                    Obstacle::Room => is_full = true,
                    Obstacle::Unreadable(error) => unreadable = Some(error.clone()),
                    Obstacle::Ended => ended += 1,
                    Obstacle::Offset => {}
                }
            }
            staying.retain(|(_, obstacle)| !matches!(obstacle, Obstacle::Offset | Obstacle::Ended));
            // A job takes up to two entries.
            let room = |partition: &QueuePartition| {
                partition.table.read(|state| limit.saturating_sub(state.entries_in_topic(partition.row)))
            };
            let goes_on = !is_full || self.firsts().any(|partition| room(partition) >= 2);
            Ok((staying.into_iter().map(|(index, _)| index).collect(), goes_on))
        })?;
        count -= ended;
        for (partition, offsets) in without_letters {
            let mut offsets = offsets.into_iter();
            let name = partition.name();
            while let Some(offset) = offsets.next().filter(|_| count < max) {
                let key = JobKey::Position { topic: Some(name.topic.to_string()), partition: name.partition, offset };
                let job = match self.apply(partition, offset, JobAction::Redrive) {
                    Ok(None) if !is_full => self.act_on_ended(&key, None, JobAction::Redrive),
                    job => job,
                };
                match job {
                    Err(Error::InvalidConfig { setting: JOB_ID, .. }) => rivals += 1,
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
        if let Some(error) = unreadable {
            if count == 0 {
                return Err(error);
            }
            self.queue.report_problem(format!("a redrive has left jobs dead whose IDs it cannot check: {error}"));
        }
        if is_full && count == 0 { Err(self.state_limit_error()) } else { self.count_or_shortage(count, shortage) }
    }

    pub(super) fn state_limit_error(&self) -> Error {
        let entries = |partition: &&QueuePartition| partition.table.read(|state| state.entries_in_topic(partition.row));
        let fullest = self.firsts().max_by_key(entries).unwrap_or(&self.partitions[0]);
        state_limit_error(self.queue.context.queue_state_limit, fullest.topic().name())
    }

    /// Calls `handle` with up to `max` dead letters, and stores that they are dealt with, except for those that stay. Stops at the
    /// first letter for whose job the disk has no room. The caller holds the `redriving` lock.
    fn remove_letters(&self, max: u64, how: Redrive, handle: &mut Handle<'_>) -> Result<Removed> {
        let table = &self.queue.table;
        let mut count = 0;
        let mut shortage = None;
        let most = |count: u64| usize::try_from(max - count).unwrap_or(usize::MAX).min(REDRIVE_BATCH_MAX);
        for topic in &self.dead_letters {
            migrate::letters(table, &self.queue.context, topic)?;
            topic.scan(most(count), |Letters { row, mut records }| {
                records.retain(|letter| !self.is_of_other_topic(letter, how));
                let (staying, goes_on) = match handle(row, &records) {
                    Err(error) if error.is_full() => (self.handle_each(row, &records, handle, &mut shortage)?, true),
                    handled => handled?,
                };
                let mut indexes = 0..;
                records.retain(|_| indexes.next().is_some_and(|index| !staying.contains(&index)));
                count += records.len() as u64;
                let letters = Vec::from_iter(records.iter().map(|letter| (row, letter.offset())));
                table.update_rows(|state| removing(state, &letters))?;
                if !letters.is_empty() {
                    self.sync()?;
                }
                Ok(if goes_on && shortage.is_none() { most(count) } else { 0 })
            })?;
        }
        Ok(Removed { count, shortage })
    }

    /// Calls `handle` with one of `letters` after the other, until there is a `shortage` of space. Returns the indexes of those
    /// that stay.
    fn handle_each(
        &self,
        row: RowId,
        letters: &[JobRecord],
        handle: &mut Handle<'_>,
        shortage: &mut Option<Error>,
    ) -> Result<Vec<usize>> {
        let mut staying = Vec::new();
        for (index, letter) in letters.iter().enumerate() {
            // The call that has failed may have brought some jobs back.
            let mut stays = self.queue.table.read(|state| state.at(row).dead.has(letter.offset()));
            if stays && shortage.is_none() {
                let handled = handle(row, std::slice::from_ref(letter));
                *shortage = shortage_of(handled.map(|(staying, _)| stays = !staying.is_empty()))?;
            }
            staying.extend(stays.then_some(index));
        }
        Ok(staying)
    }

    /// Returns the jobs of `letters` to the queue, without an fsync of its state. Returns the indexes of those that could
    /// not return in place, each with the reason.
    pub(super) fn send_back(&self, row: RowId, letters: &[JobRecord]) -> Result<Vec<(usize, Obstacle)>> {
        let context = &self.queue.context;
        let mut obstacles = Vec::new();
        let mut claims = Vec::new();
        let mut entries = SortedMap::<&str, usize>::new();
        let mut by_partition: SortedMap<RowId, (&QueuePartition, Loader, Vec<ReturningJob>)> = SortedMap::new();
        for (index, letter) in letters.iter().enumerate() {
            let (record, bytes) = job_of(letter)?;
            let letter = letter.view();
            let (topic, partition, _) = origin(&letter).unwrap_or_default();
            let due = due_after_redrive(&record, header(&letter, REASON), context.clock.now());
            if let Some(queue_partition) = self.find_partition(topic, partition) {
                let new = || (queue_partition, Loader::new(context, queue_partition.source()), Vec::new());
                let (_, loader, jobs) = by_partition.entry(queue_partition.row).or_insert_with(new);
                let is_own = queue_partition.is_own_job(loader, (row, letter.offset()), &record)?;
                if is_own == Some(true) && queue_partition.has_ended_otherwise(record.offset()) {
                    obstacles.push((index, Obstacle::Ended));
                    continue;
                }
                let rivals =
                    match self.pending_rivals(queue_partition, record.offset(), JobHeaders::id_of(&record.view())) {
                        Ok(rivals) => rivals,
                        Err(error) => {
                            obstacles.push((index, Obstacle::Unreadable(error)));
                            continue;
                        }
                    };
                // Of several dead jobs with one ID the oldest returns, whatever its partition.
                let claim = queue_partition.claim_of(&record).map(|claim| (queue_partition.row, claim));
                let is_rival = |(row, older): &(RowId, Claim)| {
                    claim.is_some_and(|(its_row, claim)| *row != its_row && older.excludes(&claim))
                };
                if claims.iter().any(is_rival) || queue_partition.has_rival(&record, &rivals) {
                    obstacles.push((index, Obstacle::Id));
                    continue;
                }
                claims.extend(claim);
                if is_own != Some(false) {
                    let stored = || queue_partition.table.read(|state| state.entries_in_topic(queue_partition.row));
                    let used = entries.entry(topic).or_insert_with(stored);
                    let needed = queue_partition.entries_for(&record);
                    if *used + needed > context.queue_state_limit {
                        obstacles.push((index, Obstacle::Room));
                        continue;
                    }
                    *used += needed;
                    jobs.push(ReturningJob { index, letter: (row, letter.offset()), record, bytes, due });
                    continue;
                }
            }
            obstacles.push((index, Obstacle::Offset));
        }
        for (queue_partition, _, jobs) in by_partition.into_values().filter(|(.., jobs)| !jobs.is_empty()) {
            obstacles.extend(self.park(queue_partition, jobs)?);
        }
        let resent = obstacles.iter().filter(|(_, obstacle)| matches!(obstacle, Obstacle::Offset));
        let resent = Vec::from_iter(resent.map(|(index, _)| letters[*index].clone()));
        self.resend(row, &resent, Redrive::InPlace).map(|()| obstacles)
    }

    /// Copies `jobs` to the job store, and parks them in `partition`. Returns those that cannot return there now.
    fn park(&self, partition: &QueuePartition, mut jobs: Vec<ReturningJob>) -> Result<Vec<(usize, Obstacle)>> {
        let OpenQueue { table, context, .. } = self.queue;
        let copies = Vec::from_iter(jobs.iter_mut().map(|job| std::mem::take(&mut job.bytes)));
        let store = table.open_job_store(&self.queue.registry)?;
        let bytes = copies.iter().map(Vec::len).sum();
        // The store may overdraw the disk budget to free other space, which a redrive does not.
        store.log().admit(bytes as u64)?;
        Access::Redrive.charge(context, self.caller, partition.topic().name(), bytes);
        let only_writer = table.collector.lock();
        let copies = store.append(&copies, context.clock.now())?;
        let returning = jobs.iter().zip(copies).map(|(job, copy)| Returning {
            record: &job.record,
            copy,
            due: job.due,
            letter: job.letter,
        });
        let refused = partition.take_back(&Vec::from_iter(returning))?;
        drop(only_writer);
        self.queue.changed.notify_all();
        Ok(refused.into_iter().map(|(at, obstacle)| (jobs[at].index, obstacle)).collect())
    }
}

/// A dead job as it was sent, as a record and as an encoded copy.
struct ReturningJob {
    /// The index of its letter.
    index: usize,
    letter: LetterId,
    record: JobRecord,
    bytes: Vec<u8>,
    due: Timestamp,
}
