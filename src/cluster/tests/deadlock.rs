//! Who waits for whom on a node. Its runtime may have one thread, which brings every decision and every timeout.
//!
//! What fails in the field: a node that answers nothing any more, and does not close.

use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::batch::filler;
use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::state_store::writer_fence::{Claim, GAP};
use crate::cluster::config::Cluster;
use crate::cluster::node::Node;
use crate::common::types::{Offset, Timestamp};

/// A cluster of one node with one shard, and a partition of it.
fn open() -> (Broker, Arc<Node>, Arc<Partition>) {
    let cluster = Cluster::new("a", "127.0.0.1:0").shards(1).insecure();
    let broker = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
    let partition = Arc::clone(broker.topic("t").create().expect("made").partition(0).expect("it has one"));
    let node = Arc::clone(broker.cluster().expect("a cluster").node().expect("a member"));
    (broker, node, partition)
}

/// Does something in a thread that is left behind if it hangs.
fn ends<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    let (tell, told) = channel();
    std::thread::spawn(move || tell.send(work()));
    told.recv_timeout(Duration::from_secs(60)).expect("it ends")
}

/// Appends twice as much as may be under way. One batch begins a gap's width behind the first.
fn flood(claim: &Arc<Claim>) {
    let (claim, count) = (Arc::clone(claim), GAP / 2);
    ends(move || (0..4).for_each(|_| _ = claim.append(filler(count).to_vec(), count, Timestamp(0)).expect("taken")));
}

#[test]
fn however_much_is_noted_at_once_nobody_waits_for_a_decision_under_the_tables_lock() {
    let (_broker, node, partition) = open();
    let claim = Arc::new(Claim::new(&partition).expect("claimed"));
    node.shard(0).ledger.between_entries(|| flood(&claim)); // J-5
    claim.wait(claim.end()).expect("decided");
    assert_eq!(partition.log().end(), 3 * Offset::from(GAP));
}

#[test]
fn nothing_of_what_was_held_back_comes_behind_the_next_claim() {
    let (_broker, node, partition) = open();
    let claim = Arc::new(Claim::new(&partition).expect("claimed"));
    node.shard(0).ledger.between_entries(|| {
        let (bytes, completion) = (filler(GAP).to_vec(), Arc::new(Completion::new()));
        partition.submit(Submission { bytes, count: GAP, max_timestamp: Timestamp(0), completion });
        flood(&claim);
    });
    assert_eq!(claim.confirm().map_err(|error| error.kind()), Err("not_coordinator"));
    assert_eq!(partition.log().end(), 2 * Offset::from(GAP), "two claims, and nothing else"); // J-4
}

/// Two clients of the Kafka port held up all others.
#[test]
fn while_the_offsets_are_being_claimed_nobody_waits_who_must_not() {
    let (_broker, node, _) = open();
    std::thread::scope(|scope| {
        node.shard(0).ledger.between_entries(|| {
            scope.spawn(|| node.groups().offsets());
            // Nothing tells when it has come to wait. Where it is late, less is found.
            std::thread::sleep(Duration::from_millis(300));
            let groups = Arc::clone(node.groups());
            let found = ends(move || (groups.offsets_if_open().is_some(), groups.reserve("g").map(drop)));
            assert_eq!((found.0, found.1.map_err(|error| error.kind())), (false, Err("not_coordinator")));
        });
    });
}

#[test]
fn who_joins_a_group_while_the_broker_closes_is_told() {
    let (broker, node, _) = open();
    broker.clone().close(Duration::from_secs(30)).expect("closed");
    assert!(ends(move || node.groups().take("g").is_err_and(|error| error.is_closed())));
}

#[test]
fn more_who_wait_than_the_runtime_has_threads_leave_it_one() {
    let (_broker, node, _) = open();
    let (theirs, decided) = (Arc::clone(&node), Arc::new(OnceLock::new()));
    let asking = async move {
        for _ in 0..600 {
            let (node, decided) = (Arc::clone(&theirs), Arc::clone(&decided));
            tokio::spawn(async move { node.waiting(|| *decided.wait()).await });
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(decided.set(()).is_ok())
    };
    assert!(ends(move || node.routes().wait_here(asking)).expect("it runs"));
}
