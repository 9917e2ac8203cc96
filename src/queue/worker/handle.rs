//! The handle of a worker that runs on threads of its own.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;

use crate::common::error::{Error, Result};
use crate::platform::time::Deadline;
use crate::queue::worker::run::Run;
use crate::ring::stop::StopHandle;
use crate::ring::wait_any;

/// A worker that runs in the background, from [`Worker::spawn`](crate::Worker::spawn). Dropping the handle stops the worker
/// without waiting for it.
#[must_use = "dropping the handle stops the worker"]
pub struct WorkerHandle {
    pub(super) run: Arc<Run>,
    /// Used once all threads of the worker have ended.
    pub(super) exited: StopHandle,
    pub(super) stop_timeout: Option<Duration>,
}

impl WorkerHandle {
    /// Stops the worker, and blocks until its running handlers have ended and their jobs are settled. An ack that
    /// times out is [an alert](crate::Worker::until) and no error, and its job may run again.
    ///
    /// # Errors
    /// [`Error::Timeout`] if jobs are still not settled after the [`stop_timeout`](crate::Worker::stop_timeout). They keep their
    /// jobs until they return, or until [`Broker::close`](crate::Broker::close) releases the jobs without counting their
    /// deliveries. The error that has ended the worker earlier, as for [`Worker::run`](crate::Worker::run).
    pub fn stop(self) -> Result<()> {
        self.run.ended.stop();
        let alarm = self.stop_timeout.map(|timeout| self.run.alarm(timeout, || ()));
        let signals = Vec::from_iter(alarm.iter().map(|alarm| alarm.signal()).chain([&self.exited]));
        let notifiers = Vec::from_iter(signals.iter().map(|signal| signal.notifier()));
        wait_any(&notifiers, Deadline::never(), || signals.iter().any(|signal| signal.is_stopped()).then_some(()));
        self.outcome()
    }

    /// Async version of [`stop`](Self::stop). If the future is cancelled, the worker still stops.
    ///
    /// # Errors
    /// As [`stop`](Self::stop).
    pub async fn stop_async(self) -> Result<()> {
        self.run.ended.stop();
        match self.stop_timeout.map(|timeout| self.run.alarm(timeout, || ())) {
            Some(alarm) => _ = select(pin!(self.exited.stopped()), pin!(alarm.signal().stopped())).await,
            None => self.exited.stopped().await,
        }
        self.outcome()
    }

    /// Returns whether the worker has ended by itself: after an error, its [stop signal](crate::Worker::until) or the close
    /// of its broker. [`stop`](Self::stop) then returns its result at once.
    pub fn is_finished(&self) -> bool {
        self.exited.is_stopped()
    }

    fn outcome(&self) -> Result<()> {
        let after = self.stop_timeout.unwrap_or_default();
        let way_out =
            "handlers are still running, or the broker has not confirmed their results; close it to release their jobs";
        if self.is_finished() {
            self.run.finish()
        } else {
            Err(Error::Timeout { what: "stopping a worker", after, way_out })
        }
    }
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.run.ended.stop();
    }
}

impl fmt::Debug for WorkerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerHandle").field("is_finished", &self.is_finished()).finish_non_exhaustive()
    }
}
