//! The layout of a table: its dialect, its column names and where its data starts.

use super::cell::{CellRules, Quoting, excerpt, filled, is_comment};
use super::delimiter::{TextSample, most_common};
use super::header::{HeaderSearch, make_unique, written_name};
use super::options::{ColumnType, Quote, TableOptions};
use super::split::{BYTE_ORDER_MARK, Dialect, RawRow, line_end_length};
use crate::input::error::InputError;

/// What the first rows of a table say about the rest.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The delimiter and the quote.
    pub dialect: Dialect,
    /// The column names, which are unique and not empty.
    pub names: Vec<String>,
    /// The number of bytes before the first data row.
    pub data_start: usize,
    /// The line at `data_start`, counted from 1.
    pub data_line: u64,
    /// What was skipped or renamed, for the user.
    pub notes: Vec<String>,
    pub(super) header: Option<RawRow>,
    /// For each column, whether the header leaves it without a name.
    pub(super) unnamed: Vec<bool>,
    /// The usual number of cells in a data row. It exceeds the number of names if rows end with a delimiter.
    pub(super) row_width: usize,
    pub(super) rules: CellRules,
    pub(super) is_sheet: bool,
}

impl Layout {
    /// Detects the layout from `sample`, the start of a file in UTF-8. `is_complete` says that it is the whole file.
    ///
    /// Returns `None` if the sample has no rows, or is incomplete and has no data row yet.
    ///
    /// # Errors
    ///
    /// Fails if the first rows are malformed, if the header is ambiguous, or if `options` do not fit the file.
    pub(crate) fn detect(sample: &[u8], is_complete: bool, options: &TableOptions) -> Result<Option<Self>, InputError> {
        let mut text =
            TextSample { bytes: sample.strip_prefix(BYTE_ORDER_MARK).unwrap_or(sample), is_complete, first_line: 1 };
        let declared = match *text.bytes {
            [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter @ ..0x80, b'\r' | b'\n', ..]
            | [b'"', b's', b'e', b'p', b'=', delimiter @ ..0x80, b'"', b'\r' | b'\n', ..] => Some(delimiter),
            _ => None,
        };
        for _ in 0..options.skip_rows.unwrap_or(0).max(declared.is_some().into()) {
            let Some(end) = memchr::memchr2(b'\n', b'\r', text.bytes) else { return Ok(None) };
            text.bytes = &text.bytes[end + line_end_length(&text.bytes[end..])..];
            text.first_line += 1;
        }
        let quote = match options.quote.unwrap_or(Quote::Char(b'"')) {
            Quote::Char(quote) => Some(quote),
            Quote::None => None,
        };
        let delimiter = options.delimiter.or(declared).unwrap_or_else(|| text.detect_delimiter(quote));
        if Some(delimiter) == quote || !delimiter.is_ascii() || quote.is_some_and(|quote| !quote.is_ascii()) {
            return Err(InputError::Usage("the delimiter and the quote must be different ASCII characters".into()));
        }
        let dialect = Dialect { delimiter, quote };
        let split = text.split(dialect);
        let Some(mut layout) = Self::from_rows(&split.rows, dialect, false, options)? else {
            return split.error.map_or(Ok(None), Err);
        };
        let skipped = split.rows.iter().take_while(|row| row.line < layout.data_line).count();
        if !is_complete && split.error.is_none() && split.rows[skipped..].iter().all(|row| filled(row).next().is_none())
        {
            return Ok(None);
        }
        let (offset, line) = split.starts[skipped];
        (layout.data_start, layout.data_line) = (sample.len() - text.bytes.len() + offset, line);
        Ok(Some(layout))
    }

