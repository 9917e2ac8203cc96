//! `headwater topics`: topics are listed, described, made, altered and deleted.

use std::collections::BTreeMap;
use std::io::Write;

use clap::{Args, Subcommand};
use headwater::{Offset, PartitionId, TopicName};
use serde::Serialize;

use crate::backend::Store;
use crate::backend::target::{Missing, Target};
use crate::commands::produce::pair;
use crate::confirm::Consent;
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
    /// Lists all topics; the default
    List,
    /// Shows settings and partitions
    Describe { topic: String },
    /// Makes a topic
    Create {
        topic: String,
        #[command(flatten)]
        change: Change,
    },
    /// Changes settings while the topic is in use, or adds partitions
    Alter {
        topic: String,
        #[command(flatten)]
        change: Change,
    },
    /// Deletes a topic with all its records
    Delete {
        topic: String,
        #[command(flatten)]
        consent: Consent,
    },
}

/// How a topic is to be.
#[derive(Args)]
pub(crate) struct Change {
    /// How many partitions
    #[arg(long, value_name = "NUMBER")]
    partitions: Option<PartitionId>,
    /// A setting by Kafka's name, such as retention.ms=86400000; may be given several times
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = pair)]
    settings: Vec<(String, String)>,
}

#[derive(Serialize)]
struct Listed {
    topic: String,
    partitions: PartitionId,
    /// Offsets from the logs' beginnings to their ends.
    records: u64,
}

impl Row for Listed {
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
    let missing = if matches!(command, Command::Create { .. }) { Missing::Made } else { Missing::Refused };
    let mut store = options.target.open(missing)?;
    let parse = |name: &String| TopicName::new(name).map_err(headwater::Error::from);
    match command {
        Command::List => {
            let mut listed = Vec::new();
            for topic in store.topics()? {
                let partitions = partitions(&mut *store, &topic)?;
                let records = partitions.iter().map(|partition| partition.end - partition.first).sum();
                let count = partitions.len() as PartitionId;
                listed.push(Listed { topic: topic.to_string(), partitions: count, records });
            }
            output.table(&listed)?;
        }
        Command::Describe { topic } => describe(&mut *store, &parse(topic)?, output)?,
        Command::Create { topic, change } => {
            let topic = parse(topic)?;
            store.create(&topic, change.partitions, &change.settings)?;
            tell(&mut *store, &topic, "made", output)?;
        }
        Command::Alter { topic, change } => {
            if change.partitions.is_none() && change.settings.is_empty() {
                return Err(Failure::usage("nothing is to be altered: say --partitions or --set NAME=VALUE"));
            }
            let topic = parse(topic)?;
            store.alter(&topic, change.partitions, &change.settings)?;
            tell(&mut *store, &topic, "altered", output)?;
        }
        Command::Delete { topic, consent } => {
            let topic = parse(topic)?;
            consent.ask(&format!("delete topic {topic} and all its records"))?;
            store.delete(&topic)?;
            output.say(&Changed { topic: topic.as_str(), done: "deleted" }, format_args!("topic {topic} deleted"))?;
        }
    }
    store.close()
}

#[derive(Serialize)]
struct Changed<'a> {
    topic: &'a str,
    done: &'static str,
}

fn tell(store: &mut dyn Store, topic: &TopicName, done: &'static str, output: &mut Output) -> Result<(), Failure> {
    let partitions = store.config(topic)?.partitions;
    let words = format!("topic {topic} {done}; partitions: {partitions}");
    output.say(&Changed { topic: topic.as_str(), done }, words)
}

fn describe(store: &mut dyn Store, topic: &TopicName, output: &mut Output) -> Result<(), Failure> {
    let settings: BTreeMap<_, _> = store.config(topic)?.entries().into_iter().collect();
    let described = Described { topic: topic.to_string(), settings, partitions: partitions(store, topic)? };
    if output.is_json() {
        return output.say(&described, "");
    }
    for (name, value) in described.settings.iter().filter(|(name, _)| **name != "partitions") {
        writeln!(output, "{name} = {value}")?;
    }
    writeln!(output)?;
    output.table(&described.partitions)
}

fn partitions(store: &mut dyn Store, topic: &TopicName) -> Result<Vec<Partition>, Failure> {
    let ranges = (0..).zip(store.ranges(topic)?);
    Ok(ranges.map(|(partition, range)| Partition { partition, first: range.start, end: range.end }).collect())
}
