//! Admin requests to the group coordinator, which may be on this node or another, and their responses.

use std::time::Duration;

use crate::broker::group::offsets::Commit;
use crate::broker::group::state_machine::{GroupDescription, GroupState};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicIdPartition;
use crate::log::isolation::AbortResult;

rpc_messages!(
    /// An admin request to the group coordinator. Every request is idempotent.
    #[derive(Clone, Debug)]
    pub(crate) enum GroupAdminRequest {
        /// Lists all groups.
        List,
        /// Describes the members of the named group.
        Describe(String),
        /// Deletes the group's committed offsets in `places`, or in all partitions if that is `None`.
        DeleteOffsets { group: String, places: Option<Vec<TopicIdPartition>> },
        /// Overwrites the group's committed offsets, and stores `metadata` with each.
        Set { group: String, commits: Vec<Commit>, metadata: String },
        /// Aborts the transaction that a producer has open in a partition. The first release lacks this request.
        #[cfg_attr(not(feature = "client"), allow(dead_code))]
        AbortTransaction { place: TopicIdPartition, producer_id: i64, epoch: i16 },
    }

    /// The coordinator's response to an admin request.
    #[derive(Clone, Debug)]
    pub(crate) enum GroupAdminResponse {
        /// The state and member count of each group, by name.
        Listed(SortedMap<String, (GroupState, usize)>),
        Described {
            live: Option<GroupDescription>,
            /// The coordinator's current uptime. The members' last poll times are uptimes on the same clock.
            now: Duration,
            /// Whether the group is reserved for exclusive use by one reader, such as a work queue.
            is_reserved: bool,
        },
        /// The number of committed offsets that were deleted.
        OffsetsDeleted(usize),
        Set,
        #[cfg_attr(not(feature = "client"), allow(dead_code))]
        AbortTransaction(AbortResult),
    }
);

impl GroupAdminRequest {
    /// Returns the name of the group that the request is for, or an empty string if there is none.
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::List | Self::AbortTransaction { .. } => "",
            Self::Describe(group) | Self::DeleteOffsets { group, .. } | Self::Set { group, .. } => group,
        }
    }
}
