//! Tests of DescribeTransactions, ListTransactions and WriteTxnMarkers. The expected values follow Kafka's
//! `TransactionCoordinator`, `TransactionStateManager` and `ProducerAppendInfo`.

use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::types::Timestamp;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;

use super::transactions::{COMMITTED, Loader, read};
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::txn_admin::{describe_transactions, list_transactions, write_txn_markers};
use crate::kafka::txn::coordinator::Transactions;
use crate::kafka::txn::metadata::TransactionState;
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::messages::transactions::{
    DescribeTransactionsRequest, ListTransactionsRequest, TransactionState as Described,
};
use crate::wire::protocol::messages::txn_markers::{
    WriteTxnMarkersRequest, WriteTxnMarkersRequestWritableTxnMarker as Marker,
    WriteTxnMarkersRequestWritableTxnMarkerTopic as MarkerTopic,
};

const START: i64 = 1_000_000;

fn open() -> (Broker, RequestContext, Clock) {
    let clock = Clock::manual(Timestamp(START));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("opens");
    broker.topic("t").partitions(2).create().expect("created");
    let session = RequestContext::for_test(&broker);
    (broker, session, clock)
}

fn describe(session: &RequestContext, name: &str) -> Described<'static> {
    let request = DescribeTransactionsRequest { transactional_ids: vec![name.into()], ..Default::default() };
    run(describe_transactions(session, request, 0)).expect("an answer").transaction_states.remove(0)
}

fn list(session: &RequestContext, request: ListTransactionsRequest<'_>) -> Vec<String> {
    let listed = run(list_transactions(session, request, 2)).expect("an answer");
    assert_eq!(listed.error_code, 0);
    listed.transaction_states.iter().map(|it| it.transactional_id.to_string()).collect()
}

fn marker(loader: Loader, partition: i32) -> Marker<'static> {
    let topics = vec![MarkerTopic { name: "t".into(), partition_indexes: vec![partition], ..Default::default() }];
    Marker { producer_id: loader.id, producer_epoch: loader.epoch, topics, ..Default::default() }
}

fn write(session: &RequestContext, marker: Marker<'_>) -> i16 {
    let request = WriteTxnMarkersRequest { markers: vec![marker], ..Default::default() };
    run(write_txn_markers(session, request, 2)).expect("an answer").markers[0].topics[0].partitions[0].error_code
}

#[test]
fn description_follows_the_transaction() {
    let (_broker, session, clock) = open();
    let codes = ["a", ""].map(|name| describe(&session, name).error_code);
    assert_eq!(codes, [code::TRANSACTIONAL_ID_NOT_FOUND, code::INVALID_REQUEST]);
    let loader = Loader::named(&session, "a");
    let summary = || {
        let it = describe(&session, "a");
        assert_eq!((it.error_code, it.producer_id, it.transaction_timeout_ms), (0, loader.id, 60_000));
        let topics: Vec<_> = it.topics.iter().map(|topic| format!("{}{:?}", topic.topic, topic.partitions)).collect();
        (it.transaction_state.into_owned(), it.producer_epoch, it.transaction_start_time_ms, topics.concat())
    };
    assert_eq!(summary(), ("Empty".into(), 0, -1, String::new()));
    assert_eq!(loader.add(&session), 0);
    clock.advance(Duration::from_secs(1));
    assert_eq!(summary(), ("Ongoing".into(), 0, START, "t[0]".into()));
    assert_eq!(loader.end(&session, true), 0);
    assert_eq!(summary(), ("CompleteCommit".into(), 0, START, String::new()));
    assert_eq!(loader.add(&session), 0);
    clock.advance(Duration::from_secs(61));
    assert_eq!(summary(), ("CompleteAbort".into(), 1, START + 1000, String::new()));
}

