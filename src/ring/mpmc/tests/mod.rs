//! Tests of the channel's queue.

#[cfg(loom)]
pub(crate) mod loom;
#[cfg(not(any(loom, shuttle)))]
mod threads;
