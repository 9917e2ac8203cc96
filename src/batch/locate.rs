//! Validates the records of a batch and notes where their fields are, so that a reader can later borrow them without
//! parsing or failing.
//!
//! This is the inner loop of every consumer. It has a fast path for records whose varints take one or two bytes. The fast
//! path reports no errors: it leaves every other record, valid or not, to the general decoder in `decode.rs`.

use crate::batch::BatchError;
use crate::batch::decode::{BatchView, Progress, are_headers_valid};
use crate::batch::header::{Compression, TimestampType};
use crate::batch::varint::unzigzag;
use crate::common::record::RecordView;
use crate::common::types::{Offset, Timestamp};

/// The position of a validated record's fields in a buffer. It stores byte ranges, not references, so that one struct can
/// own both the buffer and this value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordLocation {
    pub(crate) offset: Offset,
    pub(crate) timestamp: Timestamp,
    key: ByteRange,
    value: ByteRange,
    headers: ByteRange,
}

/// A byte range within a segment or a decompressed batch. Neither exceeds 2 GiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ByteRange {
    start: u32,
    len: u32,
}

impl ByteRange {
    /// A null key or value, or the headers of a record that has none. This range is outside every buffer.
    const NULL: Self = Self { start: u32::MAX, len: 0 };

    #[inline]
    fn new(start: usize, len: usize) -> Self {
        Self { start: start as u32, len: len as u32 }
    }

    #[inline]
    fn get(self, buffer: &[u8]) -> Option<&[u8]> {
        buffer.get(self.start as usize..self.start as usize + self.len as usize)
    }
}

impl RecordLocation {
    /// Returns the record, given the buffer in which it was located.
    #[inline]
    pub(crate) fn view<'a>(&self, buffer: &'a [u8]) -> RecordView<'a> {
        RecordView {
            offset: self.offset,
            timestamp: self.timestamp,
            key: self.key.get(buffer),
            value: self.value.get(buffer),
            headers: self.headers.get(buffer).unwrap_or_default(),
        }
    }
}

/// The records of a batch to locate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted {
    /// The offset of the first record.
    pub(crate) from: Offset,
    /// The maximum number of records.
    pub(crate) max: usize,
    /// The position of the batch in the buffer to which the locations refer.
    pub(crate) shift: usize,
}

impl BatchView<'_> {
    /// Validates the `wanted` records after `progress`, appends their locations to `found`, and returns the progress after
    /// them. Passes the bytes of most records to `on_record`, which can prefetch what follows them.
    ///
    /// # Errors
    /// The errors of [`records`](Self::records). Some locations may have been appended by then.
    #[inline(always)]
    pub(crate) fn locate(
        &self,
        mut progress: Progress,
        wanted: Wanted,
        found: &mut Vec<RecordLocation>,
        on_record: impl Fn(&[u8]),
    ) -> Result<Progress, BatchError> {
        let (header, bytes) = (self.header(), self.bytes());
        let (base_timestamp, timestamp_mask) = match header.timestamp_type() {
            TimestampType::CreateTime => (header.base_timestamp.0, -1),
            TimestampType::LogAppendTime => (header.max_timestamp.0, 0),
        };
        let mut room = wanted.max;
        while room > 0 && progress.left > 0 {
            if header.compression() == Compression::None && header.base_offset + progress.next_delta >= wanted.from {
                let left_after = (progress.left as usize).saturating_sub(room) as u32;
                room -= (progress.left - left_after) as usize;
                while progress.left > left_after
                    && let Some(record) = ShortRecord::parse(bytes, progress.position, wanted.shift)
                    && record.offset_delta >= progress.next_delta
                    && record.offset_delta <= u64::from(header.last_offset_delta.unsigned_abs())
                {
                    let ShortRecord { offset_delta, timestamp_delta, key, value, headers, end } = record;
                    on_record(&bytes[progress.position..end]);
                    let timestamp = Timestamp(base_timestamp.wrapping_add(timestamp_delta & timestamp_mask));
                    let offset = header.base_offset + offset_delta;
                    found.push(RecordLocation { offset, timestamp, key, value, headers });
                    progress = Progress { position: end, left: progress.left - 1, next_delta: offset_delta + 1 };
                }
                if progress.left == left_after {
                    break;
                }
                room += (progress.left - left_after) as usize;
            }
            progress = locate_next(bytes, progress, wanted, found)?;
            room -= 1;
        }
        if progress.left == 0 && progress.position < bytes.len() {
            // The general decoder decides whether bytes may follow the last record.
            progress = locate_next(bytes, progress, wanted, found)?;
        }
        Ok(progress)
    }
}

/// Locates the next wanted record of the batch `bytes` with the general decoder, if there is one.
#[inline(never)]
fn locate_next(
    bytes: &[u8],
    progress: Progress,
    wanted: Wanted,
    found: &mut Vec<RecordLocation>,
) -> Result<Progress, BatchError> {
    let batch = BatchView::parse(bytes)?;
    let mut records = batch.records_after(progress, wanted.from);
    if let Some(RecordView { offset, timestamp, key, value, headers }) = records.next().transpose()? {
        let range =
            |part: &[u8]| ByteRange::new(wanted.shift + part.as_ptr().addr() - bytes.as_ptr().addr(), part.len());
        let [key, value, headers] = [key, value, (!headers.is_empty()).then_some(headers)];
        let [key, value, headers] = [key, value, headers].map(|part| part.map_or(ByteRange::NULL, range));
        found.push(RecordLocation { offset, timestamp, key, value, headers });
    }
    Ok(batch.progress_of(&records))
}

/// A well-formed record in which no varint before the headers takes more than two bytes.
struct ShortRecord {
    offset_delta: u64,
    timestamp_delta: i64,
    key: ByteRange,
    value: ByteRange,
    headers: ByteRange,
    /// The position after the record in its batch.
    end: usize,
}

impl ShortRecord {
    /// Parses the record at position `at` of `batch`, and adds `shift` to its ranges. Returns `None` if it is not a short
    /// record.
    #[inline(always)]
    fn parse(batch: &[u8], at: usize, shift: usize) -> Option<Self> {
        // One bounds check covers the attributes and four varints.
        let head: &[u8; 9] = batch.get(at..)?.first_chunk()?;
        let (length, next) = short_varint(head, 0)?;
        let end = at + next + length / 2;
        let (timestamp_delta, next) = short_varint(head, next + 1)?;
        let (offset_delta, next) = short_varint(head, next)?;
        // The lowest bit of a zigzag varint is its sign.
        if (length | offset_delta) & 1 != 0 {
            return None;
        }
        let record = batch.get(..end)?;
        let (key_length, next) = short_varint(head, next)?;
        let (key, next) = field(key_length, at + next, shift)?;
        let (value_length, next) = short_varint(record, next)?;
        let (value, next) = field(value_length, next, shift)?;
        let headers = match record.get(next..)? {
            [0] => ByteRange::NULL,
            headers if are_headers_valid(headers) => ByteRange::new(shift + next, headers.len()),
            _ => return None,
        };
        let (offset_delta, timestamp_delta) = (offset_delta as u64 / 2, unzigzag(timestamp_delta as u64));
        Some(Self { offset_delta, timestamp_delta, key, value, headers, end })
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

/// Returns the range of the key or value at `at` that has the zigzag-encoded `length`, and the position after it.
#[inline(always)]
fn field(length: usize, at: usize, shift: usize) -> Option<(ByteRange, usize)> {
    if length & 1 == 0 {
        return Some((ByteRange::new(shift + at, length / 2), at + length / 2));
    }
    (length == 1).then_some((ByteRange::NULL, at))
}
