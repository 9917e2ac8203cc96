//! Frees disk space: for the disk budget, when a segment rolls, and before an append is rejected.
//!
//! A fast producer fills a small disk many times between two periodic passes. Each roll therefore has the maintenance
//! thread apply the size limits to that partition. If an append still finds no space, its own thread deletes what may
//! be deleted, and tries again.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::partition::Partition;
use crate::broker::topic::maintenance::{HousekeepingReport, Maintenance};
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::disk_budget::{Budget, Reclaimer};
use crate::log::retention::RetentionCheck;
use crate::log::segments::Freed;
use crate::platform::fs::Fs;
use crate::platform::time::Deadline;

/// The longest time that an append waits for another thread's deletions.
const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long appends are rejected at once after an attempt to free space has failed. An attempt visits every partition.
const FUTILE_FOR: Duration = Duration::from_millis(100);
/// The size below which rolling an active segment frees too little, because its successor needs space too.
const ROLLED_BYTES_MIN: u64 = 256 << 10;

impl Maintenance {
    /// Deletes the segments of `partition` before `end`. The caller must hold no append lock.
    pub(super) fn trim(&self, partition: &Partition, end: Offset) -> Result<Freed> {
        if partition.is_replicated() {
            // This waits for a quorum, and the state machine deletes the files.
            return partition.trim_to(end).inspect(|freed| self.budget.release(freed.bytes));
        }
        // Do the step that may need the append lock first.
        partition.log().before_truncation(end)?;
        let _space = self.space_lock.lock();
        partition.trim_to(end).inspect(|freed| self.budget.release(freed.bytes))
    }

    /// Applies retention to the partitions that have rolled a segment. Errors are left to the next pass.
    pub(crate) fn trim_rolled(&self) {
        let _passing = self.pass_lock.lock();
        let rolled = self.budget.take_rolled();
        let rolled =
            Vec::from_iter(rolled.into_iter().filter_map(|key| self.partitions.lock().by_key.get(&key).cloned()));
        let consumed = self.consumed_offsets_if_needed(&rolled);
        for partition in rolled.iter().filter_map(Weak::upgrade) {
            let log = partition.log();
            if !partition.decides_on_retention() || self.awaits_defaults(&log.settings().config()) || self.is_ended() {
                continue;
            }
            let min_committed = consumed.get(&log.partition_key()).copied().filter(|_| partition.is_coordinated_here());
            let check = RetentionCheck { min_committed, ..retention_check(&partition, self.clock.now()) };
            if let Some(end) = expired_end(log, &check) {
                self.unreported_add(self.trim(&partition, end).unwrap_or_default());
            }
            // Only fsynced segments are deleted. The next roll finds these.
            if log.has_unflushed_deletable(&check) || !self.budget.is_below_mark(0) {
                log.request_flush();
            }
        }
    }

    fn unreported_add(&self, freed: Freed) {
        self.unreported.lock().count(freed);
    }

    /// Frees disk space until the topics use at most seven eighths of the broker's disk budget. `partitions` lists the
    /// open partitions. Preallocated segments are deleted first, because they hold no records.
    pub(super) fn enforce_budget(
        &self,
        partitions: &[Weak<Partition>],
        now: Timestamp,
        kept: &mut HousekeepingReport,
    ) -> Result<()> {
        let Some(mark) = self.budget.limit().map(Budget::mark) else { return Ok(()) };
        if self.measure() <= mark || delete_preallocated(partitions) && self.measure() <= mark {
            self.budget.record_cleanup(false);
            return Ok(());
        }
        let evict = |kept: &mut _| self.evict(partitions, now, mark, kept, |partition, end| self.trim(partition, end));
        let mut evicted = evict(kept);
        if matches!(evicted, Ok(false)) && self.roll_largest(partitions, now) {
            kept.segments_rolled += 1;
            evicted = evict(kept);
        }
        // If more could be deleted, do not measure again: concurrent appends would make the cleanup look exhausted.
        if matches!(evicted, Ok(true)) {
            self.budget.record_cleanup(false)
        } else {
            self.update_budget_backoff()
        }
        evicted.map(drop)
    }

    /// Rolls the largest active segment that can be deleted or compacted, if the budget rejects appends because of such segments.
    /// Other topics may leave them too little room to fill up. Returns whether it has rolled one.
    fn roll_largest(&self, partitions: &[Weak<Partition>], now: Timestamp) -> bool {
        let used = self.measure();
        let is_exhausted = |limit: &u64| used.saturating_add(self.budget.last_rejected()) > *limit;
        let Some(limit) = self.budget.limit().filter(is_exhausted) else { return false };
        let size = |partition: &Arc<Partition>| partition.log().active_bytes();
        let can_shrink = |partition: &Arc<Partition>| {
            let config = partition.log().settings().config();
            size(partition) >= ROLLED_BYTES_MIN && (yields_to_budget(&config) || config.cleanup_policy.compacts())
        };
        let candidates = Vec::from_iter(partitions.iter().filter_map(Weak::upgrade).filter(can_shrink));
        let is_enough = used.saturating_sub(candidates.iter().map(size).sum()) <= Budget::mark(limit);
        is_enough
            && candidates
                .into_iter()
                .max_by_key(size)
                .is_some_and(|partition| matches!(partition.roll_if_old(now, Some(Offset::MAX)), Ok(true)))
    }

