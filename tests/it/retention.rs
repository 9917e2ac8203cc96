//! Letting go of what is old. What fails here in the field: a disk that fills up although it was given a limit, records
//! that are gone before their time, and readers who are told nothing when their place is gone.

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{
    Broker, BrokerBuilder, CleanupPolicy, Error, OnDamage, Record, Retention, Start, Timestamp, Topic, TopicBuilder,
};

use crate::support::{
    DATA, Gate, PATIENCE, SMALL, builder_on, close, directory, drain, joined, machine, open_dir, open_on, partition_of,
    quick, reader, segments, until, values,
};

/// So many records of [`LARGE`] bytes fill a segment.
const PER_SEGMENT: u64 = 4;
const LARGE: usize = 14_000;
const HOUR: Duration = Duration::from_secs(3600);
const START: Timestamp = Timestamp(1_700_000_000_000);

/// A topic with small segments, to be given a policy.
fn small(broker: &Broker, name: &str) -> TopicBuilder {
    broker.topic(name).segment_bytes(SMALL)
}

/// Fills so many segments, and one record more: all of them but the last are sealed.
fn fill(topic: &Topic, segments: u64) {
    let mut producer = topic.producer().expect("a producer");
    for _ in 0..segments * PER_SEGMENT + 1 {
        producer.send(Record::new(&[b'x'; LARGE])).expect("sent");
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

/// As in Kafka's `deleteRetentionSizeBreachedSegments`: a segment goes only if the limit remains without it.
#[test]
fn a_partition_keeps_at_least_its_limit_of_stored_bytes_and_less_than_a_segment_more() {
    // A frame has 16 bytes, a batch header 61, and this record 11 besides its value.
    const STORED: u64 = LARGE as u64 + 88;
    for (limit, start) in [(9 * STORED + 1, 0), (9 * STORED, 4), (5 * STORED + 1, 4), (STORED + 1, 8), (STORED, 12)] {
        let fs = machine();
        let broker = open_on(&fs);
        fill(&small(&broker, "t").retention(Retention::bytes(limit)).create().expect("new"), 3);
        for broker in [open_on(&fs.crash(0)), broker] {
            let kept = broker.housekeep().expect("kept");
            let topic = broker.topic("t").open().expect("there");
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
fn a_partition_keeps_at_least_its_limit_of_records() {
    let broker = Broker::in_memory().expect("a broker");
    let of = |records| Retention::forever().records(records);
    let topic = small(&broker, "t").retention(of(PER_SEGMENT + 2)).create().expect("new");
    fill(&topic, 2);
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 0, "one record too few would remain");
    topic.producer().expect("a producer").send(Record::new("one more")).expect("sent");
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, PER_SEGMENT);
    topic.alter(|config| config.retention = of(0)).expect("altered");
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 2 * PER_SEGMENT, "the last segment stays");
}

#[test]
fn offsets_that_compaction_has_emptied_do_not_count_as_records() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").cleanup_policy(CleanupPolicy::CompactAndDelete).create().expect("new");
    let mut producer = topic.producer().expect("a producer");
    for key in ["a", "b", "c", "d"].into_iter().chain(["e"; 9]) {
        producer.send(Record::new(&[b'x'; LARGE]).key(key)).expect("sent");
    }
    assert_eq!(broker.housekeep().expect("kept").records_compacted, 7);
    topic.alter(|config| config.retention = Retention::forever().records(5)).expect("altered");
    broker.housekeep().expect("kept");
    assert_eq!(values(&topic).len(), 6);
}

#[test]
fn age_goes_by_the_latest_timestamp_of_a_segment_and_seals_the_last_one_too() {
    let (clock, builder) = clocked(&machine());
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().age(HOUR)).create().expect("new");
    fill(&topic, 2);
    clock.advance(HOUR);
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 0, "an hour old is not older than an hour");
    // One record is young, and keeps its segment.
    quick(&topic).send(Record::new("young")).expect("sent");
    clock.advance(Duration::from_millis(1));
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 2 * PER_SEGMENT);
    // A quiet topic ages out as well: nobody appends, and the last segment goes.
    clock.advance(HOUR);
    let kept = broker.housekeep().expect("kept");
    assert_eq!((kept.segments_rolled, kept.segments_deleted), (1, 1));
    let all = 2 * PER_SEGMENT + 2;
    assert_eq!(range(&topic), all..all);
    // An empty segment is not exchanged for another.
    clock.advance(HOUR * 1000);
    assert_eq!(broker.housekeep().expect("kept").segments_rolled, 0);
    assert_eq!(quick(&topic).send(Record::new("next")).expect("sent").offset, all);
}

