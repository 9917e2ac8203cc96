//! What an open partition knows about its parked jobs: when each is due, and which still need their records in the topic.

use std::time::Duration;

use crate::common::types::Offset;
use crate::platform::time::Clock;
use crate::queue::partition::schedule::{Due, Rank, Schedule};
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::ranges::Ranges;
use crate::queue::store::stored_state::Row;

/// How long the jobs that were running wait for their workers after a queue has moved to another node. A worker needs up to this
/// long to give up on a node that has fallen silent.
pub(crate) const TAKEOVER_GRACE: Duration = Duration::from_secs(10);

/// A job with at least this wait is always copied, because retention by age might delete its record.
const LONG_WAIT: Duration = Duration::from_secs(60);
/// The time between two rounds of copying, each of which takes two fsyncs.
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// A round starts earlier once this many jobs wait for it, or this many bytes of jobs have been delivered since the last.
const COPY_EARLY_JOBS: u64 = 8192;
const COPY_EARLY_BYTES: usize = 1 << 20;
/// The time until the next attempt to load a record that is being fetched from another node.
const LOAD_PAUSE: Duration = Duration::from_millis(2);
/// The delay before a failed write to the dead-letter topic is retried.
pub(in crate::queue) const DEAD_LETTER_RETRY: Duration = Duration::from_secs(1);

/// Returns the place of a parked job in the order of delivery.
pub(in crate::queue) fn rank_of(job: &ParkedJob) -> Rank {
    Rank::new(job.priority, job.wait.not_before, job.offset)
}

/// The in-memory state of the parked jobs of one partition.
#[derive(Debug, Default)]
pub(in crate::queue) struct Parking {
    pub(in crate::queue) schedule: Schedule,
    /// Whether a retried job comes before all later ones, because the partition is processed in order.
    pub(in crate::queue) keeps_order: bool,
    /// The dead jobs that have no letters. They are not in the schedule.
    failed: Ranges,
    /// Whether the queue has no dead-letter topic. Those jobs are then simply dead, and no longer count as unfinished.
    pub(in crate::queue) lacks_letter_topic: bool,
    /// The uptime of the next attempt to write one, and the offset from which to pick it.
    next_failed: (Duration, Offset),
    /// The jobs without a durable copy, loaded or not. The first one holds back the committed offset (JOBS-2).
    uncopied: Ranges,
    /// The uncopied jobs that wait or run for long.
    long: Ranges,
    /// The offset after the newest job that was delivered, and the bytes that were delivered since the last round of copying.
    delivered_end: Offset,
    delivered_bytes: usize,
    /// The uptime before which no round of copying starts, and whether that also holds for an early round.
    copy_at: Duration,
    is_copy_postponed: bool,
    /// The uptime of the next attempt to load a pending record.
    load_at: Option<Duration>,
    /// Whether the window may hold a job that should be parked, because that was not possible when it was retried.
    pub(in crate::queue) has_stragglers: bool,
}

impl Parking {
    /// Creates the state for the jobs that were parked when the queue was last open.
    pub(in crate::queue) fn restore(row: &Row, clock: &Clock, keeps_order: bool, is_channel: bool) -> Self {
        let mut parking = Self { keeps_order, schedule: Schedule::begin_restore(), ..Self::default() };
        parking.schedule.is_by_offset = is_channel;
        let (now, wall) = (clock.uptime(), clock.now());
        for job in row.parked.iter() {
            if job.copy().is_none() {
                parking.uncopied.insert(job.offset..job.offset + 1);
            }
            match row.failures.get(job.offset).and_then(|failure| failure.verdict) {
                Some(_) => parking.add_failed(job.offset, false),
                // A new receiver starts with the oldest value at once.
                None if is_channel && !job.wait.follows_wall_clock() => parking.add(&job, false, Duration::ZERO, now),
                // Until a remote worker has connected, a standalone broker knows of it only from this wait.
                None if job.is_delivered => parking.add(&job, false, job.wait.left(wall).min(TAKEOVER_GRACE), now),
                None => parking.add(&job, false, job.left(wall), now),
            }
        }
        parking.schedule.end_restore();
        parking
    }

