//! Turns a node's successive views of its cluster into counters and alerts.
//!
//! The counters see every change. An alert needs a change that lasts, covers all shards at once, and is followed by a
//! pause, so that an election or a flapping link does not flood the log. Time is counted in rounds, one per view.

use crate::alert::Alert;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::monitoring::cluster::{ClusterSnapshot, ShardSnapshot};

/// The number of rounds for which a change must last. An election takes fewer.
const HOLD_ROUNDS: u32 = 6;
/// The number of rounds after an alert in which no other on the same subject is raised.
const PAUSE_ROUNDS: u32 = 20;
/// The number of rounds that a starting node gets to find its cluster.
const START_ROUNDS: u32 = 30;

/// The last reported value of something that may flap.
#[derive(Debug, Default)]
struct Debounced<T> {
    reported: T,
    /// The number of rounds in a row in which the value has differed from `reported`.
    differing: u32,
    /// The number of rounds until the next report is allowed.
    pause: u32,
}

impl<T: PartialEq + Clone> Debounced<T> {
    /// Notes the value of one round. If it is to be reported, returns the value that was reported before.
    fn update(&mut self, value: &T, hold: u32) -> Option<T> {
        self.pause = self.pause.saturating_sub(1);
        self.differing = if *value == self.reported { 0 } else { self.differing + 1 };
        (self.differing >= hold && self.pause == 0).then(|| {
            (self.differing, self.pause) = (0, PAUSE_ROUNDS);
            std::mem::replace(&mut self.reported, value.clone())
        })
    }
}

/// What a node has seen of its cluster, and what it has reported.
#[derive(Debug, Default)]
pub(super) struct ChangeTracker {
    rounds: u32,
    /// Each shard as it was when it last had a leader.
    last_led: SortedMap<u32, ShardSnapshot>,
    /// The replicas, by shard and node, that have dropped out of the ISR and not returned.
    dropped: SortedSet<(u32, u64)>,
    isr_shrinks: u64,
    isr_expands: u64,
    leader_elections: u64,
    has_stopped: bool,
    /// The members' names by ID. `None` until the node has caught up, because it replays old changes before that.
    members: Option<SortedMap<u64, String>>,
    is_down: SortedMap<u64, Debounced<bool>>,
    leaderless: Debounced<Vec<u32>>,
    out_of_sync: Debounced<Vec<u32>>,
    leaders: Debounced<SortedMap<u32, u64>>,
    warnings: Debounced<Vec<String>>,
}

impl ChangeTracker {
    pub(super) fn fill_counters(&self, cluster: &mut ClusterSnapshot) {
        (cluster.isr_shrinks, cluster.isr_expands) = (self.isr_shrinks, self.isr_expands);
        cluster.leader_elections = self.leader_elections;
    }

    /// Notes the view of one round, and returns the alerts to raise. `failure` is the reason why the node has stopped.
    pub(super) fn observe(&mut self, cluster: &ClusterSnapshot, failure: Option<String>) -> Vec<Alert> {
        if let Some(reason) = failure {
            let is_new = !std::mem::replace(&mut self.has_stopped, true);
            return Vec::from_iter(is_new.then_some(Alert::NodeStopped { reason }));
        }
        self.rounds = self.rounds.saturating_add(1);
        self.count(cluster);
        let mut alerts = self.compare_members(cluster);
        if let Some(before) = self.warnings.update(&cluster.warnings, HOLD_ROUNDS) {
            let new = cluster.warnings.iter().filter(|warning| !before.contains(warning));
            alerts.extend(new.map(|problem| Alert::ClusterProblem { problem: problem.clone() }));
        }
        if self.members.is_some() || self.rounds >= START_ROUNDS {
            alerts.extend(self.compare_liveness(cluster));
            alerts.extend(self.compare_quorums(cluster));
            alerts.extend(self.compare_leaders(cluster));
            alerts.extend(self.compare_replicas(cluster));
        }
        alerts
    }

    fn count(&mut self, cluster: &ClusterSnapshot) {
        for (number, now) in (0..).zip(&cluster.shards).filter(|(_, shard)| shard.leader.is_some()) {
            let Some(before) = self.last_led.insert(number, now.clone()) else { continue };
            self.leader_elections += u64::from((before.leader, before.term) != (now.leader, now.term));
            // As in Kafka, only the leader counts, once per partition.
            let weight = if cluster.leads(now) { now.partitions } else { 0 };
            self.dropped.retain(|(shard, id)| *shard != number || now.voters.contains(id));
            for id in &now.voters {
                if now.in_sync.contains(id) {
                    self.isr_expands += if self.dropped.remove(&(number, *id)) { weight } else { 0 };
                } else if before.in_sync.contains(id) {
                    self.dropped.insert((number, *id));
                    self.isr_shrinks += weight;
                }
            }
        }
    }

