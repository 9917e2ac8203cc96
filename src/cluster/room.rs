//! Keeps the moves of replicas within the free space of their targets. A full disk stops a node, so a rebuild that fills
//! the disks would turn the loss of one node into an outage.
//!
//! - ROOM-1: a copy starts only if its target keeps its [headroom](Disk::headroom) afterwards, counting all other copies to
//!   it. A running copy is cancelled if it would use up half of the headroom.
//! - ROOM-2: a replica that fits nowhere stays assigned to its old member, even one that is down or leaving.
//! - ROOM-3: a move is cancelled if its target is gone, or if the member that it replaces is back. That member is still a
//!   voter, so no tombstone that it lacks has been removed.
//! - ROOM-4: a lost replica is rebuilt on a member that is down only if no other can take it.
//!
//! Unknown sizes hold back nothing.

use crate::cluster::raft::NodeId;
use crate::cluster::raft::placement::{Placement, Profile};
use crate::common::sorted::{SortedMap, SortedSet};

/// The largest headroom, in bytes.
const HEADROOM_MAX: u64 = 4 << 30;
/// A copy of at most this part of the free space needs no headroom, so that a small cluster works on a crowded disk.
const NEGLIGIBLE_PART: u64 = 32;

/// What the members have reported about their disks and shards.
pub(crate) struct Usage {
    /// Indexed by shard. Empty before the first placement.
    pub(crate) shards: Vec<ShardUsage>,
    pub(crate) disks: SortedMap<NodeId, Disk>,
    /// The members that count as absent, and respond again.
    pub(crate) returned: SortedSet<NodeId>,
    /// The members that do not respond, including those that do not count as absent yet.
    pub(crate) down: SortedSet<NodeId>,
}

pub(crate) struct ShardUsage {
    /// The members that vote in the shard now.
    pub(crate) holders: Vec<NodeId>,
    pub(crate) in_sync: Vec<NodeId>,
    /// The bytes that each member has of the shard.
    pub(crate) sizes: SortedMap<NodeId, u64>,
}

#[derive(Clone, Copy)]
pub(crate) struct Disk {
    pub(crate) free: u64,
    pub(crate) size: u64,
}

impl Disk {
    /// Returns the bytes that copies must leave to the producers.
    fn headroom(self) -> u64 {
        (self.size / 100 * 15).min(HEADROOM_MAX)
    }
}

impl ShardUsage {
    /// Returns the bytes that `member` would still have to copy.
    fn lacked_by(&self, member: NodeId) -> u64 {
        let size = self.holders.iter().filter_map(|holder| self.sizes.get(holder)).max().unwrap_or(&0);
        size.saturating_sub(self.sizes.get(&member).copied().unwrap_or(0))
    }

    /// Takes the room for a copy to `member` from `disks`. Returns `false` if it does not fit (ROOM-1).
    fn reserve(&self, disks: &mut SortedMap<NodeId, Disk>, member: NodeId, is_running: bool) -> bool {
        let Some(disk) = disks.get_mut(&member) else { return true };
        let (bytes, headroom) = (self.lacked_by(member), disk.headroom() >> u32::from(is_running));
        let fits = bytes.saturating_add(headroom) <= disk.free || bytes <= disk.free / NEGLIGIBLE_PART;
        disk.free -= if fits { bytes } else { 0 };
        fits
    }
}

impl Usage {
    /// Gives the replicas of the needless moves in `placement` back to the members that have them (ROOM-3). `present` holds
    /// the members that may get replicas.
    pub(crate) fn cancel_needless_moves(&self, placement: &mut Placement, present: &SortedMap<NodeId, Profile>) {
        for (voters, shard) in placement.voters.iter_mut().zip(&self.shards).skip(1) {
            for holder in &shard.holders {
                // A target that is in sync is about to replace the holder.
                let is_needless = |target: &NodeId| {
                    !shard.holders.contains(target)
                        && match self.returned.contains(holder) {
                            true => !shard.in_sync.contains(target),
                            false => present.contains_key(holder) && !present.contains_key(target),
                        }
                };
                if let Some(at) = voters.iter().position(is_needless).filter(|_| !voters.contains(holder)) {
                    voters.remove(at);
                    voters.push(*holder);
                }
            }
        }
    }

    /// Gives the rebuilds that are not `running` yet another target if theirs is down (ROOM-4).
    pub(crate) fn avoid_down_targets(
        &self,
        placement: &mut Placement,
        running: &Placement,
        present: &SortedMap<NodeId, Profile>,
    ) {
        for (number, (voters, shard)) in (0..).zip(placement.voters.iter_mut().zip(&self.shards)) {
            let is_rebuild = shard.holders.iter().any(|id| !present.contains_key(id));
            let is_new = |id: &NodeId| !shard.holders.contains(id) && !running.of(number).contains(id);
            for target in self.down.iter().filter(|id| is_rebuild && is_new(id)) {
                let Some(at) = voters.iter().position(|id| id == target) else { continue };
                let others = Vec::from_iter(voters.iter().copied().filter(|id| id != target));
                voters[at] = self.emptiest_target(shard, &others, present, &mut self.disks.clone()).unwrap_or(*target);
            }
        }
    }

