//! The queue as a job service: beside a SQLite job table, and with many waiting jobs.
//!
//! ```text
//! cargo bench --bench jobs -- [table] [waiting] [steering] [--jobs 1000000] [--ids 1] [--retries 1] [--rounds 7]
//! ```
//! # Method
//! Jobs have 100 B, topics one partition, and all other settings are the defaults. The two sides of a comparison take
//! turns to go first. Each figure is the median of the rounds, with its range.
//!
//! - `table`: 16 threads send jobs one by one while 16 threads take and ack them one by one. Every send and ack is
//!   fsynced. SQLite has a table in WAL mode with `synchronous = FULL`, and inserts, claims and deletes each job. Its
//!   threads share one connection behind a mutex, which is faster than a connection each with SQLite's busy handler.
//!   Headwater does not wait for the fsync of a take, because only the delivery count depends on it. So SQLite is also
//!   measured with claims that are not fsynced.
//! - `waiting`: a queue has `--jobs` jobs that are due at random times from tomorrow on, with IDs if `--ids` is given.
//!   With `--retries`, they have instead failed once, with one of ten errors, and wait a day for their retries.
//!   One worker takes and acks due jobs one by one without fsync, which shows any cost per job most clearly. The other
//!   side is a queue without waiting jobs. Parking and reopening run in new processes. *Memory* is the growth of anonymous
//!   resident memory, which includes the heap. *Reopening* lasts from `Broker::open` until a due job is delivered.
//! - `steering`: one thread looks up random waiting jobs by their IDs, and then cancels others, in a queue with `--jobs` of
//!   them and in one with 1,000. Each cancellation is fsynced, and the job is sent again afterwards.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, JobAction, JobOptions, JobState, Queue, Record, Retention, Topic};
use rusqlite::{Connection, OptionalExtension};

use crate::log::{scratch_dir, value};
use crate::rounds::{Options, per_second, print_figure, remove};

#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
#[path = "common/log.rs"]
mod log;
#[path = "common/rounds.rs"]
mod rounds;

const THREADS: u64 = 16;
const JOB_BYTES: usize = 100;
/// The variable that tells a child process which directory to open.
const CHILD: &str = "HEADWATER_BENCH_JOBS_DIR";

fn main() -> anyhow::Result<()> {
    if let Some(dir) = std::env::var_os(CHILD) {
        return open_in_child(dir.as_ref());
    }
    let options = Options::parse(&["table", "waiting", "steering"], &["--jobs", "--ids", "--retries"]);
    if options.wants("table") {
        let each = options.number("--none", 200.0, 2.0) as u64;
        for (name, syncs_claims) in [("every commit fsynced", true), ("claims not fsynced", false)] {
            println!("16 senders and 16 workers, against SQLite with {name}");
            let rates = options.interleave(|| through_queue(10 * each), || through_table(each, syncs_claims));
            print_ratio(&rates, "Headwater, jobs/s", "SQLite, jobs/s");
        }
    }
    if options.wants("waiting") {
        waiting(&options)?;
    }
    if options.wants("steering") {
        steering(&options)?;
    }
    Ok(())
}

fn print_ratio(rates: &[(f64, f64)], one: &str, other: &str) {
    print_figure(one, 0, rates.iter().map(|rates| rates.0));
    print_figure(other, 0, rates.iter().map(|rates| rates.1));
    print_figure("ratio", 2, rates.iter().map(|rates| rates.0 / rates.1));
}

/// Calls `send` and `work` from their threads until `each` jobs per sender are done, and returns the jobs per second.
fn run<S: FnMut()>(each: u64, sender: impl Fn() -> S + Sync, work: impl Fn() + Sync) -> f64 {
    let (claimed, start) = (AtomicU64::new(0), Instant::now());
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                let mut send = sender();
                (0..each).for_each(|_| send());
            });
            scope.spawn(|| {
                while claimed.fetch_add(1, Ordering::Relaxed) < THREADS * each {
                    work();
                }
            });
        }
    });
    per_second(THREADS * each, start.elapsed())
}

fn open(dir: &Path, acks: Acks) -> headwater::Result<(Broker, Topic, Queue)> {
    let broker = Broker::open(dir)?;
    let topic = broker.topic("jobs").retention(Retention::UNTIL_CONSUMED).open_or_create()?;
    let queue = broker.queue("workers").topic("jobs").dead_letter("jobs.dead").ack_durability(acks).build()?;
    Ok((broker, topic, queue))
}

fn through_queue(each: u64) -> f64 {
    let (dir, body) = (scratch_dir(), &value(JOB_BYTES));
    let (broker, topic, queue) = open(dir.path(), Acks::Synced).expect("cannot open the queue");
    let sender = || {
        let mut producer = topic.producer().expect("cannot create a producer");
        move || _ = producer.produce(Record::new(body)).expect("send failed")
    };
    let work = || queue.take(Duration::MAX).expect("take failed").expect("no job").ack().expect("ack failed");
    let rate = run(each, sender, work);
    assert_eq!(
        (queue.metrics().expect("known").acked, queue.metrics().expect("known").unfinished()),
        (THREADS * each, 0)
    );
    drop((queue, topic, broker));
    remove(dir);
    rate
}

