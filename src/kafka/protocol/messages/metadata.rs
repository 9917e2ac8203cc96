//! Brokers, topics, partitions and who leads them.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Which brokers and topics there are.
    struct MetadataRequest: 3, 0..=13, flexible 9 {
        /// Null for all. Version 0 has no null: there, none means all.
        topics: Option<Vec<MetadataRequestTopic<'a>>> [0.., null 1..],
        allow_auto_topic_creation: bool [4..] = true,
        include_cluster_authorized_operations: bool [8..=10],
        include_topic_authorized_operations: bool [8..],
    }

    /// A topic by its name or, since version 10, its id.
    struct MetadataRequestTopic {
        topic_id: [u8; 16] [10..],
        name: Option<Cow<'a, str>> [0.., null 10..],
    }

    /// The cluster: who is there, and which partition is whose.
    struct MetadataResponse: 3, 0..=13, flexible 9 {
        throttle_time_ms: i32 [3..],
        brokers: Vec<MetadataResponseBroker<'a>>,
        cluster_id: Option<Cow<'a, str>> [2..] = None,
        controller_id: i32 [1..] = -1,
        topics: Vec<MetadataResponseTopic<'a>>,
        cluster_authorized_operations: i32 [8..=10] = i32::MIN,
        error_code: i16 [13..],
    }

    /// A broker and its address.
    struct MetadataResponseBroker {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> [1..] = None,
    }

    /// A topic, or why there is none.
    struct MetadataResponseTopic {
        error_code: i16,
        name: Option<Cow<'a, str>> [0.., null 12..],
        topic_id: [u8; 16] [10..],
        is_internal: bool [1..],
        partitions: Vec<MetadataResponsePartition<'a>>,
        /// Bits, one for each operation; `i32::MIN` if nobody asked.
        topic_authorized_operations: i32 [8..] = i32::MIN,
    }

    /// A partition and its replicas.
    struct MetadataResponsePartition {
        error_code: i16,
        partition_index: i32,
        leader_id: i32,
        leader_epoch: i32 [7..] = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        offline_replicas: Vec<i32> [5..],
    }

    /// The cluster without its topics: an admin tool's first question.
    struct DescribeClusterRequest: 60, 0..=2, flexible 0 {
        include_cluster_authorized_operations: bool,
        endpoint_type: i8 [1..] = 1,
        include_fenced_brokers: bool [2..],
    }

    /// Who is there.
    struct DescribeClusterResponse: 60, 0..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        endpoint_type: i8 [1..] = 1,
        cluster_id: Cow<'a, str>,
        controller_id: i32 = -1,
        brokers: Vec<DescribeClusterBroker<'a>>,
        cluster_authorized_operations: i32 = i32::MIN,
    }

    /// A broker and its address.
    struct DescribeClusterBroker {
        broker_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
        is_fenced: bool [2..],
    }

    /// Has a node leave the cluster for good.
    struct UnregisterBrokerRequest: 64, 0..=0, flexible 0 {
        broker_id: i32,
    }

    /// Whether it does.
    struct UnregisterBrokerResponse: 64, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
    }

    /// Partitions of many topics, page by page.
    struct DescribeTopicPartitionsRequest: 75, 0..=0, flexible 0 {
        topics: Vec<TopicRequest<'a>>,
        response_partition_limit: i32 = 2000,
        cursor: Option<Cursor<'a>> = None,
    }

    /// A topic by its name.
    struct TopicRequest {
        name: Cow<'a, str>,
    }

    /// Where the next page begins.
    struct Cursor {
        topic_name: Cow<'a, str>,
        partition_index: i32,
    }

    /// One page.
    struct DescribeTopicPartitionsResponse: 75, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        topics: Vec<DescribeTopicPartitionsResponseTopic<'a>>,
        next_cursor: Option<Cursor<'a>> = None,
    }

    /// A topic, or why there is none.
    struct DescribeTopicPartitionsResponseTopic {
        error_code: i16,
        name: Option<Cow<'a, str>>,
        topic_id: [u8; 16],
        is_internal: bool,
        partitions: Vec<DescribeTopicPartitionsResponsePartition<'a>>,
        topic_authorized_operations: i32 = i32::MIN,
    }

    /// A partition and its replicas.
    struct DescribeTopicPartitionsResponsePartition {
        error_code: i16,
        partition_index: i32,
        leader_id: i32,
        leader_epoch: i32 = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        eligible_leader_replicas: Option<Vec<i32>> = None,
        last_known_elr: Option<Vec<i32>> = None,
        offline_replicas: Vec<i32>,
    }
}
