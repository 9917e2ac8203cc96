//! Exactly-once processing: copies 20,013 flights from a topic into a SQLite table, in a process that is killed
//! repeatedly.
//!
//! ```text
//! cargo run --release --example exactly_once
//! ```
//! The consumer's offsets are stored in the same database as the rows. One SQLite transaction commits both a row and
//! the offset after its record, so a crash keeps both or neither. The example uses no consumer group, commits no
//! offsets to Headwater, and has no unique key that could hide a duplicate row.
//!
//! The program starts itself as a child process that copies flights, and kills the child with SIGKILL at random times.
//! The last child runs to completion. The parent then compares the table with the CSV file, and fails if a row is
//! missing or duplicated.
//!
//! Options: `--kills N` (default 20), `--seed N` (seed for the kill times).
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant, SystemTime};

use headwater::{Broker, Consumer, Record, Start};
use rusqlite::{Connection, Transaction, params};

const FLIGHTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.csv");
const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/target/exactly_once");
const TOPIC: &str = "flights";
const PARTITIONS: u32 = 4;
/// Rows per transaction. Small, so that a kill is likely to interrupt a transaction.
const ROWS_PER_TRANSACTION: usize = 50;
/// Longest time that a child runs after it has started reading.
const MAX_CHILD_LIFETIME: Duration = Duration::from_millis(15);

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let done = match args.next().as_deref() {
        Some("--move") => args.next().ok_or_else(|| "--move needs a directory".into()).and_then(|dir| move_all(&dir)),
        first => Options::parse(first, args).and_then(|options| supervise(&options)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("exactly_once: {error}");
            ExitCode::FAILURE
        }
    }
}

// ── Child process: copies the topic into the table ──

/// Copies all remaining flights, starting at the offsets stored in the database.
fn move_all(dir: &str) -> Result<()> {
    let mut database = open_database(Path::new(dir))?;
    let broker = Broker::open(broker_dir(Path::new(dir)))?;
    let topic = broker.topic(TOPIC).open()?;
    let mut reader = topic.consumer(Start::Earliest).max_poll_records(ROWS_PER_TRANSACTION).build()?;
    seek_to_positions(&mut reader, &database)?;
    println!("reading"); // signals the parent to start the kill timer

    while let Some(batch) = reader.poll(Duration::ZERO)? {
        let transaction = database.transaction()?;
        for record in &batch {
            insert_flight(&transaction, std::str::from_utf8(record.value())?)?;
            store_position(&transaction, record.partition(), record.offset() + 1)?;
        }
        transaction.commit()?; // commits the rows and the offsets atomically
    }
    Ok(())
}

/// Seeks each partition to the offset stored by the last committed transaction.
fn seek_to_positions(reader: &mut Consumer, database: &Connection) -> Result<()> {
    for (partition, _) in reader.positions() {
        let mut found = database.prepare("SELECT next FROM positions WHERE partition = ?1")?;
        if let Some(row) = found.query(params![partition.partition])?.next()? {
            reader.seek(&partition, u64::try_from(row.get::<_, i64>(0)?)?)?;
        }
    }
    Ok(())
}

fn insert_flight(transaction: &Transaction<'_>, line: &str) -> Result<()> {
    let carrier = line.split(',').nth(9).ok_or_else(|| format!("invalid flight record: {line:?}"))?;
    transaction.execute("INSERT INTO flights (carrier, line) VALUES (?1, ?2)", params![carrier, line])?;
    Ok(())
}

fn store_position(transaction: &Transaction<'_>, partition: u32, next: u64) -> Result<()> {
    let position = "INSERT INTO positions VALUES (?1, ?2) ON CONFLICT (partition) DO UPDATE SET next = excluded.next";
    transaction.execute(position, params![partition, i64::try_from(next)?])?;
    Ok(())
}

fn open_database(dir: &Path) -> Result<Connection> {
    let database = Connection::open(dir.join("flights.sqlite"))?;
    database.execute_batch(
        "PRAGMA journal_mode = WAL;
         PRAGMA synchronous = FULL;
         CREATE TABLE IF NOT EXISTS flights (carrier TEXT NOT NULL, line TEXT NOT NULL);
         CREATE TABLE IF NOT EXISTS positions (partition INTEGER PRIMARY KEY, next INTEGER NOT NULL);",
    )?;
    Ok(database)
}

fn broker_dir(dir: &Path) -> PathBuf {
    dir.join("broker")
}

// ── Parent process: fills the topic, kills the children, checks the table ──

