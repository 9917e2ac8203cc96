//! The settings of a follower's consumer.

use std::sync::Arc;

use crate::clients::consumer::subscription::glob_matches;
use crate::clients::follower::bookmark::Bookmark;
use crate::clients::follower::consumer::{FollowerConsumer, Settings};
use crate::clients::follower::handle::Follower;
use crate::clients::follower::subscription::Subscription;
use crate::clients::reader::Limits;
use crate::common::config::{Start, WaitStrategy};
use crate::common::error::{Error, Result};
use crate::common::types::{PartitionId, TopicName};
use crate::log::isolation::IsolationLevel;
use crate::platform::blocking::Threads;

/// A builder for a [`FollowerConsumer`], created by [`Follower::consumer`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build`"]
pub struct FollowerConsumerBuilder {
    follower: Follower,
    settings: Settings,
}

impl Follower {
    /// Returns a builder for a consumer that begins at `start` in each partition.
    ///
    /// [`Start::Latest`] is the end of each partition when the consumer is built. The consumer reads topics and
    /// partitions that appear later from offset 0, as it does with [`Start::Earliest`] and [`Start::Offset`], so a poll
    /// reports the records that retention deleted before the consumer found them.
    pub fn consumer(&self, start: Start) -> FollowerConsumerBuilder {
        let settings = Settings {
            start,
            subscription: Subscription::default(),
            bookmark: None,
            isolation_level: IsolationLevel::default(),
            limits: Limits::DEFAULT,
            wait_strategy: WaitStrategy::default(),
        };
        FollowerConsumerBuilder { follower: self.clone(), settings }
    }
}

impl FollowerConsumerBuilder {
    /// Adds one partition, which may belong to an internal topic.
    #[cfg(feature = "cli")]
    pub(crate) fn assign_any(mut self, partition: &crate::common::types::TopicPartition) -> Self {
        self.settings.subscription.allows_internal = true;
        self.assign(partition.topic.as_str(), [partition.partition])
    }

    /// Subscribes to topics by name, including partitions that are added later. The topics must exist.
    ///
    /// A name stands for the topic that has it when the consumer is built. If that topic is deleted, the consumer does
    /// not read a new one of the same name.
    pub fn topics<I: IntoIterator<Item: Into<String>>>(mut self, names: I) -> Self {
        self.settings.subscription.topics.extend(names.into_iter().map(Into::into));
        self
    }

