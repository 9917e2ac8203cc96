//! Tests of `headwater serve` as a child process: startup output, graceful shutdown, and clusters of daemons.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use headwater::{Broker, ShutdownKind};

#[cfg(unix)]
use crate::cli::{program, run};
use crate::client::{Client, METADATA, metadata_v4};
use crate::support::{directory, join_thread, wait_until};

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running `headwater serve` process and the lines of its stdout.
pub(crate) struct Daemon(KillOnDrop, Lines<BufReader<ChildStdout>>);

impl Daemon {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_headwater"));
        Self::spawn(command.args(arguments))
    }

    fn spawn(command: &mut Command) -> Self {
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("start headwater");
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        Self(KillOnDrop(child), lines)
    }

    /// Waits for the next `listening` line and returns its address.
    pub(crate) fn address(&mut self) -> SocketAddr {
        self.wait_for_line("listening ").parse().expect("an address")
    }

    /// Waits for the next stdout line that starts with `prefix`, and returns the rest of that line.
    pub(crate) fn wait_for_line(&mut self, prefix: &str) -> String {
        let mut lines = self.1.by_ref().map(|line| line.expect("a line"));
        let told = lines.find_map(|line| line.strip_prefix(prefix).map(str::to_owned));
        told.unwrap_or_else(|| panic!("the daemon printed no line that starts with {prefix:?}"))
    }

    fn stop(mut self) {
        let told = Command::new("kill").args(["-TERM", &self.0.0.id().to_string()]).status();
        assert!(told.expect("run kill").success());
        assert!(self.0.0.wait().expect("wait for the daemon").success());
    }
}

#[test]
#[cfg(unix)]
fn sigterm_shuts_daemon_down_cleanly() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    let mut daemon = Daemon::start(&["serve", "--dir", path, "--listen", "127.0.0.1:0", "--create-topics", "2"]);
    let mut client = Client::connect(daemon.address());
    client.send(METADATA, 4, 1, &metadata_v4(&["orders"], true));
    client.receive();
    daemon.stop();

    let orders = Broker::open(path).unwrap().topic("orders").open().unwrap();
    let ended: Vec<_> = orders.recovery().map(|report| report.ended).collect();
    assert_eq!(ended, [ShutdownKind::Closed; 2]);
}

#[test]
#[cfg(target_os = "linux")]
fn daemon_raises_open_file_limit_and_accepts_again_after_reaching_it() {
    let dir = directory();
    let script = r#"ulimit -Sn 32 && ulimit -Hn 64 && exec "$0" serve --listen 127.0.0.1:0 --dir "$1""#;
    let mut shell = Command::new("sh");
    let mut daemon = Daemon::spawn(shell.args(["-c", script, env!("CARGO_BIN_EXE_headwater")]).arg(dir.path()));
    let address = daemon.address();
    let last_descriptor = format!("/proc/{}/fd/63", daemon.0.0.id());
    // The kernel queues the connections that the daemon cannot accept yet.
    let mut clients: Vec<_> = (0..80).map(|_| Client::connect(address)).collect();
    wait_until("the daemon to reach its hard limit", || std::fs::read_link(&last_descriptor).is_ok());
    clients[0].check_served();
    clients.drain(..60);
    clients.iter_mut().for_each(Client::check_served);
    daemon.stop();
}

#[test]
#[cfg(unix)]
fn daemon_auto_creates_topics_unless_disabled() {
    for (more, partitions) in [(&[][..], Some(1)), (&["--no-create-topics"], None)] {
        let dir = directory();
        let path = dir.path().to_str().unwrap();
        let mut daemon = Daemon::start(&[&["serve", "--dir", path, "--listen", "127.0.0.1:0"], more].concat());
        let mut client = Client::connect(daemon.address());
        client.send(METADATA, 4, 1, &metadata_v4(&["flights"], true));
        client.receive();
        daemon.stop();
        let made = Broker::open(path).unwrap().topic("flights").open().ok();
        assert_eq!(made.map(|flights| flights.config().expect("known").partitions), partitions, "{more:?}");
    }
    // The directory is a file, so the broker would not start in any case.
    let (code, _, errors) = crate::cli_support::run(&["serve", "--dir", "/dev/null", "--create-topics", "0"]);
    assert!(code == 2 && errors.contains("--create-topics"), "{code}: {errors}");
}

