//! Sends values to a memory topic or queue.

use std::fmt;
use std::time::Duration;

use crate::common::config::OnFull;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::error::{Refused, SendError, SendSliceError};
use crate::memory::queue::Queue;
use crate::memory::topic::Topic;
use crate::platform::time::Deadline;
use crate::ring::multicast::{Copies, Front, Refusal, Source, Writer};

/// Sends values to a memory topic or queue, in order. `Send`; make one for each thread.
///
/// It is not `Clone`, since a clone cannot be refused, and a second producer can: by a topic that was made for a
/// [single one](crate::memory::Builder::single_producer), or that is closed. [`try_clone`](Self::try_clone) says so.
///
/// ```
/// use headwater::{Broker, OnFull};
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let ticks = broker.memory_topic::<u32>("ticks").capacity(2).on_full(OnFull::Reject).create()?;
/// let mut screen = ticks.consumer();
/// let mut feed = ticks.producer()?;
/// feed.send(1)?;
/// feed.send(2)?;
/// let refused = feed.send(3).unwrap_err();
/// assert!(refused.is_full());
/// assert_eq!(refused.into_inner(), 3);
/// assert_eq!(screen.recv(), Ok(1));
/// feed.send(3)?;
/// # Ok(())
/// # }
/// ```
pub struct Producer<T> {
    writer: Writer<T>,
    on_full: OnFull,
    /// Keeps the topic open, too.
    channel: Channel<T>,
}

impl<T> Topic<T> {
    /// A producer.
    ///
    /// # Errors
    /// [`Error::ProducerInUse`] if the topic has a [single producer](crate::memory::Builder::single_producer) and it is
    /// alive; [`Error::TopicClosed`].
    pub fn producer(&self) -> Result<Producer<T>> {
        Producer::new(&self.0)
    }
}

impl<T> Queue<T> {
    /// A producer.
    ///
    /// # Errors
    /// As [`Topic::producer`].
    pub fn producer(&self) -> Result<Producer<T>> {
        Producer::new(&self.0)
    }
}

impl<T> Producer<T> {
    fn new(channel: &Channel<T>) -> Result<Self> {
        let topic = || channel.name.as_str().into();
        let writer = channel.ring.writer(channel.wait).map_err(|refusal| match refusal {
            Refusal::Full => Error::ProducerInUse { topic: topic() },
            Refusal::Closed => Error::TopicClosed { topic: topic() },
        })?;
        Ok(Self { writer, on_full: channel.ring.on_full(), channel: channel.clone() })
    }

    /// Another producer of the same topic or queue.
    ///
    /// # Errors
    /// As [`Topic::producer`].
    pub fn try_clone(&self) -> Result<Self> {
        Self::new(&self.channel)
    }

    /// The name of the topic or queue.
    pub fn topic(&self) -> &TopicName {
        &self.channel.name
    }

    /// Whether it was closed, so that nothing more gets in.
    pub fn is_closed(&self) -> bool {
        self.channel.ring.is_closed()
    }

    /// Sends without waiting.
    ///
    /// # Errors
    /// The value comes back if there is no room for it, or the topic is closed. A topic that drops its oldest values
    /// has no room only while the oldest is lent to a reader, or its sender is at work on it.
    #[inline(always)]
    pub fn try_send(&mut self, value: T) -> Result<(), SendError<T>> {
        if self.writer.has_credit() { self.put(value) } else { self.try_send_slowly(value) }
    }

    /// Sends, and does what the topic says when it is full: waits until there is room, gives the value back, or drops
    /// the oldest.
    ///
    /// # Errors
    /// The value comes back if the topic is closed, or full and [`OnFull::Reject`].
    #[inline(always)]
    pub fn send(&mut self, value: T) -> Result<(), SendError<T>> {
        if self.writer.has_credit() { self.put(value) } else { self.send_slowly(value) }
    }

    /// As [`send`](Self::send), waiting at most `timeout`.
    ///
    /// # Errors
    /// As [`send`](Self::send); full, if there was no room in time.
    pub fn send_timeout(&mut self, value: T, timeout: Duration) -> Result<(), SendError<T>> {
        match self.try_send(value) {
            Err(SendError { value, refused: Refused::Full(_) }) if !timeout.is_zero() => {
                let reserved = self.reserve(Deadline::after(timeout));
                self.put_reserved(value, reserved)
            }
            sent => sent,
        }
    }