#[test]
fn a_clock_that_jumps_back_deletes_nothing_early_and_a_timestamp_in_the_future_is_seen() {
    let (clock, builder) = clocked(&machine());
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().age(HOUR)).create().expect("new");
    fill(&topic, 1);
    clock.jump(Timestamp(0));
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 0);
    assert_eq!(
        topic.metrics()[0].oldest_ahead_ms,
        START.0 as u64,
        "the clock is behind the records, and nobody says so"
    );
    assert_eq!(topic.metrics()[0].segments, 2, "a jump back has begun segments");
    // The other limits hold all the same.
    topic.alter(|config| config.retention = config.retention.records(1)).expect("altered");
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, PER_SEGMENT);
    clock.jump(Timestamp(START.0 + 1));
    broker.housekeep().expect("kept");
    assert_eq!(topic.metrics()[0].oldest_ahead_ms, 0);
}

#[test]
fn a_segment_is_not_written_on_once_its_first_record_is_too_old() {
    for appends in [true, false] {
        let fs = machine();
        let (clock, builder) = clocked(&fs);
        let broker = builder.clone().open().expect("a broker");
        let topic = small(&broker, "t").segment_age(HOUR).retention(Retention::bytes(1 << 40)).create().expect("new");
        let mut producer = quick(&topic);
        producer.send(Record::new("first")).expect("sent");
        clock.advance(HOUR - Duration::from_millis(1));
        producer.send(Record::new("second")).expect("sent");
        assert_eq!(topic.metrics()[0].segments, 1, "not yet");
        // Whoever opens the topic anew knows how old it is.
        drop((producer, topic));
        close(broker);
        let broker = builder.open().expect("a broker");
        let topic = small(&broker, "t").open().expect("there");
        clock.advance(Duration::from_millis(1));
        match appends {
            // A record that is dated far ahead seals nothing by itself.
            true => drop(quick(&topic).send(Record::new("third").timestamp(Timestamp(i64::MAX))).expect("sent")),
            false => assert_eq!(broker.housekeep().expect("kept").segments_rolled, 1),
        }
        assert_eq!(segments(&fs, &topic).len(), 2);
        for _ in 0..3 {
            quick(&topic).send(Record::new("more").timestamp(Timestamp(i64::MAX))).expect("sent");
        }
        assert_eq!(segments(&fs, &topic).len(), 2, "a date ahead of the clock begins segments");
    }
}

/// Reads so many records of the topic `t` for a group, and commits them.
fn read(broker: &Broker, group: &str, records: usize) {
    let builder = broker.consumer(group, Start::Earliest).topics(["t"]).max_poll_records(records);
    let mut consumer = builder.build().expect("a consumer");
    consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("committed");
}

#[test]
fn what_every_group_has_passed_goes_and_nothing_before_any_group_has_come() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().until_consumed()).create().expect("new");
    fill(&topic, 3);
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 0, "no group has committed");
    read(&broker, "fast", 2 * PER_SEGMENT as usize);
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, 2 * PER_SEGMENT);
    let at = range(&topic).start;
    read(&broker, "slow", 1);
    read(&broker, "fast", 5);
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic).start, at, "the slow group has not passed the segment");
}

