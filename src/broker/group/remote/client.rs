//! The consumer's side of a session with a group coordinator in a cluster.
//!
//! The consumer queues operations in a [`Mailbox`] and reads assignment changes from it. After joining, it blocks only
//! for commits. A [`GroupTransport`] exchanges the mailbox's contents with the coordinator and reports whether the
//! consumer is alive. A consumer that neither polls nor waits for records is evicted after its poll timeout.
#![cfg_attr(not(feature = "network"), allow(dead_code, reason = "only a client or a node has a coordinator elsewhere"))]

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, OnceLock};
#[cfg(feature = "network")]
use std::time::Duration;

use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::offsets::Commit;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::member_messages::{Granted, JoinKind, MemberOp};
use crate::broker::group::remote::member_messages::{HeartbeatRequest, HeartbeatResponse};
use crate::broker::group::resume::ResumePoints;
use crate::broker::group::state_machine::Heartbeat;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{LeaderEpoch, Offset, TopicId, TopicIdPartition};
use crate::log::epoch_history::EpochHistory;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The reason why a consumer is not a member after its poll has reported an error of the membership.
const FAILED: &str = "its session with the coordinator has failed";

/// Returns the error of a member that has not reached its coordinator for the time `after`.
#[cfg(feature = "network")]
pub(crate) fn coordinator_timeout(after: Duration) -> Error {
    let way_out = "try again, and check that a majority of the cluster's nodes is running and reachable";
    Error::Timeout { what: "waiting for the group coordinator", after, way_out }
}

/// Forwards member operations and admin requests to the node that is the group coordinator.
pub(crate) trait GroupTransport: Send + Sync + fmt::Debug {
    /// Starts a background task that sends the mailbox's queued operations to the coordinator in heartbeats, and
    /// delivers the responses. The task runs until the consumer leaves or its membership ends.
    fn start_session(&self, post: Arc<Mailbox>);

    /// Sends an admin request to the coordinator and blocks for the response.
    ///
    /// # Errors
    /// The coordinator's error, or an error if no coordinator is reachable.
    fn ask(&self, inquiry: GroupAdminRequest) -> Result<GroupAdminResponse>;

    /// Blocks briefly until the coordinator knows about the dropped members of `group`, so that the caller's next
    /// request does not find them in it.
    fn wait_for_leaving(&self, group: &str);

    /// Asks the coordinator for a group's resume points, and blocks for the response. Returns `None` if the transport
    /// has no request for them.
    fn resume_points(&self, _group: &str) -> Option<Result<ResumePoints>> {
        None
    }

    /// Asks the nodes to close the queue `group` if they keep it open only for Kafka's share consumers, and blocks for
    /// their responses. Returns whether the group's reservation is about to end, so that the caller should try again.
    fn request_handover(&self, _group: &str) -> bool {
        false
    }
}

/// A consumer's handle to its membership at a cluster's coordinator. Dropping it leaves the group.
#[derive(Debug)]
pub(crate) struct RemoteMember(Arc<Mailbox>);

