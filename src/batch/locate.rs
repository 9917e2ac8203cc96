//! Validates the records of a batch and notes where their fields are, so that a reader can later borrow them without
//! parsing or failing.
//!
//! This is the inner loop of every consumer. It has a fast path for records whose varints take one or two bytes. The
//! fast path reports no errors: it leaves every other record, valid or not, to the general decoder in `decode.rs`.

use crate::batch::BatchError;
use crate::batch::decode::{BatchView, Progress, Wanted, are_headers_valid};
use crate::batch::header::{self, BASE_TIMESTAMP_AT, Compression, HEADER_LEN, TimestampType};
use crate::batch::varint::unzigzag;
use crate::common::record::RecordView;
use crate::common::types::{Offset, Timestamp};

/// The position of a validated record's fields in a buffer. It stores byte ranges, not references, so that one struct
/// can own both the buffer and this value. The buffer is a segment or one batch, and neither exceeds 2 GiB.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordLocation {
    pub(crate) offset: Offset,
    pub(crate) timestamp: Timestamp,
    key: Field,
    value: Field,
    /// The position after the headers, which start at the end of the value.
    end: u32,
}

/// The byte range of a key or value.
#[derive(Clone, Copy, Debug)]
struct Field {
    /// The position of the first byte, or [`NULL`].
    start: u32,
    end: u32,
}

/// The start of a null key or value. It is outside every buffer.
const NULL: u32 = u32::MAX;

/// The number of records that the general decoder reads before the fast path is tried again.
const GENERAL_RUN: usize = 16;

impl RecordLocation {
    /// Returns the location of a record of which only the offset is known. It needs no buffer.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn empty(offset: Offset) -> Self {
        let null = Field { start: NULL, end: 0 };
        Self { offset, timestamp: Timestamp(0), key: null, value: null, end: 0 }
    }

    /// Returns `false` only if the record has no headers. Their count then takes at most one byte.
    #[inline]
    #[cfg(feature = "queues")]
    pub(crate) fn may_have_headers(&self) -> bool {
        self.end - self.value.end > 1
    }

    /// Returns the size of the record's key, value and headers.
    #[inline]
    #[cfg(feature = "queues")]
    pub(crate) fn payload_len(&self) -> usize {
        let len = |field: Field| field.end.saturating_sub(field.start);
        (len(self.key) + len(self.value) + (self.end - self.value.end)) as usize
    }

    /// Returns the record, given the buffer in which it was located.
    #[inline]
    pub(crate) fn view<'a>(&self, buffer: &'a [u8]) -> RecordView<'a> {
        let get = |start: u32, end: u32| buffer.get(start as usize..end as usize);
        RecordView {
            offset: self.offset,
            timestamp: self.timestamp,
            key: get(self.key.start, self.key.end),
            value: get(self.value.start, self.value.end),
            headers: get(self.value.end, self.end).unwrap_or_default(),
        }
    }

    /// Returns only the value of the [`view`](Self::view). A null value is empty.
    #[inline]
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn value<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        buffer.get(self.value.start as usize..self.value.end as usize).unwrap_or_default()
    }

    /// Returns the size of the record's key, value and headers, with the lengths between them.
    pub(crate) fn len(&self) -> usize {
        (self.end - self.start()) as usize
    }

    fn start(&self) -> u32 {
        self.key.start.min(self.value.start).min(self.value.end)
    }

    /// Returns the part of `buffer` that holds the fields of the records from this one to `last`.
    #[cfg(feature = "queues")]
    pub(crate) fn bytes_through<'a>(&self, last: &Self, buffer: &'a [u8]) -> &'a [u8] {
        &buffer[self.start() as usize..last.end as usize]
    }

    /// Returns the record's location in the [bytes](Self::bytes_through) that start with the record `first`.
    #[cfg(feature = "queues")]
    pub(crate) fn relative_to(&self, first: &Self) -> Self {
        let first = first.start();
        let shift = |Field { start, end }| Field {
            start: if start == NULL { NULL } else { start - first },
            end: end.saturating_sub(first),
        };
        Self { key: shift(self.key), value: shift(self.value), end: self.end - first, ..*self }
    }
}

