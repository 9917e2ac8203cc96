//! Durable throughput (`Acks::Synced`) of a topic with 64 partitions, as a ratio to a topic with one, and the bytes that
//! each writes to the disk.
//!
//! ```text
//! cargo bench --bench partitions
//! cargo bench --bench partitions -- batch threads --seconds 0.3 --rounds 5 --partitions 1000
//! ```
//! # Rows
//! Every record has a key of 8 bytes, which chooses its partition, and a value of 100 bytes.
//! - `batch`: one thread calls `send_batch` with 1,000 records.
//! - `threads`: 16 threads call `send`.
//! - `flush`: one thread calls `send_nowait` 1,000 times, and then `flush`.
//! - `futures`: one thread calls `send_nowait` 1,000 times, and then waits for each future.
//! - `idempotent`: one thread calls an idempotent producer's `send_batch` with 1,000 records.
//!
//! # Method
//! - Each round measures both topics, one after the other, each in a new broker with default settings under
//!   `HEADWATER_BENCH_DIR` or Cargo's target directory. A ratio compares the two sides of one round.
//! - Every partition gets a record first. The workload then warms up for a quarter of `--seconds`, and is timed for
//!   `--seconds` (default: 2).
//! - Disk bytes are the sectors written to the block device, including the file system's journal, from the start of the
//!   warm-up until the broker has closed. They include deferred writes, and those of other processes, so use an idle
//!   machine. They are divided by the bytes of the keys and values. This figure needs Linux and a block device.
//! - At the end, the topic must have as many durable records as were acknowledged.
#![allow(clippy::print_stdout)]

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Topic};

use crate::log::{producer, scratch_dir, value};
use crate::rounds::{Options, per_second, print_figure, remove};

#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;
#[path = "common/rounds.rs"]
mod rounds;

const KEY_BYTES: usize = 8;
const VALUE_BYTES: usize = 100;
const BATCH: usize = 1000;

/// A function that sends some of the records, waits until they are durable, and returns their number.
type Step<'a> = Box<dyn FnMut() -> usize + Send + 'a>;

