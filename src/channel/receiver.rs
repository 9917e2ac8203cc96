//! The receiving half of a channel.

use std::fmt;
use std::future::poll_fn;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use crate::channel::durable::{DurableReceiver, Fill};
use crate::channel::error::RecvError;
use crate::channel::received::Received;
use crate::channel::transport::Waiter;
use crate::common::backlog::Backlog;
use crate::common::error::{Error, Result};
use crate::platform::cooperative::within_budget;
use crate::platform::time::Deadline;
use crate::ring::mpmc::{Closed, Next, Reader, Taking};

/// The receiving half of a [channel](crate::channel). Threads and tasks can share one, or have a clone each. Each value goes
/// to one of them. On a memory channel, calls that wait take turns. A stream and `try_recv` take whichever value they find.
///
/// A `for` loop over a receiver blocks for each value. With the feature `stream`, a receiver is also a `Stream`. Both end when
/// the channel is [closed](RecvError::Closed), and after the error for a deleted topic.
pub struct Receiver<T> {
    flavor: Flavor<T>,
    #[cfg(feature = "stream")]
    stream: stream::State,
}

pub(super) enum Flavor<T> {
    Memory(Reader<T>),
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Durable(Arc<DurableReceiver<T>>),
}

impl<T> Receiver<T> {
    pub(super) fn new(flavor: Flavor<T>) -> Self {
        Self {
            flavor,
            #[cfg(feature = "stream")]
            stream: stream::State::new(),
        }
    }

    /// Blocks until a value is available, and returns it.
    ///
    /// # Errors
    /// [`RecvError::Closed`] at the end of the channel. A durable channel also has the errors of
    /// [`Queue::take`](crate::Queue::take), and [`Error::Codec`] for a value that it cannot decode. That value is then dead, and can
    /// be [redriven](crate::Queue::redrive).
    #[inline(always)]
    pub fn recv(&self) -> Result<Received<T>, RecvError> {
        match self.next_in_ring() {
            Some(next) => Ok(Received::from_memory(next.take())),
            None => self.recv_slowly(Duration::MAX).map(|it| it.expect("a wait without a deadline cannot time out")),
        }
    }

