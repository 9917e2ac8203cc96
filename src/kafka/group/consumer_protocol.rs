//! Members that use the KIP-848 consumer protocol, in which the broker assigns and each member reconciles on its own.
//!
//! In-process consumers work in the same way, so each client is a [`LocalMember`], and its heartbeats take the place of
//! polls. A member's epoch is the generation that it has reached plus one, because epoch 0 is a request to join.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::GroupCoordinator;
use crate::broker::group::active::LocalMember;
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::membership_record::{ConsumerMember, ConsumerSubscription};
use crate::broker::group::remote::member_messages::JoinKind;
use crate::broker::group::state_machine::{GroupState, Heartbeat};
use crate::broker::topic::registry::Registry;
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition};

use super::classic::{Client, ENTRY_BYTES, MEMBERS_MAX};

/// The KIP-848 members of one group, by member ID.
#[derive(Debug, Default)]
pub(crate) struct ConsumerProtocolGroup {
    members: SortedMap<String, Member>,
    /// Whether the members may have changed, and need to be persisted, since the last
    /// [`take_changed`](Self::take_changed).
    is_changed: bool,
}

/// A KIP-848 member and the assignment that it was last sent.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) membership: Arc<LocalMember>,
    pub(crate) instance: Option<String>,
    pub(crate) client: Client,
    pub(crate) subscription: ConsumerSubscription,
    /// The topics that the member's regular expression matched when it was last evaluated. They are not persisted: the
    /// first heartbeat to a new coordinator evaluates the expression again.
    matches: Option<Matches>,
    /// The topic registry's change counter when the member's subscribed topic names were last resolved to IDs.
    topics_version: Option<u64>,
    /// The member epoch, or [`AWAY`].
    pub(crate) epoch: i32,
    /// The member's previous epoch. It stays valid because the client may have missed the heartbeat response with the
    /// new one.
    last_epoch: i32,
    /// The partitions that the member owns and is not asked to revoke.
    share: SortedSet<TopicIdPartition>,
    /// The assignment last sent to the client, which may be processing these partitions.
    sent: SortedSet<TopicIdPartition>,
    /// Revoked partitions that the client has not released yet.
    leaving: SortedSet<TopicIdPartition>,
    /// The epoch in which the client got each partition that it may be processing. It can commit with that epoch or a
    /// later one (KIP-1251), so a commit does not fail because it crossed a heartbeat.
    assigned_at: SortedMap<TopicIdPartition, i32>,
    /// Whether the client may have missed its last partition assignment, which the next heartbeat response then
    /// repeats.
    needs_assignment: bool,
}

/// The topics that match a member's regular expression, and that the member may describe.
#[derive(Clone, Debug)]
pub(crate) struct Matches {
    /// The change counters of the topic registry and of the ACLs, read before the expression was evaluated.
    pub(crate) versions: (u64, u64),
    pub(crate) topics: SortedSet<TopicId>,
}

/// The contents of a ConsumerGroupHeartbeat request. A client may omit fields that have not changed.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberHeartbeat {
    pub(crate) member: String,
    /// The member epoch, or 0 to join.
    pub(crate) epoch: i32,
    pub(crate) instance: Option<String>,
    pub(crate) client: Client,
    /// The group's `consumer.session.timeout.ms`, if it is set.
    pub(crate) session_timeout: Option<Duration>,
    pub(crate) rebalance_timeout: Option<Duration>,
    pub(crate) topics: Option<SortedSet<String>>,
    /// The regular expression. An empty one removes the member's expression.
    pub(crate) pattern: Option<String>,
    /// The result of evaluating the member's regular expression, if [`ConsumerProtocolGroup::outdated_pattern`] asked
    /// for it.
    pub(crate) matches: Option<Matches>,
    pub(crate) rack: Option<String>,
    /// One of the names in [`ASSIGNORS`].
    pub(crate) assignor: Option<String>,
    pub(crate) owned: Option<SortedSet<TopicIdPartition>>,
}

