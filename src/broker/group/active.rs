//! An active consumer group, meaning one that has members: its state machine behind a lock, and each member's handle.
//!
//! No call waits for another member, and no background thread is required. Each poll, commit, join or leave advances
//! the group, and a member that blocks for records wakes up at the next timeout. Only members that wait asynchronously
//! need the timer thread.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::atomic::write::AtomicWrite;
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::membership_record::{Owner, Ownership};
#[cfg(feature = "listener")]
use crate::broker::group::offsets::OffsetAndMetadata;
use crate::broker::group::offsets::{Commit, Offsets};
#[cfg(feature = "listener")]
use crate::broker::group::state_machine::client_led::LeaderAssignment;
use crate::broker::group::state_machine::{Evicted, GroupDescription, GroupStateMachine, Heartbeat};
use crate::broker::group::store::MembershipStore;
use crate::broker::group::topic_metadata::Topics;
use crate::broker::group::topics_cache::TopicsCache;
use crate::broker::partition::atomic_batch::{PartitionBatch, check_partition_batches};
use crate::broker::topic::registry::Registry;
#[cfg(feature = "listener")]
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::platform::timer::{Timed, Timer};
use crate::ring::Notify;

/// A read-only snapshot of a consumer group that has members.
pub(crate) struct GroupView {
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) group: GroupDescription,
    /// The offset at which the group started consuming each partition that had no committed offset.
    pub(crate) start_offsets: SortedMap<TopicIdPartition, Offset>,
}

/// A consumer group that is in memory because it has members.
#[derive(Debug)]
pub(crate) struct ActiveGroup {
    name: String,
    offsets: Arc<Offsets>,
    store: Arc<MembershipStore>,
    registry: Arc<Registry>,
    topics: Arc<TopicsCache>,
    timer: Arc<Timer>,
    /// A counter that increases with every change to the group that may affect a member's assignment. Written only
    /// under the group's lock.
    version: AtomicU64,
    changed: Notify,
    /// The group's mutable state. Offset commits are appended under this lock, so a commit cannot reach the log after
    /// its partition has moved to another member.
    ///
    /// Lock order: this lock, the offsets table, then the offsets topic's append lock.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    coordinator: GroupStateMachine,
    /// Members that are waiting for records, each with its number of receive calls in progress. A waiting member is not
    /// evicted for failing to poll.
    waiting: SortedMap<MemberId, usize>,
    /// The offset at which the group started consuming each partition that had no committed offset. If the partition
    /// moves, its next owner starts at this offset too, instead of skipping to a newer log end.
    start_offsets: SortedMap<TopicIdPartition, Offset>,
    /// The first partition that was added to each topic while members subscribed to it. The group reads it and the later ones
    /// from their beginning, even if they go to a member that has joined since.
    first_added: SortedMap<TopicId, PartitionId>,
    /// The names of deleted topics, with the members that subscribed to them. Those members wait for a new topic of the name, so
    /// all its partitions count as added if it is created while one of them is in the group.
    deleted: SortedMap<TopicName, SortedSet<MemberId>>,
    topics: Topics,
    topics_version: Option<u64>,
    /// Evictions for which no alert has been raised yet.
    evicted: Vec<Evicted>,
    /// The ID of the session with the coordinator, for each member that is a Headwater `Consumer` in a cluster. Kafka
    /// clients have no entry.
    session_ids: SortedMap<MemberId, u64>,
    /// The state machine's change counter at the time when the group's members were last persisted. `None` forces the
    /// next save to write.
    saved: Option<u64>,
    /// Whether the group has been reserved for its Kafka clients, so that no member can join.
    is_retired: bool,
}

