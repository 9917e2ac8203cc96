//! Builds only the ring, the modules below it, and the switch of a channel between memory and disk.
//!
//! Loom, shuttle and ThreadSanitizer each need a build of their own, which
//! takes seconds for these files and minutes for the whole crate.

#![allow(unused, unexpected_cfgs, reason = "the upper layers and the features are absent")]

#[path = "../../src/common"]
mod common {
    pub(crate) mod sorted;
    pub(crate) mod types;
    pub(crate) mod error;
    pub(crate) mod config;
    pub(crate) mod backlog;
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
#[cfg(all(test, loom))]
#[path = "../../src/channel"]
mod channel {
    mod tail {
        mod values;
        mod inbox;
        mod run;
        mod outbox;
        mod sequence;
        mod loom;
    }
}
