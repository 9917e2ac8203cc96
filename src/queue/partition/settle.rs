//! The outcomes of a delivery in one partition: ack, retry, release, reject and the dead letter.

use std::sync::Arc;
use std::time::Duration;

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::dead_letter::{DeadLetter, DeadLetters};
use crate::queue::partition::parking::PARK_AFTER;
use crate::queue::partition::state::{DeliveryId, Jobs, QueuePartition};
use crate::queue::partition::state_machine::{Reason, RetryOutcome};
use crate::queue::store::parked::{ParkedJob, RetryDelay};
use crate::queue::store::state_record::{Attempts, StateUpdate};

/// The result of acking jobs in one partition.
pub(crate) struct Acked {
    /// The offset up to which the queue's internal state topic must be fsynced to make the acks durable.
    pub(crate) end: Offset,
    /// The deliveries that had timed out and could no longer be acked.
    pub(crate) expired: Vec<DeliveryId>,
    /// Whether the acks brought the partition's number of unfinished jobs back below `max_in_flight`.
    pub(crate) has_made_room: bool,
    /// Whether the acks advanced the partition enough that the caller should [commit](QueuePartition::commit) the
    /// offset of the queue's consumer group.
    pub(crate) wants_commit: bool,
}

/// How a job leaves the window to be parked.
#[derive(Clone, Copy)]
struct Wait {
    offset: Offset,
    delay: Duration,
    /// Whether the delay survives a restart.
    is_stored: bool,
    /// Whether the latest delivery counts.
    is_counted: bool,
}

part! {
    /// Records the outcomes of a partition's deliveries.
    Outcomes, outcomes
}

impl<'a> Outcomes<'a> {
    /// Marks the jobs delivered as `answers` as finished, and appends the acks to the queue's internal state topic
    /// without an fsync.
    ///
    /// # Errors
    /// Any error from the append. No job is acked then.
    pub(crate) fn ack(&self, answers: &[DeliveryId]) -> Result<Acked> {
        let (mut jobs, now) = self.lock_and_tick();
        let was_full = jobs.room() == 0;
        let (accepted, expired): (Vec<DeliveryId>, Vec<DeliveryId>) =
            answers.iter().partition(|answer| self.accepts_ack(&mut jobs, answer, now));
        let mut offsets = Vec::from_iter(accepted.iter().map(|answer| answer.offset));
        // Two deliveries of one job can both be late.
        offsets.sort_unstable();
        offsets.dedup();
        Ok(Acked {
            end: self.finish(&mut jobs, &offsets)?,
            expired,
            has_made_room: was_full && jobs.deliverable() > 0,
            wants_commit: self.committer().to_be_committed(&mut jobs, CommitPolicy::AfterEnoughProgress).is_some(),
        })
    }

    /// Returns whether an ack of the delivery `answer` finishes its job.
    ///
    /// If another worker holds the job, that worker gets twice the time that this one has needed. Two workers would
    /// otherwise keep taking a slow job from each other, and neither could ever ack it.
    pub(in crate::queue) fn accepts_ack(&self, jobs: &mut Jobs, answer: &DeliveryId, now: Duration) -> bool {
        let is_parked = || self.read_row(|row| row.parked.get(answer.offset).is_some());
        let is_accepted = jobs.state.accepts_ack(answer.offset, answer.delivery).unwrap_or_else(is_parked);
        if !is_accepted {
            jobs.state.prolong(answer.offset, now.saturating_add(now.saturating_sub(answer.since).saturating_mul(2)));
        }
        is_accepted
    }

