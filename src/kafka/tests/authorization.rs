//! Sends each request with all of its required permissions, and then with each one missing.
//!
//! The tests guard against a handler that skips a check, or that requires a permission which Kafka does not.

use std::borrow::Cow;
use std::fmt::Debug;
use std::future::Future;

use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::{Start, TopicConfig};
use crate::platform::fs::Simulated;

use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::handlers::{
    acls as acl_handlers, classic_group as group_handlers, configs as config_handlers,
    consumer_group as modern_handlers, fetch as fetch_handlers, group_admin as admin_handlers, init_producer_id,
    list_offsets as offset_handlers, metadata as metadata_handlers, offset_commit, produce as produce_handlers,
    topics as topic_handlers, transactions as transaction_handlers, unregister_broker,
};
use crate::wire::protocol::messages::{
    acls, configs, consumer_groups, fetch, group_admin, group_offsets, groups, metadata, offsets, produce, producers,
    topics, transactions,
};

type Need = (Operation, Resource<'static>);

/// Kafka's authorization error codes for a topic, a group, the cluster and a transactional ID.
const CODES: [i16; 4] = [29, 30, 31, 53];

fn response_text<T: Debug>(answer: impl Future<Output = Option<T>>) -> String {
    format!("{:?}", run(answer).expect("an answer"))
}

fn text(name: &str) -> Cow<'_, str> {
    Cow::Borrowed(name)
}

fn topic() -> Resource<'static> {
    Resource::topic("orders")
}

fn group() -> Resource<'static> {
    Resource::group("billing")
}

fn transaction() -> Resource<'static> {
    Resource::transactional_id("loader")
}

/// Creates a broker with a topic and a group, and grants the client the `allowed` permissions.
fn broker(allowed: &[Need]) -> Broker {
    // The simulated file system starts no threads, so no request has to wait.
    let builder = Broker::builder().fs(Simulated::new(1)).data_dir("/data").min_free_bytes(0);
    let broker = builder.deny_by_default().open().expect("opens");
    broker.topic("orders").create().expect("new");
    broker.group("billing").reset(Start::Earliest, ["orders"]).expect("ours");
    let acls =
        allowed.iter().map(|(operation, resource)| Acl::allow(Principal::anonymous(), *operation, resource.clone()));
    broker.acls().add(acls).expect("added");
    broker
}

/// A request and the permissions that it requires.
struct Case {
    name: &'static str,
    needs: Vec<Need>,
    ask: fn(&RequestContext) -> String,
}

/// Builds test cases from lines of the form `handler, Request { fields }, version, needs`.
macro_rules! cases {
    ($($handler:path, $message:ident::$request:ident { $($field:ident: $value:expr),* $(,)? }, $version:literal,
        [$(($operation:ident, $resource:expr)),*];)*) => {
        vec![$(Case {
            name: stringify!($handler),
            needs: vec![$((Operation::$operation, $resource)),*],
            ask: |session| {
                let request = $message::$request { $($field: $value,)* ..Default::default() };
                response_text($handler(session, request, $version))
            },
        }),*]
    };
}

