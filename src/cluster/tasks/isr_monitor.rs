//! Which replicas are in sync: each node asks all others once a second how far they are.
//!
//! It is for people and their tools, and tombstones wait for it; no ack and no election does. As in Kafka a replica is in sync
//! by time, not by a number of records: it has done all that anybody had done at the census before.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Applied, FEATURE_LEVEL, Outline, Request, decode};
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::rpc::Lane;

/// Between two of them, and for a member to answer.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);

/// Takes one after the other, as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let mut marks = vec![Mark::default(); node.rafts().len()];
    // A member that does not answer keeps the level that it had.
    let mut levels = BTreeMap::new();
    loop {
        let answers = ask_all(&node).await;
        let members = node.members();
        levels.extend(answers.iter().map(|(id, _, level)| (*id, *level)));
        levels.retain(|id, _| members.contains_key(id));
        node.proposals().set_has_older_member(levels.values().any(|level| *level < FEATURE_LEVEL));
        for (shard, mark) in node.shard_ids().zip(&mut marks) {
            let applied = answers.iter().filter_map(|(id, applied, _)| Some((*id, *applied.get(&shard)?))).collect();
            let in_sync = mark.judge(&applied, node.leader_of(shard));
            let Outline { voters, learners, .. } = node.outline(shard);
            let are_all_in_sync = !in_sync.is_empty() && voters.iter().chain(&learners).all(|id| in_sync.contains(id));
            node.proposals().line(shard).set_all_in_sync(are_all_in_sync);
            *node.shard(shard).in_sync.lock() = in_sync;
        }
        sleep(INTERVAL).await;
    }
}

/// Returns the progress and the feature level of each member that answers.
async fn ask_all(node: &Arc<Node>) -> Vec<(NodeId, Applied, u32)> {
    let mut asking = JoinSet::new();
    for (id, member) in node.members() {
        let node = Arc::clone(node);
        asking.spawn(async move {
            let request = Request::Applied { node: id, name: member.name, from: node.config().address.clone() };
            if node.is(id) {
                return Some((id, node.applied(id), FEATURE_LEVEL));
            }
            let answer = node.routes().call(&member.address, Lane::Control, &request, INTERVAL).await.ok()?;
            let (applied, level) = decode(&answer).or_else(|| Some((decode(&answer)?, 0)))?;
            Some((id, applied, level))
        });
    }
    asking.join_all().await.into_iter().flatten().collect()
}

impl Node {
    /// How far the shards are that this node serves, if it is the one that is meant.
    pub(crate) fn applied(&self, id: NodeId) -> Applied {
        let takes_part = self.is(id) && self.failure().is_none() && self.ended().is_none();
        let served = self.shard_ids().filter(|shard| takes_part && self.can_serve(*shard));
        served.map(|shard| (shard, self.shard(shard).ledger.applied().index())).collect()
    }

    /// Who was in sync at the last census.
    pub(crate) fn in_sync(&self, shard: ShardId) -> Vec<NodeId> {
        self.shard(shard).in_sync.lock().clone()
    }
}

/// How far a shard was when its leader last answered. Without that one, all who answer may be behind.
#[derive(Clone, Default)]
struct Mark(Option<u64>);

impl Mark {
    /// Says who has come so far, and moves on.
    fn judge(&mut self, applied: &BTreeMap<NodeId, u64>, leader: Option<NodeId>) -> Vec<NodeId> {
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
    fn a_replica_is_in_sync_that_is_as_far_as_any_was_the_time_before() {
        let mut mark = Mark::default();
        let mut judge = |applied: &[(NodeId, u64)]| mark.judge(&applied.iter().copied().collect(), Some(1));
        assert!(judge(&[(3, 5)]).is_empty(), "one that has just started does not know how far the others are");
        assert_eq!(judge(&[(1, 100), (2, 100), (3, 5)]), [1, 2]);
        assert_eq!(judge(&[(1, 900), (2, 100), (3, 99)]), [1, 2]);
        assert_eq!(judge(&[(2, 899), (3, 900)]), [3]);
    }
}
