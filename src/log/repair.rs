//! Writing a replica's damaged segment anew, from its own good batches and from those of other replicas.
//!
//! Replicas have the same batches at the same offsets, but each has its own segments, and compacts when it likes. So what
//! is lacking is asked for by offsets, and the new file is of compaction's kind, which may have gaps, and takes the old
//! one's place in compaction's way (F-22). Nothing in it counts as clean: another replica may have kept more.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::common::error::{Damage, Error, Result};
use crate::common::types::Offset;
use crate::log::compaction::Paused;
use crate::log::cursor::Cursor;
use crate::log::{Log, LogSpec};
use crate::storage::compaction::Output;
use crate::storage::file_name::FileName;

/// What is written anew.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Extent {
    /// The damaged segment.
    Segment,
    /// All sealed segments, as one.
    AllSealed,
}

/// A file being written, and what it is to replace. Dropped, it leaves nothing.
pub(crate) struct Repair {
    log: Arc<Log>,
    paused: Paused,
    /// Of the segments that it replaces; none where the log's first file is missing.
    bases: Vec<Offset>,
    /// Its base offset, and the one behind it.
    offsets: Range<Offset>,
    /// Up to here it is written; 0 at first.
    written_to: Offset,
    /// `None` before the first batch.
    output: Option<Output>,
}

impl Log {
    /// The first damage in the segment of `offset`, or in the first one if the log begins behind it.
    ///
    /// # Errors
    /// As a read.
    pub(crate) fn find_damage(self: &Arc<Self>, offset: Offset) -> Result<Option<Arc<Damage>>> {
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

    /// Reads about so many bytes from an offset on, only so that damage is met. Where to go on; `None` at the end.
    pub(crate) fn scrub(self: &Arc<Self>, from: Offset, bytes: usize) -> Option<Offset> {
        let (mut cursor, mut read) = (Cursor::new(Arc::clone(self), from.max(self.start())), 0);
        while read < bytes {
            match cursor.next(self.end()) {
                Ok(fetched) => read += fetched?.len(),
                Err(Error::OffsetOutOfRange { offset, first, .. }) if offset < first => return Some(first),
                // Whoever repairs it reads the rest of the segment.
                Err(_) => return Some(self.segment_around(cursor.position()).end).filter(|end| *end < self.end()),
            }
        }
        Some(cursor.position())
    }

    /// Whether `offset` lies in the last segment, which cannot be replaced.
    pub(crate) fn is_in_active_segment(&self, offset: Offset) -> bool {
        self.segment_around(offset).end == Offset::MAX
    }

    /// The offsets of a segment, with those of files that are missing behind it; or of what is missing before the first.
    fn segment_around(&self, offset: Offset) -> Range<Offset> {
        let bases = self.segments.bases();
        let (before, behind) = bases.split_at(bases.partition_point(|base| *base <= offset));
        before.last().copied().unwrap_or_else(|| self.start())..behind.first().copied().unwrap_or(Offset::MAX)
    }
}

impl Repair {
    /// Begins to repair damage at `offset`. `None`: not now, since the log is being compacted or the segment is not sealed.
    ///
    /// # Errors
    /// [`Error::Fenced`], [`Error::Io`], [`Error::Closed`].
    pub(crate) fn begin(log: &Arc<Log>, offset: Offset, extent: Extent) -> Result<Option<Self>> {
        let Some(paused) = Paused::new(log)? else { return Ok(None) };
        // What is written anew must lie before every recovery to come: one begins at a byte of a file.
        log.flush.pass_sealed(log)?;
        let damaged = log.segment_around(offset);
        let Some(limit) = log.flush.recovery_segment().filter(|limit| damaged.end <= *limit) else { return Ok(None) };
        log.flush.hold_recovery_point(log)?;
        let offsets = match extent {
            Extent::Segment => damaged,
            Extent::AllSealed => log.segment_around(log.start()).start..limit,
        };
        let bases = log.segments.bases().into_iter().filter(|base| offsets.contains(base)).collect();
        Ok(Some(Self { log: Arc::clone(log), paused, bases, offsets, written_to: 0, output: None }))
    }

    /// The offsets that are still to be written. What the log has let go of nobody need have.
    pub(crate) fn rest(&self) -> Range<Offset> {
        self.written_to.max(self.offsets.start).max(self.log.start())..self.offsets.end
    }

    /// The file's size so far, in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.output.as_ref().map_or(0, Output::len)
    }

    /// Takes this replica's batches as far as they are good. The offsets that are lacking then; `None` at the end.
    ///
    /// # Errors
    /// [`Error::StorageFull`], and as a read.
    pub(crate) fn keep_own(&mut self) -> Result<Option<Range<Offset>>> {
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

    /// Takes the next batch of another replica, as far as it lies before `until`; `None` says that there is none. Whether
    /// it was taken: not if its checksum does not hold, or it does not fit in.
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
            // A replica that came after a compaction has one empty batch for many that had gone.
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
        let (LogSpec { fs, dir, owner, .. }, base) = (&self.log.spec, self.offsets.start);
        let begun = self.log.with_names(|| Output::begin(&**fs, dir, base, *owner))?;
        begun.map_err(|e| self.log.space_error("create", &FileName::Cleaned(base).path(dir), e, 0))
    }

    /// Puts the damaged file aside, and the new one in its place. Whether it has: not if retention was there meanwhile.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub(crate) fn finish(mut self, damage: &Damage) -> Result<bool> {
        let output = self.take_output()?;
        let (path, needed) = (output.path().to_path_buf(), output.len());
        let finished = output.finish(self.offsets.end, self.offsets.start);
        let segment = finished.map_err(|e| self.log.space_error("write", &path, e, needed))?;
        self.log.spec.quarantine.put_aside(&*self.log.spec.fs, &damage.path);
        self.paused.swap(&self.bases, segment)
    }
}

impl Drop for Repair {
    fn drop(&mut self) {
        self.log.remove_output(self.offsets.start);
    }
}
