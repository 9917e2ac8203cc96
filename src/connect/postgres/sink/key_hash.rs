//! Hashes a key so that its input in a change and the server's output for it agree.
//!
//! Different values must get different hashes, or a repair could erase someone else's row. If two spellings of one value differ, a
//! repair only waits for the user. PostgreSQL sources send the server's own spelling.

use std::borrow::Cow;

use crate::connect::postgres::sink::table::{Column, Table};
use crate::connect::sql::columns::Columns;
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::tally::{KeyHasher, Tally};

/// Adds the text of a value, or NULL.
#[inline]
pub(super) fn push(hasher: &mut KeyHasher, column: &Column, text: Option<&str>) {
    match (text, column.encoding.delimiter) {
        (None, _) => hasher.push_null(),
        (Some(text), None) => push_scalar(hasher, column.scalar_oid, text),
        (Some(text), Some(delimiter)) => push_array(hasher, column.scalar_oid, text, delimiter),
    }
}

#[inline]
fn push_scalar(hasher: &mut KeyHasher, type_oid: u32, text: &str) {
    match type_oid {
        // boolean
        16 => hasher.push(&[text.starts_with(['t', '1']).into()]),
        // real, double precision
        700 | 701 => hasher.push(&text.parse::<f64>().unwrap_or_default().to_le_bytes()),
        // money, in any locale
        790 => {
            let sign = text.contains(['-', '(']).then_some(b'-');
            hasher.push(&Vec::from_iter(sign.into_iter().chain(text.bytes().filter(u8::is_ascii_digit))));
        }
        // character
        1042 => hasher.push(text.trim_end_matches(' ').as_bytes()),
        // numeric
        1700 if text.contains('.') => hasher.push(text.trim_end_matches('0').trim_end_matches('.').as_bytes()),
        // Dates and times, which spell UTC as `Z` or `+00`.
        1082 | 1083 | 1114 | 1184 | 1266 => {
            let text = text.trim_end_matches("+00").replace("+00 BC", "BC").replace(['T', ' ', ':', '.', 'Z'], "");
            hasher.push(text.trim_end_matches('0').as_bytes());
        }
        _ => hasher.push(text.as_bytes()),
    }
}

/// Adds the bounds, braces and elements of an array literal. The server quotes only some elements.
fn push_array(hasher: &mut KeyHasher, type_oid: u32, literal: &str, delimiter: char) {
    let (bounds, rest) = literal.split_at(literal.find('{').unwrap_or(literal.len()));
    hasher.push(bounds.as_bytes());
    let mut characters = rest.chars();
    let mut element = String::new();
    let mut quotes = 0;
    while let Some(character) = characters.next() {
        match character {
            '\\' => element.extend(characters.next()),
            '"' => quotes += 1,
            _ if quotes == 1 || !['{', '}', delimiter].contains(&character) => element.push(character),
            _ => {
                match (quotes, element.as_str()) {
                    (0, "") => {}
                    (0, "NULL") => hasher.push_null(),
                    _ => push_scalar(hasher, type_oid, &element),
                }
                hasher.push(character.encode_utf8(&mut [0; 4]).as_bytes());
                element.clear();
                quotes = 0;
            }
        }
    }
}

/// Returns the tally of one row. Each value is from the first of `rows` that has it.
#[inline]
pub(super) fn tally_of(table: &Table, source: &Columns, rows: [&Row<'_>; 2]) -> Tally {
    let mut hasher = KeyHasher::default();
    for (guess, name) in source.identity().enumerate() {
        let Some(column) = table.find(name, guess).map(|index| &table.columns[index]) else { continue };
        let value = rows.iter().find_map(|row| row.get(name)).filter(|value| **value != Value::Null);
        let text = value.and_then(|value| match column.encoding.delimiter {
            Some(_) => column.encoding.text(value).ok().flatten().map(Cow::from),
            None => column.encoding.scalar.input(value).ok(),
        });
        push(&mut hasher, column, text.as_deref());
    }
    hasher.finish()
}
