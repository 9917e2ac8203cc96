//! Builds only the ring and the modules below it. Loom, shuttle and ThreadSanitizer each need a build of their own, which
//! takes seconds for these files and minutes for the whole crate.

#![allow(unused, unexpected_cfgs, reason = "the upper layers and the features are absent")]

#[path = "../../src/common"]
mod common {
    pub(crate) mod sorted;
    pub(crate) mod types;
    pub(crate) mod error;
    pub(crate) mod config;
}
#[path = "../../src/platform"]
mod platform {
    pub(crate) mod runtime_thread;
    pub(crate) mod sync;
    #[cfg(target_os = "linux")]
    pub(crate) mod system_clock;
    pub(crate) mod time;
    pub(crate) mod counter;
    pub(crate) mod cooperative;
}
#[path = "../../src/ring/mod.rs"]
mod ring;
