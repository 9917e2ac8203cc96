//! Decides, on the metadata shard's leader, how many shards there are and which members hold them.
//!
//! The placement is computed again only when the members, their zones or disks, or the replication factor change. Creating a
//! topic therefore moves no records.
//!
//! - PLAN-1: a member that stays down loses its replicas only if enough others remain for the replication factor.
//! - PLAN-2: such a member gets replicas again only after it has discarded the records of the shards that it has lost. The
//!   others may have removed a tombstone meanwhile, and it would keep the deleted value.
//!
//! Each round also checks the moves against the [room on the disks](crate::cluster::room).

use crate::cluster::balance::spread;
use crate::cluster::config::slots_for;
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::protocol::node::{Condition, ShardInfo};
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::Item;
use crate::cluster::raft::placement::{Placement, Profile, Roster};
use crate::cluster::room::{Disk, ShardUsage, Usage};
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::{SortedMap, SortedSet};

/// Returns the item that commits a new placement, or `None` if the current one still fits. `staying` holds the members that
/// are not leaving.
pub(super) fn next_placement(node: &Node, staying: &SortedSet<NodeId>) -> Option<Item> {
    let (state, layout) = (node.metadata_state()?, node.proposals().layout());
    let (before, mut placement) = (state.placement(), state.placement());
    staying.first()?;
    if placement.replication_factor == 0 {
        placement.replication_factor = node.config().replication_factor;
    }
    let (known, factor) = (state.roster(), placement.replication_factor);
    let roster = next_roster(node, staying, &known, &placement);
    let mut present = roster.profiles.clone();
    present.retain(|id, _| !roster.absent.contains(id));
    let mut layout = layout.with_shards(layout.shards.max(before.voters.len() as u32));
    // A split needs disk space for snapshots. A single shard is the operator's choice, and costs nothing while every
    // node stores everything.
    let has_space = !DiskSpace(node).is_full() && !node.peer_table.has_any(Condition::Full);
    if has_space && (layout.shards > 1 || present.len() as u32 > factor) {
        layout = layout.with_slots(slots_for(present.len() as u32, factor));
    }
    // The metadata shard needs no room, so it shows whether the placement was made for this replication factor.
    let is_current = roster == known
        && before.voters.len() == layout.shards as usize
        && before.of(0).len() == present.len().min(factor as usize);
    for shard in (placement.voters.len() as u32..layout.shards).take_while(|_| !before.voters.is_empty()) {
        placement.voters.push(placement.of(layout.parent_of(shard).unwrap_or(0)).to_vec());
    }
    let usage = usage(node, layout, &placement, &roster);
    usage.cancel_needless_moves(&mut placement, &present);
    let running = placement.clone();
    if !is_current {
        spread(&mut placement, &present, &weights(node, layout));
        usage.avoid_down_targets(&mut placement, &running, &present);
    }
    usage.fit(&mut placement, &running, &present);
    (placement != before || roster != known).then_some(Item::Arrange { placement, roster })
}

/// Collects the sizes and holders of the shards in `placement`, and the room on the members' disks.
fn usage(node: &Node, layout: Layout, placement: &Placement, roster: &Roster) -> Usage {
    let (members, count) = (node.members(), placement.voters.len() as u32);
    // A child is part of its parent until it has a leader.
    let source = |shard: u32| {
        let mut lineage = std::iter::successors(Some(shard), |shard| layout.parent_of(*shard));
        lineage.find(|it| node.leader_of(*it).is_some() || layout.parent_of(*it).is_none()).unwrap_or(0)
    };
    let sources = Vec::from_iter((0..count).map(source));
    let views = Vec::from_iter(sources.iter().map(|source| (node.shard_info(*source), node.in_sync(*source))));
    let liveness = node.liveness();
    let describe = |(shard, (source, (info, in_sync))): (u32, (&u32, (ShardInfo, Vec<NodeId>)))| {
        let parts = sources.iter().filter(|it| *it == source).count() as u64;
        let sizes =
            liveness.node_reports.iter().filter_map(|(id, it)| Some((*id, it.shard_bytes.get(source)? / parts)));
        let mut holders = if info.leader.is_some() { info.voters } else { placement.of(shard).to_vec() };
        holders.retain(|id| members.contains_key(id));
        ShardUsage { holders, in_sync, sizes: sizes.collect() }
    };
    let disk = |(id, profile): (&NodeId, &Profile)| {
        Some((*id, Disk { free: liveness.node_reports.get(id)?.free_bytes?, size: profile.disk_bytes }))
    };
    let has_returned =
        |id: &&NodeId| liveness.progress(**id).responded_at.is_some() && !liveness.progress(**id).is_down();
    Usage {
        shards: (0..).zip(sources.iter().zip(views)).map(describe).collect(),
        disks: roster.profiles.iter().filter_map(disk).collect(),
        returned: roster.absent.iter().filter(has_returned).copied().collect(),
        down: members.keys().copied().filter(|id| liveness.progress(*id).is_down()).collect(),
    }
}

