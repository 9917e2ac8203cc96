//! Finds the header among the first rows of a table, and names the columns.

use std::collections::{HashMap, HashSet};

use super::cell::{Cell, CellRules, Hint, excerpt, filled, is_comment, is_date, is_null_spelling, is_zero_width, trim};
use super::options::TableOptions;
use super::split::{Form, RawRow};
use crate::input::error::InputError;

/// The number of rows that are searched for a header below titles.
const MAX_TITLE_ROWS: usize = 50;
/// The number of rows below a possible header that are compared with it.
const COMPARED_ROWS: usize = 20;

/// The first rows of a table, without the blank ones.
pub(super) struct HeaderSearch<'a> {
    pub(super) rows: &'a [&'a RawRow],
    pub(super) rules: &'a CellRules,
    /// The most common number of cells in a row.
    pub(super) width: usize,
    pub(super) is_sheet: bool,
}

impl HeaderSearch<'_> {
    /// Returns the index of the first row below the comments and titles.
    pub(super) fn table_start(&self, options: &TableOptions) -> Result<usize, InputError> {
        if options.skip_rows.is_some() {
            return Ok(0);
        }
        let start = (0..self.rows.len()).find(|&index| !self.is_leading_comment(index)).unwrap_or(0);
        if options.header == Some(false) || !options.columns.is_empty() {
            return Ok(start);
        }
        let end = self.rows.len().min(start + MAX_TITLE_ROWS);
        let Some(header) = (start + 1..end).find(|&index| self.is_header_below_titles(start, index)) else {
            return Ok(start);
        };
        let title = self.rows[header - 1];
        if header == start + 1 && !self.follows_blank(header) && self.may_name_columns(start) {
            return Err(InputError::at(
                title.line,
                format_args!(
                    "the header is ambiguous: this row and the next both look like column names; pass --skip-rows {} \
                     if this row is the header, or --skip-rows {} if the next one is",
                    title.line - 1,
                    self.rows[header].line - 1
                ),
            ));
        }
        // A space after the delimiter is usual in prose, such as `Main St, Oslo, NO`.
        let is_like_name =
            self.width == 2 || !title.get(0).0.contains(' ') || self.rows[header].get(1).0.starts_with(' ');
        let may_be_one_column = !self.is_sheet && header == 1 && title.width() == 1 && is_like_name;
        if may_be_one_column
            && options.delimiter.is_none()
            && !self.follows_blank(header)
            && !self.labels_values(header)
        {
            return Err(InputError::at(
                title.line,
                format_args!(
                    "{} is ambiguous: it is a title, or the name of the only column; pass --skip-rows {} or \
                     --delimiter none",
                    excerpt(title.get(0).0),
                    title.line
                ),
            ));
        }
        Ok(header)
    }

    /// Returns whether the row at `index` is as likely a header that leaves a column unnamed as a title of the next row.
    fn may_name_columns(&self, index: usize) -> bool {
        let (row, next) = (self.rows[index], self.rows[index + 1]);
        let (names, columns) = (filled(row).count(), filled(next).count());
        let has_index = names + 1 == columns && trim(row.get(0).0).is_empty() && !trim(next.get(0).0).is_empty();
        let is_property = filled(row).map(|text| text.ends_with(':')).eq([true, false]);
        let names_enough = has_index || names * 2 > columns || (row.width() == 2 && !self.labels_values(index + 1));
        (self.is_sheet || row.width() == next.width()) && names_enough && !is_property
    }

    /// Tells a comment from a header such as `#,name`.
    fn is_leading_comment(&self, index: usize) -> bool {
        let row = self.rows[index];
        let has_one_cell = filled(row).count() == 1 && trim(row.get(0).0) != "#";
        let precedes_header =
            || self.rows.get(index + 1).is_some_and(|next| is_comment(next) || self.labels_values(index + 1));
        let is_prose = || trim(row.get(0).0).starts_with("# ") || row.get(0).0.starts_with("```");
        is_comment(row)
            && match self.width {
                1 => row.width() > 1 || is_prose(),
                width => row.width() != width || has_one_cell || (is_prose() && precedes_header()),
            }
    }

    /// Returns whether the rows from `start` up to `index` are titles above a header at `index`.
    fn is_header_below_titles(&self, start: usize, index: usize) -> bool {
        let (titles, names) = (&self.rows[start..index], filled(self.rows[index]).count());
        let below = self.rows[index + 1..].iter().take(COMPARED_ROWS);
        // An index column, as pandas writes it, has no name.
        let is_wide_enough = below.clone().all(|row| filled(row).count() <= names + 1);
        if names < 2 || !is_wide_enough || (!self.is_sheet && self.rows[index].width() + 1 < self.width) {
            return false;
        }
        let has_only_labels = !self.cells(index).any(|cell| cell.is_value());
        let is_clearly_header = has_only_labels && self.labels_values(index);
        let is_set_apart = self.follows_blank(index);
        let is_property = |row: &RawRow| filled(row).next().is_some_and(|text| text.ends_with(':'));
        titles.iter().all(|title| match filled(title).count() {
            // The header `,value` has one name too.
            1 if names == 2 && title.width() == 2 => {
                is_clearly_header || (has_only_labels && (is_set_apart || !trim(title.get(0).0).is_empty()))
            }
            1 => true,
            count if count < names => {
                is_clearly_header || (has_only_labels && (is_set_apart || is_property(title)) && count * 2 <= names)
            }
            count => count == 2 && is_clearly_header && is_property(title),
        })
    }

    fn follows_blank(&self, index: usize) -> bool {
        let previous = self.rows[index - 1];
        self.rows[index].line > previous.line + previous.line_breaks().max(1)
    }

    fn cells(&self, index: usize) -> impl Iterator<Item = Cell<'_>> {
        let row = self.rows[index];
        (0..row.width()).filter_map(move |column| self.known(row, column))
    }

    fn known<'r>(&self, row: &'r RawRow, column: usize) -> Option<Cell<'r>> {
        self.rules.cell(row, column).filter(|cell| !is_null_spelling(trim(cell.text)))
    }

    /// Returns whether the row at `index` has a text above a column of numbers, booleans or dates.
    fn labels_values(&self, index: usize) -> bool {
        (0..self.rows[index].width()).any(|column| {
            let below = self.rows[index + 1..].iter().take(COMPARED_ROWS).filter_map(|row| self.known(row, column));
            let (values, all) =
                below.fold((0, 0), |(values, all), cell| (values + usize::from(cell.is_value()), all + 1));
            values * 2 > all && self.known(self.rows[index], column).is_some_and(|cell| !cell.is_value())
        })
    }

    /// Returns whether the row at `index` holds the column names. Fails if it looks like data and no option decides.
    pub(super) fn is_header(&self, index: usize, options: &TableOptions) -> Result<bool, InputError> {
        if let Some(is_header) = options.header {
            return Ok(is_header);
        }
        let row = self.rows[index];
        let values: Vec<Cell<'_>> = self.cells(index).filter(Cell::is_value).collect();
        if !options.columns.is_empty() {
            return Ok(filled(row).eq(&options.columns) || (values.is_empty() && self.labels_values(index)));
        }
        // A table can have a column for each year or day.
        let is_period = |cell: &Cell<'_>| is_date(cell.text) || matches!(cell.text.parse(), Ok(1800..=2200_u16));
        let names_periods = values.iter().all(is_period)
            && index + 1 < self.rows.len()
            && self.cells(index + 1).filter(is_period).count() < values.len();
        // A sign such as `?` is a missing value more often than a name.
        let has_name = self.cells(index).any(|cell| !cell.is_value() && cell.text.contains(char::is_alphabetic));
        let is_header = || names_periods || has_name && self.labels_values(index);
        match values.first() {
            Some(value) if !is_header() => Err(InputError::at(
                row.line,
                format_args!(
                    "the header is ambiguous: {} looks like data, not like a column name; pass --no-header or \
                     --columns NAMES if the file has no header, or --header if this row is one",
                    excerpt(value.text)
                ),
            )),
            _ => Ok(true),
        }
    }

    /// Returns whether the row at `index`, which is directly below the header, underlines it or gives its columns' units.
    pub(super) fn is_subheader(&self, index: usize) -> bool {
        const UNITS: &str = "$ € £ ¥ % ° °C °F USD EUR GBP CHF kg g mg t lb km m cm mm ft mi l ml h min s ms km/h m/s \
                             mph W kW kWh V Hz Pa hPa pcs";
        let row = self.rows[index];
        let is_rule = |text: &str| text.contains('-') && text.bytes().all(|byte| b"-:+".contains(&byte));
        let is_unit = |text: &str| {
            let is_bracketed =
                matches!(text.as_bytes(), [b'(', b'A'..=u8::MAX | b'$' | b'%', .., b')'] | [b'[', .., b']']);
            is_bracketed || text == "-" || UNITS.split(' ').any(|unit| unit == text)
        };
        let is_underline = row.iter().all(|(_, form)| form == Form::Bare)
            && filled(row).all(is_rule)
            && filled(row).any(|text| text.len() >= 3);
        // A dash stands for a number without a unit.
        let has_only_dashes = || filled(row).all(|text| text == "-") && self.labels_values(index - 1);
        is_underline || (self.width > 1 && filled(row).all(is_unit) && (self.labels_values(index) || has_only_dashes()))
    }
}

