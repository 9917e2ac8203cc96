//! The sink, with Headwater's listener as the remote cluster.

use std::time::Duration;

use headwater::connect::kafka::{Compression, KafkaConfig, KafkaSink};
use headwater::connect::{OnBadRecord, Pipeline, Sink};
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{Broker, CleanupPolicy, OwnedRecord, Start, Timestamp};

use super::*;
use crate::support::{alerts_until, failure, header, records};

fn with_dead_letters(gateway: &Broker, sink: KafkaSink) -> Pipeline {
    let builder = gateway.sink("out", Start::Earliest, sink).topics(["t"]);
    builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started")
}

/// Returns the numbers of the dead letters, in order.
fn dead_numbers(gateway: &Broker) -> Vec<u64> {
    records(gateway, "dead").iter().map(|it| header(it, "n").expect("a header").parse().expect("a number")).collect()
}

fn both_modes(test: impl Fn(&Hub, KafkaSink)) {
    for mode in [std::convert::identity, KafkaSink::exactly_once] {
        let hub = Hub::new();
        test(&hub, mode(hub.sink()));
    }
}

#[test]
fn missing_topic_is_created_like_the_local_one() {
    let (hub, gateway) = (Hub::new(), broker());
    gateway.topic("t").partitions(3).cleanup_policy(CleanupPolicy::Compact).create().unwrap();
    fill(&gateway, 0, 0..20);
    fill(&gateway, 2, 20..40);
    finish(&forward(&gateway, hub.sink().topic_prefix("plant.")));
    assert_eq!([0, 1, 2].map(|at| stored(&hub.broker, "plant.t", at)), [lines(0..20), vec![], lines(20..40)]);
    let config = hub.broker.topic("plant.t").open().unwrap().config().expect("known");
    assert_eq!((config.partitions, config.cleanup_policy), (3, CleanupPolicy::Compact));
}

#[test]
fn sink_that_may_not_create_waits_for_the_topic() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    fill(&gateway, 0, 0..3);
    let sink = || hub.sink().topic("all").create_topics(false);
    assert_has(&sink().check("out").unwrap_err().to_string(), &["all does not exist", "create it"]);
    let pipeline = forward(&gateway, sink());
    until_retrying(&pipeline, "all does not exist");
    hub.broker.topic("all").create().unwrap();
    finish(&pipeline);
    assert_eq!(stored(&hub.broker, "all", 0), lines(0..3));
    sink().check("out").unwrap();
}

#[test]
fn origin_header_names_the_local_record() {
    let (hub, gateway) = (Hub::new(), broker_with(2));
    fill(&gateway, 1, 0..12);
    finish(&forward(&gateway, hub.sink().origin_header()));
    let id = gateway.topic("t").open().unwrap().id();
    let expected: Vec<_> = (0..12).map(|at| format!("{} hw-origin=t/{id}/1/{at}", line(&numbered(at)))).collect();
    assert_eq!(stored(&hub.broker, "t", 1), expected);
}

#[test]
fn keyless_records_of_a_partition_stay_together() {
    let (hub, gateway) = (Hub::new(), broker_with(4));
    hub.broker.topic("t").partitions(2).create().unwrap();
    let keyless: Vec<_> = (0..9).map(|number| OwnedRecord { key: None, ..numbered(number) }).collect();
    send(&gateway, 3, keyless.clone());
    finish(&forward(&gateway, hub.sink()));
    assert_eq!(stored(&hub.broker, "t", 1), keyless.iter().map(line).collect::<Vec<_>>());
}

/// The response is lost, and the outage lasts longer than the sink's own retries, so the runtime repeats the records.
#[test]
fn outage_after_a_lost_response_causes_no_duplicates() {
    both_modes(|hub, sink| {
        let gateway = broker_with(2);
        fill(&gateway, 0, 0..10);
        let pipeline = forward(&gateway, sink);
        catch_up(&pipeline);
        hub.inject(Fault::drop_response(Api::Produce).always());
        send(&gateway, 0, (10..40).map(large));
        fill(&gateway, 1, 0..100);
        until("two attempts", || pipeline.status().errors >= 2);
        hub.port.clear_faults();
        finish(&pipeline);
        assert_same(&stored(&hub.broker, "t", 0), &[lines(0..10), large_lines(10..40)].concat());
        assert_same(&stored(&hub.broker, "t", 1), &lines(0..100));
    });
}

