//! The sends that fail while a broker closes. Their senders may be gone, so the close must report them.

use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;

/// The failed sends of a cluster node or a remote broker since its close began. No other lock is taken while its own is held.
#[derive(Debug, Default)]
pub(crate) struct CloseFailures(Mutex<Option<Failures>>);

#[derive(Debug, Default)]
struct Failures {
    first: Option<Error>,
    records: u64,
}

impl CloseFailures {
    /// Starts to count failures. Earlier ones were reported to their senders.
    pub(crate) fn begin(&self) {
        self.0.lock().get_or_insert_default();
    }

    /// Counts `records` that have failed with `error`, if the close has begun.
    pub(crate) fn add(&self, records: u64, error: &Error) {
        if let Some(failures) = &mut *self.0.lock() {
            failures.first.get_or_insert_with(|| error.clone());
            failures.records += records;
        }
    }

    pub(crate) fn records(&self) -> u64 {
        self.0.lock().as_ref().map_or(0, |failures| failures.records)
    }

    /// Returns the error of the first failure.
    pub(crate) fn outcome(&self) -> Result<()> {
        self.0.lock().as_ref().and_then(|failures| failures.first.clone()).map_or(Ok(()), Err)
    }
}
