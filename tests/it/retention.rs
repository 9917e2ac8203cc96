//! Retention and the disk budget. These tests guard against a disk that fills up despite a limit, records that are
//! deleted too early, and consumers that get no error when their position is deleted.

mod erasure;

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{
    Broker, BrokerBuilder, CleanupPolicy, Error, OnCorruption, Record, Retention, Start, Timestamp, Topic, TopicBuilder,
};

use crate::support::{
    DATA, Gate, SMALL, TEST_TIMEOUT, builder_on, close, directory, drain, join_thread, open_dir, open_on, partition_of,
    reader, segments, simulated_fs, unsynced_producer, values, wait_until,
};

/// Number of records of [`LARGE`] bytes that fill a segment.
const PER_SEGMENT: u64 = 4;
const LARGE: usize = 14_000;
const HOUR: Duration = Duration::from_secs(3600);
const START: Timestamp = Timestamp(1_700_000_000_000);

/// Returns a builder for a topic with small segments.
fn small(broker: &Broker, name: &str) -> TopicBuilder {
    broker.topic(name).segment_bytes(SMALL)
}

/// Fills and seals `segments` segments, by sending one record more than they hold.
fn fill(topic: &Topic, segments: u64) {
    let mut producer = topic.producer().expect("a producer");
    for _ in 0..segments * PER_SEGMENT + 1 {
        producer.produce(Record::new(&[b'x'; LARGE])).expect("sent");
    }
}

fn range(topic: &Topic) -> std::ops::Range<u64> {
    topic.offsets(0).expect("partition 0")
}

fn clocked(fs: &Simulated) -> (Clock, BrokerBuilder) {
    let clock = Clock::manual(START);
    (clock.clone(), builder_on(fs).clock(clock))
}

// ── Bytes, records, age, groups ──

/// As in Kafka's `deleteRetentionSizeBreachedSegments`, a segment is deleted only if the remaining segments still reach
/// the limit.
#[test]
fn size_retention_keeps_limit_plus_less_than_one_segment() {
    // A frame has 16 bytes, a batch header 61, and this record 11 besides its value.
    const STORED: u64 = LARGE as u64 + 88;
    for (limit, start) in [(9 * STORED + 1, 0), (9 * STORED, 4), (5 * STORED + 1, 4), (STORED + 1, 8), (STORED, 12)] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        fill(&small(&broker, "t").retention(Retention::bytes(limit)).create().expect("created"), 3);
        for broker in [open_on(&fs.crash(0)), broker] {
            let kept = broker.housekeep().expect("housekeeping succeeds");
            let topic = broker.topic("t").open().expect("opened");
            assert_eq!(range(&topic), start..13, "limit {limit}");
            assert_eq!(drain(&mut reader(&topic)).first().map(|read| read.offset), Some(start));
            let (metrics, deleted) = (topic.metrics()[0], start / PER_SEGMENT);
            assert_eq!((kept.segments_deleted, kept.bytes_deleted), (deleted, deleted * SMALL));
            assert_eq!((metrics.segments, metrics.segments_deleted), (4 - deleted, deleted));
            assert_eq!(metrics.bytes_deleted, kept.bytes_deleted);
        }
    }
}

#[test]
fn record_retention_keeps_at_least_its_limit() {
    let broker = Broker::in_memory().expect("a broker");
    let of = |records| Retention::forever().max_records(records);
    let topic = small(&broker, "t").retention(of(PER_SEGMENT + 2)).create().expect("created");
    fill(&topic, 2);
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 0, "one record too few would remain");
    topic.producer().expect("a producer").produce(Record::new("one more")).expect("sent");
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, PER_SEGMENT);
    topic.alter(|config| config.retention = of(0)).expect("altered");
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 2 * PER_SEGMENT, "the last segment stays");
}

#[test]
fn record_retention_ignores_offsets_removed_by_compaction() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").cleanup_policy(CleanupPolicy::CompactAndDelete).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    for key in ["a", "b", "c", "d"].into_iter().chain(["e"; 9]) {
        producer.produce(Record::new(&[b'x'; LARGE]).key(key)).expect("sent");
    }
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").records_compacted, 7);
    topic.alter(|config| config.retention = Retention::forever().max_records(5)).expect("altered");
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(values(&topic).len(), 6);
}

