//! Monotonic counters, for metrics and for noticing changes.

use crate::platform::sync::{AtomicU64, Ordering};

/// A monotonically increasing atomic counter.
#[derive(Debug)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Adds `n` atomically. Concurrent callers are safe.
    pub(crate) fn add(&self, n: u64) {
        // Relaxed: the counter does not synchronize any other memory.
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Adds `n` with a load and a store, at a tenth of the cost of an atomic add. The caller must be the only writer,
    /// for example by holding a lock, or updates are lost.
    pub(crate) fn add_exclusive(&self, n: u64) {
        // Relaxed, both: there is one writer, and the counter does not synchronize any other memory.
        self.0.store(self.0.load(Ordering::Relaxed) + n, Ordering::Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        // Relaxed: the counter does not synchronize any other memory.
        self.0.load(Ordering::Relaxed)
    }
}

/// The number of changes of some state. What a thread has derived from that state holds until the number differs from the
/// one that it read beforehand.
#[derive(Debug)]
pub(crate) struct ChangeCount(AtomicU64);

impl ChangeCount {
    pub(crate) fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Counts a change that has been made.
    pub(crate) fn record(&self) {
        // Release: pairs with the Acquire in `value`.
        self.0.fetch_add(1, Ordering::Release);
    }

    #[inline(always)]
    pub(crate) fn value(&self) -> u64 {
        // Acquire: pairs with the Release in `record`, so the counted changes are visible.
        self.0.load(Ordering::Acquire)
    }
}
