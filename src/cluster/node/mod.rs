//! One node: who it is, its replicas of the shards, and what it asks of others.

pub(crate) mod identity;
pub(crate) mod files;
pub(crate) mod raft_network;
pub(crate) mod producer_ids;
pub(crate) mod member_sessions;
pub(crate) mod unsafe_recovery;
pub(crate) mod access_cache;
pub(crate) mod shard;
pub(crate) mod start_reserve;
pub(crate) mod shard_info;
pub(crate) mod propose;
pub(crate) mod leader_transfer;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::error::Fatal;
use openraft::{BasicNode, EntryPayload, RaftMetrics, SnapshotPolicy};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::broker::Broker;
use crate::broker::group::Groups;
use crate::broker::topic::context::Home;
use crate::broker::topic::registry::Registry;
use crate::cluster::config::Cluster;
use crate::cluster::node::access_cache::Rules;
use crate::cluster::node::files::check_checkpoint;
use crate::cluster::node::identity::Identity;
use crate::cluster::node::member_sessions::Seats;
use crate::cluster::node::raft_network::Links;
use crate::cluster::node::shard::Shard;
use crate::cluster::node::unsafe_recovery::{recover, stand_alone};
use crate::cluster::proposals::{Locality, Proposals};
use crate::cluster::protocol::node::Replica;
use crate::cluster::protocol::node::{Greeting, Request, decode};
use crate::cluster::raft::log_store::ShardLog;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::Member;
use crate::cluster::raft::state_machine::{Ledger, Machine};
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{Entry, LogId, NodeId, Raft, ShardId};
use crate::cluster::router::{READ_AHEAD_DEFAULT, Routes};
use crate::cluster::rpc::{CallError, Failure, Hello, Lane, Peers, Refusal};
use crate::common::error::{Error, Result};
use crate::log::failure::Fence;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// How long after its last word nobody stands against a leader, or votes for who does.
pub(crate) const LEASE: Duration = Duration::from_secs(1);
/// How long another node has to say how it is.
pub(crate) const PATIENCE: Duration = Duration::from_millis(500);
/// So many threads wait for decisions on behalf of others.
const WAITERS: usize = 64;

/// A node of a cluster.
pub(crate) struct Node {
    registry: Arc<Registry>,
    settings: Cluster,
    peers: Peers,
    routes: Arc<Routes>,
    /// Held for as long as fetched records are to take, by one shard after the other.
    throttle: tokio::sync::Mutex<()>,
    waiters: tokio::sync::Semaphore,
    proposals: Arc<Proposals>,
    /// Who this node is. Guards only itself.
    identity: Mutex<Option<Identity>>,
    /// Held while a change of that is written: heartbeats ask who it is, and wait for no disk.
    noting: Mutex<()>,
    taken_up: OnceLock<TakenUp>,
    rafts: OnceLock<Box<[Raft]>>,
    /// Where Kafka's clients reach it, once they do. Guards only itself.
    clients: Mutex<Option<(String, u16)>>,
    groups: Arc<Groups>,
    rules: Rules,
    /// For those who look after its groups from other nodes.
    broker: Broker,
    /// Where this node coordinates the groups, their members.
    seats: Seats,
    /// News of its shards: who leads them, and how far their logs are.
    shifts: Notify,
    /// Why it takes part no more. Guards only itself.
    failure: Mutex<Option<Error>>,
    /// News of that.
    failed: Notify,
    /// Why it finds no place, if others have said so. Guards only itself.
    refusal: Mutex<Option<String>>,
    /// Where a member is that has looked for another node of this name here. Guards only itself.
    missed_by: Mutex<Option<String>>,
}

