//! The application's own triggers, and how they affect those that capture a table.
//!
//! SQLite runs the newest trigger first. If one of the application's runs before ours, the changes are logged out of
//! order. If it raises IGNORE or FAIL, the change stays and ours does not run at all.

use crate::connect::sqlite::database::Database;
use crate::connect::sqlite::syntax::tokenize;

#[derive(Debug)]
struct Trigger {
    /// The row ID in `sqlite_schema`, which gives the order of creation.
    position: i64,
    table: String,
    sql: String,
}

/// The writes that the application's AFTER triggers can make before the capturing triggers run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Interference {
    None,
    Reorders,
    HidesChanges,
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

    /// Returns the worst interference of the triggers on `table` that are newer than the row `position` of `sqlite_schema`.
    pub(super) fn interference(&self, table: &str, position: i64) -> Interference {
        let newer = self.0.iter().filter(|it| it.position > position && it.table.eq_ignore_ascii_case(table));
        let interferences = newer.map(|trigger| {
            let tokens = tokenize(&trigger.sql);
            let skips_the_rest =
                tokens.windows(3).any(|it| it[0].is("RAISE") && (it[2].is("IGNORE") || it[2].is("FAIL")));
            match (tokens.iter().any(|token| token.is("AFTER")), skips_the_rest) {
                (false, _) => Interference::None,
                (true, false) => Interference::Reorders,
                (true, true) => Interference::HidesChanges,
            }
        });
        interferences.max().unwrap_or(Interference::None)
    }
}
