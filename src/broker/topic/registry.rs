//! All topics of a broker by name: made, opened once, deleted, and made on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::partition::linger::Holder;
use crate::broker::partition::replication::Change;
use crate::broker::partition::replication::Place;
use crate::broker::topic::context::Home;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::metadata::{Deletion, Entry, Unwritten};
use crate::common::config::{TopicConfig, Want};
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The topics of one broker.
#[derive(Debug)]
pub(crate) struct Registry {
    home: Arc<Home>,
    policy: Policy,
    /// Guards who is open. Topics are opened, made and deleted under it: one topic is opened once.
    topics: Mutex<Topics>,
    /// What is being opened now, for those who look and do not wait. Guards only itself.
    opening: Mutex<Option<TopicName>>,
}

/// Which topics may be made, and how those are that nobody has made.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// How many people may make; the broker's own do not count.
    pub(crate) topics_max: usize,
    /// What a topic is made with that a producer or consumer asks for and that is not there; `None`: it is not made.
    pub(crate) on_demand: Option<TopicConfig>,
}

#[derive(Debug, Default)]
struct Topics {
    open: BTreeMap<TopicName, Topic>,
    is_closed: bool,
}

impl Registry {
    /// The topics of a home; what deleted ones have left there is removed.
    pub(crate) fn new(home: Arc<Home>, policy: Policy) -> Self {
        // What cannot be removed now takes room and harms nothing.
        let _ = home.remove_deleted();
        Self { home, policy, topics: Mutex::default(), opening: Mutex::default() }
    }

    /// The directory and what goes with it.
    pub(crate) fn home(&self) -> &Arc<Home> {
        &self.home
    }

    /// The names of all topics, in order.
    pub(crate) fn names(&self) -> Vec<TopicName> {
        self.home.meta.topics().into_iter().map(|(name, _)| name).collect()
    }

    /// The same, and which topic has the name now.
    pub(crate) fn names_with_ids(&self) -> Vec<(TopicName, TopicId)> {
        self.home.meta.topics().into_iter().map(|(name, entry)| (name, entry.id)).collect()
    }

    /// The identities of all topics.
    pub(crate) fn ids(&self) -> BTreeSet<TopicId> {
        self.home.meta.topics().into_iter().map(|(_, entry)| entry.id).collect()
    }

    /// A number that is another one whenever a topic was made, deleted or altered since.
    pub(crate) fn version(&self) -> u64 {
        self.home.meta.version()
    }

    /// News whenever the [version](Self::version) has changed.
    pub(crate) fn changed(&self) -> &Notify {
        self.home.meta.changed()
    }

    /// Has whoever waits for [news](Self::changed) look up after a while, also if there are none.
    pub(crate) fn wake_after(self: &Arc<Self>, time: Duration) {
        if self.home.fs.allows_threads() {
            let this: Weak<Self> = Arc::downgrade(self);
            // Without a thread they look up at the next news.
            let _ = self.home.lingerer.submit_at(Deadline::after(time), this);
        }
    }

    /// The topic that is being opened, so that others wait: after a crash that may take a while.
    pub(crate) fn opening(&self) -> Option<TopicName> {
        self.opening.lock().clone()
    }

    /// Opens or creates a topic.
    pub(crate) fn topic(&self, name: &TopicName, want: Want, config: &TopicConfig) -> Result<Topic> {
        let mut topics = self.topics.lock();
        if topics.is_closed {
            return Err(Error::Closed { what: "the broker" });
        }
        if let Some(entry) = self.home.meta.find(name) {
            if want == Want::Create {
                return Err(Error::TopicExists { topic: name.to_string() });
            }
            if let Some(topic) = topics.open.get(name) {
                return Ok(topic.clone());
            }
            let _opening = span!(target: "headwater::registry", "open", topic = name);
            *self.opening.lock() = Some(name.clone());
            let opened = Topic::open(Arc::clone(&self.home), name.clone(), entry, false);
            *self.opening.lock() = None;
            let topic = opened?;
            topics.open.insert(name.clone(), topic.clone());
            return Ok(topic);
        }
        if want == Want::Open {
            return Err(Error::UnknownTopic { topic: name.to_string() });
        }
        config.check()?;
        let limit = self.policy.topics_max;
        if !name.is_internal() && self.home.meta.count() >= limit {
            return Err(Error::TooManyTopics { topic: name.to_string(), limit });
        }
        let fs = &self.home.fs;
        let id = config.id_from((u128::from(fs.random()) << 64) | u128::from(fs.random()));
        let config = Arc::new(config.clone());
        if let Some(replication) = self.home.replication.get() {
            drop(topics);
            match replication.change(0, Change::Create { name: name.clone(), id, config: Arc::clone(&config) }) {
                // Somebody was faster.
                Err(Error::TopicExists { .. }) if want == Want::OpenOrCreate => {}
                made => drop(made?),
            }
            return self.topic(name, Want::Open, &config);
        }
        let topic = self.make(&mut topics, name, Entry { id, config })?;
        drop(topics);
        self.home.meta.tell();
        Ok(topic)
    }

