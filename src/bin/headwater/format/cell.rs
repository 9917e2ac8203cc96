//! The cells of a table, which every table format writes in its own way.

use std::borrow::Cow;

use serde_json::value::RawValue;

#[derive(Clone)]
pub(crate) enum Cell<'a> {
    Empty,
    Text(Cow<'a, str>),
    /// Text that CSV and TSV always quote. Around a column's name, quotes tell `import` that its quoted cells are text.
    Quoted(Cow<'a, str>),
    /// A number in JSON syntax, with all its digits.
    Number(Cow<'a, str>),
    Boolean(bool),
    /// The text `NA` in a column of numbers, where it stands for a missing number.
    NotAvailable,
    /// The JSON text of an object, an array, or a string that is not valid Unicode.
    Json(&'a str),
}

impl<'a> Cell<'a> {
    pub(super) fn from_json(value: &'a RawValue) -> Self {
        match value.get() {
            "null" => Self::Empty,
            "true" => Self::Boolean(true),
            "false" => Self::Boolean(false),
            json if json.starts_with(['{', '[']) => Self::Json(json),
            json if !json.starts_with('"') => Self::Number(json.into()),
            json if !json.contains('\\') => Self::Text(json[1..json.len() - 1].into()),
            json => serde_json::from_str::<String>(json).map_or(Self::Json(json), Self::text),
        }
    }

    pub(super) fn text(text: impl Into<Cow<'a, str>>) -> Self {
        Self::Text(text.into())
    }
}

/// Returns whether a spreadsheet would run `text` as a formula if it were typed into a cell.
pub(super) fn is_formula(text: &str) -> bool {
    let is_negative_number = || {
        let digits = text.strip_prefix('-').unwrap_or_default();
        digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') && digits.parse::<f64>().is_ok()
    };
    text.starts_with(['=', '+', '-', '@', '\t', '\r']) && !is_negative_number()
}
