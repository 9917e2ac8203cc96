//! The topic catalog: the topics as of the metadata shard's applied index.
//!
//! The broker's own topic list may be ahead of the catalog. The list is persisted with each change, while the shard
//! replays its log after a restart. A node that installs a snapshot also creates the snapshot's topics first.
//!
//! - PLACE-1: the result of a topic change depends only on the catalog (SM-1). The broker's list follows, unless it is
//!   already ahead.
//! - PLACE-2: a command for a listed topic names a metadata index by which the topic was created. A replica that had
//!   not reached that index would reject records that the others accept.
//! - PLACE-3: a snapshot of another shard names a metadata index by which the topics that it omits were deleted. Before
//!   that index, later records of those topics would get different offsets.

use std::sync::Arc;

use crate::broker::partition::replication::ControlCommand;
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::command::{config, settings};
use crate::cluster::raft::snapshot::{ShardSnapshot, TopicEntry};
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{TopicId, TopicName};
use crate::platform::sync::plain::Mutex;

type Topics = SortedMap<TopicName, Entry>;

/// The replicated list of topics. The metadata shard's [state](crate::cluster::raft::state_machine::ShardState) updates
/// it one entry at a time.
pub(crate) struct Catalog {
    registry: Arc<Registry>,
    /// The topics by name. The lock guards only this field.
    topics: Mutex<Topics>,
    /// An index in the metadata Raft log by which every topic change in the broker's persisted topic list had been
    /// committed, or 0 while no such index is known.
    horizon: AppliedIndex,
}

impl Catalog {
    /// Restores the replicated topic list from a Raft snapshot of the metadata shard (shard 0).
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if a topic has settings of a newer release.
    pub(crate) fn open(registry: &Arc<Registry>, checkpoint: &ShardSnapshot) -> Result<Self> {
        let topics = Mutex::new(topics_of(checkpoint)?);
        let catalog = Self { registry: Arc::clone(registry), topics, horizon: AppliedIndex::new(0) };
        catalog.after_apply(checkpoint.index());
        Ok(catalog)
    }

    /// Returns the horizon: an index in the metadata Raft log by which every topic creation and deletion in the
    /// broker's topic list had been committed. Other shards wait for this index so that all replicas agree on which
    /// topics exist (invariants PLACE-2 and PLACE-3). Returns `None` while no such index is known, as during log replay
    /// after a restart.
    pub(crate) fn horizon(&self) -> Option<u64> {
        Some(self.horizon.index()).filter(|index| *index > 0)
    }

    /// Waits until a metadata log index is known that covers every change in the broker's topic list, and returns that
    /// index. See [`horizon`](Self::horizon).
    pub(crate) async fn until_horizon(&self) -> u64 {
        self.horizon.until(1).await;
        self.horizon.index()
    }

    /// Raises the [`horizon`](Self::horizon), the metadata log index that covers every change in the broker's topic
    /// list, to `index`. Does nothing while no horizon is known. Call this before applying the metadata entry at
    /// `index`, so that the horizon already covers any topic that the entry creates or deletes.
    pub(crate) fn before_apply(&self, index: u64) {
        if self.horizon().is_some() {
            self.horizon.advance(index);
        }
    }

    /// Initializes the [`horizon`](Self::horizon), the metadata log index that covers every change in the broker's
    /// topic list, to `index`. Does so only once log replay has caught up, that is, once this catalog has the same
    /// topics as the broker's persisted list. Call this after applying the metadata entry at `index`.
    pub(crate) fn after_apply(&self, index: u64) {
        let is_decided = |(name, listed): &(TopicName, Entry)| {
            self.find(name, listed.id).is_some_and(|config| config.partitions >= listed.config.partitions)
        };
        if self.horizon().is_some() {
            return;
        }
        let (list, count) = (self.registry.context().meta.topics(), self.topics.lock().len());
        if list.len() == count && list.iter().all(is_decided) {
            self.horizon.advance(index);
        }
    }

    pub(crate) fn name_of(&self, id: TopicId) -> Option<TopicName> {
        self.topics.lock().iter().find(|(_, entry)| entry.id == id).map(|(name, _)| name.clone())
    }

    pub(crate) fn ids(&self) -> Vec<TopicId> {
        self.topics.lock().values().map(|entry| entry.id).collect()
    }

    fn find(&self, name: &TopicName, id: TopicId) -> Option<Arc<TopicConfig>> {
        self.topics.lock().get(name).filter(|entry| entry.id == id).map(|entry| Arc::clone(&entry.config))
    }

