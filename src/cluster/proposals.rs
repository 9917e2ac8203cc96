//! Queues of the batches and control commands that this node proposes to the shard leaders.
//!
//! Each shard has one queue with at most one request in flight. A request carries everything queued so far, so many
//! small batches become one Raft entry and one fsync per node. An unanswered request is retried on the current leader
//! with the same [request ID](crate::cluster::raft::command::RequestId), so it is applied only once.
//!
//! After a split, the parent's queue passes the proposals for the child on between two requests. Until then it also takes
//! the new ones, so the proposals for one partition stay in order.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::batch::HEADER_LEN;
use crate::broker::partition::append_request::{AppendRequest, Completion, FailureLatch};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::replication::{ControlCommand, NodeHooks, Releases, Replica, ReplicaCounts, Replication};
use crate::broker::topic::knowledge::{self, Freshness};
use crate::cluster::append_only::AppendOnly;
use crate::cluster::compat::FeatureLevels;
use crate::cluster::confirmation::{CUT_OFF_AGE, Confirmation};
use crate::cluster::extra_checks::ExtraChecks;
use crate::cluster::majority_clock::MajorityClock;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Fault, Request, decode};
use crate::cluster::queue_placement;
use crate::cluster::raft::ShardId;
use crate::cluster::raft::command::{ApplyResult, Item, raw};
use crate::cluster::raft::state_machine::{ResumePoints, ShardState};
use crate::cluster::router::Router;
use crate::cluster::rpc::Lane;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::{Layout, ShardKey};
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition, TopicPartition};
use crate::platform::runtime_thread;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use crate::platform::time::Deadline;
use crate::ring::{Notify, pause_between_polls};

/// The size limit, in bytes, of the proposals that are sent to a Raft leader in one request. A single larger proposal
/// is sent alone.
const REQUEST_BYTES: usize = 1 << 20;
/// The largest difference in age between the proposals of one request. They all time out with the oldest.
const REQUEST_AGE_SPAN: Duration = Duration::from_secs(1);
/// The size of the largest record batch that a cluster accepts. An RPC frame holds 8 MiB, and may carry 1 MiB of other
/// data besides the batch.
pub(crate) const BATCH_BYTES_MAX: usize = 6 << 20;
/// The number of partitions from which the nodes create a new topic's files before the topic is proposed. A smaller topic
/// takes a few milliseconds, and its creation should not wait for a node that is down.
const PREPARED_PARTITIONS_MIN: u32 = 32;

/// How long a change of a topic waits for the other nodes to apply it.
const FOLLOWER_WAIT: Duration = Duration::from_secs(1);
/// How long a node without a replica may take to hear of a shard's next leader, including the election.
const LEADER_WAIT: Duration = Duration::from_secs(15);

/// How long a new queue waits for the first placement of a new cluster.
const PLACEMENT_WAIT: Duration = Duration::from_secs(3);

/// The time within which a shard that has a quorum replaces its leader (P12).
const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);

/// The queues of writes that a node has yet to propose to the Raft leaders, one queue per shard (Raft
/// group).
#[derive(Debug)]
pub(crate) struct Proposals {
    /// The queues, indexed by shard. Empty until the shards are known.
    queues: AppendOnly<ProposalQueue>,
    /// The first layout that was known. There is a queue for each shard that has appeared since.
    layout: OnceLock<Layout>,
    /// Notified when the per-shard proposal queues are created, or when shutdown comes before their creation.
    opened: Notify,
    /// The error returned for new proposals after the queues are closed. The lock is held while a proposal is put into
    /// a queue, or moved to another.
    ended: Mutex<Option<Error>>,
    routes: Arc<Router>,
    open: Arc<PendingCount>,
    /// The same for the internal topics, and the IDs of those that have been opened. That lock guards only the IDs.
    open_internal: Arc<PendingCount>,
    internal_topics: Mutex<SortedSet<u128>>,
    pub(crate) levels: FeatureLevels,
    pub(crate) clock: MajorityClock,
    pub(crate) extra_checks: ExtraChecks,
    is_disk_full: AtomicBool,
    /// The last time at which the node's tasks were seen to run. The lock guards only this field.
    pulse_at: Mutex<Option<Instant>>,
    /// The time by which a new node has usually joined its cluster.
    pub(crate) join_due: Deadline,
    /// The addresses of the other members that were in sync with the metadata shard at the last check. The lock guards only
    /// this field.
    followers: Mutex<Vec<String>>,
    /// The metadata shard's state.
    pub(crate) metadata: OnceLock<Weak<ShardState>>,
}

/// The number of proposals with records that have no result yet, with a notification for when it reaches zero.
#[derive(Debug)]
struct PendingCount {
    count: AtomicUsize,
    none: Notify,
}

