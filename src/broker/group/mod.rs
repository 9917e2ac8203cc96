//! The group coordinator: consumer group membership and committed offsets.
//!
//! A group is active in memory while it has members; its committed offsets outlive it. Members that can survive a
//! coordinator restart are persisted in the [`store`], and are [`restored`] when the committed offsets are loaded.
//!
//! In a cluster, the leader of the metadata shard coordinates all groups. It loads the offsets and members when it
//! becomes the coordinator. When it loses that role, its groups end, and their members continue with the same
//! partitions at the next coordinator. All Headwater consumers in a cluster are [`remote`] members, even on the
//! coordinator's own node.

pub(crate) mod topic_metadata;
mod topics_cache;
pub(crate) mod member;
pub(crate) mod assignor;
pub(crate) mod state_machine;
pub(crate) mod offset_record;
mod group_map;
pub(crate) mod resume;
pub(crate) mod end_check;
pub(crate) mod offsets;
pub(crate) mod membership_record;
pub(crate) mod store;
pub(crate) mod active;
pub(crate) mod restored;
pub(crate) mod remote;
pub(crate) mod exclusive;
#[cfg(feature = "network")]
pub(crate) mod member_session;
pub(crate) mod membership;
mod persistence;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::alert::Alert;
#[cfg(feature = "queues")]
use crate::broker::group::active::GroupView;
use crate::broker::group::active::{ActiveGroup, LocalMember};
use crate::broker::group::exclusive::{ExclusiveGroup, GroupReservation};
use crate::broker::group::member::JoinSpec;
use crate::broker::group::membership::Membership;
use crate::broker::group::offsets::Offsets;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::{GroupTransport, RemoteMember};
use crate::broker::group::remote::member_messages::JoinKind;
use crate::broker::group::restored::Restored;
use crate::broker::group::resume::ResumePoints;
use crate::broker::group::store::{MembershipStore, not_coordinator};
use crate::broker::group::topics_cache::TopicsCache;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::state_store::share_groups::ShareGroupNames;
use crate::broker::topic::maintenance::{HousekeepingReport, MaintenanceTask};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{OFFSETS_TOPIC, Offset, PIPELINE_GROUP_PREFIX, TopicIdPartition, check_group_name};
use crate::platform::sync::plain::Mutex;
use crate::platform::timer::Timer;

/// The retention that spaces the records of a group's activity while no offsets expire. Those records count once a retention is set.
const NOMINAL_RETENTION: Duration = Duration::from_secs(7 * 86_400);

/// The coordinator of all consumer groups of one broker.
#[derive(Debug)]
pub(crate) struct GroupCoordinator {
    registry: Arc<Registry>,
    topics: Arc<TopicsCache>,
    timer: Arc<Timer>,
    /// How long committed offsets are kept after their group was last active. `None` means for ever.
    retention: Option<Duration>,
    /// The committed offsets and persisted members of all groups. They are loaded on first use, and again each time
    /// this node becomes the coordinator. Lock order: this lock, then the `state` lock.
    loaded_state: Mutex<Option<Arc<OffsetExpiry>>>,
    /// A lock that lets only one thread at a time load the committed offsets. Loading may block on other nodes.
    opening: Mutex<()>,
    /// Forwards group operations to the coordinator node. Set only in a cluster.
    pub(in crate::broker) transport: OnceLock<Weak<dyn GroupTransport>>,
    /// The groups that have members, and the groups that are reserved for exclusive use by one reader.
    state: Arc<Mutex<State>>,
    /// The groups that consumers cannot join, because a consumer's commit would discard their unfinished jobs.
    pub(crate) share_groups: Arc<ShareGroupNames>,
}

/// The committed offsets and stored members that a coordinator loaded for one Raft term. This type also implements the
/// maintenance task that expires them.
///
/// It is separate from `GroupCoordinator` so that the maintenance thread does not keep the coordinator alive.
#[derive(Debug)]
struct OffsetExpiry {
    registry: Arc<Registry>,
    offsets: Arc<Offsets>,
    store: Arc<MembershipStore>,
    /// Members that were persisted before a restart or a change of coordinator and have not reconnected yet. The lock
    /// guards only these members.
    restored: Mutex<Restored>,
    retention: Option<Duration>,
    /// The groups that have members or are reserved for exclusive use. Shared with the `GroupCoordinator`.
    state: Arc<Mutex<State>>,
    /// The Raft term in which this node became the coordinator, or 0 on a standalone broker.
    term: u64,
}

