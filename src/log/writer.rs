//! The single writer of a log, which assigns offsets, appends batches and rolls segments.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::batch;
use crate::batch::header::LEADER_EPOCH_AT;
use crate::batch::single::RecordBody;
use crate::common::config::{Acks, PAGE, SEGMENT_BYTES_MIN};
use crate::common::error::{Error, Result, is_full, is_not_started};
use crate::common::types::{LeaderEpoch, Offset, Timestamp};
use crate::log::append_times::needs_append_time;
use crate::log::append_window::{AppendWindow, WINDOW_BYTES};
use crate::log::disk_budget::{BudgetExceeded, Reservation};
use crate::log::failure::io_error;
use crate::log::staging::{Fit, Location, SharedBatch, StagedSync, Staging, StagingOwner};
use crate::log::write_pattern::Workload;
use crate::log::{Log, LogSpec};
use crate::platform::fs::File;
use crate::platform::sync::Ordering;
use crate::storage::activity::writer::AppendSignal;
use crate::storage::file_name::FileName;
use crate::storage::frame;
use crate::storage::guarded_store::check_signal_mask;
use crate::storage::scanner::FrameScanner;
use crate::storage::segment::header::Header;
use crate::storage::segment::writer::{SegmentWriter, WritePattern, allocation_end};
use crate::storage::segment::{FIRST_FRAME, Span};

/// The number of appended bytes that triggers a background fsync, regardless of the acks setting. This bounds the stall
/// of a later fsync, keeps the log below the kernel's dirty page limit, and shortens the recovery scan.
const FLUSH_BYTES: u64 = 32 << 20;
/// The least such size under a disk budget.
const FLUSH_BYTES_MIN: u64 = 1 << 20;

/// The batch size below which the concurrent senders of one partition use the shared log. That saves each of them a system
/// call, but writes the batch twice.
const SHARED_BATCH_BYTES: usize = 2 << 10;
/// The same where blocks are overwritten in place, as on ext4. There an fsync of a segment also commits the journal, which takes
/// a second flush of the disk, and one of the shared log does not. Kafka's Java producer sends batches of 16 KiB.
const SHARED_BATCH_BYTES_IN_PLACE: usize = 32 << 10;
/// The number of bytes by which a segment's disk allocation grows once the disk budget is nearly used up.
const SMALL_STEP_BYTES: u64 = 256 << 10;
/// The first allocation of a segment of an internal topic, in bytes. It lets consumers commit for a while after the disk
/// has filled up, which may be what frees space.
const INTERNAL_FIRST_BYTES: u64 = 256 << 10;
/// The first allocation of a segment whose predecessor filled quickly, in bytes.
const BUSY_FIRST_BYTES: u64 = 2 << 20;
/// An allocation that exceeds the need takes at most one in this many of the bytes that the broker may still use.
const STEP_SHARE: u64 = 16;

/// The time within which a segment must fill for one segment file to be preallocated, in milliseconds.
const QUICK_FILL_MS: u64 = 10_000;
/// The time within which a segment must fill for two to be preallocated, in milliseconds.
const RAPID_FILL_MS: u64 = 1_000;

/// The writer of one log. Each log has exactly one.
#[derive(Debug)]
pub(crate) struct LogWriter {
    log: Arc<Log>,
    current: Option<SegmentWriter>,
    end: Offset,
    is_marked_open: bool,
    /// The broker's time when the active segment got its first record, or `None` while the segment is empty.
    begun: Option<Timestamp>,
    /// Whether the active segment's age is measured by append time, so that the time of each append is recorded.
    records_times: bool,
    bytes_unflushed: u64,
    records_unflushed: u64,
    workload: Workload,
    window: AppendWindow,
    /// The log's count of changes at the last full append.
    frame_changes: u64,
    /// The batch size below which the shared log gains on the active segment's file system.
    shared_batch_bytes: usize,
    staging: Option<Box<Staging>>,
}

/// An encoded and checksummed batch whose base offset is not assigned yet.
#[derive(Debug)]
pub(crate) struct EncodedBatch<'a> {
    /// The complete batch. The writer patches the base offset and leader epoch in place.
    pub(crate) bytes: &'a mut [u8],
    /// The number of offsets that the batch occupies.
    pub(crate) count: u32,
    /// The largest record timestamp in the batch.
    pub(crate) max_timestamp: Timestamp,
}

/// Whether a batch is stored as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Framing {
    Own,
    /// The batch is one record from a local producer, which does not wait for an fsync. The record may join an
    /// [open frame](crate::storage::open_frame).
    Shared,
}

