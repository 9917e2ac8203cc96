//! Replica assignment: the voters and preferred leader of each shard.
//!
//! The metadata shard's leader computes each placement from the previous one and commits it, so nodes of different
//! releases need not agree on the algorithm. Each shard's leader then moves its replicas to match.

use serde::{Deserialize, Serialize};

use crate::broker::partition::replication::PartitionKey;
use crate::broker::topic::metadata::MetadataStore;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::node_identity::shard_of;
use crate::common::types::TopicName;

/// The target assignment of shard replicas to nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Placement {
    /// The number of voters per shard, if the cluster has enough members. 0 until the cluster has committed its first
    /// replica assignment.
    pub(crate) replication_factor: u32,
    /// The voters of each shard, indexed by shard ID, preferred leader first. Empty until the cluster has committed its
    /// first replica assignment.
    pub(crate) voters: Vec<Vec<NodeId>>,
}

impl Placement {
    /// Returns the voters assigned to a shard, preferred leader first.
    pub(crate) fn of(&self, shard: ShardId) -> &[NodeId] {
        self.voters.get(shard as usize).map_or(&[], Vec::as_slice)
    }

    /// Balances `shards` shards over `members`, moving few replicas. `members` must not be empty.
    pub(crate) fn spread(&mut self, members: &[NodeId], shards: usize) {
        for shard in self.voters.len()..shards {
            self.voters.push(vec![members[shard % members.len()]]);
        }
        self.voters.iter_mut().for_each(|voters| voters.retain(|voter| members.contains(voter)));
        for shard in 0..shards {
            while self.voters[shard].len() < self.replication_factor as usize {
                let free = members.iter().filter(|member| !self.voters[shard].contains(member));
                let Some(least) = free.min_by_key(|member| self.load(**member)) else { break };
                self.voters[shard].push(*least);
            }
        }
        while self.move_replica(members).is_some() {}
        while self.move_leader().is_some() {}
    }

    /// Moves one replica from the most loaded member to the least loaded. Returns `None` if that would not improve
    /// balance.
    fn move_replica(&mut self, members: &[NodeId]) -> Option<()> {
        let from = *members.iter().max_by_key(|member| self.load(**member))?;
        let to = *members.iter().min_by_key(|member| self.load(**member))?;
        (self.load(from) > self.load(to) + 1).then_some(())?;
        let open = self.voters.iter_mut().skip(1).filter(|voters| !voters.contains(&to));
        *open.flatten().find(|voter| **voter == from)? = to;
        Some(())
    }

    /// Changes the preferred leader of one shard. Returns `None` if no such change improves the leader balance.
    fn move_leader(&mut self) -> Option<()> {
        let leads = |member: NodeId| self.voters.iter().filter(|voters| voters[0] == member).count();
        let (shard, successor) = self.voters.iter().enumerate().rev().find_map(|(shard, voters)| {
            let successor = (0..voters.len()).min_by_key(|at| leads(voters[*at]))?;
            (leads(voters[0]) > leads(voters[successor]) + 1).then_some((shard, successor))
        })?;
        self.voters[shard].swap(0, successor);
        Some(())
    }

    /// Returns the number of shards assigned to a member, excluding the metadata shard, which every member stores.
    fn load(&self, member: NodeId) -> usize {
        self.voters.iter().skip(1).filter(|voters| voters.contains(&member)).count()
    }
}

/// Returns the partitions that belong to `shard`, with the names of their topics.
pub(crate) fn partitions_in(
    meta: &MetadataStore,
    shard: ShardId,
    shards: usize,
) -> impl Iterator<Item = (TopicName, PartitionKey)> {
    let all = meta.topics().into_iter().flat_map(|(name, entry)| {
        (0..entry.config.partitions).map(move |partition| (name.clone(), (entry.id, partition)))
    });
    all.filter(move |(name, place)| shard_of(name.as_str(), *place, shards) == shard)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn placed(members: &[NodeId], shards: usize) -> Placement {
        let mut placement = Placement { replication_factor: 3, voters: Vec::new() };
        placement.spread(members, shards);
        placement
    }

    #[test]
    fn joining_member_gets_its_share_and_nothing_else_moves() {
        let before = placed(&[1, 2, 3, 4], 11);
        let mut after = before.clone();
        after.spread(&[1, 2, 3, 4, 5], 11);
        assert_eq!(after.load(5), 6);
        assert_eq!(after.voters.iter().filter(|voters| voters[0] == 5).count(), 2, "{after:?}");
        for (before, after) in before.voters.iter().zip(&after.voters) {
            assert!(after.iter().all(|voter| *voter == 5 || before.contains(voter)), "{before:?} became {after:?}");
        }
    }

    proptest! {
        #[test]
        fn placement_stays_balanced_and_stable_as_members_change(
            shards in 1..20_usize,
            times in prop::collection::vec(prop::collection::btree_set(1..10_u64, 1..9), 1..6),
        ) {
            let mut placement = placed(&[1], shards);
            for members in times.into_iter().map(Vec::from_iter) {
                placement.spread(&members, shards);
                for voters in &placement.voters {
                    let known: BTreeSet<_> = voters.iter().filter(|voter| members.contains(voter)).collect();
                    prop_assert_eq!([known.len(), voters.len()], [members.len().min(3); 2]);
                }
                let loads = || members.iter().map(|member| placement.load(*member));
                prop_assert!(loads().max() <= loads().min().map(|least| least + 1), "{:?}", placement);
                let mut again = placement.clone();
                again.spread(&members, shards);
                prop_assert_eq!(&again, &placement);
            }
        }
    }
}
