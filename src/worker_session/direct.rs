//! A handle to the present owner of a queue: a local one on the owner itself, and otherwise a link to another process.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::topic::knowledge::Freshness;
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::types::Offset;
use crate::queue::Queue;
use crate::queue::access::Access;
use crate::queue::control::Redrive;
use crate::queue::delivery::Delivery;
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::resume::{JobsRef, Resumed, Resumption};
use crate::queue::settlement::Settlement;
use crate::queue::shared::Shared;
use crate::queue::store::offers::TakeId;
use crate::ring::stop::StopHandle;
use crate::wire::native::queue::CALLS_MAX;
use crate::worker_session::acks::RemoteDelivery;
use crate::worker_session::call::{Answer, Call};
use crate::worker_session::handle::RemoteQueue;

pub(crate) enum Direct {
    Local { queue: Queue, shared: Arc<Shared> },
    Remote(Arc<RemoteQueue>),
}

/// A delivery that a direct handle has made.
pub(super) enum DirectDelivery {
    Local(Delivery),
    Remote(RemoteDelivery),
}

impl DirectDelivery {
    /// Applies `settlement`, and returns the delivery if it goes on. Blocks.
    pub(super) fn settle(self, settlement: Settlement) -> (Result<()>, Option<Self>) {
        match self {
            Self::Local(job) => {
                let (result, job) = job.settle(settlement);
                (result, job.map(Self::Local))
            }
            Self::Remote(job) => {
                let (result, job) = job.settle(settlement);
                (result, job.map(Self::Remote))
            }
        }
    }

    /// Returns a copy that can extend this delivery, and whose drop does not end it.
    pub(super) fn stand_in(&mut self) -> Self {
        match self {
            Self::Local(job) => Self::Local(job.stand_in()),
            Self::Remote(job) => Self::Remote(job.stand_in()),
        }
    }

    /// Drops or releases the job without blocking.
    pub(super) fn end(self, settlement: Settlement) {
        match self {
            Self::Local(job) => drop(job.settle(settlement)),
            Self::Remote(job) => job.end(settlement),
        }
    }

    pub(super) fn give_back(self) {
        self.end(Settlement::ReleaseInPlace);
    }

    pub(super) fn offsets(&self) -> Range<Offset> {
        match self {
            Self::Local(jobs) => jobs.offsets(),
            Self::Remote(jobs) => jobs.offsets(),
        }
    }

    /// Removes and returns the jobs of `delivery` from `offset` on.
    pub(super) fn split_off(delivery: &mut Option<Self>, offset: Offset) -> Option<Self> {
        match delivery.as_mut()? {
            jobs if offset >= jobs.offsets().end => None,
            jobs if offset <= jobs.offsets().start => delivery.take(),
            Self::Local(jobs) => Some(Self::Local(jobs.split_off(offset))),
            Self::Remote(jobs) => Some(Self::Remote(jobs.split_off(offset))),
        }
    }
}

/// Separates the deliveries of one direct handle by their kind, so one of the lists is empty.
fn by_kind(jobs: Vec<DirectDelivery>) -> (Vec<Delivery>, Vec<RemoteDelivery>) {
    let (mut local, mut remote) = (Vec::new(), Vec::new());
    for job in jobs {
        match job {
            DirectDelivery::Local(job) => local.push(job),
            DirectDelivery::Remote(job) => remote.push(job),
        }
    }
    (local, remote)
}

