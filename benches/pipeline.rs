//! A whole pipeline (`send_nowait`, fsync, consume and commit at once) as a ratio to writing the same bytes to a plain
//! file.
//!
//! ```text
//! cargo bench --bench pipeline
//! cargo bench --bench pipeline -- default --records 1000000 --rounds 5 --partitions 64
//! ```
//! # Rows
//! - `default`: the consumer has the default settings, and commits after each poll.
//! - `unsynced`: the same with `commit_acks(Acks::Appended)`. A commit still waits until its records are durable, but not
//!   for an fsync of its own, so the disk's latency does not limit the consumer to one poll per fsync.
//! - `large`: like `default`, with `max_poll_records` of 100,000 and `max_poll_bytes` of 16 MiB.
//! - `alone`: there is no consumer.
//!
//! # Method
//! - One thread sends `--records` values of 100 bytes (default: 5,000,000) with `send_nowait` and `Acks::Synced`, and
//!   then calls `flush`. Meanwhile a member of a consumer group reads every value and commits. The time ends when both
//!   have finished, so every record is durable and committed.
//! - The baseline writes the same values to a new file through a buffer of 64 KiB, the size of a producer's batch, and
//!   calls `fdatasync` once. Nothing reads that file.
//! - Each round measures both, one after the other, in new directories under `HEADWATER_BENCH_DIR` or Cargo's target
//!   directory. A ratio compares the two sides of one round.
#![allow(clippy::print_stdout)]

use std::fs::File;
use std::hint::black_box;
use std::io::{BufWriter, Write};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Consumer, Record, Start};

use crate::log::{producer, scratch_dir, value};
use crate::rounds::{Options, per_second, print_figure, remove};

#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;
#[path = "common/rounds.rs"]
mod rounds;

const VALUE_BYTES: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Reader {
    Default,
    Unsynced,
    Large,
    None,
}

const ROWS: [(&str, &str, Reader); 4] = [
    ("default", "send_nowait, fsync, consume and commit", Reader::Default),
    ("unsynced", "commits that are not fsynced", Reader::Unsynced),
    ("large", "synced commits and polls of up to 100,000 records", Reader::Large),
    ("alone", "send_nowait and fsync, without a consumer", Reader::None),
];

fn main() {
    let options = Options::parse(&ROWS.map(|(name, ..)| name), &["--records", "--partitions"]);
    let records = options.number("--records", 5e6, 2e3).ceil() as u64;
    let partitions = options.number("--partitions", 1.0, 1.0).ceil() as u32;
    let value = value(VALUE_BYTES);
    for (name, title, reader) in ROWS.into_iter().filter(|(name, ..)| options.wants(name)) {
        println!("{name}: {title}; median (range)");
        let rounds =
            options.interleave(|| pipeline(&value, records, partitions, reader), || plain_file(&value, records));
        print_figure("records/s, Headwater", 0, rounds.iter().map(|(ours, _)| *ours));
        print_figure("records/s, plain file", 0, rounds.iter().map(|(_, plain)| *plain));
        print_figure("Headwater ÷ plain file", 2, rounds.iter().map(|(ours, plain)| ours / plain));
    }
}

/// Runs the pipeline and returns its records per second.
fn pipeline(value: &[u8], records: u64, partitions: u32, reader: Reader) -> f64 {
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let topic = broker.topic("log").partitions(partitions).create().expect("cannot create the topic");
    let mut producer = producer(&topic, Acks::Synced);
    let consumer = broker.consumer("bench", Start::Earliest).topics(["log"]);
    let consumer = match reader {
        Reader::Default => Some(consumer),
        Reader::Unsynced => Some(consumer.commit_acks(Acks::Appended)),
        Reader::Large => Some(consumer.max_poll_records(100_000).max_poll_bytes(16 << 20)),
        Reader::None => None,
    };
    let mut consumer = consumer.map(|consumer| consumer.build().expect("cannot create a consumer"));

    let start = Instant::now();
    thread::scope(|scope| {
        if let Some(consumer) = &mut consumer {
            scope.spawn(|| consume(consumer, value, records));
        }
        for _ in 0..records {
            drop(producer.send_nowait(Record::new(black_box(value))).expect("send failed"));
        }
        producer.flush().expect("flush failed");
    });
    let rate = per_second(records, start.elapsed());

    let durable: u64 = topic.metrics().iter().map(|partition| partition.durable_end).sum();
    assert_eq!(durable, records, "not every sent record is durable");
    drop((producer, consumer, topic));
    broker.close(TIMEOUT).expect("cannot close the broker");
    remove(dir);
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
