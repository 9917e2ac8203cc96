//! Tests of OffsetCommit, OffsetFetch, OffsetDelete and TxnOffsetCommit. The expected values follow Kafka's `KafkaApis`
//! and `OffsetMetadataManager`.

use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::Start;
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;

use super::transactions::Loader;
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::offset_commit::{offset_commit, offset_delete, offset_fetch};
use crate::kafka::handlers::transactions::txn_offset_commit;
use crate::kafka::txn::coordinator::Transactions;
use crate::kafka::txn::metadata::TransactionState;
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::messages::group_offsets::*;
use crate::wire::protocol::messages::transactions::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

/// A broker with the topic `t`, and a client that commits for the group `g`.
struct World {
    session: RequestContext,
    broker: Broker,
    fs: Simulated,
}

fn plain(topic: &'static str, committed_offset: i64, metadata: &str) -> OffsetCommitRequest<'static> {
    let committed_metadata = Some(metadata.to_owned().into());
    let partitions = vec![OffsetCommitRequestPartition { committed_offset, committed_metadata, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { name: topic.into(), partitions, ..Default::default() }];
    OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() }
}

fn transactional(loader: Loader, committed_offset: i64) -> TxnOffsetCommitRequest<'static> {
    let partitions = vec![TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() }];
    TxnOffsetCommitRequest {
        transactional_id: loader.name.into(),
        group_id: "g".into(),
        producer_id: loader.id,
        producer_epoch: loader.epoch,
        topics: vec![TxnOffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }],
        ..Default::default()
    }
}

