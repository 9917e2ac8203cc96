//! A running node repairs corrupt segments from the other replicas (P11).
//!
//! These tests guard against three failures: a consumer stops at a bad sector although two good copies exist, a gap is
//! replicated to new nodes, and unread copies become corrupt one after another.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{
    Alert, Broker, CleanupPolicy, ClusterConfig, Consumer, Error, OnCorruption, Record, Start, Timestamp, Topic,
    TopicConfig, memory,
};

use crate::placement::status;
use crate::{addresses, until};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of records in the topic. Fifteen records fill a segment.
const RECORDS: u64 = 70;

/// A function that corrupts a file at a byte position.
type Corrupter = fn(&Simulated, &Path, usize) -> std::io::Result<()>;

/// Three nodes with the topic `orders`.
struct ThreeNodes {
    seeds: Vec<String>,
    disks: Vec<Simulated>,
    nodes: Vec<Option<Broker>>,
    clock: Clock,
}

fn value(number: u64) -> Vec<u8> {
    format!("{:.<3900}", format!("<order {number}>")).into_bytes()
}

impl ThreeNodes {
    fn new(policy: CleanupPolicy) -> Self {
        let (disks, clock) = ((0..3).map(Simulated::new).collect(), Clock::manual(Timestamp(1_700_000_000_000)));
        let mut three = Self { seeds: addresses(3), disks, nodes: vec![None; 3], clock };
        (0..3).for_each(|at| three.open(at, |cluster| cluster));
        let mut config = TopicConfig::default();
        (config.segment_bytes, config.max_message_bytes) = (64 << 10, 16_000);
        (config.cleanup_policy, config.min_dirty_percent) = (policy, 0);
        three.node(0).topic("orders").config(config).create().expect("created");
        three.send(0..RECORDS);
        three
    }

