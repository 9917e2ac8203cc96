//! Runs the operations of share consumers on the queues that are open on this node, and keeps those queues open.
//!
//! A queue stays open for share consumers until none of them has a session or holds a job.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::broker::Broker;
use crate::common::config::group::{GroupConfig, ShareOffsetReset};
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition};
use crate::kafka::share::groups::ShareGroups;
use crate::kafka::share::messages::{Acquired, AcquiredRange, QueueOperation, QueueRequest, QueueResponse, Refusal};
use crate::kafka::share::task::TaskContext;
use crate::kafka::share::worker_host::WorkerHost;
use crate::log::sync_many::sync_all;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::builder::QueueRegistry;
use crate::queue::open_queue::OpenQueue;
use crate::queue::partition::acquire::{Acknowledged, Acknowledgement, Verdict};
use crate::queue::partition::run::Holder;
use crate::queue::partition::state::{Blocking, QueuePartition, Rules, Taken};
use crate::queue::partition::take::{Budget, by_priority};
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::job_store::encode_copy;
use crate::ring::{Waiting, arm_all};
use crate::wire::native::queue::WorkerReply;
use crate::wire::protocol::error_code;

/// How long a member keeps a queue open without fetching. It matters if the end of its session is never reported.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How long a node leaves a queue closed after another node has asked for it.
const HANDOVER_PAUSE: Duration = Duration::from_secs(2);

/// The queues that this node keeps open for share consumers.
#[derive(Default)]
pub(crate) struct QueueHost {
    /// The queues by name. No other lock is taken and no queue is dropped while this one is held.
    hosted: Mutex<SortedMap<String, Hosted>>,
    /// The queues that are being handed over, each with the time until which this node leaves it closed.
    paused: Mutex<SortedMap<String, Deadline>>,
    /// Turns a member ID into a [`Holder`]. Its key is random, so a client cannot choose an ID that collides.
    hasher: RandomState,
    pub(super) workers: WorkerHost,
}

struct Hosted {
    queue: Arc<OpenQueue>,
    /// The members that fetch, each with its ID and the time at which it counts as gone.
    members: SortedMap<Holder, (String, Deadline)>,
}

impl QueueHost {
    pub(crate) fn is_empty(&self) -> bool {
        self.hosted.lock().is_empty() && self.workers.is_empty()
    }

    /// Runs an operation if the queue is open on this node.
    pub(crate) async fn serve(
        &self,
        broker: &Broker,
        task: &impl TaskContext,
        request: &QueueRequest,
    ) -> QueueResponse {
        let QueueRequest { group, operation } = request;
        let registry = broker.extension(QueueRegistry::default);
        let is_served = |_: &Arc<OpenQueue>| !self.is_paused(group) || registry.has_handles(group);
        match (operation, registry.find(group).filter(is_served)) {
            (QueueOperation::HandOver, queue) => {
                drop(queue);
                task.block_on_work(|| self.hand_over(broker, group)).await
            }
            (QueueOperation::OpenWorker { .. }, None) if self.is_paused(group) => {
                QueueResponse::Worker(WorkerReply::Unavailable("the queue is moving".into()))
            }
            (QueueOperation::Worker { principal, request }, queue @ Some(_))
            | (QueueOperation::OpenWorker { principal, request }, queue) => {
                drop(queue);
                QueueResponse::Worker(Box::pin(self.workers.serve(broker, task, principal, request)).await)
            }
            (_, None) => QueueResponse::NotOpen,
            (QueueOperation::Locate, Some(_)) => QueueResponse::Done,
            (QueueOperation::Acquire { member, partitions, budget, batch_size }, Some(queue)) => {
                let holder = self.keep_open(&queue, member);
                let acquire = || acquire(broker, &queue, holder, partitions, *budget, *batch_size);
                QueueResponse::Acquired(task.block_on_work(acquire).await)
            }
            (QueueOperation::Wait { partitions, timeout }, Some(queue)) => {
                QueueResponse::Waited(self.wait(task, &queue, partitions, *timeout).await)
            }
            (QueueOperation::Acknowledge { member, partitions }, Some(queue)) => {
                let config = broker.group_config(group);
                QueueResponse::Acknowledged(acknowledge(task, &queue, self.holder(member), partitions, &config).await)
            }
            (QueueOperation::Release { .. }, Some(queue)) => {
                drop(queue);
                task.block_on_work(|| self.release(request)).await;
                QueueResponse::Done
            }
        }
    }

