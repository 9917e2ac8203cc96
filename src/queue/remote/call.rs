//! The interface between a queue's handles and the connection to a broker in another process.
//!
//! An upper layer installs a [`QueueConnector`]. Each handle then gets a [`QueueLink`], to which it submits [`Call`]s.
//! Submitting never blocks, so blocking methods, futures and destructors all use the same path.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::topic::context::BrokerContext;
use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicIdPartition, TopicPartition};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::metrics::QueueMetrics;
use crate::queue::open_queue::WorkerStatus;
use crate::queue::shared::Settings;
use crate::queue::store::job_record::JobRecord;
use crate::ring::Notify;

/// Opens queues on a broker in another process. It must not hold a `Broker`, because the broker holds it.
pub(crate) trait QueueConnector: Send + Sync {
    /// Opens the queue `name`, and blocks until the broker has accepted the settings.
    ///
    /// # Errors
    /// As [`QueueBuilder::build`](crate::QueueBuilder::build).
    fn open(&self, context: &Arc<BrokerContext>, name: &str, settings: &Settings) -> Result<Arc<dyn QueueLink>>;
}

/// Reaches the queues that are open on other nodes of this broker's cluster. It must not hold a `Broker` either.
pub(crate) trait QueueForwarder: Send + Sync {
    /// Returns `false` if a member runs a release without worker sessions.
    fn is_supported(&self) -> bool;

    /// Returns whether another node promptly says that it has the queue open. Blocks.
    fn is_open_elsewhere(&self, name: &str) -> bool;

    /// Makes one attempt to open a session with that node, as the caller of `broker`. Blocks.
    ///
    /// # Errors
    /// That node's refusal, or [`Error::Timeout`] if none has the queue open.
    fn open(&self, broker: &Broker, name: &str, settings: &Settings) -> Result<Arc<dyn QueueLink>>;

    /// Returns a number that grows whenever a write of this node is acknowledged.
    fn write_mark(&self) -> u64;
}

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

    /// Returns whether the link has lost its broker and does not reconnect. All its calls then fail at once.
    fn is_lost(&self) -> bool {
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
}

/// A job that a link has taken.
#[derive(Debug)]
pub(crate) struct RemoteJob {
    pub(crate) key: DeliveryKey,
    pub(crate) partition: TopicPartition,
    pub(crate) record: JobRecord,
    pub(crate) delivery: u32,
    /// Used when the broker reports that the job is cancelled.
    pub(crate) cancellation: Option<StopHandle>,
}

#[derive(Debug)]
pub(crate) enum Call {
    /// Takes up to `max` jobs that are ready now, for the time `lock`. Answer: `Jobs`.
    Take { max: usize, lock: Duration },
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
    /// Acks a job that an earlier link has delivered. Answer: `Done` or `Expired`.
    AckMoved(TopicIdPartition, Offset),
}

/// A method of [`Delivery`](crate::Delivery) with its arguments. It is encoded with postcard, so variants may only be
/// added at the end.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum Settlement {
    Ack,
    /// The worker still holds the job if this fails before the ack is written.
    AckWith(#[cfg_attr(feature = "client", serde(deserialize_with = "bounded::batches"))] Vec<PartitionBatch>),
    /// Without a `delay`, the queue's backoff applies.
    Retry {
        delay: Option<Duration>,
        error: Option<String>,
    },
    Release(Duration),
    Reject {
        is_undecodable: bool,
        error: Option<String>,
    },
    Drop {
        error: Option<String>,
    },
    Extend(Duration),
}

impl Settlement {
    /// The delay of a `Release` that keeps the job's place in the queue. A broker before 0.1.4 takes it for an ordinary delay,
    /// whereas a new variant would end the session.
    pub(crate) const IN_PLACE: Duration = Duration::from_nanos(1);
    /// The start of the error of a `Reject` with the reason `undecodable`. Release 0.1.3 would retry a job that `is_undecodable`.
    pub(crate) const UNDECODABLE: &str = "headwater.undecodable: ";
}

#[derive(Debug)]
pub(crate) enum Answer {
    Done,
    /// The delivery had ended, so the call had no effect.
    Expired,
    Jobs(Vec<RemoteJob>),
    Redriven(u64),
    Metrics(Box<QueueMetrics>),
}

/// The answer to a call, once it has arrived.
pub(crate) struct Pending {
    /// No other lock is taken while this one is held.
    answer: Mutex<Option<Result<Answer>>>,
    pub(in crate::queue) arrived: Notify,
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

    pub(in crate::queue) fn is_complete(&self) -> bool {
        self.answer.lock().is_some()
    }

    /// Removes the answer if it has arrived.
    pub(in crate::queue) fn take(&self) -> Option<Result<Answer>> {
        self.answer.lock().take()
    }

    pub(in crate::queue) fn error(&self) -> Option<Error> {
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

    pub(in crate::queue) fn wait(&self) -> Result<Answer> {
        let answer = self.arrived.wait_without_spinning(Deadline::never(), || self.take());
        answer.expect("a wait without a deadline cannot time out")
    }

    pub(in crate::queue) async fn until_answered(&self) -> Result<Answer> {
        self.arrived.until(|| self.take()).await
    }
}

/// Decodes the lists of a request with a limit, because an element can take much more memory than bytes on the wire.
#[cfg(feature = "client")]
pub(crate) mod bounded {
    use std::fmt;

    use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

    use crate::batch::HEADER_LEN;
    use crate::broker::partition::atomic_batch::{ATOMIC_BYTES_MAX, PartitionBatch};

    /// The most record batches that fit into an atomic batch.
    pub(crate) const BATCHES_MAX: usize = ATOMIC_BYTES_MAX / HEADER_LEN;

    struct List<T> {
        max: usize,
        weight: fn(&T) -> usize,
    }

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {} elements", self.max)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
            let (mut list, mut total) = (Vec::new(), 0);
            while let Some(element) = elements.next_element()? {
                total += (self.weight)(&element);
                if total > self.max {
                    return Err(A::Error::invalid_length(total, &self));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    /// Decodes a list, and fails as soon as the weights of its elements exceed `max`.
    pub(crate) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
        from: D,
        max: usize,
        weight: fn(&T) -> usize,
    ) -> Result<Vec<T>, D::Error> {
        from.deserialize_seq(List { max, weight })
    }

    pub(in crate::queue) fn batches<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PartitionBatch>, D::Error> {
        list(from, BATCHES_MAX, |_| 1)
    }
}
