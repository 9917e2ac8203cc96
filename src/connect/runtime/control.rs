//! The state that a pipeline's thread shares with its handle: the status, the request to stop, and alerts.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::admin::group_lag::OpenPosition;
use crate::admin::position::Position;
use crate::alert::Alert;
use crate::broker::pipeline_status::{PipelineState, PipelineStatus, ReportsStatus};
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicIdPartition};
use crate::connect::runtime::error::ConnectorError;
use crate::platform::sync::plain::{Condvar, Mutex};
use crate::platform::time::Deadline;

/// The shortest time between two alerts about a pipeline's dead letters.
const DEAD_LETTER_ALERT_INTERVAL: Duration = Duration::from_secs(60);
/// The most alerts that one report of problems raises. A migration can affect thousands of tables at once.
const PROBLEM_ALERTS_MAX: usize = 10;

/// A request that a source copy a table again.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::connect) struct SnapshotRequest {
    /// The table as in the source's `tables` option, or `*` for all.
    pub(in crate::connect) table: String,
    /// Whether a sink has made the request by itself. That does not override a source's option to take no snapshots.
    pub(in crate::connect) is_automatic: bool,
}

/// A user's request for a snapshot. It lets a sink erase what others have added to its copy, once.
#[derive(Clone)]
#[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), expect(dead_code, reason = "only for databases"))]
pub(in crate::connect) struct Consent {
    pub(in crate::connect) table: String,
    /// The only sink that may do so. With `None`, all may.
    pub(in crate::connect) sink: Option<String>,
    /// A random number that tells the request from others.
    pub(in crate::connect) id: u32,
}

/// The state that a pipeline's thread shares with its handle.
pub(in crate::connect) struct Control {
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
    wants_pause: bool,
    /// Whether the present attempt must end for a pause. Only the pipeline's thread clears it, so a connector cannot
    /// see it come and go.
    is_interrupted: bool,
    has_ended: bool,
    /// Whether the pipeline has ever failed.
    has_failed: bool,
    /// Whether the pipeline has had nothing to do at some time since it last failed.
    was_idle: bool,
    /// The bad record at which a sink has failed, until it is passed. Progress elsewhere is no recovery.
    blocked_at: Option<(TopicIdPartition, Offset)>,
    /// The number of calls of `wait_until_caught_up` so far.
    asked: u64,
    /// The number of those calls that are answered.
    answered: u64,
    /// A sink's topics, each with its committed offsets. The lag is computed from them on request, because
    /// the thread may be blocked while it grows.
    delivered: Option<Vec<(Topic, SortedMap<PartitionId, Offset>)>>,
    /// A problem that does not keep the pipeline from running. The status shows it if there is no error.
    notice: Option<String>,
    /// The same, for a problem that has raised an alert.
    warning: Option<String>,
    /// The connector's problems that do not stop it, by kind.
    problems: SortedMap<&'static str, SortedSet<String>>,
    /// The problems that need no person, by kind and by table.
    repairs: SortedMap<&'static str, SortedMap<String, String>>,
    /// Whether a problem has raised an alert since the pipeline last had none.
    has_warned: bool,
    snapshot_requests: Vec<SnapshotRequest>,
    /// The snapshots that a user has requested since the source was last idle, oldest first.
    consents: Vec<Consent>,
    /// The reason for each table whose latest request the source has refused.
    snapshot_refusals: SortedMap<String, String>,
    /// Whether the last known size of the retained data was above the threshold.
    retains_too_much: bool,
    /// The time before which dead letters raise no further alert.
    silent_until: Option<Deadline>,
    /// The same, for dead letters that come back.
    circles_silent_until: Option<Deadline>,
}

impl State {
    /// Returns whether the pipeline is retrying, has failed or is paused, and has not been stopped.
    fn has_outage(&self) -> bool {
        (self.is_in_trouble() || self.status.state == PipelineState::Paused) && !self.is_stopping
    }