impl ActiveGroup {
    /// Creates a group without members. `generation` is the highest generation that the group may have reached under an
    /// earlier coordinator.
    pub(crate) fn new(
        name: &str,
        generation: u32,
        offsets: Arc<Offsets>,
        store: Arc<MembershipStore>,
        registry: Arc<Registry>,
        topics: Arc<TopicsCache>,
        timer: Arc<Timer>,
    ) -> Self {
        let mut coordinator = GroupStateMachine::new(name);
        coordinator.begin_at(generation);
        let state = State {
            coordinator,
            waiting: SortedMap::new(),
            start_offsets: SortedMap::new(),
            first_added: SortedMap::new(),
            deleted: SortedMap::new(),
            topics: Topics::default(),
            topics_version: None,
            evicted: Vec::new(),
            session_ids: SortedMap::new(),
            saved: None,
            is_retired: false,
        };
        Self {
            name: name.into(),
            offsets,
            store,
            registry,
            topics,
            timer,
            version: AtomicU64::new(0),
            changed: Notify::new(),
            state: Mutex::new(state),
        }
    }

    /// Adds a member to the group.
    ///
    /// # Errors
    /// [`Error::InconsistentGroup`].
    pub(crate) fn join(self: &Arc<Self>, spec: JoinSpec) -> Result<Arc<LocalMember>> {
        self.join_by(|coordinator, now, topics| coordinator.join(now, spec, topics))
    }

    /// Adds a member that was evicted earlier.
    ///
    /// # Errors
    /// The errors of [`GroupStateMachine::rejoin`].
    pub(crate) fn rejoin(self: &Arc<Self>, spec: JoinSpec) -> Result<Arc<LocalMember>> {
        self.join_by(|coordinator, now, topics| coordinator.rejoin(now, spec, topics))
    }

    fn join_by(
        self: &Arc<Self>,
        join: impl FnOnce(&mut GroupStateMachine, Duration, &Topics) -> Result<MemberId>,
    ) -> Result<Arc<LocalMember>> {
        let id = self.with(|state, now| {
            if state.is_retired {
                return Err(Error::GroupInUse { group: self.name.clone() });
            }
            // Evict timed-out members first, so that they cannot make the join fail.
            state.tick(now);
            self.refresh_topics(state, now);
            if state.coordinator.members() == 0 {
                (state.first_added, state.deleted) = Default::default();
            }
            join(&mut state.coordinator, now, &state.topics)
        })?;
        Ok(Arc::new(LocalMember { group: Arc::clone(self), id }))
    }

    /// Puts the members that were persisted before a restart or a change of coordinator back into the group. For each
    /// member, `lease` returns how long the member has to reconnect, or `None` to drop the member. `has_leader` says
    /// whether a leader client computed the assignment.
    ///
    /// Returns the handle of each restored member, with its session ID if it has one. A static Headwater consumer that
    /// has left gets no handle.
    pub(crate) fn restore(
        self: &Arc<Self>,
        stored: Ownership,
        has_leader: bool,
        mut lease: impl FnMut(MemberId, &Owner) -> Option<Duration>,
    ) -> Vec<(Option<u64>, Arc<LocalMember>)> {
        let (mut members, mut handles) = (Vec::new(), Vec::new());
        self.with(|state, now| {
            for (id, owner) in stored.members {
                let Some(lease) = lease(id, &owner) else { continue };
                state.session_ids.extend(owner.session_id.map(|session| (id, session)));
                if !owner.member.is_away || owner.member.spec.is_kafka_client {
                    handles.push((owner.session_id, Arc::new(LocalMember { group: Arc::clone(self), id })));
                }
                members.push((id, owner.member, lease));
            }
            // Resumed in-process members do not resend their start offsets, so load those from the offsets table.
            if !state.session_ids.is_empty() {
                state.start_offsets.extend(self.offsets.starts_of(&self.name));
            }
            self.refresh_topics(state, now);
            state.coordinator.restore(now, stored.generation, has_leader, members, &state.topics);
        });
        handles
    }

