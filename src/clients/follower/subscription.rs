//! The partitions that a follower's consumer wants to read.

use std::fmt;

use crate::broker::topic::metadata::Entry;
use crate::clients::consumer::subscription::Rule;
use crate::clients::follower::catalog::Topics;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId, TopicName, TopicPartition};

/// Topics and partitions given by name, and predicates that select topics.
#[derive(Clone, Default)]
pub(super) struct Subscription {
    /// Topics that are read with all their present and future partitions.
    pub(super) topics: Vec<String>,
    /// Single partitions.
    pub(super) partitions: Vec<(String, PartitionId)>,
    pub(super) rules: Vec<Rule>,
    /// Whether a name may be that of an internal topic.
    pub(super) allows_internal: bool,
    /// The IDs that the named topics had when the consumer was built. A name does not select a later topic.
    ids: SortedMap<String, TopicId>,
}

impl Subscription {
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.partitions.is_empty() && self.rules.is_empty()
    }

    /// Binds the names to the topics that have them now.
    ///
    /// # Errors
    /// Fails if a named topic is internal or missing, or if one of the named partitions is not in this directory.
    pub(super) fn bind(&mut self, topics: &Topics) -> Result<()> {
        for name in self.topics.iter().chain(self.partitions.iter().map(|(name, _)| name)) {
            if !self.allows_internal {
                TopicName::new_for_users(name)?;
            }
            self.ids.insert(name.clone(), topics.get(name)?.1.id);
        }
        self.named(topics).try_for_each(|(partition, _)| topics.owner(&partition).map(drop))
    }

    /// Returns the partitions of `topics` that are subscribed to, once each, and the named ones first.
    pub(super) fn select(&self, topics: &Topics) -> Vec<(TopicPartition, TopicId)> {
        let matching = topics.iter().filter(|(name, _)| self.matches(name));
        let matching = matching.flat_map(|(name, entry)| partitions_of(name, entry));
        let mut seen = SortedSet::new();
        self.named(topics).chain(matching).filter(|(partition, _)| seen.insert(partition.clone())).collect()
    }

    /// Returns whether a predicate selects the topic.
    fn matches(&self, name: &TopicName) -> bool {
        !name.is_internal() && self.rules.iter().any(|rule| rule(name))
    }

    /// Returns whether a name or a predicate selects a topic of this name.
    pub(super) fn covers(&self, name: &TopicName) -> bool {
        self.ids.contains_key(name.as_str()) || self.matches(name)
    }

    /// Returns whether the topic was given by name.
    pub(super) fn is_named(&self, name: &TopicName, id: TopicId) -> bool {
        self.ids.get(name.as_str()) == Some(&id)
    }

    /// Returns the error for a subscription that can never select a partition again, because it has no predicate and all
    /// its topics are deleted.
    pub(super) fn end(&self, topics: &Topics) -> Option<Error> {
        let names = || self.ids.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        (self.rules.is_empty() && self.named(topics).next().is_none()).then(|| Error::TopicDeleted { topic: names() })
    }

    /// Returns the named partitions of the topics that still exist.
    fn named(&self, topics: &Topics) -> impl Iterator<Item = (TopicPartition, TopicId)> {
        let find =
            move |name: &String| topics.get(name).ok().filter(|(_, entry)| self.ids.get(name) == Some(&entry.id));
        let whole = self.topics.iter().filter_map(find);
        let single = self.partitions.iter().filter_map(move |(name, partition)| {
            find(name).map(|(topic, entry)| (TopicPartition { topic: topic.clone(), partition: *partition }, entry.id))
        });
        whole.flat_map(|(name, entry)| partitions_of(name, entry)).chain(single)
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("topics", &self.topics)
            .field("partitions", &self.partitions)
            .field("rules", &self.rules.len())
            .finish_non_exhaustive()
    }
}

fn partitions_of(topic: &TopicName, entry: &Entry) -> impl Iterator<Item = (TopicPartition, TopicId)> {
    (0..entry.config.partitions).map(|partition| (TopicPartition { topic: topic.clone(), partition }, entry.id))
}