/// Size of the range of group generations for each Raft term. A new coordinator starts at
/// `term * GENERATIONS_PER_TERM`, which is normally above any generation that the previous coordinator used.
const GENERATIONS_PER_TERM: u32 = 1 << 12;

#[derive(Debug, Default)]
struct State {
    /// The groups that have members, by name. The references are weak, so a group is dropped with its last member.
    live: BTreeMap<String, Weak<ActiveGroup>>,
    /// The size of `live` at which the dropped groups are next removed from it.
    prune_at: usize,
    /// Groups that are reserved for exclusive use by one reader, such as a work queue. Each has the Raft term in which
    /// it was reserved.
    reserved: HashMap<String, u64>,
    /// Whether a Kafka listener has been opened. Without one, Kafka clients that were group members before a restart
    /// cannot reconnect.
    has_kafka_listener: bool,
    /// On a cluster node, the session ID of any one consumer in this process. The ID's high bits identify the node and
    /// the process, so the coordinator can recognize persisted members that belonged to an earlier process of this
    /// node.
    own_session_id: Option<u64>,
}

impl GroupCoordinator {
    pub(crate) fn new(registry: Arc<Registry>, retention: Option<Duration>) -> Self {
        let timer = Arc::new(registry.context().timers.create("headwater-group", &registry.context().clock));
        let (caretaker, opening, carrier, state) = Default::default();
        let share_groups = Arc::new(ShareGroupNames::new(Arc::clone(&registry)));
        Self {
            registry,
            topics: Arc::default(),
            timer,
            retention,
            loaded_state: caretaker,
            opening,
            transport: carrier,
            state,
            share_groups,
        }
    }

    /// Returns the committed offsets of all groups, loading them on first use. Loading may block on other nodes.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`], or the error from reading the offsets topic.
    pub(crate) fn offsets(&self) -> Result<Arc<Offsets>> {
        self.load().map(|caretaker| Arc::clone(&caretaker.offsets))
    }

    /// Returns the committed offsets and persisted members of all groups, loading them if this coordinator has not done
    /// so in its current Raft term.
    fn load(&self) -> Result<Arc<OffsetExpiry>> {
        self.unload_if_term_changed();
        let opening = self.opening.lock();
        if let Some(caretaker) = self.loaded_state.lock().clone() {
            return Ok(caretaker);
        }
        let term = self.check_coordinates()?;
        let (registry, state) = (Arc::clone(&self.registry), Arc::clone(&self.state));
        let offsets = Arc::new(Offsets::open(&registry)?);
        let (store, restored) = (Arc::new(MembershipStore::open(&registry)?), Mutex::default());
        let retention = self.retention;
        let caretaker = Arc::new(OffsetExpiry { registry, offsets, store, restored, retention, state, term });
        self.restore(&caretaker);
        *self.loaded_state.lock() = Some(Arc::clone(&caretaker));
        drop(opening);
        // Register for housekeeping, which expires the loaded offsets.
        let task: Weak<OffsetExpiry> = Arc::downgrade(&caretaker);
        self.registry.context().maintenance.add_task(task);
        Ok(caretaker)
    }

    /// Returns the committed offsets and persisted members of all groups without blocking on other nodes. In a cluster,
    /// the caller must first load them by calling [`offsets`](Self::offsets).
    fn cached_state(&self) -> Result<Arc<OffsetExpiry>> {
        if self.registry.context().role().is_standalone() {
            return self.load();
        }
        self.unload_if_term_changed();
        self.loaded_state.lock().clone().ok_or_else(not_coordinator)
    }

    /// Returns the committed offsets without blocking on other nodes. In a cluster, call [`offsets`](Self::offsets)
    /// first.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if the offsets are not loaded, or an election has happened since they were.
    pub(crate) fn cached_offsets(&self) -> Result<Arc<Offsets>> {
        self.cached_state().map(|caretaker| Arc::clone(&caretaker.offsets))
    }

