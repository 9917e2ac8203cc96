//! What a durable channel needs from its broker. Only `ChannelBuilder` names the implementations, so a program that has only
//! memory channels links no broker.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::error::{RecvError, SendError};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, TopicName};

/// A future in a box. It is `Sync`, because the channel's own futures have to be.
pub(super) type BoxFuture<'a, R> = Pin<Box<dyn Future<Output = R> + Send + Sync + 'a>>;

/// The outcome of a send. The caller adds the value to an error.
pub(super) type Sent<R = ()> = Result<R, SendError<()>>;

/// Room under a size limit, which stays taken until this is dropped. It is `None` if the channel has no limit.
pub(super) type Room<'a> = Option<Box<dyn Send + Sync + 'a>>;

/// The sender of a channel's encoded values.
pub(super) trait ByteSender: Send + Sync {
    /// Takes room for `values`, and blocks for up to `timeout` while the channel is full.
    fn admit(&self, values: &[Vec<u8>], timeout: Duration) -> Sent<Room<'_>>;
    fn admit_async<'a>(&'a self, values: &[Vec<u8>]) -> BoxFuture<'a, Sent<Room<'a>>>;
    /// Stores `values` with one fsync, and returns their number. If space runs out, those are only the first ones, but at least one.
    /// After an error, some can be stored only if that is [`SendError::Unconfirmed`].
    fn store(&self, values: &[Vec<u8>]) -> Sent<usize>;
    fn store_async<'a>(&'a self, values: &'a [Vec<u8>]) -> BoxFuture<'a, Sent<usize>>;
    fn topic(&self) -> &TopicName;
    fn lag(&self) -> Result<u64>;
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

pub(super) type Taken = Result<Box<dyn Deliveries>, RecvError>;

/// The queue from which a channel's receivers take their values.
pub(super) trait DeliverySource: Send + Sync {
    /// Takes from 1 to `max` deliveries, and blocks for up to `timeout` while there is none.
    fn take(&self, max: usize, timeout: Duration) -> Option<Taken>;
    fn take_async(self: Arc<Self>, max: usize, waiter: Waiter) -> BoxFuture<'static, Taken>;
    fn lag(&self) -> Result<u64>;
    fn close(&self);
    fn is_closed(&self) -> bool;
}

/// An encoded value, and where it is stored.
pub(super) struct Encoded<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) topic: &'a TopicName,
    pub(super) partition: PartitionId,
    pub(super) offset: Offset,
}

/// Deliveries that are acked together. Those that are dropped come again.
pub(super) trait Deliveries: Debug + Send + Sync {
    fn len(&self) -> usize;
    /// Passes each value to `decode`, and drops those for which it fails. Returns the first of its errors.
    fn decode(&mut self, decode: &mut dyn FnMut(Encoded<'_>) -> Result<()>) -> Option<Error>;
    /// Removes and returns the deliveries from index `at` on.
    fn split_off(&mut self, at: usize) -> Box<dyn Deliveries>;
    fn ack(self: Box<Self>) -> Result<()>;
    fn ack_async(self: Box<Self>) -> BoxFuture<'static, Result<()>>;
}

/// Converts an error that has occurred before the value was appended.
pub(super) fn rejected(error: Error) -> SendError<()> {
    if error.is_closed() { SendError::Closed(()) } else { SendError::Rejected((), Box::new(error)) }
}