impl PendingCount {
    fn new() -> Arc<Self> {
        Arc::new(Self { count: AtomicUsize::new(0), none: Notify::new() })
    }

    /// Blocks until the count is zero. Returns `false` if the deadline passes first.
    fn wait(&self, deadline: Deadline) -> bool {
        // Relaxed: the count is read after the waiter is armed, and the fence in arming orders the read.
        self.none.wait(deadline, || (self.count.load(Ordering::Relaxed) == 0).then_some(())).is_some()
    }
}

/// A guard that counts one proposal as pending until it is dropped.
#[derive(Debug)]
struct PendingGuard(Arc<PendingCount>);

impl PendingGuard {
    fn new(open: &Arc<PendingCount>) -> Self {
        // Relaxed: a thread that waits for zero has already stopped new proposals.
        open.count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(open))
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        // Relaxed: `notify_all` provides the fence for the waiters.
        if self.0.count.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.none.notify_all();
        }
    }
}

/// The queue of writes waiting to be proposed to one shard (Raft group), with this node's cached view of the shard's
/// leadership and health.
#[derive(Debug)]
pub(crate) struct ProposalQueue {
    places: Arc<ResumePoints>,
    waiting: Mutex<VecDeque<Proposal>>,
    /// The number of shards when this queue last passed on its children's proposals.
    shards_seen: AtomicUsize,
    queued: tokio::sync::Notify,
    pub(crate) confirmation: Confirmation,
    /// The time until which calls wait for the router to learn the shard's leader.
    leader_due: Mutex<Deadline>,
    /// True while this node is in contact with a quorum of the shard's voters.
    has_majority: AtomicBool,
    /// The last time at which `has_majority` was found to be true. The lock guards only this field.
    majority_at: Mutex<Option<Instant>>,
    are_all_in_sync: AtomicBool,
    /// The result of the last in-sync replica check. The lock guards only this field.
    replica_counts: Mutex<ReplicaCounts>,
    /// The term in which this node leads the shard, or 0 if it is not the leader.
    term: AtomicU64,
    /// The index of the last Raft entry whose commit was reported to a caller on this node. This node may not have
    /// applied that entry yet.
    acked_index: AtomicU64,
    /// Whether the shard's records are read from this node or from other nodes. The lock guards only this field.
    locality: Mutex<Locality>,
}

/// Where a shard's records are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Locality {
    /// The shard's records are read from this node's own replica.
    Local,
    /// The shard's records are read from other nodes, because this node has no replica or its replica is still catching
    /// up.
    Remote,
}

/// One operation, such as an append, that waits to be committed through Raft, with the handle through which its caller
/// gets the result.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) item: Item,
    key: ShardKey,
    pub(crate) since: Instant,
    /// The handle through which the proposal's caller gets the result. `None` once the result has been delivered.
    responder: Option<Responder>,
    /// The guard that makes shutdown wait for this proposal. `None` if shutdown need not wait.
    _pending: Option<PendingGuard>,
}

#[derive(Debug)]
enum Responder {
    /// A producer that waits for the offsets of its batch of `count` records.
    Batch {
        completion: Arc<Completion>,
        count: u32,
    },
    Other(Arc<ProposalResult>),
}

/// The pending result of a proposal other than a record batch.
#[derive(Debug)]
pub(crate) struct ProposalResult {
    outcome: OnceLock<Result<u64>>,
    done: Notify,
}

impl ProposalResult {
    /// Blocks the calling thread until the proposal has a result.
    ///
    /// # Errors
    /// As [`wait`](Self::wait).
    pub(crate) fn wait_blocking(&self) -> Result<u64> {
        self.done.wait(Deadline::never(), || self.outcome.get().cloned()).expect("there is no deadline")
    }

    /// Waits asynchronously until the proposal has a result.
    ///
    /// # Errors
    /// The reason why the proposal was rejected, or a timeout if it was not committed in time.
    pub(crate) async fn wait(&self) -> Result<u64> {
        self.done.until(|| self.outcome.get().cloned()).await
    }
}

impl Proposal {
    /// Returns whether this proposal is a control command, such as a topic creation, and not a record batch. The caller
    /// of a control command expects the change to be visible on this node when the call returns.
    pub(crate) fn is_change(&self) -> bool {
        matches!(self.responder, Some(Responder::Other(_)))
    }

    /// Delivers the result to the proposer.
    pub(crate) fn complete(mut self, result: Result<u64>) {
        self.answer(result);
    }

    /// Fails a batch if an earlier batch of its producer has failed, and returns whether it did.
    fn fail_with_predecessor(&mut self) -> bool {
        let Some(Responder::Batch { completion, .. }) = &self.responder else { return false };
        let failure = completion.latch().and_then(FailureLatch::failure).cloned();
        failure.map(|error| self.answer(Err(error))).is_some()
    }

