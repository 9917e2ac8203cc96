//! The file tail source, against real files that are rotated as `logrotate` does it.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

mod bad_lines;
mod compressed;
mod guessed_types;
#[cfg(target_os = "linux")]
mod many_files;
#[cfg(unix)]
mod model;
mod records;
mod trouble;

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use headwater::connect::tail::{TailFormat, TailSource, TailStart};
use headwater::connect::{Checkpoint, ConnectorError, Context, Emitter, OnBadRecord, Pipeline, Source};
use headwater::memory::Consumer;
use headwater::{Alert, Broker};

use crate::support::{LONG, alerts_until, failure, header, records, until, until_error, until_healed, values};

/// A directory with log files, and a broker.
struct Logs {
    directory: tempfile::TempDir,
    broker: Broker,
    /// The time of the last write. File times are too coarse to order the steps of a test, so the test sets them.
    clock: Mutex<SystemTime>,
}

impl Logs {
    fn new() -> Self {
        let clock = Mutex::new(SystemTime::now() + Duration::from_secs(3600));
        Self { directory: tempfile::tempdir().unwrap(), broker: Broker::in_memory().unwrap(), clock }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn touch(&self, file: &File) {
        let mut clock = self.clock.lock().unwrap();
        *clock += Duration::from_secs(1);
        file.set_modified(*clock).unwrap();
    }

    fn append(&self, name: &str, bytes: impl AsRef<[u8]>) -> File {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        let mut file = OpenOptions::new().create(true).append(true).open(self.path(name)).unwrap();
        file.write_all(bytes.as_ref()).unwrap();
        self.touch(&file);
        file
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).unwrap();
    }

    fn copy(&self, from: &str, to: &str) {
        self.append(to, fs::read(self.path(from)).unwrap());
    }

    fn truncate(&self, name: &str) {
        self.touch(&File::create(self.path(name)).unwrap());
    }

    /// Returns a source that finishes a file only for a reason other than time.
    fn source(&self, pattern: &str) -> TailSource {
        TailSource::new([self.path(pattern)]).rotation_wait(10 * LONG)
    }

    fn start(&self, source: impl Source + 'static) -> Pipeline {
        self.broker.source("logs", source).start().unwrap()
    }

    /// Runs the pipeline until it has caught up, and returns the lines that it has added.
    #[track_caller]
    fn run(&self, source: impl Source + 'static) -> Vec<String> {
        let before = self.lines().len();
        let pipeline = self.start(source);
        pipeline.wait_until_caught_up(LONG).unwrap();
        pipeline.stop(LONG).unwrap();
        self.lines().split_off(before)
    }

    fn start_with_stop(&self, source: impl Source + 'static) -> Pipeline {
        self.broker.source("logs", source).on_bad_record(OnBadRecord::Stop).start().unwrap()
    }

    fn start_with_dead_letters(&self, source: impl Source + 'static) -> Pipeline {
        self.broker.source("logs", source).on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap()
    }

    #[track_caller]
    fn caught_up(&self, pipeline: &Pipeline) -> Vec<String> {
        pipeline.wait_until_caught_up(LONG).unwrap();
        self.lines()
    }

    fn lines(&self) -> Vec<String> {
        values(&self.broker, "logs")
    }

    /// Returns each record as `file:line`.
    fn origins(&self) -> Vec<String> {
        let name = |record| header(record, "hw-path").unwrap().rsplit(['/', '\\']).next().unwrap().to_owned();
        let records = records(&self.broker, "logs");
        records.iter().zip(self.lines()).map(|(record, line)| format!("{}:{line}", name(record))).collect()
    }
}

const NONE: [&str; 0] = [];

/// Returns the warnings that the stopped pipelines have raised. The warning of one more pipeline marks their end.
fn warnings(logs: &Logs, alerts: &mut Consumer<Alert>) -> String {
    logs.append("marker/line", "too long\n");
    let _marker = logs.broker.source("marker", logs.source("marker/line").max_line_bytes(1)).start().unwrap();
    let raised = alerts_until(alerts, "marker").into_iter().map(|alert| alert.to_string());
    raised.filter(|text| text.contains("has a warning") && !text.contains("marker")).collect()
}

/// Returns a line that is longer than the head by which files are identified.
fn banner() -> String {
    "#".repeat(2000)
}

/// A source whose polls a test can watch, pause, and rob of their checkpoints.
struct Probe(TailSource, Arc<Controls>);

#[derive(Default)]
struct Controls {
    /// Held during each poll.
    pause: Mutex<()>,
    wants_pause: AtomicBool,
    /// The records are then stored without a checkpoint, as they are before a crash.
    drops_checkpoints: AtomicBool,
    checkpoint_len: AtomicUsize,
}

impl Controls {
    /// Makes changes that the source sees all at once.
    fn between_polls(&self, change: impl FnOnce()) {
        self.wants_pause.store(true, Ordering::Relaxed);
        let _paused = self.pause.lock().unwrap();
        change();
        self.wants_pause.store(false, Ordering::Relaxed);
    }
}

