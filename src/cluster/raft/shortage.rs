//! Retries the I/O of a replica while the node lacks disk space, file descriptors or address space.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::raft::runtime::blocking;
use crate::common::error::{Error, Result};

/// The delay before an operation is retried.
const PAUSE: Duration = Duration::from_millis(500);

/// Returns whether an operation failed for lack of a resource that may become available, and can be repeated.
pub(crate) fn is_shortage(error: &Error) -> bool {
    error.is_full() || matches!(error, Error::Io { .. }) && error.is_retriable()
}

/// A retry loop for operations that may hit a [shortage](is_shortage). Such a node behaves like a slow node and resumes
/// when the shortage ends; the other nodes need not wait for it.
#[derive(Debug, Default)]
pub(crate) struct ShortageRetry {
    /// A reference count of the callers that are waiting. Each of them holds a clone of this `Arc`.
    waiting: Arc<()>,
    /// The same for those of them that lack disk space.
    waiting_for_disk: Arc<()>,
}

impl ShortageRetry {
    /// Runs the blocking operation `work`, and retries it for as long as it fails because of a shortage.
    ///
    /// # Errors
    /// Any other error of `work`.
    pub(crate) async fn retry<R>(&self, work: impl Fn() -> Result<R>) -> Result<R> {
        self.retry_inline(|| blocking(&work)).await
    }

    /// Runs `work` directly on the async worker thread, and retries it during a shortage. Use this for work that only
    /// copies into the page cache. Such a copy takes less time than handing the worker's other tasks to another thread.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub(crate) async fn retry_inline<R>(&self, work: impl Fn() -> Result<R>) -> Result<R> {
        let mut _waits = None;
        loop {
            match work() {
                Err(error) if is_shortage(&error) => {
                    let for_disk = error.is_full().then(|| Arc::clone(&self.waiting_for_disk));
                    _waits = Some((Arc::clone(&self.waiting), for_disk));
                }
                done => return done,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns whether any operation is waiting for disk space.
    pub(crate) fn is_full(&self) -> bool {
        Arc::strong_count(&self.waiting_for_disk) > 1
    }

    /// Returns whether any operation is waiting for a shortage to end.
    pub(crate) fn is_short(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }
}
