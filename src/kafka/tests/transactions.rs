//! Tests of transactions across restarts, timeouts and producer fencing.
//!
//! They guard against visible aborted records, invisible committed records, and partitions on which consumers are
//! stuck.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::batch::header::{ATTRIBUTES_AT, CRC_AT, TRANSACTIONAL_BIT, crc_of, put_field};
use crate::batch::{BatchView, ProducerStamp};
use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::{Acks, CleanupPolicy, OpenMode, Start, TopicConfig};
use crate::common::record::Record;
use crate::common::types::{Timestamp, TopicId, TopicName};
use crate::log::isolation::IsolationLevel;
use crate::platform::fs::Simulated;
use crate::platform::fs::simulated::{Fault, FaultKind};
use crate::platform::time::Clock;

use super::produce_fetch::{batch_by, broker, fetch_from, patient, produce_to};
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::fetch::fetch;
use crate::kafka::handlers::init_producer_id::init_producer_id;
use crate::kafka::handlers::list_offsets::list_offsets;
use crate::kafka::handlers::offset_commit::offset_fetch;
use crate::kafka::handlers::produce::produce;
use crate::kafka::handlers::transactions::{add_offsets_to_txn, add_partitions_to_txn, end_txn, txn_offset_commit};
use crate::kafka::txn::coordinator::Transactions;
use crate::kafka::txn::metadata::TransactionState;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::FetchRequest;
use crate::wire::protocol::messages::group_offsets::{OffsetFetchRequest, OffsetFetchRequestTopic};
use crate::wire::protocol::messages::offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use crate::wire::protocol::messages::produce::ProduceRequest;
use crate::wire::protocol::messages::producers::InitProducerIdRequest;
use crate::wire::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
    EndTxnRequest, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

const NAME: &str = "loader";

/// A transactional producer for one partition, as a client library would implement it.
#[derive(Clone, Copy)]
pub(super) struct Loader {
    pub(super) name: &'static str,
    pub(super) id: i64,
    pub(super) epoch: i16,
    sequence: i32,
}

fn name() -> Cow<'static, str> {
    Cow::Borrowed(NAME)
}

impl Loader {
    pub(super) fn begin(session: &RequestContext) -> Self {
        Self::named(session, NAME)
    }

    pub(super) fn named(session: &RequestContext, name: &'static str) -> Self {
        let transactional_id = Some(name.into());
        let request = InitProducerIdRequest { transactional_id, transaction_timeout_ms: 60_000, ..Default::default() };
        let begun = run(init_producer_id(session, request, 4)).expect("an answer");
        assert_eq!(begun.error_code, 0);
        Self { name, id: begun.producer_id, epoch: begun.producer_epoch, sequence: 0 }
    }