fn through_table(each: u64, syncs_claims: bool) -> f64 {
    const SCHEMA: &str = "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
        CREATE TABLE jobs (id INTEGER PRIMARY KEY, body BLOB, is_taken INTEGER DEFAULT 0, attempts INTEGER DEFAULT 0);
        CREATE INDEX ready ON jobs (id) WHERE is_taken = 0";
    const CLAIM: &str = "UPDATE jobs SET is_taken = 1, attempts = attempts + 1
        WHERE id = (SELECT id FROM jobs WHERE is_taken = 0 ORDER BY id LIMIT 1) RETURNING id, body";
    let (dir, body) = (scratch_dir(), value(JOB_BYTES));
    let connection = Connection::open(dir.path().join("jobs.db")).expect("cannot open SQLite");
    connection.execute_batch(SCHEMA).expect("cannot create the table");
    let (connection, inserted) = (Mutex::new(connection), Condvar::new());
    let lock = || connection.lock().expect("a thread panicked");
    let send = || {
        lock().execute("INSERT INTO jobs (body) VALUES (?1)", [&body]).expect("insert failed");
        inserted.notify_one();
    };
    let claim = |connection: &Connection| {
        let set_sync = |mode| (!syncs_claims).then(|| connection.pragma_update(None, "synchronous", mode)).transpose();
        set_sync("NORMAL")?;
        let job = connection.query_row(CLAIM, [], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, Vec<u8>>(1)?)));
        set_sync("FULL").and(job.optional())
    };
    let work = || {
        let mut connection = lock();
        let (id, _) = loop {
            match claim(&connection).expect("claim failed") {
                Some(job) => break job,
                None => connection = inserted.wait(connection).expect("a thread panicked"),
            }
        };
        drop(connection);
        assert_eq!(lock().execute("DELETE FROM jobs WHERE id = ?1", [id]).expect("delete failed"), 1);
    };
    let rate = run(each, || send, work);
    drop(connection);
    remove(dir);
    rate
}

/// Sends the jobs with these `numbers`, which are due at random times from tomorrow on.
fn schedule(topic: &Topic, numbers: impl Iterator<Item = u64>, has_ids: bool) -> anyhow::Result<()> {
    let later = |number: u64| {
        let later = JobOptions::new().delay(Duration::from_secs(86_400 + number.wrapping_mul(2_654_435_761) % 864_000));
        if has_ids { later.id(number.to_string()) } else { later }
    };
    let (schedules, body) = (Vec::from_iter(numbers.map(later)), value(JOB_BYTES));
    topic.producer()?.send_batch(&Vec::from_iter(schedules.iter().map(|options| Record::new(&body).job(options))))?;
    Ok(())
}

fn fill(dir: &Path, jobs: u64, has_ids: bool) -> anyhow::Result<()> {
    let (broker, topic, _queue) = open(dir, Acks::Appended)?;
    (0..jobs).step_by(1000).try_for_each(|first| schedule(&topic, first..jobs.min(first + 1000), has_ids))?;
    Ok(broker.close(Duration::MAX)?)
}

fn fill_with_retries(dir: &Path, jobs: u64, has_ids: bool) -> anyhow::Result<()> {
    let ((broker, topic, queue), body) = (open(dir, Acks::Appended)?, value(JOB_BYTES));
    for first in (0..jobs).step_by(1000) {
        let named = |number: u64| if has_ids { JobOptions::new().id(number.to_string()) } else { JobOptions::new() };
        let options = Vec::from_iter((first..jobs.min(first + 1000)).map(named));
        topic.producer()?.send_batch(&Vec::from_iter(options.iter().map(|options| Record::new(&body).job(options))))?;
        for job in queue.take_batch(1000, Duration::ZERO)? {
            let error = format!("cannot connect to server {}: connection refused", job.offset() % 10);
            job.with_error(error).retry_after(Duration::from_secs(86_400))?;
        }
    }
    Ok(broker.close(Duration::MAX)?)
}

