//! Periodic background work: retention, disk budget enforcement, compaction, erasure and offset expiry.
//!
//! A pass first asks the [`Loader`] to open stored topics that need maintenance and that no client has opened. It then
//! visits the open partitions one at a time. It keeps only weak references between visits, so it does not keep topics
//! or the broker alive. A pass takes no lock that readers need. It takes the append lock briefly to roll a segment.
//!
//! Compaction can take minutes. It runs on a separate low-priority thread, so that it does not delay retention or the
//! disk budget. `space` has the work that cannot wait for the next pass.

mod space;
pub(crate) mod erasure;
mod overdue;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam::channel::{self, Sender};

use crate::broker::partition::Partition;
use crate::broker::topic::maintenance::erasure::Pass;
use crate::common::config::COMPACTION_MEMORY_DEFAULT;
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicIdPartition};
use crate::log::compaction::{Compacted, Compaction};
use crate::log::disk_budget::{Budget, Reclaimer, WakeReason};
use crate::log::retention::RetentionCheck;
use crate::log::segments::Freed;
use crate::platform::fs::Fs;
use crate::platform::memory_limit;
use crate::platform::runtime_thread::assert_may_block;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering, lower_thread_priority};
use crate::platform::time::{Clock, Deadline};
use crate::platform::worker::Worker;

/// Counts of the work done by one housekeeping pass. They include the segments that were deleted since the previous pass
/// because a segment rolled or space was short.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct HousekeepingReport {
    /// Number of segments rolled because they reached their maximum age or contained only records that can be deleted.
    pub segments_rolled: u64,
    /// Number of segments deleted.
    pub segments_deleted: u64,
    /// Disk space that the deleted segments occupied, in bytes.
    pub bytes_deleted: u64,
    /// Number of segments that compaction rewrote to keep only the latest record of each key.
    pub segments_compacted: u64,
    /// Number of bytes freed by compaction.
    pub bytes_compacted: u64,
    /// Number of records removed by compaction: superseded records and expired tombstones.
    pub records_compacted: u64,
    /// Number of committed offsets removed because their group was inactive for too long or their topic was deleted.
    pub offsets_expired: u64,
}

/// Schedules and runs the maintenance passes of one broker.
pub(crate) struct Maintenance {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    clock: Clock,
    interval: Duration,
    budget: Arc<Budget>,
    /// Memory limit for the key map of one compaction, in bytes.
    compaction_memory: Option<usize>,
    /// The maintenance thread, or `None` if background threads are disabled.
    worker: Option<Arc<Worker<WakeReason>>>,
    /// The compaction thread, or `None` if background threads are disabled.
    compactor: Option<Worker<CompactionWaiter>>,
    /// Whether a background compaction job (one without a waiting caller) is queued and has not started.
    is_compaction_queued: AtomicBool,
    /// Deadline of the next periodic maintenance pass, if any. Holding this lock also prevents the maintenance and
    /// compaction threads from being stopped while a job is submitted to them.
    next_tick: Mutex<Option<Deadline>>,
    /// When the broker was opened.
    started: Timestamp,
    /// The loader that opens stored topics for maintenance, or `None` once it has been stopped. The lock is
    /// held while the loader runs, so [`stop_loading`](Self::stop_loading) waits for a running loader.
    loader: Mutex<Option<Weak<dyn Loader>>>,
    /// Whether the loader has something left to open.
    is_load_due: AtomicBool,
    /// Whether there are stored topics that the loader has not tried to open yet.
    is_first_load_due: AtomicBool,
    /// A node's defaults for topics, until it has had a quorum and has brought the topics up to date with them.
    pub(in crate::broker) unapplied_defaults: Mutex<Option<TopicConfig>>,
    /// The broker's open partitions, plus expired weak references to closed ones. The mutex protects only this field.
    partitions: Mutex<PartitionIndex>,
    /// Additional tasks, such as the expiry of committed offsets, to run in each maintenance pass. The mutex protects
    /// only this field, so a running task can add another.
    tasks: Mutex<Vec<Weak<dyn MaintenanceTask>>>,
    /// Held while tasks run, so a pass holds no reference to a task after [`remove_task`](Self::remove_task) returns.
    task_run_lock: Mutex<()>,
    erasers: erasure::Erasers,
    first_pass: overdue::FirstPass,
    /// Makes sure that only one maintenance pass at a time applies retention and the disk budget. No other code takes
    /// this lock.
    pass_lock: Mutex<()>,
    /// Held while partitions are compacted, so that a pass does not take a running compaction for a finished one.
    compaction_lock: Mutex<()>,
    /// Held while segments are deleted or the disk usage is measured, so that an append that lacks space can wait for a
    /// deletion in progress. The appender holds its append lock, so a thread that holds this lock must not take one.
    space_lock: Mutex<()>,
    /// The time until which appends do not try to free space, because the last attempt freed none. The mutex protects
    /// only this field.
    futile_until: Mutex<Option<Deadline>>,
    /// The deletions since the last pass, for the next report. The mutex protects only this field.
    unreported: Mutex<HousekeepingReport>,
    /// The deleted files that a reader keeps on the disk, and since when. The mutex protects only this field.
    unremoved: Mutex<SortedMap<PathBuf, Timestamp>>,
    is_ended: AtomicBool,
}

