//! The jobs of one partition, and what becomes of each: a machine without clock, disk or threads.
//!
//! ```text
//!              admit                 take                      finish
//!   the log ─────────► ready ───────────────────► taken ────────────────────► done, forgotten
//!                      ▲  ▲                        │ │ │                          ▲
//!                      │  └──── its time is up ────┘ │ │ rejected, or all         │ finish
//!                      │                             │ │ deliveries used up       │
//!                      └── due ── delayed ◄── rest ──┘ └───────► doomed ──► burying
//!                                                                  ▲           │ postpone
//!                                                                  └── due ────┘
//! ```
//! - Q-1: an offset below `next` that is no job is done, or holds nothing. So what has to be remembered are the jobs.
//! - Q-2: a job is in `ready`, `timers` or `doomed` exactly as its phase says, and in one of them at most.
//! - Q-3: deliveries only rise. A delivery is told from those before by its number, so a late answer is known as one.
//!
//! Time is an argument: what a clock says that only goes forward.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use crate::clients::queue::state_record::{Note, Saved, Tries};
use crate::common::types::{Offset, Timestamp};

/// The jobs of one partition. `R` is whatever leads to a job's record.
#[derive(Debug)]
pub(crate) struct State<R> {
    deliveries_max: u32,
    /// The offset behind the last one that was admitted or passed over.
    next: Offset,
    /// What was known when the queue was opened, of offsets from `next` on.
    saved: Saved,
    jobs: BTreeMap<Offset, Job<R>>,
    places: Places,
    expired: u64,
}

/// Where jobs are found whose turn has come (Q-2).
#[derive(Debug, Default)]
struct Places {
    ready: BTreeSet<Offset>,
    timers: BTreeSet<(Duration, Offset)>,
    doomed: BTreeSet<Offset>,
}

/// A record that is not done with.
#[derive(Debug)]
struct Job<R> {
    record: R,
    deliveries: u32,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Ready,
    /// In a worker's hands until then.
    Taken {
        until: Duration,
    },
    /// To be ready again then.
    Delayed {
        due: Duration,
    },
    /// For the dead letters, at once or then.
    Doomed {
        reason: Reason,
        due: Option<Duration>,
    },
    /// Being copied to the dead letters.
    Burying {
        reason: Reason,
    },
}

/// Why a job was given up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reason {
    /// A worker rejected it.
    Rejected,
    /// All deliveries were used up; the last worker asked for another.
    Retried,
    /// The last worker did not answer in time.
    TimedOut,
    /// The last worker dropped it, or panicked.
    Dropped,
    /// The process ended during the last delivery.
    Interrupted,
}

impl Reason {
    /// One stable word, for a dead letter's header.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Retried => "retried",
            Self::TimedOut => "timed-out",
            Self::Dropped => "dropped",
            Self::Interrupted => "interrupted",
        }
    }
}

/// What comes of a job that was given back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fate {
    /// It is delivered again.
    Again,
    /// It has used up its deliveries.
    Doomed,
}

/// How many jobs are in which phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Count {
    pub(crate) ready: u64,
    pub(crate) taken: u64,
    pub(crate) delayed: u64,
    pub(crate) doomed: u64,
    pub(crate) done_beyond: u64,
    pub(crate) expired: u64,
}

impl<R> State<R> {
    /// Goes on from what is known.
    pub(crate) fn new(saved: Saved, deliveries_max: u32) -> Self {
        Self { deliveries_max, next: saved.base(), saved, jobs: BTreeMap::new(), places: Places::default(), expired: 0 }
    }

    /// The next offset to be admitted.
    pub(crate) fn next(&self) -> Offset {
        self.next
    }

    /// The next offset to be admitted that is not known to be done with.
    pub(crate) fn next_undone(&self) -> Offset {
        (self.next..).find(|offset| !self.saved.is_done(*offset)).unwrap_or(self.next)
    }

    /// Counts the offsets of a range from `next` on that were not done before the queue was opened.
    pub(crate) fn undone_in(&self, offsets: &Range<Offset>) -> u64 {
        self.saved.undone_in(offsets)
    }

    /// Everything before it is done with.
    pub(crate) fn prefix(&self) -> Offset {
        self.jobs.first_key_value().map_or(self.next, |(offset, _)| *offset)
    }

    /// How many jobs there are that are not done with.
    pub(crate) fn len(&self) -> usize {
        self.jobs.len()
    }