    fn answer(&mut self, result: Result<u64>) {
        match self.responder.take() {
            None => {}
            Some(Responder::Batch { completion, count }) => {
                let outcome = result.map(|base| base..base + u64::from(count));
                completion.complete(outcome.map_err(|error| (error, batch_of(&mut self.item))));
                completion.done().notify_all();
            }
            Some(Responder::Other(answer)) => {
                let is_first = answer.outcome.set(result).is_ok();
                debug_assert!(is_first, "a proposal was completed twice");
                answer.done.notify_all();
            }
        }
    }
}

impl Drop for Proposal {
    /// Fails a proposal that is still in flight at shutdown, so that its caller does not wait forever.
    fn drop(&mut self) {
        self.answer(Err(quorum_timeout(self.since.elapsed())));
    }
}

/// Takes the batch out of a failed append, so that the caller can send it elsewhere.
fn batch_of(item: &mut Item) -> Vec<u8> {
    match item {
        Item::Append { batch, .. } => std::mem::take(batch).into(),
        _ => Vec::new(),
    }
}

/// Returns the error for a proposal that was not committed within `after`.
fn quorum_timeout(after: Duration) -> Error {
    let way_out = "the request may still be committed, so check before retrying; `cluster().status()` shows which nodes are out of sync";
    Error::Timeout { what: "reaching a majority of the cluster", after, way_out }
}

impl Proposals {
    pub(crate) fn new(routes: Arc<Router>) -> Self {
        Self {
            queues: AppendOnly::default(),
            layout: OnceLock::new(),
            opened: Notify::new(),
            ended: Mutex::new(None),
            routes,
            open: PendingCount::new(),
            open_internal: PendingCount::new(),
            internal_topics: Mutex::default(),
            levels: FeatureLevels::new(),
            clock: MajorityClock::default(),
            extra_checks: ExtraChecks::new(),
            is_disk_full: AtomicBool::new(false),
            pulse_at: Mutex::new(None),
            join_due: Deadline::after(Duration::from_secs(10)),
            followers: Mutex::default(),
            metadata: OnceLock::new(),
        }
    }

    pub(crate) fn router(&self) -> &Router {
        &self.routes
    }

    /// Fails with the reason why the queues are closed, if they are.
    pub(crate) fn check_running(&self) -> Result<()> {
        self.ended.lock().clone().map_or(Ok(()), Err)
    }

    /// Records that the node's tasks are running.
    pub(crate) fn record_pulse(&self) {
        *self.pulse_at.lock() = Some(Instant::now());
    }

