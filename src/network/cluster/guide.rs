//! A visitor's way to the nodes: who is there, who leads, and who is asked next where one does not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam::channel;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::config::Start;
use crate::error::{Error, Result};
use crate::fs::Fs;
use crate::log::remote::{Feed, Received, Remote, Source, Told};
use crate::network::cluster::carrier::Courier;
use crate::network::cluster::node::TRY;
use crate::network::cluster::proposals::Proposals;
use crate::network::cluster::request::{Fault, Request, decode, encode};
use crate::network::cluster::status::ClusterStatus;
use crate::network::cluster::visit::{Portion, View, Visit};
use crate::network::future::unless;
use crate::network::peer::{CallError, Lane, Peers};
use crate::network::raft::command::{Origin, RawPlace};
use crate::network::raft::{NodeId, ShardId};
use crate::parcel::Parcel;
use crate::replication::{Change, Place, Replica, Replication};
use crate::submission::{Completion, Submission};
use crate::sync::plain::Mutex;
use crate::types::{Offset, Timestamp, TopicPartition};

/// How long to wait before a node is asked again.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a node may wait for something to tell.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// How much is sent to somebody who has waited for it. Many may wait at once.
const WAITED_BYTES: u32 = 64 << 10;
/// So many fetch what has long been there at once: each of them gets as much as may lie ready for a reader.
const HAULS: usize = 8;

/// What a visitor knows of the nodes.
pub(crate) struct Guide {
    this: Weak<Self>,
    peers: Peers,
    seeds: Vec<String>,
    /// This visitor's number, by which what it asks for is known.
    visitor: NodeId,
    fs: Arc<dyn Fs>,
    proposals: Arc<Proposals>,
    /// Bytes that may lie ready for a reader.
    ahead: usize,
    handle: Handle,
    /// Guards only itself.
    known: Mutex<Known>,
    /// Somebody was not answered: perhaps others know more.
    doubt: tokio::sync::Notify,
    hauls: Semaphore,
}

#[derive(Debug, Default)]
struct Known {
    cluster: u128,
    members: BTreeMap<NodeId, String>,
    leaders: Vec<Option<NodeId>>,
}

impl Guide {
    /// Runs on the current runtime, and draws its numbers from `fs`.
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        peers: Peers,
        seeds: Vec<String>,
        patience: Duration,
        ahead: usize,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            peers,
            seeds,
            visitor: fs.random() | Origin::VISITOR,
            fs,
            proposals: Arc::new(Proposals::new(patience)),
            ahead,
            handle: Handle::current(),
            known: Mutex::default(),
            doubt: tokio::sync::Notify::new(),
            hauls: Semaphore::new(HAULS),
        })
    }

    pub(crate) fn visitor(&self) -> NodeId {
        self.visitor
    }

    /// What is to be decided.
    pub(crate) fn proposals(&self) -> &Arc<Proposals> {
        &self.proposals
    }

    /// Waits until somebody was not answered.
    pub(crate) async fn until_doubt(&self) {
        self.doubt.notified().await;
    }

    /// Notes who is there, and who leads.
    pub(crate) fn note(&self, view: &View) {
        let (members, leaders) = (view.members.iter().cloned().collect(), view.leaders.clone());
        *self.known.lock() = Known { cluster: view.cluster, members, leaders };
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
    async fn try_at(&self, address: &str, lane: Lane, request: &Request, patience: Duration) -> Option<Vec<u8>> {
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
        Error::Timeout { what: "an answer from the cluster", after: self.proposals.patience(), way_out }
    }

    /// Waits as a thread for what is done on the runtime.
    ///
    /// # Errors
    /// Its own, and [`Error::Closed`].
    fn wait_here<T: Send + 'static>(&self, work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        let (sender, receiver) = channel::bounded(1);
        self.handle.spawn(async move {
            // Who has asked waits for it.
            let _ = sender.send(work.await);
        });
        // Nobody does anything on a runtime that has ended.
        receiver.recv().unwrap_or(Err(Error::Closed { what: "the broker" }))
    }

    /// How the cluster is, as a node says that answers; what was last known where none does.
    pub(crate) fn status(&self) -> ClusterStatus {
        let Some(this) = self.this.upgrade() else { return ClusterStatus::default() };
        let asked = self.wait_here(async move {
            let (request, late) = (Request::Visit(Visit::Status), Instant::now() + 2 * TRY);
            this.ask_around(0, &request, TRY, late, Some).await
        });
        asked.unwrap_or_else(|error| {
            let known = self.known.lock();
            ClusterStatus::last_known(known.cluster, &known.members, &error)
        })
    }
}

