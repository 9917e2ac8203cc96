//! The rules by which the topic would reject a record, so that the import can apply them before it stores anything.

use std::time::{Duration, SystemTime};

use headwater::{Timestamp, TimestampType, TopicConfig};

use crate::args::position::format_time;
use crate::commands::import::batch::Entry;
use crate::commands::import::times::now;

/// The most that a batch of one record needs besides its key, value and headers: 61 bytes of batch header, and the
/// record's length, attributes, timestamp and offset.
const RECORD_OVERHEAD: usize = 61 + 5 + 1 + 10 + 5;
/// The length of JSON text that one record may always have.
const JSON_BYTES_MIN: usize = 16 << 20;
/// The most bytes that JSON needs for one byte of text, as in `\u0001`.
pub(super) const ESCAPE_FACTOR: usize = 6;

/// A topic's retention by age, as of the moment when its settings were read.
#[derive(Clone, Copy)]
pub(super) struct MaxAge {
    pub(super) age: Duration,
    cutoff: i64,
}

impl MaxAge {
    fn new(age: Duration) -> Self {
        Self { age, cutoff: now().0.saturating_sub(i64::try_from(age.as_millis()).unwrap_or(i64::MAX)) }
    }

    /// Returns whether a record with this timestamp is already too old.
    pub(super) fn expires(self, time: Timestamp) -> bool {
        time.0 != -1 && time.0 < self.cutoff
    }
}

/// The records that are already past a topic's retention.
#[derive(Clone, Copy, Default)]
pub(super) struct Expired {
    pub(super) count: u64,
    pub(super) first: Option<Timestamp>,
}

impl Expired {
    /// Counts those of `times` that are older than `retention`.
    pub(super) fn add(&mut self, retention: Option<MaxAge>, times: impl IntoIterator<Item = Timestamp>) {
        for time in times.into_iter().filter(|time| retention.is_some_and(|it| it.expires(*time))) {
            self.first.get_or_insert(time);
            self.count += 1;
        }
    }
}

/// The limits of a topic. The default has none, and stands for a topic whose settings the user may not read.
#[derive(Clone, Copy, Default)]
pub(super) struct Limits {
    message_bytes: Option<usize>,
    needs_key: bool,
    before_max: Option<Duration>,
    after_max: Option<Duration>,
    /// The age at which records are deleted, if that depends on the imported timestamps.
    pub(super) retention: Option<MaxAge>,
}

impl Limits {
    pub(super) fn new(config: &TopicConfig) -> Self {
        let mut limits = Self {
            message_bytes: Some(config.max_message_bytes as usize),
            needs_key: config.cleanup_policy.compacts(),
            ..Self::default()
        };
        if config.timestamp_type == TimestampType::CreateTime {
            limits.before_max = config.timestamp_before_max.or(config.timestamp_difference_max);
            limits.after_max = config.timestamp_after_max.or(config.timestamp_difference_max);
            limits.retention = config
                .retention
                .age
                .filter(|_| config.cleanup_policy.deletes() && !config.age_from_append)
                .map(MaxAge::new);
        }
        limits
    }

    /// Returns the length above which JSON text is not read into memory.
    pub(super) fn json_bytes(&self) -> usize {
        self.message_bytes.unwrap_or(0).saturating_mul(ESCAPE_FACTOR).max(JSON_BYTES_MIN)
    }

    /// Returns whether the topic accepts any record without headers whose key and value have at most `bytes` bytes.
    pub(super) fn accepts_all_up_to(&self, bytes: usize) -> bool {
        let size = RECORD_OVERHEAD + bytes + 2 * length_bytes(bytes) + 1;
        !self.needs_key && self.message_bytes.is_none_or(|limit| size <= limit)
    }

    pub(super) fn check(&self, entry: &Entry<'_>) -> Result<(), String> {
        let field = |bytes: Option<&[u8]>| bytes.map_or(1, |bytes| bytes.len() + length_bytes(bytes.len()));
        let headers = entry.headers.iter().map(|(name, value)| field(Some(name.as_bytes())) + field(value.as_deref()));
        let headers = length_bytes(entry.headers.len()) + headers.sum::<usize>();
        let size = RECORD_OVERHEAD + field(entry.key) + field(entry.value) + headers;
        if let Some(limit) = self.message_bytes.filter(|limit| size > *limit) {
            return Err(format!(
                "the record needs {size} bytes, but the topic's max.message.bytes is {limit}; raise it with `headwater \
                 topics create` or `alter` and `--set max.message.bytes={size}`"
            ));
        }
        if self.needs_key && entry.key.is_none() {
            return Err("the record has no key, but the topic is compacted; pass --key with a column that is never \
                        empty"
                .into());
        }
        self.check_time(entry.timestamp)
    }

    pub(super) fn check_time(&self, time: Timestamp) -> Result<(), String> {
        if (self.before_max.is_none() && self.after_max.is_none()) || time == Timestamp(-1) {
            return Ok(());
        }
        let now = Timestamp::from(SystemTime::now());
        let (limit, side) = if time < now { (self.before_max, "before") } else { (self.after_max, "after") };
        match limit.map(|limit| limit.as_millis()) {
            Some(limit) if u128::from(time.0.abs_diff(now.0)) > limit => Err(format!(
                "the timestamp {} is more than {limit} ms {side} now, which the topic's \
                 message.timestamp.{side}.max.ms forbids; change that setting, or pass `--time now`",
                format_time(time)
            )),
            _ => Ok(()),
        }
    }
}

/// Returns the size of `length` as a zigzag varint.
fn length_bytes(length: usize) -> usize {
    (length * 2 + 1).ilog2() as usize / 7 + 1
}
