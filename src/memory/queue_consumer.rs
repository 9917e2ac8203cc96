//! The consumer of a memory queue.

use std::fmt;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::common::types::TopicName;
use crate::memory::channel::Endpoint;
use crate::memory::consumer::{expect_no_timeout, wait_timeout};
use crate::memory::error::{RecvError, item};
use crate::memory::queue::Queue;
use crate::platform::cooperative::{Pacer, cooperate};
use crate::ring::multicast::{JoinOptions, Reader, Start};

impl<T> Queue<T> {
    /// Creates a consumer. Each value in the queue goes to one of its consumers.
    pub fn consumer(&self) -> QueueConsumer<T> {
        self.consumer_with_prefetch(1)
    }

    /// Creates a consumer that claims up to `values` values at a time; see
    /// [`ConsumerBuilder::prefetch`](crate::memory::ConsumerBuilder::prefetch).
    ///
    /// A queue's only consumer claims up to 256 available values, regardless of this setting. Whenever a consumer
    /// joins, the other consumers' prefetched values go back to the queue.
    pub fn consumer_with_prefetch(&self, values: usize) -> QueueConsumer<T> {
        let joining = JoinOptions { group: None, start: Start::Oldest, is_lossy: false };
        let reader = self.0.ring.reader(&joining, self.0.wait);
        QueueConsumer {
            reader,
            prefetch: (values as u64).max(1),
            pacer: Pacer::for_stream(),
            channel: self.0.for_consumer(),
        }
    }
}

/// A consumer that takes ownership of values from a memory queue. It is `Send`, so it can move to another thread or
/// task.
///
/// Dropping it returns its prefetched values to the queue. Other consumers may then receive them after newer values.
pub struct QueueConsumer<T> {
    reader: Reader<T>,
    prefetch: u64,
    pacer: Pacer,
    channel: Endpoint<T>,
}

impl<T> QueueConsumer<T> {
    /// Returns the queue's name.
    pub fn queue(&self) -> &TopicName {
        &self.channel.0.name
    }

    /// Blocks until a value is available, and takes it.
    ///
    /// # Errors
    /// - [`RecvError::Closed`] if the queue is closed and empty.
    /// - [`RecvError::Lagged`] if the queue uses [`OnFull::DropOldest`](crate::OnFull::DropOldest) and has dropped
    ///   values. The next call continues after the gap.
    #[inline]
    pub fn take(&mut self) -> Result<T, RecvError> {
        expect_no_timeout(self.reader.wait(self.prefetch, Duration::MAX))?;
        Ok(self.reader.take())
    }

    /// Takes the next value, or returns `None` if no value is available. Does not block.
    ///
    /// # Errors
    /// [`RecvError::Closed`] if the queue is closed and empty, or [`RecvError::Lagged`] if it has dropped values.
    #[inline]
    pub fn try_take(&mut self) -> Result<Option<T>, RecvError> {
        match self.reader.ready(self.prefetch) {
            Some(answer) => answer?,
            None => return Ok(None),
        }
        Ok(Some(self.reader.take()))
    }

    /// Blocks for up to `timeout` and takes the next value, or returns `None` if no value arrives in time.
    ///
    /// # Errors
    /// [`RecvError::Closed`] if the queue is closed and empty, or [`RecvError::Lagged`] if it has dropped values.
    pub fn take_timeout(&mut self, timeout: Duration) -> Result<Option<T>, RecvError> {
        let is_there = wait_timeout(&mut self.reader, self.prefetch, timeout)?;
        Ok(is_there.then(|| self.reader.take()))
    }

    /// Moves up to `max` values to the end of `values`, and returns their number. Blocks for up to `timeout` for the
    /// first value, and returns 0 if none arrives.
    ///
    /// # Errors
    /// [`RecvError::Closed`] if the queue is closed and empty, or [`RecvError::Lagged`] if it has dropped values.
    pub fn take_batch(&mut self, values: &mut Vec<T>, max: usize, timeout: Duration) -> Result<usize, RecvError> {
        let max = max as u64;
        if max == 0 || !wait_timeout(&mut self.reader, max, timeout)? {
            return Ok(0);
        }
        Ok(self.reader.take_many(max, values))
    }

