//! Places in a partition's log: by time, by leader epoch, and its beginning moved.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Offsets by time.
    struct ListOffsetsRequest: 2, 1..=11, flexible 6 {
        replica_id: i32,
        isolation_level: i8 [2..],
        topics: Vec<ListOffsetsTopic<'a>>,
        timeout_ms: i32 [10..],
    }

    /// The partitions of one topic.
    struct ListOffsetsTopic {
        name: Cow<'a, str>,
        partitions: Vec<ListOffsetsPartition<'a>>,
    }

    /// A partition and a time.
    struct ListOffsetsPartition {
        partition_index: i32,
        current_leader_epoch: i32 [4..] = -1,
        /// Or -1 for the end, -2 for the beginning, -3 for the latest time, and others of that kind.
        timestamp: i64,
    }

    /// The offsets found.
    struct ListOffsetsResponse: 2, 1..=11, flexible 6 {
        throttle_time_ms: i32 [2..],
        topics: Vec<ListOffsetsTopicResponse<'a>>,
    }

    /// One topic.
    struct ListOffsetsTopicResponse {
        name: Cow<'a, str>,
        partitions: Vec<ListOffsetsPartitionResponse<'a>>,
    }

    /// The first record at or after that time; -1 everywhere if there is none.
    struct ListOffsetsPartitionResponse {
        partition_index: i32,
        error_code: i16,
        timestamp: i64 = -1,
        offset: i64 = -1,
        leader_epoch: i32 [4..] = -1,
    }

    /// Where leader epochs ended: how a consumer sees that a log was cut.
    struct OffsetForLeaderEpochRequest: 23, 2..=4, flexible 4 {
        replica_id: i32 [3..] = -2,
        topics: Vec<OffsetForLeaderTopic<'a>>,
    }

    /// The partitions of one topic.
    struct OffsetForLeaderTopic {
        topic: Cow<'a, str>,
        partitions: Vec<OffsetForLeaderPartition<'a>>,
    }

    /// A partition and an epoch.
    struct OffsetForLeaderPartition {
        partition: i32,
        /// What the client takes for the current one; -1 if it does not say.
        current_leader_epoch: i32 = -1,
        leader_epoch: i32,
    }

    /// The ends.
    struct OffsetForLeaderEpochResponse: 23, 2..=4, flexible 4 {
        throttle_time_ms: i32,
        topics: Vec<OffsetForLeaderTopicResult<'a>>,
    }

    /// One topic.
    struct OffsetForLeaderTopicResult {
        topic: Cow<'a, str>,
        partitions: Vec<EpochEndOffset<'a>>,
    }

    /// Where a leader epoch ended.
    struct EpochEndOffset {
        error_code: i16,
        partition: i32,
        leader_epoch: i32 = -1,
        end_offset: i64 = -1,
    }

    /// Moves logs' beginnings.
    struct DeleteRecordsRequest: 21, 0..=2, flexible 2 {
        topics: Vec<DeleteRecordsTopic<'a>>,
        timeout_ms: i32,
    }

    /// The partitions of one topic.
    struct DeleteRecordsTopic {
        name: Cow<'a, str>,
        partitions: Vec<DeleteRecordsPartition<'a>>,
    }

    /// A partition and its new first offset.
    struct DeleteRecordsPartition {
        partition_index: i32,
        offset: i64,
    }

    /// Where the logs begin now.
    struct DeleteRecordsResponse: 21, 0..=2, flexible 2 {
        throttle_time_ms: i32,
        topics: Vec<DeleteRecordsTopicResult<'a>>,
    }

    /// One topic.
    struct DeleteRecordsTopicResult {
        name: Cow<'a, str>,
        partitions: Vec<DeleteRecordsPartitionResult<'a>>,
    }

    /// One partition.
    struct DeleteRecordsPartitionResult {
        partition_index: i32,
        low_watermark: i64,
        error_code: i16,
    }
}
