//! How people ask for a topic: by name, with the settings that it gets if it is made.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::config::{CleanupPolicy, Retention, TopicConfig, Want};
use crate::common::error::Result;
use crate::common::types::TopicName;

/// A topic to be opened or created. The settings count when it is created; a topic that is there keeps its own.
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

    /// How many partitions. 1 to 10,000; default 1.
    #[doc(alias = "num.partitions")]
    pub fn partitions(mut self, partitions: u32) -> Self {
        self.config.partitions = partitions;
        self
    }

    /// Size of a segment file in bytes. 64 KiB to 1 GiB; default 64 MiB. It does not limit the size of a batch.
    #[doc(alias = "segment.bytes")]
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.config.segment_bytes = bytes;
        self
    }

    /// The largest batch in bytes, as encoded: a record may be that large less about 100 bytes. 1 KiB to 256 MiB
    /// less 64 bytes; default 1 MiB.
    #[doc(alias = "max.message.bytes")]
    pub fn max_message_bytes(mut self, bytes: u32) -> Self {
        self.config.max_message_bytes = bytes;
        self
    }

    /// Sync once this many records are not on the disk, whatever their acks.
    #[doc(alias = "flush.messages")]
    pub fn flush_messages(mut self, records: u64) -> Self {
        self.config.flush_messages = Some(records);
        self
    }

    /// Sync once something has not been on the disk for this long, whatever its acks; `None` never. Default: 5 s.
    #[doc(alias = "flush.ms")]
    pub fn flush_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.config.flush_interval = interval.into();
        self
    }

    /// What is let go of, and when. Default: nothing. See [`Retention`].
    pub fn retention(mut self, retention: Retention) -> Self {
        self.config.retention = retention;
        self
    }

    /// Whether old records of a key are let go. Default: [`CleanupPolicy::Delete`], they are not.
    #[doc(alias = "cleanup.policy")]
    pub fn cleanup_policy(mut self, policy: CleanupPolicy) -> Self {
        self.config.cleanup_policy = policy;
        self
    }

    /// Begin a new segment once the last one's first record is this old. At least 1 ms; default 7 days.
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

    /// Who gives way first when the [disk budget](crate::BrokerBuilder::disk_budget) is spent: the lower number.
    /// Default: 0.
    pub fn disk_priority(mut self, priority: u8) -> Self {
        self.config.disk_priority = priority;
        self
    }

    /// Has the topic take atomic batches: see [`TopicConfig::atomic_batches`]. It cannot be altered later.
    #[doc(alias = "atomic.batches")]
    pub fn atomic_batches(mut self) -> Self {
        self.config.atomic_batches = true;
        self
    }

    /// All settings at once, for example as they were read from text.
    pub fn config(mut self, config: TopicConfig) -> Self {
        self.config = config;
        self
    }

    /// Makes the topic.
    ///
    /// # Errors
    /// [`TopicExists`](crate::Error::TopicExists); [`InvalidName`](crate::Error::InvalidName) and
    /// [`InvalidConfig`](crate::Error::InvalidConfig) name the limit; [`Denied`](crate::Error::Denied),
    /// [`StorageFull`](crate::Error::StorageFull), [`Io`](crate::Error::Io).
    pub fn create(self) -> Result<Topic> {
        self.get(Want::Create)
    }

    /// Opens the topic that is there, whatever a crash left of it.
    ///
    /// # Errors
    /// [`Denied`](crate::Error::Denied), whether or not it is there; [`UnknownTopic`](crate::Error::UnknownTopic);
    /// [`Damaged`](crate::Error::Damaged) if the end of a partition cannot be told and the broker was not told to pass
    /// over damage; [`UnsupportedVersion`](crate::Error::UnsupportedVersion), [`Io`](crate::Error::Io).
    pub fn open(self) -> Result<Topic> {
        self.get(Want::Open)
    }

    /// Opens the topic, or makes it if it is not there.
    ///
    /// # Errors
    /// As [`open`](Self::open) and [`create`](Self::create).
    pub fn open_or_create(self) -> Result<Topic> {
        self.get(Want::OpenOrCreate)
    }

    fn get(self, want: Want) -> Result<Topic> {
        let name = TopicName::new_for_users(&self.name)?;
        self.registry.topic_for(&self.caller, &name, want, &self.config)
    }
}
