//! A node's view of each shard's leader and replicas, taken from the local replica or else from other nodes.

use openraft::{BasicNode, RaftMetrics, ServerState};
use tokio::time::Instant;

use crate::cluster::confirmation::{LEASE_AGE_MAX, LeaseInstant};
use crate::cluster::node::{Node, STATUS_TIMEOUT};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Replica, Request, ShardInfo};
use crate::cluster::raft::{NO_NODE, NodeId, ShardId};
use crate::cluster::router::Topology;
use crate::cluster::rpc::Lane;
use crate::common::shard_layout::ShardKey;

/// Returns the leader that a replica knows. The first vote of a shard that was split from another names no node.
fn leader_in(metrics: &RaftMetrics<NodeId, BasicNode>) -> Option<NodeId> {
    metrics.current_leader.filter(|leader| *leader != NO_NODE)
}

impl Node {
    /// Returns the last known leader of a shard.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<NodeId> {
        let raft = self.rafts().get(shard as usize)?;
        let heard = self.shard(shard).remote_info.lock().as_ref().map(|heard| heard.leader);
        heard.unwrap_or_else(|| leader_in(&raft.metrics().borrow()))
    }

    /// Returns a shard's leader, membership and progress. Uses another node's report if one is cached, and otherwise
    /// the local Raft replica.
    pub(crate) fn shard_info(&self, shard: ShardId) -> ShardInfo {
        let heard = self.shard(shard).remote_info.lock().clone();
        heard.unwrap_or_else(|| self.local_shard_info(shard))
    }

    /// Returns the leader, membership and progress of every shard. The iterator is empty until this node has started
    /// its Raft replicas.
    pub(crate) fn shard_infos(&self) -> impl Iterator<Item = ShardInfo> {
        self.shard_ids().map(|shard| self.shard_info(shard))
    }

    /// Returns the leader, membership and progress of `shard` according to the local Raft replica. They are stale once
    /// this node has been removed from the shard.
    pub(crate) fn local_shard_info(&self, shard: ShardId) -> ShardInfo {
        let (is_complete, metrics) = (self.is_complete(shard), self.rafts()[shard as usize].metrics());
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        ShardInfo {
            node: metrics.id,
            leader: leader_in(&metrics),
            term: metrics.current_term,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            is_settled: membership.get_joint_config().len() == 1
                && *metrics.membership_config.log_id() <= metrics.last_applied,
            applied: metrics.last_applied,
            is_complete,
            offsets: Vec::new(),
        }
    }

    /// Returns whether this node serves a shard's records locally and has the records of every entry that it has
    /// applied.
    pub(crate) fn is_complete(&self, shard: ShardId) -> bool {
        !self.proposals().queue(shard).is_remote()
            && self.shard(shard).state.is_complete()
            && !self.open_shards().wal.has_lost_records(shard)
    }

    /// Returns whether this node can serve reads and writes of every partition of a shard. Only then does it count as in sync.
    pub(crate) fn can_serve(&self, shard: ShardId) -> bool {
        self.is_complete(shard) && !self.is_short_of_space() && !self.has_unrepaired_segment(shard)
    }

    /// Returns whether a partition of `shard` has a corrupt segment on this node whose repair from other replicas is
    /// overdue.
    pub(crate) fn has_unrepaired_segment(&self, shard: ShardId) -> bool {
        let context = self.registry().context();
        context.workers.repair_queue.overdue().into_iter().any(|place| {
            context
                .meta
                .name_of(place.0)
                .is_some_and(|name| self.proposals().layout().shard_of(ShardKey::of(name.as_str(), place)) == shard)
        })
    }

    /// Caches another node's report of the leader and membership of `shard`, to be used instead of the local Raft
    /// replica's possibly stale view. `None` clears the cached report.
    pub(crate) fn set_remote_info(&self, shard: ShardId, shard_info: Option<ShardInfo>) {
        *self.shard(shard).remote_info.lock() = shard_info;
        self.shard_changes().notify_all();
    }

    /// Copies the current member addresses and shard leaders to this node's router, which uses them to read partitions
    /// stored on other nodes.
    pub(crate) fn update_router(&self) {
        let members = self.members().into_iter().map(|(id, member)| (id, member.address)).collect();
        let leaders = self.shard_ids().map(|shard| self.leader_of(shard)).collect();
        self.router().set_topology(Topology {
            cluster: self.identity().map_or(0, |identity| identity.cluster),
            members,
            leaders,
            layout: Some(self.proposals().layout()),
        });
    }

    /// Asks the member `node` for its view of the leader, membership and progress of `shard`. Returns `None` if that
    /// member does not respond.
    pub(crate) async fn fetch_shard_info(&self, shard: ShardId, node: NodeId) -> Option<ShardInfo> {
        let request = Request::DescribeShard(Replica { shard, node });
        self.ask(&self.address_of(shard, node)?, Lane::Control, &request, STATUS_TIMEOUT).await?
    }

    /// Records that the local replica has just received a message from a leader with a quorum.
    pub(crate) fn record_leader_contact(&self, shard: ShardId) {
        *self.shard(shard).led_at.lock() = Some(Instant::now());
        self.proposals().queue(shard).confirmation.record(LeaseInstant::now());
    }

    /// Returns whether this node is in contact with the shard's quorum. A follower must have heard from the leader
    /// recently, and a leader must have heard from a majority of the voters. openraft's state is not enough to decide
    /// this, because a learner remembers its last leader forever.
    pub(crate) fn has_quorum(&self, shard: ShardId) -> bool {
        let silence = if self.leads(shard) {
            self.last_majority(shard).map(LeaseInstant::elapsed)
        } else {
            let leader = self.rafts().get(shard as usize).and_then(|raft| raft.metrics().borrow().current_leader);
            leader.and_then(|_| *self.shard(shard).led_at.lock()).map(|at| at.elapsed())
        };
        silence.is_some_and(|silence| silence < ATTEMPT_TIMEOUT)
    }

    /// Returns whether this node leads `shard`, and no other can have been elected (CONFIRM-1).
    pub(crate) fn has_leader_lease(&self, shard: ShardId) -> bool {
        self.last_majority(shard).is_some_and(|at| at.elapsed() < LEASE_AGE_MAX)
    }

    /// Returns the term in which this node leads `shard`, once it has applied an entry of that term. It has then applied all
    /// earlier committed entries too.
    pub(crate) fn established_term(&self, shard: ShardId) -> Option<u64> {
        let metrics = self.rafts().get(shard as usize)?.metrics();
        let metrics = metrics.borrow();
        let has_begun = metrics.last_applied.is_some_and(|applied| applied.leader_id == metrics.vote.leader_id);
        (metrics.state == ServerState::Leader && has_begun).then_some(metrics.current_term)
    }

    /// Renews the lease in `shard` if this node leads it.
    pub(crate) fn renew_leader_lease(&self, shard: ShardId) {
        if let Some(at) = self.last_majority(shard) {
            self.proposals().queue(shard).confirmation.record(at);
        }
    }

    /// Returns the sending of the newest requests that a majority has answered, if this node leads `shard`. The time of a response
    /// proves nothing, because it may have waited in a socket during a pause.
    fn last_majority(&self, shard: ShardId) -> Option<LeaseInstant> {
        let now = LeaseInstant::now();
        let metrics = self.rafts().get(shard as usize)?.metrics();
        let metrics = Some(metrics.borrow()).filter(|metrics| metrics.state == ServerState::Leader)?;
        // Do not use openraft's own quorum timer, which misses heartbeats while entries are in flight.
        let contacts = self.shard(shard).contacts.lock();
        let heard_at =
            |id: &NodeId| if *id == metrics.id { Some(now) } else { contacts.get(id).map(|contact| contact.asked_at) };
        let quorums = metrics.membership_config.membership().get_joint_config().iter().map(|voters| {
            let times = || voters.iter().filter_map(heard_at);
            times().filter(|at| times().filter(|other| other >= at).count() > voters.len() / 2).max()
        });
        quorums.min().flatten()
    }

    /// Returns whether this node believes that it is the leader of `shard`.
    pub(crate) fn leads(&self, shard: ShardId) -> bool {
        self.rafts().get(shard as usize).is_some_and(|raft| raft.metrics().borrow().state == ServerState::Leader)
    }
}
