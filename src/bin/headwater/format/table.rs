//! The mapping from records to the rows of a table.
//!
//! A [`Survey`] of the records determines the columns, and what the table would lose without metadata columns. The
//! resulting [`Table`] turns each record into cells.

use std::collections::{HashMap, HashSet};

use headwater::input::table::MAX_COLUMNS;

use crate::args::position::format_time;
use crate::exit::{Exit, Failure};
use crate::format::cell::Cell;
use crate::format::delimited::{is_ambiguous_in_quotes, is_zero_width, needs_quotes};
use crate::format::json_fields::Fields;
use crate::format::json_line::Line;
use crate::format::metadata::{self, CellType, CellTypes, LEADING, TRAILING, as_text};
use crate::format::xlsx;

/// The largest total size of the field names, which bounds the memory of a survey.
const MAX_NAME_BYTES: usize = 4 << 20;

/// A field, and the types of its values.
#[derive(Default)]
struct Column {
    name: String,
    has_text: bool,
    has_numbers: bool,
    has_booleans: bool,
    has_json: bool,
    /// Whether a string is like `1,5`.
    has_ambiguous_text: bool,
    /// Whether a number has too many digits for the file format, which therefore stores it as text.
    has_long_numbers: bool,
}

impl Column {
    /// Returns whether the column has only numbers or only booleans.
    fn is_typed(&self) -> bool {
        (self.has_numbers || self.has_booleans) && !self.loses_types()
    }

    /// Returns whether `import` would read `cell` back exactly, without changing the column's type.
    fn accepts(&self, cell: &Cell<'_>) -> bool {
        match cell {
            Cell::Empty => true,
            Cell::Number(_) if self.has_numbers => true,
            Cell::Boolean(_) if self.has_booleans => true,
            _ => !self.is_typed(),
        }
    }

    fn has_quoted_name(&self) -> bool {
        self.has_ambiguous_text || self.name.starts_with(|c: char| c.is_ascii_digit()) || !is_plain_name(&self.name)
    }

    /// Returns whether the column has values that `import`, which gives a column one type, would turn into strings.
    fn loses_types(&self) -> bool {
        let types = [self.has_text, self.has_numbers, self.has_booleans];
        self.has_json || self.has_long_numbers || types.into_iter().filter(|has| *has).count() > 1
    }
}

/// What a pass over the records has found.
#[derive(Default)]
pub(crate) struct Survey {
    is_workbook: bool,
    columns: Vec<Column>,
    positions: HashMap<String, usize>,
    name_bytes: usize,
    /// Whether the first record that is not a tombstone has a JSON object as its value.
    starts_with_object: Option<bool>,
    /// The smallest number of fields in an object.
    fewest_fields: Option<usize>,
    has_keys: bool,
    has_headers: bool,
    has_partitions: bool,
    has_binary: bool,
    /// Whether a key or a whole value is like `1,5`.
    has_ambiguous_text: bool,
    /// Whether the field columns alone would not show a record: a tombstone, a value that is not an object, or an object
    /// whose row would be blank or repeat the header.
    has_blank_rows: bool,
}

impl Survey {
    pub(crate) fn new(is_workbook: bool) -> Self {
        Self { is_workbook, ..Self::default() }
    }

