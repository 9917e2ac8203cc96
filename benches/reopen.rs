//! Time to reopen a log after SIGKILL and after a clean shutdown. Logs of 64 MiB and 1 GiB show that the time depends
//! on the amount of unsynced data, not on the size of the log.
//!
//! ```text
//! cargo bench --bench reopen
//! ```
//! # Method
//! - `after_sigkill`: a child process fills a new directory with records of 1 KiB, in batches of 100 with
//!   `Acks::Appended`. The parent kills it as soon as it has finished, while the tail of the log is not yet fsynced.
//! - `after_close`: the same records are written, and `Broker::close` has returned.
//! - A sample is the time to open the broker and the topic and to append one record, which shows that the log accepts
//!   writes. All earlier records must be present. Filling and removing the directory are not timed.
//! - There are 5 samples, each with its own directory. After a kill the kernel may still be writing back the log. That
//!   also happens in production, so the time includes it.

use std::fmt;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use divan::Bencher;
use headwater::{Acks, Record};
use tempfile::TempDir;

use crate::fill::Fill;
use crate::log::{ScratchLog, open, producer, scratch_dir};

#[path = "common/fill.rs"]
mod fill;
#[path = "common/log.rs"]
mod log;

/// Environment variable that makes this program run as the child. Its value is `<MiB> <directory>`.
const CHILD: &str = "HEADWATER_BENCH_REOPEN";
/// Line that the child prints when it has filled the log and is waiting to be killed.
const FILLED: &str = "filled";

fn main() {
    match std::env::var(CHILD) {
        Ok(order) => fill_and_wait(&order),
        Err(_) => divan::main(),
    }
}

/// The size of the log to reopen.
#[derive(Clone, Copy)]
struct Backlog {
    mib: usize,
}

const BACKLOGS: [Backlog; 2] = [Backlog { mib: 64 }, Backlog { mib: 1024 }];

#[divan::bench(args = BACKLOGS, sample_count = 5, sample_size = 1)]
fn after_sigkill(bencher: Bencher, backlog: Backlog) {
    bencher.with_inputs(|| killed(backlog)).bench_local_values(|dir| ready(dir, backlog));
}

#[divan::bench(args = BACKLOGS, sample_count = 5, sample_size = 1)]
fn after_close(bencher: Bencher, backlog: Backlog) {
    bencher.with_inputs(|| closed(backlog)).bench_local_values(|dir| ready(dir, backlog));
}

/// Opens the log and appends one record; this is the timed work. Returns the log, so that closing and removing it are
/// not timed.
fn ready(dir: TempDir, backlog: Backlog) -> ScratchLog {
    let log = ScratchLog::open(dir);
    let appended = producer(&log.topic, Acks::Appended).send(Record::new(b"ready")).expect("send failed");
    assert_eq!(appended.offset, backlog.fill().records() as u64, "wrong record count after reopening");
    log
}

/// Returns a filled directory whose writer was killed with SIGKILL.
fn killed(backlog: Backlog) -> TempDir {
    let dir = scratch_dir();
    let this = std::env::current_exe().expect("cannot find the path of this executable");
    let order = format!("{} {}", backlog.mib, dir.path().display());
    let spawned = Command::new(this).env(CHILD, order).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = spawned.expect("cannot start the child process");
    let mut said = String::new();
    let stdout = child.stdout.take().expect("the child's standard output is not piped");
    BufReader::new(stdout).read_line(&mut said).expect("cannot read the child's output");
    assert_eq!(said.trim_end(), FILLED, "the child failed; its message is above");
    child.kill().expect("cannot kill the child");
    child.wait().expect("cannot wait for the child");
    dir
}

/// Returns a filled directory whose broker was closed cleanly.
fn closed(backlog: Backlog) -> TempDir {
    let dir = scratch_dir();
    let (broker, topic) = open(dir.path());
    backlog.fill().append(&topic);
    drop(topic);
    broker.close(Duration::from_secs(60)).expect("cannot close the broker within 60 s");
    dir
}

/// Runs in the child process: fills the log, prints `FILLED` and waits to be killed.
#[allow(clippy::print_stdout)] // the parent reads standard output
fn fill_and_wait(order: &str) {
    let (mib, dir) = order.split_once(' ').expect("expected `<MiB> <directory>`");
    let backlog = Backlog { mib: mib.parse().expect("the size is not a number") };
    let (_broker, topic) = open(Path::new(dir));
    backlog.fill().append(&topic);
    println!("{FILLED}");
    // Standard input closes when the parent exits, so the child cannot be left running.
    let _ = std::io::stdin().read(&mut [0]);
}

impl Backlog {
    fn fill(self) -> Fill {
        Fill { record_bytes: 1024, batch: 100, bytes: self.mib << 20 }
    }
}

impl fmt::Display for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB", self.mib)
    }
}
