//! A seeded model test of features in combination: retention, compaction, compression, idempotence, transactions, groups
//! and queues, with in-process and Kafka clients, a manual clock, restarts, kills and power cuts.
//!
//! - `HEADWATER_MIXED_RUNS`: how many seeds run (8 at quick size, 500 at full size).
//! - `HEADWATER_MIXED_SEED`: run only this seed, and print its steps.

mod kafka;
mod oracle;

use std::net::SocketAddr;
use std::panic::catch_unwind;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{
    Broker, Consumer, Error, IsolationLevel, Listener, Record, RecordView, Start, Timestamp, Topic, TopicConfig,
};

use crate::random::Random;
use crate::size::{setting, sized};
use crate::support::{builder_on, close, partition_of, wait_until};
use kafka::TOPIC;
use oracle::{Acked, Content, DELETE_RETENTION, MINUTE, Oracle, Outcome, Records, Rules};

const STEPS: usize = 80;
/// The clock moves in even minutes and all limits are odd, so that no check falls exactly on a deadline.
const TRANSACTION_TIMEOUT: i64 = 13 * MINUTE;

#[test]
fn features_in_combination_lose_and_invent_nothing() {
    let runs = setting("HEADWATER_MIXED_RUNS").unwrap_or(sized(8, 500));
    let only = setting("HEADWATER_MIXED_SEED");
    let seeds = only.map_or(0..runs, |seed| seed..seed + 1);
    for seed in seeds.clone() {
        let is_right = catch_unwind(|| Run::new(seed, only.is_some()).play()).is_ok();
        assert!(is_right, "reproduce with HEADWATER_MIXED_SEED={seed}");
    }
    println!("{} runs of {STEPS} steps", seeds.count());
}

fn draw_rules(random: &mut Random) -> Rules {
    let (compacts, deletes) = random.pick(&[(true, false), (true, true), (false, true)]);
    Rules {
        compacts,
        deletes,
        retention_ms: random.one_in(3).then_some(41 * MINUTE),
        retention_bytes: random.one_in(3).then_some(30_000),
        retention_records: random.one_in(4).then_some(25),
        until_consumed: random.one_in(4),
        min_compaction_lag: random.pick(&[0, 0, 7 * MINUTE]),
        max_compaction_lag: random.one_in(3).then_some(31 * MINUTE),
    }
}

fn config_of(rules: &Rules) -> TopicConfig {
    let policy = [("compact", rules.compacts), ("delete", rules.deletes)];
    let policy: Vec<_> = policy.into_iter().filter_map(|(name, is_on)| is_on.then_some(name)).collect();
    let numbers = [
        ("segment.bytes", Some(64 << 10)),
        ("segment.ms", Some(9 * MINUTE)),
        ("retention.ms", rules.retention_ms),
        ("retention.bytes", rules.retention_bytes.map(|bytes| bytes as i64)),
        ("retention.records", rules.retention_records.map(|records| records as i64)),
        ("delete.retention.ms", Some(DELETE_RETENTION)),
        ("min.compaction.lag.ms", Some(rules.min_compaction_lag)),
        ("max.compaction.lag.ms", rules.max_compaction_lag),
        ("min.cleanable.dirty.ratio", Some(rules.max_compaction_lag.is_some().into())),
    ];
    let texts = [("cleanup.policy", policy.join(",")), ("retention.consumed", rules.until_consumed.to_string())];
    let mut config = TopicConfig::default();
    for (name, value) in numbers.into_iter().filter_map(|(name, n)| Some((name, n?.to_string()))).chain(texts) {
        config.set(name, &value).expect("a known setting");
    }
    config
}

fn content_of(record: &RecordView<'_>) -> (u64, Content) {
    let owned = record.to_owned_record();
    let trace = owned.headers.into_iter().find(|(name, _)| name == "trace").and_then(|(_, trace)| trace);
    let (key, timestamp) = (owned.key.unwrap_or_default(), owned.timestamp.0);
    (record.offset(), Content { key, value: owned.value, trace, timestamp })
}

fn record_of(content: &Content) -> Record<'_> {
    let record = content.value.as_ref().map_or(Record::tombstone(&content.key), Record::new);
    let record = record.key(&content.key).timestamp(Timestamp(content.timestamp));
    content.trace.iter().fold(record, |record, trace| record.header("trace", trace))
}

