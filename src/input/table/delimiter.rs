//! Detects the delimiter from the first rows of a file.

use std::cmp::Reverse;

use super::cell::{filled, is_comment};
use super::number::is_number;
use super::options::NO_DELIMITER;
use super::split::{Dialect, RawRow, split_row};
use crate::common::sorted::SortedMap;
use crate::input::error::InputError;

/// The number of rows from which the layout is detected.
pub(super) const SAMPLE_ROWS: usize = 500;

/// The delimiters that are detected. Of two that fit equally well the earlier wins, because it is rarer in text.
const CANDIDATES: [u8; 4] = *b"\t;,|";

/// The start of a file, as text.
#[derive(Clone, Copy)]
pub(super) struct TextSample<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) is_complete: bool,
    pub(super) first_line: u64,
}

/// The first rows of a file, in one dialect.
pub(super) struct SplitSample {
    pub(super) rows: Vec<RawRow>,
    /// The offset and the line of each row, and then of what follows the last one.
    pub(super) starts: Vec<(usize, u64)>,
    /// The error that ended the sample.
    pub(super) error: Option<InputError>,
}

impl TextSample<'_> {
    pub(super) fn split(&self, dialect: Dialect) -> SplitSample {
        let (mut offset, mut line, mut filled_rows) = (0, self.first_line, 0);
        let mut sample = SplitSample { rows: Vec::new(), starts: vec![(offset, line)], error: None };
        let mut row = RawRow::default();
        while filled_rows < SAMPLE_ROWS {
            match split_row(&dialect, &self.bytes[offset..], self.is_complete, &mut row) {
                Ok(Some(length)) => offset += length,
                Ok(None) => break,
                Err(error) => {
                    sample.error = Some(error.or_at(line));
                    break;
                }
            }
            row.line = line;
            line += row.line_breaks();
            // One blank row stands for a run of them, so that they cannot fill the sample.
            let is_blank = |row: &RawRow| filled(row).next().is_none();
            if is_blank(&row) && sample.rows.last().is_some_and(is_blank) {
                continue;
            }
            filled_rows += usize::from(!is_blank(&row));
            sample.rows.push(row.clone());
            sample.starts.push((offset, line));
        }
        sample
    }

    /// Returns the delimiter that gives the most rows the same width, or [`NO_DELIMITER`] for a single column.
    pub(super) fn detect_delimiter(&self, quote: Option<u8>) -> u8 {
        let scores = CANDIDATES.into_iter().enumerate().filter_map(|(rank, delimiter)| {
            Some((score(&self.split(Dialect { delimiter, quote }), delimiter)?, Reverse(rank), delimiter))
        });
        scores.max().map_or(NO_DELIMITER, |(_, _, delimiter)| delimiter)
    }
}

/// Rates how well `delimiter` splits the sample. Returns `None` if the rows are better read as one column.
fn score(sample: &SplitSample, delimiter: u8) -> Option<(bool, usize, usize)> {
    let mut rows: Vec<&RawRow> = sample.rows.iter().filter(|row| filled(row).next().is_some()).collect();
    let (width, _) = most_common(
        rows.iter().filter(|row| !is_comment(row) || rows.len() == 1).map(|row| row.width()).filter(|&width| width > 1),
    )
    .or_else(|| most_common(rows.iter().map(|row| row.width())).filter(|&(width, _)| width > 1))?;
    rows.retain(|row| !is_comment(row) || row.width() == width);
    let first = rows.iter().position(|row| row.width() > 1)?;
    let count = rows.iter().filter(|row| row.width() == width).count();
    let is_decimal =
        |row: &&RawRow| row.width() == 1 || is_number(&row.iter().map(|(text, _)| text).collect::<Vec<_>>().join(","));
    // Lines without the delimiter are titles only if a table follows them.
    if first > 0 {
        let is_table = (count >= 2 || sample.error.is_some()) && count * 4 >= (rows.len() - first) * 3;
        let has_one_footer = count >= 2 && count + 1 == rows.len() - first;
        if !(is_table || has_one_footer) || (delimiter == b',' && rows[first..].iter().all(is_decimal)) {
            return None;
        }
    }
    // A delimiter that splits the first line and the next beats one that is only frequent in the cells.
    let splits_from_start = first == 0 && rows.get(1).is_none_or(|row| row.width() > 1) && count * 2 >= rows.len();
    Some((splits_from_start, count, width))
}

/// Returns the most common width and its count. Of two that are equally common, the earlier wins.
pub(super) fn most_common(widths: impl Iterator<Item = usize>) -> Option<(usize, usize)> {
    let mut counts = SortedMap::new();
    for (index, width) in widths.enumerate() {
        counts.entry(width).or_insert((0, Reverse(index))).0 += 1;
    }
    counts.into_iter().max_by_key(|&(_, rank)| rank).map(|(width, (count, _))| (width, count))
}
