//! Lets classic-protocol Kafka clients share a group with in-process consumers.
//!
//! Each client is a [`LocalMember`] like an in-process consumer, so there is one source of truth for partition ownership.
//!
//! While the group has only classic clients, their leader computes the assignment, as in Kafka, and the adapter records
//! it. The broker takes over as soon as another kind of member joins. When the last such member has left, the group
//! rebalances, and the next generation has a leader again.
//!
//! While the broker assigns, the adapter bridges these differences:
//!
//! - A client learns its assignment only after all clients have rejoined. A rebalance is needed whenever a client's
//!   target assignment differs from the one it was sent: see [`ClassicAdapter::needs_rebalance`].
//! - A client has released a partition once it rejoins without it. Until then it may still be processing the partition,
//!   so no other member gets it. Clients with an eager assignor own nothing when they join.
//! - Assignments are delayed for a few seconds while an in-process consumer is releasing a partition that a client
//!   should get. This saves the clients a second rebalance.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::GroupCoordinator;
use crate::broker::group::active::{ActiveGroup, LocalMember};
use crate::broker::group::exclusive::GroupReservation;
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::membership_record::{ClassicMember, StoredAdaptedMember};
use crate::broker::group::offsets::OffsetAndMetadata;
use crate::broker::group::remote::member_messages::JoinKind;
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::group::state_machine::client_led::LeaderAssignment;
use crate::broker::topic::registry::Registry;
use crate::common::config::Assignor;
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, TopicId, TopicIdPartition};

use super::classic::{Classic, Leader, Member, Phase};
use crate::wire::protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicPartition as OfTopic,
};
use crate::wire::protocol::wire::{Field, Reader, WireError, Writer};

/// Adapter that registers the classic-protocol clients of one group with the [`GroupCoordinator`], which tracks the
/// partitions of these clients and of in-process consumers alike.
#[derive(Debug)]
pub(crate) struct ClassicAdapter {
    groups: Arc<GroupCoordinator>,
    registry: Arc<Registry>,
    group: String,
    /// The group's generation ID for which partition assignments are being computed, or were last computed. It is -1
    /// before the first computation.
    generation: i32,
    /// Deadline until which a rebalance waits for the group's in-process consumers to release partitions that move to
    /// Kafka clients.
    release_deadline: Duration,
    /// The change counters of the group and of the topic registry when `needs_rebalance` last ran. While both are
    /// unchanged, no member's partition assignment has changed.
    seen: Option<(u64, u64)>,
    /// The time at which the group rebalances because a client was assigned a topic that has been deleted.
    deletion_deadline: Option<Duration>,
    /// Whether the broker assigns because the group has had other kinds of member in this generation. The broker may
    /// also assign in a restored generation, which is no reason for a rebalance.
    was_mixed: bool,
    /// The partition ownership of each classic-protocol member, by its [`Member::number`].
    members: SortedMap<u64, AdaptedMember>,
}

#[derive(Debug)]
struct AdaptedMember {
    membership: Arc<LocalMember>,
    assignor: Assignor,
    topics: SortedSet<String>,
    /// The partitions that the member owns and is not asked to revoke.
    share: SortedSet<TopicIdPartition>,
    /// The partitions in the last assignment that this member's client was sent, as far as they existed.
    sent: SortedSet<TopicIdPartition>,
    /// The partitions that the client may still be processing.
    in_use: SortedSet<TopicIdPartition>,
    /// Partitions revoked from this member. Other members can get them once its client rejoins without listing them as
    /// owned.
    leaving: SortedSet<TopicIdPartition>,
}

/// Maximum time that a rebalance waits for in-process consumers to release partitions. It is below the ten seconds that
/// Kafka clients wait at least for a response.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that clients get to notice the deletion of their topic. In Kafka they learn of it from Metadata, and report its
/// partitions as lost instead of revoked. Some clients leave that to their leader, so the broker must rebalance later.
const DELETION_DELAY: Duration = Duration::from_secs(5);

