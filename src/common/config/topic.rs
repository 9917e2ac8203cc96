//! The configuration of a durable topic, with its defaults and limits.

use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Timestamp, TopicId, TopicName};

/// The settings of a durable topic. They are set at creation, persisted with the topic, and can be
/// [altered](crate::Topic::alter) later.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TopicConfig {
    /// The number of partitions. 1 to 100,000, or to 10,000 in a cluster; default 1. It can be increased later, but
    /// not decreased.
    #[doc(alias = "num.partitions")]
    pub partitions: u32,
    /// Size of a segment file in bytes. 64 KiB to 1 GiB; default 64 MiB. Files are rounded up to a multiple of 4 KiB,
    /// and a batch that does not fit gets a larger segment of its own.
    ///
    /// The default value adapts to a small disk or [disk budget](crate::BrokerBuilder::disk_budget), whichever is less. A
    /// segment then takes at most a sixteenth of that space. In a topic with retention or compaction, it takes at most
    /// an eighth divided by the number of such partitions in the broker. Any other value is used as it is.
    #[doc(alias = "segment.bytes")]
    pub segment_bytes: u64,
    /// The maximum encoded size of a record batch, in bytes. The largest record is about 100 bytes smaller. At most
    /// 256 MiB minus 64 bytes, independent of the segment size; default 1 MiB.
    #[doc(alias = "max.message.bytes")]
    pub max_message_bytes: u32,
    /// The number of unsynced records that triggers an fsync, regardless of their `acks`. Default: no limit.
    #[doc(alias = "flush.messages")]
    pub flush_messages: Option<u64>,
    /// The time after which unsynced records are fsynced, regardless of their `acks`. Default: 5 s.
    #[doc(alias = "flush.ms")]
    pub flush_interval: Option<Duration>,
    /// The limits beyond which old records are deleted. Default: records are kept forever.
    pub retention: Retention,
    /// Whether the topic uses retention, compaction or both. Default: [`CleanupPolicy::Delete`], which does not
    /// compact.
    #[doc(alias = "cleanup.policy")]
    pub cleanup_policy: CleanupPolicy,
    /// The age of the active segment's first record at which the segment is rolled. Only whole, sealed segments are
    /// deleted or compacted. Default: 7 days.
    #[doc(alias = "segment.ms")]
    pub segment_age: Duration,
    /// The percentage of a partition's sealed bytes that must be uncompacted before compaction runs. 0 to 100; default
    /// 50.
    #[doc(alias = "min.cleanable.dirty.ratio")]
    pub min_dirty_percent: u8,
    /// Records younger than this are not compacted. Default: 0.
    #[doc(alias = "min.compaction.lag.ms")]
    pub min_compaction_lag: Duration,
    /// The longest time that a record of a compacted topic waits for compaction. After this time the active segment is
    /// rolled and the partition is compacted, whatever its dirty ratio. At least 1 ms and at least
    /// [`min_compaction_lag`](Self::min_compaction_lag). Default: no limit.
    #[doc(alias = "max.compaction.lag.ms")]
    pub max_compaction_lag: Option<Duration>,
    /// How far a record's timestamp may be behind the broker's clock. An older record is rejected. The timestamp -1
    /// means "none" and is always accepted. Default: no limit.
    #[doc(alias = "message.timestamp.before.max.ms")]
    pub timestamp_before_max: Option<Duration>,
    /// How far a record's timestamp may be ahead of the broker's clock. A later record is rejected. Default: no limit.
    #[doc(alias = "message.timestamp.after.max.ms")]
    pub timestamp_after_max: Option<Duration>,
    /// A fallback for `timestamp_before_max` and `timestamp_after_max`, used for whichever of them is `None`. This is
    /// Kafka's older `message.timestamp.difference.max.ms`. Default: no limit.
    #[doc(alias = "message.timestamp.difference.max.ms")]
    pub timestamp_difference_max: Option<Duration>,
    /// The time for which a tombstone is kept after its first compaction. A consumer that catches up at least this
    /// often sees every deletion. Default: 24 hours.
    #[doc(alias = "delete.retention.ms")]
    pub delete_retention: Duration,
    /// Whether a record's age counts from its append to this broker, whatever its timestamp. Records from before the change
    /// count from the next housekeeping pass at the latest. Default: `false`.
    ///
    /// A source pipeline sets this when it stores an old record in a topic with a [`Retention::max_age`], or shortens that age,
    /// unless its configuration sets it to `false`. So does `headwater import` for an old record.
    #[doc(alias = "retention.from.append")]
    pub age_from_append: bool,
    /// The topic's priority when the broker's disk budget is exhausted. Data is deleted first from the topics with the
    /// lowest number. Default: 0.
    pub disk_priority: u8,
    /// Whether the topic accepts atomic batches, which write to several partitions all or nothing. This cannot be
    /// changed after creation. Default: `false`.
    ///
    /// A cluster places all partitions of such a topic in the metadata shard, the Raft group that also stores committed
    /// offsets. The partitions are therefore replicated to every node and share one leader. A standalone broker
    /// accepts atomic batches for every topic.
    #[doc(alias = "atomic.batches")]
    pub atomic_batches: bool,
    /// Whether records keep the producer's timestamp or get the time of their append. Default:
    /// [`TimestampType::CreateTime`].
    #[doc(alias = "message.timestamp.type")]
    pub timestamp_type: TimestampType,
    /// The codec in which batches are stored. Default: [`TopicCompression::Producer`].
    #[doc(alias = "compression.type")]
    pub compression: TopicCompression,
    /// The level for [`TopicCompression::Gzip`]. 1 to 9; default -1, which leaves the choice to the codec.
    #[doc(alias = "compression.gzip.level")]
    pub gzip_level: i32,
    /// The level for [`TopicCompression::Lz4`]. 1 to 17; default 9. The broker's encoder has only one level.
    #[doc(alias = "compression.lz4.level")]
    pub lz4_level: i32,
    /// The level for [`TopicCompression::Zstd`]. -131,072 to 22; default 3. Levels below -7 count as -7.
    #[doc(alias = "compression.zstd.level")]
    pub zstd_level: i32,
    /// The number of in-sync replicas below which a write is refused, unless it has
    /// [`Acks::Appended`](crate::Acks::Appended) or, from a Kafka client, `acks` 0 or 1.
    /// At least 1, which is the default. A cluster commits every write on a quorum in any case.
    #[doc(alias = "min.insync.replicas")]
    pub min_insync_replicas: u32,
    /// Kafka's `internal.segment.bytes`, which replaces `segment_bytes`.
    pub(crate) internal_segment_bytes: Option<u64>,
    pub(crate) given: Given,
    pub(crate) inherited: Inherited,
}

