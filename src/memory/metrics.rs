//! Metrics of memory topics.

use std::time::Duration;

use crate::memory::channel::Channel;

/// A snapshot of the metrics of a memory topic. Totals count from its creation.
///
/// Collecting them adds no cost to sending or receiving: they are computed from positions, or updated on slow paths
/// only.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Metrics {
    /// Total number of values sent.
    pub sent: u64,
    /// Number of values that the slowest consumer group has not read. If there is no group, this is the number of
    /// retained values that a new group could read.
    pub depth: u64,
    /// Total time that producers have waited because the topic was full.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub blocked: Duration,
    /// Current number of producers.
    pub producers: usize,
    /// Metrics of each current group, in no particular order. A standalone consumer appears as a group without a name.
    pub groups: Vec<GroupMetrics>,
}

/// A snapshot of the metrics of one group of a memory topic.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupMetrics {
    /// The group's name, or `None` for a standalone consumer.
    pub name: Option<String>,
    /// Current number of consumers in the group.
    pub members: usize,
    /// Number of values that no consumer in the group has read, including prefetched ones.
    pub lag: u64,
    /// Total number of values that were dropped before the group read them.
    pub dropped: u64,
    /// Whether the group misses values instead of blocking producers when the topic is full.
    pub is_lossy: bool,
}

impl<T> Channel<T> {
    pub(super) fn metrics(&self) -> Metrics {
        let groups = self.ring.group_states().into_iter().map(|state| GroupMetrics {
            name: state.name.as_deref().map(str::to_owned),
            members: state.members,
            lag: state.lag,
            dropped: state.dropped,
            is_lossy: state.is_lossy,
        });
        Metrics {
            sent: self.ring.sent(),
            depth: self.ring.depth(),
            blocked: self.ring.blocked(),
            producers: self.ring.writer_count(),
            groups: groups.collect(),
        }
    }
}
