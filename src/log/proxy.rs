//! A log that only other hosts have: how it stood when they were last heard, and what they send ahead of its readers.
//!
//! A reader takes what has come and never waits for another host. A [`Source`] fetches for it, and stops where enough lies
//! ready: so a reader that is slow takes no more memory than one that is not.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::batch::{BatchError, BatchView, Compression};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::Notify;

/// Those who have the log.
pub(crate) trait Source: Send + Sync + fmt::Debug {
    /// So many bytes may lie ready for a reader before it is sent more.
    fn read_ahead(&self) -> usize;

    /// Has what comes next fetched for a reader, until that has left. It does not wait.
    fn feed(&self, feed: Arc<Feed>);

    /// The offset that `start` is now. Waits for another host.
    ///
    /// # Errors
    /// As [`Log::offset_of`](crate::log::Log::offset_of), and [`Error::Timeout`] if none of them answers.
    fn offset_of(&self, start: Start) -> Result<Told<Offset>>;

    /// When the first record from an offset on was created, if there is one. Waits for another host.
    ///
    /// # Errors
    /// As [`offset_of`](Self::offset_of).
    fn time_of_next(&self, from: Offset) -> Result<Told<Option<Timestamp>>>;
}

/// An answer, and from where to where the log went then.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Told<T> {
    pub(crate) log: Range<Offset>,
    pub(crate) answer: T,
}

/// What is known here of a log that others have.
#[derive(Debug)]
pub(crate) struct Remote {
    source: Arc<dyn Source>,
    /// As the source says.
    ahead: usize,
    /// Both as last heard; they never go back.
    start: AtomicU64,
    end: AtomicU64,
    /// For readers, when something has come.
    news: Arc<Notify>,
}

impl Remote {
    pub(crate) fn new(source: Arc<dyn Source>, news: Arc<Notify>) -> Self {
        Self { ahead: source.read_ahead(), source, start: AtomicU64::new(0), end: AtomicU64::new(0), news }
    }

    /// Where the log began when somebody last said so.
    pub(crate) fn start(&self) -> Offset {
        // Relaxed: the records are not here, so that nothing has to be seen with it. The same for those below.
        self.start.load(Ordering::Relaxed)
    }

    /// Where it ended then.
    pub(crate) fn end(&self) -> Offset {
        // Relaxed: as above.
        self.end.load(Ordering::Relaxed)
    }

    /// Notes that the log goes so far at least.
    pub(crate) fn note(&self, log: Range<Offset>) {
        // Relaxed: as above.
        self.start.fetch_max(log.start, Ordering::Relaxed);
        // Relaxed: as above.
        self.end.fetch_max(log.end, Ordering::Relaxed);
    }

    /// As [`Source::offset_of`].
    ///
    /// # Errors
    /// As there.
    pub(crate) fn offset_of(&self, start: Start) -> Result<Offset> {
        let Told { log, answer } = self.source.offset_of(start)?;
        self.note(log);
        Ok(answer)
    }

    /// As [`Source::time_of_next`].
    ///
    /// # Errors
    /// As there.
    pub(crate) fn time_of_next(&self, from: Offset) -> Result<Option<Timestamp>> {
        let Told { log, answer } = self.source.time_of_next(from)?;
        self.note(log);
        Ok(answer)
    }

    /// Has the log read from an offset on.
    pub(crate) fn read_from(self: &Arc<Self>, next: Offset) -> Reader {
        let state = State { next, ready: VecDeque::new(), bytes: 0, failure: None, has_left: false };
        let feed = Arc::new(Feed { remote: Arc::clone(self), state: Mutex::new(state), calls: Notify::new() });
        self.source.feed(Arc::clone(&feed));
        Reader(feed)
    }
}

/// A batch that another host has sent, whole.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) bytes: Arc<Vec<u8>>,
    pub(crate) offsets: Range<Offset>,
    pub(crate) is_compressed: bool,
}

impl Received {
    /// Checks that a batch is what was written.
    ///
    /// # Errors
    /// Why it is not.
    pub(crate) fn check(bytes: Vec<u8>) -> Result<Self, BatchError> {
        let batch = BatchView::parse(&bytes)?;
        batch.verify()?;
        let header = batch.header();
        let offsets = header.base_offset..header.end_offset();
        let is_compressed = header.compression() != Compression::None;
        Ok(Self { bytes: Arc::new(bytes), offsets, is_compressed })
    }
}

/// What lies ready for one reader. The two ends share it.
#[derive(Debug)]
pub(crate) struct Feed {
    remote: Arc<Remote>,
    state: Mutex<State>,
    /// For whoever fetches: there is room again, or no reader.
    calls: Notify,
}

#[derive(Debug)]
struct State {
    /// What is to be fetched next.
    next: Offset,
    ready: VecDeque<Received>,
    bytes: usize,
    /// Why nothing more comes. It is told behind what lies ready.
    failure: Option<Error>,
    has_left: bool,
}

/// The reader's end. When it is dropped nothing more is fetched.
#[derive(Debug)]
pub(crate) struct Reader(Arc<Feed>);