    /// Returns the store in which this group's members are persisted. In a cluster, the coordinator opens a new store
    /// in each Raft term.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn store(&self) -> &MembershipStore {
        &self.store
    }

    /// Writes the group's members and their assignments to the membership changelog, and waits until they are durable.
    ///
    /// # Errors
    /// The errors of [`save`](Self::save) and [`MembershipStore::until_durable`].
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) async fn persist(&self) -> Result<()> {
        self.save()?;
        self.store.until_durable(self.store.end_of(&self.name)).await
    }

    /// Persists the group's members if they have changed since the last save. Does not wait for the disk. Only members
    /// that can reconnect to a later coordinator are stored: Kafka clients, and Headwater consumers in a cluster.
    ///
    /// Dropping a [`LocalMember`] persists nothing. Every handle is dropped when the broker closes, which would
    /// otherwise erase the stored members.
    ///
    /// # Errors
    /// The errors of [`MembershipStore::update`].
    pub(crate) fn save(&self) -> Result<()> {
        let State { coordinator, session_ids: sessions, saved, .. } = &mut *self.state.lock();
        if *saved == Some(coordinator.revision()) {
            return self.store.check_open();
        }
        sessions.retain(|id, _| coordinator.is_active(*id));
        let members =
            coordinator.all_members().filter(|(id, member)| member.spec.is_kafka_client || sessions.contains_key(id));
        let members = members
            .map(|(id, member)| (id, Owner { session_id: sessions.get(&id).copied(), member: member.snapshot() }));
        let ownership = Ownership { generation: coordinator.generation(), members: members.collect() };
        self.store.put_ownership(&self.name, ownership)?;
        *saved = Some(coordinator.revision());
        Ok(())
    }

    /// Returns whether any member is a Headwater `Consumer`.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn has_native_members(&self) -> bool {
        self.state.lock().coordinator.has_native_members()
    }

    /// Returns whether all members are classic Kafka clients.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn has_only_classic_clients(&self) -> bool {
        self.state.lock().coordinator.has_only_classic_clients()
    }

    /// Returns whether a leader client computes the assignment. That ends when another kind of member joins.
    #[cfg(feature = "listener")]
    pub(crate) fn is_client_led(&self) -> bool {
        self.state.lock().coordinator.is_client_led()
    }

    /// Leaves the next assignment to a leader client. See [`GroupStateMachine::await_leader`].
    #[cfg(feature = "listener")]
    pub(crate) fn await_leader(&self) -> bool {
        self.with(|state, now| state.coordinator.await_leader(now))
    }

    /// Records a leader client's assignment. See [`GroupStateMachine::follow_leader`].
    #[cfg(feature = "listener")]
    pub(crate) fn follow_leader(&self, assignments: &[LeaderAssignment]) -> Option<Vec<Heartbeat>> {
        self.with(|state, now| {
            self.refresh_topics(state, now);
            state.coordinator.follow_leader(now, assignments)
        })
    }

    /// Refuses all further joins, unless a member is a Headwater `Consumer`. Returns whether it did.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) fn retire(&self) -> bool {
        let mut state = self.state.lock();
        state.is_retired = !state.coordinator.has_native_members();
        state.is_retired
    }

    /// Sets the preferred assignor of these Kafka clients.
    #[cfg(feature = "listener")]
    pub(crate) fn set_assignor(&self, ids: &[MemberId], assignor: Assignor) {
        self.with(|state, now| state.coordinator.set_assignor(now, ids, assignor));
    }

    /// Evicts all members. Called when the Raft term in which this node coordinated the group has ended.
    pub(crate) fn end(&self) {
        self.with(|state, _| state.coordinator.end());
    }

    /// Evicts timed-out members, then returns the remaining members and their assignments.
    pub(crate) fn describe(&self) -> GroupDescription {
        self.with(|state, now| {
            state.tick(now);
            state.touch_waiting(now);
            state.coordinator.describe()
        })
    }

    /// Returns the offset at which the group started consuming each partition of its subscribed topics. Kafka clients
    /// choose a start offset without reporting it, so an unknown start offset is returned as 0.
    pub(crate) fn start_offsets(&self) -> SortedMap<TopicIdPartition, Offset> {
        self.with(|state, now| {
            self.refresh_topics(state, now);
            let topics = state.coordinator.subscribed_topics();
            let theirs = state.topics.iter().filter(|(topic, _)| topics.contains(topic));
            let places =
                theirs.flat_map(|(topic, shape)| (0..shape.partitions).map(move |partition| (topic, partition)));
            places.map(|place| (place, state.start_offsets.get(&place).copied().unwrap_or(0))).collect()
        })
    }

    /// Returns the partitions that were added while members subscribed to their topics.
    #[cfg(feature = "listener")]
    pub(crate) fn added_partitions(&self) -> Vec<TopicIdPartition> {
        let state = self.state.lock();
        let of_topic = |(&topic, &first)| (first..state.topics.partitions_of(topic)).map(move |at| (topic, at));
        state.first_added.iter().flat_map(of_topic).collect()
    }

    /// Returns a snapshot of the group, without evicting or waking any member.
    pub(crate) fn view(&self) -> GroupView {
        let mut state = self.state.lock();
        state.touch_waiting(self.now());
        GroupView { group: state.coordinator.describe(), start_offsets: state.start_offsets.clone() }
    }

    /// Runs `act` if the group has no members, and blocks joins until it returns.
    ///
    /// # Errors
    /// [`Error::GroupNotEmpty`], or the error of `act`.
    pub(crate) fn while_empty<R>(&self, act: impl FnOnce() -> Result<R>) -> Result<R> {
        let mut state = self.state.lock();
        let members = state.coordinator.members();
        if members > 0 {
            return Err(Error::GroupNotEmpty { group: self.name.clone(), members });
        }
        let done = act()?;
        // `act` may have set or deleted committed offsets, so the recorded start offsets no longer apply.
        state.start_offsets.clear();
        Ok(done)
    }

    /// Runs `act` under the group's lock. Then evicts timed-out members, persists any evictions, and wakes the
    /// remaining members if the group changed.
    ///
    /// `act` runs before the timeout check, so a member that polls late stays in the group unless another call has
    /// already evicted that member.
    fn with<R>(&self, act: impl FnOnce(&mut State, Duration) -> R) -> R {
        let (result, has_evicted) = self.with_unsaved(act);
        if has_evicted {
            // If this fails, a restart restores the evicted members and their timeouts evict them again.
            let _ = self.save();
        }
        result
    }

    /// Runs `act` under the group's lock, evicts timed-out members and wakes the rest, without persisting anything.
    /// Returns the result of `act` and whether a member was evicted.
    fn with_unsaved<R>(&self, act: impl FnOnce(&mut State, Duration) -> R) -> (R, bool) {
        let now = self.now();
        let (result, is_news, evicted) = {
            let mut state = self.state.lock();
            let before = state.coordinator.generation();
            let result = act(&mut state, now);
            state.tick(now);
            let generation = state.coordinator.generation();
            if generation != before {
                event!(target: "headwater::group::live", INFO, "group rebalanced", group = self.name, generation = generation);
            }
            let version = state.coordinator.version();
            // Relaxed, twice: writes happen under the lock. Lock-free readers register with `changed` first, whose
            // fences order the load.
            let is_news = version != self.version.load(Ordering::Relaxed);
            self.version.store(version, Ordering::Relaxed);
            (result, is_news, std::mem::take(&mut state.evicted))
        };
        if is_news {
            self.changed.notify_all();
        }
        let has_evicted = !evicted.is_empty();
        for Evicted { member, reason } in evicted {
            let (group, member) = (self.name.clone(), member.to_string());
            self.registry.context().alerts.raise(Alert::MemberEvicted { group, member, reason });
        }
        (result, has_evicted)
    }

    /// Reloads the group's copy of the topic names and partition counts if any topic has changed, and rebalances if
    /// needed.
    fn refresh_topics(&self, state: &mut State, now: Duration) {
        let version = self.registry.version();
        if state.topics_version == Some(version) {
            return;
        }
        let before = std::mem::replace(&mut state.topics, self.topics.get(&self.registry.context().meta));
        state.note_added_partitions(&before);
        state.topics_version = Some(version);
        state.coordinator.topics_changed(now, &state.topics);
    }

    /// Returns whether a member may have timed out.
    pub(crate) fn is_due(&self) -> bool {
        self.state.lock().coordinator.is_due(self.now())
    }

    /// Evicts timed-out members, without needing a poll.
    pub(crate) fn evict_expired(&self) {
        self.with(|_, _| ());
    }

    /// Returns the uptime at which the next member could time out, or `None` if no member is waiting for records.
    fn next_check(&self) -> Option<Duration> {
        let state = self.state.lock();
        let due = state.coordinator.next_deadline().filter(|_| !state.waiting.is_empty())?;
        Some(due.max(self.now().saturating_add(TICK)))
    }

    fn now(&self) -> Duration {
        self.registry.context().clock.uptime()
    }
}

