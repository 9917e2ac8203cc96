//! Finds the end of each JSON value in a stream by counting brackets, and then has `serde_json` validate the value.

use std::io::{self, BufRead};

use serde_json::value::RawValue;

use crate::input::json::error::{JsonError, JsonErrorKind, advice};
use crate::input::json::{DEPTH_MAX, JsonRecord, LOOKAHEAD_BYTES};

/// The length at which an unfinished value is first validated, and again at each doubling. Without that, a missing
/// bracket would be reported only at the size limit.
const FIRST_CHECK_BYTES: usize = 16 << 10;
const TRUNCATED: &str = "the input ends inside a value; it may be truncated";

/// Whether a value stands alone or is inside an array or object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    TopLevel,
    Nested,
}

/// A line and a byte column, both counted from 1.
#[derive(Clone, Copy)]
struct Position {
    line: u64,
    column: u64,
}

impl Position {
    fn advance(&mut self, bytes: &[u8]) {
        match memchr::memrchr(b'\n', bytes) {
            None => self.column += bytes.len() as u64,
            Some(last) => {
                self.line += memchr::memchr_iter(b'\n', bytes).count() as u64;
                self.column = (bytes.len() - last) as u64;
            }
        }
    }
}

/// The state of the search for the end of a string, array or object.
#[derive(Default)]
struct Nesting {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Returns the length of the part of `bytes` that ends the value, or `None` if the value continues. Also stops
    /// where the value cannot be valid: at a line end in a string, or above the depth limit.
    fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        for (at, byte) in bytes.iter().enumerate() {
            if self.is_in_string {
                match byte {
                    _ if self.is_escaped => self.is_escaped = false,
                    b'\\' => self.is_escaped = true,
                    b'"' if self.depth > 0 => self.is_in_string = false,
                    b'"' | b'\n' => return Some(at + 1),
                    _ => {}
                }
                continue;
            }
            match byte {
                b'"' => self.is_in_string = true,
                b'{' | b'[' if self.depth == DEPTH_MAX => {
                    self.depth += 1;
                    return Some(at + 1);
                }
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth <= 1 => return Some(at + 1),
                b'}' | b']' => self.depth -= 1,
                _ => {}
            }
        }
        None
    }
}

/// The bytes that were read ahead, followed by the rest of the input.
struct Input<R> {
    ahead: Vec<u8>,
    consumed: usize,
    rest: R,
}

impl<R: BufRead> Input<R> {
    fn fill(&mut self, position: Position) -> Result<&[u8], JsonError> {
        if self.consumed < self.ahead.len() { Ok(&self.ahead[self.consumed..]) } else { fill(&mut self.rest, position) }
    }

    fn consume(&mut self, length: usize) {
        if self.consumed < self.ahead.len() { self.consumed += length } else { self.rest.consume(length) }
    }
}

/// A position in JSON text, and the value that was read last.
pub(super) struct Scanner<R> {
    input: Input<R>,
    position: Position,
    value: Vec<u8>,
    value_start: Position,
    value_bytes_max: usize,
    compact: String,
}

impl<R: BufRead> Scanner<R> {
    pub(super) fn new(input: R, value_bytes_max: usize) -> Self {
        let position = Position { line: 1, column: 1 };
        let input = Input { ahead: Vec::new(), consumed: 0, rest: input };
        Self { input, position, value: Vec::new(), value_start: position, value_bytes_max, compact: String::new() }
    }

    /// Skips whitespace and the record separator of RFC 7464, and returns the next byte without consuming it.
    pub(super) fn skip_whitespace(&mut self) -> Result<Option<u8>, JsonError> {
        loop {
            let bytes = self.input.fill(self.position)?;
            let length = bytes.iter().take_while(|byte| byte.is_ascii_whitespace() || **byte == 0x1e).count();
            let next = bytes.get(length).copied();
            self.position.advance(&bytes[..length]);
            self.input.consume(length);
            if next.is_some() || length == 0 {
                return Ok(next);
            }
        }
    }

