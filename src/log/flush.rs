//! Reaching the disk together: one leader syncs for all who wait, and what arrives meanwhile is the next group.
//!
//! No timer and no thread is needed for that: whoever comes first leads, the others wait for its sync, and one of
//! them leads the next. It first lets those catch up who were served just now and are about to come again: else they
//! would fall into two parties that take turns, each waiting for the other's sync. A failed sync fences the log: the kernel may have dropped what it could not write and report
//! success the next time, so nothing is retried and nothing more is acked (PostgreSQL learnt this in 2018).
//! `sync_retry` has the two exceptions.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::common::error::{Error, Result, is_full};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::alert::Alert;
use crate::log::failure::Fence;
use crate::log::sync_retry::{self, SyncRetry};
use crate::platform::sync::plain::{Condvar, Mutex};
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering, fence, yield_now};
use crate::platform::time::Deadline;
use crate::ring::Notify;
use crate::storage::control_file::{Checkpoint, Control, Left, RecoveryPoint};
use crate::storage::file_name::CONTROL;
use crate::storage::segment::{FIRST_FRAME, Segment};

/// How long a recovery point may stay in the page cache before the control file is synced. After a power cut, only
/// records that were synced within this time can be taken for unsynced ones.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// The most that a leader lets others catch up: a thread that was woken is there by then, whatever the disk.
const GATHERING_MAX: Duration = Duration::from_micros(500);

/// The durable end of a log and everybody who waits for it.
#[derive(Debug)]
pub(crate) struct Flush {
    durable: AtomicU64,
    fence: OnceLock<Fence>,
    retry: SyncRetry,
    /// Guards who leads and what is to be synced; never held during I/O.
    state: Mutex<State>,
    /// For threads that follow.
    led: Condvar,
    /// For tasks, and for readers who see only what is durable.
    synced: Notify,
    /// The control file. Taken by the leader, by the first append, by closing and by dropping; held while it is
    /// written and not while it is synced. No lock of this type is taken under it.
    journal: Mutex<Journal>,
    /// Whether the last sync of the control file failed. Held during such a sync, because Linux reports a failure to one
    /// caller only; `journal` is taken under it.
    has_journal_failed: Mutex<bool>,
    /// No sync is begun any more: the directory is somebody else's.
    is_abandoned: AtomicBool,
    /// Syncs that somebody waited for.
    awaited: AtomicU64,
    /// The flush thread will come by when the flush interval has passed.
    is_scheduled: AtomicBool,
    /// The flush thread was asked to come by at once.
    is_requested: AtomicBool,
}

/// Why the flush thread comes by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Why {
    /// The flush interval has passed.
    Scheduled,
    /// Somebody asked.
    Requested,
}

/// What the control file of a log that is opened says, on the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    /// That it is open.
    Open,
    /// That it was closed in order.
    Clean,
    /// One or the other: what it says in the page cache may not have reached the disk.
    Unknown,
}

#[derive(Debug, Default)]
struct State {
    is_led: bool,
    /// Who has come to wait since the last round began.
    waiting: usize,
    /// Who waited when the last round ended, those included whom it served: as many may come again at once.
    crowd: usize,
    /// How long the next leader lets others catch up: half of what the last sync took.
    patience: Duration,
    /// Segments with bytes that may not be on the disk, in order; the last one is being written.
    unsynced: VecDeque<Arc<Segment>>,
    /// Whether a name has changed since the directory was synced.
    has_new_name: bool,
}

#[derive(Debug)]
struct Journal {
    checkpoint: Checkpoint,
    /// As last written: a start that was noted never goes back.
    log_start: Offset,
    /// No segment before this one is there any more, or will be for long.
    first_segment: Offset,
    recovery_point: RecoveryPoint,
    /// When the control file is to be synced, as uptime of the log's clock; `None` if no sync is scheduled.
    sync_due: Option<Duration>,
    /// This boot's id, once it has been read.
    boot_id: Option<u128>,
    /// The [frozen](crate::storage::segment::writer::Tail::is_frozen) segment that recovery left, by base offset.
    frozen: Option<Offset>,
    /// Whether the control file says, durably, that the log is open: it must, before the first append.
    is_marked_open: bool,
    /// Whether it says that the log was closed in order, and nothing has come since.
    is_clean: bool,
    /// What a dead process left has not been synced yet.
    is_unsettled: bool,
    is_fenced: bool,
    /// The file is somebody else's by now.
    is_abandoned: bool,
}

