//! The fsyncs of one log's own files, and the two offsets that they advance.
//!
//! The *flushed offset* is the end of what is fsynced in the log's segments. Recovery points, retention and compaction
//! depend on it. The *durable offset* is the end of what survives a power loss, and acks depend on it. It is ahead of the
//! flushed offset while the newest records are fsynced only in the shared write-ahead log.
//!
//! A failed fsync marks the log as failed. The kernel may drop the pages that it could not write and report success
//! next time, so the fsync is not retried and nothing more is acked (PostgreSQL's "fsyncgate" of 2018). `sync_retry`
//! describes the two exceptions.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::alert::Alert;
use crate::common::error::{Error, Result, is_full};
use crate::common::types::Offset;
use crate::log::failure::{LogFailure, io_error, write_refusal};
use crate::log::group_commit::{GroupCommit, Turn};
use crate::log::high_watermark::HighWatermark;
use crate::log::sync_retry::{self, SyncRetry};
use crate::log::waiting_tasks::WaitingTasks;
use crate::log::{Log, LogSpec};
use crate::platform::counter::ChangeCount;
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Barrier, Ordering};
use crate::ring::Notify;
use crate::storage::control_file::{Control, ControlFile, RecoveryPoint, ShutdownState};
use crate::storage::file_name::CONTROL;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::file::SegmentFile;

/// How long a new recovery point (the position up to which the log is fsynced) may stay in the page cache before the
/// control file that holds it is fsynced. After a power loss, only records that were fsynced within this interval can
/// be mistaken for unsynced ones.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// The fsync state of one log: its durable and flushed offsets, the threads that wait for them, and the control file.
#[derive(Debug)]
pub(crate) struct Flush {
    durable: AtomicU64,
    flushed: AtomicU64,
    failure: OnceLock<LogFailure>,
    retry: SyncRetry,
    /// Counts the changes of the four fields above.
    changes: ChangeCount,
    /// The part of the log that needs an fsync. The lock is never held during I/O, and may be taken under that of `group`.
    state: Mutex<State>,
    group: GroupCommit,
    tasks: WaitingTasks,
    /// Wakes the readers that see only durable records.
    synced: Notify,
    high_watermark: HighWatermark,
    /// The control file and its last written state. This lock is taken by the group commit leader, by the first append,
    /// and when the log is closed or dropped. It is held while the file is written, but not while the file is fsynced.
    /// A thread that holds it takes no other lock of `Flush`.
    control: Mutex<ControlFileState>,
    /// Whether the last fsync of the control file failed. The lock is held during that fsync, because Linux reports a
    /// failure to one caller only. Lock order: this lock, then `control`.
    control_sync_failed: Mutex<bool>,
    /// Whether the broker has given up its data directory. Another broker may own it by now, so no new fsync may start.
    is_abandoned: AtomicBool,
    /// Whether the control file durably names this run of the shared log.
    is_in_shared_log: AtomicBool,
    /// The highest offset that a thread or a task has waited for.
    awaited: AtomicU64,
    /// The durable offset when two callers first waited at the same time.
    first_overlap: AtomicU64,
    /// Whether a background flush is scheduled for the end of the flush interval.
    is_scheduled: AtomicBool,
    /// The barrier that orders `is_scheduled` with appends. Every append reads the flag, and a flush rarely clears it.
    schedule_barrier: Barrier,
    /// Whether an immediate background flush has been requested.
    is_requested: AtomicBool,
    /// Whether a background flush is scheduled for the batches that hold back the high watermark.
    is_scheduled_for_hold: AtomicBool,
}

/// The trigger of a background flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlushReason {
    /// The flush interval has passed.
    Scheduled,
    /// An immediate flush was requested.
    Requested,
    /// A batch may have held back the high watermark for too long.
    Held,
}

/// The shutdown state that the control file holds on disk when a log is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InitialState {
    /// The log is durably marked as open.
    Open,
    /// The log was closed cleanly.
    Clean,
    /// The state on disk is unknown, because the copy in the page cache may not have been fsynced.
    Unknown,
}

#[derive(Debug, Default)]
struct State {
    /// The segment and byte position of the durable offset.
    durable: RecoveryPoint,
    /// Whether data that a crashed process left in the page cache still awaits its first fsync.
    is_unsettled: bool,
    /// The segments that may have unsynced bytes, in offset order. The last one is the active segment.
    unsynced: VecDeque<Arc<SegmentFile>>,
    /// Whether a segment file was added since the last fsync of the directory.
    needs_dir_sync: bool,
}

/// The frames of a log that are not durable yet, all of which are in its active segment.
#[derive(Debug)]
pub(super) struct Unsynced {
    pub(super) segment: Arc<SegmentFile>,
    /// The position of the first of these frames.
    pub(super) from: RecoveryPoint,
}

impl Unsynced {
    /// Returns the size of the frames in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.segment.written().saturating_sub(self.from.position)
    }
}