    /// The same for somebody, in whose name the handle acts then.
    ///
    /// # Errors
    /// [`Error::Denied`], before it is looked whether the topic is there; and as [`topic`](Self::topic).
    pub(crate) fn topic_for(
        &self,
        caller: &Caller,
        name: &TopicName,
        want: Want,
        config: &TopicConfig,
    ) -> Result<Topic> {
        let resource = Resource::topic(name.as_str());
        if want != Want::Create {
            caller.check(Operation::Describe, &resource)?;
        }
        let is_made = want == Want::Create || want == Want::OpenOrCreate && self.home.meta.find(name).is_none();
        if is_made && !caller.may(Operation::Create, &Resource::CLUSTER) {
            caller.check(Operation::Create, &resource)?;
        }
        Ok(self.topic(name, want, config)?.for_caller(caller))
    }

    /// Makes a topic that is not there. Who calls it tells of it.
    fn make(&self, topics: &mut Topics, name: &TopicName, entry: Entry) -> Result<Topic> {
        let id = entry.id;
        // First the files, then the list: a topic that is listed is there.
        let unlisted = |error| Unwritten { error, is_unchanged: true };
        let opened = Topic::open(Arc::clone(&self.home), name.clone(), entry.clone(), true).map_err(unlisted);
        let made = opened.and_then(|topic| self.home.meta.add(name, entry).map(|()| topic));
        let topic = made.map_err(|Unwritten { error, is_unchanged }| {
            self.home.meta.disown(id);
            if is_unchanged {
                // What cannot be removed now is when a topic is deleted, or at the next open.
                let _ = self.home.remove_left(id);
            }
            error
        })?;
        topics.open.insert(name.clone(), topic.clone());
        Ok(topic)
    }

    /// Does what all hosts have decided to do with their topics. Whether it is done: not where another change came first
    /// that this one did not know of. What was done before is not done again.
    ///
    /// # Errors
    /// [`Error::TopicExists`], also of another topic with the same id;
    /// [`Error::UnknownTopic`], [`Error::TopicDeleted`]; and where this host could not do it,
    /// [`Error::Io`], [`Error::StorageFull`], [`Error::Closed`].
    pub(crate) fn apply(&self, change: &Change) -> Result<bool> {
        let listed = |name| self.home.meta.find(name).map(|entry| entry.id);
        match change {
            Change::Create { name, id, config } => {
                let mut topics = self.topics.lock();
                match listed(name) {
                    Some(there) if there == *id => return Ok(true),
                    Some(_) => return Err(Error::TopicExists { topic: name.to_string() }),
                    None if let Some(other) = self.home.meta.name_of(*id) => {
                        return Err(Error::TopicExists { topic: other.to_string() });
                    }
                    None => drop(self.make(&mut topics, name, Entry { id: *id, config: Arc::clone(config) })?),
                }
                drop(topics);
                self.home.meta.tell();
                Ok(true)
            }
            Change::Delete { name, id } if listed(name) == Some(*id) => self.delete_here(name).map(|()| true),
            Change::Alter { name, id, before, after } if listed(name) == Some(*id) => {
                let topic = self.topic(name, Want::Open, before)?;
                let current = topic.config();
                Ok(current.is_seen_as(before) && topic.alter_from(&current, Arc::clone(after))?)
            }
            Change::Delete { name, .. } => Err(Error::UnknownTopic { topic: name.to_string() }),
            Change::Alter { name, .. } => Err(Error::TopicDeleted { topic: name.to_string() }),
            Change::Trim { place, before } => {
                let log = self.partition(*place)?.local_log();
                log.delete_before((*before).min(log.end())).map(|_| true)
            }
            Change::RaiseEpoch { place, producer_id, epoch } => {
                self.partition(*place)?.apply_epoch(*producer_id, *epoch);
                Ok(true)
            }
            Change::Admit { place, producer_id, epoch, coordinator } => {
                self.partition(*place)?.apply_admission(*producer_id, *epoch, *coordinator).map(|()| true)
            }
        }
    }

