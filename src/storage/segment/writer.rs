//! Appends frames to the active segment.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::common::types::Offset;
use crate::platform::fs::fork::Process;
use crate::platform::fs::{File, Fs};
use crate::platform::sync::Ordering;
use crate::storage::file_name::FileName;
use crate::storage::frame::{self, FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::index::Index;
use crate::storage::mmap::{Map, MapWriter};
use crate::storage::segment::header::Header;
use crate::storage::segment::preallocated::{PreallocatedSegment, parent};
use crate::storage::segment::{FIRST_FRAME, Segment, Span, index_frame};

/// How far ahead of streaming appends pages are prefaulted, in bytes.
const AHEAD: u64 = 4 << 20;
/// How far ahead blocks are written with zeros when every append is fsynced, in bytes. It is smaller than [`AHEAD`],
/// because a producer's fsync may have to wait for these writes.
const AHEAD_SYNCED: u64 = 1 << 20;

/// The batch size from which `pwrite` is used instead of the memory map. From this size on, `pwrite` is faster than
/// faulting in new pages (see `benches/append.rs`).
const WRITE_FROM: usize = 4 << 10;
/// The largest batch that is copied together with its frame head and written in one call. Larger batches take two
/// calls.
const WRITE_WHOLE: usize = 64 << 10;

/// Exclusive write access to the active segment.
#[derive(Debug)]
pub(crate) struct SegmentWriter {
    segment: Arc<Segment>,
    pub(super) file: Arc<dyn File>,
    pub(super) map: MapWriter,
    /// The file's [`mapped_write_unit`](File::mapped_write_unit), or `None` if all writes must use `write_at` instead
    /// of the memory map.
    store_unit: Option<u64>,
    /// The process that opened the segment. A forked child must not write through the memory map.
    pub(super) owner: Process,
    /// The end of the bytes that a failed write may have left after the last frame.
    residue_end: Option<u64>,
    /// Buffer for writing a frame head and its batch in one call.
    scratch: Vec<u8>,
    pub(super) position: u64,
    /// The number of bytes at the start of the segment file that have allocated disk blocks. A write through the memory
    /// map below this position cannot hit a full disk.
    pub(super) allocated: u64,
    /// The byte position up to which prefaulting has been requested.
    pub(super) wanted: u64,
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
}

impl SegmentWriter {
    /// Turns a preallocated file into the segment that starts at `header.base_offset`. This does not fsync: the fsync
    /// of the first batch covers the file and its directory.
    ///
    /// The header must already have been [written](PreallocatedSegment::write_header) to the file. If the rename fails,
    /// the preallocated file is returned with the error.
    pub(crate) fn create(
        fs: &dyn Fs,
        spare: PreallocatedSegment,
        header: Header,
    ) -> Result<Self, (PreallocatedSegment, io::Error)> {
        let segment_path = FileName::Segment(header.base_offset).path(parent(&spare.path));
        if let Err(error) = fs.rename(&spare.path, &segment_path) {
            return Err((spare, error));
        }
        let PreallocatedSegment { file, map, allocated, .. } = spare;
        let mut writer = map.writer();
        writer.commit(FIRST_FRAME);
        let segment = Arc::new(Segment::new(
            header,
            segment_path,
            map,
            Some(Arc::clone(&file)),
            header.base_offset,
            Some(Index::default()),
        ));
        let store_unit = store_unit(fs, &*file);
        Ok(Self {
            segment,
            file,
            map: writer,
            store_unit,
            owner: Process::current(),
            residue_end: None,
            scratch: Vec::new(),
            position: FIRST_FRAME,
            allocated,
            wanted: 0,
            is_frozen: false,
        })
    }

    /// Resumes appending to the last segment of an existing log.
    pub(crate) fn resume(fs: &dyn Fs, dir: &Path, tail: Tail) -> io::Result<Self> {
        let Tail { header, file, position, end_offset, is_frozen } = tail;
        let map = Arc::new(Map::new(file.map(header.bytes as usize)?, 0));
        let mut writer = map.writer();
        writer.commit(position);
        let path = FileName::Segment(header.base_offset).path(dir);
        let segment = Arc::new(Segment::new(header, path, map, Some(Arc::clone(&file)), end_offset, None));
        let store_unit = store_unit(fs, &*file);
        // Blocks after the tail may or may not be allocated. `reserve` allocates them again, which is cheap if they
        // are.
        Ok(Self {
            segment,
            file,
            map: writer,
            store_unit,
            owner: Process::current(),
            residue_end: None,
            scratch: Vec::new(),
            position,
            allocated: position,
            wanted: 0,
            is_frozen,
        })
    }

    /// Returns the shared, readable view of the segment.
    pub(crate) fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// Returns the number of bytes at the start of the segment file that have allocated disk blocks.
    pub(crate) fn allocated(&self) -> u64 {
        self.allocated
    }

    /// Returns whether a background thread should prefault more pages of the segment after a batch of `len` bytes, and
    /// if so, records the byte position to prefault up to. Returns `true` about once every [`AHEAD`] / 2 bytes.
    pub(crate) fn wants_pages(&mut self, pace: WritePattern, len: usize) -> bool {
        // A large batch is written with `pwrite`, which allocates its own pages. Zeroing them in advance on another
        // thread took up to a third of the total CPU time, which network clients need.
        if pace == WritePattern::Stream && len >= WRITE_FROM {
            return false;
        }
        let ahead = match pace {
            WritePattern::Stream => AHEAD,
            WritePattern::Synced => AHEAD_SYNCED,
        };
        if self.store_unit.is_none() || self.position + ahead / 2 < self.wanted || self.wanted == self.allocated {
            return false;
        }
        self.wanted = (self.position + ahead).min(self.allocated);
        // Relaxed: a hint.
        self.segment.is_synced_often.store(pace == WritePattern::Synced, Ordering::Relaxed);
        // Relaxed: a hint.
        self.segment.wanted.store(self.wanted, Ordering::Relaxed);
        true
    }

    /// Returns whether a batch of `len` bytes fits into the segment. Always `false` if recovery could not clear the
    /// segment's torn tail.
    pub(crate) fn has_room(&self, len: usize) -> bool {
        let end = frame::end_of(self.position, len as u64);
        end <= self.segment.header.bytes && !self.is_frozen
    }

    /// Returns the byte range that must be [reserved](Self::reserve) before a batch of `len` bytes and a following pad
    /// frame can be written, or `None` if enough is allocated.
    ///
    /// Allocations grow with the segment, so a small topic uses little disk space and a busy one rarely allocates.
    pub(crate) fn range_to_reserve(&self, len: usize) -> Option<Range<u64>> {
        const STEP_MIN: u64 = 256 << 10;
        const STEP_MAX: u64 = 8 << 20;
        let bytes = self.segment.header.bytes;
        let needed = (frame::end_of(self.position, len as u64) + HEAD_LEN).min(bytes);
        let step = self.allocated.clamp(STEP_MIN, STEP_MAX);
        (needed > self.allocated).then(|| self.allocated..needed.max(self.allocated + step).min(bytes))
    }

    /// Allocates disk blocks for a byte range of the segment file, so that a write through the memory map cannot hit a
    /// full disk.
    pub(crate) fn reserve(&mut self, range: Range<u64>) -> io::Result<()> {
        let end = range.end;
        self.file.allocate(range)?;
        self.allocated = self.allocated.max(end);
        Ok(())
    }

    /// Appends a batch whose offsets are already assigned. The caller must have checked that the batch fits and
    /// reserved its blocks.
    ///
    /// Small streaming batches are stored through the map. A batch that is about to be fsynced uses `write_at`, because
    /// an fsync write-protects mapped pages and the next store would cause a page fault.
    pub(crate) fn append(&mut self, batch: &[u8], span: Span, pace: WritePattern) -> io::Result<()> {
        let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
        let len = u32::try_from(batch.len()).expect("a batch fits into its segment, which is smaller than 4 GiB");
        let head = Head::new(place, Kind::Batch, len, batch);
        let end = head.end(self.position);
        assert!(end <= self.allocated, "the frame ends at byte {end}, but only {} are allocated", self.allocated);
        if pace == WritePattern::Stream && batch.len() < WRITE_FROM && self.can_store(end) {
            self.map.store(self.position + HEAD_LEN, batch);
            self.store_head(place, head);
        } else if batch.len() > WRITE_WHOLE {
            self.file.write_at(batch, self.position + HEAD_LEN)?;
            self.write_head(place, head)?;
        } else {
            self.scratch.clear();
            self.scratch.extend_from_slice(&head.encode(place));
            self.scratch.extend_from_slice(batch);
            self.file.write_at(&self.scratch, self.position)?;
        }
        self.map.commit(end);
        if let Some(index) = &mut *self.segment.index.write() {
            index.add_frame(index_frame(self.position, end, span));
        }
        self.position = end;
        // Release: pairs with the Acquire in `Segment::end_offset`.
        self.segment.end_offset.store(span.end_offset, Ordering::Release);
        // Release: pairs with the Acquire in `Segment::position_of`.
        self.segment.last_append.store(span.end_offset << 32 | end, Ordering::Release);
        Ok(())
    }

    /// Returns whether bytes up to `end` can be written through the memory map without the risk of hitting a full disk.
    /// Returns `false` in a forked child, which then uses `write_at` and gets an error from the file.
    fn can_store(&self, end: u64) -> bool {
        let is_whole = self.allocated == self.segment.header.bytes;
        self.owner.is_current() && self.store_unit.is_some_and(|unit| is_whole || end <= self.allocated & !(unit - 1))
    }

    /// Rolls back an append of `len` bytes, or a seal, that ran out of space partway through.
    pub(crate) fn undo_write(&mut self, len: usize) {
        self.residue_end = Some(frame::end_of(self.position, len as u64));
        // If zeroing fails too, the next append retries it.
        let _ = self.clear_residue();
    }

    /// Zeroes the bytes left by a failed write. This must succeed before anything else is appended.
    pub(crate) fn clear_residue(&mut self) -> io::Result<()> {
        if let Some(end) = self.residue_end {
            self.file.zero(self.position..end)?;
            self.residue_end = None;
        }
        Ok(())
    }

    /// Seals the segment by covering its unused space with a pad frame. No further appends are possible.
    pub(crate) fn seal(&mut self) -> io::Result<()> {
        let bytes = self.segment.header.bytes;
        if let Some(rest) = (bytes - self.position).checked_sub(HEAD_LEN) {
            let place = FrameLocation { generation: self.segment.header.generation, position: self.position };
            let len = u32::try_from(rest).expect("a segment is at most 1 GiB");
            self.write_head(place, Head::new(place, Kind::Pad, len, &[]))?;
        }
        self.map.commit(bytes);
        self.position = bytes;
        Ok(())
    }

    /// Writes a frame's head to the memory map, after its payload. The CRC is written first, and the 8 bytes that make
    /// the frame valid are written last.
    fn store_head(&mut self, place: FrameLocation, head: Head) {
        self.map.store(place.position + frame::CRC_AT as u64, &head.tail());
        self.map.store_word(place.position, head.word(place));
    }

    fn write_head(&mut self, place: FrameLocation, head: Head) -> io::Result<()> {
        self.file.write_at(&head.encode(place), place.position)
    }
}

fn store_unit(fs: &dyn Fs, file: &dyn File) -> Option<u64> {
    let unit = if seeded_bug!("stores_without_reservation") { Some(1) } else { file.mapped_write_unit() };
    unit.filter(|_| fs.has_unified_cache())
}

/// The current pattern of appends, which determines how batches are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WritePattern {
    /// Continuous appends, with no producer waiting for an fsync.
    Stream,
    /// Appends separated by fsyncs that producers wait for.
    Synced,
}