#[derive(Debug)]
struct ControlFileState {
    checkpoint: ControlFile,
    /// The log start offset that was last written to the control file. It never decreases.
    log_start: Offset,
    /// The base offset of the first segment. Earlier segments are deleted or about to be.
    first_segment: Offset,
    recovery_point: RecoveryPoint,
    /// The time at which the control file is due for an fsync, as uptime of the log's clock. `None` if no fsync is
    /// scheduled.
    sync_due: Option<Duration>,
    /// The operating system's current boot ID, once it has been read.
    boot_id: Option<u128>,
    /// The base offset of the segment whose torn tail recovery could not clear, if there is one; see
    /// [`Tail::is_frozen`](crate::storage::segment::writer::Tail::is_frozen).
    frozen: Option<Offset>,
    /// The run of the broker whose shared log may have acked records that the segments lack on disk.
    shared_log_run: Option<u64>,
    /// Whether the control file durably marks the log as open. This must be true before the first append.
    is_marked_open: bool,
    /// Whether the control file marks the log as cleanly closed.
    is_clean: bool,
    is_failed: bool,
    /// Whether the control file must no longer be written, because another broker may own the data directory.
    is_abandoned: bool,
}

impl Flush {
    /// Creates the flush state of a log that is fsynced up to `durable`. `checkpoint` is the log's control file, and
    /// `found` is the shutdown state that this file holds on disk.
    pub(crate) fn new(checkpoint: ControlFile, durable: RecoveryPoint, found: InitialState) -> Self {
        Self {
            durable: AtomicU64::new(durable.offset),
            flushed: AtomicU64::new(durable.offset),
            failure: OnceLock::new(),
            retry: SyncRetry::default(),
            changes: ChangeCount::new(),
            state: Mutex::new(State { durable, ..State::default() }),
            group: GroupCommit::default(),
            tasks: WaitingTasks::default(),
            synced: Notify::new(),
            high_watermark: HighWatermark::new(),
            control: Mutex::new(ControlFileState {
                checkpoint,
                log_start: 0,
                first_segment: 0,
                recovery_point: durable,
                sync_due: None,
                boot_id: None,
                frozen: None,
                shared_log_run: None,
                is_marked_open: found == InitialState::Open,
                is_clean: found == InitialState::Clean,
                is_failed: false,
                is_abandoned: false,
            }),
            control_sync_failed: Mutex::new(false),
            is_abandoned: AtomicBool::new(false),
            is_in_shared_log: AtomicBool::new(false),
            awaited: AtomicU64::new(0),
            first_overlap: AtomicU64::new(Offset::MAX),
            is_scheduled: AtomicBool::new(false),
            schedule_barrier: Barrier::new(),
            is_requested: AtomicBool::new(false),
            is_scheduled_for_hold: AtomicBool::new(false),
        }
    }

    /// Returns the durable offset: the offset after the last record that survives a power loss.
    pub(crate) fn durable(&self) -> Offset {
        // Acquire: pairs with the Release in `advance_durable` and `lead`, which come after the sync.
        self.durable.load(Ordering::Acquire)
    }

    /// Returns the flushed offset: the offset after the last record that is fsynced in the log's own files.
    pub(crate) fn flushed(&self) -> Offset {
        // Acquire: pairs with the Release in `lead`, which comes after the sync.
        self.flushed.load(Ordering::Acquire)
    }

    /// Records that the log is durable up to `end`. The caller must then [wake the waiters](Self::wake_waiters).
    pub(super) fn advance_durable(&self, end: RecoveryPoint) {
        let mut state = self.state.lock();
        if (end.offset, end.segment) >= (state.durable.offset, state.durable.segment) {
            state.durable = end;
        }
        // This comes first, so that a sender that has its ack can read its records.
        self.high_watermark.release(end.offset);
        // Release: pairs with the Acquire in `durable`.
        self.durable.fetch_max(end.offset, Ordering::Release);
        self.changes.record();
    }

    /// Returns a number that grows after each fsync, whether or not it succeeds, and after a failure or the deletion.
    #[inline(always)]
    pub(super) fn changes(&self) -> u64 {
        self.changes.value()
    }

    /// Returns the frames that the shared write-ahead log would have to copy, or `None` if a copy of frames is not
    /// enough to make the log durable. That is so after a roll, a process crash or a failed fsync.
    pub(super) fn unsynced(&self) -> Option<Unsynced> {
        if self.failure().is_some() || self.retry.must_rewrite() || self.is_abandoned() {
            return None;
        }
        let state = self.state.lock();
        let is_simple = state.unsynced.len() == 1 && !state.is_unsettled || seeded_bug!("wal_after_roll");
        let segment = Arc::clone(state.unsynced.back().filter(|_| is_simple)?);
        let base = segment.base_offset();
        let from = match state.durable {
            durable if durable.segment == base => durable,
            durable if durable.offset == base || seeded_bug!("wal_after_roll") => {
                RecoveryPoint { offset: base, segment: base, position: FIRST_FRAME }
            }
            _ => return None,
        };
        Some(Unsynced { segment, from })
    }

