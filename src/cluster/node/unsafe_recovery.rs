//! Unsafe recovery: after a majority of the nodes is permanently lost, one survivor forms a new cluster on its own.
//! Before that, [`recovery`](crate::cluster::recovery) copies what the other survivors have.
//!
//! Committed entries that had reached no survivor are lost, and there is no way to tell which they were. The
//! operator must therefore name the lost cluster explicitly. The new cluster has a different ID, so it rejects other
//! survivors of the old one.
//!
//! - RECOVERY-1: the new cluster ID is persisted first. An interrupted recovery leaves a node outside the old cluster,
//!   and continues at the next start. No client or node is admitted until the recovery is complete.
//! - RECOVERY-2: every entry in the node's log is kept, committed or not.
//! - RECOVERY-3: if another shard depends on metadata entries that this node lacks, blank entries take their place.
//!   Otherwise the dependent entries would wait forever.
//! - RECOVERY-4: if no survivor has a replica of a shard, the shard's records are lost and its partitions continue empty.
//!   If the tail of a partition is lost, those offsets remain a gap.
//! - RECOVERY-5: before any producer can send, group offsets past the end of a log are reset to that end.
//! - RECOVERY-6: the topic list is the one stored on this node, which the Raft log need not match. The old metadata
//!   entries are therefore purged, so that no node replays them.

use openraft::{CommittedLeaderId, EntryPayload};

use crate::broker::topic::context::BrokerContext;
use crate::cluster::config::ClusterConfig;
use crate::cluster::raft::command::{Command, Item, RequestId, raw};
use crate::cluster::raft::log_store::REQUEST_BYTES;
use crate::cluster::raft::placement::partitions_in;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::raft::wal::{Extent, Wal};
use crate::cluster::raft::{Entry, LogId, Membership, ShardId, Vote, with_voters};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::shard_layout::Layout;
use crate::common::sorted::SortedSet;
use crate::common::types::TopicPartition;
use crate::storage::file_name::partition_dir;
use crate::storage::quarantine::Quarantine;

/// An upper bound on the number of elections that a node can miss while it is disconnected.
const MISSED_TERMS_MAX: u64 = 1_000_000;

/// Returns the node's identity `known` and the cluster ID that operators see, if the node may recover from the cluster
/// `lost`. `None` stands for whichever cluster it belongs to.
///
/// # Errors
/// [`Error::InvalidConfig`] if the node does not belong to that cluster.
pub(crate) fn check_member_of(
    context: &BrokerContext,
    known: Option<Identity>,
    lost: Option<&str>,
) -> Result<(Identity, String)> {
    let value = lost.unwrap_or("nothing").into();
    let refuse = |limit| Err(Error::InvalidConfig { setting: "recover_alone", value, limit });
    let Some(known) = known else {
        return refuse("this directory belongs to no cluster, so `force_new_cluster` has nothing to recover".into());
    };
    let current = format!("{:032x}", known.public_cluster_id(context));
    if lost.is_some_and(|lost| lost != current) {
        return refuse(format!(
            "this node belongs to cluster {current}; if it has already recovered, open it without `force_new_cluster`"
        ));
    }
    Ok((known, current))
}

/// Appends Raft entries that make this node the only voter of every shard and the only member of the cluster. Returns that
/// membership with the highest of its log IDs, for the children of splits that are still in the log.
pub(crate) fn force_single_member(
    context: &BrokerContext,
    wal: &Wal,
    identity: &Identity,
    settings: &ClusterConfig,
) -> Result<Membership> {
    let (node, layout) = (identity.node, identity.layout);
    let (membership, mut highest) = (with_voters([(node, &settings.address)]), None);
    discard_shards(context, identity)?;
    for shard in 0..layout.shards {
        let last = last_of(context, wal, shard)?;
        if last.is_none() && awaits_split(context, layout, shard)? {
            continue;
        }
        let term = last.map(|last| last.leader_id.term).max(wal.vote(shard).map(|vote| vote.leader_id.term));
        // Skip past the terms of elections that this node missed, because entries of other shards may refer to them.
        let term = term.unwrap_or(0) + MISSED_TERMS_MAX;
        let mut payloads = vec![EntryPayload::Membership(membership.clone())];
        if shard == 0 {
            let (name, address) = (settings.name.clone(), settings.address.clone());
            let origin = RequestId { node, incarnation: identity.incarnation + 1, number: 0 };
            let items = vec![Item::ForceSingleMember { node, name, address }];
            payloads.push(EntryPayload::Normal(Command { origin, at: context.clock.now().0, after: 0, items }));
            let lost =
                required_metadata_index(context, wal, layout.shards)?.saturating_sub(last.map_or(0, |last| last.index));
            payloads.extend((0..lost).map(|_| EntryPayload::Blank)); // RECOVERY-3
        }
        let indexes = last.map_or(0, |last| last.index + 1)..;
        let leader = CommittedLeaderId::new(term, node);
        let entry = |(index, payload)| Entry { log_id: LogId::new(leader, index), payload };
        wal.save_vote(shard, Vote::new(term, node))?;
        highest = highest.max(Some(LogId::new(leader, indexes.start)));
        wal.append(shard, indexes.zip(payloads).map(entry))?;
    }
    Ok(Membership::new(highest, membership))
}

