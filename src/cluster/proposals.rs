//! What this node wants decided: batches and changes on their way to the leaders of their shards.
//!
//! Each shard has a line, and one request of it is under way at a time: it carries whatever has come by then. So many
//! small batches are one entry, and one sync on each node. What has got no answer is asked again, at whoever leads by
//! then, under the same [number](crate::cluster::raft::command::Origin): it is done once.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::batch::HEADER_LEN;
use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::atomic_batch::Parcel;
use crate::broker::partition::replication::{Change, Place, Replica, Replication};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::command::{Decided, Item};
use crate::cluster::raft::placement::shard_of;
use crate::cluster::raft::state_machine::Places;
use crate::cluster::router::Routes;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The most that one request carries, but for an item that is larger.
const REQUEST_BYTES: usize = 1 << 20;
/// The largest batch. A frame between nodes takes 8 MiB, and may carry 1 MiB of others besides.
const BATCH_BYTES_MAX: usize = 6 << 20;

/// The lines of a node.
#[derive(Debug)]
pub(crate) struct Proposals {
    /// One for each shard, once it is known how many there are.
    lines: OnceLock<Box<[Line]>>,
    /// News when there are lines, or will be none.
    opened: Notify,
    /// Why nothing is taken any more, if so. Guards only itself.
    ended: Mutex<Option<Error>>,
    routes: Arc<Routes>,
    open: Arc<Open>,
    /// Whether a member ran the first release when it last answered.
    has_older_member: AtomicBool,
}

/// How much was asked for and has no answer.
#[derive(Debug)]
struct Open {
    count: AtomicUsize,
    none: Notify,
}

/// One of them, until it has.
#[derive(Debug)]
struct OneOpen(Arc<Open>);

impl OneOpen {
    fn new(open: &Arc<Open>) -> Self {
        // Relaxed: whoever waits for none has seen to it that no more come.
        open.count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(open))
    }
}

impl Drop for OneOpen {
    fn drop(&mut self) {
        // Relaxed: `notify_all` has the fence for those who wait.
        if self.0.count.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.none.notify_all();
        }
    }
}

/// What waits for one shard.
#[derive(Debug)]
pub(crate) struct Line {
    places: Arc<Places>,
    waiting: Mutex<VecDeque<Asked>>,
    news: tokio::sync::Notify,
    /// Most of those who decide are in touch with this node.
    has_majority: AtomicBool,
    are_all_in_sync: AtomicBool,
    /// Since which election this node leads the shard; 0 while it does not.
    term: AtomicU64,
    /// The last entry that somebody here was told of, which may not be done here yet.
    told: AtomicU64,
    /// Guards only itself.
    locality: Mutex<Locality>,
}

/// Where a shard's records are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Locality {
    /// From this node's replica.
    Local,
    /// From other nodes: there is no replica here, or it is still catching up.
    Remote,
}

/// Something that is to be decided, and who wants to know.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) item: Item,
    pub(crate) since: Instant,
    /// `None` once that was told.
    asker: Option<Asker>,
    /// `None` if closing the node need not wait for it.
    _open: Option<OneOpen>,
}

#[derive(Debug)]
enum Asker {
    /// Who has sent a batch of so many records.
    Batch {
        completion: Arc<Completion>,
        count: u32,
    },
    Other(Arc<Answer>),
}

/// What came of an item that is no batch.
#[derive(Debug)]
pub(crate) struct Answer {
    outcome: OnceLock<Result<u64>>,
    done: Notify,
}

impl Answer {
    /// Waits for it as a thread.
    ///
    /// # Errors
    /// As [`wait`](Self::wait).
    pub(crate) fn wait_here(&self) -> Result<u64> {
        self.done.wait(Deadline::never(), || self.outcome.get().cloned()).expect("there is no deadline")
    }

    /// Waits for it as a task.
    ///
    /// # Errors
    /// Why it was refused, or that nobody has decided in time.
    pub(crate) async fn wait(&self) -> Result<u64> {
        self.done.until(|| self.outcome.get().cloned()).await
    }
}

impl Asked {
    /// Whether who has asked is to find it done on this node.
    pub(crate) fn is_change(&self) -> bool {
        matches!(self.asker, Some(Asker::Other(_)))
    }

    /// Tells who has asked what came of it.
    pub(crate) fn tell(mut self, result: Result<u64>) {
        self.answer(result);
    }

