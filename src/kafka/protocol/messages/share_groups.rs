//! Share groups (KIP-932): many consumers of one partition, each record acked by itself.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A member of a share group joins, lives or leaves. Null means "as before".
    struct ShareGroupHeartbeatRequest: 76, 1..=1, flexible 0 {
        group_id: Cow<'a, str>,
        member_id: Cow<'a, str>,
        member_epoch: i32,
        rack_id: Option<Cow<'a, str>> = None,
        subscribed_topic_names: Option<Vec<Cow<'a, str>>> = None,
    }

    /// What the member shall read now.
    struct ShareGroupHeartbeatResponse: 76, 1..=1, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        member_id: Option<Cow<'a, str>> = None,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<Assignment<'a>> = None,
    }

    /// A share.
    struct Assignment {
        topic_partitions: Vec<TopicPartitions<'a>>,
    }

    /// Partitions of one topic.
    struct TopicPartitions {
        topic_id: [u8; 16],
        partitions: Vec<i32>,
    }

    /// How far share groups have come.
    struct DescribeShareGroupOffsetsRequest: 90, 0..=1, flexible 0 {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup<'a>>,
    }

    /// One group.
    struct DescribeShareGroupOffsetsRequestGroup {
        group_id: Cow<'a, str>,
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic<'a>>>,
    }

    /// Partitions of one topic.
    struct DescribeShareGroupOffsetsRequestTopic {
        topic_name: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// Where they are.
    struct DescribeShareGroupOffsetsResponse: 90, 0..=1, flexible 0 {
        throttle_time_ms: i32,
        groups: Vec<DescribeShareGroupOffsetsResponseGroup<'a>>,
    }

    /// One group.
    struct DescribeShareGroupOffsetsResponseGroup {
        group_id: Cow<'a, str>,
        topics: Vec<DescribeShareGroupOffsetsResponseTopic<'a>>,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }

    /// One topic.
    struct DescribeShareGroupOffsetsResponseTopic {
        topic_name: Cow<'a, str>,
        topic_id: [u8; 16],
        partitions: Vec<DescribeShareGroupOffsetsResponsePartition<'a>>,
    }

    /// One partition: everything before the offset is settled.
    struct DescribeShareGroupOffsetsResponsePartition {
        partition_index: i32,
        start_offset: i64,
        leader_epoch: i32,
        lag: i64 [1..] = -1,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }

    /// Sets a share group to another place.
    struct AlterShareGroupOffsetsRequest: 91, 0..=0, flexible 0 {
        group_id: Cow<'a, str>,
        topics: Vec<AlterShareGroupOffsetsRequestTopic<'a>>,
    }

    /// One topic.
    struct AlterShareGroupOffsetsRequestTopic {
        topic_name: Cow<'a, str>,
        partitions: Vec<AlterShareGroupOffsetsRequestPartition<'a>>,
    }

    /// One partition.
    struct AlterShareGroupOffsetsRequestPartition {
        partition_index: i32,
        start_offset: i64,
    }

    /// What became of it.
    struct AlterShareGroupOffsetsResponse: 91, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        responses: Vec<AlterShareGroupOffsetsResponseTopic<'a>>,
    }

    /// One topic.
    struct AlterShareGroupOffsetsResponseTopic {
        topic_name: Cow<'a, str>,
        topic_id: [u8; 16],
        partitions: Vec<AlterShareGroupOffsetsResponsePartition<'a>>,
    }

    /// One partition.
    struct AlterShareGroupOffsetsResponsePartition {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }

    /// Topics that a share group shall forget.
    struct DeleteShareGroupOffsetsRequest: 92, 0..=0, flexible 0 {
        group_id: Cow<'a, str>,
        topics: Vec<DeleteShareGroupOffsetsRequestTopic<'a>>,
    }

    /// One topic.
    struct DeleteShareGroupOffsetsRequestTopic {
        topic_name: Cow<'a, str>,
    }

    /// What became of it.
    struct DeleteShareGroupOffsetsResponse: 92, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        responses: Vec<DeleteShareGroupOffsetsResponseTopic<'a>>,
    }

    /// One topic.
    struct DeleteShareGroupOffsetsResponseTopic {
        topic_name: Cow<'a, str>,
        topic_id: [u8; 16],
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }
}
