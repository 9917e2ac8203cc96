//! A Kafka producer and consumer for partition 0 of one topic, written from the protocol guide and the Java client.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

use super::oracle::{Content, Records};
use crate::client::{FETCH, PRODUCE, crc, fetch_v4, produce_v3};
use crate::cluster::{INIT_PRODUCER_ID, Response, ask};
use crate::wire::{put_bytes, put_varint, string, take, take_bytes, take_number, take_varint};

pub(super) const TOPIC: &str = "mixed";
const ADD_PARTITIONS_TO_TXN: i16 = 24;
const END_TXN: i16 = 26;

const CODEC: i64 = 7;
const GZIP: i64 = 1;
const TRANSACTIONAL: i64 = 1 << 4;
const CONTROL: i64 = 1 << 5;

/// Skips the arrays around the only partition of a response.
fn skip_to_partition(answer: &mut Response) {
    let _ = (answer.number::<4>(), answer.text(), answer.number::<4>(), answer.number::<4>());
}

/// A plain, idempotent or transactional producer. It outlives restarts of the broker.
pub(super) struct Producer {
    transactional_id: Option<String>,
    id: i64,
    epoch: i16,
    sequence: i32,
}

impl Producer {
    pub(super) fn plain() -> Self {
        Self { transactional_id: None, id: -1, epoch: -1, sequence: -1 }
    }

    /// Gets a producer id and a new epoch.
    pub(super) fn init(broker: SocketAddr, transactional_id: Option<&str>, timeout_ms: i64) -> Self {
        let body = [string(transactional_id), (timeout_ms as i32).to_be_bytes().into()].concat();
        let mut answer = ask(broker, INIT_PRODUCER_ID, 0, &body).expect("a response");
        let (_throttle, error) = (answer.number::<4>(), answer.number::<2>());
        assert_eq!(error, 0, "InitProducerId");
        let (id, epoch) = (answer.number::<8>(), answer.number::<2>() as i16);
        Self { transactional_id: transactional_id.map(Into::into), id, epoch, sequence: 0 }
    }

    fn identity(&self) -> Vec<u8> {
        [&string(self.transactional_id.as_deref())[..], &self.id.to_be_bytes(), &self.epoch.to_be_bytes()].concat()
    }

    pub(super) fn begin_transaction(&self, broker: SocketAddr) {
        let partition = [&1_u32.to_be_bytes()[..], &string(Some(TOPIC)), &1_u32.to_be_bytes(), &[0; 4]].concat();
        let mut answer =
            ask(broker, ADD_PARTITIONS_TO_TXN, 0, &[self.identity(), partition].concat()).expect("a response");
        let _throttle = answer.number::<4>();
        skip_to_partition(&mut answer);
        assert_eq!(answer.number::<2>(), 0, "AddPartitionsToTxn");
    }

    pub(super) fn end_transaction(&self, broker: SocketAddr, commits: bool) {
        let mut answer =
            ask(broker, END_TXN, 0, &[self.identity(), vec![commits.into()]].concat()).expect("a response");
        let _throttle = answer.number::<4>();
        assert_eq!(answer.number::<2>(), 0, "EndTxn");
    }

    /// Returns the Produce request for the next batch. All of its records have the same timestamp.
    pub(super) fn next_request(&mut self, records: &[Content], is_compressed: bool) -> Vec<u8> {
        let mut encoded = Vec::new();
        for (delta, content) in (0..).zip(records) {
            let mut record = vec![0, 0]; // attributes, timestamp delta
            put_varint(&mut record, delta);
            put_bytes(&mut record, Some(&content.key));
            put_bytes(&mut record, content.value.as_deref());
            put_varint(&mut record, content.trace.is_some().into());
            if let Some(trace) = &content.trace {
                put_bytes(&mut record, Some(b"trace"));
                put_bytes(&mut record, Some(trace));
            }
            put_bytes(&mut encoded, Some(&record));
        }
        if is_compressed {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gzip.write_all(&encoded).expect("writing to a Vec cannot fail");
            encoded = gzip.finish().expect("writing to a Vec cannot fail");
        }
        let attributes = GZIP * i64::from(is_compressed) + TRANSACTIONAL * i64::from(self.transactional_id.is_some());
        let (count, timestamp) = (records.len() as i32, records[0].timestamp.to_be_bytes());
        let checked = [
            &(attributes as i16).to_be_bytes()[..],
            &(count - 1).to_be_bytes(),
            &timestamp,
            &timestamp,
            &self.id.to_be_bytes(),
            &self.epoch.to_be_bytes(),
            &self.sequence.to_be_bytes(),
            &count.to_be_bytes(),
            &encoded,
        ]
        .concat();
        if self.id >= 0 {
            self.sequence += count;
        }
        let length = (checked.len() as u32 + 9).to_be_bytes();
        let batch = [&[0; 8][..], &length, &[0, 0, 0, 0, 2], &crc(&checked).to_be_bytes(), &checked].concat();
        [string(self.transactional_id.as_deref()), produce_v3(TOPIC, -1, &batch).split_off(2)].concat()
    }
}

