//! Tests of the metadata and cluster administration APIs on a standalone broker. The expected error codes are those of
//! Kafka's `KafkaApis`, `ReplicaManager`, `ReplicationControlManager` and `FeatureControlManager`.

use super::produce_fetch::fetch_from;
use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::{CleanupPolicy, TopicConfig};
use crate::common::record::Record;
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::acls::describe_acls;
use crate::kafka::handlers::fetch::fetch;
use crate::kafka::handlers::list_offsets::{delete_records, list_offsets, offset_for_leader_epoch};
use crate::kafka::handlers::log_dirs::{alter_replica_log_dirs, describe_log_dirs};
use crate::kafka::handlers::metadata::{api_versions, describe_topic_partitions, metadata};
use crate::kafka::handlers::quorum::{describe_quorum, update_features};
use crate::kafka::handlers::replicas::{alter_partition_reassignments, elect_leaders, list_partition_reassignments};
use crate::platform::fs::Simulated;
use crate::wire::protocol::messages::api_versions::ApiVersionsRequest;
use crate::wire::protocol::messages::fetch::FetchRequest;
use crate::wire::protocol::messages::{acls, log_dirs as dirs, metadata as meta, offsets, quorum, replicas};

/// Builds a message from the given fields and the defaults of the others.
macro_rules! message {
    ($module:ident::$name:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $module::$name { $($field $(: $value)?,)* ..Default::default() }
    };
}

/// Opens a broker with the topic `t` of two partitions. If `allowed` is set, clients have only that cluster permission.
fn broker(allowed: Option<Operation>) -> Broker {
    let broker = Broker::builder().fs(Simulated::new(1)).data_dir("/data").min_free_bytes(0).open().expect("opens");
    broker.topic("t").partitions(2).create().expect("new");
    if let Some(operation) = allowed {
        broker.acls().add([Acl::allow(Principal::anonymous(), operation, Resource::CLUSTER)]).expect("added");
    }
    broker
}

fn move_replica(session: &RequestContext, path: &str, name: &str, partition: i32) -> i16 {
    let topic = message!(dirs::AlterReplicaLogDirsRequestAlterReplicaLogDirTopic {
        name: name.into(),
        partitions: vec![partition]
    });
    let dir = message!(dirs::AlterReplicaLogDirsRequestAlterReplicaLogDir { path: path.into(), topics: vec![topic] });
    let response =
        run(alter_replica_log_dirs(session, message!(dirs::AlterReplicaLogDirsRequest { dirs: vec![dir] }), 2));
    response.expect("a response").results[0].partitions[0].error_code
}

/// Returns the error code of the request, and those of its partitions.
fn elect(session: &RequestContext, election_type: i8, partitions: Option<Vec<i32>>) -> (i16, Vec<i16>) {
    let topic_partitions = partitions.map(|partitions| {
        vec![message!(replicas::ElectLeadersRequestTopicPartitions { topic: "t".into(), partitions })]
    });
    let request = message!(replicas::ElectLeadersRequest { election_type, topic_partitions });
    let response = run(elect_leaders(session, request, 2)).expect("a response");
    let results = response.replica_election_results.iter().flat_map(|topic| &topic.partition_result);
    (response.error_code, results.map(|result| result.error_code).collect())
}

fn reassign(session: &RequestContext, partition_index: i32, replicas: Option<Vec<i32>>) -> i16 {
    let partitions =
        vec![message!(replicas::AlterPartitionReassignmentsRequestReassignablePartition { partition_index, replicas })];
    let topics =
        vec![message!(replicas::AlterPartitionReassignmentsRequestReassignableTopic { name: "t".into(), partitions })];
    let response = run(alter_partition_reassignments(
        session,
        message!(replicas::AlterPartitionReassignmentsRequest { topics }),
        1,
    ));
    response.expect("a response").responses[0].partitions[0].error_code
}

fn quorum_of(session: &RequestContext, topic: &str) -> quorum::DescribeQuorumResponse<'static> {
    let partitions = vec![quorum::DescribeQuorumRequestPartitionData::default()];
    let topics = vec![message!(quorum::DescribeQuorumRequestTopicData { topic_name: topic.into(), partitions })];
    run(describe_quorum(session, message!(quorum::DescribeQuorumRequest { topics }), 2)).expect("a response")
}