    fn compare_members(&mut self, cluster: &ClusterSnapshot) -> Vec<Alert> {
        let has_caught_up = cluster.stale.is_none() && cluster.shards.first().is_some_and(|it| !it.in_sync.is_empty());
        if self.members.is_none() && !has_caught_up {
            return Vec::new();
        }
        let now: SortedMap<u64, String> = cluster.members.iter().map(|it| (it.id, it.name.clone())).collect();
        let Some(before) = self.members.replace(now.clone()) else { return Vec::new() };
        let only_in = |one: &SortedMap<u64, String>, other: &SortedMap<u64, String>| {
            Vec::from_iter(one.clone().into_iter().filter(|(id, _)| !other.contains_key(id)))
        };
        let joined = only_in(&now, &before).into_iter().map(|(node, name)| Alert::NodeJoined { node, name });
        joined.chain(only_in(&before, &now).into_iter().map(|(node, name)| Alert::NodeLeft { node, name })).collect()
    }

    fn compare_liveness(&mut self, cluster: &ClusterSnapshot) -> Vec<Alert> {
        self.is_down.retain(|id, _| cluster.members.iter().any(|member| member.id == *id));
        let changes = cluster.members.iter().filter_map(|member| {
            // A member counts as down only after several checks, so there is no need to wait again.
            self.is_down.entry(member.id).or_default().update(&!member.is_up, 1)?;
            let (node, name) = (member.id, member.name.clone());
            Some(if member.is_up { Alert::NodeUp { node, name } } else { Alert::NodeDown { node, name } })
        });
        changes.collect()
    }

    fn compare_quorums(&mut self, cluster: &ClusterSnapshot) -> Option<Alert> {
        let shards = cluster.shards_where(|shard| shard.leader.is_none());
        self.leaderless.update(&shards, HOLD_ROUNDS)?;
        Some(if shards.is_empty() { Alert::QuorumRestored } else { Alert::QuorumLost { shards } })
    }

    fn compare_leaders(&mut self, cluster: &ClusterSnapshot) -> Option<Alert> {
        let now: SortedMap<u32, u64> =
            self.last_led.iter().filter_map(|(number, shard)| Some((*number, shard.leader?))).collect();
        // The first leader that this node sees is no change.
        now.iter().for_each(|(shard, leader)| _ = self.leaders.reported.entry(*shard).or_insert(*leader));
        let before = self.leaders.update(&now, HOLD_ROUNDS)?;
        let changed = now.into_iter().filter(|(shard, leader)| before.get(shard) != Some(leader));
        Some(Alert::LeadersChanged { leaders: changed.map(|(shard, id)| (shard, cluster.name_of(id))).collect() })
    }

    fn compare_replicas(&mut self, cluster: &ClusterSnapshot) -> Option<Alert> {
        // Without a leader nothing is known about the replicas, and the lost quorum is the news.
        if cluster.shards.iter().any(|shard| shard.leader.is_none()) {
            return None;
        }
        let shards = cluster.shards_where(ShardSnapshot::is_under_replicated);
        self.out_of_sync.update(&shards, HOLD_ROUNDS)?;
        Some(if shards.is_empty() { Alert::ReplicasInSync } else { Alert::ReplicasOutOfSync { shards } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::cluster::MemberSnapshot;

    /// Returns the view of node 1, which leads one shard of four partitions with the voters 1 and 2.
    fn view(is_second_up: bool) -> ClusterSnapshot {
        let member = |id, is_up| MemberSnapshot {
            version: None,
            id,
            name: format!("n{id}"),
            zone: None,
            is_up,
            is_leaving: false,
            is_stalled: false,
        };
        let (voters, in_sync) = (vec![1, 2], if is_second_up { vec![1, 2] } else { vec![1] });
        let shards = vec![ShardSnapshot { leader: Some(1), voters, in_sync, partitions: 4, ..Default::default() }];
        let members = vec![member(1, true), member(2, is_second_up)];
        ClusterSnapshot { node: Some(1), members, shards, ..Default::default() }
    }

    #[test]
    fn flapping_node_is_counted_each_time_but_raises_few_alerts() {
        let mut tracker = ChangeTracker::default();
        let views = (0..=200).map(|round| view(round % 2 == 0)).chain((0..PAUSE_ROUNDS).map(|_| view(true)));
        let alerts: Vec<Alert> = views.flat_map(|view| tracker.observe(&view, None)).collect();
        assert_eq!((tracker.isr_shrinks, tracker.isr_expands), (400, 400));
        assert!((2..=11).contains(&alerts.len()), "{alerts:?}");
        assert_eq!(alerts.last(), Some(&Alert::NodeUp { node: 2, name: "n2".into() }));
    }
}
