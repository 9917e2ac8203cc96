//! The outcomes of a delivery in one partition: ack, retry, release and reject.

use std::ops::Range;
use std::time::Duration;

use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::run::{Phase, Run};
use crate::queue::partition::state::{DeliveryId, Jobs, LONG_RUN, LONG_RUN_BYTES, QueuePartition, takeover_grace};
use crate::queue::partition::state_machine::RetryOutcome;
use crate::queue::store::endings::{Ending, JobOutcome};
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::parked::{ParkedJob, RetryDelay};
use crate::queue::store::state_record::StateUpdate;
use crate::ring::stop::StopHandle;

/// The result of acking jobs in one partition.
pub(crate) struct Acked {
    /// The offset up to which the queue's internal state topic must be fsynced to make the acks durable.
    pub(crate) end: Offset,
    /// The number of jobs that the acks have finished.
    pub(crate) finished: usize,
    /// The deliveries of single jobs that had timed out and could no longer be acked.
    pub(crate) expired: Vec<DeliveryId>,
    /// Whether the acks brought the partition's number of unfinished jobs back below `max_in_flight`.
    pub(crate) has_made_room: bool,
    /// Whether the acks advanced the partition enough that the caller should [commit](crate::queue::partition::state::QueuePartition::commit) the
    /// offset of the queue's consumer group.
    pub(crate) wants_commit: bool,
}

/// The size that a finished job takes on disk, besides its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The most running jobs that are parked while the partition's lock is held.
const LONG_RUNS_AT_ONCE: usize = 8192;

/// How a job leaves the window to be parked.
#[derive(Clone, Copy)]
pub(super) struct Wait<'a> {
    offset: Offset,
    /// The time until the job is due, or `None` if it keeps its place among the due jobs.
    delay: Option<Duration>,
    /// Whether the delay survives a restart.
    is_stored: bool,
    /// Whether the latest delivery counts.
    is_counted: bool,
    /// Whether its worker may come back, so that the next owner reserves the job like one that a crash has interrupted.
    is_reserved: bool,
    /// Whether its worker may never have seen it, and can still say so (RESUME-3).
    keeps_offer: bool,
    /// The verdict and the error to store in place of the job's last ones.
    failure: Option<(Option<Reason>, Option<&'a str>)>,
}

impl<'a> Wait<'a> {
    fn new(offset: Offset, delay: Option<Duration>) -> Self {
        Self { offset, delay, is_stored: true, is_counted: true, is_reserved: false, keeps_offer: false, failure: None }
    }

    pub(super) fn failed(offset: Offset, verdict: Option<Reason>, error: Option<&'a str>) -> Self {
        Self { failure: Some((verdict, error)), ..Self::new(offset, None) }
    }
}

impl QueuePartition {
    /// Marks the jobs delivered as `answers` as finished, and appends the acks to the queue's internal state topic
    /// without an fsync. With `acks` of `Appended`, those of records that are not durable become [pending](super::pending_acks).
    ///
    /// # Errors
    /// Any error from an append. Some leases may have been acked then.
    pub(crate) fn ack(&self, answers: &[DeliveryId], acks: Acks) -> Result<Acked> {
        let (mut jobs, now) = self.lock_and_tick();
        self.check_not_abandoned(&jobs)?;
        let was_full = jobs.room() == 0;
        let mut leased = Vec::new();
        let mut offsets = Vec::new();
        let mut expired = Vec::new();
        for answer in answers {
            if answer.is_lease && jobs.holds_in_order(*answer) {
                leased.push(answer.offsets());
                continue;
            }
            for job in answer.jobs() {
                if jobs.holds(job, now) || self.accepts_ack(&mut jobs, &job, now) {
                    offsets.push(job.offset);
                } else if !job.is_lease || !self.has_succeeded(&job.offsets()) {
                    expired.push(job);
                }
            }
        }
        let (leases_end, in_leases) = self.finish_leased(&mut jobs, &leased, acks)?;
        // Two deliveries of one job can both be late.
        offsets.sort_unstable();
        offsets.dedup();
        let mut end = self.finish(&mut jobs, &offsets, Some(JobOutcome::Succeeded))?.max(leases_end);
        if expired.extract_if(.., |answer| jobs.overruled.remove_for_worker(answer.offset)).count() > 0 {
            end = self.table.changelog().end();
        }
        Ok(Acked {
            end,
            finished: offsets.len() + in_leases,
            expired,
            has_made_room: was_full && jobs.deliverable() > 0,
            wants_commit: self.to_be_committed(&mut jobs, CommitPolicy::AfterEnoughProgress).is_some(),
        })
    }

