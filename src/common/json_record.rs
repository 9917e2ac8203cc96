//! A whole record as one line of JSON, from which every byte of it can be recovered.
//!
//! Keys and values are strings, or embedded JSON. Bytes that are not UTF-8 are in `key_base64` or `value_base64`. The
//! sinks and `headwater export` spell some things differently, and the reader takes both.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::ser::{SerializeMap, Serializer};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::common::record::{Header, OwnedRecord};
use crate::common::types::{Offset, PartitionId, Timestamp};

/// The way in which a record is written.
#[derive(Clone, Copy, Debug)]
pub enum Spelling<'a> {
    /// `timestamp` has this time in milliseconds. A key or value is embedded if it is an object, an array, a number or a
    /// boolean. `headers` comes before `value`.
    Sink(Timestamp),
    /// `time` has this text. Only a value is embedded, if it is an object or an array. `headers` is last, unless there
    /// are none.
    Export(&'a str),
}

/// A record with its place in the log, which serializes as one line.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are those of a record")]
pub struct Envelope<'a> {
    pub spelling: Spelling<'a>,
    pub topic: &'a str,
    pub partition: PartitionId,
    pub offset: Offset,
    pub key: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    pub headers: Vec<JsonHeader<'a>>,
}

impl Serialize for Envelope<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("topic", self.topic)?;
        map.serialize_entry("partition", &self.partition)?;
        map.serialize_entry("offset", &self.offset)?;
        match self.spelling {
            Spelling::Sink(timestamp) => {
                map.serialize_entry("timestamp", &timestamp.0)?;
                write_bytes(&mut map, "key", self.key, Embed::AnyButText)?;
                map.serialize_entry("headers", &self.headers)?;
                write_bytes(&mut map, "value", self.value, Embed::AnyButText)?;
            }
            Spelling::Export(time) => {
                map.serialize_entry("time", time)?;
                write_bytes(&mut map, "key", self.key, Embed::Nothing)?;
                write_bytes(&mut map, "value", self.value, Embed::Containers)?;
                if !self.headers.is_empty() {
                    map.serialize_entry("headers", &self.headers)?;
                }
            }
        }
        map.end()
    }
}

/// A header, which serializes as an object with a name and a value.
#[derive(Debug)]
pub struct JsonHeader<'a>(pub Header<'a>);

impl Serialize for JsonHeader<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("name", self.0.name)?;
        write_bytes(&mut map, "value", self.0.value, Embed::Nothing)?;
        map.end()
    }
}

/// The JSON values that are copied into a line as they are. A string never is, because it could not be told from text,
/// and neither is `null`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Embed {
    /// None.
    Nothing,
    /// Objects and arrays.
    Containers,
    /// Objects, arrays, numbers and booleans.
    AnyButText,
}

impl Embed {
    /// Returns `text` as JSON if it is embedded. It must be on one line, and have no white space around it.
    fn json(self, text: &str) -> Option<&RawValue> {
        let may_be = match text.as_bytes().first()? {
            b'{' | b'[' => self != Self::Nothing,
            b'-' | b'0'..=b'9' | b't' | b'f' => self == Self::AnyButText,
            _ => false,
        };
        // Unlike `any`, this is vectorised.
        let is_one_line = may_be && !text.bytes().fold(false, |found, byte| found | (byte == b'\n') | (byte == b'\r'));
        is_one_line.then(|| serde_json::from_str::<&RawValue>(text).ok())?.filter(|json| json.get().len() == text.len())
    }
}

/// Writes `bytes` as the field `name`, or as `name_base64` if they are not UTF-8.
///
/// # Errors
/// Those of `map`.
pub fn write_bytes<M: SerializeMap>(
    map: &mut M,
    name: &str,
    bytes: Option<&[u8]>,
    embed: Embed,
) -> Result<(), M::Error> {
    let Some(bytes) = bytes else { return map.serialize_entry(name, &()) };
    match str::from_utf8(bytes).map(|text| embed.json(text).ok_or(text)) {
        Ok(Ok(json)) => map.serialize_entry(name, json),
        Ok(Err(text)) => map.serialize_entry(name, text),
        Err(_) => map.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes)),
    }
}

/// A line that [`Envelope`] has written. The topic and the offset must be present, but are ignored.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ParsedRecord<'a> {
    /// `None` if the line has no such field, unlike one that is null.
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    key: Option<&'a RawValue>,
    #[serde(borrow, default)]
    key_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    value: Option<&'a RawValue>,
    #[serde(borrow, default)]
    value_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    time: Option<Cow<'a, str>>,
    #[serde(default)]
    timestamp: Option<i64>,
    #[serde(default)]
    headers: Vec<ParsedHeader>,
    #[serde(borrow, rename = "topic")]
    _topic: Cow<'a, str>,
    /// The partition from which the record was read.
    pub partition: PartitionId,
    #[serde(rename = "offset")]
    _offset: u64,
}

