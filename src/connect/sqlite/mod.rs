//! SQLite: [`SqliteSink`] writes records to tables, and [`SqliteSource`] reads an outbox table or captures changes.
//!
//! Both deliver exactly once. Needs the feature `sqlite`, which compiles SQLite into the program.

mod database;
mod value;
mod table;
mod contents;
mod lineage;
mod apply;
mod syntax;
mod warnings;
mod replica;
mod offsets;
mod sink;
mod outbox;
mod message;
mod uniqueness;
mod own_triggers;
mod layout;
mod triggers;
mod migration;
mod installation;
mod snapshot;
mod table_states;
mod capture;
mod checkpoint;
mod schedule;
mod older_events;
mod reader;
mod source;
mod verify;

pub use sink::SqliteSink;
pub use source::SqliteSource;
