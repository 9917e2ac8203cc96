//! The application's own triggers, and how they affect those that capture a table.
//!
//! SQLite runs the newest trigger first. If one of the application's runs before ours, the changes are logged out of
//! order. If it raises IGNORE or fails under OR FAIL, the change stays and ours does not run at all.

use crate::connect::sqlite::database::Database;
use crate::connect::sqlite::syntax::tokenize;

#[derive(Debug)]
struct Trigger {
    /// The row ID in `sqlite_schema`, which gives the order of creation.
    position: i64,
    table: String,
    sql: String,
}

/// The triggers that no pipeline has created.
#[derive(Debug)]
pub(super) struct OwnTriggers(Vec<Trigger>);

impl OwnTriggers {
    pub(super) fn read(database: &Database) -> rusqlite::Result<Self> {
        let sql =
            "SELECT rowid, tbl_name, sql FROM sqlite_schema WHERE type = 'trigger' AND name NOT GLOB 'headwater:*'";
        let mut query = database.connection.prepare(sql)?;
        let triggers =
            query.query_map([], |row| Ok(Trigger { position: row.get(0)?, table: row.get(1)?, sql: row.get(2)? }))?;
        triggers.collect::<rusqlite::Result<_>>().map(Self)
    }

    /// Returns whether a trigger is on `table` or may write to it.
    pub(super) fn mention(&self, table: &str) -> bool {
        self.0.iter().any(|trigger| tokenize(&trigger.sql).iter().any(|token| token.names(table)))
    }

    /// Returns whether an AFTER trigger on `table` is newer than the row `position` of `sqlite_schema`.
    pub(super) fn run_before(&self, table: &str, position: i64) -> bool {
        let mut newer = self.0.iter().filter(|it| it.position > position && it.table.eq_ignore_ascii_case(table));
        newer.any(|trigger| tokenize(&trigger.sql).iter().any(|token| token.is("AFTER")))
    }
}