    /// Checks that the groups are still those that were loaded with `offsets`. Only then does a missing member prove anything.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`].
    pub(crate) fn check_still_loaded(&self, offsets: &Arc<Offsets>) -> Result<()> {
        if Arc::ptr_eq(&self.cached_offsets()?, offsets) { Ok(()) } else { Err(not_coordinator()) }
    }

    /// Calls `read` while the stored members are loaded.
    ///
    /// # Errors
    /// The errors of [`offsets`](Self::offsets), of `read` and of [`check_still_loaded`](Self::check_still_loaded).
    pub(crate) fn with_members<T>(&self, read: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some(offsets) = self.offsets_if_any()? else { return read() };
        read().and_then(|found| self.check_still_loaded(&offsets).map(|()| found))
    }

    /// Returns the Raft term in which this node became the coordinator, 0 on a standalone broker, or `None` if this
    /// node is not the coordinator.
    fn term(&self) -> Option<u64> {
        self.registry.context().role().term()
    }

    /// Evicts the members of all groups and unloads the offsets if this node's Raft term as coordinator has ended, or
    /// if the node can no longer write the offsets or membership changelog.
    pub(crate) fn unload_if_term_changed(&self) {
        if self.registry.context().role().is_standalone() {
            return;
        }
        let (_caretaker, ended) = {
            let mut caretaker = self.loaded_state.lock();
            let is_lost = |now: &OffsetExpiry| now.offsets.changelog().is_lost() || now.store.is_lost();
            let Some(old) = caretaker.take_if(|now| Some(now.term) != self.term() || is_lost(now)) else { return };
            // Close the store first, so that the evictions below are not persisted.
            old.store.close();
            let mut state = self.state.lock();
            state.reserved.clear();
            (old, std::mem::take(&mut state.live))
        };
        // Ending a group runs its members' wakers, so no lock may be held.
        ended.into_values().filter_map(|group| group.upgrade()).for_each(|group| group.end());
    }

    /// Returns the committed offsets, or `None` if the offsets topic does not exist. Never creates the topic.
    ///
    /// # Errors
    /// The errors of [`offsets`](Self::offsets).
    pub(crate) fn offsets_if_any(&self) -> Result<Option<Arc<Offsets>>> {
        if Changelog::exists(&self.registry, OFFSETS_TOPIC) { self.offsets().map(Some) } else { Ok(None) }
    }

    /// Returns the committed offsets if they are already loaded.
    #[cfg(feature = "queues")]
    pub(crate) fn offsets_if_open(&self) -> Option<Arc<Offsets>> {
        self.loaded_state.lock().as_ref().map(|caretaker| Arc::clone(&caretaker.offsets))
    }

    /// Returns the committed offsets for read-only use, or `None` if the offsets topic does not exist. A node that is
    /// not the coordinator reads its own copy, which may lag.
    ///
    /// # Errors
    /// The error from reading the offsets topic.
    pub(crate) fn read_only_offsets(&self) -> Result<Option<Arc<Offsets>>> {
        self.read_only_offsets_within(Duration::ZERO)
    }

    /// Does [`read_only_offsets`](Self::read_only_offsets) without waiting for a quorum, which a coordinator needs to load them.
    ///
    /// # Errors
    /// The error from reading the offsets topic.
    #[cfg(feature = "listener")]
    pub(crate) fn offsets_for_view(&self) -> Result<Option<Arc<Offsets>>> {
        if !Changelog::exists(&self.registry, OFFSETS_TOPIC) {
            return Ok(None);
        }
        match self.cached_offsets() {
            Err(Error::NotCoordinator { .. }) => Ok(Some(Arc::new(Offsets::follow(&self.registry, Duration::ZERO)?))),
            known => known.map(Some),
        }
    }

    /// Loads the offsets from before a restart for the metrics, unless that would wait for a quorum. Group members get any error.
    #[cfg(feature = "queues")]
    pub(crate) fn load_for_metrics(&self) {
        if self.registry.context().knowledge.lease().is_some() {
            let _ = self.offsets_if_any();
        }
    }

    fn read_only_offsets_within(&self, repair_timeout: Duration) -> Result<Option<Arc<Offsets>>> {
        match self.offsets_if_any() {
            Err(Error::NotCoordinator { .. }) => Ok(Some(Arc::new(Offsets::follow(&self.registry, repair_timeout)?))),
            known => known,
        }
    }

