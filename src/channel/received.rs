//! A value that a receiver holds until it acks it.

use std::ops::{Deref, DerefMut};

use crate::common::error::Result;
use crate::queue::Delivery;

/// A value from a [`Receiver`](super::Receiver). It dereferences to the value.
///
/// Call [`ack`](Self::ack) when the value has been processed. If this is dropped first, a durable channel delivers the value
/// again, and a memory channel does not.
#[derive(Debug)]
#[must_use = "a durable channel delivers the value again unless it is acked"]
pub struct Received<T> {
    value: T,
    receipt: Receipt,
}

impl<T> Received<T> {
    #[inline]
    pub(super) fn from_memory(value: T) -> Self {
        Self { value, receipt: Receipt(None) }
    }

    pub(super) fn from_queue(value: T, delivery: Delivery) -> Self {
        Self { value, receipt: Receipt(Some(Box::new(delivery))) }
    }

    /// Removes the value from the channel for good, and returns it. A durable channel blocks until the ack is as durable as
    /// its [`acks`](super::ChannelBuilder::acks) require.
    ///
    /// # Errors
    /// Those of [`Delivery::ack`]. A memory channel has none.
    #[inline]
    pub fn ack(self) -> Result<T> {
        self.receipt.ack().map(|()| self.value)
    }

    /// Async form of [`ack`](Self::ack). If the future is cancelled, the ack may or may not be recorded.
    ///
    /// # Errors
    /// As [`ack`](Self::ack).
    pub async fn ack_async(self) -> Result<T> {
        self.receipt.ack_async().await.map(|()| self.value)
    }

    /// Separates the value from the right to ack it, for work that consumes the value.
    pub fn into_parts(self) -> (T, Receipt) {
        (self.value, self.receipt)
    }
}

impl<T> Deref for Received<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Received<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

/// The right to ack a value, from [`Received::into_parts`].
#[derive(Debug)]
#[must_use = "a durable channel delivers the value again unless it is acked"]
pub struct Receipt(Option<Box<Delivery>>);

impl Receipt {
    /// Acks the value like [`Received::ack`].
    ///
    /// # Errors
    /// As that method.
    #[inline]
    pub fn ack(self) -> Result<()> {
        self.0.map_or(Ok(()), |delivery| delivery.ack())
    }

    /// Acks the value like [`Received::ack_async`].
    ///
    /// # Errors
    /// As that method.
    pub async fn ack_async(self) -> Result<()> {
        match self.0 {
            // The box keeps this future small for a memory channel.
            Some(delivery) => Box::pin(delivery.ack_async()).await,
            None => Ok(()),
        }
    }
}
