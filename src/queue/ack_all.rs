//! Acks several jobs at once.

use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::queue::delivery::{Delivery, HeldElsewhere, Origin};
use crate::queue::partition::state::{DeliveryId, frees_id};
use crate::queue::shared::Shared;
use crate::queue::{Backend, Queue};

impl Queue {
    /// Acks several jobs, and blocks once until all acks are as durable as the queue's
    /// [`ack_durability`](crate::QueueBuilder::ack_durability) requires.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] for the first job that has timed out and gone to another worker; the other jobs are still acked. Write errors as
    /// for [`Delivery::ack`]; jobs whose ack was not written are redelivered. [`Error::InvalidConfig`] if any job
    /// belongs to another queue; then no job is acked.
    pub fn ack_all(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<()> {
        let mut jobs = self.own_jobs(jobs)?;
        let mut problem = None;
        let Backend::Local(shared) = &self.backend else {
            return first_elsewhere(&jobs).map_or(Ok(()), |held| held.ack_all(jobs));
        };
        if !jobs.is_empty() {
            shared.wait_for(append_acks(shared, &mut jobs, |_, error| _ = problem.get_or_insert(error)))?;
        }
        problem.map_or(Ok(()), Err)
    }

    /// Async version of [`ack_all`](Self::ack_all). If the future is cancelled, the acks may or may not be recorded.
    ///
    /// # Errors
    /// As [`ack_all`](Self::ack_all).
    pub async fn ack_all_async(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<()> {
        let mut jobs = self.own_jobs(jobs)?;
        let mut problem = None;
        let Backend::Local(shared) = &self.backend else {
            let Some(held) = first_elsewhere(&jobs) else { return Ok(()) };
            return held.ack_all_async(jobs).await;
        };
        // The pool goes on with the acks if this future is cancelled.
        if jobs.iter().any(Delivery::has_duplicates_to_drop) {
            let queue = self.clone();
            return shared.threads().if_task_has_waker().await.unblock(move || queue.ack_all(jobs)).await;
        }
        let end = append_acks(shared, &mut jobs, |_, error| _ = problem.get_or_insert(error));
        drop(jobs);
        shared.wait_for_async(end).await?;
        problem.map_or(Ok(()), Err)
    }

    /// Collects `jobs`, and checks that they all come from this queue.
    fn own_jobs(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<Vec<Delivery>> {
        let is_own = |job: &Delivery| match &self.backend {
            Backend::Local(own) => {
                matches!(&job.origin, Origin::Local { shared, .. } if Arc::ptr_eq(&own.queue, &shared.queue))
            }
            Backend::Elsewhere(_) => job.queue_name() == self.name() && std::ptr::eq(&**job.context(), self.context()),
        };
        let jobs = Vec::from_iter(jobs);
        if jobs.iter().all(is_own) {
            return Ok(jobs);
        }
        let limit = format!("every job must come from this queue, {:?}", self.name());
        Err(Error::InvalidConfig { setting: "jobs", value: "a job from another queue".into(), limit })
    }
}

fn first_elsewhere(jobs: &[Delivery]) -> Option<Arc<dyn HeldElsewhere>> {
    jobs.first()?.elsewhere().cloned()
}

/// Writes the acks of `jobs`, which come from `shared`, to the queue's internal state topic without an fsync. Returns the
/// offset up to which the caller must fsync that topic. `fail` gets the index and the error of each job that is not acked.
pub(crate) fn append_acks(shared: &Shared, jobs: &mut [Delivery], mut fail: impl FnMut(usize, Error)) -> Offset {
    // One scan serves all jobs of a topic.
    let freeing = jobs.iter().filter(|job| frees_id(&job.taken.record));
    SortedMap::from_iter(freeing.map(|job| (&job.topic_partition().topic, job)))
        .into_values()
        .for_each(Delivery::drop_duplicates);
    let mut by_partition = SortedMap::new();
    for (index, job) in jobs.iter_mut().enumerate() {
        let Origin::Local { partition, .. } = &job.origin else { continue };
        by_partition.entry(partition.row).or_insert_with(|| (Arc::clone(partition), Vec::new())).1.push((index, job));
    }
    let mut noted_to = 0;
    for (partition, jobs) in by_partition.into_values() {
        let answers: Vec<DeliveryId> = jobs.iter().map(|(_, job)| job.taken.id()).collect();
        match shared.ack_partition(&partition, &answers) {
            Ok((end, expired)) => {
                noted_to = end.max(noted_to);
                // The expired deliveries are in the order of `answers`.
                let mut expired = expired.into_iter().peekable();
                for (index, job) in jobs {
                    job.set_settled();
                    let own = std::iter::from_fn(|| expired.next_if(|it| job.taken.id().includes(*it)));
                    if let Some(offset) = own.map(|it| it.offset).min() {
                        fail(index, partition.expired(offset));
                    }
                }
            }
            Err(error) => jobs.into_iter().for_each(|(index, _)| fail(index, error.clone())),
        }
    }
    noted_to
}
