//! The outcomes of the transactions in the dirty part of a log, determined from the markers in the log itself.
//!
//! The coordinator is not asked, so every replica and every build comes to the same result. A transaction ends with the
//! next marker of its producer id. Only the dirty part is scanned: the clean part holds no aborted records.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::txn_marker::{Outcome, outcome_of};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;
use crate::storage::compaction::{Ending, Uncommitted};

/// A scan of a log for transactions. It is kept between compactions, so that a long transaction does not cause the same
/// batches to be read again.
#[derive(Debug, Default)]
pub(super) struct TransactionScan {
    /// The next offset to read.
    position: Offset,
    /// The transactions whose marker has not been found yet. Maps a producer ID to the offsets of the transaction's
    /// first batch.
    open: HashMap<i64, Range<Offset>>,
    pub(super) uncommitted: Uncommitted,
}

impl TransactionScan {
    /// Scans until the outcome of every transaction with records in `dirty` is known, or until the log's last durable
    /// record. Returns the first offset in `dirty` whose outcome is unknown, or else the end of `dirty`.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Closed`] if the compaction was stopped.
    pub(super) fn stable_end(&mut self, log: &Arc<Log>, dirty: Range<Offset>) -> Result<Offset> {
        let from = dirty.start.max(log.start());
        if self.position < from || self.open.values().any(|first| first.end <= from) {
            *self = Self { position: from, ..Self::default() };
        }
        self.uncommitted.forget_before(from);
        let end = log.durable_end();
        let mut cursor = Cursor::new(Arc::clone(log), self.position);
        while self.position < dirty.end || self.open.values().any(|first| first.start < dirty.end) {
            log.compactor.check()?;
            let fetched = cursor.next(end);
            if !cursor.take_skipped().is_empty() {
                self.lose_markers();
            }
            match fetched {
                Ok(Some(fetched)) => self.note(&fetched.batch()?),
                Ok(None) => {
                    self.position = cursor.position();
                    break;
                }
                Err(Error::Damaged(damage)) => {
                    self.lose_markers();
                    cursor.seek(damage.to.max(cursor.position() + 1).min(end));
                }
                // Retention has overtaken the scan. The next one begins at the new log start.
                Err(Error::OffsetOutOfRange { .. }) => return Ok(dirty.start),
                Err(error) => return Err(error),
            }
            self.position = cursor.position();
        }
        Ok(self.open.values().map(|first| first.start).fold(self.position.min(dirty.end), Offset::min))
    }

    fn note(&mut self, batch: &BatchView<'_>) {
        let header = batch.header();
        let id = header.producer_id;
        if !header.is_control() {
            if header.is_transactional() && header.records_count > 0 {
                self.open.entry(id).or_insert(header.base_offset..header.end_offset());
            }
            return;
        }
        let Some(first) = self.open.remove(&id) else { return };
        let ending = match outcome_of(batch) {
            Some(Outcome::Committed) => return,
            Some(Outcome::Aborted) if seeded_bug!("compaction_takes_aborted_for_committed") => return,
            Some(Outcome::Aborted) => Ending::Aborted,
            None => Ending::Unknown,
        };
        self.uncommitted.insert(id, first.start..header.base_offset, ending);
    }

    /// Marks the outcome of all open transactions as unknown when the scan reaches a corrupt range. Their markers may
    /// be in that range, and the next marker of the same producer would then belong to another transaction.
    fn lose_markers(&mut self) {
        for (id, first) in self.open.drain() {
            self.uncommitted.insert(id, first.start..self.position, Ending::Unknown);
        }
    }
}
