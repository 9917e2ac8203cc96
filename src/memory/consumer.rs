//! Consumers of a memory topic, either standalone or in a group.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::common::types::TopicName;
use crate::memory::channel::{Channel, Endpoint};
use crate::memory::error::{Lagged, RecvError, item};
use crate::memory::topic::Topic;
use crate::platform::cooperative::Pacer;
use crate::ring::multicast::{JoinOptions, ReadError, Reader, Start};

/// Maximum number of values that one [`Consumer::poll`] call takes when several consumers share a group.
const POLL_MAX: u64 = 32;

impl<T> Topic<T> {
    /// Creates a standalone consumer, which sees every value that is sent from now on. With the default
    /// [`OnFull`](crate::OnFull) policy, producers block when the consumer lags by the topic's whole capacity.
    pub fn consumer(&self) -> Consumer<T> {
        self.consumer_builder().join()
    }

    /// Returns a builder for a standalone consumer, which shares no group with others and so receives every value.
    pub fn consumer_builder(&self) -> ConsumerBuilder<T> {
        ConsumerBuilder::new(&self.0, None)
    }

    /// Returns a builder for a member of the group `name`. Joining creates the group if it does not exist.
    ///
    /// The group sees every value, and each value goes to one member. By default, a new group starts at the next value
    /// that is sent. The group is removed when its last member is dropped. Any string is a valid name. These groups are
    /// unrelated to the consumer groups of durable topics.
    pub fn group(&self, name: &str) -> ConsumerBuilder<T> {
        ConsumerBuilder::new(&self.0, Some(name.into()))
    }
}

/// A builder for a [`Consumer`] of a memory topic.
#[must_use = "a builder does nothing until `join`"]
pub struct ConsumerBuilder<T> {
    channel: Channel<T>,
    joining: JoinOptions,
    prefetch: usize,
}

impl<T> ConsumerBuilder<T> {
    fn new(channel: &Channel<T>, group: Option<Arc<str>>) -> Self {
        let joining = JoinOptions { group, start: Start::Latest, is_lossy: false };
        Self { channel: channel.clone(), joining, prefetch: 1 }
    }

    /// Starts a new group at the oldest value that the topic still retains. Has no effect if the group already exists.
    ///
    /// If the topic is full, the group may start up to a quarter of the capacity later, because producers may be about to
    /// overwrite the oldest values. It never starts after a value that another group has yet to read.
    pub fn from_oldest(mut self) -> Self {
        self.joining.start = Start::Oldest;
        self
    }

    /// Makes a new group lossy. When the topic is full, the group misses its oldest values instead of blocking
    /// producers, and receives [`Lagged`] with their number.
    ///
    /// An existing group keeps the setting of its first member. Use [`Consumer::is_lossy`] to check it.
    pub fn lossy(mut self) -> Self {
        self.joining.is_lossy = true;
        self
    }

    /// Sets the maximum number of values that this member claims from its group at once when it receives single values.
    /// The default is 1, and 0 counts as 1.
    ///
    /// With 1, work is spread evenly, however long each value takes. A larger number is faster if values are processed
    /// quickly, but other members cannot read the prefetched values until this member is dropped or the topic is
    /// closed.
    ///
    /// This has no effect on a standalone consumer. It also has none on a lossy group, because prefetched values could
    /// not be dropped.
    #[doc(alias = "max.poll.records")]
    pub fn prefetch(mut self, values: usize) -> Self {
        self.prefetch = values;
        self
    }

    /// Joins the group and returns the consumer.
    ///
    /// This also works on a closed topic. With [`from_oldest`](Self::from_oldest), a new group then reads the retained
    /// values before it gets [`RecvError::Closed`]. Otherwise it gets `Closed` immediately. The first consumer to join
    /// may scan the whole ring once to find its start position.
    pub fn join(self) -> Consumer<T> {
        let Self { channel, joining, prefetch } = self;
        let reader = channel.ring.reader(&joining, channel.wait);
        Consumer {
            reader,
            prefetch: (prefetch as u64).max(1),
            pacer: Pacer::for_stream(),
            channel: channel.for_consumer(),
        }
    }
}

impl<T> fmt::Debug for ConsumerBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder").field("topic", &self.channel.name).field("joining", &self.joining).finish()
    }
}

/// A consumer of a memory topic. It is `Send`, so it can move to another thread or task.
///
/// Dropping a consumer leaves its group and returns its prefetched values. Another member reads those next, possibly
/// after newer values. Order is guaranteed within the values that a member claims at once, but not between members.
///
/// ```
/// use headwater::Broker;
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let names = broker.memory_topic::<String>("names").open_or_create()?;
/// let mut reader = names.consumer();
/// assert_eq!(reader.try_recv(), Ok(None));
///
/// names.producer()?.send_batch(&mut vec!["a".into(), "bc".into(), "def".into()])?;
/// assert_eq!(reader.recv(), Ok("a".to_owned())); // clones the value
/// assert_eq!(reader.recv_with(|name| name.len()), Ok(2)); // borrows the value
/// let mut lengths = 0;
/// assert_eq!(reader.poll(Duration::ZERO, |name| lengths += name.len()), Ok(1)); // borrows all available values
/// assert_eq!(lengths, 3);
/// # Ok(())
/// # }
/// ```
pub struct Consumer<T> {
    reader: Reader<T>,
    prefetch: u64,
    pacer: Pacer,
    channel: Endpoint<T>,
}

