//! A segment's file read in large pieces, frame by frame: for those who must not trust it.
//!
//! It reads with `read_at`, not through the map: a bad sector is then an error, not a signal.

use std::io;

use crate::fs::{File, is_zeros};
use crate::storage::frame::{self, Frame, HEAD_LEN, Head, Kind, Place};
use crate::storage::segment::{Header, Span};
use crate::types::Offset;

/// The part of a segment that is in memory.
pub(crate) struct Window<'a> {
    file: &'a dyn File,
    header: &'a Header,
    bytes: Vec<u8>,
    start: u64,
}

impl<'a> Window<'a> {
    const PIECE: u64 = 1 << 20;

    pub(crate) fn new(file: &'a dyn File, header: &'a Header) -> Self {
        Self { file, header, bytes: Vec::new(), start: 0 }
    }

    /// The frame at `position`, or what is wrong with it.
    pub(crate) fn frame(&mut self, position: u64) -> io::Result<Result<Frame<'_>, &'static str>> {
        let place = Place { generation: self.header.generation, position };
        self.load(position, HEAD_LEN)?;
        if let Some(head) = self.rest(position).first_chunk().and_then(|head| Head::read(place, *head))
            && head.kind == Kind::Batch
        {
            self.load(position, HEAD_LEN + u64::from(head.len))?;
        }
        Ok(frame::decode(place, self.rest(position)))
    }

    /// What the frame at `position` spans, and its end; `None` for a pad.
    pub(crate) fn span(&mut self, position: u64) -> io::Result<Result<Option<(Span, u64)>, &'static str>> {
        Ok(self.frame(position)?.map(|frame| match frame {
            Frame::Pad => None,
            Frame::Batch { batch, end } => Some((Span::of(&batch), end)),
        }))
    }

    /// The next whole batch behind a broken one, of records behind `offset`: its place and first offset.
    pub(crate) fn next_whole(&mut self, broken: u64, offset: Offset) -> io::Result<Option<(u64, Offset)>> {
        if !has_bytes(self.file, broken, self.header.bytes)? {
            return Ok(None);
        }
        let mut position = broken + frame::ALIGN;
        while position + HEAD_LEN <= self.header.bytes {
            if let Ok(Some((span, _))) = self.span(position)?
                && span.base_offset > offset
            {
                return Ok(Some((position, span.base_offset)));
            }
            position += frame::ALIGN;
        }
        Ok(None)
    }

    fn rest(&self, position: u64) -> &[u8] {
        &self.bytes[(position - self.start) as usize..]
    }

    /// Sees to it that `len` bytes from `position` on are there, as far as the file has them.
    fn load(&mut self, position: u64, len: u64) -> io::Result<()> {
        let have = self.start..self.start + self.bytes.len() as u64;
        let end = (position + len).min(self.header.bytes);
        if have.contains(&position) && end <= have.end {
            return Ok(());
        }
        let wanted = len.max(Self::PIECE).min(self.header.bytes - position);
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

/// Whether a range holds anything but zeros.
pub(crate) fn has_bytes(file: &dyn File, mut position: u64, end: u64) -> io::Result<bool> {
    let mut buffer = vec![0; (end - position).min(256 << 10) as usize];
    while let Some(data) = file.next_data(position)?
        && data < end
    {
        position = data;
        let wanted = (end - position).min(buffer.len() as u64) as usize;
        let read = file.read_at(&mut buffer[..wanted], position)?;
        if read == 0 {
            return Ok(false);
        }
        if !is_zeros(&buffer[..read]) {
            return Ok(true);
        }
        position += read as u64;
    }
    Ok(false)
}