#[test]
fn a_group_that_has_begun_and_never_committed_holds_what_it_has_to_read_while_it_has_members() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().until_consumed()).create().expect("new");
    fill(&topic, 2);
    let start_after = |housekeeper: &Broker| {
        housekeeper.housekeep().expect("kept");
        range(&topic).start
    };
    let join = |group: &str, start| broker.consumer(group, start).topics(["t"]).build().expect("a consumer");
    let from_first = join("first", Start::Earliest);
    let from_middle = join("middle", Start::Offset(PER_SEGMENT));
    assert_eq!(start_after(&broker), 0, "whoever has only begun lets nothing go");
    read(&broker, "fast", 2 * PER_SEGMENT as usize);
    assert_eq!(start_after(&broker), 0);
    drop(from_first);
    assert_eq!(start_after(&broker), PER_SEGMENT, "what is before the place where it began is nothing to it");
    drop(from_middle);
    assert_eq!(start_after(&broker), 2 * PER_SEGMENT);
}

#[test]
fn the_policy_compact_lets_nothing_go_by_retention() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::bytes(0)).cleanup_policy(CleanupPolicy::Compact);
    let topic = topic.create().expect("new");
    let mut producer = topic.producer().expect("a producer");
    for key in 0..4 * PER_SEGMENT {
        producer.send(Record::new(&[b'x'; LARGE]).key(&key.to_le_bytes())).expect("sent");
    }
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 0);
    topic.alter(|config| config.cleanup_policy = CleanupPolicy::Delete).expect("altered");
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 3);
}

#[test]
fn what_is_not_on_the_disk_is_not_let_go() {
    let fs = machine();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").flush_interval(None).retention(Retention::bytes(0)).create().expect("new");
    let mut producer = quick(&topic);
    for _ in 0..3 * PER_SEGMENT {
        producer.send(Record::new(&[b'x'; LARGE])).expect("sent");
    }
    assert_eq!(topic.metrics()[0].durable_end, 0);
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 0);
    topic.producer().expect("a producer").send(Record::new("synced")).expect("sent");
    assert!(broker.housekeep().expect("kept").segments_deleted > 0);
    let offsets = range(&topic);
    drop(producer);
    let after = open_on(&fs.crash(0)).topic("t").open().expect("opens");
    assert_eq!(range(&after), offsets);
}

#[test]
fn what_a_failing_disk_keeps_from_being_noted_is_not_removed() {
    let fs = machine();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").retention(Retention::bytes(0)).create().expect("new");
    fill(&topic, 3);
    let there = segments(&fs, &topic);
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    let refusal = broker.housekeep().expect_err("the disk says no");
    assert!(matches!(refusal, Error::Io { .. }), "{refusal}");
    assert_eq!((segments(&fs, &topic), range(&topic).start), (there, 0));
    let refusal = topic.delete_records_before(0, 1).expect_err("the disk says no");
    assert!(matches!(refusal, Error::Io { .. }), "{refusal}");
    fs.heal();
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 3);
    // A file that cannot be removed is out of the log all the same, and goes at the next open.
    fill(&topic, 1);
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::Remove));
    broker.housekeep().expect("kept");
    assert_eq!((segments(&fs, &topic).len(), range(&topic).start), (2, 4 * PER_SEGMENT));
    fs.heal();
    let end = range(&topic).end;
    drop(topic);
    close(broker);
    let topic = open_on(&fs).topic("t").open().expect("opens");
    assert_eq!((segments(&fs, &topic).len(), range(&topic)), (1, 4 * PER_SEGMENT..end));
}

#[test]
fn a_segment_that_cannot_be_read_goes_with_the_one_behind_it() {
    let fs = machine();
    let (clock, builder) = clocked(&fs);
    let builder = builder.on_damage(OnDamage::Skip);
    let broker = builder.clone().open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().age(HOUR)).create().expect("new");
    fill(&topic, 3);
    let first = segments(&fs, &topic).remove(0);
    drop(topic);
    close(broker);
    fs.corrupt(first, |bytes| bytes[0] ^= 1).expect("there");
    let broker = builder.open().expect("a broker");
    let _topic = broker.topic("t").open().expect("opens");
    clock.advance(HOUR * 2);
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 4);
}

// ── Records before an offset ──