    pub(crate) fn add(&mut self, line: &Line<'_>) -> Result<(), Failure> {
        let record = &line.record;
        self.has_keys |= record.key().is_some();
        self.has_headers |= record.headers().next().is_some();
        self.has_partitions |= line.partition != 0;
        let fields = fields(line, &self.columns);
        if !record.is_tombstone() {
            self.starts_with_object.get_or_insert(fields.is_some());
        }
        self.has_blank_rows |= fields.as_ref().is_none_or(|fields| self.is_skipped_by_import(fields));
        let whole = [record.key(), fields.is_none().then(|| record.value())];
        self.has_ambiguous_text |= whole.into_iter().flatten().filter_map(as_text).any(is_ambiguous_in_quotes);
        self.has_binary |= as_text(record.key().unwrap_or_default()).and(as_text(record.value())).is_none();
        let Some(Fields(fields)) = fields.filter(|_| self.starts_with_object == Some(true)) else { return Ok(()) };
        self.fewest_fields = Some(fields.len().min(self.fewest_fields.unwrap_or(usize::MAX)));
        for (index, (name, value)) in fields.into_iter().enumerate() {
            let position = match locate(&self.columns, &self.positions, &name, index) {
                Some(position) => position,
                None => self.add_column(&name).map_err(|reason| refusal(line, &reason))?,
            };
            let column = &mut self.columns[position];
            match Cell::from_json(value) {
                Cell::Empty => {}
                Cell::Text(text) => {
                    column.has_text = true;
                    column.has_ambiguous_text |= is_ambiguous_in_quotes(&text);
                }
                Cell::Quoted(_) | Cell::NotAvailable => column.has_text = true,
                Cell::Number(number) if self.is_workbook && !xlsx::holds_number(&number) => {
                    column.has_long_numbers = true
                }
                Cell::Number(_) => column.has_numbers = true,
                Cell::Boolean(_) => column.has_booleans = true,
                Cell::Json(_) => column.has_json = true,
            }
        }
        Ok(())
    }

    fn is_skipped_by_import(&self, fields: &Fields<'_>) -> bool {
        let cells = || fields.0.iter().map(|(name, json)| (name, Cell::from_json(json)));
        let is_blank = |cell: &Cell<'_>| match cell {
            Cell::Text(text) => self.is_workbook && text.chars().all(|c| c.is_whitespace() || is_zero_width(c)),
            cell => matches!(cell, Cell::Empty),
        };
        cells().all(|(_, cell)| is_blank(&cell))
            || (fields.0.len() > 1 && cells().all(|(name, cell)| matches!(cell, Cell::Text(text) if text == *name)))
    }

    fn add_column(&mut self, name: &str) -> Result<usize, String> {
        let (position, limit) = (self.columns.len(), MAX_COLUMNS - LEADING.len() - TRAILING.len());
        self.name_bytes += name.len();
        if position == limit || self.name_bytes > MAX_NAME_BYTES {
            return Err(format!(
                "a table holds at most {limit} different fields, with {} MiB of names",
                MAX_NAME_BYTES >> 20
            ));
        }
        self.positions.insert(name.into(), position);
        self.columns.push(Column { name: name.into(), ..Column::default() });
        Ok(position)
    }

    /// Chooses the columns, and returns them with notes for the user. The table gets metadata columns on request, or
    /// if a record would be lost without them.
    pub(crate) fn finish(self, wants_metadata: bool) -> (Table, Vec<String>) {
        let has_objects = self.starts_with_object == Some(true);
        let mut notes = Vec::new();
        let long_numbers = self.list_columns(|column| column.has_long_numbers);
        notes.extend(long_numbers.map(|names| format!("numbers that Excel would round are stored as text in {names}")));
        let needs_metadata = if has_objects { self.has_blank_rows } else { self.has_binary };
        let is_empty = self.starts_with_object.is_none() && !self.has_blank_rows;
        if !wants_metadata && needs_metadata {
            let cause = if has_objects { "are tombstones, not JSON objects, or without data" } else { "are binary" };
            notes.push(format!("added the columns of --metadata, because some records {cause}"));
        } else if !wants_metadata && !is_empty {
            notes.push(format!(
                "importing this table would not restore {}; pass --metadata to keep them, or export to a .jsonl file",
                self.losses(has_objects).join(", ")
            ));
        }
        (self.into_table(wants_metadata || needs_metadata), notes)
    }

    fn losses(&self, has_objects: bool) -> Vec<String> {
        let has_gaps = self.fewest_fields.is_some_and(|fewest| fewest < self.columns.len());
        let is_header_quoted = has_objects
            && !self.is_workbook
            && self
                .columns
                .iter()
                .all(|column| !column.is_typed() && (column.has_quoted_name() || needs_quotes(&column.name)));
        let losses = [
            (!has_objects, "the values (each row becomes a JSON object)"),
            (true, "timestamps"),
            (self.has_keys, "keys"),
            (self.has_headers, "headers"),
            (self.has_partitions, "partitions"),
            (has_gaps, "absent fields (they become null)"),
            (is_header_quoted, "text that looks like a number"),
        ];
        let mut losses: Vec<String> =
            losses.into_iter().filter(|(is_lost, _)| *is_lost).map(|(_, what)| what.into()).collect();
        let as_text = self.list_columns(Column::loses_types);
        losses.extend(as_text.map(|names| format!("the types in {names} (nested or mixed values)")));
        losses.extend(
            self.list_columns(|column| !is_plain_name(&column.name)).map(|names| format!("the name of {names}")),
        );
        losses
    }

    /// Names the first few columns that pass `test`, if any do.
    fn list_columns(&self, test: impl Fn(&Column) -> bool) -> Option<String> {
        let mut names = self.columns.iter().filter(|column| test(column)).map(|column| format!("{:?}", column.name));
        let first: Vec<String> = names.by_ref().take(5).collect();
        match (first.len(), names.count()) {
            (0, _) => None,
            (1, _) => Some(format!("column {}", first[0])),
            (_, 0) => Some(format!("columns {}", first.join(", "))),
            (_, more) => Some(format!("columns {} and {more} more", first.join(", "))),
        }
    }

    fn into_table(mut self, has_metadata: bool) -> Table {
        self.columns.retain(|column| !has_metadata || is_plain_name(&column.name));
        let shape = match self.starts_with_object {
            _ if has_metadata => Shape::Metadata,
            Some(true) => Shape::Fields,
            _ => Shape::TimeKeyValue,
        };
        let positions = self.columns.iter().map(|column| column.name.clone()).zip(0..).collect();
        Table { shape, columns: self.columns, positions, has_ambiguous_text: self.has_ambiguous_text }
    }
}

