//! How one call waits for a value or for a free slot, on a thread or in a task.

use std::task::{Poll, Waker};
use std::time::Duration;

use crate::platform::sync::IS_MODEL;
use crate::platform::time::{Deadline, Stopwatch};
use crate::ring::mpmc::sleepers::Ticket;
use crate::ring::mpmc::state::{End, LINGER_CAPACITY, State};
use crate::ring::mpmc::waiters::Waiters;
use crate::ring::mpmc::yields::SPINS_PER_YIELD;
use crate::ring::notify::{park, thread_waker};
use crate::ring::seeded_bugs::{Bug, is_seeded};
use crate::ring::wakers::WakerKey;

/// How long a reader leaves a value to a woken one. That can be a future which is never polled again.
const GIVE_WAY_MAX: Duration = Duration::from_millis(1);
/// The same for a reader in a task. It has no timer, so it keeps its thread busy meanwhile.
const TASK_GIVE_WAY_MAX: Duration = Duration::from_micros(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Writers,
    Readers,
}

/// How hard a call tries to get an item.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Look {
    /// It may miss an item, because it reads only its own end and its slot.
    Quick,
    /// It compares the two positions, and waits for a caller that is inside the slot.
    Exact,
}

/// One attempt of a waiting call.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) look: Look,
    /// Whether the last item belongs to a waiter that was woken earlier. That keeps a waiter from starving.
    pub(super) gives_way: bool,
}

impl Attempt {
    /// The attempt of a call that does not wait, and so takes any item.
    pub(super) const AT_ONCE: Self = Self { look: Look::Exact, gives_way: false };
}

/// A call's place in line, which it takes when it first has to sleep. Dropping it cancels the wait.
///
/// Leaving the line runs wakers, so a call must first fill or empty its slot (MPMC-1).
pub(super) struct Place<'a> {
    state: &'a State,
    side: Side,
    ticket: Option<Ticket>,
    /// The time for which a reader has left a value to another. It keeps looking meanwhile.
    giving_way: Option<Stopwatch>,
}

impl<'a> Place<'a> {
    #[inline(always)]
    pub(super) fn new(state: &'a State, side: Side) -> Self {
        Self { state, side, ticket: None, giving_way: None }
    }

