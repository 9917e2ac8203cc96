//! A stream of small sends takes a fast path, which relies on the decisions of an earlier append. Each test changes one thing
//! in the middle of such a stream, without moving the clock unless that is the change, and the very next send must notice.

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{
    Acks, Broker, BrokerBuilder, Error, OnThrottle, Producer, Quota, QuotaEntity, Record, Retention, Timestamp,
    TimestampType, Topic,
};

use crate::support::{
    SMALL, builder_on, close, numbered, open_on, records, segments, simulated_fs, unsynced_producer, values, wait_until,
};

const NOW: Timestamp = Timestamp(1_700_000_000_000);

/// A producer in the middle of a stream of the values `v0`, `v1` and so on.
struct Stream {
    fs: Simulated,
    clock: Clock,
    broker: Broker,
    topic: Topic,
    producer: Producer,
    sent: usize,
}

impl Stream {
    fn start() -> Self {
        Self::start_on(simulated_fs(), |builder| builder)
    }

    fn start_on(fs: Simulated, configure: impl FnOnce(BrokerBuilder) -> BrokerBuilder) -> Self {
        let clock = Clock::manual(NOW);
        let broker = configure(builder_on(&fs).clock(clock.clone())).open().expect("a broker");
        let topic = broker.topic("t").segment_bytes(SMALL).retention(Retention::UNTIL_CONSUMED).create();
        let topic = topic.expect("a topic");
        let producer = topic.producer_builder().acks(Acks::Appended).on_throttle(OnThrottle::Refuse).build();
        let mut stream = Self { fs, clock, broker, topic, producer: producer.expect("a producer"), sent: 0 };
        stream.send_many(3);
        stream
    }

    fn send(&mut self) -> Result<(), Error> {
        let offset = self.producer.produce(Record::new(&format!("v{}", self.sent)))?.offset;
        assert_eq!(offset, self.sent as u64);
        self.sent += 1;
        Ok(())
    }

    fn send_many(&mut self, count: usize) {
        (0..count).for_each(|_| self.send().expect("sent"));
    }

    /// Sends until that fails, and returns the error.
    fn send_until_refused(&mut self) -> Error {
        (0..100_000).find_map(|_| self.send().err()).expect("a send is refused")
    }

    fn segments(&self) -> usize {
        segments(&self.fs, &self.topic).len()
    }

    /// Checks that exactly the acknowledged records are there after a process crash.
    fn check_stored(&self) {
        let topic = open_on(&self.fs.kill()).topic("t").open().expect("the topic");
        assert_eq!(values(&topic), numbered(0..self.sent));
    }
}

#[test]
fn stream_rolls_when_its_segment_is_full() {
    let mut stream = Stream::start();
    stream.send_many(11_000);
    // A record has 12 to 14 bytes, and a segment has 60 KiB for frames.
    assert_eq!(stream.segments(), 3);
    let metrics = stream.topic.metrics().remove(0);
    assert_eq!((metrics.batches_appended, metrics.records_appended, metrics.log_end), (11_003, 11_003, 11_003));
    stream.check_stored();
}

#[test]
fn stream_rolls_when_its_segment_becomes_old() {
    let mut stream = Stream::start();
    stream.clock.jump(Timestamp(NOW.0 + 8 * 86_400_000));
    stream.send_many(1);
    assert_eq!(stream.segments(), 2);
    stream.check_stored();
}

#[test]
fn stream_continues_in_the_segment_that_maintenance_has_started() {
    let mut stream = Stream::start();
    // The clock comes back, so that only the roll is new to the next send.
    stream.clock.jump(Timestamp(NOW.0 + 8 * 86_400_000));
    stream.broker.housekeep().expect("maintained");
    stream.clock.jump(NOW);
    assert_eq!(stream.segments(), 2);
    stream.send_many(200);
    stream.check_stored();
}

#[test]
fn stream_is_throttled_by_a_new_quota() {
    let mut stream = Stream::start();
    let quota = Quota { produce_bytes: Some(0), ..Quota::default() };
    stream.broker.quotas().set(QuotaEntity::Topic(None), quota).expect("set");
    assert_eq!(stream.send().expect_err("the quota is zero").kind(), "no_quota");
    stream.check_stored();
}

#[test]
fn stream_stays_within_the_disk_budget() {
    const BUDGET: u64 = 1 << 20;
    let mut stream = Stream::start_on(simulated_fs(), |builder| builder.disk_budget(BUDGET));
    let refused = stream.send_until_refused();
    assert!(matches!(refused, Error::StorageFull { budget: Some(BUDGET), .. }), "{refused}");
    assert!((BUDGET / 2..=BUDGET).contains(&stream.topic.metrics()[0].bytes_on_disk));
    stream.check_stored();
}

#[test]
fn stream_stores_only_into_allocated_blocks() {
    let mut stream = Stream::start_on(simulated_fs().with_allocation(Allocation::Sparse), |builder| builder);
    stream.fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::Allocate));
    assert!(stream.send_until_refused().is_full());
    assert!(stream.sent < 4096 / 9, "{} records are in the first page of frames", stream.sent);
    stream.fs.heal();
    stream.send_many(200);
    stream.check_stored();
}

#[test]
fn stream_ends_when_an_fsync_fails_its_partition() {
    let mut stream = Stream::start();
    stream.fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
    let failed = stream.topic.producer().expect("a producer").produce(Record::new("v3")).expect_err("the fsync fails");
    assert!(failed.is_partition_failed(), "{failed}");
    let refused = stream.producer.produce(Record::new("later")).expect_err("the partition has failed");
    assert!(refused.is_partition_failed(), "{refused}");
}

