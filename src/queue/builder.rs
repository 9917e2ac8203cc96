//! The queue builder, and the registry of a broker's open queues.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::extensions::BrokerService;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::common::config::OpenMode;
use crate::common::config::{Acks, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::TopicId;
use crate::common::types::{TopicName, check_group_name};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::access::Access;
use crate::queue::backoff::Backoff;
use crate::queue::open_queue::{Gauge, LAST_WRITES_WAIT, OpenQueue};
use crate::queue::partition::state::Rules;
use crate::queue::shared::{Settings, Shared};
use crate::queue::store::state_store::Table;
use crate::queue::suspects::Isolation;
use crate::queue::wishes::Wish;
use crate::ring::pause_between_polls;

/// The delay between two attempts to reserve the name of a queue that is being closed.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Upper limit for `max_in_flight`.
pub(crate) const IN_FLIGHT_MAX: usize = 1_000_000;
pub(crate) const VISIBILITY_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// Builder for a [`Queue`](crate::Queue).
///
/// Handles of one queue can have different settings, as they do during a rolling deploy. Each has its own topics, backoff,
/// visibility timeout and ack durability. Among the open handles that read a topic, the highest `max_deliveries`, the
/// lowest `max_in_flight` and the newest `dead_letter` topic apply to all. The queue stores those three rules. A handle that
/// takes no job changes only those that it sets, and closing a handle changes none before the next take.
///
/// ```
/// use headwater::{Backoff, Broker};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// broker.topic("orders").partitions(4).create()?;
/// let mailers = broker
///     .queue("mailers")
///     .topic("orders")
///     .max_deliveries(5)
///     .dead_letter("orders.dead")
///     .visibility_timeout(Duration::from_secs(30))
///     .backoff(Backoff::exponential(Duration::from_secs(1), Duration::from_secs(60)))
///     .build()?;
/// assert_eq!(mailers.name(), "mailers");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build`"]
pub struct QueueBuilder {
    pub(crate) broker: Broker,
    pub(crate) name: String,
    topics: Vec<String>,
    dead_letter: Option<String>,
    max_deliveries: Option<u32>,
    visibility_timeout: Duration,
    backoff: Option<Backoff>,
    ack_acks: Acks,
    pub(crate) max_in_flight: Option<usize>,
    pub(crate) is_channel: bool,
    pub(crate) unsynced_acks_max: Option<usize>,
}

/// Registry of a broker's open work queues, and the shared store for their acks and delivery counts.
#[derive(Default)]
pub(crate) struct QueueRegistry {
    /// The lock of all queues of a standalone broker.
    opening: Arc<Opening>,
    /// On a node, each queue has its own, because opening waits for other nodes. No other lock is taken while this one is held.
    opening_by_name: Mutex<SortedMap<String, Weak<Opening>>>,
    /// The queues by name; entries of closed queues may remain. They have their own lock, so that a lookup never waits
    /// for a queue to open. No other lock is taken while this one is held.
    queues: Mutex<SortedMap<String, Entry>>,
    isolation: Arc<Isolation>,
    /// The end of a node's drain, once it has begun.
    #[cfg(feature = "listener")]
    drained_by: OnceLock<Deadline>,
    /// Set once that node stops.
    is_retired: OnceLock<()>,
}

/// The lock that is held while a queue opens its topics and its store, so that two threads cannot open it twice. It keeps the
/// store of a standalone broker.
type Opening = Mutex<Option<Arc<Table>>>;

#[derive(Clone)]
struct Entry {
    queue: Weak<OpenQueue>,
    table: Weak<Table>,
    /// The handles, grouped by their settings and identity.
    workers: Vec<Weak<Shared>>,
    gauge: Gauge,
}

impl Entry {
    fn has_workers(&self) -> bool {
        self.workers.iter().any(|workers| workers.strong_count() > 0)
    }
}

/// The service that takes back the running deliveries of all queues when the broker is closed, so that they do not count.
struct ReleaseOnClose(Weak<QueueRegistry>);

impl BrokerService for ReleaseOnClose {
    fn end(&self) {
        let Some(registry) = self.0.upgrade() else { return };
        // A standalone queue outlives a broker that is only dropped.
        for queue in registry.open_queues().filter(|queue| queue.context.check_open().is_err()) {
            queue.partitions().iter().flat_map(|partition| partition.release_taken()).for_each(|signal| signal.stop());
        }
    }

    fn wait_ended(&self) {}
}

impl QueueRegistry {
    /// Returns the store for the acks and delivery counts of `queue`, opening it on first use. A standalone broker has
    /// one store for all queues; a cluster has one per queue.
    ///
    /// # Errors
    /// As [`Table::open`].
    fn table(opened: &mut Option<Arc<Table>>, broker: &Broker, queue: &str) -> Result<Arc<Table>> {
        let open = || Table::open(broker.registry(), queue).map(Arc::new);
        match opened {
            _ if !broker.role().is_standalone() => open(),
            Some(table) => Ok(Arc::clone(table)),
            None => Ok(Arc::clone(opened.insert(open()?))),
        }
    }

    fn opening(&self, broker: &Broker, queue: &str) -> Arc<Opening> {
        if broker.role().is_standalone() {
            return Arc::clone(&self.opening);
        }
        let mut locks = self.opening_by_name.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(queue).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(queue.into(), Arc::downgrade(&lock));
        lock
    }

    /// Makes closing `broker` take back the running deliveries. This has no effect on a detached handle, whose services
    /// are its own.
    pub(crate) fn release_on_close(broker: &Broker) {
        let queues = Arc::downgrade(&broker.extension(Self::default));
        broker.service(|| ReleaseOnClose(queues));
    }

    /// Lets the workers of other processes finish their jobs before this broker stops, because those might be delivered
    /// again. Their takes wait meanwhile. Blocks until `deadline` at most.
    #[cfg(feature = "listener")]
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn drain(&self, deadline: Deadline) {
        /// Less than the others need to replace a node that was killed.
        const DRAIN_MAX: Duration = Duration::from_secs(5);

        let deadline = deadline.earlier(*self.drained_by.get_or_init(|| Deadline::after(DRAIN_MAX)));
        // SeqCst: pairs with the load in a session's take, which has cloned `busy_sessions` before.
        self.open_queues().for_each(|queue| queue.is_draining.store(true, crate::platform::sync::Ordering::SeqCst));
        let is_busy = |queue: Arc<OpenQueue>| {
            Arc::strong_count(&queue.busy_sessions) > 1
                && queue.context.check_open().is_ok()
                && !queue.is_lost()
                && !queue.context.role().is_cut_off()
        };
        while deadline.left().is_some() && self.open_queues().any(is_busy) {
            pause();
        }
    }

    /// [Gives up](OpenQueue::give_up) all queues of a node that stops, and opens no more. Blocks briefly.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn retire(&self) {
        self.is_retired.get_or_init(|| ());
        let deadline = Deadline::after(LAST_WRITES_WAIT);
        self.open_queues()
            .for_each(|queue| queue.give_up_within(deadline.left().unwrap_or_default(), |signal| signal.stop()));
    }

    /// Fails if the broker is closed, or its node has stopped.
    pub(crate) fn check_open(&self, context: &BrokerContext) -> Result<()> {
        self.is_retired.get().map_or_else(|| context.check_open(), |()| Err(Error::Closed { what: "the broker" }))
    }

    /// Returns whether `broker` opens no more queues.
    #[cfg(feature = "listener")]
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn is_stopping(broker: &Broker) -> bool {
        broker.extension(Self::default).check_open(broker.registry().context()).is_err()
    }

    fn open_queues(&self) -> impl Iterator<Item = Arc<OpenQueue>> {
        let queues = Vec::from_iter(self.queues.lock().values().map(|entry| entry.queue.clone()));
        queues.into_iter().filter_map(|queue| queue.upgrade())
    }

    fn entry(&self, name: &str) -> Option<Entry> {
        self.queues.lock().get(name).cloned()
    }

    /// Returns the queue if it is open in this broker. Never blocks.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<OpenQueue>> {
        self.entry(name)?.queue.upgrade().filter(|queue| !queue.is_lost())
    }

    /// Returns the store of a queue that is open in this broker. Never blocks, and does not keep the queue open.
    pub(crate) fn open_table(&self, name: &str) -> Option<Arc<Table>> {
        let entry = self.entry(name).filter(|entry| entry.gauge.is_open())?;
        entry.table.upgrade().filter(|table| !table.changelog().is_lost())
    }

    /// Stores the pending acks of all open queues. Blocks.
    pub(crate) fn flush_pending_acks(&self) {
        self.open_queues().flat_map(|queue| queue.partitions()).for_each(|partition| partition.flush_pending_acks());
    }

    /// Makes the store of an open queue show the acks that its channels have yet to write.
    pub(crate) fn show_pending_acks(&self, name: &str) {
        self.entry(name).into_iter().for_each(|entry| entry.gauge.show_pending_acks());
    }

    /// Returns the stores of all queues that are open in this broker.
    pub(super) fn open_tables(&self) -> Vec<Arc<Table>> {
        let names = Vec::from_iter(self.queues.lock().keys().cloned());
        names.iter().filter_map(|name| self.open_table(name)).collect()
    }

    /// Returns the store of a standalone broker, if it has been opened and no queue is being opened. Never blocks.
    pub(super) fn standalone_table(&self) -> Option<Arc<Table>> {
        self.opening.try_lock()?.clone()
    }

    /// Returns whether the application in this process has a handle to the queue.
    #[cfg(feature = "listener")]
    pub(crate) fn has_handles(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.workers.iter().filter_map(Weak::upgrade).any(|it| it.has_handles()))
    }

    /// Makes the queue's handles in this broker open the successors of their deleted topics, as their next take would.
    /// Returns the IDs of those. Blocks.
    ///
    /// # Errors
    /// As [`Shared::follow_topics`].
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn follow_topics(&self, name: &str) -> Result<Vec<TopicId>> {
        let mut opened = Vec::new();
        let entry = self.entry(name).filter(|_| self.find(name).is_some());
        for workers in entry.iter().flat_map(|entry| &entry.workers).filter_map(Weak::upgrade) {
            let topics = || Vec::from_iter(workers.partitions().iter().map(|partition| partition.topic().id()));
            let before = topics();
            workers.follow_topics()?;
            opened.extend(topics().into_iter().filter(|id| !before.contains(id)));
        }
        Ok(opened)
    }

    /// Returns whether workers have the queue open in this broker, in this process or through a session.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn has_workers(&self, name: &str) -> bool {
        self.entry(name).is_some_and(|entry| entry.has_workers()) && self.find(name).is_some()
    }

    /// Counts the queue's workers in this broker, without keeping the queue open. If there is no typed worker, the
    /// application's own calls of `take` count as one. Share consumers do not count.
    pub(crate) fn count_workers(&self, name: &str) -> usize {
        let entry = self.entry(name).filter(|_| self.open_table(name).is_some());
        entry.map_or(0, |entry| entry.gauge.typed_workers().max(usize::from(entry.has_workers())))
    }

    /// Returns the queue, and opens it without any partition if it is not open in this broker. Any name is accepted.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if the group has members or another node has the queue open. As [`Table::open`].
    pub(crate) fn find_or_open(&self, broker: &Broker, name: &str) -> Result<Arc<OpenQueue>> {
        self.find_or_open_locked(&mut self.opening(broker, name).lock(), broker, name)
    }

    fn find_or_open_locked(
        &self,
        opened: &mut Option<Arc<Table>>,
        broker: &Broker,
        name: &str,
    ) -> Result<Arc<OpenQueue>> {
        if let Some(queue) = self.find(name) {
            return Ok(queue);
        }
        // Another thread may be dropping the queue, and has not released its name yet.
        while self.entry(name).is_some_and(|entry| entry.queue.strong_count() == 0 && entry.gauge.is_open()) {
            pause();
        }
        // The idle handles of a lost queue would keep its name reserved.
        if let Some(lost) = self.entry(name).and_then(|entry| entry.queue.upgrade()) {
            lost.give_up();
        }
        let context = broker.registry().context();
        self.check_open(context)?;
        let lease = context.knowledge.lease();
        // Reserve the group before opening the state store, which another node may still be writing.
        let membership = broker.all_groups().take_any_name(name)?;
        let queue = Arc::new(OpenQueue::new(broker, membership, Self::table(opened, broker, name)?));
        queue.table.changelog().set_lease(lease);
        Self::release_on_close(broker);
        let mut queues = self.queues.lock();
        queues.retain(|_, entry| entry.gauge.is_open());
        queues.insert(
            name.into(),
            Entry {
                queue: Arc::downgrade(&queue),
                table: Arc::downgrade(&queue.table),
                workers: Vec::new(),
                gauge: queue.gauge(),
            },
        );
        Ok(queue)
    }
}

