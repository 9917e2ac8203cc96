//! A background thread that runs jobs of one type. The first job starts it, and it exits when its `Worker` is dropped.
//!
//! The queue holds each job in a box, so the code of the channel and of the thread exists once, not once per type of job.

use std::any::Any;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread;

use crate::platform::fs::fork::Process;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crossbeam::channel::{self, RecvTimeoutError, Sender};

/// A lazily started background thread and its job queue.
pub(crate) struct Worker<T> {
    queue: JobQueue,
    job_type: PhantomData<fn(T)>,
}

/// The part of a worker that is the same for all types of jobs.
struct JobQueue {
    name: &'static str,
    run: Run,
    /// The sender of the job queue and the process that started the thread, or `None` until the first job. A forked
    /// child does not inherit the thread, so it must start its own. This lock guards nothing else.
    jobs: Mutex<Option<(Process, Sender<Job>)>>,
}

/// A job of the worker's type `T`.
type Work = Box<dyn Any + Send>;
type Run = std::sync::Arc<dyn Fn(Work) + Send + Sync>;

/// A job that runs as soon as possible, or after `due` if that is set.
struct Job {
    due: Option<Deadline>,
    work: Work,
}

impl<T: Send + 'static> Worker<T> {
    /// Creates a worker that calls `run` for each job, on a thread named `name`.
    pub(crate) fn new(name: &'static str, run: impl Fn(T) + Send + Sync + 'static) -> Self {
        let run = std::sync::Arc::new(move |work| run(Self::unbox(work)));
        Self { queue: JobQueue { name, run, jobs: Mutex::new(None) }, job_type: PhantomData }
    }

    /// Queues a job to run as soon as possible. If the thread cannot be started, gives `work` back in `Err`.
    pub(crate) fn submit(&self, work: T) -> Result<(), T> {
        enqueue(&self.queue, Job { due: None, work: Box::new(work) }).map_err(Self::unbox)
    }

    /// Queues a job to run once `due` has passed. If the thread cannot be started, gives `work` back in `Err`.
    pub(crate) fn submit_at(&self, due: Deadline, work: T) -> Result<(), T> {
        enqueue(&self.queue, Job { due: Some(due), work: Box::new(work) }).map_err(Self::unbox)
    }

    /// Asks the thread to exit, and returns immediately. The thread first runs the jobs that are due, and drops the
    /// others. Submitting another job starts a new thread.
    pub(crate) fn stop(&self) {
        *self.queue.jobs.lock() = None;
    }

    fn unbox(work: Work) -> T {
        *work.downcast().expect("a worker's queue should hold only its own type of job")
    }
}

/// Queues `job`, and starts the thread first if this process does not have it.
fn enqueue(JobQueue { name, run, jobs }: &JobQueue, job: Job) -> Result<(), Work> {
    let mut jobs = jobs.lock();
    if jobs.as_ref().is_none_or(|(process, _)| !process.is_current()) {
        let (sender, receiver) = channel::unbounded();
        let run = std::sync::Arc::clone(run);
        let started = thread::Builder::new().name(name.to_string()).spawn(move || work(&receiver, &*run));
        *jobs = started.is_ok().then_some((Process::current(), sender));
    }
    match &*jobs {
        Some((_, sender)) => sender.send(job).map_err(|refused| refused.0.work),
        None => Err(job.work),
    }
}

/// Runs one job and catches its panic, so that later jobs still run. The panic hook has already reported the panic.
fn run_one(run: &dyn Fn(Work), work: Work) {
    let _ = catch_unwind(AssertUnwindSafe(|| run(work)));
}

fn work(jobs: &channel::Receiver<Job>, run: &dyn Fn(Work)) {
    let mut later: BinaryHeap<Reverse<DelayedJob>> = BinaryHeap::new();
    loop {
        while let Some(Reverse(next)) = later.peek() {
            if next.due.left().is_some() {
                break;
            }
            later.pop().into_iter().for_each(|Reverse(job)| run_one(run, job.work));
        }
        let timeout =
            later.peek().map_or(std::time::Duration::MAX, |Reverse(next)| next.due.left().unwrap_or_default());
        let job = if later.is_empty() {
            jobs.recv().map_err(|_| RecvTimeoutError::Disconnected)
        } else {
            jobs.recv_timeout(timeout)
        };
        match job {
            Ok(Job { due: None, work }) => run_one(run, work),
            Ok(Job { due: Some(due), work }) => later.push(Reverse(DelayedJob { due, work })),
            Err(RecvTimeoutError::Timeout) => {}
            // The worker was stopped or dropped, so the delayed jobs are no longer needed.
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// A delayed job, ordered by its deadline.
struct DelayedJob {
    due: Deadline,
    work: Work,
}

impl PartialEq for DelayedJob {
    fn eq(&self, other: &Self) -> bool {
        self.due == other.due
    }
}

impl Eq for DelayedJob {}

impl PartialOrd for DelayedJob {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DelayedJob {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.due.cmp(&other.due)
    }
}

impl<T> fmt::Debug for Worker<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("name", &self.queue.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn delayed_job_runs_after_immediate_job() {
        let (done, seen) = channel::unbounded();
        let worker = Worker::new("headwater-test", move |job: u32| done.send(job).expect("the receiver should exist"));
        assert!(worker.queue.jobs.lock().is_none(), "the thread started before the first job");
        worker.submit_at(Deadline::after(Duration::from_secs(3600)), 3).expect("the thread should start");
        worker.submit(1).expect("the thread should start");
        worker.submit_at(Deadline::after(Duration::from_millis(20)), 2).expect("the thread should start");
        let wait = Duration::from_secs(10);
        assert_eq!((seen.recv_timeout(wait), seen.recv_timeout(wait)), (Ok(1), Ok(2)));
        drop(worker);
        assert_eq!(seen.recv_timeout(wait), Err(RecvTimeoutError::Disconnected), "the thread outlived its worker");
    }

    #[test]
    fn panicking_job_does_not_stop_later_jobs() {
        let (done, seen) = channel::unbounded();
        let worker = Worker::new("headwater-test", move |job: u32| {
            assert!(job != 1, "deliberate panic in job 1");
            done.send(job).expect("the receiver should exist");
        });
        worker.submit(1).expect("the thread should start");
        worker.submit(2).expect("the thread should be running");
        assert_eq!(seen.recv_timeout(Duration::from_secs(10)), Ok(2));
    }
}
