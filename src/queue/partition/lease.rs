//! Lends the jobs of a partition to a channel in runs, and takes them back in place.
//!
//! A *lease* is a delivery of consecutive jobs. Its channel settles any part of it at once. A job that comes back stays in the
//! window, so it is delivered before all later ones. Nothing about a lease is stored, unless the queue has a delivery limit:
//!
//! - LEASE-1: a delivery is counted on disk only if a receiver has asked for the job, and its record is durable.
//! - LEASE-2: a delivery that is not counted on disk counts only if the receiver says that it has failed.
//! - LEASE-3: whoever else changes a leased job uses the lease's signal, so that the channel returns what it has not handed out.

use std::ops::Range;
use std::time::Duration;

use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
#[cfg(feature = "client")]
use crate::queue::partition::reader::Reach;
use crate::queue::partition::run::{Phase, Run};
use crate::queue::partition::state::{DeliveryId, Jobs, QueuePartition, Taken};
use crate::queue::partition::take::{Budget, Recipient, select};
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::failure::Reason;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::RetryDelay;
use crate::queue::store::state_record::{Attempts, StateUpdate};
use crate::ring::stop::StopHandle;

/// The reason why a channel returns leased jobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Return {
    /// No receiver has failed on them.
    Unused,
    /// A receiver has dropped them. They are ready again after this time, or when they are returned once more.
    Failed(Duration),
    /// Their session has ended without its client's consent.
    #[cfg(feature = "listener")]
    Interrupted,
}

/// The result of a return.
#[derive(Default)]
pub(crate) struct Returned {
    /// The number of deliveries that have failed.
    pub(crate) failed: usize,
    /// The jobs that have reached the delivery limit.
    pub(crate) dead: Vec<Offset>,
    /// The signal of the lease, if its receiver would otherwise wait for those.
    pub(crate) signal: Option<StopHandle>,
}

impl QueuePartition {
    /// Leases the first ready jobs that fit into `budget` and have at least the priority `floor`, and subtracts them from it.
    /// `problem` is an earlier read error, returned only if there is no job.
    ///
    /// # Errors
    /// Any error from storing the delivery counts.
    pub(super) fn lease(
        &self,
        jobs: &mut Jobs,
        budget: &mut Budget,
        floor: i8,
        recipient: Recipient,
        now: Duration,
        problem: Option<Error>,
    ) -> Result<Vec<Taken>> {
        let ahead = if let Recipient::Channel { ahead, .. } = recipient { ahead } else { 0 };
        let asked = budget.records.saturating_sub(ahead);
        let mut left = *budget;
        let runs = choose_runs(jobs, &mut left, floor).unwrap_or_else(|| {
            let mut careful = Budget { records: asked, ..left };
            let chosen = select(jobs, &mut careful, floor, Recipient::Worker);
            left.records = if chosen.is_empty() { left.records } else { 0 };
            jobs.state.runs(&Vec::from_iter(chosen.into_iter().map(|(offset, _)| offset))).collect()
        });
        let taken = self.lease_runs(jobs, runs, asked, recipient, now)?;
        if taken.is_empty() {
            return problem.map_or(Ok(taken), Err);
        }
        *budget = left;
        Ok(taken)
    }

    /// Leases `runs` of ready jobs, each of which is within one run of the window. A receiver has asked for the first `asked` jobs.
    pub(super) fn lease_runs(
        &self,
        jobs: &mut Jobs,
        runs: Vec<Range<Offset>>,
        asked: usize,
        recipient: Recipient,
        now: Duration,
    ) -> Result<Vec<Taken>> {
        if runs.is_empty() || !self.may_deliver(jobs) {
            return Ok(Vec::new());
        }
        let limit = jobs.state.deliveries_max();
        if limit < u32::MAX {
            let durable_end = self.log().durable_end();
            let counted = runs.iter().cloned().flatten().take(asked).filter(|offset| *offset < durable_end); // LEASE-1
            let counts =
                Vec::from_iter(counted.filter_map(|offset| Some((offset, jobs.state.deliveries(offset)? + 1))));
            self.store_counts(jobs, &counts, recipient)?;
        }
        let lease = |offsets: Range<Offset>| {
            let signal = StopHandle::new();
            let run = jobs.state.lease(offsets.clone(), now, &signal);
            Taken { run: Some(run.records.clone()), ..lease_of(offsets, run.deliveries, now, limit, signal) }
        };
        Ok(runs.into_iter().map(lease).collect())
    }

