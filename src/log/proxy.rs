//! A read-through proxy for a partition that is stored only on other nodes.
//!
//! The proxy caches the last known offsets of the log and prefetches batches for each reader. A reader takes the
//! batches that have arrived and never blocks on another node. A [`RemoteFetcher`] fills the reader's buffer and pauses
//! when the buffer is full (backpressure), so a slow reader uses no more memory than a fast one.
#![cfg_attr(not(feature = "network"), allow(dead_code, reason = "only a client or a node has a log elsewhere"))]

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{BatchError, BatchView, Compression};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{LeaderEpoch, Offset, Timestamp};
use crate::log::epoch_history::{Divergence, EpochHistory};
use crate::log::prefetch_budget::{Demand, PrefetchBudget};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The default number of bytes prefetched per partition for a reader.
#[cfg(feature = "client")]
pub(crate) const READ_AHEAD_DEFAULT: u32 = 1 << 20;
/// The time without a response of the leader after which a consumer's log end is looked up, and after which it is unknown.
#[cfg(feature = "client")]
const LOOKUP_AFTER: Duration = Duration::from_secs(3);
const UNKNOWN_AFTER: Duration = Duration::from_secs(15);
/// The age from which a timeout in the background is retried before a poll reports it, because the outage may be over.
pub(crate) const TIMEOUT_STALE_AFTER: Duration = Duration::from_secs(1);

/// The interface for reading a log from the nodes that store it.
pub(crate) trait RemoteFetcher: Send + Sync + fmt::Debug {
    /// Returns the number of buffered bytes per reader at which prefetching pauses.
    fn read_ahead(&self) -> usize;

    /// Returns the limit that the readers of all partitions share, if there is one.
    fn budget(&self) -> Option<Arc<PrefetchBudget>>;

    /// Returns whether responses come from the leader. Another replica may lag, so its offsets only raise the cached ones.
    fn asks_leader(&self) -> bool;

    /// Starts a background task that fills the buffer `feed` until the buffer's reader is dropped. Does not block.
    fn start_prefetch(&self, feed: Arc<PrefetchBuffer>);

    /// Resolves the start position `start` to an offset. Blocks on an RPC to a replica.
    ///
    /// # Errors
    /// The errors of [`Log::offset_of`](crate::log::Log::offset_of), or [`Error::Timeout`] if no replica responds.
    fn offset_of(&self, start: Start) -> Result<FetchResult<Offset>>;

    /// Returns the timestamp of the first record at or after `from`, if there is one. Blocks on an RPC to a replica.
    ///
    /// # Errors
    /// The errors of [`offset_of`](Self::offset_of).
    fn time_of_next(&self, from: Offset) -> Result<FetchResult<Option<Timestamp>>>;
}

/// A replica's response, together with the offset range of its log at that time.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct FetchResult<T> {
    pub(crate) log: Range<Offset>,
    pub(crate) answer: T,
}

/// The local proxy for a log that is stored on other nodes.
#[derive(Debug)]
pub(crate) struct ProxyLog {
    source: Arc<dyn RemoteFetcher>,
    /// The number of buffered bytes per reader at which prefetching pauses.
    ahead: usize,
    budget: Option<Arc<PrefetchBudget>>,
    /// The last known log start offset.
    start: AtomicU64,
    end: AtomicU64,
    /// The number of times that `start` or `end` has changed. They change only under this lock, which guards nothing else.
    version: Mutex<u64>,
    /// Whether the last attempt to fetch has reached no replica, so that `end` may be outdated.
    is_unreachable: AtomicBool,
    /// [`UNKNOWN_AFTER`] from the leader's last response. No other lock is taken while this one is held.
    known_until: Mutex<Option<Deadline>>,
    /// Each consumer of the partition holds a clone.
    pub(crate) consumers: Arc<()>,
    /// Wakes readers when batches or an error have arrived.
    data_arrived: Arc<Notify>,
}

impl ProxyLog {
    pub(crate) fn new(source: Arc<dyn RemoteFetcher>, news: Arc<Notify>) -> Self {
        Self {
            ahead: source.read_ahead(),
            budget: source.budget(),
            source,
            version: Mutex::new(0),
            start: AtomicU64::new(0),
            end: AtomicU64::new(0),
            is_unreachable: AtomicBool::new(false),
            known_until: Mutex::new(None),
            consumers: Arc::new(()),
            data_arrived: news,
        }
    }

