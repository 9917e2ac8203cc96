//! Splits JSON text into records: JSON Lines, concatenated or pretty-printed values, or the elements of an array.
//!
//! The reader holds one record at a time and never converts a value, so numbers keep their digits and objects keep the
//! order of their fields. A top-level value on one line is returned byte for byte. Any other record loses the whitespace
//! between its tokens, so a pretty-printed array gives the same records as a compact one.

mod error;
mod scanner;
#[cfg(test)]
mod tests;

use std::io::BufRead;

pub use crate::input::json::error::{JsonError, JsonErrorKind};
use crate::input::json::scanner::{Place, Scanner};

/// The deepest nesting of arrays and objects in a record.
pub const DEPTH_MAX: usize = 1000;
/// The longest first line that [`JsonLayout::Detect`] reads ahead to tell one array from JSON Lines of arrays.
pub const LOOKAHEAD_BYTES: usize = 4 << 20;

/// Where the records are in a JSON text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JsonLayout {
    /// The elements if the text is one array, and otherwise the top-level values.
    Detect,
    /// Like `Detect`, but a text whose name says JSON Lines: an array on one line is one record.
    PreferValues,
    /// Each top-level value is a record.
    Values,
    /// The elements of the array that these field names lead to, in each top-level value. With no names, each top-level
    /// value is such an array.
    Elements(Vec<String>),
}

/// One record of a JSON text.
#[derive(Clone, Copy, Debug)]
pub struct JsonRecord<'a> {
    /// The line on which the record starts, counted from 1.
    pub line: u64,
    /// The record, which is valid JSON on one line.
    pub text: &'a str,
    /// The record as the input has it, with all its whitespace.
    pub original: &'a str,
    /// Whether the record took several lines of the input.
    pub is_multiline: bool,
}

/// What the reader expects next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    Values,
    BeforeArray,
    FirstElement,
    NextElement,
}

/// A streaming reader of the records in UTF-8 JSON text.
pub struct JsonReader<R> {
    scanner: Scanner<R>,
    layout: JsonLayout,
    state: State,
    arrays: u64,
}

impl<R: BufRead> JsonReader<R> {
    /// Creates a reader that rejects a record of more than `record_bytes_max` bytes of input.
    pub fn new(input: R, layout: JsonLayout, record_bytes_max: usize) -> Self {
        Self { scanner: Scanner::new(input, record_bytes_max), layout, state: State::Start, arrays: 0 }
    }

    /// Returns whether the records so far were elements of an array.
    pub fn is_array(&self) -> bool {
        self.arrays > 0
    }

    /// Returns the next record, or `None` at the end. It returns an object as soon as its last byte has arrived.
    ///
    /// # Errors
    /// [`JsonError`] if the input cannot be read, is not JSON, does not have the layout, or exceeds a limit. Do not call
    /// this again afterwards.
    pub fn next_record(&mut self) -> Result<Option<JsonRecord<'_>>, JsonError> {
        loop {
            let next = self.scanner.skip_whitespace()?;
            match (self.state, next) {
                (State::Start | State::Values | State::BeforeArray, None) => return Ok(None),
                (State::Start, Some(first)) => self.state = self.first_state(first)?,
                (State::Values, Some(_)) => {
                    if self.scanner.read_value(Place::TopLevel)? {
                        return self.scanner.record(Place::TopLevel).map(Some);
                    }
                }
                (State::BeforeArray, Some(_)) => self.enter_array()?,
                (State::FirstElement | State::NextElement, Some(b']')) => self.leave_array()?,
                (State::FirstElement, Some(_)) => return self.element().map(Some),
                (State::NextElement, Some(b',')) => {
                    self.scanner.advance();
                    if self.scanner.skip_whitespace()? == Some(b']') {
                        return Err(self.scanner.syntax_error("trailing comma"));
                    }
                    return self.element().map(Some);
                }
                (State::FirstElement | State::NextElement, _) => return Err(self.scanner.unexpected("`,` or `]`")),
            }
        }
    }

    fn first_state(&mut self, first: u8) -> Result<State, JsonError> {
        let is_array = match self.layout {
            JsonLayout::Elements(_) => true,
            JsonLayout::Values => false,
            _ if first != b'[' => false,
            JsonLayout::Detect => !self.scanner.starts_with_whole_line(true)?,
            JsonLayout::PreferValues => !self.scanner.starts_with_whole_line(false)?,
        };
        Ok(if is_array { State::BeforeArray } else { State::Values })
    }

    fn element(&mut self) -> Result<JsonRecord<'_>, JsonError> {
        self.state = State::NextElement;
        self.scanner.read_value(Place::Nested)?;
        self.scanner.record(Place::Nested)
    }

    fn path(&self) -> Vec<String> {
        if let JsonLayout::Elements(path) = &self.layout { path.clone() } else { Vec::new() }
    }

    /// Moves from the start of a top-level value to just after the `[` of its array of records.
    fn enter_array(&mut self) -> Result<(), JsonError> {
        let path = self.path();
        if self.arrays > 0 && !matches!(self.layout, JsonLayout::Elements(_)) {
            return Err(self.scanner.error(JsonErrorKind::TextAfterArray));
        }
        let no_array = |scanner: &Scanner<R>| scanner.error(JsonErrorKind::NoArray { path: path.join(".") });
        for name in &path {
            if !self.scanner.accept(b'{')? || !self.find_field(name, true)? {
                return Err(no_array(&self.scanner));
            }
        }
        if !self.scanner.accept(b'[')? {
            return Err(no_array(&self.scanner));
        }
        self.arrays += 1;
        self.state = State::FirstElement;
        Ok(())
    }

    /// Moves from the `]` of the array of records to the end of its top-level value.
    fn leave_array(&mut self) -> Result<(), JsonError> {
        self.scanner.advance();
        for name in self.path().iter().rev() {
            if self.find_field(name, false)? {
                return Err(self.scanner.syntax_error(&format!("duplicate field {name:?}")));
            }
        }
        self.state = State::BeforeArray;
        Ok(())
    }

    /// Skips the fields of an object up to the value of `name`. Returns false, after the `}`, if there is none.
    fn find_field(&mut self, name: &str, mut is_first: bool) -> Result<bool, JsonError> {
        while !self.scanner.accept(b'}')? {
            if !is_first && !self.scanner.accept(b',')? {
                return Err(self.scanner.unexpected("`,` or `}`"));
            }
            is_first = false;
            if self.scanner.skip_whitespace()? != Some(b'"') {
                return Err(self.scanner.unexpected("a field name"));
            }
            self.scanner.read_value(Place::Nested)?;
            let found = serde_json::from_str::<String>(self.scanner.record(Place::Nested)?.text);
            if !self.scanner.accept(b':')? {
                return Err(self.scanner.unexpected("`:`"));
            }
            if found.is_ok_and(|found| found == name) {
                return Ok(true);
            }
            self.scanner.skip_whitespace()?;
            self.scanner.read_value(Place::Nested)?;
            self.scanner.record(Place::Nested)?;
        }
        Ok(false)
    }
}
