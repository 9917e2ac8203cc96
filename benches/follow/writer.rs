//! What followers cost the writer: the rate of one producer that sends single records of 100 B with `Acks::Appended`.
//! This is the cheapest kind of append, so a fixed cost per append shows most. Each side sends `--records` per round.

use std::process::Stdio;
use std::thread;
use std::time::Duration;

use headwater::{Acks, Broker, Producer, Record};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::cleanup::{close, discard};
use crate::log::{self, producer, scratch_dir, value};
use crate::reader::{Job, OTHER_TOPIC, Reader, Role, now};
use crate::rounds::Options;
use crate::sources::RECORD_BYTES;
use crate::table::{Spread, Target, alternate, print_head, print_row};

/// The number of records that a writer sends before it is the next one's turn.
const TURN_RECORDS: u64 = 10_000;

/// Compares a writer that signals through the `activity` file with one that has no such file.
///
/// A directory named `activity` keeps the broker from creating the file, so both run the same build on the same file
/// system. Whole rounds vary by more than the target of 2 %. All brokers of a round are therefore open at once and take
/// short turns, and a round's ratio is the median of its turns' ratios. A second broker without the file shows the noise.
pub(crate) fn without_followers(options: &Options) {
    let rows = [
        ("Without the `activity` file", false, Target::None),
        ("With it, no follower", true, Target::AtLeast(0.98)),
        ("Without it, again", false, Target::None),
    ];
    let turns = records(options).div_ceil(TURN_RECORDS) as usize;
    let mut results = vec![Vec::new(); rows.len()];
    for round in 0..options.rounds() {
        // The rows change places, so that none is always opened first or always takes the middle turn.
        let open = |place: usize| Writer::open(rows[(place + round) % rows.len()].1);
        let mut writers: Vec<Writer> = (0..rows.len()).map(open).collect();
        let mut rates = alternate(turns, &[0, 1, 2], |place| writers[place].rate(TURN_RECORDS));
        rates.rotate_right(round % rows.len());
        for (results, turns) in results.iter_mut().zip(&rates) {
            let ratio = Spread::of_ratios(turns, &rates[0], |rate| *rate).median;
            results.push(Round { rate: Spread::of(turns.iter().copied()).median, ratio });
        }
        writers.into_iter().for_each(Writer::remove);
    }
    print("Writer", &rows.map(|(name, _, target)| (name, target)), &results);
}

#[derive(Clone, Copy)]
enum Attached {
    None,
    Stopped,
    Running(Role),
}

/// Compares a writer without a follower with writers that have one. Every follower is idle when the writer starts, and
/// must have read all of its records in the end.
pub(crate) fn with_followers(options: &Options) {
    let rows = [
        ("No follower", Attached::None),
        ("Follower stopped by SIGSTOP", Attached::Stopped),
        ("Follower asleep on another topic", Attached::Running(Role::OtherTopic)),
        ("Follower reading, `Park`", Attached::Running(Role::Sleeping)),
        ("Follower reading, `BusySpin`", Attached::Running(Role::Spinning)),
    ];
    let rates = alternate(options.rounds(), &rows, |(_, attached)| rate_with(attached, records(options)));
    let round = |(rate, alone): (&f64, &f64)| Round { rate: *rate, ratio: rate / alone };
    let results: Vec<Vec<Round>> = rates.iter().map(|row| row.iter().zip(&rates[0]).map(round).collect()).collect();
    print("Writer with a follower", &rows.map(|(name, _)| (name, Target::None)), &results);
}

fn records(options: &Options) -> u64 {
    options.number("--records", 500_000.0, 2_000.0).ceil() as u64
}

fn rate_with(attached: Attached, records: u64) -> f64 {
    let mut writer = Writer::open(true);
    let other = writer.broker.topic(OTHER_TOPIC).create().expect("cannot create the topic");
    let spawn = |role, records| Reader::spawn(role, writer.dir.path(), Stdio::null(), Job { records, is_timed: false });
    let reader = match attached {
        Attached::None => None,
        Attached::Stopped => Some(spawn(Role::Sleeping, records)),
        Attached::Running(Role::OtherTopic) => Some(spawn(Role::OtherTopic, 1)),
        Attached::Running(role) => Some(spawn(role, records)),
    };
    // Let the follower fall asleep in its first poll.
    thread::sleep(Duration::from_millis(20));
    let stopped = reader.as_ref().filter(|_| matches!(attached, Attached::Stopped));
    stopped.inspect(|reader| reader.signal(Signal::STOP));
    let rate = writer.rate(records);
    stopped.inspect(|reader| reader.signal(Signal::CONT));
    producer(&other, Acks::Appended).produce(Record::new(&value(RECORD_BYTES))).expect("send failed");
    if let Some(reader) = reader {
        reader.finish();
    }
    writer.remove();
    rate
}

/// A row's rate in one round, and its ratio to that of the first row.
#[derive(Clone, Copy)]
struct Round {
    rate: f64,
    ratio: f64,
}

fn print(title: &str, rows: &[(&str, Target)], results: &[Vec<Round>]) {
    print_head(title, &["M records/s", "×", "Target"]);
    for (index, ((name, target), rounds)) in rows.iter().zip(results).enumerate() {
        let ratio = Spread::of(rounds.iter().map(|round| round.ratio));
        let relative = if index == 0 { String::new() } else { ratio.cell(3) };
        print_row(name, &[Spread::of(rounds.iter().map(|round| round.rate)).cell(2), relative, target.cell(ratio)]);
    }
}

/// A producer with its broker and directory.
struct Writer {
    producer: Producer,
    broker: Broker,
    dir: TempDir,
    has_activity_file: bool,
}

impl Writer {
    fn open(has_activity_file: bool) -> Self {
        let dir = scratch_dir();
        // A new data directory must be empty, so the file can be replaced only after a first run.
        close(Broker::open(dir.path()).expect("cannot open the broker"));
        if !has_activity_file {
            let path = dir.path().join("activity");
            let _ = std::fs::remove_file(&path);
            std::fs::create_dir(&path).expect("cannot create a directory");
        }
        let (broker, topic) = log::open(dir.path());
        Self { producer: producer(&topic, Acks::Appended), broker, dir, has_activity_file }
    }

    /// Sends records, and returns the rate in millions per second.
    fn rate(&mut self, records: u64) -> f64 {
        let value = value(RECORD_BYTES);
        let start = now();
        for _ in 0..records {
            self.producer.produce(Record::new(&value)).expect("send failed");
        }
        records as f64 * 1e3 / (now() - start) as f64
    }

    fn remove(self) {
        let Self { broker, dir, has_activity_file, .. } = self;
        // Only on Linux does a broker create the file.
        let is_expected = has_activity_file && cfg!(target_os = "linux");
        assert_eq!(dir.path().join("activity").is_file(), is_expected, "the sides do not differ as intended");
        discard(broker, dir);
    }
}
