//! A cell: one workload with its parameters, run once for one peer in a separate process.
//!
//! The parent passes the cell as text on the child's command line, and the child prints its measurements (see
//! `run.rs`). Using one process per cell keeps a peer's threads, allocator state, statics and open files from affecting
//! the next measurement.

use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::str::FromStr;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use crate::figures::{Figures, P50, P99, P999, RATE, READY, RECORDS};
use crate::harness::{Calls, Level, Log, Peer, Producer, Result, Source, Tally, Watch};
use crate::memory;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cell {
    /// Workloads A and B: producers append for `run_ms`, or until they have appended `bytes_max` bytes.
    Append { level: Level, record_bytes: usize, producers: usize, batch: usize, run_ms: u64, bytes_max: u64 },
    /// First step of workloads C and D: writes `records` records, `batch` per call, then kills the process with SIGKILL.
    Fill { record_bytes: usize, records: u64, batch: usize },
    /// Second step of workloads C and D: opens the log that `Fill` left, appends one record and reads everything.
    Reopen { record_bytes: usize, records: u64 },
    /// Workload E: one consumer follows one producer that appends `per_second` records per second.
    Tail { record_bytes: usize, per_second: u64, run_ms: u64 },
    /// Workloads F to N: in-memory channels and rings.
    Memory(memory::Cell),
}

/// Time that producers run before the measurement starts.
const WARM_UP: Duration = Duration::from_millis(100);
/// Time after the producer's scheduled end at which a following consumer gives up.
const TAIL_PATIENCE: Duration = Duration::from_secs(30);

/// Runs `cell` for `peer` in `dir`, in this process.
pub(crate) fn run<P: Peer>(peer: &P, cell: &Cell, dir: &Path) -> Result<Figures> {
    match *cell {
        Cell::Append { level, record_bytes, producers, batch, run_ms, bytes_max } => {
            let calls = if batch == 1 { Calls::Single } else { Calls::Batch };
            let log = peer.open(dir, level, calls)?;
            let quota = bytes_max / record_bytes as u64 / producers as u64;
            let work = Work { level, record_bytes, batch, run: Duration::from_millis(run_ms), quota };
            append(&log, producers, &work)
        }
        Cell::Fill { record_bytes, records, batch } => {
            let calls = if batch == 1 { Calls::Single } else { Calls::Batch };
            fill(&peer.open(dir, Level::Appended, calls)?, record_bytes, records, batch)
        }
        Cell::Reopen { record_bytes, records } => reopen(peer, dir, record_bytes, records),
        Cell::Tail { record_bytes, per_second, run_ms } => {
            let log = peer.open(dir, Level::Appended, Calls::Single)?;
            tail(&log, record_bytes, per_second, Duration::from_millis(run_ms))
        }
        Cell::Memory(_) => Err("a log peer cannot run a memory workload".into()),
    }
}

/// Parameters for each producer of an append workload.
struct Work {
    level: Level,
    record_bytes: usize,
    batch: usize,
    run: Duration,
    /// Maximum number of records per producer. It limits disk and page cache usage.
    quota: u64,
}

fn append<L: Log>(log: &L, producers: usize, work: &Work) -> Result<Figures> {
    let start_line = Barrier::new(producers + 1);
    let finish_line = Barrier::new(producers + 1);
    let (elapsed, outcomes) = thread::scope(|scope| {
        let threads: Vec<_> = (0..producers as u64)
            .map(|producer| {
                let (start_line, finish_line) = (&start_line, &finish_line);
                scope.spawn(move || produce(log, producer, work, start_line, finish_line))
            })
            .collect();
        start_line.wait();
        let start = Instant::now();
        finish_line.wait();
        // The time includes draining the peer's internal queues, because queued records are not yet appended.
        let settled = log.settle();
        let elapsed = start.elapsed();
        let mut outcomes: Vec<Result<Produced>> = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err("a producer panicked".into())))
            .collect();
        if let Err(error) = settled {
            outcomes.push(Err(error));
        }
        (elapsed, outcomes)
    });
    let produced = outcomes.into_iter().collect::<Result<Vec<_>>>()?;

    let mut expected = Tally::default();
    for (producer, produced) in produced.iter().enumerate() {
        expected.merge(Source::expected(producer as u64, work.record_bytes, produced.in_all));
    }
    check_contents(log, expected)?;
    let timed: u64 = produced.iter().map(|produced| produced.timed).sum();
    Ok(vec![(RATE, timed as f64 / elapsed.as_secs_f64()), (RECORDS, expected.records as f64)])
}

