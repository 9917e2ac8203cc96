//! `headwater pipelines`: checks a pipeline file, shows the status of pipelines, compares and repairs their
//! copies, and resets and drops them.

mod directory;
mod snapshot;
mod verify;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;

use clap::{Args, Subcommand};
use headwater::connect::{ConnectorError, PipelineKind, PipelineStatus, SnapshotProgress};
use headwater::{Broker, Error, Offset, PartitionId, Start, TopicName, TopicPartition};
use serde::Serialize;

use crate::args::position::parse_position;
use crate::commands::pipelines::directory::{DEFAULT_FILE, Directory, find, group_of, running_elsewhere};
use crate::commands::pipelines::snapshot::{SnapshotOptions, snapshot};
use crate::commands::pipelines::verify::{VerifyOptions, verify};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure, print_stderr};
use crate::output::{Output, Row};
use crate::pipeline_file::{self, Builder, Definition};
use crate::request_file;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Validate a pipeline file, and test each connection and its privileges. Changes nothing
    Check {
        /// Pipeline file
        #[arg(default_value = DEFAULT_FILE)]
        file: PathBuf,
        /// Pipeline file, instead of the operand
        #[arg(long, value_name = "FILE", conflicts_with = "file")]
        pipelines: Option<PathBuf>,
    },
    /// Show the state, counters, lag and last error of pipelines, whether or not `serve` is running (the default
    /// subcommand)
    Status {
        /// Pipelines to show [default: all]
        names: Vec<String>,
        #[command(flatten)]
        directory: Directory,
    },
    /// Compare the tables of SQL sinks with their sources, while writes go on. Exits with code 5 if one differs
    ///
    /// A row that differs is read again until it agrees, or until the pipelines have delivered everything and it still
    /// differs. So only a running `serve` can confirm a difference. What remains undecided gives exit code 1.
    Verify(VerifyOptions),
    /// Make a source copy tables again, while its other tables go on
    ///
    /// If `serve` is not running, the request takes effect when it starts.
    Snapshot(SnapshotOptions),
    /// Move a sink to another position, or make a source start over. Stop `serve` first
    ///
    /// A sink then skips records or delivers them again. A source loses its checkpoint and its replication slot, and
    /// takes a new snapshot. The topics keep their records.
    Reset(ResetOptions),
    /// Delete a pipeline's replication slot, offsets and state. Stop `serve` first
    ///
    /// The topics and the delivered data stay. Remove the pipeline from the file afterwards, or `serve` starts it anew.
    Drop(DropOptions),
}

#[derive(Args)]
pub(crate) struct ResetOptions {
    /// Pipeline to reset
    name: String,
    /// New position of a sink: an offset, a time such as 2013-06-01 (UTC) or -1h, earliest or latest
    #[arg(long, value_name = "POSITION", value_parser = parse_position, allow_hyphen_values = true)]
    to: Option<Start>,
    /// Move the sink only in this topic's --partition [default: in all its partitions]
    #[arg(long, short, requires_all = ["partition", "to"])]
    topic: Option<String>,
    /// Partition of --topic
    #[arg(long, short, requires = "topic")]
    partition: Option<PartitionId>,
    /// Pipeline file that defines the pipeline
    #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
    pipelines: PathBuf,
    #[command(flatten)]
    consent: Confirmation,
    #[command(flatten)]
    directory: Directory,
}

#[derive(Args)]
pub(crate) struct DropOptions {
    /// Pipeline to drop
    name: String,
    /// Pipeline file that defines the pipeline
    #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
    pipelines: PathBuf,
    /// Delete only the state in the data directory, without reading the pipeline file or contacting the other system.
    /// A replication slot stays there, and keeps its WAL until you drop it
    #[arg(long)]
    forget: bool,
    #[command(flatten)]
    consent: Confirmation,
    #[command(flatten)]
    directory: Directory,
}

