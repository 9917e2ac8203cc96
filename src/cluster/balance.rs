//! Spreads the replicas and the leaders of the shards over the members.
//!
//! - BALANCE-1: the replicas of a shard are spread over the zones as evenly as the zones' members allow. A member without
//!   a zone is a zone of its own.
//! - BALANCE-2: within that rule, a member's share of the replicas follows its disk size. All members lead equally much.
//! - BALANCE-3: a replica moves only if that improves the balance, because a move copies its records.
//!
//! The search is local. Each step lowers the sum of the squared loads, so it ends.

use crate::cluster::raft::NodeId;
use crate::cluster::raft::placement::{Placement, Profile};
use crate::common::sorted::{CompactSort, SortedMap};

/// By how much one member must be fuller than another for them to exchange two replicas.
const SWAP_RATIO: f64 = 1.1;
/// The longest chain of members that each pass one leadership on to the next.
const CHAIN_MAX: usize = 4;

/// A placement in which members and zones are indexes.
struct Balancer<'a> {
    voters: Vec<Vec<usize>>,
    weights: &'a [u64],
    zones: Vec<usize>,
    /// The most replicas of one shard that a zone may have.
    zone_limit: usize,
    /// The relative disk size of each member.
    capacities: Vec<f64>,
    /// The total weight of each member's replicas.
    loads: Vec<f64>,
}

/// Changes `placement` so that it has a balanced assignment to `members` for each shard in `weights`, which holds the
/// relative amounts of data. `members` must not be empty.
pub(crate) fn spread(placement: &mut Placement, members: &SortedMap<NodeId, Profile>, weights: &[u64]) {
    let (ids, replicas) =
        (Vec::from_iter(members.keys().copied()), members.len().min(placement.replication_factor as usize));
    let mut balancer = Balancer::new(members, weights, replicas);
    for shard in 0..weights.len() {
        // A new cluster elects its first leaders in this order.
        let first = [ids[shard % ids.len()]];
        let before = placement.voters.get(shard).map_or(&first[..], Vec::as_slice);
        for member in before.iter().filter_map(|id| ids.binary_search(id).ok()) {
            if balancer.voters[shard].len() < replicas && balancer.accepts(shard, member, None) {
                balancer.add(shard, member);
            }
        }
    }
    for (shard, weight) in weights.iter().enumerate() {
        while balancer.voters[shard].len() < replicas {
            let free = (0..ids.len()).filter(|member| balancer.accepts(shard, *member, None));
            let fill = |member: &usize| (balancer.loads[*member] + *weight as f64) / balancer.capacities[*member];
            let least = free.min_by(|one, other| fill(one).total_cmp(&fill(other)));
            balancer.add(shard, least.expect("the zone limit leaves room for every replica"));
        }
    }
    while balancer.move_replica().or_else(|| balancer.swap_replicas()).is_some() {}
    while balancer.move_leaders() {}
    placement.voters = balancer.voters.iter().map(|voters| voters.iter().map(|at| ids[*at]).collect()).collect();
}

impl<'a> Balancer<'a> {
    fn new(members: &SortedMap<NodeId, Profile>, weights: &'a [u64], replicas: usize) -> Self {
        let profiles = Vec::from_iter(members.values());
        let zone_of = |(at, profile): (usize, &&Profile)| {
            profiles.iter().position(|other| other.zone.is_some() && other.zone == profile.zone).unwrap_or(at)
        };
        let zones: Vec<usize> = profiles.iter().enumerate().map(zone_of).collect();
        let size = |zone: usize| zones.iter().filter(|it| **it == zone).count();
        let room = |limit: usize| (0..zones.len()).map(|zone| size(zone).min(limit)).sum::<usize>();
        let zone_limit = (1..replicas).find(|limit| room(*limit) >= replicas).unwrap_or(replicas);
        let smallest = profiles.iter().map(|profile| profile.disk_bytes).min().unwrap_or(0);
        let capacity =
            |profile: &&Profile| if smallest == 0 { 1.0 } else { profile.disk_bytes as f64 / smallest as f64 };
        let (voters, loads) = (vec![Vec::new(); weights.len()], vec![0.0; members.len()]);
        Self { voters, weights, zones, zone_limit, capacities: profiles.iter().map(capacity).collect(), loads }
    }

    /// Returns whether `member` may get a replica of `shard`, in place of the voter `instead` if one is given.
    fn accepts(&self, shard: usize, member: usize, instead: Option<usize>) -> bool {
        let is_rival = |voter: &&usize| Some(**voter) != instead && self.zones[**voter] == self.zones[member];
        !self.voters[shard].contains(&member) && self.voters[shard].iter().filter(is_rival).count() < self.zone_limit
    }