/// The values that were set by name and cannot be derived from the fields, in Kafka's notation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Given(pub(super) SortedMap<&'static str, String>);

/// These values do not change how a topic behaves, so they do not make two configurations differ.
impl PartialEq for Given {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Given {}

/// What a topic has inherited from its broker's defaults.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inherited {
    /// Whether the topic was created from the broker's defaults, so that every setting without a value follows them.
    pub(crate) is_whole: bool,
    /// The values that came from the broker, in Kafka's notation.
    pub(crate) values: SortedMap<&'static str, String>,
}

/// The origin of a value does not change how a topic behaves, so it does not make two configurations differ.
impl PartialEq for Inherited {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Inherited {}

impl Inherited {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_whole && self.values.is_empty()
    }
}

/// The source of the timestamps of a topic's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[doc(alias = "message.timestamp.type")]
pub enum TimestampType {
    /// A record keeps the timestamp that its producer gave it.
    #[default]
    CreateTime,
    /// A record's timestamp is the broker's time when it was appended.
    LogAppendTime,
}

/// The codec in which a topic stores its batches. The broker recompresses a batch that arrives in another codec. It
/// also compresses those of in-process producers, so reading them then needs the feature `compression`. A build without
/// that feature stores them uncompressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[doc(alias = "compression.type")]
pub enum TopicCompression {
    /// Each batch is stored as its producer sent it.
    #[default]
    Producer,
    /// No compression.
    Uncompressed,
    /// gzip.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4.
    Lz4,
    /// Zstandard.
    Zstd,
}

