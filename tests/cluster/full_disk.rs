//! Nodes with full disks: they restart, free space, and send clients to healthy nodes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use headwater::fs::simulated::Allocation;
use headwater::fs::{Fs, Simulated};
use headwater::{Broker, ClusterConfig, ClusterStatus, Record, Retention, Topic};

use crate::placement::{is_placed, status};
use crate::ports::addresses;
use crate::wire::{string, take, take_number};
use crate::{read_numbers, send_numbers, until};

#[test]
fn cluster_restarts_readable_on_full_disks_after_power_cut() {
    const CAPACITY: u64 = 1 << 30;
    let seeds = addresses(3);
    let open = |(at, disk): (usize, &Simulated)| {
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &seeds[at]).seeds(&seeds).bootstrap_expect(3);
        let cluster = cluster.shards(1).log_segment_bytes(256 << 10).insecure();
        Broker::builder().fs(disk.clone()).data_dir("/data").cluster(cluster).open().expect("a node")
    };
    let disks: Vec<_> = (0..3).map(|seed| Simulated::new(seed).with_allocation(Allocation::Sparse)).collect();
    let nodes: Vec<_> = disks.iter().enumerate().map(open).collect();
    send_numbers(&nodes[0].topic("orders").segment_bytes(64 << 10).create().expect("created"), 0..20);
    nodes.iter().for_each(|node| assert_eq!(read_numbers(node, "orders", 20).len(), 20));
    disks.iter().for_each(Simulated::cut_power);
    let disks: Vec<_> = disks.iter().map(|disk| disk.crash(1)).collect();
    drop(nodes);

    for disk in &disks {
        disk.set_capacity(CAPACITY);
        disk.set_capacity(CAPACITY - disk.free_space("/data".as_ref()).expect("the free space"));
    }
    let nodes: Vec<_> = disks.iter().enumerate().map(open).collect();
    for node in &nodes {
        assert_eq!(read_numbers(node, "orders", 20), (0..20).collect::<Vec<_>>());
        let orders = node.topic("orders").open().expect("exists");
        until("a leader", || node.cluster().expect("a node").status().leader_of(&orders, 0).is_some());
    }
}

const SMALL_DISK: u64 = 8 << 20;
const LARGE_DISK: u64 = 64 << 20;

/// Lets another program take the rest of the disk.
fn take_all_space(disk: &Simulated) {
    let size = disk.total_space("/data".as_ref()).expect("the disk has a capacity");
    disk.set_capacity(size - disk.free_space("/data".as_ref()).expect("the free space"));
}

/// Three nodes with the topics `logs`, which the tests fill, and `orders`.
struct Cluster {
    seeds: Vec<String>,
    disks: Vec<Simulated>,
    nodes: Vec<Broker>,
}

impl Cluster {
    fn new(capacities: [u64; 3]) -> Self {
        let disk = |capacity| {
            let disk = Simulated::memory().with_allocation(Allocation::Sparse);
            disk.set_capacity(capacity);
            disk
        };
        let mut this = Self { seeds: addresses(3), disks: capacities.map(disk).into(), nodes: Vec::new() };
        this.nodes = (0..3).map(|at| this.open(at)).collect();
        for name in ["logs", "orders"] {
            this.nodes[0].topic(name).partitions(2).create().expect("created");
        }
        this.until_healthy();
        this
    }

