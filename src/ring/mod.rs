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
pub(crate) mod capacity;
mod first_panic;
mod backoff;
#[cfg(feature = "broker")]
mod slot;
#[cfg(feature = "broker")]
mod mpsc;
#[cfg(feature = "broker")]
mod combiner;
mod wakers;
mod notify;
pub(crate) mod stop;
#[cfg(feature = "broker")]
mod turn;
#[cfg(feature = "broker")]
mod ready;
#[cfg(feature = "broker")]
pub(crate) mod multicast;
pub(crate) mod mpmc;
#[cfg(test)]
pub(crate) mod tests;

#[cfg(feature = "broker")]
pub(crate) use backoff::SharedBackoff;
#[cfg(feature = "broker")]
pub(crate) use combiner::{Combiner, Writer};
#[cfg(feature = "broker")]
pub(crate) use notify::Notify;
#[cfg(any(feature = "queues", feature = "pipelines"))]
pub(crate) use notify::pause_between_polls;
#[cfg(feature = "broker")]
pub(crate) use notify::{Waiting, arm_all, wait_any, wait_any_with, wake_each};
pub(crate) use notify::{park, thread_waker};
#[cfg(feature = "broker")]
pub(crate) use ready::ReadySet;
#[cfg(feature = "queues")]
pub(crate) use turn::Turn;
#[cfg(feature = "queues")]
pub(crate) use wakers::Line;
