//! A table that the sink writes to: how it is created and extended, and how a row becomes a change of it.

use std::collections::HashMap;
use std::sync::Arc;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::DATATYPE_MISMATCH;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::sink::encoding::Scalar;
use crate::connect::postgres::sink::key_hash::tally_of;
use crate::connect::postgres::sink::statement::{Action, RowTallies, Shape, Statement, join};
use crate::connect::postgres::sink::table::{GUESSED_COMMENT, Table, TableName, WIDENS_COMMENT, check_name};
use crate::connect::postgres::sink::writer::{Tolerance, Writer};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::kept_text::TEXT_HEADER;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::event::{ChangeEvent, Op, parse_key};
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::store::{Change, Problem};

/// The number of statements for one table above which they are forgotten.
const STATEMENTS_MAX: usize = 256;

impl From<PostgresError> for Problem {
    fn from(error: PostgresError) -> Self {
        Self::Failed(error.into())
    }
}

pub(super) fn exists(connection: &mut Connection, name: &TableName) -> Result<bool, PostgresError> {
    Ok(!connection.query(&format!("SELECT WHERE {} IS NOT NULL", name.oid()))?.is_empty())
}

/// Returns the statements that create a table, and its schema if necessary.
pub(super) fn create_table(
    connection: &mut Connection,
    name: &TableName,
    columns: &str,
) -> Result<String, PostgresError> {
    // Even with IF NOT EXISTS, creating a schema needs a privilege.
    let has_schema = !connection.query_with("SELECT FROM pg_namespace WHERE nspname = $1", &[&name.schema])?.is_empty();
    let schema = if has_schema { String::new() } else { format!("CREATE SCHEMA {}; ", identifier(&name.schema)) };
    Ok(format!("{schema}CREATE TABLE {name} ({columns})"))
}

/// Returns whether a definition has failed because another session has just made the same one.
pub(super) fn is_race(error: &PostgresError) -> bool {
    matches!(error.code(), "23505" | "42P06" | "42P07" | "42701" | "42710")
}

/// Classifies the server's refusal of a definition.
pub(super) fn cannot_define(name: &TableName, error: PostgresError) -> Problem {
    // A reserved or repeated name, a syntax error in a type, too many columns, and a key that is missing or has no order.
    if error.is_caused_by_row() || matches!(error.code(), "42601" | "54011" | "42701" | "42703" | "42704") {
        return format!("cannot define {name}: {error}").into();
    }
    ConnectorError::fatal(format!("cannot define {name}: {}", ConnectorError::from(error))).into()
}

/// The rows of a table whose column gets another type.
#[derive(Clone, Copy)]
pub(super) enum Rows {
    /// The new type holds all of their values.
    Kept,
    None,
}

/// A column that a table must have.
pub(super) struct Wanted<'a> {
    pub(super) name: &'a str,
    pub(super) type_name: &'a str,
    /// Whether the type is a guess from one value.
    pub(super) is_inferred: bool,
}

/// A table that may not exist yet.
pub(super) struct Target {
    pub(super) name: TableName,
    pub(super) table: Option<Table>,
    pub(super) source: Option<Columns>,
    json: Scalar,
    pub(super) is_key_indexed: bool,
    /// The last transaction in which the writer was told about the table.
    transaction: Option<u64>,
    statements: HashMap<Shape, Arc<Statement>>,
    last_statement: Option<Arc<Statement>>,
    /// The column of each field of the current row. A NULL needs no column.
    places: Vec<Option<usize>>,
    /// The shape and the encoded values of the current change.
    shape: Shape,
    values: Vec<u8>,
}

impl Target {
    /// Returns a table that has not been [looked up](Self::reload). `json` is the encoding of its JSON columns.
    pub(super) fn new(name: TableName, json: Scalar) -> Self {
        let (table, source, is_key_indexed, transaction, statements, last_statement, places, shape, values) =
            Default::default();
        Self {
            name,
            table,
            source,
            json,
            is_key_indexed,
            transaction,
            statements,
            last_statement,
            places,
            shape,
            values,
        }
    }

    /// Reads the table's definition. Fails if someone else has altered or dropped the table since it was last read.
    pub(super) fn reload(&mut self, writer: &mut Writer) -> Result<(), ConnectorError> {
        let mut table = Table::load(writer.drain()?, &self.name, self.json)?;
        if let Some(known) = &self.table {
            self.name.check_version(&known.version, table.as_ref().map_or("", |table| &table.version))?;
        }
        table.iter_mut().for_each(|table| table.trust(self.source.as_ref()));
        self.table = table;
        (self.transaction, self.last_statement) = (None, None);
        self.statements.clear();
        Ok(())
    }

