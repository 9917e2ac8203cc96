//! What a queue does for the values that a channel has in memory.

use std::ops::Range;
use std::sync::Arc;

use crate::common::types::{Offset, TopicId};
use crate::queue::delivery::Delivery;
use crate::queue::lease::Lease;
use crate::queue::partition::reader::Reach;
use crate::queue::partition::state::{Blocking, QueuePartition};
use crate::queue::shared::{Job, Shared};
use crate::ring::stop::StopHandle;

/// Keeps all takes from a channel's partition, while values are appended that a receiver already holds.
pub(crate) struct Withheld {
    queue: Arc<Shared>,
    partition: Arc<QueuePartition>,
}

impl Withheld {
    pub(crate) fn new(queue: Arc<Shared>, topic: TopicId) -> Option<Self> {
        let is_own =
            |partition: &&Arc<QueuePartition>| partition.topic().id() == topic && partition.name().partition == 0;
        let partition = Arc::clone(queue.partitions().iter().find(is_own)?);
        partition.jobs.lock().is_withheld = true;
        Some(Self { queue, partition })
    }

    /// Leases the values at `offsets`. Returns `None` if they cannot be read into the window.
    pub(crate) fn lease(&self, offsets: Range<Offset>) -> Option<Lease> {
        let Self { queue, partition } = self;
        let has_read = || {
            let jobs = partition.jobs.lock();
            jobs.state.next() >= offsets.end || jobs.room() == 0
        };
        while !has_read()
            && partition.read_more(usize::MAX, Blocking::Allowed, Reach::Following, queue.visibility()).ok()?
        {}
        let taken = partition.lease_loaded(offsets, 1, &StopHandle::new()).ok()??;
        queue.queue.counters.delivered.add(taken.count as u64);
        Some(Delivery::new(queue, Job { partition: Arc::clone(partition), taken }).into_lease().0)
    }
}

impl Drop for Withheld {
    fn drop(&mut self) {
        self.partition.jobs.lock().is_withheld = false;
        self.partition.changed.notify_all();
    }
}

impl Shared {
    pub(crate) fn is_paused(&self) -> bool {
        self.partitions().iter().any(|partition| partition.jobs.lock().is_paused)
    }

    /// Returns whether the queue is not paused, and its log has no value that could be delivered now or after another is acked.
    pub(crate) fn is_drained(&self) -> bool {
        self.partitions().iter().all(|partition| {
            let (jobs, _) = partition.lock_and_tick();
            let schedule = &jobs.parking.schedule;
            let ready = jobs.state.ready_len() + schedule.ready_len() + schedule.loading_len();
            ready == 0 && jobs.state.next() >= partition.log().end() && !jobs.is_paused
        })
    }
}