    /// Adds partition 0 to the transaction, and returns the error code.
    pub(super) fn add(&self, session: &RequestContext) -> i16 {
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.name.into(),
            v3_and_below_producer_id: self.id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                name: Cow::Borrowed("t"),
                partitions: vec![0],
                ..Default::default()
            }],
            ..Default::default()
        };
        let added = run(add_partitions_to_txn(session, request, 3)).expect("an answer");
        added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    }

    /// Adds the offsets of group `g` to the transaction, and returns the error code.
    pub(super) fn add_offsets(&self, session: &RequestContext) -> i16 {
        let request = AddOffsetsToTxnRequest {
            transactional_id: self.name.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            group_id: Cow::Borrowed("g"),
            ..Default::default()
        };
        run(add_offsets_to_txn(session, request, 3)).expect("an answer").error_code
    }

    /// Sends a batch, and returns the error code.
    pub(super) fn send(&mut self, session: &RequestContext, values: &[&str]) -> i16 {
        let stamp = ProducerStamp { id: self.id, epoch: self.epoch, base_sequence: self.sequence };
        let mut bytes = batch_by(stamp, values);
        put_field(&mut bytes, ATTRIBUTES_AT, TRANSACTIONAL_BIT.to_be_bytes());
        let crc = crc_of(&bytes);
        put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
        let request = ProduceRequest { transactional_id: Some(self.name.into()), ..produce_to("t", &[(0, &bytes)]) };
        let answer = run(produce(session, request, 9)).expect("an answer");
        let code = answer.responses[0].partition_responses[0].error_code;
        if code == 0 {
            self.sequence += values.len() as i32;
        }
        code
    }

    pub(super) fn end(&self, session: &RequestContext, committed: bool) -> i16 {
        let (producer_id, producer_epoch) = (self.id, self.epoch);
        let request = EndTxnRequest {
            transactional_id: self.name.into(),
            producer_id,
            producer_epoch,
            committed,
            ..Default::default()
        };
        run(end_txn(session, request, 3)).expect("an answer").error_code
    }

    /// Sends EndTxn in version 5, and returns the next producer ID and epoch, or the error code.
    fn end_and_bump(&self, session: &RequestContext, committed: bool) -> Result<(i64, i16), i16> {
        let (transactional_id, producer_id, producer_epoch) = (self.name.into(), self.id, self.epoch);
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed, ..Default::default() };
        let ended = run(end_txn(session, request, 5)).expect("an answer");
        let next = (ended.producer_id, ended.producer_epoch);
        assert!(ended.error_code == 0 || next == (-1, -1), "{ended:?}");
        if ended.error_code == 0 { Ok(next) } else { Err(ended.error_code) }
    }

    /// Sends InitProducerId with the current producer ID and epoch, and returns the error code and the new epoch.
    fn renew(&self, session: &RequestContext) -> (i16, i16) {
        let request = InitProducerIdRequest {
            transactional_id: Some(self.name.into()),
            producer_id: self.id,
            producer_epoch: self.epoch,
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        let begun = run(init_producer_id(session, request, 4)).expect("an answer");
        (begun.error_code, begun.producer_epoch)
    }

    /// Runs a complete transaction with one batch.
    pub(super) fn load(&mut self, session: &RequestContext, values: &[&str], committed: bool) {
        assert_eq!((self.add(session), self.send(session, values), self.end(session, committed)), (0, 0, 0));
    }
}

/// Returns the values that a Kafka consumer with this isolation level would read.
pub(super) fn read(session: &RequestContext, isolation_level: i8) -> Vec<String> {
    let request = FetchRequest { isolation_level, ..fetch_from("t", &[(0, 0)]) };
    let mut response = run(fetch(session, request, 12)).expect("an answer");
    let answer = response.responses.remove(0).partitions.remove(0);
    assert_eq!(answer.error_code, 0);
    let mut aborted = answer.aborted_transactions.unwrap_or_default();
    let bytes = answer.records.to_vec();
    let (mut rest, mut hidden, mut values) = (&bytes[..], BTreeSet::new(), Vec::new());
    while !rest.is_empty() {
        let batch = BatchView::parse(rest).expect("whole batches");
        rest = &rest[batch.bytes().len()..];
        let header = *batch.header();
        aborted.retain(|one| {
            let is_later = one.first_offset.unsigned_abs() > header.last_offset();
            is_later || !hidden.insert(one.producer_id)
        });
        if header.is_control() {
            if is_abort(batch.bytes()) {
                hidden.remove(&header.producer_id);
            }
        } else if header.attributes & TRANSACTIONAL_BIT == 0 || !hidden.contains(&header.producer_id) {
            let texts =
                batch.records().map(|record| String::from_utf8_lossy(record.expect("sane").value()).into_owned());
            values.extend(texts);
        }
    }
    values
}

/// Returns whether a control batch is an abort marker: it ends with the key `0 0 0 0` and a six-byte value.
fn is_abort(batch: &[u8]) -> bool {
    // Key length, key, value length, value, count of headers.
    batch.ends_with(&[8, 0, 0, 0, 0, 12, 0, 0, 0, 0, 0, 0, 0])
}

const ALL: i8 = 0;
pub(super) const COMMITTED: i8 = 1;

#[test]
fn stream_of_plain_records_keeps_its_place_among_transactions() {
    let broker = Broker::builder().in_memory().clock(Clock::manual(Timestamp(1_000))).open().expect("opens");
    let topic = broker.topic("t").create().expect("created");
    let mut producer = topic.producer_builder().acks(Acks::Appended).build().expect("a producer");
    let mut stream = |values: [&str; 2]| values.map(|value| producer.produce(Record::new(value)).expect("sent").offset);
    let session = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&session);
    assert_eq!(stream(["a", "b"]), [0, 1]);
    assert_eq!((loader.add(&session), loader.send(&session, &["no"])), (0, 0));
    assert_eq!(stream(["c", "d"]), [3, 4]);
    assert_eq!(read(&session, COMMITTED), ["a", "b"]);
    assert_eq!(loader.end(&session, false), 0);
    assert_eq!(stream(["e", "f"]), [6, 7]);
    assert_eq!(read(&session, COMMITTED), ["a", "b", "c", "d", "e", "f"]);
}

