//! The consumer groups that have Kafka clients as members.
//!
//! Each group has two layers. This module holds the Kafka protocol state. The broker's [`GroupCoordinator`] holds the
//! partition ownership, which also covers in-process consumers.
//!
//! A classic group's leader computes the assignment, as in Kafka. The broker does so only while the group also has
//! in-process consumers or KIP-848 members.
//!
//! If the broker implements a group's assignor, the [adapter](super::classic_adapter) registers the clients with the
//! `GroupCoordinator`, so that those other members can join at any time. For other protocols (Kafka Connect, Streams,
//! custom assignors) the broker treats the assignments as opaque bytes, and reserves the group for the clients. Each
//! generation decides anew, so a rolling change of the assignor moves a group from one kind to the other.
//!
//! A generation, epoch or assignment is sent to a client only after it is durable in the
//! [store](crate::broker::group::store). Each coordinator term starts from the stored state.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::atomic::write::AtomicWrite;
use crate::broker::group::GroupCoordinator;
use crate::broker::group::exclusive::GroupReservation;
use crate::broker::group::member::MemberId;
use crate::broker::group::membership_record::{CONSUMER_GROUP, Clients};
use crate::broker::group::offsets::{Commit, OffsetAndMetadata};
use crate::broker::group::restored::RestoredClients;
use crate::broker::group::store::{MembershipStore, not_coordinator};
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{MEMBERS_TOPIC, Offset, TopicIdPartition};
use crate::kafka::rejections::{Cause, Rejections};
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::sync::{AtomicUsize, Ordering};
use crate::platform::time::{Clock, ClockObserver};
use crate::platform::timer::{Timed, Timer};
use crate::ring::Notify;

use super::classic::{Caller, Classic, ENTRY_BYTES, GroupError, Joined, Joining, Leader, Member, Phase, Ticket};
use super::classic_adapter::{CONSUMER_TYPE, ClassicAdapter, assignor, broker_can_assign, can_upgrade};
use super::consumer_protocol::{ConsumerProtocolGroup, HeartbeatResult, MemberError, MemberHeartbeat};
use crate::kafka::context::RequestContext;
use crate::kafka::context::server_state::ServerState;
use crate::wire::protocol::error_code;

/// All groups of a broker that have Kafka clients as members.
#[derive(Debug)]
pub(crate) struct ClientGroups {
    groups: Arc<GroupCoordinator>,
    registry: Arc<Registry>,
    clock: Clock,
    /// Runs in real time, even with a manual clock or a simulated disk, because clients wait on real sockets.
    timer: Timer,
    /// The groups by name. Lock order: this lock first, then a group's own lock.
    table: Mutex<Table>,
    /// The memory of all groups when periodic maintenance last measured it, and what has been admitted since.
    bytes: AtomicUsize,
    rejections: Rejections,
}

#[derive(Debug, Default)]
struct Table {
    groups: SortedMap<String, Arc<ClientGroup>>,
    /// The persistent membership store from which `groups` was restored. Each time this node becomes the coordinator, a
    /// new store is loaded and `groups` is rebuilt.
    store: Option<Arc<MembershipStore>>,
    is_watching: bool,
}

/// Interval at which groups are checked for timed-out members and due rebalances. The check is periodic because a
/// group's in-process consumers do not signal when they join, leave or release partitions.
const TICK: Duration = Duration::from_millis(100);
/// The bounds of the memory for the member metadata of all groups together. Within them, it is half the request memory.
const BYTES_MIN: usize = 32 << 20;
const BYTES_MAX: usize = if cfg!(test) { 8 << 20 } else { 256 << 20 };

impl ClientGroups {
    /// Returns the broker's `ClientGroups`, creating it on first use. Does not load the persisted group members from
    /// disk.
    pub(crate) fn of(session: &RequestContext) -> Arc<Self> {
        session.of_broker(|| Self::new(session.broker()))
    }

    /// Restores the persisted consumer group members when a listener opens, so that their sessions can time out even if
    /// no request arrives. A cluster node restores them whenever it becomes the group coordinator.
    pub(crate) fn start(served: &ServerState) {
        let this = served.of_broker(|| Self::new(served.broker()));
        if this.is_node() {
            this.start_timer(&mut this.table.lock());
        } else {
            // Ignore a load error: the first request of a member retries the load and reports the error.
            let _ = this.load();
        }
    }