    /// Takes a record of the log up, unless it is done with.
    pub(crate) fn admit(&mut self, offset: Offset, record: R, now: Duration, wall: Timestamp) {
        assert!(offset >= self.next, "offset {offset} is admitted behind {}", self.next);
        self.next = offset + 1;
        if self.saved.is_done(offset) {
            return;
        }
        let Tries { deliveries, rest } = self.saved.tries(offset).unwrap_or(Tries { deliveries: 0, rest: None });
        let left = rest.map_or(Duration::ZERO, |rest| rest.left(wall));
        let phase = if deliveries >= self.deliveries_max {
            Phase::Doomed { reason: Reason::Interrupted, due: None }
        } else if left.is_zero() {
            Phase::Ready
        } else {
            Phase::Delayed { due: now.saturating_add(left) }
        };
        self.jobs.insert(offset, Job { record, deliveries, phase });
        self.places.enter(offset, phase);
    }

    /// The log holds nothing more before `offset`.
    pub(crate) fn pass_to(&mut self, offset: Offset) {
        self.next = self.next.max(offset);
        self.saved.add(&Note::Base(self.next));
    }

    /// Sees to everything whose time has come.
    pub(crate) fn tick(&mut self, now: Duration) {
        while let Some((_, offset)) = self.places.timers.first().copied().filter(|(time, _)| *time <= now) {
            let used_up = self.is_used_up(offset);
            let phase = match self.phase(offset) {
                Phase::Taken { .. } => {
                    self.expired += 1;
                    if used_up { Phase::Doomed { reason: Reason::TimedOut, due: None } } else { Phase::Ready }
                }
                Phase::Doomed { reason, .. } => Phase::Doomed { reason, due: None },
                Phase::Delayed { .. } | Phase::Ready | Phase::Burying { .. } => Phase::Ready,
            };
            self.enter(offset, phase);
        }
    }

    /// When the next [`tick`](Self::tick) has something to do.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.places.timers.first().map(|(time, _)| *time)
    }

    /// Returns the earliest time at which a job may have to become a dead letter although no worker answers. O(jobs).
    pub(crate) fn next_dead_letter(&self) -> Option<Duration> {
        let is_last = |offset| self.is_used_up(offset) || matches!(self.phase(offset), Phase::Doomed { .. });
        let timer = || self.places.timers.iter().find(|(_, offset)| is_last(*offset)).map(|(time, _)| *time);
        self.places.doomed.first().map(|_| Duration::ZERO).or_else(timer)
    }

    /// The oldest jobs that may be taken, and the numbers their deliveries would have.
    pub(crate) fn ready(&self, max: usize) -> impl Iterator<Item = (Offset, u32)> {
        self.places.ready.iter().take(max).map(|offset| (*offset, self.jobs[offset].deliveries.saturating_add(1)))
    }

    /// How many jobs may be taken.
    pub(crate) fn ready_len(&self) -> usize {
        self.places.ready.len()
    }

    /// Whether there is something to take or to bury.
    pub(crate) fn has_work(&self) -> bool {
        !self.places.ready.is_empty() || !self.places.doomed.is_empty()
    }

    /// Gives a ready job into a worker's hands, and lends its record.
    pub(crate) fn take(&mut self, offset: Offset, until: Duration) -> &R {
        debug_assert_eq!(self.phase(offset), Phase::Ready, "offset {offset} is taken");
        let job = self.enter(offset, Phase::Taken { until });
        job.deliveries = job.deliveries.saturating_add(1);
        &job.record
    }

    /// Whether this delivery may still be answered.
    pub(crate) fn is_held(&self, offset: Offset, delivery: u32, now: Duration) -> bool {
        self.jobs
            .get(&offset)
            .is_some_and(|job| job.deliveries == delivery && matches!(job.phase, Phase::Taken { until } if until > now))
    }

    /// Leaves a job in its worker's hands until another time.
    pub(crate) fn extend(&mut self, offset: Offset, until: Duration) {
        debug_assert!(matches!(self.phase(offset), Phase::Taken { .. }), "offset {offset} is extended");
        self.enter(offset, Phase::Taken { until });
    }

    /// The job is done with.
    pub(crate) fn finish(&mut self, offset: Offset) {
        let job = self.jobs.remove(&offset).unwrap_or_else(|| no_job(offset));
        self.places.leave(offset, job.phase);
    }

    /// A worker gives a job back, to be ready at `due` unless its deliveries are used up.
    pub(crate) fn rest(&mut self, offset: Offset, due: Duration, reason: Reason) -> Fate {
        if self.is_used_up(offset) {
            self.doom(offset, reason);
            return Fate::Doomed;
        }
        self.enter(offset, Phase::Delayed { due });
        Fate::Again
    }

    /// The job is given up.
    pub(crate) fn doom(&mut self, offset: Offset, reason: Reason) {
        self.enter(offset, Phase::Doomed { reason, due: None });
    }

    /// Has the caller bury a doomed job: the one at `wanted`, or the oldest. Nobody else is told to meanwhile.
    pub(crate) fn begin_burial(&mut self, wanted: Option<Offset>) -> Option<(Offset, Reason)> {
        let offset = match wanted {
            Some(offset) => Some(offset).filter(|offset| self.places.doomed.contains(offset)),
            None => self.places.doomed.first().copied(),
        }?;
        let Phase::Doomed { reason, .. } = self.phase(offset) else { return None };
        self.enter(offset, Phase::Burying { reason });
        Some((offset, reason))
    }

    /// A burial failed; it is tried again at `due`.
    pub(crate) fn postpone_burial(&mut self, offset: Offset, due: Duration) {
        if let Phase::Burying { reason } = self.phase(offset) {
            self.enter(offset, Phase::Doomed { reason, due: Some(due) });
        }
    }

    /// A job's record, and how often it was delivered.
    pub(crate) fn job(&self, offset: Offset) -> Option<(&R, u32)> {
        self.jobs.get(&offset).map(|job| (&job.record, job.deliveries))
    }

    /// The oldest job's record.
    pub(crate) fn oldest(&self) -> Option<&R> {
        self.jobs.values().next().map(|job| &job.record)
    }

    /// How many jobs are in which phase. O(jobs).
    pub(crate) fn count(&self) -> Count {
        let jobs = self.jobs.len() as u64;
        let done = self.next - self.prefix() - jobs;
        let done_beyond = done + self.saved.done_beyond();
        let mut count = Count { done_beyond, expired: self.expired, ..Count::default() };
        for job in self.jobs.values() {
            match job.phase {
                Phase::Ready => count.ready += 1,
                Phase::Taken { .. } => count.taken += 1,
                Phase::Delayed { .. } => count.delayed += 1,
                Phase::Doomed { .. } | Phase::Burying { .. } => count.doomed += 1,
            }
        }
        count
    }

    fn is_used_up(&self, offset: Offset) -> bool {
        self.jobs.get(&offset).is_some_and(|job| job.deliveries >= self.deliveries_max)
    }

    fn phase(&self, offset: Offset) -> Phase {
        self.jobs.get(&offset).unwrap_or_else(|| no_job(offset)).phase
    }

    /// Puts a job into a phase, and the offset where the phase wants it (Q-2).
    fn enter(&mut self, offset: Offset, phase: Phase) -> &mut Job<R> {
        let job = self.jobs.get_mut(&offset).unwrap_or_else(|| no_job(offset));
        self.places.leave(offset, std::mem::replace(&mut job.phase, phase));
        self.places.enter(offset, phase);
        job
    }
}

