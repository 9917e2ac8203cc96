//! The sending half of a channel.

use std::collections::VecDeque;
use std::fmt;
use std::future::{poll_fn, ready};
use std::ops::ControlFlow;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use crate::channel::durable::DurableSender;
use crate::channel::error::SendError;
use crate::channel::permit::{self, Permit};
use crate::common::backlog::Backlog;
use crate::common::config::OnFull;
use crate::common::error::Error;
use crate::platform::cooperative::{cooperate, within_budget};
use crate::ring::capacity::PushError;
use crate::ring::mpmc::{Closed, Overflow, Vacancy, Writer};

/// The sending half of a [channel](crate::channel). Threads and tasks can share one, or have a clone each.
///
/// A send returns once the value is in the ring of a memory channel, or as durable as the [`acks`](super::ChannelBuilder::acks)
/// of a durable one require. Senders that find the channel full wait in line.
pub struct Sender<T>(pub(super) Flavor<T>);

pub(super) enum Flavor<T> {
    Memory(Writer<T>),
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Durable(Box<DurableSender<T>>),
}

impl<T> Sender<T> {
    /// Sends a value, and blocks while the channel is full.
    ///
    /// # Errors
    /// [`SendError`] has the value, and says whether it may have been sent. A memory channel fails only if all its receivers
    /// are gone, or one has closed it.
    #[inline(always)]
    pub fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.send_timeout(value, Duration::MAX)
    }

    /// Sends a value unless the channel is full, ahead of the senders that wait in line. A durable channel still blocks until
    /// the value is stored.
    ///
    /// # Errors
    /// [`SendError::Full`], and those of [`send`](Self::send).
    #[inline(always)]
    pub fn try_send(&self, value: T) -> Result<(), SendError<T>> {
        self.send_timeout(value, Duration::ZERO)
    }

    /// Sends a value, and blocks for up to `timeout` while the channel is full. The timeout does not apply to storing it.
    ///
    /// # Errors
    /// [`SendError::Full`] after the timeout, and those of [`send`](Self::send).
    #[inline(always)]
    pub fn send_timeout(&self, value: T, timeout: Duration) -> Result<(), SendError<T>> {
        let Some(vacancy) = self.vacancy() else { return self.send_slowly(value, timeout) };
        vacancy.put(value);
        Ok(())
    }

    #[inline(always)]
    fn vacancy(&self) -> Option<Vacancy<'_, T>> {
        match &self.0 {
            Flavor::Memory(writer) => writer.vacancy(),
            Flavor::Durable(_) => None,
        }
    }

    #[inline(never)]
    fn send_slowly(&self, value: T, timeout: Duration) -> Result<(), SendError<T>> {
        match &self.0 {
            Flavor::Memory(writer) => send_to_ring(writer, value, timeout),
            Flavor::Durable(sender) => sender.send(&value, timeout).map_err(|error| error.map(|()| value)),
        }
    }

    /// Async form of [`send`](Self::send), for any runtime.
    ///
    /// If the future is cancelled, the value is dropped. A memory channel has not sent it, and a durable one may have. A
    /// pending call that you keep without polling it can keep one free slot from the other waiting senders.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub async fn send_async(&self, value: T) -> Result<(), SendError<T>> {
        if let Some(vacancy) = within_budget(|| self.vacancy()) {
            vacancy.put(value);
            return Ok(());
        }
        self.send_slowly_async(value).await
    }

    async fn send_slowly_async(&self, value: T) -> Result<(), SendError<T>> {
        match &self.0 {
            Flavor::Memory(writer) => {
                take_turn(writer).await;
                let mut value = match send_by_policy(writer, value) {
                    ControlFlow::Break(sent) => return sent,
                    ControlFlow::Continue(value) => Some(value),
                };
                let mut sending = writer.sending();
                let sent = poll_fn(|cx| sending.poll(cx, || value.take().expect("a value is sent once"))).await;
                sent.map_err(|Closed| SendError::Closed(value.expect("a failed send keeps its value")))
            }
            Flavor::Durable(sender) => {
                let sent = match sender.encode(&value) {
                    Ok(encoded) => sender.send_encoded_async(&encoded).await,
                    Err(error) => Err(error),
                };
                sent.map_err(|error| error.map(|()| value))
            }
        }
    }

    /// Sends all `values` in order, and removes each from the vector once it is sent. Blocks while the channel is full.
    ///
    /// A durable channel stores them with one fsync. Its size limit treats them as one value, so they can exceed it. Values of
    /// other senders can come between them.
    ///
    /// ```
    /// let (sender, receiver) = headwater::channel::bounded(16);
    /// sender.send_batch(&mut vec![1, 2, 3])?;
    /// assert_eq!(receiver.recv_batch(2)?.ack()?, [1, 2]);
    /// # anyhow::Ok(())
    /// ```
    ///
    /// # Errors
    /// As [`send`](Self::send). The values that are left in the vector were not sent, except that any of them may have been after
    /// [`SendError::Unconfirmed`]. After [`SendError::Rejected`], the first of them is the rejected one.
    pub fn send_batch(&self, values: &mut Vec<T>) -> Result<(), SendError<()>> {
        let writer = match &self.0 {
            Flavor::Memory(writer) => writer,
            Flavor::Durable(sender) => return sender.send_batch(values),
        };
        let mut unsent = Unsent::new(values);
        while let Some(value) = unsent.values.pop_front() {
            let sent = send_to_ring(writer, value, Duration::MAX);
            sent.map_err(|error| error.map(|value| unsent.values.push_front(value)))?;
            writer.send_more(&mut unsent.values);
        }
        Ok(())
    }

    /// Async form of [`send_batch`](Self::send_batch).
    ///
    /// If the future is cancelled, the vector has the values that are left. A memory channel has not sent them, and a durable one
    /// may have.
    ///
    /// # Errors
    /// As [`send_batch`](Self::send_batch).
    pub async fn send_batch_async(&self, values: &mut Vec<T>) -> Result<(), SendError<()>> {
        let writer = match &self.0 {
            Flavor::Memory(writer) => writer,
            Flavor::Durable(sender) => return sender.send_batch_async(values).await,
        };
        take_turn(writer).await;
        let mut unsent = Unsent::new(values);
        let mut sending = writer.sending();
        while let Some(value) = unsent.values.pop_front() {
            match send_by_policy(writer, value) {
                ControlFlow::Break(sent) => sent.map_err(|error| error.map(|value| unsent.values.push_front(value)))?,
                ControlFlow::Continue(value) => {
                    unsent.values.push_front(value);
                    let sent =
                        poll_fn(|cx| sending.poll(cx, || unsent.values.pop_front().expect("a value is left"))).await;
                    sent.map_err(|Closed| SendError::Closed(()))?;
                }
            }
            writer.send_more(&mut unsent.values);
        }
        Ok(())
    }

    /// Reserves room for one value, and blocks while the channel is full.
    ///
    /// A permit takes one slot of a memory channel. Under the size limit of a durable one, it counts as an empty value.
    ///
    /// # Errors
    /// As [`send`](Self::send), but never [`SendError::Unconfirmed`].
    pub fn reserve(&self) -> Result<Permit<'_, T>, SendError<()>> {
        Ok(Permit(match &self.0 {
            Flavor::Memory(writer) => {
                let reserved = match writer.without_waiting(|| writer.reserve_at_once()) {
                    Overflow::Done(reserved) => reserved,
                    Overflow::Rejected | Overflow::AllReserved => return Err(SendError::Full(())),
                    Overflow::Wait => writer.reserve(),
                };
                permit::Flavor::Memory(reserved.map_err(|Closed| SendError::Closed(()))?)
            }
            Flavor::Durable(sender) => permit::Flavor::Durable(sender, sender.bytes.admit(&[], Duration::MAX)?),
        }))
    }

    /// Async form of [`reserve`](Self::reserve). This is cancel-safe, so a `select!` can wait for room without losing a value.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// # let (sender, _receiver) = headwater::channel::bounded(16);
    /// let order = "paid 19.90".to_owned();
    /// tokio::select! {
    ///     permit = sender.reserve_async() => permit?.send_async(order).await?,
    ///     () = tokio::time::sleep(std::time::Duration::from_secs(1)) => println!("not sent: {order}"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`reserve`](Self::reserve).
    pub async fn reserve_async(&self) -> Result<Permit<'_, T>, SendError<()>> {
        Ok(Permit(match &self.0 {
            Flavor::Memory(writer) => {
                take_turn(writer).await;
                let reserved = match writer.without_waiting(|| writer.reserve_at_once()) {
                    Overflow::Done(reserved) => reserved,
                    Overflow::Rejected | Overflow::AllReserved => return Err(SendError::Full(())),
                    Overflow::Wait => writer.reserve_async().await,
                };
                permit::Flavor::Memory(reserved.map_err(|Closed| SendError::Closed(()))?)
            }
            Flavor::Durable(sender) => permit::Flavor::Durable(sender, sender.bytes.admit_async(&[]).await?),
        }))
    }

    /// Returns the number of values in the channel, like [`Receiver::lag`](super::Receiver::lag).
    ///
    /// # Errors
    /// Those of [`Broker::group`](crate::Broker::group)'s `offsets`, and [`Error::Unsupported`] if that has none for the topic.
    /// A memory channel has none.
    #[doc(alias = "len")]
    pub fn lag(&self) -> Result<u64, Error> {
        match &self.0 {
            Flavor::Memory(writer) => Ok(writer.len()),
            Flavor::Durable(sender) => sender.bytes.lag(),
        }
    }

    /// Returns what the channel has in memory and on disk, and how many values it has dropped.
    ///
    /// # Errors
    /// As [`Receiver::backlog`](super::Receiver::backlog). This also needs the permissions of a receiver.
    pub fn backlog(&self) -> Result<Backlog, Error> {
        match &self.0 {
            Flavor::Memory(writer) => Ok(Backlog::of_ring::<T>(writer.len(), writer.dropped())),
            Flavor::Durable(sender) => sender.bytes.backlog(),
        }
    }

    /// Writes the values that a channel with [`memory_first`](super::ChannelBuilder::memory_first) has in memory, and blocks until they are
    /// as durable as its [`acks`](super::ChannelBuilder::acks) require. Any other channel has nothing to write.
    ///
    /// # Errors
    /// Any error from writing the values. Those that are not written stay in memory.
    pub fn flush(&self) -> Result<(), Error> {
        match &self.0 {
            Flavor::Memory(_) => Ok(()),
            Flavor::Durable(sender) => sender.bytes.flush(),
        }
    }

    /// Async form of [`flush`](Self::flush). The write goes on if the future is cancelled.
    ///
    /// # Errors
    /// As that method.
    pub async fn flush_async(&self) -> Result<(), Error> {
        match &self.0 {
            Flavor::Memory(_) => Ok(()),
            Flavor::Durable(sender) => sender.bytes.flush_async().await,
        }
    }

    /// Returns whether the [`lag`](Self::lag) is 0.
    ///
    /// # Errors
    /// As that method.
    pub fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.lag()? == 0)
    }

    /// Returns the number of values that fill a memory channel, or `None` for an unbounded or a durable one.
    pub fn capacity(&self) -> Option<u64> {
        match &self.0 {
            Flavor::Memory(writer) => writer.capacity(),
            Flavor::Durable(_) => None,
        }
    }

    /// Returns whether every send fails from now on: the receivers of a memory channel are gone or have closed it, or a durable
    /// one has lost its broker or its topic.
    pub fn is_closed(&self) -> bool {
        match &self.0 {
            Flavor::Memory(writer) => writer.is_closed(),
            Flavor::Durable(sender) => sender.bytes.check_open().is_err(),
        }
    }

    /// Waits until the channel [is closed](Self::is_closed). This is cancel-safe.
    pub async fn closed(&self) {
        match &self.0 {
            Flavor::Memory(writer) => writer.until_closed().await,
            Flavor::Durable(sender) => sender.bytes.until_closed().await,
        }
    }
}

