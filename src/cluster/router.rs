//! Request routing for shards that are not stored locally: a cache of members and leaders, with failover between nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::broker::partition::producer_state::state::Standing;
use crate::broker::partition::replication::{OtherReplicas, Place};
use crate::cluster::protocol::client::{Portion, Visit};
use crate::cluster::protocol::node::{Fault, HAUL, Request, TRY, decode, encode, try_with};
use crate::cluster::raft::command::{RawPlace, raw};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::rpc::{CallError, Lane, Peers};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicPartition};
use crate::log::proxy::{Feed, Received, Source, Told};
use crate::net::task::{Tasks, unless};
use crate::platform::sync::plain::Mutex;

/// The default number of bytes prefetched per partition for a reader.
pub(crate) const READ_AHEAD_DEFAULT: u32 = 1 << 20;
/// The delay before the nodes are tried again after all of them have failed.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest time a node may hold a long poll before it responds.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// The response size of a long-poll fetch. It is small because many readers may be waiting at once.
const WAITED_BYTES: u32 = 64 << 10;
/// The limit on concurrent catch-up fetches, each of which may return a full read-ahead buffer.
const HAULS: usize = 8;

/// The known addresses and leaders of the cluster, and the RPC client that connects to them.
#[derive(Debug)]
pub(crate) struct Routes {
    peers: Peers,
    seeds: Vec<String>,
    patience: Duration,
    /// The number of bytes prefetched per partition for a reader.
    ahead: usize,
    /// The fetch and lookup tasks that run on behalf of readers.
    tasks: Tasks,
    /// The cached members and leaders. The lock guards only this field.
    known: Mutex<Known>,
    /// Notified when an RPC fails, as a hint that the cached metadata should be refreshed from another node.
    doubt: tokio::sync::Notify,
    hauls: Semaphore,
}

/// The last known members and shard leaders of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    pub(crate) cluster: u128,
    pub(crate) members: BTreeMap<NodeId, String>,
    /// The leader of each shard, indexed by shard ID.
    pub(crate) leaders: Vec<Option<NodeId>>,
}

impl Routes {
    /// Creates a router whose tasks run on the current tokio runtime.
    pub(crate) fn new(peers: Peers, seeds: Vec<String>, patience: Duration, ahead: usize) -> Arc<Self> {
        let (known, doubt) = Default::default();
        Arc::new(Self {
            peers,
            seeds,
            patience,
            ahead,
            tasks: Tasks::new(),
            known,
            doubt,
            hauls: Semaphore::new(HAULS),
        })
    }

    /// Aborts all requests in flight and closes all connections.
    pub(crate) fn hang_up(&self) {
        self.tasks.abort();
        self.peers.hang_up();
    }

    /// Returns the longest time a request waits for the cluster.
    pub(crate) fn patience(&self) -> Duration {
        self.patience
    }

    /// Returns a fetcher that reads a partition from any node that stores it.
    pub(crate) fn to(
        self: &Arc<Self>,
        shard: ShardId,
        partition: &TopicPartition,
        place: Place,
    ) -> Arc<dyn OtherReplicas> {
        Arc::new(Afar { routes: Arc::clone(self), partition: partition.clone(), place: raw(place), shard })
    }

    /// Waits until an RPC sent with `try_at` fails.
    pub(crate) async fn until_doubt(&self) {
        self.doubt.notified().await;
    }

    pub(crate) fn known(&self) -> Known {
        self.known.lock().clone()
    }

    pub(crate) fn note(&self, known: Known) {
        *self.known.lock() = known;
    }

    /// Returns the addresses to try for a shard, in order: its leader, the other members, then the seeds.
    pub(crate) fn nodes(&self, shard: ShardId) -> Vec<String> {
        let known = self.known.lock();
        let leader = known.leaders.get(shard as usize).copied().flatten().and_then(|leader| known.members.get(&leader));
        let all = leader.into_iter().chain(known.members.values()).chain(&self.seeds);
        let mut named = BTreeSet::new();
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
        patience: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.peers.call(address, lane, encode(request), patience).await
    }

    /// Sends a request to one node. On failure, signals that the cached metadata may be stale and returns `None`, so
    /// that the caller can try the next node.
    pub(crate) async fn try_at(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        patience: Duration,
    ) -> Option<Vec<u8>> {
        let answer = self.call(address, lane, request, patience).await;
        if answer.is_err() {
            self.doubt.notify_one();
        }
        answer.ok()
    }