    /// Returns where `group` should resume in partitions that have no committed offset, for example because the offset
    /// expired. Includes only the positions that this broker knows. If a node's copy of the offsets topic is corrupt,
    /// waits up to `repair_timeout` for its repair.
    ///
    /// # Errors
    /// The error from reading the offsets topic. A caller that ignored it would take a returning group for a new one.
    pub(crate) fn resume_points(&self, group: &str, repair_timeout: Duration) -> Result<ResumePoints> {
        if let Some(points) = self.transport.get().and_then(|transport| transport.upgrade()?.resume_points(group)) {
            return points;
        }
        match self.read_only_offsets_within(repair_timeout) {
            Ok(Some(offsets)) => Ok(offsets.resume_points(group)),
            // There is no offsets topic yet, or this is a remote broker, which has no copy of it.
            Ok(None) | Err(Error::UnknownTopic { .. } | Error::Unsupported { .. }) => Ok(ResumePoints::default()),
            Err(error) => Err(error),
        }
    }

    /// Checks that this node is the coordinator, and returns the Raft term in which it became one.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`].
    pub(crate) fn check_coordinates(&self) -> Result<u64> {
        self.term().ok_or_else(not_coordinator)
    }

    /// Joins `group` and returns the membership. Dropping the membership leaves the group.
    ///
    /// # Errors
    /// [`Error::InconsistentGroup`] if the members use another assignor or the group is a share group,
    /// [`Error::InvalidName`], or the error from loading the committed offsets.
    pub(crate) fn join(&self, group: &str, spec: JoinSpec) -> Result<Arc<Membership>> {
        check_group_name(group)?;
        let Some(transport) = self.transport.get() else {
            return self.admit(group, spec, JoinKind::First).map(|member| Arc::new(Membership::Local(member)));
        };
        spec.check()?;
        self.wait_for_leaving(group);
        let away = self.join_remote(transport, group, spec, JoinKind::First)?;
        away.wait_joined()?;
        Ok(Arc::new(Membership::Remote(away)))
    }

    /// Blocks like [`GroupTransport::wait_for_leaving`]. Without a transport, a dropped member has left at once.
    pub(crate) fn wait_for_leaving(&self, group: &str) {
        self.transport.get().and_then(Weak::upgrade).inspect(|transport| transport.wait_for_leaving(group));
    }

    /// Sends an admin request to the coordinator node and blocks for the response.
    ///
    /// # Errors
    /// The errors of [`GroupTransport::ask`], and [`Error::NotCoordinator`] if no transport is set.
    pub(crate) fn ask(&self, request: GroupAdminRequest) -> Result<GroupAdminResponse> {
        match self.transport.get().map(Weak::upgrade) {
            Some(Some(transport)) => transport.ask(request),
            Some(None) => Err(Error::Closed { what: "the broker" }),
            None => Err(not_coordinator()),
        }
    }

    /// Joins a group again after an eviction. `part` is the evicted membership, which names the group. Does not block
    /// on other nodes.
    ///
    /// # Errors
    /// The errors of [`GroupStateMachine::rejoin`](state_machine::GroupStateMachine::rejoin).
    pub(crate) fn rejoin(&self, part: &Membership, spec: JoinSpec) -> Result<Arc<Membership>> {
        Ok(Arc::new(match self.transport.get() {
            None => Membership::Local(self.admit(part.group(), spec, JoinKind::Rejoin)?),
            Some(transport) => Membership::Remote(self.join_remote(transport, part.group(), spec, JoinKind::Rejoin)?),
        }))
    }

    fn join_remote(
        &self,
        transport: &Weak<dyn GroupTransport>,
        group: &str,
        spec: JoinSpec,
        arrival: JoinKind,
    ) -> Result<RemoteMember> {
        let transport = transport.upgrade().ok_or(Error::Closed { what: "the broker" })?;
        Ok(RemoteMember::new(group, spec, arrival, &*transport))
    }

