//! The state of a running worker: the queue that it serves now, and its response to errors.

use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::Timer;
use crate::queue::access::is_about_dead_letters;
use crate::queue::delivery::Delivery;
use crate::queue::open_queue::WorkerStatus;
use crate::queue::reopen::{PAUSE, Reopening, may_pass};
use crate::queue::worker::alarm::Alarm;
use crate::queue::{Backend, Queue};
use crate::ring::wait_any;

/// How long a worker waits for a deleted topic to be created again.
const TOPIC_WAIT: Duration = Duration::from_secs(10);

/// The state that the threads or futures of a running worker share.
pub(super) struct Run {
    /// No other lock is taken while this one is held.
    served: Mutex<Arc<Served>>,
    /// Held while the queue is reopened.
    reopening: Mutex<Reopening>,
    /// The caller's stop signal, which may also stop other workers.
    pub(super) stop: StopHandle,
    pub(super) stops_when_empty: bool,
    /// Used when the worker ends for any other reason, such as an error or the close of the broker.
    pub(super) ended: StopHandle,
    error: Mutex<Option<Error>>,
    /// Whether a failed take, and a failed settlement, has been reported since the last job was settled.
    is_take_failing: AtomicBool,
    is_settlement_failing: AtomicBool,
    /// The end of the wait for a deleted topic, and the time at which it counts as back if no take has missed it again.
    missing_topic: Mutex<Option<(Deadline, Deadline)>>,
    /// The timer of the worker's deadlines. It keeps running after the broker is closed.
    timer: Timer,
    clock: Clock,
}

/// The delivery of an async handler. It does not count if the handler is dropped with its worker, unless a panic does that.
pub(super) struct Held(Option<Delivery>);

impl Held {
    pub(super) fn new(delivery: Delivery) -> Self {
        Self(Some(delivery))
    }

    pub(super) fn delivery(&self) -> &Delivery {
        self.0.as_ref().expect("the job is not settled yet")
    }

    pub(super) fn take(&mut self) -> Delivery {
        self.0.take().expect("the job is settled once")
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.take_if(|_| !std::thread::panicking()).into_iter().for_each(Delivery::give_back);
    }
}

/// An open queue, and the worker's entry in its list of workers.
pub(super) struct Served {
    pub(super) queue: Queue,
    status: Arc<WorkerStatus>,
}

impl Served {
    fn new(queue: Queue, name: &str, concurrency: usize) -> Arc<Self> {
        let status = match &queue.backend {
            Backend::Local(shared) => shared.queue.add_worker(name.into(), concurrency),
            Backend::Remote(remote) => remote.add_worker(name.into(), concurrency),
        };
        Arc::new(Self { queue, status })
    }

    fn is_closed(&self) -> bool {
        self.queue.context().check_open().is_err()
    }

    fn report_problem(&self, problem: String) {
        self.queue.context().alerts.raise(Alert::QueueProblem { queue: self.queue.name().into(), problem });
    }

    /// Returns whether the worker has no job of this queue.
    pub(super) fn is_idle(&self) -> bool {
        self.status.is_idle()
    }

    pub(super) fn begin_job(self: &Arc<Self>) -> Running {
        // Relaxed: a statistic.
        self.status.running.fetch_add(1, Ordering::Relaxed);
        Running(Arc::clone(self))
    }
}

/// Counts a job as running until it is dropped.
pub(super) struct Running(pub(super) Arc<Served>);

impl Drop for Running {
    fn drop(&mut self) {
        // Release: pairs with the Acquire in `WorkerStatus::is_idle`.
        self.0.status.running.fetch_sub(1, Ordering::Release);
    }
}

