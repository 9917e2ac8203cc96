//! How the text of one file is encoded and divided into lines.

use std::borrow::Cow;

use memchr::{memchr, memchr2};

use crate::connect::tail::options::{Options, TailFormat};
use crate::input::compression::HEAD_BYTES;
use crate::input::encoding::Encoding;
use crate::input::text::{BOM, PADDING, examine};

/// The value of the record for one line.
#[derive(Clone, Copy)]
pub(super) struct Value<'a> {
    pub(super) bytes: &'a [u8],
    /// A JSON array with the names of the columns whose cells do not fit their detected types, or empty if all fit.
    pub(super) misfits: &'a [u8],
}

/// The encoding and line ends of a file. Its first line decides both, so they are the same after a restart.
#[derive(Clone, Copy)]
pub(super) struct TextFormat {
    /// `None` if lines are stored as they are, which saves checking that they are UTF-8.
    encoding: Option<Encoding>,
    /// The size of a code unit.
    pub(super) width: usize,
    /// The index of an ASCII character's byte in its code unit.
    low: usize,
    /// Whether CR alone ends a line. Otherwise it is content, as it is in the progress bars in a log.
    is_cr_end: bool,
}

impl TextFormat {
    /// Examines the start of a file. If it is not text, returns what it is and the remedy.
    pub(super) fn detect(sample: &[u8], options: &Options) -> Result<Self, &'static str> {
        let found = match examine(&sample[..sample.len().min(HEAD_BYTES)], options.encoding) {
            // This verdict rests on control characters alone, which one line of a log can have.
            Err(kind) if kind.starts_with("a binary file") && is_mostly_text(sample) => None,
            found => found?,
        };
        let is_csv = options.format == TailFormat::Csv;
        let encoding = match found {
            _ if found.is_none_or(|found| found == Encoding::UTF_8) && !is_csv && options.encoding.is_none() => None,
            found => found.or(Some(Encoding::UTF_8)),
        };
        let unit = encoding.unwrap_or(Encoding::UTF_8).ascii(1);
        let mut format = Self { encoding, width: unit.len(), low: memchr(1, &unit).unwrap_or(0), is_cr_end: true };
        let mut rest = &sample[format.find_end(sample).unwrap_or(sample.len())..];
        while let Some(after) = format.strip_prefix(rest, b'\r') {
            rest = after;
        }
        let is_cr_alone = rest.len() >= format.width && format.strip_prefix(rest, b'\n').is_none();
        format.is_cr_end = is_csv || is_cr_alone && !options.is_container_log();
        Ok(format)
    }

    /// Returns what follows `character`, if `bytes` start with it.
    pub(super) fn strip_prefix(self, bytes: &[u8], character: u8) -> Option<&[u8]> {
        let (unit, rest) = bytes.split_at_checked(self.width)?;
        let is_right = |(index, byte): (usize, &u8)| *byte == if index == self.low { character } else { 0 };
        unit.iter().enumerate().all(is_right).then_some(rest)
    }

    fn strip_suffix(self, bytes: &[u8], character: u8) -> Option<&[u8]> {
        let (rest, unit) = bytes.split_at(bytes.len().checked_sub(self.width)?);
        self.strip_prefix(unit, character).map(|_| rest)
    }

    fn is_end(self, unit: &[u8]) -> bool {
        self.strip_prefix(unit, b'\n').is_some() || (self.is_cr_end && self.strip_prefix(unit, b'\r').is_some())
    }

    /// Returns the index of the first code unit that ends a line.
    pub(super) fn find_end(self, bytes: &[u8]) -> Option<usize> {
        match (self.width, self.is_cr_end) {
            (1, false) => memchr(b'\n', bytes),
            (1, true) => memchr2(b'\n', b'\r', bytes),
            _ => bytes.chunks(self.width).position(|unit| self.is_end(unit)).map(|index| index * self.width),
        }
    }

    /// Returns the index of the last code unit that ends a line.
    pub(super) fn find_last_end(self, bytes: &[u8]) -> Option<usize> {
        bytes.chunks(self.width).rposition(|unit| self.is_end(unit)).map(|index| index * self.width)
    }

    /// Removes a byte order mark, and the CR or CR CR that precede an LF.
    pub(super) fn trim(self, mut line: &[u8]) -> &[u8] {
        for _ in 0..2 {
            line = self.strip_suffix(line, b'\r').unwrap_or(line);
        }
        let mark = match (self.width, self.low) {
            (1, _) => BOM.as_bytes(),
            (_, 0) => &[0xff, 0xfe],
            _ => &[0xfe, 0xff],
        };
        line.strip_prefix(mark).unwrap_or(line)
    }

    /// Removes the padding at the end of a file.
    pub(super) fn trim_padding(self, mut line: &[u8]) -> &[u8] {
        while let Some(rest) = PADDING.iter().find_map(|padding| self.strip_suffix(line, *padding as u8)) {
            line = rest;
        }
        line
    }

    /// Converts text to UTF-8. If it is invalid, returns the encoding that it should have had.
    pub(super) fn decode(self, bytes: &[u8]) -> Result<Cow<'_, [u8]>, Encoding> {
        let Some(encoding) = self.encoding else { return Ok(bytes.into()) };
        Ok(match encoding.decode(bytes).ok_or(encoding)? {
            Cow::Borrowed(text) => text.as_bytes().into(),
            Cow::Owned(text) => text.into_bytes().into(),
        })
    }
}

/// Returns whether most lines of `sample` are UTF-8 without unusual control characters.
fn is_mostly_text(sample: &[u8]) -> bool {
    let lines = sample.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let is_text =
        |line: &&[u8]| str::from_utf8(line).is_ok() && !line.iter().any(|byte| matches!(byte, 0..=6 | 0x0e..=0x19));
    2 * lines.clone().filter(is_text).count() > lines.count()
}
