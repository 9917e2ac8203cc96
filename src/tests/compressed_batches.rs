//! Tests every reader of records on a log that mixes uncompressed batches with batches compressed by Kafka clients.
//!
//! Consumers, queues, timestamp search and compaction must all handle the records that such clients produce.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::batch::compression::packed::{CODECS, pack};
use crate::batch::{BatchBuilder, Compression, validate};
use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::common::config::{CleanupPolicy, Start, TopicConfig};
use crate::common::record::Record;
use crate::common::types::{Offset, Timestamp};
use crate::log::writer::EncodedBatch;
use crate::platform::fs::Simulated;

/// Appends records, each with its timestamp, as one compressed batch.
fn append(topic: &Topic, codec: Compression, records: &[(Record<'_>, i64)]) -> Offset {
    let mut batch = BatchBuilder::new();
    for (record, time) in records {
        batch.push(record, Timestamp(*time)).expect("the record fits");
    }
    let mut bytes = pack(&batch.take(), codec);
    let checked = validate::check(&mut bytes, &mut { usize::MAX }).expect("a valid batch");
    let partition = topic.partition(0).expect("partition 0 exists");
    let appending = EncodedBatch { bytes: &mut bytes, count: checked.count, max_timestamp: checked.max_timestamp };
    partition.append(appending).expect("appended")
}

/// Creates a topic with one batch of ten records per codec, each followed by one uncompressed record. Record `n` has
/// the timestamp 1000 + `n`.
fn mixed(broker: &Broker) -> Topic {
    let topic = broker.topic("mixed").create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    for (base, codec) in (0..).step_by(11).zip(CODECS) {
        let values: Vec<_> = (base..base + 10).map(|number: i64| number.to_string()).collect();
        let records = values.iter().zip(base..);
        let records: Vec<_> =
            records.map(|(value, number)| (Record::new(value).key("k").header("h", "x"), 1000 + number)).collect();
        assert_eq!(append(&topic, codec, &records), base.unsigned_abs());
        let value = (base + 10).to_string();
        producer.produce(Record::new(&value).timestamp(Timestamp(1010 + base))).expect("sent");
    }
    topic
}

#[test]
fn consumer_reads_mixed_batches_with_any_poll_size() {
    let broker = Broker::in_memory().expect("opens");
    let topic = mixed(&broker);
    for max in [1, 3, 10, 100] {
        let mut consumer = topic.consumer(Start::Offset(4)).max_poll_records(max).build().expect("a consumer");
        let mut next = 4;
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
            assert!(batch.len() <= max);
            for record in &batch {
                assert_eq!((record.offset(), record.value()), (next, next.to_string().as_bytes()));
                assert_eq!(record.timestamp(), Timestamp(1000 + next.cast_signed()));
                assert_eq!(record.headers().len(), usize::from(next % 11 != 10));
                next += 1;
            }
        }
        assert_eq!(next, 44);
    }
}

#[test]
fn timestamp_search_finds_record_in_compressed_batch() {
    let broker = Broker::in_memory().expect("opens");
    let topic = mixed(&broker);
    let log = topic.partition(0).expect("partition 0 exists").log();
    for offset in 0..44 {
        let time = Timestamp(1000 + offset);
        let offset = offset.unsigned_abs();
        assert_eq!(log.first_since(time, 44).expect("searched"), Some((offset, time)));
    }
    assert_eq!(log.first_since(Timestamp(1044), 44).expect("searched"), None);
    assert_eq!(log.latest_record(44).expect("searched"), Some((43, Timestamp(1043))));
    assert_eq!(
        log.latest_record(22).expect("searched"),
        Some((21, Timestamp(1021))),
        "records beyond the visible end are ignored"
    );
    append(&topic, Compression::Gzip, &[(Record::new("late"), 5000), (Record::new("early"), 1)]);
    assert_eq!(log.latest_record(46).expect("searched"), Some((44, Timestamp(5000))));
    topic.delete_records_before(0, 45).expect("deleted");
    assert_eq!(log.latest_record(46).expect("searched"), Some((45, Timestamp(1))), "deleted records are ignored");
}

#[test]
fn queue_delivers_jobs_from_compressed_batches() {
    let broker = Broker::in_memory().expect("opens");
    let topic = mixed(&broker);
    let queue = broker.queue("workers").topic("mixed").build().expect("a queue");
    topic.partition(0).expect("partition 0 exists").log().sync_to(44).expect("synced");
    let mut taken = Vec::new();
    while let Some(job) = queue.take(Duration::ZERO).expect("taken") {
        taken.push(String::from_utf8(job.record().value().to_vec()).expect("a number"));
        job.ack().expect("acked");
    }
    taken.sort_by_key(|value| value.parse::<u32>().expect("a number"));
    assert_eq!(taken, (0..44).map(|number| number.to_string()).collect::<Vec<_>>());
}

#[test]
fn compaction_keeps_last_record_per_key_in_compressed_batches() {
    let fs = Simulated::memory();
    let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("opens");
    let broker = open();
    let config = TopicConfig {
        segment_bytes: 64 << 10,
        max_message_bytes: 16_000,
        cleanup_policy: CleanupPolicy::Compact,
        min_dirty_percent: 0,
        ..TopicConfig::default()
    };
    let topic = broker.topic("t").config(config).create().expect("created");
    let state = |topic: &Topic| {
        let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
        let (mut state, mut count) = (BTreeMap::new(), 0);
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
            for record in &batch {
                count += 1;
                state.insert(record.key().expect("a key").to_vec(), (record.offset(), record.value().to_vec()));
            }
        }
        (state, count)
    };
    // Incompressible values, so that the segments fill up.
    let mut noise = 1_u64;
    let mut value = || {
        let mut next = || {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (noise >> 56) as u8
        };
        (0..1_000).map(|_| next()).collect::<Vec<_>>()
    };
    for number in 0..80 {
        let values = [value(), value(), value()];
        let once = format!("once {number}");
        let keys = ["a", "b", if number % 10 == 0 { &once } else { "c" }];
        let records = values.iter().zip(keys).map(|(value, key)| (Record::new(value).key(key), 1000));
        append(&topic, CODECS[number % 4], &records.collect::<Vec<_>>());
    }
    topic.partition(0).expect("partition 0 exists").log().sync_to(240).expect("synced");
    let (before, count_before) = state(&topic);
    let kept = broker.housekeep().expect("run maintenance");
    let (after, count_after) = state(&topic);
    assert!(kept.segments_compacted >= 2 && kept.records_compacted > 100, "{kept:?}");
    assert_eq!((count_before, count_before - count_after), (240, kept.records_compacted));
    assert_eq!(after, before);
    broker.close(Duration::from_secs(5)).expect("closed");
    let again = open().topic("t").open().expect("opens");
    assert_eq!(state(&again), (after, count_after));
}