fn probe(source: TailSource) -> (Probe, Arc<Controls>) {
    let controls = Arc::<Controls>::default();
    (Probe(source, Arc::clone(&controls)), controls)
}

fn crashing(source: TailSource) -> Probe {
    Probe(source, Arc::new(Controls { drops_checkpoints: true.into(), ..Controls::default() }))
}

impl Source for Probe {
    fn connector(&self) -> &'static str {
        self.0.connector()
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.0.open(context, from)
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        until("the test's changes", || !self.1.wants_pause.load(Ordering::Relaxed));
        let _polling = self.1.pause.lock().unwrap();
        let checkpoint = self.0.poll(out, wait)?;
        checkpoint.iter().for_each(|checkpoint| self.1.checkpoint_len.store(checkpoint.0.len(), Ordering::Relaxed));
        Ok(checkpoint.filter(|_| !self.1.drops_checkpoints.load(Ordering::Relaxed)))
    }
}

#[test]
fn lines_are_the_same_however_the_file_was_saved() {
    let logs = Logs::new();
    logs.append("a.log", b"\xef\xbb\xbfone\r\n\r\nt\rwo\n\xff\xfe\0\n");
    logs.append("b.log", b"\xef\xbb");
    let pipeline = logs.start(logs.source("*.log"));
    logs.caught_up(&pipeline);
    logs.append("b.log", b"\xbfthree\r");
    logs.caught_up(&pipeline);
    logs.append("b.log", "\n");
    logs.caught_up(&pipeline);
    let records = records(&logs.broker, "logs");
    let values: Vec<_> = records.iter().map(|record| record.value.as_deref().unwrap()).collect();
    assert_eq!(values, [&b"one"[..], b"", b"t\rwo", b"\xff\xfe\0", b"three"]);
    assert_eq!(header(&records[4], "hw-path").as_deref(), logs.path("b.log").to_str());
}

#[test]
fn start_at_the_end_applies_only_to_the_first_start() {
    let logs = Logs::new();
    let source = || logs.source("*.log").start(TailStart::End);
    logs.append("a.log", format!("old\n{}", banner()));
    logs.append("b.log", b"\x1f\x8b\n");
    assert_eq!(logs.run(crashing(source())), NONE);
    logs.append("a.log", "!\n");
    logs.append("c.log", "new\n");
    assert_eq!(logs.run(source()), [banner() + "!", "new".into()]);

    let logs = Logs::new();
    assert_eq!(logs.run(crashing(logs.source("later/*.log").start(TailStart::End))), NONE);
    logs.append("later/a.log", "new\n");
    assert_eq!(logs.run(logs.source("later/*.log").start(TailStart::End)), ["new"]);
}

/// Guards against this: half a line becomes a record.
#[test]
fn half_line_waits_until_its_file_is_finished() {
    let logs = Logs::new();
    logs.append("app.log", "one\ntw");
    assert_eq!(logs.run(logs.source("app.log")), ["one"]);
    logs.append("app.log", "o\nthr");
    logs.rename("app.log", "app.log.1");
    logs.append("app.log", "");
    assert_eq!(logs.run(logs.source("app.log")), ["two"]);
    logs.append("app.log.1", "ee");
    logs.append("app.log", "four\nfive");
    assert_eq!(logs.run(logs.source("app.log")), ["three", "four"]);

    logs.rename("app.log", "app.log.2");
    logs.start(logs.source("app.log").rotation_wait(Duration::from_millis(50)));
    until("the last line", || logs.lines().len() == 5);
    assert_eq!(logs.lines()[4], "five");
}

/// Guards against this: the last lines of a rotated file are lost, or it is read again under its new name.
#[test]
fn renamed_file_is_finished_first_and_once() {
    for (pattern, max_open_files) in [("app.log", 64), ("app.log*", 64), ("app.log", 0), ("app.log*", 0)] {
        let logs = Logs::new();
        logs.append("app.log", "1\n");
        let (source, controls) = probe(logs.source(pattern).max_open_files(max_open_files));
        let pipeline = logs.start(source);
        logs.caught_up(&pipeline);
        controls.between_polls(|| {
            logs.rename("app.log", "app.log.1");
            logs.append("app.log", "3\n");
            logs.append("app.log.1", "2\n");
        });
        logs.caught_up(&pipeline);
        logs.append("app.log.1", "late\n");
        logs.caught_up(&pipeline);
        assert_eq!(logs.origins(), ["app.log:1", "app.log:2", "app.log:3", "app.log:late"], "{pattern}");
    }
}

