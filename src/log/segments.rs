//! The ordered list of a log's segments. A segment is mapped on demand and unmapped when its last reader releases it.
//!
//! A long log costs only its list of base offsets, so the time to open a topic does not depend on its backlog. The only
//! mapped segments are those that are being read, and some of those that are being written or not yet fsynced.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::append_times::AppendTimes;
use crate::log::failure::LogFailure;
use crate::log::{Log, LogSpec};
use crate::platform::counter::Counter;
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::storage::file_name::FileName;
use crate::storage::segment::file::SegmentFile;
use crate::storage::segment::header::{HeaderError, VERSION_SUPPORTED};
use crate::storage::segment::preallocated::PreallocatedSegment;
use crate::storage::segment::{FIRST_FRAME, Segment};

/// The time after the last roll at which the preallocated segment files are deleted, because the log is no longer busy.
const PREALLOCATED_KEPT: Duration = Duration::from_secs(30);
/// A preallocated segment file takes at most one in this many of the bytes that the broker may still use.
const PREALLOCATED_SHARE: u64 = 16;

/// The segments of one log.
#[derive(Debug)]
pub(crate) struct Segments {
    log_start: AtomicU64,
    /// The lock that serializes the removal and replacement of segments. It may be held during I/O. Readers and the
    /// appender never take it.
    edit_lock: Mutex<()>,
    deleted_segments: Counter,
    deleted_bytes: Counter,
    /// How far the oldest segment's largest timestamp was in the future at the last retention check, in milliseconds;
    /// see [`PartitionMetrics::oldest_ahead_ms`](crate::PartitionMetrics::oldest_ahead_ms).
    ahead_ms: AtomicU64,
    /// The segments in offset order. This lock protects only the list; each element has its own lock, under which its
    /// file is opened.
    slots: RwLock<Vec<Arc<Slot>>>,
    preallocated: Mutex<PreallocatedPool>,
    append_times: AppendTimes,
    rewrites: AtomicU64,
    /// The base offsets of the segments that have left the list, but whose files could not be deleted. No other lock is taken while this one is held.
    unremoved: Mutex<Vec<Offset>>,
}

#[derive(Debug)]
struct Slot {
    base: Offset,
    /// The segment file's size on disk in bytes, or 0 until it has been measured.
    bytes: AtomicU64,
    /// The lock protects only this field, and is held while the segment is mapped.
    source: Mutex<Source>,
    /// The size in bytes of a sealed segment's batches and their framing, cached once retention has measured it.
    stored_bytes: OnceLock<u64>,
    stored_records: OnceLock<u64>,
}

/// The place from which readers get a segment's map.
#[derive(Debug)]
enum Source {
    /// A file that is being written or is not fsynced yet. It manages its own maps.
    Writable(Weak<SegmentFile>),
    /// The map of a durable file, if it is in use.
    Durable(Weak<Segment>),
}

/// An entry of the segment list. The segment's file need not be open.
#[derive(Clone, Debug)]
pub(crate) struct SegmentEntry {
    pub(crate) base: Offset,
    /// The base offset of the next segment, or [`Offset::MAX`] for the last segment.
    pub(crate) end: Offset,
    slot: Arc<Slot>,
}

/// The number of segments and bytes that a deletion freed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Freed {
    pub(crate) segments: u64,
    pub(crate) bytes: u64,
}

impl Slot {
    fn new(base: Offset, bytes: u64, source: Source) -> Arc<Self> {
        Arc::new(Self {
            base,
            bytes: AtomicU64::new(bytes),
            source: Mutex::new(source),
            stored_bytes: OnceLock::new(),
            stored_records: OnceLock::new(),
        })
    }

    /// Returns the segment's file if it is being written or is not fsynced yet.
    fn writable(&self) -> Option<Arc<SegmentFile>> {
        if let Source::Writable(file) = &*self.source.lock() { file.upgrade() } else { None }
    }

    /// Closes the segment's file, whose path is about to vanish or to name another file.
    fn close(&self) {
        if let Some(file) = self.writable() {
            file.close();
        }
    }
}

impl Drop for Segments {
    fn drop(&mut self) {
        self.close_files();
    }
}

/// The unit in which a retention limit is measured.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    Bytes,
    Records,
}

