//! Clusters with default settings that grow: shards split under their clients, and the number of replicas is kept.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{
    Alert, Broker, ClusterBackup, ClusterConfig, ClusterStatus, Consumer, Follower, NotReadyReason, Record, Start,
};
use tempfile::TempDir;

use crate::placement::{self, Machines, TIMEOUT, is_placed, status, until_spread};
use crate::{addresses, until};

const PARTITIONS: u32 = 12;

/// Addresses and directories for six nodes, of which the first three bootstrap the cluster.
struct Site {
    addresses: Vec<String>,
    dir: TempDir,
    configure: fn(ClusterConfig, usize) -> ClusterConfig,
}

impl Site {
    fn new(configure: fn(ClusterConfig, usize) -> ClusterConfig) -> Self {
        Self { addresses: addresses(6), dir: tempfile::tempdir().expect("a directory"), configure }
    }

    fn open(&self, at: usize) -> Broker {
        let cluster = ClusterConfig::new(format!("n{at}"), &self.addresses[at]).seeds(&self.addresses[..3]);
        let cluster = (self.configure)(cluster.bootstrap_expect(3).insecure(), at);
        let builder = Broker::builder().data_dir(self.dir.path().join(at.to_string())).min_free_bytes(0);
        builder.cluster(cluster).open().expect("a node")
    }

    fn grow(&self, nodes: &mut Vec<Broker>, count: usize) {
        nodes.extend((nodes.len()..count).map(|at| self.open(at)));
        until_spread(nodes);
    }

    fn start(&self, count: usize) -> Vec<Broker> {
        let mut nodes = Vec::new();
        self.grow(&mut nodes, count);
        nodes[0].topic("orders").partitions(PARTITIONS).segment_bytes(4 << 20).create().expect("created");
        until("the topic", || nodes.iter().all(|node| node.topic("orders").open().is_ok()));
        nodes
    }
}

/// Returns the value at `offset` of every partition. Some are large enough to be written only once.
fn value(offset: u64) -> Vec<u8> {
    offset.to_be_bytes().repeat(if offset % 8 == 1 { 10_000 } else { 10 })
}

/// Sends one record to every partition, at once, and checks that each gets `offset`.
fn send(broker: &Broker, offset: u64) {
    let (value, orders) = (value(offset), broker.topic("orders").open().expect("exists"));
    let records = Vec::from_iter((0..PARTITIONS).map(|partition| Record::new(&value).partition(partition)));
    let sent = orders.producer().expect("a producer").send_batch(&records).expect("sent");
    assert!(sent.iter().all(|at| at.offset == offset), "{sent:?} should have the offset {offset}");
}

/// The next offset that a reader must get in each partition.
#[derive(Default)]
struct Expected([u64; PARTITIONS as usize]);

impl Expected {
    fn check(&mut self, partition: u32, offset: u64, found: &[u8]) {
        let next = &mut self.0[partition as usize];
        assert!(offset == *next && found == value(offset), "{partition}:{offset} came instead of offset {next}");
        *next += 1;
    }

    fn is_before(&self, end: u64) -> bool {
        self.0.iter().any(|next| *next < end)
    }

    fn read(&mut self, consumer: &mut Consumer, end: u64) {
        while self.is_before(end) {
            let batch = consumer.poll(TIMEOUT).expect("polled").expect("more records");
            batch.iter().for_each(|record| self.check(record.partition(), record.offset(), record.value()));
        }
    }
}

fn check_all(broker: &Broker, end: u64) {
    let orders = broker.topic("orders").open().expect("exists");
    Expected::default().read(&mut orders.consumer(Start::Earliest).build().expect("a consumer"), end);
}

/// Calls `round` with 0, 1, 2 and so on during `change`, and once after it. Returns the number of calls.
fn during(change: impl FnOnce() + Send, mut round: impl FnMut(u64)) -> u64 {
    let is_over = AtomicBool::new(false);
    scope(|threads| {
        let changing = threads.spawn(change);
        let rounds = (0..).take_while(|_| !is_over.swap(changing.is_finished(), Ordering::Relaxed));
        rounds.map(|number| (round(number), sleep(Duration::from_millis(50)))).count() as u64
    })
}

