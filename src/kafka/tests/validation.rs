//! Tests of the checks that Produce applies to batches, of the topic settings that change batches, and of
//! DescribeProducers. The expected values are those of Kafka's `KafkaApis`, `UnifiedLog` and `LogValidator`.

use std::sync::Arc;
use std::time::Duration;

use super::produce_fetch::{batch_by, fetch_from, produce_to};
use crate::batch::compression::inflate;
use crate::batch::compression::packed::{CODECS, pack};
use crate::batch::header::{
    ATTRIBUTES_AT, BatchHeader, CRC_AT, Compression, HEADER_LEN, LOG_APPEND_TIME_BIT, MAGIC_AT, RECORDS_COUNT_AT,
    TRANSACTIONAL_BIT, TimestampType, crc_of, put_field,
};
use crate::batch::txn_marker::{Outcome, marker};
use crate::batch::{BatchBuilder, BatchView, ProducerStamp};
use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::append_request::{Completion, FailureLatch};
use crate::broker::topic::handle::Topic;
use crate::clients::producer::SendOutcome;
use crate::common::config::{Start, TopicConfig};
use crate::common::error::Error;
use crate::common::record::Record;
use crate::common::types::{Timestamp, TopicName, TopicPartition};
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::{PreviousBatch, ProduceOrder};
use crate::kafka::context::testing::run;
use crate::kafka::handlers::describe_producers::describe_producers;
use crate::kafka::handlers::fetch::fetch;
use crate::kafka::handlers::produce::produce;
use crate::kafka::leader_view::FaultHits;
use crate::log::writer::EncodedBatch;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;
use crate::ring::Notify;
use crate::wire::protocol::error_code::{
    CORRUPT_MESSAGE, INVALID_PRODUCER_EPOCH, INVALID_PRODUCER_ID_MAPPING, INVALID_RECORD, INVALID_TIMESTAMP,
    INVALID_TOPIC_EXCEPTION, INVALID_TXN_STATE, MESSAGE_TOO_LARGE, NOT_LEADER_OR_FOLLOWER,
    OUT_OF_ORDER_SEQUENCE_NUMBER, RECORD_LIST_TOO_LARGE, TOPIC_AUTHORIZATION_FAILED, TRANSACTION_ABORTABLE,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::wire::protocol::messages::produce::{PartitionProduceResponse, ProduceRequest};
use crate::wire::protocol::messages::producers::{DescribeProducersRequest, DescribeProducersTopicRequest};

const NOW: i64 = 1_700_000_000_000;
const APPEND_TIME: (&str, &str) = ("message.timestamp.type", "LogAppendTime");

/// A broker with a manual clock, its topic `t` with two partitions, and a client's connection.
struct Fixture {
    session: RequestContext,
    topic: Topic,
    clock: Clock,
    broker: Broker,
}

impl Fixture {
    fn new(settings: &[(&str, &str)]) -> Self {
        Self::on(&Simulated::memory(), settings)
    }

    fn on(fs: &Simulated, settings: &[(&str, &str)]) -> Self {
        let clock = Clock::manual(Timestamp(NOW));
        let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0);
        let broker = builder.clock(clock.clone()).open().expect("opens");
        let mut config = TopicConfig { partitions: 2, ..TopicConfig::default() };
        settings.iter().for_each(|(name, value)| config.set(name, value).expect("a valid setting"));
        let topic = broker.topic("t").config(config).open_or_create().expect("a topic");
        Self { session: RequestContext::for_test(&broker), topic, clock, broker }
    }

    fn send(&self, records: &[u8]) -> PartitionProduceResponse<'static> {
        let mut response = run(produce(&self.session, produce_to("t", &[(0, records)]), 9)).expect("an answer");
        response.responses.remove(0).partition_responses.remove(0)
    }

    fn codes(&self, request: ProduceRequest<'_>, version: i16) -> Vec<i16> {
        let response = run(produce(&self.session, request, version)).expect("an answer");
        response.responses.iter().flat_map(|topic| &topic.partition_responses).map(|it| it.error_code).collect()
    }

    /// Returns the batch at `offset` of partition 0, as a Kafka consumer gets it.
    fn stored(&self, offset: i64) -> Vec<u8> {
        let response = run(fetch(&self.session, fetch_from("t", &[(0, offset)]), 12)).expect("an answer");
        let bytes = response.responses[0].partitions[0].records.to_vec();
        let batch = BatchView::parse(&bytes).expect("a batch");
        batch.verify().expect("a correct checksum");
        batch.bytes().to_vec()
    }

    fn header(&self, offset: i64) -> BatchHeader {
        BatchHeader::parse(&self.stored(offset)).expect("a batch")
    }

    /// Returns the offset and timestamp of each record from `start` on, as an in-process consumer gets them.
    fn timestamps(&self, start: Start) -> Vec<(u64, i64)> {
        let (mut consumer, mut found) = (self.topic.consumer(start).build().expect("a consumer"), Vec::new());
        while let Some(records) = consumer.poll(Duration::ZERO).expect("readable") {
            found.extend(records.iter().map(|record| (record.offset(), record.timestamp().0)));
        }
        found
    }

    /// Appends a batch to partition 0 as the broker itself would, without the checks of Produce.
    fn append(&self, mut bytes: Vec<u8>) {
        let header = BatchHeader::parse(&bytes).expect("a batch");
        let batch =
            EncodedBatch { bytes: &mut bytes, count: header.records_count, max_timestamp: header.max_timestamp };
        self.topic.partition(0).expect("there").append(batch).expect("appended");
    }

    /// Returns each producer's ID, epoch, last sequence, last timestamp, coordinator epoch and transaction start.
    fn producers(&self, name: &str, index: i32) -> Result<Vec<[i64; 6]>, i16> {
        let topic =
            DescribeProducersTopicRequest { name: name.into(), partition_indexes: vec![index], ..Default::default() };
        let request = DescribeProducersRequest { topics: vec![topic], ..Default::default() };
        let mut response = run(describe_producers(&self.session, request, 0)).expect("an answer");
        let answer = response.topics.remove(0).partitions.remove(0);
        let described = answer.active_producers.iter().map(|it| {
            let (epoch, sequence) = (it.producer_epoch.into(), it.last_sequence.into());
            [
                it.producer_id,
                epoch,
                sequence,
                it.last_timestamp,
                it.coordinator_epoch.into(),
                it.current_txn_start_offset,
            ]
        });
        if answer.error_code == 0 { Ok(described.collect()) } else { Err(answer.error_code) }
    }
}

