//! Records as log events: documents whose fields have the same types for every line, named as in the Elastic Common Schema.

use serde_json::{Map, Value, json};

use crate::connect::runtime::sink::SinkRecord;

/// The headers of a tailed line with its file, its host, and the stream of a container.
pub(super) const PATH_HEADER: &str = "hw-path";
pub(super) const HOST_HEADER: &str = "hw-host";
pub(super) const STREAM_HEADER: &str = "hw-stream";
/// The fields that come from the record.
const OWN_FIELDS: [&str; 5] = ["@timestamp", "message", "host.name", "log.file.path", "stream"];

/// The constant fields of a sink's log events. Dots in a name lead into nested objects.
#[derive(Clone, Debug, Default)]
pub(super) struct LogFields(pub(super) Vec<(String, String)>);

impl LogFields {
    /// Checks that no field hides another. `has_events` says whether the sink writes log events.
    pub(super) fn validate(&self, has_events: bool) -> Result<(), String> {
        if !has_events && !self.0.is_empty() {
            return Err("`fields` needs the format for log events".into());
        }
        let is_inside = |inner: &str, outer: &str| format!("{inner}.").starts_with(&format!("{outer}."));
        for (index, (name, _)) in self.0.iter().enumerate() {
            if name.split('.').any(|part| part.trim().is_empty()) {
                return Err(format!("{name:?} is not the name of a field"));
            }
            let mut others = OWN_FIELDS.into_iter().chain(self.0[..index].iter().map(|(other, _)| &**other));
            if let Some(other) = others.find(|other| is_inside(name, other) || is_inside(other, name)) {
                return Err(format!("the field {name:?} would hide {other:?}; choose another name"));
            }
        }
        Ok(())
    }

    /// Appends the event for `record`, or returns the reason why it is bad. The fields must be valid.
    pub(super) fn write_event(&self, record: &SinkRecord<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        let millis = record.timestamp().0;
        let time =
            jiff::Timestamp::from_millisecond(millis).map_err(|_| format!("its timestamp {millis} is no date"))?;
        let mut event = Value::Object(Map::new());
        let mut set = |name: &str, text: &[u8]| {
            *name.split('.').fold(&mut event, |object, part| &mut object[part]) = json!(String::from_utf8_lossy(text));
        };
        let time = format!("{time:.3}");
        let headers = [HOST_HEADER, PATH_HEADER, STREAM_HEADER].map(|name| record.header(name));
        let values = [Some(time.as_bytes()), Some(record.value().unwrap_or_default())].into_iter().chain(headers);
        OWN_FIELDS.into_iter().zip(values).for_each(|(name, text)| text.into_iter().for_each(|text| set(name, text)));
        self.0.iter().for_each(|(name, text)| set(name, text.as_bytes()));
        serde_json::to_writer(out, &event).map_err(|error| error.to_string())
    }
}