    /// Opens the queue of a share group on this node, for `member` to fetch from. Blocks.
    ///
    /// # Errors
    /// [`Error::UnknownGroup`] if this node knows no such share group, [`Error::GroupInUse`] if the queue is open on
    /// another node or is moving there, and the errors of [`QueueRegistry::find_or_open`].
    pub(crate) fn open(&self, broker: &Broker, group: &str, member: &str) -> Result<()> {
        if !ShareGroups::of(broker).contains(group)? {
            return Err(Error::UnknownGroup { group: group.into() });
        }
        if self.is_paused(group) {
            return Err(Error::GroupInUse { group: group.into() });
        }
        // A queue that has lost its state store still reserves the group.
        if self.queue(group).is_some_and(|queue| queue.is_lost()) {
            self.close(group);
        }
        let queue = broker.extension(QueueRegistry::default).find_or_open(broker, group)?;
        self.keep_open(&queue, member);
        Ok(())
    }

    fn holder(&self, member: &str) -> Holder {
        Holder(self.hasher.hash_one(member))
    }

    fn queue(&self, group: &str) -> Option<Arc<OpenQueue>> {
        self.hosted.lock().get(group).map(|hosted| Arc::clone(&hosted.queue))
    }

    /// Returns whether the application on this node or another uses the queue here. Remote workers can follow it to any node.
    fn has_own_workers(&self, registry: &QueueRegistry, group: &str) -> bool {
        registry.has_workers(group)
            && (registry.has_handles(group) || !self.workers.serves(group) || self.workers.serves_node(group))
    }

    pub(super) fn is_paused(&self, group: &str) -> bool {
        self.paused.lock().get(group).is_some_and(|until| until.left().is_some())
    }

    /// Returns the IDs of the members that fetch from the queue of `group` on this node.
    pub(crate) fn members(&self, group: &str) -> SortedMap<Holder, String> {
        let hosted = self.hosted.lock();
        let members = hosted.get(group).into_iter().flat_map(|hosted| &hosted.members);
        members.map(|(holder, (member, _))| (*holder, member.clone())).collect()
    }

    fn keep_open(&self, queue: &Arc<OpenQueue>, member: &str) -> Holder {
        let (holder, mut hosted) = (self.holder(member), self.hosted.lock());
        let new = || Hosted { queue: Arc::clone(queue), members: SortedMap::new() };
        let entry = hosted.entry(queue.membership.group().into()).or_insert_with(new);
        entry.members.insert(holder, (member.into(), Deadline::after(IDLE_MAX)));
        let replaced = std::mem::replace(&mut entry.queue, Arc::clone(queue));
        drop(hosted);
        drop(replaced);
        holder
    }

    /// Stops keeping a queue open. Unless it has in-process workers, it closes when the running operations have ended,
    /// and the jobs that members hold are delivered again.
    pub(crate) fn close(&self, group: &str) {
        let closed = self.hosted.lock().remove(group);
        closed.into_iter().for_each(|closed| closed.queue.changed.notify_all());
    }

    pub(crate) fn close_all(&self) {
        let all = std::mem::take(&mut *self.hosted.lock());
        drop(all);
        self.workers.close(None);
    }

    fn hand_over(&self, broker: &Broker, group: &str) -> QueueResponse {
        let registry = broker.extension(QueueRegistry::default);
        // The requests of sessions that have just been ended may still hold the queue.
        let is_leaving = self.is_paused(group) && !registry.has_handles(group);
        if !is_leaving && self.has_own_workers(&registry, group) {
            return QueueResponse::HasWorkers;
        }
        // An operator's command also opens a queue for a moment.
        let is_open = is_leaving || self.queue(group).is_some() || registry.find(group).is_some();
        if !is_open && !ShareGroups::of(broker).contains(group).unwrap_or(false) {
            return QueueResponse::NotOpen;
        }
        {
            let mut paused = self.paused.lock();
            paused.retain(|_, until| until.left().is_some());
            paused.insert(group.into(), Deadline::after(HANDOVER_PAUSE));
        }
        self.close(group);
        self.workers.close(Some(group));
        QueueResponse::Done
    }