impl Flush {
    /// A log that is durable up to `durable`.
    pub(crate) fn new(checkpoint: Checkpoint, durable: RecoveryPoint, found: Found) -> Self {
        Self {
            durable: AtomicU64::new(durable.offset),
            fence: OnceLock::new(),
            retry: SyncRetry::default(),
            state: Mutex::new(State::default()),
            led: Condvar::new(),
            synced: Notify::awaited(),
            journal: Mutex::new(Journal {
                checkpoint,
                log_start: 0,
                first_segment: 0,
                recovery_point: durable,
                sync_due: None,
                boot_id: None,
                frozen: None,
                is_marked_open: found == Found::Open,
                is_clean: found == Found::Clean,
                is_unsettled: false,
                is_fenced: false,
                is_abandoned: false,
            }),
            has_journal_failed: Mutex::new(false),
            is_abandoned: AtomicBool::new(false),
            awaited: AtomicU64::new(0),
            is_scheduled: AtomicBool::new(false),
            is_requested: AtomicBool::new(false),
        }
    }

    /// The offset behind the last record that is on the disk.
    pub(crate) fn durable(&self) -> Offset {
        // Acquire: pairs with the Release in `lead`, which comes after the sync.
        self.durable.load(Ordering::Acquire)
    }

    /// Why nothing is taken any more, if so.
    pub(crate) fn fence(&self) -> Option<&Fence> {
        self.fence.get()
    }

    /// Returns the sync failures that did not fence the log.
    pub(crate) fn retry(&self) -> &SyncRetry {
        &self.retry
    }

    /// Makes the whole log durable if a sync has run out of space. The appender calls it before each append.
    pub(crate) fn resume_after_full_disk(&self, log: &Log) -> Result<()> {
        if self.retry.must_rewrite() {
            self.lead_until(log, |_| self.durable() >= log.end() && !self.retry.is_failing())?;
            self.retry.resume();
        }
        Ok(())
    }

    /// How many syncs somebody has waited for.
    pub(crate) fn syncs_awaited(&self) -> u64 {
        // Relaxed: a hint for how to write.
        self.awaited.load(Ordering::Relaxed)
    }

    /// The segment that is written to; `None` before the first.
    pub(crate) fn last_segment(&self) -> Option<Arc<Segment>> {
        self.state.lock().unsynced.back().cloned()
    }

    /// News when the durable end has moved or the log was fenced.
    pub(crate) fn synced(&self) -> &Notify {
        &self.synced
    }

    /// A segment that is written to from now on. Called before anything in it is published.
    pub(crate) fn begin_segment(&self, segment: Arc<Segment>) {
        let mut state = self.state.lock();
        state.unsynced.push_back(segment);
        state.has_new_name = true;
    }

    /// Whether the flush thread is to come by after a while; true once until it has.
    pub(crate) fn schedule(&self) -> bool {
        raise(&self.is_scheduled)
    }

    /// Whether the flush thread is to come by at once; true once until it has.
    pub(crate) fn request(&self) -> bool {
        raise(&self.is_requested)
    }

    /// The flush thread has come by: what is appended from now on asks for it again.
    pub(crate) fn begin_background(&self, why: Why) {
        let flag = match why {
            Why::Scheduled => &self.is_scheduled,
            Why::Requested => &self.is_requested,
        };
        // Relaxed: ordered by the fence.
        flag.store(false, Ordering::Relaxed);
        // SeqCst: lowering comes before, reading the end of the log after; an appender publishes before the fence in
        // `raise` and looks at the flag after it. So either it sees the flag down, or this flush sees its batch.
        fence(Ordering::SeqCst);
    }

    /// Waits until everything below `offset` is durable, and leads if nobody does.
    pub(crate) fn sync_to(&self, log: &Log, offset: Offset) -> Result<()> {
        // Relaxed: a hint for how to write.
        self.awaited.fetch_add(1, Ordering::Relaxed);
        self.reach(log, offset)
    }

