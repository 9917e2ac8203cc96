//! How a writer waits for credit while the ring is full.
//!
//! Waiting writers form one line. A writer that has not been woken leaves the last free slot to one that has, so the line
//! advances whenever the ring fills up. It may use all other slots: handing over each of them would cost a context switch
//! for every value.

use std::task::Waker;

use crate::platform::counter::Counter;
use crate::platform::time::{Deadline, Stopwatch};
use crate::ring::backoff::SpinBackoff;
use crate::ring::capacity::PushError;
use crate::ring::multicast::ring::{CreditRequest, Ring};
use crate::ring::notify::Notify;
use crate::ring::turn::Turn;
use crate::ring::wakers::Line;

/// A writer that finds the ring full first spins until several slots are free, instead of taking them one by one. It
/// waits for at most `capacity / PREFERRED_DIVISOR` slots.
const PREFERRED_DIVISOR: u64 = 8;
/// Maximum number of spins between two polls of a writer that waits for several slots.
const POLL_INTERVAL_MAX: u64 = 16;

impl<T> Ring<T> {
    /// Reserves from 1 to `ask` slots without waiting, and returns their number.
    #[inline]
    pub(super) fn try_credit(&self, ask: u64) -> Result<u64, PushError> {
        self.poll_credit(CreditRequest { need: 1, ask, leave: 0 }).unwrap_or(Err(PushError::Full))
    }

    /// Makes the first attempt of a writer that can wait. Returns `None` if it has to.
    #[inline(always)]
    pub(super) fn credit_at_once(&self, ask: u64) -> Option<Result<u64, PushError>> {
        self.poll_in_turn(&self.writer_turn(), 1, ask)
    }

    /// Blocks until it has reserved from 1 to `ask` slots, and returns their number.
    pub(super) fn wait_for_credit(
        &self,
        ask: u64,
        backoff: &mut SpinBackoff,
        deadline: Deadline,
    ) -> Result<u64, PushError> {
        let _blocked = BlockedTimer { ns: &self.blocked_ns, since: Stopwatch::start() };
        // First spin for several free slots, so that the writer does not return here for every slot that a reader
        // frees. Accept a single slot before parking. Otherwise the writer could sleep although a slot is free, while
        // the readers wait for its next value.
        let preferred = ask.min(self.capacity() / PREFERRED_DIVISOR).max(1);
        // Each poll takes a cache line away from the readers, so leave them time to free several slots. The cast cannot
        // truncate: `POLL_INTERVAL_MAX` is small.
        let interval = preferred.min(POLL_INTERVAL_MAX) as u32;
        let mut turn = self.writer_turn();
        let settled = backoff
            .poll_spinning(interval, |is_last| self.poll_in_turn(&turn, if is_last { 1 } else { preferred }, ask))
            .or_else(|| {
                let sleep = |_| turn.sleep(deadline, |turn| self.poll_in_turn(turn, 1, ask));
                backoff.wait_after_spinning(deadline, || self.credit_at_once(ask), sleep)
            });
        turn.leave(|| self.may_have_room());
        settled.unwrap_or(Err(PushError::Full))
    }

    /// Waits asynchronously until it has reserved from 1 to `ask` slots, and returns their number. A cancelled call
    /// reserves nothing. The task waits in line with the waker from `wrap`.
    pub(super) async fn until_credit(&self, ask: u64, wrap: impl Fn(&Waker) -> Waker) -> Result<u64, PushError> {
        if let Some(settled) = self.credit_at_once(ask) {
            return settled;
        }
        let _blocked = BlockedTimer { ns: &self.blocked_ns, since: Stopwatch::start() };
        let mut turn = self.writer_turn();
        let settled = turn.until(wrap, |turn| self.poll_in_turn(turn, 1, ask)).await;
        turn.leave(|| self.may_have_room());
        settled
    }

    #[inline]
    fn writer_turn(&self) -> Turn<&Notify> {
        Turn::new(&self.writers, Line::of(self))
    }

    #[inline]
    fn poll_in_turn(&self, turn: &Turn<&Notify>, need: u64, ask: u64) -> Option<Result<u64, PushError>> {
        self.poll_credit(CreditRequest { need, ask, leave: u64::from(turn.must_give_way()) })
    }

    /// Tries once to reserve slots. Returns `None` if the ring is full, so that a wait loop can retry.
    #[inline]
    fn poll_credit(&self, request: CreditRequest) -> Option<Result<u64, PushError>> {
        self.grant(request).map(Ok).or_else(|| self.is_closed().then_some(Err(PushError::Closed)))
    }
}

/// A guard that adds a writer's waiting time to a counter when dropped, so cancelled waits are counted too.
struct BlockedTimer<'a> {
    ns: &'a Counter,
    since: Stopwatch,
}

impl Drop for BlockedTimer<'_> {
    fn drop(&mut self) {
        self.ns.add(self.since.elapsed_ns());
    }
}