impl BatchView<'_> {
    /// Validates the `wanted` records after `progress`, appends their locations to `found`, and returns the progress
    /// after them. Passes the first byte of most records to `on_record`, which can prefetch
    /// what follows.
    ///
    /// # Errors
    /// The errors of [`records`](Self::records). Some locations may have been appended by then.
    #[inline(always)]
    pub(crate) fn locate(
        &self,
        mut progress: Progress,
        wanted: Wanted,
        found: &mut Vec<RecordLocation>,
        on_record: impl Fn(&u8) + Copy,
    ) -> Result<Progress, BatchError> {
        let (header, bytes) = (self.header(), self.bytes());
        // A record has at least 7 bytes, so a false count cannot cause a large allocation.
        let count = wanted.max.min(progress.left as usize).min(bytes.len() / 7 + 1);
        found.reserve(count);
        let short = ShortRecords {
            batch: bytes,
            shift: wanted.shift as u32,
            base_offset: header.base_offset,
            base_timestamp: header.base_timestamp.0,
        };
        let found_max = found.len() + count;
        while found.len() < found_max && progress.left > 0 {
            if header.compression() == Compression::None && header.base_offset + progress.next_delta >= wanted.from {
                let before = found.len();
                let mut after = short.locate::<false>(progress, found, found_max, on_record);
                if found.len() < found_max {
                    after = short.locate::<true>(after, found, found_max, on_record);
                }
                // The deltas rise, so all are within the batch if the last one is.
                if after.next_delta <= u64::from(header.last_offset_delta.unsigned_abs()) + 1 {
                    progress = after;
                } else {
                    found.truncate(before);
                }
                if header.timestamp_type() == TimestampType::LogAppendTime {
                    found[before..].iter_mut().for_each(|record| record.timestamp = header.max_timestamp);
                }
            }
            if found.len() < found_max {
                let max = GENERAL_RUN.min(found_max - found.len());
                progress = locate_general(bytes, progress, Wanted { max, ..wanted }, found)?;
            }
        }
        if progress.left == 0 && progress.position < bytes.len() {
            // The general decoder decides whether bytes may follow the last record.
            progress = locate_general(bytes, progress, Wanted { max: 1, ..wanted }, found)?;
        }
        Ok(progress)
    }
}

/// Locates the record of a [single-record](header::is_single_record) batch at position `shift` of a buffer. Returns `None` if
/// that needs the general decoder.
#[inline(always)]
pub(crate) fn locate_single(batch: &[u8], offset: Offset, shift: usize) -> Option<RecordLocation> {
    let base_timestamp = i64::from_be_bytes(header::field(batch.first_chunk()?, BASE_TIMESTAMP_AT));
    let short = ShortRecords { batch, shift: shift as u32, base_offset: offset, base_timestamp };
    let head: &[u8; 7] = batch.get(HEADER_LEN..)?.first_chunk()?;
    let (length, next) = short_varint(head, 0)?;
    // The attributes are ignored. Every producer gives the first record's timestamp and offset to its batch.
    if head[next + 1..next + 3] != [0, 0] || length != 2 * (batch.len() - HEADER_LEN - next) {
        return None;
    }
    let (key_length, next) = short_varint(head, next + 3)?;
    let (key, value) = short.locate_fields::<true>(key_length, HEADER_LEN + next, batch.len())?;
    Some(RecordLocation { offset, timestamp: Timestamp(base_timestamp), key, value, end: short.shifted(batch.len()) })
}

/// Locates the `wanted` records of the batch `bytes` with the general decoder.
#[inline(never)]
fn locate_general(
    bytes: &[u8],
    progress: Progress,
    wanted: Wanted,
    found: &mut Vec<RecordLocation>,
) -> Result<Progress, BatchError> {
    let batch = BatchView::parse(bytes)?;
    let mut records = batch.records_after(progress, wanted.from);
    for record in records.by_ref().take(wanted.max) {
        let RecordView { offset, timestamp, key, value, headers } = record?;
        let range = |part: &[u8]| {
            let start = wanted.shift + (part.as_ptr().addr() - bytes.as_ptr().addr());
            Field { start: start as u32, end: (start + part.len()) as u32 }
        };
        let headers = range(headers);
        let [key, value] = [key, value].map(|part| part.map_or(Field { start: NULL, end: headers.start }, range));
        found.push(RecordLocation { offset, timestamp, key, value, end: headers.end });
    }
    Ok(batch.progress_of(&records))
}

/// What the fast path needs to know about a batch.
#[derive(Clone, Copy)]
struct ShortRecords<'a> {
    batch: &'a [u8],
    /// The position of the batch in the buffer to which the locations refer.
    shift: u32,
    base_offset: Offset,
    base_timestamp: i64,
}