fn read_to_end(consumer: &mut Consumer) -> Records {
    let mut records = Records::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        for (offset, content) in batch.iter().map(|record| content_of(&record)) {
            assert!(records.last_key_value().is_none_or(|(last, _)| *last < offset), "{offset} is out of order");
            records.insert(offset, content);
        }
    }
    records
}

#[track_caller]
fn assert_same(got: &Records, expected: &Records, reader: &str) {
    assert_eq!(Vec::from_iter(got.keys()), Vec::from_iter(expected.keys()), "the offsets of {reader}");
    assert!(got == expected, "{reader} got different record contents");
}

/// A transactional producer, and when its open transaction began.
struct Transactional {
    producer: kafka::Producer,
    began: Option<i64>,
}

struct Run {
    random: Random,
    prints: bool,
    oracle: Oracle,
    clock: Clock,
    fs: Simulated,
    broker: Option<(Listener, Broker)>,
    idempotent: kafka::Producer,
    /// The idempotent Kafka producer's last request and its offset. A client resends the request if the response was
    /// lost.
    last_request: Option<(Vec<u8>, u64)>,
    /// The in-process idempotent producer's last sequence number.
    sequence: u64,
    transactional: Vec<Transactional>,
}

impl Run {
    fn new(seed: u64, prints: bool) -> Self {
        let mut random = Random::new(seed);
        let mut run = Self {
            oracle: Oracle::new(draw_rules(&mut random)),
            random,
            prints,
            clock: Clock::manual(Timestamp(1_700_000_000_000)),
            fs: Simulated::new(seed),
            broker: None,
            idempotent: kafka::Producer::plain(),
            last_request: None,
            sequence: 0,
            transactional: Vec::new(),
        };
        run.trace(format_args!("{:?}", run.oracle.rules));
        run.open();
        run.broker().topic(TOPIC).config(config_of(&run.oracle.rules)).create().expect("a topic");
        run.idempotent = kafka::Producer::init(run.address(), None, 0);
        run.transactional = (0..2).map(|at| run.init_transactional(at)).collect();
        run
    }

    fn play(mut self) {
        for _ in 0..STEPS {
            match self.random.below(20) {
                0..2 => self.send_in_process(),
                2..5 => self.send_over_the_port(),
                5..9 => self.send_in_transaction(),
                9..11 => self.end_transaction(),
                11..15 => {
                    let minutes = self.random.pick(&[2, 4, 10]);
                    self.wait(minutes);
                }
                15 => self.retry_last_request(),
                16 => self.consume_in_group(),
                17 => self.work_on_queue(),
                _ => self.restart(),
            }
        }
        // From here on nothing is sent, and only time passes.
        self.restart();
        (0..5).for_each(|_| self.wait(44));
        let left = self.check();
        self.oracle.check_settled(&left);
        self.consume_in_group();
        self.work_on_queue();
    }

    #[allow(clippy::print_stdout, reason = "prints the steps when a single seed is selected")]
    fn trace(&self, step: std::fmt::Arguments<'_>) {
        if self.prints {
            println!("minute {}: {step}", self.now() / MINUTE % 1000);
        }
    }

    fn now(&self) -> i64 {
        self.clock.now().0
    }

    fn open(&mut self) {
        let broker = builder_on(&self.fs).clock(self.clock.clone()).open().expect("the broker opens");
        self.broker = Some((broker.listen("127.0.0.1:0").expect("a port"), broker));
    }

    fn broker(&self) -> &Broker {
        &self.broker.as_ref().expect("running").1
    }

    fn address(&self) -> SocketAddr {
        self.broker.as_ref().expect("running").0.addr()
    }

    fn topic(&self) -> Topic {
        self.broker().topic(TOPIC).open().expect("the topic")
    }

    fn init_transactional(&self, at: usize) -> Transactional {
        let producer = kafka::Producer::init(self.address(), Some(&format!("writer-{at}")), TRANSACTION_TIMEOUT);
        Transactional { producer, began: None }
    }

