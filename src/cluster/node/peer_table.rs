//! What a node has learned about the other nodes by probing them: where they are now, and whether they can store data.
//!
//! The member list has each node's address, but a node that has moved needs a quorum to change it, and the quorum may
//! need that node. The addresses in this table therefore take precedence. They are not persisted.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::protocol::node::{Condition, NodeInfo};
use crate::cluster::raft::NodeId;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::platform::sync::plain::Mutex;

/// The most nodes whose incoming probes are remembered between two rounds.
const CALLERS_MAX: usize = 1024;

/// The results of [discovery](crate::cluster::tasks::discovery). No other lock is taken while its lock is held.
#[derive(Debug, Default)]
pub(crate) struct PeerTable(Mutex<State>);

/// For how long a caller that was turned away counts.
const KEPT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct State {
    /// The address at which each node last responded under its ID.
    addresses: SortedMap<NodeId, String>,
    /// The condition of each other node that responded in the last round.
    conditions: SortedMap<NodeId, Condition>,
    /// The nodes that have probed this one since the last round, with the addresses that they claim.
    callers: SortedSet<(NodeId, String)>,
    /// Whether a member has called this node since the last round.
    is_called: bool,
    /// Whether this node has found another node with its own ID.
    is_duplicate: bool,
    /// The other cluster whose nodes last took this node's address for that of their member, and when.
    claim: Option<(u128, Instant)>,
    /// Why the TLS handshake with a caller last failed, and when.
    tls_failure: Option<(String, Instant)>,
    /// Whether too few nodes have responded for several seconds to form a quorum, or a new cluster.
    lacks_peers: bool,
    /// Whether this node reaches other members, and none has called it for several seconds.
    is_unreachable: bool,
    /// The members that ran too old a release when they last responded, each with the reason to refuse it.
    outdated: SortedMap<NodeId, String>,
}

impl PeerTable {
    /// Returns the reason to refuse `node`, if its release is too old.
    pub(crate) fn outdated(&self, node: NodeId) -> Option<String> {
        self.0.lock().outdated.get(&node).cloned()
    }

    pub(crate) fn set_outdated(&self, node: NodeId, reason: Option<String>) {
        let outdated = &mut self.0.lock().outdated;
        match reason {
            Some(reason) => outdated.insert(node, reason),
            None => outdated.remove(&node),
        };
    }

    /// Returns the address at which `node` last responded, if it has since this node started.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.0.lock().addresses.get(&node).cloned()
    }

    pub(crate) fn set_address(&self, node: NodeId, address: String) {
        self.0.lock().addresses.insert(node, address);
    }

    /// Returns the addresses of the other nodes that responded in the last round.
    pub(crate) fn reachable(&self) -> Vec<(NodeId, String)> {
        let state = self.0.lock();
        state.conditions.keys().filter_map(|id| Some((*id, state.addresses.get(id)?.clone()))).collect()
    }

    /// Returns the condition of each other node that responded in the last round.
    pub(crate) fn conditions(&self) -> SortedMap<NodeId, Condition> {
        self.0.lock().conditions.clone()
    }

    /// Returns whether any other node reported `condition` in the last round.
    pub(crate) fn has_any(&self, condition: Condition) -> bool {
        self.0.lock().conditions.values().any(|reported| *reported == condition)
    }

    pub(crate) fn set_conditions(&self, conditions: SortedMap<NodeId, Condition>) {
        self.0.lock().conditions = conditions;
    }

    /// Remembers the sender of a probe.
    pub(crate) fn record_caller(&self, caller: NodeInfo) {
        let mut state = self.0.lock();
        if caller.node != 0 && state.callers.len() < CALLERS_MAX {
            state.callers.insert((caller.node, caller.address));
            state.is_called = true;
        }
    }

    /// Notes a call from a member that is not a probe. Earlier releases send no regular probes.
    pub(crate) fn record_call(&self) {
        self.0.lock().is_called = true;
    }

    /// Returns whether a member has called this node since the last use of this method.
    pub(crate) fn take_is_called(&self) -> bool {
        std::mem::take(&mut self.0.lock().is_called)
    }

    /// Records whether another node runs with this node's ID (ADDRESS-2).
    pub(crate) fn set_duplicate(&self, is_duplicate: bool) {
        self.0.lock().is_duplicate = is_duplicate;
    }

    pub(crate) fn is_duplicate(&self) -> bool {
        self.0.lock().is_duplicate
    }

    /// Records that a node of the cluster `cluster` has called this node's address.
    pub(crate) fn record_claim(&self, cluster: u128) {
        self.0.lock().claim = Some((cluster, Instant::now()));
    }

    /// Returns the other cluster that keeps calling this node's address, if there is one.
    pub(crate) fn claim(&self) -> Option<u128> {
        self.0.lock().claim.filter(|(_, at)| at.elapsed() < KEPT).map(|(cluster, _)| cluster)
    }

    pub(crate) fn record_tls_failure(&self, cause: String) {
        self.0.lock().tls_failure = Some((cause, Instant::now()));
    }

    /// Returns why the TLS handshake with a caller has failed lately. Anyone can cause that, so it only explains other problems.
    pub(crate) fn tls_failure(&self) -> Option<String> {
        self.0.lock().tls_failure.clone().filter(|(_, at)| at.elapsed() < KEPT).map(|(cause, _)| cause)
    }

    /// Records whether this node can do nothing until more nodes start.
    pub(crate) fn set_lacks_peers(&self, lacks_peers: bool) {
        self.0.lock().lacks_peers = lacks_peers;
    }

    pub(crate) fn lacks_peers(&self) -> bool {
        self.0.lock().lacks_peers
    }

    pub(crate) fn set_unreachable(&self, is_unreachable: bool) {
        self.0.lock().is_unreachable = is_unreachable;
    }

    /// Returns whether this node reaches other members, and none has called it for several seconds.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.0.lock().is_unreachable
    }

    /// Returns the senders of the probes since the last call, with the addresses that they claim.
    pub(crate) fn take_callers(&self) -> SortedSet<(NodeId, String)> {
        std::mem::take(&mut self.0.lock().callers)
    }
}
