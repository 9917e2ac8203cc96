//! Tests of what Kafka clients learn about nodes, leaders and leader epochs, across failures and restarts.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::time::Duration;

use super::support::{Cluster, Connection, TIMEOUT, until};
use crate::batch::BatchView;
use crate::broker::Broker;
use crate::common::config::Acks;
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::platform::fs::Simulated;
use crate::platform::time::{Clock, Deadline};
use crate::remote::client::{Client, Dial, Sending, Stream};
use crate::wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use crate::wire::protocol::messages::metadata::{
    DescribeClusterRequest, DescribeClusterResponse, MetadataRequest, MetadataResponse, MetadataResponsePartition,
};
use crate::wire::protocol::messages::offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic, OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use crate::wire::protocol::messages::quorum::{
    DescribeQuorumRequest, DescribeQuorumRequestTopicData, DescribeQuorumResponse,
};
use crate::wire::protocol::messages::replicas::{
    ElectLeadersRequest, ElectLeadersRequestTopicPartitions, ElectLeadersResponse,
};

/// Returns the metadata of all topics, after checking that it names no leader or controller that it does not list.
fn metadata(connection: &mut Connection) -> MetadataResponse<'static> {
    let response: MetadataResponse<'_> = connection.ask(&MetadataRequest { topics: None, ..Default::default() }, 12);
    let leaders = response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.leader_id);
    for id in leaders.chain([response.controller_id]).filter(|id| *id != -1) {
        assert!(response.brokers.iter().any(|broker| broker.node_id == id), "{response:?}");
    }
    response
}

fn first_partition(connection: &mut Connection) -> MetadataResponsePartition<'static> {
    metadata(connection).topics.remove(0).partitions.remove(0)
}

/// Fetches partition 0 of `t` without waiting.
fn fetch(
    connection: &mut Connection,
    partition: FetchPartition<'_>,
    topic_id: [u8; 16],
    version: i16,
) -> FetchResponse<'static> {
    let partitions = vec![FetchPartition { partition_max_bytes: 1 << 20, ..partition }];
    let topics = vec![FetchTopic { topic: "t".into(), topic_id, partitions, ..Default::default() }];
    connection.ask(&FetchRequest { topics, ..Default::default() }, version)
}

/// Returns the leader epoch of the batch at `fetch_offset`, or `None` if the node does not serve it.
fn batch_epoch(connection: &mut Connection, fetch_offset: i64) -> Option<i32> {
    let response = fetch(connection, FetchPartition { fetch_offset, ..Default::default() }, [0; 16], 12);
    let bytes = response.responses[0].partitions[0].records.iter().next()?;
    Some(BatchView::parse(bytes).expect("a batch").header().leader_epoch)
}

/// Returns the error code, the epoch and the end offset with which OffsetForLeaderEpoch responds.
fn epoch_end(connection: &mut Connection, leader_epoch: i32) -> (i16, i32, i64) {
    let partitions = vec![OffsetForLeaderPartition { leader_epoch, ..Default::default() }];
    let topics = vec![OffsetForLeaderTopic { topic: "t".into(), partitions, ..Default::default() }];
    let response: OffsetForLeaderEpochResponse<'_> =
        connection.ask(&OffsetForLeaderEpochRequest { topics, ..Default::default() }, 4);
    let end = &response.topics[0].partitions[0];
    (end.error_code, end.leader_epoch, end.end_offset)
}

fn list_offset(connection: &mut Connection, timestamp: i64) -> (i64, i32) {
    let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: "t".into(), partitions, ..Default::default() }];
    let response: ListOffsetsResponse<'_> =
        connection.ask(&ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }, 11);
    (response.topics[0].partitions[0].offset, response.topics[0].partitions[0].leader_epoch)
}

fn open(disk: &Simulated, dir: &str) -> Broker {
    // The clock stands still, so only the stored epoch can make the next one higher.
    let builder = Broker::builder().clock(Clock::manual(Timestamp(1_800_000_000_000)));
    builder.fs(disk.clone()).data_dir(dir).min_free_bytes(0).open().expect("a broker")
}

/// Appends `count` batches of one record to `t`, and returns the offset of the last one.
fn send(broker: &Broker, count: usize) -> Option<i64> {
    let topic = broker.topic("t").open_or_create().ok()?;
    let acks = if broker.cluster().is_ok() { Acks::Replicated } else { Acks::Appended };
    let mut producer = topic.producer_builder().acks(acks).build().ok()?;
    (0..count).try_fold(-1, |_, _| Some(producer.produce(Record::new("v")).ok()?.offset.cast_signed()))
}