    fn open(&self, at: usize) -> Broker {
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &self.seeds[at]).seeds(&self.seeds).bootstrap_expect(3);
        let broker = Broker::builder().fs(self.disks[at].clone()).data_dir("/data");
        broker.cluster(cluster.shards(2).insecure()).open().expect("a node")
    }

    fn logs(&self) -> Topic {
        self.nodes[0].topic("logs").open().expect("exists")
    }

    /// Sends about `bytes` bytes to `logs`, and stops at the first error.
    fn send(&self, bytes: u64) -> headwater::Result<()> {
        let mut producer = self.logs().producer().expect("a producer");
        let record = |number| Record::new(&[7; 50_000]).partition(number as u32 % 2);
        (0..bytes / 50_000).try_for_each(|number| producer.produce(record(number)).map(drop))
    }

    /// Sends until the cluster rejects records as a standalone broker does.
    fn fill(&self) {
        let send = || self.send(2 * SMALL_DISK);
        // The deadline is for the rejection, and not for filling the disks.
        send().expect_err("the records do not fit");
        until("a rejected send", || send().is_err_and(|error| error.is_full()));
    }

    fn until_healthy(&self) {
        let is_healthy = |it: ClusterStatus| is_placed(&it) && !it.is_short_of_space;
        until("all nodes to be in sync and to have space", || self.nodes.iter().map(status).all(is_healthy));
    }

    fn assert_recovers(&self) {
        self.until_healthy();
        send_numbers(&self.nodes[0].topic("orders").open().expect("exists"), 0..20);
        self.nodes.iter().for_each(|node| assert_eq!(read_numbers(node, "orders", 20).len(), 20));
    }
}

#[test]
fn full_cluster_deletes_a_topic_again_and_again() {
    let cluster = Cluster::new([SMALL_DISK; 3]);
    for _ in 0..3 {
        cluster.fill();
        assert!(status(&cluster.nodes[0]).shards.iter().any(|shard| shard.leader.is_some()));
        cluster.nodes[0].delete_topic("logs").expect("deleted");
        cluster.nodes[0].topic("logs").partitions(2).create().expect("created");
        cluster.until_healthy();
        cluster.send(SMALL_DISK / 3).expect("the Raft log has not kept the space");
    }
    cluster.assert_recovers();
}

/// The records fit, but not together with their copies in the Raft log, which is purged in the background.
#[test]
fn burst_waits_for_the_raft_log_to_be_purged() {
    let cluster = Cluster::new([SMALL_DISK; 3]);
    for disk in &cluster.disks {
        disk.on_operation(|_, operation| {
            // A purge needs a snapshot, so slow snapshots let the sends get ahead.
            if operation.path.to_string_lossy().contains("shard-") {
                std::thread::sleep(Duration::from_millis(250));
            }
        });
    }
    cluster.send(SMALL_DISK / 2).expect("sent");
}

/// The disks fill up at once, so entries that no node can store or apply are in front of the deletion.
fn free_space_without_a_reserve(free: impl FnOnce(&Cluster)) {
    // These disks hold the records and their copies in the Raft log, so no node is short of space before the fault.
    let cluster = Cluster::new([SMALL_DISK / 2 * 3; 3]);
    cluster.send(SMALL_DISK / 2).expect("sent");
    let audit = cluster.nodes[0].topic("audit").partitions(2).create().expect("created");
    until("the topic", || cluster.nodes.iter().all(|node| node.topic("audit").open().is_ok()));
    // Each disk is full whenever the node touches the files of `audit`, to apply an append.
    let is_filling = Arc::new(AtomicBool::new(true));
    for disk in &cluster.disks {
        let (dir, is_filling) = (audit.id().to_string(), Arc::clone(&is_filling));
        disk.on_operation(move |disk, operation| {
            if is_filling.load(Ordering::Relaxed) && operation.path.to_string_lossy().contains(&dir) {
                take_all_space(disk);
            }
        });
    }
    let records = [0, 1].map(|partition| Record::new(&[0; 100_000]).partition(partition));
    audit.producer().expect("a producer").send_batch(&records).expect_err("no node can apply the records");
    // Until the nodes have heard from each other, a send times out instead, because it may still be stored.
    until("a rejected send", || {
        audit.producer().expect("a producer").produce(Record::new("x")).expect_err("the disks are full").is_full()
    });
    is_filling.store(false, Ordering::Relaxed);
    free(&cluster);
    cluster.assert_recovers();
}

#[test]
fn topic_is_deleted_behind_unapplied_appends() {
    free_space_without_a_reserve(|cluster| cluster.nodes[1].delete_topic("logs").expect("deleted"));
}

