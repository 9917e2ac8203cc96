//! The handle of a queue that is open elsewhere, or may move there. It runs each call on the direct handle of its follower.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::knowledge::{FRESHNESS_CHECK, Freshness};
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::types::{TopicId, TopicPartition};
use crate::platform::time::Deadline;
use crate::queue::access::Access;
use crate::queue::control::Redrive;
use crate::queue::delivery::{BoxFuture, Delivery};
use crate::queue::elsewhere::{AnyQueue, QueueElsewhere};
use crate::queue::idle_taker::Wake;
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::partition::records::Records;
use crate::queue::partition::state::Taken;
use crate::queue::resume::{JobRef, JobsRef};
use crate::queue::shared::{Settings, Shared, Want};
use crate::queue::store::job_record::JobRecord;
use crate::queue::{Queue, THROTTLE_CHECK, pause};
use crate::ring::stop::StopHandle;
use crate::wire::native::queue::HEARTBEAT_INTERVAL;
use crate::worker_session::acks::RemoteDelivery;
use crate::worker_session::call::RemoteJob;
use crate::worker_session::direct::{Direct, DirectDelivery};
use crate::worker_session::follower::{Follower, OwnerSearch};
use crate::worker_session::handle::RemoteQueue;
use crate::worker_session::held::{HeldJobs, Part};
use crate::worker_session::settle::RoutedJobs;

/// The interval at which a waiting take checks that its node still owns the queue.
const LOSS_CHECK: Duration = Duration::from_secs(1);
/// How long a node's take waits for a move that has begun just before its own timeout.
const MOVE_GRACE: Duration = Duration::from_secs(10);

pub(crate) struct Route {
    settings: Settings,
    follower: Arc<Follower>,
}

/// The result of a take on a direct handle.
enum Jobs {
    Local(Vec<Delivery>),
    Remote(Arc<RemoteQueue>, Vec<RemoteJob>),
}

impl Route {
    /// Blocks until `search` has found the owner of `queue`.
    ///
    /// # Errors
    /// As [`QueueBuilder::build`](crate::QueueBuilder::build).
    pub(crate) fn open(
        queue: &str,
        settings: Settings,
        search: Arc<dyn OwnerSearch>,
    ) -> Result<Arc<dyn QueueElsewhere>> {
        Ok(Arc::new(Self { settings, follower: Arc::new(Follower::open(queue, search)?) }))
    }

    fn context(&self) -> &BrokerContext {
        self.follower.search.context()
    }

    /// Returns the time at which a take gives up waiting for an owner. It has begun with the deadline `limit`, and may wait for
    /// jobs until `deadline`. A client fails after one request timeout of silence, because it may have the wrong address.
    fn patience(&self, limit: Deadline, deadline: Deadline) -> Deadline {
        let timeout = self.follower.search.request_timeout();
        let end = if self.context().knowledge.is_of_node() {
            deadline.later_by(timeout.min(MOVE_GRACE))
        } else {
            // A heartbeat that waits for jobs is no silence.
            Deadline::after(
                timeout.saturating_sub(self.follower.last().silence().saturating_sub(2 * HEARTBEAT_INTERVAL)),
            )
        };
        limit.max(end)
    }

    /// Makes the result of a take on `direct` deliveries. Returns `None` if that handle is lost, so the take has to be repeated.
    fn hand_out(
        &self,
        handle: &Queue,
        direct: &Arc<Direct>,
        taken: Result<Jobs>,
        lock: Duration,
    ) -> Result<Option<Vec<Delivery>>> {
        let jobs = match taken {
            Err(Error::GroupInUse { .. }) if direct.is_lost() => return Ok(None),
            Err(_) if direct.is_lost() && self.context().knowledge.is_of_node() => return Ok(None),
            taken => taken?,
        };
        let lock_ends = Deadline::after(lock);
        let jobs: Vec<_> = match jobs {
            Jobs::Local(jobs) => jobs.into_iter().map(|job| self.of_local(direct, job, lock_ends)).collect(),
            Jobs::Remote(remote, jobs) => {
                // The permissions and quotas of a node's handle apply here, and not on the queue's owner.
                if let Err(denied) = handle.permit.check() {
                    remote.link.give_back(jobs);
                    return Err(denied);
                }
                for job in &jobs {
                    Access::Work.charge(
                        self.context(),
                        handle.broker.caller(),
                        &job.partition.topic,
                        job.run.as_ref().map_or(job.record.size(), Records::size),
                    );
                }
                jobs.into_iter().map(|job| self.of_remote(direct, &remote, job, lock_ends)).collect()
            }
        };
        if !jobs.is_empty() {
            self.follower.hold(jobs.iter().map(|(origin, _)| &origin.jobs));
        }
        let is_lost = direct.is_lost();
        if is_lost {
            jobs.iter().for_each(|(origin, _)| self.follower.return_unseen(&origin.jobs));
        }
        let jobs = jobs.into_iter().map(|(origin, taken)| Delivery::from_elsewhere(Arc::new(origin), taken));
        if is_lost {
            // These jobs may have been finished elsewhere.
            jobs.for_each(Delivery::give_back);
            return Ok(None);
        }
        Ok(Some(jobs.collect()))
    }

