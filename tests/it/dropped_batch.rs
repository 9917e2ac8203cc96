//! A commit never covers a batch that the application has dropped, as a `?` does.
#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::sync::Mutex;
use std::time::Duration;

use headwater::{AtomicBatch, Batch, Broker, Consumer, Error, Event, Record, Start, Topic};

use crate::support::{block_on, partition_of, values};

/// Returns a topic in which each partition has the offsets 0 to 2.
fn orders(partitions: u32) -> (Broker, Topic) {
    let broker = Broker::in_memory().unwrap();
    let topic = broker.topic("t").partitions(partitions).create().unwrap();
    for partition in 0..partitions {
        topic.producer().unwrap().send_batch(&vec![Record::new("v").partition(partition); 3]).unwrap();
    }
    (broker, topic)
}

fn member(broker: &Broker) -> Consumer {
    broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(1).build().unwrap()
}

fn next(consumer: &mut Consumer) -> Batch<'_> {
    consumer.poll(Duration::ZERO).unwrap().expect("a record")
}

/// Reads and commits to the end, and returns the sorted partitions and offsets.
fn finish(consumer: &mut Consumer) -> Vec<(u32, u64)> {
    let mut read = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).unwrap() {
        read.extend(batch.iter().map(|record| (record.partition(), record.offset())));
        batch.commit().unwrap();
    }
    read.sort_unstable();
    read
}

#[test]
fn every_kind_of_commit_fails_and_returns_to_the_dropped_batch() {
    type Commit = fn(&mut Consumer) -> headwater::Result<()>;
    let commits: [Commit; 6] = [
        |consumer| next(consumer).commit(),
        |consumer| block_on(next(consumer).commit_async()),
        |consumer| Ok(next(consumer).commit_with(AtomicBatch::new())?),
        |consumer| Ok(block_on(next(consumer).commit_with_async(AtomicBatch::new()))?),
        |consumer| consumer.commit_offsets(consumer.positions()),
        |consumer| block_on(consumer.commit_offsets_async(consumer.positions())),
    ];
    for (number, commit) in commits.into_iter().enumerate() {
        let (broker, _topic) = orders(1);
        let mut consumer = member(&broker);
        next(&mut consumer).mark_processed();
        drop(next(&mut consumer));
        let error = commit(&mut consumer).unwrap_err();
        assert!(matches!(error, Error::BatchDropped { offset: 1, .. }) && error.is_retriable(), "{number}: {error}");
        assert!(consumer.committed(&partition_of("t", 0)) <= Some(1), "{number}");
        assert_eq!(finish(&mut consumer), [(0, 1), (0, 2)], "{number}");
    }
}

#[test]
fn commit_in_another_partition_takes_effect_and_returns_to_the_dropped_batch() {
    let (broker, _topic) = orders(2);
    let mut consumer = member(&broker);
    drop(next(&mut consumer));
    let error = next(&mut consumer).commit().unwrap_err();
    assert!(matches!(&error, Error::BatchDropped { partition, offset: 0 } if partition.partition == 0), "{error}");
    assert_eq!(consumer.committed(&partition_of("t", 1)), Some(1));
    assert_eq!(finish(&mut consumer), [(0, 0), (0, 1), (0, 2), (1, 1), (1, 2)]);
}

#[test]
fn failed_atomic_commit_stores_no_output() {
    let (broker, _topic) = orders(1);
    let invoices = broker.topic("invoices").create().unwrap();
    let mut consumer = member(&broker);
    drop(next(&mut consumer));
    let mut output = AtomicBatch::new();
    output.produce(&mut invoices.producer().unwrap(), Record::new("invoice")).unwrap();
    next(&mut consumer).commit_with(output).unwrap_err();
    assert_eq!(values(&invoices), [""; 0]);
}

#[test]
fn loop_that_never_commits_ends() {
    let (broker, _topic) = orders(2);
    let mut consumer = member(&broker);
    let polls = (0..100).take_while(|_| consumer.poll(Duration::ZERO).unwrap().is_some()).count();
    assert_eq!(polls, 6);
}

#[test]
fn later_commit_covers_batches_that_were_marked_or_skipped_by_a_seek() {
    let (broker, _topic) = orders(1);
    let mut consumer = member(&broker);
    drop(next(&mut consumer));
    consumer.seek(&partition_of("t", 0), 1).unwrap();
    next(&mut consumer).mark_processed();
    next(&mut consumer).rewind();
    next(&mut consumer).commit().unwrap();
    assert_eq!(consumer.committed(&partition_of("t", 0)), Some(3));
}

#[test]
fn revoked_partition_moves_with_its_dropped_batch() {
    let (broker, _topic) = orders(2);
    let mut first = member(&broker);
    (0..2).for_each(|_| next(&mut first).mark_processed());
    (0..2).for_each(|_| drop(next(&mut first)));
    (0..2).for_each(|_| next(&mut first).mark_processed());
    let mut second = member(&broker);
    let revoked = loop {
        if let Event::Revoked(revoked) = first.poll_event(Duration::ZERO).unwrap().expect("a revocation") {
            break revoked;
        }
    };
    let moved = revoked.positions().next().unwrap().0.clone();
    assert_eq!(revoked.commit(&moved, 2).unwrap_err().kind(), "batch_dropped");
    assert_eq!(revoked.commit_positions().unwrap_err().kind(), "batch_dropped");
    assert_eq!(finish(&mut second), [(moved.partition, 1), (moved.partition, 2)]);
}

#[test]
fn keyed_run_starts_at_a_dropped_batch() {
    let (broker, _topic) = orders(1);
    let mut consumer = member(&broker);
    drop(next(&mut consumer));
    let offsets = Mutex::new(Vec::new());
    let run = consumer.for_each_key(1).idle_timeout(Duration::ZERO).run(|record| {
        offsets.lock().unwrap().push(record.offset());
        Ok::<(), Error>(())
    });
    run.unwrap();
    assert_eq!(offsets.into_inner().unwrap(), [0, 1, 2]);
}
