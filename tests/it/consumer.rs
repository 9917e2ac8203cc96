//! Consumers. These tests guard against a wrong start position, skipped or duplicated records, missed wake-ups, and
//! borrowed bytes that change.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Acks, Broker, Error, Offset, Record, Start, Timestamp, Topic, Visibility};

use crate::support::{
    CountingWaker, FOREVER, ReadRecord, SMALL, TEST_TIMEOUT, block_on, close, directory, drain, join_thread,
    lingering_producer, numbered, open_dir, open_on, partition_of, reader, segments, simulated_fs, small_topic,
    unsynced_producer, values,
};

/// Returns the initial position of a consumer that starts at `start`, and the offset of the first record that it
/// receives.
fn first(topic: &Topic, start: Start) -> (Offset, Option<Offset>) {
    let mut consumer = topic.consumer(start).build().expect("a consumer");
    let position = consumer.position(&partition_of("t", 0)).expect("the partition is assigned");
    (position, drain(&mut consumer).first().map(|record| record.offset))
}

#[test]
fn consumer_begins_at_configured_start() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    assert_eq!(first(&topic, Start::Earliest), (0, None));
    assert_eq!(first(&topic, Start::Latest), (0, None));
    assert_eq!(first(&topic, Start::Offset(0)), (0, None), "the end offset of an empty log is valid");
    assert_eq!(first(&topic, Start::Timestamp(Timestamp(0))), (0, None));
    let batch: Vec<_> = numbered(0..10);
    unsynced_producer(&topic).send_batch(&batch.iter().map(Record::new).collect::<Vec<_>>()).expect("sent");
    assert_eq!(first(&topic, Start::Earliest), (0, Some(0)));
    assert_eq!(first(&topic, Start::Latest), (10, None));
    assert_eq!(first(&topic, Start::Offset(7)), (7, Some(7)), "also in the middle of a batch");
    assert_eq!(first(&topic, Start::Offset(10)), (10, None));
    let refusal = topic.consumer(Start::Offset(11)).build().expect_err("beyond the end");
    let Error::OffsetOutOfRange { partition, offset: 11, first: 0, end: 10 } = refusal else { panic!("{refusal}") };
    assert_eq!(partition, partition_of("t", 0));
    let mut latest = topic.consumer(Start::Latest).build().expect("a consumer");
    unsynced_producer(&topic).produce(Record::new("new")).expect("sent");
    assert_eq!(drain(&mut latest).iter().map(|record| record.offset).collect::<Vec<_>>(), [10]);
}

#[test]
fn timestamp_start_finds_first_match_among_unordered_timestamps() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small_topic(&broker, "t");
    let mut producer = unsynced_producer(&topic);
    // Spans several segments. Most timestamps are in order, some are far too low or too high, and several are equal.
    let filler = [b'x'; 1000];
    let times: Vec<i64> = (0..400)
        .map(|number| match number % 50 {
            17 => number * 10 - 900,
            23 => number * 10 + 700,
            _ => number / 3 * 30,
        })
        .collect();
    for some in times.chunks(4) {
        let batch: Vec<_> = some.iter().map(|time| Record::new(&filler).timestamp(Timestamp(*time))).collect();
        producer.send_batch(&batch).expect("sent");
    }
    let check = |topic: &Topic| {
        for time in (-1_000..5_000).step_by(35).chain([i64::MIN, i64::MAX, times[399], times[399] + 1]) {
            let expected = times.iter().position(|at| *at >= time).map_or(400, |at| at as u64);
            let (position, lent) = first(topic, Start::Timestamp(Timestamp(time)));
            assert_eq!((position, lent), (expected, (expected < 400).then_some(expected)), "time {time}");
        }
    };
    check(&topic);
    drop(topic);
    drop(producer);
    close(broker);
    let broker = open_dir(dir.path());
    check(&small_topic(&broker, "t"));
}