fn no_job<T>(offset: Offset) -> T {
    panic!("offset {offset} is no job")
}

impl Places {
    fn enter(&mut self, offset: Offset, phase: Phase) {
        match phase {
            Phase::Ready => {
                self.ready.insert(offset);
            }
            Phase::Taken { until: time } | Phase::Delayed { due: time } | Phase::Doomed { due: Some(time), .. } => {
                self.timers.insert((time, offset));
            }
            Phase::Doomed { due: None, .. } => {
                self.doomed.insert(offset);
            }
            Phase::Burying { .. } => {}
        }
    }

    fn leave(&mut self, offset: Offset, phase: Phase) {
        match phase {
            Phase::Ready => {
                self.ready.remove(&offset);
            }
            Phase::Taken { until: time } | Phase::Delayed { due: time } | Phase::Doomed { due: Some(time), .. } => {
                self.timers.remove(&(time, offset));
            }
            Phase::Doomed { due: None, .. } => {
                self.doomed.remove(&offset);
            }
            Phase::Burying { .. } => {}
        }
    }
}

#[cfg(test)]
impl<R> State<R> {
    /// Checks Q-1 and Q-2 on every job.
    pub(crate) fn check(&self) {
        let Places { ready, timers, doomed } = &self.places;
        for (offset, job) in &self.jobs {
            let timed = timers.iter().filter(|(_, timed)| timed == offset).count();
            let places = (ready.contains(offset), timed, doomed.contains(offset));
            let expected = match job.phase {
                Phase::Ready => (true, 0, false),
                Phase::Taken { .. } | Phase::Delayed { .. } | Phase::Doomed { due: Some(_), .. } => (false, 1, false),
                Phase::Doomed { due: None, .. } => (false, 0, true),
                Phase::Burying { .. } => (false, 0, false),
            };
            assert_eq!(places, expected, "offset {offset} is {:?}", job.phase);
            assert!(*offset < self.next, "offset {offset} is a job beyond {}", self.next);
        }
        let known = ready.len() + timers.len() + doomed.len();
        assert!(known <= self.jobs.len(), "{known} places for {} jobs", self.jobs.len());
    }
}
