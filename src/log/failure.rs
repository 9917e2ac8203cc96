//! Why a log takes nothing any more: its topic was deleted, or a write or sync has failed, and nobody knows what the
//! disk holds.

use std::io;
use std::sync::Arc;

use crate::common::error::Error;
use crate::common::types::{Offset, TopicPartition};

/// What ended the log.
#[derive(Clone, Debug)]
pub(crate) enum Fence {
    /// The first failure, and what was safe when it came.
    Failed { durable_end: Offset, source: Arc<io::Error> },
    /// The topic was deleted.
    Deleted,
}

impl Fence {
    /// As everybody is told who wants to append or waits for a sync.
    pub(crate) fn error(&self, partition: &TopicPartition) -> Error {
        match self {
            Self::Failed { durable_end, source } => {
                Error::Fenced { partition: partition.clone(), durable_end: *durable_end, source: Arc::clone(source) }
            }
            Self::Deleted => Error::TopicDeleted { topic: partition.topic.to_string() },
        }
    }
}