    /// Returns the broker's groups with their stored members restored.
    ///
    /// # Errors
    /// As [`GroupCoordinator::offsets`].
    pub(crate) async fn loaded(session: &RequestContext) -> Result<Arc<Self>> {
        let this = Self::of(session);
        if this.groups.store_if_loaded().is_none() {
            session.blocking(|| this.load()).await?;
        }
        Ok(this)
    }

    /// Reads the persisted group members from disk, if there are any, and rebuilds their groups in memory. May block.
    fn load(self: &Arc<Self>) -> Result<()> {
        if Changelog::exists(&self.registry, MEMBERS_TOPIC) {
            self.groups.offsets()?;
            drop(self.current_table());
        }
        Ok(())
    }

    /// Locks and returns the table of groups.
    ///
    /// If this node has become the coordinator again and has loaded a new membership store, the table is first rebuilt
    /// from that store. The discarded groups have rejected every request since the node lost the coordinator role.
    fn current_table(self: &Arc<Self>) -> MutexGuard<'_, Table> {
        let mut table = self.table.lock();
        let is_new = |store: &Arc<MembershipStore>| table.store.as_ref().is_none_or(|old| !Arc::ptr_eq(old, store));
        let Some(store) = self.groups.store_if_loaded().filter(is_new) else { return table };
        for ended in std::mem::take(&mut table.groups).into_values() {
            // Wake the requests that are waiting on the old group.
            ended.with(|_, _| ());
        }
        for (name, restored, reserved) in self.groups.adopt_clients(&store) {
            let group = ClientGroup::new(&name, self, &store);
            group.state.lock().restore(self.clock.uptime(), restored, reserved);
            table.groups.insert(name, Arc::new(group));
        }
        table.store = Some(store);
        self.start_timer(&mut table);
        table
    }

    fn is_node(&self) -> bool {
        !self.registry.context().role().is_standalone()
    }

    fn new(broker: &Broker) -> Self {
        broker.all_groups().expect_kafka_clients();
        Self {
            groups: Arc::clone(broker.all_groups()),
            registry: Arc::clone(broker.registry()),
            clock: broker.registry().context().clock.clone(),
            timer: Timer::new("headwater-clients", &Clock::system(), Threads::ALLOWED),
            table: Mutex::default(),
            bytes: AtomicUsize::new(0),
            rejections: Rejections::default(),
        }
    }

    /// Counts `bytes` as used by the members, subscriptions and assignments of the client at `peer`, if they fit.
    ///
    /// # Errors
    /// [`GroupError::NoRoom`]. Clients retry that silently, so it also raises an alert.
    pub(crate) fn check_room(&self, bytes: usize, peer: SocketAddr) -> Result<(), GroupError> {
        let context = self.registry.context();
        let max = BYTES_MAX.min(BYTES_MIN.max(context.request_memory() / 2));
        let add = |used: usize| Some(used + bytes).filter(|used| bytes == 0 || *used <= max);
        // Relaxed: the count does not guard other data.
        let Err(used) = self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add) else { return Ok(()) };
        let reason = format_args!(
            "its group membership needs {bytes} bytes, but the members of all groups use {used} of {max}; raise the request memory"
        );
        if let Some(alert) = self.rejections.alert(Cause::Memory, peer, reason) {
            context.alerts.raise(alert);
        }
        Err(GroupError::NoRoom)
    }

    /// Creates a `ClientGroups` without its maintenance timer, so that a test decides when `tick` runs.
    #[cfg(test)]
    pub(crate) fn for_test(broker: &Broker) -> Arc<Self> {
        let timer = Timer::new("headwater-clients", &Clock::system(), Threads::FORBIDDEN);
        Arc::new(Self { timer, ..Self::new(broker) })
    }

    /// Returns the group with this name, if Kafka clients use it.
    pub(crate) fn find(self: &Arc<Self>, name: &str) -> Option<Arc<ClientGroup>> {
        self.current_table().groups.get(name).cloned()
    }

    /// Returns the group with this name, creating it if needed. Call [`GroupCoordinator::prepare_store`] first.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`].
    pub(crate) fn find_or_make(self: &Arc<Self>, name: &str) -> Result<Arc<ClientGroup>> {
        let mut table = self.current_table();
        let store = table.store.clone().ok_or_else(not_coordinator)?;
        self.start_timer(&mut table);
        let make = || Arc::new(ClientGroup::new(name, self, &store));
        Ok(Arc::clone(table.groups.entry(name.into()).or_insert_with(make)))
    }

    fn start_timer(self: &Arc<Self>, table: &mut Table) {
        self.timer.after(TICK, self);
        if !table.is_watching {
            let watcher: Weak<Self> = Arc::downgrade(self);
            self.clock.watch(watcher);
            table.is_watching = true;
        }
    }

    /// Resets the generation and the pending members of a group that was deleted, unless a client has joined since.
    pub(crate) fn forget(self: &Arc<Self>, name: &str) {
        let Some(group) = self.find(name) else { return };
        group.with(|state, _| {
            if state.classic.members().len() == 0 {
                (state.classic, state.backed_generation) = (Classic::new(Leader::Server), None);
            }
        });
    }

    /// Returns all groups that Kafka clients use, by name.
    pub(crate) fn all(self: &Arc<Self>) -> SortedMap<String, Arc<ClientGroup>> {
        self.current_table().groups.clone()
    }

    /// Evicts timed-out members, starts due rebalances, and removes empty groups.
    pub(crate) fn tick(&self) {
        let groups = self.table.lock().groups.clone();
        let bytes = groups.into_values().map(|group| {
            group.evict_expired();
            group.state.lock().bytes()
        });
        // Relaxed: the count does not guard other data.
        self.bytes.store(bytes.sum(), Ordering::Relaxed);
        // The reference count cannot rise from 1 here, because new references are handed out under the table lock.
        let is_of_use = |group: &Arc<ClientGroup>| Arc::strong_count(group) > 1 || group.state.lock().is_needed();
        self.table.lock().groups.retain(|_, group| is_of_use(group));
    }
}

