//! `headwater topics`: lists, describes, creates, alters and deletes topics.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::{Args, Subcommand, value_parser};
use headwater::client::{Replicas, TopicSetting};
use headwater::{Offset, PartitionId, TopicConfig, TopicName};
use serde::Serialize;

use crate::args::topic::{TopicArg, check_records_are_kept};
use crate::args::units::parse_setting;
use crate::backend::target::{IfMissing, Target};
use crate::backend::{Backend, ReadBackend, UnknownRange, if_permitted};
use crate::commands::delete_records::DeleteRecords;
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure, escape_control_chars, print_stderr, warn};
use crate::help;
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
    #[command(after_long_help = help::TOPICS_LIST)]
    List,
    /// Show a topic's settings, and the offsets, leader and replicas of each partition. Without a topic, show all
    #[command(mut_group("TopicArg", |group| group.required(false)))]
    #[command(after_long_help = help::TOPICS_DESCRIBE)]
    Describe {
        #[command(flatten)]
        topic: TopicArg,
    },
    /// Create a topic
    #[command(after_long_help = help::TOPICS_CREATE)]
    Create {
        #[command(flatten)]
        topic: TopicArg,
        #[command(flatten)]
        change: Change,
        /// Number of copies of each partition [default: the broker's]
        #[arg(long, short, alias = "replication-factor", value_name = "NUMBER", value_parser = value_parser!(i16).range(1..))]
        replicas: Option<i16>,
        /// Succeed without a change if the topic exists, unless it deletes records that the settings of --set keep
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change a topic's settings or add partitions
    #[command(after_long_help = help::TOPICS_ALTER)]
    Alter {
        #[command(flatten)]
        topic: TopicArg,
        #[command(flatten)]
        change: Change,
        /// Return a setting to its default; can be repeated
        #[arg(long, aliases = ["delete-config", "delete"], value_name = "NAME", value_delimiter = ',')]
        unset: Vec<String>,
    },
    /// Add a number of partitions to a topic, as in rpk
    #[command(hide = true)]
    AddPartitions {
        #[command(flatten)]
        topic: TopicArg,
        /// Number of partitions to add
        #[arg(long, short, value_name = "NUMBER", value_parser = value_parser!(PartitionId).range(1..))]
        num: PartitionId,
    },
    /// Delete the records before an offset or a time, in all partitions or some
    #[command(alias = "trim-prefix", after_long_help = help::TOPICS_DELETE_RECORDS)]
    DeleteRecords(DeleteRecords),
    /// Delete a topic and all its records
    #[command(after_long_help = help::TOPICS_DELETE)]
    Delete {
        #[command(flatten)]
        topic: TopicArg,
        #[command(flatten)]
        consent: Confirmation,
        /// Succeed if the topic does not exist
        #[arg(long)]
        if_exists: bool,
    },
}

/// The partition count and settings for `topics create` and `topics alter`.
#[derive(Args)]
pub(crate) struct Change {
    /// Total number of partitions. `alter` can only increase it [default for `create`: 1]
    #[arg(long, short, value_name = "NUMBER")]
    partitions: Option<PartitionId>,
    /// Topic setting under its Kafka name, such as retention.ms=7d or segment.bytes=64M; can be repeated
    #[arg(long = "set", short = 'c', visible_alias = "config", aliases = ["topic-config", "add-config"])]
    #[arg(value_name = "NAME=VALUE", value_parser = parse_setting)]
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
fn checked_unset(
    store: &mut dyn Backend,
    topic: &TopicName,
    names: &[String],
    change: &Change,
) -> Result<Vec<String>, Failure> {
    for name in names {
        // Another broker may have settings that Headwater does not know.
        if let Err(unknown) = TopicConfig::default().unset(name)
            && !store.settings(topic)?.iter().any(|it| it.name == *name)
        {
            return Err(unknown.into());
        }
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
    /// and transaction markers, so the table does not call it a number of records. It is unknown if a partition
    /// has no leader.
    records: Option<u64>,
    /// The reason why the row may be outdated.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<String>,
}

impl Row for TopicRow {
    const HEAD: &'static [&'static str] = &["TOPIC", "PARTITIONS", "OFFSETS"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.topic.clone(),
            self.partitions.to_string(),
            self.records.map_or_else(|| "unknown".into(), |records| records.to_string()),
        ]
    }
}

#[derive(Serialize)]
struct Described {
    topic: String,
    /// The settings in the notation of [`TopicConfig::entries`], or `None` if the user may not read them.
    settings: Option<BTreeMap<&'static str, String>>,
    /// The settings that were set on the topic, in Kafka's notation.
    overrides: Option<BTreeMap<String, String>>,
    partitions: Vec<Partition>,
}

#[derive(Serialize)]
struct Partition {
    partition: PartitionId,
    /// The log start offset, or `None` if the partition has no leader that could tell it, or is not in the node's
    /// directory.
    first: Option<Offset>,
    end: Option<Offset>,
    leader: Option<i32>,
    replicas: Vec<i32>,
    in_sync: Vec<i32>,
}