/// The limits that decide when a topic deletes old records.
///
/// The limits apply to each partition separately. Whole segments are deleted, oldest first, as soon as any one limit
/// allows it. The active segment is normally kept. It is sealed and deleted only if all its records exceed the age
/// limit, or if they are all consumed and disk space is short.
///
/// The broker's housekeeping applies the limits [periodically](crate::BrokerBuilder::housekeeping_interval) to every
/// topic, whether or not the application has opened it. It also applies them to a partition with a size or record limit
/// whenever a segment rolls, and to all open partitions before a send is rejected for lack of space. Records that are not
/// yet durable are not deleted. A reader of deleted records keeps the batch that it holds, and then gets
/// [`Error::OffsetOutOfRange`] with the new log start.
///
/// ## Age, timestamps and clocks
/// Age compares a segment's latest timestamp, which a producer may have chosen, with the broker's clock. Two kinds of
/// records age from the time of their append instead: those without a timestamp (a negative one), and those whose timestamp
/// is far in the future. Far means more than an hour, or more than [`TopicConfig::timestamp_after_max`] if that is longer.
/// [`oldest_ahead_ms`](crate::PartitionMetrics::oldest_ahead_ms) shows timestamps that are ahead of the clock.
///
/// A clock that jumps back deletes nothing early. A clock that jumps forward looks like time that has passed.
///
/// ## Combining limits
/// Start with [`forever`](Self::forever), [`UNTIL_CONSUMED`](Self::UNTIL_CONSUMED), [`days`](Self::days) or
/// [`bytes`](Self::bytes()). Then chain [`max_age`](Self::max_age), [`max_bytes`](Self::max_bytes),
/// [`max_records`](Self::max_records) and [`until_consumed`](Self::until_consumed()) in any order.
///
/// ```
/// use headwater::Retention;
/// use std::time::Duration;
/// assert_eq!(Retention::days(7).age, Some(Duration::from_millis(604_800_000)));
/// let jobs = Retention::UNTIL_CONSUMED.max_bytes(10 << 30).max_age(Duration::from_hours(24));
/// assert_eq!(jobs, Retention::days(1).until_consumed().max_bytes(10 << 30));
/// assert_eq!(Retention::forever(), Retention::default());
/// ```
///
/// ## Crashes and the disk budget
///
/// The broker persists the new log start offset before it removes files, and the next open removes any that a crash has
/// left. The records that a size or record limit counts as remaining are fsynced first, unless the disk is too full for
/// that.
///
/// When the [disk budget](crate::BrokerBuilder::disk_budget) is nearly exhausted, the broker deletes early from topics
/// that have a retention limit: lowest [`TopicConfig::disk_priority`] first, and among equals the oldest segment first.
/// It never deletes records that are kept for ever or not yet consumed. If it cannot free space, sends fail with
/// [`Error::StorageFull`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// The minimum number of bytes to keep in each partition. The oldest segment is deleted only if at least this many
    /// bytes remain afterwards. Only stored batches count, not preallocated space. This does not cap disk usage; use
    /// the [disk budget](crate::BrokerBuilder::disk_budget) for that.
    #[doc(alias = "retention.bytes")]
    pub bytes: Option<u64>,
    /// Deletes a segment once its latest timestamp is older than this, or [its last append](TopicConfig::age_from_append).
    #[doc(alias = "retention.ms")]
    pub age: Option<Duration>,
    /// The minimum number of records to keep in each partition. The oldest segment is deleted only if at least this
    /// many records remain afterwards.
    pub records: Option<u64>,
    /// Whether to delete records once every consumer group has consumed them.
    ///
    /// Nothing is deleted in a partition until a group has committed there. A group with a commit in any partition of the
    /// topic counts in all of them, including added ones, so a Kafka client that commits in only some partitions keeps
    /// the records of the others until its group is deleted. The offsets of such a group never expire.
    ///
    /// A group that has members but has not committed yet protects all records from its start position on. If
    /// those members are Kafka clients, the start position is unknown, so the whole log is kept.
    ///
    /// The disk budget never deletes unconsumed records of such a topic: sends fail with [`Error::StorageFull`]
    /// instead. The topic's size, age and record limits, if set, can still delete unconsumed records.
    ///
    /// A queue counts as a group from the moment it is opened. Retention does not wait for transaction markers and
    /// aborted records: if nothing else retains a segment, the broker moves the group's committed offset past them.
    pub until_consumed: bool,
}

