//! The first step of every operation that finds or changes jobs: reading the jobs that were sent before it.
//!
//! A queue learns a job's ID when it reads the record, which may be long after the send was acknowledged. An operation
//! that takes an ID before that would turn the job into a duplicate. One that frees an ID would let a duplicate run. So
//! handles, sessions and commands reach jobs only through [`CaughtUp`].

use std::cell::OnceCell;
use std::ops::Deref;
use std::sync::Arc;

use crate::broker::auth::caller::Caller;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::queue::job_info::JobKey;
use crate::queue::open_queue::OpenQueue;
use crate::queue::partition::dead_letter::DeadLetters;
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::job_ids::{Claim, JobId, JobIds};
use crate::queue::store::stored_state::RowId;

/// The partitions and dead-letter topics of a queue that `caller` has been authorized to steer.
pub(crate) struct Control<'a> {
    pub(crate) queue: &'a OpenQueue,
    pub(crate) partitions: &'a [Arc<QueuePartition>],
    pub(crate) dead_letters: Vec<Arc<DeadLetters>>,
    /// The identity whose quota a redrive uses.
    pub(crate) caller: &'a Caller,
}

/// A [`Control`] that has caught up with its partitions. One that cannot be read fails only the steps that depend on it.
pub(super) struct CaughtUp<'a> {
    control: &'a Control<'a>,
    progress: SortedMap<RowId, Progress>,
}

#[derive(Default)]
struct Progress {
    /// The offset after the records that were sent before the operation.
    end: OnceCell<Result<Offset>>,
    /// The IDs of those of them that the queue could not accept yet.
    pending: OnceCell<Result<JobIds>>,
}

impl Control<'_> {
    /// Catches up with the partitions that can have the job `key`, or with all. Blocks.
    pub(super) fn catch_up(&self, key: Option<&JobKey>) -> CaughtUp<'_> {
        let progress =
            self.partitions.iter().map(|queue_partition| (queue_partition.row, Progress::default())).collect();
        let caught_up = CaughtUp { control: self, progress };
        let is_meant = |queue_partition: &&Arc<QueuePartition>| match key {
            Some(JobKey::Position { topic, partition, .. }) => {
                let name = queue_partition.name();
                name.partition == *partition && topic.as_deref().is_none_or(|topic| topic == name.topic.as_str())
            }
            Some(JobKey::Id(_)) | None => true,
        };
        // Each failure can take a timeout, so after the first, a partition is read only if a step needs it.
        let _ = self
            .partitions
            .iter()
            .filter(is_meant)
            .try_for_each(|queue_partition| caught_up.end_of(queue_partition).map(drop));
        self.queue.store_deaths();
        caught_up
    }
}

impl CaughtUp<'_> {
    /// Returns the offset after the records that were sent to `partition` before the operation.
    ///
    /// # Errors
    /// The error of catching up with `partition`.
    pub(super) fn end_of(&self, partition: &QueuePartition) -> Result<Offset> {
        self.progress_of(partition).end.get_or_init(|| partition.catch_up()).clone()
    }

    /// Returns the partitions that share their IDs with `partition`, including itself.
    pub(super) fn topic_of(&self, partition: &QueuePartition) -> impl Iterator<Item = &QueuePartition> {
        let topic = partition.topic().id();
        self.partitions.iter().map(|other| &**other).filter(move |other| other.topic().id() == topic)
    }

    /// Returns the claims to the `id` of the job at `offset` by other jobs that the queue could not accept yet. They are
    /// behind an open transaction, or the queue's state has no room for them.
    ///
    /// # Errors
    /// Any error from reading a partition of the topic. It is then unknown whether the ID is free.
    pub(super) fn pending_rivals(
        &self,
        partition: &QueuePartition,
        offset: Offset,
        id: Option<&[u8]>,
    ) -> Result<Vec<Claim>> {
        let Some(id) = id else { return Ok(Vec::new()) };
        let hash = JobId::new(partition.topic().id(), id, Timestamp(0), Timestamp(0)).hash;
        let mut rivals = Vec::new();
        for other in self.topic_of(partition) {
            let pending = self.progress_of(other).pending.get_or_init(|| other.pending_ids(self.end_of(other)?));
            let claims = pending.as_ref().map_err(Clone::clone)?.with_hash(hash).map(|(_, claim)| claim);
            rivals.extend(claims.filter(|claim| other.row != partition.row || claim.offset != Some(offset)));
        }
        Ok(rivals)
    }

    fn progress_of(&self, partition: &QueuePartition) -> &Progress {
        self.progress.get(&partition.row).expect("an operation uses only its own partitions")
    }
}

impl<'a> Deref for CaughtUp<'a> {
    type Target = Control<'a>;

    fn deref(&self) -> &Control<'a> {
        self.control
    }
}
