//! Validation of a batch that a client encoded, before it is stored without re-encoding (Kafka: log validation).
//!
//! Readers trust the content of the log, so a batch is fully validated here, once, before it gets an offset. It is
//! accepted if and only if:
//! 1. the input is exactly one complete batch, with magic 2 and a correct CRC;
//! 2. it has as many records as offsets, and at least one;
//! 3. a producer may send it: it is not a control batch, and has a producer ID if it is transactional;
//! 4. the decoder that consumers use can read its records, after decompression if necessary.
//!
//! A max timestamp that does not match the records is corrected, as in Kafka, because lookups by timestamp rely on it.
//! Attributes that only a broker sets, such as `LogAppendTime` and the delete horizon, are cleared, as are unknown ones.

use crate::batch::decode::BatchView;
use crate::batch::header::{
    ATTRIBUTES_AT, CODEC_MASK, CRC_AT, Compression, HEADER_LEN, MAX_TIMESTAMP_AT, TRANSACTIONAL_BIT, crc_of, patch,
    put_field, reseal,
};
use crate::batch::{BatchError, compression};
#[cfg(feature = "listener")]
use crate::common::record::RecordView;
use crate::common::types::Timestamp;

/// A summary of a batch that passed validation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ValidatedBatch {
    /// The number of records.
    pub(crate) count: u32,
    /// The latest record timestamp.
    pub(crate) max_timestamp: Timestamp,
    /// The earliest record timestamp other than -1, which means none. It is -1 if no record has a timestamp.
    pub(crate) min_timestamp: Timestamp,
    /// Whether any record has no key.
    pub(crate) has_keyless: bool,
    /// The producer ID and epoch, if the batch is transactional.
    pub(crate) transaction: Option<(i64, i16)>,
    pub(crate) compression: Compression,
}

/// The number of bytes that a failed decompression costs. It is subtracted from the caller's limit on total
/// decompressed bytes, and is about the most output that the attempt can have produced.
const FAILURE_COST: usize = 64 << 20;

/// Validates the batch that fills `bytes`, and resets its base offset and leader epoch to 0 for the log to assign.
/// `unpacked_left` is the remaining decompression budget in bytes: the decompressed size must fit, and is subtracted.
///
/// # Errors
/// [`BatchError`] says which check failed.
pub(crate) fn check(bytes: &mut [u8], unpacked_left: &mut usize) -> Result<ValidatedBatch, BatchError> {
    if bytes.len() < HEADER_LEN {
        return Err(BatchError::Truncated { have: bytes.len(), need: HEADER_LEN });
    }
    patch(bytes, 0, 0);
    let batch = BatchView::parse(bytes).map_err(|error| {
        // A header field that was corrupted in transit is no fault of the producer, which may send the batch again.
        let stored = bytes[CRC_AT..].first_chunk().map_or(0, |crc| u32::from_be_bytes(*crc));
        match (error, crc_of(bytes)) {
            (BatchError::Malformed(_), computed) if computed != stored => BatchError::CrcMismatch { stored, computed },
            _ => error,
        }
    })?;
    if batch.bytes().len() != bytes.len() {
        return Err(BatchError::Malformed("it has trailing bytes; send each partition one batch at a time"));
    }
    batch.verify()?;
    let header = *batch.header();
    if header.is_control() {
        return Err(BatchError::Malformed("only a broker writes control batches"));
    }
    if header.records_count == 0 || u64::from(header.records_count) != header.end_offset() {
        return Err(BatchError::Malformed("it must have as many records as offsets, and at least one"));
    }
    let transaction = header.attributes & TRANSACTIONAL_BIT != 0;
    if transaction && header.producer_id < 0 {
        return Err(BatchError::Malformed("it is part of a transaction, and has no producer id"));
    }
    let attributes = header.attributes & (CODEC_MASK | TRANSACTIONAL_BIT);
    if attributes != header.attributes {
        put_field(bytes, ATTRIBUTES_AT, attributes.to_be_bytes());
        reseal(bytes);
    }
    let mut checked = uncompressed(&BatchView::parse(bytes)?, unpacked_left, read)?;
    checked.compression = header.compression();
    checked.transaction = transaction.then_some((header.producer_id, header.producer_epoch));
    if checked.max_timestamp != header.max_timestamp {
        put_field(bytes, MAX_TIMESTAMP_AT, checked.max_timestamp.0.to_be_bytes());
        let crc = crc_of(bytes);
        put_field(bytes, CRC_AT, crc.to_be_bytes());
    }
    Ok(checked)
}

