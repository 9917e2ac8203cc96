//! The producer of a memory topic.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use crate::common::config::OnFull;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::memory::channel::{Channel, Endpoint};
use crate::memory::error::{SendError, SendErrorKind, SendSliceError};
use crate::memory::topic::Topic;
use crate::platform::cooperative::cooperate;
use crate::platform::time::Deadline;
use crate::ring::capacity::PushError;
use crate::ring::multicast::{BatchInput, SliceInput, VecInput, Writer};

/// A producer that sends values to a memory topic, in order. It is `Send`. Create one for each thread or task.
///
/// It is not `Clone`, because creating another producer fails if the topic is closed or allows only a [single
/// producer](crate::memory::Builder::single_producer). Use [`try_clone`](Self::try_clone) instead.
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
/// let error = feed.send(3).unwrap_err();
/// assert!(error.is_full());
/// assert_eq!(error.into_inner(), 3);
/// assert_eq!(screen.recv(), Ok(1));
/// feed.send(3)?;
/// # Ok(())
/// # }
/// ```
pub struct Producer<T> {
    writer: Writer<T>,
    on_full: OnFull,
    /// The topic's shared state. Holding it also keeps the topic from closing when its other handles are dropped.
    channel: Endpoint<T>,
}

impl<T> Topic<T> {
    /// Creates a producer for this topic.
    ///
    /// # Errors
    /// - [`Error::ProducerInUse`] if the topic allows only a [single producer](crate::memory::Builder::single_producer)
    ///   and already has one.
    /// - [`Error::TopicClosed`] if the topic is closed.
    pub fn producer(&self) -> Result<Producer<T>> {
        Producer::new(&self.0)
    }
}

impl<T> Producer<T> {
    fn new(channel: &Channel<T>) -> Result<Self> {
        let topic = || channel.name.as_str().into();
        let writer = channel.ring.writer(channel.wait).map_err(|rejection| match rejection {
            PushError::Full => Error::ProducerInUse { topic: topic() },
            PushError::Closed => Error::TopicClosed { topic: topic() },
        })?;
        Ok(Self { writer, on_full: channel.ring.on_full(), channel: channel.for_producer() })
    }

    /// Creates another producer for the same topic.
    ///
    /// # Errors
    /// [`Error::ProducerInUse`] if the topic allows only a single producer, or [`Error::TopicClosed`] if it is closed.
    pub fn try_clone(&self) -> Result<Self> {
        Self::new(&self.channel.0)
    }

    /// Returns the name of the topic.
    pub fn topic(&self) -> &TopicName {
        &self.channel.0.name
    }

    /// Returns whether the topic is closed, in which case every send fails.
    pub fn is_closed(&self) -> bool {
        self.channel.0.ring.is_closed()
    }

    /// Waits until the topic is [closed](crate::memory#closing). With
    /// [`close_after_consumers`](crate::memory::Builder::close_after_consumers), this tells a producer to stop its work. It
    /// is cancel-safe.
    pub fn closed(&self) -> impl Future<Output = ()> {
        self.channel.0.ring.until_closed()
    }

    /// Sends a value without blocking.
    ///
    /// # Errors
    /// Returns the value in the error if the topic is full or closed. With [`OnFull::DropOldest`], the topic is only
    /// full while a consumer is reading the oldest value or a producer is still writing it.
    #[inline(always)]
    pub fn try_send(&mut self, value: T) -> Result<(), SendError<T>> {
        if self.writer.has_credit() { self.put(value) } else { self.try_send_slow(value) }
    }

    /// Sends a value. If the topic is full, its [`OnFull`] policy applies: this call blocks until a slot is free,
    /// fails, or drops the oldest value.
    ///
    /// # Errors
    /// Returns the value in the error if the topic is closed, or if it is full and uses [`OnFull::Reject`].
    #[inline(always)]
    pub fn send(&mut self, value: T) -> Result<(), SendError<T>> {
        if self.writer.has_credit() { self.put(value) } else { self.send_slow(value) }
    }

    /// Sends a value like [`send`](Self::send), but blocks for at most `timeout`.
    ///
    /// # Errors
    /// Returns the value in the error if the topic is closed or is still full after `timeout`. With [`OnFull::Reject`],
    /// a full topic fails immediately.
    pub fn send_timeout(&mut self, value: T, timeout: Duration) -> Result<(), SendError<T>> {
        if self.writer.has_credit() || timeout.is_zero() {
            return self.try_send(value);
        }
        let reserved = self.reserve(Deadline::after(timeout));
        self.put_reserved(value, reserved)
    }

    /// Waits for room in the topic like [`send`](Self::send), and then sends the value that `make` returns. Consumers
    /// never wait for `make`. If it panics, nothing is sent.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if it is full and uses [`OnFull::Reject`]. Either `make` was not called, or the
    /// topic was closed before the value was published and the value is dropped.
    #[inline]
    pub fn send_with(&mut self, make: impl FnOnce() -> T) -> Result<(), SendErrorKind> {
        self.reserve(Deadline::never()).map_err(|rejection| self.error_kind(rejection))?;
        Permit(self).send(make()).map_err(|error| error.refused)
    }