    /// Returns the last log start offset that a replica reported.
    pub(crate) fn start(&self) -> Offset {
        // Relaxed: the offset publishes no local data.
        self.start.load(Ordering::Relaxed)
    }

    /// Returns the last log end offset that a replica reported.
    pub(crate) fn end(&self) -> Offset {
        // Relaxed: the offset publishes no local data.
        self.end.load(Ordering::Relaxed)
    }

    /// Returns whether the partition has a consumer, and no fetch has reported the log end lately.
    #[cfg(feature = "client")]
    pub(crate) fn needs_lookup(&self) -> bool {
        let is_due = |until: Deadline| until.left() < Some(UNKNOWN_AFTER - LOOKUP_AFTER);
        Arc::strong_count(&self.consumers) > 1 && self.known_until.lock().is_some_and(is_due)
    }

    /// Returns whether the last attempt to fetch has reached no replica, or the leader has not responded for a while.
    pub(crate) fn is_end_unknown(&self) -> bool {
        // Relaxed: the flag publishes no local data.
        self.is_unreachable.load(Ordering::Relaxed)
            || self.known_until.lock().is_some_and(|until| until.left().is_none())
    }

    fn set_unreachable(&self, is_unreachable: bool) {
        // Relaxed: the flag publishes no local data.
        self.is_unreachable.store(is_unreachable, Ordering::Relaxed);
    }

    /// Advances the cached start and end offsets to at least those of `log`.
    pub(crate) fn advance_offsets(&self, log: Range<Offset>) {
        if log.start > self.start() || log.end > self.end() {
            self.store_offsets(log, None);
        }
    }

    /// Returns a number to take before a request to the leader, and to pass to [`set_offsets`](Self::set_offsets).
    pub(crate) fn version(&self) -> u64 {
        *self.version.lock()
    }

    /// Caches the offsets that the leader has reported. They can be lower than before, after a restore or an unclean
    /// election. If the cache has changed since `version`, the response may be the older news, and only raises them.
    pub(crate) fn set_offsets(&self, log: Range<Offset>, version: u64) {
        self.store_offsets(log, Some(version));
    }

    fn store_offsets(&self, log: Range<Offset>, seen: Option<u64>) {
        let mut version = self.version.lock();
        let old = self.start()..self.end();
        let new = if seen == Some(*version) { log } else { old.start.max(log.start)..old.end.max(log.end) };
        if new != old {
            *version += 1;
            // Relaxed: the offset publishes no local data.
            self.start.store(new.start, Ordering::Relaxed);
            // Relaxed: the offset publishes no local data.
            self.end.store(new.end, Ordering::Relaxed);
        }
        if seen.is_some() {
            *self.known_until.lock() = Some(Deadline::after(UNKNOWN_AFTER));
            // No fetch may follow that would clear the flag, as when a reader has gone back to the very end of a restored log.
            self.set_unreachable(false);
        }
    }

    pub(crate) fn budget(&self) -> Option<&Arc<PrefetchBudget>> {
        self.budget.as_ref()
    }

    /// Resolves the start position `start` by asking a replica, and updates the cached offsets.
    ///
    /// # Errors
    /// The errors of [`RemoteFetcher::offset_of`].
    pub(crate) fn offset_of(&self, start: Start) -> Result<Offset> {
        let version = self.version();
        let FetchResult { log, answer } = self.source.offset_of(start)?;
        self.store_offsets(log, self.source.asks_leader().then_some(version));
        Ok(answer)
    }

    /// Asks a replica for the timestamp of the first record at or after `from`, and updates the cached offsets.
    ///
    /// # Errors
    /// The errors of [`RemoteFetcher::time_of_next`].
    pub(crate) fn time_of_next(&self, from: Offset) -> Result<Option<Timestamp>> {
        let FetchResult { log, answer } = self.source.time_of_next(from)?;
        self.advance_offsets(log);
        Ok(answer)
    }

    /// Starts prefetching at offset `next` and returns the reader of the fetched batches.
    pub(crate) fn read_from(self: &Arc<Self>, next: Offset, context: &ReadContext) -> Reader {
        let epoch = context.epochs.as_ref().and_then(|epochs| epochs.epoch_at(next));
        let state = State {
            next,
            epoch,
            ready: Default::default(),
            bytes: 0,
            exhausted: Default::default(),
            divergence: None,
            failure: None,
            stale_at: Default::default(),
            is_retrying: false,
            has_left: false,
        };
        let feed = Arc::new(PrefetchBuffer {
            remote: Arc::clone(self),
            demand: context.demand.clone(),
            state: Mutex::new(state),
            wake_fetcher: Notify::new(),
        });
        self.source.start_prefetch(Arc::clone(&feed));
        Reader(feed)
    }
}

