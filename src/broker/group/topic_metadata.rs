//! The topic metadata that partition assignment needs: names and partition counts.

use std::sync::Arc;

use crate::common::sorted::SortedMap;
use crate::common::types::{TopicId, TopicIdPartition, TopicName, TopicPartition};

/// A snapshot of all topics' names and partition counts. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Topics(Arc<SortedMap<TopicId, TopicShape>>);

/// The name and partition count of one topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct TopicShape {
    pub(crate) name: TopicName,
    pub(crate) partitions: u32,
}

impl FromIterator<(TopicId, TopicShape)> for Topics {
    fn from_iter<I: IntoIterator<Item = (TopicId, TopicShape)>>(topics: I) -> Self {
        Self(Arc::new(topics.into_iter().collect()))
    }
}

impl Topics {
    /// Iterates over all topics in ID order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (TopicId, &TopicShape)> {
        self.0.iter().map(|(id, shape)| (*id, shape))
    }

    /// Returns the partition count of a topic, or 0 if it was deleted.
    pub(crate) fn partitions_of(&self, topic: TopicId) -> u32 {
        self.0.get(&topic).map_or(0, |shape| shape.partitions)
    }

    /// Returns the partition with its topic's name. If the topic was deleted, its ID is used as the name.
    pub(crate) fn name_of(&self, (topic, partition): TopicIdPartition) -> TopicPartition {
        let gone = || TopicName::new(&topic.to_string()).expect("a hex topic ID is a valid topic name");
        TopicPartition { topic: self.0.get(&topic).map_or_else(gone, |shape| shape.name.clone()), partition }
    }
}
