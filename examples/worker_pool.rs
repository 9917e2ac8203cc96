//! Worker pool: the members of one consumer group share 20,013 flights while the group rebalances. Workers join late,
//! one leaves early and one hangs.
//!
//! ```text
//! cargo run --release --example worker_pool
//! ```
//! A worker does the work, commits, and then counts the batch. The group rejects commits from a member that has lost its
//! partitions, so every flight is counted exactly once, which the example checks at the end. Only the count may follow the
//! commit: a crash would lose any real work that came after it.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Broker, Consumer, Event, Record, Start, TopicPartition};

const FLIGHTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.csv");
const PARTITIONS: u32 = 8;
/// A member that does not poll within this time is removed from the group (Kafka's `max.poll.interval.ms`).
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Simulated processing time of one batch.
const WORK: Duration = Duration::from_millis(4);

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("worker_pool: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let broker = Broker::in_memory()?;
    let flights = broker.topic("flights").partitions(PARTITIONS).create()?;
    let csv = std::fs::read_to_string(FLIGHTS).map_err(|error| format!("cannot read {FLIGHTS}: {error}"))?;
    let lines: Vec<&str> = csv.lines().skip(1).collect();
    let mut producer = flights.producer()?;
    // The key is the aircraft's tail number, so each aircraft's flights stay in order.
    let tail = |line: &'_ str| line.split(',').nth(11).unwrap_or("NA").to_owned();
    for some in lines.chunks(1_000) {
        let keys: Vec<String> = some.iter().map(|line| tail(line)).collect();
        producer
            .send_batch(&some.iter().zip(&keys).map(|(line, key)| Record::new(line).key(key)).collect::<Vec<_>>())?;
    }
    let pool = Pool {
        broker,
        total: lines.len() as u64,
        processed: AtomicU64::new(0),
        results: Mutex::default(),
        began: Instant::now(),
    };
    println!("{} flights in {PARTITIONS} partitions", pool.total);

    thread::scope(|scope| {
        let pool = &pool;
        let workers = [
            scope.spawn(|| pool.work("anna", 0.0, Behaviour::Stays)),
            scope.spawn(|| pool.work("ben", 0.0, Behaviour::LeavesAt(0.5))),
            scope.spawn(|| pool.work("carla", 0.15, Behaviour::HangsOnce)),
            scope.spawn(|| pool.work("dora", 0.3, Behaviour::Stays)),
        ];
        let ended: Result<Vec<()>, String> =
            workers.into_iter().map(|worker| worker.join().expect("a worker panicked")).collect();
        ended.map(|_| ())
    })?;

    let books = pool.results.into_inner().expect("the results lock is poisoned");
    for (worker, flights) in &books.by_worker {
        println!("  {worker:<6} processed {flights:>6}");
    }
    let booked: u64 = books.by_worker.values().sum();
    println!("  total  processed {booked:>6} of {}, no duplicates, none missing", pool.total);
    assert_eq!(books.seen.len() as u64, pool.total, "some flights were not processed");
    assert_eq!(booked, pool.total, "some flights were processed twice");
    // On a busy machine other workers may time out too, so there can be more than one rejected commit.
    assert!(books.rejected_commits > 0, "the hung worker's commit was not rejected");
    Ok(())
}

/// The scripted behaviour of a worker.
enum Behaviour {
    Stays,
    /// Leaves the group once this fraction of all flights has been processed.
    LeavesAt(f64),
    /// Hangs on its first batch for long enough to be removed from the group.
    HangsOnce,
}

struct Pool {
    broker: Broker,
    total: u64,
    processed: AtomicU64,
    results: Mutex<Results>,
    began: Instant,
}

/// The flights processed so far, the count per worker, and the number of rejected commits.
#[derive(Default)]
struct Results {
    seen: BTreeSet<(u32, u64)>,
    by_worker: BTreeMap<&'static str, u64>,
    rejected_commits: u64,
}

