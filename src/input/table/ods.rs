//! Finds out what `calamine` does not tell about an ods file: the memory that it needs, and its numbers with leading zeros.
//!
//! The format stores a run of equal rows or cells once, with a count. `calamine` expands each sheet to the rectangle
//! around its values, so a file of one kilobyte can take gigabytes. It also drops the cells beyond Excel's last row and
//! column without an error.

use std::collections::HashMap;
use std::io::{self, BufRead};
use std::ops::Range;

use memchr::memmem;

use super::padding::Padding;
use super::split::MAX_COLUMNS;

/// The number of rows that `calamine` reads of a sheet.
pub(super) const MAX_ROWS: u64 = 1 << 20;
/// The size of a loaded cell without its text.
const CELL_BYTES: u64 = 32;
/// The most digits to which a style can pad a number.
const PADDED_DIGITS_MAX: u64 = 64;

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
    // Programs other than spreadsheets may store no such text. For them: the padding of each style, and that of the current cell.
    let (mut styles, mut style, mut styled) = (HashMap::<Vec<u8>, Padding>::new(), Vec::new(), Padding::default());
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
                styled = attribute(&piece, "table:style-name")
                    .and_then(|name| styles.get(name))
                    .copied()
                    .unwrap_or_default();
                shown = attribute(&piece, "office:value=").map(|_| Vec::new());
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
            b"number:number-style" => style = attribute(&piece, "style:name").unwrap_or_default().into(),
            b"number:number" if attribute(&piece, "number:decimal-places").is_none_or(|places| places == b"0") => {
                let digits = count(&piece, "number:min-integer-digits").min(PADDED_DIGITS_MAX) as usize;
                styles.insert(std::mem::take(&mut style), Padding::of(&"0".repeat(digits)));
            }
            b"style:style" => {
                let padding = attribute(&piece, "style:data-style-name").and_then(|name| styles.get(name)).copied();
                styles.extend(attribute(&piece, "style:name").map(Vec::from).zip(padding));
            }
            // A comment has paragraphs too, which come before the cell's own.
            b"text:p" => shown.iter_mut().for_each(Vec::clear),
            b"text:s" => text_bytes += count(&piece, "text:c"),
            _ => {}
        }
        let is_empty_element = || piece.rsplit(|byte| *byte == b'>').nth(1).is_some_and(|tag| tag.ends_with(b"/"));
        if piece.starts_with(b"/table:table-cell") || name == b"table:table-cell" && is_empty_element() {
            let padding = match shown.take() {
                Some(shown) if shown.iter().any(u8::is_ascii_digit) => Padding::of_shown(&shown),
                Some(_) => styled,
                None => Padding::default(),
            };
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

fn attribute<'a>(tag: &'a [u8], name: &str) -> Option<&'a [u8]> {
    tag[memmem::find(tag, name.as_bytes())?..].split(|byte| matches!(byte, b'"' | b'\'')).nth(1)
}

/// Returns the count in the attribute `name` of `tag`: 1 if it is absent, and a huge one if it is not a number.
fn count(tag: &[u8], name: &str) -> u64 {
    let parse = |digits| str::from_utf8(digits).ok()?.parse().ok();
    attribute(tag, name).map_or(1, |digits| parse(digits).unwrap_or(u32::MAX).into())
}
