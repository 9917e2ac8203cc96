//! The gaps between what a sink has delivered and what the log has.

use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::connect::runtime::error::ConnectorError;

/// A position of a sink that does not fit the log.
pub(super) struct Gap {
    pub(super) partition: TopicPartition,
    /// The offset at which a sink continues if it allows data loss.
    pub(super) next: Offset,
    pub(super) loss: String,
    remedy: String,
}

impl Gap {
    pub(super) fn of(error: Error) -> Result<Self> {
        let Error::OffsetOutOfRange { partition, offset, first, end, .. } = error else { return Err(error) };
        let (next, loss, remedy) = match offset < first {
            true => (
                first,
                format!("offsets {offset}..{first} of {partition} were deleted before the sink had delivered them"),
                format!(
                    "to accept the gap, reset the pipeline to offset {first} of that partition, or set `allow_data_loss`; \
                     retention until consumed (`retention = \"consumed\"`) without other limits prevents it"
                ),
            ),
            false => (
                end,
                format!(
                    "the sink has delivered {partition} up to offset {offset}, but the log ends at {end}, perhaps because \
                     it was restored from a backup"
                ),
                "reset the pipeline to choose where it continues".into(),
            ),
        };
        Ok(Self { partition, next, loss, remedy })
    }

    /// Describes a target that has records up to `delivered` which the log does not have. The broker knows of those before `next`.
    pub(super) fn after_restore(partition: TopicPartition, delivered: Offset, next: Offset) -> Self {
        let loss = format!(
            "the sink has delivered {partition} up to offset {delivered}, but the log no longer has the last of those records, \
             perhaps because it was restored from a backup"
        );
        let remedy = format!(
            "reset the pipeline to choose where it continues; from offset {next} on it skips no new record, but may repeat some, \
             and a database copy needs a new snapshot"
        );
        Self { partition, next, loss, remedy }
    }

    pub(super) fn into_error(self) -> ConnectorError {
        ConnectorError::gap(format!("{}; {}", self.loss, self.remedy))
    }
}