impl Timed for ClientGroups {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        if self.is_node() && self.groups.check_coordinates().is_ok() {
            // A failure is retried at the next tick.
            let _ = self.load();
        }
        self.tick();
        let has_work = !self.table.lock().groups.is_empty() || self.is_node();
        (has_work && self.registry.context().check_open().is_ok()).then(|| self.timer.due_in(TICK))
    }
}

/// Advancing a manual clock evicts timed-out members before their next heartbeat, so tests are deterministic.
impl ClockObserver for ClientGroups {
    fn on_advance(&self) {
        self.tick();
    }
}

/// One group with Kafka clients as members.
#[derive(Debug)]
pub(crate) struct ClientGroup {
    clock: Clock,
    store: Arc<MembershipStore>,
    /// Notified whenever the response to a waiting JoinGroup or SyncGroup request may be ready.
    response_ready: Notify,
    /// The group's state. Lock order: this lock first, then the locks inside the [`GroupCoordinator`]. A thread may
    /// wake in-process consumers while it holds this lock, because those consumers never take it.
    state: Mutex<State>,
}

/// The state of one group's Kafka clients, in both the classic protocol and the consumer protocol (KIP-848).
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) classic: Classic,
    pub(crate) consumer_protocol: ConsumerProtocolGroup,
    backing: Backing,
    /// The classic generation for which `backing` was last chosen.
    backed_generation: Option<i32>,
    groups: Arc<GroupCoordinator>,
    registry: Arc<Registry>,
    name: String,
    store: Arc<MembershipStore>,
    /// Whether the group's classic or KIP-848 members have changed since they were last written to the persistent
    /// membership store.
    is_unsaved: bool,
}

/// How the [`GroupCoordinator`] knows of a group's classic-protocol members.
#[derive(Debug)]
enum Backing {
    /// The group has no classic-protocol members.
    Unused,
    /// It tracks each member's partitions, so Kafka clients can share the group with in-process consumers.
    Adapted(ClassicAdapter),
    /// The assignments are opaque. The reservation keeps in-process consumers out of the group.
    Reserved(GroupReservation),
}