    fn add(&mut self, shard: usize, member: usize) {
        self.voters[shard].push(member);
        self.loads[member] += self.weights[shard] as f64;
    }

    fn replace(&mut self, shard: usize, from: usize, to: usize) {
        self.voters[shard].retain(|voter| *voter != from);
        self.loads[from] -= self.weights[shard] as f64;
        self.add(shard, to);
    }

    fn fill(&self, member: usize) -> f64 {
        self.loads[member] / self.capacities[member]
    }

    /// Returns whether moving `weight` from one member to another lowers the sum of load² / capacity by more than a
    /// rounding error.
    fn helps(&self, from: usize, to: usize, weight: f64) -> bool {
        let after = (2.0 * self.loads[to] + weight) / self.capacities[to];
        weight > 0.0 && after * (1.0 + 1e-9) < (2.0 * self.loads[from] - weight) / self.capacities[from]
    }

    /// Returns the pairs of a fuller and an emptier member, the most promising first, and the shards of each member.
    fn candidates(&self) -> (impl Iterator<Item = (usize, usize)> + use<>, Vec<Vec<usize>>) {
        let mut order = Vec::from_iter(0..self.loads.len());
        order.compact_sort_by(|one, other| self.fill(*one).total_cmp(&self.fill(*other)));
        let mut held = vec![Vec::new(); order.len()];
        for (shard, voters) in self.voters.iter().enumerate() {
            voters.iter().for_each(|voter| held[*voter].push(shard));
        }
        let pairs = (0..order.len()).rev().flat_map(|from| (0..from).map(move |to| (from, to)));
        (pairs.map(move |(from, to)| (order[from], order[to])), held)
    }

    /// Moves one replica. Returns `None` if no move improves the balance.
    fn move_replica(&mut self) -> Option<()> {
        let (mut pairs, held) = self.candidates();
        let (shard, from, to) = pairs.find_map(|(from, to)| {
            let is_useful = |shard: &usize| {
                self.accepts(*shard, to, Some(from)) && self.helps(from, to, self.weights[*shard] as f64)
            };
            // Taking a shard that `from` does not lead spares a leader change.
            let shard =
                held[from].iter().copied().filter(is_useful).min_by_key(|shard| self.voters[*shard][0] == from)?;
            Some((shard, from, to))
        })?;
        self.replace(shard, from, to);
        Some(())
    }

    /// Exchanges a replica for a smaller one. Returns `None` if no exchange improves the balance enough.
    fn swap_replicas(&mut self) -> Option<()> {
        let (pairs, held) = self.candidates();
        let mut uneven = pairs.filter(|(from, to)| self.fill(*from) > SWAP_RATIO * self.fill(*to));
        let (large, small, from, to) = uneven.find_map(|(from, to)| {
            let (held, this) = (&held, &*self);
            let movable = |from: usize, to: usize| {
                held[from].iter().copied().filter(move |shard| this.accepts(*shard, to, Some(from)))
            };
            let excess = |large: usize, small: usize| self.weights[large] as f64 - self.weights[small] as f64;
            movable(from, to).find_map(|large| {
                let small = movable(to, from).find(|small| self.helps(from, to, excess(large, *small)))?;
                Some((large, small, from, to))
            })
        })?;
        self.replace(large, from, to);
        self.replace(small, to, from);
        Some(())
    }

    /// Changes the preferred leaders of a few shards. Returns `false` if no such change improves the leader balance.
    fn move_leaders(&mut self) -> bool {
        let mut search = LeaderSearch {
            balancer: self,
            led: vec![Vec::new(); self.loads.len()],
            loads: vec![0; self.loads.len()],
            chain: Vec::new(),
        };
        for (shard, voters) in self.voters.iter().enumerate() {
            search.led[voters[0]].push(shard);
            search.loads[voters[0]] += i128::from(self.weights[shard]);
        }
        let mut starts = (1..=CHAIN_MAX).flat_map(|len| (0..self.loads.len()).map(move |member| (member, len)));
        let is_found = starts.any(|(member, len)| search.extend(member, len, 0));
        for (shard, position) in search.chain {
            self.voters[shard].swap(0, position);
        }
        is_found
    }
}

/// A search for a chain of leader changes that lowers the sum of the squared weights that the members lead.
struct LeaderSearch<'a> {
    balancer: &'a Balancer<'a>,
    /// The shards that each member led before the search.
    led: Vec<Vec<usize>>,
    /// The weight that each member leads after the changes in `chain`.
    loads: Vec<i128>,
    /// The changes, each as a shard and the position of its new leader among the voters.
    chain: Vec<(usize, usize)>,
}