/// The state shared by a remote member and the transport task that talks to its coordinator.
#[derive(Debug)]
pub(crate) struct Mailbox {
    pub(crate) group: String,
    pub(crate) spec: JoinSpec,
    pub(crate) join_kind: JoinKind,
    /// A counter that increases with every response from the coordinator, and when the membership ends.
    version: AtomicU64,
    /// Wakes the consumer when the coordinator responds or the membership ends.
    changed: Notify,
    /// Wakes the background heartbeat task when there is something to send to the coordinator.
    request_due: Notify,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    status: MemberStatus,
    generation: u32,
    assigned: Vec<TopicIdPartition>,
    revoke: Vec<TopicIdPartition>,
    /// The cached committed and start offsets of the partitions that the member owns.
    granted: SortedMap<TopicIdPartition, Granted>,
    /// The leader epochs of the positions in those partitions, if the transport commits them.
    epochs: SortedMap<TopicIdPartition, Arc<EpochHistory>>,
    /// The sequence number of the last heartbeat response received from the coordinator.
    last_response: u64,
    /// Queued operations (commits, releases and so on) that the coordinator has not acknowledged.
    operations: VecDeque<MemberOp>,
    /// The sequence number of the oldest queued operation that the coordinator has not acknowledged.
    first: u64,
    /// Handles for delivering the results of pending offset commits, by the sequence number of the commit operation.
    commits: SortedMap<u64, Arc<Outcome>>,
    has_polled: bool,
    /// Number of the consumer's receive calls that are currently waiting for records.
    waits: usize,
    /// Whether the last heartbeat reported that the consumer is not polling.
    is_silent: bool,
    has_left: bool,
    /// The time until which the consumer waits for its first assignment.
    join_deadline: Deadline,
    /// Whether the consumer has started at the end of a partition, where a later owner would find another offset.
    starts_at_latest: bool,
    expects_new_topics: bool,
    /// An error for the next poll that does not end the membership.
    problem: Option<Error>,
    /// Whether the last poll has returned such an error.
    has_reported: bool,
    /// Whether the member has been assigned partitions that it may not read.
    has_denied_partitions: bool,
    /// Whether the coordinator has been silent for so long that it may have evicted the member.
    is_in_doubt: bool,
}

#[derive(Debug)]
enum MemberStatus {
    Joining,
    Member(MemberId),
    /// The join failed or the membership has ended, with this error.
    Ended(Error),
}

/// The eventual result of a commit that was sent to the coordinator.
#[derive(Debug)]
pub(crate) struct Outcome {
    result: OnceLock<Result<()>>,
    completed: Notify,
    /// The leader epoch of each offset when the commit was made. The consumer may go back in the log before it is sent.
    epochs: Vec<Option<LeaderEpoch>>,
}

impl Outcome {
    fn complete(&self, outcome: Result<()>) {
        // A lost response can deliver the same result twice, so a second `set` is ignored.
        let _ = self.result.set(outcome);
        self.completed.notify_all();
    }

    /// Blocks until the commit's result is known.
    ///
    /// # Errors
    /// The reason why the commit failed. After [`Error::Evicted`] it may still have been applied, if the coordinator
    /// was lost.
    pub(crate) fn wait(&self) -> Result<()> {
        self.completed.wait(Deadline::never(), || self.result.get().cloned()).expect("there is no deadline")
    }

    /// Async variant of [`wait`](Self::wait).
    ///
    /// # Errors
    /// The errors of [`wait`](Self::wait).
    pub(crate) async fn until(&self) -> Result<()> {
        self.completed.until(|| self.result.get().cloned()).await
    }
}

impl RemoteMember {
    /// Creates a member and starts joining the group through the given transport, without waiting for the result.
    pub(crate) fn new(group: &str, spec: JoinSpec, arrival: JoinKind, transport: &dyn GroupTransport) -> Self {
        let state = State {
            status: MemberStatus::Joining,
            generation: 0,
            assigned: Vec::new(),
            revoke: Vec::new(),
            granted: SortedMap::new(),
            epochs: SortedMap::new(),
            last_response: 0,
            operations: VecDeque::new(),
            first: 0,
            commits: SortedMap::new(),
            has_polled: true,
            waits: 0,
            is_silent: false,
            has_left: false,
            join_deadline: Deadline::never(),
            starts_at_latest: false,
            expects_new_topics: false,
            problem: None,
            has_reported: false,
            has_denied_partitions: false,
            is_in_doubt: false,
        };
        let (version, news, calls) = (AtomicU64::new(0), Notify::new(), Notify::new());
        let mailbox = Mailbox {
            group: group.into(),
            spec,
            join_kind: arrival,
            version,
            changed: news,
            request_due: calls,
            state: Mutex::new(state),
        };
        let this = Self(Arc::new(mailbox));
        transport.start_session(Arc::clone(&this.0));
        this
    }

    /// Blocks until the coordinator has accepted the join and sent its first response, or until the
    /// [join deadline](Mailbox::set_join_deadline).
    ///
    /// # Errors
    /// The reason why the join failed.
    pub(crate) fn wait_joined(&self) -> Result<()> {
        while let Some(deadline) = self.join_deadline().filter(|deadline| deadline.left().is_some()) {
            self.0.changed.wait(deadline, || (self.join_deadline() != Some(deadline)).then_some(()));
        }
        match &self.0.state.lock().status {
            MemberStatus::Joining | MemberStatus::Member(_) => Ok(()),
            MemberStatus::Ended(error) => Err(error.clone()),
        }
    }

