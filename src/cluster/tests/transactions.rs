//! Tests of Kafka transactions on three nodes. They call the coordinator directly, so that they can delay a batch or
//! stop the coordinator between two steps.
//!
//! They guard against a record that arrives after its transaction's abort and is read as committed, and against
//! consumers that wait forever for a transaction that never ends.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::header::{ATTRIBUTES_AT, CRC_AT, TRANSACTIONAL_BIT, crc_of, put_field};
use crate::batch::txn_marker::Outcome;
use crate::batch::{BatchBuilder, ProducerStamp};
use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::broker::state_store::changelog::Changelog;
use crate::cluster::config::ClusterConfig;
use crate::common::config::Visibility;
use crate::common::error::Result;
use crate::common::record::Record;
use crate::common::types::{Offset, Timestamp};
use crate::kafka::txn::admission;
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions};
use crate::kafka::txn::metadata::{PendingCommit, ProducerIdAndEpoch, TransactionState};
use crate::log::writer::EncodedBatch;
use crate::net::test_ports::free_address;
use crate::tests::waiting::until;
use crate::wire::protocol::error_code;

const TIMEOUT: Duration = Duration::from_secs(60);

fn seeds<const COUNT: usize>() -> [String; COUNT] {
    [(); COUNT].map(|()| free_address())
}

/// Starts node `at` of a two-shard cluster whose initial members are the first three seeds. In memory if `dir` is
/// `None`.
fn node(at: usize, seeds: &[String], dir: Option<&Path>) -> Broker {
    let cluster = ClusterConfig::new(["a", "b", "c", "d"][at], &seeds[at]).seeds(&seeds[..3]).bootstrap_expect(3);
    let builder = match dir {
        Some(dir) => Broker::builder().data_dir(dir.join(at.to_string())).min_free_bytes(0),
        None => Broker::builder().in_memory(),
    };
    builder.cluster(cluster.shards(2).insecure()).open().expect("a node")
}

/// Starts three nodes with a topic `t`, and returns them with the index of the coordinator, which leads one of the two
/// shards.
fn open() -> (Vec<Broker>, usize) {
    let seeds = seeds::<3>();
    let nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, None)).collect();
    make_topic(&nodes);
    let coordinator = coordinator(&nodes);
    (nodes, coordinator)
}

fn make_topic(nodes: &[Broker]) {
    nodes[0].topic("t").partitions(2).create().expect("made");
    until("the topic", || nodes.iter().all(|node| node.topic("t").open().is_ok()));
}

fn coordinator(nodes: &[Broker]) -> usize {
    let mut found = None;
    until("a coordinator", || {
        found = nodes.iter().position(|node| {
            let replication = node.registry().context().role().node();
            replication.expect("it is a node").term().is_some()
        });
        found.is_some()
    });
    found.expect("it was found")
}

fn partition(node: &Broker, index: u32) -> Arc<Partition> {
    Arc::clone(node.topic("t").open().expect("it is there").partition(index).expect("it has two"))
}

fn txn_coordinator(coordinator: &Broker) -> Arc<TransactionCoordinator> {
    Transactions::open(coordinator).expect("they are kept there")
}

/// A transactional producer.
struct Loader {
    name: &'static str,
    id: i64,
    epoch: i16,
}

impl Loader {
    fn begin(coordinator: &Broker, name: &'static str, timeout: Duration) -> Self {
        let begun =
            txn_coordinator(coordinator).begin(coordinator, ProducerIdAndEpoch { name, id: -1, epoch: -1 }, timeout);
        let (id, epoch) = begun.expect("it may");
        Self { name, id, epoch }
    }

