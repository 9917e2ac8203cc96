//! A cluster client's connection, which sends proposals and group RPCs through any node that responds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::atomic_batch::Parcel;
use crate::broker::partition::replication::{Change, Place, Replica, Replication};
use crate::cluster::group_forwarder::Courier;
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::client::Visit;
use crate::cluster::protocol::node::{Request, TRY};
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::Origin;
use crate::cluster::router::Routes;
use crate::cluster::rpc::Lane;
use crate::cluster::status::ClusterStatus;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::fs::Fs;

/// A cluster client's connection to the cluster. It provides the replication and group interfaces that a node provides
/// for a member.
#[derive(Debug)]
pub(crate) struct Guide {
    pub(crate) routes: Arc<Routes>,
    /// The random ID of this client, which the cluster uses to deduplicate its proposals.
    visitor: NodeId,
    fs: Arc<dyn Fs>,
    proposals: Arc<Proposals>,
}

impl Guide {
    /// Creates a connection. `fs` supplies the random client ID and session IDs.
    pub(crate) fn new(fs: Arc<dyn Fs>, routes: Arc<Routes>) -> Arc<Self> {
        let proposals = Arc::new(Proposals::new(Arc::clone(&routes)));
        Arc::new(Self { routes, visitor: fs.random() | Origin::VISITOR, fs, proposals })
    }

    pub(crate) fn visitor(&self) -> NodeId {
        self.visitor
    }

    /// Returns the client's proposal queues.
    pub(crate) fn proposals(&self) -> &Arc<Proposals> {
        &self.proposals
    }

    /// Fetches the cluster status from any node. Returns the last known members if no node responds.
    pub(crate) fn status(&self) -> ClusterStatus {
        let routes = Arc::clone(&self.routes);
        let asked = self.routes.wait_here(async move {
            let (request, late) = (Request::Visit(Visit::Status), Instant::now() + 2 * TRY);
            routes.ask_around(0, &request, TRY, late, Some).await
        });
        asked.unwrap_or_else(|error| {
            let known = self.routes.known();
            ClusterStatus::last_known(known.cluster, &known.members, &error)
        })
    }
}

impl Replication for Guide {
    fn submit(&self, shard: u32, place: Place, expected: Option<Offset>, submission: Submission) {
        self.proposals.submit(shard, place, expected, submission);
    }

    fn submit_atomic(&self, expected: Option<Offset>, parcels: Vec<Parcel>, completion: Arc<Completion>) {
        self.proposals.submit_atomic(expected, parcels, completion);
    }

    fn change(&self, shard: u32, change: Change) -> Result<bool> {
        self.proposals.change(shard, change)
    }

    fn change_all(&self, changes: Vec<(u32, Change)>) -> Result<()> {
        self.proposals.change_all(changes)
    }

    /// Returns `None`, because a cluster client is never a leader or coordinator.
    fn term(&self) -> Option<u64> {
        None
    }

    fn replica(&self, partition: &TopicPartition, place: Place) -> Replica {
        self.proposals.replica(partition, place)
    }

    fn is_visitor(&self) -> bool {
        true
    }
}

impl Courier for Guide {
    fn coordinator(&self) -> Option<NodeId> {
        self.routes.known().leaders.first().copied().flatten()
    }

    async fn ask(self: &Arc<Self>, coordinator: NodeId, request: &Request, patience: Duration) -> Option<Vec<u8>> {
        let address = self.routes.known().members.get(&coordinator).cloned()?;
        self.routes.try_at(&address, Lane::News, request, patience).await
    }

    fn draw_seat(&self) -> u64 {
        self.fs.random()
    }

    fn proposals(&self) -> &Arc<Proposals> {
        Self::proposals(self)
    }
}