#[test]
fn stream_obeys_a_new_flush_messages() {
    let mut stream = Stream::start();
    stream.topic.alter(|config| config.flush_messages = Some(5)).expect("altered");
    for durable_end in [0, 5, 5, 5, 5, 5, 10] {
        stream.send_many(1);
        assert_eq!(stream.topic.metrics()[0].durable_end, durable_end, "after {} records", stream.sent);
    }
}

#[test]
fn stream_obeys_a_new_segment_age() {
    let mut stream = Stream::start();
    stream.clock.advance(Duration::from_secs(60));
    stream.send_many(2);
    stream.topic.alter(|config| config.segment_age = Duration::from_secs(10)).expect("altered");
    stream.send_many(1);
    assert_eq!(stream.segments(), 2);
}

#[test]
fn stream_obeys_a_new_timestamp_type() {
    let mut stream = Stream::start();
    stream.topic.alter(|config| config.timestamp_type = TimestampType::LogAppendTime).expect("altered");
    for _ in 0..3 {
        stream.producer.produce(Record::new("event").timestamp(Timestamp(NOW.0 - 1))).expect("sent");
    }
    assert_eq!(Vec::from_iter(records(&stream.topic).iter().map(|record| record.timestamp)), [NOW; 6]);
}

#[test]
fn stream_obeys_a_new_size_limit() {
    let mut stream = Stream::start();
    stream.topic.alter(|config| config.max_message_bytes = 1024).expect("altered");
    let refused = stream.producer.produce(Record::new(&[7; 1000])).expect_err("it is too large");
    assert_eq!(refused.kind(), "record_too_large");
}

#[test]
fn stream_records_the_append_time_of_a_record_from_the_future() {
    let mut stream = Stream::start();
    stream
        .topic
        .alter(|config| config.retention = Retention::forever().max_age(Duration::from_secs(60)))
        .expect("altered");
    stream.send_many(2);
    stream.producer.produce(Record::new("wrong clock").timestamp(Timestamp(2 * NOW.0))).expect("sent");
    close(stream.broker);
    assert!(stream.fs.files().iter().any(|path| path.ends_with("append-times")), "{:?}", stream.fs.files());
}

#[test]
fn stream_is_fsynced_again_after_each_flush_interval() {
    let mut stream = Stream::start_on(simulated_fs().with_threads(), |builder| builder);
    stream.topic.alter(|config| config.flush_interval = Some(Duration::from_millis(1))).expect("altered");
    for _ in 0..50 {
        stream.send_many(20);
        wait_until("the records are fsynced", || stream.topic.metrics()[0].durable_end == stream.sent as u64);
    }
}

#[test]
fn stream_without_a_flush_interval_is_fsynced_after_32_mib() {
    let broker = builder_on(&simulated_fs()).clock(Clock::manual(NOW)).open().expect("a broker");
    let topic = broker.topic("t").flush_interval(None).create().expect("a topic");
    let mut producer = unsynced_producer(&topic);
    (0..8_500).for_each(|_| _ = producer.produce(Record::new(&[7; 4000])).expect("sent"));
    assert!(topic.metrics()[0].durable_end > 8_000);
}

#[test]
fn shorter_flush_interval_applies_to_records_that_wait() {
    for before in [None, Some(Duration::from_secs(3600))] {
        let broker = open_on(&simulated_fs().with_threads());
        let topic = broker.topic("t").flush_interval(before).create().expect("a topic");
        unsynced_producer(&topic).produce(Record::new("waits")).expect("sent");
        topic.alter(|config| config.flush_interval = Some(Duration::from_millis(1))).expect("altered");
        wait_until("the record is fsynced", || topic.metrics()[0].durable_end == 1);
    }
}

#[test]
fn stream_does_not_hide_a_resend_from_a_named_producer() {
    let mut stream = Stream::start();
    let builder = stream.topic.producer_builder().acks(Acks::Appended);
    builder.build_idempotent("named").expect("a producer").produce(0, Record::new("v3")).expect("sent");
    stream.sent += 1;
    stream.send_many(2_000);
    let topic = open_on(&stream.fs.kill()).topic("t").open().expect("the topic");
    topic
        .producer_builder()
        .build_idempotent("named")
        .expect("a producer")
        .produce(0, Record::new("v3"))
        .expect("sent");
    assert_eq!(values(&topic), numbered(0..stream.sent));
}

#[test]
fn stream_ends_when_its_topic_is_deleted() {
    let mut stream = Stream::start();
    stream.broker.delete_topic("t").expect("deleted");
    assert_eq!(stream.send().expect_err("the topic is gone").kind(), "topic_deleted");
}

#[test]
fn stream_ends_when_its_broker_closes() {
    let mut stream = Stream::start();
    close(stream.broker.clone());
    assert_eq!(stream.send().expect_err("the broker is closed").kind(), "closed");
    stream.check_stored();
}

#[test]
fn streams_of_several_threads_keep_their_order() {
    let stream = Stream::start_on(simulated_fs().with_threads(), |builder| builder);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let mut producer = unsynced_producer(&stream.topic);
            scope.spawn(move || {
                for number in 0..3_000 {
                    let value = format!("{thread} {number}");
                    // These go through the partition's queue, which a direct send must not overtake.
                    if number % 7 == 0 {
                        drop(producer.produce_nowait(Record::new(&value)).expect("accepted"));
                    } else {
                        producer.produce(Record::new(&value)).expect("sent");
                    }
                }
            });
        }
    });
    let values = values(&stream.topic);
    for thread in 0..4 {
        let own = values.iter().filter_map(|value| value.strip_prefix(&format!("{thread} "))?.parse::<u32>().ok());
        assert!(own.eq(0..3_000), "thread {thread}");
    }
}
