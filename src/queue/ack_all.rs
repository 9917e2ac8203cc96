//! Acks several jobs at once.

use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::queue::delivery::{Delivery, Origin, first_error};
use crate::queue::partition::state::{DeliveryId, frees_id};
use crate::queue::remote::handle::RemoteQueue;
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
        let (mut jobs, mut result) = (self.own_jobs(jobs)?, Ok(()));
        // On a node, the jobs can be from before and after a move of the queue.
        while let Some(first) = jobs.first() {
            let source = match (&self.backend, &first.origin) {
                (Backend::Local(shared), _) | (_, Origin::Local { shared, .. }) => Source::Local(Arc::clone(shared)),
                (_, Origin::Remote(origin)) => Source::Remote(Arc::clone(&origin.queue)),
            };
            let mut same = Vec::from_iter(jobs.extract_if(.., |job| source.has(job)));
            result = result.and(source.ack_all(&mut same));
        }
        result
    }

    /// Async version of [`ack_all`](Self::ack_all). If the future is cancelled, the acks may or may not be recorded.
    ///
    /// # Errors
    /// As [`ack_all`](Self::ack_all).
    pub async fn ack_all_async(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<()> {
        let (mut jobs, mut problem) = (self.own_jobs(jobs)?, None);
        match &self.backend {
            // The pool goes on with the acks if this future is cancelled.
            Backend::Local(shared) if jobs.iter().any(Delivery::has_duplicates_to_drop) => {
                let queue = self.clone();
                return shared.threads().if_task_has_waker().await.unblock(move || queue.ack_all(jobs)).await;
            }
            Backend::Routed(_) => {
                let queue = self.clone();
                return self.context().threads().unblock(move || queue.ack_all(jobs)).await;
            }
            Backend::Local(shared) => {
                let end = append_acks(shared, &mut jobs, |_, error| _ = problem.get_or_insert(error));
                drop(jobs);
                shared.wait_for_async(end).await?;
            }
            Backend::Remote(remote) => return first_error(remote.ack_async(&mut jobs).await),
        }
        problem.map_or(Ok(()), Err)
    }

    /// Collects `jobs`, and checks that they all come from this queue.
    fn own_jobs(&self, jobs: impl IntoIterator<Item = Delivery>) -> Result<Vec<Delivery>> {
        let is_own = |job: &Delivery| match &self.backend {
            Backend::Local(own) => {
                matches!(&job.origin, Origin::Local { shared, .. } if Arc::ptr_eq(&own.queue, &shared.queue))
            }
            Backend::Remote(own) => matches!(&job.origin, Origin::Remote(origin) if Arc::ptr_eq(own, &origin.queue)),
            Backend::Routed(_) => job.queue_name() == self.name() && std::ptr::eq(&**job.context(), self.context()),
        };
        let jobs = Vec::from_iter(jobs);
        if jobs.iter().all(is_own) {
            return Ok(jobs);
        }
        let limit = format!("every job must come from this queue, {:?}", self.name());
        Err(Error::InvalidConfig { setting: "jobs", value: "a job from another queue".into(), limit })
    }
}

/// The open queue or the session that has delivered some jobs.
enum Source {
    Local(Arc<Shared>),
    Remote(Arc<RemoteQueue>),
}

impl Source {
    fn has(&self, job: &Delivery) -> bool {
        match (self, &job.origin) {
            (Self::Local(own), Origin::Local { shared, .. }) => Arc::ptr_eq(&own.queue, &shared.queue),
            (Self::Remote(own), Origin::Remote(origin)) => Arc::ptr_eq(own, &origin.queue),
            _ => false,
        }
    }

    /// Acks `jobs`, and returns the first error. Blocks.
    fn ack_all(&self, jobs: &mut [Delivery]) -> Result<()> {
        let (mut deadline, mut failed) = (jobs.iter().find_map(Delivery::ack_deadline), Vec::new());
        match self {
            Self::Local(shared) => {
                if let Err(error) =
                    shared.wait_for(append_acks(shared, jobs, |index, error| failed.push((index, error))))
                {
                    failed = (0..jobs.len()).map(|index| (index, error.clone())).collect();
                }
            }
            Self::Remote(remote) => failed = remote.ack(jobs),
        }
        let again = failed.into_iter().map(|(index, error)| {
            jobs[index].ack_if_moved(error, deadline).inspect(|()| deadline = jobs[index].ack_deadline())
        });
        again.reduce(Result::and).unwrap_or(Ok(()))
    }
}

/// Writes the acks of `jobs`, which come from `shared`, to the queue's internal state topic without an fsync. Returns the
/// offset up to which the caller must fsync that topic. `fail` gets the index and the error of each job that is not acked.
pub(crate) fn append_acks(shared: &Shared, jobs: &mut [Delivery], mut fail: impl FnMut(usize, Error)) -> Offset {
    // One scan serves all jobs of a topic.
    let freeing = jobs.iter().filter(|job| frees_id(&job.taken.record));
    SortedMap::from_iter(freeing.map(|job| (&job.topic_partition().topic, job)))
        .into_values()
        .for_each(Delivery::drop_duplicates);
    let mut by_line = SortedMap::new();
    for (index, job) in jobs.iter_mut().enumerate() {
        let Origin::Local { line, .. } = &job.origin else { continue };
        by_line.entry(line.row).or_insert_with(|| (Arc::clone(line), Vec::new())).1.push((index, job));
    }
    let mut noted_to = 0;
    for (line, jobs) in by_line.into_values() {
        let answers: Vec<DeliveryId> = jobs.iter().map(|(_, job)| job.taken.id()).collect();
        match shared.ack_partition(&line, &answers) {
            Ok((end, expired)) => {
                noted_to = end.max(noted_to);
                // The expired deliveries are in the order of `answers`.
                let mut expired = expired.into_iter().peekable();
                for (index, job) in jobs {
                    job.set_settled();
                    let own = std::iter::from_fn(|| expired.next_if(|it| job.taken.id().includes(*it)));
                    if let Some(offset) = own.map(|it| it.offset).min() {
                        fail(index, line.expired(offset));
                    }
                }
            }
            Err(error) => jobs.into_iter().for_each(|(index, _)| fail(index, error.clone())),
        }
    }
    noted_to
}
