//! The appends for which the writer has made all its decisions in advance.
//!
//! A full append decides whether to roll, allocate, fsync, prefault or fail. In a stream of small batches the answers are
//! nearly always those of the last append. So a full append opens a window, and a batch inside it is only stored and published.
//! A decision depends on one of four things, each of which ends the window:
//!
//! - **WINDOW-1** The position. The window ends before the allocated blocks do, so the disk budget, the free space and the
//!   segment's size cannot matter inside it.
//! - **WINDOW-2** The time. The window lasts for one tick of the clock.
//! - **WINDOW-3** What other threads change: a setting, an fsync, a failure or the deletion. Each is counted in
//!   [`Log::changes`](super::Log::changes).
//! - **WINDOW-4** The writer's own state. Whatever else changes it closes the window.
//!
//! Permissions, quotas and the limits of a record are not decisions of the writer. Producers check them for every record. An
//! [open frame](crate::storage::open_frame) outlasts the window, unless a change has ended that.

use crate::common::types::Timestamp;

/// The most bytes of a segment that one window covers. Prefaulting and write-back start at most this much later.
pub(super) const WINDOW_BYTES: u64 = 64 << 10;

/// The conditions under which a batch needs no decision. The default is closed.
#[derive(Debug, Default)]
pub(super) struct AppendWindow {
    /// The byte position by which a frame must end, or 0 if the window is closed.
    end: u64,
    tick: Timestamp,
    /// The log's count of changes before the decisions were made.
    changes: u64,
    /// The size of the batches, or of their records in open frames, that were appended inside the window.
    bytes: u64,
}

impl AppendWindow {
    pub(super) fn open(end: u64, tick: Timestamp, changes: u64) -> Self {
        Self { end, tick, changes, bytes: 0 }
    }

    /// Returns whether a frame that ends at byte `end` is inside the window.
    #[inline(always)]
    pub(super) fn admits(&self, end: u64, now: Timestamp, changes: u64) -> bool {
        let is_in_time = now == self.tick || seeded_bug!("window_outlasts_tick");
        let is_unchanged = changes == self.changes || seeded_bug!("window_outlasts_change");
        end <= self.end && is_in_time && is_unchanged
    }

    /// Records that a batch of `len` bytes was appended inside the window.
    #[inline(always)]
    pub(super) fn record(&mut self, len: usize) {
        self.bytes += len as u64;
    }

    /// Closes the window, and returns the size of the batches that were appended inside it.
    pub(super) fn close(&mut self) -> u64 {
        std::mem::take(self).bytes
    }
}