    /// Returns whether an ack of the delivery `answer` finishes its job.
    ///
    /// If another worker holds the job, that worker gets twice the time that this one has needed. Two workers would
    /// otherwise keep taking a slow job from each other, and neither could ever ack it.
    pub(in crate::queue) fn accepts_ack(&self, jobs: &mut Jobs, answer: &DeliveryId, now: Duration) -> bool {
        let is_parked =
            || !jobs.parking.is_failed(answer.offset) && self.read_row(|row| row.parked.get(answer.offset).is_some());
        let is_taken = matches!(jobs.state.phase_of(answer.offset), Some(Phase::Taken { .. }));
        let is_accepted = jobs.state.accepts_ack(answer.offset, answer.delivery).unwrap_or_else(is_parked)
            && (!is_taken || jobs.holds(*answer, now));
        if !is_accepted {
            jobs.state.prolong(answer.offset, now.saturating_add(now.saturating_sub(answer.since).saturating_mul(2)));
        }
        is_accepted
    }

    /// Schedules a job for redelivery after `delay`. The delay is stored on disk only if the worker asked for the
    /// retry, not if it dropped the job. `error` stays with the job, or goes into its dead letter. Returns `None`
    /// if the delivery `answered` has timed out.
    ///
    /// # Errors
    /// Any error from storing the delay of a job that the worker has not dropped.
    pub(crate) fn schedule_retry(
        &self,
        answered: DeliveryId,
        delay: Duration,
        reason: Reason,
        error: Option<&str>,
    ) -> Result<Option<RetryOutcome>> {
        let (mut jobs, now) = self.lock_and_tick();
        let offset = answered.offset;
        if !jobs.holds(answered, now) {
            return Ok(None);
        }
        let is_stored = reason != Reason::Dropped;
        if !jobs.state.is_used_up(offset) {
            let wait = Wait { is_stored, failure: error.map(|_| (None, error)), ..Wait::new(offset, Some(delay)) };
            match self.park(&mut jobs, &[wait], now) {
                Ok(()) => return Ok(Some(RetryOutcome::Again)),
                Err(error) if is_stored => return Err(error),
                Err(_) => {}
            }
            jobs.parking.has_stragglers = true;
        }
        jobs.state.set_error(offset, error);
        Ok(Some(jobs.state.schedule_retry(offset, now.saturating_add(delay), reason)))
    }

    /// Takes a delivery back without counting it, and schedules the next one after `delay`. Without a delay, the job keeps its
    /// place among the due jobs. Returns `false` if the
    /// delivery has timed out.
    ///
    /// # Errors
    /// Any error from appending to the state topic.
    pub(crate) fn release(&self, answered: DeliveryId, delay: Option<Duration>) -> Result<bool> {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.holds(answered, now);
        if is_held {
            self.give_back(&mut jobs, &[answered.offset], delay, now)?;
        }
        Ok(is_held)
    }

    /// Fails if the workers were told that the broker has closed or the queue has moved. A handler may then return `Ok` without
    /// having done its job.
    pub(in crate::queue) fn check_not_abandoned(&self, jobs: &Jobs) -> Result<()> {
        if !jobs.is_abandoned {
            return Ok(());
        }
        self.topic().context().check_open()?;
        // The jobs of a deleted topic have only expired.
        if self.topic().check_open().is_ok() { Err(Error::NotCoordinator { what: self.queue.clone() }) } else { Ok(()) }
    }

