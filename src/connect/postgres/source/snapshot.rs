//! Copies the rows that tables have at the start of a replication slot.
//!
//! The stream pauses at that LSN meanwhile, so every row enters the log with exactly the value that it has at its place
//! among the changes. A snapshot reads in key order, and leaves what it does not get to to the next one. The changes in
//! between apply to the rows that were copied, and insert those that were not. The first snapshot has no time limit, so it
//! needs a next one only if it is interrupted.

use std::collections::HashSet;
use std::time::Duration;

use crate::broker::pipeline_status::SnapshotProgress;
use crate::common::sorted::CompactSort;
use crate::connect::postgres::connection::{Connection, CopyRead, Mode};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::source::bounds::Removal;
use crate::connect::postgres::source::captured::snapshot_shape;
use crate::connect::postgres::source::catalog::Catalog;
use crate::connect::postgres::source::charset::Charset;
use crate::connect::postgres::source::checkpoint::{Cursor, Phase};
use crate::connect::postgres::source::copy::{self, Rows};
use crate::connect::postgres::source::difference::Signature;
use crate::connect::postgres::source::event::{Encoder, Layout, Origin, Renames};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::publication::Publication;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::slot::SlotStart;
use crate::connect::postgres::source::table::{Member, Table, parents_first};
use crate::connect::postgres::source::watch::{self, Watch};
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::notice::Notice;
use crate::connect::sql::table_state::TableState;
use crate::platform::time::Deadline;

/// The distance between two rows of a table that have the `hw-columns` header.
const HEADER_INTERVAL: u64 = 1024;
/// How long a snapshot waits for the stream to reach it. It keeps vacuum from removing rows meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The rows of a table's first `COPY` in key order. The number doubles after each one that ends within [`PART_TIME`].
const PART_ROWS: u64 = 256;
const PART_TIME: Duration = Duration::from_millis(250);

/// A transaction that sees the tables as they were at one LSN.
pub(super) struct SnapshotReader {
    connection: Connection,
    /// The server's process for the connection.
    process: u32,
    pub(super) lsn: Lsn,
    /// How long it may keep the stream waiting. The first snapshot has no limit.
    read_time: Option<Duration>,
    expires: Deadline,
    /// The tables that are left. The current one is the last.
    jobs: Vec<Job>,
    /// The time at which reading began, and at which it should end.
    started: Option<(i64, Deadline)>,
}

/// The work for one table.
struct Job {
    table: Table,
    layout: Layout,
    method: Method,
    /// The members that are left. The current one is the last.
    members: Vec<Member>,
    /// Whether its `t` has been emitted, or is not needed.
    is_announced: bool,
    /// The rows of the running `COPY` so far, and the time within which that counts as quick.
    copy: Option<(u64, Deadline)>,
    /// The rows of the next `COPY` in key order, and the last key before them.
    part: (u64, Vec<Vec<u8>>),
    /// Whether a part of it has been read.
    has_begun: bool,
    /// The partitions whose removal its event tells the sinks of.
    removed: Vec<Removal>,
    /// The header `hw-table` of its first and of its last event, if they have one.
    first_notice: Option<Vec<u8>>,
    last_notice: Option<Vec<u8>>,
    /// The latest line of the running `COPY`, or nothing. It is emitted once it is known whether it is the last.
    held: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    /// All rows, in this transaction.
    Whole,
    /// The rows in key order, in as many transactions as it takes.
    Parts,
    /// One row again, so that the sinks get the header with the present columns.
    Header,
    /// One row again, which carries the end of a snapshot whose last `COPY` had no rows.
    End,
}

/// The reason why a table is left to a later snapshot.
enum Obstacle {
    /// DDL has come between the snapshot and the lock.
    Changed,
    /// The table's state has changed, so that it needs another kind of snapshot or none.
    Superseded,
    Error(PostgresError),
}