/// Guards against this: files that were rotated during a downtime are skipped, because no pattern matches them.
#[test]
fn rotations_during_a_downtime_are_followed() {
    for [ancient, first, second] in
        [["app.log.3", "app.log.2", "app.log.1"], ["app-08.log", "app-09.log", "app-10.log"]]
    {
        let logs = Logs::new();
        logs.append(ancient, "ancient\n");
        logs.append("app.log", "1\n");
        assert_eq!(logs.run(logs.source("app.log")), ["1"]);
        for (lines, rotated) in [("2\n", first), ("3\n", second)] {
            logs.append("app.log", lines);
            logs.rename("app.log", rotated);
        }
        logs.append("app.log", "4\n");
        logs.append("app-errors.log", "unrelated\n");
        assert_eq!(logs.run(logs.source("app.log")), ["2", "3", "4"]);
        assert_eq!(logs.run(logs.source("app.log")), NONE);
    }
}

#[test]
fn file_that_came_and_went_during_a_downtime_is_read() {
    let logs = Logs::new();
    let source = || logs.source("app.log").rotation_wait(Duration::ZERO);
    logs.append("app.log", "1\n");
    logs.run(source());
    logs.rename("app.log", "app.log-20300101");
    logs.run(source());
    logs.append("app.log-20300102", "2\n");
    assert_eq!(logs.run(source()), ["2"]);
}

#[test]
fn later_generation_with_the_same_head_is_not_taken_for_a_copy() {
    let logs = Logs::new();
    logs.append("app.log", banner() + "\nold line\n");
    logs.run(logs.source("app.log"));
    logs.truncate("app.log");
    logs.append("app.log.1", banner() + "\nnew\n");
    assert_eq!(logs.run(logs.source("app.log")), [banner(), "new".into()]);
}

/// Guards against this: a new file gets the inode of a deleted one, and is read from the old offset. File systems reuse inodes
/// when they like, so the test also rewrites a file in place, which keeps even its time of creation.
#[test]
fn reused_inode_is_a_new_file() {
    let logs = Logs::new();
    logs.append("a.log", "id\n");
    assert_eq!(logs.run(logs.source("*.log")), ["id"]);
    logs.rename("a.log", "b.log");
    logs.truncate("b.log");
    logs.append("b.log", "ID\n1\n");
    assert_eq!(logs.run(logs.source("*.log")), ["ID", "1"]);
    logs.remove("b.log");
    logs.append("b.log", "ID\n2\n3\n");
    assert_eq!(logs.run(logs.source("*.log")), ["ID", "2", "3"]);
}

/// Guards against this: files with the same head are taken for one file, and short files are never read.
#[test]
fn short_files_and_equal_heads_are_told_apart() {
    let logs = Logs::new();
    for (name, head) in [("a.log", "x".into()), ("b.log", "x".into()), ("c.log", banner()), ("d.log", banner())] {
        logs.append(name, head + "\n");
    }
    assert_eq!(logs.run(logs.source("*.log")).len(), 4);
    for name in ["a.log", "b.log", "c.log", "d.log"] {
        logs.append(name, format!("{name}\n"));
    }
    logs.run(logs.source("*.log"));
    assert_eq!(logs.origins()[4..], ["a.log:a.log", "b.log:b.log", "c.log:c.log", "d.log:d.log"]);
}

/// Guards against this: after copy-and-truncate the file grows past its old size, so that the truncation goes unnoticed.
#[test]
fn truncated_file_is_finished_from_its_copy() {
    let heads = [String::new(), "header\n".into(), banner() + "\n"];
    for (head, read, pattern) in heads.iter().flat_map(|head| [(head, "", "app.log"), (head, "1\n", "app.log*")]) {
        let logs = Logs::new();
        logs.append("app.log", format!("{head}{read}"));
        logs.run(logs.source(pattern));
        logs.append("app.log", "2\nhalf");
        logs.copy("app.log", "app.log.1");
        logs.truncate("app.log");
        logs.append("app.log", format!("{head}3\n4\n5\n6\n7\n"));
        logs.run(logs.source(pattern));
        assert_eq!(logs.lines().join("\n"), format!("{head}{read}2\nhalf\n{head}3\n4\n5\n6\n7"), "{pattern}");
    }
}

/// Guards against this: the copy matches the pattern, and is read as a new file before the original is truncated. The lines that
/// are written in between are in no copy.
#[test]
fn copy_that_matches_is_not_read_again() {
    for (head, between) in [("x".into(), ""), ("x".into(), "2\n"), (banner(), ""), (banner(), "2\n")] {
        let logs = Logs::new();
        logs.append("app.log", format!("{head}\n"));
        let (source, controls) = probe(logs.source("app.log*"));
        let pipeline = logs.start(source);
        logs.caught_up(&pipeline);
        controls.between_polls(|| {
            logs.copy("app.log", "app.log.1");
            logs.append("app.log", between);
        });
        logs.caught_up(&pipeline);
        controls.between_polls(|| {
            logs.truncate("app.log");
            logs.append("app.log", "3\n");
        });
        assert_eq!(logs.caught_up(&pipeline).join("\n"), format!("{head}\n{between}3"));
    }
}

