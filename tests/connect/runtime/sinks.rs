//! Sinks: offsets, source transactions, bad records, retention, changing topics and resets.

use std::time::Duration;

use headwater::connect::{
    CONTINUES_HEADER, ConnectorError, Context, OnBadRecord, Pipeline, PipelineState, Sink, SinkBuilder, SinkOffset,
    SinkRecord,
};
use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Acks, Broker, Record, Retention, Start, Timestamp, TopicName, TopicPartition};

use super::fakes::{FakeSink, send};
use super::sources::open;
use crate::support::{LONG, failure, header, records, until, values};

fn broker() -> Broker {
    Broker::in_memory().expect("a broker")
}

fn builder(broker: &Broker, sink: &FakeSink) -> SinkBuilder {
    broker.sink("out", Start::Earliest, sink.clone()).topics(["t"])
}

#[track_caller]
fn run(builder: SinkBuilder) -> Pipeline {
    let pipeline = builder.start().expect("started");
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    pipeline
}

#[track_caller]
fn run_and_stop(builder: SinkBuilder) {
    run(builder).stop(LONG).expect("stopped");
}

/// Sends part of a source transaction that is not over.
fn send_unfinished(broker: &Broker, topic: &str, values: &[&str]) {
    let records: Vec<_> = values.iter().map(|value| Record::new(value).header(CONTINUES_HEADER, "")).collect();
    broker
        .topic(topic)
        .open_or_create()
        .expect("a topic")
        .producer()
        .expect("a producer")
        .send_batch(&records)
        .expect("sent");
}

fn partition_of_t() -> TopicPartition {
    TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 }
}

#[test]
fn offsets_in_the_target_decide_where_a_sink_continues() {
    let (broker, sink) = (broker(), FakeSink::default());
    send(&broker, "t", &["before the start"]);
    let builder = || broker.sink("out", Start::Latest, sink.clone()).topics(["t"]);
    sink.target().is_down = true;
    builder().start().expect("started").stop(LONG).expect("stopped");
    send(&broker, "t", &["a"]);
    *sink.target() = super::fakes::Target { lost_replies: 1, ..Default::default() };
    run_and_stop(builder());
    let backup = sink.target().clone();
    send(&broker, "t", &["b"]);
    run_and_stop(builder());
    assert_eq!(sink.values(), ["a", "b"]);
    for restored in [backup, Default::default()] {
        *sink.target() = restored;
        run_and_stop(builder());
        assert_eq!(sink.values(), ["a", "b"]);
    }
}

#[test]
fn sink_without_offsets_continues_at_its_group_after_a_close() {
    let (dir, sink) = (tempfile::tempdir().expect("a directory"), FakeSink::at_least_once());
    for (round, value) in ["a", "b"].into_iter().enumerate() {
        let broker = Broker::open(dir.path()).expect("a broker");
        send(&broker, "t", &[value]);
        let upper = |mut record: headwater::OwnedRecord| {
            record.value.iter_mut().for_each(|value| value.make_ascii_uppercase());
            record
        };
        builder(&broker, &sink).map(upper).start().expect("started");
        until("the write", || sink.target().written > round);
        broker.close(LONG).expect("closed");
    }
    assert_eq!(sink.values(), ["A", "B"]);
}

/// A sink whose target has taken a commit, but responds only once the pipeline is stopping.
struct SlowReply(FakeSink, Option<Context>);

impl Sink for SlowReply {
    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        self.0.open(self.1.insert(context.clone()))
    }

    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        self.0.write(records)
    }

    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        self.0.commit(next)?;
        if !self.0.values().is_empty() {
            self.1.as_ref().expect("opened").wait(LONG);
        }
        Ok(())
    }
}

