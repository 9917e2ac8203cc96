//! The form in which an [`Error`] travels to a remote client, so that the client gets the variant that a local caller
//! would get.

use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::intern::intern;
use crate::common::error::Error;
use crate::common::types::{Timestamp, TopicName, TopicPartition};

/// The type of a field of an error.
pub(crate) trait Portable: Sized {
    type Wire: Clone + std::fmt::Debug + Serialize + DeserializeOwned;

    fn to_wire(&self) -> Self::Wire;
    fn from_wire(wire: Self::Wire) -> Option<Self>;
}

macro_rules! unchanged {
    ($($type:ty),*) => {$(
        impl Portable for $type {
            type Wire = Self;

            fn to_wire(&self) -> Self {
                Clone::clone(self)
            }

            fn from_wire(wire: Self) -> Option<Self> {
                Some(wire)
            }
        }
    )*};
}

unchanged!(String, bool, i16, i64, u32, u64, usize, Option<u64>, Duration, Timestamp);

impl Portable for &'static str {
    type Wire = String;

    fn to_wire(&self) -> String {
        (*self).into()
    }

    fn from_wire(wire: String) -> Option<Self> {
        intern(&wire)
    }
}

impl Portable for PathBuf {
    type Wire = String;

    fn to_wire(&self) -> String {
        self.display().to_string()
    }

    fn from_wire(wire: String) -> Option<Self> {
        Some(wire.into())
    }
}

impl Portable for TopicPartition {
    type Wire = (String, u32);

    fn to_wire(&self) -> Self::Wire {
        (self.topic.to_string(), self.partition)
    }

    fn from_wire((topic, partition): Self::Wire) -> Option<Self> {
        Some(Self { topic: TopicName::new(&topic).ok()?, partition })
    }
}

macro_rules! remote_errors {
    ($($variant:ident { $($field:ident: $type:ty),* },)*) => {
        /// An error of the broker. Any other variant of [`Error`] travels as a Kafka error code and a message.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub(crate) enum RemoteError {
            $($variant { $($field: <$type as Portable>::Wire),* },)*
        }

        impl RemoteError {
            pub(crate) fn of(error: &Error) -> Option<Self> {
                match error {
                    $(Error::$variant { $($field),* } => Some(Self::$variant { $($field: $field.to_wire()),* }),)*
                    _ => None,
                }
            }

            pub(crate) fn into_error(self) -> Option<Error> {
                Some(match self {
                    $(Self::$variant { $($field),* } => Error::$variant { $($field: Portable::from_wire($field)?),* },)*
                })
            }
        }
    };
}

/// A name for `&'static str`, because serde's derive would try to borrow a field whose type spells out a lifetime.
type Text = &'static str;

// New variants go at the end. `Closed`, `NotAMember` and `OutOfTouch` are missing on purpose: they describe the node, so
// the client tries another.
remote_errors! {
    InvalidConfig { setting: Text, value: String, limit: String },
    RecordTooLarge { topic: String, size: usize, limit: usize },
    InvalidRecord { what: String },
    InvalidTimestamp { topic: String, timestamp: Timestamp, earliest: Timestamp, latest: Timestamp },
    UnknownTopic { topic: String },
    TopicExists { topic: String },
    UnknownPartition { topic: String, partition: u32, partitions: u32 },
    Unsupported { what: String },
    StorageFull { path: PathBuf, free: u64, needed: u64, min_free: u64, budget: Option<u64> },
    OffsetOutOfRange { partition: TopicPartition, offset: u64, first: u64, end: u64 },
    GroupInUse { group: String },
    NotCoordinator { what: String },
    TopicDeleted { topic: String },
    TooManyTopics { topic: String, limit: usize },
    UnknownGroup { group: String },
    GroupNotEmpty { group: String, members: usize },
    InconsistentGroup { group: String, reason: String },
    Evicted { group: String, reason: Text, may_rejoin: bool },
    Revoked { group: String, partition: TopicPartition },
    CommitAhead { partition: TopicPartition, offset: u64, position: u64 },
    UnexpectedOffset { partition: TopicPartition, expected: u64, end: u64 },
    OutOfOrderSequence { partition: TopicPartition, producer_id: i64, expected: u64, found: u64 },
    ProducerFenced { producer_id: i64, epoch: i16, current: i16 },
    DeliveryExpired { queue: String, partition: TopicPartition, offset: u64 },
    Denied { principal: String, operation: Text, resource: String },
    Throttled { who: String, what: Text, per_second: u64, retry_after: Duration },
    NoQuota { who: String, what: Text },
    NotEnoughReplicas { partition: TopicPartition, in_sync: usize, required: usize },
    NoCluster { what: Text, way_out: Text },
    NotAtomic { topic: String },
    Timeout { what: Text, after: Duration, way_out: Text },
}
