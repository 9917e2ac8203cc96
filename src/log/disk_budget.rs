//! The disk budget: a limit on the space that all topics of a broker use together.
//!
//! Allocations are counted immediately, and so are the segments that retention deletes. Other freed space is noticed
//! only at the next [measurement](Budget::remeasure). The usage may therefore be overestimated for a while.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{PartitionId, TopicId};
use crate::log::config::SegmentSizer;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::platform::worker::Worker;

/// The broker's disk space limit and its current usage.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The limit in bytes, or `None` if only the disk's size limits the broker.
    limit: Option<u64>,
    /// The correction that turns `taken`, the total bytes ever reserved, into the current disk usage: usage is
    /// `measured + taken`, in wrapping arithmetic. Each measurement of the files sets it to their size minus
    /// `allocated`.
    measured: AtomicU64,
    /// The total number of bytes ever reserved from the disk budget.
    taken: AtomicU64,
    /// The part of all reserved bytes (`taken`) that has been allocated on disk, and that a measurement of the files
    /// therefore includes.
    allocated: AtomicU64,
    /// The size in bytes of the last allocation that was rejected for lack of disk space or budget.
    refused: AtomicU64,
    /// Whether a maintenance run has been requested and has not started yet.
    is_cleanup_requested: AtomicBool,
    /// Whether the last maintenance run deleted all it could and still did not free enough space.
    is_cleanup_exhausted: AtomicBool,
    /// The partitions that have rolled a segment since maintenance last looked. The mutex protects only this field.
    rolled: Mutex<SortedSet<(TopicId, PartitionId)>>,
    sizer: Arc<SegmentSizer>,
    /// The broker's maintenance, or `None` on a file system without threads, where it runs only when it is called.
    maintenance: Option<MaintenanceHandle>,
}

/// The maintenance thread, and the part of maintenance that runs on an appender's thread.
type MaintenanceHandle = (Arc<Worker<WakeReason>>, Weak<dyn Reclaimer>);

/// Frees disk space for an append that has found none. The appender holds its append lock.
pub(crate) trait Reclaimer: Send + Sync {
    /// Deletes what retention and the disk budget allow, for an allocation of `needed` bytes. `is_over_budget` says
    /// that the budget has rejected it, and not the disk. Returns `false` if nothing was freed.
    fn reclaim(&self, needed: u64, is_over_budget: bool) -> bool;
    /// Records that the append is rejected after all.
    fn give_up(&self);
}

/// The reason for waking the maintenance thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WakeReason {
    /// The periodic timer has expired.
    Tick,
    /// Disk space is needed now.
    Now,
    /// A partition with a size limit has rolled a segment.
    Rolled,
    /// A broker that is opening or ending waits for a whole pass.
    Overdue,
}

/// A reservation of bytes from the disk budget. It must be held until the bytes are allocated on disk.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    budget: &'a Budget,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        // Release: pairs with the Acquire in `remeasure`.
        self.budget.allocated.fetch_add(self.bytes, Ordering::Release);
    }
}

/// The error for a request that exceeds the remaining disk budget.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BudgetExceeded {
    pub(crate) limit: u64,
    pub(crate) left: u64,
}

impl Budget {
    pub(crate) fn new(limit: Option<u64>, maintenance: Option<MaintenanceHandle>) -> Self {
        Self {
            limit,
            measured: AtomicU64::new(0),
            taken: AtomicU64::new(0),
            allocated: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_cleanup_requested: AtomicBool::new(false),
            is_cleanup_exhausted: AtomicBool::new(false),
            rolled: Mutex::default(),
            sizer: Arc::new(SegmentSizer::new(limit)),
            maintenance,
        }
    }

    /// Makes segments suit a disk on which the broker can use at most `space` bytes, as well as the budget.
    pub(crate) fn on_disk(self, space: Option<u64>) -> Self {
        Self { sizer: Arc::new(SegmentSizer::new(space.into_iter().chain(self.limit).min())), ..self }
    }