#[test]
fn read_committed_sees_committed_and_never_aborted_records() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&session);
    loader.load(&session, &["a", "b"], true);
    loader.load(&session, &["no"], false);
    assert_eq!((loader.add(&session), loader.send(&session, &["c"])), (0, 0));
    // Records after the start of an open transaction are hidden, even those of other producers.
    broker.topic("t").and_send("plain");
    assert_eq!(read(&session, COMMITTED), ["a", "b"]);
    assert_eq!(read(&session, ALL), ["a", "b", "no", "c", "plain"]);
    assert_eq!(latest(&session, COMMITTED), 5);
    assert_eq!(latest(&session, ALL), 7);
    assert_eq!((loader.end(&session, true), loader.end(&session, true)), (0, 0), "a retry succeeds too");
    assert_eq!(loader.end(&session, false), error_code::INVALID_TXN_STATE);
    assert_eq!(read(&session, COMMITTED), ["a", "b", "c", "plain"]);
    assert_eq!(latest(&session, COMMITTED), 8);

    // An in-process consumer skips the markers and the aborted record, and reaches the end of the log.
    let topic = broker.topic("t").open().expect("opens");
    let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
    let mut count = 0;
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        count += batch.len();
    }
    assert_eq!((count, consumer.lag()), (4, 0));
}

trait AndSend {
    fn and_send(self, value: &str);
}

impl AndSend for crate::broker::topic::builder::TopicBuilder {
    fn and_send(self, value: &str) {
        let topic = self.open().expect("opens");
        topic.producer().expect("a producer").produce(Record::new(value)).map(drop).expect("sent");
    }
}

fn latest(session: &RequestContext, isolation_level: i8) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp: -1, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: Cow::Borrowed("t"), partitions, ..Default::default() }];
    let request = ListOffsetsRequest { isolation_level, topics, ..Default::default() };
    run(list_offsets(session, request, 7)).expect("an answer").topics[0].partitions[0].offset
}

/// Kafka's `UnifiedLog` raises the first unstable offset to the log start.
#[test]
fn last_stable_offset_is_not_below_the_log_start() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&session);
    assert_eq!((loader.add(&session), loader.send(&session, &["a"]), loader.send(&session, &["b", "c"])), (0, 0, 0));
    let topic = broker.topic("t").open().unwrap();
    topic.delete_records_before(0, 1).unwrap();
    let request = FetchRequest { isolation_level: COMMITTED, ..fetch_from("t", &[(0, 1)]) };
    let data = run(fetch(&session, request, 12)).unwrap().responses.remove(0).partitions.remove(0);
    assert_eq!((data.log_start_offset, data.last_stable_offset, data.high_watermark, data.records.len()), (1, 1, 3, 0));
    assert_eq!(latest(&session, COMMITTED), 1);

    let mut consumer = topic.consumer(Start::Latest).isolation_level(IsolationLevel::ReadCommitted).build().unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_none());
    assert_eq!((consumer.positions()[0].1, loader.end(&session, true)), (1, 0));
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().map(|batch| batch.len()), Some(2));
}

#[test]
fn transactional_write_outside_transaction_is_rejected() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let mut nobody = Loader { name: NAME, id: 5, epoch: 0, sequence: 0 };
    assert_eq!(nobody.add(&session), error_code::INVALID_PRODUCER_ID_MAPPING);
    assert_eq!(nobody.send(&session, &["x"]), error_code::INVALID_TXN_STATE);
    let mut loader = Loader::begin(&session);
    assert_eq!(loader.send(&session, &["x"]), error_code::INVALID_TXN_STATE, "before AddPartitionsToTxn");
    assert_eq!(loader.end(&session, true), error_code::INVALID_TXN_STATE);
    assert_eq!(loader.add_offsets(&session), 0);
    assert_eq!(loader.send(&session, &["x"]), error_code::INVALID_TXN_STATE, "it is open, but not there");
    loader.load(&session, &["a"], true);
    assert_eq!(loader.send(&session, &["x"]), error_code::INVALID_TXN_STATE, "after its end");
    assert_eq!(loader.add(&session), 0);

    let mut successor = Loader::begin(&session);
    assert!(successor.id == loader.id && successor.epoch > loader.epoch);
    assert_eq!(loader.add(&session), error_code::PRODUCER_FENCED);
    assert_eq!(loader.send(&session, &["x"]), error_code::INVALID_PRODUCER_EPOCH);
    assert_eq!(loader.end(&session, true), error_code::PRODUCER_FENCED);
    successor.load(&session, &["b"], true);
    assert_eq!(read(&session, COMMITTED), ["a", "b"]);
}

