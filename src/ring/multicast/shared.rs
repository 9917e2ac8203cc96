//! The two ends of a queue that any number of threads use through shared references.
//!
//! Neither end keeps anything for one thread, so the queue is full at exactly its capacity, and values leave it in order.
//! Writers reserve one slot at a time. Readers take turns with the queue's only [`Reader`], and never wait while they have it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crossbeam::utils::CachePadded;

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::sync::{Mutex, yield_now};
use crate::platform::time::Deadline;
use crate::ring::backoff::SharedBackoff;
use crate::ring::multicast::config::{DropPolicy, RingConfig};
use crate::ring::multicast::credit::PushError;
use crate::ring::multicast::groups::{JoinOptions, Start};
use crate::ring::multicast::reader::{ReadError, Reader, ReaderNotify};
use crate::ring::multicast::ring::{Ring, drop_all};
use crate::ring::multicast::slots::Layout;
use crate::ring::multicast::writer::CREDIT_MAX;
use crate::ring::notify::{Notify, Waiting};
use crate::ring::turn::Turn;
use crate::ring::wakers::Line;

/// Creates a queue for `capacity` values. Returns `None` if its slots cannot be allocated.
pub(crate) fn shared_queue<T>(capacity: usize) -> Option<(SharedWriter<T>, SharedReader<T>)> {
    let ring = Arc::new(Ring::new(RingConfig {
        capacity,
        layout: Layout::Flags,
        on_full: OnFull::Block,
        drop_policy: DropPolicy::UntilTaken,
        closes_after_writers: false,
        closes_after_readers: false,
    })?);
    let reader = ring.reader(&JoinOptions { group: None, start: Start::Oldest, is_lossy: false }, WaitStrategy::Park);
    let writer = SharedWriter { ring: Arc::clone(&ring), backoff: CachePadded::default() };
    Some((writer, SharedReader { ring, reader: CachePadded::new(Mutex::new(reader)), backoff: CachePadded::default() }))
}

/// The writing end. Dropping it closes the queue.
pub(crate) struct SharedWriter<T> {
    ring: Arc<Ring<T>>,
    backoff: CachePadded<SharedBackoff>,
}

/// The right to write one value. Its slot is lost unless it is used.
#[must_use]
pub(crate) struct Reservation<'a, T>(&'a Ring<T>);

impl<T> SharedWriter<T> {
    pub(crate) fn ring(&self) -> &Ring<T> {
        &self.ring
    }

    /// Reserves a slot, and blocks for up to `timeout` while the queue is full.
    #[inline]
    pub(crate) fn reserve(&self, timeout: Duration) -> Result<Reservation<'_, T>, PushError> {
        if timeout.is_zero() {
            self.ring.try_credit(1)?;
        } else {
            self.ring.credit_at_once(1).unwrap_or_else(|| self.wait_for_credit(timeout))?;
        }
        Ok(Reservation(&self.ring))
    }

    #[cold]
    fn wait_for_credit(&self, timeout: Duration) -> Result<u64, PushError> {
        self.backoff.with(|backoff| self.ring.wait_for_credit(1, CREDIT_MAX, backoff, Deadline::after(timeout)))
    }

    /// Waits asynchronously for a slot. This is cancel-safe.
    pub(crate) async fn reserve_async(&self) -> Result<Reservation<'_, T>, PushError> {
        self.ring.until_credit(1, Waker::clone).await?;
        Ok(Reservation(&self.ring))
    }
}

impl<T> Reservation<'_, T> {
    /// Publishes the value, or returns it if the queue is closed.
    #[inline]
    pub(crate) fn put(self, value: T) -> Result<(), T> {
        // SAFETY: a reservation stands for one unit of credit, and `shared_queue` has chosen a layout with flags.
        let (position, _) = unsafe { self.0.claim_and_publish(value) };
        // SAFETY: this thread has just published the position.
        unsafe { self.0.finish_put(position) }
    }
}

impl<T> Drop for SharedWriter<T> {
    fn drop(&mut self) {
        self.ring.close();
    }
}