impl Timed for ActiveGroup {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.evict_expired();
        self.next_check()
    }
}

impl State {
    /// Updates `first_added` after the topics have changed.
    fn note_added_partitions(&mut self, before: &Topics) {
        let subscribed = LazyCell::new(|| self.coordinator.subscribed_topics());
        for (topic, shape) in before.iter() {
            let count = self.topics.partitions_of(topic);
            if count == 0 {
                self.first_added.remove(&topic);
                let subscribers = self.coordinator.all_members().filter(|(_, it)| it.spec.topics.contains(&topic));
                self.deleted.entry(shape.name.clone()).or_default().extend(subscribers.map(|(id, _)| id));
            } else if count > shape.partitions && subscribed.contains(&topic) {
                self.first_added.entry(topic).or_insert(shape.partitions);
            }
        }
        let members = LazyCell::new(|| SortedSet::from_iter(self.coordinator.all_members().map(|(id, _)| id)));
        self.deleted.retain(|_, subscribers| {
            subscribers.retain(|id| members.contains(id));
            !subscribers.is_empty()
        });
        let successors = self.topics.iter().filter(|(_, shape)| self.deleted.contains_key(&shape.name));
        self.first_added.extend(successors.map(|(topic, _)| (topic, 0)));
    }

    /// Evicts timed-out members. Members that are waiting for records count as having just polled.
    fn tick(&mut self, now: Duration) {
        if !self.coordinator.is_due(now) {
            return;
        }
        self.touch_waiting(now);
        self.evicted.extend(self.coordinator.tick(now));
    }

