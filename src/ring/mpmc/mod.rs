//! The queue of a memory channel. Any number of threads and tasks send and receive through shared references.
//!
//! A bounded queue is a ring of [`Slots`], and an unbounded one is a [`List`]. Both count their values with the
//! same two positions, so they close and wait in the same way.
//!
//! - MPMC-1: a caller owns a slot from its compare-exchange on its end's position until it stores the slot's stamp. No user code
//!   runs in between, not even a waker's, so others may wait for that stamp without sleeping.
//! - MPMC-2: a caller that has moved its end then loads the signal of the other end's [`Waiters`](waiters::Waiters). A waiter stores that signal
//!   and then loads both positions. All four accesses are SeqCst, so one of the two sees the other.
//! - MPMC-3: closing sets a flag in the tail, which no send can move after that. A send therefore fails or is delivered.
//! - MPMC-4: while a permit exists, the tail has a flag too, and moves only under the lock of the permits.
//!
//! # Speed
//!
//! A call reads only its own end and its slot. It reads the other end's position only before it sleeps or gives up. The loser of
//! a race [steps aside](state::step_aside), and a caller that has caught up with the other end [lingers](state::End::linger). A thread
//! that spins [yields] while that pays.

mod position;
mod sleepers;
mod waiters;
mod yields;
mod state;
mod slots;
mod list;
mod place;
mod writer;
mod reader;
#[cfg(test)]
pub(super) mod tests;

use std::sync::Arc;

use crate::common::config::OnFull;
use list::List;
#[cfg(feature = "stream")]
pub(crate) use reader::StreamWait;
pub(crate) use reader::{Next, Reader, Taking};
use slots::Slots;
use state::State;
pub(crate) use writer::{Overflow, Reservation, Sending, Vacancy, Writer};

/// The reason why a call that could have waited has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Closed;

/// Creates a queue for `capacity` values, from 1 to 2^30. Returns `None` if its slots cannot be allocated.
#[inline]
pub(crate) fn bounded_with<T>(capacity: usize, on_full: OnFull) -> Option<(Writer<T>, Reader<T>)> {
    let slots = Slots::new(capacity)?;
    Some(ends(State::new(Some(capacity as u64), on_full), Buffer::Ring(slots)))
}

#[cfg(test)]
pub(crate) fn bounded<T>(capacity: usize) -> Option<(Writer<T>, Reader<T>)> {
    bounded_with(capacity, OnFull::Block)
}

/// Creates a queue that is never full.
pub(crate) fn unbounded<T>() -> (Writer<T>, Reader<T>) {
    ends(State::new(None, OnFull::Block), Buffer::List(Box::new(List::new())))
}

#[inline]
fn ends<T>(state: State, buffer: Buffer<T>) -> (Writer<T>, Reader<T>) {
    let queue = Arc::new(Queue { state, buffer, _gap: state::GAP });
    (Writer(Arc::clone(&queue)), Reader(queue))
}

/// The last reader takes all values, so there are none when this is dropped.
#[repr(C)]
struct Queue<T> {
    state: State,
    buffer: Buffer<T>,
    _gap: state::Gap,
}

enum Buffer<T> {
    Ring(Slots<T>),
    List(Box<List<T>>),
}
