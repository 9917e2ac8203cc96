//! Tests of Produce, Fetch and the offset APIs, including mistakes that other brokers have made and malformed input.
//!
//! Handlers are called without a socket. The tests guard against stuck clients, duplicate records and lost records.

use std::borrow::Cow;
use std::future::{Future, pending};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use proptest::prelude::*;

use crate::batch::compression::packed::{CODECS, pack};
use crate::batch::header::{
    ATTRIBUTES_AT, BASE_OFFSET_AT, BatchHeader, CRC_AT, Compression, LAST_OFFSET_DELTA_AT, MAGIC_AT, RECORDS_COUNT_AT,
    crc_of, put_field,
};
use crate::batch::{BatchBuilder, ProducerStamp};
use crate::broker::Broker;
use crate::broker::auth::principal::Principal;
use crate::common::config::{CleanupPolicy, OnCorruption, Start, TopicConfig};
use crate::common::record::Record;
use crate::common::types::{Timestamp, TopicId};
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::context::executor::{Executor, Task};
use crate::kafka::context::server_state::ServerState;
use crate::kafka::context::settings::{Limits, ListenerSettings};
use crate::kafka::context::testing::run;
use crate::kafka::handlers::fetch::fetch;
use crate::kafka::handlers::init_producer_id::init_producer_id;
use crate::kafka::handlers::list_offsets::{delete_records, list_offsets, offset_for_leader_epoch};
use crate::kafka::handlers::produce::produce;
use crate::log::cursor::Committed;
use crate::log::writer::EncodedBatch;
use crate::net::security::auth_state::AuthState;
use crate::platform::fs::{Fs, Simulated};
use crate::platform::time::Clock;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData, ReplicaState,
};
use crate::wire::protocol::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic, ListOffsetsPartition, ListOffsetsRequest,
    ListOffsetsTopic, OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use crate::wire::protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use crate::wire::protocol::messages::producers::InitProducerIdRequest;
use crate::wire::protocol::wire::{Message, Writer};

pub(crate) fn broker() -> Broker {
    let broker = Broker::in_memory().expect("opens");
    broker.topic("t").create().expect("created");
    broker
}

/// Encodes a batch of these values, with timestamps counting up from 1000.
pub(crate) fn batch_by(producer: ProducerStamp, values: &[&str]) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.stamp(producer);
    for (time, value) in (1000..).zip(values) {
        batch.push(&Record::new(*value).key("k"), Timestamp(time)).expect("it fits");
    }
    batch.take()
}

fn batch(values: &[&str]) -> Vec<u8> {
    batch_by(ProducerStamp::NONE, values)
}

pub(crate) fn produce_to<'a>(topic: &'a str, batches: &[(i32, &'a [u8])]) -> ProduceRequest<'a> {
    let data = |&(index, records): &(i32, &'a [u8])| PartitionProduceData {
        index,
        records: Some(records),
        ..Default::default()
    };
    let partition_data = batches.iter().map(data).collect();
    let topic_data = vec![TopicProduceData { name: Cow::Borrowed(topic), partition_data, ..Default::default() }];
    ProduceRequest { acks: -1, topic_data, ..Default::default() }
}

/// Builds the InitProducerId request of a non-transactional producer.
fn idempotent() -> InitProducerIdRequest<'static> {
    InitProducerIdRequest { transactional_id: None, ..Default::default() }
}

/// Sends one batch to partition 0.
fn send(session: &RequestContext, topic: &str, records: &[u8]) -> PartitionProduceResponse<'static> {
    let response = run(produce(session, produce_to(topic, &[(0, records)]), 9)).expect("an answer");
    response.responses[0].partition_responses[0].clone()
}

/// Sends a batch, and returns its base offset or the error code.
fn sent(session: &RequestContext, topic: &str, records: &[u8]) -> Result<i64, i16> {
    let answer = send(session, topic, records);
    if answer.error_code == 0 { Ok(answer.base_offset) } else { Err(answer.error_code) }
}

pub(crate) fn fetch_from<'a>(topic: &'a str, places: &[(i32, i64)]) -> FetchRequest<'a> {
    let partition = |&(partition, fetch_offset): &(i32, i64)| FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..Default::default()
    };
    let partitions = places.iter().map(partition).collect();
    let topics = vec![FetchTopic { topic: Cow::Borrowed(topic), partitions, ..Default::default() }];
    FetchRequest { min_bytes: 1, max_wait_ms: 500, topics, ..Default::default() }
}

fn fetched(session: &RequestContext, request: FetchRequest<'_>) -> Vec<PartitionData<'static>> {
    let response = run(fetch(session, request, 12)).expect("an answer");
    response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
}

fn fetched_from(session: &RequestContext, offset: i64) -> PartitionData<'static> {
    fetched(session, fetch_from("t", &[(0, offset)])).remove(0)
}

// ── Produce ──