/// The partitions that are registered for maintenance.
#[derive(Default)]
struct PartitionIndex {
    by_key: SortedMap<TopicIdPartition, Weak<Partition>>,
    /// The size at which closed partitions are next pruned, which bounds it to twice the number of open ones.
    prune_at: usize,
}

/// Channel for the result of a compaction, or `None` if no caller is waiting.
type CompactionWaiter = Option<Sender<Result<HousekeepingReport>>>;

/// A task that runs in every maintenance pass and can report the progress of consumer groups.
pub(crate) trait MaintenanceTask: Send + Sync {
    /// Returns the lowest offset that any group still needs, for each partition that has committed offsets. The default
    /// is empty, for tasks that do not manage groups.
    fn consumed_offsets(&self) -> SortedMap<(TopicId, PartitionId), Offset> {
        SortedMap::new()
    }
    /// Runs this task once as part of a maintenance pass, and adds the work done to the counts in `kept`.
    fn run_maintenance(&self, kept: &mut HousekeepingReport) -> Result<()>;
}

/// Opens the topics and the committed offsets that need housekeeping and that no client has opened.
pub(crate) trait Loader: Send + Sync {
    /// Opens as many of the topics and committed offsets that need housekeeping as possible. Returns `true` if loading
    /// is finished, and `false` if the next pass should call this method again.
    fn load(&self) -> Result<bool>;
}

/// The first maintenance pass after a restart runs after the housekeeping interval divided by this number (5 s by
/// default). The delay is short so that maintenance also runs in a process that restarts often.
const FIRST_PASS_DIVISOR: u32 = 6;
/// Maximum factor by which a short `max.compaction.lag.ms` increases the pass frequency. With the default interval,
/// that allows one pass per second.
const SPEEDUP_MAX: u32 = 30;
/// The highest dirty ratio while the disk budget is nearly used up. The budget may leave no room to reach a topic's own ratio.
const URGENT_DIRTY_PERCENT: u8 = 5;

