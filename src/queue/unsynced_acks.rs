//! Acks that are synced in the background, and the limit on how many of them a crash can undo.

use std::collections::VecDeque;

use crate::broker::state_store::changelog::Changelog;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicUsize, Ordering};

/// The latest acks of a queue's handle, for which no call has had to wait.
pub(super) struct UnsyncedAcks {
    max: usize,
    /// Lock order: before the locks of the partitions.
    state: Mutex<State>,
    /// The number of jobs whose acks may still become [pending](crate::queue::partition::pending_acks) ones.
    allowance: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// The end of each ack in the changelog, and the number of its jobs.
    acks: VecDeque<(Offset, usize)>,
    /// The sum of those numbers.
    jobs: usize,
    /// The end of all earlier acks.
    required: Offset,
    jobs_since_flush: usize,
    /// The allowance when it was last set.
    granted: usize,
}

impl UnsyncedAcks {
    pub(super) fn new(max: usize) -> Self {
        Self { max, state: Mutex::default(), allowance: AtomicUsize::new(0) }
    }

    /// Subtracts `jobs` from the allowance for pending acks, or returns `false` if that is too small. The caller must hold the lock
    /// of those acks until it has added them.
    #[inline]
    pub(super) fn allow_pending(&self, jobs: usize) -> bool {
        // Relaxed: that lock orders the acks.
        self.allowance.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(jobs)).is_ok()
    }

    /// Adds an ack of `jobs` jobs that was appended before `end`. Returns the offset up to which `changelog` must be durable before
    /// its call returns. `store_pending` appends the pending acks, and returns the offset after them.
    ///
    /// # Errors
    /// That of `store_pending`.
    pub(super) fn add(
        &self,
        changelog: &Changelog,
        end: Offset,
        jobs: usize,
        store_pending: impl FnOnce() -> Result<Offset>,
    ) -> Result<Offset> {
        let mut state = self.state.lock();
        state.granted -= self.allowance.swap(0, Ordering::Relaxed); // Relaxed: see `allow_pending`.
        let end = if state.granted > 0 { end.max(store_pending()?) } else { end };
        let jobs = jobs + std::mem::take(&mut state.granted);
        if jobs > 0 {
            state.acks.push_back((end, jobs));
        }
        state.jobs += jobs;
        let durable_end = changelog.log().durable_end();
        while let Some(&(end, jobs)) = state.acks.front()
            && (end <= durable_end || state.jobs > self.max && !seeded_bug!("queue_never_waits_for_background_acks"))
        {
            state.acks.pop_front();
            state.jobs -= jobs;
            state.required = state.required.max(end);
        }
        let required = state.required;
        // The acks before `required` are at risk too until this call has waited for them.
        if required <= durable_end {
            state.granted = self.max.saturating_sub(state.jobs).min(self.max / 4);
            self.allowance.store(state.granted, Ordering::Relaxed); // Relaxed: see `allow_pending`.
        }
        // An fsync that starts halfway has usually ended before a call needs it.
        state.jobs_since_flush += jobs;
        let needs_flush = state.jobs_since_flush > self.max / 2;
        if needs_flush {
            state.jobs_since_flush = 0;
        }
        drop(state);
        if let Some(submitted) = changelog.backlog_before(end) {
            return Ok(required.max(submitted));
        }
        if needs_flush && required < end {
            changelog.log().request_flush();
        }
        Ok(required)
    }
}
