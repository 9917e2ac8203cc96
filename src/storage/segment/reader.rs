//! Reads the frames of a segment with system calls.
//!
//! Touching a page of a map that the disk cannot deliver kills the process with SIGBUS. Only consumers take that risk, to borrow
//! their records. Everything that the broker reads for itself goes through a [`FrameReader`], and gets an error.

use std::io;
use std::ops::Range;

use crate::storage::frame::{self, FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::segment::header::Header;
use crate::storage::segment::{FrameRead, PAGE, Segment};

/// The most bytes that are read beyond a frame.
const AHEAD_MAX: u64 = 1 << 20;

/// A reader of frames, with its buffer. It holds no descriptor, and can go from one segment to another.
#[derive(Debug, Default)]
pub(crate) struct FrameReader {
    /// Whether it borrows from the map instead.
    uses_map: bool,
    /// The generation of the segment that `bytes` are from, and their position in it.
    start: (u64, u64),
    bytes: Vec<u8>,
}

impl FrameReader {
    /// Returns a reader that borrows from the map, for consumers.
    pub(crate) fn mapped() -> Self {
        Self { uses_map: true, ..Self::default() }
    }

    /// Returns whether the frames of `segment` are copied. Those of a segment in memory never are.
    pub(crate) fn copies(&self, segment: &Segment) -> bool {
        !self.uses_map && segment.map.is_backed_by_file()
    }

    /// Frees the buffer.
    pub(crate) fn release(&mut self) {
        self.bytes = Vec::new();
    }

    /// Reads and validates the frame at `position`. A corrupt frame is never returned as a batch.
    ///
    /// # Errors
    /// The error of the disk.
    pub(crate) fn at<'a>(&'a mut self, segment: &'a Segment, position: u64) -> io::Result<FrameRead<'a>> {
        let (committed, uses_map) = (segment.committed(), self.uses_map);
        match self.frame(segment, position..committed)? {
            Ok(found) => Ok(found),
            Err(reason) => {
                let mut search = Self { uses_map, ..Self::default() };
                segment.hole(&mut search, position..committed, reason).map(FrameRead::Hole)
            }
        }
    }

    /// Returns the frame at the start of `readable`, or the reason why it is invalid.
    pub(super) fn frame<'a>(
        &'a mut self,
        segment: &'a Segment,
        readable: Range<u64>,
    ) -> io::Result<Result<FrameRead<'a>, &'static str>> {
        let Range { start: position, end: committed } = readable;
        if !self.copies(segment) || position + HEAD_LEN > committed {
            return Ok(segment.frame_at(position, committed, &(0..0)));
        }
        let place = FrameLocation { generation: segment.generation(), position };
        let head = self.load(segment, position..position + HEAD_LEN)?.first_chunk().copied();
        let batch = head.and_then(|head| Head::read(place, head)).filter(|head| head.kind == Kind::Batch);
        let end = position + HEAD_LEN + batch.map_or(0, |head| head.len.into());
        Ok(frame::decode(place, self.load(segment, position..end.min(committed))?).map(FrameRead::from))
    }

    /// Returns a range of the committed bytes of `segment`. What another program has cut off its file reads as zeros.
    pub(crate) fn load<'a>(&'a mut self, segment: &'a Segment, range: Range<u64>) -> io::Result<&'a [u8]> {
        if !self.copies(segment) {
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
            (self.start, self.bytes) = ((segment.generation(), range.start), bytes);
        }
        Ok(&self.bytes[(range.start - self.start.1) as usize..(range.end - self.start.1) as usize])
    }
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
