//! Retries a Raft write until the disk has free space again.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::raft::runtime::blocking;
use crate::common::error::{Error, Result};

/// How long to wait before a full disk is tried again.
const FULL_PAUSE: Duration = Duration::from_millis(500);

/// What is to be written on a disk that may be full: a node that finds no space is a slow one, and goes on when there is
/// room. The others need not wait for it.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// Whoever waits has a clone.
    waiting: Arc<()>,
}

impl Space {
    /// Does what needs space, and waits while there is none.
    ///
    /// # Errors
    /// Those of `work` but for a full disk.
    pub(crate) async fn until_there<R>(&self, work: impl Fn() -> Result<R>) -> Result<R> {
        self.until_there_in_line(|| blocking(&work)).await
    }

    /// The same for what only copies into the page cache: to hand the other tasks to another thread would take longer.
    ///
    /// # Errors
    /// As [`until_there`](Self::until_there).
    pub(crate) async fn until_there_in_line<R>(&self, work: impl Fn() -> Result<R>) -> Result<R> {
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

    /// Whether somebody waits for it.
    pub(crate) fn is_short(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }
}
