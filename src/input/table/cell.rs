//! Interprets single cells: spaces, quotes, formula guards, nulls and booleans.

use super::number::is_number;
use super::options::TableOptions;
use super::split::{Dialect, Form, RawRow};

/// Which cells a file puts in quotes. This decides whether a quoted number is text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quoting {
    /// Those that need it. Quotes around `19,90` protect the comma, and quotes around `19` mark it as text.
    Minimal,
    /// All text, as R and `headwater export` do.
    Text,
    /// Every cell, so quotes say nothing about the type.
    All,
}

impl Quoting {
    /// Detects the style from the rows of a table, header included.
    pub(super) fn detect(rows: &[&RawRow], dialect: Dialect) -> Self {
        let has_optional_quotes = |row: &&RawRow| row.iter().any(|cell| is_needlessly_quoted(cell, dialect));
        let has_bare = |rows: &[&RawRow], test: fn(&str) -> bool| {
            rows.iter().flat_map(|row| row.iter()).any(|(text, form)| form == Form::Bare && test(trim(text)))
        };
        let Some((header, data)) = rows.split_first() else { return Self::Minimal };
        if has_optional_quotes(header) && !has_bare(rows, |text| !is_null_spelling(text)) {
            Self::All
        } else if data.iter().any(has_optional_quotes)
            && !has_bare(data, |text| !is_null_spelling(text) && !is_number(text) && parse_boolean(text).is_none())
        {
            Self::Text
        } else {
            Self::Minimal
        }
    }
}

fn is_needlessly_quoted((text, form): (&str, Form), dialect: Dialect) -> bool {
    let is_special = |byte: u8| byte == dialect.delimiter || Some(byte) == dialect.quote || b"\r\n".contains(&byte);
    form == Form::Quoted && !text.is_empty() && !text.bytes().any(is_special)
}

/// What the file says about a cell's type.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hint {
    None,
    Text,
    /// A number in JSON syntax, whatever the column's decimal mark is.
    Number,
}

/// A cell that is not null.
#[derive(Clone, Copy)]
pub(super) struct Cell<'a> {
    pub(super) text: &'a str,
    pub(super) hint: Hint,
}

impl Cell<'_> {
    /// Returns whether the cell is a number, a boolean or a date, and so an unlikely name for a column.
    pub(super) fn is_value(&self) -> bool {
        let text = trim(self.text);
        self.hint != Hint::Text && (is_number(text) || parse_boolean(text).is_some() || is_date(text))
    }
}

/// The rules that turn a file's raw cells into [`Cell`]s.
#[derive(Clone, Debug)]
pub(super) struct CellRules {
    pub(super) quoting: Quoting,
    delimiter: char,
    /// For each column, whether its name is in quotes that it does not need. Its quoted cells are then text.
    has_quoted_name: Vec<bool>,
    keep_spaces: bool,
    keep_apostrophes: bool,
    nulls: Option<Vec<String>>,
}

impl CellRules {
    pub(super) fn new(quoting: Quoting, dialect: Dialect, options: &TableOptions) -> Self {
        let TableOptions { keep_spaces, keep_apostrophes, .. } = *options;
        Self {
            quoting,
            delimiter: dialect.delimiter.into(),
            has_quoted_name: Vec::new(),
            keep_spaces,
            keep_apostrophes,
            nulls: options.nulls.clone(),
        }
    }

    pub(super) fn set_header(&mut self, header: &RawRow, dialect: Dialect) {
        self.has_quoted_name = header.iter().map(|cell| is_needlessly_quoted(cell, dialect)).collect();
    }

