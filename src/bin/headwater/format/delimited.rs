//! CSV and TSV output that `import` reads back exactly.
//!
//! Both use the quoting of RFC 4180. Quotes also carry a type: null is an empty cell and the empty string is `""`, and
//! text that looks like a number, a boolean or a null is quoted. The `csv` crate cannot quote single cells on request.

use std::io::{self, Write};

use headwater::input::table::is_null_spelling;

use crate::format::cell::{Cell, is_formula};

/// Words that readers of CSV take for a boolean, a number or the label of a row of totals, unless they are quoted.
const RESERVED_WORDS: [&str; 14] = [
    "true",
    "false",
    "inf",
    "infinity",
    "total",
    "totals",
    "grand total",
    "subtotal",
    "sum",
    "summe",
    "gesamt",
    "totale",
    "totaal",
    "合計",
];

/// A writer of CSV or TSV rows.
pub(crate) struct Delimited {
    pub(crate) delimiter: u8,
    /// Whether to omit the apostrophe that keeps text from becoming a formula.
    pub(crate) is_raw: bool,
    /// The text of an empty cell.
    pub(crate) null: String,
}

impl Delimited {
    pub(crate) fn write_row(&self, out: &mut dyn Write, cells: &[Cell<'_>]) -> io::Result<()> {
        if matches!(cells, [Cell::Empty]) && self.null.is_empty() {
            // Readers skip an empty line, and `""` is the empty string.
            return out.write_all(b"\\N\n");
        }
        for (index, cell) in cells.iter().enumerate() {
            if index > 0 {
                out.write_all(&[self.delimiter])?;
            }
            match cell {
                Cell::Empty => out.write_all(self.null.as_bytes())?,
                Cell::NotAvailable => out.write_all(b"NA")?,
                Cell::Text(text) => self.write_text(out, text, needs_quotes(text))?,
                Cell::Quoted(text) => self.write_text(out, text, true)?,
                Cell::Json(text) => self.write_text(out, text, true)?,
                Cell::Boolean(value) => write!(out, "{value}")?,
                Cell::Number(number) => match number.split_once(['e', 'E']) {
                    // `import` takes 12E3 for an identifier.
                    Some((digits, power)) if !digits.contains('.') && !power.starts_with(['+', '-']) => {
                        write!(out, "{digits}e+{power}")?;
                    }
                    _ => out.write_all(number.as_bytes())?,
                },
            }
        }
        out.write_all(b"\n")
    }

    fn write_text(&self, out: &mut dyn Write, text: &str, is_quoted: bool) -> io::Result<()> {
        // `import` removes one apostrophe before a formula character, so text that has one there needs another.
        let is_guarded =
            text.starts_with('\'') && text.trim_start_matches('\'').starts_with(['=', '+', '-', '@', '\t', '\r']);
        let guard = if !self.is_raw && (is_guarded || is_formula(text)) { "'" } else { "" };
        if !guard.is_empty() || text == self.null || is_quoted {
            write!(out, "\"{guard}{}\"", text.replace('"', "\"\""))
        } else {
            out.write_all(text.as_bytes())
        }
    }
}

/// Returns whether `text` could be split, trimmed, skipped or given another type if it had no quotes.
pub(super) fn needs_quotes(text: &str) -> bool {
    let is_padding = |c: char| c.is_whitespace() || is_zero_width(c);
    text.bytes().any(|byte| matches!(byte, b',' | b';' | b'|' | b'"' | ..b' '))
        || text.starts_with(is_padding)
        || text.ends_with(is_padding)
        || text.starts_with(['#', '\'', '`'])
        || is_null_spelling(text)
        || RESERVED_WORDS.iter().any(|word| text.trim_end_matches(':').eq_ignore_ascii_case(word))
        || resembles_number(text)
}

pub(super) fn is_zero_width(c: char) -> bool {
    matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}')
}

/// Returns whether `text` needs quotes for its delimiter, as `1,5` does, so that they alone do not mark it as text.
pub(super) fn is_ambiguous_in_quotes(text: &str) -> bool {
    text.contains([',', '\t'])
        && (resembles_number(text) || is_null_spelling(text.trim()) || text.trim().parse::<bool>().is_ok())
}

/// Returns whether `text` has no letter but that of an exponent, and is not a date or a time.
fn resembles_number(text: &str) -> bool {
    let digits = text.split_once(['e', 'E']).filter(|(_, power)| power.parse::<i64>().is_ok());
    let digits = digits.map_or(text, |(digits, _)| digits);
    let is_date =
        digits.starts_with(|c: char| c.is_ascii_digit()) && digits.trim_end_matches('-').contains(['-', '/', ':']);
    !is_date && !digits.contains(char::is_alphabetic)
}
