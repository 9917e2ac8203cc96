//! How the leader of a shard hands over to another replica, of its own accord: to the one that is to lead, or because this
//! node goes.
//!
//! The engine knows no such thing. There a leader leads until it falls silent, and who has heard of it lately gives nobody
//! else a vote: an orderly change would cost what a crash costs. Here it costs some round trips.
//!
//! - H-1: the leader takes no more proposals, and waits until the other has everything that it has.
//! - H-2: the other has most replicas let go of the leader, and stands for election at once.
//!
//! Whatever fails on the way costs an election as after a crash, and nothing else: who wins one has all that was decided.
//!
//! - H-3: who stands for election with less than another has cannot win. In the engine both then wait for their next turn,
//!   and longer than before. Here the other stands at once, unless it has a leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::error::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use openraft::{ServerState, SnapshotMeta};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::node::{LEASE, Node};
use crate::cluster::protocol::node::{Fault, Replica, Request};
use crate::cluster::raft::{NodeId, Raft, ShardId, Vote};
use crate::cluster::rpc::Lane;

/// A replica that is no further behind may vote, and lead.
const CLOSE_BY: u64 = 100;
/// How long proposals are held up at most.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long the others have to let go of the leader, before the election begins without them.
const LETTING_GO: Duration = Duration::from_millis(250);

impl Node {
    /// Has another replica lead a shard that this node leads. Whether it does now.
    pub(crate) async fn hand_over(&self, shard: ShardId, heir: NodeId) -> bool {
        let handing = async {
            // Before anybody is held up: it may be far behind, gone, or have no space.
            let has = self.rafts()[shard as usize].metrics().borrow().replication.as_ref()?.get(&heir).copied()??;
            let last = self.taken_up().wal.extent(shard).last.map_or(0, |last| last.index);
            (has.index + CLOSE_BY >= last).then_some(())?;
            self.hail(heir).await.filter(|greeting| greeting.is_fit)?;
            self.is_ready(shard, heir).await.then_some(())?;
            let address = self.address_of(shard, heir)?;
            let _held = self.shard(shard).gate.write().await; // H-1
            // What was let through before stands in the log by then. It need not be done here: a full disk may be why this
            // node hands over, and then it is not.
            self.rafts()[shard as usize].with_raft_state(|_| ()).await.ok()?;
            let last = self.taken_up().wal.extent(shard).last.map(|last| last.index);
            let is_there = self.until(shard, |metrics| {
                let replicated = metrics.replication.as_ref().and_then(|all| *all.get(&heir)?);
                match metrics.state == ServerState::Leader {
                    false => Some(false),
                    true => (replicated.map(|replicated| replicated.index) >= last).then_some(true),
                }
            });
            is_there.await.then_some(())?;
            let lead = Request::Lead { shard, last };
            self.ask::<Result<(), Fault>>(&address, Lane::Control, &lead, PATIENCE).await?.ok()?;
            self.until(shard, |metrics| (metrics.current_leader == Some(heir)).then_some(())).await;
            Some(())
        };
        timeout(PATIENCE, handing).await.is_ok_and(|done| done.is_some())
    }

    /// Whether another node could serve a shard that this one leads: to have the log is not to have applied it.
    pub(crate) async fn is_ready(&self, shard: ShardId, node: NodeId) -> bool {
        let applied = self.shard(shard).ledger.applied().index();
        let outline = self.ask_outline(shard, node).await;
        outline.is_some_and(|outline| outline.is_complete && outline.applied_index() + CLOSE_BY >= applied)
    }

    /// Stands for election in a shard whose leader hands over, once everything up to `last` is here.
    ///
    /// # Errors
    /// [`Fault::NotReady`]: it is not.
    pub(crate) async fn take_over(self: &Arc<Self>, shard: ShardId, last: Option<u64>) -> Result<(), Fault> {
        let raft = self.rafts().get(shard as usize).ok_or(Fault::NotReady)?;
        let is_here = self.until(shard, |metrics| (metrics.last_log_index >= last).then(|| metrics.clone()));
        let metrics = timeout(LETTING_GO, is_here).await.map_err(|_| Fault::NotReady)?;
        let vote = Vote::new(metrics.current_term + 1, metrics.id);
        let voters: Vec<NodeId> = metrics.membership_config.membership().voter_ids().collect();
        // H-2. From the first that does there is no way back.
        let mut letting_go = JoinSet::new();
        for node in voters.iter().copied().filter(|node| *node != metrics.id) {
            let (this, request) = (Arc::clone(self), Request::LetGo(Replica { shard, node }, vote));
            letting_go.spawn(async move {
                let address = this.address_of(shard, node)?;
                this.ask::<()>(&address, Lane::Control, &request, LETTING_GO).await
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

    /// Votes for who stands for election, or against it (H-3).
    pub(crate) async fn vote(
        &self,
        raft: &Raft,
        replica: Replica,
        request: VoteRequest<NodeId>,
    ) -> Result<VoteResponse<NodeId>, RaftError<NodeId>> {
        let (vote, last) = (request.vote, request.last_log_id);
        let mut response = raft.vote(request).await?;
        if response.vote_granted || response.last_log_id <= last {
            return Ok(response);
        }
        let heard = raft.with_raft_state(|state| state.vote_last_modified()).await?;
        let leads = response.vote.leader_id.node_id == replica.node;
        let is_heard = || heard.is_some_and(|heard| heard.elapsed() <= LEASE);
        if response.vote.committed && (leads || is_heard()) {
            return Ok(response);
        }
        if vote > response.vote {
            self.let_go(replica, vote).await;
            raft.trigger().elect().await?;
        }
        // Else the engine would have it wait longer at its next turn, also if that is long after this one.
        response.last_log_id = last;
        Ok(response)
    }

    /// Has a replica here heed no leader before `vote`. The engine does that for whoever comes with a checkpoint, and passes
    /// over one that has nothing new.
    pub(crate) async fn let_go(&self, replica: Replica, vote: Vote) {
        if let Some(raft) = self.replica(replica) {
            let nothing = Snapshot { meta: SnapshotMeta::default(), snapshot: Box::default() };
            // A replica that has ended votes for nobody.
            let _ = raft.install_full_snapshot(vote, nothing).await;
        }
    }
}
