//! The statements that apply one record to a table.
//!
//! Each change is applied by itself, in the order of the log. A row is written with `UPDATE` and, if there was none,
//! `INSERT`. Unlike an upsert, that needs no unique constraint on the key and no value for an unchanged column.

use rusqlite::ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};

use crate::connect::sql::event::{ChangeEvent, Op, parse_key};
use crate::connect::sql::notice::Condition;
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::store::Change;
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::table::{Assignments, Table};
use crate::connect::sqlite::value::{Cell, ROW_ID_NAMES};

/// How many rows with a change's old key it has removed, and how many with its new key it has added.
#[derive(Default)]
pub(super) struct Effect {
    pub(super) removed: usize,
    pub(super) added: usize,
}

/// Applies a change. `key` has the names of its key columns.
pub(super) fn apply(database: &Database, table: &Table, change: &Change<'_>, key: &[&str]) -> Result<Effect, Failure> {
    let Change { event, record, .. } = *change;
    let row = if event.op == Op::Delete { &event.before } else { &event.after };
    let is_complete = key.iter().all(|name| row.get(name).is_some());
    let record_key = &if is_complete { Row::default() } else { parse_key(record).map_err(Failure::Record)? };
    match event.op {
        Op::Truncate => truncate(database, table).map(|()| Effect::default()),
        _ if key.is_empty() => apply_without_key(database, table, change),
        Op::Delete => {
            let old = key_values(table, key, &[&event.before, record_key])?;
            let removed = Sql::new(table, "DELETE FROM ").matching(" WHERE ", &old).run(database)?;
            Ok(Effect { removed, added: 0 })
        }
        Op::Insert | Op::Update => {
            let values = table.assignments(&event.after)?;
            let new = key_values(table, key, &[&event.after, record_key, &event.before])?;
            if event.op == Op::Update && key.iter().any(|name| event.before.get(name).is_some()) {
                let old = key_values(table, key, &[&event.before, &event.after, record_key])?;
                let is_changed = old.iter().zip(&new).any(|((_, old), (_, new))| old != new);
                if is_changed
                    && let Some(effect) = atomically(database, || change_key(database, table, &old, &new, &values))?
                {
                    return Ok(effect);
                }
            }
            let is_left_out = || {
                change.may_lack_row
                    && event.op == Op::Update
                    && event.unchanged.iter().any(|name| event.before.get(name).is_none())
            };
            if Sql::update(table, &values, &new).matching(" WHERE ", &new).run(database)? == 0 && !is_left_out() {
                insert_missing(database, table, event, values, new)?;
                return Ok(Effect { removed: 0, added: 1 });
            }
            Ok(Effect::default())
        }
    }
}

/// Moves the row at `old` to `new`, which keeps its unchanged values. Returns `None` if there is no such row.
fn change_key(
    database: &Database,
    table: &Table,
    old: &Assignments<'_>,
    new: &Assignments<'_>,
    values: &Assignments<'_>,
) -> Result<Option<Effect>, Failure> {
    // The source has no other row at the new key, but the target can: `UPDATE OR REPLACE` sends no event for it.
    let mut displace = Sql::new(table, "DELETE FROM ").matching(" WHERE ", new).matching(" AND NOT ", old);
    displace.text.extend([" AND EXISTS (SELECT 1 FROM ", &table.quoted]);
    let displaced = displace.matching(" WHERE ", old).then(")").run(database)?;
    let moved = Sql::update(table, values, new).matching(" WHERE ", old).run(database)?;
    Ok((moved > 0).then_some(Effect { removed: moved, added: moved.saturating_sub(displaced) }))
}

/// Inserts the row of an insert, or of an update whose row the table lacks.
fn insert_missing<'a>(
    database: &Database,
    table: &'a Table,
    event: &'a ChangeEvent<'_>,
    mut values: Assignments<'a>,
    mut rest: Assignments<'a>,
) -> Result<(), Failure> {
    for name in &event.unchanged {
        let Some(value) = event.before.get(name) else {
            return Err(Failure::Record(format!(
                "the update keeps the value of column {name:?}, but the table {:?} does not have the row; \
                 copy the table again with a snapshot",
                table.name
            )));
        };
        rest.push(table.convert(name, value)?);
    }
    for (column, cell) in rest {
        if !column.is_generated && !values.iter().any(|(other, _)| std::ptr::eq(*other, column)) {
            values.push((column, cell));
        }
    }
    insert(database, table, &values)
}

