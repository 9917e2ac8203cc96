//! Tests of the commands that read a data directory without locking it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, BrokerBuilder, ClusterConfig, Record, Timestamp};

use crate::support::{directory, program, run};

const DEADLINE: Duration = Duration::from_secs(120);

/// A child process and the lines of its stdout. It is killed on drop, with SIGKILL on Unix.
struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    fn start(dir: &Path, words: &str) -> Self {
        Self::spawn(words, "--dir", dir.as_os_str())
    }

    fn on_broker(address: &str, words: &str) -> Self {
        Self::spawn(words, "--broker", address.as_ref())
    }

    fn spawn(words: &str, option: &str, target: &OsStr) -> Self {
        let mut command = program(&Vec::from_iter(words.split(' ')));
        command.arg(option).arg(target).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("start headwater");
        let (stdout, (sender, lines)) = (child.stdout.take().expect("stdout is piped"), channel());
        thread::spawn(move || BufReader::new(stdout).lines().map_while(Result::ok).try_for_each(|it| sender.send(it)));
        Self { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.recv_timeout(DEADLINE).unwrap_or_else(|error| panic!("{error}: {}", self.kill()))
    }

    /// Kills the process and returns its stderr.
    fn kill(&mut self) -> String {
        let _ = self.child.kill();
        let mut stderr = String::new();
        self.child.stderr.as_mut().expect("stderr is piped").read_to_string(&mut stderr).expect("read stderr");
        stderr
    }

    /// Waits for the process to end without more output, and returns its exit code and stderr.
    fn exit(mut self) -> (Option<i32>, String) {
        assert_eq!(self.lines.recv_timeout(DEADLINE), Err(RecvTimeoutError::Disconnected));
        (self.child.wait().expect("wait for headwater").code(), self.kill())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts `serve`, and returns it with its address.
fn serve(dir: &Path) -> (Process, String) {
    let mut daemon = Process::start(dir, "serve --listen 127.0.0.1:0 --min-free-bytes 0");
    loop {
        if let Some(address) = daemon.line().strip_prefix("listening ") {
            return (daemon, address.into());
        }
    }
}

fn on_dir(dir: &Path, words: &str) -> (i32, String, String) {
    run(&Vec::from_iter(words.split(' ').chain(["--dir", dir.to_str().expect("the path is UTF-8")])))
}

fn on_broker(address: &str, words: &str) -> String {
    let (code, stdout, stderr) = run(&Vec::from_iter(words.split(' ').chain(["--broker", address])));
    assert_eq!(code, 0, "{words}: {stderr}");
    stdout
}

fn success(stdout: &str) -> (i32, String, String) {
    (0, stdout.into(), String::new())
}

fn builder(dir: &Path) -> BrokerBuilder {
    Broker::builder().data_dir(dir).min_free_bytes(0)
}

/// Creates the topic `t` with three records.
fn fill(broker: &Broker) {
    let topic = broker.topic("t").segment_bytes(64 << 10).create().expect("create the topic");
    let mut producer = topic.producer().expect("build a producer");
    for value in ["first", "second", "third"] {
        producer.produce(Record::new(value)).expect("send a record");
    }
}

/// Returns the contents of all files under `dir`.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).expect("list the directory").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).expect("read the file"));
        }
    }
    all
}