impl Maintenance {
    /// Creates the scheduler for retention, compaction and the disk budget of the data directory `dir`. No thread
    /// starts until there is work to do. `disk_space` is the number of bytes that the broker could use if the disk were
    /// empty, if that is known.
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        dir: &Path,
        clock: Clock,
        interval: Duration,
        budget: Option<u64>,
        disk_space: Option<u64>,
        compaction_memory: Option<usize>,
    ) -> Arc<Self> {
        let this = Arc::new_cyclic(|this: &Weak<Self>| {
            let reclaimer: Weak<dyn Reclaimer> = Weak::<Self>::clone(this);
            let (this, compacting) = (Weak::clone(this), Weak::clone(this));
            let come_by = move |call| this.upgrade().iter().for_each(|this| this.run_background_pass(call));
            let compact = move |client| compacting.upgrade().iter().for_each(|this| this.compact_for(&client));
            let worker = fs.allows_threads().then(|| Arc::new(Worker::new("headwater-housekeep", come_by)));
            let compactor = fs.allows_threads().then(|| Worker::new("headwater-compact", compact));
            Self {
                fs,
                dir: dir.into(),
                started: clock.now(),
                clock,
                interval,
                budget: Arc::new(
                    Budget::new(budget, worker.clone().map(|worker| (worker, reclaimer))).on_disk(disk_space),
                ),
                compaction_memory,
                worker,
                compactor,
                is_compaction_queued: AtomicBool::new(false),
                next_tick: Mutex::default(),
                loader: Mutex::default(),
                is_load_due: AtomicBool::new(false),
                is_first_load_due: AtomicBool::new(false),
                unapplied_defaults: Mutex::default(),
                partitions: Mutex::default(),
                tasks: Mutex::default(),
                task_run_lock: Mutex::default(),
                erasers: erasure::Erasers::default(),
                first_pass: overdue::FirstPass::default(),
                pass_lock: Mutex::new(()),
                compaction_lock: Mutex::new(()),
                unremoved: Mutex::default(),
                space_lock: Mutex::new(()),
                futile_until: Mutex::default(),
                unreported: Mutex::default(),
                is_ended: AtomicBool::new(false),
            }
        });
        this.measure();
        this
    }

    /// Returns the disk budget shared by all topics.
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Registers a task to run in every maintenance pass, after retention and disk budget enforcement.
    pub(crate) fn add_task(&self, task: Weak<dyn MaintenanceTask>) {
        let mut chores = self.tasks.lock();
        if !chores.iter().any(|known| known.ptr_eq(&task)) {
            chores.push(task);
        }
        drop(chores);
        self.tick_within(self.interval);
    }

    /// Registers the loader that [`load_soon`](Self::load_soon) runs, and calls that method if the loader `has_work`.
    pub(crate) fn set_loader(&self, loader: Weak<dyn Loader>, has_work: bool) {
        *self.loader.lock() = Some(loader);
        // Relaxed: no other thread has the broker yet.
        self.is_first_load_due.store(has_work, Ordering::Relaxed);
        if has_work {
            self.load_soon();
        }
    }

    fn is_first_load_due(&self) -> bool {
        // Acquire: pairs with the Release in `load`.
        self.is_first_load_due.load(Ordering::Acquire)
    }

    /// Schedules a maintenance pass that first runs the loader to open the stored topics. This call itself opens
    /// nothing, so opening a broker stays fast. The loader may call it too.
    pub(crate) fn load_soon(&self) {
        // Relaxed: the lock `next_tick` orders this store before the check that could end the passes.
        self.is_load_due.store(true, Ordering::Relaxed);
        self.tick_within(self.interval / FIRST_PASS_DIVISOR);
    }

    fn is_load_due(&self) -> bool {
        // Relaxed: see `load_soon`.
        self.is_load_due.load(Ordering::Relaxed)
    }

    /// Stops maintenance passes from opening stored topics in the background. Blocks if a pass is opening topics right
    /// now.
    pub(crate) fn stop_loading(&self) {
        *self.loader.lock() = None;
        // Relaxed: see `load_soon`.
        self.is_load_due.store(false, Ordering::Relaxed);
    }

    fn load(&self) -> Result<()> {
        let loader = self.loader.lock();
        // Relaxed (both accesses): see `load_soon`.
        let is_due = self.is_load_due.swap(false, Ordering::Relaxed);
        let loaded = loader.as_ref().filter(|_| is_due).and_then(Weak::upgrade).map_or(Ok(true), |it| it.load());
        self.is_load_due.fetch_or(!matches!(loaded, Ok(true)), Ordering::Relaxed);
        // Release: pairs with the Acquire in `is_first_load_due`, after which the opened partitions are registered.
        self.is_first_load_due.store(false, Ordering::Release);
        loaded.map(drop)
    }

    /// Registers a partition for maintenance for as long as the partition stays open.
    pub(crate) fn register_partition(&self, partition: &Arc<Partition>) {
        partition.log().inherit_before(self.started);
        self.add_to_index(partition);
        self.note_log_start(partition);
    }

    fn add_to_index(&self, partition: &Arc<Partition>) {
        let PartitionIndex { by_key, prune_at } = &mut *self.partitions.lock();
        if by_key.len() >= *prune_at {
            by_key.retain(|_, partition| partition.strong_count() > 0);
            *prune_at = 2 * by_key.len();
        }
        by_key.insert(partition.log().partition_key(), Arc::downgrade(partition));
    }

    /// Returns the registered partitions, some of which may be closed.
    fn registered(&self) -> Vec<Weak<Partition>> {
        self.partitions.lock().by_key.values().cloned().collect()
    }

    /// Schedules a maintenance pass if a newly opened or altered topic with this configuration needs retention,
    /// compaction or disk budget enforcement.
    pub(crate) fn expect_work(&self, config: &TopicConfig) {
        if let Some(interval) = self.interval_for(config) {
            self.tick_within(interval);
        }
    }

    /// Stops running `task` in maintenance passes. If a pass is running its tasks right now, blocks until they have
    /// finished.
    pub(crate) fn remove_task(&self, task: &dyn MaintenanceTask) {
        let _running = self.task_run_lock.lock();
        self.tasks.lock().retain(|known| !std::ptr::addr_eq(known.as_ptr(), task));
    }

    /// Asks the background thread to run a maintenance pass soon. Requests made before the pass starts are coalesced.
    pub(crate) fn request_pass(&self) {
        if !self.is_ended() {
            self.budget.request_cleanup();
        }
    }

    /// Returns whether a topic has yet to take this node's defaults, which may keep more records than its settings.
    fn awaits_defaults(&self, config: &TopicConfig) -> bool {
        self.unapplied_defaults.lock().as_ref().is_some_and(|defaults| !config.has_followed(defaults))
    }

    fn needs_maintenance(&self, config: &TopicConfig) -> bool {
        self.budget.limit().is_some() || config.has_cleanup()
    }

    /// Returns the interval between maintenance passes that a topic requires, or `None` if the topic needs no
    /// maintenance.
    fn interval_for(&self, config: &TopicConfig) -> Option<Duration> {
        let wanted = config.compaction_deadline().map_or(self.interval, |lag| lag / 2);
        self.needs_maintenance(config).then(|| wanted.clamp(self.interval / SPEEDUP_MAX, self.interval))
    }

    /// Makes sure that the next periodic maintenance pass begins within `delay`.
    fn tick_within(&self, delay: Duration) {
        self.schedule(&mut self.next_tick.lock(), delay);
    }

    fn schedule(&self, next_tick: &mut Option<Deadline>, delay: Duration) {
        let due = Deadline::after(delay);
        let is_sooner = next_tick.is_none_or(|next| next.earlier(due) != next);
        let submit = |worker: &Arc<Worker<WakeReason>>| worker.submit_at(due, WakeReason::Tick).is_ok();
        if is_sooner && !self.is_ended() && self.worker.as_ref().is_some_and(submit) {
            *next_tick = Some(due);
        }
    }

    /// Runs one maintenance pass on the background thread and, if the timer triggered it, schedules the next. Errors
    /// are ignored here, because the next pass retries the work and appends report the failure.
    fn run_background_pass(&self, call: WakeReason) {
        if call == WakeReason::Rolled {
            return self.trim_rolled();
        }
        if call == WakeReason::Overdue {
            return self.run_overdue_pass();
        }
        // Skip a tick that was superseded by an earlier one.
        if call == WakeReason::Tick && self.next_tick.lock().is_none_or(|next| next.left().is_some()) {
            return;
        }
        self.budget.clear_cleanup_request();
        if self.is_ended() {
            return;
        }
        let _ = self.run_cleanup(&mut HousekeepingReport::default());
        // Passes for the disk budget can follow each other at once, and each erasure rolls a segment.
        if call == WakeReason::Tick {
            let _ = self.begin_erasure(Pass::Regular, &mut HousekeepingReport::default());
        }
        self.compact_later();
        if call == WakeReason::Now {
            return;
        }
        // Wait for a loader that runs in another thread, because it may be left with work. It takes `next_tick`.
        let _loading = self.loader.lock();
        let mut next_tick = self.next_tick.lock();
        let has_chore = self.is_load_due()
            || self.has_erasure_work()
            || self.tasks.lock().iter().any(|task| task.strong_count() > 0);
        let intervals =
            self.open_partitions().into_iter().filter_map(|open| self.interval_for(&open.log().settings().config()));
        *next_tick = None;
        if let Some(interval) = intervals.chain(has_chore.then_some(self.interval)).min() {
            self.schedule(&mut next_tick, interval);
        }
        if next_tick.is_none() {
            self.end_threads();
            // Stopping the thread discards any delayed budget request, so clear the pending flag.
            self.budget.clear_cleanup_request();
        }
    }

    /// Returns the open partitions.
    pub(crate) fn open_partitions(&self) -> Vec<Arc<Partition>> {
        self.partitions.lock().by_key.values().filter_map(Weak::upgrade).collect()
    }

    /// Stops maintenance. No new pass starts, and a running pass stops after its current partition.
    pub(crate) fn end(&self) {
        // Release: pairs with the Acquire in `is_ended`.
        self.is_ended.store(true, Ordering::Release);
        let mut next_tick = self.next_tick.lock();
        *next_tick = None;
        self.end_threads();
    }

    /// Tells the maintenance thread and the compaction thread to exit after their current job.
    fn end_threads(&self) {
        self.worker.iter().for_each(|worker| worker.stop());
        self.compactor.iter().for_each(Worker::stop);
    }

    fn is_ended(&self) -> bool {
        // Acquire: pairs with the Release in `end`.
        self.is_ended.load(Ordering::Acquire)
    }

    /// Runs one full maintenance pass: retention, the disk budget, the registered tasks and compaction. A failure in
    /// one partition does not stop work on the others.
    ///
    /// # Errors
    /// Returns the first error that occurred.
    pub(crate) fn pass(&self) -> Result<HousekeepingReport> {
        let mut kept = HousekeepingReport::default();
        let tended = self.run_cleanup(&mut kept).and(self.begin_erasure(Pass::Regular, &mut kept));
        let compacted = self.compact();
        self.note_whole_pass();
        match tended.and(compacted) {
            Ok(HousekeepingReport { segments_compacted, bytes_compacted, records_compacted, .. }) => {
                Ok(HousekeepingReport { segments_compacted, bytes_compacted, records_compacted, ..kept })
            }
            Err(_) if self.is_ended() => Ok(kept),
            Err(error) => Err(error),
        }
    }

    /// Runs all maintenance except compaction: retention, the disk budget and the registered tasks. Adds the work done
    /// to the counts in `kept`.
    fn run_cleanup(&self, kept: &mut HousekeepingReport) -> Result<()> {
        let _passing = self.pass_lock.lock();
        let mut failed = self.load().err();
        if !self.budget.is_below_mark(0) {
            // The usage counter does not include space freed since the last pass, so measure again.
            self.measure();
        }
        let wards = self.registered();
        let now = self.clock.now();
        let passed = self.consumed_offsets_if_needed(&wards);
        for ward in &wards {
            let Some(partition) = ward.upgrade() else { continue };
            if self.is_ended() {
                break;
            }
            let done = self.maintain_partition(&partition, now, &passed, kept);
            partition.log().save_append_times();
            partition.log().retry_removals();
            failed = failed.or(done.err());
        }
        self.finish_removals(&wards, now);
        let done = self.enforce_budget(&wards, now, kept);
        let HousekeepingReport { segments_deleted, bytes_deleted, .. } = std::mem::take(&mut *self.unreported.lock());
        kept.count(Freed { segments: segments_deleted, bytes: bytes_deleted });
        let seen_to = self.run_tasks(kept);
        failed.map_or(Ok(()), Err).and(done).and(seen_to)
    }

    /// Rolls the active segment of one partition if it is due, and applies retention. `passed` holds the lowest offset
    /// that consumer groups still need in each partition. Adds the work done to the counts in `kept`.
    fn maintain_partition(
        &self,
        partition: &Partition,
        now: Timestamp,
        passed: &SortedMap<(TopicId, PartitionId), Offset>,
        kept: &mut HousekeepingReport,
    ) -> Result<()> {
        let log = partition.log();
        let config = log.settings().config();
        if !self.needs_maintenance(&config) || self.awaits_defaults(&config) || log.failure().is_some() {
            return Ok(());
        }
        let passed = passed.get(&log.partition_key()).copied().filter(|_| partition.is_coordinated_here());
        if log.remote().is_some() {
            // The nodes that store the partition enforce the other retention limits.
            let consumed = passed.filter(|passed| config.retention.until_consumed && *passed > log.start());
            return consumed.filter(|_| config.has_retention()).map_or(Ok(()), |end| partition.trim_to(end).map(drop));
        }
        // Roll first, so that the sealed segment can be deleted in this pass. Rolling fails on a full disk, so its
        // error is returned only after the older segments have been deleted.
        let check = RetentionCheck { min_committed: passed, ..space::retention_check(partition, now) };
        // When space is short, also roll an active segment whose records are no longer needed, because that segment may
        // occupy the whole budget.
        let consumed = passed.filter(|_| config.retention.until_consumed && config.has_retention()).unwrap_or(0);
        let unneeded = Some(log.end()).filter(|end| consumed.max(log.start()) >= *end && log.is_short_of_space());
        let expired = check.retention.age.and_then(|age| log.end_if_expired(check.now, age)).or(unneeded);
        let rolled = partition.roll_if_old(now, expired);
        if matches!(rolled, Ok(true)) {
            kept.segments_rolled += 1;
            // A sender that lacks space can delete the sealed segment only once a producer snapshot covers it.
            let _ = log.before_truncation(log.end());
        }
        kept.count(log.delete_segments_before_start()?);
        if config.has_retention()
            && partition.decides_on_retention()
            && let Some(end) = space::expired_end(log, &check)
        {
            kept.count(self.trim(partition, end)?);
        }
        rolled.map(drop)
    }

    /// Queues a background compaction if any open partition has work for it and no such job is queued yet.
    fn compact_later(&self) {
        if !self.compacts_any() {
            return self.note_whole_pass();
        }
        // Relaxed (both accesses): the flag only coalesces requests, and the next tick repeats a missed one.
        if !self.is_compaction_queued.swap(true, Ordering::Relaxed) && !self.submit(None) {
            self.is_compaction_queued.store(false, Ordering::Relaxed);
        }
    }

    /// Compacts the partitions that are due and blocks until done. Uses the compaction thread if it is available.
    fn compact(&self) -> Result<HousekeepingReport> {
        let (client, compacted) = channel::bounded(1);
        if self.compacts_any() && self.submit(Some(client)) {
            assert_may_block();
            // A job that panics sends no result. The panic hook has already reported the panic.
            return compacted.recv().unwrap_or_else(|_| Ok(HousekeepingReport::default()));
        }
        self.compact_all()
    }

    /// Asks the compaction thread to compact all partitions that are due, and to send the result to `client`, if given.
    /// Returns whether the thread accepted the job.
    fn submit(&self, client: CompactionWaiter) -> bool {
        // Holding `next_tick` keeps `end` from stopping the thread between the check and the submission, which would
        // start a new thread after shutdown.
        let _next_tick = self.next_tick.lock();
        !self.is_ended() && self.compactor.as_ref().is_some_and(|compactor| compactor.submit(client).is_ok())
    }

    /// Compacts all partitions that are due and sends the result to `client`, if given. Runs on the compaction thread.
    fn compact_for(&self, client: &CompactionWaiter) {
        lower_thread_priority();
        if client.is_none() {
            // Relaxed: the flag only coalesces requests; see `compact_later`.
            self.is_compaction_queued.store(false, Ordering::Relaxed);
        }
        // A failed compaction is retried by the next job. Only a waiting caller receives the error.
        let compacted = self.compact_all();
        self.note_whole_pass();
        let _ = client.as_ref().map(|client| client.send(compacted));
    }

    fn compacts_any(&self) -> bool {
        self.open_partitions().iter().any(|partition| partition.log().settings().config().cleanup_policy.compacts())
            || self.has_deleted_prefix()
    }

    /// Erases deleted records, and compacts each partition that is due. A failure in one partition does not stop work on the others.
    fn compact_all(&self) -> Result<HousekeepingReport> {
        let _compacting = self.compaction_lock.lock();
        let (wards, now) = (self.registered(), self.clock.now());
        let (mut kept, mut failed) = (HousekeepingReport::default(), self.finish_erasure().err());
        for ward in &wards {
            let Some(partition) = ward.upgrade() else { continue };
            if self.is_ended() {
                break;
            }
            let config = partition.log().settings().config();
            if !config.cleanup_policy.compacts() || self.awaits_defaults(&config) || partition.log().remote().is_some()
            {
                continue;
            }
            let trusted = partition.deletion_time(now);
            let keeps_tombstones =
                trusted.is_none() || partition.replicated().is_some_and(|its| !its.are_all_in_sync());
            let memory = self.compaction_memory.unwrap_or_else(|| memory_limit::fitted(COMPACTION_MEMORY_DEFAULT, 8));
            let mut policy = Compaction { keeps_tombstones, ..Compaction::of(&config, memory) };
            if !self.budget.is_below_mark(0) {
                policy.min_dirty_percent = policy.min_dirty_percent.min(URGENT_DIRTY_PERCENT);
            }
            match partition.log().compact(&policy, trusted.unwrap_or(now)) {
                Ok(compacted) => kept.count_compacted(&compacted.unwrap_or_default()),
                Err(error) => _ = failed.get_or_insert(error),
            }
        }
        if kept.segments_compacted > 0 {
            self.update_budget_backoff();
        }
        failed.map_or(Ok(kept), Err)
    }

    fn run_tasks(&self, kept: &mut HousekeepingReport) -> Result<()> {
        let _running = self.task_run_lock.lock();
        let chores = self.tasks.lock().clone();
        let seen_to: Vec<_> = chores.iter().filter_map(Weak::upgrade).map(|task| task.run_maintenance(kept)).collect();
        seen_to.into_iter().collect()
    }

    /// Returns the lowest offset that consumer groups still need in each partition, or an empty map if none of the
    /// partitions in `wards` uses `until_consumed` retention.
    fn consumed_offsets_if_needed(&self, wards: &[Weak<Partition>]) -> SortedMap<(TopicId, PartitionId), Offset> {
        let is_asked = |config: Arc<TopicConfig>| config.retention.until_consumed && config.has_retention();
        let mut open = wards.iter().filter_map(Weak::upgrade);
        if !open.any(|partition| is_asked(partition.log().settings().config())) {
            return SortedMap::new();
        }
        let _running = self.task_run_lock.lock();
        let chores = self.tasks.lock().clone();
        chores.iter().filter_map(Weak::upgrade).flat_map(|task| task.consumed_offsets()).collect()
    }
}

