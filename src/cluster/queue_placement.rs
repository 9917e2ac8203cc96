//! Chooses the shard for the state of a new queue, by choosing the ID of its topic.
//!
//! Each job costs an fsync on the voters of that shard. With random IDs, the busiest of nine nodes would have half of twelve
//! queues instead of a third.

use crate::cluster::raft::NodeId;
use crate::cluster::raft::placement::Placement;
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::TopicId;

/// The number of later queues for which a choice leaves room, and the most shards for which that is worth the search.
const LOOKAHEAD: u32 = 2;
const LOOKAHEAD_SHARDS_MAX: usize = 64;

/// The number of queues in whose shard each member votes.
type Loads = SortedMap<NodeId, u64>;

/// Returns an ID whose shard has the voters with the fewest queues. `topics` holds the IDs of all topics.
pub(crate) fn choose_id(layout: Layout, placement: &Placement, topics: &SortedSet<TopicId>, random: u64) -> TopicId {
    let voters_of = |id: TopicId| placement.of(layout.shard_of(ShardKey::of("", (id, 0))));
    let (mut loads, mut led) = (Loads::new(), Loads::new());
    let taken = SortedSet::from_iter(topics.iter().filter(|id| id.is_spread()).map(|id| id.0 as u32));
    for voters in topics.iter().filter(|id| id.is_spread()).map(|id| voters_of(*id)) {
        voters.iter().for_each(|id| *loads.entry(*id).or_default() += 1);
        voters.first().into_iter().for_each(|id| *led.entry(*id).or_default() += 1);
    }
    // The lowest unused hashes end up in different shards when the shards split.
    let mut candidates = SortedMap::new();
    for hash in (1..).filter(|hash| !taken.contains(hash)).take(2 * layout.shards as usize + taken.len()) {
        let id = TopicId::spread(hash, random);
        candidates.entry(voters_of(id)).or_insert(id);
    }
    let choices = Vec::from_iter(candidates.keys().copied());
    let depth = if choices.len() <= LOOKAHEAD_SHARDS_MAX { LOOKAHEAD } else { 0 };
    let rank = |(voters, id): &(&[NodeId], TopicId)| {
        let leads = voters.first().and_then(|leader| led.get(leader)).copied();
        (cost(&mut loads, voters, &choices, depth), leads, id.0 as u32)
    };
    candidates.into_iter().min_by_key(rank).expect("there is a candidate for each shard").1
}

/// Returns by how much a queue on `voters` raises the sum of the squared loads, together with the best `depth` queues
/// after it. An earlier queue counts more, because the later ones may never come.
fn cost(loads: &mut Loads, voters: &[NodeId], choices: &[&[NodeId]], depth: u32) -> u64 {
    let mut raise = |id: &NodeId| {
        let load = loads.entry(*id).or_default();
        *load += 1;
        2 * *load - 1
    };
    let own = voters.iter().map(&mut raise).sum::<u64>() * u64::from(depth + 1);
    let later =
        depth.checked_sub(1).and_then(|depth| choices.iter().map(|next| cost(loads, next, choices, depth)).min());
    voters.iter().for_each(|id| *loads.entry(*id).or_default() -= 1);
    own + later.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::balance::spread;
    use crate::cluster::raft::placement::Profile;

    #[test]
    fn id_matches_documented_format() {
        // F-76
        let id = TopicId::spread(5, 0xabcd);
        assert_eq!(id, TopicId(0xabcd_4857_0000_0000_0000_0005));
        assert_eq!(ShardKey::of("__queue_state.q", (id, 0)), ShardKey::of("orders", (id, 0)));
        assert_eq!(ShardKey::of("__queue_state.q", (TopicId(5), 0)), ShardKey::METADATA);
    }

    #[test]
    fn twelve_queues_load_nine_nodes_equally() {
        let (layout, mut placement) =
            (Layout::new(4).with_slots(18), Placement { replication_factor: 3, voters: vec![] });
        let weights = Vec::from_iter((0..layout.shards).map(|shard| u64::from(shard > 0)));
        spread(&mut placement, &(1..=9).map(|id| (id, Profile::default())).collect(), &weights);
        let mut topics = SortedSet::new();
        for random in 0..12 {
            topics.insert(choose_id(layout, &placement, &topics, 0x9e37_79b9 * random));
        }
        let voters =
            || topics.iter().flat_map(|id| placement.of(layout.shard_of(ShardKey::of("__queue_state.q", (*id, 0)))));
        assert_eq!(Vec::from_iter((1..=9).map(|node| voters().filter(|id| **id == node).count())), [4; 9]);
    }
}
