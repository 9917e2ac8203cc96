//! Clusters with more members than replicas. Each member holds some of the shards, and shards move as members join and
//! leave, without any effect on producers and consumers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::{Broker, BrokerBuilder, ClusterConfig, ClusterStatus, NotReadyReason, Record, Start, Topic};

use crate::{addresses, until};

/// Number of shards at bootstrap, with the metadata shard. With four or five nodes, the other five split into ten.
pub(crate) const SHARDS: u32 = 6;
/// Number of partitions per topic, so that each of those ten shards has one.
pub(crate) const PARTITIONS: u32 = 10;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether, in one node's view, every shard is on its preferred nodes and in sync, and the node stores only the
/// metadata shard and the shards in which it votes.
pub(crate) fn is_placed(status: &ClusterStatus) -> bool {
    let Some(node) = status.node.filter(|_| !status.shards.is_empty()) else { return false };
    status.shards.iter().enumerate().all(|(at, shard)| {
        BTreeSet::from_iter(&shard.voters) == BTreeSet::from_iter(&shard.preferred)
            && shard.voters.iter().all(|voter| shard.in_sync.contains(voter))
            && shard.is_local == (at == 0 || shard.voters.contains(&node))
    })
}

pub(crate) fn status(node: &Broker) -> ClusterStatus {
    node.cluster().expect("a cluster").status()
}

/// Addresses and disks for five nodes. The first node bootstraps the cluster.
pub(crate) struct Machines {
    pub(crate) addresses: Vec<String>,
    pub(crate) disks: Vec<Simulated>,
}

impl Machines {
    pub(crate) fn new() -> Self {
        Self { addresses: addresses(5), disks: (0..5).map(|_| Simulated::memory()).collect() }
    }

    pub(crate) fn cluster(&self, at: usize) -> ClusterConfig {
        let cluster = ClusterConfig::new(format!("n{at}"), &self.addresses[at]).seeds(&self.addresses[..1]);
        cluster.shards(SHARDS).replication_factor(3).log_segment_bytes(64 << 10).insecure()
    }

    pub(crate) fn open(&self, at: usize) -> Broker {
        self.open_as(at, self.cluster(at))
    }

    pub(crate) fn open_as(&self, at: usize, cluster: ClusterConfig) -> Broker {
        self.try_open(at, cluster).expect("a node")
    }

    fn try_open(&self, at: usize, cluster: ClusterConfig) -> headwater::Result<Broker> {
        self.builder(at).cluster(cluster).open()
    }

    pub(crate) fn builder(&self, at: usize) -> BrokerBuilder {
        Broker::builder().fs(self.disks[at].clone()).data_dir("/data").min_free_bytes(0)
    }

    /// Opens `count` nodes and waits until the shards are spread over them.
    pub(crate) fn open_all(&self, count: usize) -> Vec<Broker> {
        let nodes: Vec<_> = (0..count).map(|at| self.open(at)).collect();
        until_spread(&nodes);
        nodes
    }

    /// Sends to another topic until node `at` has truncated all of its current Raft log segments.
    fn until_raft_log_truncated(&self, at: usize, node: &Broker) {
        let other = node.topic("other").partitions(PARTITIONS).create().expect("created");
        send(&other, 0..50);
        let old = self.raft_segments(at);
        send(&other, 50..100);
        until("Raft log truncation", || !self.raft_segments(at).iter().any(|name| old.contains(name)));
    }

    fn raft_segments(&self, at: usize) -> Vec<String> {
        let names = self.disks[at].list("/data/cluster/log".as_ref()).expect("listed");
        names.into_iter().filter(|name| name.starts_with('0') && name.ends_with(".log")).collect()
    }

    fn files(&self, at: usize, topic: &Topic, partition: u32) -> Vec<String> {
        let dir = format!("/data/topics/{}-{partition}", topic.id());
        self.disks[at].list(dir.as_ref()).expect("listed").iter().map(|name| format!("{dir}/{name}")).collect()
    }

    fn has_records(&self, at: usize, topic: &Topic, partition: u32) -> bool {
        self.files(at, topic, partition).iter().any(|name| name.ends_with(".log"))
    }

    /// Returns a partition of which node `at` stores no records.
    pub(crate) fn remote(&self, at: usize, topic: &Topic) -> u32 {
        (0..PARTITIONS).find(|partition| !self.has_records(at, topic, *partition)).expect("the node lacks a partition")
    }
}

