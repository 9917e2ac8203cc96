//! Finds the job that crashes the process, so that it alone becomes a dead letter.
//!
//! A crash interrupts every job that the process holds, and each of those deliveries counts. A *suspect* is a job whose
//! latest delivery was interrupted, and was not its first of several. When a queue finds suspects, it starts a *search*,
//! which lasts for one visibility timeout. During the search, its suspects run one by one, and its other jobs wait.
//! Afterwards only a suspect's last delivery still runs apart from other suspects.
//!
//! The ordinary jobs of other queues never wait. If a suspect keeps interrupting them, they become suspects too, and
//! suspects of different queues keep apart by the same rules.
//!
//! A job can crash only the process that runs it. So each remote client takes its own turns, among the jobs of all its
//! handles, and waits neither for the broker's workers nor for other clients.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Clock;
use crate::queue::partition::run::Process;
use crate::queue::partition::state::{DeliveryId, QueuePartition, Taken};
use crate::queue::partition::take::Recipient;
use crate::ring::Notify;

/// The suspects' turn among the workers of one process: the broker's own, or a remote client.
pub(crate) struct Isolation {
    process: Process,
    /// Lock order: before any lock of a partition.
    state: Mutex<State>,
    /// Whether a suspect waits or runs. It changes only under the lock.
    is_active: AtomicBool,
    common: Arc<Common>,
}

/// What the processes of one broker share.
struct Common {
    /// The remote clients by their IDs, and the number of the newest one. No other lock is taken while this one is held.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    clients: Mutex<(SortedMap<u64, Weak<Isolation>>, u32)>,
    /// Wakes the workers of all queues when a suspect starts, or a delivery ends while a suspect waits or runs.
    changed: Notify,
}

#[derive(Default)]
struct State {
    running: Vec<RunningSuspect>,
    /// The queues that have suspects, each with the uptime at which its search ends, and a partition that shows whether it
    /// is still open.
    searches: SortedMap<String, (Duration, Weak<QueuePartition>)>,
}

struct RunningSuspect {
    partition: Weak<QueuePartition>,
    id: DeliveryId,
    /// The uptime until which no other suspect starts.
    alone_until: Duration,
}

/// What a worker may take.
pub(super) enum Turn<T> {
    Others,
    /// Nothing, until a job finishes or the search ends.
    Wait,
    Suspect(T),
}

/// A suspect that may start, and the uptime until which it is going to run alone.
pub(super) struct Candidate {
    partition: Arc<QueuePartition>,
    offset: Offset,
    alone_until: Duration,
}