#[test]
fn fetched_batch_matches_produced_bytes() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let plain = batch(&["a", "b", "c"]);
    let mut all = Vec::new();
    for (base, codec) in (0..).step_by(3).zip(CODECS) {
        let mut bytes = pack(&plain, codec);
        assert_eq!(sent(&session, "t", &bytes), Ok(base));
        put_field(&mut bytes, BASE_OFFSET_AT, base.to_be_bytes());
        all.extend(bytes);
    }
    let answer = fetched_from(&session, 0);
    assert_eq!(answer.records.to_vec(), all);
    // Offsets count records, not batches.
    assert_eq!((answer.high_watermark, answer.last_stable_offset, answer.log_start_offset), (12, 12, 0));
}

#[test]
fn multi_partition_produce_reports_each_partition_in_order() {
    let broker = Broker::in_memory().expect("opens");
    broker.topic("many").partitions(3).create().expect("created");
    let session = RequestContext::for_test(&broker);
    let good = batch(&["a"]);
    let mut bad = good.clone();
    *bad.last_mut().expect("a byte") ^= 1;
    let request = produce_to("many", &[(2, &good), (0, &bad), (7, &good), (-1, &good), (0, &good), (0, &good)]);
    let response = run(produce(&session, request, 9)).expect("an answer");
    let answers: Vec<_> = response.responses[0]
        .partition_responses
        .iter()
        .map(|one| (one.index, one.error_code, one.base_offset))
        .collect();
    let unknown = error_code::UNKNOWN_TOPIC_OR_PARTITION;
    let corrupt = error_code::CORRUPT_MESSAGE;
    assert_eq!(answers, [(2, 0, 0), (0, corrupt, -1), (7, unknown, -1), (-1, unknown, -1), (0, 0, 0), (0, 0, 1)]);
    let topic = broker.topic("many").open().expect("opens");
    assert!(topic.metrics().iter().all(|partition| partition.durable_end == partition.log_end), "acks = all is synced");
}

#[test]
fn acks_controls_response_and_invalid_acks_stores_nothing() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let records = batch(&["a"]);
    let with = |acks| ProduceRequest { acks, ..produce_to("t", &[(0, &records)]) };
    assert_eq!(run(produce(&session, with(0), 9)), None);
    let one = run(produce(&session, with(1), 9)).expect("an answer");
    assert_eq!(one.responses[0].partition_responses[0].base_offset, 1, "the first was stored too");
    let two = run(produce(&session, with(2), 9)).expect("an answer");
    assert_eq!(two.responses[0].partition_responses[0].error_code, error_code::INVALID_REQUIRED_ACKS);
    assert_eq!(broker.topic("t").open().expect("opens").offsets(0).expect("there"), 0..2);
}

#[test]
fn acks_all_waits_for_the_fsync() {
    let broker = broker();
    let session = patient(&broker);
    let records = batch(&["a"]);
    let mut sending = pin!(produce(&session, produce_to("t", &[(0, &records)]), 9));
    // A sync thread runs the fsync.
    while sending.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        std::thread::yield_now();
    }
    let metrics = broker.topic("t").open().expect("opens").metrics();
    assert_eq!((metrics[0].durable_end, metrics[0].log_end), (1, 1));
}

#[test]
fn rejected_batch_names_invalid_records() {
    let broker = Broker::in_memory().expect("opens");
    let config = TopicConfig { cleanup_policy: CleanupPolicy::Compact, ..Default::default() };
    broker.topic("compact").config(config).create().expect("created");
    let session = RequestContext::for_test(&broker);
    let mut mixed = BatchBuilder::new();
    for n in 0..7 {
        let record = Record::new("value");
        mixed.push(&if n % 3 == 1 { record } else { record.key("k") }, Timestamp(0)).expect("it fits");
    }
    let mixed = mixed.take();
    for batch in CODECS.iter().map(|codec| pack(&mixed, *codec)).chain([mixed.clone()]) {
        let answer = send(&session, "compact", &batch);
        let named: Vec<i32> = answer.record_errors.iter().map(|record| record.batch_index).collect();
        assert_eq!((answer.error_code, named), (error_code::INVALID_RECORD, vec![1, 4]));
    }
}

/// The expected values are those of Kafka's `LogValidator`.
#[test]
fn records_outside_the_timestamp_limits_are_named_and_their_batch_is_rejected() {
    let broker = Broker::builder().in_memory().clock(Clock::manual(Timestamp(10_000))).open().expect("opens");
    let topic = broker.topic("t").timestamp_before_max(Duration::from_secs(2));
    let topic = topic.timestamp_after_max(Duration::from_secs(1)).create().expect("created");
    let session = RequestContext::for_test(&broker);
    let cases: [(&[i64], &[i32]); 5] = [
        (&[8_000, -1, 11_000], &[]),
        (&[-1], &[]),
        (&[10_000, 11_001], &[1]),
        (&[-1, 10_000, 7_999, -1], &[2]),
        (&[-2, 10_000, 10_000_000], &[0, 2]),
    ];
    for (timestamps, invalid) in cases {
        let mut plain = BatchBuilder::new();
        for timestamp in timestamps {
            plain.push(&Record::new("v"), Timestamp(*timestamp)).expect("it fits");
        }
        let plain = plain.take();
        for batch in CODECS.iter().map(|codec| pack(&plain, *codec)).chain([plain.clone()]) {
            let end = topic.offsets(0).expect("there").end;
            let answer = send(&session, "t", &batch);
            let named: Vec<i32> = answer.record_errors.iter().map(|record| record.batch_index).collect();
            let code = if invalid.is_empty() { 0 } else { error_code::INVALID_TIMESTAMP };
            assert_eq!((answer.error_code, &named[..]), (code, invalid), "{timestamps:?}");
            assert_eq!(topic.offsets(0).expect("there").end > end, invalid.is_empty());
        }
    }
}