#[test]
fn age_retention_uses_max_timestamp_and_rolls_active_segment() {
    let (clock, builder) = clocked(&simulated_fs());
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().max_age(HOUR)).create().expect("created");
    fill(&topic, 2);
    clock.advance(HOUR);
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 0, "an hour old is not older than an hour");
    // One recent record keeps its whole segment.
    unsynced_producer(&topic).produce(Record::new("young")).expect("sent");
    clock.advance(Duration::from_millis(1));
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 2 * PER_SEGMENT);
    // An idle topic expires too: its active segment is rolled and deleted without any append.
    clock.advance(HOUR);
    let kept = broker.housekeep().expect("housekeeping succeeds");
    assert_eq!((kept.segments_rolled, kept.segments_deleted), (1, 1));
    let all = 2 * PER_SEGMENT + 2;
    assert_eq!(range(&topic), all..all);
    // An empty segment is not rolled.
    clock.advance(HOUR * 1000);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_rolled, 0);
    assert_eq!(unsynced_producer(&topic).produce(Record::new("next")).expect("sent").offset, all);
}

#[test]
fn backward_clock_jump_deletes_nothing_and_shows_in_metrics() {
    let (clock, builder) = clocked(&simulated_fs());
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().max_age(HOUR)).create().expect("created");
    fill(&topic, 1);
    clock.jump(Timestamp(0));
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 0);
    assert_eq!(
        topic.metrics()[0].oldest_ahead_ms,
        START.0 as u64,
        "the metric must show that the clock is behind the records"
    );
    assert_eq!(topic.metrics()[0].segments, 2, "the clock jump rolled a segment");
    // The other retention limits still apply.
    topic.alter(|config| config.retention = config.retention.max_records(1)).expect("altered");
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, PER_SEGMENT);
    clock.jump(Timestamp(START.0 + 1));
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(topic.metrics()[0].oldest_ahead_ms, 0);
}

#[test]
fn segment_rolls_when_first_record_reaches_segment_age() {
    for appends in [true, false] {
        let fs = simulated_fs();
        let (clock, builder) = clocked(&fs);
        let broker = builder.clone().open().expect("a broker");
        let topic =
            small(&broker, "t").segment_age(HOUR).retention(Retention::bytes(1 << 40)).create().expect("created");
        let mut producer = unsynced_producer(&topic);
        producer.produce(Record::new("first")).expect("sent");
        clock.advance(HOUR - Duration::from_millis(1));
        producer.produce(Record::new("second")).expect("sent");
        assert_eq!(topic.metrics()[0].segments, 1, "not yet");
        // The segment's age survives a restart.
        drop((producer, topic));
        close(broker);
        let broker = builder.open().expect("a broker");
        let topic = small(&broker, "t").open().expect("opened");
        clock.advance(Duration::from_millis(1));
        match appends {
            // The segment rolls because of its age. A timestamp far in the future does not cause a roll by itself.
            true => {
                unsynced_producer(&topic).produce(Record::new("third").timestamp(Timestamp(i64::MAX))).expect("sent");
            }
            false => assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_rolled, 1),
        }
        assert_eq!(segments(&fs, &topic).len(), 2);
        for _ in 0..3 {
            unsynced_producer(&topic).produce(Record::new("more").timestamp(Timestamp(i64::MAX))).expect("sent");
        }
        assert_eq!(segments(&fs, &topic).len(), 2, "a future timestamp rolled a segment");
    }
}

/// Reads and commits one batch of up to `records` records of topic `t` in a group.
fn read(broker: &Broker, group: &str, records: usize) {
    let builder = broker.consumer(group, Start::Earliest).topics(["t"]).max_poll_records(records);
    let mut consumer = builder.build().expect("a consumer");
    consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("committed");
}

#[test]
fn until_consumed_deletes_segments_passed_by_every_group() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().until_consumed()).create().expect("created");
    fill(&topic, 3);
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 0, "no group has committed");
    read(&broker, "fast", 2 * PER_SEGMENT as usize);
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, 2 * PER_SEGMENT);
    let at = range(&topic).start;
    read(&broker, "slow", 1);
    read(&broker, "fast", 5);
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic).start, at, "the slow group has not passed the segment");
}