    /// Subscribes to all topics whose names match a glob pattern, including topics created later.
    ///
    /// `*` matches any sequence of characters and `?` matches one character. Internal topics never match. Pass a plain
    /// name to wait for a topic that does not exist yet.
    ///
    /// ```
    /// use headwater::{Broker, Follower, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let dir = tempfile::tempdir().expect("a directory");
    /// let mut orders = Follower::open(dir.path())?.consumer(Start::Latest).topics_matching("orders.*").build()?;
    ///
    /// let broker = Broker::open(dir.path())?;
    /// broker.topic("orders.eu").create()?.producer()?.produce(Record::new("paid"))?;
    /// assert_eq!(orders.poll(Duration::from_secs(60))?.expect("one record").len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn topics_matching(self, pattern: &str) -> Self {
        let pattern = pattern.to_string();
        self.topics_where(move |name| glob_matches(&pattern, name.as_str()))
    }

    /// Subscribes to all topics for which `rule` returns `true`, including topics created later.
    ///
    /// The predicate runs on the polling thread whenever the topics have changed, and must always give the same answer
    /// for a name. It is never called for internal topics.
    pub fn topics_where(mut self, rule: impl Fn(&TopicName) -> bool + Send + Sync + 'static) -> Self {
        self.settings.subscription.rules.push(Arc::new(rule));
        self
    }

    /// Subscribes to some partitions of a topic, which must exist. Followers have no groups, so this is how several of
    /// them share a topic.
    pub fn assign(mut self, topic: &str, partitions: impl IntoIterator<Item = PartitionId>) -> Self {
        self.settings.subscription.partitions.extend(partitions.into_iter().map(|at| (topic.to_string(), at)));
        self
    }

    /// Starts at the positions in `bookmark`. This does not subscribe to anything, and positions in partitions outside
    /// the subscription are ignored. [`Bookmark`] has an example.
    ///
    /// If a position is no longer valid, the consumer is still built, and [`poll`](FollowerConsumer::poll) fails until
    /// you seek. If a topic has been deleted, one poll fails with [`Error::TopicDeleted`], and a new topic of that name
    /// counts as one that the bookmark lacks.
    ///
    /// A partition that the bookmark lacks counts as created later: with [`Start::Earliest`] and [`Start::Latest`] it is
    /// read from offset 0, and polls fail with [`Error::OffsetOutOfRange`] if retention has deleted that. This also holds
    /// for an old topic that you add to the subscription, so [seek](FollowerConsumer::seek_to) in its partitions.
    ///
    /// A bookmark of another directory also gives `TopicDeleted`. A program that exits on that error gets it at every
    /// start, so store [`FollowerConsumer::bookmark`] after the error, or poll again.
    pub fn resume_from(mut self, bookmark: Bookmark) -> Self {
        self.settings.bookmark = Some(bookmark);
        self
    }

    /// Sets which records of Kafka clients' transactions the consumer reads. Default:
    /// [`IsolationLevel::ReadCommitted`].
    ///
    /// With [`IsolationLevel::ReadCommitted`] a poll skips aborted records, and waits at the first record of an open
    /// transaction until a broker ends it. [`Start::Latest`] is then the last stable offset.
    ///
    /// The consumer also stops for a transaction that began before its position. While no broker runs, it waits there
    /// without an error. If corruption may hide a transaction's marker, its batches give [`Error::Damaged`].
    ///
    /// To find the open transactions, a follower reads the newest producer snapshot and the batches after it. If the
    /// snapshots are corrupt, or list no transactions, it may read the whole partition once.
    #[doc(alias = "isolation.level")]
    pub fn isolation_level(mut self, level: IsolationLevel) -> Self {
        self.settings.isolation_level = level;
        self
    }

    /// Sets the maximum number of records that one poll returns. Must be at least 1. Default: 500.
    #[doc(alias = "max.poll.records")]
    pub fn max_poll_records(mut self, records: usize) -> Self {
        self.settings.limits.records = records;
        self
    }

    /// Sets a soft limit on the bytes that one poll returns. A poll stops adding record batches once it reaches the
    /// limit, so the last batch can exceed it by 1 MiB or one record. Must be at least 1. Default: 1 MiB.
    #[doc(alias = "fetch.max.bytes")]
    pub fn max_poll_bytes(mut self, bytes: usize) -> Self {
        self.settings.limits.bytes = bytes;
        self
    }

    /// Sets how [`poll`](FollowerConsumer::poll) waits for records. Default: [`WaitStrategy::Park`], which sleeps.
    /// [`WaitStrategy::BusySpin`] has the lowest latency and occupies a core. Async polls never spin.
    ///
    /// | Strategy | The follower | Cost to the broker |
    /// |---|---|---|
    /// | `Park` | Sleeps until the broker wakes it, or a timeout passes that grows while nothing arrives | On Linux, one or two futex wakes per append while followers are asleep |
    /// | `Yield` | Yields its core between checks | No system call per append |
    /// | `BusySpin` | Occupies a core | No system call per append |
    ///
    /// `poll_async` lets a pool thread sleep in its place, one for each waiting consumer. On macOS and Windows nothing
    /// wakes a follower, so it finds records after its timeout. On Windows it copies the records instead of mapping
    /// them.
    ///
    /// The broker announces changes in the file `activity`, which holds only hints. On ext4 and tmpfs the hints say
    /// which partitions have changed. Elsewhere a follower checks each of its partitions. While no broker announces
    /// changes, every poll that returns `None` also reads the list of topics and each partition's directory, so avoid a
    /// tight loop of polls with a zero timeout.
    pub fn wait_strategy(mut self, strategy: WaitStrategy) -> Self {
        self.settings.wait_strategy = strategy;
        self
    }

    /// Creates the consumer, and determines its start offsets.
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] if a limit is zero or no topic was given.
    /// - The errors of [`Follower::offset_at`] for a named topic or partition.
    pub fn build(self) -> Result<FollowerConsumer> {
        let reject =
            |setting, limit: &str| Err(Error::InvalidConfig { setting, value: "0".into(), limit: limit.into() });
        if self.settings.limits.records == 0 {
            return reject("max.poll.records", "it must be at least 1");
        }
        if self.settings.limits.bytes == 0 {
            return reject("fetch.max.bytes", "it must be at least 1");
        }
        if self.settings.subscription.is_empty() {
            let limit = "a consumer needs at least 1 topic; call `topics`, `topics_matching` or `assign`";
            return reject("number of topics", limit);
        }
        FollowerConsumer::new(self.follower, self.settings)
    }

    /// Creates the consumer without blocking the executor; see [`build`](Self::build). Cancelling has no effect on the
    /// directory.
    ///
    /// # Errors
    /// Returns the same errors as [`build`](Self::build).
    pub async fn build_async(self) -> Result<FollowerConsumer> {
        Threads::ALLOWED.unblock(move || self.build()).await
    }
}
