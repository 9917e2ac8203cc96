//! Finds the job that crashes the process, so that it alone becomes a dead letter.
//!
//! A crash interrupts every job that in-process workers hold, and each of those deliveries counts. A *suspect* is a job
//! that has used half of its deliveries, and whose latest one was interrupted. It gets the next one while no other job
//! runs, so a healthy job keeps the other half for its own errors. So that a long job cannot stall the queue, other jobs
//! wait for at most one visibility timeout before a suspect starts, and one after. Two suspects never run together.

use std::sync::Arc;
use std::time::Duration;

use crate::clients::queue::partition::{DeliveryId, QueuePartition, Taken};
use crate::common::error::Result;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Clock;

/// The suspects' turn among the in-process workers of one queue.
pub(super) struct Isolation {
    /// Lock order: before any lock of a partition.
    state: Mutex<State>,
    /// Whether a suspect waits or runs. It changes only under the lock.
    is_active: AtomicBool,
    patience: Duration,
}

#[derive(Default)]
struct State {
    running: Option<(Arc<QueuePartition>, DeliveryId)>,
    /// The uptime since which a suspect has waited for the running jobs to finish.
    draining_since: Option<Duration>,
}

/// What a worker may take.
pub(super) enum Turn<T> {
    Others,
    /// Nothing, until a job finishes or this uptime is reached.
    Wait(Duration),
    Suspect(T),
}

impl Isolation {
    pub(super) fn new(patience: Duration) -> Self {
        Self { state: Mutex::default(), is_active: AtomicBool::new(false), patience }
    }

    /// Returns whether the end of any delivery can change the turn.
    pub(super) fn is_active(&self) -> bool {
        // Relaxed: it is set before the running jobs are counted, and their partitions' locks order the rest.
        self.is_active.load(Ordering::Relaxed)
    }

    fn is_needed(&self, lines: &[Arc<QueuePartition>]) -> bool {
        self.is_active() || lines.iter().any(|line| line.has_suspect())
    }

    /// Returns whose turn it is.
    pub(super) fn turn(&self, lines: &[Arc<QueuePartition>], clock: &Clock) -> Turn<Arc<QueuePartition>> {
        if self.is_needed(lines) { self.decide(&mut self.state.lock(), lines, clock.uptime()) } else { Turn::Others }
    }

    /// Delivers a suspect for the time `lock` if it is its turn.
    ///
    /// # Errors
    /// Any error from storing the delivery count.
    pub(super) fn take(
        &self,
        lines: &[Arc<QueuePartition>],
        clock: &Clock,
        lock: Duration,
    ) -> Result<Turn<(Arc<QueuePartition>, Taken)>> {
        if !self.is_needed(lines) {
            return Ok(Turn::Others);
        }
        let mut state = self.state.lock();
        Ok(match self.decide(&mut state, lines, clock.uptime()) {
            Turn::Others => Turn::Others,
            Turn::Wait(until) => Turn::Wait(until),
            // A share consumer may have taken the job.
            Turn::Suspect(line) => line.take_suspect(lock)?.map_or(Turn::Others, |taken| {
                *state = State { running: Some((Arc::clone(&line), taken.id())), draining_since: None };
                Turn::Suspect((line, taken))
            }),
        })
    }

    fn decide(&self, state: &mut State, lines: &[Arc<QueuePartition>], now: Duration) -> Turn<Arc<QueuePartition>> {
        state.running.take_if(|(line, id)| !line.lock_and_tick().0.state.is_held(id.offset, id.delivery, now));
        if let Some((_, id)) = &state.running {
            let until = id.since.saturating_add(self.patience);
            return if now < until { Turn::Wait(until) } else { Turn::Others };
        }
        let suspect = lines.iter().find(|line| line.has_suspect() && line.topic().check_open().is_ok());
        // Relaxed: see `is_active`.
        self.is_active.store(suspect.is_some(), Ordering::Relaxed);
        let Some(line) = suspect else {
            state.draining_since = None;
            return Turn::Others;
        };
        let until = state.draining_since.get_or_insert(now).saturating_add(self.patience);
        let is_running =
            |line: &Arc<QueuePartition>| line.lock_and_tick().0.state.taken().any(|(_, member)| member.is_none());
        if now < until && lines.iter().any(is_running) { Turn::Wait(until) } else { Turn::Suspect(Arc::clone(line)) }
    }
}

impl QueuePartition {
    fn has_suspect(&self) -> bool {
        !self.jobs.lock().state.suspects().is_empty()
    }
}