/// An object that [`JsonHeader`] has written.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ParsedHeader {
    name: String,
    value: Option<String>,
    value_base64: Option<String>,
}

impl ParsedHeader {
    /// Returns the name and the value.
    ///
    /// # Errors
    /// A message if the base64 is invalid.
    pub fn decode(self) -> Result<(String, Option<Vec<u8>>), String> {
        let binary = self.value_base64.as_deref().map(decode_base64).transpose()?;
        Ok((self.name, binary.or(self.value.map(String::into_bytes))))
    }
}

fn deserialize_present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

impl<'a> ParsedRecord<'a> {
    /// Parses a line. Returns `None` if it does not have exactly the fields of the format.
    pub fn read(line: &'a str) -> Option<Self> {
        // serde would also fill the fields from an array.
        let this: Self = line.trim_start().starts_with('{').then(|| serde_json::from_str(line).ok())??;
        let has_key = this.key.is_some() != this.key_base64.is_some();
        let has_time = this.time.is_some() != this.timestamp.is_some();
        (has_key && has_time && this.value.is_some() != this.value_base64.is_some()).then_some(this)
    }

    /// Returns the record. `parse_time` reads the text of `time`.
    ///
    /// # Errors
    /// A message if a field is invalid.
    pub fn into_record(self, parse_time: fn(&str) -> Result<Timestamp, String>) -> Result<OwnedRecord, String> {
        let bytes = |json: Option<&RawValue>, base64: Option<Cow<'_, str>>| match json.map(RawValue::get) {
            None => base64.as_deref().map(decode_base64).transpose(),
            Some("null") => Ok(None),
            Some(text) if text.starts_with('"') => {
                serde_json::from_str::<String>(text).map(|text| Some(text.into())).map_err(|error| error.to_string())
            }
            Some(json) => Ok(Some(json.into())),
        };
        Ok(OwnedRecord {
            key: bytes(self.key, self.key_base64)?,
            value: bytes(self.value, self.value_base64)?,
            headers: self.headers.into_iter().map(ParsedHeader::decode).collect::<Result<_, _>>()?,
            timestamp: self.time.map_or(Ok(Timestamp(self.timestamp.unwrap_or_default())), |text| parse_time(&text))?,
        })
    }
}

/// Decodes base64.
///
/// # Errors
/// A message if it is invalid.
pub fn decode_base64(text: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(text).map_err(|error| format!("invalid base64: {error}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn value() -> impl Strategy<Value = Option<Vec<u8>>> {
        let json = ["{\"a\": [1, \"b\"]}", "[ ]", "{\n}", "{} ", "42", "1.50", "true", "\"a\"", "null", "{"];
        let text = prop_oneof![prop::sample::select(json.to_vec()).prop_map(str::to_owned), any::<String>()];
        prop::option::of(prop_oneof![text.prop_map(String::into_bytes), prop::collection::vec(any::<u8>(), 0..20)])
    }

    #[test]
    fn line_with_other_fields_is_not_a_record() {
        let record = r#"{"topic":"t","partition":0,"offset":7,"time":"2013-01-01T10:00:00Z","key":null,"value":null}"#;
        assert!(ParsedRecord::read(record).is_some());
        for (from, to) in [
            (r#""value":null"#, r#""value":null,"amount":5"#),
            (r#","value":null"#, ""),
            (r#","key":null"#, ""),
            (r#""topic":"t","#, ""),
            (r#""value":null"#, r#""value":null,"value_base64":"YQ==""#),
            (r#""value":null"#, r#""value":null,"timestamp":5"#),
        ] {
            assert!(ParsedRecord::read(&record.replace(from, to)).is_none(), "{to}");
        }
    }

    proptest! {
        #[test]
        fn record_round_trips_in_both_spellings(
            (key, value, time) in (value(), value(), any::<i64>()),
            headers in prop::collection::vec(("[a-z]{0,3}", value()), 0..3),
        ) {
            let (record, text) = (OwnedRecord { key, value, headers, timestamp: Timestamp(time) }, time.to_string());
            for spelling in [Spelling::Sink(record.timestamp), Spelling::Export(&text)] {
                let headers = record.as_record().headers.iter().copied().map(JsonHeader).collect();
                let (key, value) = (record.key.as_deref(), record.value.as_deref());
                let line = serde_json::to_string(&Envelope { spelling, topic: "t", partition: 0, offset: 0, key, value, headers }).unwrap();
                prop_assert!(!line.contains('\n'), "{line}");
                let read = ParsedRecord::read(&line).unwrap().into_record(|text| Ok(Timestamp(text.parse().unwrap())));
                prop_assert_eq!(&read.unwrap(), &record, "{}", line);
            }
        }
    }
}
