//! Tests of fetch sessions. The expected values are those of Kafka's `FetchManager` and `FetchSessionCacheShard`.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::produce_fetch::{fetch_from, patient};
use super::transactions::{COMMITTED, Loader};
use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::fetch_session::{EVICTION_AGE, PARTITIONS_MAX, SESSION_PARTITIONS_MAX, SESSIONS_MAX};
use crate::kafka::handlers::fetch::fetch;
use crate::platform::time::Clock;
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::fetch_session::next_epoch;
use crate::wire::protocol::messages::fetch::{FetchRequest, FetchResponse, ForgottenTopic};

/// Creates a broker with topic `t`, which has three partitions.
fn broker() -> (Broker, Clock) {
    let clock = Clock::manual(Timestamp(0));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
    broker.topic("t").partitions(3).create().expect("a topic");
    (broker, clock)
}

fn send(broker: &Broker, partition: u32) {
    let mut producer = broker.topic("t").open().and_then(|topic| topic.producer()).expect("a producer");
    producer.produce(Record::new("a").partition(partition)).expect("sent");
}

fn asking(session_id: i32, session_epoch: i32, places: &[(i32, i64)]) -> FetchRequest<'static> {
    FetchRequest { session_id, session_epoch, max_wait_ms: 0, ..fetch_from("t", places) }
}

