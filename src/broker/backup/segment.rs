//! Copies the valid frames of one segment, incrementally.
//!
//! Frames keep their positions and the header keeps its generation, because checksums depend on both (F-10). Only the
//! size in the header changes: the copy is cut down to its content.

use std::io;
use std::path::{Path, PathBuf};

use crate::broker::backup::files::Files;
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::platform::fs::{File, is_zeros};
use crate::storage::frame::{Frame, HEAD_LEN};
use crate::storage::scanner::FrameScanner;
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::Header;

/// Number of bytes that are scanned first when the backup of a segment is extended. It is small because usually little
/// has been appended since the previous extension.
const FIRST_READ: u64 = 32 << 10;
/// Maximum number of bytes of a segment that the backup copies in one write.
const CHUNK: u64 = 1 << 20;

/// The backup of one segment file, which is extended as the original grows.
#[derive(Debug)]
pub(super) struct SegmentCopy {
    /// The header of the segment file that is being copied.
    pub(super) header: Header,
    path: PathBuf,
    /// The byte position in the segment file after the last batch that was copied to the backup.
    pub(super) position: u64,
    /// The offset after the last copied batch.
    pub(super) end: Offset,
    /// Whether the source segment is sealed and has been copied completely.
    pub(super) is_sealed: bool,
    /// Corrupt offset ranges of the original segment that were left out of the backup.
    pub(super) skipped: Vec<Corruption>,
}

/// Whether a partition's backup contains batches with producer IDs, and whether it contains transactional batches.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct BatchKinds {
    pub(super) producer_ids: bool,
    pub(super) transactions: bool,
}

impl SegmentCopy {
    /// Creates an empty file at `path` for the backup of the segment that has this `header`.
    pub(super) fn create(files: Files<'_>, path: PathBuf, header: Header) -> Result<Self> {
        files.to.create(&path).map_err(|e| Error::io("create", &path, e))?;
        Ok(Self { header, path, position: FIRST_FRAME, end: header.base_offset, is_sealed: false, skipped: Vec::new() })
    }

    /// Copies the new frames (batches with their on-disk framing) of the segment file `source` to the backup, and notes
    /// their kinds in `seen`. Stops at the first invalid frame and returns why it is invalid, or `None` at the end of a
    /// sealed segment.
    pub(super) fn extend(
        &mut self,
        files: Files<'_>,
        (source, path): (&dyn File, &Path),
        seen: &mut BatchKinds,
    ) -> Result<Option<&'static str>> {
        let start = self.position;
        let mut walk = || match self.scan(source, start + FIRST_READ, seen)? {
            Some(_) if !is_blank(source, self.position)? => self.scan(source, self.header.bytes, seen),
            stop => Ok(stop),
        };
        let invalid = walk().map_err(|e| Error::io("read", path, e))?;
        if self.position > start {
            // Valid frames never change, so these are the bytes that were just checked.
            let target = files.to.open(&self.path).map_err(|e| Error::io("open", &self.path, e))?;
            let mut buffer = vec![0; CHUNK.min(self.position - start) as usize];
            for at in (start..self.position).step_by(CHUNK as usize) {
                let chunk = &mut buffer[..CHUNK.min(self.position - at) as usize];
                source.read_at(chunk, at).map_err(|e| Error::io("read", path, e))?;
                files.check_space(&self.path, chunk.len() as u64)?;
                target.write_at(chunk, at).map_err(|e| Error::io("write", &self.path, e))?;
            }
        }
        Ok(invalid)
    }

    /// Advances `position` over the valid frames (batches with their on-disk framing) of `source` that end before byte
    /// `limit`, without copying them. Returns why the next frame is invalid, or `None` at the end of a sealed segment.
    fn scan(&mut self, source: &dyn File, limit: u64, seen: &mut BatchKinds) -> io::Result<Option<&'static str>> {
        let visible = Header { bytes: limit.min(self.header.bytes), ..self.header };
        let mut window = FrameScanner::new(source, &visible);
        while self.position + HEAD_LEN <= self.header.bytes {
            if self.position + HEAD_LEN > visible.bytes {
                return Ok(Some("no frame begins here"));
            }
            let (batch, end) = match window.frame(self.position)? {
                Ok(Frame::Pad) => break,
                Ok(Frame::Batch { batch, end }) => (*batch.header(), end),
                Err(reason) => return Ok(Some(reason)),
            };
            if batch.base_offset < self.end || batch.base_offset > self.end && self.header.compacted.is_none() {
                return Ok(Some("a batch does not start at the expected offset"));
            }
            seen.producer_ids |= batch.producer_id >= 0;
            seen.transactions |= batch.is_transactional();
            (self.position, self.end) = (end, batch.end_offset());
        }
        self.is_sealed = true;
        self.end = self.header.compacted.map_or(self.end, |compacted| compacted.end_offset);
        Ok(None)
    }

    /// Writes the segment header to the backup file, fsyncs the file and returns the size of its contents.
    ///
    /// The last segment of a log (`is_last`) keeps space for the end marker that seals it, so that a broker can use it
    /// as the active segment. An empty segment keeps its full size, because any batch must fit into it.
    pub(super) fn finish(&self, files: Files<'_>, is_last: bool) -> Result<u64> {
        let bytes = match self.header.compacted {
            None if !is_last => self.position,
            None if self.position > FIRST_FRAME => (self.position + HEAD_LEN).min(self.header.bytes),
            _ => self.header.bytes,
        };
        let write = || {
            let file = files.to.open(&self.path)?;
            file.write_at(&Header { bytes, ..self.header }.encode(), 0)?;
            file.set_len(bytes)?;
            file.sync_data()
        };
        write().map_err(|e| Error::io("write", &self.path, e))?;
        Ok(self.position)
    }

    pub(super) fn discard(self, files: Files<'_>) -> Result<()> {
        files.to.remove(&self.path).map_err(|e| Error::io("remove", &self.path, e))
    }
}

/// Returns whether the 8 bytes at `position` in a segment file are zero. The broker writes a frame's first 8 bytes
/// last, so zeros mean that no batch has been completely written there.
fn is_blank(source: &dyn File, position: u64) -> io::Result<bool> {
    let mut commit_word = [0; 8];
    source.read_at(&mut commit_word, position)?;
    Ok(is_zeros(&commit_word))
}