    /// Consumes the byte that [`skip_whitespace`](Self::skip_whitespace) returned.
    pub(super) fn advance(&mut self) {
        self.input.consume(1);
        self.position.column += 1;
    }

    /// Consumes the next token if it is `byte`.
    pub(super) fn accept(&mut self, byte: u8) -> Result<bool, JsonError> {
        let is_next = self.skip_whitespace()? == Some(byte);
        if is_next {
            self.advance();
        }
        Ok(is_next)
    }

    /// Returns whether the first value ends on its first line and, if `needs_more` is set, more text follows it.
    /// Consumes nothing, and must be called at most once.
    pub(super) fn starts_with_whole_line(&mut self, needs_more: bool) -> Result<bool, JsonError> {
        let Input { ahead, rest: input, .. } = &mut self.input;
        let (mut nesting, mut has_ended) = (Nesting::default(), false);
        // Without `needs_more`, the caller expects JSON Lines, whose first line may be as long as any other.
        let limit = if needs_more { LOOKAHEAD_BYTES } else { self.value_bytes_max };
        let is_whole_line = loop {
            let bytes = fill(input, self.position)?;
            if bytes.is_empty() || ahead.len() > limit {
                break false;
            }
            let end = if has_ended { Some(0) } else { nesting.find_end(bytes) };
            let (inside, after) = bytes.split_at(end.unwrap_or(bytes.len()));
            has_ended = end.is_some();
            if memchr::memchr2(b'\n', b'\r', inside).is_some() {
                break false;
            }
            if has_ended && (!needs_more || !after.trim_ascii().is_empty()) {
                break true;
            }
            let length = bytes.len();
            ahead.extend_from_slice(bytes);
            input.consume(length);
        };
        Ok(is_whole_line)
    }

    /// Reads the value that starts at the next byte. Returns false if that was only Unicode whitespace.
    pub(super) fn read_value(&mut self, place: Place) -> Result<bool, JsonError> {
        self.value.clear();
        self.value_start = self.position;
        let is_delimited = match self.input.fill(self.position)?.first() {
            Some(b'{' | b'[') => true,
            Some(b'"') => place == Place::Nested,
            _ => false,
        };
        // Any other value takes the rest of its line at the top level, so that a line of prose is not several records.
        let ends_scalar = |byte: &u8| match place {
            Place::TopLevel => matches!(byte, b'\n' | b'\r'),
            Place::Nested => matches!(byte, b',' | b']' | b'}') || byte.is_ascii_whitespace(),
        };
        let (mut nesting, mut next_check) = (Nesting::default(), FIRST_CHECK_BYTES);
        loop {
            let bytes = self.input.fill(self.position)?;
            let end = if is_delimited { nesting.find_end(bytes) } else { bytes.iter().position(ends_scalar) };
            let length = end.unwrap_or(bytes.len());
            self.value.extend_from_slice(&bytes[..length]);
            self.position.advance(&bytes[..length]);
            self.input.consume(length);
            if nesting.depth > DEPTH_MAX {
                self.check_prefix()?;
                return Err(self.value_error(JsonErrorKind::TooDeep));
            }
            if self.value.len() > self.value_bytes_max {
                self.check_prefix()?;
                return Err(self.value_error(JsonErrorKind::TooLong { limit: self.value_bytes_max }));
            }
            if end.is_some() || length == 0 {
                break;
            }
            if is_delimited && self.value.len() >= next_check {
                self.check_prefix()?;
                next_check = self.value.len().saturating_mul(2);
            }
        }
        if self.value.is_empty() {
            return Err(self.unexpected("a value"));
        }
        Ok(is_delimited || !str::from_utf8(&self.value).is_ok_and(|text| trim(text).is_empty()))
    }

    /// Fails if no continuation can make the unfinished value valid.
    fn check_prefix(&self) -> Result<(), JsonError> {
        // Cut after a complete token, because the parser takes half of a number for an invalid one.
        let end = self.value.iter().rposition(|byte| matches!(byte, b',' | b'\n' | b'{' | b'[')).map_or(0, |at| at + 1);
        match serde_json::from_slice::<&RawValue>(&self.value[..end]) {
            Err(error) if !error.is_eof() => Err(self.explain(&error, &self.value)),
            _ => Ok(()),
        }
    }

