//! The shared write-ahead log, which makes small appends to many partitions durable with one fsync.
//!
//! An fsync of each partition's segment would cost one disk flush per partition. Instead, one group commit copies the
//! new frames of all waiting partitions into a shared file and fsyncs only that. Appends and reads do not change: they
//! use the segments. A partition's own files are fsynced later, by a checkpoint, and recovery replays the shared log
//! into them after a power loss.
//!
//! The shared log is only an optimisation. Whatever it does not take is fsynced directly: large appends, the appends of
//! one caller or of large batches to a single partition, a log that has just rolled, and everything while the shared log
//! is full or has failed.

pub(crate) mod files;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::{Alert, Alerts};
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition};
use crate::log::Log;
use crate::log::failure::io_error;
use crate::log::flush::Unsynced;
use crate::log::group_commit::{GroupCommit, Turn};
use crate::log::shared_log::files::{ActiveFile, Files, WalSpec};
use crate::platform::parallel::Parallel;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, ClockObserver, Deadline};
use crate::platform::worker::Worker;
use crate::storage::control_file::RecoveryPoint;
use crate::storage::frame::{self, Frame, FrameLocation};
use crate::storage::shared_log::format::Target;
use crate::storage::shared_log::reader::{self, Damage, PartitionEntries};
use crate::storage::shared_log::writer::Commit;

/// The number of unsynced bytes from which a partition is fsynced directly. Writing them twice would cost more than the
/// extra fsync.
const DIRECT_FROM: u64 = 256 << 10;
/// The number of consecutive syncs of one partition for one caller after which it is fsynced directly. A direct fsync writes the
/// records only once, but costs each waiter a `pwrite` instead of a store through the map.
const ALONE_AFTER: u32 = 32;
/// The number of commits that are skipped after the shared log has failed or was unavailable.
const PAUSE_COMMITS: u32 = 16;
/// The time after its first commit at which a file is checkpointed even if it is not full. This bounds the work of
/// recovery.
const CHECKPOINT_AGE: Duration = Duration::from_secs(30);
/// The time after a commit at which the list records that it is fsynced. Until then, corruption of the last commits would
/// be taken for a torn write.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a checkpoint is retried after an fsync failed for lack of disk space or file descriptors.
const CHECKPOINT_RETRY: Duration = Duration::from_secs(1);

/// The write-ahead log that all partitions of a broker share.
#[derive(Debug)]
pub(crate) struct SharedLog {
    this: Weak<Self>,
    clock: Clock,
    allows_threads: bool,
    parallel: Arc<Parallel>,
    files: Files,
    /// The partitions that wait for the next commit. No other lock is taken while this one is held.
    queue: Mutex<Queue>,
    group: GroupCommit,
    /// The state of the group commit leader. The lock is held during a commit.
    writer: Mutex<Writer>,
    /// The uptime at which the list is due for an update. No other lock is taken while this one is held.
    list_due: Mutex<Option<Duration>>,
    /// The thread that leads commits for async waiters.
    committer: Worker<Weak<Self>>,
    /// The thread that fsyncs the partitions' own files, so that the shared files can be reused.
    checkpointer: Worker<(Weak<Self>, CheckpointReason)>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The logs for the next commit. A log may be listed more than once.
    logs: Vec<Weak<Log>>,
    /// The number of commits that have taken their logs from the queue, and the number that have ended.
    begun: u64,
    ended: u64,
    /// The partition that last waited for a small sync, and how many more times it may do so before it counts as alone.
    last_waiter: Option<TopicIdPartition>,
    shared_turns: u32,
    /// Whether a job for the committer or the checkpointer has been submitted and has not started yet.
    is_commit_requested: bool,
    is_checkpoint_requested: bool,
}

