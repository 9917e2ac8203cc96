//! Tests of settings and topic names across restarts and nodes.

use std::net::SocketAddr;

use super::support::{Cluster, Connection, TIMEOUT, until};
use crate::broker::Broker;
use crate::common::record::Record;
use crate::wire::protocol::messages::configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse, IncrementalAlterableConfig,
};

/// Kafka's codes for the resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// Overrides with their source codes. No field of the topic's configuration holds the first three as they are.
const OVERRIDES: [((i8, &str), &str, &str, i8); 6] = [
    ((TOPIC, "t"), "retention.ms", "-1", 1),
    ((TOPIC, "t"), "min.cleanable.dirty.ratio", "0.005", 1),
    ((TOPIC, "t"), "segment.jitter.ms", "7", 1),
    ((TOPIC, "t"), "message.timestamp.type", "LogAppendTime", 1),
    ((GROUP, "jobs"), "share.delivery.count.limit", "3", 8),
    ((BROKER, ""), "background.threads", "9", 3),
];

fn set_all(connection: &mut Connection) {
    for ((resource_type, resource), name, value, _) in OVERRIDES {
        let config = IncrementalAlterableConfig { name: name.into(), value: Some(value.into()), ..Default::default() };
        let (resource_name, configs) = (resource.into(), vec![config]);
        let resource = IncrementalAlterConfigsResource { resource_type, resource_name, configs, ..Default::default() };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        until(name, || {
            let response: IncrementalAlterConfigsResponse<'_> = connection.ask(&request, 1);
            (response.responses[0].error_code == 0).then_some(())
        });
    }
}

/// Returns whether the node describes the overrides, and no others.
fn has_all(connection: &mut Connection) -> bool {
    [(TOPIC, "t"), (GROUP, "jobs"), (BROKER, "")].into_iter().all(|target| {
        let resource =
            DescribeConfigsResource { resource_type: target.0, resource_name: target.1.into(), ..Default::default() };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        let response: DescribeConfigsResponse<'_> = connection.ask(&request, 4);
        let own = response.results[0].configs.iter().filter(|entry| entry.config_source != 5);
        let own: Vec<_> =
            own.map(|it| (target, &*it.name, it.value.as_deref().unwrap_or(""), it.config_source)).collect();
        let mut expected: Vec<_> = OVERRIDES.into_iter().filter(|(its, ..)| *its == target).collect();
        expected.sort_unstable();
        own == expected
    })
}

#[test]
fn settings_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let serve = |work: &dyn Fn(&Broker, SocketAddr)| {
        let broker = Broker::builder().data_dir(dir.path()).min_free_bytes(0).open().unwrap();
        let listener = broker.listen("127.0.0.1:0").unwrap();
        work(&broker, listener.addr());
        broker.close(TIMEOUT).unwrap();
    };
    serve(&|broker, address| {
        broker.topic("t").create().unwrap();
        set_all(&mut Connection::to(address));
    });
    serve(&|broker, address| {
        assert!(has_all(&mut Connection::to(address)));
        assert_eq!(broker.group_config("jobs").share_delivery_count_limit, 3);
    });
}

#[test]
fn settings_and_underscore_topics_reach_every_node() {
    const HEARTBEATS: &str = "__debezium-heartbeat.shop";
    let mut cluster = Cluster::start(1);
    set_all(&mut cluster.connect(0));
    let topic = until("the topic", || cluster.broker(0).topic(HEARTBEATS).partitions(3).open_or_create().ok());
    // The Kafka port finds a partition's shard by the topic's ID alone, and the first release by its name.
    assert!(topic.id().is_in_first_shard());
    until("the record", || topic.producer().ok()?.produce(Record::new("beat").partition(2)).ok());
    drop(topic);
    cluster.stop_node(2);
    cluster.start_node(2);
    for node in 0..3 {
        let mut connection = cluster.connect(node);
        until("the settings", || has_all(&mut connection).then_some(()));
        assert_eq!(cluster.broker(node).group_config("jobs").share_delivery_count_limit, 3);
        let end = || cluster.broker(node).topic(HEARTBEATS).open().ok()?.partition(2).ok().map(|it| it.log().end());
        until("the replica", || end().filter(|end| *end > 0));
    }
}
