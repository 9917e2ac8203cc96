//! The typed worker: runs a handler for each job of a queue, on threads or as futures.

pub(crate) mod job;
mod run;

use std::any::Any;
use std::fmt;
use std::future::{pending, poll_fn};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::thread;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::clients::producer::atomic::AtomicBatch;
use crate::common::codec::Codec;
use crate::common::error::{Error, Result};
use crate::platform::time::Deadline;
use crate::queue::delivery::Delivery;
use crate::queue::partition::state_machine::Reason;
use crate::queue::worker::job::{Job, JobError, Verdict};
use crate::queue::worker::run::{Run, Running, Served, may_pass};
use crate::queue::{Backend, Queue};
use crate::ring::Waiting;

/// The most jobs that one worker runs at a time, as threads and as futures.
const THREADS_MAX: usize = 4096;
const FUTURES_MAX: usize = 1_000_000;
/// The most jobs that an async worker takes in one call, which stores their delivery counts with one append.
const TAKE_MAX: usize = 256;
/// The time for which a worker locks a job. The lock ends with the delivery, which cannot outlive the process. A remote
/// worker's lock also ends with its session.
const WHILE_HELD: Duration = Duration::MAX;
/// The pause after a take has failed for a reason that may pass, such as a full disk. In a cluster, it is also the
/// interval at which an idle worker checks that its node still has the queue.
const PAUSE: Duration = Duration::from_secs(1);

/// A pool that runs a handler for each job of a queue. Create it with [`Queue::worker`].
///
/// The worker decodes a job, keeps it locked for as long as the handler runs, and then settles it:
///
/// | The handler | The job |
/// |---|---|
/// | Returns `Ok(())` | Is acked |
/// | Returns `Ok` with an [`AtomicBatch`] | Is acked, and the batch is stored, [both or neither](Delivery::ack_with). If the batch cannot be stored, the job fails with that error. A cause that may pass, such as a full disk, uses up no delivery |
/// | Returns an error, or panics | Is retried after the queue's [backoff](crate::QueueBuilder::backoff). After its [last delivery](crate::QueueBuilder::max_deliveries) it becomes a dead letter with the error's text |
/// | Returns [`JobError::reject`] | Becomes a dead letter at once |
/// | Returns [`JobError::defer`] | Runs again later, and this delivery does not count |
/// | Is not called, because the codec refuses the value | Becomes a dead letter with the codec's error |
///
/// The handler's error can be of any type that converts into a [`JobError`], such as `anyhow::Error`, `std::io::Error` or
/// `Box<dyn Error + Send + Sync>`. A closure names the type by ending in `anyhow::Ok(())` or
/// [`JobResult::Ok(())`](crate::JobResult).
///
/// Delivery is at least once: a job runs again if the process crashes before its ack is on disk. A handler that never
/// returns keeps its job, so give its I/O a timeout. Several workers and share consumers can serve one queue.
///
/// ```
/// use headwater::{Broker, Job, Record, StopHandle, codec::Utf8};
/// # fn main() -> anyhow::Result<()> {
/// # let broker = Broker::in_memory()?;
/// broker.topic("numbers").create()?.producer()?.produce(Record::new("42"))?;
/// let queue = broker.queue("adders").topic("numbers").dead_letter("numbers.dead").build()?;
/// let stop = StopHandle::new();
/// queue.worker(Utf8).concurrency(1).until(&stop).run(|job: Job<String>| {
///     assert_eq!(job.parse::<u32>()?, 42);
///     stop.stop(); // usually a signal handler does this
///     anyhow::Ok(())
/// })?;
/// assert_eq!(queue.metrics().unfinished(), 0);
/// # Ok(())
/// # }
/// ```
#[must_use = "a worker does nothing until `run` or `run_async`"]
pub struct Worker<T, C> {
    queue: Queue,
    codec: C,
    name: String,
    concurrency: usize,
    stop: StopHandle,
    values: PhantomData<fn() -> T>,
}

impl Queue {
    /// Returns a [`Worker`] that decodes this queue's jobs with `codec`. The queue needs a
    /// [dead-letter topic](crate::QueueBuilder::dead_letter).
    pub fn worker<T, C: Codec<T>>(&self, codec: C) -> Worker<T, C> {
        let (name, stop) = (format!("pid {}", std::process::id()), StopHandle::new());
        Worker { queue: self.clone(), codec, name, concurrency: 1, stop, values: PhantomData }
    }
}

