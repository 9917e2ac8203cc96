//! The state behind the handles of a queue that is open in another process.
//!
//! A take never waits on the broker. It asks for the jobs that are ready, and if there are none, it waits for a *watch*,
//! which has no effect on the queue. So only a take that is cancelled within its round trip can leave jobs behind. The
//! next take gets those, or they are released. It also gets those of a stream that has not been polled again.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::auth::caller::Caller;
use crate::broker::topic::context::BrokerContext;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::{Timed, Timer};
use crate::queue::idle_taker::Wake;
use crate::queue::metrics::QueueMetrics;
use crate::queue::remote::call::{Answer, Call, DeliveryKey, Pending, QueueLink, RemoteJob, Settlement};
use crate::queue::shared::Settings;
use crate::ring::wait_any;

/// How long the jobs of a cancelled take wait for the next take. Without that, a loop that cancels its takes within one
/// round trip would never get a job.
const ABANDONED_KEPT: Duration = Duration::from_millis(50);

pub(crate) struct RemoteQueue {
    pub(in crate::queue) name: String,
    pub(in crate::queue) settings: Settings,
    pub(in crate::queue) context: Arc<BrokerContext>,
    pub(crate) link: Arc<dyn QueueLink>,
    /// The latest watch, which all waiting takes share. It is weak, so that the link can tell when none waits any more.
    watch: Mutex<Weak<Pending>>,
    /// The takes whose callers have gone. Lock order: before the link's state and a `Pending`.
    abandoned: Mutex<Vec<StartedTake>>,
    /// The takes for which streams wait, and which any other take can adopt. No other lock is taken while this one is held.
    lent: Mutex<Vec<StartedTake>>,
    /// The latest acks in the background, for which no call has had to wait. Lock order: as `abandoned`.
    unsynced_acks: Mutex<VecDeque<SentAck>>,
    /// The last metrics that the broker has sent.
    pub(in crate::queue) metrics: Mutex<QueueMetrics>,
    timer: Timer,
    /// Keeps the broker connected.
    caller: Caller,
}

struct StartedTake {
    lock: Duration,
    pending: Arc<Pending>,
}

/// A take in flight. Dropping it before it has returned its answer abandons it.
struct Taking<'a> {
    queue: &'a Arc<RemoteQueue>,
    take: Option<StartedTake>,
    max: usize,
    /// Whether an earlier caller has started the take, so that its lack of jobs says nothing about the present.
    is_adopted: bool,
}

impl Taking<'_> {
    /// Returns the answer once it has arrived. It is `Ok(None)` if the caller has to take again.
    fn answer(&mut self) -> Option<Result<Option<Vec<RemoteJob>>>> {
        let answer = self.take.as_ref()?.pending.take()?;
        let take = self.take.take()?;
        Some(match answer {
            Ok(Answer::Jobs(mut jobs)) if !jobs.is_empty() => {
                // An earlier caller may have asked for more. The next take gets the rest, so that no later job overtakes it.
                if jobs.len() > self.max {
                    take.pending.complete(Ok(Answer::Jobs(jobs.split_off(self.max))));
                    self.queue.abandoned.lock().insert(0, take);
                    self.queue.timer.after(ABANDONED_KEPT, self.queue);
                }
                Ok(Some(jobs))
            }
            _ if self.is_adopted => Ok(None),
            answer => answer.map(|_| Some(Vec::new())),
        })
    }
}

impl Taking<'_> {
    /// Waits for the answer on behalf of a stream, which may not be polled again for long. Another take can adopt this one
    /// meanwhile, so that no later job overtakes its jobs. Returns whether it is still this stream's.
    async fn lend_until_answered(&mut self, pending: &Arc<Pending>) -> bool {
        /// Takes the take back, also if the stream is dropped.
        struct Loan<'a, 'q>(&'a mut Taking<'q>, &'a Arc<Pending>);

        impl Drop for Loan<'_, '_> {
            fn drop(&mut self) {
                self.0.take = self.0.queue.lent.lock().extract_if(.., |take| Arc::ptr_eq(&take.pending, self.1)).next();
            }
        }

        let queue = self.queue;
        queue.lent.lock().extend(self.take.take());
        let loan = Loan(self, pending);
        let is_lent = || queue.lent.lock().iter().any(|take| Arc::ptr_eq(&take.pending, pending));
        pending.arrived.until(|| (pending.is_complete() || !is_lent()).then_some(())).await;
        drop(loan);
        self.take.is_some()
    }
}