impl Row for Partition {
    const HEAD: &'static [&'static str] = &["PARTITION", "FIRST", "END", "LEADER", "REPLICAS", "ISR"];

    fn cells(&self) -> Vec<String> {
        let offsets = [joined(self.first), joined(self.end)];
        let nodes = [joined(self.leader), joined(&self.replicas), joined(&self.in_sync)];
        [self.partition.to_string()].into_iter().chain(offsets).chain(nodes).collect()
    }
}

/// Formats values with commas between them, or as a dash if there are none.
fn joined(values: impl IntoIterator<Item: ToString>) -> String {
    let values: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    if values.is_empty() { "-".into() } else { values.join(",") }
}

pub(crate) fn topics(options: &Topics, output: &mut Output) -> Result<(), Failure> {
    let target = &options.target;
    match options.command.as_ref().unwrap_or(&Command::List) {
        Command::List => {
            let mut store = target.open_to_read(&[])?;
            store.begin_view()?;
            let rows = list(&mut *store)?;
            output.table(&rows)?;
            store.close()?;
            check_complete(&rows)
        }
        Command::Describe { topic } => {
            let topic = topic.is_given().then(|| topic.name()).transpose()?;
            let mut store = target.open_to_read(topic.as_slice())?;
            store.begin_view()?;
            match &topic {
                Some(topic) => describe(&mut *store, topic, output)?,
                None => describe_all(&mut *store, output)?,
            }
            store.close()
        }
        Command::Create { topic, change, replicas, if_not_exists } => {
            let mut store = target.open(IfMissing::Create)?;
            let (topic, change) = (topic.name()?, change.normalized()?);
            match store.create_replicated(&topic, change.partitions, *replicas, &change.settings) {
                Err(Failure::Error { kind: "topic_exists", .. }) if *if_not_exists => {
                    if !change.settings.is_empty() {
                        check_records_are_kept(&topic, &store.config(&topic)?, &change.settings)?;
                    }
                    print_change(&topic, ("unchanged", "already exists"), None, output)?;
                }
                created => {
                    created?;
                    let count = partitions_after(&mut *store, &topic, &change);
                    print_change(&topic, ("made", "created"), count, output)?;
                }
            }
            store.close()
        }
        Command::Alter { topic, change, unset } => {
            let mut store = target.open(IfMissing::Fail)?;
            if change.partitions.is_none() && change.settings.is_empty() && unset.is_empty() {
                let words = "no change was given; pass --partitions NUMBER, --set NAME=VALUE or --unset NAME";
                return Err(Failure::usage(words));
            }
            let (topic, change) = (topic.name()?, change.normalized()?);
            let unset = checked_unset(&mut *store, &topic, unset, &change)?;
            store.alter(&topic, change.partitions, &change.settings, &unset)?;
            print_change(&topic, ("altered", "altered"), partitions_after(&mut *store, &topic, &change), output)?;
            store.close()
        }
        Command::AddPartitions { topic, num } => {
            let mut store = target.open(IfMissing::Fail)?;
            let topic = topic.name()?;
            let total = store.partitions(&topic)?.saturating_add(*num);
            let change = Change { partitions: Some(total), settings: Vec::new() }.normalized()?;
            store.alter(&topic, change.partitions, &[], &[])?;
            print_change(&topic, ("altered", "altered"), change.partitions, output)?;
            store.close()
        }
        Command::DeleteRecords(options) => {
            let mut store = target.open(IfMissing::Fail)?;
            options.run(&mut *store, output)?;
            store.close()
        }
        Command::Delete { topic, consent, if_exists } => {
            let mut store = target.open(IfMissing::Fail)?;
            let topic = topic.name()?;
            consent.ask(&format!("delete topic {topic} and all its records"))?;
            let done = match store.delete(&topic) {
                Err(Failure::Error { kind: "unknown_topic", .. }) if *if_exists => ("unchanged", "does not exist"),
                deleted => deleted.map(|()| ("deleted", "deleted"))?,
            };
            print_change(&topic, done, None, output)?;
            store.close()
        }
    }
}

fn list(store: &mut dyn ReadBackend) -> Result<Vec<TopicRow>, Failure> {
    let mut listed = Vec::new();
    for topic in store.topics()? {
        match topic_row(store, &topic) {
            // The topic was deleted after it was listed.
            Err(Failure::Error { kind: "unknown_topic" | "topic_deleted", .. }) => {}
            row => listed.push(row?),
        }
    }
    let stale = store.staleness();
    listed.iter_mut().for_each(|row| row.stale.clone_from(&stale));
    Ok(listed)
}

/// Fails if the offsets of a topic are unknown, so that a script notices the outage.
fn check_complete(rows: &[TopicRow]) -> Result<(), Failure> {
    let Some(TopicRow { topic, .. }) = rows.iter().find(|row| row.records.is_none()) else { return Ok(()) };
    let message = format!(
        "the output lacks the offsets of {} topic(s) with partitions without a leader; see `headwater topics describe {topic}`",
        rows.iter().filter(|row| row.records.is_none()).count()
    );
    Err(Failure::new(Exit::Unreachable, "unreachable", message))
}

