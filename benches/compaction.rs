//! Compaction throughput on one core, and its effect on the latency of a concurrent producer.
//!
//! ```text
//! cargo bench --bench compaction                  both tables
//! cargo bench --bench compaction -- producer      only the producer latency
//! ```
//! # Method
//! - A topic with default 64 MiB segments is filled with 768 MiB of keyed records in batches of 100, then fsynced. Keys
//!   are drawn at random from a set whose size is 10 % or 50 % of the record count, so at most that share of the
//!   records survives. Values are 100 B or 1 KiB. *Input* is the size of the segment files that were rewritten.
//! - `Broker::housekeep` compacts the topic on the calling thread. The input is in the page cache, as recently written
//!   data usually is. Compaction reads it twice, first to find each key's last offset and then to write the surviving
//!   records. It verifies every checksum in both passes, and fsyncs its output.
//! - For the second table, a producer sends 20,000 records of 100 B per second to the same partition with
//!   `Acks::Appended`, and sleeps between sends. Latency is measured from each record's *scheduled* time, so a stall
//!   counts against every record that was due during it.
//! - The producer runs alone for 3 s, then for 3 s next to a thread that only keeps a core busy, then during
//!   compaction. The difference between the last two is the cost of contention in the log. There are three rounds.
//! - The last column times only the `send` call. Any further latency is scheduling delay: another thread or another
//!   virtual machine had the core.
#![allow(clippy::print_stdout)]

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, CleanupPolicy, HousekeepingReport, Record, Topic, TopicConfig};

use crate::log::{producer, scratch_dir, value};

#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;

const BATCH: usize = 100;
const PER_SECOND: u32 = 20_000;

/// The size of a run.
#[derive(Clone, Copy)]
struct Scale {
    /// Total size of the keys and values to send.
    bytes: u64,
    segment_bytes: u64,
    /// Duration of each baseline measurement, in which the producer runs without compaction.
    alone: Duration,
    /// Number of rounds of the producer latency measurement.
    rounds: usize,
}

const FULL: Scale = Scale { bytes: 768 << 20, segment_bytes: 64 << 20, alone: Duration::from_secs(3), rounds: 3 };
/// Smoke-test scale, used without the `--bench` flag that `cargo bench` passes.
const SMOKE_TEST: Scale =
    Scale { bytes: 4 << 20, segment_bytes: 1 << 20, alone: Duration::from_millis(100), rounds: 1 };

fn main() {
    let scale = if std::env::args().any(|word| word == "--bench") { FULL } else { SMOKE_TEST };
    if !std::env::args().any(|word| word == "producer") {
        throughput(scale);
    }
    println!(
        "{:<28} {:>9} {:>9} {:>9} {:>9} {:>9} {:>10}   µs from scheduled to appended",
        "producer", "records", "p50", "p99", "p99.9", "max", "call p99.9"
    );
    for _ in 0..scale.rounds {
        beside_a_producer(scale);
    }
}

fn throughput(scale: Scale) {
    println!("{:<28} {:>9} {:>9} {:>9} {:>9} {:>9}", "compaction", "MiB in", "MiB out", "removed", "s", "MB/s");
    for (value_bytes, stays_percent) in [(100, 10), (100, 50), (1024, 10), (1024, 50)] {
        let dir = scratch_dir();
        let (broker, topic) = filled(dir.path(), scale, value_bytes, stays_percent);
        let started = Instant::now();
        let kept = broker.housekeep().expect("housekeeping failed");
        print_throughput(&format!("{value_bytes} B, {stays_percent} % stay"), &topic, kept, started.elapsed());
    }
    println!();
}

fn beside_a_producer(scale: Scale) {
    let dir = scratch_dir();
    let (broker, topic) = filled(dir.path(), scale, 100, 50);
    let until = Instant::now() + scale.alone;
    print("alone", &send(&topic, || Instant::now() < until));
    print("beside one who counts", &beside_busy_thread(&topic, scale.alone));
    let is_done = AtomicBool::new(false);
    let (kept, sent) = thread::scope(|scope| {
        // Acquire: pairs with the Release store that follows `housekeep`.
        let sending = scope.spawn(|| send(&topic, || !is_done.load(Ordering::Acquire)));
        let kept = broker.housekeep().expect("housekeeping failed");
        // Release: pairs with the Acquire load in the producer thread.
        is_done.store(true, Ordering::Release);
        (kept, sending.join().expect("the producer thread panicked"))
    });
    assert!(kept.segments_compacted > 0, "nothing was compacted: {kept:?}");
    print("beside compaction", &sent);
}