/// Blocks until it is worth trying again to use the name of a queue that is being closed.
pub(crate) fn pause() {
    pause_between_polls(RETRY_DELAY);
}

/// Returns the metrics of all open queues, sorted by name.
pub(crate) fn metrics(broker: &Broker) -> Vec<(String, QueueMetrics)> {
    let queues = broker.extension(QueueRegistry::default).queues.lock().clone();
    queues.into_iter().filter_map(|(name, entry)| Some((name, entry.gauge.read()?))).collect()
}

/// Returns the store for the acks and delivery counts of `queue`, or `None` if the internal topic behind the store does
/// not exist. Never creates that topic.
///
/// # Errors
/// Any error from reading the internal topic.
pub(crate) fn table_if_any(broker: &Broker, queue: &str) -> Result<Option<Arc<Table>>> {
    if !Table::exists(broker.registry(), queue) {
        return Ok(None);
    }
    let opening = broker.extension(QueueRegistry::default).opening(broker, queue);
    QueueRegistry::table(&mut opening.lock(), broker, queue).map(Some)
}

impl QueueBuilder {
    pub(crate) fn new(broker: Broker, name: &str) -> Self {
        Self {
            broker,
            name: name.into(),
            topics: Vec::new(),
            dead_letter: None,
            max_deliveries: None,
            visibility_timeout: VISIBILITY_TIMEOUT_DEFAULT,
            backoff: None,
            ack_acks: Acks::default(),
            max_in_flight: None,
            is_channel: false,
            unsynced_acks_max: None,
        }
    }

