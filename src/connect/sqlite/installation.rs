//! The tables and triggers that a pipeline has in the application's database.
//!
//! Each has a name that starts with `headwater:PIPELINE:`. The table `changes` is the outbox. Its value columns have no type,
//! so they keep each value as it is. The table `layouts` has every definition that a captured table has had, so a change is
//! always read with the columns that it was written with. A layout has a table `cursor` until the log has its snapshot.

use rusqlite::OptionalExtension;

use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::layout::{FIXED_COLUMNS, Layout};
use crate::connect::sqlite::migration::Resend;
use crate::connect::sqlite::outbox::{Outbox, STEP_ROWS};
use crate::connect::sqlite::syntax::tokenize;
use crate::connect::sqlite::triggers::Statements;
use crate::platform::time::Deadline;

/// The objects of one pipeline.
#[derive(Debug)]
pub(super) struct Installation {
    prefix: String,
}

impl Installation {
    pub(super) fn new(pipeline: &str) -> Self {
        Self { prefix: format!("headwater:{pipeline}:") }
    }

    /// Returns the table of changes.
    pub(super) fn outbox(&self) -> Outbox {
        Outbox::new(&format!("{}changes", self.prefix))
    }

    pub(super) fn layouts(&self) -> String {
        Quoted(&format!("{}layouts", self.prefix)).to_string()
    }

    pub(super) fn statements<'a>(&'a self, id: i64, layout: &'a Layout) -> Statements<'a> {
        Statements { layout, id, prefix: &self.prefix }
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

    /// Drops all objects of the pipeline.
    pub(super) fn drop_all(&self, database: &Database) -> rusqlite::Result<()> {
        drop_objects(database, &self.prefix)
    }

    /// Returns all layouts from the oldest, each with its ID and with whether it should have triggers.
    pub(super) fn read(&self, database: &Database) -> Result<Vec<(i64, Layout, bool)>, Failure> {
        let layouts = self.layouts();
        let mut query =
            database.connection.prepare(&format!("SELECT id, layout, is_current FROM {layouts} ORDER BY id"))?;
        let parse = |row: rusqlite::Result<(i64, String, bool)>| {
            let (id, json, is_current) = row?;
            let invalid =
                |error| Failure::Setup(format!("row {id} of {layouts} is invalid ({error}); drop the pipeline"));
            Ok((id, serde_json::from_str(&json).map_err(invalid)?, is_current))
        };
        query.query_map([], |row| row.try_into())?.map(parse).collect()
    }

    /// Creates the triggers for `layout`, and prepares what it must `resend`.
    pub(super) fn add(&self, database: &Database, layout: &Layout, resend: Resend) -> rusqlite::Result<()> {
        let (connection, changes) = (&database.connection, self.outbox().quoted);
        let width = connection.prepare(&format!("SELECT * FROM {changes}"))?.column_count() - FIXED_COLUMNS;
        (width..layout.width())
            .try_for_each(|at| connection.execute_batch(&format!("ALTER TABLE {changes} ADD v{at}")))?;
        let json = serde_json::to_string(layout).expect("a layout is valid JSON");
        connection.execute(&format!("INSERT INTO {} VALUES (NULL, ?, 1)", self.layouts()), [json])?;
        let statements = self.statements(connection.last_insert_rowid(), layout);
        let mut all = Vec::from_iter(statements.create_nulls_table());
        all.extend(statements.definitions());
        all.push(statements.create_seal());
        all.extend(match resend {
            Resend::Nothing => Vec::new(),
            Resend::OneRow => vec![statements.log_first_row()],
            Resend::Rows => vec![statements.create_key_table("cursor")],
            Resend::TruncateAndRows => vec![statements.create_key_table("cursor"), statements.log_truncate()],
        });
        all.iter().try_for_each(|sql| connection.execute_batch(sql))
    }

    /// Sets the values to NULL that a layout's triggers have logged for a column that was renamed and then dropped.
    ///
    /// The table `nulls` lacks the new name, so SQLite takes that quoted name for a string, and the triggers log it.
    pub(super) fn clear_column_names(&self, database: &Database, id: i64, layout: &Layout) -> rusqlite::Result<()> {
        let (connection, changes) = (&database.connection, self.outbox().quoted);
        let query = "SELECT tbl_name, sql FROM sqlite_schema WHERE type = 'trigger' AND name = ?";
        let trigger = self.statements(id, layout).name("after_insert");
        let found = connection.query_row(query, [trigger], |row| <(String, String)>::try_from(row)).optional()?;
        let Some((table, sql)) = found else { return Ok(()) };
        // The operation is followed by the old key and the row.
        let tokens = tokenize(&sql);
        let logged = tokens.splitn(2, |token| token.is("'c'")).nth(1).unwrap_or_default();
        let logged = logged.split(|token| token.is("FROM")).next().unwrap_or_default();
        let values = logged.split(|token| token.is(",")).skip(1 + layout.key.len());
        for (at, (value, (column, _))) in values.zip(&layout.columns).enumerate() {
            let [token] = value else { continue };
            let name = token.unquoted();
            let is_in_place = "SELECT 1 FROM pragma_table_xinfo(?) WHERE cid = ? AND name = ?";
            if name != *column && !connection.prepare_cached(is_in_place)?.exists((&table, at as i64, &name))? {
                let at = layout.key.len() + at;
                connection.execute(
                    &format!("UPDATE {changes} SET v{at} = NULL WHERE layout = ? AND v{at} = ?"),
                    (id, name),
                )?;
            }
        }
        Ok(())
    }

    /// Drops the triggers and tables of a layout.
    pub(super) fn retire(&self, database: &Database, id: i64) -> rusqlite::Result<()> {
        drop_objects(database, &format!("{}{id}:", self.prefix))?;
        database
            .connection
            .execute(&format!("UPDATE {} SET is_current = 0 WHERE id = ?", self.layouts()), [id])
            .map(drop)
    }
}

/// Checks a table's suspects until `deadline`, by at least one step. Returns whether none is left.
pub(super) fn check_suspects(
    database: &Database,
    [log, remove]: &[String; 2],
    deadline: Deadline,
) -> rusqlite::Result<bool> {
    loop {
        database.run(log)?;
        let is_done = (database.connection.prepare_cached(remove)?.execute([])? as i64) < STEP_ROWS;
        if is_done || deadline.left().is_none() {
            return Ok(is_done);
        }
    }
}

/// Drops the views, triggers and tables whose names start with `prefix`.
fn drop_objects(database: &Database, prefix: &str) -> rusqlite::Result<()> {
    let sql = "SELECT type, name FROM sqlite_schema WHERE type <> 'index' AND instr(name, ?) = 1 ORDER BY type DESC";
    let objects: rusqlite::Result<Vec<(String, String)>> =
        database.connection.prepare(sql)?.query_map([prefix], |row| row.try_into())?.collect();
    objects?
        .iter()
        .try_for_each(|(kind, name)| database.connection.execute_batch(&format!("DROP {kind} {}", Quoted(name))))
}
