//! Copies the valid frames of one segment, incrementally.
//!
//! Frames keep their positions and the header keeps its generation, because checksums depend on both (F-10). Only the
//! size in the header changes: the copy is cut down to its content.

use std::ops::Range;
use std::path::PathBuf;

use crate::broker::backup::files::Files;
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::storage::frame::{FrameLocation, HEAD_LEN, Head, Kind};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::Header;
use crate::storage::view::{Found, FramePosition, LogTail, OpenSegment, PartitionView, WalkEnd};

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
    /// The last copied frame if it was open, and so has to be copied again.
    open: Option<FramePosition>,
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
        Ok(Self {
            header,
            path,
            position: FIRST_FRAME,
            end: header.base_offset,
            open: None,
            is_sealed: false,
            skipped: Vec::new(),
        })
    }

    /// Copies the new frames (batches with their on-disk framing) of `source` to the backup, and notes their kinds in `seen`.
    /// Returns the end of the log, if that is in this segment.
    pub(super) fn extend(
        &mut self,
        files: Files<'_>,
        view: &PartitionView<'_>,
        source: &OpenSegment,
        seen: &mut BatchKinds,
    ) -> Result<Option<LogTail>> {
        let mut at = self.open.unwrap_or(FramePosition { position: self.position, offset: self.end });
        let mut runs = Vec::<Range<u64>>::new();
        let write = |bytes: &[u8], position| {
            files.check_space(&self.path, bytes.len() as u64)?;
            let target = files.to.open(&self.path).map_err(|e| Error::io("open", &self.path, e))?;
            target.write_at(bytes, position).map_err(|e| Error::io("write", &self.path, e))
        };
        let end = view.walk(source, &mut at, &mut |found| {
            self.open = None;
            match found {
                Found::Batch { batch, frame, is_open: true } => {
                    let place = FrameLocation { generation: self.header.generation, position: frame.start };
                    let head = Head::new(place, Kind::Batch, batch.bytes().len() as u32, batch.bytes());
                    write(&[&head.encode(place), batch.bytes()].concat(), frame.start)?;
                    self.open = Some(FramePosition { position: frame.start, offset: batch.header().base_offset });
                }
                Found::Batch { batch, frame, is_open: false } => {
                    seen.producer_ids |= batch.header().producer_id >= 0;
                    seen.transactions |= batch.header().is_transactional();
                    let before = runs.pop_if(|run| run.end == frame.start);
                    runs.push(before.map_or(frame.start, |run| run.start)..frame.end);
                }
                Found::Corrupt(damage) => self.skipped.push(files.skip_in(view, damage)?),
            }
            Ok(true)
        })?;
        for run in runs {
            // Closed frames never change, so these are the bytes that were just checked.
            let mut buffer = vec![0; CHUNK.min(run.end - run.start) as usize];
            for at in run.clone().step_by(CHUNK as usize) {
                let chunk = &mut buffer[..CHUNK.min(run.end - at) as usize];
                source.file.read_at(chunk, at).map_err(|e| source.unreadable(e))?;
                write(chunk, at)?;
            }
        }
        (self.position, self.end, self.is_sealed) = (at.position, at.offset, matches!(end, WalkEnd::Sealed));
        Ok(if let WalkEnd::Tail(tail) = end { Some(tail) } else { None })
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