impl ShortRecords<'_> {
    /// Locates the records after `progress` until `found` has `found_max` entries or [`locate_one`](Self::locate_one) declines,
    /// and returns the progress after them. The caller must check the last offset, and apply `LogAppendTime`.
    ///
    /// This is a function of its own, and without `HEADERS` it calls none, so that its state stays in registers.
    #[inline(never)]
    fn locate<const HEADERS: bool>(
        &self,
        progress: Progress,
        found: &mut Vec<RecordLocation>,
        found_max: usize,
        on_record: impl Fn(&u8) + Copy,
    ) -> Progress {
        let Progress { mut position, left, mut next_delta } = progress;
        let before = found.len();
        // The capacity was reserved. Making it the limit shows the compiler that `push` calls nothing.
        let limit = found_max.min(before.saturating_add(left as usize)).min(found.capacity());
        while found.len() < limit
            && let Some(record) = self.locate_one::<HEADERS>(&mut position, &mut next_delta, on_record)
        {
            found.push(record);
        }
        Progress { position, left: left - (found.len() - before) as u32, next_delta }
    }

    /// Locates the record at `position` and moves past it, if it is well-formed and no varint before its headers takes more than
    /// two bytes. Without `HEADERS`, also declines a record that has headers.
    #[inline(always)]
    fn locate_one<const HEADERS: bool>(
        &self,
        position: &mut usize,
        next_delta: &mut u64,
        on_record: impl Fn(&u8),
    ) -> Option<RecordLocation> {
        // One bounds check covers the attributes and four varints. The cast shows the compiler that no sum overflows.
        let at = *position as u32 as usize;
        let head: &[u8; 9] = self.batch.get(at..at + 9)?.first_chunk()?;
        let (length, next) = short_varint(head, 0)?;
        let end = at + next + length / 2;
        let (timestamp_delta, next) = short_varint(head, next + 1)?;
        let (offset_delta, next) = short_varint(head, next)?;
        let delta = offset_delta as u64 / 2;
        // The lowest bit of a zigzag varint is its sign.
        if (length | offset_delta) & 1 != 0 || delta < *next_delta {
            return None;
        }
        let (key_length, next) = short_varint(head, next)?;
        let (key, value) = self.locate_fields::<HEADERS>(key_length, at + next, end)?;
        on_record(&head[0]);
        *position = end;
        *next_delta = delta + 1;
        let timestamp = Timestamp(self.base_timestamp.wrapping_add(unzigzag(timestamp_delta as u64)));
        Some(RecordLocation { offset: self.base_offset + delta, timestamp, key, value, end: self.shifted(end) })
    }

    /// Locates the key at `at`, which has the zigzag-encoded `key_length`, and the value after it. Declines unless valid headers
    /// follow up to `end`.
    #[inline(always)]
    fn locate_fields<const HEADERS: bool>(&self, key_length: usize, at: usize, end: usize) -> Option<(Field, Field)> {
        let (key, key_end) = self.field(key_length, at)?;
        let (value_length, next) = short_varint(self.batch.get(key_end..key_end + 2)?, 0)?;
        let (value, value_end) = self.field(value_length, key_end + next)?;
        // Positions only grow, so a record whose headers end where it does contains all its fields.
        let has_no_headers = value_end + 1 == end && *self.batch.get(value_end)? == 0;
        (has_no_headers || HEADERS && are_headers_valid(self.batch.get(value_end..end)?)).then_some((key, value))
    }

    /// Returns the key or value at `at` that has the zigzag-encoded `length`, and the position after it.
    #[inline(always)]
    fn field(&self, length: usize, at: usize) -> Option<(Field, usize)> {
        if length & 1 == 0 {
            let end = at + length / 2;
            return Some((Field { start: self.shifted(at), end: self.shifted(end) }, end));
        }
        (length == 1).then_some((Field { start: NULL, end: self.shifted(at) }, at))
    }

    /// Converts a position in the batch to one in the buffer.
    #[inline(always)]
    fn shifted(&self, at: usize) -> u32 {
        self.shift + at as u32
    }
}

/// Reads a varint of one or two bytes at `at`. Returns its zigzag-encoded value and the position after it.
#[inline(always)]
fn short_varint(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let low = usize::from(*bytes.get(at)?);
    if low < 0x80 {
        return Some((low, at + 1));
    }
    let high = usize::from(*bytes.get(at + 1)?);
    (high < 0x80).then_some((low - 0x80 + (high << 7), at + 2))
}
