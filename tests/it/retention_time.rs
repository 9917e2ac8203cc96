//! Retention and time: timestamps that are missing or wrong, and deadlines that pass while no client does anything.

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Broker, CleanupPolicy, Error, Record, Retention, Start, Timestamp, Topic};

use crate::support::{SMALL, builder_on, close, directory, files, segments, simulated_fs, values, wait_until};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);
const MILLISECOND: Duration = Duration::from_millis(1);
const START: Timestamp = Timestamp(1_700_000_000_000);
/// No timestamp, a nonsensical one, and microseconds in place of milliseconds.
const UNUSABLE: [i64; 3] = [-1, i64::MIN, START.0 * 1000];

fn open(fs: &Simulated, clock: &Clock) -> Broker {
    builder_on(fs).clock(clock.clone()).open().expect("a broker")
}

fn kept_for_a_day(broker: &Broker) -> Topic {
    broker
        .topic("t")
        .segment_bytes(SMALL)
        .retention(Retention::forever().max_age(DAY))
        .open_or_create()
        .expect("a topic")
}

fn send_at(topic: &Topic, timestamp: i64) {
    topic.producer().expect("a producer").produce(Record::new("v").timestamp(Timestamp(timestamp))).expect("sent");
}

/// Runs housekeeping and returns the number of records left.
fn left(broker: &Broker) -> usize {
    broker.housekeep().expect("housekeeping succeeds");
    values(&kept_for_a_day(broker)).len()
}

#[test]
fn records_without_usable_timestamp_age_from_append_across_restarts() {
    for (timestamp, restarts) in UNUSABLE.into_iter().flat_map(|timestamp| [(timestamp, false), (timestamp, true)]) {
        let (fs, clock) = (simulated_fs(), Clock::manual(START));
        let pass = |broker: Broker, time| {
            if !restarts {
                clock.advance(time);
                return broker;
            }
            close(broker);
            clock.advance(time);
            open(&fs, &clock)
        };
        let broker = open(&fs, &clock);
        send_at(&kept_for_a_day(&broker), timestamp);
        let broker = pass(broker, HOUR);
        // The bad timestamp must not hide this later record of the same segment.
        send_at(&kept_for_a_day(&broker), clock.now().0);
        assert_eq!(segments(&fs, &kept_for_a_day(&broker)).len(), 1, "{timestamp} rolled the segment");
        let broker = pass(broker, DAY);
        assert_eq!(left(&broker), 2, "{timestamp}, restarts: {restarts}");
        let broker = pass(broker, MILLISECOND);
        assert_eq!(left(&broker), 0, "{timestamp}, restarts: {restarts}");
    }
}

#[test]
fn record_without_timestamp_outlives_old_record_in_its_batch() {
    let clock = Clock::manual(START);
    let broker = open(&simulated_fs(), &clock);
    let records = [1, -1].map(|timestamp| Record::new("v").timestamp(Timestamp(timestamp)));
    kept_for_a_day(&broker).producer().expect("a producer").send_batch(&records).expect("sent");
    assert_eq!(left(&broker), 2);
    clock.advance(DAY + MILLISECOND);
    assert_eq!(left(&broker), 0);
    // Imported records still age by their own timestamps.
    send_at(&kept_for_a_day(&broker), 1);
    assert_eq!(left(&broker), 0);
}

#[test]
fn append_time_lost_in_crash_is_replaced_once_at_restart() {
    for timestamp in UNUSABLE {
        let (fs, clock) = (simulated_fs(), Clock::manual(START));
        let broker = open(&fs, &clock);
        send_at(&kept_for_a_day(&broker), timestamp);
        let fs = fs.crash(0);
        clock.advance(HOUR);
        let broker = open(&fs, &clock);
        clock.advance(DAY);
        assert_eq!(left(&broker), 1, "{timestamp}");
        clock.advance(MILLISECOND);
        assert_eq!(left(&open(&fs.crash(0), &clock)), 0, "{timestamp}");
    }
}

/// Format rule F-14. The checksum is from Python's `zlib.crc32`.
#[test]
fn append_times_file_matches_format_and_corruption_deletes_nothing() {
    let (fs, clock) = (simulated_fs(), Clock::manual(START));
    let broker = open(&fs, &clock);
    let topic = kept_for_a_day(&broker);
    send_at(&topic, -1);
    clock.advance(MILLISECOND);
    send_at(&topic, -1);
    close(broker);
    let path = files(&fs, &topic, "append-times").remove(0);
    let golden = "headwater append-times 1\n0 2 1700000000000 1700000000001\ncrc32 9e857ecb\n";
    assert_eq!(fs.read_file(&path).expect("the file exists"), golden.as_bytes());
    fs.corrupt(&path, |bytes| bytes[43] = b'0').expect("the file exists");
    assert_eq!(left(&open(&fs, &clock)), 2);
}

