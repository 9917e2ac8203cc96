//! Classifies a log's appends, which decides how they are written and how much of the file is prepared ahead of them.
//!
//! A store through the map dirties a whole folio, which can have 2 MiB, and the next fsync writes all of it. So the pattern
//! follows the fsyncs that the log really gets, whoever asks for them: a thread, a task, `flush.ms` or a checkpoint.

use crate::common::types::{Offset, Timestamp};
use crate::log::flush::Flush;
use crate::storage::segment::writer::WritePattern;

/// The number of bytes between two fsyncs from which the workload counts as streaming.
const STREAM_BYTES: u64 = 256 << 10;
/// The number of consecutive small fsyncs that end a stream if no caller waits for them. A roll or a compaction causes one or two.
const SMALL_SYNCS: u8 = 3;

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
    /// The log's flushed offset at the last append, and the bytes that have been appended since it changed.
    flushed: Offset,
    bytes_since: u64,
    /// The moving average of `bytes_since` at an fsync.
    bytes_per_sync: u64,
    /// The number of further small fsyncs after which the pattern is [`WritePattern::Synced`].
    small_syncs_left: u8,
    /// The bytes appended since the log was opened.
    bytes_total: u64,
    /// The time at which the current measurement of the rate began.
    period_start: Timestamp,
    /// `bytes_total` at that time.
    bytes_before_period: u64,
    /// The bytes per [`AHEAD_MS`] according to the last measurement.
    rate: u64,
}

impl Workload {
    /// Creates the history of a log that is fsynced up to `flushed`.
    pub(super) fn new(flushed: Offset) -> Self {
        Self {
            flushed,
            bytes_since: 0,
            bytes_per_sync: 0,
            small_syncs_left: 1,
            bytes_total: 0,
            period_start: Timestamp(0),
            bytes_before_period: 0,
            rate: 0,
        }
    }

    /// Records an append of `bytes` bytes at time `now` and returns its pattern.
    #[inline]
    pub(super) fn record(&mut self, bytes: u64, flush: &Flush, now: Timestamp) -> WritePattern {
        let elapsed = now.0.abs_diff(self.period_start.0);
        if elapsed >= AHEAD_MS {
            self.rate = (self.bytes_total - self.bytes_before_period) * AHEAD_MS / elapsed;
            self.period_start = now;
            self.bytes_before_period = self.bytes_total;
        }
        let flushed = flush.flushed();
        if flushed != self.flushed {
            let left = self.small_syncs_left.saturating_sub(1);
            self.small_syncs_left = if flush.is_awaited_directly(self.flushed) { 0 } else { left };
            self.bytes_per_sync = (3 * self.bytes_per_sync + self.bytes_since.min(STREAM_BYTES)) / 4;
            self.flushed = flushed;
            self.bytes_since = 0;
        }
        self.add(bytes);
        // The fsync after a roll is a direct one, and must not end the stream of a busy log that uses the shared log.
        // Frequent fsyncs for `flush.messages` or `flush.ms` must.
        let is_shared = self.small_syncs_left == 0
            && self.rate >= BUSY_RATE
            && self.bytes_per_sync >= STREAM_BYTES / 4
            && flush.uses_shared_log();
        if is_shared {
            self.small_syncs_left = SMALL_SYNCS + 1;
        }
        if self.small_syncs_left > 0 { WritePattern::Stream } else { WritePattern::Synced }
    }

    /// Adds `bytes` to the appends since the last fsync that [`record`](Self::record) has seen.
    pub(super) fn add(&mut self, bytes: u64) {
        self.bytes_total += bytes;
        self.bytes_since += bytes;
        if self.bytes_since >= STREAM_BYTES {
            self.small_syncs_left = SMALL_SYNCS + 1; // the next fsync is not a small one
        }
    }

    /// Returns whether the log has kept up a stream of about 2 MB/s or more.
    pub(super) fn is_busy(&self) -> bool {
        self.small_syncs_left > 0 && self.rate >= BUSY_RATE && self.bytes_total >= BUSY_TOTAL
    }

    /// Returns how many bytes to prefault ahead of streaming appends.
    #[inline]
    pub(super) fn pages_ahead(&self) -> u64 {
        let ahead = AHEAD_MAX.min(self.rate.max(self.bytes_total - self.bytes_before_period));
        if ahead < AHEAD_MIN { 0 } else { ahead }
    }

    /// Returns how many zeros to write ahead of synced appends, if the average fsync covers `bytes_per_sync` bytes.
    pub(super) fn zeros_ahead(&self, bytes_per_sync: Option<u64>) -> u64 {
        let pays = bytes_per_sync.is_some_and(|bytes| bytes < ZEROS_BELOW) && self.bytes_total >= ZEROS_MIN;
        if pays { ZEROS_MAX.min(self.bytes_total) } else { 0 }
    }
}
