//! Kafka messages for fetching and acknowledging records in share groups.

use std::borrow::Cow;

use super::super::wire::{self, Records};

messages! {
    /// A ShareFetch request, which acquires records for a share group member, and acknowledges earlier ones.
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

    /// The partitions to fetch from one topic in [`ShareFetchRequest`].
    struct FetchTopic {
        topic_id: [u8; 16],
        partitions: Vec<FetchPartition<'a>>,
    }

    /// Partitions to remove from the fetch session in [`ShareFetchRequest`].
    struct ForgottenTopic {
        topic_id: [u8; 16],
        partitions: Vec<i32>,
    }

    /// A partition to fetch, with acknowledgements for its earlier records, in [`ShareFetchRequest`].
    struct FetchPartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch<'a>>,
    }

    /// Acknowledgements for a range of offsets in [`ShareAcknowledgeRequest`] and [`ShareFetchRequest`].
    struct AcknowledgementBatch {
        first_offset: i64,
        last_offset: i64,
        /// The acknowledgement types, one per record or one for the whole range: 0 gap, 1 accept, 2 release, 3 reject,
        /// 4 renew.
        acknowledge_types: Vec<i8>,
    }

    /// The response to a [`ShareFetchRequest`].
    struct ShareFetchResponse: 78, 1..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        acquisition_lock_timeout_ms: i32,
        responses: Vec<ShareFetchableTopicResponse<'a>>,
        node_endpoints: Vec<NodeEndpoint<'a>>,
    }

    /// The entry for one topic in [`ShareFetchResponse`].
    struct ShareFetchableTopicResponse {
        topic_id: [u8; 16],
        partitions: Vec<PartitionData<'a>>,
    }

    /// The address of a new partition leader in [`ShareAcknowledgeResponse`] and [`ShareFetchResponse`].
    struct NodeEndpoint {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
    }

    /// One partition's batches in [`ShareFetchResponse`], with the offset ranges that the member has acquired.
    struct PartitionData {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        acknowledge_error_code: i16,
        acknowledge_error_message: Option<Cow<'a, str>> = None,
        current_leader: LeaderIdAndEpoch<'a>,
        /// The record batches. Empty rather than null if there are none, because clients fail on null.
        records: Records,
        acquired_records: Vec<AcquiredRecords<'a>>,
    }

    /// A partition's current leader and leader epoch in [`ShareAcknowledgeResponse`] and [`ShareFetchResponse`].
    struct LeaderIdAndEpoch {
        leader_id: i32,
        leader_epoch: i32,
    }

    /// An offset range in [`ShareFetchResponse`] that the member holds until the acquisition lock times out.
    struct AcquiredRecords {
        first_offset: i64,
        last_offset: i64,
        delivery_count: i16,
    }

    /// A ShareAcknowledge request, which acknowledges records that a share group member has acquired.
    struct ShareAcknowledgeRequest: 79, 1..=2, flexible 0 {
        group_id: Option<Cow<'a, str>> = None,
        member_id: Option<Cow<'a, str>>,
        share_session_epoch: i32,
        is_renew_ack: bool [2..],
        topics: Vec<AcknowledgeTopic<'a>>,
    }

    /// The entry for one topic in [`ShareAcknowledgeRequest`].
    struct AcknowledgeTopic {
        topic_id: [u8; 16],
        partitions: Vec<AcknowledgePartition<'a>>,
    }

    /// The entry for one partition in [`ShareAcknowledgeRequest`].
    struct AcknowledgePartition {
        partition_index: i32,
        acknowledgement_batches: Vec<AcknowledgementBatch<'a>>,
    }

    /// The response to a [`ShareAcknowledgeRequest`].
    struct ShareAcknowledgeResponse: 79, 1..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        acquisition_lock_timeout_ms: i32 [2..],
        responses: Vec<ShareAcknowledgeTopicResponse<'a>>,
        node_endpoints: Vec<NodeEndpoint<'a>>,
    }

    /// The entry for one topic in [`ShareAcknowledgeResponse`].
    struct ShareAcknowledgeTopicResponse {
        topic_id: [u8; 16],
        partitions: Vec<AcknowledgedPartitionData<'a>>,
    }

    /// The entry for one partition in [`ShareAcknowledgeResponse`].
    struct AcknowledgedPartitionData {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        current_leader: LeaderIdAndEpoch<'a>,
    }
}
