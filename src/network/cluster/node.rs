//! One node: who it is, its replicas of the shards, and what it asks of others.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::error::{ClientWriteError, Fatal};
use openraft::raft::AppendEntriesRequest;
use openraft::{BasicNode, EntryPayload, RaftMetrics, ServerState, SnapshotPolicy};
use serde::de::DeserializeOwned;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep, timeout};

use crate::broker::Broker;
use crate::error::{Error, Result};
use crate::group::Groups;
use crate::network::cluster::identity::Identity;
use crate::network::cluster::link::Links;
use crate::network::cluster::proposals::{Locality, Proposals};
use crate::network::cluster::recovery::{recover, stand_alone};
use crate::network::cluster::request::{Fault, Greeting, Outline, Proposed, Replica, Request, TRY, decode, encode};
use crate::network::cluster::routes::{Known, READ_AHEAD_DEFAULT, Routes};
use crate::network::cluster::rules::Rules;
use crate::network::cluster::seats::Seats;
use crate::network::cluster::settings::Cluster;
use crate::network::future::unless;
use crate::network::peer::{CallError, Failure, Hello, Lane, Peers, Refusal};
use crate::network::raft::checkpoint::Member;
use crate::network::raft::command::{Command, Decided, Item};
use crate::network::raft::machine::{Ledger, Machine};
use crate::network::raft::runtime::blocking;
use crate::network::raft::store::ShardLog;
use crate::network::raft::wal::Wal;
use crate::network::raft::{Entry, LogId, NodeId, Raft, ShardId, Vote};
use crate::registry::Registry;
use crate::ring::Notify;
use crate::sync::plain::Mutex;
use crate::time::Deadline;
use crate::topic::Home;

/// How long after its last word nobody stands against a leader, or votes for who does.
pub(crate) const LEASE: Duration = Duration::from_secs(1);
/// How long another node has to say how it is.
const PATIENCE: Duration = Duration::from_millis(500);
/// How long to wait where nobody leads.
const PAUSE: Duration = Duration::from_millis(20);

/// A node of a cluster.
pub(crate) struct Node {
    registry: Arc<Registry>,
    settings: Cluster,
    peers: Peers,
    routes: Arc<Routes>,
    /// Held for as long as fetched records are to take, by one shard after the other.
    throttle: tokio::sync::Mutex<()>,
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
}

