//! The commands of `headwater queues` that act on one job.

use clap::Args;
use headwater::client::{QueueReply, Steering};
use headwater::json_record::{Embed, write_bytes};
use headwater::{JobAction, JobInfo, JobKey, Timestamp};
use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};

use crate::args::position::format_time;
use crate::backend::target::Opened;
use crate::commands::queue_request::{steer, unexpected_reply};
use crate::exit::{Exit, Failure, warn};
use crate::output::{Output, Row, UNKNOWN};

/// The number of characters of a job's value or error that a table shows.
const CELL_CHARS_MAX: usize = 100;

/// The options that name a job.
#[derive(Args)]
#[group(id = "job", multiple = false)]
pub(crate) struct JobName {
    /// The job's ID
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// The job's position; the topic can be left out if the queue has only one
    #[arg(long, value_name = "[TOPIC:]PARTITION:OFFSET", value_parser = position)]
    position: Option<JobKey>,
}

impl JobName {
    pub(super) fn key(&self) -> Option<JobKey> {
        self.id.clone().map(JobKey::from).or_else(|| self.position.clone())
    }
}

fn position(text: &str) -> Result<JobKey, String> {
    let mut parts = text.rsplitn(3, ':');
    let numbers = parts.next().and_then(|it| it.parse().ok()).zip(parts.next().and_then(|it| it.parse().ok()));
    let (offset, partition) = numbers.ok_or("use a partition and an offset, such as 0:42 or mails:0:42")?;
    Ok(JobKey::Position { topic: parts.next().map(Into::into), partition, offset })
}

/// Applies `action` to a job and prints the result. Fails if the job is unknown, or in a state that the action does not suit.
pub(super) fn act(
    store: &mut Opened,
    queue: &str,
    name: &JobName,
    action: JobAction,
    output: &mut Output,
) -> Result<(), Failure> {
    let key = name.key().expect("the command requires a job");
    let QueueReply::Job(job) = steer(store, queue, Steering::Job(key, action))? else { return Err(unexpected_reply()) };
    let Some(job) = job else {
        let words = format!("queue {queue:?} has no such job; it forgets the ID of a finished job after a while");
        return Err(Failure::new(Exit::NotFound, "unknown_job", words));
    };
    if job.state == headwater::JobState::Finished && job.outcome.is_none() {
        warn(
            "the job was acked, cancelled, purged or a duplicate, or its dead letter is gone; the queue cannot tell which",
        );
    }
    let is_due_already = action == JobAction::RunNow && job.state == headwater::JobState::Ready;
    if action != JobAction::LookUp && !job.was_changed && !is_due_already {
        let words = format!("the job is {}, so nothing has changed", job.state.as_str());
        return Err(Failure::new(Exit::Conflict, "job_state", words));
    }
    output.table(&[JobRow(job)])
}

/// Returns as much of a job's value or error as a table shows.
pub(super) fn start(text: Option<&str>) -> String {
    let text = text.unwrap_or("-");
    text.char_indices().nth(CELL_CHARS_MAX).map_or_else(|| text.into(), |(end, _)| format!("{}…", &text[..end]))
}

/// Returns a job's due time for a table. A time that no date can express, as after an endless delay, is shown by its bound.
pub(super) fn due_cell(due: Option<Timestamp>) -> String {
    match due {
        None => "-".into(),
        Some(due) if jiff::Timestamp::from_millisecond(due.0).is_ok() => format_time(due),
        Some(due) if due.0 < 0 => format!("before {:.0}", jiff::Timestamp::MIN),
        Some(_) => format!("after {:.0}", jiff::Timestamp::MAX),
    }
}

struct JobRow(JobInfo);

impl Serialize for JobRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (job, mut map) = (&self.0, serializer.serialize_map(None)?);
        map.serialize_entry("state", &job.state)?;
        map.serialize_entry("outcome", &job.outcome.map(headwater::JobOutcome::as_str))?;
        map.serialize_entry("topic", &job.topic)?;
        map.serialize_entry("partition", &job.partition)?;
        map.serialize_entry("offset", &job.offset)?;
        map.serialize_entry("deliveries", &job.deliveries)?;
        map.serialize_entry("priority", &job.priority)?;
        map.serialize_entry("due", &job.due.map(format_time))?;
        map.serialize_entry("reason", &job.reason)?;
        map.serialize_entry("error", &job.error)?;
        write_bytes(&mut map, "id", job.id.as_deref(), Embed::Nothing)?;
        write_bytes(&mut map, "key", job.key.as_deref(), Embed::Nothing)?;
        write_bytes(&mut map, "value", job.value.as_deref(), Embed::Containers)?;
        map.serialize_entry("truncated", &job.is_truncated)?;
        map.end()
    }
}

impl Row for JobRow {
    const HEAD: &'static [&'static str] =
        &["STATE", "POSITION", "ID", "DELIVERIES", "PRIORITY", "DUE", "REASON", "ERROR", "VALUE"];

    fn cells(&self) -> Vec<String> {
        let job = &self.0;
        let text = |bytes: &Option<Vec<u8>>| start(bytes.as_deref().map(String::from_utf8_lossy).as_deref());
        vec![
            job.state.as_str().into(),
            format!("{}:{}:{}", job.topic, job.partition, job.offset),
            text(&job.id),
            job.deliveries.map_or_else(|| UNKNOWN.into(), |count| count.to_string()),
            job.priority.map_or_else(|| UNKNOWN.into(), |priority| priority.to_string()),
            due_cell(job.due),
            start(job.reason.as_deref().or(job.outcome.map(headwater::JobOutcome::as_str))),
            job.error.clone().unwrap_or_else(|| "-".into()),
            text(&job.value),
        ]
    }
}