/// Returns the members to plan for, given those for which `placement` was computed.
fn next_roster(node: &Node, staying: &SortedSet<NodeId>, known: &Roster, placement: &Placement) -> Roster {
    let liveness = node.liveness();
    let profile = |id: &NodeId| {
        let profile = match (liveness.reports.get(id), known.profiles.get(id)) {
            // The size of a shared or compressed file system varies.
            (Some(now), Some(then)) if is_alike(&now.profile, then) => then.clone(),
            (Some(now), _) => now.profile.clone(),
            (None, Some(then)) => then.clone(),
            (None, None)
                if placement.voters.iter().all(|voters| !voters.contains(id)) && !placement.voters.is_empty() =>
            {
                // A new member's zone is about to be reported.
                return None;
            }
            (None, None) => Profile::default(),
        };
        Some((*id, profile))
    };
    let mut profiles: SortedMap<_, _> = staying.iter().filter_map(profile).collect();
    if profiles.len() < staying.len().min(placement.replication_factor as usize) {
        staying.iter().for_each(|id| _ = profiles.entry(*id).or_default());
    }
    let is_overdue =
        |id: &NodeId| liveness.down_for(*id).zip(node.config().rebuild_after).is_some_and(|(down, max)| down >= max);
    let is_back = |id: &NodeId| {
        let is_kept = |shard: &u32| placement.of(*shard).contains(id); // PLAN-2
        !liveness.progress(*id).is_down()
            && liveness.reports.get(id).is_some_and(|report| report.held.iter().all(is_kept))
    };
    let still = profiles.keys().filter(|id| known.absent.contains(id) && !is_back(id));
    let newly = profiles.keys().filter(|id| !known.absent.contains(id) && is_overdue(id));
    let spare = profiles.len().saturating_sub(placement.replication_factor as usize); // PLAN-1
    let count = spare.max(still.clone().count()).min(profiles.len().saturating_sub(1));
    Roster { absent: still.chain(newly).take(count).copied().collect(), profiles }
}

/// Returns whether two profiles have the same zone, and disk sizes that differ by at most a tenth.
fn is_alike(now: &Profile, then: &Profile) -> bool {
    now.zone == then.zone && (now.disk_bytes == 0 || now.disk_bytes.abs_diff(then.disk_bytes) <= then.disk_bytes / 10)
}

/// Estimates the relative amount of data in each shard from its partitions. An empty shard counts as half an average one,
/// because later topics fill it. The metadata shard counts for nothing, because every member stores it.
fn weights(node: &Node, layout: Layout) -> Vec<u64> {
    let mut partitions = vec![0; layout.shards as usize];
    for (name, topic) in node.registry().context().meta.topics() {
        for partition in 0..topic.config.partitions {
            partitions[layout.shard_of(ShardKey::of(name.as_str(), (topic.id, partition))) as usize] += 1;
        }
    }
    let (slots, total) = (partitions.len() as u64 - 1, partitions[1..].iter().sum::<u64>());
    let weights = partitions[1..].iter().map(|count| 2 * slots * count + total.max(1));
    [0].into_iter().chain(weights).collect()
}
