//! Kafka messages for the committed offsets of groups.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// An OffsetCommit request, which commits a group's offsets.
    struct OffsetCommitRequest: 8, 2..=10, flexible 8 {
        group_id: Cow<'a, str>,
        generation_id_or_member_epoch: i32 = -1,
        member_id: Cow<'a, str>,
        group_instance_id: Option<Cow<'a, str>> [7..] = None,
        retention_time_ms: i64 [2..=4] = -1,
        topics: Vec<OffsetCommitRequestTopic<'a>>,
    }

    /// The entry for one topic in [`OffsetCommitRequest`].
    struct OffsetCommitRequestTopic {
        name: Cow<'a, str> [0..=9],
        topic_id: [u8; 16] [10..],
        partitions: Vec<OffsetCommitRequestPartition<'a>>,
    }

    /// The next offset to consume from one partition in [`OffsetCommitRequest`].
    struct OffsetCommitRequestPartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [6..] = -1,
        committed_metadata: Option<Cow<'a, str>>,
    }

    /// The response to an [`OffsetCommitRequest`].
    struct OffsetCommitResponse: 8, 2..=10, flexible 8 {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetCommitResponseTopic<'a>>,
    }

    /// The entry for one topic in [`OffsetCommitResponse`].
    struct OffsetCommitResponseTopic {
        name: Cow<'a, str> [0..=9],
        topic_id: [u8; 16] [10..],
        partitions: Vec<OffsetCommitResponsePartition<'a>>,
    }

    /// The entry for one partition in [`OffsetCommitResponse`].
    struct OffsetCommitResponsePartition {
        partition_index: i32,
        error_code: i16,
    }

    /// An OffsetFetch request, which reads the committed offsets of one group, or of several from version 8.
    struct OffsetFetchRequest: 9, 1..=10, flexible 6 {
        group_id: Cow<'a, str> [0..=7],
        /// The topics to fetch, or null for all topics of the group. From version 8, each [`OffsetFetchRequestGroup`]
        /// has this list instead.
        topics: Option<Vec<OffsetFetchRequestTopic<'a>>> [0..=7, null 2..=7],
        groups: Vec<OffsetFetchRequestGroup<'a>> [8..],
        require_stable: bool [7..],
    }

    /// Partitions of one topic in [`OffsetFetchRequest`].
    struct OffsetFetchRequestTopic {
        name: Cow<'a, str>,
        partition_indexes: Vec<i32>,
    }

    /// The entry for one group in [`OffsetFetchRequest`].
    struct OffsetFetchRequestGroup {
        group_id: Cow<'a, str>,
        member_id: Option<Cow<'a, str>> [9..] = None,
        member_epoch: i32 [9..] = -1,
        topics: Option<Vec<OffsetFetchRequestTopics<'a>>>,
    }

    /// Partitions of one topic in [`OffsetFetchRequest`].
    struct OffsetFetchRequestTopics {
        name: Cow<'a, str> [8..=9],
        topic_id: [u8; 16] [10..],
        partition_indexes: Vec<i32>,
    }

    /// The response to an [`OffsetFetchRequest`].
    struct OffsetFetchResponse: 9, 1..=10, flexible 6 {
        throttle_time_ms: i32 [3..],
        topics: Vec<OffsetFetchResponseTopic<'a>> [0..=7],
        error_code: i16 [2..=7],
        groups: Vec<OffsetFetchResponseGroup<'a>> [8..],
    }

    /// The entry for one topic in [`OffsetFetchResponse`].
    struct OffsetFetchResponseTopic {
        name: Cow<'a, str>,
        partitions: Vec<OffsetFetchResponsePartition<'a>>,
    }

    /// The entry for one group in [`OffsetFetchResponse`].
    struct OffsetFetchResponseGroup {
        group_id: Cow<'a, str>,
        topics: Vec<OffsetFetchResponseTopics<'a>>,
        error_code: i16,
    }

    /// One partition's committed offset in an [`OffsetFetchResponse`] up to version 7. The offset is -1 if there is
    /// none.
    struct OffsetFetchResponsePartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [5..=7] = -1,
        metadata: Option<Cow<'a, str>>,
        error_code: i16,
    }

    /// The entry for one topic in [`OffsetFetchResponse`].
    struct OffsetFetchResponseTopics {
        name: Cow<'a, str> [8..=9],
        topic_id: [u8; 16] [10..],
        partitions: Vec<OffsetFetchResponsePartitions<'a>>,
    }

    /// One partition's committed offset in an [`OffsetFetchResponse`] from version 8. The offset is -1 if there is
    /// none.
    struct OffsetFetchResponsePartitions {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 = -1,
        metadata: Option<Cow<'a, str>>,
        error_code: i16,
    }

    /// An OffsetDelete request, which deletes committed offsets of a group.
    struct OffsetDeleteRequest: 47, 0..=0 {
        group_id: Cow<'a, str>,
        topics: Vec<OffsetDeleteRequestTopic<'a>>,
    }

    /// The entry for one topic in [`OffsetDeleteRequest`].
    struct OffsetDeleteRequestTopic {
        name: Cow<'a, str>,
        partitions: Vec<OffsetDeleteRequestPartition<'a>>,
    }

    /// The entry for one partition in [`OffsetDeleteRequest`].
    struct OffsetDeleteRequestPartition {
        partition_index: i32,
    }

    /// The response to an [`OffsetDeleteRequest`].
    struct OffsetDeleteResponse: 47, 0..=0 {
        error_code: i16,
        throttle_time_ms: i32,
        topics: Vec<OffsetDeleteResponseTopic<'a>>,
    }

    /// The entry for one topic in [`OffsetDeleteResponse`].
    struct OffsetDeleteResponseTopic {
        name: Cow<'a, str>,
        partitions: Vec<OffsetDeleteResponsePartition<'a>>,
    }

    /// The entry for one partition in [`OffsetDeleteResponse`].
    struct OffsetDeleteResponsePartition {
        partition_index: i32,
        error_code: i16,
    }
}
