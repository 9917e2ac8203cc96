//! Tracks the in-sync replicas (ISR): once per second, each node asks all members for their applied indexes.
//! The same check finds the members that are down.
//!
//! The ISR is reported to operators and tools, tombstone removal waits for it, and `min.insync.replicas` is compared
//! with it before a send. Commits and elections do not depend on it. As in Kafka, a replica is in sync by time and not by
//! record count: it must have applied everything that any replica had applied at the previous check.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::compat::{FEATURE_LEVEL, SPLIT_LEVEL, release_of};
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::node::liveness::Check;
use crate::cluster::protocol::compat::decode_applied;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Applied, Request, ShardInfo, StorageReport};
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::rpc::Lane;
use crate::common::sorted::SortedMap;

/// The interval between ISR checks, and the timeout for each member's response.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// Runs ISR checks for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let mut marks = Vec::new();
    // A member that does not respond keeps its last known feature level.
    let mut levels = SortedMap::new();
    loop {
        let (answers, reports) = ask_all(&node).await;
        marks.resize(node.rafts().len(), IsrThreshold::default());
        let members = node.members();
        levels.extend(answers.iter().map(|(id, _, level)| (*id, *level)));
        levels.retain(|id, _| members.contains_key(id));
        node.proposals().levels.set_lowest_level(levels.values().copied().min().unwrap_or(FEATURE_LEVEL));
        if levels.len() == members.len().max(1) {
            node.proposals().levels.set_feature_levels_known();
        }
        for (shard, mark) in node.shard_ids().zip(&mut marks) {
            let applied = answers.iter().filter_map(|(id, applied, _)| Some((*id, *applied.get(&shard)?))).collect();
            let in_sync = mark.check_in_sync(&applied, node.leader_of(shard));
            let ShardInfo { voters, learners, .. } = node.shard_info(shard);
            let are_all_in_sync = !in_sync.is_empty() && voters.iter().chain(&learners).all(|id| in_sync.contains(id));
            node.proposals().queue(shard).set_all_in_sync(are_all_in_sync);
            let leader = node.leader_of(shard);
            let count = voters.iter().filter(|id| in_sync.contains(id) || leader == Some(**id)).count();
            node.proposals().queue(shard).set_in_sync_count(count, voters.len());
            *node.shard(shard).in_sync.lock() = in_sync;
        }
        let check = |id: &NodeId| {
            let applied = answers.iter().find(|(from, ..)| from == id).map(|(_, applied, _)| applied.get(&0).copied());
            let is_up = applied.is_some() || has_raft_contact(&node, *id);
            (*id, Check { is_up, applied: applied.flatten(), is_in_sync: node.in_sync(0).contains(id) })
        };
        let (checks, now) = (members.keys().map(check).collect(), node.registry().context().clock.now());
        {
            let mut liveness = node.liveness();
            liveness.record(&checks, now);
            liveness.reports.extend(reports);
            liveness.reports.retain(|id, _| levels.get(id) >= Some(&SPLIT_LEVEL));
            let version = |(id, level): (&NodeId, &u32)| {
                let reported = liveness.reports.get(id).map(|report| report.version.as_str());
                Some((*id, reported.or(release_of(*level))?.to_owned()))
            };
            liveness.versions = levels.iter().filter_map(version).collect();
            liveness.has_batch_epochs = levels.values().filter(|level| **level >= 1).count() == members.len().max(1);
        }
        sleep(INTERVAL).await;
    }
}

/// Returns whether `member` has recently acted as this node's leader or follower in any shard. Under load, that shows
/// that a member is up although it has missed the timeout of a check.
fn has_raft_contact(node: &Node, member: NodeId) -> bool {
    node.shard_ids().any(|shard| {
        let answered_at = node.shard(shard).answered_at.lock().get(&member).copied();
        answered_at.is_some_and(|at| at.elapsed() < ATTEMPT_TIMEOUT)
            || (node.leader_of(shard) == Some(member) && node.has_quorum(shard))
    })
}

/// Asks every cluster member for its applied Raft index in each shard, and for the feature level that identifies what
/// its release supports. Also returns their storage reports. Members that do not respond are omitted from the result.
async fn ask_all(node: &Arc<Node>) -> (Vec<(NodeId, Applied, u32)>, Vec<(NodeId, StorageReport)>) {
    let mut asking = JoinSet::new();
    for (id, member) in node.members() {
        let node = Arc::clone(node);
        asking.spawn(async move {
            let request = Request::Applied { node: id, name: member.name, from: node.config().address.clone() };
            if node.is(id) {
                return Some((id, node.applied(id), FEATURE_LEVEL, Some(DiskSpace(&node).report())));
            }
            let answer = node.router().call(&member.address, Lane::Control, &request, INTERVAL).await.ok()?;
            let (applied, level, report) = decode_applied(&answer)?;
            Some((id, applied, level, report))
        });
    }
    let mut all = Vec::from_iter(asking.join_all().await.into_iter().flatten());
    let reports = all.iter_mut().filter_map(|(id, .., report)| Some((*id, report.take()?))).collect();
    (all.into_iter().map(|(id, applied, level, _)| (id, applied, level)).collect(), reports)
}

impl Node {
    /// Returns the applied index of each shard that this node can serve. The result is empty if `id` is not this node's
    /// ID, or if this node has failed.
    pub(crate) fn applied(&self, id: NodeId) -> Applied {
        let takes_part = self.is(id) && self.failure().is_none() && self.replica_failure().is_none();
        let served = self.shard_ids().filter(|shard| takes_part && self.can_serve(*shard));
        served.map(|shard| (shard, self.shard(shard).state.applied().index())).collect()
    }

    /// Returns the shard's in-sync replicas as of the last ISR check.
    pub(crate) fn in_sync(&self, shard: ShardId) -> Vec<NodeId> {
        self.shard(shard).in_sync.lock().clone()
    }
}

/// The applied index that a replica must have reached to count as in sync: the highest index that any replica reported
/// at an earlier ISR check. Only checks that the leader answered raise it, because all the other replicas may be
/// lagging.
#[derive(Clone, Default)]
struct IsrThreshold(Option<u64>);

impl IsrThreshold {
    /// Returns the in-sync replicas: those whose applied Raft index in `applied` has reached this threshold. If the
    /// leader responded, also raises the threshold to the highest index in `applied`, for the next check.
    fn check_in_sync(&mut self, applied: &SortedMap<NodeId, u64>, leader: Option<NodeId>) -> Vec<NodeId> {
        let is_led = leader.is_some_and(|leader| applied.contains_key(&leader));
        let furthest = applied.values().copied().max().filter(|_| is_led);
        let Some(mark) = self.0.or(furthest) else { return Vec::new() };
        self.0 = self.0.max(furthest);
        applied.iter().filter(|(_, applied)| **applied >= mark).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_in_sync_if_it_reached_previous_maximum() {
        let mut mark = IsrThreshold::default();
        let mut judge = |applied: &[(NodeId, u64)]| mark.check_in_sync(&applied.iter().copied().collect(), Some(1));
        assert!(judge(&[(3, 5)]).is_empty(), "no replica is in sync before the leader has responded");
        assert_eq!(judge(&[(1, 100), (2, 100), (3, 5)]), [1, 2]);
        assert_eq!(judge(&[(1, 900), (2, 100), (3, 99)]), [1, 2]);
        assert_eq!(judge(&[(2, 899), (3, 900)]), [3]);
    }
}
