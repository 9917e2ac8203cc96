//! Kafka messages for share group membership and offsets (KIP-932).

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A ShareGroupHeartbeat request, which joins, stays in or leaves a share group. A null field means "unchanged".
    struct ShareGroupHeartbeatRequest: 76, 1..=1, flexible 0 {
        group_id: Cow<'a, str>,
        member_id: Cow<'a, str>,
        member_epoch: i32,
        rack_id: Option<Cow<'a, str>> = None,
        subscribed_topic_names: Option<Vec<Cow<'a, str>>> = None,
    }

    /// The response to a [`ShareGroupHeartbeatRequest`].
    struct ShareGroupHeartbeatResponse: 76, 1..=1, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        member_id: Option<Cow<'a, str>> = None,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<Assignment<'a>> = None,
    }

    /// A member's partition assignment in [`ShareGroupHeartbeatResponse`].
    struct Assignment {
        topic_partitions: Vec<TopicPartitions<'a>>,
    }

    /// Partitions of one topic in [`ShareGroupHeartbeatResponse`].
    struct TopicPartitions {
        topic_id: [u8; 16],
        partitions: Vec<i32>,
    }

    /// A DescribeShareGroupOffsets request, which reads the start offsets of share groups.
    struct DescribeShareGroupOffsetsRequest: 90, 0..=1, flexible 0 {
        groups: Vec<DescribeShareGroupOffsetsRequestGroup<'a>>,
    }

    /// The entry for one group in [`DescribeShareGroupOffsetsRequest`].
    struct DescribeShareGroupOffsetsRequestGroup {
        group_id: Cow<'a, str>,
        topics: Option<Vec<DescribeShareGroupOffsetsRequestTopic<'a>>>,
    }

    /// Partitions of one topic in [`DescribeShareGroupOffsetsRequest`].
    struct DescribeShareGroupOffsetsRequestTopic {
        topic_name: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// The response to a [`DescribeShareGroupOffsetsRequest`].
    struct DescribeShareGroupOffsetsResponse: 90, 0..=1, flexible 0 {
        throttle_time_ms: i32,
        groups: Vec<DescribeShareGroupOffsetsResponseGroup<'a>>,
    }

    /// The entry for one group in [`DescribeShareGroupOffsetsResponse`].
    struct DescribeShareGroupOffsetsResponseGroup {
        group_id: Cow<'a, str>,
        topics: Vec<DescribeShareGroupOffsetsResponseTopic<'a>>,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }

    /// The entry for one topic in [`DescribeShareGroupOffsetsResponse`].
    struct DescribeShareGroupOffsetsResponseTopic {
        topic_name: Cow<'a, str>,
        topic_id: [u8; 16],
        partitions: Vec<DescribeShareGroupOffsetsResponsePartition<'a>>,
    }

    /// One partition's start offset in a [`DescribeShareGroupOffsetsResponse`]. The group has finished all records
    /// below that offset.
    struct DescribeShareGroupOffsetsResponsePartition {
        partition_index: i32,
        start_offset: i64,
        leader_epoch: i32,
        lag: i64 [1..] = -1,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }

    /// An AlterShareGroupOffsets request, which sets the start offsets of a share group.
    struct AlterShareGroupOffsetsRequest: 91, 0..=0, flexible 0 {
        group_id: Cow<'a, str>,
        topics: Vec<AlterShareGroupOffsetsRequestTopic<'a>>,
    }

    /// The entry for one topic in [`AlterShareGroupOffsetsRequest`].
    struct AlterShareGroupOffsetsRequestTopic {
        topic_name: Cow<'a, str>,
        partitions: Vec<AlterShareGroupOffsetsRequestPartition<'a>>,
    }

    /// The entry for one partition in [`AlterShareGroupOffsetsRequest`].
    struct AlterShareGroupOffsetsRequestPartition {
        partition_index: i32,
        start_offset: i64,
    }

    /// The response to an [`AlterShareGroupOffsetsRequest`].
    struct AlterShareGroupOffsetsResponse: 91, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        responses: Vec<AlterShareGroupOffsetsResponseTopic<'a>>,
    }

    /// The entry for one topic in [`AlterShareGroupOffsetsResponse`].
    struct AlterShareGroupOffsetsResponseTopic {
        topic_name: Cow<'a, str>,
        topic_id: [u8; 16],
        partitions: Vec<AlterShareGroupOffsetsResponsePartition<'a>>,
    }

    /// The entry for one partition in [`AlterShareGroupOffsetsResponse`].
    struct AlterShareGroupOffsetsResponsePartition {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }

    /// A DeleteShareGroupOffsets request, which deletes a share group's offsets for topics.
    struct DeleteShareGroupOffsetsRequest: 92, 0..=0, flexible 0 {
        group_id: Cow<'a, str>,
        topics: Vec<DeleteShareGroupOffsetsRequestTopic<'a>>,
    }

    /// The entry for one topic in [`DeleteShareGroupOffsetsRequest`].
    struct DeleteShareGroupOffsetsRequestTopic {
        topic_name: Cow<'a, str>,
    }

    /// The response to a [`DeleteShareGroupOffsetsRequest`].
    struct DeleteShareGroupOffsetsResponse: 92, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        responses: Vec<DeleteShareGroupOffsetsResponseTopic<'a>>,
    }

    /// The entry for one topic in [`DeleteShareGroupOffsetsResponse`].
    struct DeleteShareGroupOffsetsResponseTopic {
        topic_name: Cow<'a, str>,
        topic_id: [u8; 16],
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
    }
}
