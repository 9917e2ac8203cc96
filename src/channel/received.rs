//! A value that a receiver holds until it acks it.

use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::channel::transport::{BoxFuture, Claim};
use crate::common::error::Result;

/// A value from a [`Receiver`](super::Receiver), or the `Vec` of a batch. It dereferences to that.
///
/// Call [`ack`](Self::ack) when the value has been processed. If this is dropped first, a durable channel delivers the value
/// again after its backoff, and gives that receiver no other meanwhile. A memory channel does not.
#[derive(Debug)]
#[must_use = "a durable channel delivers the value again unless it is acked"]
// In a `Result`, the error then overlaps the receipt and not the value, which the compiler would copy in unaligned pieces.
// The receipt is therefore dropped first.
#[repr(C)]
pub struct Received<T> {
    receipt: Receipt,
    value: T,
}

impl<T> Received<T> {
    #[inline]
    pub(super) fn from_memory(value: T) -> Self {
        Self { value, receipt: Receipt(None) }
    }

    pub(super) fn from_queue(value: T, claim: Claim) -> Self {
        Self { value, receipt: Receipt(Some(claim)) }
    }

    /// Removes the value from the channel for good, and returns it. A durable channel blocks until the ack is as durable as
    /// its [`acks`](super::ChannelBuilder::acks) require, unless it has [`background_acks`](super::ChannelBuilder::background_acks).
    ///
    /// # Errors
    /// Those of [`Delivery::ack`](crate::Delivery::ack). A memory channel has none.
    #[inline(always)]
    pub fn ack(self) -> Result<T> {
        if let Some(claim) = self.receipt.0 {
            claim.ack()?;
        }
        Ok(self.value)
    }

    /// Async form of [`ack`](Self::ack). If the future is cancelled, the ack may or may not be recorded.
    ///
    /// # Errors
    /// As [`ack`](Self::ack).
    #[inline(always)]
    pub fn ack_async(self) -> impl Future<Output = Result<T>> {
        Acking { claim: self.receipt.0, wait: None, value: Some(self.value) }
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

/// The right to ack a value or a batch, from [`Received::into_parts`].
#[derive(Debug)]
#[must_use = "a durable channel delivers the value again unless it is acked"]
pub struct Receipt(Option<Claim>);

impl Receipt {
    /// Splits the receipt of a batch, to ack a part of it. This one keeps the first `at` values, and the result has the rest.
    ///
    /// ```
    /// # let (sender, receiver) = headwater::Broker::in_memory()?.channel("lines", headwater::codec::Utf8).open()?;
    /// sender.send_batch(&mut vec!["done".to_owned(), "failed".to_owned()])?;
    /// let (lines, mut receipt) = receiver.recv_batch(100)?.into_parts();
    /// let done = lines.iter().take_while(|line| *line == "done").count();
    /// drop(receipt.split_off(done)); // a durable channel delivers the rest again
    /// receipt.ack()?;
    /// # anyhow::Ok(())
    /// ```
    pub fn split_off(&mut self, at: usize) -> Self {
        Self(self.0.as_mut().map(|claim| claim.split_off(at)))
    }

    /// Acks the value like [`Received::ack`].
    ///
    /// # Errors
    /// As that method.
    #[inline]
    pub fn ack(self) -> Result<()> {
        self.0.map_or(Ok(()), Claim::ack)
    }

    /// Acks the value like [`Received::ack_async`].
    ///
    /// # Errors
    /// As that method.
    #[inline]
    pub fn ack_async(self) -> impl Future<Output = Result<()>> {
        Acking { claim: self.0, wait: None, value: Some(()) }
    }
}

/// An async ack, which starts at its first poll. The state machine of an `async fn` would cost more than a receive from memory.
struct Acking<T> {
    claim: Option<Claim>,
    wait: Option<BoxFuture<'static, Result<()>>>,
    value: Option<T>,
}

// The value is never pinned.
impl<T> Unpin for Acking<T> {}

impl<T> Future for Acking<T> {
    type Output = Result<T>;

    #[inline(always)]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let Self { claim, wait, value } = self.get_mut();
        if let Some(claim) = claim.take() {
            *wait = claim.start_ack();
        }
        if let Some(wait) = wait {
            ready!(wait.as_mut().poll(cx))?;
        }
        Poll::Ready(Ok(value.take().expect("an ack was polled after its end")))
    }
}
