//! Retries a Raft write until the disk has free space again.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::raft::runtime::blocking;
use crate::common::error::{Error, Result};

/// The delay before a write to a full disk is retried.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// A retry loop for writes to a disk that may be full. A node without free space behaves like a slow node and resumes
/// when space is freed; the other nodes need not wait for it.
#[derive(Debug, Default)]
pub(crate) struct DiskFullRetry {
    /// A reference count of the writers that are waiting for disk space. Each of them holds a clone of this `Arc`.
    waiting: Arc<()>,
}

impl DiskFullRetry {
    /// Runs the blocking operation `work`, and retries it for as long as it fails because the disk is full.
    ///
    /// # Errors
    /// Any other error of `work`.
    pub(crate) async fn retry<R>(&self, work: impl Fn() -> Result<R>) -> Result<R> {
        self.retry_inline(|| blocking(&work)).await
    }

    /// Runs `work` directly on the async worker thread, and retries it while the disk is full. Use this for work that
    /// only copies into the page cache. Such a copy takes less time than handing the worker's other tasks to another
    /// thread.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub(crate) async fn retry_inline<R>(&self, work: impl Fn() -> Result<R>) -> Result<R> {
        let first = work();
        if !first.as_ref().is_err_and(Error::is_full) {
            return first;
        }
        let _waits = Arc::clone(&self.waiting);
        loop {
            tokio::time::sleep(FULL_PAUSE).await;
            match work() {
                Err(error) if error.is_full() => {}
                done => return done,
            }
        }
    }

    /// Returns whether any write is waiting for free disk space.
    pub(crate) fn is_short(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }
}
