//! Converts a value from PostgreSQL's text form to JSON.
//!
//! The session's settings fix the text form: ISO dates in UTC, ISO 8601 intervals, exact floats and hexadecimal bytes.
//! A value that does not have the expected form becomes a string, so nothing here can fail or lose data.

use base64::Engine;

use crate::connect::sql::json_string::write_string;
use base64::engine::general_purpose::STANDARD;

/// How the values of a type, or the elements of an array, appear in JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::connect::postgres) enum Scalar {
    Boolean,
    Integer,
    Float,
    /// A string that never needs escapes, such as a decimal or a UUID.
    Plain,
    Text,
    Timestamp,
    Bytes,
    /// An amount with this many fractional digits, which depend on the database's `lc_monetary`.
    Money(u8),
}

impl Scalar {
    /// Returns the encoding of the type with this OID. The OIDs of built-in types never change.
    pub(super) fn of(oid: u32, money_scale: u8) -> Self {
        match oid {
            16 => Self::Boolean,
            17 => Self::Bytes,
            20 | 21 | 23 | 26 => Self::Integer,
            700 | 701 => Self::Float,
            790 => Self::Money(money_scale),
            1114 | 1184 => Self::Timestamp,
            // date, time, interval, timetz, numeric and uuid
            1082 | 1083 | 1186 | 1266 | 1700 | 2950 => Self::Plain,
            _ => Self::Text,
        }
    }

    #[inline]
    fn write(self, out: &mut Vec<u8>, text: &[u8]) {
        match self {
            Self::Boolean if text == b"t" => out.extend_from_slice(b"true"),
            Self::Boolean => out.extend_from_slice(b"false"),
            Self::Integer => out.extend_from_slice(text),
            Self::Float if text.last().is_some_and(u8::is_ascii_digit) => out.extend_from_slice(text),
            Self::Float | Self::Plain => write_plain(out, text),
            Self::Text => write_string(out, text),
            Self::Timestamp => write_timestamp(out, text),
            Self::Bytes => write_bytes(out, text),
            Self::Money(scale) => write_money(out, text, scale.into()),
        }
    }
}

/// A column's type, as change events show it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::connect::postgres) struct ColumnType {
    /// The name in the `hw-columns` header.
    pub(in crate::connect::postgres) name: String,
    pub(in crate::connect::postgres) scalar: Scalar,
    /// The byte between the elements, if the type is an array.
    pub(in crate::connect::postgres) delimiter: Option<u8>,
}

impl ColumnType {
    /// Appends the JSON form of a value. With `is_plain`, the caller knows that it needs no escapes. `scratch` is a buffer
    /// for array elements.
    #[inline]
    pub(in crate::connect::postgres) fn write(
        &self,
        out: &mut Vec<u8>,
        text: &[u8],
        is_plain: bool,
        scratch: &mut Vec<u8>,
    ) {
        let delimiter = match (self.delimiter, self.scalar) {
            (Some(delimiter), _) => delimiter,
            (None, Scalar::Text) if is_plain => return write_plain(out, text),
            (None, scalar) => return scalar.write(out, text),
        };
        let start = out.len();
        if write_array(out, text, self.scalar, delimiter, scratch).is_none() {
            out.truncate(start);
            write_string(out, text);
        }
    }
}

/// Appends an array. Returns `None` if it starts with its bounds, as in `[0:1]={7,8}`, which JSON cannot express.
fn write_array(out: &mut Vec<u8>, mut text: &[u8], scalar: Scalar, delimiter: u8, element: &mut Vec<u8>) -> Option<()> {
    text.starts_with(b"{").then_some(())?;
    while let Some((&first, mut rest)) = text.split_first() {
        match first {
            b'{' => out.push(b'['),
            b'}' => out.push(b']'),
            b'"' => {
                element.clear();
                loop {
                    let (plain, special) = rest.split_at(memchr::memchr2(b'"', b'\\', rest)?);
                    element.extend_from_slice(plain);
                    if special[0] == b'"' {
                        rest = &special[1..];
                        break;
                    }
                    element.push(*special.get(1)?);
                    rest = &special[2..];
                }
                scalar.write(out, element);
            }
            _ if first == delimiter => out.push(b','),
            _ => {
                let bare;
                (bare, rest) = text.split_at(text.iter().position(|&byte| byte == delimiter || byte == b'}')?);
                if bare == b"NULL" { out.extend_from_slice(b"null") } else { scalar.write(out, bare) }
            }
        }
        text = rest;
    }
    Some(())
}

