//! The sending half of a channel.

use std::collections::VecDeque;
use std::fmt;
use std::future::{poll_fn, ready};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::channel::durable::DurableSender;
use crate::channel::error::SendError;
use crate::channel::permit::{self, Permit};
use crate::channel::transport::{BoxFuture, Sent};
use crate::common::backlog::Backlog;
use crate::common::config::OnFull;
use crate::common::error::Error;
use crate::platform::cooperative::{cooperate, join_pause, within_budget};
use crate::ring::capacity::PushError;
use crate::ring::mpmc::{Closed, Overflow, Sending, Vacancy, Writer};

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
        let mut unsent = Some(value);
        let sent = match &self.0 {
            Flavor::Memory(writer) => send_to_ring(writer, timeout, || unsent.take().expect(SENT_ONCE)),
            Flavor::Durable(sender) => sender.send(unsent.as_ref().expect(SENT_ONCE), timeout),
        };
        sent.map_err(|error| error.map(|()| unsent.expect(SENT_ONCE)))
    }

    /// Async form of [`send`](Self::send), for any runtime.
    ///
    /// If the future is cancelled, the value is dropped. A memory channel has not sent it, and a durable one may have. A
    /// pending call that you keep without polling it can keep one free slot from the other waiting senders.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    #[inline(always)]
    pub fn send_async(&self, value: T) -> impl Future<Output = Result<(), SendError<T>>> {
        SendFuture { sender: self, value: Some(value), wait: None }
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
        while !unsent.values.is_empty() {
            send_to_ring(writer, Duration::MAX, || unsent.take_first())?;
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
        let mut unsent = Unsent::new(values);
        let mut sending = writer.sending();
        while !unsent.values.is_empty() {
            poll_fn(|cx| poll_send(writer, &mut sending, cx, || unsent.take_first())).await?;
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
                cooperate(ready(())).await;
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
        join_pause().await;
        match &self.0 {
            Flavor::Memory(writer) => writer.until_closed().await,
            Flavor::Durable(sender) => sender.bytes.until_closed().await,
        }
    }
}

/// An async send of one value. The state machine of an `async fn` would copy the value several times.
struct SendFuture<'a, T> {
    sender: &'a Sender<T>,
    wait: Option<Wait<'a, T>>,
    value: Option<T>,
}

enum Wait<'a, T> {
    Memory(&'a Writer<T>, Sending<'a, T>),
    Durable(&'a DurableSender<T>, Option<BoxFuture<'a, Sent>>),
}

const SENT_ONCE: &str = "a value is sent only once";

// The value is never pinned.
impl<T> Unpin for SendFuture<'_, T> {}

impl<T> Future for SendFuture<'_, T> {
    type Output = Result<(), SendError<T>>;

    #[inline(always)]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        assert!(this.value.is_some(), "{SENT_ONCE}");
        if this.wait.is_none()
            && let Some(vacancy) = within_budget(
                #[inline(always)]
                || this.sender.vacancy(),
            )
        {
            vacancy.put(this.value.take().expect(SENT_ONCE));
            return Poll::Ready(Ok(()));
        }
        this.poll_slowly(cx).map_err(|error| error.map(|()| this.value.take().expect(SENT_ONCE)))
    }
}

impl<T> SendFuture<'_, T> {
    /// Leaves the value in place unless it has been sent.
    #[inline(never)]
    fn poll_slowly(&mut self, cx: &mut Context<'_>) -> Poll<Sent> {
        let Self { sender, wait, value } = self;
        let start = || match &sender.0 {
            Flavor::Memory(writer) => Wait::Memory(writer, writer.sending()),
            Flavor::Durable(sender) => Wait::Durable(sender, None),
        };
        match wait.get_or_insert_with(start) {
            Wait::Memory(writer, sending) => poll_send(writer, sending, cx, || value.take().expect(SENT_ONCE)),
            Wait::Durable(sender, wait) => {
                ready!(sender.poll_send(value.as_ref().expect(SENT_ONCE), wait, cx))?;
                *value = None;
                Poll::Ready(Ok(()))
            }
        }
    }
}

/// Sends the value that `take` returns, as the channel's policy says. `take` runs once, unless the send fails.
#[inline]
fn send_to_ring<T>(writer: &Writer<T>, timeout: Duration, mut take: impl FnMut() -> T) -> Sent {
    let attempt = || Some(writer.send(Duration::ZERO, &mut take)).filter(|sent| *sent != Err(PushError::Full));
    let sent = match writer.without_waiting(attempt) {
        Overflow::Done(sent) => sent,
        Overflow::Rejected => Err(PushError::Full),
        Overflow::AllReserved => {
            writer.count_dropped();
            drop(take());
            Ok(())
        }
        Overflow::Wait => writer.send(timeout, take),
    };
    sent.map_err(|error| match error {
        PushError::Full => SendError::Full(()),
        PushError::Closed => SendError::Closed(()),
    })
}

/// Does [`send_to_ring`] in a task.
#[inline]
fn poll_send<T>(
    writer: &Writer<T>,
    sending: &mut Sending<'_, T>,
    cx: &mut Context<'_>,
    take: impl FnMut() -> T,
) -> Poll<Sent> {
    if writer.on_full() == OnFull::Block {
        return sending.poll(cx, take).map_err(|Closed| SendError::Closed(()));
    }
    ready!(sending.poll_turn(cx));
    Poll::Ready(send_to_ring(writer, Duration::ZERO, take))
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

    fn take_first(&mut self) -> T {
        self.values.pop_front().expect("a value is left")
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
