//! What a worker's handler receives and returns.

use std::error::Error as StdError;
use std::fmt;
use std::iter::successors;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::clients::producer::atomic::AtomicBatch;
use crate::common::error::Result as QueueResult;
use crate::common::record::{Record, RecordView};
use crate::common::types::Timestamp;
use crate::queue::job_options::JobHeaders;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::job_store::encode_at;
use crate::ring::stop::StopHandle;

/// The most causes of a handler's error that are looked at. A chain of sources can be a cycle.
const CAUSES_MAX: usize = 64;

/// A decoded job, as a [`Worker`](crate::Worker) passes it to its handler. It dereferences to the value.
///
/// To test a handler without a broker, build its job by hand:
///
/// ```
/// use headwater::{Job, JobError, JobResult, StopHandle};
/// use std::time::Duration;
///
/// fn export(job: Job<u32>) -> JobResult {
///     if job.is_stopping() { Err(JobError::defer(Duration::ZERO)) } else { Ok(()) }
/// }
///
/// let stop = StopHandle::new();
/// stop.stop();
/// assert_eq!(export(Job::new(7)), Ok(()));
/// assert_eq!(export(Job::new(7).with_stop(&stop)), Err(JobError::defer(Duration::ZERO)));
/// ```
pub struct Job<T> {
    pub(super) value: T,
    pub(super) record: JobRecord,
    pub(super) delivery_count: u32,
    /// The signals that stop the worker.
    pub(super) stops: [StopHandle; 2],
    pub(super) cancellation: StopHandle,
    /// On a node, set once the handler has seen the cancellation. Its `Ok` then does not say that the job is done.
    pub(super) was_told: Option<Arc<OnceLock<()>>>,
}

impl<T> Job<T> {
    /// Creates a job for a test. It is on its first delivery, and has an empty record at offset 0.
    pub fn new(value: T) -> Self {
        let record = own_record(&Record::new(b"")).expect("an empty record is valid");
        Self {
            value,
            record,
            delivery_count: 1,
            stops: Default::default(),
            cancellation: StopHandle::new(),
            was_told: None,
        }
    }

    /// Sets the job's [record](Self::record), which also gives its [ID](Self::id). The value stays as it is.
    ///
    /// # Errors
    /// [`Error::InvalidRecord`](crate::Error::InvalidRecord) if the record is too large to be stored.
    pub fn with_record(self, record: &Record<'_>) -> QueueResult<Self> {
        Ok(Self { record: own_record(record)?, ..self })
    }

    /// Sets the job's [delivery count](Self::delivery_count).
    pub fn with_delivery_count(self, delivery_count: u32) -> Self {
        Self { delivery_count, ..self }
    }

    /// Makes `stop` stand for the worker's stop signal; see [`is_stopping`](Self::is_stopping).
    pub fn with_stop(self, stop: &StopHandle) -> Self {
        Self { stops: [stop.clone(), stop.clone()], ..self }
    }

    /// Makes `cancel` stand for the job's cancellation; see [`is_cancelled`](Self::is_cancelled).
    pub fn with_cancellation(self, cancel: &StopHandle) -> Self {
        Self { cancellation: cancel.clone(), ..self }
    }

    /// Returns the decoded value.
    pub fn into_value(self) -> T {
        self.value
    }

    /// Returns the job's record, for its key, headers, offset and timestamp.
    pub fn record(&self) -> RecordView<'_> {
        self.record.view()
    }

    /// Returns the job's [ID](crate::JobOptions::id), if it has one.
    pub fn id(&self) -> Option<&[u8]> {
        JobHeaders::id_of(&self.record())
    }

    /// Returns how many times the job has been delivered, including this time; see
    /// [`Delivery::delivery_count`](crate::Delivery::delivery_count).
    pub fn delivery_count(&self) -> u32 {
        self.delivery_count
    }

    /// Returns whether the worker has been asked to stop. It waits for running handlers, so a long one should check this
    /// now and then, and return [`JobError::defer`].
    pub fn is_stopping(&self) -> bool {
        self.stops.iter().any(StopHandle::is_stopped)
    }

    /// Returns whether the job has been [cancelled](crate::JobAction::Cancel). A long handler should then return, and its
    /// result is ignored. A remote worker learns of it within about a second.
    ///
    /// This also becomes `true` if the worker has lost the job, which then runs again: the broker has closed, the worker has not
    /// reached the queue's owner for 15 s, or a new owner has given the job to another worker. So it does if the topic is deleted.
    pub fn is_cancelled(&self) -> bool {
        let is_cancelled = self.cancellation.is_stopped();
        if let Some(was_told) = self.was_told.as_ref().filter(|_| is_cancelled) {
            was_told.get_or_init(|| ());
        }
        is_cancelled
    }

    /// Returns a future that completes when the job is [cancelled](Self::is_cancelled). It does not borrow the job.
    pub fn cancelled(&self) -> impl Future<Output = ()> + Send + use<T> {
        let cancellation = self.cancellation.clone();
        let was_told = self.was_told.clone();
        async move {
            cancellation.stopped().await;
            if let Some(was_told) = was_told {
                was_told.get_or_init(|| ());
            }
        }
    }
}

