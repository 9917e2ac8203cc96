//! Segment files. A segment has a fixed size from its creation, and consists of a header page followed by frames.
//!
//! A [`SegmentFile`] has the state of one file. Readers share a [`Segment`], which is a memory map of it. The appender
//! has exclusive use of the [`SegmentWriter`](writer::SegmentWriter).
//!
//! Small batches are stored through the map and large ones are written with `write_at`; both go to
//! the same page cache. If the platform has no unified page cache, or a store could hit a full disk and kill the process,
//! all batches use `write_at`.

pub(crate) mod header;
pub(crate) mod preallocated;
mod recent;
mod appended;
pub(crate) mod file;
pub(crate) mod reader;
pub(crate) mod writer;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::platform::fs::cache::FileCache;
use crate::platform::fs::checked::CheckedRegion;
use crate::platform::fs::{File, Fs};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;
use crate::storage::frame::{self, Frame, FrameLocation, HEAD_LEN};
use crate::storage::index::{self, Entry, Index};
use crate::storage::mmap::Map;
use crate::storage::segment::file::SegmentFile;
use crate::storage::segment::header::{Compacted, Header, HeaderError};
use crate::storage::segment::reader::FrameReader;

/// The assumed page size in bytes. On machines with larger pages, paging hints cover less of the map.
const PAGE: u64 = 4096;
/// The byte position of the first frame in a segment file, after the header page (format rule F-7).
pub(crate) const FIRST_FRAME: u64 = 4096;

/// A memory map of a segment file, which readers share. The map of a young segment covers only its beginning, and
/// [ends](Self::end_offset) before the segment once the file has outgrown it.
#[derive(Debug)]
pub(crate) struct Segment {
    file: Arc<SegmentFile>,
    map: Arc<Map>,
    /// The means to open the file again, for a [`FrameReader`].
    cache: FileCache,
    /// The end offset at which the file outgrew this map, or [`Offset::MAX`] if it has not.
    outgrown_at: AtomicU64,
    /// The byte position up to which pages have been unmapped. The mutex protects only this field.
    released: Mutex<u64>,
    /// The byte position up to which pages have been prefaulted.
    populated: AtomicU64,
}

impl Drop for Segment {
    fn drop(&mut self) {
        self.file.forget_map(&self.map);
    }
}

/// A corrupt byte range in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CorruptRange {
    /// The byte position of the first invalid frame.
    pub(crate) position: u64,
    /// The byte position of the next valid frame, or the end of the segment.
    pub(crate) resume: u64,
    /// The base offset of the next valid frame, or `None` if no valid frame follows.
    pub(crate) resume_offset: Option<Offset>,
    /// The reason why the first frame is invalid.
    pub(crate) reason: &'static str,
}

/// The result of reading at a position in a segment.
#[derive(Debug)]
pub(crate) enum FrameRead<'a> {
    /// A valid batch and the byte position after it.
    Batch { batch: BatchView<'a>, end: u64 },
    /// The end of the segment's data.
    End,
    /// A corrupt range.
    Hole(CorruptRange),
}

impl<'a> From<Frame<'a>> for FrameRead<'a> {
    #[inline]
    fn from(frame: Frame<'a>) -> Self {
        match frame {
            Frame::Pad => Self::End,
            Frame::Batch { batch, end } => Self::Batch { batch, end },
        }
    }
}

impl Segment {
    fn new(file: Arc<SegmentFile>, map: Arc<Map>, cache: FileCache) -> Self {
        let outgrown_at = AtomicU64::new(Offset::MAX);
        Self { file, map, cache, outgrown_at, released: Mutex::new(0), populated: AtomicU64::new(0) }
    }

    /// Creates a segment from `file`, which compaction has written and fsynced. The file is renamed to the segment's
    /// path later. `end_offset` is the base offset of the next segment.
    pub(crate) fn rewritten(
        cache: FileCache,
        header: Header,
        dir: &Path,
        file: &dyn File,
        index: Index,
        end_offset: Offset,
    ) -> io::Result<Self> {
        let map = Arc::new(Map::new(CheckedRegion::map(file, header.bytes as usize)?, header.bytes));
        Ok(Self::new(Arc::new(SegmentFile::sealed(header, dir, header.bytes, end_offset, Some(index))), map, cache))
    }

