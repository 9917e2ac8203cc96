//! What there is to be shared out: the topics, each with its name and its number of partitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::types::{PartitionId, TopicId, TopicName, TopicPartition};

/// A partition by its topic's identity: another topic under the same name is another one.
pub(crate) type TopicIdPartition = (TopicId, PartitionId);

/// The topics that there are at one time. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Topics(Arc<BTreeMap<TopicId, TopicShape>>);

/// What is shared out of one topic.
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
    /// All topics, by id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (TopicId, &TopicShape)> {
        self.0.iter().map(|(id, shape)| (*id, shape))
    }

    /// The partition as people know it; by the topic's id where there is no such topic any more.
    pub(crate) fn name_of(&self, (topic, partition): TopicIdPartition) -> TopicPartition {
        let gone = || TopicName::new(&topic.to_string()).expect("an id in hex keeps the grammar of names");
        TopicPartition { topic: self.0.get(&topic).map_or_else(gone, |shape| shape.name.clone()), partition }
    }
}