/// The pipeline starts between the copy and the truncation, and has missed the previous rotation.
#[test]
fn start_in_the_middle_of_a_rotation_reads_the_lines_once() {
    for pattern in ["app.log", "app.log*"] {
        let logs = Logs::new();
        logs.append("app.log", "1\n");
        logs.run(logs.source(pattern));
        logs.copy("app.log", "app.log.2");
        logs.truncate("app.log");
        logs.append("app.log", "2\n");
        logs.copy("app.log", "app.log.1");
        let pipeline = logs.start(logs.source(pattern));
        until("the second line", || logs.lines().len() >= 2);
        logs.truncate("app.log");
        logs.append("app.log", "3\n");
        assert_eq!(logs.caught_up(&pipeline), ["1", "2", "3"], "{pattern}");
    }
}

#[test]
fn copy_whose_original_stays_is_read_after_the_wait() {
    let logs = Logs::new();
    logs.append("app.log", "1\n");
    logs.run(logs.source("app*"));
    logs.copy("app.log", "app-2.log");
    assert_eq!(logs.run(logs.source("app*").rotation_wait(Duration::from_millis(500))), ["1"]);
}

/// A file is truncated without a copy. A writer without `O_APPEND` then leaves a hole.
#[test]
fn truncation_keeps_the_half_line_and_skips_the_hole() {
    let logs = Logs::new();
    let mut writer = File::create(logs.path("app.log")).unwrap();
    writer.write_all(format!("{}half", "line\n".repeat(100_000)).as_bytes()).unwrap();
    let pipeline = logs.start(logs.source("app.log").max_line_bytes(10));
    logs.caught_up(&pipeline);
    logs.truncate("app.log");
    writer.write_all(b"new\n").unwrap();
    assert_eq!(logs.caught_up(&pipeline)[100_000..], ["half", "new"]);
}

/// Guards against this: files are read again because the device number has changed at a reboot. The checkpoint has no device, and
/// this test goes further: the files move to new inodes, as they do in a restore or when an editor saves them.
#[test]
fn file_on_another_device_is_continued() {
    let logs = Logs::new();
    logs.append("disk/app.log", banner() + "\n");
    logs.run(logs.source("disk/*.log"));
    logs.rename("disk", "unmounted");
    assert_eq!(logs.run(logs.source("disk/*.log")), NONE);
    logs.copy("unmounted/app.log", "disk/app.log");
    logs.append("disk/app.log", "1\n");
    let pipeline = logs.start(logs.source("disk/*.log"));
    assert_eq!(logs.caught_up(&pipeline)[1..], ["1"]);

    logs.copy("disk/app.log", "disk/new");
    logs.append("disk/new", "2\n");
    logs.rename("disk/new", "disk/app.log");
    assert_eq!(logs.caught_up(&pipeline)[1..], ["1", "2"]);
}

#[cfg(unix)]
#[test]
fn open_file_is_finished_after_its_deletion_and_then_closed() {
    let logs = Logs::new();
    let mut writer = logs.append("app.log", "1\n");
    let (source, controls) = probe(logs.source("*.log").rotation_wait(Duration::from_millis(50)));
    logs.caught_up(&logs.start(source));
    controls.between_polls(|| {
        logs.remove("app.log");
        writer.write_all(b"2\n3").unwrap();
    });
    until("the last lines", || logs.lines() == ["1", "2", "3"]);
    drop(writer);
    let open =
        || fs::read_dir("/proc/self/fd").into_iter().flatten().filter_map(|entry| entry.ok()?.path().read_link().ok());
    until("the file to be closed", || !open().any(|path| path.starts_with(logs.directory.path())));
}

#[test]
fn known_loss_stops_the_pipeline_until_the_file_is_back_or_skipped() {
    let logs = Logs::new();
    logs.append("app.log", "1\nhalf");
    logs.run(logs.source("app.log"));
    logs.copy("app.log", "backup/app.log");
    logs.truncate("app.log");
    logs.append("app.log", "2\nlost");
    let error = failure(&logs.start(logs.source("app.log").skip_lost_data(false)));
    assert!(
        error.contains("bytes 2 to 6") && error.contains("app.log.1") && error.contains("skip_lost_data"),
        "{error}"
    );
    logs.copy("backup/app.log", "app.log.1");
    assert_eq!(logs.run(logs.source("app.log")), ["half", "2"]);

    logs.remove("app.log");
    logs.append("app.log", "3\n");
    assert!(failure(&logs.start_with_stop(logs.source("app.log"))).contains("bytes 2 to 6"));
    assert_eq!(logs.run(logs.source("app.log").skip_lost_data(true)), ["3"]);
}

/// Returns a gzip file with one stored block (RFC 1951 and 1952).
fn gzip(text: &str) -> Vec<u8> {
    let (length, crc) = (text.len() as u16, crc32fast::hash(text.as_bytes()));
    let (head, sizes) = (b"\x1f\x8b\x08\0\0\0\0\0\0\x03\x01", [length, !length].map(u16::to_le_bytes).concat());
    [head, &sizes[..], text.as_bytes(), &crc.to_le_bytes(), &u32::from(length).to_le_bytes()].concat()
}

