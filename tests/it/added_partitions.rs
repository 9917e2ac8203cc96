//! Partitions that are added to a topic in use. These tests guard against a client, a retention rule or a lag that keeps
//! the partition count which it once read.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use headwater::codec::Utf8;
use headwater::{Broker, Follower, Record, Retention, Start, StopHandle, Topic};

use crate::support::{
    SMALL, TEST_TIMEOUT, block_on, builder_on, close, directory, drain, open_dir, open_on, partition_of, simulated_fs,
    values,
};

/// The number of records with which [`fill`] seals two segments.
const RECORDS: u64 = 9;

fn add_partition(topic: &Topic) {
    topic.alter(|config| config.partitions += 1).expect("altered");
}

fn send(topic: &Topic, partition: u32, value: &str) {
    topic.producer().expect("a producer").produce(Record::new(value).partition(partition)).expect("sent");
}

fn fill(topic: &Topic, partition: u32) {
    (0..RECORDS).for_each(|_| send(topic, partition, &"x".repeat(14_000)));
}

fn kept_until_consumed(broker: &Broker) -> Topic {
    broker.topic("t").segment_bytes(SMALL).retention(Retention::forever().until_consumed()).create().expect("created")
}

/// Reads and commits all that `group` has not read, and returns the number of records.
fn consume(broker: &Broker, group: &str, start: Start) -> u64 {
    let mut consumer = broker.consumer(group, start).topics(["t"]).build().expect("a consumer");
    let mut count = 0;
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        count += batch.len() as u64;
        batch.commit().expect("committed");
    }
    count
}

fn log_start_after_retention(broker: &Broker, partition: u32) -> u64 {
    broker.housekeep().expect("housekeeping succeeds");
    broker.topic("t").open().and_then(|topic| topic.offsets(partition)).expect("the partition exists").start
}

#[test]
fn until_consumed_waits_for_absent_group_even_after_restart() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = kept_until_consumed(&broker);
    send(&topic, 0, "first");
    consume(&broker, "away", Start::Earliest);
    add_partition(&topic);
    fill(&topic, 1);
    consume(&broker, "audit", Start::Earliest);
    assert_eq!(log_start_after_retention(&broker, 1), 0);
    close(broker);

    let broker = open_on(&fs);
    assert_eq!(log_start_after_retention(&broker, 1), 0);
    assert_eq!(consume(&broker, "away", Start::Earliest), RECORDS);
    assert_eq!(log_start_after_retention(&broker, 1), RECORDS - 1);
}

#[test]
fn until_consumed_waits_for_open_and_closed_queue() {
    for is_open in [true, false] {
        let broker = Broker::in_memory().expect("a broker");
        let topic = kept_until_consumed(&broker);
        let queue = Some(broker.queue("q").topic("t").build().expect("a queue")).filter(|_| is_open);
        add_partition(&topic);
        fill(&topic, 1);
        consume(&broker, "audit", Start::Earliest);
        assert_eq!(log_start_after_retention(&broker, 1), 0, "open: {is_open}");
        drop(queue);
        broker.group("q").delete().expect("deleted");
        assert_eq!(log_start_after_retention(&broker, 1), RECORDS - 1, "open: {is_open}");
    }
}

#[test]
fn records_before_the_start_of_a_group_are_neither_kept_nor_lag() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = kept_until_consumed(&broker);
    add_partition(&topic);
    fill(&topic, 1);
    let mut late = broker.consumer("late", Start::Latest).topics(["t"]).build().expect("a consumer");
    send(&topic, 0, "first");
    late.poll(Duration::ZERO).expect("a poll").expect("a record").commit().expect("committed");
    drop(late);
    assert_eq!(lags(&broker, "late"), [0; 2]);
    consume(&broker, "audit", Start::Earliest);
    assert_eq!(log_start_after_retention(&broker, 1), RECORDS - 1);
}

/// Returns the lag of a group in its description and in the metrics.
fn lags(broker: &Broker, group: &str) -> [u64; 2] {
    let groups = broker.snapshot().expect("a snapshot").groups;
    let in_metrics = groups.iter().find(|it| it.group == group).expect("the group is listed").lag();
    [broker.group(group).describe().expect("described").lag(), in_metrics]
}

