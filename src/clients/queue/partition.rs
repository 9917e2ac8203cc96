//! One partition of a queue: its log reader, its jobs and its row in the state store.
//!
//! Lock order, outermost first: `reader` or `committing`, then `jobs`, then the state store. No fsync runs under the
//! `jobs` lock: state changes go to the page cache, and callers that need durability sync afterwards without a lock.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::exclusive::ExclusiveGroup;
use crate::broker::group::offsets::Commit;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::clients::queue::dead_letter::DeadLetters;
use crate::clients::queue::job_record::JobRecord;
use crate::clients::queue::reader::{DELETED, Read, Reader, wants_sync};
use crate::clients::queue::state_machine::{Count, Reason, RetryOutcome, State};
use crate::clients::queue::state_record::{Attempts, RetryDelay, StateUpdate};
use crate::clients::queue::state_store::{RowId, Table};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::log::Log;
use crate::log::alert::Alert;
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::platform::counter::Counter;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::time::Clock;

/// Maximum number of records that a queue prefetches from a partition's log in one read.
const READ_MAX: usize = 256;
/// The number of offsets by which a partition's oldest unfinished job must advance before the queue commits its
/// consumer group offset again.
const COMMIT_EVERY: u64 = 64;

/// The metadata string that a queue stores with its offset commits. It distinguishes them from a consumer's commit or
/// an offset reset in the group of the same name.
pub(crate) const BY_QUEUE: &str = "headwater.queue";

/// The jobs of one partition of a queue.
pub(crate) struct QueuePartition {
    queue: String,
    topic: Topic,
    partition: Arc<Partition>,
    pub(super) table: Arc<Table>,
    row: RowId,
    clock: Clock,
    /// Serializes offset commits, so that an older offset cannot overwrite a newer one. Lock order: take this lock
    /// before the lock of the committed-offsets table.
    committing: Mutex<()>,
    pub(super) reader: Mutex<Reader>,
    pub(super) jobs: Mutex<Jobs>,
    skipped: Counter,
}

/// The settings that apply to the jobs of a partition.
#[derive(Clone)]
pub(crate) enum Rules {
    /// The settings of in-process workers. They apply to share consumers too, and are stored, so that a job that
    /// fails while no worker has the queue open still reaches the dead-letter topic.
    Workers {
        max_in_flight: usize,
        /// The delivery limit, and the topic for the jobs that reach it.
        dead_letters: Option<(u32, Arc<DeadLetters>)>,
    },
    /// The settings of a share group whose topic no in-process worker has opened.
    Share { max_in_flight: usize, delivery_limit: u32, is_read_committed: bool },
}

impl Rules {
    fn is_read_committed(&self) -> bool {
        !matches!(self, Self::Share { is_read_committed: false, .. })
    }

    fn apply_limit(&self, state: &mut State<JobRecord>) {
        match self {
            Self::Workers { dead_letters, .. } => state.set_worker_limit(dead_letters.as_ref().map(|(max, _)| *max)),
            Self::Share { delivery_limit, .. } => state.set_share_limit(*delivery_limit),
        }
    }

    pub(super) fn dead_letters(&self) -> Option<&Arc<DeadLetters>> {
        if let Self::Workers { dead_letters: Some((_, topic)), .. } = self { Some(topic) } else { None }
    }
}

pub(super) struct Jobs {
    pub(super) state: State<JobRecord>,
    pub(super) rules: Rules,
    /// The committed offset in this partition of the consumer group that has the queue's name, if there is one.
    committed: Option<Offset>,
}

/// Parameters for opening one partition of a queue.
pub(crate) struct QueuePartitionSpec {
    pub(crate) queue: String,
    pub(crate) topic: Topic,
    pub(crate) partition: PartitionId,
    pub(crate) table: Arc<Table>,
    pub(crate) row: RowId,
    /// The committed offset in this partition of the consumer group that has the queue's name, if there is one.
    pub(crate) committed: Option<Offset>,
    /// The last known position of the queue's consumer group in this partition, if its committed offset has expired.
    pub(crate) expired: Option<Offset>,
    pub(crate) rules: Rules,
}

/// A job that was delivered to a worker.
pub(crate) struct Taken {
    pub(crate) record: JobRecord,
    /// The job's delivery count, including this delivery. The count also distinguishes this delivery from other
    /// deliveries of the same job.
    pub(crate) delivery: u32,
}