pub(crate) fn until_spread(nodes: &[Broker]) {
    let is_spread = |status: ClusterStatus| {
        let voters: BTreeSet<_> = status.shards.iter().flat_map(|shard| &shard.voters).collect();
        let is_led = status.shards.iter().all(|shard| shard.leader == shard.preferred.first().copied());
        is_placed(&status) && is_led && voters.len() == nodes.len() && status.members.len() == nodes.len()
    };
    until("the shards to be spread", || nodes.iter().map(status).all(is_spread));
}

pub(crate) fn orders(node: &Broker) -> Topic {
    node.topic("orders").partitions(PARTITIONS).segment_bytes(64 << 10).open_or_create().expect("exists")
}

/// Sends each number in `numbers` to every partition.
pub(crate) fn send(topic: &Topic, numbers: std::ops::Range<u64>) {
    let mut producer = topic.producer().expect("a producer");
    for (number, partition) in numbers.flat_map(|number| (0..PARTITIONS).map(move |partition| (number, partition))) {
        let at = producer.produce(Record::new(&value(number)).partition(partition)).expect("sent");
        assert_eq!(at.offset, number);
    }
}

pub(crate) fn value(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(250)
}

/// A consumer, with the next expected offset in each partition.
pub(crate) struct Reader(headwater::Consumer, [u64; PARTITIONS as usize]);

impl Reader {
    pub(crate) fn new(node: &Broker) -> Self {
        Self(orders(node).consumer(Start::Earliest).build().expect("a reader"), Default::default())
    }

    pub(crate) fn read_to(&mut self, end: u64) {
        while self.1.iter().any(|next| *next < end) {
            for record in &self.0.poll(TIMEOUT).expect("polled").expect("more records") {
                let next = &mut self.1[record.partition() as usize];
                assert!(record.offset() == *next && record.value() == value(*next), "{record:?} is not number {next}");
                *next += 1;
            }
        }
    }
}

#[test]
fn cluster_grows_to_five_and_shrinks_under_load() {
    let machines = Machines::new();
    let first = machines.open(0);
    let (topic, mut reader, is_over) = (orders(&first), Reader::new(&first), AtomicBool::new(false));
    send(&topic, 0..50);
    let grow_and_shrink = || {
        let mut nodes = vec![first.clone()];
        for count in [3, 5] {
            nodes.extend((nodes.len()..count).map(|at| machines.open(at)));
            until_spread(&nodes);
        }
        // Each node has the metadata shard and six of the other ten.
        let kept = |at| (0..PARTITIONS).filter(|partition| machines.has_records(at, &topic, *partition)).count();
        until("each node to hold six partitions", || (0..5).all(|at| kept(at) == 6));
        nodes.iter().for_each(|node| Reader::new(node).read_to(50));
        for node in nodes.drain(1..) {
            node.cluster().expect("a cluster").leave(TIMEOUT).expect("left the cluster");
        }
    };
    let sent = std::thread::scope(|scope| {
        let sending = scope.spawn(|| {
            let numbers = (50..).take_while(|_| !is_over.load(Ordering::Relaxed));
            numbers.fold(50, |_, number| {
                send(&topic, number..number + 1);
                reader.read_to(number + 1);
                // Limit the rate, because the simulated disks keep everything in memory.
                std::thread::sleep(Duration::from_millis(20));
                number + 1
            })
        });
        let changed = scope.spawn(grow_and_shrink).join();
        is_over.store(true, Ordering::Relaxed);
        changed.and(sending.join()).expect("neither thread panicked")
    });
    Reader::new(&first).read_to(sent);
}

#[test]
fn queues_and_idempotent_producers_work_without_local_replica() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(4);
    send(&orders(&nodes[3]), 0..2);
    let partition = machines.remote(3, &orders(&nodes[3]));
    let is_new = |node: &Broker, number| {
        let mut loader = orders(node).producer_builder().build_idempotent("loader").expect("a producer");
        loader.produce(number, Record::new("x").partition(partition)).expect("sent").is_new()
    };
    assert!(is_new(&nodes[0], 7));
    nodes.pop().expect("the last").close(TIMEOUT).expect("closed");
    let last = machines.open(3);
    assert_eq!(orders(&last).offsets(partition).expect("offsets from another node"), 0..3);
    assert_eq!([is_new(&last, 7), is_new(&last, 8)], [false, true]);

    let mailers = last.queue("mailers").topic("orders").build().expect("a queue");
    for _ in 0..2 * PARTITIONS + 2 {
        mailers.take(TIMEOUT).expect("taken").expect("a job").ack().expect("done");
    }
}

