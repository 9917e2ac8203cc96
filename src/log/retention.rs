//! Retention: deletes old segments by size, age, record count, consumer progress, or on request.
//!
//! The new log start offset is persisted before any file is deleted. A crash in between leaves files that the next open
//! removes, never a hole in the log. Only fsynced segments are deleted, and never the active one.
//!
//! As in Kafka, a limit on bytes or records deletes a segment only if at least the limit remains without it.
//!
//! Age compares a segment's [`retention_time`](Log::retention_time) with the clock:
//! - a clock that jumps back keeps records longer, and deletes nothing early;
//! - a clock that jumps forward is indistinguishable from elapsed time.

use std::ops::Range;
use std::time::Duration;

use crate::alert::Alert;
use crate::common::config::Retention;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::segments::{Freed, SegmentEntry, Unit};
use crate::storage::segment::reader::FrameReader;
use crate::storage::segment::{FIRST_FRAME, FrameRead, Segment};

/// The inputs of one retention check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionCheck {
    pub(crate) retention: Retention,
    pub(crate) now: Timestamp,
    /// The lowest offset that any group has committed, or `None` if no group has committed or the offsets are unknown.
    pub(crate) min_committed: Option<Offset>,
}

impl Log {
    /// Returns the end offset of the last segment that `rule` allows to be deleted, or `None` if all segments are kept.
    pub(crate) fn deletable_end(&self, rule: &RetentionCheck) -> Option<Offset> {
        self.deletable_end_below(rule, self.flush.flushed())
    }

    /// Returns whether `rule` would allow more segments to be deleted if they were fsynced.
    pub(crate) fn has_unflushed_deletable(&self, rule: &RetentionCheck) -> bool {
        self.deletable_end_below(rule, Offset::MAX).is_some_and(|end| end > self.flush.flushed())
    }

    /// Has the size limits applied soon, because the log has rolled a segment.
    pub(super) fn note_rolled(&self) {
        let config = self.settings().config();
        let has_limit = config.retention.bytes.or(config.retention.records).is_some();
        if config.has_retention() && (has_limit || !self.spec.budget.is_below_mark(0)) {
            self.spec.budget.note_rolled(self.partition_key());
        }
    }

    fn deletable_end_below(&self, rule: &RetentionCheck, flushed: Offset) -> Option<Offset> {
        if self.failure().is_some() {
            return None;
        }
        let pieces = self.segments.entries();
        let sealed = pieces.split_last().map_or(&[][..], |(_, sealed)| sealed);
        let on_disk = sealed.partition_point(|piece| piece.end <= flushed);
        let sealed = &sealed[..on_disk];
        let Retention { bytes, age, records, until_consumed } = rule.retention;
        let passed = rule.min_committed.filter(|_| until_consumed).unwrap_or(0);
        let counts = [
            bytes.map_or(0, |limit| self.beyond_limit(&pieces, Unit::Bytes, limit).min(sealed.len())),
            // A log has no more records than offsets, so as a rule nothing has to be counted.
            records
                .filter(|limit| sealed.first().is_some_and(|oldest| self.end() - oldest.end >= *limit))
                .map_or(0, |limit| self.beyond_limit(&pieces, Unit::Records, limit).min(sealed.len())),
            sealed.partition_point(|piece| piece.end <= passed),
            age.map_or(0, |age| self.beyond_age(sealed, rule.now, age)),
        ];
        let last = counts.into_iter().max().and_then(|count| count.checked_sub(1))?;
        Some(sealed[last].end)
    }

    /// Returns how many of the oldest segments in `pieces` can be deleted so that the others still store at least
    /// `limit` bytes or records, depending on `unit`. A segment that cannot be read counts as empty.
    fn beyond_limit(&self, pieces: &[SegmentEntry], unit: Unit, limit: u64) -> usize {
        let mut count = pieces.len();
        let mut kept = 0;
        while kept < limit && count > 0 {
            count -= 1;
            kept += pieces[count].stored(unit, || {
                let segment = self.segments.open(self, pieces[count].base).ok()?;
                Some(match unit {
                    Unit::Bytes => stored_bytes(&segment)?,
                    Unit::Records => self.stored_records(&segment).ok()?,
                })
            });
        }
        count
    }

