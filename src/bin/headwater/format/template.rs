//! Format strings in the syntax of `kcat -f` and `rpk topic consume -f`.
//!
//! The two tools disagree only about `%T`, which is the timestamp here, as in kcat.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::format::json_line::Line;
use crate::format::terminal;

const TOKENS: &str = "use %t (topic), %p (partition), %o (offset), %k (key), %s or %v (value), %K (key length), %S or \
                      %V (value length), %R (value length in binary), %T or %d (timestamp), %h (headers), %H (number \
                      of headers), %i (record number) or %% (a percent sign)";

/// The text of a null key or value, and whether control characters are escaped.
type Style<'a> = (&'a [u8], bool);

/// A parsed format string.
#[derive(Clone, Debug)]
pub(crate) struct Template(Vec<Part>);

#[derive(Clone, Debug)]
enum Part {
    Literal(Vec<u8>),
    Topic,
    Partition,
    Offset,
    Timestamp,
    Key(Encoding),
    Value(Encoding),
    KeyLength,
    ValueLength,
    BinaryValueLength,
    /// The headers as `name=value,name=value`.
    Headers,
    /// A template that is written once per header, with the header's name as the key.
    EachHeader(Template),
    HeaderCount,
    RecordNumber,
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Plain,
    Hex,
    Base64,
}

/// A key and a value, of a record or of a header. `None` is null.
type Pair<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

impl Template {
    /// Returns a template that prints the value and `end`, after the key if there is a `key_delimiter`.
    pub(super) fn delimited(key_delimiter: Option<&[u8]>, end: &[u8]) -> Self {
        let key = key_delimiter.map(|text| [Part::Key(Encoding::Plain), Part::Literal(text.into())]);
        Self(key.into_iter().flatten().chain([Part::Value(Encoding::Plain), Part::Literal(end.into())]).collect())
    }

    pub(super) fn parse(mut text: &str) -> Result<Self, String> {
        Self::parse_parts(&mut text, false)
    }

    /// Parses up to the end of `rest`, or up to the closing brace if `is_header`.
    fn parse_parts(rest: &mut &str, is_header: bool) -> Result<Self, String> {
        let mut parts = Vec::new();
        loop {
            let end = rest.find(|c| c == '%' || (is_header && c == '}')).unwrap_or(rest.len());
            if end > 0 {
                parts.push(Part::Literal(unescape(&rest[..end])?));
            }
            let mut chars = rest[end..].chars();
            let token = match chars.next() {
                Some('%') => chars.next().ok_or_else(|| format!("the format string ends with %; {TOKENS}"))?,
                None if is_header => return Err("%h{ has no closing brace".into()),
                _ => {
                    *rest = chars.as_str();
                    return Ok(Self(parts));
                }
            };
            *rest = chars.as_str();
            parts.push(match token {
                '%' | '{' | '}' => Part::Literal(token.to_string().into()),
                't' => Part::Topic,
                'p' => Part::Partition,
                'o' => Part::Offset,
                'T' | 'd' => Part::Timestamp,
                'k' => Part::Key(parse_encoding(rest)),
                's' | 'v' => Part::Value(parse_encoding(rest)),
                'K' => Part::KeyLength,
                'S' | 'V' => Part::ValueLength,
                'R' => Part::BinaryValueLength,
                'h' if !is_header && rest.starts_with('{') => {
                    *rest = &rest[1..];
                    Part::EachHeader(Self::parse_parts(rest, true)?)
                }
                'h' => Part::Headers,
                'H' => Part::HeaderCount,
                'i' => Part::RecordNumber,
                _ => return Err(format!("%{token} is not a format token; {TOKENS}")),
            });
            let has_modifier = rest.strip_prefix('{').is_some_and(|name| name.starts_with(char::is_alphabetic));
            if token.is_alphabetic() && has_modifier {
                return Err(format!(
                    "the modifier after %{token} is not supported; keys and values take {{hex}} or {{base64}}, and %{{ \
                     prints a brace"
                ));
            }
        }
    }