    /// As [`send`](Self::send), making the value only once there is room for it. A panic in `make` has sent nothing,
    /// and readers never wait for it.
    ///
    /// # Errors
    /// As [`send`](Self::send); the value was not made, or, if the topic was closed meanwhile, it is dropped.
    #[inline]
    pub fn send_with(&mut self, make: impl FnOnce() -> T) -> Result<(), Refused> {
        self.reserve(Deadline::never()).map_err(|refusal| self.refused(refusal))?;
        Permit(self).send(make()).map_err(|error| error.refused)
    }

    /// As [`send_with`](Self::send_with), without waiting.
    ///
    /// # Errors
    /// As [`try_send`](Self::try_send), the value not made.
    pub fn try_send_with(&mut self, make: impl FnOnce() -> T) -> Result<(), Refused> {
        self.writer.try_reserve().map_err(|refusal| self.refused(refusal))?;
        Permit(self).send(make()).map_err(|error| error.refused)
    }

    /// Sends all values, in order, taking them from the front: what is not sent stays in `values`. One claim and one
    /// look for sleepers for as many as there is room for: for small values several times as fast as one by one.
    ///
    /// # Errors
    /// As [`send`](Self::send). Those before the refused one were sent.
    pub fn send_batch(&mut self, values: &mut Vec<T>) -> Result<(), Refused> {
        self.put_all(&mut Front::new(values), Deadline::never())
    }

    /// As [`send_batch`](Self::send_batch), as far as it goes without waiting; how many were sent.
    ///
    /// # Errors
    /// Full, if none was sent; closed, with all that was not sent still in `values`.
    pub fn try_send_batch(&mut self, values: &mut Vec<T>) -> Result<usize, Refused> {
        self.writer.try_put_all(&mut Front::new(values)).map_err(|refusal| self.refused(refusal))
    }

    /// As [`send_batch`](Self::send_batch), waiting at most `timeout`, all together.
    ///
    /// # Errors
    /// As [`send_batch`](Self::send_batch); full, if there was no room for all of them in time.
    pub fn send_batch_timeout(&mut self, values: &mut Vec<T>, timeout: Duration) -> Result<(), Refused> {
        self.put_all(&mut Front::new(values), Deadline::after(timeout))
    }

    /// As [`send_batch`](Self::send_batch), for a task. Dropped before it is ready, it has sent some from the front;
    /// the rest is in `values`.
    ///
    /// # Errors
    /// As [`send_batch`](Self::send_batch).
    pub async fn send_batch_async(&mut self, values: &mut Vec<T>) -> Result<(), Refused> {
        self.put_all_async(&mut Front::new(values)).await
    }

    /// As [`send`](Self::send), for a task. Dropped before it is ready, it has sent nothing, and the value goes with
    /// it; [`reserve_async`](Self::reserve_async) waits without a value.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn send_async(&mut self, value: T) -> Result<(), SendError<T>> {
        let reserved = self.reserved_async().await;
        self.put_reserved(value, reserved)
    }

    /// Waits for room for one value, in a task. Dropped before it is ready, it leaves nothing behind.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn reserve_async(&mut self) -> Result<Permit<'_, T>, Refused> {
        match self.reserved_async().await {
            Ok(()) => Ok(Permit(self)),
            Err(refusal) => Err(self.refused(refusal)),
        }
    }

    async fn reserved_async(&mut self) -> Result<(), Refusal> {
        match self.on_full {
            OnFull::Reject => self.writer.try_reserve(),
            OnFull::Block | OnFull::DropOldest => self.writer.reserve_async(1).await,
        }
    }

    #[cold]
    #[inline(never)]
    fn send_slowly(&mut self, value: T) -> Result<(), SendError<T>> {
        let reserved = self.reserve(Deadline::never());
        self.put_reserved(value, reserved)
    }

    #[inline(never)]
    fn try_send_slowly(&mut self, value: T) -> Result<(), SendError<T>> {
        let reserved = self.writer.try_reserve();
        self.put_reserved(value, reserved)
    }

    fn reserve(&mut self, deadline: Deadline) -> Result<(), Refusal> {
        match self.on_full {
            OnFull::Reject => self.writer.try_reserve(),
            OnFull::Block | OnFull::DropOldest => self.writer.reserve(deadline),
        }
    }

    #[inline(always)]
    fn put(&mut self, value: T) -> Result<(), SendError<T>> {
        self.writer.put(value).map_err(|value| self.refuse(value, Refusal::Closed))
    }

    /// Puts a value in if there is room for it.
    #[inline]
    fn put_reserved(&mut self, value: T, reserved: Result<(), Refusal>) -> Result<(), SendError<T>> {
        match reserved {
            Ok(()) => self.put(value),
            Err(refusal) => Err(self.refuse(value, refusal)),
        }
    }

    fn put_all(&mut self, values: &mut impl Source<T>, deadline: Deadline) -> Result<(), Refused> {
        let settled = match self.on_full {
            OnFull::Reject => self.try_put_all(values),
            OnFull::Block | OnFull::DropOldest => self.writer.put_all(values, deadline),
        };
        settled.map_err(|refusal| self.refused(refusal))
    }

    async fn put_all_async(&mut self, values: &mut impl Source<T>) -> Result<(), Refused> {
        let settled = match self.on_full {
            OnFull::Reject => self.try_put_all(values),
            OnFull::Block | OnFull::DropOldest => self.writer.put_all_async(values).await,
        };
        settled.map_err(|refusal| self.refused(refusal))
    }

    /// All of them, without waiting.
    fn try_put_all(&mut self, values: &mut impl Source<T>) -> Result<(), Refusal> {
        self.writer.try_put_all(values)?;
        if values.len() == 0 { Ok(()) } else { Err(Refusal::Full) }
    }

    #[cold]
    fn refuse(&self, value: T, refusal: Refusal) -> SendError<T> {
        SendError { value, refused: self.refused(refusal) }
    }

    #[cold]
    fn refused(&self, refusal: Refusal) -> Refused {
        Refused::new(refusal, &self.channel.name)
    }
}

