//! Conversions between JSON values and SQLite's, which lose nothing.
//!
//! A SQLite column can hold a value of any type. Where the column's type in `hw-columns` would make a reader
//! misunderstand a value, the SQLite source writes an object instead: `{"blob":BASE64}`, `{"text":BASE64}` or
//! `{"real":"inf"}`. No SQLite value is an object otherwise.

use std::borrow::Cow;
use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rusqlite::types::{ToSql, ToSqlOutput, ValueRef};

use crate::connect::sql::json_string::write_string;
use crate::connect::sql::number::is_exact_float;
use crate::connect::sql::row::Value;

/// A SQLite value. Text is bytes, because SQLite does not check that it is UTF-8.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Cell<'a> {
    Null,
    Integer(i64),
    Real(f64),
    Text(Cow<'a, [u8]>),
    Blob(Cow<'a, [u8]>),
}

impl ToSql for Cell<'_> {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(self.as_value()))
    }
}

impl Cell<'_> {
    pub(super) fn as_value(&self) -> ValueRef<'_> {
        match self {
            Self::Null => ValueRef::Null,
            Self::Integer(integer) => ValueRef::Integer(*integer),
            Self::Real(real) => ValueRef::Real(*real),
            Self::Text(text) => ValueRef::Text(text),
            Self::Blob(blob) => ValueRef::Blob(blob),
        }
    }
}

/// The names of a table's row ID. A column can hide each.
pub(super) const ROW_ID_NAMES: [&str; 3] = ["rowid", "_rowid_", "oid"];

/// The type to which SQLite converts the values of a column, if it can.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Affinity {
    Integer,
    Text,
    /// No conversion, in a column that is declared as a BLOB.
    Blob,
    /// No conversion, in a column without a type.
    Any,
    Real,
    Numeric,
}

impl Affinity {
    /// Applies the rules in section 3.1 of SQLite's "Datatypes" page.
    pub(super) fn of(declared: &str, is_strict: bool) -> Self {
        let declared = declared.to_ascii_uppercase();
        let has = |parts: &[&str]| parts.iter().any(|part| declared.contains(part));
        match () {
            () if has(&["INT"]) => Self::Integer,
            () if has(&["CHAR", "CLOB", "TEXT"]) => Self::Text,
            () if has(&["BLOB"]) => Self::Blob,
            () if declared.is_empty() || is_strict && declared == "ANY" => Self::Any,
            () if has(&["REAL", "FLOA", "DOUB"]) => Self::Real,
            () => Self::Numeric,
        }
    }

    /// Returns the type that change events give a column with this affinity.
    pub(super) fn event_type(self) -> &'static str {
        match self {
            Self::Integer => "bigint",
            Self::Real => "double precision",
            Self::Blob => "bytea",
            Self::Text | Self::Numeric | Self::Any => "text",
        }
    }

    /// Returns a declared type that has this affinity, in a table that is not STRICT.
    pub(super) fn declaration(self) -> &'static str {
        match self {
            Self::Integer => "INTEGER",
            Self::Text => "TEXT",
            Self::Blob => "BLOB",
            Self::Any => "",
            Self::Real => "REAL",
            Self::Numeric => "NUMERIC",
        }
    }
}

/// What a source column's type says about its JSON values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Unknown,
    Integer,
    /// Numbers, and the strings for NaN and the infinities.
    Float,
    /// Strings of digits.
    Decimal,
    /// Strings in base64.
    Bytes,
    Text,
}

impl Kind {
    /// Classifies a type name of `hw-columns`.
    pub(super) fn of(name: &str) -> Self {
        match name {
            "boolean" | "smallint" | "integer" | "bigint" | "oid" => Self::Integer,
            "real" | "double precision" => Self::Float,
            "bytea" => Self::Bytes,
            "money" | "numeric" => Self::Decimal,
            _ if name.starts_with("numeric(") && name.ends_with(')') => Self::Decimal,
            _ => Self::Text,
        }
    }

    /// Returns the affinity of a new column. Decimals are text, because the other affinities round them.
    pub(super) fn affinity(self) -> Affinity {
        match self {
            Self::Unknown => Affinity::Any,
            Self::Integer => Affinity::Integer,
            Self::Float => Affinity::Real,
            Self::Bytes => Affinity::Blob,
            Self::Decimal | Self::Text => Affinity::Text,
        }
    }
}

