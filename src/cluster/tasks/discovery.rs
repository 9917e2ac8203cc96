//! Finds the members that have moved to another address, and reports why a node that has started cannot rejoin.
//!
//! Once per second, a node probes every member. While one does not respond, it also probes its seeds, and the addresses
//! that this member has claimed or that other nodes report for it. One working address is thus enough to find all nodes.
//!
//! A member that misses two probes may only be behind a broken link. If it responds through a third member, all calls to it
//! take that detour until it responds directly again. Every node thus keeps getting every shard that has a quorum.
//!
//! - ADDRESS-1: a node uses a new address of a member only after the member has responded there under its ID, and no
//!   longer responds at the old one. A copy of a node's directory therefore does not replace a node that responds.
//! - ADDRESS-2: a node commits its own new address only after it has found no copy of itself at the old one. If it finds
//!   one, it fails and answers no more probes, so that it cannot take over when the other one pauses.
//!
//! The address of another node does no harm, because each Raft request names its replica, and the handshake its cluster.
//! A copy does: it has the same ID and an older log and vote. These rules catch that mistake, but cannot exclude it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Condition, NodeInfo, PeerReport, Request, decode, encode};
use crate::cluster::raft::NodeId;
use crate::cluster::rpc::relay::Detour;
use crate::cluster::rpc::{Failure, Lane};
use crate::cluster::tasks::shared_seed::may_hide_nodes;
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};

/// The pause between two rounds of probes, and the timeout of each probe.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of rounds after its start for which a node keeps quiet about not having rejoined.
const QUIET_ROUNDS: u32 = 5;

/// The response from each probed address, or the reason why there was none.
type Responses = SortedMap<String, Result<(NodeInfo, PeerReport), Failure>>;

