//! `headwater queues`: shows the jobs and workers of work queues, and steers their jobs.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, value_parser};
use headwater::channel::{Amount, Backlog};
use headwater::client::{
    JobCounts, JobStatus, PeekedJob, QueueCommand, QueueDescription, QueueOwner, QueueReply, QueueRequest, Steering,
    WorkerDescription,
};
use headwater::json_record::{Embed, JsonHeader, write_bytes};
use headwater::{JobAction, JobFilter, PartitionId, Timestamp};
use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};

use crate::args::position::{format_time, time};
use crate::args::units::parse_duration;
use crate::backend::target::{IfMissing, Opened, WithTarget};
use crate::commands::job::{self, JobName, due_cell, start};
use crate::commands::queue_request::{run, steer, unexpected_reply};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure, escape_control_chars, warn};
use crate::help;
use crate::output::{Output, Row, UNKNOWN, seconds_cell};

/// The number of dead letters that one request redrives, so that it ends well within the request timeout.
const REDRIVE_CHUNK: u64 = 4096;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the queues and share groups, with their numbers of jobs and workers
    #[command(after_long_help = help::QUEUES_LIST)]
    List,
    /// Show the jobs in each partition of a queue, and its workers
    #[command(after_long_help = help::QUEUES_DESCRIBE)]
    Describe {
        /// Queues to describe [default: all]
        queues: Vec<String>,
    },
    /// Print jobs without taking them or counting a delivery
    ///
    /// The table shows the start of each value, and --json the key, value and headers.
    #[command(after_long_help = help::QUEUES_PEEK)]
    Peek {
        /// Queue name
        queue: String,
        /// States of the jobs to print; can be repeated [default: all]
        #[arg(long = "state", value_name = "STATE", value_delimiter = ',', value_parser = states(&JobStatus::ALL))]
        states: Vec<JobStatus>,
        /// Print at most this many jobs in each state, up to 1000
        #[arg(long, short = 'n', value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=1000))]
        limit: u32,
        /// Print only jobs whose ID starts with this text
        #[arg(long, value_name = "TEXT")]
        id_prefix: Option<String>,
        /// Print only jobs whose last error contains this text
        #[arg(long, value_name = "TEXT")]
        error: Option<String>,
        /// Print only jobs whose value contains this text
        #[arg(long, value_name = "TEXT")]
        value: Option<String>,
    },
    /// Print the state and the last error of one job
    #[command(after_long_help = help::QUEUES_JOB)]
    Show(OneJob),
    /// Drop one job, and tell its worker if it is running
    #[command(after_long_help = help::QUEUES_JOB)]
    Cancel(OneJob),
    /// Make one waiting job due now, or a ready or waiting job due at another time
    #[command(after_long_help = help::QUEUES_JOB)]
    Run {
        #[command(flatten)]
        job: OneJob,
        /// Due time, such as 2030-06-01T08:30, in UTC unless it has an offset
        #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "delay")]
        at: Option<Timestamp>,
        /// Time from now until the job is due, such as 10m
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        delay: Option<Duration>,
    },
    /// Stop delivering the jobs of a queue, also after a restart
    ///
    /// Running jobs finish, and jobs can still be sent.
    #[command(after_long_help = help::QUEUES_PAUSE)]
    Pause {
        /// Queue name
        queue: String,
    },
    /// Deliver the jobs of a paused queue again
    #[command(after_long_help = help::QUEUES_PAUSE)]
    Resume {
        /// Queue name
        queue: String,
    },
    /// Run the dead jobs of a queue again, oldest first, or one of them
    ///
    /// Only this queue runs them. They are due at once, except that a job with an invalid option dies again.
    #[command(after_long_help = [help::QUEUES_REDRIVE, help::QUEUES_CHANGE].join("\n\n"))]
    Redrive {
        /// Queue name
        queue: String,
        /// Redrive at most this many [default: all]
        #[arg(long, short = 'n', value_name = "N", value_parser = value_parser!(u64).range(1..), conflicts_with = "job")]
        limit: Option<u64>,
        /// Send the jobs as new records without their IDs, which other queues and groups see too
        #[arg(long, conflicts_with = "job")]
        as_new: bool,
        #[command(flatten)]
        job: JobName,
    },
    /// Drop the jobs of a queue that are in the given states
    ///
    /// Running jobs are never dropped. The records stay in their topics for other groups.
    #[command(after_long_help = [help::QUEUES_PURGE, help::QUEUES_CHANGE].join("\n\n"))]
    Purge {
        /// Queue name
        queue: String,
        /// States of the jobs to drop; can be repeated
        #[arg(long = "state", value_name = "STATE", value_delimiter = ',', required = true)]
        #[arg(value_parser = states(&[JobStatus::Ready, JobStatus::Waiting, JobStatus::Dead]))]
        states: Vec<JobStatus>,
        #[command(flatten)]
        consent: Confirmation,
    },
}