/// Returns the broker-side assignor for a classic protocol name, or `None` if the broker does not implement it.
pub(crate) fn assignor(protocol: &str) -> Option<Assignor> {
    Some(match protocol {
        "range" => Assignor::Range,
        // KafkaJS uses the second name.
        "roundrobin" | "RoundRobinAssigner" => Assignor::RoundRobin,
        "sticky" => Assignor::Sticky,
        "cooperative-sticky" => Assignor::CooperativeSticky,
        _ => return None,
    })
}

/// The protocol type of consumers, as opposed to Kafka Connect's workers, for example.
pub(crate) const CONSUMER_TYPE: &str = "consumer";

/// Returns whether the broker implements the protocol that `classic` has selected, and can read every subscription.
pub(crate) fn broker_can_assign(classic: &Classic) -> bool {
    assignor(classic.protocol()).is_some() && has_consumer_subscriptions(classic)
}

/// Returns whether a group that is reserved for its clients can become a KIP-848 group. It cannot if the assignments have
/// user data, which the broker's assignments would lack.
pub(crate) fn can_upgrade(classic: &Classic) -> bool {
    let is_plain = |assignment: ConsumerProtocolAssignment<'_>| assignment.user_data.is_none_or(|data| data.is_empty());
    let mut assignments = classic.members().map(|(_, member)| &member.assignment);
    has_consumer_subscriptions(classic)
        && assignments.all(|bytes| bytes.is_empty() || read_assignment(bytes).is_ok_and(is_plain))
}

fn has_consumer_subscriptions(classic: &Classic) -> bool {
    let is_readable = |member: &Member| Subscription::of(&member.protocols).is_some();
    classic.protocol_type() == CONSUMER_TYPE && classic.members().all(|(_, member)| is_readable(member))
}

impl ClassicAdapter {
    /// Creates an adapter with no members.
    pub(crate) fn new(groups: Arc<GroupCoordinator>, registry: Arc<Registry>, group: &str) -> Self {
        Self {
            groups,
            registry,
            group: group.into(),
            generation: -1,
            release_deadline: Duration::ZERO,
            seen: None,
            deletion_deadline: None,
            was_mixed: false,
            members: SortedMap::new(),
        }
    }

    /// Registers the members of a group that was reserved for them. Each member owns the partitions that it may be
    /// processing before the caller drops the `reservation`, so no other member can get them early.
    ///
    /// # Errors
    /// Fails if this node is no longer the coordinator.
    pub(crate) fn take_over(&mut self, classic: &Classic, reservation: &GroupReservation) -> Result<()> {
        let (group, ids) = (self.groups.reserved_group(reservation)?, self.ids());
        let assignor = assignor(classic.protocol()).unwrap_or_default();
        for (_, member) in classic.members() {
            let sent = assigned_partitions(&member.assignment, &ids);
            let in_use = &sent | &owned_partitions(member, classic.protocol(), assignor, &ids);
            let membership = group.join(join_spec(member, assignor, &ids))?;
            let share = membership.claim(&in_use)?;
            let adapted = AdaptedMember { share, sent, ..AdaptedMember::new(membership, member, assignor, in_use) };
            self.members.insert(member.number, adapted);
        }
        Ok(())
    }

    /// Forgets the static members whose `group.instance.id` a KIP-848 client or an in-process consumer has taken.
    /// Returns those that the caller must remove from `classic`, or `None` if there was no such member.
    pub(crate) fn remove_replaced(&mut self, classic: &Classic) -> Option<Vec<String>> {
        let replaced: SortedMap<_, _> =
            self.members.extract_if(.., |_, adapted| !adapted.membership.is_active()).collect();
        let members = classic.members().filter(|(_, member)| replaced.contains_key(&member.number));
        (!replaced.is_empty()).then(|| members.map(|(id, _)| id.to_owned()).collect())
    }

