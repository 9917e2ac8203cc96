//! Basic types of a log: topic names and IDs, partitions, offsets, timestamps and leader epochs.

use std::fmt;
#[cfg(feature = "broker")]
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The name of a topic: 1 to 249 characters of `[A-Za-z0-9._-]`, neither `.` nor `..`.
///
/// These are Kafka's rules, so a valid name is also valid in Kafka. A name is validated once, on construction, and code
/// that takes a `TopicName` does not check it again.
///
/// ```
/// use headwater::TopicName;
/// assert_eq!(TopicName::new("orders.eu-1")?.as_str(), "orders.eu-1");
/// assert!(TopicName::new("orders/eu").is_err());
/// # Ok::<(), headwater::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName(std::sync::Arc<str>);

impl TopicName {
    /// The maximum length of a topic name, in bytes.
    pub const LEN_MAX: usize = 249;

    /// Parses a name.
    ///
    /// # Errors
    /// [`InvalidName`] says which rule the name violates.
    pub fn new(name: &str) -> Result<Self, InvalidName> {
        check_name("topic name", name)?;
        Ok(Self(name.into()))
    }

    /// Parses a topic name supplied by the application. Also rejects the names of [internal](Self::is_internal) topics.
    #[cfg(feature = "broker")]
    pub(crate) fn new_for_users(name: &str) -> Result<Self, InvalidName> {
        if is_internal(name) {
            let reason = match name.starts_with("__headwater") {
                true => "names that begin with `__headwater` are reserved for the broker's own topics",
                false => "it is reserved for one of the broker's own topics",
            };
            return Err(InvalidName { what: "topic name", name: name.chars().take(300).collect(), reason });
        }
        Self::new(name)
    }

    /// Returns the topic name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the name is reserved for an internal topic, such as the one for committed offsets.
    ///
    /// These are `__acls`, `__cluster`, `__consumer_offsets`, `__group_members`, `__pipelines`, `__producers`,
    /// `__queue_state`, `__quotas`, `__transaction_state`, `__users`, `__wal`, and all names that begin with
    /// `__queue_state.` or `__headwater`. Any other name may begin with `__`.
    pub fn is_internal(&self) -> bool {
        is_internal(&self.0)
    }

    /// Returns whether the topic has the state of one queue in a cluster.
    #[cfg(feature = "broker")]
    pub(crate) fn is_state_of_one_queue(&self) -> bool {
        self.as_str().starts_with("__queue_state.")
    }

    /// Returns whether only the code of queues can keep the topic up to date.
    #[cfg(feature = "broker")]
    pub(crate) fn belongs_to_queues(&self) -> bool {
        self.as_str().starts_with(QUEUE_TOPIC) || self.as_str().starts_with(JOB_STORE_TOPIC)
    }

    /// Returns whether the topic has users' records or copies of them, and not only the broker's state.
    #[cfg(feature = "broker")]
    pub(crate) fn holds_records(&self) -> bool {
        !self.is_internal() || self.as_str() == REDO_TOPIC || self.as_str().starts_with(JOB_STORE_TOPIC)
    }
}

/// The start of the name of a pipeline's group. Its offsets never expire, so a stopped sink keeps its hold on retention.
#[cfg(feature = "broker")]
pub(crate) const PIPELINE_GROUP_PREFIX: &str = "__pipeline.";
/// Name of the internal topic that stores committed offsets.
#[cfg(feature = "broker")]
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Name of the internal topic that stores group members. Older releases replicate it but never read it.
#[cfg(feature = "broker")]
pub(crate) const MEMBERS_TOPIC: &str = "__group_members";
/// The internal topic of the redo log of atomic batches. The first batch that needs it creates it.
#[cfg(feature = "broker")]
pub(crate) const REDO_TOPIC: &str = "__headwater_atomic";
/// Name of the internal topic (the changelog) that stores the work queues' acks and delivery counts. In a cluster each
/// queue has its own topic, `__queue_state.<queue>`, because queues can be open on different nodes.
#[cfg(feature = "broker")]
pub(crate) const QUEUE_TOPIC: &str = "__queue_state";
/// The internal topic with the copies of parked jobs. In a cluster, a dot and the queue's name follow.
#[cfg(feature = "broker")]
pub(crate) const JOB_STORE_TOPIC: &str = "__headwater_jobs"; // F-52

/// Returns whether `topic` is reserved for an internal topic. A new internal topic takes the prefix `__headwater`.
pub(crate) fn is_internal(topic: &str) -> bool {
    const NAMES: [&str; 11] = [
        "acls",
        "cluster",
        "consumer_offsets",
        "group_members",
        "pipelines",
        "producers",
        "queue_state",
        "quotas",
        "transaction_state",
        "users",
        "wal",
    ];
    let is_reserved =
        |name: &str| NAMES.contains(&name) || name.starts_with("queue_state.") || name.starts_with("headwater");
    topic.strip_prefix("__").is_some_and(is_reserved)
}

/// Validates the name of a group or queue. As in Kafka, it may have any characters.
#[cfg(feature = "broker")]
pub(crate) fn check_group_name(name: &str) -> Result<(), InvalidName> {
    let reason = match name.len() {
        0 => "it is empty",
        // The limit of a string in Kafka's protocol.
        32_768.. => "it is longer than 32,767 bytes",
        _ => return Ok(()),
    };
    Err(InvalidName { what: "group name", name: name.chars().take(300).collect(), reason })
}

