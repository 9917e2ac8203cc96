//! Waiting in line for something that only one waiter can have, such as a free slot or the next value of a group.
//!
//! [`Notify::notify`] wakes as many waiters of a line as there are new items, in the order of their arrival. A waiter that
//! is woken in vain keeps its place.
//!
//! - TURN-1: while an item is available and a waiter sleeps, some waiter of that line is going to look for the item.
//!
//! The notifier's count alone does not ensure that. For example, one publication also reveals the later values that other
//! writers have published out of order. So a waiter that leaves wakes the next one if more is available, and so does a
//! waiter that is cancelled after it was woken.
//!
//! Those two rules would allow waking only one waiter at a time. However, a task can keep a future without polling it, and
//! that future would then stop the whole line. With a wake-up for each item, it delays only one item.

use std::future::poll_fn;
use std::ops::Deref;
use std::task::{Context, Poll, Waker};

use crate::platform::time::Deadline;
use crate::ring::notify::{Notify, fence_registrations, park, thread_waker, wake_each};
use crate::ring::seeded_bugs::{Bug, is_seeded};
use crate::ring::wakers::Line;

/// One waiter's place in a line of a [`Notify`]. Dropping it cancels the wait.
pub(crate) struct Turn<N: Deref<Target = Notify>> {
    notify: N,
    line: Line,
    /// `None` until the waiter first registers a waker.
    ticket: Option<u64>,
}

impl<N: Deref<Target = Notify>> Turn<N> {
    #[inline]
    pub(crate) fn new(notify: N, line: Line) -> Self {
        Self { notify, line, ticket: None }
    }

    /// Returns whether this waiter should leave an item for an earlier one, which was woken and has yet to run. The
    /// `Notify` must have only one line.
    #[inline]
    pub(crate) fn must_give_way(&self) -> bool {
        self.notify.has_woken_waiters() && !self.ticket.is_some_and(|ticket| self.notify.has_reached(ticket))
    }

    /// Registers `waker` to be woken when it is this waiter's turn. Before sleeping, the caller must look for an item again.
    pub(crate) fn arm(&mut self, waker: &Waker) {
        // Cloning and dropping a waker run user code, so both happen outside the lock.
        let waker = waker.clone();
        let _previous = self.notify.register(|waiters| {
            let ticket = *self.ticket.get_or_insert_with(|| waiters.lines.join());
            waiters.lines.sleep(self.line, ticket, waker)
        });
        fence_registrations();
    }

    /// Returns `Poll::Ready` if `ready` returns `Some`, and otherwise registers the task's waker.
    pub(crate) fn poll_ready<R>(&mut self, cx: &mut Context<'_>, mut ready: impl FnMut(&Self) -> Option<R>) -> Poll<R> {
        let answer = ready(self).or_else(|| {
            self.arm(cx.waker());
            ready(self)
        });
        answer.map_or(Poll::Pending, Poll::Ready)
    }

    /// Waits asynchronously until `ready` returns `Some`. It registers the waker from `wrap`, and keeps that until the next poll.
    pub(crate) fn until<R>(
        &mut self,
        wrap: impl Fn(&Waker) -> Waker,
        mut ready: impl FnMut(&Self) -> Option<R>,
    ) -> impl Future<Output = R> {
        let mut waker = None;
        poll_fn(move |cx| {
            let answer = ready(self).or_else(|| {
                self.arm(waker.insert(wrap(cx.waker())));
                ready(self)
            });
            answer.map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Parks the thread until `ready` returns `Some`. Returns `None` if the deadline passes first.
    pub(crate) fn sleep<R>(&mut self, deadline: Deadline, mut ready: impl FnMut(&Self) -> Option<R>) -> Option<R> {
        let waker = thread_waker();
        self.arm(&waker);
        let mut polled = ready(self).map_or(Poll::Pending, Poll::Ready);
        loop {
            if let Poll::Ready(answer) = polled {
                return Some(answer);
            }
            park(deadline.left()?);
            polled = self.poll_ready(&mut Context::from_waker(&waker), &mut ready);
        }
    }

    /// Leaves the line, and wakes its next waiter if `has_more` says that an item may be left.
    pub(crate) fn leave(mut self, has_more: impl FnOnce() -> bool) {
        let Some(ticket) = self.ticket.take() else { return };
        self.remove(ticket);
        // A waiter that has given way to this one saw an item. The fence shows both of them to this thread.
        fence_registrations();
        if self.notify.count() > 0 && has_more() && !is_seeded(Bug::TurnLeavesSilently) {
            self.wake_next();
        }
    }

    fn remove(&self, ticket: u64) {
        let _waker = self.notify.update(|waiters| waiters.lines.leave(self.line, ticket));
    }

    fn wake_next(&self) {
        wake_each(self.notify.update(|waiters| waiters.lines.take_first(self.line, 1).next()));
    }
}

impl<N: Deref<Target = Notify>> Drop for Turn<N> {
    #[inline]
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.remove(ticket);
            if self.notify.has_reached(ticket) && !is_seeded(Bug::TurnIsCancelledSilently) {
                self.wake_next();
            }
        }
    }
}
