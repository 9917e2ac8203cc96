//! Topics with many partitions.

use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, ClusterConfig, Record};

use crate::until;

const PARTITIONS: u32 = 40;

fn open(disk: &Simulated) -> Broker {
    let cluster = ClusterConfig::new("a", "127.0.0.1:0").shards(2).log_segment_bytes(64 << 10).insecure();
    Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0).cluster(cluster).open().expect("a node")
}

#[test]
fn sends_continue_while_a_wide_topic_is_created() {
    let disk = Simulated::memory();
    let node = open(&disk);
    let orders = node.topic("orders").partitions(2).segment_bytes(64 << 10).create().expect("created");
    let mut producer = orders.producer().expect("a producer");
    // The members are asked to create the files.
    until("the members", || !node.cluster().expect("a node").status().members.is_empty());
    let (_listeners, client) = crate::connect_to(std::slice::from_ref(&node));

    // Block the disk at the last partition of the new topic.
    let ((reached, is_reached), go_on) = (channel(), Arc::new(OnceLock::new()));
    let (gate, last) = (Arc::clone(&go_on), format!("-{}", PARTITIONS - 1));
    let touched = Arc::new(Mutex::new(Vec::new()));
    let theirs = Arc::clone(&touched);
    disk.on_operation(move |_, operation| {
        if operation.path.iter().any(|name| name.to_string_lossy().ends_with(&last)) {
            let _ = reached.send(());
            gate.wait();
            theirs.lock().expect("not poisoned").push((operation.kind, operation.path.to_owned()));
        }
    });
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| client.topic("wide").partitions(PARTITIONS).segment_bytes(64 << 10).create());
        is_reached.recv_timeout(Duration::from_secs(60)).expect("the partition is being created");
        let sent = [0, 1].map(|partition| producer.produce(Record::new("paid").partition(partition)).is_ok());
        go_on.set(()).expect("set once");
        assert_eq!(sent, [true; 2], "both shards take records");
        creating.join().expect("no panic").expect("created");
    });
    let dir = touched.lock().expect("not poisoned")[0].clone();
    let times = touched.lock().expect("not poisoned").iter().filter(|other| **other == dir).count();
    assert_eq!(times, 1, "the partition is created once: {dir:?}");
    let wide = node.topic("wide").open().expect("listed");
    wide.producer().expect("a producer").produce(Record::new("x").partition(PARTITIONS - 1)).expect("sent");
}

#[test]
fn node_without_descriptors_waits_and_stores_each_record_once() {
    let disk = Simulated::memory();
    let node = open(&disk);
    let wide = node.topic("wide").partitions(PARTITIONS).segment_bytes(64 << 10).create().expect("created");
    let mut producer = wide.producer().expect("a producer");
    // These two partitions need no new file, so an entry can be applied in part.
    (0..2).for_each(|partition| _ = producer.produce(Record::new("first").partition(partition)).expect("sent"));
    let records: Vec<_> = (0..PARTITIONS).map(|partition| Record::new("paid").partition(partition)).collect();
    disk.set_descriptor_limit(0);
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| producer.send_batch(&records).map(drop));
        let status = || node.cluster().expect("a node").status();
        until("the shortage", || status().is_short_of_space || status().failure.is_some());
        disk.set_descriptor_limit(u64::MAX);
        sending.join().expect("no panic").expect("sent");
        assert_eq!(status().failure, None);
    });
    let ends = || (0..PARTITIONS).map(|partition| wide.offsets(partition).expect("known").end).collect::<Vec<_>>();
    until("the records", || !ends().contains(&0));
    assert_eq!(ends(), (0..PARTITIONS).map(|partition| 1 + u64::from(partition < 2)).collect::<Vec<_>>());
}