#[tokio::test]
async fn sink_repeats_nothing_after_an_async_close() {
    let (dir, sink) = (tempfile::tempdir().expect("a directory"), FakeSink::at_least_once());
    let broker = Broker::open(dir.path()).expect("a broker");
    send(&broker, "t", &["a"]);
    broker.sink("out", Start::Earliest, SlowReply(sink.clone(), None)).topics(["t"]).start().expect("started");
    until("the commit", || !sink.values().is_empty());
    broker.close_async().await.expect("closed");

    let broker = Broker::open(dir.path()).expect("a broker");
    let pipeline = broker.sink("out", Start::Earliest, sink.clone()).topics(["t"]).start().expect("started");
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!(sink.values(), ["a"]);
}

#[tokio::test]
async fn async_close_sends_buffered_records_before_it_waits_for_a_sink() {
    let (broker, sink) = (Broker::in_memory().expect("a broker"), FakeSink::default());
    send(&broker, "t", &["a"]);
    let gate = std::sync::Arc::new(std::sync::Barrier::new(2));
    let theirs = gate.clone();
    let block = move |record| {
        (0..2).for_each(|_| _ = theirs.wait());
        record
    };
    builder(&broker, &sink).map(block).start().expect("started");
    gate.wait();
    let topic = broker.topic("other").create().expect("created");
    let mut producer = topic.producer_builder().linger(LONG).build().expect("a producer");
    drop(producer.produce_nowait(Record::new("b")).expect("queued"));
    let closing = tokio::spawn(broker.close_async());
    tokio::task::yield_now().await;
    until("the buffered record", || topic.offsets(0).expect("offsets") == (0..1));
    assert!(topic.producer().is_ok(), "the record has waited for the sink");
    gate.wait();
    closing.await.expect("no panic").expect("closed");
}

#[test]
fn delivered_records_survive_a_power_cut() {
    let (fs, sink) = (Simulated::new(3), FakeSink::default());
    let broker = open(&fs);
    let topic = broker.topic("t").flush_interval(None).create().expect("created");
    let (crashed, disk) = std::sync::mpsc::channel();
    let cut = fs.clone();
    let builder = builder(&broker, &sink).map(move |record| {
        crashed.send(cut.crash_keeping(|_| false)).expect("sent");
        record
    });
    builder.start().expect("started");
    topic.producer_builder().acks(Acks::Appended).build().expect("a producer").produce(Record::new("a")).expect("sent");
    assert_eq!(values(&open(&disk.recv_timeout(LONG).expect("delivered")), "t"), ["a"]);
}

#[test]
fn commits_end_where_source_transactions_end() {
    let (broker, sink) = (broker(), FakeSink::default());
    send(&broker, "t", &["a"]);
    send_unfinished(&broker, "t", &["b", "c"]);
    send(&broker, "u", &["other"]);
    let pipeline = run(builder(&broker, &sink).topics(["u"]));
    assert_eq!((sink.values(), sink.target().written), (vec!["a".into(), "other".into()], 2));

    // The transaction grows beyond one read, so the sink gets it in parts.
    (0..2).for_each(|_| send_unfinished(&broker, "t", &["x"; 20_000]));
    until("the transaction to be written", || sink.target().written == 40_004);
    send(&broker, "u", &["later"]);
    send(&broker, "t", &["end"]);
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    let commits = sink.target().commits.clone();
    let transaction = commits.iter().find(|commit| commit[0] == "b").expect("committed");
    assert_eq!(transaction.iter().position(|value| value == "end"), Some(40_002));
    assert_eq!((sink.values().len(), pipeline.status().lag), (40_006, Some(0)));
}

#[test]
fn abandoned_transaction_is_rolled_back_and_reported() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let (broker, sink) =
        (Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker"), FakeSink::default());
    send_unfinished(&broker, "t", &["x"; 20_000]);
    send(&broker, "u", &["before"]);
    let pipeline = builder(&broker, &sink).topics(["u"]).start().expect("started");
    until("the transaction to be written", || sink.target().written >= 20_000);
    send(&broker, "u", &["other"]);
    until("the other topic", || {
        clock.advance(Duration::from_secs(1));
        sink.values() == ["before", "other"]
    });
    until("the warning", || pipeline.status().error.is_some_and(|it| it.starts_with("t-0 ends in the middle")));
    send(&broker, "t", &["end"]);
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!((sink.values().len(), pipeline.status().error), (20_003, None));
}

