//! Tests for an application that forks without exec while its broker is open. They are unit tests because forking needs
//! `unsafe`. Each test runs in its own process.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, WaitOptions, waitpid};

use crate::broker::Broker;
use crate::common::config::{Acks, Start};
use crate::common::error::Error;
use crate::common::record::Record;
use crate::storage::mmap::fork;

const DIR: &str = "HEADWATER_TEST_FORK_DIR";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a command that runs one test of this module as the host process, with `dir` as its data directory.
fn host(test: &str, dir: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("this test program"));
    command.args(["--exact", &format!("tests::fork::{test}"), "--nocapture"]).env(DIR, dir);
    command
}

/// Returns the contents of all files below a directory.
fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let read = |path: PathBuf| match std::fs::read(&path) {
        Ok(bytes) => vec![(path, bytes)],
        Err(_) => [vec![(path.clone(), Vec::new())], files(&path)].concat(),
    };
    let mut files: Vec<_> = paths.flat_map(read).collect();
    files.sort();
    files
}

#[test]
fn forked_child_changes_no_file_and_leaves_lock_held() {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else {
        let dir = tempfile::tempdir().expect("a directory");
        let output = host("forked_child_changes_no_file_and_leaves_lock_held", dir.path()).output();
        let output = output.expect("run the host process");
        return assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    };
    let broker = Broker::open(&dir).expect("a broker");
    let topic = broker.topic("t").segment_bytes(64 << 10).flush_interval(None).create().expect("a topic");
    let mut producer = topic.producer_builder().acks(Acks::Appended).build().expect("a producer");
    // The second record allocates the whole segment, so the child's record would be stored through the map.
    producer.produce(Record::new("before")).expect("appended");
    producer.produce(Record::new("before")).expect("appended");
    let before = files(&dir);
    let Some(child) = Pid::from_raw(fork()) else {
        let errors = [
            producer.produce(Record::new("from the child")).err(),
            broker.topic("new").create().err(),
            broker.delete_topic("t").err(),
        ];
        let is_refused = errors.iter().all(|error| format!("{error:?}").contains("forked from"));
        let is_locked = matches!(Broker::open(&dir), Err(Error::Locked { .. }));
        drop((producer, topic));
        let is_closed = !matches!(broker.close(TIMEOUT), Err(Error::Timeout { .. }));
        eprintln!("{errors:?}, locked: {is_locked}, closed: {is_closed}");
        std::process::exit(i32::from(!(is_refused && is_locked && is_closed)));
    };
    let (_, status) = waitpid(Some(child), WaitOptions::empty()).expect("our child").expect("the child exited");
    assert_eq!(status.exit_status(), Some(0));
    assert!(files(&dir) == before, "the child has changed a file");
    assert!(matches!(Broker::open(&dir), Err(Error::Locked { .. })), "the child has released the lock");
    assert_eq!(producer.produce(Record::new("after")).expect("appended").offset, 2);
    broker.close(TIMEOUT).expect("closed");
}

#[test]
fn forked_child_does_not_keep_dead_parents_lock() {
    if let Some(dir) = std::env::var_os(DIR) {
        let broker = Broker::open(dir).expect("a broker");
        let topic = broker.topic("t").create().expect("a topic");
        topic.producer().expect("a producer").produce(Record::new("acked")).expect("synced");
        if fork() == 0 {
            std::io::stderr().write_all(b"!").expect("signal the test");
            // Keep the child alive until the test closes the pipe.
            let _ = std::io::stdin().read(&mut [0]);
        }
        std::process::exit(0);
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = host("forked_child_does_not_keep_dead_parents_lock", dir.path());
    let mut parent = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("run");
    let _keeps_child_alive = parent.stdin.take();
    parent.stderr.take().expect("piped").read_exact(&mut [0]).expect("the child runs");
    assert!(parent.wait().expect("the parent exits").success());
    let broker = Broker::open(dir.path()).expect("the lock was released when the parent exited");
    let mut consumer = broker.topic("t").open().and_then(|topic| topic.consumer(Start::Earliest).build()).expect("t");
    assert_eq!(consumer.poll(TIMEOUT).expect("readable").expect("a batch").iter().count(), 1);
}