impl<T> Consumer<T> {
    /// Returns the topic's name.
    pub fn topic(&self) -> &TopicName {
        &self.channel.0.name
    }

    /// Returns the number of values that this consumer's group has yet to read, including prefetched ones. This briefly
    /// takes an internal lock, which consumers also take to join or leave a group.
    pub fn lag(&self) -> u64 {
        self.reader.lag()
    }

    /// Returns the total number of values that were dropped before this consumer's group read them.
    pub fn missed(&self) -> u64 {
        self.reader.missed()
    }

    /// Returns whether the group misses values instead of blocking producers when the topic is full. A group is lossy
    /// if its first member requested it, or if the topic uses [`OnFull::DropOldest`](crate::OnFull::DropOldest).
    pub fn is_lossy(&self) -> bool {
        self.reader.is_lossy()
    }

    /// Returns the position of this consumer's next value, counting all values ever sent from 0. In a shared group this
    /// is an estimate, because another member may claim that value first.
    pub fn position(&self) -> u64 {
        self.reader.position()
    }
}

impl<T: Sync> Consumer<T> {
    /// Blocks until the next value is available, and calls `f` with a reference to it. If `f` panics, the value counts
    /// as read.
    ///
    /// `f` deadlocks if it does a blocking send to the same topic while the topic is full and waiting for this
    /// consumer. It also deadlocks if it blocks on another member of the same group at the end of a closed topic.
    ///
    /// # Errors
    /// - [`RecvError::Lagged`] if the group missed values. The next call continues after the gap.
    /// - [`RecvError::Closed`] if the topic is closed and the group has read all of its values.
    #[inline(always)]
    pub fn recv_with<R>(&mut self, f: impl FnOnce(&T) -> R) -> Result<R, RecvError> {
        expect_no_timeout(self.reader.wait(self.prefetch, Duration::MAX))?;
        Ok(self.reader.read(f))
    }

    /// Calls `f` with a reference to each available value, and returns their number. This is the fastest way to read.
    ///
    /// If no value is available, this blocks for up to `timeout` and returns 0 if none arrives. One call reads at most
    /// 256 values. A member of a shared group reads its share, at most 32. A lossy group reads one value per call,
    /// because claimed values cannot be dropped. If `f` panics, the current value counts as read, and the next call
    /// continues with the rest.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    #[inline]
    pub fn poll(&mut self, timeout: Duration, f: impl FnMut(&T)) -> Result<usize, RecvError> {
        if !wait_timeout(&mut self.reader, POLL_MAX, timeout)? {
            return Ok(0);
        }
        Ok(as_usize(self.reader.visit(u64::MAX, f)))
    }

    /// Waits asynchronously for at least one value, and then reads like [`poll`](Self::poll). This is cancel-safe:
    /// dropping the future loses no value.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    pub async fn poll_async(&mut self, f: impl FnMut(&T)) -> Result<usize, RecvError> {
        Pacer::for_receive().run(pin!(self.channel.until_ready(&mut self.reader, POLL_MAX))).await?;
        Ok(as_usize(self.reader.visit(u64::MAX, f)))
    }
}

impl<T: Clone + Sync> Consumer<T> {
    /// Blocks until the next value is available, and returns a clone of it.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    #[inline(always)]
    pub fn recv(&mut self) -> Result<T, RecvError> {
        self.recv_with(T::clone)
    }

    /// Returns a clone of the next value, or `None` if no value is available. Does not block.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    #[inline(always)]
    pub fn try_recv(&mut self) -> Result<Option<T>, RecvError> {
        match self.reader.ready(self.prefetch) {
            Some(answer) => answer?,
            None => return Ok(None),
        }
        Ok(Some(self.reader.read(T::clone)))
    }

