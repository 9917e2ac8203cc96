//! The crate's error type. Each message says what failed, with the values, and what to do.
//!
//! The whole crate uses one [`Error`]. It is cheap to clone, so every caller that waited for a failed write receives
//! the same error. This module imports nothing from higher layers, which convert their own errors into it.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::common::types::{InvalidName, Offset, PartitionId, Timestamp, TopicPartition};

/// A `Result` whose error type defaults to the crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why an operation was rejected or failed.
///
/// Match on a variant to handle a specific failure, or classify the error with a predicate such as
/// [`is_full`](Self::is_full) or [`is_retriable`](Self::is_retriable). The message is for humans; do not parse it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A name, such as that of a topic or group, violates the naming rules.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// A setting is unknown, or its value is not allowed.
    ///
    /// Every duration, size and count of the broker and its clients accepts zero and the maximum of its type, or fails
    /// with this error, which names the setting and its range. Where a timeout has no upper limit, `Duration::MAX`
    /// means that it never expires. Connectors and the command line have errors of their own.
    #[error("{setting} = {value} is rejected: {limit}")]
    InvalidConfig {
        /// The name of the setting. This is Kafka's name if Kafka has such a setting.
        setting: &'static str,
        /// The setting's rejected value, as text.
        value: String,
        /// A description of the allowed values.
        limit: String,
    },
    /// A record or batch exceeds the topic's `max.message.bytes`.
    #[error(
        "a record of {size} bytes is too large for {topic}: max.message.bytes is {limit}; split the record, or raise that setting of the topic"
    )]
    RecordTooLarge {
        /// The topic.
        topic: String,
        /// The encoded size of the rejected record or batch, in bytes.
        size: usize,
        /// The topic's `max.message.bytes`.
        limit: usize,
    },
    /// A record or batch is invalid: for example, the batch is empty, or the record exceeds a limit of the batch
    /// format.
    #[error("{what}")]
    InvalidRecord {
        /// A description of why the record or batch is invalid.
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
        /// The earliest timestamp that the topic allowed when the record was sent.
        earliest: Timestamp,
        /// The latest timestamp that the topic allowed when the record was sent.
        latest: Timestamp,
    },
    /// The topic does not exist.
    #[error("there is no topic {topic:?}; check the name, or create the topic with `open_or_create`")]
    UnknownTopic {
        /// The requested topic name.
        topic: String,
    },
    /// A topic with this name already exists.
    #[error("topic {topic:?} already exists; use `open` or `open_or_create` to open it")]
    TopicExists {
        /// The requested topic name.
        topic: String,
    },
    /// The topic has no such partition.
    #[error("partition {partition} does not exist: topic {topic} has partitions 0 to {last}", last = partitions.saturating_sub(1))]
    UnknownPartition {
        /// The topic.
        topic: String,
        /// The requested partition.
        partition: PartitionId,
        /// The topic's partition count.
        partitions: u32,
    },
    /// The partition is not assigned to this consumer.
    #[error("{partition} is not assigned to this consumer; `positions` lists the assigned partitions")]
    NotAssigned {
        /// The requested partition.
        partition: TopicPartition,
    },
    /// Another broker has locked the data directory. A [`Follower`](crate::Follower) can still read it.
    #[error("{} is in use by another broker{}; within one process, open it once and use clones of that `Broker` for all topics, queues and channels; otherwise close that broker first, or use another directory; to read it beside that broker, use `Follower::open`", path.display(), describe_lock_holder(*holder))]
    Locked {
        /// The locked data directory.
        path: PathBuf,
        /// The ID of the process that holds the lock, if known.
        holder: Option<u32>,
    },
    /// The directory is not a Headwater data directory. Its contents were not changed.
    #[error("{} is not a Headwater data directory ({reason}) and was not changed; check the path (a new broker needs an empty directory)", path.display())]
    NotADataDirectory {
        /// The directory that the broker tried to open.
        path: PathBuf,
        /// The reason why the directory was not recognized.
        reason: String,
    },
    /// The data directory belongs to a cluster node, so a standalone broker cannot open it.
    #[doc(alias = "ClusterDataDirectory")]
    #[error(
        "{} belongs to a cluster node, and a standalone broker would not replicate its writes; open it with `Broker::builder().cluster(..)` or `headwater serve --node NAME --cluster ADDR`, or connect to a running node; `headwater dump` and `headwater verify` read its files without a broker",
        path.display()
    )]
    MemberDirectory {
        /// The cluster node's data directory.
        path: PathBuf,
    },
    /// A file has a format version that this release does not support. The file was not read.
    #[error("{} has format version {found}, but this release reads up to {supported}; open it with a newer release", path.display())]
    UnsupportedVersion {
        /// The file with the unsupported format version.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest version that this release supports.
        supported: u32,
    },
    /// Stored data is corrupt: it failed a checksum or format check.
    #[doc(alias = "Corrupt")]
    #[error("{0}")]
    Damaged(Arc<Corruption>),
    /// This build does not support the data or operation, such as a batch whose compression codec is not enabled.
    #[error("{what}")]
    Unsupported {
        /// A description of the unsupported feature and of the remedy.
        what: String,
    },
    /// The disk is full, free space has fallen to `min_free_bytes`, or the broker's disk budget is exhausted and no
    /// topic can delete more data.
    #[error("no space left for {}{}; existing records remain readable; free some space and try again", path.display(), describe_shortage(*free, *needed, *min_free, *budget))]
    StorageFull {
        /// The file that could not grow.
        path: PathBuf,
        /// The free bytes on the file system, or in the disk budget, at the time of the check.
        free: u64,
        /// The size in bytes of the rejected write or allocation. This is its whole size, not the amount by which
        /// `free` falls short, and it excludes `min_free`. It is 0 if the operating system reported a full disk and the
        /// size is unknown.
        needed: u64,
        /// The configured `min_free_bytes`.
        min_free: u64,
        /// The broker's disk budget in bytes, if the budget was the limit that was reached.
        budget: Option<u64>,
    },
    /// A file operation failed.
    #[error("cannot {what} {}: {source}", path.display())]
    Io {
        /// The name of the file operation that failed, such as "write".
        what: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The error from the operating system.
        source: Arc<io::Error>,
    },
    /// The partition has failed: an earlier write or fsync returned an error. The state of its files is unknown, so it
    /// rejects all appends until the broker is reopened. For a stale producer epoch, see
    /// [`ProducerFenced`](Self::ProducerFenced).
    #[doc(alias = "PartitionFailed")]
    #[error(
        "{partition} rejects appends because a disk write or fsync failed ({source}); records before offset {durable_end} are synced and readable; check the disk, then reopen the broker to recover the rest"
    )]
    Fenced {
        /// The partition that rejects appends.
        partition: TopicPartition,
        /// The durable offset: all records before it are known to be on disk.
        durable_end: Offset,
        /// The I/O error that made the partition fail.
        source: Arc<io::Error>,
    },
    /// The offset is before the start or after the end of the log.
    #[error(
        "offset {offset} of {partition} is out of range: the log holds {first} to {end} (exclusive){}; seek to an offset in that range or to its end, or reset the group",
        if offset < first { ", and earlier records have been deleted, for example by retention" } else { "" }
    )]
    OffsetOutOfRange {
        /// The partition.
        partition: TopicPartition,
        /// The requested offset.
        offset: Offset,
        /// The log start offset.
        first: Offset,
        /// The offset after the last record.
        end: Offset,
    },
    /// Records that a follower had read are no longer in the log, and other records may have taken their offsets. Records
    /// that were not fsynced can be lost in this way, and so can those that a restored directory lacks.
    #[error(
        "{partition} no longer has the records that were read before offset {offset}: a power loss, a failed fsync or a restore has removed them, and new records may reuse their offsets; seek to an offset or a time from which to read again"
    )]
    Diverged {
        /// The partition.
        partition: TopicPartition,
        /// The follower's position. The log differs from what the follower has read somewhere before this offset.
        offset: Offset,
    },
    /// A follower asked for a partition of which this cluster node has no complete replica, now or any longer.
    #[error(
        "node {node} has no complete replica of {partition}, which is in shard {shard}; follow the directory of a node that has one (`headwater cluster status` lists them), or read through `Broker::connect` or the Kafka listener"
    )]
    NotOnThisNode {
        /// The partition.
        partition: TopicPartition,
        /// The shard (Raft group) that replicates the partition.
        shard: u32,
        /// The ID of the node that owns the data directory.
        node: u64,
    },
    /// The group cannot be shared: a queue is using it, or a queue was opened on a group that has consumers.
    #[error(
        "group {group:?} is already in use, and a queue needs exclusive use of its group, as do Kafka clients with a custom protocol or assignor; close the other reader, or retry if it has just stopped"
    )]
    GroupInUse {
        /// The name of the consumer group that is already in use.
        group: String,
    },
    /// The request must go to the cluster's coordinator, which is another node. The coordinator is the leader of shard
    /// 0, the Raft group that stores the cluster's metadata.
    #[error(
        "this node is not the coordinator for {what}; retry on the leader of shard 0, which `cluster().status()` shows, or retry here after this node becomes the leader"
    )]
    NotCoordinator {
        /// A description of the cluster state that the request needed and that only the coordinator node serves, such
        /// as consumer groups or transactions.
        what: String,
    },
    /// The consumer has no group, so it cannot commit offsets.
    #[error(
        "cannot commit offsets because this consumer has no group; create it with `broker.consumer(group, start)`, or store its positions yourself"
    )]
    NoGroup,
    /// A memory topic is full, and the call could not wait or timed out.
    #[error("the ring buffer of {topic} is full; retry after its consumers catch up, or increase its capacity")]
    TopicFull {
        /// The topic or queue.
        topic: String,
    },
    /// A channel with [`memory_first`](crate::channel::ChannelBuilder::memory_first) has ended with values that it could not write. They are lost.
    #[error("{values} values of the channel {channel} are lost, because they could not be written: {cause}")]
    NotStored {
        /// The channel.
        channel: String,
        /// The number of values.
        values: u64,
        /// The error of the last write.
        cause: Box<Self>,
    },
    /// A memory topic was closed.
    #[error("the ring buffer of {topic} is closed and accepts no more values")]
    TopicClosed {
        /// The topic or queue.
        topic: String,
    },
    /// A single-producer memory topic already has a producer.
    #[error(
        "{topic} allows a single producer and already has one; drop that producer first, or do not set `single_producer`"
    )]
    ProducerInUse {
        /// The topic or queue.
        topic: String,
    },
    /// A memory topic with this name exists, but has a different type.
    #[error("{topic} is a {is}, not a {asked}; open it with the type that it was created with, or choose another name")]
    WrongType {
        /// The topic.
        topic: String,
        /// A description of the existing topic, with its value type.
        is: String,
        /// The kind (topic or queue) and value type that the caller asked for.
        asked: String,
    },
    /// A consumer of a memory topic lagged, and values were dropped before it read them. The next read continues after
    /// the gap.
    #[error("{missed} values were dropped before this group read them")]
    Lagged {
        /// The exact number of values that were dropped before the consumer read them.
        missed: u64,
    },
    /// The topic was deleted.
    #[error(
        "topic {topic} was deleted with all its records; if it has been recreated, open it again, or poll again if you resumed from a bookmark"
    )]
    TopicDeleted {
        /// The topic.
        topic: String,
    },
    /// The broker has reached its limit on the number of topics.
    #[error(
        "cannot create topic {topic:?}: the broker has reached its limit of {limit} topics; delete a topic, or raise the limit"
    )]
    TooManyTopics {
        /// The topic that could not be created.
        topic: String,
        /// The maximum number of topics.
        limit: usize,
    },
    /// The group does not exist: it has no members and no committed offsets.
    #[error("there is no group {group:?}: no members or committed offsets were found; check the name")]
    UnknownGroup {
        /// The group.
        group: String,
    },
    /// The operation requires a group without active members.
    #[error("group {group:?} has {members} active members; close them first")]
    GroupNotEmpty {
        /// The group.
        group: String,
        /// The number of active members.
        members: usize,
    },
    /// The consumer's settings conflict with those of the group's current members.
    #[error("cannot join group {group:?} with these settings: {reason}")]
    InconsistentGroup {
        /// The group.
        group: String,
        /// A description of the conflict and of how to resolve it.
        reason: String,
    },
    /// The consumer was removed from its group, because it did not poll in time or another consumer joined with its
    /// group instance ID.
    #[error("the consumer is no longer a member of group {group:?}: {reason}")]
    Evicted {
        /// The group.
        group: String,
        /// The cause of the eviction, and the remedy.
        reason: &'static str,
        /// Whether the consumer rejoins the group on its next poll.
        may_rejoin: bool,
    },
    /// The partition is no longer assigned to this member, so its offset was not committed.
    #[error(
        "cannot commit {partition}: group {group:?} has revoked it from this consumer; its next owner resumes from the last committed offset"
    )]
    Revoked {
        /// The group.
        group: String,
        /// The partition.
        partition: TopicPartition,
    },
    /// The offset to commit is beyond the consumer's position.
    #[error(
        "cannot commit offset {offset} of {partition}: this consumer's position is only {position}; to skip records, seek to that offset first"
    )]
    CommitAhead {
        /// The partition.
        partition: TopicPartition,
        /// The offset that could not be committed.
        offset: Offset,
        /// The consumer's position.
        position: Offset,
    },
    /// A commit found a batch, or a record of a stream, that was dropped without being committed, rewound or
    /// [marked as processed](crate::Batch::mark_processed). The commit has not covered that batch, and its records are
    /// delivered again.
    #[error(
        "cannot commit: the batch at offset {offset} of {partition} was dropped, and its records will be delivered again; call `mark_processed` on a batch that a later commit should cover"
    )]
    BatchDropped {
        /// A partition of the dropped batch.
        partition: TopicPartition,
        /// The batch's first offset in that partition.
        offset: Offset,
    },
    /// A conditional append failed because the log end offset was not the expected one. Nothing was appended.
    #[error(
        "{partition} ends at offset {end}, not at {expected}; nothing was appended: read the new records from {expected}, then retry if the write still applies"
    )]
    UnexpectedOffset {
        /// The partition.
        partition: TopicPartition,
        /// The log end offset that the sender expected.
        expected: Offset,
        /// The actual log end offset.
        end: Offset,
    },
    /// A batch's sequence number does not follow that of the producer's previous batch. Nothing was appended.
    #[error(
        "producer {producer_id} sent sequence {found} to {partition}, which expects {expected}; nothing was appended: resend the missing earlier batch first"
    )]
    OutOfOrderSequence {
        /// The partition.
        partition: TopicPartition,
        /// The producer ID.
        producer_id: i64,
        /// The expected sequence number.
        expected: u64,
        /// The received sequence number.
        found: u64,
    },
    /// The producer was fenced by a newer instance with a higher epoch. Nothing was appended.
    #[error(
        "producer {producer_id} with epoch {epoch} was fenced by a newer instance with epoch {current}; nothing was appended: close this producer"
    )]
    ProducerFenced {
        /// The producer ID.
        producer_id: i64,
        /// The stale epoch of this producer.
        epoch: i16,
        /// The producer's current epoch.
        current: i16,
    },
    /// A transactional batch was sent to a partition in which its producer has no open transaction. Nothing was
    /// appended.
    #[error(
        "producer {producer_id} has no open transaction in {partition}, perhaps because it timed out; nothing was appended: begin a new transaction and resend the records"
    )]
    NoTransaction {
        /// The partition.
        partition: TopicPartition,
        /// The producer ID.
        producer_id: i64,
    },
    /// The visibility timeout of a job from a work queue expired before the worker acknowledged the job, so the job has
    /// been or will be redelivered. A job that was cancelled meanwhile has this error too, and is not.
    #[error(
        "the delivery of offset {offset} of {partition} in queue {queue:?} has ended, so the call had no effect: the job was cancelled, or it will be redelivered because its visibility timeout or its session with the broker has expired; if it was too slow, extend the delivery in time, or choose a longer visibility timeout"
    )]
    DeliveryExpired {
        /// The queue.
        queue: String,
        /// The partition.
        partition: TopicPartition,
        /// The offset of the job's record.
        offset: Offset,
    },
    /// The principal is not authorized for the operation. The error does not reveal whether the resource exists.
    #[error(
        "{principal} has no permission for {operation} on {resource}; ask the broker's operator to add an ACL, or to \
         list the principal in `super_users`"
    )]
    Denied {
        /// The principal that made the request.
        principal: String,
        /// Kafka's name for the denied operation.
        operation: &'static str,
        /// The resource on which the operation was denied.
        resource: String,
    },
    /// The caller has exceeded its quota and is throttled for a while.
    #[error(
        "{who} has exceeded its quota of {per_second} {what} per second; retry in {retry_after:?}, or let the producer wait with `OnThrottle::Wait`"
    )]
    Throttled {
        /// The name of the user or client whose quota was exceeded.
        who: String,
        /// The quantity that the exceeded quota limits, such as bytes.
        what: &'static str,
        /// The rate per second that the quota allows.
        per_second: u64,
        /// The remaining throttle time.
        retry_after: Duration,
    },
    /// The caller's quota is zero, so the request can never succeed under that quota.
    #[doc(alias = "ZeroQuota")]
    #[error("{who} has a quota of 0 {what}; the broker's operator can raise it with `Broker::quotas`")]
    NoQuota {
        /// The name of the user or client whose quota is zero.
        who: String,
        /// The quantity for which the quota is zero, such as bytes.
        what: &'static str,
    },
    /// A network listener could not be opened on its address.
    #[error("cannot listen on {address}: {source}; check the address, or use port 0 to pick a free port")]
    Listen {
        /// The address to listen on.
        address: String,
        /// The error from the operating system.
        source: Arc<io::Error>,
    },
    /// A codec could not encode or decode a value.
    #[error("{what}: {reason}")]
    Codec {
        /// A description of the failed encoding or decoding. It names the value's type, and the record if there is one.
        what: String,
        /// The codec's error message.
        reason: String,
    },
    /// The broker, producer or consumer was closed.
    #[error("{what} is closed")]
    Closed {
        /// The name of the closed component, such as "the broker".
        what: &'static str,
    },
    /// This node has had no contact with a quorum for longer than `max_auth_staleness`, so its ACLs may be stale. It
    /// rejects all requests except those of the embedding application and of super users.
    #[doc(alias = "QuorumLost")]
    #[error(
        "cannot authorize the request: this node has had no contact with a quorum for longer than `max_auth_staleness`; retry once a quorum is reachable; `cluster().status()` lists the unreachable nodes"
    )]
    OutOfTouch,
    /// Fewer replicas of a partition are in sync than the topic's `min.insync.replicas`. Nothing was appended.
    #[error(
        "only {in_sync} replicas of {partition} are in sync, but min.insync.replicas requires {required}; retry when the nodes are back, or lower that setting"
    )]
    NotEnoughReplicas {
        /// The partition.
        partition: TopicPartition,
        /// The number of in-sync replicas.
        in_sync: usize,
        /// The topic's `min.insync.replicas`, or the number of replicas if that is lower.
        required: usize,
    },
    /// This node was removed from its cluster, or has left it.
    #[error(
        "this node is no longer a member of its cluster, and its node ID cannot be reused; remove its data directory and join with a new ID"
    )]
    NotAMember,
    /// The operation requires a cluster, and this broker is standalone.
    #[error(
        "{what} needs a cluster, and this broker is standalone: open it with `Broker::builder().cluster(..)` or `Broker::connect`; {way_out}"
    )]
    NoCluster {
        /// The name of the requested operation, which needs a cluster.
        what: &'static str,
        /// Advice on what to use instead on a standalone broker.
        way_out: &'static str,
    },
    /// An atomic batch, which writes to several partitions all or nothing, included a topic that was created without
    /// `atomic.batches`.
    #[doc(alias = "AtomicBatchesDisabled")]
    #[error(
        "topic {topic} does not accept atomic batches because its partitions are spread over shards, which cannot be changed, also not for a topic from before the conversion to a cluster; create a topic with `atomic_batches()` (atomic.batches=true) and write to that one"
    )]
    NotAtomic {
        /// The topic.
        topic: String,
    },
    /// The operation timed out.
    #[error("{what} {}; {way_out}", lateness(*after))]
    Timeout {
        /// The operation that timed out.
        what: &'static str,
        /// The timeout that expired.
        after: Duration,
        /// Advice for the caller: the state in which the timeout left the operation, and what to do next.
        way_out: &'static str,
    },
    /// Code that ran during a send, such as a custom partitioner, panicked. The record was not sent.
    #[error("{what} panicked; the record was not sent")]
    Panicked {
        /// A description of the code that panicked during the send, such as the partitioner.
        what: &'static str,
    },
    /// A remote broker needs other TLS or SASL settings than those of [`Broker::connect`](crate::Broker), or has rejected
    /// the password.
    #[error("{what}; check the TLS settings, the user and the password")]
    Authentication {
        /// The broker's address, and what it requires or has rejected.
        what: String,
    },
    /// A remote broker has rejected a request for a reason that no other variant describes, or its response cannot be
    /// decoded.
    #[error("{what}")]
    Rejected {
        /// The Kafka error code, or -1 if there is none.
        code: i16,
        /// The request and the broker's reason.
        what: String,
    },
}

