//! The state machine of one group: its members, and the owner of each partition in each generation.
//!
//! It never blocks. Only calls advance it, and the current time is an argument. Whenever members, subscriptions or
//! topics change, it recomputes the target assignment. If any member's target changes, the generation increases by one.
//! The targets of one generation are disjoint. Each member then converges on its target independently, by polling:
//!
//! 1. The member learns which partitions are revoked. It owns them, and may commit for them, until it releases them.
//! 2. Once it has released them all, it advances to the group's generation.
//! 3. In this and later polls, it is granted the partitions of its target that have no owner. With an eager assignor,
//!    nothing is granted until every member has released its revoked partitions. An assignor is eager only for
//!    Headwater consumers: a Kafka client is asked to release only the partitions that move.
//!
//! These steps give each partition a single owner (guarantee P10). An owned partition is never granted, so no partition
//! has two owners at one time. A member owns nothing outside its target for its current generation, so no partition has
//! two owners in one generation.
//!
//! A member that does not poll or release in time is evicted. Its partitions are free at once, and its later calls,
//! including commits, are rejected.
//!
//! A group that has only classic Kafka clients is [`client_led`] instead.

pub(crate) mod client_led;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crate::broker::group::assignor::{MemberSubscription, assign};
use crate::broker::group::member::{JoinSpec, Member, MemberId, MemberSnapshot, Presence, TimeoutKind};
use crate::broker::group::topic_metadata::Topics;
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition};

/// The membership and assignment state of one group. Member IDs are unique only within one state machine, so it must
/// not be replaced while a caller still holds one of its IDs.
#[derive(Debug)]
pub(crate) struct GroupStateMachine {
    group: String,
    topics: Topics,
    /// Increases with every new target assignment. It is 0 in a new group, before the first assignment.
    generation: u32,
    /// A counter that increases whenever a member's next poll may return a new generation or assignment.
    version: u64,
    /// The highest generation that the group may have reached under an earlier coordinator. The next generation must
    /// exceed it.
    generation_floor: u32,
    /// Number of polls that changed a member's generation, granted it partitions or reported revocations. Used to
    /// detect that the group must be persisted again.
    member_changes: u64,
    /// Active members, and static members that have left but whose assignments are kept.
    members: BTreeMap<MemberId, Member>,
    /// Member IDs by static name (`group.instance.id`).
    names: HashMap<String, MemberId>,
    owners: HashMap<TopicIdPartition, MemberId>,
    next_id: u64,
    /// The reason why each former member was removed from the group, for up to [`GONE_MAX`] members.
    gone: SortedMap<MemberId, &'static str>,
    /// The broker uptime before which no member can time out, so that timeout checks can be skipped until then.
    tick_at: Duration,
    /// Whether a leader client computes the assignment. If so, all members are classic Kafka clients, and none polls.
    is_client_led: bool,
}

/// The result of a member's poll: its generation and the changes to its assignment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Heartbeat {
    /// The latest group generation that the member has advanced to. It lags behind the group's while the member has
    /// revoked partitions to release.
    pub(crate) generation: u32,
    /// Newly assigned partitions. Each assignment is reported once.
    pub(crate) assigned: Vec<TopicIdPartition>,
    /// Newly revoked partitions, which the member owns until it [releases](GroupStateMachine::release) them. Each
    /// revocation is reported once.
    pub(crate) revoke: Vec<TopicIdPartition>,
}

/// The rebalance state of a consumer group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(any(feature = "json", feature = "client"), derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum GroupState {
    /// The group has no members.
    Empty,
    /// At least one member still has to release or receive partitions.
    Rebalancing,
    /// Every member has received its full assignment for the current generation.
    Stable,
}

/// A group's state and members, as returned to admin requests.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct GroupDescription {
    pub(crate) state: GroupState,
    pub(crate) generation: u32,
    /// The assignor in use, or `None` if the group has no members.
    pub(crate) assignor: Option<Assignor>,
    pub(crate) members: Vec<MemberDescription>,
}

/// A member's subscription and assignment, as returned to admin requests.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct MemberDescription {
    pub(crate) id: MemberId,
    pub(crate) instance: Option<String>,
    pub(crate) topics: SortedSet<TopicId>,
    pub(crate) owned: Vec<TopicIdPartition>,
    /// The partitions that the assignor chose for this member. The member may not own all of them yet.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) target: Vec<TopicIdPartition>,
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) generation: u32,
    /// The coordinator's uptime at the member's last poll, or `None` for a static member that has left.
    pub(crate) last_poll: Option<Duration>,
    pub(crate) is_kafka_client: bool,
}