#[test]
fn poll_respects_record_and_byte_limits() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let all = numbered(0..25);
    for some in all.chunks(10) {
        unsynced_producer(&topic).send_batch(&some.iter().map(Record::new).collect::<Vec<_>>()).expect("sent");
    }
    let mut consumer = topic.consumer(Start::Earliest).max_poll_records(4).build().expect("a consumer");
    let mut read = Vec::new();
    for expected in [4, 4, 4, 4, 4, 4, 1] {
        let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
        assert_eq!((batch.len(), batch.is_empty(), batch.iter().len()), (expected, false, expected));
        let mut records = batch.iter();
        records.next();
        assert_eq!(records.len(), expected - 1);
        read.extend((&batch).into_iter().map(|record| record.offset()));
        drop(batch);
        assert_eq!(consumer.position(&partition_of("t", 0)), Some(read.len() as u64));
    }
    assert_eq!(read, (0..25).collect::<Vec<_>>());
    assert!(consumer.poll(Duration::ZERO).expect("a poll").is_none());

    // With a byte limit, a poll starts another batch only while below the limit, and always returns at least one.
    let mut consumer = topic.consumer(Start::Earliest).max_poll_bytes(1).build().expect("a consumer");
    let lens: Vec<_> = (0..3).map(|_| consumer.poll(Duration::ZERO).expect("a poll").expect("records").len()).collect();
    assert_eq!(lens, [10, 10, 5]);

    for (builder, setting) in [
        (topic.consumer(Start::Earliest).max_poll_records(0), "max.poll.records"),
        (topic.consumer(Start::Earliest).max_poll_bytes(0), "fetch.max.bytes"),
    ] {
        let refusal = builder.build().expect_err("a zero limit is invalid");
        assert!(matches!(&refusal, Error::InvalidConfig { setting: named, .. } if *named == setting), "{refusal}");
    }
}

#[test]
fn default_poll_returns_at_most_500_records() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let all = vec![Record::new("v"); 1200];
    unsynced_producer(&topic).send_batch(&all).expect("sent");
    let mut consumer = reader(&topic);
    let lens: Vec<_> = (0..3).map(|_| consumer.poll(Duration::ZERO).expect("a poll").expect("records").len()).collect();
    assert_eq!(lens, [500, 500, 200]);
}

#[test]
fn seek_into_partly_fetched_batch_resumes_at_exact_offset() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let all = numbered(0..10);
    unsynced_producer(&topic).send_batch(&all.iter().map(Record::new).collect::<Vec<_>>()).expect("sent");
    let mut consumer = topic.consumer(Start::Earliest).max_poll_records(3).build().expect("a consumer");
    let place = partition_of("t", 0);
    let next = |consumer: &mut headwater::Consumer| {
        let batch = consumer.poll(Duration::ZERO).expect("a poll");
        batch.map(|batch| batch.iter().map(|record| record.offset()).collect::<Vec<_>>())
    };
    assert_eq!(next(&mut consumer), Some(vec![0, 1, 2]));
    for (to, expected) in [(1, vec![1, 2, 3]), (4, vec![4, 5, 6]), (8, vec![8, 9]), (0, vec![0, 1, 2])] {
        consumer.seek(&place, to).expect("a valid offset");
        assert_eq!((consumer.position(&place), consumer.lag()), (Some(to), 10 - to));
        assert_eq!(next(&mut consumer), Some(expected));
    }
    // Seeks into another batch while the current one is partly consumed.
    unsynced_producer(&topic).send_batch(&vec![Record::new("v"); 5]).expect("sent");
    assert_eq!(next(&mut consumer), Some(vec![3, 4, 5]));
    consumer.seek(&place, 12).expect("a valid offset");
    assert_eq!(next(&mut consumer), Some(vec![12, 13, 14]));
    consumer.seek(&place, 1).expect("a valid offset");
    assert_eq!(next(&mut consumer), Some(vec![1, 2, 3]));
    consumer.seek(&place, 15).expect("the end offset is valid");
    assert_eq!(next(&mut consumer), None);
    let refusal = consumer.seek(&place, 16).expect_err("past the end");
    assert!(matches!(refusal, Error::OffsetOutOfRange { offset: 16, first: 0, end: 15, .. }), "{refusal}");
    assert_eq!(consumer.position(&place), Some(15), "a rejected seek keeps the position");
    for unassigned in [partition_of("t", 1), partition_of("u", 0)] {
        let refusal = consumer.seek(&unassigned, 0).expect_err("not assigned");
        assert!(matches!(&refusal, Error::NotAssigned { partition } if *partition == unassigned), "{refusal}");
        assert_eq!((consumer.position(&unassigned), consumer.partition_lag(&unassigned)), (None, None));
    }
}

