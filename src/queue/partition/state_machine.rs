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
//! here only if it cannot be parked, after a failed write, or if it is the value of a channel.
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

use crate::common::types::{Offset, Timestamp};
use crate::queue::partition::parking::TAKEOVER_GRACE;
use crate::queue::partition::records::Records;
use crate::queue::partition::run::{Holder, Phase, PhaseIndex, Process, Run};
use crate::queue::partition::schedule::Rank;
use crate::queue::partition::signals::Signals;
use crate::queue::store::failure::Reason;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::state_record::{Attempts, PersistedState, StateUpdate};
use crate::ring::stop::StopHandle;

/// The unfinished jobs of one partition.
#[derive(Debug)]
pub(crate) struct State {
    deliveries_max: u32,
    /// Whether the jobs are a channel's values. They rank by offset alone, and wait for no worker of an earlier owner.
    is_channel: bool,
    /// The uptime until which interrupted deliveries are [reserved](Self::is_reserved), unless that has passed.
    reserved_until: Option<Duration>,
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
    /// The [runs](super::run) of the jobs that were read in the order of the log, by their last offsets.
    jobs: BTreeMap<Offset, Run>,
    /// The parked jobs that are loaded for delivery. They keep their entries in the queue's state.
    loaded: BTreeMap<Offset, Run>,
    /// The number of jobs in both maps.
    len: usize,
    phase_index: PhaseIndex,
    expired: u64,
    /// The number of attempts to write a dead letter.
    letter_attempts: u64,
}

/// A job that can be delivered.
pub(crate) struct ReadyJob<'a> {
    pub(crate) rank: Rank,
    /// The delivery count that its next delivery will have.
    pub(crate) delivery: u32,
    /// The records of the job's run, and the job's index among them.
    records: &'a Records,
    index: usize,
}

impl ReadyJob<'_> {
    pub(crate) fn record(&self) -> JobRecord {
        self.records.get(self.index)
    }

    pub(crate) fn size(&self) -> usize {
        self.records.size_of(self.index)
    }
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