#[test]
fn allowed_future_timestamp_determines_age() {
    let clock = Clock::manual(START);
    let broker = open(&simulated_fs(), &clock);
    let topic = kept_for_a_day(&broker);
    topic.alter(|config| config.timestamp_after_max = Some(10 * DAY)).expect("altered");
    send_at(&topic, START.0 + 5 * 86_400_000);
    for (time, records) in [(2 * DAY, 1), (4 * DAY, 1), (MILLISECOND, 0)] {
        clock.advance(time);
        assert_eq!(left(&broker), records);
    }
}

#[test]
fn segments_without_timestamps_roll_by_first_append_time() {
    let (fs, clock) = (simulated_fs(), Clock::manual(START));
    let broker = open(&fs, &clock);
    send_at(&broker.topic("t").segment_bytes(SMALL).segment_age(HOUR).create().expect("created"), -1);
    close(broker);
    clock.advance(HOUR - MILLISECOND);
    let topic = open(&fs, &clock).topic("t").open().expect("opened");
    for count in [1, 2] {
        send_at(&topic, -1);
        assert_eq!(segments(&fs, &topic).len(), count);
        clock.advance(MILLISECOND);
    }
}

#[test]
fn budget_orders_segments_without_timestamps_by_append_time() {
    let clock = Clock::manual(START);
    let broker = builder_on(&simulated_fs()).clock(clock.clone()).disk_budget(7 * SMALL).open().expect("a broker");
    let [old, new] = [("old", START), ("new", Timestamp(-1))].map(|(name, timestamp)| {
        let topic =
            broker.topic(name).segment_bytes(SMALL).retention(Retention::bytes(1 << 40)).create().expect("created");
        let mut producer = topic.producer().expect("a producer");
        for _ in 0..3 {
            producer.produce(Record::new(&[0; 50_000]).timestamp(timestamp)).expect("sent");
        }
        clock.advance(HOUR);
        topic
    });
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!([old, new].map(|topic| topic.offsets(0).expect("the partition exists").start), [1, 0]);
}

/// The limits are inclusive and -1 is exempt, as in Kafka's `LogValidator`.
#[test]
fn every_producer_enforces_the_timestamp_limits() {
    let broker = open(&simulated_fs(), &Clock::manual(START));
    let topic = broker.topic("t").segment_bytes(SMALL).timestamp_after_max(MILLISECOND).create().expect("created");
    topic.alter(|config| config.timestamp_difference_max = Some(2 * MILLISECOND)).expect("altered");
    let mut producer = topic.producer().expect("a producer");
    let mut idempotent = topic.producer_builder().build_idempotent("loader").expect("a producer");
    let cases = [(START.0 - 2, true), (START.0 + 1, true), (-1, true), (START.0 - 3, false), (START.0 + 2, false)];
    for (number, (timestamp, is_allowed)) in (0..).zip(cases.into_iter().chain([(i64::MIN, false)])) {
        let record = || Record::new("v").timestamp(Timestamp(timestamp));
        let end = topic.offsets(0).expect("the partition exists").end;
        let errors = [
            producer.send_if_next_offset(0, end, record()).err(),
            producer.produce(record()).err(),
            producer.produce_nowait(record()).err(),
            producer.send_batch(&[Record::new("v"), record()]).err().map(|refused| *refused.error),
            idempotent.produce(number, record()).err(),
        ];
        for error in errors {
            let expected = (!is_allowed).then_some("invalid_timestamp");
            assert_eq!(error.as_ref().map(Error::kind), expected, "{timestamp}");
        }
        assert_eq!(topic.offsets(0).expect("the partition exists").end > end, is_allowed);
    }
}

#[test]
fn active_segment_rolls_at_max_compaction_lag() {
    let clock = Clock::manual(START);
    let broker = open(&simulated_fs(), &clock);
    for (name, policy) in [("compacted", CleanupPolicy::Compact), ("other", CleanupPolicy::Delete)] {
        let topic = broker.topic(name).segment_bytes(SMALL).cleanup_policy(policy).retention(Retention::bytes(1 << 40));
        let mut producer = topic.max_compaction_lag(HOUR).create().expect("created").producer().expect("a producer");
        producer.send_batch(&[Record::new("private").key("ann"), Record::new("public").key("ann")]).expect("sent");
    }
    clock.advance(HOUR - MILLISECOND);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_rolled, 0);
    clock.advance(MILLISECOND);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_rolled, 1);
    assert_eq!(values(&broker.topic("compacted").open().expect("opened")), ["public"]);
}

#[test]
fn short_compaction_lag_is_met_before_housekeeping_interval() {
    let (dir, clock) = (directory(), Clock::manual(START));
    // The interval is longer than the test waits.
    let builder = Broker::builder().data_dir(dir.path()).housekeeping_interval(Duration::from_secs(61));
    let broker = builder.clock(clock.clone()).open().expect("a broker");
    let topic =
        broker.topic("t").segment_bytes(SMALL).cleanup_policy(CleanupPolicy::Compact).create().expect("created");
    let records = [Record::new("private").key("ann"), Record::new("public").key("ann")];
    topic.producer().expect("a producer").send_batch(&records).expect("sent");
    topic.alter(|config| config.max_compaction_lag = Some(MILLISECOND)).expect("altered");
    clock.advance(HOUR);
    wait_until("the old value is compacted", || values(&topic) == ["public"]);
}

