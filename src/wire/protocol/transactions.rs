//! The description of a transaction, which the coordinator gives and the client returns.

use std::time::Duration;

use crate::common::types::{Timestamp, TopicPartition};

/// A transactional ID and its latest transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TransactionDescription {
    /// The producer's `transactional.id`.
    pub transactional_id: String,
    /// Kafka's name of the state, such as `Ongoing` or `CompleteCommit`.
    pub state: String,
    /// The current producer ID.
    pub producer_id: i64,
    /// The current producer epoch.
    pub producer_epoch: i16,
    /// The time after which the coordinator aborts an open transaction.
    pub timeout: Duration,
    /// The start of the latest transaction, or `None` if the producer has not begun one.
    pub started: Option<Timestamp>,
    /// The partitions of an unfinished transaction, sorted.
    pub partitions: Vec<TopicPartition>,
}