pub(crate) fn pipelines(command: &Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Check { file, pipelines } => check(pipelines.as_ref().unwrap_or(file), output),
        Command::Status { names, directory } => status(names, directory, output),
        Command::Verify(options) => verify(options, output),
        Command::Snapshot(options) => snapshot(options, output),
        Command::Reset(options) => reset(options, output),
        Command::Drop(options) => drop_pipeline(options, output),
    }
}

#[derive(Serialize)]
struct CheckRow {
    pipeline: String,
    kind: PipelineKind,
    connector: &'static str,
    result: &'static str,
    error: Option<String>,
}

impl Row for CheckRow {
    const HEAD: &'static [&'static str] = &["PIPELINE", "KIND", "CONNECTOR", "RESULT"];

    fn cells(&self) -> Vec<String> {
        let result = self.error.as_ref().map_or(self.result.into(), |error| format!("{}: {error}", self.result));
        vec![self.pipeline.clone(), self.kind.as_str().into(), self.connector.into(), result]
    }
}

fn check(file: &Path, output: &mut Output) -> Result<(), Failure> {
    let check_one = |mut definition: Definition| {
        let (result, error) = match definition.check() {
            Ok(()) => ("ok", None),
            Err(ConnectorError::Retry { reason, .. }) => ("unreachable", Some(reason)),
            Err(error) => ("failed", Some(error.to_string())),
        };
        CheckRow {
            kind: definition.kind(),
            connector: definition.connector(),
            pipeline: definition.name,
            result,
            error,
        }
    };
    // Each unreachable system costs a timeout, so all are checked at once.
    let spawn = |definition| thread::Builder::new().spawn(move || check_one(definition));
    let threads: Result<Vec<_>, _> = pipeline_file::load(file)?.into_iter().map(spawn).collect();
    let threads =
        threads.map_err(|error| Failure::new(Exit::Failed, "io", format!("cannot start a thread: {error}")))?;
    let join = |thread: thread::JoinHandle<_>| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let rows: Vec<CheckRow> = threads.into_iter().map(join).collect();
    output.table(&rows)?;

    let failed = rows.iter().filter(|row| row.error.is_some()).count();
    let message = format!("{failed} of {} pipelines did not pass the check", rows.len());
    match failed {
        0 => Ok(()),
        _ if rows.iter().any(|row| row.result == "failed") => Err(Failure::new(Exit::Failed, "connector", message)),
        _ => Err(Failure::new(Exit::Unreachable, "unreachable", message)),
    }
}

/// A pipeline's status in the output of `pipelines status` and `serve`.
#[derive(Serialize)]
pub(crate) struct StatusRow<'a> {
    pipeline: &'a str,
    kind: PipelineKind,
    connector: &'a str,
    state: &'static str,
    records: u64,
    bytes: u64,
    lag: Option<u64>,
    retained_bytes: Option<u64>,
    errors: u64,
    dead_letters: u64,
    snapshot: Option<&'a SnapshotProgress>,
    error: Option<&'a str>,
}

impl<'a> From<&'a PipelineStatus> for StatusRow<'a> {
    fn from(status: &'a PipelineStatus) -> Self {
        Self {
            pipeline: &status.name,
            kind: status.kind,
            connector: &status.connector,
            state: status.state.as_str(),
            records: status.records,
            bytes: status.bytes,
            lag: status.lag,
            retained_bytes: status.retained_bytes,
            errors: status.errors,
            dead_letters: status.dead_letters,
            snapshot: status.snapshot.as_ref(),
            error: status.error.as_deref(),
        }
    }
}