/// What a consumer shares with its successive readers of one partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadContext {
    pub(crate) epochs: Option<Arc<EpochHistory>>,
    pub(crate) demand: Option<Arc<Demand>>,
}

/// A batch that was received from another node and has passed its checksum.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) bytes: Arc<Vec<u8>>,
    pub(crate) offsets: Range<Offset>,
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) is_compressed: bool,
}

impl Received {
    /// Parses a received batch and verifies its checksum.
    ///
    /// # Errors
    /// Fails if the batch is malformed or corrupt.
    pub(crate) fn check(bytes: Vec<u8>) -> Result<Self, BatchError> {
        let batch = BatchView::parse(&bytes)?;
        batch.verify()?;
        let header = batch.header();
        let offsets = header.base_offset..header.end_offset();
        let is_compressed = header.compression() != Compression::None;
        let leader_epoch = header.leader_epoch;
        Ok(Self { bytes: Arc::new(bytes), offsets, leader_epoch, is_compressed })
    }
}

/// The prefetched batches of one reader. The reader and the fetch task share the buffer.
#[derive(Debug)]
pub(crate) struct PrefetchBuffer {
    remote: Arc<ProxyLog>,
    demand: Option<Arc<Demand>>,
    state: Mutex<State>,
    /// Wakes the fetch task when the buffer has capacity again or the reader is dropped.
    wake_fetcher: Notify,
}

#[derive(Debug)]
struct State {
    /// The next offset to fetch.
    next: Offset,
    /// The leader epoch of the record before `next`, if it is known.
    epoch: Option<LeaderEpoch>,
    ready: VecDeque<Received>,
    bytes: usize,
    /// The highest log end offset that came with a response without progress: nothing more can be fetched below it. It
    /// is 0 if every response has made progress, and `None` before the first response.
    exhausted: Option<Offset>,
    /// Set if the prefetching has ended because the leader's log lacks the position.
    divergence: Option<Divergence>,
    /// The error that ended the prefetching. The reader gets it after the buffered batches.
    failure: Option<Error>,
    /// The time at which that error goes stale, if it is a remote broker's timeout.
    stale_at: Option<Deadline>,
    /// Whether no response has arrived since a stale timeout.
    is_retrying: bool,
    has_left: bool,
}

impl State {
    fn is_ready(&self) -> bool {
        !self.ready.is_empty() || self.failure.is_some() || self.divergence.is_some()
    }
}

/// What a reader finds in its buffer.
#[derive(Debug)]
pub(crate) enum Taken {
    Batch(Received),
    /// The buffer is empty, and this offset is being fetched.
    Awaiting(Offset),
    /// The leader's log lacks the position. No batch follows.
    Diverged(Divergence),
}

/// The reading end of a prefetch buffer. Dropping it stops the prefetching.
#[derive(Debug)]
pub(crate) struct Reader(Arc<PrefetchBuffer>);

impl Reader {
    /// Returns whether a batch or an error is ready to be taken.
    pub(crate) fn is_ready(&self) -> bool {
        self.0.state.lock().is_ready()
    }

    /// Returns whether a batch or an error is ready or on its way, so that the reader is not known to be at the end.
    pub(crate) fn expects_more(&self) -> bool {
        let state = self.0.state.lock();
        let is_behind = state.exhausted.is_none_or(|exhausted| state.next.max(exhausted) < self.0.remote.end());
        is_behind || state.is_ready()
    }

    /// Takes the next buffered batch.
    ///
    /// # Errors
    /// Returns the error that ended the prefetching. No batch follows it.
    pub(crate) fn take(&self) -> Result<Taken> {
        let mut state = self.0.state.lock();
        let Some(received) = state.ready.pop_front() else {
            // Each stale timeout is followed by one that is reported, so that a busy consumer learns of a lasting outage too.
            if let Some(stale_at) = state.stale_at.filter(|_| matches!(state.failure, Some(Error::Timeout { .. }))) {
                state.is_retrying = !state.is_retrying && stale_at.left().is_none();
                if state.is_retrying {
                    state.failure = None;
                    state.exhausted = None;
                    let next = state.next;
                    drop(state);
                    self.0.remote.source.start_prefetch(Arc::clone(&self.0));
                    return Ok(Taken::Awaiting(next));
                }
            }
            let taken = state.divergence.map_or(Taken::Awaiting(state.next), Taken::Diverged);
            return state.failure.take().map_or(Ok(taken), Err);
        };
        let had_room = state.bytes < self.0.remote.ahead;
        state.bytes -= received.bytes.len();
        let has_room = state.bytes < self.0.remote.ahead;
        let is_empty = state.bytes == 0;
        drop(state);
        self.0.release(received.bytes.len());
        // The consumer may already count as starved, so that its next empty poll wakes nobody.
        if has_room && !had_room || is_empty && self.0.demand.as_ref().is_some_and(|demand| demand.is_starved()) {
            self.0.wake_fetcher.notify_all();
        }
        Ok(Taken::Batch(received))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.discard(|state| state.has_left = true);
        self.0.wake_fetcher.notify_all();
    }
}

