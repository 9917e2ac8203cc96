//! Commands give the same results on a directory, on a broker and on an older Kafka, and need no more permissions than
//! Kafka's own tools.

pub(crate) mod relay;

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use headwater::fault::{Api, ErrorCode, Fault};
use headwater::time::Clock;
use headwater::{Acl, Broker, Operation, Principal, Record, Resource, Start, Timestamp};
use serde_json::{Value, json};

use crate::support::{directory, on_both, program, run};
use relay::{KAFKA_2_1, array, bytes, relay, request, string};

const TIMEOUT: Duration = Duration::from_secs(120);

type Outcome = (i32, String, String);

fn on_broker(address: SocketAddr, line: &str) -> Outcome {
    run(&line.split(' ').chain(["--broker", &address.to_string()]).collect::<Vec<_>>())
}

fn on_dir(dir: &Path, line: &str) -> Outcome {
    run(&line.split(' ').chain(["--dir", dir.to_str().expect("the path is UTF-8")]).collect::<Vec<_>>())
}

/// Returns the stdout of a command that must succeed.
#[track_caller]
fn stdout((code, out, errors): Outcome) -> String {
    assert_eq!(code, 0, "{errors}");
    out
}

#[track_caller]
fn rows(outcome: Outcome) -> Vec<Value> {
    stdout(outcome).lines().map(|line| serde_json::from_str(line).expect("a JSON object")).collect()
}

/// Creates the topic `t` with the records `a`, `b` and `c`.
fn fill(broker: &Broker) {
    let mut producer = broker.topic("t").create().expect("a topic").producer().expect("a producer");
    producer.send_batch(&["a", "b", "c"].map(Record::new)).expect("sent");
}

/// Cuts off the times at the end of a group's rows, which change from run to run and which older brokers do not tell.
fn without_times(out: &str) -> String {
    let column = out.find("OLDEST-UNREAD");
    let cut = |line: &str| format!("{}\n", &line[..column.or(line.find("\"oldest_unread_age")).unwrap_or(line.len())]);
    if column.is_some() || out.contains("\"oldest_unread_age") { out.lines().map(cut).collect() } else { out.into() }
}

/// Commands in the order in which they run, each with its exit code.
const SCRIPT: &[(i32, &str)] = &[
    (0, "topics create -t t -p 2 --config retention.ms=7d --set max.message.bytes=1024"),
    (4, "topics create t"),
    (0, "topics create t --if-not-exists"),
    (2, "topics create u --replicas 3"),
    (2, "topics create u --set banana=1"),
    (2, "topics create u --set segment.bytes=1"),
    (2, "topics create __wal"),
    (2, "topics describe __consumer_offsets"),
    (3, "topics describe u"),
    (3, "topics alter u --set retention.ms=1"),
    (3, "topics alter u --partitions 3"),
    (3, "topics delete u --json"),
    (0, "topics delete u --if-exists"),
    (2, "topics alter t --partitions 1"),
    (2, "topics alter t --set retention.ms=soon"),
    (2, "topics alter t --unset banana"),
    (0, "topics alter t --partitions 3 --set segment.ms=1h"),
    (0, "topics alter t --unset segment.ms"),
    (0, "topics describe t"),
    (0, "topics describe t --json"),
    (0, "produce t a --partition 1"),
    (0, "produce t b --partition 1"),
    (0, "produce t c --partition 1"),
    (3, "produce u a"),
    (3, "produce t a --partition 7"),
    (1, "produce t a --acks replicated --json"),
    (0, "topics list"),
    (0, "consume t --from 1"),
    (3, "consume u"),
    (3, "consume u --group g --follow"),
    (0, "consume t --group g --from 1"),
    (0, "consume t --group g"),
    (0, "groups list"),
    (0, "groups reset -g g -t t --to-earliest"),
    (0, "groups describe --json"),
    (0, "consume t --group g -n 2"),
    (0, "groups describe g"),
    (3, "groups describe h"),
    (3, "groups reset h --to 0"),
    (3, "groups reset g --to 0 --topic u"),
    (3, "groups delete h"),
    (0, "groups delete g"),
    (0, "topics delete t"),
    (0, "groups list"),
    (0, "groups describe"),
];