    /// Schedules a job for redelivery after `delay`. The delay is stored on disk only if the worker asked for the
    /// retry, not if it dropped the job. `error` goes into the dead letter if this was the last delivery. Returns `None`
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
        let DeliveryId { offset, delivery, .. } = answered;
        if !jobs.state.is_held(offset, delivery, now) {
            return Ok(None);
        }
        let is_stored = reason == Reason::Retried;
        if jobs.state.is_used_up(offset) {
            jobs.state.set_error(offset, error);
        } else {
            let is_long = delay > PARK_AFTER;
            if !jobs.state.is_in_order(offset) || (is_long && self.may_park()) {
                match self.park(&mut jobs, &[Wait { offset, delay, is_stored, is_counted: true }], now) {
                    Ok(()) => return Ok(Some(RetryOutcome::Again)),
                    Err(error) if is_stored => return Err(error),
                    Err(_) => {}
                }
            } else if is_stored {
                let retry_delay = Some(RetryDelay::new(self.clock.now(), delay));
                self.table
                    .append(self.row, &[StateUpdate::Tried(offset, Attempts { deliveries: delivery, retry_delay })])?;
            }
            jobs.parking.has_stragglers |= is_long;
        }
        Ok(Some(jobs.state.schedule_retry(offset, now.saturating_add(delay), reason)))
    }

    /// Takes a delivery back without counting it, and schedules the next one after `delay`. Returns `false` if the
    /// delivery has timed out.
    ///
    /// # Errors
    /// Any error from appending to the state topic.
    pub(crate) fn release(&self, answered: DeliveryId, delay: Duration) -> Result<bool> {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.state.is_held(answered.offset, answered.delivery, now);
        if is_held {
            self.give_back(&mut jobs, &[answered.offset], delay, now)?;
        }
        Ok(is_held)
    }

    /// Takes back all running deliveries without counting them, because the broker is closing. Returns whether there
    /// were any.
    pub(crate) fn release_taken(&self) -> bool {
        let (mut jobs, now) = self.lock_and_tick();
        let taken = Vec::from_iter(jobs.state.taken().map(|(offset, _)| offset));
        // If this cannot be stored, the deliveries count, as after a crash.
        !taken.is_empty() && self.give_back(&mut jobs, &taken, Duration::ZERO, now).is_ok()
    }

    fn give_back(&self, jobs: &mut Jobs, offsets: &[Offset], delay: Duration, now: Duration) -> Result<()> {
        if self.may_park() {
            let waits = offsets.iter().map(|&offset| Wait { offset, delay, is_stored: true, is_counted: false });
            return self.park(jobs, &Vec::from_iter(waits), now);
        }
        // The state format of older nodes cannot lower a count, so this lasts only while the queue stays open.
        offsets.iter().for_each(|offset| jobs.state.give_back(*offset, now.saturating_add(delay)));
        jobs.parking.has_stragglers |= delay > PARK_AFTER;
        Ok(())
    }

    /// Parks the jobs that wait long in the window, because they could not be parked when they were retried.
    pub(in crate::queue) fn park_stragglers(&self, jobs: &mut Jobs, now: Duration) {
        if jobs.parking.has_stragglers && self.may_park() {
            let waits = jobs.state.delayed().map(|(offset, due)| (offset, due.saturating_sub(now)));
            let waits = waits.filter(|(_, delay)| *delay > PARK_AFTER);
            let waits =
                Vec::from_iter(waits.map(|(offset, delay)| Wait { offset, delay, is_stored: true, is_counted: true }));
            jobs.parking.has_stragglers = self.park(jobs, &waits, now).is_err();
        }
    }

    /// Moves jobs out of the window, after storing their entries.
    fn park(&self, jobs: &mut Jobs, waits: &[Wait], now: Duration) -> Result<()> {
        let wall = self.clock.now();
        let (_, updates) = self.table.update(self.row, |state| {
            let entry = |&Wait { offset, delay, is_stored, is_counted }: &Wait| {
                let wait = RetryDelay::new(wall, if is_stored { delay } else { Duration::ZERO });
                let mut job = state.at(self.row).parked.get(offset).copied().unwrap_or(ParkedJob::new(offset, 0, wait));
                let (_, deliveries) = jobs.state.job(offset).expect("a job is parked from the window");
                (job.wait, job.deliveries, job.is_delivered) = (wait, deliveries - u32::from(!is_counted), false);
                StateUpdate::Parked(job)
            };
            waits.iter().map(entry).collect()
        })?;
        for (wait, update) in waits.iter().zip(updates) {
            if let StateUpdate::Parked(job) = update {
                let is_new = jobs.state.is_in_order(job.offset);
                jobs.state.finish(job.offset);
                jobs.parking.add(&job, is_new, wait.delay, now);
            }
        }
        Ok(())
    }

    /// Marks a job for the dead-letter topic. Returns `false` if the delivery has timed out.
    pub(crate) fn reject(&self, answered: DeliveryId, reason: Reason, error: Option<&str>) -> bool {
        let (mut jobs, now) = self.lock_and_tick();
        let is_held = jobs.state.is_held(answered.offset, answered.delivery, now);
        if is_held {
            jobs.state.mark_failed(answered.offset, reason);
            jobs.state.set_error(answered.offset, error);
        }
        is_held
    }

    /// Ends a delivery whose worker has died, unless it has timed out. The job is ready again at once.
    pub(crate) fn interrupt(&self, answered: DeliveryId) {
        let (mut jobs, now) = self.lock_and_tick();
        if jobs.state.is_held(answered.offset, answered.delivery, now) {
            jobs.state.interrupt(answered.offset);
        }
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
    pub(crate) fn begin_dead_letter(&self, wanted: Option<Offset>) -> Option<(Arc<DeadLetters>, DeadLetter<'a>)> {
        let (mut jobs, _) = self.lock_and_tick();
        // Without a dead-letter topic, only a share group fails jobs, and it archives them itself.
        jobs.rules.dead_letters()?;
        let (offset, reason) = jobs.state.begin_dead_letter(wanted)?;
        let (record, deliveries) = jobs.state.job(offset).expect("the claimed job exists");
        let (from, record, error) =
            (self.0.partition().name(), record.clone(), jobs.state.error(offset).map(Into::into));
        Some((Arc::clone(jobs.rules.dead_letters()?), DeadLetter { from, record, deliveries, reason, error }))
    }

    /// Records `copied`, the result of writing the job at `offset` to the dead-letter topic. On success, marks the job
    /// as finished and returns the offset up to which to fsync the queue's state topic. On failure, schedules another
    /// attempt after the delay `postponed`.
    ///
    /// # Errors
    /// The error in `copied`, or any error from appending to the state topic.
    pub(crate) fn end_dead_letter(&self, offset: Offset, copied: Result<()>, postponed: Duration) -> Result<Offset> {
        let mut jobs = self.jobs.lock();
        let ended = copied.and_then(|()| self.finish(&mut jobs, &[offset]));
        match ended {
            Ok(_) => {}
            // The broker has closed or the topic was deleted during the write, and the jobs were released.
            Err(_) if jobs.state.job(offset).is_none() => {}
            // Workers without a dead-letter topic have opened the queue during the write.
            Err(_) if jobs.rules.dead_letters().is_none() => jobs.state.release(offset, Reason::Retried),
            Err(_) => jobs.state.postpone_dead_letter(offset, self.clock.uptime().saturating_add(postponed)),
        }
        ended
    }
}