/// Returns a batch of two records with the timestamps 1000 and 1001.
fn plain() -> Vec<u8> {
    batch_by(ProducerStamp::NONE, &["a", "b"])
}

fn idempotent(id: i64, epoch: i16, base_sequence: i32) -> Vec<u8> {
    batch_by(ProducerStamp { id, epoch, base_sequence }, &["a", "b"])
}

fn transactional(id: i64, epoch: i16, base_sequence: i32) -> Vec<u8> {
    with(idempotent(id, epoch, base_sequence), ATTRIBUTES_AT, TRANSACTIONAL_BIT.to_be_bytes())
}

/// Changes a field of `batch`, and corrects the checksum.
fn with<const N: usize>(mut batch: Vec<u8>, at: usize, value: [u8; N]) -> Vec<u8> {
    put_field(&mut batch, at, value);
    let crc = crc_of(&batch);
    put_field(&mut batch, CRC_AT, crc.to_be_bytes());
    batch
}

/// Returns `len` bytes that no codec can compress.
fn noise(len: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(1), next).map(|state| (state >> 56) as u8).take(len).collect()
}

// ── Validation ──

#[test]
fn malformed_batch_gets_kafkas_code_and_log_start_offset() {
    let fixture = Fixture::new(&[]);
    let mut flipped_count = plain();
    flipped_count[RECORDS_COUNT_AT] ^= 0x80;
    let cases = [
        ("no bytes", vec![], INVALID_RECORD, -1),
        ("a truncated batch", plain()[..70].to_vec(), INVALID_RECORD, -1),
        ("two batches", [plain(), plain()].concat(), INVALID_RECORD, -1),
        ("magic 1", with(plain(), MAGIC_AT, [1]), INVALID_RECORD, -1),
        ("magic 3", with(plain(), MAGIC_AT, [3]), CORRUPT_MESSAGE, -1),
        ("a length of 13", with(plain(), 8, 13_i32.to_be_bytes()), CORRUPT_MESSAGE, -1),
        ("zeros after the batch", [plain(), vec![0; 12]].concat(), CORRUPT_MESSAGE, -1),
        ("a count that the checksum refutes", flipped_count, CORRUPT_MESSAGE, -1),
        ("a base offset", with(plain(), 0, 5_i64.to_be_bytes()), INVALID_RECORD, 0),
        ("a wrong count", with(plain(), RECORDS_COUNT_AT, 1_i32.to_be_bytes()), INVALID_RECORD, 0),
        ("a negative sequence", idempotent(1, 0, -1), INVALID_RECORD, 0),
        ("a few bytes after the batch", [plain(), vec![0; 11]].concat(), 0, 0),
        ("an unknown attribute", with(plain(), ATTRIBUTES_AT, [1, 0]), 0, 0),
        ("the attribute LogAppendTime", with(plain(), ATTRIBUTES_AT, [0, 8]), 0, 0),
    ];
    for (what, bytes, code, log_start_offset) in cases {
        let answer = fixture.send(&bytes);
        assert_eq!((answer.error_code, answer.log_start_offset), (code, log_start_offset), "{what}");
    }
    let expected: Vec<_> = (0..6_u64).map(|offset| (offset, 1000 + offset.cast_signed() % 2)).collect();
    assert_eq!(fixture.timestamps(Start::Earliest), expected);
}