impl Reader {
    /// Whether there is something to take, or to hear.
    pub(crate) fn has_news(&self) -> bool {
        let state = self.0.state.lock();
        !state.ready.is_empty() || state.failure.is_some()
    }

    /// The next batch, or, where none lies ready, the offset that is being waited for.
    ///
    /// # Errors
    /// Why there will be none. Nothing comes after it.
    pub(crate) fn take(&self) -> Result<Result<Received, Offset>> {
        let mut state = self.0.state.lock();
        let Some(received) = state.ready.pop_front() else {
            return state.failure.take().map_or(Ok(Err(state.next)), Err);
        };
        let had_room = state.bytes < self.0.remote.ahead;
        state.bytes -= received.bytes.len();
        let has_room = state.bytes < self.0.remote.ahead;
        drop(state);
        if has_room && !had_room {
            self.0.calls.notify_all();
        }
        Ok(Ok(received))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.state.lock().has_left = true;
        self.0.calls.notify_all();
    }
}

/// The end of whoever fetches.
impl Feed {
    /// Waits until there is room for more; from where on. `None` once nobody reads any more.
    pub(crate) async fn until_room(&self) -> Option<Offset> {
        let wanted = || {
            let state = self.state.lock();
            let has_room = state.bytes < self.remote.ahead;
            (state.has_left || has_room).then_some((!state.has_left).then_some(state.next))
        };
        self.calls.until(wanted).await
    }

    /// Waits until nobody reads any more.
    pub(crate) async fn until_left(&self) {
        self.calls.until(|| self.state.lock().has_left.then_some(())).await;
    }

    /// How many bytes to ask for at once.
    pub(crate) fn ahead(&self) -> usize {
        self.remote.ahead
    }

    /// Whether the log went on behind what was fetched, when somebody last said so.
    pub(crate) fn is_behind(&self) -> bool {
        self.state.lock().next < self.remote.end()
    }

    /// Has the reader find what came: batches in order, up to `next`.
    pub(crate) fn put(&self, log: Range<Offset>, next: Offset, batches: Vec<Received>) {
        self.remote.note(log);
        {
            let mut state = self.state.lock();
            state.next = next.max(state.next);
            state.bytes += batches.iter().map(|batch| batch.bytes.len()).sum::<usize>();
            state.ready.extend(batches);
        }
        self.remote.news.notify_all();
    }

    /// Nothing more comes. What was told first counts.
    pub(crate) fn fail(&self, error: Error) {
        self.state.lock().failure.get_or_insert(error);
        self.remote.news.notify_all();
    }
}

#[cfg(test)]
mod tests {
    //! A reader that does not read, and memory that fills with what was sent to it.

    use super::*;
    use crate::batch::{BatchBuilder, patch};
    use crate::common::record::Record;
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    /// Leaves everything to the test.
    #[derive(Debug, Default)]
    struct Idle(Mutex<Option<Arc<Feed>>>);

    impl Source for Idle {
        fn read_ahead(&self) -> usize {
            300
        }

        fn feed(&self, feed: Arc<Feed>) {
            *self.0.lock() = Some(feed);
        }

        fn offset_of(&self, _: Start) -> Result<Told<Offset>> {
            Err(Error::Closed { what: "the test" })
        }

        fn time_of_next(&self, _: Offset) -> Result<Told<Option<Timestamp>>> {
            Err(Error::Closed { what: "the test" })
        }
    }

    fn batch(base: Offset) -> Received {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&[7; 100]), Timestamp(0)).expect("taken");
        let mut bytes = batch.take();
        patch(&mut bytes, base, 0);
        Received::check(bytes).expect("it is whole")
    }

    fn now<T>(future: impl Future<Output = T>) -> Option<T> {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    }

    #[test]
    fn whoever_does_not_read_is_sent_nothing_more_and_whoever_does_is() {
        let source = Arc::new(Idle::default());
        let remote = Arc::new(Remote::new(Arc::clone(&source) as _, Arc::new(Notify::new())));
        let reader = remote.read_from(5);
        let feed = source.0.lock().take().expect("it is fed");
        assert_eq!(now(feed.until_room()), Some(Some(5)));
        feed.put(0..9, 7, vec![batch(5), batch(6)]);
        assert_eq!(now(feed.until_room()), None, "more than enough lies ready");
        assert_eq!(reader.take().expect("no failure").expect("a batch").offsets, 5..6);
        assert_eq!(now(feed.until_room()), Some(Some(7)));
        feed.fail(Error::Closed { what: "the broker" });
        assert_eq!(reader.take().expect("first what lies ready").expect("a batch").offsets, 6..7);
        reader.take().expect_err("it was told why there is no more");
        assert_eq!(now(feed.until_left()), None);
        drop(reader);
        assert_eq!((now(feed.until_left()), now(feed.until_room())), (Some(()), Some(None)));
        assert_eq!((remote.start(), remote.end()), (0, 9));
    }

    #[test]
    fn a_batch_that_was_changed_on_its_way_is_none() {
        let bytes = Vec::clone(&batch(0).bytes);
        for at in 17..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            Received::check(bytes).expect_err("a byte was changed");
        }
    }
}