#[derive(Debug, Default)]
struct Writer {
    active: Option<ActiveFile>,
    /// The uptime at which the active file is due for a checkpoint, or the free files for removal.
    due: Option<Duration>,
    commit: Commit,
    /// The buffer into which a partition's frames are read.
    frames: Vec<u8>,
    /// The number of commits that are still to be skipped.
    pause: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckpointReason {
    Requested,
    Age,
    List,
}

/// The number of the commit that serves a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitNumber(u64);

/// A log in a commit, and the position up to which the commit makes it durable. That is `None` if the commit could not
/// take the log.
type Served = (Arc<Log>, Option<RecoveryPoint>);

/// The result of one commit.
struct CommitOutcome {
    /// Whether the commit was written and fsynced.
    is_durable: bool,
    /// Whether a file is now waiting for a checkpoint.
    needs_checkpoint: bool,
}

impl SharedLog {
    /// Reads the files that an earlier run has left in the data directory, and raises an alert for each damaged one.
    /// `partitions` has the partition count of each topic.
    ///
    /// # Errors
    /// Fails if a file cannot be read or has an unsupported version.
    pub(crate) fn open(
        spec: WalSpec,
        alerts: &Alerts,
        partitions: &SortedMap<TopicId, PartitionId>,
    ) -> Result<Arc<Self>> {
        let inherited = reader::scan(&*spec.fs, &spec.dir)?;
        let clock = spec.clock.clone();
        for Damage { path, position, .. } in inherited.files.iter().filter_map(|file| file.damage.clone()) {
            alerts.raise_and_retain(Alert::WalCorrupt { path, position });
        }
        let commit = |wal: Weak<Self>| wal.upgrade().iter().for_each(|wal| wal.commit_in_background());
        let checkpoint = |(wal, why): (Weak<Self>, _)| wal.upgrade().iter().for_each(|wal| wal.checkpoint(why));
        let wal = Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            clock: clock.clone(),
            allows_threads: spec.fs.allows_threads(),
            parallel: Arc::clone(&spec.parallel),
            files: Files::new(spec, inherited, partitions),
            queue: Mutex::default(),
            group: GroupCommit::default(),
            writer: Mutex::default(),
            list_due: Mutex::default(),
            committer: Worker::new("headwater-wal-commit", commit),
            checkpointer: Worker::new("headwater-wal-flush", checkpoint),
        });
        if !wal.allows_threads {
            clock.watch(Arc::<Self>::downgrade(&wal));
        }
        if !wal.files.reclaim(false) {
            wal.checkpoint_after(CHECKPOINT_RETRY, CheckpointReason::Requested);
        }
        Ok(wal)
    }

    /// Returns the entries that earlier runs have left for a partition, for its recovery.
    pub(super) fn inherited(&self, partition: TopicIdPartition) -> PartitionEntries {
        self.files.inherited(partition)
    }

    /// Returns the topics that must be opened before the files of earlier runs can be removed.
    pub(crate) fn inherited_topics(&self) -> SortedSet<TopicId> {
        self.files.inherited_topics()
    }

    /// Registers a log that has just been recovered. Its inherited entries are dropped once its own files are fsynced.
    pub(super) fn adopt(&self, log: &Arc<Log>) {
        if self.files.adopt(log) {
            self.request_checkpoint();
        }
    }

    /// Drops the entries of a log that has fsynced its own files and is closing.
    pub(super) fn release(&self, log: &Log) {
        self.files.release(log.partition_key(), log.flush.flushed());
    }

    /// Drops the entries of a topic that has been durably deleted.
    pub(crate) fn release_topic(&self, topic: TopicId) {
        self.files.release_topic(topic);
        if !self.files.reclaim(true) {
            self.checkpoint_after(CHECKPOINT_RETRY, CheckpointReason::Requested);
        }
    }

    /// Adds those of `logs` to the next commit that gain from it. Returns that commit, if there are any, and the logs
    /// that the caller must fsync directly. `has_concurrent_waiters` means that several callers wait for small batches of
    /// one log.
    pub(super) fn enqueue<'a>(
        &self,
        logs: Vec<&'a Arc<Log>>,
        has_concurrent_waiters: bool,
    ) -> (Option<CommitNumber>, Vec<&'a Arc<Log>>) {
        let is_small = |log: &&Arc<Log>| log.flush.unsynced().is_some_and(|unsynced| unsynced.bytes() < DIRECT_FROM);
        let (small, mut direct): (Vec<_>, Vec<_>) = logs.into_iter().partition(is_small);
        let mut queue = self.queue.lock();
        if has_concurrent_waiters && !small.is_empty() {
            queue.shared_turns = ALONE_AFTER;
        }
        for log in &small {
            queue.shared_turns = match queue.last_waiter.replace(log.partition_key()) {
                Some(last) if last != log.partition_key() => ALONE_AFTER,
                _ => queue.shared_turns.saturating_sub(1),
            };
        }
        if small.is_empty() || queue.shared_turns == 0 {
            direct.extend(small);
            return (None, direct);
        }
        queue.logs.extend(small.into_iter().map(Arc::downgrade));
        (Some(CommitNumber(queue.begun + 1)), direct)
    }

    /// Returns the group commit of the shared log.
    pub(super) fn group(&self) -> &GroupCommit {
        &self.group
    }

    /// Blocks until `commit` has ended or `is_durable` returns true. If no other thread is leading a commit, this thread
    /// runs it. A log that the commit could not take is not durable yet, and the caller must fsync it directly.
    pub(super) fn wait_for(&self, CommitNumber(commit): CommitNumber, is_durable: impl Fn() -> bool) {
        let outcome = || (is_durable() || self.queue.lock().ended >= commit).then_some(());
        while let Turn::Led((served, needs_checkpoint)) = self.group.join(&self.clock, outcome, || self.lead()) {
            // Wakers are user code, so they run after the leader has stepped down.
            for (log, covered) in served {
                match covered {
                    Some(_) => log.flush.wake_waiters(),
                    None => log.request_flush(),
                }
            }
            if needs_checkpoint {
                self.request_checkpoint();
            }
        }
    }

    /// Has the queued logs committed in the background, or on this thread if no other is available.
    pub(super) fn request_commit(&self) {
        if !std::mem::replace(&mut self.queue.lock().is_commit_requested, true)
            && (!self.allows_threads || self.committer.submit(Weak::clone(&self.this)).is_err())
        {
            self.commit_in_background();
        }
    }

    fn commit_in_background(&self) {
        let next = {
            let mut queue = self.queue.lock();
            queue.is_commit_requested = false;
            queue.begun + u64::from(!queue.logs.is_empty())
        };
        self.wait_for(CommitNumber(next), || false);
    }

    /// Runs one commit for all queued logs. Only the group commit leader may call this. Also returns whether a file is
    /// now waiting for a checkpoint.
    fn lead(&self) -> (Vec<Served>, bool) {
        let (logs, number) = {
            let mut queue = self.queue.lock();
            queue.begun += 1;
            (std::mem::take(&mut queue.logs), queue.begun)
        };
        let mut logs: Vec<_> = logs.iter().filter_map(Weak::upgrade).collect();
        logs.sort_unstable_by_key(|log| log.partition_key());
        logs.dedup_by_key(|log| log.partition_key());
        logs.retain(|log| log.flush.durable() < log.end());
        let mut served: Vec<Served> = logs.into_iter().map(|log| (log, None)).collect();
        let CommitOutcome { is_durable, needs_checkpoint } =
            catch_unwind(AssertUnwindSafe(|| self.commit(&mut served))).unwrap_or_else(|_| self.recover_from_panic());
        for (log, covered) in &mut served {
            let is_acked = is_durable && log.failure().is_none();
            *covered = covered.filter(|_| is_acked).inspect(|end| log.flush.advance_durable(*end));
        }
        self.queue.lock().ended = number;
        (served, needs_checkpoint)
    }

    /// Copies the unsynced frames of `logs` into one commit, and writes and fsyncs it.
    fn commit(&self, logs: &mut [Served]) -> CommitOutcome {
        let writer = &mut *self.writer.lock();
        if logs.is_empty() {
            return CommitOutcome { is_durable: false, needs_checkpoint: false };
        }
        let Some(mut active) = writer.active.take().or_else(|| self.activate(writer)) else {
            return CommitOutcome { is_durable: false, needs_checkpoint: false };
        };
        let is_new = |log: &&Arc<Log>| !log.flush.is_in_shared_log() && log.flush.unsynced().is_some();
        let new: Vec<_> = logs.iter().map(|(log, _)| log).filter(is_new).collect();
        // A log that cannot join is fsynced directly.
        let _ = self.parallel.for_each(&new, |log| {
            log.flush
                .join_shared_log(log, active.run)
                .map_err(|e| io_error(log, "write the control file of", log.dir(), e))
        });
        writer.commit.clear();
        for (log, covered) in logs.iter_mut() {
            *covered = copy_unsynced(log, &active, &mut writer.frames, &mut writer.commit);
        }
        let is_full = !self.files.has_room(&active, &writer.commit) || self.files.is_worth_reusing(&active);
        if is_full {
            self.files.deactivate(active, false);
            let Some(next) = self.activate(writer) else {
                return CommitOutcome { is_durable: false, needs_checkpoint: true };
            };
            active = next;
        }
        if writer.commit.len() == 0 || !self.files.has_room(&active, &writer.commit) {
            writer.active = Some(active);
            return CommitOutcome { is_durable: false, needs_checkpoint: is_full };
        }
        let ends = logs.iter().filter_map(|(log, covered)| Some((log, covered.as_ref()?.offset)));
        match self.files.write(&mut active, &mut writer.commit, ends) {
            Ok(()) => {
                writer.active = Some(active);
                let mut list_due = self.list_due.lock();
                if list_due.is_none() {
                    *list_due = Some(self.clock.uptime() + LIST_INTERVAL);
                    drop(list_due);
                    self.checkpoint_after(LIST_INTERVAL, CheckpointReason::List);
                }
            }
            // The frames are still in the segments, so a direct fsync makes them durable. This file may have lost pages,
            // and takes no further commit.
            Err(error) => {
                event!(target: "headwater::log::shared_log", WARN, "cannot write the shared write-ahead log", error = error);
                self.files.deactivate(active, true);
                writer.pause = PAUSE_COMMITS;
                return CommitOutcome { is_durable: seeded_bug!("wal_failure_acked"), needs_checkpoint: true };
            }
        }
        CommitOutcome { is_durable: true, needs_checkpoint: is_full }
    }

    /// Gives up the file of a commit that has panicked. Returns the result of a failed [`commit`](Self::commit), so that its
    /// waiters get direct fsyncs.
    fn recover_from_panic(&self) -> CommitOutcome {
        let mut writer = self.writer.lock();
        writer.active = None;
        writer.pause = PAUSE_COMMITS;
        self.files.deactivate_all();
        CommitOutcome { is_durable: false, needs_checkpoint: true }
    }

    /// Returns a file for the next commits, or `None` if the partitions must be fsynced directly for now.
    fn activate(&self, writer: &mut Writer) -> Option<ActiveFile> {
        if writer.pause > 0 {
            writer.pause -= 1;
            return None;
        }
        let activated = self.files.activate().inspect_err(|_| writer.pause = PAUSE_COMMITS);
        // A failure can leave a file that must be removed.
        if !matches!(activated, Ok(None)) {
            self.schedule_age_check(writer);
        }
        activated.ok()?
    }

    fn schedule_age_check(&self, writer: &mut Writer) {
        let is_scheduled = writer.due.replace(self.clock.uptime() + CHECKPOINT_AGE).is_some();
        if !is_scheduled {
            self.checkpoint_after(CHECKPOINT_AGE, CheckpointReason::Age);
        }
    }

    fn checkpoint_after(&self, delay: Duration, why: CheckpointReason) {
        if self.allows_threads {
            // Without the thread, the checkpoint waits until a file is full.
            let _ = self.checkpointer.submit_at(Deadline::after(delay), (Weak::clone(&self.this), why));
        }
    }

    /// Has the full files checkpointed in the background, or on this thread if no other is available.
    fn request_checkpoint(&self) {
        let job = (Weak::clone(&self.this), CheckpointReason::Requested);
        if !std::mem::replace(&mut self.queue.lock().is_checkpoint_requested, true)
            && (!self.allows_threads || self.checkpointer.submit(job).is_err())
        {
            self.checkpoint(CheckpointReason::Requested);
        }
    }

    fn checkpoint(&self, why: CheckpointReason) {
        match why {
            CheckpointReason::Requested => self.queue.lock().is_checkpoint_requested = false,
            CheckpointReason::Age if self.end_old_file() => {}
            CheckpointReason::Age => return,
            // The thread waits in real time, which a manual clock does not follow.
            CheckpointReason::List if self.allows_threads => return self.update_list(Duration::MAX),
            CheckpointReason::List => return self.update_list(self.clock.uptime()),
        }
        // The fsyncs of many partitions can take longer than the list may wait.
        if !self.files.checkpoint(|| self.update_list(self.clock.uptime())) {
            self.checkpoint_after(CHECKPOINT_RETRY, CheckpointReason::Requested);
        }
    }

    /// Records in the list how far the files are fsynced, if that is due at the uptime `now`. Also ends the commits to the
    /// active file if another program has deleted or shortened it.
    fn update_list(&self, now: Duration) {
        if self.list_due.lock().take_if(|due| *due <= now).is_none() {
            return;
        }
        let lost = self.writer.lock().active.take_if(|active| !self.files.is_in_place(active));
        // An older position is still true.
        let _ = self.files.write_list();
        if let Some(active) = lost {
            self.files.deactivate(active, true);
            self.request_checkpoint();
        }
    }

    /// Ends the commits to the active file if it is old, and returns whether a checkpoint is due. If there has been no
    /// commit for as long again, gives back the disk space and the memory of the shared log.
    fn end_old_file(&self) -> bool {
        let writer = &mut *self.writer.lock();
        let Some(due) = writer.due else { return false };
        if let Some(left) = due.checked_sub(self.clock.uptime()).filter(|left| !left.is_zero()) {
            self.checkpoint_after(left, CheckpointReason::Age);
            return false;
        }
        writer.due = None;
        let Some(active) = writer.active.take() else {
            writer.commit = Default::default();
            writer.frames = Default::default();
            self.files.remove_free(|_| true);
            return true;
        };
        self.files.deactivate(active, false);
        self.schedule_age_check(writer);
        true
    }

    /// Removes the files that no partition needs, and stops all work. Called after the partitions have been closed.
    pub(crate) fn close(&self) {
        if let Some(active) = self.writer.lock().active.take() {
            self.files.deactivate(active, false);
        }
        self.files.close();
        self.committer.stop();
        self.checkpointer.stop();
    }

    /// Stops all changes to the files, because the directory lock is about to be released.
    pub(crate) fn abandon(&self) {
        self.files.abandon();
    }
}

