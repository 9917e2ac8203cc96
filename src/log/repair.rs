//! Repair of a replica's corrupt segment, which is rewritten from its intact batches and those of other replicas.
//!
//! All replicas have the same batches at the same offsets, but each rolls and compacts its segments independently.
//! Missing data is therefore requested by offset. The new file uses the format of a compacted segment, which allows
//! gaps, and replaces the old file with compaction's swap protocol (format rule F-22). None of it is marked as clean,
//! because the other replica may have compacted less.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::compaction::Paused;
use crate::log::cursor::Cursor;
use crate::log::{Log, LogSpec};
use crate::storage::compaction::Output;
use crate::storage::file_name::FileName;

/// The part of the log that a repair rewrites.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Extent {
    /// Only the corrupt segment.
    Segment,
    /// All sealed segments, merged into one.
    AllSealed,
}

/// A repair in progress: the new file and the segments that it will replace. Dropping it deletes the unfinished file.
pub(crate) struct Repair {
    log: Arc<Log>,
    paused: Paused,
    /// The base offsets of the segments to replace. Empty if the repair restores a missing first segment.
    bases: Vec<Offset>,
    /// The offset range that the repaired segment will cover.
    offsets: Range<Offset>,
    /// The offset up to which the replacement segment file is written, initially 0.
    written_to: Offset,
    /// The replacement segment file, or `None` before its first batch is written.
    output: Option<Output>,
}

