//! The takes of a remote handle that are in flight, and the jobs that they have brought.
//!
//! The jobs form one partition, and each caller gets the first ones, whoever has asked for them. So no job overtakes another if a take
//! is cancelled, belongs to a stream that is not polled, or loses a `select!` to another take.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::queue::shared::Want;
use crate::worker_session::call::{Pending, RemoteJob};

#[derive(Default)]
pub(super) struct Takes {
    /// In the order in which the broker runs them.
    started: Vec<Started>,
    arrived: VecDeque<RemoteJob>,
    /// The answered takes whose callers have yet to run, each with the number of jobs that it has brought.
    claims: Vec<(Arc<Pending>, usize)>,
    /// The jobs that would overtake [returned](Self::note_return) ones, and have to be given back before the next take.
    overtaking: Vec<RemoteJob>,
}

struct Started {
    pending: Arc<Pending>,
    is_abandoned: bool,
    /// Whether jobs were returned after the take had been submitted.
    is_outdated: bool,
}

impl Takes {
    /// Removes up to `max` jobs that have arrived, or all leases.
    pub(super) fn pop(&mut self, max: usize) -> Vec<RemoteJob> {
        self.collect();
        let max = if self.arrived.front().is_some_and(|job| job.run.is_some()) { usize::MAX } else { max };
        self.arrived.drain(..max.min(self.arrived.len())).collect()
    }

    /// Notes that leased jobs have returned to the queue, so that no take so far may overtake them.
    pub(super) fn note_return(&mut self) {
        self.started.iter_mut().for_each(|take| take.is_outdated = true);
        self.overtaking.extend(self.arrived.drain(..));
    }

    /// Removes the jobs that would overtake returned ones.
    pub(super) fn remove_overtaking(&mut self) -> Vec<RemoteJob> {
        std::mem::take(&mut self.overtaking)
    }

    fn collect(&mut self) {
        // Answers arrive in order, also during this call. Searching from the end therefore skips none.
        let Some(last) = self.started.iter().rposition(|take| take.pending.is_complete()) else { return };
        for take in self.started.extract_if(..=last, |take| take.pending.is_complete()) {
            let jobs = take.pending.take_jobs();
            if take.is_outdated {
                self.overtaking.extend(jobs);
                continue;
            }
            if !take.is_abandoned {
                self.claims.push((take.pending, jobs.len()));
            }
            self.arrived.extend(jobs);
        }
    }

    /// Adds a caller. Returns an abandoned take or the result of `start`, and whether a lack of jobs in it says nothing.
    ///
    /// A take would overtake the jobs of an outdated one, which have yet to be given back. The new take then asks for none.
    pub(super) fn join(&mut self, want: Want, start: impl FnOnce(Want) -> Arc<Pending>) -> (Arc<Pending>, bool) {
        if let Some(take) = self.started.iter_mut().find(|take| take.is_abandoned) {
            take.is_abandoned = false;
            return (Arc::clone(&take.pending), true);
        }
        let only_waits = self.started.iter().any(|take| take.is_outdated);
        let pending = start(if only_waits { Want { max: 0, ahead: Some(0), ..want } } else { want });
        self.started.push(Started { pending: Arc::clone(&pending), is_abandoned: false, is_outdated: false });
        (pending, only_waits)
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
        let surplus = if self.started.is_empty() { self.arrived.split_off(kept) } else { VecDeque::new() };
        self.overtaking.drain(..).chain(surplus).collect()
    }
}