/// Identifies one delivery of a job within a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DeliveryId {
    pub(crate) offset: Offset,
    pub(crate) delivery: u32,
}

/// The result of acking jobs in one partition.
pub(crate) struct Acked {
    /// The offset up to which the queue's internal state topic must be fsynced to make the acks durable.
    pub(crate) end: Offset,
    /// The deliveries that had already timed out and were not acked.
    pub(crate) expired: Vec<DeliveryId>,
    /// Whether the acks brought the partition's number of unfinished jobs back below `max_in_flight`.
    pub(crate) has_made_room: bool,
    /// Whether the acks advanced the partition enough that the caller should [commit](QueuePartition::commit) the
    /// offset of the queue's consumer group.
    pub(crate) wants_commit: bool,
}

/// A failed job that the caller must write to the dead-letter topic.
pub(crate) struct PendingDeadLetter {
    pub(crate) topic: Arc<DeadLetters>,
    pub(crate) record: JobRecord,
    pub(crate) deliveries: u32,
    pub(crate) reason: Reason,
}

impl QueuePartition {
    /// Opens one partition of a queue, resuming from its stored acks and delivery counts and from the committed offset
    /// of the queue's consumer group.
    pub(crate) fn open(spec: QueuePartitionSpec) -> Result<Self> {
        let QueuePartitionSpec { queue, topic, partition, table, row, committed, expired, rules } = spec;
        let partition = Arc::clone(topic.partition(partition)?);
        let mut saved = table.saved(row);
        let start = partition.log().start();
        // A new queue has missed nothing.
        let was = committed.or(expired).or((saved.base() > 0).then_some(0)).map_or(start, |was| was.max(saved.base()));
        let deleted = partition.transactions().skip_released(was)..start;
        let missed = saved.undone_in(&deleted);
        saved.add(&StateUpdate::Base(committed.unwrap_or(0).max(start)));
        let mut state = State::new(saved, u32::MAX);
        rules.apply_limit(&mut state);
        let mut reader = Reader::new(topic.context(), Arc::clone(&partition), state.next());
        reader.set_read_committed(topic.context(), rules.is_read_committed());
        let clock = topic.context().clock.clone();
        let jobs = Mutex::new(Jobs { state, rules, committed });
        let (reader, committing) = (Mutex::new(reader), Mutex::new(()));
        let skipped = Counter::new();
        let line = Self { queue, topic, partition, table, row, clock, committing, reader, jobs, skipped };
        line.report_skip(deleted, missed, DELETED);
        Ok(line)
    }

    pub(crate) fn rules(&self) -> Rules {
        self.jobs.lock().rules.clone()
    }

    /// Replaces the partition's settings, unless that would replace those of workers with those of a share group.
    ///
    /// A change to `read_committed` forgets the loaded jobs if any of them belongs to a transaction, because that may
    /// be open or aborted. They are read again with their delivery counts, and share consumers lose their locks.
    pub(crate) fn set_rules(&self, rules: &Rules) {
        let is_kept = |jobs: &Jobs| match (&jobs.rules, rules) {
            (_, Rules::Workers { .. }) => false,
            (Rules::Workers { .. }, Rules::Share { .. }) => true,
            (
                Rules::Share { max_in_flight, delivery_limit, is_read_committed },
                Rules::Share { max_in_flight: locks, delivery_limit: limit, is_read_committed: isolation },
            ) => (max_in_flight, delivery_limit, is_read_committed) == (locks, limit, isolation),
        };
        if is_kept(&self.jobs.lock()) {
            return;
        }
        let (mut reader, mut jobs) = (self.reader.lock(), self.jobs.lock());
        // Check again, because workers may have opened the queue while no lock was held.
        if is_kept(&jobs) {
            return;
        }
        if rules.is_read_committed()
            && !jobs.rules.is_read_committed()
            && (reader.is_inside_transactional_batch() || jobs.state.records().any(JobRecord::is_transactional))
        {
            let mut saved = self.table.saved(self.row);
            saved.add(&StateUpdate::Base(jobs.state.first_unfinished()));
            jobs.state = State::new(saved, u32::MAX);
            *reader = Reader::new(self.topic.context(), Arc::clone(&self.partition), jobs.state.next());
        }
        reader.set_read_committed(self.topic.context(), rules.is_read_committed());
        rules.apply_limit(&mut jobs.state);
        jobs.rules = rules.clone();
    }

