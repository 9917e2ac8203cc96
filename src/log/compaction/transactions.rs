//! The outcomes of the transactions in the dirty part of a log, determined from the markers in the log itself.
//!
//! The coordinator is not asked, so every replica and every build comes to the same result. A transaction ends with the
//! next marker of its producer id. Only the dirty part is scanned: the clean part holds no aborted records.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::outcomes::Outcomes;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;

/// A scan of a log for transactions. It is kept between compactions, so that a long transaction does not cause the same
/// batches to be read again.
#[derive(Debug, Default)]
pub(super) struct TransactionScan {
    pub(super) outcomes: Outcomes,
}

impl TransactionScan {
    /// Scans until the outcome of every transaction with records in `dirty` is known, or until the log's last durable
    /// record. Returns the first offset in `dirty` whose outcome is unknown, or else the end of `dirty`.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Closed`] if the compaction was stopped.
    pub(super) fn stable_end(&mut self, log: &Arc<Log>, dirty: Range<Offset>) -> Result<Offset> {
        let outcomes = &mut self.outcomes;
        let from = dirty.start.max(log.start());
        if outcomes.stable_end() < from {
            *outcomes = Outcomes::new(from);
        }
        outcomes.forget_before(from);
        let end = log.durable_end();
        let mut cursor = Cursor::new(Arc::clone(log), outcomes.next);
        while outcomes.next < dirty.end || outcomes.stable_end() < dirty.end {
            log.compactor.check()?;
            let fetched = cursor.next(end);
            cursor.take_skipped().into_iter().for_each(|damage| outcomes.doubt_open(&Arc::new(damage), false));
            match fetched {
                Ok(Some(fetched)) => outcomes.add(&fetched.batch()?),
                Ok(None) => {
                    outcomes.next = cursor.position();
                    break;
                }
                Err(Error::Damaged(damage)) => {
                    outcomes.doubt_open(&damage, false);
                    cursor.seek(damage.to.max(cursor.position() + 1).min(end));
                    outcomes.next = cursor.position();
                }
                // Retention has overtaken the scan. The next one begins at the new log start.
                Err(Error::OffsetOutOfRange { .. }) => return Ok(dirty.start),
                Err(error) => return Err(error),
            }
            // Compaction does not need the offsets of markers, which would take memory for each committed transaction.
            outcomes.forget_empty();
        }
        Ok(outcomes.stable_end().min(dirty.end))
    }
}
