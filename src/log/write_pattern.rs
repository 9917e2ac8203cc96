//! Classifies a log's appends, which decides how they are written and how much of the file is prepared ahead of them.

use crate::common::types::Timestamp;
use crate::storage::segment::writer::WritePattern;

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

/// The bytes per [`AHEAD_MS`] from which a log is busy, and the bytes that it must have appended in total.
const BUSY_RATE: u64 = 32 << 10;
const BUSY_TOTAL: u64 = 96 << 10;

/// The average bytes per fsync below which blocks are written with zeros in advance. For larger fsyncs, writing
/// everything twice costs about as much time as it saves.
const ZEROS_BELOW: u64 = 32 << 10;
/// The limits on the bytes that are written with zeros in advance. One fsync of a producer writes up to half of them.
const ZEROS_MIN: u64 = 32 << 10;
const ZEROS_MAX: u64 = 512 << 10;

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
    /// blocking fsync requests. `uses_shared_log` returns whether the last fsync was of the shared log, and not of the segment.
    #[inline]
    pub(super) fn record(
        &mut self,
        bytes: u64,
        syncs_awaited: u64,
        uses_shared_log: impl FnOnce() -> bool,
        now: Timestamp,
    ) -> WritePattern {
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
        } else if self.bytes_since < STREAM_BYTES && uses_shared_log() {
            self.bytes_since = STREAM_BYTES;
        }
        self.bytes_since += bytes;
        if self.bytes_since > STREAM_BYTES { WritePattern::Stream } else { WritePattern::Synced }
    }

    /// Returns whether the log has kept up a stream of about 2 MB/s or more.
    pub(super) fn is_busy(&self) -> bool {
        self.bytes_since > STREAM_BYTES && self.rate >= BUSY_RATE && self.bytes_total >= BUSY_TOTAL
    }

    /// Returns how many bytes to prefault ahead of streaming appends.
    #[inline]
    pub(super) fn pages_ahead(&self) -> u64 {
        let ahead = AHEAD_MAX.min(self.rate.max(self.bytes_total - self.period.1));
        if ahead < AHEAD_MIN { 0 } else { ahead }
    }

    /// Returns how many zeros to write ahead of synced appends, if the average fsync covers `bytes_per_sync` bytes.
    pub(super) fn zeros_ahead(&self, bytes_per_sync: Option<u64>) -> u64 {
        let pays = bytes_per_sync.is_some_and(|bytes| bytes < ZEROS_BELOW) && self.bytes_total >= ZEROS_MIN;
        if pays { ZEROS_MAX.min(self.bytes_total) } else { 0 }
    }
}