    /// Changes `placement` so that every copy fits. The copies in `running` have begun, and get their room first.
    pub(crate) fn fit(&self, placement: &mut Placement, running: &Placement, present: &SortedMap<NodeId, Profile>) {
        let (mut disks, replicas) = (self.disks.clone(), present.len().min(placement.replication_factor as usize));
        for is_running in [true, false] {
            for (number, (voters, shard)) in (0..).zip(placement.voters.iter_mut().zip(&self.shards)).skip(1) {
                voters.retain(|id| match (shard.holders.contains(id), present.contains_key(id)) {
                    (true, is_present) => is_present || self.returned.contains(id),
                    (false, false) => false,
                    (false, true) => {
                        running.of(number).contains(id) != is_running || shard.reserve(&mut disks, *id, is_running)
                    }
                });
            }
        }
        for (voters, shard) in placement.voters.iter_mut().zip(&self.shards).skip(1) {
            while voters.len() < replicas {
                let spare = || shard.holders.iter().copied().filter(|id| !voters.contains(id));
                let stays = spare().find(|id| present.contains_key(id));
                let target = stays.or_else(|| self.emptiest_target(shard, voters, present, &mut disks));
                let Some(member) = target.or_else(|| spare().next()) else { break }; // ROOM-2
                voters.push(member);
            }
        }
    }

    /// Reserves room for one more replica of `shard`, on the running member with the most free space in the least used zones.
    fn emptiest_target(
        &self,
        shard: &ShardUsage,
        voters: &[NodeId],
        present: &SortedMap<NodeId, Profile>,
        disks: &mut SortedMap<NodeId, Disk>,
    ) -> Option<NodeId> {
        let zone = |id: &NodeId| present.get(id)?.zone.as_ref();
        let rivals = |id: &NodeId| voters.iter().filter(|voter| zone(id).is_some() && zone(voter) == zone(id)).count();
        let others = || present.keys().copied().filter(|id| !voters.contains(id));
        let fewest = others().map(|id| rivals(&id)).min()?;
        let mut targets = Vec::from_iter(others().filter(|id| rivals(id) == fewest));
        targets.sort_by_key(|id| (self.down.contains(id), std::cmp::Reverse(disks.get(id).map(|disk| disk.free))));
        targets.into_iter().find(|id| shard.reserve(disks, *id, false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans for disks of 1,000 bytes, of which the nodes 1 to 5 have `free`. Node 3 is absent, and node 1 to 3 hold two
    /// shards of 300 bytes.
    fn plan(free: [u64; 5], running: [[NodeId; 3]; 2], planned: [[NodeId; 3]; 2], is_back: bool) -> Vec<Vec<NodeId>> {
        let placement = |voters: [[NodeId; 3]; 2]| Placement {
            replication_factor: 3,
            voters: [[1, 2, 4]].iter().chain(&voters).map(|it| it.to_vec()).collect(),
        };
        let shard = || ShardUsage { holders: vec![1, 2, 3], in_sync: vec![1, 2], sizes: [(1, 300), (2, 300)].into() };
        let usage = Usage {
            shards: vec![shard(), shard(), shard()],
            disks: (1..).zip(free).map(|(id, free)| (id, Disk { free, size: 1000 })).collect(),
            returned: SortedSet::from_iter(is_back.then_some(3)),
            down: SortedSet::new(),
        };
        let present = [1, 2, 4, 5].map(|id| (id, Profile::default())).into();
        let mut planned = placement(planned);
        usage.cancel_needless_moves(&mut planned, &present);
        usage.fit(&mut planned, &placement(running), &present);
        planned.voters.split_off(1)
    }

    #[test]
    fn only_copies_that_fit_are_planned() {
        let (old, to_four) = ([[1, 2, 3]; 2], [[1, 2, 4]; 2]);
        assert_eq!(plan([0, 0, 0, 750, 0], old, to_four, false), to_four);
        assert_eq!(plan([0, 0, 0, 749, 0], old, to_four, false), [[1, 2, 4], [1, 2, 3]], "the copies add up");
        assert_eq!(plan([0, 0, 0, 749, 450], old, to_four, false), [[1, 2, 4], [1, 2, 5]]);
        assert_eq!(plan([0, 0, 0, 449, 449], old, to_four, false), old);
        assert_eq!(plan([0, 0, 0, 449, 450], old, old, false), [[1, 2, 5], [1, 2, 3]], "room has appeared");
    }

    #[test]
    fn rebuild_prefers_a_target_that_is_up() {
        let placement = |voters: [NodeId; 3]| Placement { replication_factor: 3, voters: vec![voters.to_vec(); 2] };
        let shard = || ShardUsage { holders: vec![1, 2, 3], in_sync: vec![1, 2], sizes: SortedMap::new() };
        let (shards, (disks, returned)) = (vec![shard(), shard()], Default::default());
        let usage = Usage { shards, disks, returned, down: [3, 4].into() };
        for (present, expected) in
            [(&[1, 2, 4, 5][..], [1, 2, 5]), (&[1, 2, 4], [1, 2, 4]), (&[1, 2, 3, 4, 5], [1, 2, 4])]
        {
            let (mut planned, present) =
                (placement([1, 2, 4]), present.iter().map(|id| (*id, Profile::default())).collect());
            usage.avoid_down_targets(&mut planned, &placement([1, 2, 3]), &present);
            assert_eq!(planned, placement(expected));
        }
    }

    #[test]
    fn running_copy_is_cancelled_when_it_no_longer_fits_or_its_member_is_back() {
        let (old, to_four) = ([[1, 2, 3]; 2], [[1, 2, 4]; 2]);
        assert_eq!(plan([0, 0, 0, 675, 0], to_four, to_four, false), to_four);
        assert_eq!(plan([0, 0, 0, 374, 0], to_four, to_four, false), old);
        assert_eq!(plan([0, 0, 0, 1000, 1000], to_four, to_four, true), old);
    }
}
