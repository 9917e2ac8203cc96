//! The two passes over a table: one that validates it and types its columns, and one that yields its rows.

use std::collections::VecDeque;
use std::fmt;

use serde::Serialize;

use super::cell::{Cell, Hint, Quoting, excerpt, filled};
use super::column::{Column, ColumnStats, Tally, write_string};
use super::filter::{RowKind, classify, is_blank, total_label};
use super::layout::{Layout, find_column};
use super::options::{ColumnType, DecimalMark, TableOptions, delimiter_name};
use super::source::Source;
use super::split::RawRow;
use crate::input::error::InputError;

/// The maximum of [`TableOptions::skip_footer`]. That many rows are held in memory.
const MAX_FOOTER_ROWS: u64 = 100;
/// The maximum number of notes.
const MAX_NOTES: usize = 30;

/// What a pass over a whole table found. It displays as one line.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Plan {
    /// The name of the delimiter of a text file.
    pub delimiter: Option<String>,
    /// The sheet of a workbook.
    pub sheet: Option<String>,
    /// The line of the header, if there is one.
    pub header_line: Option<u64>,
    /// Whether a column of numbers has a decimal comma.
    pub decimal_comma: bool,
    /// The columns, in the file's order.
    pub columns: Vec<Column>,
    /// The number of data rows.
    pub rows: u64,
    /// What is skipped, renamed or reinterpreted, for the user.
    pub notes: Vec<String>,
    /// `None` for an empty file.
    #[serde(skip)]
    layout: Option<Layout>,
    #[serde(skip)]
    options: TableOptions,
    /// Whether `""` is null, because the file quotes every cell and so has no other way to write null.
    #[serde(skip)]
    is_empty_string_null: bool,
}

/// A data row during the first pass, when the columns have no types yet.
pub struct Cells<'a> {
    row: &'a RawRow,
    layout: &'a Layout,
}

impl Cells<'_> {
    /// Returns the line on which the row starts, counted from 1.
    pub fn line(&self) -> u64 {
        self.row.line
    }

    /// Returns the column names.
    pub fn names(&self) -> &[String] {
        &self.layout.names
    }

    /// Returns the index of the column `name`, as [`Plan::column`] does.
    ///
    /// # Errors
    ///
    /// Fails if there is no such column.
    pub fn column(&self, name: &str) -> Result<usize, InputError> {
        find_column(&self.layout.names, name)
    }

    /// Returns the text in the column at `index`, or `None` if it is empty or null in a column of any type.
    pub fn text(&self, index: usize) -> Option<&str> {
        self.layout.rules.cell(self.row, index).map(|cell| cell.text).filter(|text| !text.is_empty())
    }
}

/// A data row during the second pass.
pub struct Row<'a> {
    row: &'a RawRow,
    plan: &'a Plan,
    json: &'a [u8],
}

impl Row<'_> {
    /// Returns the line on which the row starts, counted from 1.
    pub fn line(&self) -> u64 {
        self.row.line
    }

    /// Returns the text in the column at `index`, or `None` if it is null.
    pub fn text(&self, index: usize) -> Option<&str> {
        self.plan.cell(self.row, index).map(|cell| cell.text)
    }

    /// Appends the row to `json` as an object.
    pub fn write_json(&self, json: &mut Vec<u8>) {
        json.extend_from_slice(self.json);
    }
}

/// The rows that the first pass found to be something other than ordinary data.
#[derive(Default)]
struct UnusualRows {
    blank: u64,
    comments: Tally,
    headers: Tally,
    footer: Tally,
    totals: Tally,
    /// The cells that lose a formula guard.
    guarded: Tally,
    /// The line of the last data row so far, and whether it looks like totals.
    last: (u64, bool),
    /// The line of the last data row that has a single cell and follows a gap.
    detached: Option<u64>,
}

impl Plan {
    /// Reads the whole table, validates it and gives each column one type. An empty file has no columns and no rows.
    ///
    /// # Errors
    ///
    /// Fails if the source fails, if a row is malformed or over a limit, if the header, the decimal mark or a row of
    /// totals is ambiguous, or if `options` do not fit the table.
    pub fn scan(source: &Source<'_>, options: &TableOptions) -> Result<Self, InputError> {
        Self::scan_with(source, options, &mut |_| {})
    }