/// The codes are among those that Kafka's `Errors.java` marks as retriable and that a broker sends for a produced batch.
#[test]
fn order_survives_errors_among_pipelined_requests() {
    both_modes(|hub, sink| {
        let gateway = broker_with(1);
        let pipeline = forward(&gateway, sink);
        let codes = [2, 6, 7, 19, 56].map(|code| Fault::error(Api::Produce, ErrorCode(code)));
        let others =
            [Fault::disconnect(Api::Produce), Fault::drop_response(Api::Produce), Fault::leader_change("t", 0)];
        let mut end = 0;
        for fault in codes.into_iter().chain(others) {
            // The first request is served, so that the failing one has others behind it.
            hub.inject(Fault::delay(Api::Produce, Duration::from_millis(1)));
            hub.inject(fault);
            send(&gateway, 0, (end..end + 30).map(large));
            end += 30;
            catch_up(&pipeline);
            hub.port.wait_for_faults(LONG).unwrap();
        }
        assert_same(&stored(&hub.broker, "t", 0), &large_lines(0..end));
    });
}

/// A broker accepts any sequence number from a new producer, so a second batch must not overtake a refused first one.
#[test]
fn refused_first_batch_is_not_overtaken() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    send(&gateway, 0, (0..40).map(large));
    hub.inject(Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS));
    finish(&forward(&gateway, hub.sink()));
    assert_same(&stored(&hub.broker, "t", 0), &large_lines(0..40));
}

#[test]
fn producer_that_the_broker_has_forgotten_gets_a_new_id() {
    both_modes(|hub, sink| {
        let gateway = broker_with(1);
        let pipeline = forward(&gateway, sink);
        for (at, code) in (0..).zip([ErrorCode::UNKNOWN_PRODUCER_ID, ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER]) {
            fill(&gateway, 0, 20 * at..20 * at + 10);
            catch_up(&pipeline);
            hub.inject(Fault::error(Api::Produce, code));
            hub.inject(Fault::delay(Api::InitProducerId, Duration::from_millis(1)));
            fill(&gateway, 0, 20 * at + 10..20 * at + 20);
            hub.port.wait_for_faults(LONG).unwrap();
            catch_up(&pipeline);
        }
        assert_eq!(stored(&hub.broker, "t", 0), lines(0..40));
    });
}

#[test]
fn stop_does_not_wait_for_a_silent_broker() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    hub.inject(Fault::delay(Api::Produce, Duration::from_secs(600)));
    fill(&gateway, 0, 0..3);
    let pipeline = forward(&gateway, KafkaSink::new(hub.config().timeout(Duration::from_secs(400))));
    hub.port.wait_for_faults(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
}

#[test]
fn silent_broker_times_out_without_duplicates() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    hub.inject(Fault::delay(Api::Produce, Duration::from_secs(600)));
    fill(&gateway, 0, 0..3);
    finish(&forward(&gateway, KafkaSink::new(hub.config().timeout(Duration::from_secs(1)))));
    assert_eq!(stored(&hub.broker, "t", 0), lines(0..3));
}