impl<T: Copy> Producer<T> {
    /// As [`send_batch`](Self::send_batch), for values that are copied: how many were sent comes with the refusal.
    ///
    /// # Errors
    /// As [`send_batch`](Self::send_batch), with the number of those that were sent: the rest begins there.
    pub fn send_slice(&mut self, values: &[T]) -> Result<(), SendSliceError> {
        self.put_slice(values, Deadline::never())
    }

    /// As [`send_slice`](Self::send_slice), as far as it goes without waiting; how many were sent.
    ///
    /// # Errors
    /// Full, if none was sent; closed, with the number of those that were.
    pub fn try_send_slice(&mut self, values: &[T]) -> Result<usize, SendSliceError> {
        let mut rest = values;
        let settled = self.writer.try_put_all(&mut Copies::new(&mut rest));
        settled.map_err(|refusal| SendSliceError::new(values.len() - rest.len(), self.refused(refusal)))
    }

    /// As [`send_slice`](Self::send_slice), waiting at most `timeout`, all together.
    ///
    /// # Errors
    /// As [`send_slice`](Self::send_slice); full, if there was no room for all of them in time.
    pub fn send_slice_timeout(&mut self, values: &[T], timeout: Duration) -> Result<(), SendSliceError> {
        self.put_slice(values, Deadline::after(timeout))
    }

    /// As [`send_slice`](Self::send_slice), for a task. It moves the beginning of `values` on, so whether it was
    /// refused or dropped before it was ready: what is left there was not sent.
    ///
    /// # Errors
    /// As [`send_batch`](Self::send_batch).
    pub async fn send_slice_async(&mut self, values: &mut &[T]) -> Result<(), Refused> {
        self.put_all_async(&mut Copies::new(values)).await
    }

    fn put_slice(&mut self, values: &[T], deadline: Deadline) -> Result<(), SendSliceError> {
        let mut rest = values;
        let settled = self.put_all(&mut Copies::new(&mut rest), deadline);
        settled.map_err(|refused| SendSliceError::new(values.len() - rest.len(), refused))
    }
}

impl<T> fmt::Debug for Producer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::Producer").field("topic", self.topic()).field("writer", &self.writer).finish()
    }
}

/// Room for one value, from [`Producer::reserve_async`]. Dropped unused, the room is there for others again, or, where
/// producers take room ahead, for this one's next value.
pub struct Permit<'a, T>(&'a mut Producer<T>);

impl<T> Permit<'_, T> {
    /// Sends the value; there is room for it.
    ///
    /// # Errors
    /// The value comes back if the topic was closed meanwhile.
    pub fn send(self, value: T) -> Result<(), SendError<T>> {
        self.0.put(value)
    }
}

impl<T> Drop for Permit<'_, T> {
    fn drop(&mut self) {
        self.0.writer.give_back_lone_credit();
    }
}

impl<T> fmt::Debug for Permit<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("memory::Permit").field(&self.0).finish()
    }
}
