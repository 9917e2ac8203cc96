//! How a new node gets its identity: it bootstraps a cluster with other new nodes, or joins an existing one.
//!
//! - NODE-1: a cluster is bootstrapped once, by all seeds or the first `bootstrap_expect`, and only while none of them has
//!   an identity. The node whose name sorts first creates the bootstrap configuration, and no node accepts a second one.
//! - NODE-2: a node without an identity that meets a member joins. So a node that has lost its disk rejoins and never
//!   bootstraps. A node that would bootstrap alone first waits to see whether members contact it.
//! - NODE-3: the initial members know each other, and each one gives the others their identities, including a node that
//!   has lost its disk since. This stops once any of them has voted: a node that has forgotten its vote could vote
//!   twice, and its empty log could replace committed entries.
//! - NODE-4: each initial member's log starts with the voter set, but no node campaigns until all have an identity, or
//!   a majority has had one for some time. A node lost after that is an unavailable member and can be replaced.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::cluster::compat::FEATURE_LEVEL;
use crate::cluster::config::ClusterConfig;
use crate::cluster::node::Node;
use crate::cluster::protocol::compat;
use crate::cluster::protocol::node::{BootstrapConfig, Fault, NodeInfo, Request};
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::Item;
use crate::cluster::rpc::Lane;
use crate::cluster::tasks::isr_monitor;
use crate::cluster::tasks::shared_seed::{SharedSeed, may_hide_nodes};
use crate::common::error::Result;
use crate::common::node_identity::Identity;
use crate::common::sorted::CompactSort;

/// The pause between two attempts of a new node to contact the other nodes, while it bootstraps or joins a cluster.
const ROUND: Duration = Duration::from_millis(200);
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a majority of the initial members waits for the rest before it starts elections.
const BEGIN_MAX: Duration = Duration::from_secs(5);

/// How long a new node keeps quiet about the nodes that it is waiting for.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// Obtains a cluster ID and node ID for a new node, by joining an existing cluster or starting to bootstrap a new one.
/// Retries until one succeeds.
///
/// # Errors
/// [`Error::Io`](crate::Error::Io) or [`Error::StorageFull`](crate::Error::StorageFull) if the identity cannot be
/// persisted.
pub(crate) async fn obtain_identity(node: &Node) -> Result<Identity> {
    let ClusterConfig { name, address, .. } = node.config();
    let expect = node.config().initial_member_count();
    let founders = node.config().initial_members();
    let (attempt, mut has_met_a_member) = (node.random_id() as u64, false);
    if founders == [address.clone()] && !node.config().is_address_new {
        tokio::time::sleep(3 * isr_monitor::INTERVAL).await; // NODE-2
    }
    let (since, mut shared_seed) = (Instant::now(), node.config().shared_seed().map(|_| SharedSeed::default()));
    loop {
        let (mut new, mut rejection, mut responses, mut is_unsure) = (Vec::new(), None, Vec::new(), false);
        if founders.contains(address) {
            new.push((name.clone(), address.clone()));
        }
        for seed in node.seeds().await {
            let (asked_at, greeting) = (Instant::now(), greet(node, &seed).await);
            // A seed that has not started refuses the connection, or has no address yet. Silence may be a firewall.
            is_unsure |= greeting.is_none() && asked_at.elapsed() >= RPC_TIMEOUT && node.config().seeds.contains(&seed);
            responses.push((seed.clone(), greeting.clone()));
            let Some(greeting) = greeting else { continue };
            if greeting.cluster.is_some() {
                // The cluster may have formed with this node as an initial member. Joining would reserve a second ID.
                if let Some(identity) = node.identity() {
                    return Ok(identity);
                }
                has_met_a_member = true;
                node.peer_table.set_lacks_peers(false);
                match join(node, &seed, attempt).await {
                    Some(Ok(bootstrap)) => {
                        // The cluster may have ACLs or users that this node has not loaded yet.
                        node.access_cache().set_stale(true);
                        return node.accept(Identity {
                            remote: (1..bootstrap.layout.shards).collect(),
                            ..Identity::new(bootstrap)
                        });
                    }
                    Some(Err(Fault::Refused(reason))) => rejection = Some(reason),
                    Some(Err(Fault::NotLeader(_) | Fault::NotReady)) | None => {}
                }
            } else if greeting.node == 0 && greeting.expect == expect && founders.contains(&seed) {
                new.push((greeting.name, greeting.address));
            }
        }
        if let Some(identity) = node.identity() {
            return Ok(identity);
        }
        let (is_late, is_new) = (since.elapsed() > QUIET_TIME, !has_met_a_member && !node.has_rejoin_address());
        match shared_seed.as_mut().map(|seed| seed.observe(&responses, expect)) {
            Some(Ok(members)) => new = members,
            Some(Err(reason)) => {
                new.clear();
                rejection =
                    rejection.or((is_late && is_new).then(|| format!("no cluster has formed, because {reason}")));
            }
            None => {}
        }
        is_unsure |= may_hide_nodes(node, responses.iter().map(|(address, it)| (address, it.is_some())));
        node.peer_table.set_lacks_peers(is_late && is_new && new.len() < expect as usize && !is_unsure);
        new.compact_sort();
        new.dedup();
        let namesakes = new.windows(2).find(|pair| pair[0].0 == pair[1].0);
        if let Some([(name, one), (_, other)]) = namesakes {
            rejection = Some(format!("{one} and {other} are both named {name:?}: give one of them another name"));
        } else if !has_met_a_member
            && !node.has_rejoin_address()
            && new.len() == expect as usize
            && new[0] == (name.clone(), address.clone())
            && let Some(releases) = check_releases(node, &new).await
        {
            let Err(reason) = releases else {
                let layout = node.config().layout_for(new.len());
                let bootstrap = BootstrapConfig { cluster: node.random_id(), layout, node: 1 };
                return node.accept(Identity { initial_members: new, ..Identity::new(bootstrap) });
            };
            rejection = Some(reason);
        }
        node.set_refusal(rejection.or_else(|| node.tls_problem().filter(|_| is_late)));
        tokio::time::sleep(ROUND).await;
    }
}