#[test]
fn unstorable_batch_gets_specific_error_code() {
    let broker = Broker::in_memory().expect("opens");
    broker.topic("small").max_message_bytes(1024).create().expect("created");
    let config = TopicConfig { cleanup_policy: CleanupPolicy::Compact, ..Default::default() };
    broker.topic("compact").config(config).create().expect("created");
    let session = RequestContext::for_test(&broker);
    let mut keyless = BatchBuilder::new();
    keyless.push(&Record::new("a"), Timestamp(0)).expect("it fits");
    let mut old = batch(&["a"]);
    put_field(&mut old, MAGIC_AT, [1]);
    assert_eq!(sent(&session, "small", &batch(&["x".repeat(1000).as_str()])), Err(error_code::MESSAGE_TOO_LARGE));
    assert_eq!(sent(&session, "compact", &keyless.take()), Err(error_code::INVALID_RECORD));
    assert_eq!(sent(&session, "compact", &batch(&["a"])), Ok(0));
    assert_eq!(sent(&session, "small", &old), Err(error_code::INVALID_RECORD));
    assert_eq!(sent(&session, "small", &[]), Err(error_code::INVALID_RECORD));
    assert_eq!(sent(&session, "nobody", &batch(&["a"])), Err(error_code::UNKNOWN_TOPIC_OR_PARTITION));
    assert!(send(&session, "small", &old).error_message.expect("words").contains("magic 1"));
    // Invalid names and internal topics.
    for name in ["../etc", "a b", "__acls"] {
        assert!(sent(&session, name, &batch(&["a"])).is_err(), "{name}");
        broker.topic(name).open().expect_err("it was made");
    }
}

#[test]
fn old_versions_fetch_zstd_but_cannot_produce_it() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let plain = batch(&["a"]);
    let zstd = pack(&plain, Compression::Zstd);
    let sent = |version, records| {
        let response = run(produce(&session, produce_to("t", &[(0, records)]), version)).expect("an answer");
        response.responses[0].partition_responses[0].error_code
    };
    assert_eq!(sent(6, &zstd), error_code::UNSUPPORTED_COMPRESSION_TYPE);
    assert_eq!((sent(6, &plain), sent(7, &zstd)), (0, 0));
    let got = |version, offset| {
        let response = run(fetch(&session, fetch_from("t", &[(0, offset)]), version)).expect("an answer");
        let partition = &response.responses[0].partitions[0];
        (partition.error_code, partition.records.iter().count())
    };
    assert_eq!((got(9, 0), got(10, 0)), ((0, 2), (0, 2)));
}

#[test]
fn batch_beyond_the_decompression_budget_of_its_request_is_retriable() {
    let broker = Broker::in_memory().expect("opens");
    broker.topic("many").partitions(4).create().expect("created");
    let limits = Limits { unpacked_bytes: 150_000, ..Limits::default() };
    let session = RequestContext::with_limits(&broker, limits);
    let plain = batch(&["x".repeat(100_000).as_str()]);
    let packed = pack(&plain, Compression::Zstd);
    let request = produce_to("many", &[(0, &packed), (1, &packed), (2, &packed), (3, &plain)]);
    let response = run(produce(&session, request, 9)).expect("an answer");
    let codes: Vec<_> = response.responses[0].partition_responses.iter().map(|one| one.error_code).collect();
    assert_eq!(codes, [0, 0, error_code::NOT_ENOUGH_REPLICAS, 0]);
}

#[test]
fn only_a_batch_that_expands_far_leaves_the_threads_of_the_connections() {
    struct Counting(Arc<AtomicUsize>);
    impl Executor for Counting {
        fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
            Patient.block(work)
        }

        fn compute<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            self.block(work)
        }

        fn sleep(&self, time: Duration) -> Task {
            Patient.sleep(time)
        }
    }
    let (broker, computed) = (broker(), Arc::new(AtomicUsize::new(0)));
    let session = on(&broker, Counting(Arc::clone(&computed)));
    for (offset, bytes) in [(0, 1 << 20), (1, 5 << 20)] {
        let packed = pack(&batch(&["x".repeat(bytes).as_str()]), Compression::Gzip);
        assert_eq!(sent(&session, "t", &packed), Ok(offset));
        assert_eq!(computed.load(Ordering::Relaxed), offset as usize);
    }
}

#[test]
fn duplicate_fetch_partition_is_read_once() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    assert_eq!(sent(&session, "t", &batch(&["a"])), Ok(0));
    let answers = fetched(&session, fetch_from("t", &[(0, 0), (0, 0)]));
    let answers: Vec<_> = answers.iter().map(|one| (one.error_code, one.records.iter().count())).collect();
    assert_eq!(answers, [(0, 1)]);
}

