//! Estimates the memory that an ods file needs, before it is loaded.
//!
//! The format stores a run of equal rows or cells once, with a count. `calamine` expands each sheet to the rectangle
//! around its values, so a file of one kilobyte can take gigabytes. It also drops the cells beyond Excel's last row and
//! column without an error.

use std::io::{self, BufRead};

use memchr::memmem;

use super::split::MAX_COLUMNS;

/// The number of rows that `calamine` reads of a sheet.
pub(super) const MAX_ROWS: u64 = 1 << 20;
/// The size of a loaded cell without its text.
const CELL_BYTES: u64 = 32;

/// Returns whether the sheets in `content`, a `content.xml`, can be loaded whole and take at most `limit` bytes.
pub(super) fn fits(mut content: impl BufRead, limit: u64) -> io::Result<bool> {
    // The rows and columns so far, the counts of the current ones, and the rectangle that holds the sheet's values.
    let (mut rows, mut columns, mut row_count, mut cell_count, mut height, mut width) = (0, 0, 1, 0, 0, 0);
    let (mut bytes, mut piece) = (0_u64, Vec::new());
    // XML escapes every `<` that does not start a tag, so a piece is one tag and the text that follows it.
    while content.read_until(b'<', &mut piece)? > 0 {
        let name = piece.split(|byte| byte.is_ascii_whitespace() || b"/>".contains(byte)).next().unwrap_or_default();
        let mut text_bytes = piece.iter().rev().take_while(|byte| **byte != b'>').count() as u64;
        match name {
            b"table:table" => (rows, height, width, cell_count) = (0, 0, 0, 0),
            b"table:table-row" => {
                row_count = count(&piece, "table:number-rows-repeated");
                (rows, columns, cell_count) = (rows + row_count, 0, 0);
            }
            b"table:table-cell" | b"table:covered-table-cell" => {
                let repeats = count(&piece, "table:number-columns-repeated");
                let has_value =
                    [&b"office:"[..], b"table:formula"].iter().any(|key| memmem::find(&piece, key).is_some());
                columns += repeats;
                cell_count = if has_value { repeats } else { 0 };
                if has_value {
                    if rows > MAX_ROWS || columns > MAX_COLUMNS as u64 {
                        return Ok(false);
                    }
                    let area = height * width;
                    (height, width) = (rows, width.max(columns));
                    bytes += (height * width - area) * CELL_BYTES;
                    // A formula or a string can be an attribute.
                    text_bytes =
                        piece.split(|byte| *byte == b'"').skip(1).step_by(2).map(|text| text.len() as u64).sum();
                }
            }
            b"text:s" => text_bytes += count(&piece, "text:c"),
            _ => {}
        }
        bytes = bytes.saturating_add(text_bytes.saturating_mul(row_count).saturating_mul(cell_count));
        if bytes > limit {
            return Ok(false);
        }
        piece.clear();
    }
    Ok(true)
}

/// Returns the count in the attribute `name` of `tag`: 1 if it is absent, and a huge one if it is not a number.
fn count(tag: &[u8], name: &str) -> u64 {
    let Some(start) = memmem::find(tag, name.as_bytes()) else { return 1 };
    let value = tag[start..].split(|byte| matches!(byte, b'"' | b'\'')).nth(1);
    value.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(u32::MAX).into()
}
