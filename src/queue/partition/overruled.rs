//! The jobs that have ended while a worker or a share consumer still held them. The holder's late answer must not fail.

use crate::common::sorted::SortedSet;
use crate::common::types::Offset;
use crate::queue::partition::run::Holder;

/// The most jobs that are remembered for workers. One that never acks leaves its entry behind.
const OF_WORKERS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Overruled {
    /// The jobs that the ack of an earlier owner's delivery has finished. Their workers' acks succeed too.
    of_workers: SortedSet<Offset>,
    /// The jobs that share consumers held. An answer for one must not void those for others.
    of_share_consumers: Vec<(Holder, Offset)>,
}

impl Overruled {
    pub(super) fn add_for_worker(&mut self, job: Offset) {
        self.of_workers.insert(job);
        if self.of_workers.len() > OF_WORKERS_MAX {
            self.of_workers.pop_first();
        }
    }

    /// Forgets a worker's job, and returns whether it was overruled.
    pub(super) fn remove_for_worker(&mut self, job: Offset) -> bool {
        self.of_workers.remove(&job)
    }

    pub(super) fn add_for(&mut self, holder: Holder, job: Offset) {
        self.of_share_consumers.push((holder, job));
    }

    #[cfg(feature = "listener")]
    pub(super) fn has(&self, holder: Holder, job: Offset) -> bool {
        self.of_share_consumers.contains(&(holder, job))
    }

    /// Forgets the jobs of `holder` that it has answered.
    #[cfg(feature = "listener")]
    pub(super) fn remove_for(&mut self, holder: Holder, is_answered: impl Fn(Offset) -> bool) {
        self.of_share_consumers.retain(|(other, job)| *other != holder || !is_answered(*job));
    }
}