/// The response to a member's heartbeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HeartbeatResult {
    pub(crate) epoch: i32,
    /// The member's full assignment, or `None` if the client already has it.
    pub(crate) share: Option<SortedSet<TopicIdPartition>>,
}

/// The reason for rejecting a KIP-848 member's request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MemberError {
    /// The member ID is unknown. The client must rejoin.
    UnknownMember,
    /// The member epoch is stale, or another client uses the member ID. The client must rejoin.
    Epoch,
    /// Another member has this `group.instance.id` and has not left.
    InstanceInUse,
    /// Another member has taken over the `group.instance.id`. This client must stop.
    FencedInstance,
    /// The group has classic members that cannot share it with KIP-848 members.
    NotConsumerGroup,
    /// The group already has [`MEMBERS_MAX`] members.
    Full,
}

/// Time without a heartbeat after which a KIP-848 member is evicted. Kafka's `group.consumer.session.timeout.ms`.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// The epoch of a static member that has left, and whose assignment is kept for one session timeout.
pub(crate) const AWAY: i32 = -2;
/// Kafka's server-side assignors by name. The first is the default.
pub(crate) const ASSIGNORS: [(&str, Assignor); 2] =
    [("uniform", Assignor::CooperativeSticky), ("range", Assignor::Range)];

impl ConsumerProtocolGroup {
    /// Restores the persisted members, except those whose sessions have expired. Each member's entry is removed from
    /// `owners`, the restored members of the [`GroupCoordinator`].
    pub(crate) fn restore(
        stored: SortedMap<String, ConsumerMember>,
        owners: &mut SortedMap<MemberId, Arc<LocalMember>>,
    ) -> Self {
        let restore = |(id, stored): (String, ConsumerMember)| {
            let membership = owners.remove(&stored.owner)?;
            let heard = if stored.epoch == AWAY { Heartbeat::default() } else { membership.resume().ok()? };
            let mut member = Member {
                membership,
                instance: stored.instance,
                client: Client { id: stored.client_id, host: stored.client_host },
                subscription: stored.subscription,
                matches: None,
                topics_version: None,
                epoch: stored.epoch,
                last_epoch: stored.previous_epoch,
                share: SortedSet::new(),
                assigned_at: stored.in_use.iter().map(|place| (*place, stored.epoch)).collect(),
                sent: stored.in_use,
                leaving: SortedSet::new(),
                needs_assignment: true,
            };
            member.apply(heard);
            Some((id, member))
        };
        Self { members: stored.into_iter().filter_map(restore).collect(), is_changed: true }
    }

    /// Returns the members in the form that is persisted, by member ID.
    pub(crate) fn snapshot(&self) -> SortedMap<String, ConsumerMember> {
        let snapshot = |member: &Member| ConsumerMember {
            owner: member.membership.id(),
            instance: member.instance.clone(),
            client_id: member.client.id.clone(),
            client_host: member.client.host.clone(),
            subscription: member.subscription.clone(),
            epoch: member.epoch,
            previous_epoch: member.last_epoch,
            in_use: &member.sent | &member.leaving,
        };
        self.members.iter().map(|(id, member)| (id.clone(), snapshot(member))).collect()
    }

    /// Returns whether the members may have changed since the last call, and so need to be persisted.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Makes the member's next heartbeat response include its full assignment. Call it when the client got an error
    /// instead of a response with that assignment.
    pub(crate) fn repeat_assignment(&mut self, id: &str) {
        self.members.get_mut(id).into_iter().for_each(|member| member.needs_assignment = true);
    }

