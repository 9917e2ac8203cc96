//! Fetches or discards a shard's records on this node, following the [placement](crate::cluster::raft::placement).
//! While the node has no complete replica, it reads the records from other nodes.
//!
//! - REPLICA-1: a replica serves reads, and reports that it may vote, only once it has every record and has reached the
//!   leader's recent applied index.
//! - REPLICA-2: records are discarded only after the leader has applied a membership without this node, and has applied
//!   at least as far as this node's log reaches.
//! - REPLICA-3: the shard is persisted as remote before the first file is deleted, and stays so until the last record
//!   has been fetched.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::broker::partition::Partition;
use crate::cluster::node::Node;
use crate::cluster::proposals::Locality;
use crate::cluster::protocol::node::ShardInfo;
use crate::cluster::raft::command::place;
use crate::cluster::raft::placement::partitions_in;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::error::Result;
use crate::net::task::first;

/// The interval at which a node checks which shards are assigned to it, and polls the leaders of the shards that it
/// does not store.
const ROUND: Duration = Duration::from_millis(200);

/// The task that catches up or removes this node's replica of one shard.
pub(crate) struct ReplicaLifecycle {
    pub(crate) node: Arc<Node>,
    pub(crate) id: NodeId,
    pub(crate) shard: ShardId,
}

impl ReplicaLifecycle {
    /// Fetches or deletes this node's copy of the shard's records whenever the shard's replica assignment changes, for
    /// as long as the node runs.
    ///
    /// # Errors
    /// A local storage error, after which the node must stop (invariant SM-3).
    pub(crate) async fn run(self) -> Result<Infallible> {
        // Run both concurrently: fetching can take long, and sends need to know the leader meanwhile.
        first(self.reconcile(), async { Ok(self.watch().await) }).await
    }

    fn is_remote(&self) -> bool {
        self.node.proposals().queue(self.shard).is_remote()
    }

    /// Sets whether the shard's records are read from this node or from other nodes. No metadata entry is applied
    /// during the switch, because a partition created at that moment could keep the old setting unnoticed.
    fn set_locality(&self, locality: Locality) {
        let (first, line) = (&self.node.shard(0).state, self.node.proposals().queue(self.shard));
        blocking(|| first.between_entries(|| line.set_locality(locality)));
    }

    /// Returns whether the cluster's replica assignment gives this node a replica of the shard. Always true for the
    /// metadata shard, which every member stores, and before the first assignment is committed.
    fn is_wanted(&self) -> bool {
        let voters = self.node.shard(0).state.voters_for(self.shard);
        self.shard == 0 || voters.is_empty() || voters.contains(&self.id)
    }

    async fn reconcile(&self) -> Result<Infallible> {
        let ledger = &self.node.shard(self.shard).state;
        let (mut is_discarded, mut topics_seen) = (false, 0);
        loop {
            let topics = self.node.registry().version();
            if topics != topics_seen && blocking(|| ledger.forget_deleted()) {
                topics_seen = topics;
            }
            // Ask the leader too, because the local placement may be outdated after a restart.
            if !self.is_remote() || self.is_wanted() && self.is_added() {
                ledger.complete_all().await?;
            }
            if self.is_wanted() {
                is_discarded = false;
                if self.is_remote() && ledger.is_complete() {
                    self.activate().await?;
                }
            } else {
                is_discarded = self.is_removed() && (is_discarded || self.discard().await?);
            }
            sleep(ROUND).await;
        }
    }

