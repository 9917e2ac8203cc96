//! Interfaces to the operating system: atomics and locks, the clock, files, background threads and tracing.

pub(crate) mod sync;
pub mod time;
pub mod fs;
pub(crate) mod counter;
#[macro_use]
pub(crate) mod trace;
pub(crate) mod worker;
