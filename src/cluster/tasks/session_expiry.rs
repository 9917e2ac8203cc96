//! Ends the silent sessions of group members while this node is their coordinator.
//!
//! - Silence does not count while the coordinator has no quorum, because it answers no heartbeat then.
//! - A member whose process is gone or unreachable loses its partitions after [`MEMBER_SESSION_TIMEOUT`].
//! - A paused process may be about to commit, so its members get their own session timeout. Its kernel still accepts
//!   connections, which tells it from the others.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::broker::group::restored::MEMBER_SESSION_TIMEOUT;
use crate::cluster::node::member_sessions::is_of_node;
use crate::cluster::node::{Node, STATUS_TIMEOUT};
use crate::cluster::raft::NodeId;
use crate::cluster::raft::runtime::blocking;
use crate::common::sorted::SortedMap;

const ROUND: Duration = Duration::from_millis(250);
/// The interval between two checks of a silent node.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a node still counts as paused. After waking, its members have to find the coordinator.
const PAUSE_KEPT: Duration = Duration::from_secs(5);
/// A probe also ends early if the timeout of another request closes their connection.
const PROBE_ATTEMPTS: usize = 4;

/// Runs for as long as the node does.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut paused, mut probed_at) = (SortedMap::<String, Instant>::new(), None::<Instant>);
    let mut last_round = Instant::now();
    loop {
        let silent = blocking(|| node.sessions().silent_for(node.groups(), MEMBER_SESSION_TIMEOUT / 2));
        if !silent.is_empty() && probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            probed_at = Some(Instant::now());
            let found = find_paused(&node, &silent, &paused).await;
            paused.extend(found.into_iter().map(|name| (name, Instant::now())));
        }
        paused.retain(|_, at| at.elapsed() < PAUSE_KEPT);
        let was_paused = std::mem::replace(&mut last_round, Instant::now()).elapsed() > MEMBER_SESSION_TIMEOUT / 2;
        if was_paused || node.leads(0) && !node.has_quorum(0) {
            node.sessions().forgive_silence();
        }
        let is_paused = |session| paused.keys().any(|name| is_of_node(session, name));
        blocking(|| node.sessions().expire(node.groups(), is_paused));
        sleep(ROUND).await;
    }
}

/// Returns the names of the nodes of `sessions` that accept a connection but do not respond. The `known` ones get no further
/// connection, because their backlogs fill up.
async fn find_paused(node: &Arc<Node>, sessions: &[u64], known: &SortedMap<String, Instant>) -> Vec<String> {
    let mut probes = JoinSet::new();
    for (id, member) in node.members() {
        if !node.is(id) && sessions.iter().any(|session| is_of_node(*session, &member.name)) {
            let (node, is_known) = (Arc::clone(node), known.contains_key(&member.name));
            probes.spawn(async move {
                let is_paused = is_silent(&node, id).await
                    && (is_known || node.peers().is_listening(&member.address, STATUS_TIMEOUT).await);
                is_paused.then_some(member.name)
            });
        }
    }
    probes.join_all().await.into_iter().flatten().collect()
}

/// Returns whether a node leaves probes unanswered. A closed port or a successor at the same address refuses them at once.
async fn is_silent(node: &Node, id: NodeId) -> bool {
    for _ in 0..PROBE_ATTEMPTS {
        let since = Instant::now();
        match node.probe(id).await {
            Some(_) => break,
            None if since.elapsed() >= STATUS_TIMEOUT => return true,
            None => {}
        }
    }
    false
}
