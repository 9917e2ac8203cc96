//! The state of one cluster node: its identity, its Raft replicas, and its RPCs to other nodes.
//!
//! - `identity`, `files` and `start_reserve`: the files in the node's `cluster/` directory.
//! - `shard` and `shard_info`: per-shard state, and each shard's leader and replicas.
//! - `propose`, `raft_network` and `leader_transfer`: committing commands, Raft RPCs and leadership transfer.
//! - `replicas` starts the Raft replicas, also of new shards, and `redirect` follows a split with a command.
//! - `replica_admin`: the operator's changes to the number of replicas. `led_shards`: what other nodes watch.
//! - `learner_pacer`: sends commits to the metadata shard's learners in batches.
//! - `election`: the election timer and the pre-vote.
//! - `liveness` and `peer_table`: which members are down, where they are now, and whether they can store data.
//! - `disk_space` and `pending_deletions`: which entries a node with little disk space accepts, and what will free some.
//! - `member_sessions`, `producer_ids` and `access_cache`: group sessions, named producers, and ACLs, quotas and users.
//! - `unsafe_recovery`: forcing a new cluster from one surviving node.

pub(crate) mod identity;
pub(crate) mod files;
pub(crate) mod peer_table;
pub(crate) mod pending_deletions;
pub(crate) mod learner_pacer;
pub(crate) mod raft_network;
pub(crate) mod producer_ids;
pub(crate) mod member_sessions;
pub(crate) mod unsafe_recovery;
pub(crate) mod access_cache;
mod certificates;
pub(crate) mod liveness;
pub(crate) mod shard;
pub(crate) mod start_reserve;
pub(crate) mod shard_info;
pub(crate) mod disk_space;
pub(crate) mod propose;
pub(crate) mod redirect;
pub(crate) mod replicas;
pub(crate) mod replica_admin;
pub(crate) mod led_shards;
pub(crate) mod leader_transfer;
pub(crate) mod election;

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::error::Fatal;
use openraft::{BasicNode, RaftMetrics};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::broker::group::GroupCoordinator;
use crate::broker::partition::replication::NodeHooks;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::registry::Registry;
use crate::cluster::append_only::AppendOnly;
use crate::cluster::config::ClusterConfig;
use crate::cluster::majority_clock::time_at_start;
use crate::cluster::node::access_cache::AccessCache;
use crate::cluster::node::disk_space::Shortfall;
use crate::cluster::node::files::prepare_shards;
use crate::cluster::node::learner_pacer::LearnerPacer;
use crate::cluster::node::led_shards::LedShards;
use crate::cluster::node::liveness::Liveness;
use crate::cluster::node::member_sessions::MemberSessions;
use crate::cluster::node::peer_table::PeerTable;
use crate::cluster::node::pending_deletions::PendingDeletions;
use crate::common::sorted::SortedMap;
use crate::log::proxy::READ_AHEAD_DEFAULT;

use crate::cluster::node::shard::Shard;
use crate::cluster::node::unsafe_recovery::force_single_member;
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::node::Replica;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, NodeInfo, Request, decode};

use crate::cluster::raft::placement::Endpoint;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::Member;
use crate::cluster::raft::state_machine::{ShardCount, ShardState};
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{NodeId, Raft, ShardId};
use crate::cluster::router::Router;
use crate::cluster::rpc::{CallError, Failure, HandshakeError, Hello, Lane, RpcClient};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::log::failure::LogFailure;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The leader lease: for this long after a leader's last message, a follower neither campaigns nor grants a vote.
pub(crate) const LEASE: Duration = Duration::from_secs(1);
/// The timeout of an RPC that asks another node for its status, and of shutting down a local Raft replica.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of threads that block on a Raft commit on behalf of remote callers.
const WAITERS: usize = 64;

