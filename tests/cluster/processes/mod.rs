//! Fault injection with real processes, disks and sockets.
//!
//! The leader is killed every five seconds. In between, a process is paused, its links fail in one or both directions,
//! or its disk is full. All nodes produce throughout. At the end, every acknowledged record must exist exactly once, at
//! the same offset on all nodes.
//!
//! This command runs two minutes with three processes and two minutes with five, and prints a report:
//!
//! ```text
//! HEADWATER_SIZE=full cargo test --release --features network --test cluster leaders_are_killed -- --nocapture
//! ```
//!
//! - `HEADWATER_CLUSTER_SECONDS`: duration of the fault phase (default: 120 at full size, 12 at quick size)
//! - `HEADWATER_CLUSTER_NODES`: number of processes (default: 3, then 5)
//! - `HEADWATER_SEED`: seed for the choice of faults and nodes
//! - `HEADWATER_CLUSTER_KILLS`: number of leaders killed in the failover test, which has no other faults (default: 2)

mod child;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::links::{LinkFault, Links};
use crate::random::{Random, show_seed};
use crate::simulation::history::{Client, Event, Value, violations};
use crate::size::{setting, sized};
use crate::{addresses, until};

const TEST: &str = "processes::leaders_are_killed_without_loss_or_duplicates";
/// Interval between two leader kills.
const ROUND: Duration = Duration::from_secs(5);
/// Maximum time to wait for a child's response.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Client number of the reader that dumps a node's records at the end.
const READER: u8 = 99;

/// A fault that affects one node for two seconds.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The process is stopped with SIGSTOP.
    Pause,
    Isolation,
    /// All traffic to the node is held back.
    InboundCut,
    /// All traffic from the node is held back.
    OutboundCut,
    Slow,
    FullDisk,
}

/// The faults. They are first injected in this order, so that even a short run has a disk fault, a signal and a link
/// fault. After that they are chosen at random.
const FAULTS: [Fault; 6] =
    [Fault::FullDisk, Fault::Pause, Fault::Isolation, Fault::InboundCut, Fault::OutboundCut, Fault::Slow];

/// The events reported by all child processes.
#[derive(Default)]
struct ChildReports {
    sent: Vec<Event>,
    acked: Vec<Event>,
    polled: Vec<Event>,
    /// Times of the acknowledgements in partition 0, whose leader is the one killed.
    ack_times: Vec<Instant>,
    errors: Vec<String>,
}

struct Node {
    host: u8,
    starts: u16,
    /// The fields of `child::ROLE` that follow the host number and the start count.
    role: [String; 5],
    process: Option<Process>,
}

struct Process {
    child: Child,
    stdin: ChildStdin,
    answers: Receiver<String>,
    listening: JoinHandle<()>,
}

fn lock(heard: &Mutex<ChildReports>) -> MutexGuard<'_, ChildReports> {
    heard.lock().expect("the lock is not poisoned")
}

#[test]
fn leaders_are_killed_without_loss_or_duplicates() {
    child::run_if_child();
    for count in setting("HEADWATER_CLUSTER_NODES").map_or(vec![3, 5], |count| vec![count as usize]) {
        kill_leaders(count);
    }
}

