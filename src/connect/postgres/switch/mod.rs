//! Gives a PostgreSQL target the definitions of the source, so that an application can switch to it.
//!
//! The definitions come from the source's catalog, which is always ahead of the change events. A row that was valid at
//! its time may therefore violate them. The rows have priority: the sink records each definition that it adds, removes
//! those that are in a row's way, and adds them again when it has caught up.

mod definition;
mod catalog;
mod ledger;
mod pauses;
mod handover;
mod reconcile;
mod sequences;
mod round;
mod table;

pub(super) use ledger::{DEFINITIONS_COLUMNS, DEFINITIONS_TABLE};
pub(super) use round::Switch;
