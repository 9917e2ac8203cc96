//! One partition of a queue.
//!
//! `state_machine` is the window, without clock or disk. It is made of the entries of `run`, which share their `records` and have `signals`.
//! `schedule` and `parking` have the parked jobs, and `reader` and `loader` read the log. `state` combines them under their
//! locks. `progress`, `pending_acks` and `overruled` are smaller parts of that state. Each module after it has one kind of operation.

pub(crate) mod schedule;
pub(crate) mod records;
mod signals;
pub(crate) mod run;
pub(crate) mod parking;
pub(crate) mod state_machine;
pub(crate) mod reader;
pub(crate) mod loader;
pub(crate) mod append_once;
pub(crate) mod dead_letter;
pub(crate) mod letter_mark;
pub(crate) mod watched;
pub(crate) mod progress;
pub(crate) mod pending_acks;
mod overruled;
pub(crate) mod state;
mod ack_in_place;
pub(crate) mod commit;
pub(crate) mod settle;
pub(crate) mod intake;
pub(crate) mod rows;
pub(crate) mod death;
pub(crate) mod take;
pub(crate) mod lease;
#[cfg(feature = "listener")]
pub(crate) mod acquire;
pub(crate) mod census;
mod overflow;
#[cfg(feature = "listener")]
pub(crate) mod purge;
pub(crate) mod mover;
mod collect;
mod erase;
pub(crate) mod single_job;