// F-41
#[test]
fn consumer_detects_records_lost_in_power_cut() {
    let disk = Simulated::new(1);
    let broker = open(&disk, "/data");
    let listener = broker.listen("127.0.0.1:0").unwrap();
    send(&broker, 2).unwrap();
    broker.topic("t").open().unwrap().partition(0).unwrap().log().sync_local(2).unwrap();
    send(&broker, 3).unwrap();
    assert_eq!(batch_epoch(&mut Connection::to(listener.addr()), 4), Some(0));

    let broker = open(&disk.crash_keeping(|_| false), "/data");
    assert_eq!(send(&broker, 4), Some(5), "the last three records were lost");
    let listener = broker.listen("127.0.0.1:0").unwrap();
    let connection = &mut Connection::to(listener.addr());
    let epoch = first_partition(connection).leader_epoch;
    assert!(epoch > 0);
    assert_eq!([1, 2].map(|offset| batch_epoch(connection, offset)), [Some(0), Some(epoch)]);
    assert_eq!([-2, -1].map(|timestamp| list_offset(connection, timestamp)), [(0, 0), (6, epoch)]);
    let ends = [0, epoch, epoch + 1, -1].map(|epoch| epoch_end(connection, epoch));
    assert_eq!(ends, [(0, 0, 2), (0, epoch, 6), (0, -1, -1), (0, -1, -1)]);

    let mut resume = |fetch_offset, current_leader_epoch, last_fetched_epoch| {
        let asked = FetchPartition { fetch_offset, current_leader_epoch, last_fetched_epoch, ..Default::default() };
        let partition = fetch(connection, asked, [0; 16], 12).responses.remove(0).partitions.remove(0);
        (partition.error_code, partition.diverging_epoch.end_offset, partition.records.is_empty())
    };
    assert_eq!(resume(5, 0, -1), (74, -1, true), "FENCED_LEADER_EPOCH makes the consumer validate its position");
    assert_eq!([5, 9, 2].map(|offset| resume(offset, epoch, 0)), [(0, 2, true), (0, 2, true), (0, -1, false)]);
    assert_eq!(resume(2, epoch, epoch + 1), (1, -1, true));
}

#[test]
fn consumer_detects_records_lost_in_restore() {
    let disk = Simulated::memory();
    let broker = open(&disk, "/data");
    drop(broker.listen("127.0.0.1:0").unwrap());
    send(&broker, 2).unwrap();
    broker.backup("/copy").unwrap();
    send(&broker, 3).unwrap();
    broker.close(TIMEOUT).unwrap();

    let mut epochs = vec![0];
    for (dir, next_copy) in [("/copy", "/second"), ("/second", "/third")] {
        let broker = open(&disk, dir);
        send(&broker, 4).unwrap();
        let listener = broker.listen("127.0.0.1:0").unwrap();
        let connection = &mut Connection::to(listener.addr());
        epochs.push(first_partition(connection).leader_epoch);
        for (epoch, end) in epochs.iter().zip([2, 6, 10]) {
            assert_eq!(epoch_end(connection, *epoch), (0, *epoch, end), "{epochs:?}");
        }
        broker.backup(next_copy).unwrap();
        broker.close(TIMEOUT).unwrap();
    }
}

fn node_id(cluster: &Cluster, node: usize) -> i32 {
    cluster.broker(node).cluster().expect("a node").status().node.expect("it has joined") as i32
}

/// Sends a request to each running node in turn, until `ask` accepts a response.
fn ask_any<T>(cluster: &Cluster, what: &str, ask: impl Fn(&mut Connection) -> Option<T>) -> T {
    let mut connections: Vec<_> = cluster.running().into_iter().map(|node| cluster.connect(node)).collect();
    until(what, || connections.iter_mut().find_map(&ask))
}

/// Returns the error code of a preferred election in partition 0 of `t`.
fn elect(connection: &mut Connection) -> i16 {
    let topics =
        vec![ElectLeadersRequestTopicPartitions { topic: "t".into(), partitions: vec![0], ..Default::default() }];
    let request = ElectLeadersRequest { topic_partitions: Some(topics), timeout_ms: 20_000, ..Default::default() };
    let response: ElectLeadersResponse<'_> = connection.ask(&request, 2);
    response.replica_election_results[0].partition_result[0].error_code
}

#[test]
fn kafka_client_is_given_a_controller_while_none_is_elected() {
    let mut cluster = Cluster::start(1);
    let elected = |connection: &mut Connection| {
        connection.ask::<DescribeClusterResponse<'_>>(&DescribeClusterRequest::default(), 0).controller_id
    };
    let coordinator = ask_any(&cluster, "a coordinator", |connection| Some(elected(connection)).filter(|id| *id >= 0));
    let survivor = (0..3).find(|node| node_id(&cluster, *node) != coordinator).unwrap();
    (0..3).filter(|node| *node != survivor).for_each(|node| cluster.stop_node(node));
    until("the loss of the coordinator", || (elected(&mut cluster.connect(survivor)) == -1).then_some(()));
    assert_ne!(metadata(&mut cluster.connect(survivor)).controller_id, -1);
}