/// Runs each reading command on a directory that [`fill`] has written.
fn assert_readable(dir: &Path) {
    assert_eq!(on_dir(dir, "consume t"), success("first\nsecond\nthird\n"));
    assert_eq!(on_dir(dir, "consume t --last 1 --isolation-level read_committed"), success("third\n"));
    assert_eq!(on_dir(dir, "export t --format value --from 1"), success("second\nthird\n"));
    assert_eq!(on_dir(dir, "topics list --json"), success("{\"topic\":\"t\",\"partitions\":1,\"records\":3}\n"));
    let (code, described, stderr) = on_dir(dir, "topics describe t --json");
    assert!(code == 0 && described.contains(r#""first":0,"end":3"#), "{code}: {described}{stderr}");
}

#[test]
fn follow_continues_while_serve_starts_is_killed_and_restarts() {
    let dir = directory();
    let dir = dir.path();
    assert_eq!(on_dir(dir, "topics create t --set segment.bytes=64K").0, 0);
    assert_eq!(on_dir(dir, "produce t before").0, 0);
    let mut early = Process::start(dir, "consume t --follow");
    assert_eq!(early.line(), "before");

    let (daemon, address) = serve(dir);
    let mut late = Process::start(dir, "consume t --follow");
    assert_eq!(late.line(), "before");
    on_broker(&address, "produce t live");
    assert_eq!([early.line(), late.line()], ["live"; 2]);

    drop(daemon);
    let (_daemon, address) = serve(dir);
    // These fill several segments.
    for letter in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let value = letter.repeat(20_000);
        on_broker(&address, &format!("produce t {value}"));
        assert!(early.line() == value && late.line() == value, "the record of {letter}");
    }
    assert_eq!([early.kill(), late.kill()], [""; 2]);
}

#[test]
fn follow_reads_added_partitions_unless_some_are_selected_and_ends_with_the_topic() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    let mut all = Process::start(dir.path(), "consume t --follow --last 1");
    let mut selected = Process::start(dir.path(), "consume t --follow --last 1 -p 0");
    assert_eq!([all.line(), selected.line()], ["third"; 2]);

    let topic = broker.topic("t").open().unwrap();
    topic.alter(|config| config.partitions = 2).unwrap();
    let mut producer = topic.producer().unwrap();
    producer.produce(Record::new("added").partition(1)).unwrap();
    assert_eq!(all.line(), "added");
    producer.produce(Record::new("fourth").partition(0)).unwrap();
    assert_eq!([all.line(), selected.line()], ["fourth"; 2]);

    broker.delete_topic("t").unwrap();
    for (code, stderr) in [all.exit(), selected.exit()] {
        assert!(code == Some(1) && stderr.contains("topic t was deleted while the command"), "{code:?}: {stderr}");
    }
}

#[test]
fn follow_and_group_lag_cover_partitions_that_are_added_to_a_running_broker() {
    let dir = directory();
    let dir = dir.path();
    assert_eq!(on_dir(dir, "topics create t").0, 0);
    assert_eq!(on_dir(dir, "produce t first").0, 0);
    assert_eq!(on_dir(dir, "consume t --group away"), success("first\n"));
    assert_eq!(on_dir(dir, "groups reset running --topic t --to earliest").0, 0);
    let (_daemon, address) = serve(dir);
    let follow = |options: &str| Process::on_broker(&address, &format!("consume t --follow {options}"));
    let (mut alone, mut member) = (follow("--last 1"), follow("--group running --from latest"));
    assert_eq!([alone.line(), member.line()], ["first"; 2]);

    on_broker(&address, "topics alter t --partitions 2");
    on_broker(&address, "produce t -p 1 added");
    assert_eq!([alone.line(), member.line()], ["added"; 2]);
    let described = on_broker(&address, "groups describe away --json");
    assert!(described.contains(r#""partition":1,"committed":null,"end":1,"lag":1"#), "{described}");
}

#[test]
fn directory_in_use_gives_the_output_of_its_broker_and_of_a_closed_directory() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    let start = 1_370_044_800_000; // 2013-06-01
    for (name, partitions) in [("a", 3), ("b", 1)] {
        let topic = broker.topic(name).partitions(partitions).segment_bytes(64 << 10).create().unwrap();
        let mut producer = topic.producer().unwrap();
        for number in 0..90 {
            let value = format!(r#"{{"number":{number},"text":"{}"}}"#, name.repeat(3000));
            let time = Timestamp(start + i64::from(number) * 3_600_000);
            producer.produce(Record::new(&value).partition(number % partitions).timestamp(time)).unwrap();
        }
    }
    broker.topic("empty").create().unwrap();
    // Each command, its exit code, and the number of its lines if they are records.
    let commands = [
        ("consume a b empty --json", 0, Some(180)),
        ("consume a --from 10 --until 12 --json", 0, Some(6)),
        ("consume a b --from 2013-06-02 --until 2013-06-03 --json", 0, Some(48)),
        ("consume a --from 2013-06-02 --until 2013-06-03 --isolation-level read_committed", 0, Some(24)),
        ("consume a --last 4 --json", 0, Some(4)),
        ("consume a -o -2 -p 0,2 --json", 0, Some(4)),
        ("consume a --from 1000", 0, Some(0)),
        ("consume a --from 2030-01-01", 0, Some(0)),
        ("consume b --follow -n 90", 0, Some(90)),
        ("consume empty --timeout-ms 1", 0, Some(0)),
        ("export a", 0, Some(90)),
        ("export b --format csv --from 80", 0, Some(11)),
        ("topics list", 0, None),
        ("topics describe", 0, None),
        ("topics describe a --json", 0, None),
        ("consume a -p 3", 3, Some(0)),
        ("consume missing", 3, Some(0)),
        ("export missing", 3, Some(0)),
        ("topics describe missing", 3, Some(0)),
    ];
    // Partitions may be interleaved in any way.
    let sorted = |(code, stdout, _): (i32, String, String)| {
        let mut lines = Vec::from_iter(stdout.lines().map(String::from));
        lines.sort();
        (code, lines)
    };
    let port = broker.listen("127.0.0.1:0").unwrap();
    let address = port.addr().to_string();
    let expected = commands.map(|(words, code, count)| {
        let remote = sorted(run(&Vec::from_iter(words.split(' ').chain(["--broker", &address]))));
        assert_eq!((remote.0, count.and(Some(remote.1.len()))), (code, count), "{words}");
        let (code, stdout, stderr) = on_dir(dir.path(), words);
        assert!(sorted((code, stdout, String::new())) == remote, "{words}: {code}: {stderr}");
        remote
    });
    drop(port);
    broker.close(DEADLINE).unwrap();
    for ((words, ..), expected) in commands.iter().zip(expected) {
        assert!(sorted(on_dir(dir.path(), words)) == expected, "{words}");
    }
}

#[test]
fn start_at_a_deleted_offset_gives_a_warning() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    broker.topic("t").open().unwrap().delete_records_before(0, 2).unwrap();
    let warning = "warning: offsets 1..2 of t-0 have been deleted, so reading starts at 2\n";
    for words in ["consume t --from 1", "export t --format value --from 1"] {
        assert_eq!(on_dir(dir.path(), words), (0, "third\n".into(), warning.into()), "{words}");
    }
    for words in ["consume t --from 2", "consume t"] {
        assert_eq!(on_dir(dir.path(), words), success("third\n"), "{words}");
    }
    broker.close(DEADLINE).unwrap();
    assert_eq!(on_dir(dir.path(), "consume t --group g --from 1"), (0, "third\n".into(), warning.into()));
    // The committed offset takes precedence.
    assert_eq!(on_dir(dir.path(), "consume t --group g --from 1"), success(""));
}

#[test]
fn writing_commands_reject_a_directory_in_use_and_name_the_remedy() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    for words in
        ["produce t x", "topics create u", "topics delete t", "consume t -g g", "export t --on-damage quarantine"]
    {
        let (code, _, stderr) = on_dir(dir.path(), words);
        assert!(code == 4 && stderr.contains("stop that broker, or connect to it with `--broker"), "{code}: {stderr}");
        assert_eq!(stderr.contains("--group commits offsets"), words.contains("-g"), "{stderr}");
    }
    let (code, _, stderr) = on_dir(dir.path(), "consume t --follow --on-damage quarantine");
    assert!(code == 2 && stderr.contains("--on-damage skip"), "{code}: {stderr}");
}

