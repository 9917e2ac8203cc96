//! The interface between the broker and the cluster. A standalone broker applies a write directly; a cluster node
//! commits it through Raft first.
//!
//! Every replica receives the committed entries in the same order. After a restart, it also receives some that it has
//! already applied. [`Partition::apply`](crate::broker::partition::Partition::apply) and
//! [`Registry::apply`](crate::broker::topic::registry::Registry::apply) apply them and must be deterministic: they may
//! depend on the entry and on the state built from earlier entries, but never on a clock, a file size or a node's own
//! settings.

use std::fmt;
use std::sync::Arc;

use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::producer_state::state::ProducerEntry;
use crate::common::config::{Acks, TopicConfig};
use crate::common::error::Result;
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::log::proxy::RemoteFetcher;
use crate::platform::time::Clock;

/// The feature level from which nodes can read the state of parked jobs (F-51).
pub(crate) const PARKING_LEVEL: u32 = 2;
/// The feature level from which nodes can read the record that marks a group of Kafka clients (F-67).
pub(crate) const CLIENT_RECORD_LEVEL: u32 = 2;
/// The feature level from which nodes can restore a group that has both a leader and owner entries (F-69).
pub(crate) const GROUP_LEADER_LEVEL: u32 = 2;

/// The cluster as the broker sees it: replicates writes to partitions and changes to the topic list.
pub(crate) trait Replication: Send + Sync + fmt::Debug {
    /// Proposes a batch for the partition `place` to the Raft group of `shard`. If `expected` is given, the batch is
    /// appended only at that offset. Does not block: the result is delivered through `submission.completion`.
    fn submit(&self, shard: ShardKey, place: TopicIdPartition, expected: Option<Offset>, submission: AppendRequest);

    /// Proposes `parcels`, record batches for several partitions, as one entry to the metadata shard (Raft group 0).
    /// Does not block.
    ///
    /// Either all of the batches are appended or none is. If `expected` is given, the first batch must start at that
    /// offset. `completion` receives the result of the first batch.
    fn submit_atomic(&self, expected: Option<Offset>, parcels: Vec<PartitionBatch>, completion: Arc<Completion>);

    /// Proposes a command other than an append, such as a topic creation, to the Raft group of `shard`, and blocks until
    /// this node has applied it. Returns `false` if the command had no effect because a conflicting one was committed
    /// first.
    ///
    /// # Errors
    /// The errors of [`Registry::apply`](crate::broker::topic::registry::Registry::apply), or a timeout if a quorum
    /// does not commit the command.
    fn change(&self, shard: ShardKey, change: ControlCommand) -> Result<bool>;

    /// Proposes several commands, each to the Raft group whose key it is paired with, and blocks until all are done.
    /// This is not atomic: after an error, some of them may have been applied.
    ///
    /// # Errors
    /// The errors of [`change`](Self::change).
    fn change_all(&self, changes: Vec<(ShardKey, ControlCommand)>) -> Result<()>;

    /// Returns the Raft term in which this node became the coordinator of groups, committed offsets and producer names.
    /// Returns `None` if this node is not the coordinator.
    fn term(&self) -> Option<u64>;

    /// Returns whether this node believes that it leads the Raft group of `shard`.
    fn leads(&self, _shard: ShardKey) -> bool {
        false
    }

    /// Returns whether every replica in the Raft group of `shard` was in sync with the leader when the node last checked.
    fn are_all_in_sync(&self, _shard: ShardKey) -> bool {
        false
    }

    /// Returns the replica counts of the Raft group of `shard` as of the node's last check, or zeros if they are unknown.
    fn replica_counts(&self, _shard: ShardKey) -> ReplicaCounts {
        ReplicaCounts::default()
    }

    /// Returns whether a member runs Headwater's first release, which does not know the newer messages and Raft items.
    fn has_older_member(&self) -> bool {
        false
    }

    /// Returns the lowest feature level that a member is known to have, or `None` while a node that has just started
    /// waits for the members to report theirs.
    fn feature_level(&self) -> Option<u32> {
        Some(u32::MAX)
    }

    /// Returns whether this node's disk was full at the last check. Its replicas then fall behind until space is freed.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Returns whether this node can reach a quorum. Without one, its proposals cannot be committed.
    fn has_majority(&self) -> bool {
        true
    }

    /// Returns what this node needs to open `partition` as a replica, such as its Raft group and its state in the last
    /// Raft snapshot. `place` identifies the same partition by topic ID.
    fn replica(&self, partition: &TopicPartition, place: TopicIdPartition) -> Replica;

    /// Returns whether this broker is a cluster client, which stores no data and is not a cluster member.
    fn is_cluster_client(&self) -> bool {
        false
    }

    /// Blocks until the topic `only`, or the whole topic list, shows every change that preceded the call. Only the client
    /// of a remote broker does this.
    ///
    /// # Errors
    /// [`Error::Denied`](crate::Error::Denied), or a timeout if the broker does not respond.
    fn refresh_topics(&self, _only: Option<&TopicName>) -> Result<()> {
        Ok(())
    }

    /// Returns whether records are replicated. They are not if this is the client of a standalone broker.
    fn has_replicas(&self) -> bool {
        true
    }

