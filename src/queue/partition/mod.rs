//! One partition of a queue.
//!
//! `state_machine` is the window, without clock or disk. `schedule` and `parking` have the parked jobs, and `reader` and
//! `loader` the records. `state` combines them, and the modules after it are its operations.

pub(crate) mod schedule;
pub(crate) mod state_machine;
pub(crate) mod parking;
pub(crate) mod reader;
pub(crate) mod loader;
pub(crate) mod dead_letter;
pub(crate) mod state;
pub(crate) mod settle;
pub(crate) mod intake;
pub(crate) mod take;
#[cfg(feature = "network")]
pub(crate) mod acquire;
pub(crate) mod census;
#[cfg(feature = "network")]
pub(crate) mod purge;
pub(crate) mod mover;
