//! Tracks the in-sync replicas (ISR): once per second, each node asks all members for their applied indexes.
//! The same check finds the members that are down, and collects their clocks, disk space and warnings.
//!
//! The ISR is reported to operators and tools, tombstone removal waits for it, and `min.insync.replicas` is compared
//! with it before a send. Commits and elections do not depend on it. As in Kafka, a replica is in sync by time and not by
//! record count: it must have applied everything that any replica had applied at the previous check.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::cluster::compat::FEATURE_LEVEL;
use crate::cluster::health::warnings;
use crate::cluster::majority_clock::corrected_time;
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::node::liveness::Check;
use crate::cluster::protocol::compat::{CheckResponse, decode_applied};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Applied, NodeReport, Request, ShardInfo};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::rpc::Lane;
use crate::common::sorted::SortedMap;
use crate::common::types::Timestamp;

/// The interval between ISR checks, and the timeout for each member's response.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which a node looks for new members between two checks.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(100);

/// The responses to one check.
type Responses = SortedMap<NodeId, CheckResponse>;

/// Runs ISR checks for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let mut monitor = IsrMonitor { node: &node, marks: Vec::new(), last_marks: Vec::new(), levels: SortedMap::new() };
    let (extra, count) = (&node.proposals().extra_checks, || node.shard(0).state.count_staying(None));
    loop {
        let members = count();
        extra.run(monitor.check()).await;
        let due = Instant::now() + INTERVAL;
        // Much waits for the first report of a new member.
        while Instant::now() < due && count() <= members {
            if timeout(MEMBERS_INTERVAL, extra.until_requested()).await.is_ok() {
                extra.run(monitor.confirm()).await;
            }
        }
    }
}

struct IsrMonitor<'a> {
    node: &'a Arc<Node>,
    /// The threshold of each shard for the next regular check, and the one that the last regular check has used.
    marks: Vec<IsrThreshold>,
    last_marks: Vec<IsrThreshold>,
    /// The feature level of each member. One that does not respond keeps its last known level.
    levels: SortedMap<NodeId, u32>,
}

fn applied_in(responses: &Responses, shard: ShardId) -> SortedMap<NodeId, u64> {
    responses.iter().filter_map(|(id, response)| Some((*id, *response.applied.get(&shard)?))).collect()
}

impl IsrMonitor<'_> {
    /// Makes a regular check.
    async fn check(&mut self) {
        let Self { node, marks, last_marks, levels } = self;
        blocking(|| DiskSpace(node).measure_shards());
        let responses = ask_all(node).await;
        marks.resize(node.rafts().len(), IsrThreshold::default());
        last_marks.clone_from(marks);
        let members = node.members();
        levels.extend(responses.iter().map(|(id, response)| (*id, response.level)));
        levels.retain(|id, _| members.contains_key(id));
        let have_all_reported = levels.len() == members.len();
        node.proposals().levels.set_lowest(levels.values().copied().min(), have_all_reported);
        for (shard, mark) in node.shard_ids().zip(marks) {
            set_in_sync(node, shard, mark.check_in_sync(&applied_in(&responses, shard), node.leader_of(shard)));
        }
        let in_sync = node.in_sync(0);
        let followers = members.iter().filter(|(id, _)| in_sync.contains(id) && !node.is(**id));
        node.proposals().set_followers(followers.map(|(_, member)| member.address.clone()).collect());

        let check = |id: &NodeId| {
            let applied = responses.get(id).map(|response| response.applied.get(&0).copied());
            let is_up = applied.is_some() || has_raft_contact(node, *id);
            (*id, Check { is_up, applied: applied.flatten(), is_in_sync: in_sync.contains(id) })
        };
        let (checks, now) = (members.keys().map(check).collect(), node.registry().context().clock.now());
        let mut liveness = node.liveness();
        liveness.record(&checks, now);
        for id in members.keys() {
            liveness.record_response(*id, responses.get(id).map(|it| it.report.incarnation));
        }
        liveness.reports.extend(responses.iter().map(|(id, it)| (*id, it.storage.clone())));
        liveness.reports.retain(|id, _| members.contains_key(id));
        liveness.node_reports.retain(|id, _| members.contains_key(id));
    }

    /// Makes an extra check. It takes back what the last regular one has found if a member has stopped or restarted since.
    /// It may follow that one closely, so it neither asks for more progress nor counts towards fencing.
    async fn confirm(&self) {
        let (node, responses) = (self.node, ask_all(self.node).await);
        for (shard, IsrThreshold(mark)) in node.shard_ids().zip(&self.last_marks) {
            let (applied, mut in_sync) = (applied_in(&responses, shard), node.in_sync(shard));
            in_sync.retain(|id| applied.get(id).is_some_and(|applied| Some(*applied) >= *mark));
            set_in_sync(node, shard, in_sync);
        }
    }
}