    /// Adds `count` to the metric of jobs that will never be delivered, and raises an alert for them. `offsets` is the
    /// deleted or corrupt range that held those jobs.
    pub(super) fn report_skip(&self, offsets: Range<Offset>, count: u64, reason: &'static str) {
        if count > 0 {
            self.skipped.add(count);
            self.alert(offsets, count, reason);
        }
    }

    /// Raises an alert for `count` jobs in `offsets` that the queue has given up.
    pub(super) fn alert(&self, offsets: Range<Offset>, count: u64, reason: &'static str) {
        let (group, partition) = (self.queue.clone(), self.partition.name().clone());
        self.topic.context().alerts.raise(Alert::RecordsSkipped { group, partition, offsets, count, reason });
    }

    /// Returns how many jobs were never delivered because retention deleted them or they were corrupt.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.value()
    }

    pub(crate) fn topic(&self) -> &Topic {
        &self.topic
    }

    pub(crate) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Delivers up to `max` ready jobs, oldest first, each with the visibility timeout `visibility`. Reads more from
    /// the partition's log if too few are ready. Fsyncs that log first if needed, so that a power failure cannot remove
    /// a delivered record.
    ///
    /// # Errors
    /// Any error from reading or fsyncing the log, or from storing the delivery counts. No job is delivered then.
    pub(crate) fn take(&self, max: usize, visibility: Duration, blocking: Blocking) -> Result<Vec<Taken>> {
        self.topic.check_open()?;
        let mut problem = None;
        loop {
            {
                let (mut jobs, now) = self.lock_and_tick();
                if jobs.state.ready_len() >= max || jobs.room() == 0 || problem.is_some() {
                    return self.deliver(&mut jobs.state, max, now.saturating_add(visibility), problem);
                }
            }
            match self.read_more(max, blocking) {
                Ok(true) => {}
                Ok(false) => {
                    let (mut jobs, now) = self.lock_and_tick();
                    return self.deliver(&mut jobs.state, max, now.saturating_add(visibility), None);
                }
                // Deliver the jobs that are already loaded before reporting the error.
                Err(error) => problem = Some(error),
            }
        }
    }

    /// Stores the new delivery counts of up to `max` ready jobs, and then returns the jobs, which time out at `until`.
    /// Storing first ensures that a delivery is counted even if processing the job crashes the process. `problem` is an
    /// earlier read error, returned only if no job is ready.
    pub(super) fn deliver(
        &self,
        state: &mut State<JobRecord>,
        max: usize,
        until: Duration,
        problem: Option<Error>,
    ) -> Result<Vec<Taken>> {
        let ready: Vec<(Offset, u32)> = state.ready(max).collect();
        if ready.is_empty() {
            return problem.map_or(Ok(Vec::new()), Err);
        }
        let tried = ready.iter().map(|(offset, deliveries)| {
            let tries = Attempts { deliveries: *deliveries, retry_delay: None };
            StateUpdate::Tried(*offset, tries)
        });
        self.table.append(self.row, &tried.collect::<Vec<_>>())?;
        let taken = ready.into_iter().map(|(offset, delivery)| {
            let record = state.take(offset, until).clone();
            Taken { record, delivery }
        });
        Ok(taken.collect())
    }

    /// Reads more records from the log, unless another worker has made `wanted` jobs ready in the meantime. Returns
    /// whether the caller should check for ready jobs again.
    pub(super) fn read_more(&self, wanted: usize, blocking: Blocking) -> Result<bool> {
        let mut reader = self.reader.lock();
        let room = {
            let jobs = self.jobs.lock();
            // Another worker may have filled the window meanwhile. Reading no records would skip the rest of the batch.
            if jobs.state.ready_len() >= wanted || jobs.room() == 0 {
                return Ok(true);
            }
            jobs.room()
        };
        if reader.wants_sync() {
            if blocking == Blocking::Forbidden {
                return Ok(false);
            }
            let log = self.partition.log();
            log.sync_to(log.end())?;
        }
        let before = reader.position();
        let read = reader.read(room.min(READ_MAX));
        for (offsets, reason) in reader.take_skipped() {
            let count = self.jobs.lock().state.undone_in(&offsets);
            self.report_skip(offsets, count, reason);
        }
        let Read { records, position } = read?;
        let (now, wall) = (self.clock.uptime(), self.clock.now());
        let mut jobs = self.jobs.lock();
        for record in records {
            jobs.state.admit(record.offset(), record, now, wall);
        }
        jobs.state.advance_to(position);
        Ok(position > before)
    }

    /// Returns whether [`take`](Self::take) may find a job or an error, or a failed job is due to be written to the
    /// dead-letter topic.
    pub(crate) fn has_work(&self) -> bool {
        match self.partition.log().remote() {
            Some(_) => {
                let is_waiting = self.reader.lock().is_waiting();
                self.has_work_if(is_waiting)
            }
            None => self.may_have_work(),
        }
    }

    /// Like [`has_work`](Self::has_work), but may err on the side of `true` instead of waiting for the reader's lock.
    /// Its holder may be waiting for an fsync, or for an RPC that needs the calling thread.
    pub(crate) fn may_have_work(&self) -> bool {
        let is_waiting = self.reader.try_lock().is_some_and(|reader| reader.is_waiting());
        self.has_work_if(is_waiting)
    }

    fn has_work_if(&self, is_waiting: bool) -> bool {
        let jobs = self.jobs.lock();
        let is_due = jobs.state.next_tick().is_some_and(|due| due <= self.clock.uptime());
        let is_gone = self.topic.check_open().is_err();
        let can_read =
            || !is_waiting && self.unread(&jobs) > 0 && !self.partition.log().awaits_repair(jobs.state.next());
        is_gone || is_due || jobs.state.has_work() || (jobs.room() > 0 && can_read())
    }

    /// Returns the broker uptime at which the next visibility timeout or retry delay of a job in this partition ends.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.jobs.lock().state.next_tick()
    }

    /// Returns the earliest time at which a job may have to be dead-lettered: see [`State::next_dead_letter`].
    pub(crate) fn next_dead_letter(&self) -> Option<Duration> {
        self.jobs.lock().state.next_dead_letter()
    }

    /// Returns the partition's log and the offset up to which it must be fsynced before the next jobs can be delivered,
    /// or `None` if no fsync is needed. An async caller awaits that fsync first, so that [`take`](Self::take) does not
    /// block.
    pub(crate) fn to_be_synced(&self) -> Option<(&Arc<Log>, Offset)> {
        let log = self.partition.log();
        if log.durable_end() >= log.end() {
            return None;
        }
        let jobs = self.jobs.lock();
        let is_waited_for = jobs.state.ready_len() == 0 && jobs.room() > 0;
        (is_waited_for && wants_sync(log, jobs.state.next())).then(|| (log, log.end()))
    }

    fn unread(&self, jobs: &Jobs) -> u64 {
        self.partition.log().visible_end(Default::default()).saturating_sub(jobs.state.next())
    }

    /// Marks the jobs delivered as `answers` as finished, and appends the acks to the queue's internal state topic
    /// without an fsync.
    ///
    /// # Errors
    /// Any error from the append. No job is acked then.
    pub(crate) fn ack(&self, answers: &[DeliveryId]) -> Result<Acked> {
        let (mut jobs, now) = self.lock_and_tick();
        let was_full = jobs.room() == 0;
        let (held, expired): (Vec<DeliveryId>, Vec<DeliveryId>) =
            answers.iter().partition(|answer| jobs.state.is_held(answer.offset, answer.delivery, now));
        let end = self.finish(&mut jobs, held.iter().map(|answer| answer.offset))?;
        Ok(Acked {
            end,
            expired,
            has_made_room: was_full && jobs.room() > 0,
            wants_commit: jobs.to_be_committed(CommitPolicy::AfterEnoughProgress).is_some(),
        })
    }

    /// Removes the jobs at `offsets` after storing that they are finished. Returns the offset up to which the queue's
    /// state topic must be fsynced, which is 0 if there are none.
    ///
    /// # Errors
    /// Any error from the append. No job is removed then.
    pub(super) fn finish(&self, jobs: &mut Jobs, offsets: impl Iterator<Item = Offset> + Clone) -> Result<Offset> {
        let mut notes: Vec<StateUpdate> = Vec::new();
        for offset in offsets.clone() {
            match notes.last_mut() {
                Some(StateUpdate::Done(range)) if range.end == offset => range.end += 1,
                _ => notes.push(StateUpdate::Done(offset..offset + 1)),
            }
        }
        let end = if notes.is_empty() { 0 } else { self.table.append(self.row, &notes)? };
        offsets.for_each(|offset| jobs.state.finish(offset));
        Ok(end)
    }

    /// Schedules a job for redelivery after `delay`. The delay is stored on disk only if the worker asked for the
    /// retry, not if it dropped the job. Returns `None` if the delivery `answered` has timed out.
    ///
    /// # Errors
    /// Any error from storing the delay.
    pub(crate) fn schedule_retry(
        &self,
        answered: DeliveryId,
        delay: Duration,
        reason: Reason,
    ) -> Result<Option<RetryOutcome>> {
        let (mut jobs, now) = self.lock_and_tick();
        let DeliveryId { offset, delivery } = answered;
        if !jobs.state.is_held(offset, delivery, now) {
            return Ok(None);
        }
        if reason == Reason::Retried {
            let rest = Some(RetryDelay::new(self.clock.now(), delay));
            self.table.append(
                self.row,
                &[StateUpdate::Tried(offset, Attempts { deliveries: delivery, retry_delay: rest })],
            )?;
        }
        Ok(Some(jobs.state.schedule_retry(offset, now.saturating_add(delay), reason)))
    }

    /// Marks a job for the dead-letter topic. Returns `false` if the delivery has timed out.
    pub(crate) fn reject(&self, answered: DeliveryId) -> bool {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.state.is_held(answered.offset, answered.delivery, now);
        if is_held {
            jobs.state.mark_failed(answered.offset, Reason::Rejected);
        }
        is_held
    }

    /// Resets a delivery's visibility timeout to `by` from now. Returns `false` if the delivery has timed out.
    pub(crate) fn extend(&self, answered: DeliveryId, by: Duration) -> bool {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.state.is_held(answered.offset, answered.delivery, now);
        if is_held {
            jobs.state.extend(answered.offset, now.saturating_add(by));
        }
        is_held
    }

    /// Claims a failed job for writing to the dead-letter topic: the job at offset `wanted`, or the oldest if `wanted`
    /// is `None`. The caller must report the result of the write with [`end_dead_letter`](Self::end_dead_letter).
    pub(crate) fn begin_dead_letter(&self, wanted: Option<Offset>) -> Option<PendingDeadLetter> {
        let (mut jobs, _) = self.lock_and_tick();
        // Without a dead-letter topic, only a share group fails jobs, and it archives them itself.
        jobs.rules.dead_letters()?;
        let (offset, reason) = jobs.state.begin_dead_letter(wanted)?;
        let topic = Arc::clone(jobs.rules.dead_letters()?);
        let (record, deliveries) = jobs.state.job(offset).expect("the claimed job exists");
        Some(PendingDeadLetter { topic, record: record.clone(), deliveries, reason })
    }

    /// Records `copied`, the result of writing the job at `offset` to the dead-letter topic. On success, marks the job
    /// as finished and returns the offset up to which to fsync the queue's state topic. On failure, schedules another
    /// attempt after the delay `postponed`.
    ///
    /// # Errors
    /// The error in `copied`, or any error from appending to the state topic.
    pub(crate) fn end_dead_letter(&self, offset: Offset, copied: Result<()>, postponed: Duration) -> Result<Offset> {
        let mut jobs = self.jobs.lock();
        let ended = copied.and_then(|()| self.table.append(self.row, &[StateUpdate::Done(offset..offset + 1)]));
        match ended {
            Ok(_) => jobs.state.finish(offset),
            // Workers without a dead-letter topic have opened the queue during the write.
            Err(_) if jobs.rules.dead_letters().is_none() => jobs.state.release(offset, Reason::Retried),
            Err(_) => jobs.state.postpone_dead_letter(offset, self.clock.uptime().saturating_add(postponed)),
        }
        ended
    }

    /// Commits the offset of the oldest unfinished job as the offset of the queue's consumer group, if the given
    /// [`CommitPolicy`] calls for a commit.
    ///
    /// Only lag metrics and retention use this offset; the queue's internal state topic is the authoritative record of
    /// finished jobs. The commit is therefore not fsynced, and a later call retries it if it fails.
    pub(crate) fn commit(&self, membership: &ExclusiveGroup, eagerness: CommitPolicy) {
        let to_be_committed = || self.jobs.lock().to_be_committed(eagerness);
        if to_be_committed().is_none() {
            return;
        }
        let _in_order = self.committing.lock();
        let Some(offset) = to_be_committed() else { return };
        let commit = Commit { topic: self.topic.id(), partition: self.partition.name().partition, offset };
        if membership.commit(&[commit], BY_QUEUE).is_ok() {
            self.jobs.lock().committed = Some(offset);
            self.table.advance_to(self.row, offset);
        }
    }

    /// Returns the commit that registers the queue in this partition, or `None` if its group has an offset there.
    pub(crate) fn first_commit(&self) -> Option<Commit> {
        let jobs = self.jobs.lock();
        let offset = jobs.committed.is_none().then(|| jobs.state.first_unfinished())?;
        Some(Commit { topic: self.topic.id(), partition: self.partition.name().partition, offset })
    }

    /// Returns whether the partition's number of unfinished jobs has reached `max_in_flight`.
    pub(crate) fn is_full(&self) -> bool {
        self.jobs.lock().room() == 0
    }

    /// Returns the counts of ready, taken, delayed and failed jobs, and the number of records not yet read from the
    /// log.
    pub(crate) fn count(&self) -> (Count, u64) {
        let (jobs, _) = self.lock_and_tick();
        let (count, next) = (jobs.state.count(), jobs.state.next());
        drop(jobs);
        (count, self.committed_from(next))
    }

    /// Counts the records from `offset` on that a `read_committed` reader would see. This may read the log, so do not
    /// call it while holding the `jobs` lock.
    fn committed_from(&self, offset: Offset) -> u64 {
        let log = self.partition.log();
        let offsets = offset.max(log.start())..log.visible_end(Default::default());
        self.partition.transactions().lag(log, offsets, Counted::Committed)
    }

    /// Returns the timestamp of the oldest unfinished record.
    ///
    /// # Errors
    /// Any error from reading the log.
    pub(crate) fn oldest(&self) -> Result<Option<Timestamp>> {
        let next = {
            let jobs = self.jobs.lock();
            if let Some(oldest) = jobs.state.oldest() {
                return Ok(Some(oldest.timestamp()));
            }
            jobs.state.next_undone()
        };
        let log = self.partition.log();
        // Metrics must not wait for another node.
        if log.remote().is_some() || self.committed_from(next) == 0 {
            return Ok(None);
        }
        let next = self.partition.transactions().next_readable(log, next.max(log.start()), LAG_SCAN_BYTES);
        log.time_of_next(next, log.visible_end(Default::default()))
    }

    /// Locks `jobs` and applies the visibility timeouts and retry delays that have ended. Returns the lock guard and
    /// the broker's current uptime.
    pub(super) fn lock_and_tick(&self) -> (MutexGuard<'_, Jobs>, Duration) {
        let mut jobs = self.jobs.lock();
        let now = self.clock.uptime();
        jobs.state.tick(now);
        (jobs, now)
    }

    pub(crate) fn expired(&self, queue: &str, offset: Offset) -> Error {
        Error::DeliveryExpired { queue: queue.into(), partition: self.partition.name().clone(), offset }
    }
}

