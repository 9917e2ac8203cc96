//! Tests of the fsyncs that tasks wait for, and of the way in which the records before them are written.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::time::Clock;
use headwater::{Acks, Broker, Producer, Record, Timestamp, Topic};

use crate::support::{
    CountingWaker, Gate, block_on, builder_on, lingering_producer, open_on, segments, values, wait_until,
};

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

fn has_records(path: &Path) -> bool {
    is_segment(path) || path.extension().is_some_and(|extension| extension == "redo")
}

/// Opens a broker with background threads, and a topic whose partitions each have one durable record.
fn open(partitions: u32) -> (Simulated, Broker, Topic) {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    // A simulated fsync compares the whole file with its last state.
    let topic =
        broker.topic("t").partitions(partitions).segment_bytes(1 << 20).flush_interval(None).create().expect("created");
    for partition in 0..partitions {
        block_on(producer(&topic).send_async(Record::new("first").partition(partition))).expect("sent");
    }
    (fs, broker, topic)
}

fn producer(topic: &Topic) -> Producer {
    topic.producer().expect("a producer")
}

/// Polls a send until it waits for the disk, and returns the counter of its wake-ups.
fn start(topic: &Topic, mut send: Pin<&mut impl Future>) -> Arc<CountingWaker> {
    let appended = || topic.metrics().iter().map(|partition| partition.log_end).sum::<u64>();
    let before = appended();
    loop {
        // An async call may yield before it appends.
        let woken = Arc::new(CountingWaker::default());
        assert!(send.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&woken)))).is_pending());
        if appended() > before {
            return woken;
        }
    }
}

#[test]
fn records_are_not_stored_through_the_map_between_small_fsyncs() {
    const SENDS: usize = 100;
    type Send = fn(&mut Producer);
    let ways: [(&str, Acks, Send); 5] = [
        ("blocking", Acks::Synced, |it| _ = it.produce(Record::new("v")).expect("sent")),
        ("async", Acks::Synced, |it| _ = block_on(it.send_async(Record::new("v"))).expect("sent")),
        ("future", Acks::Synced, |it| _ = block_on(it.produce_nowait(Record::new("v")).expect("taken")).expect("sent")),
        ("flush", Acks::Synced, |it| {
            drop(it.produce_nowait(Record::new("v")).expect("taken"));
            block_on(it.flush_async()).expect("flushed");
        }),
        ("flush.messages", Acks::Appended, |it| _ = it.produce(Record::new("v")).expect("sent")),
    ];
    for (way, acks, send) in ways {
        let fs = Simulated::new(1);
        let broker = open_on(&fs);
        let limit = if acks == Acks::Appended { 1 } else { 1_000_000 };
        let topic = broker.topic("t").segment_bytes(1 << 20).flush_messages(limit).create().expect("created");
        let mut producer = topic.producer_builder().acks(acks).build().expect("a producer");
        (0..3).for_each(|_| send(&mut producer));
        let writes = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&writes);
        fs.on_operation(move |_, it| {
            counted.fetch_add(usize::from(it.kind == OpKind::WriteAt && is_segment(it.path)), Ordering::SeqCst);
        });
        (0..SENDS).for_each(|_| send(&mut producer));
        // The simulator counts one write for each fsync too, and none for a store.
        assert_eq!(writes.load(Ordering::SeqCst), 2 * SENDS, "{way}");
    }
}

#[test]
fn fsync_wakes_only_the_tasks_whose_records_it_covers() {
    let (fs, _broker, topic) = open(1);
    let (mut one, mut other) = (producer(&topic), producer(&topic));
    let first_sync = Gate::hold(&fs, OpKind::SyncData, has_records);
    let mut early = pin!(one.send_async(Record::new("early")));
    let early_woken = start(&topic, early.as_mut());
    first_sync.wait_until_blocked();
    let second_sync = Gate::hold(&fs, OpKind::SyncData, has_records);
    let mut late = pin!(other.send_async(Record::new("late")));
    let late_woken = start(&topic, late.as_mut());
    first_sync.open();
    wait_until("the first task is woken", || early_woken.times() > 0);
    second_sync.wait_until_blocked();
    assert_eq!(late_woken.times(), 0);
    second_sync.open();
    wait_until("the second task is woken", || late_woken.times() > 0);
    assert_eq!([block_on(early), block_on(late)].map(|sent| sent.expect("sent").offset), [1, 2]);
    assert_eq!((early_woken.times(), late_woken.times()), (1, 1));
}

#[test]
fn concurrent_tasks_use_the_shared_log_and_survive_a_power_cut() {
    let (fs, _broker, topic) = open(1);
    let mut producers = vec![producer(&topic); 8];
    for uses_shared_log in [false, true] {
        let gate = Gate::hold(&fs, OpKind::SyncData, has_records);
        let mut sends = Vec::from_iter(producers.iter_mut().map(|it| Box::pin(it.send_async(Record::new("v")))));
        for send in &mut sends {
            start(&topic, send.as_mut());
            // The first fsync of the segment has then begun without the other records.
            gate.wait_until_blocked();
        }
        gate.open();
        sends.into_iter().for_each(|send| _ = block_on(send).expect("sent"));
        assert_eq!(fs.files().iter().any(|path| has_records(path) && !is_segment(path)), uses_shared_log);
    }
    let recovered = open_on(&fs.crash_keeping(|_| false));
    assert_eq!(values(&recovered.topic("t").open().expect("opens")).len(), 17);
}

