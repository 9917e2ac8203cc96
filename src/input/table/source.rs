//! Reads the rows of a text file or a workbook, as often as the caller needs them.

use std::io::{self, Read};

use super::layout::Layout;
use super::options::TableOptions;
use super::split::{MAX_ROW_BYTES, RawRow, split_row};
use super::stray_quotes;
#[cfg(feature = "cli")]
use super::workbook::{self, ReadSeek};
use crate::input::error::InputError;
#[cfg(feature = "cli")]
use crate::input::zip_times::SameTimes;

/// The number of bytes that are read at a time, unless a row is longer.
const CHUNK_BYTES: usize = 256 << 10;

/// A function that opens a table. It is called several times, and must deliver the same content each time.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    /// Delimited text in UTF-8.
    Text(&'a dyn Fn() -> Result<Box<dyn Read + 'a>, InputError>),
    /// An xlsx, xlsb, xls or ods file.
    #[cfg(feature = "cli")]
    Workbook(&'a dyn Fn() -> Result<Box<dyn ReadSeek + 'a>, InputError>),
}

impl Source<'_> {
    /// Returns the table's layout and, for a workbook, the name of its sheet. Returns `None` if there are no rows.
    pub(super) fn detect(&self, options: &TableOptions) -> Result<Option<(Layout, Option<String>)>, InputError> {
        match self {
            Self::Text(_) if options.sheet.is_some() => {
                Err(InputError::Usage("--sheet needs a workbook, but the file is text".into()))
            }
            Self::Text(open) => Ok(detect_text(&mut open()?, options)?.map(|layout| (layout, None))),
            #[cfg(feature = "cli")]
            Self::Workbook(open) => workbook::detect(Box::new(SameTimes::new(open()?)?), options),
        }
    }

    /// Calls `visit` with each row below the header.
    #[cfg_attr(not(feature = "cli"), allow(unused_variables, reason = "only workbooks have sheets"))]
    pub(super) fn for_each_row<E: From<InputError>>(
        &self,
        layout: &Layout,
        sheet: Option<&str>,
        visit: &mut dyn FnMut(&RawRow) -> Result<(), E>,
    ) -> Result<(), E> {
        match self {
            Self::Text(open) => for_each_text_row(&mut open()?, layout, visit),
            #[cfg(feature = "cli")]
            Self::Workbook(open) => workbook::for_each_row(
                Box::new(SameTimes::new(open()?).map_err(InputError::from)?),
                sheet.unwrap_or_default(),
                layout.data_line,
                visit,
            ),
        }
    }
}

/// Appends a chunk to `buffer`, or doubles it, so that a long row is parsed only a few times. Returns true at the end.
fn fill(input: &mut dyn Read, buffer: &mut Vec<u8>) -> Result<bool, InputError> {
    let wanted = buffer.len().max(CHUNK_BYTES);
    buffer.reserve(wanted);
    Ok(input.take(wanted as u64).read_to_end(buffer)? < wanted)
}

fn detect_text(input: &mut dyn Read, options: &TableOptions) -> Result<Option<Layout>, InputError> {
    let mut sample = Vec::new();
    while sample.len() <= 2 * MAX_ROW_BYTES {
        let at_end = fill(input, &mut sample)?;
        let layout = Layout::detect(&sample, at_end, options)?;
        layout.iter().try_for_each(|layout| check_header(layout, options))?;
        if at_end || layout.is_some() {
            return Ok(layout);
        }
    }
    Err(InputError::invalid(format_args!("there is no data row in the first {} MiB", sample.len() >> 20)))
}

fn check_header(layout: &Layout, options: &TableOptions) -> Result<(), InputError> {
    let check =
        |header: &RawRow| stray_quotes::check(header, layout, options).map_err(|error| error.or_at(header.line));
    layout.header.iter().try_for_each(check)
}

fn for_each_text_row<E: From<InputError>>(
    input: &mut dyn Read,
    layout: &Layout,
    visit: &mut dyn FnMut(&RawRow) -> Result<(), E>,
) -> Result<(), E> {
    io::copy(&mut input.take(layout.data_start as u64), &mut io::sink()).map_err(InputError::from)?;
    let (mut buffer, mut row, mut line) = (Vec::new(), RawRow::default(), layout.data_line);
    loop {
        let at_end = fill(input, &mut buffer)?;
        let mut offset = 0;
        while let Some(length) =
            split_row(&layout.dialect, &buffer[offset..], at_end, &mut row).map_err(|error| error.or_at(line))?
        {
            row.line = line;
            visit(&row)?;
            offset += length;
            line += row.line_breaks();
        }
        if at_end {
            return Ok(());
        }
        buffer.drain(..offset);
    }
}
