//! Passes the [lineage](crate::connect::sql::cycle) of copied changes from a sink to the sources that capture its tables.
//!
//! When the sink commits, it notes the ID of each source's last change with each lineage that it has written.

use std::collections::HashMap;

use crate::connect::sql::cycle::LineageRanges;
use crate::connect::sqlite::database::Database;

/// The lineages of each table's changes, by the table's name in lower case.
pub(super) struct Lineages(HashMap<String, LineageRanges>);

impl Lineages {
    /// Notes the lineages of the tables that the open transaction has written.
    pub(super) fn store(database: &mut Database) -> rusqlite::Result<()> {
        let written = std::mem::take(&mut database.lineages);
        if written.is_empty() || !database.has_table("headwater_origin")? || !database.has_table("headwater_sources")? {
            return Ok(());
        }
        database.run(
            r#"CREATE TABLE IF NOT EXISTS "headwater:lineage" (
                identity INTEGER, target TEXT, last_id INTEGER, lineage TEXT, PRIMARY KEY (identity, target, lineage))"#,
        )?;
        let mut insert = database.connection.prepare_cached(
            r#"INSERT OR REPLACE INTO "headwater:lineage"
               SELECT identity, lower(?), seq, ? FROM headwater_sources JOIN sqlite_sequence ON outbox = name"#,
        )?;
        written.into_iter().try_for_each(|row| insert.execute(row).map(drop))
    }

    /// Reads the lineages of the changes in the table `outbox`.
    pub(super) fn read(database: &Database, outbox: &str) -> rusqlite::Result<Self> {
        if !database.has_table("headwater:lineage")? {
            return Ok(Self(HashMap::new()));
        }
        let mut query = database.connection.prepare_cached(
            r#"SELECT target, last_id, lineage FROM "headwater:lineage" JOIN headwater_sources USING (identity) WHERE outbox = ?"#,
        )?;
        let mut notes = HashMap::<String, Vec<_>>::new();
        let mut rows = query.query([outbox])?;
        while let Some(row) = rows.next()? {
            notes.entry(row.get(0)?).or_default().push((row.get(1)?, row.get(2)?));
        }
        Ok(Self(notes.into_iter().map(|(table, notes)| (table, LineageRanges::new(notes))).collect()))
    }

    /// Returns the lineage of a table's change.
    pub(super) fn of(&self, table: &str, id: i64) -> Option<&str> {
        self.0.get(&table.to_ascii_lowercase())?.of(id)
    }
}
