//! A topic's current configuration, which can be altered while its logs are being written.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::rewrite::Compressor;
use crate::common::config::{SEGMENT_BYTES_DEFAULT, SEGMENT_BYTES_MIN, TimestampType, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::types::{Timestamp, TopicName};
use crate::platform::counter::ChangeCount;
use crate::platform::sync::plain::RwLock;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Clock;

/// The value that a setting's atomic copy holds when that setting is disabled.
const NEVER: u64 = u64::MAX;

/// One hour, Kafka's default for `message.timestamp.after.max.ms`. Retention always uses a record's timestamp if it is
/// less than this far in the future.
const TRUSTED_AHEAD_MS: u64 = 3_600_000;

/// Chooses the segment size of the topics that have the default `segment.bytes`, so that it suits a small disk or disk
/// budget.
///
/// Retention deletes whole segments, so a partition exceeds its limit by up to two of them, and may have two more
/// preallocated. These four take at most half of the space, over all partitions.
#[derive(Debug)]
pub(crate) struct SegmentSizer {
    /// The most disk space that the broker can use, in bytes, if that is known.
    space: Option<u64>,
    /// The number of partitions with retention or compaction.
    partitions: AtomicU64,
}

impl SegmentSizer {
    pub(crate) fn new(space: Option<u64>) -> Self {
        Self { space, partitions: AtomicU64::new(0) }
    }

    /// Returns the most disk space that the broker can use, if that is known.
    #[cfg(feature = "queues")]
    pub(crate) fn space(&self) -> Option<u64> {
        self.space
    }

    /// Sets the number of partitions with retention or compaction.
    pub(crate) fn set_partitions(&self, partitions: u64) {
        // Relaxed: using a stale count once more is harmless.
        self.partitions.store(partitions, Ordering::Relaxed);
    }

    /// Returns the number of partitions with retention or compaction.
    pub(crate) fn partitions(&self) -> u64 {
        get(&self.partitions)
    }

    /// Returns the segment size for a topic with or without retention or compaction. It is a power of two, so that it
    /// seldom changes.
    fn segment_bytes(&self, has_cleanup: bool) -> u64 {
        let shares = if has_cleanup { 8 * self.partitions().max(2) } else { 16 };
        let bytes = self.space.map_or(u64::MAX, |space| space / shares);
        1 << bytes.clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_DEFAULT).ilog2()
    }
}

/// The configuration that all partitions of a topic share. The values that every append needs are copied into atomics,
/// so reading them takes no lock.
#[derive(Debug)]
pub(crate) struct Settings {
    /// The full configuration. The lock is held only to clone or replace the `Arc`.
    config: RwLock<Arc<TopicConfig>>,
    segment_bytes: AtomicU64,
    max_message_bytes: AtomicU64,
    flush_messages: AtomicU64,
    flush_ms: AtomicU64,
    segment_age_ms: AtomicU64,
    timestamp_before_ms: AtomicU64,
    timestamp_after_ms: AtomicU64,
    /// 1 if the topic is compacted, otherwise 0.
    compacts: AtomicU64,
    /// 1 if the topic has retention or compaction, otherwise 0.
    has_cleanup: AtomicU64,
    /// 1 if the topic has `LogAppendTime`, otherwise 0.
    stamps_append_time: AtomicU64,
    /// 1 if the topic has `retention.from.append`, otherwise 0.
    ages_from_append: AtomicU64,
    /// 1 if the topic does not keep the producer's codec, otherwise 0.
    has_codec: AtomicU64,
    min_in_sync: AtomicU64,
    changes: ChangeCount,
    sizer: Option<Arc<SegmentSizer>>,
}