impl LogWriter {
    pub(crate) fn new(log: Arc<Log>, current: Option<SegmentWriter>, spares: &[u64]) -> Self {
        log.segments.take_left_over(&log, spares);
        let end = log.end();
        if end > 0 {
            log.segments.append_times().load(&log.spec, end);
        }
        let begun = current.as_ref().and_then(|current| first_time(&log, current));
        let workload = Workload::new(log.flush.flushed());
        let records_times = current.as_ref().is_some_and(|current| log.has_append_time(current.segment()));
        Self {
            log,
            current,
            end,
            begun,
            records_times,
            is_marked_open: false,
            bytes_unflushed: 0,
            records_unflushed: 0,
            workload,
            window: AppendWindow::default(),
            frame_changes: 0,
            shared_batch_bytes: SHARED_BATCH_BYTES,
            staging: None,
        }
    }

    /// Appends a batch that is readable at once; see [`append_with`](Self::append_with).
    ///
    /// # Errors
    /// The errors of `append_with`.
    #[cfg_attr(not(feature = "network"), allow(dead_code, reason = "only a cluster appends without acks"))]
    #[cfg(feature = "broker")]
    pub(crate) fn append(&mut self, appending: EncodedBatch<'_>) -> Result<Offset> {
        self.append_with(appending, Acks::Appended, Framing::Own)
    }

    /// Appends a batch and returns its first offset. When this returns the batch is in the page cache. Consumers see it once
    /// it has met `acks`, so the caller must go on to request the fsync that they need.
    ///
    /// # Errors
    /// [`Error::StorageFull`] and [`Error::Io`]: nothing was appended, and a later append may succeed.
    /// [`Error::Fenced`]: this or an earlier write failed, and no later one will succeed.
    pub(crate) fn append_with(&mut self, appending: EncodedBatch<'_>, acks: Acks, framing: Framing) -> Result<Offset> {
        let EncodedBatch { bytes, count, max_timestamp } = appending;
        let changes = self.log.changes();
        if changes != std::mem::replace(&mut self.frame_changes, changes) {
            // Producers rely on an open frame for the settings under which it was opened.
            self.current.iter_mut().for_each(SegmentWriter::stop_growing);
        }
        self.close_window();
        self.check_writable()?;
        let now = self.log.spec.clock.now();
        if self.is_old(now) {
            self.roll_for_age(bytes.len())?;
        }
        let base_offset = self.end;
        let span = Span { base_offset, end_offset: base_offset + u64::from(count), max_timestamp };
        let epoch = match self.log.is_replica() {
            true => bytes[LEADER_EPOCH_AT..].first_chunk().map_or(0, |epoch| LeaderEpoch::from_be_bytes(*epoch)),
            false => self.log.spec.leader_epoch,
        };
        batch::patch(bytes, base_offset, epoch);
        let mut pace = self.workload.record(bytes.len() as u64, &self.log.flush, now);
        let mut is_staged = false;
        if self.staging.is_some() {
            // Zeros must not be written ahead.
            pace = WritePattern::Stream;
            is_staged = self.is_staged(bytes)?;
        }
        self.make_room_or_free_space(bytes.len())?;
        self.current.iter_mut().for_each(|current| current.check_guard(now));
        self.records_times = self.records_times || needs_append_time(&self.log.spec, bytes, max_timestamp, now);
        let shared_end =
            if framing == Framing::Shared && pace == WritePattern::Stream { self.window_end(now) } else { 0 };
        let Self { log, current, staging, .. } = self;
        let current = current.as_mut().expect("`make_room` provides an active segment");
        if self.records_times {
            log.segments.append_times().record(current.segment().base_offset()..span.end_offset, now);
        }
        if let Some(staging) = staging.as_mut().filter(|_| is_staged) {
            // The records must stay, so only the head of a failed write is undone.
            current.append_head(bytes, span).map_err(|error| write_failed(log, current, 0, error))?;
            staging.waiting.pop_front();
        } else {
            let has_joined = frame::end_of(current.position(), bytes.len() as u64) <= shared_end
                && current.is_permitted()
                && current.try_share(bytes, span, now, log.settings().max_message_bytes());
            if !has_joined && let Err(error) = current.append(bytes, span, pace, log.flush.uses_shared_log()) {
                return Err(write_failed(log, current, bytes.len(), error));
            }
        }
        log.note_growth(current.is_growing());
        match pace {
            WritePattern::Stream if current.wants_pages(bytes.len(), self.workload.pages_ahead()) => log.prepare_soon(),
            // A deterministic simulation has no use for the zeros, and would only have more operations to explore.
            WritePattern::Synced
                if log.spec.fs.allows_threads() && log.flush.is_awaited_directly(current.segment().base_offset()) =>
            {
                current.write_zeros(self.workload.zeros_ahead(current.segment().bytes_per_sync()));
            }
            _ => {}
        }
        if let Some(range) = current.take_finished(bytes.len()) {
            log.write_back_soon(current.segment(), range);
        }
        self.shared_batch_bytes =
            if current.segment().reserves_blocks() { SHARED_BATCH_BYTES_IN_PLACE } else { SHARED_BATCH_BYTES };
        self.begun.get_or_insert(now);
        self.publish(span.end_offset, bytes.len(), now, acks);
        self.ask_for_flush(bytes.len() as u64, count);
        if pace == WritePattern::Stream {
            self.window = AppendWindow::open(self.window_end(now), now, changes);
        }
        Ok(base_offset)
    }

