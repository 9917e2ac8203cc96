//! The state machine for the jobs of one partition. It uses no clock, disk or threads.
//!
//! ```text
//!              admit                 take                      finish
//!   the log ─────────► ready ───────────────────► taken ────────────────────► done, forgotten
//!                      ▲  ▲                        │ │ │                          ▲
//!                      │  └────── timed out ───────┘ │ │ rejected, or             │ finish
//!                      │                             │ │ delivery limit           │
//!                      └── due ── delayed ◄── retry ─┘ └───────► failed ──► dead-lettering
//!                                                                  ▲           │ postpone
//!                                                                  └── due ────┘
//! ```
//! These jobs are the *window*. A job that has to wait leaves it to be parked, and is loaded again when it is due. It waits
//! here only if it cannot be parked: in a cluster with old nodes, or after a failed write.
//!
//! - QUEUE-1: an offset below `next` that is not in `jobs` is finished, parked or has no record.
//! - QUEUE-2: a job's phase determines whether it is in `ready`, `timers` or `failed`. It is in at most one of them.
//! - QUEUE-3: a job's delivery count decreases only when its holder gives it up. The count therefore tells the current
//!   delivery from those that have timed out.
//!
//! The caller passes in the time, which must come from a monotonic clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::types::{Offset, Timestamp};
use crate::queue::partition::schedule::Rank;
use crate::queue::store::failure::Reason;
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::state_record::{Attempts, PersistedState, StateUpdate};

/// The unfinished jobs of one partition. `R` is a handle to a job's record.
#[derive(Debug)]
pub(crate) struct State<R> {
    deliveries_max: u32,
    /// Whether a job that has reached the delivery limit when it is read from the log gets one more delivery.
    is_lenient: bool,
    /// The offset after the newest job that was delivered.
    delivered_end: Offset,
    /// The next offset to read from the log. Every earlier record has been added as a job or skipped.
    next: Offset,
    /// The due time of the newest job that was read. No unread job is due earlier.
    next_due: Timestamp,
    /// The total size of the jobs that were read in the order of the log, and have finished.
    finished_bytes: u64,
    /// The acks and delivery counts that were on disk when the queue was opened. They are applied to each record as it
    /// is read from the log, so they matter only for offsets from `next` on.
    saved: PersistedState,
    /// The jobs that were read in the order of the log.
    jobs: BTreeMap<Offset, Job<R>>,
    /// The parked jobs that are loaded for delivery. They keep their entries in the queue's state.
    loaded: BTreeMap<Offset, Job<R>>,
    phase_index: PhaseIndex,
    expired: u64,
    /// The number of attempts to write a dead letter.
    letter_attempts: u64,
}

/// The offsets of unfinished jobs, in three sets: ready for delivery, waiting for a timeout or delay, and due for the
/// dead-letter topic. The sets make the next due job quick to find. Each job is in at most one set (invariant QUEUE-2).
#[derive(Debug, Default)]
struct PhaseIndex {
    ready: BTreeSet<Rank>,
    /// The ready jobs whose latest delivery a crash has interrupted, unless that was their first of several.
    suspects: BTreeSet<Offset>,
    timers: BTreeSet<(Duration, Offset)>,
    failed: BTreeSet<Offset>,
}

/// A work queue job that has been read from the log, and is not yet acked or dead-lettered.
#[derive(Debug)]
struct Job<R> {
    record: R,
    deliveries: u32,
    phase: Phase,
    /// The share group member that got the latest delivery, or `None` for an in-process worker.
    holder: Option<Holder>,
    /// The process of the worker that got the latest delivery.
    process: Process,
    rank: Rank,
    /// The uptime at the latest delivery, and the state's `finished_bytes` at that time.
    since: Duration,
    finished_before: u64,
    /// Tells the worker that got the latest delivery that the job is cancelled.
    cancellation: Option<StopHandle>,
    /// Whether the latest delivery was made before the queue was opened, and has no outcome.
    is_interrupted: bool,
    /// The text for the job's dead letter.
    error: Option<Box<str>>,
}

