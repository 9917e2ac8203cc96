//! Splits the input of `headwater produce` into records.

use std::io::{self, BufRead, BufReader, Read};

use crate::format::template::unescape;

/// The size of the read buffer, in bytes.
pub(super) const BUFFER_BYTES: usize = 1 << 16;
/// The maximum length of a line, including its delimiter.
const MAX_LINE_BYTES: usize = 128 << 20;

/// A reader of lines, or of byte strings that end with another delimiter.
pub(super) struct Lines<'a> {
    input: BufReader<Box<dyn Read>>,
    /// The bytes that end a record. Without them, the input is text: a line ends with LF or CRLF, and a byte order mark
    /// is not data.
    delimiter: Option<&'a [u8]>,
    line: Vec<u8>,
    is_at_start: bool,
}

impl<'a> Lines<'a> {
    pub(super) fn new(input: Box<dyn Read>, delimiter: Option<&'a [u8]>) -> Self {
        Self { input: BufReader::with_capacity(BUFFER_BYTES, input), delimiter, line: Vec::new(), is_at_start: true }
    }

    /// Returns the next line without its delimiter, or `None` at the end of the input.
    pub(super) fn read(&mut self) -> io::Result<Option<&[u8]>> {
        let invalid = |message: String| Err(io::Error::new(io::ErrorKind::InvalidData, message));
        let delimiter = self.delimiter.unwrap_or(b"\n");
        self.line.clear();
        while !self.line.ends_with(delimiter) {
            let room = (MAX_LINE_BYTES + 1 - self.line.len()) as u64;
            if self.input.by_ref().take(room).read_until(delimiter[delimiter.len() - 1], &mut self.line)? == 0 {
                break;
            }
            if self.line.len() > MAX_LINE_BYTES {
                return invalid(format!(
                    "a line is longer than the limit of {} MiB; if records do not end with a line feed, pass -D DELIMITER",
                    MAX_LINE_BYTES >> 20
                ));
            }
        }
        let mut line = &self.line[..];
        if self.delimiter.is_none() && std::mem::take(&mut self.is_at_start) {
            if line.starts_with(b"\xff\xfe") || line.starts_with(b"\xfe\xff") {
                let remedy = r"convert it with `iconv -f UTF-16 -t UTF-8`, or pass -D '\n' to send its bytes unchanged";
                return invalid(format!("the text is in UTF-16; {remedy}"));
            }
            line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
        }
        let without_crlf = line.strip_suffix(b"\r\n").filter(|_| self.delimiter.is_none());
        Ok((!line.is_empty()).then(|| without_crlf.or_else(|| line.strip_suffix(delimiter)).unwrap_or(line)))
    }

    /// Returns whether [`read`](Self::read) can return a line without waiting for input.
    pub(super) fn has_buffered_line(&self) -> bool {
        find(self.input.buffer(), self.delimiter.unwrap_or(b"\n")).is_some()
    }
}

/// Returns the position of the first occurrence of `part`, which must not be empty.
pub(super) fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    match part {
        [byte] => bytes.iter().position(|it| it == byte),
        _ => bytes.windows(part.len()).position(|window| window == part),
    }
}

/// A byte string that is not empty.
#[derive(Clone)]
pub(super) struct Delimiter(pub(super) Vec<u8>);

/// Parses a delimiter, which may contain the escapes of a format string.
pub(super) fn parse_delimiter(text: &str) -> Result<Delimiter, String> {
    if text.is_empty() { Err("the delimiter must not be empty".into()) } else { unescape(text).map(Delimiter) }
}

/// The delimiters that an input format in rpk's notation specifies.
#[derive(Clone)]
pub(super) struct InputFormat {
    pub(super) after_key: Option<Delimiter>,
    /// The end of a record, or `None` for the end of a line.
    pub(super) after_value: Option<Delimiter>,
}

pub(super) fn parse_input_format(text: &str) -> Result<InputFormat, String> {
    let (after_key, after_value) = match text.split('%').map(|part| part.split_at_checked(1)).collect::<Vec<_>>()[..] {
        [None, Some(("v" | "s", end))] => (None, end),
        [None, Some(("k", separator)), Some(("v" | "s", end))] => (Some(separator), end),
        _ => return Err(r"use %v or %k and %v, each followed by a delimiter, such as '%k %v\n'".into()),
    };
    if !text.starts_with('%') || after_key.into_iter().chain([after_value]).any(|it| it.starts_with('{')) {
        return Err(r"the format must start with %k or %v and have no {modifier}, such as '%k %v\n'".into());
    }
    let after_value = Some(parse_delimiter(after_value)?).filter(|end| end.0 != b"\n");
    Ok(InputFormat { after_key: after_key.map(parse_delimiter).transpose()?, after_value })
}