    fn of_local(&self, direct: &Arc<Direct>, job: Delivery, lock_ends: Deadline) -> (RoutedJobs, Taken) {
        let mut job = job.untraced();
        let (taken, partition) = (job.lend(), job.topic_partition().clone());
        let jobs = self.jobs_ref(&partition, job.topic_id(), &taken);
        (self.origin(direct, DirectDelivery::Local(job), jobs, partition, &taken, lock_ends), taken)
    }

    fn of_remote(
        &self,
        direct: &Arc<Direct>,
        remote: &Arc<RemoteQueue>,
        job: RemoteJob,
        lock_ends: Deadline,
    ) -> (RoutedJobs, Taken) {
        let RemoteJob { key, partition, mut record, run, delivery, cancellation } = job;
        match &run {
            Some(run) => record = JobRecord::absent(run.offset(0)),
            None => record.detach(),
        }
        let (count, is_lease) = (run.as_ref().map_or(1, Records::len), run.is_some());
        let is_last = self.settings.delivery_limit().is_some_and(|max| delivery >= max);
        let taken = Taken { record, count, run, delivery, since: Duration::ZERO, is_last, is_lease, cancellation };
        // A client may remember a topic that has been replaced since.
        let topic = self.context().meta.find(&partition.topic).filter(|_| self.context().knowledge.is_of_node());
        let jobs = self.jobs_ref(&partition, topic.map(|entry| entry.id), &taken);
        let job = DirectDelivery::Remote(RemoteDelivery::new(remote, key, jobs));
        (self.origin(direct, job, jobs, partition, &taken, lock_ends), taken)
    }

    fn jobs_ref(&self, partition: &TopicPartition, topic_id: Option<TopicId>, taken: &Taken) -> JobsRef {
        let topic = self.settings.topics.iter().position(|topic| *topic == partition.topic);
        let record = taken.run.as_ref().map_or_else(|| taken.record.clone(), |run| run.get(run.len() - 1));
        let last = JobRef {
            topic: topic.expect("a handle gets only the jobs of its topics"),
            topic_id,
            partition: partition.partition,
            offset: record.offset(),
            checksum: Some(record.checksum()),
        };
        JobsRef { last, part: taken.is_lease.then(|| (taken.record.offset(), record.offset() + 1)) }
    }

    fn origin(
        &self,
        direct: &Arc<Direct>,
        job: DirectDelivery,
        jobs: JobsRef,
        partition: TopicPartition,
        taken: &Taken,
        lock_ends: Deadline,
    ) -> RoutedJobs {
        let all = Part { offsets: taken.id().offsets(), direct: Arc::clone(direct), delivery: Some(job) };
        let signal = taken.cancellation.clone().unwrap_or_default();
        RoutedJobs {
            jobs: Arc::new(HeldJobs::new(jobs, taken.delivery, signal, lock_ends, all)),
            follower: Arc::clone(&self.follower),
            partition,
            was_told: Arc::default(),
            gives_jobs_up: direct.remote().is_some_and(|remote| remote.link.gives_jobs_up()),
        }
    }

    /// Returns whether a take on `direct` that has just found no job shows that the queue is empty. `has_asked` says that an earlier
    /// call has returned `false` only because the take may have come just before this node's own records.
    fn is_surely_empty(&self, direct: &Direct, has_asked: &mut bool) -> Result<bool> {
        // An owner without a lease delivers no jobs, so it cannot tell that there are none.
        if direct.freshness() > Freshness::Stale || self.context().knowledge.lease().is_none() {
            *has_asked = false;
            return Ok(false);
        }
        if std::mem::replace(has_asked, true) {
            return Ok(true);
        }
        match self.follower.show_own_writes(direct) {
            Err(_) if direct.is_lost() => {
                *has_asked = false;
                Ok(false)
            }
            shown => Ok(!shown? && direct.shared().is_none()),
        }
    }
}