/// A corrupt range of a partition's log: stored bytes that fail their checksum or format check.
///
/// If the end of a log is [skipped](crate::OnCorruption::Skip) and the number of lost records is unknown, the log
/// continues 2^30 offsets later, so that no offset is used again. The skipped range is recorded in the partition's file
/// `losses`. It stays in the log, and counts as lag, until retention or
/// [`Topic::delete_records_before`](crate::Topic::delete_records_before) passes it. A reader that reaches it behaves as
/// follows:
///
/// - A consumer or queue with `Skip` or `Quarantine` continues. The range is in
///   [`Batch::skipped`](crate::Batch::skipped), or in [`Alert::RecordsSkipped`](crate::Alert::RecordsSkipped) for a
///   queue.
/// - A consumer or queue with `Refuse` gets [`Error::Damaged`]. If it is at the log start offset, it continues as with
///   `Skip`.
/// - A Kafka consumer gets `OFFSET_OUT_OF_RANGE` if the log starts with the range, and its earliest offset is then the
///   range's end. Elsewhere it gets `CORRUPT_MESSAGE` with `Refuse`. With other policies it is **not notified**: it
///   sees a gap in the offsets, which counts in the metric `headwater_offsets_skipped_total`. The same holds for a
///   consumer that is connected to a listener, and for a mirror.
/// - A follower gets [`Error::Damaged`].
/// - `headwater verify` and `headwater dump` report the range, and exit with code 5.
/// - A backup keeps and lists the range, under every policy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Corruption {
    /// The partition whose log is corrupt.
    pub partition: TopicPartition,
    /// The file that contains the corrupt bytes.
    pub path: PathBuf,
    /// The byte position in the file at which the corruption begins.
    pub position: u64,
    /// The first offset that cannot be read.
    pub from: Offset,
    /// The first offset after the corrupt range.
    pub to: Offset,
    /// A description of the checksum or format check that the stored bytes failed.
    pub reason: &'static str,
}

