//! The state behind the handles of a queue that is open in another process.
//!
//! A take never waits on the broker. It asks for the jobs that are ready, and if there are none, it waits for a *watch*,
//! which has no effect on the queue. So only a take that is cancelled within its round trip can leave jobs behind. The
//! [next take](super::takes) gets those, or they are released.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedMap;
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::{Timed, Timer};
use crate::queue::builder::QueueBuilder;
use crate::queue::resume::JobsRef;
use crate::queue::shared::{Settings, Want};
use crate::ring::stop::StopHandle;
use crate::ring::wait_any;
use crate::worker_session::call::{Answer, Call, Pending, QueueLink, RemoteJob};
use crate::worker_session::takes::Takes;

/// How long the jobs of a cancelled take wait for the next take. Without that, a loop that cancels its takes within one
/// round trip would never get a job.
const ABANDONED_KEPT: Duration = Duration::from_millis(50);

pub(crate) struct RemoteQueue {
    pub(super) name: String,
    pub(super) settings: Settings,
    pub(super) context: Arc<BrokerContext>,
    pub(crate) link: Arc<dyn QueueLink>,
    /// The latest watch, which all waiting takes share. It is weak, so that the link can tell when none waits any more.
    watch: Mutex<Weak<Pending>>,
    /// The takes for each duration of the lock. Lock order: before the link's state and a `Pending`.
    takes: Mutex<SortedMap<Duration, Takes>>,
    /// Lock order: as `takes`.
    pub(super) unsynced_acks: Mutex<UnsyncedAcks>,
    timer: Timer,
    /// Keeps the broker connected.
    caller: Caller,
}

/// The acks in the background that may have no answer yet.
#[derive(Default)]
pub(super) struct UnsyncedAcks {
    /// Oldest first.
    pub(super) acks: VecDeque<(Arc<Pending>, JobsRef)>,
    /// The number of their jobs.
    pub(super) jobs: usize,
}

/// A call that waits for the answer to a take. Dropping it abandons the take.
struct Taking<'a> {
    queue: &'a Arc<RemoteQueue>,
    want: Want,
    pending: Arc<Pending>,
    /// Whether the take's lack of jobs says nothing about the present, for example because an earlier caller has started it.
    is_adopted: bool,
}

impl Taking<'_> {
    /// Returns the result once the answer has arrived. It is `Ok(None)` if the caller has to take again.
    fn answer(&self) -> Option<Result<Option<Vec<RemoteJob>>>> {
        if !self.pending.is_complete() {
            return None;
        }
        let jobs = self.queue.pop(self.queue.takes.lock().entry(self.want.lock).or_default(), self.want.max);
        Some(match self.pending.take()? {
            _ if !jobs.is_empty() => Ok(Some(jobs)),
            _ if self.is_adopted => Ok(None),
            // Other callers have got its jobs.
            Ok(Answer::Done) => Ok(None),
            answer => answer.map(|_| Some(Vec::new())),
        })
    }
}

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        let mut takes = self.queue.takes.lock();
        let takes = takes.entry(self.want.lock).or_default();
        takes.leave(&self.pending);
        self.queue.release_later(takes);
    }
}

impl Timed for RemoteQueue {
    /// Releases the jobs that no caller waits for.
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let mut all = self.takes.lock();
        // The lock keeps a new take from overtaking the releases.
        for surplus in all.values_mut().map(Takes::remove_surplus).filter(|jobs| !jobs.is_empty()) {
            self.link.give_back(surplus);
        }
        all.values().any(Takes::may_have_surplus).then(|| self.timer.due_in(ABANDONED_KEPT))
    }
}

/// The timer target that ends a [pause](RemoteQueue::pause).
struct Alarm(StopHandle);

impl Timed for Alarm {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.0.stop();
        None
    }
}

impl Drop for RemoteQueue {
    fn drop(&mut self) {
        // The caller keeps the connection until the link has closed.
        let (link, caller) = (Arc::clone(&self.link), std::mem::take(&mut self.caller));
        self.context.threads().finish_drop(move || {
            link.close();
            drop(caller);
        });
    }
}

impl RemoteQueue {
    pub(crate) fn new(builder: &QueueBuilder, settings: &Settings, link: Arc<dyn QueueLink>) -> Arc<Self> {
        let context = Arc::clone(builder.broker.registry().context());
        Arc::new(Self {
            name: builder.name.clone(),
            settings: settings.clone(),
            timer: context.timers.create("headwater-queue", &Clock::system()),
            context,
            link,
            watch: Mutex::default(),
            takes: Mutex::default(),
            unsynced_acks: Mutex::default(),
            caller: builder.caller().clone(),
        })
    }

    pub(super) fn start(&self, call: Call) -> Arc<Pending> {
        let pending = Pending::new();
        self.link.submit(vec![(call, Arc::clone(&pending))]);
        pending
    }

