//! One partition of a queue: its reader, its jobs, and its row in the journal.
//!
//! Locks, outermost first: the reader or the order of commits, the jobs, the journal's table. Nothing waits for the disk under the jobs' lock:
//! what is noted goes to the page cache, and who wants it on the disk waits for that without a lock.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::exclusive::Sole;
use crate::broker::group::offsets::Commit;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::clients::queue::reader::{DELETED, Located, Read, Reader, wants_sync};
use crate::clients::queue::state_machine::{Count, Fate, Reason, State};
use crate::clients::queue::state_record::{Note, Rest, Tries};
use crate::clients::queue::state_store::{RowId, Table};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::log::Log;
use crate::log::alert::Alert;
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::platform::counter::Counter;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::time::Clock;

/// Records that are read at a time, ahead of those who take them.
const READ_MAX: usize = 256;
/// Done jobs after which the group's committed offset is brought up to date, if it is not sooner.
const COMMIT_EVERY: u64 = 64;

/// What the queue's commits say of themselves.
pub(crate) const BY_QUEUE: &str = "headwater.queue";

/// One partition's jobs.
pub(crate) struct Line {
    queue: String,
    topic: Topic,
    partition: Arc<Partition>,
    table: Arc<Table>,
    row: RowId,
    clock: Clock,
    /// Jobs there may be at a time.
    window: usize,
    /// So that commits are noted in their order. The offsets' table is taken while it is held.
    committing: Mutex<()>,
    reader: Mutex<Reader>,
    jobs: Mutex<Jobs>,
    skipped: Counter,
}

struct Jobs {
    state: State<Located>,
    /// What the group has committed.
    committed: Option<Offset>,
}

/// What a line is made of.
pub(crate) struct LineSpec {
    pub(crate) queue: String,
    pub(crate) topic: Topic,
    pub(crate) partition: PartitionId,
    pub(crate) table: Arc<Table>,
    pub(crate) row: RowId,
    /// What the group has committed.
    pub(crate) committed: Option<Offset>,
    /// Where the group was before its offsets expired.
    pub(crate) expired: Option<Offset>,
    pub(crate) deliveries_max: u32,
    pub(crate) window: usize,
}

/// A job in a worker's hands.
pub(crate) struct Taken {
    pub(crate) record: Located,
    /// How often it was delivered, this time included; tells this delivery from others.
    pub(crate) delivery: u32,
}

/// A delivery, as the one who answers it names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Answered {
    pub(crate) offset: Offset,
    pub(crate) delivery: u32,
}

/// What has come of acks.
pub(crate) struct Acked {
    /// The end of the journal that says so, to be synced.
    pub(crate) end: Offset,
    /// Those whose time was up before.
    pub(crate) expired: Vec<Answered>,
    /// More can be read now, and could not before.
    pub(crate) has_made_room: bool,
    /// The group's committed offset is to be [brought up to date](Line::commit).
    pub(crate) wants_commit: bool,
}

/// A job that is given up, and the caller's to copy.
pub(crate) struct Burial {
    pub(crate) record: Located,
    pub(crate) deliveries: u32,
    pub(crate) reason: Reason,
}

impl Line {
    /// Goes on from what the journal and the group know.
    pub(crate) fn open(spec: LineSpec) -> Result<Self> {
        let LineSpec { queue, topic, partition, table, row, committed, expired, deliveries_max, window } = spec;
        let partition = Arc::clone(topic.partition(partition)?);
        let mut saved = table.saved(row);
        let start = partition.log().start();
        // A new queue has missed nothing.
        let was = committed.or(expired).or((saved.base() > 0).then_some(0)).map_or(start, |was| was.max(saved.base()));
        let deleted = partition.transactions().skip_released(was)..start;
        let missed = saved.undone_in(&deleted);
        saved.add(&Note::Base(committed.unwrap_or(0).max(start)));
        let state = State::new(saved, deliveries_max);
        let reader = Reader::new(topic.home(), Arc::clone(&partition), state.next());
        let clock = topic.home().clock.clone();
        let jobs = Mutex::new(Jobs { state, committed });
        let (reader, committing) = (Mutex::new(reader), Mutex::new(()));
        let skipped = Counter::new();
        let line = Self { queue, topic, partition, table, row, clock, window, committing, reader, jobs, skipped };
        line.report_skip(deleted, missed, DELETED);
        Ok(line)
    }

