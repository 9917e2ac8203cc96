//! Job queue: processes 20,013 flights as jobs, with retries, dead letters and failing workers. One worker panics and
//! another hangs, yet every flight is paid exactly once.
//!
//! ```text
//! cargo run --release --example job_queue
//! ```
//! Each job pays the passenger compensation for one flight, and most succeed on the first delivery. A flight delayed by
//! more than an hour needs a reply from the airline, which arrives on the second or third attempt. A cancelled flight
//! has no delay (`NA` in the file), so its job always fails and goes to the dead-letter topic for manual review.
//!
//! A payment is a record in the topic `payments`, which `ack_with` stores atomically with the job's ack. Paying after
//! the ack would lose the payment in a crash between the two, and paying before it would pay twice. To pay through
//! another system, pay first, with the flight as the idempotency key.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use std::collections::BTreeMap;
use std::error::Error;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{AtomicBatch, Backoff, Broker, Delivery, Producer, Queue, Record, Start, Topic};

const FLIGHTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.csv");
const PARTITIONS: u32 = 4;
/// Concurrent workers share their fsyncs.
const WORKERS: usize = 32;
/// Maximum number of jobs that a worker takes at once.
const BATCH: usize = 4;
/// Visibility timeout: a job that is not acked within this time is redelivered.
const VISIBILITY: Duration = Duration::from_secs(1);
const DELIVERIES_MAX: u32 = 4;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("job_queue: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join(format!("headwater-job-queue-{}", std::process::id()));
    let result = run_in(&dir);
    std::fs::remove_dir_all(&dir)?;
    result
}

fn run_in(dir: &std::path::Path) -> Result<(), Box<dyn Error>> {
    let broker = Broker::open(dir)?;
    let csv = std::fs::read_to_string(FLIGHTS).map_err(|error| format!("cannot read {FLIGHTS}: {error}"))?;
    let lines: Vec<&str> = csv.lines().skip(1).collect();
    let flights = broker.topic("flights").partitions(PARTITIONS).create()?;
    let mut producer = flights.producer()?;
    for some in lines.chunks(1_000) {
        producer.send_batch(&some.iter().map(|line| Record::new(line).key(carrier(line))).collect::<Vec<_>>())?;
    }
    let cancelled = lines.iter().filter(|line| delay(line).is_none()).count();
    println!("{} flights in {PARTITIONS} partitions, {cancelled} of them cancelled", lines.len());

    let queue = open_queue(&broker)?;
    let office = Processor::new(broker.topic("payments").create()?, lines.len() as u64);
    work(&office, &queue)?;
    let metrics = queue.metrics()?;
    println!(
        "  {} deliveries for {} jobs: {} acked, {} dead-lettered, {} redelivered after a worker hung",
        metrics.delivered,
        lines.len(),
        metrics.acked,
        metrics.dead_lettered,
        metrics.expired
    );
    check(&office.payments, lines.len() - cancelled)?;
    expect("dead letters", metrics.dead_lettered, cancelled as u64)?;
    expect("acks", metrics.acked, (lines.len() - cancelled) as u64)?;

    // Simulate a restart: close the broker and open it again.
    drop((queue, office));
    broker.close(Duration::from_secs(10))?;
    let broker = Broker::open(dir)?;
    let queue = open_queue(&broker)?;
    if let Some(job) = queue.take(Duration::ZERO)? {
        return Err(format!("{job:?} was redelivered after it had been acked").into());
    }
    println!("after a restart: no jobs are left");
    print_dead_letters(&broker)?;

    // Assume that the cancelled flights have been reviewed, and run the dead jobs again.
    let again = queue.redrive(u64::MAX)?;
    expect("redriven dead letters", again, cancelled as u64)?;
    let start = Instant::now();
    let payments = broker.topic("payments").open()?;
    let mut producer = payments.producer()?;
    while let Some(job) = queue.take(Duration::ZERO)? {
        pay(job, &mut producer)?;
    }
    println!("redrove and processed {again} dead letters in {:.0} ms", start.elapsed().as_secs_f64() * 1e3);
    check(&payments, lines.len())?;
    println!("every flight was paid exactly once");
    broker.close(Duration::from_secs(10))?;
    Ok(())
}

fn open_queue(broker: &Broker) -> headwater::Result<Queue> {
    broker
        .queue("compensation")
        .topic("flights")
        .max_deliveries(DELIVERIES_MAX)
        .dead_letter("flights.dead")
        .visibility_timeout(VISIBILITY)
        .backoff(Backoff::exponential(Duration::from_millis(20), Duration::from_millis(100)))
        .build()
}

/// Runs the workers until every job is acked or dead-lettered. One worker panics and another hangs, each while holding
/// jobs.
fn work(office: &Processor, queue: &Queue) -> Result<(), Box<dyn Error>> {
    let start = Instant::now();
    // Silence the deliberate panic. The summary below reports it.
    std::panic::set_hook(Box::new(|_| {}));
    let done: Result<Vec<()>, headwater::Error> = thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|number| scope.spawn(move || office.supervise(number, queue))).collect();
        let ended = workers.into_iter().map(|worker| worker.join().expect("a worker's panic was not caught"));
        ended.collect()
    });
    drop(std::panic::take_hook());
    done?;
    let (retries, panics) = (office.retries.load(Ordering::Relaxed), office.panics.load(Ordering::Relaxed));
    println!(
        "{WORKERS} workers finished in {:.0} ms; {retries} retries waited for the airline, {panics} worker panicked",
        start.elapsed().as_secs_f64() * 1e3
    );
    expect("panics", panics, 1)
}