#[test]
fn slow_fsync_of_one_partition_delays_no_task_of_another() {
    let (fs, _broker, topic) = open(9);
    // Too large for the shared log.
    let (value, slow_segment) = (vec![7; 300 << 10], segments(&fs, &topic).remove(0));
    let gate =
        Gate::hold(&fs, OpKind::SyncData, move |path| path.parent() == slow_segment.parent() && is_segment(path));
    let mut slow = producer(&topic);
    let mut slow = pin!(slow.send_async(Record::new(&value).partition(0)));
    start(&topic, slow.as_mut());
    gate.wait_until_blocked();
    for partition in 1..9 {
        block_on(producer(&topic).send_async(Record::new(&value).partition(partition))).expect("sent");
    }
    gate.open();
    block_on(slow).expect("sent");
}

#[test]
fn task_gets_an_error_if_its_fsync_panics() {
    // With two partitions, the shared log's fsync panics first.
    for partitions in [1, 2] {
        let (fs, _broker, topic) = open(partitions);
        fs.on_operation(|_, it| {
            assert!(it.kind != OpKind::SyncData || !has_records(it.path), "a bug in the file system")
        });
        let refused = block_on(producer(&topic).send_async(Record::new("v").partition(0))).expect_err("not durable");
        assert!(refused.is_partition_failed(), "{refused}");
    }
}

#[test]
fn panics_while_shared_files_are_created_do_not_use_up_their_number() {
    let (fs, _broker, topic) = open(2);
    let syncs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&syncs);
    fs.on_operation(move |_, it| {
        let is_shared = it.kind == OpKind::SyncData && it.path.extension().is_some_and(|it| it == "redo");
        assert!(!is_shared || counted.fetch_add(1, Ordering::Relaxed) >= 5, "a bug in the file system");
    });
    let mut producer = producer(&topic);
    wait_until("a commit to the shared log", || {
        block_on(producer.send_batch_async(&[0, 1].map(|at| Record::new("v").partition(at))))
            .expect("fsynced directly");
        syncs.load(Ordering::Relaxed) > 5
    });
}

#[test]
fn shared_file_is_removed_later_after_a_panic() {
    let (fs, clock) = (Simulated::new(1), Clock::manual(Timestamp(0)));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let mut producer = producer(&broker.topic("t").partitions(2).create().expect("created"));
    let is_shared = |path: &Path| path.extension().is_some_and(|it| it == "redo");
    let has_shared_file = || fs.files().iter().any(|path| is_shared(path));
    wait_until("a commit to the shared log", || {
        producer.send_batch(&[0, 1].map(|at| Record::new("v").partition(at))).expect("sent");
        has_shared_file()
    });
    let removals = AtomicUsize::new(0);
    fs.on_operation(move |_, it| {
        let is_removal = it.kind == OpKind::Remove && is_shared(it.path);
        assert!(!is_removal || removals.fetch_add(1, Ordering::Relaxed) > 0, "a bug in the file system");
    });
    let checkpoint = || clock.advance(Duration::from_secs(31));
    catch_unwind(AssertUnwindSafe(checkpoint)).expect_err("the removal panics");
    checkpoint();
    assert!(!has_shared_file());
}

#[test]
fn task_is_woken_if_the_broker_is_dropped_before_its_fsync() {
    let (fs, broker, topic) = open(1);
    let gate = Gate::hold(&fs, OpKind::SyncData, has_records);
    let mut producer = lingering_producer(&topic, Acks::Synced);
    let mut early = pin!(producer.produce_nowait(Record::new("early")).expect("taken"));
    start(&topic, early.as_mut());
    gate.wait_until_blocked();
    let mut late = pin!(producer.produce_nowait(Record::new("late")).expect("taken"));
    let woken = start(&topic, late.as_mut());
    drop((producer, topic, broker));
    gate.open();
    wait_until("the task is woken", || woken.times() > 0);
    assert!(block_on(late).expect_err("not durable").error.is_closed());
}

#[test]
fn shared_log_reads_back_only_what_is_too_large_to_keep_in_memory() {
    let fs = Simulated::new(1);
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(4).create().expect("created");
    let mut producer = producer(&topic);
    let sizes = [100, 100, 100, 5000, 5000, 20_000, 100];
    let reads = sizes.map(|size| {
        let (value, before) = (vec![b'v'; size], fs.operations_of(OpKind::ReadAt));
        producer.send_batch(&Vec::from_iter((0..4).map(|at| Record::new(&value).partition(at)))).expect("sent");
        fs.operations_of(OpKind::ReadAt) - before
    });
    assert_eq!(reads[2..], [0, 0, 0, 4, 0]);
    let recovered = open_on(&fs.crash_keeping(|_| false));
    assert_eq!(values(&recovered.topic("t").open().expect("opens")).len(), 4 * sizes.len());
}