    /// Appends a batch like [`append`](Self::append) if it is inside the [window](AppendWindow). Returns `None`, and has
    /// appended nothing, if it is not. `now` is the time at which the caller has just encoded the batch.
    #[inline(always)]
    pub(crate) fn append_in_window(
        &mut self,
        batch: &mut EncodedBatch<'_>,
        now: Timestamp,
        acks: Acks,
        framing: Framing,
    ) -> Option<Offset> {
        let Self { log, current, window, .. } = self;
        let current = current.as_mut()?;
        let (position, len) = (current.position(), batch.bytes.len());
        if !is_in_window(
            log,
            current,
            window,
            frame::end_of(position, len as u64),
            batch.bytes,
            batch.max_timestamp,
            now,
        ) {
            return None;
        }
        let base_offset = self.end;
        let end_offset = base_offset + u64::from(batch.count);
        let span = Span { base_offset, end_offset, max_timestamp: batch.max_timestamp };
        batch::patch(batch.bytes, base_offset, log.spec.leader_epoch);
        let is_stored = framing == Framing::Shared
            && current.try_share(batch.bytes, span, now, log.settings().max_message_bytes())
            || current.try_store(batch.bytes, span, now);
        if !is_stored {
            return None;
        }
        log.note_growth(current.is_growing());
        window.record(len.min((current.position() - position) as usize));
        self.records_unflushed += u64::from(batch.count);
        self.publish(end_offset, len, now, acks);
        self.log.schedule_flush();
        Some(base_offset)
    }

    /// Adds a record that waits for no fsync to the open frame, if that is inside the window and can take it. Returns `None`, and
    /// has appended nothing, otherwise.
    #[inline(always)]
    pub(crate) fn grow_in_window(&mut self, body: RecordBody<'_>, now: Timestamp) -> Option<Offset> {
        let Self { log, current, window, .. } = self;
        let current = current.as_mut()?;
        let position = current.position();
        if !is_in_window(log, current, window, position + body.len_max() as u64 + frame::ALIGN, &[], now, now)
            || !current.try_grow(body, now, now)
        {
            return None;
        }
        window.record((current.position() - position) as usize);
        self.records_unflushed += 1;
        let offset = self.end;
        self.end += 1;
        log.publish(offset + 1, now);
        log.schedule_flush();
        Some(offset)
    }

    /// Returns the byte position up to which a stream of batches needs no decision, or 0 if each of them needs one.
    fn window_end(&self, now: Timestamp) -> u64 {
        let settings = self.log.settings();
        let has_work_per_batch = self.log.is_replica()
            || self.staging.is_some()
            || self.is_old(now)
            || self.records_times
            || needs_append_time(&self.log.spec, &[], now, now)
            || settings.stamps_append_time()
            || settings.flush_messages().is_some()
            || self.log.flush.uses_shared_log();
        let Some(current) = self.current.as_ref().filter(|_| !has_work_per_batch) else { return 0 };
        let store_end = if seeded_bug!("window_outlasts_blocks") { u64::MAX } else { current.store_end() };
        store_end.min(current.position() + WINDOW_BYTES.min(FLUSH_BYTES - self.bytes_unflushed))
    }

    /// Makes the next batch take a full append (WINDOW-4).
    pub(crate) fn close_window(&mut self) {
        if seeded_bug!("window_not_closed") {
            return;
        }
        let bytes = self.window.close();
        self.workload.add(bytes);
        self.bytes_unflushed += bytes;
    }

    /// Moves the log end to `end`, after a batch of `len` bytes that was sent with `acks`.
    #[inline(always)]
    fn publish(&mut self, end: Offset, len: usize, now: Timestamp, acks: Acks) {
        if self.log.holds_for(acks) {
            self.log.hold(self.end..end);
        }
        self.end = end;
        // Relaxed: only a hint for the choice of an fsync.
        self.log.has_small_batches.store(len < self.shared_batch_bytes, Ordering::Relaxed);
        self.log.publish(end, now);
    }