impl<E: Into<PostgresError>> From<E> for Obstacle {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

impl SnapshotReader {
    /// Imports the snapshot of a new slot. It takes no lock.
    pub(super) fn import(
        watch: &Watch,
        start: &SlotStart,
        read_time: Option<Duration>,
    ) -> Result<Self, ConnectorError> {
        let mut connection = watch.options.connect(Mode::Sql, Some(&watch.context))?;
        let process = single(connection.query("SELECT pg_backend_pid()")?).parse(0)?;
        // A lock or a row filter can keep the server silent for long. The session's other connection checks on it.
        connection.set_timeout(None);
        connection.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")?;
        connection.query(&format!("SET TRANSACTION SNAPSHOT {}", literal(&start.snapshot))).map_err(|error| {
            // The snapshot ends with the session that has exported it.
            ConnectorError::retry(format!("cannot import the snapshot of the replication slot: {error}"))
        })?;
        // The stream must not wait for another session's lock. A rollback to the savepoint releases this one's locks.
        connection.query(&format!("SET LOCAL lock_timeout = {}; SAVEPOINT unlocked", read_time.map_or(0, |_| 200)))?;
        Ok(Self {
            connection,
            process,
            lsn: start.lsn,
            read_time,
            expires: Deadline::after(WAIT_MAX),
            jobs: Vec::new(),
            started: None,
        })
    }

    pub(super) fn is_reading(&self) -> bool {
        self.started.is_some()
    }

    /// Returns whether it has waited for the stream for too long.
    pub(super) fn has_expired(&self) -> bool {
        !self.is_reading() && self.expires.left().is_none()
    }

    /// Chooses the tables, and emits the truncations that begin their snapshots. The stream must be at the LSN.
    pub(super) fn begin(
        &mut self,
        out: &mut Emitter<'_>,
        watch: &mut Watch,
        encoder: &mut Encoder,
    ) -> Result<(), ConnectorError> {
        let (snapshot, is_first) = (watch.options.snapshot, self.read_time.is_none());
        let (pipeline, known) = (watch.context.pipeline(), &watch.screen.notes);
        let mut tables = Catalog::read_in_transaction(&mut self.connection, &watch.options, pipeline, known)?.tables;
        // A table that continues from an earlier state must still have the definition of that state.
        tables.retain(|table| {
            watch.get(table.oid).is_some_and(|known| {
                let is_same = !known.is_trusted() || known.signature == Signature::of(table);
                known.is_due(snapshot) && known.table.name == table.name && is_same
            })
        });
        let chosen = HashSet::<u32>::from_iter(tables.iter().map(|table| table.oid));
        let due = Vec::from_iter(watch.tables().filter(|it| it.is_due(snapshot)).map(|it| it.table.oid));
        for oid in due {
            watch.change(oid, |known| match chosen.contains(&oid) {
                true => (known.is_being_read, known.read_at) = (true, self.lsn),
                false => known.failed(None),
            });
        }
        if !is_first {
            tables.compact_sort_by_key(|table| table.estimated_rows);
        }
        for table in parents_first(&mut self.connection, tables)?.into_iter().rev() {
            self.jobs.extend(Job::new(table, is_first, watch, encoder)?);
        }
        let now = out.context().now().0;
        self.started = Some((now, self.read_time.map_or(Deadline::never(), Deadline::after)));

        // Referring tables come first, so that a sink with foreign keys can empty the tables one by one. But a table must
        // exist before another can inherit from it. A table that is read in one piece may not get its turn this time.
        let origin = Origin { lsn: self.lsn, xid: None, time_ms: now, read_ms: now };
        let is_due = |job: &&mut Job| !job.is_announced && (is_first || job.method == Method::Parts);
        let (heirs, others): (Vec<_>, Vec<_>) =
            self.jobs.iter_mut().filter(is_due).partition(|job| !job.table.parents.is_empty());
        out.begin_transaction();
        for job in others.into_iter().chain(heirs.into_iter().rev()) {
            if job.announce(out, (watch, encoder), origin)? && job.method == Method::Parts {
                watch.change(job.table.oid, |known| known.copied_to(&job.table, Cursor::default()));
            }
        }
        out.end_transaction()
    }