struct Produced {
    /// Records appended during the measurement.
    timed: u64,
    /// Records appended in total, including the warm-up.
    in_all: u64,
}

/// Runs one producer: warms up, waits at the start barrier and appends. It reaches both barriers even if the peer fails
/// or panics, so the other threads cannot deadlock.
fn produce<L: Log>(log: &L, id: u64, work: &Work, start: &Barrier, finish: &Barrier) -> Result<Produced> {
    let mut source = Source::new(id, work.record_bytes);
    let warm = or_panicked(|| {
        let mut producer = log.producer()?;
        pump(&mut producer, &mut source, work, WARM_UP.min(work.run), work.quota / 10)?;
        Ok(producer)
    });
    let before = source.taken();
    start.wait();
    let outcome =
        warm.and_then(|mut producer| or_panicked(|| pump(&mut producer, &mut source, work, work.run, work.quota)));
    finish.wait();
    outcome?;
    Ok(Produced { timed: source.taken() - before, in_all: source.taken() })
}

/// Runs `work` and converts a panic into an error. The panic message goes to standard error.
fn or_panicked<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    // Unwind safety does not matter: after a panic the cell has failed and its state is discarded.
    panic::catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err("a thread panicked".into()))
}

/// Appends until `run` has elapsed or `quota` records are sent, then flushes the producer.
fn pump<P: Producer>(producer: &mut P, source: &mut Source, work: &Work, run: Duration, quota: u64) -> Result<()> {
    // Reading the clock costs as much as a fast append, so check it only about once per 64 unsynced records.
    let looks_every = if work.level == Level::Synced { 1 } else { (64 / work.batch).max(1) };
    let end = source.taken() + quota;
    let start = Instant::now();
    while source.taken() < end && start.elapsed() < run {
        for _ in 0..looks_every {
            if work.batch == 1 {
                producer.send(source.record())?;
            } else {
                producer.send_batch(source.batch(work.batch))?;
            }
        }
    }
    producer.finish()
}

fn fill<L: Log>(log: &L, record_bytes: usize, records: u64, batch: usize) -> Result<Figures> {
    let mut producer = log.producer()?;
    let mut source = Source::new(0, record_bytes);
    while source.taken() < records {
        if batch == 1 {
            producer.send(source.record())?;
        } else {
            producer.send_batch(source.batch(batch))?;
        }
    }
    producer.finish()?;
    log.settle()?;
    // Simulate a crash: nothing is closed and no destructor runs.
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)?;
    unreachable!("the process is still running after SIGKILL")
}

fn reopen<P: Peer>(peer: &P, dir: &Path, record_bytes: usize, records: u64) -> Result<Figures> {
    let mut after = Source::new(1, record_bytes);
    let opening = Instant::now();
    let log = peer.open(dir, Level::Appended, Calls::Single)?;
    log.producer()?.send(after.record())?;
    log.settle()?;
    let ready = opening.elapsed();

    let mut expected = Source::expected(0, record_bytes, records);
    expected.merge(Source::expected(1, record_bytes, 1));
    let reading = Instant::now();
    check_contents(&log, expected)?;
    let rate = expected.records as f64 / reading.elapsed().as_secs_f64();
    Ok(vec![(READY, ready.as_secs_f64()), (RATE, rate)])
}