    /// Leases the unfinished jobs at `offsets` as their delivery with the number `delivery`. Returns `None` unless they are in the window,
    /// and free.
    pub(in crate::queue) fn lease_loaded(
        &self,
        offsets: Range<Offset>,
        delivery: u32,
        signal: &StopHandle,
    ) -> Result<Option<Taken>> {
        let (mut jobs, now) = self.lock_and_tick();
        self.check_not_abandoned(&jobs)?;
        let is_free =
            |run: &Run| (run.phase == Phase::Ready || jobs.state.is_reserved(run.last())) && run.deliveries <= delivery;
        let runs = jobs.state.runs_at(offsets.clone()).map(|(offsets, run)| is_free(run).then_some(offsets));
        let Some(runs) = runs.collect::<Option<Vec<_>>>().filter(|_| delivery > 0 && jobs.state.next() >= offsets.end)
        else {
            return Ok(None);
        };
        for offsets in runs {
            jobs.state.lease(offsets, now, signal).deliveries = delivery;
        }
        Ok(Some(lease_of(offsets, delivery, now, jobs.state.deliveries_max(), signal.clone())))
    }

    /// Finishes the `leased` jobs, which are in the order of the log. Returns the offset up to which the queue's state topic must be
    /// fsynced, and the number of jobs whose acks are in it.
    pub(super) fn finish_leased(
        &self,
        jobs: &mut Jobs,
        leased: &[Range<Offset>],
        acks: Acks,
    ) -> Result<(Offset, usize)> {
        if leased.is_empty() {
            return Ok((0, 0));
        }
        let is_unsynced = |offsets: &Range<Offset>| acks == Acks::Appended && offsets.end > self.log().durable_end();
        let mut stored = leased.to_vec();
        stored.retain(|offsets| !is_unsynced(offsets) || self.add_pending_ack(offsets.clone(), || true).is_none());
        self.apply_pending_acks(jobs);
        let Some(last_end) = stored.iter().map(|offsets| offsets.end).max() else { return Ok((0, 0)) };
        self.sync_records(last_end)?;
        let ending = self.ending(JobOutcome::Succeeded);
        let updates = Vec::from_iter(stored.iter().map(|offsets| StateUpdate::Ended(offsets.clone(), ending)));
        let end = self.table.append(self.row, &updates)?;
        Ok((end, stored.into_iter().map(|offsets| jobs.forget_in_order(offsets)).sum()))
    }

    /// Returns whether all jobs at `offsets` are finished, and none is known to have died or to have been cancelled.
    pub(in crate::queue) fn has_succeeded(&self, offsets: &Range<Offset>) -> bool {
        self.read_row(|row| {
            let mut endings = row.endings.iter_from(offsets.start).take_while(|(jobs, _)| jobs.start < offsets.end);
            row.saved.undone_in(offsets) == 0
                && row.parked.count_in(offsets) == 0
                && endings.all(|(_, ending)| ending.outcome == JobOutcome::Succeeded)
        })
    }

    /// Takes back the jobs that the lease `id` still has. It also ends the backoff of those that it has returned before.
    pub(crate) fn take_back_lease(&self, id: DeliveryId, reason: Return) -> Returned {
        let (mut jobs, now) = self.lock_and_tick();
        let backing_off = jobs.runs_of(id, |phase| matches!(phase, Phase::Delayed { .. }));
        let held = jobs.runs_of(id, |phase| matches!(phase, Phase::Taken { .. }));
        backing_off.into_iter().for_each(|offsets| _ = jobs.state.enter_all(offsets, Phase::Ready));
        match reason {
            Return::Unused => self.give_back_leased(&mut jobs, held, now),
            Return::Failed(delay) => return self.fail_leased(&mut jobs, held, now.saturating_add(delay), now),
            #[cfg(feature = "listener")]
            Return::Interrupted => {
                let counted = Vec::from_iter(held.iter().flat_map(|offsets| self.counted_in(&jobs, offsets)));
                counted.into_iter().for_each(|offset| self.interrupt_held(&mut jobs, offset, false, now));
                held.into_iter().for_each(|offsets| jobs.uncount(offsets)); // LEASE-2
            }
        }
        Returned::default()
    }

    /// Takes back `held` runs of leases without counting their deliveries.
    pub(super) fn give_back_leased(&self, jobs: &mut Jobs, held: Vec<Range<Offset>>, now: Duration) {
        // Only the entry of a parked job can lower a stored count. If that cannot be stored, a restart finds the higher one.
        let counted = Vec::from_iter(held.iter().flat_map(|offsets| self.counted_in(jobs, offsets)));
        if !counted.is_empty() {
            let _ = self.give_back(jobs, &counted, None, now);
        }
        held.into_iter().for_each(|offsets| jobs.uncount(offsets));
    }

