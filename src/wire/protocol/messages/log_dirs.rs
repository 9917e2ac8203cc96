//! Kafka messages for log directories.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A DescribeLogDirs request, which lists the size of partitions.
    struct DescribeLogDirsRequest: 35, 1..=5, flexible 2 {
        topics: Option<Vec<DescribeLogDirsRequestDescribableLogDirTopic<'a>>>,
    }

    struct DescribeLogDirsRequestDescribableLogDirTopic {
        topic: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// The response to a [`DescribeLogDirsRequest`].
    struct DescribeLogDirsResponse: 35, 1..=5, flexible 2 {
        throttle_time_ms: i32,
        error_code: i16 [3..],
        results: Vec<DescribeLogDirsResult<'a>>,
    }

    struct DescribeLogDirsResult {
        error_code: i16,
        log_dir: Cow<'a, str>,
        topics: Vec<DescribeLogDirsTopic<'a>>,
        total_bytes: i64 [4..] = -1,
        usable_bytes: i64 [4..] = -1,
        is_cordoned: bool [5..],
    }

    struct DescribeLogDirsTopic {
        name: Cow<'a, str>,
        partitions: Vec<DescribeLogDirsPartition<'a>>,
    }

    struct DescribeLogDirsPartition {
        partition_index: i32,
        partition_size: i64,
        offset_lag: i64,
        is_future_key: bool,
    }

    /// An AlterReplicaLogDirs request, which moves partitions to another directory.
    struct AlterReplicaLogDirsRequest: 34, 1..=2, flexible 2 {
        dirs: Vec<AlterReplicaLogDirsRequestAlterReplicaLogDir<'a>>,
    }

    struct AlterReplicaLogDirsRequestAlterReplicaLogDir {
        path: Cow<'a, str>,
        topics: Vec<AlterReplicaLogDirsRequestAlterReplicaLogDirTopic<'a>>,
    }

    struct AlterReplicaLogDirsRequestAlterReplicaLogDirTopic {
        name: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// The response to an [`AlterReplicaLogDirsRequest`].
    struct AlterReplicaLogDirsResponse: 34, 1..=2, flexible 2 {
        throttle_time_ms: i32,
        results: Vec<AlterReplicaLogDirsResponseAlterReplicaLogDirTopicResult<'a>>,
    }

    struct AlterReplicaLogDirsResponseAlterReplicaLogDirTopicResult {
        topic_name: Cow<'a, str>,
        partitions: Vec<AlterReplicaLogDirsResponseAlterReplicaLogDirPartitionResult<'a>>,
    }

    struct AlterReplicaLogDirsResponseAlterReplicaLogDirPartitionResult {
        partition_index: i32,
        error_code: i16,
    }
}
