//! Buffered frame scanner for segment files that may be corrupt.
//!
//! The scanner reads with `read_at` instead of the memory map, so that a bad sector causes an I/O error and not SIGBUS.

use std::io;
use std::ops::{ControlFlow, Range};

use crate::common::types::Offset;
use crate::platform::fs::{File, is_zeros};
use crate::storage::frame::{self, Frame, FrameLocation, HEAD_LEN, Head, Kind, SECTOR};
use crate::storage::open_frame;
use crate::storage::segment::header::Header;
use crate::storage::segment::{FIRST_FRAME, Span};

/// The block size in bytes in which most file systems allocate disk space.
const PAGE: u64 = 4096;

/// Reads the frames of a segment file through a buffer.
pub(crate) struct FrameScanner<'a> {
    file: &'a dyn File,
    header: &'a Header,
    bytes: Vec<u8>,
    start: u64,
    /// The number of bytes that the next read loads at least. It starts small, because most scans are short.
    piece: u64,
}

impl<'a> FrameScanner<'a> {
    const PIECE_MAX: u64 = 1 << 20;

    pub(crate) fn new(file: &'a dyn File, header: &'a Header) -> Self {
        Self { file, header, bytes: Vec::new(), start: 0, piece: PAGE }
    }

    /// Returns the frame at `position`, or the reason why it is invalid, and whether the frame is open in the file. The caller
    /// then gets a closed copy, and a running broker may add records that the copy lacks.
    pub(crate) fn frame(&mut self, position: u64) -> io::Result<(Result<Frame<'_>, &'static str>, bool)> {
        let place = FrameLocation { generation: self.header.generation, position };
        self.load(position, HEAD_LEN)?;
        let is_open = open_frame::claimed_len(self.rest(position)).is_some() && self.close_copy(place)?;
        if let Some(head) = self.head(position).filter(|head| head.kind == Kind::Batch) {
            self.load(position, HEAD_LEN + u64::from(head.len))?;
        }
        Ok((frame::decode(place, self.rest(position)), is_open))
    }

    /// Closes the copy of the frame at `place`, whose loaded head claims that it is open. Returns whether it was open and intact.
    fn close_copy(&mut self, place: FrameLocation) -> io::Result<bool> {
        let word = self.rest(place.position).first_chunk::<{ frame::CRC_AT }>().copied();
        // One read promises no order, so the records are read again after the word.
        self.bytes.clear();
        self.piece = PAGE;
        self.load(place.position, open_frame::FRAME_LEN_MAX)?;
        let (Some(word), Some(found)) = (word, self.bytes.first_chunk_mut()) else { return Ok(false) };
        *found = word;
        Ok(open_frame::close_copy(place, &mut self.bytes))
    }

    /// Returns the head of the closed frame at `position`, which must have been loaded.
    pub(crate) fn head(&self, position: u64) -> Option<Head> {
        Head::read(FrameLocation { generation: self.header.generation, position }, *self.rest(position).first_chunk()?)
    }