    /// Adds a topic whose records are the queue's jobs. The topic must exist. With several topics, their partitions are
    /// read round-robin. Transactional records become jobs when the transaction commits, and never if it aborts.
    ///
    /// A new queue starts at the earliest record, and one that share consumers have used continues where they are. If a
    /// consumer group has used the queue's name, or the group was
    /// [reset](crate::GroupHandle::reset), the queue starts at the group's committed offsets and forgets any later
    /// acks. Earlier jobs that wait and were moved out of the topic stay, unless the reset is to the log end. Partitions that
    /// are added to a topic are read from their first record, also while the queue is open.
    pub fn topic(mut self, name: &str) -> Self {
        self.topics.push(name.into());
        self
    }

    /// Sets the dead-letter topic, which receives the jobs that are rejected or reach `max_deliveries`. Headers give
    /// each job's origin and the reason: `headwater.dead.queue`, `.topic`, `.partition`, `.offset`, `.timestamp`,
    /// `.deliveries`, `.reason` and, if a worker gave one, `.error`. The topic is created with one partition if it does not
    /// exist or is deleted later. Its `max.message.bytes` is raised if a dead letter needs more. A principal needs
    /// `Create` and `AlterConfigs` for that. A job whose dead letter cannot be written stays in the queue as a dead job.
    ///
    /// The topic must not be compacted, because a dead job ends with its letter. [`build`](Self::build) refuses such a topic. If
    /// the queue uses it already, it raises [`Alert::QueueProblem`](crate::Alert::QueueProblem) instead.
    pub fn dead_letter(mut self, topic: &str) -> Self {
        self.dead_letter = Some(topic.into());
        self
    }

