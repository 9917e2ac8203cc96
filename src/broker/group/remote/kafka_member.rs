//! The settings and heartbeat results of a member that reaches its coordinator over the Kafka protocol.

use std::time::Duration;

use crate::common::config::Assignor;
use crate::common::sorted::SortedMap;
use crate::common::types::TopicPartition;

/// The settings with which a `Consumer` joins its group, in either protocol.
#[derive(Clone, Debug)]
pub(crate) struct MemberSettings {
    pub(crate) instance: Option<String>,
    pub(crate) assignor: Assignor,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
    /// The partition counts of the member's topics when it subscribed.
    pub(crate) partition_counts: SortedMap<String, usize>,
}

/// The result of a heartbeat, in either protocol.
#[derive(Debug)]
pub(crate) enum Beat {
    Unchanged,
    /// The member's new assignment. It can commit in its other partitions for as long as it reports them as in use.
    Assigned(Vec<TopicPartition>),
    /// The member has no partitions, and needs another request to join.
    Joining,
    /// The coordinator has removed the member, and others may own its partitions already.
    Lost,
}
