//! Consumer configuration, and the `Broker` and `Topic` methods that create consumers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::group::member::JoinSpec;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::Consumer;
use crate::clients::consumer::subscription::{Named, Subscription, glob_matches};
use crate::clients::reader::Limits;
use crate::common::config::{Acks, Assignor, PARTITIONS_MAX, Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{PartitionId, TopicId, TopicName};
use crate::log::isolation::IsolationLevel;

/// A builder for a [`Consumer`].
#[derive(Clone)]
#[must_use = "a builder does nothing until `build`"]
pub struct ConsumerBuilder {
    pub(crate) broker: Option<Broker>,
    pub(crate) group: Option<GroupSpec>,
    pub(crate) start: Start,
    pub(crate) subscription: Subscription,
    pub(crate) visibility: Visibility,
    /// Whether the application has chosen the visibility, and so knows what a power loss can do to its positions.
    pub(crate) is_visibility_chosen: bool,
    pub(crate) isolation_level: IsolationLevel,
    pub(crate) commit_acks: Acks,
    /// The limits of a poll, or `None` if the user has set neither.
    pub(crate) limits: Option<Limits>,
}

/// A consumer's group membership settings.
#[derive(Clone, Debug)]
pub(crate) struct GroupSpec {
    pub(crate) name: String,
    pub(crate) instance: Option<String>,
    pub(crate) assignor: Assignor,
    pub(crate) poll_timeout: Duration,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Option<Duration>,
}

impl GroupSpec {
    /// Builds the join request for a consumer that subscribes to `topics`.
    pub(crate) fn join(&self, topics: SortedSet<TopicId>) -> JoinSpec {
        let Self { instance, assignor, poll_timeout, session_timeout, rebalance_timeout, .. } = self.clone();
        let rebalance_timeout = rebalance_timeout.unwrap_or(poll_timeout);
        JoinSpec {
            instance,
            topics,
            assignor,
            poll_timeout,
            session_timeout,
            rebalance_timeout,
            is_kafka_client: false,
        }
    }
}

/// Default of `max.poll.interval.ms`, as in Kafka.
const POLL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// Default of `session.timeout.ms`, as in Kafka.
const SESSION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(45);

impl Broker {
    /// Returns a builder for a consumer in `group`. The consumer starts at the group's committed offsets, and at
    /// `start` in partitions that have none.
    ///
    /// The group assigns each partition of its topics to one member at a time. It rebalances when a member joins,
    /// leaves or stops polling, and each new owner continues from the committed offset.
    #[doc(alias = "group.id")]
    pub fn consumer(&self, group: &str, start: Start) -> ConsumerBuilder {
        let group = GroupSpec {
            name: group.into(),
            instance: None,
            assignor: Assignor::default(),
            poll_timeout: POLL_TIMEOUT_DEFAULT,
            session_timeout: SESSION_TIMEOUT_DEFAULT,
            rebalance_timeout: None,
        };
        ConsumerBuilder { group: Some(group), ..self.reader(start) }
    }

    /// Returns a builder for a consumer without a group, which can read several topics. The consumer begins at `start`
    /// and cannot commit, so the application must store positions itself if it needs them.
    ///
    /// See [`Topic::consumer`] to read a single topic.
    pub fn reader(&self, start: Start) -> ConsumerBuilder {
        ConsumerBuilder { broker: Some(self.clone()), ..ConsumerBuilder::new(self.caller(), start) }
    }
}

impl Topic {
    /// Returns a builder for a consumer of this topic without a group. The consumer begins at `start` and cannot
    /// commit, so the application must store positions itself if it needs them.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
    /// ticks.producer()?.produce(Record::new(b"101.5"))?;
    /// let mut reader = ticks.consumer(Start::Offset(0)).build()?;
    /// let batch = reader.poll(Duration::ZERO)?.expect("one record was sent");
    /// assert_eq!(batch.len(), 1);
    /// assert_eq!(batch.commit().unwrap_err().kind(), "no_group");
    /// # Ok(())
    /// # }
    /// ```
    pub fn consumer(&self, start: Start) -> ConsumerBuilder {
        let mut builder = ConsumerBuilder::new(self.caller(), start);
        builder.subscription.named.push(Named::Open(self.clone()));
        builder
    }
}

impl ConsumerBuilder {
    fn new(caller: &Caller, start: Start) -> Self {
        Self {
            broker: None,
            group: None,
            start,
            subscription: Subscription::new(caller),
            visibility: Visibility::default(),
            is_visibility_chosen: false,
            isolation_level: IsolationLevel::default(),
            commit_acks: Acks::default(),
            limits: None,
        }
    }

    /// Subscribes to topics by name. The topics must exist, unless the broker [creates topics on
    /// demand](crate::BrokerBuilder::create_topics_on_demand).
    ///
    /// If one of several topics is deleted, the consumer goes on with the others. It also reads a new topic of that name,
    /// on a remote broker within 10 s. Once all are deleted, its polls fail.
    pub fn topics<I: IntoIterator<Item: Into<String>>>(mut self, names: I) -> Self {
        self.subscription.named.extend(names.into_iter().map(|name| Named::Name(name.into())));
        self
    }

    /// Reads only these partitions of `topic`, which must exist. The consumer must have no group, because a group assigns
    /// partitions itself.
    ///
    /// Further calls add partitions. The limit also holds if the consumer subscribes to the topic in another way, and
    /// partitions that are added to the topic later are not read. The consumer's [`Start`] applies to each partition.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").partitions(3).create()?;
    /// orders.producer()?.send_batch(&[Record::new("a").partition(0), Record::new("b").partition(2)])?;
    /// let mut reader = orders.consumer(Start::Earliest).assign("orders", [2]).build()?;
    /// let batch = reader.poll(Duration::ZERO)?.expect("a record");
    /// assert_eq!(batch.iter().map(|record| record.value()).collect::<Vec<_>>(), [b"b"]);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "partition")]
    pub fn assign(mut self, topic: &str, partitions: impl IntoIterator<Item = PartitionId>) -> Self {
        if self.subscription.named.iter().all(|named| named.name() != topic) {
            self.subscription.named.push(Named::Name(topic.into()));
        }
        let assigned = self.subscription.assigned.entry(topic.into()).or_default();
        for partition in partitions {
            assigned.insert(partition);
            // `build` rejects this partition, so the rest of a range such as `0..` does not matter.
            if partition >= PARTITIONS_MAX {
                break;
            }
        }
        self
    }

    /// Subscribes to all topics whose names match a glob pattern, including topics created later.
    ///
    /// `*` matches any sequence of characters and `?` matches one character. Internal topics never match. If a matching
    /// topic cannot be opened, the consumer keeps reading the others and retries every 10 s;
    /// [`Event::Unopened`](crate::Event::Unopened) and [`Consumer::unavailable_topics`] report the error.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let mut reader = broker.reader(Start::Earliest).topics_matching("orders.*").build()?;
    /// assert!(reader.positions().is_empty());
    ///
    /// broker.topic("orders.eu").create()?.producer()?.produce(Record::new(b"paid"))?;
    /// broker.topic("invoices.eu").create()?;
    /// assert_eq!(reader.poll(Duration::ZERO)?.expect("one record").len(), 1);
    /// assert_eq!(reader.positions().len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn topics_matching(self, pattern: &str) -> Self {
        let pattern = pattern.to_string();
        self.topics_where(move |name| glob_matches(&pattern, name.as_str()))
    }

    /// Subscribes to all topics for which `rule` returns `true`, including topics created later.
    ///
    /// The predicate runs on the polling thread whenever topics have been created or deleted. It is never called for
    /// internal topics. Topics that cannot be opened are handled as in [`topics_matching`](Self::topics_matching).
    pub fn topics_where(mut self, rule: impl Fn(&TopicName) -> bool + Send + Sync + 'static) -> Self {
        self.subscription.rules.push(Arc::new(rule));
        self
    }

    /// Sets how durable a record must be before the consumer can read it. Default: [`Visibility::Committed`], which is as
    /// durable as its producer has asked for.
    pub fn visibility(mut self, visibility: Visibility) -> Self {
        self.visibility = visibility;
        self.is_visibility_chosen = true;
        self
    }

    /// Sets which records of Kafka clients' transactions the consumer reads. Default:
    /// [`IsolationLevel::ReadCommitted`], as in librdkafka. Typed consumers and
    /// [`for_each_key`](Consumer::for_each_key) use the level of the underlying consumer.
    ///
    /// With [`IsolationLevel::ReadCommitted`] a poll skips aborted records, and waits at the first record of an open
    /// transaction until that ends or times out. [`Start::Latest`] is then the last stable offset.
    ///
    /// - Each transaction ends with a marker, which takes an offset but is not a record. The broker aborts a
    ///   transaction after its `transaction.timeout.ms`, also after a restart and without a listener.
    /// - A `ReadCommitted` consumer reads ahead to a transaction's marker, so it reads transactional batches twice. If
    ///   the log is corrupt between a batch and its marker, the batch is also reported as corrupt.
    /// - A build without the feature `listener` cannot end an open transaction, so a `ReadCommitted` poll fails there
    ///   with [`Error::Unsupported`].
    /// - In such a build, `Start::Latest` is the high watermark even if a transaction is open.
    ///
    /// ```
    /// use headwater::{Broker, IsolationLevel, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").create()?.producer()?.produce(Record::new(b"paid 19.90"))?;
    /// let billing = broker.consumer("billing", Start::Earliest).topics(["orders"]);
    /// let mut billing = billing.isolation_level(IsolationLevel::ReadUncommitted).build()?;
    /// assert!(billing.poll(Duration::ZERO)?.is_some()); // both levels return a record outside a transaction
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "isolation.level")]
    pub fn isolation_level(mut self, level: IsolationLevel) -> Self {
        self.isolation_level = level;
        self
    }

    /// Sets how durable an offset commit must be before the commit call returns. Default: [`Acks::Synced`].
    ///
    /// With [`Acks::Appended`], a power failure can lose a commit, and the records are then delivered again after the
    /// restart. With any setting, the consumed records are fsynced before the commit is written. Otherwise a commit
    /// could survive a crash that lost those records, and the group would skip the new records that reuse their
    /// offsets.
    pub fn commit_acks(mut self, acks: Acks) -> Self {
        self.commit_acks = acks;
        self
    }

    /// Sets the maximum number of records that one poll returns. Must be at least 1.
    ///
    /// The default is 500. If neither this nor [`max_poll_bytes`](Self::max_poll_bytes) is set, the polls of a group member
    /// on a standalone broker grow while there is a backlog, so that one fsync commits more records. They grow only if the
    /// application calls [`Batch::commit`](crate::Batch::commit) or its async form after each poll, and by at most a factor of
    /// four at a time. They stop at 64,000 records, at 8 MiB, or at what the application last handled in 100 ms. They do not
    /// grow under a fetch quota.
    ///
    /// While the application iterates over such a batch, [`max_poll_interval`](Self::max_poll_interval) and
    /// [`rebalance_timeout`](Self::rebalance_timeout) start again every 500 records or 1 MiB, and a rebalance waits for the
    /// batch. An application that collects the records first has only one interval for all of them, so it should set a limit if it can
    /// slow down a thousandfold.
    #[doc(alias = "max.poll.records")]
    pub fn max_poll_records(mut self, records: usize) -> Self {
        self.limits.get_or_insert(Limits::DEFAULT).records = records;
        self
    }

    /// Sets a soft limit on the bytes that one poll returns. A poll stops adding record batches once it reaches the
    /// limit, so the last batch can exceed it by 1 MiB or one record. Must be at least 1. Default: 1 MiB, which can
    /// [grow](Self::max_poll_records).
    #[doc(alias = "fetch.max.bytes")]
    pub fn max_poll_bytes(mut self, bytes: usize) -> Self {
        self.limits.get_or_insert(Limits::DEFAULT).bytes = bytes;
        self
    }

    /// Sets the group's partition assignment strategy. All members must use the same strategy. Default:
    /// [`Assignor::CooperativeSticky`]. Has no effect without a group.
    #[doc(alias = "partition.assignment.strategy")]
    pub fn assignor(self, assignor: Assignor) -> Self {
        self.with_group(|group| group.assignor = assignor)
    }

    /// Makes the consumer a static member of its group, identified by `name`.
    ///
    /// When a static member leaves, the group reserves its partitions for the
    /// [`session_timeout`](Self::session_timeout). A consumer that joins with the same name within that time gets them
    /// back. If the name is still in use, the new consumer replaces the old one, which gets [`Error::Evicted`]. Has no
    /// effect without a group.
    #[doc(alias = "group.instance.id")]
    pub fn group_instance_id(self, name: &str) -> Self {
        self.with_group(|group| group.instance = Some(name.into()))
    }

    /// Sets how long the consumer may go without polling before the group evicts it and reassigns its partitions. Time
    /// spent blocked in a poll counts as polling. Must be at least 1 ms. Default: 5 minutes. Has no effect without a
    /// group.
    #[doc(alias = "max.poll.interval.ms")]
    pub fn max_poll_interval(self, timeout: Duration) -> Self {
        self.with_group(|group| group.poll_timeout = timeout)
    }

    /// Sets how long the group reserves the partitions of a [static member](Self::group_instance_id) that has left.
    /// Default: 45 s. Has no effect without a group.
    ///
    /// On a node of a cluster, any member also keeps its partitions for this long while there is no quorum, or while its process is
    /// paused. If its process is gone or unreachable, it loses them after 6 s.
    #[doc(alias = "session.timeout.ms")]
    pub fn session_timeout(self, timeout: Duration) -> Self {
        self.with_group(|group| group.session_timeout = timeout)
    }

    /// Sets how long the group waits for this consumer to release [`Revoked`](crate::Revoked) partitions before
    /// evicting it. Default: the [`max_poll_interval`](Self::max_poll_interval). Has no effect without a group.
    #[doc(alias = "rebalance.timeout.ms")]
    pub fn rebalance_timeout(self, timeout: Duration) -> Self {
        self.with_group(|group| group.rebalance_timeout = Some(timeout))
    }

    fn with_group(mut self, change: impl FnOnce(&mut GroupSpec)) -> Self {
        if let Some(group) = &mut self.group {
            change(group);
        }
        self
    }

    /// Creates the consumer. If it has a group, it joins the group now.
    ///
    /// # Errors
    /// - [`Error::UnknownTopic`] if a named topic does not exist, or the underlying error if one cannot be opened.
    /// - [`Error::UnknownPartition`] if an [assigned](Self::assign) partition does not exist.
    /// - [`Error::Denied`] if the caller may not read a named topic or the group.
    /// - [`Error::InconsistentGroup`] if the group's members use a different assignor, or it is a share group.
    /// - [`Error::InvalidConfig`] if a limit is zero, no topic or partition was given, or a group member was assigned
    ///   partitions.
    /// - [`Error::OffsetOutOfRange`] if the start offset is outside a partition's log.
    /// - [`Error::NoCluster`] if [`Acks::Replicated`] is used on a standalone broker.
    /// - [`Error::Closed`] if the broker is closed.
    pub fn build(self) -> Result<Consumer> {
        let refuse =
            |setting, limit: &str| Err(Error::InvalidConfig { setting, value: "0".into(), limit: limit.into() });
        if self.limits.is_some_and(|limits| limits.records == 0) {
            return refuse("max.poll.records", "it must be at least 1");
        }
        if self.limits.is_some_and(|limits| limits.bytes == 0) {
            return refuse("fetch.max.bytes", "it must be at least 1");
        }
        if self.subscription.is_empty() {
            return refuse("number of topics", "a consumer needs at least 1 topic; call `topics` or `topics_matching`");
        }
        if self.subscription.assigned.values().any(SortedSet::is_empty) {
            return refuse("number of partitions", "`assign` needs at least 1 partition");
        }
        if let Some(group) = self.group.as_ref().filter(|_| !self.subscription.assigned.is_empty()) {
            let limit = "a group assigns partitions itself; use `assign` with `broker.reader` or `topic.consumer`";
            return Err(Error::InvalidConfig { setting: "group.id", value: group.name.clone(), limit: limit.into() });
        }
        if self.group.as_ref().is_some_and(|group| group.poll_timeout < Duration::from_millis(1)) {
            return refuse("max.poll.interval.ms", "it must be at least 1");
        }
        if let Some(broker) = &self.broker {
            broker.registry().context().check_acks(self.commit_acks)?;
        }
        Consumer::new(self)
    }
}

impl fmt::Debug for ConsumerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("group", &self.group)
            .field("start", &self.start)
            .field("subscription", &self.subscription)
            .finish_non_exhaustive()
    }
}
