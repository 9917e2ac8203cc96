//! The errors of the JSON reader.

use std::{fmt, io};

use crate::input::json::DEPTH_MAX;

/// A failure to read JSON text.
#[derive(Debug)]
pub struct JsonError {
    /// The line of the record that cannot be read, counted from 1.
    pub line: u64,
    /// The cause.
    pub kind: JsonErrorKind,
}

/// The cause of a [`JsonError`].
#[derive(Debug)]
pub enum JsonErrorKind {
    /// The input could not be read.
    Io(io::Error),
    /// The text is not JSON. The string says what is wrong, and in which column.
    Syntax(String),
    /// A record is too long.
    TooLong {
        /// The limit in bytes.
        limit: usize,
    },
    /// A record is nested deeper than [`DEPTH_MAX`].
    TooDeep,
    /// The text seemed to be one array of records, but it continues after the array.
    TextAfterArray,
    /// A top-level value has no array where the records should be.
    NoArray {
        /// The field names, joined with dots.
        path: String,
    },
}

impl fmt::Display for JsonErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => error.fmt(f),
            Self::Syntax(what) => write!(f, "invalid JSON: {what}"),
            Self::TooLong { limit } => write!(f, "the JSON value is longer than the limit of {limit} bytes"),
            Self::TooDeep => write!(f, "the JSON value is nested deeper than the limit of {DEPTH_MAX} levels"),
            Self::TextAfterArray => f.write_str("more text follows the JSON array, so the records are ambiguous"),
            Self::NoArray { path } if path.is_empty() => f.write_str("the JSON value is not an array"),
            Self::NoArray { path } => write!(f, "the JSON value has no array in a field {path:?}"),
        }
    }
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.kind)
    }
}

impl std::error::Error for JsonError {}

/// Returns advice for the common extensions of JSON. `rest` is the text from the byte at which parsing failed.
pub(super) fn advice(rest: &[u8]) -> &'static str {
    let starts_with = |words: &[&str]| words.iter().any(|word| rest.starts_with(word.as_bytes()));
    if starts_with(&["NaN", "Inf", "inf", "an"]) {
        "; JSON has no NaN or Infinity, so write null or a string"
    } else if starts_with(&["//", "/*", "#"]) {
        "; JSON has no comments, so remove them"
    } else if starts_with(&["`"]) {
        "; remove the Markdown code fence"
    } else if starts_with(&["'"]) {
        "; JSON strings need double quotes"
    } else if starts_with(&["None", "True", "False"]) {
        "; JSON spells these null, true and false"
    } else if starts_with(&[","]) {
        "; commas separate values only inside [ ] or { }"
    } else {
        ""
    }
}