#[test]
fn group_lag_includes_added_partition() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("created");
    send(&topic, 0, "first");
    consume(&broker, "away", Start::Earliest);
    consume(&broker, "idle", Start::Earliest);
    let _idle = broker.consumer("idle", Start::Earliest).topics(["t"]).build().expect("a consumer");
    add_partition(&topic);
    fill(&topic, 1);
    assert_eq!([lags(&broker, "away"), lags(&broker, "idle")], [[RECORDS; 2]; 2]);
    consume(&broker, "away", Start::Earliest);
    assert_eq!(lags(&broker, "away"), [0; 2]);
}

#[test]
fn every_kind_of_consumer_reads_added_partition_from_its_beginning() {
    for start in [Start::Earliest, Start::Latest, Start::Offset(1)] {
        let dir = directory();
        let broker = open_dir(dir.path());
        let topic = broker.topic("t").create().expect("created");
        send(&topic, 0, "first");
        let builders =
            [topic.consumer(start), broker.reader(start).topics(["t"]), broker.consumer("g", start).topics(["t"])];
        let mut consumers = builders.map(|builder| builder.build().expect("a consumer"));
        let mut typed = topic.typed::<String, _>(Utf8).consumer(start).expect("a consumer");
        let follower = Follower::open(dir.path()).expect("a follower");
        let mut follower = follower.consumer(start).topics(["t"]).build().expect("a consumer");
        add_partition(&topic);
        send(&topic, 1, "a");
        send(&topic, 1, "b");
        for (kind, consumer) in consumers.iter_mut().chain([typed.untyped()]).enumerate() {
            let added = drain(consumer).into_iter().filter(|record| record.partition == 1);
            assert_eq!(added.map(|record| record.value).collect::<Vec<_>>(), ["a", "b"], "{kind} from {start:?}");
        }
        let mut followed = Vec::new();
        while followed.last() != Some(&1) {
            let batch = follower.poll(TEST_TIMEOUT).expect("a poll").expect("records");
            followed.extend(batch.iter().filter(|record| record.partition() == 1).map(|record| record.offset()));
        }
        assert_eq!(followed, [0, 1], "a follower from {start:?}");
    }
}

#[test]
fn added_partition_wakes_waiting_consumer_of_a_topic() {
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }
    let topic = Broker::in_memory().expect("a broker").topic("t").create().expect("created");
    let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
    let (mut poll, woken) = (pin!(consumer.poll_async()), Arc::new(Woken(AtomicBool::new(true))));
    let waker = Waker::from(Arc::clone(&woken));
    // The poll may yield to its executor before it waits.
    while woken.0.swap(false, Ordering::SeqCst) {
        assert!(matches!(poll.as_mut().poll(&mut Context::from_waker(&waker)), Poll::Pending));
    }
    add_partition(&topic);
    send(&topic, 1, "added");
    assert!(woken.0.load(Ordering::SeqCst));
    assert_eq!(block_on(poll).expect("a poll").len(), 1);
}

#[test]
fn keyed_dispatch_handles_partition_that_is_added_while_it_runs() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("created");
    send(&topic, 0, "first");
    let mut member = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect("a consumer");
    let stop = StopHandle::new();
    let report = member.for_each_key(2).idle_timeout(TEST_TIMEOUT).until(&stop).run(|record| {
        if record.partition() == 0 {
            add_partition(&topic);
            send(&topic, 1, "added");
        } else {
            stop.stop();
        }
        Ok::<(), Infallible>(())
    });
    assert_eq!((report.expect("handled").records, member.committed(&partition_of("t", 1))), (2, Some(1)));
}

#[test]
fn backup_copies_partition_that_is_added_while_it_runs() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").create().expect("created");
    send(&topic, 0, "first");
    let is_added = AtomicBool::new(false);
    fs.on_operation(move |_, operation| {
        let is_segment = operation.path.extension().is_some_and(|extension| extension == "log");
        if is_segment && operation.path.starts_with("/copy") && !is_added.swap(true, Ordering::SeqCst) {
            add_partition(&topic);
            send(&topic, 1, "added");
        }
    });
    broker.backup("/copy").expect("backed up");
    fs.on_operation(|_, _| {});
    let copy = builder_on(&fs).data_dir("/copy").open().expect("the copy opens");
    assert_eq!(values(&copy.topic("t").open().expect("the topic")), ["first", "added"]);
}