    /// Asks for a retry if another session waits for the snapshot's locks. Call it while the snapshot cannot go on:
    /// the application's queries would queue behind that session without limit.
    pub(super) fn yield_to_waiters(&self, sql: &mut Connection) -> Result<(), ConnectorError> {
        let query =
            format!("SELECT FROM pg_locks WHERE NOT granted AND {} = ANY (pg_blocking_pids(pid))", self.process);
        if sql.query(&query)?.is_empty() {
            return Ok(());
        }
        Err(ConnectorError::retry("the snapshot was interrupted, because the log is full and DDL waits for its table"))
    }

    /// Emits rows until the buffer is full, a `COPY` ends or no row arrives within `wait`. Returns whether the snapshot
    /// has ended.
    pub(super) fn poll(
        &mut self,
        out: &mut Emitter<'_>,
        (watch, encoder): (&mut Watch, &mut Encoder),
        progress: &mut SnapshotProgress,
        wait: Duration,
    ) -> Result<bool, ConnectorError> {
        let Some(((time_ms, end), job)) = self.started.zip(self.jobs.last_mut()) else { return Ok(true) };
        if job.copy.is_none() && end.left().is_none() && (job.method == Method::Parts || !job.has_begun) {
            return Ok(true);
        }
        let origin = Origin { lsn: self.lsn, xid: None, time_ms, read_ms: out.context().now().0 };
        progress.table = job.table.name.to_string();
        let (oid, connection) = (job.table.oid, &mut self.connection);
        match job.step(connection, out, (watch, encoder), origin, &mut progress.rows, wait) {
            Ok(false) => return Ok(false),
            Ok(true) if job.method == Method::Header => watch.change(oid, |known| {
                known.header_sent();
                known.removed.clear();
            }),
            // Only closing the connection ends a `COPY` early. The other tables get the next snapshot.
            Err(Obstacle::Superseded) if job.copy.is_some() => return Ok(true),
            Err(Obstacle::Superseded) => {}
            Ok(true) => watch.change(oid, |known| known.copied(&job.table)),
            Err(Obstacle::Changed) => watch.change(oid, |known| known.failed(None)),
            // A table, column or schema has just been dropped or renamed.
            Err(Obstacle::Error(error)) if matches!(error.code(), "42P01" | "42703" | "3F000") => {
                watch.change(oid, |known| known.failed(None));
            }
            Err(Obstacle::Error(error @ PostgresError::Server { .. })) => {
                watch.change(oid, |known| known.failed(Some(error.to_string())));
            }
            Err(Obstacle::Error(error)) => return Err(error.into()),
        }
        self.jobs.pop();
        Ok(self.jobs.is_empty())
    }

    /// Ends the transaction, and lets the watch compare the tables that it has read with the present.
    pub(super) fn finish(self, watch: &mut Watch) {
        let read = Vec::from_iter(watch.tables().filter(|known| known.is_being_read).map(|known| known.table.oid));
        read.into_iter().for_each(|oid| watch.change(oid, |known| known.is_being_read = false));
        watch.expire();
    }
}

impl Job {
    fn new(
        table: Table,
        is_first: bool,
        watch: &mut Watch,
        encoder: &mut Encoder,
    ) -> Result<Option<Self>, ConnectorError> {
        let snapshot = watch.options.snapshot;
        let id = format!("{}/{}", watch.context.pipeline(), table.oid);
        let name = [watch.sql.database(), &table.name.schema, &table.name.table].map(String::from);
        let begin = Notice::begin(&id, name, &watch.context, |request| table.name.is_requested_as(request));
        let Some((known, sql)) = watch.with_sql(table.oid) else { return Ok(None) };
        let (method, cursor) = match &known.phase {
            Phase::Current => (Method::Header, Cursor::default()),
            Phase::Copying(cursor) => (Method::Parts, cursor.clone()),
            _ if known.needs_one_piece || !table.key.is_ordered => (Method::Whole, Cursor::default()),
            _ => (Method::Parts, Cursor::default()),
        };
        let fill = |name: &str| known.fill(name, snapshot).filter(|_| method == Method::Header);
        let (renames, removed) = match method {
            Method::Header => (known.renames.clone(), known.removed.clone()),
            _ => (Renames::default(), Vec::new()),
        };
        // An empty table has no row that could carry the end, so its truncation does.
        let mut is_empty = !known.is_trusted() && table.estimated_rows.unwrap_or(0) == 0;
        for member in table.members.iter().filter(|member| member.file != 0) {
            is_empty = is_empty && watch::is_empty(sql, member)?;
        }
        let first_notice = Some(Notice { end: is_empty.then(|| id.clone()), ..begin }.encode());
        let last_notice = match method {
            Method::Header if removed.is_empty() => None,
            Method::Header => Some(encoder.removal_notice(sql, &table, &removed)?.encode()),
            _ => (!is_empty).then(|| Notice::end(id).encode()),
        };
        // No change comes between the rows of the first snapshot.
        let is_copying = method == Method::Parts && !is_first;
        let layout = encoder.layout(sql, snapshot_shape(&table, is_copying, renames, fill))?;
        let members = copy::members_left(&table, &cursor);
        let last =
            if members.last().is_some_and(|member| member.oid == cursor.member) { cursor.key } else { Vec::new() };
        Ok(Some(Self {
            table,
            layout,
            method,
            members,
            is_announced: known.is_trusted(),
            copy: None,
            part: (PART_ROWS, last),
            has_begun: false,
            removed,
            first_notice,
            last_notice,
            held: Vec::new(),
        }))
    }

