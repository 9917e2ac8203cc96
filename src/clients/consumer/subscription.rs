//! Which topics a consumer reads: those it was given, those of a name, those whose names fit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::config::TopicConfig;
use crate::common::config::Want;
use crate::common::error::{Error, Result};
use crate::common::types::{PartitionId, TopicId, TopicName};

/// How long a topic that cannot be opened is left alone: it may be read from end to end by each try.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// What a consumer is to read.
#[derive(Clone, Default)]
pub(crate) struct Subscription {
    /// By name, or given open.
    pub(crate) named: Vec<Named>,
    /// By rule: topics that come later are read, too.
    pub(crate) rules: Vec<Rule>,
    /// Who reads: of the topics that fit a rule, those that they may read.
    pub(crate) caller: Caller,
    /// The registry as the rules have seen it, and what the caller was allowed then.
    seen: Option<(u64, u64)>,
    /// The topics that are read now, in the order in which they came.
    topics: Vec<Topic>,
    /// The same, with how many partitions each had when this last looked.
    shape: Vec<(TopicId, PartitionId)>,
    /// The same as it was at first.
    first_shape: Option<Vec<(TopicId, PartitionId)>>,
    /// Topics that fit a rule and cannot be opened, and why.
    unopened: BTreeMap<TopicName, Error>,
    /// Those of them that nobody has asked for yet.
    untold: Vec<(TopicName, Error)>,
    /// When they are tried again, in the clock's uptime.
    retry_at: Option<Duration>,
}

/// A topic that a consumer is to read.
#[derive(Clone, Debug)]
pub(crate) enum Named {
    Name(String),
    Open(Topic),
}

/// Says whether a topic is to be read.
pub(crate) type Rule = Arc<dyn Fn(&TopicName) -> bool + Send + Sync>;

impl Subscription {
    /// What somebody is to read: nothing yet.
    pub(crate) fn new(caller: &Caller) -> Self {
        Self { caller: caller.clone(), ..Self::default() }
    }

    /// Whether it can never read anything.
    pub(crate) fn is_empty(&self) -> bool {
        self.named.is_empty() && self.rules.is_empty()
    }

    /// Whether topics that come later may be read, too.
    pub(crate) fn has_rules(&self) -> bool {
        !self.rules.is_empty()
    }

    /// Opens what was named.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::InvalidName`], [`Error::Closed`], and why one cannot be opened.
    pub(crate) fn open(&mut self, registry: Option<&Registry>) -> Result<()> {
        for named in self.named.clone() {
            let topic = match (&named, registry) {
                (Named::Open(topic), _) => topic.clone(),
                (Named::Name(name), Some(registry)) => registry.topic_on_demand(&self.caller, name)?,
                (Named::Name(value), None) => {
                    let limit = "a consumer made from a topic reads that one; `broker.consumer` takes names".into();
                    return Err(Error::InvalidConfig { setting: "topics", value: value.clone(), limit });
                }
            };
            topic.check_open()?;
            self.add(topic);
        }
        Ok(())
    }

    fn add(&mut self, topic: Topic) {
        if self.topic(topic.id()).is_none() {
            self.topics.push(topic);
        }
    }

    /// Whether [`refresh`](Self::refresh) may find something new.
    pub(crate) fn is_behind(&self, registry: &Registry) -> bool {
        let is_due = |at| registry.home().clock.uptime() >= at;
        self.seen != Some((registry.version(), self.caller.version())) || self.retry_at.is_some_and(is_due)
    }