    /// Starts serving the shard's records from the local replica instead of from other nodes. Does nothing until that
    /// replica has caught up with the leader's recent applied index (invariant REPLICA-1).
    async fn activate(&self) -> Result<()> {
        let Self { node, shard, .. } = self;
        let (heard, line) = (node.shard_info(*shard), node.proposals().queue(*shard));
        let ledger = &node.shard(*shard).state;
        let catching_up = timeout(ROUND, ledger.applied().until(heard.applied_index().max(line.acked_index())));
        if !(self.is_added() && catching_up.await.is_ok()) {
            return Ok(());
        }
        node.update_identity(|identity| _ = identity.remote.remove(shard)).await?; // REPLICA-3
        self.set_locality(Locality::Local);
        // Apply the changes acknowledged meanwhile, whose callers did not wait for this replica.
        while timeout(ROUND, ledger.applied().until(line.acked_index())).await.is_err() && self.is_wanted() {}
        blocking(|| node.partitions_of(*shard).iter().for_each(|partition| partition.read_locally()));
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
        let stays = self.node.members().get(&self.id).is_some_and(|member| !member.is_leaving);
        stays && heard.is_from_leader() && heard.has_removed(self.id) && heard.applied >= last
    }

    /// Discards the shard's local records. Returns `false` if they are being written, in which case the caller retries.
    async fn discard(&self) -> Result<bool> {
        let Self { node, shard, .. } = self;
        node.update_identity(|identity| _ = identity.remote.insert(*shard)).await?; // REPLICA-3
        self.set_locality(Locality::Remote);
        let ledger = &node.shard(*shard).state;
        let is_done = ledger.space().retry(|| ledger.discard(&node.partitions_of(*shard))).await?;
        blocking(|| node.registry().context().maintenance.measure());
        // Take a snapshot, because after a restart no leader would report the commit index to this replica.
        let _ = node.rafts()[*shard as usize].trigger().snapshot().await;
        Ok(is_done)
    }

    /// Polls other nodes for the shard's leader and partition offsets while this node is not assigned the shard or is
    /// still catching up. The local Raft replica may receive no updates during that time.
    async fn watch(&self) -> Infallible {
        let Self { node, shard, .. } = self;
        loop {
            while self.is_wanted() && !self.is_remote() {
                sleep(ROUND).await;
            }
            // The offsets that this node's readers have been told, so that only partitions that changed are touched.
            let mut known = BTreeMap::new();
            while !self.is_wanted() || self.is_remote() {
                let mut heard =
                    self.ask_leader().await.unwrap_or_else(|| ShardInfo { leader: None, ..node.shard_info(*shard) });
                let offsets = std::mem::take(&mut heard.offsets);
                node.set_remote_info(*shard, Some(heard));
                blocking(|| {
                    for (at, offsets) in offsets {
                        if known.get(&at) == Some(&offsets) {
                            continue;
                        }
                        // The topic may not be known here yet.
                        let Ok(partition) = node.registry().partition(place(at)) else { continue };
                        if let Some(remote) = partition.log().remote() {
                            remote.advance_offsets(offsets.clone());
                            known.insert(at, offsets);
                        }
                        partition.wake_readers();
                    }
                });
                sleep(ROUND).await;
            }
            node.set_remote_info(*shard, None);
        }
    }

    /// Asks the shard's leader for the shard's membership, progress and partition offsets. Tries the last known leader,
    /// then the other voters, then all other members. Returns `None` if no leader responds.
    async fn ask_leader(&self) -> Option<ShardInfo> {
        let Self { node, shard, .. } = self;
        let known = node.shard_info(*shard);
        let mut members: Vec<NodeId> = node.members().into_keys().collect();
        members.sort_by_key(|id| (Some(*id) != known.leader, !known.voters.contains(id)));
        for member in members {
            if let Some(shard_info) = node.fetch_shard_info(*shard, member).await.filter(ShardInfo::is_from_leader) {
                return Some(shard_info);
            }
        }
        None
    }
}

impl Node {
    /// Returns the partitions of a shard, opening them if needed. Skips any that fail to open; their users get the
    /// error.
    pub(crate) fn partitions_of(&self, shard: ShardId) -> Vec<Arc<Partition>> {
        let places = partitions_in(&self.registry().context().meta, shard, self.rafts().len());
        places.filter_map(|(_, at)| self.registry().partition(at).ok()).collect()
    }
}