    /// Writes the records of `batch` where they belong if `ahead` bytes of frames are appended first, and tells `owner` the
    /// place. Returns the fsync that they need, or `None` if the active segment does not reach that far.
    ///
    /// # Errors
    /// The errors of [`append`](Self::append). The batch is then not staged.
    #[cfg_attr(not(feature = "network"), allow(dead_code, reason = "only a cluster stages batches"))]
    #[cfg(feature = "broker")]
    pub(crate) fn stage(
        &mut self,
        batch: SharedBatch,
        ahead: u64,
        owner: &Arc<dyn StagingOwner>,
    ) -> Result<Option<StagedSync>> {
        self.check_writable()?;
        let bytes = (*batch).as_ref();
        let span = (*batch).as_ref().len() + ahead as usize;
        if ahead > 0 && self.current.as_ref().is_none_or(|current| !current.has_room(span)) {
            return Ok(None);
        }
        if ahead == 0 && self.is_old(self.log.spec.clock.now()) {
            self.roll_for_age(span)?;
        }
        let position = |this: &Self| this.current.as_ref().map_or(0, SegmentWriter::position) + ahead;
        if self.staging.as_ref().is_some_and(|staging| position(self) < staging.end) {
            self.unstage()?;
        }
        self.make_room(span)?;
        let position = position(self);
        let Self { log, current, staging, .. } = self;
        let current = current.as_mut().expect("`make_room` provides an active segment");
        let failed = |error, path: &Path| log.space_error("write", path, error, bytes.len() as u64);
        let file = current.segment().descriptor().map_err(|e| failed(e, current.segment().path()))?.file;
        // The fsync of the segment's first staged batch may still be running.
        let needs_dir = log.flush.flushed() <= current.segment().base_offset();
        let staging = staging
            .get_or_insert_with(|| Box::new(Staging { owner: Arc::clone(owner), waiting: VecDeque::new(), end: 0 }));
        staging.end = frame::end_of(position, bytes.len() as u64);
        let written = current.write_body(position, bytes).map_err(|e| failed(e, current.segment().path()));
        // An empty batch matches none, so that the part of a failed write is cleared.
        staging.waiting.push_back((position, if written.is_ok() { batch } else { Box::new([]) }));
        written?;
        let location = Location { segment: current.segment().base_offset(), position };
        owner.staged(log.partition_key(), location);
        Ok(Some(StagedSync { location, log: Arc::clone(log), file, needs_dir }))
    }

    /// Returns whether the records of `batch` are staged at the end of the log. Clears the staged batches if they are in
    /// its way.
    fn is_staged(&mut self, batch: &[u8]) -> Result<bool> {
        let fit =
            self.staging.as_ref().zip(self.current.as_ref()).map(|(staging, it)| staging.fit(it.position(), batch));
        if fit == Some(Fit::Conflict) {
            self.unstage()?;
        }
        Ok(fit == Some(Fit::Staged))
    }

    /// Has the staged batches saved elsewhere, and clears them (STAGE-2).
    ///
    /// # Errors
    /// The errors of [`StagingOwner::release`].
    pub(crate) fn unstage(&mut self) -> Result<()> {
        let Some(staging) = &self.staging else { return Ok(()) };
        if !seeded_bug!("cluster_staged_not_saved") {
            staging.owner.release(self.log.partition_key())?;
        }
        if let Some(current) = &mut self.current {
            current.abandon_until(staging.end);
            // If this fails, the next append retries it.
            let _ = current.clear_residue();
        }
        self.staging = None;
        Ok(())
    }

    /// Allocates the space for a batch of `len` bytes. Another batch may take it first.
    ///
    /// # Errors
    /// The errors of [`append`](Self::append).
    pub(crate) fn reserve(&mut self, len: usize) -> Result<()> {
        self.check_writable()?;
        self.make_room_or_free_space(len)
    }

    /// Allocates space like [`reserve`](Self::reserve), but exceeds the disk budget if no space can be freed.
    pub(crate) fn reserve_beyond_budget(&mut self, len: usize) -> Result<()> {
        match self.reserve(len) {
            Err(Error::StorageFull { budget: Some(_), .. }) => {
                // Relaxed (both): this thread reads the flag itself, and it orders no other memory.
                self.log.is_overdrawing.store(true, Ordering::Relaxed);
                let made = self.make_room(len);
                self.log.is_overdrawing.store(false, Ordering::Relaxed);
                made
            }
            reserved => reserved,
        }
    }

    #[inline(always)]
    fn check_writable(&mut self) -> Result<()> {
        if let Some(fence) = self.log.failure() {
            return Err(fence.error(self.log.partition()));
        }
        self.mark_open()?;
        self.log.flush.resume_after_full_disk(&self.log)
    }

    #[inline(always)]
    fn make_room_or_free_space(&mut self, len: usize) -> Result<()> {
        let must_grow = self.current.as_ref().is_some_and(|current| current.range_to_reserve(len).is_some());
        if must_grow && self.is_oversized() {
            // An empty segment needs no budget. After a failure, the old segment can still take the batch.
            let _ = self.roll(0);
            self.check_writable()?;
        }
        if let Err(error) = self.make_room(len) {
            Arc::clone(&self.log.spec.budget).retry_with_space(error, || self.make_room(len))?;
        }
        Ok(())
    }

    /// Durably marks the log as open before the first write, so that recovery detects a crash.
    #[inline(always)]
    fn mark_open(&mut self) -> Result<()> {
        if !self.is_marked_open {
            self.log.flush.mark_open(&self.log)?;
            self.is_marked_open = true;
        }
        Ok(())
    }

