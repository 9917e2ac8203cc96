//! Turns single rows into JSON objects, for a file whose later rows are not written yet.

use super::cell::{Cell, Hint, parse_boolean, trim};
use super::column::{Column, write_string};
use super::filter::{RowKind, classify};
use super::layout::Layout;
use super::number::{Number, is_plain_integer};
use super::options::{ColumnType, DecimalMark, TableOptions};
use super::split::RawRow;
use crate::input::error::InputError;

/// An encoder of rows as JSON objects that needs no pass over the whole file.
///
/// A column with a declared type has that type. So has one with a guessed type, but a cell that does not fit
/// the guess stays text. In the others each cell has its own: a number if it has no leading zero and cannot be a code, a
/// boolean, or else text. The decimal mark is the point unless the options set it.
#[derive(Clone, Debug)]
pub struct RowEncoder {
    layout: Layout,
    options: TableOptions,
    columns: Vec<(Column, Typing)>,
}

/// Where the type of a column comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Typing {
    Declared,
    Guessed,
    ByCell,
}

impl RowEncoder {
    /// Creates an encoder for the rows below the header of `layout`.
    ///
    /// # Errors
    ///
    /// Fails if `options` declare the type of a column that does not exist.
    pub fn new(layout: &Layout, options: &TableOptions) -> Result<Self, InputError> {
        let decimal = options.decimal.unwrap_or(DecimalMark::Point);
        let columns = layout.names.iter().zip(layout.declared_types(options)?).map(|(name, kind)| {
            (
                Column {
                    name: name.clone(),
                    kind: kind.unwrap_or(ColumnType::Text),
                    omitted: false,
                    decimal,
                    has_quantities: false,
                },
                if kind.is_some() { Typing::Declared } else { Typing::ByCell },
            )
        });
        Ok(Self { layout: layout.clone(), options: options.clone(), columns: columns.collect() })
    }

    /// Gives the columns without a declared type the types that they have in a `sample` of the rows.
    pub(crate) fn guess(&mut self, sample: &[Column]) {
        for ((column, typing), seen) in self.columns.iter_mut().zip(sample) {
            if *typing != Typing::Declared && !seen.omitted {
                column.kind = seen.kind;
                column.has_quantities = seen.has_quantities;
                *typing = Typing::Guessed;
            }
        }
    }

    /// Appends `row` to `json` as an object. Returns false for a blank row, a comment and a repeated header.
    ///
    /// # Errors
    ///
    /// Fails, and appends nothing, if the row has the wrong number of cells or a cell lacks its declared type.
    pub fn encode(&self, row: &RawRow, json: &mut Vec<u8>) -> Result<bool, InputError> {
        self.encode_noting_misfits(row, json, &mut Vec::new())
    }

    /// Does [`encode`](Self::encode). Fills the empty `misfits` with the names of the columns whose cells have stayed text
    /// against their guessed type, as a JSON array. It stays empty if there are none.
    ///
    /// # Errors
    ///
    /// As [`encode`](Self::encode).
    pub(crate) fn encode_noting_misfits(
        &self,
        row: &RawRow,
        json: &mut Vec<u8>,
        misfits: &mut Vec<u8>,
    ) -> Result<bool, InputError> {
        if classify(row, &self.layout, &self.options)? != RowKind::Data {
            return Ok(false);
        }
        let start = json.len();
        json.push(b'{');
        for (index, (column, typing)) in self.columns.iter().enumerate() {
            let cell = self.cell(row, index);
            if self.layout.unnamed[index] && cell.is_none_or(|cell| cell.text.is_empty()) {
                continue;
            }
            if json.len() > start + 1 {
                json.push(b',');
            }
            write_string(&column.name, json);
            json.push(b':');
            match (cell, typing) {
                (None, _) => json.extend_from_slice(b"null"),
                (Some(cell), Typing::Declared) => {
                    column.write_json(cell, json).inspect_err(|_| json.truncate(start))?
                }
                (Some(cell), Typing::Guessed) => {
                    if !column.write_if_fitting(cell, json) {
                        write_string(cell.text, json);
                        misfits.push(if misfits.is_empty() { b'[' } else { b',' });
                        write_string(&column.name, misfits);
                    }
                }
                (Some(cell), Typing::ByCell) => write_inferred(cell, column.decimal, json),
            }
        }
        json.push(b'}');
        if !misfits.is_empty() {
            misfits.push(b']');
        }
        Ok(true)
    }

    fn cell<'a>(&self, row: &'a RawRow, index: usize) -> Option<Cell<'a>> {
        let (rules, (column, _)) = (&self.layout.rules, self.columns.get(index)?);
        rules.cell(row, index).filter(|cell| !column.is_null(*cell, rules))
    }
}

fn write_inferred(cell: Cell<'_>, mark: DecimalMark, json: &mut Vec<u8>) {
    let text = trim(cell.text);
    // Without the rest of the column, nothing shows that the comma of 1,234 separates thousands.
    let is_certain = |number: &Number<'_>| {
        !number.is_padded() && !number.may_be_code() && (mark == DecimalMark::Comma || !text.contains(','))
    };
    if cell.hint == Hint::Text {
        write_string(cell.text, json);
    } else if is_plain_integer(text) {
        json.extend_from_slice(text.as_bytes());
    } else if let Some(number) = Number::parse(text, mark).filter(is_certain) {
        number.write_json(json);
    } else if let Some(value) = parse_boolean(text) {
        json.extend_from_slice(if value { b"true" } else { b"false" });
    } else {
        write_string(cell.text, json);
    }
}
