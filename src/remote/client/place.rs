//! The identity of a partition in a request.

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher13};

use crate::common::error::Error;
use crate::common::types::{TopicId, TopicName, TopicPartition};

/// A partition of one incarnation of a topic.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Place {
    pub(crate) topic_id: TopicId,
    pub(crate) name: TopicPartition,
}

impl Place {
    /// Returns the partition of whichever topic has this name.
    pub(crate) fn named(name: TopicPartition) -> Self {
        Self { topic_id: TopicId(0), name }
    }

    /// Returns whether the broker knows the topic by its ID.
    pub(crate) fn has_id(&self) -> bool {
        self.topic_id != TopicId(0) && self.topic_id != substitute_id(&self.name.topic)
    }

    pub(super) fn has_topic_of(&self, other: &Self) -> bool {
        self.topic_id == other.topic_id && self.name.topic == other.name.topic
    }

    pub(crate) fn deleted(&self) -> Error {
        Error::TopicDeleted { topic: self.name.topic.to_string() }
    }
}

/// Returns the ID that stands for a topic of a broker without topic IDs.
pub(crate) fn substitute_id(name: &TopicName) -> TopicId {
    let mut hasher = SipHasher13::new();
    hasher.write(name.as_str().as_bytes());
    TopicId(hasher.finish128().as_u128())
}
