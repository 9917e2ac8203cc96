//! Reads the rows of a sheet in an xlsx, xlsb, xls or ods file.
//!
//! The sheets of xlsx and xlsb files are streamed, but their shared strings and styles are held in memory. `calamine`
//! loads xls and ods files whole.

use std::fmt::{Display, Write};
use std::io::{BufRead, BufReader, Read, Seek};

use calamine::{
    Data, DataRef, ExcelDateTime, Ods, Reader, SheetType, SheetVisible, Sheets, Xls, Xlsb, Xlsx, XlsxCellReader,
};
use zip::ZipArchive;

use super::cell::{excerpt, filled};
use super::delimiter::SAMPLE_ROWS;
use super::layout::Layout;
use super::ods::{self, PaddedCells};
use super::options::{NO_DELIMITER, TableOptions};
use super::padding::{Padding, find_padded_format};
use super::split::{Dialect, Form, MAX_COLUMNS, MAX_ROW_BYTES, RawRow};
use crate::input::error::InputError;

/// The maximum uncompressed size of the parts of a workbook that are held in memory.
const MAX_LOADED_BYTES: u64 = 256 << 20;
/// The first bytes of a compound file, the container of xls files and of encrypted workbooks.
const COMPOUND_FILE_MAGIC: [u8; 8] = [0xd0, 0xcf, 0x11, 0xe0, 0xa1, 0xb1, 0x1a, 0xe1];

/// A source of bytes with random access.
pub trait ReadSeek: Read + Seek {}

impl<T: Read + Seek> ReadSeek for T {}

type Input<'a> = Box<dyn ReadSeek + 'a>;
/// A cell's row and column, counted from 0, its value, and the padding of its number format.
type SheetCell = ((u32, u32), Data, Padding);

struct Workbook<'a> {
    sheets: Sheets<BufReader<Input<'a>>>,
    /// The numbers with leading zeros in each sheet of an ods file.
    padded: Vec<PaddedCells>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Xlsx,
    Xlsb,
    Xls,
    Ods,
}

/// Returns whether `input` is an xlsx, xlsb, xls or ods file, judging by its content.
pub fn is_workbook(mut input: impl Read + Seek) -> bool {
    detect_format(&mut input).is_some()
}

fn detect_format(input: &mut dyn ReadSeek) -> Option<Format> {
    let mut magic = [0; 8];
    input.rewind().and_then(|()| input.read_exact(&mut magic)).ok()?;
    if magic == COMPOUND_FILE_MAGIC {
        return Some(Format::Xls);
    }
    let archive = magic.starts_with(b"PK").then(|| ZipArchive::new(input).ok())??;
    let parts = [
        ("xl/workbook.bin", Format::Xlsb),
        ("xl/workbook.xml", Format::Xlsx),
        ("[Content_Types].xml", Format::Xlsx),
        ("content.xml", Format::Ods),
    ];
    parts.into_iter().find_map(|(part, format)| archive.index_for_name(part).map(|_| format))
}

fn unreadable(error: impl Display) -> InputError {
    let cause = error.to_string().replace(char::is_control, " ");
    InputError::invalid(format_args!(
        "cannot read the workbook: {cause}; save it again as xlsx or CSV, without a password"
    ))
}

