//! `headwater pipelines reload`, `pause`, `resume`, `reset` and `drop`.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use headwater::connect::PipelineKind;
use headwater::{PartitionId, Start};

use crate::args::position::parse_position;
use crate::args::topic::parse_topic;
use crate::commands::pipelines::directory::{DEFAULT_FILE, Directory};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure, print_stderr};
use crate::output::{Output, Row};
use crate::pipeline_change::{self, Change, Done, Outcome, Position, find, find_for_drop};
use crate::{pause_file, request_file};

#[derive(Args)]
pub(crate) struct PauseOptions {
    /// Pipelines
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    directory: Directory,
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
    /// Pipeline file that defines the pipeline, unless a running `serve` knows it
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
    /// Pipeline file that defines the pipeline, unless a running `serve` knows it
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

impl Row for Position {
    const HEAD: &'static [&'static str] = &["PIPELINE", "TOPIC", "PARTITION", "OFFSET"];

    fn cells(&self) -> Vec<String> {
        vec![self.pipeline.clone(), self.topic.clone(), self.partition.to_string(), self.offset.to_string()]
    }
}

fn print(outcome: Outcome, name: &str, output: &mut Output) -> Result<(), Failure> {
    let positions = match outcome {
        Outcome::Done(all) => {
            let print =
                |it @ Done { pipeline, done }: &Done| output.print(it, format_args!("pipeline {pipeline} {done}"));
            return all.iter().try_for_each(print);
        }
        Outcome::Moved(positions) => positions,
    };
    output.table(&positions)?;
    if !output.is_json() {
        output.flush()?;
        let skipped: u64 = positions.iter().map(|row| row.skipped).sum();
        let repeated: u64 = positions.iter().map(|row| row.repeated).sum();
        print_stderr(format_args!("sink {name} skips {skipped} records and delivers {repeated} again"));
    }
    Ok(())
}

pub(super) fn reload(directory: &Directory, output: &mut Output) -> Result<(), Failure> {
    if directory.served()?.is_none() {
        let message = format!(
            "`serve --pipelines` is not running in {}; it reads the file when it starts",
            directory.dir.display()
        );
        return Err(Failure::new(Exit::Unreachable, "unreachable", message));
    }
    print(directory.request(Change::Reload)?, "", output)
}

pub(super) fn set_paused(options: &PauseOptions, is_paused: bool, output: &mut Output) -> Result<(), Failure> {
    let PauseOptions { names, directory } = options;
    let served = directory.served()?;
    let all = served.clone().map_or_else(|| directory.pipelines(), Ok)?;
    if let Some(name) = names.iter().find(|name| all.iter().all(|status| status.name != **name)) {
        return Err(directory.unknown(name));
    }
    for name in names {
        let outcome = match (&served, is_paused) {
            (Some(_), true) => directory.request(Change::Pause { name: name.clone() })?,
            (Some(_), false) => directory.request(Change::Resume { name: name.clone() })?,
            (None, _) => {
                pause_file::set_paused(&directory.dir, name, is_paused)?;
                Outcome::done(name, if is_paused { "paused" } else { "resumed" })
            }
        };
        print(outcome, name, output)?;
    }
    Ok(())
}

pub(super) fn reset(options: &ResetOptions, output: &mut Output) -> Result<(), Failure> {
    let ResetOptions { name, to, topic, partition, pipelines, consent, directory } = options;
    topic.as_deref().map(parse_topic).transpose()?;
    let only = topic.clone().zip(*partition);
    let (kind, definition) = match directory.served()? {
        Some(all) => (all.iter().find(|it| it.name == *name).ok_or_else(|| directory.unknown(name))?.kind, None),
        None => find(pipelines, name).map(|definition| (definition.kind(), Some(definition)))?,
    };
    consent.ask(&match (kind, to, &only) {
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
    })?;
    let outcome = match definition {
        Some(definition) => {
            directory.with_stopped(name, |broker| pipeline_change::reset(broker, definition, *to, only.as_ref()))?
        }
        None => directory.request(Change::Reset { name: name.clone(), to: *to, only })?,
    };
    print(outcome, name, output)
}

pub(super) fn drop_pipeline(options: &DropOptions, output: &mut Output) -> Result<(), Failure> {
    let DropOptions { name, pipelines, forget, consent, directory } = options;
    let is_served = directory.served()?.is_some();
    let definition = (!forget && !is_served).then(|| find_for_drop(pipelines, name)).transpose()?;
    consent.ask(&match forget {
        false => format!("drop pipeline {name} with its offsets, its checkpoint and any replication slot"),
        true => format!("forget pipeline {name}, and leave any replication slot or offsets in the other system"),
    })?;
    let outcome = match (is_served, forget) {
        (false, _) => directory
            .with_stopped(name, |broker| pipeline_change::drop_pipeline(broker, &directory.dir, name, definition))?,
        (true, true) => directory.request(Change::Forget { name: name.clone() })?,
        (true, false) => {
            let file = std::path::absolute(pipelines).map_err(|error| Failure::file(pipelines.display(), &error))?;
            directory.request(Change::Drop { name: name.clone(), file })?
        }
    };
    request_file::withdraw_snapshots(&directory.dir, name);
    if !forget {
        print_stderr(format!(
            "note: if {name} is still in the pipeline file, remove it, or the next start or reload begins it anew"
        ));
    }
    print(outcome, name, output)
}
