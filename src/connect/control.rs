//! The state that a pipeline's thread shares with its handle: the status, the request to stop, and alerts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::pipeline_status::{PipelineState, PipelineStatus, ReportsStatus};
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::clients::queue_admin::group_lag::{OpenPosition, Position};
use crate::common::types::{Offset, PartitionId};
use crate::connect::error::ConnectorError;
use crate::log::alert::Alert;
use crate::platform::sync::plain::{Condvar, Mutex};
use crate::platform::time::Deadline;

/// The shortest time between two alerts about a pipeline's dead letters.
const DEAD_LETTER_ALERT_INTERVAL: Duration = Duration::from_secs(60);
/// The most alerts that one report of problems raises. A migration can affect thousands of tables at once.
const PROBLEM_ALERTS_MAX: usize = 10;

/// A request that a source copy a table again.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct SnapshotRequest {
    /// The table as in the source's `tables` option, or `*` for all.
    pub(super) table: String,
    /// Whether a sink has made the request by itself. That does not override a source's option to take no snapshots.
    pub(super) is_automatic: bool,
}

/// The state that a pipeline's thread shares with its handle.
pub(super) struct Control {
    name: String,
    broker: Weak<BrokerContext>,
    /// The size above which the data that a source retains raises an alert.
    retained_bytes_max: u64,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    status: PipelineStatus,
    is_stopping: bool,
    has_ended: bool,
    /// The number of calls of `wait_until_caught_up` so far.
    asked: u64,
    /// The number of those calls that are answered.
    answered: u64,
    /// A sink's topics, each with its committed offsets. The lag is computed from them on request, because
    /// the thread may be blocked while it grows.
    delivered: Option<Vec<(Topic, BTreeMap<PartitionId, Offset>)>>,
    /// A problem that does not keep the pipeline from running. The status shows it if there is no error.
    notice: Option<String>,
    /// The same, for a problem that has raised an alert.
    warning: Option<String>,
    /// The connector's problems that do not stop it, by kind.
    problems: BTreeMap<&'static str, BTreeSet<String>>,
    snapshot_requests: Vec<SnapshotRequest>,
    /// The reason for each table whose latest request the source has refused.
    snapshot_refusals: BTreeMap<String, String>,
    /// Whether the last known size of the retained data was above the threshold.
    retains_too_much: bool,
    /// The time before which dead letters raise no further alert.
    silent_until: Option<Deadline>,
}

impl State {
    /// Returns whether the pipeline is retrying or has failed, and has not been stopped.
    fn has_outage(&self) -> bool {
        matches!(self.status.state, PipelineState::Retrying | PipelineState::Failed) && !self.is_stopping
    }
}