#[derive(Args)]
#[command(mut_group("job", |group| group.required(true)))]
pub(crate) struct OneJob {
    /// Queue name
    queue: String,
    #[command(flatten)]
    name: JobName,
}

fn states(allowed: &'static [JobStatus]) -> impl TypedValueParser<Value = JobStatus> {
    let named = |name: String| JobStatus::ALL.into_iter().find(|status| status.as_str() == name).ok_or("unknown state");
    PossibleValuesParser::new(allowed.iter().map(|status| status.as_str())).try_map(named)
}

pub(crate) fn queues(options: &WithTarget<Command>, output: &mut Output) -> Result<(), Failure> {
    let mut store = match options.command {
        Command::List | Command::Describe { .. } | Command::Peek { .. } => {
            let mut store = options.target.open_or_read_files()?;
            if let Opened::Broker(broker) = &mut store {
                broker.begin_view()?;
            }
            store
        }
        Command::Show(_) => Opened::Broker(options.target.open_to_inspect()?),
        _ => Opened::Broker(options.target.open(IfMissing::Fail)?),
    };
    match &options.command {
        Command::List => {
            let rows: Vec<_> = describe_all(&mut store, &[])?.iter().map(QueueRow::from).collect();
            output.table(&rows)?;
        }
        Command::Describe { queues } => {
            for (index, queue) in describe_all(&mut store, queues)?.iter().enumerate() {
                let QueueReply::Owner(owner) = store.queue_admin(&QueueRequest::Owner(queue.queue.clone()))? else {
                    return Err(unexpected_reply());
                };
                // A broker of the previous release does not know this command.
                let backlog = match run(&mut store, &queue.queue, QueueCommand::Backlog) {
                    Ok(QueueReply::Backlog(backlog)) => backlog,
                    _ => None,
                };
                print_description(queue, &owner, backlog, index == 0, output)?;
            }
        }
        Command::Peek { queue, states, limit, id_prefix, error, value } => {
            let (mut rows, mut all_warnings) = (Vec::new(), BTreeSet::new());
            let mut is_unconfirmed = false;
            for status in JobStatus::ALL.into_iter().filter(|status| states.is_empty() || states.contains(status)) {
                let all = JobFilter::new(status.state()).limit(*limit);
                let filter = id_prefix.iter().fold(all.clone(), JobFilter::id_prefix);
                let filter = error.iter().fold(filter, |filter, text| filter.error_contains(text));
                let reply = match value.iter().fold(filter, JobFilter::value_contains) {
                    // Earlier releases know this request.
                    filter if filter == all => run(&mut store, queue, QueueCommand::Peek(status, *limit))?,
                    filter => steer(&mut store, queue, Steering::Peek(filter))?,
                };
                is_unconfirmed |= reply.is_unconfirmed_absence();
                let QueueReply::Jobs(jobs, warnings) = reply else { return Err(unexpected_reply()) };
                all_warnings.extend(warnings);
                rows.extend(jobs.into_iter().map(JobRow));
            }
            all_warnings.iter().for_each(|warning| warn(warning));
            if rows.is_empty() && is_unconfirmed {
                let words = "the node knows of no such job, but may have missed some; see `headwater cluster health`";
                return Err(Failure::new(Exit::Unreachable, "unreachable", words));
            }
            output.table(&rows)?;
        }
        Command::Show(OneJob { queue, name }) => job::act(&mut store, queue, name, JobAction::LookUp, output)?,
        Command::Cancel(OneJob { queue, name }) => job::act(&mut store, queue, name, JobAction::Cancel, output)?,
        Command::Run { job: OneJob { queue, name }, at, delay } => {
            let action = at.map(JobAction::RunAt).or(delay.map(JobAction::RunAfter)).unwrap_or(JobAction::RunNow);
            job::act(&mut store, queue, name, action, output)?;
        }
        Command::Pause { queue } | Command::Resume { queue } => {
            let is_paused = matches!(options.command, Command::Pause { .. });
            steer(&mut store, queue, Steering::SetPaused(is_paused))?;
            let done = if is_paused { "paused" } else { "resumed" };
            output.print(&Toggled { queue, done }, format!("queue {} {done}", escape_control_chars(queue)))?;
        }
        Command::Redrive { queue, job, .. } if job.key().is_some() => {
            job::act(&mut store, queue, job, JobAction::Redrive, output)?
        }
        Command::Redrive { queue, limit, as_new, .. } => {
            let jobs = redrive(&mut store, queue, *limit, *as_new)?;
            let words = format!("dead letters of queue {} redriven: {jobs}", escape_control_chars(queue));
            output.print(&Changed { queue, done: "redriven", state: JobStatus::Dead, jobs }, words)?;
        }
        Command::Purge { queue, states, consent } => {
            // Waiting jobs go first, so that none escapes by becoming ready between two requests.
            let order = [JobStatus::Waiting, JobStatus::Ready, JobStatus::Dead];
            let states: Vec<_> = order.into_iter().filter(|status| states.contains(status)).collect();
            let names: Vec<_> = states.iter().map(|status| status.as_str()).collect();
            let shown = escape_control_chars(queue);
            consent.ask(&format!("drop all {} jobs of queue {shown}", names.join(" and ")))?;
            for state in states {
                let jobs = changed_jobs(run(&mut store, queue, QueueCommand::Purge(state)))?;
                let words = format!("{} jobs of queue {shown} purged: {jobs}", state.as_str());
                output.print(&Changed { queue, done: "purged", state, jobs }, words)?;
            }
        }
    }
    store.close()
}