    pub(crate) fn sizer(&self) -> &Arc<SegmentSizer> {
        &self.sizer
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// Returns an upper bound of the disk space in use, in bytes.
    pub(crate) fn used(&self) -> u64 {
        // Relaxed (both): the counters order no other memory.
        self.measured.load(Ordering::Relaxed).wrapping_add(self.taken.load(Ordering::Relaxed))
    }

    /// Returns the bytes that are left, or `u64::MAX` without a limit.
    pub(crate) fn left(&self) -> u64 {
        self.limit.map_or(u64::MAX, |limit| limit.saturating_sub(self.used()))
    }

    /// Records that an allocation of `bytes` was rejected for lack of disk space or budget.
    pub(crate) fn record_rejected(&self, bytes: u64) {
        // Relaxed: only a hint for status reports.
        self.refused.store(bytes, Ordering::Relaxed);
    }

    /// Returns the size in bytes of the last allocation that was rejected for lack of disk space or budget, or 0 if
    /// there was none. Space may have been freed since.
    pub(crate) fn last_rejected(&self) -> u64 {
        // Relaxed: only a hint for status reports.
        self.refused.load(Ordering::Relaxed)
    }

    /// Returns the disk usage above which old segments are deleted: seven eighths of the budget `limit`. The remaining
    /// eighth absorbs the appends that arrive during the deletion.
    pub(crate) fn mark(limit: u64) -> u64 {
        limit - limit / 8
    }

    /// Returns whether `bytes` more can be used without reaching the point at which old segments are deleted.
    pub(crate) fn is_below_mark(&self, bytes: u64) -> bool {
        self.limit.is_none_or(|limit| self.used().saturating_add(bytes) <= Self::mark(limit))
    }

    /// Checks that the budget has space for an append of `bytes`, before the append is proposed to the cluster. If
    /// maintenance cannot free any more space, the check holds back a sixteenth of the budget for batches that are
    /// already in flight.
    pub(crate) fn admit(&self, bytes: u64) -> Result<(), BudgetExceeded> {
        let Some(limit) = self.limit else { return Ok(()) };
        let reserve = if self.pause().is_zero() { 0 } else { limit / 16 };
        let left = (limit - reserve).saturating_sub(self.used());
        if bytes <= left {
            return Ok(());
        }
        self.request_cleanup();
        self.record_rejected(bytes + reserve);
        Err(BudgetExceeded { limit, left })
    }

    /// Reserves `bytes` of the budget. The reservation may exceed the limit by up to `overdraft` bytes.
    pub(crate) fn take(&self, bytes: u64, overdraft: u64) -> Result<Reservation<'_>, BudgetExceeded> {
        let Some(limit) = self.limit else { return Ok(Reservation { budget: self, bytes: 0 }) };
        // Relaxed, here and below: the counters order no other memory, and atomic updates keep them exact.
        let measured = self.measured.load(Ordering::Relaxed);
        let before = measured.wrapping_add(self.taken.fetch_add(bytes, Ordering::Relaxed));
        if before.saturating_add(bytes) > Self::mark(limit) {
            self.request_cleanup();
        }
        if before.saturating_add(bytes) > limit.saturating_add(overdraft) {
            self.taken.fetch_sub(bytes, Ordering::Relaxed); // Relaxed: the counter orders no other memory.
            self.record_rejected(bytes);
            return Err(BudgetExceeded { limit, left: limit.saturating_sub(before) });
        }
        Ok(Reservation { budget: self, bytes })
    }

    /// Resets the tracked disk usage to the bytes that `measure` finds on disk, plus the reservations that may not have
    /// been allocated when it ran. Returns the new usage.
    pub(crate) fn remeasure(&self, measure: impl FnOnce() -> u64) -> u64 {
        // Acquire: pairs with the Release in `Reservation::drop`, so `measure` sees those allocations.
        let allocated = self.allocated.load(Ordering::Acquire);
        let measured = measure().wrapping_sub(allocated);
        self.measured.store(measured, Ordering::Relaxed); // Relaxed: the counter orders no other memory.
        self.used()
    }

    /// Takes `bytes` that were deleted off the usage. The deletion must not overlap with a measurement.
    pub(crate) fn release(&self, bytes: u64) {
        // Relaxed: the counter orders no other memory.
        self.measured.fetch_sub(bytes.min(self.used()), Ordering::Relaxed);
    }