/// A node of a cluster.
pub(crate) struct Node {
    registry: Arc<Registry>,
    settings: ClusterConfig,
    peers: RpcClient,
    routes: Arc<Router>,
    pub(crate) peer_table: Arc<PeerTable>,
    /// The runtime of the node's tasks, whose clock has taken all the node's timestamps.
    pub(crate) runtime: tokio::runtime::Handle,
    shortfall: Shortfall,
    /// The size of each shard's files at the last check. The lock guards only this field.
    shard_bytes: Mutex<SortedMap<ShardId, u64>>,
    pub(crate) learner_pacer: Arc<LearnerPacer>,
    pub(crate) deletions: PendingDeletions,
    /// A lock that a shard holds while it sleeps to enforce `catch_up_rate`. Shards therefore sleep in turn, and share
    /// one rate limit.
    throttle: tokio::sync::Mutex<()>,
    waiters: tokio::sync::Semaphore,
    proposals: Arc<Proposals>,
    /// The node's persistent cluster ID and node ID, or `None` before it has bootstrapped or joined a cluster. The lock
    /// guards only this field.
    identity: Mutex<Option<Identity>>,
    /// Serializes writes of the identity file. It is a separate lock so that heartbeats, which read `identity`, never
    /// wait for the disk.
    identity_write_lock: Mutex<()>,
    open_shards: OnceLock<OpenShards>,
    rafts: AppendOnly<Raft>,
    pub(crate) led_shards: LedShards,
    /// The Kafka listeners, in the order in which they were opened. The lock guards only this field.
    listeners: Mutex<Vec<Endpoint>>,
    groups: Arc<GroupCoordinator>,
    rules: AccessCache,
    /// A handle to this node's broker, used to serve consumer group admin requests from other nodes.
    broker: Broker,
    /// The sessions of group members, used while this node is the coordinator.
    sessions: MemberSessions,
    /// The members' state at the last check. No other lock is taken while this one is held.
    liveness: Mutex<Liveness>,
    /// Notified when a shard's leader or log position changes.
    shard_changes: Notify,
    /// The error that stopped this node's participation in the cluster. The lock guards only this field.
    failure: Mutex<Option<Error>>,
    /// Notified when `failure` is set.
    failed: Notify,
    /// The reason why this node cannot bootstrap, join or rejoin. The lock guards only this field.
    refusal: Mutex<Option<String>>,
    /// The address of a member whose cluster still lists a node with this node's name, typically because this node lost
    /// its disk. This node can rejoin through that address. The lock guards only this field.
    rejoin_address: Mutex<Option<String>>,
}