fn own_record(record: &Record<'_>) -> QueueResult<JobRecord> {
    let bytes = encode_at(record, 0, record.timestamp.unwrap_or(Timestamp(0)))?;
    Ok(JobRecord::of_single_batch(bytes).expect("the batch was just encoded"))
}

impl<T> Deref for Job<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Job<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T: fmt::Debug> fmt::Debug for Job<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut job = f.debug_struct("Job");
        job.field("value", &self.value).field("delivery_count", &self.delivery_count).finish_non_exhaustive()
    }
}

/// The result of a handler that has no error type of its own. End a closure with `JobResult::Ok(())` to name the type.
pub type JobResult<T = ()> = Result<T, JobError>;

/// Creates an empty batch. It is the output of a [`Worker`](crate::Worker)'s handler that returns `Ok(())`.
impl From<()> for AtomicBatch {
    fn from((): ()) -> Self {
        Self::new()
    }
}

/// The reason why a handler has not finished its job.
///
/// `?` and `.into()` convert text and any `Send + Sync` error, including `anyhow::Error`. The job is then retried after the
/// queue's backoff, and after its last delivery the text of the error and its causes goes into its dead letter.
///
/// [`reject`](Self::reject) and [`defer`](Self::defer) keep their effect inside another error, such as an `anyhow::Error`
/// with context, if that error gives them as its [`source`](StdError::source).
///
/// ```
/// use anyhow::{Context, ensure};
/// use headwater::{Job, JobError};
/// use std::time::Duration;
///
/// fn resize(job: Job<String>) -> anyhow::Result<()> {
///     let width: u32 = job.parse().map_err(JobError::reject).context("invalid width")?; // a dead letter at once
///     ensure!(!job.is_stopping(), JobError::defer(Duration::ZERO));
///     ensure!(width < 10_000, "not enough memory"); // retried
///     Ok(())
/// }
/// ```
///
/// An error type of your own that contains a `JobError` needs one more line, because the conversion accepts only errors
/// that are `Unpin`, and `JobError` is not:
///
/// ```
/// #[derive(Debug, thiserror::Error)]
/// enum MailError {
///     #[error("cannot reach the server")]
///     Io(#[from] std::io::Error),
///     #[error(transparent)]
///     Job(#[from] headwater::JobError),
/// }
/// impl Unpin for MailError {}
/// # let _ = headwater::JobError::from(MailError::Job("busy".into()));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobError {
    pub(super) text: String,
    pub(super) verdict: Verdict,
}

/// What happens to a job that has failed. It is the source of its [`JobError`], because some wrappers, such as a boxed
/// `anyhow::Error`, hide the type of the error inside them and pass on only its source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Verdict {
    #[error("the job can be retried")]
    Retry,
    #[error("the job is rejected")]
    Reject,
    #[error("the job runs again in {0:?}")]
    Defer(Duration),
}

impl JobError {
    /// Makes the job a dead letter at once, because a retry would fail too.
    pub fn reject(error: impl fmt::Display) -> Self {
        Self { text: format!("{error:#}"), verdict: Verdict::Reject }
    }

    /// Runs the job again after `delay`, and does not count this delivery.
    #[doc(alias = "snooze")]
    pub fn defer(delay: Duration) -> Self {
        Self { text: "deferred".into(), verdict: Verdict::Defer(delay) }
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl StdError for JobError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        (self.verdict != Verdict::Retry).then_some(&self.verdict)
    }
}

// A type that is an error cannot also convert from every error, because that overlaps with `From<T> for T`. The conversion
// below therefore asks for `Unpin`, which errors have in practice, and this bound, which never holds, takes `Unpin` from
// `JobError`. The compiler does not accept a `PhantomPinned` field as proof that the two do not overlap.
#[doc(hidden)]
impl Unpin for JobError where for<'a> Self: Copy {}

impl<'a, E: Into<Box<dyn StdError + Send + Sync + 'a>> + Unpin> From<E> for JobError {
    fn from(error: E) -> Self {
        let error = error.into();
        let mut text = error.to_string();
        let mut verdict = None;
        for cause in successors(error.source(), |&cause| cause.source()).take(CAUSES_MAX) {
            verdict = cause.downcast_ref::<Verdict>().copied();
            if verdict.is_some() {
                break;
            }
            // Many errors already end with the text of their source.
            let cause = cause.to_string();
            if !text.ends_with(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        Self { text, verdict: verdict.unwrap_or(Verdict::Retry) }
    }
}
