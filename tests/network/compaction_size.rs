//! Compaction does not enlarge a batch that its producer has compressed harder than the broker does by default.

use std::io::Write;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, CleanupPolicy, Timestamp};

use crate::client::{PRODUCE, crc, produce_v3};
use crate::cluster::ask;
use crate::support::{builder_on, records, simulated_fs};
use crate::wire::{put_bytes, put_varint};

const RECORDS: i32 = 12;
/// The most that a frame adds to a batch.
const FRAME_BYTES: u64 = 24;

/// Builds a batch of records that all have the same incompressible value. Only the first two share a key.
fn batch(value_len: usize, codec: i16, compress: impl Fn(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let mut state = 1_u64;
    let mut next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    let (value, mut all) = (Vec::from_iter((0..value_len).map(&mut next)), Vec::new());
    for delta in 0..RECORDS {
        let mut record = vec![0, 0];
        put_varint(&mut record, delta.into());
        put_bytes(&mut record, Some(&delta.max(1).to_be_bytes()));
        put_bytes(&mut record, Some(&value));
        record.push(0);
        put_bytes(&mut all, Some(&record));
    }
    let (last, time) = ((RECORDS - 1).to_be_bytes(), 1_000_i64.to_be_bytes());
    let checked =
        [&codec.to_be_bytes()[..], &last, &time, &time, &[0xff; 14], &RECORDS.to_be_bytes(), &compress(&all)].concat();
    let rest = [&[0, 0, 0, 0, 2][..], &crc(&checked).to_be_bytes(), &checked].concat();
    [&[0; 8][..], &(rest.len() as u32).to_be_bytes(), &rest].concat()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("compressed")
}

fn lz4(bytes: &[u8]) -> Vec<u8> {
    let frame = lz4_flex::frame::FrameInfo::new().block_size(lz4_flex::frame::BlockSize::Max1MB);
    let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(frame, Vec::new());
    encoder.write_all(bytes).expect("compressed");
    encoder.finish().expect("compressed")
}

/// Returns the number of stored bytes that consumers have read from the topic `t`.
fn bytes_read(broker: &Broker) -> u64 {
    let topics = broker.snapshot().expect("open").topics;
    topics.iter().find(|it| it.topic.as_str() == "t").expect("the topic").partitions[0].metrics.bytes_read
}

#[test]
fn compaction_removes_a_record_without_enlarging_its_batch() {
    let snappy = |bytes: &[u8]| snap::raw::Encoder::new().compress_vec(bytes).expect("compressed");
    let zstd = |bytes: &[u8]| rusty_zstd::compress(bytes, 3).expect("compressed");
    // Each value repeats at a distance that the producer's encoder covers, and a smaller block or window does not.
    let batches = [batch(9_000, 1, gzip), batch(9_000, 2, snappy), batch(30_000, 3, lz4), batch(140_000, 4, zstd)];
    for (codec, sent) in (1..).zip(batches) {
        let clock = Clock::manual(Timestamp(1_000));
        let broker = builder_on(&simulated_fs()).clock(clock.clone()).open().expect("a broker");
        let topic = broker.topic("t").cleanup_policy(CleanupPolicy::Compact).max_compaction_lag(Duration::from_secs(1));
        let (topic, listener) = (topic.create().expect("a topic"), broker.listen("127.0.0.1:0").expect("a port"));
        // Version 7 has the same fields, and allows zstd.
        ask(listener.addr(), PRODUCE, 7, &produce_v3("t", -1, &sent)).expect("a response");
        clock.advance(Duration::from_secs(2));
        broker.housekeep().expect("a pass");
        assert_eq!(records(&topic).len(), RECORDS as usize - 1, "codec {codec}");
        let stored = bytes_read(&broker);
        assert!(stored <= sent.len() as u64 + FRAME_BYTES, "codec {codec}: {} bytes have become {stored}", sent.len());
    }
}
