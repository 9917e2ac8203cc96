//! Requests from a **cluster client**, which uses a cluster without being a member. They are encoded with postcard,
//! like the [node messages](crate::cluster::protocol::node).
//!
//! - CLIENT-1: a client identifies itself as such in the handshake, and may send only these requests and group member
//!   requests. It has no vote, membership or replica, the cluster never waits for it, and it cannot change the members.
//! - CLIENT-2: a client may propose only appends and topic changes, and none on internal topics. The command's
//!   timestamp comes from the node that forwards it.
//! - CLIENT-3: a proposal that is retried after a lost response is applied only once.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::raft::command::{Item, RawPartitionKey, place};
use crate::cluster::raft::snapshot::TopicEntry;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::config::Start;
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::types::{Offset, TopicId, is_internal};

/// The maximum number of operations in one write request from a cluster client. It is bounded because replicas keep the
/// results of each client's last request, to deduplicate retries.
pub(crate) const ITEMS_MAX: usize = 1000;

/// A request from a cluster client. Each variant's comment names its response type.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ClientRequest {
    /// Fetches the cluster metadata, once the node has applied the metadata Raft log up to index `after`. If the topic
    /// list is still at version `seen`, the node may wait `hold_ms` for a change. Response: `Option<ClusterMetadata>`,
    /// which is `None` if the node has no cluster yet or is lagging.
    Metadata { seen: Option<TopicListVersion>, after: u64, hold_ms: u32 },
    /// Proposes `items` to a shard. A replica applies them only after it has applied the metadata log up to `after`, so
    /// that their topics exist. Response: [`Proposed`](crate::cluster::protocol::node::Proposed).
    Propose { shard: ShardId, client_id: NodeId, number: u64, after: u64, items: Vec<Item> },
    /// Fetches about `bytes` of batches from offset `from`, or one larger batch. If there are none yet, the node may
    /// wait `hold_ms` for some. Response: `FetchResponse`.
    Read { place: RawPartitionKey, from: Offset, bytes: u32, hold_ms: u32 },
    /// Resolves a start position to an offset. Response: `Result<FetchResult<Offset>, Fault>`.
    Find(RawPartitionKey, Start),
    /// Looks up the timestamp of the first record at or after an offset. Response:
    /// `Result<FetchResult<Option<Timestamp>>, Fault>`.
    TimeOfNext(RawPartitionKey, Offset),
    /// Fetches the status of the cluster. Response: `ClusterStatus`.
    Status,
    /// Asks a shard's leader for the page at byte `from` of a snapshot with all committed entries, for a backup. A snapshot
    /// has no records. Response: `Result<SnapshotPage, Fault>`. Older releases refuse the request.
    CurrentSnapshot { shard: ShardId, from: u64 },
    /// The same, from a client that follows BACKUP-5. A node that has such a queue refuses the other request.
    SnapshotForQueues { shard: ShardId, from: u64 },
    /// The same, from a client that reads the stored formats of this feature level.
    SnapshotForLevel { shard: ShardId, from: u64, level: u32 },
}

/// A part of an encoded shard snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotPage {
    /// The CRC-32 of the whole snapshot, which shows whether two pages belong together.
    pub(crate) checksum: u32,
    pub(crate) is_last: bool,
    pub(crate) bytes: Bytes,
}

/// A version of the topic list. Two versions can be compared only if they come from the same node, with no restart in
/// between.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TopicListVersion {
    pub(crate) node: NodeId,
    pub(crate) incarnation: u64,
    pub(crate) version: u64,
}

