//! Work queues on durable topics: each record is a job that is acked, retried or rejected individually.
//!
//! The queue stores which jobs are finished, and the delivery count and retry time of the others, in the changelog
//! `__queue_state` (F-21). It reads each partition in order into a bounded *window*. A job that waits, has a priority, runs
//! long or has failed is *parked*: it becomes a small entry of that state, and its record is copied to the job store if it
//! would keep finished jobs on disk. The consumer group with the queue's name commits the first offset that the queue still
//! needs, which retention uses.
//!
//! - `store` has the stored state, and `partition` the operations on one partition.
//! - The whole queue: `open_queue` (shared by all consumers), `control` (steers single jobs), `suspects`, `shared`
//!   (in-process handles) and `wishes` (combines their settings).
//! - `access` has the permissions and the quota of every operation.
//! - `elsewhere` is the interface to a queue in another process. In a cluster, its `ownership` moves, and workers `resume`.
//! - Public types: `job_options`, `job_info`, `delivery`, `builder`, `worker`. A channel holds each `lease` as a whole.

pub(crate) mod store;
pub(crate) mod job_options;
pub(crate) mod job_info;
pub(crate) mod access;
pub(crate) mod backoff;
mod death_alerts;
pub(crate) mod partition;
mod migrate;
pub(crate) mod wishes;
pub(crate) mod backlog;
pub(crate) mod open_queue;
mod missed;
mod reread;
pub(crate) mod catch_up;
pub(crate) mod control;
mod resend;
mod redrive;
pub(crate) mod suspects;
mod active;
mod unsynced_acks;
pub(crate) mod shared;
pub(crate) mod ownership;
pub(crate) mod idle_taker;
pub(crate) mod settlement;
pub(crate) mod delivery;
pub(crate) mod lease;
pub(crate) mod in_memory;
#[cfg(feature = "client")]
pub(crate) mod resume;
mod atomic;
pub(crate) mod builder;
mod recover_acks;
mod housekeeping;
pub(crate) mod elsewhere;
pub(crate) mod ack_all;
mod steering;
pub(crate) mod worker;
#[cfg(feature = "stream")]
pub(crate) mod stream;
#[cfg(feature = "network")]
pub(crate) mod layout;
#[cfg(test)]
mod tests;

use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

pub use crate::common::queue_metrics::QueueMetrics;
use crate::queue::open_queue::WorkerStatus;
pub use backoff::Backoff;
pub use builder::QueueBuilder;
pub use delivery::Delivery;
pub use job_info::{JobAction, JobFilter, JobInfo, JobKey, JobState};
pub use job_options::JobOptions;
pub use store::endings::JobOutcome;
pub use worker::Worker;
pub use worker::handle::WorkerHandle;
pub use worker::job::{Job, JobError};

use crate::broker::Broker;
use crate::broker::auth::caller::CachedAuthorization;
use crate::broker::topic::context::BrokerContext;
#[cfg(doc)]
use crate::common::error::Error;
use crate::common::error::Result;
use crate::log::isolation::TransactionCoordinator;
use crate::log::until_durable::until_all_durable;
use crate::platform::cooperative::charge_fetch;
use crate::platform::time::Deadline;
use crate::queue::access::Access;
use crate::queue::elsewhere::{AnyQueue, NodeConnector, QueueConnector, QueueElsewhere};
use crate::queue::idle_taker::{IdleTaker, Wake};
use crate::queue::shared::{Settings, Shared, Taker, Want, to_be_synced};
use crate::ring::stop::StopHandle;
use crate::ring::{Waiting, wait_any};

/// The interval at which a throttled call checks whether its quota has changed.
pub(crate) const THROTTLE_CHECK: Duration = Duration::from_secs(1);