#[test]
fn idempotent_batch_is_deduplicated_across_restart() {
    let fs = Simulated::memory();
    let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("opens");
    let first = open();
    first.topic("t").create().expect("created");
    let session = RequestContext::for_test(&first);
    let id = run(init_producer_id(&session, idempotent(), 0)).expect("an answer").producer_id;
    let by = |epoch, base_sequence| batch_by(ProducerStamp { id, epoch, base_sequence }, &["a", "b"]);
    for base in (0..12).step_by(2) {
        assert_eq!(sent(&session, "t", &by(0, base)), Ok(base.into()));
    }
    let check = |session: &RequestContext| {
        // The last five batches are recognized as duplicates. Older ones are out of order.
        for base in (2..12).step_by(2) {
            assert_eq!(sent(session, "t", &by(0, base)), Ok(base.into()), "sent again");
        }
        assert_eq!(sent(session, "t", &by(0, 0)), Err(error_code::OUT_OF_ORDER_SEQUENCE_NUMBER));
        assert_eq!(sent(session, "t", &by(0, 14)), Err(error_code::OUT_OF_ORDER_SEQUENCE_NUMBER), "a gap");
    };
    check(&session);
    drop(session);
    first.close(Duration::from_secs(5)).expect("closed");

    let second = open();
    let session = RequestContext::for_test(&second);
    check(&session);
    assert_eq!(sent(&session, "t", &by(1, 0)), Ok(12), "a new epoch begins at 0");
    assert_eq!(sent(&session, "t", &by(0, 12)), Err(error_code::INVALID_PRODUCER_EPOCH));
    let other = run(init_producer_id(&session, idempotent(), 4)).expect("an answer");
    assert!(other.producer_id != id && other.producer_epoch == 0, "{other:?}");
}

#[test]
fn tombstones_and_duplicate_headers_are_preserved() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let mut batch = BatchBuilder::new();
    let many = Record::new("").key("").header("h", "2").header("a", "x").header("h", "1");
    for record in [Record::tombstone("k"), many, Record::tombstone("k").header("h", "x")] {
        batch.push(&record, Timestamp(7)).expect("it fits");
    }
    assert_eq!(sent(&session, "t", &batch.take()), Ok(0));
    let mut consumer = broker.topic("t").open().expect("opens").consumer(Start::Earliest).build().expect("a consumer");
    let read = consumer.poll(Duration::ZERO).expect("a poll").expect("three records");
    let seen: Vec<_> =
        read.iter().map(|record| (record.key(), record.is_tombstone(), record.headers().len())).collect();
    assert_eq!(seen, [(Some(&b"k"[..]), true, 0), (Some(b""), false, 3), (Some(b"k"), true, 1)]);
    let names: Vec<_> = read.iter().flat_map(|record| record.headers().map(|h| (h.name, h.value))).collect();
    assert_eq!(names[..3], [("h", Some(&b"2"[..])), ("a", Some(b"x")), ("h", Some(b"1"))]);
}

proptest! {
    #[test]
    fn arbitrary_batch_is_rejected_or_readable(
        changes in proptest::collection::vec((any::<u16>(), any::<u8>()), 0..4),
        fields in (0..4_i32, 0..4_i32, 0..8_i16),
        codec in 0..5_usize,
        is_summed: bool,
    ) {
        let broker = broker();
        let session = RequestContext::for_test(&broker);
        let mut bytes = batch(&["a", "bb"]);
        if let Some(codec) = CODECS.get(codec) {
            bytes = pack(&bytes, *codec);
        }
        for (at, byte) in changes {
            let at = usize::from(at) % bytes.len();
            bytes[at] ^= byte;
        }
        if fields != (0, 0, 0) {
            put_field(&mut bytes, RECORDS_COUNT_AT, fields.0.to_be_bytes());
            put_field(&mut bytes, LAST_OFFSET_DELTA_AT, fields.1.to_be_bytes());
            put_field(&mut bytes, ATTRIBUTES_AT, fields.2.to_be_bytes());
        }
        if is_summed {
            let crc = crc_of(&bytes);
            put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
        }
        let answer = sent(&session, "t", &bytes);
        let topic = broker.topic("t").open().expect("opens");
        let end = topic.offsets(0).expect("there").end;
        prop_assert_eq!(answer.is_ok(), end > 0, "{:?}", answer);
        let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
        let mut read = 0;
        while let Some(records) = consumer.poll(Duration::ZERO).expect("what is stored can be read") {
            read += records.len() as u64;
        }
        prop_assert_eq!(read, end);
    }
}

// ── Fetch ──

#[test]
fn fetch_returns_whole_batches_and_oversized_first_batch() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    for _ in 0..3 {
        sent(&session, "t", &batch(&["a", "b", "c"])).expect("stored");
    }
    let first = BatchHeader::parse(&fetched_from(&session, 4).records.to_vec()).expect("a batch");
    assert_eq!((first.base_offset, first.records_count), (3, 3));
    let one = first.batch_len;
    let mut request = fetch_from("t", &[(0, 0)]);
    request.topics[0].partitions[0].partition_max_bytes = 1;
    assert_eq!(fetched(&session, request.clone())[0].records.len(), one, "whole, and no second one");
    request.topics[0].partitions[0].partition_max_bytes = 2 * one as i32;
    assert_eq!(fetched(&session, request.clone())[0].records.len(), 2 * one);
    request.max_bytes = one as i32 + 1;
    assert_eq!(fetched(&session, request)[0].records.len(), one);
}