    /// Takes back all running deliveries without counting them, because the broker is closing or the queue moves. Returns their
    /// signals. The jobs of other processes wait for those to come back (RESUME-1).
    pub(crate) fn release_taken(&self) -> Vec<StopHandle> {
        self.close_pending_acks();
        let (mut jobs, now) = self.lock_and_tick();
        let signals = jobs.abandon();
        self.park_reserved(&mut jobs, now);
        let leased = Vec::from_iter(jobs.state.taken().filter(|run| run.is_lease).map(Run::offsets));
        self.give_back_leased(&mut jobs, leased, now);
        let taken = jobs.state.taken().flat_map(Run::offsets).filter(|offset| !jobs.state.is_reserved(*offset));
        let (remote, own): (Vec<_>, Vec<_>) = taken.partition(|offset| jobs.state.is_with_remote_worker(*offset));
        // If this cannot be stored, the deliveries count, as after a crash.
        if !own.is_empty() {
            let _ = self.give_back(&mut jobs, &own, None, now);
        }
        if !remote.is_empty() {
            let _ = self.reserve_for_workers(&mut jobs, &remote, now);
        }
        signals
    }

    /// Takes back a delivery whose worker is in another process, because this broker stops serving that.
    ///
    /// # Errors
    /// Any error from appending to the state topic.
    #[cfg(feature = "listener")]
    pub(crate) fn reserve(&self, answered: DeliveryId) -> Result<()> {
        let (mut jobs, now) = self.lock_and_tick();
        if jobs.holds(answered, now) { self.reserve_for_workers(&mut jobs, &[answered.offset], now) } else { Ok(()) }
    }

    /// Takes back deliveries without counting them. Their workers get time to come back: from now, and from the next open.
    fn reserve_for_workers(&self, jobs: &mut Jobs, offsets: &[Offset], now: Duration) -> Result<()> {
        let grace = takeover_grace(self.topic().context());
        let wait = |&offset| Wait {
            is_counted: false,
            is_reserved: grace.is_some(),
            keeps_offer: true,
            ..Wait::new(offset, grace)
        };
        self.park(jobs, &Vec::from_iter(offsets.iter().map(wait)), now)
    }

    /// Stores the end of the reservation of interrupted jobs, because the queue closes. The next open reserves a job again only if
    /// this one has not done so, because programs that run briefly would otherwise never get it.
    pub(in crate::queue) fn park_reserved(&self, jobs: &mut Jobs, now: Duration) {
        let wait = |(offset, until, is_from_open): (Offset, Duration, bool)| Wait {
            is_reserved: !is_from_open,
            keeps_offer: true,
            ..Wait::new(offset, Some(until.saturating_sub(now)))
        };
        let waits = Vec::from_iter(jobs.state.reserved().map(wait));
        if !waits.is_empty() {
            // If this cannot be stored, the queue is lost.
            let _ = self.park(jobs, &waits, now);
        }
    }

    pub(super) fn give_back(
        &self,
        jobs: &mut Jobs,
        offsets: &[Offset],
        delay: Option<Duration>,
        now: Duration,
    ) -> Result<()> {
        let waits = offsets.iter().map(|&offset| Wait { is_counted: false, ..Wait::new(offset, delay) });
        self.park(jobs, &Vec::from_iter(waits), now)
    }

    /// Parks the jobs that wait in the window, because they could not be parked when they were retried.
    pub(in crate::queue) fn park_stragglers(&self, jobs: &mut Jobs, now: Duration) {
        if jobs.parking.has_stragglers {
            // A parked job is not filtered again, so a worker could get one whose transaction has been aborted.
            let may_be_aborted = |offset| {
                !jobs.rules.is_read_committed() && jobs.state.job(offset).is_some_and(|(job, _)| job.is_transactional())
            };
            let delayed = jobs.state.delayed().filter(|(run, _)| !run.is_lease && !may_be_aborted(run.last()));
            let waits = delayed.map(|(run, due)| Wait::new(run.last(), Some(due.saturating_sub(now))));
            let waits = Vec::from_iter(waits);
            jobs.parking.has_stragglers = self.park(jobs, &waits, now).is_err();
        }
    }

