//! Encodes short records, which is what most are.
//!
//! Such a record has no varint of more than two bytes, and a batch of one has a constant header but for its length, timestamps and
//! checksum. The general encoder writes the same bytes with three times the instructions.

use crate::batch::header::{
    BASE_TIMESTAMP_AT, BATCH_LENGTH_AT, CRC_AT, HEADER_LEN, LENGTH_EXCLUDES, MAGIC, MAGIC_AT, MAX_TIMESTAMP_AT,
    PRODUCER_ID_AT, RECORDS_COUNT_AT, crc_of, put_field,
};
use crate::batch::varint::zigzag;
use crate::common::record::Record;
use crate::common::types::Timestamp;

/// The most bytes in the key and the value of a short record together.
pub(super) const PAYLOAD_MAX: usize = 4000;
/// An upper bound on what [`encoded_len`](super::encoded_len) adds to them.
const OVERHEAD_MAX: usize = HEADER_LEN + 32;
/// The length of a record's attributes, timestamp delta and offset delta, which are all zero.
const ZEROS_LEN: usize = 3;

/// The header of a batch with one record and no producer.
pub(super) const HEADER: [u8; HEADER_LEN] = {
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

    /// Returns an upper bound on the length of a batch of this record alone.
    #[inline(always)]
    pub(super) fn len_max(self) -> usize {
        OVERHEAD_MAX + self.key_len() + self.value.len()
    }

    /// Encodes the record as a batch at the start of `buffer`, which grows if necessary, and returns that batch.
    #[inline(always)]
    pub(crate) fn encode(self, timestamp: Timestamp, buffer: &mut Vec<u8>) -> &mut [u8] {
        let out = room(buffer, self.len_max());
        out[..HEADER_LEN].copy_from_slice(&HEADER);
        let len = self.put(out, HEADER_LEN, 0, 0).expect("the deltas are 0");
        put_field(out, BATCH_LENGTH_AT, ((len - LENGTH_EXCLUDES) as u32).to_be_bytes());
        put_field(out, BASE_TIMESTAMP_AT, timestamp.0.to_be_bytes());
        put_field(out, MAX_TIMESTAMP_AT, timestamp.0.to_be_bytes());
        let batch = &mut out[..len];
        let crc = crc_of(batch);
        put_field(batch, CRC_AT, crc.to_be_bytes());
        batch
    }

    /// Encodes the record from its key on, at the start of `buffer`, which grows if necessary.
    #[inline(always)]
    pub(crate) fn encode_body(self, buffer: &mut Vec<u8>) -> RecordBody<'_> {
        let out = room(buffer, self.len_max());
        let end = self.put_body(out, PREFIX_ROOM);
        RecordBody(&mut out[..end])
    }

    /// Writes the record at position `at`, and returns the position after it. It can also change a few bytes after that. Returns
    /// `None` if a delta needs more than two bytes.
    #[inline(always)]
    pub(super) fn put(self, out: &mut [u8], at: usize, timestamp_delta: i64, offset_delta: u32) -> Option<usize> {
        let field_len = |field: &[u8]| ShortVarint::of(field.len()).len + field.len();
        let body_len = self.key.map_or(ShortVarint::NULL.len, field_len) + field_len(self.value) + 1;
        let prefix = Prefix::new(timestamp_delta, offset_delta, body_len)?;
        put_field(out, at, prefix.bytes.to_le_bytes());
        Some(self.put_body(out, at + prefix.len))
    }

    #[inline(always)]
    fn put_body(self, out: &mut [u8], mut at: usize) -> usize {
        // The store of a length may run on into the next field, which then overwrites it.
        let value = ShortVarint::of(self.value.len());
        match self.key {
            Some(key) => {
                let length = ShortVarint::of(key.len());
                put_field(out, at, length.bytes.to_le_bytes());
                at += length.len;
                out[at..][..key.len()].copy_from_slice(key);
                at += key.len();
                put_field(out, at, value.bytes.to_le_bytes());
            }
            None => {
                put_field(out, at, (u32::from(value.bytes) << 8 | u32::from(ShortVarint::NULL.bytes)).to_le_bytes());
                at += ShortVarint::NULL.len;
            }
        }
        at += value.len;
        let (headers, bytes) = out[at..][..=self.value.len()].split_last_mut().expect("the range is not empty");
        *headers = 0;
        bytes.copy_from_slice(self.value);
        at + self.value.len() + 1
    }
}

