//! Deadlock tests. A node's runtime may have a single thread, which has to drive every commit and every timeout.
//!
//! They guard against a node that stops responding and cannot be closed.

use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::batch::filler;
use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::state_store::writer_fence::{GAP, WriterFence};
use crate::cluster::config::ClusterConfig;
use crate::cluster::node::Node;
use crate::common::types::{Offset, Timestamp};

/// Starts a single-node cluster with one shard, and returns it with one of its partitions.
fn open() -> (Broker, Arc<Node>, Arc<Partition>) {
    let cluster = ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure();
    let broker = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
    let partition = Arc::clone(broker.topic("t").create().expect("made").partition(0).expect("it has one"));
    let node = Arc::clone(broker.cluster().expect("a cluster").node());
    (broker, node, partition)
}

/// Runs `work` on another thread, and panics if it has not finished within 60 seconds.
fn ends<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    let (tell, receiver) = channel();
    std::thread::spawn(move || tell.send(work()));
    receiver.recv_timeout(Duration::from_secs(60)).expect("the work finishes without deadlock")
}

/// Appends twice as many records as may be in flight. One batch starts exactly `GAP` offsets after the first.
fn flood(claim: &Arc<WriterFence>) {
    let (claim, count) = (Arc::clone(claim), GAP / 2);
    ends(move || (0..4).for_each(|_| _ = claim.append(filler(count).to_vec(), count, Timestamp(0)).expect("taken")));
}

#[test]
fn changelog_append_never_waits_for_commit_under_lock() {
    let (_broker, node, partition) = open();
    let claim = Arc::new(WriterFence::new(&partition).expect("claimed"));
    node.shard(0).state.between_entries(|| flood(&claim)); // CHANGELOG-5
    claim.wait(claim.end()).expect("decided");
    assert_eq!(partition.log().end(), 3 * Offset::from(GAP));
}

#[test]
fn held_back_appends_are_dropped_after_next_fence() {
    let (_broker, node, partition) = open();
    let claim = Arc::new(WriterFence::new(&partition).expect("claimed"));
    node.shard(0).state.between_entries(|| {
        let (bytes, completion) = (filler(GAP).to_vec(), Arc::new(Completion::new()));
        partition.submit(
            AppendRequest { bytes, count: GAP, max_timestamp: Timestamp(0), completion },
            crate::common::config::Acks::Replicated,
        );
        flood(&claim);
    });
    assert_eq!(claim.confirm().map_err(|error| error.kind()), Err("not_coordinator"));
    assert_eq!(partition.log().end(), 2 * Offset::from(GAP), "two claims, and nothing else"); // CHANGELOG-4
}

/// Otherwise two Kafka clients could block all others.
#[test]
fn non_blocking_calls_return_while_offsets_are_loading() {
    let (_broker, node, _) = open();
    std::thread::scope(|scope| {
        node.shard(0).state.between_entries(|| {
            scope.spawn(|| node.groups().offsets());
            // There is no signal that the thread is blocked. If it is late, the test only checks less.
            std::thread::sleep(Duration::from_millis(300));
            let groups = Arc::clone(node.groups());
            let found = ends(move || (groups.offsets_if_open().is_some(), groups.reserve("g").map(drop)));
            assert_eq!((found.0, found.1.map_err(|error| error.kind())), (false, Err("not_coordinator")));
        });
    });
}

#[test]
fn joining_group_after_close_returns_closed() {
    let (broker, node, _) = open();
    broker.clone().close(Duration::from_secs(30)).expect("closed");
    assert!(ends(move || node.groups().take("g").is_err_and(|error| error.is_closed())));
}

#[test]
fn many_blocked_callers_leave_runtime_thread_free() {
    let (_broker, node, _) = open();
    let (theirs, decided) = (Arc::clone(&node), Arc::new(OnceLock::new()));
    let asking = async move {
        for _ in 0..600 {
            let (node, decided) = (Arc::clone(&theirs), Arc::clone(&decided));
            tokio::spawn(async move { node.run_blocking(|| *decided.wait()).await });
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(decided.set(()).is_ok())
    };
    assert!(ends(move || node.router().wait_blocking(asking)).expect("it runs"));
}

#[test]
fn node_whose_tasks_stand_still_is_neither_ready_nor_live() {
    let (broker, node, _) = open();
    let (observer, released) = (broker.cluster_observer().expect("a node"), Arc::new(OnceLock::new()));
    let until = |is_healthy: bool| {
        let (broker, observer) = (broker.clone(), Arc::clone(&observer));
        let probes =
            move || [broker.readiness_problems().expect("open").is_empty(), observer.restart_reason().is_none()];
        ends(move || {
            while probes() != [is_healthy; 2] {
                std::thread::sleep(Duration::from_millis(20));
            }
        });
    };
    until(true);
    for _ in 0..node.runtime.metrics().num_workers() {
        let released = Arc::clone(&released);
        node.runtime.spawn(async move { *released.wait() });
    }
    until(false);
    released.set(()).expect("set once");
    until(true);
}
