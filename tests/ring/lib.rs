//! The crate's own files of the ring, and of what that stands on. Loom, shuttle and the sanitizer each need a build of their own:
//! of this it takes seconds, of the whole crate minutes.

#![allow(unused, unexpected_cfgs, reason = "the layers above are missing, and so are the features")]

#[path = "../../src/types.rs"]
mod types;
#[path = "../../src/error.rs"]
mod error;
#[path = "../../src/config.rs"]
mod config;
#[path = "../../src/sync.rs"]
mod sync;
#[path = "../../src/time.rs"]
mod time;
#[path = "../../src/metrics.rs"]
mod metrics;
#[path = "../../src/ring/mod.rs"]
mod ring;