async fn join(node: &Node, seed: &str, attempt: u64) -> Option<Result<BootstrapConfig, Fault>> {
    if let Err(reason) = check_release(node, seed).await? {
        return Some(Err(Fault::Refused(reason)));
    }
    let (name, address) = (node.config().name.clone(), node.config().address.clone());
    let request = Request::JoinWithLevel { name, address, attempt, level: FEATURE_LEVEL };
    node.ask(seed, Lane::Control, &request, node.config().request_timeout).await
}

/// Returns the reason to refuse the node at `address` if its release is too old, or `None` if it does not respond.
async fn check_release(node: &Node, address: &str) -> Option<Result<(), String>> {
    let request = Request::Applied { node: 0, name: String::new(), from: String::new() };
    let response = node.router().call(address, Lane::Control, &request, RPC_TIMEOUT).await.ok()?;
    Some(compat::decode_applied(&format!("at {address}"), &response)?.map(drop))
}

/// Does [`check_release`] for the other initial members of a new cluster.
async fn check_releases(node: &Node, members: &[(String, String)]) -> Option<Result<(), String>> {
    for (_, address) in members.iter().filter(|(_, address)| *address != node.config().address) {
        if let Err(reason) = check_release(node, address).await? {
            return Some(Err(reason));
        }
    }
    Some(Ok(()))
}