impl<T, C: Codec<T>> Worker<T, C> {
    /// Sets how many handlers run at a time: up to 4,096 threads for [`run`](Self::run), or 1,000,000 futures for
    /// [`run_async`](Self::run_async). The queue's [`max_in_flight`](crate::QueueBuilder::max_in_flight) also applies.
    /// Default: 1.
    pub fn concurrency(mut self, jobs: usize) -> Self {
        self.concurrency = jobs;
        self
    }

    /// Sets the name under which the command line and the web page list this worker. Default: the process ID.
    pub fn name(mut self, name: &str) -> Self {
        self.name = name.into();
        self
    }

    /// Stops the worker gracefully when `stop` is used: it takes no more jobs, and returns once the running handlers
    /// have ended and their jobs are settled.
    pub fn until(mut self, stop: &StopHandle) -> Self {
        self.stop = stop.clone();
        self
    }

    /// Runs `handler` for each job, on this thread and as many more as the concurrency needs. Blocks until the worker is
    /// [stopped](Self::until) or the broker is closed, and then returns `Ok`.
    ///
    /// After a failure that may pass, such as a full disk, the worker raises
    /// [`Alert::QueueProblem`](crate::Alert::QueueProblem) and keeps trying.
    ///
    /// In a cluster, a node can lose the queue, for example after a time without a quorum. The worker then raises that
    /// alert and opens the queue again, as soon as there is a quorum and no other node has workers for it. The jobs that
    /// were running are delivered again. Your own handles still refer to the lost queue; build a new one for `take` or
    /// `metrics`.
    ///
    /// # Results and follow-up jobs
    ///
    /// A handler that returns an [`AtomicBatch`] stores its records exactly once, together with the job's ack. Handlers
    /// run concurrently and a producer needs `&mut`, so capture the topic, and create the producer in the handler. If
    /// at least once is enough, call `produce` in the handler, and return `Ok(())`.
    ///
    /// ```
    /// use headwater::{AtomicBatch, Broker, Job, JobOptions, Record, StopHandle, codec::Utf8};
    /// use std::time::Duration;
    ///
    /// # fn main() -> anyhow::Result<()> {
    /// # let (broker, stop) = (Broker::in_memory()?, StopHandle::new());
    /// # broker.topic("signups").create()?.producer()?.produce(Record::new("ann@example.com"))?;
    /// let reminders = broker.topic("reminders").atomic_batches().open_or_create()?;
    /// let tomorrow = JobOptions::new().delay(Duration::from_secs(86_400));
    /// let queue = broker.queue("greeters").topic("signups").dead_letter("signups.dead").build()?;
    /// queue.worker(Utf8).until(&stop).run(|address: Job<String>| {
    ///     let mut output = AtomicBatch::new();
    ///     output.produce(&mut reminders.producer()?, Record::new(&*address).job(&tomorrow))?;
    /// #   stop.stop();
    ///     anyhow::Ok(output)
    /// })?;
    /// # assert_eq!((reminders.offsets(0)?, queue.metrics().acked), (0..1, 1));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] for an invalid concurrency, or if the queue has no dead-letter topic.
    /// - Any other error of [`Queue::take`], after the running handlers have ended. No job is lost.
    /// - Any other error of [`QueueBuilder::build`](crate::QueueBuilder::build), when the queue is opened again.
    pub fn run<O, E>(self, handler: impl Fn(Job<T>) -> Result<O, E> + Sync) -> Result<()>
    where
        O: Into<AtomicBatch>,
        E: Into<JobError>,
    {
        let run = self.start(THREADS_MAX)?;
        let is_over = || run.ended.is_stopped() || self.stop.is_stopped();
        let pause = || self.stop.notifier().wait_without_spinning(Deadline::after(PAUSE), || is_over().then_some(()));
        let work = || {
            while !is_over() {
                let served = run.served();
                if served.is_lost() {
                    if !run.reopen() {
                        pause();
                    }
                    continue;
                }
                let deadline = if served.can_be_lost() { Deadline::after(PAUSE) } else { Deadline::never() };
                match served.queue.take_until(1, WHILE_HELD, deadline, &[&self.stop, &run.ended]) {
                    // The jobs of a lost queue may have been finished elsewhere.
                    Ok(_) if served.is_lost() => {}
                    Ok(jobs) => {
                        for delivery in jobs {
                            let _running = served.begin_job();
                            let handle = |job| catch_unwind(AssertUnwindSafe(|| convert(handler(job))));
                            let outcome = self.decode(&delivery).and_then(|job| outcome(&delivery, handle(job)));
                            let settled = settle(delivery, outcome);
                            let must_pause = settled.is_err();
                            run.note(&served, settled);
                            if must_pause {
                                pause();
                            }
                        }
                    }
                    Err(error) => {
                        run.note(&served, Err(error));
                        pause();
                    }
                }
            }
        };
        thread::scope(|scope| {
            for _ in 1..self.concurrency {
                if let Err(error) = thread::Builder::new().name("headwater-job".into()).spawn_scoped(scope, work) {
                    let (value, limit) =
                        (self.concurrency.to_string(), format!("cannot start that many threads: {error}"));
                    run.fail(Error::InvalidConfig { setting: "concurrency", value, limit });
                    break;
                }
            }
            work();
        });
        run.finish()
    }