#[test]
fn partitions_are_polled_round_robin_and_in_order() {
    let broker = Broker::in_memory().expect("a broker");
    let one = broker.topic("one").partitions(2).create().expect("a topic");
    let two = broker.topic("two").create().expect("a topic");
    for number in 0..40 {
        let value = format!("v{number}");
        unsynced_producer(&one).produce(Record::new(&value).partition(number % 2)).expect("sent");
        unsynced_producer(&two).produce(Record::new(&value)).expect("sent");
    }
    let topics = ["one", "two", "one"]; // the duplicate is ignored
    let builder = broker.consumer("g", Start::Earliest).topics(topics).max_poll_records(5);
    let mut consumer = builder.build().expect("a consumer");
    let names: Vec<_> = consumer.positions().iter().map(|(partition, _)| partition.to_string()).collect();
    assert_eq!(names, ["one-0", "one-1", "two-0"]);
    assert_eq!((consumer.lag(), consumer.partition_lag(&partition_of("two", 0))), (80, Some(40)));
    let mut read: std::collections::BTreeMap<(String, u32), Vec<u64>> = Default::default();
    let mut polls = 0;
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        polls += 1;
        for record in &batch {
            read.entry((record.topic().to_string(), record.partition())).or_default().push(record.offset());
        }
        drop(batch);
        if polls == 3 {
            assert_eq!(read.len(), 3, "partitions take turns: {read:?}");
        }
    }
    let lens: Vec<_> = read.values().map(Vec::len).collect();
    assert_eq!(lens, [20, 20, 40]);
    assert!(read.values().all(|offsets| offsets.iter().copied().eq(0..offsets.len() as u64)), "{read:?}");
    assert_eq!(consumer.lag(), 0);

    let refusal = broker.consumer("h", Start::Earliest).topics(["one", "none"]).build().expect_err("no such topic");
    assert!(matches!(&refusal, Error::UnknownTopic { topic } if topic == "none"), "{refusal}");
    let refusal = broker.consumer("h", Start::Earliest).build().expect_err("no topic");
    assert!(matches!(refusal, Error::InvalidConfig { .. }), "{refusal}");
    let wrong = broker.consumer("h", Start::Earliest).topics(["no/ne"]).build().expect_err("invalid name");
    assert_eq!(wrong.kind(), "invalid_name");
}

#[test]
fn waiting_poll_is_woken_by_send_from_another_thread() {
    for visibility in [Visibility::Committed, Visibility::Durable] {
        let dir = directory();
        let broker = open_dir(dir.path());
        let topic = broker.topic("t").partitions(3).segment_bytes(SMALL).create().expect("a topic");
        let mut consumer = topic.consumer(Start::Latest).visibility(visibility).build().expect("a consumer");
        assert!(consumer.poll(Duration::from_millis(1)).expect("a poll").is_none(), "the topic is empty");
        let rounds = 200;
        let (lent, told) = std::sync::mpsc::channel();
        let thread = thread::spawn(move || {
            for round in 0..rounds {
                let batch = match round % 2 {
                    0 => consumer.poll(FOREVER).expect("a poll").expect("the poll does not time out"),
                    _ => block_on(consumer.poll_async()).expect("a poll"),
                };
                lent.send(batch.len()).expect("the test is receiving");
            }
        });
        let mut producer = topic.producer().expect("a producer");
        for round in 0..rounds {
            producer.produce(Record::new("v").partition(round % 3)).expect("sent");
            assert_eq!(told.recv_timeout(TEST_TIMEOUT), Ok(1), "round {round}, {visibility:?}");
        }
        join_thread("the consumer ends", thread);
    }
}

