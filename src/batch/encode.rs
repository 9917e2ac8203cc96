//! Encoding of record batches. Each record is encoded once, directly into the buffer that is appended to the log.
//!
//! This is the hot path of every send. A record's length is computed and checked once. Its bytes are then written into
//! a buffer that is already initialised beyond the batch's end, so the individual writes never grow the buffer.

use crate::batch::BatchError;
use crate::batch::header::{
    ATTRIBUTES_AT, BASE_OFFSET_AT, BASE_SEQUENCE_AT, BASE_TIMESTAMP_AT, BATCH_LEN_MAX, BATCH_LENGTH_AT, CRC_AT,
    HEADER_LEN, LAST_OFFSET_DELTA_AT, LEADER_EPOCH_AT, LENGTH_EXCLUDES, MAGIC, MAGIC_AT, MAX_TIMESTAMP_AT,
    PRODUCER_EPOCH_AT, PRODUCER_ID_AT, RECORDS_COUNT_AT, crc_of, put_field,
};
use crate::batch::single::{RecordBody, ShortRecord};
use crate::batch::varint;
use crate::common::record::{Header, Record};
use crate::common::types::Timestamp;

/// The minimum size of an allocated batch buffer, in bytes.
const BUFFER_LEN_MIN: usize = 256;
/// The maximum number of bytes that are initialised ahead of the record that needs them.
const GROWTH_MAX: usize = 4096;

/// The producer ID, epoch and base sequence that identify a batch for idempotence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProducerStamp {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    /// The producer's sequence number for the first record of the batch.
    pub(crate) base_sequence: i32,
}

impl ProducerStamp {
    /// The producer ID, epoch and sequence (all -1) for a batch from a producer that is not idempotent.
    pub(crate) const NONE: Self = Self { id: -1, epoch: -1, base_sequence: -1 };
}

/// A builder that encodes records into a batch.
///
/// The builder is reusable: [`clear`](Self::clear) keeps its buffer, and [`take`](Self::take) moves the buffer out.
#[derive(Debug)]
pub(crate) struct BatchBuilder {
    /// The output buffer. The bytes before `end` are the encoded batch. The rest is initialised but unused.
    buffer: Vec<u8>,
    /// The position in `buffer` after the last record, or [`HEADER_LEN`] if there is no record. The space before the
    /// records is left for the batch header, which `seal` writes.
    end: usize,
    count: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    producer: ProducerStamp,
}

impl BatchBuilder {
    /// Creates an empty builder without allocating.
    pub(crate) fn new() -> Self {
        Self::with_buffer(Vec::new())
    }

    /// Creates an empty builder that overwrites `buffer`, such as one that [`take`](Self::take) has returned.
    pub(crate) fn with_buffer(buffer: Vec<u8>) -> Self {
        let producer = ProducerStamp::NONE;
        Self { buffer, end: HEADER_LEN, count: 0, base_timestamp: 0, max_timestamp: 0, producer }
    }

    /// Adds a record and returns its offset delta, which is its index in the batch. A record without a timestamp gets
    /// `now`.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if the batch would exceed the format's size limit. The batch is then unchanged.
    #[inline]
    pub(crate) fn push(&mut self, record: &Record<'_>, now: Timestamp) -> Result<u32, BatchError> {
        let (deltas, body_len) = self.make_room(record, 0, now)?;
        self.end = put_record(&mut self.buffer, self.end, record, deltas, body_len, 0);
        Ok(deltas.offset.unsigned_abs())
    }

    /// Adds a record like [`push`](Self::push), but faster. Returns `false`, and adds nothing, if it is the first or too far from that.
    #[inline(always)]
    pub(crate) fn push_short(&mut self, record: ShortRecord<'_>, timestamp: Timestamp) -> bool {
        let size = self.end + record.len_max();
        if self.count == 0 || size > BATCH_LEN_MAX {
            return false;
        }
        if self.buffer.len() < size {
            self.grow(size);
        }
        let (timestamp_delta, count) = (timestamp.0.wrapping_sub(self.base_timestamp), self.count());
        let Some(end) = record.put(&mut self.buffer, self.end, timestamp_delta, count) else { return false };
        self.end = end;
        self.max_timestamp = self.max_timestamp.max(timestamp.0);
        self.count += 1;
        true
    }

    /// Returns a batch of `record` alone, without a producer ID. It overwrites the builder's records, so the builder must be
    /// [cleared](Self::clear) before it gets another.
    #[inline(always)]
    pub(crate) fn encode_short(&mut self, record: ShortRecord<'_>, timestamp: Timestamp) -> &mut [u8] {
        record.encode(timestamp, &mut self.buffer)
    }

