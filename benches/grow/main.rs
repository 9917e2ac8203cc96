//! What a cluster gains from more nodes, and what each replica costs. Linux only.
//!
//! ```text
//! cargo bench --features cli --bench grow -- [load] [throttled] [large] [idle] [fsyncs] [--rounds N]
//! ```
//! # Method
//! Each node is a `headwater serve` with default settings. The cluster and its topic begin with three nodes. The nodes share
//! the machine's cores, so the rows count bytes or limit the disks. Sends go to the leaders' Kafka listeners with `acks=all`,
//! from one thread per partition. Afterwards, the partitions must end at the number of acknowledged records.
//!
//! - `load`: 72 MB in batches of 100 kB to 36 partitions, at 3, 6 and 9 nodes. Disk bytes are `write_bytes` of `/proc/PID/io`
//!   until 7 s after the last send, and network bytes are those of `ss --info`.
//! - `throttled`: the same batches for 15 s. Each node has a loop device that the `blkio` cgroup limits to 4 MB/s. Needs root.
//! - `large`: batches of 1 MB to 6 partitions. The peer is three standalone brokers on the same disk, which each get and fsync
//!   a third of the batches. Its rate counts a third, because a cluster stores each batch three times.
//! - `idle`: nine nodes with 1,800 partitions, for 10 s.
//! - `fsyncs`: 1,200 operations of each kind, one at a time, at 3 and 9 nodes: remote takes and acks in twelve queues with a
//!   backlog, commits of twelve groups, and transactions of one record. `strace` counts. `HEADWATER_PROGRAM` names another
//!   build as the baseline.
#![allow(clippy::print_stdout)]

use std::path::Path;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Topic};

use crate::log::{producer, value};
use crate::nodes::{PROGRAM, Server, Servers, can_throttle};
use crate::rounds::{Options, per_second, print_figure};

mod fsyncs;
mod kafka;
#[path = "../common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;
mod nodes;
#[path = "../common/rounds.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod rounds;

/// The time after which a node has written everything that a send has left in its page cache.
const WRITEBACK: Duration = Duration::from_secs(7);
const DISK_RATE: u64 = 4_000_000;

/// The number of records in a batch, and their size.
type Batch = (usize, usize);

/// A topic, through a client of its own.
struct Target {
    topic: Topic,
    _client: Broker,
}

impl Target {
    fn open(addresses: Vec<String>, partitions: u32) -> Self {
        let client = Broker::connect(addresses).insecure().open().expect("cannot connect");
        let topic = client.topic("orders").partitions(partitions).open_or_create().expect("cannot create the topic");
        Self { topic, _client: client }
    }

    /// Sends batches to every partition while `goes_on` accepts the number sent to it. Returns the number of records.
    fn send(&self, (records, bytes): Batch, goes_on: impl Fn(u64) -> bool + Sync) -> u64 {
        let value = value(bytes);
        let fill = |partition: u32| {
            let end = || self.topic.offsets(partition).expect("cannot get the offsets").end;
            let (mut producer, batch) =
                (producer(&self.topic, Acks::Synced), vec![Record::new(&value).partition(partition); records]);
            let mut first = None;
            let batches = (0..).take_while(|sent| goes_on(*sent));
            let sent =
                batches.map(|_| _ = first.get_or_insert(producer.send_batch(&batch).expect("cannot send")[0].offset));
            let sent = (sent.count() * records) as u64;
            assert!(first.is_none_or(|first| end() == first + sent), "partition {partition} lacks records");
            sent
        };
        scope(|threads| {
            let senders = Vec::from_iter(
                (0..self.topic.config().expect("known").partitions).map(|at| threads.spawn(move || fill(at))),
            );
            senders.into_iter().map(|sender| sender.join().expect("a sender has failed")).sum()
        })
    }

    /// Sends for `time` after one batch per partition, and returns the records per second.
    fn rate(&self, batch: Batch, time: Duration) -> f64 {
        self.send(batch, |sent| sent < 1);
        let since = Instant::now();
        per_second(self.send(batch, |_| since.elapsed() < time), since.elapsed())
    }
}

fn largest(figures: &[f64]) -> f64 {
    figures.iter().copied().fold(0.0, f64::max)
}

