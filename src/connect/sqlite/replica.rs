//! The tables that change events go to, and the record of which source table each one copies.
//!
//! `headwater_tables` keeps two source tables out of one target, where each would overwrite and truncate the other's
//! rows. It also keeps the last `hw-columns` header, so that a value is stored the same way after a restart.

use std::collections::HashMap;

use rusqlite::OptionalExtension;

use crate::connect::sink::SinkRecord;
use crate::connect::sql::columns::{COLUMNS_HEADER, Columns};
use crate::connect::sql::event::{ChangeEvent, Op, parse_key};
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
    /// The bytes that the table's source columns were parsed from.
    header: Option<Vec<u8>>,
}

impl Replicas {
    /// Applies the change event in `record`. `renames` maps source tables to the names of their targets.
    pub(super) fn write(
        &mut self,
        database: &Database,
        renames: &HashMap<String, String>,
        record: &SinkRecord<'_>,
    ) -> Result<(), Failure> {
        let Some(event) = ChangeEvent::parse(record).map_err(Failure::Record)? else { return Ok(()) };
        let header = record.header(COLUMNS_HEADER);
        let source = serde_json::to_string(&[&event.db, &event.schema, &event.table]).expect("strings are valid JSON");
        if let Some(replica) = self.by_source.get(&source)
            && (header.is_none() || header == replica.header.as_deref())
            && replica.table.has_columns_for(&event.after)
        {
            return with_key(&replica.table, &event, record, |key, row| {
                apply(database, &replica.table, &event, key, row)
            });
        }

        let qualified = format!("{}.{}", event.schema, event.table);
        let name = renames.get(&qualified).or(renames.get(&*event.table)).map_or(&*event.table, String::as_str);
        let replica = atomically(database, || {
            let stored = stored_header(database, name, &source, qualified.trim_start_matches('.'))?;
            let former = stored.as_deref().and_then(|stored| Columns::parse(stored).ok());
            let header = header.map(<[u8]>::to_vec).or(stored);
            let columns = header.as_deref().map(Columns::parse).transpose().map_err(Failure::Record)?;
            let old = Table::load(database, name, columns)?;
            former.map_or(Ok(()), |former| old.check_key(database, &former))?;
            check_not_source(database, name, &event, record)?;
            if !old.exists() && old.source.is_none() && matches!(event.op, Op::Delete | Op::Truncate) {
                return Ok(None);
            }
            let table = with_key(&old, &event, record, |key, record_key| {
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
            database.connection.execute(sql, (name, &source, &header))?;
            Ok(Some(Replica { table, header }))
        })?;
        self.by_source.extend(replica.map(|replica| (source, replica)));
        Ok(())
    }
}

/// Checks that the table `name` copies no other source than `source`, and returns its last header.
fn stored_header(database: &Database, name: &str, source: &str, qualified: &str) -> Result<Option<Vec<u8>>, Failure> {
    database.run(
        "CREATE TABLE IF NOT EXISTS headwater_tables (
            name TEXT NOT NULL PRIMARY KEY COLLATE NOCASE, source TEXT NOT NULL, columns BLOB)",
    )?;
    let mut query =
        database.connection.prepare_cached("SELECT source, columns FROM headwater_tables WHERE name = ?")?;
    match query.query_row([name], |row| <(String, Option<Vec<u8>>)>::try_from(row)).optional()? {
        Some((owner, header)) if owner == source => Ok(header),
        Some((owner, _)) if database.has_table(name)? => Err(Failure::Setup(format!(
            "the table {name:?} is a copy of {owner}, and cannot also take the rows of {source}; give {qualified:?} \
             another name with `rename_table`, or, if it replaces the old source, delete that row of headwater_tables"
        ))),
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
    table: &Table,
    event: &ChangeEvent<'_>,
    record: &SinkRecord<'_>,
    then: impl FnOnce(&[&str], &Row<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let Some(source) = &table.source else {
        let record_key = parse_key(record).map_err(Failure::Record)?;
        return then(&record_key.fields.iter().map(|field| &*field.name).collect::<Vec<_>>(), &record_key);
    };
    let key: Vec<&str> = source.key.iter().map(String::as_str).collect();
    let row = if event.op == Op::Delete { &event.before } else { &event.after };
    let is_complete = event.op == Op::Truncate || key.iter().all(|name| row.get(name).is_some());
    then(&key, &if is_complete { Row::default() } else { parse_key(record).map_err(Failure::Record)? })
}
