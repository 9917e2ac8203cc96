//! The table of topic settings: their names, syntax and documentation, and the field of [`TopicConfig`] behind each.
//!
//! The library, the Kafka port, the command line and the stored formats all use this table.

use std::str::FromStr;
use std::time::Duration;

use crate::common::config::syntax::{Syntax, ValueType, list_items};
use crate::common::config::topic::{
    CleanupPolicy, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, TimestampType, TopicCompression, TopicConfig, millis,
};

/// One topic setting.
#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) name: &'static str,
    pub(crate) syntax: Syntax,
    /// The name of Kafka's broker setting that holds the default.
    pub(crate) broker_name: Option<&'static str>,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) doc: &'static str,
    /// Whether the setting is described only while a topic overrides it.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) is_hidden: bool,
    pub(crate) effect: Effect,
    /// Kafka's value for "no limit", if the setting accepts [`NEVER`].
    pub(super) unlimited: Option<&'static str>,
    /// The values that the field can hold. A valid number outside this range acts as the nearest one in it.
    pub(super) usable: Option<(u64, u64)>,
}

/// What a setting changes.
#[derive(Debug)]
pub(crate) enum Effect {
    /// A field, with the functions that convert it to and from its stored text.
    Field { read: fn(&TopicConfig) -> String, write: fn(&mut TopicConfig, &str) -> Option<()> },
    /// Nothing: the setting tunes something that this broker does not have. Its value is only stored and described.
    Inert { default: &'static str },
}

/// The stored text of a limit that is not set.
pub(super) const NEVER: &str = "never";
pub(super) const LONG_MAX: &str = "9223372036854775807";
pub(crate) const PARTITIONS: &str = "partitions";
/// The settings that decide whether a broker deletes records. Kafka's defaults do, and Headwater's do not.
pub(crate) const DELETION_SETTINGS: [&str; 3] = ["retention.ms", "retention.bytes", "cleanup.policy"];
pub(crate) const AGE_FROM_APPEND: &str = "retention.from.append";
pub(super) const ATOMIC_BATCHES: &str = "atomic.batches";

impl Setting {
    const fn new(name: &'static str, syntax: Syntax, effect: Effect, doc: &'static str) -> Self {
        Self { name, syntax, broker_name: None, doc, is_hidden: false, effect, unlimited: None, usable: None }
    }

    const fn broker(self, name: &'static str) -> Self {
        Self { broker_name: Some(name), ..self }
    }

    const fn unlimited(self, value: &'static str) -> Self {
        Self { unlimited: Some(value), ..self }
    }

    const fn usable(self, min: u64, max: u64) -> Self {
        Self { usable: Some((min, max)), ..self }
    }

    const fn hidden(self) -> Self {
        Self { is_hidden: true, ..self }
    }

    pub(crate) fn find(name: &str) -> Option<&'static Self> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }
}

/// The Rust type of a field, with its stored text.
trait Stored: Sized {
    fn print(&self) -> String;
    fn parse(text: &str) -> Option<Self>;
}

macro_rules! stored_as_displayed {
    ($($type:ty),*) => {$(
        impl Stored for $type {
            fn print(&self) -> String {
                self.to_string()
            }

            fn parse(text: &str) -> Option<Self> {
                Self::from_str(text).ok()
            }
        }
    )*};
}
stored_as_displayed!(bool, u8, u32, i32, u64);

macro_rules! stored_as_word {
    ($type:ty, $words:ident: $($variant:ident = $word:literal),*) => {
        const $words: &[&str] = &[$($word),*];

        impl Stored for $type {
            fn print(&self) -> String {
                match self { $(Self::$variant => $word.into()),* }
            }

            fn parse(text: &str) -> Option<Self> {
                match text { $($word => Some(Self::$variant),)* _ => None }
            }
        }
    };
}
stored_as_word!(TimestampType, TIMESTAMP_TYPES: CreateTime = "CreateTime", LogAppendTime = "LogAppendTime");
stored_as_word!(TopicCompression, COMPRESSION_TYPES:
    Uncompressed = "uncompressed", Zstd = "zstd", Lz4 = "lz4", Snappy = "snappy", Gzip = "gzip", Producer = "producer");

impl Stored for Duration {
    fn print(&self) -> String {
        millis(*self).to_string()
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self::from_millis)
    }
}

impl<T: Stored> Stored for Option<T> {
    fn print(&self) -> String {
        self.as_ref().map_or_else(|| NEVER.into(), T::print)
    }

