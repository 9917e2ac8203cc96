//! Clients of the classic protocol as members of a group that consumers of this process read for too.
//!
//! Kafka's clients share out among themselves: one leads. Here the server does, and each client is a
//! [`Membership`] like any consumer; so groups may have members of all kinds, and there is one truth of who owns what.
//! What lies between the two protocols is this:
//!
//! - A client hears what is its own only when all clients have joined anew. Whenever what it should have is not what it
//!   was told, they are to: [`Guests::have_news`].
//! - A client has given something up once it joins without it. Until then it may be working on it, and nobody else is
//!   granted it. Clients of eager protocols have nothing in hand when they join.
//! - Shares are not handed out while a consumer of this process is about to give something up that a client should
//!   get, for a few seconds: else the clients would have to join once more for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::Groups;
use crate::broker::group::active::Membership;
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::membership_record::{ClassicMember, StoredGuest};
use crate::broker::group::offsets::Note;
use crate::broker::group::remote::member_messages::Arrival;
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::topic::registry::Registry;
use crate::common::config::Assignor;
use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, TopicId};

use super::classic::{Classic, Member};
use crate::kafka::protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicPartition as OfTopic,
};
use crate::kafka::protocol::wire::{Field, Reader, WireError, Writer};

/// The clients in one group.
#[derive(Debug)]
pub(crate) struct Guests {
    groups: Arc<Groups>,
    registry: Arc<Registry>,
    group: String,
    /// The classic generation that is being shared out, or was last.
    generation: i32,
    /// Until when this generation's shares wait for consumers of this process.
    patient_until: Duration,
    /// The group's version and the registry's, when somebody last listened.
    seen: Option<(u64, u64)>,
    /// By the numbers that the classic protocol knows them by.
    guests: BTreeMap<u64, Guest>,
}

#[derive(Debug)]
struct Guest {
    membership: Arc<Membership>,
    assignor: Assignor,
    topics: BTreeSet<String>,
    /// What is its own and stays so.
    share: BTreeSet<TopicIdPartition>,
    /// What the client was last told.
    told: BTreeSet<TopicIdPartition>,
    /// What the client may be working on.
    in_hand: BTreeSet<TopicIdPartition>,
    /// What is to be another's once the client has joined without it.
    leaving: BTreeSet<TopicIdPartition>,
}

/// How long shares wait for consumers of this process. Clients wait at least ten seconds for an answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// The assignor that a classic protocol's name stands for; `None` for those that the server does not know.
pub(crate) fn assignor(protocol: &str) -> Option<Assignor> {
    Some(match protocol {
        "range" => Assignor::Range,
        // The second name is kafkajs'.
        "roundrobin" | "RoundRobinAssigner" => Assignor::RoundRobin,
        "sticky" => Assignor::Sticky,
        "cooperative-sticky" => Assignor::CooperativeSticky,
        _ => return None,
    })
}

impl Guests {
    /// No clients yet.
    pub(crate) fn new(groups: Arc<Groups>, registry: Arc<Registry>, group: &str) -> Self {
        Self {
            groups,
            registry,
            group: group.into(),
            generation: -1,
            patient_until: Duration::ZERO,
            seen: None,
            guests: BTreeMap::new(),
        }
    }

    /// Links the members of a restored group to their restored `owners`, which it takes out of the map. Returns the
    /// members whose leases have run out.
    pub(crate) fn restore(
        &mut self,
        classic: &Classic,
        stored: &BTreeMap<String, ClassicMember>,
        owners: &mut BTreeMap<MemberId, Arc<Membership>>,
    ) -> Vec<String> {
        let mut evicted = Vec::new();
        for (id, member) in classic.members() {
            let Some(StoredGuest { owner, assigned, in_use }) = stored[id].guest.clone() else { continue };
            let resumed = owners.remove(&owner).and_then(|membership| Some((membership.resume().ok()?, membership)));
            let Some((heard, membership)) = resumed else {
                evicted.push(id.to_owned());
                continue;
            };
            let mut guest = Guest {
                membership,
                assignor: assignor(classic.protocol()).unwrap_or_default(),
                topics: member.topics.clone(),
                share: BTreeSet::new(),
                told: assigned,
                in_hand: in_use,
                leaving: BTreeSet::new(),
            };
            guest.apply(heard);
            self.guests.insert(member.number, guest);
        }
        evicted
    }

    /// Returns what is stored about a member, if it has been part of an assignment.
    pub(crate) fn snapshot(&self, member: &Member) -> Option<StoredGuest> {
        let Guest { membership, told, in_hand, .. } = self.guests.get(&member.number)?;
        Some(StoredGuest { owner: membership.id(), assigned: told.clone(), in_use: in_hand.clone() })
    }