impl HousekeepingReport {
    fn count(&mut self, freed: Freed) {
        self.segments_deleted += freed.segments;
        self.bytes_deleted += freed.bytes;
    }

    fn count_compacted(&mut self, compacted: &Compacted) {
        self.segments_compacted += compacted.segments_before as u64;
        self.bytes_compacted += compacted.bytes_in.saturating_sub(compacted.bytes_out);
        self.records_compacted += compacted.records_removed;
    }
}

impl fmt::Debug for Maintenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Maintenance").field("interval", &self.interval).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    #[test]
    fn budget_requests_back_off_only_while_nothing_can_be_freed() {
        let (fs, dir) = (Arc::new(Simulated::memory()), Path::new("/data"));
        let partition = dir.join("topics/1-0");
        for dir in [dir, &dir.join("topics"), &partition] {
            fs.create_dir(dir).expect("create directory");
        }
        let (clock, interval) = (Clock::manual(Timestamp(0)), Duration::MAX);
        let maintenance =
            Maintenance::new(Arc::clone(&fs) as Arc<dyn Fs>, dir, clock, interval, Some(80 << 10), None, Some(0));
        let file = partition.join("0.log");
        fs.create(&file).and_then(|file| file.allocate(0..76 << 10)).expect("allocate file");
        maintenance.pass().expect("maintenance pass");
        assert!(!maintenance.budget.pause().is_zero(), "expected a backoff after a pass that freed nothing");
        fs.remove(&file).expect("remove file");
        maintenance.pass().expect("maintenance pass");
        assert!(maintenance.budget.pause().is_zero());
    }
}