#[test]
fn wrong_offset_deltas_are_renumbered_in_the_producers_codec() {
    let fixture = Fixture::new(&[]);
    // The second record starts after the 9 bytes of the first, and its fourth byte is the offset delta.
    let wrong = with(plain(), HEADER_LEN + 9 + 3, [0]);
    assert_eq!((fixture.send(&wrong).base_offset, fixture.send(&pack(&wrong, Compression::Lz4)).base_offset), (0, 2));
    assert_eq!(fixture.stored(0)[CRC_AT..], plain()[CRC_AT..]);
    assert_eq!(fixture.header(2).compression(), Compression::Lz4);
    assert_eq!(fixture.timestamps(Start::Earliest).len(), 4);
}

#[test]
fn topic_partition_and_framing_are_checked_before_acks() {
    let (fixture, good) = (Fixture::new(&[]), plain());
    let request = |name| ProduceRequest { acks: 2, ..produce_to(name, &[(2, &good), (0, &good[..20])]) };
    assert_eq!(fixture.codes(request("t"), 9), [UNKNOWN_TOPIC_OR_PARTITION, INVALID_RECORD]);
    for name in ["missing", "a b", ""] {
        assert_eq!(fixture.codes(request(name), 9), [UNKNOWN_TOPIC_OR_PARTITION; 2], "{name:?}");
    }
    assert_eq!(fixture.codes(request("__transaction_state"), 9), [INVALID_TOPIC_EXCEPTION; 2]);
}

#[test]
fn transactional_faults_fail_the_whole_request() {
    let (fixture, good, first, other) = (Fixture::new(&[]), plain(), transactional(1, 0, 0), transactional(1, 1, 0));
    let named = |batches| ProduceRequest { transactional_id: Some("name".into()), ..produce_to("t", batches) };
    let (mixed, two_epochs) = ([(0, &good[..]), (1, &first)], [(0, &first[..]), (1, &other)]);
    assert_eq!(fixture.codes(produce_to("t", &mixed), 9), [TRANSACTIONAL_ID_AUTHORIZATION_FAILED; 2]);
    assert_eq!(fixture.codes(named(&two_epochs), 9), [INVALID_PRODUCER_ID_MAPPING; 2]);
    assert_eq!(fixture.timestamps(Start::Earliest), []);
    assert_eq!(fixture.codes(named(&mixed), 10), [0, INVALID_TXN_STATE]);
    assert_eq!(fixture.codes(named(&mixed), 11), [0, TRANSACTION_ABORTABLE]);
}

