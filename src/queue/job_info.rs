//! The types with which one job is named, described and steered.
//!
//! They are encoded with postcard, so variants may only be added at the end, and a struct cannot change.

use std::time::Duration;

use crate::clients::producer::RecordMetadata;
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::queue::job_options::JobHeaders;
use crate::queue::store::endings::JobOutcome;

/// How much of a job's key, and of its value, a description copies.
const FIELD_BYTES_MAX: usize = 1 << 20;

/// The name of one job: its ID, or its position. Text and [`RecordMetadata`] convert into it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum JobKey {
    /// The job's [ID](crate::JobOptions::id). It names the unfinished job that has it, or else the newest dead or
    /// finished one.
    Id(Vec<u8>),
    /// The place of the job's record. A retry or a redrive does not change it.
    Position {
        /// The topic, which can be left out if the queue has only one.
        topic: Option<String>,
        /// The partition that the send returned.
        partition: PartitionId,
        /// The offset that the send returned.
        offset: Offset,
    },
}

impl From<&str> for JobKey {
    fn from(id: &str) -> Self {
        Self::Id(id.into())
    }
}

impl From<String> for JobKey {
    fn from(id: String) -> Self {
        Self::Id(id.into())
    }
}

impl From<RecordMetadata> for JobKey {
    fn from(RecordMetadata { partition, offset }: RecordMetadata) -> Self {
        Self::Position { topic: None, partition, offset }
    }
}

impl From<&JobInfo> for JobKey {
    fn from(job: &JobInfo) -> Self {
        Self::Position { topic: Some(job.topic.clone()), partition: job.partition, offset: job.offset }
    }
}

/// What [`Queue::job`](crate::Queue::job) does with a job. An action leaves a job in any other state as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum JobAction {
    /// Changes nothing.
    LookUp,
    /// Drops an unfinished or dead job, and frees its ID. The worker of a running job is
    /// [told](crate::Job::is_cancelled), and can no longer ack or retry it.
    Cancel,
    /// Makes a waiting job due now.
    RunNow,
    /// Makes a ready or waiting job due at this time. The [window](crate::JobOptions::unique_for) of its ID then lasts at
    /// least as long after that time, unless a later job has the ID already.
    RunAt(Timestamp),
    /// Brings back a dead job, as [`Queue::redrive`](crate::Queue::redrive) does.
    Redrive,
    /// Does [`RunAt`](Self::RunAt) with the time that is this far ahead on the broker's clock.
    RunAfter(Duration),
}

/// The state of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "lowercase"))]
#[non_exhaustive]
pub enum JobState {
    /// The job can be delivered now.
    Ready,
    /// A worker holds the job.
    Running,
    /// The job is scheduled for later, or waits for a retry.
    Waiting,
    /// The job has failed for good, and has been neither redriven nor purged.
    Dead,
    /// The job was acked, purged, dropped as a duplicate or cancelled earlier, or its dead letter has been deleted.
    /// [`JobInfo::outcome`] says which.
    Finished,
    /// This call has cancelled the job.
    Cancelled,
}

impl JobState {
    /// Returns the state's name in commands and their output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Dead => "dead",
            Self::Finished => "finished",
            Self::Cancelled => "cancelled",
        }
    }
}

/// A description of one job. Of a finished job, only the position and the outcome are known.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct JobInfo {
    /// The job's state, after the action that has returned this description.
    pub state: JobState,
    /// Whether that action has changed the job.
    pub was_changed: bool,
    /// The topic to which the job was sent.
    pub topic: String,
    /// The job's partition in that topic.
    pub partition: PartitionId,
    /// The job's offset in that partition.
    pub offset: Offset,
    /// The job's [ID](crate::JobOptions::id), if it has one.
    pub id: Option<Vec<u8>>,
    /// The number of deliveries so far.
    pub deliveries: Option<u32>,
    /// The job's [priority](crate::JobOptions::priority).
    pub priority: Option<i8>,
    /// The time at which a waiting job becomes ready.
    pub due: Option<Timestamp>,
    /// The first 1,024 bytes of the error with which the job has last failed.
    pub error: Option<String>,
    /// Why a dead job is dead, as in the header `headwater.dead.reason`.
    pub reason: Option<String>,
    /// The first MiB of the record's key.
    pub key: Option<Vec<u8>>,
    /// The first MiB of the record's value.
    pub value: Option<Vec<u8>>,
    /// Whether the record was too large to be copied whole.
    pub is_truncated: bool,
    /// How a [finished](JobState::Finished) job has ended. It is `None` if the queue has forgotten that or never knew it, as
    /// for a record that retention has deleted unread. The field is not serialized.
    #[cfg_attr(feature = "client", serde(skip))]
    pub outcome: Option<JobOutcome>,
}