impl ClientGroup {
    /// Creates a group without members. If the group existed before, its generation ID continues from the persisted
    /// value.
    fn new(name: &str, all: &ClientGroups, store: &Arc<MembershipStore>) -> Self {
        let stored = store.read(name, |stored| stored.clients.classic.clone()).unwrap_or_default();
        let state = State {
            classic: Classic::restore(Duration::ZERO, &stored, &SortedMap::new()),
            consumer_protocol: ConsumerProtocolGroup::default(),
            backing: Backing::Unused,
            backed_generation: None,
            groups: Arc::clone(&all.groups),
            registry: Arc::clone(&all.registry),
            name: name.into(),
            store: Arc::clone(store),
            is_unsaved: false,
        };
        Self {
            clock: all.clock.clone(),
            store: Arc::clone(store),
            response_ready: Notify::new(),
            state: Mutex::new(state),
        }
    }

    /// Locks the group's state, calls `act` with it and the current time, and then wakes the waiting JoinGroup and
    /// SyncGroup requests. Pending changes to the partition assignments are applied before and after the call.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut State, Duration) -> R) -> R {
        let now = self.clock.uptime();
        let result = {
            let mut state = self.state.lock();
            // Apply the changes of in-process consumers first, so that the response reflects them.
            state.reconcile(now);
            let result = act(&mut state, now);
            state.reconcile(now);
            result
        };
        self.response_ready.notify_all();
        result
    }

    /// Evicts the timed-out members.
    pub(crate) fn evict_expired(&self) {
        self.with(State::tick);
        // Persist the evictions here, because no request does it. A failure is retried at the next tick.
        let _ = self.state.lock().save();
    }

    /// Runs a member's request through [`with`](Self::with), if this node is still the coordinator.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if this node lost the coordinator role before or during `act`. The result of `act` is
    /// then discarded, because the new coordinator may still know a member that this node has dropped.
    pub(crate) fn request<R>(&self, act: impl FnOnce(&mut State, Duration) -> R) -> Result<R> {
        self.store.check_open()?;
        let result = self.with(act);
        self.store.check_open().map(|()| result)
    }

    /// Writes the group's changes to the membership store, and waits until they are durable.
    ///
    /// # Errors
    /// As [`MembershipStore::update`] and [`MembershipStore::until_durable`].
    pub(crate) async fn persist(&self) -> Result<()> {
        let end = self.state.lock().save()?;
        if seeded_bug!("membership_told_before_durable") {
            return Ok(());
        }
        self.store.until_durable(end).await
    }

    /// Handles JoinGroup, and waits for the other members to join.
    ///
    /// # Errors
    /// The outer error means that the group is unavailable to Kafka clients. The inner error rejects only this member.
    pub(crate) async fn join(&self, joining: Joining) -> Result<Result<Joined, GroupError>> {
        let ticket = self.request(|state, now| {
            state.prepare(&joining)?;
            Ok::<_, Error>(state.classic.join(now, joining))
        })??;
        self.await_response(ticket, Classic::joined).await
    }

    /// Returns the approximate memory that the subscription of a classic member takes, in bytes.
    pub(crate) fn subscription_bytes(&self, member: &str) -> usize {
        self.state.lock().classic.subscription_bytes(member)
    }

    /// Handles SyncGroup, and waits for the leader's assignment.
    ///
    /// # Errors
    /// The outer error is that of [`persist`](Self::persist). The inner error rejects only this member.
    pub(crate) async fn sync(
        &self,
        caller: Caller<'_>,
        protocol: Option<(&str, &str)>,
        shares: SortedMap<String, Vec<u8>>,
    ) -> Result<Result<Vec<u8>, GroupError>> {
        let ticket = self.request(|state, now| state.sync(now, caller, protocol, shares))?;
        self.await_response(ticket, Classic::synced).await
    }

    /// Appends a member's offset commits to the offsets changelog, without fsync. A commit is rejected if an in-process
    /// consumer owns the partition.
    ///
    /// Returns the changelog position up to which the caller must fsync, and an error code per commit.
    ///
    /// # Errors
    /// The outer error means that the append failed. The inner error is the Kafka code if the member may not commit.
    pub(crate) fn commit(
        &self,
        caller: Caller<'_>,
        notes: &[OffsetAndMetadata<'_>],
    ) -> Result<Result<(Offset, Vec<i16>), i16>> {
        let codes = |(end, noted): (Offset, Vec<bool>), refusal: i16| {
            Ok((end, noted.into_iter().map(|is_noted| if is_noted { 0 } else { refusal }).collect()))
        };
        // Commit under the group lock, so that the partitions cannot be reassigned in the meantime.
        self.request(|state, now| match state.consumer_protocol.get(caller.member) {
            Some(member) => {
                let places = notes.iter().map(|note| (note.commit.topic, note.commit.partition));
                if !member.may_commit(caller.generation, places) {
                    return Ok(Err(error_code::STALE_MEMBER_EPOCH));
                }
                Ok(codes(member.membership.commit_for_kafka_client(notes)?, error_code::STALE_MEMBER_EPOCH))
            }
            None => match state.classic.may_commit(now, caller) {
                Ok(()) => Ok(codes(state.commit_offsets(caller.member, notes)?, error_code::REBALANCE_IN_PROGRESS)),
                Err(refusal) => Ok(Err(refusal.code())),
            },
        })?
    }

    /// Commits a member's offsets together with `write`. Returns the offset to pass to [`Changelog::finish`], or `None`
    /// if `caller` is not a current member whose partitions the broker tracks.
    ///
    /// # Errors
    /// [`Error::Revoked`] if the member does not own one of the partitions, or the errors of [`request`](Self::request).
    pub(crate) fn commit_prepared(
        &self,
        caller: Caller<'_>,
        commits: &[Commit],
        write: &AtomicWrite,
    ) -> Result<Option<Offset>> {
        self.request(|state, now| {
            let places = commits.iter().map(|commit| (commit.topic, commit.partition));
            let member = match (state.consumer_protocol.get(caller.member), &state.backing) {
                (Some(member), _) => member.may_commit(caller.generation, places).then_some(&member.membership),
                (None, Backing::Adapted(adapter)) if state.classic.may_commit(now, caller).is_ok() => {
                    adapter.membership(&state.classic, caller.member)
                }
                (None, _) => None,
            };
            member.map(|member| member.commit_prepared(commits, write)).transpose()
        })?
    }

    /// Checks that a member may commit offsets for `places` in a transaction. Stores nothing.
    ///
    /// # Errors
    /// The outer error is that of [`request`](Self::request). The inner error is the Kafka code.
    pub(crate) fn check_txn_commit(&self, caller: Caller<'_>, places: &[TopicIdPartition]) -> Result<Result<(), i16>> {
        self.request(|state, _| match state.consumer_protocol.get(caller.member) {
            Some(member) if member.may_commit(caller.generation, places.iter().copied()) => Ok(()),
            Some(_) => Err(error_code::ILLEGAL_GENERATION),
            None => state.classic.check_generation(caller).map_err(|refusal| refusal.code()),
        })
    }

    /// Checks the member ID and epoch of an OffsetFetch request. Only a KIP-848 group has such a check.
    ///
    /// # Errors
    /// The outer error is that of [`request`](Self::request). The inner error is the Kafka code.
    pub(crate) fn check_offset_fetch(&self, member: Option<&str>, epoch: i32) -> Result<Result<(), i16>> {
        self.request(|State { classic, consumer_protocol, .. }, _| {
            if consumer_protocol.is_empty() || (member.is_none() && epoch < 0) {
                return Ok(());
            }
            let member = member.unwrap_or_default();
            match consumer_protocol.get(member) {
                Some(member) if member.epoch == epoch => Ok(()),
                Some(_) => Err(error_code::STALE_MEMBER_EPOCH),
                None => {
                    let caller = Caller { member, instance: None, generation: epoch };
                    classic.check_generation(caller).map_err(|refusal| refusal.code())
                }
            }
        })
    }

    /// Returns the names of the topics that the Kafka clients subscribe to, or `None` if the members are not consumers.
    pub(crate) fn subscribed_topics(&self) -> Option<SortedSet<String>> {
        let State { classic, consumer_protocol, registry, .. } = &*self.state.lock();
        if classic.members().len() > 0 && classic.protocol_type() != CONSUMER_TYPE {
            return None;
        }
        let mut topics: SortedSet<String> = classic.members().flat_map(|(_, member)| &member.topics).cloned().collect();
        for (_, member) in consumer_protocol.members() {
            topics.extend(member.subscription.topics.iter().cloned());
            let matched = member.matched_topics().filter_map(|id| registry.context().meta.name_of(id));
            topics.extend(matched.map(|name| name.to_string()));
        }
        Some(topics)
    }

    /// Handles a KIP-848 heartbeat without persisting the result.
    ///
    /// # Errors
    /// As [`ConsumerProtocolGroup::heartbeat`].
    pub(crate) fn heartbeat(&self, beat: MemberHeartbeat) -> Result<Result<HeartbeatResult, MemberError>> {
        self.request(|state, _| state.heartbeat(beat))?
    }

    /// Handles a KIP-848 heartbeat, and waits until its changes are durable. A heartbeat that changes nothing is
    /// answered without a write.
    ///
    /// # Errors
    /// As [`heartbeat`](Self::heartbeat) and [`persist`](Self::persist).
    pub(crate) async fn heartbeat_durably(
        &self,
        beat: MemberHeartbeat,
    ) -> Result<Result<HeartbeatResult, MemberError>> {
        let (member, epoch, is_update) = (beat.member.clone(), beat.epoch, beat.is_update());
        let heard = self.heartbeat(beat)?;
        if heard.as_ref().is_ok_and(|heard| is_update || !heard.is_unchanged(epoch)) {
            self.persist().await.inspect_err(|_| self.state.lock().consumer_protocol.repeat_assignment(&member))?;
        }
        Ok(heard)
    }

    /// Calls `ask` whenever the group changes, until it returns the response to a waiting JoinGroup or SyncGroup
    /// request. Before a successful response is returned, the group's state is persisted.
    async fn await_response<R>(
        &self,
        ticket: Result<Ticket, GroupError>,
        ask: impl Fn(&Classic, &Ticket) -> Option<Result<R, GroupError>>,
    ) -> Result<Result<R, GroupError>> {
        let response = match ticket {
            Ok(ticket) => self.response_ready.until(|| ask(&self.state.lock().classic, &ticket)).await,
            Err(rejection) => Err(rejection),
        };
        self.store.check_open()?;
        if response.is_ok() {
            self.persist().await?;
        }
        Ok(response)
    }
}

