//! An operator's commands for work queues, and their replies.
//!
//! They are encoded with postcard, between the CLI and a broker and between nodes. Variants may therefore only be added
//! at the end, and a struct cannot change. The field names of the descriptions are keys of the JSON output.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unreachable_pub, reason = "only the CLI uses these"))]

use std::ops::Range;
use std::time::Duration;

#[cfg(feature = "client")]
use serde::{Deserialize, Serialize};

use crate::admin::job_log::{JobLog, Visit, offsets_in};
use crate::admin::position::Position;
use crate::common::backlog::Backlog;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicName, TopicPartition};
use crate::queue::job_info::{JobInfo, JobState, Steering};
use crate::queue::job_options::ID;
use crate::queue::partition::dead_letter::origin_in;

/// The maximum number of jobs that one [`QueueCommand::Peek`] returns.
pub(crate) const PEEK_JOBS_MAX: usize = 1000;

/// A command for one queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub enum QueueCommand {
    /// Counts the unfinished jobs in each partition. Reply: `Lag`.
    Lag,
    /// Counts the jobs in each state, and lists the workers. Reply: `Description`.
    Describe,
    /// Reads up to this many jobs in a state, without delivering them. Reply: `Jobs`.
    Peek(JobStatus, u32),
    /// Sends up to this many dead letters back to their topics. Reply: `Changed`.
    Redrive(u64),
    /// Drops the jobs in a state, which cannot be `Running`. Reply: `Changed`.
    Purge(JobStatus),
    /// Lists the workers, without reading any job. Reply: `Workers`.
    Workers,
    /// Measures what a channel has in memory and on disk. Reply: `Backlog`.
    Backlog,
}

/// A request to a broker or a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub enum QueueRequest {
    /// Lists the queues and share groups. Reply: `Names`.
    List,
    /// Runs a command for the queue with this name.
    Queue(String, QueueCommand),
    /// Counts the lag of any group, as the coordinator's metrics do. Kafka's protocol does not tell where a group would
    /// continue in a partition without a commit, nor which offsets are transaction markers. Reply: `Progress`.
    GroupLag(String),
    /// Sees or steers jobs of the queue with this name. Reply: `Job`, `Changed` or `Jobs`.
    Steer(String, Steering),
    /// Finds the node that has the queue with this name open. Reply: `Owner`.
    Owner(String),
}

/// The reply to a [`QueueRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub enum QueueReply {
    /// The names of the queues, sorted.
    Names(Vec<String>),
    /// Each topic and partition, with its number of unfinished jobs.
    Lag(Vec<(String, PartitionId, u64)>),
    /// The queue's figures.
    Description(QueueDescription),
    /// Jobs, and sentences that say why some may be missing.
    Jobs(Vec<PeekedJob>, Vec<String>),
    /// The number of jobs that were redriven or purged.
    Changed(u64),
    /// The workers, or `None` if they are unknown.
    Workers(Option<Vec<WorkerDescription>>),
    /// A group's position and lag in each partition.
    Progress(Vec<PartitionProgress>),
    /// The form of `Job` in version 0 of the protocol. Only its codec sees this.
    #[doc(hidden)]
    PreviousJob(Option<JobInfo>),
    /// Where the queue is open.
    Owner(QueueOwner),
    /// One job after an action, or `None` if it is not known.
    Job(#[cfg_attr(feature = "client", serde(with = "with_outcome"))] Option<JobInfo>),
    /// The backlog, or `None` unless a channel has the queue open and its broker knows the size.
    Backlog(Option<Backlog>),
}

/// The broker that has a queue open, and so delivers its jobs.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub enum QueueOwner {
    /// The queue may be open where it cannot be asked.
    Unknown,
    /// The queue is not open.
    None,
    /// The broker that has answered, which is not in a cluster.
    Standalone,
    /// The node with this name.
    Node(String),
}

impl QueueOwner {
    /// Returns whether the queue is open, if that is known.
    pub fn is_open(&self) -> Option<bool> {
        match self {
            Self::Unknown => None,
            Self::None => Some(false),
            Self::Standalone | Self::Node(_) => Some(true),
        }
    }

    /// Returns the name of the node that has the queue open, if there is one and it is known.
    pub fn node(&self) -> Option<&str> {
        if let Self::Node(name) = self { Some(name) } else { None }
    }
}

/// Sends a job with its outcome, which a serialized [`JobInfo`] lacks.
#[cfg(feature = "client")]
mod with_outcome {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::queue::job_info::JobInfo;
    use crate::queue::store::endings::JobOutcome;

