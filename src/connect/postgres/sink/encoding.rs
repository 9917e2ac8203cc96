//! JSON values as fields in the text format of `COPY`.
//!
//! Every change is buffered in this format. A change that is sent as a statement is split into parameters again.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::value::RawValue;

use crate::connect::postgres::sink::precision::Precision;
use crate::connect::sql::row::Value;

/// PostgreSQL's limit on the dimensions of an array.
const DIMENSIONS_MAX: usize = 6;

const NOT_BASE64: &str = "is not base64, which a bytea column needs";
const INEXACT: &str = "would be rounded or cut; give the column a type that holds it";

/// How a JSON value becomes the input of a type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Scalar {
    /// The server reads the value's text.
    Text,
    /// A string is base64.
    Bytes,
    /// A string is a JSON string, and not JSON text as it is in a change event.
    PlainJson,
    /// The server expects the decimal point of its `lc_monetary`.
    Money { decimal_point: char },
}

/// How a JSON value becomes the input of a column.
#[derive(Clone, Copy, Debug)]
pub(super) struct Encoding {
    /// The encoding of the column's values, or of their elements.
    pub(super) scalar: Scalar,
    /// The delimiter of the elements, if the column is an array.
    pub(super) delimiter: Option<char>,
    /// The precision that each value or element is checked against.
    pub(super) precision: Option<Precision>,
    /// Whether that check [ignores noise](Precision::keeps_all_but_noise), as it does for appended records.
    pub(super) allows_noise: bool,
}

/// A SQLite value that does not have the type of its column.
#[derive(serde::Deserialize)]
#[serde(rename_all = "lowercase")]
enum Wrapped {
    #[serde(alias = "blob")]
    Text(String),
    Real(String),
}

impl Encoding {
    /// Returns the encoding of a new column whose type comes from a header.
    pub(super) fn of_built_in(type_name: &str, decimal_point: char) -> Self {
        let element = type_name.strip_suffix("[]");
        let scalar = match element.unwrap_or(type_name) {
            "bytea" => Scalar::Bytes,
            "money" => Scalar::Money { decimal_point },
            _ => Scalar::Text,
        };
        let delimiter = element.map(|name| if name == "box" { ';' } else { ',' });
        Self { scalar, delimiter, precision: None, allows_noise: false }
    }

    /// Returns the text that the column's type reads, or `None` for NULL.
    pub(super) fn text(self, value: &Value<'_>) -> Result<Option<String>, &'static str> {
        let mut line = Vec::new();
        self.write(value, &mut line)?;
        Ok(fields(&line).next().flatten().map(|field| String::from_utf8_lossy(&field).into_owned()))
    }

    /// Returns the input for a value that is not an array, or for an element.
    #[inline]
    fn input<'a>(self, value: &'a Value<'_>) -> Result<Cow<'a, str>, &'static str> {
        let keeps = |precision: Precision, text: &str, is_number| {
            precision.keeps(text) || self.allows_noise && precision.keeps_all_but_noise(text, is_number)
        };
        match (self.precision, value) {
            (Some(precision), Value::Number(text)) if !keeps(precision, text, true) => Err(INEXACT),
            (Some(precision), Value::Text(text)) if !keeps(precision, text, false) => Err(INEXACT),
            _ => self.scalar.input(value),
        }
    }

