//! The persisted state of one consumer group, and its encoding as incremental updates (format rules F-35 and F-44).
//!
//! The state has two halves that are written separately, because two locks guard them. [`Ownership`] is the authority
//! on which member owns each partition. [`Clients`] holds the extra state of Kafka's two group protocols. After a crash
//! the first half may be newer than the second, and restoring a group allows for that.

use std::time::Duration;

use crate::broker::group::member::{JoinSpec, MemberId, MemberSnapshot};
use crate::common::byte_reader::ByteReader;
use crate::common::config::Assignor;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition};

/// Everything that is persisted about one group's members: partition ownership and Kafka protocol state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct StoredGroup {
    pub(crate) ownership: Ownership,
    pub(crate) clients: Clients,
}

/// The stored generation and partition ownership of a group. Includes only members that can reconnect to a later
/// coordinator: Kafka clients, and Headwater consumers in a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Ownership {
    pub(crate) generation: u32,
    pub(crate) members: SortedMap<MemberId, Owner>,
}

/// A persisted group member: a Kafka client, or a Headwater `Consumer` in a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    /// The session ID of a Headwater consumer, or `None` for a Kafka client.
    pub(crate) session_id: Option<u64>,
    pub(crate) member: MemberSnapshot,
}

/// The protocol state of a group's Kafka clients, by member id.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Clients {
    pub(crate) classic: ClassicGroup,
    pub(crate) classic_members: SortedMap<String, ClassicMember>,
    pub(crate) consumer_members: SortedMap<String, ConsumerMember>,
}

/// The group-wide state of Kafka's classic (JoinGroup and SyncGroup) protocol.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ClassicGroup {
    pub(crate) generation: i32,
    /// False while a rebalance is in progress.
    pub(crate) is_stable: bool,
    pub(crate) protocol_type: String,
    /// The selected protocol. Without classic members it is [`CONSUMER_GROUP`] in a KIP-848 group.
    pub(crate) protocol: String,
    /// The ID of the member that computes the partition assignments, or `None` if the broker does.
    pub(crate) leader: Option<String>,
}

/// The persisted state of a Kafka client that uses the classic (JoinGroup and SyncGroup) group protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ClassicMember {
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
    pub(crate) protocols: Vec<(String, Vec<u8>)>,
    pub(crate) topics: SortedSet<String>,
    pub(crate) assignment: Vec<u8>,
    /// The client's member ID and partitions in the broker's own group state machine. Set once the client has been in a
    /// generation, unless the group is reserved for its clients.
    pub(crate) adapted: Option<StoredAdaptedMember>,
}

/// The extra state of a classic-protocol client whose partitions the broker tracks. It refers to the client's
/// [`Owner`] entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StoredAdaptedMember {
    pub(crate) owner: MemberId,
    /// The partitions of the member's last assignment.
    pub(crate) assigned: SortedSet<TopicIdPartition>,
    /// The partitions that the client may still be processing.
    pub(crate) in_use: SortedSet<TopicIdPartition>,
}

/// The persisted state of a Kafka client that uses the consumer group protocol (KIP-848).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ConsumerMember {
    pub(crate) owner: MemberId,
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) subscription: ConsumerSubscription,
    /// The member epoch, or -2 for a static member that has left and may return.
    pub(crate) epoch: i32,
    pub(crate) previous_epoch: i32,
    /// The partitions that the client may still be processing.
    pub(crate) in_use: SortedSet<TopicIdPartition>,
}

/// What a KIP-848 client has subscribed to, and its preferences.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ConsumerSubscription {
    pub(crate) topics: SortedSet<String>,
    /// The regular expression for the names of further topics. Never empty.
    pub(crate) pattern: Option<String>,
    pub(crate) rack: Option<String>,
    /// The name of the assignor that the client has asked for.
    pub(crate) assignor: Option<String>,
}

/// The protocol name that marks a group without classic members as a KIP-848 group (F-44).
#[cfg(feature = "listener")]
pub(crate) const CONSUMER_GROUP: &str = "/consumer";

// The prefixes of the entries in a KIP-848 member's topic list that hold its other settings (F-44). No topic name has
// a slash, so a node that does not know these entries can still read the member.
const ASSIGNOR_PREFIX: &str = "/assignor/";
const PATTERN_PREFIX: &str = "/pattern/";
const RACK_PREFIX: &str = "/rack/";

// The operations of an update (F-35).
const RESET: u8 = 0;
const GENERATION: u8 = 1;
const OWNER: u8 = 2;
const CLASSIC_GROUP: u8 = 3;
const CLASSIC_MEMBER: u8 = 4;
const CONSUMER_MEMBER: u8 = 5;

