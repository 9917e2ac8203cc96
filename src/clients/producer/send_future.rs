//! The future of a record sent with `produce_nowait`. It can be waited for, awaited or dropped.

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::broker::partition::append_request::Completion;
use crate::clients::producer::accumulator::Receipt;
use crate::clients::producer::append::wait_for_all;
use crate::common::config::Acks;
use crate::common::error::Error;
use crate::common::record::DeliveryError;
use crate::common::types::Offset;
use crate::log::until_durable::{UntilDurable, until_durable};
use crate::platform::cooperative::Pacer;
use crate::platform::time::Deadline;
use crate::ring::{Notify, Waiting};

/// The pending result of [`produce_nowait`](crate::Producer::produce_nowait).
///
/// Call [`wait`](Self::wait) to block, or `.await` it on any async runtime. Both return the record's offset once the
/// producer's acks are satisfied. Waiting sends the record's batch immediately, regardless of the linger time. The
/// producer's batches for other partitions are sent with it, so that they share one fsync.
///
/// Dropping the future does not cancel the send. The next [`flush`](crate::Producer::flush) reports any error, and
/// without one, [`Broker::close`](crate::Broker::close) does.
#[must_use = "this future reports whether the send succeeded; wait for it, or `drop` it to ignore the result"]
pub struct SendFuture {
    receipt: Arc<Receipt>,
    /// The record's index in its batch.
    index: u32,
    /// `None` until the future is first polled. Most futures never are, so this is boxed to keep them small.
    waits: Option<Box<Waits>>,
}

/// The registrations that wake a future when its batch has been appended to the log, and when it is durable.
struct Waits {
    /// `None` once the future need not yield any more.
    pacer: Option<Pacer>,
    appended: Waiting<CompletionNotify>,
    durable: Option<UntilDurable>,
}

/// A wrapper that lets a future wait on a batch's append result: it dereferences to the notifier that signals the
/// result.
struct CompletionNotify(Arc<Completion>);

impl Deref for CompletionNotify {
    type Target = Notify;

    fn deref(&self) -> &Notify {
        self.0.done()
    }
}

impl SendFuture {
    #[inline]
    pub(crate) fn new(receipt: Arc<Receipt>, index: u32) -> Self {
        Self { receipt, index, waits: None }
    }

    /// Blocks until the record is as durable as the producer's acks require, and returns its offset.
    ///
    /// # Errors
    /// [`DeliveryError`] contains the record if its batch was rejected. It contains no record if the append succeeded
    /// and the fsync failed.
    pub fn wait(self) -> Result<Offset, DeliveryError> {
        self.wait_until(Deadline::never()).expect("a wait without a deadline cannot time out")
    }

    /// Blocks like [`wait`](Self::wait), but waits at most `timeout` for the record to be appended. The timeout does
    /// not apply to the fsync that may follow.
    ///
    /// # Errors
    /// On timeout, the outer `Err` returns this future so that you can wait again. The inner result is that of
    /// [`wait`](Self::wait).
    pub fn wait_timeout(self, timeout: Duration) -> Result<Result<Offset, DeliveryError>, Self> {
        self.wait_until(Deadline::after(timeout)).ok_or(self)
    }

    /// Returns the partition that the record is sent to.
    pub fn partition(&self) -> crate::common::types::PartitionId {
        self.receipt.partition.name().partition
    }

    fn wait_until(&self, deadline: Deadline) -> Option<Result<Offset, DeliveryError>> {
        let submitted = self.receipt.submit_if_open();
        let Receipt { partition, completion, acks, .. } = &*self.receipt;
        let outcome = completion.done().wait(deadline, || completion.report(self.index))?;
        Some(outcome.and_then(|offset| {
            let synced = if submitted.len() <= 1 {
                partition.wait_for(*acks, offset + 1)
            } else {
                // The futures of the other batches report their own errors.
                let others = submitted.iter().filter(|other| !Arc::ptr_eq(&other.partition, partition));
                let others = others.filter_map(|other| Some((&*other.partition, other.completion.end()?.ok()?)));
                wait_for_all(*acks, [(&**partition, offset + 1)].into_iter().chain(others)).swap_remove(0)
            };
            synced.map(|()| offset).map_err(not_durable)
        }))
    }
}

/// Builds the error for a failed fsync. The record is already in the log, so the error omits it: resending could create
/// a duplicate.
fn not_durable(error: Error) -> DeliveryError {
    DeliveryError { record: None, error: Box::new(error) }
}

impl Future for SendFuture {
    type Output = Result<Offset, DeliveryError>;

    /// Polls for the acknowledgement. Dropping a pending future does not cancel the send, and unregisters its waker.
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.get_mut().poll_acknowledged(cx)
    }
}

impl SendFuture {
    fn poll_acknowledged(&mut self, cx: &mut Context<'_>) -> Poll<Result<Offset, DeliveryError>> {
        let Self { receipt, index, waits } = self;
        let Waits { pacer, appended, durable } = &mut **waits.get_or_insert_with(|| {
            receipt.submit_and_request_sync();
            let appended = Waiting::new(CompletionNotify(Arc::clone(&receipt.completion)));
            Box::new(Waits { pacer: receipt.threads.are_allowed().then(Pacer::for_call), appended, durable: None })
        });
        if let Some(first_poll) = pacer {
            ready!(first_poll.poll_proceed(cx));
            *pacer = None;
        }
        let offset = match appended.poll_ready(cx, || receipt.completion.report(*index)) {
            Poll::Ready(Ok(offset)) => offset,
            Poll::Ready(Err(refused)) => return Poll::Ready(Err(refused)),
            Poll::Pending => return Poll::Pending,
        };
        if receipt.acks == Acks::Appended {
            return Poll::Ready(Ok(offset));
        }
        let durable = durable.get_or_insert_with(|| until_durable(receipt.partition.log(), offset + 1));
        Pin::new(durable).poll(cx).map(|synced| synced.map(|()| offset).map_err(not_durable))
    }
}

impl fmt::Debug for SendFuture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendFuture")
            .field("partition", self.receipt.partition.name())
            .field("outcome", &self.receipt.completion.outcome(self.index))
            .finish_non_exhaustive()
    }
}