    /// Async version of [`run`](Self::run), for any runtime. The handlers' futures run concurrently within this future,
    /// so they must not block. To use several cores, a handler can spawn a task and await it.
    ///
    /// Dropping the future drops the running handlers, and their deliveries count as failed. Prefer
    /// [`until`](Self::until).
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn run_async<F, O, E>(self, handler: impl Fn(Job<T>) -> F) -> Result<()>
    where
        F: Future<Output = Result<O, E>>,
        O: Into<AtomicBatch>,
        E: Into<JobError>,
    {
        let (run, this) = (&Arc::new(self.start(FUTURES_MAX)?), &self);
        let start = |(delivery, running): (Delivery, Running)| {
            let started = this.decode(&delivery).map(|job| catch_unwind(AssertUnwindSafe(|| handler(job))));
            async move {
                let outcome = match started {
                    Ok(Ok(future)) => {
                        let handled = AssertUnwindSafe(future.map(convert)).catch_unwind().await;
                        outcome(&delivery, handled)
                    }
                    Ok(Err(panic)) => outcome(&delivery, Err(panic)),
                    Err(unfinished) => Err(unfinished),
                };
                run.note(&running.0, settle_async(delivery, outcome).await);
                drop(running);
            }
        };
        let (mut running, mut stopped) = (FuturesUnordered::new(), Waiting::new(self.stop.notifier()));
        let mut taking = pin!(None);
        poll_fn(|cx| {
            loop {
                while running.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
                if run.ended.is_stopped() || stopped.poll_ready(cx, || this.stop.is_stopped().then_some(())).is_ready()
                {
                    return if running.is_empty() { Poll::Ready(()) } else { Poll::Pending };
                }
                if running.len() >= this.concurrency {
                    return Poll::Pending;
                }
                if taking.is_none() {
                    taking.set(Some(take_or_pause(run, this.concurrency - running.len())));
                }
                let Some(Poll::Ready(jobs)) = Pin::as_mut(&mut taking).as_pin_mut().map(|take| take.poll(cx)) else {
                    return Poll::Pending;
                };
                taking.set(None);
                running.extend(jobs.into_iter().map(start));
            }
        })
        .await;
        run.finish()
    }

    fn start(&self, concurrency_max: usize) -> Result<Run> {
        if !(1..=concurrency_max).contains(&self.concurrency) {
            let (value, limit) = (self.concurrency.to_string(), format!("must be from 1 to {concurrency_max}"));
            return Err(Error::InvalidConfig { setting: "concurrency", value, limit });
        }
        if self.queue.settings().dead_letter.is_none() {
            let limit =
                "a worker needs a topic for the jobs that keep failing; call `dead_letter` on the queue's builder";
            return Err(Error::InvalidConfig { setting: "dead_letter", value: "nothing".into(), limit: limit.into() });
        }
        Ok(Run::new(self.queue.clone(), &self.name, self.concurrency))
    }

    fn decode(&self, delivery: &Delivery) -> Result<Job<T>, Unfinished> {
        let decoded = catch_unwind(AssertUnwindSafe(|| self.codec.decode(delivery.record().value())));
        let decoded = decoded
            .map_err(|panic| panic_text("the codec", &*panic))
            .and_then(|decoded| decoded.map_err(|error| error.to_string()));
        Ok(Job {
            value: decoded.map_err(Unfinished::Undecodable)?,
            record: delivery.taken.record.clone(),
            delivery_count: delivery.delivery_count(),
            stop: self.stop.clone(),
        })
    }
}

impl<T, C> fmt::Debug for Worker<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut worker = f.debug_struct("Worker");
        worker.field("queue", &self.queue.name()).field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}