    /// Waits asynchronously for at least one value, moves up to `max` values to the end of `values`, and returns their
    /// number. This is cancel-safe: no value is taken until the future completes.
    ///
    /// # Errors
    /// [`RecvError::Closed`] if the queue is closed and empty, or [`RecvError::Lagged`] if it has dropped values.
    pub async fn take_batch_async(&mut self, values: &mut Vec<T>, max: usize) -> Result<usize, RecvError> {
        let max = max as u64;
        if max == 0 {
            return Ok(0);
        }
        cooperate(pin!(self.channel.until_ready(&mut self.reader, max))).await?;
        Ok(self.reader.take_many(max, values))
    }

    /// Waits asynchronously for a value, and takes it. This is cancel-safe: no value is taken until the future
    /// completes.
    ///
    /// # Errors
    /// [`RecvError::Closed`] if the queue is closed and empty, or [`RecvError::Lagged`] if it has dropped values.
    pub async fn take_async(&mut self) -> Result<T, RecvError> {
        cooperate(pin!(self.channel.until_ready(&mut self.reader, self.prefetch))).await?;
        Ok(self.reader.take())
    }

    /// Polls for the next value, for use in a manual `Future` or `Stream` implementation. Only the waker of the most
    /// recent pending call is woken.
    ///
    /// # Errors
    /// [`RecvError::Closed`] if the queue is closed and empty, or [`RecvError::Lagged`] if it has dropped values.
    pub fn poll_take(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, RecvError>> {
        ready!(self.pacer.poll(cx, |cx| self.reader.poll_ready(cx, self.prefetch)))?;
        Poll::Ready(Ok(self.reader.take()))
    }

    /// Returns an iterator that blocks for each value and ends when the queue is closed and empty. It does not report
    /// values that a full queue dropped; [`Queue::metrics`] counts them.
    pub fn iter(&mut self) -> QueueIter<'_, T> {
        QueueIter(self)
    }

    /// Returns a non-blocking iterator that ends as soon as no value is available. It does not report values that a
    /// full queue dropped; [`Queue::metrics`] counts them.
    pub fn try_iter(&mut self) -> QueueTryIter<'_, T> {
        QueueTryIter(self)
    }

    /// Returns the number of values in the queue, including those that consumers have prefetched.
    pub fn lag(&self) -> u64 {
        self.reader.lag()
    }
}

impl<T> fmt::Debug for QueueConsumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::QueueConsumer").field("queue", self.queue()).field("reader", &self.reader).finish()
    }
}

/// A blocking iterator over the values of a [`QueueConsumer`], created by [`QueueConsumer::iter`].
pub struct QueueIter<'a, T>(&'a mut QueueConsumer<T>);

impl<T> Iterator for QueueIter<'_, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        loop {
            if let Ok(value) = item(self.0.take())? {
                return Some(value);
            }
        }
    }
}

impl<'a, T> IntoIterator for &'a mut QueueConsumer<T> {
    type Item = T;
    type IntoIter = QueueIter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// A blocking iterator like [`QueueIter`] that owns its [`QueueConsumer`].
#[derive(Debug)]
pub struct QueueIntoIter<T>(QueueConsumer<T>);

impl<T> Iterator for QueueIntoIter<T> {
    type Item = T;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.iter().next()
    }
}

impl<T> IntoIterator for QueueConsumer<T> {
    type Item = T;
    type IntoIter = QueueIntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        QueueIntoIter(self)
    }
}

/// A non-blocking iterator over the available values of a [`QueueConsumer`], created by [`QueueConsumer::try_iter`].
pub struct QueueTryIter<'a, T>(&'a mut QueueConsumer<T>);

impl<T> Iterator for QueueTryIter<'_, T> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        loop {
            if let Ok(value) = item(self.0.try_take().transpose()?)? {
                return Some(value);
            }
        }
    }
}

/// A stream of the queue's values, which ends when the queue is closed and empty. Like [`QueueConsumer::iter`], it does
/// not report dropped values. Requires the `stream` feature.
#[cfg(feature = "stream")]
impl<T> futures_core::Stream for QueueConsumer<T> {
    type Item = T;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        loop {
            match item(ready!(self.poll_take(cx))) {
                Some(Ok(value)) => return Poll::Ready(Some(value)),
                Some(Err(_)) => {}
                None => return Poll::Ready(None),
            }
        }
    }
}

impl<T> fmt::Debug for QueueIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("memory::QueueIter").field(&self.0).finish()
    }
}

impl<T> fmt::Debug for QueueTryIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("memory::QueueTryIter").field(&self.0).finish()
    }
}