    /// Handles the `error` of an `attempt` to allocate: if space was short, frees some and repeats the attempt, for as
    /// long as that makes progress.
    #[cold]
    pub(crate) fn retry_with_space(&self, mut error: Error, mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
        let can_free = self.limit.is_some() || self.sizer.partitions() > 0;
        let Some(reclaimer) = self.maintenance.as_ref().filter(|_| can_free).and_then(|(_, it)| it.upgrade()) else {
            return Err(error);
        };
        let mut futile_rounds = 0;
        while let Error::StorageFull { needed, budget, .. } = error {
            // Nothing is freed if another thread has just made room, and others may use that room up before this
            // attempt. So one futile round does not show that the space is exhausted. Another may only have deleted preallocated files.
            futile_rounds += u32::from(!reclaimer.reclaim(needed, budget.is_some()));
            let Err(next) = attempt() else { return Ok(()) };
            error = next;
            if futile_rounds == 3 {
                reclaimer.give_up();
                break;
            }
        }
        Err(error)
    }

    /// Asks the maintenance thread to apply retention to a partition that has rolled a segment.
    pub(crate) fn note_rolled(&self, partition: (TopicId, PartitionId)) {
        let Some((worker, _)) = &self.maintenance else { return };
        let mut rolled = self.rolled.lock();
        // Unless the set is empty, a job is already queued.
        if !rolled.is_empty() || worker.submit(WakeReason::Rolled).is_ok() {
            rolled.insert(partition);
        }
    }

    /// Returns the partitions that have [rolled](Self::note_rolled) since the last call.
    pub(crate) fn take_rolled(&self) -> SortedSet<(TopicId, PartitionId)> {
        std::mem::take(&mut self.rolled.lock())
    }

    /// Requests a maintenance run to free space. Requests are coalesced until the run
    /// [starts](Self::clear_cleanup_request).
    pub(crate) fn request_cleanup(&self) {
        // Relaxed: if a request is missed, the next periodic run covers it.
        if let Some((housekeeping, _)) = &self.maintenance
            && !self.is_cleanup_requested.swap(true, Ordering::Relaxed)
        {
            let asked = match self.pause() {
                Duration::ZERO => housekeeping.submit(WakeReason::Now),
                pause => housekeeping.submit_at(Deadline::after(pause), WakeReason::Now),
            };
            if asked.is_err() {
                self.clear_cleanup_request();
            }
        }
    }

    /// Returns how long to wait before a requested maintenance run. Maintenance itself requests a run when it needs
    /// space, so without a delay it would loop continuously once nothing is left to delete.
    pub(crate) fn pause(&self) -> Duration {
        if self.is_cleanup_exhausted() { Duration::from_secs(1) } else { Duration::ZERO }
    }

    /// Returns whether the last maintenance run could not free enough disk space.
    pub(crate) fn is_cleanup_exhausted(&self) -> bool {
        // Relaxed: only a hint for scheduling and alerts.
        self.is_cleanup_exhausted.load(Ordering::Relaxed)
    }

    /// Records the outcome of a maintenance run. `is_in_vain` means that it could not free enough disk space.
    pub(crate) fn record_cleanup(&self, is_in_vain: bool) {
        // Relaxed: only a scheduling hint.
        self.is_cleanup_exhausted.store(is_in_vain, Ordering::Relaxed);
    }

    /// Clears the pending request to free disk space, so that a new one can be made. Called at the start of a
    /// maintenance run.
    pub(crate) fn clear_cleanup_request(&self) {
        // Relaxed: if a request is missed, the next periodic run covers it.
        self.is_cleanup_requested.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_enforces_limit_and_remeasuring_frees_space() {
        let budget = Budget::new(Some(800), None);
        let take = |bytes| budget.take(bytes, 0).map(drop);
        assert_eq!(budget.remeasure(|| 500), 500);
        assert_eq!(take(300), Ok(()));
        assert_eq!(take(1), Err(BudgetExceeded { limit: 800, left: 0 }));
        assert_eq!(budget.remeasure(|| 100), 100);
        assert_eq!(take(700), Ok(()));
        assert_eq!(take(1), Err(BudgetExceeded { limit: 800, left: 0 }));
        assert!(Budget::new(None, None).take(u64::MAX, 0).is_ok());
    }

    #[test]
    fn unallocated_reservation_counts_during_concurrent_measurement() {
        let budget = Budget::new(Some(800), None);
        let before = budget.take(300, 0).expect("the budget has space");
        let used = budget.remeasure(|| {
            drop(budget.take(200, 0));
            0
        });
        assert_eq!(used, 500);
        drop(before);
        assert_eq!(budget.remeasure(|| 500), 500);
    }
}
