//! A consumer's subscription: topics given by handle, by name, or by a pattern or predicate.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::config::OpenMode;
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::platform::sync::plain::Mutex;

/// Delay before retrying a topic that cannot be opened. It is long because each attempt may scan the whole log.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The topics that a consumer subscribes to.
#[derive(Clone, Default)]
pub(crate) struct Subscription {
    /// Topics given by name or by handle.
    pub(crate) named: Vec<Named>,
    /// The named topics of which only some partitions are read, with those partitions.
    pub(crate) assigned: SortedMap<String, SortedSet<PartitionId>>,
    /// Predicates that select topics by name, including topics created later.
    pub(crate) rules: Vec<Rule>,
    /// The consumer's identity. Predicates select only topics that this caller may read.
    pub(crate) caller: Caller,
    /// The change counters of the broker's topic list and of the consumer's permissions when the subscribed topics were
    /// last computed. If either counter has changed, the topics must be computed again.
    seen: Option<(u64, u64)>,
    /// The currently subscribed topics, in the order in which they were added.
    topics: Vec<Topic>,
    /// Each subscribed topic's index in `topics`.
    ranks: SortedMap<TopicId, usize>,
    /// The ID and partition count of each subscribed topic as of the last call to `refresh`, which compares them to
    /// detect added or removed partitions.
    shape: Vec<(TopicId, PartitionId)>,
    /// The ID and partition count of each subscribed topic when the consumer was created. Used to recognize partitions
    /// that were added later.
    first_shape: Option<SortedMap<TopicId, PartitionId>>,
    /// Topics that match a predicate but cannot be opened, and named ones that have been deleted, with their errors.
    unopened: SortedMap<TopicName, Error>,
    /// Topics that match a predicate but cannot be opened, and whose error has not yet been reported to the application.
    unreported: Vec<(TopicName, Error)>,
    /// The time, as broker uptime, of the next attempt to open the unavailable topics.
    retry_at: Option<Duration>,
    /// The lookups for the named topics that have been deleted, on a remote broker.
    lookups: SortedMap<TopicName, Arc<SuccessorLookup>>,
}

/// The background search of a remote broker for a new topic with the name of a deleted one.
#[derive(Default)]
struct SuccessorLookup(Mutex<LookupState>);

#[derive(Default)]
struct LookupState {
    is_running: bool,
    /// The error of the last request that has finished.
    error: Option<Error>,
}

impl SuccessorLookup {
    /// Starts a request unless one is running, and returns the error of the last one. If the request finds the topic, the
    /// registry changes and wakes the consumer.
    fn renew(self: &Arc<Self>, registry: &Arc<Registry>, name: &TopicName) -> Option<Error> {
        if !std::mem::replace(&mut self.0.lock().is_running, true) {
            let threads = registry.context().threads();
            let this = Arc::clone(self);
            let registry = Arc::clone(registry);
            let name = name.clone();
            drop(threads.spawn(move || {
                // An outage says nothing about the topic.
                let error = registry.refresh(Some(&name)).err().filter(|error| !matches!(error, Error::Timeout { .. }));
                *this.0.lock() = LookupState { is_running: false, error };
            }));
        }
        self.0.lock().error.clone()
    }
}

/// An explicitly subscribed topic, given by name or by handle.
#[derive(Clone, Debug)]
pub(crate) enum Named {
    Name(String),
    Open(Topic),
}

/// A predicate that selects topics by name.
pub(crate) type Rule = Arc<dyn Fn(&TopicName) -> bool + Send + Sync>;

impl Subscription {
    /// Creates an empty subscription for `caller`.
    pub(crate) fn new(caller: &Caller) -> Self {
        Self { caller: caller.clone(), ..Self::default() }
    }