    /// Returns for how long the node's tasks have not run.
    pub(crate) fn stalled_for(&self) -> Duration {
        self.pulse_at.lock().map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Returns the [lease](Confirmation::lease) in the metadata shard.
    pub(crate) fn lease(&self) -> Option<u64> {
        self.queues.get(0)?.confirmation.lease()
    }

    /// Returns the freshness of one shard, or of all together. A shard that is read from other nodes is current.
    pub(crate) fn freshness(&self, shard: Option<ShardKey>) -> Freshness {
        let of = |shard: ShardId| match self.queue(shard) {
            queue if shard != 0 && queue.is_remote() => Freshness::Current,
            queue => queue.confirmation.freshness(),
        };
        let freshness = match shard {
            _ if self.queues.is_empty() => self.join_due.left().map_or(Freshness::Unknown, |_| Freshness::CatchingUp),
            Some(shard) => of(self.layout().shard_of(shard)),
            None => (0..self.layout().shards).map(of).fold(Freshness::Current, Freshness::max),
        };
        if freshness > Freshness::Stale && self.check_running().is_err() { Freshness::Stale } else { freshness }
    }

    /// Records whether the router knows the leader of `shard`.
    pub(crate) fn note_route(&self, shard: ShardId) {
        if self.routes.leader_address(shard).is_some() {
            *self.queue(shard).leader_due.lock() = Deadline::after(LEADER_WAIT);
        }
    }

    /// Returns a number that grows whenever a write of this node is acknowledged.
    pub(crate) fn write_mark(&self) -> u64 {
        self.queues.iter().map(ProposalQueue::acked_index).sum()
    }

    /// Records the addresses of the other members that are in sync with the metadata shard.
    pub(crate) fn set_followers(&self, addresses: Vec<String>) {
        *self.followers.lock() = addresses;
    }

    /// Records whether this node's disk is full.
    pub(crate) fn set_disk_full(&self, is_full: bool) {
        // Relaxed: the flag is refreshed periodically and publishes no other memory.
        self.is_disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Creates the queues of the shards in `layout` that have none yet, and routes proposals by that layout. For each of
    /// them, `places` gives the saved state from which its partitions are opened, and where its records are read.
    pub(crate) fn open(&self, layout: Layout, places: impl IntoIterator<Item = (Arc<ResumePoints>, Locality)>) {
        let queue = |(places, locality)| {
            let (waiting, queued, has_majority, are_all_in_sync, replica_counts, term, acked_index) =
                Default::default();
            let (shards_seen, locality) = (AtomicUsize::new(layout.shards as usize), Mutex::new(locality));
            ProposalQueue {
                places,
                waiting,
                shards_seen,
                queued,
                has_majority,
                confirmation: Confirmation::new(),
                leader_due: Mutex::new(Deadline::after(LEADER_WAIT)),
                majority_at: Mutex::new(None),
                are_all_in_sync,
                replica_counts,
                term,
                acked_index,
                locality,
            }
        };
        self.layout.get_or_init(|| layout);
        self.queues.extend(places.into_iter().map(queue));
        assert_eq!(self.queues.len(), layout.shards as usize, "each shard needs one proposal queue");
        self.queues.iter().for_each(|queue| queue.queued.notify_one());
        self.opened.notify_all();
    }

    /// Returns the current layout, which has no shards until the queues are open.
    pub(crate) fn layout(&self) -> Layout {
        let shards = self.queues.len() as u32;
        self.layout.get().unwrap_or(&Layout::plain(1)).with_shards(shards)
    }

    /// Returns the proposal queue of a shard.
    ///
    /// # Panics
    /// If the queues are not open yet, or `shard` is out of range.
    pub(crate) fn queue(&self, shard: ShardId) -> &ProposalQueue {
        &self.queues[shard as usize]
    }

    fn queue_of(&self, key: ShardKey) -> &ProposalQueue {
        self.queue(self.layout().shard_of(key))
    }

    /// Returns the first queue in the lineage of `key` that has not passed its proposals on. Hold the lock of `ended`.
    fn queue_to_join(&self, key: ShardKey) -> Option<&ProposalQueue> {
        let mut lineage = self.layout().lineage(key).map(|shard| shard as usize);
        let mut queue = self.queues.get(lineage.next()?)?;
        // Relaxed: the lock of `ended` orders this with the store in `pass_on`.
        while let Some(next) = lineage.next().filter(|next| *next < queue.shards_seen.load(Ordering::Relaxed)) {
            queue = &self.queues[next];
        }
        Some(queue)
    }

    /// Moves the proposals for new children of `shard` to their queues. The shard must have no request in flight.
    fn pass_on(&self, shard: ShardId) {
        let (queue, shards) = (self.queue(shard), self.queues.len());
        // Relaxed: only this task changes the value.
        if queue.shards_seen.load(Ordering::Relaxed) < shards {
            let _ended = self.ended.lock();
            // Relaxed: see `queue_to_join`.
            queue.shards_seen.store(shards, Ordering::Relaxed);
            let waiting = std::mem::take(&mut *queue.waiting.lock());
            waiting.into_iter().for_each(|asked| self.queue_to_join(asked.key).unwrap_or(queue).push(asked));
        }
    }

    /// Waits until the queue of `shard` is not empty, then removes and returns as many proposals as fit in one request to
    /// the Raft leader (about 1 MiB, and at least one proposal). The previous request must have its results.
    pub(crate) async fn take(&self, shard: ShardId) -> Vec<Proposal> {
        let queue = self.queue(shard);
        loop {
            self.pass_on(shard);
            let mut taken = queue.take_some();
            if taken.is_empty() {
                queue.queued.notified().await;
            }
            // A batch must not get ahead of its predecessor's failure.
            taken.retain_mut(|proposal| !proposal.fail_with_predecessor());
            if !taken.is_empty() {
                return taken;
            }
        }
    }

    /// Returns the longest time a proposal waits for a quorum.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.routes.request_timeout()
    }

    /// Blocks until the per-shard proposal queues have been created or shut down. Fails after the configured
    /// `request_timeout`.
    fn wait_open(&self) -> Result<()> {
        let is_open = || (!self.queues.is_empty() || self.ended.lock().is_some()).then_some(());
        self.opened.wait(Deadline::after(self.request_timeout()), is_open).ok_or_else(|| self.timeout_error())
    }

    /// Queues `item` for a shard without blocking, and returns a handle to its result.
    pub(crate) fn propose(&self, shard: ShardKey, item: Item) -> Arc<ProposalResult> {
        let answer = Arc::new(ProposalResult { outcome: OnceLock::new(), done: Notify::new() });
        self.put(shard, item, Some(Responder::Other(Arc::clone(&answer))));
        answer
    }

    /// Queues `item`. Without a `responder`, it waits for the shard's next proposal.
    fn put(&self, key: ShardKey, item: Item, responder: Option<Responder>) {
        // Closing waits only for records. The last node of a cluster to shut down would wait in vain for anything that a
        // node proposes by itself, such as a placement, a trim or a coordinator's writer fence (a batch without records).
        let has_records = match &item {
            Item::Append { batch, .. } => batch.len() != HEADER_LEN,
            item => matches!(item, Item::Atomic { .. }),
        };
        let is_internal =
            matches!(&item, Item::Append { place: (topic, _), .. } if self.internal_topics.lock().contains(topic));
        let pending =
            has_records.then(|| PendingGuard::new(if is_internal { &self.open_internal } else { &self.open }));
        let is_awaited = responder.is_some();
        let asked = Proposal { item, key, since: Instant::now(), responder, _pending: pending };
        // Hold the lock until the proposal is queued, so that a concurrent `end` finds it there.
        let ended = self.ended.lock();
        let rejection = match (self.queue_to_join(key), &*ended) {
            (Some(queue), None) => {
                queue.waiting.lock().push_back(asked);
                drop(ended);
                if is_awaited {
                    queue.queued.notify_one();
                }
                return;
            }
            (_, Some(reason)) => reason.clone(),
            (None, None) => self.timeout_error(),
        };
        drop(ended);
        asked.complete(Err(rejection));
    }

    /// Closes the queues. Queued and future proposals fail with `reason`.
    pub(crate) fn end(&self, reason: &Error) {
        self.ended.lock().get_or_insert_with(|| reason.clone());
        self.opened.notify_all();
        for line in self.queues.iter() {
            let waiting = std::mem::take(&mut *line.waiting.lock());
            waiting.into_iter().for_each(|asked| asked.complete(Err(reason.clone())));
        }
    }

    /// Blocks until every pending proposal with records has a result. Returns `false` if the deadline passes first.
    pub(crate) fn wait_answered(&self, deadline: Deadline) -> bool {
        // The last node to stop has no quorum for the news that its members have left, or that its queues have closed. The next
        // start then finds what a kill would have left.
        const QUORUM_CHECK: Duration = Duration::from_secs(2);
        while !self.open_internal.wait(deadline.earlier(Deadline::after(QUORUM_CHECK)))
            && deadline.left().is_some()
            && self.has_majority()
        {}
        self.open.wait(deadline)
    }

    /// Returns the error for a proposal that was not committed within the request timeout.
    pub(crate) fn timeout_error(&self) -> Error {
        quorum_timeout(self.request_timeout())
    }
}

impl ProposalQueue {
    /// Records the term in which this node leads the shard, or `None` if it does not. Returns whether the value
    /// changed.
    pub(crate) fn set_term(&self, term: Option<u64>) -> bool {
        let term = term.unwrap_or(0);
        // Relaxed: code that acts on the term is ordered by the changelogs' writer fences.
        self.term.swap(term, Ordering::Relaxed) != term
    }