#[allow(clippy::print_stdout, reason = "the test prints its seed and its report")]
fn kill_leaders(count: usize) {
    let usual = sized(12, 120);
    let lasts = Duration::from_secs(setting("HEADWATER_CLUSTER_SECONDS").unwrap_or(usual));
    let seed = setting("HEADWATER_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    show_seed(&format!(
        "HEADWATER_SEED={seed} HEADWATER_CLUSTER_NODES={count} HEADWATER_CLUSTER_SECONDS={}",
        lasts.as_secs()
    ));
    let dir = tempfile::tempdir().expect("a directory");
    let (links, heard, mut random) = (Arc::new(Links::default()), Arc::default(), Random::new(seed));
    let mut nodes = prepare_nodes(count, dir.path(), &links);
    nodes.iter_mut().for_each(|node| node.start(&heard));
    nodes.iter_mut().for_each(|node| drop(node.wait_for_line("ready")));
    links.heal();

    let (since, mut kills) = (Instant::now(), 0);
    while since.elapsed() < lasts || kills < 3 {
        let round = Instant::now();
        let (asked, mut leader) = (random.index(count), None);
        until("a leader", || {
            leader = nodes[asked].leader();
            leader.is_some()
        });
        let leader = leader.expect("the wait above found a leader");
        nodes[leader].kill();
        sleep(ROUND / 5);
        nodes[leader].start(&heard);
        sleep(ROUND / 5);
        let (one, fault) = (random.index(count), FAULTS.get(kills).copied().unwrap_or_else(|| random.pick(&FAULTS)));
        kills += 1;
        println!(
            "{:?}: killed {}, then injected {fault:?} on {}",
            since.elapsed(),
            nodes[leader].role[0],
            nodes[one].role[0]
        );
        nodes[one].inject(fault, count, &links);
        sleep(2 * ROUND / 5);
        if matches!(fault, Fault::FullDisk) {
            until("the node to detect the full disk", || nodes[one].request("short") == "short true");
        }
        nodes[one].recover();
        links.heal();
        sleep(ROUND.saturating_sub(round.elapsed()));
    }

    nodes.iter_mut().for_each(|node| drop(node.request("stop")));
    until("all nodes to have the same end offsets", || {
        let ends: Vec<String> = nodes.iter_mut().map(|node| node.request("ends")).collect();
        ends.iter().all(|end| *end == ends[0])
    });
    nodes.iter_mut().for_each(|node| drop(node.request("dump")));
    nodes.iter_mut().for_each(Node::kill);

    let heard = lock(&heard);
    let readers = nodes.iter().map(|node| Event::Ended(node.client(READER)));
    let history =
        [&heard.sent[..], &heard.acked, &heard.polled].concat().into_iter().chain(readers).collect::<Vec<_>>();
    let found = violations(&history);
    println!(
        "{count} processes for {:?}: {} sent, {} acked, {} read from all {count} nodes; {} leaders killed; {} violations",
        since.elapsed(),
        heard.sent.len(),
        heard.acked.len(),
        heard.polled.len(),
        kills,
        found.len(),
    );
    assert_eq!(heard.errors, [""; 0]);
    assert_eq!(&found[..found.len().min(10)], []);
    assert!(!heard.acked.is_empty());
}

/// Covers P12. The failover time is printed but not asserted, because the machine may be busy.
#[test]
fn writes_resume_after_leader_kill_while_quorum_remains() {
    let dir = tempfile::tempdir().expect("a directory");
    let (links, heard) = (Arc::new(Links::default()), Arc::default());
    let mut nodes = prepare_nodes(3, dir.path(), &links);
    nodes.iter_mut().for_each(|node| node.start(&heard));
    nodes.iter_mut().for_each(|node| drop(node.wait_for_line("ready")));
    links.heal();
    let mut kills = Vec::new();
    for _ in 0..setting("HEADWATER_CLUSTER_KILLS").unwrap_or(2) {
        sleep(ROUND / 2);
        let leader =
            std::iter::repeat_with(|| nodes[0].leader()).find_map(|leader| leader).expect("the iterator is infinite");
        kills.push(Instant::now());
        nodes[leader].kill();
        let killed = Instant::now();
        until("writes to resume", || lock(&heard).ack_times.last().is_some_and(|last| *last > killed + ROUND / 2));
        nodes[leader].start(&heard);
        nodes[leader].wait_for_line("ready");
    }
    println!(
        "after a leader was killed, the partition accepted records again within {:?}",
        pauses(&kills, &lock(&heard).ack_times)
    );
}

/// Prepares `count` nodes without starting them. Each node is reached through a relay in `links`.
fn prepare_nodes(count: usize, dir: &std::path::Path, links: &Arc<Links>) -> Vec<Node> {
    let listeners: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port")).collect();
    let seeds: Vec<String> =
        listeners.iter().map(|door| door.local_addr().expect("a local address").to_string()).collect();
    let behind = addresses(count);
    let node = |(at, door): (usize, TcpListener)| {
        links.relay(door, at as u64 + 1, behind[at].clone());
        let name = char::from(b'a' + at as u8).to_string();
        let dir = dir.join(&name).display().to_string();
        let role = [name, seeds[at].clone(), behind[at].clone(), dir, seeds.join(",")];
        Node { host: at as u8, starts: 0, role, process: None }
    };
    listeners.into_iter().enumerate().map(node).collect()
}

/// Returns the longest gap between acknowledgements around each kill, in ascending order.
fn pauses(kills: &[Instant], pulse: &[Instant]) -> Vec<Duration> {
    let pause = |kill: &Instant| {
        let soon = pulse.windows(2).filter(|beat| beat[1] > *kill && beat[0] < *kill + ROUND / 5);
        soon.map(|beat| beat[1] - beat[0]).max().unwrap_or_default()
    };
    let mut pauses: Vec<Duration> = kills.iter().map(pause).collect();
    pauses.sort();
    pauses
}

impl Node {
    fn client(&self, number: u8) -> Client {
        Client { host: self.host, start: self.starts, number }
    }

