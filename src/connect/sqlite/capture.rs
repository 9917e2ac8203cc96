//! Change capture: keeps each table's triggers in step with its definition, and copies its existing rows.
//!
//! Every table and trigger of a pipeline has a name that starts with `headwater:PIPELINE:`. The table `changes` is the
//! outbox. Its value columns have no type, so they keep each value as it is. The table `layouts` has every definition
//! that a captured table has had, so a change is always read with the columns that it was written with.
//!
//! A snapshot is a series of short transactions that copy rows into `changes`, in key order. SQLite orders them among
//! the application's transactions, so a row's last event always has its current values, whichever of them wrote it.
//! The snapshot needs no long lock, and continues after a restart.

use std::collections::HashMap;

use rusqlite::OptionalExtension;

use crate::broker::pipeline_status::SnapshotProgress;
use crate::common::sorted::SortedMap;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::layout::{EventWriter, FIXED_COLUMNS, Layout};
use crate::connect::sqlite::message::Message;
use crate::connect::sqlite::outbox::{Outbox, STEP_ROWS};
use crate::connect::sqlite::own_triggers::OwnTriggers;
use crate::connect::sqlite::syntax::tokenize;
use crate::connect::sqlite::triggers::Statements;
use crate::platform::time::Deadline;

/// The events that sinks need when a table gets new triggers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Resend {
    Nothing,
    /// Sinks have no wrong rows, but lack some rows or columns.
    Rows,
    TruncateAndRows,
}

/// The captured tables of a pipeline.
#[derive(Debug)]
pub(super) struct Capture {
    pipeline: String,
    /// The database's name in events.
    db: String,
    /// The database's ID in events.
    origin: String,
    prefix: String,
    tables: Vec<String>,
    /// The version of the schema that the triggers were last compared with.
    schema_version: Option<i64>,
    writers: HashMap<i64, EventWriter>,
    /// The statements that [check the suspects](Statements::check_suspects) of each table.
    suspect_checks: Vec<[String; 2]>,
    /// Whether the last check has run out of time.
    has_suspects: bool,
    /// The layouts whose snapshots are not complete.
    copying: SortedMap<i64, Layout>,
    copied_rows: u64,
}

impl Capture {
    pub(super) fn new(pipeline: &str, db: &str, tables: &[String]) -> Self {
        let (prefix, tables) = (format!("headwater:{pipeline}:"), tables.to_vec());
        let (writers, copying) = Default::default();
        Self {
            pipeline: pipeline.into(),
            db: db.into(),
            origin: String::new(),
            prefix,
            tables,
            schema_version: None,
            writers,
            suspect_checks: Vec::new(),
            has_suspects: false,
            copying,
            copied_rows: 0,
        }
    }

    /// Returns the table of changes.
    pub(super) fn outbox(&self) -> Outbox {
        Outbox::new(&format!("{}changes", self.prefix))
    }

    fn layouts(&self) -> String {
        Quoted(&format!("{}layouts", self.prefix)).to_string()
    }

    /// Checks that each table can be captured.
    pub(super) fn check(&self, database: &Database) -> Result<(), Failure> {
        let triggers = OwnTriggers::read(database)?;
        self.tables.iter().try_for_each(|name| {
            Layout::read(database, name, &triggers)?.ok_or_else(|| Failure::Setup(no_table(name)))?.check_keys(database)
        })
    }

    /// Returns whether more than one table is captured.
    pub(super) fn has_several_tables(&self) -> bool {
        self.tables.windows(2).any(|pair| !pair[0].eq_ignore_ascii_case(&pair[1]))
    }

    /// Returns whether `request` asks for a snapshot of a captured table.
    pub(super) fn can_serve(&self, request: &str) -> bool {
        self.tables.iter().any(|table| is_request_for(request, table))
    }