    /// Returns the time until which the consumer should wait for its first assignment, or `None` if it is not joining.
    pub(crate) fn join_deadline(&self) -> Option<Deadline> {
        let state = self.0.state.lock();
        matches!(state.status, MemberStatus::Joining).then_some(state.join_deadline)
    }

    /// Returns whether the member has been assigned partitions that it may not read.
    pub(crate) fn has_denied_partitions(&self) -> bool {
        self.0.state.lock().has_denied_partitions
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.0.state.lock().is_in_doubt
    }

    /// Tells the transport that the group must be able to recognise the topics that are created later.
    pub(crate) fn expect_new_topics(&self) {
        self.0.state.lock().expects_new_topics = true;
    }

    /// Tells the transport that the consumer starts at the end of partitions that have no committed offset.
    pub(crate) fn start_at_latest(&self) {
        if !std::mem::replace(&mut self.0.state.lock().starts_at_latest, true) {
            // An evicted member has no start offset to record.
            let _ = self.send(|_| MemberOp::StartAtLatest);
        }
    }

    /// Blocks until the coordinator has applied the queued operations, the membership ends, or `deadline` passes.
    pub(crate) fn wait_applied(&self, deadline: Deadline) {
        self.0.changed.wait_without_spinning(deadline, || {
            let state = self.0.state.lock();
            (state.operations.is_empty() || matches!(state.status, MemberStatus::Ended(_))).then_some(())
        });
    }

    /// Leaves the group, as dropping the member does.
    pub(crate) fn leave(&self) {
        self.0.leave();
    }

    /// Returns the group's name.
    pub(crate) fn group(&self) -> &str {
        &self.0.group
    }

    /// Returns the member ID, or 0 before the join completes and after the membership ends.
    pub(crate) fn id(&self) -> MemberId {
        match self.0.state.lock().status {
            MemberStatus::Member(id) => id,
            MemberStatus::Joining | MemberStatus::Ended(_) => MemberId(0),
        }
    }

    /// Returns the notifier that fires when the coordinator responds or the membership ends.
    pub(crate) fn changed(&self) -> &Notify {
        &self.0.changed
    }

    /// Returns a counter that increases when the coordinator responds or the membership ends.
    pub(crate) fn version(&self) -> u64 {
        // Relaxed: callers register with `changed` first, whose fences order the load.
        self.0.version.load(Ordering::Relaxed)
    }