#[test]
fn segment_stays_open_only_between_consecutive_fetches() {
    // Otherwise each fetch would reopen, map and fault in the segment that the previous one released.
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    assert_eq!(sent(&session, "t", &batch(&["a"])), Ok(0));
    let open = || session.kept::<Vec<Arc<Committed>>>().map_or(0, |segments| segments.len());
    drop(fetched_from(&session, 0));
    assert_eq!(open(), 1, "segments after the answer is gone");
    drop(fetched_from(&session, 1));
    assert_eq!(open(), 0, "segments at the end of the log, where there was nothing to read");
    drop(fetched_from(&session, 0));
    session.rest();
    assert_eq!(open(), 0, "segments of a client that is quiet");
}

#[test]
fn large_batch_does_not_starve_other_partitions() {
    let broker = Broker::in_memory().expect("opens");
    broker.topic("t").partitions(2).create().expect("created");
    let session = RequestContext::for_test(&broker);
    let (small, large) = (batch(&["a"]), batch(&["x".repeat(5000).as_str()]));
    run(produce(&session, produce_to("t", &[(0, &small), (1, &large)]), 9)).expect("an answer");
    let limited = |places: &[(i32, i64)]| FetchRequest { max_bytes: 1000, ..fetch_from("t", places) };
    let lens = |request| fetched(&session, request).iter().map(|one| one.records.len()).collect::<Vec<_>>();
    assert_eq!(lens(limited(&[(0, 0), (1, 0)])), [small.len(), 0]);
    assert_eq!(lens(limited(&[(1, 0), (0, 0)])), [large.len(), 0], "clients take turns in naming them");
}

#[test]
fn empty_records_are_never_encoded_as_null() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    for version in 4..=11 {
        let response = run(fetch(&session, fetch_from("t", &[(0, 0)]), version)).expect("an answer");
        let mut writer = Writer::new();
        response.write(&mut writer, version);
        // The length of the records comes last.
        assert!(writer.finish().to_vec().ends_with(&[0, 0, 0, 0]), "version {version}");
    }
    for version in 12..=18 {
        let mut request = fetch_from("t", &[(0, 0)]);
        if version >= 13 {
            let id = broker.topic("t").open().expect("opens").id();
            (request.topics[0].topic, request.topics[0].topic_id) = (Cow::Borrowed(""), id.0.to_be_bytes());
        }
        let response = run(fetch(&session, request, version)).expect("an answer");
        let mut writer = Writer::new();
        response.write(&mut writer, version);
        // The length plus one, then the empty tagged fields of the partition, the topic and the response.
        assert!(writer.finish().to_vec().ends_with(&[1, 0, 0, 0]), "version {version}");
    }
}

#[test]
fn follower_fetches_are_unsupported() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let replica = FetchRequest { replica_id: 1, ..fetch_from("t", &[(0, 0)]) };
    let newer = ReplicaState { replica_id: 1, ..Default::default() };
    let newer = FetchRequest { replica_state: newer, ..fetch_from("t", &[(0, 0)]) };
    for request in [replica.clone(), newer] {
        let refused = run(fetch(&session, request, 12)).expect("an answer");
        assert_eq!(refused.responses[0].partitions[0].error_code, error_code::NOT_LEADER_OR_FOLLOWER);
    }
    let refused = run(fetch(&session, replica, 5)).expect("an answer");
    assert_eq!(refused.responses[0].partitions[0].error_code, error_code::NOT_LEADER_OR_FOLLOWER);
}

#[test]
fn fetch_by_id_distinguishes_recreated_topic() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let by_id = |id: TopicId| {
        let mut request = fetch_from("", &[(0, 0)]);
        request.topics[0].topic_id = id.0.to_be_bytes();
        let response = run(fetch(&session, request, 13)).expect("an answer");
        (response.responses[0].topic_id, response.responses[0].partitions[0].error_code)
    };
    let old = broker.topic("t").open().expect("opens").id();
    assert_eq!(by_id(old), (old.0.to_be_bytes(), 0));
    broker.delete_topic("t").expect("deleted");
    let new = broker.topic("t").create().expect("recreated").id();
    assert_eq!(by_id(old).1, error_code::UNKNOWN_TOPIC_ID);
    assert_eq!(by_id(new).1, 0);
    assert_eq!(by_id(TopicId(0)).1, error_code::UNKNOWN_TOPIC_ID);
}

/// An executor whose timers never fire.
struct Patient;

impl Executor for Patient {
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        work();
        Box::pin(std::future::ready(()))
    }

    fn sleep(&self, _: Duration) -> Task {
        Box::pin(pending())
    }
}

pub(crate) fn patient(broker: &Broker) -> RequestContext {
    on(broker, Patient)
}

