//! Buffers a stream until `serde_json` finds a whole value in it, and keeps track of lines and columns.

use std::io::{self, BufRead};
use std::ops::Range;

use serde::de::IgnoredAny;

use crate::input::json::error::{JsonError, JsonErrorKind, advice};
use crate::input::json::{DEPTH_MAX, JsonRecord, LOOKAHEAD_BYTES};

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

/// A position in JSON text, and the value that was read last.
pub(super) struct Scanner<R> {
    input: R,
    /// The text that has been read. `position` is that of `buffer[consumed]`.
    buffer: Vec<u8>,
    consumed: usize,
    position: Position,
    is_at_end: bool,
    value: Range<usize>,
    value_start: Position,
    value_bytes_max: usize,
    compact: String,
}

impl<R: BufRead> Scanner<R> {
    pub(super) fn new(input: R, value_bytes_max: usize) -> Self {
        let position = Position { line: 1, column: 1 };
        Self {
            input,
            buffer: Vec::new(),
            consumed: 0,
            position,
            is_at_end: false,
            value: 0..0,
            value_start: position,
            value_bytes_max,
            compact: String::new(),
        }
    }

    fn rest(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }

    fn consume(&mut self, length: usize) {
        self.position.advance(&self.buffer[self.consumed..][..length]);
        self.consumed += length;
    }

    /// Adds the next chunk of the input to the rest, and returns it. It is empty at the end.
    fn read_more(&mut self) -> Result<&[u8], JsonError> {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        let before = self.buffer.len();
        while !self.is_at_end && self.buffer.len() == before {
            match self.input.fill_buf() {
                Ok(chunk) => {
                    self.buffer.extend_from_slice(chunk);
                    self.is_at_end = chunk.is_empty();
                    self.input.consume(self.buffer.len() - before);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.error(JsonErrorKind::Io(error))),
            }
        }
        Ok(&self.buffer[before..])
    }

    /// Returns the index in the rest of the first byte from `from` on that `is_wanted`, or its length at the end of the input.
    /// Returns `None` if there is none within `limit` bytes.
    fn find(&mut self, mut from: usize, limit: usize, is_wanted: fn(&u8) -> bool) -> Result<Option<usize>, JsonError> {
        loop {
            let found = self.rest()[from..].iter().position(is_wanted);
            from = found.map_or(self.rest().len(), |index| from + index);
            if from > limit || found.is_some() || self.read_more()?.is_empty() {
                return Ok((from <= limit).then_some(from));
            }
        }
    }

    /// Skips whitespace and the record separator of RFC 7464, and returns the next byte without consuming it.
    pub(super) fn skip_whitespace(&mut self) -> Result<Option<u8>, JsonError> {
        loop {
            self.consume(self.rest().iter().take_while(|byte| byte.is_ascii_whitespace() || **byte == 0x1e).count());
            if !self.rest().is_empty() || self.read_more()?.is_empty() {
                return Ok(self.rest().first().copied());
            }
        }
    }

    /// Consumes the byte that [`skip_whitespace`](Self::skip_whitespace) returned.
    pub(super) fn advance(&mut self) {
        self.consume(1);
    }

    /// Consumes the next token if it is `byte`.
    pub(super) fn accept(&mut self, byte: u8) -> Result<bool, JsonError> {
        let is_next = self.skip_whitespace()? == Some(byte);
        if is_next {
            self.advance();
        }
        Ok(is_next)
    }

    /// Returns whether the next value ends on its first line and, if `needs_more` is set, more text follows it. Consumes nothing.
    pub(super) fn starts_with_whole_line(&mut self, needs_more: bool) -> Result<bool, JsonError> {
        // Without `needs_more`, the caller expects JSON Lines, whose first line may be as long as any other.
        let limit = if needs_more { LOOKAHEAD_BYTES } else { self.value_bytes_max };
        let Some(line) = self.find(0, limit, is_line_end)? else { return Ok(false) };
        let Ok(Some(length)) = first_value(&self.rest()[..line]) else { return Ok(false) };
        Ok(!needs_more
            || self.find(length, limit, |byte| !byte.is_ascii_whitespace())?.is_some_and(|at| at < self.rest().len()))
    }

    /// Reads and validates the value that starts at the next byte. Returns false if that was only Unicode whitespace.
    pub(super) fn read_value(&mut self, place: Place) -> Result<bool, JsonError> {
        self.value_start = self.position;
        // A scalar takes the rest of its line at the top level, so that a line of prose is not several records.
        if place == Place::TopLevel && !matches!(self.rest().first(), Some(b'{' | b'[')) {
            return self.read_line();
        }
        let length = self.value_length()?;
        self.value = self.consumed..self.consumed + length;
        self.consume(length);
        Ok(true)
    }