/// Takes jobs from `direct` like [`Queue::take_until`]. A local take returns early, so that the caller can check for a loss.
fn take(handle: &Queue, direct: &Direct, want: Want, deadline: Deadline, stops: &[&StopHandle]) -> Result<Jobs> {
    let remote = match direct {
        Direct::Local { queue, .. } => {
            return queue.take_until(want, deadline.earlier(Deadline::after(LOSS_CHECK)), stops).map(Jobs::Local);
        }
        Direct::Remote(remote) => Arc::clone(remote),
    };
    handle.permit.check()?;
    let throttle = handle.throttle_time(Access::Work)?;
    if throttle.is_zero() {
        return remote.take_until(want, deadline, stops).map(|jobs| Jobs::Remote(remote, jobs));
    }
    pause(throttle.min(THROTTLE_CHECK).min(deadline.left().unwrap_or_default()), stops);
    Ok(Jobs::Remote(remote, Vec::new()))
}

/// Takes jobs from `direct` like [`Queue::take_wanted_async`]. Returns none if that handle is lost.
async fn take_async(handle: &Queue, direct: &Direct, want: Want, wake: Wake) -> Result<Jobs> {
    match direct {
        Direct::Local { queue, shared } => {
            let lost = async {
                while !direct.is_lost() {
                    shared.pause(LOSS_CHECK).await;
                }
            };
            match select(pin!(queue.take_wanted_async(want, wake)), pin!(lost)).await {
                Either::Left((jobs, _)) => jobs.map(Jobs::Local),
                Either::Right(_) => Ok(Jobs::Local(Vec::new())),
            }
        }
        Direct::Remote(remote) => loop {
            handle.permit.check()?;
            match handle.throttle_time(Access::Work)? {
                Duration::ZERO => return Ok(Jobs::Remote(Arc::clone(remote), remote.take_async(want).await?)),
                throttle => remote.pause(throttle.min(THROTTLE_CHECK)).await,
            }
        },
    }
}

impl AnyQueue for Route {
    fn name(&self) -> &str {
        self.follower.queue()
    }

    fn local(&self) -> Option<Arc<Shared>> {
        self.follower.last().shared().cloned()
    }

    fn add_worker(&self, worker: Weak<WorkerStatus>) {
        self.follower.add_worker(worker);
    }

    fn pause_async(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.follower.pause_async(time))
    }

    fn bring_back(&self, _: &Queue, max: u64, how: Redrive) -> Result<u64> {
        self.follower.call(self.follower.deadline(), false, |direct| direct.bring_back(max, how))
    }

    fn metrics(&self) -> Result<QueueMetrics> {
        self.follower.call(self.follower.deadline(), true, Direct::metrics)
    }
}

impl QueueElsewhere for Route {
    fn settings(&self) -> &Settings {
        &self.settings
    }

    /// After `deadline`, it still waits for a queue that moves or a node that catches up, so that neither looks like an empty queue.
    fn take_until(
        &self,
        handle: &Queue,
        want: Want,
        deadline: Deadline,
        stops: &[&StopHandle],
    ) -> Result<Vec<Delivery>> {
        let (limit, mut has_asked) = (self.follower.deadline(), false);
        while !stops.iter().any(|stop| stop.is_stopped()) {
            let patience = self.patience(limit, deadline);
            let Some(direct) = self.follower.direct(patience, stops)? else { break };
            match self.hand_out(handle, &direct, take(handle, &direct, want, deadline, stops), want.lock)? {
                Some(jobs) if !jobs.is_empty() || want.max == 0 => return Ok(jobs),
                Some(_) if deadline.left().is_some() => continue,
                Some(_) if self.is_surely_empty(&direct, &mut has_asked)? => break,
                Some(_) if has_asked => continue,
                Some(_) => pause(FRESHNESS_CHECK, stops),
                None => has_asked = false,
            }
            if deadline.left().is_none() && limit.left().is_none() && patience.left().is_none() {
                return Err(self.follower.timed_out());
            }
        }
        Ok(Vec::new())
    }

    fn take_async<'a>(&'a self, handle: &'a Queue, want: Want, wake: Wake) -> BoxFuture<'a, Result<Vec<Delivery>>> {
        Box::pin(async move {
            let limit = self.follower.deadline();
            loop {
                let direct = self.follower.direct_async(self.patience(limit, Deadline::never())).await?;
                let taken = take_async(handle, &direct, want, wake).await;
                if let Some(jobs) = self.hand_out(handle, &direct, taken, want.lock)? {
                    return Ok(jobs);
                }
            }
        })
    }

    fn steer(&self, handle: &Queue, steering: Steering) -> Result<Vec<JobInfo>> {
        self.follower
            .call(self.follower.deadline(), steering.may_repeat(), |direct| direct.steer(handle, steering.clone()))
    }
}
