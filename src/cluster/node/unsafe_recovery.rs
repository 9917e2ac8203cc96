//! The last resort, where most nodes are lost for ever: one that is left goes on alone, as a cluster of its own.
//!
//! What most nodes had decided and this one had not heard of is gone, and nobody can say what that was. So it happens only
//! where somebody names the cluster that is lost, and the new one has another id: whoever else is left of the old one is
//! refused, and cannot mix with it.
//!
//! - the new id is noted first. An interruption leaves a node that belongs to nobody, and that goes on with this at
//!   its next start. Until all of it is done nobody is let in.
//! - what the node's log has counts, decided or not.
//! - where another shard counts on entries of the first one that are lost here, empty ones stand in their place: nothing
//!   would ever come of what waits for them.
//! - of a shard that the node has no replica of, the records are lost: its partitions go on empty. Where the end of a
//!   partition is lost, those offsets stay empty.
//! - before anybody can send, groups that were further than a log goes now are set to its end.
//! - the topics are those that the node lists, which no entry need say. So nobody goes through those entries again.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{BasicNode, CommittedLeaderId, EntryPayload};

use crate::broker::topic::context::Home;
use crate::cluster::config::Cluster;
use crate::cluster::node::identity::Identity;
use crate::cluster::raft::command::{Command, Item, Origin};
use crate::cluster::raft::log_store::REQUEST_BYTES;
use crate::cluster::raft::placement::places_in;
use crate::cluster::raft::snapshot::Checkpoint;
use crate::cluster::raft::wal::{Extent, Wal};
use crate::cluster::raft::{Entry, LogId, ShardId, Vote};
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;
use crate::storage::file_name::partition_dir;
use crate::storage::quarantine::Quarantine;

/// More elections than there are while a node is away.
const TERMS_UNHEARD: u64 = 1_000_000;

/// Makes a node of a lost cluster the only one of a new cluster, which is called `cluster`.
///
/// # Errors
/// [`Error::InvalidConfig`] if it belongs to another cluster than `lost`, or to none; those of writing it down.
pub(crate) fn recover(home: &Home, known: Option<Identity>, lost: &str, cluster: u128) -> Result<Identity> {
    let refuse = |limit| Err(Error::InvalidConfig { setting: "recover_alone", value: lost.into(), limit });
    let Some(known) = known else {
        return refuse("this directory belongs to no cluster: nothing is left here to go on with".into());
    };
    let current = format!("{:032x}", known.cluster);
    if current != lost {
        return refuse(format!(
            "this node belongs to cluster {current}; where it has recovered already, open it without this setting"
        ));
    }
    let alone = Identity { cluster, is_alone: true, founders: Vec::new(), ..known };
    alone.write(home)?;
    Ok(alone)
}

/// Has the log of a node say that it is the only replica of each shard, and the only member.
///
/// # Errors
/// As [`Wal::append`].
pub(crate) fn stand_alone(home: &Home, wal: &Wal, identity: &Identity, settings: &Cluster) -> Result<()> {
    let node = identity.node;
    for shard in 0..identity.shards {
        if identity.remote.contains(&shard) {
            write_off(home, shard, identity.shards)?;
        }
        let last = last_of(home, wal, shard)?;
        let term = last.map(|last| last.leader_id.term).max(wal.vote(shard).map(|vote| vote.leader_id.term));
        // Others may have been elected since that this node has not heard of, and entries of other shards may name them.
        let term = term.unwrap_or(0) + TERMS_UNHEARD;
        let nodes = BTreeMap::from([(node, BasicNode::new(&settings.address))]);
        let membership = openraft::Membership::new(vec![BTreeSet::from([node])], nodes);
        let mut payloads = vec![EntryPayload::Membership(membership)];
        if shard == 0 {
            let (name, address) = (settings.name.clone(), settings.address.clone());
            let origin = Origin { node, incarnation: identity.incarnation + 1, number: 0 };
            let items = vec![Item::Remain { node, name, address }];
            payloads.push(EntryPayload::Normal(Command { origin, at: home.clock.now().0, after: 0, items }));
            let lost = counted_on(home, wal, identity.shards)?.saturating_sub(last.map_or(0, |last| last.index));
            payloads.extend((0..lost).map(|_| EntryPayload::Blank));
        }
        let indexes = last.map_or(0, |last| last.index + 1)..;
        let leader = CommittedLeaderId::new(term, node);
        let entry = |(index, payload)| Entry { log_id: LogId::new(leader, index), payload };
        wal.save_vote(shard, Vote::new(term, node))?;
        wal.append(shard, indexes.zip(payloads).map(entry))?;
    }
    Ok(())
}

/// Has a shard's partitions go on empty. What was copied so far is put aside: no entry here speaks of it, and new
/// records would be taken for those.
fn write_off(home: &Home, shard: ShardId, shards: ShardId) -> Result<()> {
    for (name, (topic, partition)) in places_in(&home.meta, shard, shards as usize) {
        let quarantine = Quarantine::new(home.dir.join("quarantine"), TopicPartition { topic: name, partition });
        quarantine.take_out(&*home.fs, &partition_dir(&home.topics_dir(), topic, partition), |_| true)?;
    }
    let mut checkpoint = Checkpoint::read(home, shard)?;
    checkpoint.partitions.iter_mut().for_each(|point| point.start = point.end);
    checkpoint.write(home, shard)
}

/// The last entry of the first shard that another one counts on.
fn counted_on(home: &Home, wal: &Wal, shards: ShardId) -> Result<u64> {
    let mut last = 0;
    for shard in 1..shards {
        last = last.max(Checkpoint::read(home, shard)?.after);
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

/// The last entry of a shard's log, which a checkpoint of another node may have overtaken.
fn last_of(home: &Home, wal: &Wal, shard: ShardId) -> Result<Option<LogId>> {
    let (last, noted) = (wal.extent(shard).last, Checkpoint::read(home, shard)?.applied);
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
    use crate::cluster::protocol::node::Charter;

    #[test]
    fn what_counts_on_entries_that_are_lost_does_not_wait_for_them() {
        let broker = Broker::in_memory().expect("opened");
        let home = broker.registry().home();
        let wal = Wal::open(home, true, 1 << 20).expect("opened");
        let entry = |index, after| {
            let origin = Origin { node: 1, incarnation: 1, number: index };
            let payload = EntryPayload::Normal(Command { origin, at: 0, after, items: Vec::new() });
            Entry { log_id: LogId::new(CommittedLeaderId::new(1, 1), index), payload }
        };
        wal.append(0, [entry(0, 0), entry(1, 0)]).expect("written");
        wal.append(1, [entry(0, 40), entry(1, 2)]).expect("written");
        let identity = Identity { is_alone: true, ..Identity::new(Charter { cluster: 7, shards: 2, node: 1 }) };
        stand_alone(home, &wal, &identity, &Cluster::new("a", "127.0.0.1:1")).expect("written");
        assert!(wal.extent(0).last.is_some_and(|last| last.index >= 40), "{:?}", wal.extent(0));
    }
}