/// An ack that has been submitted.
pub(in crate::queue) struct SentAck {
    pending: Arc<Pending>,
    partition: TopicPartition,
    offset: Offset,
}

impl SentAck {
    pub(in crate::queue) fn wait(self, queue: &RemoteQueue) -> Result<()> {
        queue.outcome(self.pending.wait(), &self.partition, self.offset)
    }

    pub(in crate::queue) async fn until_answered(self, queue: &RemoteQueue) -> Result<()> {
        queue.outcome(self.pending.until_answered().await, &self.partition, self.offset)
    }
}

impl Drop for Taking<'_> {
    fn drop(&mut self) {
        if let Some(take) = self.take.take() {
            self.queue.abandoned.lock().push(take);
            self.queue.timer.after(ABANDONED_KEPT, self.queue);
        }
    }
}

impl Timed for RemoteQueue {
    /// Releases the jobs of abandoned takes.
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let mut abandoned = self.abandoned.lock();
        // The lock keeps a new take from overtaking the releases.
        for take in abandoned.extract_if(.., |take| take.pending.is_complete()) {
            if let Some(Ok(Answer::Jobs(jobs))) = take.pending.take() {
                self.link.give_back(jobs);
            }
        }
        (!abandoned.is_empty()).then(|| self.timer.due_in(ABANDONED_KEPT))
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
    pub(in crate::queue) fn new(
        name: String,
        settings: Settings,
        context: Arc<BrokerContext>,
        link: Arc<dyn QueueLink>,
        caller: Caller,
    ) -> Self {
        let timer = context.timers.create("headwater-queue", &Clock::system());
        let (watch, abandoned, lent, unsynced_acks, metrics) = Default::default();
        Self { name, settings, context, link, watch, abandoned, lent, unsynced_acks, metrics, timer, caller }
    }

    pub(in crate::queue) fn start(&self, call: Call) -> Arc<Pending> {
        let pending = Pending::new();
        self.link.submit(vec![(call, Arc::clone(&pending))]);
        pending
    }

    /// Starts the acks of `jobs`, which the link can send in one request. Returns the acks that the caller has to wait for: its
    /// own, or with acks in the background, the oldest ones beyond their limit.
    pub(in crate::queue) fn start_acks(
        &self,
        jobs: impl IntoIterator<Item = (DeliveryKey, TopicPartition, Offset)>,
    ) -> Vec<SentAck> {
        let start = |(key, partition, offset)| {
            let ack = SentAck { pending: Pending::new(), partition, offset };
            ((Call::Settle(key, Settlement::Ack), Arc::clone(&ack.pending)), ack)
        };
        let (calls, acks) = jobs.into_iter().map(start).unzip();
        let Some(max) = self.settings.unsynced_acks_max else {
            self.link.submit(calls);
            return acks;
        };
        // The lock keeps the acks in the order in which they are answered.
        let mut unsynced = self.unsynced_acks.lock();
        self.link.submit(calls);
        unsynced.extend(acks);
        let excess = unsynced.len().saturating_sub(max);
        unsynced.drain(..excess).collect()
    }

    /// Converts the broker's answer to a settlement of the job at `offset`.
    pub(in crate::queue) fn outcome(
        &self,
        answer: Result<Answer>,
        partition: &TopicPartition,
        offset: Offset,
    ) -> Result<()> {
        let Answer::Expired = answer? else { return Ok(()) };
        Err(Error::DeliveryExpired { queue: self.name.clone(), partition: partition.clone(), offset })
    }

