//! End-to-end latency percentiles for one consumer that follows one producer.
//!
//! ```text
//! cargo bench --bench tail
//! ```
//! # Method
//! - A producer sends records of 100 B at a fixed rate for 3 s. A consumer on another thread blocks in `poll` and
//!   records when it receives each one. The order and the count are checked.
//! - Latency is measured from each record's *scheduled* time, not from the `send` call. A stall in the log therefore
//!   counts against every record that should have been sent during it (no coordinated omission).
//! - The `appended` rows use `Acks::Appended`, and the consumer reads records as soon as they are in the page cache.
//!   The `synced` row uses `Acks::Synced` and `Visibility::Durable`, so every latency includes an `fdatasync`.
//! - The first 100 ms are a warm-up. The producer yields while it waits, so with fewer than two idle cores the results
//!   mainly measure the scheduler.
//!
//! This benchmark does not use divan, because it needs tail percentiles rather than averages.
#![allow(clippy::print_stdout)]

use std::fmt;
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Consumer, Producer, Record, Start, Visibility};

use crate::log::{ScratchLog, producer, scratch_dir, value};

#[path = "common/log.rs"]
mod log;

const RECORD_BYTES: usize = 100;
const RUN: Duration = Duration::from_secs(3);
/// Duration of a smoke test, used without the `--bench` flag that `cargo bench` passes.
const TRY: Duration = Duration::from_millis(200);
const WARM_UP: Duration = Duration::from_millis(100);
/// Poll timeout. The benchmark fails if no record arrives within this time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Parameters of one row: durability, visibility and send rate.
#[derive(Clone, Copy)]
struct Pace {
    acks: Acks,
    visibility: Visibility,
    per_second: u32,
}

const PACES: [Pace; 4] = [
    Pace { acks: Acks::Appended, visibility: Visibility::Committed, per_second: 1_000 },
    Pace { acks: Acks::Appended, visibility: Visibility::Committed, per_second: 20_000 },
    Pace { acks: Acks::Appended, visibility: Visibility::Committed, per_second: 100_000 },
    Pace { acks: Acks::Synced, visibility: Visibility::Durable, per_second: 1_000 },
];

fn main() {
    let run = if std::env::args().any(|word| word == "--bench") { RUN } else { TRY };
    println!("{:<22} {:>9} {:>9} {:>9} {:>9}   µs from scheduled to received", "tail", "p50", "p99", "p99.9", "max");
    for pace in PACES {
        let latencies = follow(pace, run);
        let at = |share: f64| {
            let nth = ((latencies.len() - 1) as f64 * share) as usize;
            format!("{:.1}", latencies[nth].as_secs_f64() * 1e6)
        };
        let name = pace.to_string();
        println!("{name:<22} {:>9} {:>9} {:>9} {:>9}", at(0.5), at(0.99), at(0.999), at(1.0));
    }
}

/// Runs one row and returns the latencies, sorted.
fn follow(pace: Pace, run: Duration) -> Vec<Duration> {
    let log = ScratchLog::open(scratch_dir());
    let producer = producer(&log.topic, pace.acks);
    let consumer = log.topic.consumer(Start::Earliest).visibility(pace.visibility).build();
    let consumer = consumer.expect("cannot create a consumer");
    let schedule = Schedule { base: Instant::now(), period: Duration::from_secs(1) / pace.per_second };
    let records = schedule.records_in(WARM_UP + run);
    let mut latencies = thread::scope(|scope| {
        let watching = scope.spawn(move || watch(consumer, schedule, records));
        produce(producer, schedule, records);
        watching.join().expect("the consumer thread panicked")
    });
    latencies.drain(..schedule.records_in(WARM_UP) as usize);
    latencies.sort_unstable();
    latencies
}

/// The scheduled send time of each record.
#[derive(Clone, Copy)]
struct Schedule {
    base: Instant,
    period: Duration,
}

impl Schedule {
    fn due(self, record: u32) -> Instant {
        self.base + self.period * record
    }

    fn records_in(self, time: Duration) -> u32 {
        u32::try_from(time.as_nanos() / self.period.as_nanos()).expect("the record count overflows u32")
    }
}

/// Sends each record at its scheduled time. A late record does not delay the schedule of later ones.
fn produce(mut producer: Producer, schedule: Schedule, records: u32) {
    let value = value(RECORD_BYTES);
    for record in 0..records {
        while Instant::now() < schedule.due(record) {
            thread::yield_now();
        }
        producer.send(Record::new(&value)).expect("send failed");
    }
}

/// Consumes all records and returns each one's latency from its scheduled time, in offset order.
fn watch(mut consumer: Consumer, schedule: Schedule, records: u32) -> Vec<Duration> {
    let mut latencies = Vec::with_capacity(records as usize);
    while latencies.len() < records as usize {
        let batch = consumer.poll(TIMEOUT).expect("cannot read the log").expect("no record before the timeout");
        for record in &batch {
            let seen = Instant::now();
            assert_eq!(record.offset(), latencies.len() as u64, "a record arrived out of order");
            latencies.push(seen.saturating_duration_since(schedule.due(latencies.len() as u32)));
        }
    }
    latencies
}

impl fmt::Display for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let acks = if self.acks == Acks::Appended { "appended" } else { "synced" };
        write!(f, "{acks}, {}/s", self.per_second)
    }
}
