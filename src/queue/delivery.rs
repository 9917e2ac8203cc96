//! A job that a worker holds: its record, and the methods to ack, retry or reject it.

use std::any::Any;
use std::fmt;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::topic::context::BrokerContext;
use crate::clients::consumer::batch::ConsumerRecord;
use crate::clients::consumer::owned_record::OwnedConsumerRecord;
#[cfg(doc)]
use crate::common::error::Error;
use crate::common::error::Result;
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::platform::blocking::Threads;
use crate::queue::partition::lease::Return;
use crate::queue::partition::state::{QueuePartition, Taken, frees_id};
use crate::queue::settlement::Settlement;
use crate::queue::shared::{Job, Shared};
use crate::queue::store::failure::{Reason, shorten};
use crate::queue::store::job_record::JobRecord;
use crate::ring::stop::StopHandle;

/// The time for which a worker or a channel locks a job. The lock ends with the delivery, which cannot outlive the process. A
/// remote lock also ends with its session.
pub(crate) const WHILE_HELD: Duration = Duration::MAX;

/// A job from a [`Queue`](crate::Queue): a record that one worker holds until the visibility timeout.
///
/// Finish it with [`ack`](Self::ack), [`ack_with`](Self::ack_with), [`retry`](Self::retry), [`retry_after`](Self::retry_after),
/// [`release`](Self::release) or [`reject`](Self::reject). If it is dropped, including by a panic, the job is
/// redelivered after the queue's backoff. If it is held past the visibility timeout, the job is redelivered and those
/// methods fail with [`Error::DeliveryExpired`], except for an ack while no other worker
/// has the job. A delivery can move to another thread and can outlive its `Queue`.
///
/// ```
/// use headwater::{Broker, Record};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// # let orders = broker.topic("orders").open_or_create()?;
/// # orders.producer()?.produce(Record::new(b"paid 19.90").key(b"customer-9"))?;
/// let mailers = broker.queue("mailers").topic("orders").build()?;
/// let job = mailers.take(Duration::ZERO)?.expect("a job is ready");
/// assert_eq!((job.record().value(), job.delivery_count()), (&b"paid 19.90"[..], 1));
/// job.retry_after(Duration::ZERO)?;
///
/// let job = mailers.take(Duration::ZERO)?.expect("the job is redelivered");
/// assert_eq!(job.delivery_count(), 2);
/// job.ack()?;
/// assert!(mailers.take(Duration::ZERO)?.is_none());
/// # Ok(())
/// # }
/// ```
#[must_use = "a dropped job is redelivered"]
pub struct Delivery {
    pub(super) origin: Origin,
    pub(super) taken: Taken,
    error: Option<String>,
    pub(super) is_settled: bool,
    /// Whether a failure emits an event. On a node, the delivery that the application holds does that.
    is_traced: bool,
}

/// The queue that has made a delivery.
#[derive(Clone)]
pub(super) enum Origin {
    Local {
        shared: Arc<Shared>,
        partition: Arc<QueuePartition>,
    },
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    Elsewhere(Arc<dyn HeldElsewhere>),
}

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;

/// The jobs of one take that a queue [elsewhere](crate::queue::elsewhere) has delivered together: a single job, or a lease that may be split into several
/// deliveries.
pub(crate) trait HeldElsewhere: Any + Send + Sync {
    fn context(&self) -> &Arc<BrokerContext>;

    fn queue_name(&self) -> &str;

    fn partition(&self) -> &TopicPartition;

    /// Returns the cell that is set once the application has been told to stop. Its ack then does not say that the job is done.
    fn was_told(&self) -> &Arc<OnceLock<()>>;

    /// Acks `jobs`, which come from this broker's handles of the queue, and returns the first error. Blocks.
    fn ack_all(&self, jobs: Vec<Delivery>) -> Result<()>;

    /// Async form of [`ack_all`](Self::ack_all).
    fn ack_all_async(&self, jobs: Vec<Delivery>) -> BoxFuture<'static, Result<()>>;

    /// Applies any settlement but `Ack`, `Drop` and `BackOff` to the job at `offset`. Blocks.
    fn settle(&self, offset: Offset, settlement: Settlement) -> Result<()>;

