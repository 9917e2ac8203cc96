//! What an open partition knows about its parked jobs: when each is due, and which still need their records in the topic.

use std::time::Duration;

use crate::common::types::Offset;
use crate::platform::time::Clock;
use crate::queue::partition::schedule::{Due, Rank, Schedule};
use crate::queue::store::parked::{ParkedJob, ParkedJobs};
use crate::queue::store::ranges::Ranges;

/// A retry with a longer delay leaves the window.
pub(in crate::queue) const PARK_AFTER: Duration = Duration::from_secs(1);
/// A job with at least this wait is always copied, because retention by age might delete its record.
const LONG_WAIT: Duration = Duration::from_secs(60);
/// The time between two rounds of copying, each of which takes two fsyncs.
const COPY_INTERVAL: Duration = Duration::from_secs(1);
/// A round starts earlier once this many jobs wait for it, or this many bytes of jobs have been delivered since the last.
const COPY_EARLY_JOBS: u64 = 8192;
const COPY_EARLY_BYTES: usize = 1 << 20;
/// The time until the next attempt to load a record that is being fetched from another node.
const LOAD_PAUSE: Duration = Duration::from_millis(2);

/// The in-memory state of the parked jobs of one partition.
#[derive(Debug, Default)]
pub(in crate::queue) struct Parking {
    pub(in crate::queue) schedule: Schedule,
    /// The jobs without a durable copy, loaded or not. The first one holds back the committed offset (JOBS-2).
    uncopied: Ranges,
    /// The uncopied jobs with a long wait.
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
    pub(in crate::queue) fn restore(parked: &ParkedJobs, clock: &Clock) -> Self {
        let (mut parking, now, wall) = (Self::default(), clock.uptime(), clock.now());
        for job in parked.iter() {
            parking.add(job, job.copy().is_none(), job.left(wall), now);
        }
        parking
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
            _ if job.wait.follows_wall_clock() => Due::WallClock(job.wait.not_before),
            _ => Due::Uptime(now.saturating_add(left)),
        };
        self.schedule.add(Rank::new(job.priority, job.offset), due);
    }

    /// Puts a job that was loaded back into the schedule, as ready.
    pub(in crate::queue) fn unload(&mut self, job: &ParkedJob) {
        self.schedule.add(Rank::new(job.priority, job.offset), Due::Now);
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
        (self.delivered_bytes, self.is_copy_postponed) = (0, false);
        self.copy_at = if is_full { now } else { now.saturating_add(COPY_INTERVAL) };
    }

    /// Puts off the next round of copying, because one is running or has failed.
    pub(in crate::queue) fn postpone_copy(&mut self, now: Duration) {
        (self.copy_at, self.is_copy_postponed) = (now.saturating_add(COPY_INTERVAL), true);
    }

    pub(in crate::queue) fn pause_loading(&mut self, now: Duration) {
        self.load_at = Some(now.saturating_add(LOAD_PAUSE));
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

    /// Returns the uptime at which a job becomes ready or can be loaded, or a round of copying is due.
    pub(in crate::queue) fn next_tick(&self, now: Duration, clock: &Clock) -> Option<Duration> {
        [self.schedule.next_tick(now, || clock.now()), self.load_at, self.next_copy()].into_iter().flatten().min()
    }
}