/// Probes the other nodes for as long as the node `own` runs.
pub(crate) async fn run(node: Arc<Node>, own: NodeId) {
    let (table, here) = (&node.peer_table, &node.config().address);
    let (mut hints, mut missing) = (SortedSet::<(NodeId, String)>::new(), SortedSet::new());
    let (mut round, mut has_rejoined, mut last_called) = (0_u32, false, None);
    let (mut candidates, mut lonely) = (Vec::new(), 0);
    table.set_lacks_peers(false);
    loop {
        let recorded = recorded_addresses(&node);
        let current = |(id, address): (&NodeId, &String)| (*id, table.address_of(*id).unwrap_or(address.clone()));
        let peers: SortedMap<_, _> = recorded.iter().filter(|(id, _)| **id != own).map(current).collect();
        let old_self = recorded.get(&own).filter(|address| *address != here);

        let mut addresses: SortedSet<String> = peers.values().chain(old_self).cloned().collect();
        let is_wanted = |id: &NodeId| peers.contains_key(id) && (round == 0 || missing.contains(id));
        addresses.extend(hints.into_iter().chain(recorded.clone()).filter(|(id, _)| is_wanted(id)).map(|it| it.1));
        if !has_rejoined || !missing.is_empty() {
            addresses.extend(node.seeds().await);
        }
        addresses.remove(here);
        let relayed = probe_detours(&node, std::mem::take(&mut candidates));
        let responses = probe_all(&node, addresses).await;

        let mut conditions = SortedMap::new();
        for (id, known) in &peers {
            // ADDRESS-1: the known address comes first. It may also be an alias that still leads to the node.
            let confirmed = [known].into_iter().chain(responses.keys()).find(|at| is_at(&responses, *id, at));
            let alias = Some(known).filter(|at| responder(&responses, at).is_some_and(|(info, _)| info.node == *id));
            if let Some(address) = confirmed.or(alias) {
                table.set_address(*id, address.clone());
                conditions.extend(responder(&responses, address).map(|(_, report)| (*id, report.condition)));
            }
        }
        missing =
            peers.keys().copied().filter(|id| !peers.get(id).is_some_and(|at| is_at(&responses, *id, at))).collect();
        let mut relayed = Vec::from_iter(relayed.join_all().await.into_iter().flatten());
        relayed.retain(|(_, detour, _)| !conditions.contains_key(&detour.node));
        let detours: SortedMap<_, _> =
            relayed.iter().map(|(address, detour, _)| (address.clone(), detour.clone())).collect();
        let direct = Vec::from_iter(peers.iter().filter(|(id, _)| !missing.contains(id)).map(|(_, address)| address));
        for (id, address) in peers.iter().filter(|(id, _)| !conditions.contains_key(id) && !direct.is_empty()) {
            let next = || Detour { via: direct[(round as usize + own as usize) % direct.len()].clone(), node: *id };
            candidates.push((address.clone(), detours.get(address).cloned().unwrap_or_else(next)));
        }
        node.peers().set_detours(detours);
        conditions.extend(relayed.into_iter().map(|(_, detour, condition)| (detour.node, condition)));
        // A member that has been replaced has started, although under another ID.
        let runs = |id: &NodeId| {
            conditions.contains_key(id) || peers.get(id).is_none_or(|at| responder(&responses, at).is_some())
        };
        let is_majority = |ids: Vec<NodeId>| 2 * ids.iter().filter(|id| runs(id)).count() > ids.len();
        let lacks_voters = |shard| {
            let voters = node.local_shard_info(shard).voters;
            // The known voters of the metadata shard may be outdated, so they do not suffice.
            let could_elect =
                || is_majority(voters.clone()) && (shard > 0 || is_majority(recorded.keys().copied().collect()));
            (shard == 0 || voters.contains(&own)) && !node.has_quorum(shard) && !could_elect()
        };
        let answered = responses.iter().map(|(address, response)| (address, response.is_ok()));
        // A seed that has not started refuses the connection, or has no address yet. Silence may be a firewall. A member's
        // old address is often silent too, so it does not count.
        let is_silent =
            |seed: &String| responses.get(seed).is_some_and(|it| it.as_ref().is_err_and(Failure::is_timeout));
        let is_unsure = node.config().seeds.iter().any(is_silent) || may_hide_nodes(&node, answered);
        let is_lonely = node.shard_ids().any(lacks_voters) && !is_unsure;
        lonely = if is_lonely { lonely + 1 } else { 0 };
        table.set_lacks_peers(lonely > QUIET_ROUNDS && node.is_complete(0) && node.has_voted());
        let is_heard = round - last_called.unwrap_or(0) < QUIET_ROUNDS;
        table.set_unreachable(!is_heard && conditions.values().any(|it| *it == Condition::Healthy) && has_rejoined);
        table.set_conditions(conditions);

        // ADDRESS-2
        let twin = old_self.filter(|address| is_at(&responses, own, address));
        table.set_duplicate(twin.is_some());
        if let Some(address) = twin {
            let limit = format!(
                "a node with a copy of this data directory is running at {address}; stop this node, or stop that one \
                 and restart this one"
            );
            // The only member of a cluster shares no Raft group with its copy, so both can go on.
            if !peers.is_empty() {
                let value = node.registry().context().dir.display().to_string();
                return node.fail(Error::InvalidConfig { setting: "data_dir", value, limit }).await;
            }
            has_rejoined = false;
            node.set_refusal(Some(limit));
        } else {
            table.set_address(own, here.clone());
        }
        if !has_rejoined && twin.is_none() {
            has_rejoined = node.has_quorum(0);
            let is_called = last_called.is_some_and(|called| round - called < QUIET_ROUNDS);
            let is_late = !has_rejoined && round >= QUIET_ROUNDS;
            node.set_refusal(is_late.then(|| explain_isolation(&node, &responses, is_called)).flatten());
        }

        sleep(INTERVAL).await;
        hints = table.take_callers();
        last_called = if table.take_is_called() { Some(round) } else { last_called };
        for (info, report) in responses.into_values().flatten() {
            hints.extend(report.addresses.into_iter().chain([(info.node, info.address)]));
        }
        round = round.saturating_add(1);
    }
}

