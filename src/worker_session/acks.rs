//! The deliveries of a remote handle, and their acks. A call waits for the broker's answers, unless the handle's acks may be in
//! the background.

use std::ops::Range;
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::time::Deadline;
use crate::queue::resume::JobsRef;
use crate::queue::settlement::Settlement;
use crate::worker_session::call::{Answer, Call, DeliveryKey, Pending};
use crate::worker_session::handle::RemoteQueue;

/// A job, or a part of a lease, that the session of a remote handle holds. Dropping it counts as a failure.
pub(super) struct RemoteDelivery {
    queue: Arc<RemoteQueue>,
    key: DeliveryKey,
    jobs: JobsRef,
    is_settled: bool,
}

impl RemoteDelivery {
    pub(super) fn new(queue: &Arc<RemoteQueue>, key: DeliveryKey, jobs: JobsRef) -> Self {
        Self { queue: Arc::clone(queue), key: DeliveryKey { part: jobs.part, ..key }, jobs, is_settled: false }
    }

    pub(super) fn offsets(&self) -> Range<Offset> {
        self.jobs.offsets()
    }

    /// Removes and returns the jobs from `offset` on, which must be inside a lease.
    pub(super) fn split_off(&mut self, offset: Offset) -> Self {
        let Range { start, end } = self.offsets();
        let later = Self::new(&self.queue, self.key, self.jobs.at(&(offset..end)));
        self.jobs = self.jobs.at(&(start..offset));
        self.key.part = self.jobs.part;
        later
    }

    /// Returns a copy that can extend this delivery, and whose drop does not end it.
    pub(super) fn stand_in(&self) -> Self {
        Self { queue: Arc::clone(&self.queue), is_settled: true, ..*self }
    }

    /// Applies `settlement`, and returns the delivery if it goes on. Blocks.
    pub(super) fn settle(mut self, settlement: Settlement) -> (Result<()>, Option<Self>) {
        let has_output = matches!(settlement, Settlement::AckWith(_));
        let has_letter = settlement.rejects();
        let goes_on = matches!(settlement, Settlement::Extend(_));
        let result = self.outcome(self.queue.start(Call::Settle(self.key, settlement)).wait());
        if result.is_err() || goes_on {
            return (result, Some(self));
        }
        self.is_settled = true;
        if has_output {
            // The topics of atomic batches are all in this shard.
            self.queue.context.knowledge.see_forwarded_write([ShardKey::METADATA]);
        } else if has_letter {
            self.queue.see_writes_to(self.queue.settings.dead_letter.as_slice());
        }
        (result, None)
    }

    /// Applies `settlement` without waiting for the answer.
    pub(super) fn end(mut self, settlement: Settlement) {
        self.is_settled = true;
        self.submit(settlement);
    }

    fn submit(&self, settlement: Settlement) {
        let call = Call::Settle(self.key, settlement);
        if self.key.part.is_some() { self.queue.return_leased(call) } else { drop(self.queue.start(call)) }
    }

    /// Converts the broker's answer to a settlement of this delivery.
    fn outcome(&self, answer: Result<Answer>) -> Result<()> {
        if matches!(answer?, Answer::Expired) { Err(expired(&self.queue, &self.jobs)) } else { Ok(()) }
    }
}

impl Drop for RemoteDelivery {
    fn drop(&mut self) {
        if !self.is_settled {
            self.submit(Settlement::Drop { error: None });
        }
    }
}

fn expired(queue: &RemoteQueue, jobs: &JobsRef) -> Error {
    let job = jobs.last;
    let partition = TopicPartition { topic: queue.settings.topics[job.topic].clone(), partition: job.partition };
    Error::DeliveryExpired { queue: queue.name.clone(), partition, offset: jobs.offsets().start }
}

/// What a call that acks has to do next.
enum Step {
    /// Wait for this earlier ack, and try again.
    MakeRoom(Arc<Pending>),
    /// Wait for these answers, one for each job. Acks in the background have none.
    Await(Vec<Arc<Pending>>),
}

impl RemoteQueue {
    /// Acks `jobs`, which come from this handle, and returns the first error. Blocks. The acks are in the background only if
    /// they `may_defer`.
    pub(super) fn ack(&self, mut jobs: Vec<RemoteDelivery>, may_defer: bool) -> Result<()> {
        loop {
            match self.start_acks(&mut jobs, may_defer)? {
                Step::MakeRoom(earlier) => {
                    earlier.arrived.wait_without_spinning(Deadline::never(), || earlier.is_complete().then_some(()));
                }
                Step::Await(answers) => {
                    return jobs.iter().zip(answers).map(|(job, it)| job.outcome(it.wait())).fold(Ok(()), Result::and);
                }
            }
        }
    }

    /// Async form of [`ack`](Self::ack).
    pub(super) async fn ack_async(&self, mut jobs: Vec<RemoteDelivery>, may_defer: bool) -> Result<()> {
        let answers = loop {
            match self.start_acks(&mut jobs, may_defer)? {
                Step::MakeRoom(earlier) => earlier.arrived.until(|| earlier.is_complete().then_some(())).await,
                Step::Await(answers) => break answers,
            }
        };
        let mut result = Ok(());
        for (job, answer) in jobs.iter().zip(answers) {
            result = result.and(job.outcome(answer.until_answered().await));
        }
        result
    }

    /// # Errors
    /// The error of an earlier ack in the background. The new ones are not submitted then.
    fn start_acks(&self, jobs: &mut [RemoteDelivery], may_defer: bool) -> Result<Step> {
        let count: usize = jobs.iter().map(|delivery| delivery.jobs.count()).sum();
        let max = self.settings.unsynced_acks_max.filter(|max| count <= *max && may_defer);
        let Some(max) = max else { return Ok(Step::Await(self.submit_acks(jobs))) };

        let mut unsynced = self.unsynced_acks.lock();
        // An ack that has expired needs no report, because its job was cancelled. Those of a lost link go to the next owner.
        let mut result = Ok(());
        while let Some((answered, jobs)) =
            unsynced.acks.pop_front_if(|(ack, _)| ack.is_complete() && !self.link.is_lost())
        {
            unsynced.jobs -= jobs.count();
            result = result.and(answered.error().map_or(Ok(()), Err));
        }
        result?;
        if self.link.is_lost() {
            return Ok(Step::Await(self.submit_acks(jobs)));
        }
        if unsynced.jobs + count > max {
            return Ok(Step::MakeRoom(Arc::clone(&unsynced.acks[0].0)));
        }
        let answers = self.submit_acks(jobs);
        unsynced.acks.extend(answers.into_iter().zip(jobs.iter().map(|delivery| delivery.jobs)));
        unsynced.jobs += count;
        Ok(Step::Await(Vec::new()))
    }

    /// Submits the acks together, so that the link can send them in one request.
    fn submit_acks(&self, jobs: &mut [RemoteDelivery]) -> Vec<Arc<Pending>> {
        // If the call is cancelled, no drop must overtake its ack.
        jobs.iter_mut().for_each(|job| job.is_settled = true);
        let calls = Vec::from_iter(jobs.iter().map(|job| (Call::Settle(job.key, Settlement::Ack), Pending::new())));
        let answers = calls.iter().map(|(_, answer)| Arc::clone(answer)).collect();
        self.link.submit(calls);
        answers
    }

    /// Returns the jobs whose acks are in the background, and have not been confirmed.
    pub(super) fn unconfirmed_acks(&self) -> Vec<JobsRef> {
        self.unsynced_acks.lock().acks.iter().filter(|(answer, _)| !answer.is_done()).map(|(_, job)| *job).collect()
    }
}
