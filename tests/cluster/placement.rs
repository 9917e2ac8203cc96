//! More members than replicas: each has a part of the shards, they move as members come and go, and nobody who sends or
//! reads can tell.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::{Broker, Cluster, ClusterStatus, Record, Start, Topic, Unready};

use crate::{addresses, until};

/// And as many partitions: each shard has one.
const SHARDS: u32 = 6;
const PATIENCE: Duration = Duration::from_secs(60);

/// Whether each shard is where it is to be and in sync, as far as one node knows, and that has the records of its own and no
/// others.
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

/// Five machines, of which the first founds the cluster.
struct Machines {
    addresses: Vec<String>,
    disks: Vec<Simulated>,
}

impl Machines {
    fn new() -> Self {
        Self { addresses: addresses(5), disks: (0..5).map(|_| Simulated::memory()).collect() }
    }

    fn cluster(&self, at: usize) -> Cluster {
        let cluster = Cluster::new(format!("n{at}"), &self.addresses[at]).seeds(&self.addresses[..1]);
        cluster.shards(SHARDS).replication_factor(3).log_segment_bytes(64 << 10).insecure()
    }

    fn open(&self, at: usize) -> Broker {
        self.open_as(at, self.cluster(at))
    }

    fn open_as(&self, at: usize, cluster: Cluster) -> Broker {
        self.try_open(at, cluster).expect("a node")
    }

    fn try_open(&self, at: usize, cluster: Cluster) -> headwater::Result<Broker> {
        Broker::builder().fs(self.disks[at].clone()).data_dir("/data").min_free_bytes(0).cluster(cluster).open()
    }

    /// Opens some, and waits until the shards are spread over them.
    fn open_all(&self, count: usize) -> Vec<Broker> {
        let nodes: Vec<_> = (0..count).map(|at| self.open(at)).collect();
        until_spread(&nodes);
        nodes
    }

    /// Sends to another topic until a machine's log has let go of all that was sent so far.
    fn until_checkpointed(&self, at: usize, node: &Broker) {
        let segments = || self.disks[at].list("/data/cluster/log".as_ref()).expect("listed");
        let other = node.topic("other").partitions(SHARDS).create().expect("made");
        send(&other, 0..50);
        let old: Vec<_> =
            segments().into_iter().filter(|name| name.starts_with('0') && name.ends_with(".log")).collect();
        send(&other, 50..100);
        until("checkpoints", || !segments().iter().any(|name| old.contains(name)));
    }

    fn files(&self, at: usize, topic: &Topic, partition: u32) -> Vec<String> {
        let dir = format!("/data/topics/{}-{partition}", topic.id());
        self.disks[at].list(dir.as_ref()).expect("listed").iter().map(|name| format!("{dir}/{name}")).collect()
    }

    fn has_records(&self, at: usize, topic: &Topic, partition: u32) -> bool {
        self.files(at, topic, partition).iter().any(|name| name.ends_with(".log"))
    }

    /// A partition that a machine has no records of.
    fn remote(&self, at: usize, topic: &Topic) -> u32 {
        (0..SHARDS).find(|partition| !self.has_records(at, topic, *partition)).expect("it has not all")
    }
}

fn until_spread(nodes: &[Broker]) {
    let is_spread = |status: ClusterStatus| {
        let voters: BTreeSet<_> = status.shards.iter().flat_map(|shard| &shard.voters).collect();
        let is_led = status.shards.iter().all(|shard| shard.leader == shard.preferred.first().copied());
        is_placed(&status) && is_led && voters.len() == nodes.len() && status.members.len() == nodes.len()
    };
    until("the shards to be spread", || nodes.iter().map(status).all(is_spread));
}

fn orders(node: &Broker) -> Topic {
    node.topic("orders").partitions(SHARDS).segment_bytes(64 << 10).open_or_create().expect("there")
}

/// Sends each of the numbers to each partition.
fn send(topic: &Topic, numbers: std::ops::Range<u64>) {
    let mut producer = topic.producer().expect("a producer");
    for (number, partition) in numbers.flat_map(|number| (0..SHARDS).map(move |partition| (number, partition))) {
        let at = producer.send(Record::new(&value(number)).partition(partition)).expect("sent");
        assert_eq!(at.offset, number);
    }
}

fn value(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(250)
}

/// A reader, and how far it is in each partition.
struct Reader(headwater::Consumer, [u64; SHARDS as usize]);

impl Reader {
    fn new(node: &Broker) -> Self {
        Self(orders(node).consumer(Start::Earliest).build().expect("a reader"), Default::default())
    }

    fn read_to(&mut self, end: u64) {
        while self.1.iter().any(|next| *next < end) {
            for record in &self.0.poll(PATIENCE).expect("polled").expect("there is more") {
                let next = &mut self.1[record.partition() as usize];
                assert!(record.offset() == *next && record.value() == value(*next), "{record:?} is not number {next}");
                *next += 1;
            }
        }
    }
}

