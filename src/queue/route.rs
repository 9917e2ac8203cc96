//! The handle of a queue on a node of a cluster, which follows the queue from owner to owner.
//!
//! The *owner* is the one node that has the queue open. A route holds a *direct* handle: a local one on the owner, and otherwise a
//! session with it. When that handle is lost, the next call replaces it. The first node to reserve the queue's group is the next
//! owner.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};

use crate::alert::Alert;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::partition::replication::Capability;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::knowledge::{FRESHNESS_CHECK, Freshness};
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicIdPartition};
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::Timer;
use crate::queue::builder::{QueueBuilder, QueueRegistry};
use crate::queue::delivery::{AckRoute, Delivery};
use crate::queue::idle_taker::Wake;
use crate::queue::open_queue::WorkerStatus;
use crate::queue::remote::call::{Answer, Call, QueueForwarder};
use crate::queue::remote::handle::pause_on;
use crate::queue::shared::Settings;
use crate::queue::store::state_store::Table;
use crate::queue::{Backend, Queue};
use crate::ring::wait_any;

/// The interval at which a waiting take checks that its node still owns the queue.
const LOSS_CHECK: Duration = Duration::from_secs(1);
/// The pause between two attempts to find or become the owner.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a take waits for a move that has begun just before its own timeout.
const MOVE_GRACE: Duration = Duration::from_secs(10);

pub(crate) struct Route {
    pub(super) search: OwnerSearch,
    /// No other lock is taken and no handle is dropped while this one is held.
    direct: Mutex<Arc<Queue>>,
    /// Held while the direct handle is replaced.
    outage: Mutex<Outage>,
    /// The typed workers, which each new owner has to list. Lock order: before `direct`.
    workers: Mutex<Vec<Weak<WorkerStatus>>>,
    /// The [write mark](QueueForwarder::write_mark) up to which the owner is known to have this node's records.
    shown_writes: AtomicU64,
    /// Runs in real time, also after the broker is closed.
    timer: Timer,
}

/// What the alerts have said since the direct handle was lost.
#[derive(Default)]
struct Outage {
    is_loss_reported: bool,
    reported_kind: Option<&'static str>,
}

/// What a node needs to get a direct handle.
pub(super) struct OwnerSearch {
    /// Its broker is detached, because a queue does not keep its node running.
    pub(super) builder: QueueBuilder,
    pub(super) settings: Settings,
    pub(super) forwarder: Arc<dyn QueueForwarder>,
}

/// The reason why an attempt has given no handle.
enum Miss {
    /// The queue is on its way to another owner, or there is no quorum.
    NotYet(Error),
    Refused(Error),
}

impl From<Error> for Miss {
    fn from(error: Error) -> Self {
        if may_be_moving(&error) { Self::NotYet(error) } else { Self::Refused(error) }
    }
}

fn may_be_moving(error: &Error) -> bool {
    matches!(
        error,
        Error::GroupInUse { .. } | Error::Evicted { .. } | Error::NotCoordinator { .. } | Error::Timeout { .. }
    )
}

impl OwnerSearch {
    fn context(&self) -> &BrokerContext {
        self.builder.broker.registry().context()
    }

    /// Makes one attempt to open the queue here, or else to reach its owner. Blocks.
    fn attempt(&self) -> Result<Queue, Miss> {
        let QueueBuilder { broker, name, .. } = &self.builder;
        let (registry, in_use) =
            (broker.extension(QueueRegistry::default), || Error::GroupInUse { group: name.clone() });
        registry.check_open(self.context())?;
        // The group is free for a moment after each change of coordinator, which must not cost the owner its queue.
        let has_owner = registry.open_table(name).is_none()
            && Table::exists(broker.registry(), name)
            && self.forwarder.is_open_elsewhere(name);
        if !has_owner {
            match self.builder.build_local() {
                Err(Error::GroupInUse { .. }) => {}
                built => return Ok(built?),
            }
        }
        if !broker.role().is_full_node() && broker.all_groups().request_handover(name) {
            return Err(Miss::NotYet(in_use()));
        }
        if !self.builder.may_forward || !self.forwarder.is_supported() {
            return Err(Miss::Refused(in_use()));
        }
        match self.forwarder.open(broker, name, &self.settings) {
            Ok(link) => {
                let queue = self.builder.build_linked(link)?;
                // Steering is authorized on this node, which has to know the queue's topics.
                self.context().knowledge.catch_up_if_connected([ShardKey::METADATA])?;
                Ok(queue)
            }
            Err(Error::Timeout { .. }) => match broker.all_groups().ask(GroupAdminRequest::Describe(name.clone()))? {
                GroupAdminResponse::Described { live: Some(_), .. } => Err(Miss::Refused(in_use())),
                _ => Err(Miss::NotYet(in_use())),
            },
            Err(error) => Err(error.into()),
        }
    }
}

