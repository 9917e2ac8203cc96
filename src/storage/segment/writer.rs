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
use crate::storage::frame::{self, HEAD_LEN, Head, Kind, Place};
use crate::storage::index::Index;
use crate::storage::mmap::{Map, MapWriter};
use crate::storage::segment::header::Header;
use crate::storage::segment::preallocated::{Spare, parent};
use crate::storage::segment::{FIRST_FRAME, Segment, Span, index_frame};

/// How far ahead of a stream of appends pages are brought in, in bytes.
const AHEAD: u64 = 4 << 20;
/// The same where every append is followed by a sync: that much is written ahead as zeros, and a sync of somebody's
/// record may have to wait for it.
const AHEAD_SYNCED: u64 = 1 << 20;

/// Batches of this many bytes and more are written instead of stored: from there on `pwrite` is ahead of touching
/// fresh pages one by one (see `benches/append.rs`).
const WRITE_FROM: usize = 4 << 10;
/// Up to so many bytes a frame is copied together and written in one call; a longer one in two.
const WRITE_WHOLE: usize = 64 << 10;

/// The appender's hand on the last segment.
#[derive(Debug)]
pub(crate) struct SegmentWriter {
    segment: Arc<Segment>,
    pub(super) file: Arc<dyn File>,
    pub(super) map: MapWriter,
    /// The file's [`mapped_write_unit`](File::mapped_write_unit); `None` if nothing may be stored through the map.
    store_unit: Option<u64>,
    /// The only process that may store through the map.
    pub(super) owner: Process,
    /// The end of what a failed write may have left behind the last frame.
    residue_end: Option<u64>,
    /// Head and batch, to be written in one.
    scratch: Vec<u8>,
    pub(super) position: u64,
    /// Bytes that have blocks, so that a store cannot meet a full disk.
    pub(super) allocated: u64,
    /// Up to here pages were asked for.
    pub(super) wanted: u64,
    /// See [`Tail::is_frozen`].
    is_frozen: bool,
}

/// What is to be continued after a restart: the last segment, and where its good frames end.
#[derive(Debug)]
pub(crate) struct Tail {
    pub(crate) header: Header,
    pub(crate) file: Arc<dyn File>,
    pub(crate) position: u64,
    pub(crate) end_offset: Offset,
    /// Old bytes lie behind `position` and could not be cleared, so the next append seals the segment.
    pub(crate) is_frozen: bool,
}