impl Corruption {
    /// What stands in for the path of a batch that has come from another host.
    pub(crate) const RECEIVED: &str = "another node's log";

    /// Returns whether the batch has come from another host with a valid checksum, so that no file needs a repair.
    #[doc(hidden)]
    pub fn is_received(&self) -> bool {
        self.path == Path::new(Self::RECEIVED)
    }

    /// The reason for offsets that the partition's `losses` file lists.
    pub(crate) const RECORDED_LOSS: &str = "the records were lost, and an earlier recovery has skipped their offsets";

    /// Returns whether an earlier recovery has skipped these offsets because their records were lost. No file is
    /// corrupt then: [`path`](Self::path) is the file that lists the loss.
    pub fn is_recorded_loss(&self) -> bool {
        self.reason == Self::RECORDED_LOSS
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { partition, position, from, to, reason, .. }, path) = (self, self.path.display());
        let skip = "open the broker with OnCorruption::Skip";
        if self.is_recorded_loss() {
            write!(
                f,
                "offsets {from}..{to} of {partition} were lost, and an earlier recovery has skipped them (listed in \
                 {path}); continue at offset {to}, or {skip} to do that automatically"
            )
        } else if self.is_received() {
            write!(
                f,
                "the batch at offsets {from}..{to} of {partition} cannot be decoded ({reason}); seek to offset {to} to skip it"
            )
        } else if from == to {
            write!(f, "{path} is corrupt at byte {position} ({reason}); restore the file, or {skip}")
        } else {
            write!(
                f,
                "{path} of {partition} is corrupt at byte {position} ({reason}): offsets {from} to {to} (exclusive) \
                 cannot be read; restore the file, seek to offset {to}, or {skip} to skip them"
            )
        }
    }
}

