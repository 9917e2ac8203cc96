//! What a shard decides: its log's entries, and what came of each.
//!
//! On the disk and between nodes they are written with postcard, where a variant is its number. So variants and fields
//! are only ever added at the end, and a node that meets one that it does not know stops rather than guesses (F-29).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::broker::partition::atomic_batch::Parcel;
use crate::broker::partition::replication::{Change, Place};
use crate::cluster::raft::NodeId;
use crate::cluster::raft::placement::Placement;
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::types::{InvalidName, Offset, TopicId, TopicName, TopicPartition};

/// One decision: some things that are done in this order. Each may be refused by itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) origin: Origin,
    /// When it was asked for, by the clock of who did, in milliseconds since 1970.
    pub(crate) at: i64,
    /// It counts on everything up to here in the first shard: on its topics being there.
    pub(crate) after: u64,
    pub(crate) items: Vec<Item>,
}

/// Who has asked, and for the how manieth time: so that what is asked for again after an answer was lost is done once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Or a visitor's number, which has the highest bit and was drawn.
    pub(crate) node: NodeId,
    /// Higher whenever the node has started.
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
}

impl Origin {
    pub(crate) const VISITOR: NodeId = 1 << 63;

    /// Whether a program has asked that is no member.
    pub(crate) fn is_visitor(self) -> bool {
        self.node & Self::VISITOR != 0
    }
}

/// One thing to be done.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Item {
    /// Gives the batch's first offset.
    Append {
        place: RawPlace,
        expected: Option<Offset>,
        count: u32,
        max_timestamp: i64,
        batch: Bytes,
    },
    /// This and the next four give 1, or 0 where another change came first.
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
        place: RawPlace,
        before: Offset,
    },
    RaiseEpoch {
        place: RawPlace,
        producer_id: i64,
        epoch: i16,
    },
    /// The first members of all, by name and address; their ids are 1, 2 and so on. It counts once.
    Found {
        members: Vec<(String, String)>,
    },
    /// Lets a node in; gives its id.
    Enrol {
        name: String,
        address: String,
        attempt: u64,
    },
    /// It has come: from now on it is a member, in place of one that had its name.
    Come {
        node: NodeId,
    },
    /// Has a member give up its shards, and then go. Gives 0 where it is none, or the last that stays.
    Dismiss {
        node: NodeId,
    },
    /// It has.
    Forget {
        node: NodeId,
    },
    /// Says where a member can be reached, by its peers and by Kafka's clients.
    Announce {
        node: NodeId,
        address: String,
        clients: Option<(String, u16)>,
    },
    /// All members but this one are lost.
    Remain {
        node: NodeId,
        name: String,
        address: String,
    },
    /// Lets a producer write in a transaction until a marker comes. Gives 1.
    Admit {
        place: RawPlace,
        producer_id: i64,
        epoch: i16,
        coordinator: i32,
    },
    /// Says where the shards are to be. Gives 1.
    Place(Placement),
    /// Appends all parcels, or none if the first would not lie at `expected`. Gives `expected`, or 0.
    Atomic {
        expected: Option<Offset>,
        parcels: Vec<Parcel>,
    },
}

/// A topic's id, and a partition of it.
pub(crate) type RawPlace = (u128, u32);

/// A topic's settings by name, as [`TopicConfig::entries`] gives them.
pub(crate) type Settings = Vec<(String, String)>;

/// What came of the items of a command, by their order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Decided(pub(crate) Vec<Result<u64, Refusal>>);

/// Why something was not done: the same on all nodes. The words for people are [`Error`]'s.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// What was asked for later has been done already.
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
}

/// A place, as it is written.
pub(crate) fn raw((topic, partition): Place) -> RawPlace {
    (topic.0, partition)
}

/// The place that was meant.
pub(crate) fn place((topic, partition): RawPlace) -> Place {
    (TopicId(topic), partition)
}

/// Encodes a topic's settings for other nodes.
///
/// Older nodes reject some values of `segment.bytes`, and of two entries with one name they use the last. So where it is
/// needed, a value that they accept follows the real one. This release uses the first.
pub(crate) fn settings(config: &TopicConfig) -> Settings {
    let for_older = Some(config.for_older_nodes().segment_bytes).filter(|bytes| *bytes != config.segment_bytes);
    let entries = config.entries().into_iter().chain(for_older.map(|bytes| ("segment.bytes", bytes.to_string())));
    entries.map(|(name, value)| (name.into(), value)).collect()
}

pub(crate) fn config(settings: &Settings) -> Result<Arc<TopicConfig>> {
    let mut config = TopicConfig::default();
    // In reverse, so that the first entry of a name wins.
    settings.iter().rev().try_for_each(|(name, value)| config.set(name, value))?;
    Ok(Arc::new(config))
}

impl Command {
    /// How many bytes it takes, roughly.
    pub(crate) fn weight(&self) -> usize {
        self.items.iter().map(Item::weight).sum()
    }
}