    fn start_take(self: &Arc<Self>, max: usize, lock: Duration, wake: Wake) -> (Taking<'_>, Arc<Pending>) {
        let adopt = |takes: &Mutex<Vec<StartedTake>>| takes.lock().extract_if(.., |take| take.lock == lock).next();
        // Streams that adopted each other's takes might never finish one.
        let adopted = adopt(&self.abandoned).or_else(|| (wake == Wake::InTurn).then(|| adopt(&self.lent))?);
        let is_adopted = adopted.is_some();
        let take = adopted.unwrap_or_else(|| StartedTake { lock, pending: self.start(Call::Take { max, lock }) });
        let pending = Arc::clone(&take.pending);
        (Taking { queue: self, take: Some(take), max, is_adopted }, pending)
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

    /// Takes up to `max` jobs for the time `lock`. Blocks until there is one, `deadline` passes, or one of `stops` is
    /// used. It waits for the broker's answer even after the deadline, so an outage cannot look like an empty queue.
    pub(in crate::queue) fn take_until(
        self: &Arc<Self>,
        max: usize,
        lock: Duration,
        deadline: Deadline,
        stops: &[&StopHandle],
    ) -> Result<Vec<RemoteJob>> {
        let is_stopped = || stops.iter().any(|stop| stop.is_stopped());
        let wait = |pending: &Pending, deadline| {
            let notifiers = Vec::from_iter(stops.iter().map(|stop| stop.notifier()).chain([&pending.arrived]));
            wait_any(&notifiers, deadline, || (pending.is_complete() || is_stopped()).then_some(())).is_some()
        };
        self.context.check_open()?;
        while max > 0 && !is_stopped() {
            let (mut taking, pending) = self.start_take(max, lock, Wake::InTurn);
            wait(&pending, Deadline::never());
            let Some(jobs) = taking.answer().transpose()?.flatten() else { continue };
            if !jobs.is_empty() || deadline.left().is_none() || !wait(&self.watch(), deadline) {
                return Ok(jobs);
            }
        }
        Ok(Vec::new())
    }

    /// Takes up to `max` jobs for the time `lock`, and waits for at least one. Cancel-safe.
    pub(in crate::queue) async fn take_async(
        self: &Arc<Self>,
        max: usize,
        lock: Duration,
        wake: Wake,
    ) -> Result<Vec<RemoteJob>> {
        self.context.check_open()?;
        if max == 0 {
            return Ok(Vec::new());
        }
        loop {
            let (mut taking, pending) = self.start_take(max, lock, wake);
            if wake == Wake::Always && !taking.lend_until_answered(&pending).await {
                continue;
            }
            match pending.arrived.until(|| taking.answer()).await? {
                Some(jobs) if jobs.is_empty() => {
                    let watch = self.watch();
                    watch.arrived.until(|| watch.is_complete().then_some(())).await;
                }
                Some(jobs) => return Ok(jobs),
                None => {}
            }
        }
    }

    pub(in crate::queue) fn redrive(&self, max: u64) -> Result<u64> {
        match self.start(Call::Redrive(max)).wait()? {
            Answer::Redriven(count) => Ok(count),
            _ => Err(Error::Unsupported { what: "the broker has not said how many jobs it has redriven".into() }),
        }
    }

    /// Asks the broker for the queue's metrics.
    pub(in crate::queue) fn try_metrics(&self) -> Result<QueueMetrics> {
        match self.start(Call::Metrics).wait()? {
            Answer::Metrics(metrics) => {
                *self.metrics.lock() = *metrics;
                Ok(*metrics)
            }
            _ => Err(Error::Unsupported { what: "the broker has not sent the queue's metrics".into() }),
        }
    }

    /// Blocks until a node has the records that the queue's owner has just written to `topics` for this handle.
    pub(in crate::queue) fn see_writes_to(&self, topics: &[TopicName]) {
        let entries = topics.iter().filter_map(|name| Some((name, self.context.meta.find(name)?)));
        self.context.knowledge.see_forwarded_write(entries.flat_map(|(name, entry)| {
            (0..entry.config.partitions).map(move |partition| ShardKey::of(name.as_str(), (entry.id, partition)))
        }));
    }

    /// Raises [`Alert::QueueProblem`].
    pub(in crate::queue) fn report_problem(&self, problem: String) {
        self.context.alerts.raise(Alert::QueueProblem { queue: self.name.clone(), problem });
    }

    /// Waits asynchronously for `time`.
    pub(in crate::queue) async fn pause(&self, time: Duration) {
        pause_on(&self.timer, time).await;
    }
}

/// Waits asynchronously until `timer` has counted `time`.
pub(in crate::queue) async fn pause_on(timer: &Timer, time: Duration) {
    let alarm = Arc::new(Alarm(StopHandle::new()));
    if timer.after(time, &alarm) {
        alarm.0.stopped().await;
    }
}