fn tail<L: Log>(log: &L, record_bytes: usize, per_second: u64, run: Duration) -> Result<Figures> {
    let records = (run.as_secs_f64() * per_second as f64) as u64;
    let period = Duration::from_secs(1) / per_second as u32;
    // Create the producer first, because some peers cannot open a reader before a writer exists.
    let mut producer = log.producer()?;
    let base = Instant::now();
    let latencies_ns = thread::scope(|scope| {
        let follower = scope.spawn(move || {
            let mut watch = Watch::new(base, records, run + TAIL_PATIENCE);
            log.follow(&mut watch)?;
            watch.finish()
        });
        let mut source = Source::new(0, record_bytes);
        let first = base.elapsed() + WARM_UP;
        for nth in 0..records as u32 {
            let due = first + period * nth;
            // A late send does not shift the schedule, so a stall in the log counts against every record that was due
            // during it.
            while base.elapsed() < due {
                thread::yield_now();
            }
            producer.send(source.record_due(due.as_nanos() as u64))?;
        }
        follower.join().unwrap_or_else(|_| Err("the follower panicked".into()))
    })?;
    let quantile = |share: f64| latencies_ns[((latencies_ns.len() - 1) as f64 * share) as usize] as f64 / 1e9;
    Ok(vec![(P50, quantile(0.5)), (P99, quantile(0.99)), (P999, quantile(0.999))])
}

/// Reads the log back and compares it with `expected`, so that a peer cannot win by dropping records.
fn check_contents<L: Log>(log: &L, expected: Tally) -> Result<()> {
    let mut read = Tally::default();
    log.read_all(&mut read)?;
    if read != expected {
        return Err(format!(
            "read back {} records, {} B; expected {} records, {} B{}",
            read.records,
            read.bytes,
            expected.records,
            expected.bytes,
            if read.records == expected.records { "; contents differ" } else { "" }
        )
        .into());
    }
    Ok(())
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Cell::Append { level, record_bytes, producers, batch, run_ms, bytes_max } => {
                write!(f, "append {level} {record_bytes} {producers} {batch} {run_ms} {bytes_max}")
            }
            Cell::Fill { record_bytes, records, batch } => write!(f, "fill {record_bytes} {records} {batch}"),
            Cell::Reopen { record_bytes, records } => write!(f, "reopen {record_bytes} {records}"),
            Cell::Tail { record_bytes, per_second, run_ms } => write!(f, "tail {record_bytes} {per_second} {run_ms}"),
            Cell::Memory(cell) => write!(f, "memory {cell}"),
        }
    }
}

impl FromStr for Cell {
    type Err = Box<dyn std::error::Error + Send + Sync>;

