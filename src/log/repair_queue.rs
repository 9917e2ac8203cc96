//! The queue of replica segments in which a read found corruption and that await repair.

use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// A segment in which a reader found corruption. The current file may be intact, because the reader may have used an
/// older file that has since been replaced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RepairCandidate {
    pub(crate) partition_key: (TopicId, PartitionId),
    /// The segment's base offset, or 0 if records are missing before the first segment.
    pub(crate) base: Offset,
}

/// The status of a segment's repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairStatus {
    /// The repair is pending, and readers wait for it.
    Awaited,
    /// The repair has taken too long, so readers get a corruption error. The node keeps retrying.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    Overdue,
}

/// The queue of segments, from all logs of a broker, in which readers found corruption and which await repair.
#[derive(Debug)]
pub(crate) struct RepairQueue {
    /// The repair status of each reported segment. No other lock is taken while this one is held.
    all: Mutex<SortedMap<RepairCandidate, RepairStatus>>,
    changed: Notify,
}

impl RepairQueue {
    pub(crate) fn new() -> Self {
        Self { all: Mutex::default(), changed: Notify::new() }
    }

    /// Adds a segment to the queue unless it is already there, and returns its repair status.
    pub(crate) fn report(&self, candidate: RepairCandidate) -> RepairStatus {
        let outlook = *self.all.lock().entry(candidate).or_insert(RepairStatus::Awaited);
        self.changed.notify_all();
        outlook
    }

    /// Returns whether readers should wait for the segment's repair.
    pub(crate) fn is_awaited(&self, candidate: RepairCandidate) -> bool {
        self.all.lock().get(&candidate) == Some(&RepairStatus::Awaited)
    }

    /// Returns the partitions that have a segment whose repair is overdue.
    #[cfg(feature = "network")]
    pub(crate) fn overdue(&self) -> Vec<(TopicId, PartitionId)> {
        let all = self.all.lock();
        all.iter()
            .filter(|(_, outlook)| **outlook == RepairStatus::Overdue)
            .map(|(candidate, _)| candidate.partition_key)
            .collect()
    }

    /// Blocks until the segment's repair finishes or becomes overdue. Returns `false` if `deadline` passes first.
    pub(crate) fn wait(&self, candidate: RepairCandidate, deadline: Deadline) -> bool {
        blocking(|| self.changed.wait(deadline, || (!self.is_awaited(candidate)).then_some(()))).is_some()
    }

    /// Waits until at least one segment is queued for repair, and returns all queued segments.
    #[cfg(feature = "network")]
    pub(crate) async fn until_any(&self) -> Vec<RepairCandidate> {
        let all = || self.all.lock().keys().copied().collect::<Vec<_>>();
        self.changed.until(|| Some(all()).filter(|all| !all.is_empty())).await
    }

    /// Marks the segment's repair as overdue, so that readers stop waiting for it.
    #[cfg(feature = "network")]
    pub(crate) fn set_overdue(&self, candidate: RepairCandidate) {
        self.all.lock().insert(candidate, RepairStatus::Overdue);
        self.changed.notify_all();
    }

    /// Removes a segment that is now intact or deleted from the queue, and wakes its readers.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn clear(&self, candidate: RepairCandidate) {
        self.all.lock().remove(&candidate);
        self.changed.notify_all();
    }
}