#[inline]
fn write_plain(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    out.extend_from_slice(text);
    out.push(b'"');
}

/// Turns `2024-02-29 12:00:00+00` into `2024-02-29T12:00:00Z`. A trailing ` BC` stays, because PostgreSQL cannot read
/// the negative years of ISO 8601.
fn write_timestamp(out: &mut Vec<u8>, text: &[u8]) {
    let (text, era) = text.split_at(text.strip_suffix(b" BC").unwrap_or(text).len());
    let local = text.strip_suffix(b"+00");
    out.push(b'"');
    let start = out.len();
    out.extend_from_slice(local.unwrap_or(text));
    // A date has at least ten characters.
    if let Some(space) = out[start..].iter_mut().skip(10).find(|byte| **byte == b' ') {
        *space = b'T';
    }
    if local.is_some() {
        out.push(b'Z');
    }
    if !era.is_empty() {
        out.extend_from_slice(b" BC");
    }
    out.push(b'"');
}

/// Turns `\x6869` into base64.
fn write_bytes(out: &mut Vec<u8>, text: &[u8]) {
    let Some(hex) = text.strip_prefix(b"\\x") else { return write_string(out, text) };
    let nibble = |digit: u8| (digit & 15) + 9 * (digit >> 6 & 1);
    let (mut bytes, mut encoded) = ([0; 96], [0; 128]);
    out.push(b'"');
    for pairs in hex.as_chunks::<2>().0.chunks(bytes.len()) {
        for (byte, [high, low]) in bytes.iter_mut().zip(pairs) {
            *byte = nibble(*high) << 4 | nibble(*low);
        }
        let length = STANDARD.encode_slice(&bytes[..pairs.len()], &mut encoded).expect("96 bytes make 128 characters");
        out.extend_from_slice(&encoded[..length]);
    }
    out.push(b'"');
}

/// Turns `-$1,234.50` or `(1.234,50 €)` into `-1234.50`. Every locale prints all `scale` fractional digits.
fn write_money(out: &mut Vec<u8>, text: &[u8], scale: usize) {
    out.push(b'"');
    if text.iter().any(|byte| matches!(byte, b'-' | b'(')) {
        out.push(b'-');
    }
    let start = out.len();
    out.extend(text.iter().filter(|byte| byte.is_ascii_digit()));
    if scale > 0 && out.len() - start > scale {
        out.insert(out.len() - scale, b'.');
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_character_at_every_position_survives_a_json_parser() {
        for character in ('\0'..='\u{17f}').chain(['€', '🦀']) {
            for position in 0..20 {
                let text = format!("{}{character}!#]{character}", "a".repeat(position));
                let mut json = Vec::new();
                write_string(&mut json, text.as_bytes());
                assert_eq!(serde_json::from_slice::<String>(&json).unwrap(), text);
            }
        }
    }

    #[test]
    fn money_of_any_locale_becomes_a_plain_decimal() {
        for (text, scale, expected) in [
            ("-$1,234.50", 2, "-1234.50"),
            ("(0,05 €)", 2, "-0.05"),
            ("￥1,234", 0, "1234"),
            ("د.ك. 1.500", 3, "1.500"),
        ] {
            let mut json = Vec::new();
            write_money(&mut json, text.as_bytes(), scale);
            assert_eq!(serde_json::from_slice::<String>(&json).unwrap(), expected);
        }
    }
}