impl State {
    /// Rebuilds the group's classic and KIP-848 members from their persisted state.
    fn restore(&mut self, now: Duration, restored: RestoredClients, reserved: Option<GroupReservation>) {
        let stored = self.store.read(&self.name, |stored| stored.clients.clone()).unwrap_or_default();
        let mut owners = restored.members;
        self.classic = Classic::restore(now, &stored.classic, &stored.classic_members);
        self.consumer_protocol = ConsumerProtocolGroup::restore(stored.consumer_members, &mut owners);
        self.backing = reserved.map_or(Backing::Unused, Backing::Reserved);
        if !restored.is_client_led && !self.classic.is_empty() {
            let mut adapter = self.new_adapter();
            for evicted in adapter.restore(&self.classic, &stored.classic_members, &mut owners) {
                self.classic.leave(now, &evicted, None).expect("the member was just restored");
            }
            self.backing = Backing::Adapted(adapter);
        }
    }

    /// Appends the group's changes to the membership changelog, without fsync. Returns the changelog offset that must
    /// be durable before a client sees the changes.
    ///
    /// Partition ownership is written before the clients' protocol state. After a crash between the two writes, the
    /// group can be restored with newer ownership and older protocol state, but not the other way around.
    fn save(&mut self) -> Result<Offset> {
        self.is_unsaved |= self.classic.take_changed() | self.consumer_protocol.take_changed();
        self.groups.save(&self.store, &self.name)?;
        if self.is_unsaved {
            let (classic, classic_members) = self.classic.snapshot(|member| match &self.backing {
                Backing::Adapted(adapter) => adapter.snapshot(member),
                Backing::Reserved(_) | Backing::Unused => None,
            });
            let mut clients = Clients { classic, classic_members, consumer_members: self.consumer_protocol.snapshot() };
            self.store.update(&self.name, |stored| {
                // A KIP-848 group keeps its type when it becomes empty (F-44).
                let is_consumer_group = clients.is_consumer_group() || stored.clients.is_consumer_group();
                if is_consumer_group && clients.classic_members.is_empty() {
                    clients.classic.protocol = CONSUMER_GROUP.into();
                }
                stored.clients.update_to(&clients)
            })?;
            self.is_unsaved = false;
        }
        Ok(self.store.end_of(&self.name))
    }