    /// The same for the flush thread, which nobody waits for.
    pub(crate) fn reach(&self, log: &Log, offset: Offset) -> Result<()> {
        if self.durable() >= offset {
            return Ok(());
        }
        self.lead_until(log, |_| self.durable() >= offset)
    }

    /// Syncs everything that is committed, without counting as a waiter. It also settles what a dead process left, even
    /// if that is only an empty segment: compaction waits for that.
    pub(crate) fn catch_up(&self, log: &Log) -> Result<()> {
        let end = log.end();
        if self.journal.lock().is_unsettled {
            // A name is new until the first sync of a session.
            self.lead_until(log, |state| !state.has_new_name)?;
        }
        self.reach(log, end)
    }

    /// Puts to rest what was sealed with nothing appended behind it, which nobody waits for.
    pub(crate) fn sync_sealed(&self, log: &Log) -> Result<()> {
        self.lead_until(log, |state| state.unsynced.len() <= 1)
    }

    fn lead_until(&self, log: &Log, is_reached: impl Fn(&State) -> bool) -> Result<()> {
        let mut has_come = false;
        loop {
            let mut state = self.state.lock();
            if is_reached(&state) {
                return Ok(());
            }
            if let Some(fence) = self.fence() {
                return Err(fence.error(log.partition()));
            }
            // Acquire: pairs with the Release in `abandon`.
            if self.is_abandoned.load(Ordering::Acquire) {
                return Err(Error::Closed { what: "the broker" });
            }
            state.waiting += usize::from(!std::mem::replace(&mut has_come, true));
            if state.is_led {
                self.led.wait(&mut state);
                continue;
            }
            state.is_led = true;
            drop(state);
            let leading = Leading { flush: self };
            let served = self.gather();
            let begun = log.spec.clock.uptime();
            let led = self.lead(log);
            let took = log.spec.clock.uptime().saturating_sub(begun);
            {
                let mut state = self.state.lock();
                (state.crowd, state.patience) = (served + state.waiting, GATHERING_MAX.min(took / 2));
            }
            drop(leading);
            self.synced.notify_all();
            led?;
        }
    }

    /// Lets those catch up who waited just now, for a part of what a sync takes. Returns how many the next one serves: what
    /// they wait for was appended before they came.
    fn gather(&self) -> usize {
        // Not by the log's clock, which may stand still.
        let deadline = Deadline::after(self.state.lock().patience);
        loop {
            {
                let mut state = self.state.lock();
                if state.waiting >= state.crowd || deadline.left().is_none() {
                    return std::mem::take(&mut state.waiting);
                }
            }
            yield_now();
        }
    }