    /// Returns whether the group has no KIP-848 members.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the approximate memory use of the members, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.members.iter().map(|(id, member)| id.len() + member.bytes() + ENTRY_BYTES).sum()
    }

    /// Returns the members with their member IDs.
    pub(crate) fn members(&self) -> impl ExactSizeIterator<Item = (&str, &Member)> {
        self.members.iter().map(|(id, member)| (&**id, member))
    }

    /// Returns the member with this ID.
    pub(crate) fn get(&self, id: &str) -> Option<&Member> {
        self.members.get(id)
    }

    /// Returns the ID of the member that has this `group.instance.id`.
    pub(crate) fn holder(&self, instance: &str) -> Option<&str> {
        self.members().find(|(_, member)| member.instance.as_deref() == Some(instance)).map(|(id, _)| id)
    }

    /// Returns the assignor that most members have asked for, with its name.
    pub(crate) fn assignor(&self) -> (&'static str, Assignor) {
        vote(self.members.values().map(|member| &member.subscription))
    }

    /// Returns Kafka's name for the state of the group, whose partition ownership is in the state `ownership`.
    pub(crate) fn state_name(&self, ownership: GroupState) -> &'static str {
        match ownership {
            GroupState::Empty => "Empty",
            GroupState::Stable if self.members.values().all(|member| member.epoch != AWAY) => "Stable",
            GroupState::Stable | GroupState::Rebalancing => "Reconciling",
        }
    }

    /// Returns the regular expression that the caller must evaluate for this heartbeat, if there is one. `versions` are
    /// the current values for [`Matches::versions`].
    pub(crate) fn outdated_pattern(&self, beat: &MemberHeartbeat, versions: (u64, u64)) -> Option<String> {
        let member = self.members.get(&beat.member);
        let known = member.and_then(|member| member.subscription.pattern.as_ref());
        let pattern = beat.pattern.as_ref().or(known).filter(|pattern| !pattern.is_empty())?;
        let evaluated = member.and_then(|member| member.matches.as_ref()).map(|matches| matches.versions);
        (beat.epoch == 0 || known != Some(pattern) || evaluated != Some(versions)).then(|| pattern.clone())
    }

    /// Handles a heartbeat and returns the member's assignment. A joining member is added first. Revoked partitions
    /// that the client no longer lists as owned are released to other members.
    ///
    /// # Errors
    /// The outer error means that the group is unavailable to Kafka clients. The inner error rejects only this member.
    pub(crate) fn heartbeat(
        &mut self,
        groups: &Arc<GroupCoordinator>,
        registry: &Registry,
        group: &str,
        beat: MemberHeartbeat,
    ) -> Result<Result<HeartbeatResult, MemberError>> {
        let checked = match beat.epoch {
            0 => self.join(groups, registry, group, &beat)?,
            _ => self.identify(&beat.member, beat.instance.as_deref()).and_then(|member| member.check_epoch(&beat)),
        };
        if let Err(rejection) = checked {
            return Ok(Err(rejection));
        }
        let (id, epoch, is_update) = (beat.member.clone(), beat.epoch, beat.is_update());
        if let Some(assignor) = &beat.assignor {
            self.members.entry(id.clone()).and_modify(|member| member.subscription.assignor = Some(assignor.clone()));
        }
        if epoch == 0 || beat.assignor.is_some() {
            self.select_assignor();
        }
        let heard = self.members.get_mut(&id).expect("the member was just checked").handle_heartbeat(registry, beat);
        self.is_changed |= is_update || !heard.as_ref().is_ok_and(|heard| heard.is_unchanged(epoch));
        match heard {
            Ok(heard) => Ok(Ok(heard)),
            Err(Error::Evicted { .. }) => {
                self.remove(&id);
                Ok(Err(MemberError::UnknownMember))
            }
            Err(error) => Err(error),
        }
    }

    /// Adds the sender of a heartbeat with epoch 0, unless it is a member already. A static member inherits the
    /// assignment that was kept for its `group.instance.id`.
    fn join(
        &mut self,
        groups: &Arc<GroupCoordinator>,
        registry: &Registry,
        group: &str,
        beat: &MemberHeartbeat,
    ) -> Result<Result<(), MemberError>> {
        // A member that has timed out must not block its successor.
        self.tick();
        let is_same = |member: &Member| member.epoch != AWAY && member.instance == beat.instance;
        if self.members.get(&beat.member).is_some_and(is_same) {
            return Ok(Ok(()));
        }
        let holder = beat.instance.as_deref().and_then(|instance| self.holder(instance)).map(str::to_owned);
        if holder.as_ref().is_some_and(|holder| self.members[holder].epoch != AWAY) {
            return Ok(Err(MemberError::InstanceInUse));
        }
        let is_replaced = |id: &String| *id == beat.member || Some(id) == holder.as_ref();
        let others = self.members.iter().filter(|(id, _)| !is_replaced(id)).map(|(_, member)| &member.subscription);
        if others.clone().count() >= MEMBERS_MAX {
            return Ok(Err(MemberError::Full));
        }
        let subscription = ConsumerSubscription {
            topics: beat.topics.clone().unwrap_or_default(),
            assignor: beat.assignor.clone(),
            ..ConsumerSubscription::default()
        };
        let session_timeout = beat.session_timeout.unwrap_or(SESSION_TIMEOUT);
        // The topics and the assignor are final here, or a returning static member would cause a rebalance.
        let spec = JoinSpec {
            instance: beat.instance.clone(),
            topics: topic_ids(registry, &subscription.topics, beat.matches.as_ref()),
            poll_timeout: session_timeout,
            session_timeout,
            rebalance_timeout: beat.rebalance_timeout.unwrap_or(session_timeout),
            assignor: vote(others.chain([&subscription])).1,
            is_kafka_client: true,
        };
        let member = Member {
            membership: groups.admit(group, spec, JoinKind::First)?,
            instance: beat.instance.clone(),
            client: beat.client.clone(),
            subscription,
            matches: None,
            topics_version: None,
            epoch: 0,
            last_epoch: 0,
            share: SortedSet::new(),
            sent: SortedSet::new(),
            leaving: SortedSet::new(),
            assigned_at: SortedMap::new(),
            needs_assignment: false,
        };
        self.members.extract_if(.., |id, _| is_replaced(id)).for_each(|(_, old)| old.membership.dismiss());
        self.members.insert(beat.member.clone(), member);
        Ok(Ok(()))
    }

    /// Removes a member. Unless `is_for_good` is set, a static member stays with the epoch [`AWAY`]. A static member may
    /// be identified by `instance` alone.
    ///
    /// # Errors
    /// [`MemberError::UnknownMember`], [`MemberError::FencedInstance`].
    pub(crate) fn leave(&mut self, id: &str, instance: Option<&str>, is_for_good: bool) -> Result<(), MemberError> {
        let by_name = instance.filter(|_| id.is_empty()).and_then(|instance| self.holder(instance));
        let id = by_name.unwrap_or(id).to_owned();
        self.identify(&id, instance)?;
        let member = self.members.get_mut(&id).expect("the member was just checked");
        if is_for_good || member.instance.is_none() {
            self.remove(&id);
        } else {
            member.membership.leave();
            member.epoch = AWAY;
            (member.share, member.sent, member.leaving, member.assigned_at) = Default::default();
            self.is_changed = true;
        }
        Ok(())
    }

    /// Evicts timed-out members, even if no member is polling.
    pub(crate) fn tick(&mut self) {
        if let Some(member) = self.members.values().next() {
            member.membership.tick();
        }
        let before = self.members.len();
        self.members.retain(|_, member| member.membership.is_known());
        if self.members.len() != before {
            self.is_changed = true;
            self.select_assignor();
        }
    }

    /// Returns the member with this ID. If the request has a `group.instance.id`, checks that it is that member's.
    fn identify(&self, id: &str, instance: Option<&str>) -> Result<&Member, MemberError> {
        let member = self.get(id).filter(|member| instance.is_none() || member.instance.as_deref() == instance);
        member.ok_or_else(|| match instance.and_then(|instance| self.holder(instance)) {
            Some(_) => MemberError::FencedInstance,
            None => MemberError::UnknownMember,
        })
    }

    fn remove(&mut self, id: &str) {
        self.members.remove(id).into_iter().for_each(|member| member.membership.dismiss());
        self.is_changed = true;
        self.select_assignor();
    }

    /// Makes the [`GroupCoordinator`] use the assignor that most members have asked for.
    fn select_assignor(&self) {
        let Some(first) = self.members.values().next() else { return };
        let ids: Vec<MemberId> = self.members.values().map(|member| member.membership.id()).collect();
        first.membership.active_group().set_assignor(&ids, self.assignor().1);
    }
}

