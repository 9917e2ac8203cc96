//! `headwater topics`: lists, describes, creates, alters and deletes topics.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::{Args, Subcommand};
use headwater::{Offset, PartitionId, TopicConfig, TopicName};
use serde::Serialize;

use crate::backend::Backend;
use crate::backend::target::{IfMissing, Target};
use crate::commands::produce::pair;
use crate::confirm::Confirmation;
use crate::exit::Failure;
use crate::output::{Output, Row};

#[derive(Args)]
pub(crate) struct Topics {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    target: Target,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List all topics (the default subcommand)
    List,
    /// Show a topic's settings and the start and end offset of each partition
    Describe {
        /// Topic to describe
        topic: String,
    },
    /// Create a topic
    Create {
        /// Topic to create
        topic: String,
        #[command(flatten)]
        change: Change,
    },
    /// Change a topic's settings or add partitions
    Alter {
        /// Topic to change
        topic: String,
        #[command(flatten)]
        change: Change,
        /// Return a setting to its default; can be repeated
        #[arg(long, value_name = "NAME")]
        unset: Vec<String>,
    },
    /// Delete a topic and all its records
    Delete {
        /// Topic to delete
        topic: String,
        #[command(flatten)]
        consent: Confirmation,
    },
}

/// The partition count and settings for `topics create` and `topics alter`.
#[derive(Args)]
pub(crate) struct Change {
    /// Total number of partitions. `alter` can only increase it [default for `create`: 1]
    #[arg(long, value_name = "NUMBER")]
    partitions: Option<PartitionId>,
    /// Topic setting under its Kafka name, such as retention.ms=86400000; can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = pair)]
    settings: Vec<(String, String)>,
}

impl Change {
    /// Returns the same change in the form that every backend accepts: with `--set partitions=N` as the partition count,
    /// and with only the last value of each setting, in Kafka's notation.
    fn normalized(&self) -> Result<Self, Failure> {
        let mut settings: BTreeMap<_, _> = self.settings.iter().cloned().collect();
        let mut config = TopicConfig::default();
        config.partitions = self.partitions.unwrap_or(config.partitions);
        let is_set = settings.remove("partitions").map(|count| config.set("partitions", &count)).transpose()?.is_some();
        if let Some(count) = self.partitions.filter(|count| *count != config.partitions) {
            let other = config.partitions;
            return Err(Failure::usage(format!(
                "--partitions {count} conflicts with --set partitions={other}; pass one"
            )));
        }
        config.check()?;
        for (name, value) in &mut settings {
            // The backend judges what this table refuses, because Apache Kafka may accept it.
            let mut parsed = TopicConfig::default();
            if let Some((_, normal)) = parsed.set(name, value).ok().and_then(|()| parsed.overrides().pop()) {
                *value = normal;
            }
        }
        let partitions = self.partitions.or(is_set.then_some(config.partitions));
        Ok(Self { partitions, settings: settings.into_iter().collect() })
    }
}

/// Validates the names given to `--unset`, and returns each once. Kafka itself would ignore an unknown name.
fn checked_unset(names: &[String], change: &Change) -> Result<Vec<String>, Failure> {
    for name in names {
        TopicConfig::default().unset(name)?;
        if change.settings.iter().any(|(set, _)| set == name) {
            return Err(Failure::usage(format!("--unset {name} conflicts with --set {name}; pass one")));
        }
    }
    Ok(names.iter().collect::<BTreeSet<_>>().into_iter().cloned().collect())
}

#[derive(Serialize)]
struct TopicRow {
    topic: String,
    partitions: PartitionId,
    /// The sum of log end offset minus log start offset over all partitions. It includes offsets removed by compaction
    /// and transaction markers.
    records: u64,
}

impl Row for TopicRow {
    const HEAD: &'static [&'static str] = &["TOPIC", "PARTITIONS", "RECORDS"];

    fn cells(&self) -> Vec<String> {
        vec![self.topic.clone(), self.partitions.to_string(), self.records.to_string()]
    }
}

