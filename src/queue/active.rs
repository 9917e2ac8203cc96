//! The partitions that a take has to visit. The others are quiet: they have no job, or only a backlog of jobs without options. A take
//! wakes as many of those with a backlog as it needs, in turn.
//!
//! Every append marks its partition and wakes a taker for each record, so a taker waits in one partition however many partitions there are.
//!
//! - ACTIVE-1: each partition's waking marker is registered, or its mark has yet to be taken. Whoever takes the mark registers
//!   the marker again before it looks for jobs. An append that finds no marker is therefore seen by that look.
//!
//! A quiet partition also has two silent markers. One precedes the new log end, so a take never misses a job of which its caller
//! knows. The other fires if the partition gets a job without an append, as from a redrive.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use crate::broker::partition::Partition;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::queue::partition::state::QueuePartition;
use crate::queue::partition::watched::Idle;
use crate::ring::{Notify, ReadySet, Waiting};

/// The number of active partitions that cost less to visit than to make quiet and wake again.
const FEW: usize = 4;

/// Partitions of a queue. Those of a topic are next to each other, in their order.
pub(crate) type Lines = Arc<[Arc<QueuePartition>]>;

/// The partitions of a queue's workers, and which of them are active.
///
/// The first partition of each topic is always active, because it stands for the topic when job IDs expire.
pub(super) struct WorkerPartitions {
    ready: Arc<ReadySet>,
    /// Its holder never waits for a lock of a partition.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    all: Lines,
    watches: Vec<Watch>,
    /// Indexes into `all`.
    active: BTreeSet<usize>,
    /// The quiet partitions that have a backlog.
    backlogged: BTreeSet<usize>,
    /// The index from which the next take looks for its first partition.
    next_turn: usize,
    /// The partitions of `active`, unless that has changed since they were listed.
    listed: Option<Lines>,
    /// A buffer for the marks.
    marked: Vec<usize>,
}

/// The registrations for one partition.
struct Watch {
    marker: Arc<AppendMarker>,
    appends: Waiting<Arc<Notify>>,
    silent: Option<Silent>,
}

/// The silent markers of a quiet partition.
type Silent = [Waiting<Arc<Notify>>; 2];

impl Watch {
    fn arm(&mut self, partition: &Partition) {
        self.marker.end.store(partition.log().end(), Ordering::Relaxed); // Relaxed: ordered by the registration's lock.
        self.appends.arm(&Waker::from(Arc::clone(&self.marker)));
    }
}

/// The waking marker of a partition.
struct AppendMarker {
    silent: Waker,
    ready: Arc<ReadySet>,
    partition: Weak<Partition>,
    /// The log's end when the marker was registered.
    end: AtomicU64,
}

impl Wake for AppendMarker {
    fn wake(self: Arc<Self>) {
        let end = self.partition.upgrade().map_or(0, |partition| partition.log().end());
        let records = end.saturating_sub(self.end.load(Ordering::Relaxed)); // Relaxed: see `Watch::arm`.
        self.silent.wake_by_ref();
        self.ready.changed().notify(records.max(1));
    }
}

impl WorkerPartitions {
    pub(super) fn new(all: Lines) -> Self {
        let partitions = Self { ready: ReadySet::new(), state: Mutex::default() };
        partitions.replace(all);
        partitions
    }

    /// Replaces the partitions, and makes all of them active.
    pub(super) fn replace(&self, all: Lines) {
        let watch = |(at, queue_partition): (usize, &Arc<QueuePartition>)| {
            let marker = Arc::new(AppendMarker {
                silent: self.ready.silent_marker(at),
                ready: Arc::clone(&self.ready),
                partition: Arc::downgrade(queue_partition.source()),
                end: AtomicU64::new(0),
            });
            let mut watch = Watch { marker, appends: queue_partition.source().waiting_for_appends(), silent: None };
            watch.arm(queue_partition.source());
            watch
        };
        // Without the lock, a mark of the new list could be applied to the old one (ACTIVE-1).
        let mut state = self.state.lock();
        let watches = all.iter().enumerate().map(watch).collect();
        *state = State { watches, active: (0..all.len()).collect(), all, ..State::default() };
    }

