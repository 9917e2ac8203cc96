//! The lossless JSON Lines record format that `export` writes and `import` reads.
//!
//! Keys and values are JSON strings. A value that is itself a JSON object or array is embedded unchanged. Bytes that
//! are not valid UTF-8 go in `key_base64` or `value_base64`.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use headwater::{OwnedRecord, PartitionId, RecordView, Timestamp, TopicName};
use serde::ser::{SerializeMap, Serializer};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::args::position;

/// A record with its topic and partition, which serializes as one JSON line.
pub(crate) struct Line<'a> {
    pub(crate) topic: &'a TopicName,
    pub(crate) partition: PartitionId,
    pub(crate) record: RecordView<'a>,
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let record = &self.record;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("topic", self.topic.as_str())?;
        map.serialize_entry("partition", &self.partition)?;
        map.serialize_entry("offset", &record.offset())?;
        map.serialize_entry("time", &position::format_time(record.timestamp()))?;
        entry(&mut map, "key", record.key())?;
        match json(record.value()).filter(|_| !record.is_tombstone()) {
            Some(json) => map.serialize_entry("value", json)?,
            None => entry(&mut map, "value", (!record.is_tombstone()).then(|| record.value()))?,
        }
        let headers = headers(record);
        if !headers.is_empty() {
            map.serialize_entry("headers", &headers)?;
        }
        map.end()
    }
}

/// A record header, which serializes as an object with a name and a value.
pub(crate) struct Header<'a>(pub(crate) &'a str, pub(crate) Option<&'a [u8]>);

pub(super) fn headers<'a>(record: &RecordView<'a>) -> Vec<Header<'a>> {
    record.headers().map(|header| Header(header.name, header.value)).collect()
}

impl Serialize for Header<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("name", self.0)?;
        entry(&mut map, "value", self.1)?;
        map.end()
    }
}

/// Writes `bytes` as the string `name`, or as `name_base64` if they are not UTF-8.
pub(crate) fn entry<M: SerializeMap>(map: &mut M, name: &str, bytes: Option<&[u8]>) -> Result<(), M::Error> {
    match bytes.map(|bytes| (bytes, str::from_utf8(bytes))) {
        None => map.serialize_entry(name, &()),
        Some((_, Ok(text))) => map.serialize_entry(name, text),
        Some((bytes, Err(_))) => map.serialize_entry(&format!("{name}_base64"), &STANDARD.encode(bytes)),
    }
}

/// Returns `bytes` as raw JSON if they are exactly one object or array with no line break.
pub(crate) fn json(bytes: &[u8]) -> Option<&RawValue> {
    let may_be = matches!(bytes.first(), Some(b'{' | b'[')) && !bytes.contains(&b'\n') && !bytes.contains(&b'\r');
    let json: &RawValue = may_be.then(|| serde_json::from_slice(bytes).ok()).flatten()?;
    // The parser drops trailing whitespace, so embedding such a value would not be lossless.
    (json.get().len() == bytes.len()).then_some(json)
}

/// A record parsed from one JSON line that `headwater export` wrote (see [`Line`]). The original topic and offset must
/// be present but are ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExportedRecord<'a> {
    /// The record key as text. `None` if the JSON line has no `key` field, and `Some(None)` if that field is null,
    /// which marks a record without a key.
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    key: Option<Option<Cow<'a, str>>>,
    #[serde(borrow, default)]
    key_base64: Option<Cow<'a, str>>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    value: Option<&'a RawValue>,
    #[serde(borrow, default)]
    value_base64: Option<Cow<'a, str>>,
    #[serde(borrow)]
    time: Cow<'a, str>,
    #[serde(default)]
    headers: Vec<ExportedHeader>,
    #[serde(borrow, rename = "topic")]
    _topic: Cow<'a, str>,
    partition: PartitionId,
    #[serde(rename = "offset")]
    _offset: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportedHeader {
    name: String,
    value: Option<String>,
    value_base64: Option<String>,
}

impl ExportedHeader {
    pub(super) fn decode(self) -> Result<(String, Option<Vec<u8>>), String> {
        Ok((self.name, bytes(self.value, self.value_base64.as_deref())?))
    }
}

fn deserialize_present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

