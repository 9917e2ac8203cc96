//! Classifies a log's appends, which decides how they are written and how much of the file is prepared ahead of them.

use crate::common::types::Timestamp;
use crate::storage::segment::writer::{SegmentWriter, WritePattern};

/// The number of bytes appended without a blocking fsync after which the workload counts as streaming.
const STREAM_BYTES: u64 = 1 << 20;
/// The batch size from which the workload always counts as streaming.
const STREAM_BATCH_BYTES: u64 = 256 << 10;

/// The period, in milliseconds, whose streaming appends get their pages prefaulted. All logs together therefore
/// prefault no more than the broker appends in that time.
const AHEAD_MS: u64 = 16;
/// The limits on the prefaulted bytes of one log. Less than the minimum is not worth waking a thread.
const AHEAD_MIN: u64 = 256 << 10;
const AHEAD_MAX: u64 = 4 << 20;

/// The average bytes per fsync below which blocks are written with zeros in advance. The zeros double the data that is
/// written, and save each fsync a journal commit of about three blocks.
const ZEROS_BELOW: u64 = 12 << 10;
/// The limits on the bytes that are written with zeros in advance. A producer's fsync may have to wait for them.
const ZEROS_MIN: u64 = 32 << 10;
const ZEROS_MAX: u64 = 1 << 20;

/// The recent history of one log's appends.
#[derive(Debug)]
pub(super) struct Workload {
    /// The log's count of blocking fsync requests at the last append. A change means that a producer has waited for an
    /// fsync, and resets `bytes_since`, the count of bytes appended without such a wait.
    syncs_awaited: u64,
    bytes_since: u64,
    /// The bytes appended since the log was opened.
    bytes_total: u64,
    /// The time at which the current measurement of the rate began, and `bytes_total` at that time.
    period: (Timestamp, u64),
    /// The bytes per [`AHEAD_MS`] according to the last measurement.
    rate: u64,
}

impl Workload {
    pub(super) fn new() -> Self {
        Self { syncs_awaited: 0, bytes_since: STREAM_BYTES, bytes_total: 0, period: (Timestamp(0), 0), rate: 0 }
    }

    /// Records an append of `bytes` bytes at time `now` and returns its pattern. `syncs_awaited` is the log's count of
    /// blocking fsync requests.
    #[inline]
    pub(super) fn record(&mut self, bytes: u64, syncs_awaited: u64, now: Timestamp) -> WritePattern {
        let elapsed = now.0.abs_diff(self.period.0.0);
        if elapsed >= AHEAD_MS {
            self.rate = (self.bytes_total - self.period.1) * AHEAD_MS / elapsed;
            self.period = (now, self.bytes_total);
        }
        self.bytes_total += bytes;
        if bytes >= STREAM_BATCH_BYTES {
            self.bytes_since = STREAM_BYTES;
        } else if syncs_awaited != self.syncs_awaited {
            (self.syncs_awaited, self.bytes_since) = (syncs_awaited, 0);
        }
        self.bytes_since += bytes;
        if self.bytes_since > STREAM_BYTES { WritePattern::Stream } else { WritePattern::Synced }
    }

    /// Returns how many bytes after the end of `current` should be prepared for more appends of this pattern.
    #[inline]
    pub(super) fn ahead(&self, pattern: WritePattern, current: &SegmentWriter) -> u64 {
        let (ahead, min) = match pattern {
            WritePattern::Stream => (AHEAD_MAX.min(self.rate.max(self.bytes_total - self.period.1)), AHEAD_MIN),
            WritePattern::Synced => {
                let pays = current.segment().bytes_per_sync().is_some_and(|bytes| bytes < ZEROS_BELOW);
                (if pays { ZEROS_MAX.min(self.bytes_total) } else { 0 }, ZEROS_MIN)
            }
        };
        if ahead < min { 0 } else { ahead }
    }
}
