//! `read_committed` for one reader of one partition.
//!
//! Batches outside transactions pass after a look at their header. At a transactional batch the filter scans ahead for
//! the marker, and then delivers the batch, drops it, or leaves the cursor in front of it until the marker is appended.

use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::header::BatchHeader;
use crate::batch::outcomes::Outcomes;
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::batch_cursor::{BatchCursor, Fetched};

/// The part of `read_committed` that differs between an open log and a follower: where the last stable offset comes from,
/// and how to scan for markers while the partition changes.
pub(crate) trait MarkerSource {
    type Cursor: BatchCursor;

    /// Notes that the reader starts at the cursor's position. Transactions that are open there also block it.
    fn restart(&mut self, cursor: &Self::Cursor);

    /// Returns whether a batch outside a transaction would need no scan now.
    fn is_clear(&self) -> bool;

    /// Returns whether the filter should read from the cursor. It is called before each read. `blocked` is the offset
    /// that the reader is waiting to become stable.
    fn may_read(&mut self, cursor: &Self::Cursor, blocked: Option<Offset>) -> Result<bool>;

    /// Scans until the outcome of `batch` and of all transactions before it is known. `cursor` has just returned the
    /// batch, and `position` is the first of its offsets that the reader wants.
    fn scan(&mut self, cursor: &Self::Cursor, batch: &BatchView<'_>, position: Offset) -> Result<Scanned<'_>>;

    /// Returns whether compaction has removed the batch. A slow reader can still get it from the old segment file.
    ///
    /// Compaction may also have removed the batch's abort marker. The scan would then mistake the producer's next commit
    /// marker for the outcome of this batch.
    fn is_compacted_away(&mut self, cursor: &Self::Cursor, header: &BatchHeader, position: Offset) -> Result<bool>;
}

/// The storage of the batches that are read with the marker source `S`.
pub(crate) type BodyOf<S> = <<S as MarkerSource>::Cursor as BatchCursor>::Body;

/// The result of [`MarkerSource::scan`].
pub(crate) enum Scanned<'a> {
    /// The batch has no records of a transaction, and no open transaction precedes it.
    NoOutcome,
    /// The batch's transaction has ended, and is among these.
    Known(&'a Outcomes),
    /// The reader has to wait until every transaction that began before this offset has ended.
    WaitFor(Offset),
}

/// A `read_committed` filter over a cursor. It drops the batches of aborted transactions and stops at those of open
/// ones.
pub(crate) struct ReadCommittedFilter<S> {
    pub(crate) source: S,
    /// The cursor's offset after the filter's last read. If the cursor is elsewhere now, the reader has done a seek.
    position: Option<Offset>,
    /// The offset that the reader waits to become stable.
    pub(crate) blocked: Option<Offset>,
    /// The batches that were dropped because corruption has made the outcome of their transaction unknown.
    pub(crate) skipped: Vec<Corruption>,
}

impl<S: MarkerSource> ReadCommittedFilter<S> {
    pub(crate) fn new(source: S) -> Box<Self> {
        Box::new(Self { source, position: None, blocked: None, skipped: Vec::new() })
    }

    /// Returns the next batch that a `read_committed` reader may see, or `None` if there is none yet. The cursor moves
    /// past aborted batches even if the result is `None` or an error.
    ///
    /// # Errors
    /// The errors of the cursor and the source. [`Error::Damaged`] for a batch whose marker may be among corrupt batches.
    pub(crate) fn next(&mut self, cursor: &mut S::Cursor, visible: Offset) -> Result<Option<Fetched<BodyOf<S>>>> {
        if self.position != Some(cursor.position()) {
            self.blocked = None;
            self.source.restart(cursor);
        }
        let next = self.next_committed(cursor, visible);
        self.position = Some(cursor.position());
        next
    }

    /// Returns whether every batch outside a transaction would be delivered now. The reader may then take such batches
    /// from the cursor itself, and must call [`passed_to`](Self::passed_to) afterwards.
    pub(crate) fn is_clear(&self) -> bool {
        self.source.is_clear() && self.blocked.is_none()
    }

    /// Notes that the reader has moved the cursor to `position` by reading, not by a seek.
    pub(crate) fn passed_to(&mut self, position: Offset) {
        self.position = Some(position);
    }

    /// Returns whether the reader is waiting for a transaction marker.
    pub(crate) fn is_blocked(&self, cursor: &S::Cursor) -> bool {
        self.blocked.is_some() && self.position == Some(cursor.position())
    }

    fn next_committed(&mut self, cursor: &mut S::Cursor, visible: Offset) -> Result<Option<Fetched<BodyOf<S>>>> {
        let blocked = self.blocked.take();
        if !self.source.may_read(cursor, blocked)? {
            self.blocked = blocked;
            return Ok(None);
        }
        loop {
            let position = cursor.position();
            let Some(fetched) = cursor.next_batch(visible)? else { return Ok(None) };
            let position = position.max(fetched.base_offset());
            match fetched.batch().and_then(|batch| self.classify(cursor, &batch, position)) {
                Ok(Verdict::Deliver) => return Ok(Some(fetched)),
                Ok(Verdict::Drop) => {}
                waits_or_failed => {
                    cursor.rewind(position);
                    return waits_or_failed.map(|_| None);
                }
            }
        }
    }

    /// Decides whether to deliver `batch`, drop it, or wait for a transaction marker.
    fn classify(&mut self, cursor: &S::Cursor, batch: &BatchView<'_>, position: Offset) -> Result<Verdict> {
        let outcomes = match self.source.scan(cursor, batch, position)? {
            Scanned::NoOutcome => return Ok(Verdict::Deliver),
            Scanned::Known(outcomes) => outcomes,
            Scanned::WaitFor(end) => {
                self.blocked = Some(end);
                return Ok(Verdict::Wait);
            }
        };
        if let Some((damage, may_skip)) = outcomes.doubt(position..batch.header().end_offset()) {
            if !may_skip {
                return Err(Error::Damaged(Arc::new(damage)));
            }
            self.skipped.push(damage);
            return Ok(Verdict::Drop);
        }
        let is_hidden = outcomes.hidden_end(position).is_some()
            || self.source.is_compacted_away(cursor, batch.header(), position)?;
        Ok(if is_hidden { Verdict::Drop } else { Verdict::Deliver })
    }
}

enum Verdict {
    Deliver,
    Drop,
    Wait,
}