impl Retention {
    /// A retention that deletes the records that all groups have consumed, and has no other limit. See
    /// [`until_consumed`](field@Self::until_consumed).
    pub const UNTIL_CONSUMED: Self = Self::forever().until_consumed();

    /// Returns a retention without limits, which keeps all records.
    pub const fn forever() -> Self {
        Self { bytes: None, age: None, records: None, until_consumed: false }
    }

    /// Returns a retention that is limited by size. To add that limit to others, use [`max_bytes`](Self::max_bytes).
    pub const fn bytes(bytes: u64) -> Self {
        Self::forever().max_bytes(bytes)
    }

    /// Returns a retention that keeps records for this many days. See [`max_age`](Self::max_age) for other durations.
    pub const fn days(days: u32) -> Self {
        Self::forever().max_age(Duration::from_secs(days as u64 * 86_400))
    }

    /// Adds a limit on the age of records. See [`age`](field@Self::age).
    pub const fn max_age(self, age: Duration) -> Self {
        Self { age: Some(age), ..self }
    }

    /// Adds a limit on the size of each partition. Whole segments are deleted, so a partition keeps somewhat more. See
    /// [`bytes`](field@Self::bytes).
    pub const fn max_bytes(self, bytes: u64) -> Self {
        Self { bytes: Some(bytes), ..self }
    }

    /// Adds a limit on the number of records in each partition. Whole segments are deleted, so a partition keeps
    /// somewhat more. See [`records`](field@Self::records).
    pub const fn max_records(self, records: u64) -> Self {
        Self { records: Some(records), ..self }
    }

    /// Also deletes the records that all groups have consumed. To start a chain with this limit, write
    /// [`Retention::UNTIL_CONSUMED`].
    pub const fn until_consumed(self) -> Self {
        Self { until_consumed: true, ..self }
    }
}

/// The way in which a topic removes old records: by [`Retention`], by compaction, or both.
///
/// # Compaction
///
/// Housekeeping rewrites sealed segments, without interrupting consumers. [`TopicConfig::min_dirty_percent`],
/// [`TopicConfig::min_compaction_lag`] and [`TopicConfig::max_compaction_lag`] decide when. After a crash or failure,
/// the log is the old one or the compacted one. Compaction removes a record only if:
///
/// - a later committed record with the same key is fsynced, or
/// - its transaction was aborted, or
/// - it is a tombstone, the older records of its key are gone, and [`TopicConfig::delete_retention`] has passed.
///
/// ```
/// use headwater::{Broker, CleanupPolicy, Record, Start};
/// use std::collections::BTreeMap;
/// use std::time::Duration;
///
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let prices = broker.topic("prices").segment_bytes(64 << 10).cleanup_policy(CleanupPolicy::Compact).create()?;
/// let mut producer = prices.producer()?;
/// for cents in 0..200 {
///     let price = format!("{cents:>1000}");
///     producer.produce(Record::new(&price).key(["apple", "pear", "quince"][cents % 3]))?;
/// }
/// producer.produce(Record::tombstone("quince"))?; // deletes the key
/// assert!(broker.housekeep()?.records_compacted > 0);
///
/// let mut table = BTreeMap::new();
/// let mut read = 0;
/// let mut reader = prices.consumer(Start::Earliest).build()?;
/// while let Some(batch) = reader.poll(Duration::ZERO)? {
///     for record in &batch {
///         let key = record.key().expect("a key").to_vec();
///         if record.is_tombstone() { table.remove(&key) } else { table.insert(key, record.offset()) };
///         read += 1;
///     }
/// }
/// assert_eq!(Vec::from_iter(table.into_values()), [198, 199]); // the offsets of apple and pear
/// assert!(read < 201 && prices.offsets(0)?.end == 201); // fewer records, the same offsets
///
/// let rejected = producer.produce(Record::new(b"no key")).unwrap_err(); // a compacted topic requires a key
/// assert_eq!(rejected.kind(), "invalid_record");
/// # Ok(())
/// # }
/// ```
///
/// As in Kafka, compaction stops before the first segment that contains an open transaction, and removes a transaction
/// marker `delete_retention` after the last record of its transaction. It preserves the state of idempotent producers.
/// It leaves unreadable data unchanged, and keeps all tombstones and markers after it. Without the feature
/// `compression`, that includes segments with compressed batches.
///
/// A compressed batch keeps its codec, and is compressed harder if it would otherwise grow. If it still grows by more
/// than a quarter, as a batch of lz4's highest levels can, it is stored with gzip where that is smaller.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[doc(alias = "cleanup.policy")]
pub enum CleanupPolicy {
    /// Records are deleted by retention only. The topic is not compacted.
    #[default]
    Delete,
    /// Compaction keeps the latest record of each key forever. A record with a key and no value (a tombstone) deletes
    /// its key. Every record must have a key. Retention limits do not apply.
    Compact,
    /// Compaction keeps the latest record of each key, until retention deletes that record.
    CompactAndDelete,
    /// The topic is not compacted, and retention limits do not apply. This is Kafka's empty `cleanup.policy`.
    None,
}

