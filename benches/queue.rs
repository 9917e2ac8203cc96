//! Work queue throughput with 100 B jobs: single jobs with 1, 4 or 16 workers, and batches of 100. Acks are measured
//! without fsync (`Acks::Appended`) and with it (`Acks::Synced`).
//!
//! ```text
//! cargo bench --bench queue
//! ```
//! # Method
//! - Each row uses a new queue on a topic with one partition and default settings, under `HEADWATER_BENCH_DIR` or
//!   Cargo's target directory. On a tmpfs the synced results are meaningless.
//! - The jobs of a sample are sent and fsynced before the timer starts. The workers then take and ack jobs until none
//!   is left. No job is delayed or redelivered.
//! - `one_by_one`: 20,000 jobs per sample with `Appended`, or 100 per worker with `Synced`. Each job writes two
//!   changelog records, one for the delivery and one for the ack.
//! - `in_batches`: one worker calls `take_batch(100)` and `ack_all`. That costs two changelog records and one wait per
//!   100 jobs.
//! - There are 20 samples after one warm-up. At the end, the queue must have acked as many jobs as were sent.
//!
//! Items are jobs.

use std::thread;
use std::time::Duration;

use divan::Bencher;
use divan::counter::ItemsCount;
use headwater::{Acks, Broker, Queue, Record, Topic};
use tempfile::TempDir;

use crate::log::{open, producer, scratch_dir, value};

#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
#[path = "common/log.rs"]
mod log;

fn main() {
    divan::main();
}

const RECORD_BYTES: usize = 100;
const BATCH: usize = 100;
const APPENDED: usize = 20_000;
const SYNCED_EACH: usize = 100;

#[divan::bench(args = [1, 4], sample_count = 20, sample_size = 1)]
fn one_by_one_appended(bencher: Bencher, workers: usize) {
    measure(bencher, Work { acks: Acks::Appended, jobs: APPENDED, workers }, one_by_one);
}

#[divan::bench(args = [1, 4, 16], sample_count = 20, sample_size = 1)]
fn one_by_one_synced(bencher: Bencher, workers: usize) {
    measure(bencher, Work { acks: Acks::Synced, jobs: SYNCED_EACH * workers, workers }, one_by_one);
}

#[divan::bench(sample_count = 20, sample_size = 1)]
fn in_batches_appended(bencher: Bencher) {
    measure(bencher, Work { acks: Acks::Appended, jobs: 5 * APPENDED, workers: 1 }, in_batches);
}

#[divan::bench(sample_count = 20, sample_size = 1)]
fn in_batches_synced(bencher: Bencher) {
    measure(bencher, Work { acks: Acks::Synced, jobs: SYNCED_EACH * BATCH, workers: 1 }, in_batches);
}

fn one_by_one(queue: &Queue) {
    while let Some(job) = queue.take(Duration::ZERO).expect("take failed") {
        job.ack().expect("ack failed");
    }
}

fn in_batches(queue: &Queue) {
    loop {
        let jobs = queue.take_batch(BATCH, Duration::ZERO).expect("take failed");
        if jobs.is_empty() {
            return;
        }
        queue.ack_all(jobs).expect("ack failed");
    }
}

struct Work {
    acks: Acks,
    /// Jobs per sample, summed over all workers.
    jobs: usize,
    workers: usize,
}

/// A queue with its topic, broker and directory. Fields drop in declaration order, so the directory is removed last.
struct Scratch {
    queue: Queue,
    topic: Topic,
    _broker: Broker,
    _dir: TempDir,
}

fn scratch(acks: Acks) -> Scratch {
    let dir = scratch_dir();
    let (broker, topic) = open(dir.path());
    let queue = broker.queue("workers").topic("log").ack_durability(acks).build().expect("cannot open the queue");
    Scratch { queue, topic, _broker: broker, _dir: dir }
}

fn measure(bencher: Bencher, work: Work, serve: impl Fn(&Queue) + Sync) {
    let Work { acks, jobs, workers } = work;
    let scratch = scratch(acks);
    let mut sender = producer(&scratch.topic, Acks::Synced);
    let value = value(RECORD_BYTES);
    let batch = vec![Record::new(&value); BATCH];
    let mut sent = 0;
    let mut fill = || {
        for _ in 0..jobs / BATCH {
            sender.send_batch(&batch).expect("send failed");
        }
        sent += jobs / BATCH * BATCH;
    };
    let round = || {
        thread::scope(|scope| {
            for _ in 0..workers {
                scope.spawn(|| serve(&scratch.queue));
            }
        });
    };
    fill();
    round();
    bencher.counter(ItemsCount::new(jobs)).with_inputs(&mut fill).bench_local_values(|()| round());
    assert_eq!(scratch.queue.metrics().acked, sent as u64, "not every sent job was acked");
}