#[test]
fn retention_works_when_coordinator_has_no_replica() {
    let machines = Machines::new();
    let nodes = machines.open_all(5);
    let topic = orders(&nodes[0]);
    send(&topic, 0..100);
    let all_begin_behind = |offset| {
        nodes.iter().for_each(|node| drop(node.housekeep()));
        (0..PARTITIONS).all(|partition| topic.offsets(partition).expect("queried").start > offset)
    };
    topic.alter(|config| config.retention.records = Some(60)).expect("altered");
    until("the first segments to be deleted", || all_begin_behind(0));

    topic.alter(|config| config.retention.until_consumed = true).expect("altered");
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    until("the consumed records to be deleted", || all_begin_behind(50));
}

/// The replica must not stay empty until the next write to the partition.
#[test]
fn lost_partition_is_restored_without_new_writes() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    let topic = orders(&nodes[0]);
    send(&topic, 0..3);
    machines.until_raft_log_truncated(2, &nodes[0]);
    nodes.pop().expect("the last").close(TIMEOUT).expect("closed");
    for file in (0..PARTITIONS).flat_map(|partition| machines.files(2, &topic, partition)) {
        machines.disks[2].remove(file.as_ref()).expect("removed");
    }
    Reader::new(&machines.open(2)).read_to(3);
}

/// The consumer must not get an out-of-range error for the group's committed offset.
#[test]
fn consumer_on_lagging_node_waits_for_catch_up() {
    let machines = Machines::new();
    let nodes = machines.open_all(3);
    let (topic, _there) = (orders(&nodes[0]), orders(&nodes[2]));
    machines.disks[2].set_capacity(0);
    send(&topic, 0..3);
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    let mut billing = nodes[2].consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    until("the consumer to own all partitions", || {
        assert!(billing.poll(Duration::from_millis(50)).expect("the poll waits without an error").is_none());
        billing.positions().len() == PARTITIONS as usize
    });
    machines.disks[2].set_capacity(u64::MAX);
    send(&topic, 3..4);
    Reader(billing, [3; PARTITIONS as usize]).read_to(4);
}

#[test]
fn forced_new_cluster_keeps_local_shards_and_empties_others() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(1);
    send(&orders(&nodes[0]), 0..100);
    nodes.extend((1..5).map(|at| machines.open(at)));
    until_spread(&nodes);
    let (lost, remote) = (status(&nodes[0]).cluster.expect("a cluster ID"), machines.remote(0, &orders(&nodes[0])));
    // In the remote partition, move a group and a queue to offsets that this node has never stored.
    nodes[0].group("mailers").reset(Start::Latest, ["orders"]).expect("set");
    orders(&nodes[0]).producer().expect("a producer").produce(Record::new("lost").partition(remote)).expect("sent");
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    let work = |node: &Broker, jobs| {
        let mailers = node.queue("mailers").topic("orders").build().expect("a queue");
        (0..jobs).for_each(|_| mailers.take(TIMEOUT).expect("taken").expect("a job").ack().expect("done"));
    };
    work(&nodes[0], 1);
    drop(nodes);
    // Interrupt the recovery before the node becomes leader. The next start must finish it.
    let hasty = machines.cluster(0).force_new_cluster(lost).request_timeout(Duration::from_millis(1));
    assert_eq!(machines.try_open(0, hasty).expect_err("recovery takes longer than 1 ms").kind(), "timeout");
    let left = machines.open(0);
    let topic = orders(&left);
    send(&topic, 100..101);
    assert!(topic.offsets(remote).expect("queried").start > 0);
    assert_eq!((0..PARTITIONS).filter(|partition| topic.offsets(*partition).expect("queried").start == 0).count(), 6);
    let billing = left.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    Reader(billing, [100; PARTITIONS as usize]).read_to(101);
    work(&left, PARTITIONS);
}

/// The node must not wait for other replicas to supply the missing records.
#[test]
fn forced_new_cluster_continues_without_lost_partition_tail() {
    let machines = Machines::new();
    let node = machines.open_all(1).remove(0);
    let topic = orders(&node);
    send(&topic, 0..50);
    machines.until_raft_log_truncated(0, &node);
    let lost = status(&node).cluster.expect("a cluster ID");
    node.close(TIMEOUT).expect("closed");
    machines.files(0, &topic, 2).iter().for_each(|file| machines.disks[0].remove(file.as_ref()).expect("removed"));
    let left = machines.open_as(0, machines.cluster(0).force_new_cluster(lost));
    send(&orders(&left), 50..51);
    Reader(Reader::new(&left).0, [0, 0, 50, 0, 0, 0, 0, 0, 0, 0]).read_to(51);
}

