//! The builder that opens or creates a topic by name.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::config::{CleanupPolicy, OpenMode, Retention, TopicConfig};
use crate::common::error::Result;
use crate::common::types::TopicName;

/// Builder that opens or creates a topic. The settings apply only if the topic is created; an existing topic keeps its
/// configuration.
///
/// ```
/// use headwater::Broker;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").partitions(4).create()?;
/// assert_eq!(broker.topic("orders").partitions(9).open_or_create()?.config().partitions, 4);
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
}

impl TopicBuilder {
    pub(crate) fn new(caller: &Caller, registry: &Arc<Registry>, name: &str) -> Self {
        Self {
            caller: caller.clone(),
            registry: Arc::clone(registry),
            name: name.into(),
            config: TopicConfig::default(),
        }
    }

    /// Sets the number of partitions, from 1 to 100,000, or to 10,000 in a cluster. Default: 1.
    #[doc(alias = "num.partitions")]
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.config.partitions = partitions;
        self
    }

    /// Sets the segment file size in bytes, from 64 KiB to 1 GiB. This does not limit the batch size. Default: 64 MiB, or
    /// [less on a small disk](TopicConfig::segment_bytes).
    #[doc(alias = "segment.bytes")]
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.config.segment_bytes = bytes;
        self
    }

    /// Sets the maximum encoded size of a batch in bytes, from 1 KiB to 256 MiB minus 64 bytes. Default: 1 MiB. The
    /// largest possible record is about 100 bytes smaller.
    #[doc(alias = "max.message.bytes")]
    pub fn max_message_bytes(mut self, bytes: u32) -> Self {
        self.config.max_message_bytes = bytes;
        self
    }

    /// Triggers an fsync when a partition has this many unsynced records, regardless of the producers' `acks`.
    #[doc(alias = "flush.messages")]
    pub fn flush_messages(mut self, records: u64) -> Self {
        self.config.flush_messages = Some(records);
        self
    }

    /// Triggers an fsync when a record has been unsynced for this long, regardless of the producer's `acks`. `None`
    /// disables the timer. Default: 5 s.
    #[doc(alias = "flush.ms")]
    pub fn flush_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.config.flush_interval = interval.into();
        self
    }

    /// Sets when old records are deleted. By default, records are kept forever. See [`Retention`].
    pub fn retention(mut self, retention: Retention) -> Self {
        self.config.retention = retention;
        self
    }

    /// Sets whether the topic is compacted, which removes superseded records of each key. Default:
    /// [`CleanupPolicy::Delete`], which does not compact.
    #[doc(alias = "cleanup.policy")]
    pub fn cleanup_policy(mut self, policy: CleanupPolicy) -> Self {
        self.config.cleanup_policy = policy;
        self
    }

    /// Rolls a new segment when the first record of the active segment reaches this age. Minimum: 1 ms. Default: 7
    /// days.
    #[doc(alias = "segment.ms")]
    pub fn segment_age(mut self, age: Duration) -> Self {
        self.config.segment_age = age;
        self
    }

    /// Limits how long a record of a compacted topic waits for compaction: see [`TopicConfig::max_compaction_lag`].
    #[doc(alias = "max.compaction.lag.ms")]
    pub fn max_compaction_lag(mut self, lag: Duration) -> Self {
        self.config.max_compaction_lag = Some(lag);
        self
    }

    /// Rejects records whose timestamp is more than `limit` behind the broker's clock. Default: no limit.
    #[doc(alias = "message.timestamp.before.max.ms")]
    pub fn timestamp_before_max(mut self, limit: Duration) -> Self {
        self.config.timestamp_before_max = Some(limit);
        self
    }

    /// Rejects records whose timestamp is more than `limit` ahead of the broker's clock. Default: no limit.
    #[doc(alias = "message.timestamp.after.max.ms")]
    pub fn timestamp_after_max(mut self, limit: Duration) -> Self {
        self.config.timestamp_after_max = Some(limit);
        self
    }

    /// Sets the topic's priority for the [disk budget](crate::BrokerBuilder::disk_budget). When the budget is
    /// exhausted, topics with a lower number lose their old segments first. Default: 0.
    pub fn disk_priority(mut self, priority: u8) -> Self {
        self.config.disk_priority = priority;
        self
    }

    /// Enables atomic batches; see [`TopicConfig::atomic_batches`]. This setting cannot be changed after creation.
    #[doc(alias = "atomic.batches")]
    pub fn atomic_batches(mut self) -> Self {
        self.config.atomic_batches = true;
        self
    }

    /// Replaces the whole configuration, for example with one that was parsed from text.
    pub fn config(mut self, config: TopicConfig) -> Self {
        self.config = config;
        self
    }

    /// Creates the topic.
    ///
    /// # Errors
    /// - [`TopicExists`](crate::Error::TopicExists) if the name is taken.
    /// - [`InvalidName`](crate::Error::InvalidName) or [`InvalidConfig`](crate::Error::InvalidConfig), which state the
    ///   violated limit.
    /// - [`Denied`](crate::Error::Denied), [`StorageFull`](crate::Error::StorageFull) or [`Io`](crate::Error::Io).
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
    /// - [`Denied`](crate::Error::Denied) if the caller lacks permission, whether or not the topic exists.
    /// - [`UnknownTopic`](crate::Error::UnknownTopic) if the topic does not exist.
    /// - [`Damaged`](crate::Error::Damaged) if corruption hides the end of a partition and the broker is not configured
    ///   to skip corrupt data.
    /// - [`UnsupportedVersion`](crate::Error::UnsupportedVersion) or [`Io`](crate::Error::Io).
    pub fn open(self) -> Result<Topic> {
        self.get(OpenMode::Open)
    }

    /// Opens the topic, or creates it if it does not exist.
    ///
    /// # Errors
    /// See [`open`](Self::open) and [`create`](Self::create).
    pub fn open_or_create(self) -> Result<Topic> {
        self.get(OpenMode::OpenOrCreate)
    }

    fn get(self, want: OpenMode) -> Result<Topic> {
        let name = TopicName::new_for_users(&self.name)?;
        self.registry.topic_for(&self.caller, &name, want, &self.config)
    }
}
