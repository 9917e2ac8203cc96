//! The basic tests against librdkafka's mock cluster, which stands for a broker other than Headwater.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::Result;
use headwater::{AtomicBatch, Broker, Record, Topic};

use super::{basic, read};
use crate::support::reader;

/// A process that runs a mock cluster of three brokers.
pub(super) struct Mock {
    process: Child,
    output: BufReader<ChildStdout>,
    seeds: String,
}

impl Mock {
    pub(super) fn start() -> Self {
        let mut command = Command::new(std::env::var_os("PYTHON").expect("PYTHON is set by tests/connect/run"));
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/connect/kafka/librdkafka.py"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Python starts");
        let output = BufReader::new(process.stdout.take().expect("a pipe"));
        let mut this = Self { process, output, seeds: String::new() };
        this.seeds = this.run("cluster 3").remove(0);
        this
    }

    /// Runs a command of the script, in which `@` stands for the seeds, and returns its output.
    pub(super) fn run(&mut self, command: &str) -> Vec<String> {
        writeln!(self.process.stdin.as_ref().expect("a pipe"), "{}", command.replace('@', &self.seeds)).expect("sent");
        (&mut self.output).lines().map(|line| line.expect("a line")).take_while(|line| line != "done").collect()
    }

    pub(super) fn connect(&self) -> Broker {
        Broker::connect(self.seeds.split(',')).insecure().open().expect("connected")
    }

    /// Creates a topic with three partitions. The mock has no CreateTopics.
    pub(super) fn topic(&mut self, broker: &Broker, name: &str) -> Topic {
        self.run(&format!("mock topic_create {name} 3 3"));
        broker.topic(name).open().expect("the topic exists")
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        let _ = (self.process.kill(), self.process.wait());
    }
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn basic_tests_pass_on_old_and_new_brokers() -> Result<()> {
    for is_kafka_2_1 in [false, true] {
        let mut mock = Mock::start();
        if is_kafka_2_1 {
            mock.run("kafka_2_1");
        }
        let broker = mock.connect();
        for (number, check) in basic::CHECKS.iter().enumerate() {
            check(&mock.topic(&broker, &format!("t{number}")))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn handles_follow_a_new_leader_and_read_compressed_batches() -> Result<()> {
    let mut mock = Mock::start();
    let topic = mock.topic(&mock.connect(), "t");
    let (mut producer, mut consumer) = (topic.producer()?, reader(&topic));
    for leader in 1..=3 {
        mock.run(&format!("mock partition_set_leader t 0 {leader}"));
        producer.produce(Record::new("moved").partition(0))?;
        assert_eq!(read(&mut consumer, 1), ["moved"]);
    }
    assert_eq!(mock.run("read @ t 0").len(), 3);
    mock.run("produce @ t 1 zstd 0 100");
    assert_eq!(read(&mut consumer, 100).len(), 100);
    Ok(())
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn what_needs_headwater_says_so() -> Result<()> {
    let mut mock = Mock::start();
    let broker = mock.connect();
    let topic = mock.topic(&broker, "t");
    let errors = [
        topic.producer_builder().build_idempotent("loader").err(),
        topic.producer()?.send_batch_if_next_offset(0, 0, &[Record::new("v")]).err(),
        AtomicBatch::new().produce(&mut topic.producer()?, Record::new("v")).err(),
        topic.alter(|config| config.disk_priority = 7).err(),
    ];
    for error in errors.map(|error| error.expect("it fails")) {
        assert!(error.kind() == "unsupported" && error.to_string().contains("needs a Headwater broker"), "{error}");
    }
    Ok(())
}
