//! Queries for the rows of a table, whose results are streamed.

use std::time::Duration;

use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::connection::{Connection, Mode, split_row};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::verify::column::{Column, text_array};
use crate::connect::verify::database::{Datum, Result};

/// With `row_security` off, a policy that would hide rows raises an error.
const SETTINGS: &str = "SET search_path = pg_catalog; SET row_security = off; SET jit = off; SET enable_seqscan = off; \
    SET max_parallel_workers_per_gather = 0; SET lock_timeout = '20s'; SET default_transaction_read_only = on; \
    SET default_transaction_isolation = 'read committed'";
/// The longest wait for a silent server. Opening a cursor on the target reads the whole table.
const SILENCE_MAX: Duration = Duration::from_secs(3600);
/// The most rows of one statement.
pub(super) const STEP_ROWS: usize = 5000;

pub(super) fn connect(config: &PostgresConfig) -> Result<Connection> {
    let mut connection = Connection::open(config, Mode::Sql, None)?;
    connection.set_timeout(Some(SILENCE_MAX));
    connection.query(SETTINGS)?;
    Ok(connection)
}

/// The values of a result row, in text form.
pub(super) type Fields<'a> = [Option<&'a [u8]>];

/// Runs a statement, and passes each row to `visit` as it arrives.
pub(super) fn stream(
    sql: &mut Connection,
    statement: &str,
    parameters: &[String],
    visit: &mut dyn FnMut(&Fields<'_>) -> Result<()>,
) -> std::result::Result<(), PostgresError> {
    sql.queue_prepare("", statement, &[])?;
    sql.queue_execute("", parameters.iter().map(Some));
    sql.sync()?;
    sql.read_results(|tag, body| match tag {
        b'D' => Ok(visit(&split_row(body).ok_or_else(|| PostgresError::protocol("a malformed row"))?)?),
        _ => Ok(()),
    })
}

/// Runs `SELECT n, {select} FROM inputs {join}`. The relation `inputs` has a row for each of `inputs`, with the number
/// `n` and a text `k0`, `k1` and so on for each of `columns`. `visit` gets the index of the input and the other values.
///
/// An input that the server cannot convert yields no row.
pub(super) fn for_inputs(
    sql: &mut Connection,
    (select, join): (&str, &str),
    columns: &[&Column],
    inputs: &[&[Datum]],
    visit: &mut dyn FnMut(usize, &Fields<'_>) -> Result<()>,
) -> Result<()> {
    let arrays = list(columns.len(), ", ", |at| format!("${}::text[]", at + 1));
    let names = list(columns.len(), ", ", |at| format!("k{at}"));
    let statement = format!("SELECT n, {select} FROM unnest({arrays}) WITH ORDINALITY AS inputs ({names}, n) {join}");
    let mut parts = Vec::from_iter((0..inputs.len()).step_by(STEP_ROWS).map(|at| at..inputs.len().min(at + STEP_ROWS)));
    // The rows of a failed statement come again, when it is repeated for each half of its inputs.
    let mut visited = vec![0_u32; inputs.len()];
    while let Some(part) = parts.pop() {
        let array =
            |(at, column): (usize, &&Column)| text_array(inputs[part.clone()].iter().map(|it| column.input(&it[at])));
        let mut seen = vec![0_u32; part.len()];
        let outcome = stream(sql, &statement, &Vec::from_iter(columns.iter().enumerate().map(array)), &mut |fields| {
            let number = fields.first().and_then(|number| str::from_utf8((*number)?).ok()?.parse::<usize>().ok());
            let at = number.and_then(|number| number.checked_sub(1)).filter(|at| *at < part.len());
            let at = at.ok_or_else(|| PostgresError::protocol("a row for no input"))?;
            seen[at] += 1;
            if seen[at] <= visited[part.start + at] {
                return Ok(());
            }
            visited[part.start + at] = seen[at];
            visit(part.start + at, &fields[1..])
        });
        match outcome {
            // Input functions report invalid data, a violated domain, or a syntax error.
            Err(error) if error.is_caused_by_row() || error.code() == "42601" => {
                let middle = part.start.midpoint(part.end);
                parts.extend([part.start..middle, middle..part.end].into_iter().filter(|_| part.len() > 1));
            }
            outcome => outcome?,
        }
    }
    Ok(())
}

pub(super) fn list(count: usize, separator: &str, part: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(part)).join(separator)
}

/// The rows and columns of a table that are compared.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Relation {
    pub(super) oid: String,
    /// The table as an item of `FROM`, with its partitions but without the tables that inherit from it.
    pub(super) from: String,
    pub(super) filter: String,
    /// The columns, those of the source's key first. One that the table lacks reads as NULL.
    pub(super) columns: Vec<Option<Column>>,
    pub(super) key_len: usize,
}

impl Relation {
    /// Returns a query for the first `width` columns, as `c0`, `c1` and so on.
    pub(super) fn select(&self, width: usize) -> String {
        let columns = list(width, ", ", |at| match &self.columns[at] {
            Some(column) => format!("{}::{} AS c{at}", identifier(&column.name), column.base_type),
            None => format!("NULL::text AS c{at}"),
        });
        format!("SELECT {columns} FROM {} WHERE ({})", self.from, self.filter)
    }

    pub(super) fn key(&self) -> Vec<&Column> {
        self.columns[..self.key_len].iter().flatten().collect()
    }

    /// Reads the rows with these keys.
    pub(super) fn look_up(
        &self,
        sql: &mut Connection,
        keys: &[&[Datum]],
        visit: &mut dyn FnMut(usize, &Fields<'_>) -> Result<()>,
    ) -> Result<()> {
        let key = self.key();
        let term = |at: usize| format!("c{at} OPERATOR({}.=) {}", key[at].operators, key[at].cast(&format!("k{at}")));
        let join = format!("JOIN ({}) t ON {}", self.select(self.columns.len()), list(key.len(), " AND ", term));
        for_inputs(sql, ("t.*", &join), &key, keys, visit)
    }
}