impl LeaderSearch<'_> {
    /// Tries to complete the chain with at most `len` changes, the first of which relieves `from`. `cost` is the amount
    /// by which the chain has raised the sum so far.
    fn extend(&mut self, from: usize, len: usize, cost: i128) -> bool {
        for at in 0..self.led[from].len() {
            let shard = self.led[from][at];
            let (weight, voters) = (i128::from(self.balancer.weights[shard]), &self.balancer.voters[shard]);
            if weight == 0 || self.chain.iter().any(|(changed, _)| *changed == shard) {
                continue;
            }
            for (position, to) in voters.iter().copied().enumerate().skip(1) {
                let cost = cost + weight * (self.loads[to] - self.loads[from] + weight);
                self.chain.push((shard, position));
                self.loads[from] -= weight;
                self.loads[to] += weight;
                if cost < 0 || len > 1 && self.extend(to, len - 1, cost) {
                    return true;
                }
                self.loads[from] += weight;
                self.loads[to] -= weight;
                self.chain.pop();
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;
    use crate::common::sorted::SortedSet;

    fn alike(members: impl IntoIterator<Item = NodeId>) -> SortedMap<NodeId, Profile> {
        members.into_iter().map(|id| (id, Profile::default())).collect()
    }

    fn placed(members: &SortedMap<NodeId, Profile>, shards: usize) -> Placement {
        let mut placement = Placement { replication_factor: 3, voters: Vec::new() };
        spread(&mut placement, members, &vec![1; shards]);
        placement
    }

    fn load(placement: &Placement, member: NodeId) -> usize {
        placement.voters.iter().filter(|voters| voters.contains(&member)).count()
    }

    #[test]
    fn joining_member_gets_its_share_and_nothing_else_moves() {
        let before = placed(&alike(1..=4), 10);
        let mut after = before.clone();
        spread(&mut after, &alike(1..=5), &[1; 10]);
        assert_eq!(load(&after, 5), 6);
        assert_eq!(after.voters.iter().filter(|voters| voters[0] == 5).count(), 2, "{after:?}");
        for (before, after) in before.voters.iter().zip(&after.voters) {
            assert!(after.iter().all(|voter| *voter == 5 || before.contains(voter)), "{before:?} became {after:?}");
        }
    }

    #[test]
    fn member_with_twice_the_disk_gets_twice_the_replicas() {
        let profile = |id| (id, Profile { zone: None, disk_bytes: if id <= 2 { 2 << 40 } else { 1 << 40 } });
        let placement = placed(&(1..=7).map(profile).collect(), 24);
        assert_eq!(Vec::from_iter((1..=7).map(|id| load(&placement, id))), [16, 16, 8, 8, 8, 8, 8]);
    }

    proptest! {
        #[test]
        fn placement_stays_balanced_and_stable_as_members_change(
            shards in 1..20_usize,
            times in prop::collection::vec(prop::collection::btree_set(1..10_u64, 1..9), 1..6),
        ) {
            let mut placement = placed(&alike([1]), shards);
            for members in times.into_iter().map(alike) {
                spread(&mut placement, &members, &vec![1; shards]);
                for voters in &placement.voters {
                    let known: SortedSet<_> = voters.iter().filter(|voter| members.contains_key(voter)).collect();
                    prop_assert_eq!([known.len(), voters.len()], [members.len().min(3); 2]);
                }
                let loads = || members.keys().map(|member| load(&placement, *member));
                prop_assert!(loads().max() <= loads().min().map(|least| least + 1), "{:?}", placement);
                let mut again = placement.clone();
                spread(&mut again, &members, &vec![1; shards]);
                prop_assert_eq!(&again, &placement);
            }
        }

        #[test]
        fn each_shard_keeps_a_majority_without_any_one_of_three_zones(
            sizes in prop::array::uniform3(2..5_u64),
            weights in prop::collection::vec(0..9_u64, 1..30),
            replication_factor in prop::sample::select(vec![3, 5]),
        ) {
            let ids = (0..3).flat_map(|zone| (0..sizes[zone as usize]).map(move |at| 10 * zone + at));
            let mut placement = Placement { replication_factor, voters: Vec::new() };
            // The zones become known later, as in a cluster that is upgraded.
            spread(&mut placement, &alike(ids.clone()), &weights);
            let profile = |id: NodeId| (id, Profile { zone: Some((id / 10).to_string()), disk_bytes: 1 + id });
            spread(&mut placement, &ids.map(profile).collect(), &weights);
            for (voters, zone) in placement.voters.iter().flat_map(|voters| (0..3).map(move |zone| (voters, zone))) {
                let left = voters.iter().filter(|id| **id / 10 != zone).count();
                prop_assert!(voters.len() == replication_factor as usize && 2 * left > voters.len(), "{:?}", voters);
            }
        }
    }
}