fn on(broker: &Broker, machine: impl Executor + 'static) -> RequestContext {
    let port = ListenerSettings::default();
    let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let peer = ConnectionState::new(local(50_000), local(9092), AuthState::known(Principal::anonymous()));
    let served = ServerState::new(broker, Box::new(machine));
    RequestContext::new(Arc::new(served), Arc::new(port), Arc::new(peer), "test".into())
}

#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst); // SeqCst: a test's counter
    }
}

/// Runs `steps` while a fetch is waiting, asserts that each step wakes it once, and returns the response after the
/// last.
fn waiting(broker: &Broker, request: FetchRequest<'_>, steps: &[&dyn Fn()]) -> FetchResponse<'static> {
    let session = patient(broker);
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut cx = Context::from_waker(&waker);
    let mut future = pin!(fetch(&session, request, 12));
    assert!(future.as_mut().poll(&mut cx).is_pending(), "it did not wait");
    for (at, step) in steps.iter().enumerate() {
        assert_eq!(woken.0.load(Ordering::SeqCst), at, "it was woken spuriously"); // SeqCst: a test's counter
        step();
        assert_eq!(woken.0.load(Ordering::SeqCst), at + 1, "it was not woken"); // SeqCst: a test's counter
        match future.as_mut().poll(&mut cx) {
            Poll::Ready(answer) if at + 1 == steps.len() => return answer.expect("an answer"),
            Poll::Ready(answer) => panic!("answered after step {at}: {answer:?}"),
            Poll::Pending => {}
        }
    }
    panic!("no answer after the last step");
}

#[test]
fn fetch_waits_for_min_bytes_without_duplicates() {
    let broker = Broker::in_memory().expect("opens");
    let topic = broker.topic("t").partitions(2).create().expect("created");
    let send = |partition, value: &str| {
        topic.producer().expect("a producer").produce(Record::new(value).partition(partition)).map(drop).expect("sent");
    };
    let one = waiting(&broker, fetch_from("t", &[(0, 0), (1, 0)]), &[&|| send(1, "a")]);
    assert_eq!(one.responses[0].partitions[1].high_watermark, 1);
    let some = FetchRequest { min_bytes: 180, ..fetch_from("t", &[(0, 0), (1, 1)]) };
    let answer = waiting(&broker, some, &[&|| send(0, "b"), &|| send(1, "c"), &|| send(0, "d")]);
    let batches: Vec<_> = answer.responses[0].partitions.iter().map(|one| one.records.iter().count()).collect();
    assert_eq!(batches, [2, 1]);
}

/// The expected values are those of Kafka's `DelayedFetch`.
#[test]
fn min_bytes_counts_what_is_available_up_to_the_partition_limit() {
    let broker = Broker::in_memory().expect("opens");
    let topic = broker.topic("t").partitions(2).create().expect("created");
    let small = TopicConfig { segment_bytes: 1 << 20, ..TopicConfig::default() };
    let rolled = broker.topic("rolled").config(small).partitions(2).create().expect("created");
    for (topic, bytes) in [(&topic, 1000), (&rolled, 400_000)] {
        let (mut producer, value) = (topic.producer().expect("a producer"), vec![0; bytes]);
        (0..4).for_each(|_| _ = producer.produce(Record::new(&value[..]).partition(0)).expect("sent"));
    }
    // Partition 1 is idle.
    let is_answered = |name, partition_max_bytes, min_bytes, max_bytes| {
        let mut request = FetchRequest { min_bytes, max_bytes, ..fetch_from(name, &[(0, 0), (1, 0)]) };
        request.topics[0].partitions[0].partition_max_bytes = partition_max_bytes;
        let session = patient(&broker);
        pin!(fetch(&session, request, 12)).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    };
    assert!(is_answered("t", 2500, 2500, i32::MAX), "whole batches do not fill the partition's limit");
    assert!(is_answered("t", 9000, 9000, 2500), "whole batches do not fill the response");
    assert!(!is_answered("t", 2500, 2501, i32::MAX));
    assert!(!is_answered("t", 9000, 9000, i32::MAX));
    assert!(is_answered("rolled", 500_000, 9_000_000, i32::MAX), "the fetch is on an older segment");
}

#[test]
fn wide_fetch_is_woken_by_any_partition_and_reads_only_near_it() {
    let broker = Broker::in_memory().expect("opens");
    let topic = broker.topic("t").partitions(300).create().expect("created");
    let send = |partition| {
        topic.producer().expect("a producer").produce(Record::new("a").partition(partition)).map(drop).expect("sent");
    };
    // Nothing notifies the fetch of this append, so it could be found only by reading every partition again.
    let append_silently = || {
        let appending = EncodedBatch { bytes: &mut batch(&["a"]), count: 1, max_timestamp: Timestamp(1000) };
        topic.partition(150).expect("there").append(appending).expect("appended");
        send(0);
    };
    let all: Vec<_> = (0..300).map(|partition| (partition, 0)).collect();
    let request = FetchRequest { min_bytes: 250, ..fetch_from("t", &all) };
    let answer = waiting(&broker, request, &[&|| send(299), &append_silently, &|| send(299), &|| send(127)]);
    let with_records = answer.responses[0].partitions.iter().filter(|one| !one.records.is_empty());
    let ends: Vec<_> = with_records.map(|one| (one.partition_index, one.high_watermark)).collect();
    assert_eq!(ends, [(0, 1), (127, 1), (299, 2)]);
}

#[test]
fn waiting_fetch_returns_when_topic_is_deleted() {
    let broker = broker();
    let answer = waiting(&broker, fetch_from("t", &[(0, 0)]), &[&|| broker.delete_topic("t").expect("deleted")]);
    assert_eq!(answer.responses[0].partitions[0].error_code, error_code::UNKNOWN_TOPIC_OR_PARTITION);
}

#[test]
fn fetch_fails_out_of_range_and_waits_at_log_end() {
    let broker = broker();
    let session = patient(&broker);
    let topic = broker.topic("t").open().expect("opens");
    topic.producer().expect("a producer").send_batch(&[Record::new("a"), Record::new("b")]).expect("sent");
    topic.delete_records_before(0, 1).expect("deleted");
    for offset in [-1, 0, 3] {
        let answer = fetched(&session, fetch_from("t", &[(0, offset)])).remove(0);
        assert_eq!(answer.error_code, error_code::OFFSET_OUT_OF_RANGE, "{offset}");
    }
    // The batch starts before the log start offset. The client skips the deleted records.
    let answer = fetched(&session, fetch_from("t", &[(0, 1)])).remove(0);
    assert_eq!((answer.error_code, answer.log_start_offset, answer.records.is_empty()), (0, 1, false));
    waiting(
        &broker,
        fetch_from("t", &[(0, 2)]),
        &[&|| {
            topic.producer().expect("a producer").produce(Record::new("c")).map(drop).expect("sent");
        }],
    );
}

// ── Offsets and ids ──

/// Returns a broker that has skipped the loss of the files of topic `t` whose names end with `ending`, and the log end.
/// The offsets 0..6 were in the first segment, and offset 6 in the second.
fn broker_after_loss_of(ending: &str) -> (Broker, i64) {
    let builder = |fs: &Simulated| Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0);
    let fs = Simulated::new(1);
    let broker = builder(&fs).open().expect("opens");
    let topic = broker.topic("t").segment_bytes(64 << 10).create().expect("created");
    for _ in 0..7 {
        topic.producer().expect("a producer").produce(Record::new(&[7; 10_000])).expect("sent");
    }
    let (fs, id) = (fs.kill(), topic.id().to_string());
    let is_lost = |name: &str| name.contains(&id) && !name.contains("spare") && name.ends_with(ending);
    for path in fs.files().iter().filter(|path| is_lost(&path.to_string_lossy())) {
        fs.remove(path).expect("removed");
    }
    let broker = builder(&fs).on_corruption(OnCorruption::Skip).open().expect("opens");
    let end = broker.topic("t").open().expect("opens").offsets(0).expect("partition 0").end;
    (broker, end.cast_signed())
}