/// The methods that the fetch task uses.
impl PrefetchBuffer {
    fn release(&self, bytes: usize) {
        self.remote.budget.iter().for_each(|budget| budget.release(bytes));
    }

    /// Empties the buffer, and makes the change that ends the prefetching.
    fn discard(&self, end: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        end(&mut state);
        let bytes = std::mem::take(&mut state.bytes);
        let _batches = std::mem::take(&mut state.ready);
        drop(state);
        self.release(bytes);
    }

    /// Returns the proxy whose offsets a response should update.
    pub(crate) fn proxy(&self) -> &ProxyLog {
        &self.remote
    }

    /// Waits until the buffer has capacity, and returns the next offset to fetch. Returns `None` once the reader is
    /// dropped.
    pub(crate) async fn until_capacity(&self) -> Option<Offset> {
        let wanted = || {
            let state = self.state.lock();
            let has_room = state.bytes < self.remote.ahead;
            (state.has_left || has_room).then_some((!state.has_left).then_some(state.next))
        };
        self.wake_fetcher.until(wanted).await
    }

    /// Returns the next offset to fetch.
    pub(crate) fn next(&self) -> Offset {
        self.state.lock().next
    }

    /// Returns the next offset to fetch with its epoch, if the buffer has a reader, and it and the budget have room.
    #[cfg(feature = "client")]
    pub(crate) fn wanted(&self) -> Option<(Offset, Option<LeaderEpoch>)> {
        let state = self.state.lock();
        let is_starved = || state.bytes == 0 && self.demand.as_ref().is_none_or(|demand| demand.is_starved());
        let is_in_budget = self.remote.budget.as_ref().is_none_or(|budget| budget.room() > 0 || is_starved());
        let is_read = !state.has_left && state.divergence.is_none();
        (state.bytes < self.remote.ahead && is_in_budget && is_read).then_some((state.next, state.epoch))
    }

    /// Returns whether the reader is dropped.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.state.lock().has_left
    }

    /// Returns the notifier that fires when the buffer has capacity again or the reader is dropped.
    #[cfg(feature = "client")]
    pub(crate) fn room_changed(&self) -> &Notify {
        &self.wake_fetcher
    }

    /// Waits until the reader is dropped.
    pub(crate) async fn until_reader_dropped(&self) {
        self.wake_fetcher.until(|| self.state.lock().has_left.then_some(())).await;
    }

    /// Returns the number of bytes to request from a replica in one fetch.
    #[cfg(feature = "network")]
    pub(crate) fn ahead(&self) -> usize {
        self.remote.ahead
    }

    /// Returns whether the last known log end offset is past the next offset to fetch.
    pub(crate) fn is_behind(&self) -> bool {
        self.state.lock().next < self.remote.end()
    }

    /// Returns whether a replica has responded yet. Until then a poll waits, so the fetch must not be a long poll.
    #[cfg(feature = "client")]
    pub(crate) fn has_response(&self) -> bool {
        self.state.lock().exhausted.is_some()
    }

    /// Records that no replica responds, while the fetch task keeps trying.
    pub(crate) fn report_unreachable(&self) {
        self.remote.set_unreachable(true);
    }

    /// Adds fetched batches to the buffer and wakes the reader. `log` is the replica's offset range, and `next` is the
    /// next offset to fetch.
    pub(crate) fn put(&self, log: Range<Offset>, next: Offset, batches: Vec<Received>) {
        self.remote.advance_offsets(log.clone());
        self.add(log.end, next, batches);
    }

    /// Adds batches like [`put`](Self::put), but leaves the cached offsets to the caller. `end` is the log end offset.
    pub(crate) fn add(&self, end: Offset, next: Offset, batches: Vec<Received>) {
        self.remote.set_unreachable(false);
        {
            let mut state = self.state.lock();
            if state.has_left || state.divergence.is_some() {
                return;
            }
            let bytes = batches.iter().map(|batch| batch.bytes.len()).sum();
            self.remote.budget.iter().for_each(|budget| budget.add(bytes));
            if let Some(last) = batches.last() {
                state.epoch = Some(last.leader_epoch).filter(|epoch| *epoch >= 0);
                self.demand.iter().for_each(|demand| demand.satisfy());
            }
            state.exhausted = state.exhausted.max(Some(if next > state.next { 0 } else { end }));
            state.next = next.max(state.next);
            state.bytes += bytes;
            state.is_retrying = false;
            state.ready.extend(batches);
        }
        self.remote.data_arrived.notify_all();
    }

    /// Ends the prefetching, because the leader's log lacks the position. The buffered batches may be lost too.
    #[cfg(feature = "client")]
    pub(crate) fn diverge(&self, divergence: Divergence) {
        self.discard(|state| state.divergence = Some(divergence));
        self.remote.data_arrived.notify_all();
    }

    /// Ends the prefetching with `error` and wakes the reader. An earlier error takes precedence.
    pub(crate) fn fail(&self, error: Error) {
        if matches!(error, Error::Timeout { .. }) {
            self.report_unreachable();
            self.state.lock().stale_at = self.remote.source.asks_leader().then(|| Deadline::after(TIMEOUT_STALE_AFTER));
        }
        self.state.lock().failure.get_or_insert(error);
        self.remote.data_arrived.notify_all();
    }
}