#[test]
fn reading_changes_no_file_of_an_empty_or_closed_directory() {
    let dir = directory();
    assert_eq!(on_dir(dir.path(), "topics list --json"), success(""));
    assert_eq!(on_dir(dir.path(), "consume t").0, 3);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    broker.close(DEADLINE).unwrap();
    let before = files(dir.path());
    assert_readable(dir.path());
    // A broker would at least have written its process ID to the lock file.
    assert!(files(dir.path()) == before, "a file has changed");
}

#[test]
#[cfg(target_os = "linux")]
fn reading_leaves_the_recovery_of_a_killed_broker_to_its_successor() {
    let dir = directory();
    let (daemon, address) = serve(dir.path());
    for words in ["topics create t --set segment.bytes=64K", "produce t first", "produce t second", "produce t third"] {
        on_broker(&address, words);
    }
    drop(daemon);
    let before = files(dir.path());
    assert_readable(dir.path());
    assert!(files(dir.path()) == before, "a file has changed");
}

#[test]
#[cfg(unix)]
fn read_only_directory_is_readable() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    broker.close(DEADLINE).unwrap();
    let chmod = |mode| std::process::Command::new("chmod").args(["-R", mode]).arg(dir.path()).status().unwrap();
    assert!(chmod("a-w").success());
    assert_readable(dir.path());
    assert_eq!(on_dir(dir.path(), "consume t --on-damage skip"), success("first\nsecond\nthird\n"));
    assert!(chmod("u+w").success());
}