    /// Detects the layout from the first rows of a file or a sheet. Leaves `data_start` at zero.
    pub(super) fn from_rows(
        rows: &[RawRow],
        dialect: Dialect,
        is_sheet: bool,
        options: &TableOptions,
    ) -> Result<Option<Self>, InputError> {
        let rows: Vec<&RawRow> = rows.iter().filter(|row| filled(row).next().is_some()).collect();
        let Some(widest) = rows.iter().map(|row| row.width()).max() else { return Ok(None) };
        let widths = rows.iter().filter(|row| !is_comment(row)).map(|row| row.width()).filter(|&width| width > 1);
        let width = most_common(widths).filter(|_| !is_sheet).map_or(widest, |(width, _)| width);
        let full_rows: Vec<&RawRow> = rows.iter().copied().filter(|row| row.width() == width).collect();
        let mut rules = CellRules::new(Quoting::detect(&full_rows, dialect), dialect, options);
        let search = HeaderSearch { rows: &rows, rules: &rules, width, is_sheet };
        let start = search.table_start(options)?;
        let header = search.is_header(start, options)?.then_some(rows[start]);

        let mut notes = Vec::new();
        let first_text = |row: &RawRow| excerpt(filled(row).next().unwrap_or_default());
        if start > 0 {
            let (line, title) = (rows[start].line, first_text(rows[0]));
            notes.push(format!(
                "skipped the title or comments above line {line}, starting with {title} (see --skip-rows)"
            ));
        }
        let mut data = start + usize::from(header.is_some());
        if header.is_some() && !options.keep_all_rows && data < rows.len() && search.is_subheader(data) {
            let (line, text) = (rows[data].line, first_text(rows[data]));
            notes.push(format!("skipped line {line}, a row of units or dashes such as {text} (see --keep-all-rows)"));
            data += 1;
        }
        // A sheet's rows end at their last value, so any of them can be the widest.
        let table_width = rows[start..].iter().map(|row| row.width()).max().filter(|_| is_sheet);
        let mut names: Vec<String> = (0..table_width.unwrap_or(rows[start].width()))
            .map(|index| header.map(|header| written_name(header, index, &rules)).unwrap_or_default())
            .collect();
        if !options.columns.is_empty() {
            let is_used = |index: &usize| rows[start..].iter().any(|row| rules.written(row, *index).is_some());
            let used = (0..names.len()).rfind(is_used).map_or(0, |last| last + 1);
            if options.columns.len() < used || (options.columns.len() > names.len() && !is_sheet && !options.pad_rows) {
                let (given, line, found) = (options.columns.len(), rows[start].line, names.len());
                return Err(InputError::Usage(format!(
                    "--columns has {given} names, but line {line} has {found} fields"
                )));
            }
            names.clone_from(&options.columns);
        }
        let unnamed = names.iter().map(|name| name.is_empty() && header.is_some()).collect();
        make_unique(&mut names, &mut notes);
        if let Some(header) = header {
            rules.set_header(header, dialect);
        }
        Ok(Some(Self {
            dialect,
            data_start: 0,
            data_line: if header.is_some() { rows[data - 1].line + 1 } else { rows[start].line },
            notes,
            header: header.cloned(),
            unnamed,
            row_width: most_common(rows[data..].iter().map(|row| row.width())).map_or(names.len(), |(width, _)| width),
            names,
            rules,
            is_sheet,
        }))
    }

    /// Returns the type that `options` set for each column.
    pub(super) fn declared_types(&self, options: &TableOptions) -> Result<Vec<Option<ColumnType>>, InputError> {
        let mut types = vec![options.all_text.then_some(ColumnType::Text); self.names.len()];
        for (name, kind) in &options.types {
            types[find_column(&self.names, name)?] = Some(*kind);
        }
        Ok(types)
    }
}

/// Returns the index of `name` in `names`. Case and outer spaces matter only where they tell two columns apart.
pub(super) fn find_column(names: &[String], name: &str) -> Result<usize, InputError> {
    let folded = name.trim().to_lowercase();
    let mut similar = (0..names.len()).filter(|&index| names[index].trim().to_lowercase() == folded);
    let only_similar = similar.next().filter(|_| similar.next().is_none());
    names.iter().position(|known| known == name).or(only_similar).ok_or_else(|| {
        let known: Vec<String> = names.iter().take(100).map(|name| name.escape_debug().take(60).collect()).collect();
        InputError::Usage(format!("column {name:?} does not exist; the columns are {}", known.join(", ")))
    })
}
