//! Real processes, disks and sockets. Whoever leads is killed every five seconds; in between processes stop, links fail in
//! one direction or both, and a disk is full. All the while everybody writes. In the end each acked record is there once,
//! and at the same offset on all nodes.
//!
//! Two minutes with three processes and two with five, and what it says of them:
//!
//! ```text
//! cargo test --release --features network --test cluster leaders_are_killed -- --nocapture
//! ```
//!
//! - `HEADWATER_CLUSTER_SECONDS`: how long the trouble lasts; 120 in release, 12 in debug builds
//! - `HEADWATER_CLUSTER_NODES`: how many processes there are; 3 and then 5 unless told otherwise
//! - `HEADWATER_SEED`: what happens to whom
//! - `HEADWATER_CLUSTER_KILLS`: how many leaders are killed while nothing else happens; 2 unless told otherwise

mod child;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::links::{Links, Trouble};
use crate::random::Random;
use crate::report::setting;
use crate::simulation::history::{Client, Event, Value, violations};
use crate::{addresses, until};

const TEST: &str = "processes::leaders_are_killed_and_no_record_is_lost_or_there_twice";
/// From one killed leader to the next.
const ROUND: Duration = Duration::from_secs(5);
/// How long a process may take to answer.
const PATIENCE: Duration = Duration::from_secs(90);
/// The client of a host that reads in the end.
const READER: u8 = 99;

/// What happens to one node, for two seconds.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// SIGSTOP.
    Pause,
    Isolation,
    /// Nothing reaches it.
    Deaf,
    /// Nobody hears it.
    Mute,
    Slow,
    FullDisk,
}

/// In their order at first, so that a short run has a disk, a signal and a link; then by chance.
const FAULTS: [Fault; 6] = [Fault::FullDisk, Fault::Pause, Fault::Isolation, Fault::Deaf, Fault::Mute, Fault::Slow];

/// What all processes have said.
#[derive(Default)]
struct Heard {
    sent: Vec<Event>,
    acked: Vec<Event>,
    polled: Vec<Event>,
    /// When something was acked in the partition whose leader is killed.
    pulse: Vec<Instant>,
    troubles: Vec<String>,
}

struct Node {
    host: u8,
    starts: u16,
    /// All but the start: as the process is told.
    role: [String; 5],
    process: Option<Process>,
}

struct Process {
    child: Child,
    stdin: ChildStdin,
    answers: Receiver<String>,
    listening: JoinHandle<()>,
}

fn held(heard: &Mutex<Heard>) -> MutexGuard<'_, Heard> {
    heard.lock().expect("nobody panics with it")
}

#[test]
fn leaders_are_killed_and_no_record_is_lost_or_there_twice() {
    child::live_if_child();
    for count in setting("HEADWATER_CLUSTER_NODES").map_or(vec![3, 5], |count| vec![count as usize]) {
        kill_leaders(count);
    }
}