#[derive(Clone, Copy)]
enum Shape {
    /// One column per field.
    Fields,
    /// The columns `time`, `key` and `value`.
    TimeKeyValue,
    /// One column per field, and the metadata columns. Every record fits.
    Metadata,
}

/// The columns of a table.
pub(crate) struct Table {
    shape: Shape,
    columns: Vec<Column>,
    positions: HashMap<String, usize>,
    /// Whether the columns of keys and whole values may have text like `1,5`.
    has_ambiguous_text: bool,
}

impl Table {
    /// Chooses the columns for records that can be read only once, from the first of them.
    pub(super) fn for_stream(first: &Line<'_>, has_metadata: bool) -> Result<Self, Failure> {
        let mut survey = Survey::default();
        survey.add(first)?;
        if has_metadata {
            // Any later record may have such text.
            survey.has_ambiguous_text = true;
            survey.columns.iter_mut().for_each(|column| column.has_ambiguous_text = !column.is_typed());
        }
        Ok(survey.into_table(has_metadata))
    }

    pub(crate) fn has_metadata(&self) -> bool {
        matches!(self.shape, Shape::Metadata)
    }

    pub(crate) fn header(&self) -> Vec<Cell<'_>> {
        let fields = self.columns.iter().map(|column| {
            let name =
                if self.has_metadata() { metadata::column_name(&column.name) } else { column.name.as_str().into() };
            if column.has_quoted_name() { Cell::Quoted(name) } else { Cell::Text(name) }
        });
        let fixed = |name: &'static str| match name.trim_start_matches('_') {
            "key" | "value" if self.has_ambiguous_text => Cell::Quoted(name.into()),
            _ => Cell::text(name),
        };
        match self.shape {
            Shape::Fields => fields.collect(),
            Shape::TimeKeyValue => ["time", "key", "value"].map(fixed).into(),
            Shape::Metadata => LEADING.map(fixed).into_iter().chain(fields).chain(TRAILING.map(fixed)).collect(),
        }
    }

    /// Returns the cells of a record. Only a record that was not surveyed can fail to fit.
    pub(crate) fn row<'a>(&self, line: &Line<'a>) -> Result<Vec<Cell<'a>>, Failure> {
        let record = &line.record;
        let misfit = |reason: &str| {
            refusal(
                line,
                &format!("{reason}, and the first record set the columns; pass --metadata or use `headwater export`"),
            )
        };
        let mut cells = vec![Cell::Empty; self.columns.len()];
        match self.shape {
            Shape::Fields => {
                let fields = fields(line, &self.columns).ok_or_else(|| misfit("its value is not a JSON object"))?;
                for (index, (name, value)) in fields.0.into_iter().enumerate() {
                    let position = locate(&self.columns, &self.positions, &name, index)
                        .ok_or_else(|| misfit(&format!("its field {name:?} is new")))?;
                    // As quoted text, NA would turn the column's numbers into text too.
                    let is_missing = self.columns[position].has_numbers && value.get() == r#""NA""#;
                    cells[position] = if is_missing { Cell::NotAvailable } else { Cell::from_json(value) };
                }
                Ok(cells)
            }
            Shape::TimeKeyValue => {
                let cell = |bytes: Option<&'a [u8]>| match bytes.map(str::from_utf8) {
                    None => Ok(Cell::Empty),
                    Some(text) => text.map(Cell::text).map_err(|_| misfit("its key or value is not UTF-8")),
                };
                let value = (!record.is_tombstone()).then(|| record.value());
                Ok(vec![Cell::text(format_time(record.timestamp())), cell(record.key())?, cell(value)?])
            }
            Shape::Metadata => {
                let fits = |fields: &Fields<'_>| {
                    fields.0.iter().all(|(name, value)| {
                        self.positions.get(&**name).is_some_and(|at| self.columns[*at].accepts(&Cell::from_json(value)))
                    })
                };
                let fields = fields(line, &self.columns).filter(fits);
                let mut types = CellTypes::new();
                for (name, value) in fields.iter().flat_map(|fields| &fields.0) {
                    let position = self.positions[&**name];
                    let (cell, cell_type) = match Cell::from_json(value) {
                        Cell::Empty => (Cell::Empty, Some(CellType::Null)),
                        cell if matches!(cell, Cell::Text(_)) || self.columns[position].is_typed() => (cell, None),
                        // One bare number would make `import` read the column's strings as numbers or nulls too.
                        _ => (Cell::text(value.get()), Some(CellType::Json)),
                    };
                    types.extend(cell_type.map(|cell_type| (metadata::column_name(name), cell_type)));
                    cells[position] = cell;
                }
                Ok(metadata::surround(line, cells, fields.is_some(), types))
            }
        }
    }
}

