//! Atomic batches from a stale coordinator or group member must be rejected. Otherwise their records would be
//! duplicated.

use crate::broker::Broker;
use crate::broker::group::member::JoinSpec;
use crate::broker::group::offsets::{Commit, Offsets};
use crate::broker::group::remote::member_messages::JoinKind;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::clients::producer::atomic::AtomicBatch;
use crate::cluster::ClusterConfig;
use crate::common::record::Record;

/// Runs `attempt` with an offset commit and one output record, then asserts that the record was not stored.
fn assert_stores_nothing(attempt: impl FnOnce(&Broker, Commit, &[PartitionBatch])) {
    let cluster = ClusterConfig::new("a", "127.0.0.1:0").insecure();
    let node = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
    let invoices = node.topic("invoices").atomic_batches().create().expect("create the topic");
    let (mut producer, mut output) = (invoices.producer().expect("a producer"), AtomicBatch::new());
    output.produce(&mut producer, Record::new("twice")).expect("add the record");
    let batches = output.partition_batches(invoices.context()).expect("sealed");
    attempt(&node, Commit { topic: invoices.id(), partition: 0, offset: 1 }, &batches);
    assert_eq!(producer.produce(Record::new("first")).expect("sent").offset, 0);
}

#[test]
fn replaced_coordinator_stores_no_atomic_batch() {
    assert_stores_nothing(|node, commit, batches| {
        let [old, _next] = [(); 2].map(|()| Offsets::open(node.registry()).expect("claimed"));
        let end = old.commit_with("billing", &[commit], batches).expect("the fence is not detected yet");
        assert_eq!(old.changelog().sync_to(end).expect_err("fenced").kind(), "not_coordinator");
    });
}

#[test]
fn commit_of_unowned_partition_stores_nothing_and_evicts_member() {
    assert_stores_nothing(|node, commit, batches| {
        node.all_groups().offsets().expect("this node is the coordinator");
        let member = node.all_groups().admit("billing", JoinSpec::exclusive(), JoinKind::First).expect("a member");
        assert_eq!(member.commit_with(&[commit], batches).expect_err("rejected").kind(), "evicted");
        assert!(!member.is_active(), "the member's next commit would skip these records (ATOMIC-4)");
    });
}
