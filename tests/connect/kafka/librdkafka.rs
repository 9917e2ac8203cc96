//! Both connectors against librdkafka's mock cluster, and beside librdkafka's own producer and consumer.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use headwater::connect::kafka::Compression;
use headwater::connect::{OnBadRecord, Sink, Source};

use super::*;
use crate::support::{failure, records};

const CODECS: [(&str, Compression); 5] = [
    ("none", Compression::None),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

/// A process that runs `librdkafka.py`.
struct Librdkafka {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The bootstrap addresses of the cluster that its clients use.
    address: String,
}

impl Librdkafka {
    /// Starts the process for clients of the cluster at `address`.
    fn at(address: impl ToString) -> Self {
        let mut command = Command::new(std::env::var_os("PYTHON").expect("PYTHON is set by tests/connect/run"));
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/connect/kafka/librdkafka.py"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Python starts");
        Self { output: BufReader::new(process.stdout.take().expect("a pipe")), process, address: address.to_string() }
    }

    /// Starts a mock cluster of three brokers. Broker `n + 1` leads partition `n` of its topic `t`.
    fn mock(is_kafka_2_1: bool) -> Self {
        let mut this = Self::at("");
        this.address = this.run("cluster 3").remove(0);
        if is_kafka_2_1 {
            this.run("kafka_2_1");
        }
        this.run("mock topic_create t 3 3");
        for partition in 0..3 {
            this.run(&format!("mock partition_set_leader t {partition} {}", partition + 1));
        }
        this
    }

    /// Runs a command, in which `@` stands for the address, and returns its output.
    #[track_caller]
    fn run(&mut self, command: &str) -> Vec<String> {
        writeln!(self.process.stdin.as_ref().expect("a pipe"), "{}", command.replace('@', &self.address))
            .expect("sent");
        let mut output = Vec::new();
        for line in (&mut self.output).lines().map(|line| line.expect("a line")) {
            if line == "done" {
                return output;
            }
            output.push(line);
        }
        panic!("{command:?} failed");
    }

    fn config(&self) -> KafkaConfig {
        KafkaConfig::new([&self.address])
    }

    fn source(&self) -> KafkaSource {
        KafkaSource::new(self.config(), ["t"])
    }
}