fn cases() -> Vec<Case> {
    cases! {
        produce_handlers::produce, produce::ProduceRequest { acks: -1, topic_data: vec![produce::TopicProduceData {
            name: text("orders"),
            partition_data: vec![produce::PartitionProduceData::default()],
            ..Default::default()
        }] }, 9, [(Write, topic())];
        fetch_handlers::fetch, fetch::FetchRequest { topics: vec![fetch::FetchTopic {
            topic: text("orders"),
            partitions: vec![fetch::FetchPartition::default()],
            ..Default::default()
        }] }, 11, [(Read, topic())];
        offset_handlers::list_offsets, offsets::ListOffsetsRequest { topics: vec![offsets::ListOffsetsTopic {
            name: text("orders"),
            partitions: vec![offsets::ListOffsetsPartition::default()],
            ..Default::default()
        }] }, 7, [(Describe, topic())];
        offset_handlers::offset_for_leader_epoch, offsets::OffsetForLeaderEpochRequest {
            topics: vec![offsets::OffsetForLeaderTopic {
                topic: text("orders"),
                partitions: vec![offsets::OffsetForLeaderPartition::default()],
                ..Default::default()
            }],
        }, 4, [(Describe, topic())];
        offset_handlers::delete_records, offsets::DeleteRecordsRequest { topics: vec![offsets::DeleteRecordsTopic {
            name: text("orders"),
            partitions: vec![offsets::DeleteRecordsPartition::default()],
            ..Default::default()
        }] }, 2, [(Delete, topic())];
        metadata_handlers::metadata, metadata::MetadataRequest {
            topics: Some(vec![metadata::MetadataRequestTopic { name: Some(text("orders")), ..Default::default() }]),
        }, 9, [(Describe, topic())];
        metadata_handlers::describe_topic_partitions, metadata::DescribeTopicPartitionsRequest {
            topics: vec![metadata::TopicRequest { name: text("orders"), ..Default::default() }],
        }, 0, [(Describe, topic())];
        topic_handlers::create_topics, topics::CreateTopicsRequest { topics: vec![topics::CreatableTopic {
            name: text("invoices"),
            num_partitions: 1,
            replication_factor: 1,
            ..Default::default()
        }] }, 7, [(Create, Resource::topic("invoices")), (DescribeConfigs, Resource::topic("invoices"))];
        topic_handlers::delete_topics, topics::DeleteTopicsRequest { topics: vec![topics::DeleteTopicState {
            name: Some(text("orders")),
            ..Default::default()
        }] }, 6, [(Delete, topic())];
        topic_handlers::create_partitions, topics::CreatePartitionsRequest { topics: vec![topics::CreatePartitionsTopic {
            name: text("orders"),
            count: 2,
            ..Default::default()
        }] }, 3, [(Alter, topic())];
        config_handlers::describe_configs, configs::DescribeConfigsRequest {
            resources: vec![configs::DescribeConfigsResource {
                resource_type: 2,
                resource_name: text("orders"),
                ..Default::default()
            }],
        }, 4, [(DescribeConfigs, topic())];
        config_handlers::describe_configs, configs::DescribeConfigsRequest {
            resources: vec![configs::DescribeConfigsResource {
                resource_type: 4,
                resource_name: text("0"),
                ..Default::default()
            }],
        }, 4, [(DescribeConfigs, Resource::CLUSTER)];
        config_handlers::alter_configs, configs::AlterConfigsRequest {
            resources: vec![configs::AlterConfigsResource {
                resource_type: 2,
                resource_name: text("orders"),
                ..Default::default()
            }],
        }, 2, [(AlterConfigs, topic())];
        config_handlers::incremental_alter_configs, configs::IncrementalAlterConfigsRequest {
            resources: vec![configs::IncrementalAlterConfigsResource {
                resource_type: 2,
                resource_name: text("orders"),
                ..Default::default()
            }],
        }, 1, [(AlterConfigs, topic())];
        offset_commit::offset_commit, group_offsets::OffsetCommitRequest {
            group_id: text("billing"),
            topics: vec![group_offsets::OffsetCommitRequestTopic {
                name: text("orders"),
                partitions: vec![group_offsets::OffsetCommitRequestPartition::default()],
                ..Default::default()
            }],
        }, 8, [(Read, group()), (Read, topic())];
        offset_commit::offset_fetch, group_offsets::OffsetFetchRequest {
            groups: vec![group_offsets::OffsetFetchRequestGroup {
                group_id: text("billing"),
                topics: Some(vec![group_offsets::OffsetFetchRequestTopics {
                    name: text("orders"),
                    partition_indexes: vec![0],
                    ..Default::default()
                }]),
                ..Default::default()
            }],
        }, 8, [(Describe, group()), (Describe, topic())];
        group_handlers::find_coordinator, groups::FindCoordinatorRequest { key: text("billing") }, 3,
            [(Describe, group())];
        group_handlers::find_coordinator, groups::FindCoordinatorRequest {
            key_type: 1,
            coordinator_keys: vec![text("loader")],
        }, 4, [(Describe, transaction())];
        group_handlers::join_group, groups::JoinGroupRequest {
            group_id: text("billing"),
            session_timeout_ms: 10_000,
            protocol_type: text("consumer"),
            protocols: vec![groups::JoinGroupRequestProtocol { name: text("range"), ..Default::default() }],
        }, 4, [(Read, group())];
        group_handlers::sync_group, groups::SyncGroupRequest { group_id: text("billing") }, 4, [(Read, group())];
        group_handlers::heartbeat, groups::HeartbeatRequest { group_id: text("billing") }, 4, [(Read, group())];
        group_handlers::leave_group, groups::LeaveGroupRequest { group_id: text("billing") }, 5, [(Read, group())];
        offset_commit::offset_delete, group_offsets::OffsetDeleteRequest {
            group_id: text("billing"),
            topics: vec![group_offsets::OffsetDeleteRequestTopic {
                name: text("orders"),
                partitions: vec![group_offsets::OffsetDeleteRequestPartition::default()],
                ..Default::default()
            }],
        }, 0, [(Delete, group()), (Read, topic())];
        modern_handlers::consumer_group_heartbeat, groups::ConsumerGroupHeartbeatRequest {
            group_id: text("billing"),
            rebalance_timeout_ms: 1000,
            subscribed_topic_names: Some(vec![text("orders")]),
            topic_partitions: Some(Vec::new()),
        }, 1, [(Read, group()), (Describe, topic())];
        modern_handlers::consumer_group_describe, consumer_groups::ConsumerGroupDescribeRequest {
            group_ids: vec![text("billing")],
        }, 1, [(Describe, group())];
        admin_handlers::describe_groups, group_admin::DescribeGroupsRequest { groups: vec![text("billing")] }, 6,
            [(Describe, group())];
        admin_handlers::delete_groups, group_admin::DeleteGroupsRequest { groups_names: vec![text("billing")] }, 2,
            [(Delete, group())];
        init_producer_id::init_producer_id, producers::InitProducerIdRequest {
            transactional_id: Some(text("loader")),
            transaction_timeout_ms: 1000,
            producer_id: -1,
            producer_epoch: -1,
        }, 4, [(Write, transaction())];
        init_producer_id::init_producer_id, producers::InitProducerIdRequest { transactional_id: None }, 4,
            [(Write, topic())];
        init_producer_id::init_producer_id, producers::InitProducerIdRequest { transactional_id: None }, 4,
            [(IdempotentWrite, Resource::CLUSTER)];
        transaction_handlers::add_partitions_to_txn, transactions::AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: text("loader"),
            v3_and_below_topics: vec![transactions::AddPartitionsToTxnTopic {
                name: text("orders"),
                partitions: vec![0],
                ..Default::default()
            }],
        }, 3, [(Write, transaction()), (Write, topic())];
        transaction_handlers::add_offsets_to_txn, transactions::AddOffsetsToTxnRequest {
            transactional_id: text("loader"),
            group_id: text("billing"),
        }, 3, [(Write, transaction()), (Read, group())];
        transaction_handlers::txn_offset_commit, transactions::TxnOffsetCommitRequest {
            transactional_id: text("loader"),
            group_id: text("billing"),
            topics: vec![transactions::TxnOffsetCommitRequestTopic {
                name: text("orders"),
                partitions: vec![transactions::TxnOffsetCommitRequestPartition::default()],
                ..Default::default()
            }],
        }, 3, [(Write, transaction()), (Read, group()), (Read, topic())];
        transaction_handlers::end_txn, transactions::EndTxnRequest { transactional_id: text("loader") }, 3,
            [(Write, transaction())];
        unregister_broker::unregister_broker, metadata::UnregisterBrokerRequest { broker_id: 1 }, 0,
            [(Alter, Resource::CLUSTER)];
        acl_handlers::describe_acls, acls::DescribeAclsRequest {
            resource_type_filter: 1,
            operation: 1,
            permission_type: 1,
        }, 3, [(Describe, Resource::CLUSTER)];
        acl_handlers::create_acls, acls::CreateAclsRequest { creations: vec![acls::AclCreation::default()] }, 3,
            [(Alter, Resource::CLUSTER)];
        acl_handlers::delete_acls, acls::DeleteAclsRequest { filters: vec![acls::DeleteAclsFilter::default()] }, 3,
            [(Alter, Resource::CLUSTER)];
    }
}

