//! The cluster metadata that a node reports to Kafka clients.

use crate::broker::partition::replication::NodeHooks;
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::node::replica_admin::ReplicaAdmin;
use crate::cluster::protocol::node::Condition;
use crate::cluster::raft::NodeId;
use crate::cluster::raft::placement::Endpoint;
use crate::cluster::raft::snapshot::Member;
use crate::cluster::rpc::transport;
use crate::common::error::Result;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{CompactSort, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition};
use crate::kafka::cluster_view::{
    self, ClusterView, FIRST_SHARD, LISTENER_NUMBER, Leadership, NodeIdentity, QuorumMember,
};

/// Converts a node ID to Kafka's 32-bit broker ID. The conversion saturates, but no real cluster reaches such a high
/// ID.
fn wire_id(node: NodeId) -> i32 {
    i32::try_from(node).unwrap_or(i32::MAX)
}

fn epoch(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}

impl Node {
    /// Returns the other members to which clients must not be sent. All nodes have the same view
    /// once the cluster has committed it.
    fn fenced(&self) -> SortedSet<NodeId> {
        let mut down =
            self.metadata_state().and_then(|it| it.down()).unwrap_or_else(|| self.liveness().fenced().clone());
        down.retain(|id| !self.is(*id));
        down
    }
}

/// Returns the address of the listener called `name`, or else of the first one with the same security protocol.
fn address_for(listeners: &[Endpoint], name: &str) -> Option<(String, u16)> {
    let protocol = |name: &str| name.split(LISTENER_NUMBER).next().map(str::to_owned);
    let similar = || listeners.iter().find(|it| protocol(&it.name) == protocol(name));
    let found = listeners.iter().find(|it| it.name == name).or_else(similar)?;
    Some((found.host.clone(), found.port))
}

impl ClusterView for Node {
    fn identity(&self) -> Option<NodeIdentity> {
        let identity = self.identity()?;
        Some(NodeIdentity {
            cluster: identity.public_cluster_id(self.registry().context()),
            node: wire_id(identity.node),
        })
    }

    fn all(&self, listener: &str) -> Vec<cluster_view::Node> {
        let (members, fenced) = (self.members(), self.fenced());
        let facts = self.metadata_state().and_then(|state| state.facts()).unwrap_or_default();
        let reached = members.into_iter().filter_map(|(id, member)| {
            // Use the local value for this node: the member list is stale after a restart until a quorum is reached.
            let (host, port) = match self.is(id) {
                true => address_for(&self.listeners(), listener),
                // The member list has one address, without its protocol, until the node has announced its listeners.
                false => facts.listeners.get(&id).map_or(member.clients, |all| address_for(all, listener)),
            }?;
            Some(cluster_view::Node {
                id: wire_id(id),
                name: Some(member.name),
                host,
                port,
                is_fenced: fenced.contains(&id),
            })
        });
        reached.collect()
    }

    fn member_ids(&self) -> Vec<i32> {
        self.members().into_keys().map(wire_id).collect()
    }

    fn target_replicas(&self, shard: u32) -> Vec<i32> {
        self.metadata_state().into_iter().flat_map(|state| state.voters_for(shard)).map(wire_id).collect()
    }

