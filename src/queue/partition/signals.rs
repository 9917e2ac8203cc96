//! The signals that tell the holder of a run's latest delivery that a job is cancelled.

use std::collections::VecDeque;

use crate::ring::stop::StopHandle;

#[derive(Debug, Default)]
pub(super) enum Signals {
    /// The jobs have not been delivered, or went to a share consumer.
    #[default]
    None,
    /// The signal of a single job, or of all jobs of a lease.
    One(StopHandle),
    /// A signal for each job of a worker.
    Each(VecDeque<StopHandle>),
}

impl Signals {
    /// Creates a signal for each of `count` jobs.
    pub(super) fn for_each_of(count: usize) -> Self {
        match count {
            1 => Self::One(StopHandle::new()),
            _ => Self::Each(std::iter::repeat_with(StopHandle::new).take(count).collect()),
        }
    }

    /// Returns the signal of the job at `index` of the run.
    pub(super) fn of(&self, index: usize) -> Option<&StopHandle> {
        match self {
            Self::None => None,
            Self::One(signal) => Some(signal),
            Self::Each(signals) => Some(&signals[index]),
        }
    }

    /// Returns the signals of the jobs at `indexes`, each once.
    pub(super) fn of_all(&self, indexes: std::ops::Range<usize>) -> impl Iterator<Item = StopHandle> {
        let count = if matches!(self, Self::Each(_)) { indexes.len() } else { 1 };
        indexes.take(count).filter_map(|index| self.of(index).cloned())
    }

    /// Returns the signals of the first `count` jobs, and keeps those of the others.
    pub(super) fn split_front(&mut self, count: usize) -> Self {
        match self {
            Self::None => Self::None,
            Self::One(signal) => Self::One(signal.clone()),
            Self::Each(signals) => Self::Each(signals.drain(..count).collect()),
        }
    }
}