/// State shared by the workers.
struct Processor {
    payments: Topic,
    jobs: u64,
    retries: AtomicU64,
    panics: AtomicU64,
    has_hung: AtomicBool,
}

impl Processor {
    fn new(payments: Topic, jobs: u64) -> Self {
        Self { payments, jobs, retries: AtomicU64::new(0), panics: AtomicU64::new(0), has_hung: AtomicBool::new(false) }
    }

    /// Runs one worker, and restarts it if it panics.
    fn supervise(&self, number: usize, queue: &Queue) -> headwater::Result<()> {
        loop {
            // A panic drops the worker's unacked deliveries, and the queue redelivers them.
            let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.serve(number, queue)));
            match worked {
                Ok(ended) => return ended,
                Err(_) => self.panics.fetch_add(1, Ordering::Relaxed),
            };
        }
    }

    fn serve(&self, number: usize, queue: &Queue) -> headwater::Result<()> {
        let mut producer = self.payments.producer()?;
        while !self.is_done(queue)? {
            let jobs = queue.take_batch(BATCH, Duration::from_millis(20))?;
            if number == 1 && !jobs.is_empty() && self.panics.load(Ordering::Relaxed) == 0 {
                panic!("simulated worker panic while holding {} jobs", jobs.len());
            }
            if number == 2 && !jobs.is_empty() && !self.has_hung.swap(true, Ordering::Relaxed) {
                thread::sleep(VISIBILITY * 2);
                // Other workers have taken these jobs meanwhile, so their outcomes are rejected.
                let refusals = jobs.into_iter().filter_map(|job| self.process(job, &mut producer).err());
                println!("  {} late outcomes of the hung worker were rejected", refusals.count());
                continue;
            }
            for job in jobs {
                match self.process(job, &mut producer) {
                    // The disk was slow, and another worker has the job now.
                    Err(headwater::Error::DeliveryExpired { .. }) => {}
                    processed => processed?,
                }
            }
        }
        Ok(())
    }

    fn process(&self, job: Delivery, payments: &mut Producer) -> headwater::Result<()> {
        match delay(std::str::from_utf8(job.record().value()).unwrap_or_default()) {
            // Cancelled flight: retry with backoff. After `DELIVERIES_MAX` deliveries the job is dead-lettered.
            None => job.retry(),
            Some(minutes) if minutes > 60 && job.delivery_count() < 2 + u32::from(minutes > 120) => {
                self.retries.fetch_add(1, Ordering::Relaxed);
                job.retry_after(Duration::from_millis(50))
            }
            Some(_) => pay(job, payments),
        }
    }

    fn is_done(&self, queue: &Queue) -> headwater::Result<bool> {
        let metrics = queue.metrics()?;
        Ok(metrics.acked + metrics.dead_lettered == self.jobs)
    }
}

/// Stores the payment for a flight and the ack of its job, both or neither.
fn pay(job: Delivery, payments: &mut Producer) -> headwater::Result<()> {
    let mut output = AtomicBatch::new();
    output.produce(payments, Record::new(&flight_of(job.record().value())))?;
    Ok(job.ack_with(output)?)
}

/// Prints the first dead letters, with the headers that the queue added to them.
fn print_dead_letters(broker: &Broker) -> Result<(), Box<dyn Error>> {
    let mut letters = broker.topic("flights.dead").open()?.consumer(Start::Earliest).max_poll_records(2).build()?;
    let batch = letters.poll(Duration::ZERO)?.ok_or("the dead-letter topic is empty")?;
    println!("the first dead letters:");
    for letter in &batch {
        let details: Vec<String> = letter
            .headers()
            .filter_map(|header| {
                let name = header.name.strip_prefix("headwater.dead.")?;
                Some(format!("{name} {}", String::from_utf8_lossy(header.value?)))
            })
            .filter(|text| !text.starts_with("timestamp"))
            .collect();
        println!("  {}: {}", flight_of(letter.value()), details.join(", "));
    }
    Ok(())
}

/// Counts the payments of each flight, to detect a lost or double payment.
fn check(payments: &Topic, expected: usize) -> Result<(), Box<dyn Error>> {
    let (mut reader, mut books) = (payments.consumer(Start::Earliest).build()?, BTreeMap::<_, u32>::new());
    while let Some(batch) = reader.poll(Duration::ZERO)? {
        batch.iter().for_each(|payment| *books.entry(payment.value().to_vec()).or_default() += 1);
    }
    expect("flights paid", books.len() as u64, expected as u64)?;
    expect("most payments for one flight", books.values().max().copied().unwrap_or(0).into(), 1)
}

fn expect(what: &str, found: u64, expected: u64) -> Result<(), Box<dyn Error>> {
    if found != expected {
        return Err(format!("{what}: found {found}, expected {expected}").into());
    }
    Ok(())
}

/// Returns a unique ID for a flight, made of its carrier, number, origin, destination and scheduled time.
fn flight_of(line: &[u8]) -> String {
    let line = String::from_utf8_lossy(line);
    let fields: Vec<&str> = line.split(',').collect();
    [9, 10, 12, 13, 0, 1, 2, 4].map(|field| fields.get(field).copied().unwrap_or_default()).join(" ")
}

fn carrier(line: &str) -> &str {
    line.split(',').nth(9).unwrap_or_default()
}

/// Returns the departure delay in minutes, or `None` if the flight was cancelled.
fn delay(line: &str) -> Option<i64> {
    line.split(',').nth(5)?.parse().ok()
}
