//! Keeps the [confirmation](crate::cluster::confirmation) of each shard up to date, and serves the calls that wait for it.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::broker::topic::knowledge::{Freshness, IfCutOff, KnowledgeSource, catch_up_timeout};
use crate::cluster::confirmation::LeaseInstant;
use crate::cluster::node::Node;
use crate::cluster::proposals::Proposals;
use crate::cluster::raft::ShardId;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedSet;
use crate::platform::time::Deadline;

/// The interval between two looks at the shards, and the same while callers may be waiting.
const ROUND: Duration = Duration::from_millis(250);
const QUICK_ROUND: Duration = Duration::from_millis(25);

/// Runs for as long as the node does.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut tasks, mut busy, mut round) = (JoinSet::new(), SortedSet::new(), Duration::ZERO);
    loop {
        while let Some(Ok(shard)) = tasks.try_join_next() {
            busy.remove(&shard);
        }
        let is_short_of_space = node.is_short_of_space();
        // A replica that waits for disk space hears no leader either, so only the probes show whether its links work.
        if is_short_of_space && 2 * (node.peer_table.conditions().len() + 1) > node.members().len() {
            node.proposals().queue(0).confirmation.record(LeaseInstant::now());
        }
        for shard in node.shard_ids() {
            let queue = node.proposals().queue(shard);
            node.renew_leader_lease(shard);
            node.proposals().note_route(shard);
            if let Some(period) = queue.confirmation.tick(round, is_short_of_space)
                && !queue.is_remote()
                && busy.insert(shard)
            {
                tasks.spawn(catch_up_in(Arc::clone(&node), shard, period));
            }
        }
        node.proposals().record_pulse();
        node.registry().context().knowledge.note_change();
        round = if node.proposals().freshness(None) == Freshness::CatchingUp { QUICK_ROUND } else { ROUND };
        sleep(round).await;
    }
}

/// Makes one attempt to catch up with `shard`, and returns its ID.
async fn catch_up_in(node: Arc<Node>, shard: ShardId, period: u64) -> ShardId {
    if is_synced(&node, shard).await {
        if shard == 0 {
            // The application stamps its records with this node's clock (CLOCK-4).
            node.entry_time().await;
            node.update_router();
        }
        node.proposals().queue(shard).confirmation.set_caught_up(period);
        node.registry().context().knowledge.note_change();
    } else {
        sleep(QUICK_ROUND * 4).await;
    }
    shard
}

async fn is_synced(node: &Node, shard: ShardId) -> bool {
    // Until the node runs the new shards of a split, it would look for their records in the parents.
    node.sync_shard(shard).await && node.shard(0).state.placement().voters.len() <= node.rafts().len()
}

/// Waits until the replicas of the shards with these `keys` have all that was committed before the call.
async fn catch_up(node: &Node, mut keys: Vec<ShardKey>, if_cut_off: IfCutOff) -> Result<()> {
    let mut synced = SortedSet::new();
    loop {
        if if_cut_off == IfCutOff::Fail && keys.iter().any(|key| node.proposals().freshness(Some(*key)).is_cut_off()) {
            return Err(catch_up_timeout(node.proposals().request_timeout()));
        }
        keys.retain(|key| is_awaited(node.proposals(), *key, if_cut_off));
        if keys.is_empty() {
            return Ok(());
        }
        node.proposals().check_running()?;
        if !node.rafts().is_empty() {
            let mut shards = keys.iter().map(|key| node.proposals().layout().shard_of(*key));
            let is_read_here = |shard: ShardId| shard == 0 || !node.proposals().queue(shard).is_remote();
            let Some(shard) = shards.find(|shard| !synced.contains(shard) && is_read_here(*shard)) else {
                return Ok(());
            };
            if is_synced(node, shard).await {
                synced.insert(shard);
                continue;
            }
        }
        sleep(QUICK_ROUND).await;
    }
}

fn is_awaited(proposals: &Proposals, key: ShardKey, if_cut_off: IfCutOff) -> bool {
    if_cut_off != IfCutOff::Skip || !proposals.freshness(Some(key)).is_cut_off()
}

/// A broker's view of its node. The node holds the broker.
#[derive(Debug)]
pub(crate) struct NodeKnowledge {
    proposals: Arc<Proposals>,
    node: Weak<Node>,
}

impl NodeKnowledge {
    pub(crate) fn install(node: &Arc<Node>) {
        let source = Self { proposals: Arc::clone(node.proposals()), node: Arc::downgrade(node) };
        node.registry().context().knowledge.set_source(Arc::new(source));
    }
}

impl KnowledgeSource for NodeKnowledge {
    fn freshness(&self, shard: Option<ShardKey>) -> Freshness {
        self.proposals.freshness(shard)
    }

    fn unapplied_writes(&self, key: Option<ShardKey>) -> Option<Range<u64>> {
        let node = self.node.upgrade()?;
        let wanted = key.map(|key| self.proposals.layout().shard_of(key));
        node.shard_ids().filter(|shard| wanted.is_none_or(|wanted| wanted == *shard)).find_map(|shard| {
            let queue = self.proposals.queue(shard);
            let indexes = node.shard(shard).state.applied().index()..queue.acked_index();
            (!indexes.is_empty() && !queue.is_remote()).then_some(indexes)
        })
    }

    fn wait_applied(&self, key: ShardKey, index: u64, deadline: Deadline) {
        let Some(node) = self.node.upgrade() else { return };
        let shard = self.proposals.layout().shard_of(key);
        if node.shard_ids().any(|running| running == shard) {
            node.shard(shard).state.applied().wait(index, deadline);
        }
    }

    fn lease(&self) -> Option<u64> {
        self.proposals.lease()
    }

    fn catch_up(&self, mut shards: Vec<ShardKey>, if_cut_off: IfCutOff) -> Result<()> {
        shards.retain(|key| is_awaited(&self.proposals, *key, if_cut_off));
        if shards.is_empty() {
            return Ok(());
        }
        let (node, limit) = (self.node.clone(), self.request_timeout());
        self.proposals.check_running()?;
        self.proposals.router().wait_blocking(async move {
            let node = node.upgrade().ok_or(Error::Closed { what: "the broker" })?;
            timeout(limit, catch_up(&node, shards, if_cut_off)).await.map_err(|_| catch_up_timeout(limit))?
        })
    }

    fn timeout_error(&self) -> Error {
        self.proposals.check_running().err().unwrap_or_else(|| catch_up_timeout(self.request_timeout()))
    }

    fn request_timeout(&self) -> Duration {
        self.proposals.request_timeout()
    }
}
