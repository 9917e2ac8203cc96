//! The takes of a remote handle that are in flight, and the jobs that they have brought.
//!
//! The jobs form one partition, and each caller gets the first ones, whoever has asked for them. So no job overtakes another if a take
//! is cancelled, belongs to a stream that is not polled, or loses a `select!` to another take.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::worker_session::call::{Pending, RemoteJob};

#[derive(Default)]
pub(super) struct Takes {
    /// In the order in which the broker runs them.
    started: Vec<Started>,
    arrived: VecDeque<RemoteJob>,
    /// The answered takes whose callers have yet to run, each with the number of jobs that it has brought.
    claims: Vec<(Arc<Pending>, usize)>,
}

struct Started {
    pending: Arc<Pending>,
    is_abandoned: bool,
}

impl Takes {
    /// Removes up to `max` jobs that have arrived.
    pub(super) fn pop(&mut self, max: usize) -> Vec<RemoteJob> {
        self.collect();
        self.arrived.drain(..max.min(self.arrived.len())).collect()
    }

    fn collect(&mut self) {
        // Answers arrive in order, also during this call. Searching from the end therefore skips none.
        let Some(last) = self.started.iter().rposition(|take| take.pending.is_complete()) else { return };
        for take in self.started.extract_if(..=last, |take| take.pending.is_complete()) {
            let jobs = take.pending.take_jobs();
            if !take.is_abandoned {
                self.claims.push((take.pending, jobs.len()));
            }
            self.arrived.extend(jobs);
        }
    }

    /// Adds a caller. Returns an abandoned take and `true`, or else the result of `start` and `false`.
    pub(super) fn join(&mut self, start: impl FnOnce() -> Arc<Pending>) -> (Arc<Pending>, bool) {
        if let Some(take) = self.started.iter_mut().find(|take| take.is_abandoned) {
            take.is_abandoned = false;
            return (Arc::clone(&take.pending), true);
        }
        let pending = start();
        self.started.push(Started { pending: Arc::clone(&pending), is_abandoned: false });
        (pending, false)
    }

    /// Removes a caller that has [joined](Self::join).
    pub(super) fn leave(&mut self, pending: &Arc<Pending>) {
        self.claims.retain(|(claimed, _)| !Arc::ptr_eq(claimed, pending));
        if let Some(take) = self.started.iter_mut().find(|take| Arc::ptr_eq(&take.pending, pending)) {
            take.is_abandoned = true;
        }
    }

    fn claimed(&self) -> usize {
        self.claims.iter().map(|(_, count)| count).sum()
    }

    /// Returns whether there are, or may soon be, jobs that no caller waits for.
    pub(super) fn may_have_surplus(&self) -> bool {
        self.arrived.len() > self.claimed() || self.started.iter().any(|take| take.is_abandoned)
    }

    /// Removes the jobs that no caller waits for, unless a take in flight could overtake them.
    pub(super) fn remove_surplus(&mut self) -> Vec<RemoteJob> {
        self.collect();
        let kept = self.claimed().min(self.arrived.len());
        if self.started.is_empty() { self.arrived.split_off(kept).into() } else { Vec::new() }
    }
}
