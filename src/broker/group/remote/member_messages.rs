//! The RPC messages between a consumer and the group coordinator of a cluster.
#![cfg_attr(not(feature = "client"), allow(dead_code, reason = "only a client or a node has a coordinator elsewhere"))]

use crate::broker::group::offsets::Commit;
use crate::broker::group::state_machine::{MOVED, reason};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition, TopicName, TopicPartition};

rpc_messages!(
    /// The way in which a consumer joins a group.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) enum JoinKind {
        First,
        /// A rejoin after an eviction. It fails if an active member now has the same `group.instance.id`.
        Rejoin,
        /// A reservation of the group for exclusive use, as by a work queue.
        Exclusive,
    }

    /// An operation that a member asks the coordinator to apply.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) enum MemberOp {
        Subscribe(SortedSet<TopicId>),
        Release(Vec<TopicIdPartition>),
        /// Records the offset at which the group starts consuming a partition that has no committed offset.
        Begin(TopicIdPartition, Offset),
        /// Commits offsets, and stores the string as each commit's metadata.
        Commit(Vec<Commit>, String),
        /// Commits offsets and appends record batches atomically: either both happen or neither does.
        CommitWith(Vec<Commit>, Vec<PartitionBatch>),
        /// Says that the offsets of the member's `Begin` operations are for `Start::Latest`.
        StartAtLatest,
    }

    /// A member's heartbeat request. Requests and responses can be lost, so each request repeats all unacknowledged
    /// operations.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct HeartbeatRequest {
        /// Sequence number of the last response that the member received.
        pub(crate) last_response: u64,
        /// The sequence number of the first member operation in this request. The other operations follow
        /// consecutively.
        pub(crate) first: u64,
        pub(crate) operations: Vec<MemberOp>,
        /// Whether the consumer has polled since the previous request, or is waiting for records.
        pub(crate) is_alive: bool,
    }

    /// The coordinator's response to a heartbeat request.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct HeartbeatResponse {
        /// The sequence number of this heartbeat response. It increases with each response in the session.
        pub(crate) number: u64,
        /// The sequence number of the member's first operation (commit, release and so on) that the coordinator has not
        /// applied yet.
        pub(crate) done: u64,
        pub(crate) generation: u32,
        pub(crate) assigned: Vec<Granted>,
        pub(crate) revoke: Vec<TopicIdPartition>,
        /// The results of the member's offset commits, by the sequence number of the commit operation.
        pub(crate) commits: Vec<(u64, Result<(), CoordinatorError>)>,
    }

    /// A partition newly assigned to a member, with the offsets needed to start consuming it.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct Granted {
        pub(crate) place: TopicIdPartition,
        /// The group's committed offset.
        pub(crate) committed: Option<Offset>,
        /// The offset at which the group first started consuming the partition. Used if there is no committed offset.
        pub(crate) start_offset: Option<Offset>,
        /// The metadata stored with the committed offset.
        pub(crate) metadata: String,
    }

    /// An error from the group coordinator, in the form sent between nodes.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) enum CoordinatorError {
        /// The node is not the coordinator, or no longer is. The client should find the current one.
        NotCoordinator,
        Evicted {
            reason: String,
            may_rejoin: bool,
        },
        Revoked {
            topic: String,
            partition: PartitionId,
        },
        InUse,
        Inconsistent {
            reason: String,
        },
        Other(String),
        /// The request needs an empty group, but the group has this many members.
        NotEmpty(usize),
    }
);

impl From<Error> for CoordinatorError {
    fn from(error: Error) -> Self {
        match error {
            // A coordinator that lags or is closing cannot load or write its state. The sender should try again.
            Error::NotCoordinator { .. } | Error::Timeout { .. } | Error::Closed { .. } => Self::NotCoordinator,
            Error::Evicted { reason, may_rejoin, .. } => Self::Evicted { reason: reason.into(), may_rejoin },
            Error::Revoked { partition, .. } => {
                Self::Revoked { topic: partition.topic.to_string(), partition: partition.partition }
            }
            Error::GroupInUse { .. } => Self::InUse,
            Error::InconsistentGroup { reason, .. } => Self::Inconsistent { reason },
            Error::GroupNotEmpty { members, .. } => Self::NotEmpty(members),
            error => Self::Other(error.to_string()),
        }
    }
}

impl CoordinatorError {
    /// Converts the coordinator's error into the [`Error`] that a local consumer of `group` gets.
    pub(crate) fn into_error(self, group: &str) -> Error {
        let group = group.to_owned();
        match self {
            Self::NotCoordinator => Error::Evicted { group, reason: MOVED, may_rejoin: true },
            Self::Evicted { reason: words, may_rejoin } => Error::Evicted { group, reason: reason(&words), may_rejoin },
            Self::Revoked { topic, partition } => match TopicName::new(&topic) {
                Ok(topic) => Error::Revoked { group, partition: TopicPartition { topic, partition } },
                Err(error) => error.into(),
            },
            Self::InUse => Error::GroupInUse { group },
            Self::Inconsistent { reason } => Error::InconsistentGroup { group, reason },
            Self::Other(what) => Error::Unsupported { what },
            Self::NotEmpty(members) => Error::GroupNotEmpty { group, members },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn lagging_or_closing_coordinator_asks_for_a_retry() {
        let timeout = Error::Timeout { what: "loading the offsets", after: Duration::from_secs(1), way_out: "retry" };
        for error in [timeout, Error::Closed { what: "the broker" }] {
            assert_eq!(CoordinatorError::from(error), CoordinatorError::NotCoordinator);
        }
    }
}
