//! The snapshot of the topics that a broker's groups share.

use crate::broker::group::topic_metadata::{TopicShape, Topics};
use crate::broker::topic::metadata::{Entry, MetadataStore};
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;

/// The latest snapshot, with the revision at which it was taken. All groups share it, so that starting a group
/// takes no time or memory for each topic.
#[derive(Debug, Default)]
pub(crate) struct TopicsCache(Mutex<Option<(u64, Topics)>>);

impl TopicsCache {
    /// Returns a snapshot that has every change made before this call.
    pub(crate) fn get(&self, meta: &MetadataStore) -> Topics {
        let mut cached = self.0.lock();
        let revision = meta.revision();
        if let Some((_, topics)) = cached.as_ref().filter(|(taken_at, _)| *taken_at == revision) {
            return topics.clone();
        }
        let shape =
            |(name, entry): (TopicName, Entry)| (entry.id, TopicShape { name, partitions: entry.config.partitions });
        let topics: Topics = meta.topics().into_iter().map(shape).collect();
        *cached = Some((revision, topics.clone()));
        topics
    }
}
