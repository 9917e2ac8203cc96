//! Tests of followers, which read a data directory beside its broker, in the same process and in others.

#[cfg(feature = "network")]
#[path = "../cluster/ports.rs"]
mod ports;
#[path = "../crash/random.rs"]
#[allow(dead_code, reason = "shared with the `crash` tests, and only partly used here")]
mod random;
#[path = "../it/support.rs"]
#[allow(dead_code, reason = "shared with the `it` tests, and only partly used here")]
mod support;

mod api;
mod catalog;
mod files;
#[cfg(feature = "network")]
mod isolation;
#[cfg(feature = "network")]
mod nodes;
#[cfg(unix)]
mod processes;
#[cfg(feature = "network")]
mod transactional_producer;
mod wakeups;
