//! What the pages show of the cluster that the broker is a node of.

use std::sync::Weak;

use serde::Serialize;

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::cluster::node::Node;
use crate::cluster::{ClusterStatus, MemberStatus, ShardStatus};
use crate::common::sorted::SortedMap;
use crate::common::types::PartitionId;
use crate::monitoring::cluster::ClusterSnapshot;

/// The broker's node, if it is one.
#[derive(Debug)]
pub(super) struct Cluster(Option<Weak<Node>>);

impl Cluster {
    pub(super) fn of(broker: &Broker) -> Self {
        Self(broker.cluster().ok().map(|cluster| cluster.downgrade()))
    }

    fn status(&self) -> Option<ClusterStatus> {
        Some(ClusterStatus::of(&*self.0.as_ref()?.upgrade()?))
    }

    /// Returns the current members and shards. `is_restricted` says that the viewer may not see every topic.
    pub(super) fn overview(&self, broker: &Broker, is_restricted: bool) -> Option<ClusterOverview> {
        let mut overview = ClusterOverview::new(self.status()?, broker.cluster_snapshot().as_ref());
        // The error that has stopped a node can name any topic.
        if let Some(failure) = overview.failure.as_mut().filter(|_| is_restricted) {
            *failure = "the node's alerts have the reason".into();
        }
        Some(overview)
    }

    /// Returns the name of each partition's leader, if it has one. Returns `None` on a standalone broker.
    pub(super) fn leaders(&self, topic: &Topic) -> Option<SortedMap<PartitionId, String>> {
        let status = self.status()?;
        let leader = |partition| {
            let leader = status.leader_of(topic, partition)?;
            Some((partition, status.members.iter().find(|member| member.id == leader)?.name.clone()))
        };
        Some((0..topic.partition_count()).filter_map(leader).collect())
    }
}

/// This node's view of the cluster.
#[derive(Serialize)]
pub(super) struct ClusterOverview {
    id: Option<String>,
    node: Option<u64>,
    is_short_of_space: bool,
    failure: Option<String>,
    is_stale: bool,
    warnings: Vec<String>,
    members: Vec<Member>,
    shards: Vec<Shard>,
}

#[derive(Serialize)]
struct Member {
    id: u64,
    name: String,
    address: String,
    is_leaving: bool,
    is_up: bool,
    /// The number of shards (Raft groups) that the node leads.
    leads: usize,
}

#[derive(Serialize)]
struct Shard {
    leader: Option<u64>,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
    in_sync: Vec<u64>,
    /// The replication lag in Raft log entries, by node ID. A follower knows only its own lag; the leader knows that of
    /// every replica.
    behind: SortedMap<u64, u64>,
}

impl ClusterOverview {
    fn new(status: ClusterStatus, view: Option<&ClusterSnapshot>) -> Self {
        let mut leads: SortedMap<u64, usize> = SortedMap::new();
        for leader in status.shards.iter().filter_map(|shard| shard.leader) {
            *leads.entry(leader).or_default() += 1;
        }
        let member = |MemberStatus { id, name, address, is_leaving }: MemberStatus| Member {
            id,
            name,
            address,
            is_leaving,
            is_up: !view.iter().flat_map(|view| &view.members).any(|member| member.id == id && !member.is_up),
            leads: leads.get(&id).copied().unwrap_or(0),
        };
        let here = status.node.unwrap_or(0);
        let shard = |shard: ShardStatus| {
            let ShardStatus { leader, term, voters, learners, in_sync, last, applied, reached, .. } = shard;
            let others = reached.into_iter().filter(|(node, _)| *node != here);
            let behind = others.chain([(here, applied)]).map(|(node, has)| (node, last.saturating_sub(has))).collect();
            Shard { leader, term, voters, learners, in_sync, behind }
        };
        Self {
            is_stale: status.is_stale(),
            warnings: view.map(|view| view.warnings.clone()).unwrap_or_default(),
            id: status.cluster,
            node: status.node,
            is_short_of_space: status.is_short_of_space,
            failure: status.failure,
            members: status.members.into_iter().map(member).collect(),
            shards: status.shards.into_iter().map(shard).collect(),
        }
    }
}