fn describe(store: &mut Opened, queue: &str) -> Result<QueueDescription, Failure> {
    match run(store, queue, QueueCommand::Describe)? {
        QueueReply::Description(description) => Ok(description),
        _ => Err(unexpected_reply()),
    }
}

/// Describes the `named` queues, or if there are none, all that the user may describe. Prints their warnings.
fn describe_all(store: &mut Opened, named: &[String]) -> Result<Vec<QueueDescription>, Failure> {
    let mut all = named.iter().map(|queue| describe(store, queue)).collect::<Result<Vec<_>, _>>()?;
    if named.is_empty() {
        let QueueReply::Names(names) = store.queue_admin(&QueueRequest::List)? else { return Err(unexpected_reply()) };
        for queue in names {
            match describe(store, &queue) {
                // The queue was deleted after it was listed.
                Err(Failure::Error { kind: "unknown_queue", .. }) => {}
                Err(Failure::Error { kind: "denied", message, .. }) => warn(&format!("skipped {message}")),
                described => all.push(described?),
            }
        }
    }
    for QueueDescription { queue, warnings, .. } in &all {
        warnings.iter().for_each(|warning| warn(&format!("queue {queue:?}: {warning}")));
    }
    if matches!(store, Opened::Files(_)) && !all.is_empty() {
        warn("the files do not show running jobs, workers or a channel's memory; to see them, pass --broker HOST:PORT");
    }
    Ok(all)
}

fn changed_jobs(reply: Result<QueueReply, Failure>) -> Result<u64, Failure> {
    match reply {
        Ok(QueueReply::Changed(jobs)) => Ok(jobs),
        Ok(_) => Err(unexpected_reply()),
        Err(failure @ Failure::Error { kind: "unreachable" | "io", .. }) => {
            Err(failure.with_detail("some jobs may have been changed; see `headwater queues list`"))
        }
        Err(failure) => Err(failure),
    }
}

/// Redrives no more dead letters than there are now, so that the command ends even if the jobs fail again at once.
fn redrive(store: &mut Opened, queue: &str, limit: Option<u64>, as_new: bool) -> Result<u64, Failure> {
    let dead = describe(store, queue)?.dead.unwrap_or(u64::MAX);
    let (wanted, mut sent) = (limit.map_or(dead, |limit| limit.min(dead)), 0);
    warn_of_invalid_options(store, queue, wanted);
    loop {
        let chunk = (wanted - sent).min(REDRIVE_CHUNK);
        let reply = match as_new {
            true => steer(store, queue, Steering::RedriveAsNew(chunk, String::new())),
            false => run(store, queue, QueueCommand::Redrive(chunk)),
        };
        let jobs = changed_jobs(reply).map_err(|failure| match sent {
            0 => failure,
            _ => failure.with_detail(format_args!("at least {sent} were redriven")),
        })?;
        sent += jobs.min(chunk);
        if jobs < chunk && dead < u64::MAX {
            let left = wanted - sent;
            warn(&format!(
                "{left} jobs were not redriven; other jobs may have their IDs, --as-new may lack their dead letters, or \
                 the queue's state or the disk budget may be full"
            ));
        }
        if jobs < chunk || sent == wanted {
            return Ok(sent);
        }
    }
}