    /// Returns jobs that have already arrived, or else a take to wait for.
    fn start_take(self: &Arc<Self>, want: Want) -> ControlFlow<Vec<RemoteJob>, Taking<'_>> {
        let mut takes = self.takes.lock();
        let takes = takes.entry(want.lock).or_default();
        let jobs = self.pop(takes, want.max);
        if !jobs.is_empty() {
            self.release_later(takes);
            return ControlFlow::Break(jobs);
        }
        let (pending, is_adopted) = takes.join(want, |want| self.start(Call::Take(want)));
        ControlFlow::Continue(Taking { queue: self, want, pending, is_adopted })
    }

    /// Does [`Takes::pop`], and gives back the jobs that would overtake others.
    fn pop(&self, takes: &mut Takes, max: usize) -> Vec<RemoteJob> {
        let jobs = takes.pop(max);
        let overtaking = takes.remove_overtaking();
        if !overtaking.is_empty() {
            self.link.give_back(overtaking);
        }
        jobs
    }

    /// Submits a `call` that returns leased jobs to the queue. No take that was submitted before it gives any job to its caller.
    pub(super) fn return_leased(&self, call: Call) {
        let mut all = self.takes.lock();
        self.start(call);
        for takes in all.values_mut() {
            takes.note_return();
            self.pop(takes, 0);
        }
    }

    fn release_later(self: &Arc<Self>, takes: &Takes) {
        if takes.may_have_surplus() {
            self.timer.after(ABANDONED_KEPT, self);
        }
    }

    /// Returns a watch that is not complete yet, or has only just completed.
    fn watch(&self) -> Arc<Pending> {
        let mut latest = self.watch.lock();
        if let Some(watch) = latest.upgrade().filter(|watch| !watch.is_complete()) {
            return watch;
        }
        let watch = Pending::new();
        *latest = Arc::downgrade(&watch);
        drop(latest);
        self.link.submit(vec![(Call::Watch, Arc::clone(&watch))]);
        watch
    }

    /// Takes the jobs for `want`. Blocks until there is one, `deadline` passes, or one of `stops` is
    /// used. It waits for the broker's answer even after the deadline, so an outage cannot look like an empty queue.
    pub(super) fn take_until(
        self: &Arc<Self>,
        want: Want,
        deadline: Deadline,
        stops: &[&StopHandle],
    ) -> Result<Vec<RemoteJob>> {
        let is_stopped = || stops.iter().any(|stop| stop.is_stopped());
        let wait = |pending: &Pending, deadline| {
            let notifiers = Vec::from_iter(stops.iter().map(|stop| stop.notifier()).chain([&pending.arrived]));
            wait_any(&notifiers, deadline, || (pending.is_complete() || is_stopped()).then_some(())).is_some()
        };
        self.context.check_open()?;
        while want.max > 0 && !is_stopped() {
            let taking = match self.start_take(want) {
                ControlFlow::Break(jobs) => return Ok(jobs),
                ControlFlow::Continue(taking) => taking,
            };
            wait(&taking.pending, Deadline::never());
            let answer = taking.answer();
            drop(taking);
            let Some(jobs) = answer.transpose()?.flatten() else { continue };
            if !jobs.is_empty() || deadline.left().is_none() || !wait(&self.watch(), deadline) {
                return Ok(jobs);
            }
        }
        Ok(Vec::new())
    }

    /// Takes the jobs for `want`, and waits for at least one. Cancel-safe.
    pub(super) async fn take_async(self: &Arc<Self>, want: Want) -> Result<Vec<RemoteJob>> {
        self.context.check_open()?;
        if want.max == 0 {
            return Ok(Vec::new());
        }
        loop {
            let taking = match self.start_take(want) {
                ControlFlow::Break(jobs) => return Ok(jobs),
                ControlFlow::Continue(taking) => taking,
            };
            let answer = taking.pending.arrived.until(|| taking.answer()).await;
            drop(taking);
            match answer? {
                Some(jobs) if jobs.is_empty() => {
                    let watch = self.watch();
                    watch.arrived.until(|| watch.is_complete().then_some(())).await;
                }
                Some(jobs) => return Ok(jobs),
                None => {}
            }
        }
    }

    pub(super) fn redrive(&self, max: u64) -> Result<u64> {
        match self.start(Call::Redrive(max)).wait()? {
            Answer::Redriven(count) => Ok(count),
            _ => Err(Error::Unsupported { what: "the broker has not said how many jobs it has redriven".into() }),
        }
    }

    /// Asks the broker for the queue's metrics.
    pub(super) fn metrics(&self) -> Result<QueueMetrics> {
        match self.start(Call::Metrics).wait()? {
            Answer::Metrics(metrics) => Ok(*metrics),
            _ => Err(Error::Unsupported { what: "the broker has not sent the queue's metrics".into() }),
        }
    }

    /// Blocks until a node has the records that the queue's owner has just written to `topics` for this handle.
    pub(super) fn see_writes_to(&self, topics: &[TopicName]) {
        let entries = topics.iter().filter_map(|name| Some((name, self.context.meta.find(name)?)));
        self.context.knowledge.see_forwarded_write(entries.flat_map(|(name, entry)| {
            (0..entry.config.partitions).map(move |partition| ShardKey::of(name.as_str(), (entry.id, partition)))
        }));
    }

    /// Waits asynchronously for `time`.
    pub(super) async fn pause(&self, time: Duration) {
        pause_on(&self.timer, time).await;
    }
}

/// Waits asynchronously until `timer` has counted `time`.
pub(super) async fn pause_on(timer: &Timer, time: Duration) {
    let alarm = Arc::new(Alarm(StopHandle::new()));
    if timer.after(time, &alarm) {
        alarm.0.stopped().await;
    }
}