    /// Runs a `Release` operation, and returns whether this node keeps the queue open. Blocks.
    pub(crate) fn release(&self, request: &QueueRequest) -> bool {
        let QueueRequest { group, operation: QueueOperation::Release { member, partitions } } = request else {
            return false;
        };
        let Some(queue) = self.queue(group) else { return false };
        let holder = self.holder(member);
        for partition in partitions.iter().filter_map(|place| queue.partition(*place)) {
            partition.release_all_of(holder);
            // `sweep` retries after a failure.
            let _ = queue.remove_failed(&partition);
        }
        queue.changed.notify_all();
        if let Some(hosted) = self.hosted.lock().get_mut(group) {
            hosted.members.remove(&holder);
        }
        self.close_if_unused(&queue);
        true
    }

    /// Removes the jobs whose last lock has timed out, and closes the queues that are no longer used. Blocks.
    pub(crate) fn sweep(&self) {
        self.workers.sweep();
        let queues: Vec<_> = self.hosted.lock().values().map(|hosted| Arc::clone(&hosted.queue)).collect();
        for queue in queues {
            if queue.is_lost() || queue.membership.check().is_err() || queue.context.check_open().is_err() {
                self.close(queue.membership.group());
                continue;
            }
            // The next sweep retries after a failure.
            let partitions = queue.partitions();
            partitions.iter().for_each(|partition| drop(queue.remove_failed(partition)));
            queue.maintain(&partitions, true);
            self.close_if_unused(&queue);
        }
    }

    fn close_if_unused(&self, queue: &OpenQueue) {
        let group = queue.membership.group();
        let has_members = |hosted: &mut Hosted| {
            hosted.members.retain(|_, (_, until)| until.left().is_some());
            !hosted.members.is_empty()
        };
        let is_fetched = self.hosted.lock().get_mut(group).is_some_and(has_members);
        if is_fetched || queue.partitions().iter().any(|partition| partition.has_pending_jobs()) {
            return;
        }
        queue.copy_now();
        let mut hosted = self.hosted.lock();
        // A member may have arrived while the lock was not held.
        let closed = if hosted.get_mut(group).is_some_and(has_members) { None } else { hosted.remove(group) };
        drop(hosted);
        drop(closed);
    }

    /// Waits until one of `partitions` may have a job, or the queue is being closed. Returns the length of the wait if
    /// it has ended with a timer, and otherwise zero.
    async fn wait(
        &self,
        task: &impl TaskContext,
        queue: &OpenQueue,
        partitions: &[TopicIdPartition],
        timeout: Duration,
    ) -> Duration {
        let queue_partitions: Vec<_> = partitions.iter().filter_map(|place| queue.partition(*place)).collect();
        let next_tick =
            || queue_partitions.iter().filter_map(|partition| partition.next_tick()).min().unwrap_or(Duration::MAX);
        let tick = next_tick();
        let timeout = timeout.min(tick.saturating_sub(queue.context.clock.uptime()));
        let appended =
            queue_partitions.iter().map(|partition| partition.source().visibility_notify(Visibility::APPENDED));
        let mut waiting: Vec<_> = appended.chain([&*queue.changed]).map(Waiting::new).collect();
        let news = poll_fn(|cx| {
            arm_all(&mut waiting, cx.waker());
            let is_closing = !self.hosted.lock().contains_key(queue.membership.group());
            let has_news =
                is_closing || next_tick() < tick || queue_partitions.iter().any(|partition| partition.may_have_work());
            if has_news { Poll::Ready(()) } else { Poll::Pending }
        });
        if task.completes(timeout, news).await { Duration::ZERO } else { timeout }
    }
}

