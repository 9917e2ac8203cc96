//! Copies the rows that tables have at the start of a replication slot.

use std::time::Duration;

use crate::broker::pipeline_status::SnapshotProgress;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::postgres::connection::{Connection, CopyRead};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::source::event::{Encoder, Layout, Origin};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::publication::Publication;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::slot::SlotStart;
use crate::connect::postgres::source::table::{Table, parents_first};

/// The distance between two rows of a table that have the `hw-columns` header.
const HEADER_INTERVAL: u64 = 1024;

/// A transaction that reads tables as they were at one LSN.
pub(super) struct SnapshotReader {
    connection: Connection,
    /// The server's process for the connection.
    process: u32,
    pub(super) lsn: Lsn,
    /// The tables that are left, each with its `COPY` statement. The current one is the last.
    tables: Vec<(Layout, String)>,
    /// The time at which the truncations were emitted, if they have been.
    started_ms: Option<i64>,
    /// The number of rows read from the current table, if its `COPY` has started.
    table_rows: Option<u64>,
    progress: SnapshotProgress,
}

impl SnapshotReader {
    /// Imports the snapshot of a new slot, and locks `tables` against DDL until all are read.
    pub(super) fn begin(
        mut connection: Connection,
        start: &SlotStart,
        publication: &Publication,
        tables: &[&Table],
        encoder: &mut Encoder,
    ) -> Result<Self, ConnectorError> {
        let sql = &mut connection;
        // A lock or a row filter can keep the server silent for long. The session's other connection checks on it.
        sql.set_timeout(None);
        sql.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")?;
        sql.query(&format!("SET TRANSACTION SNAPSHOT {}", literal(&start.snapshot))).map_err(|error| {
            // The snapshot ends with the session that has exported it.
            ConnectorError::retry(format!("cannot import the snapshot of the replication slot: {error}"))
        })?;
        for table in tables {
            // Unlike LOCK TABLE, this needs no privilege on columns that are not published.
            sql.query(&format!("SELECT FROM {} LIMIT 0", rows_of(table))).map_err(retry_after_ddl)?;
        }
        // The slot may have waited for a transaction that changed the columns.
        let (publication, mut current) = (publication.read_again(sql)?, Vec::new());
        for planned in tables {
            let mut table = Table::read(sql, planned.name.clone())?;
            publication.apply(sql, &mut table)?;
            if table.id != planned.id || has_changed_since_snapshot(sql, &table)? {
                return Err(ConnectorError::retry(format!("{} was altered while its snapshot began", table.name)));
            }
            current.push(table);
        }
        let estimated_rows = current.iter().filter_map(|table| table.estimated_rows).reduce(u64::saturating_add);
        let mut copies = Vec::new();
        for table in parents_first(sql, current)?.iter().rev() {
            let key = table.key.iter().filter_map(|key| table.columns.iter().position(|column| column.name == *key));
            copies.push((encoder.layout(sql, &table.name, &table.columns, key.collect())?, copy_statement(table)));
        }
        encoder.prepare(sql)?;
        let process = single(sql.query("SELECT pg_backend_pid()")?).parse(0)?;
        let progress = SnapshotProgress { estimated_rows, ..SnapshotProgress::default() };
        Ok(Self { connection, process, lsn: start.lsn, tables: copies, started_ms: None, table_rows: None, progress })
    }

    /// Asks for a retry if another session waits for the snapshot's locks. Call it while the snapshot cannot go on:
    /// the application's queries would queue behind that session without limit.
    pub(super) fn yield_to_waiters(&self, sql: &mut Connection) -> Result<(), ConnectorError> {
        let query =
            format!("SELECT FROM pg_locks WHERE NOT granted AND {} = ANY (pg_blocking_pids(pid))", self.process);
        if sql.query(&query)?.is_empty() {
            return Ok(());
        }
        Err(ConnectorError::retry(
            "the snapshot will start again, because the log is full and DDL waits for its tables",
        ))
    }