    fn answer(&mut self, result: Result<u64>) {
        match self.asker.take() {
            None => {}
            Some(Asker::Batch { completion, count }) => {
                let outcome = result.map(|base| base..base + u64::from(count));
                completion.complete(outcome.map_err(|error| (error, batch_of(&mut self.item))));
                completion.done().notify_all();
            }
            Some(Asker::Other(answer)) => {
                let is_first = answer.outcome.set(result).is_ok();
                debug_assert!(is_first, "an answer was given twice");
                answer.done.notify_all();
            }
        }
    }
}

impl Drop for Asked {
    /// What was under way when the node ended: nobody is to wait for it for ever.
    fn drop(&mut self) {
        self.answer(Err(late(self.since.elapsed())));
    }
}

/// The batch back, for whoever may send it elsewhere.
fn batch_of(item: &mut Item) -> Vec<u8> {
    match item {
        Item::Append { batch, .. } => std::mem::take(batch).into(),
        _ => Vec::new(),
    }
}

/// What those are told who have waited too long.
fn late(after: Duration) -> Error {
    let way_out = "it may be done yet: look before you ask again; `cluster().status()` says who is missing";
    Error::Timeout { what: "finding a majority of the cluster", after, way_out }
}

impl Proposals {
    pub(crate) fn new(routes: Arc<Routes>) -> Self {
        Self {
            lines: OnceLock::new(),
            opened: Notify::new(),
            ended: Mutex::new(None),
            routes,
            open: Arc::new(Open { count: AtomicUsize::new(0), none: Notify::new() }),
            has_older_member: AtomicBool::new(false),
        }
    }

    /// Notes whether a member runs the first release. It would reject a newer topic setting that the others apply.
    pub(crate) fn set_has_older_member(&self, has_one: bool) {
        // Relaxed: the flag orders nothing else, and is set again every second.
        self.has_older_member.store(has_one, Ordering::Relaxed);
    }

    /// From now on there is somebody to ask.
    pub(crate) fn open(&self, places: impl IntoIterator<Item = (Arc<Places>, Locality)>) {
        let line = |(places, locality)| {
            let (waiting, news, has_majority, are_all_in_sync, term, told) = Default::default();
            Line { places, waiting, news, has_majority, are_all_in_sync, term, told, locality: Mutex::new(locality) }
        };
        let is_first = self.lines.set(places.into_iter().map(line).collect()).is_ok();
        assert!(is_first, "the lines of a node were opened twice");
        self.opened.notify_all();
    }

    /// What waits for a shard.
    ///
    /// # Panics
    /// If there are no lines yet, or not that many.
    pub(crate) fn line(&self, shard: ShardId) -> &Line {
        &self.lines.get().expect("the lines are open when somebody works at them")[shard as usize]
    }

    /// How long somebody waits for a majority at most.
    pub(crate) fn patience(&self) -> Duration {
        self.routes.patience()
    }

    /// The shard that decides on a partition: the first on the broker's own, so that one node coordinates.
    fn shard_of(&self, partition: &TopicPartition, place: Place) -> ShardId {
        shard_of(partition.topic.as_str(), place, self.lines.get().map_or(1, |lines| lines.len()))
    }

    /// Waits until there are lines, or will be none.
    fn wait_open(&self) -> Result<()> {
        let is_open = || (self.lines.get().is_some() || self.ended.lock().is_some()).then_some(());
        self.opened.wait(Deadline::after(self.patience()), is_open).ok_or_else(|| self.late())
    }

    /// Asks a shard for something, and does not wait.
    pub(crate) fn ask(&self, shard: ShardId, item: Item) -> Arc<Answer> {
        let answer = Arc::new(Answer { outcome: OnceLock::new(), done: Notify::new() });
        self.put(shard, item, Asker::Other(Arc::clone(&answer)));
        answer
    }

    fn put(&self, shard: ShardId, item: Item, asker: Asker) {
        // A batch without records is a new coordinator's claim of a journal. It holds no data, and the last node of a
        // cluster that shuts down would wait for it in vain.
        let is_claim = matches!(&item, Item::Append { batch, .. } if batch.len() == HEADER_LEN);
        let open = (!is_claim).then(|| OneOpen::new(&self.open));
        let asked = Asked { item, since: Instant::now(), asker: Some(asker), _open: open };
        // Held until it stands in line: whoever ends the line finds it there.
        let ended = self.ended.lock();
        let refusal = match (self.lines.get().and_then(|lines| lines.get(shard as usize)), &*ended) {
            (Some(line), None) => {
                line.waiting.lock().push_back(asked);
                drop(ended);
                return line.news.notify_one();
            }
            (_, Some(reason)) => reason.clone(),
            (None, None) => self.late(),
        };
        drop(ended);
        asked.tell(Err(refusal));
    }