    /// Moves jobs out of the window, after storing their entries.
    pub(super) fn park(&self, jobs: &mut Jobs, waits: &[Wait<'_>], now: Duration) -> Result<()> {
        self.sync_records(waits.iter().map(|wait| wait.offset + 1).max().unwrap_or(0))?;
        let wall = self.clock.now();
        let mut rows = Vec::new();
        self.table.update(self.row, |state| {
            let stored = state.at(self.row);
            let mut updates = Vec::new();
            for &Wait { offset, delay, is_stored, is_counted, is_reserved, keeps_offer, failure } in waits {
                let mut job = jobs.entry_of(offset, stored.parked.get(offset));
                job.deliveries -= u32::from(!is_counted);
                job.is_delivered = is_reserved;
                if let Some(delay) = delay {
                    job.wait = RetryDelay::new(wall, if is_stored { delay } else { Duration::ZERO });
                }
                let failure = failure.map(|(verdict, error)| Failure {
                    letter_from: verdict.and_then(|_| stored.failures.get(offset)?.letter_from),
                    ..Failure::new(verdict, error, state.room_for_errors(self.row))
                });
                updates.extend(stored.parking(job, failure));
                let offer = stored.offers.get(offset).filter(|_| keeps_offer);
                updates.extend(offer.map(|offer| StateUpdate::Offered(offset..offset + 1, offer)));
                rows.push(job);
            }
            updates
        })?;
        for (wait, job) in waits.iter().zip(rows) {
            let is_new = jobs.state.is_in_order(job.offset);
            jobs.state.finish(job.offset);
            match wait.failure {
                Some((Some(_), _)) => jobs.parking.add_failed(job.offset, is_new),
                _ => jobs.parking.add(&job, is_new, wait.delay.unwrap_or_default(), now),
            }
        }
        Ok(())
    }

    /// Parks the running jobs that keep finished ones on disk, so that their records can be copied. They stay in the window.
    ///
    /// # Errors
    /// Any error from appending to the state topic.
    pub(in crate::queue) fn park_long_runs(&self) -> Result<()> {
        let (mut jobs, now) = self.lock_and_tick();
        let long = jobs.state.overtaken(LONG_RUN_BYTES).take_while(|(_, since)| since.saturating_add(LONG_RUN) <= now);
        let offsets = Vec::from_iter(long.map(|(offset, _)| offset).take(LONG_RUNS_AT_ONCE));
        if offsets.is_empty() {
            return Ok(());
        }
        let rows = offsets.iter().map(|offset| jobs.entry_of(*offset, None));
        self.table
            .append(self.row, &Vec::from_iter(rows.map(|row| StateUpdate::Parked(row.delivered(row.deliveries)))))?;
        for offset in offsets {
            jobs.state.turn_into_loaded(offset).detach();
            jobs.parking.add_long(offset);
        }
        Ok(())
    }

    /// Marks a job for the dead-letter topic. Returns `false` if the delivery has timed out.
    pub(crate) fn reject(&self, answered: DeliveryId, reason: Reason, error: Option<&str>) -> bool {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.holds(answered, now);
        if is_held {
            jobs.state.mark_failed(answered.offset, reason);
            jobs.state.set_error(answered.offset, error);
        }
        is_held
    }

    /// Ends a delivery whose session has ended without its client's consent, unless it has timed out.
    #[cfg(feature = "listener")]
    pub(crate) fn interrupt(&self, answered: DeliveryId, will_resume: bool) {
        let (mut jobs, now) = self.lock_and_tick();
        if jobs.holds(answered, now) {
            self.interrupt_held(&mut jobs, answered.offset, will_resume, now);
        }
    }

    /// Ends the delivery of the job at `offset`. The job is reserved if its worker `will_resume` it. So is one that would die, because
    /// a broken connection does not show that its worker is gone. Any other job is ready again at once.
    #[cfg(feature = "listener")]
    pub(super) fn interrupt_held(&self, jobs: &mut Jobs, offset: Offset, will_resume: bool, now: Duration) {
        let would_die = jobs.state.is_used_up(offset) && !seeded_bug!("broken_connection_kills_a_job");
        let grace = takeover_grace(self.topic().context()).filter(|_| will_resume || would_die);
        let until = grace.map(|grace| now.saturating_add(grace));
        if let Some(until) = until.filter(|_| would_die) {
            self.table.note_used_up(self.row, offset, until);
        }
        jobs.state.interrupt(offset, until);
    }

    /// Resets a delivery's visibility timeout to `by` from now. Returns `false` if the delivery has timed out.
    pub(crate) fn extend(&self, answered: DeliveryId, by: Duration) -> bool {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.holds(answered, now);
        if is_held {
            jobs.state.extend(answered.offset, now.saturating_add(by));
        }
        is_held
    }
}

impl Jobs {
    /// Notes that the running deliveries have ended with the broker, the topic, or this node's hold on the queue. Returns their signals.
    pub(in crate::queue) fn abandon(&mut self) -> Vec<StopHandle> {
        self.is_abandoned = true;
        let backing_off = self.state.delayed().filter_map(|(run, _)| run.lease_signal());
        self.state.taken().flat_map(|run| run.signals_at(run.offsets())).chain(backing_off).collect()
    }