    /// Records that the commit of the Raft entry at `index` is about to be reported to a caller on this node.
    pub(crate) fn record_acked(&self, index: u64) {
        // Release: pairs with the Acquire in `acked_index`, so the index is recorded before a caller sees its result.
        self.acked_index.fetch_max(index, Ordering::Release);
    }

    /// Returns the index of the last Raft entry whose commit was reported to a caller on this node.
    pub(crate) fn acked_index(&self) -> u64 {
        // Acquire: pairs with the Release in `record_acked`.
        self.acked_index.load(Ordering::Acquire)
    }

    fn term(&self) -> Option<u64> {
        // Relaxed: code that acts on the term is ordered by the changelogs' writer fences.
        Some(self.term.load(Ordering::Relaxed)).filter(|term| *term > 0)
    }

    /// Returns whether the shard's records are read from other nodes.
    pub(crate) fn is_remote(&self) -> bool {
        *self.locality.lock() == Locality::Remote
    }

    /// Sets where the shard's records are read. Affects only partitions that are opened afterwards.
    pub(crate) fn set_locality(&self, locality: Locality) {
        *self.locality.lock() = locality;
    }

    /// Records whether this node is in contact with a quorum of the shard's voters.
    pub(crate) fn set_majority(&self, is_there: bool) {
        // Relaxed: the flag is refreshed periodically and publishes no other memory.
        if self.has_majority.swap(is_there, Ordering::Relaxed) {
            *self.majority_at.lock() = Some(Instant::now());
        }
    }

    pub(crate) fn has_majority(&self) -> bool {
        // Relaxed: the flag is refreshed periodically and publishes no other memory.
        self.has_majority.load(Ordering::Relaxed)
    }