#[test]
fn open_transaction_is_aborted_on_timeout() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("opens");
    broker.topic("t").create().expect("created");
    let session = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&session);
    assert_eq!((loader.add(&session), loader.send(&session, &["lost"])), (0, 0));
    broker.topic("t").and_send("plain");
    clock.advance(Duration::from_millis(59_999));
    assert_eq!(read(&session, COMMITTED), [""; 0]);
    clock.advance(Duration::from_millis(1));
    assert_eq!(read(&session, COMMITTED), ["plain"]);
    assert_eq!(loader.end(&session, true), error_code::PRODUCER_FENCED, "it is too late");
    assert_eq!(loader.renew(&session), (0, loader.epoch + 1), "no other producer has taken over");
}

#[test]
fn open_and_decided_transactions_survive_restart() {
    let machine = Simulated::new(7);
    let open = |machine: &Simulated| {
        let builder = Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0);
        builder.open().expect("opens")
    };
    let first = open(&machine);
    first.topic("t").create().expect("created");
    let session = RequestContext::for_test(&first);
    let mut loader = Loader::begin(&session);
    loader.load(&session, &["no"], false);
    loader.load(&session, &["a"], true);
    assert_eq!((loader.add(&session), loader.send(&session, &["b"])), (0, 0));

    // Crash while the transaction is open.
    let machine = machine.crash(1);
    let second = open(&machine);
    let session = RequestContext::for_test(&second);
    assert_eq!(read(&session, COMMITTED), ["a"]);
    assert_eq!((loader.send(&session, &["c"]), loader.end(&session, true)), (0, 0), "it goes on");
    assert_eq!(read(&session, COMMITTED), ["a", "b", "c"]);

    // Crash right after a decision, before any marker is written.
    for (value, stage) in [("d", TransactionState::Committing), ("never", TransactionState::Aborting)] {
        assert_eq!((loader.add(&session), loader.send(&session, &[value])), (0, 0));
        Transactions::open(session.broker()).expect("they are").decide(NAME, stage);
        if stage == TransactionState::Committing {
            assert_eq!(loader.add(&session), error_code::CONCURRENT_TRANSACTIONS);
            assert_eq!(loader.end(&session, false), error_code::INVALID_TXN_STATE);
            assert_eq!(loader.end(&session, true), 0, "a retry completes the transaction");
        }
    }
    assert_eq!(read(&session, COMMITTED), ["a", "b", "c", "d"]);
    let third = open(&machine.crash(2));
    let session = RequestContext::for_test(&third);
    assert_eq!(read(&session, COMMITTED), ["a", "b", "c", "d"]);
    loader.load(&session, &["e"], true);
    assert_eq!(read(&session, COMMITTED), ["a", "b", "c", "d", "e"]);
}

