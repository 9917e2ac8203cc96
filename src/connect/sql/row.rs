//! A JSON object as a row of named values.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

/// The width up to which comparing all pairs of names is faster than hashing them.
const NARROW_FIELDS: usize = 32;

/// The value of a field.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Value<'a> {
    Null,
    Bool(bool),
    /// A number as it was written, with any count of digits.
    Number(&'a str),
    /// A string, unescaped. It can contain NUL characters.
    Text(Cow<'a, str>),
    /// An array or an object as it was written.
    Json(&'a str),
}

impl<'a> Value<'a> {
    /// Classifies a JSON value. Fails for a string with half a surrogate pair, which is not Unicode.
    #[inline]
    pub(crate) fn from_raw(raw: &'a RawValue) -> Result<Self, serde_json::Error> {
        let text = raw.get();
        Ok(match text.as_bytes().first() {
            Some(b'"') if text.as_bytes().contains(&b'\\') => Self::Text(Cow::Owned(serde_json::from_str(text)?)),
            Some(b'"') => Self::Text(Cow::Borrowed(&text[1..text.len() - 1])),
            Some(b'[' | b'{') => Self::Json(text),
            Some(b't') => Self::Bool(true),
            Some(b'f') => Self::Bool(false),
            Some(b'n') => Self::Null,
            _ => Self::Number(text),
        })
    }

    /// Returns the PostgreSQL type of a new column for this value, or `None` for null, which says nothing about it.
    #[cfg(feature = "postgres")]
    pub(crate) fn inferred_type(&self) -> Option<&'static str> {
        match self {
            Self::Null => None,
            Self::Bool(_) => Some("boolean"),
            Self::Number(text) if text.parse::<i64>().is_ok() => Some("bigint"),
            Self::Number(_) => Some("numeric"),
            Self::Text(_) => Some("text"),
            Self::Json(_) => Some("jsonb"),
        }
    }
}

/// A field of a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Field<'a> {
    pub(crate) name: Cow<'a, str>,
    pub(crate) value: Value<'a>,
}

/// The fields of a JSON object, in order. No two have the same name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Row<'a> {
    pub(crate) fields: Vec<Field<'a>>,
}

impl<'a> Row<'a> {
    /// Returns the value of the field `name`.
    pub(crate) fn get(&self, name: &str) -> Option<&Value<'a>> {
        self.fields.iter().find(|field| field.name == name).map(|field| &field.value)
    }

    fn repeated_name(&self) -> Option<&str> {
        let mut names = self.fields.iter().map(|field| &*field.name);
        if self.fields.len() > NARROW_FIELDS {
            let mut seen = HashSet::with_capacity(self.fields.len());
            return names.find(|name| !seen.insert(*name));
        }
        let is_repeated = |&(at, name): &(usize, &str)| self.fields[..at].iter().any(|field| field.name == name);
        names.enumerate().find(is_repeated).map(|(_, name)| name)
    }
}

/// A string that is borrowed unless it has escapes. Serde borrows a `Cow` only if it is directly a field.
#[derive(serde::Deserialize)]
pub(super) struct Name<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

impl<'de: 'a, 'a> Deserialize<'de> for Row<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(RowVisitor)
    }
}

struct RowVisitor;

impl<'de> Visitor<'de> for RowVisitor {
    type Value = Row<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Row<'de>, A::Error> {
        let mut row = Row { fields: Vec::with_capacity(16) };
        while let Some((Name(name), raw)) = map.next_entry()? {
            let not_unicode = |_| A::Error::custom(format_args!("the field {name:?} is not valid Unicode"));
            let value = Value::from_raw(raw).map_err(not_unicode)?;
            row.fields.push(Field { name, value });
        }
        match row.repeated_name() {
            Some(name) => Err(A::Error::custom(format_args!("the field {name:?} appears twice"))),
            None => Ok(row),
        }
    }
}

/// Parses a JSON object in UTF-8, with or without a byte order mark.
pub(super) fn parse_object<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, String> {
    let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    // Serde would also read a struct from an array, and its error for a string would quote all of it.
    if !text.trim_ascii_start().starts_with('{') {
        return Err("it does not start with `{`".into());
    }
    serde_json::from_str(text).map_err(|error| error.to_string())
}
