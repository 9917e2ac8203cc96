//! Finds out when the target has every change that the source had committed at some time.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::pipeline_status::{PipelineState, PipelineStatus};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pipeline::Pipeline;
use crate::connect::verify::database::{Result, SourceTables};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::pause_between_polls;

/// How long a source gets to become idle. One whose database is written all the time never does.
const IDLE_WAIT: Duration = Duration::from_secs(1);
/// How long the pipelines get to catch up after they have failed to do so within a whole timeout.
const STALLED_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A function like [`wait_until_delivered`], for two given pipelines.
pub(super) type WaitForPipelines = dyn Fn(Duration) -> Result<()> + Send + Sync;

/// Blocks until `source` is running without a snapshot to take, and `sink` has then committed all records in its topics.
/// Unlike [`Pipeline::wait_until_caught_up`], it does not need the source to become idle.
///
/// # Errors
/// [`ConnectorError::Fatal`] if a pipeline has ended or runs on another node, and [`ConnectorError::Retry`] on timeout.
pub fn wait_until_delivered(
    source: &Pipeline,
    sink: &Pipeline,
    timeout: Duration,
) -> std::result::Result<(), ConnectorError> {
    let deadline = Deadline::after(timeout);
    let left = || deadline.left().unwrap_or_default();
    if let Some(standby) = [source, sink].iter().find(|it| it.status().state == PipelineState::Standby) {
        return Err(ConnectorError::fatal(format!("pipeline {:?} is running on another node", standby.name())));
    }
    loop {
        if let Err(ended @ ConnectorError::Fatal(_)) = source.wait_until_caught_up(IDLE_WAIT.min(left())) {
            return Err(ended);
        }
        let before = activity(source);
        if before.is_none() {
            sink.wait_until_caught_up(left())?;
        }
        // The sink may have asked for a snapshot meanwhile.
        let Some(activity) = before.or_else(|| activity(source)) else { return Ok(()) };
        if deadline.left().is_none() {
            let cause = source.status().error.map(|error| format!(": {error}")).unwrap_or_default();
            return Err(ConnectorError::retry(format!("pipeline {:?} is {activity}{cause}", source.name())));
        }
        pause_between_polls(POLL_INTERVAL);
    }
}

/// Returns what a source is doing, unless it is simply following changes.
fn activity(source: &Pipeline) -> Option<&'static str> {
    let has_requests = !source.pending_snapshots().is_empty();
    let PipelineStatus { state, snapshot, .. } = source.status();
    match state {
        PipelineState::Running => (has_requests || snapshot.is_some()).then_some("taking a snapshot"),
        state => Some(state.as_str()),
    }
}

/// The way from a source's database to the target.
#[derive(Clone)]
pub(super) struct Delivery {
    pub(super) pipeline: String,
    pub(super) source: SourceTables,
    pub(super) wait_for_pipelines: Option<Arc<WaitForPipelines>>,
    /// Whether the last wait has timed out. Each table would otherwise wait for as long again.
    pub(super) is_stalled: Arc<Mutex<bool>>,
}

impl Delivery {
    /// Blocks until the target has every change that the source has committed so far, or until `is_wanted` is false.
    pub(super) fn wait(&self, deadline: Deadline, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        let (left, was_stalled) = (deadline.left().unwrap_or_default(), *self.is_stalled.lock());
        let result =
            self.wait_until(if was_stalled { Deadline::after(left.min(STALLED_WAIT)) } else { deadline }, is_wanted);
        if is_wanted() {
            let has_timed_out = was_stalled || left >= STALLED_WAIT && deadline.left().is_none();
            *self.is_stalled.lock() = result.is_err() && has_timed_out;
        }
        // A caller would repeat any other kind of error until its own deadline.
        result.map_err(|error| if was_stalled { ConnectorError::fatal(error.to_string()) } else { error })
    }

    fn wait_until(&self, deadline: Deadline, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        let Self { pipeline, source, wait_for_pipelines, .. } = self;
        let unknown = || ConnectorError::fatal("the progress of the pipelines is unknown; call `Verifier::pipelines`");
        let wait_for_pipelines = wait_for_pipelines.as_ref().ok_or_else(unknown)?;
        let pause = |duration| {
            pause_between_polls(duration);
            if deadline.left().is_none() || !is_wanted() {
                return Err(ConnectorError::retry(format!("pipeline {pipeline:?} is behind its database")));
            }
            Ok(())
        };
        // The rows of a snapshot have no position in the source's changes, so one that is under way must end first.
        wait_for_pipelines(deadline.left().unwrap_or_default())?;
        pause(Duration::ZERO)?;
        (source.0)(pipeline)?.wait_until_stored(&pause)?;
        wait_for_pipelines(deadline.left().unwrap_or_default())
    }

    /// Runs [`wait`](Self::wait) on another thread, so that the caller can go on reading rows.
    pub(super) fn start_barrier(&self, deadline: Deadline) -> Result<Barrier> {
        let (barrier, this) = (Barrier(Arc::default()), self.clone());
        let outcome = Arc::downgrade(&barrier.0);
        let wait = move || {
            let result = this.wait(deadline, &|| outcome.strong_count() > 0);
            drop(this);
            if let Some(outcome) = outcome.upgrade() {
                *outcome.lock() = Some(result);
            }
        };
        match std::thread::Builder::new().name("headwater-verify".into()).spawn(wait) {
            Ok(_) => Ok(barrier),
            Err(error) => Err(ConnectorError::retry(format!("cannot start a thread: {error}"))),
        }
    }
}

/// A [wait](Delivery::wait) that is under way. Dropping it ends its thread soon.
pub(super) struct Barrier(Arc<Mutex<Option<Result<()>>>>);

impl Barrier {
    /// Returns the outcome, once there is one.
    pub(super) fn outcome(&self) -> Option<Result<()>> {
        self.0.lock().take()
    }
}