    /// Records durably that the shared log of this `run` may have the only copy of acked records (F-60). The leader of a
    /// shared commit calls this before it takes any frame.
    pub(super) fn join_shared_log(&self, log: &Log, run: u64) -> io::Result<()> {
        let mut file_state = self.control.lock();
        file_state.shared_log_run = Some(run);
        let recovery_point = file_state.recovery_point;
        file_state.write(log, recovery_point, ShutdownState::Open)?;
        drop(file_state);
        self.sync_control_file()?;
        // Relaxed: the leaders of the shared log are ordered by its lock.
        self.is_in_shared_log.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether the log has [joined](Self::join_shared_log) the shared log.
    pub(super) fn is_in_shared_log(&self) -> bool {
        // Relaxed: the leaders of the shared log are ordered by its lock.
        self.is_in_shared_log.load(Ordering::Relaxed)
    }

    /// Returns the reason why the log rejects appends, if it has failed or was deleted.
    pub(crate) fn failure(&self) -> Option<&LogFailure> {
        self.failure.get()
    }

    /// Returns the state of the retriable fsync failures, which do not mark the log as failed.
    pub(crate) fn retry(&self) -> &SyncRetry {
        &self.retry
    }

    /// Fsyncs the whole log if an earlier fsync failed on a full disk. The writer calls this before each append.
    #[inline]
    pub(crate) fn resume_after_full_disk(&self, log: &Log) -> Result<()> {
        if self.retry.must_rewrite() {
            self.lead_until(log, |_| self.flushed() >= log.end() && !self.retry.is_failing())?;
            self.retry.resume();
        }
        Ok(())
    }

    /// Records that a caller is going to wait until the log is durable up to `end`. Returns whether another caller is
    /// waiting for other records, and not for the first time. One overlap is not worth creating the shared log's files.
    pub(super) fn add_waiter(&self, end: Offset) -> bool {
        // Relaxed (both): only hints for the choice of an fsync.
        let other = self.awaited.fetch_max(end, Ordering::Relaxed);
        let durable = self.durable();
        other != end && other > durable && self.first_overlap.fetch_min(durable, Ordering::Relaxed) < durable
    }

    /// Returns whether a caller has waited for a record from offset `from` on, and the shared log is not serving such callers.
    pub(super) fn is_awaited_directly(&self, from: Offset) -> bool {
        // Relaxed: only a hint for the writer.
        self.awaited.load(Ordering::Relaxed) > from && !self.uses_shared_log()
    }

    /// Returns whether the newest durable records are fsynced only in the shared log.
    pub(super) fn uses_shared_log(&self) -> bool {
        self.durable() > self.flushed()
    }

    /// Returns the group commit of the log's own files.
    pub(super) fn group(&self) -> &GroupCommit {
        &self.group
    }

    /// Returns the tasks that wait for the durable offset.
    pub(super) fn waiting_tasks(&self) -> &WaitingTasks {
        &self.tasks
    }

    /// Wakes the readers, and the tasks whose records are durable. Wakers are user code, so no lock of `Flush` may be held.
    pub(super) fn wake_waiters(&self) {
        self.tasks.wake_up_to(self.durable());
        self.synced.notify_all();
        self.high_watermark.advanced().notify_all();
    }

    /// Wakes the readers and all tasks, because an fsync has failed or the log is closed.
    pub(crate) fn wake_all_waiters(&self) {
        self.tasks.wake_up_to(Offset::MAX);
        self.synced.notify_all();
        self.high_watermark.advanced().notify_all();
    }

    /// Returns the active segment, or `None` if the log has none yet.
    pub(crate) fn last_segment(&self) -> Option<Arc<SegmentFile>> {
        self.state.lock().unsynced.back().cloned()
    }

    /// Returns the [`Notify`] that tells readers when the durable offset advances or the log fails.
    pub(crate) fn synced(&self) -> &Notify {
        &self.synced
    }

    /// Returns the log's high watermark.
    #[inline(always)]
    pub(crate) fn high_watermark(&self) -> &HighWatermark {
        &self.high_watermark
    }

    /// Registers a new active segment. Must be called before any record in the segment is published.
    pub(crate) fn begin_segment(&self, segment: Arc<SegmentFile>) {
        let mut state = self.state.lock();
        state.unsynced.push_back(segment);
        state.needs_dir_sync = true;
    }

    /// Returns whether a delayed background flush is pending that will cover the records published so far.
    #[inline(always)]
    pub(super) fn is_scheduled(&self) -> bool {
        is_raised(&self.is_scheduled, self.schedule_barrier)
    }

    /// Marks a delayed background flush as scheduled. Returns `true` if none was pending, in which case the caller must
    /// submit the job.
    #[inline]
    pub(crate) fn schedule(&self) -> bool {
        raise(&self.is_scheduled, self.schedule_barrier)
    }

    /// Marks an immediate background flush as requested. Returns `true` if none was pending, in which case the caller
    /// must submit the job.
    pub(crate) fn request(&self) -> bool {
        raise(&self.is_requested, Barrier::SYMMETRIC)
    }

    /// Marks a background flush for held batches as scheduled. Returns `true` if none was pending, in which case the caller
    /// must submit the job.
    pub(super) fn schedule_for_hold(&self) -> bool {
        raise(&self.is_scheduled_for_hold, Barrier::SYMMETRIC)
    }

    /// Marks the background flush that `why` triggered as no longer pending, so that later appends ask for another
    /// flush. Called when that flush starts.
    pub(crate) fn begin_background(&self, why: FlushReason) {
        let (flag, barrier) = match why {
            FlushReason::Scheduled => (&self.is_scheduled, self.schedule_barrier),
            FlushReason::Requested => (&self.is_requested, Barrier::SYMMETRIC),
            FlushReason::Held => (&self.is_scheduled_for_hold, Barrier::SYMMETRIC),
        };
        // Relaxed: ordered by the barrier.
        flag.store(false, Ordering::Relaxed);
        // Pairs with the light barrier in `is_raised`. This thread clears the flag and then reads the log end offset. An
        // appender publishes its batch and then reads the flag. So either the appender sees the cleared flag, or this
        // flush sees the batch.
        barrier.heavy();
    }

    /// Blocks until all records below `offset` are fsynced. If no other thread is leading a group commit, the calling
    /// thread runs the fsync.
    pub(crate) fn sync_to(&self, log: &Log, offset: Offset) -> Result<()> {
        if self.flushed() >= offset {
            return Ok(());
        }
        blocking(|| self.lead_until(log, |_| self.flushed() >= offset))
    }

    /// Fsyncs all appended records. After a process crash, this runs the first fsync even if there are no unsynced
    /// records, because compaction cannot start before it.
    pub(crate) fn catch_up(&self, log: &Log) -> Result<()> {
        self.catch_up_to(log, log.end())
    }

    /// Fsyncs the records below `end`, as [`catch_up`](Self::catch_up) does for all records.
    pub(super) fn catch_up_to(&self, log: &Log, end: Offset) -> Result<()> {
        self.lead_until(log, |state| !state.is_unsettled && self.flushed() >= end)
    }

    /// Fsyncs the sealed segments and closes their files. This is needed when the log rolls and no append follows,
    /// because no producer then requests an fsync.
    pub(crate) fn sync_sealed(&self, log: &Log) -> Result<()> {
        self.lead_until(log, |state| state.unsynced.len() <= 1)
    }

    fn lead_until(&self, log: &Log, is_reached: impl Fn(&State) -> bool) -> Result<()> {
        let outcome = || {
            if is_reached(&self.state.lock()) {
                return Some(Ok(()));
            }
            write_refusal(log).map(Err)
        };
        loop {
            match self.group.join(&log.spec.clock, outcome, || self.lead(log)) {
                Turn::Done(outcome) => return outcome,
                Turn::Led(led) => {
                    if led.is_ok() {
                        self.wake_waiters()
                    } else {
                        self.wake_all_waiters()
                    }
                    led?;
                }
            }
        }
    }

    /// Closes the open frame, so that the records appended so far never change again, and returns the offset after them.
    pub(super) fn close_frames(&self, log: &Log) -> Offset {
        let end = log.end();
        let segment = self.state.lock().unsynced.iter().rfind(|segment| segment.base_offset() < end).cloned();
        let closed = segment.and_then(|segment| segment.close_frame());
        let end = closed.map_or(end, |closed| closed.max(end));
        log.await_published(end);
        end
    }

    /// Fsyncs all records appended so far. Only the current group commit leader may call this.
    fn lead(&self, log: &Log) -> Result<()> {
        let end = self.close_frames(log);
        let (segments, has_new_name) = {
            let mut state = self.state.lock();
            (state.unsynced.iter().cloned().collect::<Vec<_>>(), std::mem::take(&mut state.needs_dir_sync))
        };
        // Before the sync, while `end` is still the end of the last append and is found without a scan.
        let recovery_point = point_at(end, &segments).ok().flatten();
        if seeded_bug!("ack_before_sync") {
            // Release (both): pairs with the Acquire in `durable` and `flushed`.
            self.durable.store(end, Ordering::Release);
            self.flushed.store(end, Ordering::Release);
        }
        if let Err(error) = self.sync_or_rewrite(log, &segments, has_new_name) {
            if seeded_bug!("sync_retried") {
                return Err(Error::io("sync", &log.spec.dir, error));
            }
            return Err(self.sync_failed(log, &segments, has_new_name, error));
        }
        if let Err(error) = self.settle(log, end, &segments) {
            return Err(self.sync_failed(log, &segments, has_new_name, error));
        }
        self.retry.record_success();
        // If the position is unknown, name no segment, so that the shared log takes nothing.
        self.advance_durable(recovery_point.unwrap_or(RecoveryPoint {
            offset: end,
            segment: Offset::MAX,
            position: 0,
        }));
        // Release: pairs with the Acquire in `flushed`.
        self.flushed.store(end, Ordering::Release);
        self.changes.record();
        let retired = self.retire(&segments);
        for segment in &retired {
            segment.retire(&*log.spec.fs);
        }
        if let Some(recovery_point) = recovery_point {
            self.checkpoint(log, recovery_point, !retired.is_empty());
        }
        Ok(())
    }

    fn sync_or_rewrite(&self, log: &Log, segments: &[Arc<SegmentFile>], has_new_name: bool) -> io::Result<()> {
        if !self.retry.must_rewrite() || seeded_bug!("full_sync_not_rewritten") {
            return sync(log, segments, has_new_name);
        }
        segments.iter().for_each(|segment| segment.rewrite_on_next_sync());
        sync(log, segments, has_new_name)?;
        // Retention may have deleted a segment, or a larger one may have replaced it.
        let mut open = segments.iter().filter(|segment| !segment.is_closed());
        open.try_for_each(|segment| sync_retry::verify(&*segment.map()?, self.flushed()))
    }

    /// Handles a failed fsync of `segments`: marks the log as failed unless the error is retriable. `has_new_name`
    /// means that the directory needed an fsync too, which the retry must then include.
    fn sync_failed(&self, log: &Log, segments: &[Arc<SegmentFile>], has_new_name: bool, error: io::Error) -> Error {
        if let Some(refusal) = write_refusal(log) {
            return refusal;
        }
        if !SyncRetry::allows(&error, segments) {
            return self.mark_failed(log, error);
        }
        self.state.lock().needs_dir_sync |= has_new_name;
        let error = log.space_error("sync", &log.spec.dir, error, 0);
        self.retry.record_failure(error.clone());
        self.changes.record();
        error
    }

    /// Prepares the first fsync after a process crash.
    ///
    /// The whole log is in the page cache, but it is unknown how much of it is on disk. The first fsync therefore
    /// rewrites all segments from the one that contains the recovery point. Its waiters are acked only after the new
    /// recovery point is persisted. Otherwise, recovery after a power loss could start at the old point, find a gap,
    /// and truncate the acked records.
    pub(crate) fn settle_first(&self) {
        let mut state = self.state.lock();
        state.unsynced.iter().for_each(|segment| segment.rewrite_on_next_sync());
        state.is_unsettled = true;
        drop(state);
        // Until then, the crashed process's shared log may still have the only durable copy.
        let mut file_state = self.control.lock();
        file_state.shared_log_run = file_state.checkpoint.shared_log_run();
    }

    fn settle(&self, log: &Log, end: Offset, segments: &[Arc<SegmentFile>]) -> io::Result<()> {
        if !self.state.lock().is_unsettled {
            return Ok(());
        }
        // Always move the recovery point to the log end: a later recovery that started before a hole would truncate the
        // records that are acked now. If the last segment is unreadable and was skipped, use the start of the next
        // segment.
        let next = RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME };
        let recovery_point = point_at(end, segments)?.unwrap_or(next);
        let mut file_state = self.control.lock();
        // The segments have just been fsynced.
        file_state.shared_log_run = None;
        file_state.write(log, recovery_point, ShutdownState::Open)?;
        drop(file_state);
        self.sync_control_file()?;
        self.control.lock().is_marked_open = true;
        self.state.lock().is_unsettled = false;
        Ok(())
    }