#[test]
fn list_applies_each_filter() {
    let (_broker, session, clock) = open();
    let all = ListTransactionsRequest::default;
    assert_eq!(list(&session, all()), [""; 0]);
    let [_idle, old, young] = ["idle", "job-1", "job-22"].map(|name| Loader::named(&session, name));
    for loader in [old, young] {
        assert_eq!(loader.add(&session), 0);
        clock.advance(Duration::from_secs(1));
    }
    assert_eq!(list(&session, all()), ["idle", "job-1", "job-22"]);
    let states = |states: &[&'static str]| ListTransactionsRequest {
        state_filters: states.iter().map(|it| (*it).into()).collect(),
        ..all()
    };
    assert_eq!(list(&session, states(&["Ongoing"])), ["job-1", "job-22"]);
    let listed = run(list_transactions(&session, states(&["ongoing", "Dead"]), 2)).expect("an answer");
    assert_eq!((listed.unknown_state_filters, listed.transaction_states.len()), (vec!["ongoing".into()], 0));
    assert_eq!(list(&session, ListTransactionsRequest { producer_id_filters: vec![young.id], ..all() }), ["job-22"]);
    // An ID without a transaction has the start time -1, so it passes the duration filter.
    assert_eq!(list(&session, ListTransactionsRequest { duration_filter: 1000, ..all() }), ["idle", "job-1"]);
    let matching =
        |pattern: &'static str| ListTransactionsRequest { transactional_id_pattern: Some(pattern.into()), ..all() };
    assert_eq!(list(&session, matching(r"job-\d")), ["job-1"]);
    assert_eq!(list(&session, matching("")).len(), 3);
    let invalid = run(list_transactions(&session, matching("("), 2)).expect("an answer");
    assert_eq!(invalid.error_code, code::INVALID_REGULAR_EXPRESSION);
}

#[test]
fn abort_marker_ends_the_whole_transaction_and_fences_its_producer() {
    let (broker, session, _) = open();
    Loader::named(&session, "a");
    let mut loader = Loader::named(&session, "a");
    assert_eq!((loader.add(&session), loader.send(&session, &["a"]), loader.end(&session, true)), (0, 0, 0));
    assert_eq!((loader.add(&session), loader.send(&session, &["no"])), (0, 0));
    for (marker, expected) in [
        (Marker { producer_epoch: loader.epoch - 1, ..marker(loader, 0) }, code::INVALID_PRODUCER_EPOCH),
        (Marker { transaction_version: 2, ..marker(loader, 0) }, code::INVALID_PRODUCER_EPOCH),
        (Marker { coordinator_epoch: -1, ..marker(loader, 0) }, code::TRANSACTION_COORDINATOR_FENCED),
        (Marker { transaction_result: true, ..marker(loader, 0) }, code::INVALID_REQUEST),
        (Marker { producer_id: loader.id + 1000, ..marker(loader, 0) }, 0),
        (marker(loader, 1), 0),
        (marker(loader, 2), code::UNKNOWN_TOPIC_OR_PARTITION),
    ] {
        assert_eq!(write(&session, marker.clone()), expected, "{marker:?}");
        assert_eq!(describe(&session, "a").transaction_state, "Ongoing", "{marker:?}");
    }
    assert_eq!([write(&session, marker(loader, 0)), write(&session, marker(loader, 0))], [0, 0]);
    assert_eq!(loader.end(&session, true), code::PRODUCER_FENCED);

    let mut loader = Loader::named(&session, "a");
    assert_eq!((loader.add(&session), loader.send(&session, &["b"])), (0, 0));
    Transactions::open(&broker).expect("loaded").decide("a", TransactionState::Committing);
    assert_eq!((write(&session, marker(loader, 0)), loader.end(&session, true)), (code::INVALID_TXN_STATE, 0));
    assert_eq!(read(&session, COMMITTED), ["a", "b"]);
}

#[test]
fn clients_see_and_abort_only_what_they_may() {
    let (broker, session, _) = open();
    let [a, _b] = ["a", "b"].map(|name| Loader::named(&session, name));
    assert_eq!(a.add(&session), 0);
    let allow = |operation, resource| {
        broker.acls().add([Acl::allow(Principal::anonymous(), operation, resource)]).expect("added")
    };
    allow(Operation::Describe, Resource::transactional_id("a"));
    assert_eq!(list(&session, ListTransactionsRequest::default()), ["a"]);
    assert_eq!(describe(&session, "b").error_code, code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
    let described = describe(&session, "a");
    assert_eq!((&*described.transaction_state, described.topics.len()), ("Ongoing", 0));
    assert_eq!(write(&session, marker(a, 0)), code::CLUSTER_AUTHORIZATION_FAILED);
    allow(Operation::Alter, Resource::CLUSTER);
    assert_eq!(write(&session, marker(a, 0)), 0);
    assert_eq!(describe(&session, "a").transaction_state, "CompleteAbort");
}