    #[inline(always)]
    fn waiters(&self) -> &'a Waiters {
        if self.side == Side::Writers { &self.state.writers } else { &self.state.readers }
    }

    fn end(&self) -> &'a End {
        if self.side == Side::Writers { &self.state.tail } else { &self.state.head }
    }

    fn other_end(&self) -> &'a End {
        if self.side == Side::Writers { &self.state.head } else { &self.state.tail }
    }

    #[inline(always)]
    pub(super) fn attempt(&self, look: Look) -> Attempt {
        let is_patient = || {
            let max = if self.ticket.is_some_and(|ticket| ticket.is_thread) { GIVE_WAY_MAX } else { TASK_GIVE_WAY_MAX };
            self.giving_way.is_none_or(|since| u128::from(since.elapsed_ns()) < max.as_nanos())
        };
        Attempt { look, gives_way: self.waiters().must_give_way(self.ticket) && is_patient() }
    }

    /// Returns whether the call has had to sleep.
    #[inline(always)]
    pub(super) fn has_slept(&self) -> bool {
        self.ticket.is_some()
    }

    /// Makes an attempt, and arranges for `waker` to be woken if that fails.
    pub(super) fn poll<R>(&mut self, waker: &Waker, attempt: impl Fn(Attempt) -> Option<R>) -> Poll<R> {
        // The ends of a small queue meet every few values, so it pays to wait a moment for an end that runs on another thread.
        if !self.has_slept() && self.state.capacity.is_some_and(|capacity| capacity < LINGER_CAPACITY) {
            let quick = || attempt(self.attempt(Look::Quick));
            if let Some(answer) = self.end().backoff.with(|backoff| backoff.poll_in_task(quick)) {
                return Poll::Ready(answer);
            }
        }
        if self.side == Side::Writers {
            self.other_end().yields.postpone();
        }
        let answer = self.poll_as(waker, false, attempt);
        if answer.is_none() && self.giving_way.is_some() {
            waker.wake_by_ref();
        }
        answer.map_or(Poll::Pending, Poll::Ready)
    }

    #[inline]
    fn poll_as<R>(&mut self, waker: &Waker, is_thread: bool, attempt: impl Fn(Attempt) -> Option<R>) -> Option<R> {
        attempt(self.attempt(Look::Quick)).or_else(|| {
            let (ticket, previous_waker) = self.waiters().sleep(self.ticket, waker, is_thread);
            self.ticket = Some(ticket);
            drop(previous_waker);
            let last =
                self.attempt(if is_seeded(Bug::ChannelSleepsAfterAQuickLook) { Look::Quick } else { Look::Exact });
            let leaves_value = last.gives_way && self.side == Side::Readers && !IS_MODEL && self.state.len() > 0;
            self.giving_way = leaves_value.then(|| self.giving_way.unwrap_or_else(Stopwatch::start));
            attempt(last)
        })
    }

    /// Blocks until an attempt succeeds, or for `timeout`.
    pub(super) fn block<R>(&mut self, timeout: Duration, attempt: impl Fn(Attempt) -> Option<R>) -> Option<R> {
        let deadline = if timeout == Duration::MAX { Deadline::never() } else { Deadline::after(timeout) };
        let backoff = &self.end().backoff;
        let newcomer = Self::new(self.state, self.side);
        let mut spins = 0;
        let look = || {
            spins += 1;
            attempt(newcomer.attempt(Look::Quick)).or_else(|| {
                if spins % SPINS_PER_YIELD == 0 {
                    newcomer.end().yields.offer(|| newcomer.state.moved(newcomer.other_end()));
                }
                None
            })
        };
        let answer = backoff.with(|backoff| backoff.wait(deadline, look, |_| self.sleep(deadline, &attempt)));
        answer.or_else(|| attempt(Attempt::AT_ONCE))
    }

    fn sleep<R>(&mut self, deadline: Deadline, attempt: impl Fn(Attempt) -> Option<R>) -> Option<R> {
        let waker = thread_waker();
        loop {
            if let Some(answer) = self.poll_as(&waker, true, &attempt) {
                return Some(answer);
            }
            let left = deadline.left()?;
            park(if self.giving_way.is_some() { left.min(GIVE_WAY_MAX) } else { left });
        }
    }

    /// Ends the wait of a call that has got its item.
    #[inline(always)]
    pub(super) fn finish(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.leave(ticket, true);
        }
    }

    fn leave(&self, ticket: Ticket, is_done: bool) {
        self.waiters().leave(ticket, is_done, || match self.side {
            _ if is_seeded(Bug::ChannelWaiterLeavesSilently) => 0,
            Side::Writers => self.state.room(),
            Side::Readers => self.state.len(),
        });
    }
}

impl Drop for Place<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.leave(ticket, false);
        }
    }
}

/// The registration of a stream or of a wait for the close, which have no place in line.
#[derive(Default)]
pub(super) struct Watch(Option<WakerKey>);

impl Watch {
    /// Returns the result of `look`, and arranges for `waker` to be woken if there is none.
    pub(super) fn poll<R>(
        &mut self,
        waiters: &Waiters,
        waker: &Waker,
        mut look: impl FnMut(Look) -> Option<R>,
    ) -> Poll<R> {
        let answer = look(Look::Quick).or_else(|| {
            self.0 = Some(waiters.watch(self.0, waker));
            look(Look::Exact)
        });
        answer.map_or(Poll::Pending, Poll::Ready)
    }

    pub(super) fn cancel(&mut self, waiters: &Waiters) {
        if let Some(key) = self.0.take() {
            waiters.unwatch(key);
        }
    }
}