impl Route {
    /// Blocks until the queue is open on this node or another.
    ///
    /// # Errors
    /// As [`QueueBuilder::build`].
    pub(super) fn open(search: OwnerSearch) -> Result<Arc<Self>> {
        let deadline = search.context().knowledge.deadline();
        let direct = loop {
            match search.attempt() {
                Ok(queue) => break queue,
                Err(Miss::NotYet(_)) if deadline.left().is_some() => pause(RETRY_DELAY, &[]),
                Err(Miss::NotYet(error) | Miss::Refused(error)) => return Err(error),
            }
        };
        Ok(Arc::new(Self {
            search,
            direct: Mutex::new(Arc::new(direct)),
            outage: Mutex::default(),
            workers: Mutex::default(),
            shown_writes: AtomicU64::new(0),
            timer: Timer::new("headwater-queue", &Clock::system(), Threads::ALLOWED),
        }))
    }

    /// Returns the last direct handle, which may be lost.
    pub(super) fn last(&self) -> Arc<Queue> {
        Arc::clone(&self.direct.lock())
    }

    /// Returns the direct handle. If it is lost, this blocks for one attempt to replace it.
    fn direct(&self) -> Result<Arc<Queue>, Miss> {
        let queue = self.last();
        if !queue.is_lost() {
            return Ok(queue);
        }
        self.search.context().check_open()?;
        // Without a quorum, each caller that queued for the lock would add a request timeout.
        let mut outage = self.outage.try_lock().ok_or_else(|| self.timed_out())?;
        let lost = self.last();
        if !lost.is_lost() {
            return Ok(lost);
        }
        if let Backend::Local(shared) = &lost.backend
            && !std::mem::replace(&mut outage.is_loss_reported, true)
        {
            self.report("this node has lost the queue, and is opening it again".into());
            // The jobs that still run would keep the queue's name reserved.
            shared.queue.give_up();
        }
        let connected = self.search.context().knowledge.check_connected().map_err(Miss::from);
        let queue = Arc::new(connected.and_then(|()| self.search.attempt()).inspect_err(|miss| match miss {
            Miss::NotYet(Error::GroupInUse { .. }) | Miss::Refused(_) => {}
            Miss::NotYet(error) if outage.reported_kind.replace(error.kind()) == Some(error.kind()) => {}
            Miss::NotYet(error) => {
                self.report(format!("this node cannot open the queue again, and keeps trying: {error}"))
            }
        })?);
        *outage = Outage::default();
        let workers = self.workers.lock();
        workers.iter().for_each(|worker| queue.add_worker(worker.clone()));
        *self.direct.lock() = Arc::clone(&queue);
        Ok(queue)
    }

    pub(super) fn report(&self, problem: String) {
        self.search.context().alerts.raise(Alert::QueueProblem { queue: self.search.builder.name.clone(), problem });
    }

    fn timed_out(&self) -> Error {
        let way_out = "try again, and check that a majority of the cluster's nodes is running and reachable";
        Error::Timeout {
            what: "waiting for the queue's node",
            after: self.search.context().knowledge.request_timeout(),
            way_out,
        }
    }

