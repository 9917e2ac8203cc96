//! The commands in a shard's Raft log, and the results of applying them.
//!
//! They are stored and sent in postcard, which encodes a variant by its index. Variants and fields may therefore only
//! be added at the end, and a node that meets an unknown one stops instead of guessing (F-29).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::batch::header::BatchHeader;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::replication::ControlCommand;
use crate::cluster::raft::placement::{Endpoint, Placement, Roster};
use crate::cluster::raft::{Entry, NodeId, ShardId, shared_bytes};
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{
    InvalidName, OFFSETS_TOPIC, Offset, QUEUE_TOPIC, TopicId, TopicIdPartition, TopicName, TopicPartition,
};

/// The payload of one Raft entry: a list of operations, such as appends, that are applied in order and succeed or fail
/// independently.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) origin: RequestId,
    /// The time of the proposal by the proposing node's clock, in milliseconds since the Unix epoch.
    pub(crate) at: i64,
    /// The index in the metadata Raft log that a replica must have applied before it applies this command, so that the
    /// command's topics exist.
    pub(crate) after: u64,
    pub(crate) items: Vec<Item>,
}

/// The unique ID of a command. A command that is retried after a lost response keeps its ID, and is applied only once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct RequestId {
    /// The proposing node's ID, or in an old entry a cluster client's random ID, which has the highest bit set.
    pub(crate) node: NodeId,
    /// The proposing node's start counter, which increases each time the node starts.
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
}

impl RequestId {
    pub(crate) const CLIENT_BIT: NodeId = 1 << 63;

    /// Returns the first number of the commands from a sender's queue for `shard`. A shard inherits its parent's
    /// deduplication tables, and has a higher ID, so these commands never count as overtaken there.
    pub(crate) fn first_number(shard: ShardId) -> u64 {
        (u64::from(shard) << 40) + 1
    }

    /// Returns the command's position among those of its sender.
    pub(crate) fn sequence(self) -> (u64, u64) {
        (self.incarnation, self.number)
    }

    /// Returns whether the command came from a cluster client.
    pub(crate) fn is_client(self) -> bool {
        self.node & Self::CLIENT_BIT != 0
    }
}

