//! Kafka messages for the Produce API.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A Produce request, which appends record batches.
    struct ProduceRequest: 0, 3..=13, flexible 9 {
        transactional_id: Option<Cow<'a, str>> = None,
        /// The required acknowledgements: 0 for no response, 1 for the leader, -1 for all in-sync replicas.
        acks: i16,
        timeout_ms: i32,
        topic_data: Vec<TopicProduceData<'a>>,
    }

    /// The batches for one topic in [`ProduceRequest`].
    struct TopicProduceData {
        name: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partition_data: Vec<PartitionProduceData<'a>>,
    }

    /// The batches for one partition in [`ProduceRequest`].
    struct PartitionProduceData {
        index: i32,
        records: Option<&'a [u8]>,
    }

    /// The response to a [`ProduceRequest`].
    struct ProduceResponse: 0, 3..=13, flexible 9 {
        responses: Vec<TopicProduceResponse<'a>>,
        throttle_time_ms: i32,
    } tagged {
        0 => node_endpoints: Vec<NodeEndpoint<'a>> [10..],
    }

    /// The entry for one topic in [`ProduceResponse`].
    struct TopicProduceResponse {
        name: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partition_responses: Vec<PartitionProduceResponse<'a>>,
    }

    /// The address of a new partition leader in [`ProduceResponse`].
    struct NodeEndpoint {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
    }

    /// One partition's base offset or error code in [`ProduceResponse`].
    struct PartitionProduceResponse {
        index: i32,
        error_code: i16,
        base_offset: i64,
        log_append_time_ms: i64 = -1,
        log_start_offset: i64 [5..] = -1,
        record_errors: Vec<BatchIndexAndErrorMessage<'a>> [8..],
        error_message: Option<Cow<'a, str>> [8..] = None,
    } tagged {
        0 => current_leader: LeaderIdAndEpoch<'a> [10..],
    }

    /// An entry in a [`ProduceResponse`] that identifies an invalid record, which caused its whole batch to be
    /// rejected.
    struct BatchIndexAndErrorMessage {
        batch_index: i32,
        batch_index_error_message: Option<Cow<'a, str>> = None,
    }

    /// A partition's current leader and leader epoch in [`ProduceResponse`].
    struct LeaderIdAndEpoch {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }
}