#[test]
#[cfg(unix)]
fn topic_of_the_command_line_follows_a_changed_default() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    for hours in [1, 100] {
        let default = format!("log.retention.hours={hours}");
        let mut daemon =
            Daemon::start(&["serve", "--dir", path, "--listen", "127.0.0.1:0", "--topic", "t", "--set", &default]);
        let address = daemon.address().to_string();
        let (_, described, _) = run(&["topics", "describe", "t", "--broker", &address]);
        assert!(described.contains(&(hours * 3_600_000).to_string()), "{described}");
        daemon.stop();
    }
}

#[test]
#[cfg(unix)]
fn exhausted_disk_budget_rejects_writes_and_prints_alert() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    let mut daemon = Daemon::start(&["serve", "--dir", path, "--listen", "127.0.0.1:0", "--disk-budget", "1M"]);
    let address = daemon.address().to_string();
    let small = ["--set", "segment.bytes=65536", "--set", "max.message.bytes=16384", "--broker", &address];
    assert_eq!(run(&[&["topics", "create", "orders"], &small[..]].concat()).0, 0);
    let file = dir.path().with_extension("json");
    std::fs::write(&file, format!("\"{}\"\n", "x".repeat(10_000)).repeat(200)).unwrap();
    let (code, _, told) = run(&["import", file.to_str().unwrap(), "--topic", "orders", "--broker", &address]);
    std::fs::remove_file(file).unwrap();
    assert!(code == 1 && told.contains("disk budget of 1048576 bytes"), "{code}: {told}");
    let alert = join_thread("an alert comes", thread::spawn(move || daemon.wait_for_line("alert ")));
    assert!(alert.contains("disk budget's 1048576 bytes"), "{alert}");
}

/// A cluster of three daemons on this machine.
#[cfg(unix)]
struct ThreeNodes {
    dir: tempfile::TempDir,
    /// The `--cluster` address of each node.
    peers: [String; 3],
    /// The running daemons, each with its client address.
    daemons: Vec<(String, Daemon)>,
}

#[cfg(unix)]
impl ThreeNodes {
    const NAMES: [&str; 3] = ["a", "b", "c"];

    fn start() -> Self {
        let peers = crate::ports::addresses(3).try_into().expect("three addresses");
        let mut three = Self { dir: directory(), peers, daemons: Vec::new() };
        three.daemons = (0..3).map(|at| three.serve(at, &[])).collect();
        wait_until("all are up", || three.states(0) == ["up"; 3]);
        // A node's ID can be listed before its name has been replicated.
        wait_until("all have names", || three.nodes(0).iter().all(|node| node["name"].is_string()));
        wait_until("all have announced their listeners", || three.nodes(0).iter().all(|node| node["address"] != ""));
        three
    }

    fn serve(&self, at: usize, more: &[&str]) -> (String, Daemon) {
        let (data, seeds) = (self.dir.path().join(Self::NAMES[at]), self.peers.join(","));
        let mut arguments =
            vec!["serve", "--dir", data.to_str().expect("the path is UTF-8"), "--listen", "127.0.0.1:0"];
        arguments.extend(["--node", Self::NAMES[at], "--cluster", &self.peers[at], "--seeds", &seeds]);
        arguments.push("--cluster-insecure");
        let mut daemon = Daemon::start(&[&arguments, more].concat());
        (daemon.address().to_string(), daemon)
    }