/// One operation in a Raft entry, such as an append or a topic creation. Applying it yields a `u64`, whose meaning
/// depends on the variant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Item {
    /// Appends a record batch. Yields the batch's base offset.
    Append {
        place: RawPartitionKey,
        expected: Option<Offset>,
        count: u32,
        max_timestamp: i64,
        #[serde(deserialize_with = "shared_bytes::deserialize")]
        batch: Bytes,
    },
    /// Creates a topic. The result is 1, or 0 if a conflicting change was committed first. `Alter`, `Delete`, `Trim`
    /// and `RaiseEpoch` have the same results.
    Create {
        name: String,
        id: u128,
        config: Settings,
    },
    Alter {
        name: String,
        id: u128,
        before: Settings,
        after: Settings,
    },
    Delete {
        name: String,
        id: u128,
    },
    Trim {
        place: RawPartitionKey,
        before: Offset,
    },
    RaiseEpoch {
        place: RawPartitionKey,
        producer_id: i64,
        epoch: i16,
    },
    /// Registers a new cluster's initial members by name and address, with node IDs 1, 2 and so on. Only the first
    /// `Bootstrap` in the Raft log has an effect.
    Bootstrap {
        members: Vec<(String, String)>,
    },
    /// Reserves an ID for a joining node. Yields the ID.
    RegisterNode {
        name: String,
        address: String,
        attempt: u64,
    },
    /// Makes a node that has reserved an ID with `RegisterNode` a member of the cluster. An existing member with the
    /// same name is marked for removal.
    ConfirmJoin {
        node: NodeId,
    },
    /// Marks a member as leaving, so that its shards move away. Yields 0 if it is not a member or is the last remaining
    /// one.
    BeginRemoval {
        node: NodeId,
    },
    /// Removes a leaving member that no longer has any replicas.
    CompleteRemoval {
        node: NodeId,
    },
    /// Updates the addresses at which other nodes and Kafka clients reach a member.
    Announce {
        node: NodeId,
        address: String,
        clients: Option<(String, u16)>,
    },
    /// Makes `node` the only member of the cluster, during an unsafe recovery (`force_new_cluster`).
    ForceSingleMember {
        node: NodeId,
        name: String,
        address: String,
    },
    /// Adds a partition to a producer's transaction: the producer may write transactional batches there until the next
    /// commit or abort marker. The result is 1.
    Admit {
        place: RawPartitionKey,
        producer_id: i64,
        epoch: i16,
        coordinator: i32,
    },
    /// Sets the target assignment of all shards to nodes. The result is 1.
    Place(Placement),
    /// Appends record batches to several partitions atomically. If `expected` is set and the first batch would not
    /// start at that offset, nothing is appended. The result on success is `expected`, or 0 if it is not set.
    Atomic {
        expected: Option<Offset>,
        batches: Vec<PartitionBatch>,
    },
    // The variants below are used only once all members have them.
    /// Sets the target assignment like `Place`, with the members for which it was computed. Yields 0 if it is outdated,
    /// because it has fewer shards or another replication factor than the current one.
    Arrange {
        placement: Placement,
        roster: Roster,
    },
    /// Gives the shard's partitions to all its children among the first `shards` shards. The result is 1.
    Split {
        shards: u32,
    },
    /// Drops the initial state of a child, which a majority of the child's voters has by now. The result is 1.
    FinishSplit {
        child: ShardId,
    },
    /// Stands for an item that is sent to another shard. It is always rejected as [`ApplyError::Moved`].
    Elsewhere,
    /// Sets the replication factor. Yields 0 if a topic requires more replicas.
    SetReplicas {
        replicas: u32,
    },
    /// Sets the number of replicas that a topic requires. Yields 0 if the topic is unknown or the cluster has fewer.
    RequireReplicas {
        topic: u128,
        replicas: u32,
    },
    /// An [`Append`](Self::Append) with only the header of its batch, whose records are [staged](crate::log::staging). It is
    /// sent and applied only if the records are gone, and the replica then fetches them from another one's partition.
    AppendHeader {
        place: RawPartitionKey,
        expected: Option<Offset>,
        count: u32,
        max_timestamp: i64,
        header: Bytes,
    },
    // The variants below need feature level 4.
    /// Sets the members that count as down. The first such item also records that every member has feature level 4.
    SetDown {
        nodes: SortedSet<NodeId>,
    },
    /// Sets all Kafka listeners of a member.
    SetListeners {
        node: NodeId,
        listeners: Vec<Endpoint>,
    },
    /// Has no effect. A node that has applied it has applied everything that was committed before it was proposed.
    Barrier,
    /// Does [`Admit`](Self::Admit) for a transaction that was open at the offset `since`. Yields 0 if it may have ended.
    AdmitSince {
        place: RawPartitionKey,
        producer_id: i64,
        epoch: i16,
        since: Offset,
    },
}

/// A topic ID and partition number in serialized form.
pub(crate) type RawPartitionKey = (u128, u32);

/// A topic's settings as name and value pairs, as returned by [`TopicConfig::stored`].
pub(crate) type Settings = Vec<(String, String)>;

/// The result of each operation in one applied Raft entry, in the order of the operations.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ApplyResult(pub(crate) Vec<Result<u64, ApplyError>>);

/// The reason why a committed operation was rejected when it was applied. It is identical on every node, and is
/// converted to an [`Error`] for the caller.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ApplyError {
    /// The command was not applied, because a later command from the same node or client had already been applied.
    Overtaken,
    UnknownTopic {
        topic: String,
    },
    TopicExists {
        topic: String,
    },
    TopicDeleted {
        topic: String,
    },
    UnknownPartition {
        topic: String,
        partition: u32,
        partitions: u32,
    },
    UnexpectedOffset {
        partition: (String, u32),
        expected: Offset,
        end: Offset,
    },
    OutOfOrder {
        partition: (String, u32),
        producer_id: i64,
        expected: u64,
        found: u64,
    },
    Fenced {
        producer_id: i64,
        epoch: i16,
        current: i16,
    },
    Invalid {
        what: String,
    },
    NoTransaction {
        partition: (String, u32),
        producer_id: i64,
    },
    NotCoordinator {
        what: String,
    },
    /// The item had no effect, because its partition belongs to another shard.
    Moved,
}

/// Converts a partition key to its serialized form.
pub(crate) fn raw((topic, partition): TopicIdPartition) -> RawPartitionKey {
    (topic.0, partition)
}

/// Converts a serialized partition key back to the typed form.
pub(crate) fn place((topic, partition): RawPartitionKey) -> TopicIdPartition {
    (TopicId(topic), partition)
}

/// Encodes a topic's settings for other nodes.
pub(crate) fn settings(config: &TopicConfig) -> Settings {
    config.stored()
}

