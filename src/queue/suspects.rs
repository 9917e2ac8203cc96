//! Finds the job that crashes the process, so that it alone becomes a dead letter.
//!
//! A crash interrupts every job that in-process workers hold, and each of those deliveries counts. A *suspect* is a job
//! that has used half of its deliveries, and whose latest one was interrupted. It gets the next one while no other job
//! of the broker's queues runs, so a healthy job keeps the other half for its own errors. So that a long job cannot stall
//! the queues, other jobs wait for at most one of the suspect's visibility timeouts before it starts, and one after. Two
//! suspects never run together.
//!
//! A job can crash only the process that runs it. So each remote client takes its own turns, among the jobs of all its
//! handles, and waits neither for the broker's workers nor for other clients.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Clock;
use crate::queue::partition::state::{DeliveryId, QueuePartition, Taken};
use crate::queue::partition::state_machine::Process;
use crate::queue::partition::take::Dispatch;
use crate::ring::Notify;

/// The suspects' turn among the workers of one process: the broker's own, or a remote client.
pub(crate) struct Isolation {
    process: Process,
    /// Lock order: before `watched`, and before any lock of a partition.
    state: Mutex<State>,
    /// Whether a suspect waits or runs. It changes only under the lock.
    is_active: AtomicBool,
    common: Arc<Common>,
}

/// What the processes of one broker share.
struct Common {
    /// The partitions that workers read, in all queues. Lock order: before any lock of a partition.
    watched: Mutex<Vec<Weak<QueuePartition>>>,
    /// The remote clients by their IDs, and the number of the newest one. No other lock is taken while this one is held.
    clients: Mutex<(SortedMap<u64, Weak<Isolation>>, u32)>,
    /// Wakes the workers of all queues when a suspect starts, or a delivery ends while a suspect waits or runs.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The suspect that runs, and the uptime until which other jobs wait for it.
    running: Option<(Weak<QueuePartition>, DeliveryId, Duration)>,
    /// The partition of the suspect that waits for the running jobs to finish, and the uptime until which it does.
    draining: Option<(Weak<QueuePartition>, Duration)>,
}

/// What a worker may take.
pub(super) enum Turn<T> {
    Others,
    /// Nothing, until a job finishes or this uptime is reached.
    Wait(Duration),
    Suspect(T),
}

impl Default for Common {
    fn default() -> Self {
        Self { watched: Mutex::default(), clients: Mutex::default(), changed: Notify::new() }
    }
}

impl Default for Isolation {
    fn default() -> Self {
        Self::new(Process::BROKER, Arc::default())
    }
}

impl Isolation {
    fn new(process: Process, common: Arc<Common>) -> Self {
        Self { process, state: Mutex::default(), is_active: AtomicBool::new(false), common }
    }

    /// Returns the turn of the remote client with the ID `client`, which all its sessions share.
    pub(crate) fn of_client(&self, client: u64) -> Arc<Self> {
        let (clients, newest) = &mut *self.common.clients.lock();
        clients.get(&client).and_then(Weak::upgrade).unwrap_or_else(|| {
            *newest = newest.checked_add(1).unwrap_or(1);
            let isolation = Arc::new(Self::new(Process(*newest), Arc::clone(&self.common)));
            clients.retain(|_, isolation| isolation.strong_count() > 0);
            clients.insert(client, Arc::downgrade(&isolation));
            isolation
        })
    }

    pub(super) fn changed(&self) -> &Notify {
        &self.common.changed
    }

    /// Notes that this process runs a job that has just been taken. Until then, the job counts as the broker's.
    pub(super) fn adopt(&self, line: &QueuePartition, taken: &Taken) {
        let DeliveryId { offset, delivery, since } = taken.id();
        let state = &mut line.jobs.lock().state;
        if state.is_held(offset, delivery, since) {
            state.set_process(offset, self.process);
        }
    }