/// Returns a node with 3 MB of records, and a node that has just joined and needs twelve seconds to copy them.
fn node_and_slow_joiner(machines: &Machines) -> [Broker; 2] {
    let first = machines.open_all(1).remove(0);
    send(&orders(&first), 0..50);
    machines.until_raft_log_truncated(0, &first);
    let second = machines.open_as(1, machines.cluster(1).catch_up_rate(250_000.try_into().expect("not 0")));
    until("the second node to join", || status(&second).members.len() == 2);
    // The first node has the only copy, so the cluster is not healthy yet.
    until("a health problem", || {
        let problems = first.snapshot().expect("a snapshot").cluster.expect("a node").problems();
        problems.iter().any(|problem| problem.contains("still being copied"))
    });
    [first, second]
}

/// The leaving node must keep receiving the metadata shard until it has transferred the other shards.
#[test]
fn only_voter_leaves_while_successor_is_catching_up() {
    let machines = Machines::new();
    let ([first, second], since) = (node_and_slow_joiner(&machines), Instant::now());
    Reader::new(&second).read_to(50);
    first.cluster().expect("a cluster").leave(TIMEOUT).expect("left the cluster");
    assert!(since.elapsed() > Duration::from_secs(5), "the throttled catch-up took only {:?}", since.elapsed());
    send(&orders(&second), 50..51);
    Reader::new(&second).read_to(51);
}

/// New records must not be acknowledged at offsets that already hold copied records.
#[test]
fn forced_new_cluster_with_partial_copy_stores_new_records() {
    let machines = Machines::new();
    let nodes = node_and_slow_joiner(&machines);
    let topics = [orders(&nodes[1]), nodes[1].topic("other").open().expect("exists")];
    let copied = |topic: &Topic| (0..PARTITIONS).filter(|at| machines.has_records(1, topic, *at)).count();
    until("a part to be copied", || topics.iter().any(|topic| copied(topic) > 1));
    let lost = status(&nodes[1]).cluster.expect("a cluster ID");
    drop((topics, nodes));
    let left = machines.open_as(1, machines.cluster(1).force_new_cluster(lost));
    for topic in ["orders", "other"].map(|name| left.topic(name).open().expect("exists")) {
        for partition in 0..PARTITIONS {
            let at =
                topic.producer().expect("a producer").produce(Record::new("new").partition(partition)).expect("sent");
            assert_eq!(topic.offsets(partition).expect("queried").end, at.offset + 1);
        }
    }
}

#[test]
fn non_voter_detects_removal_and_loss_of_quorum() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(5);
    nodes.pop().expect("the last").close(TIMEOUT).expect("closed");
    nodes[0].cluster().expect("a cluster").remove("n4").expect("committed");
    until_spread(&nodes);
    let removed = machines.open(4);
    until("the node to learn of its removal", || status(&removed).failure.is_some());

    let learner = status(&nodes[0]).shards[0].learners[0];
    nodes.retain(|node| status(node).node == Some(learner));
    until("the learner to report the lost quorum", || {
        nodes[0].readiness_problems().expect("queried") == [NotReadyReason::NoMajority]
    });
}

/// The joining node must not keep requesting the records of the deleted topic.
#[test]
fn node_joins_from_snapshot_containing_deleted_topic() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(1);
    send(&orders(&nodes[0]), 0..3);
    machines.until_raft_log_truncated(0, &nodes[0]);
    // A longer log would make the node take another snapshot, without the topic.
    until("a short Raft log", || machines.raft_segments(0).len() <= 4);
    nodes[0].delete_topic("orders").expect("deleted");
    nodes.push(machines.open(1));
    until_spread(&nodes);
    nodes[1].topic("orders").open().expect_err("the topic was deleted");
}

/// The node must not bootstrap a second cluster, in which it would acknowledge records that no other node has.
#[test]
fn bootstrap_node_rejoins_after_losing_its_disk() {
    let mut machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&orders(&nodes[1]), 0..3);
    nodes.remove(0).close(TIMEOUT).expect("closed");
    machines.disks[0] = Simulated::memory();
    nodes.push(machines.open(0));
    until("the node to join a cluster", || status(&nodes[2]).cluster.is_some());
    assert_eq!(status(&nodes[2]).cluster, status(&nodes[0]).cluster);
    until_spread(&nodes);
    Reader::new(&nodes[2]).read_to(3);
}