#[test]
fn clients_stay_exact_while_shards_split_and_move() {
    let site = Site::new(|cluster, _| cluster);
    let mut nodes = site.start(3);
    let (node, before) = (nodes[0].clone(), status(&nodes[0]).shards.len());
    let client = nodes[2].clone();
    let billing = |broker: &Broker| broker.consumer("billing", Start::Earliest).topics(["orders"]).build();
    let (mut billing, mut billed) = (billing(&client).expect("a member"), Expected::default());
    let mailers = nodes[1].queue("mailers").topic("orders").build().expect("a queue");
    let loads = node.topic("loads").partitions(PARTITIONS).create().expect("created");
    let mut loader = loads.producer_builder().build_idempotent("loader").expect("a producer");
    let mut mailed = Expected::default();
    let rounds = during(
        || site.grow(&mut nodes, 6),
        |number| {
            send(if number % 2 == 0 { &node } else { &client }, number);
            billed.read(&mut billing, number + 1);
            while mailed.is_before(number + 1) {
                let job = mailers.take(TIMEOUT).expect("taken").expect("a job");
                mailed.check(job.partition(), job.offset(), job.record().value());
                job.ack().expect("acked");
            }
            let mut load = |number: u64| {
                let record = Record::new("x").partition(number as u32 % PARTITIONS);
                loader.produce(number, record).expect("sent").is_new()
            };
            assert!(load(number) && !load(number / 2), "round {number}");
        },
    );
    let after = status(&node);
    assert_eq!((before, after.shards.len()), (4, 13), "three shards for users' partitions split into twelve");
    let leaders = (0..PARTITIONS).map(|partition| after.leader_of(&loads, partition).expect("a leader"));
    assert_eq!(BTreeSet::from_iter(leaders).len(), 6, "every node leads partitions of an existing topic");

    let backup = site.dir.path().join("backup");
    ClusterBackup::new(&site.addresses).insecure().min_free_bytes(0).run(&backup).expect("backed up");
    check_all(&Broker::open(backup).expect("opened"), rounds);
    drop((billing, mailers, loader, loads, client, node, nodes));
    let nodes = Vec::from_iter((0..6).map(|at| site.open(at)));
    send(&nodes[5], rounds);
    check_all(&nodes[0], rounds + 1);
}

#[test]
fn follower_reads_on_while_shards_split() {
    // Every node keeps all partitions, so none leaves the follower's directory.
    let site = Site::new(|cluster, _| cluster.replication_factor(5));
    let mut nodes = site.start(3);
    let follower = Follower::open(site.dir.path().join("1")).expect("opened");
    let mut consumer = follower.consumer(Start::Earliest).topics(["orders"]).build().expect("a consumer");
    let (node, mut expected) = (nodes[0].clone(), Expected::default());
    let round = |number| {
        send(&node, number);
        while expected.is_before(number + 1) {
            let batch = consumer.poll(TIMEOUT).expect("polled").expect("more records");
            (&batch).into_iter().for_each(|record| expected.check(record.partition(), record.offset(), record.value()));
        }
    };
    during(|| site.grow(&mut nodes, 5), round);
    assert_eq!(status(&node).shards.len(), 7);
}

fn has_replicas(status: &ClusterStatus, count: usize) -> bool {
    is_placed(status) && status.shards.iter().all(|shard| shard.voters.len() == count)
}

#[test]
fn losing_one_of_three_zones_loses_no_shard_and_its_replicas_are_rebuilt() {
    let site =
        Site::new(|cluster, at| cluster.zone(["east", "west", "north"][at % 3]).rebuild_after(Duration::from_secs(3)));
    let mut nodes = site.start(3);
    site.grow(&mut nodes, 6);
    send(&nodes[0], 0);
    let members = nodes[1].snapshot().expect("a snapshot").cluster.expect("a node").members;
    assert_eq!(members.iter().filter(|member| member.zone.as_deref() == Some("east")).count(), 2, "{members:?}");
    let east = [3, 0].map(|at| status(&nodes.remove(at)).node.expect("an ID"));
    send(&nodes[0], 1);
    let is_rebuilt = |status: ClusterStatus| {
        has_replicas(&status, 3) && status.shards.iter().all(|shard| east.iter().all(|id| !shard.voters.contains(id)))
    };
    until("three replicas without the zone", || nodes.iter().map(status).all(is_rebuilt));
    nodes.extend([0, 3].map(|at| site.open(at)));
    until_spread(&nodes);
    check_all(&nodes[5], 2);
}