/// Returns the error code of the request, and the number of results.
fn update(session: &RequestContext, feature: &str, max_version_level: i16, upgrade_type: i8) -> (i16, usize) {
    let update = message!(quorum::UpdateFeaturesRequestFeatureUpdateKey {
        feature: feature.into(),
        max_version_level,
        upgrade_type
    });
    let request = message!(quorum::UpdateFeaturesRequest { feature_updates: vec![update] });
    let response = run(update_features(session, request, 1)).expect("a response");
    (response.error_code, response.results.len())
}

#[test]
fn admin_apis_need_describe_or_alter_on_cluster() {
    let codes = |allowed| {
        let broker = broker(Some(allowed));
        let session = RequestContext::for_test(&broker);
        [
            run(describe_log_dirs(&session, Default::default(), 4)).unwrap().error_code,
            run(list_partition_reassignments(&session, Default::default(), 0)).unwrap().error_code,
            quorum_of(&session, "__cluster_metadata").error_code,
            move_replica(&session, "/data", "t", 0),
            elect(&session, 0, None).0,
            reassign(&session, 0, Some(vec![0])),
            update(&session, "group.version", 1, 1).0,
        ]
    };
    assert_eq!(codes(Operation::Create), [31; 7]);
    assert_eq!(codes(Operation::Describe), [0, 0, 0, 31, 31, 31, 31]);
    assert_eq!(codes(Operation::Alter), [0; 7]);
}

#[test]
fn log_dir_reports_stored_bytes_and_accepts_no_other_directory() {
    let broker = broker(None);
    let session = RequestContext::for_test(&broker);
    broker.topic("t").open().unwrap().producer().unwrap().produce(Record::new(&[7; 1000])).unwrap();
    let sizes = |partitions: Option<Vec<i32>>| {
        let topics = partitions.map(|partitions| {
            vec![message!(dirs::DescribeLogDirsRequestDescribableLogDirTopic { topic: "t".into(), partitions })]
        });
        let response = run(describe_log_dirs(&session, message!(dirs::DescribeLogDirsRequest { topics }), 4)).unwrap();
        assert_eq!((response.results.len(), &*response.results[0].log_dir), (1, "/data"));
        let partitions = response.results[0].topics.iter().flat_map(|topic| &topic.partitions);
        partitions.map(|partition| partition.partition_size).collect::<Vec<_>>()
    };
    let mut all = sizes(None);
    assert_eq!(sizes(Some(vec![1, 2])), all[1..]);
    all.sort_unstable();
    assert!(matches!(all[..], [0, 1061..1200]), "{all:?}");
    let moves = [("/data", "t", 1), ("/other", "t", 1), ("/data", "t", 2), ("/data", "u", 0)];
    assert_eq!(moves.map(|(path, name, partition)| move_replica(&session, path, name, partition)), [0, 57, 3, 3]);
}

/// Kafka lists every topic to a client that may describe the cluster.
#[test]
fn log_dir_omits_topics_that_the_acls_hide() {
    let broker = broker(None);
    let session = RequestContext::for_test(&broker);
    let topics_after_allowing = |resource| {
        broker.acls().add([Acl::allow(Principal::anonymous(), Operation::Describe, resource)]).unwrap();
        let request = message!(dirs::DescribeLogDirsRequest { topics: None });
        run(describe_log_dirs(&session, request, 4)).unwrap().results[0].topics.len()
    };
    assert_eq!([Resource::CLUSTER, Resource::topic("t")].map(topics_after_allowing), [0, 1]);
}

#[test]
fn standalone_broker_needs_no_election_or_reassignment() {
    let broker = broker(None);
    let session = RequestContext::for_test(&broker);
    assert_eq!(elect(&session, 0, Some(vec![0, 2, -1])), (0, vec![84, 3, 3]));
    assert_eq!(elect(&session, 1, Some(vec![1])), (0, vec![84]));
    assert_eq!(elect(&session, 0, None), (0, vec![]));
    assert_eq!(elect(&session, 2, Some(vec![0])), (42, vec![42]));
    let targets = [Some(vec![0]), None, Some(vec![]), Some(vec![1]), Some(vec![0, 0])];
    assert_eq!(targets.map(|replicas| reassign(&session, 0, replicas)), [0, 85, 39, 39, 39]);
    assert_eq!(reassign(&session, 2, None), 3);
    assert_eq!(run(list_partition_reassignments(&session, Default::default(), 0)).unwrap().topics, []);
}

