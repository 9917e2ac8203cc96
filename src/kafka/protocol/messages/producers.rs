//! Producer ids, and which are at work.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// An idempotent or transactional producer begins.
    struct InitProducerIdRequest: 22, 0..=5, flexible 2 {
        /// Null for a producer that is idempotent only.
        transactional_id: Option<Cow<'a, str>>,
        transaction_timeout_ms: i32,
        producer_id: i64 [3..] = -1,
        producer_epoch: i16 [3..] = -1,
    }

    /// Its id and epoch.
    struct InitProducerIdResponse: 22, 0..=5, flexible 2 {
        throttle_time_ms: i32,
        error_code: i16,
        producer_id: i64 = -1,
        producer_epoch: i16,
    }

    /// Which producers write to partitions.
    struct DescribeProducersRequest: 61, 0..=0, flexible 0 {
        topics: Vec<DescribeProducersTopicRequest<'a>>,
    }

    /// The partitions of one topic.
    struct DescribeProducersTopicRequest {
        name: Cow<'a, str>,
        partition_indexes: Vec<i32>,
    }

    /// The producers that partitions remember.
    struct DescribeProducersResponse: 61, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        topics: Vec<TopicResponse<'a>>,
    }

    /// One topic.
    struct TopicResponse {
        name: Cow<'a, str>,
        partitions: Vec<PartitionResponse<'a>>,
    }

    /// One partition.
    struct PartitionResponse {
        partition_index: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>> = None,
        active_producers: Vec<ProducerState<'a>>,
    }

    /// One producer.
    struct ProducerState {
        producer_id: i64,
        producer_epoch: i32,
        last_sequence: i32 = -1,
        last_timestamp: i64 = -1,
        coordinator_epoch: i32,
        current_txn_start_offset: i64 = -1,
    }
}