    /// Returns a member's ID in the [`GroupCoordinator`], or `None` if it has not taken part in an assignment yet.
    pub(crate) fn owner(&self, member: &Member) -> Option<MemberId> {
        self.members.get(&member.number).map(|adapted| adapted.membership.id())
    }

    /// Reconnects the members of a restored group to the partitions that they owned. Each member's entry is removed
    /// from `owners`, the restored members of the [`GroupCoordinator`].
    ///
    /// Returns the IDs of the members that cannot resume because their sessions have expired. The caller must evict
    /// them.
    pub(crate) fn restore(
        &mut self,
        classic: &Classic,
        stored: &SortedMap<String, ClassicMember>,
        owners: &mut SortedMap<MemberId, Arc<LocalMember>>,
    ) -> Vec<String> {
        let mut evicted = Vec::new();
        for (id, member) in classic.members() {
            let Some(StoredAdaptedMember { owner, assigned, in_use }) = stored[id].adapted.clone() else { continue };
            let resumed = owners.remove(&owner).and_then(|membership| Some((membership.resume().ok()?, membership)));
            let Some((heard, membership)) = resumed else {
                evicted.push(id.to_owned());
                continue;
            };
            let mut adapted = AdaptedMember {
                membership,
                assignor: assignor(classic.protocol()).unwrap_or_default(),
                topics: member.topics.clone(),
                share: SortedSet::new(),
                sent: assigned,
                in_use,
                leaving: SortedSet::new(),
            };
            adapted.apply(heard);
            self.members.insert(member.number, adapted);
        }
        evicted
    }

    /// Returns a member's partition ownership in the form that is persisted, or `None` if the member has not taken part
    /// in an assignment yet.
    pub(crate) fn snapshot(&self, member: &Member) -> Option<StoredAdaptedMember> {
        let AdaptedMember { membership, sent: last_sent, in_use: in_hand, .. } = self.members.get(&member.number)?;
        Some(StoredAdaptedMember { owner: membership.id(), assigned: last_sent.clone(), in_use: in_hand.clone() })
    }

    /// Brings `classic` and the partition ownership into step. Decides who assigns, completes a rebalance that waits
    /// for the broker's assignment, and starts one if the broker must change a client's partitions.
    ///
    /// # Errors
    /// Fails if a member was replaced, a queue has exclusive use of the group, or the committed offsets cannot be read.
    pub(crate) fn reconcile(&mut self, now: Duration, classic: &mut Classic) -> Result<()> {
        if classic.phase() == Phase::CompletingRebalance && self.generation != classic.generation() {
            self.sync_members(classic)?;
            self.generation = classic.generation();
            self.release_deadline = now.saturating_add(RELEASE_TIMEOUT);
            self.deletion_deadline = None;
            let has_leader = self.active_group().is_some_and(ActiveGroup::await_leader);
            self.was_mixed = !has_leader;
            classic.set_leader_kind(if has_leader { Leader::Member } else { Leader::Server });
        }
        if classic.members().len() < self.members.len() {
            self.remove_departed(classic);
        }
        if classic.leader_kind() == Leader::Member {
            if self.active_group().is_some_and(ActiveGroup::is_client_led) {
                return self.follow_topics(classic);
            }
            self.replace_leader(classic);
        }
        if classic.awaits_server() {
            self.assign(now, classic)?.into_iter().for_each(|shares| classic.set_assignments(now, shares));
        } else if self.needs_rebalance(now)? && classic.phase() == Phase::Stable {
            classic.rebalance(now);
        }
        Ok(())
    }

    /// Records the assignments that the leader has sent, before any member learns of them. If another kind of member has
    /// joined in the meantime, the broker becomes the leader instead, and `classic` ignores them.
    pub(crate) fn follow_leader(&mut self, classic: &mut Classic, shares: &SortedMap<String, Vec<u8>>) {
        if !self.record(classic, |id, _| shares.get(id).map_or(&[], Vec::as_slice)) {
            self.replace_leader(classic);
        }
    }