    fn claim(&self) -> ProducerIdAndEpoch<'static> {
        ProducerIdAndEpoch { name: self.name, id: self.id, epoch: self.epoch }
    }

    fn add(&self, coordinator: &Broker) {
        let partitions = [partition(coordinator, 0), partition(coordinator, 1)];
        txn_coordinator(coordinator).add(coordinator, self.claim(), &partitions).expect("it may");
    }

    fn end(&self, coordinator: &Broker, outcome: Outcome) {
        txn_coordinator(coordinator).end(coordinator, self.claim(), outcome).expect("it ends");
    }

    /// Returns the offset with which `node` would admit the producer.
    fn open_since(&self, node: &Broker, index: u32) -> Option<Offset> {
        let mut found = None;
        until("a quorum", || {
            found = admission::open_since(node, self.claim(), &partition(node, index)).ok();
            found.is_some()
        });
        found?.ok()
    }

    /// Sends a batch through any node, with an admission if the transaction is open.
    fn send(&self, node: &Broker, index: u32, base_sequence: i32) -> Result<Offset> {
        self.open_since(node, index).inspect(|since| admission::admit(&partition(node, index), self.claim(), *since));
        self.append(node, index, base_sequence)
    }

    /// Appends a batch without the handler's checks, as if the batch had been delayed in the network.
    fn append(&self, node: &Broker, index: u32, base_sequence: i32) -> Result<Offset> {
        let mut builder = BatchBuilder::new();
        builder.stamp(ProducerStamp { id: self.id, epoch: self.epoch, base_sequence });
        builder.push(&Record::new(b"value"), Timestamp(0)).expect("it fits");
        let mut bytes = builder.take();
        put_field(&mut bytes, ATTRIBUTES_AT, TRANSACTIONAL_BIT.to_be_bytes());
        let crc = crc_of(&bytes);
        put_field(&mut bytes, CRC_AT, crc.to_be_bytes());
        partition(node, index).append(EncodedBatch { bytes: &mut bytes, count: 1, max_timestamp: Timestamp(0) })
    }
}

/// Returns the last stable offset and the high watermark of a partition.
fn ends(node: &Broker, index: u32) -> (Offset, Offset) {
    let partition = partition(node, index);
    let visible = partition.log().visible_end(Visibility::APPENDED);
    let txn_coordinator = Transactions::of(node).coordinator().expect("it is read");
    (
        txn_coordinator
            .map_or(visible, |txn_coordinator| txn_coordinator.stable_end(partition.log().partition_key(), visible)),
        visible,
    )
}

/// Returns whether the last stable offset equals the high watermark for every partition on every node.
fn is_all_over(nodes: &[Broker]) -> bool {
    let is_over = |node: &Broker| (0..2).all(|index| ends(node, index).0 == ends(node, index).1);
    nodes.iter().all(is_over)
}

/// Returns the first offset and producer ID of each aborted transaction that a node reports for a partition.
fn aborted(node: &Broker, index: u32) -> Vec<(Offset, i64)> {
    let (partition, txn_coordinator) =
        (partition(node, index), Transactions::of(node).coordinator().expect("it is read"));
    let aborted = txn_coordinator
        .map(|txn_coordinator| txn_coordinator.aborted(partition.log().partition_key(), 0..partition.log().end()));
    aborted.into_iter().flatten().map(|(offsets, id)| (offsets.start, id)).collect()
}

#[test]
fn batch_after_transaction_end_is_rejected_by_all_nodes() {
    let (nodes, at) = open();
    let (coordinator, other) = (&nodes[at], &nodes[(at + 1) % 3]);
    let loader = Loader::begin(coordinator, "loader", TIMEOUT);
    let refused = |sent: Result<Offset>| sent.map_err(|error| error.kind());
    assert_eq!(refused(loader.send(other, 0, 0)), Err("no_transaction"), "before it has begun");
    for (sequence, outcome) in [(0, Outcome::Aborted), (1, Outcome::Committed)] {
        loader.add(coordinator);
        for index in 0..2 {
            loader.send(other, index, sequence).expect("it is open");
            let (stable, visible) = ends(other, index);
            assert!(stable < visible, "partition {index} has something that may be aborted: {stable} of {visible}");
        }
        loader.end(coordinator, outcome);
        for node in &nodes {
            assert_eq!(refused(loader.send(node, 0, sequence + 1)), Err("no_transaction"), "{outcome:?}");
        }
    }
    // A producer that is unsure of a batch's outcome continues with the next epoch, and so does its successor.
    let successor = Loader::begin(coordinator, "loader", TIMEOUT);
    successor.add(coordinator);
    successor.send(other, 0, 0).expect("it is open");
    assert_eq!(refused(loader.send(other, 0, 2)), Err("producer_fenced"));
    successor.end(coordinator, Outcome::Committed);
    until("all read of the abort", || nodes.iter().all(|node| aborted(node, 0) == [(0, loader.id)]));
    until("the last marker", || partition(other, 0).log().end() >= 6);
    assert_eq!(partition(other, 0).log().end(), 6, "three records and their markers");
}

