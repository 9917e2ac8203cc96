//! Tests of the async API on tokio runtimes.

#[cfg(feature = "network")]
mod cluster;
mod fairness;
mod forms;
mod paused;
mod priority;
#[cfg(feature = "stream")]
mod streams;
mod support;