/// Waits for the next jobs. Returns none after an error, or an attempt to reopen the queue. Cancel-safe.
async fn take_or_pause(run: &Arc<Run>, free_slots: usize) -> Vec<(Delivery, Running)> {
    let served = run.served();
    let must_pause = if served.is_lost() {
        let run = Arc::clone(run);
        !served.queue.context().fs.threads().unblock(move || run.reopen()).await
    } else {
        let (take, lost) = (
            pin!(served.queue.take_locked_async(take_size(&served.queue, free_slots), WHILE_HELD)),
            pin!(until_lost(&served)),
        );
        match select(take, lost).await {
            // The jobs of a lost queue may have been finished elsewhere.
            Either::Left((Ok(jobs), _)) if !served.is_lost() => {
                return jobs.into_iter().map(|job| (job, served.begin_job())).collect();
            }
            Either::Left((Err(error), _)) => {
                run.note(&served, Err(error));
                true
            }
            _ => false,
        }
    };
    if must_pause && !run.ended.is_stopped() {
        pause_async(&served).await;
    }
    Vec::new()
}

/// Returns how many jobs an async worker takes at once.
fn take_size(queue: &Queue, free_slots: usize) -> usize {
    match &queue.backend {
        // A take serves one partition first, so each gets its share of the slots.
        Backend::Local(shared) if !shared.is_last(1) => free_slots.div_ceil(shared.lines().len()).min(TAKE_MAX),
        // A job must not use up its only delivery before it has started, and remote workers share a burst of jobs.
        _ => 1,
    }
}

async fn until_lost(served: &Served) {
    if !served.can_be_lost() {
        return pending().await;
    }
    while !served.is_lost() {
        pause_async(served).await;
    }
}

/// Waits until the queue changes, or for the pause.
async fn pause_async(served: &Served) {
    let shared = match &served.queue.backend {
        Backend::Local(shared) => shared,
        Backend::Remote(remote) => return remote.pause(PAUSE).await,
    };
    let (mut changed, mut is_first) = (Waiting::new(&*shared.queue.changed), true);
    poll_fn(|cx| {
        if !std::mem::take(&mut is_first) {
            return Poll::Ready(());
        }
        changed.arm(cx.waker());
        shared.wake_after(PAUSE);
        Poll::Pending
    })
    .await;
}

/// The reason why a job is not acked.
enum Unfinished {
    Failed(JobError),
    Undecodable(String),
}

/// The records to store with a job's ack, or the reason not to ack it.
type Outcome = Result<Vec<PartitionBatch>, Unfinished>;

/// Converts a handler's result. That runs the application's code, which may panic.
fn convert(handled: Result<impl Into<AtomicBatch>, impl Into<JobError>>) -> Result<AtomicBatch, JobError> {
    handled.map(Into::into).map_err(Into::into)
}

fn outcome(delivery: &Delivery, handled: thread::Result<Result<AtomicBatch, JobError>>) -> Outcome {
    let handled = handled.unwrap_or_else(|panic| Err(panic_text("the handler", &*panic).into()));
    // Output for a deleted topic or another broker is a failure of the job, and must not end the worker.
    let output = handled.and_then(|mut output| Ok(output.partition_batches(delivery.context())?));
    output.map_err(Unfinished::Failed)
}

fn panic_text(what: &str, panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    format!("{what} panicked: {}", text.unwrap_or("the panic has no message"))
}

fn settle(mut delivery: Delivery, outcome: Outcome) -> Result<()> {
    match outcome {
        Ok(output) if output.is_empty() => delivery.ack(),
        Ok(output) => match delivery.ack_with_batches(output) {
            Err(error) if !delivery.is_settled && may_pass(&error) => {
                // The job is not at fault, so an outage must not use up its deliveries.
                let _ = delivery.release(PAUSE);
                Err(error)
            }
            // If the cause is in the queue's own topic or state, the next take reports it.
            Err(error) if !delivery.is_settled => delivery.with_error(error).retry(),
            acked => acked,
        },
        Err(Unfinished::Failed(JobError { text, verdict })) => match verdict {
            Verdict::Retry => delivery.with_error(text).retry(),
            Verdict::Reject => delivery.with_error(text).reject(),
            Verdict::Defer(delay) => delivery.release(delay),
        },
        Err(Unfinished::Undecodable(error)) => delivery.with_error(error).reject_for(Reason::Undecodable),
    }
}

async fn settle_async(delivery: Delivery, outcome: Outcome) -> Result<()> {
    match outcome {
        Ok(output) if output.is_empty() => delivery.ack_async().await,
        // These wait for the output, or may write a dead letter.
        _ => delivery.threads().unblock(move || settle(delivery, outcome)).await,
    }
}