#[test]
fn missing_key_hides_the_timestamp_of_its_record() {
    let fixture = Fixture::new(&[("cleanup.policy", "compact"), ("message.timestamp.before.max.ms", "1000")]);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v"), Timestamp(5)).expect("it fits");
    assert_eq!(fixture.send(batch.seal()).error_code, INVALID_RECORD);
    batch.push(&Record::new("v").key("k"), Timestamp(5)).expect("it fits");
    let answer = fixture.send(batch.seal());
    let reason = |index: usize| answer.record_errors[index].batch_index_error_message.as_deref().expect("a reason");
    assert_eq!(answer.error_code, INVALID_TIMESTAMP);
    assert!(reason(0).contains("no key") && reason(1).contains("timestamp"), "{answer:?}");
}

#[test]
fn batch_larger_than_a_segment_is_rejected() {
    let fixture = Fixture::new(&[("segment.bytes", "1048576"), ("max.message.bytes", "2000000")]);
    let large = batch_by(ProducerStamp::NONE, &[&"x".repeat(1 << 20)]);
    assert_eq!(fixture.send(&large).error_code, RECORD_LIST_TOO_LARGE);
}

// ── Batches behind a failed one ──

#[test]
fn batch_behind_a_retriable_failure_fails_alike_until_the_producer_goes_back() {
    let fixture = Fixture::new(&[]);
    let (leaders, place) = (fixture.session.leaders(), (fixture.topic.id(), 0));
    let sent = |id, sequence| fixture.send(&idempotent(id, 0, sequence)).error_code;
    // In the first round the partition does not know the producer, and would accept any sequence.
    for first in [0, 6] {
        leaders.change(place, None, FaultHits::new(&Arc::new(Notify::new())));
        assert_eq!(sent(1, first), NOT_LEADER_OR_FOLLOWER);
        leaders.leadership_for(place, fixture.session.client_id(), 0);
        assert_eq!(sent(100 + i64::from(first), first + 2), 0, "the node leads again, and serves other producers");
        assert_eq!([sent(1, first + 2), sent(1, first + 4)], [NOT_LEADER_OR_FOLLOWER; 2]);
        assert_eq!([sent(1, first), sent(1, first + 2), sent(1, first + 4)], [0; 3]);
    }
    assert_eq!([sent(1, 14), sent(1, 16)], [OUT_OF_ORDER_SEQUENCE_NUMBER; 2], "a real gap");
}

#[test]
fn stale_acls_make_a_producer_retry() {
    let fixture = Fixture::new(&[]);
    fixture.broker.registry().context().guard.set_stale(true);
    assert_eq!(fixture.send(&idempotent(1, 0, 0)).error_code, NOT_LEADER_OR_FOLLOWER);
}

#[test]
fn second_batch_does_not_overtake_a_first_that_found_no_topic() {
    let fixture = Fixture::new(&[]);
    let sent = |sequence| fixture.codes(produce_to("late", &[(0, &idempotent(1, 0, sequence))]), 9)[0];
    assert_eq!(sent(0), UNKNOWN_TOPIC_OR_PARTITION);
    fixture.broker.topic("late").create().expect("created");
    assert_eq!([sent(2), sent(0), sent(2)], [UNKNOWN_TOPIC_OR_PARTITION, 0, 0]);
}

/// Kafka accepts any sequence from a producer whose state has expired. In a cluster, one that is new has to start at 0.
#[test]
fn partition_tells_an_expired_producer_from_a_new_one() {
    let fixture = Fixture::new(&[("segment.ms", "3600000")]);
    assert_eq!(fixture.send(&idempotent(1, 0, 0)).error_code, 0);
    let has_seen = |id| fixture.topic.partition(0).expect("a partition").has_seen_producer(id);
    for sequence in [0, 2] {
        fixture.clock.advance(Duration::from_secs(25 * 3600));
        assert!(has_seen(1) && !has_seen(3));
        assert_eq!(fixture.send(&idempotent(2, 0, sequence)).error_code, 0);
    }
    assert!(has_seen(1));
}