    /// Returns the size of all batches and their framing in bytes, without the unused space of their segments.
    #[allow(dead_code, reason = "only the Kafka listener reports this size")]
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes_from(0)
    }

    /// Returns the part of [`stored_bytes`](Self::stored_bytes) from about the batch that has `offset`.
    pub(crate) fn stored_bytes_from(&self, offset: Offset) -> u64 {
        let bytes = |entry: &SegmentEntry| {
            let open = || self.segments.open(self, entry.base).ok();
            let skipped =
                if offset > entry.base { open().and_then(|segment| bytes_before(&segment, offset)) } else { None };
            entry.stored(Unit::Bytes, || stored_bytes(&*open()?)).saturating_sub(skipped.unwrap_or(0))
        };
        self.segments.entries().iter().filter(|entry| entry.end > offset).map(bytes).sum()
    }

    /// Counts the records of a segment, excluding transaction markers and offsets that compaction has emptied.
    fn stored_records(&self, segment: &Segment) -> std::io::Result<u64> {
        if segment.compacted().is_none() && !self.has_append_time(segment.file()) {
            let offsets = segment.base_offset()..segment.end_offset();
            return Ok(offsets.end - offsets.start - self.losses.count_within(offsets));
        }
        segment.file().close_frame();
        let mut position = FIRST_FRAME;
        let mut records = 0;
        let mut reader = FrameReader::default();
        loop {
            match reader.at(segment, position)? {
                FrameRead::Batch { batch, end } => {
                    let header = batch.header();
                    records += if header.is_control() { 0 } else { u64::from(header.records_count) };
                    position = end;
                }
                FrameRead::Hole(hole) if hole.resume_offset.is_some() => position = hole.resume,
                FrameRead::Hole(_) | FrameRead::End => return Ok(records),
            }
        }
    }

    /// Returns how many of the oldest segments hold only records older than `age`. An unreadable segment is deleted
    /// together with the next readable one.
    fn beyond_age(&self, sealed: &[SegmentEntry], now: Timestamp, age: Duration) -> usize {
        let mut count = 0;
        let mut ahead = 0;
        for (at, piece) in sealed.iter().enumerate() {
            let Ok(segment) = self.segments.open(self, piece.base) else { continue };
            let Ok(latest) = segment.latest() else { continue };
            if !is_older(self.retention_time_of(segment.file(), latest, now), now, age) {
                ahead = latest.0.saturating_sub(now.0).max(0).unsigned_abs();
                break;
            }
            count = at + 1;
        }
        self.segments.note_ahead(ahead);
        count
    }

    /// Returns the time from which the oldest segment's age is measured, if that segment is sealed and fsynced.
    ///
    /// A corrupt segment counts as infinitely old. Another error may pass, so the next segment's time stands in, or else `now`.
    pub(crate) fn oldest_sealed(&self, now: Timestamp) -> Option<Timestamp> {
        let oldest = self.oldest_deletable()?;
        let time_of = |base| self.segments.open(self, base).and_then(|segment| self.retention_time(&segment, now));
        Some(match time_of(oldest.base) {
            Ok(time) => time,
            Err(error) if error.is_corrupt() => Timestamp(i64::MIN),
            // An empty segment has no time.
            Err(_) => time_of(oldest.end).ok().filter(|time| time.0 != i64::MIN).unwrap_or(now),
        })
    }

    /// Returns the end offset of the oldest segment, if that segment is sealed and fsynced.
    pub(crate) fn end_of_oldest(&self) -> Option<Offset> {
        self.oldest_deletable().map(|oldest| oldest.end)
    }

    fn oldest_deletable(&self) -> Option<SegmentEntry> {
        let pieces = self.segments.entries();
        let is_last = pieces.len() == 1;
        pieces.into_iter().next().filter(|oldest| !is_last && oldest.end <= self.flush.flushed())
    }

    /// Returns the log end offset if all records of the active segment are older than `age`, which means that the log
    /// should roll. This may read the segment, so call it without the append lock.
    pub(crate) fn end_if_expired(&self, now: Timestamp, age: Duration) -> Option<Offset> {
        let last = self.flush.last_segment()?;
        let end = last.end_offset();
        (end > last.base_offset() && is_older(self.retention_time_of(&last, last.latest().ok()?, now), now, age))
            .then_some(end)
    }

    /// Deletes the fsynced segments that end at or before `offset`, unless they are [held](crate::log::holds).
    ///
    /// # Errors
    /// [`Error::Io`] if the new log start offset could not be persisted. Nothing is deleted in that case.
    pub(crate) fn trim_to(&self, offset: Offset) -> Result<Freed> {
        let start = self.segments.base_of(offset.min(self.flush.flushed()));
        self.move_start(|log| log.segments.base_of(log.spec.workers.holds.limit(log, start?)))
    }

    /// Tries again to delete the files of deleted segments, unless the log has been closed. Raises an alert for one that stays.
    pub(crate) fn retry_removals(&self) {
        if !self.segments.is_abandoned()
            && self.failure().is_none()
            && let Err(error) = self.segments.retry_removals(self)
        {
            self.alert_unremoved(error.to_string());
        }
    }

    /// Raises an alert, once, for the file of a deleted segment that still takes space.
    pub(crate) fn alert_unremoved(&self, reason: String) {
        self.spec.alerts.raise_once(Alert::RemovalFailed { partition: self.partition().clone(), reason });
    }

    /// Deletes the sealed segments that lie entirely before the log start offset.
    ///
    /// Such a segment remains if it was still active when the log start moved to its end. This happens on a replica
    /// that rolls its log only after it has applied the leader's deletion.
    ///
    /// # Errors
    /// [`Error::Io`] if the log start offset could not be persisted. Nothing is deleted in that case.
    pub(crate) fn delete_segments_before_start(&self) -> Result<Freed> {
        let removed = {
            let _arranging = self.segments.lock_for_edit();
            let start = self.start();
            let first = self.segments.base_of(start).filter(|first| !self.segments.before(*first).is_empty());
            let Some(first) = first else { return Ok(Freed::default()) };
            self.flush.persist_log_start(self, start, first)?;
            self.segments.unlink_before(start, first)
        };
        Ok(self.segments.remove_files(self, &removed))
    }

    /// Deletes the preallocated segment files. Returns whether any were deleted.
    pub(crate) fn delete_preallocated(&self) -> bool {
        self.segments.delete_preallocated(self)
    }

    /// Advances the log start offset to `offset`, which may be inside a segment or batch. Returns the log start offset,
    /// which is greater than `offset` if the log already started later.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is past the log end. [`Error::Fenced`] or [`Error::Io`] after a disk
    /// error, in which case nothing is deleted.
    pub(crate) fn delete_before(&self, offset: Offset) -> Result<Offset> {
        self.check_end(offset)?;
        // The log start offset must not exceed the flushed offset.
        self.sync_local(offset)?;
        self.spec.workers.holds.clear(self, offset)?;
        self.move_start(|_| Some(offset))?;
        Ok(self.start())
    }

    /// Checks that `offset` is not past the log end offset.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], or an error of [`offsets`](Self::offsets).
    pub(crate) fn check_end(&self, offset: Offset) -> Result<()> {
        if offset <= self.end() {
            return Ok(());
        }
        let Range { start: first, end } = self.offsets()?;
        if offset <= end {
            return Ok(());
        }
        Err(Error::OffsetOutOfRange { partition: self.partition().clone(), offset, first, end })
    }

    fn move_start(&self, to: impl FnOnce(&Self) -> Option<Offset>) -> Result<Freed> {
        let Some(start) = to(self) else { return Ok(Freed::default()) };
        if start > self.start() {
            self.before_truncation(start)?;
        }
        let removed = {
            let _arranging = self.segments.lock_for_edit();
            if start <= self.start() {
                return Ok(Freed::default());
            }
            // The first segment may be missing. On a replica, its repair then starts at the log start offset of the other
            // replicas.
            let first = self.segments.base_of(start).unwrap_or(start);
            if seeded_bug!("retention_files_before_start") {
                self.segments.remove_files(self, &self.segments.before(first));
            }
            self.flush.persist_log_start(self, start, first)?;
            self.segments.unlink_before(start, first)
        };
        Ok(self.segments.remove_files(self, &removed))
    }
}

/// Returns the size of a segment's batches and their framing in bytes, excluding its header page and its unused space.
fn stored_bytes(segment: &Segment) -> Option<u64> {
    bytes_before(segment, segment.end_offset())
}

fn bytes_before(segment: &Segment, end: Offset) -> Option<u64> {
    let estimate = || segment.position_before(&mut FrameReader::default(), end);
    Some(segment.position_of(end).ok()?.unwrap_or_else(estimate).saturating_sub(FIRST_FRAME))
}

/// Returns whether `time` is more than `age` before `now`.
pub(crate) fn is_older(time: Timestamp, now: Timestamp, age: Duration) -> bool {
    let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    time.0 < now.0.saturating_sub(age)
}
