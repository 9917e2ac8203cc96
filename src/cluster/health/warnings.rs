//! The problems of a cluster that its members and shards do not show. Each node reports its own in every check, so all
//! nodes list the same ones.

use crate::alert::Numbers;
use crate::cluster::config::ClusterConfig;
use crate::cluster::node::Node;
use crate::cluster::raft::NodeId;
use crate::common::sorted::SortedSet;

/// Returns the problems that only this node can see.
pub(crate) fn own(node: &Node) -> Vec<String> {
    let name = &node.config().name;
    let mut warnings = Vec::from_iter(
        node.proposals().clock.warning(name).into_iter().chain(second_cluster(node)).chain(unreachable(node)),
    );
    warnings.extend(node.outgoing_tls_problems());
    let detours = node.peers().detours();
    let members = node.members();
    warnings.extend(members.keys().filter_map(|id| node.peer_table.outdated(*id)));
    let recorded = node.identity().and_then(|identity| members.get(&identity.node)).map(|member| &member.name);
    if let Some(recorded) = recorded.filter(|it| *it != name && members.values().any(|other| other.name == *name)) {
        warnings.push(format!(
            "node {name} was started with the data directory of node {recorded}; give each node its own"
        ));
    }
    warnings.extend(detours.values().filter_map(|detour| members.get(&detour.node)).map(|other| {
        format!("node {name} reaches node {} only through another node; check the network between them", other.name)
    }));
    warnings
}

/// Describes the other cluster that has a member at this node's address, if there is one.
pub(super) fn second_cluster(node: &Node) -> Option<String> {
    let (other, config) = (node.peer_table.claim()?, node.config());
    Some(format!(
        "the nodes of another cluster, {other:032x}, expect their member at {}; if node {} has lost its data and formed a \
         second cluster, start it with an empty directory and their addresses as seeds",
        config.address, config.name
    ))
}

/// Describes the certificate, the firewall or the wrong address that keeps the other members from calling this node, if there is one.
pub(super) fn unreachable(node: &Node) -> Option<String> {
    let ClusterConfig { name, address, .. } = node.config();
    let firewall = || format!("no other node reaches node {name} at {address}; check the firewall");
    node.peer_table.is_unreachable().then(|| node.incoming_tls_problem().unwrap_or_else(firewall))
}

/// Returns the problems that any member has reported, and the replicas that wait for disk space.
pub(super) fn all(node: &Node) -> Vec<String> {
    let Some(metadata) = node.metadata_state() else { return Vec::new() };
    // The age of the last check is measured on the node's clock, which in a simulation is not the caller's.
    let _clock = node.runtime.enter();
    let (placement, roster, mut warnings) = (metadata.placement(), metadata.roster(), SortedSet::from_iter(own(node)));
    let own_id = node.identity().map(|identity| identity.node);
    let liveness = node.liveness();
    let others = liveness.node_reports.iter().filter(|(id, _)| Some(**id) != own_id && !liveness.silent.contains(id));
    warnings.extend(others.flat_map(|(_, report)| report.warnings.iter().cloned()));

    let is_gone = |id: &NodeId| {
        !roster.profiles.contains_key(id) || roster.absent.contains(id) && liveness.progress(*id).is_down()
    };
    let waits = |voters: &Vec<NodeId>| voters.len() < placement.of(0).len() || voters.iter().any(is_gone);
    let waiting =
        Vec::from_iter((0..).zip(&placement.voters).filter(|(_, voters)| waits(voters)).map(|(shard, _)| shard));
    if !waiting.is_empty() && !roster.profiles.is_empty() {
        let shards = Numbers("shard", &waiting);
        warnings.insert(format!("no node has room for a new replica of {shards}; add a node, or free disk space"));
    }
    warnings.into_iter().collect()
}