struct Row {
    name: &'static str,
    title: &'static str,
    threads: usize,
    /// Creates the step that the thread with the given number repeats.
    step: for<'a> fn(&Topic, &'a [Record<'a>], usize) -> Step<'a>,
}

const ROWS: [Row; 5] = [
    Row { name: "batch", title: "send_batch of 1,000 records", threads: 1, step: batch },
    Row { name: "threads", title: "single sends from 16 threads", threads: 16, step: single },
    Row { name: "flush", title: "1,000 calls of send_nowait, then flush", threads: 1, step: flush },
    Row { name: "futures", title: "1,000 calls of send_nowait, then a wait for each", threads: 1, step: futures },
    Row { name: "idempotent", title: "idempotent send_batch of 1,000 records", threads: 1, step: idempotent },
];

fn batch<'a>(topic: &Topic, records: &'a [Record<'a>], _thread: usize) -> Step<'a> {
    let mut producer = producer(topic, Acks::Synced);
    Box::new(move || producer.send_batch(records).expect("send failed").len())
}

fn single<'a>(topic: &Topic, records: &'a [Record<'a>], thread: usize) -> Step<'a> {
    let mut producer = producer(topic, Acks::Synced);
    let mut records = records.iter().cycle().skip(thread * 61);
    Box::new(move || {
        producer.send(records.next().expect("the cycle is endless").clone()).expect("send failed");
        1
    })
}

fn flush<'a>(topic: &Topic, records: &'a [Record<'a>], _thread: usize) -> Step<'a> {
    let mut producer = producer(topic, Acks::Synced);
    Box::new(move || {
        records.iter().for_each(|record| drop(producer.send_nowait(record.clone()).expect("send failed")));
        producer.flush().expect("flush failed");
        records.len()
    })
}

fn futures<'a>(topic: &Topic, records: &'a [Record<'a>], _thread: usize) -> Step<'a> {
    let mut producer = producer(topic, Acks::Synced);
    Box::new(move || {
        let sent: Vec<_> =
            records.iter().map(|record| producer.send_nowait(record.clone()).expect("send failed")).collect();
        sent.into_iter().for_each(|future| _ = future.wait().expect("delivery failed"));
        records.len()
    })
}

fn idempotent<'a>(topic: &Topic, records: &'a [Record<'a>], _thread: usize) -> Step<'a> {
    let mut producer = topic.producer_builder().build_idempotent("bench").expect("cannot create a producer");
    let mut numbered: Vec<_> = (0..).zip(records.iter().cloned()).collect();
    Box::new(move || {
        numbered.iter_mut().for_each(|(number, _)| *number += records.len() as u64);
        producer.send_batch(&numbered).expect("send failed").len()
    })
}

fn main() {
    let options = Options::parse(&ROWS.map(|row| row.name), &["--seconds", "--partitions"]);
    let time = Duration::from_secs_f64(options.number("--seconds", 2.0, 0.01));
    let many = options.number("--partitions", 64.0, 4.0).ceil() as u32;
    let (keys, value): (Vec<[u8; KEY_BYTES]>, _) =
        ((0..BATCH as u64).map(u64::to_be_bytes).collect(), value(VALUE_BYTES));
    let records: Vec<_> = keys.iter().map(|key| Record::new(&value).key(key)).collect();

    for row in ROWS.iter().filter(|row| options.wants(row.name)) {
        println!("{}: {}; median (range)", row.name, row.title);
        let rounds = options.interleave(|| measure(row, 1, &records, time), || measure(row, many, &records, time));
        let (ones, manys) = (rounds.iter().map(|(one, _)| one), rounds.iter().map(|(_, many)| many));
        print_figure("records/s, 1 partition", 0, ones.clone().map(|side| side.rate));
        print_figure(&format!("records/s, {many} partitions"), 0, manys.clone().map(|side| side.rate));
        print_figure(&format!("{many} partitions ÷ 1"), 2, rounds.iter().map(|(one, many)| many.rate / one.rate));
        let name = "disk bytes per payload byte";
        print_figure(&format!("{name}, 1 partition"), 2, ones.filter_map(|side| side.amplification));
        print_figure(&format!("{name}, {many} partitions"), 2, manys.filter_map(|side| side.amplification));
    }
}

/// The figures of one topic in one round.
struct Side {
    /// Records per second.
    rate: f64,
    /// Disk bytes per payload byte.
    amplification: Option<f64>,
}

fn measure(row: &Row, partitions: u32, records: &[Record<'_>], time: Duration) -> Side {
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let topic = broker.topic("log").partitions(partitions).create().expect("cannot create the topic");
    let firsts: Vec<_> = (0..partitions).map(|partition| records[0].clone().partition(partition)).collect();
    producer(&topic, Acks::Synced).send_batch(&firsts).expect("send failed");
    let mut steps: Vec<_> = (0..row.threads).map(|thread| (row.step)(&topic, records, thread)).collect();

    let written_before = disk_bytes_written(dir.path());
    let (warm_up, _) = run(&mut steps, time / 4);
    let (timed, took) = run(&mut steps, time);
    let durable: u64 = topic.metrics().iter().map(|partition| partition.durable_end).sum();
    assert_eq!(durable, u64::from(partitions) + warm_up + timed, "not every acknowledged record is durable");
    drop((steps, topic));
    broker.close(Duration::from_secs(600)).expect("cannot close the broker");
    let written = disk_bytes_written(dir.path()).zip(written_before).map(|(after, before)| after - before);
    remove(dir);

    let payload = (warm_up + timed) * (KEY_BYTES + VALUE_BYTES) as u64;
    Side { rate: per_second(timed, took), amplification: written.map(|written| written as f64 / payload as f64) }
}

/// Repeats each step on its own thread for `time`. Returns the number of records, and the time until the last thread
/// finished.
fn run(steps: &mut [Step<'_>], time: Duration) -> (u64, Duration) {
    let start = Instant::now();
    let repeat = |step: &mut Step<'_>| {
        let mut records = step();
        while start.elapsed() < time {
            records += step();
        }
        records as u64
    };
    let records = thread::scope(|scope| {
        let threads: Vec<_> = steps.iter_mut().map(|step| scope.spawn(|| repeat(step))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a producer panicked")).sum()
    });
    (records, start.elapsed())
}

/// Returns the number of bytes that have been written to the block device that holds `path`.
#[cfg(target_os = "linux")]
fn disk_bytes_written(path: &Path) -> Option<u64> {
    const SECTOR_BYTES: u64 = 512;
    let device = rustix::fs::stat(path).ok()?.st_dev;
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let statistics = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    // The seventh field counts the sectors written.
    Some(statistics.split_whitespace().nth(6)?.parse::<u64>().ok()? * SECTOR_BYTES)
}

#[cfg(not(target_os = "linux"))]
fn disk_bytes_written(_path: &Path) -> Option<u64> {
    None
}
