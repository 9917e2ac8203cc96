//! The Headwater cluster. Each node is a child process of this program, controlled through its standard input.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, ShardStatus, Topic};

use crate::Result;
use crate::callers::{Load, Rate, call};

/// The first argument that makes this program run as a node.
pub(crate) const NODE: &str = "node";
const TOPIC: &str = "load";
const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster of three node processes.
pub(crate) struct Cluster {
    nodes: Vec<Node>,
    addresses: Vec<String>,
    dir: PathBuf,
    shards: u32,
}

struct Node {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Node {
    fn start(dir: &Path, at: usize, addresses: &[String], shards: u32) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args([NODE, &format!("n{at}"), &addresses[at], &addresses.join(",")])
            .arg(dir.join(format!("n{at}")))
            .arg(shards.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = child.stdin.take().ok_or("cannot open the node's standard input")?;
        let output = BufReader::new(child.stdout.take().ok_or("cannot open the node's standard output")?);
        Ok(Self { child, input, output })
    }

    fn ask(&mut self, what: &str) -> Result<Vec<u64>> {
        writeln!(self.input, "{what}")?;
        self.answer()
    }

    fn answer(&mut self) -> Result<Vec<u64>> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        let numbers: std::result::Result<Vec<u64>, _> = line.split_whitespace().map(str::parse).collect();
        numbers.map_err(|_| line.into())
    }
}

impl Cluster {
    pub(crate) fn start(dir: &Path, shards: u32, partitions: usize) -> Result<Self> {
        let dir = dir.join("headwater");
        let _ = std::fs::remove_dir_all(&dir);
        let listeners = (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
        let addresses =
            listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect::<Result<Vec<_>>>()?;
        drop(listeners);
        let nodes = (0..3).map(|at| Node::start(&dir, at, &addresses, shards)).collect::<Result<Vec<_>>>()?;
        let mut cluster = Self { nodes, addresses, dir, shards };
        cluster.nodes[0].ask(&format!("create {partitions}"))?;
        cluster.nodes[0].ask("settle")?;
        Ok(cluster)
    }

    pub(crate) fn load(&mut self, Load { callers, records, bytes, time }: Load) -> Result<Rate> {
        let what = format!("load {callers} {records} {bytes} {}", time.as_millis());
        let numbers = self.nodes[0].ask(&what)?;
        let [count, time, p50, p99] = numbers[..] else { return Err(format!("{what}: {numbers:?}").into()) };
        let [time, p50, p99] = [time, p50, p99].map(Duration::from_micros);
        Ok(Rate { count: count as usize, time, p50, p99 })
    }

    /// Starts callers on the first node, which send to all partitions until the cluster is dropped.
    pub(crate) fn start_background_load(&mut self) -> Result<()> {
        self.nodes[0].ask("background").map(drop)
    }

    /// Kills the node with index `at`, which leads a shard, and restarts it once the background load has resumed.
    /// Returns the longest time that a caller waited for an ack.
    pub(crate) fn kill_leader(&mut self, at: usize) -> Result<Duration> {
        self.nodes[0].ask("gap")?;
        self.nodes[at].child.kill()?;
        self.nodes[at].child.wait()?;
        let [millis] = self.nodes[0].ask("gap")?[..] else { return Err("the first node has stopped".into()) };
        self.nodes[at] = Node::start(&self.dir, at, &self.addresses, self.shards)?;
        self.nodes[0].ask("settle")?;
        Ok(Duration::from_millis(millis))
    }

    /// Restarts a node with an empty directory. Returns a description of how fast it catches up and how that affects
    /// producers on another node.
    pub(crate) fn catch_up(&mut self) -> Result<String> {
        let callers = Load { callers: 16, records: 1, bytes: 1024, time: Duration::from_secs(3) };
        let mut bytes = 0;
        while bytes < 1_000_000_000 {
            bytes += self.load(Load { callers: 4, records: 1000, ..callers })?.count * 1000 * callers.bytes;
        }
        let before = self.load(callers)?;
        bytes += before.count * callers.bytes;
        let _ = self.nodes[2].child.kill();
        let _ = self.nodes[2].child.wait();
        std::fs::remove_dir_all(self.dir.join("n2"))?;
        // Let the failover finish before the measurement. `kill_leader` measures failover separately.
        self.load(callers)?;
        self.nodes[2] = Node::start(&self.dir, 2, &self.addresses, self.shards)?;
        writeln!(self.nodes[2].input, "vote")?;
        let beside = self.load(callers)?;
        let [millis] = self.nodes[2].answer()?[..] else { return Err("the node reported no catch-up time".into()) };
        Ok(format!(
            "The node copied {} MB and became a voter {millis} ms after it started: {} MB/s. During its first 3 s, 16 \
             callers on another node sent {:.0}/s with a p99 of {:.1?}, compared with {:.0}/s and {:.1?} before.",
            bytes / 1_000_000,
            bytes as u64 / 1000 / millis,
            beside.per_second(),
            beside.p99,
            before.per_second(),
            before.p99,
        ))
    }

    /// Returns the CPU time that all nodes have used.
    fn cpu_time(&self) -> Result<Duration> {
        const TICK: Duration = Duration::from_millis(10);
        let mut cpu = Duration::ZERO;
        for node in &self.nodes {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.child.id()))?;
            let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
            cpu += TICK * (fields[11].parse::<u32>()? + fields[12].parse::<u32>()?);
        }
        Ok(cpu)
    }

    /// Returns the mean CPU usage of an idle node, as a percentage of one core.
    pub(crate) fn idle(&mut self, time: Duration) -> Result<f64> {
        std::thread::sleep(Duration::from_secs(1));
        let before = self.cpu_time()?;
        std::thread::sleep(time);
        Ok((self.cpu_time()? - before).div_duration_f64(time) / self.nodes.len() as f64 * 100.0)
    }
}