    /// Returns the jobs of one run whose present deliveries are counted on disk.
    fn counted_in(&self, jobs: &Jobs, offsets: &Range<Offset>) -> Vec<Offset> {
        let delivery = jobs.state.deliveries(offsets.start).unwrap_or(u32::MAX);
        self.read_row(|row| {
            let parked = row.parked.get(offsets.start).map(|job| (job.offset, job.deliveries));
            let stored = parked.into_iter().chain(row.saved.deliveries_in(offsets.clone()));
            stored.filter(|(_, deliveries)| *deliveries >= delivery).map(|(offset, _)| offset).collect()
        })
    }

    /// Makes `held` runs of one lease ready again at the uptime `due`, or fails the jobs that have reached the delivery limit.
    fn fail_leased(&self, jobs: &mut Jobs, held: Vec<Range<Offset>>, due: Duration, now: Duration) -> Returned {
        let mut returned = Returned::default();
        for offsets in held {
            returned.failed += (offsets.end - offsets.start) as usize;
            if jobs.state.is_used_up(offsets.start) {
                returned.signal = jobs.state.cancellation(offsets.start);
                offsets.clone().for_each(|offset| jobs.state.mark_failed(offset, Reason::Dropped));
                returned.dead.extend(offsets);
                continue;
            }
            if jobs.state.deliveries_max() < u32::MAX {
                // If this fails, a restart takes the failure for a crash.
                let _ = self.store_failure(jobs, offsets.clone());
            }
            jobs.state.enter_all(offsets, if due > now { Phase::Delayed { due } } else { Phase::Ready });
        }
        returned
    }

    /// Stores that the deliveries of one run have ended. Its backoff is not stored, because that ends with its receiver.
    fn store_failure(&self, jobs: &Jobs, offsets: Range<Offset>) -> Result<()> {
        let retry_delay = Some(RetryDelay::new(self.clock.now(), Duration::ZERO));
        let attempts = Attempts { deliveries: jobs.state.deliveries(offsets.start).unwrap_or(0), retry_delay };
        let durable = offsets.start..offsets.end.min(self.log().durable_end());
        let stored = self.table.update(self.row, |state| match state.at(self.row).parked.get(offsets.start) {
            Some(job) => vec![StateUpdate::Parked(jobs.entry_of(job.offset, Some(job)))],
            None => durable.map(|offset| StateUpdate::Tried(offset, attempts)).collect(),
        });
        stored.map(drop)
    }

    /// Uses the signals of all leases (LEASE-3).
    pub(in crate::queue) fn recall_leases(&self) {
        let signals = Vec::from_iter(self.jobs.lock().state.taken().filter_map(Run::lease_signal));
        signals.iter().for_each(StopHandle::stop);
    }
}

/// Continues the leases of an earlier owner or session.
#[cfg(feature = "client")]
impl QueuePartition {
    /// Returns whether the log has a record with this `checksum` at `offset`, or has deleted that offset.
    ///
    /// # Errors
    /// Any error from reading the log.
    pub(in crate::queue) fn has_record(&self, offset: Offset, checksum: Option<u32>) -> Result<bool> {
        let mut is_same = offset < self.log().start();
        self.read_log(offset, offset + 1, |record| is_same = checksum == Some(record.checksum()))?;
        Ok(is_same)
    }

    /// Brings the jobs before `end` into the window, as far as it has room.
    fn load_before(&self, end: Offset) -> Result<()> {
        while self.read_before(end, Reach::Following)? {}
        let jobs = self.jobs.lock();
        let ready = jobs.state.ready_len() + jobs.parking.schedule.ready_len();
        drop(jobs);
        self.load_parked(ready, usize::MAX, i8::MIN)
    }

    /// Continues the lease of the unfinished jobs at `offsets`, as their delivery with the number `delivery`. Returns `None` if one of
    /// them is dead, or has been delivered again.
    ///
    /// # Errors
    /// Any error from reading the jobs.
    pub(in crate::queue) fn lease_again(
        &self,
        offsets: Range<Offset>,
        delivery: u32,
        signal: &StopHandle,
    ) -> Result<Option<Taken>> {
        self.load_before(offsets.end)?;
        self.lease_loaded(offsets, delivery, signal)
    }

