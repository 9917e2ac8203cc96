//! The topics, as the first shard has decided on them up to the entry that it is at.
//!
//! The broker's own list may be ahead of that: it is on the disk with each change, and after a start the shard goes through
//! its entries once more. A node that catches up has the topics of a checkpoint before the rest of it, too.
//!
//! - T-1: what comes of a change follows from the catalog alone (M-1). The list follows, unless it is further already.
//! - T-2: who sends to a topic of the list names an entry by which it was made. A replica that is not so far would refuse
//!   records that the others take.
//! - T-3: the checkpoint of another shard names an entry by which the topics were deleted that it has forgotten. Before that
//!   entry their later records would get other offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::broker::partition::replication::Change;
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::cluster::raft::applied_index::Progress;
use crate::cluster::raft::command::{config, settings};
use crate::cluster::raft::snapshot::{Checkpoint, Listed};
use crate::common::config::{TopicConfig, Want};
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
use crate::platform::sync::plain::Mutex;

type Topics = BTreeMap<TopicName, Entry>;

/// Which topics there are. Its [ledger](crate::cluster::raft::state_machine::Ledger) changes it, one entry after the other.
pub(crate) struct Catalog {
    registry: Arc<Registry>,
    /// Guards only itself.
    topics: Mutex<Topics>,
    /// The broker's list has the partitions that there were after this entry; 0 while none is known.
    horizon: Progress,
}

impl Catalog {
    /// As it was at a checkpoint.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for settings of a newer release.
    pub(crate) fn open(registry: &Arc<Registry>, checkpoint: &Checkpoint) -> Result<Self> {
        let topics = Mutex::new(topics_of(checkpoint)?);
        let catalog = Self { registry: Arc::clone(registry), topics, horizon: Progress::new(0) };
        catalog.note_done(checkpoint.index());
        Ok(catalog)
    }

    /// An entry that the broker's list is not ahead of (T-2, T-3), if one is known yet.
    pub(crate) fn horizon(&self) -> Option<u64> {
        Some(self.horizon.index()).filter(|index| *index > 0)
    }

    /// Waits until one is.
    pub(crate) async fn until_horizon(&self) -> u64 {
        self.horizon.until(1).await;
        self.horizon.index()
    }

    /// An entry is about to be done that may change the list.
    pub(crate) fn note_coming(&self, index: u64) {
        if self.horizon().is_some() {
            self.horizon.advance(index);
        }
    }

    /// An entry is done: the list may be ahead no more.
    pub(crate) fn note_done(&self, index: u64) {
        let is_decided = |(name, listed): &(TopicName, Entry)| {
            self.find(name, listed.id).is_some_and(|config| config.partitions >= listed.config.partitions)
        };
        if self.horizon().is_some() {
            return;
        }
        let (list, count) = (self.registry.home().meta.topics(), self.topics.lock().len());
        if list.len() == count && list.iter().all(is_decided) {
            self.horizon.advance(index);
        }
    }

    pub(crate) fn name_of(&self, id: TopicId) -> Option<TopicName> {
        self.topics.lock().iter().find(|(_, entry)| entry.id == id).map(|(name, _)| name.clone())
    }

    fn find(&self, name: &TopicName, id: TopicId) -> Option<Arc<TopicConfig>> {
        self.topics.lock().get(name).filter(|entry| entry.id == id).map(|entry| Arc::clone(&entry.config))
    }