#[test]
fn records_before_an_offset_are_gone_wherever_it_lies_also_after_a_restart_or_a_power_cut() {
    let fs = machine();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").create().expect("new");
    let mut producer = topic.producer_builder().batch_bytes(1 << 20).build().expect("a producer");
    for batch in 0..8 {
        let values: Vec<_> = (0..5).map(|number| format!("{:<3000}", batch * 5 + number)).collect();
        let records: Vec<_> = values.iter().map(|value| Record::new(value.as_bytes())).collect();
        producer.send_batch(&records).expect("sent");
    }
    let expected = |from: u64| (from..40).map(|number| number.to_string()).collect::<Vec<_>>();
    let left = |topic: &Topic| values(topic).iter().map(|value| value.trim_end().to_owned()).collect::<Vec<_>>();
    // Within the first batch, at a batch, within a batch of a later segment, at the very end.
    for from in [3, 10, 33, 40] {
        assert_eq!(topic.delete_records_before(0, from).expect("deleted"), from);
        assert_eq!(topic.delete_records_before(0, from - 1).expect("done already"), from);
        for (what, fs) in [("a power cut", fs.crash(0)), ("a kill", fs.kill()), ("all kept", fs.crash(1))] {
            let broker = open_on(&fs);
            let topic = broker.topic("t").open().expect("opens");
            assert_eq!((range(&topic), left(&topic)), (from..40, expected(from)), "{from} after {what}");
            assert_eq!(quick(&topic).send(Record::new("40")).expect("sent").offset, 40);
        }
        assert_eq!((range(&topic), left(&topic)), (from..40, expected(from)));
    }
    let refusal = topic.delete_records_before(0, 41).expect_err("behind the end");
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
fn damage_among_records_that_were_deleted_costs_none_that_were_not() {
    // The log begins within its only segment, at its end, and what is before it in the file is broken.
    let fs = machine();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").create().expect("new");
    fill(&topic, 0);
    quick(&topic).send(Record::new("v1")).expect("sent");
    let path = segments(&fs, &topic).remove(0);
    topic.delete_records_before(0, 2).expect("deleted");
    for fs in [fs.crash(0), fs.kill()] {
        fs.corrupt(&path, |bytes| bytes[4096..8192].fill(0xAB)).expect("there");
        let topic = open_on(&fs).topic("t").open().expect("opens");
        assert_eq!(range(&topic), 2..2);
        assert_eq!(quick(&topic).send(Record::new("v2")).expect("sent").offset, 2);
        assert_eq!(values(&topic), ["v2"]);
    }
}

// ── Slow readers ──

#[test]
fn a_reader_in_a_segment_that_goes_keeps_what_it_was_lent_and_is_told_where_the_log_begins() {
    for dir in [None, Some(directory())] {
        let broker = dir.as_ref().map_or_else(|| Broker::in_memory().expect("a broker"), |dir| open_dir(dir.path()));
        let topic = small(&broker, "t").retention(Retention::bytes(1)).create().expect("new");
        fill(&topic, 5);
        let mut slow = topic.consumer(Start::Earliest).max_poll_records(1).build().expect("a consumer");
        let lent = slow.poll(Duration::ZERO).expect("a poll").expect("a record");
        assert_eq!(broker.housekeep().expect("kept").segments_deleted, 5);
        let record = lent.iter().next().expect("one");
        assert_eq!((record.offset(), record.value()), (0, &[b'x'; LARGE][..]), "what was lent has changed");
        drop(lent);
        let start = 5 * PER_SEGMENT;
        for _ in 0..2 {
            let refusal = slow.poll(Duration::ZERO).expect_err("its place is gone");
            let is_told = matches!(refusal, Error::OffsetOutOfRange { offset: 1, first, .. } if first == start);
            assert!(is_told, "{refusal}");
        }
        slow.seek(&partition_of("t", 0), start).expect("there");
        assert_eq!(drain(&mut slow).first().map(|read| read.offset), Some(start));
    }
}

#[test]
fn readers_beside_retention_get_records_or_the_first_offset_and_never_damage() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small(&broker, "t").retention(Retention::bytes(SMALL)).create().expect("new");
    let mut producer = topic.producer().expect("a producer");
    let reading = {
        let topic = topic.clone();
        std::thread::spawn(move || {
            let mut consumer = topic.consumer(Start::Earliest).max_poll_records(1).build().expect("a consumer");
            let (mut read, mut gone) = (0, 0);
            loop {
                match consumer.poll(PATIENCE) {
                    Ok(Some(batch)) => {
                        let record = batch.iter().next().expect("one");
                        if record.value() == b"end" {
                            return (read, gone);
                        }
                        assert_eq!(record.value(), &[b'x'; LARGE][..]);
                        read += 1;
                    }
                    Ok(None) => panic!("nothing came"),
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
        producer.send(Record::new(&[b'x'; LARGE])).expect("sent");
        broker.housekeep().expect("kept");
    }
    producer.send(Record::new("end")).expect("sent");
    joined("the reader ends", reading);
}

// ── A budget for all topics ──

#[test]
fn a_budget_takes_the_oldest_of_the_lowest_priority_and_nothing_from_those_that_keep_for_ever() {
    let fs = machine();
    let (clock, builder) = clocked(&fs);
    let broker = builder.disk_budget(24 * SMALL).open().expect("a broker");
    let much = Retention::bytes(1 << 40);
    let low = small(&broker, "low").retention(much).create().expect("new");
    let old = small(&broker, "old").retention(much).disk_priority(5).create().expect("new");
    let new = small(&broker, "new").retention(much).disk_priority(5).create().expect("new");
    let kept = small(&broker, "kept").create().expect("new");
    let sealed = |topic: &Topic| topic.metrics()[0].segments - 1;
    for topic in [&kept, &old, &new, &low] {
        fill(topic, 4);
        clock.advance(HOUR);
    }
    // 5 each is 20, and the mark is at 21 less the control files.
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 0);
    fill(&kept, 2);
    let done = broker.housekeep().expect("kept");
    assert!(done.segments_deleted > 0 && done.bytes_deleted == done.segments_deleted * SMALL);
    assert_eq!((sealed(&kept), sealed(&old), sealed(&new)), (6, 4, 4));
    assert!(sealed(&low) < 4);
    for _ in 0..2 {
        fill(&kept, 2);
        broker.housekeep().expect("kept");
    }
    assert_eq!((sealed(&kept), sealed(&low)), (10, 0), "the lowest has given all, to its last segment");
    assert!(sealed(&old) < 4 && sealed(&new) == 4, "{} and {}", sealed(&old), sealed(&new));
    // Nothing is left that may go: who appends is told so, and what is there stays.
    let mut producer = kept.producer().expect("a producer");
    let refused = loop {
        broker.housekeep().expect("kept");
        if let Err(refused) = producer.send(Record::new(&[b'x'; LARGE])) {
            break refused;
        }
    };
    assert!(refused.error.is_full() && refused.error.is_retriable(), "{refused}");
    assert!(
        matches!(*refused.error, Error::StorageFull { budget: Some(limit), .. } if limit == 24 * SMALL),
        "{refused}"
    );
    assert!(refused.to_string().contains("disk budget of 1572864 bytes"), "{refused}");
    assert_eq!(range(&kept).start, 0);
    // Deleting topics makes room.
    for name in ["old", "new"] {
        broker.delete_topic(name).expect("deleted");
    }
    producer.send(Record::new(&[b'x'; LARGE])).expect("there is room again");
}

#[test]
fn a_budget_counts_topics_that_nobody_has_open() {
    let fs = machine();
    let broker = open_on(&fs);
    let closed = small(&broker, "closed").retention(Retention::bytes(1 << 40)).create().expect("new");
    fill(&closed, 4);
    drop(closed);
    close(broker);
    let broker = builder_on(&fs).disk_budget(6 * SMALL).open().expect("a broker");
    let topic = small(&broker, "t").create().expect("new");
    let mut producer = quick(&topic);
    let refused = (0..3 * PER_SEGMENT).find_map(|_| producer.send(Record::new(&[b'x'; LARGE])).err());
    assert!(refused.expect("the budget is spent").error.is_full());
    broker.housekeep().expect("kept");
    producer.send(Record::new(&[b'x'; LARGE])).expect("there is room again");
}

/// Sends until the budget is spent and housekeeping frees nothing more. Returns how many sends succeeded.
fn spend_budget(broker: &Broker, topic: &Topic) -> u64 {
    let mut producer = topic.producer().expect("a producer");
    let refused = (0..200).find_map(|sent| {
        broker.housekeep().expect("kept");
        producer.send(Record::new(&[b'x'; LARGE])).err().map(|refused| (sent, refused.error))
    });
    let (sent, error) = refused.expect("the budget is never spent");
    assert!(matches!(*error, Error::StorageFull { budget: Some(_), .. }), "{error}");
    sent
}

#[test]
fn the_budget_never_deletes_unconsumed_records() {
    for retention in [Retention::forever(), Retention::bytes(1 << 40).age(HOUR)] {
        for reader in ["none", "group", "queue"] {
            let fs = machine();
            let open = |fs: &Simulated| builder_on(fs).disk_budget(3 << 20).open().expect("a broker");
            let broker = open(&fs);
            let topic = small(&broker, "t").retention(retention.until_consumed()).create().expect("new");
            fill(&topic, 0);
            match reader {
                "group" => read(&broker, "g", 1),
                "queue" => drop(broker.queue("q").topic("t").build().expect("a queue")),
                _ => {}
            }
            let end = 1 + spend_budget(&broker, &topic);
            assert_eq!(range(&topic), 0..end, "reader: {reader}");
            let restarted = open(&fs.kill());
            assert_eq!(restarted.housekeep().expect("kept").segments_deleted, 0, "reader: {reader}");
        }
    }
}

#[test]
fn consumed_records_are_freed_after_a_restart_although_nobody_joins() {
    let fs = machine();
    let broker = open_on(&fs);
    fill(&small(&broker, "t").retention(Retention::forever().until_consumed()).create().expect("new"), 3);
    read(&broker, "g", 2 * PER_SEGMENT as usize + 1);
    assert_eq!(open_on(&fs.crash(0)).housekeep().expect("kept").segments_deleted, 2);
}

#[test]
fn a_consumed_active_segment_that_holds_the_whole_budget_is_freed() {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).disk_budget(2 << 20).open().expect("a broker");
    let topic = broker.topic("t").retention(Retention::forever().until_consumed()).create().expect("new");
    let end = spend_budget(&broker, &topic);
    assert!(end * LARGE as u64 > 5 << 18, "only {end} records fitted");
    // The first commit ever: the offsets topic is created although the budget is spent.
    let mut consumer = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a consumer");
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        batch.commit().expect("committed");
    }
    broker.housekeep().expect("kept");
    assert_eq!(range(&topic), end..end);
    fill(&topic, 1);
}

#[test]
fn the_budget_deletes_spare_files_before_records() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small(&broker, "t").retention(Retention::bytes(1 << 40)).create().expect("new");
    fill(&topic, 5);
    let partition = dir.path().join(format!("topics/{}-0", topic.id()));
    let spares = || {
        let files = std::fs::read_dir(&partition).expect("there").flatten();
        let spares = files.filter(|file| file.file_name().to_string_lossy().starts_with("spare-"));
        spares.filter(|file| file.metadata().is_ok_and(|file| file.len() == SMALL)).count()
    };
    until("two spares are ready", || spares() == 2);
    close(broker);
    let broker = Broker::builder().data_dir(dir.path()).disk_budget(8 * SMALL).open().expect("a broker");
    assert_eq!((broker.housekeep().expect("kept").segments_deleted, spares()), (0, 0));
}