    /// Syncs everything that is committed now. One thread at a time.
    fn lead(&self, log: &Log) -> Result<()> {
        let end = log.end();
        let (segments, has_new_name) = {
            let mut state = self.state.lock();
            (state.unsynced.iter().cloned().collect::<Vec<_>>(), std::mem::take(&mut state.has_new_name))
        };
        // Before the sync, while `end` is still the end of the last append and is found without a scan.
        let recovery_point = point_at(end, &segments);
        if seeded_bug!("ack_before_sync") {
            // Release: as below.
            self.durable.store(end, Ordering::Release);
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
        self.retry.note_success();
        // Release: pairs with the Acquire in `durable`.
        self.durable.store(end, Ordering::Release);
        let retired = self.retire(&segments);
        for segment in &retired {
            segment.retire(&*log.spec.fs);
        }
        if let Some(recovery_point) = recovery_point {
            self.checkpoint(log, recovery_point, !retired.is_empty());
        }
        Ok(())
    }

    fn sync_or_rewrite(&self, log: &Log, segments: &[Arc<Segment>], has_new_name: bool) -> io::Result<()> {
        if !self.retry.must_rewrite() || seeded_bug!("full_sync_not_rewritten") {
            return sync(log, segments, has_new_name);
        }
        segments.iter().for_each(|segment| segment.doubt());
        sync(log, segments, has_new_name)?;
        segments.iter().try_for_each(|segment| sync_retry::verify(segment, self.durable()))
    }

    /// Fences the log, unless the sync may be tried again.
    fn sync_failed(&self, log: &Log, segments: &[Arc<Segment>], has_new_name: bool, error: io::Error) -> Error {
        if !SyncRetry::allows(&error, segments) {
            return self.fence_off(log, error);
        }
        self.state.lock().has_new_name |= has_new_name;
        let error = log.space_error("sync", &log.spec.dir, error, 0);
        self.retry.note_failure(error.clone());
        error
    }

    /// The log was found as a dead process left it: all of it is in the page cache, and nobody knows what of it is on
    /// the disk. The first sync writes it again, from the recovery point's segment on, and is acked once that is noted
    /// durably: until then a power cut could have recovery begin before a hole.
    pub(crate) fn settle_first(&self) {
        for segment in &self.state.lock().unsynced {
            segment.doubt();
        }
        self.journal.lock().is_unsettled = true;
    }

    fn settle(&self, log: &Log, end: Offset, segments: &[Arc<Segment>]) -> io::Result<()> {
        {
            let mut journal = self.journal.lock();
            if !journal.is_unsettled {
                return Ok(());
            }
            // The end, in any case: a later recovery that began before a hole would cut what is acked now. Where the last
            // segment cannot be read, and was passed over, it is the next one's beginning.
            let next = RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME };
            let recovery_point = point_at(end, segments).unwrap_or(next);
            journal.write(log, recovery_point, Left::Open)?;
        }
        self.sync_journal()?;
        let mut journal = self.journal.lock();
        (journal.is_unsettled, journal.is_marked_open) = (false, true);
        Ok(())
    }

    /// Makes durable what was last written into the control file. Not under its lock: dropping a log takes that, and
    /// must not wait for the disk.
    fn sync_journal(&self) -> io::Result<()> {
        let mut has_failed = self.has_journal_failed.lock();
        let file = {
            let mut journal = self.journal.lock();
            if *has_failed && !journal.is_abandoned {
                journal.checkpoint.write_again()?;
            }
            journal.checkpoint.file()
        };
        let synced = file.sync_data();
        *has_failed = synced.is_err();
        synced
    }

    /// Takes the segments off the list that are sealed and were just synced: all but the last.
    fn retire(&self, synced: &[Arc<Segment>]) -> Vec<Arc<Segment>> {
        let mut state = self.state.lock();
        let sealed = synced.len().saturating_sub(1);
        state.unsynced.drain(..sealed).collect()
    }

    /// Advances the recovery point after a sync, so that later corruption of those records is not taken for a torn tail.
    ///
    /// The write goes to the page cache, which is enough if only the process dies. The control file is synced at once
    /// after a segment was sealed, and otherwise in the background. A failure is harmless: an older recovery point is
    /// still true.
    fn checkpoint(&self, log: &Log, recovery_point: RecoveryPoint, is_to_be_synced: bool) {
        let mut journal = self.journal.lock();
        if journal.write(log, recovery_point, Left::Open).is_err() {
            return;
        }
        if is_to_be_synced {
            drop(journal);
            let _ = self.sync_journal();
        } else if journal.sync_due.is_none() {
            journal.sync_due = Some(log.spec.clock.uptime() + CHECKPOINT_INTERVAL);
            drop(journal);
            if !log.schedule_checkpoint(CHECKPOINT_INTERVAL) {
                self.journal.lock().sync_due = None; // the next sync tries again
            }
        }
    }

    /// Syncs the control file if that was scheduled for `now` or earlier.
    pub(crate) fn sync_checkpoint(&self, now: Duration) {
        let is_due = {
            let mut journal = self.journal.lock();
            journal.sync_due.take_if(|due| *due <= now).is_some() && !journal.is_abandoned
        };
        if is_due {
            let _ = self.sync_journal();
        }
    }

    /// Notes, with the next write of the control file, that a snapshot of the producers is on the disk.
    pub(crate) fn note_producers(&self) {
        self.journal.lock().checkpoint.has_producers = true;
    }