impl CleanupPolicy {
    /// Returns whether the policy includes compaction.
    pub const fn compacts(self) -> bool {
        matches!(self, Self::Compact | Self::CompactAndDelete)
    }

    /// Returns whether the policy includes deletion by retention limits.
    pub const fn deletes(self) -> bool {
        matches!(self, Self::Delete | Self::CompactAndDelete)
    }
}

impl Default for TopicConfig {
    fn default() -> Self {
        Self {
            partitions: 1,
            segment_bytes: SEGMENT_BYTES_DEFAULT,
            max_message_bytes: MAX_MESSAGE_BYTES_DEFAULT,
            flush_messages: None,
            flush_interval: Some(Duration::from_secs(5)),
            retention: Retention::forever(),
            cleanup_policy: CleanupPolicy::default(),
            segment_age: Duration::from_secs(7 * 86_400),
            min_dirty_percent: 50,
            min_compaction_lag: Duration::ZERO,
            max_compaction_lag: None,
            timestamp_before_max: None,
            timestamp_after_max: None,
            timestamp_difference_max: None,
            delete_retention: Duration::from_secs(86_400),
            age_from_append: false,
            disk_priority: 0,
            atomic_batches: false,
            timestamp_type: TimestampType::default(),
            compression: TopicCompression::default(),
            gzip_level: -1,
            lz4_level: 9,
            zstd_level: 3,
            min_insync_replicas: 1,
            internal_segment_bytes: None,
            given: Given::default(),
            inherited: Inherited::default(),
        }
    }
}

/// The minimum value of `segment.bytes`.
pub const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// The maximum value of `segment.bytes`.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// The default value of `segment.bytes`.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 << 20;
/// The default value of `max.message.bytes`, which limits the size of a record batch.
pub const MAX_MESSAGE_BYTES_DEFAULT: u32 = 1 << 20;
/// The maximum number of partitions in a topic of a standalone broker. In a cluster, the maximum is 10,000.
pub const PARTITIONS_MAX: u32 = 100_000;
/// The maximum number of partitions in a topic of a cluster. Nodes of every release must accept a committed topic.
pub(crate) const PARTITIONS_MAX_IN_CLUSTER: u32 = 10_000;
/// The page size in bytes. The size of a segment file is a multiple of it.
pub(crate) const PAGE: u64 = 4096;

impl TopicConfig {
    /// Returns whether a record that is appended at `now` is so old that the retention would delete it early, unless its
    /// [age counts from its append](Self::age_from_append).
    #[doc(hidden)]
    pub fn expires_early(&self, timestamp: Timestamp, now: Timestamp) -> bool {
        /// How old a record may be, and still age by its timestamp. It is at most a tenth of the retention.
        const RECENT: Duration = Duration::from_secs(60);
        let is_old = |age: Duration| timestamp.0 < now.0.saturating_sub((age / 10).min(RECENT).as_millis() as i64);
        !self.age_from_append && self.retention.age.is_some_and(is_old)
    }

    /// Returns the maximum batch size in bytes at which four batches still fit into a segment of `segment_bytes`.
    pub(crate) fn batch_bytes_limit(segment_bytes: u64) -> u32 {
        u32::try_from(segment_bytes / 4 - 64).expect("a segment is at most 1 GiB")
    }

    /// Returns whether retention can ever delete records of the topic.
    pub(crate) fn has_retention(&self) -> bool {
        self.cleanup_policy.deletes() && self.retention != Retention::forever()
    }