/// What a node has of its shards from the moment on at which it has a place.
#[derive(Debug)]
pub(crate) struct TakenUp {
    pub(crate) wal: Arc<Wal>,
    /// By their numbers.
    pub(crate) shards: Box<[Shard]>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Node {
    /// A replica, if it is this node's that is meant.
    pub(crate) fn replica(&self, Replica { shard, node }: Replica) -> Option<&Raft> {
        self.rafts().get(shard as usize).filter(|_| self.is(node))
    }

    /// A node that runs nothing yet. One that has a place has its shards' records from now on.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a directory whose topics would have to be shared first; those of reading what the
    /// node was.
    pub(crate) fn open(broker: &Broker, settings: Cluster, peers: Peers) -> Result<Arc<Self>> {
        let registry = broker.registry();
        let home = registry.home();
        // Until it knows the members there is nobody else to ask.
        let seeds = vec![settings.address.clone()];
        let routes = Routes::new(peers.clone(), seeds, settings.patience, READ_AHEAD_DEFAULT as usize);
        let proposals = Arc::new(Proposals::new(Arc::clone(&routes)));
        let mut known = Identity::read(home)?;
        if let Some(lost) = &settings.lost {
            known = Some(recover(home, known, lost, draw(home))?);
        }
        if known.is_none() && !registry.names().is_empty() {
            return Err(Error::InvalidConfig {
                setting: "data_dir",
                value: home.dir.display().to_string(),
                limit: "a node that joins or founds a cluster begins without topics; this directory has some".into(),
            });
        }
        broker.cluster_hooks().set_replication(Arc::clone(&proposals) as _);
        let rules = Rules::of(broker)?;
        let (registry, identity, taken_up, rafts) =
            (Arc::clone(registry), Mutex::new(None), OnceLock::new(), OnceLock::new());
        let node = Arc::new(Self {
            registry,
            settings,
            peers,
            routes,
            noting: Mutex::default(),
            throttle: tokio::sync::Mutex::default(),
            waiters: tokio::sync::Semaphore::new(WAITERS),
            proposals,
            identity,
            taken_up,
            rafts,
            clients: Mutex::new(None),
            groups: Arc::clone(broker.all_groups()),
            rules,
            broker: broker.detached(),
            seats: Seats::default(),
            shifts: Notify::awaited(),
            failure: Mutex::new(None),
            failed: Notify::new(),
            refusal: Mutex::new(None),
            missed_by: Mutex::new(None),
        });
        if let Some(known) = known {
            let id = known.node;
            node.take_up(known)?;
            if node.rules.are_any() || !node.members().contains_key(&id) {
                node.rules.set_doubt(true);
            }
        }
        Ok(node)
    }

    /// Opens what there is of the shards, once it is known who the node is.
    pub(crate) fn take_up(&self, mut identity: Identity) -> Result<()> {
        if self.taken_up.get().is_some() {
            return Ok(());
        }
        let home = self.registry.home();
        blocking(|| {
            // Who has started before has voted, perhaps: a log that is missing then is missed.
            let wal = Arc::new(Wal::open(home, identity.incarnation == 0, self.settings.log_segment_bytes)?);
            for shard in 0..identity.shards {
                check_checkpoint(&*home.fs, &home.dir, shard, wal.extent(shard).purged)?;
            }
            start_reserve::adjust(home);
            if identity.is_alone {
                stand_alone(home, &wal, &identity, &self.settings)?;
                identity.remote.clear();
            }
            let identity = Identity { incarnation: identity.incarnation + 1, ..identity };
            identity.write(home)?;
            let mut ledgers = vec![Ledger::open(&self.registry, 0, None)?];
            for shard in 1..identity.shards {
                ledgers.push(Ledger::open(&self.registry, shard, Some(&ledgers[0]))?);
            }
            let locality = |shard| if identity.remote.contains(&shard) { Locality::Remote } else { Locality::Local };
            self.proposals
                .open((0..).zip(&ledgers).map(|(shard, ledger)| (Arc::clone(ledger.places()), locality(shard))));
            self.peers.set_hello(Hello { cluster: identity.cluster, node: identity.node });
            let shards = ledgers.into_iter().map(Shard::new).collect();
            let is_first = self.taken_up.set(TakenUp { wal, shards }).is_ok();
            assert!(is_first, "a node was taken up twice");
            *self.identity.lock() = Some(identity);
            Ok(())
        })
    }

    /// Starts the replicas.
    pub(crate) async fn start(&self, identity: &Identity) -> Result<()> {
        let TakenUp { wal, shards } = self.taken_up();
        let config = openraft::Config {
            cluster_name: format!("{:032x}", identity.cluster),
            heartbeat_interval: 250,
            // Who hears nothing waits for the longer of the two, and then for something between them.
            election_timeout_min: 500,
            election_timeout_max: LEASE.as_millis() as u64,
            // By bytes: see `keep_log_short`.
            snapshot_policy: SnapshotPolicy::LogsSinceLast(10_000),
            max_in_snapshot_log_to_keep: 200,
            enable_elect: identity.founders.is_empty(), // N-4
            ..openraft::Config::default()
        };
        let config = Arc::new(config.validate().expect("these numbers fit together"));
        let mut rafts = Vec::new();
        for (shard, Shard { ledger, answered_at, .. }) in (0..).zip(shards) {
            if !identity.founders.is_empty() && wal.extent(shard).last.is_none() {
                let first = first_entry(&identity.founders);
                wal.space().until_there(|| wal.append(shard, [first.clone()])).await?;
            }
            let (peers, here, members) =
                (self.peers.clone(), self.settings.address.clone(), Arc::clone(&shards[0].ledger));
            let links = Arc::new(Links {
                shard,
                peers,
                here,
                members,
                wal: Arc::clone(wal),
                proposals: Arc::clone(&self.proposals),
                answered_at: Arc::clone(answered_at),
            });
            let noted = Some(Arc::clone(ledger.noted()));
            let log = ShardLog { wal: Arc::clone(wal), shard, node: identity.node, noted };
            let raft = Raft::new(identity.node, Arc::clone(&config), links, log, Machine(Arc::clone(ledger))).await;
            rafts.push(raft.map_err(|error| Error::Unsupported { what: format!("shard {shard}: {error}") })?);
        }
        let is_first = self.rafts.set(rafts.into()).is_ok();
        assert!(is_first, "a node was started twice");
        Ok(())
    }

    pub(crate) fn taken_up(&self) -> &TakenUp {
        self.taken_up.get().expect("it is taken up before it runs")
    }

    pub(crate) fn shard(&self, shard: ShardId) -> &Shard {
        &self.taken_up().shards[shard as usize]
    }

    /// What the first shard says of the members.
    pub(crate) fn ledger(&self) -> Option<&Arc<Ledger>> {
        self.taken_up.get().map(|taken_up| &taken_up.shards[0].ledger)
    }

    pub(crate) fn rafts(&self) -> &[Raft] {
        self.rafts.get().map_or(&[], |rafts| rafts)
    }

    /// None until the replicas run.
    pub(crate) fn shard_ids(&self) -> Range<ShardId> {
        0..self.rafts().len() as ShardId
    }

    pub(crate) fn proposals(&self) -> &Arc<Proposals> {
        &self.proposals
    }

    pub(crate) fn routes(&self) -> &Routes {
        &self.routes
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    pub(crate) fn groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    pub(crate) fn seats(&self) -> &Seats {
        &self.seats
    }

    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    pub(crate) fn rules(&self) -> &Rules {
        &self.rules
    }

    pub(crate) fn config(&self) -> &Cluster {
        &self.settings
    }

    /// Where Kafka's clients reach it, once they do.
    pub(crate) fn clients(&self) -> Option<(String, u16)> {
        self.clients.lock().clone()
    }

    /// Has Kafka's clients be told that they reach it there.
    pub(crate) fn set_clients(&self, address: (String, u16)) {
        *self.clients.lock() = Some(address);
    }

    /// Nothing runs any more: notes that its log was closed in order.
    pub(crate) fn close(&self) {
        if let Some(TakenUp { wal, .. }) = self.taken_up.get() {
            // Where this fails, the next start reads some more of it.
            let _ = wal.close();
        }
    }

    /// It takes part no more. Whoever waits for a decision is told, and others lead.
    pub(crate) async fn fail(&self, error: Error) {
        self.proposals.end(&error);
        self.failure.lock().get_or_insert(error);
        self.failed.notify_all();
        self.end_replicas().await;
    }

    /// Ends its replicas: nobody looks after them any more, and they would lead on and answer nothing.
    pub(crate) async fn end_replicas(&self) {
        for raft in self.rafts() {
            // One that waits for its disk does not end, and does neither.
            let _ = timeout(PATIENCE, raft.shutdown()).await;
        }
    }

    /// Why one of its replicas has ended, though nobody had it end.
    pub(crate) fn ended(&self) -> Option<Error> {
        let failure = |raft: &Raft| match raft.metrics().borrow().running_state.clone() {
            Ok(()) | Err(Fatal::Stopped) => None,
            Err(failure) => Some(failure.to_string()),
        };
        let failure = self.rafts().iter().find_map(failure);
        let failure = failure.or_else(|| self.taken_up.get()?.wal.failure().map(|error| error.to_string()));
        let failure = failure.or_else(|| self.failed_partition().map(|error| error.to_string()))?;
        let cause = io::Error::other(format!("a replica has failed ({failure}); check the disk and restart the node"));
        Some(Error::io("replicate into", &self.registry.home().dir, cause))
    }

    /// Returns the error of a partition whose write or fsync has failed. A background fsync fails outside any Raft entry, so
    /// the replica would not notice before the next append.
    fn failed_partition(&self) -> Option<Error> {
        self.registry.home().housekeeper.open().iter().find_map(|partition| {
            let fence = partition.log().fence().filter(|fence| matches!(fence, Fence::Failed { .. }))?;
            Some(fence.error(partition.name()))
        })
    }

    /// Why it takes part no more, if so.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    /// Why it finds no place, if others have said so.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.refusal.lock().clone()
    }

    /// Notes that, or that there is no reason any more.
    pub(crate) fn set_refusal(&self, reason: Option<String>) {
        *self.refusal.lock() = reason;
    }

    /// Waits as a thread until it takes part no more; why.
    pub(crate) fn wait_failed(&self, deadline: Deadline) -> Option<Error> {
        self.failed.wait(deadline, || self.failure())
    }

    /// Whether something waits for space on its disk.
    pub(crate) fn is_short_of_space(&self) -> bool {
        let is_short = |taken_up: &TakenUp| {
            taken_up.wal.space().is_short() || taken_up.shards.iter().any(|shard| shard.ledger.space().is_short())
        };
        self.taken_up.get().is_some_and(is_short)
    }

    /// Whether it can lead: it is there to stay, and its disk has room.
    pub(crate) fn is_fit(&self) -> bool {
        self.failure().is_none() && !self.is_short_of_space() && !self.is_leaving()
    }

    /// Whether it is to give up its shards, and then to go.
    pub(crate) fn is_leaving(&self) -> bool {
        let members = self.members();
        members.into_iter().any(|(id, member)| self.is(id) && member.is_leaving)
    }

    /// The members, as far as this node knows.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Member> {
        self.ledger().map(|ledger| ledger.members().all).unwrap_or_default()
    }