    fn touch_waiting(&mut self, now: Duration) {
        for member in self.waiting.keys() {
            self.coordinator.touch(now, *member);
        }
    }
}

/// The shortest interval between two checks for timed-out group members.
const TICK: Duration = Duration::from_millis(1);

/// A member's handle to a group that this broker coordinates. Dropping it leaves the group.
#[derive(Debug)]
pub(crate) struct LocalMember {
    group: Arc<ActiveGroup>,
    id: MemberId,
}

impl LocalMember {
    /// Returns the group's name.
    pub(crate) fn group(&self) -> &str {
        &self.group.name
    }

    /// Returns the member ID.
    pub(crate) fn id(&self) -> MemberId {
        self.id
    }

    /// Returns the notifier that fires when the group changes.
    pub(crate) fn changed(&self) -> &Notify {
        &self.group.changed
    }

    /// Returns a counter that increases whenever the group changes.
    pub(crate) fn version(&self) -> u64 {
        // Relaxed: callers register with `changed` first, whose fences order the load.
        self.group.version.load(Ordering::Relaxed)
    }

    /// Records a heartbeat and returns the assignment changes since the last one.
    ///
    /// # Errors
    /// [`Error::Evicted`].
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        self.group.with(|state, now| {
            self.group.refresh_topics(state, now);
            state.coordinator.poll(now, self.id)
        })
    }

    /// Reactivates a member that has reconnected after a restart or a change of coordinator. Returns its full
    /// assignment; see [`GroupStateMachine::resume`].
    ///
    /// # Errors
    /// [`Error::Evicted`].
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn resume(&self) -> Result<Heartbeat> {
        self.group.with(|state, now| {
            state.tick(now);
            state.coordinator.resume(now, self.id)
        })
    }

    /// Records the ID of this member's session with the cluster's group coordinator. The member is persisted with this
    /// ID, so that it can continue its session at the next coordinator.
    #[cfg(feature = "network")]
    pub(crate) fn set_session_id(&self, session: u64) {
        let mut state = self.group.state.lock();
        state.session_ids.insert(self.id, session);
        state.saved = None;
    }

    /// Returns the member's group.
    #[cfg(feature = "listener")]
    pub(crate) fn active_group(&self) -> &Arc<ActiveGroup> {
        &self.group
    }

    /// Replaces the member's subscription.
    ///
    /// # Errors
    /// [`Error::Evicted`].
    pub(crate) fn subscribe(&self, topics: SortedSet<TopicId>) -> Result<()> {
        self.group.with(|state, now| {
            // A member can see a deletion before the registry's version changes. The group must note the deletion while
            // the member still subscribes to the topic.
            if state.coordinator.all_members().any(|(id, it)| id == self.id && it.spec.topics != topics) {
                state.topics_version = None;
            }
            self.group.refresh_topics(state, now);
            state.coordinator.subscribe(now, self.id, topics)
        })
    }

    /// Replaces a Kafka client's subscription and preferred assignor.
    ///
    /// # Errors
    /// [`Error::Evicted`].
    #[cfg(feature = "listener")]
    pub(crate) fn subscribe_with_assignor(&self, topics: SortedSet<TopicId>, assignor: Assignor) -> Result<()> {
        self.group.with(|state, now| {
            self.group.refresh_topics(state, now);
            state.coordinator.subscribe_with_assignor(now, self.id, topics, assignor)
        })
    }

    /// Returns the session timeout with which the member has joined, unless it has left.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn session_timeout(&self) -> Option<Duration> {
        let state = self.group.state.lock();
        state.coordinator.all_members().find(|(id, _)| *id == self.id).map(|(_, member)| member.spec.session_timeout)
    }

    /// Sets the session timeout of a KIP-848 client, and its rebalance timeout if one is given.
    #[cfg(feature = "listener")]
    pub(crate) fn set_timeouts(&self, session: Duration, rebalance: Option<Duration>) {
        self.group.state.lock().coordinator.set_timeouts(self.id, session, rebalance);
    }

    /// Takes ownership of those of `partitions` that have no owner, and returns them. See [`GroupStateMachine::claim`].
    ///
    /// # Errors
    /// [`Error::Evicted`].
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn claim(&self, partitions: &SortedSet<TopicIdPartition>) -> Result<SortedSet<TopicIdPartition>> {
        self.group.with(|state, now| state.coordinator.claim(now, self.id, partitions))
    }

    /// Releases revoked partitions, so that other members can be assigned them.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        if !partitions.is_empty() {
            // The error is ignored, because an evicted member owns no partitions.
            let _ = self.group.with(|state, _| state.coordinator.release(self.id, partitions));
        }
    }

    /// Returns the group's committed offset in a partition, if there is one.
    pub(crate) fn committed(&self, (topic, partition): TopicIdPartition) -> Option<Offset> {
        self.group.offsets.committed(&self.group.name, topic, partition)
    }

    /// Returns the offset at which to start consuming a partition. This is the committed offset, or else the offset at
    /// which an earlier owner in this group started. If neither exists, calls `start` and records its result.
    ///
    /// # Errors
    /// The error of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        if let Some(committed) = self.committed(place) {
            return Ok(committed);
        }
        if let Some(begun) = self.find_or_record_start(place) {
            return Ok(begun);
        }
        // `start` may read files, so it runs without the lock. There is no race, because this member owns the
        // partition.
        let offset = start()?;
        self.group.state.lock().start_offsets.insert(place, offset);
        Ok(offset)
    }

    /// Returns the offset at which the group started consuming a partition that had no committed offset, if one was
    /// recorded. In a partition that was added while the group was running, it records 0.
    pub(crate) fn find_or_record_start(&self, place: TopicIdPartition) -> Option<Offset> {
        let mut state = self.group.state.lock();
        let is_added = state.first_added.get(&place.0).is_some_and(|first| place.1 >= *first);
        if is_added && !state.start_offsets.contains_key(&place) {
            state.start_offsets.insert(place, 0);
            self.group.offsets.record_start(&self.group.name, place, 0, false);
        }
        state.start_offsets.get(&place).copied()
    }

    /// Appends offset commits for the partitions that this member owns to the offsets topic, without an fsync. Returns
    /// the offset in that topic that must be durable before the commit is acknowledged, and the error for the first
    /// partition that the member does not own.
    ///
    /// # Errors
    /// [`Error::Evicted`] or an append error. No offset is committed in that case.
    pub(crate) fn commit(&self, commits: &[Commit]) -> Result<(Offset, Option<Error>)> {
        self.group.with(|state, _| {
            let (allowed, rejection) = state.allow(self.id, commits)?;
            Ok((self.group.offsets.commit(&self.group.name, &allowed)?, rejection))
        })
    }

    /// Commits offsets and appends the given record batches atomically, in one Raft entry. The member must own every
    /// partition in `commits`. Returns the offset in the offsets topic that must be durable before the commit is
    /// acknowledged.
    ///
    /// # Errors
    /// Any failure evicts the member and returns [`Error::Evicted`] (invariant ATOMIC-4). Nothing is committed or
    /// appended.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn commit_with(&self, commits: &[Commit], batches: &[PartitionBatch]) -> Result<Offset> {
        let checked = check_partition_batches(batches);
        self.group.with(|state, now| {
            let may_commit = |commit: &Commit| state.coordinator.may_commit(self.id, (commit.topic, commit.partition));
            let allowed = checked.and_then(|()| commits.iter().try_for_each(may_commit));
            let noted = allowed.and_then(|()| self.group.offsets.commit_with(&self.group.name, commits, batches));
            noted.map_err(|_| state.coordinator.evict_after_rejected_batch(now, self.id))
        })
    }

    /// Commits offsets together with `write`. The member must own every partition in `commits`.
    /// Returns the offset to pass to [`Changelog::finish`](crate::broker::state_store::changelog::Changelog::finish).
    ///
    /// # Errors
    /// [`Error::Evicted`], [`Error::Revoked`] or an append error. The member stays in the group, because it can rewind.
    pub(crate) fn commit_prepared(&self, commits: &[Commit], write: &AtomicWrite) -> Result<Offset> {
        self.group.with(|state, _| {
            commits.iter().try_for_each(|it| state.coordinator.may_commit(self.id, (it.topic, it.partition)))?;
            self.group.offsets.commit_with(&self.group.name, commits, write)
        })
    }

    /// Appends a Kafka client's offset commits, skipping the partitions that a Headwater `Consumer` owns. Returns the
    /// offset in the offsets topic that must be durable before the client gets its response, and whether each commit
    /// was accepted.
    ///
    /// # Errors
    /// The errors of [`commit`](Self::commit).
    #[cfg(feature = "listener")]
    pub(crate) fn commit_for_kafka_client(&self, notes: &[OffsetAndMetadata<'_>]) -> Result<(Offset, Vec<bool>)> {
        self.group.with(|state, _| {
            let is_free = |note: &OffsetAndMetadata<'_>| {
                state.coordinator.kafka_client_may_commit(self.id, (note.commit.topic, note.commit.partition))
            };
            let free: Vec<bool> = notes.iter().map(is_free).collect::<Result<_>>()?;
            let allowed: Vec<OffsetAndMetadata<'_>> =
                notes.iter().zip(&free).filter(|(_, is_free)| **is_free).map(|(note, _)| *note).collect();
            Ok((self.group.offsets.commit_with_metadata(&self.group.name, &allowed)?, free))
        })
    }

    /// Leaves the group, like dropping this handle. A static member's assignment is kept until its session timeout
    /// ends.
    pub(crate) fn leave(&self) {
        self.group.with_unsaved(|state, now| {
            // The topics that have changed so far did so under this member's subscription.
            self.group.refresh_topics(state, now);
            state.coordinator.leave(now, self.id);
        });
    }

    /// Leaves the group permanently. Even a static member's assignment is not kept.
    pub(crate) fn dismiss(&self) {
        self.group.with(|state, now| {
            self.group.refresh_topics(state, now);
            state.coordinator.dismiss(now, self.id);
        });
    }

    /// Returns whether the member is still in the group, that is, it has neither left nor been evicted.
    pub(crate) fn is_active(&self) -> bool {
        self.group.state.lock().coordinator.is_active(self.id)
    }

    /// Returns whether the member is active, or is a static member that has left and whose assignment is kept.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn is_known(&self) -> bool {
        self.group.state.lock().coordinator.contains(self.id)
    }

    /// Evicts the group's timed-out members, without needing a poll.
    pub(crate) fn tick(&self) {
        self.group.evict_expired();
    }

    /// Returns whether this member may be waiting for a Headwater `Consumer` (as opposed to a Kafka client) to release
    /// partitions. That is the case if this member lacks some of its assigned partitions and such a consumer has
    /// unreleased revoked partitions.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn waits_for_native_members(&self) -> bool {
        self.group.with(|state, _| state.coordinator.waits_for_native_members(self.id))
    }

    /// Returns the table of committed offsets. Callers use its changelog to wait until a commit is durable.
    pub(crate) fn offsets(&self) -> &Arc<Offsets> {
        &self.group.offsets
    }

    /// Marks the member as waiting for records until the guard is dropped. A waiting member does not hit its poll
    /// timeout.
    pub(crate) fn wait(self: &Arc<Self>) -> WaitGuard {
        *self.group.state.lock().waiting.entry(self.id).or_default() += 1;
        WaitGuard { member: Arc::clone(self) }
    }

    /// Restarts the member's timeouts, because it is making progress in a batch.
    pub(crate) fn renew(&self) {
        let now = self.group.now();
        self.group.state.lock().coordinator.renew(now, self.id);
    }

    /// Returns the earliest time at which a member of the group can time out, so that a blocked caller can wake up and
    /// evict it.
    pub(crate) fn deadline(&self) -> Deadline {
        let due = self.group.state.lock().coordinator.next_deadline();
        due.map_or_else(Deadline::never, |due| Deadline::after(due.saturating_sub(self.group.now()).max(TICK)))
    }

    /// Schedules the timer thread to check the group's timeouts, on behalf of a member that waits asynchronously.
    pub(crate) fn set_timer(&self) {
        if let Some(due) = self.group.next_check() {
            self.group.timer.at(due, &self.group);
        }
    }
}