    #[inline(always)]
    fn next_in_ring(&self) -> Option<Next<'_, T>> {
        match &self.flavor {
            Flavor::Memory(reader) => reader.next(),
            Flavor::Durable(_) => None,
        }
    }

    /// Returns the next value, or `None` if the channel is empty. A durable channel can block for its disk or its broker.
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    #[inline(always)]
    pub fn try_recv(&self) -> Result<Option<Received<T>>, RecvError> {
        self.recv_timeout(Duration::ZERO)
    }

    /// Blocks for up to `timeout` and returns the next value, or `None` if none arrives in time.
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    #[inline(always)]
    pub fn recv_timeout(&self, timeout: Duration) -> Result<Option<Received<T>>, RecvError> {
        match self.next_in_ring() {
            Some(next) => Ok(Some(Received::from_memory(next.take()))),
            None => self.recv_slowly(timeout),
        }
    }

    #[inline(never)]
    fn recv_slowly(&self, timeout: Duration) -> Result<Option<Received<T>>, RecvError> {
        match &self.flavor {
            Flavor::Memory(reader) => match reader.wait_for_next(timeout) {
                Some(Ok(next)) => Ok(Some(Received::from_memory(next.take()))),
                Some(Err(Closed)) => Err(RecvError::Closed),
                None => Ok(None),
            },
            Flavor::Durable(receiver) => receiver.recv::<Option<T>>(1, timeout),
        }
    }

    /// Blocks until `deadline` and returns the next value, or `None` if none arrives in time. A value that is ready is returned
    /// even after the deadline. In async code, use your runtime's timeout around [`recv_async`](Self::recv_async).
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    pub fn recv_deadline(&self, deadline: Instant) -> Result<Option<Received<T>>, RecvError> {
        self.recv_timeout(Deadline::at(deadline).left().unwrap_or_default())
    }

    /// Async form of [`recv`](Self::recv), for any runtime. This is cancel-safe: dropping the future loses no value.
    ///
    /// Each value wakes one call. In memory, a pending call that you keep without polling it leaves its value in the channel until
    /// another receiver looks. The receiver's `Stream` may stay unpolled.
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    #[inline(always)]
    pub fn recv_async(&self) -> impl Future<Output = Result<Received<T>, RecvError>> {
        RecvFuture { receiver: self, wait: None }
    }

    /// Blocks until a value is available, and returns it with those that need no further wait, at most `max` in all. With a
    /// `max` of 0, it returns an empty batch at once.
    ///
    /// One [`ack`](Received::ack) acks the whole batch, with one fsync. [`Receipt::split_off`](super::Receipt::split_off) allows
    /// acking a part.
    ///
    /// # Errors
    /// As [`recv`](Self::recv). A batch ends before a value that cannot be decoded, and the next call has its error.
    pub fn recv_batch(&self, max: usize) -> Result<Received<Vec<T>>, RecvError> {
        Ok(self.recv_batch_timeout(max, Duration::MAX)?.expect("a wait without a deadline cannot time out"))
    }

    /// Returns a batch like [`recv_batch`](Self::recv_batch), or `None` if no value arrives within `timeout`.
    ///
    /// # Errors
    /// As that method.
    pub fn recv_batch_timeout(&self, max: usize, timeout: Duration) -> Result<Option<Received<Vec<T>>>, RecvError> {
        match &self.flavor {
            _ if max == 0 => Ok(Some(Received::from_memory(Vec::new()))),
            Flavor::Memory(reader) => {
                let batch = reader.take(timeout).map(|taken| taken.map(|first| reader.take_more(first, max)));
                batch.map(from_ring).transpose()
            }
            Flavor::Durable(receiver) => receiver.recv::<Vec<T>>(max, timeout),
        }
    }

    /// Async form of [`recv_batch`](Self::recv_batch). This is cancel-safe, like [`recv_async`](Self::recv_async).
    ///
    /// # Errors
    /// As [`recv_batch`](Self::recv_batch).
    pub async fn recv_batch_async(&self, max: usize) -> Result<Received<Vec<T>>, RecvError> {
        match &self.flavor {
            _ if max == 0 => Ok(Received::from_memory(Vec::new())),
            Flavor::Memory(reader) => from_ring(reader.taking().await.map(|first| reader.take_more(first, max))),
            Flavor::Durable(receiver) => {
                let mut fill = None;
                poll_fn(|cx| receiver.poll_recv::<Vec<T>>(max, Waiter::Call, &mut fill, cx)).await
            }
        }
    }

    /// Closes the channel for this receiver and its clones, so that their loops end without losing a value.
    ///
    /// In memory, every later send fails, and the receivers end after the values that are in the channel. The receivers of a
    /// durable channel end at once. Its values wait on disk, so its senders go on.
    pub fn close(&self) {
        match &self.flavor {
            Flavor::Memory(reader) => reader.close(),
            Flavor::Durable(receiver) => receiver.source.close(),
        }
    }

    /// Returns whether no more values can arrive. A memory channel was [closed](Self::close) or has no senders, but can still have
    /// values. A durable one was closed or stopped, or has lost its broker or its topic.
    pub fn is_closed(&self) -> bool {
        match &self.flavor {
            Flavor::Memory(reader) => reader.is_closed(),
            Flavor::Durable(receiver) => receiver.source.is_closed(),
        }
    }

    /// Returns an iterator that blocks for each value. It counts as this receiver, and keeps it open.
    pub fn iter(&self) -> Iter<T> {
        match &self.flavor {
            Flavor::Memory(_) => self.clone().into_iter(),
            Flavor::Durable(receiver) => Self::new(Flavor::Durable(Arc::clone(receiver))).into_iter(),
        }
    }

    /// Returns the number of values that fill a memory channel, or `None` for an unbounded or a durable one.
    pub fn capacity(&self) -> Option<u64> {
        match &self.flavor {
            Flavor::Memory(reader) => reader.capacity(),
            Flavor::Durable(_) => None,
        }
    }

    /// Returns the number of values in the channel. A durable channel counts a value until its broker has the ack.
    ///
    /// # Errors
    /// Those of [`Queue::metrics`](crate::Queue::metrics). A memory channel has none.
    #[doc(alias = "len")]
    pub fn lag(&self) -> Result<u64> {
        match &self.flavor {
            Flavor::Memory(reader) => Ok(reader.len()),
            Flavor::Durable(receiver) => receiver.source.lag(),
        }
    }

    /// Returns what the channel has in memory and on disk, and how many values it has dropped. On a remote broker, that
    /// takes a round trip.
    ///
    /// # Errors
    /// Those of [`Queue::metrics`](crate::Queue::metrics), and [`Error::Unsupported`] on Apache Kafka, on release 0.1.5, and
    /// if the node that has the queue open does not store the topic. A memory channel has none.
    pub fn backlog(&self) -> Result<Backlog> {
        match &self.flavor {
            Flavor::Memory(reader) => Ok(Backlog::of_ring::<T>(reader.len(), reader.dropped())),
            Flavor::Durable(receiver) => receiver.source.backlog(),
        }
    }

    /// Returns whether the [`lag`](Self::lag) is 0.
    ///
    /// # Errors
    /// As that method.
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.lag()? == 0)
    }
}

/// An async receive of one value. The state machine of an `async fn` would copy the value several times.
struct RecvFuture<'a, T> {
    receiver: &'a Receiver<T>,
    wait: Option<Wait<'a, T>>,
}