    /// Shares out among the clients of a new generation, each by its name; `None` as long as that had better wait.
    ///
    /// # Errors
    /// Why they cannot be members: a queue has the group, or the committed offsets cannot be read.
    pub(crate) fn share_out(&mut self, now: Duration, classic: &Classic) -> Result<Option<BTreeMap<String, Vec<u8>>>> {
        if self.generation != classic.generation() {
            self.seat(classic)?;
            self.generation = classic.generation();
            self.patient_until = now.saturating_add(PATIENCE);
        }
        while self.listen()? {}
        let waits = |guest: &Guest| guest.membership.waits_for_hosts();
        if now < self.patient_until && self.guests.values().any(waits) {
            return Ok(None);
        }
        let names: BTreeMap<TopicId, String> =
            self.registry.names_with_ids().into_iter().map(|(name, id)| (id, name.to_string())).collect();
        let mut shares = BTreeMap::new();
        for (id, member) in classic.members() {
            let Some(guest) = self.guests.get_mut(&member.number) else { continue };
            guest.told.clone_from(&guest.share);
            guest.in_hand.extend(&guest.share);
            let version = Subscription::version(member.metadata(classic.protocol()));
            shares.insert(id.to_owned(), encode_share(&guest.share, &names, version));
        }
        Ok(Some(shares))
    }

    /// Whether the clients are to join anew, since one of them should have something else than it was told.
    ///
    /// # Errors
    /// As [`share_out`](Self::share_out).
    pub(crate) fn have_news(&mut self, classic: &Classic) -> Result<bool> {
        if classic.members().len() < self.guests.len() {
            self.keep(classic);
        }
        let Some(guest) = self.guests.values().next() else { return Ok(false) };
        let seen = (guest.membership.version(), self.registry.version());
        if self.seen == Some(seen) {
            return Ok(false);
        }
        if self.seen.is_none_or(|(_, topics)| topics != seen.1) {
            let ids = self.ids();
            for guest in self.guests.values() {
                guest.membership.wish(guest.wanted(&ids), guest.assignor)?;
            }
        }
        while self.listen()? {}
        self.seen = Some(seen);
        Ok(self.guests.values().any(|guest| guest.share != guest.told))
    }

    /// Has consumers of this process evicted that are late, though no other polls.
    pub(crate) fn tick(&self) {
        self.guests.values().take(1).for_each(|guest| guest.membership.tick());
    }

    /// Notes what a client commits. Which were noted, and what is to be synced.
    ///
    /// # Errors
    /// As an append.
    pub(crate) fn note(&self, classic: &Classic, member: &str, notes: &[Note<'_>]) -> Result<(Offset, Vec<bool>)> {
        let number = classic.members().find(|(id, _)| *id == member).map(|(_, member)| member.number);
        match number.and_then(|number| self.guests.get(&number)) {
            Some(guest) => guest.membership.note(notes),
            // Nothing is its own yet.
            None => Ok((0, vec![false; notes.len()])),
        }
    }

    /// Has those leave that the classic protocol has taken out.
    fn keep(&mut self, classic: &Classic) {
        let there: BTreeSet<u64> = classic.members().map(|(_, member)| member.number).collect();
        self.guests.retain(|number, _| there.contains(number));
    }

    /// Makes those who have joined members of the group, and gives up what they have joined without.
    fn seat(&mut self, classic: &Classic) -> Result<()> {
        self.keep(classic);
        let ids = self.ids();
        let assignor = assignor(classic.protocol()).unwrap_or_default();
        for (_, member) in classic.members() {
            let in_hand = in_hand(member, classic.protocol(), assignor, &ids);
            if let Some(guest) = self.guests.get_mut(&member.number) {
                guest.topics.clone_from(&member.topics);
                guest.assignor = assignor;
                guest.in_hand = in_hand;
                let (stays, given_up) = guest.leaving.iter().partition(|place| guest.in_hand.contains(place));
                guest.leaving = stays;
                guest.membership.release(&Vec::<TopicIdPartition>::from_iter::<BTreeSet<_>>(given_up));
                guest.membership.wish(guest.wanted(&ids), assignor)?;
            } else {
                let guest = self.invite(member, assignor, in_hand, &ids)?;
                self.guests.insert(member.number, guest);
            }
        }
        Ok(())
    }

    fn invite(
        &self,
        member: &Member,
        assignor: Assignor,
        in_hand: BTreeSet<TopicIdPartition>,
        ids: &BTreeMap<String, TopicId>,
    ) -> Result<Guest> {
        // The classic protocol sees to it that nobody is late.
        let never = Duration::MAX;
        let spec = JoinSpec {
            instance: None,
            topics: wanted(&member.topics, ids),
            poll_timeout: never,
            session_timeout: never,
            rebalance_timeout: never,
            assignor,
            is_guest: true,
        };
        Ok(Guest {
            membership: self.groups.admit(&self.group, spec, Arrival::First)?,
            assignor,
            topics: member.topics.clone(),
            share: BTreeSet::new(),
            told: BTreeSet::new(),
            in_hand,
            leaving: BTreeSet::new(),
        })
    }

    /// Hears what the group has for the clients. Whether there was anything.
    fn listen(&mut self) -> Result<bool> {
        let mut is_news = false;
        for guest in self.guests.values_mut() {
            is_news |= guest.listen()?;
        }
        Ok(is_news)
    }

    fn ids(&self) -> BTreeMap<String, TopicId> {
        self.registry.names_with_ids().into_iter().map(|(name, id)| (name.to_string(), id)).collect()
    }
}

impl Guest {
    fn listen(&mut self) -> Result<bool> {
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
            if self.in_hand.contains(&place) {
                self.leaving.insert(place);
            } else {
                given_up.push(place);
            }
        }
        self.membership.release(&given_up);
    }