impl Row for StatusRow<'_> {
    const HEAD: &'static [&'static str] =
        &["PIPELINE", "KIND", "CONNECTOR", "STATE", "RECORDS", "LAG", "RETAINED", "ERRORS", "DEAD", "DETAIL"];

    fn cells(&self) -> Vec<String> {
        let words = [self.pipeline, self.kind.as_str(), self.connector, self.state].map(String::from);
        let numbers = [Some(self.records), self.lag, self.retained_bytes, Some(self.errors), Some(self.dead_letters)];
        let numbers = numbers.map(|number| number.map_or("-".into(), |number| number.to_string()));
        let detail = self.error.map(String::from).or(self.snapshot.map(describe_snapshot)).unwrap_or("-".into());
        words.into_iter().chain(numbers).chain([detail]).collect()
    }
}

pub(crate) fn describe_snapshot(SnapshotProgress { table, rows, estimated_rows }: &SnapshotProgress) -> String {
    match estimated_rows.filter(|estimate| estimate > rows) {
        Some(estimate) => format!("snapshot of {table}: {rows} of about {estimate} rows"),
        None => format!("snapshot of {table}: {rows} rows"),
    }
}

fn status(names: &[String], directory: &Directory, output: &mut Output) -> Result<(), Failure> {
    let all = directory.pipelines()?;
    if let Some(name) = names.iter().find(|name| all.iter().all(|status| status.name != **name)) {
        return Err(directory.unknown(name));
    }
    let chosen = all.iter().filter(|status| names.is_empty() || names.contains(&status.name));
    output.table(&chosen.map(StatusRow::from).collect::<Vec<_>>())
}

/// The offset at which a sink continues in one partition.
#[derive(Serialize)]
struct PositionRow<'a> {
    pipeline: &'a str,
    topic: String,
    partition: PartitionId,
    offset: Offset,
    /// The number of offsets by which the sink has moved forward.
    skipped: u64,
    /// The number of offsets by which the sink has moved back.
    repeated: u64,
}

impl Row for PositionRow<'_> {
    const HEAD: &'static [&'static str] = &["PIPELINE", "TOPIC", "PARTITION", "OFFSET"];

    fn cells(&self) -> Vec<String> {
        vec![self.pipeline.into(), self.topic.clone(), self.partition.to_string(), self.offset.to_string()]
    }
}

#[derive(Serialize)]
struct Done<'a> {
    pipeline: &'a str,
    done: &'static str,
}

fn reset(options: &ResetOptions, output: &mut Output) -> Result<(), Failure> {
    let ResetOptions { name, to, topic, partition, pipelines, consent, directory } = options;
    let definition = find(pipelines, name)?;
    let topic = topic.as_deref().map(TopicName::new).transpose().map_err(Error::from)?;
    let only = topic.zip(*partition).map(|(topic, partition)| TopicPartition { topic, partition });
    let question = match (definition.kind(), to, &only) {
        (PipelineKind::Sink, Some(_), _) => format!("move sink {name}, so that it skips or repeats records"),
        (PipelineKind::Sink, None, _) => {
            return Err(Failure::usage(format!("{name} is a sink; pass --to with the position at which it continues")));
        }
        (PipelineKind::Source, None | Some(Start::Earliest), None) => {
            format!("delete the checkpoint and any replication slot of source {name}, so that it starts over")
        }
        (PipelineKind::Source, ..) => {
            return Err(Failure::usage(format!("{name} is a source, which can only start over; omit the position")));
        }
    };
    directory.check_unused()?;
    consent.ask(&question)?;
    directory.with_stopped(name, |broker| match (definition.into_builder(broker), *to) {
        (Builder::Sink(sink), Some(to)) => {
            let committed = broker.group(&group_of(name)).offsets()?;
            let offsets = match &only {
                Some(partition) => sink.reset_partition(partition, to),
                None => sink.reset(to),
            };
            let mut rows = Vec::new();
            for (place, offset) in offsets.map_err(|error| explain(name, error))? {
                let before = match committed.iter().find(|it| it.partition == place) {
                    Some(committed) => committed.offset,
                    None => log_start(broker, &place)?,
                };
                let (skipped, repeated) = (offset.saturating_sub(before), before.saturating_sub(offset));
                let (topic, partition) = (place.topic.to_string(), place.partition);
                rows.push(PositionRow { pipeline: name, topic, partition, offset, skipped, repeated });
            }
            output.table(&rows)?;
            if !output.is_json() {
                output.flush()?;
                let skipped: u64 = rows.iter().map(|row| row.skipped).sum();
                let repeated: u64 = rows.iter().map(|row| row.repeated).sum();
                print_stderr(format_args!("sink {name} skips {skipped} records and delivers {repeated} again"));
            }
            Ok(())
        }
        (source, _) => {
            source.drop_pipeline().map_err(|error| explain_removal(name, &error))?;
            output.print(&Done { pipeline: name, done: "reset" }, format_args!("pipeline {name} reset"))
        }
    })
}