    fn from_str(text: &str) -> Result<Self> {
        let words: Vec<&str> = text.split(' ').collect();
        Ok(match words[..] {
            ["append", level, record_bytes, producers, batch, run_ms, bytes_max] => Cell::Append {
                level: level.parse()?,
                record_bytes: record_bytes.parse()?,
                producers: producers.parse()?,
                batch: batch.parse()?,
                run_ms: run_ms.parse()?,
                bytes_max: bytes_max.parse()?,
            },
            ["fill", record_bytes, records, batch] => {
                Cell::Fill { record_bytes: record_bytes.parse()?, records: records.parse()?, batch: batch.parse()? }
            }
            ["reopen", record_bytes, records] => {
                Cell::Reopen { record_bytes: record_bytes.parse()?, records: records.parse()? }
            }
            ["tail", record_bytes, per_second, run_ms] => Cell::Tail {
                record_bytes: record_bytes.parse()?,
                per_second: per_second.parse()?,
                run_ms: run_ms.parse()?,
            },
            ["memory", ..] => Cell::Memory(memory::Cell::parse(&words[1..])?),
            _ => return Err(format!("cannot parse the cell `{text}`").into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Cell, append, tail};
    use crate::harness::{Batch, Calls, Level, Log, Producer, Result, Tally, Watch};
    use crate::memory::{self, Pause, PayloadKind, Rally, Stream};
    use std::ops::ControlFlow;
    use std::sync::Mutex;
    use std::time::Duration;

    /// An in-memory log that keeps only every `keeps`-th record. Appending panics if `keeps` is 0.
    struct Lossy {
        records: Mutex<Vec<Vec<u8>>>,
        keeps: usize,
        /// Whether producers buffer their records until `finish` is called.
        holds_back: bool,
    }

    fn lossy(keeps: usize) -> Lossy {
        Lossy { records: Mutex::default(), keeps, holds_back: false }
    }

    impl Log for Lossy {
        type Producer<'a> = LossyProducer<'a>;

        fn producer(&self) -> Result<LossyProducer<'_>> {
            Ok(LossyProducer { log: self, nth: 0, held: Vec::new() })
        }

        fn read_all(&self, tally: &mut Tally) -> Result<()> {
            self.records.lock().expect("not poisoned").iter().for_each(|record| tally.add(record));
            Ok(())
        }

        fn follow(&self, watch: &mut Watch) -> Result<()> {
            let mut next = 0;
            loop {
                let record = self.records.lock().expect("not poisoned").get(next).cloned();
                let go_on = match record {
                    Some(record) => {
                        next += 1;
                        watch.saw(&record)
                    }
                    None => watch.idle(),
                };
                if go_on == ControlFlow::Break(()) {
                    return Ok(());
                }
            }
        }
    }

    struct LossyProducer<'a> {
        log: &'a Lossy,
        nth: usize,
        held: Vec<Vec<u8>>,
    }

    impl Producer for LossyProducer<'_> {
        fn send(&mut self, record: &[u8]) -> Result<()> {
            assert!(self.log.keeps > 0, "deliberate test panic");
            self.nth += 1;
            if self.nth.is_multiple_of(self.log.keeps) {
                self.held.push(record.to_vec());
            }
            if self.log.holds_back { Ok(()) } else { self.finish() }
        }

        fn finish(&mut self) -> Result<()> {
            self.log.records.lock().expect("not poisoned").append(&mut self.held);
            Ok(())
        }

        fn send_batch(&mut self, batch: Batch<'_>) -> Result<()> {
            batch.records().try_for_each(|record| self.send(record))
        }
    }

    fn work(batch: usize) -> super::Work {
        super::Work { level: Level::Appended, record_bytes: 100, batch, run: Duration::from_millis(20), quota: 10_000 }
    }

    #[test]
    fn lossless_log_passes_append_and_tail_checks() {
        for batch in [1, 100] {
            append(&lossy(1), 2, &work(batch)).expect("a lossless log failed the check");
        }
        tail(&lossy(1), 100, 1000, Duration::from_millis(20)).expect("a lossless log failed the check");
    }

    #[test]
    fn lossy_log_fails_append_and_tail_checks() {
        append(&lossy(2), 2, &work(1)).expect_err("a lossy log passed the check");
        tail(&lossy(2), 100, 1000, Duration::from_millis(20)).expect_err("a lossy log passed the check");
    }

    #[test]
    fn buffered_records_are_flushed_before_timer_stops() {
        let log = Lossy { holds_back: true, ..lossy(1) };
        append(&log, 2, &work(1)).expect("buffered records were not flushed");
    }

    #[test]
    fn producer_panic_fails_cell_without_deadlock() {
        append(&lossy(0), 2, &work(1)).expect_err("the cell passed despite a panic");
    }

    #[test]
    fn cell_round_trips_through_its_text_form() {
        let cells = [
            Cell::Append {
                level: Level::Synced,
                record_bytes: 100,
                producers: 4,
                batch: 100,
                run_ms: 500,
                bytes_max: 1 << 32,
            },
            Cell::Fill { record_bytes: 1024, records: 7, batch: 1 },
            Cell::Reopen { record_bytes: 1024, records: 7 },
            Cell::Tail { record_bytes: 100, per_second: 20_000, run_ms: 500 },
            Cell::Memory(memory::Cell::Stream(Stream {
                producers: 2,
                groups: 3,
                members: 4,
                payload: PayloadKind::Page,
                capacity: 65_536,
                calls: Calls::Batch,
                run_ms: 300,
            })),
            Cell::Memory(memory::Cell::Rally(Rally { pause: Pause::Yield, run_ms: 300 })),
        ];
        for cell in cells {
            assert_eq!(cell.to_string().parse::<Cell>().expect("cannot parse a formatted cell"), cell);
        }
    }
}