impl Jobs {
    /// Returns how many more jobs may be read from the log before `max_in_flight` is reached.
    pub(super) fn room(&self) -> usize {
        let (Rules::Workers { max_in_flight, .. } | Rules::Share { max_in_flight, .. }) = self.rules;
        max_in_flight.saturating_sub(self.state.len())
    }

    /// Returns the offset of the oldest unfinished job if the queue should now commit it for its consumer group, or
    /// `None` if the policy `eagerness` calls for no commit yet.
    fn to_be_committed(&self, eagerness: CommitPolicy) -> Option<Offset> {
        let prefix = self.state.first_unfinished();
        // Always make the first commit: it creates the group, which retention may have to wait for.
        let Some(committed) = self.committed else { return Some(prefix) };
        let behind = prefix.saturating_sub(committed);
        let is_worth_it = behind >= COMMIT_EVERY || self.state.len() == 0;
        (behind > 0 && (is_worth_it || eagerness == CommitPolicy::Now)).then_some(prefix)
    }
}

/// Whether a queue commits its consumer group's offset after any progress, or only after `COMMIT_EVERY` offsets or when
/// no job is left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CommitPolicy {
    Now,
    AfterEnoughProgress,
}

/// Whether a take may wait for an fsync. An async take must not, and sees only the records that are already durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blocking {
    Allowed,
    Forbidden,
}
