//! Low-level concurrency primitives: a bounded lock-free queue, a flat [`Combiner`] whose lock holder also writes for
//! the other threads, a [`Notify`] that is almost free when there are no waiters, the multicast ring behind memory
//! topics, and the queue behind memory channels.
//!
//! These types are generic and do no I/O. All of their shared state uses `crate::platform::sync`, so the loom and
//! shuttle models run the production code.

// Only this module and `storage::mmap` may use `unsafe`. One thread writes a slot and another reads it, synchronized by
// atomics alone. The invariants that make this sound are listed in `mpsc` (MPSC-n), `multicast` (RING-n) and
// `mpmc` (MPMC-n).
#![allow(unsafe_code)]

mod seeded_bugs;
mod first_panic;
mod slot;
mod mpsc;
mod combiner;
mod backoff;
mod wakers;
mod notify;
mod turn;
mod ready;
pub(crate) mod multicast;
pub(crate) mod mpmc;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use backoff::SharedBackoff;
pub(crate) use combiner::{Combiner, Writer};
pub(crate) use notify::{
    Notify, Waiting, arm_all, park, pause_between_polls, thread_waker, wait_any, wait_any_with, wake_each,
};
pub(crate) use ready::ReadySet;
pub(crate) use turn::Turn;
pub(crate) use wakers::Line;
