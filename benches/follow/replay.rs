//! Replay of a backlog by a follower in a new process, compared with a new consumer in the writer's process.
//!
//! # Method
//! - A backlog has `--mib` of 100 B values in one partition with default settings. It is in the page cache, and the
//!   broker is open. Both sides verify every checksum and read every byte of the values.
//! - The time includes opening the follower and mapping the segments, but not starting the process. The consumer shares
//!   the writer's map of the active segment.
//! - A follower borrows records below the recovery point, and copies those above it. The *fsynced* rows read one backlog
//!   in all rounds, after the broker was reopened, so all of it is below. The *just written* rows write a new backlog
//!   for each measurement, and do not wait for an fsync.

use std::path::Path;
use std::process::Stdio;

use headwater::Topic;

use crate::cleanup::{close, discard};
use crate::fill::Fill;
use crate::log::{self, scratch_dir};
use crate::reader::{Job, Reader, Report, Role};
use crate::rounds::Options;
use crate::sources::{InProcess, RECORD_BYTES};
use crate::table::{Spread, Target, alternate, print_head, print_row};

#[derive(Clone, Copy)]
enum Side {
    Follower,
    Consumer,
}

const SIDES: [Side; 2] = [Side::Follower, Side::Consumer];

pub(crate) fn run(options: &Options) {
    let bytes = (options.number("--mib", 128.0, 1.0) as usize) << 20;
    print_head("Replay", &["Follower, M records/s", "In-process consumer", "×", "Target", "× per CPU second"]);
    for (name, batch) in [("Sent in batches of 100", 100), ("Sent one by one", 1)] {
        let fill = Fill { record_bytes: RECORD_BYTES, batch, bytes };
        print(&format!("{name}, fsynced"), fill, &fsynced(options.rounds(), fill));
        print(&format!("{name}, just written"), fill, &just_written(options.rounds(), fill));
    }
}

fn fsynced(rounds: usize, fill: Fill) -> Vec<Vec<Report>> {
    let dir = scratch_dir();
    let (broker, topic) = log::open(dir.path());
    fill.append(&topic);
    close(broker);
    let (broker, topic) = log::open(dir.path());
    let reports = alternate(rounds, &SIDES, |side| replay(side, dir.path(), &topic, fill));
    discard(broker, dir);
    reports
}

fn just_written(rounds: usize, fill: Fill) -> Vec<Vec<Report>> {
    alternate(rounds, &SIDES, |side| {
        let dir = scratch_dir();
        let (broker, topic) = log::open(dir.path());
        fill.append(&topic);
        let report = replay(side, dir.path(), &topic, fill);
        discard(broker, dir);
        report
    })
}

fn replay(side: Side, dir: &Path, topic: &Topic, fill: Fill) -> Report {
    let job = Job { records: fill.records() as u64, is_timed: false };
    match side {
        Side::Follower => Reader::spawn(Role::Sleeping, dir, Stdio::null(), job).finish(),
        Side::Consumer => job.run(|| InProcess::new(topic, false)),
    }
}

fn print(name: &str, fill: Fill, reports: &[Vec<Report>]) {
    let rate = |nanos: u64| fill.records() as f64 * 1e3 / nanos as f64;
    let rates = |side: usize| Spread::of(reports[side].iter().map(|report| rate(report.elapsed))).cell(1);
    let ratio = Spread::of_ratios(&reports[0], &reports[1], |report| rate(report.elapsed));
    let cpu_ratio = Spread::of_ratios(&reports[0], &reports[1], |report| rate(report.cpu));
    print_row(name, &[rates(0), rates(1), ratio.cell(2), Target::AtLeast(0.9).cell(ratio), cpu_ratio.cell(2)]);
}