/// Acquires jobs from `partitions`, by priority and then in their order, until `budget` is spent. Blocks.
fn acquire(
    broker: &Broker,
    queue: &OpenQueue,
    holder: Holder,
    partitions: &[TopicIdPartition],
    mut budget: Budget,
    batch_size: u64,
) -> Vec<(TopicIdPartition, Result<Acquired, Refusal>)> {
    let config = broker.group_config(queue.membership.group());
    let rules = Rules::of_share_group(&config);
    let (mut results, mut queue_partitions) = (Vec::new(), Vec::new());
    let mut opened: SortedMap<TopicId, Result<()>> = SortedMap::new();
    for &(topic, partition) in partitions {
        let queue_partition = queue.partition((topic, partition)).map(Ok).unwrap_or_else(|| {
            opened.entry(topic).or_insert_with(|| open_topic(broker, queue, topic, &rules, &config)).clone()?;
            // The partition is new, and this node has not learned of it yet.
            queue.partition((topic, partition)).ok_or_else(|| Error::UnknownTopic { topic: topic.to_string() })
        });
        match queue_partition {
            Ok(queue_partition) => queue_partitions.push(((topic, partition), queue_partition)),
            Err(error) => results.push(((topic, partition), Err(Refusal::in_partition(&error)))),
        }
    }
    let unsynced: Vec<_> = queue_partitions
        .iter()
        .filter_map(|(_, queue_partition)| queue_partition.to_be_synced(Visibility::Durable))
        .collect();
    if unsynced.len() > 1 {
        // One fsync can serve all partitions. `acquire` reports a partition that has failed.
        sync_all(&unsynced);
    }
    let (places, queue_partitions): (Vec<_>, Vec<_>) = queue_partitions.into_iter().unzip();
    for queue_partition in &queue_partitions {
        queue_partition.set_rules(&rules);
        queue_partition.scan(Blocking::Allowed);
    }
    queue.maintain(&queue_partitions, false);
    let mut acquired: Vec<Result<Vec<Taken>>> = queue_partitions.iter().map(|_| Ok(Vec::new())).collect();
    by_priority(&queue_partitions, |at, floor| {
        if budget.is_spent() {
            return false;
        }
        let queue_partition = &queue_partitions[at];
        // Failed jobs count against the partition's limit. They are retried after an error, and delay no others.
        let _ = queue.remove_failed(queue_partition);
        match (
            queue_partition.acquire(holder, &mut budget, floor, config.share_record_lock_duration),
            &mut acquired[at],
        ) {
            (Ok(taken), _) if taken.is_empty() => drop(queue.remove_failed(queue_partition)),
            (Ok(taken), Ok(earlier)) => earlier.extend(taken),
            (Ok(taken), failed) => *failed = Ok(taken),
            // The start offset was set beyond the end of the log, which has yet to reach it.
            (Err(Error::OffsetOutOfRange { .. }), _) => {}
            (Err(_), Ok(earlier)) if !earlier.is_empty() => {}
            (Err(error), result) => *result = Err(error),
        }
        true
    });
    for (place, taken) in places.into_iter().zip(acquired).filter(|(_, taken)| !taken.as_ref().is_ok_and(Vec::is_empty))
    {
        queue.counters.delivered.add(taken.as_ref().map_or(0, Vec::len) as u64);
        let lent = taken.and_then(|taken| lend(taken, if budget.is_exact { u64::MAX } else { batch_size }));
        results.push((place, lent.map_err(|error| Refusal::in_partition(&error))));
    }
    results
}

fn open_topic(broker: &Broker, queue: &OpenQueue, id: TopicId, rules: &Rules, config: &GroupConfig) -> Result<()> {
    let unknown = || Error::UnknownTopic { topic: id.to_string() };
    let topic = broker.topic(queue.context.meta.name_of(id).ok_or_else(unknown)?.as_str()).open()?;
    if topic.id() != id {
        return Err(unknown());
    }
    let start = match config.share_auto_offset_reset {
        ShareOffsetReset::Earliest => Start::Earliest,
        ShareOffsetReset::Latest => Start::Latest,
        ShareOffsetReset::ByDuration(age) => {
            let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
            Start::Timestamp(Timestamp(queue.context.clock.now().0.saturating_sub(age).max(0)))
        }
    };
    queue.open_topics(&[topic], rules, start).map(drop)
}