#[test]
fn lines_that_were_compressed_during_a_downtime_are_not_skipped() {
    let logs = Logs::new();
    logs.append("app.log", "1\n");
    logs.run(logs.source("app.log"));
    logs.append("app.log-01.gz", gzip("1\n"));
    logs.remove("app.log");
    logs.append("app.log", "2\n");
    assert_eq!(logs.run(logs.source("app.log")), ["2"]);

    logs.append("app.log-02.gz", gzip("2\n3\n"));
    logs.remove("app.log");
    logs.append("app.log", "4\n");
    assert_eq!(logs.run(logs.source("app.log")), ["3", "4"]);

    logs.append("app.log", "5\nha");
    assert_eq!(logs.run(crashing(logs.source("app.log"))), ["5"]);
    logs.remove("app.log");
    logs.append("app.log-03.gz", gzip("4\n5\nhalf"));
    logs.append("app.log-04.gz", gzip("6\n"));
    logs.append("app.log", "7\n");
    assert_eq!(logs.run(logs.source("app.log").exclude("*.gz")), ["half", "6", "7"]);
    assert_eq!(logs.run(logs.source("app.log")), NONE);
}

#[test]
fn archive_of_a_followed_file_repeats_nothing() {
    let patterns: [&[&str]; 2] = [&["app.log*"], &["app.log", "*.gz"]];
    for (patterns, max_open_files) in patterns.into_iter().flat_map(|patterns| [(patterns, 64), (patterns, 0)]) {
        let logs = Logs::new();
        let source = || {
            let source = TailSource::new(patterns.iter().map(|pattern| logs.path(pattern)));
            source.max_open_files(max_open_files).rotation_wait(10 * LONG)
        };
        logs.append("app.log", "1\n");
        let (probe, controls) = probe(source());
        let pipeline = logs.start(probe);
        logs.caught_up(&pipeline);

        // The source sees the archive empty, half written, and complete next to its original.
        logs.rename("app.log", "app.log.1");
        logs.append("app.log", "");
        let archive = gzip("1\n");
        for (count, part) in [(2, &archive[..0]), (3, &archive[..12]), (4, &archive[12..])] {
            logs.append("app.log.1.gz", part);
            logs.append("app.log", format!("{count}\n"));
            until("the next line", || logs.lines().len() >= count);
        }
        logs.caught_up(&pipeline);
        logs.remove("app.log.1");

        controls.between_polls(|| {
            logs.rename("app.log.1.gz", "app.log.2.gz");
            logs.append("app.log", "5\n");
            logs.append("app.log.1.gz", gzip("2\n3\n4\n5\n"));
            logs.remove("app.log");
            logs.append("app.log", "6\n");
        });
        logs.caught_up(&pipeline);
        controls.between_polls(|| {
            logs.append("app.log-1.gz", gzip("6\n7\n"));
            logs.truncate("app.log");
        });
        logs.caught_up(&pipeline);
        pipeline.stop(LONG).unwrap();
        logs.run(source());
        assert_eq!(logs.lines(), ["1", "2", "3", "4", "5", "6", "7"], "{patterns:?}, {max_open_files}");
    }
}

#[test]
fn file_is_finished_from_an_archive_that_was_seen_next_to_it() {
    let logs = Logs::new();
    logs.append("app.log", "1\nhalf");
    logs.append("app.log.gz", gzip("1\nhalf"));
    assert_eq!(logs.run(logs.source("app.log*")), ["1"]);
    logs.remove("app.log");
    assert_eq!(logs.run(logs.source("app.log*")), ["half"]);
    assert_eq!(logs.run(logs.source("app.log*")), NONE);
}

#[test]
fn empty_file_is_finished_from_the_archive_of_its_copy() {
    let logs = Logs::new();
    logs.append("app.log", "");
    assert_eq!(logs.run(logs.source("app.log")), NONE);
    logs.append("app.log.2.gz", gzip("1\n"));
    logs.append("app.log.1", "2\n");
    logs.append("app.log", "3\n");
    assert_eq!(logs.run(logs.source("app.log")), ["1", "2", "3"]);
    assert_eq!(logs.run(logs.source("app.log")), NONE);
}

#[test]
fn corrupt_archive_of_an_unseen_generation_is_reported() {
    let logs = Logs::new();
    logs.append("app.log", "1\n");
    assert_eq!(logs.run(logs.source("app.log")), ["1"]);
    logs.append("app.log.2.gz", gzip("1\n"));
    logs.append("app.log.1.gz", &gzip("2\n")[..12]);
    logs.remove("app.log");
    logs.append("app.log", "3\n");
    let pipeline = logs.start(logs.source("app.log").rotation_wait(Duration::from_millis(200)));
    until("the dead letter", || logs.broker.topic("logs.dead").open().is_ok());
    assert_eq!(logs.caught_up(&pipeline), ["1", "3"]);
    let reason = header(&records(&logs.broker, "logs.dead")[0], "hw-error").unwrap();
    assert!(reason.contains("app.log.1.gz") && reason.contains("truncated"), "{reason}");
}