    /// Keeps the log from being marked as clean until the segment at `base` is durably sealed. Otherwise the next session
    /// would append over the old frames in it.
    pub(crate) fn note_frozen(&self, base: Offset) {
        self.journal.lock().frozen = Some(base);
    }

    /// Before the first append of a session: from here on a crash must be seen as one.
    pub(crate) fn mark_open(&self, log: &Log) -> Result<()> {
        let written = {
            let mut journal = self.journal.lock();
            if journal.is_marked_open || seeded_bug!("clean_flag_kept") {
                return Ok(());
            }
            let recovery_point = journal.recovery_point;
            journal.write(log, recovery_point, Left::Open)
        };
        let marked = written.and_then(|()| self.sync_journal());
        marked.map_err(|e| Error::io("mark as open", log.spec.dir.join(CONTROL), e))?;
        self.journal.lock().is_marked_open = true;
        Ok(())
    }

    /// The last act of an orderly close, after everything was synced. Nothing is written into the control file after
    /// it.
    pub(crate) fn mark_clean(&self, log: &Log) -> Result<()> {
        if let Some(fence) = self.fence() {
            return Err(fence.error(log.partition()));
        }
        let segments: Vec<_> = self.state.lock().unsynced.iter().cloned().collect();
        let written = {
            let mut journal = self.journal.lock();
            if journal.is_clean {
                return Ok(()); // nothing was appended
            }
            if segments.first().is_some_and(|first| Some(first.base_offset()) == journal.frozen) {
                return Ok(());
            }
            let end = log.end();
            let recovery_point = match point_at(end, &segments) {
                _ if end == journal.recovery_point.offset => journal.recovery_point,
                Some(recovery_point) => recovery_point,
                // Where the place cannot be said the log stays marked as open: recovery will find it.
                None => return Ok(()),
            };
            let written = journal.write(log, recovery_point, Left::Clean);
            journal.is_abandoned = true;
            written
        };
        match written.and_then(|()| self.sync_journal()) {
            // A full copy-on-write file system. Every record is synced, and recovery will find the end.
            Err(error) if is_full(&error) => Ok(()),
            marked => marked.map_err(|e| Error::io("mark as closed", log.spec.dir.join(CONTROL), e)),
        }
    }

    /// Notes, durably, that the log begins at `start`, which is on the disk and lies in the segment at `first`: those
    /// before it are about to go.
    pub(crate) fn note_start(&self, log: &Log, start: Offset, first: Offset) -> Result<()> {
        let durable = self.durable();
        let segments: Vec<_> = self.state.lock().unsynced.iter().cloned().collect();
        // Recovery begins no earlier than the log.
        let not_before = match self.recovery_point() {
            recovery_point if recovery_point.offset < start => point_at(durable, &segments),
            recovery_point => Some(recovery_point),
        };
        let unknown = || io::Error::new(io::ErrorKind::InvalidData, "the last segment cannot be read to its end");
        let write = || {
            let not_before = not_before.ok_or_else(unknown)?;
            let mut journal = self.journal.lock();
            let left = if journal.is_clean { Left::Clean } else { Left::Open };
            let is_behind = journal.recovery_point.offset < start;
            let recovery_point = if is_behind { not_before } else { journal.recovery_point };
            journal.first_segment = journal.first_segment.max(first);
            journal.write_with_start(log, start, recovery_point, left)
        };
        let sync = || if seeded_bug!("start_not_synced") { Ok(()) } else { self.sync_journal() };
        let noted = write().and_then(|()| sync());
        noted.map_err(|e| Error::io("note the start of the log in", log.spec.dir.join(CONTROL), e))
    }

    fn recovery_point(&self) -> RecoveryPoint {
        self.journal.lock().recovery_point
    }

    /// The segment in which recovery would begin, as far as the control file was written; `None` while nobody knows what
    /// a dead process has left on the disk, and once the log is fenced.
    pub(crate) fn recovery_segment(&self) -> Option<Offset> {
        let journal = self.journal.lock();
        let is_known = !journal.is_unsettled && !journal.is_fenced;
        is_known.then_some(journal.recovery_point.segment)
    }