/// Returns the name that `header` gives to the column at `index`, which can be empty.
pub(super) fn written_name(header: &RawRow, index: usize, rules: &CellRules) -> String {
    match rules.written(header, index) {
        Some(Cell { text, hint: Hint::Text }) if header.get(index).1 != Form::String => text.to_owned(),
        Some(cell) => trim(cell.text).replace(is_zero_width, "").replace(['\u{a0}', '\u{202f}'], " "),
        None => String::new(),
    }
}

/// Names the unnamed columns `column_1` and so on, and adds `_2`, `_3` and so on to repeated names.
pub(super) fn make_unique(names: &mut [String], notes: &mut Vec<String>) {
    let mut taken: HashSet<String> = names.iter().cloned().collect();
    let mut uses: HashMap<String, usize> = HashMap::new();
    for (index, name) in names.iter_mut().enumerate() {
        let is_unnamed = name.is_empty();
        if is_unnamed {
            *name = format!("column_{}", index + 1);
            if taken.insert(name.clone()) {
                continue;
            }
        }
        let count = uses.entry(name.clone()).or_default();
        if *count == 0 && !is_unnamed {
            *count = 1;
            continue;
        }
        let mut suffix = (*count).max(1);
        let unique = loop {
            suffix += 1;
            let unique = format!("{name}_{suffix}");
            if taken.insert(unique.clone()) {
                break unique;
            }
        };
        if !is_unnamed {
            *count = suffix;
            notes.push(format!(
                "duplicate column name {}: column {} is named {}",
                excerpt(name),
                index + 1,
                excerpt(&unique)
            ));
        }
        *name = unique;
    }
}