#[test]
fn a_segment_that_was_active_when_the_log_start_passed_it_is_deleted_once_it_is_sealed() {
    let fs = machine();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().age(HOUR)).create().expect("new");
    fill(&topic, 0);
    topic.delete_records_before(0, 1).expect("deleted");
    clock.advance(2 * HOUR);
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 1);
    for after in [fs.kill(), fs.crash(0)] {
        let topic = open_on(&after).topic("t").open().expect("opens");
        assert_eq!((range(&topic), segments(&after, &topic).len()), (1..1, 1));
    }
}

#[test]
fn a_full_disk_keeps_a_segment_from_being_sealed_and_none_from_being_let_go() {
    let fs = machine();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").retention(Retention::forever().age(HOUR)).create().expect("new");
    fill(&topic, 3);
    clock.advance(2 * HOUR);
    fs.set_capacity(1);
    let refused = broker.housekeep().expect_err("the last segment cannot be sealed");
    assert!(refused.is_full(), "{refused}");
    assert_eq!(range(&topic).start, 3 * PER_SEGMENT, "those before it are what fills the disk");
    fs.set_capacity(u64::MAX);
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 1);
}

// ── The thread ──

fn has_thread() -> bool {
    let tasks = std::fs::read_dir("/proc/self/task").expect("Linux");
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.into_iter().any(|name| name.trim() == "headwater-house") // cut to 15 bytes by the system
}