    /// Works like [`scan`](Self::scan), and shows each data row to `inspect`.
    ///
    /// # Errors
    ///
    /// The same as for `scan`.
    pub fn scan_with(
        source: &Source<'_>,
        options: &TableOptions,
        inspect: &mut dyn FnMut(&Cells<'_>),
    ) -> Result<Self, InputError> {
        if options.skip_footer > MAX_FOOTER_ROWS {
            return Err(InputError::Usage(format!("--skip-footer can be at most {MAX_FOOTER_ROWS}")));
        }
        let Some((layout, sheet)) = source.detect(options)? else { return Ok(Self::default()) };
        let declared = layout.declared_types(options)?;
        let column = |(name, kind): (&String, &Option<ColumnType>)| Column {
            name: name.clone(),
            kind: kind.unwrap_or(ColumnType::Text),
            omitted: false,
            decimal: DecimalMark::Point,
            has_quantities: false,
        };
        let mut plan = Self {
            delimiter: sheet.is_none().then(|| delimiter_name(layout.dialect.delimiter)),
            sheet,
            header_line: layout.header.as_ref().map(|header| header.line),
            columns: layout.names.iter().zip(&declared).map(column).collect(),
            notes: layout.notes.clone(),
            options: options.clone(),
            ..Self::default()
        };
        let (mut stats, mut unusual) = (vec![ColumnStats::default(); declared.len()], UnusualRows::default());
        let (mut rows, mut has_bare_nulls, mut scratch) = (0, false, Vec::new());
        unusual.footer = plan.for_each_row::<InputError>(source, &layout, &mut |row, kind| {
            if !unusual.observe(row, kind, &layout) {
                return Ok(());
            }
            for (index, (column, stats)) in plan.columns.iter().zip(&mut stats).enumerate().take(row.width()) {
                let Some(cell) = layout.rules.cell(row, index) else {
                    has_bare_nulls |= !layout.unnamed[index];
                    continue;
                };
                stats.observe(cell, row.line, &layout.rules);
                if cell.hint == Hint::Text && layout.rules.is_guarded(row, index) {
                    unusual.guarded.add(row.line, row.get(index).0);
                }
                if matches!(column.kind, ColumnType::Boolean | ColumnType::Json) && !column.is_null(cell, &layout.rules)
                {
                    scratch.clear();
                    column.write_json(cell, &mut scratch).map_err(|error| error.or_at(row.line))?;
                }
            }
            rows += 1;
            inspect(&Cells { row, layout: &layout });
            Ok(())
        })?;
        plan.rows = rows;
        unusual.report(&mut plan)?;
        if layout.rules.quoting == Quoting::All && !has_bare_nulls && options.nulls.is_none() {
            plan.is_empty_string_null = true;
            if stats.iter().any(|stats| stats.empty_strings > 0) {
                plan.notes.push("every cell is quoted, so \"\" is read as null (see --null)".into());
            }
        }
        plan.type_columns(&layout, &stats, &declared)?;
        plan.note_null_spellings(&stats, &declared);
        if plan.notes.len() > MAX_NOTES {
            let more = plan.notes.split_off(MAX_NOTES).len();
            plan.notes.push(format!("and {more} more notes"));
        }
        plan.layout = Some(layout);
        Ok(plan)
    }

    fn type_columns(
        &mut self,
        layout: &Layout,
        stats: &[ColumnStats],
        declared: &[Option<ColumnType>],
    ) -> Result<(), InputError> {
        let (given_mark, delimiter, mut marks) = (self.options.decimal, layout.dialect.delimiter, Vec::new());
        // Semicolons are the delimiter of the countries that write a decimal comma.
        let is_proof =
            |stats: &ColumnStats| stats.infer_type(None) == ColumnType::Number && stats.proves_decimal_comma();
        let may_have_lists = given_mark.is_none() && delimiter != b';' && !stats.iter().any(is_proof);
        for (index, (column, stats)) in self.columns.iter_mut().zip(stats).enumerate() {
            column.kind = declared[index].unwrap_or_else(|| stats.infer_type(given_mark));
            column.has_quantities = stats.has_quantities;
            column.omitted = layout.unnamed[index] && !stats.has_values();
            if layout.unnamed[index] && !column.omitted {
                self.notes.push(format!(
                    "column {} has no name in the header, and is named {}",
                    index + 1,
                    column.name
                ));
            }
            let may_be_lists = may_have_lists && declared[index].is_none();
            match column.kind {
                ColumnType::Number if may_be_lists && stats.required_mark(delimiter) == Some(DecimalMark::Comma) => {
                    column.kind = ColumnType::Text;
                    self.notes.extend(stats.explain_lists(&column.name));
                }
                ColumnType::Number => {
                    stats.check_numbers(&column.name, given_mark)?;
                    self.notes.extend(stats.explain_negatives(&column.name));
                    marks.extend(stats.required_mark(delimiter).filter(|mark| !marks.contains(mark)));
                }
                ColumnType::Text if declared[index].is_none() => {
                    self.notes.extend(stats.explain_text(&column.name, given_mark))
                }
                _ => {}
            }
        }
        let columns = self.columns.iter_mut().zip(stats).zip(declared);
        for ((column, stats), declared) in columns.filter(|((column, _), _)| column.kind == ColumnType::Number) {
            match given_mark.map_or_else(|| stats.choose_mark(&column.name, &marks, delimiter, &mut self.notes), Ok) {
                Ok(mark) => column.decimal = mark,
                Err(ambiguity) if declared.is_some() => return Err(ambiguity),
                Err(_) => {
                    column.kind = ColumnType::Text;
                    self.notes.push(stats.explain_ambiguity(&column.name));
                }
            }
            self.decimal_comma |= column.decimal == DecimalMark::Comma;
        }
        Ok(())
    }

    /// Adds one note for the columns in which cells such as `NA` are null, and one for those in which they are text.
    fn note_null_spellings(&mut self, stats: &[ColumnStats], declared: &[Option<ColumnType>]) {
        for (is_text, outcome) in [(false, "are read as null"), (true, "stay text")] {
            let is_affected = |index: &usize| match self.columns[*index].kind {
                ColumnType::Text => is_text && declared[*index].is_none(),
                ColumnType::Number | ColumnType::Boolean => !is_text,
                ColumnType::Json => false,
            };
            let found: Vec<(&str, &Tally)> = (0..stats.len())
                .filter(is_affected)
                .filter_map(|index| Some((self.columns[index].name.as_str(), stats[index].null_spellings()?)))
                .collect();
            let Some((_, first)) = found.first() else { continue };
            let names: Vec<String> = found.iter().take(10).map(|(name, _)| excerpt(name)).collect();
            let more = if found.len() > names.len() { " and others" } else { "" };
            self.notes.push(format!(
                "cells such as {} {outcome} in {}{more} (see --null)",
                first.example(),
                names.join(", ")
            ));
        }
    }

    /// Calls `visit` with each row between the header and the footer. Returns the rows of the footer.
    fn for_each_row<E: From<InputError>>(
        &self,
        source: &Source<'_>,
        layout: &Layout,
        visit: &mut dyn FnMut(&RawRow, RowKind) -> Result<(), E>,
    ) -> Result<Tally, E> {
        let mut held: VecDeque<RawRow> = VecDeque::new();
        let mut pass_on =
            |row: &RawRow| visit(row, classify(row, layout, &self.options).map_err(|error| error.or_at(row.line))?);
        source.for_each_row(layout, self.sheet.as_deref(), &mut |row| {
            if self.options.skip_footer == 0 || is_blank(row, layout, &self.options) {
                return pass_on(row);
            }
            held.push_back(row.clone());
            let is_full = held.len() as u64 > self.options.skip_footer;
            held.pop_front_if(|_| is_full).map_or(Ok(()), |row| pass_on(&row))
        })?;
        let mut footer = Tally::default();
        held.iter().for_each(|row| footer.add(row.line, filled(row).next().unwrap_or_default()));
        Ok(footer)
    }

    /// Returns the index of the column `name`. Case matters only where it tells two columns apart.
    ///
    /// # Errors
    ///
    /// Fails with the names of the columns if there is no such column.
    pub fn column(&self, name: &str) -> Result<usize, InputError> {
        find_column(self.layout.as_ref().map_or(&[], |layout| &layout.names), name)
    }

    /// Reads the table again, and calls `visit` with each data row.
    ///
    /// # Errors
    ///
    /// Fails if `visit` or the source fails, or if the table has changed since it was scanned.
    pub fn read<E: From<InputError>>(
        &self,
        source: &Source<'_>,
        mut visit: impl FnMut(&Row<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(layout) = &self.layout else { return Ok(()) };
        // Each field's index, and the JSON that precedes its value.
        let mut fields: Vec<(usize, Vec<u8>)> = Vec::new();
        for (index, column) in self.columns.iter().enumerate().filter(|(_, column)| !column.omitted) {
            let mut prefix = if fields.is_empty() { Vec::new() } else { vec![b','] };
            write_string(&column.name, &mut prefix);
            prefix.push(b':');
            fields.push((index, prefix));
        }
        let changed = || InputError::invalid("the file changed while it was being read");
        let (mut json, mut rows) = (Vec::new(), 0);
        self.for_each_row::<E>(source, layout, &mut |row, kind| {
            if kind != RowKind::Data {
                return Ok(());
            }
            rows += 1;
            if rows > self.rows {
                return Err(changed().or_at(row.line).into());
            }
            json.clear();
            json.push(b'{');
            for (index, prefix) in &fields {
                json.extend_from_slice(prefix);
                match self.cell(row, *index) {
                    Some(cell) => {
                        self.columns[*index].write_json(cell, &mut json).map_err(|_| changed().or_at(row.line))?
                    }
                    None => json.extend_from_slice(b"null"),
                }
            }
            json.push(b'}');
            visit(&Row { row, plan: self, json: &json })
        })?;
        if rows == self.rows { Ok(()) } else { Err(changed().into()) }
    }

    #[inline]
    fn cell<'a>(&self, row: &'a RawRow, index: usize) -> Option<Cell<'a>> {
        let (rules, column) = (&self.layout.as_ref()?.rules, self.columns.get(index)?);
        let is_null =
            |cell: &Cell<'_>| column.is_null(*cell, rules) || (self.is_empty_string_null && cell.text.is_empty());
        rules.cell(row, index).filter(|cell| !is_null(cell))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.sheet, &self.delimiter) {
            (Some(sheet), _) => write!(formatter, "sheet {}", excerpt(sheet))?,
            (None, Some(delimiter)) => write!(formatter, "delimiter {}", delimiter.escape_debug())?,
            (None, None) => return formatter.write_str("no rows"),
        }
        match self.header_line {
            Some(line) => write!(formatter, ", header in line {line}")?,
            None => formatter.write_str(", no header")?,
        }
        if self.decimal_comma {
            formatter.write_str(", decimal comma")?;
        }
        match self.columns.iter().filter(|column| !column.omitted).count() {
            1 => formatter.write_str(", 1 column"),
            count => write!(formatter, ", {count} columns"),
        }
    }
}