impl Jobs {
    /// Returns the updates that finish the jobs at `offsets`.
    pub(in crate::queue) fn finishing(&self, offsets: &[Offset]) -> Vec<StateUpdate> {
        let mut updates = Vec::new();
        for &offset in offsets {
            match updates.last_mut() {
                _ if !self.state.is_in_order(offset) => updates.push(StateUpdate::Unparked(offset)),
                Some(StateUpdate::Done(range)) if range.end == offset => range.end += 1,
                _ => updates.push(StateUpdate::Done(offset..offset + 1)),
            }
        }
        updates
    }

    /// Removes the jobs at `offsets` from memory, once the updates that [finish](Self::finishing) them are stored.
    pub(in crate::queue) fn remove_finished(&mut self, offsets: &[Offset]) {
        let mut scheduled = Vec::from_iter(offsets.iter().copied().filter(|offset| self.state.job(*offset).is_none()));
        offsets.iter().for_each(|offset| self.forget(*offset));
        if !scheduled.is_empty() {
            scheduled.sort_unstable();
            self.parking.schedule.remove(&scheduled);
        }
    }

    /// Removes a finished job that is not in the schedule from memory.
    pub(in crate::queue) fn forget(&mut self, offset: Offset) {
        if !self.state.is_in_order(offset) {
            self.parking.release_record(offset);
            self.state.mark_done(offset);
        }
        if self.state.job(offset).is_some() {
            self.state.finish(offset);
        }
    }
}
