//! Zero-copy decoding of record batches. The decoder treats its input as untrusted and does not allocate.

use std::fmt;

use crate::batch::BatchError;
use crate::batch::header::{BatchHeader, Compression, HEADER_LEN, TimestampType, crc_of};
use crate::batch::varint::Reader;
use crate::common::record::{Header, OwnedRecord, RecordView};
use crate::common::types::{Offset, Timestamp};

/// A borrowed record batch with a valid header and exactly the length that the header declares.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchView<'a> {
    header: BatchHeader,
    bytes: &'a [u8],
}

impl<'a> BatchView<'a> {
    /// Parses the batch at the start of `bytes` and ignores any bytes after it. Validates only the header, not the CRC.
    #[inline(always)]
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, BatchError> {
        let header = BatchHeader::parse(bytes)?;
        let Some(batch) = bytes.get(..header.batch_len) else {
            return Err(BatchError::Truncated { have: bytes.len(), need: header.batch_len });
        };
        Ok(Self { header, bytes: batch })
    }

    /// Checks the CRC, which covers the bytes from the attributes field to the end of the batch.
    #[inline]
    pub(crate) fn verify(&self) -> Result<(), BatchError> {
        let (stored, computed) = (self.header.crc, crc_of(self.bytes));
        if stored == computed { Ok(()) } else { Err(BatchError::CrcMismatch { stored, computed }) }
    }

    #[inline]
    pub(crate) fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Returns the whole encoded batch, including the header.
    #[inline]
    pub(crate) fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns an iterator that validates each record as it is read. The iterator ends after the first error.
    ///
    /// # Errors
    /// [`BatchError::Compressed`], as the only item, if the records are compressed.
    pub(crate) fn records(&self) -> Records<'a> {
        self.records_from(0)
    }

    /// Returns an iterator over the records from `offset` on. Earlier records are checked only for length and offset
    /// order.
    pub(crate) fn records_from(&self, offset: Offset) -> Records<'a> {
        self.records_after(self.start(), offset)
    }

    /// Returns the progress of a reader that has not read any record of this batch.
    #[inline]
    pub(crate) fn start(&self) -> Progress {
        // A control batch holds a transaction marker, which consumers must not see as a record.
        match self.header.is_control() {
            false => Progress { position: HEADER_LEN, left: self.header.records_count, next_delta: 0 },
            true => Progress { position: self.bytes.len(), left: 0, next_delta: 0 },
        }
    }

    /// Returns how far `records`, an iterator over this batch, has read.
    pub(super) fn progress_of(&self, records: &Records<'a>) -> Progress {
        let position = self.bytes.len() - records.rest().len();
        Progress { position, left: records.records_left, next_delta: records.delta_next.unsigned_abs() }
    }

    /// Returns an iterator like [`records_from`](Self::records_from) that continues at `progress`.
    #[inline]
    pub(super) fn records_after(&self, progress: Progress, offset: Offset) -> Records<'a> {
        let header = &self.header;
        Records {
            reader: Reader::new(&self.bytes[progress.position..]),
            records_left: progress.left,
            compression: header.compression(),
            base_offset: header.base_offset,
            delta_from: i64::try_from(offset.saturating_sub(header.base_offset)).unwrap_or(i64::MAX),
            delta_next: progress.next_delta.cast_signed(),
            delta_last: header.last_offset_delta.into(),
            times: match header.timestamp_type() {
                TimestampType::CreateTime => TimestampSource::Each { base: header.base_timestamp.0 },
                TimestampType::LogAppendTime => TimestampSource::One(header.max_timestamp),
            },
        }
    }
}

/// A reader's position within one batch, from which it can continue without parsing the earlier records again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// The byte position of the next record in the batch.
    pub(super) position: usize,
    /// The number of unread records.
    pub(super) left: u32,
    /// The least offset delta that the next record may have.
    pub(super) next_delta: u64,
}

