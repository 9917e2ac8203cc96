//! Volumes that lack `fallocate`, or on which `flock` succeeds although another process has the lock, as under gVisor. A seccomp
//! filter stands in for them. `tests/disks/run` uses a real FUSE mount.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use headwater::fs::{Disk, Fs};
use headwater::{Acks, Broker, Error, NotReadyReason, Record};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch};

use crate::support::{close, directory, open_dir, small_topic, this_program, unsynced_producer, values, wait_until};

const SYS_FLOCK: i64 = 73;
const SYS_FSTATFS: i64 = 138;
const SYS_FALLOCATE: i64 = 285;
const ENOSYS: u32 = 38;

/// Makes system calls of this thread and its children do nothing, and return `errno`. With 0 they succeed.
fn skip_calls(calls: &[i64], errno: u32) {
    let rules = calls.iter().map(|call| (*call, Vec::new())).collect();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno), TargetArch::x86_64);
    let program = BpfProgram::try_from(filter.expect("a filter")).expect("a program");
    seccompiler::apply_filter(&program).expect("applied");
}

#[test]
#[ignore = "run by the other tests of this module"]
fn sandboxed_process() {
    skip_calls(&[SYS_FLOCK], 0);
    let builder = Broker::builder().data_dir(std::env::var_os("HEADWATER_TEST_DIR").expect("set by the parent"));
    let mut broker = None;
    for command in std::io::stdin().lines().map_while(Result::ok) {
        let outcome = match command.as_str() {
            "open" => builder.clone().open().map(|opened| broker = Some(opened)),
            "inspect" => builder.clone().without_takeover().open().map(close),
            "spread" => send_through_shared_log(broker.as_ref().expect("open")),
            value => send(broker.as_ref().expect("open"), value),
        };
        println!("\noutcome {}", outcome.map_or_else(|error| error.kind(), |()| "ok"));
    }
}

fn send(broker: &Broker, value: &str) -> Result<(), Error> {
    small_topic(broker, "t").producer()?.produce(Record::new(value)).map(drop)
}

fn send_through_shared_log(broker: &Broker) -> Result<(), Error> {
    let mut producer = broker.topic("wide").partitions(2).create()?.producer()?;
    while !broker_has_shared_log() {
        producer.send_batch(&[0, 1].map(|at| Record::new("v").partition(at)))?;
    }
    Ok(())
}

fn broker_has_shared_log() -> bool {
    let dir = PathBuf::from(std::env::var_os("HEADWATER_TEST_DIR").expect("set by the parent"));
    Disk.list(&dir).expect("listed").iter().any(|name| name.ends_with(".redo"))
}

/// A process that runs [`sandboxed_process`]. Dropping it kills the process.
struct Sandbox {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Sandbox {
    fn start(dir: &Path) -> Self {
        let mut command = this_program();
        command.args(["--ignored", "--nocapture", "--exact", "volumes::sandboxed_process"]);
        command.env("HEADWATER_TEST_DIR", dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("another process");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Self { child, output }
    }

    /// Returns `ok`, or the kind of the error.
    fn run(&mut self, command: &str) -> String {
        writeln!(self.child.stdin.as_mut().expect("piped"), "{command}").expect("written");
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        lines.find_map(|line| line.strip_prefix("outcome ").map(str::to_owned)).expect("an outcome")
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the checksum of every file below `dir`.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for path in dir.read_dir().expect("listed").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            found.extend(checksums(&path));
        } else {
            found.insert(path.clone(), crc32fast::hash(&std::fs::read(path).expect("read")));
        }
    }
    found
}

#[test]
fn idle_broker_is_fenced_and_changes_no_file() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = small_topic(&broker, "t");
    small_topic(&broker, "other");
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("old")).expect("sent");
    let mut sandbox = Sandbox::start(dir.path());
    // The first broker answers for as long as it has background work.
    wait_until("the takeover", || sandbox.run("open") == "ok");
    assert_eq!(sandbox.run("new"), "ok");
    drop(sandbox);

    let before = checksums(dir.path());
    assert!(broker.readiness_problems().expect("open").contains(&NotReadyReason::TakenOver));
    let error = producer.produce(Record::new("late")).expect_err("fenced");
    assert!(error.to_string().contains("another broker has taken over"), "{error}");
    broker.topic("created").create().expect_err("fenced");
    broker.delete_topic("other").expect_err("fenced");
    broker.close(Duration::from_secs(60)).expect_err("fenced");
    assert_eq!(checksums(dir.path()), before);
    assert_eq!(values(&small_topic(&open_dir(dir.path()), "t")), ["old", "new"]);
}

