//! Requests for the records and metadata of a node, from a member that has no replica of a partition or from a backup. They are
//! encoded with postcard, like the [node messages](crate::cluster::protocol::node).

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::raft::command::RawPartitionKey;
use crate::cluster::raft::snapshot::TopicEntry;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::config::Start;
use crate::common::shard_layout::Layout;
use crate::common::types::Offset;

/// A request of a reader. Each variant's comment names its response type.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ClientRequest {
    /// Fetches the members and the leaders. The fields are ignored. Response: `Option<ClusterMetadata>`, which is `None` if the
    /// node has no cluster yet.
    Metadata { seen: Option<TopicListVersion>, after: u64, hold_ms: u32 },
    /// Reserved. It is refused.
    Propose,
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
    /// Asks a shard's leader for the page at byte `from` of a snapshot with all committed entries, for a member. A snapshot has
    /// no records. Response: `Result<SnapshotPage, Fault>`.
    CurrentSnapshot { shard: ShardId, from: u64 },
    /// Sent by a backup tool of feature level 4. It is refused.
    SnapshotForQueues,
    /// Works like `CurrentSnapshot`, for a backup tool of this feature level.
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

/// The cluster metadata that a node sends to a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterMetadata {
    pub(crate) cluster: u128,
    pub(crate) seen: TopicListVersion,
    /// The index of the last entry of the metadata Raft log that the responding node has applied.
    pub(crate) applied: u64,
    /// The ID and address of each member.
    pub(crate) members: Vec<(NodeId, String)>,
    /// The leaders of as many shards as there are buckets.
    pub(crate) leaders: Vec<Option<NodeId>>,
    /// Always `None`. A backup takes the topics from its snapshots.
    pub(crate) topics: Option<Vec<TopicEntry>>,
    /// The layout, and the leaders of the other shards.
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
