//! The configuration of a durable topic, and the table of its Kafka-style settings.

use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};

/// What holds for one topic: decided when it is created, kept with it, and [altered](crate::Topic::alter) later.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TopicConfig {
    /// How many partitions. 1 to 10,000; default 1. Can be made more later, never fewer.
    #[doc(alias = "num.partitions")]
    pub partitions: u32,
    /// Size of a segment file in bytes. 64 KiB to 1 GiB; default 64 MiB. Files are rounded up to a multiple of 4 KiB,
    /// and a batch that does not fit gets a larger segment of its own.
    #[doc(alias = "segment.bytes")]
    pub segment_bytes: u64,
    /// The largest record batch in bytes, as encoded: a record may be that large less about 100 bytes.
    /// 1 KiB to 256 MiB less 64 bytes, whatever the size of segments; default 1 MiB.
    #[doc(alias = "max.message.bytes")]
    pub max_message_bytes: u32,
    /// Sync when this many records are not yet on the disk, whatever their acks. Default: never by count.
    #[doc(alias = "flush.messages")]
    pub flush_messages: Option<u64>,
    /// Sync when something has not been on the disk for this long, whatever its acks. Default: 5 s.
    #[doc(alias = "flush.ms")]
    pub flush_interval: Option<Duration>,
    /// What is let go, and when. Default: nothing.
    pub retention: Retention,
    /// Whether old records of a key are let go. Default: [`CleanupPolicy::Delete`], they are not.
    #[doc(alias = "cleanup.policy")]
    pub cleanup_policy: CleanupPolicy,
    /// Begin a new segment once the last one's first record is this old: only whole, sealed segments are let go or
    /// compacted. Default: 7 days.
    #[doc(alias = "segment.ms")]
    pub segment_age: Duration,
    /// Compact once this many percent of the sealed bytes were never compacted. 0 to 100; default 50.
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
    /// Kafka's older setting for both timestamp limits. It applies to each of the two that is not set. Default: no limit.
    #[doc(alias = "message.timestamp.difference.max.ms")]
    pub timestamp_difference_max: Option<Duration>,
    /// How long a tombstone outlives its first compaction, so that a reader that comes by more often than that sees
    /// every deletion. Default: 24 hours.
    #[doc(alias = "delete.retention.ms")]
    pub delete_retention: Duration,
    /// Who gives way first when the broker's disk budget is spent: the topic with the lower number. Default: 0.
    pub disk_priority: u8,
    /// Whether it takes atomic batches. A cluster then has all its partitions in the first shard, beside the groups'
    /// offsets: on every node, and led by one. Fixed when the topic is created. Default: no.
    #[doc(alias = "atomic.batches")]
    pub atomic_batches: bool,
}

/// The limits by which a topic deletes records: whole segments, oldest first, as soon as one of the limits allows it. Each
/// partition counts for itself. The active segment stays, but it is sealed and deleted too once all its records are older
/// than the age, or once they are consumed and space is short.
///
/// The broker's housekeeping applies the limits [periodically](crate::BrokerBuilder::housekeeping_interval) to every
/// topic, whether or not the program has opened it. Records that are not yet durable are not deleted. A reader of deleted
/// records keeps the batch that it holds, and then gets [`Error::OffsetOutOfRange`] with the new log start.
///
/// ## Age, timestamps and clocks
/// Age compares a segment's latest timestamp, which a producer may have chosen, with the broker's clock. Two kinds of
/// records age from the time of their append instead: those without a timestamp (a negative one), and those whose timestamp
/// is far in the future. Far means more than an hour, or more than [`TopicConfig::timestamp_after_max`] if that is longer.
/// [`oldest_ahead_ms`](crate::PartitionMetrics::oldest_ahead_ms) shows timestamps that are ahead of the clock.
///
/// A clock that jumps back deletes nothing early. A clock that jumps forward looks like time that has passed.
///
/// ```
/// use headwater::Retention;
/// use std::time::Duration;
/// let week_or_10_gib = Retention::bytes(10 << 30).age(Duration::from_secs(7 * 86_400));
/// assert_eq!(week_or_10_gib.bytes, Some(10 << 30));
/// assert_eq!(Retention::forever(), Retention::default());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Retention {
    /// Keeps at least the newest so many bytes of each partition: a segment is deleted only if that much remains. Stored
    /// batches count, not preallocated space, so this is no ceiling: that is the
    /// [disk budget](crate::BrokerBuilder::disk_budget).
    #[doc(alias = "retention.bytes")]
    pub bytes: Option<u64>,
    /// No record whose segment's latest timestamp is older than this.
    #[doc(alias = "retention.ms")]
    pub age: Option<Duration>,
    /// Keeps at least the newest so many records of each partition: a segment is deleted only if that many remain.
    pub records: Option<u64>,
    /// Nothing that every group has passed which has committed in the partition; as long as there is no such group,
    /// everything. A group that has members and has not committed there needs everything from where it began; what a
    /// client at the Kafka port begins with is not known, so such a group needs it all.
    ///
    /// The disk budget never deletes unconsumed records of such a topic: sends fail with [`Error::StorageFull`] instead.
    /// The topic's other limits, if it has any, still apply to them.
    pub until_consumed: bool,
}

