//! The way to the nodes that have a shard, for whoever has not: who leads, and who is asked next where one does not answer.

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

/// Bytes of a partition that may lie ready for a reader, unless somebody says otherwise.
pub(crate) const READ_AHEAD_DEFAULT: u32 = 1 << 20;
/// How long to wait before a node is asked again.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a node may wait for something to tell.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// How much is sent to somebody who has waited for it. Many may wait at once.
const WAITED_BYTES: u32 = 64 << 10;
/// So many fetch what has long been there at once: each of them gets as much as may lie ready for a reader.
const HAULS: usize = 8;

/// Where the nodes are, and connections to them.
#[derive(Debug)]
pub(crate) struct Routes {
    peers: Peers,
    seeds: Vec<String>,
    patience: Duration,
    /// Bytes that may lie ready for a reader.
    ahead: usize,
    /// What is done for readers.
    tasks: Tasks,
    /// Guards only itself.
    known: Mutex<Known>,
    /// Somebody was not answered: perhaps others know more.
    doubt: tokio::sync::Notify,
    hauls: Semaphore,
}

/// Who was there, and who led, when somebody last said so.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    pub(crate) cluster: u128,
    pub(crate) members: BTreeMap<NodeId, String>,
    /// By shard.
    pub(crate) leaders: Vec<Option<NodeId>>,
}

impl Routes {
    /// Runs on the current runtime.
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

    /// Ends what is under way, and closes all connections.
    pub(crate) fn hang_up(&self) {
        self.tasks.abort();
        self.peers.hang_up();
    }

    /// How long somebody waits for the cluster at most.
    pub(crate) fn patience(&self) -> Duration {
        self.patience
    }

    /// A partition of a shard, on whichever nodes have it.
    pub(crate) fn to(
        self: &Arc<Self>,
        shard: ShardId,
        partition: &TopicPartition,
        place: Place,
    ) -> Arc<dyn OtherReplicas> {
        Arc::new(Afar { routes: Arc::clone(self), partition: partition.clone(), place: raw(place), shard })
    }

    /// Waits until somebody was not answered.
    pub(crate) async fn until_doubt(&self) {
        self.doubt.notified().await;
    }

    pub(crate) fn known(&self) -> Known {
        self.known.lock().clone()
    }

    pub(crate) fn note(&self, known: Known) {
        *self.known.lock() = known;
    }

    /// Where to ask, as long as nobody answers: first whoever leads a shard, then the others.
    pub(crate) fn nodes(&self, shard: ShardId) -> Vec<String> {
        let known = self.known.lock();
        let leader = known.leaders.get(shard as usize).copied().flatten().and_then(|leader| known.members.get(&leader));
        let all = leader.into_iter().chain(known.members.values()).chain(&self.seeds);
        let mut named = BTreeSet::new();
        all.filter(|address| named.insert(*address)).cloned().collect()
    }

    /// Asks one node.
    ///
    /// # Errors
    /// Why it has no answer.
    pub(crate) async fn call(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        patience: Duration,
    ) -> Result<Vec<u8>, CallError> {
        self.peers.call(address, lane, encode(request), patience).await
    }

    /// The same, for whoever goes on to another one where it has no answer.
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

    /// Asks one node after the other until one has an answer that `accept` takes, each for so long.
    ///
    /// # Errors
    /// [`Error::Timeout`] if there was none until `late`.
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

    /// What those are told who have waited too long for any node.
    pub(crate) fn unreached(&self) -> Error {
        let way_out =
            "try again; where no node is ever reached, check the seeds: they are addresses of the cluster's own port";
        Error::Timeout { what: "an answer from the cluster", after: self.patience, way_out }
    }

    /// Waits as a thread for what is done on the runtime.
    ///
    /// # Errors
    /// Its own, and [`Error::Closed`].
    pub(crate) fn wait_here<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = channel::bounded(1);
        self.tasks.spawn(async move {
            // Who has asked waits for it.
            let _ = sender.send(work.await);
        });
        // Nobody does anything on a runtime that has ended.
        blocking(|| receiver.recv()).unwrap_or(Err(Error::Closed { what: "the broker" }))
    }
}

/// A partition that the nodes have.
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

/// Who is fed. Where nobody does it any more the reader is told.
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
            // One that is behind may not know the topic yet.
            let accept = |told: Result<T, Fault>| told.ok();
            routes.ask_around(shard, &request, TRY, late, accept).await
        })
    }

    /// Fetches for a reader until that has left. It stays with a node that answers, and else goes on to the next.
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
                // The next batch may be much longer than what was asked for.
                let patience = if failing.is_some() { HAUL } else { try_with(bytes as usize) + hold };
                routes.try_at(address, lane, &Request::Visit(read), patience).await
            };
            let Some(answer) = unless(feed.until_left(), asking).await else { return };
            match answer.and_then(|answer| decode(&answer)) {
                Some(Portion::Some { log, next, batches }) => {
                    let batches: Result<Vec<_>, _> =
                        batches.into_iter().map(|batch| Received::check(batch.into())).collect();
                    // Others have more than a node that is behind.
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
    /// To nobody.
    pub(crate) fn nowhere() -> Arc<Self> {
        use crate::cluster::rpc::transport::Sockets;
        use crate::cluster::rpc::{Hello, PeerSecurity};
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let peers = Peers::new(Arc::new(Sockets), Hello { cluster: 0, node: 0 }, PeerSecurity::Insecure);
        runtime.block_on(async { Self::new(peers, Vec::new(), TRY, 1) })
    }
}
