//! The runtime's services for a connector.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::pipeline_status::SnapshotProgress;
use crate::common::types::Timestamp;
use crate::connect::runtime::control::Control;
use crate::connect::runtime::dead_letter::Rejects;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::fingerprint::Fingerprint;
use crate::connect::runtime::ownership::Ownership;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::state::BLOB_BYTES_MAX;

/// The runtime's services for a connector. A connector may keep a clone from `open` until `close`.
#[derive(Clone)]
pub struct Context {
    pub(in crate::connect) control: Arc<Control>,
    pub(in crate::connect) ownership: Arc<Ownership>,
    pub(in crate::connect) rejects: Arc<Rejects>,
}

impl Context {
    /// Returns the pipeline's name. It has only ASCII letters, digits, `.`, `_` and `-`, and at most 200 of them.
    pub fn pipeline(&self) -> &str {
        self.control.name()
    }

    /// Returns the broker's current time.
    pub fn now(&self) -> Timestamp {
        self.ownership.broker().registry().context().clock.now()
    }

    /// Returns whether the pipeline has been asked to stop. A call that waits for long should check this, and give up
    /// with [`ConnectorError::Retry`].
    pub fn is_stopping(&self) -> bool {
        self.control.is_stopping()
    }

    /// Blocks for `duration`, or until the pipeline is asked to stop. Returns `false` in that case.
    pub fn wait(&self, duration: Duration) -> bool {
        self.control.wait(duration)
    }

    /// Reports how many records a source has not read yet.
    pub fn set_lag(&self, records: u64) {
        self.control.update(|status| status.lag = Some(records));
    }

    /// Reports how many bytes the other system keeps for a source. Above the pipeline's
    /// [threshold](crate::connect::SourceBuilder::alert_on_retained_bytes) this raises an alert.
    pub fn set_retained_bytes(&self, bytes: u64) {
        self.control.set_retained_bytes(bytes);
    }

    /// Reports the progress of a source's snapshot, or with `None` its end.
    pub fn set_snapshot(&self, progress: Option<SnapshotProgress>) {
        self.control.update(|status| status.snapshot = progress);
    }

    /// Reports that a sink can never write the record at `position`, for a reason that lies in the record. If the
    /// pipeline has a dead-letter topic, the stored record is copied there and fsynced, and the sink continues without it.
    ///
    /// # Errors
    /// [`ConnectorError::BadRecord`] if the pipeline has no dead-letter topic, or an error of the log. The sink must
    /// return it. The runtime then delivers the records before the bad one, and stops the pipeline.
    pub fn reject(&self, position: &SinkOffset, reason: impl Display) -> Result<(), ConnectorError> {
        self.rejects.reject(position, &reason.to_string())
    }

    /// Returns the fingerprint that a sink should store with an offset that it [commits](crate::connect::Sink::commit). There is none
    /// before the partition's first record, and after a reset.
    pub fn fingerprint(&self, next: &SinkOffset) -> Option<Fingerprint> {
        self.ownership.fingerprints.lock().get(&(next.topic_id, next.partition)).copied()
    }

    /// Passes back the fingerprint that was stored with an offset. Call it in [`Sink::open`](crate::connect::Sink::open). If the log
    /// has another record in that place, the pipeline ends with [`ConnectorError::Gap`].
    pub fn expect_fingerprint(&self, stored: &SinkOffset, fingerprint: Fingerprint) {
        // Someone else may have lowered the offset alone.
        if fingerprint.offset < stored.offset {
            self.ownership.fingerprints.lock().insert((stored.topic_id, stored.partition), fingerprint);
        }
    }

    /// Returns what a sink last [saved](Self::save_state). It is empty at the first start.
    pub fn saved_state(&self) -> Vec<u8> {
        self.ownership.state().sink.saved
    }

    /// Stores up to 256 KiB for a sink in the broker, and blocks until they are durable. It is for a target that cannot
    /// store offsets: the sink saves what it is about to do, and checks after a restart whether it happened.
    ///
    /// # Errors
    /// [`ConnectorError::Retry`] if another cluster node has taken the pipeline over, or an error of the log.
    pub fn save_state(&self, state: &[u8]) -> Result<(), ConnectorError> {
        if state.len() > BLOB_BYTES_MAX {
            let size = state.len();
            return Err(ConnectorError::fatal(format!(
                "the sink's state has {size} bytes; the limit is {BLOB_BYTES_MAX}"
            )));
        }
        Ok(self.ownership.update(|stored| stored.sink.saved = state.into())?)
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("pipeline", &self.pipeline()).finish_non_exhaustive()
    }
}