fn ask(context: &RequestContext, request: FetchRequest<'_>) -> FetchResponse<'static> {
    run(fetch(context, request, 12)).expect("a response")
}

/// Asks for a session with this many partitions, and returns its ID.
fn create(context: &RequestContext, partitions: usize) -> i32 {
    ask(context, asking(0, 0, &Vec::from_iter((0..).map(|partition| (partition, 0)).take(partitions)))).session_id
}

/// Returns each partition of a response as its index, error code and whether it has records.
fn listed(response: &FetchResponse<'_>) -> Vec<(i32, i16, bool)> {
    assert_eq!(response.error_code, 0);
    let all = response.responses.iter().flat_map(|topic| &topic.partitions);
    all.map(|data| (data.partition_index, data.error_code, !data.records.is_empty())).collect()
}

fn forgetting(partitions: &[i32], request: FetchRequest<'static>) -> FetchRequest<'static> {
    let topic = ForgottenTopic { topic: "t".into(), partitions: partitions.into(), ..Default::default() };
    FetchRequest { forgotten_topics_data: vec![topic], ..request }
}

#[test]
fn incremental_response_has_only_what_has_changed() {
    let (broker, _) = broker();
    let context = RequestContext::for_test(&broker);
    let full = ask(&context, asking(0, 0, &[(0, 0), (1, 0)]));
    assert_eq!(listed(&full), [(0, 0, false), (1, 0, false)]);
    let id = full.session_id;
    let idle = ask(&context, asking(id, 1, &[]));
    assert_eq!((idle.error_code, idle.session_id, idle.responses.len()), (0, id, 0));
    send(&broker, 1);
    assert_eq!(listed(&ask(&context, asking(id, 2, &[]))), [(1, 0, true)]);
    assert_eq!(listed(&ask(&context, asking(id, 3, &[]))), [(1, 0, true)], "the client has not moved on");
    assert_eq!(listed(&ask(&context, asking(id, 4, &[(1, 1), (2, 0)]))), [(2, 0, false)], "a new partition");
    broker.topic("t").open().unwrap().delete_records_before(1, 1).unwrap();
    let trimmed = ask(&context, asking(id, 5, &[]));
    assert_eq!((listed(&trimmed), trimmed.responses[0].partitions[0].log_start_offset), (vec![(1, 0, false)], 1));

    for epoch in [6, 7] {
        let places = if epoch == 6 { &[(0, 9)][..] } else { &[] };
        assert_eq!(listed(&ask(&context, asking(id, epoch, places))), [(0, code::OFFSET_OUT_OF_RANGE, false)]);
    }
    assert_eq!(listed(&ask(&context, asking(id, 8, &[(0, 0)]))), [(0, 0, false)], "the error has ended");

    send(&broker, 0);
    assert_eq!(listed(&ask(&context, forgetting(&[0], asking(id, 9, &[])))), []);
    assert_eq!(ask(&context, forgetting(&[1, 2], asking(id, 10, &[]))).session_id, 0, "an empty session is closed");
    assert_eq!(ask(&context, asking(id, 11, &[])).error_code, code::FETCH_SESSION_ID_NOT_FOUND);
}

#[test]
fn session_ids_and_epochs_are_checked() {
    let (broker, _) = broker();
    let context = RequestContext::for_test(&broker);
    let error = |id, epoch| ask(&context, asking(id, epoch, &[])).error_code;
    let id = create(&context, 1);
    assert_eq!([error(id, 2), error(id, -2)], [code::INVALID_FETCH_SESSION_EPOCH; 2]);
    assert_eq!(run(fetch(&context, asking(id, 1, &[]), 13)).unwrap().error_code, code::FETCH_SESSION_TOPIC_ID_ERROR);
    assert_eq!([error(id, 1), error(id, 1)], [0, code::INVALID_FETCH_SESSION_EPOCH]);

    let next = ask(&context, asking(id, 0, &[(0, 0)])).session_id;
    assert_eq!([error(id, 2), error(next, 1)], [code::FETCH_SESSION_ID_NOT_FOUND, 0]);
    assert_eq!(ask(&context, asking(next, -1, &[(0, 0)])).session_id, 0);
    assert_eq!(error(next, 2), code::FETCH_SESSION_ID_NOT_FOUND);
    assert_eq!(next_epoch(i32::MAX), 1);
}

#[test]
fn waiting_request_is_woken_by_an_unnamed_partition_unless_it_is_outdated() {
    let (broker, _) = broker();
    let (context, cx) = (patient(&broker), &mut Context::from_waker(Waker::noop()));
    let id = create(&context, 3);
    let waiting = |epoch| fetch(&context, FetchRequest { max_wait_ms: 60_000, ..asking(id, epoch, &[]) }, 12);
    let (mut old, mut new) = (pin!(waiting(1)), pin!(waiting(2)));
    assert!(old.as_mut().poll(cx).is_pending() && new.as_mut().poll(cx).is_pending());
    send(&broker, 2);
    let (Poll::Ready(Some(old)), Poll::Ready(Some(new))) = (old.poll(cx), new.poll(cx)) else { panic!("not woken") };
    assert_eq!((old.error_code, listed(&new)), (code::INVALID_FETCH_SESSION_EPOCH, vec![(2, 0, true)]));
}

#[test]
fn partitions_take_turns_when_responses_are_full() {
    let (broker, _) = broker();
    let context = RequestContext::for_test(&broker);
    let id = create(&context, 3);
    (0..3).for_each(|partition| send(&broker, partition));
    let served = |epoch| {
        let partitions = listed(&ask(&context, FetchRequest { max_bytes: 1, ..asking(id, epoch, &[]) }));
        Vec::from_iter(partitions.into_iter().filter(|it| it.2).map(|it| it.0))
    };
    assert_eq!([1, 2, 3, 4].map(served), [[0], [1], [2], [0]]);
}

#[test]
fn session_reports_a_new_last_stable_offset() {
    let (broker, _) = broker();
    let context = RequestContext::for_test(&broker);
    let mut loader = Loader::begin(&context);
    assert_eq!((loader.add(&context), loader.send(&context, &["a"])), (0, 0));
    let id = ask(&context, FetchRequest { isolation_level: COMMITTED, ..asking(0, 0, &[(0, 1)]) }).session_id;
    // Only the last stable offset differs between the two isolation levels.
    assert_eq!(ask(&context, asking(id, 1, &[])).responses[0].partitions[0].last_stable_offset, 1);
}

#[test]
fn session_by_id_does_not_follow_a_recreated_topic() {
    let (broker, _) = broker();
    let context = RequestContext::for_test(&broker);
    let topic_id = || broker.topic("t").open().unwrap().id().0.to_be_bytes();
    let by_id = |mut request: FetchRequest<'static>| {
        (request.topics[0].topic, request.topics[0].topic_id) = ("".into(), topic_id());
        run(fetch(&context, request, 13)).unwrap()
    };
    let (id, old) = (by_id(asking(0, 0, &[(0, 0)])).session_id, topic_id());
    broker.delete_topic("t").unwrap();
    broker.topic("t").create().unwrap();
    send(&broker, 0);
    assert_eq!(listed(&by_id(asking(id, 1, &[]))), [(0, code::UNKNOWN_TOPIC_ID, false)]);
    let forgotten_topics_data = vec![ForgottenTopic { topic_id: old, partitions: vec![0], ..Default::default() }];
    assert_eq!(listed(&by_id(FetchRequest { forgotten_topics_data, ..asking(id, 2, &[(0, 0)]) })), [(0, 0, true)]);
}

#[test]
fn session_is_authorized_at_every_fetch_and_belongs_to_its_principal() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    broker.topic("t").create().unwrap();
    broker.acls().add([Acl::allow(Principal::anonymous(), Operation::Read, Resource::topic("t"))]).unwrap();
    let context = RequestContext::for_test(&broker);
    let id = create(&context, 1);
    let other = context.other_connection(Principal::user("eve"));
    ask(&other, asking(id, -1, &[]));
    assert_eq!(ask(&other, asking(id, 1, &[])).error_code, code::FETCH_SESSION_ID_NOT_FOUND);
    send(&broker, 0);
    broker.acls().remove(|_| true).unwrap();
    assert_eq!(listed(&ask(&context, asking(id, 1, &[]))), [(0, code::TOPIC_AUTHORIZATION_FAILED, false)]);
}

