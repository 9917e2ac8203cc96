//! The checks of a Produce request and its batches, with Kafka's error codes and in Kafka's order.
//!
//! Kafka checks the whole request first ([`check_request`]), then each partition's bytes for the batch's boundaries
//! ([`RawBatch::only`]), and the content only on the leader ([`check_content`]).

use crate::batch::decode::BAD_OFFSET_DELTA;
use crate::batch::header::{
    ATTRIBUTES_AT, BASE_OFFSET_AT, BASE_SEQUENCE_AT, BATCH_LENGTH_AT, CODEC_MASK, HEADER_LEN, LAST_OFFSET_DELTA_AT,
    LENGTH_EXCLUDES, LOG_APPEND_TIME_BIT, MAGIC, MAGIC_AT, MAX_TIMESTAMP_AT, PRODUCER_EPOCH_AT, PRODUCER_ID_AT,
    TRANSACTIONAL_BIT,
};
use crate::batch::numbering::NAMED_PRODUCER_ID_MIN;
use crate::batch::validate::ValidatedBatch;
use crate::batch::{BatchError, Compression, ProducerStamp, rewrite, validate};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::producer_state::state::sequence_after;
use crate::broker::topic::handle::Topic;
use crate::common::error::Error;
use crate::common::record::RecordView;
use crate::kafka::context::RequestContext;
use crate::kafka::handlers::produce::error::ProduceError;
use crate::log::config::Settings;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::produce::ProduceRequest;

/// First Produce version that supports zstd.
const ZSTD_FROM: i16 = 7;
/// Maximum number of invalid records that a Produce response lists for one rejected batch.
const RECORDS_NAMED_MAX: usize = 1000;
/// The smallest value of the length field in any of Kafka's record formats.
const LENGTH_MIN: usize = 14;
/// The smallest `segment.bytes` that Kafka allows. A topic with smaller segments accepts batches up to this size.
const KAFKA_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// The bytes of one complete batch, of which only the length and the magic byte have been checked.
#[derive(Clone, Copy)]
pub(super) struct RawBatch<'a>(pub(super) &'a [u8]);

impl<'a> RawBatch<'a> {
    /// Returns the batch at the start of `bytes`, or `None` if it is incomplete.
    fn first(bytes: &'a [u8]) -> Result<Option<Self>, ProduceError> {
        let corrupt = |message| Err(ProduceError::of_all(error_code::CORRUPT_MESSAGE, message));
        let Some(length) = Self(bytes).field(BATCH_LENGTH_AT).map(i32::from_be_bytes) else { return Ok(None) };
        let Some(length) = usize::try_from(length).ok().filter(|length| *length >= LENGTH_MIN) else {
            return corrupt(format!("a batch has the impossible length {length}"));
        };
        match bytes.get(MAGIC_AT).map(|magic| magic.cast_signed()) {
            Some(magic) if !(0..=MAGIC).contains(&magic) => corrupt(BatchError::UnknownMagic(magic).to_string()),
            _ => Ok(bytes.get(..LENGTH_EXCLUDES + length).map(Self)),
        }
    }

    /// Returns the one batch that a partition of a Produce request must have. As in Kafka, bytes after it that are too
    /// few for another batch are ignored.
    pub(super) fn only(records: &'a [u8], version: i16) -> Result<Self, ProduceError> {
        let invalid = |message| ProduceError::of_all(error_code::INVALID_RECORD, message);
        let batch = Self::first(records)?.ok_or_else(|| invalid("the partition has no complete batch"))?;
        if batch.magic() != MAGIC {
            return Err(BatchError::UnknownMagic(batch.magic()).into());
        }
        if version < ZSTD_FROM && batch.attributes() & CODEC_MASK == Compression::Zstd as i16 {
            let message = "zstd compression requires Produce version 7 or later";
            return Err(ProduceError::of_all(error_code::UNSUPPORTED_COMPRESSION_TYPE, message));
        }
        match Self::first(&records[batch.0.len()..])? {
            Some(_) => Err(invalid("the partition has several batches; send each partition one batch at a time")),
            None => Ok(batch),
        }
    }