impl UnusualRows {
    /// Records `row`, and returns whether it is data.
    fn observe(&mut self, row: &RawRow, kind: RowKind, layout: &Layout) -> bool {
        match kind {
            RowKind::Blank => self.blank += 1,
            RowKind::Comment => self.comments.add(row.line, row.get(0).0),
            RowKind::RepeatedHeader => self.headers.add(row.line, row.get(0).0),
            RowKind::Data => {
                let label = total_label(row, layout);
                if let Some(label) = label {
                    self.totals.add(row.line, label);
                }
                if self.last.0 > 0 && row.line > self.last.0 + 1 && layout.names.len() > 2 && filled(row).count() == 1 {
                    self.detached = Some(row.line);
                }
                self.last = (row.line, label.is_some());
            }
        }
        kind == RowKind::Data
    }

    /// Adds notes to `plan`. Fails if the table ends with its only row of totals.
    fn report(&self, plan: &mut Plan) -> Result<(), InputError> {
        let (last_line, ends_with_totals) = self.last;
        if self.totals.any() && plan.rows > 1 && !plan.options.keep_all_rows {
            if ends_with_totals && self.totals.count == 1 {
                return Err(InputError::at(
                    last_line,
                    format_args!(
                        "the last row looks like a total of the others; pass --skip-footer {} to leave it out, or \
                         --keep-all-rows if it is data",
                        plan.options.skip_footer + 1
                    ),
                ));
            }
            plan.notes.push(format!("rows that look like totals are read as data, such as {}", self.totals.example()));
        }
        if self.detached == Some(last_line) {
            plan.notes.push(format!("line {last_line} looks like a footer, but is read as data (see --skip-footer)"));
        }
        let counted = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        for (rows, noun) in
            [(&self.comments, "comment"), (&self.headers, "repeated header"), (&self.footer, "footer row")]
        {
            if rows.any() {
                plan.notes.push(format!("skipped {}, starting with {}", counted(rows.count, noun), rows.example()));
            }
        }
        if self.guarded.any() {
            let (cells, example) = (counted(self.guarded.count, "cell"), self.guarded.example());
            plan.notes
                .push(format!("removed the formula guard of {cells}, such as {example} (see --keep-apostrophes)"));
        }
        if self.blank > 0 {
            plan.notes.push(format!("skipped {}", counted(self.blank, "blank row")));
        }
        Ok(())
    }
}
