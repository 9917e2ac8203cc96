//! What shipping logs costs in reads, files and memory. Each count stands beside its baseline from the same run.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use headwater::connect::files::{DateFolders, FileSink};
use headwater::connect::tail::TailSource;
use headwater::{Broker, Record, Start, Timestamp};

use crate::capture::anonymous_memory;

const WAIT: Duration = Duration::from_secs(600);
const WEEK_HOURS: i64 = 7 * 24;
const RECORDS: i64 = 2000;

pub(crate) fn run() {
    let [ours, baseline] = [100_000, 100].map(reads_for_new_lines);
    print_row("Bytes read for 20 new lines of a 20 MB log / of a 20 kB log", ours, baseline, "");
    // 101 and the hours of a week have no common divisor, so both orders fill the same folders.
    let (baseline, ours) =
        (archive(|number| number * WEEK_HOURS / RECORDS), archive(|number| number * 101 % WEEK_HOURS));
    print_row("Files for 2,000 records of a week, unordered / in order", ours.0, baseline.0, "1");
    print_row("Peak heap of the process meanwhile, in kB", ours.1, baseline.1, "64 MB");
}

fn print_row(case: &str, ours: u64, baseline: u64, target: &str) {
    println!("| {case} | {ours} | {baseline} | {:.2} | {target} |", ours as f64 / baseline as f64);
}

/// Returns the bytes that the process reads while a log of `lines` lines gets one more each second.
fn reads_for_new_lines(lines: u64) -> u64 {
    let (directory, broker) = (tempfile::tempdir().expect("a directory"), Broker::in_memory().expect("a broker"));
    let path = directory.path().join("app.log");
    let mut log = File::create(&path).expect("a file");
    log.write_all(String::from_iter((0..lines).map(|line| format!("{line:0199}\n"))).as_bytes()).expect("written");
    let pipeline = broker.source("logs", TailSource::new([path])).start().expect("started");
    pipeline.wait_until_caught_up(WAIT).expect("caught up");
    let before = bytes_read();
    for line in 0..20 {
        log.write_all(format!("request {line} served\n").as_bytes()).expect("written");
        std::thread::sleep(Duration::from_secs(1));
    }
    pipeline.wait_until_caught_up(WAIT).expect("caught up");
    assert_eq!(pipeline.status().records, lines + 20);
    bytes_read() - before
}

fn bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/self/io").expect("Linux");
    counters.split_whitespace().nth(1).and_then(|count| count.parse().ok()).expect("rchar")
}

/// Writes records to hourly folders. Returns the number of files and the peak heap in kB.
fn archive(hour_of: fn(i64) -> i64) -> (u64, u64) {
    let directory = tempfile::tempdir().expect("a directory");
    let (lake, broker) =
        (directory.path().join("lake"), Broker::open(directory.path().join("data")).expect("a broker"));
    let mut producer = broker.topic("readings").create().expect("a topic").producer().expect("a producer");
    for number in 0..RECORDS {
        let time = Timestamp(1_800_000_000_000 + hour_of(number) * 3_600_000);
        producer.produce(Record::new(&format!(r#"{{"n":{number}}}"#)).timestamp(time)).expect("sent");
    }
    let sink = FileSink::directory(&lake).date_folders(DateFolders::Hour).flush_interval(Duration::from_secs(1));
    let (pipeline, mut peak) =
        (broker.sink("lake", Start::Earliest, sink).topics(["readings"]).start().expect("started"), 0);
    while pipeline.status().records < RECORDS as u64 {
        assert_eq!(pipeline.status().error, None);
        peak = peak.max(anonymous_memory().expect("Linux"));
        std::thread::sleep(Duration::from_millis(1));
    }
    (count_files(&lake), peak)
}

fn count_files(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| count_files(&entry.path())).sum(),
        Err(_) => path.extension().is_some_and(|extension| extension == "jsonl").into(),
    }
}