#[test]
fn a_cluster_grows_from_one_to_five_and_back_while_somebody_sends_and_reads() {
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
        // The first shard, and three fifths of the others.
        let kept = |at| (0..SHARDS).filter(|partition| machines.has_records(at, &topic, *partition)).count();
        until("each to have its share", || (0..5).all(|at| kept(at) == 4));
        nodes.iter().for_each(|node| Reader::new(node).read_to(50));
        for node in nodes.drain(1..) {
            node.cluster().expect("a cluster").leave(PATIENCE).expect("it left");
        }
    };
    let sent = std::thread::scope(|scope| {
        let sending = scope.spawn(|| {
            let numbers = (50..).take_while(|_| !is_over.load(Ordering::Relaxed));
            numbers.fold(50, |_, number| {
                send(&topic, number..number + 1);
                reader.read_to(number + 1);
                std::thread::sleep(Duration::from_millis(20)); // All of it is kept in memory.
                number + 1
            })
        });
        let changed = scope.spawn(grow_and_shrink).join();
        is_over.store(true, Ordering::Relaxed);
        changed.and(sending.join()).expect("both went well")
    });
    Reader::new(&first).read_to(sent);
}

#[test]
fn queues_and_named_producers_work_on_a_node_that_has_no_replica_also_after_a_restart() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(4);
    send(&orders(&nodes[3]), 0..2);
    let partition = machines.remote(3, &orders(&nodes[3]));
    let is_new = |node: &Broker, number| {
        let mut loader = orders(node).producer_builder().build_idempotent("loader").expect("a producer");
        loader.send(number, Record::new("x").partition(partition)).expect("sent").is_new()
    };
    assert!(is_new(&nodes[0], 7));
    nodes.pop().expect("the last").close(PATIENCE).expect("closed");
    let last = machines.open(3);
    assert_eq!(orders(&last).offsets(partition).expect("others know"), 0..3);
    assert_eq!([is_new(&last, 7), is_new(&last, 8)], [false, true]);

    let mailers = last.queue("mailers").topic("orders").build().expect("a queue");
    for _ in 0..2 * SHARDS + 2 {
        mailers.take(PATIENCE).expect("taken").expect("a job").ack().expect("done");
    }
}

#[test]
fn old_records_go_also_where_the_coordinator_has_no_replica() {
    let machines = Machines::new();
    let nodes = machines.open_all(5);
    let topic = orders(&nodes[0]);
    send(&topic, 0..100);
    let all_begin_behind = |offset| {
        nodes.iter().for_each(|node| drop(node.housekeep()));
        (0..SHARDS).all(|partition| topic.offsets(partition).expect("told").start > offset)
    };
    topic.alter(|config| config.retention.records = Some(60)).expect("altered");
    until("the first segments to go", || all_begin_behind(0));

    topic.alter(|config| config.retention.until_consumed = true).expect("altered");
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    until("what was consumed to go", || all_begin_behind(50));
}

/// It stayed empty until somebody wrote to it.
#[test]
fn a_lost_partition_comes_back_though_nobody_writes_to_it() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    let topic = orders(&nodes[0]);
    send(&topic, 0..3);
    machines.until_checkpointed(2, &nodes[0]);
    nodes.pop().expect("the last").close(PATIENCE).expect("closed");
    for file in (0..SHARDS).flat_map(|partition| machines.files(2, &topic, partition)) {
        machines.disks[2].remove(file.as_ref()).expect("removed");
    }
    Reader::new(&machines.open(2)).read_to(3);
}

/// It was told that its group's offset is out of range.
#[test]
fn a_consumer_that_moves_to_a_node_that_is_behind_waits_for_it() {
    let machines = Machines::new();
    let nodes = machines.open_all(3);
    let (topic, _there) = (orders(&nodes[0]), orders(&nodes[2]));
    machines.disks[2].set_capacity(0);
    send(&topic, 0..3);
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    let mut billing = nodes[2].consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    until("it to have the partitions", || {
        assert!(billing.poll(Duration::from_millis(50)).expect("it waits").is_none());
        billing.positions().len() == SHARDS as usize
    });
    machines.disks[2].set_capacity(u64::MAX);
    send(&topic, 3..4);
    Reader(billing, [3; SHARDS as usize]).read_to(4);
}