/// Converts a value for a column, or says why the column would change it.
pub(super) fn to_cell<'a>(value: &'a Value<'_>, kind: Kind, affinity: Affinity) -> Result<Cell<'a>, &'static str> {
    const INEXACT: &str = "the column's type would change the value; declare the column as TEXT or without a type";
    let text = |text: &'a str| Cell::Text(text.as_bytes().into());
    let converts_text = matches!(affinity, Affinity::Integer | Affinity::Real | Affinity::Numeric);
    Ok(match value {
        Value::Null => Cell::Null,
        Value::Bool(is_true) if affinity == Affinity::Text => text(if *is_true { "true" } else { "false" }),
        Value::Bool(is_true) => Cell::Integer((*is_true).into()),
        Value::Json(json) => text(json),
        Value::Number(digits) if affinity == Affinity::Text => text(digits),
        Value::Number(digits) => match exact_number(digits, kind == Kind::Float || affinity == Affinity::Real) {
            Some(number) => number,
            None if converts_text => return Err(INEXACT),
            None => text(digits),
        },
        Value::Text(base64) if kind == Kind::Bytes => {
            Cell::Blob(BASE64.decode(base64.as_bytes()).map_err(|_| "the value is not base64")?.into())
        }
        // "NaN" stays text: SQLite would store NULL for the float.
        Value::Text(name) if kind == Kind::Float && affinity != Affinity::Text && name.ends_with("Infinity") => {
            name.parse().map_or(text(name), Cell::Real)
        }
        Value::Text(digits) if converts_text && is_number(digits.trim_ascii()) => {
            match exact_number(digits.trim_ascii(), affinity == Affinity::Real).ok_or(INEXACT)? {
                // The source's column has become text, in which "007" is not "7".
                Cell::Integer(integer) if kind == Kind::Text && integer.to_string() != *digits => return Err(INEXACT),
                Cell::Real(real) if kind == Kind::Text && real.to_string() != *digits => return Err(INEXACT),
                // A string of unknown type may be a decimal, but no database pads one like this.
                _ if kind == Kind::Unknown && is_padded(digits) => return Err(INEXACT),
                number => number,
            }
        }
        Value::Text(other) => text(other),
    })
}

/// Returns whether a number has spaces, a plus sign or leading zeros.
fn is_padded(text: &str) -> bool {
    text.trim_ascii() != text || matches!(text.trim_start_matches('-').as_bytes(), [b'+', ..] | [b'0', b'0'..=b'9', ..])
}

/// Returns whether a numeric column would convert `text`.
fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte)) && text.parse::<f64>().is_ok()
}

/// Returns a decimal number as an INTEGER or a REAL, if its digits can be read back from that.
fn exact_number(text: &str, wants_real: bool) -> Option<Cell<'static>> {
    if !wants_real && !text.contains(['.', 'e', 'E']) {
        return text.parse().ok().map(Cell::Integer);
    }
    let real: f64 = text.parse().ok()?;
    is_exact_float(text, real, if real.is_normal() { 15 } else { 0 }).then_some(Cell::Real(real))
}

/// A value that does not have the type of its column.
#[derive(serde::Deserialize)]
#[serde(rename_all = "lowercase")]
enum Tagged<'a> {
    Blob(&'a str),
    Text(&'a str),
    Real(&'a str),
}

/// Reads one of the objects that [`write_json`] writes.
pub(super) fn from_tagged(json: &str) -> Option<Cell<'static>> {
    match serde_json::from_str(json).ok()? {
        Tagged::Blob(base64) => Some(Cell::Blob(BASE64.decode(base64).ok()?.into())),
        Tagged::Text(base64) => Some(Cell::Text(BASE64.decode(base64).ok()?.into())),
        Tagged::Real(name) => name.parse().ok().map(Cell::Real),
    }
}

/// Appends a value of a SQLite column to `json`.
pub(super) fn write_json(json: &mut String, value: ValueRef<'_>, kind: Kind) {
    let is_ambiguous = |text: &str| kind == Kind::Bytes || kind == Kind::Float && text.ends_with("Infinity");
    // Writing to a string cannot fail.
    let _ = match value {
        ValueRef::Null => write!(json, "null"),
        ValueRef::Integer(integer) => write!(json, "{integer}"),
        ValueRef::Real(real) if real.is_finite() => write!(json, "{real:?}"),
        ValueRef::Real(real) if kind == Kind::Float => {
            write!(json, "\"{}Infinity\"", if real < 0.0 { "-" } else { "" })
        }
        ValueRef::Real(real) => write!(json, r#"{{"real":"{real}"}}"#),
        ValueRef::Blob(blob) if kind == Kind::Bytes => write!(json, "\"{}\"", BASE64.encode(blob)),
        ValueRef::Blob(blob) => write!(json, r#"{{"blob":"{}"}}"#, BASE64.encode(blob)),
        ValueRef::Text(bytes) => match str::from_utf8(bytes) {
            Ok(text) if !is_ambiguous(text) => write!(json, "{}", json_string(text)),
            _ => write!(json, r#"{{"text":"{}"}}"#, BASE64.encode(bytes)),
        },
    };
}

/// Returns `text` as a JSON string.
pub(super) fn json_string(text: &str) -> String {
    let mut json = Vec::with_capacity(text.len() + 2);
    write_string(&mut json, text.as_bytes());
    String::from_utf8(json).expect("escaping adds only ASCII")
}
