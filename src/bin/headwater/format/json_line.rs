//! The lossless JSON Lines that `export` writes and `import` reads. The library has the format; this adds the times.

use headwater::json_record::{Envelope, JsonHeader, Spelling};
use headwater::{PartitionId, RecordView, Timestamp, TopicName};
use serde::{Serialize, Serializer};

use crate::args::position;

/// A record with its topic and partition, which serializes as one JSON line.
pub(crate) struct Line<'a> {
    pub(crate) topic: &'a TopicName,
    pub(crate) partition: PartitionId,
    pub(crate) record: RecordView<'a>,
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { topic, partition, record } = *self;
        let time = position::format_time(record.timestamp());
        let (key, value) = (record.key(), (!record.is_tombstone()).then(|| record.value()));
        let (spelling, headers) = (Spelling::Export(&time), record.headers().map(JsonHeader).collect());
        Envelope { spelling, topic: topic.as_str(), partition, offset: record.offset(), key, value, headers }
            .serialize(serializer)
    }
}

pub(crate) fn time(text: &str) -> Result<Timestamp, String> {
    // A timestamp outside the calendar's range is exported as Unix milliseconds, which may be negative.
    text.parse().map(Timestamp).or_else(|_| position::time(text))
}