    /// Fsyncs the control file. The fsync runs outside the `control` lock, because dropping a log takes that lock and
    /// must not wait for the disk.
    fn sync_control_file(&self) -> io::Result<()> {
        let mut has_failed = self.control_sync_failed.lock();
        let file = {
            let mut file_state = self.control.lock();
            if *has_failed && !file_state.is_abandoned {
                file_state.checkpoint.write_again()?;
            }
            file_state.checkpoint.prepare_sync()?
        };
        let synced = file.sync_data();
        *has_failed = synced.is_err();
        synced
    }

    /// Removes the sealed segments that were just fsynced from the list of segments that need an fsync, and returns
    /// them. These are all of `synced` except the last, which may still get appends.
    fn retire(&self, synced: &[Arc<SegmentFile>]) -> Vec<Arc<SegmentFile>> {
        let mut state = self.state.lock();
        let sealed = synced.len().saturating_sub(1);
        state.unsynced.drain(..sealed).collect()
    }

    /// Writes a new recovery point to the control file after an fsync of the log, so that later corruption of the
    /// fsynced records is not taken for a torn write.
    ///
    /// The write goes to the page cache, which is enough if only the process dies. The control file is fsynced at once
    /// if `is_to_be_synced` is set, as it is after a segment was sealed, and otherwise in the background. A failure is
    /// harmless: an older recovery point is still true.
    fn checkpoint(&self, log: &Log, recovery_point: RecoveryPoint, is_to_be_synced: bool) {
        let mut file_state = self.control.lock();
        if file_state.write(log, recovery_point, ShutdownState::Open).is_err() {
            return;
        }
        file_state.checkpoint.map_if_busy(&*log.spec.fs);
        if is_to_be_synced {
            drop(file_state);
            let _ = self.sync_control_file();
        } else if file_state.sync_due.is_none() {
            file_state.sync_due = Some(log.spec.clock.uptime() + CHECKPOINT_INTERVAL);
            drop(file_state);
            if !log.schedule_checkpoint(CHECKPOINT_INTERVAL) {
                self.control.lock().sync_due = None; // the next sync tries again
            }
        }
    }