    /// Blocks for up to `timeout` and returns a clone of the next value, or `None` if no value arrives in time.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<Option<T>, RecvError> {
        let is_there = wait_timeout(&mut self.reader, self.prefetch, timeout)?;
        Ok(is_there.then(|| self.reader.read(T::clone)))
    }

    /// Appends clones of up to `max` values to `values`, and returns their number. Blocks for up to `timeout` for the
    /// first value, and returns 0 if none arrives.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    pub fn recv_batch(&mut self, values: &mut Vec<T>, max: usize, timeout: Duration) -> Result<usize, RecvError> {
        let max = max as u64;
        if max == 0 || !wait_timeout(&mut self.reader, max, timeout)? {
            return Ok(0);
        }
        Ok(as_usize(self.reader.visit(max, |value| values.push(value.clone()))))
    }

    /// Waits asynchronously for at least one value, appends clones of up to `max` values to `values`, and returns their
    /// number. This is cancel-safe: no value is consumed until the future completes.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    pub async fn recv_batch_async(&mut self, values: &mut Vec<T>, max: usize) -> Result<usize, RecvError> {
        let max = max as u64;
        if max == 0 {
            return Ok(0);
        }
        Pacer::for_receive().run(pin!(self.channel.until_ready(&mut self.reader, max))).await?;
        Ok(as_usize(self.reader.visit(max, |value| values.push(value.clone()))))
    }

    /// Waits asynchronously for the next value, and returns a clone of it. This is cancel-safe: no value is consumed
    /// until the future completes.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    pub async fn recv_async(&mut self) -> Result<T, RecvError> {
        Pacer::for_receive().run(pin!(self.channel.until_ready(&mut self.reader, self.prefetch))).await?;
        Ok(self.reader.read(T::clone))
    }

    /// Polls for a clone of the next value, for use in a manual `Future` or `Stream` implementation. Only the waker of
    /// the most recent pending call is woken.
    ///
    /// # Errors
    /// [`RecvError::Lagged`] if the group missed values, or [`RecvError::Closed`] if the topic is closed and drained.
    pub fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, RecvError>> {
        ready!(self.pacer.poll(cx, |cx| self.reader.poll_ready(cx, self.prefetch)))?;
        Poll::Ready(Ok(self.reader.read(T::clone)))
    }

    /// Returns an iterator that blocks for each value and ends when the topic is closed and drained. It yields
    /// [`Lagged`] where the group missed values.
    pub fn iter(&mut self) -> Iter<'_, T> {
        Iter(self)
    }

    /// Returns a non-blocking iterator that ends as soon as no value is available. It yields [`Lagged`] where the group
    /// missed values.
    pub fn try_iter(&mut self) -> TryIter<'_, T> {
        TryIter(self)
    }
}

/// Blocks for up to `timeout` until `reader` has a value to read, and returns whether it has one. `max` is the number
/// of values that the reader may claim from its group at once.
#[inline(always)]
pub(super) fn wait_timeout<T>(reader: &mut Reader<T>, max: u64, timeout: Duration) -> Result<bool, RecvError> {
    let answer = reader.wait(max, timeout);
    answer.transpose()?;
    Ok(answer.is_some())
}

/// Unwraps the result of a wait that had no deadline, and converts its error. Panics on `None`, which means a timeout.
#[inline(always)]
pub(super) fn expect_no_timeout(answer: Option<Result<(), ReadError>>) -> Result<(), RecvError> {
    answer.expect("a wait without a deadline cannot time out").map_err(RecvError::from)
}

#[inline]
pub(super) fn as_usize(count: u64) -> usize {
    usize::try_from(count).expect("a count of values in memory fits in usize")
}

impl<T> fmt::Debug for Consumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::Consumer").field("topic", self.topic()).field("reader", &self.reader).finish()
    }
}

/// A blocking iterator over the values of a [`Consumer`], created by [`Consumer::iter`].
pub struct Iter<'a, T>(&'a mut Consumer<T>);

impl<T: Clone + Sync> Iterator for Iter<'_, T> {
    type Item = Result<T, Lagged>;

    fn next(&mut self) -> Option<Self::Item> {
        item(self.0.recv())
    }
}

impl<'a, T: Clone + Sync> IntoIterator for &'a mut Consumer<T> {
    type Item = Result<T, Lagged>;
    type IntoIter = Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// A blocking iterator like [`Iter`] that owns its [`Consumer`].
#[derive(Debug)]
pub struct IntoIter<T>(Consumer<T>);

impl<T: Clone + Sync> Iterator for IntoIter<T> {
    type Item = Result<T, Lagged>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.iter().next()
    }
}

impl<T: Clone + Sync> IntoIterator for Consumer<T> {
    type Item = Result<T, Lagged>;
    type IntoIter = IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        IntoIter(self)
    }
}

/// A non-blocking iterator over the available values of a [`Consumer`], created by [`Consumer::try_iter`].
pub struct TryIter<'a, T>(&'a mut Consumer<T>);

impl<T: Clone + Sync> Iterator for TryIter<'_, T> {
    type Item = Result<T, Lagged>;

    fn next(&mut self) -> Option<Self::Item> {
        item(self.0.try_recv().transpose()?)
    }
}

/// A stream of the topic's values, which ends when the topic is closed and drained. Requires the `stream` feature.
#[cfg(feature = "stream")]
impl<T: Clone + Sync> futures_core::Stream for Consumer<T> {
    type Item = Result<T, Lagged>;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_recv(cx).map(item)
    }
}

impl<T> fmt::Debug for Iter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("memory::Iter").field(&self.0).finish()
    }
}

impl<T> fmt::Debug for TryIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("memory::TryIter").field(&self.0).finish()
    }
}
