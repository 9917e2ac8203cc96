//! A batch that grows by one record at a time.

use crate::batch::header::{
    ATTRIBUTES_AT, BASE_OFFSET_AT, BASE_TIMESTAMP_AT, BATCH_LENGTH_AT, CRC_AT, HEADER_LEN, LAST_OFFSET_DELTA_AT,
    LEADER_EPOCH_AT, LENGTH_EXCLUDES, MAX_TIMESTAMP_AT, RECORDS_COUNT_AT, field, patch, put_field,
};
use crate::batch::single::{HEADER, PREFIX_ROOM, Prefix, RecordBody};
use crate::batch::varint::Reader;
use crate::common::types::{LeaderEpoch, Offset, Timestamp};
use crate::platform::crc::{crc32c, crc32c_append};

/// The most bytes of a batch that has grown. No varint in it then needs more than two bytes.
pub(crate) const GROWN_LEN_MAX: usize = 8 << 10;
/// The fewest bytes of a record that is added. The end of a batch then always moves past its padding.
const RECORD_LEN_MIN: usize = 8;

/// The fields of the header of a batch without a producer ID or compression.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GrowingBatch {
    pub(crate) base_offset: Offset,
    pub(crate) leader_epoch: LeaderEpoch,
    pub(crate) base_timestamp: Timestamp,
    pub(crate) max_timestamp: Timestamp,
    pub(crate) count: u32,
    /// The length in bytes, with the header.
    pub(crate) len: usize,
}

impl GrowingBatch {
    /// Returns a batch without records, with those fields of `header` that never change.
    #[inline]
    pub(crate) fn empty(header: &[u8; HEADER_LEN]) -> Self {
        let base_timestamp = Timestamp(i64::from_be_bytes(field(header, BASE_TIMESTAMP_AT)));
        Self {
            base_offset: u64::from_be_bytes(field(header, BASE_OFFSET_AT)),
            leader_epoch: i32::from_be_bytes(field(header, LEADER_EPOCH_AT)),
            base_timestamp,
            max_timestamp: base_timestamp,
            count: 0,
            len: HEADER_LEN,
        }
    }

    /// Returns the batch that `bytes` were after each of their records. It ends at the first incomplete one, or at a length of 0.
    pub(crate) fn stages(bytes: &[u8]) -> impl Iterator<Item = Self> {
        let next = |batch: &Self| {
            let mut rest = Reader::new(&bytes[batch.len..]);
            let len = rest.i32()?;
            let mut record = Reader::new(rest.take(len)?);
            let _attributes = record.byte()?;
            let timestamp = Timestamp(batch.base_timestamp.0.wrapping_add(record.i64()?));
            Some(batch.with(bytes.len() - rest.rest().len() - batch.len, timestamp))
        };
        std::iter::successors(bytes.first_chunk().map(Self::empty), next).skip(1)
    }

    /// Returns the batch with one more record of `len` bytes.
    #[inline(always)]
    pub(crate) fn with(self, len: usize, timestamp: Timestamp) -> Self {
        Self { max_timestamp: self.max_timestamp.max(timestamp), count: self.count + 1, len: self.len + len, ..self }
    }