    /// Tries the nodes in turn, each with the given timeout, until `accept` returns `Some` for a response.
    ///
    /// # Errors
    /// [`Error::Timeout`] if no response is accepted before the deadline `late`.
    pub(crate) async fn ask_around<T: DeserializeOwned, R>(
        &self,
        shard: ShardId,
        request: &Request,
        patience: Duration,
        late: Instant,
        accept: impl Fn(T) -> Option<R>,
    ) -> Result<R> {
        loop {
            for address in self.nodes(shard) {
                let left = late.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(self.unreached());
                }
                let answer = self.try_at(&address, Lane::Bulk, request, patience.min(left)).await;
                if let Some(accepted) = answer.and_then(|answer| decode(&answer)).and_then(&accept) {
                    return Ok(accepted);
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the error for a request that no node answered within the request timeout.
    pub(crate) fn unreached(&self) -> Error {
        let way_out =
            "try again; if no node is ever reached, check that the seeds use the cluster port, not the Kafka port";
        Error::Timeout { what: "waiting for a response from the cluster", after: self.patience, way_out }
    }

    /// Runs `work` on the router's runtime and blocks the calling thread until it finishes.
    ///
    /// # Errors
    /// The error of `work`, or [`Error::Closed`] if the runtime has stopped.
    pub(crate) fn wait_here<T: Send + 'static>(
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
struct Afar {
    routes: Arc<Routes>,
    partition: TopicPartition,
    place: RawPlace,
    shard: ShardId,
}

impl Source for Afar {
    fn read_ahead(&self) -> usize {
        self.routes.ahead
    }

    fn feed(&self, feed: Arc<Feed>) {
        let fed = Fed(feed);
        self.routes.tasks.spawn(self.clone().fetch(fed));
    }

    fn offset_of(&self, start: Start) -> Result<Told<Offset>> {
        self.find_out(Request::Visit(Visit::Find(self.place, start)))
    }

    fn time_of_next(&self, from: Offset) -> Result<Told<Option<Timestamp>>> {
        self.find_out(Request::Visit(Visit::TimeOfNext(self.place, from)))
    }
}

impl OtherReplicas for Afar {
    fn standing(&self, ids: &[i64], epoch: i16) -> Result<Result<Standing, i16>> {
        self.find_out(Request::Standing { place: self.place, ids: ids.to_vec(), epoch })
    }
}

/// A guard for a reader's prefetch buffer. Dropping it fails the reader with [`Error::Closed`].
struct Fed(Arc<Feed>);

impl Drop for Fed {
    fn drop(&mut self) {
        self.0.fail(Error::Closed { what: "the broker" });
    }
}

impl Afar {
    fn find_out<T: DeserializeOwned + Send + 'static>(&self, request: Request) -> Result<T> {
        let (routes, shard) = (Arc::clone(&self.routes), self.shard);
        self.routes.wait_here(async move {
            let late = Instant::now() + routes.patience;
            // Try the next node on any error: a lagging node may not know the topic yet.
            let accept = |told: Result<T, Fault>| told.ok();
            routes.ask_around(shard, &request, TRY, late, accept).await
        })
    }

    /// Fills a reader's prefetch buffer until the reader is dropped. Stays with one node until it fails, then tries the
    /// next.
    async fn fetch(self, fed: Fed) {
        let (feed, routes) = (&*fed.0, &*self.routes);
        let (mut next, mut failing) = (0, None);
        while let Some(from) = feed.until_room().await {
            let nodes = routes.nodes(self.shard);
            let address = &nodes[next % nodes.len()];
            let asking = async {
                let is_behind = feed.is_behind();
                let _turn = if is_behind { routes.hauls.acquire().await.ok() } else { None };
                let (bytes, hold) =
                    if is_behind { (feed.ahead() as u32, Duration::ZERO) } else { (WAITED_BYTES, HOLD) };
                let read = Visit::Read { place: self.place, from, bytes, hold_ms: hold.as_millis() as u32 };
                let lane = if is_behind { Lane::Bulk } else { Lane::News };
                // After a failure allow more time: the next batch may be much larger than the requested size.
                let patience = if failing.is_some() { HAUL } else { try_with(bytes as usize) + hold };
                routes.try_at(address, lane, &Request::Visit(read), patience).await
            };
            let Some(answer) = unless(feed.until_left(), asking).await else { return };
            match answer.and_then(|answer| decode(&answer)) {
                Some(Portion::Some { log, next, batches }) => {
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
                Some(Portion::OutOfRange(log)) => {
                    let (partition, first, end) = (self.partition.clone(), log.start, log.end);
                    return feed.fail(Error::OffsetOutOfRange { partition, offset: from, first, end });
                }
                Some(Portion::Elsewhere) | None => {}
            }
            next += 1;
            if failing.get_or_insert_with(Instant::now).elapsed() > routes.patience {
                return feed.fail(routes.unreached());
            }
            if next % nodes.len() == 0 {
                sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
impl Routes {
    /// Returns a router that knows no nodes.
    pub(crate) fn nowhere() -> Arc<Self> {
        use crate::cluster::rpc::transport::Sockets;
        use crate::cluster::rpc::{Hello, PeerSecurity};
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let peers = Peers::new(Arc::new(Sockets), Hello { cluster: 0, node: 0 }, PeerSecurity::Insecure);
        runtime.block_on(async { Self::new(peers, Vec::new(), TRY, 1) })
    }
}