impl Drop for Librdkafka {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn real_consumer_reads_every_codec_from_old_and_new_brokers() {
    for is_kafka_2_1 in [false, true] {
        let (mut mock, gateway) = (Librdkafka::mock(is_kafka_2_1), broker_with(3));
        for (at, (_, codec)) in (0..).zip(CODECS) {
            fill(&gateway, 1, 1000 * at..1000 * (at + 1));
            let mut sink = KafkaSink::new(mock.config()).compression(codec);
            sink.check("out").unwrap();
            finish(&forward(&gateway, sink));
        }
        assert_same(&mock.run("read @ t 1"), &lines(0..5000));
    }
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn sink_follows_errors_leaders_and_an_outage_of_all_brokers() {
    for (is_kafka_2_1, is_exactly_once) in [(false, false), (true, false), (false, true), (true, true)] {
        let (mut mock, gateway) = (Librdkafka::mock(is_kafka_2_1), broker_with(3));
        mock.run("errors 22 14 15");
        mock.run("errors 10 15");
        let sink = KafkaSink::new(mock.config());
        let pipeline = forward(&gateway, if is_exactly_once { sink.exactly_once() } else { sink });
        let steps: [&[&str]; 6] = [
            &["errors 0 19 6 7 56 5"],
            &["errors 24 51 16", "errors 28 14 15", "errors 26 51 16"],
            &["mock partition_set_leader t 0 2", "mock partition_set_leader t 1 3"],
            &[
                "mock broker_set_down 3",
                "mock partition_set_leader t 1 1",
                "mock partition_set_leader t 2 1",
                "mock broker_set_up 3",
            ],
            &["mock broker_set_down 1", "mock broker_set_down 2", "mock broker_set_down 3"],
            &["mock broker_set_up 1", "mock broker_set_up 2", "mock broker_set_up 3"],
        ];
        for (at, commands) in (0..).zip(steps) {
            commands.iter().for_each(|command| drop(mock.run(command)));
            (0..3).for_each(|partition| fill(&gateway, partition, 100 * at..100 * (at + 1)));
            if at == 4 { until_retrying(&pipeline, "127.0.0.1") } else { catch_up(&pipeline) }
        }
        for partition in 0..3 {
            // The mock's transaction markers have no checksum.
            assert_same(&mock.run(&format!("read @ t {partition} {}", !is_exactly_once)), &lines(0..600));
        }
    }
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn keys_go_where_the_java_partitioner_puts_them() {
    for (local_partitions, option) in [(5, std::convert::identity as fn(_) -> _), (1, KafkaSink::partition_by_key)] {
        let (mut mock, gateway) = (Librdkafka::mock(false), broker_with(local_partitions));
        fill(&gateway, 0, 0..200);
        finish(&forward(&gateway, option(KafkaSink::new(mock.config()))));
        mock.run("mock topic_create java 3 1");
        mock.run("java_partitions @ java 200");
        for partition in 0..3 {
            let number = |line: &String| line.split([' ', '-']).nth(2).unwrap().parse().unwrap();
            let expected = lines(mock.run(&format!("read @ java {partition}")).iter().map(number));
            assert_same(&mock.run(&format!("read @ t {partition}")), &expected);
        }
    }
}

/// Kafka 2.1 does not name the record that it refuses, and calls a missing key `CORRUPT_MESSAGE`.
#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn bad_record_is_found_by_splitting_on_kafka_2_1() {
    let (mut mock, gateway) = (Librdkafka::mock(true), broker_with(1));
    send(&gateway, 0, [numbered(0), OwnedRecord { key: None, ..numbered(1) }, numbered(2), numbered(3)]);
    // The requests carry 0..4, 0..2, 0, and then 1.
    mock.run("errors 0 2 2 0 2");
    let builder = gateway.sink("out", Start::Earliest, KafkaSink::new(mock.config())).topics(["t"]);
    finish(&builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap());
    assert_eq!((mock.run("read @ t 0"), records(&gateway, "dead").len()), (lines([0, 2, 3]), 1));
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn source_reads_every_codec_and_follows_leaders() {
    for is_kafka_2_1 in [false, true] {
        let (mut mock, local) = (Librdkafka::mock(is_kafka_2_1), broker());
        mock.source().check("in").unwrap();
        mock.run("errors 2 6 5");
        let pipeline = mirror(&local, mock.source());
        for (at, (codec, _)) in (0..).zip(CODECS) {
            mock.run(&format!("produce @ t 2 {codec} {} {}", 500 * at, 500 * (at + 1)));
            until(codec, || records(&local, "t").len() >= 500 * (at + 1));
            mock.run(&format!("mock partition_set_leader t 2 {}", at % 3 + 1));
            mock.run("errors 1 6 74");
        }
        mock.run("mock broker_set_down 2");
        mock.run("mock partition_set_leader t 1 1");
        mock.run("mock partition_set_leader t 2 1");
        mock.run("produce @ t 1 none 0 10");
        finish(&pipeline);
        assert_same(&stored(&local, "t", 2), &lines(0..2500));
        assert_same(&stored(&local, "t", 1), &lines(0..10));
    }
}

/// Kafka 2.1 has no topic IDs, so only the records show that a topic was created again.
#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn recreated_topic_stops_the_source_on_kafka_2_1() {
    let (mut mock, local) = (Librdkafka::mock(true), broker());
    mock.run("produce @ t 0 none 0 10");
    finish(&mirror(&local, mock.source()));
    mock.run("mock topic_delete t");
    mock.run("mock topic_create t 3 3");
    mock.run("produce @ t 0 none 100 130");
    assert_has(&failure(&mirror(&local, mock.source())), &["offset 9", "created again"]);
    assert_eq!(stored(&local, "t", 0), lines(0..10));
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn source_mirrors_only_committed_transactions() {
    let (hub, local) = (Hub::new(), broker());
    hub.broker.topic("t").create().unwrap();
    let mut client = Librdkafka::at(hub.port.addr());
    for arguments in ["0 10 commit", "10 20 abort", "20 30", "30 40 abort", "40 50 open", "50 60"] {
        client.run(&format!("produce @ t 0 lz4 {arguments}"));
    }
    let pipeline = mirror(&local, hub.source());
    catch_up(&pipeline);
    assert_eq!(pipeline.status().lag, Some(20), "the open transaction holds back its records and the next ten");
    finish(&pipeline);
    assert_eq!(stored(&local, "t", 0), lines((0..10).chain(20..30)));
    client.run("commit_open");
    finish(&mirror(&local, hub.source()));
    assert_eq!(stored(&local, "t", 0), client.run("read @ t 0"));
    assert_eq!(stored(&local, "t", 0).len(), 40);
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn source_reads_past_the_markers_of_the_mock() {
    let (mut mock, local) = (Librdkafka::mock(false), broker());
    for arguments in ["0 10 commit", "10 20 abort", "20 30 commit"] {
        mock.run(&format!("produce @ t 0 none {arguments}"));
    }
    finish(&mirror(&local, mock.source()));
    assert_same(&stored(&local, "t", 0), &mock.run("read @ t 0 false"));
    assert!(stored(&local, "t", 0).ends_with(&lines(20..30)));
}

/// A broker remembers only five batches of a producer, so a sixth in flight could cause a duplicate.
#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn five_requests_are_in_flight_on_a_connection() {
    let (mut mock, gateway) = (Librdkafka::mock(false), broker_with(1));
    // Each record grows to a batch of its own, so that one write of the sink has all of them.
    let grow = |record| OwnedRecord { value: Some(vec![0; 600_000]), ..record };
    let builder = gateway.sink("out", Start::Earliest, KafkaSink::new(mock.config())).topics(["t"]);
    let pipeline = builder.map(grow).start().unwrap();
    fill(&gateway, 0, 0..1);
    catch_up(&pipeline);
    mock.run("mock broker_set_rtt 1 600000");
    mock.run("track");
    fill(&gateway, 0, 1..9);
    until("five requests", || mock.run("count 0")[0].parse::<u32>().unwrap() >= 5);
    pipeline.stop(LONG).unwrap();
    assert_eq!(mock.run("count 0"), ["5"]);
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn batch_that_cannot_be_decoded_is_a_bad_record() {
    let (mut mock, local) = (Librdkafka::mock(false), broker());
    for command in ["produce @ t 0 none 0 5", "produce_binary_header @ t", "produce @ t 0 none 5 10"] {
        mock.run(command);
    }
    assert_has(&failure(&mirror(&local, mock.source())), &["t-0 from offset 5", "not UTF-8", "dead-letter"]);
    let builder = local.source("in", mock.source()).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    finish(&builder.start().unwrap());
    assert_eq!(stored(&local, "t", 0), lines(0..10));
    let dead: Vec<_> = records(&local, "dead").into_iter().filter_map(|record| record.value).collect();
    assert!(dead.len() == 1 && dead[0].ends_with(b"\xff\x0avalue"), "{dead:?}");
}

/// A Kafka broker that is starting lists neither brokers nor topics (KAFKA-7924).
#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn metadata_without_brokers_does_not_mean_that_a_topic_is_missing() {
    let mut mock = Librdkafka::mock(false);
    (1..=3).for_each(|broker| drop(mock.run(&format!("mock broker_remove_from_metadata {broker}"))));
    let error = KafkaSource::new(mock.config(), ["unknown"]).check("in").unwrap_err();
    assert_has(&error.to_string(), &["no metadata yet"]);
}
