//! Transaction isolation for readers: determines which records are committed and which offsets hold no readable record.
//!
//! Readers take the outcome of a transaction from its marker in the log, not from the transaction coordinator. That
//! works wherever a log can be read: on any node, in a broker that is only connected to a cluster, and in a build without
//! the feature `listener`. It relies on one invariant: while a batch of a transaction is in the log, so is its marker.

pub(crate) mod scan;
pub(crate) mod filter;
pub(crate) mod log_markers;
pub(crate) mod index;

use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, TopicId};

/// The internal topic of the transaction coordinator. A broker without it has never had a transaction.
pub(crate) const TRANSACTION_TOPIC: &str = "__transaction_state"; // F-23

/// The setting that controls whether a consumer reads records of open and aborted transactions. Only Kafka clients
/// write transactions; all other records are read alike at both levels. See
/// [`ConsumerBuilder::isolation_level`](crate::ConsumerBuilder::isolation_level).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[doc(alias = "isolation.level")]
pub enum IsolationLevel {
    /// Reads every record, including those of open and aborted transactions.
    ReadUncommitted,
    /// Skips the records of aborted transactions, and stops at the first record of an open transaction (the last stable
    /// offset).
    #[default]
    ReadCommitted,
}

/// The result of an operator's request to abort a producer's transaction in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum AbortResult {
    /// This request or an earlier one has aborted the transaction.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    Aborted,
    /// The producer has no unfinished transaction in the partition.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    NotOpen,
    /// The transaction belongs to a later epoch of the producer.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    StaleEpoch,
    /// The transaction's commit has been decided.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    Committing,
}

/// The interface through which lower layers use the transaction coordinator. The coordinator keeps aborting timed-out
/// transactions as long as a reference to it exists.
pub(crate) trait TransactionCoordinator: Send + Sync {
    /// Returns the offset at which the oldest open transaction of a partition begins, or `end` if that is lower.
    ///
    /// # Errors
    /// Fails if the transaction log cannot be read.
    fn last_stable_offset(&self, partition: (TopicId, PartitionId), end: Offset) -> Result<Offset>;

    /// Aborts the transaction that a producer has open in `partition`, in all its partitions, and fences the producer.
    ///
    /// # Errors
    /// Fails if another node is the coordinator, or if the abort cannot be written.
    fn abort(&self, partition: (TopicId, PartitionId), producer_id: i64, epoch: i16) -> Result<AbortResult>;

    /// Starts the timer for transaction timeouts if it is not already running.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    fn start_timer(&self);
}
