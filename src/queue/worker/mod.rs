//! The typed worker: runs a handler for each job of a queue, on threads or as futures.

pub(crate) mod job;
mod alarm;
mod outcome;
mod run;
mod take;
mod threads;
pub(crate) mod handle;

use std::fmt;
use std::future::poll_fn;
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

use crate::clients::producer::atomic::AtomicBatch;
use crate::common::codec::Codec;
use crate::common::error::{Error, Result};
use crate::platform::time::usable_timeout;
use crate::queue::Queue;
use crate::queue::delivery::Delivery;
use crate::queue::worker::handle::WorkerHandle;
use crate::queue::worker::job::{Job, JobError};
use crate::queue::worker::outcome::{Unfinished, convert, outcome, panic_text, settle, settle_async};
use crate::queue::worker::run::{Held, Run, Running};
use crate::queue::worker::take::{take, take_async};
use crate::queue::worker::threads::IdleThreads;
use crate::ring::Waiting;
use crate::ring::stop::StopHandle;

/// The most jobs that one worker runs at a time, as threads and as futures.
const THREADS_MAX: usize = 4096;
const FUTURES_MAX: usize = 1_000_000;
const THREAD: &str = "headwater-job";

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
/// | Exceeds its [time limit](Self::timeout) | Is retried if the handler is async, and reported if it blocks |
/// | Is not called, because the codec refuses the value | Is retried with the codec's error, so that another release of the worker can run it, or is [rejected](Self::reject_undecodable) |
///
/// The handler's error can be of any type that converts into a [`JobError`], such as `anyhow::Error`, `std::io::Error` or
/// `Box<dyn Error + Send + Sync>`. A closure names the type by ending in `anyhow::Ok(())` or
/// [`JobResult::Ok(())`](crate::JobResult).
///
/// Delivery is at least once: a job runs again if the process crashes before its ack is on disk. Several workers and
/// share consumers can serve one queue. Each failure counts in [`QueueMetrics::failed`](crate::QueueMetrics::failed), and
/// with the feature `tracing` it is an event with the target `headwater::queue`.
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
/// assert_eq!(queue.metrics()?.unfinished(), 0);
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
    timeout: Option<Duration>,
    stop_timeout: Option<Duration>,
    stops_when_empty: bool,
    rejects_undecodable: bool,
    values: PhantomData<fn() -> T>,
}

impl Queue {
    /// Returns a [`Worker`] that decodes this queue's jobs with `codec`. The queue needs a
    /// [dead-letter topic](crate::QueueBuilder::dead_letter).
    pub fn worker<T, C: Codec<T>>(&self, codec: C) -> Worker<T, C> {
        let name = format!("pid {}", std::process::id());
        let stop = StopHandle::new();
        let (timeout, stop_timeout, stops_when_empty, values) = Default::default();
        Worker {
            queue: self.clone(),
            codec,
            name,
            concurrency: 1,
            stop,
            timeout,
            stop_timeout,
            stops_when_empty,
            rejects_undecodable: false,
            values,
        }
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
    /// have ended and their jobs are settled. If a remote broker does not respond, that takes its request timeout. The worker
    /// then raises [`Alert::QueueProblem`](crate::Alert::QueueProblem) and still returns `Ok`. Those jobs may run again.
    pub fn until(mut self, stop: &StopHandle) -> Self {
        self.stop = stop.clone();
        self
    }

    /// Also stops the worker once it runs no job and can take none. Jobs that wait for a retry or a due time stay in the
    /// queue, and so do all jobs of a paused one. In a test, advance a [manual clock](crate::time::Clock::manual) and run a worker again.
    pub fn until_empty(mut self) -> Self {
        self.stops_when_empty = true;
        self
    }

    /// Makes a job whose value the codec refuses a dead letter at once. By default it is retried,
    /// because another release of the worker may know that kind of job.
    pub fn reject_undecodable(mut self) -> Self {
        self.rejects_undecodable = true;
        self
    }

    /// Sets the time limit of each job, on the broker's clock. It must be at least 1 ms. Default: none.
    ///
    /// At the limit, the future of an async handler is dropped, and the job fails like after an error. A blocking handler
    /// cannot be interrupted, so the worker raises [`Alert::QueueProblem`](crate::Alert::QueueProblem), and the job runs on.
    #[doc(alias = "time_limit")]
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Sets how long stopping waits for running handlers. Default: for as long as they run.
    ///
    /// [`run_async`](Self::run_async) then drops the handlers, and their deliveries do not count. For blocking handlers,
    /// use [`spawn`](Self::spawn), because [`run`](Self::run) cannot return while they borrow from its caller.
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.stop_timeout = Some(timeout);
        self
    }