impl Log {
    /// Returns the first corrupt range in the segment of `offset`, or in the first segment if the log starts after
    /// `offset`.
    ///
    /// # Errors
    /// Returns read errors other than corruption.
    pub(crate) fn find_corruption(self: &Arc<Self>, offset: Offset) -> Result<Option<Arc<Corruption>>> {
        let offsets = self.segment_around(offset.max(self.start()));
        let end = offsets.end.min(self.end());
        let mut cursor = Cursor::new(Arc::clone(self), offsets.start.max(self.start()));
        loop {
            match cursor.next(end) {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(None),
                Err(Error::Damaged(damage)) => return Ok(Some(damage)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads about `bytes` bytes from offset `from` on to detect corruption. Returns the offset at which to continue,
    /// or `None` at the end of the log.
    pub(crate) fn scrub(self: &Arc<Self>, from: Offset, bytes: usize) -> Option<Offset> {
        let mut cursor = Cursor::new(Arc::clone(self), from.max(self.start()));
        let mut read = 0;
        while read < bytes {
            match cursor.next(self.end()) {
                Ok(fetched) => read += fetched?.len(),
                Err(Error::OffsetOutOfRange { offset, first, .. }) if offset < first => return Some(first),
                // Skip to the next segment. The repair reads the rest of this one.
                Err(_) => return Some(self.segment_around(cursor.position()).end).filter(|end| *end < self.end()),
            }
        }
        Some(cursor.position())
    }
}

impl Repair {
    /// Starts repairing the corruption at `offset`. Returns `None` if the repair has to wait, because a compaction or
    /// another repair is running or the segment is not sealed.
    ///
    /// # Errors
    /// [`Error::Fenced`], [`Error::Io`], [`Error::Closed`].
    pub(crate) fn begin(log: &Arc<Log>, offset: Offset, extent: Extent) -> Result<Option<Self>> {
        let Some(paused) = Paused::new(log)? else { return Ok(None) };
        // The recovery point is a byte position in a file, so only segments before it may be rewritten.
        log.flush.checkpoint_past_sealed(log)?;
        let damaged = log.segment_around(offset);
        let Some(limit) = log.flush.recovery_segment().filter(|limit| damaged.end <= *limit) else { return Ok(None) };
        log.flush.persist_recovery_point(log)?;
        let offsets = match extent {
            Extent::Segment => damaged,
            Extent::AllSealed => log.segment_around(log.start()).start..limit,
        };
        let bases = log.segments.bases().into_iter().filter(|base| offsets.contains(base)).collect();
        Ok(Some(Self { log: Arc::clone(log), paused, bases, offsets, written_to: 0, output: None }))
    }

    /// Returns the offsets that remain to be written to the replacement segment file. Offsets below the log start are
    /// excluded.
    pub(crate) fn rest(&self) -> Range<Offset> {
        self.written_to.max(self.offsets.start).max(self.log.start())..self.offsets.end
    }

    /// Returns the current size of the replacement segment file in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.output.as_ref().map_or(0, Output::len)
    }

    /// Copies this replica's own batches to the replacement segment file, up to the next corrupt range. Returns that
    /// range, or `None` if all remaining offsets were copied.
    ///
    /// # Errors
    /// [`Error::StorageFull`], or a read error other than corruption.
    pub(crate) fn copy_local_batches(&mut self) -> Result<Option<Range<Offset>>> {
        let Range { start, end } = self.rest();
        let mut cursor = Cursor::new(Arc::clone(&self.log), start);
        loop {
            match cursor.next(end) {
                Ok(Some(fetched)) => self.put(&fetched.batch()?)?,
                Ok(None) => return Ok(None),
                Err(Error::Damaged(damage)) => return Ok(Some(cursor.position()..damage.to.min(end))),
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds another replica's next batch to fill the missing offsets before `until`. If `batch` is `None` or starts at
    /// or after `until`, those offsets are treated as empty. Returns `false` if the batch fails its checksum or does
    /// not fit the missing range.
    ///
    /// # Errors
    /// [`Error::StorageFull`], [`Error::Io`], [`Error::Closed`].
    pub(crate) fn take(&mut self, batch: Option<&BatchView<'_>>, until: Offset) -> Result<bool> {
        let Some(batch) = batch.filter(|batch| batch.header().base_offset < until) else {
            self.written_to = until;
            return Ok(true);
        };
        let header = batch.header();
        if batch.verify().is_err() || header.end_offset() <= self.rest().start {
            return Ok(false);
        }
        let is_first_missing = self.bases.first() != Some(&self.offsets.start);
        if is_first_missing && self.written_to == 0 {
            // The log may begin within the batch.
            self.offsets.start = self.offsets.start.min(header.base_offset);
        }
        if header.base_offset >= self.written_to.max(self.offsets.start) && header.end_offset() <= until {
            self.put(batch)?;
        } else if header.records_count == 0 {
            // A replica that joined after a compaction has one empty batch in place of many removed ones.
            self.written_to = header.end_offset().min(until);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn put(&mut self, batch: &BatchView<'_>) -> Result<()> {
        let output = self.take_output()?;
        let output = self.output.insert(output);
        output.put(batch.bytes()).map_err(|e| self.log.space_error("write", output.path(), e, output.len()))?;
        self.written_to = batch.header().end_offset();
        Ok(())
    }

    fn take_output(&mut self) -> Result<Output> {
        if let Some(output) = self.output.take() {
            return Ok(output);
        }
        let LogSpec { fs, dir, owner, .. } = &self.log.spec;
        let base = self.offsets.start;
        let begun = self.log.with_names(|| Output::begin(&**fs, dir, base, *owner))?;
        begun.map_err(|e| self.log.space_error("create", &FileName::Cleaned(base).path(dir), e, 0))
    }

    /// Copies the corrupt segment file to the quarantine directory and swaps in the repaired one. Returns `false` if
    /// retention has deleted the old segments in the meantime.
    ///
    /// # Errors
    /// [`Error::StorageFull`], [`Error::Io`], [`Error::Closed`].
    pub(crate) fn finish(mut self, damage: &Corruption) -> Result<bool> {
        let output = self.take_output()?;
        let path = output.path().to_path_buf();
        let needed = output.len();
        let finished = output.finish(self.log.file_cache(), self.offsets.end, self.offsets.start, self.offsets.end);
        let segment = finished.map_err(|e| self.log.space_error("write", &path, e, needed))?;
        self.log.spec.quarantine.save_copy(&*self.log.spec.fs, &damage.path);
        self.paused.swap(&self.bases, segment)
    }
}

impl Drop for Repair {
    fn drop(&mut self) {
        self.log.remove_output(self.offsets.start);
    }
}