    /// Returns `true` if the subscription has neither named topics nor predicates.
    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.rules.is_empty()
    }

    /// Returns `true` if the subscription has predicates, and so can match topics created later.
    pub(crate) fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    /// Returns whether a [refresh](Self::refresh) can open topics, which blocks.
    pub(crate) fn may_open_topics(&self) -> bool {
        self.has_rules() || self.named.len() > 1
    }

    /// Opens the explicitly named topics.
    ///
    /// # Errors
    /// Returns [`Error::UnknownTopic`], [`Error::UnknownPartition`], [`Error::InvalidName`], [`Error::Closed`], or the
    /// error from opening a topic.
    pub(crate) fn open(&mut self, registry: Option<&Registry>) -> Result<()> {
        for named in self.named.clone() {
            let topic = match (&named, registry) {
                (Named::Open(topic), _) => topic.clone(),
                (Named::Name(name), Some(registry)) => registry.topic_on_demand(&self.caller, name)?,
                (Named::Name(value), None) => {
                    let limit = "a consumer created from a topic reads only that topic; use `broker.consumer` to subscribe by name".into();
                    return Err(Error::InvalidConfig { setting: "topics", value: value.clone(), limit });
                }
            };
            topic.check_open()?;
            if let Some(highest) = self.assigned.get(named.name()).and_then(SortedSet::last) {
                topic.partition(*highest)?;
            }
            self.add(topic);
        }
        Ok(())
    }

    fn add(&mut self, topic: Topic) {
        if self.topic(topic.id()).is_none() {
            self.ranks.insert(topic.id(), self.topics.len());
            self.topics.push(topic);
        }
    }

    /// Returns whether [`refresh`](Self::refresh) has work: the broker's topics or the consumer's permissions have
    /// changed, or it is time to retry a topic that could not be opened.
    pub(crate) fn needs_refresh(&self, registry: &Registry) -> bool {
        let is_due = |at| registry.context().clock.uptime() >= at;
        self.seen != Some((registry.version(), self.caller.version())) || self.retry_at.is_some_and(is_due)
    }

    /// Makes a refresh due. A topic is marked as deleted shortly before the registry's version changes.
    pub(crate) fn note_deletion(&mut self) {
        self.seen = None;
    }

    /// Updates the subscribed topics from the registry. Returns whether topics or partitions were added or removed. A
    /// topic that cannot be opened is [reported](Self::take_unreported) once and retried after `RETRY_AFTER`.
    ///
    /// # Errors
    /// Returns [`Error::Closed`] if the broker is closed.
    pub(crate) fn refresh(&mut self, registry: &Arc<Registry>) -> Result<bool> {
        let version = (registry.version(), self.caller.version());
        if !self.needs_refresh(registry) {
            return Ok(false);
        }
        // Build the new state separately. If an error left `self` half updated, the next refresh would miss the change.
        let mut found = Self::default();
        let named: SortedSet<&str> = self.named.iter().map(Named::name).collect();
        let is_readable = |topic: &Topic| named.contains(topic.name().as_str()) || self.may_read(topic.name());
        self.topics.iter().filter(|topic| !is_gone(topic) && is_readable(topic)).for_each(|it| found.add(it.clone()));
        // Without any topic the consumer fails. With others it goes on, so it must not ignore the name from now on.
        if self.has_rules() || !found.topics.is_empty() {
            let present = SortedSet::from_iter(found.topics.iter().map(|topic| topic.name().as_str()));
            for name in Vec::from_iter(named.iter().filter(|name| !present.contains(*name))) {
                found.reopen(registry, TopicName::new(name)?, self)?;
            }
        }
        if self.has_rules() {
            for name in registry.names() {
                let is_theirs = !name.is_internal() && self.may_read(&name);
                if is_theirs && self.rules.iter().any(|rule| rule(&name)) {
                    match registry.topic(&name, OpenMode::Open, &TopicConfig::default()) {
                        Ok(topic) => found.add(topic.for_caller(&self.caller)),
                        // Deleted since it was listed.
                        Err(Error::UnknownTopic { .. }) => {}
                        Err(error @ Error::Closed { .. }) => return Err(error),
                        Err(error) => _ = found.unopened.insert(name, error),
                    }
                }
            }
        }
        self.seen = Some(version);
        self.topics = found.topics;
        self.ranks = found.ranks;
        self.lookups = found.lookups;
        // The deletion of a named topic is reported as the loss of its partitions.
        let is_deletion = |error: &Error| matches!(error, Error::TopicDeleted { .. });
        let is_reported = |name| self.unopened.get(name).is_some_and(|error| !is_deletion(error));
        let news = found.unopened.iter().filter(|(name, error)| !is_deletion(error) && !is_reported(*name));
        self.unreported.extend(news.map(|(name, error)| (name.clone(), error.clone())));
        self.unopened = found.unopened;
        self.retry_at = (!self.unopened.is_empty()).then(|| {
            let retry_at = registry.context().clock.uptime().saturating_add(RETRY_AFTER);
            registry.wake_after(RETRY_AFTER);
            retry_at
        });
        Ok(self.refresh_partitions())
    }

    /// Adds the topic that has taken the name of a deleted one, or notes why there is none. `before` is the
    /// subscription that is being refreshed.
    fn reopen(&mut self, registry: &Arc<Registry>, name: TopicName, before: &Self) -> Result<()> {
        let opened = registry.topic(&name, OpenMode::Open, &TopicConfig::default());
        match opened.and_then(|topic| topic.check_open().map(|()| topic)) {
            Ok(topic) => self.add(topic.for_caller(&before.caller)),
            Err(Error::UnknownTopic { topic }) => {
                let mut error = Error::TopicDeleted { topic };
                // A remote broker follows only open topics.
                if registry.context().role().is_remote() {
                    let lookup = before.lookups.get(&name).cloned().unwrap_or_default();
                    error = lookup.renew(registry, &name).unwrap_or(error);
                    self.lookups.insert(name.clone(), lookup);
                }
                self.unopened.insert(name, error);
            }
            Err(error @ Error::Closed { .. }) => return Err(error),
            Err(error) => _ = self.unopened.insert(name, error),
        }
        Ok(())
    }

    /// Returns whether topics or partitions were added or removed since the last call.
    pub(crate) fn refresh_partitions(&mut self) -> bool {
        let has_changed = self.has_shape_changed();
        if has_changed {
            self.shape = self.topics.iter().map(shape_of).collect();
        }
        self.first_shape.get_or_insert_with(|| self.shape.iter().copied().collect());
        has_changed
    }

    /// Returns whether [`refresh_partitions`](Self::refresh_partitions) would find a change.
    pub(crate) fn has_shape_changed(&self) -> bool {
        self.topics.iter().map(shape_of).ne(self.shape.iter().copied())
    }

    /// Returns the partitions that a consumer without a group reads.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = TopicIdPartition> {
        self.topics.iter().zip(&self.shape).flat_map(|(topic, (id, count))| {
            let assigned = self.assigned.get(topic.name().as_str());
            (0..*count).filter(move |at| assigned.is_none_or(|assigned| assigned.contains(at))).map(|at| (*id, at))
        })
    }

    fn may_read(&self, name: &TopicName) -> bool {
        self.caller.may(Operation::Read, &Resource::topic(name.as_str()))
    }

    /// Checks that the subscription still has a topic or a predicate.
    ///
    /// # Errors
    /// Returns [`Error::TopicDeleted`] if there is no predicate and every named topic has been deleted.
    pub(crate) fn check_topics_remain(&self) -> Result<()> {
        if self.has_rules() || !self.topics.is_empty() {
            return Ok(());
        }
        Err(Error::TopicDeleted { topic: self.named.iter().map(Named::name).collect::<Vec<_>>().join(", ") })
    }

    /// Returns the topics that cannot be opened, with their errors.
    pub(crate) fn unopened(&self) -> impl Iterator<Item = (&TopicName, &Error)> {
        self.unopened.iter()
    }

    /// Removes and returns the unavailable topics that have not been reported yet.
    pub(crate) fn take_unreported(&mut self) -> Vec<(TopicName, Error)> {
        std::mem::take(&mut self.unreported)
    }

    /// Returns the currently subscribed topics.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &Topic> {
        self.topics.iter()
    }

    /// Returns the IDs of the subscribed topics.
    pub(crate) fn ids(&self) -> SortedSet<TopicId> {
        self.topics.iter().map(Topic::id).collect()
    }

    /// Returns the subscribed topic with this ID, if any.
    pub(crate) fn topic(&self, id: TopicId) -> Option<&Topic> {
        self.ranks.get(&id).map(|rank| &self.topics[*rank])
    }

    pub(crate) fn matches_pattern(&self, topic: &Topic) -> bool {
        self.rules.iter().any(|rule| rule(topic.name()))
    }

    /// Returns whether the partition joined the subscription after the consumer was created.
    pub(crate) fn is_new_partition(&self, (topic, partition): TopicIdPartition) -> bool {
        self.first_shape.as_ref().is_some_and(|shape| shape.get(&topic).is_none_or(|count| partition >= *count))
    }

    /// Returns the topic's index in subscription order.
    pub(crate) fn rank(&self, id: TopicId) -> usize {
        self.ranks.get(&id).copied().unwrap_or(self.topics.len())
    }
}

