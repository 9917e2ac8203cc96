//! The receiving half of a channel.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::durable::DurableReceiver;
use crate::channel::error::RecvError;
use crate::channel::received::Received;
use crate::common::error::{Error, Result};
use crate::platform::cooperative::cooperate;
use crate::queue::idle_taker::Wake;
use crate::ring::multicast::{ReadError, SharedReader};

/// The receiving half of a [channel](crate::channel). Threads and tasks can share one, or have a clone each. Each value goes
/// to one of them.
///
/// A `for` loop over a receiver blocks for each value. With the feature `stream`, a receiver is also a `Stream`. Both end when
/// the channel is [closed](RecvError::Closed), and after the error for a deleted topic.
pub struct Receiver<T> {
    flavor: Flavor<T>,
    #[cfg(feature = "stream")]
    stream: stream::State<T>,
}

pub(super) enum Flavor<T> {
    Memory(Arc<SharedReader<T>>),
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
    /// [`Queue::take`](crate::Queue::take), and [`Error::Codec`] for a value that it cannot decode.
    #[inline]
    pub fn recv(&self) -> Result<Received<T>, RecvError> {
        Ok(self.recv_timeout(Duration::MAX)?.expect("a wait without a deadline cannot time out"))
    }

    /// Returns the next value, or `None` if the channel is empty. A durable channel can block for its disk or its broker.
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    #[inline]
    pub fn try_recv(&self) -> Result<Option<Received<T>>, RecvError> {
        self.recv_timeout(Duration::ZERO)
    }

    /// Blocks for up to `timeout` and returns the next value, or `None` if none arrives in time.
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    #[inline]
    pub fn recv_timeout(&self, timeout: Duration) -> Result<Option<Received<T>>, RecvError> {
        match &self.flavor {
            Flavor::Memory(reader) => reader.take(timeout).map(from_ring).transpose(),
            Flavor::Durable(receiver) => receiver.recv(timeout),
        }
    }

    /// Async form of [`recv`](Self::recv), for any runtime. This is cancel-safe: dropping the future loses no value.
    ///
    /// Each value wakes one call. In memory, a pending call that you keep without polling it leaves its value in the channel until
    /// another receiver looks. The receiver's `Stream` may stay unpolled.
    ///
    /// # Errors
    /// As [`recv`](Self::recv).
    pub async fn recv_async(&self) -> Result<Received<T>, RecvError> {
        match &self.flavor {
            Flavor::Memory(reader) => from_ring(cooperate(pin!(reader.take_async())).await),
            // The box keeps this future small for a memory channel.
            Flavor::Durable(receiver) => {
                receiver.decode(Box::pin(Arc::clone(&receiver.source).take_async(Wake::InTurn)).await?)
            }
        }
    }

    /// Returns an iterator that blocks for each value. It has a clone of this receiver.
    pub fn iter(&self) -> Iter<T> {
        self.clone().into_iter()
    }

    /// Returns the number of values that fill a memory channel, or `None` for a durable one.
    pub fn capacity(&self) -> Option<u64> {
        match &self.flavor {
            Flavor::Memory(reader) => Some(reader.capacity()),
            Flavor::Durable(_) => None,
        }
    }

    /// Returns the number of values in the channel. A durable channel counts a value until it is acked.
    ///
    /// # Errors
    /// Those of [`Queue::try_metrics`](crate::Queue::try_metrics). A memory channel has none.
    #[doc(alias = "len")]
    pub fn lag(&self) -> Result<u64> {
        match &self.flavor {
            Flavor::Memory(reader) => Ok(reader.len()),
            Flavor::Durable(receiver) => Ok(receiver.source.queue.try_metrics()?.unfinished()),
        }
    }
}

/// Converts the result of a ring that never skips a value.
#[inline]
fn from_ring<T>(taken: Result<T, ReadError>) -> Result<Received<T>, RecvError> {
    taken.map(Received::from_memory).map_err(|_| RecvError::Closed)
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

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(match &self.flavor {
            Flavor::Memory(reader) => Flavor::Memory(Arc::clone(reader)),
            Flavor::Durable(receiver) => Flavor::Durable(Arc::clone(receiver)),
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
    use std::sync::Arc;
    use std::task::{Context, Poll, ready};

    use futures_util::future::BoxFuture;

    use super::{Flavor, Received, Receiver, RecvError, Wake, from_ring, item};
    use crate::platform::cooperative::Pacer;
    use crate::platform::sync::plain::Mutex;
    use crate::queue::Delivery;
    use crate::ring::multicast::StreamWait;

    /// What a receiver keeps between two polls.
    pub(super) struct State<T> {
        pacer: Pacer,
        ring_wait: Option<StreamWait<T>>,
        /// The pending take of a durable channel. The mutex is never locked: it makes the receiver `Sync`.
        take: Mutex<Option<BoxFuture<'static, Result<Delivery, RecvError>>>>,
        has_ended: bool,
    }

    impl<T> State<T> {
        pub(super) fn new() -> Self {
            Self { pacer: Pacer::for_stream(), ring_wait: None, take: Mutex::new(None), has_ended: false }
        }
    }

    impl<T> futures_core::Stream for Receiver<T> {
        type Item = Result<Received<T>, RecvError>;

        fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
            let Self { flavor, stream } = self.get_mut();
            let received = match flavor {
                _ if stream.has_ended => Err(RecvError::Closed),
                Flavor::Memory(reader) => {
                    from_ring(ready!(stream.pacer.poll(cx, |cx| reader.poll_take(cx, &mut stream.ring_wait))))
                }
                Flavor::Durable(receiver) => {
                    let take = stream.take.get_mut();
                    let start = || Box::pin(Arc::clone(&receiver.source).take_async(Wake::Always)) as _;
                    let taken = ready!(take.get_or_insert_with(start).as_mut().poll(cx));
                    *take = None;
                    taken.and_then(|delivery| receiver.decode(delivery))
                }
            };
            Poll::Ready(item(received, &mut stream.has_ended))
        }
    }
}