/// Sends a Produce request and returns the batch's base offset.
pub(super) fn produce(broker: SocketAddr, request: &[u8]) -> u64 {
    let mut answer = ask(broker, PRODUCE, 3, request).expect("a response");
    skip_to_partition(&mut answer);
    assert_eq!(answer.number::<2>(), 0, "Produce");
    answer.number::<8>() as u64
}

/// Reads from `next` to the end. Returns the records, and the offsets of those that came compressed.
pub(super) fn consume(broker: SocketAddr, mut next: u64, read_committed: bool) -> (Records, BTreeSet<u64>) {
    let (mut records, mut compressed) = (Records::new(), BTreeSet::new());
    loop {
        let mut body = fetch_v4(TOPIC, next, Duration::ZERO);
        body[16] = read_committed.into();
        let mut answer = ask(broker, FETCH, 4, &body).expect("a response");
        let _throttle = answer.number::<4>();
        skip_to_partition(&mut answer);
        let (error, _end, _stable_end) = (answer.number::<2>(), answer.number::<8>(), answer.number::<8>());
        assert_eq!(error, 0, "Fetch from {next}");
        let count = answer.number::<4>();
        let mut aborted: Vec<_> = (0..count).map(|_| (answer.number::<8>(), answer.number::<8>())).collect();
        let len = answer.number::<4>().max(0) as usize;
        let bytes = answer.bytes(len);
        let (mut rest, mut aborting, from) = (&bytes[..], BTreeSet::new(), next);
        while !rest.is_empty() {
            let (base, len) = (take_number(&mut rest, 8), take_number(&mut rest, 4));
            let batch = &mut take(&mut rest, len as usize);
            take(batch, 9); // leader epoch, magic, checksum
            let [attributes, last_delta, base_time, _, producer, _, _, count] =
                [2, 4, 8, 8, 8, 2, 4, 4].map(|len| take_number(batch, len));
            next = (base + last_delta + 1) as u64;
            // A producer's batches are dropped from the first offset of an aborted transaction to its abort marker.
            aborting.extend(aborted.extract_if(.., |(_, first)| *first <= base + last_delta).map(|(id, _)| id));
            let mut plain = Vec::new();
            match attributes & CODEC {
                0 => plain.extend(*batch),
                GZIP => _ = flate2::read::GzDecoder::new(*batch).read_to_end(&mut plain).expect("gzip"),
                codec => panic!("unexpected codec {codec}"),
            }
            let mut plain = &plain[..];
            for _ in 0..count {
                let record = take_bytes(&mut plain).expect("a record");
                let record = &mut &record[1..];
                let (timestamp, offset) = (base_time + take_varint(record), (base + take_varint(record)) as u64);
                let (key, value) = (take_bytes(record).unwrap_or_default(), take_bytes(record));
                let mut headers = (0..take_varint(record)).map(|_| (take_bytes(record), take_bytes(record)));
                let trace = headers.find(|(name, _)| name.as_deref() == Some(b"trace")).and_then(|(_, trace)| trace);
                if attributes & CONTROL != 0 {
                    // The key is a version and a type; type 0 is an abort.
                    aborting.retain(|id| *id != producer || key[2..] != [0, 0]);
                } else if offset >= from && !(attributes & TRANSACTIONAL != 0 && aborting.contains(&producer)) {
                    records.insert(offset, Content { key, value, trace, timestamp });
                    compressed.extend((attributes & CODEC != 0).then_some(offset));
                }
            }
        }
        if next == from {
            return (records, compressed);
        }
    }
}
