//! Finds out what `calamine` does not tell about an ods file: the memory that it needs, and its numbers with leading zeros.
//!
//! The format stores a run of equal rows or cells once, with a count. `calamine` expands each sheet to the rectangle
//! around its values, so a file of one kilobyte can take gigabytes. It also drops the cells beyond Excel's last row and
//! column without an error.

use std::io::{self, BufRead};
use std::ops::Range;

use memchr::memmem;

use super::padding::Padding;
use super::split::MAX_COLUMNS;

/// The number of rows that `calamine` reads of a sheet.
pub(super) const MAX_ROWS: u64 = 1 << 20;
/// The size of a loaded cell without its text.
const CELL_BYTES: u64 = 32;

/// The numbers of a sheet that are shown with leading zeros, as rows and columns in the order of the file.
#[derive(Default)]
pub(super) struct PaddedCells(Vec<(Range<u64>, Range<u64>, Padding)>);

impl PaddedCells {
    /// Returns the padding of the cell in a row and a column, counted from 0.
    pub(super) fn at(&self, (row, column): (u32, u32)) -> Padding {
        let (row, column) = (u64::from(row), u64::from(column));
        let index =
            self.0.partition_point(|(rows, columns, _)| rows.end <= row || rows.start <= row && columns.end <= column);
        let found = self.0.get(index).filter(|(rows, columns, _)| rows.contains(&row) && columns.contains(&column));
        found.map(|(_, _, padding)| *padding).unwrap_or_default()
    }
}

/// Returns the padded numbers of each sheet in `content`, a `content.xml`. Returns `None` unless the sheets can be loaded whole
/// and take at most `limit` bytes.
pub(super) fn survey(mut content: impl BufRead, limit: u64) -> io::Result<Option<Vec<PaddedCells>>> {
    let mut sheets: Vec<PaddedCells> = Vec::new();
    // The text with which the current cell is shown, if it has a number.
    let mut shown: Option<Vec<u8>> = None;
    // The rows and columns so far, the counts of the current ones, and the rectangle that holds the sheet's values.
    let (mut rows, mut columns, mut row_count, mut cell_count, mut height, mut width) = (0, 0, 1, 0, 0, 0);
    let (mut bytes, mut piece) = (0_u64, Vec::new());
    // XML escapes every `<` that does not start a tag, so a piece is one tag and the text that follows it.
    while content.read_until(b'<', &mut piece)? > 0 {
        let name = piece.split(|byte| byte.is_ascii_whitespace() || b"/>".contains(byte)).next().unwrap_or_default();
        let mut text_bytes = piece.iter().rev().take_while(|byte| **byte != b'>').count() as u64;
        match name {
            b"table:table" => {
                (rows, height, width, cell_count) = (0, 0, 0, 0);
                sheets.push(PaddedCells::default());
            }
            b"table:table-row" => {
                row_count = count(&piece, "table:number-rows-repeated");
                (rows, columns, cell_count) = (rows + row_count, 0, 0);
            }
            b"table:table-cell" | b"table:covered-table-cell" => {
                let repeats = count(&piece, "table:number-columns-repeated");
                let has_value =
                    [&b"office:"[..], b"table:formula"].iter().any(|key| memmem::find(&piece, key).is_some());
                columns += repeats;
                shown = memmem::find(&piece, b"office:value=").map(|_| Vec::new());
                cell_count = if has_value { repeats } else { 0 };
                if has_value {
                    if rows > MAX_ROWS || columns > MAX_COLUMNS as u64 {
                        return Ok(None);
                    }
                    let area = height * width;
                    (height, width) = (rows, width.max(columns));
                    bytes += (height * width - area) * CELL_BYTES;
                    // A formula or a string can be an attribute.
                    text_bytes =
                        piece.split(|byte| *byte == b'"').skip(1).step_by(2).map(|text| text.len() as u64).sum();
                }
            }
            // A comment has paragraphs too, which come before the cell's own.
            b"text:p" => shown.iter_mut().for_each(Vec::clear),
            b"text:s" => text_bytes += count(&piece, "text:c"),
            _ => {}
        }
        if piece.starts_with(b"/table:table-cell") {
            let padding = Padding::of_shown(&shown.take().unwrap_or_default());
            if let Some(sheet) = sheets.last_mut().filter(|_| padding.has_zeros()) {
                sheet.0.push((
                    rows.saturating_sub(row_count)..rows,
                    columns.saturating_sub(cell_count)..columns,
                    padding,
                ));
            }
        } else if let Some(shown) = &mut shown {
            shown.extend(piece.rsplit(|byte| *byte == b'>').next().unwrap_or_default());
        }
        bytes = bytes.saturating_add(text_bytes.saturating_mul(row_count).saturating_mul(cell_count));
        if bytes > limit {
            return Ok(None);
        }
        piece.clear();
    }
    Ok(Some(sheets))
}

/// Returns the count in the attribute `name` of `tag`: 1 if it is absent, and a huge one if it is not a number.
fn count(tag: &[u8], name: &str) -> u64 {
    let Some(start) = memmem::find(tag, name.as_bytes()) else { return 1 };
    let value = tag[start..].split(|byte| matches!(byte, b'"' | b'\'')).nth(1);
    value.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(u32::MAX).into()
}
