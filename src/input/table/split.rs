//! Splits delimited text into rows and cells.
//!
//! This module does not use `csv` or `csv-core`, because their parser never fails and returns only a cell's text:
//!
//! - An unclosed quote swallows the rows that follow it, and `"a"b` becomes `ab`. Both must be errors.
//! - It does not tell which cells were quoted. That keeps `""` apart from null, and `"19"` apart from a number.
//! - It skips empty lines, which set a title apart from its table, and it reads the quotes of `a, "b, c"` as text.
//!
//! Recovering these facts from the bytes that it consumed would take a second parser of this size.

use std::ops::Range;

use crate::input::error::InputError;

/// The maximum size of one row, in bytes of UTF-8.
pub const MAX_ROW_BYTES: usize = 16 << 20;
/// The maximum number of cells in one row, which is also Excel's.
pub const MAX_COLUMNS: usize = 16_384;

pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The punctuation of a delimited file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dialect {
    /// The ASCII character between cells.
    pub delimiter: u8,
    /// The ASCII character that encloses cells, if there is one.
    pub quote: Option<u8>,
}

/// How a cell was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only workbooks have typed cells"))]
pub(super) enum Form {
    Bare,
    Quoted,
    /// A workbook's string.
    String,
    /// A workbook's number, in JSON syntax.
    Number,
}

/// The cells of one row, without their quotes. Reuse one value for all rows, so that reading does not allocate.
#[derive(Clone, Debug, Default)]
pub struct RawRow {
    text: String,
    cells: Vec<(Range<usize>, Form)>,
    line_breaks: u64,
    has_line_end: bool,
    /// The line on which the row starts, counted from 1. The caller of [`split_row`] sets it.
    pub(super) line: u64,
}

impl RawRow {
    /// Returns the number of line ends in the row, including the one that ends it.
    pub(crate) fn line_breaks(&self) -> u64 {
        self.line_breaks
    }

    /// Returns whether a quoted cell has a line end.
    pub(super) fn has_several_lines(&self) -> bool {
        self.line_breaks > u64::from(self.has_line_end)
    }

    pub(super) fn width(&self) -> usize {
        self.cells.len()
    }

    /// Returns the cell at `index`. A cell beyond the end of the row is empty.
    #[inline]
    pub(super) fn get(&self, index: usize) -> (&str, Form) {
        self.cells.get(index).map_or(("", Form::Bare), |(range, form)| (&self.text[range.clone()], *form))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, Form)> {
        (0..self.width()).map(|index| self.get(index))
    }

    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.cells.clear();
        self.line_breaks = 0;
    }

    /// Appends a cell in column `index`, after empty cells for the columns before it.
    #[cfg(feature = "cli")]
    pub(super) fn push(&mut self, index: usize, text: &str, form: Form) -> Result<(), InputError> {
        if index >= MAX_COLUMNS {
            return Err(too_wide());
        }
        if self.text.len() + text.len() > MAX_ROW_BYTES {
            return Err(too_long());
        }
        self.cells.resize(index, (0..0, Form::Bare));
        self.cells.push((self.text.len()..self.text.len() + text.len(), form));
        self.text.push_str(text);
        Ok(())
    }

    /// Points each quoted cell that has doubled quotes to a copy with single ones. `source` is the row's text.
    fn unescape(&mut self, source: &str, quote: char) {
        for (range, form) in &mut self.cells {
            let cell = &source[range.clone()];
            if *form == Form::Quoted && cell.contains(quote) {
                let start = self.text.len();
                cell.split_inclusive(quote).enumerate().for_each(|(index, part)| {
                    // Every second part is the second quote of a pair.
                    if index % 2 == 0 {
                        self.text.push_str(part);
                    }
                });
                *range = start..self.text.len();
            }
        }
    }
}

fn too_wide() -> InputError {
    InputError::invalid(format_args!("the row has more than {MAX_COLUMNS} columns, which is the limit"))
}

fn too_long() -> InputError {
    InputError::invalid(format_args!(
        "the row is longer than the limit of {} MiB; check for an unclosed quote",
        MAX_ROW_BYTES >> 20
    ))
}