    /// Returns whether the active segment has reached the topic's maximum segment age.
    fn is_old(&self, now: Timestamp) -> bool {
        let age = self.begun.and_then(|begun| u64::try_from(now.0.saturating_sub(begun.0)).ok());
        age.is_some_and(|age| age >= self.log.spec.settings.segment_age_ms())
    }

    /// Returns whether the active segment takes more than its share of the disk budget, which can free only sealed ones. The
    /// segment may be older than the budget or than other partitions, or its topic may ask for large segments.
    #[cold]
    fn is_oversized(&self) -> bool {
        let LogSpec { budget, settings, .. } = &self.log.spec;
        let Some(max) = budget.limit().and_then(|limit| settings.active_bytes_max(limit)) else { return false };
        let Some(current) = self.current.as_ref().filter(|it| it.segment().header().bytes > max) else { return false };
        // Sealing also frees the blocks that were allocated ahead.
        let bytes = if budget.is_below_mark(0) { current.position() } else { self.log.segments.active_bytes() };
        current.position() > FIRST_FRAME && bytes.max(current.position()) >= max
    }

    /// Rolls the log before a batch of `len` bytes because of the active segment's age. If there are no resources for a
    /// new segment, the old one takes the batch if it can, and the next append tries again.
    #[cold]
    fn roll_for_age(&mut self, len: usize) -> Result<()> {
        match self.roll(len) {
            Err(error) if error.is_retriable() && self.current.as_ref().is_some_and(|old| old.has_room(len)) => Ok(()),
            rolled => rolled,
        }
    }

    /// Rolls the log if the active segment has reached its maximum age, has expired or is oversized. Returns whether the log was
    /// rolled. Only sealed segments can be deleted or repaired, so retention and repair depend on this.
    ///
    /// `expired` is the log end offset at which the caller found all records of the active segment expired. It is
    /// ignored if more records have been appended since. `Some(Offset::MAX)` forces the roll of any non-empty segment.
    ///
    /// # Errors
    /// Returns the same errors as [`append`](Self::append).
    pub(crate) fn roll_if_old(&mut self, now: Timestamp, expired: Option<Offset>) -> Result<bool> {
        let is_forced = expired == Some(Offset::MAX);
        // After a crash the last segment may be sealed and have no successor.
        let last = if is_forced { self.log.segments.base_of(self.end) } else { self.segment() };
        let is_empty = last.is_none_or(|base| base == self.end);
        let is_to_roll = is_forced || self.is_old(now) || self.is_oversized() || expired == Some(self.end);
        if is_empty || !is_to_roll || self.log.failure().is_some() {
            return Ok(false);
        }
        self.mark_open()?;
        self.roll(0)?;
        Ok(true)
    }

    /// Allocates space in the active segment for one small append, ignoring `min_free_bytes` and the disk budget.
    ///
    /// After a restart this often uses no new disk space: the file still has the blocks, but the writer does not know
    /// about them. Errors are ignored here, and the append reports them.
    #[cfg(feature = "network")]
    pub(crate) fn allocate_beyond_limits(&mut self) {
        const SMALL_APPEND: usize = 512;
        let Some(current) = &mut self.current else { return };
        let Some(lacking) = current.range_to_reserve(SMALL_APPEND) else { return };
        let size = current.segment().header().bytes;
        let _ = [16 << 10, 1 << 10]
            .into_iter()
            .any(|bytes: u64| current.reserve(lacking.start..size.min(lacking.start + bytes)).is_ok());
    }