    /// Returns whether the group must stay in memory, because it has members or unsaved changes.
    ///
    /// A group also stays after this node has lost the coordinator role. Its members then get `NOT_COORDINATOR` instead
    /// of `UNKNOWN_MEMBER_ID`.
    fn is_needed(&self) -> bool {
        !self.is_empty() || self.is_unsaved || self.store.check_open().is_err()
    }

    /// Returns whether the group has no members, and no client that has been given a member ID but has yet to join.
    pub(crate) fn is_empty(&self) -> bool {
        self.classic.is_empty() && self.consumer_protocol.is_empty()
    }

    /// Returns the ID that a classic member has in the [`GroupCoordinator`], if the broker tracks its partitions.
    pub(crate) fn owner(&self, member: &Member) -> Option<MemberId> {
        if let Backing::Adapted(adapter) = &self.backing { adapter.owner(member) } else { None }
    }

    /// Prepares the group for a JoinGroup request. A first member with an opaque protocol reserves the group.
    ///
    /// # Errors
    /// Fails if the group is in use in a way that excludes this client.
    pub(crate) fn prepare(&mut self, joining: &Joining) -> Result<()> {
        let has_kip_848_members = !self.consumer_protocol.is_empty();
        // Pending members do not count, because they may never join.
        if self.classic.members().len() > 0 {
            let has_consumers = || self.groups.live(&self.name).is_some_and(|live| live.has_native_members());
            if !has_kip_848_members && !self.classic.is_compatible(joining, is_implemented) && has_consumers() {
                return Err(Error::GroupInUse { group: self.name.clone() });
            }
            return Ok(());
        }
        // Release the previous reservation first.
        self.backing = Backing::Unused;
        let suits_broker = has_kip_848_members || self.classic.is_compatible(joining, is_implemented);
        if joining.protocol_type != CONSUMER_TYPE || !suits_broker {
            self.set_backing(Backing::Reserved(self.groups.reserve(&self.name)?));
        } else if self.groups.reserved_groups().contains(&self.name) {
            return Err(Error::GroupInUse { group: self.name.clone() });
        } else {
            self.set_backing(Backing::Adapted(self.new_adapter()));
        }
        Ok(())
    }