    /// Generates the records of one batch. Occasionally a record is larger than a quarter of a segment.
    fn draw_batch(&mut self) -> Vec<Content> {
        let timestamp = if self.random.one_in(6) { -1 } else { self.now() };
        let random = &mut self.random;
        let count = 1 + random.below(3);
        let mut draw = |_| {
            let repeats = if random.one_in(60) { 2_500 } else { random.pick(&[1, 1, 40, 200]) };
            let value = (!random.one_in(6)).then(|| random.next().to_be_bytes().repeat(repeats));
            let trace = random.one_in(2).then(|| random.next().to_be_bytes().to_vec());
            Content { key: vec![b'a' + random.below(6) as u8], value, trace, timestamp }
        };
        (0..count).map(&mut draw).collect()
    }

    fn ack(&mut self, base: u64, batch: Vec<Content>, outcome: Outcome, is_compressed: bool) {
        for (offset, content) in (base..).zip(batch) {
            let (key, len) = (char::from(content.key[0]), content.value.as_ref().map(Vec::len));
            self.trace(format_args!("offset {offset}: {key} = {len:?} bytes at {}, {outcome:?}", content.timestamp));
            self.oracle.ack(offset, Acked { content, outcome, is_compressed, appended_at: self.now() });
        }
    }

    fn send_in_process(&mut self) {
        let (topic, mut batch) = (self.topic(), self.draw_batch());
        batch.truncate(1);
        let record = || record_of(&batch[0]);
        let stored = if self.random.one_in(2) {
            topic.producer().expect("a producer").produce(record()).expect("sent")
        } else {
            let mut producer =
                topic.producer_builder().trust_sequence_numbers().build_idempotent("loader").expect("a producer");
            if self.sequence > 0 {
                assert!(
                    !producer.produce(self.sequence, record()).expect("sent").is_new(),
                    "a number was stored twice"
                );
            }
            self.sequence += 1;
            producer.produce(self.sequence, record()).expect("sent").metadata().expect("the record is not a duplicate")
        };
        self.ack(stored.offset, batch, Outcome::Committed, false);
    }

    fn send_over_the_port(&mut self) {
        let (batch, is_compressed, is_idempotent) = (self.draw_batch(), self.random.one_in(2), !self.random.one_in(3));
        let producer = if is_idempotent { &mut self.idempotent } else { &mut kafka::Producer::plain() };
        let request = producer.next_request(&batch, is_compressed);
        let base = kafka::produce(self.address(), &request);
        if is_idempotent {
            self.last_request = Some((request, base));
        }
        self.ack(base, batch, Outcome::Committed, is_compressed);
    }

    fn retry_last_request(&self) {
        if let Some((request, base)) = &self.last_request {
            assert_eq!(kafka::produce(self.address(), request), *base, "a retry was stored again");
        }
    }

    fn send_in_transaction(&mut self) {
        let (at, batch, is_compressed) = (self.random.index(2), self.draw_batch(), self.random.one_in(2));
        let (address, now) = (self.address(), self.now());
        let Transactional { producer, began } = &mut self.transactional[at];
        if began.is_none() {
            producer.begin_transaction(address);
            *began = Some(now);
        }
        let base = kafka::produce(address, &producer.next_request(&batch, is_compressed));
        self.ack(base, batch, Outcome::Open(at), is_compressed);
    }

    fn end_transaction(&mut self) {
        let (at, commits) = (self.random.index(2), !self.random.one_in(3));
        if self.transactional[at].began.take().is_some() {
            self.trace(format_args!("producer {at} commits: {commits}"));
            self.transactional[at].producer.end_transaction(self.address(), commits);
            self.oracle.end_transaction(at, if commits { Outcome::Committed } else { Outcome::Aborted });
        }
    }

    /// Advances the clock and runs housekeeping, without any client request.
    fn wait(&mut self, minutes: u64) {
        let (now, end) = (self.now() + minutes as i64 * MINUTE, self.log().end);
        let is_late = |at: &usize| self.transactional[*at].began.is_some_and(|began| now - began > TRANSACTION_TIMEOUT);
        let late: Vec<usize> = (0..2).filter(is_late).collect();
        self.clock.advance(Duration::from_secs(60 * minutes));
        self.trace(format_args!("time has passed; transactions of {late:?} have timed out"));
        self.broker().housekeep().expect("housekeeping");
        wait_until("the abort markers", || self.log().end >= end + late.len() as u64);
        for at in late {
            self.oracle.end_transaction(at, Outcome::Aborted);
            self.transactional[at] = self.init_transactional(at);
        }
        self.check();
    }

