//! The limit on the bytes that all readers of one remote broker prefetch.
//!
//! While the budget is used up, only a consumer that has nothing left to read gets another response. So one that is slow or
//! idle cannot starve the others, and the excess is one response per consumer and connection.

use std::sync::Arc;

use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::ring::Notify;

/// The bytes in all prefetch buffers, and their limit.
#[derive(Debug)]
pub(crate) struct PrefetchBudget {
    limit: u64,
    used: AtomicU64,
    /// Wakes the fetching threads when there is room again, or a consumer is starved.
    pub(crate) changed: Notify,
}

impl PrefetchBudget {
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self { limit, used: AtomicU64::new(0), changed: Notify::new() })
    }

    /// Returns the bytes that are left.
    pub(crate) fn room(&self) -> u64 {
        // Relaxed: `changed` has the fences for a waiting thread.
        self.limit.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    pub(super) fn add(&self, bytes: usize) {
        // Relaxed: the count publishes no other memory.
        self.used.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn release(&self, bytes: usize) {
        // Relaxed: `changed` has the fences for a waiting thread.
        let before = self.used.fetch_sub(bytes as u64, Ordering::Relaxed);
        if before >= self.limit && before - (bytes as u64) < self.limit {
            self.changed.notify_all();
        }
    }
}

/// Whether one consumer has nothing to read. All its prefetch buffers share it.
#[derive(Debug)]
pub(crate) struct Demand {
    budget: Arc<PrefetchBudget>,
    is_starved: AtomicBool,
}

impl Demand {
    pub(crate) fn new(budget: &Arc<PrefetchBudget>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), is_starved: AtomicBool::new(false) })
    }

    /// Notes that the consumer has found nothing in any of its partitions.
    pub(crate) fn starve(&self) {
        // Relaxed: `changed` has the fences for a waiting thread.
        if !self.is_starved.swap(true, Ordering::Relaxed) {
            self.budget.changed.notify_all();
        }
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        self.budget.room() == 0
    }

    /// Notes that batches for the consumer are about to arrive.
    pub(super) fn satisfy(&self) {
        // Relaxed: the buffer's lock orders this before the consumer's next look.
        self.is_starved.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_starved(&self) -> bool {
        // Relaxed: `changed` has the fences for a waiting thread.
        self.is_starved.load(Ordering::Relaxed)
    }
}