    /// Writes the record that is `number` in the output, counting from 1.
    pub(super) fn write(&self, out: &mut dyn Write, line: &Line<'_>, style: Style<'_>, number: u64) -> io::Result<()> {
        let record = &line.record;
        self.write_pair(out, line, (record.key(), (!record.is_tombstone()).then(|| record.value())), style, number)
    }

    fn write_pair(
        &self,
        out: &mut dyn Write,
        line: &Line<'_>,
        (key, value): Pair<'_>,
        (null, escapes): Style<'_>,
        number: u64,
    ) -> io::Result<()> {
        let record = &line.record;
        let length = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| i32::try_from(bytes.len()).unwrap_or(i32::MAX));
        // The format string's own escape sequences still reach a terminal.
        let plain = |out: &mut dyn Write, bytes: &[u8]| match escapes {
            true => terminal::write_escaped(out, bytes),
            false => out.write_all(bytes),
        };
        let encode = |out: &mut dyn Write, bytes: Option<&[u8]>, encoding| match (bytes, encoding) {
            (None, _) => out.write_all(null),
            (Some(bytes), Encoding::Plain) => plain(out, bytes),
            (Some(bytes), Encoding::Hex) => bytes.iter().try_for_each(|byte| write!(out, "{byte:02x}")),
            (Some(bytes), Encoding::Base64) => out.write_all(STANDARD.encode(bytes).as_bytes()),
        };
        self.0.iter().try_for_each(|part| match part {
            Part::Literal(text) => out.write_all(text),
            Part::Topic => out.write_all(line.topic.as_str().as_bytes()),
            Part::Partition => write!(out, "{}", line.partition),
            Part::Offset => write!(out, "{}", record.offset()),
            Part::Timestamp => write!(out, "{}", record.timestamp().0),
            Part::Key(encoding) => encode(out, key, *encoding),
            Part::Value(encoding) => encode(out, value, *encoding),
            Part::KeyLength => write!(out, "{}", length(key)),
            Part::ValueLength => write!(out, "{}", length(value)),
            Part::BinaryValueLength => out.write_all(&length(value).to_be_bytes()),
            Part::Headers => record.headers().enumerate().try_for_each(|(index, header)| {
                plain(out, format!("{}{}=", if index == 0 { "" } else { "," }, header.name).as_bytes())?;
                // kcat prints this with or without -Z.
                plain(out, header.value.unwrap_or(b"NULL"))
            }),
            Part::EachHeader(template) => record.headers().try_for_each(|header| {
                template.write_pair(out, line, (Some(header.name.as_bytes()), header.value), (null, escapes), number)
            }),
            Part::HeaderCount => write!(out, "{}", record.headers().count()),
            Part::RecordNumber => write!(out, "{number}"),
        })
    }
}

fn parse_encoding(rest: &mut &str) -> Encoding {
    for (name, encoding) in [("{hex}", Encoding::Hex), ("{base64}", Encoding::Base64)] {
        if let Some(after) = rest.strip_prefix(name) {
            *rest = after;
            return encoding;
        }
    }
    Encoding::Plain
}

/// Parses a delimiter, which may contain the same escapes as a format string.
pub(super) fn parse_delimiter(text: &str) -> Result<Box<[u8]>, String> {
    unescape(text).map(Into::into)
}

/// Replaces `\n`, `\r`, `\t`, `\0`, `\\` and `\xNN`. Any other backslash stands for itself.
pub(crate) fn unescape(mut rest: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some((before, after)) = rest.split_once('\\') {
        let (byte, length) = match after.bytes().next() {
            Some(b'n') => (b'\n', 1),
            Some(b'r') => (b'\r', 1),
            Some(b't') => (b'\t', 1),
            Some(b'0') => (0, 1),
            Some(b'\\') => (b'\\', 1),
            Some(b'x') => {
                let end = 1 + after.bytes().skip(1).take(2).take_while(u8::is_ascii_hexdigit).count();
                let byte = u8::from_str_radix(&after[1..end], 16);
                (byte.map_err(|_| r"\x needs hexadecimal digits, as in \x1f")?, end)
            }
            _ => (b'\\', 0),
        };
        bytes.extend(before.bytes().chain([byte]));
        rest = &after[length..];
    }
    bytes.extend(rest.bytes());
    Ok(bytes)
}