    fn open(&mut self, at: usize, with: impl FnOnce(ClusterConfig) -> ClusterConfig) {
        self.close(at);
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &self.seeds[at]).seeds(&self.seeds).bootstrap_expect(3);
        // Use small files, because the cost of a simulated disk grows with file size.
        let cluster = cluster.shards(2).log_segment_bytes(256 << 10).insecure();
        let broker = Broker::builder().fs(self.disks[at].clone()).data_dir("/data").clock(self.clock.clone());
        // A cluster node must ignore this `Skip` policy.
        let broker = broker.min_free_bytes(0).on_corruption(OnCorruption::Skip);
        self.nodes[at] = Some(broker.cluster(with(cluster)).open().expect("a node"));
    }

    fn close(&mut self, at: usize) {
        self.nodes[at].take().into_iter().for_each(|node| node.close(TIMEOUT).expect("closed"));
    }

    fn node(&self, at: usize) -> &Broker {
        self.nodes[at].as_ref().expect("running")
    }

    fn orders(&self, at: usize) -> Topic {
        until("the topic", || self.node(at).topic("orders").open().is_ok());
        self.node(at).topic("orders").open().expect("exists")
    }

    fn reader(&self, at: usize) -> Consumer {
        let mut reader = None;
        // A node with a short timeout may not have caught up yet.
        until("a reader", || {
            reader = self.orders(at).consumer(Start::Earliest).build().ok();
            reader.is_some()
        });
        reader.expect("built")
    }

    /// Returns the values that the disk of node `at` has, from `offset` up to the first corrupt one. It does not ask the cluster.
    fn stored(&self, at: usize, offset: u64) -> Vec<Vec<u8>> {
        let disk = Arc::new(self.disks[at].clone());
        let follower = headwater::Follower::open_on(disk, Path::new("/data")).expect("a follower");
        let mut reader = follower.consumer(Start::Offset(offset)).topics(["orders"]).build().expect("a reader");
        let mut values = Vec::new();
        loop {
            match reader.poll(Duration::ZERO) {
                Ok(Some(batch)) => values.extend(batch.iter().map(|record| record.value().to_vec())),
                Ok(None) | Err(Error::Damaged(_)) => return values,
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Sends one record per offset, each with a unique key, and waits until all running nodes have them.
    fn send(&self, offsets: std::ops::Range<u64>) {
        let mut producer = self.orders(0).producer().expect("a producer");
        for offset in offsets.clone() {
            producer.produce(Record::new(&value(offset)).key(&offset.to_be_bytes())).expect("sent");
        }
        let has =
            |at: usize| self.nodes[at].is_none() || self.orders(at).offsets(0).expect("exists").end == offsets.end;
        until("all nodes to have the records", || (0..3).all(has));
    }

    /// Advances the clock by 25 hours and compacts on `nodes`. Returns whether any of them still has a tombstone.
    fn has_tombstone_after_compaction(&self, nodes: &[usize]) -> bool {
        self.clock.advance(Duration::from_secs(25 * 3600));
        let keeps = |at: &&usize| {
            let mut reader = self.reader(**at);
            self.node(**at).housekeep().expect("compacted");
            let next = || Some(reader.poll(Duration::ZERO).expect("polled")?.iter().any(|one| one.value().is_empty()));
            std::iter::from_fn(next).any(|is_there| is_there)
        };
        nodes.iter().filter(keeps).count() > 0
    }

    /// Returns the segment file of node `at` that contains `wanted`, and the position of those bytes.
    fn find(&self, at: usize, wanted: &[u8]) -> (PathBuf, usize) {
        let disk = &self.disks[at];
        let is_segment = |path: &PathBuf| path.starts_with("/data/topics") && path.extension() == Some("log".as_ref());
        let found = disk.files().into_iter().filter(is_segment).find_map(|path| {
            let position = disk.read_file(&path).ok()?.windows(wanted.len()).position(|bytes| bytes == wanted)?;
            Some((path, position))
        });
        found.expect("a segment contains the bytes")
    }

    fn flip(&self, at: usize, wanted: &[u8]) {
        let (path, position) = self.find(at, wanted);
        self.disks[at].corrupt(path, |bytes| bytes[position] ^= 1).expect("exists");
    }
}

/// Reads up to offset `end` and checks each value. Returns the offsets read, without those of tombstones.
fn read(reader: &mut Consumer, end: u64) -> Vec<u64> {
    let mut offsets = Vec::new();
    while offsets.last() != Some(&(end - 1)) {
        let batch = reader.poll(TIMEOUT).expect("polled").expect("more records");
        for record in batch.iter().filter(|record| !record.value().is_empty()) {
            assert!(record.value() == value(record.offset()), "wrong value at offset {}", record.offset());
            offsets.push(record.offset());
        }
    }
    offsets
}

fn until_repaired(alerts: &mut memory::Consumer<Alert>) {
    until("the repair", || matches!(alerts.try_recv(), Ok(Some(Alert::SegmentRepaired { .. }))));
}

fn with_short_timeout(cluster: ClusterConfig) -> ClusterConfig {
    cluster.request_timeout(Duration::from_secs(1))
}

#[test]
fn segment_corruption_is_repaired_transparently_for_consumers() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    // Restart the node, so that no sealed segment is still mapped.
    three.open(2, |cluster| cluster);
    let (disk, mut alerts) = (three.disks[2].clone(), three.node(2).alerts().expect("an alert receiver"));
    let harms: [(u64, Corrupter); 6] = [
        (20, |disk, path, at| disk.corrupt(path, |bytes| bytes[at] ^= 1)),
        (20, |disk, path, at| disk.corrupt(path, |bytes| bytes[at..at + 4096].fill(0))),
        (35, |disk, path, at| disk.corrupt(path, |bytes| bytes.truncate(at))),
        (50, |disk, path, _| disk.corrupt(path, |bytes| bytes[20] ^= 1)),
        (5, |disk, path, _| disk.remove(path)),
        (RECORDS - 1, |disk, path, at| disk.corrupt(path, |bytes| bytes[at] ^= 1)),
    ];
    for (offset, harm) in harms {
        let (mut reader, (path, position)) = (three.reader(2), three.find(2, &value(offset)));
        harm(&disk, &path, position).expect("exists");
        assert_eq!(read(&mut reader, RECORDS), Vec::from_iter(0..RECORDS));
        until_repaired(&mut alerts);
    }
    assert_eq!(disk.files().iter().filter(|path| path.starts_with("/data/quarantine")).count(), 4);
    three.send(RECORDS..RECORDS + 5);
    (0..3).for_each(|at| three.close(at));
    assert!(three.stored(2, 0) == Vec::from_iter((0..RECORDS + 5).map(value)));
}

#[test]
fn segments_deleted_while_node_is_down_are_restored() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    three.orders(2).delete_records_before(0, 3).expect("committed");
    three.close(2);
    for offset in [5, 35] {
        three.disks[2].remove(&three.find(2, &value(offset)).0).expect("exists");
    }
    three.open(2, |cluster| cluster);
    assert_eq!(read(&mut three.reader(2), RECORDS), Vec::from_iter(3..RECORDS));
}

