//! The high watermark: a consumer sees a record once it has met its own acks, and never before.
#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::sync::Arc;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind};
use headwater::{AtomicBatch, Broker, Consumer, Producer, Record, Start, Topic, Visibility};

use crate::support::{
    CountingWaker, Gate, TEST_TIMEOUT, block_on, drain, join_thread, open_on, reader, simulated_fs, unsynced_producer,
    values,
};

fn topic_on(broker: &Broker) -> Topic {
    broker.topic("t").flush_interval(None).open_or_create().expect("a topic")
}

fn read(consumer: &mut Consumer) -> Vec<String> {
    drain(consumer).into_iter().map(|record| record.value).collect()
}

/// Returns a producer that submits each record at once. Without threads, nothing fsyncs the record before a flush.
fn eager_producer(topic: &Topic) -> Producer {
    topic.producer_builder().linger(Duration::ZERO).build().expect("a producer")
}

#[test]
fn every_kind_of_send_is_hidden_until_its_fsync() {
    type Send = fn(&Topic);
    let sends: [(&str, Send); 7] = [
        ("produce", |topic| _ = topic.producer().unwrap().produce(Record::new("b")).unwrap()),
        ("send_batch", |topic| _ = topic.producer().unwrap().send_batch(&[Record::new("b")]).unwrap()),
        ("nowait", |topic| _ = topic.producer().unwrap().produce_nowait(Record::new("b")).unwrap().wait().unwrap()),
        ("async", |topic| _ = block_on(topic.producer().unwrap().send_async(Record::new("b"))).unwrap()),
        ("conditional", |topic| _ = topic.producer().unwrap().send_if_next_offset(0, 1, Record::new("b")).unwrap()),
        ("idempotent", |topic| {
            topic.producer_builder().build_idempotent("p").unwrap().produce(1, Record::new("b")).unwrap();
        }),
        ("atomic", |topic| {
            let mut batch = AtomicBatch::new();
            batch.produce(&mut topic.producer().unwrap(), Record::new("b")).unwrap();
            batch.send().unwrap();
        }),
    ];
    for (name, send) in sends {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = topic_on(&broker);
        topic.producer().unwrap().produce(Record::new("a")).unwrap();
        let mut consumer = reader(&topic);
        let watched = topic.clone();
        let gate = Gate::hold(&fs, OpKind::SyncData, move |_| watched.offsets(0).unwrap().end == 2);
        let sender = thread::spawn({
            let topic = topic.clone();
            move || send(&topic)
        });
        gate.wait_until_blocked();
        assert_eq!((read(&mut consumer), consumer.lag()), (vec!["a".to_owned()], 0), "{name}");
        gate.open();
        join_thread(name, sender);
        fs.on_operation(|_, _| {});
        assert_eq!(read(&mut consumer), ["b"], "{name}");
    }
}

#[test]
fn record_without_an_fsync_waits_only_for_the_records_before_it() {
    let broker = open_on(&simulated_fs());
    let topic = topic_on(&broker);
    let mut consumer = reader(&topic);
    let mut eager = topic.consumer(Start::Earliest).visibility(Visibility::APPENDED).build().unwrap();
    let mut synced = eager_producer(&topic);
    let mut unsynced = unsynced_producer(&topic);
    unsynced.produce(Record::new("a")).unwrap();
    drop(synced.produce_nowait(Record::new("b")).unwrap());
    unsynced.produce(Record::new("c")).unwrap();
    assert_eq!(read(&mut consumer), ["a"]);
    assert_eq!(read(&mut eager), ["a", "b", "c"]);
    synced.flush().unwrap();
    unsynced.produce(Record::new("d")).unwrap();
    assert_eq!(read(&mut consumer), ["b", "c", "d"]);
}

#[test]
fn waiting_consumer_is_woken_by_the_fsync_and_not_by_the_append() {
    let broker = open_on(&simulated_fs());
    let topic = topic_on(&broker);
    let mut consumer = reader(&topic);
    let mut producer = eager_producer(&topic);
    let woken = Arc::new(CountingWaker::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut poll = Box::pin(consumer.poll_async());
    assert!(poll.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    drop(producer.produce_nowait(Record::new("a")).unwrap());
    assert_eq!(woken.times(), 0);
    producer.flush().unwrap();
    assert_eq!((woken.times(), block_on(poll).unwrap().len()), (1, 1));
}

#[test]
fn first_poll_after_a_process_crash_gets_all_records_and_they_are_durable() {
    let fs = simulated_fs().with_threads();
    let broker = open_on(&fs);
    let topic = topic_on(&broker);
    unsynced_producer(&topic).send_batch(&[Record::new("a"), Record::new("b")]).unwrap();
    let fs = fs.kill();
    let restarted = open_on(&fs);
    let read = values(&topic_on(&restarted));
    let after_power_cut = fs.crash(0);
    assert_eq!(read, ["a", "b"]);
    assert_eq!(values(&topic_on(&open_on(&after_power_cut))), read);
}

#[test]
fn record_whose_fsync_failed_for_lack_of_space_appears_after_the_retry() {
    let fs = simulated_fs().with_allocation(Allocation::CopyOnWrite).with_threads();
    let broker = open_on(&fs);
    let topic = topic_on(&broker);
    let mut producer = topic.producer().unwrap();
    producer.produce(Record::new("a")).unwrap();
    let mut consumer = topic.consumer(Start::Latest).build().unwrap();
    fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::SyncData));
    producer.produce(Record::new("b")).unwrap_err();
    assert_eq!(read(&mut consumer), [""; 0]);
    fs.heal();
    // No sender is left to ask for the fsync, and the topic has no flush interval.
    assert_eq!(consumer.poll(TEST_TIMEOUT).unwrap().expect("the record").len(), 1);
}