    /// Makes each member the owner of the partitions in its encoded assignment. Returns `false`, and changes nothing,
    /// if the group is not client-led.
    fn record<'a>(&mut self, classic: &'a Classic, assignment_of: impl Fn(&str, &'a Member) -> &'a [u8]) -> bool {
        let (ids, mut numbers, mut assignments) = (self.ids(), Vec::new(), Vec::new());
        for (id, member) in classic.members() {
            let Some(AdaptedMember { membership, in_use, .. }) = self.members.get(&member.number) else { continue };
            let assigned = assigned_partitions(assignment_of(id, member), &ids);
            assignments.push(LeaderAssignment { member: membership.id(), assigned, in_use: in_use.clone() });
            numbers.push(member.number);
        }
        let Some(owned) = self.active_group().and_then(|group| group.follow_leader(&assignments)) else { return false };
        for ((number, assignment), owned) in numbers.iter().zip(assignments).zip(owned) {
            let adapted = self.members.get_mut(number).expect("the member was just looked up");
            adapted.leaving = owned.revoke.into_iter().collect();
            adapted.share = owned.assigned.into_iter().filter(|place| !adapted.leaving.contains(place)).collect();
            adapted.in_use.extend(&adapted.share);
            adapted.sent = assignment.assigned;
        }
        true
    }

    /// Resolves the topic names of a client-led group again if the topics have changed, because clients go on reading a
    /// topic that was recreated. Starting a rebalance is up to the clients, as in Kafka.
    fn follow_topics(&mut self, classic: &Classic) -> Result<()> {
        let topics = self.registry.version();
        if classic.phase() == Phase::Stable && self.seen.is_none_or(|(_, seen)| seen != topics) {
            self.resubscribe()?;
            self.record(classic, |_, member| &member.assignment);
            self.seen = Some((0, topics));
        }
        Ok(())
    }

    fn replace_leader(&mut self, classic: &mut Classic) {
        classic.set_leader_kind(Leader::Server);
        (self.was_mixed, self.seen) = (true, None);
    }

    fn active_group(&self) -> Option<&ActiveGroup> {
        self.members.values().next().map(|adapted| &**adapted.membership.active_group())
    }

    /// Resolves the members' topic names again.
    fn resubscribe(&self) -> Result<()> {
        let ids = self.ids();
        self.members.values().try_for_each(|it| it.membership.subscribe_with_assignor(it.wanted(&ids), it.assignor))
    }

    /// Returns the encoded assignments of the current generation by member ID, or `None` while waiting for in-process
    /// consumers to release partitions.
    fn assign(&mut self, now: Duration, classic: &Classic) -> Result<Option<SortedMap<String, Vec<u8>>>> {
        while self.poll_assignments()? {}
        let waits = |adapted: &AdaptedMember| adapted.membership.waits_for_native_members();
        if now < self.release_deadline && self.members.values().any(waits) {
            return Ok(None);
        }
        let names: SortedMap<TopicId, String> =
            self.registry.names_with_ids().into_iter().map(|(name, id)| (id, name.to_string())).collect();
        let mut shares = SortedMap::new();
        self.deletion_deadline = None;
        for (id, member) in classic.members() {
            let Some(adapted) = self.members.get_mut(&member.number) else { continue };
            adapted.sent.clone_from(&adapted.share);
            adapted.in_use.extend(&adapted.share);
            let version = Subscription::version(member.metadata(classic.protocol()));
            shares.insert(id.to_owned(), encode_assignment(&adapted.share, &names, version));
        }
        Ok(Some(shares))
    }