/// Applies a change to a table without a key, where an update or a delete affects one of the rows that equal `before`.
fn apply_without_key(database: &Database, table: &Table, change: &Change<'_>) -> Result<Effect, Failure> {
    let event = change.event;
    let values = table.assignments(&event.after)?;
    if event.op == Op::Insert {
        return insert(database, table, &values).map(|()| Effect { removed: 0, added: 1 });
    }
    let bad = |cause| Failure::Record(format!("the source of the table {:?} has no key, and {cause}", table.name));
    let old = table.assignments(&event.before)?;
    if old.is_empty() {
        return Err(bad("the event has no old row; give the source table a key or REPLICA IDENTITY FULL"));
    }
    let row_id = ROW_ID_NAMES.into_iter().find(|name| table.column(name).is_none());
    let row_id = row_id.ok_or_else(|| bad("its columns hide all three names of the row ID; give it a key"))?;
    let mut sql =
        if event.op == Op::Delete { Sql::new(table, "DELETE FROM ") } else { Sql::update(table, &values, &old) };
    sql.text.extend([" WHERE ", row_id, " = (SELECT ", row_id, " FROM ", &table.quoted]);
    match sql.matching(" WHERE ", &old).then(" LIMIT 1)").run(database)? {
        0 if !change.may_lack_row => Err(bad(
            "no row equals the event's old row; restore the row, or get past this record and then request a snapshot",
        )),
        removed => Ok(Effect { removed, added: if event.op == Op::Delete { 0 } else { removed } }),
    }
}

/// Returns whether the table has a row with the values that `row` has in the columns `key`.
pub(super) fn has_row(database: &Database, table: &Table, key: &[&str], row: &Row<'_>) -> Result<bool, Failure> {
    let values = key_values(table, key, &[row])?;
    let Sql { text, cells, .. } = Sql::new(table, "SELECT 1 FROM ").matching(" WHERE ", &values);
    Ok(database.connection.prepare_cached(&text)?.exists(rusqlite::params_from_iter(cells))?)
}

/// Deletes all rows.
pub(super) fn truncate(database: &Database, table: &Table) -> Result<(), Failure> {
    Sql::new(table, "DELETE FROM ").run(database).map(drop)
}

/// Deletes the rows that meet all `conditions`.
pub(super) fn delete_where(database: &Database, table: &Table, conditions: &[Condition]) -> Result<(), Failure> {
    let (mut text, mut cells) = (String::from(" WHERE 1"), Vec::new());
    let comparisons =
        Vec::from_iter(conditions.iter().flat_map(|it| it.comparisons().map(|found| (&it.column, found))));
    for (name, (operator, values)) in &comparisons {
        for value in values {
            let (column, cell) = table.convert(name, value)?;
            if column.affinity != column.kind.affinity() {
                return Err(Failure::Record(format!("the column {name:?} does not have the source's type")));
            }
            cells.push(match value {
                // Times are ISO 8601 text. Without its `Z`, a bound sorts before the fractions of its second.
                Value::Text(time) if *operator != "IN" => {
                    text += &format!(" AND {0} GLOB '????-*' AND {0} NOT GLOB '*BC'", column.quoted);
                    Cell::Text(time.trim_end_matches('Z').as_bytes().into())
                }
                _ => cell,
            });
        }
        let column = table.column(name).map_or("", |column| &column.quoted);
        text += &format!(" AND {column} COLLATE BINARY {operator} ({})", vec!["?"; values.len()].join(", "));
    }
    let mut sql = Sql::new(table, "DELETE FROM ").then(&text);
    sql.cells.extend(&cells);
    sql.run(database).map(drop)
}

/// Inserts all rows of `from`, with the columns that both tables store.
pub(super) fn copy_rows(database: &Database, from: &Table, table: &Table) -> Result<(), Failure> {
    let mut names = Vec::new();
    for name in from.stored_names() {
        let Some((staged, column)) = from.column(name).zip(table.column(name).filter(|it| !it.is_generated)) else {
            continue;
        };
        if staged.affinity != column.affinity {
            return Err(Failure::Record(format!("its column {name:?} has got another affinity during the snapshot")));
        }
        names.push(&*column.quoted);
    }
    let rest = format!(" ({0}) SELECT {0} FROM {1}", names.join(", "), from.quoted);
    Sql::new(table, "INSERT INTO ").then(&rest).run(database).map(drop)
}

