//! Fetches or discards a shard's records on this node, following the [placement](crate::cluster::raft::placement).
//! While the node has no complete replica, it reads the records from other nodes.
//!
//! - REPLICA-1: a replica serves reads, and reports that it may vote, only once it has every record and has reached the
//!   leader's recent applied index.
//! - REPLICA-2: records are discarded only after the leader has applied a membership without this node, and has applied
//!   at least as far as this node's log reaches.
//! - REPLICA-3: the shard is persisted as remote before the first file is deleted, and stays so until the last record
//!   has been fetched.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::broker::partition::Partition;
use crate::broker::partition::replication::Replication;
use crate::cluster::node::Node;
use crate::cluster::proposals::Locality;

use crate::cluster::raft::placement::partitions_in;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::error::Result;

/// The interval at which a node checks which shards are assigned to it.
const ROUND: Duration = Duration::from_millis(200);

/// The task that catches up or removes this node's replica of one shard.
pub(crate) struct ReplicaLifecycle {
    pub(crate) node: Arc<Node>,
    pub(crate) id: NodeId,
    pub(crate) shard: ShardId,
}

/// Returns whether the cluster's replica assignment gives `node` a replica of `shard`. Always true for the metadata shard,
/// which every member stores, and before the first assignment is committed.
pub(super) fn is_assigned(node: &Node, shard: ShardId) -> bool {
    let voters = node.shard(0).state.voters_for(shard);
    shard == 0 || voters.is_empty() || voters.iter().any(|id| node.is(*id))
}

impl ReplicaLifecycle {
    /// Fetches or deletes this node's copy of the shard's records whenever the shard's replica assignment changes, for
    /// as long as the node runs.
    ///
    /// # Errors
    /// A local storage error, after which the node must stop (invariant SM-3).
    pub(crate) async fn run(self) -> Result<Infallible> {
        let Self { node, shard, .. } = &self;
        let (state, mut topics_seen, mut is_discarded) = (&node.shard(*shard).state, 0, false);
        let parent = node.proposals().layout().parent_of(*shard);
        loop {
            let topics = node.registry().version();
            if topics != topics_seen && blocking(|| state.forget_deleted()) {
                topics_seen = topics;
            }
            if parent.is_none_or(|parent| node.shard(parent).state.has_released(*shard)) {
                is_discarded = self.reconcile(is_discarded).await?;
                *node.shard(*shard).is_discarded.lock() = is_discarded;
            } else {
                // SPLIT-2: the parent still has the partitions, and reports them itself if it is writing them.
                *node.shard(*shard).is_discarded.lock() = self.is_remote() && !self.is_wanted();
            }
            sleep(ROUND).await;
        }
    }

    fn is_remote(&self) -> bool {
        self.node.proposals().queue(self.shard).is_remote()
    }

    /// Persists and sets whether the shard's records are read from this node or from other nodes (REPLICA-3), and returns
    /// its partitions. No metadata entry is applied during the switch, because a partition created at that moment could
    /// keep the old setting unnoticed.
    async fn set_locality(&self, locality: Locality) -> Result<Vec<Arc<Partition>>> {
        let Self { node, shard, .. } = self;
        let _locality = node.open_shards().locality_lock.lock().await;
        node.update_identity(|identity| match locality {
            Locality::Local => _ = identity.remote.remove(shard),
            Locality::Remote => _ = identity.remote.insert(*shard),
        })
        .await?;
        blocking(|| node.shard(0).state.between_entries(|| node.proposals().queue(*shard).set_locality(locality)));
        Ok(blocking(|| node.partitions_of(*shard)))
    }

    fn is_wanted(&self) -> bool {
        is_assigned(&self.node, self.shard)
    }

    /// Takes the next step. `is_discarded` says whether the records have been deleted since the node was last a replica, and
    /// the result says so afterwards.
    async fn reconcile(&self, is_discarded: bool) -> Result<bool> {
        let state = &self.node.shard(self.shard).state;
        // Ask the leader too, because the local placement may be outdated after a restart.
        if !self.is_remote() || self.is_wanted() && self.is_added() {
            state.complete_all().await?;
        }
        if !self.is_wanted() {
            let is_out = is_discarded && !self.node.shard_info(self.shard).has(self.id);
            return Ok(is_out || self.is_removed() && self.discard().await?);
        }
        if self.is_remote() && state.is_complete() {
            self.activate().await?;
        }
        Ok(false)
    }

    /// Starts serving the shard's records from the local replica instead of from other nodes. Does nothing until that
    /// replica has caught up with the leader's recent applied index (invariant REPLICA-1).
    async fn activate(&self) -> Result<()> {
        let Self { node, shard, .. } = self;
        let (heard, line) = (node.shard_info(*shard), node.proposals().queue(*shard));
        let state = &node.shard(*shard).state;
        let catching_up = timeout(ROUND, state.applied().until(heard.applied_index().max(line.acked_index())));
        if !(self.is_added() && catching_up.await.is_ok()) {
            return Ok(());
        }
        let partitions = self.set_locality(Locality::Local).await?;
        // Apply the changes acknowledged meanwhile, whose callers did not wait for this replica.
        while timeout(ROUND, state.applied().until(line.acked_index())).await.is_err() && self.is_wanted() {}
        // Some of the partitions may belong to a child by now, which may have moved away.
        let is_local = |it: &&Arc<Partition>| !node.proposals().replica(it.name(), it.log().partition_key()).is_remote;
        blocking(|| partitions.iter().filter(is_local).for_each(|partition| partition.read_locally()));
        Ok(())
    }

    fn is_added(&self) -> bool {
        let heard = self.node.shard_info(self.shard);
        heard.is_from_leader() && heard.has(self.id)
    }

    /// Returns whether this node may delete its copy of the shard's records: the shard's leader has removed this node
    /// from the Raft group, and has applied at least as far as this node's log reaches (invariant REPLICA-2). Returns
    /// `false` on a node that is leaving the cluster, which keeps its files.
    fn is_removed(&self) -> bool {
        let (heard, last) = (self.node.shard_info(self.shard), self.node.open_shards().wal.extent(self.shard).last);
        let stays = || self.node.members().get(&self.id).is_some_and(|member| !member.is_leaving);
        heard.is_from_leader() && heard.has_removed(self.id) && heard.applied >= last && stays()
    }

    /// Discards the shard's local records. Returns `false` if they are being written, in which case the caller retries.
    async fn discard(&self) -> Result<bool> {
        let Self { node, shard, .. } = self;
        self.set_locality(Locality::Remote).await?;
        let state = &node.shard(*shard).state;
        let is_done = state.space().retry(|| state.discard(&node.partitions_of(*shard))).await?;
        blocking(|| node.registry().context().maintenance.measure());
        // Take a snapshot, because after a restart no leader would report the commit index to this replica.
        let _ = node.rafts()[*shard as usize].trigger().snapshot().await;
        Ok(is_done)
    }
}

impl Node {
    /// Returns the partitions of a shard, opening them if needed. Skips any that fail to open; their users get the
    /// error.
    pub(crate) fn partitions_of(&self, shard: ShardId) -> Vec<Arc<Partition>> {
        let places = partitions_in(&self.registry().context().meta, shard, self.proposals().layout());
        places.filter_map(|(_, at)| self.registry().partition(at).ok()).collect()
    }
}