    fn restart(&mut self) {
        let (port, broker) = self.broker.take().expect("running");
        let how = self.random.pick(&["close", "kill", "power cut"]);
        self.trace(format_args!("{how}"));
        match how {
            "close" => close(broker.clone()),
            "kill" => self.fs = self.fs.kill(),
            _ => self.fs = self.fs.crash(self.random.next()),
        }
        drop((port, broker));
        self.open();
        // Run housekeeping before any client has opened the topic.
        self.broker().housekeep().expect("housekeeping");
        self.check();
    }

    fn log(&self) -> std::ops::Range<u64> {
        self.topic().offsets(0).expect("the offsets")
    }

    /// Reads and checks the whole log, with both kinds of client at both isolation levels. Returns all records in the
    /// log.
    fn check(&mut self) -> Records {
        let (topic, log, now) = (self.topic(), self.log(), self.now());
        let read =
            |level| read_to_end(&mut topic.consumer(Start::Earliest).isolation_level(level).build().expect("built"));
        let all = read(IsolationLevel::ReadUncommitted);
        self.trace(format_args!("the log is {log:?} and has {:?}", all.keys()));
        self.oracle.check(&all, &log, now);
        let (fetched, compressed) = kafka::consume(self.address(), log.start, false);
        assert_same(&fetched, &all, "a read_uncommitted Kafka client");
        for offset in all.keys() {
            assert_eq!(compressed.contains(offset), self.oracle.acked[offset].is_compressed, "the codec of {offset}");
        }
        assert_same(&read(IsolationLevel::ReadCommitted), &self.oracle.committed(0), "a read_committed consumer");
        for from in [log.start, log.start + self.random.below(log.end - log.start + 1)] {
            let (fetched, _) = kafka::consume(self.address(), from, true);
            assert_same(&fetched, &self.oracle.committed(from), "a read_committed Kafka client");
        }
        all
    }

    /// Consumes in a group from its committed offset to the end, and commits.
    fn consume_in_group(&mut self) {
        let (log, partition) = (self.log(), partition_of(TOPIC, 0));
        let mut from = self.oracle.group_offset.unwrap_or(log.start);
        let builder = self.broker().consumer("billing", Start::Earliest).topics([TOPIC]);
        let mut consumer = builder.isolation_level(IsolationLevel::ReadCommitted).build().expect("a member");
        let mut got = Records::new();
        loop {
            match consumer.poll(Duration::ZERO) {
                Ok(Some(batch)) => {
                    got.extend(batch.iter().map(|record| content_of(&record)));
                    batch.commit().expect("committed");
                }
                Ok(None) => break,
                Err(Error::OffsetOutOfRange { first, .. }) if from < first => {
                    from = first;
                    consumer.seek(&partition, first).expect("the log's start");
                }
                Err(error) => panic!("{error}"),
            }
        }
        self.trace(format_args!("the group has read {:?} from {from}", got.keys()));
        assert!(
            !self.oracle.has_lost(from..log.start, self.now()),
            "the group skipped from {from} to {log:?} silently"
        );
        assert_same(&got, &self.oracle.committed(from), "the group");
        self.oracle.group_offset = consumer.committed(&partition);
        assert!(got.keys().next_back().copied() < self.oracle.group_offset || got.is_empty(), "the commit is missing");
    }

    /// Takes and acks all available jobs of a queue. Does nothing for a compacted topic.
    fn work_on_queue(&mut self) {
        if self.oracle.rules.compacts {
            return;
        }
        let queue = self.broker().queue("workers").topic(TOPIC).build().expect("a queue");
        let mut got = Records::new();
        while let Some(job) = queue.take(Duration::ZERO).expect("a job or none") {
            let (offset, content) = content_of(&job.record());
            assert!(got.insert(offset, content).is_none(), "job {offset} was delivered twice");
            job.ack().expect("acked");
        }
        self.trace(format_args!("the queue has acked {:?}", got.keys()));
        let mut expected = self.oracle.committed(0);
        expected.retain(|offset, _| !self.oracle.jobs_done.contains(offset));
        assert_same(&got, &expected, "the queue");
        self.oracle.jobs_done.extend(got.keys());
    }
}