impl Progress {
    /// Returns whether all records of the batch have been read.
    #[inline]
    pub(crate) fn is_done(self) -> bool {
        self.left == 0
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

/// Iterator over the records of one batch.
#[derive(Clone, Debug)]
pub(crate) struct Records<'a> {
    reader: Reader<'a>,
    records_left: u32,
    compression: Compression,
    base_offset: Offset,
    /// The first offset delta to return. Records with a lower delta are skipped.
    delta_from: i64,
    /// The least offset delta that the next record may have.
    delta_next: i64,
    /// The greatest offset delta that a record of this batch may have.
    delta_last: i64,
    times: TimestampSource,
}

/// The source of the timestamps of a batch's records.
#[derive(Clone, Copy, Debug)]
enum TimestampSource {
    /// Each record has its own timestamp, stored as a delta from `base`.
    Each { base: i64 },
    /// All records have the batch's append time, and their own timestamp deltas are ignored.
    One(Timestamp),
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<RecordView<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.compression != Compression::None {
            return self.reject_compressed();
        }
        while self.records_left > 0 {
            self.records_left -= 1;
            match self.read_record() {
                Ok(None) => {}
                Ok(Some(record)) => return Some(Ok(record)),
                Err(error) => return self.fail(error),
            }
        }
        if self.reader.rest().is_empty() { None } else { self.fail(MORE_THAN_COUNTED) }
    }
}

impl<'a> Records<'a> {
    /// Returns the encoded bytes of the records that this iterator has not read yet.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.reader.rest()
    }

    /// Ends the iteration with an error.
    #[cold]
    fn fail(&mut self, error: BatchError) -> Option<Result<RecordView<'a>, BatchError>> {
        self.records_left = 0;
        self.reader = Reader::new(&[]);
        Some(Err(error))
    }

    /// Handles iteration over a compressed batch: yields [`BatchError::Compressed`], or `None` if no records remain.
    #[cold]
    fn reject_compressed(&mut self) -> Option<Result<RecordView<'a>, BatchError>> {
        if self.records_left == 0 { None } else { self.fail(BatchError::Compressed(self.compression)) }
    }

    /// Reads the next record. Returns `None` if the record is skipped because its offset delta is below `delta_from`.
    #[inline]
    fn read_record(&mut self) -> Result<Option<RecordView<'a>>, BatchError> {
        let length = self.reader.i32().ok_or(BAD_LENGTH)?;
        let mut body = Reader::new(self.reader.take(length).ok_or(BAD_LENGTH)?);

        let _attributes = body.byte().ok_or(CUT_SHORT)?;
        let timestamp_delta = body.i64().ok_or(CUT_SHORT)?;
        let offset_delta = i64::from(body.i32().ok_or(CUT_SHORT)?);
        if offset_delta < self.delta_next || offset_delta > self.delta_last {
            return Err(BAD_OFFSET_DELTA);
        }
        self.delta_next = offset_delta + 1;
        if offset_delta < self.delta_from {
            return Ok(None);
        }

        let key = read_bytes(&mut body)?;
        let value = read_bytes(&mut body)?;
        let headers = read_headers(&mut body)?;
        if !body.rest().is_empty() {
            return Err(LONGER_THAN_FIELDS);
        }
        let timestamp = match self.times {
            TimestampSource::Each { base } => Timestamp(base.wrapping_add(timestamp_delta)),
            TimestampSource::One(timestamp) => timestamp,
        };
        let offset = self.base_offset + offset_delta.unsigned_abs();
        Ok(Some(RecordView { offset, timestamp, key, value, headers }))
    }
}

const MORE_THAN_COUNTED: BatchError = BatchError::Malformed("there are bytes after its last record");
pub(super) const BAD_LENGTH: BatchError =
    BatchError::Malformed("a record extends beyond the batch or has an invalid length");
pub(super) const CUT_SHORT: BatchError = BatchError::Malformed("a record ends before its fields do");
const LONGER_THAN_FIELDS: BatchError = BatchError::Malformed("a record is longer than its fields");
pub(crate) const BAD_OFFSET_DELTA: BatchError = BatchError::Malformed("offset deltas are out of order or out of range");
const BAD_FIELD_LENGTH: BatchError =
    BatchError::Malformed("a key, value or header extends beyond its record or has an invalid length");