impl State {
    /// Returns the commits for partitions that `member` owns, and the error for the first one that it does not own.
    fn allow(&self, member: MemberId, commits: &[Commit]) -> Result<(Vec<Commit>, Option<Error>)> {
        let mut rejection = None;
        let mut allowed = Vec::with_capacity(commits.len());
        for commit in commits {
            match self.coordinator.may_commit(member, (commit.topic, commit.partition)) {
                Ok(()) => allowed.push(*commit),
                Err(_) if seeded_bug!("commit_of_anybody_taken") => allowed.push(*commit),
                Err(error @ Error::Evicted { .. }) => return Err(error),
                Err(error) => rejection = rejection.or(Some(error)),
            }
        }
        Ok((allowed, rejection))
    }
}

impl Drop for LocalMember {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Guard that prevents a member from being evicted for not polling while the member waits for records.
#[derive(Debug)]
pub(crate) struct WaitGuard {
    member: Arc<LocalMember>,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let group = &self.member.group;
        let now = group.now();
        let mut state = group.state.lock();
        // The poll timeout starts again when the wait ends.
        state.coordinator.touch(now, self.member.id);
        if let Some(waits) = state.waiting.get_mut(&self.member.id) {
            *waits -= 1;
            if *waits == 0 {
                state.waiting.remove(&self.member.id);
            }
        }
    }
}
