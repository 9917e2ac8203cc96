//! Tests of quotas over the Kafka protocol: throttling, rejection under a zero quota, and the admin APIs.

use std::borrow::Cow;
use std::time::Duration;

use crate::batch::ProducerStamp;
use crate::broker::Broker;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::platform::time::Clock;

use super::produce_fetch::{batch_by, fetch_from, produce_to};
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::fetch::fetch;
use crate::kafka::handlers::produce::produce;
use crate::kafka::handlers::quotas::{alter_client_quotas, describe_client_quotas};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::FetchResponse;
use crate::wire::protocol::messages::quotas::{
    AlterClientQuotasRequest, AlteredQuota, ComponentData, DescribeClientQuotasRequest, EntityData, OpData,
};

fn broker() -> (Clock, Broker) {
    let clock = Clock::manual(Timestamp(1_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("opens");
    broker.topic("t").create().expect("new");
    (clock, broker)
}

fn produced(session: &RequestContext, bytes: &[u8]) -> i16 {
    let answer = run(produce(session, produce_to("t", &[(0, bytes)]), 9)).expect("an answer");
    answer.responses[0].partition_responses[0].error_code
}

#[test]
fn producer_over_quota_is_served_then_throttled() {
    let (clock, broker) = broker();
    let batch = batch_by(ProducerStamp::NONE, &["a value of some length"]);
    let quota = Quota { produce_bytes: Some(batch.len() as u64), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Client(Some("test".into())), quota).expect("set");
    // Each request has its own context.
    let first = RequestContext::for_test(&broker);
    assert_eq!((produced(&first, &batch), first.pause()), (0, Duration::ZERO), "what a second allows");
    let second = RequestContext::for_test(&broker);
    assert_eq!((produced(&second, &batch), second.pause()), (0, Duration::from_secs(1)));
    clock.advance(Duration::from_secs(1));
    broker.quotas().set(QuotaEntity::Topic(None), Quota { produce_bytes: Some(0), ..quota }).expect("set");
    assert_eq!(produced(&RequestContext::for_test(&broker), &batch), error_code::POLICY_VIOLATION);
    assert_eq!(broker.topic("t").open().expect("there").offsets(0).expect("there"), 0..2);
}

#[test]
fn fetch_over_quota_returns_only_throttle_time() {
    let (clock, broker) = broker();
    broker.topic("t").open().and_then(|t| t.producer()).expect("there").produce(Record::new("v")).expect("sent");
    let quota = Quota { fetch_bytes: Some(1), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Principal(None), quota).expect("set");
    let ask = || -> (FetchResponse<'static>, Duration) {
        let session = RequestContext::for_test(&broker);
        let answer = run(fetch(&session, fetch_from("t", &[(0, 0)]), 11)).expect("an answer");
        (answer, session.pause())
    };
    let (answer, pause) = ask();
    let bytes = answer.responses[0].partitions[0].records.len();
    assert_eq!(pause, Duration::from_secs(bytes as u64 - 1), "a batch always comes whole");
    let (answer, pause) = ask();
    assert!(answer.responses.is_empty() && !pause.is_zero(), "{answer:?}");
    clock.advance(pause);
    assert_eq!(ask().0.responses.len(), 1);

    broker.quotas().set(QuotaEntity::Principal(None), Quota { fetch_bytes: Some(0), ..quota }).expect("set");
    let code = ask().0.responses[0].partitions[0].error_code;
    assert_eq!(code, error_code::TOPIC_AUTHORIZATION_FAILED, "clients tell their users of this one");
}

fn part(kind: &'static str, name: Option<&'static str>) -> EntityData<'static> {
    EntityData { entity_type: kind.into(), entity_name: name.map(Cow::Borrowed), ..Default::default() }
}

fn limit(key: &'static str, value: f64) -> OpData<'static> {
    OpData { key: key.into(), value: value.to_bits().cast_signed(), ..Default::default() }
}

fn alter(broker: &Broker, entity: Vec<EntityData<'static>>, ops: Vec<OpData<'static>>) -> i16 {
    let entries = vec![AlteredQuota { entity, ops, ..Default::default() }];
    let request = AlterClientQuotasRequest { entries, ..Default::default() };
    run(alter_client_quotas(&RequestContext::for_test(broker), request, 1)).expect("an answer").entries[0].error_code
}

#[test]
fn admin_clients_change_single_limits_and_find_them_again() {
    let (_, broker) = broker();
    let alice = || vec![part("user", Some("alice"))];
    assert_eq!(alter(&broker, alice(), vec![limit("producer_byte_rate", 1000.0)]), 0);
    assert_eq!(alter(&broker, alice(), vec![limit("consumer_byte_rate", 2000.0)]), 0);
    let both = vec![part("client-id", None), part("user", Some("alice"))];
    assert_eq!(alter(&broker, both, vec![limit("request_rate", 5.0)]), 0);
    let quotas = broker.quotas().list().expect("ours");
    assert_eq!(quotas[0].1, Quota { produce_bytes: Some(1000), fetch_bytes: Some(2000), requests: None });

    let found = |match_type: i8, name: Option<&'static str>, strict: bool| {
        let entity_type = "user".into();
        let match_name = name.map(Cow::Borrowed);
        let components = vec![ComponentData { entity_type, match_type, match_name, ..Default::default() }];
        let request = DescribeClientQuotasRequest { components, strict, ..Default::default() };
        let answer = run(describe_client_quotas(&RequestContext::for_test(&broker), request, 1)).expect("an answer");
        answer.entries.map(|entries| entries.iter().map(|entry| entry.values.len()).collect::<Vec<_>>())
    };
    assert_eq!(found(0, Some("alice"), false), Some(vec![2, 1]));
    assert_eq!(found(2, None, true), Some(vec![2]), "strictly, users alone");
    assert_eq!(found(0, Some("bob"), false), Some(vec![]));
    assert_eq!(found(0, None, false), None, "an exact match has a name");

    let gone = |key: &'static str| OpData { remove: true, ..limit(key, 0.0) };
    assert_eq!(alter(&broker, alice(), vec![gone("producer_byte_rate"), gone("consumer_byte_rate")]), 0);
    assert_eq!(broker.quotas().list().expect("ours").len(), 1);
}

#[test]
fn invalid_quota_is_rejected() {
    let (_, broker) = broker();
    let user = || vec![part("user", None)];
    for (entity, op) in [
        (user(), limit("request_percentage", 200.0)),
        (user(), limit("producer_byte_rate", 0.5)),
        (user(), limit("producer_byte_rate", -1.0)),
        (user(), limit("producer_byte_rate", f64::NAN)),
        (user(), limit("request_rate", 0.0)),
        (vec![part("user", Some(""))], limit("producer_byte_rate", 1.0)),
        (vec![part("ip", Some("10.0.0.7"))], limit("producer_byte_rate", 1.0)),
        (vec![part("topic", Some("a/b"))], limit("producer_byte_rate", 1.0)),
        (vec![part("user", None), part("user", None)], limit("producer_byte_rate", 1.0)),
        (Vec::new(), limit("producer_byte_rate", 1.0)),
    ] {
        let case = format!("{entity:?} {op:?}");
        assert_eq!(alter(&broker, entity, vec![op]), error_code::INVALID_REQUEST, "{case}");
    }
    assert!(broker.quotas().list().expect("ours").is_empty());
}

#[test]
fn fetch_gets_at_most_ten_seconds_of_quota() {
    let (_, broker) = broker();
    let mut producer = broker.topic("t").open().and_then(|t| t.producer()).expect("there");
    (0..40).for_each(|_| _ = producer.produce(Record::new(&[7; 500])).expect("sent"));
    let quota = Quota { fetch_bytes: Some(1000), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Client(None), quota).expect("set");
    let session = RequestContext::for_test(&broker);
    let response = run(fetch(&session, fetch_from("t", &[(0, 0)]), 11)).expect("a response");
    let bytes = response.responses[0].partitions[0].records.len();
    assert!((9_000..=10_000).contains(&bytes) && session.pause() <= Duration::from_secs(10), "{bytes} bytes");
}

#[test]
fn alteration_rejects_duplicate_key_and_ignores_removal_of_unknown_one() {
    let (_, broker) = broker();
    let code = |ops| alter(&broker, vec![part("user", None)], ops);
    assert_eq!(code(vec![limit("producer_byte_rate", 1.0), limit("producer_byte_rate", 2.0)]), 42);
    assert_eq!(code(vec![OpData { remove: true, ..limit("request_percentage", 0.0) }]), 0);
    assert_eq!(code(vec![limit("producer_byte_rate", i64::MAX as f64)]), 0);
}

#[test]
fn ip_filter_matches_nothing_and_excludes_other_types() {
    let (_, broker) = broker();
    let code = |kinds: &[&'static str]| {
        let any = |kind: &&'static str| ComponentData {
            entity_type: (*kind).into(),
            match_type: 2,
            match_name: None,
            ..Default::default()
        };
        let request = DescribeClientQuotasRequest { components: kinds.iter().map(any).collect(), ..Default::default() };
        run(describe_client_quotas(&RequestContext::for_test(&broker), request, 1)).expect("a response").error_code
    };
    assert_eq!([code(&["ip"]), code(&["ip", "user"]), code(&[""]), code(&["other"])], [0, 42, 42, 35]);
}