    /// Validates and returns the value that was read last.
    pub(super) fn record(&mut self, place: Place) -> Result<JsonRecord<'_>, JsonError> {
        let text = str::from_utf8(&self.value);
        let text = text.map_err(|_| self.value_error(JsonErrorKind::Syntax("invalid UTF-8".into())))?;
        let text = if place == Place::TopLevel && !text.starts_with(['{', '[']) { trim(text) } else { text };
        serde_json::from_str::<&RawValue>(text).map_err(|error| self.explain(&error, text.as_bytes()))?;
        let line = self.value_start.line;
        let is_multiline = self.position.line > line || memchr::memchr(b'\r', text.as_bytes()).is_some();
        if place == Place::TopLevel && !is_multiline {
            return Ok(JsonRecord { line, text, original: text, is_multiline });
        }
        remove_whitespace(text, &mut self.compact);
        Ok(JsonRecord { line, text: &self.compact, original: text, is_multiline })
    }

    /// Converts a parser's error in `text`, the current value, to one with a position in the input.
    fn explain(&self, error: &serde_json::Error, text: &[u8]) -> JsonError {
        if error.is_eof() {
            return self.value_error(JsonErrorKind::Syntax(TRUNCATED.into()));
        }
        let (line, column) = (error.line().saturating_sub(1), error.column().saturating_sub(1));
        let start: usize = text.split_inclusive(|byte| *byte == b'\n').take(line).map(<[u8]>::len).sum();
        let (before, rest) = text.split_at((start + column).min(text.len()));
        let message = error.to_string();
        let what = match (before.trim_ascii_end().last(), rest.first()) {
            (Some(b','), Some(b'}' | b']')) => "trailing comma",
            _ if message.starts_with("control") && text.ends_with(b"\n") => "a string has no closing quote",
            _ => message.split(" at line ").next().unwrap_or_default(),
        };
        let place = match line {
            0 => format!("column {}", self.value_start.column + column as u64),
            _ => format!("line {} column {}", self.value_start.line + line as u64, column + 1),
        };
        self.value_error(JsonErrorKind::Syntax(format!("{what} at {place}{}", advice(rest))))
    }

    fn value_error(&self, kind: JsonErrorKind) -> JsonError {
        JsonError { line: self.value_start.line, kind }
    }

    pub(super) fn error(&self, kind: JsonErrorKind) -> JsonError {
        JsonError { line: self.position.line, kind }
    }

    pub(super) fn syntax_error(&self, what: &str) -> JsonError {
        self.error(JsonErrorKind::Syntax(format!("{what} at column {}", self.position.column)))
    }

    /// Returns the error for a next token that is not `expected`.
    pub(super) fn unexpected(&mut self, expected: &str) -> JsonError {
        let what = match self.input.fill(self.position) {
            Ok([]) => TRUNCATED.into(),
            Ok(rest) => format!("expected {expected} at column {}{}", self.position.column, advice(rest)),
            Err(error) => return error,
        };
        self.error(JsonErrorKind::Syntax(what))
    }
}

fn fill(input: &mut impl BufRead, position: Position) -> Result<&[u8], JsonError> {
    let failed = |error| JsonError { line: position.line, kind: JsonErrorKind::Io(error) };
    loop {
        match input.fill_buf() {
            Ok([]) => return Ok(&[]),
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(failed(error)),
        }
    }
    input.fill_buf().map_err(failed)
}

/// Removes surrounding whitespace, and the byte order marks that remain when files are concatenated.
fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

/// Copies the valid JSON `text` to `out`, without the whitespace between its tokens.
fn remove_whitespace(text: &str, out: &mut String) {
    out.clear();
    let (mut start, mut is_in_string, mut is_escaped) = (0, false, false);
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b' ' | b'\t' | b'\r' | b'\n' if !is_in_string => {
                out.push_str(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    out.push_str(&text[start..]);
}
