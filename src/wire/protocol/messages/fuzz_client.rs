//! A client for the `request` fuzz target. It builds requests from known values, and learns new values from responses.

use std::borrow::Cow;

use super::super::wire::{Message, Pieces, Reader, Writer};
use super::arbitrary::{Entropy, Known, Sample};
use super::groups::{ConsumerGroupHeartbeatResponse, JoinGroupResponse};
use super::header::read_response;
use super::producers::InitProducerIdResponse;
use crate::batch::header::{ATTRIBUTES_AT, CRC_AT, TRANSACTIONAL_BIT, crc_of, put_field};
use crate::batch::{BatchBuilder, ProducerStamp};
use crate::common::record::Record;
use crate::common::types::Timestamp;

macro_rules! of_every_message {
    ($($module:ident::$request:ident $answers:ident::$response:ident)*) => {
        /// Builds a request body from `bytes` and the known values, preceded by the header's tagged fields.
        ///
        /// # Panics
        /// If the API key is unknown.
        pub(crate) fn body(key: i16, version: i16, bytes: &[u8], known: &Known) -> Vec<u8> {
            let mut writer = Writer::new();
            match key {
                $(super::$module::$request::KEY => {
                    if version >= super::$module::$request::FLEXIBLE_FROM {
                        writer.bytes(&[0]);
                    }
                    let entropy = &mut Entropy::knowing(bytes, known);
                    super::$module::$request::sample(entropy, version).write(&mut writer, version);
                })*
                _ => panic!("API {key} has no messages"),
            }
            writer.finish().to_vec()
        }

        /// Decodes a response as a client would, and checks that no bytes remain.
        ///
        /// # Panics
        /// If the response is malformed.
        fn read_whole(key: i16, version: i16, mut reader: Reader<'_>) {
            match key {
                $(super::$answers::$response::KEY => {
                    read_response::<super::$answers::$response<'_>>(&mut reader, version).expect("valid response");
                })*
                _ => panic!("API {key} has no messages"),
            }
            assert!(reader.rest().is_empty(), "{} bytes are left of API {key} version {version}", reader.rest().len());
        }
    };
}
every_message!(of_every_message);

/// Decodes a response, and adds the values that a client would remember to `known`.
///
/// # Panics
/// If the response is malformed.
pub(crate) fn learn(key: i16, version: i16, answer: &Pieces, known: &mut Known) {
    let bytes = answer.to_vec();
    let (length, frame) = bytes.split_first_chunk().expect("a length");
    assert_eq!(usize::try_from(i32::from_be_bytes(*length)), Ok(frame.len()), "API {key} version {version}");
    read_whole(key, version, Reader::new(frame));
    let reader = &mut Reader::new(frame);
    match key {
        JoinGroupResponse::KEY => {
            let (_, joined) = read_response::<JoinGroupResponse<'_>>(reader, version).expect("it was read above");
            known.words.push(joined.member_id.into_owned());
        }
        ConsumerGroupHeartbeatResponse::KEY => {
            let (_, beat) =
                read_response::<ConsumerGroupHeartbeatResponse<'_>>(reader, version).expect("it was read above");
            known.words.extend(beat.member_id.map(Cow::into_owned));
        }
        InitProducerIdResponse::KEY => {
            let (_, given) = read_response::<InitProducerIdResponse<'_>>(reader, version).expect("it was read above");
            known.numbers.push(given.producer_id);
            for base_sequence in [0, 2] {
                let producer = ProducerStamp { id: given.producer_id, epoch: given.producer_epoch, base_sequence };
                known.bytes.extend([false, true].map(|in_transaction| batch(producer, in_transaction)));
            }
        }
        _ => {}
    }
}

/// Encodes a batch of two records, as a producer would.
pub(crate) fn batch(producer: ProducerStamp, in_transaction: bool) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.stamp(producer);
    for (time, key) in (1000..).zip(["k", "l"]) {
        batch.push(&Record::new("v").key(key), Timestamp(time)).expect("it fits");
    }
    let mut batch = batch.take();
    if in_transaction {
        put_field(&mut batch, ATTRIBUTES_AT, TRANSACTIONAL_BIT.to_be_bytes());
        let crc = crc_of(&batch);
        put_field(&mut batch, CRC_AT, crc.to_be_bytes());
    }
    batch
}
