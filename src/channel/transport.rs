//! What a durable channel needs from its broker. Only `ChannelBuilder` names the implementations, so a program that has only
//! memory channels links no broker.

use std::fmt::Debug;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::error::{RecvError, SendError};
use crate::common::backlog::Backlog;
use crate::common::codec::CodecError;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, TopicName};
use crate::platform::time::Deadline;

/// A future in a box. It is `Sync`, because the channel's own futures have to be.
pub(super) type BoxFuture<'a, R> = Pin<Box<dyn Future<Output = R> + Send + Sync + 'a>>;

/// The outcome of a send. The caller adds the value to an error.
pub(super) type Sent<R = ()> = Result<R, SendError<()>>;

/// The number of leading values that are known to be stored, and the outcome for the others.
pub(super) type Stored = (usize, Sent);

/// Room under a size limit, which stays taken until this is dropped. It is `None` if the channel has no limit.
pub(super) type Room<'a> = Option<Box<dyn Send + Sync + 'a>>;

/// The sender of a channel's encoded values.
pub(super) trait ByteSender: Send + Sync {
    /// Does [`admit`](Self::admit) and [`store`](Self::store) for one value.
    fn send(&self, value: &[u8], timeout: Duration) -> Sent;
    /// Does [`send`](Self::send) on an executor's thread, or returns `None` if that may have to wait.
    fn send_without_waiting(&self, value: &[u8]) -> Option<Sent>;
    /// Rejects a value that is too large.
    fn check_size(&self, value: &[u8]) -> Sent;
    /// Returns the most bytes for which one call may take room, unless it has only one value.
    fn admitted_bytes_max(&self) -> usize;
    /// Takes room for `values`, and blocks for up to `timeout` while the channel is full.
    fn admit(&self, values: &[&[u8]], timeout: Duration) -> Sent<Room<'_>>;
    fn admit_async<'a>(&'a self, values: &[&[u8]]) -> BoxFuture<'a, Sent<Room<'a>>>;
    /// Stores `values` with one fsync. Further ones than the result says can be stored only after [`SendError::Unconfirmed`].
    fn store(&self, values: &[&[u8]]) -> Stored;
    fn store_async<'a>(&'a self, values: &'a [&'a [u8]]) -> BoxFuture<'a, Stored>;
    /// Writes the values that are only in memory.
    fn flush(&self) -> Result<()>;
    fn flush_async(&self) -> BoxFuture<'_, Result<()>>;
    fn topic(&self) -> &TopicName;
    fn lag(&self) -> Result<u64>;
    fn backlog(&self) -> Result<Backlog>;
    fn check_open(&self) -> Result<()>;
    fn until_closed(&self) -> BoxFuture<'_, ()>;
    /// Returns a sender with an order of its own.
    fn duplicate(&self) -> Box<dyn ByteSender>;
}

/// What waits for a delivery.
#[derive(Clone, Copy)]
pub(super) enum Waiter {
    Call,
    /// A stream, which may never be polled again, and so is woken for every value.
    #[cfg(feature = "stream")]
    Stream,
}

/// Tells a receiver from its clones.
pub(super) type ReceiverId = u32;

/// One call of a receiver.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) receiver: ReceiverId,
    pub(super) max: usize,
    /// Whether the call has just [filled](ValueSource::fill) the source, so that fewer than `max` values are all that there are.
    pub(super) is_filled: bool,
}

/// The values that a receiver and its clones have leased from their queue.
pub(super) trait ValueSource: Send + Sync {
    /// Adds a receiver.
    fn join(&self) -> ReceiverId;
    /// Removes a receiver. The values that it has dropped are ready again at once.
    fn leave(&self, receiver: ReceiverId);
    /// Copies the next value without waiting, and returns what holds it. Returns `None` if the caller has to try
    /// [`take`](Self::take). The result fits into registers, which a [`Claim`] does not.
    fn take_small(&self, receiver: ReceiverId, copy: &mut SmallValue) -> Option<Arc<dyn HeldValues>>;
    /// Passes the next values to `decoder` without waiting, up to the first that fails. Returns `None` if the caller has to
    /// [`fill`](Self::fill) the source first.
    fn take(&self, request: Request, decoder: &mut dyn Decoder) -> Option<Claim>;
    /// Blocks until a [`take`](Self::take) may find values. Returns `None` at `deadline`.
    fn fill(&self, request: Request, deadline: Deadline) -> Option<Result<(), RecvError>>;
    fn fill_async(self: Arc<Self>, request: Request, waiter: Waiter) -> BoxFuture<'static, Result<(), RecvError>>;
    fn lag(&self) -> Result<u64>;
    fn backlog(&self) -> Result<Backlog>;
    fn close(&self);
    fn is_closed(&self) -> bool;
}