/// Returns the assignor that most of these subscriptions name. The default wins a tie.
fn vote<'a>(subscriptions: impl Iterator<Item = &'a ConsumerSubscription>) -> (&'static str, Assignor) {
    let named: Vec<&str> = subscriptions.filter_map(|subscription| subscription.assignor.as_deref()).collect();
    let votes = |(name, _): &(&str, Assignor)| named.iter().filter(|vote| *vote == name).count();
    ASSIGNORS.into_iter().rev().max_by_key(votes).expect("there are assignors")
}

/// Returns the IDs of the existing topics that have one of the `names` or are among the `matches`.
fn topic_ids(registry: &Registry, names: &SortedSet<String>, matches: Option<&Matches>) -> SortedSet<TopicId> {
    let is_matched = |id: &TopicId| matches.is_some_and(|matches| matches.topics.contains(id));
    let listed = registry.names_with_ids().into_iter();
    listed.filter(|(name, id)| names.contains(name.as_str()) || is_matched(id)).map(|(_, id)| id).collect()
}

impl MemberHeartbeat {
    /// Returns whether the heartbeat joins the group, or carries a subscription, a setting or owned partitions.
    pub(crate) fn is_update(&self) -> bool {
        let has_setting = self.rebalance_timeout.is_some() || self.rack.is_some() || self.assignor.is_some();
        self.epoch == 0 || self.has_subscription() || has_setting || self.owned.is_some()
    }

