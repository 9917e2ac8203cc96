//! Pipelines, which move data between topics and databases, files or other brokers.
//!
//! A [`Source`] writes to topics, and a [`Sink`] reads them. Start one with [`Broker::source`](crate::Broker::source) or
//! [`Broker::sink`](crate::Broker::sink). Each connector has a module here and a Cargo feature.
//! [The manual](crate::docs::connectors) shows how to use them, and lists the keys of the pipeline file.
//! Two examples need nothing installed: `cargo run --features sqlite --example sqlite_replica` and `cargo run
//! --features kafka --example gateway`. [Performance](crate::docs::performance) has the rates.
//!
//! The rest of this page is the reference for what the PostgreSQL and SQLite connectors share. [Database
//! copies](crate::docs::databases) introduces them.
//!
//! # Change events
//! Values are written as by Debezium with `decimal.handling.mode=string` and `time.precision.mode=isostring`. Apart
//! from the differences in [the manual](crate::docs::databases#reading-change-events), these are intended:
//!
//! - If other tables inherit from a table, the `t` of its snapshot lists them in `heirs`.
//! - NaN and infinities are strings, and nested arrays keep their elements. No value is rounded or replaced by null.
//! - A date or time without a zone has no `Z`. BC dates, bit strings, points and `timetz` keep PostgreSQL's form.
//! - The header [`hw-more`](CONTINUES_HEADER) marks each record of a transaction but the last.
//!
//! The header `hw-columns` is a JSON object that describes the table. It is on every event but some rows of a snapshot.
//!
//! | Field | Meaning |
//! |---|---|
//! | `key`, `columns` | The names of the key's columns, and each column's name and type |
//! | `affinities` | Each column's affinity, if the source is SQLite |
//! | `origin` | The identity of the source database. A failover keeps it |
//! | `snapshot` | A copy of the table is complete only from a `t` on |
//! | `copying` | A snapshot is in progress, so a changed row may be missing from the copy |
//! | `stale` | The table was migrated, and a new snapshot will follow |
//! | `fill` | The values that existing rows have in new columns |
//! | `keyless` | The table has no key. `before` is the whole old row, and a change affects one matching row |
//! | `inherits` | The schemas and names of the table's parents |
//!
//! # Transactions in the SQL sinks
//! A SQL sink commits only where a source transaction ends. If an unfinished transaction gets no new records for 30
//! seconds, the sink rolls it back, raises an alert, and goes on with its other partitions.
//!
//! A bad record stops the sink before the record's whole transaction. With a dead-letter topic, the sink applies the
//! rest of that transaction.
//!
//! # The owner of a target table
//! A target table belongs to one table of one source database. A second server with the same names stops the pipeline,
//! unless the same source pipeline starts a new snapshot in the same topic. So does a second source pipeline while the
//! first exists, because cloned servers have the same identity. To give a target to another source, delete its row from
//! `headwater_tables`.
//!
//! # Incomplete copies
//! The status of a SQL sink shows a problem, also after a restart, while:
//!
//! - a table has had changes but no snapshot;
//! - records were deleted or compacted before the sink read them, or a reset skipped them, and a table has had no
//!   snapshot since;
//! - a table's changes have moved to another topic or target, or a reset has repeated them in a table without a key;
//! - a table's columns changed while its source did not watch for migrations;
//! - a target table was dropped or replaced, or a change finds a column missing;
//! - a change has become a dead letter, or dead letters were replayed into a table, because they can be older than its
//!   rows;
//! - the target could change or lose rows without an error: by triggers, row-level security or an unlogged table in
//!   PostgreSQL, and in SQLite by triggers that write copied tables, `ON CONFLICT` clauses or a key with a collation.
//!
//! If the source runs on the same broker and takes snapshots, the sink requests one for an incomplete table, unless the
//! cause is a dead letter. A sink that does not start at the earliest offset requests none for missing rows. If the
//! source takes no snapshots, correct the table yourself, and delete its row from `headwater_tables` to clear the
//! problem.
//!
//! A sink that replays dead letters leaves out those from before a table's last `t`. If it can request a snapshot, it
//! leaves out the others too, except for rows of a snapshot whose keys the table lacks. Such a row may have been
//! deleted since, so the problem stays until a snapshot that the first sink accepts whole.

mod runtime;
#[cfg(any(feature = "postgres", feature = "http", feature = "kafka"))]
mod dial;
#[cfg(any(feature = "http", feature = "files"))]
mod json_record;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod sql;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub mod verify;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "files")]
pub mod tail;
#[cfg(feature = "files")]
pub mod files;
mod builder;

#[cfg(any(feature = "postgres", feature = "http", feature = "client"))]
pub use crate::outbound::config::TlsConfig;
pub use builder::{SinkBuilder, SourceBuilder};
#[cfg(any(feature = "http", feature = "files"))]
pub use json_record::JsonFormat;
pub use runtime::context::Context;
pub use runtime::dead_letter::OnBadRecord;
pub use runtime::emitter::Emitter;
pub use runtime::error::ConnectorError;
pub use runtime::pipeline::Pipeline;
pub use runtime::position::{CONTINUES_HEADER, Checkpoint, SinkOffset, SourcePosition};
pub use runtime::secret::Secret;
pub use runtime::sink::{Sink, SinkRecord, Uncommitted};
pub use runtime::source::{RetentionProbe, Source};
pub use runtime::transform::TransformError;

pub use crate::broker::pipeline_status::{PipelineKind, PipelineState, PipelineStatus, SnapshotProgress};
