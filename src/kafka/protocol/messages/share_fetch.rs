//! Records to the members of share groups, and what became of them.

use std::borrow::Cow;

use super::super::wire::{self, Records};

messages! {
    /// Records for a member, and what became of earlier ones.
    struct ShareFetchRequest: 78, 1..=2, flexible 0 {
        group_id: Option<Cow<'a, str>> = None,
        member_id: Option<Cow<'a, str>>,
        share_session_epoch: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32 = i32::MAX,
        max_records: i32,
        batch_size: i32,
        share_acquire_mode: i8 [2..],
        is_renew_ack: bool [2..],
        topics: Vec<FetchTopic<'a>>,
        forgotten_topics_data: Vec<ForgottenTopic<'a>>,
    }

    /// The partitions wanted of one topic.
    struct FetchTopic {
        topic_id: [u8; 16],
        partitions: Vec<FetchPartition<'a>>,
    }

    /// Partitions that leave the fetch session.
    struct ForgottenTopic {
        topic_id: [u8; 16],
        partitions: Vec<i32>,
    }

    /// A partition, and what became of records of it.
    struct FetchPartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch<'a>>,
    }

    /// What became of a run of records.
    struct AcknowledgementBatch {
        first_offset: i64,
        last_offset: i64,
        /// 0: there is no such record; 1: done; 2: to be given out again; 3: given up; 4: still at work. One for each
        /// record, or one for all.
        acknowledge_types: Vec<i8>,
    }

    /// What there was.
    struct ShareFetchResponse: 78, 1..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        acquisition_lock_timeout_ms: i32,
        responses: Vec<ShareFetchableTopicResponse<'a>>,
        node_endpoints: Vec<NodeEndpoint<'a>>,
    }

    /// One topic.
    struct ShareFetchableTopicResponse {
        topic_id: [u8; 16],
        partitions: Vec<PartitionData<'a>>,
    }

    /// The address of a broker that was named.
    struct NodeEndpoint {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
    }

    /// Batches of one partition, and which of their records are the member's to work on.
    struct PartitionData {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        acknowledge_error_code: i16,
        acknowledge_error_message: Option<Cow<'a, str>> = None,
        current_leader: LeaderIdAndEpoch<'a>,
        /// Empty, never null: clients fail on null.
        records: Records,
        acquired_records: Vec<AcquiredRecords<'a>>,
    }

    /// Who leads the partition now.
    struct LeaderIdAndEpoch {
        leader_id: i32,
        leader_epoch: i32,
    }

    /// A run of records that are the member's until the lock times out.
    struct AcquiredRecords {
        first_offset: i64,
        last_offset: i64,
        delivery_count: i16,
    }

    /// What became of records.
    struct ShareAcknowledgeRequest: 79, 1..=2, flexible 0 {
        group_id: Option<Cow<'a, str>> = None,
        member_id: Option<Cow<'a, str>>,
        share_session_epoch: i32,
        is_renew_ack: bool [2..],
        topics: Vec<AcknowledgeTopic<'a>>,
    }

    /// One topic.
    struct AcknowledgeTopic {
        topic_id: [u8; 16],
        partitions: Vec<AcknowledgePartition<'a>>,
    }

    /// One partition.
    struct AcknowledgePartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch<'a>>,
    }

    /// Whether it was noted.
    struct ShareAcknowledgeResponse: 79, 1..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        acquisition_lock_timeout_ms: i32 [2..],
        responses: Vec<ShareAcknowledgeTopicResponse<'a>>,
        node_endpoints: Vec<NodeEndpoint<'a>>,
    }

    /// One topic.
    struct ShareAcknowledgeTopicResponse {
        topic_id: [u8; 16],
        partitions: Vec<AcknowledgedPartitionData<'a>>,
    }

    /// One partition.
    struct AcknowledgedPartitionData {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        current_leader: LeaderIdAndEpoch<'a>,
    }
}