    /// Returns whether the topic needs retention or compaction.
    pub(crate) fn has_cleanup(&self) -> bool {
        self.has_retention() || self.cleanup_policy.compacts()
    }

    /// Returns `max.compaction.lag.ms`, or `None` if it is not set or the topic is not compacted.
    pub(crate) fn compaction_deadline(&self) -> Option<Duration> {
        self.max_compaction_lag.filter(|_| self.cleanup_policy.compacts())
    }

    /// Returns the length of a segment file: `segment_bytes`, rounded up to a whole number of pages.
    pub(crate) fn segment_file_bytes(&self) -> u64 {
        self.internal_segment_bytes.unwrap_or(self.segment_bytes).next_multiple_of(PAGE)
    }

    /// Fails if the topic has more partitions than a cluster allows.
    pub(crate) fn check_for_cluster(&self) -> Result<()> {
        if self.partitions <= PARTITIONS_MAX_IN_CLUSTER {
            return Ok(());
        }
        let limit = format!("the allowed range in a cluster is 1 to {PARTITIONS_MAX_IN_CLUSTER}");
        Err(Error::InvalidConfig { setting: "partitions", value: self.partitions.to_string(), limit })
    }

    /// Checks that every setting is within its limits.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`], which names the setting, its value and the limit.
    pub fn check(&self) -> Result<()> {
        let refuse = |setting, value: String, limit: String| Err(Error::InvalidConfig { setting, value, limit });
        if !(1..=PARTITIONS_MAX).contains(&self.partitions) {
            return refuse(
                "partitions",
                self.partitions.to_string(),
                format!("the allowed range is 1 to {PARTITIONS_MAX}"),
            );
        }
        let segment = self.segment_bytes;
        if segment < SEGMENT_BYTES_MIN {
            return refuse("segment.bytes", segment.to_string(), format!("it must be at least {SEGMENT_BYTES_MIN}"));
        }
        // Only the field can exceed the maximum: `set` accepts Kafka's larger values, and stores the maximum.
        if segment > SEGMENT_BYTES_MAX {
            let limit = format!("the allowed range is {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}");
            return refuse("segment.bytes", segment.to_string(), limit);
        }
        let batch_limit = Self::batch_bytes_limit(SEGMENT_BYTES_MAX);
        if self.max_message_bytes > batch_limit {
            let limit = format!("the allowed range is 0 to {batch_limit}");
            return refuse("max.message.bytes", self.max_message_bytes.to_string(), limit);
        }
        if self.flush_messages == Some(0) {
            return refuse("flush.messages", "0".into(), "it must be at least 1".into());
        }
        if self.flush_interval.is_some_and(|interval| interval < Duration::from_millis(1)) {
            return refuse("flush.ms", "0".into(), "it must be at least 1; use `never` to disable timed fsyncs".into());
        }
        if self.segment_age < Duration::from_millis(1) {
            return refuse("segment.ms", "0".into(), "it must be at least 1".into());
        }
        if self.min_dirty_percent > 100 {
            let percent = f64::from(self.min_dirty_percent) / 100.0;
            return refuse("min.cleanable.dirty.ratio", percent.to_string(), "the allowed range is 0 to 1".into());
        }
        let least_lag = millis(self.min_compaction_lag).max(1);
        if let Some(lag) = self.max_compaction_lag.map(millis).filter(|lag| *lag < least_lag) {
            let limit = format!("it must be at least {least_lag}: positive, and no less than min.compaction.lag.ms");
            return refuse("max.compaction.lag.ms", lag.to_string(), limit);
        }
        if let Some(bytes) =
            self.internal_segment_bytes.filter(|it| !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(it))
        {
            let limit = format!("the allowed range is {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}");
            return refuse("internal.segment.bytes", bytes.to_string(), limit);
        }
        let numbers = [
            ("compression.gzip.level", if self.gzip_level == -1 { 1 } else { i64::from(self.gzip_level) }, 1, 9),
            ("compression.lz4.level", self.lz4_level.into(), 1, 17),
            ("compression.zstd.level", self.zstd_level.into(), -131_072, 22),
            ("min.insync.replicas", self.min_insync_replicas.into(), 1, i64::from(i32::MAX)),
        ];
        for (setting, number, min, max) in numbers {
            if !(min..=max).contains(&number) {
                return refuse(setting, number.to_string(), format!("the allowed range is {min} to {max}"));
            }
        }
        Ok(())
    }