#[test]
fn full_cache_evicts_only_disconnected_idle_or_smaller_sessions() {
    let (broker, clock) = broker();
    let context = RequestContext::for_test(&broker);
    let other = context.other_connection(Principal::anonymous());
    let mut ids = Vec::from_iter((1..SESSIONS_MAX).map(|_| create(&context, 2)));
    assert_eq!((create(&other, 3) > 0, create(&context, 3)), (true, 0));
    drop(other);
    ids.push(create(&context, 2));

    clock.advance(EVICTION_AGE + Duration::from_secs(1));
    let alive =
        |ids: &[i32], epoch| ids.iter().filter(|id| ask(&context, asking(**id, epoch, &[])).error_code == 0).count();
    assert_eq!(alive(&ids[1..], 1), SESSIONS_MAX - 1);
    assert_eq!((create(&context, 1) > 0, alive(&ids[..1], 1)), (true, 0), "the idle one is evicted");
    assert_eq!((create(&context, 2), create(&context, 3) > 0), (0, true));
    assert_eq!(alive(&ids[1..], 2), SESSIONS_MAX - 2);
}

#[test]
fn cached_partitions_are_limited() {
    let (broker, _) = broker();
    let context = RequestContext::for_test(&broker);
    assert_eq!(create(&context, SESSION_PARTITIONS_MAX + 1), 0);
    let grow = |id| ask(&context, asking(id, 1, &[(-1, 0), (-2, 0)])).error_code;
    assert_eq!(grow(create(&context, SESSION_PARTITIONS_MAX)), code::FETCH_SESSION_ID_NOT_FOUND);
    for _ in 1..PARTITIONS_MAX / SESSION_PARTITIONS_MAX {
        assert_ne!(create(&context, SESSION_PARTITIONS_MAX), 0);
    }
    let (large, small) = (create(&context, SESSION_PARTITIONS_MAX - 1), create(&context, 1));
    assert_eq!((large > 0, small > 0, create(&context, 1)), (true, true, 0));
    assert_eq!(grow(small), code::FETCH_SESSION_ID_NOT_FOUND);
}