enum Wait<'a, T> {
    Memory(Taking<'a, T>),
    Durable(&'a DurableReceiver<T>, Fill),
}

impl<T> Future for RecvFuture<'_, T> {
    type Output = Result<Received<T>, RecvError>;

    #[inline(always)]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if this.wait.is_none()
            && let Some(next) = within_budget(
                #[inline(always)]
                || this.receiver.next_in_ring(),
            )
        {
            return Poll::Ready(Ok(Received::from_memory(next.take())));
        }
        this.poll_slowly(cx)
    }
}

impl<T> RecvFuture<'_, T> {
    #[inline(never)]
    fn poll_slowly(&mut self, cx: &mut Context<'_>) -> Poll<Result<Received<T>, RecvError>> {
        let start = || match &self.receiver.flavor {
            Flavor::Memory(reader) => Wait::Memory(reader.taking()),
            Flavor::Durable(receiver) => Wait::Durable(receiver, None),
        };
        match self.wait.get_or_insert_with(start) {
            Wait::Memory(taking) => Pin::new(taking).poll(cx).map(from_ring),
            Wait::Durable(receiver, fill) => receiver.poll_recv::<Option<T>>(1, Waiter::Call, fill, cx),
        }
    }
}

#[inline]
fn from_ring<T>(taken: Result<T, Closed>) -> Result<Received<T>, RecvError> {
    taken.map(Received::from_memory).map_err(|Closed| RecvError::Closed)
}

/// Converts a result into an item of an iterator or a stream, and sets `has_ended` if it is the last.
#[inline]
fn item<T>(received: Result<T, RecvError>, has_ended: &mut bool) -> Option<Result<T, RecvError>> {
    match &received {
        Ok(_) => {}
        Err(RecvError::Closed) => return None,
        Err(RecvError::Failed(error)) => *has_ended = matches!(**error, Error::TopicDeleted { .. }),
    }
    Some(received)
}

// A call that panics leaves the channel consistent.
impl<T> UnwindSafe for Receiver<T> {}
impl<T> RefUnwindSafe for Receiver<T> {}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(match &self.flavor {
            Flavor::Memory(reader) => Flavor::Memory(reader.clone()),
            Flavor::Durable(receiver) => Flavor::Durable(Arc::new(receiver.duplicate())),
        })
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver")
            .field("is_durable", &matches!(self.flavor, Flavor::Durable(_)))
            .finish_non_exhaustive()
    }
}

/// A blocking iterator over the values of a [`Receiver`].
#[derive(Debug)]
pub struct Iter<T> {
    receiver: Receiver<T>,
    has_ended: bool,
}

impl<T> Iterator for Iter<T> {
    type Item = Result<Received<T>, RecvError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended { None } else { item(self.receiver.recv(), &mut self.has_ended) }
    }
}

impl<T> IntoIterator for Receiver<T> {
    type Item = Result<Received<T>, RecvError>;
    type IntoIter = Iter<T>;

    fn into_iter(self) -> Iter<T> {
        Iter { receiver: self, has_ended: false }
    }
}

impl<T> IntoIterator for &Receiver<T> {
    type Item = Result<Received<T>, RecvError>;
    type IntoIter = Iter<T>;

    fn into_iter(self) -> Iter<T> {
        self.iter()
    }
}

#[cfg(feature = "stream")]
mod stream {
    use std::pin::Pin;
    use std::task::{Context, Poll, ready};

    use super::{Fill, Flavor, Received, Receiver, RecvError, Waiter, from_ring, item};
    use crate::ring::mpmc::StreamWait;

    /// What a receiver keeps between two polls.
    pub(super) struct State {
        ring_wait: StreamWait,
        /// The pending wait of a durable channel.
        fill: Fill,
        has_ended: bool,
    }

    impl State {
        #[inline]
        pub(super) fn new() -> Self {
            Self { ring_wait: StreamWait::new(), fill: None, has_ended: false }
        }
    }

    impl<T> Drop for Receiver<T> {
        #[inline]
        fn drop(&mut self) {
            if let Flavor::Memory(reader) = &self.flavor {
                self.stream.ring_wait.cancel(reader);
            }
        }
    }

    impl<T> futures_core::Stream for Receiver<T> {
        type Item = Result<Received<T>, RecvError>;

        fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
            let Self { flavor, stream } = self.get_mut();
            let received = match flavor {
                _ if stream.has_ended => Err(RecvError::Closed),
                Flavor::Memory(reader) => from_ring(ready!(stream.ring_wait.poll(reader, cx))),
                Flavor::Durable(receiver) => {
                    ready!(receiver.poll_recv::<Option<T>>(1, Waiter::Stream, &mut stream.fill, cx))
                }
            };
            Poll::Ready(item(received, &mut stream.has_ended))
        }
    }
}