    /// Fsyncs the log's control file if a delayed fsync is due at or before `now`, the uptime of the log's clock.
    pub(crate) fn sync_checkpoint(&self, now: Duration) {
        let is_due = {
            let mut file_state = self.control.lock();
            file_state.sync_due.take_if(|due| *due <= now).is_some() && !file_state.is_abandoned
        };
        if is_due {
            let _ = self.sync_control_file();
        }
    }

    /// Makes the next write of the control file record that a producer snapshot is on disk.
    pub(crate) fn note_producers(&self) {
        self.control.lock().checkpoint.has_producers = true;
    }

    /// Records that recovery could not clear the torn tail of the segment at `base`. The log is not marked as cleanly
    /// closed until that segment is durably sealed, because the next open would otherwise append over the stale frames.
    pub(crate) fn note_frozen(&self, base: Offset) {
        self.control.lock().frozen = Some(base);
    }

    /// Durably marks the log as open, so that recovery detects a crash from now on. Must be called before the first
    /// append after opening.
    pub(crate) fn mark_open(&self, log: &Log) -> Result<()> {
        record_losses(log)?;
        let written = {
            let mut file_state = self.control.lock();
            if file_state.is_marked_open || seeded_bug!("clean_flag_kept") {
                return Ok(());
            }
            let recovery_point = file_state.recovery_point;
            file_state.write(log, recovery_point, ShutdownState::Open)
        };
        let marked = written.and_then(|()| self.sync_control_file());
        marked.map_err(|e| io_error(log, "mark as open", &log.spec.dir.join(CONTROL), e))?;
        self.control.lock().is_marked_open = true;
        Ok(())
    }

