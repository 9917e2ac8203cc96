//! Durable append throughput (`Acks::Synced`) with 100 B records: single sends from 1, 4 and 16 threads that share
//! fsyncs (group commit), batches of 100, and pipelined sends.
//!
//! ```text
//! cargo bench --bench sync
//! ```
//! # Method
//! - Each row uses a new topic with one partition and default settings, under `HEADWATER_BENCH_DIR` or Cargo's target
//!   directory. On a tmpfs the results are meaningless.
//! - `send`: in each sample every thread sends 100 records, and waits for each to be durable. With one thread that is
//!   one `fdatasync` per record, so the result measures the disk.
//! - `send_batch`: one thread sends 100 batches of 100 records, and waits for each batch to be durable.
//! - `send_nowait`: one thread sends 10,000 records, and waits once for all of them in `flush`.
//! - There are 20 samples after one warm-up. At the end, a consumer with `Visibility::Durable` must be able to see as
//!   many records as were sent.
//!
//! `benches/compare/README.md` shows how to count the fsync calls with strace. Items are records.

use std::cell::Cell;
use std::thread;

use divan::Bencher;
use divan::counter::ItemsCount;
use headwater::{Acks, Producer, Record, Start, Visibility};

use crate::log::{ScratchLog, producer, scratch_dir, value};

#[path = "common/log.rs"]
mod log;

fn main() {
    divan::main();
}

const RECORD_BYTES: usize = 100;
const BATCH: usize = 100;
/// Number of blocking send calls per thread and sample.
const CALLS: usize = 100;

#[divan::bench(args = [1, 4, 16], sample_count = 20, sample_size = 1)]
fn send(bencher: Bencher, threads: usize) {
    measure(bencher, Work { threads, share: CALLS }, |producer, value| {
        for _ in 0..CALLS {
            producer.send(Record::new(value)).expect("send failed");
        }
    });
}

#[divan::bench(sample_count = 20, sample_size = 1)]
fn send_batch(bencher: Bencher) {
    measure(bencher, Work { threads: 1, share: CALLS * BATCH }, |producer, value| {
        let batch = vec![Record::new(value); BATCH];
        for _ in 0..CALLS {
            producer.send_batch(&batch).expect("send failed");
        }
    });
}

#[divan::bench(sample_count = 20, sample_size = 1)]
fn send_nowait(bencher: Bencher) {
    measure(bencher, Work { threads: 1, share: CALLS * BATCH }, |producer, value| {
        for _ in 0..CALLS * BATCH {
            drop(producer.send_nowait(Record::new(value)).expect("send failed"));
        }
        producer.flush().expect("flush failed");
    });
}

struct Work {
    threads: usize,
    /// Records per thread and sample.
    share: usize,
}

/// Times rounds in which every thread calls `produce`, which sends its share.
fn measure(bencher: Bencher, work: Work, produce: impl Fn(&mut Producer, &[u8]) + Sync) {
    let log = ScratchLog::open(scratch_dir());
    let value = value(RECORD_BYTES);
    let mut producers: Vec<Producer> = (0..work.threads).map(|_| producer(&log.topic, Acks::Synced)).collect();
    let rounds = Cell::new(0);
    let mut round = || {
        rounds.set(rounds.get() + 1);
        thread::scope(|scope| {
            for producer in &mut producers {
                scope.spawn(|| produce(producer, &value));
            }
        });
    };
    round();
    bencher.counter(ItemsCount::new(work.threads * work.share)).bench_local(round);
    let reader = log.topic.consumer(Start::Earliest).visibility(Visibility::Durable).build();
    let durable = reader.expect("cannot create a consumer").lag();
    assert_eq!(durable, rounds.get() * (work.threads * work.share) as u64, "not every sent record is durable");
}