impl<R> Job<R> {
    fn new(record: R, rank: Rank, deliveries: u32, phase: Phase, is_interrupted: bool) -> Self {
        let (holder, since, finished_before, cancellation, error) = Default::default();
        let process = Process::BROKER;
        Self {
            record,
            deliveries,
            phase,
            holder,
            process,
            rank,
            since,
            finished_before,
            cancellation,
            is_interrupted,
            error,
        }
    }

    /// Returns the phase of a job that is found to have no delivery left: after a crash, or because the limit was lowered.
    fn used_up(&self) -> Phase {
        Phase::Failed { reason: if self.is_interrupted { Reason::Interrupted } else { Reason::Retried }, due: None }
    }
}

/// Identifies a share group member, which names its jobs by offset alone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Holder(pub(crate) u64);

/// Identifies a process with workers: the broker's own, or a remote client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Process(pub(crate) u32);

impl Process {
    pub(crate) const BROKER: Self = Self(0);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Ready,
    /// A worker holds the job until its visibility timeout ends at `until` (broker uptime).
    Taken {
        until: Duration,
    },
    /// Waiting for a retry. The job becomes ready at `due`.
    Delayed {
        due: Duration,
    },
    /// Waiting to be written to the dead-letter topic: immediately, or at `due` after a failed write.
    Failed {
        reason: Reason,
        due: Option<Duration>,
    },
    /// A thread is writing the job to the dead-letter topic, so no other thread may do so.
    DeadLettering {
        reason: Reason,
        /// Tells this death from the next one, if the job is redriven meanwhile.
        attempt: u64,
    },
}

/// The outcome of retrying a job: it is either redelivered or dead-lettered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RetryOutcome {
    /// The job will be redelivered.
    Again,
    /// The job has reached the delivery limit and will be dead-lettered.
    Exhausted,
}

/// Job counts of one queue partition, for metrics: ready, held by a worker, delayed, failed and so on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Count {
    pub(crate) ready: u64,
    pub(crate) taken: u64,
    pub(crate) delayed: u64,
    pub(crate) failed: u64,
    pub(crate) done_beyond: u64,
    pub(crate) expired: u64,
}

impl<R> State<R> {
    /// Creates the job state of one queue partition from its stored acks and delivery counts. A job is dead-lettered
    /// after `deliveries_max` deliveries.
    pub(crate) fn new(saved: PersistedState, deliveries_max: u32) -> Self {
        Self {
            deliveries_max,
            is_lenient: false,
            delivered_end: 0,
            next: saved.base(),
            next_due: Timestamp(i64::MIN),
            finished_bytes: 0,
            saved,
            jobs: BTreeMap::new(),
            loaded: BTreeMap::new(),
            phase_index: PhaseIndex::default(),
            expired: 0,
            letter_attempts: 0,
        }
    }

    /// Returns the next offset to read from the log and add as a job.
    pub(crate) fn next(&self) -> Offset {
        self.next
    }

    /// Returns whether the job at an unread offset is finished.
    pub(crate) fn is_done(&self, offset: Offset) -> bool {
        self.saved.is_done(offset)
    }

    /// Notes that the job at `offset` was finished outside the window, so that it is not admitted if it is still unread.
    pub(crate) fn mark_done(&mut self, offset: Offset) {
        if offset >= self.next {
            self.saved.add(&StateUpdate::Done(offset..offset + 1));
        }
    }

    /// Returns the offset before which all unread jobs are finished or parked.
    pub(crate) fn unread_base(&self) -> Offset {
        self.saved.base()
    }

    /// Counts the offsets in `offsets` whose jobs were unfinished when the queue was opened. The range must not have
    /// been read yet, so it starts at or after `next`.
    pub(crate) fn undone_in(&self, offsets: &Range<Offset>) -> u64 {
        self.saved.undone_in(offsets)
    }

    /// Returns the offset of the oldest unfinished job that is not parked, or the next offset to read from the log if
    /// there is no such job. All earlier offsets are finished or parked.
    pub(crate) fn first_unfinished(&self) -> Offset {
        self.jobs.first_key_value().map_or(self.next, |(offset, _)| *offset)
    }