#[test]
fn fenced_broker_stores_nothing_through_its_map() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").flush_interval(None).create().expect("a topic");
    let mut producer = topic.producer_builder().acks(Acks::Appended).build().expect("a producer");
    (0..5000).for_each(|_| _ = producer.produce(Record::new(&[7; 1000])).expect("sent"));
    let mut sandbox = Sandbox::start(dir.path());
    wait_until("the takeover", || sandbox.run("open") == "ok");
    let error = producer.produce(Record::new("late")).expect_err("fenced");
    assert!(matches!(error, Error::Fenced { .. }), "{error}");
}

#[test]
fn write_of_a_paused_broker_does_not_reach_its_successor() {
    let dir = directory();
    let mut paused = Sandbox::start(dir.path());
    assert_eq!(["open", "old", "spread"].map(|command| paused.run(command)), ["ok"; 3]);
    // These descriptors stand for those through which a paused broker makes its last write.
    let is_written = |path: &PathBuf| {
        let is_of_log = path.starts_with(dir.path().join("topics")) && path.extension().is_none_or(|it| it == "log");
        is_of_log || path.ends_with("meta") || path.extension().is_some_and(|it| it == "redo")
    };
    drop(paused);
    let open = |path| std::fs::File::options().write(true).open(path).expect("opened");
    let stale = Vec::from_iter(checksums(dir.path()).into_keys().filter(is_written).map(open));
    assert!(stale.len() >= 3, "{stale:?}");

    let broker = open_dir(dir.path());
    assert!(stale.iter().all(|file| file.metadata().expect("its metadata").nlink() == 0), "a file is still shared");
    send(&broker, "new").expect("sent");
    close(broker);
    for mut file in stale {
        file.write_all(&[0xFF; 16 << 10]).expect("written");
    }
    assert_eq!(values(&small_topic(&open_dir(dir.path()), "t")), ["old", "new"]);
}

#[test]
fn refused_open_changes_nothing_after_the_lock_file_was_replaced_or_deleted() {
    let dir = directory();
    let lock = dir.path().join("LOCK");
    let broker = open_dir(dir.path());
    send(&broker, "before").expect("sent");
    // Without its trailing blanks, the file has the token of a broker with another scope.
    let trimmed = std::fs::read_to_string(&lock).expect("read").replace(' ', "");
    let refuse = || {
        let files = || {
            let inode = |name| dir.path().join(name).metadata().expect("there").ino();
            (std::fs::read(&lock).ok(), inode("meta"))
        };
        let before = files();
        assert!(matches!(Broker::open(dir.path()), Err(Error::Locked { .. })));
        assert_eq!(files(), before);
    };
    std::fs::remove_file(&lock).expect("removed");
    std::fs::write(&lock, trimmed).expect("written");
    refuse();
    std::fs::remove_file(&lock).expect("removed");
    refuse();
    send(&broker, "after").expect("sent");
    close(broker);
    assert_eq!(values(&small_topic(&open_dir(dir.path()), "t")), ["before", "after"]);
}

#[test]
fn other_programs_may_lock_the_directory() {
    let dir = directory();
    let other = std::fs::File::open(dir.path()).expect("opened");
    other.try_lock_shared().expect("locked");
    let _broker = open_dir(dir.path());
    other.try_lock().expect("the broker does not lock the directory itself");
}

#[test]
fn interrupted_takeover_is_repeated() {
    let dir = directory();
    assert_eq!(Sandbox::start(dir.path()).run("open"), "ok");
    let path = dir.path().join("LOCK");
    let mut interrupted = Vec::new();
    let mut on_takeover = || interrupted = std::fs::read(&path).expect("read");
    Disk.lock(&path).and_then(|lock| lock.take_lease(dir.path(), Some(&mut on_takeover))).expect("taken over");
    std::fs::write(&path, interrupted).expect("left as by a crash");
    let error = Disk.lock(&path).and_then(|lock| lock.take_lease(dir.path(), None)).expect_err("still a takeover");
    assert_eq!(error.kind(), std::io::ErrorKind::ResourceBusy);
}