pub(crate) fn config(settings: &Settings) -> Result<Arc<TopicConfig>> {
    let mut config = TopicConfig::default();
    // A stored entry can have a second, rounded `segment.bytes`. The first entry of a name wins.
    settings.iter().rev().try_for_each(|(name, value)| config.load(name, value))?;
    Ok(Arc::new(config))
}

/// Returns whether `topic` holds committed offsets or the state of a queue. Such topics are written all the time, and no
/// entry of another shard depends on their records.
pub(crate) fn is_progress_topic(topic: &str) -> bool {
    topic == OFFSETS_TOPIC || topic.starts_with(QUEUE_TOPIC)
}

/// Returns the items of `entry`. A blank entry and a membership have none.
pub(crate) fn items_of(entry: &Entry) -> &[Item] {
    if let openraft::EntryPayload::Normal(command) = &entry.payload { &command.items } else { &[] }
}

impl Command {
    /// Returns the approximate encoded size of the command, in bytes.
    pub(crate) fn weight(&self) -> usize {
        self.items.iter().map(Item::weight).sum()
    }
}

impl Item {
    /// Returns the approximate encoded size of the item, in bytes.
    pub(crate) fn weight(&self) -> usize {
        const SMALL: usize = 64;
        match self {
            Self::Append { batch, .. } => batch.len() + SMALL,
            Self::AppendHeader { .. } => self.batch_len() + SMALL,
            Self::Atomic { batches, .. } => batches.iter().map(|parcel| parcel.batch.len() + SMALL).sum(),
            _ => 4 * SMALL,
        }
    }

    /// Returns the size of the one batch that this operation appends, or 0.
    pub(crate) fn batch_len(&self) -> usize {
        match self {
            Self::Append { batch, .. } => batch.len(),
            Self::AppendHeader { header, .. } => BatchHeader::parse(header).map_or(0, |header| header.batch_len),
            _ => 0,
        }
    }

    /// Returns whether applying this operation only copies at most 64 KiB into the page cache, so that it may run
    /// directly on an async worker thread.
    pub(crate) fn is_quick(&self) -> bool {
        matches!(self, Self::Append { batch, .. } if batch.len() <= 64 << 10) || matches!(self, Self::AdmitSince { .. })
    }

    /// Returns whether this operation deletes records, or changes settings such as retention that can cause a deletion.
    pub(crate) fn may_free_space(&self) -> bool {
        matches!(self, Self::Delete { .. } | Self::Trim { .. } | Self::Alter { .. })
    }

    /// Returns the partitions that this operation modifies. A replica must have all their earlier records before it
    /// applies the operation.
    pub(crate) fn needs(&self) -> Vec<TopicIdPartition> {
        match self {
            Self::Atomic { batches, .. } => batches.iter().map(|batch| batch.place).collect(),
            _ => Vec::from_iter(self.partition()),
        }
    }

    /// Returns the partition that this operation modifies, if it concerns exactly one.
    pub(crate) fn partition(&self) -> Option<TopicIdPartition> {
        match self {
            Self::Append { place: at, .. }
            | Self::AppendHeader { place: at, .. }
            | Self::Trim { place: at, .. }
            | Self::RaiseEpoch { place: at, .. }
            | Self::Admit { place: at, .. }
            | Self::AdmitSince { place: at, .. } => Some(place(*at)),
            _ => None,
        }
    }

    /// Converts the item to a control command for the [`Registry`](crate::broker::topic::registry::Registry). Returns
    /// `None` for other kinds of item.
    ///
    /// # Errors
    /// [`Error::InvalidName`] or [`Error::InvalidConfig`] if the item comes from a newer release.
    pub(crate) fn change(&self) -> Result<Option<ControlCommand>> {
        Ok(Some(match self {
            Self::Create { name, id, config: settings } => {
                ControlCommand::Create { name: TopicName::new(name)?, id: TopicId(*id), config: config(settings)? }
            }
            Self::Alter { name, id, before, after } => ControlCommand::Alter {
                name: TopicName::new(name)?,
                id: TopicId(*id),
                before: config(before)?,
                after: config(after)?,
            },
            Self::Delete { name, id } => ControlCommand::Delete { name: TopicName::new(name)?, id: TopicId(*id) },
            Self::Trim { place: at, before } => ControlCommand::Trim { place: place(*at), before: *before },
            Self::RaiseEpoch { place: at, producer_id, epoch } => {
                ControlCommand::RaiseEpoch { place: place(*at), producer_id: *producer_id, epoch: *epoch }
            }
            Self::Admit { place: at, producer_id, epoch, coordinator } => ControlCommand::Admit {
                place: place(*at),
                producer_id: *producer_id,
                epoch: *epoch,
                coordinator: *coordinator,
            },
            _ => return Ok(None),
        }))
    }
}

