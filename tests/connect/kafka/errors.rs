//! Errors that last for a while, and trouble with one topic among several.

use std::time::Duration;

use headwater::fault::ErrorCode;
use headwater::{Quota, QuotaEntity};

use super::*;
use crate::support::{alerts_until, records};

/// The codes that Kafka's `ProduceResponse`, `FetchResponse` and `MetadataResponse` document, and those that
/// `TransactionManager` handles for the other requests.
const SINK_ERRORS: [(Api, &[i16]); 4] = [
    (Api::Produce, &[-1, 2, 3, 6, 7, 10, 17, 18, 19, 20, 21, 29, 31, 32, 43, 45, 47, 56, 59, 76, 87]),
    (Api::Metadata, &[3, 5, 17, 29]),
    (Api::InitProducerId, &[14, 15, 16, 31]),
    (Api::ApiVersions, &[-1]),
];
const TRANSACTION_ERRORS: [(Api, &[i16]); 3] = [
    (Api::InitProducerId, &[14, 15, 16, 50, 51, 53, 90]),
    (Api::Produce, &[47, 48, 49, 53, 90, 120]),
    (Api::EndTxn, &[14, 15, 16, 47, 48, 49, 51, 53, 90]),
];
const SOURCE_ERRORS: [(Api, &[i16]); 3] = [
    (Api::Fetch, &[-1, 1, 2, 3, 6, 9, 29, 35, 56, 74, 75, 76, 100, 103]),
    (Api::Metadata, &[3, 5, 17, 29]),
    (Api::ListOffsets, &[-1, 3, 6, 29, 56, 78]),
];

/// Injects each error until the pipeline shows it, and checks the copy afterwards. `start` returns the pipeline and the
/// broker with the copy.
fn check_recovery(errors: &[(Api, &[i16])], start: impl Fn(&Hub, &Broker) -> (Pipeline, Broker) + Sync) {
    let check = |api, code| {
        let (hub, local) = (Hub::new(), broker());
        hub.inject(Fault::error(api, ErrorCode(code)).always());
        let (pipeline, copy) = start(&hub, &local);
        until("the error", || pipeline.status().error.is_some());
        hub.port.clear_faults();
        until("the recovery", || pipeline.wait_until_caught_up(LONG).is_ok() && pipeline.status().error.is_none());
        assert_eq!(stored(&copy, "t", 0), lines(0..20));
    };
    std::thread::scope(|scope| {
        for (api, code) in errors.iter().flat_map(|(api, codes)| codes.iter().map(|code| (*api, *code))) {
            let thread = std::thread::Builder::new().name(format!("error {code} of {api:?}"));
            thread.spawn_scoped(scope, move || check(api, code)).expect("a thread");
        }
    });
}

fn filled(broker: &Broker) -> &Broker {
    broker.topic("t").create().expect("a topic");
    fill(broker, 0, 0..20);
    broker
}

#[test]
fn sink_recovers_from_each_error() {
    check_recovery(&SINK_ERRORS, |hub, local| (forward(filled(local), hub.sink()), hub.broker.clone()));
}

#[test]
fn exactly_once_sink_recovers_from_each_error() {
    check_recovery(&TRANSACTION_ERRORS, |hub, local| {
        (forward(filled(local), hub.sink().exactly_once()), hub.broker.clone())
    });
}

#[test]
fn source_recovers_from_each_error() {
    check_recovery(&SOURCE_ERRORS, |hub, local| {
        filled(&hub.broker);
        (mirror(local, hub.source()), local.clone())
    });
}

fn add_other(broker: &Broker) {
    let topic = broker.topic("other").open_or_create().expect("a topic");
    topic.producer().expect("a producer").produce(numbered(0).as_record()).expect("sent");
}

#[track_caller]
fn until_problem(pipeline: &Pipeline, text: &str) {
    until(text, || {
        pipeline.status().error.is_some_and(|error| error.contains(text))
            && pipeline.status().state == PipelineState::Running
    });
}