fn fetch_of(names: &[&'static str]) -> OffsetFetchRequest<'static> {
    let topic = |name: &&'static str| OffsetFetchRequestTopic {
        name: (*name).into(),
        partition_indexes: vec![0],
        ..Default::default()
    };
    OffsetFetchRequest { group_id: "g".into(), topics: Some(names.iter().map(topic).collect()), ..Default::default() }
}

impl World {
    fn new() -> Self {
        Self::open(Simulated::new(1).without_write_back())
    }

    fn open(fs: Simulated) -> Self {
        let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("opens");
        broker.topic("t").open_or_create().expect("a topic");
        Self { session: RequestContext::for_test(&broker), broker, fs }
    }

    fn lose_power(self) -> Self {
        Self::open(self.fs.crash(0))
    }

    fn rewrite(&self) {
        self.broker.all_groups().offsets().expect("loaded").rewrite(|| {}).expect("rewritten");
    }

    fn send(&self, request: OffsetCommitRequest<'_>, version: i16) -> i16 {
        run(offset_commit(&self.session, request, version)).expect("an answer").topics[0].partitions[0].error_code
    }

    fn commit(&self, offset: i64) {
        assert_eq!(self.send(plain("t", offset, "m"), 8), 0);
    }

    fn send_in_txn(&self, request: TxnOffsetCommitRequest<'_>, version: i16) -> i16 {
        run(txn_offset_commit(&self.session, request, version)).expect("an answer").topics[0].partitions[0].error_code
    }

    fn commit_in_txn(&self, loader: Loader, offset: i64) {
        assert_eq!((loader.add_offsets(&self.session), self.send_in_txn(transactional(loader, offset), 3)), (0, 0));
    }

    fn fetch(&self, request: OffsetFetchRequest<'_>, version: i16) -> OffsetFetchResponse<'static> {
        run(offset_fetch(&self.session, request, version)).expect("an answer")
    }

    fn committed(&self) -> i64 {
        self.fetch(fetch_of(&["t"]), 7).topics[0].partitions[0].committed_offset
    }

    /// Commits the transaction, and returns the group's offset.
    fn committed_after(&self, loader: Loader) -> i64 {
        assert_eq!(loader.end(&self.session, true), 0);
        self.committed()
    }

    /// Deletes the offset of a partition of `t`, and returns the error code of the group or else of the partition.
    fn delete(&self, group: &'static str, partition_index: i32) -> i16 {
        let partitions = vec![OffsetDeleteRequestPartition { partition_index, ..Default::default() }];
        let topics = vec![OffsetDeleteRequestTopic { name: "t".into(), partitions, ..Default::default() }];
        let request = OffsetDeleteRequest { group_id: group.into(), topics, ..Default::default() };
        let deleted = run(offset_delete(&self.session, request, 0)).expect("an answer");
        deleted.topics.first().map_or(deleted.error_code, |topic| topic.partitions[0].error_code)
    }
}

#[test]
fn negative_offset_is_returned_to_kafka_clients_after_a_restart() {
    let mut world = World::new();
    for (offset, rewrites) in [(5, false), (-2, false), (-1, true), (i64::MIN, false), (7, false), (-2, true)] {
        world.commit(offset);
        if rewrites {
            world.rewrite();
        }
        world = world.lose_power();
        for request in [fetch_of(&["t"]), OffsetFetchRequest { topics: None, ..fetch_of(&[]) }] {
            let fetched = world.fetch(request, 7).topics.remove(0).partitions.remove(0);
            assert_eq!((fetched.committed_offset, fetched.metadata.as_deref()), (offset, Some("m")));
        }
    }
    assert_eq!(world.delete("g", 0), 0);
    let world = world.lose_power();
    assert_eq!(world.committed(), -1);
    let loader = Loader::named(&world.session, "a");
    world.commit_in_txn(loader, -2);
    assert_eq!(world.lose_power().committed_after(loader), -2);
}

#[test]
fn negative_offset_is_no_commit_in_process_and_holds_retention() {
    let world = World::new();
    let topic = world.broker.topic("t").open().expect("opens");
    topic.producer().expect("a producer").produce(Record::new("first")).expect("sent");
    world.commit(1);
    world.commit(-2);
    assert_eq!(world.send(OffsetCommitRequest { group_id: "other".into(), ..plain("t", 1, "") }, 8), 0);
    let offsets = world.broker.all_groups().offsets().expect("loaded");
    assert_eq!(offsets.min_committed()[&(topic.id(), 0)], 0);
    assert_eq!(offsets.all().len(), 1, "only the other group has a lag");
    assert!(world.broker.group("g").describe().expect("it exists").offsets.is_empty());
    let mut consumer = world.broker.consumer("g", Start::Latest).topics(["t"]).build().expect("a consumer");
    assert!(consumer.poll(Duration::ZERO).expect("a poll").is_none(), "it starts at its configured position");
    topic.producer().expect("a producer").produce(Record::new("second")).expect("sent");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("a record");
    assert_eq!(batch.iter().map(|record| record.offset()).collect::<Vec<_>>(), [1]);
}

#[test]
fn offset_that_was_sent_last_wins() {
    let world = World::new();
    let [a, b] = ["a", "b"].map(|name| Loader::named(&world.session, name));
    world.commit_in_txn(a, 10);
    world.commit(20);
    assert_eq!(world.committed_after(a), 20);
    world.commit_in_txn(a, 11);
    assert_eq!(world.committed_after(a), 11, "the plain commit came first");
    world.commit_in_txn(a, 12);
    world.commit(21);
    world.commit_in_txn(a, 12);
    let world = world.lose_power();
    assert_eq!(world.committed_after(a), 12, "it was sent again");

    world.commit_in_txn(a, 13);
    world.commit_in_txn(b, 30);
    assert_eq!([world.committed_after(b), world.committed_after(a)], [30, 30]);
    world.commit_in_txn(a, 14);
    world.commit_in_txn(b, 31);
    assert_eq!([world.committed_after(a), world.committed_after(b)], [14, 31]);
    world.commit_in_txn(a, 15);
    world.commit_in_txn(b, 32);
    assert_eq!((b.end(&world.session, false), world.committed_after(a)), (0, 15));

    world.commit_in_txn(a, 16);
    assert_eq!((world.delete("g", 0), world.committed_after(a)), (0, -1));
    world.commit_in_txn(a, 17);
    world.broker.group("g").reset(Start::Earliest, ["t"]).expect("reset");
    assert_eq!(world.committed_after(a), 0, "an in-process commit counts too");
}

#[test]
fn order_of_offsets_survives_power_failures() {
    let world = World::new();
    let loader = Loader::named(&world.session, "a");
    world.commit_in_txn(loader, 10);
    let world = world.lose_power();
    world.commit(20);
    world.rewrite();
    Transactions::open(&world.broker).expect("loaded").decide("a", TransactionState::Committing);
    let world = world.lose_power();
    assert_eq!(world.committed_after(loader), 20);
    world.commit_in_txn(loader, 30);
    assert_eq!(world.lose_power().committed_after(loader), 30);
}

#[test]
fn offset_commit_validates_group_before_metadata() {
    let world = World::new();
    let as_member = |topic, metadata: &str| OffsetCommitRequest {
        generation_id_or_member_epoch: 3,
        member_id: "nobody".into(),
        ..plain(topic, 1, metadata)
    };
    let (longest, too_long) = ("é".repeat(4096), "x".repeat(4097));
    assert_eq!(world.send(as_member("t", &too_long), 8), code::ILLEGAL_GENERATION);
    assert_eq!(world.send(as_member("t", ""), 9), code::GROUP_ID_NOT_FOUND);
    assert_eq!(world.send(as_member("gone", ""), 9), code::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(world.send(plain("t", 1, &too_long), 8), code::OFFSET_METADATA_TOO_LARGE);
    assert_eq!(world.send(plain("t", 1, &longest), 8), 0, "the limit counts characters");
    assert_eq!([8, 9].map(|version| world.send(as_member("t", ""), version)), [code::UNKNOWN_MEMBER_ID; 2]);
    assert_eq!(world.send(OffsetCommitRequest { group_id: "".into(), ..plain("t", 1, "") }, 8), 0);
    let deleted = [world.delete("", 0), world.delete("gone", 0), world.delete("g", 1)];
    assert_eq!(deleted, [code::INVALID_GROUP_ID, code::GROUP_ID_NOT_FOUND, code::UNKNOWN_TOPIC_OR_PARTITION]);
}

#[test]
fn txn_offset_commit_verifies_the_transaction_first() {
    let world = World::new();
    let loader = Loader::named(&world.session, "a");
    let as_member =
        |loader| TxnOffsetCommitRequest { generation_id: 3, member_id: "nobody".into(), ..transactional(loader, 1) };
    let codes = [3, 4].map(|version| world.send_in_txn(as_member(loader), version));
    assert_eq!(codes, [code::INVALID_TXN_STATE, code::TRANSACTION_ABORTABLE]);
    assert_eq!(world.send_in_txn(transactional(loader, 1), 5), 0, "version 5 starts the transaction");
    assert_eq!(world.send_in_txn(as_member(loader), 3), code::UNKNOWN_MEMBER_ID);
    assert_eq!(
        world.send_in_txn(TxnOffsetCommitRequest { group_id: "new".into(), ..as_member(loader) }, 3),
        code::ILLEGAL_GENERATION
    );
    assert_eq!(world.committed_after(loader), 1);

    world.commit_in_txn(loader, 2);
    let all = world.fetch(OffsetFetchRequest { topics: None, require_stable: true, ..fetch_of(&[]) }, 7);
    assert_eq!(all.topics[0].partitions[0].error_code, code::UNSTABLE_OFFSET_COMMIT);
    Loader::named(&world.session, "a");
    assert_eq!(world.send_in_txn(as_member(loader), 3), code::INVALID_PRODUCER_EPOCH);
}

#[test]
fn group_is_authorized_before_its_topics() {
    let broker = Broker::builder().in_memory().deny_by_default().open().expect("opens");
    let world = World { session: RequestContext::for_test(&broker), broker, fs: Simulated::memory() };
    assert_eq!(world.send(plain("t", 1, ""), 8), code::GROUP_AUTHORIZATION_FAILED);
    let codes = |fetched: OffsetFetchResponse<'_>| -> Vec<_> {
        fetched.topics.iter().map(|topic| (topic.name.to_string(), topic.partitions[0].error_code)).collect()
    };
    assert_eq!(codes(world.fetch(fetch_of(&["t"]), 1)), [("t".into(), code::GROUP_AUTHORIZATION_FAILED)]);
    let allow = |resource| Acl::allow(Principal::anonymous(), Operation::Describe, resource);
    world.broker.acls().add([allow(Resource::group("g")), allow(Resource::topic("u"))]).expect("added");
    let fetched = codes(world.fetch(fetch_of(&["t", "u"]), 7));
    assert_eq!(fetched, [("u".into(), 0), ("t".into(), code::TOPIC_AUTHORIZATION_FAILED)]);
}

#[test]
fn repeated_partition_in_a_transaction_is_stored_once() {
    let world = World::new();
    let loader = Loader::named(&world.session, "a");
    let mut request = transactional(loader, 0);
    let partition = |committed_offset| TxnOffsetCommitRequestPartition { committed_offset, ..Default::default() };
    request.topics[0].partitions = (1..=100).map(partition).collect();
    let offsets = world.broker.all_groups().offsets().expect("loaded");
    let before = offsets.changelog().end();
    assert_eq!(world.send_in_txn(request, 5), 0);
    assert_eq!(offsets.changelog().end(), before + 1, "one rank");
    assert_eq!(world.committed_after(loader), 100);
}

#[test]
fn transactions_in_one_millisecond_keep_their_offsets_after_a_power_failure() {
    let open = |fs: Simulated| {
        let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0);
        let broker = builder.clock(Clock::manual(Timestamp(1_000_000))).open().expect("opens");
        broker.topic("t").open_or_create().expect("a topic");
        World { session: RequestContext::for_test(&broker), broker, fs }
    };
    let world = open(Simulated::new(1).without_write_back());
    let loader = Loader::named(&world.session, "a");
    world.commit_in_txn(loader, 10);
    assert_eq!(world.committed_after(loader), 10);
    world.commit_in_txn(loader, 20);
    assert_eq!(open(world.fs.crash(0)).committed_after(loader), 20);
}