#[test]
fn offsets_commit_atomically_with_transaction() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    broker.topic("t").and_send("read");
    let loader = Loader::begin(&session);
    let commit = |committed_offset| {
        let (producer_id, producer_epoch) = (loader.id, loader.epoch);
        let (transactional_id, group_id) = (name(), Cow::Borrowed("g"));
        assert_eq!(loader.add_offsets(&session), 0);
        let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
        let topics = vec![TxnOffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
        let request = TxnOffsetCommitRequest {
            transactional_id,
            group_id,
            producer_id,
            producer_epoch,
            topics,
            ..Default::default()
        };
        run(txn_offset_commit(&session, request, 3)).expect("an answer").topics[0].partitions[0].error_code
    };
    let committed = |require_stable| {
        let topics =
            vec![OffsetFetchRequestTopic { name: "t".into(), partition_indexes: vec![0], ..Default::default() }];
        let request =
            OffsetFetchRequest { group_id: "g".into(), topics: Some(topics), require_stable, ..Default::default() };
        let answer = run(offset_fetch(&session, request, 7)).expect("an answer");
        let partition = &answer.topics[0].partitions[0];
        (partition.error_code, partition.committed_offset)
    };
    assert_eq!(commit(1), 0);
    assert_eq!((committed(false), committed(true)), ((0, -1), (error_code::UNSTABLE_OFFSET_COMMIT, -1)));
    assert_eq!(loader.end(&session, false), 0);
    assert_eq!(committed(true), (0, -1));
    assert_eq!((commit(1), loader.end(&session, true)), (0, 0));
    assert_eq!(committed(true), (0, 1));
}

#[test]
fn decided_transaction_is_completed_by_next_request() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("opens");
    broker.topic("t").create().expect("created");
    let session = RequestContext::for_test(&broker);
    let coordinator = Transactions::open(session.broker()).expect("they are");
    let mut loader = Loader::begin(&session);
    assert_eq!((loader.add(&session), loader.send(&session, &["a"])), (0, 0));
    coordinator.decide(NAME, TransactionState::Committing);
    loader = Loader::begin(&session);
    assert_eq!(read(&session, COMMITTED), ["a"], "the next producer completed it");
    assert_eq!((loader.add(&session), loader.send(&session, &["b"])), (0, 0));
    coordinator.decide(NAME, TransactionState::Committing);
    assert_eq!(read(&session, COMMITTED), ["a"]);
    clock.advance(Duration::from_secs(60));
    assert_eq!(read(&session, COMMITTED), ["a", "b"], "a fetch completed it after the timeout");
}

#[test]
fn changelog_rewrite_preserves_transaction_state() {
    let fs = Simulated::memory();
    let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("opens");
    let first = open();
    first.topic("t").create().expect("created");
    let session = RequestContext::for_test(&first);
    let mut loader = Loader::begin(&session);
    loader.load(&session, &["a"], true);
    loader.load(&session, &["no"], false);
    // Each transaction writes three records, so the changelog fills a segment and is rewritten twice.
    for _ in 0..4_400 {
        assert_eq!((loader.add(&session), loader.end(&session, true)), (0, 0));
    }
    let changelog = first.registry().topic(
        &TopicName::new("__transaction_state").expect("a name"),
        OpenMode::Open,
        &TopicConfig::default(),
    );
    let held = changelog.expect("it is there").offsets(0).expect("one partition");
    assert!(held.start > 0, "{held:?}");
    drop(session);
    first.close(Duration::from_secs(5)).expect("closed");
    let second = open();
    let session = RequestContext::for_test(&second);
    loader.load(&session, &["b"], true);
    assert_eq!(read(&session, COMMITTED), ["a", "b"]);
}

#[test]
fn deleted_topic_does_not_block_transaction_end() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&session);
    assert_eq!((loader.add(&session), loader.send(&session, &["a"])), (0, 0));
    broker.delete_topic("t").expect("deleted");
    assert_eq!(loader.end(&session, true), 0);
    let coordinator = Transactions::open(session.broker()).expect("they are");
    assert_eq!(coordinator.stable_end((TopicId(0), 0), 9), 9);
}

#[test]
fn fetch_waiting_before_first_transaction_sees_no_open_records() {
    let broker = broker();
    let session = patient(&broker);
    let request = FetchRequest { isolation_level: COMMITTED, ..fetch_from("t", &[(0, 0)]) };
    let mut waiting = pin!(fetch(&session, request, 12));
    let mut cx = Context::from_waker(Waker::noop());
    assert!(waiting.as_mut().poll(&mut cx).is_pending());
    let mut loader = Loader::begin(&session);
    assert_eq!((loader.add(&session), loader.send(&session, &["no"])), (0, 0));
    assert!(waiting.as_mut().poll(&mut cx).is_pending(), "it was given what may be aborted");
    assert_eq!(loader.end(&session, false), 0);
    let Poll::Ready(Some(answer)) = waiting.as_mut().poll(&mut cx) else { panic!("no answer after its end") };
    let aborted = answer.responses[0].partitions[0].aborted_transactions.clone().expect("a list");
    assert_eq!(aborted.iter().map(|one| (one.producer_id, one.first_offset)).collect::<Vec<_>>(), [(loader.id, 0)]);
}