/// Returns the index of each record for which `find` returns a value, with that value. Stops after `most` records. The
/// batch must have passed [`check`].
#[cfg(feature = "listener")]
pub(crate) fn find_records<T>(
    bytes: &[u8],
    unpacked_left: &mut usize,
    most: usize,
    find: impl Fn(&RecordView<'_>) -> Option<T>,
) -> Result<Vec<(i32, T)>, BatchError> {
    uncompressed(&BatchView::parse(bytes)?, unpacked_left, |batch| {
        let found = (0..).zip(batch.records()).filter_map(|(place, record)| match record {
            Ok(record) => find(&record).map(|found| Ok((place, found))),
            Err(error) => Some(Err(error)),
        });
        found.take(most).collect()
    })
}

/// Calls `look` with the batch, after decompressing it if necessary. The decompressed size is subtracted from
/// `unpacked_left`, the number of bytes that the caller still allows to be decompressed.
fn uncompressed<R>(
    batch: &BatchView<'_>,
    unpacked_left: &mut usize,
    look: impl FnOnce(&BatchView<'_>) -> Result<R, BatchError>,
) -> Result<R, BatchError> {
    match batch.header().compression() {
        Compression::None => look(batch),
        _ => {
            let looked = compression::with_inflated(batch, *unpacked_left, |plain| {
                (plain.len(), BatchView::parse(&plain).and_then(|plain| look(&plain)))
            });
            // Decompression can fail at its very end, so a failure is charged as if it had produced the most output.
            let cost = looked.as_ref().map_or(FAILURE_COST, |(len, _)| *len);
            *unpacked_left = unpacked_left.saturating_sub(cost);
            looked?.1
        }
    }
}

/// Decodes every record as a consumer would, and collects the batch's summary.
fn read(batch: &BatchView<'_>) -> Result<ValidatedBatch, BatchError> {
    let mut checked = ValidatedBatch {
        count: 0,
        max_timestamp: Timestamp(i64::MIN),
        min_timestamp: Timestamp(-1),
        has_keyless: false,
        transaction: None,
        compression: Compression::None,
    };
    for record in batch.records() {
        let record = record?;
        checked.count += 1;
        checked.max_timestamp = checked.max_timestamp.max(record.timestamp);
        if record.timestamp.0 != -1 && (checked.min_timestamp.0 == -1 || record.timestamp < checked.min_timestamp) {
            checked.min_timestamp = record.timestamp;
        }
        checked.has_keyless |= record.key.is_none();
    }
    Ok(checked)
}

#[cfg(test)]
mod tests {
    // These tests guard against storing a malformed batch, which would break every consumer of the topic.

    use proptest::prelude::*;

    use super::*;
    use crate::batch::encode::BatchBuilder;
    use crate::batch::header::{BATCH_LENGTH_AT, LAST_OFFSET_DELTA_AT, MAGIC_AT, RECORDS_COUNT_AT};
    use crate::common::record::Record;

    fn batch() -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("a").key("k"), Timestamp(7)).expect("it fits");
        batch.push(&Record::new("b").key("k").header("h", "x"), Timestamp(5)).expect("it fits");
        batch.take()
    }

    /// Returns the test batch with one field changed and the CRC recomputed.
    fn with<const N: usize>(at: usize, value: [u8; N]) -> Vec<u8> {
        let mut bytes = batch();
        put_field(&mut bytes, at, value);
        let crc = crc_of(&bytes);
        put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
        bytes
    }

    #[test]
    fn valid_batch_is_accepted_unchanged() {
        let mut bytes = batch();
        let checked = check(&mut bytes, &mut { usize::MAX }).expect("a good batch");
        let found = (checked.count, checked.max_timestamp, checked.has_keyless, checked.transaction);
        assert_eq!(found, (2, Timestamp(7), false, None));
        assert_eq!(bytes, batch());
    }

    #[test]
    fn invalid_batches_are_rejected_with_the_reason() {
        let reason =
            |mut bytes: Vec<u8>| check(&mut bytes, &mut { usize::MAX }).expect_err("it was accepted").to_string();
        let cases = [
            (vec![], "0 of 61"),
            (batch()[..70].to_vec(), "70 of"),
            ([batch(), batch()].concat(), "one batch at a time"),
            (with(MAGIC_AT, [1]), "magic 1"),
            (with(ATTRIBUTES_AT, [0, 1 << 5]), "control"),
            (with(ATTRIBUTES_AT, [0, 1 << 4]), "no producer id"),
            (with(ATTRIBUTES_AT, [0, 5]), "codec is unknown"),
            (with(RECORDS_COUNT_AT, 0_i32.to_be_bytes()), "as many records as offsets"),
            (with(RECORDS_COUNT_AT, 1_i32.to_be_bytes()), "as many records as offsets"),
            (with(LAST_OFFSET_DELTA_AT, 2_i32.to_be_bytes()), "as many records as offsets"),
            (with(BATCH_LENGTH_AT, (-1_i32).to_be_bytes()), "length"),
        ];
        for (bytes, part) in cases {
            let reason = reason(bytes);
            assert!(reason.contains(part), "{reason:?} does not contain {part:?}");
        }
        let mut both = with(RECORDS_COUNT_AT, 3_i32.to_be_bytes());
        put_field(&mut both, LAST_OFFSET_DELTA_AT, 2_i32.to_be_bytes());
        let crc = crc_of(&both);
        put_field(&mut both, CRC_AT, crc.to_be_bytes());
        assert!(reason(both).contains("extends beyond the batch"), "three records where there are two");
        let mut flipped = batch();
        *flipped.last_mut().expect("a byte") ^= 1;
        assert!(matches!(check(&mut flipped, &mut { usize::MAX }), Err(BatchError::CrcMismatch { .. })));
    }

    #[test]
    fn wrong_max_timestamp_is_corrected() {
        let mut bytes = with(MAX_TIMESTAMP_AT, 999_i64.to_be_bytes());
        check(&mut bytes, &mut { usize::MAX }).expect("a good batch otherwise");
        assert_eq!(bytes, batch());
    }

    #[test]
    fn attributes_that_only_a_broker_sets_are_cleared() {
        for bit in [3, 6, 7, 14, 15] {
            let mut bytes = with(ATTRIBUTES_AT, (1_u16 << bit).to_be_bytes());
            check(&mut bytes, &mut { usize::MAX }).expect("a good batch otherwise");
            assert_eq!(bytes, batch(), "bit {bit}");
        }
    }

    #[test]
    fn keyless_record_is_detected() {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("a").key(""), Timestamp(7)).expect("it fits");
        assert!(!check(batch.seal(), &mut { usize::MAX }).expect("good").has_keyless, "an empty key is a key");
        batch.push(&Record::new("a"), Timestamp(7)).expect("it fits");
        assert!(check(batch.seal(), &mut { usize::MAX }).expect("good").has_keyless);
    }

    proptest! {
        #[test]
        fn mutated_batch_is_rejected_or_fully_readable(
            flips in proptest::collection::vec((any::<u16>(), any::<u8>()), 0..4),
            cut in 0..9_usize,
            is_summed: bool,
        ) {
            let mut bytes = batch();
            for (at, byte) in flips {
                let at = usize::from(at) % bytes.len();
                bytes[at] ^= byte;
            }
            bytes.truncate(bytes.len() - cut / 4);
            if is_summed {
                let crc = crc_of(&bytes);
                put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
            }
            if let Ok(checked) = check(&mut bytes, &mut { usize::MAX }) {
                let batch = BatchView::parse(&bytes).expect("the batch was accepted");
                prop_assert!(batch.verify().is_ok());
                prop_assert_eq!(batch.header().end_offset(), u64::from(checked.count));
            }
        }
    }
}