    /// Adds a member to a group that this node coordinates. The group name is not validated, because Kafka clients may
    /// use any name. The call never blocks on other nodes, so in a cluster call [`offsets`](Self::offsets) first.
    ///
    /// # Errors
    /// The errors of [`join`](Self::join), and [`Error::GroupInUse`] if the group is reserved.
    pub(crate) fn admit(&self, group: &str, spec: JoinSpec, arrival: JoinKind) -> Result<Arc<LocalMember>> {
        // The Kafka handlers make this check themselves, with Kafka's error codes.
        if !spec.is_kafka_client && self.share_groups.is_known(group) {
            let reason = "it is a share group, whose unfinished jobs a consumer's commits would discard; use a queue \
                          or a share consumer, choose another name, or delete the group";
            return Err(Error::InconsistentGroup { group: group.into(), reason: reason.into() });
        }
        let group = self.joinable(group, false)?;
        match arrival {
            JoinKind::Rejoin => group.rejoin(spec),
            JoinKind::First | JoinKind::Exclusive => group.join(spec),
        }
    }

    /// Returns the group that the holder of `reservation` can add members to, before any other member can join.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`].
    #[cfg(feature = "listener")]
    pub(crate) fn reserved_group(&self, reservation: &GroupReservation) -> Result<Arc<ActiveGroup>> {
        if reservation.is_valid() { self.joinable(reservation.group(), true) } else { Err(not_coordinator()) }
    }

    fn joinable(&self, group: &str, holds_reservation: bool) -> Result<Arc<ActiveGroup>> {
        let caretaker = self.cached_state()?;
        caretaker.expire_restored();
        let mut state = self.state.lock();
        caretaker.store.check_open()?;
        if state.reserved.contains_key(group) && !holds_reservation {
            return Err(Error::GroupInUse { group: group.into() });
        }
        if state.live.len() >= state.prune_at {
            state.live.retain(|_, group| group.strong_count() > 0);
            state.prune_at = 2 * state.live.len();
        }
        let live = state.live.get(group).and_then(Weak::upgrade);
        Ok(live.unwrap_or_else(|| {
            caretaker.note_use(group);
            self.activate_group(&caretaker, &mut state, group)
        }))
    }

    /// Creates the in-memory state of a group, without members. Its generation starts no lower than the last one that
    /// was persisted.
    fn activate_group(&self, caretaker: &OffsetExpiry, state: &mut State, group: &str) -> Arc<ActiveGroup> {
        let (registry, timer) = (Arc::clone(&self.registry), Arc::clone(&self.timer));
        let (offsets, store) = (Arc::clone(&caretaker.offsets), Arc::clone(&caretaker.store));
        let stored = store.read(group, |stored| stored.ownership.generation).unwrap_or(0);
        // Truncating the term is safe, because only generations of nearby terms are compared.
        let generation = (caretaker.term as u32).wrapping_mul(GENERATIONS_PER_TERM).max(stored);
        let made =
            Arc::new(ActiveGroup::new(group, generation, offsets, store, registry, Arc::clone(&self.topics), timer));
        state.live.insert(group.into(), Arc::downgrade(&made));
        made
    }

    /// Reserves `group` for the caller's exclusive use, until the result is dropped.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if the group has members or is reserved, [`Error::InvalidName`], or the error from loading
    /// the committed offsets.
    #[cfg_attr(not(feature = "pipelines"), allow(dead_code))]
    pub(crate) fn take(self: &Arc<Self>, group: &str) -> Result<ExclusiveGroup> {
        check_group_name(group)?;
        self.take_any_name(group)
    }

    /// Reserves a group that this node coordinates for exclusive use, for example by Kafka clients that compute their
    /// own assignments. No consumer can join a reserved group. The call does not validate the name or block on other
    /// nodes.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if the group has members or is reserved, or [`Error::NotCoordinator`].
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn reserve(self: &Arc<Self>, group: &str) -> Result<GroupReservation> {
        self.reserve_if(group, |live| live.strong_count() == 0)
    }

    /// Reserves a group for its Kafka clients, which compute their own assignments from now on. The caller must drop
    /// their [`LocalMember`]s.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if the group has a Headwater consumer or is reserved, or [`Error::NotCoordinator`].
    #[cfg(feature = "listener")]
    pub(crate) fn reserve_for_clients(self: &Arc<Self>, group: &str) -> Result<GroupReservation> {
        self.reserve_if(group, |live| live.upgrade().is_none_or(|live| live.retire()))
    }

