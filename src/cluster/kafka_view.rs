//! What Kafka's clients are told of the cluster.

use openraft::ServerState;

use crate::broker::partition::replication::Place;
use crate::cluster::node::Node;
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::placement::shard_of;
use crate::cluster::rpc::transport;
use crate::common::error::Result;
use crate::kafka::cluster_view::{self, Leadership, Nodes, Seat};

/// Kafka's ids are shorter. No cluster has had so many nodes.
fn wire_id(node: NodeId) -> i32 {
    i32::try_from(node).unwrap_or(i32::MAX)
}

fn epoch(term: u64) -> i32 {
    i32::try_from(term).unwrap_or(i32::MAX)
}

impl Nodes for Node {
    fn seat(&self) -> Option<Seat> {
        let identity = self.accepted()?;
        Some(Seat { cluster: identity.cluster, node: wire_id(identity.node) })
    }

    fn all(&self) -> Vec<cluster_view::Node> {
        let members = self.members();
        let reached = members.into_iter().filter_map(|(id, member)| {
            // Of itself it knows best: its list is old after a start, and stays so without a majority.
            let (host, port) = if self.is(id) { self.clients() } else { member.clients }?;
            Some(cluster_view::Node { id: wire_id(id), name: Some(member.name), host, port })
        });
        reached.collect()
    }

    fn replication_factor(&self) -> u32 {
        let decided = self.ledger().map(|ledger| ledger.placement().replication_factor);
        decided.filter(|replicas| *replicas > 0).unwrap_or(self.config().replication_factor)
    }

    fn shard_of(&self, place: Place) -> u32 {
        // Those with other names are the broker's own.
        shard_of("", place, self.rafts().len())
    }

    fn leadership(&self, shard: u32) -> Leadership {
        if shard as usize >= self.rafts().len() {
            return Leadership { leader: None, epoch: -1, replicas: Vec::new(), in_sync: Vec::new() };
        }
        let (outline, counted) = (self.outline(shard), self.in_sync(shard));
        // To Kafka's tools a leader is always in sync, and a learner is no replica.
        let is_in_sync = |id: &NodeId| counted.contains(id) || outline.leader == Some(*id);
        let in_sync = outline.voters.iter().copied().filter(is_in_sync).map(wire_id).collect();
        let replicas = outline.voters.into_iter().map(wire_id).collect();
        match outline.leader.filter(|leader| !self.is(*leader) || self.is_in_touch(shard)) {
            Some(leader) => Leadership { leader: Some(wire_id(leader)), epoch: epoch(outline.term), replicas, in_sync },
            // The term may be one in which nobody ever leads, and clients would not believe an earlier one after it.
            None => Leadership { leader: None, epoch: -1, replicas, in_sync },
        }
    }

    fn leads(&self, shard: u32) -> Option<i32> {
        // One that is cut off believes that it leads, and its consumers would wait there for ever.
        let metrics = self.rafts().get(shard as usize).filter(|_| self.is_in_touch(shard))?.metrics();
        let metrics = metrics.borrow();
        // A leader begins with an entry of its own, behind all that others have decided before.
        let has_begun = metrics.last_applied.is_some_and(|applied| applied.leader_id == metrics.vote.leader_id);
        (metrics.state == ServerState::Leader && has_begun && self.is_complete(shard))
            .then(|| epoch(metrics.current_term))
    }

    fn announce(&self, host: Option<String>, port: u16) {
        let here = || transport::host(&self.config().address).into();
        self.set_clients((host.unwrap_or_else(here), port));
    }

    fn dismiss(&self, node: i32) -> Result<bool> {
        let Ok(node) = NodeId::try_from(node) else { return Ok(false) };
        Ok(self.proposals().ask(0, Item::Dismiss { node }).wait_here()? != 0)
    }
}