/// A value that is so small that a copy costs less than another handle to its records.
pub(super) struct SmallValue {
    pub(super) bytes: [u8; 256],
    pub(super) len: usize,
    /// The index of the value in what holds it.
    pub(super) index: u32,
}

/// Returns the error for a value that cannot be decoded, given its place.
pub(super) type DecodeFailed = fn(&TopicName, PartitionId, Offset, &CodecError) -> Error;

/// Decodes the values of one call, and keeps them.
pub(super) trait Decoder {
    /// Announces `count` values.
    fn reserve(&mut self, count: usize);
    fn decode(&mut self, bytes: &[u8]) -> Result<(), CodecError>;
    fn error(&self) -> DecodeFailed;
}

/// Values that receivers hold. Each method gets the indexes of some of them, and each index is passed to one call at most.
pub(super) trait HeldValues: Debug + Send + Sync {
    /// Acks the values if that takes no wait and cannot fail. Otherwise returns `false`, and the call does not count.
    fn try_ack(&self, values: Range<u32>) -> bool;
    fn ack(&self, values: Range<u32>, receiver: ReceiverId) -> Result<()>;
    fn ack_async(self: Arc<Self>, values: Range<u32>, receiver: ReceiverId) -> BoxFuture<'static, Result<()>>;
    /// Makes the values come again.
    fn fail(&self, values: Range<u32>, receiver: ReceiverId);
    /// Makes the next receive report that a [`SmallValue`] cannot be decoded.
    fn note_undecodable(&self, index: u32, receiver: ReceiverId, error: DecodeFailed, cause: &CodecError);
}

/// The right to ack some values. They come again if it is dropped.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) held: Arc<dyn HeldValues>,
    pub(super) values: Range<u32>,
    pub(super) receiver: ReceiverId,
}

impl Claim {
    /// Removes and returns the values from index `at` on.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let middle = self.values.start + at.min(self.values.len()) as u32;
        let values = middle..std::mem::replace(&mut self.values.end, middle);
        Self { held: Arc::clone(&self.held), values, receiver: self.receiver }
    }

    #[cold]
    pub(super) fn note_undecodable(mut self, error: DecodeFailed, cause: &CodecError) {
        self.held.note_undecodable(std::mem::take(&mut self.values).start, self.receiver, error, cause);
    }

    #[inline(never)]
    pub(super) fn ack(mut self) -> Result<()> {
        self.take_unless_acked().map_or(Ok(()), |values| self.held.ack(values, self.receiver))
    }

    /// Acks the values, or returns a future that does so. The caller must poll that at once.
    #[inline(never)]
    pub(super) fn start_ack(mut self) -> Option<BoxFuture<'static, Result<()>>> {
        let values = self.take_unless_acked()?;
        Some(Arc::clone(&self.held).ack_async(values, self.receiver))
    }

    #[inline]
    fn take_unless_acked(&mut self) -> Option<Range<u32>> {
        Some(std::mem::take(&mut self.values)).filter(|values| !values.is_empty() && !self.held.try_ack(values.clone()))
    }
}

impl Drop for Claim {
    #[inline]
    fn drop(&mut self) {
        if !self.values.is_empty() {
            self.held.fail(self.values.clone(), self.receiver);
        }
    }
}

/// Converts an error that has occurred before the value was appended.
pub(super) fn rejected(error: Error) -> SendError<()> {
    if error.is_closed() { SendError::Closed(()) } else { SendError::Rejected((), Box::new(error)) }
}