/// A node's Raft log and the state of each shard (Raft group). They are opened once the node has a cluster ID and node
/// ID.
#[derive(Debug)]
pub(crate) struct OpenShards {
    pub(crate) wal: Arc<Wal>,
    /// The per-shard state, indexed by shard ID.
    pub(crate) shards: AppendOnly<Shard>,
    pub(crate) count: Arc<ShardCount>,
    /// Held while a shard is added, or becomes local or remote, because a new shard starts with its parent's locality.
    pub(crate) locality_lock: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Node {
    /// Returns this node's Raft replica of `shard`. Returns `None` if `node` is not this node's ID or the replica is
    /// not running.
    pub(crate) fn replica(&self, Replica { shard, node }: Replica) -> Option<&Raft> {
        self.rafts().get(shard as usize).filter(|_| self.is(node))
    }

    /// Creates a node without starting any task. If the directory has an identity file, also opens the node's shards.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the directory has topics but belongs to no cluster, and any error from reading the
    /// node's files.
    pub(crate) fn open(broker: &Broker, settings: ClusterConfig, peers: RpcClient) -> Result<Arc<Self>> {
        let registry = broker.registry();
        let context = registry.context();
        // Until the members are known, the node can only route to itself.
        let seeds = vec![settings.address.clone()];
        let routes = Router::new(peers.clone(), seeds, settings.request_timeout, READ_AHEAD_DEFAULT as usize);
        let proposals = Arc::new(Proposals::new(Arc::clone(&routes)));
        proposals.levels.expect_reports();
        let known = Identity::read(context)?;
        if known.is_none() && !registry.names().is_empty() {
            return Err(Error::InvalidConfig {
                setting: "data_dir",
                value: context.dir.display().to_string(),
                limit: "the directory has topics, but a new node must start without topics; use an empty directory"
                    .into(),
            });
        }
        broker.cluster_hooks().set_role(crate::broker::partition::replication::Role::Node(Arc::clone(&proposals) as _));
        let rules = AccessCache::of(broker)?;
        let (registry, identity, taken_up, rafts) =
            (Arc::clone(registry), Mutex::new(None), OnceLock::new(), AppendOnly::default());
        let node = Arc::new(Self {
            registry,
            settings,
            peers,
            routes,
            peer_table: Arc::default(),
            runtime: tokio::runtime::Handle::current(),
            shortfall: Shortfall::default(),
            shard_bytes: Mutex::default(),
            learner_pacer: Arc::new(LearnerPacer::new(Arc::clone(broker.registry()))),
            deletions: PendingDeletions::default(),
            identity_write_lock: Mutex::default(),
            throttle: tokio::sync::Mutex::default(),
            waiters: tokio::sync::Semaphore::new(WAITERS),
            proposals,
            identity,
            open_shards: taken_up,
            rafts,
            led_shards: LedShards::default(),
            listeners: Mutex::default(),
            groups: Arc::clone(broker.all_groups()),
            rules,
            broker: broker.detached(),
            sessions: MemberSessions::default(),
            liveness: Mutex::default(),
            shard_changes: Notify::new(),
            failure: Mutex::new(None),
            failed: Notify::new(),
            refusal: Mutex::new(None),
            rejoin_address: Mutex::new(None),
        });
        if let Some(known) = known {
            let id = known.node;
            node.load_shards(known)?;
            if node.rules.has_auth_settings() || !node.members().contains_key(&id) {
                node.rules.set_stale(true);
            }
        }
        Ok(node)
    }

    /// Opens the node's Raft log and the state machine of each shard, and persists `identity` with its restart counter
    /// (`incarnation`) incremented. Does nothing if the shards are already open.
    pub(crate) fn load_shards(&self, mut identity: Identity) -> Result<()> {
        if self.open_shards.get().is_some() {
            return Ok(());
        }
        let context = self.registry.context();
        blocking(|| {
            // A node that has started before may have voted, so a missing Raft log is an error after the first start.
            let wal = Arc::new(Wal::open(context, identity.incarnation == 0, self.settings.log_segment_bytes)?);
            prepare_shards(context, &wal, identity.layout)?;
            start_reserve::adjust(context);
            let mut forced = None;
            if identity.is_recovering {
                forced = Some(force_single_member(context, &wal, &identity, &self.settings)?);
                identity.remote.clear();
            }
            let identity = Identity { incarnation: identity.incarnation + 1, ..identity };
            identity.write(context)?;
            let count = ShardCount::new(identity.layout);
            let mut states = vec![ShardState::open(&self.registry, &count, 0, None)?];
            for shard in 1..identity.layout.shards {
                states.push(ShardState::open(&self.registry, &count, shard, Some(&states[0]))?);
            }
            forced
                .iter()
                .for_each(|forced| states.iter().for_each(|state| state.set_forced_membership(forced.clone())));
            let queue = |(shard, state): (_, &Arc<ShardState>)| (Arc::clone(state.places()), identity.locality(shard));
            let (clock, last_entry_at) = (&self.registry.context().clock, states[0].places().clock().now());
            clock.correct(time_at_start(clock.own_time(), last_entry_at)); // CLOCK-3
            self.proposals.open(identity.layout, (0..).zip(&states).map(queue));
            self.proposals.metadata.get_or_init(|| Arc::downgrade(&states[0]));
            self.peers.set_hello(Hello { cluster: identity.cluster, node: identity.node });
            let shards = AppendOnly::default();
            shards.extend(states.into_iter().map(Shard::new));
            let is_first =
                self.open_shards.set(OpenShards { wal, shards, count, locality_lock: Default::default() }).is_ok();
            assert!(is_first, "the node's shards were opened twice");
            *self.identity.lock() = Some(identity);
            Ok(())
        })
    }

    pub(crate) fn open_shards(&self) -> &OpenShards {
        self.open_shards.get().expect("the shards are opened before the node runs")
    }

    pub(crate) fn shard(&self, shard: ShardId) -> &Shard {
        &self.open_shards().shards[shard as usize]
    }

    /// Returns the applied state of the metadata shard (shard 0), which includes the cluster's member list. Returns
    /// `None` until the node has opened its Raft log.
    pub(crate) fn metadata_state(&self) -> Option<&Arc<ShardState>> {
        self.open_shards.get().map(|taken_up| &taken_up.shards[0].state)
    }

    pub(crate) fn rafts(&self) -> &AppendOnly<Raft> {
        &self.rafts
    }

    /// Returns the IDs of all shards (Raft groups). The range is empty until this node has started its Raft replicas.
    pub(crate) fn shard_ids(&self) -> Range<ShardId> {
        0..self.rafts().len() as ShardId
    }

    pub(crate) fn proposals(&self) -> &Arc<Proposals> {
        &self.proposals
    }

    pub(crate) fn router(&self) -> &Router {
        &self.routes
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    pub(crate) fn groups(&self) -> &Arc<GroupCoordinator> {
        &self.groups
    }

    pub(crate) fn sessions(&self) -> &MemberSessions {
        &self.sessions
    }

    pub(crate) fn liveness(&self) -> MutexGuard<'_, Liveness> {
        self.liveness.lock()
    }

    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    pub(crate) fn access_cache(&self) -> &AccessCache {
        &self.rules
    }

    pub(crate) fn config(&self) -> &ClusterConfig {
        &self.settings
    }

    /// Returns the Kafka listeners, in the order in which they were opened.
    pub(crate) fn listeners(&self) -> Vec<Endpoint> {
        self.listeners.lock().clone()
    }

    /// Adds a Kafka listener, in place of a closed one with the same name.
    pub(crate) fn add_listener(&self, listener: Endpoint) {
        let mut listeners = self.listeners.lock();
        listeners.retain(|other| other.name != listener.name);
        listeners.push(listener);
    }

    pub(crate) fn peers(&self) -> &RpcClient {
        &self.peers
    }

    /// Marks the Raft log as cleanly closed. Call this only after all tasks have stopped.
    pub(crate) fn close(&self) {
        if let Some(OpenShards { wal, .. }) = self.open_shards.get() {
            // If this fails, the next start only has to scan more of the log.
            let _ = wal.close();
        }
    }

    /// Stops this node's participation in the cluster: fails pending proposals with `error` and stops the replicas.
    pub(crate) async fn fail(&self, error: Error) {
        self.proposals.end(&error);
        self.failure.lock().get_or_insert(error);
        self.failed.notify_all();
        self.stop_replicas().await;
    }

    /// Stops the Raft replicas, which would otherwise keep their leadership without serving requests.
    pub(crate) async fn stop_replicas(&self) {
        for raft in self.rafts().iter() {
            // A replica that is blocked on its disk cannot stop, but it does not act as a leader either.
            let _ = timeout(STATUS_TIMEOUT, raft.shutdown()).await;
        }
    }

    /// Returns an error if a Raft replica, the Raft log or a partition has failed. A requested shutdown does not count.
    pub(crate) fn replica_failure(&self) -> Option<Error> {
        let failure = |raft: &Raft| match raft.metrics().borrow().running_state.clone() {
            Ok(()) | Err(Fatal::Stopped) => None,
            Err(failure) => Some(failure.to_string()),
        };
        let failure = self.rafts().iter().find_map(failure);
        let failure = failure.or_else(|| self.open_shards.get()?.wal.failure().map(|error| error.to_string()));
        let failure = failure.or_else(|| self.failed_partition().map(|error| error.to_string()))?;
        let cause = io::Error::other(format!("a replica has failed ({failure}); check the disk and restart the node"));
        Some(Error::io("replicate into", &self.registry.context().dir, cause))
    }

    /// Returns the error of a partition whose write or fsync has failed. A background fsync fails outside any Raft entry, so
    /// the replica would not notice before the next append.
    fn failed_partition(&self) -> Option<Error> {
        // This runs several times per second, so look at the partitions only after a failure.
        self.registry.context().alerts.has_fenced().then_some(())?;
        self.registry.context().maintenance.open_partitions().iter().find_map(|partition| {
            let fence = partition.log().failure().filter(|fence| matches!(fence, LogFailure::Failed { .. }))?;
            Some(fence.error(partition.name()))
        })
    }

    /// Returns the error that stopped this node's participation in the cluster, if any.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    /// Returns the reason why this node cannot bootstrap, join or rejoin, if any.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.refusal.lock().clone()
    }