    /// Runs a command against node `at`, and returns its exit code, stdout and stderr.
    fn run_at(&self, at: usize, words: &str) -> (i32, String, String) {
        let words = format!("{words} --broker {}", self.daemons[at].0);
        run(&words.split(' ').collect::<Vec<_>>())
    }

    fn nodes(&self, at: usize) -> Vec<serde_json::Value> {
        let (_, lines, _) = self.run_at(at, "cluster status --json");
        lines.lines().map(|line| serde_json::from_str(line).expect("an object")).collect()
    }

    fn in_sync(&self, at: usize) -> Vec<u64> {
        self.nodes(at).iter().map(|node| node["in_sync"].as_u64().expect("a number")).collect()
    }

    fn states(&self, at: usize) -> Vec<String> {
        self.nodes(at).iter().map(|node| node["state"].as_str().expect("a word").into()).collect()
    }
}

#[test]
#[cfg(unix)]
fn cluster_leave_removes_live_node_and_rejects_down_node() {
    let mut three = ThreeNodes::start();
    assert!(three.nodes(0).iter().map(|node| node["name"].as_str()).eq(ThreeNodes::NAMES.map(Some)));
    let (code, _, told) = three.run_at(0, "cluster leave --node d");
    assert!(code == 3 && told.contains("\"d\""), "{code}: {told}");

    // The request goes to the leaving node, so the client must learn of the removal from another node.
    let (code, said, told) = three.run_at(2, "cluster leave --node c");
    assert!(code == 0 && said.starts_with("c has left"), "{code}: {told}");
    assert_eq!(three.states(0), ["up"; 2]);

    three.daemons.truncate(1);
    wait_until("b is down", || three.states(0) == ["up", "down"]);
    let (code, _, told) = three.run_at(0, "cluster leave --node b");
    assert!(code == 6 && told.contains("cluster remove b"), "{code}: {told}");
}

#[test]
#[cfg(unix)]
fn cluster_remove_and_recover_alone_handle_lost_nodes() {
    let mut three = ThreeNodes::start();
    three.daemons.truncate(2);
    assert_eq!(three.run_at(0, "cluster remove c --json").1, "{\"node\":3,\"name\":\"c\",\"done\":\"removed\"}\n");
    assert_eq!(three.states(1), ["up"; 2]);
    assert_eq!(three.run_at(0, "topics create orders").0, 0);
    wait_until("the second node lists the topic", || three.run_at(1, "topics --json").1.contains("orders"));

    let lost = three.nodes(0)[0]["cluster"].as_str().expect("an id").to_owned();
    three.daemons.clear();
    let left = three.serve(1, &["--recover-alone", &lost]);
    three.daemons.push(left);
    wait_until("the recovered node accepts writes", || three.run_at(0, "produce orders paid").0 == 0);
    assert!(three.nodes(0).iter().map(|node| node["name"].as_str()).eq([Some("b")]));
    assert_ne!(three.nodes(0)[0]["cluster"], *lost);
}

#[test]
#[cfg(unix)]
fn dry_run_lists_survivors_and_recovery_takes_their_records() {
    let mut three = ThreeNodes::start();
    assert_eq!(three.run_at(1, "topics create orders").0, 0);
    let lost = three.nodes(1)[0]["cluster"].as_str().expect("an id").to_owned();
    drop(three.daemons.remove(0));
    wait_until("b and c store a record", || three.run_at(0, "produce orders paid").0 == 0);
    wait_until("b has it", || three.run_at(0, "cluster health").1 == "degraded\n  node a is down\n");
    three.daemons.truncate(1);
    wait_until("b has no quorum", || three.run_at(0, "cluster health").1.contains("no leader in shards 0-3"));

    let dir = three.dir.path().join("a");
    let mut words = vec!["serve", "--dir", dir.to_str().unwrap(), "--node", "a", "--cluster", &three.peers[0]];
    words.extend(["--cluster-insecure", "--recover-alone", &lost, "--dry-run"]);
    let (code, text, errors) = run(&words);
    assert!(
        code == 0 && text.contains("recovered from a, b\n") && text.contains("every acknowledged"),
        "{text}{errors}"
    );
    assert!(text.contains("nothing has changed"), "{text}");
    let plan: serde_json::Value = serde_json::from_str(&run(&[&words[..], &["--json"]].concat()).1).unwrap();
    assert_eq!(
        (plan["shards"][0]["source"].as_str(), &plan["unreachable"][0]),
        (Some("b"), &three.peers[2].as_str().into())
    );

    let recovered = three.serve(0, &["--recover-alone", &lost]);
    three.daemons.insert(0, recovered);
    wait_until("a has the record", || three.run_at(0, "consume orders").1.starts_with("paid\n"));
    assert!(three.run_at(1, "cluster status").2.contains("node a is forming a new cluster"));
}