    /// Applies a committed control command, such as a topic creation, to this catalog and the broker's topics. The
    /// result of a topic change depends only on the catalog (invariant PLACE-1). Returns `false` if a conflicting
    /// change was committed first.
    ///
    /// # Errors
    /// As [`Registry::apply`]; [`Error::InvalidConfig`].
    pub(crate) fn apply(&self, change: &ControlCommand) -> Result<bool> {
        let mut resolved = None;
        let (name, entry) = match change {
            ControlCommand::Create { name, id, .. } if self.find(name, *id).is_some() => return Ok(true),
            ControlCommand::Create { name, id, config } => {
                config.check()?;
                let namesake = self.topics.lock().contains_key(name).then(|| name.clone());
                if let Some(other) = namesake.or_else(|| self.name_of(*id)) {
                    return Err(Error::TopicExists { topic: other.to_string() });
                }
                (name, Some(Entry { id: *id, config: Arc::clone(config) }))
            }
            ControlCommand::Alter { name, id, before, after } => {
                let config = self.find(name, *id).ok_or_else(|| Error::TopicDeleted { topic: name.to_string() })?;
                after.check().and_then(|()| after.check_after(before, name))?;
                let Some(after) = config.altered(before, after)? else { return Ok(false) };
                let (id, after) = (*id, Arc::new(after));
                // The broker's list may be ahead. Merging the request into it could give settings that the catalog
                // never had, so it gets the catalog's own transition.
                let listed = self.registry.context().meta.find(name).map(|entry| entry.config);
                let before = listed.filter(|listed| listed.equals_after_rounding(&config)).unwrap_or(config);
                resolved = Some(ControlCommand::Alter { name: name.clone(), id, before, after: Arc::clone(&after) });
                (name, Some(Entry { id, config: after }))
            }
            ControlCommand::Delete { name, id } => {
                self.find(name, *id).ok_or_else(|| Error::UnknownTopic { topic: name.to_string() })?;
                (name, None)
            }
            _ => return self.registry.apply(change),
        };
        match self.registry.apply(resolved.as_ref().unwrap_or(change)) {
            Ok(_) | Err(Error::TopicExists { .. } | Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
            Err(error) => return Err(error),
        }
        match entry {
            Some(entry) => self.topics.lock().insert(name.clone(), entry),
            None => self.topics.lock().remove(name),
        };
        Ok(true)
    }

    /// Returns all topics in the form stored in a snapshot.
    pub(crate) fn listed(&self) -> Vec<TopicEntry> {
        self.topics.lock().iter().map(|(name, entry)| listed(name, entry)).collect()
    }

    /// Makes the broker's topic list match that of another node's snapshot, by creating, altering and deleting topics.
    pub(crate) fn list_ahead(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let topics = topics_of(checkpoint)?;
        self.horizon.advance(checkpoint.index());
        for (name, Entry { id, .. }) in self.registry.context().meta.topics() {
            if topics.get(&name).is_none_or(|entry| entry.id != id) {
                self.registry.apply(&ControlCommand::Delete { name, id })?;
            }
        }
        for (name, Entry { id, config }) in topics {
            self.registry.apply(&ControlCommand::Create { name: name.clone(), id, config: Arc::clone(&config) })?;
            let topic = self.registry.topic(&name, OpenMode::Open, &TopicConfig::default())?;
            topic.alter_from(&topic.known_config(), config)?;
        }
        Ok(())
    }

    /// Replaces the catalog with the broker's persisted topic list. Use this when the list has changes whose Raft
    /// entries this node will never apply.
    pub(crate) fn adopt_list(&self) {
        let topics = self.registry.context().meta.topics().into_iter().collect();
        *self.topics.lock() = topics;
    }
}

/// Converts a topic to the form stored in snapshots.
pub(crate) fn listed(name: &TopicName, entry: &Entry) -> TopicEntry {
    TopicEntry { name: name.to_string(), id: entry.id.0, config: settings(&entry.config) }
}

fn topics_of(checkpoint: &ShardSnapshot) -> Result<Topics> {
    let topic = |listed: &TopicEntry| {
        Ok((TopicName::new(&listed.name)?, Entry { id: TopicId(listed.id), config: config(&listed.config)? }))
    };
    checkpoint.topics.iter().map(topic).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;

    #[test]
    fn replayed_alterations_leave_the_latest_settings() {
        let (broker, name) = (Broker::in_memory().expect("opened"), || TopicName::new("orders").expect("a name"));
        let configs = [(-1, 1), (1, 1), (9, 1), (9, 2)].map(|(gzip_level, min_insync_replicas)| {
            Arc::new(TopicConfig { gzip_level, min_insync_replicas, ..TopicConfig::default() })
        });
        let id = TopicId(1);
        let mut entries = vec![ControlCommand::Create { name: name(), id, config: Arc::clone(&configs[0]) }];
        for pair in configs.windows(2) {
            let (before, after) = (Arc::clone(&pair[0]), Arc::clone(&pair[1]));
            entries.push(ControlCommand::Alter { name: name(), id, before, after });
        }
        for start in ["first start", "restart"] {
            let catalog = Catalog::open(broker.registry(), &ShardSnapshot::default()).expect("opened");
            for change in &entries {
                assert!(catalog.apply(change).expect("applied"), "{start}");
            }
            assert_eq!(broker.registry().context().meta.find(&name()).expect("listed").config, configs[3], "{start}");
        }
    }

    #[test]
    fn replay_gives_same_results_and_delays_horizon() {
        let (broker, name) = (Broker::in_memory().expect("opened"), || TopicName::new("orders").expect("a name"));
        let create = |id| ControlCommand::Create { name: name(), id: TopicId(id), config: Arc::default() };
        let entries = [create(1), create(2), ControlCommand::Delete { name: name(), id: TopicId(1) }, create(3)];
        let start = || -> (Vec<_>, Vec<_>) {
            let catalog = Catalog::open(broker.registry(), &ShardSnapshot::default()).expect("opened");
            let apply = |(index, change)| {
                catalog.before_apply(index);
                let is_done = catalog.apply(change).is_ok();
                catalog.after_apply(index);
                (is_done, catalog.horizon())
            };
            (1..).zip(&entries).map(apply).unzip()
        };
        assert_eq!(start(), (vec![true, false, true, true], vec![Some(1), Some(2), Some(3), Some(4)]));
        assert_eq!(start(), (vec![true, false, true, true], vec![None, None, None, Some(4)]));
    }
}
