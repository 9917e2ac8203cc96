//! Frees disk space for a durable channel whose write the disk or its budget has refused.

use std::sync::Arc;
use std::time::Duration;

use crate::common::config::OnFull;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::queue::backlog::FutileDrops;
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::Shared;

/// The least size of acked values that is worth an fsync, or a new segment.
const FREED_BYTES_MIN: u64 = 256 << 10;
/// The number of segments that are dropped although the disk gains no space by it. A reader may still have the first mapped.
const FUTILE_DROPS_MAX: u32 = 2;
/// The longest time for which a sender waits while another frees space.
const OTHER_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct DiskSpace {
    pub(super) queue: Arc<Shared>,
    pub(super) on_full: OnFull,
}

impl DiskSpace {
    /// Deletes the acked values after a write has failed with `error`, or else the oldest ones if the policy says so. Returns whether to
    /// write again. That is always so after the `first` refusal, because housekeeping may just have made room. Blocks.
    pub(super) fn free(&self, error: &Error, is_first: bool) -> bool {
        if !is_refused_for_space(error) {
            return false;
        }
        let freeing = &self.queue.queue.backlog.freeing;
        let Some(mut futile) = freeing.try_lock() else {
            // What the other sender frees may be enough for both.
            return freeing.try_lock_for(OTHER_WAIT_MAX).is_some();
        };
        let before = self.stored_bytes();
        // After a failure, the write reports the state of the disk.
        let _ = self.delete_acked();
        let may_drop = !is_first && self.on_full == OnFull::DropOldest && self.stored_bytes() >= before;
        if may_drop && self.can_dropping_help(error, before, &mut futile) {
            let _ = self.drop_oldest_segment(&mut futile);
        }
        let has_freed = self.stored_bytes() < before;
        if has_freed {
            let context = &self.queue.queue.context;
            // A journaling file system makes the blocks available only when it has committed their release.
            self.queue.partitions().iter().for_each(|it| _ = context.fs.sync_dir(it.source().log().dir()));
            context.maintenance.measure();
            context.maintenance.budget().record_cleanup(false);
        }
        has_freed || is_first
    }

    /// Returns whether deleting all `stored` bytes would make room for the write that has failed with `error`.
    fn can_dropping_help(&self, error: &Error, stored: u64, futile: &mut FutileDrops) -> bool {
        let Error::StorageFull { free, needed, min_free, budget, .. } = *error else { return false };
        if let Some(budget) = budget {
            let used = self.queue.queue.context.maintenance.measure();
            return used.saturating_sub(stored).saturating_add(needed) <= budget;
        }
        // A disk does not tell how far it is below zero, as when root has used its reserve.
        let appended = self.queue.partitions().iter().map(|partition| partition.source().bytes_appended()).sum();
        if appended != futile.appended || free > futile.free {
            *futile = FutileDrops { count: 0, appended, free };
        }
        futile.count < FUTILE_DROPS_MAX && free.saturating_add(stored) >= needed.saturating_add(min_free)
    }

    fn stored_bytes(&self) -> u64 {
        self.queue.partitions().iter().map(|partition| partition.source().log().stored_bytes()).sum()
    }

    /// Applies retention now. A segment that has only acked values goes too, even if it is the active one.
    fn delete_acked(&self) -> Result<()> {
        let mut has_acked = false;
        for partition in self.queue.partitions().iter() {
            let (log, unacked) = (partition.source().log(), partition.backlog_bytes(Offset::MAX)?);
            if log.stored_bytes().saturating_sub(unacked) >= FREED_BYTES_MIN {
                has_acked = true;
                if unacked == 0 && log.active_bytes() >= FREED_BYTES_MIN {
                    // The sealed segments can go without that.
                    let _ = self.roll(partition);
                }
                log.sync_to(log.end())?;
            }
        }
        if has_acked {
            self.queue.hurry_retention();
            self.queue.queue.context.maintenance.trim_rolled();
        }
        Ok(())
    }

    /// Drops the oldest segment of the largest partition. If that has only one, it drops all its values.
    fn drop_oldest_segment(&self, futile: &mut FutileDrops) -> Result<()> {
        let partitions = self.queue.partitions();
        let Some(partition) = partitions.iter().max_by_key(|it| it.source().log().stored_bytes()) else {
            return Ok(());
        };
        let log = partition.source().log();
        log.sync_to(log.end())?;
        if log.end_of_oldest().is_none() && log.active_bytes() >= FREED_BYTES_MIN {
            self.roll(partition)?;
        }
        let Some(end) = log.end_of_oldest() else { return Ok(()) };
        // A held value keeps the space of its segment, so that says nothing about the next.
        let is_held = partition.running_jobs().iter().any(|(held, _)| held.start < end && log.start() < held.end);
        futile.count += u32::from(!is_held);
        partition.drop_before(end)?;
        self.queue.queue.backlog.usage.lock().measured = None;
        Ok(())
    }

    fn roll(&self, partition: &QueuePartition) -> Result<()> {
        partition.source().roll_if_old(self.queue.queue.context.clock.now(), Some(Offset::MAX)).map(drop)
    }
}

/// Returns whether a check for space has refused a write, which therefore has stored nothing. The operating system's own error has
/// no sizes, and can also come from an fsync.
pub(super) fn is_refused_for_space(error: &Error) -> bool {
    error.is_full() && !matches!(error, Error::StorageFull { free: 0, needed: 0, min_free: 0, budget: None, .. })
}
