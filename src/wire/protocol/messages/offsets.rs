//! Kafka messages for offset lookups and record deletion.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A ListOffsets request, which looks up offsets by timestamp.
    struct ListOffsetsRequest: 2, 1..=11, flexible 6 {
        replica_id: i32,
        isolation_level: i8 [2..],
        topics: Vec<ListOffsetsTopic<'a>>,
        timeout_ms: i32 [10..],
    }

    /// The partitions of one topic in [`ListOffsetsRequest`].
    struct ListOffsetsTopic {
        name: Cow<'a, str>,
        partitions: Vec<ListOffsetsPartition<'a>>,
    }

    /// A partition and the timestamp to look up in [`ListOffsetsRequest`].
    struct ListOffsetsPartition {
        partition_index: i32,
        current_leader_epoch: i32 [4..] = -1,
        /// The timestamp to look up, or a special value such as -1 (latest), -2 (earliest) or -3 (highest timestamp).
        timestamp: i64,
    }

    /// The response to a [`ListOffsetsRequest`].
    struct ListOffsetsResponse: 2, 1..=11, flexible 6 {
        throttle_time_ms: i32 [2..],
        topics: Vec<ListOffsetsTopicResponse<'a>>,
    }

    /// The entry for one topic in [`ListOffsetsResponse`].
    struct ListOffsetsTopicResponse {
        name: Cow<'a, str>,
        partitions: Vec<ListOffsetsPartitionResponse<'a>>,
    }

    /// The result for one partition in a [`ListOffsetsResponse`]: the offset of the first record at or after the
    /// requested timestamp, or -1 if there is none.
    struct ListOffsetsPartitionResponse {
        partition_index: i32,
        error_code: i16,
        timestamp: i64 = -1,
        offset: i64 = -1,
        leader_epoch: i32 [4..] = -1,
    }

    /// An OffsetForLeaderEpoch request, which gets the end offsets of leader epochs, so that a consumer can detect log
    /// truncation.
    struct OffsetForLeaderEpochRequest: 23, 2..=4, flexible 4 {
        replica_id: i32 [3..] = -2,
        topics: Vec<OffsetForLeaderTopic<'a>>,
    }

    /// The partitions of one topic in [`OffsetForLeaderEpochRequest`].
    struct OffsetForLeaderTopic {
        topic: Cow<'a, str>,
        partitions: Vec<OffsetForLeaderPartition<'a>>,
    }

    /// A partition and an epoch in [`OffsetForLeaderEpochRequest`].
    struct OffsetForLeaderPartition {
        partition: i32,
        /// The leader epoch that the client believes is current, or -1 if unknown.
        current_leader_epoch: i32 = -1,
        leader_epoch: i32,
    }

    /// The response to an [`OffsetForLeaderEpochRequest`].
    struct OffsetForLeaderEpochResponse: 23, 2..=4, flexible 4 {
        throttle_time_ms: i32,
        topics: Vec<OffsetForLeaderTopicResult<'a>>,
    }

    /// The entry for one topic in [`OffsetForLeaderEpochResponse`].
    struct OffsetForLeaderTopicResult {
        topic: Cow<'a, str>,
        partitions: Vec<EpochEndOffset<'a>>,
    }

    /// A leader epoch and its end offset in [`OffsetForLeaderEpochResponse`].
    struct EpochEndOffset {
        error_code: i16,
        partition: i32,
        leader_epoch: i32 = -1,
        end_offset: i64 = -1,
    }

    /// A DeleteRecords request, which advances log start offsets.
    struct DeleteRecordsRequest: 21, 0..=2, flexible 2 {
        topics: Vec<DeleteRecordsTopic<'a>>,
        timeout_ms: i32,
    }

    /// The partitions of one topic in [`DeleteRecordsRequest`].
    struct DeleteRecordsTopic {
        name: Cow<'a, str>,
        partitions: Vec<DeleteRecordsPartition<'a>>,
    }

    /// A partition and its new log start offset in [`DeleteRecordsRequest`].
    struct DeleteRecordsPartition {
        partition_index: i32,
        offset: i64,
    }

    /// The response to a [`DeleteRecordsRequest`].
    struct DeleteRecordsResponse: 21, 0..=2, flexible 2 {
        throttle_time_ms: i32,
        topics: Vec<DeleteRecordsTopicResult<'a>>,
    }

    /// The entry for one topic in [`DeleteRecordsResponse`].
    struct DeleteRecordsTopicResult {
        name: Cow<'a, str>,
        partitions: Vec<DeleteRecordsPartitionResult<'a>>,
    }

    /// The entry for one partition in [`DeleteRecordsResponse`].
    struct DeleteRecordsPartitionResult {
        partition_index: i32,
        low_watermark: i64,
        error_code: i16,
    }
}
