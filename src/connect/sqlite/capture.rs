//! Change capture: keeps each table's triggers in step with its definition, and copies its existing rows.
//!
//! Every table and trigger of a pipeline has a name that starts with `headwater:PIPELINE:`. The table `changes` is the
//! outbox. Its value columns have no type, so they keep each value as it is. The table `layouts` has every definition
//! that a captured table has had, so a change is always read with the columns that it was written with.
//!
//! A snapshot is a series of short transactions that copy rows into `changes`, in key order. SQLite orders them among
//! the application's transactions, so a row's last event always has its current values, whichever of them wrote it.
//! The snapshot needs no long lock, and continues after a restart.

use std::collections::{BTreeMap, HashMap};

use crate::broker::pipeline_status::SnapshotProgress;
use crate::connect::error::ConnectorError;
use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::layout::{EventWriter, FIXED_COLUMNS, Layout};
use crate::connect::sqlite::message::Message;
use crate::connect::sqlite::outbox::{Outbox, STEP_ROWS};
use crate::connect::sqlite::triggers::Statements;
use crate::platform::time::Deadline;

/// The captured tables of a pipeline.
#[derive(Debug)]
pub(super) struct Capture {
    pipeline: String,
    /// The database's name in events.
    db: String,
    prefix: String,
    tables: Vec<String>,
    /// The version of the schema that the triggers were last compared with.
    schema_version: Option<i64>,
    writers: HashMap<i64, EventWriter>,
    /// The layouts whose snapshots are not complete.
    copying: BTreeMap<i64, Layout>,
    copied_rows: u64,
}

impl Capture {
    pub(super) fn new(pipeline: &str, db: &str, tables: &[String]) -> Self {
        let (prefix, tables) = (format!("headwater:{pipeline}:"), tables.to_vec());
        let (writers, copying) = Default::default();
        Self {
            pipeline: pipeline.into(),
            db: db.into(),
            prefix,
            tables,
            schema_version: None,
            writers,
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
        self.tables.iter().try_for_each(|name| {
            Layout::read(database, name)?.ok_or_else(|| Failure::Setup(no_table(name)))?.check_keys(database)
        })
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

    /// Reads all layouts, and returns those that should have triggers.
    pub(super) fn load(&mut self, database: &Database) -> Result<BTreeMap<i64, Layout>, Failure> {
        let (connection, layouts) = (&database.connection, self.layouts());
        let mut current = BTreeMap::new();
        let mut query = connection.prepare(&format!("SELECT id, layout, is_current FROM {layouts}"))?;
        for row in query.query_map([], |row| <(i64, String, bool)>::try_from(row))? {
            let (id, json, is_current) = row?;
            let invalid =
                |error| Failure::Setup(format!("row {id} of {layouts} is invalid ({error}); drop the pipeline"));
            let layout: Layout = serde_json::from_str(&json).map_err(invalid)?;
            self.writers.insert(id, EventWriter::new(&layout, &self.pipeline, &self.db));
            current.extend(is_current.then_some((id, layout)));
        }
        Ok(current)
    }

    /// Gives each table the triggers for its present definition, and drops all others. A table that gets new triggers
    /// also gets a snapshot, because the old ones have missed something. Call it in a write transaction.
    pub(super) fn install(&mut self, database: &Database) -> Result<(), Failure> {
        let (current, connection, layouts) = (self.load(database)?, &database.connection, self.layouts());
        let mut wanted = BTreeMap::new();
        for name in &self.tables {
            let old = current.iter().find(|(_, old)| old.table.eq_ignore_ascii_case(name));
            let layout = Layout::read(database, name)?.ok_or_else(|| match old {
                // A migration may be about to create it again.
                Some(_) => ConnectorError::retry(no_table(name)).into(),
                None => Failure::Setup(no_table(name)),
            })?;
            if wanted.values().any(|other| *other == layout) {
                continue;
            }
            let id =
                match old {
                    Some((id, old)) if self.has_triggers(database, *id, old)? && layout.extends(old) => {
                        if layout == *old { *id } else { self.add(database, &layout, false)? }
                    }
                    _ => {
                        layout.check_keys(database)?;
                        self.add(database, &layout, true)?
                    }
                };
            wanted.insert(id, layout);
        }
        for (id, layout) in current.iter().filter(|(id, _)| !wanted.contains_key(id)) {
            drop_objects(database, &self.statements(*id, layout).name(""))?;
            connection.execute(&format!("UPDATE {layouts} SET is_current = 0 WHERE id = ?"), [id])?;
        }

        self.copying.clear();
        for (id, layout) in wanted {
            self.writers.insert(id, EventWriter::new(&layout, &self.pipeline, &self.db));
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

    fn has_triggers(&self, database: &Database, id: i64, layout: &Layout) -> rusqlite::Result<bool> {
        let mut query = database.connection.prepare_cached("SELECT 1 FROM sqlite_schema WHERE sql = ?")?;
        self.statements(id, layout)
            .definitions()
            .iter()
            .try_fold(true, |has_all, sql| Ok(has_all && query.exists([sql])?))
    }

    /// Creates the triggers for `layout`, starts its snapshot, and returns its ID. If the old triggers have only missed
    /// new columns, the sinks have the right rows and need not truncate.
    fn add(&self, database: &Database, layout: &Layout, truncates: bool) -> rusqlite::Result<i64> {
        let (connection, changes) = (&database.connection, self.outbox().quoted);
        let width = connection.prepare(&format!("SELECT * FROM {changes}"))?.column_count() - FIXED_COLUMNS;
        (width..layout.width())
            .try_for_each(|at| connection.execute_batch(&format!("ALTER TABLE {changes} ADD v{at}")))?;
        let json = serde_json::to_string(layout).expect("a layout is valid JSON");
        connection.execute(&format!("INSERT INTO {} VALUES (NULL, ?, 1)", self.layouts()), [json])?;
        let statements = self.statements(connection.last_insert_rowid(), layout);
        let mut all = statements.definitions();
        all.push(statements.create_key_table("cursor"));
        all.extend(truncates.then(|| statements.log_truncate()));
        all.iter().try_for_each(|sql| connection.execute_batch(sql))?;
        Ok(statements.id)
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
