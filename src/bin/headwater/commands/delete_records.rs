//! `headwater topics delete-records` and `headwater groups delete-offsets`, which act on some partitions of one topic.

use clap::Args;
use headwater::client::{QueueReply, QueueRequest};
use headwater::{CleanupPolicy, Offset, PartitionId, Start};
use serde::Serialize;

use crate::args::position::parse_position;
use crate::args::topic::{TopicArg, parse_topic};
use crate::backend::{Backend, if_permitted};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure};
use crate::output::Output;

#[derive(Args)]
pub(crate) struct DeleteRecords {
    #[command(flatten)]
    topic: TopicArg,
    /// First record to keep: an offset, a time such as 2013-06-01 (UTC) or -7d, or latest to keep none
    #[arg(long, short = 'o', alias = "offset", value_name = "POSITION", value_parser = parse_position, allow_hyphen_values = true)]
    before: Start,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args)]
#[group(skip)]
pub(crate) struct DeleteOffsets {
    /// Topic whose offsets to delete
    #[arg(long, short)]
    topic: String,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args)]
struct Scope {
    /// Only these partitions, separated by commas [default: all]
    #[arg(long, short, alias = "partitions", value_name = "NUMBER", value_delimiter = ',')]
    partition: Vec<PartitionId>,
    #[command(flatten)]
    consent: Confirmation,
}

#[derive(Serialize)]
struct DeletedRecords<'a> {
    topic: &'a str,
    partition: PartitionId,
    first: Offset,
    deleted: u64,
}

#[derive(Serialize)]
struct DeletedOffset<'a> {
    group: &'a str,
    topic: &'a str,
    partition: PartitionId,
    committed: Offset,
}

impl DeleteRecords {
    /// Checks every partition before it deletes in any, and prints each partition as it is done.
    pub(crate) fn run(&self, store: &mut dyn Backend, output: &mut Output) -> Result<(), Failure> {
        let topic = self.topic.name()?;
        let chosen = store.select_partitions(&topic, &self.scope.partition)?;
        let starts = store.positions_in(&topic, &chosen, self.before)?;
        // As in Kafka. An old record of such a topic may be the only value of its key.
        if store.config_if_permitted(&topic)?.is_some_and(|config| config.cleanup_policy == CleanupPolicy::Compact) {
            let message = format!(
                "topic {topic} has cleanup.policy=compact, so its old records are current values; send tombstones, or set \
                 cleanup.policy=compact,delete first"
            );
            return Err(Failure::new(Exit::Usage, "invalid_config", message));
        }
        let ranges = store.ranges_in(&topic, &chosen)?;
        let first_of = |partition: PartitionId| {
            chosen.binary_search(&partition).ok().and_then(|at| ranges.get(at)).map_or(0, |range| range.start)
        };
        // An offset beyond the end is probably meant for another partition, and would delete all of this one.
        if let Start::Offset(wanted) = self.before
            && let Some((partition, end)) = starts.iter().find(|(_, start)| **start < wanted)
        {
            let message = format!(
                "offset {wanted} is beyond the end {end} of {partition}, so nothing was deleted; choose partitions with -p, \
                 or pass `--before latest` to delete all records"
            );
            return Err(Failure::new(Exit::Failed, "offset_out_of_range", message));
        }
        let count: u64 = starts.iter().map(|(it, start)| start.saturating_sub(first_of(it.partition))).sum();
        self.scope.consent.ask(&format!("delete the records at {count} offsets of topic {topic}"))?;
        for (partition, start) in starts {
            store.delete_records(&partition, start)?;
            let was = first_of(partition.partition);
            let (first, deleted) = (start.max(was), start.saturating_sub(was));
            let row = DeletedRecords { topic: topic.as_str(), partition: partition.partition, first, deleted };
            output.print(&row, format_args!("{partition} starts at offset {first}; offsets deleted: {deleted}"))?;
        }
        Ok(())
    }
}

impl DeleteOffsets {
    pub(crate) fn run(&self, group: &str, store: &mut dyn Backend, output: &mut Output) -> Result<(), Failure> {
        let topic = parse_topic(&self.topic)?;
        let chosen = store.select_partitions(&topic, &self.scope.partition)?;
        let is_queue = match if_permitted(store.queue_admin(&QueueRequest::List))? {
            Some(QueueReply::Names(queues)) => queues.iter().any(|queue| queue == group),
            _ => false,
        };
        if is_queue || store.share_offsets(group)?.is_some() {
            let message = format!(
                "{group:?} is a queue or share group, whose jobs depend on its offsets; use `headwater groups reset` or \
                 `headwater queues purge`"
            );
            return Err(Failure::new(Exit::Conflict, "inconsistent_group", message));
        }
        let mut committed = store.committed(group)?;
        committed.retain(|(place, _)| place.topic == topic && chosen.contains(&place.partition));
        if committed.is_empty() {
            let message = format!(
                "group {group:?} has no committed offsets in these partitions of topic {topic}; see `headwater groups describe`"
            );
            return Err(Failure::new(Exit::NotFound, "unknown_group", message));
        }
        self.scope.consent.ask(&format!("delete the committed offsets of group {group} in topic {topic}"))?;
        store.delete_offsets(group, &Vec::from_iter(committed.iter().map(|(partition, _)| partition.clone())))?;
        committed.into_iter().try_for_each(|(partition, committed)| {
            let row = DeletedOffset { group, topic: topic.as_str(), partition: partition.partition, committed };
            output.print(&row, format_args!("offset {committed} of group {group} in {partition} deleted"))
        })
    }
}