    /// Marks the log as cleanly closed. This is the last step of a close, after all records are fsynced. The control
    /// file is not written again afterwards.
    pub(crate) fn mark_clean(&self, log: &Log) -> Result<()> {
        if let Some(fence) = self.failure() {
            return Err(fence.error(log.partition()));
        }
        let segments: Vec<_> = self.state.lock().unsynced.iter().cloned().collect();
        let written = {
            let mut file_state = self.control.lock();
            if file_state.is_clean {
                return Ok(()); // nothing was appended
            }
            if segments.first().is_some_and(|first| Some(first.base_offset()) == file_state.frozen) {
                return Ok(());
            }
            let end = log.end();
            let recovery_point = match point_at(end, &segments).ok().flatten() {
                _ if end == file_state.recovery_point.offset => file_state.recovery_point,
                Some(recovery_point) => recovery_point,
                // If the end position is unknown, the log stays marked as open and recovery finds the end.
                None => return Ok(()),
            };
            let written = file_state.write(log, recovery_point, ShutdownState::Clean);
            file_state.is_abandoned = true;
            written
        };
        match written.and_then(|()| self.sync_control_file()) {
            // A full copy-on-write file system. Every record is synced, and recovery will find the end.
            Err(error) if is_full(&error) => Ok(()),
            marked => marked.map_err(|e| Error::io("mark as closed", log.spec.dir.join(CONTROL), e)),
        }
    }

    /// Persists `start` as the log start offset, before the earlier segments are deleted. `first` is the base offset of
    /// the segment that contains `start`, and the log must be durable up to `start`.
    pub(crate) fn persist_log_start(&self, log: &Log, start: Offset, first: Offset) -> Result<()> {
        let durable = self.flushed();
        let segments: Vec<_> = self.state.lock().unsynced.iter().cloned().collect();
        // The recovery point must not precede the log start offset.
        let not_before = match self.recovery_point() {
            recovery_point if recovery_point.offset < start => point_at(durable, &segments),
            recovery_point => Ok(Some(recovery_point)),
        };
        let unknown = || io::Error::new(io::ErrorKind::InvalidData, "the last segment cannot be read to its end");
        let write = || {
            let not_before = not_before?.ok_or_else(unknown)?;
            let mut file_state = self.control.lock();
            let left = if file_state.is_clean { ShutdownState::Clean } else { ShutdownState::Open };
            let is_behind = file_state.recovery_point.offset < start;
            let recovery_point = if is_behind { not_before } else { file_state.recovery_point };
            file_state.first_segment = file_state.first_segment.max(first);
            file_state.write_with_start(log, start, recovery_point, left)
        };
        let sync = || if seeded_bug!("start_not_synced") { Ok(()) } else { self.sync_control_file() };
        let noted = write().and_then(|()| sync());
        noted.map_err(|e| io_error(log, "write the log start offset to", &log.spec.dir.join(CONTROL), e))
    }