#[test]
fn admission_that_is_delayed_past_the_abort_lets_no_batch_in() {
    let (nodes, at) = open();
    let (coordinator, other) = (&nodes[at], &nodes[(at + 1) % 3]);
    let loader = Loader::begin(coordinator, "loader", TIMEOUT);
    // The partition tracks its markers only from the first round on.
    for round in 0..2 {
        loader.add(coordinator);
        let sent = loader.append(other, 0, 0).map_err(|error| error.kind());
        assert_eq!(sent, Err("no_transaction"), "the coordinator has spent an entry on the admission");
        let since = loader.open_since(other, 0).expect("it is open");
        loader.end(coordinator, Outcome::Aborted);
        admission::admit(&partition(other, 0), loader.claim(), since);
        assert_eq!(loader.append(other, 0, 0).map_err(|error| error.kind()), Err("no_transaction"), "round {round}");
    }
    loader.add(coordinator);
    assert_eq!(loader.send(other, 0, 0).expect("it is open"), 2);
}

#[test]
fn new_coordinator_completes_prepared_transactions() {
    let (mut nodes, at) = open();
    let begin = |name| Loader::begin(&nodes[at], name, TIMEOUT);
    let [kept, dropped] = ["kept", "dropped"].map(begin);
    for loader in [&kept, &dropped] {
        loader.add(&nodes[at]);
        (0..2).for_each(|index| _ = loader.send(&nodes[(at + 1) % 3], index, 0).expect("it is open"));
    }
    let place = partition(&nodes[at], 0).log().partition_key();
    let commit = PendingCommit { offset: 7, leader_epoch: None, metadata: String::new() };
    let txn_coordinator = txn_coordinator(&nodes[at]);
    txn_coordinator
        .commit_later(&nodes[at], kept.claim(), "readers", [(place, commit)].into(), || Ok(()))
        .expect("it may");
    // Hold these locks so that the coordinator persists the outcomes but cannot write the markers.
    let endings = [&kept, &dropped].map(|loader| txn_coordinator.ending(loader.name));
    let held = endings.each_ref().map(|ending| ending.lock());
    txn_coordinator.decide(kept.name, TransactionState::Committing);
    txn_coordinator.decide(dropped.name, TransactionState::Aborting);
    assert!(!is_all_over(&nodes), "nothing is done about it yet");
    drop(txn_coordinator);
    nodes.remove(at).close(Duration::from_secs(30)).expect("closed");
    drop(held);

    until("the next one does it", || is_all_over(&nodes));
    for node in &nodes {
        let reported = [aborted(node, 0), aborted(node, 1)].concat();
        assert!(
            reported.len() == 2 && reported.iter().all(|(_, id)| *id == dropped.id),
            "{reported:?} but for {}",
            kept.id
        );
    }
    let offsets = nodes[coordinator(&nodes)].all_groups().offsets().expect("they are kept there");
    assert_eq!(offsets.committed("readers", place.0, place.1), Some(7));
}

#[test]
fn timed_out_transaction_is_aborted_without_client_request() {
    let (nodes, at) = open();
    let loader = Loader::begin(&nodes[at], "loader", Duration::from_secs(5));
    loader.add(&nodes[at]);
    loader.send(&nodes[at], 1, 0).expect("it is open");
    until("the abort", || nodes.iter().all(|node| aborted(node, 1) == [(0, loader.id)]));
    assert!(is_all_over(&nodes));
    let ended = txn_coordinator(&nodes[at]).end(&nodes[at], loader.claim(), Outcome::Committed);
    assert_eq!(ended, Err(error_code::PRODUCER_FENCED));
}

#[test]
fn fenced_coordinator_returns_not_coordinator() {
    let (nodes, at) = open();
    let loader = Loader::begin(&nodes[at], "loader", TIMEOUT);
    loader.add(&nodes[at]);
    loader.end(&nodes[at], Outcome::Committed);
    loader.end(&nodes[at], Outcome::Committed);
    let txn_coordinator = txn_coordinator(&nodes[at]);
    // Another node becomes the coordinator. The producer may have continued there with its next transaction.
    Changelog::open(nodes[(at + 1) % 3].registry(), "__transaction_state", |_, _| Ok(())).expect("claimed");
    let ended = txn_coordinator.end(&nodes[at], loader.claim(), Outcome::Committed);
    assert_eq!(ended, Err(error_code::NOT_COORDINATOR));
    assert_eq!(txn_coordinator.refuse(error_code::PRODUCER_FENCED), error_code::NOT_COORDINATOR);
}

