//! The topic registry, which creates, opens and deletes a broker's topics by name.
//!
//! That work can take seconds for a topic with many partitions, so it runs without the registry's lock. A thread
//! [claims](Claim) the topic's name instead, and only callers that need the same name wait for it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::partition::replication::ControlCommand;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::knowledge::Freshness;
use crate::broker::topic::metadata::{Deletion, Entry, MetadataWriteError};
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition, TopicName};
use crate::platform::runtime_thread::{assert_may_block, blocking};
use crate::platform::sync::plain::{Condvar, Mutex, MutexGuard};
use crate::platform::timer::Timed;
use crate::ring::Notify;

/// The topics of one broker.
#[derive(Debug)]
pub(crate) struct Registry {
    context: Arc<BrokerContext>,
    policy: Policy,
    /// The open topics and the claimed names. This lock is never held during I/O.
    topics: Mutex<Topics>,
    /// Wakes the threads that wait for a claim to end.
    released: Condvar,
    /// The uptimes that [`wake_after`](Self::wake_after) was asked for. No other lock is taken while this one is held.
    wake_times: Mutex<SortedSet<Duration>>,
    /// No observer is called and no other lock is taken while this lock is held.
    observers: Mutex<Vec<Weak<dyn TopicObserver>>>,
}

/// A client that holds a topic's records between calls, and must release them when nothing can read them any more.
pub(crate) trait TopicObserver: Send + Sync {
    /// Handles the deletion of a topic, or the close of the broker. It must not block.
    fn on_topic_ended(&self, id: TopicId);
}

/// Limits and defaults for topic creation.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// Maximum number of topics, excluding internal topics.
    pub(crate) topics_max: usize,
    /// Configuration for topics that are auto-created, and the defaults for those that Kafka clients create.
    pub(crate) topic_defaults: TopicConfig,
    /// Whether a topic is auto-created when a producer or consumer requests it.
    pub(crate) creates_on_demand: bool,
}

#[derive(Debug, Default)]
struct Topics {
    open: SortedMap<TopicName, Topic>,
    claimed: SortedMap<TopicName, Activity>,
    /// The unlisted topics that [`prepare`](Registry::prepare) has created, each with the clock's uptime at that moment.
    prepared: SortedMap<TopicName, (Topic, Duration)>,
    /// The partitions of deleted topics. A producer may still have a lingering batch for one, whose failure the close must report.
    deleted: Vec<Weak<Partition>>,
    is_closed: bool,
}

impl Topics {
    fn note_deleted(&mut self, topic: &Topic) {
        self.deleted.retain(|partition| partition.strong_count() > 0);
        self.deleted.extend(topic.open_partitions().map(Arc::downgrade));
    }
}

/// What a thread is doing with the topic whose name it has claimed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Activity {
    Opening,
    Creating,
    Deleting,
}

/// The exclusive right to open, create or delete the topic `name`. It ends on drop.
struct Claim<'a> {
    registry: &'a Registry,
    name: &'a TopicName,
}

impl Claim<'_> {
    /// Registers `topic` as open and ends the claim.
    fn publish(self, topic: Topic) -> Topic {
        self.registry.topics.lock().open.insert(self.name.clone(), topic.clone());
        topic
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.registry.topics.lock().claimed.remove(self.name);
        self.registry.released.notify_all();
    }
}

impl Registry {
    /// Creates the registry and removes any remaining files of deleted topics.
    pub(crate) fn new(context: Arc<BrokerContext>, policy: Policy) -> Self {
        context.notify_topics_changed();
        // Ignore errors: leftover files only waste space.
        let _ = context.remove_deleted(context.meta.deleted());
        let (topics, wake_times, observers) = Default::default();
        Self { context, policy, topics, released: Condvar::new(), wake_times, observers }
    }

