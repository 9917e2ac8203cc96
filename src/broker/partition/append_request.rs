//! A batch on its way to a partition's log, and what became of it.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::batch::BatchView;
use crate::common::error::{Error, Result};
use crate::common::record::{OwnedRecord, TicketError};
use crate::common::types::{Offset, Timestamp};
use crate::ring::Notify;

/// A batch on its way: encoded and checksummed, without its offset.
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: u32,
    pub(crate) max_timestamp: Timestamp,
    pub(crate) completion: Arc<Completion>,
}

/// What became of a submitted batch; shared by the tickets of its records.
#[derive(Debug)]
pub(crate) struct Completion {
    outcome: OnceLock<Outcome>,
    done: Notify,
}

/// The batch's offsets, or why it has none, and the batch back.
pub(crate) type Outcome = std::result::Result<Range<Offset>, (Error, Vec<u8>)>;

impl Completion {
    pub(crate) fn new() -> Self {
        Self { outcome: OnceLock::new(), done: Notify::awaited() }
    }

    /// News when the outcome is known.
    pub(crate) fn done(&self) -> &Notify {
        &self.done
    }

    /// The offset of the record with this index in the batch, or why it was refused, with the record; `None` while
    /// that is not known.
    pub(crate) fn outcome(&self, index: u32) -> Option<std::result::Result<Offset, TicketError>> {
        Some(match self.outcome.get()? {
            Ok(offsets) => Ok(offsets.start + u64::from(index)),
            Err((error, batch)) => {
                Err(TicketError { record: record_of(batch, index).map(Box::new), error: Box::new(error.clone()) })
            }
        })
    }

    /// Whether the outcome is known.
    pub(crate) fn is_known(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// The offset behind the batch, or why it was refused; `None` while that is not known.
    pub(crate) fn end(&self) -> Option<Result<Offset>> {
        let outcome = self.outcome.get()?.as_ref();
        Some(outcome.map(|offsets| offsets.end).map_err(|(error, _)| error.clone()))
    }

    /// Notes the outcome. Whoever waits is told when no lock is held, through [`done`](Self::done).
    pub(crate) fn complete(&self, outcome: Outcome) {
        let is_first = self.outcome.set(outcome).is_ok();
        debug_assert!(is_first, "a batch was completed twice");
    }
}

/// A record out of a batch that was not appended.
fn record_of(batch: &[u8], index: u32) -> Option<OwnedRecord> {
    let batch = BatchView::parse(batch).ok()?;
    let record = batch.records().nth(index as usize)?.ok()?;
    Some(record.to_owned_record())
}