    /// Opens a sealed segment. Frames are validated as they are read. Unless `is_durable` is set, its
    /// [file](Self::file) can be fsynced, and the caller must [close](SegmentFile::close) it in the end.
    ///
    /// # Errors
    /// The inner result is a [`HeaderError`] if the file is not a valid segment of this partition.
    pub(crate) fn open_sealed(
        cache: FileCache,
        dir: &Path,
        range: Range<Offset>,
        owner: Owner,
        is_durable: bool,
    ) -> io::Result<Result<Arc<Self>, HeaderError>> {
        let Range { start: base_offset, end: end_offset } = range;
        let path = FileName::Segment(base_offset).path(dir);
        let opened = cache.with_descriptor(|fs| if is_durable { fs.open_read(&path) } else { fs.open(&path) })?;
        let header = match Header::read(&*opened, base_offset, owner)? {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let len = opened.len()?.min(header.bytes);
        let file = SegmentFile::sealed(header, dir, len, end_offset, read_index(cache.fs(), dir, &header));
        if is_durable {
            let map = Arc::new(Map::new(cache.map(&*opened, len)?, len));
            return Ok(Ok(Arc::new(Self::new(Arc::new(file), map, cache))));
        }
        let segment = Arc::new(file.writable(cache, opened)).map()?;
        segment.file.inherit(segment.position_of(end_offset)?);
        Ok(Ok(segment))
    }

    /// Returns the file that this is a map of.
    pub(crate) fn file(&self) -> &Arc<SegmentFile> {
        &self.file
    }

    /// Returns the segment's base offset.
    pub(crate) fn base_offset(&self) -> Offset {
        self.file.header.base_offset
    }

    /// Returns the random number that tells this segment's frames from stale ones.
    pub(crate) fn generation(&self) -> u64 {
        self.file.header.generation
    }

    /// Returns the memory map, for paging hints.
    pub(crate) fn map(&self) -> &Arc<Map> {
        &self.map
    }

    /// Returns the file size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.file.header.bytes
    }

    /// Returns the compaction metadata if the segment is compacted. Only compacted segments may have offset gaps
    /// between batches.
    pub(crate) fn compacted(&self) -> Option<&Compacted> {
        self.file.header.compacted.as_ref()
    }

    /// Returns the path of the segment file.
    pub(crate) fn path(&self) -> &Path {
        &self.file.path
    }

    /// Returns the offset after the last record that can be read through this map. A reader that gets there must open
    /// the segment of that offset, which may be a longer map of the same file.
    #[inline]
    pub(crate) fn end_offset(&self) -> Offset {
        let end = self.file.end_offset();
        // Relaxed: `stop_at` precedes the appends that this map lacks, and the Acquire above has seen them if `end` has.
        end.min(self.outgrown_at.load(Ordering::Relaxed))
    }

    /// Records that this map gets no batches from `offset` on. The caller holds the file's `appended` lock.
    fn stop_at(&self, offset: Offset) {
        // Relaxed: published by the lock, and by the Release of the next append.
        self.outgrown_at.store(offset, Ordering::Relaxed);
    }

    /// Returns the byte position up to which the segment may be read.
    #[inline]
    pub(crate) fn committed(&self) -> u64 {
        self.map.committed()
    }

    /// Makes the frame at `position` readable if it is still growing.
    #[inline]
    pub(crate) fn reach(&self, position: u64) {
        if position >= self.committed() {
            self.file.close_frame();
        }
    }

    /// Borrows a byte range of the segment file. The range must lie within the part that has been completely written.
    #[inline]
    pub(crate) fn bytes(&self, range: Range<u64>) -> &[u8] {
        self.map.slice(range)
    }

