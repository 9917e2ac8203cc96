//! `headwater groups`: lists consumer groups, shows their lag, resets their offsets and deletes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use clap::Subcommand;
use headwater::client::{Positions, ShareOffset};
use headwater::{GroupListing, GroupState, Offset, PartitionId, Start, TopicName, TopicPartition};
use serde::Serialize;

use crate::args::position::parse_position;
use crate::backend::Backend;
use crate::backend::target::{IfMissing, WithTarget};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure};
use crate::output::{Output, Row};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List all consumer groups
    List,
    /// Show the committed offset, log end offset, lag and assigned member for each partition
    Describe {
        /// Groups to describe [default: all]
        groups: Vec<String>,
    },
    /// Reset the committed offsets of a group that has no members
    Reset {
        /// Group to reset
        group: String,
        /// New position: an offset, a time such as 2013-06-01 (UTC) or -1h, earliest or latest
        #[arg(long, value_name = "POSITION", value_parser = parse_position, allow_hyphen_values = true)]
        to: Start,
        /// Topic to reset; can be repeated [default: all topics for which the group has committed offsets]
        #[arg(long = "topic", value_name = "TOPIC")]
        topics: Vec<String>,
    },
    /// Delete a group that has no members, with its committed offsets
    Delete {
        /// Group to delete
        group: String,
        #[command(flatten)]
        consent: Confirmation,
    },
}

#[derive(Serialize)]
struct GroupRow {
    group: String,
    state: &'static str,
    members: usize,
    #[serde(rename = "type")]
    kind: &'static str,
}

impl Row for GroupRow {
    const HEAD: &'static [&'static str] = &["GROUP", "STATE", "MEMBERS"];

    fn cells(&self) -> Vec<String> {
        vec![self.group.clone(), self.state.into(), self.members.to_string()]
    }
}

/// A consumer group's position and lag in one partition.
#[derive(Serialize)]
struct Progress {
    group: String,
    topic: String,
    partition: PartitionId,
    /// The committed offset, or `None` if the group has not committed in this partition.
    committed: Option<Offset>,
    end: Offset,
    /// The number of unread records, excluding transaction markers and aborted records. For a share group on a running
    /// broker, the number of unfinished jobs.
    lag: u64,
    /// The ID of the member that the partition is assigned to.
    member: Option<String>,
    /// The IDs of all members that a share group has assigned the partition to. `member` is the first of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    members: Vec<String>,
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
            match self.members.is_empty() {
                true => self.member.clone().unwrap_or_else(|| "-".into()),
                false => self.members.join(","),
            },
        ]
    }
}

pub(crate) fn groups(options: &WithTarget<Command>, output: &mut Output) -> Result<(), Failure> {
    let mut store = options.target.open(IfMissing::Fail)?;
    match &options.command {
        Command::List => {
            let listed: Vec<GroupRow> = store.groups()?.into_iter().map(GroupRow::from).collect();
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
            consent.ask(&format!("delete group {group} and its committed offsets"))?;
            store.delete_group(group)?;
            output.print(&Deleted { group, done: "deleted" }, format_args!("group {group} deleted"))?;
        }
    }
    store.close()
}

#[derive(Serialize)]
struct Deleted<'a> {
    group: &'a str,
    done: &'static str,
}

impl From<GroupListing> for GroupRow {
    fn from(group: GroupListing) -> Self {
        let state = match group.state {
            GroupState::Empty => "empty",
            GroupState::Stable => "stable",
            _ => "rebalancing",
        };
        let kind = if group.is_share_group { "share" } else { "consumer" };
        Self { group: group.group, state, members: group.members, kind }
    }
}

/// Returns the committed offset, log end offset and lag of `group` in each partition for which it has a committed
/// offset or an assigned member.
fn describe(store: &mut dyn Backend, group: &str) -> Result<Vec<Progress>, Failure> {
    let shared = store.share_offsets(group)?;
    let committed = positions(store, group, shared.as_deref())?;
    let members = store.members(group)?;
    let read = members.iter().flat_map(|member| &member.partitions);
    let partitions: BTreeSet<TopicPartition> = committed.keys().chain(read).cloned().collect();
    if partitions.is_empty() && members.is_empty() && shared.is_none() {
        let words = format!("group {group:?} does not exist: it has no members and no committed offsets");
        return Err(Failure::new(Exit::NotFound, "unknown_group", words));
    }
    let unreadable = if shared.is_some() { BTreeMap::new() } else { store.count_unreadable(group)? };
    let unfinished: BTreeMap<_, _> = shared.iter().flatten().filter_map(|it| Some((&it.partition, it.lag?))).collect();
    let mut progress = Vec::new();
    let mut topic: Option<(TopicName, Vec<Range<Offset>>)> = None;
    for place in partitions {
        // The set is sorted by topic, so each topic's ranges are fetched only once.
        if topic.as_ref().is_none_or(|(name, ..)| *name != place.topic) {
            topic = Some((place.topic.clone(), store.ranges(&place.topic)?));
        }
        let range = topic.as_ref().and_then(|(_, ranges)| ranges.get(place.partition as usize));
        let Range { start, end } = range.cloned().unwrap_or_default();
        let offset = committed.get(&place).copied();
        let owners = members.iter().filter(|member| member.partitions.contains(&place));
        let owners: Vec<String> = owners.map(|member| member.id.clone()).collect();
        let unread = end.saturating_sub(offset.unwrap_or(start) + unreadable.get(&place).unwrap_or(&0));
        progress.push(Progress {
            group: group.into(),
            topic: place.topic.to_string(),
            partition: place.partition,
            committed: offset,
            end,
            lag: unfinished.get(&place).copied().unwrap_or(unread),
            member: owners.first().cloned(),
            members: if shared.is_some() { owners } else { Vec::new() },
        });
    }
    Ok(progress)
}

/// Returns the start offsets in `shared` for a share group, and otherwise the committed offsets of `group`.
fn positions(store: &mut dyn Backend, group: &str, shared: Option<&[ShareOffset]>) -> Result<Positions, Failure> {
    Ok(match shared {
        Some(offsets) => offsets.iter().map(|it| (it.partition.clone(), it.start)).collect(),
        None => store.committed(group)?.into_iter().collect(),
    })
}

fn reset(store: &mut dyn Backend, group: &str, to: Start, topics: &[String]) -> Result<Vec<Progress>, Failure> {
    let named = topics.iter().map(|name| TopicName::new(name).map_err(headwater::Error::from));
    let mut topics: Vec<TopicName> = named.collect::<Result<_, _>>()?;
    if topics.is_empty() {
        let shared = store.share_offsets(group)?;
        topics.extend(positions(store, group, shared.as_deref())?.into_keys().map(|place| place.topic));
        topics.dedup();
    }
    if topics.is_empty() {
        let words = format!("group {group} has no committed offsets; pass --topic TOPIC to choose the topic to reset");
        return Err(Failure::new(Exit::NotFound, "unknown_group", words));
    }
    let mut offsets = Vec::new();
    for topic in topics {
        offsets.extend(store.positions(&topic, to)?);
    }
    store.set_offsets(group, &offsets)?;
    describe(store, group)
}