    pub(super) fn add_worker(&self, worker: Weak<WorkerStatus>) {
        let mut workers = self.workers.lock();
        workers.retain(|worker| worker.strong_count() > 0);
        workers.push(worker.clone());
        self.last().add_worker(worker);
    }

    /// Runs `call` on a direct handle that is current. If the queue moves during the call, runs it again if it `may_repeat`.
    pub(crate) fn call<R>(&self, may_repeat: bool, call: impl Fn(&Queue) -> Result<R>) -> Result<R> {
        self.call_until(self.search.context().knowledge.deadline(), may_repeat, call)
    }

    fn call_until<R>(&self, deadline: Deadline, may_repeat: bool, call: impl Fn(&Queue) -> Result<R>) -> Result<R> {
        loop {
            let ready = self.direct().and_then(|queue| Ok(self.show_own_writes(&queue).map(|_| queue)?));
            match ready {
                Ok(queue) if queue.freshness() == Freshness::CatchingUp => pause(FRESHNESS_CHECK, &[]),
                Ok(queue) => match call(&queue) {
                    // With this error, the call has found no owner.
                    Err(Error::GroupInUse { .. }) => pause(RETRY_DELAY, &[]),
                    Err(error) if may_repeat && may_be_moving(&error) && deadline.left().is_some() => {
                        pause(RETRY_DELAY, &[])
                    }
                    result => return result,
                },
                Err(Miss::NotYet(_)) => pause(RETRY_DELAY, &[]),
                Err(Miss::Refused(error)) => return Err(error),
            }
            deadline.left().ok_or_else(|| self.timed_out())?;
        }
    }

    /// Blocks until another node that owns the queue has the records that this one has sent. Returns whether it had to ask.
    fn show_own_writes(&self, queue: &Queue) -> Result<bool> {
        let Backend::Remote(remote) = &queue.backend else { return Ok(false) };
        let mark = self.search.forwarder.write_mark() + self.search.context().knowledge.forwarded_writes();
        // Relaxed: an outdated value only repeats the request.
        if mark <= self.shown_writes.load(Ordering::Relaxed) || !self.is_upgraded() {
            return Ok(false);
        }
        remote.start(Call::CatchUp).wait()?;
        self.shown_writes.fetch_max(mark, Ordering::Relaxed); // Relaxed: as above.
        Ok(true)
    }

    /// Returns whether the owner knows the calls that only nodes make.
    fn is_upgraded(&self) -> bool {
        self.search.context().role().supports(Capability::ForwardedQueues) != Some(false)
    }

    /// Does [`Queue::take_until`]. After `deadline`, it still waits for a queue that moves or a node that catches up, so that
    /// neither looks like an empty queue.
    pub(super) fn take_until(
        self: &Arc<Self>,
        max: usize,
        lock: Duration,
        deadline: Deadline,
        stops: &[&StopHandle],
    ) -> Result<Vec<Delivery>> {
        let knowledge = &self.search.context().knowledge;
        let (limit, mut grace, mut was_current) = (knowledge.deadline(), None, false);
        while !stops.iter().any(|stop| stop.is_stopped()) {
            let delay = match self.direct() {
                Ok(queue) => {
                    let is_local = matches!(queue.backend, Backend::Local(_));
                    let until = if is_local { deadline.earlier(Deadline::after(LOSS_CHECK)) } else { deadline };
                    let taken = queue.take_until(max, lock, until, stops).and_then(|jobs| {
                        let is_last = jobs.is_empty() && deadline.left().is_none();
                        let must_repeat = is_last && !was_current && (is_local || self.show_own_writes(&queue)?);
                        Ok((jobs, is_last, must_repeat))
                    });
                    match taken {
                        // The jobs of a lost queue may have been finished elsewhere.
                        _ if queue.is_lost() => Duration::ZERO,
                        Err(error) => return Err(error),
                        Ok((jobs, ..)) if !jobs.is_empty() || max == 0 => return Ok(self.hand_out(jobs)),
                        Ok((_, false, _)) => continue,
                        // An owner without a lease delivers no jobs, so it cannot tell that there are none.
                        Ok(_) if queue.freshness() > Freshness::Stale || knowledge.lease().is_none() => FRESHNESS_CHECK,
                        Ok((_, _, false)) => break,
                        // The take may have come just before the records.
                        Ok(_) => {
                            was_current = true;
                            continue;
                        }
                    }
                }
                Err(Miss::NotYet(_)) => RETRY_DELAY,
                Err(Miss::Refused(error)) => return Err(error),
            };
            was_current = false;
            if deadline.left().is_none() {
                let grace = grace.get_or_insert_with(|| knowledge.deadline().earlier(Deadline::after(MOVE_GRACE)));
                limit.max(*grace).left().ok_or_else(|| self.timed_out())?;
            }
            pause(delay, stops);
        }
        Ok(Vec::new())
    }

