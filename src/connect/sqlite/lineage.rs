//! Passes the [lineage](crate::connect::sql::cycle) of copied changes from a sink to the sources that capture its tables.
//!
//! The sink notes the ID of each source's last change when it commits. Earlier changes of the table get that lineage too, even if
//! someone else has made them. That stops a cycle only a little sooner.

use std::collections::HashMap;

use crate::connect::sqlite::database::Database;

/// The lineage of each table's changes up to an ID, by the table's name in lower case.
pub(super) struct Lineages(HashMap<String, (i64, String)>);

impl Lineages {
    /// Notes the lineages of the tables that the open transaction has written.
    pub(super) fn store(database: &mut Database) -> rusqlite::Result<()> {
        let written = std::mem::take(&mut database.lineages);
        if written.is_empty() || !database.has_table("headwater_origin")? || !database.has_table("headwater_sources")? {
            return Ok(());
        }
        database.run(
            r#"CREATE TABLE IF NOT EXISTS "headwater:lineage" (
                identity INTEGER, target TEXT, last_id INTEGER, lineage TEXT, PRIMARY KEY (identity, target))"#,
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
        query
            .query_map([outbox], |row| Ok((row.get(0)?, (row.get(1)?, row.get(2)?))))?
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Returns the lineage of a table's change.
    pub(super) fn of(&self, table: &str, id: i64) -> Option<&str> {
        let (last_id, lineage) = self.0.get(&table.to_ascii_lowercase())?;
        (id <= *last_id).then_some(lineage)
    }
}