fn open(mut input: Input<'_>) -> Result<Workbook<'_>, InputError> {
    let format =
        detect_format(&mut input).ok_or_else(|| unreadable("it is not a complete xlsx, xlsb, xls or ods file"))?;
    let padded = if format == Format::Ods { survey_ods(&mut input)? } else { Vec::new() };
    input.rewind()?;
    let input = BufReader::new(input);
    let sheets = match format {
        Format::Xlsx => Xlsx::new(input).map(Sheets::Xlsx).map_err(unreadable),
        Format::Xlsb => Xlsb::new(input).map(Sheets::Xlsb).map_err(unreadable),
        Format::Xls => Xls::new(input).map(Sheets::Xls).map_err(unreadable),
        Format::Ods => Ods::new(input).map(Sheets::Ods).map_err(unreadable),
    };
    Ok(Workbook { sheets: sheets?, padded })
}

/// Fails if reading the archive would need too much memory. It inflates every part, because stated sizes can be false.
fn check_sizes(input: &mut dyn ReadSeek) -> Result<(), InputError> {
    let too_large = |what: &str, limit: u64| {
        InputError::invalid(format_args!("{what} the limit of {} MiB; save the sheet as CSV", limit >> 20))
    };
    let mut archive = ZipArchive::new(input).map_err(unreadable)?;
    let mut loaded = 0;
    for index in 0..archive.len() {
        let part = archive.by_index(index).map_err(unreadable)?;
        let name = String::from_utf8_lossy(part.name_raw()).to_ascii_lowercase();
        if name.contains("media/") || name.starts_with("pictures/") {
            continue;
        }
        let is_streamed = name.contains("worksheets/") && !name.ends_with(".rels");
        let (mut part, mut text_length) = (BufReader::with_capacity(64 << 10, part), 0);
        loop {
            let chunk = part.fill_buf().map_err(unreadable)?;
            let length = chunk.len();
            if length == 0 {
                break;
            }
            text_length = memchr::memrchr(b'<', chunk).map_or(text_length + length, |tag| length - tag);
            loaded += if is_streamed { 0 } else { length as u64 };
            if loaded > MAX_LOADED_BYTES {
                return Err(too_large("the uncompressed text and styles of the workbook exceed", MAX_LOADED_BYTES));
            }
            if text_length > MAX_ROW_BYTES && name.ends_with(".xml") {
                return Err(too_large("a cell of the workbook exceeds", MAX_ROW_BYTES as u64));
            }
            part.consume(length);
        }
    }
    Ok(())
}

/// Returns the padded numbers of an ods file. Fails if the file is too large to be loaded.
fn survey_ods(input: &mut dyn ReadSeek) -> Result<Vec<PaddedCells>, InputError> {
    let mut archive = ZipArchive::new(input).map_err(unreadable)?;
    let content = BufReader::new(archive.by_name("content.xml").map_err(unreadable)?);
    ods::survey(content, MAX_LOADED_BYTES).map_err(unreadable)?.ok_or_else(|| {
        InputError::invalid(format_args!(
            "the ods file is too large: with the empty cells between their values, its sheets exceed {} MiB, {} rows \
             or {MAX_COLUMNS} columns; save it as xlsx or CSV",
            MAX_LOADED_BYTES >> 20,
            ods::MAX_ROWS
        ))
    })
}

/// Fails if an xls or xlsb file has a number format with leading zeros, because nothing tells which cells have it.
fn check_no_padding(input: &mut dyn ReadSeek, format: Format) -> Result<(), InputError> {
    let mut bytes = Vec::new();
    input.rewind()?;
    if format == Format::Xls {
        input.read_to_end(&mut bytes)?;
    } else if let Ok(mut styles) = ZipArchive::new(input).map_err(unreadable)?.by_name("xl/styles.bin") {
        styles.read_to_end(&mut bytes).map_err(unreadable)?;
    }
    let Some(code) = find_padded_format(&bytes) else { return Ok(()) };
    Err(InputError::invalid(format_args!(
        "the workbook has the number format {}, whose leading zeros cannot be read from xls or xlsb; save it as xlsx, ods or CSV",
        excerpt(&code)
    )))
}

/// Returns the layout and the name of the sheet that `options` select, or else of the first visible one with a table.
pub(super) fn detect(
    mut input: Input<'_>,
    options: &TableOptions,
) -> Result<Option<(Layout, Option<String>)>, InputError> {
    let format = detect_format(&mut input);
    if format.is_some_and(|format| format != Format::Xls) {
        check_sizes(&mut input)?;
    }
    if let Some(format @ (Format::Xls | Format::Xlsb)) = format {
        check_no_padding(&mut input, format)?;
    }
    let mut workbook = open(input)?;
    let mut sheets = workbook.sheets.sheets_metadata().to_vec();
    sheets.retain(|sheet| sheet.typ == SheetType::WorkSheet);
    let list = |except: Option<&str>| {
        let names = sheets.iter().filter(|sheet| Some(sheet.name.as_str()) != except);
        names.take(30).map(|sheet| excerpt(&sheet.name)).collect::<Vec<_>>().join(", ")
    };
    let mut candidates: Vec<_> = sheets.iter().collect();
    candidates.sort_by_key(|sheet| sheet.visible != SheetVisible::Visible);
    if let Some(wanted) = &options.sheet {
        let named = sheets.iter().find(|sheet| sheet.name.to_lowercase() == wanted.to_lowercase());
        let numbered = || sheets.get(wanted.parse::<usize>().ok()?.checked_sub(1)?);
        let missing = || InputError::Usage(format!("sheet {wanted:?} does not exist; the sheets are {}", list(None)));
        candidates = vec![named.or_else(numbered).ok_or_else(missing)?];
    }
    let mut chosen = None;
    for sheet in candidates {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        read_sheet::<InputError>(&mut workbook, &sheet.name, &mut |row| {
            if row.line > options.skip_rows.unwrap_or(0) && filled(row).next().is_some() {
                bytes += row.iter().map(|(text, _)| text.len() + 24).sum::<usize>();
                rows.push(row.clone());
            }
            Ok(rows.len() < SAMPLE_ROWS && bytes < MAX_ROW_BYTES)
        })?;
        let dialect = Dialect { delimiter: NO_DELIMITER, quote: None };
        let Some(layout) = Layout::from_rows(&rows, dialect, true, options).transpose() else { continue };
        // A cover sheet has a few lines in one column.
        let is_table = rows.len() > 10 || rows.iter().filter(|row| filled(row).count() > 1).count() > 1;
        if chosen.is_none() || (is_table && sheet.visible == SheetVisible::Visible) {
            chosen = Some((layout, sheet));
        }
        if is_table {
            break;
        }
    }
    let Some((layout, sheet)) = chosen else { return Ok(None) };
    let mut layout = layout?;
    if options.sheet.is_none() && sheets.len() > 1 {
        layout.notes.insert(0, format!("the other sheets are not read: {} (see --sheet)", list(Some(&sheet.name))));
    }
    Ok(Some((layout, Some(sheet.name.clone()))))
}

/// Calls `visit` with each row of `sheet` that has cells, from `first_line` on.
pub(super) fn for_each_row<E: From<InputError>>(
    input: Input<'_>,
    sheet: &str,
    first_line: u64,
    visit: &mut dyn FnMut(&RawRow) -> Result<(), E>,
) -> Result<(), E> {
    read_sheet(&mut open(input)?, sheet, &mut |row| {
        if row.line < first_line { Ok(true) } else { visit(row).map(|()| true) }
    })
}

/// Calls `visit` with each row of `sheet` that has cells, until it returns false.
fn read_sheet<E: From<InputError>>(
    workbook: &mut Workbook<'_>,
    sheet: &str,
    visit: &mut dyn FnMut(&RawRow) -> Result<bool, E>,
) -> Result<(), E> {
    match &mut workbook.sheets {
        Sheets::Xlsx(workbook) => read_xlsx_sheet(workbook, sheet, visit),
        Sheets::Xlsb(workbook) => {
            let mut cells = workbook.worksheet_cells_reader(sheet).map_err(unreadable)?;
            let next = || {
                Ok(cells
                    .next_cell()
                    .map_err(unreadable)?
                    .map(|cell| (cell.get_position(), cell.get_value().clone().into(), Padding::default())))
            };
            group_into_rows(next, visit)
        }
        loaded => {
            let range = loaded.worksheet_range(sheet).map_err(unreadable)?;
            let (top, left) = range.start().unwrap_or_default();
            let index = loaded.sheets_metadata().iter().position(|known| known.name == sheet);
            let padded = index.and_then(|index| workbook.padded.get(index));
            let mut cells = range.used_cells().map(|(row, column, value)| {
                let place = (top + row as u32, left + column as u32);
                (place, value.clone(), padded.map(|cells| cells.at(place)).unwrap_or_default())
            });
            group_into_rows(|| Ok(cells.next()), visit)
        }
    }
}

fn read_xlsx_sheet<E: From<InputError>>(
    workbook: &mut Xlsx<BufReader<Input<'_>>>,
    sheet: &str,
    visit: &mut dyn FnMut(&RawRow) -> Result<bool, E>,
) -> Result<(), E> {
    let mut cells = workbook.worksheet_cells_reader(sheet).map_err(unreadable)?;
    let formats = cells.styles().iter().map(|style| style.number_format.as_ref());
    let paddings =
        Vec::from_iter(formats.map(|format| format.map(|it| Padding::of(&it.format_code)).unwrap_or_default()));
    if !paddings.iter().any(|padding| padding.has_zeros()) {
        return group_into_rows(|| next_computed_cell(&mut cells), visit);
    }
    let mut has_empty_cell = false;
    let next = || {
        let Some((cell, style)) = cells.next_cell_with_style_id().map_err(unreadable)? else { return Ok(None) };
        has_empty_cell |= *cell.get_value() == DataRef::Empty;
        Ok(Some((
            cell.get_position(),
            cell.get_value().clone().into(),
            paddings.get(style).copied().unwrap_or_default(),
        )))
    };
    group_into_rows(next, visit)?;
    drop(cells);
    // `calamine` gives either the style of a cell or its formula, so the check of the formulas takes a pass of its own.
    if has_empty_cell {
        let mut cells = workbook.worksheet_cells_reader(sheet).map_err(unreadable)?;
        while next_computed_cell(&mut cells)?.is_some() {}
    }
    Ok(())
}

/// Returns the next cell, without its number format. Fails if it has a formula without a result.
fn next_computed_cell(cells: &mut XlsxCellReader<'_, impl Read + Seek>) -> Result<Option<SheetCell>, InputError> {
    match cells.next_cell_with_formula_metadata().map_err(unreadable)? {
        Some(cell) if cell.formula.is_some() && cell.value == DataRef::Empty => Err(InputError::at(
            u64::from(cell.pos.0) + 1,
            format_args!(
                "the formula in column {} has no stored result; open the workbook in a spreadsheet and save it",
                u64::from(cell.pos.1) + 1
            ),
        )),
        cell => Ok(cell.map(|cell| (cell.pos, cell.value.into(), Padding::default()))),
    }
}

/// Collects the cells that `next` returns into rows.
fn group_into_rows<E: From<InputError>>(
    mut next: impl FnMut() -> Result<Option<SheetCell>, InputError>,
    visit: &mut dyn FnMut(&RawRow) -> Result<bool, E>,
) -> Result<(), E> {
    let (mut row, mut text) = (RawRow::default(), String::new());
    while let Some(((line, column), value, padding)) = next()? {
        text.clear();
        let Some(mut form) = format_cell(&value, &mut text) else { continue };
        let zeros = padding.zeros(text.len());
        if form == Form::Number && zeros > 0 && text.bytes().all(|byte| byte.is_ascii_digit()) {
            // The cell is then typed like the same text in a CSV file.
            text.insert_str(0, &"0".repeat(zeros));
            form = Form::Bare;
        }
        let (line, column) = (u64::from(line) + 1, column as usize);
        if (line, column) < (row.line, row.width()) {
            return Err(unreadable("its cells are out of order").or_at(line).into());
        }
        if line > row.line {
            if row.width() > 0 && !visit(&row)? {
                return Ok(());
            }
            row.clear();
            row.line = line;
        }
        row.push(column, &text, form).map_err(|error| error.or_at(line))?;
    }
    if row.width() > 0 {
        visit(&row)?;
    }
    Ok(())
}

/// Appends `value` to `text`. Returns `None` for an empty cell.
fn format_cell(value: &Data, text: &mut String) -> Option<Form> {
    let (written, form) = match value {
        Data::Empty => return None,
        Data::String(string) => (text.write_str(string), Form::String),
        Data::Int(number) => (write!(text, "{number}"), Form::Number),
        Data::Float(number) if !number.is_finite() => (text.write_str("#NUM!"), Form::Bare),
        Data::Float(number) if *number == 0.0 || (1e-7..1e21).contains(&number.abs()) => {
            (write!(text, "{number}"), Form::Number)
        }
        Data::Float(number) => (write!(text, "{number:e}"), Form::Number),
        Data::DateTime(time) => (format_time(time, text), Form::Bare),
        other => (write!(text, "{other}"), Form::Bare),
    };
    written.ok().map(|()| form)
}

/// Writes a date as ISO 8601 without an offset, and a time of day or a duration as `hh:mm:ss`.
fn format_time(time: &ExcelDateTime, text: &mut String) -> std::fmt::Result {
    /// The serial number of the year 10000, where a spreadsheet's calendar ends.
    const END_OF_CALENDAR: f64 = 2_958_466.0;
    const DAY_MILLIS: u64 = 86_400_000;
    let days = time.as_f64();
    let mut millis = (days.abs() * DAY_MILLIS as f64).round() as u64;
    if time.is_duration() || (0.0..1.0).contains(&days) {
        text.push_str(if days < 0.0 { "-" } else { "" });
    } else if (1.0..END_OF_CALENDAR).contains(&days) {
        let (year, month, day, ..) = time.to_ymd_hms_milli();
        write!(text, "{year:04}-{month:02}-{day:02}")?;
        millis %= DAY_MILLIS;
        if millis == 0 {
            return Ok(());
        }
        text.push('T');
    } else {
        return write!(text, "{days}");
    }
    write!(text, "{:02}:{:02}:{:02}", millis / 3_600_000, millis / 60_000 % 60, millis / 1000 % 60)?;
    if millis.is_multiple_of(1000) { Ok(()) } else { write!(text, ".{:03}", millis % 1000) }
}