    /// Emits the truncation that begins the table's snapshot. Returns `false` if that has set the table aside.
    fn announce(
        &mut self,
        out: &mut Emitter<'_>,
        (watch, encoder): (&mut Watch, &mut Encoder),
        origin: Origin,
    ) -> Result<bool, ConnectorError> {
        self.is_announced = true;
        watch.change(self.table.oid, |known| known.state = TableState::Current);
        self.truncate(out, (watch, encoder), origin, self.first_notice.as_deref())
    }

    /// Emits a truncation. Returns `false` if that has set the table aside.
    fn truncate(
        &self,
        out: &mut Emitter<'_>,
        (watch, encoder): (&mut Watch, &mut Encoder),
        origin: Origin,
        notice: Option<&[u8]>,
    ) -> Result<bool, ConnectorError> {
        encoder.truncate(&self.layout, origin);
        encoder.add_heirs(&self.table.heirs);
        watch.note_refusal(self.table.oid, encoder.emit(out, &self.layout, None, (true, notice))?);
        Ok(!self.is_set_aside(watch))
    }

    fn is_set_aside(&self, watch: &Watch) -> bool {
        watch.get(self.table.oid).is_some_and(|known| matches!(known.state, TableState::SetAside(_)))
    }

    /// Returns whether the table has a row within the bounds of a partition that has left it, as when another has taken its
    /// place.
    fn has_removed_rows(&self, connection: &mut Connection) -> Result<bool, PostgresError> {
        let conditions = Vec::from_iter(self.removed.iter().map(Removal::condition)).join(" OR ");
        let query =
            format!("ROLLBACK TO unlocked; SELECT FROM {} WHERE {conditions} LIMIT 1", self.table.name.quoted());
        Ok(!conditions.is_empty() && !connection.query(&query)?.is_empty())
    }

    /// Emits the held line, which is the row with the index `row` of its `COPY`. `suffix` is the end of its event.
    #[inline]
    fn emit_held(
        &mut self,
        out: &mut Emitter<'_>,
        (watch, encoder): (&mut Watch, &mut Encoder),
        (suffix, buffers): (&[u8], &mut [Vec<u8>; 2]),
        row: u64,
        is_last: bool,
    ) -> Result<(), Obstacle> {
        let ([unescaped, converted], mut line) = (buffers, &self.held);
        if let Some(charset) = &mut encoder.charset {
            converted.clear();
            charset.decode(&mut watch.sql, line, converted)?;
            line = converted;
        }
        encoder.snapshot_row(&self.layout, line, suffix, unescaped)?;
        self.held.clear();
        let headers = (row.is_multiple_of(HEADER_INTERVAL), self.last_notice.as_deref().filter(|_| is_last));
        let Some(state) = encoder.emit(out, &self.layout, None, headers)? else { return Ok(()) };
        watch.note_refusal(self.table.oid, Some(state));
        if self.is_set_aside(watch) { Err(Obstacle::Superseded) } else { Ok(()) }
    }