/// Validates a name by the rules for topics. `what` is the kind of name, for the error message.
pub(crate) fn check_name(what: &'static str, name: &str) -> Result<(), InvalidName> {
    let refuse = |reason| Err(InvalidName { what, name: name.chars().take(300).collect(), reason });
    if name.is_empty() {
        return refuse("it is empty");
    }
    if name == "." || name == ".." {
        return refuse("`.` and `..` are not allowed as names");
    }
    if name.len() > TopicName::LEN_MAX {
        return refuse("it is longer than 249 bytes");
    }
    if !name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-')) {
        return refuse("only ASCII letters, digits, `.`, `_` and `-` are allowed");
    }
    Ok(())
}

/// An error for a name, such as that of a topic or group, that violates the naming rules.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} {name:?} is rejected: {reason}")]
pub struct InvalidName {
    /// The kind of name, such as "topic name".
    pub what: &'static str,
    /// The rejected name, truncated to 300 characters.
    pub name: String,
    /// The rule that the name violates.
    pub reason: &'static str,
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

#[cfg(feature = "json")]
impl serde::Serialize for TopicName {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

/// The unique ID of a topic. It is never reused, even by a later topic with the same name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub struct TopicId(pub u128);

impl TopicId {
    /// The mask of the low 32 bits of a topic ID. These bits are all zero if and only if the topic accepts atomic
    /// batches (all-or-nothing writes to several partitions). A cluster places such a topic in the Raft group that
    /// stores the metadata (format rule F-3).
    #[cfg(feature = "broker")]
    pub(crate) const SHARD_BITS: u128 = (1 << 32) - 1;

    /// Returns whether a cluster places all of the topic's partitions in shard 0, the Raft group that also stores the
    /// metadata. The answer is encoded in the topic ID, because a node's topic list may be stale or may no longer
    /// contain the topic.
    #[cfg(feature = "broker")]
    pub(crate) fn is_in_first_shard(self) -> bool {
        self.0 & Self::SHARD_BITS == 0
    }

    /// Bits 32 to 79 of the ID of an internal topic that a cluster places by its ID, like a user's topic (F-76). Other IDs
    /// are random there.
    #[cfg(feature = "broker")]
    const SPREAD_MARK: u128 = 0x4857_0000_0000 << 32;

    /// Returns the ID of such a topic. `hash` must not be 0.
    #[cfg(feature = "network")]
    pub(crate) fn spread(hash: u32, random: u64) -> Self {
        Self(u128::from(random) << 80 | Self::SPREAD_MARK | u128::from(hash))
    }

    /// Returns whether a cluster places this topic by its ID even if it is internal.
    #[cfg(feature = "broker")]
    pub(crate) fn is_spread(self) -> bool {
        self.0 & (((1 << 48) - 1) << 32) == Self::SPREAD_MARK
    }
}

impl fmt::Display for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The zero-based index of a partition within its topic.
pub type PartitionId = u32;

/// A partition, identified in a way that does not match a later topic of the same name.
#[cfg(feature = "broker")]
pub(crate) type TopicIdPartition = (TopicId, PartitionId);

/// A topic name and a partition index, displayed as `orders-3`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
pub struct TopicPartition {
    /// The topic.
    pub topic: TopicName,
    /// The partition's index within the topic.
    pub partition: PartitionId,
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

/// The position of a record in its partition's log. Offsets start at 0 and are never reused.
///
/// An offset is a plain integer, as in Kafka, so that applications can store it and do arithmetic on it.
pub type Offset = u64;

/// A time in milliseconds since 1970-01-01 UTC, as in Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(any(feature = "json", feature = "client"), derive(serde::Serialize, serde::Deserialize))]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// Converts the timestamp to a [`SystemTime`]. Returns `None` if the platform cannot represent it.
    pub fn to_system_time(self) -> Option<SystemTime> {
        let distance = Duration::from_millis(self.0.unsigned_abs());
        if self.0 >= 0 { UNIX_EPOCH.checked_add(distance) } else { UNIX_EPOCH.checked_sub(distance) }
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        let ms = |d: Duration| i64::try_from(d.as_millis()).unwrap_or(i64::MAX);
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Self(ms(after)),
            Err(before) => Self(-ms(before.duration())),
        }
    }
}

/// A number that increases when a partition's leader changes. It is always 0 on a standalone broker.
#[cfg(feature = "broker")]
pub type LeaderEpoch = i32;

/// Removes the ranges that end at or before `offset`, and returns the first offset from `offset` on in the others.
#[cfg(feature = "broker")]
#[cfg(feature = "broker")]
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
pub(crate) fn next_in(ranges: &mut &[Range<Offset>], offset: Offset) -> Option<Offset> {
    while ranges.first()?.end <= offset {
        *ranges = &ranges[1..];
    }
    Some(ranges[0].start.max(offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_name_error_states_the_violated_rule() {
        let long = "x".repeat(250);
        for (name, rule) in
            [("", "empty"), (".", "as names"), ("..", "as names"), ("a/b", "ASCII"), ("é", "ASCII"), (&long, "249")]
        {
            let rejection = TopicName::new(name).expect_err(name).to_string();
            assert!(rejection.contains(rule), "{name:?} was rejected with {rejection:?}");
        }
        assert!(TopicName::new(&"x".repeat(249)).is_ok());
    }

    #[test]
    fn timestamp_round_trips_through_system_time_around_1970() {
        for ms in [-86_400_000, -1, 0, 1, 1_700_000_000_123] {
            let time = Timestamp(ms).to_system_time().expect("within the platform's range");
            assert_eq!(Timestamp::from(time), Timestamp(ms));
        }
    }
}