/// Collects the stored batches of `jobs` without copying them, and the ranges of their offsets. Clients expect both in
/// the order of their offsets, and no offset in two batches.
///
/// # Errors
/// [`Error::InvalidRecord`] if a record is too large for a batch of its own.
fn lend(mut jobs: Vec<Taken>, batch_size: u64) -> Result<Acquired> {
    jobs.sort_unstable_by_key(|job| job.record.offset());
    // The copy of a parked job is a batch of its own, and its original batch may hold other jobs. A job that a
    // worker has had has no batch.
    let is_detached = |job: &Taken| job.record.is_detached();
    if jobs.iter().any(is_detached) || jobs.array_windows().any(|[one, next]| one.record.overlaps(&next.record)) {
        for job in &mut jobs {
            job.record =
                JobRecord::of_single_batch(encode_copy(&job.record.view())?).expect("the batch was just encoded");
        }
    }
    let (mut acquired, mut batch) = (Acquired::default(), None);
    for Taken { record, delivery, .. } in &jobs {
        let is_new_batch = batch.replace(record.batch_offsets()) != Some(record.batch_offsets());
        if is_new_batch {
            let (buffer, range) = record.stored_batch().expect("detached records were encoded above");
            acquired.records.push_range(Arc::new(buffer), range);
        }
        let offset = record.offset();
        let continues = |range: &&mut AcquiredRange| {
            let is_complete = is_new_batch && offset - range.first >= batch_size;
            range.last + 1 == offset && range.delivery == *delivery && !is_complete
        };
        match acquired.ranges.last_mut().filter(continues) {
            Some(range) => range.last = offset,
            None => acquired.ranges.push(AcquiredRange { first: offset, last: offset, delivery: *delivery }),
        }
    }
    Ok(acquired)
}

/// Applies a member's acknowledgements, waits until they are durable, and returns the partitions where that failed.
async fn acknowledge(
    task: &impl TaskContext,
    queue: &OpenQueue,
    holder: Holder,
    partitions: &[(TopicIdPartition, Vec<Acknowledgement>)],
    config: &GroupConfig,
) -> Vec<(TopicIdPartition, Refusal)> {
    let apply = |(place, acknowledgements): &(TopicIdPartition, Vec<Acknowledgement>)| {
        let not_fetched =
            || Refusal::new(error_code::INVALID_RECORD_STATE, "the member holds no record of the partition");
        let partition = queue.partition(*place).ok_or_else(not_fetched);
        (
            *place,
            partition.and_then(|partition| acknowledge_partition(queue, &partition, holder, acknowledgements, config)),
        )
    };
    let applied: Vec<_> = task.block_on_work(|| partitions.iter().map(apply).collect()).await;
    queue.changed.notify_all();
    let end = applied.iter().filter_map(|(_, end)| end.as_ref().ok()).max().copied().unwrap_or(0);
    let synced = queue.table.changelog().until_synced(end).await.map_err(|error| Refusal::in_partition(&error));
    applied.into_iter().filter_map(|(place, end)| Some((place, end.and_then(|_| synced.clone()).err()?))).collect()
}

/// Applies the acknowledgements for one partition. Returns the offset up to which to fsync the queue's state topic.
fn acknowledge_partition(
    queue: &OpenQueue,
    partition: &QueuePartition,
    holder: Holder,
    acknowledgements: &[Acknowledgement],
    config: &GroupConfig,
) -> Result<Offset, Refusal> {
    if !config.share_renew_acknowledge && acknowledgements.iter().any(|it| it.verdict == Verdict::Renew) {
        let message = "share.renew.acknowledge.enable is false for this group, so a lock cannot be renewed";
        return Err(Refusal::new(error_code::INVALID_RECORD_STATE, message));
    }
    if partition.holder_frees_id(holder) {
        queue.drop_duplicates(partition);
    }
    let acknowledged = partition.acknowledge(holder, acknowledgements, config.share_record_lock_duration);
    match acknowledged.map_err(|error| Refusal::in_partition(&error))? {
        Acknowledged::Applied { end, accepted } => {
            queue.counters.acked.add(accepted);
            let has_reject = acknowledgements.iter().any(|it| it.verdict == Verdict::Reject);
            match queue.remove_failed(partition) {
                // The reject may not be durable. The write is retried in any case.
                Err(error) if has_reject => Err(Refusal::in_partition(&error)),
                _ => Ok(end),
            }
        }
        Acknowledged::NotHeld(offset) => {
            let message =
                format!("the member does not hold the record at offset {offset}; its lock may have timed out");
            Err(Refusal::new(error_code::INVALID_RECORD_STATE, message))
        }
        Acknowledged::NeverDelivered(offset) => {
            Err(Refusal::new(error_code::INVALID_REQUEST, format!("offset {offset} is past the acquired records")))
        }
    }
}