    /// Returns whether the group must rebalance, because some client should own other partitions than it was last
    /// assigned, or because a client can lead again.
    fn needs_rebalance(&mut self, now: Duration) -> Result<bool> {
        let Some(adapted) = self.members.values().next() else { return Ok(false) };
        let seen = (adapted.membership.version(), self.registry.version());
        if self.seen == Some(seen) {
            return Ok(self.deletion_deadline.is_some_and(|deadline| now >= deadline));
        }
        if self.seen.is_none_or(|(_, topics)| topics != seen.1) {
            self.resubscribe()?;
        }
        while self.poll_assignments()? {}
        self.seen = Some(seen);
        let is_mixed = !self.active_group().is_some_and(ActiveGroup::has_only_classic_clients);
        self.was_mixed |= is_mixed;
        if self.was_mixed && !is_mixed {
            return Ok(true);
        }
        let changes = self
            .members
            .values()
            .flat_map(|adapted| adapted.share.difference(&adapted.sent).chain(adapted.sent.difference(&adapted.share)));
        let changed: SortedSet<TopicId> = changes.map(|(topic, _)| *topic).collect();
        if changed.is_empty() {
            return Ok(false);
        }
        let exists = |topic: &TopicId| self.registry.context().meta.name_of(*topic).is_some();
        Ok(changed.iter().any(exists)
            || now >= *self.deletion_deadline.get_or_insert(now.saturating_add(DELETION_DELAY)))
    }

    /// Evicts timed-out in-process consumers, even if no other consumer is polling.
    pub(crate) fn tick(&self) {
        self.members.values().take(1).for_each(|adapted| adapted.membership.tick());
    }

    /// Appends a client's offset commits to the offsets changelog, without fsync. Returns the changelog position up to
    /// which the caller must fsync, and whether each commit was accepted.
    ///
    /// # Errors
    /// Fails if the append fails.
    pub(crate) fn commit_offsets(
        &self,
        classic: &Classic,
        member: &str,
        notes: &[OffsetAndMetadata<'_>],
    ) -> Result<(Offset, Vec<bool>)> {
        match self.membership(classic, member) {
            Some(membership) => membership.commit_for_kafka_client(notes),
            // The member owns no partitions yet.
            None => Ok((0, vec![false; notes.len()])),
        }
    }

    /// Returns the partition ownership of the member with this ID, once it has taken part in an assignment.
    pub(crate) fn membership(&self, classic: &Classic, member: &str) -> Option<&Arc<LocalMember>> {
        let (_, member) = classic.members().find(|(id, _)| *id == member)?;
        self.members.get(&member.number).map(|adapted| &adapted.membership)
    }

    /// Drops the partition ownership of the members that have left `classic` or were evicted from it.
    fn remove_departed(&mut self, classic: &Classic) {
        let there: SortedSet<u64> = classic.members().map(|(_, member)| member.number).collect();
        self.members.retain(|number, _| there.contains(number));
    }

    /// Registers the new members of `classic` with the [`GroupCoordinator`] and updates the subscriptions of the
    /// others. A revoked partition is released once its member has rejoined without listing it as owned.
    fn sync_members(&mut self, classic: &Classic) -> Result<()> {
        self.remove_departed(classic);
        let ids = self.ids();
        let assignor = assignor(classic.protocol()).unwrap_or_default();
        for (_, member) in classic.members() {
            let in_hand = owned_partitions(member, classic.protocol(), assignor, &ids);
            if let Some(adapted) = self.members.get_mut(&member.number) {
                adapted.topics.clone_from(&member.topics);
                adapted.assignor = assignor;
                adapted.in_use = in_hand;
                let (stays, given_up) = adapted.leaving.iter().partition(|place| adapted.in_use.contains(place));
                adapted.leaving = stays;
                adapted.membership.release(&Vec::<TopicIdPartition>::from_iter::<SortedSet<_>>(given_up));
                adapted.membership.subscribe_with_assignor(adapted.wanted(&ids), assignor)?;
            } else {
                let membership = self.groups.admit(&self.group, join_spec(member, assignor, &ids), JoinKind::First)?;
                self.members.insert(member.number, AdaptedMember::new(membership, member, assignor, in_hand));
            }
        }
        Ok(())
    }

    /// Fetches each member's newly assigned and revoked partitions from the [`GroupCoordinator`], and updates the
    /// adapter's record of what the member owns. Returns whether anything changed.
    fn poll_assignments(&mut self) -> Result<bool> {
        let mut is_news = false;
        for adapted in self.members.values_mut() {
            is_news |= adapted.poll_assignment()?;
        }
        Ok(is_news)
    }

    fn ids(&self) -> TopicIds {
        let topics = self.registry.context().meta.topics().into_iter();
        topics.map(|(name, entry)| (name.to_string(), (entry.id, entry.config.partitions))).collect()
    }
}

/// The ID and the number of partitions of each topic, by name.
type TopicIds = SortedMap<String, (TopicId, u32)>;

impl AdaptedMember {
    fn new(
        membership: Arc<LocalMember>,
        member: &Member,
        assignor: Assignor,
        in_use: SortedSet<TopicIdPartition>,
    ) -> Self {
        let (share, sent, leaving) = Default::default();
        Self { membership, assignor, topics: member.topics.clone(), share, sent, in_use, leaving }
    }

