//! One node of the cluster, run as a child process of this test binary. It produces until the parent sends `stop`. It
//! prints each send and each acknowledgement to stdout, and on `dump` every record that it stores.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use headwater::fs::{Disk, File, Fs};
use headwater::{Broker, ClusterConfig, Record, Start, Topic};

use crate::simulation::history::{Client, Value};

/// Environment variable with the child's identity: `host start name address listen dir seeds`.
pub(crate) const ROLE: &str = "HEADWATER_CLUSTER_ROLE";
pub(crate) const PARTITIONS: u32 = 4;
const WRITERS: u8 = 2;

/// If this process is a child, runs a node until stdin closes and then exits. Returns immediately in the parent.
pub(crate) fn run_if_child() {
    let Ok(role) = std::env::var(ROLE) else { return };
    run_node(&role.split(' ').collect::<Vec<_>>());
    std::process::exit(0);
}

fn print_line(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

fn run_node(role: &[&str]) {
    let [host, start, name, address, listen, dir, seeds] = role else {
        panic!("expected seven fields in the role: {role:?}")
    };
    let (host, start) = (host.parse().expect("a number"), start.parse().expect("a number"));
    let seeds: Vec<&str> = seeds.split(',').collect();
    let cluster = ClusterConfig::new(*name, *address).listen(*listen).seeds(seeds.clone()).insecure();
    let cluster = cluster
        .bootstrap_expect(seeds.len() as u32)
        .request_timeout(Duration::from_secs(60))
        .log_segment_bytes(1 << 20);
    let disk = FillableDisk::default();
    let broker = Broker::builder().fs(disk.clone()).data_dir(dir).min_free_bytes(1).cluster(cluster).open();
    let broker = broker.expect("a node");
    let topic = || broker.topic("check").partitions(PARTITIONS).segment_bytes(64 << 10).open_or_create();
    // Retry, because another node may have created the topic without this node knowing it yet.
    let topic = std::iter::repeat_with(topic).find_map(Result::ok).expect("the iterator is infinite");
    print_line("ready");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = |number| {
            let (topic, is_over) = (&topic, &is_over);
            scope.spawn(move || write(topic, Client { host, start, number }, is_over))
        };
        let mut writers: Vec<_> = (0..WRITERS).map(writer).collect();
        for line in io::stdin().lines() {
            match &*line.expect("stdin is UTF-8") {
                "leader" => {
                    let leader = broker.cluster().expect("a cluster").status().leader_of(&topic, 0);
                    print_line(&format!("leader {}", leader.unwrap_or(0)));
                }
                "full" => {
                    disk.is_full.store(true, Ordering::Relaxed);
                    // Existing topics have preallocated segments, which may last until space is freed. A new topic
                    // needs space immediately.
                    let ballast = broker
                        .topic(&format!("ballast-{}", broker.topics().expect("known").len()))
                        .segment_bytes(64 << 10);
                    scope
                        .spawn(|| ballast.open_or_create().ok()?.producer().ok()?.produce(Record::new("ballast")).ok());
                }
                "short" => {
                    print_line(&format!("short {}", broker.cluster().expect("a cluster").status().is_short_of_space))
                }
                "empty" => disk.is_full.store(false, Ordering::Relaxed),
                "stop" => {
                    is_over.store(true, Ordering::Relaxed);
                    writers.drain(..).for_each(|writer| writer.join().expect("the writer did not panic"));
                    print_line("stopped");
                }
                "ends" => print_line(&format!("ends {:?}", ends(&topic))),
                "dump" => dump(&topic),
                other => panic!("unknown command {other}"),
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
}

fn write(topic: &Topic, by: Client, is_over: &AtomicBool) {
    let mut producer = topic.producer().expect("a producer");
    for count in 0_u32.. {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        let Client { host, start, number } = by;
        print_line(&format!("sent {number} {count}"));
        match producer
            .produce(Record::new(format!("{host} {start} {number} {count}").as_bytes()).key(&count.to_be_bytes()))
        {
            Ok(at) => print_line(&format!("acked {number} {count} {} {}", at.partition, at.offset)),
            // The outcome is unknown: the record may be stored, now or later.
            Err(refused) if refused.is_retriable() => {}
            Err(refused) => return print_line(&format!("trouble {refused}")),
        }
    }
}

fn ends(topic: &Topic) -> Vec<u64> {
    (0..PARTITIONS).map(|partition| topic.offsets(partition).expect("the topic exists").end).collect()
}

fn dump(topic: &Topic) {
    let mut reader = topic.consumer(Start::Earliest).max_poll_records(10_000).build().expect("a reader");
    let mut missing: u64 = ends(topic).iter().sum();
    while missing > 0 {
        let Some(batch) = reader.poll(Duration::from_secs(10)).expect("polled") else { break };
        missing -= batch.len() as u64;
        for record in &batch {
            let value = std::str::from_utf8(record.value()).expect("the value is UTF-8");
            print_line(&format!("polled {} {} {value}", record.partition(), record.offset()));
        }
    }
    print_line("dumped");
}

/// Parses the words of a record's value into the identity of the record.
pub(crate) fn value(words: &[&str]) -> Option<Value> {
    let [host, start, number, count] = words else { return None };
    let by = Client { host: host.parse().ok()?, start: start.parse().ok()?, number: number.parse().ok()? };
    Some(Value { by, count: count.parse().ok()? })
}

/// The real file system, with a switch that makes it report no free space.
#[derive(Clone, Default, Debug)]
struct FillableDisk {
    is_full: Arc<AtomicBool>,
}

impl Fs for FillableDisk {
    fn free_space(&self, path: &Path) -> io::Result<u64> {
        if self.is_full.load(Ordering::Relaxed) { Ok(0) } else { Disk.free_space(path) }
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Disk.create(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Disk.open(path)
    }

    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Disk.open_read(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Disk.remove(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        Disk.create_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        Disk.remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        Disk.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        Disk.sync_dir(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Disk.lock(path)
    }

    fn boot_id(&self) -> io::Result<u128> {
        Disk.boot_id()
    }

    fn random(&self) -> u64 {
        Disk.random()
    }

    fn has_unified_cache(&self) -> bool {
        Disk.has_unified_cache()
    }

    fn allows_threads(&self) -> bool {
        Disk.allows_threads()
    }
}
