//! What can go wrong, in words for people: what, where, and the way out.
//!
//! One [`Error`] for the whole crate, cheap to clone, so that everybody who waited for one write hears the same.
//! This module knows no upper type; upper layers convert into it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::common::types::{InvalidName, Offset, PartitionId, Timestamp, TopicPartition};

/// The crate's result.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why something was refused or failed.
///
/// Match on the variant where the program can act, on the predicates ([`is_full`](Self::is_full),
/// [`is_retriable`](Self::is_retriable), …) where it only sorts; the text is for people.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A name breaks the grammar.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// A setting is outside its limits.
    #[error("{setting} = {value} is refused: {limit}")]
    InvalidConfig {
        /// The setting, by Kafka's name where Kafka has one.
        setting: &'static str,
        /// The value as given.
        value: String,
        /// What is allowed.
        limit: String,
    },
    /// A record or batch is larger than the topic takes.
    #[error(
        "a record of {size} bytes is larger than {topic} takes: max.message.bytes is {limit}; split it, or raise the limit with `Topic::alter`"
    )]
    RecordTooLarge {
        /// The topic.
        topic: String,
        /// Encoded size in bytes.
        size: usize,
        /// The topic's limit in bytes.
        limit: usize,
    },
    /// A batch was given with nothing in it, or a record with more than the format can say.
    #[error("{what}")]
    InvalidRecord {
        /// What is wrong with it.
        what: String,
    },
    /// A record's timestamp is too far from the broker's clock.
    #[error(
        "timestamp {} is outside the range {}..={} that {topic} accepts now; send milliseconds since 1970, or change message.timestamp.before.max.ms or message.timestamp.after.max.ms",
        timestamp.0, earliest.0, latest.0
    )]
    InvalidTimestamp {
        /// The topic.
        topic: String,
        /// The record's timestamp.
        timestamp: Timestamp,
        /// The earliest timestamp that the topic accepted at that moment.
        earliest: Timestamp,
        /// The latest timestamp that the topic accepted at that moment.
        latest: Timestamp,
    },
    /// There is no such topic.
    #[error("there is no topic {topic:?} here; `open_or_create` would make it")]
    UnknownTopic {
        /// The name asked for.
        topic: String,
    },
    /// The topic is there already.
    #[error("topic {topic:?} exists already; `open` or `open_or_create` takes it as it is")]
    TopicExists {
        /// The name asked for.
        topic: String,
    },
    /// The topic has no such partition.
    #[error("topic {topic} has partitions 0 to {last}, not {partition}", last = partitions.saturating_sub(1))]
    UnknownPartition {
        /// The topic.
        topic: String,
        /// The partition asked for.
        partition: PartitionId,
        /// How many there are.
        partitions: u32,
    },
    /// The consumer does not read that partition.
    #[error("this consumer does not read {partition}; `positions` says what it reads")]
    NotAssigned {
        /// The partition asked for.
        partition: TopicPartition,
    },
    /// Another broker holds the directory.
    #[error("{} is in use by another broker{}; one directory has one broker: close that one first", path.display(), holder_words(*holder))]
    Locked {
        /// The directory.
        path: PathBuf,
        /// The process that holds it, where it could be read.
        holder: Option<u32>,
    },
    /// The directory is not a broker's.
    #[error("{} is not a data directory of headwater ({reason}); nothing in it was touched", path.display())]
    NotADataDirectory {
        /// The directory.
        path: PathBuf,
        /// What gave it away.
        reason: String,
    },
    /// The directory is that of a cluster's member, and was to be opened without its cluster.
    #[error(
        "{} belongs to a node of a cluster, and what is written there alone the others would not have: open it with `Broker::builder().cluster(..)`, as `headwater serve --node --cluster` does, or ask a node that runs; its files can be read without a broker (`headwater dump`, `headwater verify`)",
        path.display()
    )]
    MemberDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// A file was written by a version this one does not know; it was not read.
    #[error("{} has format version {found}, this release reads up to {supported}; open it with a newer release", path.display())]
    UnsupportedVersion {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// The newest version known here.
        supported: u32,
    },
    /// Bytes that were known to be written are not what was written.
    #[error("{0}")]
    Damaged(Arc<Damage>),
    /// A read of a format that this build cannot decode, such as a compressed batch.
    #[error("{what}")]
    Unsupported {
        /// What it met and what would help.
        what: String,
    },
    /// The disk is full, the broker's floor of free space is reached, or its disk budget is spent and no topic lets go of
    /// more.
    #[error("no space left for {}{}; what is there stays readable and sending works again once space is freed", path.display(), shortage_words(*free, *needed, *min_free, *budget))]
    StorageFull {
        /// The file that should have grown.
        path: PathBuf,
        /// Free bytes on the file system, or in the budget, when it was asked.
        free: u64,
        /// Bytes that were to be allocated; 0 where only the system knows.
        needed: u64,
        /// The configured floor.
        min_free: u64,
        /// The broker's disk budget, where that is what is spent.
        budget: Option<u64>,
    },
    /// An operation on a file failed.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: Arc<io::Error>,
    },
    /// A write or sync of this partition failed earlier; what the disk holds is not known, so nothing more is taken.
    #[error(
        "{partition} takes no more records since a write to its disk failed ({source}); what was acked at Synced up to offset {durable_end} is safe and readable; close and open the broker to have the rest verified"
    )]
    Fenced {
        /// The partition.
        partition: TopicPartition,
        /// End of what is known to be on the disk (exclusive).
        durable_end: Offset,
        /// The first failure.
        source: Arc<io::Error>,
    },
    /// The offset is not in the log.
    #[error("offset {offset} of {partition} is not in the log, which holds {first} to {end} (exclusive)")]
    OffsetOutOfRange {
        /// The partition.
        partition: TopicPartition,
        /// The offset asked for.
        offset: Offset,
        /// The first offset there is.
        first: Offset,
        /// The offset after the last (exclusive).
        end: Offset,
    },
    /// The group is a queue's, or has members that a queue cannot read beside.
    #[error(
        "group {group:?} is read for already; a queue and consumers, or two queues, cannot share it: close the one first, or choose another name"
    )]
    GroupInUse {
        /// The group.
        group: String,
    },
    /// One node of a cluster looks after it, and this is another.
    #[error(
        "another node of the cluster looks after {what}: ask there (`cluster().status()` says who leads shard 0), or again when this one has taken over"
    )]
    NotCoordinator {
        /// What was asked for.
        what: String,
    },
    /// A consumer without a group has nowhere to commit to.
    #[error(
        "this consumer has no group to commit for; make it with `broker.consumer(group, start)`, or keep its positions yourself"
    )]
    NoGroup,
    /// A memory topic or queue has no room, and its policy or the deadline says not to wait.
    #[error(
        "the ring of {topic} is full, and its oldest value is still to be read: reading on, or a larger capacity, lets senders go on"
    )]
    TopicFull {
        /// The topic or queue.
        topic: String,
    },
    /// A memory topic or queue was closed.
    #[error("the ring of {topic} is closed and takes no more values")]
    TopicClosed {
        /// The topic or queue.
        topic: String,
    },
    /// A memory topic or queue that was made for a single producer has one.
    #[error(
        "{topic} was made for a single producer, which is alive; drop that first, or create it without `single_producer`"
    )]
    ProducerInUse {
        /// The topic or queue.
        topic: String,
    },
    /// A memory topic of that name is there, with another type.
    #[error("{topic} is a {is}, not a {asked}; open it as it was created, or choose another name")]
    WrongType {
        /// The topic.
        topic: String,
        /// What it is, with its type of value.
        is: String,
        /// What it was asked for as.
        asked: String,
    },
    /// A reader of a memory topic missed values; the next one is there.
    #[error("{missed} values were dropped before this group read them")]
    Lagged {
        /// How many, exactly.
        missed: u64,
    },
    /// The topic was deleted.
    #[error("topic {topic} was deleted; its records are gone, and a topic made anew under that name is another one")]
    TopicDeleted {
        /// The topic.
        topic: String,
    },
    /// The broker has as many topics as it may have.
    #[error(
        "the broker may have {limit} topics and has them, so {topic:?} was not made; delete one, or raise the limit"
    )]
    TooManyTopics {
        /// The topic that was to be made.
        topic: String,
        /// How many topics there may be.
        limit: usize,
    },
    /// No consumer has committed for that group, and none reads for it.
    #[error("there is no group {group:?}: nobody reads for it, and nothing is committed")]
    UnknownGroup {
        /// The group.
        group: String,
    },
    /// What was asked for is possible only while nobody reads for the group.
    #[error("group {group:?} has {members} live members; close them first")]
    GroupNotEmpty {
        /// The group.
        group: String,
        /// How many read for it.
        members: usize,
    },
    /// The consumer wants the group to be run otherwise than its members do.
    #[error("group {group:?} cannot be joined like that: {reason}")]
    InconsistentGroup {
        /// The group.
        group: String,
        /// What differs, and what would fit.
        reason: String,
    },
    /// The consumer was taken out of its group: it had not polled for too long, or another took its static name.
    #[error("the consumer is no longer a member of group {group:?}: {reason}")]
    Evicted {
        /// The group.
        group: String,
        /// Why, and the way out.
        reason: &'static str,
        /// Whether the consumer joins anew when it polls next.
        may_rejoin: bool,
    },
    /// The partition is no longer this member's; nothing was committed.
    #[error(
        "{partition} is no longer this consumer's in group {group:?}: who reads it next goes on from the committed offset; nothing was committed for it"
    )]
    Revoked {
        /// The group.
        group: String,
        /// The partition.
        partition: TopicPartition,
    },
    /// A commit of what was not read.
    #[error(
        "offset {offset} of {partition} cannot be committed: this consumer has come to {position}; seek there first if that is meant"
    )]
    CommitAhead {
        /// The partition.
        partition: TopicPartition,
        /// The offset that was to be committed.
        offset: Offset,
        /// The consumer's position.
        position: Offset,
    },
    /// The log does not end where the sender expected it to; nothing was appended.
    #[error(
        "{partition} ends at offset {end}, not at {expected}; nothing was appended: read on from {expected}, then decide anew"
    )]
    UnexpectedOffset {
        /// The partition.
        partition: TopicPartition,
        /// What was expected.
        expected: Offset,
        /// Where the log ends.
        end: Offset,
    },
    /// A batch does not follow the producer's last one; nothing was appended.
    #[error(
        "producer {producer_id} sent sequence {found} to {partition}, which expects {expected}; nothing was appended: a batch before it was lost, so it must be sent first"
    )]
    OutOfOrderSequence {
        /// The partition.
        partition: TopicPartition,
        /// The producer.
        producer_id: i64,
        /// The sequence that would follow.
        expected: u64,
        /// The sequence that came.
        found: u64,
    },
    /// Another has taken the producer's place; nothing was appended.
    #[error(
        "producer {producer_id} with epoch {epoch} was replaced by one with epoch {current}; nothing was appended: end it, its successor is at work"
    )]
    ProducerFenced {
        /// The producer.
        producer_id: i64,
        /// Its epoch.
        epoch: i16,
        /// The epoch of its successor.
        current: i16,
    },
    /// A batch is part of a transaction that is not open in the partition; nothing was appended.
    #[error(
        "producer {producer_id} has no transaction open in {partition}: it has ended, perhaps since its time was up; nothing was appended: begin another, and send its records again"
    )]
    NoTransaction {
        /// The partition.
        partition: TopicPartition,
        /// The producer.
        producer_id: i64,
    },
    /// A job was given back too late: its time was up, and it was or will be given to another.
    #[error(
        "the time for offset {offset} of {partition} in queue {queue:?} is up; it is delivered again, so nothing was noted: extend in time, or choose a longer visibility timeout"
    )]
    DeliveryExpired {
        /// The queue.
        queue: String,
        /// The partition.
        partition: TopicPartition,
        /// The job.
        offset: Offset,
    },
    /// Whoever asked may not do that. Whether there is such a thing is not said.
    #[error(
        "{principal} has no permission for {operation} on {resource}; whoever runs the broker can give it, with an ACL or \
         by `super_users`"
    )]
    Denied {
        /// Who asked.
        principal: String,
        /// What they wanted to do, by Kafka's name.
        operation: &'static str,
        /// What with.
        resource: String,
    },
    /// A quota is used up for a while.
    #[error(
        "{who} has used up its quota of {per_second} {what} a second; try again in {retry_after:?}, or let the producer wait"
    )]
    Throttled {
        /// Whose quota it is.
        who: String,
        /// What there was too much of.
        what: &'static str,
        /// How much may pass in a second.
        per_second: u64,
        /// How long nothing more may pass.
        retry_after: Duration,
    },
    /// A quota is 0: nothing ever passes.
    #[error("{who} has a quota of no {what}; whoever runs the broker can raise it with `Broker::quotas`")]
    NoQuota {
        /// Whose quota it is.
        who: String,
        /// What there may be none of.
        what: &'static str,
    },
    /// A port could not be opened.
    #[error("cannot listen on {address}: {source}; port 0 is any that is free")]
    Listen {
        /// Where.
        address: String,
        /// What the system said.
        source: Arc<io::Error>,
    },
    /// A value could not be made into bytes, or bytes not into a value.
    #[error("{what}: {reason}")]
    Codec {
        /// What was to be encoded or decoded: the type, and the record where there is one.
        what: String,
        /// What the codec said.
        reason: String,
    },
    /// The broker, producer or consumer was closed.
    #[error("{what} is closed")]
    Closed {
        /// What is closed.
        what: &'static str,
    },
    /// This node has not heard from most others for so long that nobody knows what the cluster allows by now: so it allows
    /// nothing, but to the program itself and to super users.
    #[error(
        "this node has not heard from most of its cluster for too long to know what is allowed; it goes on when they are there: `cluster().status()` says who is missing"
    )]
    OutOfTouch,
    /// This node was removed from its cluster, or has left it.
    #[error(
        "this node is no member of its cluster any more, and nobody ever is again under the same id: remove its data directory, and it can join as a new one"
    )]
    NotAMember,
    /// Only a cluster can do that, and this broker is in none.
    #[error(
        "{what} needs a cluster, and this broker is in none: open it with `Broker::builder().cluster(..)` or `Broker::connect`; {way_out}"
    )]
    NoCluster {
        /// What was asked for.
        what: &'static str,
        /// What can be done with one host.
        way_out: &'static str,
    },
    /// The topic was not created for atomic batches.
    #[error(
        "topic {topic} takes no atomic batches, since its partitions are spread over shards; create one with `atomic_batches()` (atomic.batches=true)"
    )]
    NotAtomic {
        /// The topic.
        topic: String,
    },
    /// The time given ran out.
    #[error("{what} did not end within {after:?}; {way_out}")]
    Timeout {
        /// What was waited for.
        what: &'static str,
        /// The time that was given.
        after: Duration,
        /// What holds now and what can be done.
        way_out: &'static str,
    },
    /// A user's code that was called here panicked; nothing was changed.
    #[error("{what} panicked; the record was not sent")]
    Panicked {
        /// Whose code.
        what: &'static str,
    },
}