#[test]
fn until_consumed_respects_active_group_without_commits() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().until_consumed()).create().expect("created");
    fill(&topic, 2);
    let start_after = |housekeeper: &Broker| {
        housekeeper.housekeep().expect("housekeeping succeeds");
        range(&topic).start
    };
    let join = |group: &str, start| broker.consumer(group, start).topics(["t"]).build().expect("a consumer");
    let from_first = join("first", Start::Earliest);
    let from_middle = join("middle", Start::Offset(PER_SEGMENT));
    assert_eq!(start_after(&broker), 0, "joining alone releases no segment");
    read(&broker, "fast", 2 * PER_SEGMENT as usize);
    assert_eq!(start_after(&broker), 0);
    drop(from_first);
    assert_eq!(start_after(&broker), PER_SEGMENT, "a group holds nothing before its start position");
    drop(from_middle);
    assert_eq!(start_after(&broker), 2 * PER_SEGMENT);
}

#[test]
fn compact_policy_disables_retention() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::bytes(0)).cleanup_policy(CleanupPolicy::Compact);
    let topic = topic.create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    for key in 0..4 * PER_SEGMENT {
        producer.produce(Record::new(&[b'x'; LARGE]).key(&key.to_le_bytes())).expect("sent");
    }
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 0);
    topic.alter(|config| config.cleanup_policy = CleanupPolicy::Delete).expect("altered");
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 3);
}

#[test]
fn retention_keeps_unsynced_segments() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").flush_interval(None).retention(Retention::bytes(0)).create().expect("created");
    let mut producer = unsynced_producer(&topic);
    for _ in 0..3 * PER_SEGMENT {
        producer.produce(Record::new(&[b'x'; LARGE])).expect("sent");
    }
    assert_eq!(topic.metrics()[0].durable_end, 0);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 0);
    topic.producer().expect("a producer").produce(Record::new("synced")).expect("sent");
    assert!(broker.housekeep().expect("housekeeping succeeds").segments_deleted > 0);
    let offsets = range(&topic);
    drop(producer);
    let after = open_on(&fs.crash(0)).topic("t").open().expect("opens");
    assert_eq!(range(&after), offsets);
}

#[test]
fn retention_deletes_nothing_if_log_start_cannot_be_persisted() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").retention(Retention::bytes(0)).create().expect("created");
    fill(&topic, 3);
    let there = segments(&fs, &topic);
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    let refusal = broker.housekeep().expect_err("injected I/O error");
    assert!(matches!(refusal, Error::Io { .. }), "{refusal}");
    assert_eq!((segments(&fs, &topic), range(&topic).start), (there, 0));
    let refusal = topic.delete_records_before(0, 1).expect_err("injected I/O error");
    assert!(matches!(refusal, Error::Io { .. }), "{refusal}");
    fs.heal();
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 3);
    // A segment whose file cannot be removed still leaves the log. The next open removes the file at the latest.
    fill(&topic, 1);
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::Remove));
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!((segments(&fs, &topic).len(), range(&topic).start), (2, 4 * PER_SEGMENT));
    fs.heal();
    let end = range(&topic).end;
    drop(topic);
    close(broker);
    let topic = open_on(&fs).topic("t").open().expect("opens");
    assert_eq!((segments(&fs, &topic).len(), range(&topic)), (1, 4 * PER_SEGMENT..end));
}

#[test]
fn unreadable_segment_expires_with_its_successor() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let builder = builder.on_corruption(OnCorruption::Skip);
    let broker = builder.clone().open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().max_age(HOUR)).create().expect("created");
    fill(&topic, 3);
    let first = segments(&fs, &topic).remove(0);
    drop(topic);
    close(broker);
    fs.corrupt(first, |bytes| bytes[0] ^= 1).expect("the file exists");
    let broker = builder.open().expect("a broker");
    let _topic = broker.topic("t").open().expect("opens");
    clock.advance(HOUR * 2);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 4);
}

// ── Deleting records before an offset ──