    /// Registers `observer` until it is dropped.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn observe(&self, observer: Weak<dyn TopicObserver>) {
        let mut observers = self.observers.lock();
        observers.retain(|observer| observer.strong_count() > 0);
        observers.push(observer);
    }

    fn notify_ended(&self, topic: &Topic) {
        let observers = self.observers.lock().clone();
        observers.iter().filter_map(Weak::upgrade).for_each(|observer| observer.on_topic_ended(topic.id()));
    }

    /// Locks the registry at a moment when no thread has claimed `name`.
    fn lock_unclaimed(&self, name: &TopicName) -> MutexGuard<'_, Topics> {
        assert_may_block();
        let mut topics = self.topics.lock();
        self.released.wait_while(&mut topics, |topics| topics.claimed.contains_key(name));
        topics
    }

    /// Claims `name`, which must be unclaimed, and unlocks the registry.
    fn claim<'a>(&'a self, mut topics: MutexGuard<'_, Topics>, name: &'a TopicName, activity: Activity) -> Claim<'a> {
        topics.claimed.insert(name.clone(), activity);
        Claim { registry: self, name }
    }

    /// Returns the state shared by the broker's topics.
    pub(crate) fn context(&self) -> &Arc<BrokerContext> {
        &self.context
    }

    /// Returns the names of all topics, sorted.
    pub(crate) fn names(&self) -> Vec<TopicName> {
        self.context.meta.topics().into_iter().map(|(name, _)| name).collect()
    }

    /// Returns the name and ID of every topic, sorted by name.
    pub(crate) fn names_with_ids(&self) -> Vec<(TopicName, TopicId)> {
        self.context.meta.topics().into_iter().map(|(name, entry)| (name, entry.id)).collect()
    }

    /// Returns the IDs of all topics.
    pub(crate) fn ids(&self) -> SortedSet<TopicId> {
        self.context.meta.topics().into_iter().map(|(_, entry)| entry.id).collect()
    }

    /// Returns a counter that increases whenever a topic is created, deleted or altered.
    pub(crate) fn version(&self) -> u64 {
        self.context.meta.version()
    }

    /// Returns the notifier that fires whenever the [version](Self::version) changes.
    pub(crate) fn changed(&self) -> &Notify {
        self.context.meta.changed()
    }

    /// Wakes the waiters on [`changed`](Self::changed) after `time`, even if no topic has changed.
    pub(crate) fn wake_after(self: &Arc<Self>, time: Duration) {
        let due = self.context.wake_timer.due_in(time);
        self.wake_times.lock().insert(due);
        if !self.context.wake_timer.at(due, self) {
            // The waiters wake at the next change instead.
            self.wake_times.lock().remove(&due);
        }
    }

    /// Returns the topics that are being opened, which can be slow after a crash.
    #[cfg(feature = "queues")]
    pub(crate) fn opening(&self) -> Vec<TopicName> {
        let topics = self.topics.lock();
        topics.claimed.iter().filter(|(_, it)| **it == Activity::Opening).map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether opening the topic `name` would do I/O, or wait for another thread's.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn is_pending(&self, name: &TopicName) -> bool {
        let topics = self.topics.lock();
        (!topics.open.contains_key(name) || topics.claimed.contains_key(name)) && self.context.meta.find(name).is_some()
    }

    /// Updates the topic `only`, or the whole list, if it is the copy of a remote broker's. A node waits while it is
    /// catching up, but serves the topics that it has if it finds no quorum.
    ///
    /// # Errors
    /// The errors of [`refresh_topics`](crate::broker::partition::replication::RemoteHooks::refresh_topics).
    pub(crate) fn refresh(&self, only: Option<&TopicName>) -> Result<()> {
        let knowledge = &self.context.knowledge;
        let is_missing = knowledge.is_of_node() && only.is_some_and(|name| self.context.meta.find(name).is_none());
        knowledge.wait_for(ShardKey::METADATA, if is_missing { Freshness::Stale } else { Freshness::Unknown })?;
        self.context.role().refresh_topics(only)
    }

    /// Makes a node that lacks the topic `name` ask its quorum. Call it before reporting an unknown topic.
    ///
    /// # Errors
    /// [`Error::Timeout`] without a quorum.
    pub(crate) fn confirm_if_missing(&self, name: &TopicName) -> Result<()> {
        if self.context.meta.find(name).is_some() {
            Ok(())
        } else {
            self.context.knowledge.catch_up([ShardKey::METADATA])
        }
    }

    /// Updates a topic like [`refresh`](Self::refresh), unless it is open. A remote broker follows the open topics anyway.
    ///
    /// # Errors
    /// The errors of [`refresh`](Self::refresh).
    pub(crate) fn refresh_unless_open(&self, name: &TopicName) -> Result<()> {
        let is_open = self.topics.lock().open.contains_key(name);
        if is_open && self.context.role().is_remote() { Ok(()) } else { self.refresh(Some(name)) }
    }

    /// Returns the names of the open topics.
    #[cfg(feature = "client")]
    pub(crate) fn open_names(&self) -> Vec<TopicName> {
        self.topics.lock().open.keys().cloned().collect()
    }

    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn open_topics(&self) -> Vec<Topic> {
        self.topics.lock().open.values().cloned().collect()
    }

    /// Opens or creates a topic.
    pub(crate) fn topic(&self, name: &TopicName, want: OpenMode, config: &TopicConfig) -> Result<Topic> {
        let mut topics = self.topics.lock();
        // A topic that is being created does not exist until it is listed, so a caller that only opens need not wait.
        let must_wait = || want != OpenMode::Open || self.context.meta.find(name).is_some();
        let listed = loop {
            if topics.is_closed {
                return Err(Error::Closed { what: "the broker" });
            }
            match topics.claimed.contains_key(name) {
                false => break self.context.meta.find(name),
                true if must_wait() => blocking(|| self.released.wait(&mut topics)),
                true => break None,
            }
        };
        if let Some(entry) = listed {
            if want == OpenMode::Create {
                return Err(Error::TopicExists { topic: name.to_string() });
            }
            if let Some(topic) = topics.open.get(name) {
                return Ok(topic.clone());
            }
            let claim = self.claim(topics, name, Activity::Opening);
            let _opening = span!(target: "headwater::registry", "open", topic = name);
            return Ok(claim.publish(blocking(|| Topic::open(&self.context, name.clone(), entry))?));
        }
        if want == OpenMode::Open {
            return Err(Error::UnknownTopic { topic: name.to_string() });
        }
        config.check()?;
        let limit = self.policy.topics_max;
        let creating = topics.claimed.iter().filter(|(_, it)| **it == Activity::Creating).map(|(name, _)| name);
        if !name.is_internal() && self.context.meta.count_with(creating) >= limit {
            return Err(Error::TooManyTopics { topic: name.to_string(), limit });
        }
        let fs = &self.context.fs;
        let mut id = config.id_from((u128::from(fs.random()) << 64) | u128::from(fs.random()));
        // A cluster keeps every name that begins with `__` in shard 0, and finds the shard of a user's topic by its ID.
        if name.as_str().starts_with("__") && !name.is_internal() {
            id.0 &= !TopicId::SHARD_BITS;
        }
        let config = Arc::new(config.clone());
        if let Some(replication) = self.context.role().replication() {
            drop(topics);
            config.check_for_cluster()?;
            if let Some(node) = self.context.role().node().filter(|_| name.is_state_of_one_queue()) {
                id = node.spread_id(&self.ids(), fs.random()).unwrap_or(id);
            }
            match replication.change(
                ShardKey::METADATA,
                ControlCommand::Create { name: name.clone(), id, config: Arc::clone(&config) },
            ) {
                // Another caller created the topic first.
                Err(Error::TopicExists { .. }) if want == OpenMode::OpenOrCreate => {}
                made => drop(made?),
            }
            return self.topic(name, OpenMode::Open, &config);
        }
        self.create_local(topics, name, Entry { id, config })
    }

    /// Checks the permissions of `caller`, opens or creates a topic, and returns a handle whose operations are also
    /// authorized as `caller`.
    ///
    /// # Errors
    /// [`Error::Denied`], whether or not the topic exists, and the errors of [`topic`](Self::topic).
    pub(crate) fn topic_for(
        &self,
        caller: &Caller,
        name: &TopicName,
        want: OpenMode,
        config: &TopicConfig,
    ) -> Result<Topic> {
        let resource = Resource::topic(name.as_str());
        if want != OpenMode::Create {
            caller.check(Operation::Describe, &resource)?;
        }
        if want == OpenMode::Open {
            self.confirm_if_missing(name)?;
        }
        let is_made =
            want == OpenMode::Create || want == OpenMode::OpenOrCreate && self.context.meta.find(name).is_none();
        if is_made && !caller.may(Operation::Create, &Resource::CLUSTER) {
            caller.check(Operation::Create, &resource)?;
        }
        Ok(self.topic(name, want, config)?.for_caller(caller))
    }

    /// Creates a topic whose name is neither listed nor claimed.
    fn create_local(&self, topics: MutexGuard<'_, Topics>, name: &TopicName, entry: Entry) -> Result<Topic> {
        let (claim, id) = (self.claim(topics, name, Activity::Creating), entry.id);
        // Create the files before updating the list, so that every listed topic exists on disk.
        let unlisted = |error| MetadataWriteError { error, is_unchanged: true };
        let create = || Topic::create(&self.context, name.clone(), entry.clone());
        let opened = self.take_prepared(name, &entry).map_or_else(create, Ok).map_err(unlisted);
        let made = opened.and_then(|topic| self.context.meta.add(name, entry).map(|()| topic));
        let topic = made.map_err(|MetadataWriteError { error, is_unchanged }| {
            self.context.meta.mark_for_removal(id);
            // Files that cannot be removed now are retried at the next topic deletion or the next open.
            match is_unchanged {
                true => drop(self.context.remove_deleted([id])),
                false => self.context.add_leftovers([id]),
            }
            error
        })?;
        let topic = claim.publish(topic);
        self.context.notify_topics_changed();
        Ok(topic)
    }

    /// Creates the partitions of a topic whose creation a cluster is about to commit, but does not list the topic.
    /// [`apply`](Self::apply) then only has to list it, and does not hold up the entries that follow. Does nothing if a
    /// topic with this name or ID exists.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::StorageFull`]. `apply` then creates the partitions itself.
    #[cfg(feature = "listener")]
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn prepare(&self, name: &TopicName, entry: Entry) -> Result<()> {
        let (topics, meta, id) = (self.lock_unclaimed(name), &self.context.meta, entry.id);
        let is_taken = meta.find(name).is_some() || meta.name_of(id).is_some() || topics.prepared.contains_key(name);
        if topics.is_closed || is_taken {
            return Ok(());
        }
        let _claim = self.claim(topics, name, Activity::Creating);
        let topic = Topic::create(&self.context, name.clone(), entry);
        let topic = topic.inspect_err(|_| drop(self.context.remove_deleted([id])))?;
        self.topics.lock().prepared.insert(name.clone(), (topic, self.context.clock.uptime()));
        Ok(())
    }

    /// Returns the prepared topic for `entry`, if there is one and it is still usable. `name` must be claimed.
    fn take_prepared(&self, name: &TopicName, entry: &Entry) -> Option<Topic> {
        let is_it = |(topic, _): &(Topic, Duration)| topic.id() == entry.id;
        let (topic, _) = self.topics.lock().prepared.extract_if(name..=name, |_, found| is_it(found)).next()?.1;
        let replication = self.context.role().replication()?;
        // A shard may have moved to or from this node since its partitions were opened.
        let is_current = |partition: &Arc<Partition>| {
            let log = partition.log();
            replication.replica(partition.name(), log.partition_key()).is_remote == log.remote().is_some()
        };
        let are_current = (0..topic.partition_count()).all(|at| topic.partition(at).is_ok_and(is_current));
        (are_current && topic.known_config() == entry.config).then_some(topic)
    }

    /// Returns the names of the topics that were prepared at least `age` ago, and whose creation has not been applied.
    #[cfg(feature = "network")]
    pub(crate) fn prepared_before(&self, age: Duration) -> Vec<TopicName> {
        let (topics, now) = (self.topics.lock(), self.context.clock.uptime());
        let old = topics.prepared.iter().filter(|(_, (_, since))| now.saturating_sub(*since) >= age);
        old.map(|(name, _)| name.clone()).collect()
    }

    /// Removes the partitions of the prepared topic `name`, if there is one.
    #[cfg(feature = "network")]
    pub(crate) fn discard_prepared(&self, name: &TopicName) {
        let mut topics = self.lock_unclaimed(name);
        let Some((topic, _)) = topics.prepared.remove(name) else { return };
        let (_claim, id) = (self.claim(topics, name, Activity::Deleting), topic.id());
        drop(topic);
        // Failures are retried at the next topic deletion.
        let _ = self.context.remove_deleted([id]);
    }

    /// Applies a command that the cluster has committed, such as creating a topic or deleting records. Applying a
    /// command twice has no further effect.
    ///
    /// Returns `false` if a configuration change lost a race with another change.
    ///
    /// # Errors
    /// - [`Error::TopicExists`] if another topic has the name or the ID.
    /// - [`Error::UnknownTopic`] or [`Error::TopicDeleted`].
    /// - [`Error::Io`], [`Error::StorageFull`] or [`Error::Closed`] if this node failed to apply the command.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn apply(&self, change: &ControlCommand) -> Result<bool> {
        let listed = |name| self.context.meta.find(name).map(|entry| entry.id);
        match change {
            ControlCommand::Create { name, id, config } => {
                let topics = self.lock_unclaimed(name);
                match listed(name) {
                    Some(there) if there == *id => Ok(true),
                    Some(_) => Err(Error::TopicExists { topic: name.to_string() }),
                    None if let Some(other) = self.context.meta.name_of(*id) => {
                        Err(Error::TopicExists { topic: other.to_string() })
                    }
                    None => {
                        self.create_local(topics, name, Entry { id: *id, config: Arc::clone(config) }).map(|_| true)
                    }
                }
            }
            ControlCommand::Delete { name, id } if listed(name) == Some(*id) => self.delete_local(name).map(|()| true),
            ControlCommand::Alter { name, id, before, after } if listed(name) == Some(*id) => {
                let topic = self.topic(name, OpenMode::Open, before)?;
                let current = topic.known_config();
                Ok(current == *before && topic.alter_from(&current, Arc::clone(after))?)
            }
            ControlCommand::Delete { name, .. } => Err(Error::UnknownTopic { topic: name.to_string() }),
            ControlCommand::Alter { name, .. } => Err(Error::TopicDeleted { topic: name.to_string() }),
            ControlCommand::Trim { place, before } => {
                let log = self.partition(*place)?.local_log();
                log.delete_before((*before).min(log.end())).map(|_| true)
            }
            ControlCommand::RaiseEpoch { place, producer_id, epoch } => {
                self.partition(*place)?.apply_epoch(*producer_id, *epoch);
                Ok(true)
            }
            ControlCommand::Admit { place, producer_id, epoch, coordinator } => {
                self.partition(*place)?.apply_admission(*producer_id, *epoch, *coordinator).map(|()| true)
            }
        }
    }

    /// Replaces the topic list with `listed`, the topics of a remote cluster. Open topics get the listed configuration.
    /// Open topics that are no longer listed are marked as deleted, and their waiters are woken.
    ///
    /// # Errors
    /// [`Error::Closed`] and the errors of [`Topic::alter_from`].
    #[cfg(feature = "client")]
    pub(crate) fn mirror(&self, listed: SortedMap<TopicName, Entry>) -> Result<()> {
        for topic in self.open_topics() {
            let (before, entry) = (topic.known_config(), listed.get(topic.name()));
            if let Some(entry) = entry.filter(|entry| entry.id == topic.id() && entry.config != before) {
                topic.alter_from(&before, Arc::clone(&entry.config))?;
            }
        }
        let gone: Vec<Topic> = {
            let mut topics = self.topics.lock();
            // A remote broker's files are in memory, so neither this wait nor the change of the list involves I/O.
            self.released.wait_while(&mut topics, |topics| !topics.claimed.is_empty());
            let is_gone =
                |name: &TopicName, topic: &mut Topic| listed.get(name).is_none_or(|entry| entry.id != topic.id());
            let gone: Vec<_> = topics.open.extract_if(.., is_gone).map(|(_, topic)| topic).collect();
            gone.iter().for_each(|topic| topics.note_deleted(topic));
            self.context.meta.mirror(listed);
            gone
        };
        self.context.notify_topics_changed();
        for topic in gone {
            topic.delete_with(|| Ok(()))?;
            topic.end_deleted();
            self.notify_ended(&topic);
            self.context.remove_deleted([topic.id()])?;
        }
        Ok(())
    }

    /// Returns a partition by topic ID and partition number, opening the topic if necessary.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::UnknownPartition`], or any error from opening the topic.
    pub(crate) fn partition(&self, (id, partition): TopicIdPartition) -> Result<Arc<Partition>> {
        let unknown = || Error::UnknownTopic { topic: id.to_string() };
        let name = self.context.meta.name_of(id).ok_or_else(unknown)?;
        let topic = self.topic(&name, OpenMode::Open, &TopicConfig::default())?;
        // The topic may have been deleted and recreated under the same name since the lookup.
        if topic.id() == id { topic.partition(partition).cloned() } else { Err(unknown()) }
    }

    /// Opens a topic for a producer or consumer, creating it if it is missing and auto-creation is enabled.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::UnknownTopic`] if auto-creation is disabled, and the errors of
    /// [`topic_for`](Self::topic_for).
    pub(crate) fn topic_on_demand(&self, caller: &Caller, name: &str) -> Result<Topic> {
        // A name that Headwater reserves, such as `__users`, can be an ordinary topic there.
        let name = if self.is_of_other_broker() { TopicName::new(name) } else { TopicName::new_for_users(name) }?;
        self.refresh_unless_open(&name)?;
        let mode = if self.policy.creates_on_demand { OpenMode::OpenOrCreate } else { OpenMode::Open };
        self.topic_for(caller, &name, mode, &self.policy.topic_defaults)
    }

    /// Returns whether the topics are those of a remote broker that is not Headwater.
    pub(crate) fn is_of_other_broker(&self) -> bool {
        self.context.role().properties().has_own_defaults
    }

    /// Returns the limits and defaults for topic creation.
    pub(crate) fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Deletes a topic: durably removes it from the topic list, then invalidates its handles, then removes its files.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`] or [`Error::Closed`]. After [`Error::Io`] or [`Error::StorageFull`] the topic is
    /// normally unchanged. If the state on disk is unknown, the topic behaves as deleted until the next open of the
    /// directory settles the outcome.
    pub(crate) fn delete(&self, name: &TopicName) -> Result<()> {
        self.refresh(Some(name))?;
        self.confirm_if_missing(name)?;
        match self.context.meta.find(name) {
            Some(Entry { id, .. }) => self.delete_replicated(name, id),
            None => self.delete_local(name),
        }
    }

    /// Does [`delete`](Self::delete). In a cluster, it spares a topic that has replaced the one with this `id`.
    pub(crate) fn delete_replicated(&self, name: &TopicName, id: TopicId) -> Result<()> {
        let Some(replication) = self.context.role().replication() else { return self.delete_local(name) };
        replication.change(ShardKey::METADATA, ControlCommand::Delete { name: name.clone(), id }).map(drop)
    }

    fn delete_local(&self, name: &TopicName) -> Result<()> {
        let topics = self.lock_unclaimed(name);
        if topics.is_closed {
            return Err(Error::Closed { what: "the broker" });
        }
        let topic = topics.open.get(name).cloned();
        let claim = self.claim(topics, name, Activity::Deleting);
        if seeded_bug!("deletion_files_before_list")
            && let Some(entry) = self.context.meta.find(name)
        {
            let _ = self.context.remove_dirs(entry.id);
        }
        // Take the leftovers first. The list that is written next then lacks them for certain.
        let leftovers = self.context.take_leftovers();
        let delete = || self.context.meta.delete(name);
        let deleted = topic.as_ref().map_or_else(delete, |topic| topic.delete_with(delete));
        let (id, deletion) = deleted.inspect_err(|_| self.context.add_leftovers(leftovers.clone()))?;
        let mut topics = self.topics.lock();
        topics.open.remove(name);
        topic.iter().for_each(|topic| topics.note_deleted(topic));
        drop(topics);
        drop(claim);
        self.context.notify_topics_changed();
        if let Some(topic) = &topic {
            topic.end_deleted();
            self.notify_ended(topic);
        }
        let ids = leftovers.into_iter().chain([id]);
        match deletion {
            Deletion::Unknown(error) => {
                self.context.add_leftovers(ids);
                Err(error)
            }
            // Failures are retried later.
            Deletion::Done => {
                let _ = self.context.remove_deleted(ids);
                Ok(())
            }
        }
    }

    /// Makes all producers submit the batches that are waiting for their linger time to expire.
    pub(crate) fn submit_pending_batches(&self) {
        let topics = self.topics.lock();
        let open = topics.open.values().flat_map(Topic::open_partitions).cloned();
        let partitions = Vec::from_iter(open.chain(topics.deleted.iter().filter_map(Weak::upgrade)));
        drop(topics);
        partitions.iter().for_each(|partition| partition.submit_pending_batches());
    }

    /// Closes every open topic, even if some fail, and returns the first error.
    pub(crate) fn close(&self) -> Result<()> {
        let open: SortedMap<TopicName, Topic> = {
            let mut topics = self.topics.lock();
            topics.is_closed = true;
            self.released.wait_while(&mut topics, |topics| !topics.claimed.is_empty());
            topics.prepared.clear();
            std::mem::take(&mut topics.open)
        };
        let partitions: Vec<_> = open.values().flat_map(Topic::begin_close).collect();
        let closed = self.context.parallel.for_each(&partitions, |partition| partition.close());
        self.context.meta.close();
        self.context.producer_ids.close();
        open.values().for_each(|topic| self.notify_ended(topic));
        closed
    }
}

impl Timed for Registry {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let now = self.context.clock.uptime();
        self.changed().notify_all();
        let mut times = self.wake_times.lock();
        times.retain(|time| *time > now);
        times.first().copied()
    }
}
