//! Removes the bytes of deleted records from the data directory.
//!
//! There is one mechanism. Whoever no longer needs records moves the start of their log past them: the user for a topic,
//! and an [`Eraser`] for a store with copies of records. The next periodic pass rolls the log if it starts inside its active
//! segment, and the compaction thread rewrites the first segment without the [deleted prefix](DeletedPrefix). Passes are
//! scheduled only while such work is left.

use std::sync::{Arc, Weak};

use crate::broker::partition::Partition;
use crate::broker::topic::maintenance::{FIRST_PASS_DIVISOR, HousekeepingReport, Maintenance};
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::compaction::erasure::DeletedPrefix;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};

/// A step of every periodic pass that deletes the copies of records that are no longer needed. Unlike a
/// [`MaintenanceTask`](super::MaintenanceTask), it causes no pass by itself.
pub(crate) trait Eraser: Send + Sync {
    /// Deletes the copies. If some have to stay for now, calls [`Maintenance::expect_erasure`].
    fn erase(&self, pass: Pass) -> Result<()>;

    /// Returns whether a broker that is ending should run a pass for this eraser, even if its directory has had one lately.
    fn is_overdue(&self) -> bool {
        false
    }
}

/// The occasion of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pass {
    /// The timer, or a call of `housekeep`.
    Regular,
    /// A short program waits for the pass, to open or to close its broker.
    Overdue,
}

/// The erasers of a broker.
#[derive(Default)]
pub(super) struct Erasers {
    /// Locked while they run.
    list: Mutex<Vec<Weak<dyn Eraser>>>,
    /// Whether one of them has got work since they last started to run.
    has_work: AtomicBool,
}

impl Maintenance {
    /// Registers `eraser` until [`stop_erasers`](Self::stop_erasers) is called.
    pub(crate) fn add_eraser(&self, eraser: Weak<dyn Eraser>) {
        self.erasers.list.lock().push(eraser);
    }

    /// Removes all erasers, and waits for one that is running.
    pub(crate) fn stop_erasers(&self) {
        self.erasers.list.lock().clear();
    }

    pub(super) fn has_overdue_eraser(&self) -> bool {
        let erasers = self.erasers.list.try_lock();
        erasers.is_some_and(|erasers| erasers.iter().filter_map(Weak::upgrade).any(|eraser| eraser.is_overdue()))
    }

    /// Makes sure that the erasers run within the housekeeping interval.
    pub(crate) fn expect_erasure(&self) {
        // Relaxed: the lock `next_tick` orders this store before the check that could end the passes.
        self.erasers.has_work.store(true, Ordering::Relaxed);
        self.tick_within(self.interval);
    }

    /// Schedules the first pass after a restart, for the work that an earlier run may have left.
    pub(crate) fn resume_erasure(&self) {
        self.tick_within(self.interval / FIRST_PASS_DIVISOR);
    }

    /// Schedules a pass if the files of `partition` hold deleted records.
    pub(crate) fn note_log_start(&self, partition: &Partition) {
        if is_due(partition) {
            self.tick_within(self.interval);
        }
    }

    /// Returns whether erasure needs another pass.
    pub(super) fn has_erasure_work(&self) -> bool {
        // Relaxed: see `expect_erasure`.
        self.erasers.has_work.load(Ordering::Relaxed) || self.has_deleted_prefix()
    }

    pub(super) fn has_deleted_prefix(&self) -> bool {
        self.open_partitions().iter().any(|partition| is_due(partition))
    }

    /// Runs the erasers, and then seals and deletes segments, so that only rewrites are left. Adds the work done to the counts
    /// in `kept`.
    pub(super) fn begin_erasure(&self, pass: Pass, kept: &mut HousekeepingReport) -> Result<()> {
        let mut results = Vec::new();
        {
            let erasers = self.erasers.list.lock();
            // Relaxed: an eraser reads its state under that state's lock.
            self.erasers.has_work.store(false, Ordering::Relaxed);
            results.extend(erasers.iter().filter_map(Weak::upgrade).map(|eraser| eraser.erase(pass)));
        }
        if results.iter().any(Result::is_err) {
            self.expect_erasure();
        }
        let _passing = self.pass_lock.lock();
        for partition in self.due_partitions() {
            let seal = |kept: &mut HousekeepingReport| {
                if DeletedPrefix(partition.log()).needs_roll() {
                    kept.segments_rolled += u64::from(partition.roll_if_old(self.clock.now(), Some(Offset::MAX))?);
                }
                partition.log().delete_segments_before_start().map(|freed| kept.count(freed))
            };
            results.push(seal(kept));
        }
        results.into_iter().try_for_each(unless_retriable)
    }

    /// Rewrites the sealed segments that begin with deleted records.
    pub(super) fn finish_erasure(&self) -> Result<()> {
        let results = Vec::from_iter(self.due_partitions().map(|partition| DeletedPrefix(partition.log()).erase()));
        if results.iter().any(|result| matches!(result, Ok(true))) {
            self.update_budget_backoff();
        }
        results.into_iter().try_for_each(|result| unless_retriable(result.map(drop)))
    }

    /// Returns the partitions with deleted records, and keeps only the current one alive.
    fn due_partitions(&self) -> impl Iterator<Item = Arc<Partition>> {
        let open = self.registered().into_iter().take_while(|_| !self.is_ended()).filter_map(|ward| ward.upgrade());
        open.filter(|partition| is_due(partition))
    }
}

fn is_due(partition: &Partition) -> bool {
    DeletedPrefix(partition.log()).is_due() && partition.name().topic.holds_records()
}

/// Drops an error that the next pass may not meet, such as a full disk. The work is still due then.
fn unless_retriable(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_retriable() { Ok(()) } else { Err(error) })
}