    /// Returns the offset that the next batch will get.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn end(&self) -> Offset {
        self.end
    }

    /// Returns the base offset of the active segment, or `None` if there is none.
    pub(crate) fn segment(&self) -> Option<Offset> {
        self.current.as_ref().map(|current| current.segment().base_offset())
    }

    /// Ensures that the active segment has capacity and allocated blocks for `len` more bytes, rolling if necessary.
    #[inline(always)]
    fn make_room(&mut self, len: usize) -> Result<()> {
        if self.current.as_ref().is_none_or(|current| !current.has_room(len)) {
            self.roll(len)?;
        }
        let current = self.current.as_mut().expect("`roll` creates an active segment");
        current.clear_residue().map_err(|e| self.log.space_error("zero", current.segment().path(), e, len as u64))?;
        let Some(needed) = current.range_to_reserve(len) else { return Ok(()) };
        // A store through the map costs a fraction of a `pwrite`, so a busy log does not wait for its allocation to
        // double that far.
        let least = if self.workload.is_busy() { current.store_unit() } else { 0 };
        allocate(&self.log, current, needed, least)
    }

    /// Seals the active segment and starts a new one that fits a batch of `len` bytes. No record is fsynced here, and a
    /// failure leaves all records unchanged.
    #[cold]
    fn roll(&mut self, len: usize) -> Result<()> {
        self.close_window();
        self.unstage()?;
        check_signal_mask(None);
        let log = &self.log;
        if let Some(current) = &mut self.current {
            reserve_seal(log, current)?;
        }
        let LogSpec { fs, dir, owner, settings, .. } = &log.spec;
        let full = settings.segment_bytes();
        let used = self.current.as_ref().map_or(0, SegmentWriter::position);
        // Without sparse files, the unused part of a segment takes space, and recovery reads it. So a segment has at most twice
        // what its predecessor has used, and starts small again when the log is idle or space is short.
        let affordable = || (log.space_on_disk() / 2).min(log.spec.budget.left() / STEP_SHARE);
        let grown = || if len == 0 { 0 } else { (2 * used).min(affordable()) / PAGE * PAGE };
        let usual = if fs.has_sparse_files(dir) { full } else { grown().max(SEGMENT_BYTES_MIN).min(full) };
        let spares = if usual == full { self.spares_wanted() } else { 0 };
        // A batch that is larger than a segment gets one that fits it (F-12).
        let bytes = usual.max(frame::end_of(FIRST_FRAME, len as u64).next_multiple_of(PAGE));
        let cache = log.file_cache();
        let allocate = || {
            let needed = bytes.min(frame::end_of(FIRST_FRAME, len as u64) + frame::HEAD_LEN);
            let wanted = match () {
                () if spares > 0 => BUSY_FIRST_BYTES,
                () if log.partition().topic.is_internal() => INTERNAL_FIRST_BYTES,
                () => 0,
            };
            if len == 0 {
                FIRST_FRAME
            } else {
                log.affordable(0..needed, bytes.min(allocation_end(needed).max(wanted)))
            }
        };
        let mut spare = log.segments.take_preallocated(log, bytes, allocate)?;
        let generation = fs.random();
        let base_offset = self.end;
        let header =
            Header { generation, base_offset, bytes, owner: *owner, allows_open_frames: true, compacted: None };
        let failed = |e| log.space_error("create a segment in", &log.spec.dir, e, bytes);
        // An empty segment that is too small for the batch has the new one's name, so it is replaced and not sealed. The
        // recovery point may already be in it: the new header must be durable before the rename.
        let replaces = self.segment() == Some(base_offset);
        // Keep the replaced file open, because a concurrent fsync could not reopen it after the rename.
        let _replaced = self.current.as_ref().filter(|_| replaces).map(|old| old.segment().descriptor());
        let write_header = |file: Arc<dyn File>| {
            file.write_at(&header.encode(), 0)?;
            if replaces { file.sync_data().map(|()| file) } else { Ok(file) }
        };
        let file = match spare.open(&cache).and_then(write_header) {
            Ok(file) => file,
            // The file has vanished while it waited. The next attempt creates another.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(failed(error)),
            Err(error) => {
                log.segments.return_to_pool(spare);
                return Err(failed(error));
            }
        };
        // Seal the old segment before the new one is renamed into place. A crash in between then leaves a log that ends
        // in a sealed segment, not one that seems to lack frames. If the rename fails, the next append tries again.
        if let Some(current) = self.current.as_mut().filter(|_| !replaces) {
            match current.seal(log.segments.active_bytes()) {
                Ok(on_disk) => log.segments.record_sealed_bytes(on_disk),
                Err(error) => {
                    log.segments.return_to_pool(spare);
                    return Err(write_failed(log, current, 0, error));
                }
            }
        }
        self.current.take_if(|_| !replaces);
        let next = SegmentWriter::create(cache, spare, file, header).map_err(|(spare, error)| {
            log.segments.return_to_pool(spare);
            failed(error)
        })?;
        event!(target: "headwater::log::writer", DEBUG, "created a new segment", partition = log.partition(), base_offset = base_offset);
        log.segments.push(next.segment(), next.allocated());
        log.flush.begin_segment(Arc::clone(next.segment()));
        log.signal.iter().for_each(AppendSignal::rolled);
        self.current = Some(next);
        self.begun = None;
        self.records_times = false;
        log.segments.want_preallocated(log, spares);
        if base_offset > 0 {
            log.note_rolled();
        }
        Ok(())
    }

    /// Returns how many segment files should be preallocated, judging by the active segment at its roll. One is not
    /// always enough, because a segment can fill in tens of milliseconds.
    fn spares_wanted(&self) -> usize {
        let is_filled = self.current.as_ref().is_some_and(|old| old.position() > old.segment().header().bytes / 2);
        match self.begun.filter(|_| is_filled).map(|begun| self.log.spec.clock.now().0.abs_diff(begun.0)) {
            Some(..RAPID_FILL_MS) => 2,
            Some(..QUICK_FILL_MS) => 1,
            _ => 0,
        }
    }

    /// Returns the size of the appends after which a background fsync starts. Consumed records can be deleted only once they are
    /// durable, so those must not fill a small budget.
    fn flush_bytes(&self) -> u64 {
        let budget = self.log.spec.budget.limit().filter(|_| self.log.settings().config().retention.until_consumed);
        budget.map_or(FLUSH_BYTES, |budget| FLUSH_BYTES.min(budget / 16))
    }

    /// Requests or schedules a background fsync, so that records that no producer waits for also reach the disk in
    /// time.
    #[inline(always)]
    fn ask_for_flush(&mut self, bytes: u64, records: u32) {
        self.bytes_unflushed += bytes;
        self.records_unflushed += u64::from(records);
        let has_many = self.log.spec.settings.flush_messages().is_some_and(|limit| self.records_unflushed >= limit);
        if has_many || self.bytes_unflushed >= FLUSH_BYTES_MIN && self.bytes_unflushed >= self.flush_bytes() {
            self.bytes_unflushed = 0;
            self.records_unflushed = 0;
            self.log.request_flush();
        } else {
            self.log.schedule_flush();
        }
    }
}

