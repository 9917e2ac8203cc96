//! `tests/data/cluster-v4`: a single node that lost power after its shard had split, with staged batches that were
//! acknowledged and not yet in a snapshot (F-72, F-73). Every later release must open it whole.

use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::fs::{Fs, Simulated};
use headwater::{Broker, ClusterConfig, Record, Start};

use crate::placement::{TIMEOUT, status, until_spread};
use crate::{addresses, until};

const PARTITIONS: u32 = 2;

fn home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/cluster-v4")
}

fn open(disk: &Simulated, name: &str, address: &str, seeds: &[String]) -> Broker {
    try_open(disk, name, address, seeds).expect("a node")
}

fn try_open(disk: &Simulated, name: &str, address: &str, seeds: &[String]) -> headwater::Result<Broker> {
    let cluster = ClusterConfig::new(name, address).seeds(seeds).shards(2).zone("east").log_segment_bytes(64 << 10);
    Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0).cluster(cluster.insecure()).open()
}

/// Returns the values of each partition.
fn values() -> [Vec<u8>; 2] {
    [b"before the split".to_vec(), b"staged".repeat(11_000)]
}

fn load() -> Simulated {
    let disk = Simulated::new(1);
    for line in std::fs::read_to_string(home().join("sizes")).expect("the list of files").lines() {
        let (size, name) = line.split_once(' ').expect("a size and a name");
        let (mut bytes, path) = (std::fs::read(home().join(name)).expect("a file"), Path::new("/data").join(name));
        bytes.resize(size.parse().expect("a size"), 0);
        disk.create_dir(path.parent().expect("a directory")).expect("created");
        disk.create(&path).and_then(|file| file.write_at(&bytes, 0)).expect("copied");
    }
    disk
}

#[test]
fn golden_node_opens_with_all_its_records() {
    check(&load());
}

/// The error must not pass for records that never reached the disk, whose entries are truncated.
#[test]
fn read_error_at_the_start_loses_no_staged_batch() {
    let disk = load();
    let is_segment = |path: &PathBuf| path.starts_with("/data/topics") && path.extension() == Some("log".as_ref());
    let segment = disk.files().into_iter().find(is_segment).expect("a segment");
    let aside = &segment.with_extension("aside");
    disk.rename(&segment, aside).and_then(|()| disk.create_dir(&segment)).expect("replaced");
    let failure = try_open(&disk, "n0", &addresses(1)[0], &[]).expect_err("the records cannot be read");
    assert!(failure.to_string().contains("/data/topics"), "{failure}");
    disk.remove_dir(&segment).and_then(|()| disk.rename(aside, &segment)).expect("restored");
    check(&disk);
}

fn check(disk: &Simulated) {
    let node = open(disk, "n0", &addresses(1)[0], &[]);
    let orders = node.topic("orders").open().expect("exists");
    let (mut consumer, mut found) = (orders.consumer(Start::Earliest).build().expect("a consumer"), Vec::new());
    while found.len() < 4 {
        let batch = consumer.poll(TIMEOUT).expect("polled").expect("more records");
        found.extend(batch.iter().map(|record| (record.partition(), record.offset(), record.value().to_vec())));
    }
    found.sort();
    let expected =
        (0..PARTITIONS).flat_map(|partition| (0..).zip(values()).map(move |(at, value)| (partition, at, value)));
    assert!(found.into_iter().eq(expected), "the records differ");
    until("all shards to start", || status(&node).shards.len() == 9);
    assert_eq!(
        orders.producer().expect("a producer").produce(Record::new("new").partition(0)).expect("sent").offset,
        2
    );
}

#[test]
#[ignore = "writes the golden directory"]
fn bless() {
    assert!(!home().exists(), "a golden directory is never regenerated");
    let (disk, at) = (Simulated::new(1), addresses(4));
    let first = open(&disk, "n0", &at[0], &[]);
    let orders = first.topic("orders").partitions(PARTITIONS).segment_bytes(256 << 10).create().expect("created");
    let mut producer = orders.producer_builder().linger(Duration::ZERO).build().expect("a producer");
    let mut send = |value: &[u8]| {
        (0..PARTITIONS).for_each(|at| _ = producer.produce(Record::new(value).partition(at)).expect("sent"))
    };
    send(&values()[0]);
    let mut nodes = vec![first.clone()];
    nodes.extend((1..4).map(|node| open(&Simulated::memory(), &format!("n{node}"), &at[node], &at[..1])));
    until_spread(&nodes);
    nodes.drain(1..).for_each(|node| node.cluster().expect("a cluster").leave(TIMEOUT).expect("left"));
    until("the node to be alone", || status(&first).members.len() == 1);
    until_spread(&nodes);
    send(&values()[1]);
    let (left, mut sizes) = (disk.crash_keeping(|_| false), String::new());
    for path in left.files().into_iter().filter(|path| !path.to_string_lossy().contains("spare-")) {
        let (mut bytes, name) = (left.read_file(&path).expect("a file"), path.strip_prefix("/data").expect("within"));
        sizes += &format!("{} {}\n", bytes.len(), name.display());
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        std::fs::create_dir_all(home().join(name).parent().expect("within")).expect("created");
        std::fs::write(home().join(name), bytes).expect("written");
    }
    std::fs::write(home().join("sizes"), sizes).expect("written");
}
