//! Records as lines of JSON, for the sinks that write text.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::connect::sink::SinkRecord;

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
    /// An object with the whole record, from which every byte of it can be recovered:
    ///
    /// ```json
    /// {"topic":"orders","partition":0,"offset":7,"timestamp":1700000000000,"key":"k1","headers":[{"name":"trace","value_base64":"/w=="}],"value":{"id":1}}
    /// ```
    ///
    /// A key or value that is a JSON object, array, number or boolean on one line is embedded as it is. Other UTF-8,
    /// and the value of a header, is a string. Anything else is in base64, in the field `key_base64` or `value_base64`
    /// instead. A missing key or value is `null`. The timestamp is in milliseconds since 1970.
    Envelope,
}

impl JsonFormat {
    /// Appends `record` to `out`, without a line end. If it is a bad record, returns the reason and appends nothing.
    pub(super) fn write(self, record: &SinkRecord<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        match self {
            Self::Value => write_value(record.value().unwrap_or(b"null"), out)
                .map_err(|error| format!("its value is not JSON ({error}); the envelope format can write any record")),
            Self::Envelope => {
                write_envelope(record, out);
                Ok(())
            }
        }
    }
}

fn write_value(value: &[u8], out: &mut Vec<u8>) -> Result<(), Box<dyn std::error::Error>> {
    let text = str::from_utf8(value)?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    serde_json::from_str::<IgnoredAny>(text)?;
    // In valid JSON, a line break can only be white space between tokens.
    out.extend(text.trim_ascii().bytes().map(|byte| if is_line_break(byte) { b' ' } else { byte }));
    Ok(())
}

fn write_envelope(record: &SinkRecord<'_>, out: &mut Vec<u8>) {
    write_field(r#"{"topic":"#, record.topic().as_str(), out);
    write_field(r#","partition":"#, record.partition(), out);
    write_field(r#","offset":"#, record.offset(), out);
    write_field(r#","timestamp":"#, record.timestamp().0, out);
    write_bytes(r#","key"#, record.key(), is_embeddable, out);
    out.extend_from_slice(br#","headers":["#);
    for (index, header) in record.headers().enumerate() {
        write_field(if index == 0 { r#"{"name":"# } else { r#",{"name":"# }, header.name, out);
        write_bytes(r#","value"#, header.value, |_| false, out);
        out.push(b'}');
    }
    out.push(b']');
    write_bytes(r#","value"#, record.value(), is_embeddable, out);
    out.push(b'}');
}

fn write_field(prefix: &str, value: impl Serialize, out: &mut Vec<u8>) {
    out.extend_from_slice(prefix.as_bytes());
    serde_json::to_writer(out, &value).expect("strings and integers can be written to memory");
}

/// Appends a field. `name` lacks its closing quote, so that it can get a suffix.
fn write_bytes(name: &str, bytes: Option<&[u8]>, embeds: fn(&str) -> bool, out: &mut Vec<u8>) {
    out.extend_from_slice(name.as_bytes());
    match bytes.map(|bytes| str::from_utf8(bytes).map_err(|_| bytes)).transpose() {
        Ok(Some(json)) if embeds(json) => {
            out.extend_from_slice(b"\":");
            out.extend_from_slice(json.as_bytes());
        }
        Ok(text) => write_field("\":", text, out),
        Err(binary) => write_field("_base64\":", STANDARD.encode(binary), out),
    }
}

/// Returns whether `text` is JSON that a reader can recover exactly. A JSON string could not be told from text, nor
/// `null` from a tombstone, and white space around a value would be lost.
fn is_embeddable(text: &str) -> bool {
    matches!(text.as_bytes().first(), Some(b'{' | b'[' | b'-' | b'0'..=b'9' | b't' | b'f'))
        && text.trim_ascii_end().len() == text.len()
        // Unlike `any`, this is vectorised.
        && !text.bytes().fold(false, |found, byte| found | is_line_break(byte))
        && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

fn is_line_break(byte: u8) -> bool {
    byte == b'\n' || byte == b'\r'
}
