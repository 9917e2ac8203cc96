//! A cluster at a glance, as plain values.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::broker::topic::handle::Topic;
use crate::cluster::node::Node;
use crate::cluster::protocol::node::Outline;
use crate::cluster::raft::NodeId;
use crate::cluster::raft::placement::shard_of;
use crate::cluster::raft::snapshot::Member;
use crate::common::error::Error;
use crate::common::types::PartitionId;

/// Who belongs to a cluster and how far it is, as one node knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The cluster's id, which no other has; `None` while the node has no place.
    pub cluster: Option<String>,
    /// The node that says so; `None` while it has no place.
    pub node: Option<u64>,
    /// By their ids.
    pub members: Vec<MemberStatus>,
    /// By their numbers.
    pub shards: Vec<ShardStatus>,
    /// The node's disk is full: it is behind until there is room, and then goes on by itself. The others do not wait.
    pub is_short_of_space: bool,
    /// Why the node takes part no more, if so; or why it finds no place, as when its name is another's. Then it goes on
    /// asking.
    pub failure: Option<String>,
}

/// A node of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberStatus {
    /// No other node ever has it.
    pub id: u64,
    /// What it calls itself; no other member does.
    pub name: String,
    /// Where its peers reach it.
    pub address: String,
    /// It is giving up its shards.
    pub is_leaving: bool,
}

/// A group that decides on some of all partitions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardStatus {
    /// Who leads it, if anybody does as far as this node knows.
    pub leader: Option<u64>,
    /// Higher with each leader.
    pub term: u64,
    /// Of these most must be there.
    pub voters: Vec<u64>,
    /// These have a copy, and no vote.
    pub learners: Vec<u64>,
    /// Those that are to vote, the one that is to lead first. They are others than `voters` while the shard moves.
    pub preferred: Vec<u64>,
    /// This node has the shard's records. Else it is fetching them, or has no part in the shard: then `last` and `applied`
    /// stand still.
    pub is_local: bool,
    /// The last decision that this node has heard of.
    pub last: u64,
    /// The last that it has done.
    pub applied: u64,
    /// The last that each of the others has, by their ids. Only the leader knows: elsewhere there is nothing.
    pub reached: BTreeMap<u64, u64>,
    /// Those that answer this node, have the records, and have done all that was decided a second before they were asked.
    /// They are asked once a second. A voter that is missing here is down, cut off or catching up, has a full disk,
    /// or has a corrupt segment that it could not repair.
    pub in_sync: Vec<u64>,
}

impl ClusterStatus {
    /// What a program knows that reaches no node.
    pub(crate) fn last_known(cluster: u128, members: &BTreeMap<NodeId, String>, error: &Error) -> Self {
        let member = |(id, address): (&NodeId, &String)| MemberStatus {
            id: *id,
            name: String::new(),
            address: address.clone(),
            is_leaving: false,
        };
        Self {
            cluster: Some(format!("{cluster:032x}")),
            members: members.iter().map(member).collect(),
            failure: Some(error.to_string()),
            ..Self::default()
        }
    }

    /// The id of the member that leads a partition, if anybody does as far as this node knows.
    pub fn leader_of(&self, topic: &Topic, partition: PartitionId) -> Option<u64> {
        let shard = shard_of(topic.name().as_str(), (topic.id(), partition), self.shards.len());
        self.shards.get(shard as usize)?.leader
    }

    pub(crate) fn of(node: &Node) -> Self {
        let members = node.members();
        let member = |(id, Member { name, address, is_leaving, .. })| MemberStatus { id, name, address, is_leaving };
        let shards = (0..).zip(node.rafts()).map(|(shard, raft)| {
            let metrics = raft.metrics().borrow().clone();
            let Outline { leader, term, voters, learners, .. } = node.outline(shard);
            let reached = metrics.replication.clone().unwrap_or_default().into_iter();
            ShardStatus {
                leader,
                term,
                voters,
                learners,
                preferred: node.shard(0).ledger.voters_for(shard),
                in_sync: node.in_sync(shard),
                is_local: node.is_complete(shard),
                last: metrics.last_log_index.unwrap_or(0),
                applied: metrics.last_applied.map_or(0, |applied| applied.index),
                reached: reached.map(|(node, last)| (node, last.map_or(0, |last| last.index))).collect(),
            }
        });
        let identity = node.accepted();
        let failure = node.failure().or_else(|| node.ended()).map(|error| error.to_string());
        Self {
            cluster: identity.as_ref().map(|identity| format!("{:032x}", identity.cluster)),
            node: identity.map(|identity| identity.node),
            members: members.into_iter().map(member).collect(),
            shards: shards.collect(),
            is_short_of_space: node.is_short_of_space(),
            failure: failure.or(node.refusal()),
        }
    }
}
