//! Setting a queue up, and finding the one that is open already.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::Commit;
use crate::broker::topic::handle::Topic;
use crate::clients::queue::backoff::Backoff;
use crate::clients::queue::dead_letter::DeadLetters;
use crate::clients::queue::metrics::QueueMetrics;
use crate::clients::queue::partition::{BY_QUEUE, Eagerness, Line, LineSpec};
use crate::clients::queue::shared::{Gauge, Parts, Settings, Shared};
use crate::clients::queue::state_record::{Key, Note};
use crate::clients::queue::state_store::Table;
use crate::common::config::Want;
use crate::common::config::{Acks, Start, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;

/// The most jobs of a partition that may be tracked at a time.
const IN_FLIGHT_MAX: usize = 1_000_000;
/// Deliveries of a queue that has a dead-letter topic and says nothing else.
const DELIVERIES_DEFAULT: u32 = 5;

/// Sets up a queue.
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
///
/// let refusal = broker.queue("mailers").topic("orders").build().unwrap_err(); // it is open, and run otherwise
/// assert_eq!(refusal.kind(), "inconsistent_group");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build`"]
pub struct QueueBuilder {
    broker: Broker,
    name: String,
    topics: Vec<String>,
    dead_letter: Option<String>,
    max_deliveries: Option<u32>,
    visibility_timeout: Duration,
    backoff: Backoff,
    ack_acks: Acks,
    max_in_flight: usize,
}

/// The queues of a broker that are open, and what is known of all.
#[derive(Default)]
pub(crate) struct Directory {
    /// Guards both. Topics and the journal are opened under it: one queue is opened once.
    opened: Mutex<Opened>,
    /// Of queues that are open, and some that were, for those who look and do not wait. Guards only itself.
    gauges: Mutex<BTreeMap<String, Gauge>>,
}

#[derive(Default)]
struct Opened {
    table: Option<Arc<Table>>,
    queues: BTreeMap<String, Weak<Shared>>,
}

impl Directory {
    /// What is known of all queues, opened by whoever asks first; in a cluster what is known of this one.
    ///
    /// # Errors
    /// As [`Table::open`].
    fn table(opened: &mut Opened, broker: &Broker, queue: &str) -> Result<Arc<Table>> {
        let open = || Table::open(broker.registry(), queue).map(Arc::new);
        match &opened.table {
            _ if broker.registry().home().replication.get().is_some() => open(),
            Some(table) => Ok(Arc::clone(table)),
            None => Ok(Arc::clone(opened.table.insert(open()?))),
        }
    }
}

/// How the queues stand that are open, by name.
pub(crate) fn metrics(broker: &Broker) -> Vec<(String, QueueMetrics)> {
    let gauges = broker.extension(Directory::default).gauges.lock().clone();
    gauges.into_iter().filter_map(|(name, gauge)| Some((name, gauge.read()?))).collect()
}

/// What is known of a queue, among others perhaps, if there ever was one: nothing is made for the asking.
///
/// # Errors
/// Why it cannot be read.
pub(crate) fn table_if_any(broker: &Broker, queue: &str) -> Result<Option<Arc<Table>>> {
    if !Table::exists(broker.registry(), queue) {
        return Ok(None);
    }
    let directory = broker.extension(Directory::default);
    let mut opened = directory.opened.lock();
    Directory::table(&mut opened, broker, queue).map(Some)
}

impl QueueBuilder {
    pub(crate) fn new(broker: Broker, name: &str) -> Self {
        Self {
            broker,
            name: name.into(),
            topics: Vec::new(),
            dead_letter: None,
            max_deliveries: None,
            visibility_timeout: Duration::from_secs(30),
            backoff: Backoff::default(),
            ack_acks: Acks::default(),
            max_in_flight: 10_000,
        }
    }

    /// The topic whose records are the jobs. It must exist. More than one may be given; they take turns.
    /// Records of a transaction become jobs when it commits, and never if it aborts.
    ///
    /// A queue that is new begins at the first record there is. One whose name a consumer group had, or whose group was
    /// [reset](crate::GroupHandle::reset), begins where that has committed, and whatever was acked beyond is forgotten.
    /// Partitions that a topic is given later are read when the queue is opened anew.
    pub fn topic(mut self, name: &str) -> Self {
        self.topics.push(name.into());
        self
    }

    /// Where the jobs go that are rejected or have used up their deliveries, each with headers that say where it came
    /// from and why: `headwater.dead.queue`, `.topic`, `.partition`, `.offset`, `.timestamp`, `.deliveries` and
    /// `.reason`. The topic is made, with one partition, if it is not there, or not any more.
    pub fn dead_letter(mut self, topic: &str) -> Self {
        self.dead_letter = Some(topic.into());
        self
    }

    /// How often a job is delivered before it becomes a dead letter. At least 1; default 5 with a
    /// [`dead_letter`](Self::dead_letter) topic, which it needs, and without end otherwise.
    ///
    /// A delivery counts when it is made: a job that ends the process each time is found out, too.
    pub fn max_deliveries(mut self, deliveries: u32) -> Self {
        self.max_deliveries = Some(deliveries);
        self
    }

    /// How long a worker has a job, unless it [extends](crate::Delivery::extend) that, before another is given it. At
    /// least 1 ms; default 30 s.
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility_timeout = timeout;
        self
    }

    /// How long a job rests that was given back without saying, or dropped. Default: 1 s, doubled each time, 5 min at
    /// most, less up to 20 % at random.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }

    /// When an ack counts as done. Default: [`Acks::Synced`]. With [`Acks::Appended`] a power cut may take acks back,
    /// and their jobs are delivered again. [`Acks::Replicated`] is refused without a cluster: [`Error::NoCluster`].
    pub fn ack_acks(mut self, acks: Acks) -> Self {
        self.ack_acks = acks;
        self
    }

    /// How many jobs of a partition may be in workers' hands, delayed, or read ahead, at a time: so memory and the
    /// journal are bounded. Where so many are not done with, nothing more is read of that partition until one is, and
    /// [`take`](crate::Queue::take) waits; done ones do not count, however old the oldest is that is not. 1 to
    /// 1,000,000; default 10,000.
    pub fn max_in_flight(mut self, jobs: usize) -> Self {
        self.max_in_flight = jobs;
        self
    }

    /// The queue if it is open in this broker, and opens it otherwise.
    pub(crate) fn find_or_open(self) -> Result<Arc<Shared>> {
        let settings = self.settings()?;
        self.broker.registry().home().check_acks(self.ack_acks)?;
        self.broker.registry().home().check_open()?;
        let directory = self.broker.extension(Directory::default);
        let mut opened = directory.opened.lock();
        opened.queues.retain(|_, queue| queue.strong_count() > 0);
        let open = opened.queues.get(&self.name).and_then(Weak::upgrade);
        if let Some(open) = open.filter(|open| !open.table.journal().is_lost()) {
            self.check_same(&open.settings, &settings)?;
            return Ok(open);
        }
        let queue = Arc::new(self.open(settings, &mut opened)?);
        opened.queues.insert(self.name.clone(), Arc::downgrade(&queue));
        let mut gauges = directory.gauges.lock();
        gauges.retain(|name, _| opened.queues.contains_key(name));
        gauges.insert(self.name.clone(), queue.gauge());
        Ok(queue)
    }

    /// Who asks for it.
    pub(crate) fn caller(&self) -> &Caller {
        self.broker.caller()
    }

    /// What whoever takes its jobs must be permitted.
    pub(crate) fn wants(&self) -> impl Iterator<Item = (Operation, Resource<'_>)> {
        let topics = self.topics.iter().map(|name| (Operation::Read, Resource::topic(name.as_str())));
        let dead = self.dead_letter.iter().map(|name| (Operation::Write, Resource::topic(name.as_str())));
        topics.chain(dead).chain([(Operation::Read, Resource::group(self.name.as_str()))])
    }

    /// Checks every limit.
    fn settings(&self) -> Result<Settings> {
        let refuse = |setting, value: &dyn std::fmt::Debug, limit: &str| {
            Err(Error::InvalidConfig { setting, value: format!("{value:?}"), limit: limit.into() })
        };
        if self.topics.is_empty() {
            return refuse("number of topics", &0, "a queue has the records of at least 1 as its jobs");
        }
        if self.max_deliveries == Some(0) {
            return refuse("max_deliveries", &0, "at least 1 is allowed");
        }
        if let (Some(deliveries), None) = (self.max_deliveries, &self.dead_letter) {
            return refuse("max_deliveries", &deliveries, "jobs that have used them up need a `dead_letter` topic");
        }
        if self.visibility_timeout < Duration::from_millis(1) {
            return refuse("visibility_timeout", &self.visibility_timeout, "at least 1 ms is allowed");
        }
        if !(1..=IN_FLIGHT_MAX).contains(&self.max_in_flight) {
            return refuse("max_in_flight", &self.max_in_flight, &format!("1 to {IN_FLIGHT_MAX} are allowed"));
        }
        let mut topics =
            self.topics.iter().map(|name| TopicName::new_for_users(name)).collect::<Result<Vec<_>, _>>()?;
        topics.sort();
        topics.dedup();
        let dead_letter = self.dead_letter.as_deref().map(TopicName::new_for_users).transpose()?;
        if let Some(topic) = dead_letter.as_ref().filter(|topic| topics.contains(topic)) {
            return refuse("dead_letter", topic, "a topic of which the queue does not take its jobs is allowed");
        }
        Ok(Settings {
            topics,
            max_deliveries: self.max_deliveries.or(dead_letter.is_some().then_some(DELIVERIES_DEFAULT)),
            dead_letter,
            visibility_timeout: self.visibility_timeout,
            backoff: self.backoff,
            ack_acks: self.ack_acks,
            max_in_flight: self.max_in_flight,
        })
    }

    fn check_same(&self, open: &Settings, wanted: &Settings) -> Result<()> {
        if open == wanted {
            return Ok(());
        }
        let reason = format!("it is open as a queue with {open:?}, not {wanted:?}; use a clone of its handle");
        Err(Error::InconsistentGroup { group: self.name.clone(), reason })
    }

    fn open(&self, settings: Settings, opened: &mut Opened) -> Result<Shared> {
        let registry = self.broker.registry();
        registry.home().check_keeps()?;
        let open = |name: &TopicName| registry.topic(name, Want::Open, &TopicConfig::default());
        let sources = settings.topics.iter().map(open).collect::<Result<Vec<Topic>>>()?;
        // First the right to read, then what another node may be at.
        let membership = self.broker.all_groups().take(&self.name)?;
        let table = Directory::table(opened, &self.broker, &self.name)?;
        let committed = membership.committed();
        let resume_points = LazyCell::new(|| {
            let offsets = self.broker.all_groups().offsets_to_look_at().ok().flatten();
            offsets.map(|offsets| offsets.resume_points(&self.name)).unwrap_or_default()
        });
        let mut taken_over = Vec::new();
        let mut lines = Vec::new();
        for topic in &sources {
            for partition in 0..topic.partition_count() {
                let row = table.row(&Key { queue: self.name.clone(), topic: topic.id(), partition });
                let found = committed.iter().find(|(place, ..)| *place == (topic.id(), partition));
                let committed = found.map(|(_, offset, _)| *offset);
                if let Some((_, offset, _)) = found.filter(|(_, _, metadata)| metadata != BY_QUEUE) {
                    table.note(row, &[Note::Begin(*offset)])?;
                    taken_over.push(Commit { topic: topic.id(), partition, offset: *offset });
                }
                let expired = match committed.is_none().then(|| resume_points.of((topic.id(), partition))) {
                    Some(Some(Start::Offset(offset))) => Some(offset),
                    _ => None,
                };
                let spec = LineSpec {
                    queue: self.name.clone(),
                    topic: topic.clone(),
                    partition,
                    table: Arc::clone(&table),
                    row,
                    committed,
                    expired,
                    deliveries_max: settings.max_deliveries.unwrap_or(u32::MAX),
                    window: settings.max_in_flight,
                };
                lines.push(Line::open(spec)?);
            }
        }
        if !taken_over.is_empty() {
            // First what begins anew, then that it has: or else it would begin anew once more, over what is done by then.
            table.journal().sync_to(table.journal().end())?;
            membership.note_durably(&taken_over, BY_QUEUE)?;
        }
        for line in &lines {
            line.commit(&membership, Eagerness::Now);
        }
        let open_letters =
            |name: &TopicName| DeadLetters::open(registry, name.clone(), &self.name, sources, Arc::clone(&table));
        let dead = settings.dead_letter.as_ref().map(open_letters).transpose()?;
        let home = Arc::clone(registry.home());
        Ok(Shared::new(Parts { settings, membership, home, lines, table, dead }))
    }
}