    fn quorum(&self) -> Vec<QuorumMember> {
        let voters = ClusterView::leadership(self, FIRST_SHARD).replicas;
        let describe = |(id, Member { address, .. })| {
            let progress = self.liveness().progress(id);
            QuorumMember {
                id: wire_id(id),
                is_voter: voters.contains(&wire_id(id)),
                host: transport::host(&address).into(),
                port: address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0),
                log_end: progress.applied.map(|index| index + 1),
                responded_at: progress.responded_at,
                in_sync_at: progress.in_sync_at,
            }
        };
        self.members().into_iter().map(describe).collect()
    }

    fn replication_factor(&self) -> u32 {
        let decided = self.metadata_state().map(|metadata| metadata.placement().replication_factor);
        decided.filter(|replicas| *replicas > 0).unwrap_or(self.config().replication_factor)
    }

    fn shard_of(&self, place: TopicIdPartition) -> u32 {
        // The topic name only matters for internal topics.
        self.proposals().layout().shard_of(ShardKey::of("", place))
    }

    fn leadership(&self, shard: u32) -> Leadership {
        if shard as usize >= self.rafts().len() {
            return Leadership { leader: None, epoch: -1, replicas: Vec::new(), in_sync: Vec::new() };
        }
        let (shard_info, counted, fenced) = (self.shard_info(shard), self.in_sync(shard), self.fenced());
        let leader = shard_info.leader.filter(|leader| !fenced.contains(leader));
        // Kafka's tools expect the preferred leader to be the first replica, the leader to be in the ISR, and learners
        // not to be listed as replicas.
        let (mut voters, target) = (shard_info.voters, self.shard(FIRST_SHARD).state.voters_for(shard));
        voters.compact_sort_by_key(|id| target.iter().position(|assigned| assigned == id).unwrap_or(usize::MAX));
        let is_in_sync = |id: &NodeId| counted.contains(id) || leader == Some(*id);
        let in_sync = voters.iter().copied().filter(is_in_sync).map(wire_id).collect();
        let replicas = voters.into_iter().map(wire_id).collect();
        // Without a quorum, nobody can fence or replace a leader that is down.
        let is_in_doubt = |leader: NodeId| self.is(leader) || self.liveness().progress(leader).is_down();
        match leader.filter(|leader| !is_in_doubt(*leader) || self.has_quorum(shard)) {
            Some(leader) => {
                Leadership { leader: Some(wire_id(leader)), epoch: epoch(shard_info.term), replicas, in_sync }
            }
            // Report no epoch: this term may never get a leader, and clients would then reject an earlier epoch.
            None => Leadership { leader: None, epoch: -1, replicas, in_sync },
        }
    }

    fn leads(&self, shard: u32) -> Option<i32> {
        // A leader that has lost its quorum still believes that it leads. Its consumers would wait forever, and get old end offsets.
        self.established_term(shard).filter(|_| self.has_leader_lease(shard) && self.is_complete(shard)).map(epoch)
    }

    fn avoided(&self) -> Vec<i32> {
        let mut conditions = self.peer_table.conditions();
        conditions.extend(Self::identity(self).map(|identity| (identity.node, DiskSpace(self).condition())));
        let has_healthy = conditions.values().any(|condition| *condition == Condition::Healthy);
        conditions.retain(|_, condition| has_healthy && *condition != Condition::Healthy);
        conditions.into_keys().map(wire_id).collect()
    }

    fn leads_on_full_disk(&self, shard: u32) -> bool {
        Self::leads(self, shard) && DiskSpace(self).is_full()
    }

    fn is_cut_off(&self) -> bool {
        self.proposals().is_cut_off()
    }

    fn has_joined(&self) -> bool {
        let joined = Self::identity(self).zip(self.metadata_state());
        joined.is_some_and(|(identity, state)| state.last_node_id() >= identity.node)
    }

    fn is_starting(&self) -> bool {
        self.proposals().join_due.left().is_some()
    }

    fn announce(&self, name: &str, host: Option<String>, port: u16) {
        let here = || transport::host(&self.config().address).into();
        self.add_listener(Endpoint { name: name.into(), host: host.unwrap_or_else(here), port });
    }

    fn dismiss(&self, node: i32) -> Result<bool> {
        let Ok(node) = NodeId::try_from(node) else { return Ok(false) };
        ReplicaAdmin(self).remove(node)
    }

    fn set_replicas(&self, topic: Option<TopicId>, replicas: u32) -> Result<()> {
        topic.map_or_else(
            || ReplicaAdmin(self).set_factor(replicas),
            |topic| ReplicaAdmin(self).require(topic, replicas),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_never_sent_to_a_listener_with_another_protocol() {
        let endpoint = |name: &str, port| Endpoint { name: name.into(), host: "h".into(), port };
        let listeners = [endpoint("SSL", 1), endpoint("PLAINTEXT", 2)];
        let port = |name: &str| address_for(&listeners, name).map(|(_, port)| port);
        assert_eq!(["SSL", &format!("SSL{LISTENER_NUMBER}2"), "SASL_SSL"].map(port), [Some(1), Some(1), None]);
    }
}
