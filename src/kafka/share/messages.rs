//! Requests to the node that has a queue open, and their responses. They travel between nodes, encoded with postcard,
//! so variants may only be added at the end.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::common::error::Error;
use crate::common::types::{Offset, TopicIdPartition};
use crate::queue::partition::acquire::Acknowledgement;
use crate::queue::partition::take::Budget;
use crate::wire::native::queue::{WorkerReply, WorkerRequest};
use crate::wire::protocol::error_code;
use crate::wire::protocol::wire::Records;

/// An operation on the queue of a share group. The sender has authorized it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct QueueRequest {
    pub(crate) group: String,
    pub(crate) operation: QueueOperation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum QueueOperation {
    /// Asks whether the node has the queue open. Response: `Done`.
    Locate,
    /// Acquires ready jobs, from the partitions in their order. Response: `Acquired`.
    Acquire {
        member: String,
        partitions: Vec<TopicIdPartition>,
        budget: Budget,
        /// The number of jobs after which an acquired range ends with its record batch.
        batch_size: u64,
    },
    /// Waits until a partition may have a job, for at most `timeout`. Response: `Waited`.
    Wait { partitions: Vec<TopicIdPartition>, timeout: Duration },
    /// Applies acknowledgements, and waits until they are durable. Response: `Acknowledged`.
    Acknowledge { member: String, partitions: Vec<(TopicIdPartition, Vec<Acknowledgement>)> },
    /// Releases the jobs of a member whose share session has ended. Response: `Done`.
    Release { member: String, partitions: Vec<TopicIdPartition> },
    /// Closes the queue unless it has in-process workers, and keeps it closed for a moment, so that workers on another
    /// node can open it. Response: `HasWorkers`, else `Done` for a share group and `NotOpen` for any other name.
    HandOver,
    /// Runs the request of a remote handle whose user is `principal`. Response: `Worker`.
    Worker { principal: String, request: Box<WorkerRequest> },
    /// Runs the `Open` of a remote handle like `Worker`, and opens the queue if necessary. Needs feature level 4.
    OpenWorker { principal: String, request: Box<WorkerRequest> },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum QueueResponse {
    /// The node does not have the queue open.
    NotOpen,
    Done,
    HasWorkers,
    /// The partitions that have jobs or an error.
    Acquired(Vec<(TopicIdPartition, Result<Acquired, Refusal>)>),
    /// The length of the wait if it ended with a timer, and zero if it was woken.
    Waited(Duration),
    /// The partitions whose acknowledgements have failed.
    Acknowledged(Vec<(TopicIdPartition, Refusal)>),
    Worker(WorkerReply),
}

/// The jobs that a member has acquired in one partition.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Acquired {
    /// The stored batches, which may hold other records too.
    #[serde(with = "records")]
    pub(crate) records: Records,
    pub(crate) ranges: Vec<AcquiredRange>,
}

/// The jobs from `first` to `last`, inclusive, which have the same delivery count.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct AcquiredRange {
    pub(crate) first: Offset,
    pub(crate) last: Offset,
    pub(crate) delivery: u32,
}

/// A Kafka error code with its cause.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) code: i16,
    pub(crate) message: String,
}

impl Refusal {
    pub(crate) fn new(code: i16, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Converts an error in a partition. Share consumers retry only a few codes, and treat all others as fatal.
    pub(crate) fn in_partition(error: &Error) -> Self {
        let code = match error_code::code(error) {
            code @ (error_code::UNKNOWN_TOPIC_OR_PARTITION
            | error_code::KAFKA_STORAGE_ERROR
            | error_code::NOT_LEADER_OR_FOLLOWER) => code,
            error_code::NOT_COORDINATOR | error_code::REQUEST_TIMED_OUT | error_code::UNKNOWN_MEMBER_ID => {
                error_code::NOT_LEADER_OR_FOLLOWER
            }
            _ => error_code::UNKNOWN_SERVER_ERROR,
        };
        Self::new(code, error.to_string())
    }
}

/// Converts an error of the group coordinator.
impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self::new(error_code::coordinator_code(&error), error.to_string())
    }
}

mod records {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::wire::protocol::wire::Records;

    pub(super) fn serialize<S: Serializer>(records: &Records, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&records.to_vec())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Records, D::Error> {
        Bytes::deserialize(deserializer).map(|bytes| Vec::from(bytes).into())
    }
}