impl SegmentEntry {
    /// Returns how many bytes or records the segment stores, depending on `unit`. `measure` computes the value; if it
    /// fails, the result is 0. A sealed segment is measured only once.
    pub(crate) fn stored(&self, unit: Unit, measure: impl FnOnce() -> Option<u64>) -> u64 {
        let cache = match unit {
            Unit::Bytes => &self.slot.stored_bytes,
            Unit::Records => &self.slot.stored_records,
        };
        let Some(stored) = cache.get().copied().or_else(measure) else { return 0 };
        if self.end == Offset::MAX { stored } else { *cache.get_or_init(|| stored) }
    }
}

/// The pool of preallocated files that will become segments.
#[derive(Debug, Default)]
struct PreallocatedPool {
    /// The files that are ready for use, oldest first.
    ready: Vec<PreallocatedSegment>,
    /// The sequence numbers of preallocated files that may already exist on disk, possibly incomplete. They are reused
    /// before new numbers.
    left_over: Vec<u64>,
    next_number: u64,
    /// Whether preallocation has stopped because the broker is about to unlock its data directory.
    is_abandoned: bool,
    /// The number of files to keep ready.
    wanted: usize,
    /// The uptime of the log's clock at which the files are deleted.
    expires_at: Duration,
    /// The time of the job that is scheduled to check `expires_at`.
    expiry_job: Option<Deadline>,
}

impl PreallocatedPool {
    /// Returns the sequence number for the name of the next preallocated file. No other caller gets the same number.
    fn number(&mut self) -> u64 {
        self.left_over.pop().unwrap_or_else(|| {
            self.next_number += 1;
            self.next_number - 1
        })
    }

    /// Makes sure that [`Segments::prepare`] runs again later if there are files that it may have to delete.
    fn schedule_expiry(&mut self, log: &Log) {
        let has_files = !(self.ready.is_empty() && self.left_over.is_empty());
        if has_files && log.spec.fs.allows_threads() && self.expiry_job.is_none_or(|due| due.left().is_none()) {
            let due = Deadline::after(PREALLOCATED_KEPT);
            self.expiry_job = log.spec.workers.prepare.submit_at(due, Weak::clone(&log.this)).ok().map(|()| due);
        }
    }
}

impl Segments {
    /// Creates a log's segment list from the base offsets of the segments that recovery found.
    pub(crate) fn new(log_start: Offset, bases: &[Offset]) -> Self {
        let slot = |base: &Offset| Slot::new(*base, 0, Source::Durable(Weak::new()));
        Self {
            log_start: AtomicU64::new(log_start),
            edit_lock: Mutex::new(()),
            deleted_segments: Counter::new(),
            deleted_bytes: Counter::new(),
            ahead_ms: AtomicU64::new(0),
            slots: RwLock::new(bases.iter().map(slot).collect()),
            preallocated: Mutex::default(),
            append_times: AppendTimes::default(),
            rewrites: AtomicU64::new(0),
            unremoved: Mutex::default(),
        }
    }

    /// Returns the recorded append times, which retention uses for segments without usable record timestamps.
    pub(crate) fn append_times(&self) -> &AppendTimes {
        &self.append_times
    }

    /// Returns the log start offset.
    pub(crate) fn log_start(&self) -> Offset {
        // Acquire: pairs with the Release in `unlink_before`.
        self.log_start.load(Ordering::Acquire)
    }

    /// Returns the base offsets of all segments, in order.
    pub(crate) fn bases(&self) -> Vec<Offset> {
        self.slots.read().iter().map(|slot| slot.base).collect()
    }

    /// Returns all segments in order, each with its end offset. The last segment's end is [`Offset::MAX`].
    pub(crate) fn entries(&self) -> Vec<SegmentEntry> {
        let slots = self.slots.read();
        let ends = slots.iter().skip(1).map(|next| next.base).chain([Offset::MAX]);
        slots
            .iter()
            .zip(ends)
            .map(|(slot, end)| SegmentEntry { base: slot.base, end, slot: Arc::clone(slot) })
            .collect()
    }

    /// Adds a new last segment, which currently uses `bytes` on disk. If an empty segment has the same base offset, the
    /// new one replaces it.
    pub(crate) fn push(&self, segment: &Arc<SegmentFile>, bytes: u64) {
        let mut slots = self.slots.write();
        let base = segment.base_offset();
        let replaced = slots.pop_if(|last| last.base == base);
        assert!(slots.last().is_none_or(|last| last.base < base), "segment {base} does not follow the last segment");
        slots.push(Slot::new(base, bytes, Source::Writable(Arc::downgrade(segment))));
        drop(slots);
        replaced.iter().for_each(|slot| slot.close());
    }

