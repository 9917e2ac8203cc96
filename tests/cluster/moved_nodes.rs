//! Nodes restart with their data on other addresses.

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, ClusterConfig};

use crate::placement::{is_placed, status};
use crate::{addresses, read_numbers, send_numbers, until};

fn config(at: usize, address: &str, seeds: &[String]) -> ClusterConfig {
    let cluster = ClusterConfig::new(["a", "b", "c"][at], address).seeds(seeds).shards(2);
    cluster.bootstrap_expect(seeds.len().max(1) as u32).log_segment_bytes(64 << 10).insecure()
}

fn open(disk: &Simulated, cluster: ClusterConfig) -> Broker {
    Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0).cluster(cluster).open().expect("a node")
}

/// Starts three nodes that all have the numbers below 10 in `orders`.
fn start(seeds: &[String]) -> (Vec<Simulated>, Vec<Broker>) {
    let disks: Vec<_> = (0..3).map(Simulated::new).collect();
    let nodes: Vec<_> = (0..3).map(|at| open(&disks[at], config(at, &seeds[at], seeds))).collect();
    send_numbers(&nodes[0].topic("orders").segment_bytes(64 << 10).create().expect("created"), 0..10);
    until_in_sync(&nodes, seeds);
    (disks, nodes)
}

fn until_in_sync(nodes: &[Broker], addresses: &[String]) {
    until("all nodes to be in sync at their addresses", || {
        nodes.iter().map(status).all(|status| {
            is_placed(&status) && status.members.iter().map(|it| &it.address).eq(addresses) && status.failure.is_none()
        })
    });
}

fn assert_replicates(nodes: &[Broker]) {
    send_numbers(&nodes[0].topic("orders").open().expect("exists"), 10..20);
    nodes.iter().for_each(|node| assert_eq!(read_numbers(node, "orders", 20), Vec::from_iter(0..20)));
}

#[test]
fn crashed_leader_rejoins_on_another_address() {
    let mut seeds = addresses(3);
    let (disks, mut nodes) = start(&seeds);
    until("the first node to lead", || status(&nodes[0]).shards[0].leader == Some(1));
    disks[0].cut_power();
    let disk = disks[0].crash(1);
    drop(nodes.remove(0));
    seeds[0] = addresses(1).remove(0);
    // The node has no seeds, and the others still have its old address.
    nodes.insert(0, open(&disk, config(0, &seeds[0], &[])));
    until_in_sync(&nodes, &seeds);
    assert_replicates(&nodes);
}

#[test]
fn whole_cluster_starts_on_new_addresses_with_one_seed() {
    let old = addresses(3);
    let (disks, nodes) = start(&old);
    nodes.into_iter().for_each(|node| node.close(Duration::from_secs(30)).expect("closed"));
    // One node gets the former address of another.
    let new = [addresses(2), vec![old[0].clone()]].concat();
    let nodes: Vec<_> = (0..3).map(|at| open(&disks[at], config(at, &new[at], &new[1..2]))).collect();
    until_in_sync(&nodes, &new);
    assert_replicates(&nodes);
}

#[test]
fn node_says_why_it_cannot_rejoin() {
    let seeds = addresses(3);
    let (disks, mut nodes) = start(&seeds);
    let says = |node: &Broker, words: &[&str]| {
        until(words[0], || status(node).failure.is_some_and(|failure| words.iter().all(|it| failure.contains(it))));
    };
    let [advertised, bound] = addresses(2).try_into().expect("two addresses");
    nodes.pop().expect("the last").close(Duration::from_secs(30)).expect("closed");
    let hidden = open(&disks[2], config(2, &advertised, &seeds).listen(&bound));
    says(&hidden, &["none of them reaches it", &advertised]);
    drop(nodes);
    says(&hidden, &["cannot reach any other node", &seeds[0], &seeds[1]]);
}

#[test]
fn copy_of_a_running_node_does_not_take_its_place() {
    let seeds = addresses(3);
    let (disks, mut nodes) = start(&seeds);
    nodes.pop().expect("the last").close(Duration::from_secs(30)).expect("closed");
    let (original, copy) = (disks[2].crash(1), disks[2].crash(1));
    nodes.push(open(&original, config(2, &seeds[2], &seeds)));
    until_in_sync(&nodes, &seeds);
    let twin = open(&copy, config(2, &addresses(1)[0], &seeds));
    let is_noticed = |failure: String| failure.contains("a copy of") && failure.contains(&seeds[2]);
    until("the copy to be noticed", || status(&twin).failure.is_some_and(is_noticed));

    // The copy does not take over while the original restarts either.
    nodes.pop().expect("the last").close(Duration::from_secs(30)).expect("closed");
    let members = || nodes[0].snapshot().expect("a snapshot").cluster.expect("a node").members;
    until("the original to count as down", || !members()[2].is_up);
    assert_eq!(status(&nodes[0]).members[2].address, seeds[2]);
    nodes.push(open(&original, config(2, &seeds[2], &seeds)));
    assert_replicates(&nodes);
    until_in_sync(&nodes, &seeds);
}
