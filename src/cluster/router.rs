//! Request routing for shards that are not stored locally: a cache of members and leaders, with failover between nodes.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::broker::partition::producer_state::state::ProducerEntry;
use crate::broker::partition::replication::ReplicaFetcher;
use crate::cluster::protocol::client::{ClientRequest, ClusterMetadata, FetchResponse};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, BULK_TIMEOUT, Fault, Request, attempt_timeout, decode, encode};
use crate::cluster::raft::command::{RawPartitionKey, raw};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::shared_bytes::decode_extended;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::rpc::{CallError, Lane, RpcClient};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, Timestamp, TopicIdPartition, TopicPartition};
use crate::log::prefetch_budget::PrefetchBudget;
use crate::log::proxy::{FetchResult, PrefetchBuffer, Received, RemoteFetcher};
use crate::net::task::{Tasks, unless};
use crate::platform::sync::plain::Mutex;

/// The delay before the nodes are tried again after all of them have failed.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest time a node may hold a long poll before it responds.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// The response size limit of a long-poll fetch by a reader that has caught up. It is small because many readers may be
/// waiting at once.
const WAITED_BYTES: u32 = 64 << 10;
/// The limit on concurrent fetches by readers that lag behind the log end. Each such fetch may return a full prefetch
/// buffer.
const CATCH_UP_FETCHES_MAX: usize = 8;

/// The known addresses and leaders of the cluster, and the RPC client that connects to them.
#[derive(Debug)]
pub(crate) struct Router {
    peers: RpcClient,
    seeds: Vec<String>,
    request_timeout: Duration,
    /// The number of bytes prefetched per partition for a reader.
    ahead: usize,
    /// The fetch and lookup tasks that run on behalf of readers.
    tasks: Tasks,
    /// The cached members and leaders. The lock guards only this field.
    known: Mutex<Topology>,
    catch_up_permits: Semaphore,
}

/// The last known members and shard leaders of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    pub(crate) cluster: u128,
    pub(crate) members: SortedMap<NodeId, String>,
    /// The leader of each shard, indexed by shard ID.
    pub(crate) leaders: Vec<Option<NodeId>>,
    pub(crate) layout: Option<Layout>,
}

impl From<&ClusterMetadata> for Topology {
    fn from(metadata: &ClusterMetadata) -> Self {
        let (layout, leaders) = metadata.shards();
        Self {
            cluster: metadata.cluster,
            members: metadata.members.iter().cloned().collect(),
            leaders,
            layout: Some(layout),
        }
    }
}

impl Router {
    /// Creates a router whose tasks run on the current tokio runtime.
    pub(crate) fn new(peers: RpcClient, seeds: Vec<String>, timeout: Duration, ahead: usize) -> Arc<Self> {
        Arc::new(Self {
            peers,
            seeds,
            request_timeout: timeout,
            ahead,
            tasks: Tasks::new(),
            known: Mutex::default(),
            catch_up_permits: Semaphore::new(CATCH_UP_FETCHES_MAX),
        })
    }

    /// Aborts all requests in flight and closes all connections.
    pub(crate) fn disconnect(&self) {
        self.tasks.abort();
        self.peers.disconnect();
    }

    /// Returns the longest time a request waits for the cluster.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// Returns a fetcher that reads a partition from any node that stores it.
    pub(crate) fn to(self: &Arc<Self>, partition: &TopicPartition, place: TopicIdPartition) -> Arc<dyn ReplicaFetcher> {
        let shard = ShardKey::of(partition.topic.as_str(), place);
        Arc::new(RemotePartition { routes: Arc::clone(self), partition: partition.clone(), place: raw(place), shard })
    }

    pub(crate) fn known(&self) -> Topology {
        self.known.lock().clone()
    }

    pub(crate) fn set_topology(&self, known: Topology) {
        *self.known.lock() = known;
    }

    /// Returns the addresses to try for a shard, in order: its leader, the other members, then the seeds.
    pub(crate) fn nodes(&self, shard: ShardId) -> Vec<String> {
        let known = self.known.lock();
        let leader = known.leaders.get(shard as usize).copied().flatten().and_then(|leader| known.members.get(&leader));
        let all = leader.into_iter().chain(known.members.values()).chain(&self.seeds);
        let mut named = SortedSet::new();
        all.filter(|address| named.insert(*address)).cloned().collect()
    }