    /// Does what was decided (T-1). Whether it is done: not where another change came first that this one did not know of.
    ///
    /// # Errors
    /// As [`Registry::apply`]; [`Error::InvalidConfig`].
    pub(crate) fn apply(&self, change: &Change) -> Result<bool> {
        let (name, entry) = match change {
            Change::Create { name, id, .. } if self.find(name, *id).is_some() => return Ok(true),
            Change::Create { name, id, config } => {
                config.check()?;
                let namesake = self.topics.lock().contains_key(name).then(|| name.clone());
                if let Some(other) = namesake.or_else(|| self.name_of(*id)) {
                    return Err(Error::TopicExists { topic: other.to_string() });
                }
                (name, Some(Entry { id: *id, config: Arc::clone(config) }))
            }
            Change::Alter { name, id, before, after } => {
                let config = self.find(name, *id).ok_or_else(|| Error::TopicDeleted { topic: name.to_string() })?;
                after.check().and_then(|()| after.check_after(before, name))?;
                if !config.is_seen_as(before) {
                    return Ok(false);
                }
                (name, Some(Entry { id: *id, config: Arc::clone(after) }))
            }
            Change::Delete { name, id } => {
                self.find(name, *id).ok_or_else(|| Error::UnknownTopic { topic: name.to_string() })?;
                (name, None)
            }
            _ => return self.registry.apply(change),
        };
        match self.registry.apply(change) {
            Ok(_) | Err(Error::TopicExists { .. } | Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
            Err(error) => return Err(error),
        }
        match entry {
            Some(entry) => self.topics.lock().insert(name.clone(), entry),
            None => self.topics.lock().remove(name),
        };
        Ok(true)
    }

    /// For a checkpoint.
    pub(crate) fn listed(&self) -> Vec<Listed> {
        self.topics.lock().iter().map(|(name, entry)| listed(name, entry)).collect()
    }

    /// Has the broker list the topics of another node's checkpoint, and no others.
    ///
    /// # Errors
    /// As [`Registry::apply`].
    pub(crate) fn list_ahead(&self, checkpoint: &Checkpoint) -> Result<()> {
        let topics = topics_of(checkpoint)?;
        self.horizon.advance(checkpoint.index());
        for (name, Entry { id, .. }) in self.registry.home().meta.topics() {
            if topics.get(&name).is_none_or(|entry| entry.id != id) {
                self.registry.apply(&Change::Delete { name, id })?;
            }
        }
        for (name, Entry { id, config }) in topics {
            self.registry.apply(&Change::Create { name: name.clone(), id, config: Arc::clone(&config) })?;
            let topic = self.registry.topic(&name, Want::Open, &TopicConfig::default())?;
            topic.alter_from(&topic.config(), config)?;
        }
        Ok(())
    }

    /// Takes the broker's list for decided: the entries that it is ahead by will never come.
    pub(crate) fn adopt_list(&self) {
        let topics = self.registry.home().meta.topics().into_iter().collect();
        *self.topics.lock() = topics;
    }
}

/// A topic as it is written, and told to others.
pub(crate) fn listed(name: &TopicName, entry: &Entry) -> Listed {
    Listed { name: name.to_string(), id: entry.id.0, config: settings(&entry.config) }
}

fn topics_of(checkpoint: &Checkpoint) -> Result<Topics> {
    let topic = |listed: &Listed| {
        Ok((TopicName::new(&listed.name)?, Entry { id: TopicId(listed.id), config: config(&listed.config)? }))
    };
    checkpoint.topics.iter().map(topic).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;

    #[test]
    fn after_a_start_the_same_comes_of_each_entry_and_nobody_sends_to_a_topic_before_its_own() {
        let (broker, name) = (Broker::in_memory().expect("opened"), || TopicName::new("orders").expect("a name"));
        let create = |id| Change::Create { name: name(), id: TopicId(id), config: Arc::default() };
        let entries = [create(1), create(2), Change::Delete { name: name(), id: TopicId(1) }, create(3)];
        let start = || -> (Vec<_>, Vec<_>) {
            let catalog = Catalog::open(broker.registry(), &Checkpoint::default()).expect("opened");
            let apply = |(index, change)| {
                catalog.note_coming(index);
                let is_done = catalog.apply(change).is_ok();
                catalog.note_done(index);
                (is_done, catalog.horizon())
            };
            (1..).zip(&entries).map(apply).unzip()
        };
        assert_eq!(start(), (vec![true, false, true, true], vec![Some(1), Some(2), Some(3), Some(4)]));
        assert_eq!(start(), (vec![true, false, true, true], vec![None, None, None, Some(4)]));
    }
}