    fn reserve_if(
        self: &Arc<Self>,
        group: &str,
        is_free: impl FnOnce(&Weak<ActiveGroup>) -> bool,
    ) -> Result<GroupReservation> {
        let caretaker = self.cached_state()?;
        caretaker.expire_restored();
        let mut state = self.state.lock();
        caretaker.store.check_open()?;
        if state.reserved.contains_key(group) || !state.live.get(group).is_none_or(is_free) {
            return Err(Error::GroupInUse { group: group.into() });
        }
        caretaker.note_use(group);
        state.live.remove(group);
        state.reserved.insert(group.into(), caretaker.term);
        Ok(GroupReservation::new(Arc::clone(self), Arc::clone(&caretaker.offsets), group.into(), caretaker.term))
    }

    /// Returns whether `group` is still reserved for exclusive use by a reservation that was made in the Raft term
    /// `term`.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    fn is_reserved(&self, group: &str, term: u64) -> bool {
        self.state.lock().reserved.get(group) == Some(&term)
    }

    /// Ends the exclusive use of `group`, if the group was reserved in the Raft term `term`.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    fn release_reservation(&self, group: &str, term: u64) {
        let mut state = self.state.lock();
        if state.reserved.get(group) == Some(&term) {
            state.reserved.remove(group);
        }
    }

    /// Returns the named group if it is in memory, as it is while it has members. Its last member may have just left.
    pub(crate) fn live(&self, group: &str) -> Option<Arc<ActiveGroup>> {
        self.state.lock().live.get(group).and_then(Weak::upgrade)
    }

    /// Returns all groups that are in memory because they have members, by name. Some may have just lost their last
    /// member.
    pub(crate) fn all_live(&self) -> SortedMap<String, Arc<ActiveGroup>> {
        self.state.lock().all_live()
    }

    /// Returns a snapshot of every group that has members, by name.
    ///
    /// The coordinator's lock is held for the whole call. Otherwise this call's temporary `Arc` could keep a group
    /// alive after its last member left, and a new member would join that stale group.
    #[cfg(feature = "queues")]
    pub(crate) fn group_views(&self) -> SortedMap<String, GroupView> {
        let state = self.state.lock();
        let live = state.live.iter().filter_map(|(name, group)| Some((name.clone(), group.upgrade()?.view())));
        live.filter(|(_, look)| !look.group.members.is_empty()).collect()
    }

    /// Returns the names of the groups that are reserved for exclusive use.
    pub(crate) fn reserved_groups(&self) -> SortedSet<String> {
        self.state.lock().reserved.keys().cloned().collect()
    }

    /// Runs `act` if the group has no members, and blocks joins until it returns. `act` must not wait for the disk.
    ///
    /// # Errors
    /// [`Error::GroupNotEmpty`], or the error of `act`.
    pub(crate) fn while_empty<R>(&self, group: &str, act: impl FnOnce() -> Result<R>) -> Result<R> {
        self.evict_unreachable_clients(group)?;
        // `describe` evicts timed-out members, which no other thread may have done. It runs wakers, so no lock may be
        // held.
        if let Some(live) = self.live(group) {
            live.describe();
        }
        let state = self.state.lock();
        if state.reserved.contains_key(group) {
            return Err(Error::GroupNotEmpty { group: group.into(), members: 1 });
        }
        match state.live.get(group).and_then(Weak::upgrade) {
            Some(live) => live.while_empty(act),
            None => act(),
        }
    }
}

impl State {
    fn all_live(&self) -> SortedMap<String, Arc<ActiveGroup>> {
        self.live.iter().filter_map(|(name, group)| Some((name.clone(), group.upgrade()?))).collect()
    }
}

impl Drop for GroupCoordinator {
    fn drop(&mut self) {
        // Deregister, or a running housekeeping pass would keep the broker alive and its directory locked.
        if let Some(caretaker) = &*self.loaded_state.lock() {
            self.registry.context().maintenance.remove_task(&**caretaker);
        }
    }
}

impl OffsetExpiry {
    /// Keeps the offsets of `group` from expiring in the pass that ends a short run, when its members have left.
    fn note_use(&self, group: &str) {
        if let Some(retention) = self.retention.filter(|_| self.registry.context().role().is_standalone()) {
            self.offsets.keep_alive(group, retention);
        }
    }

