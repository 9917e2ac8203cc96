//! The async wait for an offset to be fsynced.

use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::Log;
use crate::ring::{Notify, Waiting};

/// A task's wait for an offset to reach the disk.
pub(crate) struct UntilDurable {
    waiting: Waiting<Synced>,
    /// The number of retriable sync failures that are no news to this task.
    failures_seen: u64,
}

/// Leads to the news of a log's durable end.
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

    /// Ready once everything below `end` is on the disk, or never will be. Has the flush thread see to it.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, log: &Arc<Log>, end: Offset) -> Poll<Result<()>> {
        if log.is_replica() {
            // Most hosts have it on their disks, and this one may not have heard of it yet.
            return Poll::Ready(Ok(()));
        }
        let mut ask = || match log.fence() {
            _ if log.durable_end() >= end => Some(Ok(())),
            Some(fence) => Some(Err(fence.error(log.partition()))),
            None => log.flush().retry().failure_since(&mut self.failures_seen).map(Err),
        };
        if let Poll::Ready(answer) = self.waiting.poll_ready(cx, &mut ask) {
            return Poll::Ready(answer);
        }
        log.request_flush();
        // Where there are no threads the sync has just been done, here.
        self.waiting.poll_ready(cx, ask)
    }
}

/// Waits until everything below `end` is on the disk.
///
/// # Errors
/// Why it never will be.
pub(crate) async fn until_durable(log: &Arc<Log>, end: Offset) -> Result<()> {
    let mut durable = UntilDurable::new(log);
    poll_fn(|cx| durable.poll(cx, log, end)).await
}