    /// Records whether all replicas of the shard are in sync.
    pub(crate) fn set_all_in_sync(&self, are_they: bool) {
        // Relaxed: the flag is up to a second old anyway, and publishes no other memory.
        self.are_all_in_sync.store(are_they, Ordering::Relaxed);
    }

    /// Records how many of the shard's `voters` are in sync, including the leader.
    pub(crate) fn set_in_sync_count(&self, in_sync: usize, voters: usize) {
        *self.replica_counts.lock() = ReplicaCounts { in_sync, voters };
    }

    /// Returns the queued items that [may free space](Item::may_free_space).
    pub(crate) fn deletions(&self) -> Vec<Item> {
        self.waiting.lock().iter().map(|asked| &asked.item).filter(|item| item.may_free_space()).cloned().collect()
    }

    fn push(&self, proposal: Proposal) {
        self.waiting.lock().push_back(proposal);
        self.queued.notify_one();
    }

    fn take_some(&self) -> Vec<Proposal> {
        let mut waiting = self.waiting.lock();
        let mut bytes = 0;
        let mut fits = |asked: &Proposal| {
            bytes += asked.item.weight();
            bytes <= REQUEST_BYTES && asked.since.duration_since(waiting[0].since) <= REQUEST_AGE_SPAN
        };
        let count = waiting.iter().map_while(|asked| fits(asked).then_some(())).count().max(1).min(waiting.len());
        waiting.drain(..count).collect()
    }
}

/// Delivers to each proposal in `asked` its result from `decided`, the outcome of the Raft entry that carried them all.
/// If `decided` is an error, every proposal fails with it.
pub(crate) fn complete_all(asked: Vec<Proposal>, decided: Result<ApplyResult>) {
    match decided {
        Ok(ApplyResult(results)) => {
            debug_assert_eq!(asked.len(), results.len(), "each proposal must have exactly one result");
            for (asked, result) in asked.into_iter().zip(results) {
                asked.complete(result.map_err(Error::from));
            }
        }
        Err(error) => asked.into_iter().for_each(|asked| asked.complete(Err(error.clone()))),
    }
}

impl Replication for Proposals {
    fn submit(&self, shard: ShardKey, place: TopicIdPartition, expected: Option<Offset>, submission: AppendRequest) {
        let AppendRequest { bytes, count, max_timestamp, completion } = submission;
        if bytes.len() > BATCH_BYTES_MAX {
            let what =
                format!("a batch of {} bytes exceeds the cluster limit of {BATCH_BYTES_MAX}; split it", bytes.len());
            completion.complete(Err((Error::InvalidRecord { what }, bytes)));
            return completion.done().notify_all();
        }
        let (place, batch) = ((place.0.0, place.1), Bytes::from(bytes));
        let item = Item::Append { place, expected, count, max_timestamp: max_timestamp.0, batch };
        self.put(shard, item, Some(Responder::Batch { completion, count }));
    }

    fn submit_atomic(&self, expected: Option<Offset>, batches: Vec<PartitionBatch>, completion: Arc<Completion>) {
        let count = batches.first().map_or(0, |first| first.count);
        self.put(ShardKey::METADATA, Item::Atomic { expected, batches }, Some(Responder::Batch { completion, count }));
    }

    fn change(&self, shard: ShardKey, mut change: ControlCommand) -> Result<bool> {
        self.wait_open()?;
        match &mut change {
            ControlCommand::Create { config, .. } => *config = Arc::new(self.levels.for_members(None, config)?),
            ControlCommand::Alter { before, after, .. } => {
                *after = Arc::new(self.levels.for_members(Some(&**before), after)?)
            }
            _ => {}
        }
        // Nearly every send waits while the metadata shard applies an entry, so keep the slow part out of it.
        if matches!(&change, ControlCommand::Create { config, .. } if config.partitions >= PREPARED_PARTITIONS_MIN) {
            let (members, request) =
                (self.routes.known().members.into_values(), Request::PrepareTopic(change.clone().into()));
            self.routes.call_all_blocking(members.collect(), request, self.request_timeout());
        }
        let is_listed = matches!(
            &change,
            ControlCommand::Create { name, .. } | ControlCommand::Alter { name, .. } | ControlCommand::Delete { name, .. }
                if !name.is_internal()
        );
        let changed = self.propose(shard, change.into()).wait_blocking()?;
        // The caller may ask any node about the topic next.
        let followers = if is_listed { self.followers.lock().clone() } else { Vec::new() };
        if !followers.is_empty() {
            self.routes.call_all_blocking(followers, Request::AwaitApplied(self.queue(0).acked_index()), FOLLOWER_WAIT);
        }
        Ok(changed == 1)
    }