    /// Returns the entry that parks the window's job at `offset` in its present place. `stored` is its entry so far.
    pub(super) fn entry_of(&self, offset: Offset, stored: Option<ParkedJob>) -> ParkedJob {
        let (deliveries, rank) =
            self.state.deliveries(offset).zip(self.state.rank(offset)).expect("the job is in the window");
        let mut job = stored.unwrap_or(ParkedJob::new(offset, 0, RetryDelay::new(rank.due(), Duration::ZERO)));
        job.wait = RetryDelay::new(job.wait.not_before, Duration::ZERO);
        job.deliveries = deliveries;
        job.is_delivered = false;
        job
    }

    /// Returns the updates that finish the jobs at `offsets`.
    pub(in crate::queue) fn finishing(&self, offsets: &[Offset], ending: Option<Ending>) -> Vec<StateUpdate> {
        let mut updates = Vec::with_capacity(1);
        for Range { start, end } in self.state.runs(offsets) {
            match updates.last_mut() {
                _ if ending.is_none() && !self.state.is_in_order(start) => updates.push(StateUpdate::Unparked(start)),
                Some(StateUpdate::Done(range) | StateUpdate::Ended(range, _)) if range.end == start => range.end = end,
                _ => updates.push(StateUpdate::done(start..end, ending)),
            }
        }
        updates
    }

    /// Removes the jobs at `offsets` from memory, once the updates that [finish](Self::finishing) them are stored.
    /// `scheduled` has the former entries of those that were parked and not loaded.
    pub(in crate::queue) fn remove_finished(&mut self, mut offsets: &[Offset], scheduled: &[ParkedJob]) {
        scheduled.iter().for_each(|job| self.parking.remove(job));
        while let Some(run) = self.state.first_run(offsets.iter().copied()) {
            offsets = &offsets[(run.end - run.start) as usize..];
            self.forget(run);
        }
    }

    /// Removes the finished jobs at `offsets` from memory, as far as they were read in the order of the log. Returns their number.
    pub(super) fn forget_in_order(&mut self, offsets: Range<Offset>) -> usize {
        let runs = self.state.runs_at(offsets).map(|(offsets, _)| offsets);
        let runs = Vec::from_iter(runs.filter(|offsets| self.state.is_in_order(offsets.start)));
        let count = runs.iter().map(|offsets| offsets.end - offsets.start).sum::<u64>();
        runs.into_iter().for_each(|offsets| self.forget(offsets));
        count as usize
    }

    /// Removes a finished job that is not in the schedule, or jobs of one run, from memory.
    pub(in crate::queue) fn forget(&mut self, run: Range<Offset>) {
        let is_in_order = self.state.is_in_order(run.start);
        if !is_in_order {
            self.parking.release_record(run.start);
            self.state.mark_done(run.start);
        }
        if is_in_order || self.state.contains(run.start) {
            let records = self.state.finish_run(run);
            self.state.count_finished(records.size() + records.len() * RECORD_OVERHEAD_BYTES);
        }
    }
}
