//! Failures that end by themselves, gaps, pauses, topic settings and circling dead letters.

use std::time::Duration;

use headwater::connect::{ConnectorError, OnBadRecord, PipelineState};
use headwater::{Alert, Broker, Retention, Start};

use super::fakes::{FakeSink, FakeSource, send};
use crate::support::{LONG, alerts_until, failure, until, values};

fn broker() -> Broker {
    Broker::in_memory().expect("a broker")
}

#[test]
fn failed_pipeline_continues_when_the_cause_has_gone() {
    let (broker, source) = (broker(), FakeSource::of(["a", "b"]));
    let mut alerts = broker.alerts().unwrap();
    source.upstream().errors.extend([ConnectorError::fatal("wrong key"), ConnectorError::fatal("wrong key")]);
    let pipeline = broker.source("in", source).start().unwrap();
    assert_eq!(failure(&pipeline), "wrong key");
    let raised = alerts_until(&mut alerts, "recovered");
    assert!(matches!(raised[..], [Alert::PipelineFailed { .. }, Alert::PipelineRecovered { .. }]), "{raised:?}");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((values(&broker, "in"), pipeline.status().errors), (vec!["a".into(), "b".into()], 2));
    pipeline.stop(LONG).unwrap();

    // A program that has seen the failure may start the pipeline again.
    let again = FakeSource::of(["a", "b", "c"]);
    again.upstream().errors.push_back(ConnectorError::fatal("wrong key"));
    let healed = broker.source("in", again.clone()).start().unwrap();
    until("the recovery", || values(&broker, "in").len() == 3);
    broker.source("in", again).start().unwrap().wait_until_caught_up(LONG).unwrap();
    assert_eq!((healed.status().state, values(&broker, "in").len()), (PipelineState::Stopped, 3));
}

#[test]
fn gap_waits_for_a_person() {
    let (broker, source) = (broker(), FakeSource::of(["a"]));
    source.upstream().errors.push_back(ConnectorError::gap("rows are missing"));
    let pipeline = broker.source("in", source).start().unwrap();
    assert_eq!(failure(&pipeline), "rows are missing");
    // Its thread has ended, so it cannot be paused.
    pipeline.pause(LONG).unwrap();
    assert_eq!((pipeline.status().state, values(&broker, "in").len()), (PipelineState::Failed, 0));
}

#[test]
fn sink_that_stays_at_a_bad_record_raises_one_alert() {
    let (broker, sink) = (broker(), FakeSink::default());
    let mut alerts = broker.alerts().unwrap();
    send(&broker, "t", &["a", "bad", "c"]);
    let pipeline = broker.sink("out", Start::Earliest, sink.clone()).topics(["t"]).start().unwrap();
    until("three attempts", || pipeline.status().errors == 3);
    let raised = Vec::from_iter(std::iter::from_fn(|| alerts.try_recv().unwrap()));
    assert!(matches!(raised[..], [Alert::PipelineFailed { .. }]), "{raised:?}");
    assert_eq!((sink.values(), pipeline.status().lag), (vec!["a".into()], Some(2)));
}

#[test]
fn sink_that_allows_data_loss_reports_each_gap_and_goes_on() {
    for sink in [FakeSink::default(), FakeSink::at_least_once()] {
        let broker = broker();
        let mut alerts = broker.alerts().unwrap();
        send(&broker, "t", &["a"]);
        let builder = broker.sink("out", Start::Earliest, sink.clone()).topics(["t"]);
        let pipeline = builder.allow_data_loss(true).start().unwrap();
        for (start, gap) in [(3, "offsets 1..3 of t-0"), (6, "offsets 4..6 of t-0")] {
            pipeline.wait_until_caught_up(LONG).unwrap();
            pipeline.pause(LONG).unwrap();
            send(&broker, "t", &["lost", "lost", "kept"]);
            broker.topic("t").open().unwrap().delete_records_before(0, start).unwrap();
            pipeline.resume();
            alerts_until(&mut alerts, gap);
        }
        pipeline.wait_until_caught_up(LONG).unwrap();
        assert_eq!((sink.values().join(" "), pipeline.status().gaps), ("a kept kept".into(), 2));
    }
}

#[test]
fn paused_sink_shows_its_lag_and_can_be_reset() {
    let (broker, sink) = (broker(), FakeSink::default());
    send(&broker, "t", &["a", "b"]);
    let builder = || broker.sink("out", Start::Earliest, sink.clone()).topics(["t"]);
    let pipeline = builder().paused(true).start().unwrap();
    until("the pause", || pipeline.status().state == PipelineState::Paused);
    assert_eq!((pipeline.status().lag, sink.values().len()), (Some(2), 0));
    builder().reset(Start::Offset(1)).unwrap();
    pipeline.resume();
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(sink.values(), ["b"]);

    pipeline.pause(LONG).unwrap();
    builder().drop_pipeline().unwrap();
    assert_eq!((pipeline.status().state, broker.stored_pipelines().unwrap().len()), (PipelineState::Stopped, 0));
}

#[test]
fn source_configures_new_and_existing_topics_but_not_its_dead_letters() {
    let broker = broker();
    let run = |partitions, days: u64| {
        let builder =
            broker.source("in", FakeSource::of(["a", "bad"])).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
        let builder =
            builder.transform(|_, it| if it.value == Some("bad".into()) { Err("bad".into()) } else { Ok(Some(it)) });
        let age = Some(Duration::from_secs(days * 86_400));
        let pipeline =
            builder.topic_config(move |it| (it.partitions, it.retention.age) = (partitions, age)).start().unwrap();
        pipeline.wait_until_caught_up(LONG).unwrap();
        pipeline.stop(LONG).unwrap();
        let config = broker.topic("in").open().unwrap().config().expect("known");
        (config.partitions, config.retention.age == age)
    };
    assert_eq!([run(3, 7), run(2, 1), run(4, 1)], [(3, true), (3, true), (4, true)]);
    assert_eq!(broker.topic("dead").open().unwrap().config().expect("known").retention, Retention::forever());
    let invalid = broker.source("in", FakeSource::of(["a"])).topic_config(|it| it.segment_bytes = 1).start();
    assert!(invalid.unwrap_err().to_string().contains("segment"));
}

#[test]
fn dead_letters_do_not_circle_between_two_sinks() {
    let broker = broker();
    let mut alerts = broker.alerts().unwrap();
    send(&broker, "t", &["bad"]);
    let pipelines = ["one", "two"].map(|name| {
        let sink = broker.sink(name, Start::Earliest, FakeSink::default()).topics_matching("*");
        sink.on_bad_record(OnBadRecord::DeadLetter(format!("{name}.dead"))).start().unwrap()
    });
    alerts_until(&mut alerts, "has come back");
    pipelines.iter().cycle().take(6).for_each(|pipeline| pipeline.wait_until_caught_up(LONG).unwrap());
    // Each has rejected the record, and the other's dead letter of it.
    assert_eq!(["one.dead", "two.dead"].map(|topic| values(&broker, topic).len()), [2, 2]);
}
