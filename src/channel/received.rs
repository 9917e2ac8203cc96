//! A value that a receiver holds until it acks it.

use std::fmt;
use std::mem::MaybeUninit;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::channel::transport::{BoxFuture, Claim};
use crate::common::error::{Error, Result};

/// A value from a [`Receiver`](super::Receiver), or the `Vec` of a batch. It dereferences to that.
///
/// Call [`ack`](Self::ack) when the value has been processed. If this is dropped first, a durable channel delivers the value
/// again after its backoff, and gives that receiver no other meanwhile. A memory channel does not.
#[must_use = "a durable channel delivers the value again unless it is acked"]
// In a `Result`, the error then overlaps the receipt and not the value, which the compiler would copy in unaligned pieces.
// The receipt is therefore dropped first.
#[repr(C)]
pub struct Received<T> {
    receipt: Receipt,
    /// The compiler copies all that follows the first word in pieces of 16 bytes. If those straddle the pieces in which the value
    /// has just been stored, the processor stalls, and a receive takes twice as long.
    padding: MaybeUninit<usize>,
    value: T,
}

impl<T> Received<T> {
    #[inline]
    pub(super) fn from_memory(value: T) -> Self {
        Self { receipt: Receipt(None), padding: MaybeUninit::uninit(), value }
    }

    pub(super) fn from_queue(value: T, claim: Claim) -> Self {
        Self { receipt: Receipt(Some(claim)), padding: MaybeUninit::uninit(), value }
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
        AckFuture::new(self.receipt, self.value)
    }

    /// Separates the value from the right to ack it, for work that consumes the value.
    pub fn into_parts(self) -> (T, Receipt) {
        (self.value, self.receipt)
    }
}

impl<T: fmt::Debug> fmt::Debug for Received<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received").field("receipt", &self.receipt).field("value", &self.value).finish()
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
        AckFuture::new(self, ())
    }
}

/// An async ack, which starts at its first poll. The state machine of an `async fn` would cost more than a receive from memory.
struct AckFuture<T> {
    step: Step,
    value: Option<T>,
}

// With a tag of its own, the compiler does not copy the bytes of a claim that is absent.
#[repr(usize)]
enum Step {
    Done,
    New(Claim),
    Waiting(BoxFuture<'static, Result<()>>),
}

impl<T> AckFuture<T> {
    #[inline(always)]
    fn new(receipt: Receipt, value: T) -> Self {
        match receipt.0 {
            None => Self { step: Step::Done, value: Some(value) },
            Some(claim) => Self { step: Step::New(claim), value: Some(value) },
        }
    }
}

impl Step {
    /// The error is in a box, because the compiler would otherwise copy each value in the pieces of an error.
    #[inline(never)]
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Box<Error>>> {
        *self = match std::mem::replace(self, Self::Done) {
            Self::New(claim) => claim.start_ack().map_or(Self::Done, Self::Waiting),
            step => step,
        };
        match self {
            Self::Waiting(wait) => wait.as_mut().poll(cx).map_err(Box::new),
            _ => Poll::Ready(Ok(())),
        }
    }
}

// The value is never pinned.
impl<T> Unpin for AckFuture<T> {}

impl<T> Future for AckFuture<T> {
    type Output = Result<T>;

    #[inline(always)]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let Self { step, value } = self.get_mut();
        if !matches!(step, Step::Done) {
            ready!(step.poll(cx)).map_err(|error| *error)?;
        }
        Poll::Ready(Ok(value.take().expect("an ack was polled after its end")))
    }
}
