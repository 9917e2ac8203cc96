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
use crate::cluster::raft::runtime::blocking;
use crate::common::sorted::SortedMap;

const ROUND: Duration = Duration::from_millis(250);
/// The interval between two connections to a paused node. Each stays in its kernel's backlog until the node wakes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a node still counts as paused. After waking, its members have to find the coordinator.
const PAUSE_KEPT: Duration = Duration::from_secs(5);

/// Runs for as long as the node does.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut paused, mut probed_at) = (SortedMap::<String, Instant>::new(), None::<Instant>);
    let mut last_round = Instant::now();
    loop {
        let silent = blocking(|| node.sessions().silent_for(node.groups(), MEMBER_SESSION_TIMEOUT / 2));
        if !silent.is_empty() && probed_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            probed_at = Some(Instant::now());
            paused.extend(find_paused(&node, &silent).await.into_iter().map(|name| (name, Instant::now())));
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

/// Returns the names of the nodes of `sessions` that accept a connection but do not respond.
async fn find_paused(node: &Arc<Node>, sessions: &[u64]) -> Vec<String> {
    let mut probes = JoinSet::new();
    for (id, member) in node.members() {
        if !node.is(id) && sessions.iter().any(|session| is_of_node(*session, &member.name)) {
            let node = Arc::clone(node);
            probes.spawn(async move {
                let since = Instant::now();
                // A successor at the same address responds or refuses at once.
                let is_silent = node.probe(id).await.is_none() && since.elapsed() >= STATUS_TIMEOUT;
                (is_silent && node.peers().is_listening(&member.address, STATUS_TIMEOUT).await).then_some(member.name)
            });
        }
    }
    probes.join_all().await.into_iter().flatten().collect()
}
