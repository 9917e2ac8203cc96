//! What groups have committed.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// How far a group has come.
    struct OffsetCommitRequest: 8, 2..=10, flexible 8 {
        group_id: Cow<'a, str>,
        generation_id_or_member_epoch: i32 = -1,
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> [7..] = None,
        retention_time_ms: i64 [2..=4] = -1,
        topics: Vec<OffsetCommitRequestTopic<'a>>,
    }

    /// One topic.
    struct OffsetCommitRequestTopic {
        name: Cow<'a, str> [0..=9],
        topic_id: [u8; 16] [10..],
        partitions: Vec<OffsetCommitRequestPartition<'a>>,
    }

    /// One partition: the offset to be read next.
    struct OffsetCommitRequestPartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [6..] = -1,
        committed_metadata: Option<Cow<'a, str>>,
    }

    /// What was kept.
    struct OffsetCommitResponse: 8, 2..=10, flexible 8 {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetCommitResponseTopic<'a>>,
    }

    /// One topic.
    struct OffsetCommitResponseTopic {
        name: Cow<'a, str> [0..=9],
        topic_id: [u8; 16] [10..],
        partitions: Vec<OffsetCommitResponsePartition<'a>>,
    }

    /// One partition.
    struct OffsetCommitResponsePartition {
        partition_index: i32,
        error_code: i16,
    }

    /// How far groups have come: one group, or since version 8 several.
    struct OffsetFetchRequest: 9, 1..=10, flexible 6 {
        group_id: Cow<'a, str> [0..=7],
        /// Null for all that the group has; so below.
        topics: Option<Vec<OffsetFetchRequestTopic<'a>>> [0..=7, null 2..=7],
        groups: Vec<OffsetFetchRequestGroup<'a>> [8..],
        require_stable: bool [7..],
    }

    /// Partitions of one topic.
    struct OffsetFetchRequestTopic {
        name: Cow<'a, str>,
        partition_indexes: Vec<i32>,
    }

    /// One group.
    struct OffsetFetchRequestGroup {
        group_id: Cow<'a, str>,
        member_id: Option<Cow<'a, str>> [9..] = None,
        member_epoch: i32 [9..] = -1,
        topics: Option<Vec<OffsetFetchRequestTopics<'a>>>,
    }

    /// Partitions of one topic.
    struct OffsetFetchRequestTopics {
        name: Cow<'a, str> [8..=9],
        topic_id: [u8; 16] [10..],
        partition_indexes: Vec<i32>,
    }

    /// What was committed.
    struct OffsetFetchResponse: 9, 1..=10, flexible 6 {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetFetchResponseTopic<'a>> [0..=7],
        error_code: i16 [2..=7],
        groups: Vec<OffsetFetchResponseGroup<'a>> [8..],
    }

    /// One topic.
    struct OffsetFetchResponseTopic {
        name: Cow<'a, str>,
        partitions: Vec<OffsetFetchResponsePartition<'a>>,
    }

    /// One group.
    struct OffsetFetchResponseGroup {
        group_id: Cow<'a, str>,
        topics: Vec<OffsetFetchResponseTopics<'a>>,
        error_code: i16,
    }

    /// One partition; offset -1 without an error if nothing was committed.
    struct OffsetFetchResponsePartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [5..=7] = -1,
        metadata: Option<Cow<'a, str>>,
        error_code: i16,
    }

    /// One topic.
    struct OffsetFetchResponseTopics {
        name: Cow<'a, str> [8..=9],
        topic_id: [u8; 16] [10..],
        partitions: Vec<OffsetFetchResponsePartitions<'a>>,
    }

    /// One partition, as in [`OffsetFetchResponsePartition`].
    struct OffsetFetchResponsePartitions {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 = -1,
        metadata: Option<Cow<'a, str>>,
        error_code: i16,
    }

    /// Offsets that a group shall forget.
    struct OffsetDeleteRequest: 47, 0..=0 {
        group_id: Cow<'a, str>,
        topics: Vec<OffsetDeleteRequestTopic<'a>>,
    }

    /// One topic.
    struct OffsetDeleteRequestTopic {
        name: Cow<'a, str>,
        partitions: Vec<OffsetDeleteRequestPartition<'a>>,
    }

    /// One partition.
    struct OffsetDeleteRequestPartition {
        partition_index: i32,
    }

    /// What became of them.
    struct OffsetDeleteResponse: 47, 0..=0 {
        error_code: i16,
        throttle_time_ms: i32,
        topics: Vec<OffsetDeleteResponseTopic<'a>>,
    }

    /// One topic.
    struct OffsetDeleteResponseTopic {
        name: Cow<'a, str>,
        partitions: Vec<OffsetDeleteResponsePartition<'a>>,
    }

    /// One partition.
    struct OffsetDeleteResponsePartition {
        partition_index: i32,
        error_code: i16,
    }
}