/// The fields of a record before its key: the length, the attributes and the two deltas.
pub(super) struct Prefix {
    /// The bytes in little-endian order.
    pub(super) bytes: u64,
    pub(super) len: usize,
}

impl Prefix {
    /// Returns the prefix of a record that has `body_len` bytes from its key on, or `None` if a delta needs more than two bytes.
    #[inline(always)]
    pub(super) fn new(timestamp_delta: i64, offset_delta: u32, body_len: usize) -> Option<Self> {
        if (timestamp_delta.cast_unsigned() | u64::from(offset_delta)) < 64 {
            return Some(Self::of(timestamp_delta.cast_unsigned() << 1 | u64::from(offset_delta) << 9, 2, body_len));
        }
        let (timestamp, offset) = (ShortVarint::signed(timestamp_delta)?, ShortVarint::signed(offset_delta.into())?);
        let deltas = u64::from(offset.bytes) << (8 * timestamp.len) | u64::from(timestamp.bytes);
        Some(Self::of(deltas, timestamp.len + offset.len, body_len))
    }

    /// Puts the length and the attributes, which are 0, before the `len` bytes of `deltas`.
    #[inline(always)]
    fn of(deltas: u64, len: usize, body_len: usize) -> Self {
        let length = ShortVarint::of(1 + len + body_len);
        match length.len {
            1 => Self { bytes: deltas << 16 | u64::from(length.bytes), len: len + 2 },
            _ => Self { bytes: deltas << 24 | u64::from(length.bytes), len: len + 3 },
        }
    }
}

/// The room for a record's length, attributes and deltas, if it joins a batch that [grows](super::growing).
pub(super) const PREFIX_ROOM: usize = size_of::<u64>();

/// [`PREFIX_ROOM`] bytes, and then a record from its key on. That part is the same in every batch.
pub(crate) struct RecordBody<'a>(pub(super) &'a mut [u8]);

impl<'a> RecordBody<'a> {
    /// Returns the body of the only record of `batch`, which has less than 8 KiB.
    #[inline]
    pub(crate) fn of_single(batch: &'a mut [u8]) -> Self {
        let key_at = HEADER_LEN + 1 + usize::from(batch[HEADER_LEN] >> 7) + ZEROS_LEN;
        Self(&mut batch[key_at - PREFIX_ROOM..])
    }

    /// Returns the length of a batch of this record alone.
    #[inline(always)]
    pub(crate) fn batch_len(&self) -> usize {
        let body_len = ZEROS_LEN + self.0.len() - PREFIX_ROOM;
        HEADER_LEN + 1 + usize::from(body_len >= 64) + body_len
    }

    /// Returns an upper bound on the length of the record in a batch that grows.
    #[inline(always)]
    pub(crate) fn len_max(&self) -> usize {
        self.0.len()
    }
}

/// Returns the first `len` bytes of `buffer`, which grows if necessary.
#[inline(always)]
fn room(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    if buffer.len() < len {
        std::hint::cold_path();
        buffer.resize(len.next_power_of_two(), 0);
    }
    &mut buffer[..len]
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
        Self::from_zigzag(2 * number as u32)
    }

    /// Encodes a number from -8,192 to 8,191.
    #[inline(always)]
    fn signed(number: i64) -> Option<Self> {
        let raw = zigzag(number);
        (raw < 1 << 14).then(|| Self::from_zigzag(raw as u32))
    }

    #[inline(always)]
    fn from_zigzag(raw: u32) -> Self {
        if raw < 0x80 {
            Self { bytes: raw as u16, len: 1 }
        } else {
            Self { bytes: (raw + (raw & !0x7F)) as u16 | 0x80, len: 2 }
        }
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