    /// Syncs the sealed segments, and moves the recovery point behind them.
    pub(crate) fn pass_sealed(&self, log: &Log) -> Result<()> {
        let Some(base) = self.last_segment().map(|last| last.base_offset()) else { return Ok(()) };
        if self.recovery_segment() >= Some(base) {
            return Ok(());
        }
        self.mark_open(log)?;
        // A name is new until the first sync of a session, which settles what a dead process has left.
        self.lead_until(log, |state| state.unsynced.len() <= 1 && !state.has_new_name && self.durable() >= base)?;
        let mut journal = self.journal.lock();
        if journal.is_unsettled || journal.recovery_point.segment >= base {
            return Ok(());
        }
        let behind = RecoveryPoint { offset: base, segment: base, position: FIRST_FRAME };
        let written = journal.write(log, behind, Left::Open);
        written.map_err(|e| Error::io("note the recovery point in", log.spec.dir.join(CONTROL), e))
    }

    /// Notes the recovery point durably, so that no recovery ever begins before it.
    pub(crate) fn hold_recovery_point(&self, log: &Log) -> Result<()> {
        let written = {
            let mut journal = self.journal.lock();
            let recovery_point = journal.recovery_point;
            let left = if journal.is_clean { Left::Clean } else { Left::Open };
            journal.write(log, recovery_point, left)
        };
        let held = written.and_then(|()| self.sync_journal());
        held.map_err(|e| Error::io("note the recovery point in", log.spec.dir.join(CONTROL), e))
    }

    /// The control file is not to be touched any more: the directory's lock is about to be given back.
    pub(crate) fn abandon(&self) {
        self.journal.lock().is_abandoned = true;
        // Release: pairs with the Acquire in `reach`.
        self.is_abandoned.store(true, Ordering::Release);
    }

    /// The topic was deleted: nothing is taken from now on, nothing is written, and everybody who waits is told.
    pub(crate) fn end_deleted(&self) {
        self.fence.get_or_init(|| Fence::Deleted);
        self.abandon();
        drop(self.state.lock());
        self.led.notify_all();
        self.synced.notify_all();
    }

    /// Lets go of the segments of a log that has ended, once a sync that is under way is done with them.
    pub(crate) fn release_segments(&self) {
        let mut state = self.state.lock();
        while state.is_led {
            self.led.wait(&mut state);
        }
        state.unsynced.clear();
    }

    /// A write or sync failed: nothing is taken from now on, and everybody who waits is told.
    pub(crate) fn fence_off(&self, log: &Log, source: io::Error) -> Error {
        let (durable_end, reason) = (self.durable(), source.to_string());
        let is_first = self.fence.set(Fence::Failed { durable_end, source: Arc::new(source) }).is_ok();
        let fence = self.fence.get().expect("it is set, by this thread or another");
        {
            // For the next session: it must not believe the page cache. If this fails too, the disk is asked anyway
            // after a restart of the machine, and the caller has been told.
            let mut journal = self.journal.lock();
            journal.is_fenced = true;
            let recovery_point = journal.recovery_point;
            let _ = journal.write(log, recovery_point, Left::Fenced);
        }
        drop(self.state.lock());
        self.led.notify_all();
        self.synced.notify_all();
        if is_first {
            let partition = log.partition().clone();
            log.spec.alerts.tell(Alert::PartitionFenced { partition, durable_end, reason });
        }
        fence.error(log.partition())
    }
}

/// Raises a flag; whether it was down.
fn raise(flag: &AtomicBool) -> bool {
    // SeqCst: see `begin_background`.
    fence(Ordering::SeqCst);
    // Relaxed, twice: ordered by the fence. The load spares the line when the flag is up, as it mostly is.
    !flag.load(Ordering::Relaxed) && !flag.swap(true, Ordering::Relaxed)
}

/// Leadership; given back on the way out, also of a panic.
struct Leading<'a> {
    flush: &'a Flush,
}

impl Drop for Leading<'_> {
    fn drop(&mut self) {
        self.flush.state.lock().is_led = false;
        self.flush.led.notify_all();
    }
}

