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
//! [The manual](crate::docs::databases#reading-change-events) shows an event. Values are written as by Debezium with
//! `decimal.handling.mode=string` and `time.precision.mode=isostring`: PostgreSQL's decimals are strings, times are ISO
//! 8601 unless BC or infinite, and `bytea` is base64. A consumer that was written for Debezium must allow for these
//! differences:
//!
//! - A snapshot starts with a `t`, unless a SQLite table has only gained columns. Treat `r` as an upsert, because a row
//!   can be repeated.
//! - A change of the key is one `u`, with the old key in `before`, or a `d` and a `c` if the row moves to another table
//!   partition. No tombstone follows a delete.
//! - An unchanged TOAST value is left out of `after`, and its column is listed in `unchanged`. With `REPLICA IDENTITY
//!   FULL`, `after` has the value.
//! - A rename or a dropped partition may be announced only by a header. A consumer that keeps a copy must follow the
//!   headers below, or request a snapshot.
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
//! | `generated` | The names of the generated columns, if the source is PostgreSQL |
//! | `origin` | The identity of the source database. A failover keeps it |
//! | `snapshot` | A copy of the table is complete only from a `t` on |
//! | `copying` | A snapshot is in progress, so a changed row may be missing from the copy |
//! | `stale` | The table was migrated, and a new snapshot will follow |
//! | `fill` | The values that existing rows have in new columns |
//! | `keyless` | The table has no key. `before` is the whole old row, and a change affects one matching row |
//! | `inherits` | The schemas and names of the table's parents |
//! | `renamed` | The former and the present name of each renamed column. It implies `snapshot`, which is then left out |
//! | `renamed_from` | The table's former schema and name, and a text that distinguishes this rename from others |
//! | `renamed_to` | With `renamed_from`: the table's present schema and name in the source |
//!
//! The header `hw-table` is a JSON object about the whole table. It is on an ordinary event. If a transform drops that
//! event, or it becomes a dead letter, a tombstone with the key `"hw-table"`, including the quotes, carries the header.
//! Only the SQL sinks and the Kafka sink receive such tombstones; other sinks skip them.
//!
//! | Field | Meaning |
//! |---|---|
//! | `begin` | On the `t` that starts a snapshot: a text that distinguishes the table from the others in its topic |
//! | `request` | With `begin`: the ID of a user's request for the snapshot |
//! | `sink_requests` | With `begin`: the IDs of requests that are for one sink only, by its name |
//! | `end` | The text of `begin`, on the last event of that snapshot |
//! | `removed` | The partitions that have left the table, each as a list of conditions. Delete the rows that meet all conditions of one |
//! | `table` | The database, schema and name in the source of the table that `begin` or `removed` refers to |
//!
//! A condition has a `column`, and either the bounds `from` (inclusive) and `to` (exclusive), of which one may be
//! missing, or the list `in`. Its values are written as in a row.
//!
//! # Transactions in the SQL sinks
//! A SQL sink commits only where a source transaction ends. If an unfinished transaction gets no new records for 30
//! seconds, the sink rolls it back, raises an alert, and goes on with its other partitions.
//!
//! A bad record stops the sink before the record's whole transaction. With a dead-letter topic, or if the record
//! [sets its table aside](#table-states), the sink applies the rest of that transaction.
//!
//! # Snapshots in the SQL sinks
//! A sink loads a snapshot, and the changes among its rows, into a table `headwater_staging_*` beside the target. One
//! commit then replaces the target's rows, so readers see the old rows or the new ones. Other writers wait for it.
//! This needs room for a second copy of the table, and the right to create a table. If the target refuses the new rows, it keeps its old ones, the
//! status shows the cause, and the sink tries again when the target's definition changes, or after a pause that grows
//! from 4 seconds to 10 minutes. A table that foreign keys refer to, or that has delete triggers, is
//! not emptied: the PostgreSQL sink changes only the rows that differ. Tables that need each other's new rows are replaced in
//! one commit. If a foreign key prevents that too, the sink has to apply changes as a replica.
//!
//! In PostgreSQL, only the sink's role can read the staging table of a target that exists. Run `pg_dump` as that role or a
//! superuser, or with `--exclude-table='*.headwater_staging_*'`.
//!
//! Readers can see a partly filled table in these cases:
//!
//! - The sink has a dead-letter topic, and this is the first snapshot of an empty table that you have created.
//! - It is the first snapshot of a view in PostgreSQL, or of a partitioned table or one with triggers, foreign keys or
//!   row-level security, unless the sink applies changes to that table as a replica.
//! - The sink cannot create a staging table, and the target has no rows that the sink has copied.
//! - The events have no header `hw-table`, as those of Debezium and of releases before 0.1.3.
//!
//! # The owner of a target table
//! A sink empties only a table that it has created, found empty, or was given with `replace_tables`. Any other table is
//! *foreign*. The sink sets it aside and keeps its rows, until you empty it, choose another target, or list it in
//! `replace_tables`. `headwater pipelines check` and `reload` report that beforehand. A sink that gets no snapshot,
//! because the source takes none or because you have started it at a later offset, applies changes to a foreign table,
//! but no truncate.
//!
//! Only a snapshot that a user has requested erases what others have added to the sink's own table. Any other sets the table aside if
//! an added column has values other than a constant default, or if it would erase rows that the sink may not have written.
//! `replace_tables` lets it refill a column whose default is computed, such as `now()`. To know its own rows, the
//! sink keeps the number of its rows and a checksum of their keys. A table
//! that release 0.1.3 or earlier has copied has no checksum until its next snapshot; `replace_tables` lets that erase any row.
//!
//! A sink sets a table aside if other sinks of its broker copy that table's changes to the sink's source. Across brokers, it does so at
//! the first change that returns. A change that a sink has written has the header `hw-lineage` when it is captured again, with a hash of
//! each of its last 32 tables. The PostgreSQL sink marks its changes with `pg_logical_emit_message`. Before version 14, or if its user may not
//! call that, it creates the table `headwater_lineage`, which everybody may read. Sources of such a database make a query for each batch of
//! transactions, and wait for a commit that waits for a synchronous standby. If the sink may not write that table or a source may not
//! read it, it raises an alert.
//! A clone of a database counts as that database. To copy into one, rename the table to its own schema and name.
//!
//! Dropping a sink releases its tables, because an application may have switched to them. A PostgreSQL sink with
//! `schema_from` also releases them if others have written rows while it was stopped. No sink writes to a released
//! table until you empty or drop it, even with `replace_tables`. The sink records this in `headwater_tables`. If you
//! delete a table's row there, the table becomes foreign.
//!
//! A target table belongs to one table of one source database. A second server with the same names stops the pipeline,
//! unless the same source pipeline starts a new snapshot in the same topic. So does a second source pipeline while the
//! first exists, because cloned servers have the same identity. To give a target to another source, drop the target.
//!
//! # Table states
//! A table is [current, being copied, set aside, incomplete or gone](crate::docs::databases#table-states).
//!
//! A sink sets a table aside, and goes on with the others, after:
//!
//! - a bad record, if the sink has no dead-letter topic;
//! - a change of the table's definition that the target refuses;
//! - in PostgreSQL, a wait of 10 seconds for a lock on the table, or a truncate that a foreign key prevents.
//!
//! That needs a source that takes snapshots, and either another table in the same sink or a snapshot that is being
//! loaded. Otherwise the pipeline fails or retries at that event. If a row of a snapshot was refused, correct the row or
//! the target, and request a new snapshot. Without a dead-letter topic, a table whose name or columns the target cannot
//! have is set aside even if it is the only one.
//!
//! A source that takes snapshots sets a table aside if a row is too large for the topic, or a transform fails on it. A
//! restart or a requested snapshot tries the table again. With a dead-letter topic, the table is incomplete instead
//! until its next snapshot, also after a restart.
//!
//! The copy of a table that is gone keeps its rows. The status names it, and `headwater pipelines verify` exits with
//! code 5, until you drop or rename it.
//!
//! # Incomplete copies
//! The status of a SQL sink shows a problem, also after a restart, while:
//!
//! - a table has had changes but no snapshot;
//! - records were deleted or compacted before the sink read them, or a reset skipped them, and a table has had no
//!   snapshot since;
//! - a table's changes have moved to another topic or target, or a reset has repeated them in a table without a key;
//! - a table's events are in several partitions, as after forwarding them by key. It needs a snapshot in partition 0;
//! - a table's columns changed while its source did not watch for migrations;
//! - a PostgreSQL target may have merged rows whose SQLite keys differ only in their type, such as `1` and `'1'`;
//! - a target table was dropped or replaced, or a change finds a column missing;
//! - a change has become a dead letter, or dead letters were replayed into a table, because they can be older than its
//!   rows;
//! - the target could change or lose rows without an error: by triggers, row-level security or an unlogged table in
//!   PostgreSQL, and in SQLite by triggers that write copied tables, `ON CONFLICT` clauses or a key with a collation.
//!
//! If the source runs on the same broker and takes snapshots, the sink requests one for an incomplete table, unless the
//! cause is a dead letter. A sink that does not start at the earliest offset requests none for missing rows. If the
//! source takes no snapshots, correct the table yourself, and delete its row from `headwater_tables` to clear the
//! problem. That makes the table foreign, so a later truncate needs `replace_tables`.
//!
//! A sink that replays dead letters leaves out those from before a table's last `t`. If it can request a snapshot, it
//! leaves out the others too, except for rows of a snapshot whose keys the table lacks. Such a row may have been
//! deleted since, so the problem stays until a snapshot that the first sink accepts whole.

mod runtime;
#[cfg(any(feature = "postgres", feature = "http", feature = "kafka"))]
mod dial;
#[cfg(any(feature = "http", feature = "files"))]
mod parallel;
#[cfg(any(feature = "http", feature = "files"))]
mod log_event;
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
pub use runtime::fingerprint::Fingerprint;
pub use runtime::pipeline::Pipeline;
pub use runtime::position::{CONTINUES_HEADER, Checkpoint, SinkOffset, SourcePosition};
pub use runtime::secret::Secret;
pub use runtime::sink::{Sink, SinkRecord, Uncommitted};
pub use runtime::source::{RetentionProbe, Source};
pub use runtime::transform::TransformError;

pub use crate::broker::pipeline_status::{FileLag, PipelineKind, PipelineState, PipelineStatus, SnapshotProgress};