#[test]
fn delete_records_before_works_at_any_offset_and_is_durable() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").create().expect("created");
    let mut producer = topic.producer_builder().batch_bytes(1 << 20).build().expect("a producer");
    for batch in 0..8 {
        let values: Vec<_> = (0..5).map(|number| format!("{:<3000}", batch * 5 + number)).collect();
        let records: Vec<_> = values.iter().map(|value| Record::new(value.as_bytes())).collect();
        producer.send_batch(&records).expect("sent");
    }
    let expected = |from: u64| (from..40).map(|number| number.to_string()).collect::<Vec<_>>();
    let left = |topic: &Topic| values(topic).iter().map(|value| value.trim_end().to_owned()).collect::<Vec<_>>();
    // Offsets inside the first batch, at a batch boundary, inside a batch of a later segment, and at the log end.
    for from in [3, 10, 33, 40] {
        assert_eq!(topic.delete_records_before(0, from).expect("deleted"), from);
        assert_eq!(topic.delete_records_before(0, from - 1).expect("done already"), from);
        for (what, fs) in [("a power cut", fs.crash(0)), ("a kill", fs.kill()), ("all kept", fs.crash(1))] {
            let broker = open_on(&fs);
            let topic = broker.topic("t").open().expect("opens");
            assert_eq!((range(&topic), left(&topic)), (from..40, expected(from)), "{from} after {what}");
            assert_eq!(unsynced_producer(&topic).produce(Record::new("40")).expect("sent").offset, 40);
        }
        assert_eq!((range(&topic), left(&topic)), (from..40, expected(from)));
    }
    let refusal = topic.delete_records_before(0, 41).expect_err("past the end");
    assert!(matches!(refusal, Error::OffsetOutOfRange { offset: 41, first: 40, end: 40, .. }), "{refusal}");
    assert!(matches!(topic.delete_records_before(1, 0), Err(Error::UnknownPartition { .. })));
    assert_eq!(segments(&fs, &topic).len(), 1);
    drop((topic, producer));
    close(broker);
    let broker = open_on(&fs);
    let topic = broker.topic("t").open().expect("opens");
    assert_eq!(range(&topic), 40..40);
    assert_eq!(topic.consumer(Start::Timestamp(Timestamp(0))).build().expect("a consumer").lag(), 0);
    close(broker);
    assert!(matches!(topic.delete_records_before(0, 40), Err(Error::Closed { .. })));
}

#[test]
fn corruption_before_log_start_is_harmless() {
    // The log starts at the end of its only segment, and the deleted records in that file are corrupt.
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").create().expect("created");
    fill(&topic, 0);
    unsynced_producer(&topic).produce(Record::new("v1")).expect("sent");
    let path = segments(&fs, &topic).remove(0);
    topic.delete_records_before(0, 2).expect("deleted");
    for fs in [fs.crash(0), fs.kill()] {
        fs.corrupt(&path, |bytes| bytes[4096..8192].fill(0xAB)).expect("the file exists");
        let topic = open_on(&fs).topic("t").open().expect("opens");
        assert_eq!(range(&topic), 2..2);
        assert_eq!(unsynced_producer(&topic).produce(Record::new("v2")).expect("sent").offset, 2);
        assert_eq!(values(&topic), ["v2"]);
    }
}

// ── Slow readers ──

#[test]
fn consumer_in_deleted_segment_keeps_batch_and_gets_out_of_range() {
    for dir in [None, Some(directory())] {
        let broker = dir.as_ref().map_or_else(|| Broker::in_memory().expect("a broker"), |dir| open_dir(dir.path()));
        let topic = small(&broker, "t").create().expect("created");
        fill(&topic, 5);
        let mut slow = topic.consumer(Start::Earliest).max_poll_records(1).build().expect("a consumer");
        let lent = slow.poll(Duration::ZERO).expect("a poll").expect("a record");
        topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
        assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 5);
        let record = lent.iter().next().expect("a record");
        assert_eq!((record.offset(), record.value()), (0, &[b'x'; LARGE][..]), "the borrowed record changed");
        drop(lent);
        let start = 5 * PER_SEGMENT;
        for _ in 0..2 {
            let refusal = slow.poll(Duration::ZERO).expect_err("the position was deleted");
            let is_told = matches!(refusal, Error::OffsetOutOfRange { offset: 1, first, .. } if first == start);
            assert!(is_told, "{refusal}");
        }
        slow.seek(&partition_of("t", 0), start).expect("a valid offset");
        assert_eq!(drain(&mut slow).first().map(|read| read.offset), Some(start));
    }
}