#[test]
#[cfg(unix)]
fn cluster_health_exits_by_state_and_status_marks_a_stale_view() {
    let mut three = ThreeNodes::start();
    assert_eq!(three.run_at(0, "topics create orders --partitions 3").0, 0);
    wait_until("the cluster is healthy", || {
        three.run_at(0, "cluster health") == (0, "healthy\n".into(), String::new())
    });
    let (_, text, _) = three.run_at(0, "cluster status");
    assert!(text.contains("SHARD  LEADER") && text.contains("a,b,c"), "{text}");
    assert!(three.nodes(0).len() == 3 && three.nodes(0).iter().all(|node| node.get("stale").is_none()));
    assert_eq!(three.run_at(0, "cluster shards --json").1.matches(r#""voters":["a","b","c"]"#).count(), 4);

    three.daemons.truncate(2);
    assert_ne!(three.run_at(0, "cluster health").0, 0, "a node has just stopped");
    wait_until("the cluster is degraded", || {
        let (code, json, _) = three.run_at(0, "cluster health --json");
        code == 8 && json.starts_with(r#"{"health":"degraded""#) && json.contains(r#""problems":["node c is down"]"#)
    });
    three.daemons[0].1.wait_for_line("alert node c (ID 3) is down");

    three.daemons.truncate(1);
    wait_until("no shard has a leader", || {
        let (code, text, _) = three.run_at(0, "cluster health");
        code == 9 && text.contains("no leader in shards 0-3")
    });
    // This takes long enough for the node to count as cut off.
    let (code, _, refusal) = three.run_at(0, "cluster remove c");
    assert!(code == 9 && refusal.contains("nothing was changed"), "{code}: {refusal}");
    let (code, _, warning) = three.run_at(0, "cluster status");
    assert!(code == 0 && warning.contains("stale"), "{code}: {warning}");
    for node in three.nodes(0) {
        let is_unknown = node["leads"] == 0 && node["in_sync"] == 0 && node["coordinator"] == false;
        assert!(node["stale"].is_string() && is_unknown, "{node}");
    }
}

#[test]
#[cfg(unix)]
fn node_that_has_left_reports_no_current_state_of_its_own() {
    let three = ThreeNodes::start();
    assert_eq!(three.run_at(0, "cluster leave c").0, 0);
    wait_until("the node knows that it has left", || {
        three.run_at(2, "cluster status").2.contains("no longer a member")
    });
    assert!(three.nodes(2).iter().all(|node| node["stale"].is_string()));
    wait_until("another node answers for it", || {
        let (code, _, warning) = three.run_at(2, "cluster health");
        code == 0 && warning.contains("another node")
    });
}

/// A shell pipeline that produces or consumes must keep running while nodes restart.
#[test]
#[cfg(unix)]
fn produce_and_consume_survive_restart_of_each_node() {
    let mut three = ThreeNodes::start();
    assert_eq!(three.run_at(1, "topics create orders --partitions 6").0, 0);
    let all = three.daemons.iter().map(|(address, _)| address.as_str()).collect::<Vec<_>>().join(",");
    let start = |words: &str| {
        let words = format!("{words} --broker {all}");
        let mut command = program(&words.split(' ').collect::<Vec<_>>());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start headwater")
    };
    let mut producing = start("produce orders --separator : --acks replicated");
    let consuming = ["consume orders --follow", "consume orders --follow --group billing"].map(start);
    let mut readers = consuming.map(|mut child| {
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        (KillOnDrop(child), lines.map(|line| line.expect("a line")))
    });
    let mut input = producing.stdin.take().expect("stdin is piped");
    let mut send = |numbers: std::ops::Range<u32>| {
        numbers.for_each(|number| writeln!(input, "{number}:{number}").expect("write to the producer's stdin"));
    };
    let expected = |numbers: std::ops::Range<u32>| numbers.map(|number| number.to_string()).collect::<BTreeSet<_>>();
    send(0..300);
    for (_, lines) in &mut readers {
        assert_eq!(lines.take(300).collect::<BTreeSet<_>>(), expected(0..300));
    }
    let [(_once, once), (_group, group)] = &mut readers;
    // Restart every node in turn, so that one of the restarts hits the group coordinator.
    for at in 0..3 {
        let numbers = 300 * (at as u32 + 1)..300 * (at as u32 + 2);
        drop(three.daemons.remove(at));
        send(numbers.clone());
        assert_eq!(once.take(300).collect::<BTreeSet<_>>(), expected(numbers.clone()), "each record is delivered once");
        // The group may deliver uncommitted records again, so tolerate duplicates.
        let mut missing = expected(numbers);
        while !missing.is_empty() {
            missing.remove(&group.next().expect("the group consumer is still running"));
        }
        let deadline = std::time::Instant::now() + crate::support::TEST_TIMEOUT;
        while !three.in_sync(0).into_iter().eq((0..3).map(|node| if node == at { 0 } else { 6 })) {
            let is_in_time = std::time::Instant::now() < deadline;
            assert!(is_in_time, "only node {at} should be out of sync: {:?}", three.nodes(0));
            std::thread::sleep(Duration::from_millis(10));
        }
        let again = three.serve(at, &[]);
        three.daemons.insert(at, again);
        wait_until("all are up", || three.states(at) == ["up"; 3]);
        wait_until("the restarted node is in sync", || three.in_sync(at) == [6; 3]);
    }
    drop(input);
    assert!(producing.wait().expect("wait for the producer").success());
}

#[test]
fn daemon_with_duplicate_node_name_reports_join_failure() {
    let (dir, listener) = (directory(), TcpListener::bind("127.0.0.1:0").unwrap());
    let seed = listener.local_addr().unwrap().to_string();
    drop(listener);
    let start = |data: &str, peer: &str| {
        let data = dir.path().join(data);
        let mut arguments = vec!["serve", "--dir", data.to_str().unwrap(), "--listen", "127.0.0.1:0"];
        arguments.extend(["--node", "a", "--cluster", peer, "--seeds", &seed, "--cluster-insecure"]);
        Daemon::start(&arguments)
    };
    let _first = start("first", &seed);
    let mut twin = start("twin", "127.0.0.1:0");
    let mut said = BufReader::new(twin.0.0.stderr.take().unwrap()).lines();
    let (tell, told) = channel();
    std::thread::spawn(move || tell.send(said.next()));
    let words =
        told.recv_timeout(Duration::from_secs(30)).expect("the second daemon prints an error").unwrap().unwrap();
    assert!(words.contains("is not participating") && words.contains(&seed), "{words}");
}

#[test]
fn insecure_listener_error_mentions_allow_insecure() {
    let dir = directory();
    let mut daemon = Daemon::start(&["serve", "--dir", dir.path().to_str().unwrap(), "--listen", "0.0.0.0:0"]);
    let mut words = String::new();
    daemon.0.0.stderr.take().unwrap().read_to_string(&mut words).unwrap();
    assert!(!daemon.0.0.wait().unwrap().success());
    assert!(words.contains("--allow-insecure"), "{words}");
}