#[test]
fn records_are_deleted_behind_unapplied_appends() {
    free_space_without_a_reserve(|cluster| {
        let logs = cluster.logs();
        let [end, untouched] = [0, 1].map(|at| logs.offsets(at).expect("exists").end);
        assert_eq!(logs.delete_records_before(0, end - 1).expect("deleted"), end - 1);
        until("the remaining records", || count_logs(&cluster.nodes[2]) == 1 + untouched);
    });
}

/// Counts the records in `logs` on `node`, after a deletion in its first partition.
fn count_logs(node: &Broker) -> u64 {
    let logs = node.topic("logs").open().expect("exists");
    until("the deletion", || logs.offsets(0).is_ok_and(|offsets| offsets.start > 0));
    let mut reader = logs.consumer(headwater::Start::Earliest).build().expect("a reader");
    let mut count = 0;
    while let Some(batch) = reader.poll(Duration::ZERO).expect("polled") {
        count += batch.len() as u64;
    }
    count
}

#[test]
fn shorter_retention_takes_effect_behind_unapplied_appends() {
    free_space_without_a_reserve(|cluster| {
        cluster.logs().alter(|config| config.retention = Retention::bytes(300_000)).expect("altered");
    });
}

#[test]
fn topic_is_deleted_after_restart_on_full_disks() {
    let mut cluster = Cluster::new([SMALL_DISK; 3]);
    cluster.fill();
    cluster.nodes.clear();
    cluster.disks.iter().for_each(take_all_space);
    cluster.nodes = (0..3).map(|at| cluster.open(at)).collect();
    cluster.nodes[0].delete_topic("logs").expect("deleted");
    cluster.assert_recovers();
}

/// A new leader finds each follower's position by sending it entries, most of which it has.
#[test]
fn new_leader_is_accepted_by_nodes_with_little_space() {
    const FREE: u64 = 900 << 10;
    let mut cluster = Cluster::new([SMALL_DISK; 3]);
    let mut producer = cluster.logs().producer().expect("a producer");
    for _ in 0..3 {
        producer.produce(Record::new(&[7; 400_000]).partition(0)).expect("sent");
    }
    drop(producer);
    let has_all = |node: &Broker| node.topic("logs").open().and_then(|it| it.offsets(0)).is_ok_and(|it| it.end == 3);
    until("the records on all nodes", || cluster.nodes.iter().all(has_all));
    cluster.disks = cluster.disks.iter().map(Simulated::kill).collect();
    cluster.nodes.clear();
    for disk in &cluster.disks {
        take_all_space(disk);
        disk.set_capacity(disk.total_space("/data".as_ref()).expect("the disk has a capacity") + FREE);
    }
    cluster.nodes = (0..3).map(|at| cluster.open(at)).collect();
    cluster.logs().producer().expect("a producer").produce(Record::new("small").partition(0)).expect("sent");
}

#[test]
fn lagging_full_node_catches_up_after_a_deletion_that_it_missed() {
    for is_topic_deleted in [true, false] {
        let mut cluster = Cluster::new([LARGE_DISK, LARGE_DISK, SMALL_DISK]);
        cluster.send(SMALL_DISK + (1 << 20)).expect("two nodes have space");
        until("a full disk", || status(&cluster.nodes[2]).is_short_of_space);
        cluster.nodes.pop();
        let logs = cluster.logs();
        let trim = |at| logs.delete_records_before(at, logs.offsets(at)?.end).map(drop);
        if is_topic_deleted { cluster.nodes[0].delete_topic("logs") } else { (0..2).try_for_each(trim) }
            .expect("deleted");
        cluster.nodes.push(cluster.open(2));
        cluster.assert_recovers();
    }
}

#[test]
fn send_through_a_full_node_succeeds_once_the_others_have_stored_it() {
    const RECORDS: u64 = (SMALL_DISK + (1 << 20)) / 50_000;
    let cluster = Cluster::new([SMALL_DISK, LARGE_DISK, LARGE_DISK]);
    cluster.send(RECORDS * 50_000).expect("two nodes have space");
    assert!(status(&cluster.nodes[0]).is_short_of_space);
    cluster.disks[0].set_capacity(LARGE_DISK);
    for node in &cluster.nodes {
        let logs = node.topic("logs").open().expect("exists");
        until("each record once", || (0..2).map(|at| logs.offsets(at).expect("exists").end).sum::<u64>() == RECORDS);
    }
}