/// Returns whether an append that ends at byte `end` needs no decision. `batch` may be empty for a record from a local producer.
#[inline(always)]
fn is_in_window(
    log: &Log,
    current: &SegmentWriter,
    window: &AppendWindow,
    end: u64,
    batch: &[u8],
    max_timestamp: Timestamp,
    now: Timestamp,
) -> bool {
    window.admits(end, now, log.changes())
        && (max_timestamp == now || !needs_append_time(&log.spec, batch, max_timestamp, now))
        // A tick of a manual clock can outlast the lease of the directory.
        && (!log.spec.clock.is_manual() || current.is_permitted())
}

/// Handles a failed write of a batch of `len` bytes. On a file system where allocation reserves no blocks, a full disk
/// first shows up here, and the write is undone. A write that found no descriptor has changed nothing. Any other error
/// marks the log as failed.
fn write_failed(log: &Log, current: &mut SegmentWriter, len: usize, error: io::Error) -> Error {
    if is_not_started(&error) {
        return log.space_error("open", current.segment().path(), error, 0);
    }
    if !is_full(&error) || current.segment().reserves_blocks() {
        return log.flush.mark_failed(log, error);
    }
    current.undo_write(len);
    log.space_error("write", current.segment().path(), error, len as u64)
}

/// Allocates disk space for the small end marker (pad frame) that seals a segment. The disk space limits do not apply,
/// because a segment must be sealed before it can be deleted to free space.
fn reserve_seal(log: &Log, current: &mut SegmentWriter) -> Result<()> {
    let seal = current.range_to_reserve(0);
    let reserved = current.clear_residue().and_then(|()| seal.map_or(Ok(()), |seal| current.reserve(seal)));
    reserved.map_err(|e| log.space_error("allocate blocks for", current.segment().path(), e, frame::HEAD_LEN))
}

/// Allocates the `needed` bytes of the active segment. If there is space to spare, allocates more for later appends: at
/// least up to byte `least`.
#[cold]
fn allocate(log: &Log, current: &mut SegmentWriter, needed: Range<u64>, least: u64) -> Result<()> {
    let wanted = allocation_end(needed.end).max(least).min(current.segment().header().bytes);
    let more = needed.start..log.affordable(needed, wanted);
    let bytes = more.end - more.start;
    let _taken = log.check_space(bytes)?;
    current.reserve(more).map_err(|e| log.space_error("allocate blocks for", current.segment().path(), e, bytes))?;
    log.segments.record_active_bytes(current.allocated());
    Ok(())
}

/// Estimates when the first record was appended to a segment that existed before the log was opened. The result is
/// never in the future.
fn first_time(log: &Log, current: &SegmentWriter) -> Option<Timestamp> {
    let segment = current.segment();
    if current.position() == FIRST_FRAME {
        return None;
    }
    // Not through a map, which would stay resident although the partition may never be used.
    let read = segment.descriptor().and_then(|open| FrameScanner::new(&*open.file, segment.header()).span(FIRST_FRAME));
    let first = read.ok().and_then(Result::ok).flatten();
    let timestamp = first.map(|(span, _)| span.max_timestamp).filter(|timestamp| timestamp.0 >= 0);
    let recorded = log.segments.append_times().first(segment.base_offset());
    timestamp.into_iter().chain(recorded).chain([log.spec.clock.now()]).min()
}

impl Log {
    /// Returns the byte position up to which a segment is allocated if the range `needed` must be, and everything up to
    /// `wanted` is welcome. The excess is small in relation to the remaining space. Otherwise one log could take the
    /// space that others need, or be rejected although its batch fits.
    fn affordable(&self, needed: Range<u64>, wanted: u64) -> u64 {
        let least = wanted.min(needed.end.next_multiple_of(PAGE));
        if least == wanted {
            return wanted;
        }
        let mut step = self.space_left() / STEP_SHARE;
        // Near the end of the budget, a large step would also cause records to be deleted.
        if !self.spec.budget.is_below_mark(wanted - needed.start) {
            step = step.min(SMALL_STEP_BYTES);
        }
        (needed.start.saturating_add(step) / PAGE * PAGE).clamp(least, wanted)
    }