    /// Reads and validates the frame at `position` through the map, but skips the checksums of a batch that starts in the
    /// byte range `verified`. A corrupt frame is never returned as a batch. Only consumers use this; see [`FrameReader`].
    pub(crate) fn at_trusting(&self, position: u64, verified: &Range<u64>) -> io::Result<FrameRead<'_>> {
        let committed = self.map.committed();
        self.frame_at(position, committed, verified)
            .or_else(|reason| self.hole(position..committed, reason).map(FrameRead::Hole))
    }

    fn frame_at(&self, position: u64, committed: u64, verified: &Range<u64>) -> Result<FrameRead<'_>, &'static str> {
        if position + HEAD_LEN > committed {
            let ends_early = self.is_truncated() && position + HEAD_LEN <= self.file.header.bytes;
            return if ends_early { Err("the file has been truncated") } else { Ok(FrameRead::End) };
        }
        let place = FrameLocation { generation: self.file.header.generation, position };
        frame::decode_trusting(place, self.map.slice(position..committed), verified).map(FrameRead::from)
    }

    /// Returns whether the file, when it was mapped, was shorter than the size recorded in its header.
    fn is_truncated(&self) -> bool {
        self.file.len < self.file.header.bytes
    }

    /// Searches for the next valid frame after the invalid one at the start of `readable`. Returns the corrupt range.
    fn hole(&self, readable: Range<u64>, reason: &'static str) -> io::Result<CorruptRange> {
        let Range { start: position, end: committed } = readable;
        let mut resume = position + frame::ALIGN;
        let mut reader = FrameReader::default();
        while resume + HEAD_LEN <= committed {
            match reader.frame(self, resume..committed)? {
                Ok(FrameRead::Batch { batch, .. }) => {
                    let resume_offset = Some(batch.header().base_offset);
                    return Ok(CorruptRange { position, resume, resume_offset, reason });
                }
                Ok(FrameRead::End) => break,
                _ => resume += frame::ALIGN,
            }
        }
        Ok(CorruptRange { position, resume: committed.max(position), resume_offset: None, reason })
    }

    /// Returns the byte position from which to scan for `offset`.
    pub(crate) fn position_before(&self, reader: &mut FrameReader, offset: Offset) -> u64 {
        self.confirmed(reader, self.with_index(|index| index.before_offset(offset)).ok().flatten())
    }

    /// Returns the byte position from which to scan for the first record with a timestamp of at least `time`.
    pub(crate) fn position_before_time(&self, time: Timestamp) -> u64 {
        self.confirmed(&mut FrameReader::default(), self.with_index(|index| index.before_time(time)).ok().flatten())
    }

    /// Returns the maximum timestamp of the segment's records.
    ///
    /// # Errors
    /// The error of the disk, if the index has to be built.
    pub(crate) fn latest(&self) -> Result<Timestamp> {
        self.file.close_frame();
        self.with_index(Index::latest).map_err(|error| Error::io("read", self.path(), error))
    }

    /// Returns the byte position of the batch whose base offset is `offset`, or the end position if `offset` is the
    /// segment's end offset. Returns `None` otherwise.
    pub(crate) fn position_of(&self, offset: Offset) -> io::Result<Option<u64>> {
        if let Some(end) = self.file.end_position(offset).filter(|_| self.end_offset() == offset) {
            return Ok(Some(end));
        }
        self.file.close_frame();
        let mut reader = FrameReader::default();
        let mut position = self.position_before(&mut reader, offset);
        let is_found = loop {
            match reader.at(self, position)? {
                FrameRead::Batch { batch, end } if batch.header().base_offset < offset => position = end,
                FrameRead::Batch { batch, .. } => break batch.header().base_offset == offset,
                FrameRead::End => break self.end_offset() == offset,
                // Skip a corrupt range that ends at or before `offset`.
                FrameRead::Hole(hole) if hole.resume_offset.is_some_and(|found| found <= offset) => {
                    position = hole.resume
                }
                // If the corruption extends to the end, `offset` follows it only if no append happened during this
                // scan.
                FrameRead::Hole(hole) => {
                    position = hole.resume;
                    break hole.resume_offset.is_none() && self.end_offset() == offset && self.committed() == position;
                }
            }
        };
        Ok(is_found.then_some(position))
    }

    /// Calls `ask` with the index, which is built if necessary.
    fn with_index<R>(&self, ask: impl Fn(&Index) -> R) -> io::Result<R> {
        if let Some(index) = &self.file.appended.read().index {
            return Ok(ask(index));
        }
        let mut built = Index::default();
        let mut reader = FrameReader::default();
        let scanned = self.committed();
        self.extend(&mut built, &mut reader)?;
        let mut appended = self.file.appended.write();
        // Relaxed: ordered by the lock.
        if self.outgrown_at.load(Ordering::Relaxed) != Offset::MAX {
            // This map lacks the latest batches, so its index must not become the file's.
            return Ok(ask(&built));
        }
        // Index concurrent appends under the lock. They have just been written, so their pages are in memory. From then on the
        // appender updates the index itself.
        if appended.index.is_none() && self.committed() > scanned {
            self.extend(&mut built, &mut FrameReader::mapped())?;
        }
        Ok(ask(appended.index.get_or_insert(built)))
    }

    /// Returns the byte position of an index entry after checking that a batch with the entry's offset is stored there.
    /// Falls back to the segment's first frame otherwise, because the index may be wrong.
    fn confirmed(&self, reader: &mut FrameReader, entry: Option<Entry>) -> u64 {
        let entry = entry.filter(|entry| seeded_bug!("index_trusted") || self.is_frame_of(reader, *entry));
        entry.map_or(FIRST_FRAME, |entry| entry.position)
    }

    fn is_frame_of(&self, reader: &mut FrameReader, entry: Entry) -> bool {
        let aligned = entry.position >= FIRST_FRAME && entry.position.is_multiple_of(frame::ALIGN);
        aligned
            && matches!(reader.frame(self, entry.position..self.committed()),
                Ok(Ok(FrameRead::Batch { batch, .. })) if batch.header().base_offset == entry.offset)
    }

    /// Adds the frames that are not yet indexed to `index`.
    fn extend(&self, index: &mut Index, reader: &mut FrameReader) -> io::Result<()> {
        let mut position = index.end().max(FIRST_FRAME);
        loop {
            match reader.at(self, position)? {
                FrameRead::Batch { batch, end } => {
                    index.add_frame(index_frame(position, end, Span::of(&batch)));
                    position = end;
                }
                FrameRead::Hole(hole) if hole.resume_offset.is_some() => position = hole.resume,
                FrameRead::Hole(_) | FrameRead::End => return Ok(()),
            }
        }
    }

    /// Unmaps the written pages below `limit` once enough have accumulated. A write-back has to write-protect each mapped page that
    /// is dirty, which interrupts every other core.
    fn release_behind(&self, limit: u64) {
        const WORTH_IT: u64 = 256 << 10;
        let mut released = self.released.lock();
        let end = self.map.committed().min(limit) / PAGE * PAGE;
        if end >= *released + WORTH_IT {
            self.map.release(*released..end);
            *released = end;
        }
    }

    /// Writes the index file next to the segment. Errors are ignored, because a missing index is rebuilt.
    pub(crate) fn write_index(&self, fs: &dyn Fs) {
        self.file.write_index(fs);
    }

    /// Unmaps the pages that a scan has faulted in. Their content stays in the page cache.
    pub(crate) fn release_pages(&self) {
        self.map.release(0..self.map.len());
    }
}