    /// Records a poll and returns the assignment changes received since the last one.
    ///
    /// # Errors
    /// [`Error::Evicted`], or the reason why the membership failed. Such a failure is returned once. The member then
    /// counts as evicted, so that the consumer's next poll joins again.
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        let mut state = self.0.state.lock();
        if let MemberStatus::Ended(error) = &state.status {
            let error = error.clone();
            if self.0.join_kind != JoinKind::Exclusive && !error.is_closed() && !matches!(error, Error::Evicted { .. })
            {
                let group = self.0.group.clone();
                state.status = MemberStatus::Ended(Error::Evicted { group, reason: FAILED, may_rejoin: true });
            }
            return Err(error);
        }
        state.has_polled = true;
        // A consumer that pauses after errors would find a new one at each poll, and never read its other topics.
        let problem = state.problem.take().filter(|_| !state.has_reported);
        state.has_reported = problem.is_some();
        problem.map_or(Ok(()), Err)?;
        let was_silent = std::mem::take(&mut state.is_silent);
        let (assigned, revoke) = (std::mem::take(&mut state.assigned), std::mem::take(&mut state.revoke));
        let heartbeat = Heartbeat { generation: state.generation, assigned, revoke };
        drop(state);
        if was_silent {
            self.0.request_due.notify_all();
        }
        Ok(heartbeat)
    }

    /// Queues a change of the member's subscription, to be sent to the coordinator in the next heartbeat.
    ///
    /// # Errors
    /// The errors of [`sync`](Self::sync).
    pub(crate) fn subscribe(&self, topics: SortedSet<TopicId>) -> Result<()> {
        self.send(|_| MemberOp::Subscribe(topics)).map(drop)
    }

    /// Queues the release of revoked partitions, to be sent to the coordinator in the next heartbeat.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        if !partitions.is_empty() {
            // The error is ignored, because an evicted member owns no partitions.
            let _ = self.send(|state| {
                partitions.iter().for_each(|place| _ = (state.granted.remove(place), state.epochs.remove(place)));
                // A new coordinator may have repeated the revocation.
                let released = SortedSet::from_iter(partitions);
                state.revoke.retain(|place| !released.contains(place));
                MemberOp::Release(partitions.to_vec())
            });
        }
    }

    /// Returns the cached committed offset of a partition that this member owns, if there is one.
    pub(crate) fn committed(&self, place: TopicIdPartition) -> Option<Offset> {
        self.0.state.lock().granted.get(&place)?.committed
    }

    /// Returns the history from which the commits of a partition take their leader epoch.
    pub(crate) fn epochs(&self, place: TopicIdPartition) -> Option<Arc<EpochHistory>> {
        self.0.state.lock().epochs.get(&place).cloned()
    }

    /// Returns the committed offset or recorded start offset of a partition. If neither exists, calls `start` and
    /// reports its result to the coordinator as the start offset.
    ///
    /// # Errors
    /// The error of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        let known = self.0.state.lock().granted.get(&place).cloned();
        if let Some(offset) = known.and_then(|granted| granted.committed.or(granted.start_offset)) {
            return Ok(offset);
        }
        let offset = start()?;
        // The error is ignored, because an evicted member has no start offset to record.
        let _ = self.send(|state| {
            state.granted.entry(place).and_modify(|granted| granted.start_offset = Some(offset));
            MemberOp::Begin(place, offset)
        });
        Ok(offset)
    }

    /// Returns the cached offsets of all partitions that the coordinator has assigned to this member. For a reader that
    /// reserved the whole group, these are all partitions that had a committed offset at that time.
    pub(crate) fn all_committed(&self) -> Vec<Granted> {
        self.0.state.lock().granted.values().cloned().collect()
    }

    /// Queues an offset commit with `metadata`, and returns a handle to its result.
    ///
    /// # Errors
    /// The errors of [`sync`](Self::sync).
    pub(crate) fn commit(&self, commits: &[Commit], metadata: &'static str) -> Result<Arc<Outcome>> {
        self.send_commit(MemberOp::Commit(commits.to_vec(), metadata.into()))
    }

    /// Queues an offset commit for the coordinator, and returns a handle to its result. `operation` must be
    /// `MemberOp::Commit` or `MemberOp::CommitWith`.
    ///
    /// # Errors
    /// The errors of [`sync`](Self::sync).
    pub(crate) fn send_commit(&self, operation: MemberOp) -> Result<Arc<Outcome>> {
        let epochs = if let MemberOp::Commit(commits, _) = &operation { self.0.epochs_at(commits) } else { Vec::new() };
        let outcome = Arc::new(Outcome { result: OnceLock::new(), completed: Notify::new(), epochs });
        let theirs = Arc::clone(&outcome);
        self.send(|state| {
            let number = state.first + state.operations.len() as u64;
            state.commits.insert(number, theirs);
            operation
        })?;
        Ok(outcome)
    }

    fn send(&self, errand: impl FnOnce(&mut State) -> MemberOp) -> Result<()> {
        let mut state = self.0.state.lock();
        if let MemberStatus::Ended(error) = &state.status {
            return Err(error.clone());
        }
        let errand = errand(&mut state);
        state.operations.push_back(errand);
        drop(state);
        self.0.request_due.notify_all();
        Ok(())
    }

    /// Marks the member as waiting for records until the guard is dropped. A waiting member does not hit its poll
    /// timeout.
    pub(crate) fn wait(&self) -> WaitGuard {
        self.0.state.lock().waits += 1;
        WaitGuard(Arc::clone(&self.0))
    }
}