    /// Applies [`Settlement::BackOff`] to leased jobs without blocking.
    fn back_off(&self, offsets: Range<Offset>, delay: Duration);

    /// Returns whether a single job can still be settled after an error.
    fn is_held(&self) -> bool;

    /// Ends a delivery without blocking. Those of its jobs that are still held get `settlement`.
    fn end(&self, offsets: Range<Offset>, settlement: &Settlement);

    /// Returns whether the broker gives a job up after some deliveries, although the queue has no dead-letter topic.
    fn gives_jobs_up(&self) -> bool;
}

impl Delivery {
    pub(crate) fn new(shared: &Arc<Shared>, Job { partition, taken }: Job) -> Self {
        Self::with_origin(Origin::Local { shared: Arc::clone(shared), partition }, taken)
    }

    #[cfg(feature = "client")]
    pub(crate) fn from_elsewhere(held: Arc<dyn HeldElsewhere>, taken: Taken) -> Self {
        Self::with_origin(Origin::Elsewhere(held), taken)
    }

    fn with_origin(origin: Origin, taken: Taken) -> Self {
        Self { origin, taken, error: None, is_settled: false, is_traced: true }
    }

    pub(crate) fn elsewhere(&self) -> Option<&Arc<dyn HeldElsewhere>> {
        if let Origin::Elsewhere(held) = &self.origin { Some(held) } else { None }
    }

    /// Leaves the events for failures to the delivery that stands for this one in the application.
    #[cfg(feature = "client")]
    pub(crate) fn untraced(mut self) -> Self {
        self.is_traced = false;
        self
    }

    /// Returns the records and facts of this local delivery, for one that stands for it in the application.
    #[cfg(feature = "client")]
    pub(crate) fn lend(&mut self) -> Taken {
        let record = self.taken.record.clone();
        let cancellation = self.taken.cancellation.clone();
        Taken { record, run: self.taken.run.take(), cancellation, ..self.taken }
    }

    /// Returns a copy that can extend this delivery, and whose drop does not end it.
    #[cfg(feature = "client")]
    pub(crate) fn stand_in(&mut self) -> Self {
        Self { origin: self.origin.clone(), taken: self.lend(), error: None, is_settled: true, is_traced: false }
    }