impl StoredGroup {
    /// Returns whether any member is stored.
    pub(crate) fn has_members(&self) -> bool {
        !self.ownership.members.is_empty() || self.clients.has_members()
    }

    /// Encodes the group's complete state as one changelog update. Applying the update replaces whatever was stored for
    /// the group before.
    pub(crate) fn full_update(&self) -> Vec<u8> {
        let empty = Self::default();
        [vec![RESET], empty.ownership.update_to(&self.ownership), empty.clients.update_to(&self.clients)].concat()
    }

    /// Applies an encoded update from the membership changelog to this group's state. Returns `None` if the update is
    /// malformed.
    pub(crate) fn apply(&mut self, update: &[u8]) -> Option<()> {
        let input = &mut ByteReader::new(update);
        while !input.is_empty() {
            match u8::decode(input)? {
                RESET => *self = Self::default(),
                GENERATION => self.ownership.generation = Field::decode(input)?,
                OWNER => apply_entry(&mut self.ownership.members, input)?,
                CLASSIC_GROUP => self.clients.classic = Field::decode(input)?,
                CLASSIC_MEMBER => apply_entry(&mut self.clients.classic_members, input)?,
                CONSUMER_MEMBER => apply_entry(&mut self.clients.consumer_members, input)?,
                _ => return None,
            }
        }
        Some(())
    }
}

impl Ownership {
    /// Encodes a changelog update that turns this partition ownership into `new`. The update is empty if they are
    /// equal.
    pub(crate) fn update_to(&self, new: &Self) -> Vec<u8> {
        let mut update = Vec::new();
        diff_value(GENERATION, &self.generation, &new.generation, &mut update);
        diff_entries(OWNER, &self.members, &new.members, &mut update);
        update
    }
}

impl Clients {
    /// Returns whether any Kafka client is stored.
    pub(crate) fn has_members(&self) -> bool {
        !self.classic_members.is_empty() || !self.consumer_members.is_empty()
    }

    /// Returns whether the group has KIP-848 members, or had them when its last Kafka client left.
    #[cfg(feature = "listener")]
    pub(crate) fn is_consumer_group(&self) -> bool {
        !self.consumer_members.is_empty()
            || (self.classic_members.is_empty() && self.classic.protocol == CONSUMER_GROUP)
    }

    /// Encodes a changelog update that turns this Kafka client state into `new`. The update is empty if they are equal.
    pub(crate) fn update_to(&self, new: &Self) -> Vec<u8> {
        let mut update = Vec::new();
        diff_value(CLASSIC_GROUP, &self.classic, &new.classic, &mut update);
        diff_entries(CLASSIC_MEMBER, &self.classic_members, &new.classic_members, &mut update);
        diff_entries(CONSUMER_MEMBER, &self.consumer_members, &new.consumer_members, &mut update);
        update
    }
}

fn diff_value<T: Field + PartialEq>(operation: u8, old: &T, new: &T, update: &mut Vec<u8>) {
    if old != new {
        update.push(operation);
        new.encode(update);
    }
}

fn diff_entries<K: Field + Ord, V: Field + PartialEq>(
    operation: u8,
    old: &SortedMap<K, V>,
    new: &SortedMap<K, V>,
    update: &mut Vec<u8>,
) {
    let removed = old.keys().filter(|key| !new.contains_key(key)).map(|key| (key, None));
    let changed = new.iter().filter(|(key, value)| old.get(key) != Some(value)).map(|(key, value)| (key, Some(value)));
    for (key, value) in removed.chain(changed) {
        update.push(operation);
        key.encode(update);
        encode_option(value, update);
    }
}

fn apply_entry<K: Field + Ord, V: Field>(entries: &mut SortedMap<K, V>, input: &mut ByteReader<'_>) -> Option<()> {
    match Field::decode(input)? {
        (key, Some(value)) => entries.insert(key, value),
        (key, None) => entries.remove(&key),
    };
    Some(())
}

/// A value with a binary encoding. Decoding consumes the front of the input, and returns `None` if that is malformed.
trait Field: Sized {
    fn encode(&self, output: &mut Vec<u8>);
    fn decode(input: &mut ByteReader<'_>) -> Option<Self>;
}

macro_rules! integer_fields {
    ($($integer:ty),*) => {$(
        impl Field for $integer {
            fn encode(&self, output: &mut Vec<u8>) {
                output.extend_from_slice(&self.to_le_bytes());
            }

            fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
                input.array().map(Self::from_le_bytes)
            }
        }
    )*};
}

integer_fields!(u8, i32, u32, u64, u128);