/// Returns the committed address of each member. Right after a start, the member list may be older than the membership
/// of the metadata shard.
fn recorded_addresses(node: &Node) -> SortedMap<NodeId, String> {
    let membership = Arc::clone(&node.rafts()[0].metrics().borrow().membership_config);
    let replicas = membership.membership().nodes().map(|(id, replica)| (*id, replica.addr.clone()));
    replicas.chain(node.shard(0).state.members().all.into_iter().map(|(id, member)| (id, member.address))).collect()
}

async fn probe_all(node: &Arc<Node>, addresses: SortedSet<String>) -> Responses {
    let (mut probes, request) = (JoinSet::new(), Request::Probe(node.greeting()));
    for address in addresses {
        let (node, request) = (Arc::clone(node), request.clone());
        probes.spawn(async move {
            let response = node.peers().call_directly(&address, Lane::Control, encode(&request), INTERVAL).await;
            let response: Result<(NodeInfo, _), _> = response.map_err(|error| error.source).and_then(|bytes| {
                // Older releases send no report.
                let report = PeerReport { condition: Condition::Healthy, addresses: Vec::new() };
                let decoded = decode(&bytes).or_else(|| Some((decode(&bytes)?, report)));
                decoded.ok_or_else(|| io::Error::other("its response cannot be decoded").into())
            });
            if let Ok((info, _)) = &response {
                // The round may still wait for the very node through which the detour leads.
                node.peers().end_detour(&address, info.node);
                if info.address != address {
                    node.peers().mark_alias(&address);
                }
            }
            (address, response)
        });
    }
    probes.join_all().await.into_iter().collect()
}

/// Starts to probe members through other members. Each task yields its member's address, detour and condition, if the
/// member has responded.
fn probe_detours(node: &Arc<Node>, detours: Vec<(String, Detour)>) -> JoinSet<Option<(String, Detour, Condition)>> {
    let probes = detours.into_iter().map(|(address, detour)| {
        let (peers, request) = (node.peers().clone(), encode(&Request::Probe(node.greeting())));
        async move {
            let response = peers.call_via(&detour, Lane::Control, request, INTERVAL).await.ok()?;
            let (info, report): (NodeInfo, PeerReport) = decode(&response)?;
            (info.node == detour.node && info.address == address).then_some((address, detour, report.condition))
        }
    });
    probes.collect()
}

fn responder<'a>(responses: &'a Responses, address: &str) -> Option<&'a (NodeInfo, PeerReport)> {
    responses.get(address)?.as_ref().ok()
}

/// Returns whether the node `id` has responded at `address`, and advertises that address.
fn is_at(responses: &Responses, id: NodeId, address: &str) -> bool {
    responder(responses, address).is_some_and(|(info, _)| info.node == id && info.address == address)
}

/// Describes the network problem that keeps this node from rejoining, if there is one. `is_called` says whether another
/// node has called this one recently.
fn explain_isolation(node: &Node, responses: &Responses, is_called: bool) -> Option<String> {
    if let Some(problem) = node.tls_problem().filter(|_| !is_called) {
        return Some(problem);
    }
    if responses.values().flatten().any(|(info, _)| info.node != 0) {
        return (!is_called).then(|| {
            format!(
                "this node reaches other nodes, but none of them reaches it at {}; advertise an address that they can \
                 connect to, and check the firewall",
                node.config().address
            )
        });
    }
    let describe = |(address, response): (&String, &Result<_, Failure>)| match response {
        Ok(_) => format!("{address}: the node there is not a member"),
        Err(reason) => format!("{address}: {reason}"),
    };
    let causes: Vec<String> = responses.iter().map(describe).collect();
    (!causes.is_empty()).then(|| {
        format!(
            "this node cannot reach any other node ({}); start them, or give their new addresses as seeds",
            causes.join("; ")
        )
    })
}