/// Returns whether `shard` is a child to which this node's snapshot of its parent has not given any partitions yet.
pub(crate) fn awaits_split(context: &BrokerContext, layout: Layout, shard: ShardId) -> Result<bool> {
    layout.parent_of(shard).map_or(Ok(false), |parent| Ok(ShardSnapshot::read(context, parent)?.shards <= shard))
}

/// Empties the partitions of the shards that this node had not fully copied when an unsafe recovery began (invariant
/// RECOVERY-4). Their files are moved to the `quarantine` directory. No local Raft entry describes the partial copy, so
/// leaving it in place would confuse its records with new ones.
fn discard_shards(context: &BrokerContext, Identity { layout, remote, .. }: &Identity) -> Result<()> {
    remote.iter().try_for_each(|shard| quarantine_shard(context, *shard, *layout))?;
    let lost = remote.iter().flat_map(|shard| partitions_in(&context.meta, *shard, *layout));
    let lost = SortedSet::from_iter(lost.map(|(_, at)| raw(at)));
    // A parent that has not split yet has the partitions of its children.
    for shard in 0..layout.shards {
        let (mut snapshot, mut is_changed) = (ShardSnapshot::read(context, shard)?, false);
        for point in snapshot.partitions.iter_mut().filter(|point| lost.contains(&point.place)) {
            (point.start, is_changed) = (point.end, true);
        }
        if is_changed {
            snapshot.write(context, shard)?;
        }
    }
    Ok(())
}

/// Moves the files of a shard's partitions to the `quarantine` directory.
pub(crate) fn quarantine_shard(context: &BrokerContext, shard: ShardId, layout: Layout) -> Result<()> {
    for (name, (topic, partition)) in partitions_in(&context.meta, shard, layout) {
        let quarantine = Quarantine::new(context.dir.join("quarantine"), TopicPartition { topic: name, partition });
        quarantine.move_files(&*context.fs, &partition_dir(&context.topics_dir(), topic, partition), |_| true)?;
    }
    Ok(())
}

/// Returns the highest index in the Raft log of the metadata shard (shard 0) that an entry or snapshot of another shard
/// requires to be applied first.
fn required_metadata_index(context: &BrokerContext, wal: &Wal, shards: ShardId) -> Result<u64> {
    let mut last = 0;
    for shard in 1..shards {
        last = last.max(ShardSnapshot::read(context, shard)?.after);
        let Extent { purged, last: end } = wal.extent(shard);
        let (mut next, end) = (purged.map_or(0, |purged| purged.index + 1), end.map_or(0, |end| end.index + 1));
        while next < end {
            let entries = wal.read(shard, next..end, REQUEST_BYTES)?;
            let after = entries.iter().map(|entry| match &entry.payload {
                EntryPayload::Normal(command) => command.after,
                _ => 0,
            });
            last = after.fold(last, u64::max);
            next = entries.last().map_or(end, |entry| entry.log_id.index + 1);
        }
    }
    Ok(last)
}

/// Returns the last log ID of a shard. If an installed snapshot is ahead of the log, first purges the log up to it.
pub(crate) fn last_of(context: &BrokerContext, wal: &Wal, shard: ShardId) -> Result<Option<LogId>> {
    let (last, noted) = (wal.extent(shard).last, ShardSnapshot::read(context, shard)?.applied);
    if let Some(noted) = noted.filter(|noted| last.is_none_or(|last| last.index < noted.index)) {
        wal.purge(shard, noted)?;
        return Ok(Some(noted));
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::cluster::protocol::node::BootstrapConfig;

    #[test]
    fn recovery_pads_metadata_log_for_dependent_entries() {
        let broker = Broker::in_memory().expect("opened");
        let context = broker.registry().context();
        let wal = Wal::open(context, true, 1 << 20).expect("opened");
        let entry = |index, after| {
            let origin = RequestId { node: 1, incarnation: 1, number: index };
            let payload = EntryPayload::Normal(Command { origin, at: 0, after, items: Vec::new() });
            Entry { log_id: LogId::new(CommittedLeaderId::new(1, 1), index), payload }
        };
        wal.append(0, [entry(0, 0), entry(1, 0)]).expect("written");
        wal.append(1, [entry(0, 40), entry(1, 2)]).expect("written");
        let identity = Identity {
            is_recovering: true,
            ..Identity::new(BootstrapConfig { cluster: 7, layout: Layout::plain(2), node: 1 })
        };
        force_single_member(context, &wal, &identity, &ClusterConfig::new("a", "127.0.0.1:1")).expect("written");
        assert!(wal.extent(0).last.is_some_and(|last| last.index >= 40), "{:?}", wal.extent(0)); // RECOVERY-3
    }
}