#[test]
fn async_poll_is_woken_once_and_is_cancel_safe() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut consumer = reader(&topic);
    let woken: Arc<CountingWaker> = Arc::default();
    let waker = Waker::from(Arc::clone(&woken));
    {
        let mut polling = Box::pin(consumer.poll_async());
        assert!(polling.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
        assert_eq!(woken.times(), 1);
    }
    assert_eq!(consumer.position(&partition_of("t", 0)), Some(0), "cancelled after it was woken");
    unsynced_producer(&topic).produce(Record::new("v1")).expect("sent");
    assert_eq!(woken.times(), 1, "a cancelled poll was woken");
    assert_eq!(block_on(consumer.poll_async()).expect("a poll").len(), 2);
}

#[test]
fn durable_consumer_sees_only_fsynced_records() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).flush_interval(None).create().expect("a topic");
    let mut durable = topic.consumer(Start::Earliest).visibility(Visibility::Durable).build().expect("a consumer");
    let mut committed = reader(&topic);
    let mut unsynced = unsynced_producer(&topic);
    let mut synced = topic.producer().expect("a producer");
    let mut read = Vec::new();
    for round in 0..20 {
        unsynced.produce(Record::new(&format!("v{}", 2 * round))).expect("sent");
        assert_eq!(drain(&mut durable), [], "round {round}: not on the disk");
        assert_eq!((durable.lag(), drain(&mut committed).len()), (0, 1));
        let latest = topic.consumer(Start::Latest).visibility(Visibility::Durable).build().expect("a consumer");
        assert_eq!(latest.positions()[0].1, 2 * round, "the latest offset is the flushed offset");
        synced.produce(Record::new(&format!("v{}", 2 * round + 1))).expect("sent");
        read.extend(drain(&mut durable).into_iter().map(|record| record.value));
        assert_eq!(
            values(&small_topic(&open_on(&fs.crash(0)), "t")),
            read,
            "records that were read survive a power cut"
        );
        drain(&mut committed);
    }
    assert_eq!(read, numbered(0..40));
}

#[test]
fn borrowed_records_stay_valid_while_segments_roll() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small_topic(&broker, "t");
    let mut producer = unsynced_producer(&topic);
    let value = |number: u64| format!("{number:0>1000}");
    for number in 0..10 {
        producer.produce(Record::new(&value(number))).expect("sent");
    }
    let mut consumer = reader(&topic);
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    let first: Vec<_> = batch.iter().map(|record| record.value()).collect();
    for number in 10..1_000 {
        producer.produce(Record::new(&value(number))).expect("sent");
    }
    // the fsync lets the log release its sealed segments
    topic.producer().expect("a producer").produce(Record::new("synced")).expect("sent");
    for (number, lent) in (0..).zip(&first) {
        assert_eq!(*lent, value(number).as_bytes());
    }
    assert_eq!(batch.len(), 10);
    drop(batch);
    assert_eq!(drain(&mut consumer).len(), 991);
}

#[test]
fn owned_record_outlives_its_batch() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    unsynced_producer(&topic)
        .produce(Record::new("v0").key("k").header("h", "1").timestamp(Timestamp(3)))
        .expect("sent");
    let mut consumer = reader(&topic);
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    // Converts an item of the iterator, as the documentation of `RecordView` describes.
    let owned: headwater::OwnedRecord = batch.iter().next().map(|record| record.to_owned_record()).expect("one");
    drop(batch);
    assert_eq!((owned.key, owned.value, owned.timestamp), (Some(b"k".to_vec()), Some(b"v0".to_vec()), Timestamp(3)));
}