impl Run {
    pub(super) fn new(queue: Queue, name: &str, concurrency: usize, stop: StopHandle, stops_when_empty: bool) -> Self {
        let clock = queue.context().clock.clone();
        Self {
            served: Mutex::new(Served::new(queue, name, concurrency)),
            reopening: Mutex::default(),
            stop,
            stops_when_empty,
            ended: StopHandle::new(),
            error: Mutex::new(None),
            is_take_failing: AtomicBool::new(false),
            is_settlement_failing: AtomicBool::new(false),
            missing_topic: Mutex::new(None),
            // A time limit must also hold on a simulated disk.
            timer: Timer::new("headwater-limit", &clock, Threads::ALLOWED),
            clock,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.ended.is_stopped() || self.stop.is_stopped()
    }

    /// Blocks for the pause after an error, or until the worker ends.
    pub(super) fn pause(&self) {
        wait_any(&[self.stop.notifier(), self.ended.notifier()], Deadline::after(PAUSE), || {
            self.is_over().then_some(())
        });
    }

    pub(super) fn alarm(&self, delay: Duration, report: impl Fn() + Send + Sync + 'static) -> Alarm<'_> {
        Alarm::set(&self.timer, &self.clock, delay, report)
    }

    /// Reports the job of `delivery` if the result is not dropped within `limit`.
    pub(super) fn report_at(&self, limit: Duration, delivery: &Delivery) -> Alarm<'_> {
        let (alerts, queue) = (Arc::clone(&delivery.context().alerts), self.served().queue.name().to_owned());
        let (topic, partition, offset) = (delivery.topic().clone(), delivery.partition(), delivery.offset());
        self.alarm(limit, move || {
            let problem = format!(
                "the job at offset {offset} of {topic}-{partition} has exceeded its time limit of {limit:?}, and its \
                 blocking handler is still running"
            );
            alerts.raise(Alert::QueueProblem { queue: queue.clone(), problem });
        })
    }

    pub(super) fn served(&self) -> Arc<Served> {
        Arc::clone(&self.served.lock())
    }

    /// Handles the error of a take from `served`.
    pub(super) fn note_failed_take(&self, served: &Served, error: Error) {
        self.note_error(served, error, &self.is_take_failing, "a worker cannot take jobs, and keeps trying");
    }

    /// Handles the result of settling a job of `served`. A failure has an alert of its own, because the worker does not
    /// repeat the settlement, and still returns `Ok` when it stops.
    pub(super) fn note_settlement(&self, served: &Served, result: Result<()>) {
        if let Err(error) = result {
            let problem = "a worker cannot settle a job, which may therefore run again";
            return self.note_error(served, error, &self.is_settlement_failing, problem);
        }
        for is_failing in [&self.is_take_failing, &self.is_settlement_failing] {
            // Relaxed: the flags only limit the alerts to one of each kind per outage.
            is_failing.store(false, Ordering::Relaxed);
        }
    }

    /// Ends the worker if `error` is final. If it may pass, reports `problem` unless `is_reported` is set.
    fn note_error(&self, served: &Served, error: Error, is_reported: &AtomicBool, problem: &str) {
        match error {
            _ if served.is_closed() => self.ended.stop(),
            // `reopen` reports the loss.
            _ if served.queue.is_lost() => {}
            // A worker's lock has no timeout, so it has ended with the connection to the broker, which reports that.
            Error::DeliveryExpired { .. } => {}
            Error::TopicDeleted { .. } if self.awaits_topic(served, &error) => {}
            // The job stays in the queue, which has raised an alert.
            Error::Denied { operation, .. } if is_about_dead_letters(operation) => {}
            _ if may_pass(&error) => {
                // Relaxed: the flag only limits the alerts.
                if !is_reported.swap(true, Ordering::Relaxed) {
                    served.report_problem(format!("{problem}: {error}"));
                }
            }
            _ => self.fail(error),
        }
    }

    /// Returns whether to keep waiting for the topic that `error` names to be created again.
    fn awaits_topic(&self, served: &Served, error: &Error) -> bool {
        let mut missing = self.missing_topic.lock();
        let known = missing.filter(|(_, is_back_at)| is_back_at.left().is_some()).map(|(until, _)| until);
        let (until, _) =
            *missing.insert((known.unwrap_or_else(|| Deadline::after(TOPIC_WAIT)), Deadline::after(TOPIC_WAIT)));
        drop(missing);
        if known.is_none() {
            served.report_problem(format!("a worker waits {TOPIC_WAIT:?} for a new topic: {error}"));
        }
        until.left().is_some()
    }

    /// Opens the queue again if it is lost, and returns whether the worker can go on. Blocks, unless another thread is
    /// already trying.
    pub(super) fn reopen(&self) -> bool {
        let Some(mut reopening) = self.reopening.try_lock() else { return false };
        let served = self.served();
        let attempt = reopening.attempt(&served.queue);
        let can_go_on = attempt.is_ok();
        match attempt {
            Ok(Some(queue)) => *self.served.lock() = Served::new(queue, &served.status.name, served.status.concurrency),
            Err(_) if served.is_closed() => self.ended.stop(),
            Err(error) if !may_pass(&error) => self.fail(error),
            Ok(None) | Err(_) => {}
        }
        can_go_on
    }

    /// Ends the worker with `error`, unless it already has one.
    pub(super) fn fail(&self, error: Error) {
        self.error.lock().get_or_insert(error);
        self.ended.stop();
    }

    pub(super) fn finish(&self) -> Result<()> {
        self.error.lock().take().map_or(Ok(()), Err)
    }
}