/// Runs a due checkpoint when a manual clock advances. This replaces the checkpoint thread on a file system without
/// threads.
impl ClockObserver for SharedLog {
    fn on_advance(&self) {
        self.checkpoint(CheckpointReason::List);
        self.checkpoint(CheckpointReason::Age);
    }
}

/// Adds the frames of `log` that are not durable yet to `commit`, unless the commit would become too large for the `active`
/// file. Returns the position after the copied frames.
fn copy_unsynced(log: &Log, active: &ActiveFile, frames: &mut Vec<u8>, commit: &mut Commit) -> Option<RecoveryPoint> {
    let end: Offset = log.flush.close_frames(log);
    let unsynced = log.flush.unsynced().filter(|_| log.flush.is_in_shared_log())?;
    let len = Some(unsynced.bytes()).filter(|len| *len <= active.commit_limit())? as usize;
    let Unsynced { segment, from } = unsynced;
    if frames.len() < len {
        *frames = vec![0; len.next_power_of_two()];
    }
    let read = segment.read_recent(&mut frames[..len], from.position).ok()?;
    let header = *segment.header();
    let mut to = from;
    // Check each frame, which may come from the file. If its write-back has failed, the kernel may have dropped the page,
    // and only an fsync of the segment would report that.
    while to.offset < end {
        let place = FrameLocation { generation: header.generation, position: to.position };
        match frame::decode(place, frames[..read].get((to.position - from.position) as usize..)?) {
            Ok(Frame::Batch { batch, end }) if batch.header().base_offset == to.offset => {
                to.offset = batch.header().end_offset();
                to.position = end;
            }
            _ => return None,
        }
    }
    let target = Target { segment: header, position: from.position, end_offset: to.offset };
    let frames = frames.get(..(to.position - from.position) as usize).filter(|frames| !frames.is_empty())?;
    commit.push(target, frames, active.commit_limit()).then_some(to)
}
