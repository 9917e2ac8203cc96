//! The async wait for an offset to be fsynced.

use std::future::poll_fn;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::sync_many::request_sync;
use crate::ring::{Notify, Waiting};

/// A task's wait for an offset to reach the disk.
pub(crate) struct UntilDurable {
    waiting: Waiting<Synced>,
    /// The log's count of retriable fsync failures when this wait last checked it. Only newer failures are reported.
    failures_seen: u64,
}

/// An owning handle to the [`Notify`] that fires when a log's durable offset advances.
pub(crate) struct Synced(Arc<Log>);

impl Deref for Synced {
    type Target = Notify;

    fn deref(&self) -> &Notify {
        self.0.flush().synced()
    }
}

impl UntilDurable {
    pub(crate) fn new(log: &Arc<Log>) -> Self {
        Self { waiting: Waiting::new(Synced(Arc::clone(log))), failures_seen: log.flush().retry().failures() }
    }

    /// Polls until all records below `end` are fsynced or the fsync fails. Requests a background flush if one is
    /// needed.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, log: &Arc<Log>, end: Offset) -> Poll<Result<()>> {
        if log.is_replica() {
            // A quorum has already persisted the records, even if this node has not applied them yet.
            return Poll::Ready(Ok(()));
        }
        let mut ask = || match log.failure() {
            _ if log.durable_end() >= end => Some(Ok(())),
            Some(fence) => Some(Err(fence.error(log.partition()))),
            None => log.flush().retry().failure_since(&mut self.failures_seen).map(Err),
        };
        if let Poll::Ready(answer) = self.waiting.poll_ready(cx, &mut ask) {
            return Poll::Ready(answer);
        }
        request_sync([log]);
        // On a file system without threads, `request_sync` has just run the fsync inline.
        self.waiting.poll_ready(cx, ask)
    }
}

/// Waits until all records below `end` are fsynced.
///
/// # Errors
/// Fails if the log has failed or was deleted, or if an fsync fails with a retriable error.
pub(crate) async fn until_durable(log: &Arc<Log>, end: Offset) -> Result<()> {
    let mut durable = UntilDurable::new(log);
    poll_fn(|cx| durable.poll(cx, log, end)).await
}

/// Marks the log as open on the blocking pool, so that the caller's first append does not block on that fsync. Does
/// nothing once `is_done` is set. Errors are left for the append to report.
pub(crate) async fn until_marked_open(log: &Arc<Log>, is_done: &Arc<OnceLock<()>>) {
    if is_done.get().is_none() && log.spec.fs.allows_threads() && !log.is_replica() {
        let (log, is_done) = (Arc::clone(log), Arc::clone(is_done));
        let threads = log.spec.fs.threads().if_task_has_waker().await;
        let mark_open = move || {
            let _ = log.flush().mark_open(&log);
            is_done.get_or_init(|| ());
        };
        threads.unblock(mark_open).await;
    }
}
