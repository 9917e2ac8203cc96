//! Commits a command whose partitions may have moved to other shards since its sender chose the shard.
//!
//! Each shard gets a copy of the command in which the items for other shards are placeholders. The copies share one
//! request ID and have their results in the same positions. A child can thus answer a retry with the result that it has
//! inherited from its parent (SPLIT-3).

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::node::Node;
use crate::cluster::raft::command::{ApplyError, ApplyResult, Command, Item};
use crate::cluster::raft::{LogId, ShardId};
use crate::common::error::Result;
use crate::common::shard_layout::{Layout, ShardKey};

/// The delay before items that were rejected as moved are sent again.
const PAUSE: Duration = Duration::from_millis(10);

/// A committed command.
pub(crate) struct Committed {
    pub(crate) result: ApplyResult,
    /// The entries that hold the command, with their shards.
    pub(crate) entries: Vec<(ShardId, LogId)>,
}

/// Commits the items of `command` in `shard` or in its descendants, retrying until the deadline `late`.
///
/// # Errors
/// [`Error::Timeout`](crate::Error::Timeout). Any of the items may be committed nevertheless.
pub(crate) async fn commit(node: &Node, shard: ShardId, mut command: Command, late: Instant) -> Result<Committed> {
    node.apply_topic_settings(&mut command);
    let (mut results, mut entries) = (vec![Err(ApplyError::Moved); command.items.len()], Vec::new());
    loop {
        let layout = node.proposals().layout();
        let target = |(item, result): (&Item, &Result<u64, ApplyError>)| {
            (*result == Err(ApplyError::Moved)).then(|| shard_of(node, layout, shard, item))
        };
        let targets: Vec<Option<ShardId>> = command.items.iter().zip(&results).map(target).collect();
        let Some(next) = targets.iter().flatten().min().copied() else {
            return Ok(Committed { result: ApplyResult(results), entries });
        };
        if entries.iter().any(|(tried, _)| *tried == next) {
            // This node has not heard of the split yet.
            sleep(PAUSE).await;
        }
        let item = |(item, target): (&Item, &Option<ShardId>)| {
            if *target == Some(next) { item.clone() } else { Item::Elsewhere }
        };
        let mut part = Command { items: command.items.iter().zip(&targets).map(item).collect(), ..command };
        if next != 0 {
            let prerequisite = node.shard(0).state.prerequisite(node.proposals().queue(0).acked_index());
            // After a timeout the value does not matter: the deadline has passed, so the command is never sent.
            part.after = part.after.max(timeout_at(late, prerequisite).await.unwrap_or(0));
        }
        let (entry, ApplyResult(decided)) = node.commit_command(next, &part, late).await?;
        let all = results.iter_mut().zip(decided).zip(targets);
        all.filter(|(_, target)| *target == Some(next)).for_each(|((result, decided), _)| *result = decided);
        entries.retain(|(tried, _)| *tried != next);
        entries.push((next, entry));
    }
}

/// Returns the current shard of an item that was meant for `shard`.
fn shard_of(node: &Node, layout: Layout, shard: ShardId, item: &Item) -> ShardId {
    let Some(at) = item.partition() else { return shard };
    let name_of = || node.registry().context().meta.name_of(at.0);
    match shard {
        0 => name_of().map_or(0, |name| layout.shard_of(ShardKey::of(name.as_str(), at))),
        _ => layout.shard_of(ShardKey::of("", at)),
    }
}