#[derive(Serialize)]
struct Described {
    topic: String,
    settings: BTreeMap<&'static str, String>,
    partitions: Vec<Partition>,
}

#[derive(Serialize)]
struct Partition {
    partition: PartitionId,
    first: Offset,
    end: Offset,
}

impl Row for Partition {
    const HEAD: &'static [&'static str] = &["PARTITION", "FIRST", "END"];

    fn cells(&self) -> Vec<String> {
        vec![self.partition.to_string(), self.first.to_string(), self.end.to_string()]
    }
}

pub(crate) fn topics(options: &Topics, output: &mut Output) -> Result<(), Failure> {
    let command = options.command.as_ref().unwrap_or(&Command::List);
    let missing = if matches!(command, Command::Create { .. }) { IfMissing::Create } else { IfMissing::Fail };
    let mut store = options.target.open(missing)?;
    let parse = |name: &String| TopicName::new(name).map_err(headwater::Error::from);
    match command {
        Command::List => {
            let mut listed = Vec::new();
            for topic in store.topics()? {
                let partitions = partitions(&mut *store, &topic)?;
                let records = partitions.iter().map(|partition| partition.end - partition.first).sum();
                let count = partitions.len() as PartitionId;
                listed.push(TopicRow { topic: topic.to_string(), partitions: count, records });
            }
            output.table(&listed)?;
        }
        Command::Describe { topic } => describe(&mut *store, &parse(topic)?, output)?,
        Command::Create { topic, change } => {
            let (topic, change) = (parse(topic)?, change.normalized()?);
            store.create(&topic, change.partitions, &change.settings)?;
            print_change(&mut *store, &topic, "made", output)?;
        }
        Command::Alter { topic, change, unset } => {
            if change.partitions.is_none() && change.settings.is_empty() && unset.is_empty() {
                let words = "no change was given; pass --partitions NUMBER, --set NAME=VALUE or --unset NAME";
                return Err(Failure::usage(words));
            }
            let (topic, change) = (parse(topic)?, change.normalized()?);
            store.alter(&topic, change.partitions, &change.settings, &checked_unset(unset, &change)?)?;
            print_change(&mut *store, &topic, "altered", output)?;
        }
        Command::Delete { topic, consent } => {
            let topic = parse(topic)?;
            consent.ask(&format!("delete topic {topic} and all its records"))?;
            store.delete(&topic)?;
            output.print(&Changed { topic: topic.as_str(), done: "deleted" }, format_args!("topic {topic} deleted"))?;
        }
    }
    store.close()
}

#[derive(Serialize)]
struct Changed<'a> {
    topic: &'a str,
    done: &'static str,
}

fn print_change(
    store: &mut dyn Backend,
    topic: &TopicName,
    done: &'static str,
    output: &mut Output,
) -> Result<(), Failure> {
    let partitions = store.config(topic)?.partitions;
    // `made` is the stable JSON value.
    let verb = if done == "made" { "created" } else { done };
    let words = format!("topic {topic} {verb}; partitions: {partitions}");
    output.print(&Changed { topic: topic.as_str(), done }, words)
}

fn describe(store: &mut dyn Backend, topic: &TopicName, output: &mut Output) -> Result<(), Failure> {
    let settings: BTreeMap<_, _> = store.config(topic)?.entries().into_iter().collect();
    let described = Described { topic: topic.to_string(), settings, partitions: partitions(store, topic)? };
    if output.is_json() {
        return output.print(&described, "");
    }
    for (name, value) in described.settings.iter().filter(|(name, _)| **name != "partitions") {
        writeln!(output, "{name} = {value}")?;
    }
    writeln!(output)?;
    output.table(&described.partitions)
}

fn partitions(store: &mut dyn Backend, topic: &TopicName) -> Result<Vec<Partition>, Failure> {
    let ranges = (0..).zip(store.ranges(topic)?);
    Ok(ranges.map(|(partition, range)| Partition { partition, first: range.start, end: range.end }).collect())
}