    /// Returns the number of jobs in the window.
    pub(crate) fn len(&self) -> usize {
        self.jobs.len() + self.loaded.len()
    }

    /// Adds a record from the log as a job, unless the job was finished before the queue was opened. `now` (broker
    /// uptime) and `wall` (wall-clock time) are used to resume a stored retry delay.
    ///
    /// The job is due since it was `sent`, but not before the jobs with lower offsets, whatever its producer's clock says.
    pub(crate) fn admit(&mut self, offset: Offset, record: R, sent: Timestamp, now: Duration, wall: Timestamp) {
        assert!(offset >= self.next, "offset {offset} was admitted out of order; the next offset is {}", self.next);
        self.next = offset + 1;
        if self.saved.is_done(offset) {
            return;
        }
        let Attempts { deliveries, retry_delay } =
            self.saved.attempts(offset).unwrap_or(Attempts { deliveries: 0, retry_delay: None });
        let left = retry_delay.map_or(Duration::ZERO, |delay| delay.left(wall));
        let is_interrupted = deliveries > 0 && retry_delay.is_none();
        let phase = if left.is_zero() { Phase::Ready } else { Phase::Delayed { due: now.saturating_add(left) } };
        self.next_due = self.next_due.max(sent.min(wall));
        let job = self
            .index(offset, Job::new(record, Rank::new(0, self.next_due, offset), deliveries, phase, is_interrupted));
        self.jobs.insert(offset, job);
    }

    /// Adds a parked job that is due, with its record.
    pub(crate) fn load(&mut self, parked: &ParkedJob, rank: Rank, record: R) {
        let job =
            self.index(parked.offset, Job::new(record, rank, parked.deliveries, Phase::Ready, parked.is_delivered));
        self.loaded.insert(parked.offset, job);
    }

    /// Removes the job that has just been parked as `row`, if it is in the window. It may also be unread or finished.
    pub(crate) fn leave_for_row(&mut self, row: &ParkedJob) {
        self.saved.add(&StateUpdate::Parked(*row));
        if self.get(row.offset).is_some() {
            self.finish(row.offset);
        }
    }

    /// Counts the `bytes` of a finished job, which stay on disk until all earlier jobs are finished or parked.
    pub(crate) fn count_finished(&mut self, bytes: usize) {
        self.finished_bytes += bytes as u64;
    }

    /// Returns the first jobs in the order of the log, as far as they are running and `bytes` of others have finished
    /// meanwhile. Each comes with the uptime at its delivery.
    pub(crate) fn overtaken(&self, bytes: u64) -> impl Iterator<Item = (Offset, Duration)> {
        self.jobs.iter().map_while(move |(offset, job)| {
            let is_running = matches!(job.phase, Phase::Taken { .. });
            (is_running && self.finished_bytes - job.finished_before >= bytes).then_some((*offset, job.since))
        })
    }

    /// Notes that the job at `offset` has been parked while it stays in the window, and returns its record.
    pub(crate) fn turn_into_loaded(&mut self, offset: Offset) -> &mut R {
        let job = self.jobs.remove(&offset).unwrap_or_else(|| no_job(offset));
        &mut self.loaded.entry(offset).or_insert(job).record
    }

    /// Enters a new job into the phase index, as failed if its stored count has reached the delivery limit.
    fn index(&mut self, offset: Offset, mut job: Job<R>) -> Job<R> {
        if job.deliveries >= self.deliveries_max && !self.is_lenient {
            job.phase = job.used_up();
        }
        self.phase_index.enter(offset, &job, self.deliveries_max);
        job
    }

    /// Returns whether the job at `offset` was read in the order of the log, and so is not parked.
    pub(crate) fn is_in_order(&self, offset: Offset) -> bool {
        self.jobs.contains_key(&offset)
    }

    /// Advances the next offset to read from the log to `offset`. The log must have no unread records before `offset`.
    pub(crate) fn advance_to(&mut self, offset: Offset) {
        self.next = self.next.max(offset);
        self.saved.add(&StateUpdate::Base(self.next));
    }

