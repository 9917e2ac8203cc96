//! How far a shard is on a node, and news of it.
//!
//! Not a `tokio::sync::watch`: that wakes those who wait in an order of chance, and no simulated run could be repeated.

use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::Notify;

/// The index of the last entry that was done.
#[derive(Debug)]
pub(crate) struct Progress {
    index: AtomicU64,
    news: Notify,
}

impl Progress {
    pub(crate) fn new(index: u64) -> Self {
        Self { index: AtomicU64::new(index), news: Notify::awaited() }
    }

    pub(crate) fn index(&self) -> u64 {
        // Acquire: pairs with the Release in `advance`, so that what the entry has done is seen.
        self.index.load(Ordering::Acquire)
    }

    /// It never goes back.
    pub(crate) fn advance(&self, index: u64) {
        // Release: pairs with the Acquire in `index`.
        self.index.fetch_max(index, Ordering::Release);
        self.news.notify_all();
    }

    /// Waits until an entry is done.
    pub(crate) async fn until(&self, index: u64) {
        self.news.until(|| (self.index() >= index).then_some(())).await;
    }
}
