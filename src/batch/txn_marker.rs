//! The broker's word on a transaction: a control batch of one record that says how it ended in a partition.
//!
//! Where brokers are several it says besides who of them has decided: one that was succeeded is late.
//!
//! Its record is for clients that read committed records only, and is nobody's record: readers here pass over it.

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

/// No search by time is to find it.
const NO_TIMESTAMP: Timestamp = Timestamp(-1);

/// The batch that ends a producer's transaction. `coordinator` is the election of who has decided, 0 where it is alone.
pub(crate) fn marker(producer_id: i64, epoch: i16, coordinator: i32, outcome: Outcome) -> Vec<u8> {
    // Version 0 of key and value.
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

/// Who has decided, as a marker says. Its record is nobody's, so it is read from its end: the value's last four bytes, and a
/// count of no headers.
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