#[allow(clippy::print_stdout, reason = "it is the test, and says its seed")]
fn kill_leaders(count: usize) {
    let usual = if cfg!(debug_assertions) { 12 } else { 120 };
    let lasts = Duration::from_secs(setting("HEADWATER_CLUSTER_SECONDS").unwrap_or(usual));
    let seed = setting("HEADWATER_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    println!("HEADWATER_SEED={seed} HEADWATER_CLUSTER_NODES={count} HEADWATER_CLUSTER_SECONDS={}", lasts.as_secs());
    let dir = tempfile::tempdir().expect("a directory");
    let (links, heard, mut random) = (Arc::new(Links::default()), Arc::default(), Random::new(seed));
    let mut nodes = found(count, dir.path(), &links);
    nodes.iter_mut().for_each(|node| node.start(&heard));
    nodes.iter_mut().for_each(|node| drop(node.hear("ready")));
    links.mend();

    let (since, mut kills) = (Instant::now(), 0);
    while since.elapsed() < lasts || kills < 3 {
        let round = Instant::now();
        let (asked, mut leader) = (random.index(count), None);
        until("a leader", || {
            leader = nodes[asked].leader();
            leader.is_some()
        });
        let leader = leader.expect("it was waited for");
        nodes[leader].kill();
        sleep(ROUND / 5);
        nodes[leader].start(&heard);
        sleep(ROUND / 5);
        let (one, fault) = (random.index(count), FAULTS.get(kills).copied().unwrap_or_else(|| random.pick(&FAULTS)));
        kills += 1;
        println!(
            "{:?}: {} was killed, and {fault:?} for {}",
            since.elapsed(),
            nodes[leader].role[0],
            nodes[one].role[0]
        );
        nodes[one].strike(fault, count, &links);
        sleep(2 * ROUND / 5);
        if matches!(fault, Fault::FullDisk) {
            until("the full disk to be felt", || nodes[one].ask("short") == "short true");
        }
        nodes[one].recover();
        links.mend();
        sleep(ROUND.saturating_sub(round.elapsed()));
    }

    nodes.iter_mut().for_each(|node| drop(node.ask("stop")));
    until("all nodes to have the same", || {
        let ends: Vec<String> = nodes.iter_mut().map(|node| node.ask("ends")).collect();
        ends.iter().all(|end| *end == ends[0])
    });
    nodes.iter_mut().for_each(|node| drop(node.ask("dump")));
    nodes.iter_mut().for_each(Node::kill);

    let heard = held(&heard);
    let readers = nodes.iter().map(|node| Event::Ended(node.client(READER)));
    let history =
        [&heard.sent[..], &heard.acked, &heard.polled].concat().into_iter().chain(readers).collect::<Vec<_>>();
    let found = violations(&history);
    println!(
        "{count} processes for {:?}: {} sent, {} acked, {} on the {count} nodes together; {} leaders killed; {} violations",
        since.elapsed(),
        heard.sent.len(),
        heard.acked.len(),
        heard.polled.len(),
        kills,
        found.len(),
    );
    assert_eq!(heard.troubles, [""; 0]);
    assert_eq!(&found[..found.len().min(10)], []);
    assert!(!heard.acked.is_empty());
}

/// P12. How long it takes is said and not tested: the machine may have other things to do.
#[test]
fn while_most_nodes_are_there_they_take_records_whoever_is_killed() {
    let dir = tempfile::tempdir().expect("a directory");
    let (links, heard) = (Arc::new(Links::default()), Arc::default());
    let mut nodes = found(3, dir.path(), &links);
    nodes.iter_mut().for_each(|node| node.start(&heard));
    nodes.iter_mut().for_each(|node| drop(node.hear("ready")));
    links.mend();
    let mut kills = Vec::new();
    for _ in 0..setting("HEADWATER_CLUSTER_KILLS").unwrap_or(2) {
        sleep(ROUND / 2);
        let leader = std::iter::repeat_with(|| nodes[0].leader()).find_map(|leader| leader).expect("it asks again");
        kills.push(Instant::now());
        nodes[leader].kill();
        let killed = Instant::now();
        until("the others to go on", || held(&heard).pulse.last().is_some_and(|last| *last > killed + ROUND / 2));
        nodes[leader].start(&heard);
        nodes[leader].hear("ready");
    }
    println!(
        "after a leader was killed, the partition took records again within {:?}",
        pauses(&kills, &held(&heard).pulse)
    );
}

/// Nodes that are to run, each with its way through the links.
fn found(count: usize, dir: &std::path::Path, links: &Arc<Links>) -> Vec<Node> {
    let doors: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port")).collect();
    let seeds: Vec<String> = doors.iter().map(|door| door.local_addr().expect("it is bound").to_string()).collect();
    let behind = addresses(count);
    let node = |(at, door): (usize, TcpListener)| {
        links.relay(door, at as u64 + 1, behind[at].clone());
        let name = char::from(b'a' + at as u8).to_string();
        let dir = dir.join(&name).display().to_string();
        let role = [name, seeds[at].clone(), behind[at].clone(), dir, seeds.join(",")];
        Node { host: at as u8, starts: 0, role, process: None }
    };
    doors.into_iter().enumerate().map(node).collect()
}

/// For each kill, how long nothing was acked then.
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

    fn start(&mut self, heard: &Arc<Mutex<Heard>>) {
        self.starts += 1;
        let mut child = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", TEST, "--nocapture"])
            .env(child::ROLE, format!("{} {} {}", self.host, self.starts, self.role.join(" ")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("another process");
        let stdin = child.stdin.take().expect("it is piped");
        let lines = BufReader::new(child.stdout.take().expect("it is piped"));
        let (answer, answers) = channel();
        let (heard, client) = (Arc::clone(heard), self.client(READER));
        let listening = std::thread::spawn(move || listen(lines, client, &heard, &answer));
        self.process = Some(Process { child, stdin, answers, listening });
    }

    /// SIGKILL.
    fn kill(&mut self) {
        let Some(Process { mut child, listening, .. }) = self.process.take() else { return };
        child.kill().expect("it runs");
        child.wait().expect("it ends");
        listening.join().expect("it listened");
    }

    fn tell(&mut self, what: &str) {
        let process = self.process.as_mut().expect("it runs");
        writeln!(process.stdin, "{what}").expect("it listens");
    }

    /// Asks for something; the answer begins with the same word, or is the last of many lines.
    fn ask(&mut self, what: &str) -> String {
        self.tell(what);
        self.hear(match what {
            "stop" => "stopped",
            "dump" => "dumped",
            other => other,
        })
    }

    /// Who leads the first partition, as far as this node knows.
    fn leader(&mut self) -> Option<usize> {
        let leader: usize = self.ask("leader").strip_prefix("leader ")?.parse().ok()?;
        leader.checked_sub(1)
    }

    fn hear(&mut self, word: &str) -> String {
        let process = self.process.as_ref().expect("it runs");
        let (since, name) = (Instant::now(), &self.role[0]);
        loop {
            let left = PATIENCE.saturating_sub(since.elapsed());
            let answer = process.answers.recv_timeout(left);
            let answer = answer.unwrap_or_else(|error| panic!("{name} does not answer with {word:?}: {error}"));
            if answer.starts_with(word) {
                return answer;
            }
        }
    }

    fn signal(&self, signal: Signal) {
        let process = self.process.as_ref().expect("it runs");
        kill_process(Pid::from_child(&process.child), signal).expect("it runs");
    }

    fn strike(&mut self, fault: Fault, count: usize, links: &Links) {
        let here = u64::from(self.host) + 1;
        let others = (1..=count as u64).filter(|id| *id != here);
        let slow = Trouble::Slow(Duration::from_millis(100));
        match fault {
            Fault::Pause => self.signal(Signal::STOP),
            Fault::FullDisk => self.tell("full"),
            Fault::Deaf => others.for_each(|other| links.trouble(other, here, Trouble::Cut)),
            Fault::Mute => others.for_each(|other| links.trouble(here, other, Trouble::Cut)),
            Fault::Isolation | Fault::Slow => {
                let trouble = if matches!(fault, Fault::Slow) { slow } else { Trouble::Cut };
                for other in others {
                    links.trouble(here, other, trouble);
                    links.trouble(other, here, trouble);
                }
            }
        }
    }

    fn recover(&mut self) {
        self.signal(Signal::CONT);
        self.tell("empty");
    }
}

impl Drop for Node {
    /// A process that was stopped would outlive this one.
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.child.kill();
            let _ = process.child.wait();
        }
    }
}

