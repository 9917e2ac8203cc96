//! Appends frames to the active segment.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::batch::HEADER_LEN;
use crate::batch::single::RecordBody;
use crate::common::types::{Offset, Timestamp};
use crate::platform::fs::File;
use crate::platform::fs::cache::{Descriptor, FileCache};
use crate::platform::fs::lease::Permit;
use crate::platform::sync::Ordering;
use crate::storage::file_name::FileName;
use crate::storage::frame::{self, FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::guarded_store::{check_signal_mask, has_handler};
use crate::storage::index::Index;
use crate::storage::open_frame::OpenFrame;
use crate::storage::segment::appended::Appended;
use crate::storage::segment::file::SegmentFile;
use crate::storage::segment::header::Header;
use crate::storage::segment::preallocated::{PreallocatedSegment, parent};
use crate::storage::segment::{FIRST_FRAME, PAGE, Span, index_frame};

/// The largest step in which a segment's disk allocation grows, in bytes.
const STEP_MAX: u64 = 8 << 20;
/// The step in which a stream is written back. An fsync of any other file waits for about this many bytes.
const WRITE_BACK_BYTES: u64 = 1 << 20;
/// The number of bytes that are appended without a memory map after the attempt to create one has failed.
const UNMAPPED_BYTES: u64 = 1 << 20;

/// How far ahead of an append through the map its memory is loaded into the processor's cache, in bytes.
const PREFETCH_AHEAD: u64 = 2 << 10;

/// The frames in a row that other threads close, from which a reader counts as following closely. An fsync closes only one.
const TAKEN_FRAMES_MAX: u8 = 2;
/// The single records that then get frames of their own, which that reader needs no lock for.
const FRAMED_RECORDS: u32 = 4096;

/// The batch size from which `pwrite` is used instead of the memory map. From this size on, `pwrite` is faster than
/// faulting in new pages.
pub(crate) const WRITE_FROM: usize = 4 << 10;
/// The largest batch that is copied together with its frame head and written in one call. Larger batches take two
/// calls.
const WRITE_WHOLE: usize = 64 << 10;

thread_local! {
    /// Buffer for writing a frame head and its batch in one call. It belongs to the thread, because a broker has far
    /// fewer threads than partitions.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Exclusive write access to the active segment.
#[derive(Debug)]
pub(crate) struct SegmentWriter {
    segment: Arc<SegmentFile>,
    /// The file's [`guarded_write_unit`](File::guarded_write_unit), or `None` if all writes must use `write_at` instead
    /// of the memory map.
    store_unit: Option<u64>,
    /// Whether a store through the map survives a full disk, because the blocks are reserved or SIGBUS is caught.
    survives_full_disk: bool,
    /// The tick of the clock at which the handler for SIGBUS was last checked.
    handler_checked_at: Option<Timestamp>,
    /// A forked child and a fenced broker must not write through the memory map.
    permit: Permit,
    /// The end of the bytes that a failed write may have left after the last frame.
    residue_end: Option<u64>,
    position: u64,
    /// Whether this writer has left its last frame open. Another thread may have closed it since.
    is_growing: bool,
    /// The frames in a row that other threads have closed.
    taken_frames: u8,
    /// The single records that still get frames of their own, because a reader is following closely.
    framed: u32,
    /// The number of bytes at the start of the segment file that have allocated disk blocks.
    allocated: u64,
    /// The byte position up to which prefaulting has been requested, or zeros have been written.
    prepared: u64,
    /// The byte position before which no new attempt is made to map the segment.
    unmapped_until: u64,
    /// The byte position up to which the write-back has been requested.
    written_back: u64,
    /// Whether recovery could not clear the stale bytes after the last frame, so that the segment accepts no more
    /// batches; see [`Tail::is_frozen`].
    is_frozen: bool,
}

/// The last segment of a recovered log and the end of its valid frames, where appends resume.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) header: Header,
    pub(crate) file: Arc<dyn File>,
    pub(crate) position: u64,
    pub(crate) end_offset: Offset,
    /// Whether recovery could not clear the stale bytes after `position`, the end of the valid frames. If so, the next
    /// append seals the segment and starts a new one.
    pub(crate) is_frozen: bool,
    /// Whether recovery has already found only zeros after `position`.
    pub(crate) is_clear: bool,
}

impl SegmentWriter {
    /// Turns a preallocated file into the segment that starts at `header.base_offset`. This does not fsync: the fsync
    /// of the first batch covers the file and its directory.
    ///
    /// The header must already have been written to `file`, which is the [open](PreallocatedSegment::open) preallocated
    /// file. If the rename fails, the preallocated file is returned with the error.
    pub(crate) fn create(
        cache: FileCache,
        spare: PreallocatedSegment,
        file: Arc<dyn File>,
        header: Header,
    ) -> Result<Self, (PreallocatedSegment, io::Error)> {
        let dir = parent(&spare.path);
        if let Err(error) = cache.fs().rename(&spare.path, &FileName::Segment(header.base_offset).path(dir)) {
            return Err((spare, error));
        }
        let segment = SegmentFile::sealed(header, dir, header.bytes, header.base_offset, Some(Index::default()));
        Ok(Self::new(cache, segment.active(FIRST_FRAME, 0), file, FIRST_FRAME, spare.allocated))
    }

    /// Resumes appending to the last segment of an existing log.
    pub(crate) fn resume(cache: FileCache, dir: &Path, tail: Tail) -> Self {
        let Tail { header, file, position, end_offset, is_frozen, .. } = tail;
        let index = (position == FIRST_FRAME).then(Index::default);
        let segment = SegmentFile::sealed(header, dir, header.bytes, end_offset, index).active(position, position);
        // Blocks after the tail may or may not be allocated. `reserve` allocates them again, which is cheap if they
        // are.
        Self { is_frozen, ..Self::new(cache, segment, file, position, position) }
    }

    fn new(cache: FileCache, segment: SegmentFile, file: Arc<dyn File>, position: u64, allocated: u64) -> Self {
        let has_unified_cache = cache.fs().has_unified_cache();
        let unit = if seeded_bug!("stores_without_reservation") { Some(1) } else { file.guarded_write_unit() };
        let segment = Arc::new(segment.writable(cache, file));
        segment.grow_to(allocated);
        Self {
            store_unit: unit.filter(|_| has_unified_cache),
            survives_full_disk: segment.reserves_blocks(),
            handler_checked_at: None,
            permit: Permit::of(segment.path()),
            segment,
            residue_end: None,
            position,
            is_growing: false,
            taken_frames: 0,
            framed: 0,
            allocated,
            prepared: 0,
            unmapped_until: 0,
            written_back: position / WRITE_BACK_BYTES * WRITE_BACK_BYTES,
            is_frozen: false,
        }
    }

    /// Returns the shared state of the segment file.
    pub(crate) fn segment(&self) -> &Arc<SegmentFile> {
        &self.segment
    }

    /// Returns the byte position at which the next frame starts.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the number of bytes at the start of the segment file that have allocated disk blocks.
    pub(crate) fn allocated(&self) -> u64 {
        self.allocated
    }

    /// Finds out, once for each `tick` of the clock, whether a store that faults would reach our handler for SIGBUS. The
    /// application may replace the handler at any time, and must then not die of a full disk.
    pub(crate) fn check_guard(&mut self, tick: Timestamp) {
        check_signal_mask(Some(tick.0));
        let needs_handler = self.store_unit.is_some() && !self.segment.reserves_blocks();
        if needs_handler && self.handler_checked_at.replace(tick) != Some(tick) {
            self.survives_full_disk = has_handler();
        }
    }

    /// Returns whether a background thread should [prefault](SegmentFile::make_ready) the next `ahead` bytes of the
    /// segment after a batch of `len` bytes, and if so, records that request. Returns `true` about once every `ahead` / 2
    /// bytes.
    #[inline]
    pub(crate) fn wants_pages(&mut self, len: usize, ahead: u64) -> bool {
        // A large batch is written with `pwrite`, which allocates its own pages. Zeroing them in advance on another
        // thread took up to a third of the total CPU time, which network clients need.
        if self.is_prepared(ahead) || len >= WRITE_FROM || !self.can_store(self.position) {
            return false;
        }
        self.prepared = (self.position + ahead).min(self.allocated);
        // Relaxed: a hint.
        self.segment.wanted.store(self.prepared, Ordering::Relaxed);
        true
    }

    /// Returns the range whose write-back should start after a batch of `len` bytes, if there is one.
    #[inline]
    pub(crate) fn take_finished(&mut self, len: usize) -> Option<Range<u64>> {
        // The next store into an unfinished folio would have all of it written again.
        let step = WRITE_BACK_BYTES.max(if len < WRITE_FROM { self.store_unit() } else { 0 });
        let end = self.segment.written() & !(step - 1);
        (end > self.written_back).then(|| std::mem::replace(&mut self.written_back, end)..end)
    }

    /// Writes zeros to the next `ahead` bytes of the segment, about once every `ahead` / 2 bytes. The fsync of a block
    /// that was never written has to update the file system's metadata too, which doubles the time of a small fsync.
    /// Errors are ignored, because the appends will report them.
    pub(crate) fn write_zeros(&mut self, ahead: u64) {
        // A copy-on-write file system would not reuse the blocks.
        if self.is_prepared(ahead) || self.store_unit.is_none() || !self.segment.reserves_blocks() {
            return;
        }
        let start = self.prepared.max(self.position).next_multiple_of(PAGE);
        self.prepared = self.prepared.max((self.position + ahead).min(self.allocated));
        let Ok(Descriptor { file, .. }) = self.segment.descriptor() else { return };
        // One page at a time. A large write or a fault in the map creates a large folio, and each later small write
        // would dirty all of it.
        let _ = (start / PAGE..self.prepared.div_ceil(PAGE))
            .map(|page| page * PAGE..self.allocated.min((page + 1) * PAGE))
            .try_for_each(|page| file.write_at(&[0; PAGE as usize][..(page.end - page.start) as usize], page.start));
    }

    #[inline]
    fn is_prepared(&self, ahead: u64) -> bool {
        ahead == 0 || self.position + ahead / 2 < self.prepared || self.prepared == self.allocated
    }

    /// Returns the allocation from which small batches can be stored through the map, or 0 if that does not depend on it.
    pub(crate) fn store_unit(&self) -> u64 {
        self.store_unit.unwrap_or(0)
    }

    /// Returns whether a batch of `len` bytes fits into the segment. Always `false` if recovery could not clear the
    /// segment's torn tail.
    #[inline]
    pub(crate) fn has_room(&self, len: usize) -> bool {
        let end = frame::end_of(self.position, len as u64);
        end <= self.segment.header.bytes && !self.is_frozen
    }

    /// Returns the byte range that must be [reserved](Self::reserve) before a batch of `len` bytes and a following pad
    /// frame can be written, or `None` if enough is allocated.
    #[inline]
    pub(crate) fn range_to_reserve(&self, len: usize) -> Option<Range<u64>> {
        let needed = (frame::end_of(self.position, len as u64) + HEAD_LEN).min(self.segment.header.bytes);
        (needed > self.allocated).then_some(self.allocated..needed)
    }

    /// Allocates disk blocks for a byte range of the segment file.
    pub(crate) fn reserve(&mut self, range: Range<u64>) -> io::Result<()> {
        let end = range.end;
        self.segment.descriptor()?.file.preallocate(range)?;
        self.allocated = self.allocated.max(end);
        self.stop_growing();
        self.segment.grow_to(self.allocated);
        Ok(())
    }

    /// Appends a batch whose offsets are already assigned. The caller must have checked that the batch fits and
    /// reserved its blocks.
    ///
    /// Small streaming batches are stored through the map. A batch that is about to be fsynced uses `write_at`, because
    /// an fsync write-protects mapped pages and the next store would cause a page fault. With `keeps_copy`,
    /// the frame also stays in memory for [`SegmentFile::read_recent`].
    #[inline]
    pub(crate) fn append(&mut self, batch: &[u8], span: Span, pace: WritePattern, keeps_copy: bool) -> io::Result<()> {
        let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
        let len = u32::try_from(batch.len()).expect("a batch fits into its segment, which is smaller than 4 GiB");
        let head = Head::new(place, Kind::Batch, len, batch);
        let end = head.end(self.position);
        assert!(end <= self.allocated, "the frame ends at byte {end}, but only {} are allocated", self.allocated);
        let is_to_store = pace == WritePattern::Stream && batch.len() < WRITE_FROM && self.can_store(end);
        let is_stored = is_to_store && self.store(place, head, batch, span)
            || self.map_if_needed() && is_to_store && self.store(place, head, batch, span);
        if !is_stored {
            self.segment.close_frame();
            write_frame(&*self.segment.descriptor()?.file, place, head, batch)?;
            self.publish(&mut self.segment.appended.write(), end, span);
        }
        if keeps_copy {
            self.segment.recent.lock().push(self.position, end, head.encode(place), batch);
        }
        self.is_growing = false;
        self.position = end;
        Ok(())
    }

    /// Appends a batch like [`append`](Self::append) if it can be stored through the map, and returns whether it has. Its
    /// frame must end by the [`store_end`](Self::store_end). Some thread must have called [`check_guard`](Self::check_guard)
    /// and [`is_permitted`](Self::is_permitted) during this `tick`.
    #[inline(always)]
    pub(crate) fn try_store(&mut self, batch: &[u8], span: Span, tick: Timestamp) -> bool {
        if !(HEADER_LEN..WRITE_FROM).contains(&batch.len()) || self.permit.is_inherited() {
            return false;
        }
        check_signal_mask(Some(tick.0));
        let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
        let head = Head::new(place, Kind::Batch, batch.len() as u32, batch);
        let is_stored = self.store(place, head, batch, span);
        if is_stored {
            self.position = head.end(place.position);
            self.is_growing = false;
        }
        is_stored
    }

    /// Returns whether this writer has left its last frame open.
    #[inline(always)]
    pub(crate) fn is_growing(&self) -> bool {
        self.is_growing
    }

    /// Makes the next single record open another frame.
    pub(crate) fn stop_growing(&mut self) {
        self.is_growing = false;
    }

    /// Adds a record to the open frame, under the conditions of [`try_store`](Self::try_store), and returns whether it has.
    #[inline(always)]
    pub(crate) fn try_grow(&mut self, body: RecordBody<'_>, timestamp: Timestamp, tick: Timestamp) -> bool {
        if !self.is_growing() || self.permit.is_inherited() {
            return false;
        }
        check_signal_mask(Some(tick.0));
        let mut appended = self.segment.appended.write();
        let Appended { map: Some((_, map)), open: Some(open), .. } = &mut *appended else { return false };
        if !open.push(map, body, timestamp) {
            return false;
        }
        self.segment.set_end_offset(open.batch.end_offset());
        self.position = open.end();
        true
    }

    /// Adds the record of `single` to the open frame, or opens one that may grow to `len_max` bytes, under the conditions of
    /// [`try_store`](Self::try_store). Returns whether it has, which spoils `single`. That batch must have no producer ID.
    #[inline(always)]
    pub(crate) fn try_share(&mut self, single: &mut [u8], span: Span, tick: Timestamp, len_max: usize) -> bool {
        if self.framed > 0 || single.len() >= WRITE_FROM || !self.segment.header.allows_open_frames {
            self.framed = self.framed.saturating_sub(1);
            return false;
        }
        self.share(single, span, tick, len_max)
    }

    #[inline(never)]
    fn share(&mut self, single: &mut [u8], span: Span, tick: Timestamp, len_max: usize) -> bool {
        if self.try_grow(RecordBody::of_single(single), span.max_timestamp, tick) {
            return true;
        }
        check_signal_mask(Some(tick.0));
        let mut appended = self.segment.appended.write();
        if std::mem::take(&mut self.is_growing) {
            self.taken_frames = if appended.open.is_none() { TAKEN_FRAMES_MAX.min(self.taken_frames + 1) } else { 0 };
            if self.taken_frames == TAKEN_FRAMES_MAX {
                self.framed = FRAMED_RECORDS;
                return false;
            }
        }
        if self.permit.is_inherited() {
            return false;
        }
        self.segment.end_open_frame(&mut appended, true);
        let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
        let Some(open) = appended.map.as_mut().and_then(|(_, map)| OpenFrame::open(map, place, single, len_max)) else {
            return false;
        };
        self.position = appended.open.insert(open).end();
        self.is_growing = true;
        // Relaxed: published by the Release store of the end offset.
        self.segment.has_grown.store(true, Ordering::Relaxed);
        self.segment.usage.mark();
        self.segment.set_end_offset(span.end_offset);
        true
    }

    /// Writes the records of `batch` to where they belong if its frame starts at `position`, beyond the end of the segment.
    /// Readers and recovery ignore them, because the frame has no head. The blocks must be reserved.
    #[cfg(feature = "broker")]
    pub(crate) fn write_body(&mut self, position: u64, batch: &[u8]) -> io::Result<()> {
        let start = position + HEAD_LEN + HEADER_LEN as u64;
        let end = position + HEAD_LEN + batch.len() as u64;
        let file = self.segment.descriptor()?.file;
        // The first and the last page are written again with a head. Each gets a write of its own, because a large write
        // creates a large folio, and the head would dirty all of it.
        let first = start.next_multiple_of(PAGE).min(end);
        let bounds = [start, first, (end / PAGE * PAGE).max(first), end];
        let part =
            |from: u64, to: u64| &batch[(from - position - HEAD_LEN) as usize..(to - position - HEAD_LEN) as usize];
        bounds.windows(2).filter(|it| it[0] < it[1]).try_for_each(|it| file.write_at(part(it[0], it[1]), it[0]))
    }

    /// Appends a batch like [`append`](Self::append), whose records [`write_body`](Self::write_body) has written already.
    pub(crate) fn append_head(&mut self, batch: &[u8], span: Span) -> io::Result<()> {
        let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
        let head = Head::new(place, Kind::Batch, batch.len() as u32, batch);
        self.segment.close_frame();
        self.map_if_needed();
        let file = self.segment.descriptor()?.file;
        file.write_at(&batch[..HEADER_LEN], place.position + HEAD_LEN)?;
        file.write_at(&head.encode(place), place.position)?;
        let end = head.end(self.position);
        self.publish(&mut self.segment.appended.write(), end, span);
        self.position = end;
        Ok(())
    }

    /// Marks the bytes up to `end` as stale, so that they are zeroed before the next append.
    pub(crate) fn abandon_until(&mut self, end: u64) {
        self.residue_end = self.residue_end.max(Some(end).filter(|end| *end > self.position));
    }

    /// Stores a frame through the map and publishes it. Returns `false` if the segment has no writable map, or if the
    /// kernel cannot provide a page. A `write_at` then finds out why.
    #[inline(always)]
    fn store(&self, place: FrameLocation, head: Head, batch: &[u8], span: Span) -> bool {
        let mut appended = self.segment.appended.write();
        self.segment.end_open_frame(&mut appended, true);
        let Some((_, map)) = &mut appended.map else { return false };
        // Releasing a lock waits for all earlier stores, so a cache miss in the map would stall the append.
        map.prefetch(place.position + PREFETCH_AHEAD);
        if !map.store_frame(place.position, head.encode(place), batch) {
            return false;
        }
        self.publish(&mut appended, head.end(place.position), span);
        true
    }

    /// Makes the frame from the writer's position to byte `end` readable.
    #[inline(always)]
    fn publish(&self, appended: &mut Appended, end: u64, span: Span) {
        appended.add(index_frame(self.position, end, span));
        self.segment.usage.mark();
        self.segment.set_end(span.end_offset, end);
    }

    /// Maps the segment unless it is mapped, and returns whether it is now. A map lets an fsync do without a descriptor,
    /// and readers will need one. Appends go on without it if the process has no address space left.
    fn map_if_needed(&mut self) -> bool {
        if self.segment.appended.read().map.is_some() {
            return true;
        }
        if self.position < self.unmapped_until {
            return false;
        }
        self.segment.map().inspect_err(|_| self.unmapped_until = self.position + UNMAPPED_BYTES).is_ok()
    }

    /// Returns whether bytes up to `end` can be written through the memory map without the risk of dying of a full disk.
    /// Returns `false` in a forked child or a fenced broker, which then uses `write_at` and gets an error from the file.
    #[inline]
    fn can_store(&self, end: u64) -> bool {
        end <= self.store_end() && self.is_permitted()
    }

    /// Returns whether this process may still write the segment. The answer holds for one tick of the system clock (LEASE-1).
    #[inline(never)]
    pub(crate) fn is_permitted(&self) -> bool {
        self.permit.check().is_ok()
    }

    /// Returns the byte position up to which frames can be stored through the map without a further allocation.
    #[inline]
    pub(crate) fn store_end(&self) -> u64 {
        match self.store_unit.filter(|_| self.survives_full_disk) {
            None => 0,
            Some(_) if self.allocated == self.segment.header.bytes => self.allocated,
            // The head of a pad frame must fit after them.
            Some(unit) => (self.allocated & !(unit - 1)).min(self.allocated - HEAD_LEN),
        }
    }

    /// Rolls back an append of `len` bytes, or a seal, that ran out of space partway through.
    pub(crate) fn undo_write(&mut self, len: usize) {
        self.residue_end = Some(frame::end_of(self.position, len as u64));
        // If zeroing fails too, the next append retries it.
        let _ = self.clear_residue();
    }

    /// Zeroes the bytes left by a failed write. This must succeed before anything else is appended.
    #[inline]
    pub(crate) fn clear_residue(&mut self) -> io::Result<()> {
        if let Some(end) = self.residue_end {
            self.segment.descriptor()?.file.zero(self.position..end)?;
            self.residue_end = None;
        }
        Ok(())
    }

    /// Seals the segment by covering its unused space with a pad frame. No further appends are possible.
    ///
    /// `on_disk` is the file's size on disk in bytes. If a noticeable part of that is unused, it is given back to the file
    /// system, and the smaller size is returned.
    pub(crate) fn seal(&mut self, on_disk: u64) -> io::Result<u64> {
        self.segment.close_frame();
        let bytes = self.segment.header.bytes;
        let used = (self.position + HEAD_LEN).next_multiple_of(PAGE);
        let mut is_trimmed = false;
        // Relaxed: a hint.
        self.segment.wanted.store(0, Ordering::Relaxed);
        if let Some(rest) = (bytes - self.position).checked_sub(HEAD_LEN) {
            let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
            let len = u32::try_from(rest).expect("a segment is at most 1 GiB");
            let file = self.segment.descriptor()?.file;
            file.write_at(&Head::new(place, Kind::Pad, len, &[]).encode(place), place.position)?;
            // The stale bytes of a frozen segment may be the only copy of valid batches.
            is_trimmed = on_disk > used + used / 8 && !self.is_frozen && file.zero(used..on_disk.min(bytes)).is_ok();
        }
        self.segment.mark_sealed();
        self.position = bytes;
        Ok(if is_trimmed { used } else { on_disk })
    }
}

/// Returns the byte position up to which a segment is allocated once it needs blocks up to byte `needed`. The allocation
/// doubles, so a small log uses little disk space and a busy one rarely allocates. It ends at a multiple of its step,
/// because stores through the map need whole [units](File::guarded_write_unit).
pub(crate) fn allocation_end(needed: u64) -> u64 {
    needed.next_power_of_two().min(needed.next_multiple_of(STEP_MAX))
}

fn write_frame(file: &dyn File, place: FrameLocation, head: Head, batch: &[u8]) -> io::Result<()> {
    if batch.len() > WRITE_WHOLE {
        file.write_at(batch, place.position + HEAD_LEN)?;
        return file.write_at(&head.encode(place), place.position);
    }
    // The buffer is gone if a producer is dropped while its thread exits.
    let mut frame = SCRATCH.try_with(Cell::take).unwrap_or_default();
    frame.clear();
    frame.extend_from_slice(&head.encode(place));
    frame.extend_from_slice(batch);
    let written = file.write_at(&frame, place.position);
    let _ = SCRATCH.try_with(|scratch| scratch.set(frame));
    written
}

/// The current pattern of appends, which determines how batches are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WritePattern {
    /// Continuous appends, with many bytes between two fsyncs of the segment.
    Stream,
    /// Appends with few bytes between two fsyncs of the segment.
    Synced,
}
