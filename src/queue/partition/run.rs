//! The entries of a partition's window, and their index by phase.
//!
//! An entry is a *run*: consecutive jobs in the same state. Plain jobs are read, delivered and acked as runs, and a channel also
//! returns them so. Anything else that happens to a job first splits it off, so a longer run is ready, held, or in a lease's backoff.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use crate::common::types::Offset;
use crate::queue::partition::records::Records;
use crate::queue::partition::schedule::Rank;
use crate::queue::partition::signals::Signals;
use crate::queue::store::failure::Reason;
use crate::ring::stop::StopHandle;

/// Identifies a share group member, which names its jobs by offset alone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Holder(pub(crate) u64);

/// Identifies a process with workers: the broker's own, or a remote client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Process(pub(crate) u32);

impl Process {
    pub(crate) const BROKER: Self = Self(0);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Ready,
    /// A worker holds the job until its visibility timeout ends at `until` (broker uptime).
    Taken {
        until: Duration,
    },
    /// Waiting for a retry. The job becomes ready at `due`.
    Delayed {
        due: Duration,
    },
    /// Waiting to be written to the dead-letter topic: immediately, or at `due` after a failed write.
    Failed {
        reason: Reason,
        due: Option<Duration>,
    },
    /// A thread is writing the job to the dead-letter topic, so no other thread may do so.
    DeadLettering {
        reason: Reason,
        /// Tells this death from the next one, if the job is redriven meanwhile.
        attempt: u64,
    },
}

/// Consecutive jobs that have been read from the log, and are not yet acked or dead-lettered. A run is known by its last offset,
/// which stays the same while jobs are taken from its front.
#[derive(Debug)]
pub(super) struct Run {
    /// Never empty.
    pub(super) records: Records,
    /// The rank of the last job. The others differ only in their offsets.
    pub(super) rank: Rank,
    pub(super) deliveries: u32,
    pub(super) phase: Phase,
    /// Whether the latest delivery was a channel's [lease](super::lease).
    pub(super) is_lease: bool,
    /// The share group member that got the latest delivery, or `None` for an in-process worker.
    pub(super) holder: Option<Holder>,
    /// The process of the worker that got the latest delivery.
    pub(super) process: Process,
    /// The uptime at the latest delivery, and the state's `finished_bytes` at that time.
    pub(super) since: Duration,
    pub(super) finished_before: u64,
    pub(super) signals: Signals,
    /// Whether the latest delivery was made before the queue was opened, and has no outcome.
    pub(super) is_interrupted: bool,
    /// The text for the job's dead letter.
    pub(super) error: Option<Box<str>>,
}

impl Run {
    /// Creates a run that ends with the job at `rank`.
    pub(super) fn new(records: Records, rank: Rank, deliveries: u32, phase: Phase, is_interrupted: bool) -> Self {
        Self {
            records,
            rank,
            deliveries,
            phase,
            is_lease: false,
            holder: None,
            process: Process::BROKER,
            since: Duration::ZERO,
            finished_before: 0,
            signals: Signals::None,
            is_interrupted,
            error: None,
        }
    }

    pub(super) fn last(&self) -> Offset {
        self.rank.offset
    }

    pub(super) fn offsets(&self) -> Range<Offset> {
        let end = self.last() + 1;
        end - self.records.len() as u64..end
    }

    /// Returns the signal of the channel that has leased the run.
    pub(super) fn lease_signal(&self) -> Option<StopHandle> {
        self.signals.of(0).filter(|_| self.is_lease).cloned()
    }

    /// Returns the signals of the run's jobs at `offsets`.
    pub(super) fn signals_at(&self, offsets: Range<Offset>) -> impl Iterator<Item = StopHandle> {
        let index = |offset| (offset - self.offsets().start) as usize;
        self.signals.of_all(index(offsets.start)..index(offsets.end))
    }

    /// Removes and returns the jobs before `offset`, which must be inside the run.
    pub(super) fn split_before(&mut self, offset: Offset) -> Self {
        let count = (offset - self.offsets().start) as usize;
        let records = self.records.split_front(count);
        let rank = self.rank.with_offset(offset - 1);
        let signals = self.signals.split_front(count);
        Self { records, rank, signals, error: self.error.clone(), ..*self }
    }

    /// Returns the phase of a job that is found to have no delivery left: after a crash, or because the limit was lowered.
    pub(super) fn used_up(&self) -> Phase {
        Phase::Failed { reason: if self.is_interrupted { Reason::Interrupted } else { Reason::Retried }, due: None }
    }
}

/// The runs in three sets: ready for delivery, waiting for a timeout or delay, and due for the dead-letter topic. The sets make
/// the next due job quick to find. Each run is in at most one set (invariant QUEUE-2).
#[derive(Debug, Default)]
pub(super) struct PhaseIndex {
    pub(super) ready: BTreeSet<Rank>,
    /// The number of jobs in those runs.
    pub(super) ready_jobs: usize,
    /// The ready jobs whose latest delivery a crash has interrupted, unless that was their first of several.
    pub(super) suspects: BTreeSet<Offset>,
    pub(super) timers: BTreeSet<(Duration, Offset)>,
    pub(super) failed: BTreeSet<Offset>,
}

impl PhaseIndex {
    /// A channel has no suspects, because later values would overtake them. Its shrinking batches find a value that crashes the process.
    pub(super) fn enter(&mut self, run: &Run, deliveries_max: u32, is_channel: bool) {
        match run.phase {
            Phase::Ready => {
                self.ready.insert(run.rank);
                self.ready_jobs += run.records.len();
                // One crash alone makes no suspects, unless it leaves only one delivery.
                let tolerated = deliveries_max.saturating_sub(1).min(2);
                if run.is_interrupted && run.deliveries >= tolerated && deliveries_max < u32::MAX && !is_channel {
                    self.suspects.insert(run.last());
                }
            }
            Phase::Taken { until: time } | Phase::Delayed { due: time } | Phase::Failed { due: Some(time), .. } => {
                self.timers.insert((time, run.last()));
            }
            Phase::Failed { due: None, .. } => {
                self.failed.insert(run.last());
            }
            Phase::DeadLettering { .. } => {}
        }
    }

    pub(super) fn leave(&mut self, run: &Run) {
        match run.phase {
            Phase::Ready => {
                self.ready.remove(&run.rank);
                self.ready_jobs -= run.records.len();
                self.suspects.remove(&run.last());
            }
            Phase::Taken { until: time } | Phase::Delayed { due: time } | Phase::Failed { due: Some(time), .. } => {
                self.timers.remove(&(time, run.last()));
            }
            Phase::Failed { due: None, .. } => {
                self.failed.remove(&run.last());
            }
            Phase::DeadLettering { .. } => {}
        }
    }

    /// Splits `run`, which stays in the index. The part before `offset` is returned, and is not in the index.
    pub(super) fn split_before(&mut self, run: &mut Run, offset: Offset) -> Run {
        let front = run.split_before(offset);
        if run.phase == Phase::Ready {
            self.ready_jobs -= front.records.len();
        }
        front
    }
}