    fn recovery_point(&self) -> RecoveryPoint {
        self.control.lock().recovery_point
    }

    /// Returns the base offset of the segment in which recovery would start, according to the last write of the control
    /// file. Returns `None` if the log has failed, or if data left by a crashed process has not been fsynced yet.
    pub(crate) fn recovery_segment(&self) -> Option<Offset> {
        let is_unsettled = self.state.lock().is_unsettled;
        let file_state = self.control.lock();
        let is_known = !is_unsettled && !file_state.is_failed;
        is_known.then_some(file_state.recovery_point.segment)
    }

    /// Fsyncs the sealed segments and moves the recovery point past them.
    pub(crate) fn checkpoint_past_sealed(&self, log: &Log) -> Result<()> {
        let Some(base) = self.last_segment().map(|last| last.base_offset()) else { return Ok(()) };
        if self.recovery_segment() >= Some(base) {
            return Ok(());
        }
        self.mark_open(log)?;
        // The directory needs an fsync until the first one after opening, which also covers data left by a crashed
        // process.
        self.lead_until(log, |state| state.unsynced.len() <= 1 && !state.needs_dir_sync && self.flushed() >= base)?;
        let is_unsettled = self.state.lock().is_unsettled;
        let mut file_state = self.control.lock();
        if is_unsettled || file_state.recovery_point.segment >= base {
            return Ok(());
        }
        let behind = RecoveryPoint { offset: base, segment: base, position: FIRST_FRAME };
        let written = file_state.write(log, behind, ShutdownState::Open);
        written.map_err(|e| io_error(log, "write the recovery point to", &log.spec.dir.join(CONTROL), e))
    }

    /// Writes the position up to which the log is fsynced (the recovery point) durably to the control file, so that no
    /// later recovery starts before it.
    pub(crate) fn persist_recovery_point(&self, log: &Log) -> Result<()> {
        let written = {
            let mut file_state = self.control.lock();
            let recovery_point = file_state.recovery_point;
            let left = if file_state.is_clean { ShutdownState::Clean } else { ShutdownState::Open };
            file_state.write(log, recovery_point, left)
        };
        let held = written.and_then(|()| self.sync_control_file());
        held.map_err(|e| io_error(log, "write the recovery point to", &log.spec.dir.join(CONTROL), e))
    }

    /// Stops all further fsyncs and control file writes, because the directory lock is about to be released.
    pub(crate) fn abandon(&self) {
        // Release: pairs with the Acquire in `is_abandoned`.
        self.is_abandoned.store(true, Ordering::Release);
        let mut file_state = self.control.lock();
        file_state.is_abandoned = true;
        file_state.checkpoint.stop_reopening();
    }

    /// Returns whether [`abandon`](Self::abandon) was called.
    pub(super) fn is_abandoned(&self) -> bool {
        // Acquire: pairs with the Release in `abandon`.
        self.is_abandoned.load(Ordering::Acquire)
    }

    /// Marks the log as deleted: rejects further appends, stops all writes and wakes every waiter.
    pub(crate) fn mark_deleted(&self) {
        self.failure.get_or_init(|| LogFailure::Deleted);
        self.changes.record();
        self.abandon();
        self.group.wake_all();
        self.wake_all_waiters();
    }

    /// Releases the segments of a closed or deleted log, after waiting for any fsync in progress.
    pub(crate) fn release_segments(&self) {
        self.group.wait_for_leader();
        self.state.lock().unsynced.clear();
    }

    /// Marks the log as failed after a write or fsync error, wakes every waiter and raises an alert. Returns the error
    /// that all further appends get.
    pub(crate) fn mark_failed(&self, log: &Log, source: io::Error) -> Error {
        let durable_end = self.durable();
        let reason = source.to_string();
        let is_first = self.failure.set(LogFailure::Failed { durable_end, source: Arc::new(source) }).is_ok();
        self.changes.record();
        let fence = self.failure.get().expect("the failure was set by this thread or another");
        {
            // Record the failure so that the next open does not trust the page cache. An error is ignored here: the
            // caller already gets one, and after a reboot recovery reads from the disk anyway.
            let mut file_state = self.control.lock();
            file_state.is_failed = true;
            let recovery_point = file_state.recovery_point;
            let _ = file_state.write(log, recovery_point, ShutdownState::Fenced);
        }
        self.group.wake_all();
        self.wake_all_waiters();
        if is_first {
            let partition = log.partition().clone();
            log.spec.alerts.raise(Alert::PartitionFenced { partition, durable_end, reason });
        }
        fence.error(log.partition())
    }
}