    /// Sends the value that `make` returns if the topic has room for it. Does not block.
    ///
    /// # Errors
    /// Fails if the topic is full or closed. Either `make` was not called, or the topic was closed before the value was
    /// published and the value is dropped.
    pub fn try_send_with(&mut self, make: impl FnOnce() -> T) -> Result<(), SendErrorKind> {
        self.writer.try_reserve().map_err(|rejection| self.error_kind(rejection))?;
        Permit(self).send(make()).map_err(|error| error.refused)
    }

    /// Sends all values in order, removing them from the front of `values`. If the topic is full, its [`OnFull`] policy
    /// applies, so this call may block.
    ///
    /// All values that fit share one claim and one wake-up check. For small values, that is several times faster than
    /// sending them individually.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if it is full and uses [`OnFull::Reject`]. A prefix may have been sent, and the
    /// unsent values remain in `values`.
    pub fn send_batch(&mut self, values: &mut Vec<T>) -> Result<(), SendErrorKind> {
        self.put_all(&mut VecInput::new(values), Deadline::never())
    }

    /// Sends as many values from the front of `values` as fit without blocking, and returns their number. The unsent
    /// values remain in `values`.
    ///
    /// # Errors
    /// Fails if the topic is so full that no value was sent, or if it is closed.
    pub fn try_send_batch(&mut self, values: &mut Vec<T>) -> Result<usize, SendErrorKind> {
        self.writer.try_put_all(&mut VecInput::new(values)).map_err(|rejection| self.error_kind(rejection))
    }

    /// Sends all values like [`send_batch`](Self::send_batch), but blocks for at most `timeout` in total.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if not all values fit within `timeout`. With [`OnFull::Reject`], a full topic
    /// fails immediately. The unsent values remain in `values`.
    pub fn send_batch_timeout(&mut self, values: &mut Vec<T>, timeout: Duration) -> Result<(), SendErrorKind> {
        self.put_all(&mut VecInput::new(values), Deadline::after(timeout))
    }

    /// Sends all values like [`send_batch`](Self::send_batch), but waits asynchronously while the topic is full.
    ///
    /// If the future is cancelled, a prefix may have been sent, and the unsent values remain in `values`.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if it is full and uses [`OnFull::Reject`]. The unsent values remain in
    /// `values`.
    pub async fn send_batch_async(&mut self, values: &mut Vec<T>) -> Result<(), SendErrorKind> {
        let mut input = VecInput::new(values);
        cooperate(pin!(self.put_all_async(&mut input))).await
    }

    /// Sends a value like [`send`](Self::send), but waits asynchronously while the topic is full.
    ///
    /// If the future is cancelled, nothing is sent and the value is dropped. To keep the value, use
    /// [`reserve_async`](Self::reserve_async).
    ///
    /// # Errors
    /// Returns the value in the error if the topic is closed, or if it is full and uses [`OnFull::Reject`].
    pub async fn send_async(&mut self, value: T) -> Result<(), SendError<T>> {
        let reserved = cooperate(pin!(self.reserve_credit_async())).await;
        self.put_reserved(value, reserved)
    }

    /// Waits asynchronously until the topic has room for one value, and returns a [`Permit`] to send it. This is
    /// cancel-safe: a dropped future reserves nothing.
    ///
    /// # Errors
    /// Fails if the topic is full and uses [`OnFull::Reject`]. A closed topic is reported either here or by
    /// [`Permit::send`].
    pub async fn reserve_async(&mut self) -> Result<Permit<'_, T>, SendErrorKind> {
        let reserved = cooperate(pin!(self.reserve_credit_async())).await;
        match reserved {
            Ok(()) => Ok(Permit(self)),
            Err(rejection) => Err(self.error_kind(rejection)),
        }
    }

    async fn reserve_credit_async(&mut self) -> Result<(), PushError> {
        match self.on_full {
            OnFull::Reject => self.writer.try_reserve(),
            OnFull::Block | OnFull::DropOldest => self.writer.reserve_async(1, self.channel.producer_waker()).await,
        }
    }

    #[cold]
    #[inline(never)]
    fn send_slow(&mut self, value: T) -> Result<(), SendError<T>> {
        let reserved = self.reserve(Deadline::never());
        self.put_reserved(value, reserved)
    }

    #[inline(never)]
    fn try_send_slow(&mut self, value: T) -> Result<(), SendError<T>> {
        let reserved = self.writer.try_reserve();
        self.put_reserved(value, reserved)
    }

    fn reserve(&mut self, deadline: Deadline) -> Result<(), PushError> {
        match self.on_full {
            OnFull::Reject => self.writer.try_reserve(),
            OnFull::Block | OnFull::DropOldest => self.writer.reserve(deadline),
        }
    }

    #[inline(always)]
    fn put(&mut self, value: T) -> Result<(), SendError<T>> {
        self.writer.put(value).map_err(|value| self.send_error(value, PushError::Closed))
    }

    /// Sends `value` if `reserved`, the result of reserving room for it in the topic, is `Ok`. Otherwise returns the
    /// value with that error.
    #[inline]
    fn put_reserved(&mut self, value: T, reserved: Result<(), PushError>) -> Result<(), SendError<T>> {
        match reserved {
            Ok(()) => self.put(value),
            Err(rejection) => Err(self.send_error(value, rejection)),
        }
    }

    fn put_all(&mut self, values: &mut impl BatchInput<T>, deadline: Deadline) -> Result<(), SendErrorKind> {
        let settled = match self.on_full {
            OnFull::Reject => self.try_put_all(values),
            OnFull::Block | OnFull::DropOldest => self.writer.put_all(values, deadline),
        };
        settled.map_err(|rejection| self.error_kind(rejection))
    }

    async fn put_all_async(&mut self, values: &mut impl BatchInput<T>) -> Result<(), SendErrorKind> {
        let settled = match self.on_full {
            OnFull::Reject => self.try_put_all(values),
            OnFull::Block | OnFull::DropOldest => {
                self.writer.put_all_async(values, self.channel.producer_waker()).await
            }
        };
        settled.map_err(|rejection| self.error_kind(rejection))
    }

    /// Sends all values without blocking, and fails with `Full` if any remain.
    fn try_put_all(&mut self, values: &mut impl BatchInput<T>) -> Result<(), PushError> {
        self.writer.try_put_all(values)?;
        if values.len() == 0 { Ok(()) } else { Err(PushError::Full) }
    }

    #[cold]
    fn send_error(&self, value: T, rejection: PushError) -> SendError<T> {
        SendError { value, refused: self.error_kind(rejection) }
    }

    #[cold]
    fn error_kind(&self, rejection: PushError) -> SendErrorKind {
        SendErrorKind::new(rejection, &self.channel.0.name)
    }
}