    /// Finishes the jobs at `offsets` as successes, without an fsync, unless they have ended or died. Returns their number.
    ///
    /// # Errors
    /// Any error from reading the jobs or appending to the state topic.
    pub(in crate::queue) fn ack_moved_lease(&self, offsets: Range<Offset>) -> Result<usize> {
        self.load_before(offsets.end)?;
        let (mut jobs, _) = self.lock_and_tick();
        self.check_not_abandoned(&jobs)?;
        let is_alive = |run: &Run| !matches!(run.phase, Phase::Failed { .. } | Phase::DeadLettering { .. });
        let runs = || jobs.state.runs_at(offsets.clone()).filter(|(_, run)| is_alive(run));
        let signals = Vec::from_iter(runs().flat_map(|(offsets, run)| run.signals_at(offsets)));
        let mut finished = Vec::from_iter(runs().flat_map(|(offsets, _)| offsets));
        finished.sort_unstable();
        self.finish(&mut jobs, &finished, Some(JobOutcome::Succeeded))?;
        drop(jobs);
        signals.iter().for_each(StopHandle::stop); // LEASE-3
        Ok(finished.len())
    }
}

/// Returns a lease without its records.
fn lease_of(offsets: Range<Offset>, delivery: u32, since: Duration, limit: u32, signal: StopHandle) -> Taken {
    Taken {
        record: JobRecord::absent(offsets.start),
        count: (offsets.end - offsets.start) as usize,
        run: None,
        delivery,
        since,
        is_last: delivery >= limit,
        is_lease: true,
        cancellation: Some(signal),
    }
}

/// Chooses the first ready runs that fit into `budget` and have at least the priority `floor`, and subtracts them from it. Returns
/// `None` if the first has used so many of its deliveries that it needs the care of [`select`].
fn choose_runs(jobs: &Jobs, budget: &mut Budget, floor: i8) -> Option<Vec<Range<Offset>>> {
    let limit = jobs.state.deliveries_max();
    let mut deliverable = jobs.deliverable();
    let mut chosen = Vec::with_capacity(1);
    for run in jobs.state.ready_runs().filter(|run| !jobs.state.suspects().contains(&run.last())) {
        let is_outranked = jobs.parking.schedule.first_ready().is_some_and(|first| first < run.rank);
        if run.rank.priority() < floor || is_outranked {
            break;
        }
        if run.deliveries >= limit.div_ceil(2).max(2).min(limit - 1) {
            return (!chosen.is_empty()).then_some(chosen);
        }
        let fitting = run.records.count_within(budget.bytes).max(usize::from(budget.is_untouched));
        let count = fitting.min(budget.records).min(deliverable);
        if count > 0 {
            chosen.push(run.offsets().start..run.offsets().start + count as u64);
            budget.records -= count;
            budget.bytes = budget.bytes.saturating_sub(run.records.size_of_first(count));
            budget.is_untouched = false;
            deliverable -= count;
        }
        if count < run.records.len() {
            break;
        }
    }
    Some(chosen)
}

impl Jobs {
    /// Returns the offsets of the lease `id` in each run whose phase `is_meant`.
    fn runs_of(&self, id: DeliveryId, is_meant: fn(Phase) -> bool) -> Vec<Range<Offset>> {
        let runs = self.state.runs_at(id.offsets()).filter(|(_, run)| is_of(run, id) && is_meant(run.phase));
        runs.map(|(offsets, _)| offsets).collect()
    }

    /// Returns whether the lease `id` still holds all its jobs, and none of them is parked.
    pub(in crate::queue) fn holds_in_order(&self, id: DeliveryId) -> bool {
        let is_held = |run: &Run| is_of(run, id) && matches!(run.phase, Phase::Taken { .. });
        let held = self.state.runs_at(id.offsets()).filter(|(_, run)| is_held(run));
        held.map(|(offsets, _)| offsets.end - offsets.start).sum::<u64>() == id.count as u64
            && self.state.loaded_in(id.offsets()).next().is_none()
    }

    /// Makes the leased jobs at `offsets` ready again, as if they had not been delivered.
    fn uncount(&mut self, offsets: Range<Offset>) {
        let is_held = |run: &Run| matches!(run.phase, Phase::Taken { .. }) && !run.is_interrupted;
        let held = self.state.runs_at(offsets).filter(|(_, run)| is_held(run));
        for offsets in Vec::from_iter(held.map(|(offsets, _)| offsets)) {
            self.state.enter_all(offsets, Phase::Ready).deliveries -= 1;
        }
    }
}

fn is_of(run: &Run, lease: DeliveryId) -> bool {
    run.is_lease && !run.is_interrupted && (run.deliveries, run.since) == (lease.delivery, lease.since)
}
