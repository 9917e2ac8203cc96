//! The state of a running worker: the queue that it serves now, and its response to errors.
//!
//! In a cluster, a node loses a queue when a write of its state fails or another node takes it over. The state in memory
//! may then differ from the stored one, so the worker opens the queue again.

use std::sync::Arc;

use crate::alert::Alert;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::{Backend, Queue};

/// The state that the threads or futures of a running worker share.
pub(super) struct Run {
    /// No other lock is taken while this one is held.
    served: Mutex<Arc<Served>>,
    /// Held while the queue is reopened. Contains the kind of the last error that was reported for that.
    reopening: Mutex<Option<&'static str>>,
    /// Used when the broker is closed, or an error ends the worker. The caller's handle may also stop other workers.
    pub(super) ended: StopHandle,
    error: Mutex<Option<Error>>,
    is_failing: AtomicBool,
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

    pub(super) fn is_lost(&self) -> bool {
        // A remote queue reconnects by itself.
        matches!(&self.queue.backend, Backend::Local(shared) if shared.queue.is_lost())
    }

    fn is_closed(&self) -> bool {
        self.queue.context().check_open().is_err()
    }

    fn report_problem(&self, problem: String) {
        self.queue.context().alerts.raise(Alert::QueueProblem { queue: self.queue.name().into(), problem });
    }

    pub(super) fn can_be_lost(&self) -> bool {
        self.queue.reopener.is_some()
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
        // Relaxed: a statistic.
        self.0.status.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Run {
    pub(super) fn new(queue: Queue, name: &str, concurrency: usize) -> Self {
        Self {
            served: Mutex::new(Served::new(queue, name, concurrency)),
            reopening: Mutex::new(None),
            ended: StopHandle::new(),
            error: Mutex::new(None),
            is_failing: AtomicBool::new(false),
        }
    }

    pub(super) fn served(&self) -> Arc<Served> {
        Arc::clone(&self.served.lock())
    }

    /// Handles the result of taking or settling a job of `served`. A job that could not be settled is delivered again.
    pub(super) fn note(&self, served: &Served, result: Result<()>) {
        match result {
            // Relaxed: the flag only limits the alerts to one per outage.
            Ok(()) => self.is_failing.store(false, Ordering::Relaxed),
            Err(_) if served.is_closed() => self.ended.stop(),
            // `reopen` reports the loss.
            Err(_) if served.is_lost() => {}
            // A worker's lock has no timeout, so it has ended with the connection to the broker, which reports that.
            Err(Error::DeliveryExpired { .. }) => {}
            Err(error) if may_pass(&error) => {
                // Relaxed: as above.
                if !self.is_failing.swap(true, Ordering::Relaxed) {
                    served.report_problem(format!("a worker cannot take or settle jobs, and keeps trying: {error}"));
                }
            }
            Err(error) => self.fail(error),
        }
    }

    /// Opens the queue again if it is lost, and returns whether the worker can go on. Blocks, unless another thread is
    /// already trying.
    pub(super) fn reopen(&self) -> bool {
        let Some(mut reported) = self.reopening.try_lock() else { return false };
        let served = self.served();
        let Some(builder) = served.queue.reopener.as_deref().filter(|_| served.is_lost()) else { return true };
        let Backend::Local(shared) = &served.queue.backend else { return true };
        let lost = &shared.queue;
        if lost.context.check_open().is_ok() && reported.is_none() {
            *reported = Some("");
            lost.report_problem("this node has lost the queue, and a worker is opening it again".into());
        }
        // The application's handles, and the jobs that still run, would keep the queue's name reserved.
        lost.membership.release();
        match builder.clone().build() {
            Ok(queue) => {
                let reopened = Served::new(queue, &served.status.name, served.status.concurrency);
                (*self.served.lock(), *reported) = (reopened, None);
                return true;
            }
            Err(_) if lost.context.check_open().is_err() => self.ended.stop(),
            Err(error) if !may_pass(&error) => self.fail(error),
            Err(error) if reported.replace(error.kind()) != Some(error.kind()) => {
                lost.report_problem(format!("a worker cannot open the queue again, and keeps trying: {error}"));
            }
            Err(_) => {}
        }
        false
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

/// Returns whether the cause of `error` can go away while the worker runs. An upgrade of the other nodes ends
/// [`Error::Unsupported`].
pub(super) fn may_pass(error: &Error) -> bool {
    error.is_full() || error.is_retriable() || matches!(error, Error::Unsupported { .. })
}