    fn poll_assignment(&mut self) -> Result<bool> {
        let heard = self.membership.sync()?;
        let is_news = !heard.assigned.is_empty() || !heard.revoke.is_empty();
        self.apply(heard);
        Ok(is_news)
    }

    fn apply(&mut self, heard: Heartbeat) {
        self.share.extend(heard.assigned);
        let mut given_up = Vec::new();
        for place in heard.revoke {
            self.share.remove(&place);
            if self.in_use.contains(&place) {
                self.leaving.insert(place);
            } else {
                given_up.push(place);
            }
        }
        self.membership.release(&given_up);
    }

    fn wanted(&self, ids: &TopicIds) -> SortedSet<TopicId> {
        wanted(&self.topics, ids)
    }
}

fn join_spec(member: &Member, assignor: Assignor, ids: &TopicIds) -> JoinSpec {
    // The classic state machine enforces the timeouts, and keeps a static member that is away.
    JoinSpec {
        instance: member.instance.clone(),
        topics: wanted(&member.topics, ids),
        poll_timeout: Duration::MAX,
        session_timeout: Duration::ZERO,
        rebalance_timeout: Duration::MAX,
        assignor,
        is_kafka_client: true,
    }
}

/// Returns the IDs of the subscribed `topics`, using the name-to-ID map `ids`. Topics that do not exist are skipped,
/// and looked up again when the topic registry changes.
fn wanted(topics: &SortedSet<String>, ids: &TopicIds) -> SortedSet<TopicId> {
    topics.iter().filter_map(|name| Some(ids.get(name)?.0)).collect()
}

/// Returns the partitions that a client keeps processing during a rebalance: none with an eager assignor.
fn owned_partitions(
    member: &Member,
    protocol: &str,
    assignor: Assignor,
    ids: &TopicIds,
) -> SortedSet<TopicIdPartition> {
    if assignor.is_eager() {
        return SortedSet::new();
    }
    by_id(Subscription::read(member.metadata(protocol)).unwrap_or_default().owned, ids)
}

/// Returns the partitions in an encoded assignment. A malformed assignment has none.
fn assigned_partitions(assignment: &[u8], ids: &TopicIds) -> SortedSet<TopicIdPartition> {
    by_id(places(read_assignment(assignment).map(|it| it.assigned_partitions).unwrap_or_default()), ids)
}

/// Resolves the partitions that a client has listed. Those that do not exist are left out, so that a client cannot make
/// the broker keep and persist any number of them.
fn by_id(places: Places, ids: &TopicIds) -> SortedSet<TopicIdPartition> {
    let mut found = SortedSet::new();
    for (topic, partitions) in places {
        let Some(&(id, count)) = ids.get(&topic) else { continue };
        let indexes = partitions.into_iter().filter_map(|index| u32::try_from(index).ok());
        found.extend(indexes.filter(|index| *index < count).map(|index| (id, index)));
    }
    found
}

/// Partitions as a client lists them. A copy of the topic name for each partition could take 8,000 times the size of the
/// request.
type Places = Vec<(String, Vec<i32>)>;

fn places(topics: Vec<OfTopic<'_>>) -> Places {
    topics.into_iter().map(|listed| (listed.topic.into_owned(), listed.partitions)).collect()
}

fn read_assignment(bytes: &[u8]) -> Result<ConsumerProtocolAssignment<'_>, WireError> {
    let mut reader = Reader::new(bytes);
    let version = reader.i16()?.clamp(0, PROTOCOL_VERSION_MAX);
    ConsumerProtocolAssignment::read_field(&mut reader, version)
}