#[test]
fn the_thread_keeps_house_without_being_asked_and_keeps_no_broker_alive() {
    let dir = directory();
    let builder = Broker::builder().data_dir(dir.path()).housekeeping_interval(Duration::from_millis(2));
    let broker = builder.clone().open().expect("a broker");
    let topic = small(&broker, "t").create().expect("new");
    topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
    fill(&topic, 5);
    until("all but the last segment go", || topic.metrics()[0].segments == 1);
    // Every time the lock is free at once: nothing of the broker is held behind its back.
    let mut held = (broker, topic);
    for _ in 0..200 {
        drop(held);
        let broker = builder.clone().open().expect("the directory is free");
        let topic = broker.topic("t").open().expect("there");
        held = (broker, topic);
    }
    drop(held.1);
    close(held.0);
    let refusal = builder.housekeeping_interval(Duration::ZERO).open().expect_err("too often");
    assert!(refusal.to_string().contains("log.retention.check.interval.ms = 0"), "{refusal}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "asks /proc")]
fn there_is_a_thread_only_while_there_is_something_to_do() {
    // In a process of its own, for others here have such threads.
    let this = std::env::current_exe().expect("a path");
    let test = "retention::alone_there_is_a_thread_only_while_there_is_something_to_do";
    let status = std::process::Command::new(this).args([test, "--exact", "--ignored"]).status().expect("runs");
    assert!(status.success());
}

#[test]
#[ignore = "run by there_is_a_thread_only_while_there_is_something_to_do"]
fn alone_there_is_a_thread_only_while_there_is_something_to_do() {
    let dir = directory();
    let builder = Broker::builder().data_dir(dir.path()).housekeeping_interval(Duration::from_millis(2));
    let broker = builder.open().expect("a broker");
    let topic = small(&broker, "t").create().expect("new");
    fill(&topic, 1);
    assert!(!has_thread(), "a thread with nothing to do");
    topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
    until("the thread is there", has_thread);
    until("it works", || topic.metrics()[0].segments == 1);
    topic.alter(|config| config.retention = Retention::forever()).expect("altered");
    until("the thread is gone", || !has_thread());
    topic.alter(|config| config.retention = Retention::bytes(1)).expect("altered");
    until("the thread is there again", has_thread);
    close(broker);
    until("the thread is gone with the broker", || !has_thread());
}

#[test]
fn housekeeping_wakes_nobody_and_stops_nobody() {
    // A pass beside a producer whose sync hangs: it ends all the same.
    let fs = machine();
    let broker = open_on(&fs);
    let topic = small(&broker, "t").retention(Retention::bytes(1 << 40)).create().expect("new");
    fill(&topic, 1);
    let control = format!("{DATA}/topics/{}-0/control", topic.id());
    let gate = Gate::hold(&fs, OpKind::SyncData, move |path| path.to_string_lossy() != control);
    let sending = {
        let mut producer = topic.producer().expect("a producer");
        std::thread::spawn(move || drop(producer.send(Record::new("slow"))))
    };
    gate.until_somebody_waits();
    assert_eq!(broker.housekeep().expect("kept").segments_deleted, 0);
    gate.open();
    joined("the sender ends", sending);
}