    /// Returns the producer ID, epoch and base sequence, if an idempotent producer sent the batch.
    pub(super) fn producer(self) -> Option<ProducerStamp> {
        let stamp = ProducerStamp {
            id: i64::from_be_bytes(self.field(PRODUCER_ID_AT)?),
            epoch: i16::from_be_bytes(self.field(PRODUCER_EPOCH_AT)?),
            base_sequence: i32::from_be_bytes(self.field(BASE_SEQUENCE_AT)?),
        };
        (stamp.id >= 0).then_some(stamp)
    }

    /// Returns the base sequence of the producer's next batch.
    pub(super) fn next_sequence(self) -> i32 {
        let number = |at| self.field(at).map_or(0, i32::from_be_bytes).max(0);
        sequence_after(number(BASE_SEQUENCE_AT), number(LAST_OFFSET_DELTA_AT).unsigned_abs() + 1)
    }

    pub(super) fn is_compressed(self) -> bool {
        self.attributes() & CODEC_MASK != 0
    }

    fn is_transactional(self) -> bool {
        self.magic() == MAGIC && self.attributes() & TRANSACTIONAL_BIT != 0
    }

    fn magic(self) -> i8 {
        self.0[MAGIC_AT].cast_signed()
    }

    fn attributes(self) -> i16 {
        self.field(ATTRIBUTES_AT).map_or(0, i16::from_be_bytes)
    }

    fn field<const N: usize>(self, at: usize) -> Option<[u8; N]> {
        self.0.get(at..)?.first_chunk().copied()
    }
}

/// Makes the checks that fail every partition of a request, including those whose own batch is valid.
pub(super) fn check_request(session: &RequestContext, request: &ProduceRequest<'_>) -> Result<(), ProduceError> {
    let all = request.topic_data.iter().flat_map(|topic| &topic.partition_data);
    let (mut is_transactional, mut producer) = (false, None);
    for records in all.filter_map(|partition| partition.records) {
        let batch = match RawBatch::first(records) {
            // Kafka meets this error while it looks for the first transactional batch.
            Err(error) if !is_transactional => return Err(error),
            Ok(Some(batch)) if batch.is_transactional() => batch,
            _ => continue,
        };
        let may_write = |name| session.caller().may(Operation::Write, &Resource::transactional_id(name));
        if !is_transactional && !request.transactional_id.as_deref().is_some_and(may_write) {
            let message = "a transactional batch needs a transactional ID that the client is authorized to use";
            return Err(ProduceError::of_all(error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message));
        }
        is_transactional = true;
        if let Some(ProducerStamp { id, epoch, .. }) = batch.producer()
            && *producer.get_or_insert((id, epoch)) != (id, epoch)
        {
            let message = "the request has transactional batches of several producer IDs or epochs";
            return Err(ProduceError::of_all(error_code::INVALID_PRODUCER_ID_MAPPING, message));
        }
    }
    Ok(())
}

/// Validates `batch` for `topic`, and copies it into `buffer`. The copy is uncompressed if its records had to be
/// renumbered. `unpacked_left` limits the decompression, and is lowered by it.
pub(super) fn check_content(
    topic: &Topic,
    settings: &Settings,
    batch: RawBatch<'_>,
    buffer: &mut Vec<u8>,
    unpacked_left: &mut usize,
) -> Result<ValidatedBatch, ProduceError> {
    if let Some(base_offset) = batch.field(BASE_OFFSET_AT).map(i64::from_be_bytes).filter(|offset| *offset != 0) {
        let message = format!("the batch has base offset {base_offset}, but a producer must send 0");
        return Err(ProduceError::of_all(error_code::INVALID_RECORD, message));
    }
    check_message_size(topic, settings, batch.0.len())?;
    if batch.is_compressed() && batch.producer().is_some_and(|producer| producer.id >= NAMED_PRODUCER_ID_MIN) {
        // Named producers, which have these IDs, never compress.
        let message = "producer IDs from 2^62 are reserved; use the ID from InitProducerId";
        return Err(ProduceError::of_all(error_code::INVALID_RECORD, message));
    }
    // Copy the batch: the log writes the offset and epoch into it, and the frame belongs to the connection.
    buffer.clear();
    buffer.extend_from_slice(batch.0);
    let checked = match validate::check(buffer, unpacked_left) {
        // Kafka tolerates clients that number their records wrongly.
        Err(error) if error == BAD_OFFSET_DELTA => {
            *buffer = rewrite::renumber(buffer)?;
            validate::check(buffer, unpacked_left)?
        }
        checked => checked?,
    };
    // Kafka objects to this attribute only where it does not compare the timestamps with the topic's limits.
    let has_no_timestamp = || batch.field(MAX_TIMESTAMP_AT) == Some((-1_i64).to_be_bytes());
    let claims_append_time =
        batch.attributes() & LOG_APPEND_TIME_BIT != 0 && (settings.stamps_append_time() || has_no_timestamp());
    check_records(topic, settings, buffer, (&checked, claims_append_time), unpacked_left)?;
    Ok(checked)
}