    /// Records or clears the reason why this node cannot bootstrap, join or rejoin.
    pub(crate) fn set_refusal(&self, reason: Option<String>) {
        *self.refusal.lock() = reason;
    }

    /// Blocks until the node fails or is removed, and returns the error. Returns `None` at the deadline.
    pub(crate) fn wait_failed(&self, deadline: Deadline) -> Option<Error> {
        self.failed.wait(deadline, || self.failure())
    }

    /// Returns whether the Raft log or a state machine is waiting for disk space, file descriptors or address space.
    pub(crate) fn is_short_of_space(&self) -> bool {
        let is_short = |taken_up: &OpenShards| {
            taken_up.wal.space().is_short() || taken_up.shards.iter().any(|shard| shard.state.space().is_short())
        };
        self.shortfall.exists() || self.open_shards.get().is_some_and(is_short)
    }

    /// Returns whether this node can be a leader: it has not failed, is not leaving, has free disk space, and gets the
    /// metadata on which the entries of every shard depend.
    pub(crate) fn can_lead(&self) -> bool {
        self.failure().is_none() && !self.is_short_of_space() && !self.is_leaving() && !self.proposals.is_cut_off()
    }

    /// Returns whether this node is being removed from the cluster.
    pub(crate) fn is_leaving(&self) -> bool {
        let members = self.members();
        members.into_iter().any(|(id, member)| self.is(id) && member.is_leaving)
    }