    /// Looks for topics and partitions that came or went since it last looked. Whether there were any. A topic that
    /// cannot be opened is [told](Self::take_untold) once, and tried again after a while.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub(crate) fn refresh(&mut self, registry: &Arc<Registry>) -> Result<bool> {
        let version = (registry.version(), self.caller.version());
        let is_gone = |topic: &Topic| matches!(topic.check_open(), Err(Error::TopicDeleted { .. }));
        // One is gone a moment before the registry says so.
        if !self.is_behind(registry) && !self.topics.iter().any(is_gone) {
            return Ok(false);
        }
        // Aside until all is known: what an error leaves half done would not be noticed as a change later.
        let mut found = Self { topics: self.topics.clone(), ..Self::default() };
        found.topics.retain(|topic| !is_gone(topic) && (self.is_named(topic) || self.may_read(topic.name())));
        if self.has_rules() {
            for name in registry.names() {
                // Names that begin with two underscores are the broker's own.
                let is_theirs = !name.is_internal() && self.may_read(&name);
                if is_theirs && self.rules.iter().any(|rule| rule(&name)) {
                    match registry.topic(&name, Want::Open, &TopicConfig::default()) {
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
        let news = found.unopened.iter().filter(|(name, _)| !self.unopened.contains_key(*name));
        self.untold.extend(news.map(|(name, error)| (name.clone(), error.clone())));
        self.unopened = found.unopened;
        self.retry_at = (!self.unopened.is_empty()).then(|| {
            let retry_at = registry.home().clock.uptime().saturating_add(RETRY_AFTER);
            registry.wake_after(RETRY_AFTER);
            retry_at
        });
        let shape: Vec<_> = self.topics.iter().map(|topic| (topic.id(), topic.partition_count())).collect();
        self.first_shape.get_or_insert_with(|| shape.clone());
        Ok(std::mem::replace(&mut self.shape, shape.clone()) != shape)
    }

    fn may_read(&self, name: &TopicName) -> bool {
        self.caller.may(Operation::Read, &Resource::topic(name.as_str()))
    }

    fn is_named(&self, topic: &Topic) -> bool {
        self.named.iter().any(|named| named.name() == topic.name().as_str())
    }

    /// Refuses once every topic that was named is gone.
    ///
    /// # Errors
    /// [`Error::TopicDeleted`].
    pub(crate) fn check_left(&self) -> Result<()> {
        if self.has_rules() || !self.topics.is_empty() {
            return Ok(());
        }
        Err(Error::TopicDeleted { topic: self.named.iter().map(Named::name).collect::<Vec<_>>().join(", ") })
    }

    /// Topics that fit a rule and cannot be opened, and why.
    pub(crate) fn unopened(&self) -> impl Iterator<Item = (&TopicName, &Error)> {
        self.unopened.iter()
    }

    /// Those of them that were not taken before.
    pub(crate) fn take_untold(&mut self) -> Vec<(TopicName, Error)> {
        std::mem::take(&mut self.untold)
    }

    /// The topics that are read now.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &Topic> {
        self.topics.iter()
    }

    /// Their identities.
    pub(crate) fn ids(&self) -> BTreeSet<TopicId> {
        self.topics.iter().map(Topic::id).collect()
    }

    /// The topic of that identity, if it is read.
    pub(crate) fn topic(&self, id: TopicId) -> Option<&Topic> {
        self.topics.iter().find(|topic| topic.id() == id)
    }

    /// Whether a partition came into being after the consumer.
    pub(crate) fn is_younger(&self, (topic, partition): TopicIdPartition) -> bool {
        let was_there = |shape: &Vec<(TopicId, PartitionId)>| {
            shape.iter().any(|(known, partitions)| *known == topic && partition < *partitions)
        };
        self.first_shape.as_ref().is_some_and(|shape| !was_there(shape))
    }

    /// How many topics come before it.
    pub(crate) fn rank(&self, id: TopicId) -> usize {
        self.topics.iter().take_while(|topic| topic.id() != id).count()
    }
}

impl Named {
    /// The topic's name.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Name(name) => name,
            Self::Open(topic) => topic.name().as_str(),
        }
    }
}

/// Whether a name fits a pattern in which `*` stands for any characters and `?` for one.
pub(crate) fn fits(pattern: &str, name: &str) -> bool {
    let (pattern, name) = (pattern.as_bytes(), name.as_bytes());
    let (mut at, mut next) = (0, 0);
    // Where to go on if what follows the last `*` does not fit: one character further.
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
            .field("rules", &self.rules.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_fits_as_a_shell_would_have_it() {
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
            assert_eq!(fits(pattern, name), expected, "{pattern:?} on {name:?}");
        }
    }
}