    /// Emits rows until the buffer is full or none arrives within `wait`. Returns whether all tables are complete.
    pub(super) fn poll(
        &mut self,
        out: &mut Emitter<'_>,
        encoder: &mut Encoder,
        wait: Duration,
    ) -> Result<bool, ConnectorError> {
        let read_ms = out.context().now().0;
        let origin = Origin { lsn: self.lsn, xid: None, time_ms: self.started_ms.unwrap_or(read_ms), read_ms };
        if self.started_ms.replace(origin.time_ms).is_none() {
            // Children come first here, so that a sink with foreign keys can empty the tables one by one.
            out.begin_transaction();
            for (layout, _) in &self.tables {
                encoder.truncate(layout, origin);
                encoder.emit(out, layout, None, true)?;
            }
            out.end_transaction()?;
        }
        let Some((layout, statement)) = self.tables.last() else { return Ok(true) };
        if self.table_rows.is_none() {
            self.progress.table = layout.table.to_string();
            self.connection.start_copy(statement).map_err(retry_after_ddl)?;
        }
        let (rows, mut unescaped) = (self.table_rows.get_or_insert(0), Vec::new());
        let suffix = encoder.snapshot_suffix(layout, origin);
        while !out.is_full() {
            match self.connection.read_copy(wait)? {
                CopyRead::Data(line) => {
                    encoder.snapshot_row(layout, line, &suffix, &mut unescaped)?;
                    encoder.emit(out, layout, None, rows.is_multiple_of(HEADER_INTERVAL))?;
                    *rows += 1;
                    self.progress.rows += 1;
                    // A transform may drop every row, and then the buffer never fills.
                    if rows.is_multiple_of(16 * HEADER_INTERVAL) {
                        break;
                    }
                }
                CopyRead::Timeout => break,
                CopyRead::Done => {
                    self.table_rows = None;
                    self.tables.pop();
                    break;
                }
            }
        }
        out.context().set_snapshot(Some(self.progress.clone()));
        Ok(self.tables.is_empty())
    }
}

/// Returns the table as an item of `FROM`, with its partitions but without the tables that inherit from it.
fn rows_of(table: &Table) -> String {
    format!("{}{}", if table.is_partitioned { "" } else { "ONLY " }, table.name.quoted())
}

fn copy_statement(table: &Table) -> String {
    let columns = table.columns.iter().map(|column| identifier(&column.name)).collect::<Vec<_>>().join(", ");
    if table.is_partitioned || table.filter.is_some() || !table.generated.is_empty() {
        let filter = table.filter.as_deref().unwrap_or("true");
        format!("COPY (SELECT {columns} FROM {} WHERE {filter}) TO STDOUT", rows_of(table))
    } else {
        format!("COPY {} ({columns}) TO STDOUT", table.name.quoted())
    }
}

/// Returns whether DDL has come between the snapshot and the lock. A table that `ALTER TABLE` has rewritten would look
/// empty. Queries on the catalog see the snapshot, whereas these functions see the present.
fn has_changed_since_snapshot(sql: &mut Connection, table: &Table) -> Result<bool, ConnectorError> {
    let members: Vec<_> = table.members.iter().map(u32::to_string).collect();
    let query = "SELECT bool_or(relfilenode <> coalesce(pg_relation_filenode(oid), 0)) OR to_regclass($2) <> $3::oid
                 FROM pg_class WHERE oid = ANY (string_to_array($1, ',')::oid[])";
    let rows = sql.query_with(query, &[&members.join(","), &table.name.quoted(), &members[0]])?;
    Ok(rows.iter().any(|row| row.flag(0)))
}

/// Asks for a retry if a table or column has just been dropped or renamed. The next attempt reads the catalog again.
fn retry_after_ddl(error: PostgresError) -> ConnectorError {
    if matches!(error.code(), "42P01" | "42703") { ConnectorError::retry(error) } else { error.into() }
}