impl Direct {
    /// Wraps a handle of the node that owns the queue.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn local(queue: Queue) -> Self {
        Self::Local { shared: queue.local().expect("the handle is local"), queue }
    }

    pub(super) fn shared(&self) -> Option<&Arc<Shared>> {
        if let Self::Local { shared, .. } = self { Some(shared) } else { None }
    }

    pub(super) fn remote(&self) -> Option<&Arc<RemoteQueue>> {
        if let Self::Remote(remote) = self { Some(remote) } else { None }
    }

    /// Returns whether the queue may have another owner by now, or has forgotten this handle.
    pub(super) fn is_lost(&self) -> bool {
        match self {
            Self::Local { shared, .. } => shared.queue.is_lost(),
            Self::Remote(remote) => remote.link.is_lost(),
        }
    }

    /// Blocks until `settlement`, which has just succeeded, would survive a takeover. In a session, the owner does the waiting.
    pub(super) fn wait_for_quorum(&self, settlement: &Settlement) -> Result<()> {
        let Some(shared) = self.shared() else { return Ok(()) };
        shared.end_to_replicate(settlement).map_or(Ok(()), |end| shared.wait_for(end))
    }

    /// Returns how current the handle's view of its jobs is. In a session, the owner does the waiting.
    pub(super) fn freshness(&self) -> Freshness {
        self.shared().map_or(Freshness::Current, |shared| shared.freshness())
    }

    pub(super) fn add_worker(&self, worker: Weak<WorkerStatus>) {
        match self {
            Self::Local { queue, .. } => queue.add_worker(worker),
            Self::Remote(remote) => remote.link.add_worker(worker),
        }
    }

    /// Runs `steering`. In another process, the quota of a node's `handle` applies here.
    pub(super) fn steer(&self, handle: &Queue, steering: Steering) -> Result<Vec<JobInfo>> {
        match (self, steering) {
            (Self::Local { queue, .. }, Steering::Job(key, action)) => queue.job(key, action).map(Vec::from_iter),
            (Self::Local { queue, .. }, Steering::Peek(filter)) => queue.peek(filter),
            (Self::Local { queue, .. }, Steering::SetPaused(is_paused)) => {
                queue.set_paused(is_paused).map(|()| Vec::new())
            }
            (_, Steering::RedriveAsNew(..)) => unreachable!("a redrive returns a count"),
            (Self::Remote(remote), steering) => {
                let access = match &steering {
                    Steering::Job(_, action) => Access::of_action(*action)[0],
                    Steering::Peek(filter) => Access::of_peek(filter.state),
                    Steering::SetPaused(_) | Steering::RedriveAsNew(..) => Access::Pause,
                };
                handle.wait_for_quota(access)?;
                remote.link.steer(steering).inspect(|jobs| handle.charge(access, jobs))
            }
        }
    }

    pub(super) fn bring_back(&self, max: u64, how: Redrive) -> Result<u64> {
        match (self, how) {
            (Self::Local { queue, .. }, _) => queue.bring_back(max, how),
            (Self::Remote(remote), Redrive::InPlace) => remote.redrive(max),
            (Self::Remote(remote), Redrive::AsNew) => {
                remote.link.redrive_as_new(max).inspect(|_| remote.see_writes_to(&remote.settings.topics))
            }
        }
    }

    pub(super) fn metrics(&self) -> Result<QueueMetrics> {
        match self {
            Self::Local { queue, .. } => queue.metrics(),
            Self::Remote(remote) => remote.metrics(),
        }
    }

    /// Acks deliveries of this handle, and returns the first error. Blocks. See [`RemoteQueue::ack`] for `may_defer`.
    pub(super) fn ack(&self, jobs: Vec<DirectDelivery>, may_defer: bool) -> Result<()> {
        let (local, remote_jobs) = by_kind(jobs);
        match self {
            Self::Local { queue, .. } => queue.ack_all(local),
            Self::Remote(remote) => remote.ack(remote_jobs, may_defer),
        }
    }

    /// Async form of [`ack`](Self::ack).
    pub(super) async fn ack_async(&self, jobs: Vec<DirectDelivery>, may_defer: bool) -> Result<()> {
        let (local, remote_jobs) = by_kind(jobs);
        match self {
            Self::Local { queue, .. } => queue.ack_all_async(local).await,
            Self::Remote(remote) => remote.ack_async(remote_jobs, may_defer).await,
        }
    }

    pub(super) fn unconfirmed_acks(&self) -> Vec<JobsRef> {
        self.remote().map(|remote| remote.unconfirmed_acks()).unwrap_or_default()
    }

    pub(super) fn missed_take(&self) -> Option<TakeId> {
        self.remote()?.link.missed_take()
    }

    /// Takes back the deliveries of an earlier direct handle's missed take. Blocks.
    pub(super) fn undo_take(&self, take: TakeId) -> Result<()> {
        match self {
            Self::Local { shared, .. } => shared.undo_take(take),
            Self::Remote(remote) => remote.start(Call::UndoTake(take)).wait().map(drop),
        }
    }

    /// Holds or acks jobs that an earlier direct handle has delivered. Blocks.
    pub(super) fn resume(&self, requests: &[(Resumption, StopHandle)]) -> Result<Vec<Resumed<DirectDelivery>>> {
        let remote = match self {
            Self::Local { shared, .. } => {
                let untraced = |job: Delivery| DirectDelivery::Local(job.untraced());
                let results = shared.resume(&shared.isolation, requests)?;
                return Ok(results.into_iter().map(|result| result.map(untraced)).collect());
            }
            Self::Remote(remote) if remote.link.can_resume() => remote,
            Self::Remote(_) => return Ok(requests.iter().map(|_| Resumed::Gone).collect()),
        };
        let mut all = Vec::new();
        for requests in requests.chunks(CALLS_MAX) {
            let Answer::Resumed(results) = remote.start(Call::Resume(requests.to_vec())).wait()? else {
                return Err(Error::Unsupported { what: "the broker has not said which jobs it has resumed".into() });
            };
            for (result, (request, _)) in results.into_iter().zip(requests) {
                all.push(result.map(|key| DirectDelivery::Remote(RemoteDelivery::new(remote, key, request.jobs()))));
            }
        }
        Ok(all)
    }

    /// Returns for how long the owner has not confirmed this handle.
    pub(super) fn silence(&self) -> Duration {
        self.remote().map_or(Duration::ZERO, |remote| remote.link.silence())
    }
}