#[test]
fn missing_first_segment_is_restored_after_log_start_advances() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    three.close(2);
    three.disks[2].remove(&three.find(2, &value(5)).0).expect("exists");
    three.open(2, |cluster| cluster);
    assert_eq!(three.orders(2).delete_records_before(0, 3).expect("committed"), 3);
    let by_time = three.orders(2).consumer(Start::Timestamp(Timestamp(0))).build().map(drop);
    assert!(matches!(by_time, Err(Error::Damaged(_))), "{by_time:?}");
    assert_eq!(read(&mut three.reader(2), RECORDS), Vec::from_iter(3..RECORDS));
}

#[test]
fn log_with_corrupt_last_segment_keeps_earlier_segments() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    (0..3).for_each(|at| three.close(at));
    three.disks[2].corrupt(three.find(2, &value(RECORDS - 1)).0, |bytes| bytes[20] ^= 1).expect("exists");
    three.open(2, |cluster| cluster);
    assert!(three.stored(2, 0) == Vec::from_iter((0..60).map(value)));
    three.open(1, |cluster| cluster);
    assert_eq!(read(&mut three.reader(2), RECORDS), Vec::from_iter(0..RECORDS));
}

#[test]
fn one_good_copy_of_each_batch_is_enough() {
    for policy in [CleanupPolicy::Delete, CleanupPolicy::Compact] {
        let three = ThreeNodes::new(policy);
        for (at, offset) in [(0, 20), (0, 21), (1, 21), (1, 22), (2, 20), (2, 22)] {
            three.flip(at, &value(offset));
        }
        (0..3).for_each(|at| assert_eq!(read(&mut three.reader(at), RECORDS), Vec::from_iter(0..RECORDS)));
    }
}

#[test]
fn read_fails_without_replicas_and_resumes_after_repair() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    three.open(2, with_short_timeout);
    let mut reader = three.reader(2);
    (0..2).for_each(|at| three.close(at));
    three.flip(2, &value(20));
    let mut alerts = three.node(2).alerts().expect("an alert receiver");
    assert_eq!(read(&mut reader, 20), Vec::from_iter(0..20));
    let error = reader.poll(TIMEOUT).map(drop).expect_err("no other replica is running");
    assert!(matches!(&error, Error::Damaged(damage) if (damage.from, damage.to) == (20, 21)), "{error}");
    until("the alert", || matches!(alerts.try_recv(), Ok(Some(Alert::RepairOverdue { .. }))));
    three.open(1, |cluster| cluster);
    until_repaired(&mut alerts);
    assert_eq!(read(&mut reader, RECORDS), Vec::from_iter(20..RECORDS));
}