/// The reading end. Dropping it closes the queue, and drops the values in it.
pub(crate) struct SharedReader<T> {
    ring: Arc<Ring<T>>,
    /// No user code runs while this is locked. Lock order: before the groups lock.
    reader: CachePadded<Mutex<Reader<T>>>,
    backoff: CachePadded<SharedBackoff>,
}

/// The registration of a stream with a [`SharedReader`]. Every value wakes it.
pub(crate) struct StreamWait<T>(Waiting<ReaderNotify<T>>);

impl<T> SharedReader<T> {
    pub(crate) fn capacity(&self) -> u64 {
        self.ring.capacity()
    }

    /// Returns the number of values in the queue, including those that are being published.
    pub(crate) fn len(&self) -> u64 {
        let reader = self.reader.lock();
        self.ring.sent() - reader.position()
    }

    /// Takes the next value, and blocks for up to `timeout` while the queue is empty.
    #[inline]
    pub(crate) fn take(&self, timeout: Duration) -> Option<Result<T, ReadError>> {
        if timeout.is_zero() {
            return self.try_take();
        }
        self.take_if(Reader::ready_after_delay).or_else(|| self.wait(Deadline::after(timeout)))
    }

    /// Takes the next value. Returns `None` only if every value whose send has returned is gone, so it waits for a writer
    /// that has claimed an earlier position and is about to publish it.
    fn try_take(&self) -> Option<Result<T, ReadError>> {
        loop {
            let taken = self.take_published();
            if taken.is_some() || !self.has_unread() {
                return taken;
            }
            yield_now();
        }
    }

    #[cold]
    fn wait(&self, deadline: Deadline) -> Option<Result<T, ReadError>> {
        let mut turn = self.turn();
        let sleep = |_| turn.sleep(deadline, |_| self.take_published());
        let taken = self.backoff.with(|backoff| backoff.wait(deadline, || self.take_published(), sleep));
        turn.leave(|| self.has_unread());
        taken.or_else(|| self.try_take())
    }

    /// Waits asynchronously for the next value. This is cancel-safe.
    pub(crate) async fn take_async(&self) -> Result<T, ReadError> {
        let mut turn = self.turn();
        let taken = poll_fn(|cx| turn.poll_ready(cx, |_| self.try_take())).await;
        turn.leave(|| self.has_unread());
        taken
    }

    /// Polls for the next value of a stream, which keeps `wait` between its polls.
    #[cfg_attr(not(feature = "stream"), allow(dead_code))]
    pub(crate) fn poll_take(
        &self,
        cx: &mut Context<'_>,
        wait: &mut Option<StreamWait<T>>,
    ) -> Poll<Result<T, ReadError>> {
        let wait = wait.get_or_insert_with(|| StreamWait(Waiting::new(ReaderNotify(Arc::clone(&self.ring)))));
        wait.0.poll_ready(cx, || self.try_take())
    }

    fn turn(&self) -> Turn<&Notify> {
        Turn::new(&self.ring.readers, Line::of(self))
    }

    fn has_unread(&self) -> bool {
        self.len() > 0
    }

    #[inline]
    fn take_published(&self) -> Option<Result<T, ReadError>> {
        self.take_if(Reader::ready_if_published)
    }

    #[inline]
    fn take_if(
        &self,
        ready: impl FnOnce(&mut Reader<T>) -> Option<Result<(), ReadError>>,
    ) -> Option<Result<T, ReadError>> {
        let mut reader = self.reader.lock();
        let taken = ready(&mut reader)?.map(|()| reader.take_silently());
        drop(reader);
        self.ring.writers.notify(1);
        if self.ring.is_closed() {
            // Other readers may have gone to sleep after the close, while the last value was still being published.
            self.ring.readers.notify_all();
        }
        Some(taken)
    }
}

impl<T> Drop for SharedReader<T> {
    fn drop(&mut self) {
        self.ring.close();
        drop_all(std::iter::from_fn(|| self.try_take()?.ok()));
    }
}
