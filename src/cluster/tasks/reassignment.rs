//! Replica reassignment and preferred-leader election after nodes join or leave.
//!
//! The metadata shard's leader commits the target placement, and each shard's leader moves its replicas and its
//! leadership towards it. Every step is safe by itself, and a step that fails is retried in the next round.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{BasicNode, ChangeMembers};
use tokio::time::timeout;

use crate::cluster::node::Node;
use crate::cluster::protocol::node::ATTEMPT_TIMEOUT;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::snapshot::Member;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::tasks::planner::next_placement;
use crate::cluster::tasks::split::is_splitting;
use crate::common::sorted::SortedSet;

/// Performs the next step of replica reassignment for each shard that this node leads.
pub(crate) async fn move_replicas(node: &Node) {
    if node.leads(0)
        && let Some(item) = next_metadata_change(node)
        && node.sync_metadata().await
        && next_metadata_change(node) == Some(item.clone())
    {
        let _ = node.commit_item(item).await;
    }
    for shard in led(node) {
        // Sync the metadata first, because a restarted node replays outdated placements.
        if next_change(node, shard).is_some()
            && node.sync_metadata().await
            && let Some(change) = next_change(node, shard)
            && is_safe(node, shard, &change).await
            // Until then, an earlier leader's change may still win, and its quorums need not overlap with those of this one.
            // openraft 0.9 does not check that.
            && node.established_term(shard).is_some()
        {
            // Without a quorum, openraft never completes this call.
            let _ = timeout(ATTEMPT_TIMEOUT, node.rafts()[shard as usize].change_membership(change, true)).await;
        }
    }
}

/// Returns the item that commits which members are down, if that has changed. The first one also starts the committed facts about
/// the members.
fn next_down_set(node: &Node) -> Option<Item> {
    let committed = node.shard(0).state.down();
    let nodes = node.liveness().down_after(committed.as_ref().unwrap_or(&SortedSet::new()));
    (committed.as_ref() != Some(&nodes)).then_some(Item::SetDown { nodes })
}

/// Returns the next change that the metadata leader should commit: the members that are down, a replica assignment that
/// matches the current members, or the final removal of a leaving member that has no replicas left.
fn next_metadata_change(node: &Node) -> Option<Item> {
    if let Some(item) = next_placement(node, &staying(node).into_keys().collect()).or_else(|| next_down_set(node)) {
        return Some(item);
    }
    let is_out = |id: &NodeId| node.shard_infos().all(|shard_info| shard_info.has_removed(*id));
    let mut leaving = node.members().into_iter().filter(|(_, member)| member.is_leaving).map(|(id, _)| id);
    leaving.find(is_out).map(|node| Item::CompleteRemoval { node })
}

/// Returns the next Raft membership change for a shard. New replicas are added as learners and then replace the old
/// voters, which are removed last. Every member is at least a learner of the metadata shard.
fn next_change(node: &Node, shard: ShardId) -> Option<ChangeMembers<NodeId, BasicNode>> {
    let (now, wanted) = (node.local_shard_info(shard), BTreeSet::from_iter(node.metadata_state()?.voters_for(shard)));
    let mut holders = staying(node);
    holders.retain(|id, _| shard == 0 || wanted.contains(id));
    if wanted.is_empty() || !wanted.iter().all(|id| holders.contains_key(id)) {
        return None; // The matching placement is not committed yet.
    }
    if is_splitting(node, shard) {
        return None;
    }
    let new = holders.iter().filter(|(id, _)| !now.has(**id));
    let new: BTreeMap<_, _> = new.map(|(id, member)| (*id, BasicNode::new(&member.address))).collect();
    if !new.is_empty() {
        return Some(ChangeMembers::AddNodes(new));
    }
    // A node leaves the metadata shard last, because its other shards cannot advance without it.
    let may_go = |id: &NodeId| {
        !holders.contains_key(id) && (shard != 0 || node.shard_infos().skip(1).all(|other| other.has_removed(*id)))
    };
    let gone: BTreeSet<NodeId> = now.learners.iter().copied().filter(may_go).collect();
    if !gone.is_empty() {
        return Some(ChangeMembers::RemoveNodes(gone));
    }
    let mut voters = wanted;
    // The leader stays a voter until it has transferred its leadership to one of the new voters.
    voters.insert(now.node);
    (!now.is_settled || voters != BTreeSet::from_iter(now.voters)).then_some(ChangeMembers::ReplaceAllVoters(voters))
}