/// The transaction commits, but the pipeline ends without learning that. Only the remote offsets tell the next run.
#[test]
fn exactly_once_continues_at_the_remote_offsets() {
    // So many partitions need more than one group.
    let (hub, gateway) = (Hub::new(), broker_with(70));
    fill(&gateway, 0, 0..10);
    fill(&gateway, 69, 10..20);
    hub.inject(Fault::drop_response(Api::EndTxn).after(Duration::from_secs(600)).always());
    let pipeline = forward(&gateway, hub.sink().exactly_once());
    until("the commit", || hub.broker.topic("t").open().is_ok() && stored(&hub.broker, "t", 69).len() == 10);
    pipeline.stop(LONG).unwrap();
    assert_eq!(pipeline.status().records, 0);
    hub.port.clear_faults();
    fill(&gateway, 69, 20..30);
    finish(&forward(&gateway, hub.sink().exactly_once()));
    assert_eq!([0, 69].map(|at| stored(&hub.broker, "t", at)), [lines(0..10), lines(10..30)]);
}

#[test]
fn exactly_once_survives_a_failure_at_each_step() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    let (pipeline, mut end) = (forward(&gateway, hub.sink().exactly_once()), 0);
    for api in [Api::AddPartitionsToTxn, Api::Produce, Api::AddOffsetsToTxn, Api::TxnOffsetCommit, Api::EndTxn] {
        let errors = [ErrorCode::NOT_COORDINATOR, ErrorCode::PRODUCER_FENCED].map(|code| Fault::error(api, code));
        for fault in errors.into_iter().chain([Fault::drop_response(api), Fault::drop_response(api).times(3)]) {
            hub.inject(fault);
            fill(&gateway, 0, end..end + 5);
            end += 5;
            catch_up(&pipeline);
            hub.port.clear_faults();
        }
    }
    assert_same(&stored(&hub.broker, "t", 0), &lines(0..end));
}

#[test]
fn exactly_once_outlives_its_remote_offsets_and_obeys_a_reset() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    let sink = || hub.sink().exactly_once();
    fill(&gateway, 0, 0..10);
    finish(&forward(&gateway, sink()));
    // This deletes the group's offsets, as their expiry would.
    hub.broker.delete_topic("headwater-offsets").unwrap();
    fill(&gateway, 0, 10..20);
    let mut alerts = gateway.alerts().unwrap();
    finish(&forward(&gateway, sink()));
    alerts_until(&mut alerts, "as after their expiry");
    gateway.sink("out", Start::Earliest, sink()).topics(["t"]).reset(Start::Offset(15)).unwrap();
    finish(&forward(&gateway, sink()));
    finish(&forward(&gateway, sink()));
    assert_eq!(stored(&hub.broker, "t", 0), lines((0..20).chain(15..20)));
}

#[test]
fn gateways_with_the_same_settings_do_not_fence_each_other() {
    let (hub, gateways) = (Hub::new(), [broker_with(1), broker_with(1)]);
    let pipelines = gateways.each_ref().map(|gateway| forward(gateway, hub.sink().exactly_once()));
    for number in 0..4 {
        fill(&gateways[number as usize % 2], 0, number..number + 1);
        catch_up(&pipelines[number as usize % 2]);
    }
    assert_eq!((stored(&hub.broker, "t", 0), pipelines.map(|it| it.status().errors)), (lines(0..4), [0, 0]));
}

/// Guards against this: a forwarder stalls when its local topic is created again, because the offsets start at zero.
#[test]
fn recreated_local_topic_is_forwarded_from_its_start() {
    both_modes(|hub, sink| {
        let gateway = broker_with(1);
        fill(&gateway, 0, 0..10);
        let pipeline = forward(&gateway, sink);
        catch_up(&pipeline);
        gateway.delete_topic("t").unwrap();
        gateway.topic("t").create().unwrap();
        fill(&gateway, 0, 10..13);
        finish(&pipeline);
        assert_eq!(stored(&hub.broker, "t", 0), lines(0..13));
    });
}

/// Guards against this: a forwarder stalls when the remote topic is deleted, or created again with fewer partitions.
#[test]
fn recreated_remote_topic_does_not_stall() {
    both_modes(|hub, sink| {
        let gateway = broker_with(2);
        fill(&gateway, 1, 0..10);
        let pipeline = forward(&gateway, sink);
        catch_up(&pipeline);
        hub.broker.delete_topic("t").unwrap();
        fill(&gateway, 1, 10..20);
        catch_up(&pipeline);
        assert_eq!(stored(&hub.broker, "t", 1), lines(10..20));
        hub.broker.delete_topic("t").unwrap();
        hub.broker.topic("t").partitions(1).create().unwrap();
        fill(&gateway, 1, 20..30);
        finish(&pipeline);
        assert_eq!(stored(&hub.broker, "t", 0), lines(20..30));
    });
}

