//! Replica assignment: the voters and preferred leader of each shard, and the facts that they are based on.
//!
//! The metadata shard's leader computes each placement from the previous one and commits it, so nodes of different
//! releases need not agree on the algorithm. Each shard's leader then moves its replicas to match.

use serde::{Deserialize, Serialize};

use crate::broker::topic::metadata::MetadataStore;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicIdPartition, TopicName};

/// The target assignment of shard replicas to nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placement {
    /// The number of voters per shard, if the cluster has enough members. 0 until the cluster has committed its first
    /// replica assignment.
    pub(crate) replication_factor: u32,
    /// The voters of each shard, indexed by shard ID, preferred leader first. Empty until the cluster has committed its
    /// first replica assignment. A longer list makes the shards split.
    pub(crate) voters: Vec<Vec<NodeId>>,
}

/// The advertised address of a Kafka listener.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Endpoint {
    /// The name that the corresponding listeners of all nodes share.
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Placement {
    /// Returns the voters assigned to a shard, preferred leader first.
    pub(crate) fn of(&self, shard: ShardId) -> &[NodeId] {
        self.voters.get(shard as usize).map_or(&[], Vec::as_slice)
    }
}

/// What placement knows about a member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) zone: Option<String>,
    /// The size of the node's disk or disk budget, or 0 if it is unknown.
    pub(crate) disk_bytes: u64,
}

/// The members for which a placement was computed. Empty before the first placement.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Roster {
    pub(crate) profiles: SortedMap<NodeId, Profile>,
    /// The members that have no replicas because they were down for too long.
    pub(crate) absent: SortedSet<NodeId>,
}

/// Returns the partitions that belong to `shard`, with the names of their topics.
pub(crate) fn partitions_in(
    meta: &MetadataStore,
    shard: ShardId,
    layout: Layout,
) -> impl Iterator<Item = (TopicName, TopicIdPartition)> {
    let all = meta.topics().into_iter().flat_map(|(name, entry)| {
        (0..entry.config.partitions).map(move |partition| (name.clone(), (entry.id, partition)))
    });
    all.filter(move |(name, place)| layout.shard_of(ShardKey::of(name.as_str(), *place)) == shard)
}