    /// Emits some rows, and adds their number to `total`. Returns whether the job is complete.
    fn step(
        &mut self,
        connection: &mut Connection,
        out: &mut Emitter<'_>,
        (watch, encoder): (&mut Watch, &mut Encoder),
        origin: Origin,
        total: &mut u64,
        wait: Duration,
    ) -> Result<bool, Obstacle> {
        if !self.has_begun && self.has_removed_rows(connection)? {
            watch.invalidate(self.table.oid, "a partition was replaced");
        }
        if self.is_set_aside(watch)
            || self.method == Method::Header && watch.get(self.table.oid).is_some_and(|it| !it.is_trusted())
        {
            return Err(Obstacle::Superseded);
        }
        if let (None, Some(member)) = (self.copy, self.members.last()) {
            connection.query(&format!("ROLLBACK TO unlocked; {}", copy::lock_statement(member)))?;
            if !copy::is_unchanged(&mut watch.sql, &self.table, member)? {
                return Err(Obstacle::Changed);
            }
            let rows = match self.method {
                Method::Whole => Rows::All,
                Method::Parts => Rows::After(self.part.0, &self.part.1),
                Method::Header | Method::End => Rows::One,
            };
            let (filter, encoding) =
                (Publication::filter(connection, self.table.membership)?, encoder.charset.as_ref());
            connection.start_copy(&copy::statement(
                &self.table,
                member,
                rows,
                &filter,
                encoding.map(Charset::literal),
            ))?;
            (self.copy, self.has_begun) = (Some((0, Deadline::after(PART_TIME))), true);
        }
        if !self.is_announced && !self.announce(out, (watch, encoder), origin)? {
            return Err(Obstacle::Superseded);
        }
        let Some((mut rows, quick_until)) = self.copy else {
            // In a table without rows, only a truncation can carry the headers.
            let is_done = (self.method != Method::Header && self.last_notice.is_none())
                || self.truncate(out, (watch, encoder), origin, self.last_notice.as_deref())?;
            return if is_done { Ok(true) } else { Err(Obstacle::Superseded) };
        };
        let (suffix, mut buffers) = (encoder.snapshot_suffix(&self.layout, origin), Default::default());
        loop {
            let line = match connection.read_copy(wait)? {
                CopyRead::Data(line) => line,
                CopyRead::Timeout => return Ok(false),
                CopyRead::Done => break,
            };
            if rows > 0 {
                self.emit_held(out, (watch, encoder), (&suffix, &mut buffers), rows - 1, false)?;
            }
            self.held.extend_from_slice(line);
            (rows, *total) = (rows + 1, *total + 1);
            self.copy = Some((rows, quick_until));
            if rows == self.part.0 {
                self.part.1 = self.layout.key_in(line);
            }
            // A transform may drop every row, and then the buffer never fills.
            if out.is_full() || rows.is_multiple_of(16 * HEADER_INTERVAL) {
                return Ok(false);
            }
        }

        let is_quick = quick_until.left().is_some();
        self.copy = None;
        if self.method == Method::Parts && rows == self.part.0 {
            self.part.0 *= 1 + u64::from(is_quick);
        } else {
            self.members.pop();
            self.part.1.clear();
        }
        let is_repeat = matches!(self.method, Method::Header | Method::End);
        if rows > 0 {
            let is_last = is_repeat || self.members.is_empty();
            self.emit_held(out, (watch, encoder), (&suffix, &mut buffers), rows - 1, is_last)?;
        }
        match (self.method, self.members.last()) {
            (Method::Header | Method::End, _) => return Ok(rows > 0),
            (_, None) if rows > 0 || self.last_notice.is_none() => return Ok(true),
            (_, None) => {
                (self.method, self.members) = (Method::End, copy::members_left(&self.table, &Cursor::default()))
            }
            (Method::Parts, Some(member)) => {
                let cursor = Cursor { member: member.oid, key: self.part.1.clone() };
                watch.change(self.table.oid, |known| known.copied_to(&self.table, cursor));
            }
            (Method::Whole, Some(_)) => {}
        }
        Ok(false)
    }
}
