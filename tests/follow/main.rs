//! Tests of followers, which read a data directory beside its broker, in the same process and in others.

#[path = "../it/support.rs"]
#[allow(dead_code, reason = "shared with the `it` tests, and only partly used here")]
mod support;

mod api;
mod files;
mod isolation;
#[cfg(unix)]
mod processes;
mod wakeups;