    /// Sends a request to one node and returns the encoded response.
    ///
    /// # Errors
    /// The reason why no response arrived.
    pub(crate) async fn call(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.peers.call(address, lane, encode(request), timeout).await
    }

    /// Returns the address of a shard's last known leader.
    pub(crate) fn leader_address(&self, shard: ShardId) -> Option<String> {
        let known = self.known.lock();
        known.members.get(&(*known.leaders.get(shard as usize)?)?).cloned()
    }

    /// Sends a request that may take long to each of `addresses`, and blocks until each has responded or failed.
    pub(crate) fn call_all_blocking(self: &Arc<Self>, addresses: Vec<String>, request: Request, timeout: Duration) {
        let this = Arc::clone(self);
        // If the broker is closed, the caller's next step reports that.
        let _ = self.wait_blocking(async move {
            let mut calls = JoinSet::new();
            for address in addresses {
                let (this, request) = (Arc::clone(&this), request.clone());
                calls.spawn(async move { this.call(&address, Lane::LongPoll, &request, timeout).await });
            }
            Ok(calls.join_all().await)
        });
    }

    /// Tries the nodes in turn, each with the given timeout, until `accept` returns `Some` for a response.
    ///
    /// # Errors
    /// [`Error::Timeout`] if no response is accepted before the deadline `late`.
    pub(crate) async fn call_any<T: DeserializeOwned, R>(
        &self,
        shard: ShardId,
        request: &Request,
        timeout: Duration,
        late: Instant,
        accept: impl Fn(T) -> Option<R>,
    ) -> Result<R> {
        loop {
            for address in self.nodes(shard) {
                let left = late.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(self.unreachable_error());
                }
                let answer = self.call(&address, Lane::Bulk, request, timeout.min(left)).await.ok();
                if let Some(accepted) = answer.and_then(|answer| decode_extended(&answer)).and_then(&accept) {
                    return Ok(accepted);
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the error for a request that no node answered within the request timeout.
    pub(crate) fn unreachable_error(&self) -> Error {
        let way_out =
            "try again; if no node is ever reached, check that the seeds use the cluster port, not the Kafka port";
        let what = "waiting for a response from the cluster";
        Error::Timeout { what, after: self.request_timeout, way_out }
    }

    /// Runs `work` on the router's runtime and blocks the calling thread until it finishes.
    ///
    /// # Errors
    /// The error of `work`, or [`Error::Closed`] if the runtime has stopped.
    pub(crate) fn wait_blocking<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = channel::bounded(1);
        self.tasks.spawn(async move {
            // The send cannot fail, because the caller is blocked on the receiver.
            let _ = sender.send(work.await);
        });
        // A stopped runtime drops the task, which closes the channel.
        blocking(|| receiver.recv()).unwrap_or(Err(Error::Closed { what: "the broker" }))
    }
}

/// A partition that is read from other nodes over RPC.
#[derive(Clone, Debug)]
struct RemotePartition {
    routes: Arc<Router>,
    partition: TopicPartition,
    place: RawPartitionKey,
    shard: ShardKey,
}

impl RemoteFetcher for RemotePartition {
    fn read_ahead(&self) -> usize {
        self.routes.ahead
    }

    fn budget(&self) -> Option<Arc<PrefetchBudget>> {
        None
    }

    fn asks_leader(&self) -> bool {
        false
    }

    fn start_prefetch(&self, feed: Arc<PrefetchBuffer>) {
        let fed = PrefetchGuard(feed);
        self.routes.tasks.spawn(self.clone().fetch(fed));
    }

    fn offset_of(&self, start: Start) -> Result<FetchResult<Offset>> {
        self.query(Request::Client(ClientRequest::Find(self.place, start)))
    }

    fn time_of_next(&self, from: Offset) -> Result<FetchResult<Option<Timestamp>>> {
        self.query(Request::Client(ClientRequest::TimeOfNext(self.place, from)))
    }
}

impl ReplicaFetcher for RemotePartition {
    fn producer_entry(&self, ids: &[i64], epoch: i16) -> Result<Result<ProducerEntry, i16>> {
        self.query(Request::ProducerState { place: self.place, ids: ids.to_vec(), epoch })
    }

    fn wait_for_room(&self) -> Result<()> {
        Ok(())
    }

    fn has_room(&self) -> bool {
        false
    }

    fn compresses(&self) -> bool {
        false
    }

    fn has_leader(&self) -> bool {
        true
    }
}

/// A guard for a reader's prefetch buffer. When the guard is dropped, the reader gets [`Error::Closed`].
struct PrefetchGuard(Arc<PrefetchBuffer>);

impl Drop for PrefetchGuard {
    fn drop(&mut self) {
        self.0.fail(Error::Closed { what: "the broker" });
    }
}

impl RemotePartition {
    fn shard(&self) -> ShardId {
        self.routes.known.lock().layout.map_or(0, |layout| layout.shard_of(self.shard))
    }

    fn query<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Result<T> {
        let (routes, shard) = (Arc::clone(&self.routes), self.shard());
        self.routes.wait_blocking(async move {
            let late = Instant::now() + routes.request_timeout;
            // Try the next node on any error: a lagging node may not know the topic yet.
            let accept = |response: Result<T, Fault>| response.ok();
            routes.call_any(shard, &request, ATTEMPT_TIMEOUT, late, accept).await
        })
    }

    /// Fills a reader's prefetch buffer until the reader is dropped. Fetches from one node until that node fails, then
    /// tries the next node.
    async fn fetch(self, fed: PrefetchGuard) {
        let (feed, routes) = (&*fed.0, &*self.routes);
        let (mut next, mut failing) = (0, None);
        while let Some(from) = feed.until_capacity().await {
            let nodes = routes.nodes(self.shard());
            let address = &nodes[next % nodes.len()];
            let asking = async {
                let is_behind = feed.is_behind();
                let _turn = if is_behind { routes.catch_up_permits.acquire().await.ok() } else { None };
                let bytes = if is_behind { feed.ahead() as u32 } else { WAITED_BYTES };
                let hold = if is_behind || !feed.has_response() { Duration::ZERO } else { HOLD };
                let read = ClientRequest::Read { place: self.place, from, bytes, hold_ms: hold.as_millis() as u32 };
                let lane = if is_behind { Lane::Bulk } else { Lane::LongPoll };
                // After a failure allow more time: the next batch may be much larger than the requested size.
                let timeout = if failing.is_some() { BULK_TIMEOUT } else { attempt_timeout(bytes as usize) + hold };
                routes.call(address, lane, &Request::Client(read), timeout).await.ok()
            };
            let Some(answer) = unless(feed.until_reader_dropped(), asking).await else { return };
            match answer.and_then(|answer| decode(&answer)) {
                Some(FetchResponse::Some { log, next, batches }) => {
                    let batches: Result<Vec<_>, _> =
                        batches.into_iter().map(|batch| Received::check(batch.into())).collect();
                    // An empty response to a catch-up fetch means that this node lags, so try another.
                    let is_nothing = |batches: &Vec<_>| batches.is_empty() && next <= from && feed.is_behind();
                    if let Some(batches) = batches.ok().filter(|batches| !is_nothing(batches)) {
                        feed.put(log, next, batches);
                        failing = None;
                        continue;
                    }
                }
                Some(FetchResponse::OutOfRange(log)) => {
                    let (partition, first, end) = (self.partition.clone(), log.start, log.end);
                    return feed.fail(Error::OffsetOutOfRange { partition, offset: from, first, end });
                }
                Some(FetchResponse::Elsewhere) | None => {}
            }
            next += 1;
            if failing.get_or_insert_with(Instant::now).elapsed() > routes.request_timeout {
                return feed.fail(routes.unreachable_error());
            }
            if next % nodes.len() == 0 {
                feed.report_unreachable();
                sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
impl Router {
    /// Returns a router that knows no nodes.
    pub(crate) fn nowhere() -> Arc<Self> {
        use crate::cluster::rpc::transport::Sockets;
        use crate::cluster::rpc::{Hello, PeerSecurity};
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let peers = RpcClient::new(Arc::new(Sockets), Hello { cluster: 0, node: 0 }, PeerSecurity::Insecure);
        runtime.block_on(async { Self::new(peers, Vec::new(), ATTEMPT_TIMEOUT, 1) })
    }
}
