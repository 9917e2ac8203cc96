//! The messages with which a node that forces a new cluster asks the other survivors for their shards.

use serde::{Deserialize, Serialize};

use crate::cluster::raft::{LogId, NodeId, ShardId};
use crate::common::shard_layout::Layout;
use crate::common::sorted::SortedSet;

/// A request to a survivor. Each variant's comment names the `T` of its response, `Result<T, Fault>`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum RecoveryRequest {
    /// Asks what the node has, and changes nothing. Response: [`Survey`].
    Survey,
    /// Stops the node's replicas until it restarts. `by` is the sender's name. Response: [`Survey`], which is final.
    Freeze { by: String },
    /// Asks a frozen node for a shard's encoded snapshot, from byte `position` on. Response: [`SnapshotPart`].
    Snapshot { shard: ShardId, position: u64 },
    /// Asks a frozen node for some entries of a shard's Raft log, from index `from` on. Response: `Vec<Entry>`.
    Entries { shard: ShardId, from: u64 },
    /// Makes a node's freeze permanent, before the sender leaves the old cluster. Response: `()`, after the fsync.
    Retire,
}

/// What one node has of its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Survey {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    /// The addresses at which the node expects the members.
    pub(crate) addresses: SortedSet<String>,
    /// True if the node's replicas can vote.
    pub(crate) is_running: bool,
    /// True if the node sees a leader in every shard.
    pub(crate) sees_all_leaders: bool,
    /// The name, ID and partition count of each topic.
    pub(crate) topics: Vec<(String, u128, u32)>,
    pub(crate) layout: Layout,
    /// The node's replicas, indexed by shard.
    pub(crate) replicas: Vec<ReplicaSurvey>,
}

impl Survey {
    /// Returns what the node has of `shard`, which it may not know yet.
    pub(crate) fn replica(&self, shard: ShardId) -> ReplicaSurvey {
        self.replicas.get(shard as usize).cloned().unwrap_or_else(|| {
            let has_records = self.layout.parent_of(shard).is_some_and(|parent| self.replica(parent).has_records);
            ReplicaSurvey { last: None, has_records, quorums: Vec::new() }
        })
    }
}

/// What one node has of one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaSurvey {
    /// The last entry in the Raft log or the snapshot.
    pub(crate) last: Option<LogId>,
    /// False if the node has none or only a part of the shard's records. Without `last`, the shard's parent has them.
    pub(crate) has_records: bool,
    /// The sets of voters in each of which a commit needs a majority. There are two during a membership change.
    pub(crate) quorums: Vec<SortedSet<NodeId>>,
}

/// A part of an encoded snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotPart {
    /// The CRC-32 of the whole snapshot. One that was being written when the node froze can still replace the file.
    pub(crate) crc: u32,
    /// Empty at the end.
    pub(crate) bytes: Vec<u8>,
}