fn denials(answer: &str) -> Vec<i16> {
    CODES.into_iter().filter(|code| answer.contains(&format!("error_code: {code},"))).collect()
}

#[test]
fn each_request_needs_exactly_its_permissions() {
    for Case { name, needs, ask } in cases() {
        let answer = ask(&RequestContext::for_test(&broker(&needs)));
        assert!(denials(&answer).is_empty(), "{name} with all that it needs: {answer}");
        for missing in 0..needs.len() {
            let mut some = needs.clone();
            let (operation, resource) = some.remove(missing);
            let answer = ask(&RequestContext::for_test(&broker(&some)));
            assert!(!denials(&answer).is_empty(), "{name} without {operation} on {resource}: {answer}");
        }
    }
}

#[test]
fn lists_omit_resources_without_describe_permission() {
    let broker = broker(&[(Operation::Describe, topic()), (Operation::Describe, group())]);
    broker.topic("salaries").create().expect("new");
    for group in ["billing", "payroll"] {
        let offset = |topic: &str| broker.group(group).reset(Start::Earliest, [topic]).map(drop);
        offset("orders").and_then(|()| offset("salaries")).expect("ours");
    }
    let session = RequestContext::for_test(&broker);
    let all = metadata::MetadataRequest { topics: None, ..Default::default() };
    let pages = metadata::DescribeTopicPartitionsRequest::default();
    let offsets = group_offsets::OffsetFetchRequest {
        groups: vec![group_offsets::OffsetFetchRequestGroup {
            group_id: text("billing"),
            topics: None,
            ..Default::default()
        }],
        ..Default::default()
    };
    for (answer, theirs) in [
        (response_text(metadata_handlers::metadata(&session, all, 9)), "orders"),
        (response_text(metadata_handlers::describe_topic_partitions(&session, pages, 0)), "orders"),
        (response_text(offset_commit::offset_fetch(&session, offsets, 8)), "orders"),
        (response_text(admin_handlers::list_groups(&session, group_admin::ListGroupsRequest::default(), 5)), "billing"),
    ] {
        assert!(answer.contains(theirs), "{answer}");
        assert!(!answer.contains("salaries") && !answer.contains("payroll"), "{answer}");
        assert!(denials(&answer).is_empty(), "{answer}");
    }
}