/// Writes the log's `losses` file if recovery could not, because the disk was full (F-63).
///
/// # Errors
/// [`Error::StorageFull`], [`Error::Io`], or [`Error::Closed`] if the broker has given up its directory.
pub(super) fn record_losses(log: &Log) -> Result<()> {
    // Acquire: pairs with the Release below, which comes after the fsync.
    if !log.has_unrecorded_loss.load(Ordering::Acquire) {
        return Ok(());
    }
    let LogSpec { fs, dir, owner, .. } = &log.spec;
    let written = log.with_names(|| log.losses.write(&**fs, dir, *owner))?;
    written.map_err(|e| Error::io("record the skipped offsets in", dir, e))?;
    // Release: pairs with the Acquire above.
    log.has_unrecorded_loss.store(false, Ordering::Release);
    Ok(())
}

/// Sets `flag` and returns whether it was clear before.
#[inline]
fn raise(flag: &AtomicBool, barrier: Barrier) -> bool {
    // Relaxed: ordered by the barrier. The load before it avoids writing the cache line when the flag is already set.
    !is_raised(flag, barrier) && !flag.swap(true, Ordering::Relaxed)
}

#[inline(always)]
fn is_raised(flag: &AtomicBool, barrier: Barrier) -> bool {
    // Pairs with the heavy barrier in `begin_background`.
    barrier.light();
    // Relaxed: ordered by the barrier.
    flag.load(Ordering::Relaxed)
}

fn sync(log: &Log, segments: &[Arc<SegmentFile>], has_new_name: bool) -> io::Result<()> {
    let skip = usize::from(seeded_bug!("sync_skips_last"));
    for segment in &segments[..segments.len() - skip.min(segments.len())] {
        segment.sync()?;
        // The log itself deletes or replaces only segments that are empty or flushed.
        if segment.end_offset() > segment.base_offset().max(log.flush.flushed()) {
            segment.check_not_deleted()?;
        }
    }
    if has_new_name && !seeded_bug!("no_directory_sync") {
        log.spec.fs.sync_dir(&log.spec.dir)?;
    }
    Ok(())
}

/// Returns the recovery point (segment and byte position) for offset `end`, in the last of `segments` that can contain
/// it. A roll may have added a later segment since the caller read `end`.
fn point_at(end: Offset, segments: &[Arc<SegmentFile>]) -> io::Result<Option<RecoveryPoint>> {
    let Some(last) = segments.iter().rfind(|segment| segment.base_offset() <= end) else {
        return Ok(Some(RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME }));
    };
    let segment = last.base_offset();
    if end != segment && last.end_offset() < end {
        // The records in between are unreadable and were skipped. The next append starts a new segment.
        return Ok(Some(RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME }));
    }
    let position = if end == segment { Some(FIRST_FRAME) } else { last.position_of(end)? };
    Ok(position.map(|position| RecoveryPoint { offset: end, segment, position }))
}

impl ControlFileState {
    fn write(&mut self, log: &Log, recovery_point: RecoveryPoint, left: ShutdownState) -> io::Result<()> {
        self.write_with_start(log, log.start().max(self.log_start), recovery_point, left)
    }

    fn write_with_start(
        &mut self,
        log: &Log,
        log_start: Offset,
        recovery_point: RecoveryPoint,
        left: ShutdownState,
    ) -> io::Result<()> {
        if self.is_abandoned {
            return Err(io::Error::other("the log is closed"));
        }
        // A failed log stays marked as failed, even if a leader that was still running writes afterwards.
        let left = if self.is_failed { ShutdownState::Fenced } else { left };
        // Retention may have deleted the segment that a slow leader refers to. Use the start of the first segment then.
        let first = RecoveryPoint { offset: self.first_segment, segment: self.first_segment, position: FIRST_FRAME };
        let recovery_point = if recovery_point.segment < self.first_segment { first } else { recovery_point };
        let boot_id = self.boot_id.map_or_else(|| log.spec.fs.boot_id(), Ok)?;
        self.boot_id = Some(boot_id);
        let shared_log_run = self.shared_log_run.filter(|_| left != ShutdownState::Clean);
        let control = Control { log_start, recovery_point, boot_id, left, shared_log_run };
        self.checkpoint.write(&control)?;
        self.is_clean = left == ShutdownState::Clean;
        self.log_start = log_start;
        self.recovery_point = recovery_point;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::common::types::TopicId;
    use crate::platform::fs::{Fs, Simulated};
    use crate::storage::control_file::Owner;

    #[test]
    fn requested_flush_keeps_scheduled_flush_pending() {
        let disk = Simulated::memory();
        let dir = Path::new("/p");
        disk.create_dir(dir).expect("made");
        let owner = Owner { topic: TopicId(1), partition: 0 };
        let checkpoint = ControlFile::open(&disk, dir, owner).expect("created").0;
        let flush = Flush::new(checkpoint, RecoveryPoint::default(), InitialState::Open);
        assert!(flush.schedule() && !flush.schedule());
        assert!(flush.request());
        flush.begin_background(FlushReason::Requested);
        // Otherwise every requested flush would leave one more delayed job in the queue.
        assert!(!flush.schedule() && flush.request());
        flush.begin_background(FlushReason::Scheduled);
        assert!(flush.schedule());
    }
}