#[test]
fn reads_racing_with_retention_never_report_corruption() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small(&broker, "t").retention(Retention::bytes(SMALL)).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    let reading = {
        let topic = topic.clone();
        std::thread::spawn(move || {
            let mut consumer = topic.consumer(Start::Earliest).max_poll_records(1).build().expect("a consumer");
            let (mut read, mut gone) = (0, 0);
            loop {
                match consumer.poll(TEST_TIMEOUT) {
                    Ok(Some(batch)) => {
                        let record = batch.iter().next().expect("a record");
                        if record.value() == b"end" {
                            return (read, gone);
                        }
                        assert_eq!(record.value(), &[b'x'; LARGE][..]);
                        read += 1;
                    }
                    Ok(None) => panic!("the poll timed out"),
                    Err(Error::OffsetOutOfRange { first, .. }) => {
                        gone += 1;
                        match consumer.seek(&partition_of("t", 0), first) {
                            Ok(()) | Err(Error::OffsetOutOfRange { .. }) => {}
                            Err(error) => panic!("{error}"),
                        }
                    }
                    Err(error) => panic!("{error}"),
                }
            }
        })
    };
    for _ in 0..300 {
        producer.produce(Record::new(&[b'x'; LARGE])).expect("sent");
        broker.housekeep().expect("housekeeping succeeds");
    }
    producer.produce(Record::new("end")).expect("sent");
    join_thread("the reader ends", reading);
}

// ── Disk budget ──

#[test]
fn budget_deletes_by_priority_and_age_and_spares_forever_topics() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.disk_budget(24 * SMALL).open().expect("a broker");
    let much = Retention::bytes(1 << 40);
    let low = small(&broker, "low").retention(much).create().expect("created");
    let old = small(&broker, "old").retention(much).disk_priority(5).create().expect("created");
    let new = small(&broker, "new").retention(much).disk_priority(5).create().expect("created");
    let kept = small(&broker, "kept").create().expect("created");
    let sealed = |topic: &Topic| topic.metrics()[0].segments - 1;
    for topic in [&kept, &old, &new, &low] {
        fill(topic, 4);
        clock.advance(HOUR);
    }
    // Four topics of 5 segments take 20. Deletion starts at 21, minus the size of the control files.
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 0);
    fill(&kept, 2);
    let done = broker.housekeep().expect("housekeeping succeeds");
    // Near the end of the budget, a segment's last page is allocated only if a record needs it.
    let deleted = done.segments_deleted * (SMALL - 4096)..=done.segments_deleted * SMALL;
    assert!(done.segments_deleted > 0 && deleted.contains(&done.bytes_deleted), "{done:?}");
    assert_eq!((sealed(&kept), sealed(&old), sealed(&new)), (6, 4, 4));
    assert!(sealed(&low) < 4);
    for _ in 0..2 {
        fill(&kept, 2);
        broker.housekeep().expect("housekeeping succeeds");
    }
    assert_eq!((sealed(&kept), sealed(&low)), (10, 0), "the lowest priority lost all sealed segments");
    assert!(sealed(&old) < 4 && sealed(&new) == 4, "{} and {}", sealed(&old), sealed(&new));
    // When nothing more can be deleted, sends fail and the stored records stay.
    let mut producer = kept.producer().expect("a producer");
    let refused = loop {
        broker.housekeep().expect("housekeeping succeeds");
        if let Err(refused) = producer.produce(Record::new(&[b'x'; LARGE])) {
            break refused;
        }
    };
    assert!(refused.is_full() && refused.is_retriable(), "{refused}");
    assert!(matches!(refused, Error::StorageFull { budget: Some(limit), .. } if limit == 24 * SMALL), "{refused}");
    assert!(refused.to_string().contains("disk budget of 1572864 bytes"), "{refused}");
    assert_eq!(range(&kept).start, 0);
    // Deleting topics frees space.
    for name in ["old", "new"] {
        broker.delete_topic(name).expect("deleted");
    }
    producer.produce(Record::new(&[b'x'; LARGE])).expect("space is free again");
}