/// A transaction's first offset is persisted, but the records that other producers wrote before it may not be.
#[test]
fn transaction_stays_open_after_crash_shortens_log() {
    let machine = Simulated::new(7);
    let open = |machine: &Simulated| {
        let builder = Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0);
        builder.open().expect("opens")
    };
    let first = open(&machine);
    let id = first.topic("t").create().expect("created").id();
    let session = RequestContext::for_test(&first);
    for _ in 0..3 {
        let records = batch_by(ProducerStamp::NONE, &["not on the disk"]);
        let request = ProduceRequest { acks: 1, ..produce_to("t", &[(0, &records)]) };
        assert_eq!(
            run(produce(&session, request, 9)).expect("an answer").responses[0].partition_responses[0].error_code,
            0
        );
    }
    let mut loader = Loader::begin(&session);
    assert_eq!(loader.add(&session), 0);

    let machine = machine.crash(0);
    // While the partition cannot be opened, neither its end nor the transaction's pending offsets are known.
    machine.on_operation(move |machine, operation| {
        if operation.path.to_string_lossy().contains(&format!("{id}-0")) {
            machine.fail(Fault::once(FaultKind::Emfile).only(operation.kind));
        }
    });
    let second = open(&machine);
    let session = RequestContext::for_test(&second);
    let request = OffsetFetchRequest { group_id: "g".into(), require_stable: true, ..Default::default() };
    assert_eq!(run(offset_fetch(&session, request, 7)).expect("an answer").error_code, error_code::NOT_COORDINATOR);
    machine.on_operation(|_, _| {});
    machine.heal();
    assert_eq!(read(&session, ALL), [""; 0], "the cut took nothing");
    assert_eq!(loader.send(&session, &["no"]), 0, "it goes on");
    assert_eq!(read(&session, COMMITTED), [""; 0], "it is not committed yet");
    assert_eq!(loader.end(&session, false), 0);
    loader.load(&session, &["a"], true);
    loader.load(&session, &["b"], true);
    assert_eq!(read(&session, COMMITTED), ["a", "b"]);
}

#[test]
fn transaction_completes_after_topic_becomes_available() {
    let machine = Simulated::memory();
    let open = || Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).open().expect("opens");
    let first = open();
    let id = first.topic("t").create().expect("created").id();
    let session = RequestContext::for_test(&first);
    let mut loader = Loader::begin(&session);
    assert_eq!((loader.add(&session), loader.send(&session, &["no"])), (0, 0));
    Transactions::open(session.broker()).expect("they are").decide(NAME, TransactionState::Aborting);
    drop(session);
    first.close(Duration::from_secs(5)).expect("closed");

    let is_broken = Arc::new(AtomicBool::new(true));
    let (broken, dir) = (Arc::clone(&is_broken), format!("{id}-0"));
    machine.on_operation(move |machine, operation| {
        // SeqCst: a test's switch.
        if broken.load(Ordering::SeqCst) && operation.path.to_string_lossy().contains(&dir) {
            machine.fail(Fault::once(FaultKind::Emfile).only(operation.kind));
        }
    });
    let second = open();
    let session = RequestContext::for_test(&second);
    Transactions::open(session.broker()).expect("the journal can be read");
    is_broken.store(false, Ordering::SeqCst); // SeqCst: a test's switch
    machine.heal();
    assert_eq!(read(&session, COMMITTED), [""; 0], "an aborted record counts");
    loader = Loader::begin(&session);
    loader.load(&session, &["a"], true);
    assert_eq!(read(&session, COMMITTED), ["a"]);
}

#[test]
fn init_producer_id_retry_succeeds_only_for_same_producer() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let renew = |loader: &Loader| loader.renew(&session);
    let fenced = (error_code::PRODUCER_FENCED, -1);
    let loader = Loader::begin(&session);
    // Renew with an open transaction, and without one.
    assert_eq!(loader.add(&session), 0);
    let (code, epoch) = renew(&loader);
    assert_eq!((code, epoch), (0, loader.epoch + 1));
    assert_eq!(renew(&loader), (0, epoch), "it has had no answer");
    let loader = Loader { epoch, ..loader };
    let (code, epoch) = renew(&loader);
    assert_eq!((code, renew(&loader)), (0, (0, epoch)));

    // Now the producer has received the response.
    let renewed = Loader { epoch, ..loader };
    assert_eq!(renewed.add(&session), 0);
    assert_eq!(renew(&loader), fenced);
    assert_eq!(renewed.end(&session, true), 0);
    // Another producer takes over the transactional ID.
    Loader::begin(&session);
    assert_eq!(renew(&renewed), fenced);
}