/// A member that was evicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Evicted {
    pub(crate) member: MemberId,
    pub(crate) reason: &'static str,
}

/// Number of former members whose removal reason is remembered.
const GONE_MAX: usize = 1024;

// Eviction reasons. These texts are part of the protocol between nodes: the coordinator sends them, and `reason`
// compares them as strings. Do not reword them, or nodes of different releases will not recognize each other's reasons.
pub(crate) const STALLED: &str = "it had not polled for longer than max.poll.interval.ms";
pub(crate) const HELD_ON: &str = "it had not given up its revoked partitions within the rebalance timeout";
pub(crate) const REPLACED: &str = "another consumer took its static name";
pub(crate) const REFUSED: &str =
    "its atomic batch was refused, as for a partition that it has lost; its next poll joins anew";
const NOT_RESUMED: &str = "it did not return in time after a restart or a change of coordinator";
const LEFT: &str = "it left";
pub(crate) const UNKNOWN: &str = "it is not known here";
/// Eviction reason for the members of a group whose coordinator has moved.
pub(crate) const MOVED: &str = "another node of the cluster coordinates the group now";

/// Maps an eviction reason received from another node to the equal constant, or to `UNKNOWN` if it is not recognized.
pub(crate) fn reason(words: &str) -> &'static str {
    let known = [STALLED, HELD_ON, REPLACED, REFUSED, NOT_RESUMED, LEFT, MOVED];
    known.into_iter().find(|known| *known == words).unwrap_or(UNKNOWN)
}

impl GroupStateMachine {
    /// Creates a group without members.
    pub(crate) fn new(group: &str) -> Self {
        Self {
            group: group.into(),
            topics: Topics::default(),
            generation: 0,
            version: 0,
            generation_floor: 0,
            member_changes: 0,
            members: BTreeMap::new(),
            names: HashMap::new(),
            owners: HashMap::new(),
            next_id: 1,
            gone: SortedMap::new(),
            tick_at: Duration::MAX,
            is_client_led: false,
        }
    }

    /// Sets the group's starting generation, so that new generations are higher than those of an earlier coordinator.
    pub(crate) fn begin_at(&mut self, generation: u32) {
        self.generation = generation;
    }

    /// Puts members that were persisted before a restart or a change of coordinator back into an empty group. Each
    /// member comes with the time that it has to reconnect before it is evicted.
    ///
    /// The stored generation is kept, unless the assignment has to change because members or topics are gone.
    /// `has_leader` says whether a leader client computed the assignment.
    pub(crate) fn restore(
        &mut self,
        now: Duration,
        generation: u32,
        has_leader: bool,
        members: Vec<(MemberId, MemberSnapshot, Duration)>,
        topics: &Topics,
    ) {
        self.generation_floor = std::mem::replace(&mut self.generation, generation);
        let mut targeted = SortedSet::new();
        for (id, mut snapshot, lease) in members {
            // Conflicts arise only if corrupt records of the store were skipped.
            snapshot.owned.retain(|partition| *self.owners.entry(*partition).or_insert(id) == id);
            snapshot.target.retain(|partition| targeted.insert(*partition));
            self.names.extend(snapshot.spec.instance.clone().map(|name| (name, id)));
            self.members.insert(id, Member::restore(now, snapshot, lease));
            self.next_id = self.next_id.max(id.0.saturating_add(1));
        }
        self.is_client_led = has_leader && self.has_only_classic_clients();
        self.topics.clone_from(topics);
        self.rebalance(now);
    }