    /// Deletes old segments with `trim` until the topics use at most `target` bytes. Only the topics that [yield to the
    /// budget](yields_to_budget) lose segments, ordered by lowest priority and then by age. Returns `false` if no
    /// segment is left that may be deleted.
    fn evict(
        &self,
        partitions: &[Weak<Partition>],
        now: Timestamp,
        target: u64,
        kept: &mut HousekeepingReport,
        trim: impl Fn(&Partition, Offset) -> Result<Freed>,
    ) -> Result<bool> {
        let oldest = |at: usize| {
            let partition = partitions[at].upgrade()?;
            let config = partition.log().settings().config();
            let log = Some(partition.log()).filter(|log| log.failure().is_none() && yields_to_budget(&config))?;
            Some(Reverse((config.disk_priority, log.oldest_sealed(now)?, at)))
        };
        let mut failed = None;
        let mut first_to_go: BinaryHeap<_> = (0..partitions.len()).filter_map(oldest).collect();
        while self.budget.used() > target
            && !self.is_ended()
            && let Some(Reverse((_, _, at))) = first_to_go.pop()
        {
            let Some(partition) = partitions[at].upgrade() else { continue };
            let Some(end) = partition.log().end_of_oldest() else { continue };
            match trim(&partition, end) {
                Ok(freed) => {
                    kept.count(freed);
                    // Another thread may have deleted the segment first.
                    first_to_go.extend(oldest(at).filter(|_| partition.log().start() >= end));
                }
                Err(error) => _ = failed.get_or_insert(error),
            }
        }
        failed.map_or(Ok(!first_to_go.is_empty()), Err)
    }

    /// Records whether the topics still use more than seven eighths of the disk budget after a cleanup. If so, further
    /// requests for a maintenance pass are delayed.
    pub(super) fn update_budget_backoff(&self) {
        let is_spent = |limit| self.measure() > Budget::mark(limit);
        self.budget.record_cleanup(self.budget.limit().is_some_and(is_spent));
    }

    /// Measures the disk space of all the broker's files, records it as the disk budget's current usage, and returns
    /// it in bytes. Returns 0 if the broker has no disk budget.
    pub(crate) fn measure(&self) -> u64 {
        let _space = self.budget.limit().map(|_| self.space_lock.lock());
        self.measure_locked()
    }

    /// Deletes the files that were mapped when they were removed (F-79), and raises an alert for each that stays for long.
    pub(super) fn finish_removals(&self, partitions: &[Weak<Partition>], now: Timestamp) {
        const OVERDUE_MS: i64 = 600_000;
        let earlier = std::mem::take(&mut *self.unremoved.lock());
        let since = |path: PathBuf| (earlier.get(&path).copied().unwrap_or(now), path);
        let unremoved = Vec::from_iter(self.fs.finish_removals().into_iter().map(since));
        for (_, path) in unremoved.iter().filter(|(since, _)| now.0.saturating_sub(since.0) >= OVERDUE_MS) {
            let owner = partitions.iter().filter_map(Weak::upgrade).find(|it| path.starts_with(it.log().dir()));
            owner.inspect(|it| it.log().alert_unremoved(format!("{} is still open or mapped", path.display())));
        }
        *self.unremoved.lock() = unremoved.into_iter().map(|(since, path)| (path, since)).collect();
    }

    fn measure_locked(&self) -> u64 {
        let measure = |_| self.budget.remeasure(|| size_of(&*self.fs, &self.dir).unwrap_or(0));
        self.budget.limit().map_or(0, measure)
    }

