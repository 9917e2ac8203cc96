//! Hashes a key so that its input in a change and the server's output for it agree.

use crate::connect::postgres::sink::table::{Column, Table};
use crate::connect::sql::columns::Columns;
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::tally::{KeyHasher, Tally};

/// Adds the text of a value. Arrays, `jsonb` and `money` are left out, because their texts differ too much.
#[inline]
pub(super) fn push(hasher: &mut KeyHasher, column: &Column, text: &str) {
    match column.type_oid {
        _ if column.encoding.delimiter.is_some() => {}
        790 | 3802 => {}
        // boolean
        16 => hasher.push(&[text.starts_with(['t', '1']).into()]),
        // real, double precision
        700 | 701 => hasher.push(&text.parse::<f64>().unwrap_or_default().to_le_bytes()),
        // character
        1042 => hasher.push(text.trim_end_matches(' ').as_bytes()),
        // numeric
        1700 if text.contains('.') => hasher.push(text.trim_end_matches('0').trim_end_matches('.').as_bytes()),
        // Dates and times, whose zone is `Z` or `+00`.
        1082 | 1083 | 1114 | 1184 | 1266 => {
            let digits = String::from_iter(text.chars().filter(char::is_ascii_digit));
            hasher.push(digits.trim_end_matches('0').as_bytes());
        }
        _ => hasher.push(text.as_bytes()),
    }
}

/// Returns the tally of one row. Each value is from the first of `rows` that has it.
#[inline]
pub(super) fn tally_of(table: &Table, source: &Columns, rows: [&Row<'_>; 2]) -> Tally {
    let mut hasher = KeyHasher::default();
    for (guess, name) in source.identity().enumerate() {
        let Some(column) = table.find(name, guess).map(|index| &table.columns[index]) else { continue };
        let value = rows.iter().find_map(|row| row.get(name)).filter(|value| **value != Value::Null);
        let text = value.and_then(|value| column.encoding.scalar.input(value).ok());
        push(&mut hasher, column, &text.unwrap_or_default());
    }
    hasher.finish()
}