/// Measures the producer next to a CPU-bound thread, which isolates the cost of losing a core. That thread yields
/// regularly, as compaction does.
fn beside_busy_thread(topic: &Topic, how_long: Duration) -> Vec<Sent> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            // Acquire: pairs with the Release store after the measurement.
            while !is_done.load(Ordering::Acquire) {
                (0..20_000_u64).for_each(|number| _ = std::hint::black_box(number));
                thread::yield_now();
            }
        });
        let until = Instant::now() + how_long;
        let sent = send(topic, || Instant::now() < until);
        // Release: pairs with the Acquire load in the busy thread.
        is_done.store(true, Ordering::Release);
        sent
    })
}

/// Creates a compacted topic and fills it with `scale.bytes` of records. The number of possible keys is `stays_percent`
/// of the number of records.
fn filled(dir: &std::path::Path, scale: Scale, value_bytes: usize, stays_percent: u64) -> (Broker, Topic) {
    let broker = Broker::builder().data_dir(dir).housekeeping_interval(Duration::from_secs(3_600)).open();
    let broker = broker.expect("cannot open the broker");
    let mut config = TopicConfig::default();
    (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
    (config.segment_bytes, config.max_message_bytes) = (scale.segment_bytes, 200_000);
    let topic = broker.topic("log").config(config).create().expect("cannot create the topic");
    let mut producer = producer(&topic, Acks::Appended);
    let value = value(value_bytes);
    let records = scale.bytes / (value_bytes as u64 + 20);
    let keys = records * stays_percent / 100;
    let mut state = 0x9E37_79B9_7F4A_7C15_u64;
    for _ in 0..records / BATCH as u64 {
        let drawn: Vec<String> = (0..BATCH)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                format!("customer-{:08}", (state >> 32) % keys)
            })
            .collect();
        let batch: Vec<_> = drawn.iter().map(|key| Record::new(&value).key(key.as_bytes())).collect();
        producer.send_batch(&batch).expect("send failed");
    }
    drop(producer);
    topic
        .producer()
        .expect("cannot create a producer")
        .produce(Record::new("synced").key(b"last"))
        .expect("send failed");
    (broker, topic)
}

fn print_throughput(name: &str, topic: &Topic, kept: HousekeepingReport, took: Duration) {
    let HousekeepingReport { segments_compacted, bytes_compacted, records_compacted, .. } = kept;
    assert!(segments_compacted > 0, "nothing was compacted: {kept:?}");
    let bytes_in = segments_compacted * topic.config().expect("known").segment_bytes;
    println!(
        "{name:<28} {:>9} {:>9} {records_compacted:>9} {:>9.2} {:>9.0}",
        bytes_in >> 20,
        bytes_in.saturating_sub(bytes_compacted) >> 20,
        took.as_secs_f64(),
        bytes_in as f64 / took.as_secs_f64() / 1e6
    );
}

/// Latency of one send, measured from its scheduled time and from the start of the call.
#[derive(Clone, Copy)]
struct Sent {
    since_due: Duration,
    call: Duration,
}

/// Sends records at a fixed rate while `goes_on` returns true, and at least one record.
fn send(topic: &Topic, goes_on: impl Fn() -> bool) -> Vec<Sent> {
    let value = value(100);
    let mut producer = producer(topic, Acks::Appended);
    let (base, period) = (Instant::now(), Duration::from_secs(1) / PER_SECOND);
    let mut sent = Vec::new();
    while goes_on() || sent.is_empty() {
        let due = base + period * sent.len() as u32;
        // Sleep instead of yielding. A yielding producer would look CPU-bound, and the scheduler would preempt it for
        // other threads.
        thread::sleep(due.saturating_duration_since(Instant::now()));
        let called = Instant::now();
        producer.produce(Record::new(&value).key(b"beside")).expect("send failed");
        sent.push(Sent { since_due: due.elapsed(), call: called.elapsed() });
    }
    sent
}

fn print(name: &str, sent: &[Sent]) {
    let sorted = |time: fn(&Sent) -> Duration| {
        let mut times: Vec<Duration> = sent.iter().map(time).collect();
        times.sort_unstable();
        move |share: f64| format!("{:.1}", times[((times.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e6)
    };
    let (late, call) = (sorted(|sent| sent.since_due), sorted(|sent| sent.call));
    println!(
        "{name:<28} {:>9} {:>9} {:>9} {:>9} {:>9} {:>10}",
        sent.len(),
        late(0.5),
        late(0.99),
        late(0.999),
        late(1.0),
        call(0.999)
    );
}