    /// Frees space for an allocation of `needed` bytes, without taking an append lock. The caller holds `space_lock`.
    /// Returns whether any segment was deleted. Preallocated files do not count, because each roll that fails leaves one.
    fn reclaim_locked(&self, needed: u64, is_over_budget: bool) -> bool {
        // Until the loader has run once, a topic of lower priority may be missing from `open`.
        let are_all_open = !self.is_first_load_due();
        let (now, mut kept, mut open) = (self.clock.now(), HousekeepingReport::default(), self.open_partitions());
        // The records of a replica are deleted through its Raft group.
        open.retain(|partition| !partition.is_replicated() && partition.log().failure().is_none());
        if open.is_empty() {
            return false;
        }
        let trim = |partition: &Partition, end| {
            let freed = partition.trim_without_append_lock(end)?;
            self.budget.release(freed.bytes);
            // A journaling file system makes the blocks available only when it has committed their release.
            let _ = (freed.segments > 0).then(|| self.fs.sync_dir(partition.log().dir()));
            Ok(freed)
        };
        self.measure_locked();
        for partition in open.iter().filter(|partition| partition.log().settings().config().has_retention()) {
            let (log, check) = (partition.log(), retention_check(partition, now));
            if log.has_unflushed_deletable(&check) || !self.budget.is_below_mark(needed) {
                let _ = log.flush().sync_sealed(log);
            }
            kept.count(expired_end(log, &check).and_then(|end| trim(partition, end).ok()).unwrap_or_default());
        }
        let partitions: Vec<_> = open.iter().map(Arc::downgrade).collect();
        if kept.segments_deleted == 0 && delete_preallocated(&partitions) {
            self.measure_locked();
        }
        // A full disk alone must not make the budget delete records early. If the budget has rejected the allocation,
        // delete even if the new measurement shows room for it, because another thread may take that room first.
        if let Some(limit) = self.budget.limit().filter(|limit| needed <= *limit && are_all_open)
            && (is_over_budget || self.budget.used().saturating_add(needed) > limit)
        {
            let _ = self.evict(&partitions, now, Budget::mark(limit).min(limit - needed), &mut kept, trim);
        }
        self.unreported_add(Freed { segments: kept.segments_deleted, bytes: kept.bytes_deleted });
        kept.segments_deleted > 0
    }
}

impl Reclaimer for Maintenance {
    fn reclaim(&self, needed: u64, is_over_budget: bool) -> bool {
        let is_futile = self.futile_until.lock().is_some_and(|until| until.left().is_some());
        if is_futile || self.is_ended() {
            return false;
        }
        // Another thread is freeing space. Wait for it, and try the append again before deleting more.
        let Some(_space) = self.space_lock.try_lock() else {
            return self.space_lock.try_lock_for(RECLAIM_WAIT_MAX).is_some();
        };
        self.reclaim_locked(needed, is_over_budget)
    }

    fn give_up(&self) {
        let mut futile_until = self.futile_until.lock();
        if futile_until.is_none_or(|until| until.left().is_none()) {
            *futile_until = Some(Deadline::after(FUTILE_FOR));
            drop(futile_until);
            // A whole pass can do more: it knows what has been consumed, and it can roll segments.
            self.request_pass();
        }
    }
}

/// Returns the offset before which retention may delete the segments of `log`.
///
/// A size or record limit also counts the newest records, so they are fsynced first. Otherwise a power cut could take them
/// after the deletion, and leave less than the limit. On a full disk that fsync may need the space, and is not waited for.
pub(super) fn expired_end(log: &Log, check: &RetentionCheck) -> Option<Offset> {
    let end = log.deletable_end(check)?;
    let (has_limit, counted) = (check.retention.bytes.max(check.retention.records) > Some(0), log.end());
    let is_safe = !has_limit || log.durable_end() >= counted;
    (is_safe || log.sync_local(counted).err().is_none_or(|error| error.is_full())).then_some(end)
}

/// Returns the limits that apply to a partition when this broker's clock shows `now`.
pub(super) fn retention_check(partition: &Partition, now: Timestamp) -> RetentionCheck {
    let config = partition.log().settings().config();
    let mut retention = if config.has_retention() { config.retention } else { Default::default() };
    let trusted = retention.age.and_then(|_| partition.deletion_time(now));
    retention.age = retention.age.filter(|_| trusted.is_some());
    RetentionCheck { retention, now: trusted.unwrap_or(now), min_committed: None }
}

/// Deletes the preallocated segment files of `partitions`, and returns whether there were any.
pub(super) fn delete_preallocated(partitions: &[Weak<Partition>]) -> bool {
    partitions.iter().filter_map(Weak::upgrade).filter(|open| open.log().delete_preallocated()).count() > 0
}

/// Returns whether the disk budget may delete a topic's records before they reach the topic's retention limits. Topics
/// with `until_consumed` retention are exempt: retention already deletes their consumed records, and the rest must be
/// kept.
fn yields_to_budget(config: &TopicConfig) -> bool {
    config.has_retention() && (!config.retention.until_consumed || seeded_bug!("retention_budget_deletes_unconsumed"))
}

/// Returns the disk space allocated to the broker's files in the data directory `dir`. Other programs' files do not
/// count, and neither does a file that disappears during the scan.
fn size_of(fs: &dyn Fs, dir: &Path) -> io::Result<u64> {
    const NAMES: [&str; 7] = ["LOCK", "activity", "cluster", "meta", "producers", "quarantine", "topics"];
    let own = fs.list(dir)?.into_iter().filter(|name| NAMES.contains(&name.as_str()) || name.starts_with("wal-"));
    Ok(own.map(|name| size_of_tree(fs, &dir.join(name), 2)).sum())
}

/// Returns the disk space allocated to a file, or to the files at most `depth` levels below a directory.
fn size_of_tree(fs: &dyn Fs, path: &Path, depth: u32) -> u64 {
    match (depth > 0).then(|| fs.list(path).ok()).flatten() {
        Some(names) => names.iter().map(|name| size_of_tree(fs, &path.join(name), depth - 1)).sum(),
        None => fs.allocated(path).unwrap_or(0),
    }
}