    pub(super) fn serialize<S: Serializer>(job: &Option<JobInfo>, to: S) -> Result<S::Ok, S::Error> {
        job.as_ref().map(|job| (job, job.outcome.map(|outcome| outcome as u8))).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<JobInfo>, D::Error> {
        let outcome_of = |number| JobOutcome::ALL.into_iter().find(|outcome| Some(*outcome as u8) == number);
        let job = Option::<(JobInfo, Option<u8>)>::deserialize(from)?;
        Ok(job.map(|(job, number)| JobInfo { outcome: outcome_of(number), ..job }))
    }
}

impl QueueReply {
    /// Returns the lag that the broker has counted in each partition, if this answers [`QueueRequest::GroupLag`].
    pub fn counted_lags(self) -> impl Iterator<Item = (TopicPartition, PartitionProgress)> {
        let all = if let Self::Progress(all) = self { all } else { Vec::new() };
        all.into_iter().filter_map(|it| {
            Some((TopicPartition { topic: TopicName::new(&it.topic).ok()?, partition: it.partition }, it))
        })
    }

    /// Returns whether this is an empty list of jobs from a node that may have missed some.
    pub fn is_unconfirmed_absence(&self) -> bool {
        matches!(self, Self::Jobs(jobs, warnings) if jobs.is_empty() && warnings.iter().any(|it| it == JOBS_OUTDATED))
    }

    /// Returns the jobs that this reply describes. A dead letter is described as the job that it was.
    pub(crate) fn into_jobs(self) -> Vec<JobInfo> {
        match self {
            Self::Job(job) => Vec::from_iter(job),
            Self::Jobs(jobs, _) => jobs.into_iter().map(PeekedJob::into_info).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns whether a search for jobs has found none.
    #[cfg(feature = "listener")]
    pub(crate) fn has_no_job(&self) -> bool {
        matches!(self, Self::Job(None)) || matches!(self, Self::Jobs(jobs, _) if jobs.is_empty())
    }

    /// Returns the [jobs](Self::into_jobs) for a caller that sees no warnings.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if an incomplete search has found none, because an empty list would say that there are none.
    /// [`Error::Timeout`] if a node that is not current has found none.
    pub(crate) fn into_found_jobs(self) -> Result<Vec<JobInfo>> {
        if self.is_unconfirmed_absence() {
            let way_out = "this node has not caught up with the queue; try again, and see `headwater cluster health`";
            return Err(Error::Timeout {
                what: "confirming that there is no such job",
                after: Duration::ZERO,
                way_out,
            });
        }
        match self {
            Self::Jobs(jobs, warnings) if jobs.is_empty() && !warnings.is_empty() => {
                Err(Error::Unsupported { what: format!("the search has found no job, but {}", warnings.join("; ")) })
            }
            reply => Ok(reply.into_jobs()),
        }
    }
}

/// A group's position and lag in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub struct PartitionProgress {
    /// The topic's name.
    pub topic: String,
    /// The partition's number.
    pub partition: PartitionId,
    /// The committed offset, if there is one.
    pub committed: Option<Offset>,
    /// The committed offset, or else the first unread one.
    pub offset: Offset,
    /// The log end offset up to which the lag was counted.
    pub end: Offset,
    /// The number of unread records, or of a queue's unfinished jobs.
    pub lag: u64,
    /// Whether the committed offset is beyond the log end. All records then count as unread, and the lag is at least 1.
    pub is_beyond_end: bool,
    /// Whether the lag includes transaction markers and aborted records, because it was counted without the log.
    pub is_upper_bound: bool,
    /// As [`GroupPartition::oldest_unread_age`](crate::GroupPartition::oldest_unread_age). Only Headwater tells it.
    pub oldest_unread_age: Option<Duration>,
    /// The [`idle`](crate::GroupMember::idle) time of the member that owns the partition. Only Headwater tells it.
    pub member_idle: Option<Duration>,
}

impl PartitionProgress {
    /// Returns a group's progress in a partition whose leader has the offsets `log`, which must have been read after
    /// `committed`.
    ///
    /// `counted` is the reply of a Headwater coordinator, whose replica may be behind the leader. Without it, as with
    /// other brokers, the lag follows from the offsets alone, and a group without a commit has read nothing.
    pub fn at_leader(
        place: &TopicPartition,
        committed: Option<Offset>,
        log: Range<Offset>,
        counted: Option<Self>,
    ) -> Self {
        let position = committed.map_or(Position::Uncommitted(0), Position::Committed).checked(|at| at > log.end);
        if let Some(counted) = counted.filter(|it| it.is_beyond_end || !position.is_beyond_end()) {
            let newer = log.end.saturating_sub(counted.end.max(counted.offset));
            return Self { end: counted.end.max(log.end), lag: counted.lag.saturating_add(newer), ..counted };
        }
        Self {
            topic: place.topic.to_string(),
            partition: place.partition,
            committed,
            offset: position.offset(log.start),
            end: log.end,
            lag: position.lag(&OffsetsOnly(log)).unwrap_or_default(),
            is_beyond_end: position.is_beyond_end(),
            is_upper_bound: true,
            oldest_unread_age: None,
            member_idle: None,
        }
    }
}

/// A log of which only the offsets are known, so that each of them counts as a record.
struct OffsetsOnly(Range<Offset>);

impl JobLog for OffsetsOnly {
    fn offsets(&self) -> Range<Offset> {
        self.0.clone()
    }