/// A place in a log where bytes that were known to be written are not what was written.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{} of {partition} is damaged at byte {position} ({reason}): offsets {from} to {to} (exclusive) cannot be read; restore the file, or open the broker with OnDamage::Skip to go on without them", path.display())]
pub struct Damage {
    /// The partition.
    pub partition: TopicPartition,
    /// The file.
    pub path: PathBuf,
    /// Where in the file the damage begins, in bytes.
    pub position: u64,
    /// The first offset that cannot be read.
    pub from: Offset,
    /// The first offset after the damage (exclusive).
    pub to: Offset,
    /// What was wrong with the bytes.
    pub reason: &'static str,
}

fn holder_words(holder: Option<u32>) -> String {
    holder.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

impl Error {
    /// Wraps what the system said about `path`. A full disk is always [`Error::StorageFull`].
    pub(crate) fn io(what: &'static str, path: impl AsRef<Path>, source: io::Error) -> Self {
        if is_full(&source) {
            return Self::StorageFull {
                path: path.as_ref().to_path_buf(),
                free: 0,
                needed: 0,
                min_free: 0,
                budget: None,
            };
        }
        Self::Io { what, path: path.as_ref().to_path_buf(), source: Arc::new(source) }
    }

    /// The same call may succeed later without anything being mended by hand.
    pub fn is_retriable(&self) -> bool {
        matches!(self, Self::StorageFull { .. } | Self::Timeout { .. } | Self::GroupInUse { .. } | Self::Locked { .. })
            || matches!(self, Self::TopicFull { .. } | Self::ProducerInUse { .. } | Self::Lagged { .. })
            || matches!(
                self,
                Self::Throttled { .. } | Self::GroupNotEmpty { .. } | Self::Evicted { may_rejoin: true, .. }
            )
            || matches!(self, Self::NotCoordinator { .. } | Self::OutOfTouch)
            || matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::Interrupted || is_too_many_files(source))
    }

    /// The disk, the space the broker may use of it, or a memory topic is full.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::StorageFull { .. } | Self::TopicFull { .. })
    }

    /// The thing was closed; nothing more will come of it.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed { .. } | Self::TopicClosed { .. })
    }

    /// Stored bytes are not what was written.
    pub fn is_damaged(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }

    /// The partition was fenced after a failed write or sync.
    pub fn is_fenced(&self) -> bool {
        matches!(self, Self::Fenced { .. })
    }

    /// The caller's input is outside a limit; sending it again will not help.
    pub fn is_invalid_input(&self) -> bool {
        matches!(
            self,
            Self::InvalidName(_)
                | Self::InvalidConfig { .. }
                | Self::RecordTooLarge { .. }
                | Self::InvalidRecord { .. }
                | Self::InvalidTimestamp { .. }
                | Self::UnknownPartition { .. }
                | Self::NotAssigned { .. }
                | Self::NoGroup
                | Self::NoCluster { .. }
                | Self::NotAtomic { .. }
                | Self::WrongType { .. }
                | Self::InconsistentGroup { .. }
                | Self::CommitAhead { .. }
                | Self::Codec { .. }
        )
    }

    /// One lowercase word for logs and scripts, stable between releases.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::InvalidName(_) => "invalid_name",
            Self::InvalidConfig { .. } => "invalid_config",
            Self::RecordTooLarge { .. } => "record_too_large",
            Self::InvalidRecord { .. } => "invalid_record",
            Self::InvalidTimestamp { .. } => "invalid_timestamp",
            Self::UnknownTopic { .. } => "unknown_topic",
            Self::TopicExists { .. } => "topic_exists",
            Self::UnknownPartition { .. } => "unknown_partition",
            Self::NotAssigned { .. } => "not_assigned",
            Self::Locked { .. } => "locked",
            Self::NotADataDirectory { .. } => "not_a_data_directory",
            Self::MemberDirectory { .. } => "member_directory",
            Self::UnsupportedVersion { .. } => "unsupported_version",
            Self::Damaged(_) => "damaged",
            Self::Unsupported { .. } => "unsupported",
            Self::StorageFull { .. } => "storage_full",
            Self::Io { .. } => "io",
            Self::Fenced { .. } => "fenced",
            Self::OffsetOutOfRange { .. } => "offset_out_of_range",
            Self::GroupInUse { .. } => "group_in_use",
            Self::NotCoordinator { .. } => "not_coordinator",
            Self::NoGroup => "no_group",
            Self::TopicFull { .. } => "topic_full",
            Self::TopicClosed { .. } => "topic_closed",
            Self::ProducerInUse { .. } => "producer_in_use",
            Self::WrongType { .. } => "wrong_type",
            Self::Lagged { .. } => "lagged",
            Self::TopicDeleted { .. } => "topic_deleted",
            Self::TooManyTopics { .. } => "too_many_topics",
            Self::UnknownGroup { .. } => "unknown_group",
            Self::GroupNotEmpty { .. } => "group_not_empty",
            Self::InconsistentGroup { .. } => "inconsistent_group",
            Self::Evicted { .. } => "evicted",
            Self::Revoked { .. } => "revoked",
            Self::CommitAhead { .. } => "commit_ahead",
            Self::UnexpectedOffset { .. } => "unexpected_offset",
            Self::OutOfOrderSequence { .. } => "out_of_order_sequence",
            Self::ProducerFenced { .. } => "producer_fenced",
            Self::NoTransaction { .. } => "no_transaction",
            Self::DeliveryExpired { .. } => "delivery_expired",
            Self::Denied { .. } => "denied",
            Self::Throttled { .. } => "throttled",
            Self::NoQuota { .. } => "no_quota",
            Self::Listen { .. } => "listen",
            Self::Codec { .. } => "codec",
            Self::Closed { .. } => "closed",
            Self::OutOfTouch => "out_of_touch",
            Self::NotAMember => "not_a_member",
            Self::NoCluster { .. } => "no_cluster",
            Self::NotAtomic { .. } => "not_atomic",
            Self::Timeout { .. } => "timeout",
            Self::Panicked { .. } => "panicked",
        }
    }
}

fn shortage_words(free: u64, needed: u64, min_free: u64, budget: Option<u64>) -> String {
    if let Some(budget) = budget {
        return format!(
            ": of the broker's disk budget of {budget} bytes {free} are left, {needed} more are needed; retention for a \
             topic, a larger budget, or deleting a topic makes room"
        );
    }
    if needed == 0 {
        return String::new();
    }
    format!(": {free} bytes are free, {needed} more are needed above min_free_bytes = {min_free}")
}

/// Whether the system had no room, on the disk or in a quota.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// EMFILE and ENFILE: the process or the system has no file descriptor left at this moment.
pub(crate) fn is_too_many_files(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    cfg!(unix) && matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_stays_small_enough_to_be_returned_by_value() {
        assert!(size_of::<Error>() <= 128, "Error has grown to {} bytes", size_of::<Error>());
    }
}
