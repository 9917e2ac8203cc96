//! The runtime, with a source and a sink whose other systems are in memory.

mod fakes;
mod sources;
mod sinks;
mod healing;
#[cfg(feature = "network")]
mod takeover;
mod retention;