    /// Creates the pipeline's own tables, in place of any that an earlier pipeline of its name has left.
    pub(super) fn create_tables(&self, database: &Database) -> rusqlite::Result<()> {
        self.drop_all(database)?;
        database.connection.execute_batch(&format!(
            "CREATE TABLE {} (id INTEGER PRIMARY KEY AUTOINCREMENT, layout INTEGER, op TEXT,
                time INTEGER DEFAULT (CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)));
             CREATE TABLE {} (id INTEGER PRIMARY KEY, layout TEXT NOT NULL, is_current INTEGER NOT NULL)",
            self.outbox().quoted,
            self.layouts()
        ))
    }

    /// Drops all tables and triggers of the pipeline.
    pub(super) fn drop_all(&self, database: &Database) -> rusqlite::Result<()> {
        drop_objects(database, &self.prefix)
    }

    /// Returns whether the schema has changed since [`install`](Self::install).
    pub(super) fn is_stale(&self, database: &Database) -> rusqlite::Result<bool> {
        Ok(self.schema_version != Some(database.integer("PRAGMA schema_version")?))
    }

    /// Prepares to read the changes that the database has.
    pub(super) fn open(&mut self, database: &Database) -> Result<(), Failure> {
        self.origin = database.origin()?;
        self.load(database).map(drop)
    }

    /// Reads all layouts, and returns those that should have triggers.
    fn load(&mut self, database: &Database) -> Result<SortedMap<i64, Layout>, Failure> {
        let (connection, layouts) = (&database.connection, self.layouts());
        let mut current = SortedMap::new();
        let mut query = connection.prepare(&format!("SELECT id, layout, is_current FROM {layouts}"))?;
        for row in query.query_map([], |row| <(i64, String, bool)>::try_from(row))? {
            let (id, json, is_current) = row?;
            let invalid =
                |error| Failure::Setup(format!("row {id} of {layouts} is invalid ({error}); drop the pipeline"));
            let layout: Layout = serde_json::from_str(&json).map_err(invalid)?;
            self.writers.insert(id, EventWriter::new(&layout, &self.pipeline, &self.db, &self.origin));
            current.extend(is_current.then_some((id, layout)));
        }
        Ok(current)
    }

    /// Gives each table the triggers for its present definition, and drops all others. A table also gets a snapshot if its
    /// old triggers may have missed something, or if one of the `requests` names it. Call it in a write transaction.
    pub(super) fn install(&mut self, database: &Database, requests: &[String]) -> Result<(), Failure> {
        let (current, connection, layouts) = (self.load(database)?, &database.connection, self.layouts());
        let triggers = OwnTriggers::read(database)?;
        let mut wanted = SortedMap::new();
        for name in &self.tables {
            let old = current.iter().find(|(_, old)| old.table.eq_ignore_ascii_case(name));
            let layout = Layout::read(database, name, &triggers)?.ok_or_else(|| match old {
                // A migration may be about to create it again.
                Some(_) => ConnectorError::retry(no_table(name)).into(),
                None => Failure::Setup(no_table(name)),
            })?;
            if wanted.values().any(|other| *other == layout) {
                continue;
            }
            let id = match old.filter(|_| !requests.iter().any(|request| is_request_for(request, name))) {
                Some((id, old)) => self.update(database, &self.statements(*id, old), &layout, &triggers)?,
                None => self.add(database, &layout, Resend::TruncateAndRows)?,
            };
            wanted.insert(id, layout);
        }
        for (id, layout) in current.iter().filter(|(id, _)| !wanted.contains_key(id)) {
            drop_objects(database, &self.statements(*id, layout).name(""))?;
            connection.execute(&format!("UPDATE {layouts} SET is_current = 0 WHERE id = ?"), [id])?;
        }

        self.copying.clear();
        self.suspect_checks = wanted.iter().map(|(id, layout)| self.statements(*id, layout).check_suspects()).collect();
        for (id, layout) in wanted {
            self.writers.insert(id, EventWriter::new(&layout, &self.pipeline, &self.db, &self.origin));
            if database.has_table(&self.statements(id, &layout).name("cursor"))? {
                self.copying.insert(id, layout);
            }
        }
        self.schema_version = Some(database.integer("PRAGMA schema_version")?);
        Ok(())
    }

    fn statements<'a>(&'a self, id: i64, layout: &'a Layout) -> Statements<'a> {
        Statements { layout, id, prefix: &self.prefix }
    }

    /// Keeps or replaces the `old` triggers of a table, and returns the ID of its layout.
    fn update(
        &self,
        database: &Database,
        old: &Statements<'_>,
        layout: &Layout,
        triggers: &OwnTriggers,
    ) -> Result<i64, Failure> {
        let position = if layout.extends(old.layout) { position_in_schema(database, old)? } else { None };
        let resend = match position.map(|position| triggers.run_before(&layout.table, position)) {
            None | Some(true) => return self.add(database, layout, Resend::TruncateAndRows),
            _ if layout == old.layout => return Ok(old.id),
            _ if layout.columns == old.layout.columns && !database.has_table(&old.name("cursor"))? => Resend::Nothing,
            _ if database.connection.prepare(&format!("SELECT 1 FROM {}", Quoted(&layout.table)))?.exists([])? => {
                Resend::Rows
            }
            // No row would bring the new columns to the sinks.
            _ => Resend::TruncateAndRows,
        };
        check_suspects(database, &old.check_suspects(), Deadline::never())?;
        self.add(database, layout, resend)
    }

    /// Creates the triggers for `layout`, starts its snapshot, and returns its ID.
    fn add(&self, database: &Database, layout: &Layout, resend: Resend) -> Result<i64, Failure> {
        if resend == Resend::TruncateAndRows {
            layout.check_keys(database)?;
        }
        let (connection, changes) = (&database.connection, self.outbox().quoted);
        let width = connection.prepare(&format!("SELECT * FROM {changes}"))?.column_count() - FIXED_COLUMNS;
        (width..layout.width())
            .try_for_each(|at| connection.execute_batch(&format!("ALTER TABLE {changes} ADD v{at}")))?;
        let json = serde_json::to_string(layout).expect("a layout is valid JSON");
        connection.execute(&format!("INSERT INTO {} VALUES (NULL, ?, 1)", self.layouts()), [json])?;
        let statements = self.statements(connection.last_insert_rowid(), layout);
        let mut all = statements.definitions();
        all.extend((resend != Resend::Nothing).then(|| statements.create_key_table("cursor")));
        all.extend((resend == Resend::TruncateAndRows).then(|| statements.log_truncate()));
        all.iter().try_for_each(|sql| connection.execute_batch(sql))?;
        Ok(statements.id)
    }

    /// Logs the deletes that the triggers have left to the source, until `deadline`. Call it in a write transaction.
    pub(super) fn check_suspects(&mut self, database: &Database, deadline: Deadline) -> rusqlite::Result<()> {
        self.has_suspects = false;
        for statements in &self.suspect_checks {
            self.has_suspects |= !check_suspects(database, statements, deadline)?;
        }
        Ok(())
    }

    /// Returns whether there are rows to copy or suspects to check.
    pub(super) fn has_work(&self) -> bool {
        self.has_suspects || !self.copying.is_empty()
    }

    /// Continues the snapshots until `deadline`, by at least one step. Call it in a write transaction.
    pub(super) fn copy(&mut self, database: &Database, deadline: Deadline) -> rusqlite::Result<()> {
        while let Some((id, layout)) = self.copying.first_key_value() {
            let statements = self.statements(*id, layout);
            let cursor = Quoted(&statements.name("cursor")).to_string();
            let has_cursor = database.integer(&format!("SELECT count(*) FROM {cursor}"))? > 0;
            let rows = database.connection.prepare_cached(&statements.copy(has_cursor))?.execute([])?;
            if rows as i64 == STEP_ROWS {
                statements.move_cursor().iter().try_for_each(|sql| database.run(sql))?;
            } else {
                database.connection.execute_batch(&format!("DROP TABLE {cursor}"))?;
                self.copying.pop_first();
            }
            self.copied_rows += rows as u64;
            if deadline.left().is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the progress of the snapshots, or `None` if they are complete.
    pub(super) fn snapshot(&self) -> Option<SnapshotProgress> {
        let (_, layout) = self.copying.first_key_value()?;
        Some(SnapshotProgress { table: layout.table.clone(), rows: self.copied_rows, estimated_rows: None })
    }

    /// Converts a row of the table of changes. `now` is the time in milliseconds.
    pub(super) fn message(&self, change: &rusqlite::Row<'_>, now: i64) -> Result<Message, Failure> {
        let unknown = || Failure::Setup(format!("{} lacks the layout of a change; drop the pipeline", self.layouts()));
        Ok(self.writers.get(&change.get(1)?).ok_or_else(unknown)?.message(change, now)?)
    }
}

/// Returns the row ID in `sqlite_schema` of the last trigger of `statements`, or `None` if any part is missing or changed.
fn position_in_schema(database: &Database, statements: &Statements<'_>) -> rusqlite::Result<Option<i64>> {
    let mut query = database.connection.prepare_cached("SELECT rowid FROM sqlite_schema WHERE sql = ?")?;
    let mut position = None;
    for sql in statements.definitions() {
        position = query.query_row([sql], |row| row.get(0)).optional()?;
        if position.is_none() {
            break;
        }
    }
    Ok(position)
}

/// Checks a table's suspects until `deadline`, by at least one step. Returns whether none is left.
fn check_suspects(database: &Database, [log, remove]: &[String; 2], deadline: Deadline) -> rusqlite::Result<bool> {
    loop {
        database.run(log)?;
        let is_done = (database.connection.prepare_cached(remove)?.execute([])? as i64) < STEP_ROWS;
        if is_done || deadline.left().is_none() {
            return Ok(is_done);
        }
    }
}

/// Returns whether a request for a snapshot names `table`: as in `tables`, as in SQL, or with `*`.
fn is_request_for(request: &str, table: &str) -> bool {
    let tokens = tokenize(request);
    let name = match &tokens[..] {
        [schema, dot, name @ ..] if schema.names("main") && dot.is(".") => name,
        name => name,
    };
    request.eq_ignore_ascii_case(table) || matches!(name, [name] if name.is("*") || name.names(table))
}

fn no_table(name: &str) -> String {
    format!("there is no table {name:?} to capture; create it, or remove it from `tables`")
}

/// Drops the triggers and tables whose names start with `prefix`.
fn drop_objects(database: &Database, prefix: &str) -> rusqlite::Result<()> {
    let sql = "SELECT type, name FROM sqlite_schema WHERE type IN ('trigger', 'table') AND instr(name, ?) = 1
         ORDER BY type DESC";
    let objects: rusqlite::Result<Vec<(String, String)>> =
        database.connection.prepare(sql)?.query_map([prefix], |row| row.try_into())?.collect();
    objects?
        .iter()
        .try_for_each(|(kind, name)| database.connection.execute_batch(&format!("DROP {kind} {}", Quoted(name))))
}
