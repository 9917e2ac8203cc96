//! The end of a queue that sends.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::common::config::OnFull;
use crate::platform::cooperative::Pacer;
use crate::platform::sync::Ordering;
use crate::ring::backoff::SlotWait;
use crate::ring::capacity::PushError;
use crate::ring::mpmc::place::{Attempt, Look, Place, Side, Watch};
use crate::ring::mpmc::position::{FREE, FULL, HAS_PERMITS};
use crate::ring::mpmc::slots::Claim;
use crate::ring::mpmc::state::State;
use crate::ring::mpmc::{Buffer, Closed, Queue};

/// A handle of the end that sends. Dropping the last one closes the queue.
pub(crate) struct Writer<T>(pub(super) Arc<Queue<T>>);

/// The outcome of a queue's policy for being full.
pub(crate) enum Overflow<R> {
    Done(R),
    Rejected,
    /// Permits have all slots, so there is no value to drop.
    AllReserved,
    /// The caller has to wait for a slot.
    Wait,
}

/// The right and the duty to add one value.
type Claimed<'a, T> = Result<Claim<'a, T, FREE>, Closed>;

/// A free slot that this thread has claimed. Readers wait until it is filled (MPMC-1).
#[must_use]
pub(crate) struct Vacancy<'a, T>(&'a State, Claim<'a, T, FREE>);

impl<T> Vacancy<'_, T> {
    #[inline(always)]
    pub(crate) fn put(self, value: T) {
        self.1.put(value);
        self.0.readers.notify(1);
    }
}