#[test]
fn commit_without_group_fails() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
    let mut consumer = reader(&topic);
    assert_eq!((consumer.group(), consumer.committed(&partition_of("t", 0))), (None, None));
    let syncs = fs.operations_of(OpKind::SyncData);
    let refusal = consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect_err("no group");
    assert!(matches!(refusal, Error::NoGroup), "{refusal}");
    assert_eq!(fs.operations_of(OpKind::SyncData), syncs, "the failed commit does no fsync");
    consumer.seek(&partition_of("t", 0), 0).expect("a valid offset");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    assert!(matches!(block_on(batch.commit_async()).expect_err("no group"), Error::NoGroup));
}

#[test]
fn poll_reports_transient_open_error_and_then_succeeds() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    let value = [b'x'; 1000];
    for _ in 0..200 {
        producer.produce(Record::new(&value)).expect("sent");
    }
    assert!(segments(&fs, &topic).len() >= 3);
    let mut consumer = topic.consumer(Start::Earliest).max_poll_records(1000).build().expect("a consumer");
    fs.fail(Fault::forever(FaultKind::Emfile).only(OpKind::OpenRead));
    let refusal = consumer.poll(Duration::ZERO).expect_err("no file descriptor");
    fs.heal();
    assert!(matches!(&refusal, Error::Io { what: "open", .. }) && refusal.is_retriable(), "{refusal}");
    assert_eq!(consumer.position(&partition_of("t", 0)), Some(0));
    let offsets: Vec<_> = drain(&mut consumer).into_iter().map(|ReadRecord { offset, .. }| offset).collect();
    assert_eq!(offsets, (0..200).collect::<Vec<_>>());
}

#[test]
fn slow_consumer_does_not_block_producer() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut slow = reader(&topic);
    let mut producer = lingering_producer(&topic, Acks::Appended);
    for value in numbered(0..20_000) {
        drop(producer.produce_nowait(Record::new(&value)).expect("accepted"));
    }
    producer.flush().expect("flushed");
    assert_eq!(slow.lag(), 20_000);
    assert_eq!(drain(&mut slow).into_iter().map(|record| record.value).collect::<Vec<_>>(), numbered(0..20_000));
}

#[test]
fn polls_return_every_field_whatever_the_batch_sizes_and_limits() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let bytes = [7; 9000];
    let record = |number: usize| {
        // Lengths and timestamp deltas take one to three bytes.
        let field = &bytes[..[0, 5, 63, 64, 100, 9000, 1][number % 7]];
        let record = match number % 5 {
            0 => Record::tombstone(field),
            1 => Record::new("v").key(field),
            2 => Record::new(field).header("h", "1").header("h", "2"),
            _ => Record::new(field),
        };
        record.timestamp(Timestamp([5, 4, 900, 1 << 30][number % 4]))
    };
    let (sent, mut producer) = (Vec::from_iter((0..140).map(record)), unsynced_producer(&topic));
    for records in sent.chunks(20) {
        for range in [0..1, 1..2, 2..5, 5..6, 6..20] {
            producer.send_batch(&records[range]).expect("sent");
        }
    }
    for (limit, start) in [(1, 0), (4, 3), (20, 0), (500, 9)] {
        let mut consumer = topic.consumer(Start::Offset(start)).max_poll_records(limit).build().expect("a consumer");
        let mut next = start;
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
            assert_eq!(batch.iter().len(), limit.min(sent.len() - next as usize));
            for record in &batch {
                assert_eq!(
                    (record.offset(), record.to_owned_record().as_record()),
                    (next, sent[next as usize].clone())
                );
                next += 1;
            }
        }
        assert_eq!(next, 140);
    }
}