    /// Appends a value and a tab. The error completes "the value of the column …".
    #[inline]
    pub(super) fn write(self, value: &Value<'_>, out: &mut Vec<u8>) -> Result<(), &'static str> {
        match (value, self.delimiter) {
            (Value::Null, _) => out.extend_from_slice(b"\\N"),
            (Value::Number(digits), None) if self.scalar == Scalar::Text && self.precision.is_none() => {
                out.extend_from_slice(digits.as_bytes());
            }
            (Value::Json(array), Some(delimiter)) if array.starts_with('[') => {
                let mut literal = String::new();
                self.write_array(array, delimiter, 1, &mut literal)?;
                escape(&literal, out)?;
            }
            // An array with other bounds than the default arrives in PostgreSQL's text form.
            (_, Some(_)) => escape(&Scalar::Text.input(value)?, out)?,
            (_, None) => escape(&self.input(value)?, out)?,
        }
        out.push(b'\t');
        Ok(())
    }

    /// Appends a JSON array as an array literal.
    fn write_array(self, array: &str, delimiter: char, depth: usize, out: &mut String) -> Result<(), &'static str> {
        if depth > DIMENSIONS_MAX {
            return Err("has more than the 6 dimensions that an array can have");
        }
        let elements: Vec<&RawValue> = serde_json::from_str(array).map_err(|_| "is not a JSON array")?;
        out.push('{');
        for (index, element) in elements.into_iter().enumerate() {
            out.extend((index > 0).then_some(delimiter));
            match Value::from_raw(element).map_err(|_| "is not valid Unicode")? {
                Value::Null => out.push_str("NULL"),
                Value::Json(inner) if inner.starts_with('[') => self.write_array(inner, delimiter, depth + 1, out)?,
                value => {
                    out.push('"');
                    for character in self.input(&value)?.chars() {
                        out.extend(matches!(character, '"' | '\\').then_some('\\'));
                        out.push(character);
                    }
                    out.push('"');
                }
            }
        }
        out.push('}');
        Ok(())
    }
}

impl Scalar {
    /// Returns the text that the type's input function reads.
    #[inline]
    pub(super) fn input<'a>(self, value: &'a Value<'_>) -> Result<Cow<'a, str>, &'static str> {
        let text = match value {
            Value::Null => "null",
            Value::Bool(true) => "true",
            Value::Bool(false) => "false",
            Value::Number(text) | Value::Json(text) => text,
            Value::Text(text) => &**text,
        };
        Ok(match (self, value) {
            (Self::Bytes, Value::Text(_)) => {
                let bytes = STANDARD.decode(text).map_err(|_| NOT_BASE64)?;
                let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
                "\\x".chars().chain(digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))).collect()
            }
            (Self::Bytes, Value::Json(_)) => match serde_json::from_str(text).map_err(|_| NOT_BASE64)? {
                Wrapped::Text(base64) => self.input(&Value::Text(base64.into()))?.into_owned().into(),
                // An infinity becomes its text, like any other number.
                Wrapped::Real(name) => name.into(),
            },
            (Self::PlainJson, Value::Text(_)) => serde_json::Value::from(text).to_string().into(),
            (Self::Money { decimal_point }, _) => text.replace('.', decimal_point.encode_utf8(&mut [0; 4])).into(),
            _ => text.into(),
        })
    }
}

#[inline]
fn escape(text: &str, out: &mut Vec<u8>) -> Result<(), &'static str> {
    // Without an early exit, the compiler vectorises this loop.
    if !text.bytes().fold(false, |found, byte| found | (byte <= b'\r') | (byte == b'\\')) {
        out.extend_from_slice(text.as_bytes());
        return Ok(());
    }
    for byte in text.bytes() {
        match byte {
            0 => return Err("contains a NUL character, which PostgreSQL cannot store"),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\t' => out.extend_from_slice(b"\\t"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            _ => out.push(byte),
        }
    }
    Ok(())
}

/// Returns the values of a line, which ends with a line break. A line without fields is empty.
pub(super) fn fields(line: &[u8]) -> impl Iterator<Item = Option<Cow<'_, [u8]>>> {
    line.split_inclusive(|&byte| byte == b'\t').map(|field| match &field[..field.len() - 1] {
        b"\\N" => None,
        field if !field.contains(&b'\\') => Some(field.into()),
        field => {
            let (mut bytes, mut value) = (field.iter().copied(), Vec::with_capacity(field.len()));
            while let Some(byte) = bytes.next() {
                value.push(match (byte == b'\\').then(|| bytes.next()).flatten() {
                    Some(b't') => b'\t',
                    Some(b'n') => b'\n',
                    Some(b'r') => b'\r',
                    _ => byte,
                });
            }
            Some(value.into())
        }
    })
}
