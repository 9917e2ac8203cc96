//! The columns that the fields of a topic's JSON objects get in Parquet files.
//!
//! All files of a topic share one schema. Columns are only added, and a column's type only changes to one that holds
//! every earlier value exactly. A reader that unites old and new files therefore loses nothing.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

/// The most fields of a topic that get a column.
pub(super) const COLUMNS_MAX: usize = 1000;
/// The longest name of a field that gets a column, in bytes.
const NAME_BYTES_MAX: usize = 255;
/// The start of the names of the sink's own columns.
const RESERVED_PREFIX: &str = "_hw_";
/// The digits of a `DECIMAL` column.
pub(super) const DECIMAL_DIGITS: u8 = 38;
/// The number of significant digits up to which every decimal number survives as a double.
const DOUBLE_DIGITS: usize = f64::DIGITS as usize;

/// The type of a column, or the narrowest type that holds a value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Kind {
    Null,
    Boolean,
    /// An integer that a double holds exactly.
    Integer,
    /// Any other signed 64-bit integer.
    Long,
    /// Any other integer of up to [`DECIMAL_DIGITS`] digits.
    Decimal,
    Double,
    Text,
}

impl Kind {
    /// Returns the kind of a valid JSON value.
    fn of(json: &str) -> Self {
        match json.as_bytes().first() {
            Some(b'n') => Self::Null,
            Some(b't' | b'f') => Self::Boolean,
            Some(b'-' | b'0'..=b'9') => Self::of_number(json),
            _ => Self::Text,
        }
    }

    fn of_number(json: &str) -> Self {
        let unsigned = json.trim_start_matches('-');
        if unsigned.bytes().all(|byte| byte.is_ascii_digit()) {
            return match json.parse::<i64>() {
                Ok(integer) if integer.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS => Self::Integer,
                Ok(_) => Self::Long,
                Err(_) if unsigned.len() <= DECIMAL_DIGITS.into() => Self::Decimal,
                Err(_) => Self::Text,
            };
        }
        if Self::is_exact_double(json) { Self::Double } else { Self::Text }
    }

    /// Returns whether a reader gets the same number back from the nearest double, by printing that in its shortest form.
    pub(super) fn is_exact_double(number: &str) -> bool {
        fn digits(number: &str) -> impl Iterator<Item = u8> {
            let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
            mantissa.trim_matches(['-', '0', '.']).bytes().filter(|byte| *byte != b'.')
        }
        number.parse::<f64>().is_ok_and(|double| match digits(number).count() {
            0 => true,
            1..=DOUBLE_DIGITS if double.is_normal() => true,
            _ => double.is_finite() && digits(&format!("{double:e}")).eq(digits(number)),
        })
    }

    /// Returns the narrowest kind that holds the values of both.
    fn widen(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (narrow, wide) if narrow == wide => wide,
            (Self::Null | Self::Integer, wide) | (Self::Long, wide @ Self::Decimal) => wide,
            _ => Self::Text,
        }
    }
}

/// Returns whether a column can have this name.
pub(super) fn is_column_name(name: &str) -> bool {
    let is_usable = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    is_usable && !name.to_lowercase().starts_with(RESERVED_PREFIX)
}

/// A field of a JSON object: its name with the quotes, and its value, both as the record has them.
pub(super) type Field<'a> = (&'a str, &'a str);

/// Returns the fields of a JSON object, in order and with duplicates. Nested values are checked without recursion.
pub(super) fn fields_of(json: &str) -> serde_json::Result<Vec<Field<'_>>> {
    struct Object;

    impl<'a> Visitor<'a> for Object {
        type Value = Vec<Field<'a>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut fields = Vec::with_capacity(32);
            while let Some((name, value)) = map.next_entry::<&RawValue, &RawValue>()? {
                fields.push((name.get(), value.get()));
            }
            Ok(fields)
        }
    }

    let mut parser = serde_json::Deserializer::from_str(json);
    let fields = parser.deserialize_map(Object)?;
    parser.end().map(|()| fields)
}

/// Decodes a JSON string. Any other value, and a string with half of a surrogate pair, stays JSON text.
pub(super) fn text_of(json: &str) -> Cow<'_, str> {
    match json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(text) if !text.contains('\\') => text.into(),
        Some(_) => serde_json::from_str::<String>(json).map_or(json.into(), Cow::Owned),
        None => json.into(),
    }
}

/// The names and types of a topic's columns, in the order in which they appeared.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<(String, Kind)>", into = "Vec<(String, Kind)>")]
pub(super) struct Schema {
    columns: Vec<(String, Kind)>,
    /// The index of each column by its name in lower case, because SQL engines ignore the case of names.
    by_name: HashMap<String, usize>,
}

impl Schema {
    pub(super) fn columns(&self) -> &[(String, Kind)] {
        &self.columns
    }

    /// Returns the index of the field's column, after adding or widening it, or `None` if the field cannot have one.
    /// `guess` is tried first: most records have their fields in the same order.
    pub(super) fn admit(&mut self, (name, value): Field<'_>, guess: usize) -> Option<usize> {
        let name = text_of(name);
        let is_guessed = self.columns.get(guess).is_some_and(|(known, _)| *known == name);
        let index = if is_guessed { guess } else { self.find_or_add(&name)? };
        let kind = &mut self.columns[index].1;
        *kind = kind.widen(Kind::of(value));
        Some(index)
    }

    fn find_or_add(&mut self, name: &str) -> Option<usize> {
        let lower = name.to_lowercase();
        if let Some(&index) = self.by_name.get(&lower) {
            return (self.columns[index].0 == name).then_some(index);
        }
        let index = self.columns.len();
        (is_column_name(name) && index < COLUMNS_MAX).then(|| {
            self.by_name.insert(lower, index);
            self.columns.push((name.into(), Kind::Null));
            index
        })
    }
}

impl From<Vec<(String, Kind)>> for Schema {
    fn from(columns: Vec<(String, Kind)>) -> Self {
        let by_name = columns.iter().enumerate().map(|(index, (name, _))| (name.to_lowercase(), index)).collect();
        Self { columns, by_name }
    }
}

impl From<Schema> for Vec<(String, Kind)> {
    fn from(schema: Schema) -> Self {
        schema.columns
    }
}
