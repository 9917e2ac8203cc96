//! Opening a queue again after its node has lost it.
//!
//! In a cluster, a node loses a queue when a write of its state fails or another node takes it over. The state in memory
//! may then differ from the stored one, so workers and channels replace their handle.

use std::future::pending;
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::queue::{Backend, Queue};

/// The pause after a take has failed for a reason that may pass, such as a full disk. In a cluster, it is also the
/// interval at which an idle worker checks that its node still has the queue.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// The attempts to reopen a queue. They raise one alert for the loss, and one for each new kind of error.
#[derive(Default)]
pub(crate) struct Reopening {
    is_loss_reported: bool,
    reported_kind: Option<&'static str>,
}

impl Reopening {
    /// Returns a new handle if `queue` is lost. Blocks.
    ///
    /// # Errors
    /// As [`QueueBuilder::build`](crate::QueueBuilder::build).
    pub(crate) fn attempt(&mut self, queue: &Queue) -> Result<Option<Queue>> {
        let Some(builder) = queue.reopener.as_deref().filter(|_| queue.is_lost()) else { return Ok(None) };
        let Backend::Local(shared) = &queue.backend else { return Ok(None) };
        let lost = &shared.queue;
        if lost.context.check_open().is_ok() && !std::mem::replace(&mut self.is_loss_reported, true) {
            lost.report_problem("this node has lost the queue, and a worker is opening it again".into());
        }
        // The application's handles, and the jobs that still run, would keep the queue's name reserved.
        lost.membership.release();
        lost.abandon_deliveries();
        match builder.clone().build() {
            Ok(queue) => {
                *self = Self::default();
                Ok(Some(queue))
            }
            Err(error) => {
                lost.context.check_open()?;
                if may_pass(&error) && self.reported_kind.replace(error.kind()) != Some(error.kind()) {
                    lost.report_problem(format!("a worker cannot open the queue again, and keeps trying: {error}"));
                }
                Err(error)
            }
        }
    }
}

impl Queue {
    pub(crate) fn can_be_lost(&self) -> bool {
        self.reopener.is_some()
    }

    pub(crate) fn is_lost(&self) -> bool {
        // A remote queue reconnects by itself.
        matches!(&self.backend, Backend::Local(shared) if shared.queue.is_lost())
    }

    pub(crate) async fn until_lost(&self) {
        if !self.can_be_lost() {
            return pending().await;
        }
        while !self.is_lost() {
            self.pause_async().await;
        }
    }

    /// Waits until the queue changes, or for [`PAUSE`].
    pub(crate) async fn pause_async(&self) {
        match &self.backend {
            Backend::Local(shared) => shared.pause(PAUSE).await,
            Backend::Remote(remote) => remote.pause(PAUSE).await,
        }
    }
}

/// Returns whether the cause of `error` can go away while a worker runs. An upgrade of the other nodes ends
/// [`Error::Unsupported`].
pub(crate) fn may_pass(error: &Error) -> bool {
    error.is_full() || error.is_retriable() || matches!(error, Error::Unsupported { .. })
}