    /// Sets the header that describes the values.
    pub(super) fn describe(&mut self, source: Option<&Columns>) {
        self.source = source.cloned();
        self.table.iter_mut().for_each(|table| table.trust(source));
    }

    /// Runs statements that create or alter the table. Returns the server's refusal, unless it is transient.
    pub(super) fn define(
        &mut self,
        writer: &mut Writer,
        sql: &str,
    ) -> Result<Result<(), PostgresError>, ConnectorError> {
        let result = writer.define_table(&self.name, sql)?;
        writer.with_switch(|switch, connection| {
            switch.set_pending();
            result.as_ref().map_or_else(|error| switch.make_way(connection, &self.name.to_string(), error), |()| Ok(()))
        })?;
        if result.is_ok() {
            self.table = None;
            self.reload(writer)?;
            writer.rely_on(&self.name, self.table.as_ref().map(|table| &*table.version));
        }
        Ok(result)
    }

    /// Creates the table, or adds the columns that it lacks.
    pub(super) fn extend(
        &mut self,
        writer: &mut Writer,
        wanted: &[Wanted<'_>],
        key: &[impl AsRef<str>],
    ) -> Result<(), Problem> {
        let is_missing = |table: &Option<Table>, name| table.as_ref().is_none_or(|table| table.find(name, 0).is_none());
        if self.table.is_some() && !wanted.iter().any(|column| is_missing(&self.table, column.name)) {
            return Ok(());
        }
        wanted.iter().try_for_each(|column| check_name("column", column.name))?;
        let mut races = 0;
        loop {
            self.reload(writer)?;
            let (name, missing) = (&self.name, wanted.iter().filter(|column| is_missing(&self.table, column.name)));
            let definitions = missing.clone().map(|column| format!("{} {}", identifier(column.name), column.type_name));
            let mut sql = if self.table.is_none() {
                let key = join(key.iter().map(|name| identifier(name.as_ref())), ", ");
                let key = (!key.is_empty()).then(|| format!("PRIMARY KEY ({key})"));
                create_table(writer.drain()?, name, &join(definitions.chain(key), ", "))?
            } else if missing.clone().next().is_some() {
                format!("ALTER TABLE {name} {}", join(definitions.map(|column| format!("ADD {column}")), ", "))
            } else {
                return Ok(());
            };
            for column in missing.filter(|column| column.is_inferred) {
                let comment = match column.type_name {
                    "bigint" => WIDENS_COMMENT,
                    "numeric" | "boolean" if self.json == Scalar::PlainJson => GUESSED_COMMENT,
                    _ => continue,
                };
                sql += &format!("; COMMENT ON COLUMN {name}.{} IS {}", identifier(column.name), literal(comment));
            }
            let Err(error) = self.define(writer, &sql)? else { return Ok(()) };
            // One race each is possible for the schema, the table and the columns.
            if is_race(&error) && races < 3 {
                races += 1;
                continue;
            }
            return Err(cannot_define(&self.name, error));
        }
    }

    /// Changes a column's type.
    pub(super) fn retype(
        &mut self,
        writer: &mut Writer,
        column: &str,
        type_name: &str,
        rows: Rows,
    ) -> Result<(), ConnectorError> {
        self.reload(writer)?;
        let (only, quoted) = (self.table.as_ref().map_or("", |table| &table.only), identifier(column));
        // ONLY keeps `USING NULL` from the rows of the tables that inherit from this one.
        let sql = match rows {
            Rows::Kept => format!("ALTER TABLE {} ALTER {quoted} TYPE {type_name}", self.name),
            Rows::None => format!("ALTER TABLE {only} ALTER {quoted} TYPE {type_name} USING NULL"),
        };
        self.define(writer, &sql)?.map_err(|error| {
            let advice = match error.code() {
                _ if error.violates_foreign_key() => "drop the foreign key",
                DATATYPE_MISMATCH => "drop the foreign key or the default that needs the old type",
                _ => "change its type yourself",
            };
            ConnectorError::fatal(format!(
                "the column {column:?} of {} must become {type_name}: {}; {advice}",
                self.name,
                error.without_row()
            ))
        })
    }

    /// Creates an index on the key if none starts with one of its columns, because each change would read the whole table.
    /// If the server refuses, as for a view or another user's table, the changes are only slower.
    fn index_key(&self, writer: &mut Writer, key: &[impl AsRef<str>]) -> Result<(), ConnectorError> {
        let list = |quote: fn(&str) -> String| join(key.iter().map(|name| quote(name.as_ref())), ", ");
        let sql = format!(
            "SELECT FROM pg_index JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[0]) WHERE indrelid = {} AND attname IN ({})",
            self.name.oid(),
            list(literal)
        );
        if writer.drain()?.query(&sql)?.is_empty() {
            let _ = writer.attempt(&format!("CREATE INDEX ON {} ({})", self.name, list(identifier)))?;
        }
        Ok(())
    }

    /// Finds the column of each field. Returns `false` if the table must be created or altered first.
    #[inline]
    fn place(&mut self, row: &Row<'_>) -> bool {
        let Some(table) = &self.table else { return false };
        self.places.clear();
        let mut guess = 0;
        row.fields.iter().all(|field| {
            let place = table.find(&field.name, guess);
            guess = place.map_or(guess, |index| index + 1);
            self.places.push(place);
            place.map_or(field.value == Value::Null, |index| !table.columns[index].is_too_narrow_for(&field.value))
        })
    }

    /// Makes the table fit `row`, and finds the column of each field.
    fn prepare(&mut self, writer: &mut Writer, row: &Row<'_>, key: &[impl AsRef<str>]) -> Result<(), Problem> {
        if self.place(row) {
            return Ok(());
        }
        let typed = row.fields.iter().filter_map(|field| Some((&*field.name, field.value.inferred_type()?)));
        let wanted: Vec<_> = typed.map(|(name, type_name)| Wanted { name, type_name, is_inferred: true }).collect();
        self.extend(writer, &wanted, key)?;
        for field in &row.fields {
            let column = self.table.as_ref().and_then(|table| table.column(&field.name));
            if column.is_some_and(|column| column.is_too_narrow_for(&field.value)) {
                self.retype(writer, &field.name, "numeric", Rows::Kept)?;
            }
        }
        match self.place(row) {
            true => Ok(()),
            false => {
                Err(format!("a number does not fit its bigint column in {}, which cannot be made numeric", self.name)
                    .into())
            }
        }
    }

    /// Appends a plain record.
    pub(super) fn append(
        &mut self,
        writer: &mut Writer,
        row: &Row<'_>,
        record: &SinkRecord<'_>,
    ) -> Result<(), Problem> {
        self.prepare(writer, row, &[""; 0])?;
        let misfits = record.header(TEXT_HEADER).map(|header| misfits(header, row)).unwrap_or_default();
        let Self { table: Some(table), places, shape, values, .. } = self else { return Ok(()) };
        shape.written.clear();
        values.clear();
        // Records with different fields get the same shape where possible, so that one `COPY` takes them all.
        let mut guess = 0;
        for (index, column) in table.columns.iter().enumerate().filter(|(_, column)| !column.is_generated) {
            let is_here = |place: &Option<usize>| *place == Some(index);
            let field =
                if places.get(guess).is_some_and(is_here) { Some(guess) } else { places.iter().position(is_here) };
            guess = field.map_or(guess, |field| field + 1);
            if field.is_some() || !column.has_default {
                let value = field.map_or(&Value::Null, |field| &row.fields[field].value);
                column.check_text(value, field.is_some_and(|field| misfits.contains(&field)))?;
                column.write(value, values)?;
                shape.written.push(index);
            }
        }
        self.push(writer, record.position(), Tolerance::default(), RowTallies::default())
    }

    /// Applies an insert, an update or a delete.
    pub(super) fn apply(&mut self, writer: &mut Writer, change: &Change<'_>) -> Result<(), Problem> {
        let Change {
            record,
            event: ChangeEvent { op, before, after, unchanged, is_snapshot_row, .. },
            key,
            source,
            may_lack_row,
            on_failure,
            tallied,
        } = *change;
        if *op == Op::Insert && !unchanged.is_empty() {
            return Err(format!(
                "the new row of {} lacks {unchanged:?}; set REPLICA IDENTITY FULL in the source",
                self.name
            )
            .into());
        }
        if *op != Op::Delete {
            self.prepare(writer, after, key)?;
        } else if self.table.is_none() {
            self.reload(writer)?;
        }
        if self.table.is_some() && !key.is_empty() && !std::mem::replace(&mut self.is_key_indexed, true) {
            self.index_key(writer, key)?;
        }
        let Self { table: Some(table), places, shape, values, name, .. } = self else { return Ok(()) };
        shape.written.clear();
        shape.key.clear();
        shape.indexed.clear();
        values.clear();
        for (field, place) in after.fields.iter().zip(places) {
            if let Some(index) = place.filter(|&index| !table.columns[index].is_generated) {
                table.columns[index].write(&field.value, values)?;
                shape.written.push(index);
            }
        }
        for column in key.iter().map(AsRef::as_ref) {
            shape.key.push(table.find(column, 0).ok_or_else(|| format!("{name} lacks the key column {column:?}"))?);
        }
        if key.is_empty() && !source.is_some_and(|source| source.keyless) {
            shape.key.extend(&table.primary_key);
        }
        // Without a unique index, only an update can replace the row with the same key.
        let op =
            if *op == Op::Insert && !shape.key.is_empty() && !table.is_unique(&shape.key) { Op::Update } else { *op };
        shape.is_keyless = shape.key.is_empty() && op != Op::Insert;

        let mut changes_key = false;
        if shape.is_keyless {
            for (index, value) in
                before.fields.iter().filter_map(|field| Some((table.find(&field.name, 0)?, &field.value)))
            {
                table.columns[index].write(value, values)?;
                shape.key.push(index);
            }
            // Several rows can have NULL in a unique index, and `=` finds none of them.
            let has_value = |index: &usize| key_value(&[before], &table.columns[*index].name).is_some();
            shape.indexed.extend(table.unique_keys.iter().find(|key| key.iter().all(has_value)).into_iter().flatten());
            if shape.key.is_empty() {
                return Err(format!(
                    "the change of {name} has neither a key nor `before`; set REPLICA IDENTITY FULL in the source"
                )
                .into());
            }
        } else if op != Op::Insert {
            let columns = || shape.key.iter().map(|&index| &table.columns[index]);
            let is_complete = columns().all(|column| key_value(&[before, after], &column.name).is_some());
            let record_key = if is_complete { Row::default() } else { parse_key(record)? };
            let mut new_key = Vec::new();
            for column in columns() {
                let old = key_value(&[before, after, &record_key], &column.name);
                let old = old
                    .ok_or_else(|| format!("the change of {name} has no value for the key column {:?}", column.name))?;
                let new = after.get(&column.name).unwrap_or(old);
                changes_key |= new != old;
                column.write(old, values)?;
                new_key.push((column, new));
            }
            new_key.into_iter().filter(|_| changes_key).try_for_each(|(column, new)| column.write(new, values))?;
        }
        shape.action = match op {
            Op::Insert => Action::Insert,
            Op::Update => Action::Update { changes_key, is_partial: !unchanged.is_empty() },
            Op::Delete | Op::Truncate => Action::Delete,
        };
        let tolerance = Tolerance { may_lack_row, on_failure, is_snapshot_row: *is_snapshot_row };
        shape.reports_rows = tallied.is_some() && !table.has_rules;
        let mut tallies = RowTallies::default();
        if let Some(source) = tallied {
            tallies.new = tally_of(table, source, [after, before]);
            tallies.old =
                if changes_key || shape.is_keyless { tally_of(table, source, [before, after]) } else { tallies.new };
        }
        self.push(writer, record.position(), tolerance, tallies)
    }

    /// Passes the current change to the writer.
    #[inline]
    fn push(
        &mut self,
        writer: &mut Writer,
        position: SinkOffset,
        tolerance: Tolerance,
        tallies: RowTallies,
    ) -> Result<(), Problem> {
        let Self { table: Some(table), shape, statements, .. } = self else { return Ok(()) };
        if self.transaction.replace(writer.transaction()) != Some(writer.transaction()) {
            writer.rely_on(&table.name, Some(&table.version));
        }
        let statement = match &self.last_statement {
            Some(last) if last.shape == *shape => last,
            _ => {
                if statements.len() > STATEMENTS_MAX {
                    statements.clear();
                }
                let statement =
                    statements.entry(shape.clone()).or_insert_with(|| Arc::new(Statement::new(table, shape.clone())));
                self.last_statement.insert(statement.clone())
            }
        };
        Ok(writer.push(statement.clone(), &self.values, position, tolerance, tallies)?)
    }
}

/// Returns the indexes of the fields that a [`TEXT_HEADER`] names. If it names an unknown field, as after a transform has renamed
/// one, it may mean any of them.
fn misfits(header: &[u8], row: &Row<'_>) -> Vec<usize> {
    let index = |name: &String| row.fields.iter().position(|field| field.name == *name);
    let names = serde_json::from_slice::<Vec<String>>(header).ok();
    names.and_then(|names| names.iter().map(index).collect()).unwrap_or_else(|| Vec::from_iter(0..row.fields.len()))
}

/// Returns the first value of a key column in `rows`. Debezium writes NULL for the old values that it does not know.
fn key_value<'r, 'a>(rows: &[&'r Row<'a>], name: &str) -> Option<&'r Value<'a>> {
    rows.iter().filter_map(|row| row.get(name)).find(|value| **value != Value::Null)
}