impl<'a> ExportedRecord<'a> {
    /// Parses one JSON line that `headwater export` wrote. Returns `None` if `line` does not have exactly the fields of
    /// that format; `import` then uses the whole line as a record value.
    pub(crate) fn read(line: &'a str) -> Option<Self> {
        // serde would also fill the fields from an array.
        let written: Self = line.trim_start().starts_with('{').then(|| serde_json::from_str(line).ok())??;
        let has_key = written.key.is_some() != written.key_base64.is_some();
        (has_key && written.value.is_some() != written.value_base64.is_some()).then_some(written)
    }

    /// Returns the partition from which the record was exported.
    pub(crate) fn partition(&self) -> PartitionId {
        self.partition
    }

    pub(crate) fn into_record(self) -> Result<OwnedRecord, String> {
        let value = match self.value.map(RawValue::get).filter(|text| *text != "null") {
            Some(text) if text.starts_with('"') => Some(serde_json::from_str(text).map_err(|e| e.to_string())?),
            text => text.map(str::to_owned),
        };
        Ok(OwnedRecord {
            key: bytes(self.key.flatten().map(Cow::into_owned), self.key_base64.as_deref())?,
            value: bytes(value, self.value_base64.as_deref())?,
            headers: self.headers.into_iter().map(ExportedHeader::decode).collect::<Result<_, _>>()?,
            timestamp: time(&self.time)?,
        })
    }
}

pub(super) fn time(text: &str) -> Result<Timestamp, String> {
    // A timestamp outside the calendar's range is exported as Unix milliseconds, which may be negative.
    text.parse().map(Timestamp).or_else(|_| position::time(text))
}

pub(super) fn bytes(text: Option<String>, base64: Option<&str>) -> Result<Option<Vec<u8>>, String> {
    match base64 {
        Some(base64) => STANDARD.decode(base64).map(Some).map_err(|error| format!("invalid base64: {error}")),
        None => Ok(text.map(String::into_bytes)),
    }
}

#[cfg(test)]
mod tests {
    // These tests guard against an export and import changing a topic's records.

    use std::time::Duration;

    use headwater::{Broker, Start};
    use proptest::prelude::*;

    use super::*;

    fn value() -> impl Strategy<Value = Option<Vec<u8>>> {
        let json = prop::sample::select(vec!["{\"a\": [1, \"b\"]}", "[ ]", "{\n}", "{} ", "42", "\"a\"", "null", "{"]);
        let text = prop_oneof![json.prop_map(str::to_owned), any::<String>()];
        prop::option::of(prop_oneof![text.prop_map(String::into_bytes), prop::collection::vec(any::<u8>(), 0..20)])
    }

    fn record() -> impl Strategy<Value = OwnedRecord> {
        let headers = prop::collection::vec(("[a-z]{0,3}", value()), 0..3);
        (value(), value(), headers, any::<i64>()).prop_map(|(key, value, headers, time)| OwnedRecord {
            key,
            value,
            headers,
            timestamp: Timestamp(time),
        })
    }

    #[test]
    fn line_with_other_fields_is_not_an_exported_record() {
        let record = r#"{"topic":"t","partition":0,"offset":7,"time":"2013-01-01T10:00:00Z","key":null,"value":null}"#;
        assert_eq!(ExportedRecord::read(record).unwrap().into_record().unwrap().value, None);
        for (from, to) in [
            (r#""value":null"#, r#""value":null,"amount":5"#),
            (r#","value":null"#, ""),
            (r#","key":null"#, ""),
            (r#""topic":"t","#, ""),
            (r#""value":null"#, r#""value":null,"value_base64":"YQ==""#),
        ] {
            assert!(ExportedRecord::read(&record.replace(from, to)).is_none(), "{to}");
        }
    }

    proptest! {
        #[test]
        fn record_round_trips_through_json_line(record in record()) {
            let topic = Broker::in_memory().unwrap().topic("t").create().unwrap();
            topic.producer().unwrap().send(record.as_record()).unwrap();
            let mut reader = topic.consumer(Start::Earliest).build().unwrap();
            let batch = reader.poll(Duration::ZERO).unwrap().unwrap();
            let stored = batch.iter().next().unwrap();
            let line = Line { topic: topic.name(), partition: 0, record: *stored };
            let line = serde_json::to_string(&line).unwrap();
            prop_assert!(!line.contains('\n'), "{line}");
            let written = ExportedRecord::read(&line).unwrap();
            prop_assert_eq!(written.into_record().unwrap(), record, "{}", line);
        }
    }
}
