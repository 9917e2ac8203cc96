//! Native requests for the sends that Kafka does not have: named producers, expected offsets and atomic batches.

use serde::{Deserialize, Serialize};

use crate::broker::group::offsets::Commit;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::types::{Offset, TopicId, TopicIdPartition};

/// A request of a producer. Each needs `Write` on its topics. A node that is not the one that the request needs answers
/// `NotCoordinator`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ProducerRequest {
    /// Opens a producer name at the coordinator, and fences its earlier instances. The reply has the name's producer IDs
    /// and its new epoch: `(Vec<i64>, i16)`. The producer then sends with Produce.
    Open { topic: TopicId, name: String },
    /// Checks at the coordinator that a name has not been opened again. The reply is `()`.
    Check { topic: TopicId, name: String, ids: Vec<i64>, epoch: i16 },
    /// Asks a partition's leader where a named producer resumes. The reply is a `Result<ProducerEntry, i16>`, whose error
    /// is a newer epoch. With `is_durable`, it comes when the producer's records are durable.
    Entry { place: TopicIdPartition, ids: Vec<i64>, epoch: i16, is_durable: bool },
    /// Appends a batch at the partition's leader, if the log ends at `expected`. The batch has the ID and sequence of an
    /// idempotent producer, so a repeated request succeeds again. The reply is `()`.
    AppendAt { batch: PartitionBatch, expected: Offset, is_durable: bool },
    /// Stores batches all or nothing, at the coordinator. The reply is `()`.
    Atomic { batches: Vec<PartitionBatch> },
    /// Stores batches like `Atomic`, together with a commit. The reply is `()`.
    AtomicCommit(AtomicCommit),
    /// Allocates a producer ID like InitProducerId, whose error code does not tell a full disk from a passing problem.
    /// `Write` on any topic is enough. The reply is an `i64`.
    NewId,
    /// Lists a topic's producer names. The response is a `Vec<String>`.
    Names { topic: TopicId },
    /// Deletes a producer name. The response is a `bool`: whether it existed.
    DeleteName { topic: TopicId, name: String },
}

/// A group member's offsets and its output, which the coordinator stores atomically.
///
/// The request is not idempotent. A member that gets no reply must join again, and continue at the committed offsets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AtomicCommit {
    pub(crate) group: String,
    pub(crate) member: String,
    /// The member's epoch, or its generation in a classic group.
    pub(crate) epoch: i32,
    pub(crate) commits: Vec<Commit>,
    pub(crate) batches: Vec<PartitionBatch>,
}
