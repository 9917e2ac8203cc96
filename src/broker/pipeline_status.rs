//! The status of the broker's pipelines, which `connect` writes and `monitoring` reads.

use std::sync::Arc;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::handle::Broker;
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::Mutex;

/// Whether a pipeline writes to topics or reads them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
pub enum PipelineKind {
    /// The pipeline writes another system's data to topics.
    Source,
    /// The pipeline delivers the records of topics to another system.
    Sink,
}

impl PipelineKind {
    /// Returns `source` or `sink`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Sink => "sink",
        }
    }
}

/// What a pipeline is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum PipelineState {
    /// The pipeline is opening its connector for the first time.
    Starting,
    /// The pipeline is moving records, or waiting for new ones.
    Running,
    /// The last attempt failed, or there is no space. The pipeline tries again without help.
    Retrying,
    /// Another cluster node runs the pipeline. This one takes over if that node fails.
    Standby,
    /// The pipeline has an error that the operator must correct. It continues by itself once the cause has gone, unless
    /// that is a gap in the data or a panic.
    Failed,
    /// The pipeline was stopped, or has not been started in this process.
    Stopped,
    /// The pipeline waits to be resumed. It still holds back retention, and a source's replication slot still keeps WAL.
    Paused,
}

impl PipelineState {
    /// Returns the state's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Retrying => "retrying",
            Self::Standby => "standby",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
            Self::Paused => "paused",
        }
    }
}

/// The progress of a source's initial copy of its tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotProgress {
    /// The table that is being read.
    pub table: String,
    /// The number of rows read so far, from all tables.
    pub rows: u64,
    /// The source's estimate of the rows in all tables, if it has one.
    pub estimated_rows: Option<u64>,
}

/// A file that a source has not read to its end.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct FileLag {
    /// The path at which the file was last seen.
    pub path: String,
    /// The bytes of the file that are not stored yet.
    pub bytes: u64,
}

/// The state and counters of one pipeline. The counters start at zero when the pipeline is started.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct PipelineStatus {
    /// The pipeline's name.
    pub name: String,
    /// Whether it is a source or a sink.
    pub kind: PipelineKind,
    /// The type of its connector, such as `postgres`.
    pub connector: String,
    /// What it is doing.
    pub state: PipelineState,
    /// The records that a source has stored, or that a sink has committed. A sink's count includes rejected records.
    pub records: u64,
    /// The size of those records' keys and values, in bytes.
    pub bytes: u64,
    /// The records written to the dead-letter topic.
    pub dead_letters: u64,
    /// The gaps in the data that the pipeline has reported and passed, because it allows data loss or has other files to follow.
    #[cfg_attr(feature = "json", serde(default))]
    pub gaps: u64,
    /// The attempts that have failed.
    pub errors: u64,
    /// The reason why the pipeline is retrying or has failed.
    pub error: Option<String>,
    /// The records that a sink has not committed yet, or that a source knows it has not read.
    pub lag: Option<u64>,
    /// The bytes that a running source has yet to store of its files.
    #[cfg_attr(feature = "json", serde(default))]
    pub lag_bytes: Option<u64>,
    /// The files that are behind, the furthest first, and at most 100.
    #[cfg_attr(feature = "json", serde(default))]
    pub files_behind: Vec<FileLag>,
    /// The records that a mirror has left out, because they are copies that would return to where they came from.
    #[cfg_attr(feature = "json", serde(default))]
    pub copies_left_out: u64,
    /// The bytes that the other system keeps for this source, such as the WAL of a replication slot.
    pub retained_bytes: Option<u64>,
    /// The progress of a running snapshot.
    pub snapshot: Option<SnapshotProgress>,
}

impl PipelineStatus {
    /// Returns a status without counts. The CLI shows one for a pipeline that cannot start.
    #[doc(hidden)]
    pub fn new(name: &str, kind: PipelineKind, connector: &str, state: PipelineState) -> Self {
        Self {
            name: name.into(),
            kind,
            connector: connector.into(),
            state,
            records: 0,
            bytes: 0,
            dead_letters: 0,
            gaps: 0,
            errors: 0,
            error: None,
            lag: None,
            lag_bytes: None,
            files_behind: Vec::new(),
            copies_left_out: 0,
            retained_bytes: None,
            snapshot: None,
        }
    }
}

/// A pipeline that can report its status.
pub(crate) trait ReportsStatus: Send + Sync {
    fn status(&self) -> PipelineStatus;
}

/// The pipelines that were started on a broker, by name.
#[derive(Default)]
pub(crate) struct PipelineStatuses(pub(crate) Mutex<SortedMap<String, Arc<dyn ReportsStatus>>>);

impl Broker {
    /// Returns the status of every [pipeline](crate::connect) that was started on this broker since it was opened,
    /// sorted by name. The list is empty for a caller without `Describe` on the cluster.
    pub fn pipelines(&self) -> Vec<PipelineStatus> {
        if !self.caller.may(Operation::Describe, &Resource::CLUSTER) {
            return Vec::new();
        }
        let pipelines: Vec<_> = self.extension(PipelineStatuses::default).0.lock().values().cloned().collect();
        pipelines.iter().map(|pipeline| pipeline.status()).collect()
    }
}