    fn is_in_trouble(&self) -> bool {
        matches!(self.status.state, PipelineState::Retrying | PipelineState::Failed)
    }

    /// Enters a state in which the connector does not move records.
    fn halt(&mut self, state: PipelineState, error: Option<String>) {
        let status = &mut self.status;
        (status.state, status.errors, status.error) = (state, status.errors + u64::from(error.is_some()), error);
        // A source's lag can only have grown, so zero would mislead. That of a sink is computed on request.
        status.lag = status.lag.filter(|lag| *lag > 0);
        status.lag_bytes = status.lag_bytes.filter(|lag| *lag > 0);
    }
}

impl Control {
    pub(in crate::connect) fn new(
        status: PipelineStatus,
        broker: &Arc<BrokerContext>,
        retained_bytes_max: u64,
    ) -> Self {
        let name = status.name.clone();
        let state = State {
            status,
            is_stopping: false,
            wants_pause: false,
            is_interrupted: false,
            has_ended: false,
            has_failed: false,
            was_idle: false,
            blocked_at: None,
            asked: 0,
            answered: 0,
            delivered: None,
            notice: None,
            warning: None,
            problems: SortedMap::new(),
            repairs: SortedMap::new(),
            has_warned: false,
            snapshot_requests: Vec::new(),
            consents: Vec::new(),
            snapshot_refusals: SortedMap::new(),
            retains_too_much: false,
            silent_until: None,
            circles_silent_until: None,
        };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        Self { name, broker: Arc::downgrade(broker), retained_bytes_max, state, changed }
    }

    pub(in crate::connect) fn name(&self) -> &str {
        &self.name
    }

    pub(in crate::connect) fn update(&self, change: impl FnOnce(&mut PipelineStatus)) {
        change(&mut self.state.lock().status);
    }

    pub(in crate::connect) fn set_delivered(&self, delivered: Vec<(Topic, SortedMap<PartitionId, Offset>)>) {
        let _previous = self.state.lock().delivered.replace(delivered);
    }

    pub(in crate::connect) fn set_notice(&self, notice: Option<String>) {
        self.state.lock().notice = notice;
    }

    /// Sets a notice about something that is stuck, and raises an alert when that begins and when it ends.
    pub(in crate::connect) fn set_warning(&self, warning: Option<String>) {
        let before = std::mem::replace(&mut self.state.lock().warning, warning.clone());
        match (before, warning) {
            (None, Some(reason)) => self.alert(Alert::PipelineRetrying { pipeline: self.name.clone(), reason }),
            (Some(_), None) => self.alert(Alert::PipelineRecovered { pipeline: self.name.clone() }),
            _ => {}
        }
    }

    /// Replaces the problems of one `kind` that do not stop the pipeline. The status shows them, and each new one raises
    /// an alert. They outlast a retry, so a connector reports each kind again after it has opened.
    pub(in crate::connect) fn set_problems(&self, kind: &'static str, problems: impl IntoIterator<Item = String>) {
        let problems: SortedSet<_> = problems.into_iter().collect();
        let mut state = self.state.lock();
        let before = state.problems.remove(kind).unwrap_or_default();
        let new: Vec<_> = problems.difference(&before).cloned().collect();
        state.problems.extend((!problems.is_empty()).then_some((kind, problems)));
        state.has_warned |= !new.is_empty();
        drop(state);
        self.warn(new);
        self.report_recovery();
    }