impl State {
    /// Creates the job state of one queue partition from its stored acks and delivery counts. A job is dead-lettered
    /// after `deliveries_max` deliveries.
    pub(crate) fn new(saved: PersistedState, deliveries_max: u32) -> Self {
        Self {
            deliveries_max,
            is_channel: false,
            reserved_until: None,
            is_lenient: false,
            delivered_end: 0,
            next: saved.base(),
            next_due: Timestamp(i64::MIN),
            finished_bytes: 0,
            saved,
            jobs: BTreeMap::new(),
            loaded: BTreeMap::new(),
            len: 0,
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
        self.jobs.first_key_value().map_or(self.next, |(_, run)| run.offsets().start)
    }

    /// Returns the number of jobs in the window.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Adds `records` from the log as jobs, except those at the sorted offsets `parked`, and those that were finished before the
    /// queue was opened. `now` (broker uptime) and `wall` (wall-clock time) are used to resume a stored retry delay. Returns the
    /// size of the jobs that are ready.
    ///
    /// A job is due since it was sent, but not before the jobs with lower offsets, whatever its producer's clock says.
    pub(crate) fn admit(&mut self, records: &Records, parked: &[Offset], now: Duration, wall: Timestamp) -> usize {
        let (_, locations) = records.located();
        let Some((first, last)) = locations.first().zip(locations.last()) else { return 0 };
        assert!(
            first.offset >= self.next,
            "offset {} was admitted out of order; the next is {}",
            first.offset,
            self.next
        );
        let has_history = !parked.is_empty() || !self.saved.is_fresh_from(self.next);
        self.next = last.offset + 1;
        let mut ready_bytes = 0;
        let mut start = 0;
        while let Some(first) = locations.get(start) {
            let is_absent =
                |offset| has_history && (self.saved.is_done(offset) || parked.binary_search(&offset).is_ok());
            let attempts = |offset| has_history.then(|| self.saved.attempts(offset)).flatten();
            if is_absent(first.offset) {
                start += 1;
                continue;
            }
            let due_of = |sent: Timestamp| if self.is_channel { Timestamp(i64::MIN) } else { sent.min(wall) };
            let due = self.next_due.max(due_of(first.timestamp));
            let stored = attempts(first.offset);
            let later = locations[start + 1..].iter().zip(first.offset + 1..).take_while(|(next, offset)| {
                next.offset == *offset
                    && due_of(next.timestamp) <= due
                    && !is_absent(*offset)
                    && attempts(*offset).is_none()
            });
            let count = match stored {
                Some(_) => 1,
                None if self.is_channel && !has_history && start == 0 && records.are_consecutive() => records.len(),
                None => 1 + later.count(),
            };
            self.next_due = due;
            let rank = Rank::new(0, due, first.offset + count as u64 - 1);
            let run =
                self.index(resumed(records.slice(start..start + count), rank, stored, now, wall), self.reserved_until);
            if run.phase == Phase::Ready {
                ready_bytes += run.records.size();
            }
            self.jobs.insert(run.last(), run);
            start += count;
        }
        ready_bytes
    }

    /// Sets whether the jobs that are read from now on are a channel's values.
    pub(crate) fn set_channel(&mut self, is_channel: bool) {
        self.is_channel = is_channel;
    }

    /// Adds a parked job that is due, with its record. `now` is the uptime, and `wall` the time of the wall clock.
    pub(crate) fn load(&mut self, parked: &ParkedJob, rank: Rank, record: JobRecord, now: Duration, wall: Timestamp) {
        // A job has waited for the end of its stored reservation, but a channel's value is loaded at once.
        let stored = stored_reservation(parked, now, wall)
            .filter(|_| self.is_channel && parked.deliveries >= self.deliveries_max);
        let job = Run::new(
            Records::one(record),
            rank,
            parked.deliveries,
            Phase::Ready,
            parked.is_delivered || stored.is_some(),
        );
        let job = self.index(job, self.reserved_until.filter(|_| parked.is_delivered).max(stored));
        self.loaded.insert(parked.offset, job);
    }

    /// Adds a parked job whose worker holds it for the uptimes `lock`.
    pub(crate) fn load_taken(
        &mut self,
        parked: &ParkedJob,
        rank: Rank,
        record: JobRecord,
        lock: Range<Duration>,
        signal: StopHandle,
    ) {
        let mut job = Run::new(Records::one(record), rank, parked.deliveries, Phase::Taken { until: lock.end }, false);
        job.since = lock.start;
        job.signals = Signals::One(signal);
        self.phase_index.enter(&job, self.deliveries_max, self.is_channel);
        self.len += 1;
        self.loaded.insert(parked.offset, job);
    }

    /// Reserves the jobs whose deliveries were interrupted until the uptime `until`.
    pub(crate) fn reserve_interrupted(&mut self, until: Duration) {
        self.reserved_until = Some(until);
    }

    /// Returns the uptime until which the worker of an interrupted delivery may come back for the job at `offset`, which may be
    /// `parked`. Returns `None` if the window has the job, and it is not reserved.
    pub(crate) fn reserved_until(
        &self,
        offset: Offset,
        parked: Option<ParkedJob>,
        now: Duration,
        wall: Timestamp,
    ) -> Option<Duration> {
        match self.get(offset) {
            Some(Run { is_interrupted: true, phase: Phase::Taken { until }, .. }) => Some(*until),
            Some(_) => None,
            None => Some(
                self.reserved_until.max(parked.and_then(|job| stored_reservation(&job, now, wall))).unwrap_or_default(),
            ),
        }
    }

    /// Returns whether the job at `offset` counts as running only because the worker of an earlier owner or session may come back for it.
    pub(crate) fn is_reserved(&self, offset: Offset) -> bool {
        self.get(offset).is_some_and(|job| job.is_interrupted && matches!(job.phase, Phase::Taken { .. }))
    }

    /// Returns the [reserved](Self::is_reserved) jobs. Each comes with the uptime at which that ends, and with whether it has begun
    /// when the queue was opened.
    pub(crate) fn reserved(&self) -> impl Iterator<Item = (Offset, Duration, bool)> {
        self.taken().filter(|run| run.is_interrupted).filter_map(|run| match run.phase {
            Phase::Taken { until } => Some((run.last(), until, Some(until) == self.reserved_until)),
            _ => None,
        })
    }

    /// Returns whether the window has a job at `offset`.
    pub(crate) fn contains(&self, offset: Offset) -> bool {
        self.get(offset).is_some()
    }

    /// Returns the delivery count of the job at `offset`.
    pub(crate) fn deliveries(&self, offset: Offset) -> Option<u32> {
        self.get(offset).map(|run| run.deliveries)
    }

    /// Returns the runs that have jobs at `offsets`, each with its offsets among those. Those of loaded jobs come last.
    pub(super) fn runs_at(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Range<Offset>, &Run)> {
        let Range { start, end } = offsets;
        let in_order = self.jobs.range(start..).take_while(move |(_, run)| run.offsets().start < end);
        let runs = in_order.chain(self.loaded.range(start..end.max(start))).map(|(_, run)| run);
        runs.map(move |run| (run.offsets().start.max(start)..run.offsets().end.min(end), run))
    }

    /// Returns whether the latest delivery of the job at `offset` went to another process.
    pub(crate) fn is_with_remote_worker(&self, offset: Offset) -> bool {
        self.get(offset).is_some_and(|job| job.process != Process::BROKER)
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
        let is_overtaken = move |run: &&Run| {
            let is_running = matches!(run.phase, Phase::Taken { .. }) && !run.is_lease;
            is_running && self.finished_bytes - run.finished_before >= bytes
        };
        self.jobs.values().take_while(is_overtaken).flat_map(|run| run.offsets().map(|offset| (offset, run.since)))
    }

    /// Notes that the job at `offset` has been parked while it stays in the window, and returns its record.
    pub(crate) fn turn_into_loaded(&mut self, offset: Offset) -> &mut Records {
        let job = self.remove(offset..offset + 1);
        self.phase_index.enter(&job, self.deliveries_max, self.is_channel);
        &mut self.loaded.entry(offset).or_insert(job).records
    }

    /// Enters a new run into the phase index, as failed if its stored count has reached the delivery limit. An interrupted one is
    /// reserved until the uptime `reserved_until`.
    fn index(&mut self, mut run: Run, reserved_until: Option<Duration>) -> Run {
        // Later values would overtake one that is reserved, so a channel reserves only those that it would not deliver anyway.
        let may_wait = !self.is_lenient && (!self.is_channel || run.deliveries >= self.deliveries_max);
        if let Some(until) = reserved_until.filter(|_| run.is_interrupted && may_wait) {
            run.phase = Phase::Taken { until };
        } else if run.deliveries >= self.deliveries_max && !self.is_lenient {
            run.phase = run.used_up();
        }
        self.phase_index.enter(&run, self.deliveries_max, self.is_channel);
        self.len += run.records.len();
        run
    }

    /// Returns whether the job at `offset` was read in the order of the log, and so is not parked.
    pub(crate) fn is_in_order(&self, offset: Offset) -> bool {
        self.in_order(offset).is_some()
    }

    /// Returns the leading `offsets` that follow each other within one run. That is at least the first, even if it is no job.
    pub(crate) fn first_run(&self, offsets: impl IntoIterator<Item = Offset>) -> Option<Range<Offset>> {
        let mut offsets = offsets.into_iter().peekable();
        let first = offsets.next()?;
        let last = offsets.peek().and_then(|_| self.in_order(first)).map_or(first, Run::last);
        let later = offsets.zip(first + 1..=last).take_while(|(offset, expected)| offset == expected);
        Some(first..first + 1 + later.count() as u64)
    }

    /// Returns the leading `offsets` of one run whose records have at most `bytes`. That is at least the first.
    pub(crate) fn first_within(&self, offsets: Range<Offset>, bytes: usize) -> Range<Offset> {
        if offsets.end - offsets.start == 1 {
            return offsets;
        }
        let run = self.run(offsets.start);
        let index = |offset| (offset - run.offsets().start) as usize;
        let count = run.records.slice(index(offsets.start)..index(offsets.end)).count_within(bytes);
        offsets.start..offsets.start + count.max(1) as u64
    }

    /// Divides `offsets` into [runs](Self::first_run).
    pub(crate) fn runs(&self, mut offsets: &[Offset]) -> impl Iterator<Item = Range<Offset>> {
        std::iter::from_fn(move || {
            let run = self.first_run(offsets.iter().copied())?;
            offsets = &offsets[(run.end - run.start) as usize..];
            Some(run)
        })
    }

    /// Advances the next offset to read from the log to `offset`. The log must have no unread records before `offset`.
    pub(crate) fn advance_to(&mut self, offset: Offset) {
        self.next = self.next.max(offset);
        self.saved.add(&StateUpdate::Base(self.next));
    }

    /// Processes the visibility timeouts and retry delays that have ended by `now`. Each affected job becomes ready for
    /// delivery, or due for the dead-letter topic if it may not be delivered again.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.reserved_until.take_if(|until| *until <= now);
        while let Some((_, offset)) = self.phase_index.timers.first().copied().filter(|(time, _)| *time <= now) {
            let used_up = self.is_used_up(offset);
            let phase = match self.phase(offset) {
                Phase::Taken { .. } if self.is_reserved(offset) => {
                    if used_up {
                        Phase::Failed { reason: Reason::Interrupted, due: None }
                    } else {
                        Phase::Ready
                    }
                }
                Phase::Taken { .. } => {
                    self.expired += self.run(offset).records.len() as u64;
                    if used_up { Phase::Failed { reason: Reason::TimedOut, due: None } } else { Phase::Ready }
                }
                Phase::Failed { reason, .. } => Phase::Failed { reason, due: None },
                Phase::Delayed { .. } | Phase::Ready | Phase::DeadLettering { .. } => Phase::Ready,
            };
            self.enter_each_if_failed(self.run(offset).offsets(), phase);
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

    /// Returns the ready jobs in the order of delivery.
    pub(crate) fn ready(&self) -> impl Iterator<Item = ReadyJob<'_>> {
        self.ready_runs().flat_map(|run| {
            let (records, delivery) = (&run.records, run.deliveries.saturating_add(1));
            let job = move |(index, offset)| ReadyJob { rank: run.rank.with_offset(offset), delivery, records, index };
            run.offsets().enumerate().map(job)
        })
    }

    /// Returns the runs of the ready jobs in the order of delivery.
    pub(super) fn ready_runs(&self) -> impl Iterator<Item = &Run> {
        self.phase_index.ready.iter().map(|rank| self.run(rank.offset))
    }

    /// Returns the ready jobs that may have crashed the process.
    pub(crate) fn suspects(&self) -> &BTreeSet<Offset> {
        &self.phase_index.suspects
    }

    /// Returns whether at least `wanted` ready jobs come before every unread record without a priority. Suspects do not
    /// count, because they may have to wait.
    pub(crate) fn has_ready(&self, wanted: usize) -> bool {
        let needed = wanted.saturating_add(self.suspects().len());
        let unread = Rank::new(0, self.next_due, self.next);
        let earlier = || self.ready().take_while(|job| job.rank < unread).take(needed).count();
        self.ready_len() >= needed && (self.loaded.is_empty() || earlier() == needed)
    }

    /// Returns the number of ready jobs.
    pub(crate) fn ready_len(&self) -> usize {
        self.phase_index.ready_jobs
    }

    /// Marks ready jobs of one run as held by a worker or a share consumer for the uptimes `lock`, and returns their run.
    ///
    /// A worker whose delivery has timed out may still run, and must learn of a cancellation too, so its signal stays.
    pub(super) fn take(&mut self, offsets: Range<Offset>, lock: Range<Duration>, holder: Option<Holder>) -> &mut Run {
        let run = self.take_run(offsets, lock);
        let was_leased = std::mem::take(&mut run.is_lease);
        if holder.is_some() {
            run.signals = Signals::None;
        } else if was_leased || matches!(run.signals, Signals::None) {
            run.signals = Signals::for_each_of(run.records.len());
        }
        run.holder = holder;
        run
    }

    /// Marks ready or [reserved](Self::is_reserved) jobs of one run as leased since the uptime `now`, and returns their run. A lease
    /// ends with its holder, and never times out.
    pub(super) fn lease(&mut self, offsets: Range<Offset>, now: Duration, signal: &StopHandle) -> &mut Run {
        let run = self.take_run(offsets, now..Duration::MAX);
        run.signals = Signals::One(signal.clone());
        run.is_lease = true;
        run
    }

    fn take_run(&mut self, offsets: Range<Offset>, lock: Range<Duration>) -> &mut Run {
        let is_free = self.phase(offsets.start) == Phase::Ready || self.is_reserved(offsets.start);
        debug_assert!(is_free, "offsets {offsets:?} must be ready to be taken");
        self.delivered_end = self.delivered_end.max(offsets.end);
        let finished_bytes = self.finished_bytes;
        let run = self.enter_all(offsets, Phase::Taken { until: lock.end });
        run.since = lock.start;
        run.finished_before = finished_bytes;
        run.holder = None;
        run.process = Process::BROKER;
        run.is_interrupted = false;
        run.error = None;
        run.deliveries = run.deliveries.saturating_add(1);
        run
    }

    pub(crate) fn rank(&self, offset: Offset) -> Option<Rank> {
        self.get(offset).map(|run| run.rank.with_offset(offset))
    }

    pub(super) fn phase_of(&self, offset: Offset) -> Option<Phase> {
        self.get(offset).map(|job| job.phase)
    }

    /// Returns the signal for the worker that got the latest delivery of the job at `offset`.
    pub(crate) fn cancellation(&self, offset: Offset) -> Option<StopHandle> {
        self.get(offset)?.signals_at(offset..offset + 1).next()
    }

    /// Returns whether the delivery with the number `delivery` from the uptime `since` still holds the job at `offset` at the uptime
    /// `now`. A redrive restarts the delivery count, so that alone does not tell.
    pub(crate) fn is_held(&self, offset: Offset, delivery: u32, since: Duration, now: Duration) -> bool {
        self.get(offset).is_some_and(|job| {
            (job.deliveries, job.since) == (delivery, since)
                && !job.is_interrupted
                && matches!(job.phase, Phase::Taken { until } if until > now)
        })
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
        self.finish_run(offset..offset + 1);
    }

    /// Removes finished jobs of one run, and returns their records.
    pub(crate) fn finish_run(&mut self, offsets: Range<Offset>) -> Records {
        let records = self.remove(offsets).records;
        self.len -= records.len();
        records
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
    pub(crate) fn job(&self, offset: Offset) -> Option<(JobRecord, u32)> {
        self.get(offset).map(|run| (run.records.get((offset - run.offsets().start) as usize), run.deliveries))
    }

    /// Returns the timestamp of the oldest unfinished job that is not parked.
    pub(crate) fn oldest(&self) -> Option<Timestamp> {
        self.jobs.values().next().map(|run| run.records.timestamp(0))
    }

    /// Returns the number of runs that are held, or wait for a retry or another attempt at their dead letter.
    pub(crate) fn timer_count(&self) -> usize {
        self.phase_index.timers.len()
    }

    /// Returns the runs that wait for a retry, each with the time at which it is due.
    pub(super) fn delayed(&self) -> impl Iterator<Item = (&Run, Duration)> {
        let timers = self.phase_index.timers.iter().map(|(due, last)| (self.run(*last), *due));
        timers.filter(|(run, _)| matches!(run.phase, Phase::Delayed { .. }))
    }

    /// Returns the runs that workers, channels or share group members hold.
    pub(super) fn taken(&self) -> impl Iterator<Item = &Run> {
        let runs = self.phase_index.timers.iter().map(|(_, last)| self.run(*last));
        runs.filter(|run| matches!(run.phase, Phase::Taken { .. }))
    }

    /// Returns whether a worker of `process` holds a job.
    pub(crate) fn runs_in(&self, process: Process) -> bool {
        self.taken().any(|run| run.holder.is_none() && run.process == process)
    }

    /// Records the process of the worker that has taken the run of the job at `offset`.
    pub(crate) fn set_process(&mut self, offset: Offset, process: Process) {
        let run = self.run(offset);
        if run.process != process {
            self.enter_all(run.offsets(), run.phase).process = process;
        }
    }

    /// Counts the jobs that are ready, held by a worker, delayed or failed. Takes time linear in the number of runs.
    pub(crate) fn count(&self) -> Count {
        let in_order = (self.len - self.loaded.len()) as u64;
        let done = self.next - self.first_unfinished() - in_order;
        let done_beyond = done + self.saved.done_beyond();
        let mut count = Count { done_beyond, expired: self.expired, ..Count::default() };
        for run in self.jobs.values().chain(self.loaded.values()) {
            let counter = match run.phase {
                Phase::Ready => &mut count.ready,
                Phase::Taken { .. } => &mut count.taken,
                Phase::Delayed { .. } => &mut count.delayed,
                Phase::Failed { .. } | Phase::DeadLettering { .. } => &mut count.failed,
            };
            *counter += run.records.len() as u64;
        }
        count
    }

    /// Sets the delivery limit of in-process workers, and applies it to the waiting jobs as if the queue had been
    /// reopened. `None` means that there is no limit and no dead-letter topic, so failed jobs that can run become ready again.
    pub(crate) fn set_worker_limit(&mut self, limit: Option<u32>) {
        self.deliveries_max = limit.unwrap_or(u32::MAX);
        self.is_lenient = false;
        let changed = self.jobs.values().chain(self.loaded.values()).filter_map(|run| match run.phase {
            Phase::Failed { reason: Reason::InvalidHeader, .. } => None,
            Phase::Failed { .. } if limit.is_none() => Some((run.offsets(), Phase::Ready)),
            Phase::Ready if run.deliveries >= self.deliveries_max => Some((run.offsets(), run.used_up())),
            // Whether the job is a suspect depends on the limit.
            Phase::Ready => Some((run.offsets(), Phase::Ready)),
            _ => None,
        });
        for (offsets, phase) in changed.collect::<Vec<_>>() {
            self.enter_each_if_failed(offsets, phase);
        }
    }

    /// Sets the delivery limit of a share group. A job fails only at the end of a delivery, never because of its stored
    /// count, which may come from workers that had a higher limit.
    pub(crate) fn set_share_limit(&mut self, limit: u32) {
        self.deliveries_max = limit;
        self.is_lenient = true;
    }

    /// Returns whether the delivery limit is that of a share group.
    pub(crate) fn is_lenient(&self) -> bool {
        self.is_lenient
    }

    pub(crate) fn deliveries_max(&self) -> u32 {
        self.deliveries_max
    }

    /// Returns the offset after the newest job that was delivered since the queue was opened.
    #[cfg(feature = "listener")]
    pub(crate) fn delivered_end(&self) -> Offset {
        self.delivered_end
    }

    /// Returns whether a job that was read in the order of the log belongs to a transaction.
    pub(crate) fn has_transactional(&self) -> bool {
        self.jobs.values().any(|run| run.records.are_transactional())
    }

    /// Returns the offsets of the failed jobs that are due for the dead-letter topic, oldest first.
    pub(crate) fn failed(&self) -> impl Iterator<Item = Offset> {
        self.phase_index.failed.iter().copied()
    }

    /// Returns the offsets of all jobs in the window that have failed for good. Takes time linear in the number of jobs.
    pub(crate) fn dead(&self) -> impl Iterator<Item = Offset> {
        let is_dead = |job: &Run| matches!(job.phase, Phase::Failed { .. } | Phase::DeadLettering { .. });
        self.jobs.iter().chain(&self.loaded).filter(move |(_, job)| is_dead(job)).map(|(offset, _)| *offset)
    }

    /// Returns the share group member that holds the job at `offset`. Call [`tick`](Self::tick) first.
    pub(crate) fn holder(&self, offset: Offset) -> Option<Holder> {
        self.get(offset).filter(|job| matches!(job.phase, Phase::Taken { .. }))?.holder
    }

    /// Returns the share group member whose lock on the job at `offset` has timed out, if the job has not been delivered
    /// since. Call [`tick`](Self::tick) first.
    #[cfg(feature = "listener")]
    pub(crate) fn late_holder(&self, offset: Offset) -> Option<Holder> {
        let is_late = |job: &&Run| matches!(job.phase, Phase::Ready | Phase::Failed { reason: Reason::TimedOut, .. });
        self.get(offset).filter(is_late)?.holder
    }

    /// Returns the offsets of the loaded parked jobs in `offsets`.
    pub(crate) fn loaded_in(&self, offsets: Range<Offset>) -> impl Iterator<Item = Offset> {
        self.loaded.range(offsets.start..offsets.end.max(offsets.start)).map(|(offset, _)| *offset)
    }

    /// Returns the jobs that share group members hold.
    #[cfg(feature = "listener")]
    pub(crate) fn acquired(&self) -> impl Iterator<Item = (Offset, Holder)> {
        self.taken().filter_map(|run| Some((run.last(), run.holder?)))
    }

    /// Makes a job ready again without a delay, or fails it if it has reached the delivery limit.
    pub(crate) fn release(&mut self, offset: Offset, reason: Reason) {
        let phase = if self.is_used_up(offset) { Phase::Failed { reason, due: None } } else { Phase::Ready };
        self.enter(offset, phase).holder = None;
    }

    /// Ends a delivery like a crash of the process does, so that the job can become a suspect. It is [reserved](Self::is_reserved)
    /// until the uptime `reserved_until`, if there is one.
    #[cfg(feature = "listener")]
    pub(crate) fn interrupt(&mut self, offset: Offset, reserved_until: Option<Duration>) {
        self.get_mut(offset).is_interrupted = true;
        match reserved_until {
            Some(until) => self.extend(offset, until),
            None => self.release(offset, Reason::Interrupted),
        }
    }

    /// Returns whether the job at `offset` has reached the delivery limit.
    pub(crate) fn is_used_up(&self, offset: Offset) -> bool {
        self.get(offset).is_some_and(|job| job.deliveries >= self.deliveries_max)
    }

    fn in_order(&self, offset: Offset) -> Option<&Run> {
        // Most calls are about the oldest jobs.
        let first = self.jobs.first_key_value().filter(|(last, _)| offset <= **last);
        let (_, run) = first.or_else(|| self.jobs.range(offset..).next())?;
        (run.offsets().start <= offset).then_some(run)
    }

    /// Returns the run that has the job at `offset`.
    fn get(&self, offset: Offset) -> Option<&Run> {
        self.in_order(offset).or_else(|| self.loaded.get(&offset))
    }

    fn run(&self, offset: Offset) -> &Run {
        self.get(offset).unwrap_or_else(|| no_job(offset))
    }

    /// Returns the job at `offset` as a run of its own.
    fn get_mut(&mut self, offset: Offset) -> &mut Run {
        let run = self.run(offset);
        if run.records.len() > 1 {
            return self.enter(offset, run.phase);
        }
        self.jobs.get_mut(&offset).or_else(|| self.loaded.get_mut(&offset)).unwrap_or_else(|| no_job(offset))
    }

    fn phase(&self, offset: Offset) -> Phase {
        self.run(offset).phase
    }

    /// Sets the phase (ready, taken, delayed and so on) of the job at `offset`, and updates `phase_index` to match
    /// (invariant QUEUE-2).
    fn enter(&mut self, offset: Offset, phase: Phase) -> &mut Run {
        self.enter_all(offset..offset + 1, phase)
    }

    /// Does [`enter`](Self::enter) for jobs of one run.
    pub(super) fn enter_all(&mut self, offsets: Range<Offset>, phase: Phase) -> &mut Run {
        if self.run(offsets.start).offsets() != offsets {
            let run = Run { phase, ..self.remove(offsets) };
            self.phase_index.enter(&run, self.deliveries_max, self.is_channel);
            return self.jobs.entry(run.last()).or_insert(run);
        }
        let last = offsets.end - 1;
        let run = self.jobs.get_mut(&last).or_else(|| self.loaded.get_mut(&last)).unwrap_or_else(|| no_job(last));
        self.phase_index.leave(run);
        run.phase = phase;
        self.phase_index.enter(run, self.deliveries_max, self.is_channel);
        run
    }

    /// Does [`enter_all`](Self::enter_all), but splits failed jobs, because each gets a dead letter of its own.
    fn enter_each_if_failed(&mut self, offsets: Range<Offset>, phase: Phase) {
        match phase {
            Phase::Failed { .. } => offsets.for_each(|offset| _ = self.enter(offset, phase)),
            _ => _ = self.enter_all(offsets, phase),
        }
    }

    /// Takes jobs of one run out of the maps and the index. The rest of that run stays.
    fn remove(&mut self, offsets: Range<Offset>) -> Run {
        let Self { jobs, loaded, phase_index, .. } = self;
        let last = offsets.end - 1;
        let mut run = match jobs.range_mut(last..).next().filter(|(_, run)| run.offsets().start <= last) {
            Some((_, run)) if run.last() > last => phase_index.split_before(run, offsets.end),
            _ => {
                let run = jobs.remove(&last).or_else(|| loaded.remove(&last)).unwrap_or_else(|| no_job(last));
                phase_index.leave(&run);
                run
            }
        };
        assert!(run.offsets().start <= offsets.start, "offsets {offsets:?} reach beyond their run {:?}", run.offsets());
        if run.offsets().start < offsets.start {
            let front = run.split_before(offsets.start);
            phase_index.enter(&front, self.deliveries_max, self.is_channel);
            jobs.insert(front.last(), front);
        }
        run
    }
}

/// Returns the uptime at which the wait of a parked job ends, which is its reservation if the job has no delivery left.
fn stored_reservation(job: &ParkedJob, now: Duration, wall: Timestamp) -> Option<Duration> {
    let left = job.wait.left(wall).min(TAKEOVER_GRACE);
    (!left.is_zero()).then(|| now.saturating_add(left))
}

/// Returns a job with the delivery count and the retry delay that were stored for it.
fn resumed(records: Records, rank: Rank, stored: Option<Attempts>, now: Duration, wall: Timestamp) -> Run {
    let Attempts { deliveries, retry_delay } = stored.unwrap_or(Attempts { deliveries: 0, retry_delay: None });
    let left = retry_delay.map_or(Duration::ZERO, |delay| delay.left(wall));
    let phase = if left.is_zero() { Phase::Ready } else { Phase::Delayed { due: now.saturating_add(left) } };
    Run::new(records, rank, deliveries, phase, deliveries > 0 && retry_delay.is_none())
}

fn no_job<T>(offset: Offset) -> T {
    panic!("no job at offset {offset}")
}

#[cfg(test)]
impl State {
    /// Does [`take`](Self::take) for a worker, and returns the records.
    pub(crate) fn take_records(&mut self, offsets: Range<Offset>, lock: Range<Duration>) -> Records {
        self.take(offsets, lock, None).records.clone()
    }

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
            assert_eq!(*offset, job.last());
            let signals = job.signals_at(job.offsets()).count();
            assert!([0, job.records.len()].contains(&signals), "run {offset} has {signals} signals");
            let is_dead = matches!(job.phase, Phase::Failed { .. } | Phase::DeadLettering { .. });
            assert!(job.records.len() == 1 || !is_dead, "run {offset}");
            assert!(*offset < self.next, "offset {offset} is a job beyond {}", self.next);
        }
        let known = ready.len() + timers.len() + doomed.len();
        assert!(known <= self.jobs.len(), "{known} index entries for {} jobs", self.jobs.len());
    }
}