    /// Derives the ID of a new topic from the random number `drawn`. The ID's low 32 bits (`TopicId::SHARD_BITS`)
    /// record whether the topic accepts atomic batches: they are all zero if it does, and otherwise at least one is
    /// set.
    pub(crate) fn id_from(&self, drawn: u128) -> TopicId {
        match TopicId(drawn) {
            _ if self.atomic_batches => TopicId(drawn & !TopicId::SHARD_BITS),
            id if id.is_in_first_shard() => TopicId(drawn | 1),
            id => id,
        }
    }

    /// Checks that the settings of `topic` may change from `before` to `self`.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the partition count would decrease, or if `atomic.batches` would change, which would
    /// move partitions to other shards.
    pub(crate) fn check_after(&self, before: &Self, topic: &TopicName) -> Result<()> {
        if self.atomic_batches != before.atomic_batches {
            return Err(Error::InvalidConfig {
                setting: "atomic.batches",
                value: self.atomic_batches.to_string(),
                limit: format!("it cannot be changed after {topic} was created; create another topic"),
            });
        }
        if self.partitions >= before.partitions {
            return Ok(());
        }
        Err(Error::InvalidConfig {
            setting: "partitions",
            value: self.partitions.to_string(),
            limit: format!("the partition count cannot be decreased, and {topic} has {}", before.partitions),
        })
    }
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_config_is_within_limits() {
        TopicConfig::default().check().expect("defaults are allowed");
    }

    #[test]
    fn out_of_range_error_names_setting_value_and_limit() {
        type Change = fn(&mut TopicConfig);
        let cases: [(Change, &str, &str); 8] = [
            (|c| c.partitions = 0, "partitions = 0", "1 to 100000"),
            (|c| c.partitions = 100_001, "partitions = 100001", "1 to 100000"),
            (|c| c.segment_bytes = 1000, "segment.bytes = 1000", "at least 65536"),
            (|c| c.segment_bytes = (1 << 30) + 1, "segment.bytes = 1073741825", "65536 to 1073741824"),
            (|c| c.max_message_bytes = 256 << 20, "max.message.bytes = 268435456", "0 to 268435392"),
            (|c| c.flush_messages = Some(0), "flush.messages = 0", "at least 1"),
            (|c| c.max_compaction_lag = Some(Duration::ZERO), "max.compaction.lag.ms = 0", "at least 1"),
            (
                |c| {
                    (c.min_compaction_lag, c.max_compaction_lag) =
                        (Duration::from_secs(2), Some(Duration::from_secs(1)))
                },
                "max.compaction.lag.ms = 1000",
                "at least 2000",
            ),
        ];
        for (change, what, limit) in cases {
            let mut config = TopicConfig::default();
            change(&mut config);
            let text = config.check().expect_err(what).to_string();
            assert!(text.contains(what) && text.contains(limit), "{text}");
        }
    }

    #[test]
    fn settings_round_trip_through_text() {
        let config = TopicConfig {
            partitions: 7,
            flush_messages: Some(9),
            flush_interval: None,
            retention: Retention::bytes(1 << 40).max_age(Duration::from_secs(9)).max_records(7).until_consumed(),
            cleanup_policy: CleanupPolicy::CompactAndDelete,
            segment_age: Duration::from_millis(1),
            min_dirty_percent: 29,
            min_compaction_lag: Duration::from_secs(3),
            max_compaction_lag: Some(Duration::from_secs(5)),
            timestamp_before_max: Some(Duration::from_secs(6)),
            timestamp_after_max: Some(Duration::ZERO),
            timestamp_difference_max: Some(Duration::from_secs(7)),
            delete_retention: Duration::from_secs(4),
            age_from_append: true,
            disk_priority: 5,
            atomic_batches: true,
            ..Default::default()
        };
        let mut read = TopicConfig::default();
        for (name, value) in config.entries() {
            read.set(name, &value).expect("a formatted setting should parse");
        }
        assert_eq!(read, config);
        assert!(read.set("retention.banana", "1").expect_err("unknown").to_string().contains("segment.bytes"));
        assert!(read.set("flush.ms", "soon").expect_err("not a number").to_string().contains("milliseconds"));
    }
}