#[test]
fn budget_counts_unopened_topics() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let closed = small(&broker, "closed").retention(Retention::bytes(1 << 40)).create().expect("created");
    fill(&closed, 4);
    drop(closed);
    close(broker);
    let broker = builder_on(&fs).disk_budget(6 * SMALL).open().expect("a broker");
    let topic = small(&broker, "t").create().expect("created");
    let mut producer = unsynced_producer(&topic);
    let refused = (0..3 * PER_SEGMENT).find_map(|_| producer.produce(Record::new(&[b'x'; LARGE])).err());
    assert!(refused.expect("the budget is spent").is_full());
    broker.housekeep().expect("housekeeping succeeds");
    producer.produce(Record::new(&[b'x'; LARGE])).expect("space is free again");
}

/// Sends until the budget is spent and housekeeping frees nothing more. Returns how many sends succeeded.
fn spend_budget(broker: &Broker, topic: &Topic) -> u64 {
    let mut producer = topic.producer().expect("a producer");
    let refused = (0..200).find_map(|sent| {
        broker.housekeep().expect("housekeeping succeeds");
        producer.produce(Record::new(&[b'x'; LARGE])).err().map(|refused| (sent, refused))
    });
    let (sent, error) = refused.expect("the budget is never spent");
    assert!(matches!(error, Error::StorageFull { budget: Some(_), .. }), "{error}");
    sent
}

#[test]
fn the_budget_never_deletes_unconsumed_records() {
    for retention in [Retention::forever(), Retention::bytes(1 << 40).max_age(HOUR)] {
        for reader in ["none", "group", "queue"] {
            let fs = simulated_fs();
            let open = |fs: &Simulated| builder_on(fs).disk_budget(3 << 20).open().expect("a broker");
            let broker = open(&fs);
            let topic = small(&broker, "t").retention(retention.until_consumed()).create().expect("created");
            fill(&topic, 0);
            match reader {
                "group" => read(&broker, "g", 1),
                "queue" => drop(broker.queue("q").topic("t").build().expect("a queue")),
                _ => {}
            }
            let end = 1 + spend_budget(&broker, &topic);
            assert_eq!(range(&topic), 0..end, "reader: {reader}");
            let restarted = open(&fs.kill());
            assert_eq!(restarted.housekeep().expect("housekeeping succeeds").segments_deleted, 0, "reader: {reader}");
        }
    }
}

#[test]
fn consumed_records_are_freed_after_restart_without_members() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    fill(&small(&broker, "t").retention(Retention::forever().until_consumed()).create().expect("created"), 3);
    read(&broker, "g", 2 * PER_SEGMENT as usize + 1);
    assert_eq!(open_on(&fs.crash(0)).housekeep().expect("housekeeping succeeds").segments_deleted, 2);
}

#[test]
fn consumed_active_segment_that_fills_budget_is_freed() {
    let dir = directory();
    let open = || Broker::builder().data_dir(dir.path()).disk_budget(2 << 20).open().expect("a broker");
    let broker = open();
    let topic = broker.topic("t").retention(Retention::forever().until_consumed()).create().expect("created");
    let end = spend_budget(&broker, &topic);
    // The job that the last roll has queued could run after the commit, and would delete only the sealed segments.
    close(broker);
    let broker = open();
    let topic = broker.topic("t").open().expect("opened");
    assert!(end * LARGE as u64 > 5 << 18, "only {end} records fitted");
    // The first commit ever: the offsets topic is created although the budget is spent.
    // It covers all records. After a smaller one, a background pass could end the shortage by deleting sealed segments.
    let consumer = broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_bytes(4 << 20);
    let mut consumer = consumer.build().expect("a consumer");
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        batch.commit().expect("committed");
    }
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(range(&topic), end..end);
    fill(&topic, 1);
}

#[test]
fn budget_deletes_preallocated_segments_before_records() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small(&broker, "t").retention(Retention::bytes(1 << 40)).create().expect("created");
    fill(&topic, 5);
    let partition = dir.path().join(format!("topics/{}-0", topic.id()));
    let spares = || {
        let files = std::fs::read_dir(&partition).expect("the directory exists").flatten();
        let spares = files.filter(|file| file.file_name().to_string_lossy().starts_with("spare-"));
        spares.filter(|file| file.metadata().is_ok_and(|file| file.len() == SMALL)).count()
    };
    wait_until("two spares are ready", || spares() == 2);
    close(broker);
    let broker = Broker::builder().data_dir(dir.path()).disk_budget(8 * SMALL).open().expect("a broker");
    assert_eq!((broker.housekeep().expect("housekeeping succeeds").segments_deleted, spares()), (0, 0));
}