    fn count(&self, ranges: &[Range<Offset>]) -> Result<u64> {
        Ok(offsets_in(ranges))
    }

    fn scan(&self, _: &[Range<Offset>], _: &mut Visit<'_>) -> Result<()> {
        Err(Error::Unsupported { what: "the records of this partition are on another host".into() })
    }
}

/// The state of a job, as an operator sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
#[cfg_attr(feature = "client", serde(rename_all = "lowercase"))]
pub enum JobStatus {
    /// The job can be delivered now.
    Ready,
    /// A worker holds the job.
    Running,
    /// The job is scheduled for later, or waits for a retry.
    Waiting,
    /// The job has failed for good, and has been neither redriven nor purged.
    Dead,
}

impl JobStatus {
    /// All states.
    pub const ALL: [Self; 4] = [Self::Ready, Self::Running, Self::Waiting, Self::Dead];

    /// Returns the state of the public API that has the same name.
    pub fn state(self) -> JobState {
        match self {
            Self::Ready => JobState::Ready,
            Self::Running => JobState::Running,
            Self::Waiting => JobState::Waiting,
            Self::Dead => JobState::Dead,
        }
    }

    /// Returns the state's name in commands and output.
    pub fn as_str(self) -> &'static str {
        self.state().as_str()
    }
}

/// The numbers of unfinished jobs. `None` means that a number is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub struct JobCounts {
    /// All unfinished jobs.
    pub lag: Option<u64>,
    /// The jobs that can be delivered now.
    pub ready: Option<u64>,
    /// The jobs that workers hold.
    pub running: Option<u64>,
    /// The jobs that are scheduled for later, or wait for a retry.
    pub waiting: Option<u64>,
}

/// The figures of a queue.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub struct QueueDescription {
    /// The queue's name.
    pub queue: String,
    /// The topics that the queue reads, sorted.
    pub topics: Vec<String>,
    /// The topics that receive the queue's dead letters.
    pub dead_letter_topics: Vec<String>,
    /// The unfinished jobs in all partitions.
    pub jobs: JobCounts,
    /// The dead letters that have been neither redriven nor purged, or `None` if that is unknown.
    pub dead: Option<u64>,
    /// Each topic and partition, with its unfinished jobs.
    pub partitions: Vec<(String, PartitionId, JobCounts)>,
    /// The workers, or `None` if they are unknown.
    pub workers: Option<Vec<WorkerDescription>>,
    /// As [`QueueMetrics::oldest_age`](crate::QueueMetrics::oldest_age). Only an open queue has it.
    pub oldest_age: Option<Duration>,
    /// Sentences that say why a figure is unknown or inexact.
    pub warnings: Vec<String>,
}

/// The warning in the description of a paused queue. The description's layout is fixed, so it has no field for that.
pub(super) const PAUSED: &str = "the queue is paused, and delivers no jobs until it is resumed";
/// The warnings in the description from a node that is not current.
pub(super) const NO_QUORUM: &str = "this node reaches no quorum, so the figures may be outdated";
pub(super) const NOT_CAUGHT_UP: &str =
    "a shard of the queue has no leader, or this node has not caught up with it, so the figures may be outdated";
/// The warning in a list of jobs from a node that is not current.
pub(super) const JOBS_OUTDATED: &str =
    "this node reaches no quorum of the queue's shards, so jobs may be missing or already finished";