impl<T> Writer<T> {
    /// Makes the first attempt of a send, which is small enough to be inlined. It can fail although the queue has room.
    #[inline(always)]
    pub(crate) fn vacancy(&self) -> Option<Vacancy<'_, T>> {
        let Queue { state, buffer, .. } = &*self.0;
        let claim = match buffer {
            Buffer::Ring(slots) if state.writers.must_give_way(None) && !slots.has_two::<FREE>(&state.tail) => None,
            Buffer::Ring(slots) => slots.claim_once(&state.tail),
            Buffer::List(list) => list.claim_one_free(state),
        };
        claim.map(|claim| Vacancy(state, claim))
    }

    /// Sends the value that `take` returns, and blocks for up to `timeout` while the queue is full. `take` must only move the value.
    /// It runs only if the send succeeds, so a large value is not copied through the frames of a wait.
    #[inline]
    pub(crate) fn send(&self, timeout: Duration, take: impl FnOnce() -> T) -> Result<(), PushError> {
        let queue = &*self.0;
        let mut place = Place::new(&queue.state, Side::Writers);
        let claimed = if timeout.is_zero() {
            queue.try_claim(Attempt::AT_ONCE)
        } else {
            queue.claim_or_linger(&place).or_else(|| place.block(timeout, |attempt| queue.try_claim(attempt)))
        };
        queue.put(claimed.ok_or(PushError::Full)?.map_err(|Closed| PushError::Closed)?, take());
        place.finish();
        Ok(())
    }

    /// Applies a policy other than waiting. `attempt` tries to take a slot, and returns `None` if the queue is full.
    #[inline]
    pub(crate) fn without_waiting<R>(&self, mut attempt: impl FnMut() -> Option<R>) -> Overflow<R> {
        let Queue { state, buffer: Buffer::Ring(slots), .. } = &*self.0 else { return Overflow::Wait };
        if state.on_full == OnFull::Block {
            return Overflow::Wait;
        }
        let mut wait = SlotWait::default();
        loop {
            if let Some(result) = attempt() {
                return Overflow::Done(result);
            }
            if state.on_full == OnFull::Reject {
                return Overflow::Rejected;
            }
            match slots.claim::<FULL>(&state.head) {
                Some(claim) => {
                    let oldest = claim.take();
                    self.count_dropped();
                    // The value's destructor may panic, and leave the slot to another writer.
                    state.writers.notify(1);
                    drop(oldest);
                }
                None if state.len() == 0 && state.room() == 0 => return Overflow::AllReserved,
                None => wait.pause(),
            }
        }
    }

    /// Counts a value that no reader will get, because the queue was full.
    pub(crate) fn count_dropped(&self) {
        self.0.state.dropped.fetch_add(1, Ordering::Relaxed); // Relaxed: a statistic.
    }

    /// Reserves a slot unless the queue is full.
    pub(crate) fn reserve_at_once(&self) -> Option<Result<Reservation<'_, T>, Closed>> {
        self.try_reserve(Attempt::AT_ONCE)
    }

    /// Sends a value, and waits asynchronously while the queue is full. A cancelled call has sent nothing.
    #[inline]
    pub(crate) fn sending(&self) -> Sending<'_, T> {
        Sending { queue: &self.0, place: Place::new(&self.0.state, Side::Writers), pacer: Pacer::for_call() }
    }

    /// Sends the first of `values` as long as that needs no wait. The caller has just sent a value, so it has had its turn.
    pub(crate) fn send_more(&self, values: &mut VecDeque<T>) {
        let Queue { state, buffer, .. } = &*self.0;
        let mut sent = 0;
        match buffer {
            // The last slot may belong to a writer that was woken.
            Buffer::Ring(_) if state.writers.must_give_way(None) => {}
            Buffer::Ring(slots) => {
                let claims = slots.claim_many::<FREE>(&state.tail, values.len());
                sent = claims.len();
                claims.zip(values.drain(..sent)).for_each(|(claim, value)| claim.put(value));
            }
            Buffer::List(_) if values.is_empty() => {}
            Buffer::List(list) => {
                if let Some(claims) = list.claim_free(state, values.len()) {
                    sent = values.len();
                    claims.zip(values.drain(..)).for_each(|(claim, value)| claim.put(value));
                }
            }
        }
        state.readers.notify(sent as u64);
    }

    /// Reserves a slot, and blocks while the queue is full.
    pub(crate) fn reserve(&self) -> Result<Reservation<'_, T>, Closed> {
        let mut place = Place::new(&self.0.state, Side::Writers);
        let reserved = self.try_reserve(place.attempt(Look::Exact));
        let reserved = reserved.or_else(|| place.block(Duration::MAX, |attempt| self.try_reserve(attempt)));
        place.finish();
        reserved.expect("a wait without a deadline cannot time out")
    }

    /// Waits asynchronously until it has reserved a slot. This is cancel-safe.
    pub(crate) async fn reserve_async(&self) -> Result<Reservation<'_, T>, Closed> {
        let mut place = Place::new(&self.0.state, Side::Writers);
        let reserved = poll_fn(|cx| place.poll(cx.waker(), |attempt| self.try_reserve(attempt))).await;
        place.finish();
        reserved
    }

    fn try_reserve(&self, attempt: Attempt) -> Option<Result<Reservation<'_, T>, Closed>> {
        let reserved = match self.0.buffer {
            Buffer::Ring(_) => self.0.state.reserve(u64::from(attempt.gives_way))?,
            Buffer::List(_) if self.is_closed() => Err(Closed),
            Buffer::List(_) => Ok(()),
        };
        Some(reserved.map(|()| Reservation(&self.0)))
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.state.len()
    }

    pub(crate) fn on_full(&self) -> OnFull {
        self.0.state.on_full
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.0.state.dropped()
    }

    pub(crate) fn capacity(&self) -> Option<u64> {
        self.0.state.capacity
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.state.is_closed()
    }

    /// Waits asynchronously until the queue is closed. This is cancel-safe.
    pub(crate) async fn until_closed(&self) {
        struct Watching<'a>(&'a State, Watch);
        impl Drop for Watching<'_> {
            fn drop(&mut self) {
                self.1.cancel(&self.0.writers);
            }
        }
        let state = &self.0.state;
        let mut watching = Watching(state, Watch::default());
        poll_fn(|cx| watching.1.poll(&state.writers, cx.waker(), |_| state.is_closed().then_some(()))).await;
    }
}

/// An async send of one value.
pub(crate) struct Sending<'a, T> {
    queue: &'a Queue<T>,
    place: Place<'a>,
    pacer: Pacer,
}

