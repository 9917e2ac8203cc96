//! Kafka messages for aborting a transaction in a partition.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A WriteTxnMarkers request, which ends transactions in partitions.
    struct WriteTxnMarkersRequest: 27, 1..=2, flexible 1 {
        markers: Vec<WriteTxnMarkersRequestWritableTxnMarker<'a>>,
    }

    struct WriteTxnMarkersRequestWritableTxnMarker {
        producer_id: i64,
        producer_epoch: i16,
        transaction_result: bool,
        topics: Vec<WriteTxnMarkersRequestWritableTxnMarkerTopic<'a>>,
        coordinator_epoch: i32,
        transaction_version: i8 [2..],
    }

    struct WriteTxnMarkersRequestWritableTxnMarkerTopic {
        name: Cow<'a, str>,
        partition_indexes: Vec<i32>,
    }

    /// The response to a [`WriteTxnMarkersRequest`].
    struct WriteTxnMarkersResponse: 27, 1..=2, flexible 1 {
        markers: Vec<WriteTxnMarkersResponseWritableTxnMarkerResult<'a>>,
    }

    struct WriteTxnMarkersResponseWritableTxnMarkerResult {
        producer_id: i64,
        topics: Vec<WriteTxnMarkersResponseWritableTxnMarkerTopicResult<'a>>,
    }

    struct WriteTxnMarkersResponseWritableTxnMarkerTopicResult {
        name: Cow<'a, str>,
        partitions: Vec<WriteTxnMarkersResponseWritableTxnMarkerPartitionResult<'a>>,
    }

    struct WriteTxnMarkersResponseWritableTxnMarkerPartitionResult {
        partition_index: i32,
        error_code: i16,
    }
}