/// Parses the first row of `bytes` into `row`, and returns its length including the line end.
///
/// A line ends with LF, CRLF or CR. Returns `None` if `bytes` is empty, or if the row may continue and `at_end` is
/// false. A quote inside an unquoted cell, as in `5" nail`, is ordinary text.
///
/// # Errors
///
/// Fails on an unclosed quote, text after a closing quote, invalid UTF-8, and a row over [`MAX_ROW_BYTES`] or
/// [`MAX_COLUMNS`]. The error has no line: add it with [`InputError::or_at`].
pub(crate) fn split_row(
    dialect: &Dialect,
    bytes: &[u8],
    at_end: bool,
    row: &mut RawRow,
) -> Result<Option<usize>, InputError> {
    row.clear();
    if bytes.is_empty() {
        return Ok(None);
    }
    let incomplete = || if bytes.len() > MAX_ROW_BYTES + 1 { Err(too_long()) } else { Ok(None) };
    let Dialect { delimiter, quote } = *dialect;
    let ends_cell = |byte: u8| byte == delimiter || byte == b'\n' || byte == b'\r';
    let skip_spaces = |from: usize| {
        from + bytes[from..].iter().take_while(|&&byte| matches!(byte, b' ' | b'\t') && byte != delimiter).count()
    };
    // Concatenated files have a byte order mark before each header.
    let mut at = if bytes.starts_with(BYTE_ORDER_MARK) { BYTE_ORDER_MARK.len() } else { 0 };
    let mut has_escapes = false;
    loop {
        if row.cells.len() == MAX_COLUMNS {
            return Err(too_wide());
        }
        let first = skip_spaces(at);
        if let Some(quote) = quote.filter(|quote| bytes.get(first) == Some(quote)) {
            let Some(close) = find_closing_quote(bytes, first + 1, quote, &mut has_escapes) else {
                return if at_end { Err(quote_error(row, "is never closed; close it")) } else { incomplete() };
            };
            at = skip_spaces(close + 1);
            if bytes.get(at).is_some_and(|&byte| !ends_cell(byte)) {
                let fault = "is unclosed, or text follows its closing quote; double each quote inside a quoted cell";
                return Err(quote_error(row, fault));
            }
            row.line_breaks += count_line_ends(&bytes[first..close]);
            row.cells.push((first + 1..close, Form::Quoted));
        } else {
            let end = bytes[first..].iter().position(|&byte| ends_cell(byte)).map_or(bytes.len(), |end| first + end);
            row.cells.push((at..end, Form::Bare));
            at = end;
        }
        if matches!(bytes.get(at), None | Some(b'\n' | b'\r')) {
            break;
        }
        at += 1;
    }
    if !at_end && matches!(&bytes[at..], b"" | b"\r" | b"\r\r") {
        return incomplete();
    }
    let line_end = line_end_length(&bytes[at..]);
    if at > MAX_ROW_BYTES {
        return Err(too_long());
    }
    let text = str::from_utf8(&bytes[..at]).map_err(|_| InputError::invalid("invalid UTF-8; pass --encoding"))?;
    row.has_line_end = line_end > 0;
    row.line_breaks += u64::from(row.has_line_end);
    row.text.push_str(text);
    if let Some(quote) = quote.filter(|_| has_escapes) {
        row.unescape(text, char::from(quote));
    }
    Ok(Some(at + line_end))
}

/// Returns the length of the line end at the start of `bytes`. CR CR LF is CRLF that Windows has translated again.
pub(super) fn line_end_length(bytes: &[u8]) -> usize {
    match bytes {
        [b'\r', b'\r', b'\n', ..] => 3,
        [b'\r', b'\n', ..] => 2,
        [b'\r' | b'\n', ..] => 1,
        _ => 0,
    }
}

fn find_closing_quote(bytes: &[u8], mut from: usize, quote: u8, has_escapes: &mut bool) -> Option<usize> {
    loop {
        let found = from + memchr::memchr(quote, &bytes[from..])?;
        if bytes.get(found + 1) != Some(&quote) {
            return Some(found);
        }
        *has_escapes = true;
        from = found + 2;
    }
}

fn count_line_ends(bytes: &[u8]) -> u64 {
    let ends = memchr::memchr2_iter(b'\n', b'\r', bytes).filter(|&at| !bytes[at..].starts_with(b"\r\n"));
    ends.count() as u64
}

fn quote_error(row: &RawRow, fault: &str) -> InputError {
    InputError::invalid(format_args!(
        "the quote that opens column {} {fault}, or pass --quote none if quotes are ordinary text",
        row.width() + 1
    ))
}
