//! The time from the start of a send until a reader has seen the record.
//!
//! # Method
//! - The writer sends records of 100 B with `Acks::Appended` at a fixed `--rate`, for `--millis` after a warm-up of
//!   100 ms. It yields while it waits. After a stall it does not catch up, because a burst would keep a reader awake.
//! - Both sides read `CLOCK_MONOTONIC`: the writer before it calls `send`, and the reader after it has read every byte of
//!   the value. A latency therefore includes the append and the wake-up.
//! - `spinning` sends 20,000 records per second. `sleeping` sends 1,000, so every reader is asleep when a record is sent.
//!   The column for the reader's CPU time confirms that.
//! - The plain socket stores nothing. The other socket side appends the record and then writes it to the socket, as an
//!   application without followers would.
//! - The futex side only wakes a parked thread, so it is the lower limit for any reader that sleeps until a send begins.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use headwater::{Acks, Record};

use crate::cleanup::discard;
use crate::log::{self, producer, scratch_dir, value};
use crate::reader::{Job, Reader, Report, Role, now};
use crate::rounds::Options;
use crate::sources::{InProcess, Parked, RECORD_BYTES};
use crate::table::{Spread, Target, alternate, print_head, print_row};

const WARM_UP_MILLIS: f64 = 100.0;

#[derive(Clone, Copy)]
enum Side {
    Follower(Role),
    Consumer {
        spins: bool,
    },
    Socket {
        appends: bool,
    },
    Futex,
    #[cfg(feature = "network")]
    Kafka,
}