    /// Reserves `needed` bytes, or fails if that would violate the minimum free space or the broker's disk budget. The
    /// caller must hold the reservation until the bytes are allocated.
    pub(crate) fn check_space(&self, needed: u64) -> Result<Reservation<'_>> {
        self.check_min_free(needed)?;
        self.spec.budget.take(needed, self.overdraft()).map_err(|exceeded| self.budget_error(needed, exceeded))
    }

    /// Checks that `needed` bytes fit within the space limits, and frees space if they do not. Reserves nothing.
    ///
    /// # Errors
    /// [`Error::StorageFull`] or [`Error::Io`].
    pub(crate) fn admit(&self, needed: u64) -> Result<()> {
        let check = || {
            self.check_min_free(needed)?;
            self.spec.budget.admit(needed).map_err(|exceeded| self.budget_error(needed, exceeded))
        };
        check().or_else(|error| self.spec.budget.retry_with_space(error, check))
    }

    fn check_min_free(&self, needed: u64) -> Result<()> {
        let LogSpec { fs, dir, min_free, budget, .. } = &self.spec;
        if *min_free > 0 {
            let free = fs.free_space(dir).map_err(|e| io_error(self, "query the free space of", dir, e))?;
            if free < min_free.saturating_add(needed) {
                budget.record_rejected(needed);
                let path = dir.clone();
                let min_free = *min_free;
                return Err(Error::StorageFull { path, free, needed, min_free, budget: None });
            }
        }
        Ok(())
    }

    fn budget_error(&self, needed: u64, BudgetExceeded { limit, left }: BudgetExceeded) -> Error {
        let path = self.spec.dir.clone();
        let min_free = self.spec.min_free;
        Error::StorageFull { path, free: left, needed, min_free, budget: Some(limit) }
    }

    /// Returns the number of bytes by which this log may exceed the disk budget. Some writes must succeed on an
    /// exhausted budget, because no space can be freed without them.
    fn overdraft(&self) -> u64 {
        if self.partition().topic.is_internal() {
            // Offset commits and queue acks must succeed, because they free consumed records. Internal topics limit
            // their own size.
            u64::MAX
        // Relaxed: see `reserve_beyond_budget`.
        } else if self.is_overdrawing.load(Ordering::Relaxed) {
            // An atomic batch is committed, and holds its partitions against deletion until all its outputs are stored.
            // Its size was checked before the commit.
            u64::MAX
        } else if self.is_replica() && self.settings().config().retention.until_consumed {
            // The batch is committed, and the deletion that would make room can only be applied after it. Producers are
            // rejected earlier, by `Topic::check_budget`.
            self.spec.budget.limit().unwrap_or(0)
        } else {
            0
        }
    }

    /// Returns the disk space of the active segment.
    pub(crate) fn active_bytes(&self) -> u64 {
        let whole = self.segments.base_of(self.end()).and_then(|base| self.dense_bytes(base));
        whole.unwrap_or_else(|| self.segments.active_bytes())
    }

    /// Measures the segment at `base` if files are not sparse, where it takes more space than the writer has allocated.
    pub(super) fn dense_bytes(&self, base: Offset) -> Option<u64> {
        let LogSpec { fs, dir, .. } = &self.spec;
        if fs.has_sparse_files(dir) { None } else { fs.allocated(&FileName::Segment(base).path(dir)).ok() }
    }

    /// Returns whether the disk budget is nearly used up, or the last allocation that failed for lack of disk space
    /// would fail again.
    pub(crate) fn is_short_of_space(&self) -> bool {
        let LogSpec { fs, dir, min_free, budget, .. } = &self.spec;
        let refused = budget.last_rejected();
        !budget.is_below_mark(0)
            || budget.limit().is_some_and(|limit| budget.used().saturating_add(refused) > limit)
            || refused > 0 && fs.free_space(dir).is_ok_and(|free| free < min_free.saturating_add(refused))
    }

    /// Converts an I/O error into [`Error::StorageFull`] if the disk is full, and into [`Error::Io`] otherwise. `what`
    /// names the failed operation, and `needed` is the number of bytes that it required.
    pub(crate) fn space_error(&self, what: &'static str, path: &Path, error: io::Error, needed: u64) -> Error {
        if !is_full(&error) {
            return io_error(self, what, path, error);
        }
        let LogSpec { fs, dir, min_free, budget, .. } = &self.spec;
        budget.record_rejected(needed);
        let free = fs.known_free_space(dir).unwrap_or(0);
        Error::StorageFull { path: path.to_path_buf(), free, needed, min_free: *min_free, budget: None }
    }
}