fn load() {
    let mut cluster = Servers::cluster(Path::new(PROGRAM), None);
    let [three, _, nine] = [3, 6, 9].map(|nodes| {
        cluster.grow_to(nodes);
        let target = Target::open(cluster.addresses(), 36);
        let counters = |node: &Server| [node.written(), node.socket_bytes("bytes_sent")];
        let [written, sent] =
            cluster.count(counters, || (target.send((100, 1000), |sent| sent < 20), sleep(WRITEBACK)).1);
        print_figure(&format!("{nodes} nodes: MB written per node"), 1, written.iter().map(|bytes| bytes / 1e6));
        print_figure(&format!("{nodes} nodes: MB sent per node"), 1, sent.iter().map(|bytes| bytes / 1e6));
        (largest(&written), largest(&sent))
    });
    print_figure("busiest node's disk bytes, 3 nodes ÷ 9", 2, [three.0 / nine.0]);
    print_figure("busiest node's sent bytes, 3 nodes ÷ 9", 2, [three.1 / nine.1]);
}

fn throttled() {
    if !can_throttle() {
        return println!("  skipped: this needs root, loop devices and the blkio controller of cgroup v1");
    }
    let mut cluster = Servers::cluster(Path::new(PROGRAM), Some(DISK_RATE));
    let [three, six] = [3, 6].map(|nodes| {
        cluster.grow_to(nodes);
        let rate = Target::open(cluster.addresses(), 36).rate((100, 1000), Duration::from_secs(15)) / 1000.0;
        print_figure(&format!("{nodes} nodes: acknowledged MB/s"), 2, [rate]);
        rate
    });
    print_figure("6 nodes ÷ 3", 2, [six / three]);
}

fn large(options: &Options) {
    const BATCH: Batch = (1000, 1000);
    const TIME: Duration = Duration::from_secs(3);
    let cluster = || Servers::cluster(Path::new(PROGRAM), None);
    let (nodes, mut bytes) = (cluster(), 0.0);
    let target = Target::open(nodes.addresses(), 6);
    let send = || (bytes, ()) = (target.send(BATCH, |sent| sent < 50) as f64 * 1000.0, sleep(WRITEBACK));
    let [written] = nodes.count(|node| [node.written()], send);
    print_figure("disk bytes per record byte and replica", 3, written.iter().map(|written| written / bytes));
    drop((target, nodes));
    let replicated = || {
        let nodes = cluster();
        Target::open(nodes.addresses(), 6).rate(BATCH, TIME) / 1000.0
    };
    let standalone = || {
        let brokers = Servers::standalone();
        let targets = Vec::from_iter(brokers.addresses().into_iter().map(|address| Target::open(vec![address], 6)));
        scope(|threads| {
            let rates = Vec::from_iter(targets.iter().map(|target| threads.spawn(|| target.rate(BATCH, TIME))));
            rates.into_iter().map(|rate| rate.join().expect("a sender has failed")).sum::<f64>() / 3000.0
        })
    };
    print_pairs("MB/s", "three standalone brokers", &options.interleave(replicated, standalone));
}

fn idle() {
    const SECONDS: u32 = 10;
    let mut cluster = Servers::cluster(Path::new(PROGRAM), None);
    drop(Target::open(cluster.addresses(), 1800));
    cluster.grow_to(9);
    let wait = || sleep(Duration::from_secs(SECONDS.into()));
    let [received] = cluster.count(|node| [node.socket_bytes("bytes_received")], wait);
    print_figure("kB/s received per node", 1, received.iter().map(|bytes| bytes / 1000.0 / f64::from(SECONDS)));
}

fn print_pairs(unit: &str, peer: &str, pairs: &[(f64, f64)]) {
    print_figure(&format!("cluster: {unit}"), 0, pairs.iter().map(|pair| pair.0));
    print_figure(&format!("{peer}: {unit}"), 0, pairs.iter().map(|pair| pair.1));
    print_figure(&format!("cluster ÷ {peer}"), 2, pairs.iter().map(|(ours, theirs)| ours / theirs));
}

fn main() {
    type Row = (&'static str, fn(&Options));
    let rows: [Row; 5] = [
        ("load", |_| load()),
        ("throttled", |_| throttled()),
        ("large", large),
        ("idle", |_| idle()),
        ("fsyncs", |_| fsyncs::run()),
    ];
    let options = Options::parse(&rows.map(|(name, _)| name), &[]);
    // `cargo test` runs benchmarks too, without `--bench`.
    let is_measured = cfg!(target_os = "linux") && std::env::args().any(|word| word == "--bench");
    for (name, run) in rows.into_iter().filter(|(name, _)| is_measured && options.wants(name)) {
        println!("{name}");
        run(&options);
    }
}