    /// Processes the visibility timeouts and retry delays that have ended by `now`. Each affected job becomes ready for
    /// delivery, or due for the dead-letter topic if it may not be delivered again.
    pub(crate) fn tick(&mut self, now: Duration) {
        while let Some((_, offset)) = self.phase_index.timers.first().copied().filter(|(time, _)| *time <= now) {
            let used_up = self.is_used_up(offset);
            let phase = match self.phase(offset) {
                Phase::Taken { .. } => {
                    self.expired += 1;
                    if used_up { Phase::Failed { reason: Reason::TimedOut, due: None } } else { Phase::Ready }
                }
                Phase::Failed { reason, .. } => Phase::Failed { reason, due: None },
                Phase::Delayed { .. } | Phase::Ready | Phase::DeadLettering { .. } => Phase::Ready,
            };
            self.enter(offset, phase);
        }
    }

    /// Returns the broker uptime at which the next visibility timeout or retry delay ends. [`tick`](Self::tick) has
    /// work from then on.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        self.phase_index.timers.first().map(|(time, _)| *time)
    }

    /// Returns the earliest time at which a job may have to be dead-lettered even if no worker acts, for example
    /// because its last allowed delivery times out. Takes time linear in the number of jobs.
    pub(crate) fn next_dead_letter(&self) -> Option<Duration> {
        let is_last = |offset| self.is_used_up(offset) || matches!(self.phase(offset), Phase::Failed { .. });
        let timer = || self.phase_index.timers.iter().find(|(_, offset)| is_last(*offset)).map(|(time, _)| *time);
        self.phase_index.failed.first().map(|_| Duration::ZERO).or_else(timer)
    }

    /// Returns the ready jobs in the order of delivery, each with the delivery count that its next delivery will have.
    pub(crate) fn ready(&self) -> impl Iterator<Item = (Rank, u32)> {
        let next =
            |rank: &Rank| self.get(rank.offset).unwrap_or_else(|| no_job(rank.offset)).deliveries.saturating_add(1);
        self.phase_index.ready.iter().map(move |rank| (*rank, next(rank)))
    }

    /// Returns the ready jobs that may have crashed the process.
    pub(crate) fn suspects(&self) -> &BTreeSet<Offset> {
        &self.phase_index.suspects
    }

    /// Returns whether at least `wanted` ready jobs come before every unread record without a priority. Suspects do not
    /// count, because they may have to wait.
    pub(crate) fn has_ready(&self, wanted: usize) -> bool {
        let PhaseIndex { ready, suspects, .. } = &self.phase_index;
        let (needed, unread) = (wanted.saturating_add(suspects.len()), Rank::new(0, self.next_due, self.next));
        ready.len() >= needed && (self.loaded.is_empty() || ready.range(..unread).take(needed).count() == needed)
    }

    /// Returns the number of ready jobs.
    pub(crate) fn ready_len(&self) -> usize {
        self.phase_index.ready.len()
    }

    /// Marks a ready job as held by a worker for the uptimes `lock`, and returns its record.
    pub(crate) fn take(&mut self, offset: Offset, lock: Range<Duration>, cancellation: Option<StopHandle>) -> &mut R {
        debug_assert_eq!(self.phase(offset), Phase::Ready, "offset {offset} must be ready to be taken");
        self.delivered_end = self.delivered_end.max(offset + 1);
        let finished_bytes = self.finished_bytes;
        let job = self.enter(offset, Phase::Taken { until: lock.end });
        (job.since, job.finished_before, job.cancellation) = (lock.start, finished_bytes, cancellation);
        (job.holder, job.process, job.is_interrupted, job.error) = (None, Process::BROKER, false, None);
        job.deliveries = job.deliveries.saturating_add(1);
        &mut job.record
    }

    /// Returns the uptime at the latest delivery of the job at `offset`.
    pub(crate) fn since(&self, offset: Offset) -> Option<Duration> {
        self.get(offset).map(|job| job.since)
    }

    pub(crate) fn rank(&self, offset: Offset) -> Option<Rank> {
        self.get(offset).map(|job| job.rank)
    }

    pub(super) fn phase_of(&self, offset: Offset) -> Option<Phase> {
        self.get(offset).map(|job| job.phase)
    }

    /// Returns the signal for the worker that got the latest delivery of the job at `offset`.
    pub(crate) fn cancellation(&self, offset: Offset) -> Option<StopHandle> {
        self.get(offset)?.cancellation.clone()
    }

    /// Returns whether a worker still holds the job at `offset`: `delivery` equals the job's current delivery count,
    /// and its visibility timeout has not ended by `now`.
    pub(crate) fn is_held(&self, offset: Offset, delivery: u32, now: Duration) -> bool {
        self.get(offset)
            .is_some_and(|job| job.deliveries == delivery && matches!(job.phase, Phase::Taken { until } if until > now))
    }

    /// Returns whether an ack of the delivery with the number `delivery` finishes the job at `offset`, or `None` if the
    /// job is not in the window. A late ack does, unless another worker holds or has rejected the job, or its dead
    /// letter is being written. Call [`tick`](Self::tick) first.
    pub(crate) fn accepts_ack(&self, offset: Offset, delivery: u32) -> Option<bool> {
        self.get(offset).map(|job| match job.phase {
            Phase::Taken { .. } => job.deliveries == delivery,
            Phase::Failed { reason: Reason::Rejected, .. } | Phase::DeadLettering { .. } => false,
            Phase::Ready | Phase::Delayed { .. } | Phase::Failed { .. } => true,
        })
    }

    /// Makes the visibility timeout of the job at `offset` last at least until `until`, if a worker holds the job.
    pub(crate) fn prolong(&mut self, offset: Offset, until: Duration) {
        if self.get(offset).is_some_and(|job| matches!(job.phase, Phase::Taken { until: end } if end < until)) {
            self.extend(offset, until);
        }
    }

    /// Makes the visibility timeout of the job at `offset`, which a worker must hold, end at `until`.
    pub(crate) fn extend(&mut self, offset: Offset, until: Duration) {
        debug_assert!(
            matches!(self.phase(offset), Phase::Taken { .. }),
            "offset {offset} must be taken to be extended"
        );
        self.enter(offset, Phase::Taken { until });
    }

    /// Removes a job that is finished or parked.
    pub(crate) fn finish(&mut self, offset: Offset) {
        let job = self.jobs.remove(&offset).or_else(|| self.loaded.remove(&offset)).unwrap_or_else(|| no_job(offset));
        self.phase_index.leave(offset, &job);
    }

    /// Takes back the delivery of a held job without counting it, and schedules the next one at `due`.
    pub(crate) fn give_back(&mut self, offset: Offset, due: Duration) {
        self.enter(offset, Phase::Delayed { due }).deliveries -= 1;
    }

    /// Sets the text for the dead letter of the job at `offset`.
    pub(crate) fn set_error(&mut self, offset: Offset, error: Option<&str>) {
        self.get_mut(offset).error = error.map(Into::into);
    }

    pub(crate) fn error(&self, offset: Offset) -> Option<&str> {
        self.get(offset)?.error.as_deref()
    }

    /// Schedules a job for redelivery at `due`, or for the dead-letter topic if it has reached the delivery limit.
    pub(crate) fn schedule_retry(&mut self, offset: Offset, due: Duration, reason: Reason) -> RetryOutcome {
        if self.is_used_up(offset) {
            self.mark_failed(offset, reason);
            return RetryOutcome::Exhausted;
        }
        self.enter(offset, Phase::Delayed { due });
        RetryOutcome::Again
    }

    /// Marks a job for the dead-letter topic.
    pub(crate) fn mark_failed(&mut self, offset: Offset, reason: Reason) {
        self.enter(offset, Phase::Failed { reason, due: None });
    }

    /// Claims a failed job so that the caller alone writes it to the dead-letter topic: the job at offset `wanted`, or
    /// the oldest if `wanted` is `None`. Returns its offset and why it failed, or `None` if no such job is due.
    pub(crate) fn begin_dead_letter(&mut self, wanted: Option<Offset>) -> Option<(Offset, Reason)> {
        let offset = match wanted {
            Some(offset) => Some(offset).filter(|offset| self.phase_index.failed.contains(offset)),
            None => self.phase_index.failed.first().copied(),
        }?;
        let Phase::Failed { reason, .. } = self.phase(offset) else { return None };
        self.letter_attempts += 1;
        self.enter(offset, Phase::DeadLettering { reason, attempt: self.letter_attempts });
        Some((offset, reason))
    }

    /// Schedules another attempt at `due`, after writing a dead letter has failed.
    pub(crate) fn postpone_dead_letter(&mut self, offset: Offset, due: Duration) {
        if let Phase::DeadLettering { reason, .. } = self.phase(offset) {
            self.enter(offset, Phase::Failed { reason, due: Some(due) });
        }
    }

    /// Returns a job's record and delivery count.
    pub(crate) fn job(&self, offset: Offset) -> Option<(&R, u32)> {
        self.get(offset).map(|job| (&job.record, job.deliveries))
    }

    /// Returns the record of the oldest unfinished job that is not parked.
    pub(crate) fn oldest(&self) -> Option<&R> {
        self.jobs.values().next().map(|job| &job.record)
    }

    /// Returns the number of jobs that are held, or wait for a retry or another attempt at their dead letter.
    pub(crate) fn timer_count(&self) -> usize {
        self.phase_index.timers.len()
    }

    /// Returns the jobs that wait for a retry, each with the time at which it is due.
    pub(crate) fn delayed(&self) -> impl Iterator<Item = (Offset, Duration)> {
        let timers = self.phase_index.timers.iter().map(|(due, offset)| (*offset, *due));
        timers.filter(|(offset, _)| matches!(self.phase(*offset), Phase::Delayed { .. }))
    }

    /// Returns the jobs that workers or share group members hold, each with the member.
    pub(crate) fn taken(&self) -> impl Iterator<Item = (Offset, Option<Holder>)> {
        let jobs = self.phase_index.timers.iter().filter_map(|(_, offset)| Some((*offset, self.get(*offset)?)));
        jobs.filter(|(_, job)| matches!(job.phase, Phase::Taken { .. })).map(|(offset, job)| (offset, job.holder))
    }

    /// Returns whether a worker of `process` holds a job.
    pub(crate) fn runs_in(&self, process: Process) -> bool {
        self.taken()
            .any(|(offset, member)| member.is_none() && self.get(offset).is_some_and(|job| job.process == process))
    }

    /// Records the process of the worker that has taken the job at `offset`.
    pub(crate) fn set_process(&mut self, offset: Offset, process: Process) {
        self.get_mut(offset).process = process;
    }

    /// Counts the jobs that are ready, held by a worker, delayed or failed. Takes time linear in the number of jobs.
    pub(crate) fn count(&self) -> Count {
        let jobs = self.jobs.len() as u64;
        let done = self.next - self.first_unfinished() - jobs;
        let done_beyond = done + self.saved.done_beyond();
        let mut count = Count { done_beyond, expired: self.expired, ..Count::default() };
        for job in self.jobs.values().chain(self.loaded.values()) {
            match job.phase {
                Phase::Ready => count.ready += 1,
                Phase::Taken { .. } => count.taken += 1,
                Phase::Delayed { .. } => count.delayed += 1,
                Phase::Failed { .. } | Phase::DeadLettering { .. } => count.failed += 1,
            }
        }
        count
    }

    /// Sets the delivery limit of in-process workers, and applies it to the waiting jobs as if the queue had been
    /// reopened. `None` means that there is no limit and no dead-letter topic, so failed jobs become ready again.
    pub(crate) fn set_worker_limit(&mut self, limit: Option<u32>) {
        (self.deliveries_max, self.is_lenient) = (limit.unwrap_or(u32::MAX), false);
        let changed = self.jobs.iter().chain(&self.loaded).filter_map(|(offset, job)| match job.phase {
            Phase::Failed { .. } if limit.is_none() => Some((*offset, Phase::Ready)),
            Phase::Ready if job.deliveries >= self.deliveries_max => Some((*offset, job.used_up())),
            // Whether the job is a suspect depends on the limit.
            Phase::Ready => Some((*offset, Phase::Ready)),
            _ => None,
        });
        for (offset, phase) in changed.collect::<Vec<_>>() {
            self.enter(offset, phase);
        }
    }

    /// Sets the delivery limit of a share group. A job fails only at the end of a delivery, never because of its stored
    /// count, which may come from workers that had a higher limit.
    pub(crate) fn set_share_limit(&mut self, limit: u32) {
        (self.deliveries_max, self.is_lenient) = (limit, true);
    }

    /// Returns whether the delivery limit is that of a share group.
    pub(crate) fn is_lenient(&self) -> bool {
        self.is_lenient
    }

    pub(crate) fn deliveries_max(&self) -> u32 {
        self.deliveries_max
    }

    /// Returns the offset after the newest job that was delivered since the queue was opened.
    pub(crate) fn delivered_end(&self) -> Offset {
        self.delivered_end
    }

    /// Returns the records of all unfinished jobs.
    pub(crate) fn records(&self) -> impl Iterator<Item = &R> {
        self.jobs.values().map(|job| &job.record)
    }

    /// Returns the offsets of the failed jobs that are due for the dead-letter topic, oldest first.
    pub(crate) fn failed(&self) -> impl Iterator<Item = Offset> {
        self.phase_index.failed.iter().copied()
    }

    /// Returns the offsets of all jobs in the window that have failed for good. Takes time linear in the number of jobs.
    pub(crate) fn dead(&self) -> impl Iterator<Item = Offset> {
        let is_dead = |job: &Job<R>| matches!(job.phase, Phase::Failed { .. } | Phase::DeadLettering { .. });
        self.jobs.iter().chain(&self.loaded).filter(move |(_, job)| is_dead(job)).map(|(offset, _)| *offset)
    }

    /// Records that the job at `offset`, which was just taken, went to a share group member.
    pub(crate) fn set_holder(&mut self, offset: Offset, holder: Holder) {
        self.get_mut(offset).holder = Some(holder);
    }

    /// Returns the share group member that holds the job at `offset`. Call [`tick`](Self::tick) first.
    pub(crate) fn holder(&self, offset: Offset) -> Option<Holder> {
        self.get(offset).filter(|job| matches!(job.phase, Phase::Taken { .. }))?.holder
    }

    /// Returns the share group member whose lock on the job at `offset` has timed out, if the job has not been delivered
    /// since. Call [`tick`](Self::tick) first.
    pub(crate) fn late_holder(&self, offset: Offset) -> Option<Holder> {
        let is_late =
            |job: &&Job<R>| matches!(job.phase, Phase::Ready | Phase::Failed { reason: Reason::TimedOut, .. });
        self.get(offset).filter(is_late)?.holder
    }

    /// Returns the offsets of the loaded parked jobs in `offsets`.
    pub(crate) fn loaded_in(&self, offsets: Range<Offset>) -> impl Iterator<Item = Offset> {
        self.loaded.range(offsets.start..offsets.end.max(offsets.start)).map(|(offset, _)| *offset)
    }

    /// Returns the jobs that share group members hold.
    pub(crate) fn acquired(&self) -> impl Iterator<Item = (Offset, Holder)> {
        self.taken().filter_map(|(offset, holder)| Some((offset, holder?)))
    }

    /// Makes a job ready again without a delay, or fails it if it has reached the delivery limit.
    pub(crate) fn release(&mut self, offset: Offset, reason: Reason) {
        let phase = if self.is_used_up(offset) { Phase::Failed { reason, due: None } } else { Phase::Ready };
        self.enter(offset, phase).holder = None;
    }

    /// Ends a delivery like a crash of the process does, so that the job can become a suspect.
    pub(crate) fn interrupt(&mut self, offset: Offset) {
        self.get_mut(offset).is_interrupted = true;
        self.release(offset, Reason::Interrupted);
    }

    /// Returns whether the job at `offset` has reached the delivery limit.
    pub(crate) fn is_used_up(&self, offset: Offset) -> bool {
        self.get(offset).is_some_and(|job| job.deliveries >= self.deliveries_max)
    }

    fn get(&self, offset: Offset) -> Option<&Job<R>> {
        self.jobs.get(&offset).or_else(|| self.loaded.get(&offset))
    }

    fn get_mut(&mut self, offset: Offset) -> &mut Job<R> {
        self.jobs.get_mut(&offset).or_else(|| self.loaded.get_mut(&offset)).unwrap_or_else(|| no_job(offset))
    }

    fn phase(&self, offset: Offset) -> Phase {
        self.get(offset).unwrap_or_else(|| no_job(offset)).phase
    }

    /// Sets the phase (ready, taken, delayed and so on) of the job at `offset`, and updates `phase_index` to match
    /// (invariant QUEUE-2).
    fn enter(&mut self, offset: Offset, phase: Phase) -> &mut Job<R> {
        let job = self.jobs.get_mut(&offset).or_else(|| self.loaded.get_mut(&offset)).unwrap_or_else(|| no_job(offset));
        self.phase_index.leave(offset, job);
        job.phase = phase;
        self.phase_index.enter(offset, job, self.deliveries_max);
        job
    }
}

