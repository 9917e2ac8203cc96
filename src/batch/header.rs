//! The 61-byte batch header: field positions, validation, and the two fields that the log patches on append.
//!
//! A header is valid (F-12) if and only if:
//! 1. its magic is 2 and its codec is one that Kafka defines;
//! 2. its length covers at least the header;
//! 3. its base offset, last offset delta and record count are not negative, and the last offset fits in 63 bits;
//! 4. it has no more records than offsets. It may have fewer, or none, because compaction keeps the offset range.
//!
//! `BatchView::verify` checks the CRC separately, so that this happens once per batch and not on every parse.

use std::fmt;
use std::ops::Range;

use crate::batch::BatchError;
use crate::common::types::{LeaderEpoch, Offset, Timestamp};
use crate::platform::crc::crc32c;

/// The length of a batch header in bytes. The records start at this position.
pub(crate) const HEADER_LEN: usize = 61;

/// The byte position in a batch of the base offset, which the log overwrites on append. The CRC does not cover it.
pub(crate) const BASE_OFFSET_AT: usize = 0;
/// The position of the batch length, which counts the bytes from [`LEADER_EPOCH_AT`] to the end of the batch.
pub(crate) const BATCH_LENGTH_AT: usize = 8;
/// The byte position in a batch of the leader epoch, which the log overwrites on append. The CRC does not cover it.
pub(crate) const LEADER_EPOCH_AT: usize = 12;
pub(crate) const MAGIC_AT: usize = 16;
/// The position of the CRC-32C, which covers the bytes from [`ATTRIBUTES_AT`] to the end of the batch.
pub(crate) const CRC_AT: usize = 17;
pub(crate) const ATTRIBUTES_AT: usize = 21;
pub(crate) const LAST_OFFSET_DELTA_AT: usize = 23;
pub(crate) const BASE_TIMESTAMP_AT: usize = 27;
pub(crate) const MAX_TIMESTAMP_AT: usize = 35;
pub(crate) const PRODUCER_ID_AT: usize = 43;
pub(crate) const PRODUCER_EPOCH_AT: usize = 51;
pub(crate) const BASE_SEQUENCE_AT: usize = 53;
pub(crate) const RECORDS_COUNT_AT: usize = 57;

/// The magic byte of RecordBatch v2, the only supported batch format.
pub(crate) const MAGIC: i8 = 2;
/// The number of leading bytes that the batch length field does not count: the base offset and the field itself.
pub(crate) const LENGTH_EXCLUDES: usize = LEADER_EPOCH_AT;
/// The maximum length of a batch in bytes, chosen so that the whole length fits in an `i32`.
pub(crate) const BATCH_LEN_MAX: usize = i32::MAX as usize;

/// The bits of a batch's attributes field that hold the compression codec.
pub(crate) const CODEC_MASK: i16 = 0b111;
/// The attribute bit of a batch whose max timestamp is the broker's time, and applies to all its records.
pub(crate) const LOG_APPEND_TIME_BIT: i16 = 1 << 3;
/// The attribute bit of a transactional batch. A later transaction marker commits or aborts its records.
pub(crate) const TRANSACTIONAL_BIT: i16 = 1 << 4;
/// The attribute bit of a control batch, which holds a transaction marker instead of user records.
pub(crate) const CONTROL_BIT: i16 = 1 << 5;

/// The most offsets that one [`filler`] spans.
pub(crate) const FILLER_OFFSETS_MAX: u64 = 1 << 30;
/// The base timestamp of a [`filler`] that stands for deleted records (F-12).
const DELETED_TIMESTAMP: Timestamp = Timestamp(-2);

/// The compression codec of a batch. The discriminant is the codec's number in the batch attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Compression {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        })
    }
}

/// The source of a batch's timestamps (Kafka: `message.timestamp.type`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TimestampType {
    /// The producer gave each record its own timestamp.
    CreateTime,
    /// The broker gave the whole batch one timestamp when it appended the batch.
    LogAppendTime,
}