    /// Returns whether the heartbeat carries topic names or a regular expression.
    pub(crate) fn has_subscription(&self) -> bool {
        self.topics.is_some() || self.pattern.is_some()
    }
}

impl HeartbeatResult {
    /// Returns whether this heartbeat response has no partition assignment and leaves the member's epoch at `epoch`.
    pub(crate) fn is_unchanged(&self, epoch: i32) -> bool {
        self.epoch == epoch && self.share.is_none()
    }
}

impl Member {
    /// Returns whether the client may commit offsets for `places` with `epoch`.
    pub(crate) fn may_commit(&self, epoch: i32, places: impl IntoIterator<Item = TopicIdPartition>) -> bool {
        let had_it = |place| self.assigned_at.get(&place).is_some_and(|assigned| *assigned <= epoch);
        let mut places = places.into_iter().peekable();
        let is_old = epoch < self.epoch && places.peek().is_some();
        self.epoch != AWAY && (epoch == self.epoch || (is_old && places.all(had_it)))
    }

    /// Returns the IDs of the topics that the member's regular expression has matched.
    pub(crate) fn matched_topics(&self) -> impl Iterator<Item = TopicId> {
        self.matches.iter().flat_map(|matches| matches.topics.iter().copied())
    }

    /// Checks the epoch of a heartbeat. The previous epoch is valid if the client has only missed a response, and so
    /// owns nothing that it has released since.
    fn check_epoch(&self, beat: &MemberHeartbeat) -> Result<(), MemberError> {
        let is_its_own = |place| self.share.contains(place) || self.leaving.contains(place);
        let has_missed_response = self.epoch != AWAY
            && beat.epoch == self.last_epoch
            && beat.owned.as_ref().is_some_and(|owned| owned.iter().all(is_its_own));
        if beat.epoch == self.epoch || has_missed_response { Ok(()) } else { Err(MemberError::Epoch) }
    }

    fn bytes(&self) -> usize {
        let ConsumerSubscription { topics, pattern, rack, .. } = &self.subscription;
        let texts = [&self.instance, &self.instance, pattern, rack].into_iter().flatten().map(String::len);
        let topics = topics.iter().map(|topic| topic.len() + ENTRY_BYTES);
        let matched = self.matches.as_ref().map_or(0, |matches| 2 * size_of::<TopicId>() * matches.topics.len());
        self.client.id.len() + texts.chain(topics).sum::<usize>() + matched
    }

