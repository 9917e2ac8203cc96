//! Carries out the splits of one shard on this node. The [state machine](crate::cluster::raft::state_machine) has the rules.
//!
//! The leader commits the split, and finishes it once the child has committed an entry. Each replica of the parent starts
//! the child from the snapshot that the split has left. A node that is no replica of the parent never applies the split. If
//! it needs a descendant, it installs a later snapshot of the parent, without its records.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::node::election::campaign_after_split;
use crate::cluster::node::{LEASE, Node};
use crate::cluster::protocol::client::{ClientRequest, SnapshotPage};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, BULK_TIMEOUT, Fault, Replica, Request, decode};
use crate::cluster::raft::command::{Command, Item, RequestId};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::raft::state_machine::install_snapshot;
use crate::cluster::raft::{NO_NODE, NodeId, ShardId, Vote};
use crate::cluster::rpc::Lane;

/// The interval at which a shard that has to split checks whether this node can do something for it.
const ROUND: Duration = Duration::from_millis(50);
/// The same for a split that this node does not need.
const IDLE_ROUND: Duration = Duration::from_millis(500);

/// The task that starts one shard after it was split from its parent, and splits it in turn.
pub(crate) struct Splitter {
    pub(crate) node: Arc<Node>,
    pub(crate) id: NodeId,
    pub(crate) shard: ShardId,
}

/// Returns whether the local replica of `shard` has a split to apply or to finish. Its voters must not change meanwhile
/// (SPLIT-4).
pub(super) fn is_splitting(node: &Node, shard: ShardId) -> bool {
    let (state, layout) = (&node.shard(shard).state, node.proposals().layout());
    let planned = layout.with_shards(layout.shards.max(node.shard(0).state.placement().voters.len() as u32));
    !state.unfinished_children().is_empty() || planned.children_of(shard).any(|child| !state.has_released(child))
}

impl Splitter {
    /// Runs for as long as the node does. A step that fails is repeated in the next round.
    pub(crate) async fn run(self) {
        let Self { node, shard, .. } = &self;
        let state = &node.shard(*shard).state;
        if let Some(parent) = node.proposals().layout().parent_of(*shard) {
            node.shard(parent).state.until_released(*shard).await; // SPLIT-2
            while state.awaits_initial_state() && self.start(parent).await.is_none() {
                sleep(ROUND).await;
            }
        }
        loop {
            let layout = node.proposals().layout();
            let due = layout.children_of(*shard).find(|child| !state.has_released(*child));
            let is_needed = due.is_some() && self.needs_descendant(*shard);
            if node.leads(*shard) {
                if due.is_some() {
                    self.commit(Item::Split { shards: layout.shards }).await;
                }
                // The child's first entry of its own has the index 2.
                for child in
                    state.unfinished_children().into_iter().filter(|it| node.shard_info(*it).applied_index() > 1)
                {
                    self.commit(Item::FinishSplit { child }).await;
                }
            } else if let Some(child) = due.filter(|_| is_needed) {
                self.skip_past(child).await;
            }
            let pause = if is_needed || !state.unfinished_children().is_empty() { ROUND } else { IDLE_ROUND };
            let _ = timeout(pause, node.open_shards().count.until_more_than(layout.shards)).await;
        }
    }

    /// Installs the initial snapshot if the local replica of `parent` has left one. Returns `None` if that has failed.
    async fn start(&self, parent: ShardId) -> Option<()> {
        let Self { node, shard, .. } = self;
        let is_first = node.leads(parent);
        if !is_first {
            // The parent's leader is about to ask for a vote, and then sends the snapshot itself.
            let _ = timeout(LEASE, node.shard(*shard).state.applied().until(1)).await;
        }
        let initial = blocking(|| ShardSnapshot::read(node.registry().context(), *shard)).ok()?;
        if initial.applied.is_some() && node.shard(*shard).state.awaits_initial_state() {
            self.install(initial).await?;
            if is_first {
                campaign_after_split(node, Replica { shard: *shard, node: self.id }).await.ok()?;
            }
        }
        Some(())
    }

    /// Installs a snapshot that no leader has sent. Returns `None` if the replica has not taken it.
    ///
    /// openraft accepts one only with the vote of an elected leader. The vote must not name a candidate, which could hear of
    /// it and take it for its election.
    async fn install(&self, state: ShardSnapshot) -> Option<()> {
        let Self { node, id, shard } = self;
        let (last, own) = (state.applied?, node.open_shards().wal.vote(*shard).unwrap_or_default());
        let vote = Vote::new_committed(last.leader_id.term, last.leader_id.node_id);
        let vote = match if own > vote { own } else { vote } {
            vote if vote.committed && vote.leader_id.node_id != *id => vote,
            vote => Vote::new_committed(vote.leader_id.term + 1, NO_NODE),
        };
        install_snapshot(&node.rafts()[*shard as usize], vote, state).await.ok()?;
        (node.shard(*shard).state.applied().index() >= last.index).then_some(())
    }

    /// Commits `item` as the leader. It bypasses the proposal queue, whose request in flight may be waiting for the split.
    async fn commit(&self, item: Item) {
        let Self { node, shard, .. } = self;
        let Some(last) = node.open_shards().wal.extent(*shard).last else { return };
        // The log only grows, so its length serves as a request number.
        let first = if seeded_bug!("cluster_scale_split_is_overtaken") { 0 } else { RequestId::first_number(*shard) };
        let origin = RequestId { node: NO_NODE, incarnation: 0, number: first + last.index };
        let _ =
            node.propose_here(*shard, Command { origin, at: 0, after: 0, items: vec![item] }, ATTEMPT_TIMEOUT).await;
    }

    /// Returns whether this node has, or is to get, the records of a descendant that `shard` has not released.
    fn needs_descendant(&self, shard: ShardId) -> bool {
        let Self { node, id, .. } = self;
        let is_needed =
            |child| !node.proposals().queue(child).is_remote() || node.shard(0).state.voters_for(child).contains(id);
        let mut children =
            node.proposals().layout().children_of(shard).filter(|it| !node.shard(shard).state.has_released(*it));
        children.any(|child| is_needed(child) || self.needs_descendant(child))
    }

    /// Installs a snapshot from after the split of `child`, if the shard's leader sends this node nothing.
    async fn skip_past(&self, child: ShardId) -> Option<()> {
        let Self { node, id, shard } = self;
        let heard = node.shard_info(*shard);
        (node.proposals().queue(*shard).is_remote() && heard.is_from_leader() && !heard.has(*id)).then_some(())?;
        let (address, mut bytes) = (node.address_of(*shard, heard.node)?, Vec::new());
        let state: ShardSnapshot = loop {
            let request = Request::Client(ClientRequest::CurrentSnapshot { shard: *shard, from: bytes.len() as u64 });
            let page =
                node.ask::<Result<SnapshotPage, Fault>>(&address, Lane::Bulk, &request, BULK_TIMEOUT).await?.ok()?;
            bytes.extend_from_slice(&page.bytes);
            if page.is_last {
                break decode(&bytes).filter(|_| crc32fast::hash(&bytes) == page.checksum)?;
            }
        };
        (state.shards > child).then_some(())?;
        timeout(ATTEMPT_TIMEOUT, node.shard(0).state.applied().until(state.after)).await.ok()?;
        self.install(state).await
    }
}