    /// Whether that is this node.
    pub(crate) fn is(&self, id: NodeId) -> bool {
        self.identity.lock().as_ref().is_some_and(|identity| identity.node == id)
    }

    // ── Who it is ──

    /// Where others may be found, but for this node itself.
    pub(crate) fn seeds(&self) -> Vec<String> {
        let seeds = self.settings.seeds.iter().cloned().chain(self.missed_by.lock().clone());
        seeds.filter(|seed| *seed != self.settings.address).collect()
    }

    /// A member has looked for who this node was before it lost its disk. One that founds alone may have no other seed.
    pub(crate) fn note_missed_by(&self, address: String) {
        if self.settings.expect == 1 {
            *self.missed_by.lock() = Some(address);
        }
    }

    pub(crate) fn is_missed(&self) -> bool {
        self.missed_by.lock().is_some()
    }

    /// A number that nobody has drawn before.
    pub(crate) fn draw(&self) -> u128 {
        draw(self.registry.home())
    }

    /// Its place, once it has one.
    pub(crate) fn accepted(&self) -> Option<Identity> {
        self.identity.lock().clone()
    }

    /// Whether it has begun to go on alone, and is not through with that.
    pub(crate) fn is_recovering(&self) -> bool {
        self.identity.lock().as_ref().is_some_and(|identity| identity.is_alone)
    }