/// Guard that prevents a member in a cluster from being evicted for not polling while the member waits for records.
#[derive(Debug)]
pub(crate) struct WaitGuard(Arc<Mailbox>);

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.waits -= 1;
        // The end of a wait counts as a poll.
        state.has_polled = true;
    }
}

impl Drop for RemoteMember {
    fn drop(&mut self) {
        self.0.leave();
    }
}

impl Mailbox {
    /// Tells the background heartbeat task that the consumer is leaving its group.
    pub(crate) fn leave(&self) {
        self.state.lock().has_left = true;
        self.request_due.notify_all();
    }

    /// Blocks until the membership has ended, or until `deadline`.
    pub(crate) fn wait_ended(&self, deadline: Deadline) {
        self.changed.wait(deadline, || matches!(self.state.lock().status, MemberStatus::Ended(_)).then_some(()));
    }
}

/// The methods for the background task that exchanges heartbeats with the coordinator.
impl Mailbox {
    pub(crate) fn has_left(&self) -> bool {
        self.state.lock().has_left
    }

    /// Resets the sequence number of the last heartbeat response, because a new coordinator numbers its responses from
    /// the start.
    #[cfg(feature = "network")]
    pub(crate) fn reset_for_new_coordinator(&self) {
        self.state.lock().last_response = 0;
    }

    /// Builds the next heartbeat request, which includes all unacknowledged operations.
    pub(crate) fn next_request(&self) -> HeartbeatRequest {
        let mut state = self.state.lock();
        let is_alive = std::mem::take(&mut state.has_polled) || state.waits > 0;
        state.is_silent = !is_alive;
        let errands = state.operations.iter().cloned().collect();
        HeartbeatRequest { last_response: state.last_response, first: state.first, operations: errands, is_alive }
    }

    /// Waits until there is a reason to contact the coordinator before the next regular heartbeat: an operation is
    /// queued, the consumer has resumed polling, or the consumer has left the group.
    #[cfg(feature = "network")]
    pub(crate) async fn until_request_due(&self) {
        self.request_due.until(|| self.state.lock().is_request_due().then_some(())).await;
    }

    /// Blocking variant of [`until_request_due`](Self::until_request_due), which also ends at `deadline`.
    #[cfg(feature = "client")]
    pub(crate) fn wait_request_due(&self, deadline: Deadline) {
        self.request_due.wait(deadline, || self.state.lock().is_request_due().then_some(()));
    }

    /// Limits the consumer's wait for its first assignment. A join that waits for other members needs this, because
    /// they may be polled by the thread that is waiting.
    #[cfg(feature = "client")]
    pub(crate) fn set_join_deadline(&self, deadline: Deadline) {
        let mut state = self.state.lock();
        state.join_deadline = state.join_deadline.earlier(deadline);
        drop(state);
        self.notify_consumer();
    }

    #[cfg(feature = "client")]
    pub(crate) fn expects_new_topics(&self) -> bool {
        self.state.lock().expects_new_topics
    }

    /// Returns whether the start offsets that the consumer reports depend on the time at which it has started.
    #[cfg(feature = "client")]
    pub(crate) fn starts_at_latest(&self) -> bool {
        self.state.lock().starts_at_latest
    }

    /// Gives the consumer the epoch history of a partition that is about to be assigned to it.
    #[cfg(feature = "client")]
    pub(crate) fn share_epochs(&self, place: TopicIdPartition, epochs: &Arc<EpochHistory>) {
        self.state.lock().epochs.insert(place, Arc::clone(epochs));
    }

    /// Returns the leader epoch of each offset, as far as the consumer has read now.
    pub(crate) fn epochs_at(&self, commits: &[Commit]) -> Vec<Option<LeaderEpoch>> {
        let state = self.state.lock();
        commits.iter().map(|it| state.epochs.get(&(it.topic, it.partition))?.epoch_at(it.offset)).collect()
    }