/// A work queue whose jobs are the records of durable topics.
///
/// The simplest way to process them is a typed [`worker`](Self::worker). For full control,
/// workers [`take`](Self::take) jobs and [`ack`](Delivery::ack), [`retry`](Delivery::retry) or
/// [`reject`](Delivery::reject) each one individually. A clone is another handle to the same queue; workers can share a
/// handle or have one each. Other groups and queues read the same records independently.
///
/// Delivery is at least once. With the default [`ack_durability`](QueueBuilder::ack_durability), an acked job is not
/// redelivered, even after a crash, unless the queue's group is reset or deleted. Any other job is redelivered until
/// it is acked, is cancelled or moves to the [dead-letter topic](QueueBuilder::dead_letter). A record is on disk before it is
/// delivered. [`JobOptions`] give a job a due time, a priority or an ID. The due jobs of a partition are delivered by
/// priority, then due time, then offset. Among equal priorities, partitions are read round-robin, so the queue as a whole has
/// no guaranteed order.
///
/// [`job`](Self::job) looks up, cancels, reschedules or redrives one job, [`peek`](Self::peek) lists jobs, and
/// [`set_paused`](Self::set_paused) stops all deliveries.
///
/// Kafka's share consumers take jobs from the same queue if their group has its name. The queue's `max_deliveries`,
/// `dead_letter` and `max_in_flight` then apply to them too, even while no worker has the queue open, until workers
/// open it with other settings or its group is deleted. A job that share consumers reject stays as a dead job, with
/// or without a dead-letter topic.
///
/// On a broker from [`Broker::connect`], the queue is open on the other side; see
/// [workers on other hosts](#workers-on-other-hosts).
///
/// Timeouts and retry delays are processed by the next `take`. A queue starts a timer thread only to write dead letters
/// and move waiting jobs while no worker calls `take`.
///
/// ```
/// use headwater::{Broker, Record};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
/// orders.producer()?.send_batch(&[Record::new(b"good"), Record::new(b"bad")])?;
///
/// let mailers = broker.queue("mailers").topic("orders").dead_letter("orders.dead").build()?;
/// while let Some(job) = mailers.take(Duration::ZERO)? {
///     if job.record().value() == b"good" { job.ack()? } else { job.reject()? }
/// }
/// assert_eq!(broker.topic("orders.dead").open()?.offsets(0)?, 0..1);
/// assert_eq!(mailers.redrive(u64::MAX)?, 1); // runs again in this queue only; `orders` does not grow
/// assert_eq!(mailers.take(Duration::ZERO)?.expect("again").record().value(), b"bad");
///
/// let refusal = broker.consumer("mailers", headwater::Start::Earliest).topics(["orders"]).build();
/// assert_eq!(refusal.unwrap_err().kind(), "group_in_use"); // queues and groups share their names
/// # Ok(())
/// # }
/// ```
///
/// # Waiting jobs
///
/// A job that has a priority, or waits for its due time or a retry, is *parked*: it takes about 25 bytes of memory, and
/// blocks no other job, unless it is a retry and [`max_in_flight`](QueueBuilder::max_in_flight) is 1. A job is also parked
/// if its dead letter cannot be written, or once it has run for a second and 64 KiB of later jobs have finished.
///
/// If a parked job would keep finished jobs on disk, or waits for a minute or more, the queue copies its record to an
/// internal topic within about a second. It then outlives any retention.
///
/// [`queue_state_limit`](crate::BrokerBuilder::queue_state_limit) bounds the number of parked jobs and job IDs. A parked job
/// also keeps the first 1,024 bytes of its last error, up to 32 MiB for each queue and topic.
///
/// The committed offset of the queue's group is the first one that the queue still needs, and passes a copied job only
/// once the copy is durable. Deleting the group deletes the copies. Purging a ready or waiting job with `headwater
/// queues purge` frees its ID, as does cancelling a job.
///
/// # Permissions and quotas
///
/// These apply to a handle with a principal, in the broker's process or on another host. The application that opened the
/// broker is exempt.
///
/// | Call | Permissions | Quota |
/// |---|---|---|
/// | `build`, `take` | `Read` on the group and the topics, and `Write` on the dead-letter topic | Fetch |
/// | `job`, and `peek` at dead jobs | Also `Read` on the dead-letter topic | Fetch |
/// | `peek` at other jobs | No more | Fetch |
/// | `set_paused` | No more | None |
/// | `redrive`, and `job` with [`JobAction::Redrive`] | Also `Read` on the dead-letter topic, and `Write` on the topics | Produce |
///
/// `ack_with` needs `Write` on the topics that it appends to. Creating the dead-letter topic needs `Create`, and raising its
/// size limit for a large job needs `AlterConfigs`. If either is denied after `build`, failed jobs stay in the queue, which
/// raises [`Alert::QueueProblem`](crate::Alert::QueueProblem).
///
/// # In a cluster
///
/// Every node can build the queue and use all its methods. The first one becomes the queue's *owner*, and the handles of the
/// others forward to it, each through a [session](#workers-on-other-hosts) on the cluster port. When the owner stops, another
/// node with a handle takes over. Calls wait for that within the node's request timeout, even a `take` with a shorter one.
///
/// A worker keeps its jobs when the queue moves. Its handle asks the next owner for them, and that reserves the jobs that were
/// running for 10 s. Only then does it deliver those of dead workers again. A job that was taken in the last 200 ms before the owner
/// crashed can be delivered again at once, unless `max_deliveries` is 1 and its worker is in another process. A delivery that has not reached its worker before the crash does not count, if that
/// worker comes back in time. An orderly stop first gives the jobs of other processes up to 5 s to finish, and
/// uses up no delivery.
///
/// A worker that reaches no owner for 15 s is [told to stop](Delivery::is_cancelled). A plain [`ack`](Delivery::ack) or a handler's
/// `Ok(())` still finishes its job, unless the worker has seen that signal or the job has died. A change whose response is lost with
/// the owner fails with [`Error::Timeout`], and may have taken effect. An ack is repeated instead.
///
/// A node that stays out of sync for 5 s, for example because its fsyncs hang, offers its queues to the others.
///
/// If the owner does not store a partition, a priority applies once the node has fetched the job, so a few other jobs
/// may run first.
///
/// The owner delivers jobs only while a quorum has confirmed it within the last 1.25 s. After a longer silence or a pause of its
/// process or machine, it first checks that no other node has taken over.
///
/// # Workers on other hosts
///
/// Pass the address of a listener to `Broker::connect`. Each `build` opens a *session* on
/// the broker, which holds the jobs of that handle and its clones. Heartbeats keep it alive, however long a handler
/// runs. In a cluster, any node forwards to the one that has the queue open. A take that finds jobs waits there for a
/// quorum, so that a node that is cut off delivers no job that was acked elsewhere. `take_batch` waits once for all its
/// jobs.
///
/// | Event | Effect |
/// |---|---|
/// | The client closes its broker | The jobs that it holds are released, and their deliveries do not count |
/// | The client dies, or the connection of its heartbeats breaks | Its jobs are delivered again as after a crash: within about a second, or after 15 s of silence. A job on its last delivery is reserved for another 10 s before it dies, in case the client comes back. If it was the queue's last worker in a cluster, the next one opens the queue as after a takeover |
/// | A job keeps crashing its worker | After a second crash, the interrupted jobs run one by one, and that `Broker::connect` gets no other job of the queue, for at most one visibility timeout. Other queues and processes do not wait, so a job that crashes the broker also interrupts theirs |
/// | The broker restarts, or the queue moves to another node | The handle raises [`Alert::QueueProblem`](crate::Alert::QueueProblem), opens a new session, and keeps its jobs as [on a node](#in-a-cluster). A standalone broker reserves none if its own process opens the queue before any remote worker has connected. Settling a job that another worker has got, other than with an ack, fails with [`Error::DeliveryExpired`] |
/// | The broker does not respond | The handle raises that alert. Calls fail with [`Error::Timeout`] after the request timeout, even a `take` with a shorter one. An ack that has timed out may have taken effect. A worker keeps trying |
/// | An application opens the queue on another node | The queue moves there, unless the application on any node already uses it |
///
/// One take returns about 4 MiB at most. A handle has two
/// to seven connections, each with a thread, and a node serves 10,000 handles, so clone a handle instead of building another.
/// Dropping the last clone blocks for a round trip, and for 5 s at most.
///
/// # On Apache Kafka
///
/// On a broker other than Headwater, a queue is the share group of its name, which needs Kafka 4.1. `take`, `ack`,
/// `ack_all`, `retry` and `reject` work, and `extend` with Kafka 4.2. The differences:
///
/// - The group's `share.*` settings give the lock duration and the delivery limit. `build` makes a new group start at
///   the first record and read only committed ones, which needs `AlterConfigs` on the group.
/// - A retried or dropped job returns at once, a rejected one is discarded, and job options have no effect. Every
///   delivery counts.
/// - Kafka 4.1 locks whole batches. The jobs beyond those that a take has asked for wait in the handle while their
///   locks run.
/// - `dead_letter`, and so the typed worker, `visibility_timeout`, `backoff`, `max_in_flight`, `retry_after`,
///   `release`, `ack_with`, `redrive`, `job`, `peek`, `set_paused` and `metrics` fail with [`Error::Unsupported`].
///   `metrics` reports one unfinished job and raises an alert.
/// - A denied topic fails one take and raises one alert. The handle then takes jobs from the queue's other topics.
#[derive(Clone)]
pub struct Queue {
    backend: Backend,
    _local: Option<LocalHandle>,
    taker: Arc<Taker>,
    /// Cached authorization to take jobs.
    pub(crate) permit: CachedAuthorization,
    /// A detached handle with the identity that has built this one. A queue does not keep its node running.
    pub(crate) broker: Broker,
}