    pub(super) fn all(&self) -> Lines {
        Arc::clone(&self.state.lock().all)
    }

    /// Returns the active partitions, including those that have changed since the last call.
    pub(super) fn active(&self) -> Lines {
        self.active_and_backlog().0
    }

    /// Returns the [active](Self::active) partitions, and whether a quiet one has jobs at the same moment.
    pub(super) fn active_and_backlog(&self) -> (Lines, bool) {
        let State { all, watches, active, backlogged, listed, marked, .. } = &mut *self.state.lock();
        self.ready.take(marked);
        for at in marked.drain(..) {
            // The mark may belong to a list that was replaced.
            let Some(watch) = watches.get_mut(at) else { continue };
            watch.arm(all[at].source());
            if watch.silent.take().is_some() {
                backlogged.remove(&at);
                active.insert(at);
                *listed = None;
            }
        }
        let listed = listed.get_or_insert_with(|| active.iter().map(|at| Arc::clone(&all[*at])).collect());
        (Arc::clone(listed), !backlogged.is_empty())
    }

    /// Returns the index of the partition with which a take begins.
    pub(super) fn next_turn(&self) -> usize {
        let State { active, backlogged, next_turn, .. } = &mut *self.state.lock();
        let first_in = |indexes: &BTreeSet<usize>| indexes.range(*next_turn..).next().copied();
        // The first partition is always active.
        let turn = first_in(active).into_iter().chain(first_in(backlogged)).min().unwrap_or(0);
        *next_turn = turn + 1;
        turn
    }

    /// Wakes the next `count` partitions with a backlog from `turn` on. Returns the active partitions from there on, and whether quiet
    /// ones still have jobs.
    pub(super) fn wake_from(&self, turn: usize, count: usize) -> (Vec<Arc<QueuePartition>>, bool) {
        let State { all, watches, active, backlogged, listed, .. } = &mut *self.state.lock();
        for _ in 0..count {
            let Some(&at) = backlogged.range(turn..).next().or(backlogged.first()) else { break };
            backlogged.remove(&at);
            active.insert(at);
            watches[at].silent = None;
            *listed = None;
        }
        let rotated = active.range(turn..).chain(active.range(..turn)).map(|at| Arc::clone(&all[*at]));
        (rotated.collect(), !backlogged.is_empty())
    }

    /// Makes the partitions quiet that are local and can be left alone. One with a backlog stays active unless the caller `has_taken`
    /// jobs, because only its own state tells why it has none to deliver.
    pub(super) fn rest_idle(&self, has_taken: bool) {
        let State { all, watches, active, backlogged, listed, .. } = &mut *self.state.lock();
        let may_have_backlog = has_taken && active.len() > FEW;
        active.retain(|&at| {
            let Some((silent, has_backlog)) = self.watch_if_idle(at, &all[at], may_have_backlog) else { return true };
            watches[at].silent = Some(silent);
            backlogged.extend(has_backlog.then_some(at));
            *listed = None;
            false
        });
    }

    fn watch_if_idle(&self, at: usize, partition: &QueuePartition, may_have_backlog: bool) -> Option<(Silent, bool)> {
        let log = partition.log();
        if partition.name().partition == 0 || log.remote().is_some() {
            return None;
        }
        let mut jobs = partition.jobs.try_lock()?;
        let idle =
            jobs.idle_position().filter(|idle| idle.end == log.end() && (may_have_backlog || !idle.has_backlog))?;
        let marker = self.ready.silent_marker(at);
        Some(([log.watch_end(idle.end, &marker)?, jobs.watch(&marker)], idle.has_backlog))
    }

    /// Returns the notifier for appends to any partition. A waiter must call [`active`](Self::active) after it has registered.
    pub(super) fn appended(&self) -> &Notify {
        self.ready.changed()
    }
}
