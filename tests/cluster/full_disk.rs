//! A whole cluster loses power and restarts on full disks.

use headwater::fs::simulated::Allocation;
use headwater::fs::{Fs, Simulated};
use headwater::{Broker, ClusterConfig};

use crate::ports::addresses;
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
