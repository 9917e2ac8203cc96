//! The interface between a queue's handle and its connection to a broker in another process.
//!
//! A handle submits [`Call`]s to its [`QueueLink`]. Submitting never blocks, so blocking methods, futures and destructors all use
//! the same path.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::partition::records::Records;
use crate::queue::resume::{Resumed, Resumption};
use crate::queue::settlement::Settlement;
use crate::queue::shared::Want;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::offers::TakeId;
use crate::ring::Notify;
use crate::ring::stop::StopHandle;

/// The connection of one handle and its clones to their queue.
pub(crate) trait QueueLink: Send + Sync {
    /// Starts the calls without blocking. Each gets an answer, at the latest when the link closes. A take sees the effect
    /// of every drop and release that was submitted before it.
    fn submit(&self, calls: Vec<(Call, Arc<Pending>)>);

    /// Runs `steering` on the broker, and returns the jobs that it describes. Blocks.
    ///
    /// # Errors
    /// The broker's error, [`Error::Timeout`] or [`Error::Unsupported`].
    fn steer(&self, steering: Steering) -> Result<Vec<JobInfo>>;

    /// Sends up to `max` dead jobs as new records, and returns their number. Blocks.
    ///
    /// # Errors
    /// As [`steer`](Self::steer).
    fn redrive_as_new(&self, max: u64) -> Result<u64>;

    /// Returns jobs that no caller has seen, without blocking and without using up a delivery.
    fn give_back(&self, jobs: Vec<RemoteJob>);

    /// Returns whether the broker gives a job up after some deliveries, although the queue has no dead-letter topic.
    fn gives_jobs_up(&self) -> bool {
        false
    }

    /// Returns whether the link has lost its session. Its calls then fail at once, with [`Error::GroupInUse`] if they were not sent.
    fn is_lost(&self) -> bool {
        false
    }

    /// Returns for how long the broker has not confirmed the session.
    fn silence(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns the take whose answer was still to come when the session was lost. No caller ever gets its jobs.
    fn missed_take(&self) -> Option<TakeId> {
        None
    }

    /// Returns whether the broker knows [`Call::Resume`]. A share group does not.
    fn can_resume(&self) -> bool {
        false
    }

    /// Lists a typed worker on the broker for as long as `worker` lives.
    fn add_worker(&self, worker: Weak<WorkerStatus>);

    /// Sends the submitted calls, and releases the jobs that are still held. Blocks for a few seconds at most.
    fn close(&self);
}

/// Identifies one delivery to the link that has made it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct DeliveryKey {
    /// The session with the broker. Its deliveries end with it.
    pub(crate) session: u128,
    pub(crate) number: u64,
    /// For a lease, the first offset of the part that is meant, and the one after it.
    pub(crate) part: Option<(Offset, Offset)>,
}

/// A job or a lease that a link has taken.
#[derive(Debug)]
pub(crate) struct RemoteJob {
    pub(crate) key: DeliveryKey,
    pub(crate) partition: TopicPartition,
    /// The job's record, or the last one of the lease.
    pub(crate) record: JobRecord,
    pub(crate) run: Option<Records>,
    pub(crate) delivery: u32,
    /// Used when the broker reports that the job is cancelled.
    pub(crate) cancellation: Option<StopHandle>,
}

#[derive(Debug)]
pub(crate) enum Call {
    /// Takes jobs that are ready now. Answer: `Jobs`.
    Take(Want),
    /// Waits until a take may find a job or an error. Answer: `Done`.
    Watch,
    /// Answer: `Done` or `Expired`.
    Settle(DeliveryKey, Settlement),
    /// Answer: `Redriven`.
    Redrive(u64),
    /// Answer: `Metrics`.
    Metrics,
    /// Waits until the queue's node has the jobs that were sent before. Answer: `Done`.
    CatchUp,
    /// Holds or acks the jobs that an earlier link has delivered. Each comes with its signal. Answer: `Resumed`.
    Resume(Vec<(Resumption, StopHandle)>),
    /// Takes back the deliveries of an earlier link's [missed take](QueueLink::missed_take). Answer: `Done`.
    UndoTake(TakeId),
}

#[derive(Debug)]
pub(crate) enum Answer {
    Done,
    /// The delivery had ended, so the call had no effect.
    Expired,
    Jobs(Vec<RemoteJob>),
    Redriven(u64),
    Metrics(Box<QueueMetrics>),
    Resumed(Vec<Resumed<DeliveryKey>>),
}

/// The answer to a call, once it has arrived.
pub(crate) struct Pending {
    /// No other lock is taken while this one is held.
    answer: Mutex<Option<Result<Answer>>>,
    pub(super) arrived: Notify,
}

impl Pending {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { answer: Mutex::new(None), arrived: Notify::new() })
    }

    /// Stores the answer and wakes the caller. That may run a waker, so hold no lock.
    pub(crate) fn complete(&self, answer: Result<Answer>) {
        *self.answer.lock() = Some(answer);
        self.arrived.notify_all();
    }

    pub(super) fn is_complete(&self) -> bool {
        self.answer.lock().is_some()
    }

    /// Removes the answer if it has arrived.
    pub(super) fn take(&self) -> Option<Result<Answer>> {
        self.answer.lock().take()
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(*self.answer.lock(), Some(Ok(Answer::Done)))
    }

    pub(super) fn error(&self) -> Option<Error> {
        self.answer.lock().as_ref()?.as_ref().err().cloned()
    }

    /// Removes the jobs of the answer, if it has any, and leaves [`Answer::Done`] in its place.
    pub(super) fn take_jobs(&self) -> Vec<RemoteJob> {
        let mut answer = self.answer.lock();
        let Some(Ok(Answer::Jobs(jobs))) = &mut *answer else { return Vec::new() };
        let jobs = std::mem::take(jobs);
        if !jobs.is_empty() {
            *answer = Some(Ok(Answer::Done));
        }
        jobs
    }

    pub(super) fn wait(&self) -> Result<Answer> {
        let answer = self.arrived.wait_without_spinning(Deadline::never(), || self.take());
        answer.expect("a wait without a deadline cannot time out")
    }

    pub(super) async fn until_answered(&self) -> Result<Answer> {
        self.arrived.until(|| self.take()).await
    }
}