#[test]
fn connection_remembers_a_bounded_number_of_failures_and_forgets_commits() {
    let (mut order, producer) = (ProduceOrder::default(), ProducerStamp { id: 1, epoch: 0, base_sequence: 0 });
    let mut remember = |index, outcome| order.remember(("t", [0; 16], index), producer, 1, outcome);
    assert!((0..40_000).all(|index| remember(index, PreviousBatch::Proposed(Default::default()))));
    assert!((0..40_000).any(|index| !remember(index, PreviousBatch::Rejected(NOT_LEADER_OR_FOLLOWER))));
}

#[test]
fn gap_is_retriable_until_the_same_batch_has_used_up_its_retries() {
    let (mut order, place) = (ProduceOrder::default(), ("t", [0; 16], 0));
    let mut is_retriable = |base_sequence: i32, expected: u64| {
        let producer = ProducerStamp { id: 1, epoch: 0, base_sequence };
        let latch = match order.take_previous(place, producer) {
            Some(PreviousBatch::Proposed(latch)) => latch,
            _ => FailureLatch::with_gap_retries(2),
        };
        let partition = TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 };
        let found = u64::from(base_sequence.unsigned_abs());
        let error = Error::OutOfOrderSequence { partition, producer_id: 1, expected, found };
        Completion::latched(latch.clone()).complete(Err((error, Vec::new())));
        let is_retriable = latch.sequence_after_gap().is_some();
        assert!(order.remember(place, producer, base_sequence + 1, PreviousBatch::Proposed(latch)));
        is_retriable
    };
    // The batches 5 and 6 are in flight together, and batch 4 never comes.
    for expected in [true, true, false] {
        assert_eq!([is_retriable(5, 4), is_retriable(6, 4)], [expected; 2]);
    }
    assert!(!is_retriable(1, 4), "a sequence from the past is no gap");
}

// ── Topic settings ──

#[test]
fn log_append_time_replaces_timestamps_and_a_duplicate_gets_the_first_time() {
    let fixture = Fixture::new(&[APPEND_TIME, ("message.timestamp.before.max.ms", "1")]);
    let batch = pack(&idempotent(1, 0, 0), Compression::Gzip);
    assert_eq!(fixture.send(&batch).log_append_time_ms, NOW);
    fixture.clock.advance(Duration::from_millis(10));
    let duplicate = fixture.send(&batch);
    assert_eq!((duplicate.base_offset, duplicate.log_append_time_ms), (0, NOW));
    let mut producer = fixture.topic.producer().expect("a producer");
    let old = || Record::new("v").partition(0).timestamp(Timestamp(3));
    producer.produce(old()).expect("sent");
    fixture.clock.advance(Duration::from_millis(10));
    drop(producer.produce_nowait(old()).expect("collected"));
    producer.flush().expect("sent");

    let all = [(0, NOW), (1, NOW), (2, NOW + 10), (3, NOW + 20)];
    assert_eq!(fixture.timestamps(Start::Earliest), all);
    assert_eq!(fixture.timestamps(Start::Timestamp(Timestamp(NOW + 1))), all[2..]);
    assert_eq!([0, 2, 3].map(|offset| fixture.header(offset).timestamp_type()), [TimestampType::LogAppendTime; 3]);
    let claimed = fixture.send(&with(plain(), ATTRIBUTES_AT, LOG_APPEND_TIME_BIT.to_be_bytes()));
    assert_eq!((claimed.error_code, claimed.record_errors.len()), (INVALID_TIMESTAMP, 2));
}

#[test]
fn with_create_time_only_a_duplicate_reports_a_time() {
    let (fixture, batch) = (Fixture::new(&[]), idempotent(1, 0, 0));
    assert_eq!([(); 2].map(|()| fixture.send(&batch).log_append_time_ms), [-1, 1001]);
}

#[test]
fn retention_counts_from_the_log_append_time() {
    let fixture = Fixture::new(&[APPEND_TIME, ("retention.ms", "60000")]);
    fixture.send(&plain());
    for (seconds, left) in [(59, 0..2), (2, 2..2)] {
        fixture.clock.advance(Duration::from_secs(seconds));
        fixture.broker.housekeep().expect("a pass");
        assert_eq!(fixture.topic.offsets(0).expect("there"), left);
    }
}

