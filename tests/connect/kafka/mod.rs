//! The Kafka sink and source, against Headwater's own listener and against librdkafka's mock cluster.

mod errors;
mod librdkafka;
mod links;
mod migration;
mod security;
mod sink;
mod source;
mod two_nodes;

use std::ops::Range;

use headwater::connect::kafka::{KafkaConfig, KafkaSink, KafkaSource};
use headwater::connect::{Pipeline, PipelineState};
use headwater::fault::{Api, Fault};
use headwater::{Broker, Listener, OwnedRecord, Start, Timestamp};

use crate::support::{LONG, until};

/// A broker with a listener, which plays the remote cluster.
struct Hub {
    broker: Broker,
    port: Listener,
}

impl Hub {
    fn new() -> Self {
        let broker = broker();
        Self { port: broker.listen("127.0.0.1:0").expect("a listener"), broker }
    }

    fn config(&self) -> KafkaConfig {
        KafkaConfig::new([self.port.addr()])
    }

    fn sink(&self) -> KafkaSink {
        KafkaSink::new(self.config())
    }

    fn source(&self) -> KafkaSource {
        KafkaSource::new(self.config(), ["t"])
    }

    fn inject(&self, fault: Fault) {
        self.port.inject_fault(fault).expect("injected");
    }

    /// Closes every connection at its next request, until the faults are cleared.
    fn go_down(&self) {
        for api in [Api::ApiVersions, Api::Metadata, Api::Produce, Api::Fetch, Api::EndTxn] {
            self.inject(Fault::disconnect(api).always());
        }
    }
}

fn broker() -> Broker {
    Broker::in_memory().expect("a broker")
}

/// Returns a broker with the topic `t`.
fn broker_with(partitions: u32) -> Broker {
    let broker = broker();
    broker.topic("t").partitions(partitions).create().expect("a topic");
    broker
}

/// Returns the record that `librdkafka.py` produces for `number`. Every tenth is a tombstone.
fn numbered(number: u64) -> OwnedRecord {
    OwnedRecord {
        key: Some(format!("key-{number}").into()),
        value: (number % 10 != 9).then(|| format!("value-{number}").into()),
        headers: vec![("n".into(), Some(number.to_string().into())), ("null".into(), None)],
        timestamp: Timestamp(1000 + number.cast_signed()),
    }
}

/// Returns a numbered record of 100 kB. Nine of them fill a batch.
fn large(number: u64) -> OwnedRecord {
    OwnedRecord { value: Some(vec![b'x'; 100_000]), ..numbered(number) }
}

fn large_lines(numbers: Range<u64>) -> Vec<String> {
    numbers.map(|number| line(&large(number))).collect()
}

fn send(broker: &Broker, partition: u32, records: impl IntoIterator<Item = OwnedRecord>) {
    let records: Vec<_> = records.into_iter().collect();
    let records: Vec<_> = records.iter().map(|record| record.as_record().partition(partition)).collect();
    broker.topic("t").open().expect("a topic").producer().expect("a producer").send_batch(&records).expect("sent");
}

/// Sends numbered records to a partition of the topic `t`.
fn fill(broker: &Broker, partition: u32, numbers: Range<u64>) {
    send(broker, partition, numbers.map(numbered));
}

/// Formats a record as `librdkafka.py` does, without the headers that the connectors add.
fn line(record: &OwnedRecord) -> String {
    let text = |bytes: &Option<Vec<u8>>| bytes.as_deref().map_or("null".into(), String::from_utf8_lossy).into_owned();
    let headers = record.headers.iter().filter(|(name, _)| name != "hw-seq" && name != "hw-via");
    let headers: String = headers.map(|(name, value)| format!(" {name}={}", text(value))).collect();
    format!("{} {} {}{headers}", record.timestamp.0, text(&record.key), text(&record.value))
}

fn lines(numbers: impl IntoIterator<Item = u64>) -> Vec<String> {
    numbers.into_iter().map(|number| line(&numbered(number))).collect()
}

/// Returns the committed records of a partition.
fn stored(broker: &Broker, topic: &str, partition: u32) -> Vec<String> {
    let topic = broker.topic(topic).open().expect("a topic");
    let consumer = topic.consumer(Start::Earliest).isolation_level(headwater::IsolationLevel::ReadCommitted);
    let (mut consumer, mut all) = (consumer.build().expect("a consumer"), Vec::new());
    while let Some(batch) = consumer.poll(std::time::Duration::ZERO).expect("polled") {
        all.extend(batch.iter().filter(|it| it.partition() == partition).map(|it| line(&it.to_owned_record())));
    }
    all
}

/// Compares long lists, and shows only the first difference.
#[track_caller]
fn assert_same(found: &[String], expected: &[String]) {
    let at = found.iter().zip(expected).take_while(|(found, expected)| found == expected).count();
    assert_eq!(found.get(at), expected.get(at), "at {at} of {} records; expected {}", found.len(), expected.len());
}

fn forward(gateway: &Broker, sink: KafkaSink) -> Pipeline {
    gateway.sink("out", Start::Earliest, sink).topics(["t"]).start().expect("started")
}

fn mirror(local: &Broker, source: KafkaSource) -> Pipeline {
    local.source("in", source).start().expect("started")
}

#[track_caller]
fn catch_up(pipeline: &Pipeline) {
    pipeline.wait_until_caught_up(LONG).expect("caught up");
}

#[track_caller]
fn finish(pipeline: &Pipeline) {
    catch_up(pipeline);
    pipeline.stop(LONG).expect("stopped");
}

/// Blocks until the pipeline retries after an error that contains `text`.
#[track_caller]
fn until_retrying(pipeline: &Pipeline, text: &str) {
    until(text, || {
        let status = pipeline.status();
        assert_ne!(status.state, PipelineState::Failed, "{:?}", status.error);
        status.error.is_some_and(|error| error.contains(text))
    });
}

#[track_caller]
fn assert_has(message: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| message.contains(part)), "{message:?} lacks one of {parts:?}");
}
