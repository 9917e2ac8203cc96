//! Room in a channel that a sender has reserved for one value.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::channel::durable::DurableSender;
use crate::channel::error::SendError;
use crate::channel::transport::Room;
use crate::ring::mpmc::Reservation;

/// The right to send one value without waiting for room, from [`Sender::reserve`](super::Sender::reserve). Dropping it frees the
/// room.
///
/// A permit has no place in the order of the values until it is used, so it holds up no receiver.
#[must_use = "a permit takes room in the channel until it is used or dropped"]
pub struct Permit<'a, T>(pub(super) Flavor<'a, T>);

pub(super) enum Flavor<'a, T> {
    Memory(Reservation<'a, T>),
    Durable(&'a DurableSender<T>, Room<'a>),
}

impl<T> Permit<'_, T> {
    /// Sends a value. A memory channel returns at once, and a durable one blocks until the value is stored.
    ///
    /// # Errors
    /// As [`Sender::send`](super::Sender::send). The channel can have been closed since the room was reserved.
    pub fn send(self, value: T) -> Result<(), SendError<T>> {
        match self.0 {
            Flavor::Memory(reservation) => reservation.put(value).map_err(SendError::Closed),
            Flavor::Durable(sender, _room) => {
                let sent = sender.encode(&value).and_then(|bytes| sender.bytes.store(&[&bytes]).1);
                sent.map_err(|error| error.map(|()| value))
            }
        }
    }

    /// Async form of [`send`](Self::send). For a memory channel, it is ready at the first poll. If the future is cancelled, a
    /// durable channel may have stored the value.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn send_async(self, value: T) -> Result<(), SendError<T>> {
        match self.0 {
            Flavor::Memory(reservation) => reservation.put(value).map_err(SendError::Closed),
            Flavor::Durable(sender, _room) => {
                let sent = match sender.encode(&value) {
                    Ok(encoded) => sender.bytes.store_async(&[&encoded]).await.1,
                    Err(error) => Err(error),
                };
                sent.map_err(|error| error.map(|()| value))
            }
        }
    }
}

// As for the sender.
impl<T> UnwindSafe for Permit<'_, T> {}
impl<T> RefUnwindSafe for Permit<'_, T> {}

impl<T> fmt::Debug for Permit<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit").finish_non_exhaustive()
    }
}
