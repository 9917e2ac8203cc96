//! Reads the content of compressed files.
//!
//! Positions in an archive count the bytes of its content, so a file can be continued in its own archive. There is no
//! way to seek: after a restart, the content before the position is decompressed again and dropped.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};

use crate::connect::tail::file::{checksum, read_at};
use crate::input::compression::{Bytes, Compression, HEAD_BYTES};

/// The content of an archive, which is read from front to back.
pub(super) struct Unpacker {
    content: Bytes<'static>,
    /// The content from `start` on that has been decompressed.
    buffer: Vec<u8>,
    start: u64,
}

impl Unpacker {
    /// Opens the first `size` bytes of `file`. Here and in every read, [`ErrorKind::InvalidData`] means that they are
    /// not a complete archive.
    pub(super) fn new(file: &File, size: u64) -> io::Result<Self> {
        let compression = Compression::detect(&read_at(file, 0, HEAD_BYTES as u64)?).ok_or(ErrorKind::InvalidData)?;
        let content = compression.decompress(Cursor { file: file.try_clone()?, offset: 0 }.take(size))?;
        Ok(Self { content, buffer: Vec::new(), start: 0 })
    }

    /// Returns the CRC-32 of the first `length` bytes of the content, or `None` if there are fewer.
    pub(super) fn checksum(file: &File, size: u64, length: u64) -> io::Result<Option<u32>> {
        checksum(Self::new(file, size)?.content, length)
    }

    /// Returns `count` bytes at `offset`, or fewer at the end. The offset must not be less than in the previous call.
    pub(super) fn read_at(&mut self, offset: u64, count: u64) -> io::Result<&[u8]> {
        let dropped = offset.saturating_sub(self.start).min(self.buffer.len() as u64);
        self.buffer.drain(..dropped as usize);
        self.start += dropped;
        self.start += io::copy(&mut self.content.by_ref().take(offset.saturating_sub(self.start)), &mut io::sink())?;
        self.content.by_ref().take(count.saturating_sub(self.buffer.len() as u64)).read_to_end(&mut self.buffer)?;
        Ok(&self.buffer[..self.buffer.len().min(count as usize)])
    }

    /// Reads to the end, which verifies the checksums. Returns the length of the content and its last `count` bytes,
    /// if they are after the previous offset.
    pub(super) fn finish(mut self, count: u64) -> io::Result<(u64, Vec<u8>)> {
        const STEP: u64 = 256 << 10;
        let mut offset = self.start;
        while self.read_at(offset, STEP + count)?.len() as u64 == STEP + count {
            offset += STEP;
        }
        let length = self.start + self.buffer.len() as u64;
        Ok((length, self.buffer.split_off(self.buffer.len().saturating_sub(count as usize))))
    }
}

/// Returns `None` if `result` has failed because an archive is incomplete or corrupt.
pub(super) fn if_intact<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok(None),
        result => result.map(Some),
    }
}

/// A reader with its own offset. The clones of a file share theirs.
struct Cursor {
    file: File,
    offset: u64,
}

impl Read for Cursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.seek(SeekFrom::Start(self.offset))?;
        let count = self.file.read(buffer)?;
        self.offset += count as u64;
        Ok(count)
    }
}