impl<T: Copy> Producer<T> {
    /// Sends copies of all values in order. If the topic is full, its [`OnFull`] policy applies, so this call may
    /// block.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if it is full and uses [`OnFull::Reject`]. [`SendSliceError::sent`] is the
    /// index of the first unsent value.
    pub fn send_slice(&mut self, values: &[T]) -> Result<(), SendSliceError> {
        self.put_slice(values, Deadline::never())
    }

    /// Sends copies of as many values as fit without blocking, and returns their number.
    ///
    /// # Errors
    /// Fails if the topic is so full that no value was sent, or if it is closed. [`SendSliceError::sent`] is the index
    /// of the first unsent value.
    pub fn try_send_slice(&mut self, values: &[T]) -> Result<usize, SendSliceError> {
        let mut rest = values;
        let settled = self.writer.try_put_all(&mut SliceInput::new(&mut rest));
        settled.map_err(|rejection| SendSliceError::new(values.len() - rest.len(), self.error_kind(rejection)))
    }

    /// Sends copies of all values like [`send_slice`](Self::send_slice), but blocks for at most `timeout` in total.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if not all values fit within `timeout`. With [`OnFull::Reject`], a full topic
    /// fails immediately. [`SendSliceError::sent`] is the index of the first unsent value.
    pub fn send_slice_timeout(&mut self, values: &[T], timeout: Duration) -> Result<(), SendSliceError> {
        self.put_slice(values, Deadline::after(timeout))
    }

    /// Sends copies of all values like [`send_slice`](Self::send_slice), but waits asynchronously while the topic is
    /// full.
    ///
    /// This advances `values` past the sent values. After an error or a cancellation, `values` is exactly the unsent
    /// rest.
    ///
    /// # Errors
    /// Fails if the topic is closed, or if it is full and uses [`OnFull::Reject`].
    pub async fn send_slice_async(&mut self, values: &mut &[T]) -> Result<(), SendErrorKind> {
        let mut input = SliceInput::new(values);
        cooperate(pin!(self.put_all_async(&mut input))).await
    }

    fn put_slice(&mut self, values: &[T], deadline: Deadline) -> Result<(), SendSliceError> {
        let mut rest = values;
        let settled = self.put_all(&mut SliceInput::new(&mut rest), deadline);
        settled.map_err(|refused| SendSliceError::new(values.len() - rest.len(), refused))
    }
}

impl<T> fmt::Debug for Producer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::Producer").field("topic", self.topic()).field("writer", &self.writer).finish()
    }
}

/// A reservation of room (one ring buffer slot) for one value in a memory topic, returned by
/// [`Producer::reserve_async`].
///
/// Dropping an unused permit cancels the reservation. If the producer reserves several slots at a time, it keeps the
/// slot for its next value. Otherwise the slot becomes available to other producers.
pub struct Permit<'a, T>(&'a mut Producer<T>);

impl<T> Permit<'_, T> {
    /// Sends a value into the room that this permit reserved in the topic. Does not block.
    ///
    /// # Errors
    /// Returns the value in the error if the topic has been closed.
    pub fn send(self, value: T) -> Result<(), SendError<T>> {
        self.0.put(value)
    }
}

impl<T> Drop for Permit<'_, T> {
    fn drop(&mut self) {
        self.0.writer.return_unused_credit();
    }
}

impl<T> fmt::Debug for Permit<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("memory::Permit").field(&self.0).finish()
    }
}
