//! Atomic batches on a standalone broker: threads, cancellation, fencing and disk space. `tests/crash/atomic.rs` has the
//! crashes.
#![allow(clippy::unwrap_used, reason = "a helper's panic fails the test that calls it")]

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use headwater::{AtomicBatch, Batch, Broker, Error, Record, Start, Topic};

fn values(topic: &Topic) -> Vec<u32> {
    let (mut reader, mut values) = (topic.consumer(Start::Earliest).build().unwrap(), Vec::new());
    while let Some(batch) = reader.poll(Duration::ZERO).unwrap() {
        values.extend(batch.iter().map(|record| u32::from_le_bytes(*record.value().first_chunk().unwrap())));
    }
    values.sort_unstable();
    values
}

/// Returns a batch that writes `value` to partitions 0 and 1 of `topic`.
fn pair(topic: &Topic, value: &[u8]) -> AtomicBatch {
    let (mut producer, mut batch) = (topic.producer().unwrap(), AtomicBatch::new());
    (0..2).for_each(|partition| _ = batch.produce(&mut producer, Record::new(value).partition(partition)).unwrap());
    batch
}

fn copy(input: &Batch<'_>, to: &Topic) -> AtomicBatch {
    let (mut producer, mut output) = (to.producer().unwrap(), AtomicBatch::new());
    input.iter().for_each(|record| _ = output.produce(&mut producer, Record::new(record.value())).unwrap());
    output
}

/// Creates `orders` with the numbers below `count`, and returns the empty topic `invoices`.
fn fill(broker: &Broker, count: u32) -> Topic {
    let mut orders = broker.topic("orders").create().unwrap().producer().unwrap();
    (0..count).for_each(|number| _ = orders.produce_nowait(Record::new(&number.to_le_bytes())).unwrap());
    orders.flush().unwrap();
    broker.topic("invoices").atomic_batches().create().unwrap()
}

#[test]
fn concurrent_batches_are_whole_in_backups_and_leave_a_short_redo_log() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::open(dir.path().join("data")).unwrap();
    let topic = broker.topic("pairs").partitions(2).create().unwrap();
    std::thread::scope(|scope| {
        for thread in 0..4_u32 {
            let value = move |number: u32| [&(100 * thread + number).to_le_bytes()[..], &[0; 20_000]].concat();
            let topic = &topic;
            scope.spawn(move || (0..100).for_each(|number| pair(topic, &value(number)).send().unwrap()));
        }
        for name in ["a", "b", "c"] {
            broker.backup(dir.path().join(name)).unwrap();
            let copied = values(&Broker::open(dir.path().join(name)).unwrap().topic("pairs").open().unwrap());
            assert!(copied.chunk_by(u32::eq).all(|same| same.len() == 2), "{copied:?}");
        }
    });
    assert_eq!(values(&topic), Vec::from_iter((0..800).map(|number| number / 2)));
    let partitions = std::fs::read_dir(dir.path().join("data/topics")).unwrap().map(|entry| entry.unwrap().path());
    let mut others = partitions.filter(|path| !path.to_string_lossy().contains(&topic.id().to_string()));
    let files = std::fs::read_dir(others.next().expect("the redo log")).unwrap();
    let segments = files.filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|it| it == "log")).count();
    assert!((1..=3).contains(&segments), "16 MB have left {segments} segments");
}

#[test]
fn cancelled_commit_stores_each_output_once() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::open(dir.path()).unwrap();
    let invoices = fill(&broker, 30);
    let mut billing =
        broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(1).build().unwrap();
    for turn in 0_u32.. {
        let Some(batch) = billing.poll(Duration::ZERO).unwrap() else { break };
        let output = copy(&batch, &invoices);
        if turn.is_multiple_of(2) {
            let _ = pin!(batch.commit_with_async(output)).poll(&mut Context::from_waker(Waker::noop()));
        } else {
            batch.commit_with(output).unwrap();
        }
    }
    // This also finishes a batch that was cancelled after its commit.
    pair(&broker.topic("other").partitions(2).create().unwrap(), b"last").send().unwrap();
    assert_eq!(values(&invoices), Vec::from_iter(0..30));
}

#[test]
fn evicted_member_stores_nothing() {
    let clock = headwater::time::Clock::manual(headwater::Timestamp(1));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
    let invoices = fill(&broker, 3);
    let join = || broker.consumer("billing", Start::Earliest).topics(["orders"]).build().unwrap();
    let mut slow = join();
    let late = slow.poll(Duration::ZERO).unwrap().unwrap();
    clock.advance(Duration::from_secs(3600));
    let mut next = join();
    let output = copy(&late, &invoices);
    let rejected = late.commit_with(output).unwrap_err();
    assert!(matches!(*rejected.error, Error::Evicted { .. }) && rejected.records.len() == 3, "{rejected}");
    let batch = next.poll(Duration::ZERO).unwrap().unwrap();
    let output = copy(&batch, &invoices);
    batch.commit_with(output).unwrap();
    assert_eq!(values(&invoices), [0, 1, 2]);
}