    /// Adds partitions whose running jobs a suspect has to wait for.
    pub(super) fn watch(&self, lines: &[Arc<QueuePartition>]) {
        let watched = &mut *self.common.watched.lock();
        watched.retain(|old| old.strong_count() > 0 && !lines.iter().any(|line| old.as_ptr() == Arc::as_ptr(line)));
        watched.extend(lines.iter().map(Arc::downgrade));
    }

    /// Wakes the workers if the end of a delivery can change the turn.
    pub(crate) fn note_delivery_end(&self) {
        if self.is_active() {
            self.changed().notify_all();
        }
    }

    fn is_active(&self) -> bool {
        // Relaxed: it is set before the running jobs are counted, and their partitions' locks order the rest.
        self.is_active.load(Ordering::Relaxed)
    }

    fn is_needed(&self, lines: &[Arc<QueuePartition>]) -> bool {
        self.is_active() || lines.iter().any(|line| line.dispatch().has_suspect())
    }

    /// Returns whose turn it is, for the queue with the partitions `lines` and the visibility timeout `patience`.
    pub(super) fn turn(
        &self,
        lines: &[Arc<QueuePartition>],
        clock: &Clock,
        patience: Duration,
    ) -> Turn<Arc<QueuePartition>> {
        if self.is_needed(lines) {
            self.decide(&mut self.state.lock(), lines, clock.uptime(), patience)
        } else {
            Turn::Others
        }
    }

    /// Delivers a suspect for the time `lock` if it is its turn.
    ///
    /// # Errors
    /// Any error from storing the delivery count.
    pub(super) fn take(
        &self,
        lines: &[Arc<QueuePartition>],
        clock: &Clock,
        patience: Duration,
        lock: Duration,
    ) -> Result<Turn<(Arc<QueuePartition>, Taken)>> {
        if !self.is_needed(lines) {
            return Ok(Turn::Others);
        }
        let mut state = self.state.lock();
        Ok(match self.decide(&mut state, lines, clock.uptime(), patience) {
            Turn::Others => Turn::Others,
            Turn::Wait(until) => Turn::Wait(until),
            // A share consumer may have taken the job.
            Turn::Suspect(line) => line.dispatch().take_suspect(lock)?.map_or(Turn::Others, |taken| {
                let until = taken.since.saturating_add(patience);
                (state.running, state.draining) = (Some((Arc::downgrade(&line), taken.id(), until)), None);
                Turn::Suspect((line, taken))
            }),
        })
    }

    fn decide(
        &self,
        state: &mut State,
        lines: &[Arc<QueuePartition>],
        now: Duration,
        patience: Duration,
    ) -> Turn<Arc<QueuePartition>> {
        let wait_until = |until| if now < until { Turn::Wait(until) } else { Turn::Others };
        state.running.take_if(|(line, id, _)| {
            line.upgrade().is_none_or(|line| !line.lock_and_tick().0.state.is_held(id.offset, id.delivery, now))
        });
        if let Some((.., until)) = state.running {
            return wait_until(until);
        }
        state.draining.take_if(|(line, _)| line.upgrade().is_none_or(|line| !line.dispatch().has_suspect()));
        let suspect = lines.iter().find(|line| line.dispatch().has_suspect());
        // Relaxed: see `is_active`.
        self.is_active.store(suspect.is_some() || state.draining.is_some(), Ordering::Relaxed);
        let Some(line) = suspect else {
            return state.draining.as_ref().map_or(Turn::Others, |(_, until)| wait_until(*until));
        };
        let until = state.draining.get_or_insert_with(|| (Arc::downgrade(line), now.saturating_add(patience))).1;
        let is_running = |line: Arc<QueuePartition>| line.lock_and_tick().0.state.runs_in(self.process);
        if now < until && self.common.watched.lock().iter().filter_map(Weak::upgrade).any(is_running) {
            return Turn::Wait(until);
        }
        Turn::Suspect(Arc::clone(line))
    }
}

impl Dispatch<'_> {
    fn has_suspect(&self) -> bool {
        let has_suspect = !self.jobs.lock().state.suspects().is_empty();
        has_suspect && self.topic().check_open().is_ok()
    }
}