impl SegmentWriter {
    /// Turns a spare into the segment that begins at `header.base_offset`. Nothing is synced here: whoever syncs the
    /// first batch syncs the file and its directory.
    ///
    /// The spare must be [labelled](Spare::label) with that header. If it cannot get its name it comes back.
    pub(crate) fn create(fs: &dyn Fs, spare: Spare, header: Header) -> Result<Self, (Spare, io::Error)> {
        let segment_path = FileName::Segment(header.base_offset).path(parent(&spare.path));
        if let Err(error) = fs.rename(&spare.path, &segment_path) {
            return Err((spare, error));
        }
        let Spare { file, map, allocated, .. } = spare;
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

    /// Goes on in the last segment of a log that was there.
    pub(crate) fn resume(fs: &dyn Fs, dir: &Path, tail: Tail) -> io::Result<Self> {
        let Tail { header, file, position, end_offset, is_frozen } = tail;
        let map = Arc::new(Map::new(file.map(header.bytes as usize)?, 0));
        let mut writer = map.writer();
        writer.commit(position);
        let path = FileName::Segment(header.base_offset).path(dir);
        let segment = Arc::new(Segment::new(header, path, map, Some(Arc::clone(&file)), end_offset, None));
        let store_unit = store_unit(fs, &*file);
        // Blocks behind the tail may be there or not: `reserve` asks again, which costs little where they are.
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

    /// The segment as everybody sees it.
    pub(crate) fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// Bytes that have blocks.
    pub(crate) fn allocated(&self) -> u64 {
        self.allocated
    }

    /// Whether more pages are to be brought in after a batch of `len` bytes: true about once every [`AHEAD`] / 2 bytes.
    pub(crate) fn wants_pages(&mut self, pace: Pace, len: usize) -> bool {
        // A long batch is written, and brings its pages itself: zeroing them first took another thread up to a third of
        // all the work, which clients over the network want to have done.
        if pace == Pace::Stream && len >= WRITE_FROM {
            return false;
        }
        let ahead = match pace {
            Pace::Stream => AHEAD,
            Pace::Synced => AHEAD_SYNCED,
        };
        if self.store_unit.is_none() || self.position + ahead / 2 < self.wanted || self.wanted == self.allocated {
            return false;
        }
        self.wanted = (self.position + ahead).min(self.allocated);
        // Relaxed: a hint.
        self.segment.is_synced_often.store(pace == Pace::Synced, Ordering::Relaxed);
        // Relaxed: a hint.
        self.segment.wanted.store(self.wanted, Ordering::Relaxed);
        true
    }

    /// Whether a batch of `len` bytes fits, with a pad behind it or the segment's exact end.
    pub(crate) fn has_room(&self, len: usize) -> bool {
        let end = frame::end_of(self.position, len as u64);
        end <= self.segment.header.bytes && !self.is_frozen
    }

    /// What is to be [reserved](Self::reserve) before a batch of `len` bytes, and a pad behind it, may be stored.
    /// Grows in doubling steps, so that a small topic takes little of the disk and a busy one asks seldom.
    pub(crate) fn lacks(&self, len: usize) -> Option<Range<u64>> {
        const STEP_MIN: u64 = 256 << 10;
        const STEP_MAX: u64 = 8 << 20;
        let bytes = self.segment.header.bytes;
        let needed = (frame::end_of(self.position, len as u64) + HEAD_LEN).min(bytes);
        let step = self.allocated.clamp(STEP_MIN, STEP_MAX);
        (needed > self.allocated).then(|| self.allocated..needed.max(self.allocated + step).min(bytes))
    }

    /// Gives the range blocks, so that a store into it cannot meet a full disk.
    pub(crate) fn reserve(&mut self, range: Range<u64>) -> io::Result<()> {
        let end = range.end;
        self.file.allocate(range)?;
        self.allocated = self.allocated.max(end);
        Ok(())
    }

    /// Appends a batch whose header says its offsets. Room and blocks must have been seen to.
    ///
    /// A batch of a stream is stored; one that is about to be synced is written, since a sync write-protects what it
    /// finds mapped and the next store would pay for that.
    pub(crate) fn append(&mut self, batch: &[u8], span: Span, pace: Pace) -> io::Result<()> {
        let place = Place { generation: self.segment.header.generation, position: self.position };
        let len = u32::try_from(batch.len()).expect("batches are limited to a quarter of a segment");
        let head = Head::new(place, Kind::Batch, len, batch);
        let end = head.end(self.position);
        assert!(end <= self.allocated, "a frame to {end} where blocks end at {}", self.allocated);
        if pace == Pace::Stream && batch.len() < WRITE_FROM && self.can_store(end) {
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
            index.note(index_frame(self.position, end, span));
        }
        self.position = end;
        // Release: pairs with the Acquire in `Segment::end_offset`.
        self.segment.end_offset.store(span.end_offset, Ordering::Release);
        // Release: pairs with the Acquire in `Segment::position_of`.
        self.segment.last_append.store(span.end_offset << 32 | end, Ordering::Release);
        Ok(())
    }

    /// Returns whether a store through the map that ends at `end` is safe from a full disk. A forked child
    /// takes the other path, where the file refuses it.
    fn can_store(&self, end: u64) -> bool {
        let is_whole = self.allocated == self.segment.header.bytes;
        self.owner.is_current() && self.store_unit.is_some_and(|unit| is_whole || end <= self.allocated & !(unit - 1))
    }

    /// Takes back an append of `len` bytes, or a seal, that ran out of space part of the way.
    pub(crate) fn undo_write(&mut self, len: usize) {
        self.residue_end = Some(frame::end_of(self.position, len as u64));
        // If this fails too, the next append repeats it.
        let _ = self.clear_residue();
    }

    /// Zeroes what a failed write has left. It must succeed before anything else is appended.
    pub(crate) fn clear_residue(&mut self) -> io::Result<()> {
        if let Some(end) = self.residue_end {
            self.file.zero(self.position..end)?;
            self.residue_end = None;
        }
        Ok(())
    }

    /// Marks the rest of the segment as empty for ever. Nothing can be appended behind it.
    pub(crate) fn seal(&mut self) -> io::Result<()> {
        let bytes = self.segment.header.bytes;
        if let Some(rest) = (bytes - self.position).checked_sub(HEAD_LEN) {
            let place = Place { generation: self.segment.header.generation, position: self.position };
            let len = u32::try_from(rest).expect("a segment is at most 1 GiB");
            self.write_head(place, Head::new(place, Kind::Pad, len, &[]))?;
        }
        self.map.commit(bytes);
        self.position = bytes;
        Ok(())
    }

    /// Stores a frame's head behind its payload: CRC first, the commit word last.
    fn store_head(&mut self, place: Place, head: Head) {
        self.map.store(place.position + frame::CRC_AT as u64, &head.tail());
        self.map.store_word(place.position, head.word(place));
    }

    fn write_head(&mut self, place: Place, head: Head) -> io::Result<()> {
        self.file.write_at(&head.encode(place), place.position)
    }
}

fn store_unit(fs: &dyn Fs, file: &dyn File) -> Option<u64> {
    let unit = if seeded_bug!("stores_without_reservation") { Some(1) } else { file.mapped_write_unit() };
    unit.filter(|_| fs.has_unified_cache())
}

/// What appends are like at the moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pace {
    /// One after the other, without anybody waiting for the disk.
    Stream,
    /// With syncs in between that somebody waits for.
    Synced,
}