#[test]
fn compaction_keeps_the_log_append_time_and_the_codec() {
    let fixture = Fixture::new(&[
        APPEND_TIME,
        ("compression.type", "snappy"),
        ("cleanup.policy", "compact"),
        ("segment.ms", "1000"),
    ]);
    fixture.send(&plain());
    fixture.clock.advance(Duration::from_secs(2));
    fixture.send(&batch_by(ProducerStamp::NONE, &["c"]));
    fixture.broker.housekeep().expect("a pass");
    assert_eq!(fixture.timestamps(Start::Earliest), [(1, NOW), (2, NOW + 2000)]);
    assert_eq!(fixture.header(1).compression(), Compression::Snappy);
}

#[test]
fn every_batch_is_stored_with_the_topics_codec() {
    let all = || CODECS.into_iter().chain([Compression::None]);
    for (name, codec) in ["gzip", "snappy", "lz4", "zstd", "uncompressed"].into_iter().zip(all()) {
        let fixture = Fixture::new(&[("compression.type", name)]);
        for source in all() {
            let stored = fixture.stored(fixture.send(&pack(&plain(), source)).base_offset);
            let stored = BatchView::parse(&stored).expect("a batch");
            assert_eq!(stored.header().compression(), codec, "{source} to {name}");
            assert_eq!(inflate(&stored).expect("readable")[CRC_AT..], plain()[CRC_AT..], "{source} to {name}");
        }
        let mut producer = fixture.topic.producer().expect("a producer");
        producer.produce(Record::new("v").partition(0)).expect("sent");
        drop(producer.produce_nowait(Record::new("v").partition(0)).expect("collected"));
        producer.flush().expect("sent");
        assert_eq!([10, 11].map(|offset| fixture.header(offset).compression()), [codec; 2], "{name}");
    }
}

#[test]
fn gzip_level_takes_effect() {
    // RFC 1952: the ninth byte is 4 after the fastest compression, and 2 after the best.
    for (level, flag) in [("1", 4), ("-1", 0), ("9", 2)] {
        let fixture = Fixture::new(&[("compression.type", "gzip"), ("compression.gzip.level", level)]);
        fixture.send(&plain());
        assert_eq!(fixture.stored(0)[HEADER_LEN + 8], flag, "level {level}");
    }
}

#[test]
fn higher_zstd_level_stores_fewer_bytes() {
    let lines = Vec::from_iter(include_str!("../../../examples/data/flights.csv").lines().take(300));
    let sizes = ["-131072", "1", "15"].map(|level| {
        let fixture = Fixture::new(&[("compression.type", "zstd"), ("compression.zstd.level", level)]);
        fixture.send(&batch_by(ProducerStamp::NONE, &lines));
        // RFC 8878: the magic number of a frame.
        assert_eq!(fixture.stored(0)[HEADER_LEN..][..4], 0xFD2F_B528_u32.to_le_bytes(), "level {level}");
        fixture.stored(0).len()
    });
    assert!(sizes.is_sorted_by(|low, high| low > high), "{sizes:?}");
}

#[test]
fn size_limit_applies_after_recompression_but_fails_no_in_process_send() {
    let fixture = Fixture::new(&[("compression.type", "uncompressed"), ("max.message.bytes", "1024")]);
    let compressible = batch_by(ProducerStamp::NONE, &[&"x".repeat(2000)]);
    assert_eq!(fixture.send(&pack(&compressible, Compression::Gzip)).error_code, MESSAGE_TOO_LARGE);

    let fixture = Fixture::new(&[("compression.type", "gzip"), ("max.message.bytes", "1024")]);
    fixture.topic.producer().expect("a producer").produce(Record::new(&noise(936)).partition(0)).expect("sent");
    assert_eq!(fixture.header(0).compression(), Compression::None);
}

