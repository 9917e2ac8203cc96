//! Consumer group throughput: 1, 2 and 4 members poll and commit a million records.
//!
//! ```text
//! cargo bench --bench poll
//! ```
//! # Method
//! - The topic has 4 partitions and default settings, and holds 1,000,000 records of 100 B in batches of 100. It has
//!   just been written, so it is in the page cache if memory allows.
//! - Each sample uses a new group that starts at the earliest offset. The members join before the timer starts. Each
//!   runs on its own thread, where it polls up to 10,000 records, sums their bytes and commits, until the group has
//!   read everything.
//! - The time includes the first rebalance and the commits. Commits are not fsynced; the `commit` benchmark measures
//!   that.
//! - Every record must be read exactly once. There are 5 samples after one warm-up.
//! - With more members than cores, the result shows the overhead of sharing rather than a speed-up.
//!
//! Items are records, and bytes are value bytes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use headwater::{Acks, Broker, Consumer, Record, Start};

use crate::log::{scratch_dir, value};

#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;

fn main() {
    divan::main();
}

const RECORDS: u64 = 1_000_000;
/// Record count for a smoke test, used without the `--bench` flag that `cargo bench` passes.
const RECORDS_TO_TRY: u64 = 20_000;
const RECORD_BYTES: usize = 100;
const BATCH: u64 = 100;
const PARTITIONS: u32 = 4;

fn records() -> u64 {
    if std::env::args().any(|word| word == "--bench") { RECORDS } else { RECORDS_TO_TRY }
}

#[divan::bench(args = [1, 2, 4], sample_count = 5, sample_size = 1)]
fn members(bencher: Bencher, members: usize) {
    let records = records();
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    fill(&broker, records);
    read_all((0..members).map(|_| join(&broker, "group-0")).collect(), records);
    let mut groups = 0;
    bencher
        .counter(ItemsCount::new(records))
        .counter(BytesCount::new(records as usize * RECORD_BYTES))
        .with_inputs(|| {
            groups += 1;
            (0..members).map(|_| join(&broker, &format!("group-{groups}"))).collect::<Vec<_>>()
        })
        .bench_local_values(|members| read_all(members, records));
}

/// Runs the members until the group has read every record, and checks the count and the sum.
fn read_all(members: Vec<Consumer>, records: u64) {
    let (read, sum) = (AtomicU64::new(0), AtomicU64::new(0));
    thread::scope(|scope| {
        for consumer in members {
            scope.spawn(|| work(consumer, records, &read, &sum));
        }
    });
    let expected = value(RECORD_BYTES).iter().map(|byte| u64::from(*byte)).sum::<u64>() * records;
    assert_eq!((read.into_inner(), sum.into_inner()), (records, expected));
}

fn fill(broker: &Broker, records: u64) {
    let topic = broker.topic("polled").partitions(PARTITIONS).create().expect("cannot create the topic");
    let mut producer = topic.producer_builder().acks(Acks::Appended).build().expect("cannot create a producer");
    let value = value(RECORD_BYTES);
    for number in 0..records / BATCH {
        let partition = (number % u64::from(PARTITIONS)) as u32;
        producer.send_batch(&vec![Record::new(&value).partition(partition); BATCH as usize]).expect("send failed");
    }
}

fn join(broker: &Broker, group: &str) -> Consumer {
    let builder = broker.consumer(group, Start::Earliest).topics(["polled"]).commit_acks(Acks::Appended);
    builder.max_poll_records(10_000).build().expect("cannot join the group")
}

/// Polls until the group has read everything.
fn work(mut consumer: Consumer, all: u64, read: &AtomicU64, sum: &AtomicU64) {
    while read.load(Ordering::Relaxed) < all {
        let Some(batch) = consumer.poll(Duration::from_millis(1)).expect("cannot read the log") else { continue };
        let bytes = batch.iter().flat_map(|record| record.value()).map(|byte| u64::from(*byte)).sum();
        let records = batch.len() as u64;
        batch.commit().expect("commit failed");
        sum.fetch_add(bytes, Ordering::Relaxed);
        read.fetch_add(records, Ordering::Relaxed);
    }
}
