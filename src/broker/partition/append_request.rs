//! A request to append a batch to a partition, and the completion that delivers its result.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::batch::BatchView;
use crate::common::error::{Error, Result};
use crate::common::record::{DeliveryError, OwnedRecord};
use crate::common::types::{Offset, Timestamp};
use crate::ring::Notify;

/// A request to append an encoded and checksummed batch that has no base offset yet.
#[derive(Debug)]
pub(crate) struct AppendRequest {
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: u32,
    pub(crate) max_timestamp: Timestamp,
    pub(crate) completion: Arc<Completion>,
}

/// The eventual result of appending one batch to a partition, shared by the `SendFuture`s of the batch's records.
#[derive(Debug)]
pub(crate) struct Completion {
    outcome: OnceLock<Outcome>,
    done: Notify,
}

/// The result of an append: the batch's offsets, or the error together with the batch's bytes.
pub(crate) type Outcome = std::result::Result<Range<Offset>, (Error, Vec<u8>)>;

impl Completion {
    pub(crate) fn new() -> Self {
        Self { outcome: OnceLock::new(), done: Notify::symmetric() }
    }

    /// Returns the [`Notify`] that fires when the batch's append has succeeded or failed.
    pub(crate) fn done(&self) -> &Notify {
        &self.done
    }

    /// Returns the offset of the batch's record at `index`, or the error together with that record. Returns `None`
    /// while the append is pending.
    pub(crate) fn outcome(&self, index: u32) -> Option<std::result::Result<Offset, DeliveryError>> {
        Some(match self.outcome.get()? {
            Ok(offsets) => Ok(offsets.start + u64::from(index)),
            Err((error, batch)) => {
                Err(DeliveryError { record: record_of(batch, index).map(Box::new), error: Box::new(error.clone()) })
            }
        })
    }

    /// Returns whether the append has finished, with either outcome.
    pub(crate) fn is_known(&self) -> bool {
        self.outcome.get().is_some()
    }

    /// Returns the offset after the batch, or the error of the append. Returns `None` while the append is pending.
    pub(crate) fn end(&self) -> Option<Result<Offset>> {
        let outcome = self.outcome.get()?.as_ref();
        Some(outcome.map(|offsets| offsets.end).map_err(|(error, _)| error.clone()))
    }

    /// Stores the result of the batch's append without waking the tasks that wait for it. The caller must notify
    /// [`done`](Self::done) once it holds no lock.
    pub(crate) fn complete(&self, outcome: Outcome) {
        let is_first = self.outcome.set(outcome).is_ok();
        debug_assert!(is_first, "a batch was completed twice");
    }
}

/// Decodes the record at `index` from a batch that was not appended.
fn record_of(batch: &[u8], index: u32) -> Option<OwnedRecord> {
    let batch = BatchView::parse(batch).ok()?;
    let record = batch.records().nth(index as usize)?.ok()?;
    Some(record.to_owned_record())
}