/// Warns if some of the first `wanted` dead letters cannot run. It sees only as many as one peek returns.
fn warn_of_invalid_options(store: &mut Opened, queue: &str, wanted: u64) {
    let peek = QueueCommand::Peek(JobStatus::Dead, wanted.try_into().unwrap_or(u32::MAX));
    // The redrive reports any error.
    let Ok(QueueReply::Jobs(jobs, _)) = run(store, queue, peek) else { return };
    if let Some(job) = jobs.iter().find(|job| job.reason.as_deref() == Some("invalid-header")) {
        warn(&format!(
            "jobs with an invalid option do not run, and become dead letters again ({}); send corrected jobs instead",
            job.error.as_deref().unwrap_or("see `headwater queues peek`")
        ));
    }
}

fn print_description(
    queue: &QueueDescription,
    owner: &QueueOwner,
    backlog: Option<Backlog>,
    is_first: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let partitions = queue.partitions.iter();
    let partitions = partitions.map(|(topic, partition, jobs)| PartitionRow { topic, partition: *partition, jobs });
    let described = Described {
        queue: &queue.queue,
        jobs: queue.jobs,
        dead: queue.dead,
        topics: &queue.topics,
        dead_letter_topics: &queue.dead_letter_topics,
        partitions: partitions.collect(),
        workers: queue.workers.as_deref(),
        warnings: &queue.warnings,
        oldest_age: queue.oldest_age.map(|age| age.as_secs_f64()),
        paused: queue.is_paused(),
        open: owner.is_open(),
        owner: owner.node(),
        backlog,
        stale: queue.staleness(),
    };
    if output.is_json() {
        return output.print(&described, "");
    }
    if !is_first {
        writeln!(output)?;
    }
    output.table(&[QueueRow::from(queue)])?;
    let owner = match owner {
        QueueOwner::Unknown => "unknown",
        QueueOwner::None => "none (the queue is not open)",
        QueueOwner::Standalone => "this broker",
        QueueOwner::Node(name) => &format!("node {}", escape_control_chars(name)),
    };
    writeln!(output, "\nowner: {owner}")?;
    if let Some(backlog) = backlog {
        print_backlog(&backlog, output)?;
    }
    writeln!(output, "dead-letter topic: {}\n", escape_control_chars(&list(&queue.dead_letter_topics)))?;
    output.table(&described.partitions)?;
    let Some(workers) = described.workers.filter(|workers| !workers.is_empty()) else { return Ok(()) };
    writeln!(output)?;
    output.table(workers)
}

fn print_backlog(backlog: &Backlog, output: &mut Output) -> Result<(), Failure> {
    let amount = |Amount { values, bytes }| format!("{values} values, {bytes} bytes");
    writeln!(output, "in memory: {} (not in the tables)", amount(backlog.in_memory))?;
    writeln!(output, "on disk: {}", amount(backlog.on_disk))?;
    writeln!(output, "oldest value: {}", seconds_cell(backlog.oldest_age.map(|age| age.as_secs_f64()), true))?;
    Ok(writeln!(output, "dropped: {} values since the queue was opened", backlog.dropped)?)
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "-".into() } else { names.join(",") }
}

fn number(count: Option<u64>) -> String {
    count.map_or_else(|| UNKNOWN.into(), |count| count.to_string())
}

fn count_cells(jobs: &JobCounts) -> [String; 4] {
    [jobs.lag, jobs.ready, jobs.running, jobs.waiting].map(number)
}

#[derive(Serialize)]
struct Changed<'a> {
    queue: &'a str,
    done: &'static str,
    state: JobStatus,
    jobs: u64,
}

#[derive(Serialize)]
struct Toggled<'a> {
    queue: &'a str,
    done: &'static str,
}

#[derive(Serialize)]
struct Described<'a> {
    queue: &'a str,
    #[serde(flatten)]
    jobs: JobCounts,
    dead: Option<u64>,
    topics: &'a [String],
    dead_letter_topics: &'a [String],
    partitions: Vec<PartitionRow<'a>>,
    workers: Option<&'a [WorkerDescription]>,
    warnings: &'a [String],
    oldest_age: Option<f64>,
    paused: bool,
    /// Whether a broker has the queue open, if that is known.
    open: Option<bool>,
    /// The name of the node that has the queue open.
    owner: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog: Option<Backlog>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<&'a str>,
}

#[derive(Serialize)]
struct QueueRow {
    queue: String,
    #[serde(flatten)]
    jobs: JobCounts,
    dead: Option<u64>,
    workers: Option<u64>,
    topics: Vec<String>,
    /// The age in seconds of the oldest unfinished job, if the queue is open.
    oldest_age: Option<f64>,
    paused: bool,
    /// The reason why the row may be outdated.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<String>,
}

