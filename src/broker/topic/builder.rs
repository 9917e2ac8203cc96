//! The builder that opens or creates a topic by name.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::config::topic_settings::DELETION_SETTINGS;
use crate::common::config::{CleanupPolicy, OpenMode, Retention, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;

/// Builder that opens or creates a topic. The last call decides what happens if the topic exists with other
/// settings than this builder's:
///
/// | Call | An existing topic |
/// |---|---|
/// | [`open`](Self::open), [`open_or_create`](Self::open_or_create) | keeps its settings. The call fails if they delete records that this builder's keep |
/// | [`open_or_create_strict`](Self::open_or_create_strict) | keeps its settings, and the call fails |
/// | [`create_or_alter`](Self::create_or_alter) | gets this builder's settings |
///
/// ```
/// use headwater::Broker;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").partitions(4).create()?;
/// assert_eq!(broker.topic("orders").partitions(9).open_or_create()?.config()?.partitions, 4);
/// assert_eq!(broker.topic("ordres").open().unwrap_err().kind(), "unknown_topic");
/// assert_eq!(broker.topic("or/ders").create().unwrap_err().kind(), "invalid_name");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`, `create` or `open_or_create`"]
pub struct TopicBuilder {
    caller: Caller,
    registry: Arc<Registry>,
    name: String,
    config: TopicConfig,
    /// The settings that the caller has chosen. The others in `config` are defaults.
    chosen: Vec<CopySetting>,
    /// The names of those that a Kafka broker must be told, even if they have Headwater's default.
    names: Vec<&'static str>,
    replicas: Option<u32>,
}

/// Creates topics on a broker that has a replication factor for each.
pub(crate) trait ReplicatedTopics: Send + Sync {
    /// Blocks until the topic is in the local list.
    fn create_with_replicas(&self, name: &TopicName, config: &TopicConfig, replicas: i16) -> Result<()>;
}

/// Converts a replication factor for the Kafka protocol.
///
/// # Errors
/// [`Error::InvalidConfig`].
pub(crate) fn checked_replicas(replicas: u32) -> Result<i16> {
    i16::try_from(replicas).ok().filter(|replicas| *replicas > 0).ok_or_else(|| Error::InvalidConfig {
        setting: "replication.factor",
        value: replicas.to_string(),
        limit: format!("it must be from 1 to {}", i16::MAX),
    })
}

/// A function that copies one setting from the first configuration to the second.
type CopySetting = fn(&TopicConfig, &mut TopicConfig);

impl TopicBuilder {
    pub(in crate::broker) fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(crate) fn new(caller: &Caller, registry: &Arc<Registry>, name: &str) -> Self {
        Self {
            caller: caller.clone(),
            registry: Arc::clone(registry),
            name: name.into(),
            config: TopicConfig::default(),
            chosen: Vec::new(),
            names: Vec::new(),
            replicas: None,
        }
    }

    fn choosing(mut self, names: &[&'static str], setting: CopySetting) -> Self {
        self.names.extend(names);
        self.chosen.push(setting);
        self
    }

    /// Sets the number of replicas with which Apache Kafka creates the topic. Default: that broker's
    /// `default.replication.factor`, which is 1 unless its operator has changed it.
    ///
    /// This changes no existing topic. It has no effect on Headwater, where a cluster has one replication factor for all topics.
    #[doc(alias = "replication.factor")]
    pub fn replication_factor(mut self, replicas: u32) -> Self {
        self.replicas = Some(replicas);
        self
    }

    /// Sets the number of partitions, from 1 to 100,000, or to 10,000 in a cluster. Default: 1.
    #[doc(alias = "num.partitions")]
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.config.partitions = partitions;
        self.choosing(&[], |from, to| to.partitions = from.partitions)
    }

    /// Sets the segment file size in bytes, from 64 KiB to 1 GiB. This does not limit the batch size. Default: 64 MiB, or
    /// [less on a small disk](TopicConfig::segment_bytes).
    #[doc(alias = "segment.bytes")]
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.config.segment_bytes = bytes;
        self.choosing(&["segment.bytes"], |from, to| to.segment_bytes = from.segment_bytes)
    }

    /// Sets the maximum encoded size of a batch in bytes, from 1 KiB to 256 MiB minus 64 bytes. Default: 1 MiB. The
    /// largest possible record is about 100 bytes smaller.
    #[doc(alias = "max.message.bytes")]
    pub fn max_message_bytes(mut self, bytes: u32) -> Self {
        self.config.max_message_bytes = bytes;
        self.choosing(&["max.message.bytes"], |from, to| to.max_message_bytes = from.max_message_bytes)
    }

    /// Triggers an fsync when a partition has this many unsynced records, regardless of the producers' `acks`.
    #[doc(alias = "flush.messages")]
    pub fn flush_messages(mut self, records: u64) -> Self {
        self.config.flush_messages = Some(records);
        self.choosing(&["flush.messages"], |from, to| to.flush_messages = from.flush_messages)
    }

    /// Triggers an fsync when a record has been unsynced for this long, regardless of the producer's `acks`. `None`
    /// disables the timer. Default: 5 s.
    #[doc(alias = "flush.ms")]
    pub fn flush_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.config.flush_interval = interval.into();
        self.choosing(&["flush.ms"], |from, to| to.flush_interval = from.flush_interval)
    }

    /// Sets when old records are deleted. By default, records are kept forever, but Apache Kafka applies its own
    /// default, usually seven days, unless you call this. See [`Retention`].
    pub fn retention(mut self, retention: Retention) -> Self {
        self.config.retention = retention;
        self.choosing(&["retention.ms", "retention.bytes"], |from, to| to.retention = from.retention)
    }

    /// Deletes records once they are older than `age`. The other [retention](Self::retention) limits stay as they are.
    #[doc(alias = "retention.ms")]
    pub fn retention_age(mut self, age: Duration) -> Self {
        self.config.retention.age = Some(age);
        self.choosing(&["retention.ms"], |from, to| to.retention.age = from.retention.age)
    }

    /// Sets whether the topic is compacted, which removes superseded records of each key. Default:
    /// [`CleanupPolicy::Delete`], which does not compact.
    #[doc(alias = "cleanup.policy")]
    pub fn cleanup_policy(mut self, policy: CleanupPolicy) -> Self {
        self.config.cleanup_policy = policy;
        self.choosing(&["cleanup.policy"], |from, to| to.cleanup_policy = from.cleanup_policy)
    }

    /// Rolls a new segment when the first record of the active segment reaches this age. Minimum: 1 ms. Default: 7
    /// days.
    #[doc(alias = "segment.ms")]
    pub fn segment_age(mut self, age: Duration) -> Self {
        self.config.segment_age = age;
        self.choosing(&["segment.ms"], |from, to| to.segment_age = from.segment_age)
    }

    /// Limits how long a record of a compacted topic waits for compaction: see [`TopicConfig::max_compaction_lag`].
    #[doc(alias = "max.compaction.lag.ms")]
    pub fn max_compaction_lag(mut self, lag: Duration) -> Self {
        self.config.max_compaction_lag = Some(lag);
        self.choosing(&["max.compaction.lag.ms"], |from, to| to.max_compaction_lag = from.max_compaction_lag)
    }

    /// Rejects records whose timestamp is more than `limit` behind the broker's clock. Default: no limit.
    #[doc(alias = "message.timestamp.before.max.ms")]
    pub fn timestamp_before_max(mut self, limit: Duration) -> Self {
        self.config.timestamp_before_max = Some(limit);
        self.choosing(&["message.timestamp.before.max.ms"], |from, to| {
            to.timestamp_before_max = from.timestamp_before_max
        })
    }

    /// Rejects records whose timestamp is more than `limit` ahead of the broker's clock. Default: no limit.
    #[doc(alias = "message.timestamp.after.max.ms")]
    pub fn timestamp_after_max(mut self, limit: Duration) -> Self {
        self.config.timestamp_after_max = Some(limit);
        self.choosing(&["message.timestamp.after.max.ms"], |from, to| to.timestamp_after_max = from.timestamp_after_max)
    }

    /// Sets the topic's priority for the [disk budget](crate::BrokerBuilder::disk_budget). When the budget is
    /// exhausted, topics with a lower number lose their old segments first. Default: 0.
    pub fn disk_priority(mut self, priority: u8) -> Self {
        self.config.disk_priority = priority;
        self.choosing(&[], |from, to| to.disk_priority = from.disk_priority)
    }

    /// Enables atomic batches; see [`TopicConfig::atomic_batches`]. This setting cannot be changed after creation.
    #[doc(alias = "atomic.batches")]
    pub fn atomic_batches(mut self) -> Self {
        self.config.atomic_batches = true;
        self.choosing(&[], |from, to| to.atomic_batches = from.atomic_batches)
    }

    /// Replaces the whole configuration, for example with one that was parsed from text. Every setting then counts as
    /// set on this builder, also one that has its default.
    pub fn config(mut self, config: TopicConfig) -> Self {
        self.config = config;
        self.choosing(&DELETION_SETTINGS, |from, to| to.clone_from(from))
    }

    /// Creates the topic.
    ///
    /// # Errors
    /// - [`TopicExists`](Error::TopicExists) if the name is taken.
    /// - [`InvalidName`](Error::InvalidName) or [`InvalidConfig`](Error::InvalidConfig), which state the
    ///   violated limit.
    /// - [`Denied`](Error::Denied), [`StorageFull`](Error::StorageFull) or [`Io`](Error::Io).
    pub fn create(self) -> Result<Topic> {
        self.get(OpenMode::Create)
    }

    /// Opens an existing topic, running crash recovery if necessary.
    ///
    /// On a standalone broker, a *wide* topic of more than 1,024 partitions opens at once. Its partitions are recovered in
    /// the background, and one that is needed earlier is recovered first. If a partition cannot be opened, the calls
    /// that use it get the error, and the other partitions work.
    ///
    /// # Errors
    /// - [`Denied`](Error::Denied) if the caller lacks permission, whether or not the topic exists.
    /// - [`UnknownTopic`](Error::UnknownTopic) if the topic does not exist.
    /// - [`InvalidConfig`](Error::InvalidConfig) if the topic's retention or compaction deletes records that the settings of
    ///   this builder keep. Only those that were set on the builder count. To compare a retention or a cleanup policy, a remote
    ///   broker needs the permission `DescribeConfigs`.
    /// - [`Damaged`](Error::Damaged) if corruption hides the end of a partition and the broker is not configured
    ///   to skip corrupt data.
    /// - [`UnsupportedVersion`](Error::UnsupportedVersion) or [`Io`](Error::Io).
    pub fn open(self) -> Result<Topic> {
        self.get_keeping_records(OpenMode::Open)
    }

    /// Opens the topic, or creates it if it does not exist. An existing topic keeps its settings. The call fails if they
    /// delete records that this builder's keep; [`create_or_alter`](Self::create_or_alter) changes them.
    ///
    /// ```
    /// # use headwater::Retention;
    /// # let broker = headwater::Broker::in_memory()?;
    /// let audit = |days| broker.topic("audit").retention(Retention::days(days));
    /// audit(7).open_or_create()?;
    /// assert_eq!(audit(90).open_or_create().unwrap_err().kind(), "invalid_config");
    /// audit(90).create_or_alter()?;
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// See [`open`](Self::open) and [`create`](Self::create).
    pub fn open_or_create(self) -> Result<Topic> {
        self.get_keeping_records(OpenMode::OpenOrCreate)
    }

    /// Opens the topic whatever its settings, or creates it. This is for a caller whose settings the application has not
    /// named, or that alters the topic next.
    #[cfg(any(feature = "queues", feature = "pipelines"))]
    pub(crate) fn open_or_create_with_defaults(self) -> Result<Topic> {
        self.get(OpenMode::OpenOrCreate)
    }

    /// Opens or creates the topic, and fails if it exists with other settings than this builder's. Only the settings
    /// that were set on the builder are compared.
    ///
    /// ```
    /// # let broker = headwater::Broker::in_memory()?;
    /// broker.topic("orders").partitions(4).create()?;
    /// let error = broker.topic("orders").partitions(8).open_or_create_strict().unwrap_err();
    /// assert!(error.to_string().starts_with("partitions = 8 is rejected: the topic orders exists with partitions = 4"));
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidConfig`](Error::InvalidConfig), which names the first setting that differs, and the errors of
    /// [`open_or_create`](Self::open_or_create) and [`Topic::config`].
    pub fn open_or_create_strict(self) -> Result<Topic> {
        let topic = self.get(OpenMode::OpenOrCreate)?;
        let Some((setting, value, stored)) = self.difference(&topic)? else { return Ok(topic) };
        let limit = format!("the topic {} exists with {setting} = {stored}; alter the topic to change that", self.name);
        Err(Error::InvalidConfig { setting, value, limit })
    }

    /// Creates the topic, or [alters](Topic::alter) an existing one so that it has this builder's settings. Settings
    /// that were not set on the builder stay as they are, and nothing is written if none differs. Those that were set no longer
    /// follow the broker's [defaults](crate::BrokerBuilder::topic_defaults).
    ///
    /// A shorter retention deletes records. More partitions move keys to other partitions.
    ///
    /// ```
    /// use headwater::{Broker, Retention};
    /// # let broker = Broker::in_memory()?;
    /// broker.topic("orders").partitions(4).create()?;
    /// let orders = broker.topic("orders").retention(Retention::days(7)).create_or_alter()?;
    /// assert_eq!((orders.config()?.retention, orders.config()?.partitions), (Retention::days(7), 4));
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// The errors of opening or creating the topic, of [`Topic::config`] and of [`Topic::alter`]. In particular,
    /// [`InvalidConfig`](Error::InvalidConfig) if the topic has more partitions than this builder asks for.
    pub fn create_or_alter(self) -> Result<Topic> {
        let topic = self.get(OpenMode::OpenOrCreate)?;
        if self.difference(&topic)?.is_some() || !topic.known_config().inherited_among(&self.names).is_empty() {
            topic.alter(|config| {
                self.apply_chosen(config);
                *config = config.with_explicit(&config.inherited_among(&self.names));
            })?;
        }
        Ok(topic)
    }

    fn apply_chosen(&self, config: &mut TopicConfig) {
        self.chosen.iter().for_each(|copy| copy(&self.config, config));
    }

    /// Returns the first chosen setting that differs from `stored`, with its chosen and its stored value.
    fn difference(&self, topic: &Topic) -> Result<Option<(&'static str, String, String)>> {
        // Every client may see the partition count, and Headwater also tells it what a producer must obey.
        let is_told =
            |name| matches!(name, &"max.message.bytes" | &"cleanup.policy") && !self.registry.is_of_other_broker();
        let stored = if self.names.iter().all(is_told) { topic.known_config() } else { topic.config()? };
        let mut wanted = TopicConfig::clone(&stored);
        self.apply_chosen(&mut wanted);
        Ok(wanted.first_difference(&stored))
    }

    /// Gets the topic, and fails if its settings delete records that the chosen ones keep.
    fn get_keeping_records(&self, want: OpenMode) -> Result<Topic> {
        let topic = self.get(want)?;
        if self.names.iter().any(|name| DELETION_SETTINGS.contains(name)) {
            // A node has its own copy of the settings, and can open its topics without a quorum.
            let stored =
                if self.registry.context().role().is_remote() { topic.config()? } else { topic.known_config() };
            let mut wanted = TopicConfig::clone(&stored);
            self.apply_chosen(&mut wanted);
            wanted.check_kept_by(&self.name, &stored)?;
        }
        Ok(topic)
    }

    fn get(&self, want: OpenMode) -> Result<Topic> {
        let name = TopicName::new_for_users(&self.name)?;
        let replicas = self.replicas.map(checked_replicas).transpose()?;
        self.registry.refresh(Some(&name))?;
        if !self.registry.is_of_other_broker() {
            return self.registry.topic_for(&self.caller, &name, want, &self.config);
        }
        let (config, context) = (self.config.with_explicit(&self.names), self.registry.context());
        if let Some(replicas) = replicas.filter(|_| want != OpenMode::Open && context.meta.find(&name).is_none())
            && let Some(topics) = context.role().service::<dyn ReplicatedTopics>()?
        {
            config.check()?;
            return match topics.create_with_replicas(&name, &config, replicas) {
                Err(error) if want == OpenMode::Create || !matches!(error, Error::TopicExists { .. }) => Err(error),
                _ => self.registry.topic_for(&self.caller, &name, OpenMode::Open, &config),
            };
        }
        self.registry.topic_for(&self.caller, &name, want, &config)
    }
}
