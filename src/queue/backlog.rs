//! The size of the records that a queue still needs, for senders that keep it below a limit.

use std::sync::Arc;
use std::time::Duration;

use crate::platform::sync::plain::Mutex;
use crate::platform::timer::Timed;
use crate::ring::Notify;

/// What the senders that limit a queue's backlog share.
pub(crate) struct Backlog {
    /// The bytes of the sends that were admitted and have not returned. Lock order: before a partition's `jobs`.
    pub(crate) sending: Mutex<u64>,
    /// Wakes the waiting senders when jobs are acked.
    pub(crate) shrunk: Notify,
}

impl Backlog {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { sending: Mutex::new(0), shrunk: Notify::new() })
    }
}

/// A timer makes the first waiting sender measure the backlog again.
impl Timed for Backlog {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.shrunk.notify(1);
        None
    }
}