#[test]
fn standalone_broker_is_only_voter() {
    let broker = broker(None);
    let session = RequestContext::for_test(&broker);
    let response = quorum_of(&session, "__cluster_metadata");
    let log = &response.topics[0].partitions[0];
    assert_eq!(
        (log.error_code, log.leader_id, log.current_voters.len(), response.nodes[0].listeners[0].port),
        (0, 0, 1, 9092)
    );
    assert_eq!(quorum_of(&session, "t").topics[0].partitions[0].error_code, 3);
}

#[test]
fn features_can_be_updated_only_to_their_finalized_level() {
    let broker = broker(None);
    let session = RequestContext::for_test(&broker);
    let ask = |name: &str| {
        let (client_software_name, client_software_version) = (name.into(), "4.3.0-rc1".into());
        run(api_versions(
            &session,
            ApiVersionsRequest { client_software_name, client_software_version, ..Default::default() },
            4,
        ))
        .unwrap()
    };
    assert_eq!(["a", "", "a b", "a-"].map(|name| ask(name).error_code), [0, 42, 42, 42]);
    let response = ask("apache-kafka-java");
    let levels: Vec<_> = response.finalized_features.iter().map(|key| (&*key.name, key.max_version_level)).collect();
    assert_eq!(
        levels,
        [("group.version", 1), ("metadata.version", 30), ("share.version", 1), ("transaction.version", 1)]
    );
    // librdkafka 2.0 cannot parse the response if only some of the three fields are there.
    assert_eq!((response.supported_features.len(), response.finalized_features_epoch), (4, 0));
    for (name, level) in levels {
        let updates = [(level, 1), (level + 1, 1), (level - 1, 2), (level, 0)];
        assert_eq!(
            updates.map(|(level, kind)| update(&session, name, level, kind)),
            [(0, 1), (95, 0), (95, 0), (95, 0)]
        );
    }
    assert_eq!((update(&session, "streams.version", 0, 2), update(&session, "other", 1, 1)), ((0, 1), (95, 0)));
}