impl Settings {
    pub(crate) fn new(config: Arc<TopicConfig>) -> Self {
        let settings = Self {
            config: RwLock::new(Arc::clone(&config)),
            segment_bytes: AtomicU64::new(0),
            max_message_bytes: AtomicU64::new(0),
            flush_messages: AtomicU64::new(0),
            flush_ms: AtomicU64::new(0),
            segment_age_ms: AtomicU64::new(0),
            timestamp_before_ms: AtomicU64::new(0),
            timestamp_after_ms: AtomicU64::new(0),
            compacts: AtomicU64::new(0),
            has_cleanup: AtomicU64::new(0),
            stamps_append_time: AtomicU64::new(0),
            ages_from_append: AtomicU64::new(0),
            has_codec: AtomicU64::new(0),
            min_in_sync: AtomicU64::new(0),
            changes: ChangeCount::new(),
            sizer: None,
        };
        settings.alter(config);
        settings
    }

    /// Lets `sizer` choose the segment size while the topic has the default.
    pub(crate) fn sized_by(self, sizer: &Arc<SegmentSizer>) -> Self {
        Self { sizer: Some(Arc::clone(sizer)), ..self }
    }

    /// Returns the current configuration of the topic.
    pub(crate) fn config(&self) -> Arc<TopicConfig> {
        Arc::clone(&self.config.read())
    }

    /// Replaces the configuration. Each value takes effect the next time that it is read.
    pub(crate) fn alter(&self, config: Arc<TopicConfig>) {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(NEVER);
        let set = |cell: &AtomicU64, value| {
            // Relaxed: the values are independent, and using a stale one once more is harmless.
            cell.store(value, Ordering::Relaxed);
        };
        set(&self.segment_bytes, config.segment_file_bytes());
        set(&self.max_message_bytes, u64::from(config.max_message_bytes));
        set(&self.flush_messages, config.flush_messages.unwrap_or(NEVER));
        set(&self.flush_ms, config.flush_interval.map_or(NEVER, millis));
        // Only sealed segments are compacted.
        set(
            &self.segment_age_ms,
            millis(config.segment_age.min(config.compaction_deadline().unwrap_or(Duration::MAX))),
        );
        let limit = |limit: Option<Duration>| limit.or(config.timestamp_difference_max).map_or(NEVER, millis);
        set(&self.timestamp_before_ms, limit(config.timestamp_before_max));
        set(&self.timestamp_after_ms, limit(config.timestamp_after_max));
        set(&self.compacts, u64::from(config.cleanup_policy.compacts()));
        set(&self.has_cleanup, u64::from(config.has_cleanup()));
        set(&self.stamps_append_time, u64::from(config.timestamp_type == TimestampType::LogAppendTime));
        set(&self.ages_from_append, u64::from(config.age_from_append));
        set(&self.has_codec, u64::from(Compressor::of(&config).is_some()));
        set(&self.min_in_sync, u64::from(config.min_insync_replicas));
        *self.config.write() = config;
        self.changes.record();
    }

    /// Returns how often the configuration has been replaced.
    #[inline(always)]
    pub(super) fn changes(&self) -> u64 {
        self.changes.value()
    }

    /// Returns the file size of the next segment, in bytes.
    pub(crate) fn segment_bytes(&self) -> u64 {
        match (get(&self.segment_bytes), &self.sizer) {
            (SEGMENT_BYTES_DEFAULT, Some(sizer)) => sizer.segment_bytes(get(&self.has_cleanup) != 0),
            (bytes, _) => bytes,
        }
    }

    /// Returns the bytes from which an active segment is too large for the disk `budget`, or `None` if none of the topic's
    /// segments is ever deleted. All such active segments together take at most half of the budget.
    pub(crate) fn active_bytes_max(&self, budget: u64) -> Option<u64> {
        let sizer = self.sizer.as_ref().filter(|_| get(&self.has_cleanup) != 0)?;
        Some(match get(&self.segment_bytes) {
            SEGMENT_BYTES_DEFAULT => sizer.segment_bytes(true),
            _ => (budget / 2 / sizer.partitions().max(1)).max(SEGMENT_BYTES_MIN),
        })
    }

    /// Returns the maximum size of a batch, in bytes.
    pub(crate) fn max_message_bytes(&self) -> usize {
        get(&self.max_message_bytes) as usize
    }