#[test]
fn expired_delivery_that_another_worker_holds_stores_nothing() {
    let clock = headwater::time::Clock::manual(headwater::Timestamp(1));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
    fill(&broker, 1);
    let pairs = broker.topic("pairs").partitions(2).create().unwrap();
    let queue = broker.queue("billing").topic("orders").build().unwrap();
    let late = queue.take(Duration::ZERO).unwrap().unwrap();
    let next = (0..3).find_map(|_| {
        clock.advance(Duration::from_secs(600));
        queue.take(Duration::ZERO).unwrap()
    });
    let rejected = late.ack_with(pair(&pairs, &[1, 0, 0, 0])).unwrap_err();
    assert!(matches!(*rejected.error, Error::DeliveryExpired { .. }), "{rejected}");
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(next.unwrap().ack_with_async(pair(&pairs, &[2, 0, 0, 0]))).unwrap();
    assert_eq!((values(&pairs), queue.metrics().expect("known").acked), (vec![2, 2], 1));
    clock.advance(Duration::from_secs(600));
    assert!(queue.take(Duration::ZERO).unwrap().is_none());
}

#[test]
fn disk_budget_rejects_a_whole_batch() {
    let broker = Broker::builder().in_memory().disk_budget(4 << 20).open().unwrap();
    let topic = broker.topic("pairs").partitions(2).create().unwrap();
    let value = |number: u32| [&number.to_le_bytes()[..], &[0; 100_000]].concat();
    let (sent, error) = (0..100).find_map(|number| Some((number, pair(&topic, &value(number)).send().err()?))).unwrap();
    assert!(sent > 0 && error.error.is_full(), "after {sent} batches: {error}");
    assert_eq!(values(&topic), Vec::from_iter((0..2 * sent).map(|number| number / 2)));
}

#[test]
fn largest_default_poll_fits_into_an_atomic_batch() {
    // The clock stands still, so the polls grow as fast as they can.
    let clock = headwater::time::Clock::manual(headwater::Timestamp(1_800_000_000_000));
    let broker = Broker::builder().in_memory().clock(clock).open().expect("a broker");
    let [mut orders, mut invoices] = ["orders", "invoices"]
        .map(|name| broker.topic(name).create().and_then(|it| it.producer()).expect("a producer"));
    (0..25).for_each(|_| _ = orders.send_batch(&vec![Record::new(&[7; 1000]); 1000]).expect("sent"));
    let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a consumer");
    let mut largest = 0;
    while let Some(batch) = billing.poll(std::time::Duration::ZERO).expect("polled") {
        let mut output = AtomicBatch::new();
        batch.iter().for_each(|order| _ = output.produce(&mut invoices, Record::new(order.value())).expect("it fits"));
        largest = largest.max(batch.len());
        output.send().expect("sent");
        batch.commit().expect("committed");
    }
    assert!(largest >= 8000, "the polls stopped growing at {largest} records");
    assert_eq!(broker.topic("invoices").open().and_then(|topic| topic.offsets(0)).expect("offsets"), 0..25_000);
}

#[test]
fn default_poll_of_a_larger_batch_fits_into_an_atomic_batch() {
    let broker = Broker::in_memory().expect("a broker");
    // A compressed batch of the default size can hold as much.
    let orders = broker.topic("orders").max_message_bytes(16 << 20).create().expect("a topic");
    let mut producer = orders.producer_builder().batch_bytes(16 << 20).build().expect("a producer");
    producer.send_batch(&vec![Record::new(&[7; 100_000]); 150]).expect("sent");
    let mut invoices = broker.topic("invoices").create().and_then(|it| it.producer()).expect("a producer");
    let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a consumer");
    let mut offsets = Vec::new();
    while let Some(batch) = billing.poll(std::time::Duration::ZERO).expect("polled") {
        let mut output = AtomicBatch::new();
        batch.iter().for_each(|order| _ = output.produce(&mut invoices, Record::new(order.value())).expect("it fits"));
        offsets.extend(batch.iter().map(|order| order.offset()));
        output.send().expect("sent");
        batch.commit().expect("committed");
    }
    assert_eq!(offsets, Vec::from_iter(0..150));
}

#[test]
fn queue_is_never_empty_while_each_job_leaves_another() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::open(dir.path()).unwrap();
    let mut producer = broker.topic("steps").partitions(4).atomic_batches().create().unwrap().producer().unwrap();
    producer.produce(Record::new("first")).unwrap();
    let queue = broker.queue("walkers").topic("steps").build().unwrap();
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            for step in (0..200).rev() {
                let job = queue.take(Duration::from_secs(60)).unwrap().unwrap();
                let next = Record::new("next").partition(step % 4);
                if step % 3 == 0 {
                    producer.produce(next).unwrap();
                    job.ack().unwrap();
                } else {
                    let mut output = AtomicBatch::new();
                    output.produce(&mut producer, next).unwrap();
                    job.ack_with(output).unwrap();
                }
            }
        });
        while !worker.is_finished() {
            assert_ne!(queue.metrics().unwrap().unfinished(), 0);
        }
    });
}