    /// Runs `handler` for each job, on this thread and as many more as the concurrency needs. Blocks until the worker is
    /// [stopped](Self::until) or the broker is closed, and then returns `Ok`.
    ///
    /// After a failure that may pass, such as a full disk, the worker raises
    /// [`Alert::QueueProblem`](crate::Alert::QueueProblem) and keeps trying. If a topic is deleted, the worker waits
    /// 10 s for a new one of that name.
    ///
    /// In a cluster, a node can lose the queue, for example after a time without a quorum. The worker then raises that
    /// alert and continues as soon as there is a quorum, with the queue on this node or another. It keeps its running jobs,
    /// unless other workers have got them meanwhile.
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
    /// # assert_eq!((reminders.offsets(0)?, queue.metrics()?.acked), (0..1, 1));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] for an invalid concurrency or time limit, a [`stop_timeout`](Self::stop_timeout), or if
    ///   the queue has no dead-letter topic.
    /// - Any other error of [`Queue::take`], after the running handlers have ended. No job is lost.
    /// - Any other error of [`QueueBuilder::build`](crate::QueueBuilder::build), when the queue is opened again.
    pub fn run<O, E>(self, handler: impl Fn(Job<T>) -> Result<O, E> + Sync) -> Result<()>
    where
        O: Into<AtomicBatch>,
        E: Into<JobError>,
    {
        if let Some(timeout) = self.stop_timeout {
            let limit = "`run` cannot leave its handlers behind; use `spawn` or `run_async`".into();
            return Err(Error::InvalidConfig { setting: "stop_timeout", value: format!("{timeout:?}"), limit });
        }
        let run = self.start(THREADS_MAX)?;
        self.run_on_threads(&run, handler);
        run.finish()
    }

