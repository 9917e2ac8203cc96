//! An atomic batch from somebody who has not heard yet that another has taken over: its records would be there twice.

use crate::broker::Broker;
use crate::broker::group::member::JoinSpec;
use crate::broker::group::offsets::{Commit, Offsets};
use crate::broker::group::remote::member_messages::Arrival;
use crate::broker::partition::atomic_batch::Parcel;
use crate::clients::producer::atomic::AtomicBatch;
use crate::cluster::Cluster;
use crate::common::record::Record;

/// Has somebody try to commit with a record, and sees that the record is not there.
fn leaves_nothing(attempt: impl FnOnce(&Broker, Commit, &[Parcel])) {
    let cluster = Cluster::new("a", "127.0.0.1:0").insecure();
    let node = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
    let invoices = node.topic("invoices").atomic_batches().create().expect("made");
    let (mut producer, mut output) = (invoices.producer().expect("a producer"), AtomicBatch::new());
    output.push(&mut producer, Record::new("twice")).expect("taken");
    let parcels = output.parcels_for(invoices.home()).expect("sealed");
    attempt(&node, Commit { topic: invoices.id(), partition: 0, offset: 1 }, &parcels);
    assert_eq!(producer.send(Record::new("first")).expect("sent").offset, 0);
}

#[test]
fn a_coordinator_that_has_a_successor_stores_nothing() {
    leaves_nothing(|node, commit, parcels| {
        let [old, _next] = [(); 2].map(|()| Offsets::open(node.registry()).expect("claimed"));
        let end = old.commit_with("billing", &[commit], parcels).expect("it has not heard of the other");
        assert_eq!(old.journal().sync_to(end).expect_err("refused").kind(), "not_coordinator");
    });
}

#[test]
fn a_member_that_commits_a_partition_that_is_not_its_own_stores_nothing_and_is_evicted() {
    leaves_nothing(|node, commit, parcels| {
        node.all_groups().offsets().expect("it coordinates");
        let member = node.all_groups().admit("billing", JoinSpec::alone(), Arrival::First).expect("a member");
        assert_eq!(member.commit_with(&[commit], parcels).expect_err("refused").kind(), "evicted");
        assert!(!member.is_here(), "its next commit would pass over these records (A-4)");
    });
}