fn fetched_at_once(session: &RequestContext, offset: i64) -> PartitionData<'static> {
    fetched(session, FetchRequest { max_wait_ms: 0, ..fetch_from("t", &[(0, offset)]) }).remove(0)
}

#[test]
fn fetch_inside_a_loss_at_the_log_start_is_out_of_range() {
    let (broker, end) = broker_after_loss_of("");
    let session = RequestContext::for_test(&broker);
    let codes = [0, 1, end].map(|offset| fetched_at_once(&session, offset).error_code);
    assert_eq!(codes, [error_code::OFFSET_OUT_OF_RANGE, error_code::OFFSET_OUT_OF_RANGE, 0]);
    let partitions = vec![ListOffsetsPartition { timestamp: -2, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: Cow::Borrowed("t"), partitions, ..Default::default() }];
    let request = ListOffsetsRequest { topics, ..Default::default() };
    let response = run(list_offsets(&session, request, 11)).expect("an answer");
    assert_eq!(response.topics[0].partitions[0].offset, end);
}

#[test]
fn loss_at_the_log_end_is_spanned_by_an_empty_batch_and_counted_once() {
    let (broker, end) = broker_after_loss_of("06.log");
    let session = RequestContext::for_test(&broker);
    let bytes = Vec::from_iter(fetched_at_once(&session, 6).records.iter().flatten().copied());
    let filler = crate::batch::BatchView::parse(&bytes).expect("a batch");
    let header = filler.header();
    assert_eq!((header.base_offset, header.end_offset(), header.records_count), (6, end.cast_unsigned(), 0));
    assert!(fetched_at_once(&session, end).records.is_empty());
    assert_eq!(sent(&session, "t", &batch(&["a"])), Ok(end));
    assert!(!fetched_at_once(&session, end).records.is_empty());
    assert_eq!(broker.topic("t").open().expect("opens").metrics()[0].offsets_skipped, 1 << 30);
}