/// A parsed and validated batch header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchHeader {
    pub(crate) base_offset: Offset,
    /// The length of the whole batch in bytes, including the header.
    pub(crate) batch_len: usize,
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) crc: u32,
    pub(crate) attributes: i16,
    /// The batch's last offset minus its base offset. It is never negative.
    pub(crate) last_offset_delta: i32,
    pub(crate) base_timestamp: Timestamp,
    pub(crate) max_timestamp: Timestamp,
    /// The producer ID, or -1 if the producer is not idempotent.
    pub(crate) producer_id: i64,
    pub(crate) producer_epoch: i16,
    pub(crate) base_sequence: i32,
    pub(crate) records_count: u32,
    compression: Compression,
}

impl BatchHeader {
    /// Returns whether the batch is one of the [`deletion_fillers`].
    #[inline]
    #[cfg(feature = "queues")]
    pub(crate) fn is_deletion_filler(&self) -> bool {
        self.records_count == 0 && self.producer_id == -1 && self.base_timestamp == DELETED_TIMESTAMP
    }

    /// Reads the header at the front of `bytes`, which may end before the batch does.
    #[inline(always)]
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        let Some(header) = bytes.first_chunk::<HEADER_LEN>() else {
            return Err(BatchError::Truncated { have: bytes.len(), need: HEADER_LEN });
        };
        let magic = i8::from_be_bytes(field(header, MAGIC_AT));
        if magic != MAGIC {
            return Err(BatchError::UnknownMagic(magic));
        }
        let attributes = i16::from_be_bytes(field(header, ATTRIBUTES_AT));
        let last_offset_delta = i32::from_be_bytes(field(header, LAST_OFFSET_DELTA_AT));
        let parsed = Self {
            base_offset: base_offset(header, last_offset_delta)?,
            batch_len: batch_len(header)?,
            leader_epoch: i32::from_be_bytes(field(header, LEADER_EPOCH_AT)),
            crc: u32::from_be_bytes(field(header, CRC_AT)),
            attributes,
            last_offset_delta,
            base_timestamp: Timestamp(i64::from_be_bytes(field(header, BASE_TIMESTAMP_AT))),
            max_timestamp: Timestamp(i64::from_be_bytes(field(header, MAX_TIMESTAMP_AT))),
            producer_id: i64::from_be_bytes(field(header, PRODUCER_ID_AT)),
            producer_epoch: i16::from_be_bytes(field(header, PRODUCER_EPOCH_AT)),
            base_sequence: i32::from_be_bytes(field(header, BASE_SEQUENCE_AT)),
            records_count: records_count(header, last_offset_delta)?,
            compression: compression(attributes)?,
        };
        Ok(parsed)
    }

    /// Returns the last offset of the batch. Compaction may have removed the record at that offset.
    #[inline]
    pub(crate) fn last_offset(&self) -> Offset {
        self.base_offset + u64::from(self.last_offset_delta.unsigned_abs())
    }

    /// Returns the offset after the batch's last offset, which is where the next batch begins.
    #[inline]
    pub(crate) fn end_offset(&self) -> Offset {
        self.last_offset() + 1
    }

    /// Returns whether this is a control batch, which holds a transaction marker instead of user records.
    #[inline]
    pub(crate) fn is_control(&self) -> bool {
        self.attributes & CONTROL_BIT != 0
    }

    /// Returns whether the batch holds records of a transaction, as opposed to its marker.
    #[inline]
    pub(crate) fn is_transactional_data(&self) -> bool {
        self.is_transactional() && !self.is_control()
    }

    /// Returns whether the batch belongs to a transaction, that is, holds transactional records or a commit or abort
    /// marker.
    #[inline]
    pub(crate) fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL_BIT != 0
    }

    #[inline]
    pub(crate) fn compression(&self) -> Compression {
        self.compression
    }

    #[inline]
    pub(crate) fn timestamp_type(&self) -> TimestampType {
        if self.attributes & LOG_APPEND_TIME_BIT == 0 {
            TimestampType::CreateTime
        } else {
            TimestampType::LogAppendTime
        }
    }
}

