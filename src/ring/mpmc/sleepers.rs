//! The wakers of the sleeping waiters at one end of a queue, in the order of their tickets.

use std::collections::VecDeque;
use std::task::Waker;

/// A waiter's place in line.
#[derive(Clone, Copy)]
pub(super) struct Ticket {
    pub(super) number: u64,
    pub(super) is_thread: bool,
    /// Whether the waiter has been woken in vain.
    pub(super) was_passed: bool,
}

#[derive(Default)]
pub(super) struct Sleepers {
    /// A waiter that leaves the middle of the line leaves a gap, because moving the others would take linear time.
    places: VecDeque<(Ticket, Option<Waker>)>,
    gaps: usize,
}

impl Sleepers {
    pub(super) fn is_empty(&self) -> bool {
        self.places.len() == self.gaps
    }

    /// Returns the number of places before that of `ticket`.
    fn index_of(&self, ticket: Ticket) -> usize {
        let (Some((first, _)), Some((last, _))) = (self.places.front(), self.places.back()) else { return 0 };
        if ticket.number > last.number {
            return self.places.len();
        }
        // As a rule, the tickets in line are consecutive.
        let guess = ticket.number.saturating_sub(first.number) as usize;
        match self.places.get(guess) {
            Some((other, _)) if other.number == ticket.number.max(first.number) => guess,
            _ => self.places.partition_point(|(other, _)| other.number < ticket.number),
        }
    }

    fn find(&mut self, ticket: Ticket) -> Option<&mut Option<Waker>> {
        let index = self.index_of(ticket);
        self.places.get_mut(index).filter(|(other, _)| other.number == ticket.number).map(|(_, waker)| waker)
    }

    /// Adds a waiter that is not asleep.
    pub(super) fn insert(&mut self, ticket: Ticket, waker: Waker) {
        if self.gaps > self.places.len() / 2 {
            self.places.retain(|(_, waker)| waker.is_some());
            self.gaps = 0;
        }
        self.places.insert(self.index_of(ticket), (ticket, Some(waker)));
    }

    /// Returns the waker of a waiter that is asleep.
    pub(super) fn waker_mut(&mut self, ticket: Ticket) -> Option<&mut Waker> {
        self.find(ticket)?.as_mut()
    }

    /// Removes a waiter for good, and returns its waker if it was asleep.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<Waker> {
        let waker = self.find(ticket)?.take()?;
        self.gaps += 1;
        Some(waker)
    }

    pub(super) fn pop_first(&mut self) -> Option<(Ticket, Waker)> {
        loop {
            match self.places.pop_front()? {
                (ticket, Some(waker)) => return Some((ticket, waker)),
                (_, None) => self.gaps -= 1,
            }
        }
    }
}