fn supervise(options: &Options) -> Result<()> {
    let dir = Path::new(DIR);
    if dir.exists() {
        std::fs::remove_dir_all(dir)?;
    }
    std::fs::create_dir_all(dir)?;
    let csv = std::fs::read_to_string(FLIGHTS).map_err(|error| format!("cannot read {FLIGHTS}: {error}"))?;
    let lines: Vec<&str> = csv.lines().skip(1).collect();
    fill(dir, &lines)?;
    println!("{} flights in topic {TOPIC}, {PARTITIONS} partitions, {}", lines.len(), dir.display());
    println!("killing and restarting the child, seed {}", options.seed);

    let started = Instant::now();
    let mut moments = KillDelays(options.seed);
    let mut kills = 0;
    let finished = loop {
        let mut child = start(dir)?;
        let is_last = kills == options.kills;
        let life = moments.next(MAX_CHILD_LIFETIME);
        let ended = if is_last { Some(child.wait()?) } else { kill_after(&mut child, life)? };
        if let Some(status) = ended {
            break status;
        }
        kills += 1;
        println!("  {kills:>2}: killed after {:>5.1} ms, {:>6} rows", life.as_secs_f64() * 1e3, rows(dir)?);
    };
    if !finished.success() {
        return Err(format!("the child failed: {finished}").into());
    }
    println!("  the last child finished; {:.1} s in total", started.elapsed().as_secs_f64());
    check(dir, &lines)?;
    println!("{} rows, each flight exactly once, after {kills} kills", lines.len());
    Ok(())
}

/// Sends every flight, keyed by carrier. Closes the broker afterwards, because only one process can open a data
/// directory at a time.
fn fill(dir: &Path, lines: &[&str]) -> Result<()> {
    let broker = Broker::open(broker_dir(dir))?;
    let mut producer = broker.topic(TOPIC).partitions(PARTITIONS).create()?.producer()?;
    for line in lines {
        let carrier = line.split(',').nth(9).ok_or_else(|| format!("invalid flight record: {line:?}"))?;
        let record = Record::new(line).key(carrier);
        let _pending = producer.produce_nowait(record)?;
    }
    producer.flush()?;
    broker.close(Duration::from_secs(10))?;
    Ok(())
}

/// Starts a child and waits until it reports that it is reading.
fn start(dir: &Path) -> Result<Child> {
    let program = std::env::current_exe()?;
    let mut child = Command::new(program).arg("--move").arg(dir).stdout(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take().ok_or("cannot capture the child's standard output")?;
    let mut first_line = String::new();
    BufReader::new(stdout).read_line(&mut first_line)?;
    if first_line.trim() != "reading" {
        return Err(format!("the child exited before it started reading: {}", child.wait()?).into());
    }
    Ok(child)
}

/// Kills the child after `life`. Returns its exit status if it exited by itself first.
fn kill_after(child: &mut Child, life: Duration) -> Result<Option<std::process::ExitStatus>> {
    std::thread::sleep(life);
    if let Some(status) = child.try_wait()? {
        return Ok(Some(status));
    }
    child.kill()?; // SIGKILL: no destructor or other cleanup runs
    let status = child.wait()?;
    // The child may have finished between `try_wait` and `kill`.
    Ok(Some(status).filter(|status| status.success()))
}

fn rows(dir: &Path) -> Result<i64> {
    Ok(open_database(dir)?.query_row("SELECT count(*) FROM flights", [], |row| row.get(0))?)
}

/// Checks that the table contains each line of the file exactly as often as the file does.
fn check(dir: &Path, lines: &[&str]) -> Result<()> {
    let mut expected = BTreeMap::<&str, i64>::new();
    lines.iter().for_each(|line| *expected.entry(line).or_default() += 1);
    let database = open_database(dir)?;
    let mut counted = database.prepare("SELECT line, count(*) FROM flights GROUP BY line")?;
    let mut rows = counted.query([])?;
    while let Some(row) = rows.next()? {
        let (line, times): (String, i64) = (row.get(0)?, row.get(1)?);
        let wanted = expected.remove(line.as_str()).unwrap_or(0);
        if times != wanted {
            return Err(format!("the table has this flight {times} times, expected {wanted}: {line}").into());
        }
    }
    match expected.first_key_value() {
        None => Ok(()),
        Some((line, _)) => Err(format!("{} flights are missing, including {line}", expected.len()).into()),
    }
}

/// Seeded random generator of kill delays.
struct KillDelays(u64);

impl KillDelays {
    /// Returns a random delay between zero and `max`.
    fn next(&mut self, max: Duration) -> Duration {
        // SplitMix64.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        max.mul_f64((mixed >> 11) as f64 / (1_u64 << 53) as f64)
    }
}

const USAGE: &str = "usage: exactly_once [--kills N] [--seed N]";

struct Options {
    kills: u32,
    seed: u64,
}

impl Options {
    fn parse(first: Option<&str>, rest: impl Iterator<Item = String>) -> Result<Self> {
        let seed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.subsec_nanos();
        let mut options = Self { kills: 20, seed: seed.into() };
        let mut args = first.map(str::to_owned).into_iter().chain(rest);
        while let Some(option) = args.next() {
            let value = args.next().ok_or_else(|| format!("{option} needs a value; {USAGE}"))?;
            let refused = |_| format!("{option} needs a number, not {value:?}; {USAGE}");
            match option.as_str() {
                "--kills" => options.kills = value.parse().map_err(refused)?,
                "--seed" => options.seed = value.parse().map_err(refused)?,
                _ => return Err(format!("unknown option {option}; {USAGE}").into()),
            }
        }
        Ok(options)
    }
}