    /// Replaces the problems of one `kind` that the pipeline is repairing by itself, each with its table. The status shows them,
    /// and each new table gives one piece of information.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn set_repairs(
        &self,
        kind: &'static str,
        repairs: impl IntoIterator<Item = (String, String)>,
    ) {
        let repairs = SortedMap::from_iter(repairs);
        let mut state = self.state.lock();
        let before = state.repairs.remove(kind).unwrap_or_default();
        let new = repairs.iter().filter(|(table, _)| !before.contains_key(*table)).take(PROBLEM_ALERTS_MAX);
        let messages = Vec::from_iter(new.map(|(_, message)| message.clone()));
        state.repairs.extend((!repairs.is_empty()).then_some((kind, repairs)));
        drop(state);
        for message in messages {
            self.alert(Alert::PipelineInfo { pipeline: self.name.clone(), message });
        }
        self.report_recovery();
    }

    /// Replaces both the [repairs](Self::set_repairs) and the [problems](Self::set_problems) of the pipeline's tables.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn set_tables(&self, repairs: Vec<(String, String)>, problems: Vec<String>) {
        // A table that moves from one list to the other has not recovered in between.
        if problems.is_empty() {
            self.set_repairs("tables", repairs);
            self.set_problems("tables", problems);
        } else {
            self.set_problems("tables", problems);
            self.set_repairs("tables", repairs);
        }
    }

    fn report_recovery(&self) {
        let mut state = self.state.lock();
        if state.problems.is_empty() && state.repairs.is_empty() && std::mem::take(&mut state.has_warned) {
            drop(state);
            self.alert(Alert::PipelineRecovered { pipeline: self.name.clone() });
        }
    }

    /// Raises an alert for each of `reasons`, and leaves the status as it is.
    pub(in crate::connect) fn warn(&self, reasons: impl IntoIterator<Item = String>) {
        for reason in reasons.into_iter().take(PROBLEM_ALERTS_MAX) {
            self.alert(Alert::PipelineWarning { pipeline: self.name.clone(), reason });
        }
    }

    /// Counts a gap that the pipeline is allowed to pass, and raises an alert.
    pub(in crate::connect) fn passed_gap(&self, loss: String) {
        self.count_gap(format!("{loss}; the pipeline allows data loss, and continues"));
    }

    /// Counts a gap, and raises an alert with `message`.
    pub(in crate::connect) fn count_gap(&self, message: String) {
        self.update(|status| status.gaps += 1);
        self.warn([message]);
    }

    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn request_snapshot(&self, request: SnapshotRequest) {
        let mut state = self.state.lock();
        state.snapshot_refusals.remove(&request.table);
        state.snapshot_requests.push(request);
    }

    /// Requests a snapshot for a user, with the [consent](Consent) for one sink or for all.
    pub(in crate::connect) fn request_for_user(&self, table: &str, sink: Option<&str>) {
        let consent =
            Consent { table: table.into(), sink: sink.map(String::from), id: RandomState::new().hash_one(()) as u32 };
        let mut state = self.state.lock();
        state.consents.retain(|earlier| (&earlier.table, &earlier.sink) != (&consent.table, &consent.sink));
        state.consents.push(consent);
        // The source must not find itself idle between the two.
        state.snapshot_refusals.remove(table);
        state.snapshot_requests.push(SnapshotRequest { table: table.into(), is_automatic: false });
    }

    /// Returns the users' requests, oldest first. The source may have answered some already.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn consents(&self) -> Vec<Consent> {
        self.state.lock().consents.clone()
    }

    /// Notes that the source has no snapshot left to take, except for the requests that it has not seen.
    pub(in crate::connect) fn snapshots_ended(&self) {
        let mut state = self.state.lock();
        if state.snapshot_requests.is_empty() && state.status.snapshot.is_none() {
            state.consents.clear();
        }
    }

    /// Returns the reason why the source has refused the latest request for a snapshot of `table`.
    pub(in crate::connect) fn snapshot_refusal(&self, table: &str) -> Option<String> {
        self.state.lock().snapshot_refusals.get(table).cloned()
    }

    /// Returns the requests for snapshots that the source has not [answered](Self::answer_snapshot_requests) yet.
    pub(in crate::connect) fn snapshot_requests(&self) -> Vec<SnapshotRequest> {
        self.state.lock().snapshot_requests.clone()
    }

    /// Removes the first `count` requests for snapshots. The source's durable checkpoint has them, except those for the
    /// tables in `unknown`, which it does not capture.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), expect(dead_code, reason = "only for databases"))]
    pub(in crate::connect) fn answer_snapshot_requests(&self, count: usize, unknown: impl IntoIterator<Item = String>) {
        let refusal = |table| {
            let reason = format!(
                "cannot take a snapshot of {table}, which is not captured; check `tables` and the source's status"
            );
            (table, reason)
        };
        let refusals = SortedMap::from_iter(unknown.into_iter().map(refusal));
        self.warn(refusals.values().cloned());
        let mut state = self.state.lock();
        state.snapshot_refusals.extend(refusals);
        state.snapshot_requests.drain(..count);
        self.changed.notify_all();
    }

    pub(in crate::connect) fn set_retained_bytes(&self, bytes: u64) {
        let is_too_much = bytes > self.retained_bytes_max;
        let mut state = self.state.lock();
        state.status.retained_bytes = Some(bytes);
        if !std::mem::replace(&mut state.retains_too_much, is_too_much) && is_too_much {
            drop(state);
            self.alert(Alert::SourceRetainsData { pipeline: self.name.clone(), bytes });
        }
    }

    /// Records the result of a source's retention probe, unless the outage has ended meanwhile.
    pub(in crate::connect) fn set_probed_bytes(&self, bytes: Option<u64>) {
        if self.state.lock().has_outage() {
            match bytes {
                Some(bytes) => self.set_retained_bytes(bytes),
                None => self.update(|status| status.retained_bytes = None),
            }
        }
    }

    /// Blocks for `pause`, and then until the pipeline is retrying, has failed or is paused. Returns `false` once it is stopped.
    pub(in crate::connect) fn wait_for_outage(&self, pause: Duration) -> bool {
        self.wait_until(Deadline::after(pause), |state| state.is_stopping);
        let mut state = self.state.lock();
        while !state.has_outage() && !state.is_stopping && !state.has_ended {
            self.changed.wait(&mut state);
        }
        state.has_outage()
    }

    /// Counts a dead letter, and raises an alert unless one was raised recently.
    pub(in crate::connect) fn wrote_dead_letter(&self, topic: &str, reason: impl FnOnce() -> String) {
        self.update(|status| status.dead_letters += 1);
        if is_alert_due(&mut self.state.lock().silent_until) {
            self.alert(Alert::DeadLetterWritten { pipeline: self.name.clone(), topic: topic.into(), reason: reason() });
        }
    }

    /// Raises an alert for a bad record that `topic` has already, unless one was raised recently.
    pub(in crate::connect) fn report_circle(&self, topic: &str) {
        if is_alert_due(&mut self.state.lock().circles_silent_until) {
            self.warn([format!(
                "a dead letter of {topic} has come back as a bad record, and is not written again; keep dead-letter \
                 topics out of the pipeline's topics"
            )]);
        }
    }

    /// Records that the connector is open. An outage goes on until the pipeline also makes progress.
    pub(in crate::connect) fn opened(&self) {
        let mut state = self.state.lock();
        if !state.is_in_trouble() {
            state.status.state = PipelineState::Running;
        }
    }

    /// Records that the pipeline has committed `records`, or with zero that it has nothing to do. That ends an outage.
    pub(in crate::connect) fn progressed(&self, records: u64, bytes: u64) {
        let mut state = self.state.lock();
        (state.status.records, state.status.bytes) = (state.status.records + records, state.status.bytes + bytes);
        if state.blocked_at.is_some() && state.status.state == PipelineState::Failed {
            return;
        }
        let has_recovered = state.is_in_trouble() && state.warning.is_none();
        state.was_idle |= records == 0;
        (state.status.state, state.status.error) = (PipelineState::Running, None);
        drop(state);
        if has_recovered {
            self.alert(Alert::PipelineRecovered { pipeline: self.name.clone() });
        }
    }

    /// Notes the bad record at which a sink has failed.
    pub(in crate::connect) fn block_at(&self, place: TopicIdPartition, offset: Offset) {
        self.state.lock().blocked_at = Some((place, offset));
    }

    /// Lets a sink recover if its bad record `is_passed`.
    pub(in crate::connect) fn unblock_if(&self, is_passed: impl FnOnce(&TopicIdPartition, Offset) -> bool) {
        self.state.lock().blocked_at.take_if(|(place, offset)| is_passed(place, *offset));
    }

    /// Returns the number of records that the pipeline has committed.
    pub(in crate::connect) fn records(&self) -> u64 {
        self.state.lock().status.records
    }

    /// Records a failed attempt. Returns whether it is the first since the pipeline last made progress.
    pub(in crate::connect) fn retrying(&self, reason: &str) -> bool {
        let mut state = self.state.lock();
        let is_first = state.status.state != PipelineState::Retrying;
        state.halt(PipelineState::Retrying, Some(reason.into()));
        drop(state);
        if is_first {
            self.changed.notify_all();
            self.alert(Alert::PipelineRetrying { pipeline: self.name.clone(), reason: reason.into() });
        }
        is_first
    }

    /// Records an error that the operator must correct. Returns whether the pipeline has been idle since the last one.
    pub(in crate::connect) fn failed(&self, reason: &str) -> bool {
        if self.failure().is_none() {
            self.alert(Alert::PipelineFailed { pipeline: self.name.clone(), reason: reason.into() });
        }
        let mut state = self.state.lock();
        state.halt(PipelineState::Failed, Some(reason.into()));
        (state.has_failed, state.status.snapshot) = (true, None);
        self.changed.notify_all();
        std::mem::take(&mut state.was_idle)
    }

    /// Returns the error if the pipeline has failed and not recovered.
    pub(in crate::connect) fn failure(&self) -> Option<String> {
        let state = self.state.lock();
        state.status.error.clone().filter(|_| state.status.state == PipelineState::Failed)
    }

    /// Returns whether another pipeline may take this one's name. A program that starts a failed pipeline again cannot
    /// know whether it has just recovered, so that makes no difference.
    pub(in crate::connect) fn is_replaceable(&self) -> bool {
        let state = self.state.lock();
        state.has_ended || state.has_failed
    }

    pub(in crate::connect) fn request_pause(&self, wants_pause: bool) {
        let mut state = self.state.lock();
        (state.wants_pause, state.is_interrupted) = (wants_pause, state.is_interrupted || wants_pause);
        self.changed.notify_all();
    }

    pub(in crate::connect) fn is_interrupted(&self) -> bool {
        self.state.lock().is_interrupted
    }

    /// Blocks the pipeline's thread for as long as the pipeline is to be paused.
    pub(in crate::connect) fn stay_paused(&self) {
        let mut state = self.state.lock();
        state.halt(PipelineState::Paused, None);
        state.status.snapshot = None;
        self.changed.notify_all();
        while state.wants_pause && !state.is_stopping {
            self.changed.wait(&mut state);
        }
        state.is_interrupted = false;
        if !state.is_stopping {
            state.status.state = PipelineState::Starting;
        }
    }

    /// Blocks until the pipeline is paused or has ended. Returns `false` on timeout.
    pub(in crate::connect) fn wait_paused(&self, deadline: Deadline) -> bool {
        self.wait_until(deadline, |state| state.has_ended || state.status.state == PipelineState::Paused)
    }

    /// Records that another node runs the pipeline.
    pub(in crate::connect) fn standing_by(&self) {
        let _delivered = self.state.lock().delivered.take();
        self.update(|status| {
            (status.state, status.error, status.lag) = (PipelineState::Standby, None, None);
            (status.retained_bytes, status.snapshot) = (None, None);
            (status.lag_bytes, status.files_behind) = (None, Vec::new());
        });
    }

    /// Records that the thread has ended and holds nothing any more, with the error if that has ended it.
    pub(in crate::connect) fn ended(&self, failure: Option<String>) {
        if let Some(reason) = &failure {
            self.alert(Alert::PipelineFailed { pipeline: self.name.clone(), reason: reason.clone() });
        }
        let mut state = self.state.lock();
        if failure.is_some() {
            state.halt(PipelineState::Failed, failure);
        } else if state.status.state != PipelineState::Failed {
            (state.status.state, state.status.error) = (PipelineState::Stopped, None);
        }
        (state.has_ended, state.status.snapshot) = (true, None);
        self.changed.notify_all();
    }

    pub(in crate::connect) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    pub(in crate::connect) fn request_stop(&self) {
        self.state.lock().is_stopping = true;
        self.changed.notify_all();
    }

    /// Returns whether the present attempt must end, for a stop or a pause.
    pub(in crate::connect) fn is_stopping(&self) -> bool {
        let state = self.state.lock();
        state.is_stopping || state.is_interrupted
    }

    pub(in crate::connect) fn is_stop_requested(&self) -> bool {
        self.state.lock().is_stopping
    }

    /// Blocks for `duration`. Returns `false` as soon as the pipeline is asked to stop or to pause.
    pub(in crate::connect) fn wait(&self, duration: Duration) -> bool {
        !self.wait_until(Deadline::after(duration), |state| state.is_stopping || state.is_interrupted)
    }

    /// Blocks until the thread has ended. Returns `false` on timeout.
    pub(in crate::connect) fn wait_ended(&self, deadline: Deadline) -> bool {
        self.wait_until(deadline, |state| state.has_ended)
    }

    /// Returns the latest request to catch up, if it is not answered yet. The thread calls this before it looks for
    /// records, and [answers](Self::caught_up) if it finds none.
    pub(in crate::connect) fn catch_up_request(&self) -> Option<u64> {
        let state = self.state.lock();
        Some(state.asked).filter(|asked| *asked > state.answered)
    }

    pub(in crate::connect) fn caught_up(&self, request: u64) {
        self.state.lock().answered = request;
        self.changed.notify_all();
    }

    /// Blocks until the thread has found nothing more to do and has committed.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if the pipeline has ended or failed, and [`ConnectorError::Retry`] on timeout.
    pub(in crate::connect) fn wait_until_caught_up(&self, timeout: Duration) -> Result<(), ConnectorError> {
        let request = {
            let mut state = self.state.lock();
            state.asked += 1;
            state.asked
        };
        let is_over = |state: &State| state.has_ended || state.status.state == PipelineState::Failed;
        self.wait_until(Deadline::after(timeout), |state| state.answered >= request || is_over(state));
        let state = self.state.lock();
        let (name, now) = (&self.name, state.status.state.as_str());
        let cause = state.status.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        match is_over(&state) {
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

/// Returns whether the time without alerts has passed, and if so starts the next.
fn is_alert_due(silent_until: &mut Option<Deadline>) -> bool {
    let is_due = silent_until.is_none_or(|until| until.left().is_none());
    if is_due {
        *silent_until = Some(Deadline::after(DEAD_LETTER_ALERT_INTERVAL));
    }
    is_due
}

impl ReportsStatus for Control {
    fn status(&self) -> PipelineStatus {
        let (mut status, delivered) = {
            let state = self.state.lock();
            let is_running = state.status.state == PipelineState::Running;
            let notice = state.warning.as_ref().or(state.notice.as_ref()).filter(|_| is_running);
            let repairs = state.repairs.values().flat_map(SortedMap::values);
            let mut problems = state.problems.values().flatten().chain(repairs).filter(|_| is_running);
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
            // A sink that has failed cannot confirm that its target has all records.
            status.lag = Some(lags.sum()).filter(|lag| *lag > 0 || status.state != PipelineState::Failed);
        }
        status
    }
}