    /// Returns the leader epochs of the queued commit with the sequence number `number`.
    #[cfg(feature = "client")]
    pub(crate) fn epochs_of_commit(&self, number: u64) -> Vec<Option<LeaderEpoch>> {
        self.state.lock().commits.get(&number).map(|outcome| outcome.epochs.clone()).unwrap_or_default()
    }

    /// Fails the commit with the sequence number `number`. The membership continues.
    #[cfg(feature = "client")]
    pub(crate) fn fail_commit(&self, number: u64, error: Error) {
        let outcome = self.state.lock().commits.remove(&number);
        outcome.inspect(|outcome| outcome.complete(Err(error)));
    }

    /// Applies a heartbeat response and completes the commits that it reports. Stale responses are ignored.
    pub(crate) fn apply_response(&self, member: MemberId, answer: HeartbeatResponse) {
        let HeartbeatResponse { number, done, generation, mut assigned, mut revoke, commits } = answer;
        let mut outcomes = Vec::new();
        {
            let mut state = self.state.lock();
            if number <= state.last_response || matches!(state.status, MemberStatus::Ended(_)) {
                return;
            }
            (state.last_response, state.status) = (number, MemberStatus::Member(member));
            state.generation = generation;
            // A new coordinator repeats the whole assignment, including partitions that the member released after
            // sending the request.
            let released = state.released_from(done);
            assigned.retain(|granted| !released.contains(&granted.place));
            revoke.retain(|place| !released.contains(place));
            let new = assigned.iter().map(|granted| granted.place).filter(|place| !state.granted.contains_key(place));
            let new: Vec<_> = new.collect();
            state.assigned.extend(new);
            state.granted.extend(assigned.into_iter().map(|granted| (granted.place, granted)));
            state.revoke.extend(revoke);
            for (number, outcome) in commits {
                let at = number.checked_sub(state.first).and_then(|at| usize::try_from(at).ok());
                if let (Some(MemberOp::Commit(commits, _) | MemberOp::CommitWith(commits, _)), Ok(())) =
                    (at.and_then(|at| state.operations.get(at)), &outcome)
                {
                    for Commit { topic, partition, offset } in commits.clone() {
                        let granted = state.granted.entry((topic, partition));
                        granted.and_modify(|granted| granted.committed = Some(offset));
                    }
                }
                outcomes.extend(state.commits.remove(&number).map(|waits| (waits, outcome)));
            }
            while state.first < done && state.operations.pop_front().is_some() {
                state.first += 1;
            }
        }
        for (waits, outcome) in outcomes {
            waits.complete(outcome.map_err(|refused| refused.into_error(&self.group)));
        }
        self.notify_consumer();
    }

    /// Ends the membership with `error`, and fails all pending commits with it.
    pub(crate) fn end(&self, error: Error) {
        let commits = {
            let mut state = self.state.lock();
            if matches!(state.status, MemberStatus::Ended(_)) {
                return;
            }
            state.status = MemberStatus::Ended(error.clone());
            std::mem::take(&mut state.commits)
        };
        commits.into_values().for_each(|waits| waits.complete(Err(error.clone())));
        self.notify_consumer();
    }

    #[cfg(feature = "client")]
    pub(crate) fn has_joined(&self) -> bool {
        matches!(self.state.lock().status, MemberStatus::Member(_))
    }

    /// Makes the consumer's next poll join again, instead of reporting the timeout that has ended the membership.
    #[cfg(feature = "client")]
    pub(crate) fn forget_timeout(&self) {
        if let MemberStatus::Ended(error @ Error::Timeout { .. }) = &mut self.state.lock().status {
            *error = Error::Evicted { group: self.group.clone(), reason: FAILED, may_rejoin: true };
        }
    }

    /// Fails the consumer's next poll with `error`, and keeps the membership.
    pub(crate) fn report(&self, error: Error) {
        self.state.lock().problem = Some(error);
        self.notify_consumer();
    }

    #[cfg(feature = "client")]
    pub(crate) fn set_has_denied_partitions(&self, has_denied: bool) {
        self.state.lock().has_denied_partitions = has_denied;
    }

