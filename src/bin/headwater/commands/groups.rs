//! `headwater groups`: who reads what, how far they have come, and setting them to another place.

use std::collections::BTreeSet;
use std::ops::Range;

use clap::Subcommand;
use headwater::client::Positions;
use headwater::{GroupListing, GroupState, Offset, PartitionId, Start, TopicName, TopicPartition};
use serde::Serialize;

use crate::args::position::place;
use crate::backend::Store;
use crate::backend::target::{At, Missing};
use crate::confirm::Consent;
use crate::exit::{Exit, Failure};
use crate::output::{Output, Row};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Lists all groups
    List,
    /// Shows how far groups have come, partition by partition, and who reads
    Describe {
        /// The groups [default: all]
        groups: Vec<String>,
    },
    /// Sets a group that nobody reads for to another place
    Reset {
        group: String,
        /// An offset, a time such as 2013-06-01 or -1h, earliest, latest
        #[arg(long, value_name = "PLACE", value_parser = place, allow_hyphen_values = true)]
        to: Start,
        /// In this topic; may be given several times [default: where it has committed]
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
    },
    /// Forgets a group that nobody reads for
    Delete {
        group: String,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Serialize)]
struct Listed {
    group: String,
    state: &'static str,
    members: usize,
}

impl Row for Listed {
    const HEAD: &'static [&'static str] = &["GROUP", "STATE", "MEMBERS"];

    fn cells(&self) -> Vec<String> {
        vec![self.group.clone(), self.state.into(), self.members.to_string()]
    }
}

/// A group in one partition.
#[derive(Serialize)]
struct Progress {
    group: String,
    topic: String,
    partition: PartitionId,
    /// The next offset that it has not done with; null where it has committed nothing.
    committed: Option<Offset>,
    end: Offset,
    /// Without transaction markers and aborted records.
    lag: u64,
    /// Who reads it.
    member: Option<String>,
}

impl Row for Progress {
    const HEAD: &'static [&'static str] = &["GROUP", "TOPIC", "PARTITION", "COMMITTED", "END", "LAG", "MEMBER"];

    fn cells(&self) -> Vec<String> {
        let committed = self.committed.map_or_else(|| "-".into(), |offset| offset.to_string());
        vec![
            self.group.clone(),
            self.topic.clone(),
            self.partition.to_string(),
            committed,
            self.end.to_string(),
            self.lag.to_string(),
            self.member.clone().unwrap_or_else(|| "-".into()),
        ]
    }
}

pub(crate) fn groups(options: &At<Command>, output: &mut Output) -> Result<(), Failure> {
    let mut store = options.target.open(Missing::Refused)?;
    match &options.command {
        Command::List => {
            let listed: Vec<Listed> = store.groups()?.into_iter().map(Listed::from).collect();
            output.table(&listed)?;
        }
        Command::Describe { groups } => {
            let groups = match groups.is_empty() {
                true => store.groups()?.into_iter().map(|group| group.group).collect(),
                false => groups.clone(),
            };
            let mut progress = Vec::new();
            for group in groups {
                progress.extend(describe(&mut *store, &group)?);
            }
            output.table(&progress)?;
        }
        Command::Reset { group, to, topics } => {
            output.table(&reset(&mut *store, group, *to, topics)?)?;
        }
        Command::Delete { group, consent } => {
            consent.ask(&format!("forget how far group {group} has come"))?;
            store.delete_group(group)?;
            output.say(&Deleted { group, done: "deleted" }, format_args!("group {group} deleted"))?;
        }
    }
    store.close()
}

#[derive(Serialize)]
struct Deleted<'a> {
    group: &'a str,
    done: &'static str,
}

impl From<GroupListing> for Listed {
    fn from(group: GroupListing) -> Self {
        let state = match group.state {
            GroupState::Empty => "empty",
            GroupState::Stable => "stable",
            _ => "rebalancing",
        };
        Self { group: group.group, state, members: group.members }
    }
}

/// What a group has committed, and what its members read without having committed anything.
fn describe(store: &mut dyn Store, group: &str) -> Result<Vec<Progress>, Failure> {
    let committed: Positions = store.committed(group)?.into_iter().collect();
    let members = store.members(group)?;
    let read = members.iter().flat_map(|member| &member.partitions);
    let places: BTreeSet<TopicPartition> = committed.keys().chain(read).cloned().collect();
    if places.is_empty() && members.is_empty() {
        let words = format!("there is no group {group:?}: nobody reads for it, and nothing is committed");
        return Err(Failure::new(Exit::NotFound, "unknown_group", words));
    }
    let unreadable = store.count_unreadable(group)?;
    let mut progress = Vec::new();
    let mut topic: Option<(TopicName, Vec<Range<Offset>>)> = None;
    for place in places {
        // The places of a topic stand together.
        if topic.as_ref().is_none_or(|(name, ..)| *name != place.topic) {
            topic = Some((place.topic.clone(), store.ranges(&place.topic)?));
        }
        let range = topic.as_ref().and_then(|(_, ranges)| ranges.get(place.partition as usize));
        let Range { start, end } = range.cloned().unwrap_or_default();
        let offset = committed.get(&place).copied();
        let member = members.iter().find(|member| member.partitions.contains(&place));
        progress.push(Progress {
            group: group.into(),
            topic: place.topic.to_string(),
            partition: place.partition,
            committed: offset,
            end,
            lag: end.saturating_sub(offset.unwrap_or(start) + unreadable.get(&place).unwrap_or(&0)),
            member: member.map(|member| member.id.clone()),
        });
    }
    Ok(progress)
}

fn reset(store: &mut dyn Store, group: &str, to: Start, topics: &[String]) -> Result<Vec<Progress>, Failure> {
    let named = topics.iter().map(|name| TopicName::new(name).map_err(headwater::Error::from));
    let mut topics: Vec<TopicName> = named.collect::<Result<_, _>>()?;
    if topics.is_empty() {
        topics.extend(store.committed(group)?.into_iter().map(|(place, _)| place.topic));
        topics.dedup();
    }
    if topics.is_empty() {
        let words = format!("group {group} has committed nothing yet: say --topic TOPIC");
        return Err(Failure::new(Exit::NotFound, "unknown_group", words));
    }
    let mut places = Vec::new();
    for topic in topics {
        places.extend(store.positions(&topic, to)?);
    }
    store.set_offsets(group, &places)?;
    describe(store, group)
}