#[test]
fn bad_record_stops_the_sink_after_the_transactions_before_it() {
    let (broker, sink) = (broker(), FakeSink::default());
    send(&broker, "t", &["a", "b"]);
    send_unfinished(&broker, "t", &["with the bad one"]);
    send(&broker, "t", &["bad", "c"]);
    let pipeline = builder(&broker, &sink).start().expect("started");
    assert!(failure(&pipeline).starts_with("cannot deliver offset 3 of t-0: it is bad;"), "{:?}", pipeline.status());
    assert!(failure(&pipeline).contains("undelivered from offset 2 on"), "{:?}", pipeline.status());
    assert_eq!((sink.values(), pipeline.status().lag), (vec!["a".into(), "b".into()], Some(3)));

    builder(&broker, &sink).reset_partition(&partition_of_t(), Start::Offset(4)).expect("reset");
    run(builder(&broker, &sink));
    assert_eq!(sink.values(), ["a", "b", "c"]);
}

#[test]
fn dead_letter_is_the_stored_record_and_is_written_once() {
    let (broker, sink) = (broker(), FakeSink::default());
    send_unfinished(&broker, "t", &["a", "bad"]);
    send(&broker, "t", &["fails", "b"]);
    let builder = || {
        let builder = broker.sink("out", Start::Earliest, sink.clone()).topics_matching("*");
        builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).transform(|_, mut record| {
            let value = record.value.get_or_insert_default();
            value.push(b'!');
            if value == b"fails!" { Err("no good".into()) } else { Ok(Some(record)) }
        })
    };
    let mut alerts = broker.alerts().expect("subscribed");
    for _ in 0..2 {
        *sink.target() = Default::default();
        run_and_stop(builder());
        assert_eq!(sink.values(), ["a!", "b!"]);
    }
    assert_eq!(values(&broker, "dead"), ["fails", "bad"]);
    let alerts = std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).expect("open"));
    let expected = "pipeline \"out\" has written a bad record to dead: the transform failed: no good";
    assert_eq!(alerts.map(|alert| alert.to_string()).collect::<Vec<_>>(), [expected]);
    let (letters, id) = (records(&broker, "dead"), broker.topic("t").open().expect("opened").id());
    assert_eq!(header(&letters[0], "hw-error").as_deref(), Some("the transform failed: no good"));
    assert_eq!(header(&letters[1], "hw-origin"), Some(format!("t/{id}/0/1")));
    assert_eq!(header(&letters[1], CONTINUES_HEADER), None, "a sink of the dead letters would wait for more");
}

/// Guards against this: a forwarder stalls on a re-created topic.
#[test]
fn sink_follows_new_partitions_and_new_and_recreated_topics() {
    for sink in [FakeSink::default(), FakeSink::at_least_once()] {
        let broker = broker();
        let pipeline = run(broker.sink("out", Start::Latest, sink.clone()).topics(["t"]).topics_matching("u*"));
        assert_eq!(pipeline.status().error.as_deref(), Some("waiting for topics that do not exist: t"));
        let expect = |values: &[&str]| {
            pipeline.wait_until_caught_up(LONG).expect("caught up");
            assert_eq!(std::mem::take(&mut sink.target().commits).concat(), values);
        };
        send(&broker, "t", &["a", "b"]);
        expect(&["a", "b"]);
        broker.delete_topic("t").expect("deleted");
        send(&broker, "t", &["again"]);
        expect(&["again"]);
        send(&broker, "u1", &["matched"]);
        expect(&["matched"]);
        let topic = broker.topic("t").open().expect("opened");
        topic.alter(|config| config.partitions = 2).expect("altered");
        topic.producer().expect("a producer").produce(Record::new("wider").partition(1)).expect("sent");
        expect(&["wider"]);
        assert_eq!(pipeline.status().error, None);
    }
}

