//! Turns the result of a handler into the settlement of its job.

use std::any::Any;
use std::thread;
use std::time::Duration;

use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::clients::producer::atomic::AtomicBatch;
use crate::common::error::{Error, Result};
use crate::queue::delivery::Delivery;
use crate::queue::store::failure::Reason;
use crate::queue::worker::job::{JobError, Verdict};

/// The pause after a call has failed for a reason that may pass, such as a full disk.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// Returns whether the cause of `error` can go away while a worker runs. An upgrade of the other nodes ends
/// [`Error::Unsupported`].
pub(super) fn may_pass(error: &Error) -> bool {
    error.is_full() || error.is_retriable() || matches!(error, Error::Unsupported { .. })
}

/// The reason why a job is not acked.
pub(super) enum Unfinished {
    Failed(JobError),
    Undecodable { error: String, is_rejected: bool },
}

/// The records to store with a job's ack, or the reason not to ack it.
pub(super) type Outcome = Result<Vec<PartitionBatch>, Unfinished>;

/// Converts a handler's result. That runs the application's code, which may panic.
pub(super) fn convert(handled: Result<impl Into<AtomicBatch>, impl Into<JobError>>) -> Result<AtomicBatch, JobError> {
    handled.map(Into::into).map_err(Into::into)
}

pub(super) fn outcome(delivery: &Delivery, handled: thread::Result<Result<AtomicBatch, JobError>>) -> Outcome {
    let handled = handled.unwrap_or_else(|panic| Err(panic_text("the handler", &*panic).into()));
    // Output for a deleted topic or another broker is a failure of the job, and must not end the worker.
    let output = handled.and_then(|mut output| Ok(output.partition_batches(delivery.context())?));
    output.map_err(Unfinished::Failed)
}

pub(super) fn panic_text(what: &str, panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    format!("{what} panicked: {}", text.unwrap_or("the panic has no message"))
}

pub(super) fn settle(mut delivery: Delivery, outcome: Outcome) -> Result<()> {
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
        Err(Unfinished::Undecodable { error, is_rejected: true }) => {
            delivery.with_error(error).reject_with(Reason::Undecodable)
        }
        // Another release of the worker may know this kind of job.
        Err(Unfinished::Undecodable { error, .. }) => delivery.with_error(error).retry_with(None, Reason::Undecodable),
    }
}

pub(super) async fn settle_async(delivery: Delivery, outcome: Outcome) -> Result<()> {
    match outcome {
        Ok(output) if output.is_empty() => delivery.ack_async().await,
        // These wait for the output, or may write a dead letter.
        _ => delivery.threads().unblock(move || settle(delivery, outcome)).await,
    }
}