    /// Takes a place, unless it has one: then that is what counts (N-1).
    pub(crate) fn accept(&self, identity: Identity) -> Result<Identity> {
        let mut accepted = self.identity.lock();
        if let Some(accepted) = &*accepted {
            return Ok(accepted.clone());
        }
        blocking(|| identity.write(self.registry.home()))?;
        *accepted = Some(identity.clone());
        self.set_refusal(None);
        Ok(identity)
    }

    /// Notes something else about who it is, durably. For space it waits.
    pub(crate) async fn note(&self, change: impl Fn(&mut Identity)) -> Result<()> {
        let note = || {
            let _noting = self.noting.lock();
            let before = self.accepted().expect("it was taken up");
            let mut identity = before.clone();
            change(&mut identity);
            if identity != before {
                identity.write(self.registry.home())?;
                *self.identity.lock() = Some(identity);
            }
            Ok(())
        };
        self.taken_up().wal.space().until_there(note).await
    }

    pub(crate) fn greeting(&self) -> Greeting {
        let Cluster { name, address, expect, .. } = self.settings.clone();
        let identity = self.accepted();
        // While it is being founded a cluster lets nobody in.
        let is_founded = || self.ledger().is_some_and(|ledger| ledger.members().last_id > 0);
        let cluster = identity.as_ref().filter(|_| is_founded()).map(|identity| identity.cluster);
        let node = identity.map_or(0, |identity| identity.node);
        Greeting { name, address, expect, cluster, node, is_fit: self.is_fit(), has_voted: self.has_voted() }
    }