    /// Handles SyncGroup. See [`Classic::sync`].
    ///
    /// # Errors
    /// As [`Classic::sync`].
    pub(crate) fn sync(
        &mut self,
        now: Duration,
        caller: Caller<'_>,
        protocol: Option<(&str, &str)>,
        shares: SortedMap<String, Vec<u8>>,
    ) -> Result<Ticket, GroupError> {
        if let Backing::Adapted(adapter) = &mut self.backing
            && self.classic.takes_assignments(caller, protocol)
        {
            adapter.follow_leader(&mut self.classic, &shares);
        }
        self.classic.sync(now, caller, protocol, shares)
    }

    /// Decides whether the broker tracks the partitions of a generation that has just formed, or reserves the group. If
    /// in-process consumers rule out a reservation, the members vote again among the protocols that the broker implements.
    fn choose_backing(&mut self) -> Result<()> {
        if !self.consumer_protocol.is_empty() || broker_can_assign(&self.classic) {
            return self.take_over_assignment();
        }
        if matches!(self.backing, Backing::Adapted(_)) {
            match self.groups.reserve_for_clients(&self.name) {
                Ok(reservation) => self.set_backing(Backing::Reserved(reservation)),
                Err(_) if self.classic.select_among(is_implemented) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Makes the broker track the classic members' partitions, if the group was reserved for them so far.
    fn take_over_assignment(&mut self) -> Result<()> {
        let Backing::Reserved(reservation) = &self.backing else { return Ok(()) };
        let mut adapter = self.new_adapter();
        adapter.take_over(&self.classic, reservation)?;
        self.set_backing(Backing::Adapted(adapter));
        Ok(())
    }

    fn set_backing(&mut self, backing: Backing) {
        // The adapter chooses a leader when the generation forms.
        let is_reserved = matches!(backing, Backing::Reserved(_));
        self.classic.set_leader_kind(if is_reserved { Leader::Member } else { Leader::Server });
        self.backing = backing;
    }

    fn new_adapter(&self) -> ClassicAdapter {
        ClassicAdapter::new(Arc::clone(&self.groups), Arc::clone(&self.registry), &self.name)
    }

    /// Handles a KIP-848 heartbeat. The first member upgrades a classic group, which the broker then assigns.
    fn heartbeat(&mut self, beat: MemberHeartbeat) -> Result<Result<HeartbeatResult, MemberError>> {
        if beat.epoch == 0 && matches!(self.backing, Backing::Reserved(_)) {
            if self.classic.members().len() > 0 && !can_upgrade(&self.classic) {
                return Ok(Err(MemberError::NotConsumerGroup));
            }
            self.take_over_assignment()?;
        }
        if beat.epoch != 0 && beat.instance.as_ref().is_some_and(|instance| self.classic.has_instance(instance)) {
            return Ok(Err(MemberError::FencedInstance));
        }
        self.consumer_protocol.heartbeat(&self.groups, &self.registry, &self.name, beat)
    }

    /// Evicts the group's timed-out members: classic-protocol, KIP-848 and in-process consumers.
    fn tick(&mut self, now: Duration) {
        for member in self.classic.tick(now) {
            let reason = "it sent no heartbeat within session.timeout.ms, or no SyncGroup request in time";
            let group = self.name.clone();
            self.registry.context().alerts.raise(Alert::MemberEvicted { group, member, reason });
        }
        self.consumer_protocol.tick();
        if let Backing::Adapted(adapter) = &self.backing {
            adapter.tick();
        }
    }

    /// Returns the approximate memory use of the group, in bytes.
    fn bytes(&self) -> usize {
        self.name.len() + ENTRY_BYTES + self.classic.bytes() + self.consumer_protocol.bytes()
    }

    /// Chooses the backing of a new generation, and lets the adapter advance the group.
    fn reconcile(&mut self, now: Duration) {
        if self.store.check_open().is_err() {
            self.classic.dismiss_all();
            self.consumer_protocol = ConsumerProtocolGroup::default();
        }
        if self.classic.is_empty() {
            self.backing = Backing::Unused;
        }
        let generation = Some(self.classic.generation());
        if self.classic.phase() == Phase::CompletingRebalance && self.backed_generation != generation {
            self.backed_generation = generation;
            if self.choose_backing().is_err() {
                // The clients get the error when they rejoin.
                self.classic.dismiss_all();
                self.backing = Backing::Unused;
            }
        }
        let Backing::Adapted(adapter) = &mut self.backing else { return };
        let is_forming = self.classic.phase() == Phase::CompletingRebalance;
        if adapter.reconcile(now, &mut self.classic).is_ok() {
            if is_forming {
                // A static member may have replaced a KIP-848 member, which would otherwise fence its heartbeats.
                self.consumer_protocol.tick();
            }
            return;
        }
        if let Some(replaced) = adapter.remove_replaced(&self.classic) {
            // A member that timed out in an earlier call is gone already.
            replaced.iter().for_each(|member| _ = self.classic.leave(now, member, None));
            // That may have formed a generation, whose leader must be chosen before a response is read.
            self.reconcile(now);
        } else {
            // A queue holds the group, or its offsets are unreadable. The clients get that error when they rejoin.
            self.classic.dismiss_all();
            self.backing = Backing::Unused;
        }
    }

    fn commit_offsets(&self, member: &str, notes: &[OffsetAndMetadata<'_>]) -> Result<(Offset, Vec<bool>)> {
        match &self.backing {
            Backing::Adapted(adapter) => adapter.commit_offsets(&self.classic, member, notes),
            Backing::Reserved(_) | Backing::Unused => {
                Ok((self.groups.cached_offsets()?.commit_with_metadata(&self.name, notes)?, vec![true; notes.len()]))
            }
        }
    }
}

fn is_implemented(protocol: &str) -> bool {
    assignor(protocol).is_some()
}
