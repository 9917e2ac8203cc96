//! Cluster tests through the public API: records sent to one node reach all nodes, and survive the loss of a node.
//!
//! Most of these tests use real sockets. The `simulation` module injects random faults in a simulated network.

#[path = "../crash/random.rs"]
mod random;
#[path = "../crash/report.rs"]
mod report;
#[path = "../crash/size.rs"]
mod size;
#[path = "../network/job_client.rs"]
#[allow(dead_code, reason = "shared with the `network` tests, and only partly used here")]
mod job_client;
#[path = "../network/wire.rs"]
mod wire;
#[path = "../../src/tests/waiting.rs"]
mod waiting;
mod links;
mod ports;
mod simulation;

mod acks;
mod atomic;
mod copies;
mod full_disk;
mod golden;
mod groups;
mod growth;
mod health;
mod jobs;
mod moved_nodes;
mod operations;
#[cfg(unix)]
mod owners;
mod placement;
mod recovery;
mod repair;
mod retention;
mod rules;
mod self_healing;
mod sick_nodes;
mod spread_queues;
#[cfg(unix)]
mod processes;
mod transport;
mod whole_path;
mod wide;

use std::time::{Duration, Instant};

use headwater::{Broker, ClusterConfig, Record, Start};

use crate::ports::addresses;
use crate::waiting::until;

fn open(name: &str, address: &str, seeds: &[String]) -> Broker {
    let cluster = ClusterConfig::new(name, address).seeds(seeds).bootstrap_expect(seeds.len().max(1) as u32).insecure();
    Broker::builder().in_memory().cluster(cluster).open().expect("a node")
}

#[test]
fn records_sent_to_one_node_reach_all_nodes() {
    let seeds = addresses(3);
    let nodes: Vec<_> = ["a", "b", "c"].iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let orders = nodes[0].topic("orders").partitions(3).create().expect("created");
    let mut producer = orders.producer().expect("a producer");
    for number in 0..100 {
        producer.produce(Record::new(format!("order {number}").as_bytes())).expect("sent");
    }
    for node in &nodes {
        until("the topic", || node.topic("orders").open().is_ok());
        let orders = node.topic("orders").open().expect("the topic exists");
        let mut reader = orders.consumer(Start::Earliest).build().expect("a reader");
        let mut seen = 0;
        while seen < 100 {
            let batch = reader.poll(Duration::from_secs(30)).expect("polled").expect("more records");
            seen += batch.len();
        }
        assert_eq!(seen, 100);
    }
    println!("{:#?}", nodes[1].cluster().expect("a cluster").status());
}

fn send_numbers(topic: &headwater::Topic, range: std::ops::Range<u32>) {
    let mut producer = topic.producer().expect("a producer");
    for number in range {
        producer.produce(Record::new(&number.to_be_bytes())).expect("sent");
    }
}

/// Reads a topic on `node` until at least `count` records have arrived. Returns their values as numbers.
fn read_numbers(node: &Broker, topic: &str, count: usize) -> Vec<u32> {
    until("the topic", || node.topic(topic).open().is_ok());
    let mut reader = node.topic(topic).open().expect("exists").consumer(Start::Earliest).build().expect("a reader");
    let mut numbers = Vec::new();
    while numbers.len() < count {
        let batch = reader.poll(Duration::from_secs(30)).expect("polled").expect("more records");
        numbers.extend(batch.iter().map(|record| u32::from_be_bytes(record.value().try_into().expect("four bytes"))));
    }
    numbers
}

#[test]
fn cluster_continues_without_a_node_which_later_catches_up() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let open = |at: usize| {
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
        Broker::builder().data_dir(dirs[at].path()).min_free_bytes(0).cluster(cluster).open().expect("a node")
    };
    let mut nodes: Vec<_> = (0..3).map(|at| Some(open(at))).collect();
    let orders = nodes[1].as_ref().unwrap().topic("orders").create().expect("created");
    send_numbers(&orders, 0..50);
    drop(orders);
    // The first node starts as the leader of all shards.
    nodes[0].take().unwrap().close(Duration::from_secs(10)).expect("closed");
    let orders = nodes[1].as_ref().unwrap().topic("orders").open().expect("exists");
    let since = Instant::now();
    send_numbers(&orders, 50..100);
    println!("50 sends after the leader closed took {:?}", since.elapsed());
    nodes[0] = Some(open(0));
    let all: Vec<u32> = (0..100).collect();
    for node in nodes.iter().flatten() {
        assert_eq!(read_numbers(node, "orders", 100), all);
    }
    drop(orders);
    // Stop all nodes, one after another, and restart them together.
    nodes.iter_mut().for_each(|node| drop(node.take()));
    let nodes: Vec<_> = (0..3).map(open).collect();
    send_numbers(&nodes[2].topic("orders").open().expect("exists"), 100..150);
    let all: Vec<u32> = (0..150).collect();
    nodes.iter().for_each(|node| assert_eq!(read_numbers(node, "orders", 150), all));
}

