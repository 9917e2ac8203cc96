//! Kafka messages for producer transactions.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// An AddPartitionsToTxn request, which adds partitions to one transaction, or to several from version 4.
    struct AddPartitionsToTxnRequest: 24, 0..=5, flexible 3 {
        transactions: Vec<AddPartitionsToTxnTransaction<'a>> [4..],
        v3_and_below_transactional_id: Cow<'a, str> [0..=3],
        v3_and_below_producer_id: i64 [0..=3],
        v3_and_below_producer_epoch: i16 [0..=3],
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic<'a>> [0..=3],
    }

    /// The entry for one transaction in [`AddPartitionsToTxnRequest`].
    struct AddPartitionsToTxnTransaction {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        verify_only: bool,
        topics: Vec<AddPartitionsToTxnTopic<'a>>,
    }

    /// Partitions of one topic in [`AddPartitionsToTxnRequest`].
    struct AddPartitionsToTxnTopic {
        name: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// The response to an [`AddPartitionsToTxnRequest`].
    struct AddPartitionsToTxnResponse: 24, 0..=5, flexible 3 {
        throttle_time_ms: i32,
        error_code: i16 [4..],
        results_by_transaction: Vec<AddPartitionsToTxnResult<'a>> [4..],
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult<'a>> [0..=3],
    }

    /// The entry for one transaction in [`AddPartitionsToTxnResponse`].
    struct AddPartitionsToTxnResult {
        transactional_id: Cow<'a, str>,
        topic_results: Vec<AddPartitionsToTxnTopicResult<'a>>,
    }

    /// The entry for one topic in [`AddPartitionsToTxnResponse`].
    struct AddPartitionsToTxnTopicResult {
        name: Cow<'a, str>,
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult<'a>>,
    }

    /// The entry for one partition in [`AddPartitionsToTxnResponse`].
    struct AddPartitionsToTxnPartitionResult {
        partition_index: i32,
        partition_error_code: i16,
    }

    /// An AddOffsetsToTxn request, which adds a group's offsets to a transaction.
    struct AddOffsetsToTxnRequest: 25, 0..=4, flexible 3 {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        group_id: Cow<'a, str>,
    }

    /// The response to an [`AddOffsetsToTxnRequest`].
    struct AddOffsetsToTxnResponse: 25, 0..=4, flexible 3 {
        throttle_time_ms: i32,
        error_code: i16,
    }

    /// An EndTxn request, which commits or aborts a transaction.
    struct EndTxnRequest: 26, 0..=5, flexible 3 {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        producer_epoch: i16,
        committed: bool,
    }

    /// The response to an [`EndTxnRequest`]. From version 5 it has the producer ID and epoch for the next transaction.
    struct EndTxnResponse: 26, 0..=5, flexible 3 {
        throttle_time_ms: i32,
        error_code: i16,
        producer_id: i64 [5..] = -1,
        producer_epoch: i16 [5..] = -1,
    }

    /// A TxnOffsetCommit request, which commits a group's offsets as part of a transaction.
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

    /// The entry for one topic in [`TxnOffsetCommitRequest`].
    struct TxnOffsetCommitRequestTopic {
        name: Cow<'a, str>,
        partitions: Vec<TxnOffsetCommitRequestPartition<'a>>,
    }

    /// The entry for one partition in [`TxnOffsetCommitRequest`].
    struct TxnOffsetCommitRequestPartition {
        partition_index: i32,
        committed_offset: i64,
        committed_leader_epoch: i32 [2..] = -1,
        committed_metadata: Option<Cow<'a, str>>,
    }

    /// The response to a [`TxnOffsetCommitRequest`].
    struct TxnOffsetCommitResponse: 28, 0..=5, flexible 3 {
        throttle_time_ms: i32,
        topics: Vec<TxnOffsetCommitResponseTopic<'a>>,
    }

    /// The entry for one topic in [`TxnOffsetCommitResponse`].
    struct TxnOffsetCommitResponseTopic {
        name: Cow<'a, str>,
        partitions: Vec<TxnOffsetCommitResponsePartition<'a>>,
    }

    /// The entry for one partition in [`TxnOffsetCommitResponse`].
    struct TxnOffsetCommitResponsePartition {
        partition_index: i32,
        error_code: i16,
    }

    /// A DescribeTransactions request, which describes transactions by transactional ID.
    struct DescribeTransactionsRequest: 65, 0..=0, flexible 0 {
        transactional_ids: Vec<Cow<'a, str>>,
    }

    /// The response to a [`DescribeTransactionsRequest`].
    struct DescribeTransactionsResponse: 65, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        transaction_states: Vec<TransactionState<'a>>,
    }

    /// The entry for one transaction in [`DescribeTransactionsResponse`].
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

    /// A transaction's partitions of one topic in [`DescribeTransactionsResponse`].
    struct TopicData {
        topic: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// A ListTransactions request, which lists transactions.
    struct ListTransactionsRequest: 66, 0..=2, flexible 0 {
        state_filters: Vec<Cow<'a, str>>,
        producer_id_filters: Vec<i64>,
        duration_filter: i64 [1..] = -1,
        transactional_id_pattern: Option<Cow<'a, str>> [2..] = None,
    }

    /// The response to a [`ListTransactionsRequest`].
    struct ListTransactionsResponse: 66, 0..=2, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        unknown_state_filters: Vec<Cow<'a, str>>,
        transaction_states: Vec<ListedTransactionState<'a>>,
    }

    /// The entry for one transaction in [`ListTransactionsResponse`].
    struct ListedTransactionState {
        transactional_id: Cow<'a, str>,
        producer_id: i64,
        transaction_state: Cow<'a, str>,
    }
}
