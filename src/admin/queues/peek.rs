//! Lists the jobs of a queue that is stored on a broker in this process.

use crate::admin::job_log::{JobLog, PartitionLog};
use crate::admin::queues::backlog::StoredQueue;
use crate::admin::queues::messages::{JOBS_OUTDATED, QueueReply, WorkerDescription};
use crate::admin::queues::state::state_shard;
use crate::admin::queues::view::{Activity, JobSource, QueueTopics, QueueView, partitions_of};
use crate::broker::Broker;
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{Timestamp, TopicPartition};
use crate::queue::Queue;
use crate::queue::access::Access;
use crate::queue::builder::QueueRegistry;
use crate::queue::job_info::{JobFilter, JobInfo, Steering};
use crate::queue::partition::run::Holder;
use crate::queue::store::state_store::topic_of;

impl Queue {
    /// Lists the first jobs that pass `filter`, without taking them: waiting jobs by due time, ready ones by priority and
    /// age, and the others by age. It reads at most 128 MiB of jobs, and returns at most 4 MiB.
    ///
    /// ```
    /// use headwater::{Broker, JobFilter, JobState, Record};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # broker.topic("mails").create()?.producer()?.produce(Record::new("ann"))?;
    /// let queue = broker.queue("mailers").topic("mails").build()?;
    /// queue.take(Duration::ZERO)?.expect("a job").with_error("the password has expired").retry_after(Duration::from_secs(60))?;
    /// let failing = queue.peek(JobFilter::new(JobState::Waiting).error_contains("password"))?;
    /// assert_eq!(failing[0].value.as_deref(), Some(&b"ann"[..]));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for finished or cancelled jobs, which are not stored.
    /// [`Error::Denied`] for dead jobs without `Read` on the dead-letter topic.
    /// [`Error::Unsupported`] as for [`job`](Self::job), or if the call has found no job
    /// and could not read them all. [`Error::Timeout`] if it has found none on a node that reaches no
    /// quorum. Any error from reading the jobs.
    pub fn peek(&self, filter: JobFilter) -> Result<Vec<JobInfo>> {
        if let Some(jobs) = self.steer_elsewhere(|| Steering::Peek(filter.clone())) {
            return jobs;
        }
        let (broker, name, access) = (&self.broker.detached(), self.name(), Access::of_peek(filter.state));
        let context = broker.registry().context();
        context.check_open()?;
        let is_current = catch_up(broker, name, |shards| context.knowledge.catch_up_if_connected(shards))?;
        let queue = StoredQueue::read(broker, name)?;
        let mut topics = QueueTopics::new(&queue, &context.meta.topics());
        topics.authorize(self.broker.caller(), name, access)?;
        self.wait_for_quota(access)?;
        let view = QueueView::new(broker, &queue, &topics, Some(activity(broker, name, &SortedMap::new())));
        let jobs = mark_unless_current(view.peek(&filter)?, is_current).into_found_jobs()?;
        self.charge(access, &jobs);
        Ok(jobs)
    }

    /// Async version of [`peek`](Self::peek).
    ///
    /// # Errors
    /// As [`peek`](Self::peek).
    pub async fn peek_async(&self, filter: JobFilter) -> Result<Vec<JobInfo>> {
        self.broker.registry().context().threads().unblock_with(self, move |queue| queue.peek(filter)).await
    }
}

/// Returns the shards from which the figures and jobs of the queue `name` come.
pub(super) fn shards_of(broker: &Broker, name: &str, topics: &QueueTopics) -> Vec<ShardKey> {
    let partitions = partitions_of(&topics.sources).chain(partitions_of(&topics.dead_letters));
    let shards = partitions.map(|(partition, place)| ShardKey::of(partition.topic.as_str(), place));
    shards.chain(state_shard(broker.registry(), name)).chain([ShardKey::METADATA]).collect()
}

/// Lets a node catch up with the shards of the queue `name` through `wait`, and returns whether it has.
///
/// # Errors
/// Any error from reading the queue, and those of `wait` except for a timeout.
pub(super) fn catch_up(broker: &Broker, name: &str, wait: impl Fn(Vec<ShardKey>) -> Result<()>) -> Result<bool> {
    let context = broker.registry().context();
    if !context.knowledge.is_of_node() {
        return Ok(true);
    }
    // The committed offsets and the state name the queue's topics.
    let names_of_topics = state_shard(broker.registry(), name).into_iter().chain([ShardKey::METADATA]);
    let caught_up = wait(names_of_topics.collect()).and_then(|()| {
        let topics = QueueTopics::new(&StoredQueue::read(broker, name)?, &context.meta.topics());
        wait(shards_of(broker, name, &topics))
    });
    match caught_up {
        Err(Error::Timeout { .. }) => Ok(false),
        caught_up => caught_up.map(|()| true),
    }
}

/// Adds a warning to a list of jobs from a node that has not [caught up](catch_up).
pub(super) fn mark_unless_current(mut reply: QueueReply, is_current: bool) -> QueueReply {
    if !is_current && let QueueReply::Jobs(_, warnings) = &mut reply {
        warnings.push(JOBS_OUTDATED.into());
    }
    reply
}

impl JobSource for Broker {
    fn now(&self) -> Timestamp {
        self.registry().context().clock.now()
    }

    fn internal_topic(&self, base: &str, queue: &str) -> String {
        topic_of(self.registry(), base, queue)
    }

    fn log(&self, partition: &TopicPartition, is_read_committed: bool) -> Result<Box<dyn JobLog + '_>> {
        let topic = self.registry().topic(&partition.topic, OpenMode::Open, &TopicConfig::default())?;
        Ok(Box::new(PartitionLog::current(topic.partition(partition.partition)?, is_read_committed)?))
    }
}

/// Returns the running jobs and the workers of a queue, which has none unless it is open on this node.
pub(super) fn activity(broker: &Broker, name: &str, share_members: &SortedMap<Holder, String>) -> Activity {
    let (registry, mut activity) = (broker.extension(QueueRegistry::default), Activity::default());
    let Some(queue) = registry.find(name) else { return activity };
    queue.store_deaths();
    let mut held: SortedMap<Option<Holder>, u64> = SortedMap::new();
    for partition in queue.partitions() {
        let jobs = activity.jobs.entry(partition.log().partition_key()).or_default();
        jobs.deliveries = partition.leased_deliveries();
        jobs.waiting.extend(partition.backing_off());
        for (offsets, holder) in partition.running_jobs() {
            *held.entry(holder).or_default() += offsets.end - offsets.start;
            jobs.waiting.remove_all(offsets.clone());
            jobs.running.insert(offsets);
        }
    }
    let mut add = |name: &str, kind: &str, concurrency, running| {
        activity.workers.push(WorkerDescription { name: name.into(), kind: kind.into(), concurrency, running });
    };
    let (typed, in_process) = (queue.workers(), held.get(&None).copied().unwrap_or(0));
    typed.iter().for_each(|it| add(&it.name, "typed", Some(it.concurrency as u64), it.running() as u64));
    if typed.is_empty() && registry.count_workers(name) > 0 {
        add("application", "take", None, in_process);
    }
    let mut members = Vec::from_iter(share_members);
    members.compact_sort_by_key(|(_, member)| *member);
    for (holder, member) in members {
        add(member, "share", None, held.get(&Some(*holder)).copied().unwrap_or(0));
    }
    activity
}
