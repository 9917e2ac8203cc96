//! Tests of Produce that need sockets, a restart or a cluster.

use std::sync::Arc;

use super::support::{Cluster, until};
use crate::batch::header::TimestampType;
use crate::batch::{BatchBuilder, BatchView, Compression, ProducerStamp};
use crate::broker::topic::handle::Topic;
use crate::clients::producer::atomic::AtomicBatch;
use crate::common::config::{Acks, TopicConfig};
use crate::common::error::Error;
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::log::Cursor;
use crate::wire::protocol::error_code::{
    NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT, UNKNOWN_TOPIC_OR_PARTITION,
};
use crate::wire::protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};

/// Creates the topic `u` with one partition, and returns it as each node has it.
fn create(cluster: &Cluster, settings: &[(&str, &str)]) -> [Topic; 3] {
    let mut config = TopicConfig::default();
    settings.iter().for_each(|(name, value)| config.set(name, value).expect("a valid setting"));
    until("the topic", || cluster.broker(0).topic("u").config(config.clone()).atomic_batches().open_or_create().ok());
    [0, 1, 2].map(|node| until("the topic", || cluster.broker(node).topic("u").open().ok()))
}

fn batch_by(producer: ProducerStamp) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.stamp(producer);
    batch.push(&Record::new("v"), Timestamp(1000)).expect("it fits");
    batch.take()
}

fn ask(cluster: &Cluster, node: usize, index: i32, acks: i16, batch: &[u8]) -> ProduceResponse<'static> {
    let partition_data = vec![PartitionProduceData { index, records: Some(batch), ..Default::default() }];
    let topic_data = vec![TopicProduceData { name: "u".into(), partition_data, ..Default::default() }];
    let request = ProduceRequest { acks, timeout_ms: 10_000, topic_data, ..Default::default() };
    cluster.connect(node).ask(&request, 12)
}

/// Sends `batch` to every node until the leader answers.
fn send(cluster: &Cluster, acks: i16, batch: &[u8]) -> PartitionProduceResponse<'static> {
    let answer = |node| ask(cluster, node, 0, acks, batch).responses.remove(0).partition_responses.remove(0);
    let is_final = |answer: &PartitionProduceResponse<'_>| {
        ![NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT].contains(&answer.error_code)
    };
    until("the leader's answer", || cluster.running().into_iter().map(answer).find(is_final))
}

/// Returns the batches of a node's replica.
fn batches(topic: &Topic) -> Vec<Vec<u8>> {
    let log = topic.partition(0).expect("there").local_log();
    let mut cursor = Cursor::new(Arc::clone(&log), 0);
    std::iter::from_fn(|| cursor.next(log.end()).expect("readable").map(|batch| batch.bytes().to_vec())).collect()
}

#[test]
fn replicas_store_the_same_append_time_and_codec_for_every_kind_of_producer() {
    let cluster = Cluster::start(1);
    let topics = create(&cluster, &[("message.timestamp.type", "LogAppendTime"), ("compression.type", "lz4")]);
    let began = topics[0].context().clock.now();
    let batch = batch_by(ProducerStamp { id: 1, epoch: 0, base_sequence: 0 });
    let first = send(&cluster, -1, &batch);
    let record = || Record::new("v").timestamp(Timestamp(3));
    let mut producer = topics[1].producer().expect("a producer");
    until("a send", || producer.produce(record()).ok());
    until("an atomic batch", || {
        let mut atomic = AtomicBatch::new();
        atomic.produce(&mut producer, record()).expect("it fits");
        atomic.send().ok()
    });
    let mut named = until("a named producer", || topics[2].producer_builder().build_idempotent("loader").ok());
    until("a numbered send", || named.produce(7, record()).ok());
    let duplicate = send(&cluster, -1, &batch);

    let stored = until("equal replicas", || {
        let [a, b, c] = topics.each_ref().map(batches);
        (a.len() >= 4 && a == b && b == c).then_some(a)
    });
    let views: Vec<_> = stored.iter().map(|bytes| BatchView::parse(bytes).expect("a batch")).collect();
    for batch in &views {
        let header = batch.header();
        assert_eq!((header.timestamp_type(), header.compression()), (TimestampType::LogAppendTime, Compression::Lz4));
        assert!(header.max_timestamp >= began && batch.verify().is_ok(), "{header:?}");
    }
    for answer in [first, duplicate] {
        assert_eq!((answer.base_offset, answer.log_append_time_ms), (0, views[0].header().max_timestamp.0));
    }
    assert_eq!(until("the last sequence", || named.last_sequence(0).ok()), Some(7));
}

#[test]
fn follower_names_the_leader_and_min_insync_replicas_rejects_durable_sends() {
    let mut cluster = Cluster::start(1);
    // The minimum counts as 3, the number of replicas.
    let topics = create(&cluster, &[("min.insync.replicas", "5")]);
    let batch = batch_by(ProducerStamp::NONE);
    let is_answered = |cluster: &Cluster, acks, code| (send(cluster, acks, &batch).error_code == code).then_some(());
    until("three replicas in sync", || is_answered(&cluster, -1, 0));

    until("a response with the leader and its address", || {
        (0..3).map(|node| ask(&cluster, node, 0, -1, &batch)).find(|response| {
            let leader = &response.responses[0].partition_responses[0].current_leader;
            leader.leader_epoch > 0 && response.node_endpoints.iter().map(|node| node.node_id).eq([leader.leader_id])
        })
    });
    for node in 0..3 {
        let unknown = ask(&cluster, node, 1, -1, &batch);
        assert_eq!(unknown.responses[0].partition_responses[0].error_code, UNKNOWN_TOPIC_OR_PARTITION);
    }

    let [topic, ..] = topics;
    cluster.stop_node(2);
    until("the ISR to shrink", || is_answered(&cluster, -1, NOT_ENOUGH_REPLICAS));
    assert_eq!(send(&cluster, 1, &batch).error_code, 0);
    let sent = |acks| {
        let mut producer = topic.producer_builder().acks(acks).build().expect("a producer");
        producer.produce(Record::new("v"))
    };
    until("a rejected in-process send", || {
        matches!(sent(Acks::Replicated), Err(Error::NotEnoughReplicas { in_sync: 2, required: 3, .. })).then_some(())
    });
    until("a send that asks for no durability", || sent(Acks::Appended).ok());
}
