//! Letting go of old segments: by bytes, age, records, what all groups have passed, or because somebody says so.
//!
//! The start of the log moves first, durably, and then files go: a crash between the two leaves files that the next
//! open removes, and never a log with a hole in it. Only what is on the disk is let go of, and never the last segment.
//!
//! As in Kafka, a limit on bytes or records deletes a segment only if at least the limit remains without it.
//!
//! Age compares a segment's [`retention_time`](Log::retention_time) with the clock:
//! - a clock that jumps back keeps records longer, and deletes nothing early;
//! - a clock that jumps forward cannot be told from time that has passed.

use std::ops::Range;
use std::time::Duration;

use crate::common::config::Retention;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::segments::{Freed, Piece, Unit};
use crate::storage::segment::{FIRST_FRAME, Found, Segment};

/// When a log lets go of what.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rule {
    pub(crate) retention: Retention,
    pub(crate) now: Timestamp,
    /// The least offset that any group has committed; `None` where no group has, or nobody knows.
    pub(crate) passed: Option<Offset>,
}

impl Log {
    /// The end of the last segment that a rule does not keep, if there is any: what lies before may go.
    pub(crate) fn end_of_old(&self, rule: &Rule) -> Option<Offset> {
        if self.fence().is_some() {
            return None;
        }
        let durable = self.flush.durable();
        let pieces = self.segments.pieces();
        let sealed = pieces.split_last().map_or(&[][..], |(_, sealed)| sealed);
        let on_disk = sealed.partition_point(|piece| piece.end <= durable);
        let sealed = &sealed[..on_disk];
        let Retention { bytes, age, records, until_consumed } = rule.retention;
        let passed = rule.passed.filter(|_| until_consumed).unwrap_or(0);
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

    /// Returns how many of the oldest segments can be deleted so that the others still store at least `limit`. A segment
    /// that cannot be read counts as empty.
    fn beyond_limit(&self, pieces: &[Piece], unit: Unit, limit: u64) -> usize {
        let (mut count, mut kept) = (pieces.len(), 0);
        while kept < limit && count > 0 {
            count -= 1;
            kept += pieces[count].stored(unit, || {
                let segment = self.segments.open(self, pieces[count].base).ok()?;
                Some(match unit {
                    Unit::Bytes => stored_bytes(&segment),
                    Unit::Records => self.stored_records(&segment),
                })
            });
        }
        count
    }

    /// Counts the records of a segment. Offsets that compaction has emptied and transaction markers are none.
    fn stored_records(&self, segment: &Segment) -> u64 {
        if segment.compacted().is_none() && !self.has_append_time(segment) {
            return segment.end_offset() - segment.base_offset();
        }
        let (mut position, mut records) = (FIRST_FRAME, 0);
        loop {
            match segment.at(position) {
                Found::Batch { batch, end } => {
                    let header = batch.header();
                    records += if header.is_control() { 0 } else { u64::from(header.records_count) };
                    position = end;
                }
                Found::Hole(hole) if hole.resume_offset.is_some() => position = hole.resume,
                Found::Hole(_) | Found::End => return records,
            }
        }
    }

    /// How many of the oldest have nothing that is younger. One that cannot be read goes with the one behind it.
    fn beyond_age(&self, sealed: &[Piece], now: Timestamp, age: Duration) -> usize {
        let mut count = 0;
        let mut ahead = 0;
        for (at, piece) in sealed.iter().enumerate() {
            let Ok(segment) = self.segments.open(self, piece.base) else { continue };
            if !is_older(self.retention_time(&segment, now), now, age) {
                ahead = segment.latest().0.saturating_sub(now.0).max(0).unsigned_abs();
                break;
            }
            count = at + 1;
        }
        self.segments.note_ahead(ahead);
        count
    }

    /// Returns the time from which the oldest segment ages, if it may be deleted: it must be sealed and durable. One that
    /// cannot be read is taken for the oldest of all.
    pub(crate) fn oldest_sealed(&self, now: Timestamp) -> Option<Timestamp> {
        let oldest = self.segments.open(self, self.first_to_go()?.base);
        Some(oldest.map_or(Timestamp(i64::MIN), |oldest| self.retention_time(&oldest, now)))
    }

    /// The end of that segment.
    pub(crate) fn end_of_oldest(&self) -> Option<Offset> {
        self.first_to_go().map(|oldest| oldest.end)
    }

    fn first_to_go(&self) -> Option<Piece> {
        let pieces = self.segments.pieces();
        let is_last = pieces.len() == 1;
        pieces.into_iter().next().filter(|oldest| !is_last && oldest.end <= self.flush.durable())
    }

    /// The end of the log, if all records of the last segment are older than `age`: then it is time for another. The
    /// segment may have to be read for that, so this is asked without the pen.
    pub(crate) fn end_if_expired(&self, now: Timestamp, age: Duration) -> Option<Offset> {
        let last = self.flush.last_segment()?;
        let end = last.end_offset();
        (end > last.base_offset() && is_older(self.retention_time(&last, now), now, age)).then_some(end)
    }

    /// Lets go of whole segments that lie before `offset`, as far as it is on the disk.
    ///
    /// # Errors
    /// [`Error::Io`] if the start of the log could not be moved: nothing is gone then.
    pub(crate) fn trim_to(&self, offset: Offset) -> Result<Freed> {
        let start = |log: &Self| log.segments.base_of(offset.min(log.flush.durable()));
        self.move_start(start)
    }

    /// Deletes a segment that was still active when the log start moved to its end, and has been sealed since. That is
    /// what happens on a replica that rolls after the leader has decided to delete.
    ///
    /// # Errors
    /// As [`trim_to`](Self::trim_to).
    pub(crate) fn delete_segments_before_start(&self) -> Result<Freed> {
        let removed = {
            let _arranging = self.segments.arrange();
            let start = self.start();
            let first = self.segments.base_of(start).filter(|first| !self.segments.before(*first).is_empty());
            let Some(first) = first else { return Ok(Freed::default()) };
            self.flush.note_start(self, start, first)?;
            self.segments.let_go_before(start, first)
        };
        Ok(self.segments.remove_files(self, &removed))
    }

    /// Deletes the files that were prepared to become segments. Returns whether there were any.
    pub(crate) fn delete_spares(&self) -> bool {
        self.segments.delete_spares(self)
    }

    /// Has the log begin at `offset`, wherever in a segment or batch that is; returns where it begins, which is further
    /// on if it did already.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] behind the end; [`Error::Fenced`] and [`Error::Io`] with nothing gone.
    pub(crate) fn delete_before(&self, offset: Offset) -> Result<Offset> {
        self.check_end(offset)?;
        // The start of a log is on the disk.
        self.sync_here(offset)?;
        self.move_start(|_| Some(offset))?;
        Ok(self.start())
    }

    /// Refuses an offset behind the end.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`], and as [`offsets`](Self::offsets).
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
            self.before_losing(start)?;
        }
        let removed = {
            let _arranging = self.segments.arrange();
            if start <= self.start() {
                return Ok(Freed::default());
            }
            // A replica's first file may be missing, and is repaired from where the others begin.
            let Some(first) = self.segments.base_of(start).or(self.is_replica().then_some(start)) else {
                return Ok(Freed::default());
            };
            if seeded_bug!("retention_files_before_start") {
                self.segments.remove_files(self, &self.segments.before(first));
            }
            self.flush.note_start(self, start, first)?;
            self.segments.let_go_before(start, first)
        };
        Ok(self.segments.remove_files(self, &removed))
    }
}

/// Returns the size of a segment's frames, without its header page and its unused rest.
fn stored_bytes(segment: &Segment) -> u64 {
    let end = segment.end_offset();
    segment.position_of(end).unwrap_or_else(|| segment.position_before(end)).saturating_sub(FIRST_FRAME)
}

/// Whether a record of that time is older than `age`.
pub(crate) fn is_older(time: Timestamp, now: Timestamp, age: Duration) -> bool {
    let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    time.0 < now.0.saturating_sub(age)
}
