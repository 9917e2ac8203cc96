//! The async wait for an offset to be fsynced.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::failure::write_refusal;
use crate::log::sync_many::request_sync_to;
use crate::log::waiting_tasks::TaskKey;

/// A future that completes when all records below an offset are durable.
///
/// It fails if the log has failed, was deleted or is closed, or if an fsync fails with a retriable error.
pub(crate) struct UntilDurable {
    log: Arc<Log>,
    end: Offset,
    /// The log's count of retriable fsync failures when this wait last checked it. Only newer failures are reported.
    failures_seen: u64,
    key: Option<TaskKey>,
}

impl UntilDurable {
    fn new(log: &Arc<Log>, end: Offset) -> Self {
        Self { log: Arc::clone(log), end, failures_seen: log.flush.retry().failures(), key: None }
    }

    fn outcome(&mut self) -> Option<Result<()>> {
        // A quorum has already persisted the records of a replica, even if this node has not applied them yet.
        if self.log.is_replica() || self.log.flush.durable() >= self.end {
            return Some(Ok(()));
        }
        let error =
            write_refusal(&self.log).or_else(|| self.log.flush.retry().failure_since(&mut self.failures_seen))?;
        // The last fsync of a log that was closed or deleted in the meantime may have covered the records.
        Some(if self.log.flush.durable() >= self.end { Ok(()) } else { Err(error) })
    }
}

impl Future for UntilDurable {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let this = self.get_mut();
        if let Some(outcome) = this.outcome() {
            // The thread that has made the records durable removes the waker.
            this.key = this.key.filter(|_| outcome.is_err());
            return Poll::Ready(outcome);
        }
        let tasks = this.log.flush.waiting_tasks();
        let was_woken = this.key.take().is_some_and(|key| tasks.remove(key).is_none());
        this.key = Some(tasks.register(this.end, cx.waker().clone()));
        if was_woken {
            // Only a failed fsync wakes a task early. It is not this task's to report, so the task needs another one.
            request_sync_to(&[(&this.log, this.end)]);
        }
        this.outcome().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for UntilDurable {
    fn drop(&mut self) {
        drop(self.key.and_then(|key| self.log.flush.waiting_tasks().remove(key)));
    }
}

/// Starts to make all records below `end` durable, and returns the future that waits for it.
pub(crate) fn until_durable(log: &Arc<Log>, end: Offset) -> UntilDurable {
    let durable = UntilDurable::new(log, end);
    request_sync_to(&[(log, end)]);
    durable
}

/// Starts to make each log durable below its offset, so that they share an fsync. Returns one future per log, in order. This is
/// the async form of [`sync_all`](crate::log::sync_many::sync_all).
pub(crate) fn until_each_durable(ends: &[(&Arc<Log>, Offset)]) -> Vec<UntilDurable> {
    let durable = ends.iter().map(|(log, end)| UntilDurable::new(log, *end)).collect();
    request_sync_to(ends);
    durable
}

/// Waits for all futures of [`until_each_durable`].
///
/// # Errors
/// The first error of an [`UntilDurable`].
pub(crate) async fn until_all_durable(ends: &[(&Arc<Log>, Offset)]) -> Result<()> {
    let mut synced = Ok(());
    if seeded_bug!("task_acked_before_sync") {
        return synced;
    }
    for durable in until_each_durable(ends) {
        synced = synced.and(durable.await);
    }
    synced
}

/// Marks the log as open on the blocking pool, so that the caller's first append does not block on that fsync. Does
/// nothing once `is_done` is set. Errors are left for the append to report.
pub(crate) async fn until_marked_open(log: &Arc<Log>, is_done: &Arc<OnceLock<()>>) {
    if is_done.get().is_none() && log.spec.fs.allows_threads() && !log.is_replica() {
        let log = Arc::clone(log);
        let is_done = Arc::clone(is_done);
        let threads = log.threads().if_task_has_waker().await;
        let mark_open = move || {
            let _ = log.flush().mark_open(&log);
            is_done.get_or_init(|| ());
        };
        threads.unblock(mark_open).await;
    }
}
