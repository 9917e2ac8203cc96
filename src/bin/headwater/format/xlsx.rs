//! A streaming writer of Excel workbooks with one sheet (ECMA-376, SpreadsheetML).
//!
//! Rows go straight into the zip archive, with inline strings, so memory is constant and no scratch file is needed. A
//! string cell is never a formula. `rust_xlsxwriter` is not used because it drops empty strings, and panics if its
//! scratch file cannot be written.

use std::io::{self, BufWriter, IntoInnerError, Write};

use zip::write::{SimpleFileOptions, StreamWriter};
use zip::{CompressionMethod, ZipWriter};

use crate::format::cell::{Cell, is_formula};

/// The most rows that a sheet holds below its header.
pub(crate) const MAX_RECORDS: u64 = (1 << 20) - 1;
/// The longest text in a cell, in UTF-16 code units.
const MAX_CELL_LENGTH: usize = 32_767;
/// The number of significant digits that Excel shows, and keeps when a cell is edited.
const MAX_DIGITS: usize = 15;

const DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8" standalone="yes"?>"#;
const SCHEMAS: &str = "http://schemas.openxmlformats.org";
const MEDIA_TYPE: &str = "application/vnd.openxmlformats-officedocument.spreadsheetml";

/// Returns the files of the archive other than the sheet.
fn fixed_parts() -> [(&'static str, String); 5] {
    let relationships = |targets: &[(&str, &str)]| {
        let entries = targets.iter().map(|(kind, target)| {
            format!(r#"<Relationship Id="{kind}" Type="{SCHEMAS}/officeDocument/2006/relationships/{kind}" Target="{target}"/>"#)
        });
        let entries: String = entries.collect();
        format!(r#"<Relationships xmlns="{SCHEMAS}/package/2006/relationships">{entries}</Relationships>"#)
    };
    let content_types = format!(
        r#"<Types xmlns="{SCHEMAS}/package/2006/content-types">
<Default Extension="rels" ContentType="application/vnd.openxmlformats-package.relationships+xml"/>
<Default Extension="xml" ContentType="application/xml"/>
<Override PartName="/xl/workbook.xml" ContentType="{MEDIA_TYPE}.sheet.main+xml"/>
<Override PartName="/xl/styles.xml" ContentType="{MEDIA_TYPE}.styles+xml"/>
<Override PartName="/xl/worksheets/sheet1.xml" ContentType="{MEDIA_TYPE}.worksheet+xml"/></Types>"#
    );
    let workbook = format!(
        r#"<workbook xmlns="{SCHEMAS}/spreadsheetml/2006/main" xmlns:r="{SCHEMAS}/officeDocument/2006/relationships">
<sheets><sheet name="Sheet1" sheetId="1" r:id="worksheet"/></sheets></workbook>"#
    );
    // Style 1 keeps a cell's text from becoming a formula when the user edits it.
    let styles = format!(
        r#"<styleSheet xmlns="{SCHEMAS}/spreadsheetml/2006/main">
<fonts count="1"><font><sz val="11"/><name val="Calibri"/></font></fonts>
<fills count="2"><fill><patternFill patternType="none"/></fill><fill><patternFill patternType="gray125"/></fill></fills>
<borders count="1"><border><left/><right/><top/><bottom/><diagonal/></border></borders>
<cellStyleXfs count="1"><xf numFmtId="0" fontId="0" fillId="0" borderId="0"/></cellStyleXfs>
<cellXfs count="2"><xf numFmtId="0" fontId="0" fillId="0" borderId="0" xfId="0"/>
<xf numFmtId="0" fontId="0" fillId="0" borderId="0" xfId="0" quotePrefix="1"/></cellXfs>
<cellStyles count="1"><cellStyle name="Normal" xfId="0" builtinId="0"/></cellStyles></styleSheet>"#
    );
    [
        ("[Content_Types].xml", content_types),
        ("_rels/.rels", relationships(&[("officeDocument", "xl/workbook.xml")])),
        ("xl/workbook.xml", workbook),
        (
            "xl/_rels/workbook.xml.rels",
            relationships(&[("worksheet", "worksheets/sheet1.xml"), ("styles", "styles.xml")]),
        ),
        ("xl/styles.xml", styles),
    ]
}

/// A workbook that is being written.
pub(crate) struct Workbook<W: Write> {
    sheet: BufWriter<ZipWriter<StreamWriter<W>>>,
    rows: u64,
    is_raw: bool,
}

impl<W: Write> Workbook<W> {
    /// Starts a workbook. Unless `is_raw`, text that looks like a formula stays text even when it is edited.
    pub(crate) fn new(out: W, is_raw: bool) -> io::Result<Self> {
        let options = SimpleFileOptions::default().compression_method(CompressionMethod::DEFLATE);
        let mut archive = ZipWriter::new_stream(out);
        for (name, xml) in fixed_parts() {
            archive.start_file(name, options)?;
            write!(archive, "{DECLARATION}{xml}")?;
        }
        archive.start_file("xl/worksheets/sheet1.xml", options)?;
        write!(archive, r#"{DECLARATION}<worksheet xmlns="{SCHEMAS}/spreadsheetml/2006/main"><sheetData>"#)?;
        Ok(Self { sheet: BufWriter::new(archive), rows: 0, is_raw })
    }

    /// Appends a row that has passed [`check_row`].
    pub(crate) fn write_row(&mut self, cells: &[Cell<'_>]) -> io::Result<()> {
        self.rows += 1;
        let row = self.rows;
        write!(self.sheet, r#"<row r="{row}">"#)?;
        for (index, cell) in cells.iter().enumerate().filter(|(_, cell)| !matches!(cell, Cell::Empty)) {
            write!(self.sheet, r#"<c r="{}{row}""#, column_letters(index))?;
            match cell {
                Cell::Boolean(value) => write!(self.sheet, r#" t="b"><v>{}</v></c>"#, u8::from(*value))?,
                Cell::Number(number) if holds_number(number) => write!(self.sheet, "><v>{number}</v></c>")?,
                _ => self.write_text(text(cell))?,
            }
        }
        self.sheet.write_all(b"</row>")
    }

    fn write_text(&mut self, text: &str) -> io::Result<()> {
        let out = &mut self.sheet;
        let style = if !self.is_raw && is_formula(text) { r#" s="1""# } else { "" };
        write!(out, r#"{style} t="inlineStr"><is><t xml:space="preserve">"#)?;
        for (index, c) in text.char_indices() {
            match c {
                '&' => out.write_all(b"&amp;"),
                '<' => out.write_all(b"&lt;"),
                '>' => out.write_all(b"&gt;"),
                '\r' => out.write_all(b"&#13;"),
                '_' if resembles_escape(&text.as_bytes()[index..]) => out.write_all(b"_x005F_"),
                // XML 1.0 has no way to write these characters.
                '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}' => {
                    write!(out, "_x{:04X}_", u32::from(c))
                }
                _ => out.write_all(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }?;
        }
        out.write_all(b"</t></is></c>")
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.sheet.write_all(b"</sheetData></worksheet>")?;
        self.sheet.into_inner().map_err(IntoInnerError::into_error)?.finish()?;
        Ok(())
    }
}

/// Returns whether `text` starts like the escape `_x000B_`. The closing underscore may come from escaping the next
/// character.
fn resembles_escape(text: &[u8]) -> bool {
    matches!(text, [b'_', b'x', digits @ ..] if digits.len() > 4 && digits[..4].iter().all(u8::is_ascii_hexdigit))
}

fn text<'a>(cell: &'a Cell<'_>) -> &'a str {
    match cell {
        Cell::Text(text) | Cell::Quoted(text) | Cell::Number(text) => text,
        Cell::Json(text) => text,
        Cell::NotAvailable => "NA",
        Cell::Empty | Cell::Boolean(_) => "",
    }
}

/// Returns the name of the column at `index`: A to Z, then AA and so on.
fn column_letters(index: usize) -> String {
    let mut letters = (index / 26).checked_sub(1).map(column_letters).unwrap_or_default();
    letters.push(char::from(b'A' + (index % 26) as u8));
    letters
}

/// Fails if a cell is longer than Excel allows.
pub(crate) fn check_row(cells: &[Cell<'_>]) -> Result<(), String> {
    let is_too_long = |text: &str| text.len() > MAX_CELL_LENGTH && text.encode_utf16().count() > MAX_CELL_LENGTH;
    cells.iter().map(text).position(is_too_long).map_or(Ok(()), |index| {
        Err(format!("column {} has more than the {MAX_CELL_LENGTH} characters of an Excel cell", column_letters(index)))
    })
}

/// Returns whether a number cell, which stores a double, gives back every digit of a JSON number. An integer must also
/// be short enough for Excel to show it whole, because it may be an identifier.
pub(super) fn holds_number(number: &str) -> bool {
    let unsigned = number.trim_start_matches('-');
    if !unsigned.contains(['.', 'e', 'E']) {
        return unsigned.len() <= MAX_DIGITS;
    }
    let significant =
        |text: &str| text.split(['e', 'E']).next().unwrap_or_default().replace('.', "").trim_matches('0').to_owned();
    let digits = significant(unsigned);
    let is_exact = |value: f64| (1e-307..1e308).contains(&value) && significant(&format!("{value:e}")) == digits;
    digits.is_empty() || unsigned.parse().is_ok_and(is_exact)
}