#[test]
fn group_description_omits_unauthorized_topics() {
    for (allowed, is_told) in [(vec![], false), (vec![(Operation::Describe, topic())], true)] {
        let broker = broker(&[vec![(Operation::Describe, group())], allowed].concat());
        let _member = broker.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("ours");
        let session = RequestContext::for_test(&broker);
        let request = group_admin::DescribeGroupsRequest { groups: vec![text("billing")], ..Default::default() };
        let answer = run(admin_handlers::describe_groups(&session, request, 5)).expect("an answer");
        let member = &answer.groups[0].members[0];
        for bytes in [&member.member_metadata, &member.member_assignment] {
            assert_eq!(bytes.windows(6).any(|part| part == b"orders"), is_told, "{bytes:?}");
        }
    }
}

#[test]
fn denied_topic_does_not_reveal_its_existence() {
    let answer = |broker: &Broker| {
        let asked = metadata::MetadataRequestTopic { name: Some(text("orders")), ..Default::default() };
        let request = metadata::MetadataRequest { topics: Some(vec![asked]), ..Default::default() };
        run(metadata_handlers::metadata(&RequestContext::for_test(broker), request, 9)).expect("an answer").topics
    };
    let there = broker(&[]);
    let not_there = Broker::builder().in_memory().deny_by_default().create_topics_on_demand(TopicConfig::default());
    let not_there = not_there.open().expect("opens");
    assert_eq!(answer(&there), answer(&not_there));
    assert!(not_there.topics().expect("known").is_empty(), "and nothing was made");
}