    fn replica(&self, partition: &TopicPartition, place: TopicIdPartition) -> Replica {
        if partition.topic.is_internal() {
            self.internal_topics.lock().insert(place.0.0);
        }
        let key = ShardKey::of(partition.topic.as_str(), place);
        // An ancestor has the partition until this node has applied the split.
        let points = self.layout().lineage(key).filter_map(|shard| self.queue(shard).places.find(place));
        let (queue, others) = (self.queue_of(key), self.routes.to(partition, place));
        Replica {
            clock: queue.places.clock().clone(),
            point: points.last().unwrap_or_default(),
            others,
            is_remote: queue.is_remote(),
        }
    }
}

impl NodeHooks for Proposals {
    fn term(&self) -> Option<u64> {
        self.queues.get(0)?.term()
    }

    fn leads(&self, shard: ShardKey) -> bool {
        self.queue_of(shard).term().is_some()
    }

    fn are_all_in_sync(&self, shard: ShardKey) -> bool {
        // Relaxed: the flag is up to a second old anyway, and publishes no other memory.
        self.queue_of(shard).are_all_in_sync.load(Ordering::Relaxed)
    }

    fn replica_counts(&self, shard: ShardKey) -> ReplicaCounts {
        *self.queue_of(shard).replica_counts.lock()
    }

    fn releases(&self) -> Releases {
        self.levels.releases()
    }

    fn is_disk_full(&self) -> bool {
        // Relaxed: see `set_disk_full`.
        self.is_disk_full.load(Ordering::Relaxed)
    }

    fn is_cut_off(&self) -> bool {
        self.queues.get(0).is_some_and(|metadata| metadata.confirmation.is_cut_off())
    }

    fn is_stalled(&self) -> bool {
        self.stalled_for() > CUT_OFF_AGE
    }

    fn reaches_quorum(&self, shard: ShardKey) -> bool {
        self.queue_of(shard).has_majority() && !self.queue_of(shard).confirmation.is_cut_off()
    }

    fn finds_leader(&self, shard: ShardKey) -> bool {
        let deadline = Deadline::after(self.request_timeout());
        while self.routes.leader_address(self.layout().shard_of(shard)).is_none() {
            let is_expected = self.queue_of(shard).leader_due.lock().left().is_some()
                && !self.freshness(Some(ShardKey::METADATA)).is_cut_off();
            if !is_expected || runtime_thread::is_marked() || deadline.left().is_none() || self.check_running().is_err()
            {
                return false;
            }
            pause_between_polls(knowledge::FRESHNESS_CHECK);
        }
        true
    }

    fn deletion_time(&self, own: Timestamp) -> Option<Timestamp> {
        if self.clock.take_jump(own) {
            self.extra_checks.wait();
        }
        self.clock.deletion_time(own)
    }

    fn spread_id(&self, topics: &SortedSet<TopicId>, random: u64) -> Option<TopicId> {
        let metadata = self.metadata.get()?.upgrade()?;
        // A new cluster is about to commit its first placement. Without one, any shard will do.
        let deadline = Deadline::after(PLACEMENT_WAIT);
        while !metadata.has_roster() && deadline.left().is_some() && self.check_running().is_ok() {
            pause_between_polls(knowledge::FRESHNESS_CHECK);
        }
        Some(queue_placement::choose_id(self.layout(), &metadata.placement(), topics, random))
    }

    fn sync_metadata(&self) -> Result<()> {
        self.propose(ShardKey::METADATA, Item::Barrier).wait_blocking().map(drop)
    }

    fn committed_end(&self, shard: ShardKey, place: TopicIdPartition) -> Option<Offset> {
        let (routes, leader) = (Arc::clone(&self.routes), self.routes.leader_address(self.layout().shard_of(shard))?);
        let ask =
            async move { Ok(routes.call(&leader, Lane::Control, &Request::LogEnd(raw(place)), ATTEMPT_TIMEOUT).await) };
        decode::<Result<Offset, Fault>>(&self.routes.wait_blocking(ask).ok()?.ok()?)?.ok()
    }

    fn admit_since(&self, shard: ShardKey, place: TopicIdPartition, (producer_id, epoch): (i64, i16), since: Offset) {
        self.put(shard, Item::AdmitSince { place: raw(place), producer_id, epoch, since }, None);
    }