#[test]
fn list_offsets_resolves_every_timestamp_kind() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let list = |timestamp: i64| {
        let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
        let topics = vec![ListOffsetsTopic { name: Cow::Borrowed("t"), partitions, ..Default::default() }];
        let request = ListOffsetsRequest { topics, ..Default::default() };
        let response = run(list_offsets(&session, request, 11)).expect("an answer");
        let found = &response.topics[0].partitions[0];
        (found.error_code, found.offset, found.timestamp)
    };
    assert_eq!([-1, -2, -3, 0].map(list), [(0, 0, -1), (0, 0, -1), (0, -1, -1), (0, -1, -1)], "an empty log");
    sent(&session, "t", &pack(&batch(&["a", "b", "c"]), CODECS[0])).expect("stored");
    sent(&session, "t", &batch(&["a"])).expect("stored");
    broker.topic("t").open().and_then(|topic| topic.delete_records_before(0, 1)).expect("deleted");
    assert_eq!([-1, -2, -3].map(list), [(0, 4, -1), (0, 1, -1), (0, 2, 1002)]);
    assert_eq!([-4, -5, -6].map(list), [(0, 1, -1), (0, -1, -1), (0, -1, -1)]);
    assert_eq!([0, 1001, 1002, 1003].map(list), [(0, 1, 1001), (0, 1, 1001), (0, 2, 1002), (0, -1, -1)]);
    assert_eq!(list(-7).0, error_code::UNSUPPORTED_VERSION);
    // Each entry costs a search, and a request could hold a million of them.
    let partitions = vec![ListOffsetsPartition::default(); 2];
    let topics = vec![ListOffsetsTopic { name: Cow::Borrowed("t"), partitions, ..Default::default() }];
    let response = run(list_offsets(&session, ListOffsetsRequest { topics, ..Default::default() }, 11));
    let codes = response.expect("an answer").topics[0].partitions.iter().map(|one| one.error_code).collect::<Vec<_>>();
    assert_eq!(codes, [error_code::INVALID_REQUEST], "named twice");
}

#[test]
fn only_leader_epoch_ends_at_log_end() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    sent(&session, "t", &batch(&["a", "b"])).expect("stored");
    let end = |leader_epoch, current_leader_epoch| {
        let partitions = vec![OffsetForLeaderPartition { leader_epoch, current_leader_epoch, ..Default::default() }];
        let topics = vec![OffsetForLeaderTopic { topic: Cow::Borrowed("t"), partitions, ..Default::default() }];
        let request = OffsetForLeaderEpochRequest { topics, ..Default::default() };
        let response = run(offset_for_leader_epoch(&session, request, 4)).expect("an answer");
        let ended = &response.topics[0].partitions[0];
        (ended.error_code, ended.leader_epoch, ended.end_offset)
    };
    assert_eq!((end(0, -1), end(0, 0), end(1, -1)), ((0, 0, 2), (0, 0, 2), (0, -1, -1)));
    assert_eq!(end(0, 1).0, error_code::UNKNOWN_LEADER_EPOCH);

    let partitions = vec![OffsetForLeaderPartition::default(); 2];
    let topics = vec![OffsetForLeaderTopic { topic: Cow::Borrowed("t"), partitions, ..Default::default() }];
    let request = OffsetForLeaderEpochRequest { topics, ..Default::default() };
    let response = run(offset_for_leader_epoch(&session, request, 4)).expect("an answer");
    let codes: Vec<_> = response.topics[0].partitions.iter().map(|one| one.error_code).collect();
    assert_eq!(codes, [error_code::NONE, error_code::INVALID_REQUEST], "named twice");
}

#[test]
fn delete_records_only_advances_log_start() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    sent(&session, "t", &batch(&["a", "b", "c"])).expect("stored");
    let delete = |offset| {
        let partitions = vec![DeleteRecordsPartition { offset, ..Default::default() }];
        let topics = vec![DeleteRecordsTopic { name: Cow::Borrowed("t"), partitions, ..Default::default() }];
        let request = DeleteRecordsRequest { topics, ..Default::default() };
        let response = run(delete_records(&session, request, 2)).expect("an answer");
        let deleted = &response.topics[0].partitions[0];
        (deleted.error_code, deleted.low_watermark)
    };
    assert_eq!((delete(2), delete(1), delete(-1)), ((0, 2), (0, 2), (0, 3)));
    assert_eq!(delete(4), (error_code::OFFSET_OUT_OF_RANGE, -1));
}

#[test]
fn init_producer_id_works_in_all_versions_and_checks_timeout() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let mut given: Vec<_> = (0..=5)
        .map(|version| {
            let answer = run(init_producer_id(&session, idempotent(), version)).expect("an answer");
            assert_eq!((answer.error_code, answer.producer_epoch), (0, 0));
            answer.producer_id
        })
        .collect();
    given.dedup();
    assert_eq!(given.len(), 6);
    let transactional = |name: &'static str, transaction_timeout_ms| {
        let transactional_id = Some(Cow::Borrowed(name));
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms, ..Default::default() };
        run(init_producer_id(&session, request, 5)).expect("an answer").error_code
    };
    assert_eq!(transactional("x", 900_000), 0);
    assert_eq!(transactional("x", 900_001), error_code::INVALID_TRANSACTION_TIMEOUT);
    assert_eq!(transactional("x", 0), error_code::INVALID_TRANSACTION_TIMEOUT);
    assert_eq!(transactional("", 60_000), error_code::INVALID_REQUEST);
}
