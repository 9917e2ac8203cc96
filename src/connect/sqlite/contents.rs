//! Looks at the rows of a target for what someone else has added.

use rusqlite::types::ValueRef;

use crate::connect::sql::columns::Columns;
use crate::connect::sql::identifier::Quoted;
use crate::connect::sql::row::Row;
use crate::connect::sql::tally::{KeyHasher, Tally};
use crate::connect::sqlite::database::Database;
use crate::connect::sqlite::table::Table;
use crate::connect::sqlite::value::Cell;

/// Hashes a value by its text, which a column's affinity does not change.
fn push(hasher: &mut KeyHasher, value: ValueRef<'_>) {
    match value {
        ValueRef::Null => hasher.push_null(),
        ValueRef::Integer(integer) => hasher.push(integer.to_string().as_bytes()),
        // SQLite drops the sign of zero, as this addition does.
        ValueRef::Real(real) => hasher.push((real + 0.0).to_string().as_bytes()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => hasher.push(bytes),
    }
}

/// Returns the tally of one row. Each value is from the first of `rows` that has it.
pub(super) fn tally_of(table: &Table, source: &Columns, rows: [&Row<'_>; 2]) -> Tally {
    let mut hasher = KeyHasher::default();
    for name in source.identity() {
        let converted = rows.iter().find_map(|row| row.get(name)).and_then(|value| table.convert(name, value).ok());
        push(&mut hasher, converted.map_or(Cell::Null, |(_, cell)| cell).as_value());
    }
    hasher.finish()
}

/// Returns the tally of all rows, unless the table lacks a column.
pub(super) fn tally(database: &Database, table: &Table, source: &Columns) -> rusqlite::Result<Option<Tally>> {
    let names: Option<Vec<_>> = source.identity().map(|name| Some(&*table.column(name)?.quoted)).collect();
    let Some(names) = names.filter(|names| !names.is_empty()) else { return Ok(None) };
    let mut query = database.connection.prepare(&format!("SELECT {} FROM {}", names.join(", "), table.quoted))?;
    let mut rows = query.query([])?;
    let mut all = Tally::ZERO;
    while let Some(row) = rows.next()? {
        let mut hasher = KeyHasher::default();
        for index in 0..names.len() {
            push(&mut hasher, row.get_ref(index)?);
        }
        all += hasher.finish();
    }
    Ok(Some(all))
}

/// Returns whether `table` has more rows with some values of `key` than `staging` has.
pub(super) fn has_unstaged_rows(
    database: &Database,
    staging: &Table,
    table: &Table,
    key: &[&str],
) -> rusqlite::Result<bool> {
    let texts = Vec::from_iter(key.iter().map(|name| format!("CAST({} AS BLOB)", Quoted(name)))).join(", ");
    let numbered =
        |table: &Table| format!("SELECT {texts}, row_number() OVER (PARTITION BY {texts}) FROM {}", table.quoted);
    database.connection.prepare(&format!("{} EXCEPT {}", numbered(table), numbered(staging)))?.exists([])
}