/// Kafka's log cleaner removes aborted records first and their marker later. A client that is told of an aborted
/// transaction hides that producer's batches until it sees the marker.
#[test]
fn aborted_transaction_is_reported_only_with_its_data_and_pruned_with_its_marker() {
    let (machine, clock) = (Simulated::new(7), Clock::manual(Timestamp(1_000_000)));
    let open = |machine: &Simulated| {
        Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).clock(clock.clone()).open()
    };
    let broker = open(&machine).expect("opens");
    let hour = Duration::from_secs(3600);
    let config = TopicConfig {
        cleanup_policy: CleanupPolicy::Compact,
        segment_age: hour,
        delete_retention: hour,
        min_dirty_percent: 0,
        ..TopicConfig::default()
    };
    let topic = broker.topic("t").config(config).create().expect("created");
    let send = |key: &str| topic.producer().expect("a producer").produce(Record::new(key).key(key)).expect("sent");
    let session = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&session);
    send("first");
    loader.load(&session, &["no"], false);
    loader.load(&session, &["a"], true);
    // This consumer still holds the segment from before the compaction.
    let slow = topic.consumer(Start::Earliest).isolation_level(IsolationLevel::ReadCommitted).max_poll_records(1);
    let mut slow = slow.build().expect("a consumer");
    assert!(slow.poll(Duration::ZERO).expect("a poll").is_some());

    let aborted = |broker: &Broker| Transactions::open(broker).expect("they are").aborted((topic.id(), 0), 0..9).len();
    let mut counts = Vec::new();
    for _ in 0..4 {
        send("last");
        clock.advance(2 * hour);
        broker.housekeep().expect("a pass");
        assert_eq!(read(&session, COMMITTED)[..2], ["first", "a"]);
        counts.push(aborted(&broker));
    }
    assert_eq!((counts[0], counts[3]), (1, 0), "{counts:?}");
    let next = slow.poll(Duration::ZERO).expect("a poll").expect("a record");
    assert_eq!(next.iter().next().map(|record| record.value()), Some(&b"a"[..]));
    assert_eq!(aborted(&open(&machine.crash(0)).expect("opens")), 0);
}

/// The expected values follow the table for version 2 in Kafka's `TransactionCoordinator`.
#[test]
fn end_txn_version_5_bumps_the_epoch_and_recognizes_retries() {
    const INVALID: Result<(i64, i16), i16> = Err(error_code::INVALID_TXN_STATE);
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let first = Loader::begin(&session);
    let at = |epoch| Loader { epoch, ..first };
    let end = |epoch, committed| at(epoch).end_and_bump(&session, committed);
    assert_eq!((end(0, true), end(0, false)), (INVALID, Ok((first.id, 1))), "Empty");
    assert_eq!((end(0, false), end(0, true), end(1, true)), (Ok((first.id, 1)), INVALID, INVALID), "CompleteAbort");
    assert_eq!((at(1).add(&session), at(1).send(&session, &["a"])), (0, 0));
    assert_eq!((end(0, false), end(1, true)), (Err(error_code::PRODUCER_FENCED), Ok((first.id, 2))), "Ongoing");
    assert_eq!((end(1, true), end(1, false), end(2, true)), (Ok((first.id, 2)), INVALID, INVALID), "CompleteCommit");
    assert_eq!(at(1).add(&session), error_code::PRODUCER_FENCED);
    assert_eq!(end(2, false), Ok((first.id, 3)));
    assert_eq!(read(&session, COMMITTED), ["a"]);
}