fn sync(log: &Log, segments: &[Arc<Segment>], has_new_name: bool) -> io::Result<()> {
    let skip = usize::from(seeded_bug!("sync_skips_last"));
    for segment in &segments[..segments.len() - skip.min(segments.len())] {
        segment.sync()?;
    }
    if has_new_name && !seeded_bug!("no_directory_sync") {
        log.spec.fs.sync_dir(&log.spec.dir)?;
    }
    Ok(())
}

/// The place of `end` in the last of the segments that it can lie in. A roll may have added one since.
fn point_at(end: Offset, segments: &[Arc<Segment>]) -> Option<RecoveryPoint> {
    let Some(last) = segments.iter().rfind(|segment| segment.base_offset() <= end) else {
        return Some(RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME });
    };
    let segment = last.base_offset();
    if end != segment && last.end_offset() < end {
        // What lay between cannot be read and was passed over: the next append begins a segment.
        return Some(RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME });
    }
    let position = if end == segment { FIRST_FRAME } else { last.position_of(end)? };
    Some(RecoveryPoint { offset: end, segment, position })
}

impl Journal {
    fn write(&mut self, log: &Log, recovery_point: RecoveryPoint, left: Left) -> io::Result<()> {
        self.write_with_start(log, log.start().max(self.log_start), recovery_point, left)
    }

    fn write_with_start(
        &mut self,
        log: &Log,
        log_start: Offset,
        recovery_point: RecoveryPoint,
        left: Left,
    ) -> io::Result<()> {
        if self.is_abandoned {
            return Err(io::Error::other("the log was given up"));
        }
        // A log that was fenced stays so, whatever a leader that was under way has to note.
        let left = if self.is_fenced { Left::Fenced } else { left };
        // A leader that was overtaken by retention may name the end of a segment that is gone: where the first begins.
        let first = RecoveryPoint { offset: self.first_segment, segment: self.first_segment, position: FIRST_FRAME };
        let recovery_point = if recovery_point.segment < self.first_segment { first } else { recovery_point };
        let boot_id = self.boot_id.map_or_else(|| log.spec.fs.boot_id(), Ok)?;
        self.boot_id = Some(boot_id);
        let control = Control { log_start, recovery_point, boot_id, left };
        self.checkpoint.write(&control)?;
        self.is_clean = left == Left::Clean;
        (self.log_start, self.recovery_point) = (log_start, recovery_point);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::common::config::TopicConfig;
    use crate::common::types::TopicId;
    use crate::log::LogSpec;
    use crate::platform::fs::{Fs, Simulated};
    use crate::storage::control_file::Owner;

    #[test]
    fn a_leader_lets_those_catch_up_who_waited_just_now() {
        let (log, mut writer) = Log::open(LogSpec::in_memory(TopicConfig::default())).expect("opened");
        let flush = log.flush();
        writer.append_one();
        {
            // As after a round of two, with more patience than the test needs.
            let mut state = flush.state.lock();
            (state.crowd, state.patience) = (2, Duration::from_secs(600));
        }
        std::thread::scope(|scope| {
            scope.spawn(|| log.sync_to(1).expect("synced"));
            while flush.state.lock().waiting == 0 && flush.durable() == 0 {
                yield_now();
            }
            writer.append_one();
            assert_eq!(flush.durable(), 0, "the first has not waited for the second");
            log.sync_to(2).expect("synced");
        });
        assert_eq!((flush.durable(), flush.state.lock().crowd), (2, 2), "one sync for both");
    }

    #[test]
    fn a_flush_that_somebody_asked_for_leaves_the_scheduled_one_scheduled() {
        let (disk, dir) = (Simulated::memory(), Path::new("/p"));
        disk.create_dir(dir).expect("made");
        let owner = Owner { topic: TopicId(1), partition: 0 };
        let checkpoint = Checkpoint::open(&disk, dir, owner).expect("created").0;
        let flush = Flush::new(checkpoint, RecoveryPoint::default(), Found::Open);
        assert!(flush.schedule() && !flush.schedule());
        assert!(flush.request());
        flush.begin_background(Why::Requested);
        // Else every flush would leave one more job waiting for the interval to pass.
        assert!(!flush.schedule() && flush.request());
        flush.begin_background(Why::Scheduled);
        assert!(flush.schedule());
    }
}