    /// Counts `count` jobs among `offsets` that the queue will never deliver, and raises an alert.
    fn report_skip(&self, offsets: Range<Offset>, count: u64, reason: &'static str) {
        if count > 0 {
            self.skipped.add(count);
            let (group, partition) = (self.queue.clone(), self.partition.name().clone());
            self.topic.home().alerts.tell(Alert::RecordsSkipped { group, partition, offsets, count, reason });
        }
    }

    /// Returns how many jobs were skipped.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.value()
    }

    pub(crate) fn topic(&self) -> &Topic {
        &self.topic
    }

    pub(crate) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    /// Hands out the oldest jobs that are ready, reading on where there are fewer than `max`. What of the log is not on the disk is
    /// synced first: a job that a power cut takes back is none.
    ///
    /// # Errors
    /// As a read, a sync, and an append to the journal. No job is handed out then.
    pub(crate) fn take(&self, max: usize, visibility: Duration) -> Result<Vec<Taken>> {
        self.topic.check_open()?;
        let mut problem = None;
        loop {
            {
                let (mut jobs, now) = self.ticked();
                let is_full = jobs.state.len() >= self.window;
                if jobs.state.ready_len() >= max || is_full || problem.is_some() {
                    return self.hand_out(&mut jobs.state, max, now.saturating_add(visibility), problem);
                }
            }
            match self.read_on(max) {
                Ok(true) => {}
                Ok(false) => {
                    let (mut jobs, now) = self.ticked();
                    return self.hand_out(&mut jobs.state, max, now.saturating_add(visibility), None);
                }
                // First those that are there.
                Err(error) => problem = Some(error),
            }
        }
    }

    /// Notes the deliveries before they are made: a job that ends the process each time is to be found out.
    fn hand_out(
        &self,
        state: &mut State<Located>,
        max: usize,
        until: Duration,
        problem: Option<Error>,
    ) -> Result<Vec<Taken>> {
        let ready: Vec<(Offset, u32)> = state.ready(max).collect();
        if ready.is_empty() {
            return problem.map_or(Ok(Vec::new()), Err);
        }
        let tried = ready.iter().map(|(offset, deliveries)| {
            let tries = Tries { deliveries: *deliveries, rest: None };
            Note::Tried(*offset, tries)
        });
        self.table.note(self.row, &tried.collect::<Vec<_>>())?;
        let taken = ready.into_iter().map(|(offset, delivery)| {
            let record = state.take(offset, until).clone();
            Taken { record, delivery }
        });
        Ok(taken.collect())
    }

    /// Reads what comes next, unless somebody else has meanwhile and `wanted` jobs are ready. Whether it is worth looking
    /// again.
    fn read_on(&self, wanted: usize) -> Result<bool> {
        let mut reader = self.reader.lock();
        let room = {
            let jobs = self.jobs.lock();
            // Another worker may have filled the window meanwhile. Reading no records would skip the rest of the batch.
            if jobs.state.ready_len() >= wanted || jobs.state.len() >= self.window {
                return Ok(true);
            }
            self.window - jobs.state.len()
        };
        if reader.wants_sync() {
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
        jobs.state.pass_to(position);
        Ok(position > before)
    }

    /// Whether a [`take`](Self::take) or a burial would find something to do now.
    pub(crate) fn has_work(&self) -> bool {
        let is_waiting = match self.partition.log().remote() {
            Some(_) => self.reader.lock().is_waiting(),
            // Whoever has the lock may be waiting for the disk.
            None => self.reader.try_lock().is_some_and(|reader| reader.is_waiting()),
        };
        let jobs = self.jobs.lock();
        let is_due = jobs.state.next_tick().is_some_and(|due| due <= self.clock.uptime());
        let is_gone = self.topic.check_open().is_err();
        let can_read =
            || !is_waiting && self.unread(&jobs) > 0 && !self.partition.log().awaits_repair(jobs.state.next());
        is_gone || is_due || jobs.state.has_work() || (jobs.state.len() < self.window && can_read())
    }

    /// When something is to be done without anybody's doing, by the clock's uptime.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.jobs.lock().state.next_tick()
    }

    /// As [`State::next_dead_letter`].
    pub(crate) fn next_dead_letter(&self) -> Option<Duration> {
        self.jobs.lock().state.next_dead_letter()
    }

    /// The log, and how far it is to be synced before a [`take`](Self::take) can read on without waiting for the disk.
    pub(crate) fn to_be_synced(&self) -> Option<(&Arc<Log>, Offset)> {
        let jobs = self.jobs.lock();
        let log = self.partition.log();
        let is_waited_for = jobs.state.ready_len() == 0 && jobs.state.len() < self.window;
        (is_waited_for && wants_sync(log, jobs.state.next())).then(|| (log, log.end()))
    }

    fn unread(&self, jobs: &Jobs) -> u64 {
        self.partition.log().visible_end(Default::default()).saturating_sub(jobs.state.next())
    }

    /// Notes that a job, or several, are done.
    ///
    /// # Errors
    /// As an append to the journal: nothing was noted then.
    pub(crate) fn ack(&self, answers: &[Answered]) -> Result<Acked> {
        let (mut jobs, now) = self.ticked();
        let was_full = jobs.state.len() >= self.window;
        let (held, expired): (Vec<Answered>, Vec<Answered>) =
            answers.iter().partition(|answer| jobs.state.is_held(answer.offset, answer.delivery, now));
        let mut notes: Vec<Note> = Vec::new();
        for Answered { offset, .. } in &held {
            match notes.last_mut() {
                Some(Note::Done(range)) if range.end == *offset => range.end += 1,
                _ => notes.push(Note::Done(*offset..*offset + 1)),
            }
        }
        let end = if notes.is_empty() { 0 } else { self.table.note(self.row, &notes)? };
        for Answered { offset, .. } in held {
            jobs.state.finish(offset);
        }
        Ok(Acked {
            end,
            expired,
            has_made_room: was_full && jobs.state.len() < self.window,
            wants_commit: jobs.to_be_committed(Eagerness::WhenWorthIt).is_some(),
        })
    }

    /// Gives a job back, to be delivered again after `delay`. With the journal's knowing if `is_noted`.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] of `expired`; as an append to the journal.
    pub(crate) fn rest(&self, answered: Answered, delay: Duration, reason: Reason) -> Result<Option<Fate>> {
        let (mut jobs, now) = self.ticked();
        let Answered { offset, delivery } = answered;
        if !jobs.state.is_held(offset, delivery, now) {
            return Ok(None);
        }
        if reason == Reason::Retried {
            let rest = Some(Rest::new(self.clock.now(), delay));
            self.table.note(self.row, &[Note::Tried(offset, Tries { deliveries: delivery, rest })])?;
        }
        Ok(Some(jobs.state.rest(offset, now.saturating_add(delay), reason)))
    }

    /// Gives a job up; false if its time was up before.
    pub(crate) fn doom(&self, answered: Answered) -> bool {
        let (mut jobs, now) = self.ticked();
        let is_held = jobs.state.is_held(answered.offset, answered.delivery, now);
        if is_held {
            jobs.state.doom(answered.offset, Reason::Rejected);
        }
        is_held
    }

    /// Has a job's worker have it for `by` from now; false if its time was up before.
    pub(crate) fn extend(&self, answered: Answered, by: Duration) -> bool {
        let (mut jobs, now) = self.ticked();
        let is_held = jobs.state.is_held(answered.offset, answered.delivery, now);
        if is_held {
            jobs.state.extend(answered.offset, now.saturating_add(by));
        }
        is_held
    }

    /// A job to be copied to the dead letters: the one at `wanted`, or the oldest. The caller answers with
    /// [`end_burial`](Self::end_burial).
    pub(crate) fn begin_burial(&self, wanted: Option<Offset>) -> Option<Burial> {
        let (mut jobs, _) = self.ticked();
        let (offset, reason) = jobs.state.begin_burial(wanted)?;
        let (record, deliveries) = jobs.state.job(offset).expect("it is to be buried");
        Some(Burial { record: record.clone(), deliveries, reason })
    }

    /// A doomed job was copied, or could not be and is tried again after `postponed`. Returns the end of the journal
    /// that says so.
    ///
    /// # Errors
    /// Why it was not copied; as an append to the journal.
    pub(crate) fn end_burial(&self, offset: Offset, copied: Result<()>, postponed: Duration) -> Result<Offset> {
        let mut jobs = self.jobs.lock();
        let ended = copied.and_then(|()| self.table.note(self.row, &[Note::Done(offset..offset + 1)]));
        match ended {
            Ok(_) => jobs.state.finish(offset),
            Err(_) => jobs.state.postpone_burial(offset, self.clock.uptime().saturating_add(postponed)),
        }
        ended
    }

    /// Brings the group's committed offset up to date, if it is worth it or `now`: for those who look at lag, and for
    /// retention. The journal knows better, so nothing waits for the disk and a failure is met again.
    pub(crate) fn commit(&self, membership: &Sole, eagerness: Eagerness) {
        let to_be_committed = || self.jobs.lock().to_be_committed(eagerness);
        if to_be_committed().is_none() {
            return;
        }
        let _in_order = self.committing.lock();
        let Some(offset) = to_be_committed() else { return };
        let commit = Commit { topic: self.topic.id(), partition: self.partition.name().partition, offset };
        if membership.note(&[commit], BY_QUEUE).is_ok() {
            self.jobs.lock().committed = Some(offset);
            self.table.pass_to(self.row, offset);
        }
    }

    /// Whether nothing more is read until a job is done with.
    pub(crate) fn is_full(&self) -> bool {
        self.jobs.lock().state.len() >= self.window
    }

    /// How many jobs are in which phase, and how many records were not read yet.
    pub(crate) fn count(&self) -> (Count, u64) {
        let (jobs, _) = self.ticked();
        let (count, next) = (jobs.state.count(), jobs.state.next());
        drop(jobs);
        (count, self.committed_from(next))
    }

    /// Counts the committed records from `offset` on. It may read the log, so call it without the jobs' lock.
    fn committed_from(&self, offset: Offset) -> u64 {
        let log = self.partition.log();
        let offsets = offset.max(log.start())..log.visible_end(Default::default());
        self.partition.transactions().lag(log, offsets, Counted::Committed)
    }

    /// When the oldest record was created that is not done with.
    ///
    /// # Errors
    /// As a read.
    pub(crate) fn oldest(&self) -> Result<Option<Timestamp>> {
        let next = {
            let jobs = self.jobs.lock();
            if let Some(oldest) = jobs.state.oldest() {
                return Ok(Some(oldest.timestamp()));
            }
            jobs.state.next_undone()
        };
        let log = self.partition.log();
        // Figures wait for no other host.
        if log.remote().is_some() || self.committed_from(next) == 0 {
            return Ok(None);
        }
        let next = self.partition.transactions().next_readable(log, next.max(log.start()), LAG_SCAN_BYTES);
        log.time_of_next(next, log.visible_end(Default::default()))
    }

    /// The jobs as they are now, and when that is.
    fn ticked(&self) -> (MutexGuard<'_, Jobs>, Duration) {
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
    /// What the group is to commit, if it is worth it or `now`.
    fn to_be_committed(&self, eagerness: Eagerness) -> Option<Offset> {
        let prefix = self.state.prefix();
        // The first one says that there is a group, which retention may have to wait for.
        let Some(committed) = self.committed else { return Some(prefix) };
        let behind = prefix.saturating_sub(committed);
        let is_worth_it = behind >= COMMIT_EVERY || self.state.len() == 0;
        (behind > 0 && (is_worth_it || eagerness == Eagerness::Now)).then_some(prefix)
    }
}

/// Whether a commit may wait for more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Eagerness {
    Now,
    WhenWorthIt,
}
