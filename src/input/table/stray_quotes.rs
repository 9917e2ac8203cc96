//! Finds rows that two stray quotes have merged.
//!
//! A file that does not quote its cells can have a cell that starts with a quote, such as a ditto mark. The next one closes it,
//! lines later. The result is valid CSV and can even have the right number of cells, so only its lines show the fault.

use super::cell::{Quoting, is_null_spelling, trim};
use super::layout::Layout;
use super::number::is_number;
use super::options::TableOptions;
use super::split::RawRow;
use crate::input::error::InputError;

/// Fails if `row` has a quoted cell of several lines, and those lines look like rows of their own.
pub(super) fn check(row: &RawRow, layout: &Layout, options: &TableOptions) -> Result<(), InputError> {
    // A user who names the quote knows that the file has quoted cells.
    if !row.has_several_lines() || options.quote.is_some() {
        return Ok(());
    }
    // A file that quotes all its text was written by a program that knows the rules.
    let Some(quote) = layout.dialect.quote.filter(|_| layout.rules.quoting == Quoting::Minimal).map(char::from) else {
        return Ok(());
    };
    let Some(column) = row.iter().position(|(text, _)| text.contains(['\n', '\r'])) else { return Ok(()) };
    let delimiter = layout.dialect.delimiter.into();
    let has_dittos = row.iter().any(|(text, _)| is_between_lone_quotes(text, delimiter));
    if !has_dittos && !are_rows(&lines_of(row, delimiter), column, layout) {
        return Ok(());
    }
    Err(InputError::invalid(format_args!(
        "the quote that opens column {} is closed in a later line, but these lines look like rows; pass --quote none if \
         quotes are ordinary text, or pass --quote {quote:?} if the cell has several lines",
        column + 1
    )))
}

/// Returns whether a cell of several lines has quotes that would each fill a cell of their own, as ditto marks do. Line ends on
/// both sides are no such sign, because a block of text often has them.
fn is_between_lone_quotes(text: &str, delimiter: char) -> bool {
    let bounds = [delimiter, '\n', '\r'];
    text.contains(['\n', '\r'])
        && (text.starts_with(delimiter) && text.ends_with(bounds)
            || text.starts_with(bounds) && text.ends_with(delimiter))
}

/// Returns the cells that each line of `row` would have if the quotes around line ends were text. It leaves out empty lines.
fn lines_of(row: &RawRow, delimiter: char) -> Vec<Vec<&str>> {
    let mut lines = Vec::new();
    let mut line = Vec::new();
    for (text, _) in row.iter() {
        let Some((first, rest)) = text.split_once(['\n', '\r']) else {
            line.push(text);
            continue;
        };
        line.extend(first.split(delimiter));
        for piece in rest.split(['\n', '\r']) {
            lines.push(std::mem::replace(&mut line, piece.split(delimiter).collect()));
        }
    }
    lines.push(line);
    let last = lines.len() - 1;
    let kept = lines.into_iter().enumerate().filter(|(index, line)| *index == 0 || *index == last || *line != [""]);
    kept.map(|(_, line)| line).collect()
}

/// Returns whether `lines` are more likely rows than one row whose cell in `column` has line ends and delimiters.
fn are_rows(lines: &[Vec<&str>], column: usize, layout: &Layout) -> bool {
    let [first, inner @ .., last] = lines else { return false };
    if layout.names.len() == 1 {
        // Every line has the right width, so only two quotes that stand alone are a sign.
        return *first == [""] && *last == [""];
    }
    let has_width = |line: &Vec<&str>| line.len() == layout.names.len() || line.len() == layout.row_width;
    if !has_width(first) || !has_width(last) || 2 * lines.iter().filter(|line| has_width(line)).count() <= lines.len() {
        return false;
    }
    // Prose and addresses have a space after a comma, and words where the rows have numbers.
    let has_spaces = |line: &[&str]| line[1..].iter().any(|cell| cell.starts_with(' '));
    let is_word = |cell: &str| {
        !trim(cell).is_empty() && !cell.contains(|it: char| it.is_ascii_digit()) && !is_null_spelling(trim(cell))
    };
    let differs = |one: &str, other: &str| is_number(trim(one)) && is_word(other);
    let has_types = |before: &[&str], after: &[&str]| {
        let (before, after) = (first.iter().zip(before).take(column), last.iter().zip(after).skip(column + 1));
        !before.chain(after).any(|(known, other)| differs(known, other))
    };
    let is_prose =
        |one: &[&str], other: &[&str]| layout.dialect.delimiter != b'\t' && has_spaces(one) != has_spaces(other);
    // One odd cell at either end does not outweigh a whole row between them.
    let is_row =
        |line: &Vec<&str>| has_width(line) && has_types(line, line) && (!has_spaces(line) || !is_prose(first, line));
    has_types(last, first) && !is_prose(first, last) || inner.iter().any(is_row)
}