/// Returns the fields of a record whose value is a JSON object on one line, without duplicate names.
fn fields<'a>(line: &Line<'a>, columns: &[Column]) -> Option<Fields<'a>> {
    let value = str::from_utf8(line.record.value()).ok()?;
    let may_be_object = value.starts_with('{') && value.ends_with('}') && !value.contains('\n');
    let fields: Fields<'a> = may_be_object.then(|| serde_json::from_str(value).ok())??;
    let names = fields.0.iter().map(|(name, _)| &**name);
    // Most records have the columns' names in the columns' order, which is cheaper to check.
    let is_unique = names.clone().eq(columns.iter().map(|column| column.name.as_str()))
        || names.collect::<HashSet<_>>().len() == fields.0.len();
    is_unique.then_some(fields)
}

/// Returns the position of the column `name`, which is probably `guess`.
fn locate(columns: &[Column], positions: &HashMap<String, usize>, name: &str, guess: usize) -> Option<usize> {
    if columns.get(guess).is_some_and(|column| column.name == name) {
        Some(guess)
    } else {
        positions.get(name).copied()
    }
}

/// Returns whether `import` keeps a column's name as it is.
fn is_plain_name(name: &str) -> bool {
    !name.is_empty()
        && name.trim() == name
        && !name.contains(|c: char| c.is_control() || is_zero_width(c) || matches!(c, '\u{a0}' | '\u{202f}'))
}

/// Returns the error for a record that a table cannot hold.
pub(crate) fn refusal(line: &Line<'_>, reason: &str) -> Failure {
    let Line { topic, partition, record } = line;
    let message = format!(
        "cannot write {topic}-{partition} at offset {} in a table: {reason}; --format json holds any record",
        record.offset()
    );
    Failure::new(Exit::Failed, "invalid_record", message)
}
