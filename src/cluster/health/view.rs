//! Describes the cluster as one node sees it, without presenting what the node merely remembers as current.

use crate::cluster::health::warnings;
use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Condition, ShardInfo};
use crate::cluster::raft::ShardId;
use crate::common::shard_layout::ShardKey;
use crate::monitoring::cluster::{ClusterSnapshot, MemberSnapshot, ShardSnapshot};

/// Describes the members and shards. All partition counts and counters are 0.
pub(crate) fn without_partitions(node: &Node) -> ClusterSnapshot {
    let failure = node.failure().or_else(|| node.replica_failure());
    let conditions = node.peer_table.conditions();
    let mut profiles = node.metadata_state().map(|state| state.roster().profiles).unwrap_or_default();
    // The committed view is the same on every node, but is current only with a quorum.
    let down = node.metadata_state().and_then(|state| state.down()).filter(|_| failure.is_none() && node.has_quorum(0));
    let members = node.members().into_iter().map(|(id, member)| {
        let is_up = !down.as_ref().map_or_else(|| node.liveness().progress(id).is_down(), |down| down.contains(&id));
        let is_stalled = match node.is(id) {
            true => failure.is_some() || node.is_short_of_space(),
            false => conditions.get(&id).is_some_and(|condition| *condition != Condition::Healthy),
        };
        let zone = profiles.remove(&id).and_then(|profile| profile.zone);
        let version = node.liveness().reports.get(&id).map(|report| report.version.clone());
        MemberSnapshot { id, name: member.name, zone, is_up, is_leaving: member.is_leaving, is_stalled, version }
    });
    let identity = node.identity();
    let mut cluster = ClusterSnapshot {
        cluster: identity
            .as_ref()
            .map(|identity| format!("{:032x}", identity.public_cluster_id(node.registry().context()))),
        node: identity.map(|identity| identity.node),
        replication_factor: node.metadata_state().map_or(0, |state| state.placement().replication_factor),
        members: members.collect(),
        shards: node.shard_ids().map(|shard| describe_shard(node, shard, failure.is_none())).collect(),
        warnings: warnings::all(node),
        ..ClusterSnapshot::default()
    };
    let is_listed = cluster.members.iter().any(|member| Some(member.id) == cluster.node);
    cluster.stale = match (failure, node.refusal()) {
        (Some(error), _) => Some(error.to_string()),
        (None, Some(refusal)) => Some(refusal),
        _ if cluster.node.is_none() => Some("this node has not joined a cluster yet".into()),
        _ if cluster.shards.first().is_none_or(|metadata| metadata.leader.is_none()) => {
            Some("this node cannot reach a quorum of its cluster".into())
        }
        // Its own leaders reach their followers, but the other leaders do not reach it.
        _ if node.peer_table.is_unreachable() && cluster.shards.iter().any(|shard| shard.leader.is_none()) => {
            warnings::unreachable(node)
        }
        _ if !is_listed => Some("this node is still joining its cluster, or has left it".into()),
        _ => None,
    };
    cluster
}

/// Describes one shard. `is_running` is false after the node has failed, when its tasks no longer update anything.
fn describe_shard(node: &Node, shard: ShardId, is_running: bool) -> ShardSnapshot {
    let reported = node.shard(shard).remote_info.lock().clone();
    // Another node reports a leader only if it has a quorum. The local replica remembers its last leader forever.
    let is_current = is_running && (reported.is_some() || node.has_quorum(shard));
    let ShardInfo { leader, term, voters, .. } = reported.unwrap_or_else(|| node.local_shard_info(shard));
    let (leader, checked) = (leader.filter(|_| is_current), node.in_sync(shard));
    let in_sync = voters.iter().copied().filter(|id| leader.is_some() && checked.contains(id)).collect();
    let preferred = node.shard(0).state.voters_for(shard);
    ShardSnapshot { leader, term, voters, in_sync, preferred, ..ShardSnapshot::default() }
}

/// Adds the partition counts to each shard of `cluster`.
pub(crate) fn count_partitions(node: &Node, cluster: &mut ClusterSnapshot) {
    let layout = node.proposals().layout().with_shards(cluster.shards.len() as u32);
    for (name, topic) in node.registry().context().meta.topics() {
        for partition in 0..topic.config.partitions {
            let number = layout.shard_of(ShardKey::of(name.as_str(), (topic.id, partition)));
            let Some(shard) = cluster.shards.get_mut(number as usize) else { return };
            // As in Kafka, the minimum counts at most as the number of replicas, and the leader is in its own ISR.
            let required = (topic.config.min_insync_replicas as usize).min(shard.voters.len());
            let followers = shard.in_sync.iter().filter(|id| Some(**id) != shard.leader).count();
            shard.partitions += 1;
            shard.under_min_isr += u64::from(shard.leader.is_some() && followers + 1 < required);
            shard.at_min_isr += u64::from(shard.leader.is_some() && followers + 1 == required);
        }
    }
}