    /// Does [`Queue::take_locked_async`].
    pub(super) async fn take_async(self: &Arc<Self>, max: usize, lock: Duration, wake: Wake) -> Result<Vec<Delivery>> {
        loop {
            let queue = self.last();
            if queue.is_lost() {
                match Threads::ALLOWED.unblock_with(self, |route| route.direct().map(drop)).await {
                    Ok(()) => {}
                    Err(Miss::NotYet(_)) => self.pause_async(RETRY_DELAY).await,
                    Err(Miss::Refused(error)) => return Err(error),
                }
                continue;
            }
            let lost = async {
                // A take in a session ends with it.
                let Backend::Local(shared) = &queue.backend else { return std::future::pending().await };
                while !queue.is_lost() {
                    shared.pause(LOSS_CHECK).await;
                }
            };
            if let Either::Left((taken, _)) = select(pin!(queue.take_directly_async(max, lock, wake)), pin!(lost)).await
                && !queue.is_lost()
            {
                return taken.map(|jobs| self.hand_out(jobs));
            }
        }
    }

    pub(super) async fn pause_async(&self, time: Duration) {
        pause_on(&self.timer, time).await;
    }

    fn hand_out(self: &Arc<Self>, mut jobs: Vec<Delivery>) -> Vec<Delivery> {
        jobs.iter_mut().for_each(|job| job.set_route(Arc::clone(self) as _));
        jobs
    }
}

impl AckRoute for Route {
    fn ack_moved(&self, place: TopicIdPartition, offset: Offset, deadline: Deadline) -> Result<bool> {
        deadline.left().ok_or_else(|| self.timed_out())?;
        self.call_until(deadline, true, |queue| match &queue.backend {
            Backend::Local(shared) => shared.ack_moved(place, offset),
            Backend::Remote(remote) if self.is_upgraded() => {
                remote.start(Call::AckMoved(place, offset)).wait().map(|answer| matches!(answer, Answer::Done))
            }
            Backend::Remote(_) | Backend::Routed(_) => Ok(false),
        })
    }
}

impl Queue {
    /// Returns whether this is a direct handle whose queue may have another owner by now.
    fn is_lost(&self) -> bool {
        match &self.backend {
            Backend::Local(shared) => shared.queue.is_lost(),
            Backend::Remote(remote) => remote.link.is_lost(),
            Backend::Routed(_) => false,
        }
    }

    /// Returns how current the handle's view of its jobs is. In a session, the owner does the waiting.
    fn freshness(&self) -> Freshness {
        if let Backend::Local(shared) = &self.backend { shared.freshness() } else { Freshness::Current }
    }

    /// Returns the route of a handle on a node.
    pub(crate) fn route(&self) -> Option<&Route> {
        if let Backend::Routed(route) = &self.backend { Some(route) } else { None }
    }
}

/// Blocks for `time`, or until one of `stops` is used.
pub(super) fn pause(time: Duration, stops: &[&StopHandle]) {
    let notifiers = Vec::from_iter(stops.iter().map(|stop| stop.notifier()));
    wait_any(&notifiers, Deadline::after(time), || stops.iter().any(|stop| stop.is_stopped()).then_some(()));
}