fn steering(options: &Options) -> anyhow::Result<()> {
    let (jobs, dirs) = (options.number("--jobs", 1e6, 2e3) as u64, [scratch_dir(), scratch_dir()]);
    println!("one job among {jobs} waiting ones, and among 1000");
    let prepare = |dir: &Path, jobs| {
        fill(dir, jobs, true)?;
        child(dir)?;
        anyhow::Ok((open(dir, Acks::Synced)?, jobs, AtomicU64::new(0)))
    };
    let sides = [prepare(dirs[0].path(), jobs)?, prepare(dirs[1].path(), 1000)?];
    let actions = [
        ("look-up", JobAction::LookUp, JobState::Waiting, options.number("--none", 20_000.0, 10.0) as u64),
        ("cancellation", JobAction::Cancel, JobState::Cancelled, options.number("--none", 200.0, 10.0) as u64),
    ];
    for (name, action, state, count) in actions {
        let microseconds = |side: usize| {
            let ((_, topic, queue), jobs, next) = &sides[side];
            let first = next.fetch_add(count, Ordering::Relaxed);
            let numbers = (first..first + count).map(|index| index * 2_654_435_761 % jobs);
            let start = Instant::now();
            for number in numbers.clone() {
                let job = queue.job(number.to_string(), action).expect("cannot steer the job");
                assert_eq!(job.map(|job| job.state), Some(state));
            }
            let rate = per_second(count, start.elapsed());
            if action == JobAction::Cancel {
                schedule(topic, numbers, true).expect("send failed");
            }
            1e6 / rate
        };
        let times = options.interleave(|| microseconds(0), || microseconds(1));
        print_figure(&format!("{name}, µs"), 1, times.iter().map(|times| times.0));
        print_figure("among 1000", 1, times.iter().map(|times| times.1));
        print_figure("ratio", 2, times.iter().map(|times| times.0 / times.1));
    }
    Ok(())
}

fn waiting(options: &Options) -> anyhow::Result<()> {
    let (jobs, has_ids) = (options.number("--jobs", 1e6, 2e3) as u64, options.number("--ids", 0.0, 0.0) > 0.0);
    println!("{jobs} waiting jobs{}", if has_ids { " with IDs" } else { "" });
    let (full, empty, body) = (scratch_dir(), scratch_dir(), value(JOB_BYTES));
    match options.number("--retries", 0.0, 0.0) > 0.0 {
        true => fill_with_retries(full.path(), jobs, has_ids)?,
        false => fill(full.path(), jobs, has_ids)?,
    }

    let [first_job, memory, moved] = child(full.path())?;
    print_figure("first due job behind them, s", 2, [first_job]);
    print_figure("all moved out of the topic, s", 2, [moved]);
    print_figure("memory after parking, MB", 0, [memory]);
    let reopened = (0..options.rounds()).map(|_| child(full.path())).collect::<anyhow::Result<Vec<_>>>()?;
    print_figure("reopening, s", 2, reopened.iter().map(|figures| figures[0]));
    print_figure("memory after reopening, MB", 0, reopened.iter().map(|figures| figures[1]));

    let due = options.number("--none", 500_000.0, 1000.0) as u64;
    let pass = |(_, topic, queue): &(Broker, Topic, Queue)| {
        let mut producer = topic.producer().expect("cannot create a producer");
        (0..due / 100).for_each(|_| _ = producer.send_batch(&vec![Record::new(&body); 100]).expect("send failed"));
        let start = Instant::now();
        (0..due)
            .for_each(|_| queue.take(Duration::ZERO).expect("take failed").expect("no job").ack().expect("ack failed"));
        per_second(due, start.elapsed())
    };
    let sides = (open(full.path(), Acks::Appended)?, open(empty.path(), Acks::Appended)?);
    print_ratio(
        &options.interleave(|| pass(&sides.0), || pass(&sides.1)),
        "due jobs/s beside them",
        "in an empty queue",
    );
    assert_eq!(sides.0.2.metrics().expect("known").delayed, jobs);
    drop(sides);
    print_figure("reopening after that, s", 2, [child(full.path())?[0]]);
    Ok(())
}

/// Runs [`open_in_child`] in a new process, and returns its figures.
fn child(dir: &Path) -> anyhow::Result<[f64; 3]> {
    let output = Command::new(std::env::current_exe()?).env(CHILD, dir).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let figures =
        String::from_utf8(output.stdout)?.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
    figures.try_into().map_err(|figures| anyhow::anyhow!("expected three figures, got {figures:?}"))
}

/// Opens the queue and prints the seconds until a due job is delivered, the memory in MB, and the seconds until no
/// waiting job needs its record in the topic.
fn open_in_child(dir: &Path) -> anyhow::Result<()> {
    let (before, start) = (anonymous_bytes(), Instant::now());
    let (broker, topic, queue) = open(dir, Acks::Appended)?;
    let end = topic.producer()?.produce(Record::new("due"))?.offset + 1;
    queue.take(Duration::MAX)?.expect("a job is due").ack()?;
    let first_job = start.elapsed();
    while broker.group("workers").offsets()?[0].offset < end {
        anyhow::ensure!(queue.take(Duration::from_millis(10))?.is_none(), "a waiting job was delivered");
    }
    println!("{} {} {}", first_job.as_secs_f64(), (anonymous_bytes() - before) / 1e6, start.elapsed().as_secs_f64());
    Ok(broker.close(Duration::MAX)?)
}

/// Returns this process's anonymous resident memory, or NaN where Linux's `/proc` is missing.
fn anonymous_bytes() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse().ok());
    kibibytes.unwrap_or(f64::NAN) * 1024.0
}
