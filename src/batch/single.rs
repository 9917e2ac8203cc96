//! Encodes a batch of one short record, which is what most single sends are.
//!
//! Such a batch has a constant header but for its length, timestamps and checksum, and no varint of more than two bytes.
//! [`BatchBuilder`](super::BatchBuilder) writes the same bytes with three times the instructions.

use crate::batch::header::{
    BASE_TIMESTAMP_AT, BATCH_LENGTH_AT, CRC_AT, HEADER_LEN, LENGTH_EXCLUDES, MAGIC, MAGIC_AT, MAX_TIMESTAMP_AT,
    PRODUCER_ID_AT, RECORDS_COUNT_AT, crc_of, put_field,
};
use crate::common::record::Record;
use crate::common::types::Timestamp;

/// The most bytes in the key and the value of a short record together.
pub(super) const PAYLOAD_MAX: usize = 4000;
/// An upper bound on what [`encoded_len`](super::encoded_len) adds to them.
const OVERHEAD_MAX: usize = HEADER_LEN + 32;
/// The length of a record's attributes, timestamp delta and offset delta, which are all zero.
const ZEROS_LEN: usize = 3;

/// The header of a batch with one record and no producer.
const HEADER: [u8; HEADER_LEN] = {
    let mut header = [0; HEADER_LEN];
    header[MAGIC_AT] = MAGIC.cast_unsigned();
    // The producer ID, epoch and base sequence are -1.
    let mut at = PRODUCER_ID_AT;
    while at < RECORDS_COUNT_AT {
        header[at] = 0xFF;
        at += 1;
    }
    header[HEADER_LEN - 1] = 1;
    header
};

/// A record without headers whose key and value have at most [`PAYLOAD_MAX`] bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShortRecord<'a> {
    key: Option<&'a [u8]>,
    value: &'a [u8],
}

impl<'a> ShortRecord<'a> {
    /// Returns `record` if it is short, is no tombstone, and its [`encoded_len`](super::encoded_len) is sure to be at most `limit`.
    #[inline(always)]
    pub(crate) fn within(record: &Record<'a>, limit: usize) -> Option<Self> {
        let short = Self { key: record.key, value: record.value? };
        let payload = short.key_len() + short.value.len();
        (record.headers.is_empty() && payload <= PAYLOAD_MAX && payload + OVERHEAD_MAX <= limit).then_some(short)
    }

    #[inline(always)]
    fn key_len(self) -> usize {
        self.key.map_or(0, <[u8]>::len)
    }

    /// Encodes the record as a batch at the start of `buffer`, which grows if necessary, and returns that batch.
    #[inline(always)]
    pub(crate) fn encode(self, timestamp: Timestamp, buffer: &mut Vec<u8>) -> &mut [u8] {
        let key_length = self.key.map_or(ShortVarint::NULL, |key| ShortVarint::of(key.len()));
        let value_length = ShortVarint::of(self.value.len());
        // The last byte is the count of headers.
        let body_len = ZEROS_LEN + key_length.len + self.key_len() + value_length.len + self.value.len() + 1;
        let length = ShortVarint::of(body_len);
        let len = HEADER_LEN + length.len + body_len;
        let needed = OVERHEAD_MAX + self.key_len() + self.value.len();
        if buffer.len() < needed {
            grow(buffer, needed);
        }
        let out = &mut buffer[..needed];

        out[..HEADER_LEN].copy_from_slice(&HEADER);
        put_field(out, BATCH_LENGTH_AT, ((len - LENGTH_EXCLUDES) as u32).to_be_bytes());
        put_field(out, BASE_TIMESTAMP_AT, timestamp.0.to_be_bytes());
        put_field(out, MAX_TIMESTAMP_AT, timestamp.0.to_be_bytes());

        // Each of these stores may run on into the next field, which then overwrites it.
        let key_length_at = length.len + ZEROS_LEN;
        let prefix = u64::from(length.bytes) | u64::from(key_length.bytes) << (8 * key_length_at);
        put_field(out, HEADER_LEN, prefix.to_le_bytes());
        let mut at = HEADER_LEN + key_length_at + key_length.len;
        if let Some(key) = self.key {
            out[at..at + key.len()].copy_from_slice(key);
            at += key.len();
        }
        put_field(out, at, value_length.bytes.to_le_bytes());
        at += value_length.len;
        let batch = &mut out[..len];
        batch[at..at + self.value.len()].copy_from_slice(self.value);
        batch[len - 1] = 0;

        let crc = crc_of(batch);
        put_field(batch, CRC_AT, crc.to_be_bytes());
        batch
    }
}

#[cold]
fn grow(buffer: &mut Vec<u8>, len: usize) {
    buffer.resize(len.next_power_of_two(), 0);
}

/// A zigzag varint of one or two bytes.
#[derive(Clone, Copy)]
struct ShortVarint {
    /// The bytes in little-endian order.
    bytes: u16,
    len: usize,
}

impl ShortVarint {
    /// The length of a null key, which is -1.
    const NULL: Self = Self { bytes: 1, len: 1 };

    /// Encodes a number below 8,192.
    #[inline(always)]
    fn of(number: usize) -> Self {
        let raw = 2 * number as u16;
        if raw < 0x80 { Self { bytes: raw, len: 1 } } else { Self { bytes: (raw + (raw & !0x7F)) | 0x80, len: 2 } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_and_tombstones_are_left_to_the_builder() {
        for record in [Record::new("value").header("name", "text"), Record::tombstone("key")] {
            assert!(ShortRecord::within(&record, usize::MAX).is_none());
        }
    }
}