impl Retention {
    /// Nothing is let go.
    pub const fn forever() -> Self {
        Self { bytes: None, age: None, records: None, until_consumed: false }
    }

    /// By size; see [`bytes`](Self::bytes).
    pub const fn bytes(bytes: u64) -> Self {
        Self { bytes: Some(bytes), ..Self::forever() }
    }

    /// Also by age; see [`age`](Self::age).
    pub const fn age(self, age: Duration) -> Self {
        Self { age: Some(age), ..self }
    }

    /// Also by count; see [`records`](Self::records).
    pub const fn records(self, records: u64) -> Self {
        Self { records: Some(records), ..self }
    }

    /// Also what all groups have passed; see [`until_consumed`](Self::until_consumed).
    pub const fn until_consumed(self) -> Self {
        Self { until_consumed: true, ..self }
    }
}

/// What becomes of old records besides [`Retention`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[doc(alias = "cleanup.policy")]
pub enum CleanupPolicy {
    /// Only retention lets go of them. Every record is kept until then.
    #[default]
    Delete,
    /// Only the last record of each key is kept, for ever; a record with a key and no value (a tombstone) deletes its
    /// key. Every record must have a key. Retention's limits do not apply.
    Compact,
    /// Both: the last record of each key, until retention lets go of it.
    CompactAndDelete,
}

impl CleanupPolicy {
    /// Whether old records of a key are let go.
    pub const fn compacts(self) -> bool {
        matches!(self, Self::Compact | Self::CompactAndDelete)
    }

    /// Whether retention applies.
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
            disk_priority: 0,
            atomic_batches: false,
        }
    }
}

/// The smallest segment, in bytes.
pub const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// The largest segment, in bytes.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// A segment's size unless a topic says otherwise, in bytes.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 << 20;
/// A topic's largest batch unless it says otherwise, in bytes.
pub const MAX_MESSAGE_BYTES_DEFAULT: u32 = 1 << 20;
/// Partitions a topic may have.
pub const PARTITIONS_MAX: u32 = 10_000;
/// Segment files are whole pages.
pub(crate) const PAGE: u64 = 4096;

impl TopicConfig {
    /// Returns the largest batch of which four fit into a segment of `segment_bytes`.
    pub(crate) fn batch_bytes_limit(segment_bytes: u64) -> u32 {
        u32::try_from(segment_bytes / 4 - 64).expect("a segment is at most 1 GiB")
    }

    /// Returns `max.compaction.lag.ms` if it applies, which it does to compacted topics only.
    pub(crate) fn compaction_deadline(&self) -> Option<Duration> {
        self.max_compaction_lag.filter(|_| self.cleanup_policy.compacts())
    }

    /// Returns the size of an ordinary segment file.
    pub(crate) fn segment_file_bytes(&self) -> u64 {
        self.segment_bytes.next_multiple_of(PAGE)
    }

    /// Returns these settings as older nodes of a cluster accept them. Those nodes require segments of whole pages that
    /// hold four of the largest batches, so only `segment_bytes` can differ.
    pub(crate) fn for_older_nodes(&self) -> Self {
        let least = self.segment_bytes.max((u64::from(self.max_message_bytes) + 64) * 4);
        Self { segment_bytes: least.checked_next_multiple_of(PAGE).unwrap_or(least), ..self.clone() }
    }

    /// Whether `seen` is what a node of this release or of the first one knows as these settings.
    pub(crate) fn is_seen_as(&self, seen: &Self) -> bool {
        self == seen || self.for_older_nodes() == *seen
    }

    /// Refuses the settings that nodes of the first release do not know.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] names the first such setting that is set.
    pub(crate) fn check_for_older_nodes(&self) -> Result<()> {
        let is_new = |name: &str| name == "max.compaction.lag.ms" || name.starts_with("message.timestamp.");
        let Some((setting, value)) = self.entries().into_iter().find(|(name, _)| is_new(name)) else { return Ok(()) };
        let limit = "a node of the cluster runs a release without this setting; upgrade all nodes first".into();
        Err(Error::InvalidConfig { setting, value, limit })
    }