fn check_message_size(topic: &Topic, settings: &Settings, size: usize) -> Result<(), ProduceError> {
    let limit = settings.max_message_bytes();
    if size > limit {
        return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit }.into());
    }
    Ok(())
}

/// Checks the `size` with which a batch is going to be stored, which differs if it was recompressed.
pub(super) fn check_stored_size(topic: &Topic, settings: &Settings, size: usize) -> Result<(), ProduceError> {
    debug_assert!(size >= HEADER_LEN, "a valid batch has {size} bytes");
    check_message_size(topic, settings, size)?;
    if size as u64 > KAFKA_SEGMENT_BYTES_MIN && size as u64 > settings.config().segment_bytes {
        let message = format!("a batch of {size} bytes exceeds segment.bytes of {}; raise that setting", topic.name());
        return Err(ProduceError::of_all(error_code::RECORD_LIST_TOO_LARGE, message));
    }
    Ok(())
}

/// Rejects a batch with an invalid timestamp, or with a record without a key for a compacted topic. As in Kafka's
/// `LogValidator`, all offending records are named, a missing key hides the record's timestamp, and any invalid
/// timestamp decides the error code.
fn check_records(
    topic: &Topic,
    settings: &Settings,
    batch: &[u8],
    (checked, claims_append_time): (&ValidatedBatch, bool),
    unpacked_left: &mut usize,
) -> Result<(), ProduceError> {
    const NO_KEY: &str = "the record has no key, which a compacted topic requires";
    const OUT_OF_RANGE: &str = "the record's timestamp is outside the range that the topic accepts";
    const APPEND_TIME: &str = "a producer may not set the timestamp type LogAppendTime";
    let (window, needs_key) = (settings.timestamp_window(&topic.context().clock), settings.compacts());
    let check = |timestamp| window.map_or(Ok(()), |window| window.check(timestamp, topic.name()));
    let timestamp_error = match check(checked.max_timestamp).and_then(|()| check(checked.min_timestamp)) {
        _ if claims_append_time => Some(ProduceError::of_all(error_code::INVALID_TIMESTAMP, APPEND_TIME)),
        checked => checked.err().map(ProduceError::from),
    };
    if timestamp_error.is_none() && !(needs_key && checked.has_keyless) {
        return Ok(());
    }
    let reason = |record: &RecordView<'_>| match () {
        () if needs_key && record.key.is_none() => Some(NO_KEY),
        () if claims_append_time => Some(APPEND_TIME),
        () => window.filter(|window| !window.allows(record.timestamp)).map(|_| OUT_OF_RANGE),
    };
    // List no records if finding them would exceed the decompression limit.
    let records = validate::find_records(batch, unpacked_left, RECORDS_NAMED_MAX, reason).unwrap_or_default();
    let lacks_only_keys = !records.is_empty() && records.iter().all(|(_, reason)| *reason == NO_KEY);
    let mut error = timestamp_error.filter(|_| !lacks_only_keys).unwrap_or_else(|| {
        let name = topic.name();
        let message = format!("a record without a key cannot be sent to the compacted topic {name}; set a key");
        ProduceError::of_all(error_code::INVALID_RECORD, message)
    });
    error.records = records;
    Err(error)
}