#[test]
fn directory_of_a_running_or_stopped_cluster_node_is_readable() {
    let dir = directory();
    let node = builder(dir.path()).cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open().unwrap();
    fill(&node);
    assert_readable(dir.path());
    let described = on_dir(dir.path(), "topics describe t --json").1;
    assert!(described.contains(r#""leader":null,"replicas":[]"#), "{described}");
    node.close(DEADLINE).unwrap();
    assert_readable(dir.path());
    let (code, _, stderr) = on_dir(dir.path(), "consume t -g g");
    assert!(code == 1 && stderr.contains("belongs to a cluster node"), "{code}: {stderr}");
}

#[test]
fn corruption_in_a_directory_in_use_is_refused_or_skipped() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    broker.close(DEADLINE).unwrap();
    for (path, mut bytes) in files(&dir.path().join("topics")) {
        if let Some(at) = bytes.windows(6).position(|window| window == b"second") {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
    let _broker = builder(dir.path()).open().unwrap();
    let (code, stdout, stderr) = on_dir(dir.path(), "consume t");
    assert!(code == 5 && stdout == "first\n" && stderr.contains("offsets 1..2 of t-0"), "{code}: {stdout}{stderr}");
    for words in ["consume t", "consume t --follow -n 2", "consume t --last 2"] {
        let (code, stdout, stderr) = on_dir(dir.path(), &format!("{words} --on-damage skip"));
        assert_eq!((code, &*stdout), (0, "first\nthird\n"), "{words}: {stderr}");
        assert!(stderr.starts_with("alert offsets 1..2 of t-0") && stderr.lines().count() == 1, "{words}: {stderr}");
    }
}

#[test]
fn records_that_a_power_loss_left_only_in_the_shared_log_are_read() {
    let machine = Simulated::new(1);
    let broker = Broker::builder().fs(machine.clone()).data_dir("/data").open().unwrap();
    let mut producer = broker.topic("t").partitions(2).segment_bytes(64 << 10).create().unwrap().producer().unwrap();
    for value in ["first", "second"] {
        producer.send_batch(&[0, 1].map(|partition| Record::new(value).partition(partition))).unwrap();
    }
    let (crashed, dir) = (machine.crash(0), directory());
    for path in crashed.files() {
        let copy = dir.path().join(path.strip_prefix("/data").unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::write(copy, crashed.read_file(path).unwrap()).unwrap();
    }
    let is_in_segment = |bytes: &Vec<u8>| bytes.windows(6).any(|window| window == b"second");
    assert!(!files(&dir.path().join("topics")).values().any(is_in_segment));
    assert_eq!(on_dir(dir.path(), "consume t -p 1"), success("first\nsecond\n"));
}

#[test]
fn recovery_alerts_are_printed() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    broker.close(DEADLINE).unwrap();
    fs::remove_file(files(dir.path()).keys().find(|path| path.ends_with("control")).unwrap()).unwrap();
    let (code, stdout, stderr) = on_dir(dir.path(), "consume t");
    assert_eq!((code, &*stdout), (0, "first\nsecond\nthird\n"), "{stderr}");
    assert!(stderr.starts_with("alert ") && stderr.contains("was rebuilt"), "{stderr}");
}

#[test]
fn last_segment_that_is_missing_or_has_a_bad_header_is_corruption() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    broker.close(DEADLINE).unwrap();
    let name = format!("{:020}.log", 0);
    let segment = files(dir.path()).into_keys().find(|path| path.ends_with(&name)).unwrap();
    let expect_corruption = || {
        for words in ["consume t", "topics list"] {
            let (code, _, stderr) = on_dir(dir.path(), words);
            assert!(code == 5 && stderr.contains("offsets 0..3 of t-0"), "{words}: {code}: {stderr}");
        }
    };
    let mut bytes = fs::read(&segment).unwrap();
    bytes[20] ^= 1;
    fs::write(&segment, bytes).unwrap();
    expect_corruption();
    fs::remove_file(segment).unwrap();
    expect_corruption();
}

#[test]
fn reading_finds_a_segment_restored_after_a_skipped_loss() {
    let dir = directory();
    let broker = builder(dir.path()).open().unwrap();
    fill(&broker);
    let partition = dir.path().join("topics").join(format!("{}-0", broker.topic("t").open().unwrap().id()));
    broker.close(DEADLINE).unwrap();
    let (segment, saved) = (partition.join(format!("{:020}.log", 0)), dir.path().join("saved"));
    fs::rename(&segment, &saved).unwrap();
    fs::remove_dir_all(&partition).unwrap();
    assert_eq!(on_dir(dir.path(), "consume t --on-damage skip").0, 0);
    let (code, _, stderr) = on_dir(dir.path(), "consume t");
    assert!(code == 5 && stderr.contains("an earlier recovery has skipped"), "{code}: {stderr}");

    fs::rename(saved, segment).unwrap();
    let (code, stdout, stderr) = on_dir(dir.path(), "consume t");
    assert!(
        code == 5 && stdout == "first\nsecond\nthird\n" && stderr.contains("offsets 3.."),
        "{code}: {stdout}{stderr}"
    );
}
