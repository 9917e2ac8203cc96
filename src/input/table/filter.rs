//! Tells data rows from the other rows below the header, and checks their width.

use super::cell::{Quoting, excerpt, filled, is_comment, trim};
use super::layout::Layout;
use super::number::is_number;
use super::options::TableOptions;
use super::split::{Form, RawRow};
use super::stray_quotes;
use crate::input::error::InputError;

/// What a row below the header is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowKind {
    Data,
    Blank,
    Comment,
    RepeatedHeader,
}

/// Returns whether `row` has no content, and is not to be read as a row of nulls.
pub(super) fn is_blank(row: &RawRow, layout: &Layout, options: &TableOptions) -> bool {
    let is_empty = |(text, form): (&str, Form)| {
        trim(text).is_empty() && (form != Form::Quoted || layout.rules.quoting == Quoting::All)
    };
    row.iter().all(is_empty) && !(options.keep_all_rows && row.width() == layout.names.len())
}

/// Classifies `row`. Fails if it is data whose cells do not match the columns, or if it may be several rows.
pub(super) fn classify(row: &RawRow, layout: &Layout, options: &TableOptions) -> Result<RowKind, InputError> {
    stray_quotes::check(row, layout, options)?;
    if is_blank(row, layout, options) {
        return Ok(RowKind::Blank);
    }
    let (found, expected) = (row.width(), layout.names.len());
    if !options.keep_all_rows {
        // In a single column, a value that equals the name is as likely as a second header.
        if expected > 1 && layout.header.as_ref().is_some_and(|header| header.iter().eq(row.iter())) {
            return Ok(RowKind::RepeatedHeader);
        }
        let is_fence = found == 1 && row.get(0) == ("```", Form::Bare);
        // `#12` and `#12,Ann` are data rows that lack a field.
        let is_prose = || {
            let first = trim(row.get(0).0);
            is_comment(row) && (first.starts_with("# ") || (found == 1 && !is_number(first.trim_start_matches('#'))))
        };
        if is_fence || (found != expected && found != layout.row_width && (is_prose() || is_row_count(row))) {
            return Ok(RowKind::Comment);
        }
    }
    let is_ragged = options.pad_rows || layout.is_sheet;
    // An empty cell at the end of a single long row is more likely the result of an unquoted delimiter further left.
    let fits = if found > expected {
        (is_ragged || found == layout.row_width) && row.iter().skip(expected).all(|(text, _)| trim(text).is_empty())
    } else {
        is_ragged || layout.unnamed[found..].iter().all(|&is_unnamed| is_unnamed)
    };
    if fits {
        return Ok(RowKind::Data);
    }
    let remedy = if layout.is_sheet {
        "give every column a name in the header, or remove the cells to its right"
    } else if found > expected {
        "put quotes around cells that contain the delimiter, or check --delimiter and --skip-rows"
    } else if row
        .iter()
        .any(|(text, form)| form == Form::Quoted && text.starts_with(char::from(layout.dialect.delimiter)))
    {
        "pass --quote none if quotes are ordinary text"
    } else {
        "pass --pad-rows to fill short rows with nulls, or --skip-footer N if the last N rows are not data"
    };
    let (model, start) = (if layout.header.is_some() { "header" } else { "first row" }, filled(row).next());
    Err(InputError::invalid(format_args!(
        "expected {expected} fields as in the {model}, found {found} in the row that starts with {}; {remedy}",
        excerpt(start.unwrap_or_default())
    )))
}

/// Returns whether `row` is the footer of a database client, such as `(4 rows)`.
fn is_row_count(row: &RawRow) -> bool {
    let parts = trim(row.get(0).0).strip_prefix('(').and_then(|text| text.split_once(' '));
    row.width() == 1
        && parts.is_some_and(|(count, rest)| is_number(count) && rest.starts_with("row") && rest.ends_with(')'))
}

/// Returns the label of `row` if it looks like a row of totals: a word such as `Total`, and otherwise only numbers.
pub(super) fn total_label<'a>(row: &'a RawRow, layout: &Layout) -> Option<&'a str> {
    const LABELS: [&str; 10] =
        ["total", "totals", "grand total", "subtotal", "sum", "summe", "gesamt", "totale", "totaal", "合計"];
    let mut cells = row.iter().filter(|(text, _)| !trim(text).is_empty());
    let (label, form) = cells.next()?;
    let word = trim(label).trim_end_matches(':');
    if !LABELS.iter().any(|label| word.eq_ignore_ascii_case(label)) {
        return None;
    }
    // A program that quotes its strings writes no totals.
    let is_written_as_data = form == Form::Quoted && layout.rules.quoting != Quoting::All;
    let is_amount = |(text, _): (&str, Form)| is_number(trim(text.trim_matches(['$', '€', '£', '%'])));
    (!is_written_as_data && cells.next().is_some_and(is_amount) && cells.all(is_amount)).then_some(label)
}