    fn wanted(&self, ids: &BTreeMap<String, TopicId>) -> BTreeSet<TopicId> {
        wanted(&self.topics, ids)
    }
}

/// Topics that there are not yet are looked up again when there are others.
fn wanted(topics: &BTreeSet<String>, ids: &BTreeMap<String, TopicId>) -> BTreeSet<TopicId> {
    topics.iter().filter_map(|name| ids.get(name).copied()).collect()
}

/// What a client goes on working on while it joins.
fn in_hand(
    member: &Member,
    protocol: &str,
    assignor: Assignor,
    ids: &BTreeMap<String, TopicId>,
) -> BTreeSet<TopicIdPartition> {
    if assignor.is_eager() {
        return BTreeSet::new();
    }
    let subscription = Subscription::read(member.metadata(protocol)).unwrap_or_default();
    let owned = subscription.owned.into_iter();
    owned.filter_map(|(topic, partition)| Some((*ids.get(&topic)?, partition))).collect()
}

/// What a consumer says when it joins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Subscription {
    pub(crate) topics: BTreeSet<String>,
    pub(crate) owned: Vec<(String, PartitionId)>,
}

impl Subscription {
    /// Reads the metadata of a JoinGroup of type `consumer`.
    ///
    /// # Errors
    /// [`WireError`] if it is none.
    pub(crate) fn read(metadata: &[u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(metadata);
        let version = reader.i16()?.clamp(0, PROTOCOL_VERSION_MAX);
        let subscription = ConsumerProtocolSubscription::read_field(&mut reader, version)?;
        let topics = subscription.topics.into_iter().map(|name| name.into_owned()).collect();
        let of_topic = |owned: OfTopic<'_>| {
            let places: Vec<_> =
                owned.partitions.iter().filter_map(|partition| u32::try_from(*partition).ok()).collect();
            let topic = owned.topic.into_owned();
            places.into_iter().map(move |partition| (topic.clone(), partition))
        };
        Ok(Self { topics, owned: subscription.owned_partitions.into_iter().flat_map(of_topic).collect() })
    }

    /// The version that the client speaks.
    fn version(metadata: &[u8]) -> i16 {
        let version = metadata.first_chunk().map_or(0, |version| i16::from_be_bytes(*version));
        version.clamp(0, PROTOCOL_VERSION_MAX)
    }
}

/// A later version has more fields behind those of this one.
const PROTOCOL_VERSION_MAX: i16 = 3;

/// What a consumer would say that subscribes to these topics.
pub(crate) fn encode_topics<'a>(names: impl Iterator<Item = &'a String>) -> Vec<u8> {
    let topics = names.map(|name| name.clone().into()).collect();
    let mut writer = Writer::new();
    writer.i16(0);
    ConsumerProtocolSubscription { topics, ..ConsumerProtocolSubscription::default() }.write_field(&mut writer, 0);
    writer.finish().to_vec()
}

/// A share, as a consumer reads it.
pub(crate) fn encode_share(
    share: &BTreeSet<TopicIdPartition>,
    names: &BTreeMap<TopicId, String>,
    version: i16,
) -> Vec<u8> {
    let mut by_topic: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for (topic, partition) in share {
        // What was deleted meanwhile is nobody's.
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