    /// Returns the body of `record`, and overwrites the builder's records as [`encode_short`](Self::encode_short) does.
    #[inline(always)]
    pub(crate) fn encode_body(&mut self, record: ShortRecord<'_>) -> RecordBody<'_> {
        record.encode_body(&mut self.buffer)
    }

    /// Adds a record without a key, as [`push`](Self::push) does. `headers` is the result of [`encode_headers`].
    ///
    /// # Errors
    /// Those of `push`.
    #[cfg(feature = "files")]
    #[inline]
    pub(crate) fn push_value(&mut self, value: &[u8], headers: &[u8], timestamp: Timestamp) -> Result<(), BatchError> {
        let (bare, extra) = (Record::new(value), headers.len() - 1);
        let (deltas, body_len) = self.make_room(&bare, extra, timestamp)?;
        // The count of `bare`'s headers is one byte, which `headers` replaces.
        let end = put_record(&mut self.buffer, self.end, &bare, deltas, body_len, extra);
        self.buffer[end - 1..end + extra].copy_from_slice(headers);
        self.end = end + extra;
        Ok(())
    }

    /// Counts `record`, and makes the buffer hold it and `extra` more bytes. Returns its deltas, and the length of its body
    /// with those bytes.
    #[inline(always)]
    fn make_room(&mut self, record: &Record<'_>, extra: usize, now: Timestamp) -> Result<(Deltas, usize), BatchError> {
        let timestamp = record.timestamp.unwrap_or(now).0;
        if self.count == 0 {
            self.base_timestamp = timestamp;
            self.max_timestamp = timestamp;
        }
        // The delta wraps, as in Kafka's clients. The reader's wrapping addition restores any timestamp.
        let deltas = Deltas { timestamp: timestamp.wrapping_sub(self.base_timestamp), offset: self.count };

        let body_len = body_len(record, deltas).saturating_add(extra);
        let size = self.end.saturating_add(varint::I32_LEN_MAX).saturating_add(body_len);
        // If the batch length fits in an `i32`, so does every field length. So does the count, since a record takes at
        // least 7 bytes.
        if size > BATCH_LEN_MAX {
            return Err(BatchError::TooLarge { size });
        }
        if self.buffer.len() < size {
            self.grow(size);
        }

        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.count += 1;
        Ok((deltas, body_len))
    }

    /// Writes the header and CRC, and returns the encoded batch. Its base offset and leader epoch are 0 until the log
    /// patches them. The caller may add more records and seal the batch again.
    ///
    /// # Panics
    /// If the batch is empty, because Kafka does not allow a producer to send an empty batch.
    #[inline]
    pub(crate) fn seal(&mut self) -> &mut [u8] {
        assert!(self.count > 0, "a batch of {} records cannot be sealed", self.count);
        let batch = &mut self.buffer[..self.end];
        assert!(batch.len() >= HEADER_LEN, "a batch is shorter than its header"); // one bounds check for all fields
        put_field(batch, BASE_OFFSET_AT, 0_i64.to_be_bytes());
        put_field(batch, BATCH_LENGTH_AT, as_i32(self.end - LENGTH_EXCLUDES).to_be_bytes());
        put_field(batch, LEADER_EPOCH_AT, 0_i32.to_be_bytes());
        put_field(batch, MAGIC_AT, MAGIC.to_be_bytes());
        put_field(batch, ATTRIBUTES_AT, 0_i16.to_be_bytes());
        put_field(batch, LAST_OFFSET_DELTA_AT, (self.count - 1).to_be_bytes());
        put_field(batch, BASE_TIMESTAMP_AT, self.base_timestamp.to_be_bytes());
        put_field(batch, MAX_TIMESTAMP_AT, self.max_timestamp.to_be_bytes());
        put_field(batch, PRODUCER_ID_AT, self.producer.id.to_be_bytes());
        put_field(batch, PRODUCER_EPOCH_AT, self.producer.epoch.to_be_bytes());
        put_field(batch, BASE_SEQUENCE_AT, self.producer.base_sequence.to_be_bytes());
        put_field(batch, RECORDS_COUNT_AT, self.count.to_be_bytes());
        let crc = crc_of(batch);
        put_field(batch, CRC_AT, crc.to_be_bytes());
        batch
    }

    /// Seals the batch and moves its bytes out; the builder is then empty and without a buffer.
    ///
    /// # Panics
    /// If the batch is empty.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.seal();
        let mut batch = std::mem::take(&mut self.buffer);
        batch.truncate(self.end);
        self.clear();
        batch
    }