/// A gap is an error.
#[test]
fn deleted_records_stop_the_sink_until_it_is_reset() {
    for sink in [FakeSink::default(), FakeSink::at_least_once()] {
        let broker = broker();
        send(&broker, "t", &["a"]);
        run_and_stop(builder(&broker, &sink));
        send(&broker, "t", &["lost", "b"]);
        broker.topic("t").open().expect("opened").delete_records_before(0, 2).expect("deleted");
        let error = failure(&builder(&broker, &sink).start().expect("started"));
        assert!(error.starts_with("offsets 1..2 of t-0 were deleted"), "{error}");
        assert_eq!(builder(&broker, &sink).reset(Start::Earliest).expect("reset"), [(partition_of_t(), 2)]);
        run_and_stop(builder(&broker, &sink));
        run_and_stop(builder(&broker, &sink));
        assert_eq!(sink.values(), ["a", "b"]);
    }
}

#[test]
fn target_that_is_ahead_of_the_log_stops_the_sink() {
    let (broker, sink) = (broker(), FakeSink::default());
    send(&broker, "t", &["a"]);
    run_and_stop(builder(&broker, &sink));
    sink.target().offsets.values_mut().for_each(|stored| stored.offset = 5);
    let error = failure(&builder(&broker, &sink).start().expect("started"));
    assert!(error.contains("up to offset 5, but the log ends at 1"), "{error}");
}

#[test]
fn sink_holds_retention_while_it_is_down_and_until_it_no_longer_reads_the_topic() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
    let sink = FakeSink::default();
    let start_after_a_month = |name: &str| {
        clock.advance(Duration::from_secs(30 * 86_400));
        broker.group("fast").reset(Start::Latest, ["t", "u"]).expect("reset");
        (0..2).for_each(|_| _ = broker.housekeep().expect("a pass"));
        broker.topic(name).open().expect("opened").offsets(0).expect("read").start
    };
    for name in ["t", "u"] {
        let topic = broker.topic(name).segment_bytes(64 << 10).max_message_bytes(8 << 10);
        topic.retention(Retention::forever().until_consumed()).create().expect("created");
        send(&broker, name, &[&*"x".repeat(4000); 50]);
    }
    sink.target().is_down = true;
    let pipeline = builder(&broker, &sink).topics(["u"]).start().expect("started");
    until("the outage", || pipeline.status().state == PipelineState::Retrying);
    send(&broker, "t", &["during the outage"]);
    assert_eq!(pipeline.status().lag, Some(101));
    pipeline.stop(LONG).expect("stopped");
    assert_eq!([start_after_a_month("t"), start_after_a_month("u")], [0, 0]);

    builder(&broker, &sink).start().expect("started").stop(LONG).expect("stopped");
    assert!(start_after_a_month("t") == 0 && start_after_a_month("u") > 0);
    builder(&broker, &sink).drop_pipeline().expect("dropped");
    assert!(start_after_a_month("t") > 0);
    assert!(!broker.forget_pipeline("out").expect("looked up"));
}

#[test]
fn progress_in_another_topic_is_no_recovery_from_a_bad_record() {
    let (broker, sink) = (broker(), FakeSink::default());
    send(&broker, "t", &["bad"]);
    send(&broker, "u", &["1"]);
    let mut alerts = broker.alerts().expect("subscribed");
    let pipeline = broker.sink("out", Start::Earliest, sink.clone()).topics(["t", "u"]).start().expect("started");
    failure(&pipeline);
    send(&broker, "u", &["2"]);
    until("the next attempt", || pipeline.status().records == 2);
    pipeline.stop(LONG).ok();
    let alerts = Vec::from_iter(std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).expect("open")));
    assert!(matches!(alerts[..], [headwater::Alert::PipelineFailed { .. }]), "{alerts:?}");
}