#[test]
fn archive_is_read_once_and_resumed_in_the_middle() {
    let logs = Logs::new();
    let source = || logs.source("*").max_line_bytes(1000);
    let mut lines: Vec<_> = (0..6000).map(|number| format!("{number:01000}")).collect();
    let members =
        |lines: &[String]| lines.chunks(50).flat_map(|lines| gzip(&(lines.join("\n") + "\n"))).collect::<Vec<_>>();
    logs.append("a.gz", [members(&lines), gzip(&(banner() + "\nlast\n"))].concat());
    assert!(failure(&logs.start_with_stop(source())).contains("max_line_bytes"));
    assert!(!logs.lines().is_empty());
    logs.run(crashing(source().max_line_bytes(2000)));
    logs.append("a.gz", gzip("appended"));
    logs.append("kept", "once\n");
    logs.append("kept.gz", gzip("once\n"));
    logs.run(source().max_line_bytes(2000));
    lines.extend([banner(), "last".into(), "appended".into(), "once".into()]);
    assert!(logs.lines() == lines, "{} lines", logs.lines().len());
    assert_eq!(logs.run(source()), NONE);
}

#[test]
fn crash_before_the_checkpoint_repeats_and_drops_nothing() {
    let logs = Logs::new();
    logs.append("b.log", "");
    logs.run(logs.source("*.log"));
    for (name, line) in [("c.log", "c1"), ("b.log", "b1")] {
        logs.append(name, format!("{line}\n"));
        assert_eq!(logs.run(crashing(logs.source("*.log"))), [line]);
    }
    // Without durable streams and heads, these would take the positions of the stored records.
    logs.append("a.log", "a1\n");
    logs.append("c.log", "c2\n");
    logs.truncate("b.log");
    logs.append("b.log", "B1\n");
    assert_eq!(logs.run(crashing(logs.source("*.log").skip_lost_data(true))), ["c2", "a1", "B1"]);
    assert_eq!(logs.run(logs.source("*.log")), NONE);
}

#[test]
fn other_encodings_and_line_ends_are_converted_wherever_a_write_ends() {
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for (bytes, encoding) in [
        (utf16("\u{feff}one\r\nZoë\r\n\r\n\u{feff}two\r\n", u16::to_le_bytes), None),
        (utf16("one\nZoë\n\ntwo\n", u16::to_be_bytes), Some("utf-16be")),
        ("one\rZoë\r\n\rtwo\r".into(), None),
        ("one\r\r\nZoë\r\r\n\r\r\ntwo\r\r\n".into(), None),
        (b"one\nZo\xeb\n\ntwo\n".into(), Some("latin1")),
    ] {
        let logs = Logs::new();
        let source = || encoding.into_iter().fold(logs.source("*.log"), TailSource::encoding);
        for split in 0..bytes.len() {
            logs.append(&format!("{split:02}.log"), &bytes[..split]);
        }
        logs.run(source());
        for split in 0..bytes.len() {
            logs.append(&format!("{split:02}.log"), &bytes[split..]);
        }
        logs.run(source());
        let origins = logs.origins();
        for split in 0..bytes.len() {
            let lines: Vec<_> =
                origins.iter().filter_map(|line| line.strip_prefix(&format!("{split:02}.log:"))).collect();
            assert_eq!(lines, ["one", "Zoë", "", "two"], "{bytes:x?} split at {split}");
        }
    }
}