#[test]
fn leader_that_cannot_repair_leaves_isr_and_transfers_leadership() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    let preferred = |three: &ThreeNodes| {
        let status = status(three.node(0));
        let leader = status.leader_of(&three.orders(0), 0)?;
        status.shards.iter().all(|shard| shard.leader == shard.preferred.first().copied()).then_some(leader)
    };
    let mut leader = None;
    until("the preferred leaders", || {
        leader = preferred(&three);
        leader.is_some()
    });
    let at = (0..3).find(|at| status(three.node(*at)).node == leader).expect("a member");
    three.open(at, with_short_timeout);
    let (other, orders) = (three.node((at + 1) % 3), three.orders((at + 1) % 3));
    until("the node to lead again", || status(other).leader_of(&orders, 0) == leader);
    // A repair has to create a file.
    three.disks[at].fail(Fault::forever(FaultKind::Eio).only(OpKind::Create));
    three.flip(at, &value(20));
    let mut reader = three.reader(at);
    read(&mut reader, 20);
    assert!(matches!(reader.poll(TIMEOUT).map(drop), Err(Error::Damaged(_))));
    let in_sync = || status(other).shards.iter().filter(|shard| shard.in_sync.len() == 3).count();
    until("another leader", || status(other).leader_of(&orders, 0).is_some_and(|now| Some(now) != leader));
    until("the node to be out of sync in that shard only", || in_sync() == 1);
    three.disks[at].heal();
    until("the node to be in sync and leading again", || {
        in_sync() == 2 && status(other).leader_of(&orders, 0) == leader
    });
}

#[test]
fn scrub_finds_corruption_in_unread_segments() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    three.open(2, |cluster| cluster.scrub_interval(Duration::ZERO));
    let mut alerts = three.node(2).alerts().expect("an alert receiver");
    three.flip(2, &value(20));
    until_repaired(&mut alerts);
    three.find(2, &value(20));
}

#[test]
fn repair_between_differently_compacted_replicas_keeps_key_deleted() {
    let mut three = ThreeNodes::new(CleanupPolicy::Compact);
    three.orders(0).producer().expect("a producer").produce(Record::tombstone(&5_u64.to_be_bytes())).expect("sent");
    three.send(RECORDS + 1..100);
    (0..3).for_each(|at| three.open(at, |cluster| cluster));
    // Two nodes compact away the value and then its tombstone. The third still has the value, and loses the tombstone
    // to corruption.
    until("the tombstone to be removed", || !three.has_tombstone_after_compaction(&[0, 1]));
    let (_open, mut alerts) = (three.orders(2), three.node(2).alerts().expect("an alert receiver"));
    let (path, position) = three.find(2, &value(RECORDS - 1));
    three.disks[2].corrupt(path, |bytes| bytes[position..position + 4096].fill(0)).expect("exists");
    // Compaction is the only reader here, so it must trigger the repair.
    three.node(2).housekeep().expect("compacted");
    until_repaired(&mut alerts);
    let kept = (0..100).filter(|offset| ![5, RECORDS].contains(offset));
    assert_eq!(read(&mut three.reader(2), 100), Vec::from_iter(kept));
}

/// Otherwise the replica would resume from its log end, miss the deletion and keep the value forever.
#[test]
fn tombstone_is_kept_while_a_replica_is_down() {
    let mut three = ThreeNodes::new(CleanupPolicy::Compact);
    three.close(2);
    three.orders(0).producer().expect("a producer").produce(Record::tombstone(&5_u64.to_be_bytes())).expect("sent");
    three.send(RECORDS + 1..100);
    three.open(0, |cluster| cluster);
    until("the ISR to shrink", || {
        status(three.node(0)).shards.iter().filter(|shard| shard.in_sync == [1, 2]).count() == 2
    });
    (0..3).for_each(|_| assert!(three.has_tombstone_after_compaction(&[0])));
    three.open(2, |cluster| cluster);
    until("the tombstone to be removed", || !three.has_tombstone_after_compaction(&[0]));
}

