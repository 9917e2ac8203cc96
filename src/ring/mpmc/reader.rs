//! The end of a queue that receives.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::platform::cooperative::Pacer;
use crate::platform::sync::Ordering;
use crate::ring::backoff::SlotWait;
use crate::ring::first_panic::drop_all;
use crate::ring::mpmc::place::{Attempt, Look, Place, Side};
use crate::ring::mpmc::position::FULL;
use crate::ring::mpmc::slots::Claim;
use crate::ring::mpmc::state::{LINGER_CAPACITY, State};
use crate::ring::mpmc::{Buffer, Closed, Queue};

/// A handle of the end that receives. Dropping the last one closes the queue, and drops the values in it.
pub(crate) struct Reader<T>(pub(super) Arc<Queue<T>>);

/// A value that this thread has claimed. Writers wait until it is taken (MPMC-1).
#[must_use]
pub(crate) struct Next<'a, T>(&'a State, Claim<'a, T, FULL>);

impl<T> Next<'_, T> {
    #[inline(always)]
    pub(crate) fn take(self) -> T {
        let value = self.1.take();
        self.0.writers.notify(1);
        value
    }
}

/// A claimed value, and the place in line that its call gives up with it.
#[must_use]
pub(crate) struct Awaited<'a, T>(Next<'a, T>, Place<'a>);

impl<T> Awaited<'_, T> {
    #[inline(always)]
    pub(crate) fn take(mut self) -> T {
        let value = self.0.take();
        self.1.finish();
        value
    }
}

impl<T> Reader<T> {
    /// Makes the first attempt of a receive, which is small enough to be inlined. It can fail although the queue has values.
    #[inline(always)]
    pub(crate) fn next(&self) -> Option<Next<'_, T>> {
        let Queue { state, buffer, .. } = &*self.0;
        if state.readers.must_give_way(None) && !self.0.has_two() {
            return None;
        }
        let claim = match buffer {
            Buffer::Ring(slots) => slots.claim_once(&state.head),
            Buffer::List(list) if list.is_between_batches(state) => None,
            Buffer::List(list) => list.claim_one_full(state),
        };
        claim.map(|claim| Next(state, claim))
    }

    /// Takes the next value, and blocks for up to `timeout` while the queue is empty. Returns `None` only if every value whose
    /// send had returned is gone.
    #[inline]
    pub(crate) fn take(&self, timeout: Duration) -> Option<Result<T, Closed>> {
        Some(self.wait_for_next(timeout)?.map(Awaited::take))
    }

    /// Waits like [`take`](Self::take), and leaves the value in its slot.
    #[inline]
    pub(crate) fn wait_for_next(&self, timeout: Duration) -> Option<Result<Awaited<'_, T>, Closed>> {
        let queue = &*self.0;
        let mut place = Place::new(&queue.state, Side::Readers);
        let next = if timeout.is_zero() {
            queue.try_next(Attempt::AT_ONCE)
        } else {
            queue.next_or_linger().map(Ok).or_else(|| place.block(timeout, |attempt| queue.try_next(attempt)))
        };
        Some(next?.map(|next| Awaited(next, place)))
    }

    /// Waits asynchronously for the next value. This is cancel-safe.
    #[inline]
    pub(crate) fn taking(&self) -> Taking<'_, T> {
        Taking { queue: &self.0, place: Place::new(&self.0.state, Side::Readers), pacer: Pacer::for_receive() }
    }

    /// Returns `first` and the values that can be taken without a wait, at most `max` in all.
    pub(crate) fn take_more(&self, first: T, max: usize) -> Vec<T> {
        let Queue { state, buffer, .. } = &*self.0;
        // The allocator is user code, so it runs before the slots are claimed (MPMC-1).
        let available = state.len().saturating_sub(state.readers.must_give_way(None).into());
        let more = (max - 1).min(usize::try_from(available).unwrap_or(usize::MAX));
        let mut values = Vec::with_capacity(1 + more);
        values.push(first);
        match buffer {
            Buffer::Ring(slots) => {
                values.extend(slots.claim_many::<FULL>(&state.head, more).map(Claim::take));
                state.writers.notify(values.len() as u64 - 1);
            }
            Buffer::List(list) => {
                while values.len() <= more
                    && let Some(claims) = list.claim_full(state, 1 + more - values.len())
                {
                    values.extend(claims.map(Claim::take));
                }
            }
        }
        values
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.state.len()
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.0.state.dropped()
    }

    pub(crate) fn capacity(&self) -> Option<u64> {
        self.0.state.capacity
    }

    /// Makes every later send fail. The values in the queue can still be taken.
    pub(crate) fn close(&self) {
        self.0.state.close();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.state.is_closed()
    }
}

/// An async receive of one value.
pub(crate) struct Taking<'a, T> {
    queue: &'a Queue<T>,
    place: Place<'a>,
    pacer: Pacer,
}