    /// Returns the cluster's members, as last applied on this node. One that has moved has its new address.
    pub(crate) fn members(&self) -> SortedMap<NodeId, Member> {
        let mut members = self.metadata_state().map(|metadata| metadata.members().all).unwrap_or_default();
        for (id, member) in &mut members {
            if let Some(address) = self.peer_table.address_of(*id) {
                member.address = address;
            }
        }
        members
    }

    /// Returns whether `id` is this node's ID.
    pub(crate) fn is(&self, id: NodeId) -> bool {
        self.identity.lock().as_ref().is_some_and(|identity| identity.node == id)
    }

    // ── Identity ──

    /// Returns the addresses to contact for joining, excluding this node's own. A name with several IP addresses, such as
    /// that of a headless service, stands for all of them.
    pub(crate) async fn seeds(&self) -> Vec<String> {
        let seeds = Vec::from_iter(self.settings.seeds.iter().cloned().chain(self.rejoin_address.lock().clone()));
        let mut all = Vec::new();
        for seed in seeds.iter().filter(|seed| **seed != self.settings.address) {
            match self.settings.shared_seed() == Some(seed) {
                true => all.extend(self.peers.resolve(seed, ATTEMPT_TIMEOUT).await),
                false => all.push(seed.clone()),
            }
        }
        all
    }

    /// Records `address` as a seed for rejoining. The member at that address still lists a node with this node's name,
    /// so this node has probably lost its disk, and must not form a new cluster.
    pub(crate) fn set_rejoin_address(&self, address: String) {
        if self.identity.lock().is_none() {
            *self.rejoin_address.lock() = Some(address);
        }
    }

    pub(crate) fn has_rejoin_address(&self) -> bool {
        self.rejoin_address.lock().is_some()
    }

    /// Returns a random 128-bit ID.
    pub(crate) fn random_id(&self) -> u128 {
        random_id(self.registry.context())
    }