#[test]
fn active_segment_before_log_start_is_deleted_once_sealed() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().max_age(HOUR)).create().expect("created");
    fill(&topic, 0);
    topic.delete_records_before(0, 1).expect("deleted");
    clock.advance(2 * HOUR);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 1);
    for after in [fs.kill(), fs.crash(0)] {
        let topic = open_on(&after).topic("t").open().expect("opens");
        assert_eq!((range(&topic), segments(&after, &topic).len()), (1..1, 1));
    }
}

#[test]
fn full_disk_prevents_roll_but_not_deletion() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().max_age(HOUR)).create().expect("created");
    fill(&topic, 3);
    clock.advance(2 * HOUR);
    fs.set_capacity(1);
    let refused = broker.housekeep().expect_err("the last segment cannot be sealed");
    assert!(refused.is_full(), "{refused}");
    assert_eq!(range(&topic).start, 3 * PER_SEGMENT, "the sealed segments are still deleted");
    fs.set_capacity(u64::MAX);
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 1);
}

// ── The housekeeping thread ──

fn has_thread() -> bool {
    let tasks = std::fs::read_dir("/proc/self/task").expect("Linux");
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.into_iter().any(|name| name.trim() == "headwater-house") // Linux truncates thread names to 15 bytes
}

#[test]
fn housekeeping_thread_runs_unprompted_and_keeps_no_broker_alive() {
    let dir = directory();
    let builder = Broker::builder().data_dir(dir.path()).housekeeping_interval(Duration::from_millis(2));
    let broker = builder.clone().open().expect("a broker");
    let topic = small(&broker, "t").create().expect("created");
    topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
    fill(&topic, 5);
    wait_until("all sealed segments are deleted", || topic.metrics()[0].segments == 1);
    // Each open must get the directory lock at once, so the thread must hold no reference to the dropped broker.
    let mut held = (broker, topic);
    for _ in 0..200 {
        drop(held);
        let broker = builder.clone().open().expect("the directory is free");
        let topic = broker.topic("t").open().expect("opened");
        held = (broker, topic);
    }
    drop(held.1);
    close(held.0);
    let refusal = builder.housekeeping_interval(Duration::ZERO).open().expect_err("too often");
    assert!(refusal.to_string().contains("log.retention.check.interval.ms = 0"), "{refusal}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn housekeeping_thread_exists_only_while_needed() {
    // Runs in a separate process, because other tests in this one start housekeeping threads too.
    let test = "retention::child_process_checks_housekeeping_thread_lifetime";
    let status = crate::support::this_program().args([test, "--exact", "--ignored"]).status().expect("runs");
    assert!(status.success());
}

#[test]
#[ignore = "run by housekeeping_thread_exists_only_while_needed"]
fn child_process_checks_housekeeping_thread_lifetime() {
    let dir = directory();
    let builder = Broker::builder().data_dir(dir.path()).housekeeping_interval(Duration::from_millis(2));
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").create().expect("created");
    fill(&topic, 1);
    assert!(!has_thread(), "a thread with nothing to do");
    topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
    wait_until("the thread starts", has_thread);
    wait_until("the thread deletes a segment", || topic.metrics()[0].segments == 1);
    topic.alter(|config| config.retention = Retention::forever()).expect("altered");
    wait_until("the thread is gone", || !has_thread());
    topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
    wait_until("the thread starts again", has_thread);
    close(broker);
    wait_until("the thread is gone with the broker", || !has_thread());
}

#[test]
fn housekeeping_is_not_blocked_by_stuck_fsync() {
    // A housekeeping pass must finish while a producer's fsync is blocked.
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").retention(Retention::bytes(1 << 40)).create().expect("created");
    fill(&topic, 1);
    let control = format!("{DATA}/topics/{}-0/control", topic.id());
    let gate = Gate::hold(&fs, OpKind::SyncData, move |path| path.to_string_lossy() != control);
    let sending = {
        let mut producer = topic.producer().expect("a producer");
        std::thread::spawn(move || drop(producer.produce(Record::new("slow"))))
    };
    gate.wait_until_blocked();
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").segments_deleted, 0);
    gate.open();
    join_thread("the sender ends", sending);
}