    fn start(&mut self, heard: &Arc<Mutex<ChildReports>>) {
        self.starts += 1;
        let mut child = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", TEST, "--nocapture"])
            .env(child::ROLE, format!("{} {} {}", self.host, self.starts, self.role.join(" ")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("another process");
        let stdin = child.stdin.take().expect("a pipe");
        let lines = BufReader::new(child.stdout.take().expect("a pipe"));
        let (answer, answers) = channel();
        let (heard, client) = (Arc::clone(heard), self.client(READER));
        let listening = std::thread::spawn(move || listen(lines, client, &heard, &answer));
        self.process = Some(Process { child, stdin, answers, listening });
    }

    /// Kills the process with SIGKILL and waits for the rest of its output.
    fn kill(&mut self) {
        let Some(Process { mut child, listening, .. }) = self.process.take() else { return };
        child.kill().expect("kill the child");
        child.wait().expect("wait for the child");
        listening.join().expect("the output thread did not panic");
    }

    fn send_command(&mut self, what: &str) {
        let process = self.process.as_mut().expect("running");
        writeln!(process.stdin, "{what}").expect("write to the child");
    }

    /// Sends a command to the child and waits for its response. For `dump`, that is the last of many lines.
    fn request(&mut self, what: &str) -> String {
        self.send_command(what);
        self.wait_for_line(match what {
            "stop" => "stopped",
            "dump" => "dumped",
            other => other,
        })
    }

    /// Returns the index of the node that leads partition 0, in this node's view.
    fn leader(&mut self) -> Option<usize> {
        let leader: usize = self.request("leader").strip_prefix("leader ")?.parse().ok()?;
        leader.checked_sub(1)
    }

    fn wait_for_line(&mut self, word: &str) -> String {
        let process = self.process.as_ref().expect("running");
        let (since, name) = (Instant::now(), &self.role[0]);
        loop {
            let left = TIMEOUT.saturating_sub(since.elapsed());
            let answer = process.answers.recv_timeout(left);
            let answer = answer.unwrap_or_else(|error| panic!("{name} did not respond with {word:?}: {error}"));
            if answer.starts_with(word) {
                return answer;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        let process = self.process.as_ref().expect("running");
        kill_process(Pid::from_child(&process.child), signal).expect("signal the child");
    }

    fn inject(&mut self, fault: Fault, count: usize, links: &Links) {
        let here = u64::from(self.host) + 1;
        let others = (1..=count as u64).filter(|id| *id != here);
        let slow = LinkFault::Slow(Duration::from_millis(100));
        match fault {
            Fault::Pause => self.signal(Signal::STOP),
            Fault::FullDisk => self.send_command("full"),
            Fault::InboundCut => others.for_each(|other| links.inject(other, here, LinkFault::Cut)),
            Fault::OutboundCut => others.for_each(|other| links.inject(here, other, LinkFault::Cut)),
            Fault::Isolation | Fault::Slow => {
                let trouble = if matches!(fault, Fault::Slow) { slow } else { LinkFault::Cut };
                for other in others {
                    links.inject(here, other, trouble);
                    links.inject(other, here, trouble);
                }
            }
        }
    }

    fn recover(&mut self) {
        self.signal(Signal::CONT);
        self.send_command("empty");
    }
}

impl Drop for Node {
    /// Kills the child, which would otherwise outlive the test if it is paused.
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }
}

/// Records a child's output. A last line without a newline was cut short by a kill, and is ignored.
fn listen(mut lines: impl BufRead, reader: Client, heard: &Mutex<ChildReports>, answer: &Sender<String>) {
    let mut line = String::new();
    while lines.read_line(&mut line).is_ok_and(|len| len > 0) && line.ends_with('\n') {
        let words: Vec<&str> = line.trim_end().split(' ').collect();
        let of = |number: &str, count: &str| {
            let by = Client { number: number.parse().ok()?, ..reader };
            Some(Value { by, count: count.parse().ok()? })
        };
        let place = |partition: &str, offset: &str| Some((partition.parse().ok()?, offset.parse().ok()?));
        match &words[..] {
            ["sent", number, count] => lock(heard).sent.extend(of(number, count).map(Event::Sent)),
            ["acked", number, count, partition, offset] => {
                let mut heard = lock(heard);
                let event = of(number, count).zip(place(partition, offset));
                heard.acked.extend(event.map(|(value, place)| Event::Acked(value, place)));
                if *partition == "0" {
                    heard.ack_times.push(Instant::now());
                }
            }
            ["polled", partition, offset, value @ ..] => {
                let event = place(partition, offset).zip(child::value(value));
                lock(heard).polled.extend(event.map(|(place, value)| Event::Polled(reader, place, value)));
            }
            ["trouble", ..] => lock(heard).errors.push(line.trim_end().into()),
            // Any other line is a response to a command, or output of the test harness.
            _ => drop(answer.send(line.trim_end().into())),
        }
        line.clear();
    }
}
