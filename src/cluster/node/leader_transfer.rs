//! Leadership transfer: a shard's leader hands over to the preferred leader, or to any voter when this node stops.
//!
//! openraft has no leadership transfer. Its leader stays until it times out, and followers refuse to vote while its
//! lease lasts, so a planned change would take as long as a crash. This protocol takes a few round trips.
//!
//! - TRANSFER-1: the leader stops accepting proposals and waits until the target has its whole log.
//! - TRANSFER-2: the target makes a majority of the voters release the leader's lease, and campaigns immediately.
//!
//! A failure at any step only costs a normal election, whose winner has every committed entry.

use std::sync::Arc;
use std::time::Duration;

use openraft::storage::Snapshot;
use openraft::{ServerState, SnapshotMeta};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Fault, Replica, Request};
use crate::cluster::raft::{NO_NODE, NodeId, ShardId, Vote};
use crate::cluster::rpc::Lane;

/// The largest lag, in Raft log entries, at which a replica may become a voter or the leader.
const LAG_MAX: u64 = 100;
/// The timeout of a leadership transfer. New writes to the shard are blocked for at most this long.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the target of a leadership transfer waits for the voters to release the old leader's lease. After this time
/// the target starts its election anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

impl Node {
    /// Transfers the Raft leadership of `shard` from this node to the node `successor`. Returns whether `successor`
    /// became the leader.
    pub(crate) async fn transfer_leadership(&self, shard: ShardId, successor: NodeId) -> bool {
        let handing = async {
            // Check the target before blocking proposals: it may lag, be down, or have a full disk.
            let has =
                self.rafts()[shard as usize].metrics().borrow().replication.as_ref()?.get(&successor).copied()??;
            let last = self.open_shards().wal.extent(shard).last.map_or(0, |last| last.index);
            (has.index + LAG_MAX >= last).then_some(())?;
            self.probe(successor).await.filter(|greeting| greeting.can_lead)?;
            self.is_ready(shard, successor).await.then_some(())?;
            let address = self.address_of(shard, successor)?;
            let _held = self.shard(shard).gate.write().await; // TRANSFER-1
            // After this call, every proposal that passed the gate is in the log. Do not wait for them to be applied: a
            // full disk may be the reason for the transfer.
            self.rafts()[shard as usize].with_raft_state(|_| ()).await.ok()?;
            let last = self.open_shards().wal.extent(shard).last.map(|last| last.index);
            let is_there = self.until(shard, |metrics| {
                let replicated = metrics.replication.as_ref().and_then(|all| *all.get(&successor)?);
                match metrics.state == ServerState::Leader {
                    false => Some(false),
                    true => (replicated.map(|replicated| replicated.index) >= last).then_some(true),
                }
            });
            is_there.await.then_some(())?;
            let lead = Request::TransferLeadership { shard, last };
            self.ask::<Result<(), Fault>>(&address, Lane::Control, &lead, TRANSFER_TIMEOUT).await?.ok()?;
            self.until(shard, |metrics| (metrics.current_leader == Some(successor)).then_some(())).await;
            Some(())
        };
        timeout(TRANSFER_TIMEOUT, handing).await.is_ok_and(|done| done.is_some())
    }

    /// Returns whether `node` has all records of `shard` and has applied nearly as much of its log as this node.
    pub(crate) async fn is_ready(&self, shard: ShardId, node: NodeId) -> bool {
        let applied = self.shard(shard).state.applied().index();
        let shard_info = self.fetch_shard_info(shard, node).await;
        shard_info.is_some_and(|shard_info| shard_info.is_complete && shard_info.applied_index() + LAG_MAX >= applied)
    }

    /// Starts a Raft election in `shard` because its leader is handing over to this node. First waits until the local
    /// Raft log reaches `last`, the index of the leader's last entry.
    ///
    /// # Errors
    /// [`Fault::NotReady`] if the log does not reach `last` in time, or the replica is not running.
    pub(crate) async fn take_over(self: &Arc<Self>, shard: ShardId, last: Option<u64>) -> Result<(), Fault> {
        let raft = self.rafts().get(shard as usize).ok_or(Fault::NotReady)?;
        let is_here = self.until(shard, |metrics| (metrics.last_log_index >= last).then(|| metrics.clone()));
        let metrics = timeout(RELEASE_TIMEOUT, is_here).await.map_err(|_| Fault::NotReady)?;
        // The vote must not name this node. If that has won an election meanwhile, it would hear of the vote from its followers,
        // and openraft would neither step down nor campaign.
        let vote = Vote::new(metrics.current_term + 1, NO_NODE);
        let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
        // TRANSFER-2. Once one voter has released the lease, the transfer cannot be cancelled.
        let mut letting_go = JoinSet::new();
        for node in voters.iter().copied().filter(|node| *node != metrics.id) {
            let (this, request) = (Arc::clone(self), Request::ReleaseLeader(Replica { shard, node }, vote));
            letting_go.spawn(async move {
                let address = this.address_of(shard, node)?;
                this.ask::<()>(&address, Lane::Control, &request, RELEASE_TIMEOUT).await
            });
        }
        let mut free = 1;
        while free <= voters.len() / 2
            && let Some(done) = letting_go.join_next().await
        {
            free += usize::from(done.is_ok_and(|done| done.is_some()));
        }
        raft.trigger().elect().await.map_err(|_| Fault::NotReady)
    }

    /// Makes a local replica release its leader's lease, so that it can vote at once, and ignore leaders older than
    /// `vote`.
    ///
    /// openraft has no API for this, so the method installs an empty snapshot: openraft accepts the sender's vote and
    /// then skips the snapshot, which contains nothing new.
    pub(crate) async fn release_leader(&self, replica: Replica, vote: Vote) {
        if let Some(raft) = self.replica(replica) {
            let nothing = Snapshot { meta: SnapshotMeta::default(), snapshot: Box::default() };
            // The error can be ignored, because a stopped replica does not vote.
            let _ = raft.install_full_snapshot(vote, nothing).await;
        }
    }
}