    /// Kafka writes "no limit" as a negative number in some settings, and as `Long.MAX_VALUE` in others.
    fn parse(text: &str) -> Option<Self> {
        let is_unlimited = text == NEVER || text.parse().is_ok_and(|number: i64| number < 0 || number == i64::MAX);
        if is_unlimited { Some(None) } else { T::parse(text).map(Some) }
    }
}

impl Stored for CleanupPolicy {
    fn print(&self) -> String {
        let words = [self.compacts().then_some("compact"), self.deletes().then_some("delete")];
        words.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "" => Some(Self::None),
            "delete" => Some(Self::Delete),
            "compact" => Some(Self::Compact),
            "compact,delete" | "delete,compact" => Some(Self::CompactAndDelete),
            _ => None,
        }
    }
}

macro_rules! field {
    ($($path:ident).+) => {
        Effect::Field {
            read: |config| config.$($path).+.print(),
            write: |config, text| Stored::parse(text).map(|value| config.$($path).+ = value),
        }
    };
}

const fn inert(default: &'static str) -> Effect {
    Effect::Inert { default }
}

const DIRTY_RATIO: Effect = Effect::Field {
    read: |config| (f64::from(config.min_dirty_percent) / 100.0).to_string(),
    write: |config, text| {
        let ratio: f64 = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio))?;
        // Round down, so that compaction never starts later than asked. The margin keeps 0.29 from becoming 28%.
        config.min_dirty_percent = (ratio * 100.0 + 1e-9) as u8;
        Some(())
    },
};

const GZIP_LEVEL: Syntax = Syntax::Checked {
    value_type: ValueType::Int,
    expected: "a whole number from 1 to 9, or -1 for the default",
    is_valid: |text| matches!(text.parse(), Ok(-1 | 1..=9_i32)),
};

/// The syntax of `segment.bytes`. [`TopicConfig::check`] enforces the lower limit.
const SEGMENT_SIZE: Syntax = Syntax::Checked {
    value_type: ValueType::Int,
    expected: "a whole number of bytes from 65536 to 2147483647; a value above 1073741824 acts as 1073741824",
    is_valid: |text| !text.starts_with('-'),
};
const REPLICA_LIST: Syntax = Syntax::Checked {
    value_type: ValueType::List,
    expected: "`*`, or a list of the form `partition:broker,partition:broker`",
    is_valid: |text| {
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let is_replica = |item: &str| item.split_once(':').is_some_and(|(a, b)| is_number(a) && is_number(b));
        text == "*" || list_items(text).into_iter().all(|item| item.is_empty() || is_replica(item))
    },
};

const NO_TIERED_STORAGE: Syntax = Syntax::Checked {
    value_type: ValueType::Boolean,
    expected: "`false`, because tiered storage is not supported",
    is_valid: |text| text == "false",
};

const FORMAT_VERSION: Syntax = Syntax::Checked {
    value_type: ValueType::String,
    expected: "a Kafka version, such as `3.0-IV1`",
    is_valid: |text| text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_graphic()),
};

const INT_MAX: i32 = i32::MAX;
const TIERED: &str = "Has no effect: it applies only with tiered storage, which is not supported.";
const THROTTLED: &str = "Has no effect: it selects replicas for a replication quota, and no such quota can be set.";
const ONE_FORMAT: &str = "Has no effect: only record format v2 is supported. Kafka 4 has removed this setting.";

/// The number of settings at the start of [`SETTINGS`] that the first release knows.
pub(crate) const FIRST_RELEASE_COUNT: usize = 16;
/// The number of settings at the start of [`SETTINGS`] that the nodes of feature level 6 know.
#[cfg(feature = "network")]
pub(crate) const LEVEL_6_COUNT: usize = 43;