    /// Stops or resumes the consumer's reading, and keeps the membership.
    #[cfg(feature = "network")]
    pub(crate) fn set_in_doubt(&self, is_in_doubt: bool) {
        if std::mem::replace(&mut self.state.lock().is_in_doubt, is_in_doubt) != is_in_doubt {
            self.notify_consumer();
        }
    }

    fn notify_consumer(&self) {
        // Relaxed: readers register with `changed` first, whose fences order the load.
        self.version.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_all();
    }
}

impl State {
    #[cfg(feature = "client")]
    fn is_request_due(&self) -> bool {
        let is_back = self.is_silent && (self.has_polled || self.waits > 0);
        !self.operations.is_empty() || is_back || self.has_left
    }

    /// Returns the partitions that are released by queued operations with a sequence number of at least `number`.
    fn released_from(&self, number: u64) -> SortedSet<TopicIdPartition> {
        let pending = (self.first..).zip(&self.operations).filter(|(at, _)| *at >= number);
        let released = pending.filter_map(|(_, operation)| match operation {
            MemberOp::Release(places) => Some(places),
            _ => None,
        });
        released.flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transport that sends nothing and only keeps the member's mailbox, so that the test can act as the coordinator.
    #[derive(Debug, Default)]
    struct Idle(Mutex<Option<Arc<Mailbox>>>);

    impl GroupTransport for Idle {
        fn ask(&self, _: GroupAdminRequest) -> Result<GroupAdminResponse> {
            Err(Error::Closed { what: "the broker" })
        }

        fn start_session(&self, mailbox: Arc<Mailbox>) {
            *self.0.lock() = Some(mailbox);
        }

        fn wait_for_leaving(&self, _: &str) {}
    }

    fn member() -> (RemoteMember, Arc<Mailbox>) {
        let transport = Idle::default();
        let away = RemoteMember::new("g", JoinSpec::exclusive(), JoinKind::First, &transport);
        let mailbox = transport.0.lock().take().expect("the transport received the mailbox");
        (away, mailbox)
    }

    fn answer(number: u64, done: u64) -> HeartbeatResponse {
        HeartbeatResponse { number, done, generation: 1, assigned: Vec::new(), revoke: Vec::new(), commits: Vec::new() }
    }

    #[test]
    fn only_unacknowledged_operations_are_resent() {
        let (away, mailbox) = member();
        let place = (TopicId(1), 0);
        away.release(&[place]);
        assert_eq!(mailbox.next_request().operations, [MemberOp::Release(vec![place])]);
        away.release(&[(TopicId(1), 1)]);
        let HeartbeatRequest { first, operations: errands, .. } = mailbox.next_request();
        assert_eq!((first, errands.len()), (0, 2), "nothing was answered");
        mailbox.apply_response(MemberId(1), answer(1, 1));
        let HeartbeatRequest { first, operations: errands, last_response: heard, .. } = mailbox.next_request();
        assert_eq!((first, errands.len(), heard), (1, 1, 1));
        mailbox.apply_response(MemberId(1), answer(1, 2));
        assert_eq!(mailbox.next_request().operations.len(), 1, "an old answer was taken for a new one");
    }

    #[test]
    fn consumer_is_alive_only_while_polling_or_waiting() {
        let (away, mailbox) = member();
        assert!(mailbox.next_request().is_alive, "it has just joined");
        assert!(!mailbox.next_request().is_alive);
        let waits = away.wait();
        assert!(mailbox.next_request().is_alive && mailbox.next_request().is_alive);
        drop(waits);
        assert!(mailbox.next_request().is_alive, "it was alive up to now");
        assert!(!mailbox.next_request().is_alive);
        away.sync().expect("the member is still joining");
        assert!(mailbox.next_request().is_alive);
    }

    #[test]
    fn pending_commit_fails_when_membership_ends() {
        let (away, mailbox) = member();
        let outcome = away.commit(&[Commit { topic: TopicId(1), partition: 0, offset: 7 }], "").expect("taken");
        mailbox.end(Error::Closed { what: "the broker" });
        assert!(matches!(outcome.wait(), Err(Error::Closed { .. })));
        assert!(matches!(away.sync(), Err(Error::Closed { .. })));
        drop(away);
        assert!(mailbox.has_left());
    }
}