    fn evict_expired(&self) {
        let is_due = |group: &Arc<ActiveGroup>| group.is_due();
        let due: Vec<_> = self.state.lock().live.values().filter_map(Weak::upgrade).filter(is_due).collect();
        // Eviction runs wakers, so no lock may be held.
        due.iter().for_each(|group| group.evict_expired());
    }
}

impl MaintenanceTask for OffsetExpiry {
    /// Returns, for each partition, the offset below which every group has consumed all records. For an active group
    /// without a commit in a partition, the offset at which the group started consuming is used instead.
    fn consumed_offsets(&self) -> SortedMap<TopicIdPartition, Offset> {
        // Collect the uncommitted partitions before reading the commits, so that a concurrent first commit is in at
        // least one set.
        let partition_counts = self.registry.context().meta.partition_counts();
        let mut uncommitted = SortedMap::new();
        for (group, place, offset) in self.offsets.uncommitted(&partition_counts, |_| true) {
            uncommitted.insert((place, group), offset);
        }
        let live = self.state.lock().all_live();
        for (name, group) in live {
            let mut begun = group.start_offsets();
            begun.retain(|(topic, at), _| self.offsets.committed(&name, *topic, *at).is_none());
            let name: Arc<str> = name.into();
            uncommitted.extend(begun.into_iter().map(|(place, offset)| ((place, Arc::clone(&name)), offset)));
        }
        let mut passed = self.offsets.min_committed();
        // A partition that was added since `partition_counts` was read is missing from `uncommitted`.
        passed.retain(|(topic, at), _| partition_counts.get(topic).is_some_and(|count| at < count));
        for ((place, _), begun) in uncommitted {
            passed.entry(place).and_modify(|least| *least = begun.min(*least));
        }
        // The table may hold commits that are not durable. Wait for them, so that retention cannot delete the input of an
        // atomic batch before its output is durable.
        if self.offsets.changelog().sync_atomic_batches().is_err() {
            return SortedMap::new();
        }
        // Other commits are synced too, or a power failure could leave a group before the log start, as if it had missed
        // records. A failure must not stop retention, which may be what frees the disk.
        if self.registry.context().role().is_standalone() {
            let _ = self.offsets.changelog().sync_to(self.offsets.changelog().end());
        }
        passed
    }

    /// Evicts timed-out members, and deletes the offsets of deleted topics and of groups that have been idle for the
    /// offsets retention, if there is one. [`Offsets::expire`] has the exact rules.
    fn run_maintenance(&self, kept: &mut HousekeepingReport) -> Result<()> {
        self.evict_expired();
        self.expire_restored();
        let offsets = &self.offsets;
        // Read the offsets' topics first, so that a topic created in between is not mistaken for a deleted one.
        let committed = offsets.topics();
        let known = self.registry.ids();
        for topic in committed.difference(&known) {
            let groups = offsets.groups(&SortedSet::from([*topic]));
            kept.offsets_expired += offsets.remove_topic(*topic)?.offsets as u64;
            for group in groups {
                self.registry.context().alerts.raise(Alert::OffsetsDeleted { group: group.to_string() });
            }
        }
        offsets.check_ends();
        let topics = self.registry.context().meta.topics().into_iter().map(|(_, entry)| entry);
        let keeping = topics.filter(|entry| self.retention.is_none() || entry.config.retention.until_consumed);
        let lasting = offsets.groups(&keeping.map(|entry| entry.id).collect());
        if let Some(now) = self.registry.context().deletion_time() {
            // Hold the lock throughout, so that no member can join a group while its offsets expire.
            let state = self.state.lock();
            let has_members = |group: &str| state.live.get(group).is_some_and(|live| live.strong_count() > 0);
            let is_live = |group: &str| has_members(group) || state.reserved.contains_key(group);
            let is_kept =
                |group: &str| is_live(group) || lasting.contains(group) || group.starts_with(PIPELINE_GROUP_PREFIX);
            kept.offsets_expired += offsets.expire(now, self.retention.unwrap_or(NOMINAL_RETENTION), is_kept)? as u64;
        }
        offsets.rewrite_if_due();
        self.expire_stored(&known)
    }
}
