//! How a node comes to have the records of a shard, and gives them up, as the
//! [placement](crate::cluster::raft::placement) says. Meanwhile, and afterwards, it reads them from others.
//!
//! - K-1: a replica serves, and says that it may vote, once it has every record and is as far as its leader was a moment ago.
//! - K-2: records are discarded when the leader has applied a membership without this node, and is no less far than its log.
//! - K-3: that a shard is remote is on the disk before the first file goes, and until the last has come.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::broker::partition::Partition;
use crate::cluster::node::Node;
use crate::cluster::proposals::Locality;
use crate::cluster::protocol::node::Outline;
use crate::cluster::raft::command::place;
use crate::cluster::raft::placement::places_in;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::error::Result;
use crate::net::task::first;

/// How often a node looks whether it is to have a shard, and asks how one is that it has not.
const ROUND: Duration = Duration::from_millis(200);

/// One node's part in one shard.
pub(crate) struct Custody {
    pub(crate) node: Arc<Node>,
    pub(crate) id: NodeId,
    pub(crate) shard: ShardId,
}

impl Custody {
    /// Runs as long as the node does.
    ///
    /// # Errors
    /// What the node could not do with its files (M-3).
    pub(crate) async fn run(self) -> Result<Infallible> {
        if self.is_remote() {
            self.node.rafts()[self.shard as usize].runtime_config().elect(false);
        }
        // Fetching takes long, and sends need to know the leader meanwhile.
        first(self.keep(), async { Ok(self.watch().await) }).await
    }

    fn is_remote(&self) -> bool {
        self.node.proposals().line(self.shard).is_remote()
    }

    /// Not while partitions are being made: they would neither hear of it, nor be found afterwards.
    fn set_locality(&self, locality: Locality) {
        let (first, line) = (&self.node.shard(0).ledger, self.node.proposals().line(self.shard));
        blocking(|| first.between_entries(|| line.set_locality(locality)));
    }

    /// Whether the placement has the shard here. Every member has the first one; and until there is a placement all stays
    /// as it is.
    fn is_wanted(&self) -> bool {
        let voters = self.node.shard(0).ledger.voters_for(self.shard);
        self.shard == 0 || voters.is_empty() || voters.contains(&self.id)
    }

    async fn keep(&self) -> Result<Infallible> {
        let ledger = &self.node.shard(self.shard).ledger;
        let (mut is_discarded, mut topics_seen) = (false, 0);
        loop {
            let topics = self.node.registry().version();
            if topics != topics_seen && blocking(|| ledger.forget_deleted()) {
                topics_seen = topics;
            }
            // After a start the placement is an old one: the leader knows better.
            if !self.is_remote() || self.is_wanted() && self.is_taken_in() {
                ledger.complete_all().await?;
            }
            if self.is_wanted() {
                is_discarded = false;
                if self.is_remote() && ledger.is_complete() {
                    self.take_up().await?;
                }
            } else {
                is_discarded = self.is_taken_out() && (is_discarded || self.give_up().await?);
            }
            sleep(ROUND).await;
        }
    }

    /// Has the replica here serve, if it has caught up (K-1).
    async fn take_up(&self) -> Result<()> {
        let Self { node, shard, .. } = self;
        let (heard, line) = (node.outline(*shard), node.proposals().line(*shard));
        let ledger = &node.shard(*shard).ledger;
        let catching_up = timeout(ROUND, ledger.applied().until(heard.applied_index().max(line.told())));
        if !(self.is_taken_in() && catching_up.await.is_ok()) {
            return Ok(());
        }
        node.note(|identity| _ = identity.remote.remove(shard)).await?; // K-3
        self.set_locality(Locality::Local);
        node.rafts()[*shard as usize].runtime_config().elect(true);
        // Whoever was told of a change meanwhile has not waited for this replica.
        while timeout(ROUND, ledger.applied().until(line.told())).await.is_err() && self.is_wanted() {}
        blocking(|| node.partitions_of(*shard).iter().for_each(|partition| partition.read_locally()));
        Ok(())
    }

    fn is_taken_in(&self) -> bool {
        let heard = self.node.outline(self.shard);
        heard.is_leaders() && heard.has(self.id)
    }

    /// K-2. A node that leaves the cluster keeps its directory as it is.
    fn is_taken_out(&self) -> bool {
        let (heard, last) = (self.node.outline(self.shard), self.node.taken_up().wal.extent(self.shard).last);
        let stays = self.node.members().get(&self.id).is_some_and(|member| !member.is_leaving);
        stays && heard.is_leaders() && heard.has_let_go(self.id) && heard.applied >= last
    }

    /// Discards the records. Whether that could be done now.
    async fn give_up(&self) -> Result<bool> {
        let Self { node, shard, .. } = self;
        node.note(|identity| _ = identity.remote.insert(*shard)).await?; // K-3
        self.set_locality(Locality::Remote);
        // It may not have heard that it has no vote any more.
        node.rafts()[*shard as usize].runtime_config().elect(false);
        let ledger = &node.shard(*shard).ledger;
        let is_done = ledger.space().until_there(|| ledger.discard(&node.partitions_of(*shard))).await?;
        blocking(|| node.registry().home().housekeeper.measure());
        // Nobody would tell it again how much of its log is committed.
        let _ = node.rafts()[*shard as usize].trigger().snapshot().await;
        Ok(is_done)
    }

    /// Asks others how the shard is, while the replica here may not be told.
    async fn watch(&self) -> Infallible {
        let Self { node, shard, .. } = self;
        loop {
            while self.is_wanted() && !self.is_remote() {
                sleep(ROUND).await;
            }
            while !self.is_wanted() || self.is_remote() {
                let mut heard =
                    self.ask_leader().await.unwrap_or_else(|| Outline { leader: None, ..node.outline(*shard) });
                let offsets = std::mem::take(&mut heard.offsets);
                node.set_heard(*shard, Some(heard));
                blocking(|| {
                    for (at, offsets) in offsets {
                        // The topic may not be known here yet.
                        let Ok(partition) = node.registry().partition(place(at)) else { continue };
                        partition.log().remote().inspect(|remote| remote.note(offsets));
                        partition.tell();
                    }
                });
                sleep(ROUND).await;
            }
            node.set_heard(*shard, None);
        }
    }

    /// Asks who led last, then the other voters, then anybody, until one says that it leads.
    async fn ask_leader(&self) -> Option<Outline> {
        let Self { node, shard, .. } = self;
        let known = node.outline(*shard);
        let mut members: Vec<NodeId> = node.members().into_keys().collect();
        members.sort_by_key(|id| (Some(*id) != known.leader, !known.voters.contains(id)));
        for member in members {
            if let Some(outline) = node.ask_outline(*shard, member).await.filter(Outline::is_leaders) {
                return Some(outline);
            }
        }
        None
    }
}

impl Node {
    /// The partitions of a shard, opened if need be. One that cannot be opened says so to whoever uses it.
    pub(crate) fn partitions_of(&self, shard: ShardId) -> Vec<Arc<Partition>> {
        let places = places_in(&self.registry().home().meta, shard, self.rafts().len());
        places.filter_map(|(_, at)| self.registry().partition(at).ok()).collect()
    }
}