#[test]
fn replication_factor_changes_unless_a_topic_would_lose_replicas() {
    let site = Site::new(|cluster, _| cluster);
    let mut nodes = site.start(3);
    let (cluster, orders) = (nodes[0].cluster().expect("a cluster"), nodes[0].topic("orders").open().expect("exists"));
    let refusal = |result: headwater::Result<()>| result.expect_err("too few replicas").to_string();
    send(&nodes[0], 0);
    cluster.require_replicas(&orders, 3).expect("the cluster has three");
    assert!(refusal(cluster.remove("n2")).contains("topic orders requires 3 replicas"));
    site.grow(&mut nodes, 5);
    assert!(refusal(cluster.require_replicas(&orders, 5)).contains("keeps 3 replica"));

    cluster.set_replication_factor(5).expect("changed");
    until("five replicas", || nodes.iter().all(|node| has_replicas(&status(node), 5)));
    cluster.require_replicas(&orders, 5).expect("the cluster has five");
    assert!(refusal(cluster.set_replication_factor(3)).contains("topic orders requires 5 replicas"));
    cluster.require_replicas(&orders, 1).expect("lowered");
    cluster.set_replication_factor(3).expect("changed");
    until("three replicas", || nodes.iter().all(|node| has_replicas(&status(node), 3)));
    check_all(&nodes[4], 1);
}

/// The others may have removed tombstones meanwhile, so it must not continue from the records that it has.
#[test]
fn rebuilt_node_gets_no_replica_and_counts_for_no_topic_until_it_returns() {
    let site = Site::new(|cluster, _| cluster.rebuild_after(Duration::from_secs(1)));
    let mut nodes = site.start(4);
    let (cluster, orders) = (nodes[0].cluster().expect("a cluster"), nodes[0].topic("orders").open().expect("exists"));
    send(&nodes[0], 0);
    cluster.require_replicas(&orders, 3).expect("the cluster has three");
    let down = status(&nodes.remove(3)).node.expect("an ID");
    let is_without = |count| {
        let status = cluster.status();
        has_replicas(&status, count) && status.shards.iter().all(|shard| !shard.voters.contains(&down))
    };
    until("the rebuild", || is_without(3));
    cluster.remove("n2").expect_err("two nodes would have replicas");
    cluster.require_replicas(&orders, 1).expect("lowered");
    nodes.remove(2).cluster().expect("a cluster").leave(TIMEOUT).expect("left");
    until("two replicas", || is_without(2));
    nodes.push(site.open(3));
    until_spread(&nodes);
    check_all(&nodes[2], 1);
}

/// A replica without a leader has not applied its Raft log, so its log end says nothing about a committed offset.
#[test]
fn staggered_restart_reports_no_commit_beyond_the_log_end() {
    /// The time for which the coordinator asks for the end of a partition without a running replica.
    const PROMPT: Duration = Duration::from_millis(500);
    let mut machines = Machines::new();
    machines.disks = (0..5).map(|seed| Simulated::new(seed).with_threads()).collect();
    let config = |machines: &Machines, at| machines.cluster(at).log_segment_bytes(4 << 20);
    let nodes = Vec::from_iter((0..5).map(|at| machines.open_as(at, config(&machines, at))));
    until_spread(&nodes);
    placement::send(&placement::orders(&nodes[0]), 0..2);
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    let voters = status(&nodes[0]).shards.remove(0).voters;
    let first = Vec::from_iter((0..5).filter(|at| voters.contains(&status(&nodes[*at]).node.expect("an ID"))).take(2));
    machines.disks.iter().for_each(|disk| disk.cut_power());
    machines.disks = machines.disks.iter().map(|disk| disk.crash_keeping(|_| false)).collect();
    drop(nodes);

    let nodes =
        Vec::from_iter(first.into_iter().map(|at| machines.open_as(at, config(&machines, at).request_timeout(PROMPT))));
    let alerts = Vec::from_iter(nodes.iter().map(|node| node.alerts().expect("subscribed")));
    until("a coordinator", || nodes[0].group("billing").offsets().is_ok());
    for mut alerts in alerts {
        while let Ok(Some(alert)) = alerts.recv_timeout(8 * PROMPT) {
            assert!(!matches!(alert, Alert::CommitBeyondEnd { .. }), "{alert}");
        }
    }
}

/// Such a node cannot serve groups or learn of topics, although it may still lead partitions.
#[test]
fn node_without_a_metadata_quorum_is_not_ready_while_other_shards_have_one() {
    let mut nodes = Machines::new().open_all(5);
    let voters = status(&nodes[0]).shards.remove(0).voters;
    nodes.retain(|node| !voters[..2].contains(&status(node).node.expect("an ID")));
    let is_cut_off = |node: &Broker| node.readiness_problems().expect("queried") == [NotReadyReason::NoMajority];
    until("the nodes to report the lost quorum", || {
        nodes.iter().all(is_cut_off) && status(&nodes[0]).shards.iter().any(|shard| shard.leader.is_some())
    });
}