/// Completes the bootstrap: gives every initial member its identity, starts elections and commits the member list. If
/// the disk is full, waits for free space.
///
/// # Errors
/// [`Error::Io`](crate::Error::Io) if the completion cannot be persisted.
pub(crate) async fn complete_bootstrap(node: &Node, identity: &Identity) -> Result<()> {
    let initial_members = &identity.initial_members;
    let begin = |shard| *node.shard(shard).has_begun.lock() = true;
    let mut most_since = None;
    while node.shard(0).state.members().last_id == 0 {
        let placed = assign_identities(node, identity).await;
        let is_late =
            placed > initial_members.len() / 2 && most_since.get_or_insert_with(Instant::now).elapsed() > BEGIN_MAX;
        for (shard, raft) in (0..identity.layout.initial).zip(node.rafts().iter()).collect::<Vec<_>>() {
            let has_leader = raft.metrics().borrow().current_leader.is_some();
            let is_first = placed == initial_members.len() && u64::from(shard) % placed as u64 + 1 == identity.node;
            if is_first || is_late || has_leader {
                begin(shard); // NODE-4
            }
            if is_first && node.open_shards().wal.vote(shard).is_none() {
                // Campaign without waiting for the election timeout. This fails only if the node has stopped.
                let _ = raft.trigger().elect().await;
            }
        }
        // Commit the member list as soon as there is a leader: until then no node is a member or can leave.
        if timeout(ROUND, node.until(0, |now| now.current_leader.map(drop))).await.is_ok() {
            begin(0); // The current leader may stop before it commits.
            // A failure is retried in the next iteration.
            let _ = node.commit_item(Item::Bootstrap { members: initial_members.clone() }).await;
        }
    }
    node.update_router();
    node.shard_ids().for_each(begin);
    node.update_identity(|identity| identity.initial_members.clear()).await
}

/// Sends the cluster ID and a node ID to each initial member of a new cluster that has none yet. Sends nothing once any
/// of them has voted, because a member that lost its disk could vote twice (invariant NODE-3). Returns how many initial
/// members have their IDs, including this node.
async fn assign_identities(node: &Node, identity: &Identity) -> usize {
    let (mut there, mut new) = (Vec::new(), Vec::new());
    for (id, (_, address)) in (1..).zip(&identity.initial_members).filter(|(id, _)| *id != identity.node) {
        match greet(node, address).await.map(|greeting| greeting.node) {
            Some(0) => new.push((id, address)),
            Some(place) if place == id => there.push((id, address)),
            _ => {}
        }
    }
    let mut placed = 1 + there.len();
    if new.is_empty() || placed + new.len() < identity.initial_members.len() {
        return placed;
    }
    // Check for votes only now: a leader elected with a forgotten vote also needed another one, which is visible by
    // now.
    for (id, address) in there {
        if !greet(node, address).await.is_some_and(|greeting| greeting.node == id && !greeting.has_voted) {
            return placed;
        }
    }
    if node.has_voted() {
        return placed;
    }
    for (id, address) in new {
        let config = BootstrapConfig { cluster: identity.cluster, layout: identity.layout, node: id };
        let request = Request::BootstrapWithLayout { config, initial_members: identity.initial_members.clone() };
        let taken: Option<Result<(), Fault>> = node.ask(address, Lane::Control, &request, RPC_TIMEOUT).await;
        placed += usize::from(taken.is_some_and(|taken| taken.is_ok()));
    }
    placed
}

async fn greet(node: &Node, address: &str) -> Option<NodeInfo> {
    node.ask(address, Lane::Control, &Request::Probe(node.greeting()), RPC_TIMEOUT).await
}