    /// Reactivates a member that has reconnected after a restart or a change of coordinator. Returns all partitions
    /// that the member owns, and the ones that it was already told to release.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member was evicted because it did not reconnect in time.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn resume(&mut self, now: Duration, id: MemberId) -> Result<Heartbeat> {
        let member = self.active_member(id)?;
        (member.lease_ends, member.presence) = (None, Presence::Here { last_poll: now });
        let (deadline, MemberSnapshot { generation, owned, revoking, .. }) = (member.deadline().0, member.snapshot());
        self.tick_at = self.tick_at.min(deadline);
        Ok(Heartbeat { generation, assigned: Vec::from_iter(owned), revoke: Vec::from_iter(revoking) })
    }

    /// Returns all members, including static members that have left.
    pub(crate) fn all_members(&self) -> impl Iterator<Item = (MemberId, &Member)> {
        self.members.iter().map(|(id, member)| (*id, member))
    }

    /// Returns a counter that increases whenever the members or their assignments may have changed and need persisting.
    /// A heartbeat that changes no assignment does not increase it.
    pub(crate) fn revision(&self) -> u64 {
        self.version + self.member_changes
    }

    /// Evicts all members because another node has become the group coordinator.
    pub(crate) fn end(&mut self) {
        while let Some(id) = self.members.keys().next().copied() {
            self.remove(id, MOVED);
        }
    }

    /// Adds a member, which receives its partitions when it [`poll`](Self::poll)s. If another member has the same
    /// static name (`group.instance.id`), the new member takes over its target assignment, and the old one is evicted
    /// even if it is still active.
    ///
    /// `topics` must be current. Outdated metadata would revoke partitions that were assigned since.
    ///
    /// # Errors
    /// [`Error::InconsistentGroup`] if the members use another assignor, [`Error::InvalidName`] for an invalid static
    /// name, or [`Error::InvalidConfig`] for a timeout below 1 ms. The group is unchanged in those cases.
    pub(crate) fn join(&mut self, now: Duration, spec: JoinSpec, topics: &Topics) -> Result<MemberId> {
        spec.check()?;
        let predecessor = spec.instance.as_deref().and_then(|name| self.names.get(name)).copied();
        if !spec.is_kafka_client {
            self.check_assignor(spec.assignor, predecessor)?;
        }
        self.is_client_led &= spec.is_classic_client();
        let target = match predecessor {
            Some(id) => {
                // The partitions change owner, so this is a new generation even though no other member's target
                // changes. Kafka keeps the epoch when a static client returns, and fences by member ID.
                if !(spec.is_kafka_client && self.members[&id].spec.is_kafka_client) {
                    self.next_generation();
                }
                self.remove(id, REPLACED).target
            }
            None => Vec::new(),
        };
        let id = MemberId(self.next_id);
        self.next_id += 1;
        if let Some(name) = &spec.instance {
            self.names.insert(name.clone(), id);
        }
        self.members.insert(id, Member::new(now, spec, target));
        self.topics.clone_from(topics);
        self.rebalance(now);
        Ok(id)
    }

    /// Adds a member that was evicted earlier. Unlike [`join`](Self::join), this never replaces an active member with
    /// the same static name (`group.instance.id`), because the two would then evict each other forever.
    ///
    /// # Errors
    /// [`Error::Evicted`] if an active member has the static name, and the errors of [`join`](Self::join).
    pub(crate) fn rejoin(&mut self, now: Duration, spec: JoinSpec, topics: &Topics) -> Result<MemberId> {
        let holder = spec.instance.as_ref().and_then(|name| self.names.get(name));
        if holder.is_some_and(|holder| self.is_active(*holder)) {
            return Err(Error::Evicted { group: self.group.clone(), reason: REPLACED, may_rejoin: false });
        }
        self.join(now, spec, topics)
    }

    /// Records a heartbeat and returns the member's assignment changes. The member owns the returned partitions from
    /// now on. The call is cheap if nothing has changed. It evicts no member; [`tick`](Self::tick) does that.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group.
    pub(crate) fn poll(&mut self, now: Duration, id: MemberId) -> Result<Heartbeat> {
        let version = self.version;
        let member = self.active_member(id)?;
        member.presence = Presence::Here { last_poll: now };
        if member.seen_version == Some(version) {
            return Ok(Heartbeat { generation: member.generation, ..Heartbeat::default() });
        }
        member.seen_version = Some(version);
        let (revoke, before) = (member.take_new_revocations(now), member.generation);
        if !revoke.is_empty() {
            let deadline = member.deadline().0;
            self.tick_at = self.tick_at.min(deadline);
        }
        let assigned = self.grant(id);
        let generation = self.members[&id].generation;
        self.member_changes += u64::from(generation != before || !assigned.is_empty() || !revoke.is_empty());
        Ok(Heartbeat { generation, assigned, revoke })
    }

    /// Resets the poll timeout of a member that is waiting for records, without changing its assignment.
    pub(crate) fn touch(&mut self, now: Duration, id: MemberId) {
        if let Ok(member) = self.active_member(id) {
            member.presence = Presence::Here { last_poll: now };
        }
    }

    /// Restarts the timeouts of a member that is making progress in a batch, and so cannot poll.
    pub(crate) fn renew(&mut self, now: Duration, id: MemberId) {
        self.active_member(id).into_iter().for_each(|member| member.renew(now));
    }

    /// Returns whether a member may have timed out, so that [`tick`](Self::tick) should run.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.tick_at
    }

    /// Releases a member's revoked partitions, so that they can be granted again. Partitions that are not revoked, or
    /// that the member does not own, are ignored.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group. Its partitions were freed when it was removed.
    pub(crate) fn release(&mut self, id: MemberId, partitions: &[TopicIdPartition]) -> Result<()> {
        let member = self.active_member(id)?;
        let released: Vec<_> = partitions.iter().copied().filter(|partition| member.release(*partition)).collect();
        self.free(released);
        Ok(())
    }

    /// Replaces a member's subscription, and rebalances if it changed.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group.
    pub(crate) fn subscribe(&mut self, now: Duration, id: MemberId, topics: SortedSet<TopicId>) -> Result<()> {
        let member = self.active_member(id)?;
        if member.spec.topics != topics {
            member.spec.topics = topics;
            self.rebalance(now);
        }
        Ok(())
    }

    /// Replaces a Kafka client's subscription and preferred assignor, and rebalances if either changed.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group.
    #[cfg(feature = "listener")]
    pub(crate) fn subscribe_with_assignor(
        &mut self,
        now: Duration,
        id: MemberId,
        topics: SortedSet<TopicId>,
        assignor: Assignor,
    ) -> Result<()> {
        let member = self.active_member(id)?;
        debug_assert!(member.spec.is_kafka_client, "{id} is not a Kafka client and cannot change its assignor");
        let is_other = member.spec.assignor != assignor;
        member.spec.assignor = assignor;
        self.subscribe(now, id, topics)?;
        if is_other {
            self.rebalance(now);
        }
        Ok(())
    }

    /// Sets the preferred assignor of these Kafka clients, and rebalances if it changed. Unknown IDs are ignored.
    #[cfg(feature = "listener")]
    pub(crate) fn set_assignor(&mut self, now: Duration, ids: &[MemberId], assignor: Assignor) {
        let mut is_other = false;
        for id in ids {
            let Some(member) = self.members.get_mut(id) else { continue };
            is_other |= std::mem::replace(&mut member.spec.assignor, assignor) != assignor;
        }
        if is_other {
            self.rebalance(now);
        }
    }

    /// Sets the session timeout of a KIP-848 client, and its rebalance timeout if one is given.
    #[cfg(feature = "listener")]
    pub(crate) fn set_timeouts(&mut self, id: MemberId, session: Duration, rebalance: Option<Duration>) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let spec = &mut member.spec;
        let rebalance = rebalance.unwrap_or(spec.rebalance_timeout);
        if (spec.session_timeout, spec.rebalance_timeout) != (session, rebalance) {
            (spec.poll_timeout, spec.session_timeout, spec.rebalance_timeout) = (session, session, rebalance);
            self.tick_at = self.tick_at.min(member.deadline().0);
            self.member_changes += 1;
        }
    }

    /// Makes a Kafka client the owner of partitions that a leader client has assigned to it, when the broker takes over
    /// the assignment of its group. Returns those of `partitions` that had no other owner.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn claim(
        &mut self,
        now: Duration,
        id: MemberId,
        partitions: &SortedSet<TopicIdPartition>,
    ) -> Result<SortedSet<TopicIdPartition>> {
        self.active_member(id)?;
        let mut claimed = partitions.clone();
        claimed.retain(|partition| *self.owners.entry(*partition).or_insert(id) == id);
        let member = self.active_member(id)?;
        member.owned.extend(&claimed);
        member.revoke_moved(now);
        self.rebalance(now);
        Ok(claimed)
    }

    /// Updates the topic metadata, and rebalances if the metadata changed. Partitions of deleted topics are revoked
    /// like any others: their owners must still release them.
    pub(crate) fn topics_changed(&mut self, now: Duration, topics: &Topics) {
        if self.topics != *topics {
            self.topics.clone_from(topics);
            self.rebalance(now);
        }
    }

    /// Handles a member leaving, which frees its partitions. A static member's assignment is reserved for its session
    /// timeout, so that it gets the same partitions if it returns. A dynamic member's partitions are reassigned at
    /// once. An unknown ID is ignored.
    pub(crate) fn leave(&mut self, now: Duration, id: MemberId) {
        let Ok(member) = self.active_member(id) else { return };
        if member.spec.instance.is_none() || member.spec.session_timeout.is_zero() {
            self.dismiss(now, id);
            return;
        }
        let until = now.saturating_add(member.spec.session_timeout);
        let owned = member.mark_left(until);
        self.free(owned);
        self.tick_at = self.tick_at.min(until);
    }

    /// Removes a member permanently and rebalances. This also applies to static members, including those that have
    /// left.
    pub(crate) fn dismiss(&mut self, now: Duration, id: MemberId) {
        if self.members.contains_key(&id) {
            self.remove(id, LEFT);
            self.mark_unassigned();
            self.rebalance(now);
        }
    }

    /// Evicts a member because its atomic write of records and offsets was rejected, unless the member is already gone.
    /// Returns the error to report to that member.
    pub(crate) fn evict_after_rejected_batch(&mut self, now: Duration, id: MemberId) -> Error {
        if self.is_active(id) {
            self.remove(id, REFUSED);
            self.rebalance(now);
        }
        self.evicted(id)
    }

    /// Evicts and returns the members that did not poll, release revoked partitions, or reconnect after a restore in
    /// time. Also removes static members that left and whose session timeout has ended; these are not in the result.
    ///
    /// A member that polls after its deadline but before this call stays in the group. The call is cheap if no deadline
    /// has passed.
    pub(crate) fn tick(&mut self, now: Duration) -> Vec<Evicted> {
        if now < self.tick_at {
            return Vec::new();
        }
        let late = self.members.iter().filter_map(|(id, member)| {
            let (deadline, lateness) = member.deadline();
            (deadline <= now).then_some((*id, lateness))
        });
        let mut evicted = Vec::new();
        let late: Vec<_> = late.collect();
        for &(member, lateness) in &late {
            let reason = match lateness {
                TimeoutKind::Poll => STALLED,
                TimeoutKind::Release => HELD_ON,
                TimeoutKind::Lease => NOT_RESUMED,
                TimeoutKind::Away => LEFT,
            };
            self.remove(member, reason);
            if lateness != TimeoutKind::Away {
                evicted.push(Evicted { member, reason });
            }
        }
        if late.is_empty() {
            self.tick_at = self.next_deadline().unwrap_or(Duration::MAX);
        } else {
            self.rebalance(now);
        }
        evicted
    }

    /// Returns the earliest uptime at which any member times out, which is when [`tick`](Self::tick) should run. Takes
    /// O(members).
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.members.values().map(|member| member.deadline().0).min()
    }

    /// Returns whether `id` is an active member. A static member that has left is not.
    pub(crate) fn is_active(&self, id: MemberId) -> bool {
        self.members.get(&id).is_some_and(Member::is_active)
    }

    /// Returns whether `id` is an active member, or a static member that has left and whose assignment is kept.
    pub(crate) fn contains(&self, id: MemberId) -> bool {
        self.members.contains_key(&id)
    }

    /// Returns whether any member is a Headwater `Consumer`.
    pub(crate) fn has_native_members(&self) -> bool {
        self.members.values().any(|member| !member.spec.is_kafka_client)
    }

    /// Returns whether the member may be waiting for a Headwater `Consumer` to release partitions. That is the case if
    /// the member lacks part of its target assignment and such a consumer has unreleased revoked partitions.
    pub(crate) fn waits_for_native_members(&self, id: MemberId) -> bool {
        let lacks_some = |member: &Member| member.target.iter().any(|partition| !member.owned.contains(partition));
        self.members.get(&id).is_some_and(lacks_some)
            && self.members.values().any(|member| !member.spec.is_kafka_client && member.is_revoking())
    }

    /// Returns whether a Kafka client may commit an offset for `partition`. The client need not own the partition,
    /// because Kafka clients can assign partitions manually. The commit is refused only if a Headwater `Consumer` owns
    /// the partition. Conflicts between Kafka clients are caught earlier, by the generation check.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group.
    #[cfg(feature = "listener")]
    pub(crate) fn kafka_client_may_commit(&self, id: MemberId, partition: TopicIdPartition) -> Result<bool> {
        self.members.get(&id).filter(|member| member.is_active()).ok_or_else(|| self.evicted(id))?;
        Ok(self.owners.get(&partition).is_none_or(|owner| self.members[owner].spec.is_kafka_client))
    }

    /// Returns a partition's owner and that member's generation.
    #[cfg(test)]
    pub(crate) fn owner_of(&self, partition: TopicIdPartition) -> Option<(MemberId, u32)> {
        let owner = self.owners.get(&partition)?;
        Some((*owner, self.members[owner].generation))
    }

    /// Checks that the member owns `partition` and may therefore commit for it. A revoked partition counts until it is
    /// released.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member is no longer in the group, or [`Error::Revoked`] if it does not own the
    /// partition.
    pub(crate) fn may_commit(&self, id: MemberId, partition: TopicIdPartition) -> Result<()> {
        self.members.get(&id).filter(|member| member.is_active()).ok_or_else(|| self.evicted(id))?;
        if self.owners.get(&partition) == Some(&id) {
            return Ok(());
        }
        Err(Error::Revoked { group: self.group.clone(), partition: self.topics.name_of(partition) })
    }

    /// Returns a counter that increases whenever a member's next poll may return something new. Callers use it to wake
    /// waiting members.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the generation, which increases with every new target assignment.
    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the number of active members.
    pub(crate) fn members(&self) -> usize {
        self.members.values().filter(|member| member.is_active()).count()
    }

    /// Returns the topics to which any member subscribes.
    pub(crate) fn subscribed_topics(&self) -> SortedSet<TopicId> {
        self.describe().members.into_iter().flat_map(|member| member.topics).collect()
    }

    /// Returns the group's rebalance state. Takes O(members).
    pub(crate) fn state(&self) -> GroupState {
        if self.members.is_empty() {
            GroupState::Empty
        } else if self.members.values().all(|member| member.is_settled(self.generation)) {
            GroupState::Stable
        } else {
            GroupState::Rebalancing
        }
    }

    /// Returns the group's state and members, for admin requests.
    pub(crate) fn describe(&self) -> GroupDescription {
        let describe = |(id, member): (&MemberId, &Member)| MemberDescription {
            id: *id,
            instance: member.spec.instance.clone(),
            topics: member.spec.topics.clone(),
            owned: member.owned.iter().copied().collect(),
            target: member.target.clone(),
            generation: member.generation,
            last_poll: match member.presence {
                Presence::Here { last_poll } => Some(last_poll),
                Presence::Away { .. } => None,
            },
            is_kafka_client: member.spec.is_kafka_client,
        };
        GroupDescription {
            state: self.state(),
            generation: self.generation,
            assignor: self.assignor(),
            members: self.members.iter().map(describe).collect(),
        }
    }

    /// Returns the group's assignor. If the group has Headwater consumers, this is the assignor that they all share. If
    /// it has only Kafka clients, this is the assignor of the oldest client.
    fn assignor(&self) -> Option<Assignor> {
        let decides = self.members.values().find(|member| !member.spec.is_kafka_client);
        decides.or_else(|| self.members.values().next()).map(|member| member.spec.assignor)
    }

    fn check_assignor(&self, asked: Assignor, predecessor: Option<MemberId>) -> Result<()> {
        let mut others =
            self.members.iter().filter(|(id, member)| Some(**id) != predecessor && !member.spec.is_kafka_client);
        let theirs = others.next().map(|(_, member)| member.spec.assignor);
        match theirs.filter(|theirs| *theirs != asked) {
            None => Ok(()),
            Some(theirs) => Err(Error::InconsistentGroup {
                group: self.group.clone(),
                reason: format!(
                    "its members assign partitions by `{theirs}`, but the consumer asks for `{asked}`; \
                     join with `{theirs}`, or close the members first"
                ),
            }),
        }
    }

    fn active_member(&mut self, id: MemberId) -> Result<&mut Member> {
        // The member is looked up twice, because the borrow checker would keep a returned mutable borrow alive on the
        // error path.
        if !self.members.get(&id).is_some_and(Member::is_active) {
            return Err(self.evicted(id));
        }
        Ok(self.members.get_mut(&id).expect("the member was just looked up"))
    }

    fn evicted(&self, id: MemberId) -> Error {
        let otherwise = if self.members.contains_key(&id) { LEFT } else { UNKNOWN };
        let reason = self.gone.get(&id).copied().unwrap_or(otherwise);
        // A replaced static member must not rejoin, or the two holders of the name would evict each other forever.
        Error::Evicted { group: self.group.clone(), reason, may_rejoin: reason != REPLACED }
    }

    /// Advances the member to the group's generation, and gives it the partitions of its target assignment that have no
    /// owner. Returns those partitions.
    ///
    /// Does nothing while the member still has revoked partitions to release. With an eager assignor, no partitions are
    /// granted until all members have released theirs.
    fn grant(&mut self, id: MemberId) -> Vec<TopicIdPartition> {
        let is_eager = self.assignor().is_some_and(Assignor::is_eager) && self.has_native_members();
        let is_barred = is_eager && self.members.values().any(Member::is_revoking);
        let member = self.members.get_mut(&id).expect("the caller checked that the member exists");
        if seeded_bug!("group_generation_too_early") {
            member.generation = self.generation;
        }
        if member.is_revoking() {
            return Vec::new();
        }
        member.generation = self.generation;
        if is_barred {
            return Vec::new();
        }
        let is_free = |partition: &TopicIdPartition| {
            !self.owners.contains_key(partition) || seeded_bug!("group_grant_before_release")
        };
        let missing = member.target.iter().filter(|partition| !member.owned.contains(partition));
        let granted: Vec<_> = missing.copied().filter(is_free).collect();
        member.owned.extend(&granted);
        self.owners.extend(granted.iter().map(|partition| (*partition, id)));
        granted
    }

    /// Marks partitions as having no owner.
    fn free(&mut self, partitions: impl IntoIterator<Item = TopicIdPartition>) {
        for partition in partitions {
            let owner = self.owners.remove(&partition);
            debug_assert!(owner.is_some(), "{partition:?} of group {} was freed but had no owner", self.group);
        }
        self.version += 1;
    }

    /// Removes a member and frees its partitions. `reason` is reported to the member's later calls. The caller must
    /// reassign the partitions.
    fn remove(&mut self, id: MemberId, reason: &'static str) -> Member {
        let mut member = self.members.remove(&id).expect("the caller checked that the member exists");
        self.free(std::mem::take(&mut member.owned));
        if let Some(name) = &member.spec.instance {
            self.names.remove(name);
        }
        self.gone.insert(id, reason);
        if self.gone.len() > GONE_MAX {
            self.gone.pop_first();
        }
        member
    }

    fn next_generation(&mut self) {
        self.generation = self.generation.max(self.generation_floor) + 1;
        self.version += 1;
    }

    /// Recomputes the target assignment. If any member's target changes, starts a new generation and revokes
    /// partitions. In a client-led group the targets stay as they are.
    fn rebalance(&mut self, now: Duration) {
        self.version += 1;
        if let Some(assignor) = self.assignor().filter(|_| !self.is_client_led) {
            let shares = assign(assignor, &self.subscriptions(), &self.topics);
            if !self.members.values().map(|member| &member.target).eq(&shares) {
                self.next_generation();
                for (member, share) in self.members.values_mut().zip(shares) {
                    member.target = share;
                    let is_eager = assignor.is_eager() && !member.spec.is_kafka_client;
                    if is_eager { member.revoke_all(now) } else { member.revoke_moved(now) }
                }
            }
        }
        self.tick_at = self.next_deadline().unwrap_or(Duration::MAX);
    }

    /// Builds the assignor's input. A member's `held` partitions are those that it owns and has not been told to
    /// release. Its `pending` partitions are those in its target assignment that no member holds.
    fn subscriptions(&self) -> Vec<MemberSubscription<'_>> {
        let stays = |partition| {
            let owner = self.owners.get(partition)?;
            (!self.members[owner].is_revocation_notified(*partition)).then_some(*owner)
        };
        let claims = self.members.iter().map(|(id, member)| MemberSubscription {
            id: *id,
            instance: member.spec.instance.as_deref(),
            topics: &member.spec.topics,
            held: member.owned.iter().filter(|partition| stays(partition).is_some()).copied().collect(),
            pending: member.target.iter().filter(|partition| stays(partition).is_none()).copied().collect(),
        });
        claims.collect()
    }
}

#[cfg(test)]
mod tests;
