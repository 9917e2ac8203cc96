//! Lets a worker go on with the jobs that it got from an earlier owner of the queue, or in an earlier session.
//!
//! - RESUME-1: for [`TAKEOVER_GRACE`](crate::queue::partition::state::TAKEOVER_GRACE), a broker that opens a queue neither delivers
//!   nor fails the jobs that were running. Their workers ask to hold them again meanwhile.
//! - RESUME-2: a job is held again only if nobody has got it since. An ack counts until the job has died or was cancelled.

use std::sync::Arc;
use std::time::Duration;

use crate::common::config::Start;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::queue::delivery::Delivery;
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::{Job, Shared};
use crate::queue::suspects::Isolation;
use crate::ring::stop::StopHandle;

/// Names a job independently of the owner that has delivered it.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct JobRef {
    /// The index of the job's topic among those of the handle.
    pub(crate) topic: usize,
    /// A client of `Broker::connect` may not know this.
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
    /// The [checksum](crate::queue::store::job_record::JobRecord::checksum) of the record. A broker that was restored from a
    /// backup can have another one at that offset. The runs that a node takes from itself have none.
    pub(crate) checksum: Option<u32>,
}

/// A worker's request about a job. It is encoded with postcard, so variants may only be added at the end.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum Resumption {
    /// Continues the delivery with the number `delivery`, for the time `lock`.
    Hold {
        job: JobRef,
        delivery: u32,
        lock: Duration,
    },
    Ack(JobRef),
}

impl Resumption {
    pub(crate) fn job(&self) -> &JobRef {
        let (Self::Hold { job, .. } | Self::Ack(job)) = self;
        job
    }
}

/// The result of a [`Resumption`]. `D` stands for a delivery.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum Resumed<D> {
    Held(D),
    Acked,
    /// The job has ended in another way, or another worker has got it.
    Gone,
}

impl<D> Resumed<D> {
    pub(crate) fn map<E>(self, convert: impl FnOnce(D) -> E) -> Resumed<E> {
        match self {
            Self::Held(delivery) => Resumed::Held(convert(delivery)),
            Self::Acked => Resumed::Acked,
            Self::Gone => Resumed::Gone,
        }
    }
}

impl Shared {
    /// Runs the requests of the process that has the turn `isolation`. Each comes with the signal for a cancellation of its job.
    /// Blocks until the acks are durable.
    ///
    /// # Errors
    /// Any error from reading or finishing a job to ack. A job that cannot be held because of an error is `Gone`.
    pub(crate) fn resume(
        self: &Arc<Self>,
        isolation: &Isolation,
        requests: &[(Resumption, StopHandle)],
    ) -> Result<Vec<Resumed<Delivery>>> {
        self.follow_topics()?;
        let partitions = self.partitions();
        let mut ends = SortedMap::new();
        let mut find = |job: &JobRef| -> Result<Option<&Arc<QueuePartition>>> {
            let Some(partition) = partitions.iter().find(|partition| self.is_in(job, partition)) else {
                return Ok(None);
            };
            if ends.get(&partition.row).is_none_or(|end| job.offset >= *end) {
                partition.topic().catch_up_for(job.partition, Start::Offset(job.offset.saturating_add(1)))?;
                ends.insert(partition.row, partition.catch_up()?);
                self.queue.drop_duplicates(partition);
            }
            Ok(ends.get(&partition.row).filter(|end| job.offset < **end).map(|_| partition))
        };
        // The acks come first, so that an error leaves no job held.
        let mut results = Vec::from_iter(requests.iter().map(|_| Resumed::Gone));
        for (result, (request, _)) in results.iter_mut().zip(requests) {
            if let Resumption::Ack(job) = request
                && let Some(partition) = find(job)?
                && self.ack_moved(partition, job)?
            {
                *result = Resumed::Acked;
            }
        }
        if requests.iter().any(|(request, _)| matches!(request, Resumption::Ack(_))) {
            self.wait_for(self.queue.table.changelog().end())?;
        }
        for (result, (request, signal)) in results.iter_mut().zip(requests) {
            if let Resumption::Hold { job, delivery, lock } = request
                && let Ok(Some(partition)) = find(job)
                && let Ok(Some(taken)) = partition.hold_again(job.offset, job.checksum, *delivery, *lock, signal)
            {
                isolation.adopt(partition, &taken);
                *result = Resumed::Held(Delivery::new(self, Job { partition: Arc::clone(partition), taken }));
            }
        }
        // Waiting takes do not know of the new timeouts.
        self.queue.changed.notify_all();
        self.set_timer();
        Ok(results)
    }

    fn is_in(&self, job: &JobRef, partition: &QueuePartition) -> bool {
        let name = partition.name();
        name.partition == job.partition
            && self.settings.topics.get(job.topic) == Some(&name.topic)
            && job.topic_id.is_none_or(|id| id == partition.topic().id())
    }

    /// Acks `job` without an fsync, whoever holds it now. Returns `false` if it has died or was cancelled.
    fn ack_moved(&self, partition: &QueuePartition, job: &JobRef) -> Result<bool> {
        if partition.ack_moved(job.offset, job.checksum)? {
            self.queue.counters.acked.add(1);
            self.queue.counters.revocations.add(1);
            self.queue.backlog.shrunk.notify(1);
            partition.commit(&self.queue.membership, CommitPolicy::AfterEnoughProgress);
            self.schedule_commit(partition);
        }
        Ok(partition.may_have_succeeded(job.offset))
    }
}