#[test]
fn named_producer_recognizes_its_compressed_records_after_a_crash() {
    let fs = Simulated::memory();
    let send = || {
        let fixture = Fixture::on(&fs, &[("compression.type", "zstd")]);
        let mut producer = fixture.topic.producer_builder().build_idempotent("loader").expect("a producer");
        let outcomes = [(); 2].map(|()| producer.produce(7, Record::new("v").partition(0)).expect("sent"));
        assert_eq!(
            (fixture.header(0).compression(), fixture.timestamps(Start::Earliest).len()),
            (Compression::Zstd, 1)
        );
        outcomes
    };
    assert!(matches!(send(), [SendOutcome::Now(_), SendOutcome::Before(Some(_))]));
    assert!(matches!(send(), [SendOutcome::Before(_), SendOutcome::Before(_)]));
}

#[test]
fn standalone_broker_satisfies_any_min_insync_replicas() {
    assert_eq!(Fixture::new(&[("min.insync.replicas", "3")]).send(&plain()).error_code, 0);
}

// ── Producer state ──

#[test]
fn describe_producers_follows_transactions_across_restarts() {
    let fs = Simulated::memory();
    let fixture = Fixture::on(&fs, &[]);
    fixture.send(&idempotent(1, 0, 0));
    fixture.append(transactional(2, 5, 0));
    fixture.append(transactional(2, 5, 2));
    let first = [1, 0, 1, 1001, -1, -1];
    assert_eq!(fixture.producers("t", 0), Ok(vec![first, [2, 5, 3, 1001, -1, 2]]));
    fixture.append(marker(2, 5, 0, Outcome::Committed));
    assert_eq!(fixture.producers("t", 0), Ok(vec![first, [2, 5, 3, 1001, 0, -1]]));
    fixture.append(transactional(2, 5, 4));
    fixture.broker.clone().close(Duration::from_secs(60)).expect("closed");
    drop(fixture);

    let fixture = Fixture::on(&fs, &[]);
    assert_eq!(fixture.producers("t", 0), Ok(vec![first, [2, 5, 5, 1001, 0, 7]]), "from the snapshot");
    assert_eq!(fixture.send(&idempotent(2, 5, 6)).error_code, INVALID_TXN_STATE, "its transaction is open");
    fixture.append(marker(2, 6, 0, Outcome::Aborted));
    drop(fixture);

    let fixture = Fixture::on(&fs, &[]);
    assert_eq!(fixture.producers("t", 0), Ok(vec![first, [2, 6, -1, 1001, 0, -1]]), "from the log");
    assert_eq!(fixture.send(&idempotent(2, 5, 6)).error_code, INVALID_PRODUCER_EPOCH, "the marker has fenced it");
    fixture.clock.advance(Duration::from_secs(86_400));
    assert_eq!(fixture.producers("t", 0), Ok(vec![]), "they have expired");
}

#[test]
fn describe_producers_checks_the_name_then_the_acl_then_the_partition() {
    let fixture = Fixture::new(&[]);
    assert_eq!(fixture.producers("t", 1), Ok(vec![]));
    assert_eq!([fixture.producers("t", 2), fixture.producers("u", 0)], [const { Err(UNKNOWN_TOPIC_OR_PARTITION) }; 2]);

    let broker = Broker::builder().in_memory().deny_by_default().open().expect("opens");
    let topic = broker.topic("t").create().expect("created");
    let allow = |operation| broker.acls().add([Acl::allow(Principal::anonymous(), operation, Resource::topic("t"))]);
    let fixture = Fixture { session: RequestContext::for_test(&broker), topic, broker: broker.clone(), ..fixture };
    allow(Operation::Write).expect("added");
    assert_eq!(fixture.producers("a b", 0), Err(INVALID_TOPIC_EXCEPTION));
    assert_eq!([fixture.producers("t", 0), fixture.producers("u", 0)], [const { Err(TOPIC_AUTHORIZATION_FAILED) }; 2]);
    let batches = [(0, &plain()[..]), (0, &transactional(1, 0, 0))];
    let request = ProduceRequest { transactional_id: Some("name".into()), ..produce_to("t", &batches) };
    assert_eq!(fixture.codes(request, 9), [TRANSACTIONAL_ID_AUTHORIZATION_FAILED; 2]);
    allow(Operation::Read).expect("added");
    assert_eq!(fixture.producers("t", 0), Ok(vec![]));
}