    /// Takes nothing more; whoever waits, and whoever comes, is told why.
    pub(crate) fn end(&self, reason: &Error) {
        self.ended.lock().get_or_insert_with(|| reason.clone());
        self.opened.notify_all();
        for line in self.lines.get().into_iter().flatten() {
            let waiting = std::mem::take(&mut *line.waiting.lock());
            waiting.into_iter().for_each(|asked| asked.tell(Err(reason.clone())));
        }
    }

    /// Waits until everything that was asked for has its answer; whether it has.
    pub(crate) fn wait_answered(&self, deadline: Deadline) -> bool {
        // Relaxed: asked after it was armed, whose fence orders it.
        let is_none = || (self.open.count.load(Ordering::Relaxed) == 0).then_some(());
        self.open.none.wait(deadline, is_none).is_some()
    }

    /// What those are told who have waited too long.
    pub(crate) fn late(&self) -> Error {
        late(self.patience())
    }
}

impl Line {
    /// Notes since when this node leads the shard, if it does. Whether that is news.
    pub(crate) fn set_term(&self, term: Option<u64>) -> bool {
        let term = term.unwrap_or(0);
        // Relaxed: whoever acts on it has the journals' claims to keep it in order.
        self.term.swap(term, Ordering::Relaxed) != term
    }

    /// Notes that somebody is about to be told of an entry.
    pub(crate) fn note_told(&self, index: u64) {
        // Release: pairs with the Acquire in `told`. Whoever is told has it noted.
        self.told.fetch_max(index, Ordering::Release);
    }

    /// The last entry that somebody here was told of.
    pub(crate) fn told(&self) -> u64 {
        // Acquire: pairs with the Release in `note_told`.
        self.told.load(Ordering::Acquire)
    }

    fn term(&self) -> Option<u64> {
        // Relaxed: as in `set_term`.
        Some(self.term.load(Ordering::Relaxed)).filter(|term| *term > 0)
    }

    /// Whether the shard's records are read from other nodes.
    pub(crate) fn is_remote(&self) -> bool {
        *self.locality.lock() == Locality::Remote
    }

    /// Counts for partitions that are opened from now on.
    pub(crate) fn set_locality(&self, locality: Locality) {
        *self.locality.lock() = locality;
    }

    /// Notes whether most of those who decide here are in touch with this node.
    pub(crate) fn set_majority(&self, is_there: bool) {
        // Relaxed: it is a round old anyway, and stands for nothing in this memory.
        self.has_majority.store(is_there, Ordering::Relaxed);
    }

    pub(crate) fn has_majority(&self) -> bool {
        // Relaxed: as in `set_majority`.
        self.has_majority.load(Ordering::Relaxed)
    }

    /// Notes whether all replicas of the shard are in sync.
    pub(crate) fn set_all_in_sync(&self, are_they: bool) {
        // Relaxed: it is a second old anyway, and stands for nothing in this memory.
        self.are_all_in_sync.store(are_they, Ordering::Relaxed);
    }

    /// Takes what has come, as much as one request carries; waits until there is something.
    pub(crate) async fn take(&self) -> Vec<Asked> {
        loop {
            let taken = self.take_some();
            if !taken.is_empty() {
                return taken;
            }
            self.news.notified().await;
        }
    }

    fn take_some(&self) -> Vec<Asked> {
        let mut waiting = self.waiting.lock();
        let mut bytes = 0;
        let mut fits = |asked: &Asked| {
            bytes += asked.item.weight();
            bytes <= REQUEST_BYTES
        };
        let count = waiting.iter().map_while(|asked| fits(asked).then_some(())).count().max(1).min(waiting.len());
        waiting.drain(..count).collect()
    }
}

