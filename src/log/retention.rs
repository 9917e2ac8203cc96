//! Letting go of old segments: by bytes, age, records, what all groups have passed, or because somebody says so.
//!
//! The start of the log moves first, durably, and then files go: a crash between the two leaves files that the next
//! open removes, and never a log with a hole in it. Only what is on the disk is let go of, and never the last segment.
//!
//! Age goes by a segment's latest timestamp, which producers may have chosen, against the clock of now:
//! - a clock that jumps back keeps records longer, by as much as it jumped, and lets go of nothing early;
//! - a timestamp in the future keeps its segment, and what is behind it, until then and the age after: the metric
//!   [`oldest_ahead_ms`](crate::PartitionMetrics::oldest_ahead_ms) says so, and the other limits do not care;
//! - a clock that jumps forward cannot be told from time that has passed.

use std::ops::Range;
use std::time::Duration;

use crate::config::Retention;
use crate::error::{Error, Result};
use crate::log::Log;
use crate::log::segments::{Freed, Piece};
use crate::types::{Offset, Timestamp};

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
            bytes.map_or(0, |limit| self.beyond_bytes(sealed, &pieces, limit)),
            records
                .map_or(0, |limit| sealed.partition_point(|piece| self.end() - piece.base.max(self.start()) > limit)),
            sealed.partition_point(|piece| piece.end <= passed),
            age.map_or(0, |age| self.beyond_age(sealed, rule.now, age)),
        ];
        let last = counts.into_iter().max().and_then(|count| count.checked_sub(1))?;
        Some(sealed[last].end)
    }

    /// How many of the oldest have to go until all together take no more than `limit`.
    fn beyond_bytes(&self, sealed: &[Piece], all: &[Piece], limit: u64) -> usize {
        let mut left: u64 = all.iter().map(|piece| self.segments.bytes_of(self, piece)).sum();
        let mut count = 0;
        while left > limit && count < sealed.len() {
            left -= self.segments.bytes_of(self, &sealed[count]);
            count += 1;
        }
        count
    }

    /// How many of the oldest have nothing that is younger. One that cannot be read goes with the one behind it.
    fn beyond_age(&self, sealed: &[Piece], now: Timestamp, age: Duration) -> usize {
        let mut count = 0;
        let mut ahead = 0;
        for (at, piece) in sealed.iter().enumerate() {
            let Some(latest) = self.latest_of(piece) else { continue };
            if !is_older(latest, now, age) {
                ahead = latest.0.saturating_sub(now.0).max(0).unsigned_abs();
                break;
            }
            count = at + 1;
        }
        self.segments.note_ahead(ahead);
        count
    }

    /// The latest timestamp of a segment; `None` if it cannot be read.
    pub(crate) fn latest_of(&self, piece: &Piece) -> Option<Timestamp> {
        self.segments.open(self, piece.base).ok().map(|segment| segment.latest())
    }

    /// The latest timestamp of the oldest segment, if that may go: not the last one, nor what is not on the disk. One
    /// that cannot be read is taken for the oldest of all.
    pub(crate) fn oldest_sealed(&self) -> Option<Timestamp> {
        let oldest = self.first_to_go()?;
        Some(self.latest_of(&oldest).unwrap_or(Timestamp(i64::MIN)))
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
        (end > last.base_offset() && is_older(last.latest(), now, age)).then_some(end)
    }

    /// Lets go of whole segments that lie before `offset`, as far as it is on the disk.
    ///
    /// # Errors
    /// [`Error::Io`] if the start of the log could not be moved: nothing is gone then.
    pub(crate) fn trim_to(&self, offset: Offset) -> Result<Freed> {
        let start = |log: &Self| log.segments.base_of(offset.min(log.flush.durable()));
        self.move_start(start)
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

/// Whether a record of that time is older than `age`.
pub(crate) fn is_older(time: Timestamp, now: Timestamp, age: Duration) -> bool {
    let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    time.0 < now.0.saturating_sub(age)
}