    /// Notes that a producer of `topic` waits for `acks`. A batch that Raft has committed meets every level.
    fn expect_acks(&self, _topic: TopicId, _acks: Acks) {}

    /// Returns the default size of a producer's batches, if it differs from that of a local broker.
    fn batch_bytes(&self) -> Option<u32> {
        None
    }

    /// Returns whether an atomic batch may have records for `topic`.
    ///
    /// # Errors
    /// [`Error::Unsupported`](crate::Error::Unsupported) if the broker has no atomic batches.
    fn accepts_atomic_batches(&self, topic: TopicId) -> Result<bool> {
        Ok(topic.is_in_first_shard())
    }
}

/// The number of voters of a Raft group, and how many of them are in sync.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplicaCounts {
    pub(crate) in_sync: usize,
    pub(crate) voters: usize,
}

/// A replicated partition's handle for proposing writes to the Raft group that replicates it.
#[derive(Clone, Debug)]
pub(crate) struct Replicated {
    pub(crate) by: Arc<dyn Replication>,
    /// The key of the shard (Raft group) that replicates the partition.
    pub(crate) shard: ShardKey,
    pub(crate) place: TopicIdPartition,
    pub(crate) others: Arc<dyn ReplicaFetcher>,
}

impl Replicated {
    /// Proposes a batch for this partition without blocking; see [`Replication::submit`].
    pub(crate) fn submit(&self, expected: Option<Offset>, submission: AppendRequest) {
        self.by.submit(self.shard, self.place, expected, submission);
    }

    /// Deletes the records before offset `before` on all replicas.
    ///
    /// # Errors
    /// The errors of [`Replication::change`].
    pub(crate) fn trim(&self, before: Offset) -> Result<()> {
        self.by.change(self.shard, ControlCommand::Trim { place: self.place, before }).map(drop)
    }

    /// Fences all epochs of a producer before `epoch` on all replicas.
    ///
    /// # Errors
    /// The errors of [`Replication::change`].
    pub(crate) fn raise_epoch(&self, producer_id: i64, epoch: i16) -> Result<()> {
        self.by.change(self.shard, ControlCommand::RaiseEpoch { place: self.place, producer_id, epoch }).map(drop)
    }
}

/// Adds `partitions` to a producer's transaction, so that all their replicas accept its batches until the transaction
/// ends. `coordinator` is the epoch of the transaction coordinator.
///
/// # Errors
/// The errors of [`Replication::change_all`].
pub(crate) fn admit(partitions: &[&Replicated], producer_id: i64, epoch: i16, coordinator: i32) -> Result<()> {
    let admission = |partition: &&Replicated| {
        (partition.shard, ControlCommand::Admit { place: partition.place, producer_id, epoch, coordinator })
    };
    let admissions = partitions.iter().map(admission).collect();
    partitions.first().map_or(Ok(()), |first| first.by.change_all(admissions))
}

/// A replicated command other than an append.
#[derive(Clone, Debug)]
pub(crate) enum ControlCommand {
    Create {
        name: TopicName,
        id: TopicId,
        config: Arc<TopicConfig>,
    },
    Alter {
        name: TopicName,
        id: TopicId,
        before: Arc<TopicConfig>,
        after: Arc<TopicConfig>,
    },
    Delete {
        name: TopicName,
        id: TopicId,
    },
    /// Deletes a partition's records before an offset.
    Trim {
        place: TopicIdPartition,
        before: Offset,
    },
    /// Fences all epochs of a producer before `epoch` in a partition.
    RaiseEpoch {
        place: TopicIdPartition,
        producer_id: i64,
        epoch: i16,
    },
    /// Allows a producer to write transactional batches to a partition until the transaction ends.
    Admit {
        place: TopicIdPartition,
        producer_id: i64,
        epoch: i16,
        /// The epoch of the transaction coordinator that sent the command.
        coordinator: i32,
    },
}

/// The replication state with which a node opens a replicated partition.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    /// A clock that returns the timestamp of the Raft entry being applied, so that all replicas see the same time.
    pub(crate) clock: Clock,
    /// The replica's state in the last Raft snapshot. The entries committed after it are replayed.
    pub(crate) point: ReplicaPoint,
    pub(crate) others: Arc<dyn ReplicaFetcher>,
    /// Whether this node reads the partition from other nodes instead of from a local replica.
    pub(crate) is_remote: bool,
}

/// The interface for reading a partition and its producer state from the nodes that store it.
pub(crate) trait ReplicaFetcher: RemoteFetcher {
    /// Fetches from another node the sequence state of a named idempotent producer. `ids` lists all producer IDs that
    /// the name has had. If a newer epoch than `epoch` has fenced the producer, the inner error is that epoch.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout) if no replica responds.
    fn producer_entry(&self, ids: &[i64], epoch: i16) -> Result<Result<ProducerEntry, i16>>;

    /// Blocks while too many batches wait to be sent to the partition's broker. The caller must hold no lock.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout).
    fn wait_for_room(&self) -> Result<()> {
        Ok(())
    }
}

/// A partition's offsets and producer state as of one applied Raft entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ReplicaPoint {
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    /// The producer state as encoded by [`Snapshots`](crate::broker::partition::producer_state::snapshot::Snapshots),
    /// or empty if there were no producers.
    pub(crate) producers: Vec<u8>,
}
