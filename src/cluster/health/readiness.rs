//! Decides whether an orchestrator may count on this node, and go on to restart the next one.
//!
//! - READY-1: after its start, a node is ready once it votes and is in sync in every shard that is assigned to it, and the
//!   member that it replaces is gone. Only then has the cluster all its replicas again.
//! - READY-2: later, only a replica that votes and stays out of sync counts. A move must not take its target out of service,
//!   because a rebuild has all other nodes as targets.

use std::time::Duration;

use tokio::time::Instant;

use crate::alert::Numbers;
use crate::broker::topic::knowledge::Freshness;
use crate::cluster::health::warnings::{second_cluster, unreachable};
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::protocol::node::Condition;
use crate::cluster::raft::{NodeId, ShardId};

/// How long a replica of a node that has been ready may be out of sync. A busy node misses single checks.
const LAG_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// The last time at which nothing was wrong.
    ready_at: Option<Instant>,
}

impl Readiness {
    /// Returns what the node is waiting for, or `None` if it is ready.
    pub(super) fn check(&mut self, node: &Node) -> Option<String> {
        let Some(id) = node.identity().map(|identity| identity.node).filter(|_| !node.rafts().is_empty()) else {
            return Some("this node has not joined a cluster yet".into());
        };
        // A cluster that has never had a second member is the one that is in the way.
        if let Some(warning) = second_cluster(node).filter(|_| node.shard(0).state.last_node_id() <= 1) {
            return Some(warning);
        }
        if let Some(warning) = unreachable(node) {
            return Some(warning);
        }
        if DiskSpace(node).condition() == Condition::Full {
            return Some("this node's disk is full, so its replicas get no new records; free some space".into());
        }
        let reason = match self.ready_at {
            None => unplaced(node, id).or_else(|| behind(node, id, true)),
            Some(_) => behind(node, id, false),
        };
        if reason.is_none() {
            self.ready_at = Some(Instant::now());
        }
        reason.filter(|_| self.ready_at.is_none_or(|at| at.elapsed() > LAG_MAX))
    }
}

/// Returns why the placement does not tell yet which replicas the node `id` must have.
fn unplaced(node: &Node, id: NodeId) -> Option<String> {
    let (state, members) = (&node.shard(0).state, node.members());
    let (placement, roster) = (state.placement(), state.roster());
    let is_planned = roster.profiles.contains_key(&id) && !roster.absent.contains(&id);
    let is_known = node.in_sync(0).contains(&id) && placement.voters.len() == node.rafts().len();
    if !is_planned || !is_known {
        return Some("this node does not know yet which replicas it must have".into());
    }
    let name = members.get(&id).map(|member| &member.name);
    let predecessor = members.iter().find(|(other, member)| **other < id && Some(&member.name) == name);
    predecessor
        .map(|(other, _)| format!("the replicas of member {other}, which this node replaces, are still being rebuilt"))
}

/// Names the shards in which the node `id` is not an in-sync voter: those assigned to it if it `is_starting`, and otherwise
/// those in which it votes under a leader.
fn behind(node: &Node, id: NodeId, is_starting: bool) -> Option<String> {
    let is_behind = |shard: &ShardId| {
        let (info, is_in_sync) = (node.shard_info(*shard), node.in_sync(*shard).contains(&id));
        let votes = info.voters.contains(&id) && info.is_settled && node.has_quorum(*shard);
        let is_assigned = node.shard(0).state.voters_for(*shard).contains(&id);
        let is_current = node.proposals().queue(*shard).confirmation.freshness() == Freshness::Current;
        is_assigned && if is_starting { !votes || !is_in_sync || !is_current } else { votes && !is_in_sync }
    };
    let shards = Vec::from_iter(node.shard_ids().filter(is_behind));
    (!shards.is_empty()).then(|| format!("this node is not yet an in-sync voter of {}", Numbers("shard", &shards)))
}