/// Tells all what was decided, in their order.
pub(crate) fn tell_all(asked: Vec<Asked>, decided: Result<Decided>) {
    match decided {
        Ok(Decided(results)) => {
            debug_assert_eq!(asked.len(), results.len(), "each item has its result");
            for (asked, result) in asked.into_iter().zip(results) {
                asked.tell(result.map_err(Error::from));
            }
        }
        Err(error) => asked.into_iter().for_each(|asked| asked.tell(Err(error.clone()))),
    }
}

impl Replication for Proposals {
    fn submit(&self, shard: u32, place: Place, expected: Option<Offset>, submission: Submission) {
        let Submission { bytes, count, max_timestamp, completion } = submission;
        if bytes.len() > BATCH_BYTES_MAX {
            let what = format!("a batch of {} bytes: a cluster takes {BATCH_BYTES_MAX}; send it in parts", bytes.len());
            completion.complete(Err((Error::InvalidRecord { what }, bytes)));
            return completion.done().notify_all();
        }
        let (place, batch) = ((place.0.0, place.1), Bytes::from(bytes));
        let item = Item::Append { place, expected, count, max_timestamp: max_timestamp.0, batch };
        self.put(shard, item, Asker::Batch { completion, count });
    }

    fn submit_atomic(&self, expected: Option<Offset>, parcels: Vec<Parcel>, completion: Arc<Completion>) {
        let count = parcels.first().map_or(0, |first| first.count);
        self.put(0, Item::Atomic { expected, parcels }, Asker::Batch { completion, count });
    }

    fn change(&self, shard: u32, change: Change) -> Result<bool> {
        self.wait_open()?;
        // Relaxed: as in `set_has_older_member`.
        if self.has_older_member.load(Ordering::Relaxed)
            && let Change::Create { config, .. } | Change::Alter { after: config, .. } = &change
        {
            config.check_for_older_nodes()?;
        }
        self.ask(shard, change.into()).wait_here().map(|changed| changed == 1)
    }

    fn change_all(&self, changes: Vec<(u32, Change)>) -> Result<()> {
        self.wait_open()?;
        let asked: Vec<_> = changes.into_iter().map(|(shard, change)| self.ask(shard, change.into())).collect();
        asked.iter().try_for_each(|answer| answer.wait_here().map(drop))
    }

    fn term(&self) -> Option<u64> {
        self.lines.get()?.first()?.term()
    }

    fn leads(&self, shard: u32) -> bool {
        self.line(shard).term().is_some()
    }

    fn are_all_in_sync(&self, shard: u32) -> bool {
        // Relaxed: as in `set_all_in_sync`.
        self.line(shard).are_all_in_sync.load(Ordering::Relaxed)
    }

    /// While one shard finds a new leader others have theirs.
    fn has_majority(&self) -> bool {
        self.lines.get().into_iter().flatten().any(Line::has_majority)
    }

    fn replica(&self, partition: &TopicPartition, place: Place) -> Replica {
        let shard = self.shard_of(partition, place);
        let (line, others) = (self.line(shard), self.routes.to(shard, partition, place));
        Replica {
            shard,
            clock: line.places.clock().clone(),
            point: line.places.point(place),
            others,
            is_remote: line.is_remote(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::raft::snapshot::Checkpoint;

    #[test]
    fn closing_waits_for_records_but_not_for_the_claim_of_a_journal() {
        let proposals = Proposals::new(Routes::nowhere());
        proposals.open([(Arc::new(Places::new(&Checkpoint::default())), Locality::Local)]);
        for (batch, is_awaited) in [(crate::batch::filler(9).to_vec(), false), (vec![0; HEADER_LEN + 8], true)] {
            proposals.ask(
                0,
                Item::Append { place: (7, 0), expected: None, count: 9, max_timestamp: 0, batch: batch.into() },
            );
            assert_eq!(proposals.wait_answered(Deadline::after(Duration::ZERO)), !is_awaited);
        }
    }

    #[test]
    fn whoever_waits_is_told_when_nobody_works_at_its_request_any_more() {
        let proposals = Proposals::new(Routes::nowhere());
        proposals.open([(Arc::new(Places::new(&Checkpoint::default())), Locality::Local)]);
        let answer = proposals.ask(0, Item::Forget { node: 7 });
        drop(proposals.line(0).take_some());
        assert!(matches!(answer.outcome.get(), Some(Err(Error::Timeout { .. }))), "{answer:?}");
        assert!(proposals.wait_answered(Deadline::after(Duration::ZERO)));
    }
}