/// Sets the base offset and leader epoch of an encoded batch. The CRC does not cover them, so it stays valid.
///
/// # Panics
/// If `bytes` is shorter than a header.
#[inline]
pub(crate) fn patch(bytes: &mut [u8], base_offset: Offset, leader_epoch: LeaderEpoch) {
    debug_assert!(i64::try_from(base_offset).is_ok(), "base offset {base_offset} is beyond 63 bits");
    put_field(bytes, BASE_OFFSET_AT, base_offset.to_be_bytes());
    put_field(bytes, LEADER_EPOCH_AT, leader_epoch.to_be_bytes());
}

/// Returns an empty batch that spans `count` offsets. Appending it advances a log's end offset without adding records.
pub(crate) fn filler(count: u32) -> [u8; HEADER_LEN] {
    empty_batch(count, Timestamp(0))
}

/// Returns the fillers, each with its offsets, that a replica appends in place of records that were deleted before it got
/// them. It can move its log start offset only afterwards, so they tell a follower that the gap is not from compaction.
pub(crate) fn deletion_fillers(offsets: Range<Offset>) -> impl Iterator<Item = (Range<Offset>, [u8; HEADER_LEN])> {
    offsets.clone().step_by(FILLER_OFFSETS_MAX as usize).map(move |base| {
        let count = (offsets.end - base).min(FILLER_OFFSETS_MAX);
        (base..base + count, empty_batch(count as u32, DELETED_TIMESTAMP))
    })
}

fn empty_batch(count: u32, base_timestamp: Timestamp) -> [u8; HEADER_LEN] {
    let mut batch = [0; HEADER_LEN];
    put_field(&mut batch, BASE_TIMESTAMP_AT, base_timestamp.0.to_be_bytes());
    put_field(&mut batch, BATCH_LENGTH_AT, ((HEADER_LEN - LENGTH_EXCLUDES) as i32).to_be_bytes());
    put_field(&mut batch, MAGIC_AT, MAGIC.to_be_bytes());
    put_field(&mut batch, LAST_OFFSET_DELTA_AT, (count - 1).cast_signed().to_be_bytes());
    put_field(&mut batch, PRODUCER_ID_AT, (-1_i64).to_be_bytes());
    put_field(&mut batch, PRODUCER_EPOCH_AT, (-1_i16).to_be_bytes());
    put_field(&mut batch, BASE_SEQUENCE_AT, (-1_i32).to_be_bytes());
    let crc = crc_of(&batch);
    put_field(&mut batch, CRC_AT, crc.to_be_bytes());
    batch
}

/// Returns whether an idempotent producer sent the batch, which is so if its producer ID is not negative.
///
/// # Panics
/// If `bytes` is shorter than a header.
#[inline]
pub(crate) fn has_producer(bytes: &[u8]) -> bool {
    bytes[PRODUCER_ID_AT].cast_signed() >= 0
}

/// Returns whether `batch` has a valid header, exactly the length that it declares, no attributes, and one record at `offset`.
#[inline(always)]
pub(crate) fn is_single_record(batch: &[u8], offset: Offset) -> bool {
    batch.first_chunk().is_some_and(|header| {
        field(header, RECORDS_COUNT_AT) == 1_i32.to_be_bytes()
            && offset < i64::MAX.cast_unsigned()
            && u64::from_be_bytes(field(header, BASE_OFFSET_AT)) == offset
            && u32::from_be_bytes(field(header, BATCH_LENGTH_AT)) as usize == batch.len() - LENGTH_EXCLUDES
            && field(header, MAGIC_AT) == MAGIC.to_be_bytes()
            && field(header, ATTRIBUTES_AT) == [0; 2]
            && field(header, LAST_OFFSET_DELTA_AT) == [0; 4]
    })
}