/// A row's name, its side, and the target for the follower's p50 divided by that of the side.
type Row = (&'static str, Side, Target);

pub(crate) fn spinning(options: &Options) {
    let rows = [
        ("Follower, `BusySpin`", Side::Follower(Role::Spinning), Target::None),
        ("In-process consumer, spinning", Side::Consumer { spins: true }, Target::AtMost(2.0)),
    ];
    compare(options, 20_000.0, &rows);
}

pub(crate) fn sleeping(options: &Options) {
    let rows = [
        ("Follower, `Park`", Side::Follower(Role::Sleeping), Target::None),
        ("Unix domain socket, no log", Side::Socket { appends: false }, Target::AtMost(1.0)),
        ("Append, then Unix domain socket", Side::Socket { appends: true }, Target::AtMost(1.0)),
        #[cfg(feature = "network")]
        ("Kafka listener, long-polling Fetch", Side::Kafka, Target::AtMost(0.2)),
        ("Futex wake of a thread, no log", Side::Futex, Target::None),
        ("In-process consumer, blocking", Side::Consumer { spins: false }, Target::None),
    ];
    compare(options, 1_000.0, &rows);
}

/// Prints one table. The first row is the follower.
fn compare(options: &Options, default_rate: f64, rows: &[Row]) {
    let rate = options.number("--rate", default_rate, default_rate);
    let records_in = |millis: f64| (rate * millis / 1e3).ceil() as usize;
    let warm_up = records_in(WARM_UP_MILLIS);
    let records = warm_up + records_in(options.number("--millis", 400.0, 50.0));
    let pace = Pace { period: (1e9 / rate) as u64, warm_up, records };
    let results = alternate(options.rounds(), rows, |(_, side, _)| measure(side, pace));

    let columns = ["p50, µs", "p99, µs", "Send, p50, µs", "Reader's CPU, %", "Follower ÷ this, p50", "Target"];
    print_head(&format!("Append to seen, {rate} records/s"), &columns);
    for (index, ((name, _, target), rounds)) in rows.iter().zip(&results).enumerate() {
        let spread = |figure: fn(&Round) -> f64| Spread::of(rounds.iter().map(figure));
        let ratio = Spread::of_ratios(&results[0], rounds, |round| round.p50);
        let cells = [
            spread(|round| round.p50).cell(2),
            spread(|round| round.p99).cell(1),
            format!("{:.2}", spread(|round| round.send).median),
            format!("{:.1}", spread(|round| round.cpu_percent).median),
            if index == 0 { String::new() } else { ratio.cell(2) },
            target.cell(ratio),
        ];
        print_row(name, &cells);
    }
}

fn measure(side: Side, pace: Pace) -> Round {
    let dir = scratch_dir();
    let (broker, topic) = log::open(dir.path());
    let (mut producer, value) = (producer(&topic, Acks::Appended), value(RECORD_BYTES));
    let mut append = || _ = producer.produce(Record::new(&value)).expect("send failed");
    let job = Job { records: pace.records as u64, is_timed: true };
    let (sends, report) = match side {
        Side::Follower(role) => {
            let reader = Reader::spawn(role, dir.path(), Stdio::null(), job);
            (pace.send(append), reader.finish())
        }
        Side::Consumer { spins } => thread::scope(|scope| {
            let consumer = InProcess::new(&topic, spins);
            let reader = scope.spawn(move || job.run(|| consumer));
            (pace.send(append), reader.join().expect("the consumer thread panicked"))
        }),
        Side::Socket { appends } => {
            let (mut ours, theirs) = UnixStream::pair().expect("cannot create a socket pair");
            let reader = Reader::spawn(Role::Socket, "-", OwnedFd::from(theirs).into(), job);
            let sends = pace.send(|| {
                if appends {
                    append();
                }
                ours.write_all(&value).expect("cannot write to the socket");
            });
            (sends, reader.finish())
        }
        Side::Futex => {
            let sent = AtomicU64::new(0);
            thread::scope(|scope| {
                let reader = scope.spawn(|| job.run(|| Parked::new(&sent, &value)));
                let sends = pace.send(|| {
                    // Release: pairs with the Acquire in `Parked::receive`.
                    sent.fetch_add(1, Ordering::Release);
                    reader.thread().unpark();
                });
                (sends, reader.join().expect("the parked thread panicked"))
            })
        }
        #[cfg(feature = "network")]
        Side::Kafka => {
            let listener = broker.listen("127.0.0.1:0").expect("cannot start the listener");
            let reader = Reader::spawn(Role::Kafka, listener.addr().to_string(), Stdio::null(), job);
            (pace.send(append), reader.finish())
        }
    };
    discard(broker, dir);
    Round::new(&sends, &report, pace.warm_up)
}

#[derive(Clone, Copy)]
struct Pace {
    /// Nanoseconds from the start of one send to the start of the next.
    period: u64,
    /// The number of leading records that are not counted.
    warm_up: usize,
    records: usize,
}

impl Pace {
    /// Calls `send` once per record, and returns the times at which each call started and ended.
    fn send(self, mut send: impl FnMut()) -> Vec<(u64, u64)> {
        let mut due = now();
        let timed = |_| {
            while now() < due {
                thread::yield_now();
            }
            let start = now();
            send();
            due = start + self.period;
            (start, now())
        };
        (0..self.records).map(timed).collect()
    }
}

/// The figures of one side in one round. Times are in microseconds.
struct Round {
    p50: f64,
    p99: f64,
    /// The median duration of a send.
    send: f64,
    cpu_percent: f64,
}

impl Round {
    fn new(sends: &[(u64, u64)], report: &Report, warm_up: usize) -> Self {
        let latencies = || sends.iter().zip(&report.seen).skip(warm_up).map(|((start, _), seen)| seen - start);
        Self {
            p50: percentile(latencies(), 0.5),
            p99: percentile(latencies(), 0.99),
            send: percentile(sends.iter().skip(warm_up).map(|(start, end)| end - start), 0.5),
            cpu_percent: 100.0 * report.cpu as f64 / report.elapsed as f64,
        }
    }
}

/// Returns a percentile of times in nanoseconds, in microseconds.
fn percentile(nanos: impl Iterator<Item = u64>, share: f64) -> f64 {
    let mut nanos: Vec<u64> = nanos.collect();
    nanos.sort_unstable();
    nanos[((nanos.len() - 1) as f64 * share) as usize] as f64 / 1e3
}