impl Item {
    /// How many bytes it takes, roughly.
    pub(crate) fn weight(&self) -> usize {
        const SMALL: usize = 64;
        match self {
            Self::Append { batch, .. } => batch.len() + SMALL,
            Self::Atomic { parcels, .. } => parcels.iter().map(|parcel| parcel.batch.len() + SMALL).sum(),
            _ => 4 * SMALL,
        }
    }

    /// Whether it is no more than a short copy into the page cache.
    pub(crate) fn is_quick(&self) -> bool {
        matches!(self, Self::Append { batch, .. } if batch.len() <= 64 << 10)
    }

    /// The partitions that must be here with all that was done to them before.
    pub(crate) fn needs(&self) -> Vec<Place> {
        match self {
            Self::Append { place: at, .. }
            | Self::Trim { place: at, .. }
            | Self::RaiseEpoch { place: at, .. }
            | Self::Admit { place: at, .. } => {
                vec![place(*at)]
            }
            Self::Atomic { parcels, .. } => parcels.iter().map(|parcel| parcel.place).collect(),
            _ => Vec::new(),
        }
    }

    /// The change that it asks for, if it is one that a [`Registry`](crate::broker::topic::registry::Registry) does.
    ///
    /// # Errors
    /// [`Error::InvalidName`] or [`Error::InvalidConfig`] if it comes from a newer release.
    pub(crate) fn change(&self) -> Result<Option<Change>> {
        Ok(Some(match self {
            Self::Create { name, id, config: settings } => {
                Change::Create { name: TopicName::new(name)?, id: TopicId(*id), config: config(settings)? }
            }
            Self::Alter { name, id, before, after } => Change::Alter {
                name: TopicName::new(name)?,
                id: TopicId(*id),
                before: config(before)?,
                after: config(after)?,
            },
            Self::Delete { name, id } => Change::Delete { name: TopicName::new(name)?, id: TopicId(*id) },
            Self::Trim { place: at, before } => Change::Trim { place: place(*at), before: *before },
            Self::RaiseEpoch { place: at, producer_id, epoch } => {
                Change::RaiseEpoch { place: place(*at), producer_id: *producer_id, epoch: *epoch }
            }
            Self::Admit { place: at, producer_id, epoch, coordinator } => {
                Change::Admit { place: place(*at), producer_id: *producer_id, epoch: *epoch, coordinator: *coordinator }
            }
            _ => return Ok(None),
        }))
    }
}

impl From<Change> for Item {
    fn from(change: Change) -> Self {
        match change {
            Change::Create { name, id, config } => {
                Self::Create { name: name.to_string(), id: id.0, config: settings(&config) }
            }
            Change::Alter { name, id, before, after } => {
                Self::Alter { name: name.to_string(), id: id.0, before: settings(&before), after: settings(&after) }
            }
            Change::Delete { name, id } => Self::Delete { name: name.to_string(), id: id.0 },
            Change::Trim { place, before } => Self::Trim { place: raw(place), before },
            Change::RaiseEpoch { place, producer_id, epoch } => {
                Self::RaiseEpoch { place: raw(place), producer_id, epoch }
            }
            Change::Admit { place, producer_id, epoch, coordinator } => {
                Self::Admit { place: raw(place), producer_id, epoch, coordinator }
            }
        }
    }
}

impl Refusal {
    /// What an error says to all nodes.
    ///
    /// # Errors
    /// It back, if it is this node's alone: its disk is full, say. Others have done what this one could not.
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

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        refusal.explain().unwrap_or_else(Self::from)
    }
}

impl Refusal {
    fn explain(self) -> Result<Error, InvalidName> {
        let named =
            |(topic, partition): (String, u32)| TopicName::new(&topic).map(|topic| TopicPartition { topic, partition });
        Ok(match self {
            Self::Overtaken => Error::Closed { what: "the broker that has asked" },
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
    fn small_segments_reach_new_nodes_unchanged_and_older_nodes_in_a_form_that_they_accept() {
        for (segment_bytes, max_message_bytes) in [(1 << 20, 1 << 20), (5_000_001, 1024), (64 << 20, 100_000_000)] {
            let real = TopicConfig { segment_bytes, max_message_bytes, ..TopicConfig::default() };
            assert_eq!(*config(&settings(&real)).expect("known settings"), real);
            // An older node applies the entries in order, and then checks these limits.
            let mut older = TopicConfig::default();
            settings(&real).iter().for_each(|(name, value)| older.set(name, value).expect("a known setting"));
            assert!(older.segment_bytes % 4096 == 0 && u64::from(max_message_bytes) <= older.segment_bytes / 4 - 64);
            assert_eq!(older, real.for_older_nodes());
            assert_eq!(older, older.for_older_nodes());
        }
        assert_eq!(settings(&TopicConfig::default()).len(), 15, "the settings that older nodes know, once each");
    }
}
