//! Transaction markers: control batches with one record that commits or aborts a transaction in a partition.
//!
//! A marker also carries the coordinator epoch, so that a cluster can reject a marker from a deposed coordinator.
//!
//! Kafka clients use markers to implement `read_committed`. Headwater's own record iterators skip them.

use crate::batch::decode::BatchView;
use crate::batch::encode::{BatchBuilder, ProducerStamp};
use crate::batch::header::HEADER_LEN;
use crate::batch::header::{ATTRIBUTES_AT, CONTROL_BIT, CRC_AT, TRANSACTIONAL_BIT, crc_of, put_field};
use crate::batch::varint::Reader;
use crate::common::record::Record;
use crate::common::types::Timestamp;

/// How a transaction ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Aborted = 0,
    Committed = 1,
}

/// The timestamp of every transaction marker. It is -1, so that lookups by timestamp do not find markers.
const NO_TIMESTAMP: Timestamp = Timestamp(-1);

/// Encodes the marker that ends a producer's transaction. `coordinator` is the coordinator epoch, which is 0 on a
/// standalone broker.
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) fn marker(producer_id: i64, epoch: i16, coordinator: i32, outcome: Outcome) -> Vec<u8> {
    // The key and the value both start with a 16-bit version, which is 0.
    let key = [0, 0, 0, outcome as u8];
    let value = [&[0; 2][..], &coordinator.to_be_bytes()].concat();
    let mut batch = BatchBuilder::new();
    batch.stamp(ProducerStamp { id: producer_id, epoch, base_sequence: -1 });
    batch.push(&Record::new(&value).key(&key).timestamp(NO_TIMESTAMP), NO_TIMESTAMP).expect("a few bytes");
    let mut bytes = batch.take();
    put_field(&mut bytes, ATTRIBUTES_AT, (TRANSACTIONAL_BIT | CONTROL_BIT).to_be_bytes());
    let crc = crc_of(&bytes);
    put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
    bytes
}

/// Returns the coordinator epoch of a marker. Record iterators skip control records, so this reads the end of the
/// batch: the epoch is the value's last four bytes, followed by a one-byte header count of zero.
pub(crate) fn coordinator_of(marker: &BatchView<'_>) -> i32 {
    marker.bytes().last_chunk().map_or(0, |[word @ .., _headers]: &[u8; 5]| i32::from_be_bytes(*word))
}

/// Returns how the transaction ended, or `None` if the batch is not a transaction marker.
pub(crate) fn outcome_of(batch: &BatchView<'_>) -> Option<Outcome> {
    if !batch.header().is_control() {
        return None;
    }
    let mut record = Reader::new(&batch.bytes()[HEADER_LEN..]);
    let (_length, _attributes) = (record.i32()?, record.byte()?);
    let (_timestamp_delta, _offset_delta) = (record.i64()?, record.i32()?);
    let key_len = record.i32()?;
    // The key is a version and a control record type, of 16 bits each.
    match record.take(key_len)? {
        [_, _, 0, 0, ..] => Some(Outcome::Aborted),
        [_, _, 0, 1, ..] => Some(Outcome::Committed),
        _ => None,
    }
}
