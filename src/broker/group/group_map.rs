//! A map of the groups' entries, which can be searched by partition and by group.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use crate::broker::group::offset_record::Key;
use crate::common::types::{TopicId, TopicIdPartition};

/// A map that is sorted by partition, with an index by group.
#[derive(Debug)]
pub(crate) struct GroupMap<V> {
    entries: BTreeMap<Key, V>,
    by_group: BTreeSet<(Arc<str>, TopicIdPartition)>,
}

impl<V> GroupMap<V> {
    pub(super) fn insert(&mut self, key: Key, value: V) {
        let indexed = (Arc::clone(&key.group), (key.topic, key.partition));
        if self.entries.insert(key, value).is_none() {
            self.by_group.insert(indexed);
        }
    }

    pub(super) fn remove(&mut self, key: Key) {
        self.entries.remove(&key);
        self.by_group.remove(&(key.group, (key.topic, key.partition)));
    }

    /// Returns the entries of one group, sorted by partition.
    pub(super) fn of_group(&self, group: &str) -> impl Iterator<Item = (&Key, &V)> {
        let from = self.by_group.range((Arc::from(group), (TopicId(0), 0))..);
        from.take_while(move |(name, _)| **name == *group).filter_map(|(name, (topic, partition))| {
            self.entries.get_key_value(&Key { topic: *topic, partition: *partition, group: Arc::clone(name) })
        })
    }

    /// Returns the entries of one partition, sorted by group.
    #[cfg(feature = "queues")]
    pub(super) fn of_partition(&self, place: TopicIdPartition) -> impl Iterator<Item = (&Key, &V)> {
        let from = self.entries.range(Key::new(place.0, place.1, "")..);
        from.take_while(move |(key, _)| (key.topic, key.partition) == place)
    }

    pub(super) fn keys_of(&self, group: &str) -> Vec<Key> {
        self.of_group(group).map(|(key, _)| key.clone()).collect()
    }

    pub(super) fn has_group(&self, group: &str) -> bool {
        self.of_group(group).next().is_some()
    }
}

impl<V> Default for GroupMap<V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), by_group: BTreeSet::new() }
    }
}

impl<V> Deref for GroupMap<V> {
    type Target = BTreeMap<Key, V>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}