#[test]
fn script_gives_the_same_results_on_a_directory_a_broker_and_an_older_broker() {
    let dir = directory();
    let brokers = [(); 2].map(|()| Broker::in_memory().unwrap());
    let ports = brokers.each_ref().map(|broker| broker.listen("127.0.0.1:0").unwrap());
    let (current, older) = (ports[0].addr(), relay(ports[1].addr(), KAFKA_2_1, &[]));
    let mut differences = Vec::new();
    for (code, line) in SCRIPT {
        let outcomes = [on_dir(&dir.path().join("data"), line), on_broker(current, line), on_broker(older, line)];
        // Suggested commands name their own target.
        let targets = [
            format!(" --dir {}`", dir.path().join("data").display()),
            format!(" --dir {}`", dir.path().join("data").display()).replace('\\', "\\\\"),
            format!(" -b {current}`"),
            format!(" -b {older}`"),
        ];
        let outcomes = outcomes.map(|(code, out, errors)| {
            (code, without_times(&out), targets.iter().fold(errors, |text, target| text.replace(target, "`")))
        });
        if outcomes.iter().any(|outcome| outcome.0 != *code || *outcome != outcomes[0]) {
            differences.push(format!("{line}: {outcomes:#?}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn describe_tells_own_settings_from_defaults_and_shows_replicas() {
    let dir = directory();
    stdout(on_dir(dir.path(), "topics create t --set cleanup.policy=delete"));
    let text = stdout(on_dir(dir.path(), "topics describe t"));
    assert!(
        text.starts_with("cleanup.policy = delete\n") && text.contains("\nretention.ms = -1 (default)\n"),
        "{text}"
    );
    let described = &rows(on_dir(dir.path(), "topics describe t --json"))[0];
    assert_eq!(described["overrides"], json!({"cleanup.policy": "delete"}));
    let partition = json!({"partition": 0, "first": 0, "end": 0, "leader": 0, "replicas": [0], "in_sync": [0]});
    assert_eq!(described["partitions"], json!([partition]));
}

#[test]
fn older_broker_names_the_release_that_a_command_needs() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let older = relay(port.addr(), KAFKA_2_1, &[]);
    for (line, release) in [("quotas list", "2.6"), ("users list", "2.7"), ("transactions list", "3.0")] {
        let (code, _, errors) = on_broker(older, line);
        assert!(code == 1 && errors.contains(&format!("needs Apache Kafka {release} or later")), "{line}: {errors}");
    }
    assert_eq!(rows(on_broker(older, "cluster status --json"))[0]["state"], "up");
}

#[test]
fn producer_that_is_denied_a_producer_id_sends_without_idempotence_and_never_twice() {
    let broker = Broker::in_memory().unwrap();
    broker.topic("t").create().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    port.inject_fault(Fault::error(Api::InitProducerId, ErrorCode::CLUSTER_AUTHORIZATION_FAILED).always()).unwrap();
    stdout(on_broker(port.addr(), "produce t a"));
    port.inject_fault(Fault::drop_response(Api::Produce)).unwrap();
    let (code, _, errors) = on_broker(port.addr(), "produce t b");
    assert!(code == 7 && errors.contains("IdempotentWrite"), "{errors}");
    assert_eq!(stdout(on_broker(port.addr(), "consume t")), "a\nb\n");
}

/// A child process that is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn classic_members_share_the_partitions() {
    let broker = Broker::in_memory().unwrap();
    let mut producer = broker.topic("t").partitions(2).create().unwrap().producer().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let older = relay(port.addr(), KAFKA_2_1, &[]);
    let mut members = [(); 2].map(|()| {
        let mut command = program(&["consume", "t", "--group", "g", "--follow", "--broker", &older.to_string()]);
        Running(command.stdout(Stdio::piped()).spawn().unwrap())
    });
    let deadline = Instant::now() + TIMEOUT;
    let owners = || {
        let described = on_broker(older, "groups describe g --json").1;
        let owner = |line| serde_json::from_str::<Value>(line).ok()?["member"].as_str().map(str::to_owned);
        described.lines().filter_map(owner).collect::<BTreeSet<_>>()
    };
    while owners().len() < 2 {
        assert!(Instant::now() < deadline, "the group did not settle");
        thread::yield_now();
    }
    assert_eq!(on_broker(older, "groups reset g --to 0 --topic t").0, 4);
    producer.send_batch(&[Record::new("a").partition(0), Record::new("b").partition(1)]).unwrap();
    let (sender, lines) = std::sync::mpsc::channel();
    for member in &mut members {
        let (sender, out) = (sender.clone(), BufReader::new(member.0.stdout.take().unwrap()));
        thread::spawn(move || out.lines().next().map(|line| sender.send(line.unwrap())));
    }
    let first_lines = BTreeSet::from([(); 2].map(|()| lines.recv_timeout(TIMEOUT).unwrap()));
    assert_eq!(first_lines, ["a".into(), "b".into()].into());
}

#[test]
fn group_does_not_commit_records_beyond_the_end_position() {
    let dir = directory();
    // The large records take several polls, so the command goes on after it has passed the end of partition 0.
    let files = [("0", 1), ("1", 900_000)].map(|(partition, length)| {
        let path = dir.path().join(partition);
        fs::write(&path, ("x".repeat(length) + "\n").repeat(8)).unwrap();
        (partition, path)
    });
    on_both(|run| {
        stdout(run(&["topics", "create", "t", "--partitions", "2"]));
        for (partition, path) in &files {
            stdout(run(&["produce", "t", "--partition", partition, "--file", path.to_str().expect("UTF-8")]));
        }
        assert_eq!(stdout(run(&["consume", "t", "-g", "g", "--until", "5", "--format", "%o"])).len(), 10);
        let committed = rows(run(&["groups", "describe", "g", "--json"]));
        assert_eq!([&committed[0]["committed"], &committed[1]["committed"]], [5, 5]);
    });
}

#[test]
fn member_that_is_removed_while_its_output_blocks_commits_what_it_printed() {
    for is_classic in [false, true] {
        let clock = Clock::manual(Timestamp(1_700_000_000_000));
        let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
        // One record is more than a pipe holds.
        let value = "x".repeat(500_000);
        broker.topic("t").create().unwrap().producer().unwrap().produce(Record::new(&value)).unwrap();
        let port = broker.listen("127.0.0.1:0").unwrap();
        let address = if is_classic { relay(port.addr(), KAFKA_2_1, &[]) } else { port.addr() };
        let mut command = program(&["consume", "t", "--group", "g", "--broker", &address.to_string()]);
        let mut member = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        let (mut out, mut printed) = (member.0.stdout.take().unwrap(), vec![0]);
        out.read_exact(&mut printed).unwrap();
        clock.advance(Duration::from_secs(60));
        out.read_to_end(&mut printed).unwrap();
        assert!(member.0.wait().unwrap().success());
        assert_eq!(printed.len(), value.len() + 1);
        assert_eq!(rows(on_broker(address, "groups describe g --json"))[0]["committed"], 1);
    }
}

#[test]
fn commands_need_only_the_permissions_of_kafkas_tools() {
    type Grant<'a> = (Operation, &'a Resource<'a>);
    use Operation::{Alter, AlterConfigs, Create, Delete, Describe, Read, Write};
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    fill(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let (t, u, g) = (Resource::topic("t"), Resource::topic("u"), Resource::group("g"));
    let cases: [(&str, &[Grant<'_>], &str); 13] = [
        ("topics create u", &[(Create, &u)], "topic u created"),
        ("topics alter u --set retention.ms=1d", &[(AlterConfigs, &u)], "topic u altered"),
        ("topics alter u --partitions 2", &[(Alter, &u)], "partitions: 2"),
        ("topics list --json", &[(Describe, &t)], r#""records":3"#),
        ("topics describe t --json", &[(Describe, &t)], r#""settings":null"#),
        ("topics delete u", &[(Delete, &u)], "deleted"),
        ("produce t d", &[(Write, &t)], "offset 3"),
        ("consume t", &[(Read, &t)], "d"),
        ("consume t --group g -n 1", &[(Read, &t), (Read, &g)], "a"),
        ("groups list --json", &[(Describe, &g)], r#""group":"g""#),
        ("groups describe g --json", &[(Describe, &t), (Describe, &g)], r#""lag":3"#),
        ("groups reset g --to 2 --json", &[(Read, &t), (Read, &g)], r#""lag":2"#),
        ("groups delete g", &[(Delete, &g)], "deleted"),
    ];
    for (line, grants, expected) in cases {
        broker.acls().remove(|_| true).unwrap();
        let acl = |(operation, resource): &(_, &Resource<'_>)| {
            Acl::allow(Principal::anonymous(), *operation, (*resource).clone())
        };
        broker.acls().add(grants.iter().map(acl)).unwrap();
        let (code, out, errors) = on_broker(port.addr(), line);
        assert!(code == 0 && out.contains(expected), "{line}: {code}: {out}{errors}");
    }
}

#[test]
fn forbidden_group_does_not_hide_the_others() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    fill(&broker);
    broker.group("open").reset(Start::Earliest, ["t"]).unwrap();
    let mut member = broker.consumer("secret", Start::Earliest).topics(["t"]).build().unwrap();
    member.poll(TIMEOUT).unwrap().unwrap().commit().unwrap();
    let visible = [Resource::CLUSTER, Resource::topic("t"), Resource::group("open")];
    broker.acls().add(visible.map(|it| Acl::allow(Principal::anonymous(), Operation::Describe, it))).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();

    let listed = rows(on_broker(port.addr(), "groups list --json"));
    assert_eq!(
        (&listed[0]["members"], &listed[1]["group"], &listed[1]["members"]),
        (&json!(0), &json!("secret"), &Value::Null)
    );
    let (code, out, errors) = on_broker(port.addr(), "groups describe");
    assert!(code == 0 && out.contains("open") && errors.contains("skipped group secret"), "{out}{errors}");
    assert_eq!(on_broker(port.addr(), "groups describe secret").0, 7);
}

#[test]
fn connect_group_is_listed_described_and_deleted() {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).open().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let (group, protocol) = (string("workers"), [string("default"), bytes(b"opaque")].concat());
    let session_ms = 600_000_i32.to_be_bytes().to_vec();
    let joined =
        request(port.addr(), 11, &[group.clone(), session_ms, string(""), string("connect"), array(&[protocol])]);
    // The error code, the generation and the protocol's name precede the ID of the leader, which is this member.
    let (generation, rest) = (joined[2..6].to_vec(), &joined[6 + string("default").len()..]);
    let member = rest[..2 + usize::from(rest[1])].to_vec();
    let assignment = [member.clone(), bytes(b"\0\0not a list of partitions")].concat();
    assert_eq!(
        request(port.addr(), 14, &[group.clone(), generation, member.clone(), array(&[assignment])])[..2],
        [0, 0]
    );

    let listed = json!({"group": "workers", "state": "stable", "members": 1, "type": "connect"});
    assert_eq!(rows(on_broker(port.addr(), "groups list --json")), [listed]);
    let (code, _, errors) = on_broker(port.addr(), "groups describe workers");
    assert!(code == 0 && errors.contains("connect group \"workers\" has no committed offsets"), "{errors}");
    assert_eq!(on_broker(port.addr(), "groups delete workers").0, 4);

    assert_eq!(request(port.addr(), 13, &[group, member]), [0, 0]);
    let lines = ["groups list", "groups describe", "groups describe workers"];
    let served = lines.map(|line| on_broker(port.addr(), line));
    assert!(served[0].1.contains("connect"), "{served:?}");
    port.close(TIMEOUT).unwrap();
    broker.close(TIMEOUT).unwrap();
    assert_eq!(lines.map(|line| on_dir(dir.path(), line)), served);
    stdout(on_dir(dir.path(), "groups delete workers"));
    assert_eq!(stdout(on_dir(dir.path(), "groups list --json")), "");
}

/// The response follows Kafka's `StreamsGroupDescribeResponse.json`.
#[test]
fn member_of_a_streams_group_owns_the_source_partitions_of_its_tasks() {
    let broker = Broker::in_memory().unwrap();
    fill(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let response: [&[u8]; 7] = [
        b"\0\0\0\0\0\x02",                                      // tags, throttle time, one group
        b"\0\0\0\x04app\x07Stable\0\0\0\x01\0\0\0\x01",         // no error, name, state, epochs
        b"\x01\0\0\0\0\x02\x020\x02\x02t\x01\x01\x01\0\0",      // a topology whose subtopology "0" reads t
        b"\x02\x02m\0\0\0\x01\0\0\x02c\x02h\0\0\0\0\x02p",      // one member, up to its process ID
        b"\x01\x02h\xff\xff\0\x01\x01\x01",                     // an endpoint, no client tags or task offsets
        b"\x02\x020\x02\0\0\0\0\0\x01\x01\0\x01\x01\x01\0\0\0", // the active task 0_0, no target, not classic
        b"\x80\0\0\0\0\0",                                      // no authorized operations
    ];
    let address = relay(port.addr(), &[KAFKA_2_1, &[(89, 0)]].concat(), &[(89, response.concat())]);
    let row = &rows(on_broker(address, "groups describe app --json"))[0];
    assert_eq!((&row["topic"], &row["member"], &row["lag"]), (&json!("t"), &json!("m"), &json!(3)));
}

#[test]
fn share_group_lag_excludes_finished_jobs_on_a_directory() {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).open().unwrap();
    fill(&broker);
    let queue = broker.queue("g").topic("t").build().unwrap();
    let [first, second, third] = [(); 3].map(|()| queue.take(TIMEOUT).unwrap().unwrap());
    second.ack().unwrap();
    third.ack().unwrap();
    drop((first, queue));
    let port = broker.listen("127.0.0.1:0").unwrap();
    // An AlterShareGroupOffsets request without topics makes the queue a share group. The error code follows the tags and
    // the throttle time.
    assert_eq!(request(port.addr(), 91, &[b"\0\x02g\x01\0".to_vec()])[5..7], [0, 0]);
    port.close(TIMEOUT).unwrap();
    broker.close(TIMEOUT).unwrap();
    let row = &rows(on_dir(dir.path(), "groups describe g --json"))[0];
    assert_eq!((&row["committed"], &row["lag"]), (&json!(0), &json!(1)));
}

#[test]
fn corrupt_records_are_reported_as_corrupt_over_the_port() {
    let dir = directory();
    for line in ["topics create t", "produce t first", "produce t second", "produce t third"] {
        stdout(on_dir(dir.path(), line));
    }
    let partitions = fs::read_dir(dir.path().join("topics")).unwrap();
    for file in partitions.flat_map(|partition| fs::read_dir(partition.unwrap().path()).unwrap()) {
        let mut file = fs::File::options().read(true).write(true).open(file.unwrap().path()).unwrap();
        let mut head = Vec::new();
        Read::by_ref(&mut file).take(1 << 16).read_to_end(&mut head).unwrap();
        if let Some(at) = head.windows(6).position(|window| window == b"second") {
            file.seek(SeekFrom::Start(at as u64)).and_then(|_| file.write_all(b"X")).unwrap();
        }
    }
    let broker = Broker::builder().data_dir(dir.path()).open().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let (code, out, errors) = on_broker(port.addr(), "consume t");
    assert!(code == 5 && out == "first\n" && errors.contains("corrupt"), "{code}: {out}{errors}");
}

#[test]
fn admin_commands_retry_after_a_leader_change() {
    let broker = Broker::in_memory().unwrap();
    fill(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    for (line, fault) in [
        ("topics list", Fault::error(Api::ListOffsets, ErrorCode::NOT_LEADER_OR_FOLLOWER)),
        ("topics describe t", Fault::disconnect(Api::ListOffsets)),
        ("groups reset g --to 1 --topic t", Fault::error(Api::OffsetCommit, ErrorCode::NOT_COORDINATOR)),
        ("groups describe g", Fault::error(Api::FindCoordinator, ErrorCode::COORDINATOR_NOT_AVAILABLE)),
        ("groups delete g", Fault::error(Api::FindCoordinator, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS)),
    ] {
        port.inject_fault(fault).unwrap();
        let (code, _, errors) = on_broker(port.addr(), line);
        assert_eq!(code, 0, "{line}: {errors}");
    }
}
