//! A whole pipeline, compared with writing the same bytes to a plain file.
//!
//! - One thread sends 5,000,000 values with `produce_nowait`, and then calls `flush`. Meanwhile a member of a consumer group
//!   reads every value and commits after each poll. The time ends when both have finished, so every record is durable
//!   and committed.
//! - The baseline writes the same values to a new file through a buffer of 64 KiB, the size of a producer's batch, and
//!   calls `fdatasync` once. Nothing reads that file.

use std::fs::File;
use std::hint::black_box;
use std::io::{BufWriter, Write};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Consumer, Record, Start};

use crate::log::{open, scratch_dir, value};
use crate::rounds::{Options, per_second, remove};
use crate::{Rounds, VALUE_BYTES, close, scaled};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn compare(options: &Options) -> Rounds {
    let (value, records) = (value(VALUE_BYTES), scaled(options, 5e6));
    options.interleave(|| pipeline(&value, records) / 1e6, || plain_file(&value, records) / 1e6)
}

/// Runs the pipeline and returns its records per second.
fn pipeline(value: &[u8], records: u64) -> f64 {
    let dir = scratch_dir();
    let (broker, topic) = open(dir.path());
    let mut producer = topic.producer().expect("cannot create a producer");
    let consumer = broker.consumer("bench", Start::Earliest).topics(["log"]).build();
    let mut consumer = consumer.expect("cannot create a consumer");

    let start = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| consume(&mut consumer, value, records));
        for _ in 0..records {
            drop(producer.produce_nowait(Record::new(black_box(value))).expect("send failed"));
        }
        producer.flush().expect("flush failed");
    });
    let rate = per_second(records, start.elapsed());

    let durable: u64 = topic.metrics().iter().map(|partition| partition.durable_end).sum();
    assert_eq!(durable, records, "not every sent record is durable");
    close(broker, dir);
    rate
}

fn consume(consumer: &mut Consumer, value: &[u8], records: u64) {
    let mut read = 0;
    while read < records {
        let batch = consumer.poll(TIMEOUT).expect("poll failed").expect("the producer has stalled");
        assert!(batch.iter().all(|record| record.value() == value), "a value was altered");
        read += batch.len() as u64;
        batch.commit().expect("commit failed");
    }
}

/// Writes the baseline and returns its records per second.
fn plain_file(value: &[u8], records: u64) -> f64 {
    let dir = scratch_dir();
    let file = File::create(dir.path().join("plain")).expect("cannot create the file");
    let mut file = BufWriter::with_capacity(64 << 10, file);
    let start = Instant::now();
    for _ in 0..records {
        file.write_all(black_box(value)).expect("write failed");
    }
    file.flush().and_then(|()| file.get_ref().sync_data()).expect("fsync failed");
    let rate = per_second(records, start.elapsed());
    drop(file);
    remove(dir);
    rate
}