/// The cluster metadata that a node sends to a cluster client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterMetadata {
    pub(crate) cluster: u128,
    pub(crate) seen: TopicListVersion,
    /// The index of the last entry of the metadata Raft log that the responding node has applied.
    pub(crate) applied: u64,
    /// The ID and address of each member.
    pub(crate) members: Vec<(NodeId, String)>,
    /// The leaders of as many shards as there are buckets. A client of an earlier release routes by that number, and
    /// the nodes pass its records on to the shards that were split from these.
    pub(crate) leaders: Vec<Option<NodeId>>,
    /// The cluster's topics, or `None` if the client's request showed that it already has the current list.
    pub(crate) topics: Option<Vec<TopicEntry>>,
    /// The layout, and the leaders of the other shards. Earlier releases neither send nor read this.
    pub(crate) more: Option<(Layout, Vec<Option<NodeId>>)>,
}

impl ClusterMetadata {
    /// Returns the layout, and the leader of each shard.
    pub(crate) fn shards(&self) -> (Layout, Vec<Option<NodeId>>) {
        let (layout, others) = self.more.clone().unwrap_or((Layout::plain(self.leaders.len() as u32), Vec::new()));
        (layout, [self.leaders.clone(), others].concat())
    }
}

/// The response to a request for a partition's next batches.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum FetchResponse {
    /// Batches in their stored format, with the log's offset range and the offset to fetch next.
    Some { log: Range<Offset>, next: Offset, batches: Vec<Bytes> },
    /// The requested offset is outside the log's offset range, which this variant carries. No other node has the offset
    /// either.
    OutOfRange(Range<Offset>),
    /// This node lacks the records or has a corrupt copy, so the caller should try another node.
    Elsewhere,
}

impl Item {
    /// Returns the key of the shard to which a cluster client may propose this operation, or `None` if clients may not:
    /// they are limited to appends and topic changes on user topics (invariant CLIENT-2). `is_own` returns true for an
    /// internal topic.
    pub(crate) fn shard_for_client(&self, is_own: impl Fn(TopicId) -> bool) -> Option<ShardKey> {
        match self {
            Self::Append { place: at, .. } | Self::Trim { place: at, .. } => {
                let at = place(*at);
                // The topic name only matters for internal topics, which are excluded here.
                (!is_own(at.0)).then(|| ShardKey::of("", at))
            }
            Self::Alter { id, .. } | Self::Delete { id, .. } => (!is_own(TopicId(*id))).then_some(ShardKey::METADATA),
            Self::Create { name, .. } => (!is_internal(name)).then_some(ShardKey::METADATA),
            // Its partition batches are validated later, together with all other batches.
            Self::Atomic { expected: None, .. } => Some(ShardKey::METADATA),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_proposals_exclude_membership_and_internal_topics() {
        let append =
            |topic| Item::Append { place: (topic, 1), expected: None, count: 1, max_timestamp: 0, batch: Bytes::new() };
        let shard =
            |item: &Item| item.shard_for_client(|topic| topic == TopicId(9)).map(|key| Layout::plain(4).shard_of(key));
        assert_eq!((shard(&append(5)), shard(&append(9))), (Some(2), None));
        assert_eq!(shard(&Item::Delete { name: "orders".into(), id: 5 }), Some(0));
        assert_eq!(shard(&Item::Create { name: "__acls".into(), id: 5, config: Vec::new() }), None);
        let (name, address) = ("a".to_owned(), "127.0.0.1:1".to_owned());
        for item in [
            Item::RaiseEpoch { place: (5, 1), producer_id: 7, epoch: 1 },
            Item::Split { shards: 9 },
            Item::SetReplicas { replicas: 3 },
            Item::Bootstrap { members: vec![(name.clone(), address.clone())] },
            Item::RegisterNode { name: name.clone(), address: address.clone(), attempt: 1 },
            Item::ConfirmJoin { node: 1 },
            Item::BeginRemoval { node: 1 },
            Item::CompleteRemoval { node: 1 },
            Item::Announce { node: 1, address: address.clone(), clients: None },
            Item::ForceSingleMember { node: 1, name, address },
        ] {
            assert_eq!(shard(&item), None, "{item:?}");
        }
    }
}