    /// Returns the cell of `row` at `index`, or `None` if it is null in a column of any type.
    #[inline]
    pub(super) fn cell<'a>(&self, row: &'a RawRow, index: usize) -> Option<Cell<'a>> {
        self.written(row, index).filter(|cell| match &self.nulls {
            Some(nulls) => !nulls.iter().any(|null| null == cell.text),
            None => cell.text != "\\N" || cell.hint == Hint::Text,
        })
    }

    /// Returns the cell of `row` at `index`, or `None` if nothing is written there.
    #[inline]
    pub(super) fn written<'a>(&self, row: &'a RawRow, index: usize) -> Option<Cell<'a>> {
        let (text, form) = row.get(index);
        let (text, hint) = match form {
            Form::Bare => {
                (Some(if self.keep_spaces { text } else { trim(text) }).filter(|text| !text.is_empty())?, Hint::None)
            }
            Form::Quoted => match self.quoting {
                Quoting::All => (text, Hint::None),
                Quoting::Minimal if text.contains(self.delimiter) && self.has_quoted_name.get(index) != Some(&true) => {
                    (text, Hint::None)
                }
                _ => (text, Hint::Text),
            },
            Form::String => return Some(Cell { text, hint: Hint::Text }),
            Form::Number => return Some(Cell { text, hint: Hint::Number }),
        };
        if matches!(text.as_bytes(), [b'\'' | b'=', ..])
            && !self.keep_apostrophes
            && let Some(text) = unguard(text, form)
        {
            return Some(Cell { text, hint: Hint::Text });
        }
        Some(Cell { text, hint })
    }

    /// Returns whether [`written`](Self::written) removes a formula guard from the cell of `row` at `index`.
    pub(super) fn is_guarded(&self, row: &RawRow, index: usize) -> bool {
        let (text, form) = row.get(index);
        let text = if form == Form::Bare && !self.keep_spaces { trim(text) } else { text };
        form != Form::String && !self.keep_apostrophes && unguard(text, form).is_some()
    }

    /// Returns whether `text`, which is trimmed, is null in a column of numbers or booleans.
    pub(super) fn is_missing_value(&self, text: &str) -> bool {
        text.is_empty() || (self.nulls.is_none() && is_null_spelling(text))
    }
}

/// Removes what keeps a spreadsheet from interpreting a text: the apostrophe of `'=1+1`, or the formula `="02134"`.
fn unguard(text: &str, form: Form) -> Option<&str> {
    match text.strip_prefix('\'') {
        // These are single quotes, as in `'-1'`. An export puts a guarded cell in double quotes.
        Some(rest) if form == Form::Bare && rest.ends_with('\'') => None,
        Some(rest) => rest.trim_start_matches('\'').starts_with(['=', '+', '-', '@', '\t', '\r']).then_some(rest),
        None => text.strip_prefix("=\"")?.strip_suffix('"').filter(|inner| !inner.contains('"')),
    }
}

pub(super) fn is_zero_width(character: char) -> bool {
    matches!(character, '\u{200b}' | '\u{2060}' | '\u{feff}')
}

/// Removes the spaces around `text`, including no-break and zero-width ones.
#[inline]
pub(super) fn trim(text: &str) -> &str {
    match text.as_bytes() {
        [b'!'..=b'~'] | [b'!'..=b'~', .., b'!'..=b'~'] => text,
        _ => text.trim_matches(|character: char| character.is_whitespace() || is_zero_width(character)),
    }
}

/// Returns whether `text` usually stands for a missing value: nothing, `NA`, `NULL`, a spreadsheet error and so on.
pub fn is_null_spelling(text: &str) -> bool {
    const WORDS: [&str; 11] = ["", "na", "n/a", "n.a.", "null", "nan", "none", "<na>", "\\n", "-", "\u{2013}"];
    const ERRORS: [&str; 8] = ["#N/A", "#DIV/0!", "#VALUE!", "#REF!", "#NAME?", "#NUM!", "#NULL!", "#SPILL!"];
    WORDS.iter().any(|word| text.eq_ignore_ascii_case(word)) || ERRORS.contains(&text)
}

pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    [("true", true), ("false", false)]
        .into_iter()
        .find_map(|(word, value)| text.eq_ignore_ascii_case(word).then_some(value))
}

/// Returns whether `text` starts with a date in digits, such as `2024-03-04` or `4.3.24`.
pub(super) fn is_date(text: &str) -> bool {
    let date = text.split([' ', 'T']).next().unwrap_or_default();
    let is_part = |part: &str| (1..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    ['-', '/', '.'].into_iter().any(|mark| date.split(mark).count() == 3 && date.split(mark).all(is_part))
}

/// Returns the start of `text` in quotes, with control characters escaped, for a message.
pub(super) fn excerpt(text: &str) -> String {
    match text.char_indices().nth(60) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}

/// Returns the trimmed texts of the cells of `row` that are not blank.
pub(super) fn filled(row: &RawRow) -> impl Iterator<Item = &str> {
    row.iter().map(|(text, _)| trim(text)).filter(|text| !text.is_empty())
}

/// Returns whether `row` starts like a comment, or is the fence of a Markdown code block.
pub(super) fn is_comment(row: &RawRow) -> bool {
    let (text, form) = row.get(0);
    let text = trim(text);
    form == Form::Bare && ((text.starts_with('#') && !is_null_spelling(text)) || text.starts_with("```"))
}