fn shape_of(topic: &Topic) -> (TopicId, PartitionId) {
    (topic.id(), topic.partition_count())
}

fn is_gone(topic: &Topic) -> bool {
    matches!(topic.check_open(), Err(Error::TopicDeleted { .. }))
}

impl Named {
    /// Returns the topic's name.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Name(name) => name,
            Self::Open(topic) => topic.name().as_str(),
        }
    }
}

/// Returns whether `name` matches a glob pattern, where `*` matches any sequence of characters and `?` matches one.
pub(crate) fn glob_matches(pattern: &str, name: &str) -> bool {
    let (pattern, name) = (pattern.as_bytes(), name.as_bytes());
    let (mut at, mut next) = (0, 0);
    // Backtracking point: after a mismatch, the last `*` consumes one more character.
    let mut star = None;
    while next < name.len() {
        match pattern.get(at) {
            Some(b'*') => {
                star = Some((at + 1, next));
                at += 1;
            }
            Some(wanted) if *wanted == b'?' || *wanted == name[next] => (at, next) = (at + 1, next + 1),
            _ => match star {
                None => return false,
                Some((behind, from)) => {
                    star = Some((behind, from + 1));
                    (at, next) = (behind, from + 1);
                }
            },
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("named", &self.named)
            .field("assigned", &self.assigned)
            .field("rules", &self.rules.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_pattern_matches_like_a_shell() {
        for (pattern, name, expected) in [
            ("orders.*", "orders.eu", true),
            ("orders.*", "orders.", true),
            ("orders.*", "orders", false),
            ("orders.*", "my-orders.eu", false),
            ("*.eu", "orders.eu.eu", true),
            ("*", "anything", true),
            ("o?ders", "orders", true),
            ("o?ders", "oders", false),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "a-b-b-", false),
            ("orders", "orders", true),
            ("orders", "orders2", false),
            ("", "a", false),
            ("**", "a", true),
        ] {
            assert_eq!(glob_matches(pattern, name), expected, "{pattern:?} on {name:?}");
        }
    }
}
