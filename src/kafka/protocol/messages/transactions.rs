//! Transactions of producers.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Partitions that a transaction is about to write to: of one transaction, or since version 4 of several.
    struct AddPartitionsToTxnRequest: 24, 0..=5, flexible 3 {
        transactions: Vec<AddPartitionsToTxnTransaction<'a>> [4..],
        v3_and_below_transactional_id: Cow<'a, str> [0..=3],
        v3_and_below_producer_id: i64 [0..=3],
        v3_and_below_producer_epoch: i16 [0..=3],
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic<'a>> [0..=3],
    }

    /// One transaction.
    struct AddPartitionsToTxnTransaction {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        verify_only: bool,
        topics: Vec<AddPartitionsToTxnTopic<'a>>,
    }

    /// Partitions of one topic.
    struct AddPartitionsToTxnTopic {
        name: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// What became of it.
    struct AddPartitionsToTxnResponse: 24, 0..=5, flexible 3 {
        throttle_time_ms: i32,
        error_code: i16 [4..],
        results_by_transaction: Vec<AddPartitionsToTxnResult<'a>> [4..],
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult<'a>> [0..=3],
    }

    /// One transaction.
    struct AddPartitionsToTxnResult {
        transactional_id: Cow<'a, str>,
        topic_results: Vec<AddPartitionsToTxnTopicResult<'a>>,
    }

    /// One topic.
    struct AddPartitionsToTxnTopicResult {
        name: Cow<'a, str>,
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult<'a>>,
    }

    /// One partition.
    struct AddPartitionsToTxnPartitionResult {
        partition_index: i32,
        partition_error_code: i16,
    }

    /// A transaction is about to commit the offsets of a group.
    struct AddOffsetsToTxnRequest: 25, 0..=4, flexible 3 {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        group_id: Cow<'a, str>,
    }

    /// Whether it may.
    struct AddOffsetsToTxnResponse: 25, 0..=4, flexible 3 {
        throttle_time_ms: i32,
        error_code: i16,
    }

    /// Commits or aborts a transaction.
    struct EndTxnRequest: 26, 0..=5, flexible 3 {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        committed: bool,
    }

    /// Whether it has ended. The id and epoch to go on with are new since version 5.
    struct EndTxnResponse: 26, 0..=5, flexible 3 {
        throttle_time_ms: i32,
        error_code: i16,
        producer_id: i64 [5..] = -1,
        producer_epoch: i16 [5..] = -1,
    }

    /// Offsets that are committed if the transaction is.
    struct TxnOffsetCommitRequest: 28, 0..=5, flexible 3 {
        transactional_id: Cow<'a, str>,
        group_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        generation_id: i32 [3..] = -1,
        member_id: Cow<'a, str> [3..],
        group_instance_id: Option<Cow<'a, str>> [3..] = None,
        topics: Vec<TxnOffsetCommitRequestTopic<'a>>,
    }

    /// One topic.
    struct TxnOffsetCommitRequestTopic {
        name: Cow<'a, str>,
        partitions: Vec<TxnOffsetCommitRequestPartition<'a>>,
    }

    /// One partition.
    struct TxnOffsetCommitRequestPartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [2..] = -1,
        committed_metadata: Option<Cow<'a, str>>,
    }

    /// What became of them.
    struct TxnOffsetCommitResponse: 28, 0..=5, flexible 3 {
        throttle_time_ms: i32,
        topics: Vec<TxnOffsetCommitResponseTopic<'a>>,
    }

    /// One topic.
    struct TxnOffsetCommitResponseTopic {
        name: Cow<'a, str>,
        partitions: Vec<TxnOffsetCommitResponsePartition<'a>>,
    }

    /// One partition.
    struct TxnOffsetCommitResponsePartition {
        partition_index: i32,
        error_code: i16,
    }

    /// How transactions are.
    struct DescribeTransactionsRequest: 65, 0..=0, flexible 0 {
        transactional_ids: Vec<Cow<'a, str>>,
    }

    /// The transactions.
    struct DescribeTransactionsResponse: 65, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        transaction_states: Vec<TransactionState<'a>>,
    }

    /// One transaction.
    struct TransactionState {
        error_code: i16,
        transactional_id: Cow<'a, str>,
        transaction_state: Cow<'a, str>,
        transaction_timeout_ms: i32,
        transaction_start_time_ms: i64,
        producer_id: i64,
        producer_epoch: i16,
        topics: Vec<TopicData<'a>>,
    }

    /// The partitions of one topic that are part of it.
    struct TopicData {
        topic: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// Which transactions there are.
    struct ListTransactionsRequest: 66, 0..=2, flexible 0 {
        state_filters: Vec<Cow<'a, str>>,
        producer_id_filters: Vec<i64>,
        duration_filter: i64 [1..] = -1,
        transactional_id_pattern: Option<Cow<'a, str>> [2..] = None,
    }

    /// The transactions.
    struct ListTransactionsResponse: 66, 0..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        unknown_state_filters: Vec<Cow<'a, str>>,
        transaction_states: Vec<ListedTransactionState<'a>>,
    }

    /// One transaction.
    struct ListedTransactionState {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        transaction_state: Cow<'a, str>,
    }
}