#[test]
fn takeover_leaves_a_directory_that_it_cannot_read() {
    let dir = directory();
    let mut paused = Sandbox::start(dir.path());
    assert_eq!(["open", "old"].map(|command| paused.run(command)), ["ok"; 2]);
    drop(paused);
    std::fs::write(dir.path().join("meta"), [0xFF; 4096]).expect("overwritten");
    let inodes = || Vec::from_iter(checksums(dir.path()).into_keys().map(|it| it.metadata().expect("there").ino()));
    let before = inodes();
    Broker::open(dir.path()).expect_err("the list of topics is unreadable");
    assert_eq!(inodes(), before);
}

#[test]
fn fsync_fails_as_soon_as_the_token_is_gone() {
    let dir = directory();
    let _broker = open_dir(dir.path());
    let (lock, file) = (dir.path().join("LOCK"), Disk.create(&dir.path().join("file")).expect("created"));
    let tokens = std::fs::read(&lock).expect("read");
    file.sync_data().expect("the lease is held");
    std::fs::write(&lock, "").expect("emptied");
    file.sync_data().expect("a shell's redirection is no takeover");
    std::fs::write(&lock, &tokens[..12]).expect("left as by a successor that has closed");
    file.sync_data().expect_err("the lease is lost");
    std::fs::write(&lock, tokens).expect("restored");
    file.sync_data().expect_err("it stays lost");
}

#[test]
fn newcomer_is_refused_while_the_holder_writes() {
    // A holder that the machine stalls cannot answer, and is rightly fenced.
    wait_until("a refusal", || {
        let dir = directory();
        let broker = open_dir(dir.path());
        let mut producer = unsynced_producer(&small_topic(&broker, "t"));
        let mut sandbox = Sandbox::start(dir.path());
        let newcomer = std::thread::spawn(move || sandbox.run("open"));
        while !newcomer.is_finished() && producer.produce(Record::new("v")).is_ok() {}
        let is_refused = newcomer.join().expect("an outcome") == "locked";
        assert_eq!(send(&broker, "last").is_ok(), is_refused);
        is_refused
    });
}

#[test]
fn reader_fences_no_broker_and_opens_a_closed_directory() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let mut sandbox = Sandbox::start(dir.path());
    assert_eq!(sandbox.run("inspect"), "io");
    send(&broker, "v").expect("not fenced");
    close(broker);
    assert_eq!(sandbox.run("inspect"), "ok");
}

#[test]
fn broker_restarts_after_a_crash_in_a_sandbox() {
    let dir = directory();
    for value in ["first", "second"] {
        let mut sandbox = Sandbox::start(dir.path());
        assert_eq!([sandbox.run("open"), sandbox.run(value)], ["ok", "ok"]);
    }
    assert_eq!(values(&small_topic(&open_dir(dir.path()), "t")), ["first", "second"]);
}

#[test]
fn process_opens_a_directory_only_once_without_locks() {
    let dir = directory();
    let mut sandbox = Sandbox::start(dir.path());
    assert_eq!([sandbox.run("open"), sandbox.run("open"), sandbox.run("v")], ["ok", "locked", "ok"]);
}

#[test]
fn preallocation_writes_no_zeros_without_fallocate_and_maps() {
    let dir = directory();
    let path = dir.path().join("file");
    let allocate = move || {
        skip_calls(&[SYS_FALLOCATE, SYS_FSTATFS], ENOSYS);
        let file = Disk.create(&path).expect("created");
        assert_eq!(file.guarded_write_unit(), None, "the file system is unknown");
        file.preallocate(0..1 << 20).expect("extended");
        assert_eq!((file.len().expect("len"), Disk.allocated(&path).expect("stat")), (1 << 20, 0));
        file.allocate(0..1 << 20).expect("allocated");
        file.sync_data().expect("synced");
        assert!(Disk.allocated(&path).expect("stat") >= 1 << 20);
    };
    std::thread::spawn(allocate).join().expect("passed");
}