fn no_job<T>(offset: Offset) -> T {
    panic!("no job at offset {offset}")
}

impl PhaseIndex {
    fn enter<R>(&mut self, offset: Offset, job: &Job<R>, deliveries_max: u32) {
        match job.phase {
            Phase::Ready => {
                self.ready.insert(job.rank);
                // One crash alone makes no suspects, unless it leaves only one delivery.
                let tolerated = deliveries_max.saturating_sub(1).min(2);
                if job.is_interrupted && job.deliveries >= tolerated && deliveries_max < u32::MAX {
                    self.suspects.insert(offset);
                }
            }
            Phase::Taken { until: time } | Phase::Delayed { due: time } | Phase::Failed { due: Some(time), .. } => {
                self.timers.insert((time, offset));
            }
            Phase::Failed { due: None, .. } => {
                self.failed.insert(offset);
            }
            Phase::DeadLettering { .. } => {}
        }
    }

    fn leave<R>(&mut self, offset: Offset, job: &Job<R>) {
        match job.phase {
            Phase::Ready => {
                self.ready.remove(&job.rank);
                self.suspects.remove(&offset);
            }
            Phase::Taken { until: time } | Phase::Delayed { due: time } | Phase::Failed { due: Some(time), .. } => {
                self.timers.remove(&(time, offset));
            }
            Phase::Failed { due: None, .. } => {
                self.failed.remove(&offset);
            }
            Phase::DeadLettering { .. } => {}
        }
    }
}

#[cfg(test)]
impl<R> State<R> {
    /// Asserts that every job's offset is below the next offset to read (invariant QUEUE-1), and that `phase_index`
    /// lists every job under its current phase and nowhere else (invariant QUEUE-2).
    pub(crate) fn check(&self) {
        let PhaseIndex { ready, timers, failed: doomed, .. } = &self.phase_index;
        for (offset, job) in &self.jobs {
            let timed = timers.iter().filter(|(_, timed)| timed == offset).count();
            let places = (ready.contains(&job.rank), timed, doomed.contains(offset));
            let expected = match job.phase {
                Phase::Ready => (true, 0, false),
                Phase::Taken { .. } | Phase::Delayed { .. } | Phase::Failed { due: Some(_), .. } => (false, 1, false),
                Phase::Failed { due: None, .. } => (false, 0, true),
                Phase::DeadLettering { .. } => (false, 0, false),
            };
            assert_eq!(places, expected, "offset {offset} is {:?}", job.phase);
            assert!(*offset < self.next, "offset {offset} is a job beyond {}", self.next);
        }
        let known = ready.len() + timers.len() + doomed.len();
        assert!(known <= self.jobs.len(), "{known} index entries for {} jobs", self.jobs.len());
    }
}