impl Pool {
    /// Runs one worker. The worker joins the group once the fraction `part` of all flights has been processed.
    fn work(&self, name: &'static str, part: f64, manner: Behaviour) -> Result<(), String> {
        while self.progress() < part {
            thread::sleep(Duration::from_millis(1));
        }
        let consumer = self.broker.consumer("bookkeeping", Start::Earliest).topics(["flights"]);
        let consumer = consumer.max_poll_records(100).max_poll_interval(MAX_POLL_INTERVAL).build();
        let worked = consumer.and_then(|consumer| self.read(name, consumer, manner));
        worked.map_err(|error| format!("{name}: {error}"))
    }

    fn read(&self, name: &'static str, mut consumer: Consumer, manner: Behaviour) -> headwater::Result<()> {
        self.log(name, "joins");
        let mut hangs = matches!(manner, Behaviour::HangsOnce);
        while self.progress() < 1.0 {
            if matches!(manner, Behaviour::LeavesAt(part) if self.progress() >= part) {
                self.log(name, "leaves");
                return Ok(());
            }
            match consumer.poll_event(Duration::from_millis(20))? {
                Some(Event::Records(batch)) => {
                    let flights: Vec<(u32, u64)> =
                        batch.iter().map(|record| (record.partition(), record.offset())).collect();
                    if std::mem::take(&mut hangs) {
                        self.log(name, &format!("hangs while holding {} flights", flights.len()));
                        thread::sleep(4 * MAX_POLL_INTERVAL);
                    }
                    thread::sleep(WORK);
                    match batch.commit() {
                        Ok(()) => self.record_processed(name, &flights),
                        Err(error) => self.record_rejected_commit(name, &error),
                    }
                }
                Some(Event::Assigned(partitions)) => {
                    self.log(
                        name,
                        &format!("is assigned {}", numbers(partitions.iter().map(|(partition, _)| partition))),
                    );
                }
                // No batch is pending at this point. Dropping `revoked` releases the partitions to other members.
                Some(Event::Revoked(revoked)) => {
                    self.log(
                        name,
                        &format!("releases {}", numbers(revoked.positions().map(|(partition, _)| partition))),
                    );
                }
                Some(Event::Lost(partitions)) => self.log(name, &format!("has lost {}", numbers(partitions.iter()))),
                _ => {}
            }
        }
        Ok(())
    }

    fn record_processed(&self, name: &'static str, flights: &[(u32, u64)]) {
        let mut books = self.results.lock().expect("the results lock is poisoned");
        books.seen.extend(flights);
        *books.by_worker.entry(name).or_default() += flights.len() as u64;
        // Relaxed: the counter is only used to show progress and to decide when to start and stop.
        self.processed.fetch_add(flights.len() as u64, Ordering::Relaxed);
    }

    fn record_rejected_commit(&self, name: &str, error: &headwater::Error) {
        self.log(name, &format!("cannot commit: {error}"));
        self.results.lock().expect("the results lock is poisoned").rejected_commits += 1;
    }

    /// Returns the fraction of all flights that has been processed.
    fn progress(&self) -> f64 {
        // Relaxed: the counter publishes no other data.
        self.processed.load(Ordering::Relaxed) as f64 / self.total as f64
    }

    fn log(&self, name: &str, what: &str) {
        println!("{:>6} ms  {:>3.0} %  {name:<6} {what}", self.began.elapsed().as_millis(), 100.0 * self.progress());
    }
}

fn numbers<'a>(partitions: impl Iterator<Item = &'a TopicPartition>) -> String {
    let mut numbers: Vec<u32> = partitions.map(|partition| partition.partition).collect();
    numbers.sort_unstable();
    let numbers: Vec<String> = numbers.iter().map(u32::to_string).collect();
    format!("partition{} {}", if numbers.len() == 1 { "" } else { "s" }, numbers.join(", "))
}