/// Implements the binary `Field` encoding for each given struct, as its listed fields in order.
macro_rules! struct_fields {
    ($($name:ident { $($field:tt),* })*) => {$(
        impl Field for $name {
            fn encode(&self, output: &mut Vec<u8>) {
                $(self.$field.encode(output);)*
            }

            #[allow(clippy::init_numbered_fields, reason = "one macro serves named and numbered fields")]
            fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
                Some(Self { $($field: Field::decode(input)?),* })
            }
        }
    )*};
}

struct_fields! {
    TopicId { 0 }
    MemberId { 0 }
    JoinSpec { instance, topics, poll_timeout, session_timeout, rebalance_timeout, assignor, is_kafka_client }
    MemberSnapshot { spec, is_away, generation, target, owned, revoking }
    Owner { session_id, member }
    ClassicGroup { generation, is_stable, protocol_type, protocol, leader }
    ClassicMember {
        instance, client_id, client_host, session_timeout, rebalance_timeout, protocols, topics, assignment, adapted
    }
    StoredAdaptedMember { owner, assigned, in_use }
    ConsumerMember { owner, instance, client_id, client_host, subscription, epoch, previous_epoch, in_use }
}

impl Field for ConsumerSubscription {
    fn encode(&self, output: &mut Vec<u8>) {
        let settings = [(ASSIGNOR_PREFIX, &self.assignor), (PATTERN_PREFIX, &self.pattern), (RACK_PREFIX, &self.rack)];
        let settings = settings.into_iter().filter_map(|(prefix, value)| Some(format!("{prefix}{}", value.as_ref()?)));
        let topics = self.topics.iter().filter(|name| !name.starts_with('/')).cloned();
        settings.chain(topics).collect::<SortedSet<_>>().encode(output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        let (settings, topics): (SortedSet<String>, _) =
            Vec::<String>::decode(input)?.into_iter().partition(|name| name.starts_with('/'));
        let setting = |prefix| settings.iter().find_map(|entry| entry.strip_prefix(prefix)).map(str::to_owned);
        let (assignor, pattern, rack) = (setting(ASSIGNOR_PREFIX), setting(PATTERN_PREFIX), setting(RACK_PREFIX));
        Some(Self { topics, pattern, rack, assignor })
    }
}

impl Field for bool {
    fn encode(&self, output: &mut Vec<u8>) {
        output.push(u8::from(*self));
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        u8::decode(input).filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }
}

impl Field for Duration {
    fn encode(&self, output: &mut Vec<u8>) {
        u64::try_from(self.as_millis()).unwrap_or(u64::MAX).encode(output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        u64::decode(input).map(|ms| if ms == u64::MAX { Self::MAX } else { Self::from_millis(ms) })
    }
}

impl Field for Assignor {
    fn encode(&self, output: &mut Vec<u8>) {
        output.push(match self {
            Self::Range => 0,
            Self::RoundRobin => 1,
            Self::Sticky => 2,
            Self::CooperativeSticky => 3,
        });
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        let assignors = [Self::Range, Self::RoundRobin, Self::Sticky, Self::CooperativeSticky];
        assignors.get(usize::from(u8::decode(input)?)).copied()
    }
}

impl Field for String {
    fn encode(&self, output: &mut Vec<u8>) {
        encode_list(self.as_bytes().iter(), output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        Self::from_utf8(Field::decode(input)?).ok()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn encode(&self, output: &mut Vec<u8>) {
        self.0.encode(output);
        self.1.encode(output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        Some((A::decode(input)?, B::decode(input)?))
    }
}

impl<T: Field> Field for Option<T> {
    fn encode(&self, output: &mut Vec<u8>) {
        encode_option(self.as_ref(), output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        if bool::decode(input)? { T::decode(input).map(Some) } else { Some(None) }
    }
}

impl<T: Field> Field for Vec<T> {
    fn encode(&self, output: &mut Vec<u8>) {
        encode_list(self.iter(), output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        (0..u32::decode(input)?).map(|_| T::decode(input)).collect()
    }
}

impl<T: Field + Ord> Field for SortedSet<T> {
    fn encode(&self, output: &mut Vec<u8>) {
        encode_list(self.iter(), output);
    }

    fn decode(input: &mut ByteReader<'_>) -> Option<Self> {
        Vec::decode(input).map(Self::from_iter)
    }
}

fn encode_option(value: Option<&impl Field>, output: &mut Vec<u8>) {
    value.is_some().encode(output);
    value.into_iter().for_each(|value| value.encode(output));
}

fn encode_list<'a, T: Field + 'a>(items: impl ExactSizeIterator<Item = &'a T>, output: &mut Vec<u8>) {
    u32::try_from(items.len()).expect("a request is shorter than 4 GiB").encode(output);
    items.for_each(|item| item.encode(output));
}