    /// Returns whether no job is parked outside the window, and no read has to be repeated.
    pub(super) fn is_empty(&self) -> bool {
        let scheduled = self.schedule.ready_len() + self.schedule.waiting_len() + self.schedule.loading_len();
        scheduled == 0 && self.failed.len() == 0 && self.uncopied.len() == 0 && !self.is_paused()
    }

    fn rank(&self, job: &ParkedJob) -> Rank {
        let is_retry = job.priority == 0 && !job.wait.follows_wall_clock();
        if (self.keeps_order || seeded_bug!("queue_runs_retries_before_older_jobs")) && is_retry {
            rank_of(job).foremost()
        } else {
            rank_of(job)
        }
    }

    /// Schedules a job that is due `left` after the uptime `now`. `is_new` says that it starts to hold back the commit.
    pub(in crate::queue) fn add(&mut self, job: &ParkedJob, is_new: bool, left: Duration, now: Duration) {
        let offsets = job.offset..job.offset + 1;
        if is_new {
            self.uncopied.insert(offsets.clone());
        }
        if left >= LONG_WAIT && self.uncopied.contains(job.offset) {
            self.long.insert(offsets);
        }
        let due = match left {
            Duration::ZERO => Due::Now,
            _ if job.wait.follows_wall_clock() => Due::WallClock,
            _ => Due::Uptime(now.saturating_add(left)),
        };
        self.schedule.add(self.rank(job), due);
    }

    /// Puts a job that was loaded back into the schedule, as ready.
    pub(in crate::queue) fn unload(&mut self, job: &ParkedJob) {
        self.schedule.add(self.rank(job), Due::Now);
    }

    /// Removes a job that is not loaded from the schedule, or from the failed jobs.
    pub(in crate::queue) fn remove(&mut self, job: &ParkedJob) {
        self.failed.remove(job.offset);
        self.schedule.remove(rank_of(job));
    }

    /// Notes that a job holds back the commit from now on.
    pub(in crate::queue) fn hold_record(&mut self, offset: Offset) {
        self.uncopied.insert(offset..offset + 1);
    }

    /// Does [`hold_record`](Self::hold_record) for a job that has to be copied soon.
    pub(in crate::queue) fn add_long(&mut self, offset: Offset) {
        self.hold_record(offset);
        self.long.insert(offset..offset + 1);
    }

    /// Puts the job at `offset` into the next round of copying, unless it has a copy.
    pub(in crate::queue) fn hurry_copy(&mut self, offset: Offset) {
        if self.uncopied.contains(offset) {
            self.add_long(offset);
        }
    }

    /// Adds a job that waits for its dead letter to be written. `is_new` says that it starts to hold back the commit.
    pub(in crate::queue) fn add_failed(&mut self, offset: Offset, is_new: bool) {
        self.failed.insert(offset..offset + 1);
        if is_new {
            self.hold_record(offset);
        }
        self.hurry_copy(offset);
    }

    pub(in crate::queue) fn failed(&self) -> &Ranges {
        &self.failed
    }

    pub(in crate::queue) fn is_failed(&self, offset: Offset) -> bool {
        self.failed.contains(offset)
    }

    /// Returns the uptime of the next attempt to write the dead letter of a failed job, if there is such a job.
    pub(in crate::queue) fn next_dead_letter(&self) -> Option<Duration> {
        (self.failed.len() > 0 && !self.lacks_letter_topic).then_some(self.next_failed.0)
    }

    /// Returns the failed job whose dead letter is to be written at the uptime `now`.
    pub(in crate::queue) fn due_failed(&self, now: Duration) -> Option<Offset> {
        self.next_dead_letter().filter(|at| *at <= now)?;
        self.failed.first_from(self.next_failed.1).or(self.failed.first())
    }

    /// Puts off the dead letters after the one for `offset` has failed. Another job is tried next, in case this one is the cause.
    pub(in crate::queue) fn postpone_failed(&mut self, offset: Offset, now: Duration) {
        self.next_failed = (now.saturating_add(DEAD_LETTER_RETRY), offset + 1);
    }

    /// Returns the uptime before which no round of copying starts.
    pub(in crate::queue) fn copy_at(&self) -> Duration {
        self.copy_at
    }

    /// Notes that a job no longer needs its record in the topic, because it is finished or has a durable copy.
    pub(in crate::queue) fn release_record(&mut self, offset: Offset) {
        self.uncopied.remove(offset);
        self.long.remove(offset);
    }

