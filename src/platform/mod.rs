//! Interfaces to the operating system and to executors: atomics and locks, the clock, files, threads and tracing.

pub(crate) mod runtime_thread;
#[cfg(any(feature = "client", feature = "postgres", feature = "http"))]
pub(crate) mod socket;
pub(crate) mod sync;
#[cfg(target_os = "linux")]
pub(crate) mod system_clock;
#[cfg(all(target_os = "linux", feature = "broker"))]
mod write_back;
pub mod time;
#[cfg(feature = "broker")]
pub mod fs;
#[cfg(feature = "broker")]
pub(crate) mod memory_limit;
#[cfg(feature = "broker")]
pub(crate) mod counter;
#[cfg(feature = "broker")]
pub(crate) mod crc;
#[cfg(feature = "broker")]
pub(crate) mod broadcast;
#[macro_use]
#[cfg(feature = "broker")]
pub(crate) mod trace;
#[cfg(feature = "broker")]
pub(crate) mod worker;
pub(crate) mod cooperative;
#[cfg(feature = "broker")]
pub(crate) mod blocking;
#[cfg(feature = "broker")]
pub(crate) mod timer;
#[cfg(feature = "broker")]
pub(crate) mod watchdog;
#[cfg(feature = "broker")]
pub(crate) mod parallel;