    /// Makes readers get their maps from `segment`, the file of a listed segment that has been opened for writing.
    pub(crate) fn keep(&self, segment: &Arc<SegmentFile>) {
        if let Some((slot, _)) = self.find(segment.base_offset()) {
            *slot.source.lock() = Source::Writable(Arc::downgrade(segment));
        }
    }

    /// Opens the segment whose offset range covers `offset`.
    pub(crate) fn open(&self, log: &Log, offset: Offset) -> Result<Arc<Segment>> {
        self.open_as(log, offset, true)
    }

    /// Opens the segment whose offset range covers `offset`, without assuming that it has been fsynced.
    pub(crate) fn open_unsynced(&self, log: &Log, offset: Offset) -> Result<Arc<Segment>> {
        self.open_as(log, offset, false)
    }

    fn open_as(&self, log: &Log, offset: Offset, is_durable: bool) -> Result<Arc<Segment>> {
        let Some((slot, end)) = self.find(offset) else {
            // The offset is in the log but precedes every existing segment.
            let next = self.slots.read().first().map_or_else(|| log.end(), |first| first.base);
            return Err(self.damaged(log, offset, next, "the file is missing"));
        };
        let spec = &log.spec;
        let path = || FileName::Segment(slot.base).path(&spec.dir);
        let mut source = slot.source.lock();
        match &*source {
            Source::Durable(segment) if let Some(segment) = segment.upgrade() => return Ok(segment),
            Source::Writable(file) if let Some(file) = file.upgrade() => match file.map() {
                Err(_) if file.is_closed() => {}
                mapped => return mapped.map_err(|e| Error::io("map", path(), e)),
            },
            _ => {}
        }
        let is_last = end.is_none();
        let end = end.unwrap_or_else(|| log.end());
        let opened = Segment::open_sealed(log.file_cache(), &spec.dir, slot.base..end, spec.owner, is_durable);
        // A deleted log's files are missing on purpose, and the path of its last segment may belong to a new log by now.
        if let Some(deleted @ LogFailure::Deleted) = log.failure().filter(|_| is_last || !matches!(opened, Ok(Ok(_)))) {
            return Err(deleted.error(log.partition()));
        }
        let segment = match opened {
            Ok(Ok(segment)) => segment,
            Ok(Err(HeaderError::Version(found))) => {
                return Err(Error::UnsupportedVersion { path: path(), found, supported: VERSION_SUPPORTED });
            }
            Ok(Err(HeaderError::Damaged(reason))) => return Err(self.damaged(log, slot.base, end, reason)),
            // Compaction replaced the segment after the lookup. The replacement covers the same offsets, so look again.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !self.has(&slot) => {
                drop(source);
                return self.open_as(log, offset, is_durable);
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(self.damaged(log, slot.base, end, "the file is missing"));
            }
            Err(error) => return Err(Error::io("open", path(), error)),
        };
        *source = match is_durable {
            true => Source::Durable(Arc::downgrade(&segment)),
            false => Source::Writable(Arc::downgrade(segment.file())),
        };
        Ok(segment)
    }

    fn damaged(&self, log: &Log, from: Offset, to: Offset, reason: &'static str) -> Error {
        log.report_corruption(from);
        let spec = &log.spec;
        let path = FileName::Segment(from).path(&spec.dir);
        Error::Damaged(Arc::new(Corruption { partition: spec.partition.clone(), path, position: 0, from, to, reason }))
    }

    /// Returns the list element of the segment that covers `offset`, and that segment's end offset, which is `None` for
    /// the last segment.
    fn find(&self, offset: Offset) -> Option<(Arc<Slot>, Option<Offset>)> {
        let slots = self.slots.read();
        let behind = slots.partition_point(|slot| slot.base <= offset);
        let slot = slots.get(behind.checked_sub(1)?)?;
        Some((Arc::clone(slot), slots.get(behind).map(|next| next.base)))
    }

    fn has(&self, slot: &Arc<Slot>) -> bool {
        self.slots.read().iter().any(|other| Arc::ptr_eq(other, slot))
    }

    /// Replaces the segments with base offsets `bases` by `segment`. The caller must hold the [list
    /// lock](Self::lock_for_edit) and must have checked that they [still exist](Self::contains_run).
    pub(crate) fn replace(&self, bases: &[Offset], segment: &Arc<Segment>) {
        let mut slots = self.slots.write();
        let first = slots.partition_point(|slot| slot.base < segment.base_offset());
        let slot = Slot::new(segment.base_offset(), segment.size(), Source::Durable(Arc::downgrade(segment)));
        let replaced: Vec<_> = slots.splice(first..first + bases.len(), [slot]).collect();
        // Release: pairs with the Acquire in `rewrites`.
        self.rewrites.fetch_add(1, Ordering::Release);
        drop(slots);
        replaced.iter().for_each(|slot| slot.close());
        let replaced: Vec<_> = replaced.iter().map(|slot| slot.base).collect();
        assert!(replaced == bases, "expected to replace segments {bases:?}, but found {replaced:?}");
    }

    /// Returns how often segments have been [replaced](Self::replace). What was read under a lower count may be outdated.
    pub(crate) fn rewrites(&self) -> u64 {
        // Acquire: pairs with the Release in `replace`.
        self.rewrites.load(Ordering::Acquire)
    }

    /// Returns whether the log has consecutive segments with exactly these base offsets.
    pub(crate) fn contains_run(&self, bases: &[Offset]) -> bool {
        let slots = self.slots.read();
        let first = slots.partition_point(|slot| bases.first().is_some_and(|first| slot.base < *first));
        let there = slots[first..].iter().map(|slot| slot.base);
        there.take(bases.len()).eq(bases.iter().copied())
    }

    /// Returns the base offset of the segment that covers `offset`.
    pub(crate) fn base_of(&self, offset: Offset) -> Option<Offset> {
        self.find(offset).map(|(slot, _)| slot.base)
    }

    /// Records that the active segment now uses `bytes` on disk.
    pub(crate) fn record_active_bytes(&self, bytes: u64) {
        if let Some(last) = self.slots.read().last() {
            // Relaxed: the size is used only for metrics and limits.
            last.bytes.fetch_max(bytes, Ordering::Relaxed);
        }
    }

    /// Returns the active segment's size on disk in bytes.
    pub(crate) fn active_bytes(&self) -> u64 {
        // Relaxed: only the log's writer changes the size of the active segment.
        self.slots.read().last().map_or(0, |last| last.bytes.load(Ordering::Relaxed))
    }

    /// Records that the last segment uses `bytes` on disk now that it is sealed.
    pub(crate) fn record_sealed_bytes(&self, bytes: u64) {
        // Relaxed: the size is used only for metrics and limits.
        if let Some(last) = self.slots.read().last() {
            last.bytes.store(bytes, Ordering::Relaxed);
        }
    }

    /// Returns a segment's size on disk in bytes, or 0 if it cannot be determined.
    pub(crate) fn bytes_of(&self, log: &Log, piece: &SegmentEntry) -> u64 {
        // Relaxed: the size is used only for metrics and limits.
        let known = piece.slot.bytes.load(Ordering::Relaxed);
        if known > 0 {
            return known;
        }
        let path = FileName::Segment(piece.base).path(&log.spec.dir);
        let bytes = log.spec.fs.allocated(&path).unwrap_or(0);
        // Relaxed: concurrent callers store the same value.
        piece.slot.bytes.store(bytes, Ordering::Relaxed);
        bytes
    }

    /// Returns the number of segments and their total size on disk. A segment that has not been measured counts as
    /// `bytes_full`.
    pub(crate) fn size(&self, bytes_full: u64) -> (u64, u64) {
        let slots = self.slots.read();
        // Relaxed: the size is used only for metrics and limits.
        let bytes = |slot: &Arc<Slot>| Some(slot.bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0);
        (slots.len() as u64, slots.iter().map(|slot| bytes(slot).unwrap_or(bytes_full)).sum())
    }

    /// Returns how many segments have been deleted since the log was opened, and how many bytes they used.
    pub(crate) fn deleted(&self) -> (u64, u64) {
        (self.deleted_segments.value(), self.deleted_bytes.value())
    }

    pub(crate) fn note_ahead(&self, ms: u64) {
        // Relaxed: only a metric.
        self.ahead_ms.store(ms, Ordering::Relaxed);
    }

    pub(crate) fn ahead_ms(&self) -> u64 {
        // Relaxed: only a metric.
        self.ahead_ms.load(Ordering::Relaxed)
    }

    /// Takes the lock that keeps other threads from removing or replacing segments. Appending a segment stays possible.
    pub(crate) fn lock_for_edit(&self) -> impl Drop + '_ {
        self.edit_lock.lock()
    }

    /// Returns the segments whose base offset is below `first`.
    pub(crate) fn before(&self, first: Offset) -> Vec<SegmentEntry> {
        self.entries().into_iter().take_while(|piece| piece.base < first).collect()
    }

    /// Sets the log start offset to `start`, removes the segments with a base offset below `first` from the list, and
    /// returns them.
    ///
    /// `start` must already be persisted, and must lie in the segment with base offset `first`. The start offset is
    /// updated before the list, so a reader that cannot find a segment can tell that it was deleted.
    pub(crate) fn unlink_before(&self, start: Offset, first: Offset) -> Vec<SegmentEntry> {
        // Release: pairs with the Acquire in `log_start`.
        self.log_start.store(start, Ordering::Release);
        let removed = self.before(first);
        self.slots.write().drain(..removed.len());
        removed.iter().for_each(|piece| piece.slot.close());
        removed
    }

    /// Deletes the files of segments that were removed from the list, and returns the freed space. A reader that still
    /// uses such a segment keeps its mapping. A file that cannot be deleted now is left for [`retry_removals`](Self::retry_removals).
    pub(crate) fn remove_files(&self, log: &Log, removed: &[SegmentEntry]) -> Freed {
        let mut freed = Freed::default();
        for piece in removed {
            let bytes = log.dense_bytes(piece.base).unwrap_or_else(|| self.bytes_of(log, piece));
            let remove = |name: FileName| log.spec.fs.remove(&name.path(&log.spec.dir));
            let _ = remove(FileName::Index(piece.base));
            match remove(FileName::Segment(piece.base)) {
                Ok(()) => freed = Freed { segments: freed.segments + 1, bytes: freed.bytes + bytes },
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(_) => self.unremoved.lock().push(piece.base),
            }
        }
        if freed.segments > 0 {
            let partition = log.partition();
            let segments = freed.segments;
            let bytes = freed.bytes;
            event!(target: "headwater::log::segments", INFO, "deleted segments", partition = partition, segments = segments, bytes = bytes);
        }
        self.deleted_segments.add(freed.segments);
        self.deleted_bytes.add(freed.bytes);
        // The log start offset may have moved even if no file was deleted.
        log.spec.workers.announce_to_followers();
        freed
    }

    /// Tries again to delete the files for which that has failed.
    ///
    /// # Errors
    /// [`Error::Io`] with the first file that is still there.
    pub(crate) fn retry_removals(&self, log: &Log) -> Result<()> {
        let mut bases = std::mem::take(&mut *self.unremoved.lock());
        let mut first_error = None;
        bases.retain(|base| {
            let path = FileName::Segment(*base).path(&log.spec.dir);
            let error = log.spec.fs.remove(&path).err().filter(|error| error.kind() != std::io::ErrorKind::NotFound);
            error.map(|error| first_error.get_or_insert(Error::io("remove", path, error))).is_some()
        });
        self.unremoved.lock().extend(bases);
        first_error.map_or(Ok(()), Err)
    }

    /// Adopts the preallocated segment files that an earlier run left in the directory, given the sequence numbers in
    /// their names.
    pub(crate) fn take_left_over(&self, log: &Log, numbers: &[u64]) {
        let mut spares = self.preallocated.lock();
        spares.left_over = numbers.to_vec();
        spares.next_number = numbers.iter().max().map_or(0, |last| last + 1);
        spares.expires_at = log.spec.clock.uptime() + PREALLOCATED_KEPT;
        spares.schedule_expiry(log);
    }

    /// Returns a file of `bytes` bytes for the next segment. If no preallocated file fits, creates one and allocates as
    /// many of its bytes as `allocate` returns.
    pub(crate) fn take_preallocated(
        &self,
        log: &Log,
        bytes: u64,
        allocate: impl FnOnce() -> u64,
    ) -> Result<PreallocatedSegment> {
        let (number, of_other_size) = {
            let mut spares = self.preallocated.lock();
            if spares.ready.first().is_some_and(|spare| spare.bytes() == bytes) {
                return Ok(spares.ready.remove(0));
            }
            let usual = log.spec.settings.segment_bytes();
            (spares.number(), spares.ready.extract_if(.., |spare| spare.bytes() != usual).collect::<Vec<_>>())
        };
        // These files were preallocated before the segment size was altered.
        for spare in of_other_size {
            let _ = log.spec.fs.remove(spare.path());
        }
        self.create_preallocated(log, number, bytes, allocate())
    }

    /// Puts an unused preallocated segment file back among the ready ones after a failed segment roll.
    pub(crate) fn return_to_pool(&self, spare: PreallocatedSegment) {
        self.preallocated.lock().ready.insert(0, spare.closed());
    }

    /// Sets the number of segment files to preallocate in the background. The writer calls this after each roll.
    pub(crate) fn want_preallocated(&self, log: &Arc<Log>, count: usize) {
        let mut spares = self.preallocated.lock();
        spares.wanted = count;
        if count > 0 {
            spares.expires_at = log.spec.clock.uptime() + PREALLOCATED_KEPT;
            drop(spares);
            log.prepare_soon();
        }
    }

    /// Preallocates segment files until enough are ready, or deletes them if the log has stopped filling segments. Errors
    /// are ignored, because the appender will hit them too and can report them.
    pub(crate) fn prepare(&self, log: &Log) {
        if log.spec.clock.uptime() >= self.preallocated.lock().expires_at {
            self.delete_preallocated(log);
            return;
        }
        let bytes = log.spec.settings.segment_bytes();
        let is_wanted = |spares: &PreallocatedPool| !spares.is_abandoned && spares.ready.len() < spares.wanted;
        // Preallocation must not cause records to be deleted or rejected.
        let has_room = || log.spec.budget.is_below_mark(bytes) && log.space_left() / PREALLOCATED_SHARE >= bytes;
        while is_wanted(&self.preallocated.lock()) && has_room() {
            let number = self.preallocated.lock().number();
            let Ok(spare) = self.create_preallocated(log, number, bytes, bytes) else { break };
            let spare = spare.closed();
            self.preallocated.lock().ready.push(spare);
        }
        self.preallocated.lock().schedule_expiry(log);
    }

    /// Creates the preallocated segment file with sequence number `number`. On failure, the next attempt reuses the
    /// number and any partial file.
    fn create_preallocated(&self, log: &Log, number: u64, bytes: u64, allocate: u64) -> Result<PreallocatedSegment> {
        let LogSpec { fs, dir, .. } = &log.spec;
        // Without sparse files, the whole segment takes space at once.
        let check_space = || log.check_space(if fs.has_sparse_files(dir) { allocate } else { bytes });
        // The space limits do not apply to an empty segment, because its predecessor can be deleted only once it
        // exists.
        let taken = (allocate > FIRST_FRAME).then(check_space).transpose();
        let made = taken.and_then(|_taken| {
            let made = PreallocatedSegment::make(&log.file_cache(), dir, number, bytes, allocate);
            made.map_err(|e| log.space_error("create", &FileName::Preallocated(number).path(dir), e, allocate))
        });
        if made.is_err() {
            self.preallocated.lock().left_over.push(number);
        }
        made
    }

    /// Stops the preallocation of segment files, and the reopening of those that are not durable.
    pub(crate) fn abandon(&self) {
        self.preallocated.lock().is_abandoned = true;
        self.entries().iter().filter_map(|piece| piece.slot.writable()).for_each(|file| file.stop_reopening());
    }

    /// Closes and unmaps the segment files for good. A deleted file keeps its disk space until then.
    pub(crate) fn close_files(&self) {
        self.entries().iter().for_each(|piece| piece.slot.close());
    }

    /// Returns whether the broker has given up its data directory, so that the log's files must no longer be changed.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.preallocated.lock().is_abandoned
    }

    /// Deletes the preallocated files that are not in use. Returns whether any were deleted.
    pub(crate) fn delete_preallocated(&self, log: &Log) -> bool {
        let (ready, left_over) = {
            let mut spares = self.preallocated.lock();
            if spares.is_abandoned {
                return false;
            }
            (std::mem::take(&mut spares.ready), std::mem::take(&mut spares.left_over))
        };
        let ready = ready.into_iter().map(|spare| spare.path().to_path_buf());
        let paths = ready.chain(left_over.into_iter().map(|number| FileName::Preallocated(number).path(&log.spec.dir)));
        paths.filter(|path| log.spec.fs.remove(path).is_ok()).count() > 0
    }
}
