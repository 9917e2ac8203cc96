//! The sending half of a channel.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::durable::DurableSender;
use crate::channel::error::SendError;
use crate::common::error::Error;
use crate::platform::cooperative::cooperate;
use crate::ring::multicast::{PushError, Reservation, SharedWriter};

/// The sending half of a [channel](crate::channel). Threads and tasks can share one, or have a clone each.
///
/// A send returns once the value is in the ring of a memory channel, or as durable as the [`acks`](super::ChannelBuilder::acks)
/// of a durable one require. Senders that find the channel full wait in line.
pub struct Sender<T>(pub(super) Flavor<T>);

pub(super) enum Flavor<T> {
    Memory(Arc<SharedWriter<T>>),
    Durable(Box<DurableSender<T>>),
}

impl<T> Sender<T> {
    /// Sends a value, and blocks while the channel is full.
    ///
    /// # Errors
    /// [`SendError`] has the value, and says whether it may have been sent. A memory channel fails only if all its receivers
    /// are gone.
    #[inline]
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.send_timeout(value, Duration::MAX)
    }

    /// Sends a value unless the channel is full. A durable channel still blocks until the value is stored.
    ///
    /// # Errors
    /// [`SendError::Full`], and those of [`send`](Self::send).
    #[inline]
    pub fn try_send(&self, value: T) -> Result<(), SendError<T>> {
        self.send_timeout(value, Duration::ZERO)
    }

    /// Sends a value, and blocks for up to `timeout` while the channel is full. The timeout does not apply to storing it.
    ///
    /// # Errors
    /// [`SendError::Full`] after the timeout, and those of [`send`](Self::send).
    #[inline]
    pub fn send_timeout(&self, value: T, timeout: Duration) -> Result<(), SendError<T>> {
        match &self.0 {
            Flavor::Memory(writer) => put(writer.reserve(timeout), value),
            Flavor::Durable(sender) => sender.send(&value, timeout).map_err(|error| error.map(|()| value)),
        }
    }

    /// Async form of [`send`](Self::send), for any runtime.
    ///
    /// If the future is cancelled, the value is dropped. A memory channel has not sent it, and a durable one may have.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn send_async(&self, value: T) -> Result<(), SendError<T>> {
        match &self.0 {
            Flavor::Memory(writer) => put(cooperate(pin!(writer.reserve_async())).await, value),
            Flavor::Durable(sender) => {
                let encoded = sender.encode(&value);
                // The box keeps this future small for a memory channel.
                let sent = Box::pin(async { sender.send_async(encoded?).await }).await;
                sent.map_err(|error| error.map(|()| value))
            }
        }
    }

    /// Returns the number of values in the channel, like [`Receiver::lag`](super::Receiver::lag).
    ///
    /// # Errors
    /// Those of [`Broker::group`](crate::Broker::group)'s `offsets`, and [`Error::Unsupported`] if that has none for the topic.
    /// A memory channel has none.
    #[doc(alias = "len")]
    pub fn lag(&self) -> Result<u64, Error> {
        match &self.0 {
            // The two ends are read one after the other.
            Flavor::Memory(writer) => Ok(writer.ring().depth().min(writer.ring().capacity())),
            Flavor::Durable(sender) => sender.lag(),
        }
    }

    /// Returns the number of values that fill a memory channel, or `None` for a durable one.
    pub fn capacity(&self) -> Option<u64> {
        match &self.0 {
            Flavor::Memory(writer) => Some(writer.ring().capacity()),
            Flavor::Durable(_) => None,
        }
    }

    /// Returns whether every send fails from now on: the receivers of a memory channel are gone, or a durable one has lost its
    /// broker or its topic.
    pub fn is_closed(&self) -> bool {
        match &self.0 {
            Flavor::Memory(writer) => writer.ring().is_closed(),
            Flavor::Durable(sender) => sender.check_open().is_err(),
        }
    }

    /// Waits until the channel [is closed](Self::is_closed). This is cancel-safe.
    pub async fn closed(&self) {
        match &self.0 {
            Flavor::Memory(writer) => writer.ring().until_closed().await,
            Flavor::Durable(sender) => sender.until_closed().await,
        }
    }
}

#[inline]
fn put<T>(reserved: Result<Reservation<'_, T>, PushError>, value: T) -> Result<(), SendError<T>> {
    match reserved {
        Ok(slot) => slot.put(value).map_err(SendError::Closed),
        Err(PushError::Full) => Err(SendError::Full(value)),
        Err(PushError::Closed) => Err(SendError::Closed(value)),
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            Flavor::Memory(writer) => Flavor::Memory(Arc::clone(writer)),
            Flavor::Durable(sender) => Flavor::Durable(sender.clone()),
        })
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").field("is_durable", &matches!(self.0, Flavor::Durable(_))).finish_non_exhaustive()
    }
}