/// Gives all rows `values`.
pub(super) fn update_all(database: &Database, table: &Table, values: &Assignments<'_>) -> Result<(), Failure> {
    if values.is_empty() { Ok(()) } else { Sql::update(table, values, values).run(database).map(drop) }
}

/// Inserts a row.
pub(super) fn insert(database: &Database, table: &Table, values: &Assignments<'_>) -> Result<(), Failure> {
    let sql = Sql::new(table, "INSERT INTO ");
    let sql = if values.is_empty() { sql.then(" DEFAULT VALUES") } else { sql.lists(values, " VALUES ") };
    sql.run(database).map(drop)
}

/// Returns the value of each key column, from the first of `rows` that has it.
fn key_values<'a>(table: &'a Table, key: &[&str], rows: &[&'a Row<'_>]) -> Result<Assignments<'a>, Failure> {
    let convert = |name: &&str| match rows
        .iter()
        .find_map(|row| row.get(name))
        .map(|value| table.convert(name, value))
        .transpose()?
    {
        None | Some((_, Cell::Null)) => Err(Failure::Record(format!(
            "the key column {name:?} of the table {:?} is missing or null in the event",
            table.name
        ))),
        Some(assignment) => Ok(assignment),
    };
    key.iter().map(convert).collect()
}

/// Runs `steps` so that a bad record leaves nothing behind.
pub(super) fn atomically<T>(database: &Database, steps: impl FnOnce() -> Result<T, Failure>) -> Result<T, Failure> {
    database.run("SAVEPOINT record")?;
    let result = steps();
    match result {
        Ok(_) => {}
        Err(Failure::Record(_)) => database.run("ROLLBACK TO record")?,
        // The pipeline closes the connection.
        Err(_) => return result,
    }
    database.run("RELEASE record")?;
    result
}

/// A statement and the values that are bound to it.
struct Sql<'a> {
    table: &'a Table,
    text: String,
    cells: Vec<&'a Cell<'a>>,
}

impl<'a> Sql<'a> {
    fn new(table: &'a Table, verb: &str) -> Self {
        Self { table, text: String::with_capacity(256), cells: Vec::with_capacity(16) }.then(verb).then(&table.quoted)
    }

    /// Starts an update that sets `values`. If there are none it sets `same`, which the row already has.
    fn update(table: &'a Table, values: &'a Assignments<'a>, same: &'a Assignments<'a>) -> Self {
        Self::new(table, "UPDATE ").then(" SET ").lists(if values.is_empty() { same } else { values }, " = ")
    }

    fn then(mut self, text: &str) -> Self {
        self.text.push_str(text);
        self
    }

    fn matching(self, keyword: &str, values: &'a Assignments<'a>) -> Self {
        self.then(keyword).lists(values, " IS ")
    }

    /// Appends `(a, b) operator (?, ?)`.
    fn lists(mut self, values: &'a Assignments<'a>, operator: &str) -> Self {
        let separator = |at| if at == 0 { "(" } else { ", " };
        self.text.extend(values.iter().enumerate().flat_map(|(at, (column, _))| [separator(at), &column.quoted]));
        self.text.extend([")", operator]);
        self.text.extend((0..values.len()).flat_map(|at| [separator(at), "?"]));
        self.cells.extend(values.iter().map(|(_, cell)| cell));
        self.then(")")
    }

    /// Runs the statement, and returns the number of rows that it changed.
    fn run(self, database: &Database) -> Result<usize, Failure> {
        let mut statement = database.connection.prepare_cached(&self.text)?;
        statement.execute(rusqlite::params_from_iter(self.cells)).map_err(|error| {
            // The statement has compiled, so a generic error comes from an expression that failed on these values.
            if !matches!(error.sqlite_error_code(), Some(ConstraintViolation | TypeMismatch | TooBig | Unknown)) {
                return Failure::Sqlite(error);
            }
            let cause = format!("the table {:?} refuses the row: {error}", self.table.name);
            if database.connection.is_autocommit() {
                return Failure::Setup(format!(
                    "{cause}; it also rolled back the rows before it, so change ROLLBACK to ABORT in its constraint \
                     or trigger"
                ));
            }
            Failure::Record(cause)
        })
    }
}