#[cfg(test)]
mod tests {
    //! Tests that a slow reader's prefetch buffer stays bounded.

    use super::*;
    use crate::batch::{BatchBuilder, patch};
    use crate::common::record::Record;
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    /// A fetcher that fetches nothing and hands the buffer to the test.
    #[derive(Debug, Default)]
    struct Idle(Mutex<Option<Arc<PrefetchBuffer>>>);

    impl RemoteFetcher for Idle {
        fn read_ahead(&self) -> usize {
            300
        }

        fn budget(&self) -> Option<Arc<PrefetchBudget>> {
            None
        }

        fn asks_leader(&self) -> bool {
            false
        }

        fn start_prefetch(&self, feed: Arc<PrefetchBuffer>) {
            *self.0.lock() = Some(feed);
        }

        fn offset_of(&self, _: Start) -> Result<FetchResult<Offset>> {
            Err(Error::Closed { what: "the test" })
        }

        fn time_of_next(&self, _: Offset) -> Result<FetchResult<Option<Timestamp>>> {
            Err(Error::Closed { what: "the test" })
        }
    }

    fn batch(base: Offset) -> Received {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&[7; 100]), Timestamp(0)).expect("taken");
        let mut bytes = batch.take();
        patch(&mut bytes, base, 0);
        Received::check(bytes).expect("the batch is intact")
    }

    fn now<T>(future: impl Future<Output = T>) -> Option<T> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[test]
    fn prefetch_pauses_when_full_and_resumes_after_read() {
        let source = Arc::new(Idle::default());
        let remote = Arc::new(ProxyLog::new(Arc::clone(&source) as _, Arc::new(Notify::new())));
        let reader = remote.read_from(5, &ReadContext::default());
        let feed = source.0.lock().take().expect("prefetching has started");
        assert_eq!(now(feed.until_capacity()), Some(Some(5)));
        feed.put(0..9, 7, vec![batch(5), batch(6)]);
        assert_eq!(now(feed.until_capacity()), None, "the buffer is full");
        assert!(matches!(reader.take(), Ok(Taken::Batch(batch)) if batch.offsets == (5..6)));
        assert_eq!(now(feed.until_capacity()), Some(Some(7)));
        feed.fail(Error::Closed { what: "the broker" });
        assert!(
            matches!(reader.take(), Ok(Taken::Batch(batch)) if batch.offsets == (6..7)),
            "batches precede the error"
        );
        reader.take().expect_err("the error follows the last batch");
        assert_eq!(now(feed.until_reader_dropped()), None);
        drop(reader);
        assert_eq!((now(feed.until_reader_dropped()), now(feed.until_capacity())), (Some(()), Some(None)));
        assert_eq!((remote.start(), remote.end()), (0, 9));
    }

    #[test]
    fn batch_corrupted_in_transit_is_rejected() {
        let bytes = Vec::clone(&batch(0).bytes);
        for at in 17..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            Received::check(bytes).expect_err("a byte was changed");
        }
    }
}