#[test]
fn stopped_leader_is_fenced_and_its_epoch_ends() {
    let mut cluster = Cluster::start(1);
    for node in 0..3 {
        let shards = || cluster.broker(node).cluster().unwrap().status().shards;
        until("the assignment", || shards().iter().all(|shard| shard.preferred.len() == 3).then_some(()));
    }
    let preferred = ask_any(&cluster, "the preferred leader", |connection| {
        let is_ready = metadata(connection).brokers.len() == 3 && elect(connection) == 84;
        let partition = first_partition(connection);
        (is_ready && partition.isr_nodes.len() == 3).then_some(partition.replica_nodes[0])
    });
    let stopped = (0..3).find(|node| node_id(&cluster, *node) == preferred).unwrap();
    let other = (stopped + 1) % 3;
    // The first batches have no epoch, until the node has learned that no member runs an older release.
    let append = |cluster: &Cluster| {
        until("a batch with an epoch", || {
            let offset = send(cluster.broker(other), 1)?;
            Some((offset, ask_any(cluster, "the batch", |connection| batch_epoch(connection, offset))))
                .filter(|(_, epoch)| *epoch > 0)
        })
    };
    let (old_offset, old_epoch) = until("a batch from the preferred leader", || {
        let ((offset, epoch), partition) = (append(&cluster), first_partition(&mut cluster.connect(other)));
        ((partition.leader_id, partition.leader_epoch) == (preferred, epoch)).then_some((offset, epoch))
    });

    cluster.stop_node(stopped);
    let connection = &mut cluster.connect(other);
    until("the node to be fenced", || {
        let response = metadata(connection);
        let partition = &response.topics[0].partitions[0];
        let is_fenced = response.brokers.len() == 2 && partition.offline_replicas == [preferred];
        (is_fenced && partition.leader_id >= 0 && partition.replica_nodes.len() == 3).then_some(())
    });
    until("the fenced broker", || {
        let [all, online] = [true, false].map(|include_fenced_brokers| {
            let request = DescribeClusterRequest { include_fenced_brokers, ..Default::default() };
            let response: DescribeClusterResponse<'_> = connection.ask(&request, 2);
            response.brokers.iter().map(|broker| (broker.broker_id, broker.is_fenced)).collect::<BTreeSet<_>>()
        });
        all.difference(&online).eq([&(preferred, true)]).then_some(())
    });
    assert_eq!(elect(connection), 80, "PREFERRED_LEADER_NOT_AVAILABLE");

    let (new_offset, new_epoch) = append(&cluster);
    assert!(new_epoch > old_epoch, "{new_epoch} follows {old_epoch}");
    let end = |epoch| {
        ask_any(&cluster, "the leader", |connection| Some(epoch_end(connection, epoch)).filter(|end| end.0 == 0))
    };
    assert!(
        matches!(end(old_epoch), (_, epoch, end) if epoch == old_epoch && (old_offset + 1..=new_offset).contains(&end))
    );
    assert!(end(new_epoch).2 > new_offset && end(0).2 > new_offset);

    let topic_id = metadata(connection).topics[0].topic_id;
    ask_any(&cluster, "a follower to name the leader", |connection| {
        let response = fetch(connection, FetchPartition::default(), topic_id, 16);
        let (partition, endpoint) = (&response.responses[0].partitions[0], response.node_endpoints.first()?);
        (partition.error_code == 6 && partition.current_leader.leader_id == endpoint.node_id).then_some(())
    });
    until("the stopped voter to lag", || {
        let (topic_name, partitions) = ("__cluster_metadata".into(), vec![Default::default()]);
        let topics = vec![DescribeQuorumRequestTopicData { topic_name, partitions, ..Default::default() }];
        let response: DescribeQuorumResponse<'_> =
            connection.ask(&DescribeQuorumRequest { topics, ..Default::default() }, 2);
        let log = &response.topics[0].partitions[0];
        let oldest = log.current_voters.iter().min_by_key(|voter| voter.last_fetch_timestamp)?;
        (log.current_voters.len() == 3 && oldest.replica_id == preferred && log.high_watermark > 0).then_some(())
    });

    cluster.start_node(stopped);
    until("the preferred leader to return", || {
        let is_elected = matches!(elect(connection), 0 | 84);
        let partition = first_partition(connection);
        (is_elected && partition.leader_id == preferred && partition.offline_replicas.is_empty()).then_some(())
    });
}

#[test]
fn client_sends_to_added_partition_once_its_metadata_has_expired() {
    let broker = Broker::in_memory().expect("a broker");
    let (topic, port) = (broker.topic("t").create().expect("a topic"), broker.listen("127.0.0.1:0").expect("a port"));
    let dial: Dial = Box::new(|address, _| TcpStream::connect(address).map(|it| Box::new(it) as Box<dyn Stream>));
    let mut client = Client::connect(vec![port.addr().to_string()], dial, None).expect("connected");
    client.topic_metadata(topic.name()).expect("the topic exists").expires = Deadline::after(Duration::ZERO);
    topic.alter(|config| config.partitions = 2).expect("altered");
    let records = [Record::new("v")];
    for _ in 0..2 {
        client.send(&mut Sending::new(topic.name(), Acks::Synced, &records)).expect("sent");
    }
    assert_eq!([0, 1].map(|partition| topic.offsets(partition).expect("the partition exists").end), [1, 1]);
}