#[test]
fn groups_and_queues_resume_after_corruption() {
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    let join = |node: &Broker, group| node.consumer(group, Start::Earliest).topics(["orders"]).max_poll_records(10);
    let groups = ["billing", "shipping", "mailing"];
    for group in groups {
        let mut member = join(three.node(0), group).build().expect("a member");
        member.poll(TIMEOUT).expect("polled").expect("records").commit().expect("committed");
    }
    three.node(0).topic("later").create().expect("created");
    until("all nodes to know the topic", || (0..3).all(|at| three.node(at).topic("later").open().is_ok()));
    (0..3).for_each(|at| three.close(at));
    // Corrupt a commit on every node, because any of them may become the coordinator.
    (0..3).for_each(|at| three.flip(at, groups[at].as_bytes()));
    (0..3).for_each(|at| three.open(at, |cluster| cluster));
    for group in groups {
        let mut member = join(three.node(0), group).build().expect("a member");
        assert_eq!(read(&mut member, RECORDS), Vec::from_iter(10..RECORDS));
    }
    three.flip(0, &value(0));
    let queue = three.node(0).queue("packers").topic("orders").build().expect("a queue");
    assert_eq!(queue.take(TIMEOUT).expect("taken").expect("at least one").offset(), 0);
}

#[test]
fn kafka_fetch_gets_storage_error_until_repair() {
    const KAFKA_STORAGE_ERROR: i16 = 56;
    let three = ThreeNodes::new(CleanupPolicy::Delete);
    // Corrupt a record on every node, because any of them may be the leader.
    (0..3).for_each(|at| three.flip(at, &value(20 + at as u64)));
    let ports: Vec<_> = (0..3).map(|at| three.node(at).listen("127.0.0.1:0").expect("a port")).collect();
    let fetch = |at: usize| {
        let int = i32::to_be_bytes;
        // Fetch, version 6, of one partition.
        let head = [&[0, 1, 0, 6][..], &int(1), &[0, 0], &int(-1), &int(0), &int(0), &int(1 << 20), &[0]].concat();
        let (topic, offset) = ([&int(1)[..], b"\0\x06orders", &int(1), &int(0)].concat(), 20 + at as u64);
        let request = [&head[..], &topic, &offset.to_be_bytes(), &[0; 8], &int(1 << 20)].concat();
        let mut socket = TcpStream::connect(ports[at].addr()).expect("connected");
        socket.write_all(&[&int(request.len() as i32)[..], &request].concat()).expect("write the request");
        // The response has the length, the correlation ID, the throttle time, the topic as requested, and the error
        // code.
        let mut answer = vec![0; 12 + topic.len() + 2];
        socket.read_exact(&mut answer).expect("a response");
        i16::from_be_bytes(*answer.last_chunk().expect("two bytes"))
    };
    until("the error", || (0..3).any(|at| fetch(at) == KAFKA_STORAGE_ERROR));
    until("the records", || (0..3).any(|at| fetch(at) == 0));
}

#[test]
fn power_cut_during_repair_leaves_old_or_new_segment() {
    const HIT: u64 = RECORDS - 3;
    let mut three = ThreeNodes::new(CleanupPolicy::Delete);
    three.open(2, |cluster| cluster);
    three.flip(2, &value(HIT));
    let (mut reader, images) = (three.reader(2), Arc::new(Mutex::new(Vec::new())));
    let theirs = Arc::clone(&images);
    three.disks[2].on_operation(move |disk, _| {
        theirs.lock().expect("the lock is not poisoned").push(disk.crash(disk.operations()))
    });
    read(&mut reader, RECORDS);
    three.disks[2].on_operation(|_, _| ());
    let mut images = std::mem::take(&mut *images.lock().expect("the lock is not poisoned"));
    images.push(three.disks[2].crash(0));
    (0..3).for_each(|at| three.close(at));
    let mut are_repaired = Vec::new();
    for image in images {
        three.disks[2] = image;
        three.open(2, with_short_timeout);
        three.close(2);
        assert!(three.stored(2, 0).starts_with(&Vec::from_iter((0..HIT).map(value))));
        assert!(three.stored(2, HIT + 1) == Vec::from_iter((HIT + 1..RECORDS).map(value)));
        let from_hit = three.stored(2, HIT);
        assert!(from_hit.is_empty() || from_hit == Vec::from_iter((HIT..RECORDS).map(value)));
        are_repaired.push(!from_hit.is_empty());
    }
    assert_eq!((are_repaired.first(), are_repaired.last()), (Some(&false), Some(&true)));
}