fn log_start(broker: &Broker, place: &TopicPartition) -> Result<Offset, Error> {
    broker.topic(place.topic.as_str()).open()?.consumer(Start::Earliest).build()?.seek_to(place, Start::Earliest)
}

fn drop_pipeline(options: &DropOptions, output: &mut Output) -> Result<(), Failure> {
    let DropOptions { name, pipelines, forget, consent, directory } = options;
    let hint = "pass --pipelines FILE, or --forget to delete only the state in the data directory";
    let definition = (!forget).then(|| find(pipelines, name)).transpose().map_err(|error| error.with_detail(hint))?;
    directory.check_unused()?;
    consent.ask(&match definition {
        Some(_) => format!("drop pipeline {name} with its offsets, its checkpoint and any replication slot"),
        None => format!("forget pipeline {name}, and leave any replication slot or offsets in the other system"),
    })?;
    let done = directory.with_stopped(name, |broker| match definition {
        Some(definition) => {
            definition.into_builder(broker).drop_pipeline().map_err(|error| explain_removal(name, &error))?;
            Ok("dropped")
        }
        None if broker.forget_pipeline(name).map_err(|error| explain(name, error))? => Ok("forgotten"),
        None => Err(directory.unknown(name)),
    })?;
    request_file::withdraw_snapshots(&directory.dir, name);
    output.print(&Done { pipeline: name, done }, format_args!("pipeline {name} {done}"))
}

fn explain(name: &str, error: Error) -> Failure {
    match error {
        Error::GroupInUse { .. } | Error::GroupNotEmpty { .. } => running_elsewhere(name),
        Error::NotAssigned { partition } => {
            Failure::new(Exit::NotFound, "unknown_partition", format!("pipeline {name:?} does not read {partition}"))
        }
        error => error.into(),
    }
}

/// Converts an error from deleting what a pipeline has in the other system.
fn explain_removal(name: &str, error: &ConnectorError) -> Failure {
    let (exit, kind) = match error {
        // The runtime reports a running pipeline as a connector's error.
        ConnectorError::Retry { reason, .. } if reason.starts_with(&format!("pipeline {name:?} is running")) => {
            return running_elsewhere(name);
        }
        ConnectorError::Retry { .. } => (Exit::Unreachable, "unreachable"),
        ConnectorError::Fatal(reason) if is_denial(reason) => {
            return Failure::new(Exit::Denied, "denied", format!("{error}; the pipeline's state is kept"));
        }
        _ => (Exit::Failed, "connector"),
    };
    let way_out = format!("if the other system is gone for good, run `headwater pipelines drop {name} --forget`");
    Failure::new(exit, kind, format!("{error}; the pipeline's state is kept; {way_out}"))
}

/// Returns whether a connector's error message reports rejected credentials or a missing privilege.
fn is_denial(reason: &str) -> bool {
    // PostgreSQL's class of login failures and its code for a missing privilege, then the Kafka connectors' advice.
    ["(SQLSTATE 28", "(SQLSTATE 42501", "check the user name, the password"].iter().any(|mark| reason.contains(mark))
}