/// Makes a node snapshot every shard and purge its Raft log.
fn checkpoint(node: &Broker) {
    let cluster = node.cluster().expect("a cluster");
    for raft in cluster.node().rafts().iter() {
        let noted = || raft.metrics().borrow().snapshot.map(|noted| noted.index);
        let applied = raft.metrics().borrow().last_applied.map(|applied| applied.index);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        // openraft ignores the trigger while it is building a snapshot, so repeat it.
        until("it is noted", || runtime.block_on(raft.trigger().snapshot()).is_ok() && noted() >= applied);
        runtime.block_on(raft.trigger().purge_log(noted().expect("it was noted"))).expect("it runs");
        until("the rest is gone", || raft.metrics().borrow().purged.map(|purged| purged.index) >= applied);
    }
}

#[test]
fn restarted_or_new_replica_knows_open_transactions() {
    let (dir, seeds) = (tempfile::tempdir().expect("a directory"), seeds::<4>());
    let open = |at| node(at, &seeds, Some(dir.path()));
    let mut nodes: Vec<_> = (0..3).map(open).collect();
    make_topic(&nodes);
    let at = coordinator(&nodes);
    let loader = Loader::begin(&nodes[at], "loader", TIMEOUT);
    loader.add(&nodes[at]);
    loader.send(&nodes[at], 0, 0).expect("it is open");
    nodes.iter().for_each(checkpoint);

    let back = (at + 1) % 3;
    nodes.remove(back).close(Duration::from_secs(30)).expect("closed");
    nodes.insert(back, open(back));
    nodes.push(open(3));
    until("they have heard of it", || nodes.iter().all(|node| node.topic("t").open().is_ok()));
    let at = coordinator(&nodes);
    loader.append(&nodes[at], 0, 1).expect("it is admitted");
    until("all have it", || nodes.iter().all(|node| partition(node, 0).log().end() == 2));
    loader.end(&nodes[at], Outcome::Committed);
    until("it is over everywhere", || nodes.iter().all(|node| ends(node, 0) == (3, 3)));
}

#[test]
fn transactions_that_cross_a_split_stay_exact() {
    let seeds = seeds::<4>();
    let mut nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, None)).collect();
    make_topic(&nodes);
    let at = coordinator(&nodes);
    let [kept, dropped] = ["kept", "dropped"].map(|name| Loader::begin(&nodes[at], name, TIMEOUT * 10));
    for (loader, offset) in [(&kept, 0), (&dropped, 1)] {
        loader.add(&nodes[at]);
        assert_eq!([0, 1].map(|index| loader.send(&nodes[at], index, 0).expect("sent")), [offset; 2]);
    }
    nodes.push(node(3, &seeds, None));
    let has_split = |node: &Broker| {
        let shards = node.cluster().expect("a node").status().shards;
        shards.len() == 9
            && shards.iter().all(|shard| shard.leader.is_some() && shard.leader == shard.preferred.first().copied())
    };
    until("the split", || nodes.iter().all(has_split));

    // The two partitions were in one shard, so at least one is now in a new one.
    for index in [0, 1] {
        assert_eq!(kept.append(&nodes[0], index, 0).expect("a retry succeeds"), 0, "the retry is stored again");
        assert_eq!(kept.send(&nodes[0], index, 1).expect("sent"), 2);
        until("the open transactions to hold back readers", || nodes.iter().all(|node| ends(node, index) == (0, 3)));
    }
    let at = coordinator(&nodes);
    kept.end(&nodes[at], Outcome::Committed);
    dropped.end(&nodes[at], Outcome::Aborted);
    until("the markers", || {
        is_all_over(&nodes) && nodes.iter().all(|node| ends(node, 0).1 == 5 && ends(node, 1).1 == 5)
    });
    assert!(nodes.iter().all(|node| [0, 1].map(|index| aborted(node, index)) == [[(1, dropped.id)]; 2]));
    dropped.send(&nodes[0], 0, 1).expect_err("its transaction has ended");
}
