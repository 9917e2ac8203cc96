//! SQLite: a sink, and a source that reads an outbox table.
