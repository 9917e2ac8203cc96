//! The reading side of a measurement, and the child process that runs it.
//!
//! A child prints an empty line when it is ready, reads a given number of records, and then prints its [`Report`]. It
//! sends nothing in between, so the measurement does not disturb the writer.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use headwater::WaitStrategy;
use rustix::process::{Pid, Signal, kill_process};
use rustix::time::{ClockId, clock_gettime};

use crate::log::value;
use crate::sources::{self, Kafka, RECORD_BYTES, Socket, Source, TOPIC};

/// The first argument of a child process.
const CHILD: &str = "--child";
/// The topic of [`Role::OtherTopic`].
pub(crate) const OTHER_TOPIC: &str = "other";

/// Returns `CLOCK_MONOTONIC` in nanoseconds. Unlike an `Instant`, it can be passed to another process.
pub(crate) fn now() -> u64 {
    nanos(ClockId::Monotonic)
}

fn nanos(clock: ClockId) -> u64 {
    Duration::try_from(clock_gettime(clock)).expect("the clock is negative").as_nanos() as u64
}

/// What a reader has to do.
#[derive(Clone, Copy)]
pub(crate) struct Job {
    pub(crate) records: u64,
    /// Whether to note the time at which each record is seen.
    pub(crate) is_timed: bool,
}

/// What a reader has measured, in nanoseconds.
pub(crate) struct Report {
    /// The time from opening the source until the last record.
    pub(crate) elapsed: u64,
    /// The CPU time of the reading thread.
    pub(crate) cpu: u64,
    /// The time at which each record was seen, if the job [is timed](Job::is_timed).
    pub(crate) seen: Vec<u64>,
}

impl Job {
    /// Opens a source and reads the records. Checks their order, and reads every byte of their values.
    pub(crate) fn run<S: Source>(self, open: impl FnOnce() -> S) -> Report {
        // Not zeros, so that the pages are touched before the measurement.
        let mut seen = vec![u64::MAX; if self.is_timed { self.records as usize } else { 0 }];
        let (start, cpu) = (now(), nanos(ClockId::ThreadCPUTime));
        let mut source = open();
        let (mut next, mut sum) = (0, 0_u64);
        while next < self.records {
            source.receive(|offset, value| {
                assert_eq!(offset, next, "a record arrived out of order");
                sum = sum.wrapping_add(sum_of(value));
                if let Some(seen) = seen.get_mut(offset as usize) {
                    *seen = now();
                }
                next += 1;
            });
        }
        let report = Report { elapsed: now() - start, cpu: nanos(ClockId::ThreadCPUTime) - cpu, seen };
        assert_eq!(sum, sum_of(&value(RECORD_BYTES)).wrapping_mul(self.records), "a value is wrong");
        report
    }
}

/// Adds up the 8-byte words of a value and its remaining bytes.
fn sum_of(value: &[u8]) -> u64 {
    let (words, rest) = value.as_chunks::<8>();
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    words.chain(rest.iter().map(|byte| u64::from(*byte))).fold(0, u64::wrapping_add)
}

/// The source that a child process reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    Spinning,
    Sleeping,
    /// A sleeping follower of [`OTHER_TOPIC`].
    OtherTopic,
    Socket,
    #[cfg(feature = "network")]
    Kafka,
}

/// A child process that runs a [`Job`]. Dropping it kills the process.
pub(crate) struct Reader {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Reader {
    /// Starts the process, and waits until it has opened its source. `place` is a data directory or an address. A socket
    /// is passed as `stdin`.
    pub(crate) fn spawn(role: Role, place: impl AsRef<OsStr>, stdin: Stdio, job: Job) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("cannot find this program"));
        command.args([CHILD, &format!("{role:?}"), &job.records.to_string(), &job.is_timed.to_string()]).arg(place);
        let mut child = command.stdin(stdin).stdout(Stdio::piped()).spawn().expect("cannot start the reader");
        let output = BufReader::new(child.stdout.take().expect("the output is not piped"));
        let mut reader = Self { child, output };
        reader.read_line();
        reader
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("cannot signal the reader");
    }

    /// Waits until the process has read all records.
    pub(crate) fn finish(mut self) -> Report {
        let line = self.read_line();
        let mut numbers = line.split_whitespace().map(|word| word.parse().expect("the report is malformed"));
        let mut next = || numbers.next().expect("the report is truncated");
        Report { elapsed: next(), cpu: next(), seen: numbers.collect() }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).expect("cannot read the reader's output");
        assert!(line.ends_with('\n'), "the reader failed");
        line
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the job on the command line if [`Reader::spawn`] started this process. Returns whether it did.
pub(crate) fn run_if_child() -> bool {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [CHILD, role, records, is_timed, place] = words.iter().map(String::as_str).collect::<Vec<_>>()[..] else {
        return false;
    };
    let job = Job { records: records.parse().expect("not a count"), is_timed: is_timed == "true" };
    let follow = |topic, strategy| job.run(|| ready(sources::follow(place, topic, strategy)));
    let Report { elapsed, cpu, seen } = match role {
        "Spinning" => follow(TOPIC, WaitStrategy::BusySpin),
        "Sleeping" => follow(TOPIC, WaitStrategy::Park),
        "OtherTopic" => follow(OTHER_TOPIC, WaitStrategy::Park),
        "Socket" => job.run(|| ready(Socket::from_stdin())),
        "Kafka" => job.run(|| ready(Kafka::connect(place))),
        _ => panic!("unknown role {role}"),
    };
    let numbers: Vec<String> = [elapsed, cpu].iter().chain(&seen).map(u64::to_string).collect();
    println!("{}", numbers.join(" "));
    true
}

/// Tells the parent process that the source is open.
fn ready<S>(source: S) -> S {
    println!();
    source
}