impl Default for Common {
    fn default() -> Self {
        Self { clients: Mutex::default(), changed: Notify::new() }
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
    #[cfg(feature = "listener")]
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
    pub(super) fn adopt(&self, partition: &QueuePartition, taken: &Taken) {
        let mut jobs = partition.jobs.lock();
        if jobs.holds(taken.id(), taken.since) {
            jobs.state.set_process(taken.record.offset(), self.process);
        }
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

    fn is_needed(&self, partitions: &[Arc<QueuePartition>]) -> bool {
        self.is_active() || partitions.iter().any(|partition| partition.next_suspect().is_some())
    }

    /// Returns the uptime after `now` at which the next search ends, which can change the turn.
    pub(super) fn next_change(&self, now: Duration) -> Option<Duration> {
        let state = self.is_active().then(|| self.state.lock())?;
        state.searches.values().map(|(until, _)| *until).filter(|until| *until > now).min()
    }

    /// Returns whose turn it is, for the queue with the partitions `partitions` and the visibility timeout `patience`.
    pub(super) fn turn(
        &self,
        partitions: &[Arc<QueuePartition>],
        clock: &Clock,
        patience: Duration,
    ) -> Turn<Candidate> {
        if self.is_needed(partitions) {
            self.decide(&mut self.state.lock(), partitions, clock.uptime(), patience)
        } else {
            Turn::Others
        }
    }

    /// Delivers a suspect to `recipient` for the time `lock` if it is its turn.
    ///
    /// # Errors
    /// Any error from storing the delivery count.
    pub(super) fn take(
        &self,
        partitions: &[Arc<QueuePartition>],
        clock: &Clock,
        patience: Duration,
        lock: Duration,
        recipient: Recipient,
    ) -> Result<Turn<(Arc<QueuePartition>, Taken)>> {
        if !self.is_needed(partitions) {
            return Ok(Turn::Others);
        }
        let mut state = self.state.lock();
        Ok(match self.decide(&mut state, partitions, clock.uptime(), patience) {
            Turn::Others => Turn::Others,
            Turn::Wait => Turn::Wait,
            // A share consumer may have taken the job.
            Turn::Suspect(Candidate { partition, offset, alone_until }) => {
                partition.take_suspect(offset, lock, recipient)?.map_or(Turn::Others, |taken| {
                    state.running.push(RunningSuspect {
                        partition: Arc::downgrade(&partition),
                        id: taken.id(),
                        alone_until,
                    });
                    Turn::Suspect((partition, taken))
                })
            }
        })
    }

    fn decide(
        &self,
        state: &mut State,
        partitions: &[Arc<QueuePartition>],
        now: Duration,
        patience: Duration,
    ) -> Turn<Candidate> {
        let State { running, searches } = state;
        let queue = &partitions[0].queue;
        running
            .retain(|it| it.partition.upgrade().is_some_and(|partition| partition.lock_and_tick().0.holds(it.id, now)));
        searches.retain(|_, (_, partition)| partition.strong_count() > 0);
        let runs_own =
            running.iter().any(|it| it.partition.upgrade().is_some_and(|partition| partition.queue == *queue));
        let suspects = partitions.iter().filter_map(|partition| Some((partition, partition.next_suspect()?)));
        let suspect = suspects.min_by_key(|(_, (_, is_last))| *is_last);
        let until = if suspect.is_some() || runs_own {
            searches
                .entry(queue.clone())
                .or_insert_with(|| (now.saturating_add(patience), Arc::downgrade(&partitions[0])))
                .0
        } else {
            // A parked suspect is found only when its turn comes, and must not start another search right away.
            searches
                .extract_if(queue.clone()..=queue.clone(), |_, (until, _)| until.saturating_add(patience) <= now)
                .count();
            Duration::ZERO
        };
        // Relaxed: see `is_active`.
        self.is_active.store(!searches.is_empty(), Ordering::Relaxed);
        let is_searching = now < until;
        if is_searching && runs_own {
            return Turn::Wait;
        }
        let Some((partition, (offset, is_last))) = suspect else { return Turn::Others };
        let alone_until = if is_last { Duration::MAX } else { until };
        if running.iter().any(|other| now < other.alone_until.max(alone_until)) {
            return Turn::Others;
        }
        if is_searching && partitions.iter().any(|partition| partition.lock_and_tick().0.state.runs_in(self.process)) {
            return Turn::Wait;
        }
        Turn::Suspect(Candidate { partition: Arc::clone(partition), offset, alone_until })
    }
}

impl QueuePartition {
    /// Returns the offset of the suspect that goes first, and whether its next delivery is its last. Those go last.
    fn next_suspect(&self) -> Option<(Offset, bool)> {
        let jobs = self.jobs.lock();
        let state = &jobs.state;
        let first = *jobs.state.suspects().first().filter(|_| !jobs.is_paused)?;
        let is_last =
            |offset| state.deliveries(offset).is_some_and(|deliveries| deliveries + 1 >= state.deliveries_max());
        let other = state.suspects().iter().copied().find(|offset| !is_last(*offset));
        drop(jobs);
        self.topic().check_open().ok().map(|()| (other.unwrap_or(first), other.is_none()))
    }
}