    fn read_line(&mut self) -> Result<bool, JsonError> {
        let length = self.find(0, self.value_bytes_max, is_line_end)?.ok_or_else(|| self.too_long())?;
        let line = str::from_utf8(&self.rest()[..length]).map_err(|_| self.not_utf8())?;
        // Byte order marks remain when files are concatenated.
        let text = line.trim_start_matches('\u{feff}').trim_start();
        let (start, text) = (self.consumed + length - text.len(), text.trim_end());
        if !text.is_empty() {
            serde_json::from_str::<IgnoredAny>(text).map_err(|error| self.explain(&error, text.as_bytes()))?;
        }
        self.value = start..start + text.len();
        self.consume(length);
        Ok(!self.value.is_empty())
    }

    /// Reads until the rest starts with a whole value, and returns its length.
    fn value_length(&mut self) -> Result<usize, JsonError> {
        loop {
            let rest = self.rest();
            // The parser would take half of a number for a whole or an invalid one.
            let half =
                rest.iter().rev().take_while(|byte| !self.is_at_end && b"0123456789+-.eE".contains(byte)).count();
            let found = first_value(&rest[..rest.len() - half]).map_err(|error| self.explain(&error, rest))?;
            match found {
                _ if found.unwrap_or(rest.len()) > self.value_bytes_max => return Err(self.too_long()),
                Some(length) => return Ok(length),
                None if self.is_at_end => return Err(self.value_error(JsonErrorKind::Syntax(TRUNCATED.into()))),
                None => self.read_more_of_value()?,
            }
        }
    }

    /// Doubles the rest, so that a long value is parsed only a few times. Returns earlier where the value may have ended, because
    /// a pipe may have nothing more for a long time.
    fn read_more_of_value(&mut self) -> Result<(), JsonError> {
        let goal = self.rest().len().saturating_mul(2).min(self.value_bytes_max);
        let is_one_line = !self.rest().contains(&b'\n');
        loop {
            let chunk = self.read_more()?;
            let may_have_ended =
                matches!(chunk.trim_ascii_end().last(), Some(b'}' | b']')) || is_one_line && chunk.contains(&b'\n');
            if may_have_ended || self.is_at_end || self.rest().len() > goal {
                return Ok(());
            }
        }
    }

    /// Returns the value that was read last.
    pub(super) fn record(&mut self, place: Place) -> Result<JsonRecord<'_>, JsonError> {
        let text = str::from_utf8(&self.buffer[self.value.clone()]).map_err(|_| self.not_utf8())?;
        let line = self.value_start.line;
        let is_multiline = self.position.line > line || memchr::memchr(b'\r', text.as_bytes()).is_some();
        let is_unchanged = place == Place::TopLevel && !is_multiline;
        let may_be_too_deep = || memchr::memchr2_iter(b'[', b'{', text.as_bytes()).count() > DEPTH_MAX;
        if (!is_unchanged || may_be_too_deep()) && remove_whitespace(text, &mut self.compact) > DEPTH_MAX {
            return Err(self.value_error(JsonErrorKind::TooDeep));
        }
        Ok(JsonRecord { line, text: if is_unchanged { text } else { &self.compact }, original: text, is_multiline })
    }

    fn too_long(&self) -> JsonError {
        self.value_error(JsonErrorKind::TooLong { limit: self.value_bytes_max })
    }

    fn not_utf8(&self) -> JsonError {
        self.value_error(JsonErrorKind::Syntax("invalid UTF-8".into()))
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
            _ if message.starts_with("control") && rest.iter().take(2).any(is_line_end) => {
                "a string has no closing quote"
            }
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
    pub(super) fn unexpected(&self, expected: &str) -> JsonError {
        let what = match self.rest() {
            [] => TRUNCATED.into(),
            rest => format!("expected {expected} at column {}{}", self.position.column, advice(rest)),
        };
        self.error(JsonErrorKind::Syntax(what))
    }
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Returns the length of the value at the start of `text`, or `None` if it is incomplete. The parser skips a value without
/// recursion, so it needs no limit of nesting.
fn first_value(text: &[u8]) -> Result<Option<usize>, serde_json::Error> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Ok(_)) => Ok(Some(values.byte_offset())),
        Some(Err(error)) if !error.is_eof() => Err(error),
        _ => Ok(None),
    }
}

/// Copies the valid JSON `text` to `out`, without the whitespace between its tokens. Returns its deepest nesting.
fn remove_whitespace(text: &str, out: &mut String) -> usize {
    let (mut depth, mut deepest) = (0, 0);
    out.clear();
    let (mut start, mut is_in_string, mut is_escaped) = (0, false, false);
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'[' | b'{' => {
                depth += 1;
                deepest = deepest.max(depth);
            }
            b']' | b'}' => depth -= 1,
            b' ' | b'\t' | b'\r' | b'\n' => {
                out.push_str(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    out.push_str(&text[start..]);
    deepest
}
