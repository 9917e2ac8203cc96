//! `headwater pipelines`: checks a pipeline file, shows the status of pipelines, compares and repairs their
//! copies, and changes them.

mod directory;
mod change;
mod snapshot;
mod verify;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use headwater::connect::{ConnectorError, PipelineKind, PipelineStatus, SnapshotProgress};
use serde::Serialize;

use crate::commands::pipelines::change::{DropOptions, PauseOptions, ResetOptions};
use crate::commands::pipelines::directory::{DEFAULT_FILE, Directory};
use crate::commands::pipelines::snapshot::{SnapshotOptions, snapshot};
use crate::commands::pipelines::verify::{VerifyOptions, verify};
use crate::exit::{Exit, Failure, escape_control_chars, print_stderr};
use crate::help;
use crate::output::{Output, Row};
use crate::pipeline_check;
use crate::pipeline_file::{self, Definition};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Validate a pipeline file, and test each connection, its privileges and the target tables. Changes nothing
    #[command(after_long_help = help::PIPELINES_CHECK)]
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
    #[command(after_long_help = help::PIPELINES_STATUS)]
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
    #[command(after_long_help = help::PIPELINES_VERIFY)]
    Verify(VerifyOptions),
    /// Make a source copy tables again, while its other tables go on
    ///
    /// If `serve` is not running, the request takes effect when it starts.
    #[command(after_long_help = help::PIPELINES_SNAPSHOT)]
    Snapshot(SnapshotOptions),
    /// Make the running `serve` read its pipeline file again. A file with a mistake changes nothing
    ///
    /// New pipelines start, and changed ones restart where they were. Those that have left the file stop, and keep their
    /// state until they are dropped. The others are not interrupted.
    ///
    /// If `check` fails for a pipeline that would start or change, nothing changes. A system that is unreachable, or does
    /// not answer within five seconds, is no obstacle: its pipeline starts and retries.
    #[command(after_long_help = help::PIPELINES_CHANGE)]
    Reload {
        #[command(flatten)]
        directory: Directory,
    },
    /// Pause pipelines until they are resumed, also across restarts
    ///
    /// A paused pipeline still holds back retention, and its replication slot keeps WAL. In a cluster, another node takes
    /// it over unless it is paused there too.
    #[command(after_long_help = help::PIPELINES_CHANGE)]
    Pause(PauseOptions),
    /// Resume paused pipelines, and start failed ones again
    #[command(after_long_help = help::PIPELINES_CHANGE)]
    Resume(PauseOptions),
    /// Move a sink to another position, or make a source start over
    ///
    /// A sink then skips records or delivers them again. A source loses its checkpoint and its replication slot, and
    /// takes a new snapshot. The topics keep their records.
    #[command(after_long_help = help::PIPELINES_RESET)]
    Reset(ResetOptions),
    /// Delete a pipeline's replication slot, offsets and state
    ///
    /// The topics and the delivered data stay. Remove the pipeline from the file afterwards, or the next start
    /// or reload of `serve` begins it anew.
    #[command(after_long_help = help::PIPELINES_DROP)]
    Drop(DropOptions),
}

pub(crate) fn pipelines(command: &Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Check { file, pipelines } => check(pipelines.as_ref().unwrap_or(file), output),
        Command::Status { names, directory } => status(names, directory, output),
        Command::Verify(options) => verify(options, output),
        Command::Snapshot(options) => snapshot(options, output),
        Command::Reload { directory } => change::reload(directory, output),
        Command::Pause(options) => change::set_paused(options, true, output),
        Command::Resume(options) => change::set_paused(options, false, output),
        Command::Reset(options) => change::reset(options, output),
        Command::Drop(options) => change::drop_pipeline(options, output),
    }
}

#[derive(Serialize)]
struct CheckRow {
    pipeline: String,
    kind: PipelineKind,
    connector: &'static str,
    result: &'static str,
    error: Option<String>,
    warning: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    cautions: Vec<String>,
}

impl Row for CheckRow {
    const HEAD: &'static [&'static str] = &["PIPELINE", "KIND", "CONNECTOR", "RESULT"];

    fn cells(&self) -> Vec<String> {
        let result = self.error.as_ref().map_or(self.result.into(), |error| format!("{}: {error}", self.result));
        vec![self.pipeline.clone(), self.kind.as_str().into(), self.connector.into(), result]
    }
}

fn check(file: &Path, output: &mut Output) -> Result<(), Failure> {
    let all = pipeline_file::load(file)?;
    let row = |(definition, report): (&Definition, pipeline_check::Report)| {
        let (result, error) = match report.error {
            None => ("ok", None),
            Some(ConnectorError::Retry { reason, .. }) => ("unreachable", Some(reason)),
            Some(error) => ("failed", Some(error.to_string())),
        };
        CheckRow {
            kind: definition.kind(),
            connector: definition.connector(),
            pipeline: definition.name.clone(),
            result,
            error,
            warning: definition.retention_warning(&all),
            cautions: report.cautions,
        }
    };
    let rows = Vec::from_iter(all.iter().zip(pipeline_check::check(&all, |_| true, || false)?).map(row));
    output.table(&rows)?;
    output.flush()?;
    for CheckRow { pipeline, kind, warning, cautions, .. } in rows.iter().filter(|_| !output.is_json()) {
        warning.iter().for_each(|warning| print_stderr(format_args!("warning: source {pipeline}: {warning}")));
        cautions.iter().for_each(|caution| {
            print_stderr(escape_control_chars(&format!("note: {} {pipeline}: {caution}", kind.as_str())))
        });
    }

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
    lag_bytes: Option<u64>,
    files_behind: &'a [headwater::connect::FileLag],
    copies_left_out: u64,
    retained_bytes: Option<u64>,
    errors: u64,
    dead_letters: u64,
    gaps: u64,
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
            lag_bytes: status.lag_bytes,
            files_behind: &status.files_behind,
            copies_left_out: status.copies_left_out,
            retained_bytes: status.retained_bytes,
            errors: status.errors,
            dead_letters: status.dead_letters,
            gaps: status.gaps,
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
        let gaps = (self.gaps > 0).then(|| format!("gaps passed: {}", self.gaps));
        let behind = self.files_behind.first().zip(self.lag_bytes);
        let behind = behind.map(|(file, all)| format!("{all} bytes behind, {} of them in {}", file.bytes, file.path));
        let detail = self
            .error
            .map(String::from)
            .or(self.snapshot.map(describe_snapshot))
            .or(behind)
            .or(gaps)
            .unwrap_or("-".into());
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