/// The subscription metadata in a consumer's JoinGroup request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Subscription {
    pub(crate) topics: SortedSet<String>,
    pub(crate) owned: Places,
    pub(crate) rack: Option<String>,
}

impl Subscription {
    /// Decodes the subscription among a member's `protocols`: that of the first protocol which the broker implements,
    /// or else that of the first protocol. Returns `None` if it is malformed.
    pub(crate) fn of(protocols: &[(String, Vec<u8>)]) -> Option<Self> {
        let (_, metadata) = protocols.iter().find(|(name, _)| assignor(name).is_some()).or(protocols.first())?;
        Self::read(metadata).ok()
    }

    /// Decodes the metadata of a JoinGroup request with protocol type `consumer`.
    ///
    /// # Errors
    /// [`WireError`] if the metadata is malformed.
    pub(crate) fn read(metadata: &[u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(metadata);
        let version = reader.i16()?.clamp(0, PROTOCOL_VERSION_MAX);
        let subscription = ConsumerProtocolSubscription::read_field(&mut reader, version)?;
        let topics = subscription.topics.into_iter().map(|name| name.into_owned()).collect();
        let rack = subscription.rack_id.map(|rack| rack.into_owned());
        Ok(Self { topics, owned: places(subscription.owned_partitions), rack })
    }

    /// Returns the consumer protocol version at the start of a member's JoinGroup `metadata`, capped at the highest
    /// version that this broker supports.
    fn version(metadata: &[u8]) -> i16 {
        let version = metadata.first_chunk().map_or(0, |version| i16::from_be_bytes(*version));
        version.clamp(0, PROTOCOL_VERSION_MAX)
    }
}

/// Highest supported version of the subscription and assignment formats in JoinGroup and SyncGroup. Later versions only
/// append fields, so they can be read as this one.
const PROTOCOL_VERSION_MAX: i16 = 3;

/// Encodes a subscription to these topics as JoinGroup metadata.
pub(crate) fn encode_topics<'a>(names: impl Iterator<Item = &'a String>) -> Vec<u8> {
    let topics = names.map(|name| name.clone().into()).collect();
    let mut writer = Writer::new();
    writer.i16(0);
    ConsumerProtocolSubscription { topics, ..ConsumerProtocolSubscription::default() }.write_field(&mut writer, 0);
    writer.finish().to_vec()
}

/// Encodes an assignment in the format of the SyncGroup response.
pub(crate) fn encode_assignment(
    share: &SortedSet<TopicIdPartition>,
    names: &SortedMap<TopicId, String>,
    version: i16,
) -> Vec<u8> {
    let mut by_topic: SortedMap<&str, Vec<i32>> = SortedMap::new();
    for (topic, partition) in share {
        // Skip topics that have been deleted in the meantime.
        if let (Some(name), Ok(partition)) = (names.get(topic), i32::try_from(*partition)) {
            by_topic.entry(name).or_default().push(partition);
        }
    }
    let of_topic = |(name, partitions): (&str, Vec<i32>)| OfTopic {
        topic: name.to_owned().into(),
        partitions,
        ..OfTopic::default()
    };
    let assigned_partitions = by_topic.into_iter().map(of_topic).collect();
    let mut writer = Writer::new();
    writer.i16(version);
    ConsumerProtocolAssignment { assigned_partitions, ..ConsumerProtocolAssignment::default() }
        .write_field(&mut writer, version);
    writer.finish().to_vec()
}