#[test]
fn readers_of_many_partitions_wait_for_them_together() {
    const PARTITIONS: usize = 16;
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(PARTITIONS as u32).create().expect("a topic");
    let records = Vec::from_iter((0..PARTITIONS as u32).map(|partition| Record::new("v").partition(partition)));
    let mut producer = unsynced_producer(&topic);
    let mut check = |what: &str, work: &mut dyn FnMut()| {
        // The first rounds create files.
        let fsyncs = [(); 2].map(|()| {
            producer.send_batch(&records).expect("sent");
            let before = fs.operations_of(OpKind::SyncData);
            work();
            fs.operations_of(OpKind::SyncData) - before
        });
        assert!((1..=4).contains(&fsyncs[1]), "{what} took {fsyncs:?} fsyncs for {PARTITIONS} partitions");
    };

    let mut consumer = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a consumer");
    check("a commit", &mut || consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("done"));
    check("an async commit", &mut || {
        block_on(consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit_async()).expect("done");
    });
    let mut groups = ["a", "b"].into_iter();
    check("a start at the end", &mut || {
        let group = groups.next().expect("two rounds");
        broker.consumer(group, Start::Latest).topics(["t"]).build().expect("a consumer");
    });
    let (queue, mut jobs) = (broker.queue("q").topic("t").build().expect("a queue"), Vec::new());
    jobs.extend(queue.take_batch(1000, Duration::ZERO).expect("jobs"));
    check("a take", &mut || jobs.extend(queue.take_batch(1000, Duration::ZERO).expect("jobs")));
    assert_eq!(jobs.len(), 8 * PARTITIONS);
}

#[test]
fn retry_loop_with_rewind_processes_every_record_once_and_in_order() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(3).segment_bytes(SMALL).create().expect("created");
    let mut producer = unsynced_producer(&topic);
    let value = [7; 900];
    for batch in 0..60 {
        producer.send_batch(&vec![Record::new(&value).partition(batch % 3); 5]).expect("sent");
    }
    // Seven records per poll end in the middle of a stored batch, and at the end of a partition span two partitions.
    let mut consumer = broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(7).build().expect("built");
    let (mut processed, mut polls) = (vec![Vec::new(); 3], 0);
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("polled") {
        polls += 1;
        if polls % 4 != 0 {
            batch.rewind();
            continue;
        }
        batch.iter().for_each(|record| processed[record.partition() as usize].push(record.offset()));
        batch.commit().expect("committed");
    }
    assert_eq!(processed, vec![(0..100).collect::<Vec<_>>(); 3]);
}

#[test]
fn rewind_returns_to_the_first_record_in_every_partition_of_the_batch() {
    let topic = Broker::in_memory().expect("a broker").topic("t").partitions(2).create().expect("created");
    for partition in [0, 1, 0, 1, 0, 1] {
        unsynced_producer(&topic).produce(Record::new("x").partition(partition)).expect("sent");
    }
    let mut consumer = topic.consumer(Start::Offset(1)).build().expect("built");
    let batch = consumer.poll(Duration::ZERO).expect("polled").expect("records");
    assert_eq!(batch.len(), 4);
    batch.rewind();
    assert_eq!(consumer.positions(), [(partition_of("t", 0), 1), (partition_of("t", 1), 1)]);
}

#[test]
fn large_batch_after_a_small_one_is_divided_among_polls() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").segment_bytes(32 << 20).max_message_bytes(8 << 20).create().expect("a topic");
    let mut producer = unsynced_producer(&topic);
    let value = vec![7; 64 << 10];
    producer.produce(Record::new("small")).expect("sent");
    producer.send_batch(&Vec::from_iter((0..100).map(|_| Record::new(&value)))).expect("sent");
    let mut consumer = topic.consumer(Start::Earliest).max_poll_bytes(1 << 20).build().expect("a consumer");
    let mut offsets = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("polled") {
        let bytes: usize = batch.iter().map(|record| record.value().len()).sum();
        assert!(bytes <= 2 << 20, "a poll of {bytes} bytes");
        offsets.extend(batch.iter().map(|record| record.offset()));
    }
    assert_eq!(offsets, Vec::from_iter(0..101));
}