/// What a handle in the broker's process holds, and the session of a remote handle does not.
#[derive(Clone)]
struct LocalHandle {
    /// Counts the handle in [`Shared::has_handles`].
    _count: Arc<()>,
    /// Keeps transactions timing out after the broker is dropped, so that an open one cannot block the workers for ever.
    /// The coordinator holds the broker's extensions, and those hold the sessions.
    _transaction_coordinator: Option<Arc<dyn TransactionCoordinator>>,
}

/// The place where a queue is open.
#[derive(Clone)]
enum Backend {
    Local(Arc<Shared>),
    /// In another process, or on whichever node of a cluster owns it.
    Elsewhere(Arc<dyn QueueElsewhere>),
}

impl Broker {
    /// Returns a builder for the work queue called `name`: see [`Queue`].
    pub fn queue(&self, name: &str) -> QueueBuilder {
        QueueBuilder::new(self.clone(), name)
    }
}

impl QueueBuilder {
    /// Opens the queue, or returns another handle if it is already open in this broker.
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] or [`Error::InvalidName`] for an invalid setting or name; [`Error::UnknownTopic`].
    /// - [`Error::GroupInUse`] if a consumer group with the queue's name has members.
    /// - [`Error::Timeout`] if no quorum or no owner responds within the request timeout.
    /// - [`Error::Denied`], [`Error::Closed`], and any error from opening a topic or the queue's changelog.
    pub fn build(self) -> Result<Queue> {
        self.caller().permit(self.needs(Access::Work))?;
        let settings = self.settings()?;
        let of_node = || self.broker.extension(NodeConnector::default).0.get().cloned();
        let Some(connector) = self.broker.role().service::<dyn QueueConnector>()?.or_else(of_node) else {
            return self.build_local();
        };
        let mut builder = self.clone();
        builder.broker = self.broker.without_services();
        self.handle(Backend::Elsewhere(connector.open(builder, settings)?), None)
    }

    pub(crate) fn build_local(&self) -> Result<Queue> {
        let shared = self.find_or_open()?;
        let local = LocalHandle {
            _count: Arc::clone(&shared.handles),
            _transaction_coordinator: shared.queue.context.transaction_coordinator(),
        };
        self.handle(Backend::Local(shared), Some(local))
    }

    fn handle(&self, backend: Backend, local: Option<LocalHandle>) -> Result<Queue> {
        let permit = self.caller().permit(self.needs(Access::Work))?;
        Ok(Queue { backend, _local: local, taker: Arc::default(), permit, broker: self.detached_broker() })
    }

    fn detached_broker(&self) -> Broker {
        self.broker.detached().for_caller(self.caller().clone())
    }

    /// Async version of [`build`](Self::build). If the future is cancelled, the queue may be opened and closed again.
    ///
    /// # Errors
    /// As [`build`](Self::build).
    pub async fn build_async(self) -> Result<Queue> {
        self.broker.registry().context().threads().unblock(move || self.build()).await
    }
}