impl From<&QueueDescription> for QueueRow {
    fn from(it: &QueueDescription) -> Self {
        let workers = it.workers.as_ref().map(|workers| workers.len() as u64);
        let oldest_age = it.oldest_age.map(|age| age.as_secs_f64());
        Self {
            queue: it.queue.clone(),
            jobs: it.jobs,
            dead: it.dead,
            workers,
            topics: it.topics.clone(),
            oldest_age,
            paused: it.is_paused(),
            stale: it.staleness().map(Into::into),
        }
    }
}

impl Row for QueueRow {
    const HEAD: &'static [&'static str] =
        &["QUEUE", "LAG", "READY", "RUNNING", "WAITING", "DEAD", "WORKERS", "TOPICS", "OLDEST-JOB"];

    fn cells(&self) -> Vec<String> {
        let oldest = seconds_cell(self.oldest_age, self.jobs.lag == Some(0));
        let rest = [number(self.dead), number(self.workers), list(&self.topics), oldest];
        [self.queue.clone()].into_iter().chain(count_cells(&self.jobs)).chain(rest).collect()
    }
}

#[derive(Serialize)]
struct PartitionRow<'a> {
    topic: &'a str,
    partition: PartitionId,
    #[serde(flatten)]
    jobs: &'a JobCounts,
}

impl Row for PartitionRow<'_> {
    const HEAD: &'static [&'static str] = &["TOPIC", "PARTITION", "LAG", "READY", "RUNNING", "WAITING"];

    fn cells(&self) -> Vec<String> {
        [self.topic.into(), self.partition.to_string()].into_iter().chain(count_cells(self.jobs)).collect()
    }
}

impl Row for WorkerDescription {
    const HEAD: &'static [&'static str] = &["WORKER", "TYPE", "RUNNING", "CONCURRENCY"];

    fn cells(&self) -> Vec<String> {
        let concurrency = self.concurrency.map_or_else(|| "-".into(), |jobs| jobs.to_string());
        vec![self.name.clone(), self.kind.clone(), self.running.to_string(), concurrency]
    }
}

struct JobRow(PeekedJob);

/// Writes the record as `consume --json` does, with the job's state.
impl Serialize for JobRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (job, time) = (&self.0, |millis| format_time(Timestamp(millis)));
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("state", &job.status)?;
        map.serialize_entry("topic", &job.topic)?;
        map.serialize_entry("partition", &job.partition)?;
        map.serialize_entry("offset", &job.offset)?;
        let (topic, partition, offset) = job.position();
        map.serialize_entry("position", &format!("{topic}:{partition}:{offset}"))?;
        map.serialize_entry("time", &time(job.timestamp))?;
        map.serialize_entry("deliveries", &job.deliveries)?;
        map.serialize_entry("priority", &job.priority)?;
        map.serialize_entry("due", &job.due.map(time))?;
        map.serialize_entry("reason", &job.reason)?;
        map.serialize_entry("error", &job.error)?;
        write_bytes(&mut map, "id", job.id(), Embed::Nothing)?;
        write_bytes(&mut map, "key", job.key.as_deref(), Embed::Nothing)?;
        write_bytes(&mut map, "value", job.value.as_deref(), Embed::Containers)?;
        let headers = Vec::from_iter(
            job.headers.iter().map(|(name, value)| JsonHeader(headwater::Header { name, value: value.as_deref() })),
        );
        map.serialize_entry("headers", &headers)?;
        map.serialize_entry("truncated", &job.is_truncated)?;
        map.end()
    }
}

impl Row for JobRow {
    const HEAD: &'static [&'static str] =
        &["STATE", "TOPIC", "PARTITION", "OFFSET", "ID", "DELIVERIES", "PRIORITY", "DUE", "REASON", "ERROR", "VALUE"];

    fn cells(&self) -> Vec<String> {
        let (job, (topic, partition, offset)) = (&self.0, self.0.position());
        vec![
            job.status.map_or(UNKNOWN, JobStatus::as_str).into(),
            topic.into(),
            partition.to_string(),
            offset.to_string(),
            start(job.id().map(String::from_utf8_lossy).as_deref()),
            job.deliveries.to_string(),
            job.priority.to_string(),
            due_cell(job.due.map(Timestamp)),
            start(job.reason_text()),
            start(job.error.as_deref()),
            start(job.value.as_deref().map(String::from_utf8_lossy).as_deref()),
        ]
    }
}