    /// Checks every limit.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] names the setting, the value and the limit.
    pub fn check(&self) -> Result<()> {
        let refuse = |setting, value: String, limit: String| Err(Error::InvalidConfig { setting, value, limit });
        if !(1..=PARTITIONS_MAX).contains(&self.partitions) {
            return refuse("partitions", self.partitions.to_string(), format!("1 to {PARTITIONS_MAX} are allowed"));
        }
        let segment = self.segment_bytes;
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&segment) {
            let limit = format!("{SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX} are allowed");
            return refuse("segment.bytes", segment.to_string(), limit);
        }
        let batch_limit = Self::batch_bytes_limit(SEGMENT_BYTES_MAX);
        if !(1024..=batch_limit).contains(&self.max_message_bytes) {
            let limit = format!("1024 to {batch_limit} are allowed");
            return refuse("max.message.bytes", self.max_message_bytes.to_string(), limit);
        }
        if self.flush_messages == Some(0) {
            return refuse("flush.messages", "0".into(), "at least 1 is allowed".into());
        }
        if self.flush_interval.is_some_and(|interval| interval < Duration::from_millis(1)) {
            return refuse("flush.ms", "0".into(), "at least 1 is allowed; leave it out for never".into());
        }
        if self.segment_age < Duration::from_millis(1) {
            return refuse("segment.ms", "0".into(), "at least 1 is allowed".into());
        }
        if self.min_dirty_percent > 100 {
            let percent = f64::from(self.min_dirty_percent) / 100.0;
            return refuse("min.cleanable.dirty.ratio", percent.to_string(), "0 to 1 is allowed".into());
        }
        let least_lag = millis(self.min_compaction_lag).max(1);
        if let Some(lag) = self.max_compaction_lag.map(millis).filter(|lag| *lag < least_lag) {
            let limit = format!("it must be at least {least_lag}: positive, and no less than min.compaction.lag.ms");
            return refuse("max.compaction.lag.ms", lag.to_string(), limit);
        }
        Ok(())
    }

    /// The id of a new topic with these settings, from a number that was drawn.
    pub(crate) fn id_from(&self, drawn: u128) -> TopicId {
        match TopicId(drawn) {
            _ if self.atomic_batches => TopicId(drawn & !TopicId::SHARD_BITS),
            id if id.is_in_first_shard() => TopicId(drawn | 1),
            id => id,
        }
    }

    /// Checks that a topic can have these settings after others.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if it would lose partitions, or they would have to move to other shards.
    pub(crate) fn check_after(&self, before: &Self, topic: &TopicName) -> Result<()> {
        if self.atomic_batches != before.atomic_batches {
            return Err(Error::InvalidConfig {
                setting: "atomic.batches",
                value: self.atomic_batches.to_string(),
                limit: format!("it stays as it was when {topic} was created; create another topic"),
            });
        }
        if self.partitions >= before.partitions {
            return Ok(());
        }
        Err(Error::InvalidConfig {
            setting: "partitions",
            value: self.partitions.to_string(),
            limit: format!("a topic keeps what it has, and {topic} has {}", before.partitions),
        })
    }

    /// Sets one setting from text: the layer that files, command lines and Kafka's admin requests go through.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a name or a value that is not understood. Limits are checked by
    /// [`check`](Self::check), since they depend on one another.
    pub fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let setting = SETTINGS.iter().find(|setting| setting.name == name).ok_or_else(|| Error::InvalidConfig {
            setting: "setting",
            value: name.chars().take(100).collect(),
            limit: format!("known are {}", SETTINGS.map(|setting| setting.name).join(", ")),
        })?;
        (setting.parse)(self, value).ok_or_else(|| Error::InvalidConfig {
            setting: setting.name,
            value: value.chars().take(100).collect(),
            limit: format!("{} is expected", setting.expects),
        })
    }

    /// Every setting by name, as text that [`set`](Self::set) reads back; settings that are off are left out.
    pub fn entries(&self) -> Vec<(&'static str, String)> {
        SETTINGS.iter().filter_map(|setting| Some((setting.name, (setting.show)(self)?))).collect()
    }
}

/// One row of the table that ties a setting to its text.
struct Setting {
    name: &'static str,
    expects: &'static str,
    parse: fn(&mut TopicConfig, &str) -> Option<()>,
    show: fn(&TopicConfig) -> Option<String>,
}