impl<T> Future for Taking<'_, T> {
    type Output = Result<T, Closed>;

    #[inline]
    fn poll(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { queue, place, pacer } = self.get_mut();
        pacer.poll(cx, |cx| {
            let first = if place.has_slept() { None } else { queue.next_or_linger() };
            let next = match first {
                Some(next) => Ok(next),
                None => ready!(place.poll(cx.waker(), |attempt| queue.try_next(attempt))),
            };
            let taken = next.map(Next::take);
            place.finish();
            Poll::Ready(taken)
        })
    }
}

/// These calls return a claim, so that a large value is not copied through the frames of a wait.
impl<T> Queue<T> {
    #[inline(always)]
    fn next_at_once(&self) -> Option<Next<'_, T>> {
        let claim = match &self.buffer {
            Buffer::Ring(slots) => slots.claim(&self.state.head),
            Buffer::List(list) => list.claim_one_full(&self.state),
        };
        claim.map(|claim| Next(&self.state, claim))
    }

    /// Returns whether the queue has at least two values. It can miss some.
    #[inline]
    fn has_two(&self) -> bool {
        match &self.buffer {
            Buffer::Ring(slots) => slots.has_two::<FULL>(&self.state.head),
            Buffer::List(_) => self.state.len() > 1,
        }
    }

    /// Makes a quick attempt, which leaves the last value to another reader if it `gives_way`.
    #[inline(always)]
    fn next_in_turn(&self, gives_way: bool) -> Option<Next<'_, T>> {
        if gives_way && !self.has_two() { None } else { self.next_at_once() }
    }

    /// Makes a quick attempt for a call that has no place in line. It lingers if the queue is empty, or before a short batch.
    #[inline]
    fn next_or_linger(&self) -> Option<Next<'_, T>> {
        let state = &self.state;
        let attempt = || self.next_in_turn(state.readers.must_give_way(None));
        match (&self.buffer, state.capacity) {
            (Buffer::Ring(_), Some(capacity)) => match attempt() {
                Some(next) => return Some(next),
                None => state.head.linger(capacity, || self.has_two()),
            },
            (Buffer::List(list), _) if list.is_between_batches(state) => {
                let before = state.len();
                if before < LINGER_CAPACITY {
                    state.head.linger(u64::MAX, || state.len() > before + 1);
                }
            }
            _ => {}
        }
        attempt()
    }

    /// Returns `None` if the queue is open, and has no value for this attempt.
    fn try_next(&self, Attempt { look, mut gives_way }: Attempt) -> Option<Result<Next<'_, T>, Closed>> {
        let mut wait = SlotWait::default();
        loop {
            if let Some(next) = self.next_in_turn(gives_way) {
                return Some(Ok(next));
            }
            if look == Look::Quick && !self.state.seems_closed() {
                return None;
            }
            // Once the queue is closed, its length can only fall (MPMC-3), and nothing would wake a reader that has given way.
            let is_closed = self.state.is_closed();
            gives_way &= !is_closed;
            if self.state.len() <= u64::from(gives_way) {
                return is_closed.then_some(Err(Closed));
            }
            wait.pause();
        }
    }
}

/// What a stream keeps between its polls. Every value wakes it, because it may never be polled again.
#[cfg(feature = "stream")]
pub(crate) struct StreamWait {
    watch: super::place::Watch,
    pacer: Pacer,
}

#[cfg(feature = "stream")]
impl StreamWait {
    pub(crate) fn new() -> Self {
        Self { watch: super::place::Watch::default(), pacer: Pacer::for_stream() }
    }

    /// Polls for the next value. All calls must pass the same reader.
    #[inline]
    pub(crate) fn poll<T>(&mut self, reader: &Reader<T>, cx: &mut Context<'_>) -> Poll<Result<T, Closed>> {
        let queue = &*reader.0;
        self.pacer.poll(cx, |cx| {
            let next = match queue.next_or_linger() {
                Some(next) => Ok(next),
                None => ready!(self.watch.poll(&queue.state.readers, cx.waker(), |look| {
                    queue.try_next(Attempt { look, gives_way: false })
                })),
            };
            let taken = next.map(Next::take);
            self.watch.cancel(&queue.state.readers);
            Poll::Ready(taken)
        })
    }

    pub(crate) fn cancel<T>(&mut self, reader: &Reader<T>) {
        self.watch.cancel(&reader.0.state.readers);
    }
}

impl<T> Clone for Reader<T> {
    fn clone(&self) -> Self {
        // Relaxed: this handle keeps the count above 0. The `Arc` aborts before the count can overflow.
        self.0.state.reader_handles.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Reader<T> {
    #[inline]
    fn drop(&mut self) {
        // AcqRel: pairs with itself, so that the receives of all handles precede the close.
        if self.0.state.reader_handles.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.state.close();
            if self.0.state.len() > 0 {
                drop_all(std::iter::from_fn(|| self.0.try_next(Attempt::AT_ONCE)?.ok().map(Next::take)));
            }
        }
    }
}