#[test]
fn mirror_goes_on_while_one_topic_is_unreadable_deleted_or_replaced() {
    let (hub, local) = (Hub::new(), broker());
    add_other(filled(&hub.broker));
    let pipeline = mirror(&local, KafkaSource::new(hub.config(), ["t", "other"]));
    catch_up(&pipeline);
    let check = |problem: &str, end| {
        until_problem(&pipeline, problem);
        fill(&hub.broker, 0, end - 1..end);
        until("the healthy topic", || stored(&local, "t", 0) == lines(0..end));
        assert_ne!(pipeline.status().lag, Some(0));
    };
    hub.inject(Fault::error(Api::Fetch, ErrorCode::KAFKA_STORAGE_ERROR).topic("other").always());
    check("cannot read other-0", 21);
    hub.port.clear_faults();
    until("the recovery", || pipeline.status().error.is_none());
    hub.broker.delete_topic("other").unwrap();
    check("other does not exist", 22);
    add_other(&hub.broker);
    check("other was deleted and created again", 23);
    assert_eq!(records(&local, "other").len(), 1);
}

#[test]
fn sink_goes_on_while_one_topic_is_missing_or_refused() {
    let (hub, gateway) = (Hub::new(), broker());
    let mut alerts = gateway.alerts().unwrap();
    hub.broker.topic("t").create().unwrap();
    add_other(filled(&gateway));
    let sink = gateway.sink("out", Start::Earliest, hub.sink().create_topics(false));
    let pipeline = sink.topics(["t", "other"]).start().unwrap();
    until_problem(&pipeline, "cannot deliver other: the remote topic other does not exist");
    until("the healthy topic", || stored(&hub.broker, "t", 0) == lines(0..20));

    hub.inject(Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS).topic("other").always());
    hub.broker.topic("other").create().unwrap();
    until_problem(&pipeline, "cannot deliver other: records for other-0 were rejected");
    fill(&gateway, 0, 20..30);
    until("the healthy topic", || pipeline.status().lag == Some(1));
    hub.port.clear_faults();
    alerts_until(&mut alerts, "recovered");
    catch_up(&pipeline);
    assert_eq!((stored(&hub.broker, "t", 0), stored(&hub.broker, "other", 0)), (lines(0..30), lines(0..1)));
}

/// The backlog needs six seconds at the quota, and a transaction may take two.
#[test]
fn exactly_once_sink_shrinks_its_transactions_under_a_quota() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    let record = |number| OwnedRecord { value: Some(vec![b'x'; 1000]), ..numbered(number) };
    let quota = Quota { produce_bytes: Some(250_000), ..Quota::default() };
    hub.broker.quotas().set(QuotaEntity::Client(Some("headwater".into())), quota).unwrap();
    send(&gateway, 0, (0..1500).map(record));
    catch_up(&forward(&gateway, KafkaSink::new(hub.config().timeout(Duration::from_secs(1))).exactly_once()));
    assert_same(&stored(&hub.broker, "t", 0), &Vec::from_iter((0..1500).map(|number| line(&record(number)))));
}

#[test]
fn mirror_goes_on_while_one_topic_has_a_bad_record() {
    let (hub, local) = (Hub::new(), broker());
    add_other(filled(&hub.broker));
    let refuse_other = |topic: &str, record| if topic == "other" { Err("no good".into()) } else { Ok(Some(record)) };
    let mut alerts = local.alerts().unwrap();
    let source = local.source("in", KafkaSource::new(hub.config(), ["t", "other"]));
    let pipeline = source.transform(refuse_other).start().unwrap();
    until_problem(&pipeline, "other is not mirrored: ");
    fill(&hub.broker, 0, 20..21);
    until("the healthy topic", || stored(&local, "t", 0) == lines(0..21));
    let alerts = Vec::from_iter(std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).unwrap()));
    assert!(matches!(alerts[..], [headwater::Alert::PipelineWarning { .. }]), "{alerts:?}");
}