/// What a node has of its shards from the moment on at which it has a place.
#[derive(Debug)]
pub(crate) struct TakenUp {
    pub(crate) wal: Arc<Wal>,
    /// By shard.
    pub(crate) ledgers: Box<[Arc<Ledger>]>,
    /// By shard: what is proposed here goes through, but while the shard's leader hands over.
    pub(crate) gates: Box<[RwLock<()>]>,
    /// By shard: what others last said of it, while the replica here may not be told. Guards only itself.
    heard: Box<[Mutex<Option<Outline>>]>,
    /// By shard: when a leader last spoke to the replica here. Guards only itself.
    led_at: Box<[Mutex<Option<Instant>>]>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Node {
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
        let is_first = home.replication.set(Arc::clone(&proposals) as _).is_ok();
        assert!(is_first, "a broker became a node twice");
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
            if identity.is_alone {
                stand_alone(home, &wal, &identity, &self.settings)?;
                identity.remote.clear();
            }
            let identity = Identity { incarnation: identity.incarnation + 1, is_alone: false, ..identity };
            identity.write(home)?;
            let first = Ledger::open(&self.registry, 0, None)?;
            let listed = &Arc::clone(first.applied());
            let mut ledgers = vec![first];
            for shard in 1..identity.shards {
                ledgers.push(Ledger::open(&self.registry, shard, Some(listed))?);
            }
            let locality = |shard| if identity.remote.contains(&shard) { Locality::Remote } else { Locality::Local };
            self.proposals
                .open((0..).zip(&ledgers).map(|(shard, ledger)| (Arc::clone(ledger.places()), locality(shard))));
            let led_at = ledgers.iter().map(|_| Mutex::default()).collect();
            let heard = ledgers.iter().map(|_| Mutex::default()).collect();
            self.peers.set_hello(Hello { cluster: identity.cluster, node: identity.node });
            let gates = ledgers.iter().map(|_| RwLock::default()).collect();
            let is_first = self.taken_up.set(TakenUp { wal, ledgers: ledgers.into(), gates, heard, led_at }).is_ok();
            assert!(is_first, "a node was taken up twice");
            *self.identity.lock() = Some(identity);
            Ok(())
        })
    }

    /// Starts the replicas.
    pub(crate) async fn start(&self, identity: &Identity) -> Result<()> {
        let TakenUp { wal, ledgers, .. } = self.taken_up();
        let config = openraft::Config {
            cluster_name: format!("{:032x}", identity.cluster),
            heartbeat_interval: 250,
            // Who hears nothing waits for the longer of the two, and then for something between them.
            election_timeout_min: 500,
            election_timeout_max: LEASE.as_millis() as u64,
            // By bytes: see `look_after`.
            snapshot_policy: SnapshotPolicy::LogsSinceLast(10_000),
            max_in_snapshot_log_to_keep: 200,
            enable_elect: identity.founders.is_empty(), // N-4
            ..openraft::Config::default()
        };
        let config = Arc::new(config.validate().expect("these numbers fit together"));
        let mut rafts = Vec::new();
        for (shard, ledger) in (0..).zip(ledgers) {
            if !identity.founders.is_empty() && wal.extent(shard).last.is_none() {
                let first = first_entry(&identity.founders);
                wal.space().until_there(|| wal.append(shard, [first.clone()])).await?;
            }
            let (peers, here, members) = (self.peers.clone(), self.settings.address.clone(), Arc::clone(&ledgers[0]));
            let links = Links { shard, peers, here, members, wal: Arc::clone(wal) };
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

    /// What the first shard says of the members.
    pub(crate) fn ledger(&self) -> Option<&Arc<Ledger>> {
        self.taken_up.get().map(|taken_up| &taken_up.ledgers[0])
    }

    pub(crate) fn rafts(&self) -> &[Raft] {
        self.rafts.get().map_or(&[], |rafts| rafts)
    }

    pub(crate) fn proposals(&self) -> &Arc<Proposals> {
        &self.proposals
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
        let failure = failure.or_else(|| self.taken_up.get()?.wal.failure().map(|error| error.to_string()))?;
        let what = format!("a replica that has failed ({failure}); look after the disk, and open the node again");
        Some(Error::Unsupported { what })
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
            taken_up.wal.space().is_short() || taken_up.ledgers.iter().any(|ledger| ledger.space().is_short())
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
        self.settings.seeds.iter().filter(|seed| **seed != self.settings.address).cloned().collect()
    }

    /// A number that nobody has drawn before.
    pub(crate) fn draw(&self) -> u128 {
        draw(self.registry.home())
    }

    /// Its place, once it has one.
    pub(crate) fn accepted(&self) -> Option<Identity> {
        self.identity.lock().clone()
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

    // ── What it knows of a shard ──

    /// Who leads a shard, as far as this node knows.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let raft = self.rafts().get(shard as usize)?;
        let heard = self.taken_up().heard[shard as usize].lock().as_ref().map(|heard| heard.leader);
        heard.unwrap_or_else(|| raft.metrics().borrow().current_leader)
    }

    /// A shard as this node knows it, from its replica or from others.
    pub(crate) fn outline(&self, shard: ShardId) -> Outline {
        let heard = self.taken_up().heard[shard as usize].lock().clone();
        heard.unwrap_or_else(|| self.own_outline(shard))
    }

    /// The same of all shards, once they run.
    pub(crate) fn outlines(&self) -> impl Iterator<Item = Outline> {
        (0..).zip(self.rafts()).map(|(shard, _)| self.outline(shard))
    }

    /// A shard as the replica here knows it, which is not told anything once it was taken out.
    pub(crate) fn own_outline(&self, shard: ShardId) -> Outline {
        let (is_complete, metrics) = (self.is_complete(shard), self.rafts()[shard as usize].metrics());
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        Outline {
            node: metrics.id,
            leader: metrics.current_leader,
            term: metrics.current_term,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            is_settled: membership.get_joint_config().len() == 1
                && *metrics.membership_config.log_id() <= metrics.last_applied,
            applied: metrics.last_applied,
            is_complete,
            offsets: Vec::new(),
        }
    }

    /// Whether this node serves a shard's records, and lacks none of those that it has applied.
    pub(crate) fn is_complete(&self, shard: ShardId) -> bool {
        !self.proposals.line(shard).is_remote() && self.taken_up().ledgers[shard as usize].is_complete()
    }

    /// Goes by what others say of a shard, or by the replica here again.
    pub(crate) fn set_heard(&self, shard: ShardId, outline: Option<Outline>) {
        *self.taken_up().heard[shard as usize].lock() = outline;
        self.note_shift();
    }

    /// Has readers of remote partitions know whom to ask.
    pub(crate) fn note_routes(&self) {
        let members = self.members().into_iter().map(|(id, member)| (id, member.address)).collect();
        let leaders = self.outlines().map(|outline| outline.leader).collect();
        self.routes.note(Known { cluster: self.accepted().map_or(0, |identity| identity.cluster), members, leaders });
    }

    // ── What it asks ──

    /// How another member is; `None` if it does not answer.
    pub(crate) async fn hail(&self, id: NodeId) -> Option<Greeting> {
        let address = self.address_of(0, id)?;
        let greeting: Greeting = self.ask(&address, Lane::Control, &Request::Hail(self.greeting()), PATIENCE).await?;
        (greeting.node == id).then_some(greeting)
    }

    /// Waits as long as catching up with so many bytes is to take.
    pub(crate) async fn throttle(&self, bytes: usize) {
        if let Some(rate) = self.settings.catch_up_rate {
            let _turn = self.throttle.lock().await;
            sleep(Duration::from_secs_f64(bytes as f64 / rate.get() as f64)).await;
        }
    }

    /// How another member's replica of a shard is; `None` if it does not answer.
    pub(crate) async fn ask_outline(&self, shard: ShardId, node: NodeId) -> Option<Outline> {
        let request = Request::Outline(Replica { shard, node });
        self.ask(&self.address_of(shard, node)?, Lane::Control, &request, PATIENCE).await?
    }

    /// Whether the others say that this node was a member, and is none any more.
    pub(crate) async fn has_left(&self) -> bool {
        let here = self.accepted().map_or(0, |identity| identity.node);
        let members = self.members();
        for (_, member) in members.into_iter().filter(|(id, _)| *id != here) {
            match self.peers.call(&member.address, Lane::Control, encode(&Request::HasLeft(here)), PATIENCE).await {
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
        decode(&self.call(address, lane, request, patience).await?)
    }

    /// The same, with the answer as it came.
    pub(crate) async fn call(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        patience: Duration,
    ) -> Option<Vec<u8>> {
        self.peers.call(address, lane, encode(request), patience).await.ok()
    }

    /// Has something decided, and waits for it as a task.
    ///
    /// # Errors
    /// Why it was refused, or that no majority has decided in time.
    pub(crate) async fn decide(&self, shard: ShardId, item: Item) -> Result<u64> {
        self.proposals.ask(shard, item).wait().await
    }

    /// Has a shard's leader decide on a command, whoever that is by then; with the entry's id.
    pub(crate) async fn have_decided(
        &self,
        shard: ShardId,
        command: Command,
        late: Instant,
    ) -> Result<(LogId, Decided)> {
        while Instant::now() < late {
            let proposed = match self.leader_of(shard) {
                None => None,
                Some(leader) if self.is(leader) => Some(self.propose_here(shard, command.clone()).await),
                Some(leader) => match self.address_of(shard, leader) {
                    None => None,
                    Some(address) => {
                        let request = Request::Propose(shard, command.clone());
                        // One that is gone may never say so.
                        let is_other = |other: NodeId| (other != leader).then_some(());
                        let overtaken = self.shifts.until(|| self.leader_of(shard).and_then(is_other));
                        unless(overtaken, self.ask(&address, Lane::Bulk, &request, TRY)).await.flatten()
                    }
                },
            };
            match proposed {
                Some(Ok((entry, decided))) => {
                    self.learn_committed(shard, entry).await;
                    return Ok((entry, decided));
                }
                Some(Err(_)) | None => sleep(PAUSE).await,
            }
        }
        Err(self.proposals.late())
    }

    /// Tells the replica here that an entry is committed, as its leader will a little later: who has sent waits for it.
    async fn learn_committed(&self, shard: ShardId, entry: LogId) {
        let (wal, vote) = (&self.taken_up().wal, Vote::new_committed(entry.leader_id.term, entry.leader_id.node_id));
        let follows = !self.is(vote.leader_id.node_id) && wal.vote(shard) == Some(vote);
        const BEHIND_MAX: u64 = 16;
        let applied = self.taken_up().ledgers[shard as usize].applied();
        if follows && wal.extent(shard).last >= Some(entry) && applied.index() + BEHIND_MAX >= entry.index {
            let news = AppendEntriesRequest {
                vote,
                prev_log_id: Some(entry),
                entries: Vec::new(),
                leader_commit: Some(entry),
            };
            let learning = async {
                let _ = self.rafts()[shard as usize].append_entries(news).await;
                // Senders that were woken before would fall asleep once more.
                applied.until(entry.index).await;
            };
            // A replica that waits for its disk holds up no answer.
            let _ = timeout(PAUSE, learning).await;
        }
    }

    /// Has this node decide, if it leads.
    pub(crate) async fn propose_here(&self, shard: ShardId, command: Command) -> Proposed {
        let raft = self.rafts().get(shard as usize).ok_or(Fault::NotReady)?;
        let written = async {
            let written = {
                let _open = self.taken_up().gates[shard as usize].read().await; // H-1
                raft.client_write_ff(command).await
            };
            written.ok()?.await.ok()
        };
        match timeout(TRY, written).await {
            Ok(Some(Ok(written))) => Ok((written.log_id, written.data)),
            Ok(Some(Err(ClientWriteError::ForwardToLeader(forward)))) => Err(Fault::NotLeader(forward.leader_id)),
            Ok(Some(Err(ClientWriteError::ChangeMembershipError(_))) | None) | Err(_) => Err(Fault::NotReady),
        }
    }

    /// Waits until this node has done everything that the first shard had decided when it was asked. Whether it has.
    pub(crate) async fn keep_up(&self) -> bool {
        let Some(leader) = self.rafts()[0].metrics().borrow().current_leader else { return false };
        let last = match self.is(leader) {
            true => self.last_decided(0).await.ok(),
            false => match self.address_of(0, leader) {
                Some(address) => {
                    let last: Option<Result<u64, Fault>> =
                        self.ask(&address, Lane::Control, &Request::Last(0), TRY).await;
                    last.and_then(Result::ok)
                }
                None => None,
            },
        };
        let Some(last) = last else { return false };
        timeout(TRY, self.taken_up().ledgers[0].applied().until(last)).await.is_ok() && self.is_complete(0)
    }

    /// The last that a shard has decided, if this node leads it: most nodes are asked whether it still does.
    pub(crate) async fn last_decided(&self, shard: ShardId) -> Result<u64, Fault> {
        let raft = self.rafts().get(shard as usize).ok_or(Fault::NotReady)?;
        match timeout(TRY, raft.get_read_log_id()).await {
            Ok(Ok((last, _))) => Ok(last.map_or(0, |last| last.index)),
            Ok(Err(_)) => Err(Fault::NotLeader(None)),
            Err(_) => Err(Fault::NotReady),
        }
    }

    pub(crate) fn address_of(&self, shard: ShardId, node: NodeId) -> Option<String> {
        self.ledger()?.address_of(node).or_else(|| {
            let metrics = self.rafts()[shard as usize].metrics();
            let membership = Arc::clone(&metrics.borrow().membership_config);
            membership.membership().get_node(&node).map(|node| node.addr.clone())
        })
    }

    /// Something has changed in a shard.
    pub(crate) fn note_shift(&self) {
        self.shifts.notify_all();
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

    /// A leader has just spoken to the replica here.
    pub(crate) fn note_led(&self, shard: ShardId) {
        *self.taken_up().led_at[shard as usize].lock() = Some(Instant::now());
    }

    /// Whether this node hears of what a shard decides: the leader has spoken lately, or if that is itself, most others
    /// have. To the engine a replica without a vote has its last leader for ever.
    pub(crate) fn is_in_touch(&self, shard: ShardId) -> bool {
        let Some(raft) = self.rafts().get(shard as usize) else { return false };
        let RaftMetrics { state, current_leader, millis_since_quorum_ack, .. } = *raft.metrics().borrow();
        let silence = match state {
            ServerState::Leader => Some(Duration::from_millis(millis_since_quorum_ack.unwrap_or(0))),
            _ => self.taken_up().led_at[shard as usize].lock().map(|at| at.elapsed()),
        };
        current_leader.is_some() && silence.is_some_and(|silence| silence < TRY)
    }

    /// Whether this node leads a shard, as far as it knows.
    pub(crate) fn leads(&self, shard: ShardId) -> bool {
        self.rafts().get(shard as usize).is_some_and(|raft| raft.metrics().borrow().state == ServerState::Leader)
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
