//! Acks that are synced in the background, and the limit on how many of them a crash can undo.

use std::collections::VecDeque;

use crate::broker::state_store::changelog::Changelog;
use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;

/// The latest acks of a queue's handle, for which no call has had to wait.
pub(super) struct UnsyncedAcks {
    max: usize,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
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
}

impl UnsyncedAcks {
    pub(super) fn new(max: usize) -> Self {
        Self { max, state: Mutex::default() }
    }

    /// Adds an ack of `jobs` jobs that was appended before `end`. Returns the offset up to which `changelog` must be durable before
    /// its call returns.
    pub(super) fn add(&self, changelog: &Changelog, end: Offset, jobs: usize) -> Offset {
        let mut state = self.state.lock();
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
        // An fsync that starts halfway has usually ended before a call needs it.
        state.jobs_since_flush += jobs;
        let needs_flush = state.jobs_since_flush > self.max / 2;
        if needs_flush {
            state.jobs_since_flush = 0;
        }
        drop(state);
        if let Some(submitted) = changelog.backlog_before(end) {
            return required.max(submitted);
        }
        if needs_flush && required < end {
            changelog.log().request_flush();
        }
        required
    }
}