impl Queue {
    /// Returns the queue's name.
    pub fn name(&self) -> &str {
        self.state().name()
    }

    /// Returns the state of the queue if it is open in this process.
    pub(crate) fn local(&self) -> Option<Arc<Shared>> {
        self.state().local()
    }

    fn state(&self) -> &dyn AnyQueue {
        match &self.backend {
            Backend::Local(shared) => shared,
            Backend::Elsewhere(queue) => &**queue,
        }
    }

    pub(crate) fn settings(&self) -> &Settings {
        match &self.backend {
            Backend::Local(shared) => &shared.settings,
            Backend::Elsewhere(queue) => queue.settings(),
        }
    }

    fn context(&self) -> &BrokerContext {
        self.broker.registry().context()
    }

    /// Lists a typed worker for as long as it lives.
    pub(crate) fn add_worker(&self, worker: Weak<WorkerStatus>) {
        self.state().add_worker(worker);
    }

    /// Waits for `time`, or until a local queue changes.
    async fn pause_async(&self, time: Duration) {
        self.state().pause_async(time).await;
    }

    /// Takes the next job, blocking for up to `timeout` if none is ready. Returns `None` on timeout.
    ///
    /// The call also blocks while every partition with unread jobs has reached
    /// [`max_in_flight`](QueueBuilder::max_in_flight).
    ///
    /// # Errors
    /// - [`Error::Closed`] once the broker is closed, also during the wait.
    /// - [`Error::Denied`] once the caller loses permission. Jobs that were already taken can still be finished.
    /// - [`Error::Damaged`] and other read errors; [`Error::Fenced`]; [`Error::Io`].
    /// - [`Error::StorageFull`] if a delivery or a dead letter cannot be written. It is returned only when no other job
    ///   can be delivered, and no job is lost.
    /// - [`Error::Timeout`] if a remote broker does not respond within its request timeout. The call waits for that even
    ///   if `timeout` is shorter.
    pub fn take(&self, timeout: Duration) -> Result<Option<Delivery>> {
        Ok(self.take_batch(1, timeout)?.pop())
    }

