//! A work queue as a `Stream` of jobs.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::stream::{FusedStream, Stream};

use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::queue::Queue;
use crate::queue::delivery::Delivery;
use crate::queue::idle_taker::Wake;
use crate::queue::shared::Want;

/// A [`Stream`] of a queue's jobs, created by [`Queue::stream`]. Requires the `stream` feature.
///
/// The stream buffers nothing: it takes a job when it returns it, so waiting for the next item is cancel-safe. Each
/// [`Delivery`] keeps its record, topic, partition and offset, and can move to another task.
///
/// An error of [`Queue::take`] is an item, and the next item tries again. The stream ends when the broker is closed, and
/// after [`Error::TopicDeleted`].
///
/// ```
/// use futures_util::{StreamExt, TryStreamExt};
/// use headwater::{Broker, Record};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").create_async().await?;
/// orders.producer()?.send_batch_async(&[Record::new("ann"), Record::new("bob")]).await?;
///
/// let mailers = broker.queue("mailers").topic("orders").build_async().await?;
/// mailers.stream().take(2).try_for_each_concurrent(8, |job| job.ack_async()).await?;
/// assert_eq!(mailers.metrics()?.acked, 2);
/// # Ok(())
/// # }
/// ```
#[must_use = "a stream does nothing unless it is polled"]
pub struct QueueStream {
    /// The next take, which owns a handle to the queue. `None` after the stream has ended. The mutex is never locked: it
    /// makes the stream `Sync`.
    next_take: Option<Mutex<NextTake>>,
}

type NextTake = Pin<Box<dyn Future<Output = (Queue, Result<Delivery>)> + Send>>;

impl Queue {
    /// Returns a stream of this queue's jobs; see [`QueueStream`]. Several streams and workers can share the queue.
    /// Requires the `stream` feature.
    pub fn stream(&self) -> QueueStream {
        self.clone().into_stream()
    }

    /// Converts this handle into a [`stream`](Self::stream). Requires the `stream` feature.
    pub fn into_stream(self) -> QueueStream {
        let take = async move {
            let taken = self.take_wanted_async(Want::jobs(1, self.settings().visibility_timeout), Wake::Always).await;
            (self, taken.map(|mut jobs| jobs.remove(0)))
        };
        QueueStream { next_take: Some(Mutex::new(Box::pin(take))) }
    }
}

impl Stream for QueueStream {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(taking) = &mut self.next_take else { return Poll::Ready(None) };
        let (queue, taken) = ready!(taking.get_mut().as_mut().poll(cx));
        match taken {
            Err(Error::Closed { .. } | Error::TopicDeleted { .. }) => self.next_take = None,
            _ => *self = queue.into_stream(),
        }
        Poll::Ready(Some(taken).filter(|taken| !matches!(taken, Err(Error::Closed { .. }))))
    }
}

impl FusedStream for QueueStream {
    fn is_terminated(&self) -> bool {
        self.next_take.is_none()
    }
}

impl fmt::Debug for QueueStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueStream").field("is_terminated", &self.is_terminated()).finish_non_exhaustive()
    }
}
