//! Changes of a replicated changelog that wait for the next append, so that both share one Raft entry and its fsync.
//!
//! CHANGELOG-6: every append begins with the deferred changes, so the log has all changes in order. A timer appends them
//! if nothing follows in time. A new writer may never see them, so only a change that it can redo or do without may wait.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::BatchBuilder;
use crate::broker::state_store::changelog::Change;
use crate::broker::state_store::writer_fence::WriterFence;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::time::Clock;
use crate::platform::timer::{Timed, Timer, Timers};

/// The most bytes of keys and values that may wait. They always fit into one batch.
const BYTES_MAX: usize = 16 << 10;

/// The deferred changes of one changelog.
pub(super) struct Deferred {
    fence: Arc<WriterFence>,
    clock: Clock,
    /// Runs in real time.
    timer: Timer,
    /// Held during every append. Lock order: after the changelog's other locks, and before that of the fence.
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
pub(super) struct Waiting {
    changes: Vec<Change>,
    bytes: usize,
    /// The timer's uptime at which the oldest change has to be appended.
    due: Option<Duration>,
}

impl Waiting {
    pub(super) fn take(&mut self) -> Vec<Change> {
        std::mem::take(self).changes
    }
}

impl Deferred {
    pub(super) fn new(fence: Arc<WriterFence>, clock: Clock, timers: &Timers) -> Arc<Self> {
        let timer = timers.create("headwater-defer", &Clock::system());
        Arc::new(Self { fence, clock, timer, waiting: Mutex::default() })
    }

    /// Adds changes that may wait for `delay`. Returns them if they cannot.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(super) fn add(self: &Arc<Self>, changes: Vec<Change>, delay: Duration) -> Option<Vec<Change>> {
        let size = |change: &Change| change.key.len() + change.value.as_ref().map_or(0, Vec::len);
        let mut waiting = self.waiting.lock();
        let bytes = waiting.bytes + changes.iter().map(size).sum::<usize>();
        let due = waiting.due.unwrap_or_else(|| self.timer.due_in(delay));
        if bytes > BYTES_MAX || self.fence.is_lost() || !self.timer.at(due, self) {
            return Some(changes);
        }
        waiting.changes.extend(changes);
        (waiting.bytes, waiting.due) = (bytes, Some(due));
        None
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.lock().changes.is_empty()
    }

    /// Appends the waiting changes. If that fails, the fence is lost, and reports the error to the next caller.
    pub(super) fn flush(&self) {
        let (mut waiting, mut batch, now) = (self.waiting.lock(), BatchBuilder::new(), self.clock.now());
        for change in waiting.take() {
            batch.push(&change.record(), now).expect("a small record fits into a small batch");
        }
        if !batch.is_empty() {
            let (count, max_timestamp) = (batch.count(), batch.max_timestamp());
            let _ = self.fence.append(batch.seal().to_vec(), count, max_timestamp);
        }
    }
}

impl Timed for Deferred {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        // The deadline may be that of changes that an append has taken since.
        let later = self.waiting.lock().due.filter(|due| *due > self.timer.now());
        if later.is_none() {
            self.flush();
        }
        later
    }
}

impl Drop for Deferred {
    fn drop(&mut self) {
        self.flush();
    }
}

impl std::fmt::Debug for Deferred {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deferred").finish_non_exhaustive()
    }
}
