//! The state of a running worker: its queue, and its response to errors.

use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::common::error::{Error, Result};
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::Timer;
use crate::queue::Queue;
use crate::queue::access::is_about_dead_letters;
use crate::queue::delivery::Delivery;
use crate::queue::open_queue::WorkerStatus;
use crate::queue::worker::alarm::Alarm;
use crate::queue::worker::outcome::{PAUSE, may_pass};
use crate::ring::stop::StopHandle;
use crate::ring::wait_any;

/// How long a worker waits for a deleted topic to be created again.
const TOPIC_WAIT: Duration = Duration::from_secs(10);

/// The state that the threads or futures of a running worker share.
pub(super) struct Run {
    pub(super) queue: Queue,
    /// The worker's entry in the queue's list of workers.
    pub(super) status: Arc<WorkerStatus>,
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

/// Counts a job as running until it is dropped.
pub(super) struct Running(Arc<WorkerStatus>);

impl Drop for Running {
    fn drop(&mut self) {
        // Release: pairs with the Acquire in `WorkerStatus::is_idle`.
        self.0.running.fetch_sub(1, Ordering::Release);
    }
}

impl Run {
    pub(super) fn new(queue: Queue, name: &str, concurrency: usize, stop: StopHandle, stops_when_empty: bool) -> Self {
        let clock = queue.context().clock.clone();
        let status = Arc::new(WorkerStatus::new(name.into(), concurrency));
        queue.add_worker(Arc::downgrade(&status));
        Self {
            queue,
            status,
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
        let alerts = Arc::clone(&delivery.context().alerts);
        let queue = self.queue.name().to_owned();
        let topic = delivery.topic().clone();
        let partition = delivery.partition();
        let offset = delivery.offset();
        self.alarm(limit, move || {
            let problem = format!(
                "the job at offset {offset} of {topic}-{partition} has exceeded its time limit of {limit:?}, and its \
                 blocking handler is still running"
            );
            alerts.raise(Alert::QueueProblem { queue: queue.clone(), problem });
        })
    }

    fn report_problem(&self, problem: String) {
        self.queue.context().alerts.raise(Alert::QueueProblem { queue: self.queue.name().into(), problem });
    }

    pub(super) fn begin_job(&self) -> Running {
        // Relaxed: a statistic.
        self.status.running.fetch_add(1, Ordering::Relaxed);
        Running(Arc::clone(&self.status))
    }

    /// Handles the error of a take.
    pub(super) fn note_failed_take(&self, error: Error) {
        self.note_error(error, &self.is_take_failing, "a worker cannot take jobs, and keeps trying");
    }

    /// Handles the result of settling a job. A failure has an alert of its own, because the worker does not
    /// repeat the settlement, and still returns `Ok` when it stops.
    pub(super) fn note_settlement(&self, result: Result<()>) {
        if let Err(error) = result {
            let problem = "a worker cannot settle a job, which may therefore run again";
            return self.note_error(error, &self.is_settlement_failing, problem);
        }
        for is_failing in [&self.is_take_failing, &self.is_settlement_failing] {
            // Relaxed: the flags only limit the alerts to one of each kind per outage.
            is_failing.store(false, Ordering::Relaxed);
        }
    }

    /// Ends the worker if `error` is final. If it may pass, reports `problem` unless `is_reported` is set.
    fn note_error(&self, error: Error, is_reported: &AtomicBool, problem: &str) {
        match error {
            _ if self.queue.context().check_open().is_err() => self.ended.stop(),
            // The queue has moved, which its handle reports.
            Error::NotCoordinator { .. } => {}
            // A worker's lock has no timeout, so it has ended with the connection to the broker, which reports that.
            Error::DeliveryExpired { .. } => {}
            Error::TopicDeleted { .. } if self.awaits_topic(&error) => {}
            // The job stays in the queue, which has raised an alert.
            Error::Denied { operation, .. } if is_about_dead_letters(operation) => {}
            _ if may_pass(&error) => {
                // Relaxed: the flag only limits the alerts.
                if !is_reported.swap(true, Ordering::Relaxed) {
                    self.report_problem(format!("{problem}: {error}"));
                }
            }
            _ => self.fail(error),
        }
    }

    /// Returns whether to keep waiting for the topic that `error` names to be created again.
    fn awaits_topic(&self, error: &Error) -> bool {
        let mut missing = self.missing_topic.lock();
        let known = missing.filter(|(_, is_back_at)| is_back_at.left().is_some()).map(|(until, _)| until);
        let (until, _) =
            *missing.insert((known.unwrap_or_else(|| Deadline::after(TOPIC_WAIT)), Deadline::after(TOPIC_WAIT)));
        drop(missing);
        if known.is_none() {
            self.report_problem(format!("a worker waits {TOPIC_WAIT:?} for a new topic: {error}"));
        }
        until.left().is_some()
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
