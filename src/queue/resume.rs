//! Lets a worker go on with the jobs that it got from an earlier owner of the queue, or in an earlier session.
//!
//! - RESUME-1: for [`TAKEOVER_GRACE`](crate::queue::partition::parking::TAKEOVER_GRACE), a broker that opens a queue neither delivers
//!   nor fails the jobs that were running. Their workers ask to hold them again meanwhile.
//!   A channel's values are delivered again at once, because later ones would overtake them.
//! - RESUME-2: a job is held again only if nobody has got it since. An ack counts until the job has died or was cancelled.
//! - RESUME-3: a delivery that its worker has never seen does not count, once that worker has named the take that it has missed.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::common::config::Start;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::queue::delivery::{Delivery, WHILE_HELD};
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::state::{QueuePartition, Taken};
use crate::queue::shared::{Job, Shared};
use crate::queue::store::offers::{Offer, TakeId};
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
    /// backup can have another one at that offset.
    pub(crate) checksum: Option<u32>,
}

/// Names the jobs of a delivery: a single one, or a part of a lease.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct JobsRef {
    /// The single job, or the last of the whole lease. A log loses records only from its end, so if it still has that record, the
    /// earlier ones are the same too.
    pub(crate) last: JobRef,
    /// The first offset of the part, and the one after it.
    pub(crate) part: Option<(Offset, Offset)>,
}

impl JobsRef {
    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.part.map_or(self.last.offset..self.last.offset.saturating_add(1), |(start, end)| start..end)
    }

    pub(crate) fn count(&self) -> usize {
        self.offsets().count()
    }

    /// Returns those of the jobs that are at `offsets`.
    pub(crate) fn at(self, offsets: &Range<Offset>) -> Self {
        Self { part: self.part.map(|_| (offsets.start, offsets.end)), ..self }
    }

    pub(crate) fn hold(self, delivery: u32, lock: Duration) -> Resumption {
        match self.part {
            Some(_) => Resumption::HoldLease { jobs: self, delivery },
            None => Resumption::Hold { job: self.last, delivery, lock },
        }
    }

    pub(crate) fn ack(self) -> Resumption {
        if self.part.is_some() { Resumption::AckLease(self) } else { Resumption::Ack(self.last) }
    }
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
    HoldLease {
        jobs: JobsRef,
        delivery: u32,
    },
    AckLease(JobsRef),
}

impl Resumption {
    pub(crate) fn jobs(&self) -> JobsRef {
        match *self {
            Self::Hold { job, .. } | Self::Ack(job) => JobsRef { last: job, part: None },
            Self::HoldLease { jobs, .. } | Self::AckLease(jobs) => jobs,
        }
    }

    fn is_ack(&self) -> bool {
        matches!(self, Self::Ack(_) | Self::AckLease(_))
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
        // These jobs keep their IDs, so the duplicates that are read below are dropped.
        for JobsRef { last: job, .. } in requests.iter().map(|(request, _)| request.jobs()) {
            let partition = partitions.iter().find(|partition| self.is_in(&job, partition));
            partition.into_iter().for_each(|partition| partition.table.note_running(partition.row, job.offset));
        }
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
            if request.is_ack()
                && let Some(partition) = find(&request.jobs().last)?
                && self.ack_moved(partition, request.jobs())?
            {
                *result = Resumed::Acked;
            }
        }
        if requests.iter().any(|(request, _)| request.is_ack()) {
            self.wait_for(self.queue.table.changelog().end())?;
        }
        for (result, (request, signal)) in results.iter_mut().zip(requests) {
            if !request.is_ack()
                && let Ok(Some(partition)) = find(&request.jobs().last)
                && let Ok(Some(taken)) = hold_again(partition, request, signal)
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

    /// Takes back the deliveries of `take`, whose answer has not reached its worker (RESUME-3). Blocks.
    ///
    /// # Errors
    /// Any error from reading one of the jobs, or from appending to the state topic.
    pub(crate) fn undo_take(self: &Arc<Self>, take: TakeId) -> Result<()> {
        self.follow_topics()?;
        for partition in self.partitions().iter().filter(|_| !seeded_bug!("queue_counts_a_missed_take")) {
            let offers =
                partition.read_row(|row| Vec::from_iter(row.offers.iter().filter(|(_, offer)| offer.take == take)));
            let Some(&(last, _)) = offers.last() else { continue };
            partition.topic().catch_up_for(partition.name().partition, Start::Offset(last + 1))?;
            partition.catch_up()?;
            for (offset, Offer { delivery, .. }) in offers {
                partition.table.note_running(partition.row, offset);
                if let Some(taken) = partition.hold_again(offset, None, delivery, WHILE_HELD, &StopHandle::new())? {
                    Delivery::new(self, Job { partition: Arc::clone(partition), taken }).give_back();
                }
            }
        }
        Ok(())
    }

    fn is_in(&self, job: &JobRef, partition: &QueuePartition) -> bool {
        let name = partition.name();
        name.partition == job.partition
            && self.settings.topics.get(job.topic) == Some(&name.topic)
            && job.topic_id.is_none_or(|id| id == partition.topic().id())
    }

    /// Acks `jobs` without an fsync, whoever holds them now. Returns `false` if one has died or was cancelled.
    fn ack_moved(&self, partition: &QueuePartition, jobs: JobsRef) -> Result<bool> {
        let acked = match jobs.part {
            None => usize::from(partition.ack_moved(jobs.last.offset, jobs.last.checksum)?),
            Some(_) if is_same_lease(partition, jobs)? => partition.ack_moved_lease(jobs.offsets())?,
            Some(_) => return Ok(false),
        };
        if acked > 0 {
            self.queue.counters.acked.add(acked as u64);
            self.queue.counters.revocations.add(1);
            self.queue.backlog.note_acks(acked as u64);
            partition.commit(&self.queue.membership, CommitPolicy::AfterEnoughProgress);
            self.schedule_commit(partition);
        }
        Ok(partition.has_succeeded(&jobs.offsets()))
    }
}

/// Returns whether `jobs` are a valid part of a lease, and `partition` has the records that it had.
fn is_same_lease(partition: &QueuePartition, jobs: JobsRef) -> Result<bool> {
    let offsets = jobs.offsets();
    let is_valid = !offsets.is_empty() && offsets.end - 1 <= jobs.last.offset;
    Ok(is_valid && partition.has_record(jobs.last.offset, jobs.last.checksum)?)
}

fn hold_again(partition: &QueuePartition, request: &Resumption, signal: &StopHandle) -> Result<Option<Taken>> {
    match *request {
        Resumption::Hold { job, delivery, lock } => {
            partition.hold_again(job.offset, job.checksum, delivery, lock, signal)
        }
        Resumption::HoldLease { jobs, delivery } if is_same_lease(partition, jobs)? => {
            partition.lease_again(jobs.offsets(), delivery, signal)
        }
        _ => Ok(None),
    }
}