/// Notifies the cluster that this newly admitted node has started. Retries until the notification is committed.
pub(crate) async fn confirm_join(node: &Node, id: NodeId) {
    loop {
        for seed in node.seeds().await {
            let request = Request::CommitMetadata(Item::ConfirmJoin { node: id });
            let reply =
                node.ask::<Result<u64, Fault>>(&seed, Lane::Control, &request, node.config().request_timeout).await;
            if reply.is_some_and(|reply| reply.is_ok()) {
                return;
            }
        }
        tokio::time::sleep(ROUND).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::Arc;

    use openraft::raft::VoteRequest;

    use super::*;
    use crate::broker::Broker;
    use crate::cluster::protocol::node::{Replica, encode};
    use crate::cluster::raft::{LogId, Vote};
    use crate::cluster::rpc::transport::Sockets;
    use crate::cluster::rpc::{Hello, PeerSecurity, RpcClient};

    /// The names and addresses of three initial members. The tests simulate the loss of the first one's disk.
    struct Founders(Vec<(String, String)>);

    impl Founders {
        fn new() -> Self {
            let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
            let addresses = listeners.map(|listener| listener.local_addr().expect("it is bound").to_string());
            Self(["a", "b", "c"].map(String::from).into_iter().zip(addresses).collect())
        }

        fn open(&self, at: usize) -> Broker {
            let (name, address) = &self.0[at];
            let seeds = self.0.iter().map(|(_, address)| address);
            let cluster = ClusterConfig::new(name, address).seeds(seeds).insecure();
            Broker::builder().in_memory().cluster(cluster).open().expect("a node")
        }

        /// Returns the request with which the first member assigns `node` its identity.
        fn place(&self, node: NodeId) -> Request {
            let config = BootstrapConfig { cluster: 7, layout: crate::common::shard_layout::Layout::new(2), node };
            Request::BootstrapWithLayout { config, initial_members: self.0.clone() }
        }

        /// Sends a request to `node`, as the first member did before it lost its disk. Returns whether the response was
        /// non-empty.
        fn tell(&self, node: NodeId, request: &Request) -> bool {
            let telling = async {
                let peers = RpcClient::new(Arc::new(Sockets), Hello { cluster: 0, node: 0 }, PeerSecurity::Insecure);
                let answer =
                    peers.call(&self.0[node as usize - 1].1, Lane::Control, encode(request), RPC_TIMEOUT).await;
                !answer.expect("answered").is_empty()
            };
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(telling)
        }
    }

    /// Without its identity the node would wait forever, and so would the other initial members.
    #[test]
    fn initial_member_wiped_before_first_vote_keeps_its_id() {
        for given in [&[2][..], &[2, 3]] {
            let initial_members = Founders::new();
            let _others = [initial_members.open(1), initial_members.open(2)];
            // These are the first member's last requests before it loses its disk.
            given.iter().for_each(|node| assert!(initial_members.tell(*node, &initial_members.place(*node))));
            let first = initial_members.open(0);
            first.topic("orders").create().unwrap_or_else(|error| panic!("{given:?} had their identities: {error}"));
            let members = || first.cluster().expect("a cluster").status().members;
            // The topic may be committed before the member list.
            let wait = |members: &Vec<_>| members.is_empty().then(|| std::thread::sleep(ROUND)).is_none();
            let members = std::iter::repeat_with(members).take(100).find(wait).expect("the cluster has begun");
            assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3]);
        }
    }

    /// An initial member receives its identity while it pauses between two attempts. The others can complete the
    /// bootstrap before its next attempt.
    #[test]
    fn initial_member_with_identity_does_not_ask_to_join() {
        let initial_members = Founders::new();
        let brokers = [0, 1, 2].map(|at| initial_members.open(at));
        let nodes = brokers.each_ref().map(|it| Arc::clone(it.cluster().expect("a cluster").node()));
        let asking = async {
            while nodes.iter().any(|node| node.members().is_empty()) {
                tokio::time::sleep(ROUND).await;
            }
            obtain_identity(&nodes[2]).await.expect("an identity")
        };
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let identity = runtime.block_on(async { timeout(Duration::from_secs(60), asking).await }).expect("in time");
        assert_eq!((identity.node, nodes[0].shard(0).state.members().last_id), (3, 3));
    }

    /// The forgotten vote may have elected a leader that has acknowledged writes.
    #[test]
    fn initial_member_wiped_after_vote_gets_new_id() {
        let initial_members = Founders::new();
        let _others = [initial_members.open(1), initial_members.open(2)];
        [2, 3].iter().for_each(|node| assert!(initial_members.tell(*node, &initial_members.place(*node))));
        let vote = VoteRequest::new(Vote::new(1, 1), Some(LogId::default()));
        let vote = Request::Vote(Replica { shard: 0, node: 2 }, vote);
        while !initial_members.tell(2, &vote) {} // Its replicas may not have started yet.
        let first = initial_members.open(0);
        first.topic("orders").create().expect("the others have begun without it");
        assert_eq!(first.cluster().expect("a cluster").status().node, Some(4));
    }
}