/// Returns whether `batch`, which is exactly one batch, has a whole header and the right CRC-32C.
#[inline(always)]
pub(crate) fn has_valid_crc(batch: &[u8]) -> bool {
    let Some(header) = batch.first_chunk() else { return false };
    u32::from_be_bytes(field(header, CRC_AT)) == crc_of(batch)
}

/// Computes the CRC-32C to store at [`CRC_AT`]. `batch` must be exactly one batch.
#[inline(always)]
pub(crate) fn crc_of(batch: &[u8]) -> u32 {
    crc32c(&batch[ATTRIBUTES_AT..])
}

/// Sets the length and the CRC of the batch that is exactly `batch`, after its records or its header were changed.
///
/// # Panics
/// If `batch` is shorter than a header or longer than [`BATCH_LEN_MAX`].
pub(crate) fn reseal(batch: &mut [u8]) {
    let length = i32::try_from(batch.len() - LENGTH_EXCLUDES).expect("a batch is shorter than 2 GiB");
    put_field(batch, BATCH_LENGTH_AT, length.to_be_bytes());
    let crc = crc_of(batch);
    put_field(batch, CRC_AT, crc.to_be_bytes());
}

#[inline]
fn base_offset(header: &[u8; HEADER_LEN], last_offset_delta: i32) -> Result<Offset, BatchError> {
    let base = i64::from_be_bytes(field(header, BASE_OFFSET_AT));
    if last_offset_delta < 0 {
        return Err(BatchError::Malformed("its last offset delta is negative"));
    }
    // The end offset, which is one more than the last offset, must also fit in an `i64`.
    if base < 0 || base.checked_add(i64::from(last_offset_delta) + 1).is_none() {
        return Err(BatchError::Malformed("its offsets are not within 0 to 2^63"));
    }
    Ok(base.unsigned_abs())
}

#[inline]
fn batch_len(header: &[u8; HEADER_LEN]) -> Result<usize, BatchError> {
    let length = i32::from_be_bytes(field(header, BATCH_LENGTH_AT));
    match usize::try_from(length).map(|length| length.saturating_add(LENGTH_EXCLUDES)) {
        Ok(len) if len >= HEADER_LEN => Ok(len),
        _ => Err(BatchError::Malformed("its length field is too small for the 61-byte batch header")),
    }
}

#[inline]
fn records_count(header: &[u8; HEADER_LEN], last_offset_delta: i32) -> Result<u32, BatchError> {
    let count = i32::from_be_bytes(field(header, RECORDS_COUNT_AT));
    if count < 0 {
        return Err(BatchError::Malformed("its count of records is negative"));
    }
    if i64::from(count) > i64::from(last_offset_delta) + 1 {
        return Err(BatchError::Malformed("it has more records than offsets"));
    }
    Ok(count.unsigned_abs())
}

#[inline]
fn compression(attributes: i16) -> Result<Compression, BatchError> {
    Ok(match attributes & CODEC_MASK {
        0 => Compression::None,
        1 => Compression::Gzip,
        2 => Compression::Snappy,
        3 => Compression::Lz4,
        4 => Compression::Zstd,
        _ => return Err(BatchError::Malformed("its compression codec is unknown")),
    })
}

#[inline]
pub(super) fn field<const N: usize>(header: &[u8; HEADER_LEN], at: usize) -> [u8; N] {
    *header[at..].first_chunk().expect("every field is within the header")
}

/// Writes `value` at position `at` of the header at the start of `bytes`.
#[inline]
pub(crate) fn put_field<const N: usize>(bytes: &mut [u8], at: usize, value: [u8; N]) {
    bytes[at..at + N].copy_from_slice(&value);
}