/// Lets other tasks run now and then, if the sends of `writer` never wait.
async fn take_turn<T>(writer: &Writer<T>) {
    if writer.on_full() != OnFull::Block {
        cooperate(ready(())).await;
    }
}

#[inline]
fn send_to_ring<T>(writer: &Writer<T>, value: T, timeout: Duration) -> Result<(), SendError<T>> {
    match send_by_policy(writer, value) {
        ControlFlow::Break(sent) => sent,
        ControlFlow::Continue(value) => writer.send(value, timeout).map_err(not_sent),
    }
}

/// Sends to a channel that rejects or drops values when it is full. Continues with `value` if the caller has to wait instead.
#[inline]
fn send_by_policy<T>(writer: &Writer<T>, value: T) -> ControlFlow<Result<(), SendError<T>>, T> {
    let mut unsent = Some(value);
    let outcome = writer.without_waiting(|| match writer.send(unsent.take()?, Duration::ZERO) {
        Err((PushError::Full, value)) => {
            unsent = Some(value);
            None
        }
        sent => Some(sent.map_err(not_sent)),
    });
    let value = || unsent.expect("a failed attempt keeps its value");
    match outcome {
        Overflow::Done(sent) => ControlFlow::Break(sent),
        Overflow::Rejected => ControlFlow::Break(Err(SendError::Full(value()))),
        Overflow::AllReserved => {
            writer.count_dropped();
            ControlFlow::Break(Ok(()))
        }
        Overflow::Wait => ControlFlow::Continue(value()),
    }
}

#[cold]
fn not_sent<T>((error, value): (PushError, T)) -> SendError<T> {
    match error {
        PushError::Full => SendError::Full(value),
        PushError::Closed => SendError::Closed(value),
    }
}

/// The values of a batch that are left to send. They go back into the caller's vector, however the call ends.
struct Unsent<'a, T> {
    values: VecDeque<T>,
    origin: &'a mut Vec<T>,
}

impl<'a, T> Unsent<'a, T> {
    fn new(origin: &'a mut Vec<T>) -> Self {
        Self { values: std::mem::take(origin).into(), origin }
    }
}

impl<T> Drop for Unsent<'_, T> {
    fn drop(&mut self) {
        *self.origin = std::mem::take(&mut self.values).into();
    }
}

// A call that panics leaves the channel consistent.
impl<T> UnwindSafe for Sender<T> {}
impl<T> RefUnwindSafe for Sender<T> {}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            Flavor::Memory(writer) => Flavor::Memory(writer.clone()),
            Flavor::Durable(sender) => Flavor::Durable(sender.clone()),
        })
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").field("is_durable", &matches!(self.0, Flavor::Durable(_))).finish_non_exhaustive()
    }
}