impl JobInfo {
    /// Describes a job of which only the state and the position are known.
    pub(crate) fn new(state: JobState, topic: &str, partition: PartitionId, offset: Offset) -> Self {
        let (id, deliveries, priority, due, error, reason, key, value) = Default::default();
        let topic = topic.into();
        let was_changed = false;
        let is_truncated = false;
        Self {
            state,
            was_changed,
            topic,
            partition,
            offset,
            id,
            deliveries,
            priority,
            due,
            error,
            reason,
            key,
            value,
            is_truncated,
            outcome: None,
        }
    }

    /// Adds what the job's record says.
    pub(crate) fn with_record(mut self, record: &RecordView<'_>) -> Self {
        let options = JobHeaders::as_sent(record);
        self.id = options.id.map(|(id, _)| id.into());
        self.priority = Some(options.priority);
        [self.key, self.value] = [record.key, record.value].map(|field| {
            self.is_truncated |= field?.len() > FIELD_BYTES_MAX;
            field.map(|bytes| bytes[..bytes.len().min(FIELD_BYTES_MAX)].into())
        });
        self
    }
}

/// The jobs that [`Queue::peek`](crate::Queue::peek) lists: those in one state that meet all conditions.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[must_use = "a filter does nothing until it is passed to `peek`"]
pub struct JobFilter {
    pub(crate) state: JobState,
    pub(crate) limit: u32,
    id_prefix: Option<Vec<u8>>,
    error_part: Option<String>,
    value_part: Option<Vec<u8>>,
}

impl JobFilter {
    /// Selects the first 10 jobs that are ready, running, waiting or dead.
    pub fn new(state: JobState) -> Self {
        Self { state, limit: 10, id_prefix: None, error_part: None, value_part: None }
    }

    /// Sets the most jobs to list. A number above 1,000 counts as 1,000.
    pub fn limit(self, limit: u32) -> Self {
        Self { limit, ..self }
    }

    /// Keeps the jobs whose ID starts with `prefix`.
    pub fn id_prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        Self { id_prefix: Some(prefix.as_ref().into()), ..self }
    }

    /// Keeps the jobs whose last error contains `text`.
    pub fn error_contains(self, text: &str) -> Self {
        Self { error_part: Some(text.into()), ..self }
    }

    /// Keeps the jobs whose value contains `bytes`.
    pub fn value_contains(self, bytes: impl AsRef<[u8]>) -> Self {
        Self { value_part: Some(bytes.as_ref().into()), ..self }
    }

    pub(crate) fn accepts_error(&self, error: Option<&str>) -> bool {
        self.error_part.as_deref().is_none_or(|part| error.is_some_and(|error| error.contains(part)))
    }

    /// Returns whether any condition needs a job's record.
    pub(crate) fn reads_records(&self) -> bool {
        self.id_prefix.is_some() || self.value_part.is_some()
    }

    pub(crate) fn accepts_record(&self, record: &RecordView<'_>) -> bool {
        let id = || JobHeaders::id_of(record);
        let has_part = |part: &[u8]| {
            part.is_empty() || record.value().windows(part.len()).any(|window| window[0] == part[0] && window == part)
        };
        self.id_prefix.as_deref().is_none_or(|prefix| id().is_some_and(|id| id.starts_with(prefix)))
            && self.value_part.as_deref().is_none_or(has_part)
    }
}

/// A call of a handle that sees or steers jobs. It travels to the node that has the queue open.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(not(feature = "cli"), allow(unreachable_pub, reason = "only the CLI uses the type"))]
pub enum Steering {
    /// Acts on one job, and describes it if it is known.
    Job(JobKey, JobAction),
    /// Pauses or resumes the queue.
    SetPaused(bool),
    /// Lists jobs.
    Peek(JobFilter),
    /// Sends up to this many dead jobs as new records.
    /// The text names the topics whose jobs are meant, separated by commas. If it is empty, all are.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    RedriveAsNew(u64, String),
}

#[cfg_attr(not(feature = "cli"), allow(unreachable_pub, reason = "only the CLI uses the type"))]
impl Steering {
    /// Returns whether the call may be sent again. A repeated change could hit a later job with the same ID, or one that has
    /// failed again.
    #[cfg(feature = "client")]
    pub fn may_repeat(&self) -> bool {
        matches!(self, Self::Job(_, JobAction::LookUp) | Self::SetPaused(_) | Self::Peek(_))
    }
}
