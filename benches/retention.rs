//! Time for retention to delete 10,000 segments, and its effect on the latency of a concurrent producer.
//!
//! ```text
//! cargo bench --bench retention
//! ```
//! # Method
//! - A topic is filled with 10,000 segments of 64 KiB and fsynced. Its retention is then set to zero bytes.
//! - A producer sends 20,000 records of 100 B per second to the same partition with `Acks::Appended`. Latency is
//!   measured from each record's *scheduled* time, so a stall counts against every record that was due during it.
//! - The producer first runs alone for 3 s. It then runs for the duration of `Broker::housekeep`, which does the
//!   background maintenance on the calling thread.
//! - The files are small, so this measures the cost per segment rather than per byte. Unlinking a 64 MiB file takes 14
//!   ms on ext4.
#![allow(clippy::print_stdout)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Record, Retention, Topic};

use crate::log::{open, producer, scratch_dir, value};

#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;

const SEGMENT_BYTES: u64 = 64 << 10;
const SEGMENTS: u64 = 10_000;
const PER_SECOND: u32 = 20_000;
const ALONE: Duration = Duration::from_secs(3);
/// Segment count for a smoke test, used without the `--bench` flag that `cargo bench` passes.
const SEGMENTS_TO_TRY: u64 = 50;
const TRY: Duration = Duration::from_millis(100);

fn main() {
    let is_bench = std::env::args().any(|word| word == "--bench");
    let (segments, alone) = if is_bench { (SEGMENTS, ALONE) } else { (SEGMENTS_TO_TRY, TRY) };
    let dir = scratch_dir();
    let (broker, topic) = open(dir.path());
    let small = |config: &mut headwater::TopicConfig| {
        (config.segment_bytes, config.max_message_bytes) = (SEGMENT_BYTES, 16_000);
    };
    topic.alter(small).expect("cannot alter the topic");
    let filled = Instant::now();
    fill(&topic, segments);
    println!("{segments} segments written in {:.1} s", filled.elapsed().as_secs_f64());

    println!(
        "{:<22} {:>9} {:>9} {:>9} {:>9} {:>9}   µs from scheduled to appended",
        "retention", "records", "p50", "p99", "p99.9", "max"
    );
    let until = Instant::now() + alone;
    print("producer alone", send(&topic, || Instant::now() < until));

    topic.alter(|config| config.retention = Retention::bytes(0)).expect("cannot alter the topic");
    let is_done = AtomicBool::new(false);
    let (kept, took, latencies) = thread::scope(|scope| {
        // Acquire: pairs with the Release store that follows `housekeep`.
        let sending = scope.spawn(|| send(&topic, || !is_done.load(Ordering::Acquire)));
        let started = Instant::now();
        let kept = broker.housekeep().expect("housekeeping failed");
        let took = started.elapsed();
        // Release: pairs with the Acquire load in the producer thread.
        is_done.store(true, Ordering::Release);
        (kept, took, sending.join().expect("the producer thread panicked"))
    });
    print("beside housekeeping", latencies);
    assert!(kept.segments_deleted >= segments, "only {} segments were deleted", kept.segments_deleted);
    println!(
        "{} segments, {} MiB, let go in {:.2} s: {:.0} µs each",
        kept.segments_deleted,
        kept.bytes_deleted >> 20,
        took.as_secs_f64(),
        took.as_secs_f64() * 1e6 / kept.segments_deleted as f64
    );
}

fn fill(topic: &Topic, segments: u64) {
    let value = value(15_000);
    let mut producer = producer(topic, Acks::Appended);
    while topic.metrics()[0].segments <= segments {
        producer.produce(Record::new(&value)).expect("send failed");
    }
    drop(producer);
    topic.producer().expect("cannot create a producer").produce(Record::new("synced")).expect("send failed");
}

/// Sends records at a fixed rate while `goes_on` returns true, and at least one record. Returns their latencies.
fn send(topic: &Topic, goes_on: impl Fn() -> bool) -> Vec<Duration> {
    let value = value(100);
    let mut producer = producer(topic, Acks::Appended);
    let (base, period) = (Instant::now(), Duration::from_secs(1) / PER_SECOND);
    let mut latencies = Vec::new();
    while goes_on() || latencies.is_empty() {
        let due = base + period * latencies.len() as u32;
        while Instant::now() < due {
            thread::yield_now();
        }
        producer.produce(Record::new(&value)).expect("send failed");
        latencies.push(due.elapsed());
    }
    latencies
}

fn print(name: &str, mut latencies: Vec<Duration>) {
    latencies.sort_unstable();
    let at = |share: f64| {
        let nth = ((latencies.len() - 1) as f64 * share) as usize;
        format!("{:.1}", latencies[nth].as_secs_f64() * 1e6)
    };
    let records = latencies.len();
    println!("{name:<22} {records:>9} {:>9} {:>9} {:>9} {:>9}", at(0.5), at(0.99), at(0.999), at(1.0));
}