#[test]
fn topic_id_takes_precedence_over_name_from_version_12() {
    let broker = broker(None);
    let (session, id) = (RequestContext::for_test(&broker), broker.topic("t").open().unwrap().id().0.to_be_bytes());
    let ask = |topics: &[([u8; 16], &'static str)], version| {
        let topics = topics
            .iter()
            .map(|(id, name)| message!(meta::MetadataRequestTopic { topic_id: *id, name: Some((*name).into()) }));
        let response =
            run(metadata(&session, message!(meta::MetadataRequest { topics: Some(topics.collect()) }), version));
        response.unwrap().topics.into_iter().map(|topic| (topic.error_code, topic.name)).collect::<Vec<_>>()
    };
    let topics = [(id, ""), (id, ""), ([9; 16], "t"), ([9; 16], ""), ([0; 16], "u")];
    assert_eq!(ask(&topics, 12), [(0, Some("t".into())), (100, None)]);
    assert_eq!(ask(&[(id, "t")], 11), [(42, Some("t".into()))]);
}

#[test]
fn cursor_must_name_requested_topic_and_valid_partition() {
    let broker = broker(None);
    let ask = |(name, partition_index): (&str, i32)| {
        let cursor = Some(message!(meta::Cursor { topic_name: name.into(), partition_index }));
        let topics = vec![message!(meta::TopicRequest { name: "t".into() })];
        let request = message!(meta::DescribeTopicPartitionsRequest { topics, cursor });
        run(describe_topic_partitions(&RequestContext::for_test(&broker), request, 0)).unwrap().topics[0].error_code
    };
    assert_eq!([("t", 1), ("t", -1), ("a", 0)].map(ask), [0, 42, 42]);
}

#[test]
fn fetch_ignores_session_id_of_full_request_and_reads_last_duplicate() {
    let broker = broker(None);
    let session = RequestContext::for_test(&broker);
    let ask = |session_id, session_epoch| {
        let request = FetchRequest { session_id, session_epoch, ..fetch_from("t", &[(0, 5), (1, 0), (0, 0)]) };
        let response = run(fetch(&session, request, 12)).unwrap();
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        (response.error_code, partitions.map(|partition| partition.error_code).collect::<Vec<_>>())
    };
    for (id, epoch) in [(0, 0), (0, -1), (7, 0), (7, -1)] {
        assert_eq!(ask(id, epoch), (0, vec![0, 0]));
    }
    assert_eq!([ask(7, 1), ask(0, 1)], [(70, vec![]), (70, vec![])]);
}

#[test]
fn cluster_action_permits_epoch_lookup_but_no_follower_fetch() {
    let codes = |allowed| {
        let broker = broker(Some(allowed));
        let session = RequestContext::for_test(&broker);
        let fetched = run(fetch(&session, FetchRequest { replica_id: 1, ..fetch_from("t", &[(0, 0)]) }, 12)).unwrap();
        let topics =
            vec![message!(offsets::OffsetForLeaderTopic { topic: "t".into(), partitions: vec![Default::default()] })];
        let ended =
            run(offset_for_leader_epoch(&session, message!(offsets::OffsetForLeaderEpochRequest { topics }), 4))
                .unwrap();
        (fetched.responses[0].partitions[0].error_code, ended.topics[0].partitions[0].error_code)
    };
    assert_eq!([Operation::Describe, Operation::ClusterAction].map(codes), [(29, 29), (6, 0)]);
}

#[test]
fn list_offsets_checks_version_duplicates_and_name() {
    let broker = broker(None);
    let codes = |name: &str, timestamps: &[i64], version| {
        let partitions =
            timestamps.iter().map(|timestamp| message!(offsets::ListOffsetsPartition { timestamp: *timestamp }));
        let topics = vec![message!(offsets::ListOffsetsTopic { name: name.into(), partitions: partitions.collect() })];
        let request = message!(offsets::ListOffsetsRequest { replica_id: -1, topics });
        let response = run(list_offsets(&RequestContext::for_test(&broker), request, version)).unwrap();
        response.topics[0].partitions.iter().map(|partition| partition.error_code).collect::<Vec<_>>()
    };
    for (timestamp, version) in [(-3, 7), (-4, 8), (-5, 9), (-6, 11)] {
        assert_eq!([codes("t", &[timestamp], version - 1), codes("t", &[timestamp], version)], [[35], [0]]);
    }
    assert_eq!([codes("t", &[-1, -2], 7), codes("a b", &[-1], 7), codes("", &[-1], 7)], [[42], [3], [3]]);
}

#[test]
fn delete_records_needs_delete_policy() {
    let broker = broker(None);
    let code = |(name, cleanup_policy): (&str, CleanupPolicy)| {
        broker.topic(name).config(TopicConfig { cleanup_policy, ..TopicConfig::default() }).create().unwrap();
        let topics =
            vec![message!(offsets::DeleteRecordsTopic { name: name.into(), partitions: vec![Default::default()] })];
        let response = run(delete_records(
            &RequestContext::for_test(&broker),
            message!(offsets::DeleteRecordsRequest { topics }),
            2,
        ));
        response.unwrap().topics[0].partitions[0].error_code
    };
    assert_eq!([("a", CleanupPolicy::Compact), ("b", CleanupPolicy::CompactAndDelete)].map(code), [44, 0]);
}

#[test]
fn acl_filter_for_delegation_tokens_matches_nothing() {
    let broker = broker(Some(Operation::Describe));
    let describe = |(resource_type_filter, operation)| {
        let request = message!(acls::DescribeAclsRequest {
            resource_type_filter,
            resource_name_filter: None,
            pattern_type_filter: 1,
            principal_filter: None,
            host_filter: None,
            operation,
            permission_type: 1,
        });
        let response = run(describe_acls(&RequestContext::for_test(&broker), request, 3)).unwrap();
        (response.error_code, response.resources.len())
    };
    assert_eq!([(1, 1), (6, 1), (7, 1), (1, 13), (8, 1)].map(describe), [(0, 1), (0, 0), (0, 0), (0, 0), (42, 0)]);
}