    /// Lists the topics that other hosts have, and none but them. What is known of others is forgotten, and whoever has
    /// them open is told.
    ///
    /// # Errors
    /// [`Error::Closed`]; those of [`Topic::alter_from`].
    pub(crate) fn mirror(&self, listed: BTreeMap<TopicName, Entry>) -> Result<()> {
        let open: Vec<Topic> = self.topics.lock().open.values().cloned().collect();
        for topic in open {
            let (before, entry) = (topic.config(), listed.get(topic.name()));
            if let Some(entry) = entry.filter(|entry| entry.id == topic.id() && entry.config != before) {
                topic.alter_from(&before, Arc::clone(&entry.config))?;
            }
        }
        let gone: Vec<Topic> = {
            let mut topics = self.topics.lock();
            let is_gone =
                |name: &TopicName, topic: &mut Topic| listed.get(name).is_none_or(|entry| entry.id != topic.id());
            let gone = topics.open.extract_if(.., is_gone).map(|(_, topic)| topic).collect();
            self.home.meta.mirror(listed);
            gone
        };
        self.home.meta.tell();
        for topic in gone {
            topic.delete_with(|| Ok(()))?;
            topic.end_deleted();
            self.home.remove_left(topic.id())?;
        }
        Ok(())
    }

    /// A partition by its place, opened if need be.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::UnknownPartition`], and why the topic cannot be opened.
    pub(crate) fn partition(&self, (id, partition): Place) -> Result<Arc<Partition>> {
        let unknown = || Error::UnknownTopic { topic: id.to_string() };
        let name = self.home.meta.name_of(id).ok_or_else(unknown)?;
        let topic = self.topic(&name, Want::Open, &TopicConfig::default())?;
        // The name may be another's by now.
        if topic.id() == id { topic.partition(partition).cloned() } else { Err(unknown()) }
    }

    /// The topic that a producer or consumer asks for by name, made where it is not there and the policy says so.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::UnknownTopic`] without such a policy, and as [`topic_for`](Self::topic_for).
    pub(crate) fn topic_on_demand(&self, caller: &Caller, name: &str) -> Result<Topic> {
        let name = TopicName::new_for_users(name)?;
        match &self.policy.on_demand {
            Some(config) => self.topic_for(caller, &name, Want::OpenOrCreate, config),
            None => self.topic_for(caller, &name, Want::Open, &TopicConfig::default()),
        }
    }

    /// Which topics may be made, and how.
    pub(crate) fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Deletes a topic: first, durably, from the list, then for everybody who has it open, then its files.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::Closed`]; [`Error::Io`], [`Error::StorageFull`]: it is there as it was, or, if
    /// not even that could be made sure of, it is closed as if it had been deleted, and the next open says which.
    pub(crate) fn delete(&self, name: &TopicName) -> Result<()> {
        match (self.home.replication.get(), self.home.meta.find(name)) {
            (Some(replication), Some(Entry { id, .. })) => {
                replication.change(0, Change::Delete { name: name.clone(), id }).map(drop)
            }
            _ => self.delete_here(name),
        }
    }

    fn delete_here(&self, name: &TopicName) -> Result<()> {
        let (topic, deletion) = {
            let mut topics = self.topics.lock();
            if topics.is_closed {
                return Err(Error::Closed { what: "the broker" });
            }
            if seeded_bug!("deletion_files_before_list")
                && let Some(entry) = self.home.meta.find(name)
            {
                let _ = self.home.remove_dirs(entry.id);
            }
            let delete = || self.home.meta.delete(name);
            let (_, deletion) = match topics.open.get(name) {
                Some(topic) => topic.delete_with(delete)?,
                None => delete()?,
            };
            (topics.open.remove(name), deletion)
        };
        self.home.meta.tell();
        if let Some(topic) = &topic {
            topic.end_deleted();
        }
        match deletion {
            Deletion::Unknown(error) => Err(error),
            // Not under the lock: it takes as long as there are files. What fails here is tried again.
            Deletion::Done => {
                let _ = self.home.remove_deleted();
                Ok(())
            }
        }
    }

    /// Has everybody submit what they hold back.
    pub(crate) fn gather(&self) {
        let open: Vec<Topic> = self.topics.lock().open.values().cloned().collect();
        open.iter().for_each(Topic::gather);
    }

    /// Closes every topic that is open, and says what went wrong first, after all were tried.
    pub(crate) fn close(&self) -> Result<()> {
        let open: BTreeMap<TopicName, Topic> = {
            let mut topics = self.topics.lock();
            topics.is_closed = true;
            std::mem::take(&mut topics.open)
        };
        let closed: Vec<_> = open.values().map(Topic::close).collect();
        closed.into_iter().collect()
    }
}

impl Holder for Registry {
    /// It holds nothing back.
    fn submit_held(&self) {}

    fn submit_due(self: Arc<Self>) {
        self.changed().notify_all();
    }
}
