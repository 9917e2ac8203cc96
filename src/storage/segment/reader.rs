//! Reads the frames of a segment so that a failing disk causes an error.
//!
//! Touching a page of a map that the disk cannot deliver kills the process with SIGBUS. So everything that the broker reads for
//! itself is copied with system calls. Consumers borrow their records from the map, but only from pages that the kernel has just
//! loaded on request, and copy the others too.

use std::io;
use std::ops::Range;
use std::time::Duration;

use crate::platform::time::Deadline;
use crate::storage::frame::{self, FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::mmap::Map;
use crate::storage::open_frame;
use crate::storage::segment::header::Header;
use crate::storage::segment::{FrameRead, PAGE, Segment};

/// The most bytes that are read beyond a frame.
const AHEAD_MAX: u64 = 1 << 20;
/// The bytes that are read after a seek. They reach from an entry of the index to the end of the next small frame.
const FIRST_READ: u64 = 32 << 10;
/// The time for which a reader relies on loaded pages. Later the kernel may have evicted them.
const LOADED_FOR: Duration = Duration::from_millis(200);

/// The pages of a map that a reader has last asked the kernel to load.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadedPages {
    /// The generation of their segment.
    generation: u64,
    bytes: Range<u64>,
    pub(crate) has_failed: bool,
    expires: Option<Deadline>,
}

impl LoadedPages {
    /// Loads the committed frame at `place` if necessary, and returns whether its pages can be read.
    #[inline]
    pub(crate) fn cover_frame(&mut self, map: &Map, place: FrameLocation) -> bool {
        if self.expires.is_none_or(|expires| expires.left().is_none()) {
            self.bytes = 0..0;
        }
        let FrameLocation { generation, position } = place;
        let committed = map.committed();
        let head = position..position + HEAD_LEN;
        head.end <= committed
            && self.cover(map, generation, head.clone())
            && self.cover(map, generation, position..frame_end(place, map.slice(head)).min(committed))
    }

    /// Returns the position up to which the map can be read from `place` on, right after a frame has been covered.
    #[inline]
    pub(crate) fn end_from(&self, place: FrameLocation) -> u64 {
        let covers = self.generation == place.generation && self.bytes.start <= place.position && !self.has_failed;
        if covers { self.bytes.end } else { 0 }
    }

    /// Loads a range of committed bytes if necessary, and returns whether its pages can be read.
    #[inline]
    fn cover(&mut self, map: &Map, generation: u64, range: Range<u64>) -> bool {
        let is_near = self.generation == generation && self.bytes.start <= range.start;
        if !is_near || range.end > self.bytes.end {
            let is_sequential = is_near && range.start <= self.bytes.end;
            let ahead = if is_sequential { 4 * (self.bytes.end - self.bytes.start) } else { 0 };
            let end = range.end.max(range.start + ahead.min(AHEAD_MAX)).min(map.committed());
            if !is_sequential {
                // For a page that it lacks, the kernel would read half a megabyte or more around it.
                map.request(range.start..map.committed().min(range.start + FIRST_READ));
            }
            // The pages ahead may be a hole, for which a full tmpfs has no room.
            let loaded = [end, range.end].into_iter().find(|end| map.check_readable(range.start..*end).is_ok());
            let end = loaded.unwrap_or(end);
            let has_failed = loaded.is_none();
            let bytes = range.start..end.next_multiple_of(PAGE);
            let expires = Some(Deadline::after(LOADED_FOR));
            *self = Self { generation, bytes, has_failed, expires };
        }
        !self.has_failed
    }
}

/// A reader of frames, with its buffer. It holds no descriptor, and can go from one segment to another.
#[derive(Debug, Default)]
pub(crate) struct FrameReader {
    /// Set if it borrows from the map where it can.
    loaded: Option<LoadedPages>,
    /// The generation of the segment that `bytes` are from, and their position in it.
    start: (u64, u64),
    bytes: Vec<u8>,
    /// The closed copy of the last open frame.
    closed: Vec<u8>,
}

impl FrameReader {
    /// Returns a reader that borrows from the map, for consumers.
    pub(crate) fn mapped() -> Self {
        Self { loaded: Some(LoadedPages::default()), ..Self::default() }
    }

    /// Returns whether the frame at `position` is borrowed from the map, and not copied. One in memory is, unless it is open.
    #[inline]
    pub(crate) fn borrows(&mut self, segment: &Segment, position: u64) -> bool {
        let place = FrameLocation { generation: segment.generation(), position };
        let is_loaded = !segment.map.is_backed_by_file()
            || self.loaded.as_mut().is_some_and(|it| it.cover_frame(&segment.map, place));
        let head = position..position + HEAD_LEN;
        is_loaded && (head.end > segment.committed() || open_frame::claimed_len(segment.bytes(head)).is_none())
    }

