//! The place where files are published.

use crate::connect::error::ConnectorError;
use crate::connect::files::state::PlannedFile;

/// A directory or a bucket. Each file goes through `stage` and `publish`, and its plan is saved between the two.
pub(super) trait Target: Send + Sync {
    /// Starts a batch of files.
    fn begin(&self, _batch: u64) -> Result<(), ConnectorError> {
        Ok(())
    }

    /// Does the part of publishing that readers cannot see.
    fn stage(&self, _file: &PlannedFile, _content: &[u8]) -> Result<(), ConnectorError> {
        Ok(())
    }

    /// Makes the staged files durable.
    fn seal(&self) -> Result<(), ConnectorError> {
        Ok(())
    }

    /// Makes the whole file visible at once, durably. After an error, it may be visible or may still appear.
    fn publish(&self, topic: &str, file: &PlannedFile, content: &[u8]) -> Result<(), ConnectorError>;

    /// Finishes an interrupted `publish` if it can. Returns whether the file is known to have been published.
    fn recover(&self, topic: &str, file: &PlannedFile) -> Result<bool, ConnectorError>;

    /// Deletes what is left of a batch, or with `None` of all batches. What it cannot delete stays for the next time.
    fn clean(&self, _batch: Option<u64>) {}
}
