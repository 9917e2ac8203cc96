//! The sequence numbers that an application gives to a named producer's records, and their place in a batch (F-19,
//! F-22).

use crate::batch::BatchError;
use crate::batch::decode::BatchView;
use crate::common::record::RecordView;

/// The name of the record header that holds a named producer's sequence number, as eight big-endian bytes. It is always
/// the record's last header.
pub const SEQUENCE_HEADER: &str = "hw-seq";

/// The lowest producer ID of a named producer, which is one whose name and sequence numbers the application chooses.
/// All higher IDs also belong to named producers (format rule F-19).
pub(crate) const NAMED_PRODUCER_ID_MIN: i64 = 1 << 62;
/// The attribute bit that marks a named producer's batch from which compaction has removed all records. The base
/// timestamp field of such a batch stores the highest sequence number of the removed records.
///
/// Using this bit is safe because Kafka assigns attribute bits from the low end, and its clients ignore unknown bits.
pub(crate) const LAST_NUMBER_BIT: i16 = 1 << 14; // F-22

/// Returns the sequence number in a record's [`SEQUENCE_HEADER`], or `None` if the record has no valid one.
pub(crate) fn number_of(record: &RecordView<'_>) -> Option<u64> {
    let last = record.headers().last()?;
    let value = last.value.filter(|_| last.name == SEQUENCE_HEADER)?;
    value.try_into().ok().map(u64::from_be_bytes)
}

/// Returns the first and last sequence number of a batch, or `None` if no named producer wrote the batch.
///
/// # Errors
/// [`BatchError`] if the records cannot be read.
pub(crate) fn numbers(batch: &BatchView<'_>) -> Result<Option<(u64, u64)>, BatchError> {
    let header = batch.header();
    if header.producer_id < NAMED_PRODUCER_ID_MIN {
        return Ok(None);
    }
    if header.attributes & LAST_NUMBER_BIT != 0 {
        let last = header.base_timestamp.0.cast_unsigned();
        return Ok(Some((last, last)));
    }
    let mut range: Option<(u64, u64)> = None;
    for record in batch.records() {
        let Some(number) = number_of(&record?) else { continue };
        range = Some(range.map_or((number, number), |(first, last)| (first, last.max(number))));
    }
    Ok(range)
}