impl<T> Sending<'_, T> {
    /// Lets other tasks run now and then. Call this before a send that never waits.
    #[inline]
    pub(crate) fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.pacer.poll_proceed(cx)
    }

    /// Sends the value that `take` returns, as soon as there is a slot for it. `take` must only move the value.
    #[inline]
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, take: impl FnOnce() -> T) -> Poll<Result<(), Closed>> {
        let Self { queue, place, pacer } = self;
        pacer.poll(cx, |cx| {
            let first = if place.has_slept() { None } else { queue.claim_or_linger(place) };
            let claim = match first {
                Some(claimed) => claimed?,
                None => ready!(place.poll(cx.waker(), |attempt| queue.try_claim(attempt)))?,
            };
            queue.put(claim, take());
            place.finish();
            Poll::Ready(Ok(()))
        })
    }
}

impl<T> Queue<T> {
    #[inline]
    fn put(&self, claim: Claim<'_, T, FREE>, value: T) {
        Vacancy(&self.state, claim).put(value);
    }

    /// Makes a quick attempt, and lingers if the queue is full.
    #[inline]
    fn claim_or_linger(&self, place: &Place<'_>) -> Option<Claimed<'_, T>> {
        let tail = &self.state.tail;
        let claimed = self.try_claim(place.attempt(Look::Quick));
        if let (None, Buffer::Ring(slots), Some(capacity)) = (&claimed, &self.buffer, self.state.capacity) {
            tail.linger(capacity, || slots.has_two::<FREE>(tail));
            return self.try_claim(place.attempt(Look::Quick));
        }
        claimed
    }

    /// Returns `None` if the queue is full.
    fn try_claim(&self, Attempt { look, gives_way }: Attempt) -> Option<Claimed<'_, T>> {
        let state = &self.state;
        let Buffer::Ring(slots) = &self.buffer else { return Some(self.redeem()) };
        let mut wait = SlotWait::default();
        loop {
            if (!gives_way || slots.has_two::<FREE>(&state.tail))
                && let Some(claim) = slots.claim(&state.tail)
            {
                return Some(Ok(claim));
            }
            if state.tail.peek() & HAS_PERMITS != 0 {
                return Some(state.reserve(u64::from(gives_way))?.and_then(|()| self.redeem()));
            }
            if state.is_closed() {
                return Some(Err(Closed));
            }
            if look == Look::Quick || state.room() <= u64::from(gives_way) {
                return None;
            }
            wait.pause();
        }
    }

    /// Turns a reservation into a claim. An unbounded queue needs none.
    fn redeem(&self) -> Claimed<'_, T> {
        match &self.buffer {
            // SAFETY: `State::redeem` has moved the tail past the position that it returns.
            Buffer::Ring(slots) => self.state.redeem().map(|position| unsafe { slots.claim_at(position) }),
            Buffer::List(list) => list.claim_one_free(&self.state).ok_or(Closed),
        }
    }
}

/// The right to send one value without a wait. It has no position yet, so it holds up no reader.
#[must_use]
pub(crate) struct Reservation<'a, T>(&'a Queue<T>);

impl<T> Reservation<'_, T> {
    /// Sends the value, or returns it if the queue is closed.
    pub(crate) fn put(self, value: T) -> Result<(), T> {
        let queue = self.0;
        std::mem::forget(self);
        let Ok(claim) = queue.redeem() else { return Err(value) };
        queue.put(claim, value);
        Ok(())
    }
}

impl<T> Drop for Reservation<'_, T> {
    fn drop(&mut self) {
        if let Buffer::Ring(_) = self.0.buffer {
            self.0.state.release();
        }
    }
}

impl<T> Clone for Writer<T> {
    fn clone(&self) -> Self {
        // Relaxed: this handle keeps the count above 0. The `Arc` aborts before the count can overflow.
        self.0.state.writer_handles.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Writer<T> {
    #[inline]
    fn drop(&mut self) {
        // AcqRel: pairs with itself, so that the sends of all handles precede the close.
        if self.0.state.writer_handles.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.state.close();
        }
    }
}
