//! The shard of each partition, in a cluster whose shards split as it grows (format rule F-72).
//!
//! This is linear hashing. A partition's hash, modulo the number of *buckets*, is its first *slot*. Each time the modulus
//! doubles, a slot keeps half of its partitions and gives the rest to a new slot. Every slot is one shard, and the shards
//! are numbered in the order in which they appear:
//!
//! | Slot | Shard |
//! |---|---|
//! | 0 | `buckets`. While that shard does not exist, it is the metadata shard |
//! | 1 to `buckets` - 1 | The same number |
//! | From `buckets` on | The next number |

#![cfg_attr(not(feature = "network"), allow(dead_code, reason = "a follower only looks up shards"))]

use crate::common::types::{PartitionId, TopicId};

/// The most shards that a cluster can have: 1,024 slots and the metadata shard.
pub(crate) const SHARDS_MAX: u32 = 1025;

/// What decides the shard of a partition. Unlike the shard, it never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ShardKey(Option<u64>);

impl ShardKey {
    /// The key of everything that stays in the metadata shard.
    pub(crate) const METADATA: Self = Self(None);

    pub(crate) fn of(topic: &str, (id, partition): (TopicId, PartitionId)) -> Self {
        // This covers the internal topics. The first release places every such name there, so the rule cannot be narrower.
        let is_pinned = topic.starts_with("__") && !id.is_spread() || id.is_in_first_shard();
        // Topic IDs are random, so the low bits serve as a hash. A topic's partitions go to the slots round-robin.
        Self((!is_pinned).then(|| (id.0 as u64).wrapping_add(partition.into())))
    }
}

/// The shards of a cluster. Only `shards` changes, and it only grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Layout {
    /// The number of slots before the first split.
    pub(crate) buckets: u32,
    /// The number of shards at bootstrap. Each later one was split from another.
    pub(crate) initial: u32,
    pub(crate) shards: u32,
}

impl Layout {
    /// Returns the layout of a new cluster. Its metadata shard has no slot, unless it is the only shard.
    pub(crate) fn new(shards: u32) -> Self {
        Self { buckets: shards.saturating_sub(1).max(1), initial: shards, shards }
    }

    /// Returns the layout in which the metadata shard has slot 0.
    pub(crate) fn plain(shards: u32) -> Self {
        Self { buckets: shards.max(1), initial: shards, shards }
    }

    pub(crate) fn is_valid(self) -> bool {
        self.buckets >= 1 && self.buckets <= self.initial && self.initial <= self.shards && self.shards <= SHARDS_MAX
    }

    /// Returns this layout at the time when it has `shards` shards.
    pub(crate) fn with_shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    /// Returns this layout after it has doubled until it has at least `slots` slots, and the metadata shard has none.
    pub(crate) fn with_slots(self, slots: u32) -> Self {
        let mut count = self.buckets;
        while count < slots && 2 * count < SHARDS_MAX {
            count *= 2;
        }
        self.with_shards(self.shards.max(count + 1))
    }

    /// Returns the shard that replicates a partition.
    pub(crate) fn shard_of(self, key: ShardKey) -> u32 {
        self.lineage(key).last().unwrap_or(0)
    }

    /// Returns the shards that have had a partition, from the first to the current one. A shard may repeat.
    pub(crate) fn lineage(self, ShardKey(hash): ShardKey) -> impl Iterator<Item = u32> {
        let slot = move |modulus: u32| hash.map(|hash| (hash % u64::from(modulus)) as u32);
        let later = self.moduli().map_while(slot).map(move |slot| self.shard_at(slot));
        [slot(self.buckets).unwrap_or(0)].into_iter().chain(later.take_while(move |shard| *shard < self.shards))
    }

    /// Returns the shard from which `shard` was split, or `None` if it has existed since bootstrap.
    pub(crate) fn parent_of(self, shard: u32) -> Option<u32> {
        if shard < self.initial {
            return None;
        }
        let slot = shard - 1;
        let modulus = self.with_shards(shard).moduli().take_while(|modulus| *modulus <= slot).last();
        Some(modulus.map_or(0, |modulus| self.shard_at(slot - modulus)))
    }

    /// Returns the shards that were split from `shard`, in order.
    pub(crate) fn children_of(self, shard: u32) -> impl Iterator<Item = u32> {
        let slot = match shard {
            0 => None,
            _ if shard < self.buckets => Some(shard),
            _ => Some(if shard == self.buckets { 0 } else { shard - 1 }),
        };
        let halves = self.moduli().filter_map(move |modulus| Some(slot.filter(|slot| *slot < modulus)? + modulus + 1));
        let all = (shard == 0).then_some(self.buckets).into_iter().chain(halves);
        all.filter(move |child| (self.initial..self.shards).contains(child))
    }

    fn moduli(self) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(self.buckets), move |modulus| (*modulus < self.shards).then(|| 2 * modulus))
    }

    fn shard_at(self, slot: u32) -> u32 {
        match slot {
            0 => self.buckets,
            _ => slot + u32::from(slot >= self.buckets),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shards_of(layout: Layout, hashes: std::ops::Range<u64>) -> Vec<u32> {
        hashes.map(|hash| layout.shard_of(ShardKey(Some(hash)))).collect()
    }

    #[test]
    fn shards_follow_the_documented_rule() {
        // F-72. The first line is the rule of a plain layout.
        assert_eq!(shards_of(Layout::plain(3), 0..7), [0, 1, 2, 0, 1, 2, 0]);
        assert_eq!(shards_of(Layout::plain(3).with_slots(0), 0..7), [3, 1, 2, 3, 1, 2, 3]);
        assert_eq!(shards_of(Layout::new(4), 0..7), [3, 1, 2, 3, 1, 2, 3]);
        assert_eq!(shards_of(Layout::new(4).with_slots(4), 0..7), [3, 1, 2, 4, 5, 6, 3]);
        assert_eq!(Layout::new(4).with_slots(u32::MAX).shards, 769);
        assert_eq!(Layout::new(4).with_slots(12).shard_of(ShardKey::of("__acls", (TopicId(5), 0))), 0);
    }

    proptest! {
        #[test]
        fn new_shard_takes_partitions_only_from_its_parent(initial in 1..9_u32, splits in 0..70_u32, is_plain: bool) {
            let first = if is_plain { Layout::plain(initial) } else { Layout::new(initial) };
            let (child, hashes) = (initial + splits, 0..1000);
            let (before, after) = (first.with_shards(child), first.with_shards(child + 1));
            let parent = after.parent_of(child).expect("it was split from one");
            let pairs = shards_of(before, hashes.clone()).into_iter().zip(shards_of(after, hashes));
            let moves = std::collections::BTreeSet::from_iter(pairs.filter(|(from, to)| from != to));
            prop_assert_eq!(moves, [(parent, child)].into());
            let parents = (0..child).filter(|shard| after.children_of(*shard).any(|it| it == child));
            prop_assert_eq!(parents.collect::<Vec<_>>(), [parent]);
        }
    }
}