fn describe_lock_holder(holder: Option<u32>) -> String {
    holder.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

fn lateness(after: Duration) -> String {
    if after.is_zero() { "cannot complete now".into() } else { format!("did not complete within {after:?}") }
}

impl Error {
    /// Wraps an I/O error from the operation `what` on `path`. A full disk always becomes [`Error::StorageFull`].
    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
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

    /// Returns whether the failed call may succeed if it is retried later, without manual intervention.
    pub fn is_retriable(&self) -> bool {
        matches!(self, Self::StorageFull { .. } | Self::Timeout { .. } | Self::GroupInUse { .. } | Self::Locked { .. })
            || matches!(self, Self::TopicFull { .. } | Self::ProducerInUse { .. } | Self::Lagged { .. })
            || matches!(
                self,
                Self::Throttled { .. } | Self::GroupNotEmpty { .. } | Self::Evicted { may_rejoin: true, .. }
            )
            || matches!(self, Self::BatchDropped { .. })
            || matches!(self, Self::NotCoordinator { .. } | Self::OutOfTouch | Self::NotEnoughReplicas { .. })
            || matches!(self, Self::Io { source, .. } if matches!(source.kind(), io::ErrorKind::Interrupted | io::ErrorKind::OutOfMemory) || is_shortage(source))
    }

    /// Returns whether the disk, the broker's disk budget or a memory topic is full.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::StorageFull { .. } | Self::TopicFull { .. })
    }

    /// Returns whether the call failed because the broker, client or memory topic is closed. Later calls will fail too.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed { .. } | Self::TopicClosed { .. })
    }

    /// Returns whether the call failed because stored data is corrupt.
    pub fn is_corrupt(&self) -> bool {
        matches!(self, Self::Damaged(_))
    }

    /// Returns whether the partition rejects appends because an earlier write or fsync failed.
    pub fn is_partition_failed(&self) -> bool {
        matches!(self, Self::Fenced { .. })
    }

    /// Returns whether the caller's input was invalid, so that retrying the same call will not help.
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

    /// Returns a `snake_case` name of the error's variant, for logs and scripts. The names are stable between releases.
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
            Self::Diverged { .. } => "diverged",
            Self::NotOnThisNode { .. } => "not_on_this_node",
            Self::GroupInUse { .. } => "group_in_use",
            Self::NotCoordinator { .. } => "not_coordinator",
            Self::NoGroup => "no_group",
            Self::TopicFull { .. } => "topic_full",
            Self::NotStored { .. } => "not_stored",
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
            Self::BatchDropped { .. } => "batch_dropped",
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
            Self::NotEnoughReplicas { .. } => "not_enough_replicas",
            Self::NotAMember => "not_a_member",
            Self::NoCluster { .. } => "no_cluster",
            Self::NotAtomic { .. } => "not_atomic",
            Self::Timeout { .. } => "timeout",
            Self::Panicked { .. } => "panicked",
            Self::Authentication { .. } => "authentication",
            Self::Rejected { .. } => "rejected",
        }
    }
}