impl From<ControlCommand> for Item {
    fn from(change: ControlCommand) -> Self {
        match change {
            ControlCommand::Create { name, id, config } => {
                Self::Create { name: name.to_string(), id: id.0, config: settings(&config) }
            }
            ControlCommand::Alter { name, id, before, after } => {
                Self::Alter { name: name.to_string(), id: id.0, before: settings(&before), after: settings(&after) }
            }
            ControlCommand::Delete { name, id } => Self::Delete { name: name.to_string(), id: id.0 },
            ControlCommand::Trim { place, before } => Self::Trim { place: raw(place), before },
            ControlCommand::RaiseEpoch { place, producer_id, epoch } => {
                Self::RaiseEpoch { place: raw(place), producer_id, epoch }
            }
            ControlCommand::Admit { place, producer_id, epoch, coordinator } => {
                Self::Admit { place: raw(place), producer_id, epoch, coordinator }
            }
        }
    }
}

impl ApplyError {
    /// Converts an error from applying an item into a rejection, if every node gets the same error for that item.
    ///
    /// # Errors
    /// Returns `error` unchanged if it is local to this node, such as a full disk. Other nodes have applied the item.
    pub(crate) fn of(error: Error) -> Result<Self, Error> {
        let named = |partition: TopicPartition| (partition.topic.to_string(), partition.partition);
        Ok(match error {
            Error::UnknownTopic { topic } => Self::UnknownTopic { topic },
            Error::TopicExists { topic } => Self::TopicExists { topic },
            Error::TopicDeleted { topic } => Self::TopicDeleted { topic },
            Error::UnknownPartition { topic, partition, partitions } => {
                Self::UnknownPartition { topic, partition, partitions }
            }
            Error::UnexpectedOffset { partition, expected, end } => {
                Self::UnexpectedOffset { partition: named(partition), expected, end }
            }
            Error::OutOfOrderSequence { partition, producer_id, expected, found } => {
                Self::OutOfOrder { partition: named(partition), producer_id, expected, found }
            }
            Error::ProducerFenced { producer_id, epoch, current } => Self::Fenced { producer_id, epoch, current },
            Error::NoTransaction { partition, producer_id } => {
                Self::NoTransaction { partition: named(partition), producer_id }
            }
            Error::NotCoordinator { what } => Self::NotCoordinator { what },
            Error::InvalidRecord { what } => Self::Invalid { what },
            error @ (Error::InvalidName(_) | Error::InvalidConfig { .. }) => Self::Invalid { what: error.to_string() },
            error => return Err(error),
        })
    }
}

impl From<ApplyError> for Error {
    fn from(rejection: ApplyError) -> Self {
        rejection.explain().unwrap_or_else(Self::from)
    }
}

impl ApplyError {
    fn explain(self) -> Result<Error, InvalidName> {
        let named =
            |(topic, partition): (String, u32)| TopicName::new(&topic).map(|topic| TopicPartition { topic, partition });
        Ok(match self {
            Self::Overtaken => Error::Closed { what: "the broker that sent the request" },
            Self::Moved => Error::Closed { what: "the shard" },
            Self::UnknownTopic { topic } => Error::UnknownTopic { topic },
            Self::TopicExists { topic } => Error::TopicExists { topic },
            Self::TopicDeleted { topic } => Error::TopicDeleted { topic },
            Self::UnknownPartition { topic, partition, partitions } => {
                Error::UnknownPartition { topic, partition, partitions }
            }
            Self::UnexpectedOffset { partition, expected, end } => {
                Error::UnexpectedOffset { partition: named(partition)?, expected, end }
            }
            Self::OutOfOrder { partition, producer_id, expected, found } => {
                Error::OutOfOrderSequence { partition: named(partition)?, producer_id, expected, found }
            }
            Self::Fenced { producer_id, epoch, current } => Error::ProducerFenced { producer_id, epoch, current },
            Self::Invalid { what } => Error::InvalidRecord { what },
            Self::NoTransaction { partition, producer_id } => {
                Error::NoTransaction { partition: named(partition)?, producer_id }
            }
            Self::NotCoordinator { what } => Error::NotCoordinator { what },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_of_two_segment_sizes_counts() {
        let real = TopicConfig { segment_bytes: 5_000_001, ..TopicConfig::default() };
        let mut stored = settings(&real);
        stored.push(("segment.bytes".into(), "5001216".into()));
        assert_eq!(*config(&stored).expect("known settings"), real);
    }
}