const SETTINGS: [Setting; 20] = [
    Setting {
        name: "partitions",
        expects: "a whole number",
        parse: |config, text| text.parse().ok().map(|n| config.partitions = n),
        show: |config| Some(config.partitions.to_string()),
    },
    Setting {
        name: "segment.bytes",
        expects: "a whole number of bytes",
        parse: |config, text| text.parse().ok().map(|n| config.segment_bytes = n),
        show: |config| Some(config.segment_bytes.to_string()),
    },
    Setting {
        name: "max.message.bytes",
        expects: "a whole number of bytes",
        parse: |config, text| text.parse().ok().map(|n| config.max_message_bytes = n),
        show: |config| Some(config.max_message_bytes.to_string()),
    },
    Setting {
        name: "flush.messages",
        expects: "a whole number of records, or `never`",
        parse: |config, text| optional(text).map(|n| config.flush_messages = n),
        show: |config| Some(show_optional(config.flush_messages)),
    },
    Setting {
        name: "flush.ms",
        expects: "a whole number of milliseconds, or `never`",
        parse: |config, text| optional(text).map(|n| config.flush_interval = n.map(Duration::from_millis)),
        show: |config| Some(show_optional(config.flush_interval.map(millis))),
    },
    Setting {
        name: "retention.bytes",
        expects: "a whole number of bytes, or `never`",
        parse: |config, text| optional(text).map(|n| config.retention.bytes = n),
        show: |config| Some(show_optional(config.retention.bytes)),
    },
    Setting {
        name: "retention.ms",
        expects: "a whole number of milliseconds, or `never`",
        parse: |config, text| optional(text).map(|n| config.retention.age = n.map(Duration::from_millis)),
        show: |config| Some(show_optional(config.retention.age.map(millis))),
    },
    Setting {
        name: "retention.records",
        expects: "a whole number of records, or `never`",
        parse: |config, text| optional(text).map(|n| config.retention.records = n),
        show: |config| Some(show_optional(config.retention.records)),
    },
    Setting {
        name: "retention.consumed",
        expects: "`true` or `false`",
        parse: |config, text| text.parse().ok().map(|is| config.retention.until_consumed = is),
        show: |config| Some(config.retention.until_consumed.to_string()),
    },
    Setting {
        name: "cleanup.policy",
        expects: "`delete`, `compact` or `compact,delete`",
        parse: |config, text| {
            config.cleanup_policy = match text {
                "delete" => CleanupPolicy::Delete,
                "compact" => CleanupPolicy::Compact,
                "compact,delete" | "delete,compact" => CleanupPolicy::CompactAndDelete,
                _ => return None,
            };
            Some(())
        },
        show: |config| {
            let text = match config.cleanup_policy {
                CleanupPolicy::Delete => "delete",
                CleanupPolicy::Compact => "compact",
                CleanupPolicy::CompactAndDelete => "compact,delete",
            };
            Some(text.into())
        },
    },
    Setting {
        name: "segment.ms",
        expects: "a whole number of milliseconds",
        parse: |config, text| text.parse().ok().map(|n| config.segment_age = Duration::from_millis(n)),
        show: |config| Some(millis(config.segment_age).to_string()),
    },
    Setting {
        name: "min.cleanable.dirty.ratio",
        expects: "a number from 0 to 1",
        parse: |config, text| {
            let ratio: f64 = text.parse().ok()?;
            // Between 0 and 100 by then: the cast loses only what is behind the point.
            (0.0..=1.0).contains(&ratio).then(|| config.min_dirty_percent = (ratio * 100.0).round() as u8)
        },
        show: |config| Some((f64::from(config.min_dirty_percent) / 100.0).to_string()),
    },
    Setting {
        name: "min.compaction.lag.ms",
        expects: "a whole number of milliseconds",
        parse: |config, text| text.parse().ok().map(|n| config.min_compaction_lag = Duration::from_millis(n)),
        show: |config| Some(millis(config.min_compaction_lag).to_string()),
    },
    Setting {
        name: "delete.retention.ms",
        expects: "a whole number of milliseconds",
        parse: |config, text| text.parse().ok().map(|n| config.delete_retention = Duration::from_millis(n)),
        show: |config| Some(millis(config.delete_retention).to_string()),
    },
    Setting {
        name: "disk.priority",
        expects: "a whole number from 0 to 255",
        parse: |config, text| text.parse().ok().map(|n| config.disk_priority = n),
        show: |config| Some(config.disk_priority.to_string()),
    },
    Setting {
        name: "atomic.batches",
        expects: "`true` or `false`",
        parse: |config, text| text.parse().ok().map(|is| config.atomic_batches = is),
        // Left out where it is off: a release that does not know it can then read the list of topics (F-3).
        show: |config| config.atomic_batches.then(|| true.to_string()),
    },
    // These are also left out unless they are set, because older nodes of a cluster reject names that they do not know.
    Setting {
        name: "max.compaction.lag.ms",
        expects: "a whole number of milliseconds, or `never`",
        parse: |config, text| optional(text).map(|n| config.max_compaction_lag = n.map(Duration::from_millis)),
        show: |config| config.max_compaction_lag.map(|limit| millis(limit).to_string()),
    },
    Setting {
        name: "message.timestamp.before.max.ms",
        expects: "a whole number of milliseconds, or `never`",
        parse: |config, text| optional(text).map(|n| config.timestamp_before_max = n.map(Duration::from_millis)),
        show: |config| config.timestamp_before_max.map(|limit| millis(limit).to_string()),
    },
    Setting {
        name: "message.timestamp.after.max.ms",
        expects: "a whole number of milliseconds, or `never`",
        parse: |config, text| optional(text).map(|n| config.timestamp_after_max = n.map(Duration::from_millis)),
        show: |config| config.timestamp_after_max.map(|limit| millis(limit).to_string()),
    },
    Setting {
        name: "message.timestamp.difference.max.ms",
        expects: "a whole number of milliseconds, or `never`",
        parse: |config, text| optional(text).map(|n| config.timestamp_difference_max = n.map(Duration::from_millis)),
        show: |config| config.timestamp_difference_max.map(|limit| millis(limit).to_string()),
    },
];

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn show_optional(number: Option<u64>) -> String {
    number.map_or_else(|| NEVER.to_string(), |number| number.to_string())
}