    /// Returns the node's identity, or `None` before it has bootstrapped or joined a cluster.
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.identity.lock().clone()
    }

    /// Returns whether an unsafe recovery (`force_new_cluster`) has started on this node and not yet finished.
    pub(crate) fn is_recovering(&self) -> bool {
        self.identity.lock().as_ref().is_some_and(|identity| identity.is_recovering)
    }

    /// Persists and adopts `identity` (a cluster ID and node ID), unless the node already has one: a node never accepts
    /// a second identity (invariant NODE-1). Returns the identity in effect.
    pub(crate) fn accept(&self, identity: Identity) -> Result<Identity> {
        let mut accepted = self.identity.lock();
        if let Some(accepted) = &*accepted {
            return Ok(accepted.clone());
        }
        blocking(|| identity.write(self.registry.context()))?;
        *accepted = Some(identity.clone());
        self.set_refusal(None);
        Ok(identity)
    }

    /// Applies `change` to the node's identity and persists it. If the disk is full, waits for free space.
    pub(crate) async fn update_identity(&self, change: impl Fn(&mut Identity)) -> Result<()> {
        let note = || {
            let _noting = self.identity_write_lock.lock();
            let before = self.identity().expect("a node with open shards has an identity");
            let mut identity = before.clone();
            change(&mut identity);
            if identity != before {
                identity.write(self.registry.context())?;
                *self.identity.lock() = Some(identity);
            }
            Ok(())
        };
        self.open_shards().wal.space().retry(note).await
    }

    pub(crate) fn greeting(&self) -> NodeInfo {
        let ClusterConfig { name, address, .. } = self.settings.clone();
        let expect = self.settings.initial_member_count();
        let identity = self.identity();
        // Report no cluster ID until bootstrap is complete, so that no node tries to join.
        let is_founded = || self.metadata_state().is_some_and(|metadata| metadata.members().last_id > 0);
        let cluster = identity.as_ref().filter(|_| is_founded()).map(|identity| identity.cluster);
        let node = identity.map_or(0, |identity| identity.node);
        // A transfer to a slow disk would time out, and cost an election.
        let can_lead = self.can_lead() && self.slow_fsync().is_none();
        NodeInfo { name, address, expect, cluster, node, can_lead, has_voted: self.has_voted() }
    }

    /// Returns whether this node has cast a vote or learned of an elected leader in any shard.
    pub(crate) fn has_voted(&self) -> bool {
        self.open_shards.get().is_some_and(|taken_up| taken_up.wal.has_voted())
    }

    // ── RPCs to other nodes ──

    /// Fetches the status of member `id`. Returns `None` if that member does not respond.
    pub(crate) async fn probe(&self, id: NodeId) -> Option<NodeInfo> {
        let address = self.address_of(0, id)?;
        let greeting: NodeInfo =
            self.ask(&address, Lane::Control, &Request::Probe(self.greeting()), STATUS_TIMEOUT).await?;
        (greeting.node == id).then_some(greeting)
    }

    /// Runs `work`, which blocks on a Raft commit. Concurrency is limited, because the runtime has a bounded number of
    /// threads and needs a free one to complete the commit.
    pub(crate) async fn run_blocking<R>(&self, work: impl FnOnce() -> R) -> R {
        let _turn = self.waiters.acquire().await;
        blocking(work)
    }

    /// Sleeps for the time that copying `bytes` bytes of records from another node takes at the configured
    /// `catch_up_rate`. Returns at once if no rate is set.
    pub(crate) async fn throttle(&self, bytes: usize) {
        if let Some(rate) = self.settings.catch_up_rate {
            let _turn = self.throttle.lock().await;
            sleep(Duration::from_secs_f64(bytes as f64 / rate.get() as f64)).await;
        }
    }

    /// Asks the other members whether this node has been removed from the cluster.
    pub(crate) async fn has_left(&self) -> bool {
        let here = self.identity().map_or(0, |identity| identity.node);
        let members = self.members();
        for (_, member) in members.into_iter().filter(|(id, _)| *id != here) {
            match self.routes.call(&member.address, Lane::Control, &Request::HasLeft(here), STATUS_TIMEOUT).await {
                Ok(answer) => return decode(&answer).unwrap_or(false),
                Err(CallError { source: Failure::Refused(HandshakeError::Removed), .. }) => return true,
                Err(_) => {}
            }
        }
        false
    }

    /// Sends a request to another node and decodes the response. Returns `None` on any failure.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        timeout: Duration,
    ) -> Option<T> {
        decode(&self.routes.call(address, lane, request, timeout).await.ok()?)
    }

    pub(crate) fn address_of(&self, shard: ShardId, node: NodeId) -> Option<String> {
        let recorded = self.metadata_state()?;
        self.peer_table.address_of(node).or_else(|| recorded.address_of(node)).or_else(|| {
            let metrics = self.rafts().get(shard as usize)?.metrics();
            let membership = Arc::clone(&metrics.borrow().membership_config);
            membership.membership().get_node(&node).map(|node| node.addr.clone())
        })
    }

    /// Returns the notification that fires when the Raft state of any shard changes.
    pub(crate) fn shard_changes(&self) -> &Notify {
        &self.shard_changes
    }

    /// Waits until `ready` returns `Some` for the Raft metrics of the local replica of `shard`.
    pub(crate) async fn until<R>(
        &self,
        shard: ShardId,
        mut ready: impl FnMut(&RaftMetrics<NodeId, BasicNode>) -> Option<R>,
    ) -> R {
        let metrics = self.rafts()[shard as usize].metrics();
        self.shard_changes.until(|| ready(&metrics.borrow())).await
    }
}

/// Returns a random 128-bit ID.
pub(crate) fn random_id(BrokerContext { fs, .. }: &BrokerContext) -> u128 {
    (u128::from(fs.random()) << 64) | u128::from(fs.random())
}
