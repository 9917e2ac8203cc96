//! Record batches from a client.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Record batches to be stored.
    struct ProduceRequest: 0, 3..=13, flexible 9 {
        transactional_id: Option<Cow<'a, str>> = None,
        /// 0: none, and no response either; 1: the leader has it; -1: all replicas have it.
        acks: i16,
        timeout_ms: i32,
        topic_data: Vec<TopicProduceData<'a>>,
    }

    /// The batches for one topic.
    struct TopicProduceData {
        name: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partition_data: Vec<PartitionProduceData<'a>>,
    }

    /// The batches for one partition.
    struct PartitionProduceData {
        index: i32,
        records: Option<&'a [u8]>,
    }

    /// Where the batches are now.
    struct ProduceResponse: 0, 3..=13, flexible 9 {
        responses: Vec<TopicProduceResponse<'a>>,
        throttle_time_ms: i32,
    } tagged {
        0 => node_endpoints: Vec<NodeEndpoint<'a>> [10..],
    }

    /// One topic.
    struct TopicProduceResponse {
        name: Cow<'a, str> [0..=12],
        topic_id: [u8; 16] [13..],
        partition_responses: Vec<PartitionProduceResponse<'a>>,
    }

    /// The address of a broker that was named.
    struct NodeEndpoint {
        node_id: i32,
        host: Cow<'a, str>,
        port: i32,
        rack: Option<Cow<'a, str>> = None,
    }

    /// One partition: the first offset given, or why nothing was stored.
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

    /// A record because of which its batch was refused.
    struct BatchIndexAndErrorMessage {
        batch_index: i32,
        batch_index_error_message: Option<Cow<'a, str>> = None,
    }

    /// Who leads the partition now.
    struct LeaderIdAndEpoch {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }
}
