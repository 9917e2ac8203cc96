//! The topics of the test, and the record that belongs at each offset.
//!
//! A record is a function of its topic, partition and offset. Any process can therefore check one without the log, and
//! a restarted writer needs no state.

use std::sync::LazyLock;

use headwater::{CleanupPolicy, ConsumerRecord, Record, Retention, Topic, TopicConfig};

use crate::random::Random;
use crate::support::SMALL;

/// A topic that loses no record, and gains partitions.
pub(super) const KEPT: &str = "kept";
/// A topic with retention by size, which gains partitions.
pub(super) const RETAINED: &str = "retained";
/// A topic whose log start is moved by `delete_records_before`.
pub(super) const TRIMMED: &str = "trimmed";
pub(super) const COMPACTED: &str = "compacted";
/// A compacted topic whose log start is moved by `delete_records_before`.
pub(super) const COMPACTED_TRIMMED: &str = "compacted-trimmed";
/// The topics that are never deleted.
pub(super) const PERMANENT: [&str; 5] = [KEPT, RETAINED, TRIMMED, COMPACTED, COMPACTED_TRIMMED];
/// The topics that are deleted and created again.
pub(super) const TEMPORARY: [&str; 2] = ["temporary-a", "temporary-b"];
/// The number of partitions that a topic is created with.
pub(super) const FIRST_PARTITIONS: u32 = 2;

/// The bytes that values are cut from. None is zero, so an unwritten part of a file never passes for a value.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = Random::new(0);
    (0..32 << 10).flat_map(|_| (random.next() | 0x0101_0101_0101_0101).to_le_bytes()).collect()
});

pub(super) fn config(topic: &str) -> TopicConfig {
    let mut config = TopicConfig::default();
    config.partitions = FIRST_PARTITIONS;
    config.segment_bytes = if [KEPT, TRIMMED].contains(&topic) { 8 * SMALL } else { SMALL };
    config.max_message_bytes = 16 << 20;
    config.min_dirty_percent = 10;
    match topic {
        RETAINED => config.retention = Retention::bytes(3 * SMALL),
        COMPACTED => config.cleanup_policy = CleanupPolicy::Compact,
        COMPACTED_TRIMMED => config.set("cleanup.policy", "compact,delete").expect("a valid policy"),
        _ => {}
    }
    config
}

/// One partition of one topic. A topic that is created again under its old name has new logs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LogId {
    /// The name of a permanent topic, or `name@id` for a temporary one. Every key starts with it.
    pub(super) label: String,
    pub(super) partition: u32,
}

impl LogId {
    pub(super) fn new(topic: &Topic, partition: u32) -> Self {
        let name = topic.name().as_str();
        let label = if PERMANENT.contains(&name) { name.to_owned() } else { format!("{name}@{}", topic.id()) };
        Self { label, partition }
    }

    /// Returns the log that `record` belongs to. Panics unless it is the record that belongs at its offset.
    pub(super) fn of_checked(record: &ConsumerRecord<'_>) -> Self {
        let (topic, partition, offset) = (record.topic().as_str(), record.partition(), record.offset());
        let key = String::from_utf8_lossy(record.key().unwrap_or_default());
        let log = Self { label: key.split('/').next().unwrap_or_default().to_owned(), partition };
        assert_eq!(log.label.split('@').next(), Some(topic), "wrong topic at offset {offset} of {topic}-{partition}");
        let expected = log.content(offset);
        assert_eq!(key, expected.key, "wrong key at offset {offset} of {log}");
        let value = (!record.is_tombstone()).then(|| record.value());
        assert!(value == expected.value, "wrong value at offset {offset} of {log}");
        log
    }

    pub(super) fn is_permanent(&self) -> bool {
        PERMANENT.contains(&&*self.label)
    }

    pub(super) fn is_compacted(&self) -> bool {
        [COMPACTED, COMPACTED_TRIMMED].contains(&&*self.label)
    }

    /// Returns whether the log start offset moves.
    pub(super) fn loses_its_start(&self) -> bool {
        [RETAINED, TRIMMED, COMPACTED_TRIMMED].contains(&&*self.label)
    }

    /// Returns the record that belongs at `offset`.
    pub(super) fn content(&self, offset: u64) -> Content {
        let log = u64::from(crc32fast::hash(self.label.as_bytes()) ^ self.partition);
        let mut random = Random::new(log << 32 ^ offset);
        let has_unique_key = random.one_in(8);
        let key = if has_unique_key { 1000 + offset } else { random.below(40) };
        // The broker stores batches below 4 KiB through its map, writes those up to 64 KiB with one `pwrite`, and
        // larger ones with two. The largest values also exceed a small segment.
        let len = match random.below(600) {
            _ if has_unique_key => 8,
            0 => (64 << 10) + random.index(64 << 10),
            1..12 => (4 << 10) + random.index(40 << 10),
            _ => random.index(200),
        };
        let value = &NOISE[random.index(NOISE.len() - len)..][..len];
        let is_tombstone = !has_unique_key && random.one_in(10);
        Content { key: format!("{}/{key}", self.label), value: (!is_tombstone).then_some(value), has_unique_key }
    }
}

impl std::fmt::Display for LogId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {}", self.label, self.partition)
    }
}

/// The key and value of a record.
pub(super) struct Content {
    pub(super) key: String,
    /// The value, or `None` for a tombstone.
    pub(super) value: Option<&'static [u8]>,
    /// Whether no other record has this key, so that compaction must keep the record.
    pub(super) has_unique_key: bool,
}

impl Content {
    pub(super) fn record(&self, partition: u32) -> Record<'_> {
        let record = match self.value {
            Some(value) => Record::new(value).key(&self.key),
            None => Record::tombstone(&self.key),
        };
        record.partition(partition)
    }
}
