//! The conditions of a search for records: an exact key, a text anywhere in the record, or both.

use memchr::memmem::Finder;

use crate::common::error::Result;
use crate::common::record::RecordView;
use crate::dashboard::query::{Query, invalid_parameter};

/// The maximum length of the `key` and `text` parameters, in bytes.
const TERM_MAX: usize = 1024;

/// A filter on records. Without a key and a text, every record matches.
#[derive(Debug)]
pub struct Search {
    key: Option<Vec<u8>>,
    text: Option<Finder<'static>>,
    /// Whether the terms were given as hexadecimal bytes. If not, `text` is in lower case and case is ignored.
    is_hex: bool,
    /// A buffer for the field that is being searched, in lower case.
    folded: Vec<u8>,
}

impl Search {
    /// Creates a search from the parameters `key`, `text` and `hex`.
    pub(super) fn from_query(query: &Query<'_>) -> Result<Self> {
        let is_hex = query.text("hex").is_some_and(|value| !matches!(value, "0" | "false"));
        Self::new(query.text("key"), query.text("text"), is_hex)
    }

    /// Creates a search for records that have `key` and contain `text`.
    ///
    /// # Errors
    /// `InvalidConfig` if a term is too long, or is not hexadecimal although `is_hex` is set.
    pub fn new(key: Option<&str>, text: Option<&str>, is_hex: bool) -> Result<Self> {
        let term = |name, term: Option<&str>| term.map(|term| parse_term(name, term, is_hex)).transpose();
        let mut folded = Vec::new();
        let text = term("text", text)?
            .map(|text| Finder::new(if is_hex { &text[..] } else { fold_case(&text, &mut folded) }).into_owned());
        Ok(Self { key: term("key", key)?, text, is_hex, folded })
    }

    pub(super) fn matches_all(&self) -> bool {
        self.key.is_none() && self.text.is_none()
    }

    /// Returns whether `record` has the key, and contains the text in its key, its value or a header.
    pub fn matches(&mut self, record: &RecordView<'_>) -> bool {
        if self.key.as_deref().is_some_and(|key| record.key() != Some(key)) {
            return false;
        }
        let Some(text) = &self.text else { return true };
        let mut contains =
            |field: &[u8]| text.find(if self.is_hex { field } else { fold_case(field, &mut self.folded) }).is_some();
        contains(record.value())
            || record.key().is_some_and(&mut contains)
            || record.headers().any(|it| contains(it.name.as_bytes()) || it.value.is_some_and(&mut contains))
    }
}

fn parse_term(name: &'static str, term: &str, is_hex: bool) -> Result<Vec<u8>> {
    if term.len() > TERM_MAX {
        return Err(invalid_parameter(name, term, &format!("search for at most {TERM_MAX} bytes")));
    }
    if !is_hex {
        return Ok(term.into());
    }
    let digits = term.trim().trim_start_matches("0x").chars().filter(|letter| !letter.is_whitespace());
    match digits.map(|digit| digit.to_digit(16)).collect::<Option<Vec<u32>>>() {
        Some(digits) if !digits.is_empty() && digits.len().is_multiple_of(2) => {
            Ok(digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect())
        }
        _ => Err(invalid_parameter(name, term, "pairs of hexadecimal digits are expected, such as 00 ff")),
    }
}

/// Returns `bytes` with its UTF-8 text in lower case, using `buffer`. Other bytes stay as they are.
fn fold_case<'a>(bytes: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    buffer.clear();
    if bytes.is_ascii() {
        buffer.extend_from_slice(bytes);
        buffer.make_ascii_lowercase();
        return buffer;
    }
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars().flat_map(char::to_lowercase) {
            // Greek has a second lower-case sigma for the end of a word.
            let letter = if letter == 'ς' { 'σ' } else { letter };
            buffer.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        buffer.extend_from_slice(chunk.invalid());
    }
    buffer
}