fn describe_shortage(free: u64, needed: u64, min_free: u64, budget: Option<u64>) -> String {
    if let Some(budget) = budget {
        return format!(
            ": the write needs {needed} bytes, but the broker's disk budget of {budget} bytes has only {free} left; set \
             retention on a topic, delete a topic, or raise the budget"
        );
    }
    if needed == 0 {
        return String::new();
    }
    format!(
        ": the write needs {needed} bytes, another {min_free} bytes must stay free (min_free_bytes), and the disk has \
         {free} bytes free"
    )
}

/// Returns whether an I/O error means that the disk is full or a file system quota is exceeded.
#[cfg_attr(not(feature = "broker"), allow(dead_code))]
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether an operation could not start, because there was no file descriptor (`EMFILE`, `ENFILE`) or no address
/// space for a map. An `ENOMEM` that still has its code comes from a write or an fsync, and does not count.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    const ERROR_TOO_MANY_OPEN_FILES: i32 = 4;
    match error.raw_os_error() {
        Some(code) if cfg!(windows) => code == ERROR_TOO_MANY_OPEN_FILES,
        Some(code) => matches!(code, ENFILE | EMFILE),
        None => error.kind() == io::ErrorKind::OutOfMemory,
    }
}

/// Returns whether a write or an fsync failed before it touched the file, so that it can be repeated: for lack of a
/// [resource](is_shortage), or because its file may not be reopened, or is open in another program.
#[cfg(feature = "broker")]
pub(crate) fn is_not_started(error: &io::Error) -> bool {
    let is_own = error.raw_os_error().is_none();
    is_shortage(error) || is_own && matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::ResourceBusy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_fits_in_128_bytes() {
        assert!(size_of::<Error>() <= 128, "Error has grown to {} bytes", size_of::<Error>());
    }
}