    /// Returns the position up to which the map can be read from `position` on, right after a frame has been borrowed.
    #[inline]
    pub(crate) fn borrowable_end(&self, segment: &Segment, position: u64) -> u64 {
        let place = FrameLocation { generation: segment.generation(), position };
        match segment.map.is_backed_by_file() {
            true => self.loaded.as_ref().map_or(0, |loaded| loaded.end_from(place)),
            false => u64::MAX,
        }
    }

    /// Frees the buffer.
    pub(crate) fn release(&mut self) {
        self.bytes = Vec::new();
        self.closed = Vec::new();
    }

    /// Reads and validates the frame at `position`. A corrupt frame is never returned as a batch.
    ///
    /// # Errors
    /// The error of the disk.
    pub(crate) fn at<'a>(&'a mut self, segment: &'a Segment, position: u64) -> io::Result<FrameRead<'a>> {
        let readable = position..segment.committed();
        self.frame(segment, readable.clone())?.or_else(|reason| segment.hole(readable, reason).map(FrameRead::Hole))
    }

    /// Returns the frame at the start of `readable`, or the reason why it is invalid.
    pub(super) fn frame<'a>(
        &'a mut self,
        segment: &'a Segment,
        readable: Range<u64>,
    ) -> io::Result<Result<FrameRead<'a>, &'static str>> {
        let Range { start: position, end: committed } = readable;
        if position + HEAD_LEN > committed || self.borrows(segment, position) {
            return Ok(segment.frame_at(position, committed, &(0..0)));
        }
        let place = FrameLocation { generation: segment.generation(), position };
        let head = self.load(segment, position..position + HEAD_LEN)?;
        if let Some(len) = open_frame::claimed_len(head) {
            self.closed = self.load(segment, position..committed.min(position + HEAD_LEN + len as u64))?.to_vec();
            open_frame::close_copy(place, &mut self.closed);
            return Ok(frame::decode(place, &self.closed).map(FrameRead::from));
        }
        let end = frame_end(place, head);
        Ok(frame::decode(place, self.load(segment, position..end.min(committed))?).map(FrameRead::from))
    }

    /// Returns a range of the committed bytes of `segment`. What another program has cut off its file reads as zeros.
    pub(crate) fn load<'a>(&'a mut self, segment: &'a Segment, range: Range<u64>) -> io::Result<&'a [u8]> {
        if !segment.map.is_backed_by_file() {
            return Ok(segment.bytes(range));
        }
        let (generation, start) = self.start;
        if generation != segment.generation() || range.start < start || range.end > start + self.bytes.len() as u64 {
            // The first read is small, because most are for one frame.
            let ahead = (8 * self.bytes.len() as u64).clamp(PAGE, AHEAD_MAX);
            let end = range.end.max(range.start + ahead).min(segment.committed());
            let mut bytes = std::mem::take(&mut self.bytes);
            bytes.resize((end - range.start) as usize, 0);
            let count = read(segment, &mut bytes, range.start)?;
            bytes[count..].fill(0);
            self.start = (segment.generation(), range.start);
            self.bytes = bytes;
        }
        Ok(&self.bytes[(range.start - self.start.1) as usize..(range.end - self.start.1) as usize])
    }
}

/// Returns the end of the bytes that decoding the frame at `place` reads, given its `head`.
#[inline]
fn frame_end(place: FrameLocation, head: &[u8]) -> u64 {
    let batch = head.first_chunk().and_then(|head| Head::read(place, *head)).filter(|head| head.kind == Kind::Batch);
    place.position + HEAD_LEN + batch.map_or(0, |head| head.len.into())
}

/// Fills `buffer` from `position` on, and returns the number of bytes.
fn read(segment: &Segment, buffer: &mut [u8], position: u64) -> io::Result<usize> {
    let header = &segment.file.header;
    if let Ok(file) = segment.cache.with_descriptor(|fs| fs.open_read(segment.path()))
        && Header::read(&*file, header.base_offset, header.owner)?.is_ok_and(|found| found == *header)
    {
        return file.read_at(buffer, position);
    }
    // The file has been deleted or replaced since it was mapped, or its header is unreadable.
    let range = position..position + buffer.len() as u64;
    segment.map.check_readable(range.clone())?;
    buffer.copy_from_slice(segment.bytes(range));
    Ok(buffer.len())
}