#[test]
fn a_cluster_of_one_grows_and_shrinks() {
    let seeds = addresses(3);
    let open = |name: &str, at: usize| {
        let cluster = ClusterConfig::new(name, &seeds[at]).seeds(&seeds[..1]).shards(2).insecure();
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    let first = open("a", 0);
    let orders = first.topic("orders").create().expect("created");
    send_numbers(&orders, 0..500);
    let others = [open("b", 1), open("c", 2)];
    let all: Vec<u32> = (0..500).collect();
    others.iter().for_each(|node| assert_eq!(read_numbers(node, "orders", 500), all));
    let voters = |node: &Broker| node.cluster().unwrap().status().shards.iter().map(|shard| shard.voters.len()).min();
    until("three voters", || voters(&first) == Some(3));
    first.cluster().unwrap().remove("b").expect("committed");
    until("two voters", || voters(&first) == Some(2));
    until("the member count to drop", || first.cluster().unwrap().status().members.len() == 2);
    send_numbers(&others[1].topic("orders").open().unwrap(), 500..510);
    assert_eq!(read_numbers(&first, "orders", 510).len(), 510);
}

#[test]
fn close_flushes_lingering_records() {
    let seeds = addresses(3);
    let mut nodes: Vec<_> =
        ["a", "b", "c"].iter().zip(&seeds).map(|(name, address)| open(name, address, &seeds)).collect();
    let orders = nodes[0].topic("orders").create().expect("created");
    let mut producer = orders.producer_builder().linger(Duration::from_secs(600)).build().expect("a producer");
    let tickets: Vec<_> =
        (0..10_u32).map(|n| producer.produce_nowait(Record::new(&n.to_be_bytes())).expect("taken")).collect();
    nodes.remove(0).close(Duration::from_secs(30)).expect("closed");
    for (ticket, offset) in tickets.into_iter().zip(0..) {
        assert_eq!(ticket.wait().expect("committed"), offset);
    }
    assert_eq!(read_numbers(&nodes[0], "orders", 10), (0..10).collect::<Vec<_>>());
}

#[test]
fn lost_files_are_restored_from_other_nodes() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let open = |at: usize| {
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
        Broker::builder().data_dir(dirs[at].path()).min_free_bytes(0).cluster(cluster).open().expect("a node")
    };
    let mut nodes: Vec<_> = (0..3).map(open).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..100);
    assert_eq!(read_numbers(&nodes[2], "orders", 100).len(), 100);
    let all: Vec<u32> = (0..120).collect();

    // Delete the node's partition files.
    nodes.pop().expect("the last").close(Duration::from_secs(10)).expect("closed");
    for partition in std::fs::read_dir(dirs[2].path().join("topics")).expect("listed") {
        for file in std::fs::read_dir(partition.expect("listed").path()).expect("listed") {
            std::fs::remove_file(file.expect("listed").path()).expect("removed");
        }
    }
    nodes.push(open(2));
    send_numbers(&nodes[0].topic("orders").open().expect("exists"), 100..120);
    assert_eq!(read_numbers(&nodes[2], "orders", 120), all);

    // Delete the whole directory. The node rejoins with a new ID.
    drop(nodes.pop());
    std::fs::remove_dir_all(dirs[2].path()).expect("removed");
    nodes.push(open(2));
    assert_eq!(read_numbers(&nodes[2], "orders", 120), all);
    let status = || nodes[0].cluster().expect("a cluster").status();
    until("the old node ID to be removed", || {
        let status = status();
        status.members.len() == 3 && status.shards.iter().all(|shard| shard.voters == [1, 2, 4])
    });
}

/// Starts a listener on each of `nodes`, and returns them with a client.
fn connect_to(nodes: &[Broker]) -> (Vec<headwater::Listener>, Broker) {
    let listeners = Vec::from_iter(nodes.iter().map(|node| node.listen("127.0.0.1:0").expect("a listener")));
    let client = Broker::connect(listeners.iter().map(|listener| listener.addr().to_string())).insecure().open();
    (listeners, client.expect("connected"))
}