#[test]
fn one_that_goes_on_alone_has_its_own_shards_and_the_others_are_empty() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(1);
    send(&orders(&nodes[0]), 0..100);
    nodes.extend((1..5).map(|at| machines.open(at)));
    until_spread(&nodes);
    let (lost, remote) = (status(&nodes[0]).cluster.expect("it has one"), machines.remote(0, &orders(&nodes[0])));
    // A group and a queue are further there than this node has ever been.
    nodes[0].group("mailers").reset(Start::Latest, ["orders"]).expect("set");
    orders(&nodes[0]).producer().expect("a producer").send(Record::new("lost").partition(remote)).expect("sent");
    nodes[0].group("billing").reset(Start::Latest, ["orders"]).expect("set");
    let work = |node: &Broker, jobs| {
        let mailers = node.queue("mailers").topic("orders").build().expect("a queue");
        (0..jobs).for_each(|_| mailers.take(PATIENCE).expect("taken").expect("a job").ack().expect("done"));
    };
    work(&nodes[0], 1);
    drop(nodes);
    // It is interrupted before it has led, and the next start does the rest.
    let hasty = machines.cluster(0).recover_alone(lost).request_timeout(Duration::from_millis(1));
    assert_eq!(machines.try_open(0, hasty).expect_err("it takes longer").kind(), "timeout");
    let left = machines.open(0);
    let topic = orders(&left);
    send(&topic, 100..101);
    assert!(topic.offsets(remote).expect("told").start > 0);
    assert_eq!((0..SHARDS).filter(|partition| topic.offsets(*partition).expect("told").start == 0).count(), 4);
    let billing = left.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    Reader(billing, [100; SHARDS as usize]).read_to(101);
    work(&left, SHARDS);
}

/// It waited for others to bring it.
#[test]
fn one_that_goes_on_alone_does_so_without_the_lost_end_of_a_partition() {
    let machines = Machines::new();
    let node = machines.open_all(1).remove(0);
    let topic = orders(&node);
    send(&topic, 0..50);
    machines.until_checkpointed(0, &node);
    let lost = status(&node).cluster.expect("it has one");
    node.close(PATIENCE).expect("closed");
    machines.files(0, &topic, 2).iter().for_each(|file| machines.disks[0].remove(file.as_ref()).expect("removed"));
    let left = machines.open_as(0, machines.cluster(0).recover_alone(lost));
    send(&orders(&left), 50..51);
    Reader(Reader::new(&left).0, [0, 0, 50, 0, 0, 0]).read_to(51);
}

/// A node with 1.8 MB, and one that has just joined it and takes twelve seconds for them.
fn one_and_a_slow_one(machines: &Machines) -> [Broker; 2] {
    let first = machines.open_all(1).remove(0);
    send(&orders(&first), 0..50);
    machines.until_checkpointed(0, &first);
    let second = machines.open_as(1, machines.cluster(1).catch_up_rate(150_000.try_into().expect("not 0")));
    until("it to be a member", || status(&second).members.len() == 2);
    [first, second]
}

/// It was told nothing more of the first shard, and could hand over no other.
#[test]
fn the_only_voter_leaves_while_its_heir_is_still_catching_up() {
    let machines = Machines::new();
    let ([first, second], since) = (one_and_a_slow_one(&machines), Instant::now());
    Reader::new(&second).read_to(50);
    first.cluster().expect("a cluster").leave(PATIENCE).expect("it left");
    assert!(since.elapsed() > Duration::from_secs(5), "all came in {:?}", since.elapsed());
    send(&orders(&second), 50..51);
    Reader::new(&second).read_to(51);
}

/// They were acked, and readers were given what had been copied to those offsets.
#[test]
fn one_that_goes_on_alone_with_half_a_copy_stores_new_records() {
    let machines = Machines::new();
    let nodes = one_and_a_slow_one(&machines);
    let topics = [orders(&nodes[1]), nodes[1].topic("other").open().expect("there")];
    let copied = |topic: &Topic| (0..SHARDS).filter(|at| machines.has_records(1, topic, *at)).count();
    until("a part to be copied", || topics.iter().any(|topic| copied(topic) > 1));
    let lost = status(&nodes[1]).cluster.expect("it has one");
    drop((topics, nodes));
    let left = machines.open_as(1, machines.cluster(1).recover_alone(lost));
    for topic in ["orders", "other"].map(|name| left.topic(name).open().expect("there")) {
        for partition in 0..SHARDS {
            let at = topic.producer().expect("a producer").send(Record::new("new").partition(partition)).expect("sent");
            assert_eq!(topic.offsets(partition).expect("told").end, at.offset + 1);
        }
    }
}

#[test]
fn a_node_without_a_vote_notices_that_it_is_alone_and_that_it_was_removed() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(5);
    nodes.pop().expect("the last").close(PATIENCE).expect("closed");
    nodes[0].cluster().expect("a cluster").remove("n4").expect("decided");
    until_spread(&nodes);
    let removed = machines.open(4);
    until("it to hear of it", || status(&removed).failure.is_some());

    let learner = status(&nodes[0]).shards[0].learners[0];
    nodes.retain(|node| status(node).node == Some(learner));
    until("it to say so", || nodes[0].unready().expect("told") == [Unready::NoMajority]);
}

