//! Requests for a [check of the members](crate::cluster::tasks::isr_monitor) ahead of the next regular one.

use std::time::Duration;

use crate::cluster::raft::applied_index::AppliedIndex;
use crate::platform::runtime_thread::blocking;
use crate::platform::time::Deadline;

/// The time in which a node finishes its current check and makes another. Each takes up to a second.
pub(crate) const CHECK_WAIT: Duration = Duration::from_millis(2500);

/// The numbers of the last check that was requested, that has begun, and that has ended.
#[derive(Debug)]
pub(crate) struct ExtraChecks {
    requested: AppliedIndex,
    begun: AppliedIndex,
    ended: AppliedIndex,
}

impl ExtraChecks {
    pub(crate) fn new() -> Self {
        Self { requested: AppliedIndex::new(0), begun: AppliedIndex::new(0), ended: AppliedIndex::new(0) }
    }

    fn request(&self) -> u64 {
        let number = self.begun.index() + 1;
        self.requested.advance(number);
        number
    }

    /// Blocks until a check that has begun after this call has ended. Returns `false` if that takes too long.
    pub(crate) fn wait(&self) -> bool {
        blocking(|| self.ended.wait(self.request(), Deadline::after(CHECK_WAIT)))
    }

    /// Waits like [`wait`](Self::wait), but without a timeout.
    pub(crate) async fn until_checked(&self) {
        self.ended.until(self.request()).await;
    }

    /// Waits until a check is requested that has not begun.
    pub(crate) async fn until_requested(&self) {
        self.requested.until(self.begun.index() + 1).await;
    }

    /// Runs a check. Only one may run at a time.
    pub(crate) async fn run(&self, check: impl Future<Output = ()>) {
        let number = self.begun.index() + 1;
        self.begun.advance(number);
        check.await;
        self.ended.advance(number);
    }
}