impl QueueDescription {
    /// Adds `warning`, and makes each count of 0 unknown: a node that is not current cannot tell that there is nothing.
    #[cfg(feature = "listener")]
    pub(super) fn mark_stale(&mut self, warning: &str) {
        self.warnings.push(warning.into());
        let of_partitions = self.partitions.iter_mut().map(|(.., jobs)| jobs);
        for JobCounts { lag, ready, running, waiting } in of_partitions.chain([&mut self.jobs]) {
            for count in [lag, ready, running, waiting] {
                count.take_if(|count| *count == 0);
            }
        }
        self.dead.take_if(|dead| *dead == 0);
        self.workers.take_if(|workers| workers.is_empty());
    }

    /// Returns the warning that says why the figures may be outdated, if there is one.
    pub fn staleness(&self) -> Option<&str> {
        self.warnings.iter().map(String::as_str).find(|warning| [NO_QUORUM, NOT_CAUGHT_UP].contains(warning))
    }

    /// Returns whether the queue is paused.
    pub fn is_paused(&self) -> bool {
        self.warnings.iter().any(|warning| warning == PAUSED)
    }
}

/// A worker of a queue.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub struct WorkerDescription {
    /// The name of a typed worker, or the member ID of a share consumer.
    pub name: String,
    /// `typed`, `share`, or `take` for all the application's own calls of `Queue::take`.
    #[cfg_attr(feature = "client", serde(rename = "type"))]
    pub kind: String,
    /// The number of jobs that a typed worker runs at a time.
    pub concurrency: Option<u64>,
    /// The number of jobs that the worker holds.
    pub running: u64,
}

/// A copy of a job or a dead letter.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(Serialize, Deserialize))]
pub struct PeekedJob {
    /// The job's state, or `None` if it was delivered and it is unknown whether a worker still holds it.
    pub status: Option<JobStatus>,
    /// The topic of the record. For a dead letter, this is the dead-letter topic.
    pub topic: String,
    /// The record's partition.
    pub partition: PartitionId,
    /// The record's offset.
    pub offset: Offset,
    /// The record's timestamp, in Unix milliseconds.
    pub timestamp: i64,
    /// The number of deliveries so far.
    pub deliveries: u32,
    /// The job's priority.
    pub priority: i8,
    /// The time at which a waiting job becomes ready, in Unix milliseconds, if that is known.
    pub due: Option<i64>,
    /// The reason why a job became a dead letter, as in its header.
    pub reason: Option<String>,
    /// The text of the error with which the job has last failed.
    pub error: Option<String>,
    /// The record's key.
    pub key: Option<Vec<u8>>,
    /// The record's value.
    pub value: Option<Vec<u8>>,
    /// The names and values of the record's headers.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// Whether the record was too large to be copied whole.
    pub is_truncated: bool,
}

impl PeekedJob {
    fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers.iter().rfind(|(other, _)| other == name)?.1.as_deref()
    }

    /// Returns the job's ID, if it has one.
    pub fn id(&self) -> Option<&[u8]> {
        self.header(ID)
    }

    /// Returns the topic, the partition and the offset that name the job. For a dead letter, they are those of its origin.
    pub fn position(&self) -> (&str, PartitionId, Offset) {
        let text = |name: &str| str::from_utf8(self.header(name)?).ok();
        let origin = origin_in(text).filter(|_| self.status == Some(JobStatus::Dead));
        origin.unwrap_or((&self.topic, self.partition, self.offset))
    }

    fn into_info(self) -> JobInfo {
        let (topic, partition, offset) = self.position();
        let job = JobInfo::new(self.status.map_or(JobState::Running, JobStatus::state), topic, partition, offset);
        let (id, due) = (self.id().map(Into::into), self.due.map(Timestamp));
        let Self { deliveries, priority, error, reason, key, value, is_truncated, .. } = self;
        JobInfo {
            id,
            deliveries: Some(deliveries),
            priority: Some(priority),
            due,
            error,
            reason,
            key,
            value,
            is_truncated,
            ..job
        }
    }

    /// Returns the [`reason`](Self::reason) in words for a table or a page. An unknown reason is returned as it is.
    pub fn reason_text(&self) -> Option<&str> {
        Some(match self.reason.as_deref()? {
            "rejected" => "rejected by a worker",
            "retried" => "no deliveries left (failed)",
            "timed-out" => "no deliveries left (timed out)",
            "dropped" => "no deliveries left (dropped or panicked)",
            "interrupted" => "no deliveries left (the process ended)",
            "undecodable" => "cannot be decoded",
            "invalid-header" => "invalid job option",
            "state-limit" => "too many waiting jobs and IDs",
            other => other,
        })
    }
}
