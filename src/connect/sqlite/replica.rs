//! The tables that change events go to, and the record of which source table each one copies.
//!
//! `headwater_tables` keeps two source tables out of one target, where each would overwrite and truncate the other's
//! rows. It also keeps the last `hw-columns` header, so that a value is stored the same way after a restart.

use std::collections::HashMap;

use rusqlite::OptionalExtension;

use crate::connect::sink::SinkRecord;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::event::{ChangeEvent, Op, parse_key};
use crate::connect::sql::naming::{Renames, SourceTable, shared_target};
use crate::connect::sql::row::Row;
use crate::connect::sqlite::apply::{apply, atomically};
use crate::connect::sqlite::database::{Database, Failure, database_name};
use crate::connect::sqlite::table::Table;

/// The target tables that the sink has looked up.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    by_source: HashMap<String, Replica>,
}

#[derive(Debug)]
struct Replica {
    table: Table,
    entry: Entry,
}

impl Replicas {
    /// Applies the change event in `record`. `renames` maps source tables to the names of their targets.
    pub(super) fn write(
        &mut self,
        database: &Database,
        renames: &Renames,
        record: &SinkRecord<'_>,
    ) -> Result<(), Failure> {
        let Some(event) = ChangeEvent::parse(record).map_err(Failure::Record)? else { return Ok(()) };
        let source = serde_json::to_string(&[&event.db, &event.schema, &event.table]).expect("strings are valid JSON");
        if let Some(replica) = self.by_source.get(&source)
            && replica.entry.changed_by(record).map_err(Failure::Record)?.is_none()
            && replica.table.has_columns_for(&event.after)
        {
            return with_key(&replica.entry, &event, record, |key, row| {
                apply(database, &replica.table, &event, key, row)
            });
        }

        let source_table = [&event.db, &event.schema, &event.table].map(|name| name.to_string());
        let name = renames.get(&source_table).unwrap_or(&event.table);
        let replica = atomically(database, || {
            let stored = Entry::parse(stored_header(database, name, &source, &source_table)?.unwrap_or_default());
            let former = stored.columns.clone();
            let entry = stored.changed_by(record).map_err(Failure::Record)?.unwrap_or(stored);
            let old = Table::load(database, name, entry.columns.clone())?;
            former.map_or(Ok(()), |former| old.check_key(database, &former))?;
            check_not_source(database, name, &event, record)?;
            if !old.exists() && old.source.is_none() && matches!(event.op, Op::Delete | Op::Truncate) {
                return Ok(None);
            }
            let table = with_key(&entry, &event, record, |key, record_key| {
                old.widen(database, key, &event.after)?;
                let mut table = Table::load(database, name, old.source.clone())?;
                if !table.exists() {
                    return Err(Failure::Record(format!("the table {name:?} cannot be created without columns")));
                }
                table.expect_base64();
                table.index(database, key)?;
                apply(database, &table, &event, key, record_key)?;
                Ok(table)
            })?;
            let sql = "INSERT OR REPLACE INTO headwater_tables VALUES (?, ?, ?)";
            database.connection.execute(sql, (name, &source, &entry.header))?;
            Ok(Some(Replica { table, entry }))
        })?;
        self.by_source.extend(replica.map(|replica| (source, replica)));
        Ok(())
    }
}

/// Checks that the table `name` copies no other source than `source`, and returns its last header.
fn stored_header(
    database: &Database,
    name: &str,
    source: &str,
    table: &SourceTable,
) -> Result<Option<Vec<u8>>, Failure> {
    database.run(
        "CREATE TABLE IF NOT EXISTS headwater_tables (
            name TEXT NOT NULL PRIMARY KEY COLLATE NOCASE, source TEXT NOT NULL, columns BLOB)",
    )?;
    let mut query =
        database.connection.prepare_cached("SELECT source, columns FROM headwater_tables WHERE name = ?")?;
    match query.query_row([name], |row| <(String, Option<Vec<u8>>)>::try_from(row)).optional()? {
        Some((owner, header)) if owner == source => Ok(header),
        Some((owner, _)) if database.has_table(name)? => Err(shared_target(name, &owner, table).into()),
        _ => Ok(None),
    }
}

/// Checks that the table `name` is not the captured table that `event` comes from. The sink would truncate it, and then
/// receive its own writes for ever.
fn check_not_source(
    database: &Database,
    name: &str,
    event: &ChangeEvent<'_>,
    record: &SinkRecord<'_>,
) -> Result<(), Failure> {
    if event.db != database_name(&database.path) || !event.table.eq_ignore_ascii_case(name) {
        return Ok(());
    }
    let value: serde_json::Value = serde_json::from_slice(record.value().unwrap_or_default()).unwrap_or_default();
    let prefix = format!("headwater:{}:", value["source"]["name"].as_str().unwrap_or_default());
    let sql =
        "SELECT 1 FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE AND instr(name, ?) = 1";
    if database.connection.prepare_cached(sql)?.exists([name, &prefix])? {
        return Err(Failure::Setup(format!(
            "the table {name:?} is the source of these events; give the sink another file, or use `rename_table`"
        )));
    }
    Ok(())
}

/// Calls `then` with the names of the key columns, and the record's key if the event alone does not identify the row.
fn with_key<T>(
    entry: &Entry,
    event: &ChangeEvent<'_>,
    record: &SinkRecord<'_>,
    then: impl FnOnce(&[&str], &Row<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let key = entry.key(record).map_err(Failure::Record)?;
    let key: Vec<&str> = key.iter().map(String::as_str).collect();
    let row = if event.op == Op::Delete { &event.before } else { &event.after };
    let is_complete = event.op == Op::Truncate || key.iter().all(|name| row.get(name).is_some());
    then(&key, &if is_complete { Row::default() } else { parse_key(record).map_err(Failure::Record)? })
}