/// It asked for the records for ever.
#[test]
fn a_node_joins_by_a_checkpoint_that_has_a_topic_which_was_deleted_since() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(1);
    send(&orders(&nodes[0]), 0..3);
    machines.until_checkpointed(0, &nodes[0]);
    std::thread::sleep(Duration::from_secs(1)); // Until it makes no more of them.
    nodes[0].delete_topic("orders").expect("deleted");
    nodes.push(machines.open(1));
    until_spread(&nodes);
    nodes[1].topic("orders").open().expect_err("it is gone");
}

/// It founded a second cluster, and acked records that nobody else had.
#[test]
fn the_only_founder_joins_after_it_has_lost_its_disk() {
    let mut machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&orders(&nodes[1]), 0..3);
    nodes.remove(0).close(PATIENCE).expect("closed");
    machines.disks[0] = Simulated::memory();
    nodes.push(machines.open(0));
    until("it to have a place", || status(&nodes[2]).cluster.is_some());
    assert_eq!(status(&nodes[2]).cluster, status(&nodes[0]).cluster);
    until_spread(&nodes);
    Reader::new(&nodes[2]).read_to(3);
}

/// The engine kept all of it in memory.
#[test]
fn a_replica_that_cannot_apply_takes_only_so_much_and_is_not_in_sync() {
    const MIB_SENT: u64 = 40;
    let machines = Machines::new();
    let open = |at| machines.open_as(at, machines.cluster(at).shards(1).log_segment_bytes(16 << 20));
    let nodes: Vec<_> = (0..3).map(open).collect();
    until_spread(&nodes);
    let topic = nodes[0].topic("orders").create().expect("made");
    let is_stuck = Arc::new(AtomicBool::new(true));
    let theirs = Arc::clone(&is_stuck);
    machines.disks[2].on_operation(move |_, operation| {
        until("the disk", || !operation.path.starts_with("/data/topics") || !theirs.load(Ordering::Relaxed));
    });
    let mut producer = topic.producer().expect("a producer");
    (0..MIB_SENT).for_each(|_| _ = producer.send(Record::new(&vec![7; 1000 << 10])).expect("sent"));
    until("it to be missed", || status(&nodes[0]).shards[0].in_sync.len() == 2);
    let stuck = status(&nodes[2]).shards.remove(0);
    is_stuck.store(false, Ordering::Relaxed);
    assert!(stuck.last - stuck.applied < MIB_SENT / 2, "{stuck:?}");
    until_spread(&nodes);
}

#[test]
fn a_node_whose_sync_fails_takes_no_part_until_it_is_opened_again() {
    let mut machines = Machines::new();
    machines.disks[1] = Simulated::new(1);
    let mut nodes = machines.open_all(3);
    let topic = orders(&nodes[0]);
    send(&topic, 0..1);
    machines.disks[1].fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    send(&topic, 1..2);
    until("it to give up", || status(&nodes[1]).failure.is_some());
    machines.disks[1].heal();
    send(&topic, 2..3);
    until("it to be missed", || status(&nodes[0]).shards.iter().all(|shard| shard.in_sync.len() == 2));
    drop(nodes.remove(1));
    Reader::new(&machines.open(1)).read_to(3);
}

#[test]
fn a_node_whose_background_fsync_fails_stops_leading_without_a_further_send() {
    let machines = Machines::new();
    let nodes = machines.open_all(3);
    let topic = nodes[0].topic("orders").flush_interval(Duration::from_millis(300)).create().expect("made");
    let leader = status(&nodes[0]).leader_of(&topic, 0).expect("a leader");
    let at = nodes.iter().position(|node| status(node).node == Some(leader)).expect("a member");
    topic.producer().expect("a producer").send(Record::new("first")).expect("sent");
    until("the leader to have it", || nodes[at].topic("orders").open().is_ok_and(|its| its.metrics()[0].log_end == 1));
    machines.disks[at].on_operation(|disk, operation| {
        if operation.kind == OpKind::SyncData
            && operation.path.extension() == Some("log".as_ref())
            && operation.path.starts_with("/data/topics")
        {
            disk.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
        }
    });
    topic.producer().expect("a producer").send(Record::new("second")).expect("sent");
    let other = &nodes[(at + 1) % 3];
    until("another leader", || status(other).leader_of(&topic, 0).is_some_and(|now| now != leader));
    until("it to be out of sync", || status(other).shards.iter().all(|shard| !shard.in_sync.contains(&leader)));
    assert!(status(&nodes[at]).failure.is_some_and(|failure| failure.contains("orders")));
}