const BAD_HEADER_COUNT: BatchError = BatchError::Malformed("a count of headers is negative or unreadable");
const BAD_HEADER_NAME: BatchError = BatchError::Malformed("the name of a header is null or not UTF-8");

/// Reads a length and that many bytes; length -1 is null.
#[inline]
fn read_bytes<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a [u8]>, BatchError> {
    match reader.i32() {
        Some(-1) => Ok(None),
        Some(length) => reader.take(length).map(Some).ok_or(BAD_FIELD_LENGTH),
        None => Err(BAD_FIELD_LENGTH),
    }
}

/// Validates all headers of a record, so that [`Headers`] can later decode them without errors. Returns the bytes from
/// their count on.
#[inline]
fn read_headers<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], BatchError> {
    let encoded = reader.rest();
    let count = read_header_count(reader).ok_or(BAD_HEADER_COUNT)?;
    for _ in 0..count {
        read_header(reader)?;
    }
    Ok(encoded)
}

/// Returns whether `encoded` is exactly the valid headers of one record, starting with their count.
#[inline(never)]
pub(super) fn are_headers_valid(encoded: &[u8]) -> bool {
    let mut reader = Reader::new(encoded);
    read_headers(&mut reader).is_ok() && reader.rest().is_empty()
}

#[inline]
fn read_header_count(reader: &mut Reader<'_>) -> Option<u32> {
    u32::try_from(reader.i32()?).ok()
}

fn read_header<'a>(reader: &mut Reader<'a>) -> Result<Header<'a>, BatchError> {
    let name = read_bytes(reader)?.and_then(|name| std::str::from_utf8(name).ok()).ok_or(BAD_HEADER_NAME)?;
    Ok(Header { name, value: read_bytes(reader)? })
}

/// An iterator over the headers of a record, in the order in which they were added, including duplicates.
///
/// It decodes each header on demand without copying, and knows its exact length.
#[derive(Clone)]
#[must_use = "an iterator does nothing until it is advanced"]
pub struct Headers<'a> {
    left: u32,
    reader: Reader<'a>,
}

impl<'a> Iterator for Headers<'a> {
    type Item = Header<'a>;

    fn next(&mut self) -> Option<Header<'a>> {
        self.left = self.left.checked_sub(1)?;
        let header = read_header(&mut self.reader);
        debug_assert!(header.is_ok(), "invalid header in a record that passed validation: {header:?}");
        if header.is_err() {
            self.left = 0;
        }
        header.ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for Headers<'_> {}

impl std::iter::FusedIterator for Headers<'_> {}

impl fmt::Debug for Headers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.clone()).finish()
    }
}

