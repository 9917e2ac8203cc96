//! Kafka messages for producer IDs and producer state.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// An InitProducerId request, which gets a producer ID and epoch for an idempotent or transactional producer.
    struct InitProducerIdRequest: 22, 0..=5, flexible 2 {
        /// The transactional ID, or null for a producer that is only idempotent.
        transactional_id: Option<Cow<'a, str>>,
        transaction_timeout_ms: i32,
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }

    /// The response to an [`InitProducerIdRequest`].
    struct InitProducerIdResponse: 22, 0..=5, flexible 2 {
        throttle_time_ms: i32,
        error_code: i16,
        producer_id: i64 = -1,
        producer_epoch: i16,
    }

    /// A DescribeProducers request, which lists the active producers of partitions.
    struct DescribeProducersRequest: 61, 0..=0, flexible 0 {
        topics: Vec<DescribeProducersTopicRequest<'a>>,
    }

    /// The partitions of one topic in [`DescribeProducersRequest`].
    struct DescribeProducersTopicRequest {
        name: Cow<'a, str>,
        partition_indexes: Vec<i32>,
    }

    /// The response to a [`DescribeProducersRequest`].
    struct DescribeProducersResponse: 61, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        topics: Vec<TopicResponse<'a>>,
    }

    /// The entry for one topic in [`DescribeProducersResponse`].
    struct TopicResponse {
        name: Cow<'a, str>,
        partitions: Vec<PartitionResponse<'a>>,
    }

    /// The entry for one partition in [`DescribeProducersResponse`].
    struct PartitionResponse {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        active_producers: Vec<ProducerState<'a>>,
    }

    /// The entry for one producer in [`DescribeProducersResponse`].
    struct ProducerState {
        producer_id: i64,
        producer_epoch: i32,
        last_sequence: i32 = -1,
        last_timestamp: i64 = -1,
        coordinator_epoch: i32,
        current_txn_start_offset: i64 = -1,
    }
}