    /// Returns the ID of the job's topic, as far as this broker knows it.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn topic_id(&self) -> Option<TopicId> {
        if let Origin::Local { partition, .. } = &self.origin { Some(partition.topic().id()) } else { None }
    }

    pub(crate) fn offsets(&self) -> Range<Offset> {
        self.taken.id().offsets()
    }

    pub(super) fn context(&self) -> &Arc<BrokerContext> {
        match &self.origin {
            Origin::Local { shared, .. } => &shared.queue.context,
            Origin::Elsewhere(held) => held.context(),
        }
    }

    pub(super) fn threads(&self) -> Threads {
        self.context().threads()
    }

    pub(crate) fn topic_partition(&self) -> &TopicPartition {
        match &self.origin {
            Origin::Local { partition, .. } => partition.name(),
            Origin::Elsewhere(held) => held.partition(),
        }
    }

    /// Returns a delivery of the jobs at `offsets`, without their records. The caller must not settle them through this one too.
    pub(crate) fn part(&self, offsets: Range<Offset>) -> Self {
        let taken = Taken {
            record: JobRecord::absent(offsets.start),
            count: (offsets.end - offsets.start) as usize,
            run: None,
            cancellation: self.taken.cancellation.clone(),
            ..self.taken
        };
        Self { origin: self.origin.clone(), taken, error: None, is_settled: false, is_traced: self.is_traced }
    }

    /// Removes and returns the jobs from `offset` on, which must be inside a lease.
    #[cfg(feature = "client")]
    pub(crate) fn split_off(&mut self, offset: Offset) -> Self {
        let later = self.part(offset..self.offsets().end);
        self.taken.count -= later.taken.count;
        later
    }

    /// Returns the error's text for a broker in another process.
    fn error_to_send(&self) -> Option<String> {
        self.error.as_ref().map(|error| shorten(error).into())
    }

    /// Returns the job's record.
    pub fn record(&self) -> RecordView<'_> {
        self.taken.record.view()
    }

    /// Copies the job's record together with its topic, partition and offset, so that it can outlive the delivery.
    pub fn detach_record(&self) -> OwnedConsumerRecord {
        ConsumerRecord::new(self.record(), self.topic(), self.partition()).detach()
    }

    /// Returns the topic of the job's record.
    pub fn topic(&self) -> &TopicName {
        &self.topic_partition().topic
    }

    /// Returns the partition of the job's record.
    pub fn partition(&self) -> PartitionId {
        self.topic_partition().partition
    }

    /// Returns the offset of the job's record.
    pub fn offset(&self) -> Offset {
        self.taken.record.offset()
    }

    /// Returns how many times the job has been delivered, including this delivery, so the first is 1. After a crash the
    /// count can miss deliveries that had not reached the disk, but it is never too high. Released deliveries do not count.
    pub fn delivery_count(&self) -> u32 {
        self.taken.delivery
    }

    /// Returns whether the job has been [cancelled](crate::JobAction::Cancel), so that the work on it should stop. Settling
    /// it then fails with [`Error::DeliveryExpired`]. A remote handle learns of it within about a second.
    /// A job that is [lost](crate::Job::is_cancelled) counts too, but not one that has only timed out.
    pub fn is_cancelled(&self) -> bool {
        let is_cancelled = self.taken.cancellation.as_ref().is_some_and(StopHandle::is_stopped);
        if let Some(held) = self.elsewhere().filter(|_| is_cancelled) {
            held.was_told().get_or_init(|| ());
        }
        is_cancelled
    }

    /// Drops the duplicates that were sent while this job ran, if its ack is going to free its ID. Blocks.
    pub(crate) fn drop_duplicates(&self) {
        if let Origin::Local { shared, partition } = &self.origin
            && frees_id(&self.taken.record)
        {
            shared.queue.drop_duplicates(partition);
        }
    }

    /// Returns whether an ack has to [read records](Self::drop_duplicates) first.
    pub(super) fn has_duplicates_to_drop(&self) -> bool {
        matches!(&self.origin, Origin::Local { shared, partition }
            if frees_id(&self.taken.record) && !shared.queue.unscanned(partition).is_empty())
    }

    /// Emits the event for a delivery that has failed. `outcome` says how.
    fn trace_failure(&self, outcome: &'static str) {
        if !self.is_traced {
            return;
        }
        event!(
            target: "headwater::queue",
            WARN,
            "a job has failed",
            queue = self.queue_name(),
            partition = self.topic_partition(),
            offset = self.offset(),
            delivery = self.delivery_count(),
            outcome = outcome,
            error = shorten(self.error.as_deref().unwrap_or_default()).escape_debug(),
        );
    }

    pub(super) fn queue_name(&self) -> &str {
        match &self.origin {
            Origin::Local { shared, .. } => shared.name(),
            Origin::Elsewhere(held) => held.queue_name(),
        }
    }

    /// Marks the job as finished, so that it is not redelivered. Blocks until the ack is as durable as the queue's
    /// [`ack_durability`](crate::QueueBuilder::ack_durability) requires. Concurrent acks share one fsync.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] if the visibility timeout has passed and another
    /// worker holds or has finished the job, or it is a dead letter; the ack is not recorded. A worker that holds the job
    /// then gets at least twice the time that this delivery took.
    /// [`Error::StorageFull`] or another write error if the ack cannot be written;
    /// the job is redelivered. If only the fsync fails, the job may or may not be redelivered.
    pub fn ack(mut self) -> Result<()> {
        match &self.origin {
            Origin::Local { shared, partition } => {
                self.drop_duplicates();
                let end = shared.ack(partition, self.taken.id())?;
                self.is_settled = true;
                shared.wait_for(end)
            }
            Origin::Elsewhere(held) => Arc::clone(held).ack_all(vec![self]),
        }
    }

    /// Async version of [`ack`](Self::ack). If the future is cancelled, the ack may or may not be recorded.
    ///
    /// # Errors
    /// As [`ack`](Self::ack).
    pub async fn ack_async(mut self) -> Result<()> {
        // The pool goes on with the ack if this future is cancelled.
        if self.has_duplicates_to_drop() {
            return self.threads().if_task_has_waker().await.unblock(move || self.ack()).await;
        }
        match &self.origin {
            Origin::Local { shared, partition } => {
                let end = shared.ack(partition, self.taken.id())?;
                self.is_settled = true;
                shared.wait_for_async(end).await
            }
            Origin::Elsewhere(held) => Arc::clone(held).ack_all_async(vec![self]).await,
        }
    }

    /// Returns the job to the queue, for redelivery after the queue's [`backoff`](crate::QueueBuilder::backoff). If
    /// this was the last allowed delivery, the job is written to the dead-letter topic before the call returns.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] if the job has already timed out. A write error if the
    /// retry or the dead letter cannot be written; the job is then redelivered after the backoff, or dead-lettered
    /// later.
    pub fn retry(self) -> Result<()> {
        self.retry_with(None, Reason::Retried)
    }

    /// Retries the job. `reason` goes into its dead letter if this was the last delivery.
    pub(crate) fn retry_with(mut self, delay: Option<Duration>, reason: Reason) -> Result<()> {
        match &self.origin {
            Origin::Local { shared, partition } => {
                shared.retry(partition, self.taken.id(), delay, reason, self.error.as_deref())
            }
            Origin::Elsewhere(held) if reason == Reason::Undecodable && self.taken.is_last => {
                held.settle(self.offset(), Settlement::Reject { is_undecodable: true, error: self.error_to_send() })
            }
            Origin::Elsewhere(held) => {
                held.settle(self.offset(), Settlement::Retry { delay, error: self.error_to_send() })
            }
        }?;
        self.is_settled = true;
        self.trace_failure(if self.taken.is_last { "dead" } else { "retried" });
        Ok(())
    }

    /// Returns the job to the queue like [`retry`](Self::retry), for redelivery after `delay`. The delay survives a
    /// restart. It is then measured by the wall clock, but a clock change never makes the remaining wait longer than
    /// `delay`.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub fn retry_after(self, delay: Duration) -> Result<()> {
        self.retry_with(Some(delay), Reason::Retried)
    }

    /// Returns the job to the queue for redelivery after `delay`, without counting this delivery. Use it for a job that
    /// has not failed: it is deferred, or the worker is shutting down. It does not wait for the disk, except in a cluster, where it
    /// waits like an ack.
    ///
    /// ```
    /// # use headwater::{Broker, Record};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # broker.topic("exports").create()?.producer()?.produce(Record::new("all orders"))?;
    /// let queue = broker.queue("exporters").topic("exports").build()?;
    /// queue.take(Duration::ZERO)?.expect("a job").release(Duration::ZERO)?;
    /// assert_eq!(queue.take(Duration::ZERO)?.expect("the same job").delivery_count(), 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] if the job has already timed out. A write error if the
    /// release cannot be written; the delivery then counts, and the job is redelivered after the backoff.
    #[doc(alias = "snooze", alias = "defer")]
    pub fn release(self, delay: Duration) -> Result<()> {
        self.release_after(Some(delay))
    }

    /// Releases the job. Without a `delay`, it keeps its place.
    pub(crate) fn release_after(mut self, delay: Option<Duration>) -> Result<()> {
        match &self.origin {
            Origin::Local { shared, partition } => shared.release(partition, self.taken.id(), delay),
            Origin::Elsewhere(held) => {
                held.settle(self.offset(), delay.map_or(Settlement::ReleaseInPlace, Settlement::Release))
            }
        }?;
        self.is_settled = true;
        Ok(())
    }

    /// Counts the delivery of leased jobs as failed, and makes them ready again after `delay`, or as soon as this is dropped.
    pub(crate) fn back_off(&self, delay: Duration) {
        self.trace_failure("dropped");
        match &self.origin {
            Origin::Local { shared, partition } => {
                shared.take_back_lease(partition, self.taken.id(), Return::Failed(delay))
            }
            Origin::Elsewhere(held) => held.back_off(self.offsets(), delay),
        }
    }

    /// Raises an alert if the broker may give this job up without a trace. Kafka's lowest delivery limit is 2.
    pub(crate) fn report_if_at_risk(&self) {
        if self.delivery_count() >= 2 && self.elsewhere().is_some_and(|held| held.gives_jobs_up()) {
            let problem = format!(
                "offset {} of {} has been delivered {} times; unless it is acked, the share group skips it at its \
                 delivery limit, and it stays only in the topic",
                self.offset(),
                self.topic_partition(),
                self.delivery_count()
            );
            self.context().alerts.raise(Alert::QueueProblem { queue: self.queue_name().into(), problem });
        }
    }

    /// Returns a job that has not failed, without counting its delivery and without blocking. It keeps its place.
    /// If that cannot be stored, the job is dropped.
    pub(crate) fn give_back(mut self) {
        self.is_settled = match &self.origin {
            Origin::Local { shared, partition } => shared.release(partition, self.taken.id(), None).is_ok(),
            Origin::Elsewhere(_) => true,
        };
    }

    /// Sets the text that says why the job has failed. If the job is now retried, rejected or dropped, the first 1,024
    /// bytes stay with it as its [last error](crate::JobInfo::error), and in the header `headwater.dead.error` of its dead letter.
    pub fn with_error(mut self, error: impl fmt::Display) -> Self {
        self.error = Some(format!("{error:#}"));
        self
    }

    /// Rejects the job permanently. The job is written to the dead-letter topic before the call returns.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the queue has no dead-letter topic; the job is
    /// redelivered. [`Error::DeliveryExpired`] if the job has timed out. A write error
    /// if the dead letter cannot be written; the job is not redelivered, and later `take` calls retry the write.
    pub fn reject(self) -> Result<()> {
        self.reject_with(Reason::Rejected)
    }

    pub(crate) fn reject_with(mut self, reason: Reason) -> Result<()> {
        match &self.origin {
            Origin::Local { shared, partition } => {
                shared.reject(partition, self.taken.id(), reason, self.error.as_deref())
            }
            Origin::Elsewhere(held) if reason == Reason::Undecodable => {
                held.settle(self.offset(), Settlement::RejectUndecodable { error: self.error_to_send() })
            }
            Origin::Elsewhere(held) => {
                held.settle(self.offset(), Settlement::Reject { is_undecodable: false, error: self.error_to_send() })
            }
        }?;
        self.is_settled = true;
        self.trace_failure("dead");
        Ok(())
    }

    /// Async version of [`retry`](Self::retry). The retry takes effect even if the future is cancelled after its first
    /// poll. Dropping the future earlier is the same as dropping the delivery.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub async fn retry_async(self) -> Result<()> {
        self.retry_without_blocking(Self::retry).await
    }

    /// Async version of [`retry_after`](Self::retry_after). Cancelling it has the same effect as for
    /// [`retry_async`](Self::retry_async).
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub async fn retry_after_async(self, delay: Duration) -> Result<()> {
        self.retry_without_blocking(move |job| job.retry_after(delay)).await
    }

    /// Async form of [`release`](Self::release).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn release_async(self, delay: Duration) -> Result<()> {
        self.retry_without_blocking(move |job| job.release(delay)).await
    }

    /// Calls `retry`, on the blocking pool if it is going to write a dead letter or to wait for another process.
    async fn retry_without_blocking(self, retry: impl FnOnce(Self) -> Result<()> + Send + 'static) -> Result<()> {
        let threads = self.threads();
        if self.taken.is_last || self.elsewhere().is_some() {
            return threads.unblock(move || retry(self)).await;
        }
        threads.cooperate(std::future::ready(retry(self))).await
    }

    /// Async version of [`reject`](Self::reject). The job is rejected even if the future is cancelled after its first
    /// poll. Dropping the future earlier is the same as dropping the delivery.
    ///
    /// # Errors
    /// As [`reject`](Self::reject).
    pub async fn reject_async(self) -> Result<()> {
        self.threads().unblock(move || self.reject()).await
    }

    /// Resets the job's visibility timeout to `by` from now, whatever time was left. The extension is not persisted,
    /// because no worker survives a crash.
    ///
    /// # Errors
    /// [`Error::DeliveryExpired`] if the job has already timed out. Stop working on it.
    pub fn extend(&mut self, by: Duration) -> Result<()> {
        match &self.origin {
            Origin::Local { shared, partition } => shared.extend(partition, self.taken.id(), by),
            Origin::Elsewhere(held) => held.settle(self.offset(), Settlement::Extend(by)),
        }
    }

    /// Async form of [`extend`](Self::extend).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn extend_async(&mut self, by: Duration) -> Result<()> {
        let Some(held) = self.elsewhere().cloned() else { return self.extend(by) };
        let offset = self.offset();
        self.threads().unblock(move || held.settle(offset, Settlement::Extend(by))).await
    }

    /// Calls the method that `settlement` stands for, on a local delivery. Returns the delivery if it goes on.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn settle(mut self, settlement: Settlement) -> (Result<()>, Option<Self>) {
        let with = |job: Self, error: Option<String>| error.iter().fold(job, Self::with_error);
        let ended = match settlement {
            Settlement::Ack => self.ack(),
            Settlement::Retry { delay, error } => with(self, error).retry_with(delay, Reason::Retried),
            Settlement::ReleaseInPlace => self.release_after(None),
            Settlement::Release(delay) => self.release(delay),
            Settlement::Reject { is_undecodable: true, error } => {
                with(self, error).retry_with(None, Reason::Undecodable)
            }
            Settlement::Reject { is_undecodable: false, error } => with(self, error).reject(),
            Settlement::RejectUndecodable { error } => with(self, error).reject_with(Reason::Undecodable),
            Settlement::Drop { error } => {
                drop(with(self, error));
                Ok(())
            }
            Settlement::AckWith(batches) => {
                let acked = self.ack_with_batches(batches);
                return (acked, (!self.is_settled).then_some(self));
            }
            Settlement::Extend(by) => return (self.extend(by), Some(self)),
            Settlement::BackOff(delay) => {
                self.back_off(delay);
                return (Ok(()), Some(self));
            }
        };
        (ended, None)
    }

    /// Ends the delivery without counting it, and leaves its worker in another process time to come back (RESUME-1).
    #[cfg(feature = "listener")]
    pub(crate) fn reserve(mut self) {
        match &self.origin {
            Origin::Local { shared, partition } if !self.taken.is_lease => {
                self.is_settled = partition.reserve(self.taken.id()).is_ok();
                shared.announce_return(partition);
            }
            _ => self.give_back(),
        }
    }

    /// Ends the delivery like a crash of the process does. It stands for one in another process, which has lost its session. The
    /// job is reserved if that process is known to be alive, and so `will_resume` it.
    #[cfg(feature = "listener")]
    pub(crate) fn interrupt(mut self, will_resume: bool) {
        if let Origin::Local { shared, partition } = &self.origin {
            shared.interrupt(partition, self.taken.id(), will_resume);
            self.is_settled = true;
        }
    }

    /// Records that `Queue::ack_all` has handled this delivery, so that dropping the delivery does not retry the job.
    pub(crate) fn set_settled(&mut self) {
        self.is_settled = true;
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if !self.is_settled && !self.taken.is_lease && !self.is_cancelled() {
            self.trace_failure("dropped");
        }
        match &self.origin {
            Origin::Local { shared, partition } => {
                if !self.is_settled {
                    shared.drop_job(partition, self.taken.id(), self.error.as_deref());
                }
                shared.isolation.note_delivery_end();
            }
            Origin::Elsewhere(held) => {
                let settlement = match self.is_settled {
                    true => Settlement::ReleaseInPlace,
                    false => Settlement::Drop { error: self.error_to_send() },
                };
                held.end(self.offsets(), &settlement);
            }
        }
    }
}

impl fmt::Debug for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery")
            .field("partition", self.topic_partition())
            .field("offset", &self.offset())
            .field("deliveries", &self.delivery_count())
            .finish_non_exhaustive()
    }
}