    /// Sets how many times a job is delivered before it is dead-lettered. Must be at least 1, and requires a
    /// [`dead_letter`](Self::dead_letter) topic. Default: 25 with a dead-letter topic, otherwise unlimited. With the default
    /// [`backoff`](Self::backoff), 25 deliveries last 10 to 13 hours.
    ///
    /// A delivery is counted before the worker receives the job, so a job that crashes the process also reaches the
    /// limit. The jobs that ran beside it do not. Once a job has used half of its deliveries, it is taken in ever smaller
    /// batches. After a second crash, the interrupted jobs run one by one, and the queue's other jobs wait. That lasts for
    /// one visibility timeout in all, and slows no other queue. A limit of 1 leaves no delivery for it, and a job needs
    /// a limit of 3 to outlast a crashing job of another queue.
    ///
    /// A delivery does not count if the worker [releases](crate::Delivery::release) the job, or the broker is
    /// [closed](Broker::close) during it.
    pub fn max_deliveries(mut self, deliveries: u32) -> Self {
        self.max_deliveries = Some(deliveries);
        self
    }

    /// Sets how long a worker may hold a job before it is redelivered, unless the worker
    /// [extends](crate::Delivery::extend) the time. Must be at least 1 ms. Default: 30 s.
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility_timeout = timeout;
        self
    }

    /// Sets the delay before redelivering a job that was dropped, or retried without an explicit delay. Default:
    /// exponential from 1 s to 1 h, with up to 20% jitter. Without a [`dead_letter`](Self::dead_letter) topic, and in a channel, the
    /// longest default delay is 5 min.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = Some(backoff);
        self
    }

    /// Sets how durable an ack must be before the call returns. Default: [`Acks::Synced`]. With [`Acks::Appended`], a
    /// power failure can lose acks, and those jobs are redelivered. [`Acks::Replicated`] fails with
    /// [`Error::NoCluster`] outside a cluster.
    pub fn ack_durability(mut self, acks: Acks) -> Self {
        self.ack_acks = acks;
        self
    }

    /// Sets the maximum number of jobs per partition that are held by workers or prefetched. At the limit the queue stops
    /// reading the partition until a job finishes, and [`take`](crate::Queue::take) waits. Jobs that wait for a retry do not
    /// count, and neither do finished ones. Range: 1 to 1,000,000. Default: 10,000.
    ///
    /// With a limit of 1, a retried job keeps its place however long it waits, so each partition is processed in order.
    pub fn max_in_flight(mut self, jobs: usize) -> Self {
        self.max_in_flight = Some(jobs);
        self
    }

    /// Returns the queue if it is already open in this broker, and otherwise opens it here.
    pub(crate) fn find_or_open(&self) -> Result<Arc<Shared>> {
        let settings = self.settings()?;
        self.broker.registry().context().check_acks(self.ack_acks)?;
        self.broker.registry().context().check_open()?;
        for topic in settings.topics.iter().filter(|_| !self.broker.role().is_remote()) {
            self.broker.registry().refresh(Some(topic))?;
            self.broker.registry().confirm_if_missing(topic)?;
        }
        self.attach(&settings)
    }

    /// Returns the identity against which access to the queue's topics and group is authorized.
    pub(crate) fn caller(&self) -> &Caller {
        self.broker.caller()
    }

    /// Returns the permissions that `access` needs on this queue.
    pub(crate) fn needs(&self, access: Access) -> Vec<(Operation, Resource<'_>)> {
        let topics = Vec::from_iter(self.topics.iter().map(String::as_str));
        access.needs(&self.name, &topics, self.dead_letter.as_deref().as_slice())
    }

    /// Validates the builder's values and returns them as settings.
    pub(crate) fn settings(&self) -> Result<Settings> {
        let refuse = |setting, value: &dyn std::fmt::Debug, limit: &str| {
            Err(Error::InvalidConfig { setting, value: format!("{value:?}"), limit: limit.into() })
        };
        if self.topics.is_empty() {
            return refuse("number of topics", &0, "a queue needs at least 1 topic; call `topic`");
        }
        if self.max_deliveries == Some(0) {
            return refuse("max_deliveries", &0, "must be at least 1");
        }
        if let (Some(deliveries), None) = (self.max_deliveries, &self.dead_letter) {
            return refuse("max_deliveries", &deliveries, "a delivery limit needs a `dead_letter` topic; set one");
        }
        if self.visibility_timeout < Duration::from_millis(1) {
            return refuse("visibility_timeout", &self.visibility_timeout, "must be at least 1 ms");
        }
        if let Some(jobs) = self.max_in_flight.filter(|jobs| !(1..=IN_FLIGHT_MAX).contains(jobs)) {
            return refuse("max_in_flight", &jobs, &format!("must be from 1 to {IN_FLIGHT_MAX}"));
        }
        let mut topics =
            self.topics.iter().map(|name| TopicName::new_for_users(name)).collect::<Result<Vec<_>, _>>()?;
        topics.compact_sort();
        topics.dedup();
        let dead_letter = self.dead_letter.as_deref().map(TopicName::new_for_users).transpose()?;
        if let Some(topic) = dead_letter.as_ref().filter(|topic| topics.contains(topic)) {
            return refuse("dead_letter", topic, "must not be one of the queue's source topics");
        }
        let default_backoff =
            if dead_letter.is_none() || self.is_channel { Backoff::BRIEF } else { Backoff::default() };
        Ok(Settings {
            topics,
            max_deliveries: self.max_deliveries,
            dead_letter,
            visibility_timeout: self.visibility_timeout,
            backoff: self.backoff.unwrap_or(default_backoff),
            ack_acks: self.ack_acks,
            max_in_flight: self.max_in_flight,
            is_channel: self.is_channel,
            unsynced_acks_max: self.unsynced_acks_max,
        })
    }

    /// Returns the rules of the share group with this name, if there is one and this handle sets no rule of its own.
    fn share_group_rules(&self) -> Result<Option<Rules>> {
        #[cfg(feature = "listener")]
        if self.dead_letter.is_none()
            && self.max_in_flight.is_none()
            && self.broker.all_groups().share_groups.contains(&self.name)?
        {
            return Ok(Some(Rules::of_share_group(&self.broker.group_config(&self.name))));
        }
        Ok(None)
    }

    /// Returns the state of the handles with these settings, and creates it if this is the first one.
    fn attach(&self, settings: &Settings) -> Result<Arc<Shared>> {
        let registry = self.broker.registry();
        let directory = self.broker.extension(QueueRegistry::default);
        let opening = directory.opening(&self.broker, &self.name);
        let mut opened = opening.lock();
        let is_equal = |workers: &Arc<Shared>| {
            workers.settings == *settings
                && workers.caller.principal() == self.caller().principal()
                && !workers.queue.is_lost()
        };
        let known = directory.entry(&self.name).map(|entry| entry.workers).unwrap_or_default();
        if let Some(workers) = known.iter().filter_map(Weak::upgrade).find(is_equal) {
            return Ok(workers);
        }
        registry.context().check_has_data()?;
        let open = |name: &TopicName| registry.topic(name, OpenMode::Open, &TopicConfig::default());
        let sources = settings.topics.iter().map(open).collect::<Result<Vec<Topic>>>()?;
        check_group_name(&self.name)?;
        let queue = directory.find_or_open_locked(&mut opened, &self.broker, &self.name)?;
        let dead = settings.dead_letter.clone().map(|name| queue.dead_letters(name, &sources, self.caller().clone()));
        dead.iter().try_for_each(|dead| queue.check_dead_letters(dead, &sources))?;
        let Settings { max_in_flight, max_deliveries, is_channel, .. } = *settings;
        if is_channel {
            queue.backlog.has_channel.get_or_init(|| ());
        }
        let wish = Wish {
            topics: settings.topics.clone(),
            max_in_flight,
            max_deliveries,
            dead_letters: dead,
            is_channel,
            takers: 0.into(),
        };
        let rules = self.share_group_rules()?.unwrap_or_else(|| wish.rules());
        let isolation = Arc::clone(&directory.isolation);
        let caller = self.caller().clone();
        let workers = Arc::new(Shared::open(settings.clone(), queue, &sources, wish, rules, isolation, caller)?);
        if let Some(entry) = directory.queues.lock().get_mut(&self.name) {
            entry.workers.retain(|workers| workers.strong_count() > 0);
            entry.workers.push(Arc::downgrade(&workers));
        }
        Ok(workers)
    }
}