impl<'a> RecordView<'a> {
    /// Returns an iterator over the record's headers, in order.
    #[inline]
    pub fn headers(self) -> Headers<'a> {
        let mut reader = Reader::new(self.headers);
        Headers { left: read_header_count(&mut reader).unwrap_or(0), reader }
    }

    /// Copies the record, so that it can outlive its batch. This allocates for the key, the value and each header.
    pub fn to_owned_record(&self) -> OwnedRecord {
        OwnedRecord {
            key: self.key.map(<[u8]>::to_vec),
            value: self.value.map(<[u8]>::to_vec),
            headers: self.headers().map(|h| (h.name.to_owned(), h.value.map(<[u8]>::to_vec))).collect(),
            timestamp: self.timestamp,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::encode::BatchBuilder;
    use crate::batch::header::{
        ATTRIBUTES_AT, BASE_OFFSET_AT, BASE_TIMESTAMP_AT, BATCH_LENGTH_AT, CRC_AT, LAST_OFFSET_DELTA_AT,
        LEADER_EPOCH_AT, MAGIC_AT, MAX_TIMESTAMP_AT, RECORDS_COUNT_AT, patch, put_field,
    };
    use crate::common::record::Record;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const NOW: Timestamp = Timestamp(1_700_000_000_000);

    fn encode(records: &[OwnedRecord]) -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        for record in records {
            batch.push(&record.as_record(), NOW).expect("a small record fits");
        }
        batch.take()
    }

    fn decode(bytes: &[u8]) -> Result<Vec<OwnedRecord>, BatchError> {
        BatchView::parse(bytes)?.records().map(|record| record.map(|record| record.to_owned_record())).collect()
    }

    /// Returns a batch of three records, 1 ms apart, with values `v0`, `v1` and `v2`. The first has two headers of one
    /// name.
    fn three() -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        for (at, value) in [(0, "v0"), (1, "v1"), (2, "v2")] {
            let mut record = Record::new(value).key(b"key").timestamp(Timestamp(NOW.0 + at));
            if at == 0 {
                record = record.header("h", b"one").header("h", b"two");
            }
            batch.push(&record, NOW).expect("a small record fits");
        }
        batch.take()
    }

    /// Builds a batch from raw record bytes. The length and counts are set, but the CRC is not updated.
    fn batch_of(records: &[u8], count: i32, last_offset_delta: i32) -> Vec<u8> {
        let mut batch = [&three()[..HEADER_LEN], records].concat();
        let length = i32::try_from(batch.len() - LEADER_EPOCH_AT).expect("a small batch");
        put_field(&mut batch, BATCH_LENGTH_AT, length.to_be_bytes());
        put_field(&mut batch, RECORDS_COUNT_AT, count.to_be_bytes());
        put_field(&mut batch, LAST_OFFSET_DELTA_AT, last_offset_delta.to_be_bytes());
        batch
    }

    fn bytes_or_null() -> impl Strategy<Value = Option<Vec<u8>>> {
        // The varint of a length grows by one byte at 64 and at 8192.
        let len = prop_oneof![Just(0), 1_usize..5, 60_usize..70, 8185_usize..8200];
        proptest::option::of((any::<u8>(), len).prop_map(|(byte, len)| vec![byte; len]))
    }

    fn timestamps() -> impl Strategy<Value = Timestamp> {
        prop_oneof![
            (-100_i64..100).prop_map(|ms| Timestamp(NOW.0 + ms)),
            (-100_i64..100).prop_map(Timestamp),
            any::<i64>().prop_map(Timestamp),
        ]
    }

    fn records() -> impl Strategy<Value = Vec<OwnedRecord>> {
        let headers = vec(("[a-c]{0,2}|\\PC{0,3}", bytes_or_null()), 0..4);
        let record = (bytes_or_null(), bytes_or_null(), headers, timestamps())
            .prop_map(|(key, value, headers, timestamp)| OwnedRecord { key, value, headers, timestamp });
        vec(record, 1..80)
    }

    proptest! {
        #[test]
        fn records_round_trip_through_a_batch(records in records(), base in 0..u64::MAX / 4, behind in vec(any::<u8>(), 0..9)) {
            let mut bytes = encode(&records);
            patch(&mut bytes, base, 7);
            let len = bytes.len();
            bytes.extend(behind);

            let batch = BatchView::parse(&bytes).expect("our own batch");
            batch.verify().expect("a patched batch keeps its CRC");
            let header = batch.header();
            prop_assert_eq!((header.batch_len, header.base_offset, header.leader_epoch), (len, base, 7));
            prop_assert_eq!(header.end_offset(), base + records.len() as u64);
            prop_assert_eq!(Some(header.max_timestamp), records.iter().map(|record| record.timestamp).max());

            let read: Vec<_> = batch.records().collect::<Result<_, _>>().expect("our own records");
            prop_assert!(read.iter().map(RecordView::offset).eq(base..header.end_offset()));
            let owned: Vec<_> = read.iter().map(RecordView::to_owned_record).collect();
            prop_assert_eq!(&owned, &records);
            for (view, record) in read.iter().zip(&records) {
                prop_assert_eq!(view.headers().len(), record.headers.len());
                prop_assert_eq!(view.is_tombstone(), record.value.is_none());
            }
        }

        #[test]
        fn records_from_returns_the_matching_suffix(
            records in records(),
            base in 0_u64..100,
            from in 0_u64..200,
            step in 1_usize..90,
        ) {
            let mut bytes = encode(&records);
            patch(&mut bytes, base, 0);
            let batch = BatchView::parse(&bytes).expect("our own batch");
            let offsets = |records: Records<'_>| records.map(|r| r.map(|r| r.offset())).collect::<Result<Vec<_>, _>>();
            let mut tail = offsets(batch.records()).expect("our own records");
            tail.retain(|&offset| offset >= from);
            prop_assert_eq!(offsets(batch.records_from(from)), Ok(tail));
            check_locate(&batch, from, step);
        }

        #[test]
        fn corrupt_batch_never_yields_more_than_its_count(
            records in records(),
            damage in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut bytes = encode(&records);
            for (index, byte) in damage {
                let at = index.index(bytes.len());
                bytes[at] = byte;
            }
            read_all(&bytes);
            read_all(&bytes[..cut.index(bytes.len())]);
        }

        #[test]
        fn arbitrary_bytes_after_a_valid_header_never_panic(bytes in vec(small_or_any(), 0..200), count in -1..9, last in -1..9) {
            read_all(&bytes);
            read_all(&batch_of(&bytes, count, last));
        }
    }

    /// Generates mostly small bytes. They decode as short lengths, so parsing gets further into a record.
    fn small_or_any() -> impl Strategy<Value = u8> {
        prop_oneof![4 => 0_u8..8, 1 => any::<u8>()]
    }

    fn read_all(bytes: &[u8]) {
        let Ok(batch) = BatchView::parse(bytes) else { return };
        let _ = batch.verify();
        let mut count = 0;
        let mut records = batch.records();
        while let Some(Ok(record)) = records.next() {
            count += 1;
            assert!(record.offset() <= batch.header().last_offset(), "offset {} is beyond the batch", record.offset());
            assert_eq!(record.headers().count(), record.headers().len(), "a header was counted that cannot be read");
        }
        assert!(count <= batch.header().records_count, "{count} records where {:?}", batch.header());
        assert!(records.next().is_none(), "the iterator continued after its end or an error");
        check_locate(&batch, 0, usize::MAX);
    }

    /// Checks that `locate`, in steps of `max` records, finds the same records or the same error as the iterator.
    fn check_locate(batch: &BatchView<'_>, from: Offset, max: usize) {
        let owned = |record: RecordView<'_>| (record.offset(), record.to_owned_record());
        let expected: Result<Vec<_>, _> = batch.records_from(from).map(|record| record.map(owned)).collect();
        let buffer = [b"abc", batch.bytes()].concat();
        let (mut found, mut progress) = (Vec::new(), batch.start());
        let located = loop {
            let before = found.len();
            match batch.locate(progress, Wanted { from, max, shift: 3 }, &mut found, |_| ()) {
                Err(error) => break Err(error),
                Ok(after) if after.is_done() => break Ok(found.iter().map(|it| owned(it.view(&buffer))).collect()),
                Ok(after) => progress = after,
            }
            assert_eq!(found.len() - before, max, "a step that leaves records unread is full");
        };
        assert_eq!(located, expected);
    }

    #[test]
    fn locate_agrees_with_the_iterator_for_every_changed_byte() {
        let whole = three();
        for at in ATTRIBUTES_AT..whole.len() {
            for byte in (0..12).chain([0x20, 0x7f, 0x80, 0x81, 0xff, whole[at] ^ 1, whole[at].wrapping_add(2)]) {
                let mut bytes = whole.clone();
                bytes[at] = byte;
                read_all(&bytes);
            }
        }
    }

    #[test]
    fn crc_detects_every_single_bit_flip() {
        let whole = three();
        BatchView::parse(&whole).and_then(|batch| batch.verify()).expect("our own batch");
        for at in CRC_AT..whole.len() {
            for bit in 0..8 {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                let noticed = BatchView::parse(&bytes).and_then(|batch| batch.verify()).is_err();
                assert!(noticed, "bit {bit} of byte {at} was flipped without being detected");
            }
        }
    }

    #[test]
    fn duplicate_headers_keep_their_order() {
        let bytes = three();
        let record = BatchView::parse(&bytes).expect("our own batch").records().next().expect("three").expect("sound");
        let headers: Vec<_> = record.headers().map(|header| (header.name, header.value)).collect();
        assert_eq!(headers, [("h", Some(&b"one"[..])), ("h", Some(&b"two"[..]))]);
    }

    #[test]
    fn log_append_time_overrides_record_timestamps() {
        let mut bytes = three();
        put_field(&mut bytes, ATTRIBUTES_AT, 0b1000_i16.to_be_bytes());
        put_field(&mut bytes, MAX_TIMESTAMP_AT, 42_i64.to_be_bytes());
        let times: Vec<_> = decode(&bytes).expect("sound").iter().map(|record| record.timestamp.0).collect();
        assert_eq!(times, [42, 42, 42]);
    }

    #[test]
    fn overflowing_timestamp_deltas_round_trip() {
        let at = |ms| OwnedRecord { timestamp: Timestamp(ms), ..OwnedRecord::default() };
        let records = [at(i64::MIN), at(i64::MAX), at(0)];
        assert_eq!(decode(&encode(&records)).as_deref(), Ok(&records[..]));
    }

    #[test]
    fn compressed_batch_error_names_the_codec() {
        for (codec, name) in [(1, "gzip"), (2, "snappy"), (3, "lz4"), (4, "zstd")] {
            let mut bytes = three();
            put_field(&mut bytes, ATTRIBUTES_AT, i16::to_be_bytes(codec));
            let mut records = BatchView::parse(&bytes).expect("the header is sane").records();
            let refused = records.next().expect("an error").expect_err("compressed records cannot be read directly");
            assert!(refused.to_string().contains(name), "{refused}");
            assert!(records.next().is_none(), "the iterator continued after the error");
        }
    }

    #[test]
    fn compacted_batch_keeps_original_offsets() {
        // Offsets 0 and 2 of 0 to 4; records of 6 bytes: no attributes, times, keys, values, headers.
        let bytes = batch_of(&[12, 0, 0, 0, 1, 1, 0, 12, 0, 0, 4, 1, 1, 0], 2, 4);
        let batch = BatchView::parse(&bytes).expect("sane");
        let offsets: Vec<_> = batch.records().map(|record| record.expect("sound").offset()).collect();
        assert_eq!((offsets, batch.header().end_offset()), (vec![0, 2], 5));

        let empty = batch_of(&[], 0, 4);
        assert_eq!(decode(&empty), Ok(vec![]), "compaction removed every record");
    }

    #[test]
    fn malformed_records_are_rejected_with_the_reason() {
        let cases: [(&str, BatchError, Vec<u8>); 15] = [
            ("more bytes than records", MORE_THAN_COUNTED, batch_of(&[12, 0, 0, 0, 1, 1, 0, 0], 1, 0)),
            ("bytes without records", MORE_THAN_COUNTED, batch_of(&[0], 0, 0)),
            ("fewer records than counted", BAD_LENGTH, batch_of(&[12, 0, 0, 0, 1, 1, 0], 2, 1)),
            ("a length beyond the batch", BAD_LENGTH, batch_of(&[14, 0, 0, 0, 1, 1, 0], 1, 0)),
            ("a negative length", BAD_LENGTH, batch_of(&[1, 0, 0, 0, 1, 1, 0], 1, 0)),
            ("a record without offset", CUT_SHORT, batch_of(&[4, 0, 0], 1, 0)),
            ("a record with a byte too many", LONGER_THAN_FIELDS, batch_of(&[14, 0, 0, 0, 1, 1, 0, 0], 1, 0)),
            ("a negative offset delta", BAD_OFFSET_DELTA, batch_of(&[12, 0, 0, 1, 1, 1, 0], 1, 0)),
            ("an offset delta beyond the last", BAD_OFFSET_DELTA, batch_of(&[12, 0, 0, 4, 1, 1, 0], 1, 1)),
            ("an offset twice", BAD_OFFSET_DELTA, batch_of(&[12, 0, 0, 0, 1, 1, 0, 12, 0, 0, 0, 1, 1, 0], 2, 1)),
            ("a key of length -2", BAD_FIELD_LENGTH, batch_of(&[12, 0, 0, 0, 3, 1, 0], 1, 0)),
            ("a value beyond its record", BAD_FIELD_LENGTH, batch_of(&[12, 0, 0, 0, 1, 6, 0], 1, 0)),
            ("-1 headers", BAD_HEADER_COUNT, batch_of(&[12, 0, 0, 0, 1, 1, 1], 1, 0)),
            ("a header named null", BAD_HEADER_NAME, batch_of(&[16, 0, 0, 0, 1, 1, 2, 1, 1], 1, 0)),
            ("a header name beyond UTF-8", BAD_HEADER_NAME, batch_of(&[18, 0, 0, 0, 1, 1, 2, 2, 0xff, 1], 1, 0)),
        ];
        for (what, error, bytes) in cases {
            let mut records = BatchView::parse(&bytes).expect(what).records();
            assert_eq!(records.find_map(Result::err), Some(error), "{what}");
            assert!(records.next().is_none(), "{what}: the iterator continued after the error");
            read_all(&bytes);
        }
    }

    #[test]
    fn inconsistent_batch_header_is_rejected() {
        let malformed = |at: usize, value: &[u8]| {
            let mut bytes = three();
            bytes[at..at + value.len()].copy_from_slice(value);
            BatchView::parse(&bytes).expect_err("an invalid header was accepted").reason()
        };
        assert_eq!(malformed(MAGIC_AT, &[1]), "the magic byte is not 2");
        assert_eq!(
            malformed(BATCH_LENGTH_AT, &48_i32.to_be_bytes()),
            "its length field is too small for the 61-byte batch header"
        );
        assert_eq!(
            malformed(BATCH_LENGTH_AT, &(-1_i32).to_be_bytes()),
            "its length field is too small for the 61-byte batch header"
        );
        assert_eq!(malformed(BATCH_LENGTH_AT, &i32::MAX.to_be_bytes()), "the batch is truncated");
        assert_eq!(malformed(BASE_OFFSET_AT, &(-1_i64).to_be_bytes()), "its offsets are not within 0 to 2^63");
        assert_eq!(malformed(BASE_OFFSET_AT, &(i64::MAX - 2).to_be_bytes()), "its offsets are not within 0 to 2^63");
        assert_eq!(malformed(ATTRIBUTES_AT, &5_i16.to_be_bytes()), "its compression codec is unknown");
        assert_eq!(malformed(LAST_OFFSET_DELTA_AT, &(-1_i32).to_be_bytes()), "its last offset delta is negative");
        assert_eq!(malformed(LAST_OFFSET_DELTA_AT, &1_i32.to_be_bytes()), "it has more records than offsets");
        assert_eq!(malformed(RECORDS_COUNT_AT, &(-1_i32).to_be_bytes()), "its count of records is negative");

        let whole = three();
        for end in 0..whole.len() {
            let cut = BatchView::parse(&whole[..end]).expect_err("a truncated batch was accepted");
            let need = if end < HEADER_LEN { HEADER_LEN } else { whole.len() };
            assert_eq!(cut, BatchError::Truncated { have: end, need });
        }
    }

    #[test]
    fn timestamp_type_comes_from_its_attribute_bit() {
        let kind = |attributes: i16| {
            let mut bytes = three();
            put_field(&mut bytes, ATTRIBUTES_AT, attributes.to_be_bytes());
            BatchHeader::parse(&bytes).expect("sane").timestamp_type()
        };
        assert_eq!(kind(0), TimestampType::CreateTime);
        assert_eq!(kind(1 << 3), TimestampType::LogAppendTime);
        assert_eq!(kind(1 << 4), TimestampType::CreateTime);
    }

    #[test]
    fn record_timestamp_is_relative_to_the_base() {
        let mut bytes = three();
        put_field(&mut bytes, BASE_TIMESTAMP_AT, (-5_i64).to_be_bytes());
        let times: Vec<_> = decode(&bytes).expect("sound").iter().map(|record| record.timestamp.0).collect();
        assert_eq!(times, [-5, -4, -3]);
    }
}