    /// Takes up to `max` ready jobs, blocking for up to `timeout` if none is ready. Each job is finished individually,
    /// or use [`ack_all`](Self::ack_all) to ack many with one fsync. Returns an empty list if `max` is 0. The jobs have at most
    /// 32 MiB in all, unless the first is larger.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub fn take_batch(&self, max: usize, timeout: Duration) -> Result<Vec<Delivery>> {
        self.take_until(Want::jobs(max, self.settings().visibility_timeout), Deadline::after(timeout), &[])
    }

    /// Takes the jobs for `want`. Blocks until there is one, `deadline` passes, or one of `stops` is used.
    pub(crate) fn take_until(&self, want: Want, deadline: Deadline, stops: &[&StopHandle]) -> Result<Vec<Delivery>> {
        let shared = match &self.backend {
            Backend::Local(shared) => shared,
            Backend::Elsewhere(queue) => return queue.take_until(self, want, deadline, stops),
        };
        let is_stopped = || stops.iter().any(|stop| stop.is_stopped());
        self.taker.note_take(shared);
        let mut idle = IdleTaker::new(shared, Wake::InTurn);
        while !is_stopped() {
            self.permit.check()?;
            let throttle = self.throttle_time(Access::Work)?;
            let jobs = if throttle.is_zero() { shared.take_now(want)? } else { Vec::new() };
            if !jobs.is_empty() || want.max == 0 || deadline.left().is_none() {
                return Ok(self.hand_out(shared, jobs));
            }
            if !throttle.is_zero() {
                idle.step_aside();
                pause(throttle.min(THROTTLE_CHECK).min(deadline.left().unwrap_or_default()), stops);
                continue;
            }
            let tick = shared.next_tick();
            let until_tick = tick.map_or(Deadline::never(), |tick| Deadline::after(shared.time_until(tick)));
            // Another worker may retry a job with an earlier deadline than `tick`.
            let is_earlier = || shared.next_tick().is_some_and(|next| tick.is_none_or(|tick| next < tick));
            let has_news = || shared.has_work() || is_earlier() || is_stopped();
            let mut waiting = idle.other_waits();
            waiting.extend(stops.iter().map(|stop| Waiting::new(stop.notifier())));
            idle.wait(&mut waiting, deadline.earlier(until_tick), has_news);
        }
        Ok(Vec::new())
    }

    /// Async version of [`take`](Self::take), without a timeout. It works with any runtime.
    ///
    /// Cancel-safe: a job is taken only when the future returns it. The thread `headwater-wake` wakes the task when a
    /// delayed job becomes due.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub async fn take_async(&self) -> Result<Delivery> {
        Ok(self.take_batch_async(1).await?.pop().expect("a take without a timeout returns a job"))
    }

    /// Async version of [`take_batch`](Self::take_batch), without a timeout. It waits for at least one job, unless `max`
    /// is 0. Cancel-safe: jobs are taken only when the future returns them.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub async fn take_batch_async(&self, max: usize) -> Result<Vec<Delivery>> {
        self.take_wanted_async(Want::jobs(max, self.settings().visibility_timeout), Wake::InTurn).await
    }

    /// Takes the jobs for `want`, and waits for at least one.
    pub(crate) async fn take_wanted_async(&self, want: Want, wake: Wake) -> Result<Vec<Delivery>> {
        let shared = match &self.backend {
            Backend::Local(shared) => shared,
            Backend::Elsewhere(queue) => return queue.take_async(self, want, wake).await,
        };
        self.taker.note_take(shared);
        let mut idle = IdleTaker::new(shared, wake);
        loop {
            self.permit.check()?;
            let throttle = self.throttle_time(Access::Work)?;
            if !throttle.is_zero() {
                idle.step_aside();
                shared.pause(throttle.min(THROTTLE_CHECK)).await;
                continue;
            }
            shared.threads().yield_to_receive().await;
            Self::until_durable(shared).await?;
            let jobs = shared.take_now_async(want).await?;
            if !jobs.is_empty() || want.max == 0 {
                charge_fetch();
                return Ok(self.hand_out(shared, jobs));
            }
            let mut waiting = idle.other_waits();
            let mut watched = None;
            poll_fn(|cx| {
                if watched.is_some() {
                    // Check again after any wake-up; that is cheap.
                    return Poll::Ready(());
                }
                watched = Some(idle.arm(&mut waiting, cx.waker()));
                shared.wake_at_next_tick();
                if shared.has_work() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    /// Returns how long this handle has to wait before its quotas admit `access`.
    ///
    /// # Errors
    /// [`Error::NoQuota`] if one of them is zero, or [`Error::Closed`] instead of a wait.
    pub(crate) fn throttle_time(&self, access: Access) -> Result<Duration> {
        let meter = |topic| access.meter(self.context(), self.broker.caller(), topic);
        let mut meters = self.settings().topics.iter().map_while(meter);
        meters.try_fold(Duration::ZERO, |longest, mut meter| {
            self.context().check_open()?;
            Ok(longest.max(meter.throttle_time()?))
        })
    }

    /// Charges the quota for `jobs`, and makes them deliveries.
    fn hand_out(&self, shared: &Arc<Shared>, jobs: Vec<shared::Job>) -> Vec<Delivery> {
        let deliver = |job: shared::Job| {
            Access::Work.charge(self.context(), self.broker.caller(), job.partition.topic().name(), job.taken.size());
            Delivery::new(shared, job)
        };
        jobs.into_iter().map(deliver).collect()
    }

    /// Waits asynchronously until the records that the queue will deliver next are on disk, so that taking a job
    /// afterwards does not block on an fsync.
    async fn until_durable(shared: &Shared) -> Result<()> {
        until_all_durable(&to_be_synced(&shared.partitions.active(), shared.visibility())).await
    }

    /// Returns the queue's current metrics. Takes time proportional to the number of jobs in its windows, and to the
    /// number of records that were sent since the last take. In a cluster, a job that another node has just sent may not count
    /// yet, but the queue's owner asks the partitions' leaders before it reports no unfinished job. That takes one request for each
    /// shard, and one for each partition that the owner does not store.
    ///
    /// A remote handle asks its broker, and a node the queue's owner, which blocks.
    ///
    /// # Errors
    /// [`Error::Closed`], or [`Error::TopicDeleted`] if all of the queue's topics are deleted. On a remote broker,
    /// [`Error::Timeout`] if it does not respond, or [`Error::Unsupported`] if it is not Headwater. On a node, [`Error::Timeout`] if no quorum confirms that the queue is empty.
    pub fn metrics(&self) -> Result<QueueMetrics> {
        self.state().metrics()
    }

    /// Async form of [`metrics`](Self::metrics).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn metrics_async(&self) -> Result<QueueMetrics> {
        self.context().threads().unblock_with(self, Self::metrics).await
    }
}

/// Blocks for `time`, or until one of `stops` is used.
pub(crate) fn pause(time: Duration, stops: &[&StopHandle]) {
    let notifiers = Vec::from_iter(stops.iter().map(|stop| stop.notifier()));
    wait_any(&notifiers, Deadline::after(time), || stops.iter().any(|stop| stop.is_stopped()).then_some(()));
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("name", &self.name()).field("settings", self.settings()).finish()
    }
}