#[test]
fn housekeeping_after_restart_covers_unopened_topics_and_offsets() {
    let (fs, clock) = (simulated_fs(), Clock::manual(START));
    let broker = open(&fs, &clock);
    send_at(&kept_for_a_day(&broker), START.0);
    let keyed =
        broker.topic("keyed").segment_bytes(SMALL).cleanup_policy(CleanupPolicy::Compact).create().expect("created");
    keyed
        .producer()
        .expect("a producer")
        .send_batch(&["1", "2"].map(|value| Record::new(value).key("k")))
        .expect("sent");
    let mut consumer = broker.consumer("g", Start::Earliest).topics(["keyed"]).build().expect("a consumer");
    consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("committed");
    drop(consumer);
    close(broker);
    clock.advance(30 * DAY);
    let broker = builder_on(&fs).clock(clock).offsets_retention(7 * DAY).open().expect("a broker");
    let kept = broker.housekeep().expect("housekeeping succeeds");
    assert_eq!((kept.segments_deleted, kept.records_compacted, kept.offsets_expired), (1, 1, 1));
}

#[test]
fn after_a_restart_retention_resumes_without_any_call() {
    let (dir, clock) = (directory(), Clock::manual(START));
    let builder = Broker::builder().data_dir(dir.path()).clock(clock.clone());
    let broker = builder.clone().open().expect("a broker");
    let topic = kept_for_a_day(&broker);
    send_at(&topic, START.0);
    let segment = dir.path().join(format!("topics/{}-0/{:020}.log", topic.id(), 0));
    close(broker);
    assert!(segment.exists());
    clock.advance(2 * DAY);
    let _broker = builder.housekeeping_interval(MILLISECOND).open().expect("a broker");
    wait_until("the expired segment is deleted", || !segment.exists());
}

#[test]
fn append_times_of_compacted_topic_stay_bounded() {
    let (fs, clock) = (simulated_fs(), Clock::manual(START));
    let broker = open(&fs, &clock);
    let topic = broker.topic("keyed").segment_bytes(SMALL).segment_age(HOUR).cleanup_policy(CleanupPolicy::Compact);
    let topic = topic.create().expect("created");
    for _ in 0..30 {
        let record = Record::new("v").key("k").timestamp(Timestamp(-1));
        topic.producer().expect("a producer").produce(record).expect("sent");
        clock.advance(2 * HOUR);
        broker.housekeep().expect("housekeeping succeeds");
    }
    let file = fs.read_file(&files(&fs, &topic, "append-times")[0]).expect("saved");
    let entries = file.iter().filter(|byte| **byte == b'\n').count() - 2;
    assert!(entries <= segments(&fs, &topic).len() + 2 && entries < 10, "{entries} entries");
}

#[test]
fn housekeeping_opens_more_partitions_than_there_are_file_descriptors() {
    let (fs, clock) = (simulated_fs(), Clock::manual(START));
    let broker = open(&fs, &clock);
    for number in 0..40 {
        let topic =
            broker.topic(&format!("t{number}")).segment_bytes(SMALL).retention(Retention::forever().max_age(DAY));
        send_at(&topic.create().expect("created"), START.0);
    }
    close(broker);
    fs.set_descriptor_limit(32);
    clock.advance(2 * DAY);
    let broker = open(&fs, &clock);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 40);
    send_at(&broker.topic("new").segment_bytes(SMALL).create().expect("descriptors are left"), START.0);
}

#[test]
fn old_records_age_from_append_on_request_also_after_a_crash() {
    for crashes in [false, true] {
        let (fs, clock) = (simulated_fs(), Clock::manual(START));
        let broker = open(&fs, &clock);
        kept_for_a_day(&broker).alter(|config| config.age_from_append = true).expect("altered");
        send_at(&kept_for_a_day(&broker), 1);
        let broker = if crashes { open(&fs.crash(0), &clock) } else { broker };
        clock.advance(DAY);
        assert_eq!(left(&broker), 1, "crashes: {crashes}");
        clock.advance(MILLISECOND);
        assert_eq!(left(&broker), 0, "crashes: {crashes}");
    }
}

#[test]
fn all_earlier_segments_age_from_the_change_of_the_setting() {
    let clock = Clock::manual(START);
    let broker = open(&simulated_fs(), &clock);
    let mut producer = kept_for_a_day(&broker).producer().expect("a producer");
    (0..5).for_each(|_| _ = producer.produce(Record::new(&[b'x'; 40_000])).expect("sent"));
    kept_for_a_day(&broker).alter(|config| config.age_from_append = true).expect("altered");
    assert_eq!(left(&broker), 5);
    clock.advance(DAY + MILLISECOND);
    assert_eq!(left(&broker), 0);
}