#[test]
fn authorized_operations_reflect_acls() {
    let broker = broker(&[(Operation::Read, topic()), (Operation::Alter, Resource::CLUSTER)]);
    let request = metadata::MetadataRequest {
        topics: None,
        include_topic_authorized_operations: true,
        include_cluster_authorized_operations: true,
        ..Default::default()
    };
    let response = run(metadata_handlers::metadata(&RequestContext::for_test(&broker), request, 9)).expect("an answer");
    assert_eq!(response.topics[0].topic_authorized_operations, 1 << 3 | 1 << 8, "read, and so describe");
    assert_eq!(response.cluster_authorized_operations, 1 << 7 | 1 << 8, "alter, and so describe");
}

fn creation(name: &str, host: &'static str) -> acls::AclCreation<'static> {
    acls::AclCreation {
        resource_type: 2,
        resource_name: name.to_owned().into(),
        resource_pattern_type: 4,
        principal: text("User:alice"),
        host: text(host),
        operation: 3,
        permission_type: 3,
        ..Default::default()
    }
}

fn create(session: &RequestContext, creations: Vec<acls::AclCreation<'_>>) -> Vec<i16> {
    let request = acls::CreateAclsRequest { creations, ..Default::default() };
    let created = run(acl_handlers::create_acls(session, request, 3)).expect("an answer");
    created.results.iter().map(|result| result.error_code).collect()
}

#[test]
fn admin_clients_add_find_and_remove_acls() {
    let broker = broker(&[(Operation::Alter, Resource::CLUSTER)]);
    let session = RequestContext::for_test(&broker);
    let unknown_operation = acls::AclCreation { operation: 99, ..creation("a", "*") };
    let no_principal = acls::AclCreation { principal: text("alice"), ..creation("a", "*") };
    let another_cluster = acls::AclCreation { resource_type: 4, ..creation("a", "*") };
    let wanted = vec![
        creation("orders-", "*"),
        creation("", "*"),
        creation("orders", "10.0.0.7"),
        creation("orders", "somewhere"),
        unknown_operation,
        no_principal,
        another_cluster,
    ];
    assert_eq!(create(&session, wanted), [0, 42, 0, 42, 42, 42, 42]);
    assert_eq!(broker.acls().list().expect("ours").len(), 3);

    let find = |name: Option<&'static str>, pattern_type: i8| {
        let request = acls::DescribeAclsRequest {
            resource_type_filter: 2,
            resource_name_filter: name.map(text),
            pattern_type_filter: pattern_type,
            principal_filter: None,
            host_filter: None,
            operation: 1,
            permission_type: 1,
            ..Default::default()
        };
        let found = run(acl_handlers::describe_acls(&session, request, 3)).expect("an answer");
        assert_eq!(found.error_code, 0);
        found.resources.into_iter().map(|resource| resource.resource_name.into_owned()).collect::<Vec<_>>()
    };
    assert_eq!(find(None, 1), ["orders", "orders-"]);
    assert_eq!(find(Some("orders-eu"), 2), ["orders", "orders-"], "the patterns that match the name");
    assert_eq!(find(Some("orders-eu"), 1), [""; 0], "none has that name");
    assert_eq!(find(Some("orders"), 4), ["orders"]);
    assert_eq!(find(Some("orders"), 3), [""; 0], "it is no literal one");

    let filter = acls::DeleteAclsFilter {
        resource_type_filter: 1,
        resource_name_filter: None,
        pattern_type_filter: 1,
        principal_filter: None,
        host_filter: Some(text("10.0.0.7")),
        operation: 1,
        permission_type: 1,
        ..Default::default()
    };
    let request = acls::DeleteAclsRequest { filters: vec![filter], ..Default::default() };
    let deleted = run(acl_handlers::delete_acls(&session, request, 3)).expect("an answer");
    assert_eq!(deleted.filter_results[0].matching_acls.len(), 1);
    assert_eq!(find(None, 1), ["orders-"]);
}

#[test]
fn only_super_user_creates_first_acl_remotely() {
    // Otherwise the first client to connect could lock out all others.
    let broker = Broker::in_memory().expect("opens");
    assert_eq!(create(&RequestContext::for_test(&broker), vec![creation("orders", "*")]), [54]);
    assert!(broker.acls().list().expect("ours").is_empty());

    let broker = Broker::builder().in_memory().super_users([Principal::anonymous()]).open().expect("opens");
    assert_eq!(create(&RequestContext::for_test(&broker), vec![creation("orders", "*")]), [0]);
}