    /// Whether it has given a vote, or has heard of somebody who was elected.
    pub(crate) fn has_voted(&self) -> bool {
        self.taken_up.get().is_some_and(|taken_up| taken_up.wal.has_voted())
    }

    // ── What it asks ──

    /// How another member is; `None` if it does not answer.
    pub(crate) async fn hail(&self, id: NodeId) -> Option<Greeting> {
        let address = self.address_of(0, id)?;
        let greeting: Greeting = self.ask(&address, Lane::Control, &Request::Hail(self.greeting()), PATIENCE).await?;
        (greeting.node == id).then_some(greeting)
    }

    /// Does what waits for a decision as a thread. Not for all who ask at once: the runtime has only so many threads, and
    /// needs one to bring the decision.
    pub(crate) async fn waiting<R>(&self, work: impl FnOnce() -> R) -> R {
        let _turn = self.waiters.acquire().await;
        blocking(work)
    }

    /// Waits as long as catching up with so many bytes is to take.
    pub(crate) async fn throttle(&self, bytes: usize) {
        if let Some(rate) = self.settings.catch_up_rate {
            let _turn = self.throttle.lock().await;
            sleep(Duration::from_secs_f64(bytes as f64 / rate.get() as f64)).await;
        }
    }

    /// Whether the others say that this node was a member, and is none any more.
    pub(crate) async fn has_left(&self) -> bool {
        let here = self.accepted().map_or(0, |identity| identity.node);
        let members = self.members();
        for (_, member) in members.into_iter().filter(|(id, _)| *id != here) {
            match self.routes.call(&member.address, Lane::Control, &Request::HasLeft(here), PATIENCE).await {
                Ok(answer) => return decode(&answer).unwrap_or(false),
                Err(CallError { source: Failure::Refused(Refusal::Removed), .. }) => return true,
                Err(_) => {}
            }
        }
        false
    }

    /// Asks another node; `None` if it has no answer.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        patience: Duration,
    ) -> Option<T> {
        decode(&self.routes.call(address, lane, request, patience).await.ok()?)
    }

    pub(crate) fn address_of(&self, shard: ShardId, node: NodeId) -> Option<String> {
        self.ledger()?.address_of(node).or_else(|| {
            let metrics = self.rafts()[shard as usize].metrics();
            let membership = Arc::clone(&metrics.borrow().membership_config);
            membership.membership().get_node(&node).map(|node| node.addr.clone())
        })
    }

    /// News of whatever changes in a shard.
    pub(crate) fn shifts(&self) -> &Notify {
        &self.shifts
    }

    /// Waits until `ready` has an answer to how a shard is here.
    pub(crate) async fn until<R>(
        &self,
        shard: ShardId,
        mut ready: impl FnMut(&RaftMetrics<NodeId, BasicNode>) -> Option<R>,
    ) -> R {
        let metrics = self.rafts()[shard as usize].metrics();
        self.shifts.until(|| ready(&metrics.borrow())).await
    }
}

/// With what the founders' logs begin (N-4): they decide.
fn first_entry(founders: &[(String, String)]) -> Entry {
    let nodes: BTreeMap<NodeId, BasicNode> =
        (1..).zip(founders).map(|(id, (_, address))| (id, BasicNode::new(address))).collect();
    let membership = openraft::Membership::new(vec![nodes.keys().copied().collect()], nodes);
    Entry { log_id: LogId::default(), payload: EntryPayload::Membership(membership) }
}

/// A number that nobody has drawn before.
fn draw(Home { fs, .. }: &Home) -> u128 {
    (u128::from(fs.random()) << 64) | u128::from(fs.random())
}
