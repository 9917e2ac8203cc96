//! Kafka messages for the Fetch API.

use std::borrow::Cow;

use super::super::wire::{self, Records};

messages! {
    /// A Fetch request, which reads record batches from given offsets, or waits for some.
    struct FetchRequest: 1, 4..=18, flexible 12 {
        /// The follower's broker ID, or -1 for a consumer. Only brokers may send an ID.
        replica_id: i32 [0..=14] = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        /// The isolation level: 0 for `read_uncommitted`, 1 for `read_committed`.
        isolation_level: i8,
        /// The fetch session ID, or 0 for no session.
        session_id: i32 [7..],
        session_epoch: i32 [7..] = -1,
        topics: Vec<FetchTopic<'a>>,
        forgotten_topics_data: Vec<ForgottenTopic<'a>> [7..],
        rack_id: Cow<'a, str> [11..],
    } tagged {
        0 => cluster_id: Option<Cow<'a, str>> [12..] = None,
        1 => replica_state: ReplicaState<'a> [15..],
    }

    /// The identity of a fetching follower broker in [`FetchRequest`].
    struct ReplicaState {
        replica_id: i32 = -1,
        replica_epoch: i64 = -1,
    }

    /// The partitions to fetch from one topic in [`FetchRequest`].
    struct FetchTopic {
        topic: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partitions: Vec<FetchPartition<'a>>,
    }

    /// Partitions to remove from the fetch session in [`FetchRequest`].
    struct ForgottenTopic {
        topic: Cow<'a, str> [7..=12],
        topic_id: [u8; 16] [13..],
        partitions: Vec<i32>,
    }

    /// A partition and the offset to read from in [`FetchRequest`].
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

    /// The response to a [`FetchRequest`].
    struct FetchResponse: 1, 4..=18, flexible 12 {
        throttle_time_ms: i32,
        error_code: i16 [7..],
        session_id: i32 [7..],
        responses: Vec<FetchableTopicResponse<'a>>,
    } tagged {
        0 => node_endpoints: Vec<NodeEndpoint<'a>> [16..],
    }

    /// The entry for one topic in [`FetchResponse`].
    struct FetchableTopicResponse {
        topic: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partitions: Vec<PartitionData<'a>>,
    }

    /// The address of a new partition leader in [`FetchResponse`].
    struct NodeEndpoint {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
    }

    /// The result for one partition in a [`FetchResponse`]. Its first batch may start before the requested offset.
    struct PartitionData {
        partition_index: i32,
        error_code: i16,
        high_watermark: i64,
        /// The first offset of the earliest open transaction, or the high watermark if there is none.
        last_stable_offset: i64 = -1,
        log_start_offset: i64 [5..] = -1,
        aborted_transactions: Option<Vec<AbortedTransaction<'a>>>,
        preferred_read_replica: i32 [11..] = -1,
        /// The record batches. Empty rather than null if there are none, because clients fail on null.
        records: Records,
    } tagged {
        0 => diverging_epoch: EpochEndOffset<'a> [12..],
        1 => current_leader: LeaderIdAndEpoch<'a> [12..],
        2 => snapshot_id: SnapshotId<'a> [12..],
    }

    /// A leader epoch and its end offset in [`FetchResponse`].
    struct EpochEndOffset {
        epoch: i32 = -1,
        end_offset: i64 = -1,
    }

    /// A partition's current leader and leader epoch in [`FetchResponse`].
    struct LeaderIdAndEpoch {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }

    /// The ID of a KRaft snapshot in a [`FetchResponse`]. Only Kafka controllers use it.
    struct SnapshotId {
        end_offset: i64 = -1,
        epoch: i32 = -1,
    }

    /// An aborted transaction in a [`FetchResponse`]. A `read_committed` consumer must skip its records.
    struct AbortedTransaction {
        producer_id: i64,
        first_offset: i64,
    }
}