/// All topic settings, in the order in which they are stored.
#[rustfmt::skip]
pub(crate) static SETTINGS: [Setting; 47] = [
    Setting::new(PARTITIONS, Syntax::Int(0, INT_MAX), field!(partitions), "The number of partitions."),
    Setting::new("segment.bytes", SEGMENT_SIZE, field!(segment_bytes),
        "The size of a segment file. At least 64 KiB. A value above 1 GiB acts as 1 GiB.")
        .broker("log.segment.bytes").usable(0, SEGMENT_BYTES_MAX),
    Setting::new("max.message.bytes", Syntax::Int(0, INT_MAX), field!(max_message_bytes),
        "The largest record batch that the topic accepts. No batch can exceed 256 MiB.")
        .broker("message.max.bytes").usable(0, SEGMENT_BYTES_MAX / 4 - 64),
    Setting::new("flush.messages", Syntax::Long(1), field!(flush_messages),
        "The number of unsynced records that triggers an fsync.")
        .broker("log.flush.interval.messages").unlimited(LONG_MAX),
    Setting::new("flush.ms", Syntax::Long(0), field!(flush_interval),
        "The time after which unsynced records are fsynced. 0 acts as 1.")
        .broker("log.flush.interval.ms").unlimited(LONG_MAX).usable(1, u64::MAX),
    Setting::new("retention.bytes", Syntax::Long(i64::MIN), field!(retention.bytes),
        "The bytes to keep in each partition before old segments are deleted. Negative for no limit.")
        .broker("log.retention.bytes").unlimited("-1"),
    Setting::new("retention.ms", Syntax::Long(-1), field!(retention.age),
        "The age at which a segment is deleted. -1 for no limit.")
        .broker("log.retention.ms").unlimited("-1"),
    Setting::new("retention.records", Syntax::Long(-1), field!(retention.records),
        "The records to keep in each partition before old segments are deleted. -1 for no limit. Not in Kafka.")
        .unlimited("-1"),
    Setting::new("retention.consumed", Syntax::Boolean, field!(retention.until_consumed),
        "Whether to delete records that every consumer group has consumed. Not in Kafka."),
    Setting::new("cleanup.policy", Syntax::ListOf(&["compact", "delete"]), field!(cleanup_policy),
        "How old records are removed: by retention, by compaction, by both, or, if the list is empty, never.")
        .broker("log.cleanup.policy"),
    Setting::new("segment.ms", Syntax::Long(1), field!(segment_age),
        "The age at which the active segment is rolled.")
        .broker("log.roll.ms"),
    Setting::new("min.cleanable.dirty.ratio", Syntax::Ratio, DIRTY_RATIO,
        "The uncompacted share of a partition at which compaction runs, rounded down to a whole percentage.")
        .broker("log.cleaner.min.cleanable.ratio"),
    Setting::new("min.compaction.lag.ms", Syntax::Long(0), field!(min_compaction_lag),
        "Records younger than this are not compacted.")
        .broker("log.cleaner.min.compaction.lag.ms"),
    Setting::new("delete.retention.ms", Syntax::Long(0), field!(delete_retention),
        "How long a tombstone is kept after its first compaction.")
        .broker("log.cleaner.delete.retention.ms"),
    Setting::new("disk.priority", Syntax::Int(0, 255), field!(disk_priority),
        "When the disk budget is exhausted, topics with a lower number lose data first. Not in Kafka."),
    Setting::new(ATOMIC_BATCHES, Syntax::Boolean, field!(atomic_batches),
        "Whether the topic accepts atomic batches across partitions. Fixed at creation. Not in Kafka.")
        .hidden(),
    Setting::new("max.compaction.lag.ms", Syntax::Long(1), field!(max_compaction_lag),
        "The longest time that a record waits for compaction.")
        .broker("log.cleaner.max.compaction.lag.ms").unlimited(LONG_MAX),
    Setting::new("message.timestamp.before.max.ms", Syntax::Long(0), field!(timestamp_before_max),
        "How far a record's timestamp may be behind the broker's clock.")
        .broker("log.message.timestamp.before.max.ms").unlimited(LONG_MAX),
    Setting::new("message.timestamp.after.max.ms", Syntax::Long(0), field!(timestamp_after_max),
        "How far a record's timestamp may be ahead of the broker's clock.")
        .broker("log.message.timestamp.after.max.ms").unlimited(LONG_MAX),
    Setting::new("message.timestamp.difference.max.ms", Syntax::Long(0), field!(timestamp_difference_max),
        "The limit on timestamps in each direction that has none of its own. Kafka 4 has removed this setting.")
        .unlimited(LONG_MAX).hidden(),
    Setting::new("message.timestamp.type", Syntax::OneOf(TIMESTAMP_TYPES), field!(timestamp_type),
        "Whether records keep the producer's timestamp or get the time of their append.")
        .broker("log.message.timestamp.type"),
    Setting::new("compression.type", Syntax::OneOf(COMPRESSION_TYPES), field!(compression),
        "The codec in which batches are stored. `producer` keeps them as they arrive.")
        .broker("compression.type"),
    Setting::new("compression.gzip.level", GZIP_LEVEL, field!(gzip_level),
        "The level at which the broker compresses with gzip.")
        .broker("compression.gzip.level"),
    Setting::new("compression.lz4.level", Syntax::Int(1, 17), field!(lz4_level),
        "Has no effect: the broker's LZ4 encoder has one level, and every level decodes alike.")
        .broker("compression.lz4.level"),
    Setting::new("compression.zstd.level", Syntax::Int(-131_072, 22), field!(zstd_level),
        "The level at which the broker compresses with Zstandard. Levels below -7 count as -7.")
        .broker("compression.zstd.level"),
    Setting::new("min.insync.replicas", Syntax::Int(1, INT_MAX), field!(min_insync_replicas),
        "The number of in-sync replicas below which a write with acks=all is refused.")
        .broker("min.insync.replicas"),
    Setting::new("internal.segment.bytes", Syntax::Int(0, INT_MAX), field!(internal_segment_bytes),
        "Replaces segment.bytes, for tests. A value below 64 KiB acts as 64 KiB.")
        .usable(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX).hidden(),
    Setting::new(AGE_FROM_APPEND, Syntax::Boolean, field!(age_from_append),
        "Whether a record's age counts from its append, and not from its timestamp. Not in Kafka.")
        .hidden(),
    Setting::new("unclean.leader.election.enable", Syntax::Boolean, inert("false"),
        "Has no effect: only a replica with all committed records can become the leader.")
        .broker("unclean.leader.election.enable"),
    Setting::new("leader.replication.throttled.replicas", REPLICA_LIST, inert(""), THROTTLED),
    Setting::new("follower.replication.throttled.replicas", REPLICA_LIST, inert(""), THROTTLED),
    Setting::new("index.interval.bytes", Syntax::Int(0, INT_MAX), inert("4096"),
        "Has no effect: the broker chooses the density of its indexes.")
        .broker("log.index.interval.bytes"),
    Setting::new("segment.index.bytes", Syntax::Int(4, INT_MAX), inert("10485760"),
        "Has no effect: an index grows with its segment.")
        .broker("log.index.size.max.bytes"),
    Setting::new("segment.jitter.ms", Syntax::Long(0), inert("0"),
        "Has no effect: a segment rolls at segment.ms, the latest time that any jitter allows.")
        .broker("log.roll.jitter.ms"),
    Setting::new("preallocate", Syntax::Boolean, inert("false"),
        "Has no effect: the broker decides when to preallocate a segment.")
        .broker("log.preallocate"),
    Setting::new("file.delete.delay.ms", Syntax::Long(0), inert("60000"),
        "Has no effect: a read of a deleted segment finishes safely without a delay.")
        .broker("log.segment.delete.delay.ms"),
    Setting::new("remote.storage.enable", NO_TIERED_STORAGE, inert("false"),
        "Can only be false: tiered storage is not supported."),
    Setting::new("remote.log.copy.disable", Syntax::Boolean, inert("false"), TIERED),
    Setting::new("remote.log.delete.on.disable", Syntax::Boolean, inert("false"), TIERED),
    Setting::new("local.retention.bytes", Syntax::Long(-2), inert("-2"), TIERED).broker("log.local.retention.bytes"),
    Setting::new("local.retention.ms", Syntax::Long(-2), inert("-2"), TIERED).broker("log.local.retention.ms"),
    Setting::new("message.format.version", FORMAT_VERSION, inert("3.0-IV1"), ONE_FORMAT).hidden(),
    Setting::new("message.downconversion.enable", Syntax::Boolean, inert("true"), ONE_FORMAT).hidden(),
    Setting::new("remote.copy.lag.ms", Syntax::Long(-1), inert("0"), TIERED).broker("log.remote.copy.lag.ms"),
    Setting::new("remote.copy.lag.bytes", Syntax::Long(-1), inert("-1"), TIERED).broker("log.remote.copy.lag.bytes"),
    Setting::new("max.decompressed.message.bytes", Syntax::Int(1, INT_MAX - 8), inert("2147483639"),
        "Has no effect: the broker limits what a whole request may decompress to.")
        .broker("max.decompressed.message.bytes"),
    Setting::new("errors.deadletterqueue.group.enable", Syntax::Boolean, inert("false"),
        "Has no effect: a share group keeps its dead jobs in its queue."),
];