fn send(topic: &Topic, acks: Acks, load: Load) -> Result<Rate> {
    let (value, partitions) = (vec![7; load.bytes], topic.config()?.partitions);
    let records = |partition| vec![Record::new(&value).partition(partition); load.records];
    let messages: &Vec<_> = &(0..partitions).map(records).collect();
    call(load.callers, load.time, |at| {
        let (mut producer, mut turn) = (topic.producer_builder().acks(acks).build()?, load.turns(at, messages.len()));
        Ok(move || match &messages[turn()][..] {
            [record] => producer.produce(record.clone()).map(drop).map_err(Into::into),
            records => producer.send_batch(records).map(drop).map_err(|refused| refused.into()),
        })
    })
}

/// The progress of one caller of the background load.
#[derive(Default)]
struct Progress {
    sends: u32,
    longest: Duration,
    has_failed: bool,
}

/// Starts the callers of the background load, which run until the process ends.
fn start_background(topic: &Topic) -> Result<Vec<Arc<Mutex<Progress>>>> {
    let start = |caller: u32| {
        let (mut producer, partitions) = (topic.producer()?, topic.config()?.partitions);
        let progress = Arc::new(Mutex::new(Progress::default()));
        let theirs = Arc::clone(&progress);
        std::thread::spawn(move || {
            for turn in caller.. {
                let begun = Instant::now();
                let sent = producer.produce(Record::new(&[7; 1024]).partition(turn % partitions));
                let mut progress = theirs.lock().expect("no holder panics");
                progress.sends += 1;
                progress.longest = progress.longest.max(begun.elapsed());
                progress.has_failed |= sent.is_err();
            }
        });
        Ok(progress)
    };
    (0..64).map(start).collect()
}

/// Waits until every caller of the background load has sent to all `partitions`. Returns the longest wait for an ack
/// since the last call.
fn longest_wait(callers: &[Arc<Mutex<Progress>>], partitions: u32) -> Result<Duration> {
    let lock = |at: usize| callers[at].lock().expect("no holder panics");
    let before: Vec<u32> = (0..callers.len()).map(|at| lock(at).sends).collect();
    let mut longest = Duration::ZERO;
    for (at, before) in before.into_iter().enumerate() {
        while lock(at).sends <= before + partitions {
            if lock(at).has_failed {
                return Err("a send of the background load failed".into());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        longest = longest.max(std::mem::take(&mut lock(at).longest));
    }
    Ok(longest)
}

/// Waits until `is_so` holds for every shard, and returns the elapsed milliseconds.
fn until(broker: &Broker, is_so: impl Fn(u64, &ShardStatus) -> bool) -> Result<Vec<u64>> {
    let since = Instant::now();
    while since.elapsed() < PATIENCE {
        let status = broker.cluster()?.status();
        if !status.shards.is_empty() && status.shards.iter().all(|shard| is_so(status.node.unwrap_or(0), shard)) {
            return Ok(vec![since.elapsed().as_millis() as u64]);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Err(format!("timed out waiting for the cluster; status: {:?}", broker.cluster()?.status()).into())
}

/// Runs a node with the arguments `NAME ADDRESS SEEDS DIR SHARDS`. Each input line is a command, and the node replies
/// with one line of numbers.
pub(crate) fn node(words: &[String]) -> Result<()> {
    let [name, address, seeds, dir, shards] = words else {
        return Err("usage: node NAME ADDRESS SEEDS DIR SHARDS".into());
    };
    let seeds: Vec<&str> = seeds.split(',').collect();
    let cluster = headwater::ClusterConfig::new(name, address)
        .seeds(seeds.clone())
        .bootstrap_expect(seeds.len() as u32)
        .shards(shards.parse()?)
        .insecure();
    let broker = Broker::builder().data_dir(dir).cluster(cluster).open()?;
    let mut background = Vec::new();
    for line in std::io::stdin().lines() {
        let line = line?;
        match task(&broker, &mut background, &line) {
            Ok(numbers) => println!("{}", numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")),
            Err(error) => println!("failed: {error}"),
        }
    }
    Ok(())
}

fn task(broker: &Broker, background: &mut Vec<Arc<Mutex<Progress>>>, line: &str) -> Result<Vec<u64>> {
    let words: Vec<&str> = line.split(' ').collect();
    let topic = || broker.topic(TOPIC).open();
    let told = |rate: Rate| {
        vec![rate.count as u64, rate.time.as_micros() as u64, rate.p50.as_micros() as u64, rate.p99.as_micros() as u64]
    };
    Ok(match words[..] {
        ["create", partitions] => {
            broker.topic(TOPIC).partitions(partitions.parse()?).create()?;
            vec![]
        }
        ["settle"] => {
            until(broker, |_, shard| shard.leader.is_some() && shard.leader.as_ref() == shard.preferred.first())?
        }
        ["vote"] => until(broker, |node, shard| shard.is_local && shard.voters.contains(&node))?,
        ["load", callers, records, bytes, time] => {
            let (callers, records, bytes) = (callers.parse()?, records.parse()?, bytes.parse()?);
            told(send(
                &topic()?,
                Acks::Replicated,
                Load { callers, records, bytes, time: Duration::from_millis(time.parse()?) },
            )?)
        }
        ["background"] => {
            *background = start_background(&topic()?)?;
            vec![]
        }
        ["gap"] => vec![longest_wait(background, topic()?.config()?.partitions)?.as_millis() as u64],
        _ => return Err(format!("unknown task {line}").into()),
    })
}
