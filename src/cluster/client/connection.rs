//! A cluster client's connection, which sends proposals and group RPCs through any node that responds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::broker::extensions::Extensions;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::offset_lookups::{Lookup, OffsetLookups};
use crate::broker::partition::producer_state::ids::ProducerIdAndEpoch;
use crate::broker::partition::replication::{ControlCommand, RemoteHooks, Replica, Replication, RoleProperties};
use crate::broker::topic::context::needs_the_data;
use crate::cluster::group_forwarder::CoordinatorClient;
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::client::ClientRequest;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Request};
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::RequestId;
use crate::cluster::router::Router;
use crate::cluster::rpc::Lane;
use crate::cluster::status::ClusterStatus;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::platform::fs::Fs;

/// A cluster client's connection to the cluster. The client's broker sends its writes and consumer group requests
/// through this connection, where the broker of a cluster node would use its local node.
#[derive(Debug)]
pub(crate) struct ClusterConnection {
    pub(crate) routes: Arc<Router>,
    /// The random ID of this client, which the cluster uses to deduplicate its proposals.
    client_id: NodeId,
    fs: Arc<dyn Fs>,
    proposals: Arc<Proposals>,
}

impl ClusterConnection {
    /// Creates a connection. `fs` supplies the random client ID and session IDs.
    pub(crate) fn new(fs: Arc<dyn Fs>, routes: Arc<Router>) -> Arc<Self> {
        let proposals = Arc::new(Proposals::new(Arc::clone(&routes)));
        Arc::new(Self { routes, client_id: fs.random() | RequestId::CLIENT_BIT, fs, proposals })
    }

    pub(crate) fn client_id(&self) -> NodeId {
        self.client_id
    }

    /// Returns this cluster client's per-shard queues of writes that wait to be committed through Raft.
    pub(crate) fn proposals(&self) -> &Arc<Proposals> {
        &self.proposals
    }

    /// Fetches the cluster status from any node. Returns the last known members if no node responds.
    pub(crate) fn status(&self) -> ClusterStatus {
        let routes = Arc::clone(&self.routes);
        let asked = self.routes.wait_blocking(async move {
            let (request, late) = (Request::Client(ClientRequest::Status), Instant::now() + 2 * ATTEMPT_TIMEOUT);
            routes.call_any(0, &request, ATTEMPT_TIMEOUT, late, Some).await
        });
        asked.unwrap_or_else(|error| {
            let known = self.routes.known();
            ClusterStatus::last_known(known.cluster, &known.members, &error)
        })
    }
}

impl Replication for ClusterConnection {
    fn submit(&self, shard: ShardKey, place: TopicIdPartition, expected: Option<Offset>, submission: AppendRequest) {
        self.proposals.submit(shard, place, expected, submission);
    }

    fn submit_atomic(&self, expected: Option<Offset>, batches: Vec<PartitionBatch>, completion: Arc<Completion>) {
        self.proposals.submit_atomic(expected, batches, completion);
    }

    fn change(&self, shard: ShardKey, change: ControlCommand) -> Result<bool> {
        self.proposals.change(shard, change)
    }

    fn change_all(&self, changes: Vec<(ShardKey, ControlCommand)>) -> Result<()> {
        self.proposals.change_all(changes)
    }

    fn replica(&self, partition: &TopicPartition, place: TopicIdPartition) -> Replica {
        self.proposals.replica(partition, place)
    }
}

impl RemoteHooks for ClusterConnection {
    fn properties(&self) -> RoleProperties {
        RoleProperties { has_replicas: true, ..RoleProperties::default() }
    }

    /// Does nothing, because a task follows the whole list.
    fn refresh_topics(&self, _: Option<&TopicName>) -> Result<()> {
        Ok(())
    }

    fn follow_all_topics(&self) -> Result<()> {
        Ok(())
    }

    fn check_settings_known(&self, _: &TopicName) -> Result<()> {
        Ok(())
    }

    /// Asks for one partition after another, on this thread. After an error, the remaining ones fail with it.
    fn look_up_offsets(&self, lookups: &Arc<OffsetLookups>, wanted: Vec<Lookup>) {
        let mut found = Ok(0);
        for Lookup { place, proxy } in wanted {
            let Some(start) = lookups.target(place) else { continue };
            found = found.and_then(|_| proxy.offset_of(start));
            lookups.end(place, found.clone().map(|offset| (offset, None)));
        }
    }

    /// This client reports an outage in its [`status`](Self::status).
    fn outage(&self) -> Option<String> {
        None
    }

    /// Does nothing, because a batch that Raft has committed meets every level.
    fn expect_acks(&self, _: TopicId, _: Acks) {}

    fn accepts_atomic_batches(&self, topic: TopicId) -> Result<bool> {
        Ok(topic.is_in_first_shard())
    }

    fn open_producer_name(&self, _: TopicId, _: &str) -> Result<ProducerIdAndEpoch> {
        Err(no_named_producers())
    }

    fn check_producer_name(&self, _: TopicId, _: &str, _: &ProducerIdAndEpoch) -> Result<()> {
        Err(no_named_producers())
    }

    fn producer_names(&self, _: TopicId) -> Result<Vec<String>> {
        Err(no_named_producers())
    }

    fn delete_producer_name(&self, _: TopicId, _: &str) -> Result<bool> {
        Err(no_named_producers())
    }

    fn services(&self) -> Result<&Extensions> {
        Err(needs_the_data())
    }
}

fn no_named_producers() -> Error {
    let what = "named producers are only supported on cluster members; omit the name, because a cluster client already deduplicates retries";
    Error::Unsupported { what: what.into() }
}

impl CoordinatorClient for ClusterConnection {
    fn coordinator(&self) -> Option<NodeId> {
        self.routes.known().leaders.first().copied().flatten()
    }

    async fn ask(self: &Arc<Self>, coordinator: NodeId, request: &Request, timeout: Duration) -> Option<Vec<u8>> {
        let address = self.routes.known().members.get(&coordinator).cloned()?;
        self.routes.try_at(&address, Lane::LongPoll, request, timeout).await
    }

    fn refresh_coordinator(&self) {
        self.routes.report_stale();
    }

    fn new_session_id(&self) -> u64 {
        self.fs.random()
    }

    fn proposals(&self) -> &Arc<Proposals> {
        Self::proposals(self)
    }
}
