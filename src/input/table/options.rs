//! The overrides for what the table reader detects.

use std::str::FromStr;

use serde::Serialize;

/// The delimiter of a file with one column. A line feed ends the row first, so it never separates two cells.
pub const NO_DELIMITER: u8 = b'\n';

/// Overrides for reading a table. The default detects everything.
#[derive(Clone, Debug, Default)]
pub struct TableOptions {
    /// The ASCII character between cells, or [`NO_DELIMITER`].
    pub delimiter: Option<u8>,
    /// The character that encloses cells. The default is `"`.
    pub quote: Option<Quote>,
    /// The number of lines above the header.
    pub skip_rows: Option<u64>,
    /// The number of rows to leave out at the end, not counting blank ones. At most 100.
    pub skip_footer: u64,
    /// Whether the first row holds the column names.
    pub header: Option<bool>,
    /// Column names that replace those of the file.
    pub columns: Vec<String>,
    /// The decimal mark of every column.
    pub decimal: Option<DecimalMark>,
    /// The texts that mean null in every column. They replace the usual spellings.
    pub nulls: Option<Vec<String>>,
    /// The types of single columns, by name.
    pub types: Vec<(String, ColumnType)>,
    /// Makes every column text, except those in `types`.
    pub all_text: bool,
    /// Reads totals, units, comments, repeated headers and rows of empty cells below the header as data.
    pub keep_all_rows: bool,
    /// Fills short rows with nulls, and ignores empty cells at the end of long rows.
    pub pad_rows: bool,
    /// Keeps the spaces around unquoted text.
    pub keep_spaces: bool,
    /// Keeps the apostrophe of `'=1+1`, and `="02134"` as it is written.
    pub keep_apostrophes: bool,
    /// The name of a workbook's sheet, or its number counted from 1.
    pub sheet: Option<String>,
}

const DELIMITER_NAMES: [(&str, u8); 6] =
    [("comma", b','), ("semicolon", b';'), ("tab", b'\t'), ("pipe", b'|'), ("space", b' '), ("none", NO_DELIMITER)];

/// Parses a delimiter: one ASCII character, `\t`, or a name such as `tab` or `none`.
///
/// # Errors
///
/// Returns a message that lists the accepted forms.
pub fn parse_delimiter(text: &str) -> Result<u8, String> {
    let named = DELIMITER_NAMES.iter().find(|(name, _)| text.eq_ignore_ascii_case(name));
    match (named, text.as_bytes()) {
        (Some(&(_, delimiter)), _) => Ok(delimiter),
        (_, b"\\t") => Ok(b'\t'),
        (_, &[byte]) if !matches!(byte, b'\r' | b'\n') => Ok(byte),
        _ => Err(format!(
            "{text:?} is not a delimiter; use one ASCII character, or comma, semicolon, tab, pipe, space or none"
        )),
    }
}

/// Returns a name for `delimiter` that [`parse_delimiter`] accepts.
pub(super) fn delimiter_name(delimiter: u8) -> String {
    let named = DELIMITER_NAMES.iter().find(|(_, byte)| *byte == delimiter);
    named.map_or_else(|| char::from(delimiter).to_string(), |(name, _)| (*name).to_owned())
}

/// The character that encloses cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quote {
    /// Quotes are ordinary text.
    None,
    /// An ASCII character. Inside a quoted cell it is written twice.
    Char(u8),
}

impl FromStr for Quote {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.as_bytes() {
            b"none" | b"" => Ok(Self::None),
            &[byte] if byte.is_ascii_punctuation() => Ok(Self::Char(byte)),
            _ => Err(format!("{text:?} is not a quote; use \", ' or none")),
        }
    }
}

/// The character between a number's integer part and its fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DecimalMark {
    /// As in `1,234.5`.
    Point,
    /// As in `1.234,5`.
    Comma,
}

impl FromStr for DecimalMark {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "point" | "dot" | "." => Ok(Self::Point),
            "comma" | "," => Ok(Self::Comma),
            _ => Err(format!("{text:?} is not a decimal mark; use point or comma")),
        }
    }
}

/// The JSON type of a column's values. Every column can also hold null.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ColumnType {
    /// A string.
    Text,
    /// A number, with all the digits of the cell.
    Number,
    /// `true` or `false`.
    Boolean,
    /// Any JSON value, written in the cell. This type is never detected.
    Json,
}

impl FromStr for ColumnType {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "text" | "string" => Ok(Self::Text),
            "number" => Ok(Self::Number),
            "boolean" | "bool" => Ok(Self::Boolean),
            "json" => Ok(Self::Json),
            _ => Err(format!("{text:?} is not a column type; use text, number, boolean or json")),
        }
    }
}