    /// Applies a heartbeat to this member and builds the response.
    fn handle_heartbeat(&mut self, registry: &Registry, mut beat: MemberHeartbeat) -> Result<HeartbeatResult> {
        let joins = beat.epoch == 0;
        // A client sends all fields after an error or a timeout, so it may have missed a response.
        let is_full = beat.rebalance_timeout.is_some() && beat.has_subscription() && beat.owned.is_some();
        let may_not_know = std::mem::take(&mut self.needs_assignment) || joins || beat.epoch != self.epoch || is_full;
        // A joining member owns no partitions.
        if let Some(owned) = if joins { Some(SortedSet::new()) } else { beat.owned.take() } {
            let (stays, given_up): (SortedSet<TopicIdPartition>, _) =
                self.leaving.iter().partition(|place| owned.contains(place));
            self.leaving = stays;
            given_up.iter().for_each(|place| _ = self.assigned_at.remove(place));
            self.membership.release(&Vec::from_iter(given_up));
        }
        if joins {
            self.sent.clear();
            self.assigned_at.clear();
        }
        let (client_epoch, session_timeout) = (beat.epoch, beat.session_timeout.unwrap_or(SESSION_TIMEOUT));
        let rebalance_timeout = beat.rebalance_timeout;
        self.update_subscription(registry, beat)?;
        let epoch = self.poll_assignment()?;
        // After the poll, so that a shorter session timeout counts from this heartbeat.
        self.membership.set_timeouts(session_timeout, rebalance_timeout);
        if epoch != self.epoch {
            // The client's own epoch stays valid, however many responses it misses.
            (self.last_epoch, self.epoch) = (if joins { self.epoch } else { client_epoch }, epoch);
        }
        let share = (may_not_know || self.sent != self.share).then(|| self.share.clone());
        share.iter().flatten().for_each(|place| _ = self.assigned_at.entry(*place).or_insert(epoch));
        self.sent.clone_from(&self.share);
        Ok(HeartbeatResult { epoch, share })
    }

    /// Applies the subscription fields of a heartbeat, and resolves the topics again if they may have changed.
    fn update_subscription(&mut self, registry: &Registry, beat: MemberHeartbeat) -> Result<()> {
        let topics_version = Some(registry.version());
        let is_outdated = beat.has_subscription() || beat.matches.is_some() || self.topics_version != topics_version;
        let subscription = &mut self.subscription;
        self.client = beat.client;
        subscription.rack = beat.rack.or(subscription.rack.take());
        subscription.pattern = beat.pattern.or(subscription.pattern.take()).filter(|pattern| !pattern.is_empty());
        subscription.topics = beat.topics.unwrap_or_else(|| std::mem::take(&mut subscription.topics));
        self.matches = beat.matches.or(self.matches.take()).filter(|_| subscription.pattern.is_some());
        if is_outdated {
            self.membership.subscribe(topic_ids(registry, &subscription.topics, self.matches.as_ref()))?;
            self.topics_version = topics_version;
        }
        Ok(())
    }

    /// Fetches this member's newly assigned and revoked partitions from the [`GroupCoordinator`], and applies them.
    /// Returns the member's epoch.
    fn poll_assignment(&mut self) -> Result<i32> {
        loop {
            let heard = self.membership.sync()?;
            if heard.assigned.is_empty() && heard.revoke.is_empty() {
                return Ok(i32::try_from(heard.generation).unwrap_or(i32::MAX).saturating_add(1));
            }
            self.apply(heard);
        }
    }

    fn apply(&mut self, Heartbeat { assigned, revoke, .. }: Heartbeat) {
        self.share.extend(assigned);
        revoke.iter().for_each(|place| _ = self.share.remove(place));
        let (in_hand, unheard_of): (Vec<_>, Vec<_>) = revoke.into_iter().partition(|place| self.sent.contains(place));
        self.leaving.extend(in_hand);
        self.membership.release(&unheard_of);
    }
}