    /// Returns the offsets and end position of the batch at `position`, `None` for a pad frame, or the reason why the
    /// frame is invalid.
    pub(crate) fn span(&mut self, position: u64) -> io::Result<Result<Option<(Span, u64)>, &'static str>> {
        Ok(self.frame(position)?.0.map(|frame| match frame {
            Frame::Pad => None,
            Frame::Batch { batch, end } => Some((Span::of(&batch), end)),
        }))
    }

    /// Finds the first valid batch whose base offset is greater than `offset`, searching after the invalid frame at
    /// byte `broken`. Returns the batch's byte position and base offset.
    pub(crate) fn next_valid_batch(&mut self, broken: u64, offset: Offset) -> io::Result<Option<(u64, Offset)>> {
        let mut from = broken + frame::ALIGN;
        while let Some((frame, span)) = self.next_batch(from)? {
            if span.base_offset > offset {
                return Ok(Some((frame.start, span.base_offset)));
            }
            from = frame.end;
        }
        Ok(None)
    }

    /// Searches backwards for the head of the batch frame that ends at byte `end`, and returns its position. Gives up
    /// after 2 MiB. The frame is not validated.
    #[cfg(feature = "queues")]
    pub(crate) fn frame_before(&mut self, end: u64) -> io::Result<Option<u64>> {
        for distance in [PAGE, 64 << 10, 2 << 20] {
            let start = end.saturating_sub(distance).max(FIRST_FRAME);
            if start >= end {
                break;
            }
            self.load(start, end - start)?;
            let bytes = self.rest(start);
            let ends_there = |position: &u64| {
                let place = FrameLocation { generation: self.header.generation, position: *position };
                let head = bytes.get((position - start) as usize..).and_then(<[u8]>::first_chunk);
                let head = head.and_then(|head| Head::read(place, *head));
                head.is_some_and(|head| head.kind == Kind::Batch && head.end(*position) == end)
            };
            let mut positions = (start / frame::ALIGN..end / frame::ALIGN).rev().map(|word| word * frame::ALIGN);
            if let Some(position) = positions.find(ends_there) {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Returns the offset range from the first to the last valid batch at or after `position`, or `None` if there is no
    /// valid batch.
    pub(crate) fn valid_offsets(&mut self, mut position: u64) -> io::Result<Option<Range<Offset>>> {
        let mut offsets: Option<Range<Offset>> = None;
        while let Some((frame, span)) = self.next_batch(position)? {
            offsets = Some(offsets.map_or(span.base_offset, |known| known.start)..span.end_offset);
            position = frame.end;
        }
        Ok(offsets)
    }

    /// Returns whether the segment has a valid batch for whose offsets `is_meant` returns true.
    pub(crate) fn has_batch(&mut self, is_meant: impl Fn(Range<Offset>) -> bool) -> io::Result<bool> {
        let mut position = FIRST_FRAME;
        while let Some((frame, span)) = self.next_batch(position)? {
            if is_meant(span.base_offset..span.end_offset) {
                return Ok(true);
            }
            position = frame.end;
        }
        Ok(false)
    }

    /// Returns whether the invalid frame at byte `position` looks like a write that never reached the disk.
    ///
    /// Segments begin as zeros, so a lost write leaves zeros in the frame's first 8 bytes or in a whole sector, or
    /// after a record of a frame that has grown. Any other frame was written and has been corrupted since.
    pub(crate) fn is_unwritten(&mut self, position: u64) -> io::Result<bool> {
        self.load(position, HEAD_LEN)?;
        let Some(head) = self.rest(position).first_chunk::<{ HEAD_LEN as usize }>() else { return Ok(true) };
        let len = match (self.head(position), open_frame::claimed_len(head)) {
            (Some(head), _) if head.kind == Kind::Batch => head.len as usize,
            // A pad is only its head. If that spans two sectors, the second can keep its zeros, or the bytes of the
            // truncated frame that the pad was written over.
            (Some(_), _) => return Ok(position % SECTOR + HEAD_LEN > SECTOR),
            (None, Some(len)) => len,
            (None, None) => return Ok(is_zeros(&head[..frame::CRC_AT])),
        };
        let sectors = position.next_multiple_of(SECTOR)..(position + HEAD_LEN + len as u64).next_multiple_of(SECTOR);
        self.load(position, sectors.end - position)?;
        let bytes = self.rest(position);
        if self.header.allows_open_frames && open_frame::has_stale_sector(position, len, bytes) {
            return Ok(true);
        }
        let end = bytes.len().min((sectors.end - position) as usize);
        let bytes = bytes.get((sectors.start - position) as usize..end).unwrap_or_default();
        // If the head spans two sectors, the second may be a lost one that has since got the end of a torn pad.
        let head_rest = (position % SECTOR + HEAD_LEN).saturating_sub(SECTOR) as usize;
        let is_blank_after_head = bytes.get(head_rest..SECTOR as usize).is_some_and(is_zeros);
        Ok(is_blank_after_head || bytes.chunks(SECTOR as usize).any(is_zeros))
    }

    /// Finds the first valid batch at or after `position`, and returns the byte range of its frame and its offsets.
    fn next_batch(&mut self, mut position: u64) -> io::Result<Option<(Range<u64>, Span)>> {
        while position + HEAD_LEN <= self.header.bytes {
            if let Ok(Some((span, end))) = self.span(position)? {
                return Ok(Some((position..end, span)));
            }
            let rest = self.rest(position);
            if rest.len() < HEAD_LEN as usize {
                break; // the file is shorter than its header says
            }
            // The unused part of a segment is usually a large run of zeros. Skip it instead of searching word by word.
            let page_end = (position + 1).next_multiple_of(PAGE);
            let is_blank = rest.get(..(page_end - position) as usize).is_some_and(is_zeros);
            position += frame::ALIGN;
            if is_blank {
                let Some(data) = first_data(self.file, page_end..self.header.bytes)? else { break };
                position = data.next_multiple_of(frame::ALIGN);
            }
        }
        Ok(None)
    }

    fn rest(&self, position: u64) -> &[u8] {
        &self.bytes[(position - self.start) as usize..]
    }

    /// Loads `len` bytes starting at `position` into the buffer, or as many as the file contains.
    fn load(&mut self, position: u64, len: u64) -> io::Result<()> {
        let have = self.start..self.start + self.bytes.len() as u64;
        let end = (position + len).min(self.header.bytes);
        if have.contains(&position) && end <= have.end {
            return Ok(());
        }
        // End at a page boundary. Reading into a hole makes the kernel's readahead fill the page cache with zeros.
        let wanted = len.max(self.piece - position % PAGE).min(self.header.bytes - position);
        self.piece = Self::PIECE_MAX.min(8 * self.piece);
        match wanted as usize {
            // Not `resize`: in an unoptimised build it writes byte by byte, which dominates the crash tests.
            wanted if wanted > self.bytes.len() => self.bytes = vec![0; wanted],
            wanted => self.bytes.truncate(wanted),
        }
        let mut filled = 0;
        while filled < self.bytes.len() {
            match self.file.read_at(&mut self.bytes[filled..], position + filled as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        self.bytes.truncate(filled);
        self.start = position;
        Ok(())
    }
}

/// Returns whether a byte range of the file contains any non-zero byte.
pub(crate) fn has_bytes(file: &dyn File, position: u64, end: u64) -> io::Result<bool> {
    Ok(first_data(file, position..end)?.is_some())
}

/// Returns the byte ranges of the consecutive pages of `file` within `range` that contain non-zero bytes, in order.
pub(crate) fn data_ranges(file: &dyn File, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    let mut runs: Vec<Range<u64>> = Vec::new();
    for_each_data_page(file, range, |page| {
        match runs.last_mut() {
            Some(last) if last.end == page.start => last.end = page.end,
            _ => runs.push(page),
        }
        ControlFlow::Continue(())
    })?;
    Ok(runs)
}

fn first_data(file: &dyn File, range: Range<u64>) -> io::Result<Option<u64>> {
    let mut first = None;
    for_each_data_page(file, range, |page| {
        first = Some(page.start);
        ControlFlow::Break(())
    })?;
    Ok(first)
}

/// Calls `visit` for each page that contains a non-zero byte, clipped to the range. Skips holes of a sparse file
/// without reading them if the OS can report them.
fn for_each_data_page(
    file: &dyn File,
    Range { start: mut position, end }: Range<u64>,
    mut visit: impl FnMut(Range<u64>) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut buffer = Vec::new();
    while let Some(data) = file.next_data(position)?
        && data < end
    {
        position = data;
        // Start with a small read, because the data of a young segment ends within a page.
        if buffer.len() < 256 << 10 {
            buffer = vec![0; (PAGE as usize).max(8 * buffer.len())];
        }
        let wanted = (end - position).min(buffer.len() as u64 - position % PAGE) as usize;
        let read = file.read_at(&mut buffer[..wanted], position)?;
        if read == 0 {
            break;
        }
        let mut rest = &buffer[..read];
        while !rest.is_empty() {
            let (page, behind) = rest.split_at(rest.len().min((PAGE - position % PAGE) as usize));
            let range = position..position + page.len() as u64;
            position = range.end;
            rest = behind;
            if !is_zeros(page) && visit(range).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}