    /// Completes `body` as the next record of this batch, passes that to `store`, and adds it if that returns `true`. Returns
    /// `false`, and leaves the bytes of `body` as they were, if the batch would exceed `len_max` or cannot have the record.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        RecordBody(body): RecordBody<'_>,
        timestamp: Timestamp,
        len_max: usize,
        store: impl FnOnce(&[u8]) -> bool,
    ) -> bool {
        let Some((room, rest)) = body.split_first_chunk_mut::<PREFIX_ROOM>() else { return false };
        let timestamp_delta = timestamp.0.wrapping_sub(self.base_timestamp.0);
        let Some(prefix) = Prefix::new(timestamp_delta, self.count, rest.len()) else { return false };
        let unused = PREFIX_ROOM - prefix.len;
        let len = prefix.len + rest.len();
        if len < RECORD_LEN_MIN || self.len + len > len_max {
            return false;
        }
        let original = std::mem::replace(room, (prefix.bytes << (8 * unused)).to_le_bytes());
        let is_stored = store(&body[unused..]);
        if is_stored {
            *self = self.with(len, timestamp);
        } else {
            put_field(body, 0, original);
        }
        is_stored
    }

    /// Returns the offset after the last record.
    #[inline]
    pub(crate) fn end_offset(&self) -> Offset {
        self.base_offset.wrapping_add(self.count.into())
    }

    /// Returns the header of the batch, which must have a record. `add_records` continues a CRC-32C over all records.
    #[inline]
    pub(crate) fn header(&self, add_records: impl FnOnce(u32) -> u32) -> [u8; HEADER_LEN] {
        let mut header = HEADER;
        patch(&mut header, self.base_offset, self.leader_epoch);
        put_field(&mut header, BATCH_LENGTH_AT, ((self.len - LENGTH_EXCLUDES) as u32).to_be_bytes());
        put_field(&mut header, LAST_OFFSET_DELTA_AT, (self.count - 1).to_be_bytes());
        put_field(&mut header, BASE_TIMESTAMP_AT, self.base_timestamp.0.to_be_bytes());
        put_field(&mut header, MAX_TIMESTAMP_AT, self.max_timestamp.0.to_be_bytes());
        put_field(&mut header, RECORDS_COUNT_AT, self.count.to_be_bytes());
        let crc = add_records(crc32c(&header[ATTRIBUTES_AT..]));
        put_field(&mut header, CRC_AT, crc.to_be_bytes());
        header
    }

    /// Returns the header of this one of the [`stages`](Self::stages) of `bytes`.
    pub(crate) fn header_in(&self, bytes: &[u8]) -> [u8; HEADER_LEN] {
        self.header(|crc| crc32c_append(crc, &bytes[HEADER_LEN..self.len]))
    }
}

/// Returns the checksums that the batch `bytes` had while it grew, from the time at which it had `count` records.
#[cfg(feature = "queues")]
pub(crate) fn earlier_checksums(bytes: &[u8], count: u64) -> impl Iterator<Item = u32> {
    let grown = if bytes.len() <= GROWN_LEN_MAX { bytes } else { &[] };
    let stages = GrowingBatch::stages(grown).skip_while(move |stage| u64::from(stage.count) < count);
    stages.map(|stage| u32::from_be_bytes(field(&stage.header_in(bytes), CRC_AT)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::encode::BatchBuilder;
    use crate::common::record::Record;

    proptest::proptest! {
        #[test]
        fn grown_batch_is_what_the_builder_encodes(
            records in proptest::collection::vec((0..140_usize, -9000..9000_i64, proptest::bool::ANY), 1..200),
        ) {
            let mut expected = BatchBuilder::new();
            let mut grown: Option<(GrowingBatch, Vec<u8>)> = None;
            for (len, timestamp, has_header) in records {
                let (value, timestamp) = (vec![7; len], Timestamp(timestamp));
                let record = if has_header { Record::new(&value).header("name", "text") } else { Record::new(&value) };
                let mut alone = BatchBuilder::new();
                alone.push(&record, timestamp).expect("it fits");
                let mut single = alone.take();
                let original = single.clone();
                if let Some((batch, bytes)) = &mut grown {
                    assert!(!batch.push(RecordBody::of_single(&mut single), timestamp, GROWN_LEN_MAX, |_| false));
                    assert_eq!(single, original);
                    let store = |record: &[u8]| {
                        bytes.extend_from_slice(record);
                        true
                    };
                    if !batch.push(RecordBody::of_single(&mut single), timestamp, GROWN_LEN_MAX, store) {
                        continue;
                    }
                }
                let first = || (GrowingBatch::stages(&original).next().expect("a record"), original.clone());
                let (batch, bytes) = grown.get_or_insert_with(first);
                expected.push(&record, timestamp).expect("it fits");
                assert_eq!([&batch.header_in(bytes), &bytes[HEADER_LEN..]].concat(), expected.seal());
                assert_eq!(GrowingBatch::stages(bytes).last(), Some(*batch));
            }
        }
    }
}