impl fmt::Debug for Guide {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guide").field("seeds", &self.seeds).field("known", &self.known).finish_non_exhaustive()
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

    /// It never coordinates anything.
    fn term(&self) -> Option<u64> {
        None
    }

    fn replica(&self, partition: &TopicPartition, place: Place) -> Replica {
        let replica = self.proposals.replica(partition, place);
        let guide = self.this.upgrade().expect("whoever asks has it");
        let (partition, place) = (partition.clone(), (place.0.0, place.1));
        let source = Arc::new(Afar { guide, partition, place, shard: replica.shard });
        Replica { remote: Some(Arc::new(Remote::new(source, self.ahead))), ..replica }
    }

    fn is_visitor(&self) -> bool {
        true
    }
}

impl Courier for Guide {
    fn coordinator(&self) -> Option<NodeId> {
        self.known.lock().leaders.first().copied().flatten()
    }

    async fn ask(self: &Arc<Self>, coordinator: NodeId, request: &Request, patience: Duration) -> Option<Vec<u8>> {
        let address = self.known.lock().members.get(&coordinator).cloned()?;
        self.try_at(&address, Lane::News, request, patience).await
    }

    fn draw_seat(&self) -> u64 {
        self.fs.random()
    }

    fn proposals(&self) -> &Arc<Proposals> {
        Self::proposals(self)
    }
}

/// A partition that the nodes have.
#[derive(Clone, Debug)]
struct Afar {
    guide: Arc<Guide>,
    partition: TopicPartition,
    place: RawPlace,
    shard: ShardId,
}

impl Source for Afar {
    fn feed(&self, feed: Arc<Feed>) {
        let fed = Fed(feed);
        self.guide.handle.spawn(self.clone().fetch(fed));
    }

    fn offset_of(&self, start: Start) -> Result<Told<Offset>> {
        self.find_out(Visit::Find(self.place, start))
    }

    fn time_of_next(&self, from: Offset) -> Result<Told<Option<Timestamp>>> {
        self.find_out(Visit::TimeOfNext(self.place, from))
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
    fn find_out<T: DeserializeOwned + Send + 'static>(&self, visit: Visit) -> Result<Told<T>> {
        let (guide, shard) = (Arc::clone(&self.guide), self.shard);
        self.guide.wait_here(async move {
            let late = Instant::now() + guide.proposals.patience();
            // One that is behind may not know the topic yet.
            let accept = |told: Result<Told<T>, Fault>| told.ok();
            guide.ask_around(shard, &Request::Visit(visit), TRY, late, accept).await
        })
    }

    /// Fetches for a reader until that has left. It stays with a node that answers, and else goes on to the next.
    async fn fetch(self, fed: Fed) {
        let (feed, guide) = (&*fed.0, &*self.guide);
        let (mut next, mut failing) = (0, None);
        while let Some(from) = feed.until_room().await {
            let nodes = guide.nodes(self.shard);
            let address = &nodes[next % nodes.len()];
            let asking = async {
                let is_behind = feed.is_behind();
                let _turn = if is_behind { guide.hauls.acquire().await.ok() } else { None };
                let (bytes, hold) =
                    if is_behind { (feed.ahead() as u32, Duration::ZERO) } else { (WAITED_BYTES, HOLD) };
                let read = Visit::Read { place: self.place, from, bytes, hold_ms: hold.as_millis() as u32 };
                let lane = if is_behind { Lane::Bulk } else { Lane::News };
                guide.try_at(address, lane, &Request::Visit(read), TRY + hold).await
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
            if failing.get_or_insert_with(Instant::now).elapsed() > guide.proposals.patience() {
                return feed.fail(guide.unreached());
            }
            if next % nodes.len() == 0 {
                sleep(PAUSE).await;
            }
        }
    }
}
