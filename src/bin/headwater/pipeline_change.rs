//! The changes that `headwater pipelines` makes, either itself or through a running `serve`.

use std::path::{Path, PathBuf};

use headwater::connect::ConnectorError;
use headwater::{Broker, Error, Offset, PartitionId, Start, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::args::topic::parse_topic;
use crate::exit::{Exit, Failure};
use crate::pause_file;
use crate::pipeline_file::{self, Builder, Definition};

/// A change of the running pipelines.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Change {
    Reload,
    Pause {
        name: String,
    },
    Resume {
        name: String,
    },
    /// Moves a sink, or without a position makes a source start over.
    Reset {
        name: String,
        to: Option<Start>,
        only: Option<(String, PartitionId)>,
    },
    /// `file` defines the pipeline if `serve` has never run it.
    Drop {
        name: String,
        file: PathBuf,
    },
    Forget {
        name: String,
    },
}

/// The result of a change.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Done(Vec<Done>),
    Moved(Vec<Position>),
}

impl Outcome {
    pub(crate) fn done(pipeline: &str, done: &str) -> Self {
        Self::Done(vec![Done { pipeline: pipeline.into(), done: done.into() }])
    }
}

/// What has happened to one pipeline, such as `paused`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Done {
    pub(crate) pipeline: String,
    pub(crate) done: String,
}

/// The offset at which a sink continues in one partition.
#[derive(Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) pipeline: String,
    pub(crate) topic: String,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
    /// The number of offsets by which the sink has moved forward.
    pub(crate) skipped: u64,
    /// The number of offsets by which the sink has moved back.
    pub(crate) repeated: u64,
}

/// Resets a pipeline that is not running.
pub(crate) fn reset(
    broker: &Broker,
    definition: Definition,
    to: Option<Start>,
    only: Option<&(String, PartitionId)>,
) -> Result<Outcome, Failure> {
    let name = definition.name.clone();
    let (sink, to) = match (definition.into_builder(broker), to) {
        (Builder::Sink(sink), Some(to)) => (sink, to),
        (Builder::Sink(_), None) => return Err(Failure::usage(format!("{name} is a sink; pass --to"))),
        (source, _) => {
            source.drop_pipeline().map_err(|error| explain_removal(&name, &error))?;
            return Ok(Outcome::done(&name, "reset"));
        }
    };
    let committed = broker.group(&group_of(&name)).offsets()?;
    let offsets = match only {
        Some((topic, partition)) => {
            sink.reset_partition(&TopicPartition { topic: parse_topic(topic)?, partition: *partition }, to)
        }
        None => sink.reset(to),
    };
    let mut positions = Vec::new();
    for (place, offset) in offsets.map_err(|error| explain(&name, error))? {
        let before = match committed.iter().find(|it| it.partition == place) {
            Some(committed) => committed.offset,
            None => log_start(broker, &place)?,
        };
        let (skipped, repeated) = (offset.saturating_sub(before), before.saturating_sub(offset));
        let (topic, partition) = (place.topic.to_string(), place.partition);
        positions.push(Position { pipeline: name.clone(), topic, partition, offset, skipped, repeated });
    }
    Ok(Outcome::Moved(positions))
}

fn log_start(broker: &Broker, place: &TopicPartition) -> Result<Offset, Error> {
    broker.topic(place.topic.as_str()).open()?.consumer(Start::Earliest).build()?.seek_to(place, Start::Earliest)
}

/// Drops a pipeline that is not running. Without its `definition`, only the state in `dir` is deleted.
pub(crate) fn drop_pipeline(
    broker: &Broker,
    dir: &Path,
    name: &str,
    definition: Option<Definition>,
) -> Result<Outcome, Failure> {
    let done = match definition {
        Some(definition) => {
            definition.into_builder(broker).drop_pipeline().map_err(|error| explain_removal(name, &error))?;
            "dropped"
        }
        None if broker.forget_pipeline(name).map_err(|error| explain(name, error))? => "forgotten",
        None => return Err(unknown(dir, name)),
    };
    pause_file::set_paused(dir, name, false)?;
    Ok(Outcome::done(name, done))
}

/// Returns the pipeline `name` of the pipeline file.
pub(crate) fn find(file: &Path, name: &str) -> Result<Definition, Failure> {
    let found = pipeline_file::load(file)?.into_iter().find(|definition| definition.name == name);
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, "unknown_pipeline", format!("{} has no pipeline {name:?}", file.display()))
    })
}

/// Returns the pipeline that is to be dropped.
pub(crate) fn find_for_drop(file: &Path, name: &str) -> Result<Definition, Failure> {
    let hint = "pass --pipelines FILE, or --forget to delete only the state in the data directory";
    find(file, name).map_err(|error| error.with_detail(hint))
}

/// Returns the name of the consumer group that holds a pipeline's offsets.
pub(crate) fn group_of(pipeline: &str) -> String {
    format!("__pipeline.{pipeline}")
}

pub(crate) fn unknown(dir: &Path, name: &str) -> Failure {
    let message = format!("{} has no pipeline {name:?}; see `headwater pipelines status`", dir.display());
    Failure::new(Exit::NotFound, "unknown_pipeline", message)
}

pub(crate) fn running_elsewhere(name: &str) -> Failure {
    let message = format!("pipeline {name:?} is running on another node; pause or stop it there first");
    Failure::new(Exit::Conflict, "pipeline_running", message)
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
    let remedy = format!("if the other system is gone for good, run `headwater pipelines drop {name} --forget`");
    Failure::new(exit, kind, format!("{error}; the pipeline's state is kept; {remedy}"))
}

/// Returns whether a connector's error message reports rejected credentials or a missing privilege.
fn is_denial(reason: &str) -> bool {
    // PostgreSQL's class of login failures and its code for a missing privilege, then the Kafka connectors' advice.
    ["(SQLSTATE 28", "(SQLSTATE 42501", "check the user name, the password"].iter().any(|mark| reason.contains(mark))
}