/// Guards against this: an oversized record stalls a forwarder. It must be a bad record, whereas an oversized batch is split.
#[test]
fn oversized_record_is_bad_and_oversized_batch_is_split() {
    both_modes(|hub, sink| {
        let gateway = broker_with(1);
        hub.broker.topic("t").max_message_bytes(20_000).create().unwrap();
        let bad = [0, 700, 701, 2999];
        send(&gateway, 0, (0..3000).map(|number| if bad.contains(&number) { large(number) } else { numbered(number) }));
        finish(&with_dead_letters(&gateway, sink));
        assert_same(&stored(&hub.broker, "t", 0), &lines((0..3000).filter(|number| !bad.contains(number))));
        assert_eq!(dead_numbers(&gateway), bad);
        assert_has(&header(&records(&gateway, "dead")[0], "hw-error").unwrap(), &["max.message.bytes is 20000"]);
    });
}

/// A broker closes the connection without an error code if a record exceeds even its limit for requests.
#[test]
fn record_larger_than_a_request_is_bad() {
    let (hub, gateway) = (broker_with(1), broker());
    let port = hub.port().max_request_bytes(2 << 20).listen("127.0.0.1:0").unwrap();
    gateway.topic("t").max_message_bytes(4 << 20).create().unwrap();
    send(&gateway, 0, [numbered(0), OwnedRecord { value: Some(vec![0; 3 << 20]), ..numbered(1) }, numbered(2)]);
    finish(&with_dead_letters(&gateway, KafkaSink::new(KafkaConfig::new([port.addr()]))));
    assert_eq!((stored(&hub, "t", 0), dead_numbers(&gateway)), (lines([0, 2]), vec![1]));
}

/// Without a dead-letter topic, the pipeline stops exactly at the oversized record, and can continue there.
#[test]
fn pipeline_stops_at_the_oversized_record() {
    for mode in [std::convert::identity, KafkaSink::exactly_once] {
        let (hub, gateway) = (Hub::new(), broker_with(1));
        let topic = hub.broker.topic("t").max_message_bytes(20_000).create().unwrap();
        let all: Vec<_> =
            (0..2000).map(|number| if number == 1500 { large(number) } else { numbered(number) }).collect();
        send(&gateway, 0, all.clone());
        assert_has(&failure(&forward(&gateway, mode(hub.sink()))), &["offset 1500 of t-0", "too large", "dead-letter"]);
        assert_same(&stored(&hub.broker, "t", 0), &lines(0..1500));
        topic.alter(|config| config.max_message_bytes = 1 << 20).unwrap();
        finish(&forward(&gateway, mode(hub.sink())));
        assert_same(&stored(&hub.broker, "t", 0), &all.iter().map(line).collect::<Vec<_>>());
    }
}

/// One record with a refused timestamp or without a key makes the broker refuse its whole batch.
#[test]
fn refused_timestamps_and_keyless_records_are_bad() {
    both_modes(|hub, sink| {
        let gateway = broker_with(1);
        let topic = hub.broker.topic("t").cleanup_policy(CleanupPolicy::Compact);
        topic.timestamp_after_max(Duration::from_secs(3600)).create().unwrap();
        let record = |number| match number % 1000 {
            3 => OwnedRecord { key: None, ..numbered(number) },
            500 => OwnedRecord { timestamp: Timestamp(i64::MAX / 2), ..numbered(number) },
            _ => numbered(number),
        };
        let is_bad = |number: &u64| record(*number) != numbered(*number);
        send(&gateway, 0, (0..5000).map(record));
        finish(&with_dead_letters(&gateway, sink.compression(Compression::Snappy)));
        assert_same(&stored(&hub.broker, "t", 0), &lines((0..5000).filter(|number| !is_bad(number))));
        assert_eq!(dead_numbers(&gateway), (0..5000).filter(is_bad).collect::<Vec<_>>());
    });
}

