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
    /// Returns the failure of `log` if it has one, and otherwise [`Error::Io`]. The files of a deleted log cannot be used,
    /// and the caller needs to learn of the deletion instead of its effect.
    pub(super) fn explain(log: &Log, what: &'static str, path: &Path, error: io::Error) -> Error {
        log.failure().map_or_else(|| Error::io(what, path, error), |failure| failure.error(log.partition()))
    }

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