    /// Returns whether the metadata shard has a quorum. While another shard has one, an election there does not count.
    fn has_majority(&self) -> bool {
        let is_electing =
            |queue: &ProposalQueue| queue.majority_at.lock().is_some_and(|at| at.elapsed() < ELECTION_TIME_MAX);
        self.queues.iter().next().filter(|_| !self.is_stalled()).is_some_and(|metadata| {
            metadata.has_majority() || (is_electing(metadata) && self.queues.iter().any(ProposalQueue::has_majority))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::raft::snapshot::ShardSnapshot;
    use crate::common::types::{Timestamp, TopicId};
    use crate::kafka::context::testing::run;

    #[test]
    fn close_waits_only_for_records() {
        let proposals = Proposals::new(Router::nowhere());
        proposals.open(Layout::plain(1), [(Arc::new(ResumePoints::new(&ShardSnapshot::default())), Locality::Local)]);
        proposals.propose(ShardKey::METADATA, Item::CompleteRemoval { node: 7 });
        proposals.propose(ShardKey::METADATA, Item::Trim { place: (7, 0), before: 1 });
        proposals.internal_topics.lock().insert(8);
        let batch = vec![0; HEADER_LEN + 8].into();
        proposals.propose(
            ShardKey::METADATA,
            Item::Append { place: (8, 0), expected: None, count: 1, max_timestamp: 0, batch },
        );
        for (batch, is_awaited) in [(crate::batch::filler(9).to_vec(), false), (vec![0; HEADER_LEN + 8], true)] {
            proposals.propose(
                ShardKey::METADATA,
                Item::Append { place: (7, 0), expected: None, count: 9, max_timestamp: 0, batch: batch.into() },
            );
            assert_eq!(proposals.wait_answered(Deadline::after(Duration::ZERO)), !is_awaited);
        }
    }

    #[test]
    fn batch_behind_a_failed_one_of_its_producer_is_not_proposed() {
        let invalid = Error::InvalidRecord { what: "a verdict".into() };
        for (error, is_proposed) in [(quorum_timeout(Duration::ZERO), false), (invalid, true)] {
            let proposals = Proposals::new(Router::nowhere());
            proposals
                .open(Layout::plain(1), [(Arc::new(ResumePoints::new(&ShardSnapshot::default())), Locality::Local)]);
            let submit = |latch: &FailureLatch| {
                let completion = Arc::new(Completion::latched(latch.clone()));
                let (bytes, max_timestamp, theirs) = (vec![0; 70], Timestamp(0), Arc::clone(&completion));
                let request = AppendRequest { bytes, count: 1, max_timestamp, completion: theirs };
                proposals.submit(ShardKey::METADATA, (TopicId(7), 0), None, request);
                completion
            };
            let (latch, take) = (FailureLatch::default(), || run(proposals.take(0)));
            submit(&latch);
            let in_flight = take();
            let (behind, unrelated) = (submit(&latch), submit(&FailureLatch::default()));
            complete_all(in_flight, Err(error));
            let next = take();
            assert_eq!(next.len(), 1 + usize::from(is_proposed));
            let failure = behind.end().and_then(Result::err).map(|error| error.kind());
            assert_eq!((failure, unrelated.is_known()), ((!is_proposed).then_some("timeout"), false));
        }
    }

    #[test]
    fn proposals_for_a_partition_stay_in_order_across_two_splits() {
        let (proposals, layout) = (Proposals::new(Router::nowhere()), Layout::new(2));
        let open = |shards| {
            let new = proposals.layout().shards..shards;
            let queue = |_| (Arc::new(ResumePoints::new(&ShardSnapshot::default())), Locality::Local);
            proposals.open(layout.with_shards(shards), new.map(queue));
        };
        // The hash 3 goes from shard 1 to shard 2, and then to shard 4.
        let send = |before| proposals.propose(ShardKey::of("t", (TopicId(3), 0)), Item::Trim { place: (3, 0), before });
        open(2);
        send(1);
        open(3);
        send(2);
        proposals.pass_on(1);
        open(5);
        proposals.pass_on(1);
        send(3);
        assert!(proposals.queue(4).take_some().is_empty(), "shard 2 may have a request in flight");
        proposals.pass_on(2);
        let items = run(proposals.take(4)).iter().map(|asked| asked.item.clone()).collect::<Vec<_>>();
        assert_eq!(items, [1, 2, 3].map(|before| Item::Trim { place: (3, 0), before }));
    }

    #[test]
    fn dropped_proposal_fails_with_timeout() {
        let proposals = Proposals::new(Router::nowhere());
        proposals.open(Layout::plain(1), [(Arc::new(ResumePoints::new(&ShardSnapshot::default())), Locality::Local)]);
        let answer = proposals.propose(ShardKey::METADATA, Item::CompleteRemoval { node: 7 });
        drop(proposals.queue(0).take_some());
        assert!(matches!(answer.outcome.get(), Some(Err(Error::Timeout { .. }))), "{answer:?}");
        let batch = vec![0; HEADER_LEN + 8].into();
        proposals.propose(
            ShardKey::METADATA,
            Item::Append { place: (7, 0), expected: None, count: 1, max_timestamp: 0, batch },
        );
        drop(proposals.queue(0).take_some());
        assert!(proposals.wait_answered(Deadline::after(Duration::ZERO)));
    }
}
