//! JSON Lines in a directory: names, flushing, crashes and bad settings.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use headwater::connect::files::{FileFormat, FileSink};
use headwater::connect::{ConnectorError, JsonFormat, OnBadRecord, Sink};
use headwater::{Broker, Record, Start};
use serde_json::json;
use tempfile::{TempDir, tempdir};

use super::readers::{duckdb, pyarrow};
use super::{NEVER, assert_each_once, drain, files, ids, names, send, start, value};
use crate::support::{LONG, failure, until, values};

/// The variable with the directory of a test that runs in a child process.
const CHILD: &str = "HEADWATER_FILE_SINK_CHILD";

fn setup() -> (Broker, TempDir) {
    (Broker::in_memory().unwrap(), tempdir().unwrap())
}

fn sink(path: impl AsRef<Path>) -> FileSink {
    FileSink::directory(path.as_ref()).flush_interval(NEVER)
}

/// A process that is killed when it is dropped.
struct Process(Child);

impl Process {
    /// Runs the current test again, with [`CHILD`] set and at most 48 open files.
    fn spawn(directory: &Path) -> Self {
        let mut command = Command::new("sh");
        command.args(["-c", r#"ulimit -n 48 && exec "$@""#, "sh"]).arg(std::env::current_exe().unwrap());
        command.args(["--exact", "--nocapture", std::thread::current().name().unwrap()]);
        Self(command.env(CHILD, directory).stdout(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A restart must not write records again, even if the earlier files have been taken away.
#[test]
fn restart_writes_no_duplicates() {
    let (data, lake) = (tempdir().unwrap(), tempdir().unwrap());
    for run in 0..3 {
        let broker = Broker::builder().data_dir(data.path()).open().unwrap();
        send(&broker, 3, run * 100..run * 100 + 100);
        drain(&broker, sink(&lake));
        assert_each_once(&files(lake.path()), run * 100..run * 100 + 100);
        assert_eq!(names(lake.path()), ["orders"]);
        fs::remove_dir_all(lake.path().join("orders")).unwrap();
    }
}

/// A file that is not full must be written even if no further record arrives.
#[test]
fn idle_topic_is_flushed_by_wall_time() {
    let (broker, lake) = setup();
    send(&broker, 1, 0..3);
    let _pipeline = start(&broker, sink(&lake).flush_interval(Duration::from_millis(300)));
    until("the file", || ids(&files(lake.path())) == [0, 1, 2]);
}

/// A full file must not wait for the flush interval.
#[test]
fn full_files_are_flushed_and_their_names_sort() {
    let (broker, lake) = setup();
    // Each line has 11 bytes.
    send(&broker, 1, 100..125);
    let pipeline = start(&broker, sink(&lake).max_file_bytes(55));
    until("the full files", || files(lake.path()).len() == 4);
    pipeline.stop(LONG).unwrap();
    let files = files(lake.path());
    assert_eq!(ids(&files), Vec::from_iter(100..125));
    for ((name, text), first) in files.iter().zip((0..).step_by(5)) {
        assert!(name.ends_with(&format!("-00000-{first:020}-{:020}.jsonl", first + 4)), "{name}");
        assert_eq!(text.len(), 55);
    }
}

/// Open files and memory must not grow with the number of partitions.
#[test]
#[cfg(unix)]
fn thousand_partitions_need_few_files_and_little_memory() {
    let Some(lake) = std::env::var_os(CHILD) else {
        let lake = tempdir().unwrap();
        assert!(Process::spawn(lake.path()).0.wait().unwrap().success());
        return assert_each_once(&files(lake.path()), 0..8000);
    };
    let (broker, lake) = (Broker::in_memory().unwrap(), Path::new(&lake));
    send(&broker, 1000, 0..8000);
    let pipeline = start(&broker, sink(lake).max_buffer_bytes(40_000));
    let total: usize = (0..8000).map(|id| value(id).len() + 1).sum();
    until("the excess to be written", || files(lake).values().map(String::len).sum::<usize>() >= total - 40_000);
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(pipeline.status().errors, 0);
}

/// `kill -9` at any point, while a job moves finished files away, must not lose or repeat a record.
#[test]
#[cfg(unix)]
fn kills_lose_and_repeat_nothing() {
    let open = |root: &Path| Broker::builder().data_dir(root.join("data")).open().unwrap();
    // The size changes with each run, so that a repeated record would get another file.
    let small = |root: &Path| sink(root.join("lake")).max_buffer_bytes(200 + u64::from(std::process::id() % 300));
    if let Some(root) = std::env::var_os(CHILD) {
        return drain(&open(root.as_ref()), small(root.as_ref()));
    }
    let root = tempdir().unwrap();
    let (root, lake, mut taken) = (root.path(), root.path().join("lake"), BTreeMap::new());
    let mut take = || {
        for (name, text) in files(&lake) {
            fs::remove_file(lake.join("orders").join(&name)).unwrap();
            assert!(taken.insert(name.clone(), text).is_none(), "{name} appeared twice");
        }
        taken.len()
    };
    for round in 0..30 {
        send(&open(root), 4, round * 200..round * 200 + 200);
        let (before, child) = (take(), Process::spawn(root));
        until("new files", || take() > before + round as usize % 3);
        drop(child);
    }
    take();
    drain(&open(root), sink(&lake));
    take();
    assert_each_once(&taken, 0..6000);
    assert_eq!(names(&lake), ["orders"]);
}

/// Leaves the records 0..10 staged and planned, as a crash before the rename does. Returns the temporary files' names:
/// first the one with the records.
fn interrupt_before_rename(broker: &Broker, lake: &Path) -> Vec<String> {
    send(broker, 1, 0..10);
    fs::write(lake.join("orders"), "").unwrap();
    let pipeline = start(broker, sink(lake).flush_interval(Duration::ZERO));
    assert!(failure(&pipeline).contains("a file is in the way"));
    pipeline.stop(LONG).unwrap();
    fs::remove_file(lake.join("orders")).unwrap();
    send(broker, 1, 10..15);
    let temporary = names(lake);
    assert!(temporary.len() == 2 && temporary.iter().all(|name| name.starts_with('.') && name.ends_with(".tmp")));
    temporary
}

#[test]
fn staged_file_is_published_after_a_restart() {
    let (broker, lake) = setup();
    interrupt_before_rename(&broker, lake.path());
    // The log is not read again, so the filter does not apply to the staged records.
    let builder = broker.sink("lake", Start::Earliest, sink(&lake)).topics(["orders"]);
    builder.transform(|_, _| Ok(None)).start().unwrap().wait_until_caught_up(LONG).unwrap();
    assert_each_once(&files(lake.path()), 0..10);
    assert_eq!(names(lake.path()), ["orders"]);
}

#[test]
fn file_taken_before_its_completion_was_saved_is_not_repeated() {
    let (broker, lake) = setup();
    let temporary = interrupt_before_rename(&broker, lake.path());
    fs::remove_file(lake.path().join(&temporary[0])).unwrap();
    drain(&broker, sink(&lake));
    assert_each_once(&files(lake.path()), 10..15);
}

#[test]
fn lost_temporary_files_are_rebuilt_with_the_planned_range() {
    let (broker, lake) = setup();
    interrupt_before_rename(&broker, lake.path());
    let other_disk = tempdir().unwrap();
    drain(&broker, sink(&other_disk).max_file_bytes(60).max_buffer_bytes(70));
    let files = files(other_disk.path());
    assert_each_once(&files, 0..15);
    assert_eq!(files.values().next().unwrap().lines().count(), 10);
}

#[test]
fn only_the_pipelines_own_leftovers_are_deleted() {
    let (broker, lake) = setup();
    let (own, others) = (".lake@0123456789abcdef-7.tmp", [".lake2@0123456789abcdef-7.tmp", ".lake@notes.tmp", "a.tmp"]);
    others.iter().chain([&own]).for_each(|name| fs::write(lake.path().join(name), "{").unwrap());
    drain(&broker, sink(&lake));
    assert_eq!(names(lake.path()), others);
    fs::write(lake.path().join(own), "{").unwrap();
    broker.sink("lake", Start::Earliest, sink(&lake)).topics(["orders"]).drop_pipeline().unwrap();
    assert_eq!(names(lake.path()), others);
}

#[test]
fn recreated_topic_and_other_broker_keep_earlier_files() {
    let (broker, lake) = setup();
    send(&broker, 1, 0..5);
    let pipeline = start(&broker, sink(&lake));
    pipeline.wait_until_caught_up(LONG).unwrap();
    broker.delete_topic("orders").unwrap();
    send(&broker, 1, 5..10);
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(ids(&files(lake.path())), Vec::from_iter(0..10));
    let other = Broker::in_memory().unwrap();
    send(&other, 1, 10..15);
    drain(&other, sink(&lake));
    assert_each_once(&files(lake.path()), 0..15);
}

#[test]
fn reset_writes_a_new_series_and_keeps_the_old_one() {
    let (broker, lake) = setup();
    send(&broker, 1, 0..3);
    drain(&broker, sink(&lake));
    let reset = |to| broker.sink("lake", Start::Earliest, sink(&lake)).topics(["orders"]).reset(to).unwrap();
    reset(Start::Earliest);
    drain(&broker, sink(&lake));
    assert_eq!(ids(&files(lake.path())), [0, 1, 2, 0, 1, 2]);
    send(&broker, 1, 3..5);
    reset(Start::Latest);
    drain(&broker, sink(&lake));
    send(&broker, 1, 5..6);
    drain(&broker, sink(&lake));
    assert_eq!(ids(&files(lake.path())), [0, 1, 2, 0, 1, 2, 5]);
}

#[test]
fn bad_record_stops_the_sink_or_becomes_a_dead_letter() {
    let (broker, lake) = setup();
    send(&broker, 1, 0..3);
    broker.topic("orders").open().unwrap().producer().unwrap().produce(Record::new("{oops")).unwrap();
    send(&broker, 1, 3..6);
    let pipeline = start(&broker, sink(&lake).max_file_bytes(20));
    assert!(failure(&pipeline).contains("offset 3 of orders-0"));
    pipeline.stop(LONG).unwrap();
    assert_each_once(&files(lake.path()), 0..3);
    let builder = broker.sink("lake", Start::Earliest, sink(&lake)).topics(["orders"]);
    builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap().wait_until_caught_up(LONG).unwrap();
    assert_each_once(&files(lake.path()), 0..6);
    assert_eq!(values(&broker, "dead"), ["{oops"]);
}

#[test]
fn check_writes_nothing_and_names_the_problem() {
    let lake = tempdir().unwrap();
    sink(lake.path().join("new/deep")).check("lake").unwrap();
    assert_eq!(names(lake.path()), [""; 0]);
    fs::write(lake.path().join("file"), "").unwrap();
    for (mut sink, expected) in [
        (sink(lake.path().join("file")), "a file is in the way"),
        (sink(lake.path().join("file/below")), "a file is in the way"),
        (sink(""), "the path is empty"),
        (sink(&lake).max_file_bytes(0), "max_file_bytes is 0"),
        (sink(&lake).max_file_bytes(2 << 30), "1 GiB"),
        (sink(&lake).max_buffer_bytes(0), "max_buffer_bytes is 0"),
    ] {
        let error = sink.check("lake").unwrap_err();
        assert!(matches!(&error, ConnectorError::Fatal(text) if text.contains(expected)), "{error:?}");
    }
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn json_lines_are_read_by_duckdb_and_pyarrow() {
    let (broker, lake) = setup();
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    producer.produce(Record::new("{\r\n  \"id\": 9007199254740993,\n  \"note\": \"a\\nb é\"\n}\n").key("k")).unwrap();
    drain(&broker, sink(lake.path().join("values")));
    let (path, expected) = (lake.path().join("values"), json!([{ "id": 9_007_199_254_740_993_u64, "note": "a\nb é" }]));
    assert_eq!(duckdb(&path, "json", "*"), expected);
    assert_eq!(pyarrow(&path, "json", "id,note"), expected);

    let path = lake.path().join("envelopes");
    let envelopes = sink(&path).format(FileFormat::JsonLines(JsonFormat::Envelope));
    broker
        .sink("other", Start::Earliest, envelopes)
        .topics(["orders"])
        .start()
        .unwrap()
        .wait_until_caught_up(LONG)
        .unwrap();
    assert_eq!(
        duckdb(&path, "json", r#"topic, "offset", value->>'note' AS note"#),
        json!([{ "topic": "orders", "offset": 0, "note": "a\nb é" }])
    );
}

#[test]
fn folder_that_cannot_be_written_holds_up_only_its_topic() {
    let (broker, root) = (Broker::in_memory().unwrap(), tempfile::tempdir().unwrap());
    let count = |topic: &str| fs::read_dir(root.path().join(topic)).map_or(0, Iterator::count);
    fs::write(root.path().join("blocked"), "").unwrap();
    broker.topic("blocked").create().unwrap().producer().unwrap().produce(Record::new("1")).unwrap();
    send(&broker, 1, 0..1);
    let sink = FileSink::directory(root.path()).flush_interval(Duration::from_millis(10));
    let pipeline = broker.sink("lake", Start::Earliest, sink).topics(["blocked", "orders"]).start().unwrap();
    let is_shown = || pipeline.status().error.is_some_and(|error| error.contains("cannot deliver blocked"));
    crate::support::until("the error and a file", || is_shown() && count("orders") == 1);
    send(&broker, 1, 1..2);
    crate::support::until("another file", || count("orders") == 2);
    fs::remove_file(root.path().join("blocked")).unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((count("blocked"), count("orders")), (1, 2));
}