const NEVER: &str = "never";
/// The same in Kafka's words: some settings have the one, some the other.
const NEVER_IN_KAFKA: [&str; 2] = ["-1", "9223372036854775807"];

fn optional(text: &str) -> Option<Option<u64>> {
    if text == NEVER || NEVER_IN_KAFKA.contains(&text) { Some(None) } else { text.parse().ok().map(Some) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alter_from_an_outdated_segment_size_is_not_taken_for_current() {
        let [old, now] = [1 << 20, 2 << 20].map(|segment_bytes| TopicConfig { segment_bytes, ..Default::default() });
        assert!(!now.is_seen_as(&old));
        assert!(now.is_seen_as(&now) && now.is_seen_as(&now.for_older_nodes()));
    }

    #[test]
    fn the_defaults_are_within_their_own_limits() {
        TopicConfig::default().check().expect("defaults are allowed");
    }

    #[test]
    fn a_value_outside_a_limit_is_refused_with_setting_value_and_limit() {
        type Change = fn(&mut TopicConfig);
        let cases: [(Change, &str, &str); 8] = [
            (|c| c.partitions = 0, "partitions = 0", "1 to 10000"),
            (|c| c.partitions = 10_001, "partitions = 10001", "1 to 10000"),
            (|c| c.segment_bytes = 1000, "segment.bytes = 1000", "65536 to 1073741824"),
            (|c| c.segment_bytes = (1 << 30) + 1, "segment.bytes = 1073741825", "65536 to 1073741824"),
            (|c| c.max_message_bytes = 256 << 20, "max.message.bytes = 268435456", "1024 to 268435392"),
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
    fn settings_survive_the_way_through_text() {
        let config = TopicConfig {
            partitions: 7,
            flush_messages: Some(9),
            flush_interval: None,
            retention: Retention::bytes(1 << 40).age(Duration::from_secs(9)).records(7).until_consumed(),
            cleanup_policy: CleanupPolicy::CompactAndDelete,
            segment_age: Duration::from_millis(1),
            min_dirty_percent: 29,
            min_compaction_lag: Duration::from_secs(3),
            max_compaction_lag: Some(Duration::from_secs(5)),
            timestamp_before_max: Some(Duration::from_secs(6)),
            timestamp_after_max: Some(Duration::ZERO),
            timestamp_difference_max: Some(Duration::from_secs(7)),
            delete_retention: Duration::from_secs(4),
            disk_priority: 5,
            atomic_batches: true,
            ..Default::default()
        };
        let mut read = TopicConfig::default();
        for (name, value) in config.entries() {
            read.set(name, &value).expect("what was shown can be read");
        }
        assert_eq!(read, config);
        assert!(read.set("retention.banana", "1").expect_err("unknown").to_string().contains("segment.bytes"));
        assert!(read.set("flush.ms", "soon").expect_err("not a number").to_string().contains("milliseconds"));
    }
}