#[test]
fn exhausted_epoch_gives_a_new_producer_id() {
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let coordinator = Transactions::open(session.broker()).expect("they are");
    let exhausted = || {
        let loader = Loader { epoch: i16::MAX - 1, ..Loader::begin(&session) };
        coordinator.set_epoch(NAME, loader.epoch);
        assert_eq!(loader.add(&session), 0);
        loader
    };
    let loader = exhausted();
    let (id, epoch) = loader.end_and_bump(&session, true).expect("committed");
    assert!(id != loader.id && epoch == 0, "{id} {epoch}");
    assert_eq!(loader.end_and_bump(&session, true), Ok((id, 0)), "a retry");
    Loader { id, epoch, ..loader }.load(&session, &["a"], true);
    let loader = exhausted();
    assert_eq!([loader.renew(&session), loader.renew(&session)], [(0, 0); 2]);
    assert_eq!(loader.add(&session), error_code::INVALID_PRODUCER_ID_MAPPING);
}

/// Sends AddPartitionsToTxn for partition 0 of each topic, and returns the error codes, or that of the whole request.
fn add_topics(session: &RequestContext, loader: Loader, names: &[&str], verify_only: bool, version: i16) -> Vec<i16> {
    let topic = |name: &&str| AddPartitionsToTxnTopic {
        name: name.to_string().into(),
        partitions: vec![0],
        ..Default::default()
    };
    let topics: Vec<_> = names.iter().map(topic).collect();
    let request = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: loader.name.into(),
        v3_and_below_producer_id: loader.id,
        v3_and_below_producer_epoch: loader.epoch,
        v3_and_below_topics: topics.clone(),
        transactions: vec![AddPartitionsToTxnTransaction {
            transactional_id: loader.name.into(),
            producer_id: loader.id,
            producer_epoch: loader.epoch,
            verify_only,
            topics,
            ..Default::default()
        }],
        ..Default::default()
    };
    let added = run(add_partitions_to_txn(session, request, version)).expect("an answer");
    let topics = added.results_by_transaction.iter().flat_map(|it| &it.topic_results);
    let codes =
        topics.chain(&added.results_by_topic_v3_and_below).map(|it| it.results_by_partition[0].partition_error_code);
    if added.error_code == 0 { codes.collect() } else { vec![added.error_code] }
}

#[test]
fn add_partitions_checks_in_kafkas_order() {
    use error_code::{OPERATION_NOT_ATTEMPTED, TOPIC_AUTHORIZATION_FAILED, UNKNOWN_TOPIC_OR_PARTITION as UNKNOWN};
    let broker = broker();
    let session = RequestContext::for_test(&broker);
    let loader = Loader::begin(&session);
    let codes = add_topics(&session, loader, &["t", "gone", "bad name", "", "__consumer_offsets"], false, 3);
    assert_eq!(codes, [OPERATION_NOT_ATTEMPTED, UNKNOWN, UNKNOWN, UNKNOWN, TOPIC_AUTHORIZATION_FAILED]);
    let unnamed = Loader { name: "", ..loader };
    let codes = [unnamed.add(&session), unnamed.add_offsets(&session), unnamed.end(&session, true)];
    assert_eq!(codes, [error_code::INVALID_REQUEST; 3]);

    broker.topic("u").create().expect("created");
    assert_eq!(add_topics(&session, loader, &["t"], false, 4), [0]);
    for _ in 0..2 {
        assert_eq!(add_topics(&session, loader, &["t", "u"], true, 4), [0, error_code::TRANSACTION_ABORTABLE]);
    }
}

#[test]
fn transactional_id_is_authorized_first_and_broker_versions_need_cluster_action() {
    const DENIED: i16 = error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
    let broker = Broker::builder().in_memory().deny_by_default().open().expect("opens");
    broker.topic("t").create().expect("created");
    let session = RequestContext::for_test(&broker);
    let loader = Loader { name: NAME, id: 5, epoch: -1, sequence: 0 };
    assert_eq!([loader.renew(&session).0, loader.add(&session), loader.add_offsets(&session)], [DENIED; 3]);
    assert_eq!(add_topics(&session, loader, &["t", "t"], false, 4), [error_code::CLUSTER_AUTHORIZATION_FAILED]);
    broker
        .acls()
        .add([Acl::allow(Principal::anonymous(), Operation::ClusterAction, Resource::CLUSTER)])
        .expect("added");
    let session = RequestContext::for_test(&broker);
    assert_eq!(add_topics(&session, loader, &["t"], false, 4), [error_code::INVALID_PRODUCER_ID_MAPPING]);
}