/// A full node has no current sequence number, so a second batch would be taken for a duplicate of the first.
#[test]
fn idempotent_sends_through_a_full_node_are_all_stored() {
    let cluster = Cluster::new([LARGE_DISK; 3]);
    let orders = cluster.nodes[0].topic("orders").open().expect("exists");
    let mut producer = orders.producer_builder().build_idempotent("p").expect("a producer");
    producer.produce(1, Record::new("1").partition(0)).expect("sent");
    cluster.disks[0].set_capacity(0);
    cluster.send(200_000).expect("two nodes have space");
    let end_on = |at: usize| cluster.nodes[at].topic("orders").open().and_then(|it| it.offsets(0)).expect("exists").end;
    std::thread::scope(|scope| {
        let send = |number| producer.produce(number, Record::new(&[7; 50_000]).partition(0)).map(drop).expect("sent");
        scope.spawn(|| (2..=4).for_each(send));
        until("the commit of the second record", || end_on(1) >= 2);
        cluster.send(500_000).expect("two nodes have space");
        cluster.disks[0].set_capacity(LARGE_DISK);
    });
    until("all four records", || end_on(0) == 4);
}

#[test]
fn deletion_without_a_quorum_removes_nothing_from_a_full_node() {
    let mut cluster = Cluster::new([LARGE_DISK, LARGE_DISK, SMALL_DISK]);
    cluster.send(SMALL_DISK + (1 << 20)).expect("two nodes have space");
    until("a full disk", || status(&cluster.nodes[2]).is_short_of_space);
    let alone = cluster.nodes.pop().expect("the full node");
    // The last probes then show one healthy node, with which only the full disk would prevent a quorum.
    cluster.nodes.pop();
    std::thread::sleep(Duration::from_secs(4));
    cluster.nodes.pop();
    assert_eq!(alone.delete_topic("logs").expect_err("there is no quorum").kind(), "timeout");
    let offsets = alone.topic("logs").open().expect("exists").offsets(0).expect("exists");
    assert!(offsets.start == 0 && offsets.end > 0, "{offsets:?}");
}

/// Sends a Kafka request without flexible fields. Returns the connection and the fields of the response.
fn call(address: SocketAddr, (key, version): (i16, i16), fields: &[u8]) -> (TcpStream, Vec<u8>) {
    let mut stream = TcpStream::connect(address).expect("connected");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("the timeout is not zero");
    let frame = [&key.to_be_bytes()[..], &version.to_be_bytes(), &[0; 4], &string(None), fields].concat();
    stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).expect("sent");
    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("a response");
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut response).expect("the whole response");
    (stream, response.split_off(4))
}

#[test]
fn full_node_sends_kafka_clients_to_healthy_nodes() {
    const COORDINATOR_LOAD_IN_PROGRESS: i64 = 14;
    let cluster = Cluster::new([LARGE_DISK, LARGE_DISK, SMALL_DISK]);
    let ports: Vec<_> = cluster.nodes.iter().map(|node| node.listen("127.0.0.1:0").expect("a listener")).collect();
    let brokers = |at: usize| take_number(&mut &call(ports[at].addr(), (3, 1), &[0xff; 4]).1[..], 4);
    until("three listed brokers", || (0..3).all(|at| brokers(at) == 3));
    cluster.disks[2].set_capacity(0);
    cluster.send(100_000).expect("two nodes have space");
    until("the full node to be left out", || (0..3).all(|at| brokers(at) == 2));

    let (mut stream, response) = call(ports[2].addr(), (22, 0), &[0xff; 6]); // InitProducerId
    let mut response = &response[..];
    take(&mut response, 4); // the throttle time
    assert_eq!(take_number(&mut response, 2), COORDINATOR_LOAD_IN_PROGRESS);
    assert_eq!(stream.read(&mut [0]).expect("the node closes the connection"), 0);

    cluster.disks[2].set_capacity(SMALL_DISK);
    until("the node to be listed again", || brokers(0) == 3);
}