/// Reads the index file of the segment with this `header`. Returns `None` if it is missing or invalid.
pub(crate) fn read_index(fs: &dyn Fs, dir: &Path, header: &Header) -> Option<Index> {
    let file = fs.open_read(&FileName::Index(header.base_offset).path(dir)).ok()?;
    let len = file.len().ok()?;
    // A valid index has at most one entry per interval, so a larger file is corrupt.
    if len > 1024 + header.bytes / 64 {
        return None;
    }
    let mut bytes = vec![0; len as usize];
    let read = file.read_at(&mut bytes, 0).ok()?;
    Index::decode(header.generation, &bytes[..read])
}

/// The offset range and maximum timestamp of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    /// The first record's offset.
    pub(crate) base_offset: Offset,
    /// The offset after the last record.
    pub(crate) end_offset: Offset,
    /// The maximum record timestamp.
    pub(crate) max_timestamp: Timestamp,
}

impl Span {
    /// Reads the offset range and maximum timestamp from a batch's header.
    pub(crate) fn of(batch: &BatchView<'_>) -> Self {
        let header = batch.header();
        Self { base_offset: header.base_offset, end_offset: header.end_offset(), max_timestamp: header.max_timestamp }
    }
}

pub(crate) fn index_frame(position: u64, end: u64, span: Span) -> index::Frame {
    index::Frame { position, end, base_offset: span.base_offset, max_timestamp: span.max_timestamp }
}
