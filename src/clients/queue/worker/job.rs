//! What a worker's handler receives and returns.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use crate::clients::consumer::keyed::stop::StopHandle;
use crate::clients::queue::job_options::JobHeaders;
use crate::clients::queue::job_record::JobRecord;
use crate::common::record::RecordView;

/// A decoded job, as a [`Worker`](crate::Worker) passes it to its handler. It dereferences to the value.
pub struct Job<T> {
    pub(super) value: T,
    pub(super) record: JobRecord,
    pub(super) delivery_count: u32,
    pub(super) stop: StopHandle,
}

impl<T> Job<T> {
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
        JobHeaders::parse(&self.record()).ok()?.id.map(|(id, _)| id)
    }

    /// Returns how many times the job has been delivered, including this time; see
    /// [`Delivery::delivery_count`](crate::Delivery::delivery_count).
    pub fn delivery_count(&self) -> u32 {
        self.delivery_count
    }

    /// Returns whether the worker has been asked to stop. It waits for running handlers, so a long one should check this
    /// now and then, and return [`JobError::defer`].
    pub fn is_stopping(&self) -> bool {
        self.stop.is_stopped()
    }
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

/// The reason why a handler has not finished its job.
///
/// `?` and `.into()` convert any error or text, including `anyhow::Error`. The job is then retried after the queue's
/// backoff, and after its last delivery the text goes into its dead letter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobError(pub(super) Failure);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Failure {
    Retry(String),
    Reject(String),
    Defer(Duration),
}

impl JobError {
    /// Makes the job a dead letter at once, because a retry would fail too.
    pub fn reject(error: impl fmt::Display) -> Self {
        Self(Failure::Reject(format!("{error:#}")))
    }

    /// Runs the job again after `delay`, and does not count this delivery.
    #[doc(alias = "snooze")]
    pub fn defer(delay: Duration) -> Self {
        Self(Failure::Defer(delay))
    }
}

impl<E: fmt::Display> From<E> for JobError {
    fn from(error: E) -> Self {
        Self(Failure::Retry(format!("{error:#}")))
    }
}