fn topic_row(store: &mut dyn ReadBackend, topic: &TopicName) -> Result<TopicRow, Failure> {
    let partitions = store.cached_partitions(topic)?;
    let ranges = store.known_ranges(topic)?;
    if ranges.contains(&Err(UnknownRange::NoLeader)) {
        return Ok(TopicRow { topic: topic.to_string(), partitions, records: None, stale: None });
    }
    let missing = ranges.iter().filter(|range| range.is_err()).count();
    if missing > 0 {
        print_stderr(format_args!(
            "warning: the offsets of topic {topic} exclude {missing} partition(s) that this node does not store; \
             pass `--broker HOST:PORT` to count all"
        ));
    }
    let records = Some(ranges.iter().flatten().map(|range| range.end - range.start).sum());
    Ok(TopicRow { topic: topic.to_string(), partitions, records, stale: None })
}

/// Returns the partition count after a change that has succeeded, or `None` if the broker does not tell it. Neither
/// `Create` nor `AlterConfigs` permits describing a topic, and Kafka's nodes learn of a new topic with a delay.
fn partitions_after(store: &mut dyn Backend, topic: &TopicName, change: &Change) -> Option<PartitionId> {
    change.partitions.or_else(|| store.partitions(topic).ok())
}

#[derive(Serialize)]
struct Changed<'a> {
    topic: &'a str,
    done: &'static str,
}

/// Prints the outcome of a change. `done` is its stable JSON value, and `verb` its text.
fn print_change(
    topic: &TopicName,
    (done, verb): (&'static str, &str),
    partitions: Option<PartitionId>,
    output: &mut Output,
) -> Result<(), Failure> {
    let partitions = partitions.map(|count| format!("; partitions: {count}")).unwrap_or_default();
    output.print(&Changed { topic: topic.as_str(), done }, format_args!("topic {topic} {verb}{partitions}"))
}

fn describe_all(store: &mut dyn ReadBackend, output: &mut Output) -> Result<(), Failure> {
    for (index, topic) in store.topics()?.iter().enumerate() {
        if !output.is_json() {
            writeln!(output, "{}topic {topic}", if index == 0 { "" } else { "\n" })?;
        }
        match describe(store, topic, output) {
            // The topic was deleted after it was listed.
            Err(Failure::Error { kind: "unknown_topic" | "topic_deleted", .. }) => {}
            described => described?,
        }
    }
    Ok(())
}

fn describe(store: &mut dyn ReadBackend, topic: &TopicName, output: &mut Output) -> Result<(), Failure> {
    let partitions = partitions(store, topic)?;
    let mut settings = if_permitted(store.settings(topic))?;
    if output.is_json() {
        let own =
            |all: Vec<TopicSetting>| all.into_iter().filter(|it| it.is_own).map(|it| (it.name, it.value)).collect();
        let entries = store.config_if_permitted(topic)?.map(|config| config.entries().into_iter().collect());
        let described =
            Described { topic: topic.to_string(), settings: entries, overrides: settings.map(own), partitions };
        return output.print(&described, "");
    }
    let Some(settings) = &mut settings else {
        print_stderr(format_args!(
            "warning: the broker does not show the settings of topic {topic}; they need the DescribeConfigs permission"
        ));
        return output.table(&partitions);
    };
    // A broker has dozens of defaults. Only the main ones are shown.
    let main = TopicConfig::default().entries();
    settings.retain(|it| it.is_own || main.iter().any(|(name, _)| *name == it.name));
    settings.sort_by(|a, b| (!a.is_own, &a.name).cmp(&(!b.is_own, &b.name)));
    for TopicSetting { name, value, is_own } in settings {
        let source = if *is_own { "" } else { " (default)" };
        writeln!(output, "{}{source}", escape_control_chars(&format!("{name} = {value}")))?;
    }
    writeln!(output)?;
    output.table(&partitions)
}

fn partitions(store: &mut dyn ReadBackend, topic: &TopicName) -> Result<Vec<Partition>, Failure> {
    let ranges = store.known_ranges(topic)?;
    let leaderless = ranges.iter().filter(|range| **range == Err(UnknownRange::NoLeader)).count();
    if leaderless > 0 {
        warn(&format!(
            "the offsets are unknown in {leaderless} partition(s) of topic {topic}, because no leader responds"
        ));
    }
    let replicas = store.replicas(topic)?;
    let row = |(partition, Replicas { leader, nodes, in_sync }): (PartitionId, Replicas)| {
        let (first, end) = ranges
            .get(partition as usize)
            .and_then(|range| range.as_ref().ok())
            .map(|range| (range.start, range.end))
            .unzip();
        Partition { partition, first, end, leader, replicas: nodes, in_sync }
    };
    Ok((0..).zip(replicas).map(row).collect())
}