    pub(in crate::queue) fn first_uncopied(&self) -> Option<Offset> {
        self.uncopied.first()
    }

    /// Returns the jobs before `end` that have no durable copy.
    pub(in crate::queue) fn uncopied_before(&self, end: Offset) -> Vec<Offset> {
        self.uncopied.iter().flatten().take_while(|offset| *offset < end).collect()
    }

    pub(in crate::queue) fn count_delivery(&mut self, offset: Offset, bytes: usize) {
        self.delivered_end = self.delivered_end.max(offset + 1);
        self.delivered_bytes = self.delivered_bytes.saturating_add(bytes);
    }

    /// Returns the jobs that are worth copying. Those are all uncopied ones if they are few among many that have been
    /// delivered. A backlog of jobs with priorities is not copied, because that would free little.
    pub(in crate::queue) fn to_copy(&self) -> &Ranges {
        let overtaken = self.uncopied.first().map_or(0, |first| self.delivered_end.saturating_sub(first));
        let is_large = overtaken >= 64 || self.delivered_bytes >= COPY_EARLY_BYTES;
        if is_large && overtaken / 4 >= self.uncopied.len() { &self.uncopied } else { &self.long }
    }

    /// Treats all uncopied jobs as long ones if a finished job lies between them and `end`. `in_window` other jobs are
    /// unfinished. Returns whether that has changed anything.
    pub(in crate::queue) fn hurry_copies(&mut self, end: Offset, in_window: u64) -> bool {
        let held_back = self.uncopied.first().map_or(0, |first| end.saturating_sub(first));
        let is_useful = held_back > self.uncopied.len() + in_window && self.long.len() < self.uncopied.len();
        if is_useful {
            self.long = self.uncopied.clone();
        }
        is_useful
    }

    /// Returns the uptime of the next round of copying, or `None` if there is nothing to copy.
    pub(in crate::queue) fn next_copy(&self) -> Option<Duration> {
        let count = self.to_copy().len();
        let is_early =
            !self.is_copy_postponed && (count >= COPY_EARLY_JOBS || self.delivered_bytes >= COPY_EARLY_BYTES);
        (count > 0).then_some(if is_early { Duration::ZERO } else { self.copy_at })
    }

    /// Notes that a round of copying has ended at the uptime `now`. If it was cut short because it was full, the next
    /// one follows at once.
    pub(in crate::queue) fn end_copy(&mut self, now: Duration, is_full: bool) {
        self.delivered_bytes = 0;
        self.is_copy_postponed = false;
        self.copy_at = if is_full { now } else { now.saturating_add(COPY_INTERVAL) };
    }

    /// Puts off the next round of copying, because one is running or has failed.
    pub(in crate::queue) fn postpone_copy(&mut self, now: Duration) {
        self.copy_at = now.saturating_add(COPY_INTERVAL);
        self.is_copy_postponed = true;
    }

    pub(in crate::queue) fn pause_loading(&mut self, now: Duration) {
        self.load_at = Some(now.saturating_add(LOAD_PAUSE));
    }

    pub(in crate::queue) fn paused_until(&self) -> Option<Duration> {
        self.load_at
    }

    /// Returns whether the last attempt to read has to be repeated later.
    pub(in crate::queue) fn is_paused(&self) -> bool {
        self.load_at.is_some()
    }

    /// Returns whether a job is ready, and its record is not known to be pending.
    pub(in crate::queue) fn can_load(&self) -> bool {
        self.schedule.ready_len() > 0 && !self.is_paused()
    }

    pub(in crate::queue) fn tick(&mut self, now: Duration, clock: &Clock) {
        self.load_at.take_if(|at| *at <= now);
        self.schedule.tick(now, || clock.now());
    }

    /// Returns the uptime at which a job becomes ready or can be loaded, or a dead letter or a round of copying is due.
    pub(in crate::queue) fn next_tick(&self, now: Duration, clock: &Clock) -> Option<Duration> {
        let others = [self.load_at, self.next_copy(), self.next_dead_letter()];
        others.into_iter().flatten().chain(self.schedule.next_tick(now, || clock.now())).min()
    }
}