    /// Returns the greatest timestamp in the batch, or 0 if the batch is empty.
    pub(crate) fn max_timestamp(&self) -> Timestamp {
        Timestamp(self.max_timestamp)
    }

    /// Sets the producer ID, epoch and base sequence for this batch and later ones.
    pub(crate) fn stamp(&mut self, producer: ProducerStamp) {
        self.producer = producer;
    }

    /// Removes all records and keeps the buffer.
    pub(crate) fn clear(&mut self) {
        self.end = HEADER_LEN;
        self.count = 0;
        self.max_timestamp = 0;
    }

    /// Returns the current length of the batch in bytes, including the header.
    pub(crate) fn len(&self) -> usize {
        self.end
    }

    /// Returns the number of records in the batch.
    pub(crate) fn count(&self) -> u32 {
        self.count.unsigned_abs()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    #[cold]
    fn grow(&mut self, len_min: usize) {
        let len = len_min.max(self.buffer.len() + self.buffer.len().min(GROWTH_MAX)).max(BUFFER_LEN_MIN);
        self.buffer.resize(len, 0);
    }
}

/// Returns an upper bound on the length in bytes of a batch that contains only `record`, so that callers can check a
/// limit before encoding. Subtract [`HEADER_LEN`] to bound the length that the record adds to an existing batch.
#[inline(always)]
pub(crate) fn encoded_len(record: &Record<'_>) -> usize {
    let widest = Deltas { timestamp: i64::MIN, offset: i32::MAX };
    body_len(record, widest).saturating_add(HEADER_LEN + varint::I32_LEN_MAX)
}

/// A record's timestamp and offset, relative to the base values of its batch.
#[derive(Clone, Copy)]
struct Deltas {
    timestamp: i64,
    offset: i32,
}

/// Returns the encoded length of a record, excluding its length prefix. The sum saturates, because many headers may
/// refer to one huge slice.
#[inline(always)]
fn body_len(record: &Record<'_>, deltas: Deltas) -> usize {
    let numbers = ATTRIBUTES_LEN + varint::len(deltas.timestamp) + varint::len(deltas.offset.into());
    let payload = bytes_len(record.key).saturating_add(bytes_len(record.value));
    let headers = if record.headers.is_empty() { 1 } else { headers_len(&record.headers) };
    payload.saturating_add(numbers).saturating_add(headers)
}

/// The length in bytes of a record's attributes field, which Kafka's record format reserves but does not use.
const ATTRIBUTES_LEN: usize = 1;

fn headers_len(headers: &[Header<'_>]) -> usize {
    headers.iter().fold(count_len(headers.len()), |len, header| {
        len.saturating_add(bytes_len(Some(header.name.as_bytes()))).saturating_add(bytes_len(header.value))
    })
}

#[inline(always)]
fn bytes_len(bytes: Option<&[u8]>) -> usize {
    match bytes {
        None => 1,
        Some(bytes) => bytes.len().saturating_add(count_len(bytes.len())),
    }
}

#[inline]
fn count_len(count: usize) -> usize {
    // A count beyond `i64` makes the record too large, so it is rejected anyway.
    varint::len(i64::try_from(count).unwrap_or(i64::MAX))
}

/// Encodes `record` into `out` at byte position `at`, and returns the position after it. `body_len` is the record's
/// encoded length without its length prefix, and includes `extra` bytes that the caller writes.
#[inline(always)]
fn put_record(out: &mut [u8], at: usize, record: &Record<'_>, deltas: Deltas, body_len: usize, extra: usize) -> usize {
    let body = varint::put(out, at, as_i64(body_len));
    out[body] = 0; // attributes
    let mut at = varint::put(out, body + ATTRIBUTES_LEN, deltas.timestamp);
    at = varint::put(out, at, deltas.offset.into());
    at = put_bytes(out, at, record.key);
    at = put_bytes(out, at, record.value);
    at = put_headers(out, at, &record.headers);
    debug_assert_eq!(at + extra, body + body_len, "the encoded record differs from its computed length");
    at
}

#[inline(always)]
fn put_headers(out: &mut [u8], at: usize, headers: &[Header<'_>]) -> usize {
    let mut at = varint::put(out, at, as_i64(headers.len()));
    for header in headers {
        at = put_bytes(out, at, Some(header.name.as_bytes()));
        at = put_bytes(out, at, header.value);
    }
    at
}

/// Encodes the headers that many records share, for [`BatchBuilder::push_value`]. The result ends with the last value.
#[cfg(feature = "files")]
pub(crate) fn encode_headers(headers: &[Header<'_>]) -> Vec<u8> {
    let mut out = vec![0; headers_len(headers)];
    put_headers(&mut out, 0, headers);
    out
}

#[inline(always)]
fn put_bytes(out: &mut [u8], at: usize, bytes: Option<&[u8]>) -> usize {
    let Some(bytes) = bytes else { return varint::put(out, at, -1) };
    let start = varint::put(out, at, as_i64(bytes.len()));
    let end = start + bytes.len();
    out[start..end].copy_from_slice(bytes);
    end
}

#[inline]
fn as_i64(len: usize) -> i64 {
    len as i64 // `push` has checked that the batch is at most BATCH_LEN_MAX
}

#[inline]
fn as_i32(len: usize) -> i32 {
    debug_assert!(len <= BATCH_LEN_MAX, "a part of {len} bytes in a batch of at most {BATCH_LEN_MAX}");
    len as i32 // `push` has checked that the batch is at most BATCH_LEN_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::single::{PAYLOAD_MAX, PREFIX_ROOM};

    /// The expected bytes, derived from Kafka's format description and not from this encoder. The CRC comes from an
    /// independent bitwise CRC-32C implementation.
    #[rustfmt::skip]
    const GOLDEN: [u8; 91] = [
        0, 0, 0, 0, 0, 0, 0, 0,     // base offset
        0, 0, 0, 0x4f,              // batch length: 91 - 12
        0, 0, 0, 0,                 // leader epoch
        2,                          // magic
        GOLDEN_CRC[0], GOLDEN_CRC[1], GOLDEN_CRC[2], GOLDEN_CRC[3],
        0, 0,                       // attributes
        0, 0, 0, 2,                 // last offset delta
        0, 0, 0, 0, 0, 0, 3, 0xe8,  // base timestamp 1000: the first record's
        0, 0, 0, 0, 0, 0, 4, 0x28,  // max timestamp 1064
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, // producer id -1
        0xff, 0xff,                 // producer epoch -1
        0xff, 0xff, 0xff, 0xff,     // base sequence -1
        0, 0, 0, 3,                 // count
        // length, attributes, timestamp delta, offset delta, key, value, count of headers, headers
        0x18, 0, 0x00, 0x00, 2, b'k', 2, b'v', 2, 2, b'h', 2, b'x',
        0x0c, 0, 0x01, 0x02, 1, 1, 0,                    // 1 ms earlier; null, null
        0x12, 0, 0x80, 0x01, 0x04, 0, 0, 2, 0, 1,        // 64 ms later; empty, empty; "" = null
    ];
    const GOLDEN_CRC: [u8; 4] = 0x2673_38c3_u32.to_be_bytes();

    fn golden_records() -> [Record<'static>; 3] {
        let mut unnamed = Record::new(b"").key(b"").timestamp(Timestamp(1064));
        unnamed.headers.push(Header { name: "", value: None });
        let mut null = Record::tombstone(b"").timestamp(Timestamp(999));
        null.key = None;
        [Record::new(b"v").key(b"k").header("h", b"x"), null, unnamed]
    }

    fn push_golden(batch: &mut BatchBuilder) {
        for (index, record) in (0..).zip(&golden_records()) {
            assert_eq!(batch.push(record, Timestamp(1000)), Ok(index));
        }
    }

    #[test]
    fn encoded_batch_matches_kafka_golden_bytes() {
        let mut batch = BatchBuilder::new();
        push_golden(&mut batch);
        assert_eq!((batch.len(), batch.count()), (GOLDEN.len(), 3));
        assert_eq!(batch.seal(), GOLDEN);
        assert_eq!(batch.take(), GOLDEN, "sealing twice changed something");
        assert_eq!((batch.len(), batch.count(), batch.is_empty()), (HEADER_LEN, 0, true));
    }

    #[test]
    fn reused_builder_leaks_no_earlier_bytes() {
        let mut batch = BatchBuilder::new();
        let large = vec![0xee; 10_000];
        batch.push(&Record::new(&large).timestamp(Timestamp(i64::MAX)), Timestamp(0)).expect("it fits");
        batch.seal();
        batch.clear();
        assert!(batch.is_empty());
        push_golden(&mut batch);
        assert_eq!(batch.seal(), GOLDEN, "after clear");
        batch.take();
        push_golden(&mut batch);
        assert_eq!(batch.take(), GOLDEN, "after take");
    }

    #[test]
    fn sealed_batch_accepts_more_records() {
        let mut batch = BatchBuilder::new();
        let [first, second, third] = golden_records();
        batch.push(&first, Timestamp(1000)).expect("it fits");
        batch.seal();
        batch.push(&second, Timestamp(0)).expect("it fits");
        batch.push(&third, Timestamp(0)).expect("it fits");
        assert_eq!(batch.seal(), GOLDEN);
    }

    #[test]
    fn oversized_record_is_rejected_and_batch_is_unchanged() {
        // This zeroed memory is never touched, because the record is rejected before any byte is copied.
        let huge = vec![0; BATCH_LEN_MAX];
        let half = &huge[..BATCH_LEN_MAX / 2];
        let mut batch = BatchBuilder::new();
        push_golden(&mut batch);
        let in_headers = Record::new(b"").header("a", half).header("b", half).header("c", half);
        for record in [Record::new(&huge), Record::tombstone(&huge), in_headers] {
            let refused = batch.push(&record, Timestamp(0)).expect_err("a batch beyond 2^31 bytes was accepted");
            assert!(matches!(refused, BatchError::TooLarge { size } if size > BATCH_LEN_MAX), "{refused}");
        }
        assert_eq!(batch.seal(), GOLDEN);
    }

    #[test]
    fn short_record_is_encoded_as_the_builder_does() {
        let bytes = Vec::from_iter((0..=PAYLOAD_MAX).map(|at| at as u8 | 1));
        // A varint grows at 64, which the record's own length reaches a few bytes before its value's does.
        let lens = || (0..140).chain([1000, PAYLOAD_MAX]);
        let mut buffer = Vec::new();
        for key in lens().map(|len| Some(&bytes[..len])).chain([None]) {
            for value in lens().map(|len| &bytes[..len]) {
                let record = Record { key, ..Record::new(value) };
                let Some(short) = ShortRecord::within(&record, usize::MAX) else {
                    assert!(key.map_or(0, <[u8]>::len) + value.len() > PAYLOAD_MAX);
                    continue;
                };
                let timestamp = Timestamp(1_700_000_000_000 - ((value.len() as i64) << 40));
                let mut builder = BatchBuilder::new();
                builder.push(&record, timestamp).expect("it fits");
                assert_eq!(short.encode(timestamp, &mut buffer), builder.seal());
                let body = &RecordBody::of_single(builder.seal()).0[PREFIX_ROOM..];
                assert_eq!(&short.encode_body(&mut buffer).0[PREFIX_ROOM..], body);
                let mut fast = BatchBuilder::new();
                fast.push(&record, timestamp).expect("it fits");
                for delta in [0, 63, 64, -64, -65, 8191, -8192] {
                    builder.push(&record, Timestamp(timestamp.0 + delta)).expect("it fits");
                    assert!(fast.push_short(short, Timestamp(timestamp.0 + delta)));
                }
                assert!(!fast.push_short(short, Timestamp(timestamp.0 + 8192)));
                assert_eq!(fast.seal(), builder.seal());
                assert!(ShortRecord::within(&record, encoded_len(&record) - 1).is_none());
            }
        }
    }

    #[test]
    fn encoded_len_overestimates_by_at_most_17_bytes() {
        let mut batch = BatchBuilder::new();
        let long = vec![1; 100_000];
        let distant = Record::new(b"").timestamp(Timestamp(i64::MAX));
        for record in golden_records().into_iter().chain([Record::new(&long).header("h", &long)]) {
            let foretold = encoded_len(&record);
            let mut check = |first: Option<&Record<'_>>| {
                batch.clear();
                if let Some(first) = first {
                    batch.push(first, Timestamp(0)).expect("it fits");
                }
                let before = batch.len();
                batch.push(&record, Timestamp(0)).expect("it fits");
                let real = HEADER_LEN + batch.len() - before;
                assert!(
                    (real..=real + 17).contains(&foretold),
                    "estimated {foretold} bytes for an actual length of {real}"
                );
            };
            check(None);
            check(Some(&distant)); // the longest timestamp delta
        }
    }

    #[test]
    #[should_panic(expected = "a batch of 0 records cannot be sealed")]
    fn sealing_an_empty_batch_panics() {
        BatchBuilder::new().seal();
    }
}