fn set_in_sync(node: &Node, shard: ShardId, in_sync: Vec<NodeId>) {
    let (ShardInfo { voters, learners, leader, .. }, queue) = (node.shard_info(shard), node.proposals().queue(shard));
    queue.set_all_in_sync(!in_sync.is_empty() && voters.iter().chain(&learners).all(|id| in_sync.contains(id)));
    queue.set_in_sync_count(
        voters.iter().filter(|id| in_sync.contains(id) || leader == Some(**id)).count(),
        voters.len(),
    );
    *node.shard(shard).in_sync.lock() = in_sync;
}

/// Returns whether `member` has recently acted as this node's leader or follower in any shard. Under load, that shows
/// that a member is up although it has missed the timeout of a check.
fn has_raft_contact(node: &Node, member: NodeId) -> bool {
    node.shard_ids().any(|shard| {
        let answered_at = node.shard(shard).contacts.lock().get(&member).map(|contact| contact.answered_at);
        answered_at.is_some_and(|at| at.elapsed() < ATTEMPT_TIMEOUT)
            || (node.leader_of(shard) == Some(member) && node.has_quorum(shard))
    })
}

/// Asks every member for its progress and its reports, and records the members' clocks and who has not responded.
async fn ask_all(node: &Arc<Node>) -> Responses {
    let (mut asking, members) = (JoinSet::new(), node.members());
    for (id, member) in members.clone() {
        let node = Arc::clone(node);
        asking.spawn(async move {
            if node.is(id) {
                let (storage, report) = (DiskSpace(&node).report(), node.report());
                return Some((id, CheckResponse { applied: node.applied(id), level: FEATURE_LEVEL, storage, report }));
            }
            let request = Request::Applied { node: id, name: member.name.clone(), from: node.config().address.clone() };
            let response = node.router().call(&member.address, Lane::Control, &request, INTERVAL).await.ok()?;
            let response = decode_applied(&member.name, &response)?;
            node.peer_table.set_outdated(id, response.as_ref().err().cloned());
            // Another node may have the address by now.
            Some((id, response.ok().filter(|response| response.report.node == id)?))
        });
    }
    let responses = Responses::from_iter(asking.join_all().await.into_iter().flatten());
    let clock = &node.registry().context().clock;
    let own = clock.own_time();
    let times = responses.values().map(|it| Timestamp(it.report.now));
    let (is_first, before) = (!node.proposals().clock.is_compared(), clock.now());
    if let Some(agreed) = node.proposals().clock.record(own, times.collect(), members.len()) {
        clock.correct(corrected_time(own, agreed, node.shard(0).state.places().clock().now()));
        if is_first {
            node.proposals().clock.record_first_correction(before, clock.now());
        }
    }
    let mut liveness = node.liveness();
    liveness.node_reports.extend(responses.iter().map(|(id, it)| (*id, it.report.clone())));
    liveness.silent = members.into_keys().filter(|id| !responses.contains_key(id)).collect();
    responses
}

impl Node {
    /// Returns what this node tells the others about itself in each check.
    pub(crate) fn report(&self) -> NodeReport {
        let (node, incarnation) = self.identity().map_or((0, 0), |identity| (identity.node, identity.incarnation));
        NodeReport {
            node,
            incarnation,
            now: self.registry().context().clock.own_time().0,
            free_bytes: DiskSpace(self).usable(),
            shard_bytes: DiskSpace(self).shard_bytes(),
            warnings: warnings::own(self),
        }
    }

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