/// openraft keeps unapplied entries in memory, so a stalled replica must stop accepting them.
#[test]
fn stalled_replica_bounds_its_backlog_and_leaves_isr() {
    const MIB_SENT: u64 = 40;
    let machines = Machines::new();
    let open = |at| machines.open_as(at, machines.cluster(at).shards(1).log_segment_bytes(16 << 20));
    let nodes: Vec<_> = (0..3).map(open).collect();
    until_spread(&nodes);
    let topic = nodes[0].topic("orders").create().expect("created");
    let is_stuck = Arc::new(AtomicBool::new(true));
    let theirs = Arc::clone(&is_stuck);
    machines.disks[2].on_operation(move |_, operation| {
        until("the disk", || !operation.path.starts_with("/data/topics") || !theirs.load(Ordering::Relaxed));
    });
    let mut producer = topic.producer().expect("a producer");
    (0..MIB_SENT).for_each(|_| _ = producer.produce(Record::new(&vec![7; 1000 << 10])).expect("sent"));
    until("the node to leave the ISR", || status(&nodes[0]).shards[0].in_sync.len() == 2);
    let stuck = status(&nodes[2]).shards.remove(0);
    is_stuck.store(false, Ordering::Relaxed);
    assert!(stuck.last - stuck.applied < MIB_SENT / 2, "{stuck:?}");
    until_spread(&nodes);
}

#[test]
fn node_with_failed_fsync_stays_out_until_reopened() {
    let mut machines = Machines::new();
    machines.disks[1] = Simulated::new(1);
    let mut nodes = machines.open_all(3);
    let topic = orders(&nodes[0]);
    send(&topic, 0..1);
    machines.disks[1].fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    send(&topic, 1..2);
    until("the node to report a failure", || status(&nodes[1]).failure.is_some());
    machines.disks[1].heal();
    send(&topic, 2..3);
    until("the node to leave the ISR", || status(&nodes[0]).shards.iter().all(|shard| shard.in_sync.len() == 2));
    drop(nodes.remove(1));
    Reader::new(&machines.open(1)).read_to(3);
}

#[test]
fn shorter_flush_interval_reaches_the_logs_of_all_replicas() {
    let machines = Machines::new();
    let nodes = machines.open_all(3);
    let topic = nodes[0].topic("orders").flush_interval(Duration::from_secs(3600)).create().expect("created");
    topic.producer().expect("a producer").produce(Record::new("first")).expect("sent");
    let all_stored =
        || nodes.iter().all(|node| node.topic("orders").open().is_ok_and(|its| its.metrics()[0].log_end == 1));
    until("every replica to store the record", all_stored);
    let synced = [0, 1, 2].map(|at| {
        let is_synced = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let seen = is_synced.clone();
        machines.disks[at].on_operation(move |_, operation| {
            if operation.kind == OpKind::SyncData && operation.path.starts_with("/data/topics") {
                seen.store(true, std::sync::atomic::Ordering::Relaxed);
            }
        });
        is_synced
    });
    topic.alter(|config| config.flush_interval = Some(Duration::from_millis(1))).expect("altered");
    until("every replica to fsync", || synced.iter().all(|it| it.load(std::sync::atomic::Ordering::Relaxed)));
}

#[test]
fn leader_steps_down_after_background_fsync_failure() {
    let machines = Machines::new();
    let nodes = machines.open_all(3);
    let topic = nodes[0].topic("orders").flush_interval(Duration::from_millis(300)).create().expect("created");
    let leader = status(&nodes[0]).leader_of(&topic, 0).expect("a leader");
    let at = nodes.iter().position(|node| status(node).node == Some(leader)).expect("a member");
    topic.producer().expect("a producer").produce(Record::new("first")).expect("sent");
    until("the leader to store the record", || {
        nodes[at].topic("orders").open().is_ok_and(|its| its.metrics()[0].log_end == 1)
    });
    machines.disks[at].on_operation(|disk, operation| {
        if operation.kind == OpKind::SyncData
            && operation.path.extension() == Some("log".as_ref())
            && operation.path.starts_with("/data/topics")
        {
            disk.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
        }
    });
    topic.producer().expect("a producer").produce(Record::new("second")).expect("sent");
    let other = &nodes[(at + 1) % 3];
    until("another leader", || status(other).leader_of(&topic, 0).is_some_and(|now| now != leader));
    until("the node to leave the ISR", || status(other).shards.iter().all(|shard| !shard.in_sync.contains(&leader)));
    assert!(status(&nodes[at]).failure.is_some_and(|failure| failure.contains("orders")));
}
