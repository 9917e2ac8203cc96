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

    /// Returns the size of the record's key, value and headers, with the lengths between them.
    pub(crate) fn len(&self) -> usize {
        (self.end - self.start()) as usize
    }

    fn start(&self) -> u32 {
        self.key.start.min(self.value.start).min(self.value.end)
    }

    /// Returns the part of `buffer` that holds the record's fields, and the record's location in that part.
    pub(crate) fn extract<'a>(&self, buffer: &'a [u8]) -> (Self, &'a [u8]) {
        let first = self.start();
        let shift = |Field { start, end }| Field {
            start: if start == NULL { NULL } else { start - first },
            end: end.saturating_sub(first),
        };
        let location = Self { key: shift(self.key), value: shift(self.value), end: self.end - first, ..*self };
        (location, &buffer[first as usize..self.end as usize])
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
        let (base_timestamp, timestamp_mask) = match header.timestamp_type() {
            TimestampType::CreateTime => (header.base_timestamp.0, -1),
            TimestampType::LogAppendTime => (header.max_timestamp.0, 0),
        };
        // A record has at least 7 bytes, so a false count cannot cause a large allocation.
        let count = wanted.max.min(progress.left as usize).min(bytes.len() / 7 + 1);
        found.reserve(count);
        let short = ShortRecords {
            batch: bytes,
            shift: wanted.shift,
            base_offset: header.base_offset,
            last_delta: header.last_offset_delta.unsigned_abs().into(),
            base_timestamp,
            timestamp_mask,
        };
        let found_max = found.len() + count;
        while found.len() < found_max && progress.left > 0 {
            if header.compression() == Compression::None && header.base_offset + progress.next_delta >= wanted.from {
                // For a batch of one record, a call would cost as much as the work.
                match count {
                    1 => _ = short.locate_one::<false>(&mut progress, found, on_record),
                    _ => short.locate::<false>(&mut progress, found, found_max, on_record),
                }
                if found.len() < found_max {
                    short.locate::<true>(&mut progress, found, found_max, on_record);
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

/// Locates the record of a [single-record](header::is_single_record) batch at position `shift` of a buffer. Returns `None`,
/// with `found` unchanged, if that needs the general decoder.
#[inline(always)]
pub(crate) fn locate_single(batch: &[u8], offset: Offset, shift: usize, found: &mut Vec<RecordLocation>) -> Option<()> {
    let base_timestamp = i64::from_be_bytes(header::field(batch.first_chunk()?, BASE_TIMESTAMP_AT));
    let short = ShortRecords { batch, shift, base_offset: offset, last_delta: 0, base_timestamp, timestamp_mask: -1 };
    let mut progress = Progress { position: HEADER_LEN, left: 1, next_delta: 0 };
    short.locate_one::<true>(&mut progress, found, |_| ())?;
    if progress.position < batch.len() {
        found.pop();
        return None;
    }
    Some(())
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
    shift: usize,
    base_offset: Offset,
    last_delta: u64,
    base_timestamp: i64,
    /// All ones if the records' timestamp deltas count, and otherwise zero.
    timestamp_mask: i64,
}

impl ShortRecords<'_> {
    /// Locates records until `found` has `found_max` entries or [`locate_one`](Self::locate_one) declines.
    ///
    /// This is a function of its own, and without `HEADERS` it calls none, so that its state stays in registers.
    #[inline(never)]
    fn locate<const HEADERS: bool>(
        self,
        progress: &mut Progress,
        found: &mut Vec<RecordLocation>,
        found_max: usize,
        on_record: impl Fn(&u8) + Copy,
    ) {
        let mut local = *progress;
        while found.len() < found_max
            && local.left > 0
            && self.locate_one::<HEADERS>(&mut local, found, on_record).is_some()
        {}
        *progress = local;
    }

    /// Locates the record at `progress` if it is well-formed and no varint before its headers takes more than two bytes.
    /// Without `HEADERS`, also declines a record that has headers.
    #[inline(always)]
    fn locate_one<const HEADERS: bool>(
        &self,
        progress: &mut Progress,
        found: &mut Vec<RecordLocation>,
        on_record: impl Fn(&u8),
    ) -> Option<()> {
        // One bounds check covers the attributes and four varints.
        let at = progress.position;
        let head: &[u8; 9] = self.batch.get(at..)?.first_chunk()?;
        let (length, next) = short_varint(head, 0)?;
        let end = at + next + length / 2;
        let (timestamp_delta, next) = short_varint(head, next + 1)?;
        let (offset_delta, next) = short_varint(head, next)?;
        let delta = offset_delta as u64 / 2;
        // The lowest bit of a zigzag varint is its sign.
        if (length | offset_delta) & 1 != 0 || delta < progress.next_delta || delta > self.last_delta {
            return None;
        }
        let (key_length, next) = short_varint(head, next)?;
        let (key, key_end) = field(key_length, at + next, self.shift)?;
        let (value_length, next) = short_varint(self.batch.get(key_end..key_end + 2)?, 0)?;
        let (value, value_end) = field(value_length, key_end + next, self.shift)?;
        // Positions only grow, so a record whose headers end where it does contains all its fields.
        let has_no_headers = value_end + 1 == end && *self.batch.get(value_end)? == 0;
        if !(has_no_headers || HEADERS && are_headers_valid(self.batch.get(value_end..end)?)) {
            return None;
        }
        let timestamp =
            Timestamp(self.base_timestamp.wrapping_add(unzigzag(timestamp_delta as u64) & self.timestamp_mask));
        // The capacity was reserved. Checking it here shows the compiler that `push` calls nothing.
        if found.len() == found.capacity() {
            return None;
        }
        found.push(RecordLocation {
            offset: self.base_offset + delta,
            timestamp,
            key,
            value,
            end: (self.shift + end) as u32,
        });
        on_record(&head[0]);
        *progress = Progress { position: end, left: progress.left - 1, next_delta: delta + 1 };
        Some(())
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

/// Returns the key or value at `at` that has the zigzag-encoded `length`, moved by `shift`, and the position after it.
#[inline(always)]
fn field(length: usize, at: usize, shift: usize) -> Option<(Field, usize)> {
    if length & 1 == 0 {
        let end = at + length / 2;
        return Some((Field { start: (shift + at) as u32, end: (shift + end) as u32 }, end));
    }
    (length == 1).then_some((Field { start: NULL, end: (shift + at) as u32 }, at))
}
