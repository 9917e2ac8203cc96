//! The high watermark of a standalone log: the offset below which every record has met its own acks.
//!
//! A batch whose sender waits for an fsync is *held* from its append until it is durable. The batches behind it are held too,
//! because readers get a partition in order. Without a held batch, the high watermark is the log end offset. It never decreases
//! while the log is healthy.

use std::ops::Range;

use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering, fence};
use crate::ring::Notify;

/// The held offsets of one log, and the readers that wait for them.
#[derive(Debug)]
pub(crate) struct HighWatermark {
    /// The first held offset, or `Offset::MAX` if none is held. It changes only under the lock of `ends`.
    held_from: AtomicU64,
    /// No other lock is taken while this one is held.
    ends: Mutex<Ends>,
    advanced: Notify,
}

#[derive(Debug, Default)]
struct Ends {
    /// The end of the last batch that needs an fsync.
    held: Offset,
    durable: Offset,
}

impl HighWatermark {
    pub(super) fn new() -> Self {
        Self { held_from: AtomicU64::new(Offset::MAX), ends: Mutex::default(), advanced: Notify::asymmetric() }
    }

    /// Returns the high watermark of a log that the caller has just found to end at `log_end`.
    #[inline]
    pub(super) fn at(&self, log_end: Offset) -> Offset {
        // Acquire: pairs with the Release in `release`, which comes after the fsync. A hold precedes the new log end, so
        // the caller's load of that end orders this load after it.
        log_end.min(self.held_from.load(Ordering::Acquire))
    }

    /// Hides `offsets` and all later records until `offsets` are durable. Call this before the offsets are published.
    pub(super) fn hold(&self, offsets: Range<Offset>) {
        let mut ends = self.ends.lock();
        ends.held = offsets.end;
        // The shared log can copy a frame as soon as it is stored, so the batch may be durable already.
        if ends.durable < ends.held && !self.is_held() {
            // Relaxed: published by the Release store of the log end offset.
            self.held_from.store(offsets.start, Ordering::Relaxed);
        }
    }

    /// Shows the records below `durable`, and all others if no later batch needs an fsync. The caller must then notify
    /// [`advanced`](Self::advanced).
    pub(super) fn release(&self, durable: Offset) {
        let mut ends = self.ends.lock();
        ends.durable = ends.durable.max(durable);
        let held_from = if ends.durable >= ends.held { Offset::MAX } else { durable };
        // Release: pairs with the Acquire in `at`.
        self.held_from.fetch_max(held_from, Ordering::Release);
    }

    /// Returns whether a batch is waiting for its fsync.
    #[inline]
    pub(super) fn is_held(&self) -> bool {
        self.at(Offset::MAX) != Offset::MAX
    }

    /// Returns the [`Notify`] that tells readers when the high watermark advances, or the log fails or closes.
    pub(crate) fn advanced(&self) -> &Notify {
        &self.advanced
    }

    /// Wakes the readers after an append. While a batch is held they would find nothing, and its fsync wakes them.
    #[inline(always)]
    pub(crate) fn wake_unless_held(&self) {
        if !self.advanced.is_idle() && !self.is_held_after_fence() {
            self.advanced.notify_all();
        }
    }

    #[cold]
    fn is_held_after_fence(&self) -> bool {
        // SeqCst: pairs with the fence of a reader's registration. Either this thread sees the release, or the reader that the
        // release has woken sees this thread's append.
        fence(Ordering::SeqCst);
        self.is_held()
    }
}
