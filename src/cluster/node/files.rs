//! Checks that the files in a node's `cluster/` directory are intact and belong together.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use crate::broker::topic::context::{BrokerContext, CLUSTER};
use crate::broker::topic::data_dir::read_identity;
use crate::clients::inspect::{Directory, Item};
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::raft::wal::{NAME, Wal, WalRecord};
use crate::cluster::raft::{LogId, ShardId, Vote};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::Layout;
use crate::common::sorted::SortedMap;
use crate::common::types::{TopicId, TopicName, TopicPartition};
use crate::platform::fs::Fs;
use crate::storage::control_file::Owner;

/// Returns an error if a shard's Raft snapshot in the data directory `dir` is corrupt, or ends before `purged`, the
/// last entry that was purged from the shard's Raft log (format rule F-28).
///
/// Entries are purged only after a snapshot covers them. Without that snapshot their effects would be lost.
fn check_snapshot(fs: &dyn Fs, dir: &Path, shard: ShardId, purged: Option<LogId>) -> Result<()> {
    let applied = ShardSnapshot::read_in(fs, dir, shard)?.applied;
    if applied.map(|applied| applied.index) >= purged.map(|purged| purged.index) {
        return Ok(());
    }
    let reason = format!(
        "`{CLUSTER}/shard-{shard}` is missing or outdated; start the node with an empty directory, and it copies the data \
         from the other nodes"
    );
    Err(Error::NotADataDirectory { path: dir.into(), reason })
}

/// Checks the snapshots of all shards against the Raft log, saves the staged batches, and completes a split that a
/// crash has interrupted. Call this before any partition is opened.
pub(crate) fn prepare_shards(context: &BrokerContext, wal: &Wal, layout: Layout) -> Result<()> {
    for shard in 0..layout.shards {
        check_snapshot(&*context.fs, &context.dir, shard, wal.extent(shard).purged)?;
        let snapshot = ShardSnapshot::read(context, shard)?;
        wal.recover_staged(shard, snapshot.index())?;
        for (child, initial) in &snapshot.children {
            if ShardSnapshot::read(context, *child)?.applied.is_none() {
                initial.write(context, *child)?;
            }
        }
        // The next election must be for a term above that of the snapshot.
        let vote = snapshot.applied.map(|last| Vote::new(last.leader_id.term, last.leader_id.node_id));
        if let Some(vote) = vote.filter(|vote| wal.vote(shard).is_none_or(|own| own.leader_id < vote.leader_id)) {
            wal.save_vote(shard, vote)?;
        }
    }
    Ok(())
}

impl Directory {
    /// Checks the identity, the Raft log and the shard snapshots of a cluster node, as the node does when it starts.
    /// Does nothing for the directory of a single broker.
    ///
    /// # Errors
    /// The error that the node would return: [`Error::Damaged`] for its Raft log, [`Error::NotADataDirectory`] for
    /// another file; [`Error::UnsupportedVersion`], [`Error::Io`].
    pub fn check_node(&self) -> Result<()> {
        let (fs, dir) = self.location();
        // Before its first start a node has no log.
        let Some(identity) = read_identity(fs, dir)?.filter(|identity| identity.incarnation > 0) else {
            return Ok(());
        };
        let name = TopicPartition { topic: TopicName::new(NAME)?, partition: 0 };
        let (mut purged, mut damaged) = (SortedMap::new(), None);
        self.read_log(dir.join(CLUSTER).join("log"), &name, Owner { topic: TopicId(0), partition: 0 }, &mut |seen| {
            match seen {
                Item::Record(record) => {
                    if let Ok((shard, WalRecord::Purged(last))) =
                        postcard::from_bytes::<(ShardId, WalRecord)>(record.value())
                    {
                        purged.insert(shard, last);
                    }
                }
                Item::Damage(damage) => _ = damaged.get_or_insert(damage),
            }
            ControlFlow::Continue(())
        })?;
        if let Some(damage) = damaged {
            return Err(Error::Damaged(Arc::new(damage)));
        }
        (0..identity.layout.shards).try_for_each(|shard| check_snapshot(fs, dir, shard, purged.get(&shard).copied()))
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::broker::Broker;

    #[test]
    fn checkpoint_must_cover_the_purged_entries() {
        let broker = Broker::in_memory().expect("opened");
        let context = broker.registry().context();
        let id = |index| Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        let is_accepted = |purged| check_snapshot(&*context.fs, &context.dir, 0, purged).is_ok();
        assert_eq!([None, id(0)].map(is_accepted), [true, false], "without a file");
        context.make_dir(&context.dir.join(CLUSTER)).expect("created");
        ShardSnapshot { applied: id(7), ..ShardSnapshot::default() }.write(context, 0).expect("written");
        assert_eq!([None, id(7), id(8)].map(is_accepted), [true, true, false]);
    }
}