    /// Starts the worker like [`run`](Self::run), but on threads of its own, and returns a handle that stops it.
    ///
    /// ```
    /// use headwater::{Broker, Job, JobResult, codec::Utf8};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # broker.topic("mails").create()?;
    /// let queue = broker.queue("mailers").topic("mails").dead_letter("mails.dead").build()?;
    /// let worker = queue.worker(Utf8).stop_timeout(Duration::from_secs(20)).spawn(|_: Job<String>| JobResult::Ok(()))?;
    /// let stopped = worker.stop(); // at shutdown
    /// broker.close(Duration::from_secs(5)).and(stopped)
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for an invalid concurrency or time limit, if the queue has no dead-letter topic, or if no
    /// thread can be started.
    pub fn spawn<O, E>(self, handler: impl Fn(Job<T>) -> Result<O, E> + Send + Sync + 'static) -> Result<WorkerHandle>
    where
        T: 'static,
        C: Send + 'static,
        O: Into<AtomicBatch>,
        E: Into<JobError>,
    {
        let run = Arc::new(self.start(THREADS_MAX)?);
        let exited = StopHandle::new();
        let handle = WorkerHandle { run: Arc::clone(&run), exited: exited.clone(), stop_timeout: self.stop_timeout };
        let concurrency = self.concurrency;
        let work = move || {
            // The hook has reported a panic, and the handle must not wait for ever.
            let _ = catch_unwind(AssertUnwindSafe(|| self.run_on_threads(&run, handler)));
            drop((self, run));
            exited.stop();
        };
        thread::Builder::new().name(THREAD.into()).spawn(work).map_err(|error| no_threads(concurrency, &error))?;
        Ok(handle)
    }

    fn run_on_threads<O, E>(&self, run: &Run, handler: impl Fn(Job<T>) -> Result<O, E> + Sync)
    where
        O: Into<AtomicBatch>,
        E: Into<JobError>,
    {
        let idle = IdleThreads::new();
        let work = || {
            while let Some((delivery, running)) = idle.next(|free_slots| take(run, free_slots)) {
                let limit = self.timeout.map(|limit| run.report_at(limit, &delivery));
                let handle = |job| catch_unwind(AssertUnwindSafe(|| convert(handler(job))));
                let outcome = self.decode(run, &delivery).and_then(|job| outcome(&delivery, handle(job)));
                drop(limit);
                let is_done = outcome.is_ok();
                let settled = settle(delivery, outcome);
                // A job that has failed waits by itself. One that could not be acked would be repeated in vain.
                let must_pause = is_done && !matches!(settled, Ok(()) | Err(Error::DeliveryExpired { .. }));
                run.note_settlement(settled);
                drop(running);
                if must_pause {
                    run.pause();
                }
            }
        };
        thread::scope(|scope| {
            for _ in 1..self.concurrency {
                if let Err(error) = thread::Builder::new().name(THREAD.into()).spawn_scoped(scope, work) {
                    run.fail(no_threads(self.concurrency, &error));
                    break;
                }
            }
            work();
        });
    }

    /// Async version of [`run`](Self::run), for any runtime. The handlers' futures run concurrently within this future,
    /// so they must not block. To use several cores, a handler can spawn a task and await it.
    ///
    /// Dropping the future drops the running handlers, and gives back their jobs without counting the deliveries. Prefer
    /// [`until`](Self::until), with a [`stop_timeout`](Self::stop_timeout) if stopping must not take long.
    ///
    /// # Errors
    /// As [`run`](Self::run), which does not accept a `stop_timeout`.
    pub async fn run_async<F, O, E>(self, handler: impl Fn(Job<T>) -> F) -> Result<()>
    where
        F: Future<Output = Result<O, E>>,
        O: Into<AtomicBatch>,
        E: Into<JobError>,
    {
        let run = &self.start(FUTURES_MAX)?;
        let this = &self;
        let start = |(delivery, running): (Delivery, Running)| {
            let started = this.decode(run, &delivery).map(|job| catch_unwind(AssertUnwindSafe(|| handler(job))));
            let mut held = Held::new(delivery);
            async move {
                let outcome = match started {
                    Ok(Ok(future)) => {
                        let handled = AssertUnwindSafe(future.map(convert)).catch_unwind();
                        let handled = this.within_limit(run, handled).await;
                        outcome(held.delivery(), handled)
                    }
                    Ok(Err(panic)) => outcome(held.delivery(), Err(panic)),
                    Err(unfinished) => Err(unfinished),
                };
                run.note_settlement(settle_async(held.take(), outcome).await);
                drop(running);
            }
        };
        let mut running = FuturesUnordered::new();
        let mut stopped = Waiting::new(self.stop.notifier());
        let mut taking = pin!(None);
        let mut is_idle = false;
        let mut stop_deadline = pin!(None);
        poll_fn(|cx| {
            loop {
                while running.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
                if run.ended.is_stopped() || stopped.poll_ready(cx, || this.stop.is_stopped().then_some(())).is_ready()
                {
                    taking.set(None);
                    if let Some(timeout) = this.stop_timeout.filter(|_| stop_deadline.is_none()) {
                        stop_deadline.set(Some(async move { run.alarm(timeout, || ()).signal().stopped().await }));
                    }
                    let deadline = Pin::as_mut(&mut stop_deadline).as_pin_mut();
                    let is_over = running.is_empty() || deadline.is_some_and(|deadline| deadline.poll(cx).is_ready());
                    return if is_over { Poll::Ready(()) } else { Poll::Pending };
                }
                if running.len() >= this.concurrency {
                    return Poll::Pending;
                }
                // The last take of a worker that stops when the queue is empty must not wait.
                let is_last = this.stops_when_empty && running.is_empty();
                if taking.is_none() || (is_last && !is_idle) {
                    taking.set(Some(take_async(run, this.concurrency - running.len(), is_last)));
                    is_idle = is_last;
                }
                let Some(Poll::Ready(jobs)) = Pin::as_mut(&mut taking).as_pin_mut().map(|take| take.poll(cx)) else {
                    return Poll::Pending;
                };
                taking.set(None);
                running.extend(jobs.into_iter().map(start));
            }
        })
        .await;
        drop(running);
        run.finish()
    }

    /// Awaits a handler, and drops it at the time limit.
    async fn within_limit<F>(&self, run: &Run, handler: F) -> F::Output
    where
        F: Future<Output = thread::Result<Result<AtomicBatch, JobError>>>,
    {
        let Some(limit) = self.timeout else { return handler.await };
        let alarm = run.alarm(limit, || ());
        match select(pin!(handler), pin!(alarm.signal().stopped())).await {
            Either::Left((handled, _)) => handled,
            Either::Right(_) => Ok(Err(format!("the handler has exceeded its time limit of {limit:?}").into())),
        }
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
        self.timeout.map(|limit| usable_timeout("timeout", limit)).transpose()?;
        Ok(Run::new(self.queue.clone(), &self.name, self.concurrency, self.stop.clone(), self.stops_when_empty))
    }

    fn decode(&self, run: &Run, delivery: &Delivery) -> Result<Job<T>, Unfinished> {
        let decoded = catch_unwind(AssertUnwindSafe(|| self.codec.decode(delivery.record().value())));
        let decoded = decoded
            .map_err(|panic| panic_text("the codec", &*panic))
            .and_then(|decoded| decoded.map_err(|error| error.to_string()));
        Ok(Job {
            value: decoded.map_err(|error| Unfinished::Undecodable { error, is_rejected: self.rejects_undecodable })?,
            record: delivery.taken.record.clone(),
            delivery_count: delivery.delivery_count(),
            stops: [self.stop.clone(), run.ended.clone()],
            cancellation: delivery.taken.cancellation.clone().unwrap_or_default(),
            was_told: delivery.elsewhere().map(|held| Arc::clone(held.was_told())),
        })
    }
}

impl<T, C> fmt::Debug for Worker<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut worker = f.debug_struct("Worker");
        worker.field("queue", &self.queue.name()).field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}

fn no_threads(concurrency: usize, error: &std::io::Error) -> Error {
    let limit = format!("cannot start that many threads: {error}");
    Error::InvalidConfig { setting: "concurrency", value: concurrency.to_string(), limit }
}
