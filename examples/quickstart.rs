//! Quickstart: writes 20,013 flights to a topic, then reads them in a consumer group and prints each carrier's mean
//! departure delay.
//!
//! ```text
//! cd examples/quickstart
//! cargo run                # writes the flights, reads them and commits the offsets
//! cargo run                # resumes at the committed offsets: nothing left to read
//! cargo run -- --again     # appends the flights again and reads only the new records
//! ```
//! `cargo run --example quickstart` runs it too, but first builds the dependencies of the tests.
//!
//! Options:
//! - `--dir DIR`: the data directory (default: `target/quickstart` beside the `Cargo.toml` that built it).
//! - `--group NAME`: the consumer group (default: `delays`). A new group starts at the earliest offset.
//! - `--stop-after N`: stop after about N records, as if interrupted.
//! - `--again`: append the flights even if the topic already has records.
//!
//! Use `cargo run --release` for realistic rates. The first release build takes longer.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use headwater::{Broker, Record, Start, Timestamp, Topic};

const FLIGHTS: &str = include_str!("data/flights.csv");
const DEFAULT_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/quickstart");
const TOPIC: &str = "flights";
const PARTITIONS: u32 = 4;

fn main() -> ExitCode {
    match Options::parse(std::env::args().skip(1)).and_then(|options| run(&options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("quickstart: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    // The broker is an ordinary value in this process. It needs no daemon, socket or async runtime.
    let broker = Broker::open(&options.dir)?;
    let flights = broker.topic(TOPIC).partitions(PARTITIONS).open_or_create()?;
    println!("{} in {}", flights.name(), options.dir.display());

    if records(&flights)? == 0 || options.again {
        let departures: Vec<Flight> = FLIGHTS.lines().skip(1).map(Flight::parse).collect::<Result<_, _>>()?;
        write(&flights, &departures)?;
    } else {
        println!("  already has {} records; pass `--again` to append the flights again", grouped(records(&flights)?));
    }
    read(&broker, options)?;
    if cfg!(debug_assertions) {
        println!("This build is not optimised. For realistic rates, add `--release` to `cargo run`.");
    }

    broker.close(Duration::from_secs(10))?;
    Ok(())
}

/// Sends every flight, with the carrier as key and the scheduled departure as timestamp.
fn write(flights: &Topic, departures: &[Flight]) -> headwater::Result<()> {
    let start = Instant::now();
    let mut producer = flights.producer()?; // the default is `Acks::Synced`: records are acked after an fsync
    for flight in departures {
        let record = Record::new(flight.line).key(flight.carrier).timestamp(flight.departure);
        // `produce_nowait` batches records in the background. `flush` waits for all of them and returns any error.
        let _pending = producer.produce_nowait(record)?;
    }
    producer.flush()?;
    let count = departures.len() as u64;
    println!("  wrote and fsynced {} records {}", grouped(count), rate(count, start));

    for partition in 0..flights.partition_count() {
        let offsets = flights.offsets(partition)?;
        println!("    partition {partition} {:>8}", grouped(offsets.end - offsets.start));
    }
    Ok(())
}

/// Reads from the group's committed offsets to the end of the topic, and prints each carrier's mean delay.
fn read(broker: &Broker, options: &Options) -> Result<(), Box<dyn Error>> {
    let mut consumer =
        broker.consumer(&options.group, Start::Earliest).topics([TOPIC]).max_poll_records(4_000).build()?;
    let resumes = consumer.positions().iter().any(|(partition, _)| consumer.committed(partition).is_some());
    println!("group {}", options.group);
    if resumes {
        let offsets: Vec<String> = consumer.positions().iter().map(|(_, offset)| offset.to_string()).collect();
        println!("  resumes at its committed offsets: {}", offsets.join(", "));
    } else {
        println!("  has no committed offsets and starts at the beginning");
    }
    println!("  has {} records to read", grouped(consumer.lag()));

    let start = Instant::now();
    let mut carriers = BTreeMap::<String, Delays>::new();
    let mut read = 0;
    while read < options.stop_after
        && let Some(batch) = consumer.poll(Duration::ZERO)?
    {
        for record in &batch {
            // The key and the value are borrowed from the log, without a copy.
            let flight = Flight::parse(std::str::from_utf8(record.value())?)?;
            carriers.entry(flight.carrier.to_owned()).or_default().add(flight.delay);
        }
        read += batch.len() as u64;
        // Commit after processing, for at-least-once delivery: a crash before this line redelivers the batch.
        batch.commit()?;
    }
    if read == 0 {
        println!("  nothing to read: the group has already committed every record");
        println!("  pass `--again` to append more records, or `--group another` to read from the beginning");
        return Ok(());
    }
    println!("  read and committed {} records {}", grouped(read), rate(read, start));
    println!("  left to read: {}", grouped(consumer.lag()));
    show(&carriers);
    Ok(())
}

fn show(carriers: &BTreeMap<String, Delays>) {
    let mut rows: Vec<_> = carriers.iter().collect();
    rows.sort_by(|(_, a), (_, b)| b.mean().total_cmp(&a.mean()));
    println!("\n  mean departure delay      flights  cancelled  minutes");
    for (code, delays) in rows {
        let name = CARRIERS.iter().find(|(known, _)| known == code).map_or("", |(_, name)| name);
        let flights = grouped(delays.flown + delays.cancelled);
        let bar = "█".repeat((delays.mean() / 2.0).max(0.0).ceil() as usize);
        println!("  {code}  {name:<20} {flights:>8} {:>10} {:>8.1}  {bar}", delays.cancelled, delays.mean());
    }
}

/// One line of the CSV file, and the fields that this example uses.
struct Flight<'a> {
    line: &'a str,
    carrier: &'a str,
    /// Departure delay in minutes, or `None` if the flight was cancelled.
    delay: Option<i64>,
    /// Scheduled departure time.
    departure: Timestamp,
}

impl<'a> Flight<'a> {
    fn parse(line: &'a str) -> Result<Self, String> {
        let fields: Vec<&str> = line.split(',').collect();
        let flight = || {
            let [_, _, _, _, _, delay, _, _, _, carrier, .., minute, hour] = fields[..] else { return None };
            let delay = if delay == "NA" { None } else { Some(delay.parse().ok()?) };
            let departure = Timestamp(millis(hour)? + minute.parse::<i64>().ok()? * 60_000);
            Some(Self { line, carrier, delay, departure })
        };
        flight().ok_or_else(|| format!("invalid flight record: {line:?}"))
    }
}

/// Converts a time such as `2013-01-01T10:00:00Z` to milliseconds since the Unix epoch, ignoring minutes and seconds.
fn millis(time: &str) -> Option<i64> {
    let number = |at: std::ops::Range<usize>| time.get(at)?.parse::<i64>().ok();
    let (year, month, day, hour) = (number(0..4)?, number(5..7)?, number(8..10)?, number(11..13)?);
    // Start the year in March, so that the leap day is its last day.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (month * 153 + 2) / 5 + day - 719_469;
    Some((days * 24 + hour) * 3_600_000)
}

#[derive(Default)]
struct Delays {
    flown: u64,
    cancelled: u64,
    minutes: i64,
}

impl Delays {
    fn add(&mut self, delay: Option<i64>) {
        match delay {
            Some(minutes) => {
                self.flown += 1;
                self.minutes += minutes;
            }
            None => self.cancelled += 1,
        }
    }

    fn mean(&self) -> f64 {
        self.minutes as f64 / self.flown.max(1) as f64
    }
}

/// Formats a number with thousands separators: `20013` becomes `20,013`.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let groups: Vec<&str> = digits.as_bytes().rchunks(3).rev().filter_map(|group| str::from_utf8(group).ok()).collect();
    groups.join(",")
}

fn rate(records: u64, start: Instant) -> String {
    let seconds = start.elapsed().as_secs_f64();
    format!("in {:.1} ms: {} records/s", seconds * 1e3, grouped((records as f64 / seconds) as u64))
}

const USAGE: &str = "usage: quickstart [--dir DIR] [--group NAME] [--stop-after RECORDS] [--again]";

struct Options {
    dir: PathBuf,
    group: String,
    stop_after: u64,
    again: bool,
}

impl Options {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Self, Box<dyn Error>> {
        let mut options = Self { dir: DEFAULT_DIR.into(), group: "delays".into(), stop_after: u64::MAX, again: false };
        while let Some(option) = args.next() {
            let mut value = || args.next().ok_or_else(|| format!("{option} needs a value"));
            match option.as_str() {
                "--dir" => options.dir = value()?.into(),
                "--group" => options.group = value()?,
                "--stop-after" => options.stop_after = value()?.parse().map_err(|_| "--stop-after needs a number")?,
                "--again" => options.again = true,
                _ => return Err(format!("unknown option {option}; {USAGE}").into()),
            }
        }
        Ok(options)
    }
}

fn records(topic: &Topic) -> headwater::Result<u64> {
    (0..topic.partition_count()).map(|partition| topic.offsets(partition).map(|all| all.end - all.start)).sum()
}

const CARRIERS: [(&str, &str); 15] = [
    ("9E", "Endeavor Air"),
    ("AA", "American Airlines"),
    ("AS", "Alaska Airlines"),
    ("B6", "JetBlue Airways"),
    ("DL", "Delta Air Lines"),
    ("EV", "ExpressJet Airlines"),
    ("F9", "Frontier Airlines"),
    ("FL", "AirTran Airways"),
    ("HA", "Hawaiian Airlines"),
    ("MQ", "Envoy Air"),
    ("UA", "United Air Lines"),
    ("US", "US Airways"),
    ("VX", "Virgin America"),
    ("WN", "Southwest Airlines"),
    ("YV", "Mesa Airlines"),
];
