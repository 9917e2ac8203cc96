//! The reasons why a log rejects all writes: its topic was deleted, or a write or fsync failed and the state of the
//! disk is unknown.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::common::error::Error;
use crate::common::types::{Offset, TopicPartition};
use crate::log::Log;

/// The reason why a log permanently rejects writes.
#[derive(Clone, Debug)]
pub(crate) enum LogFailure {
    /// A write or fsync failed. Holds the first error and the durable offset at that time.
    Failed { durable_end: Offset, source: Arc<io::Error> },
    /// The topic was deleted.
    Deleted,
}

impl LogFailure {
    /// Returns the error for callers that try to append to the failed log or wait for its fsync.
    pub(crate) fn error(&self, partition: &TopicPartition) -> Error {
        match self {
            Self::Failed { durable_end, source } => {
                Error::Fenced { partition: partition.clone(), durable_end: *durable_end, source: Arc::clone(source) }
            }
            Self::Deleted => Error::TopicDeleted { topic: partition.topic.to_string() },
        }
    }
}

/// Returns why `log` can no longer be written: it has failed, was deleted, or its broker has closed.
pub(crate) fn write_refusal(log: &Log) -> Option<Error> {
    let failure = log.failure().map(|failure| failure.error(log.partition()));
    failure.or_else(|| log.flush.is_abandoned().then_some(Error::Closed { what: "the broker" }))
}

/// Returns the [`write_refusal`] of `log` if it has one, and otherwise [`Error::Io`]. The files of a deleted or closed log
/// cannot be used, and the caller needs to learn of that cause instead of its effect.
pub(super) fn io_error(log: &Log, what: &'static str, path: &Path, error: io::Error) -> Error {
    write_refusal(log).unwrap_or_else(|| Error::io(what, path, error))
}
