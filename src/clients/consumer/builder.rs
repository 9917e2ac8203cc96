//! Setting up a consumer.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::group::member::JoinSpec;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::Consumer;
use crate::clients::consumer::fetcher::Limits;
use crate::clients::consumer::subscription::{Named, Subscription, fits};
use crate::common::config::{Acks, Assignor, Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
use crate::log::isolation::IsolationLevel;

/// Sets up a [`Consumer`].
#[derive(Clone)]
#[must_use = "a builder does nothing until `build`"]
pub struct ConsumerBuilder {
    pub(crate) broker: Option<Broker>,
    pub(crate) group: Option<GroupSpec>,
    pub(crate) start: Start,
    pub(crate) subscription: Subscription,
    pub(crate) visibility: Visibility,
    pub(crate) isolation_level: IsolationLevel,
    pub(crate) commit_acks: Acks,
    pub(crate) limits: Limits,
}

/// How a consumer takes part in its group.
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
    /// What the group is told by a consumer of these topics.
    pub(crate) fn join(&self, topics: BTreeSet<TopicId>) -> JoinSpec {
        let Self { name: _, instance, assignor, poll_timeout, session_timeout, rebalance_timeout } = self.clone();
        let rebalance_timeout = rebalance_timeout.unwrap_or(poll_timeout);
        JoinSpec { instance, topics, assignor, poll_timeout, session_timeout, rebalance_timeout, is_guest: false }
    }
}

/// Kafka's `max.poll.interval.ms`.
const POLL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// Kafka's `session.timeout.ms`.
const SESSION_TIMEOUT_DEFAULT: Duration = Duration::from_secs(45);

impl Broker {
    /// A consumer for a group, which goes on where the group has committed, and at `start` where it has not.
    ///
    /// The group's members share the partitions of its topics among them: each is read by one of them at a time. Who
    /// joins, leaves, or does not poll for too long has the others take over, each from the committed offset.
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

    /// A consumer of several topics without a group: it begins at `start` and its positions are its owner's business.
    /// See [`Topic::consumer`] for one topic.
    pub fn reader(&self, start: Start) -> ConsumerBuilder {
        ConsumerBuilder { broker: Some(self.clone()), ..ConsumerBuilder::new(self.caller(), start) }
    }
}

