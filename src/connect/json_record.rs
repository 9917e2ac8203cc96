//! Records as lines of JSON, for the sinks that write text.

use serde::de::IgnoredAny;

use crate::common::json_record::{Envelope, JsonHeader, Spelling};
use crate::connect::log_event::LogFields;
use crate::connect::runtime::sink::SinkRecord;

/// How a sink writes a record as one line of JSON.
///
/// JSON in a record is copied, not parsed and written again, so numbers keep their digits and fields their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum JsonFormat {
    /// The record's value, without a byte order mark and with spaces in place of line breaks. A tombstone is `null`. A
    /// value that is not JSON is a bad record.
    #[default]
    Value,
    /// An object with the whole record, from which `headwater import` restores every byte of it:
    ///
    /// ```json
    /// {"topic":"orders","partition":0,"offset":7,"timestamp":1700000000000,"key":"k1","headers":[{"name":"trace","value_base64":"/w=="}],"value":{"id":1}}
    /// ```
    ///
    /// A key or value that is a JSON object, array, number or boolean on one line is embedded as it is. Other UTF-8,
    /// and the value of a header, is a string. Anything else is in base64, in the field `key_base64` or `value_base64`
    /// instead. A missing key or value is `null`. The timestamp is in milliseconds since 1970.
    Envelope,
    /// A log event, whose fields have the same types for every record, so that one index or data stream takes them all:
    ///
    /// ```json
    /// {"@timestamp":"2030-01-31T08:00:00.000Z","host":{"name":"web-1"},"log":{"file":{"path":"/var/log/app.log"}},"message":"ready"}
    /// ```
    ///
    /// `message` is the value as a string, also if that is JSON. Bytes that are not UTF-8 become U+FFFD. The host, the file
    /// and a container's `stream` come from the headers of the tail source. The sink can add constant fields.
    Log,
}

impl JsonFormat {
    /// Appends `record` to `out`, without a line end. If it is a bad record, returns the reason and appends nothing.
    pub(super) fn write(self, fields: &LogFields, record: &SinkRecord<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        match self {
            Self::Value => write_value(record.value().unwrap_or(b"null"), out).map_err(|error| {
                format!("its value is not JSON ({error}); the envelope and log formats can write any record")
            }),
            Self::Log => fields.write_event(record, out),
            Self::Envelope => {
                let (topic, partition, offset) = (record.topic().as_str(), record.partition(), record.offset());
                let (spelling, headers) =
                    (Spelling::Sink(record.timestamp()), record.headers().map(JsonHeader).collect());
                let envelope =
                    Envelope { spelling, topic, partition, offset, key: record.key(), value: record.value(), headers };
                serde_json::to_writer(out, &envelope).map_err(|error| error.to_string())
            }
        }
    }
}

fn write_value(value: &[u8], out: &mut Vec<u8>) -> Result<(), Box<dyn std::error::Error>> {
    let text = str::from_utf8(value)?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    serde_json::from_str::<IgnoredAny>(text)?;
    // In valid JSON, a line break can only be white space between tokens.
    out.extend(text.trim_ascii().bytes().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { byte }));
    Ok(())
}