/// Returns whether a change of voters is safe: every new voter, and a majority of the resulting set, must be caught up.
async fn is_safe(node: &Node, shard: ShardId, change: &ChangeMembers<NodeId, BasicNode>) -> bool {
    let ChangeMembers::ReplaceAllVoters(voters) = change else { return true };
    let (now, mut ready) = (node.local_shard_info(shard), 0);
    for id in voters {
        match if *id == now.node { now.is_complete } else { node.is_ready(shard, *id).await } {
            true => ready += 1,
            false if now.voters.contains(id) => {}
            false => return false,
        }
    }
    ready > voters.len() / 2
}

/// Transfers the leadership of at most one shard. If this node cannot or should not lead a shard, any suitable voter
/// takes over at once. Otherwise a shard moves to its preferred leader, but only if `is_calm` is true (there was no
/// recent election) and that node has not been down lately.
pub(crate) async fn move_leader(node: &Node, is_calm: bool) {
    let is_fit = node.can_lead();
    for shard in led(node) {
        let wanted = node.shard(0).state.voters_for(shard);
        let heirs = match wanted.iter().position(|id| node.is(*id)) {
            _ if !is_fit || !node.is_complete(shard) => transfer_targets(node, shard),
            // Only to an in-sync replica: if all have such a segment, leadership must not go round in circles.
            _ if node.has_unrepaired_segment(shard) => node.in_sync(shard),
            None => wanted,
            Some(1..)
                if is_calm && node.in_sync(shard).contains(&wanted[0]) && node.liveness().is_steady(wanted[0]) =>
            {
                vec![wanted[0]]
            }
            Some(_) => continue,
        };
        if transfer_to_any(node, shard, &heirs).await {
            return;
        }
    }
}

/// Transfers the leadership of every shard that this node leads, before the node stops.
pub(crate) async fn retire(node: &Node) {
    for shard in led(node) {
        transfer_to_any(node, shard, &transfer_targets(node, shard)).await;
    }
}

/// Returns the candidates for a leadership transfer: the shard's voters that are not leaving the cluster. The list is
/// rotated by the shard ID, so that different shards prefer different nodes.
fn transfer_targets(node: &Node, shard: ShardId) -> Vec<NodeId> {
    let (members, mut heirs) = (node.members(), node.local_shard_info(shard).voters);
    // Keep unknown voters: a node with a full disk may not have applied the member list yet.
    heirs.retain(|id| members.get(id).is_none_or(|member| !member.is_leaving));
    let first = shard as usize % heirs.len().max(1);
    heirs.rotate_left(first);
    heirs
}

/// Transfers a shard's leadership to the first of `heirs` that can take it. Returns whether a transfer succeeded.
async fn transfer_to_any(node: &Node, shard: ShardId, heirs: &[NodeId]) -> bool {
    let now = node.local_shard_info(shard);
    for successor in heirs.iter().filter(|successor| **successor != now.node && now.voters.contains(successor)) {
        if node.transfer_leadership(shard, *successor).await {
            return true;
        }
    }
    false
}

fn led(node: &Node) -> Vec<ShardId> {
    node.shard_ids().filter(|shard| node.leads(*shard)).collect()
}

fn staying(node: &Node) -> BTreeMap<NodeId, Member> {
    node.members().into_iter().filter(|(_, member)| !member.is_leaving).collect()
}