impl Topic {
    /// A consumer of this topic without a group: it begins at `start` and its positions are its owner's business.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
    /// ticks.producer()?.send(Record::new(b"101.5"))?;
    /// let mut reader = ticks.consumer(Start::Offset(0)).build()?;
    /// let batch = reader.poll(Duration::ZERO)?.expect("one record is there");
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
            isolation_level: IsolationLevel::default(),
            commit_acks: Acks::default(),
            limits: Limits { records: 500, bytes: 1 << 20 },
        }
    }

    /// Adds topics by name. They must exist, unless the broker
    /// [makes topics on demand](crate::BrokerBuilder::create_topics_on_demand).
    pub fn topics<I: IntoIterator<Item: Into<String>>>(mut self, names: I) -> Self {
        self.subscription.named.extend(names.into_iter().map(|name| Named::Name(name.into())));
        self
    }

    /// Adds the topics whose names fit a pattern, those too that come later: `*` stands for any characters, `?` for
    /// one, as in a shell. The broker's own topics never fit. One that cannot be opened keeps the consumer from no other:
    /// it is tried again every 10 s, and [`Event::Unopened`](crate::Event::Unopened) and
    /// [`Consumer::unopened`] say so.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let mut reader = broker.reader(Start::Earliest).topics_like("orders.*").build()?;
    /// assert!(reader.positions().is_empty());
    ///
    /// broker.topic("orders.eu").create()?.producer()?.send(Record::new(b"paid"))?;
    /// broker.topic("invoices.eu").create()?;
    /// assert_eq!(reader.poll(Duration::ZERO)?.expect("one record").len(), 1);
    /// assert_eq!(reader.positions().len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn topics_like(self, pattern: &str) -> Self {
        let pattern = pattern.to_string();
        self.topics_where(move |name| fits(&pattern, name.as_str()))
    }

    /// Adds the topics that a rule says, those too that come later, as [`topics_like`](Self::topics_like) does. The rule is asked when topics have come or gone,
    /// by whoever polls; the broker's own topics are not put to it.
    pub fn topics_where(mut self, rule: impl Fn(&TopicName) -> bool + Send + Sync + 'static) -> Self {
        self.subscription.rules.push(Arc::new(rule));
        self
    }

    /// How far it may read. Default: [`Visibility::Committed`].
    pub fn visibility(mut self, visibility: Visibility) -> Self {
        self.visibility = visibility;
        self
    }

    /// Sets which records of Kafka clients' transactions the consumer reads. Default:
    /// [`IsolationLevel::ReadUncommitted`], as in Kafka's Java client. Typed consumers and
    /// [`for_each_key`](Consumer::for_each_key) read at the level of the consumer that they are made from.
    ///
    /// With [`IsolationLevel::ReadCommitted`] a poll skips aborted records, and waits at the first record of an open
    /// transaction until that ends or times out. [`Start::Latest`] is then the last stable offset. See
    /// [`docs::consuming`](crate::docs::consuming#transactions) for the limits.
    ///
    /// ```
    /// use headwater::{Broker, IsolationLevel, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").create()?.producer()?.send(Record::new(b"paid 19.90"))?;
    /// let billing = broker.consumer("billing", Start::Earliest).topics(["orders"]);
    /// let mut billing = billing.isolation_level(IsolationLevel::ReadCommitted).build()?;
    /// assert!(billing.poll(Duration::ZERO)?.is_some()); // a record outside a transaction is committed
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "isolation.level")]
    pub fn isolation_level(mut self, level: IsolationLevel) -> Self {
        self.isolation_level = level;
        self
    }

    /// When a commit counts as done. Default: [`Acks::Synced`]. With [`Acks::Appended`] a power cut may take a commit
    /// back, and records are lent again. The records themselves are on the disk before either: a commit that outlived
    /// them would have the group pass over those that are given their offsets later.
    pub fn commit_acks(mut self, acks: Acks) -> Self {
        self.commit_acks = acks;
        self
    }

    /// The most records of one poll. At least 1; default 500.
    #[doc(alias = "max.poll.records")]
    pub fn max_poll_records(mut self, records: usize) -> Self {
        self.limits.records = records;
        self
    }

    /// About the most bytes of one poll: no batch is begun beyond it. At least 1; default 1 MiB.
    #[doc(alias = "fetch.max.bytes")]
    pub fn max_poll_bytes(mut self, bytes: usize) -> Self {
        self.limits.bytes = bytes;
        self
    }

    /// How partitions are shared out in the group. All its members say the same. Default:
    /// [`Assignor::CooperativeSticky`]. Nothing without a group.
    #[doc(alias = "partition.assignment.strategy")]
    pub fn assignor(self, assignor: Assignor) -> Self {
        self.with_group(|group| group.assignor = assignor)
    }

    /// A name of its own in the group: who comes back under it within the
    /// [`session_timeout`](Self::session_timeout) has the same partitions, and nobody else gets them meanwhile. One
    /// that comes while another has the name takes its place; the other is told [`Error::Evicted`]. Nothing without a
    /// group.
    #[doc(alias = "group.instance.id")]
    pub fn instance(self, name: &str) -> Self {
        self.with_group(|group| group.instance = Some(name.into()))
    }

    /// How long the consumer may go without polling before the group takes it for dead and gives its partitions to
    /// others. Waiting in a poll counts as polling. At least 1 ms; default 5 minutes. Nothing without a group.
    #[doc(alias = "max.poll.interval.ms")]
    pub fn poll_timeout(self, timeout: Duration) -> Self {
        self.with_group(|group| group.poll_timeout = timeout)
    }

    /// How long the group keeps the partitions of a member with a name ([`instance`](Self::instance)) that has left.
    /// Default: 45 s. Nothing without a group.
    #[doc(alias = "session.timeout.ms")]
    pub fn session_timeout(self, timeout: Duration) -> Self {
        self.with_group(|group| group.session_timeout = timeout)
    }

    /// How long the group waits for [`Revoked`](crate::Revoked) partitions to be given up before it evicts who has
    /// them. Default: the poll timeout. Nothing without a group.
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

    /// Makes the consumer. One with a group is a member from here on.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::Denied`], [`Error::InconsistentGroup`] if the group's members share it out
    /// otherwise, [`Error::InvalidConfig`] for limits of nothing or no topic, [`Error::OffsetOutOfRange`] for a start
    /// that no log has, [`Error::Closed`], and why a topic that was named cannot be opened.
    /// [`Error::NoCluster`] for [`Acks::Replicated`] without one.
    pub fn build(self) -> Result<Consumer> {
        let refuse =
            |setting, limit: &str| Err(Error::InvalidConfig { setting, value: "0".into(), limit: limit.into() });
        if self.limits.records == 0 {
            return refuse("max.poll.records", "at least 1 is allowed");
        }
        if self.limits.bytes == 0 {
            return refuse("fetch.max.bytes", "at least 1 is allowed");
        }
        if self.subscription.is_empty() {
            return refuse("number of topics", "a consumer reads at least 1");
        }
        if self.group.as_ref().is_some_and(|group| group.poll_timeout < Duration::from_millis(1)) {
            return refuse("max.poll.interval.ms", "at least 1 is allowed");
        }
        if let Some(broker) = &self.broker {
            broker.registry().home().check_acks(self.commit_acks)?;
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
