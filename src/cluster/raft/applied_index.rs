//! A monotonic log index that tasks can wait on.
//!
//! It does not use `tokio::sync::watch`, whose random wake-up order would make simulations non-deterministic.

use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// A Raft log index that only increases and can be awaited, typically a shard's last applied index.
#[derive(Debug)]
pub(crate) struct AppliedIndex {
    index: AtomicU64,
    advanced: Notify,
}

impl AppliedIndex {
    pub(crate) fn new(index: u64) -> Self {
        Self { index: AtomicU64::new(index), advanced: Notify::new() }
    }

    pub(crate) fn index(&self) -> u64 {
        // Acquire: pairs with the Release in `advance`, so that the effects of the applied entry are visible.
        self.index.load(Ordering::Acquire)
    }

    /// Raises the index to `index`, unless it is already higher, and wakes the waiters.
    pub(crate) fn advance(&self, index: u64) {
        // Release: pairs with the Acquire in `index`.
        self.index.fetch_max(index, Ordering::Release);
        self.advanced.notify_all();
    }

    /// Blocks until the index is at least `index`. Returns `false` if the deadline passes first.
    pub(crate) fn wait(&self, index: u64, deadline: Deadline) -> bool {
        self.advanced.wait_without_spinning(deadline, || (self.index() >= index).then_some(())).is_some()
    }

    /// Waits until the index is at least `index`.
    pub(crate) async fn until(&self, index: u64) {
        self.advanced.until(|| (self.index() >= index).then_some(())).await;
    }
}
