//! Record batches to a client.

use std::borrow::Cow;

use super::super::wire::{self, Records};

messages! {
    /// Record batches from given offsets on, or a wait for some.
    struct FetchRequest: 1, 4..=18, flexible 12 {
        /// -1 for consumers. Brokers have their ids here, and nobody else may.
        replica_id: i32 [0..=14] = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        /// 1 for committed transactions only.
        isolation_level: i8,
        /// 0 without a session.
        session_id: i32 [7..],
        session_epoch: i32 [7..] = -1,
        topics: Vec<FetchTopic<'a>>,
        forgotten_topics_data: Vec<ForgottenTopic<'a>> [7..],
        rack_id: Cow<'a, str> [11..],
    } tagged {
        0 => cluster_id: Option<Cow<'a, str>> [12..] = None,
        1 => replica_state: ReplicaState<'a> [15..],
    }

    /// Who asks, if it is a broker.
    struct ReplicaState {
        replica_id: i32 = -1,
        replica_epoch: i64 = -1,
    }

    /// The partitions wanted of one topic.
    struct FetchTopic {
        topic: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partitions: Vec<FetchPartition<'a>>,
    }

    /// Partitions that leave the fetch session.
    struct ForgottenTopic {
        topic: Cow<'a, str> [7..=12],
        topic_id: [u8; 16] [13..],
        partitions: Vec<i32>,
    }

    /// A partition and the offset to read from.
    struct FetchPartition {
        partition: i32,
        current_leader_epoch: i32 [9..] = -1,
        fetch_offset: i64,
        last_fetched_epoch: i32 [12..] = -1,
        log_start_offset: i64 [5..] = -1,
        partition_max_bytes: i32,
    } tagged {
        0 => replica_directory_id: [u8; 16] [17..],
        1 => high_watermark: i64 [18..] = i64::MAX,
    }

    /// What there was.
    struct FetchResponse: 1, 4..=18, flexible 12 {
        throttle_time_ms: i32,
        error_code: i16 [7..],
        session_id: i32 [7..],
        responses: Vec<FetchableTopicResponse<'a>>,
    } tagged {
        0 => node_endpoints: Vec<NodeEndpoint<'a>> [16..],
    }

    /// One topic.
    struct FetchableTopicResponse {
        topic: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partitions: Vec<PartitionData<'a>>,
    }

    /// The address of a broker that was named.
    struct NodeEndpoint {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
    }

    /// Batches of one partition, the first of which may begin before the offset that was asked for.
    struct PartitionData {
        partition_index: i32,
        error_code: i16,
        high_watermark: i64,
        /// Where the first open transaction begins.
        last_stable_offset: i64 = -1,
        log_start_offset: i64 [5..] = -1,
        aborted_transactions: Option<Vec<AbortedTransaction<'a>>>,
        preferred_read_replica: i32 [11..] = -1,
        /// Empty, never null: clients fail on null.
        records: Records,
    } tagged {
        0 => diverging_epoch: EpochEndOffset<'a> [12..],
        1 => current_leader: LeaderIdAndEpoch<'a> [12..],
        2 => snapshot_id: SnapshotId<'a> [12..],
    }

    /// Where a leader epoch ended.
    struct EpochEndOffset {
        epoch: i32 = -1,
        end_offset: i64 = -1,
    }

    /// Who leads the partition now.
    struct LeaderIdAndEpoch {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }

    /// Only between controllers.
    struct SnapshotId {
        end_offset: i64 = -1,
        epoch: i32 = -1,
    }

    /// A transaction whose records a reader of committed ones must pass over.
    struct AbortedTransaction {
        producer_id: i64,
        first_offset: i64,
    }
}