    /// Returns the number of appended records that triggers a background fsync, if one is set.
    pub(crate) fn flush_messages(&self) -> Option<u64> {
        Some(get(&self.flush_messages)).filter(|records| *records != NEVER)
    }

    /// Returns how long a record may wait for a background fsync, if a limit is set.
    pub(crate) fn flush_interval(&self) -> Option<Duration> {
        Some(get(&self.flush_ms)).filter(|ms| *ms != NEVER).map(Duration::from_millis)
    }

    /// Returns whether the topic is compacted, in which case every record must have a key.
    pub(crate) fn compacts(&self) -> bool {
        get(&self.compacts) != 0
    }

    /// Returns whether records get the broker's time in place of the producer's (`LogAppendTime`).
    #[inline]
    pub(crate) fn stamps_append_time(&self) -> bool {
        get(&self.stamps_append_time) != 0
    }

    /// Returns whether retention ignores the timestamps of records.
    #[inline]
    pub(crate) fn ages_from_append(&self) -> bool {
        get(&self.ages_from_append) != 0
    }

    /// Returns the compressor for the topic's `compression.type`, or `None` if it keeps the producer's codec.
    #[inline]
    pub(crate) fn compressor(&self) -> Option<Compressor> {
        if self.has_codec() { Compressor::of(&self.config.read()) } else { None }
    }

    /// Returns whether the topic has a [`compressor`](Self::compressor).
    #[inline]
    pub(crate) fn has_codec(&self) -> bool {
        get(&self.has_codec) != 0
    }

    /// Returns the topic's `min.insync.replicas`.
    #[inline]
    pub(crate) fn min_in_sync(&self) -> usize {
        get(&self.min_in_sync) as usize
    }

    /// Returns the age of a segment's first record at which the log rolls, in milliseconds.
    pub(crate) fn segment_age_ms(&self) -> u64 {
        get(&self.segment_age_ms)
    }

    /// Returns the timestamps that records may have now, or `None` if the topic has no limit or replaces them.
    pub(crate) fn timestamp_window(&self, clock: &Clock) -> Option<TimestampWindow> {
        let before = get(&self.timestamp_before_ms);
        let after = get(&self.timestamp_after_ms);
        ((before != NEVER || after != NEVER) && !self.stamps_append_time()).then(|| {
            let now = clock.now().0;
            let earliest = now.saturating_sub_unsigned(before);
            let latest = now.saturating_add_unsigned(after);
            TimestampWindow { earliest: Timestamp(earliest), latest: Timestamp(latest) }
        })
    }

    /// Returns how far in the future a record's timestamp may be, in milliseconds, for retention to use it. Beyond
    /// that, retention uses the append time.
    pub(crate) fn trusted_ahead_ms(&self) -> u64 {
        match get(&self.timestamp_after_ms) {
            NEVER => TRUSTED_AHEAD_MS,
            allowed => allowed.max(TRUSTED_AHEAD_MS),
        }
    }
}

/// The inclusive range of record timestamps that a topic accepts at a given time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimestampWindow {
    earliest: Timestamp,
    latest: Timestamp,
}

impl TimestampWindow {
    /// Returns whether a record may have this timestamp. As in Kafka, one without a timestamp is always accepted.
    pub(crate) fn allows(self, timestamp: Timestamp) -> bool {
        timestamp == Timestamp(-1) || (self.earliest..=self.latest).contains(&timestamp)
    }

    /// Checks the timestamp of a record for `topic`.
    pub(crate) fn check(self, timestamp: Timestamp, topic: &TopicName) -> Result<()> {
        if self.allows(timestamp) {
            return Ok(());
        }
        let Self { earliest, latest } = self;
        Err(Error::InvalidTimestamp { topic: topic.to_string(), timestamp, earliest, latest })
    }
}

fn get(cell: &AtomicU64) -> u64 {
    // Relaxed: the values are independent, and using a stale one once more is harmless.
    cell.load(Ordering::Relaxed)
}