#[test]
fn csv_rows_keep_their_types_after_a_restart() {
    let logs = Logs::new();
    let source = || logs.source("*.csv*").format(TailFormat::Csv);
    logs.append("a.csv", "id;zip;price;note\r\n");
    assert_eq!(logs.run(source()), NONE);
    logs.append("a.csv", "1;02134;19,90;a\r\n2;80202;5,25;\"two\r\n");
    assert_eq!(logs.run(crashing(source())), [r#"{"id":1,"zip":"02134","price":19.90,"note":"a"}"#]);

    logs.append("a.csv", b"lines\"\r\nx;1;1;b\r\n3;1\r\n4;1;1;\xeb\r\n\r\n5;10001;7;\r\n");
    logs.append("b.csv.gz", gzip("Report\n\nn,ok\n1,true\n2,false"));
    logs.caught_up(&logs.start_with_dead_letters(source()));
    let rows = [
        r#"{"id":2,"zip":"80202","price":5.25,"note":"two\r\nlines"}"#,
        r#"{"id":"x","zip":"1","price":1,"note":"b"}"#,
        r#"{"id":5,"zip":"10001","price":7,"note":null}"#,
        r#"{"n":1,"ok":true}"#,
        r#"{"n":2,"ok":false}"#,
    ];
    assert_eq!(logs.lines()[1..], rows);
    let dead: Vec<_> = records(&logs.broker, "dead").into_iter().map(|record| record.value.unwrap().to_vec()).collect();
    assert_eq!(dead, [&b"3;1"[..], b"4;1;1;\xeb"]);
}

#[test]
fn bad_rows_among_the_first_do_not_spoil_a_csv_file() {
    let logs = Logs::new();
    logs.append("a.csv", format!("id,note\n1,a\n2,b,c\n3,\"open\n{}", "4,d\n".repeat(20)));
    let source = logs.source("a.csv").format(TailFormat::Csv).column_type("id", "text").max_line_bytes(50);
    let lines = logs.caught_up(&logs.start_with_dead_letters(source));
    assert_eq!((lines.len(), &*lines[20]), (21, r#"{"id":"4","note":"d"}"#));
    assert_eq!(values(&logs.broker, "dead"), ["2,b,c", "3,\"open"]);
}

#[test]
fn start_at_the_end_of_a_csv_file_uses_its_header() {
    let logs = Logs::new();
    let source = || logs.source("*").format(TailFormat::Csv).start(TailStart::End);
    logs.append("a.csv", "id,name\r\n1,Ann\r\n");
    logs.append("b.csv.gz", gzip("id\n1\n"));
    assert_eq!(logs.run(source()), NONE);
    logs.append("a.csv", "2,Bo\r\n");
    assert_eq!(logs.run(source()), [r#"{"id":2,"name":"Bo"}"#]);
}

#[test]
fn binary_files_and_corrupt_archives_are_bad_records() {
    for (bytes, problem) in [(gzip("a\nb\n")[..20].to_vec(), "truncated"), (b"BZh91AY&SY\n".into(), "bzip2")] {
        let logs = Logs::new();
        logs.append("bad", &bytes);
        logs.append("good", "1\n");
        let source = || logs.source("*").rotation_wait(Duration::ZERO);
        let pipeline = logs.start(source());
        [problem, "exclude"].iter().for_each(|text| until_error(&pipeline, text));
        pipeline.stop(LONG).unwrap();
        assert_eq!(logs.run(logs.source("*").exclude("ba?")), NONE);
        let pipeline = logs.start_with_dead_letters(source());
        logs.caught_up(&pipeline);
        logs.append("bad", "more\n");
        assert_eq!(logs.caught_up(&pipeline).len(), 1);
        let dead = Vec::from_iter(records(&logs.broker, "dead").into_iter().filter_map(|letter| letter.value));
        assert_eq!(dead, [bytes, b"more\n".into()]);
    }
}

#[test]
fn long_line_is_whole_in_its_dead_letters() {
    let logs = Logs::new();
    let (longest, source) = ("x".repeat(300_000), || logs.source("app.log").max_line_bytes(300_000));
    logs.append("app.log", format!("{longest}\r\n{longest}y\n1\n{}", "z".repeat(3_000_000)));
    let error = failure(&logs.start_with_stop(source()));
    assert!(error.contains("byte 300002") && error.contains("max_line_bytes"), "{error}");
    let pipeline = logs.start_with_dead_letters(source());
    logs.caught_up(&pipeline);
    pipeline.stop(LONG).unwrap();
    logs.append("app.log", "zzz\n2\n");
    assert!(logs.caught_up(&logs.start_with_dead_letters(source())) == [&longest, "1", "2"]);
    assert!(values(&logs.broker, "dead").concat() == longest + "y" + &"z".repeat(3_000_003));
}

#[cfg(target_os = "linux")]
#[test]
fn only_regular_files_match_and_each_is_read_once() {
    use std::os::unix::{ffi::OsStrExt, fs::symlink};
    let logs = Logs::new();
    for name in ["a.log", "directory.log/deep/b.log", ".hidden.log", "old/c.log", "d[1].txt"] {
        logs.append(name, format!("{name}\n"));
    }
    fs::write(logs.directory.path().join(std::ffi::OsStr::from_bytes(b"\xff.log")), "odd name\n").unwrap();
    assert!(std::process::Command::new("mkfifo").arg(logs.path("pipe.log")).status().unwrap().success());
    fs::hard_link(logs.path("a.log"), logs.path("hard.log")).unwrap();
    for (target, link) in [("a.log", "soft.log"), ("nothing", "dangling.log"), (".", "cycle")] {
        symlink(target, logs.path(link)).unwrap();
    }
    let source = || TailSource::new(["**/*.log", "a.*", "d[1].txt"].map(|pattern| logs.path(pattern))).exclude("old");
    assert_eq!(logs.run(source()), ["odd name", "a.log", "directory.log/deep/b.log", "d[1].txt"]);
    assert_eq!(logs.run(source()), NONE);

    let check = |pattern| logs.source(pattern).check("logs").unwrap_err().to_string();
    assert!(check("pipe.log").contains("a pipe"));
    assert!(check("directory.log").contains("a directory"));
    assert!(check("typo/*.log").contains("does not exist"));
    assert!(check("[a.log").contains("not a valid pattern"));
}

/// Tests may run as root, who can read any file, but nobody can read a link to itself.
#[cfg(unix)]
#[test]
fn unreadable_file_is_reported_and_does_not_hold_up_others() {
    let logs = Logs::new();
    std::os::unix::fs::symlink("a.log", logs.path("a.log")).unwrap();
    logs.append("b.log", "1\n");
    let pipeline = logs.start(logs.source("*.log"));
    until("the error", || pipeline.status().error.is_some_and(|error| error.contains("a.log")));
    logs.append("b.log", "2\n");
    until("the other file", || logs.lines() == ["1", "2"]);
    logs.remove("a.log");
    logs.append("a.log", "3\n");
    assert_eq!(logs.caught_up(&pipeline), ["1", "2", "3"]);
}

/// Each fault lasts until the pipeline has reported it.
#[cfg(unix)]
#[test]
fn pipeline_resumes_after_each_error_of_the_file_system() {
    let link_to_itself = |path: &PathBuf| std::os::unix::fs::symlink(path, path).unwrap();
    let directory = |path: &PathBuf| fs::create_dir(path).unwrap();
    type Fault = fn(&PathBuf);
    let faults: [(&str, Fault, &str); 4] = [
        ("logs", link_to_itself, "symbolic links"),
        ("logs/a.log", link_to_itself, "symbolic links"),
        ("logs", directory, "were not read"),
        ("logs", |path| fs::write(path, "").unwrap(), "were not read"),
    ];
    let logs = Logs::new();
    logs.append("logs/a.log", "0");
    for (count, (name, put_in_place, error)) in (1..).zip(faults) {
        logs.run(logs.source("logs/a.log"));
        logs.rename(name, "aside");
        put_in_place(&logs.path(name));
        let pipeline = logs.start(logs.source("logs/a.log"));
        until_error(&pipeline, error);
        fs::remove_dir(logs.path(name)).or_else(|_| fs::remove_file(logs.path(name))).unwrap();
        logs.rename("aside", name);
        logs.append("logs/a.log", format!("\n{count}"));
        until_healed(&pipeline);
        pipeline.stop(LONG).unwrap();
    }
    assert_eq!(logs.lines(), ["0", "1", "2", "3"]);
}

#[test]
fn large_rotated_file_is_read_before_its_successor() {
    let logs = Logs::new();
    logs.append("app.log", "");
    logs.run(logs.source("app.log"));
    let lines: Vec<_> = (0..12_000).map(|number| format!("{number:01000}")).collect();
    logs.append("app.log", lines[..11_000].join("\n"));
    logs.rename("app.log", "app.log.1");
    logs.append("app.log", lines[11_000..].join("\n") + "\n");
    assert!(logs.run(logs.source("app.log")) == lines);
}

/// A writer rotates its file as fast as it can while the pipeline is restarted, in half of the cases without its
/// latest checkpoints.
#[test]
fn rotation_under_load_keeps_every_line_once_and_in_order() {
    for (pattern, copies) in [("app.log", false), ("app.log*", false), ("app.log", true), ("app.log*", true)] {
        let logs = Logs::new();
        logs.append("app.log", "");
        logs.run(logs.source(pattern));
        let (restarts, mut count) = (AtomicUsize::new(0), 0);
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for generation in 0..30 {
                    for _ in 0..20 {
                        logs.append("app.log", format!("{count:080}\n"));
                        count += 1;
                    }
                    if generation % 3 == 0 {
                        let seen = restarts.load(Ordering::Relaxed);
                        until("a restart", || restarts.load(Ordering::Relaxed) > seen);
                    }
                    for older in (1..=generation).rev() {
                        logs.rename(&format!("app.log.{older}"), &format!("app.log.{}", older + 1));
                    }
                    if copies {
                        logs.copy("app.log", "app.log.1");
                        logs.truncate("app.log");
                    } else {
                        logs.rename("app.log", "app.log.1");
                    }
                }
            });
            while !writer.is_finished() {
                let (source, controls) = probe(logs.source(pattern));
                let pipeline = logs.start(source);
                until("the first poll", || pipeline.status().state != headwater::connect::PipelineState::Starting);
                controls.drops_checkpoints.store(restarts.fetch_add(1, Ordering::Relaxed) % 2 == 0, Ordering::Relaxed);
                logs.caught_up(&pipeline);
                pipeline.stop(LONG).unwrap();
            }
        });
        logs.run(logs.source(pattern));
        let numbers: Vec<u32> = logs.lines().iter().map(|line| line.parse().unwrap()).collect();
        let wrong = numbers.iter().zip(0..).find(|(number, expected)| *number != expected);
        assert_eq!((wrong, numbers.len()), (None, count), "{pattern}, copies: {copies}");
    }
}