impl Control {
    pub(super) fn new(status: PipelineStatus, broker: &Arc<BrokerContext>, retained_bytes_max: u64) -> Self {
        let name = status.name.clone();
        let state = State {
            status,
            is_stopping: false,
            has_ended: false,
            asked: 0,
            answered: 0,
            delivered: None,
            notice: None,
            warning: None,
            problems: BTreeMap::new(),
            snapshot_requests: Vec::new(),
            snapshot_refusals: BTreeMap::new(),
            retains_too_much: false,
            silent_until: None,
        };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        Self { name, broker: Arc::downgrade(broker), retained_bytes_max, state, changed }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut PipelineStatus)) {
        change(&mut self.state.lock().status);
    }

    pub(super) fn set_delivered(&self, delivered: Vec<(Topic, BTreeMap<PartitionId, Offset>)>) {
        let _previous = self.state.lock().delivered.replace(delivered);
    }

    pub(super) fn set_notice(&self, notice: Option<String>) {
        self.state.lock().notice = notice;
    }

    /// Sets a notice about something that is stuck, and raises an alert when that begins and when it ends.
    pub(super) fn set_warning(&self, warning: Option<String>) {
        let before = std::mem::replace(&mut self.state.lock().warning, warning.clone());
        match (before, warning) {
            (None, Some(reason)) => self.alert(Alert::PipelineRetrying { pipeline: self.name.clone(), reason }),
            (Some(_), None) => self.alert(Alert::PipelineRecovered { pipeline: self.name.clone() }),
            _ => {}
        }
    }

    /// Replaces the problems of one `kind` that do not stop the pipeline. The status shows them, and each new one raises
    /// an alert. They outlast a retry, so a connector reports each kind again after it has opened.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), expect(dead_code, reason = "only for databases"))]
    pub(super) fn set_problems(&self, kind: &'static str, problems: impl IntoIterator<Item = String>) {
        let problems: BTreeSet<_> = problems.into_iter().collect();
        let mut state = self.state.lock();
        let before = state.problems.remove(kind).unwrap_or_default();
        let new: Vec<_> = problems.difference(&before).cloned().collect();
        state.problems.extend((!problems.is_empty()).then_some((kind, problems)));
        let has_recovered = !before.is_empty() && state.problems.is_empty();
        drop(state);
        self.warn(new);
        if has_recovered {
            self.alert(Alert::PipelineRecovered { pipeline: self.name.clone() });
        }
    }

    /// Raises an alert for each of `reasons`, and leaves the status as it is.
    pub(super) fn warn(&self, reasons: impl IntoIterator<Item = String>) {
        for reason in reasons.into_iter().take(PROBLEM_ALERTS_MAX) {
            self.alert(Alert::PipelineWarning { pipeline: self.name.clone(), reason });
        }
    }

    pub(super) fn request_snapshot(&self, request: SnapshotRequest) {
        let mut state = self.state.lock();
        state.snapshot_refusals.remove(&request.table);
        state.snapshot_requests.push(request);
    }

    /// Returns the reason why the source has refused the latest request for a snapshot of `table`.
    pub(super) fn snapshot_refusal(&self, table: &str) -> Option<String> {
        self.state.lock().snapshot_refusals.get(table).cloned()
    }

    /// Returns the requests for snapshots that the source has not [answered](Self::answer_snapshot_requests) yet.
    pub(super) fn snapshot_requests(&self) -> Vec<SnapshotRequest> {
        self.state.lock().snapshot_requests.clone()
    }

    /// Removes the first `count` requests for snapshots. The source's durable checkpoint has them, except those for the
    /// tables in `unknown`, which it does not capture.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), expect(dead_code, reason = "only for databases"))]
    pub(super) fn answer_snapshot_requests(&self, count: usize, unknown: impl IntoIterator<Item = String>) {
        let refusal = |table| {
            let reason = format!("cannot take a snapshot of {table}, which is not captured; check `tables`");
            (table, reason)
        };
        let refusals = BTreeMap::from_iter(unknown.into_iter().map(refusal));
        self.warn(refusals.values().cloned());
        let mut state = self.state.lock();
        state.snapshot_refusals.extend(refusals);
        state.snapshot_requests.drain(..count);
        self.changed.notify_all();
    }

    pub(super) fn set_retained_bytes(&self, bytes: u64) {
        let is_too_much = bytes > self.retained_bytes_max;
        let mut state = self.state.lock();
        state.status.retained_bytes = Some(bytes);
        if !std::mem::replace(&mut state.retains_too_much, is_too_much) && is_too_much {
            drop(state);
            self.alert(Alert::SourceRetainsData { pipeline: self.name.clone(), bytes });
        }
    }

    /// Records the result of a source's retention probe, unless the outage has ended meanwhile.
    pub(super) fn set_probed_bytes(&self, bytes: Option<u64>) {
        if self.state.lock().has_outage() {
            match bytes {
                Some(bytes) => self.set_retained_bytes(bytes),
                None => self.update(|status| status.retained_bytes = None),
            }
        }
    }

    /// Blocks until the pipeline is retrying or has failed. Returns `false` once it is stopped.
    pub(super) fn wait_for_outage(&self) -> bool {
        let mut state = self.state.lock();
        while !state.has_outage() && !state.is_stopping && !state.has_ended {
            self.changed.wait(&mut state);
        }
        state.has_outage()
    }

    /// Counts a dead letter, and raises an alert unless one was raised recently.
    pub(super) fn wrote_dead_letter(&self, topic: &str, reason: &str) {
        let mut state = self.state.lock();
        state.status.dead_letters += 1;
        if state.silent_until.is_none_or(|until| until.left().is_none()) {
            state.silent_until = Some(Deadline::after(DEAD_LETTER_ALERT_INTERVAL));
            drop(state);
            self.alert(Alert::DeadLetterWritten {
                pipeline: self.name.clone(),
                topic: topic.into(),
                reason: reason.into(),
            });
        }
    }

    /// Records that the connector is open. An outage goes on until the pipeline also makes progress.
    pub(super) fn opened(&self) {
        self.update(|status| {
            if status.state != PipelineState::Retrying {
                status.state = PipelineState::Running;
            }
        });
    }

    /// Records that the pipeline has committed `records`, or has nothing to do. That ends an outage.
    pub(super) fn progressed(&self, records: u64, bytes: u64) {
        let mut state = self.state.lock();
        let status = &mut state.status;
        (status.records, status.bytes, status.error) = (status.records + records, status.bytes + bytes, None);
        let was_retrying = std::mem::replace(&mut status.state, PipelineState::Running) == PipelineState::Retrying;
        if was_retrying && state.warning.is_none() {
            drop(state);
            self.alert(Alert::PipelineRecovered { pipeline: self.name.clone() });
        }
    }

    /// Records a failed attempt. Returns whether it is the first since the pipeline last made progress.
    pub(super) fn retrying(&self, reason: &str) -> bool {
        let mut state = self.state.lock();
        let status = &mut state.status;
        (status.errors, status.error) = (status.errors + 1, Some(reason.into()));
        let is_first = std::mem::replace(&mut status.state, PipelineState::Retrying) != PipelineState::Retrying;
        drop(state);
        if is_first {
            self.changed.notify_all();
            self.alert(Alert::PipelineRetrying { pipeline: self.name.clone(), reason: reason.into() });
        }
        is_first
    }

    /// Records that another node runs the pipeline.
    pub(super) fn standing_by(&self) {
        let _delivered = self.state.lock().delivered.take();
        self.update(|status| {
            (status.state, status.error, status.lag) = (PipelineState::Standby, None, None);
            (status.retained_bytes, status.snapshot) = (None, None);
        });
    }

    /// Records that the thread has ended and holds nothing any more, with the error if it has failed.
    pub(super) fn ended(&self, failure: Option<String>) {
        if let Some(reason) = &failure {
            self.alert(Alert::PipelineFailed { pipeline: self.name.clone(), reason: reason.clone() });
        }
        let mut state = self.state.lock();
        let status = &mut state.status;
        status.state = if failure.is_some() { PipelineState::Failed } else { PipelineState::Stopped };
        (status.errors, status.error, status.snapshot) = (status.errors + u64::from(failure.is_some()), failure, None);
        state.has_ended = true;
        self.changed.notify_all();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    pub(super) fn request_stop(&self) {
        self.state.lock().is_stopping = true;
        self.changed.notify_all();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    /// Blocks for `duration`. Returns `false` as soon as the pipeline is asked to stop.
    pub(super) fn wait(&self, duration: Duration) -> bool {
        !self.wait_until(Deadline::after(duration), |state| state.is_stopping)
    }

    /// Blocks until the thread has ended. Returns `false` on timeout.
    pub(super) fn wait_ended(&self, deadline: Deadline) -> bool {
        self.wait_until(deadline, |state| state.has_ended)
    }

    /// Returns the latest request to catch up, if it is not answered yet. The thread calls this before it looks for
    /// records, and [answers](Self::caught_up) if it finds none.
    pub(super) fn catch_up_request(&self) -> Option<u64> {
        let state = self.state.lock();
        Some(state.asked).filter(|asked| *asked > state.answered)
    }

    pub(super) fn caught_up(&self, request: u64) {
        self.state.lock().answered = request;
        self.changed.notify_all();
    }

    /// Blocks until the thread has found nothing more to do and has committed.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if the pipeline has ended, and [`ConnectorError::Retry`] on timeout.
    pub(super) fn wait_until_caught_up(&self, timeout: Duration) -> Result<(), ConnectorError> {
        let request = {
            let mut state = self.state.lock();
            state.asked += 1;
            state.asked
        };
        self.wait_until(Deadline::after(timeout), |state| state.answered >= request || state.has_ended);
        let state = self.state.lock();
        let (name, now) = (&self.name, state.status.state.as_str());
        let cause = state.status.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        match state.has_ended {
            _ if state.answered >= request => Ok(()),
            true => Err(ConnectorError::fatal(format!("pipeline {name:?} has {now}{cause}"))),
            false => Err(ConnectorError::retry(format!(
                "pipeline {name:?} has not caught up within {timeout:?} ({now}){cause}"
            ))),
        }
    }

    fn wait_until(&self, deadline: Deadline, is_done: impl Fn(&State) -> bool) -> bool {
        let mut state = self.state.lock();
        while !is_done(&state) {
            let Some(left) = deadline.left() else { return false };
            self.changed.wait_for(&mut state, left);
        }
        true
    }

    fn alert(&self, alert: Alert) {
        // A pipeline can fail before the application has subscribed.
        match (self.broker.upgrade(), &alert) {
            (Some(broker), Alert::PipelineFailed { .. }) => broker.alerts.raise_and_retain(alert),
            (Some(broker), _) => broker.alerts.raise(alert),
            (None, _) => {}
        }
    }
}

impl ReportsStatus for Control {
    fn status(&self) -> PipelineStatus {
        let (mut status, delivered) = {
            let state = self.state.lock();
            let is_running = state.status.state == PipelineState::Running;
            let notice = state.warning.as_ref().or(state.notice.as_ref()).filter(|_| is_running);
            let mut problems = state.problems.values().flatten().filter(|_| is_running);
            let problem = problems.next().map(|first| match problems.count() {
                0 => first.clone(),
                more => format!("{first} (and {more} more)"),
            });
            let error = state.status.error.as_ref().or(notice).cloned().or(problem);
            // Nothing measures a pipeline that was stopped.
            let retained_bytes = state.status.retained_bytes.filter(|_| !state.has_ended || state.has_outage());
            (PipelineStatus { error, retained_bytes, ..state.status.clone() }, state.delivered.clone())
        };
        if let Some(delivered) = delivered {
            let lag = |topic: &Topic, id, committed: Option<&Offset>| {
                let partition = topic.partition(id).ok()?;
                let position = committed.copied().map_or(Position::Uncommitted(0), Position::Committed);
                // A replica may only be behind its leader.
                let position = position.checked(|at| partition.replicated().is_none() && at > partition.log().end());
                OpenPosition::new(position, partition, None).lag().ok().map(|(lag, _)| lag)
            };
            let lags = delivered.iter().flat_map(|(topic, committed)| {
                (0..topic.partition_count()).filter_map(move |id| lag(topic, id, committed.get(&id)))
            });
            status.lag = Some(lags.sum());
        }
        status
    }
}