/// A batch that reaches the log after an abort with the same epoch begins a transaction that nothing ends (KIP-890).
#[test]
fn transaction_with_an_unanswered_batch_is_not_aborted_with_its_epoch() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    hub.inject(Fault::drop_response(Api::Produce).always());
    hub.inject(Fault::delay(Api::EndTxn, Duration::from_millis(1)));
    fill(&gateway, 0, 0..3);
    let pipeline = forward(&gateway, hub.sink().exactly_once());
    until("a failed attempt", || pipeline.status().errors > 0);
    assert_eq!(hub.port.faults()[1].struck, 0);
    hub.port.clear_faults();
    finish(&pipeline);
    assert_eq!(stored(&hub.broker, "t", 0), lines(0..3));
}

#[test]
fn deleted_remote_topic_causes_no_duplicates_in_another() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    let mut other = gateway.topic("other").create().unwrap().producer().unwrap();
    other.produce(numbered(0).as_record()).unwrap();
    fill(&gateway, 0, 0..3);
    hub.inject(Fault::drop_response(Api::Produce).always());
    let pipeline = gateway.sink("out", Start::Earliest, hub.sink()).topics(["t", "other"]).start().unwrap();
    until("a failed attempt", || pipeline.status().errors > 0);
    hub.broker.delete_topic("other").unwrap();
    hub.port.clear_faults();
    finish(&pipeline);
    assert_eq!(["t", "other"].map(|topic| stored(&hub.broker, topic, 0)), [lines(0..3), lines(0..1)]);
}

/// A sink at the hub would wait for the end of the source transaction in all partitions but one.
#[test]
fn source_transactions_are_not_marked_across_other_partitions() {
    let (hub, gateway) = (Hub::new(), broker_with(1));
    send(&gateway, 0, [OwnedRecord { headers: vec![("hw-more".into(), Some(vec![]))], ..numbered(0) }]);
    finish(&forward(&gateway, hub.sink().partition_by_key()));
    finish(&gateway.sink("kept", Start::Earliest, hub.sink()).topics(["t"]).start().unwrap());
    assert_eq!(stored(&hub.broker, "t", 0), ["1000 key-0 value-0", "1000 key-0 value-0 hw-more="]);
}

#[test]
fn topic_is_not_copied_into_itself() {
    let hub = Hub::new();
    hub.broker.topic("t").create().unwrap();
    fill(&hub.broker, 0, 0..1);
    for pipeline in [forward(&hub.broker, hub.sink()), mirror(&hub.broker, hub.source())] {
        assert_has(&failure(&pipeline), &["the local topic itself", "topic_prefix"]);
    }
}

#[test]
fn wrong_settings_are_refused_without_io() {
    let error = |config: KafkaConfig| config.validate().unwrap_err().to_string();
    assert_has(&error(KafkaConfig::new([""; 0])), &["no broker address"]);
    for address in ["hub", "hub:", ":1", "hub:65536", "PLAINTEXT://hub:1", "::1:1", "hub:1,"] {
        assert_has(&error(KafkaConfig::new([address])), &["invalid broker address", "HOST:PORT"]);
    }
    assert!(!error(KafkaConfig::new(["alice:hunter2@hub:1"])).contains("hunter2"));
    let config = || KafkaConfig::new(["hub.invalid:1, [::1]:2"]);
    config().validate().unwrap();
    assert_has(&error(config().timeout(Duration::MAX)), &["timeout", "450s"]);
    assert_has(&KafkaSink::new(config()).topic_prefix("a/").validate().unwrap_err().to_string(), &["a/"]);
    assert_has(&KafkaSource::new(config(), [""; 0]).validate().unwrap_err().to_string(), &["no remote topic"]);
}