/// Notes what a process says. Its last line may be cut off: then nobody has heard it.
fn listen(mut lines: impl BufRead, reader: Client, heard: &Mutex<Heard>, answer: &Sender<String>) {
    let mut line = String::new();
    while lines.read_line(&mut line).is_ok_and(|len| len > 0) && line.ends_with('\n') {
        let words: Vec<&str> = line.trim_end().split(' ').collect();
        let of = |number: &str, count: &str| {
            let by = Client { number: number.parse().ok()?, ..reader };
            Some(Value { by, count: count.parse().ok()? })
        };
        let place = |partition: &str, offset: &str| Some((partition.parse().ok()?, offset.parse().ok()?));
        match &words[..] {
            ["sent", number, count] => held(heard).sent.extend(of(number, count).map(Event::Sent)),
            ["acked", number, count, partition, offset] => {
                let mut heard = held(heard);
                let event = of(number, count).zip(place(partition, offset));
                heard.acked.extend(event.map(|(value, place)| Event::Acked(value, place)));
                if *partition == "0" {
                    heard.pulse.push(Instant::now());
                }
            }
            ["polled", partition, offset, value @ ..] => {
                let event = place(partition, offset).zip(child::value(value));
                held(heard).polled.extend(event.map(|(place, value)| Event::Polled(reader, place, value)));
            }
            ["trouble", ..] => held(heard).troubles.push(line.trim_end().into()),
            // Somebody waits for it, or it is the test harness's.
            _ => drop(answer.send(line.trim_end().into())),
        }
        line.clear();
    }
}
