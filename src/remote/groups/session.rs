//! One consumer's membership in a group, run by a thread that translates between its mailbox and Kafka's group APIs.
//!
//! The thread applies the consumer's operations in order, so a commit is stored before the release that follows it. It
//! reports a revoked partition as in use until the consumer has released it, so the coordinator cannot reassign it
//! earlier. As in Kafka's clients, the poll timeout is enforced here, because the coordinator sees only heartbeats.

use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::commit_note::{CommitNote, fingerprint};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::offsets::Commit;
use crate::broker::group::remote::client::Mailbox;
use crate::broker::group::remote::kafka_member::{Beat, MemberSettings};
use crate::broker::group::remote::member_messages::{Granted, HeartbeatResponse, JoinKind, MemberOp};
use crate::broker::group::resume::START_METADATA;
use crate::broker::group::state_machine::{HELD_ON, REFUSED, REPLACED, STALLED, UNKNOWN};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{LeaderEpoch, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::log::epoch_history::EpochHistory;
use crate::log::proxy::TIMEOUT_STALE_AFTER;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::remote::client::error::MEMBERSHIP_ERRORS;
use crate::remote::client::group_offsets::CommittedOffset;
use crate::remote::client::place::substitute_id;
use crate::remote::client::{Client, ClientError, Member};
use crate::remote::connector::{Connector, Target};
use crate::remote::topics::{Scope, TopicMirror};
use crate::wire::native::NativeRequest;
use crate::wire::native::groups::GroupRequest;
use crate::wire::native::producers::{AtomicCommit, ProducerRequest};
use crate::wire::protocol::error_code;

const WAITING: &str = "waiting for the group coordinator";
const UNANSWERED: &str = "it got no result for its atomic batch; its next poll continues at the committed offsets";
/// The longest time between heartbeats. A member learns of a rebalance only from their responses.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The time between heartbeats shortly after a change, when partitions are likely to be on their way.
const HEARTBEAT_INTERVAL_SHORT: Duration = Duration::from_millis(100);
/// How long the short interval applies after a change.
const REBALANCE_TIME: Duration = Duration::from_secs(3);
/// How long a consumer waits for a classic join. Kafka delays a group's first rebalance by 3 s, and again for each
/// member that joins meanwhile.
const CLASSIC_JOIN_WAIT: Duration = Duration::from_secs(7);
/// How long a consumer waits for its first partition from a broker that may assign partitions in the background.
const ASSIGNMENT_WAIT: Duration = Duration::from_secs(3);
/// How long a failed member tries to leave before it reports its failure.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time before a refused member joins again, or asks again for a denied topic.
const FAILURE_PAUSE: Duration = Duration::from_secs(3);
/// How often a commit is sent with an epoch that the coordinator rejects although it knows the member.
const COMMIT_ATTEMPTS: usize = 3;

/// What the sessions of one broker share.
pub(super) struct SessionContext {
    pub(super) connector: Connector,
    pub(super) mirror: Arc<TopicMirror>,
    registry: Weak<Registry>,
    /// Members that could not leave, by group. They would keep their partitions for a session timeout, so the next
    /// session of the group removes them first.
    abandoned: Mutex<Vec<(String, Member)>>,
    /// The groups that a member has left after a refusal, each with the time of the next join. The refusal is likely to recur,
    /// and each join rebalances the other members.
    refused: Mutex<SortedMap<String, Deadline>>,
    /// The groups on Kafka that had other members when this broker last joined them with several topics.
    running: Mutex<SortedSet<String>>,
}

impl SessionContext {
    pub(super) fn new(connector: &Connector, mirror: &Arc<TopicMirror>, registry: &Arc<Registry>) -> Self {
        let (connector, mirror) = (connector.clone(), Arc::clone(mirror));
        Self {
            connector,
            mirror,
            registry: Arc::downgrade(registry),
            abandoned: Mutex::default(),
            refused: Mutex::default(),
            running: Mutex::default(),
        }
    }

    pub(super) fn registry(&self) -> Result<Arc<Registry>> {
        self.registry.upgrade().ok_or(Error::Closed { what: "the broker" })
    }

    pub(super) fn was_running(&self, group: &str) -> bool {
        self.running.lock().contains(group)
    }

    /// Notes whether the group of a joining member has others. If the broker does not tell, it has, so that nothing is skipped.
    fn note_running(&self, client: &mut Client, mailbox: &Mailbox) {
        let is_needed = !self.connector.is_headwater() && mailbox.spec.topics.len() > 1;
        let is_rejoin = mailbox.join_kind == JoinKind::Rejoin;
        if is_needed && (is_rejoin || !client.members(&mailbox.group).is_ok_and(|members| members.is_empty())) {
            self.running.lock().insert(mailbox.group.clone());
        } else {
            self.running.lock().remove(&mailbox.group);
        }
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(self.connector.request_timeout())
    }

    /// Removes `member` from `group`, or leaves that to the group's next session if the coordinator does not respond.
    fn leave(&self, client: &mut Client, group: &str, member: Member, deadline: Deadline) -> Result<()> {
        let left = self.connector.retry(client, WAITING, deadline, |client| verdict(client.leave(member.clone())));
        left.map(drop).inspect_err(|_| self.abandoned.lock().push((group.into(), member)))
    }
}

/// A guard that ends the membership when its thread ends, even by a panic.
struct EndGuard(Arc<Mailbox>);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.end(Error::Closed { what: "the broker" });
    }
}

/// Starts the thread that serves `mailbox`.
pub(super) fn spawn(context: Arc<SessionContext>, mailbox: &Arc<Mailbox>) {
    let theirs = Arc::clone(mailbox);
    let run = move || {
        let guard = EndGuard(theirs);
        if let Err(error) = Session::open(&context, &guard.0).and_then(Session::run) {
            // The timeout of a join is always reported, so that a lasting outage is too.
            let may_go_stale = matches!(error, Error::Timeout { .. }) && guard.0.has_joined();
            guard.0.end(error);
            if may_go_stale && context.connector.pause(TIMEOUT_STALE_AFTER) {
                guard.0.forget_timeout();
            }
        }
    };
    if let Err(error) = crate::remote::spawn("headwater-member", run) {
        mailbox.end(error);
    }
}

/// Separates the errors that a retry may overcome from the coordinator's verdicts, which the caller handles.
fn verdict<T>(result: Result<T, ClientError>) -> Result<Result<T, ClientError>, ClientError> {
    match result {
        Err(error) if error.may_pass() && !is_about_membership(&error) => Err(error),
        result => Ok(result),
    }
}

fn is_about_membership(error: &ClientError) -> bool {
    use error_code::{FENCED_INSTANCE_ID, GROUP_ID_NOT_FOUND};
    error.code().is_some_and(|code| {
        MEMBERSHIP_ERRORS.contains(&code) || matches!(code, FENCED_INSTANCE_ID | GROUP_ID_NOT_FOUND)
    })
}

fn has_passed(deadline: Deadline) -> bool {
    deadline.left().is_none()
}

/// The state of one member, from its join until it leaves or fails.
struct Session<'a> {
    context: &'a SessionContext,
    mailbox: &'a Mailbox,
    client: Client,
    id: MemberId,
    member: Member,
    /// The subscribed topics.
    topics: SortedMap<TopicId, TopicName>,
    /// The name checksums of all topics that the member has subscribed to, including the deleted ones that it waits for.
    names: SortedSet<u32>,
    /// The coordinator's last assignment, or `None` before the first.
    target: Option<Vec<TopicPartition>>,
    /// The partitions that the consumer has been given and has not released.
    owned: SortedMap<TopicIdPartition, TopicPartition>,
    /// The notes for the commits in those partitions, on a broker other than Headwater.
    notes: SortedMap<TopicIdPartition, CommitNote>,
    /// The owned partitions that the consumer has been told to release, each with its deadline.
    revoking: SortedMap<TopicIdPartition, Deadline>,
    /// The assigned topics that the member may not describe, each with the time of the next attempt.
    denied: SortedMap<TopicName, Deadline>,
    /// The number of responses that the consumer has been given.
    responses: u64,
    /// The number of the consumer's operations that have been applied.
    done: u64,
    next_heartbeat: Deadline,
    /// The time until which a classic join may wait for the other members.
    join_by: Deadline,
    /// The time until which heartbeats use the short interval.
    rebalance_ends: Deadline,
    /// The time until which an empty assignment is not reported as the first one.
    assignment_due: Deadline,
}

impl<'a> Session<'a> {
    fn open(context: &'a SessionContext, mailbox: &'a Mailbox) -> Result<Self> {
        context.refused.lock().retain(|_, until| !has_passed(*until));
        let refused_until = context.refused.lock().get(&mailbox.group).copied();
        if let Some(pause) = refused_until.and_then(|until| until.left()) {
            context.connector.pause(pause);
        }
        let (connector, group, deadline) = (&context.connector, &mailbox.group, context.deadline());
        connector.call(WAITING, |client| client.coordinator(group))?;
        let mut client = connector.client()?;
        let next_abandoned = || context.abandoned.lock().extract_if(.., |(its, _)| its == group).next();
        while let Some((_, member)) = next_abandoned() {
            context.leave(&mut client, group, member, deadline)?;
        }
        context.note_running(&mut client, mailbox);
        let JoinSpec { instance, assignor, session_timeout, rebalance_timeout, topics, .. } = mailbox.spec.clone();
        let settings = MemberSettings {
            instance,
            assignor,
            session_timeout,
            rebalance_timeout,
            partition_counts: SortedMap::new(),
        };
        let id = MemberId(context.registry()?.context().fs.random());
        let mut session = Self {
            context,
            mailbox,
            client,
            id,
            member: Member::with_settings(group, id.to_string(), settings),
            topics: SortedMap::new(),
            names: SortedSet::new(),
            target: None,
            owned: SortedMap::new(),
            notes: SortedMap::new(),
            revoking: SortedMap::new(),
            denied: SortedMap::new(),
            responses: 0,
            done: 0,
            next_heartbeat: Deadline::never(),
            join_by: Deadline::after(rebalance_timeout),
            rebalance_ends: Deadline::never(),
            assignment_due: Deadline::after(if connector.is_headwater() { Duration::ZERO } else { ASSIGNMENT_WAIT }),
        };
        session.subscribe(&topics);
        Ok(session)
    }

    /// Serves the consumer, and then leaves the group. Returns the reason if the consumer did not want to leave.
    fn run(mut self) -> Result<()> {
        let served = self.serve();
        let timeout = match &served {
            // The group keeps the partitions of a static member for its successor.
            Ok(()) | Err(Error::Timeout { .. }) if self.mailbox.spec.instance.is_some() => return served,
            Err(Error::Evicted { may_rejoin: false, .. }) => return served,
            Ok(()) => self.context.connector.request_timeout(),
            Err(Error::Timeout { .. }) => {
                self.context.abandoned.lock().push((self.mailbox.group.clone(), self.member));
                return served;
            }
            Err(Error::Evicted { .. }) => LEAVE_TIMEOUT,
            Err(_) => {
                self.context.refused.lock().insert(self.mailbox.group.clone(), Deadline::after(FAILURE_PAUSE));
                LEAVE_TIMEOUT
            }
        };
        served.and(self.context.leave(&mut self.client, &self.mailbox.group, self.member, Deadline::after(timeout)))
    }

    fn serve(&mut self) -> Result<()> {
        let poll_timeout = self.mailbox.spec.poll_timeout;
        let mut poll_by = Deadline::never();
        loop {
            // Read this first, so that the request has all operations of a consumer that has left.
            let has_left = self.mailbox.has_left();
            let request = self.mailbox.next_request();
            if request.is_alive {
                poll_by = Deadline::after(poll_timeout);
            } else if has_passed(poll_by) {
                return Err(self.evicted(STALLED));
            }
            self.apply(request.operations)?;
            if has_left {
                return Ok(());
            }
            let release_by = self.revoking.values().copied().fold(Deadline::never(), Deadline::earlier);
            if has_passed(release_by) {
                return Err(self.evicted(HELD_ON));
            }
            let is_joining = self.responses == 0;
            if has_passed(self.next_heartbeat) {
                self.heartbeat()?;
            }
            self.reconcile()?;
            if is_joining {
                // The consumer cannot poll while it is being built.
                poll_by = Deadline::after(poll_timeout);
            }
            let check_at = Deadline::after(poll_timeout / 3).earlier(poll_by).earlier(release_by);
            self.mailbox.wait_request_due(self.next_heartbeat.earlier(check_at));
        }
    }

    /// Sends a request, and retries it until the coordinator responds or the request timeout has passed.
    fn request<T>(
        &mut self,
        mut send: impl FnMut(&mut Client, &mut Member) -> Result<T, ClientError>,
    ) -> Result<Result<T, ClientError>> {
        let (member, deadline) = (&mut self.member, self.context.deadline());
        self.context.connector.retry(&mut self.client, WAITING, deadline, |client| verdict(send(client, member)))
    }

    fn heartbeat(&mut self) -> Result<()> {
        if self.responses == 0 && self.member.is_classic() {
            self.mailbox.set_join_deadline(Deadline::after(CLASSIC_JOIN_WAIT));
        }
        self.member.set_in_use(self.owned.values().cloned().collect());
        let (group, join_by) = (&self.mailbox.group, self.join_by);
        let beat = self.request(|client, member| match client.heartbeat(member) {
            // The coordinator holds a classic join until the other members have joined, which can take long.
            Err(ClientError::Io { source, .. })
                if source.kind() == ErrorKind::TimedOut
                    && member.is_classic()
                    && member.identity().1 == 0
                    && !has_passed(join_by) =>
            {
                client.coordinator(group).map(|_| Beat::Joining)
            }
            beat => beat,
        });
        let beat = beat?.map_err(|error| self.error(error))?;
        if !matches!(beat, Beat::Joining) {
            self.join_by = Deadline::after(self.mailbox.spec.rebalance_timeout);
        }
        match beat {
            Beat::Lost => return Err(self.evicted(UNKNOWN)),
            Beat::Assigned(target) if self.target.as_ref() != Some(&target) => {
                self.target = Some(target);
                // The next heartbeat acknowledges the assignment.
                self.expect_rebalance();
                return Ok(());
            }
            Beat::Assigned(_) | Beat::Unchanged => _ = self.target.get_or_insert_default(),
            Beat::Joining => {}
        }
        let longest = if has_passed(self.rebalance_ends) { HEARTBEAT_INTERVAL_MAX } else { HEARTBEAT_INTERVAL_SHORT };
        self.next_heartbeat = Deadline::after(self.member.interval().min(longest));
        Ok(())
    }

    /// Makes the next heartbeat due now, and the following ones frequent.
    fn expect_rebalance(&mut self) {
        (self.next_heartbeat, self.rebalance_ends) = (Deadline::after(Duration::ZERO), Deadline::after(REBALANCE_TIME));
    }

    /// Tells the consumer how its partitions differ from the coordinator's assignment.
    fn reconcile(&mut self) -> Result<()> {
        let Some(target) = &self.target else { return Ok(()) };
        let ids: SortedMap<&TopicName, TopicId> = self.topics.iter().map(|(id, name)| (name, *id)).collect();
        let with_key = |name: &TopicPartition| Some(((*ids.get(&name.topic)?, name.partition), name.clone()));
        let mut new: SortedMap<TopicIdPartition, TopicPartition> = target.iter().filter_map(with_key).collect();
        let is_revoked = |place: &TopicIdPartition| !new.contains_key(place) && !self.revoking.contains_key(place);
        let revoke: Vec<_> = self.owned.keys().copied().filter(is_revoked).collect();
        new.retain(|place, _| !self.owned.contains_key(place));
        let (wanted, assigned) = (new.len(), self.grant(new)?);
        self.mailbox.set_has_denied_partitions(assigned.len() < wanted && !self.denied.is_empty());
        let release_by = Deadline::after(self.mailbox.spec.rebalance_timeout);
        self.revoking.extend(revoke.iter().map(|place| (*place, release_by)));
        let is_first = self.responses == 0 && (self.topics.is_empty() || has_passed(self.assignment_due));
        if is_first || !assigned.is_empty() || !revoke.is_empty() {
            self.respond(HeartbeatResponse { assigned, revoke, ..self.response() });
        }
        Ok(())
    }

    /// Fetches the committed offsets of newly assigned partitions, and marks the partitions as owned. A partition that
    /// the broker's topic list lacks is left for a later call.
    fn grant(&mut self, mut new: SortedMap<TopicIdPartition, TopicPartition>) -> Result<Vec<Granted>> {
        if new.is_empty() {
            return Ok(Vec::new());
        }
        let partition_counts = || self.context.registry().map(|registry| registry.context().meta.partition_counts());
        let is_in =
            |counts: &SortedMap<_, _>, (topic, at): &TopicIdPartition| counts.get(topic).is_some_and(|it| at < it);
        let mut counts = partition_counts()?;
        if !new.keys().all(|place| is_in(&counts, place)) {
            self.context.mirror.refresh(Scope::Open)?;
            counts = partition_counts()?;
            new.retain(|place, _| is_in(&counts, place));
        }
        let committed = self.fetch_offsets(&mut new)?;
        let committed = SortedMap::from_iter(committed.iter().map(|it| (&it.partition, it)));
        let subscribed = self.topics.iter().map(|(id, name)| fingerprint(name, *id)).collect();
        for (place, name) in &new {
            let epochs = Arc::new(EpochHistory::default());
            committed.get(&name).inspect(|committed| epochs.restart(committed.offset, committed.leader_epoch));
            self.mailbox.share_epochs(*place, &epochs);
            if let Some(topic) =
                self.context.mirror.find(&name.topic).filter(|_| !self.context.connector.is_headwater())
            {
                let kept = committed.get(&name).and_then(|it| CommitNote::parse(&it.metadata));
                let mut note =
                    kept.unwrap_or(CommitNote { partitions: topic.config.partitions, ..CommitNote::default() });
                // A group starts anew in the topics that were replaced while it was away, or had gone on without them.
                let is_returning = self.owned.is_empty() && !self.context.was_running(&self.mailbox.group);
                note.neighbours.retain(|(name, _)| !is_returning && self.names.contains(name));
                note.add_neighbours(&subscribed, fingerprint(&name.topic, place.0).0);
                self.notes.insert(*place, note);
            }
        }
        let granted = new.iter().map(|(place, name)| Granted {
            place: *place,
            committed: committed.get(&name).map(|committed| committed.offset),
            start_offset: None,
            metadata: String::new(),
        });
        let granted = granted.collect();
        self.owned.extend(new);
        Ok(granted)
    }

    /// Returns the committed offsets in `places`. Removes the topics that the member may not describe, and tells the consumer,
    /// which goes on with the others. Leaving instead would make the whole group rebalance at each of its polls.
    fn fetch_offsets(
        &mut self,
        places: &mut SortedMap<TopicIdPartition, TopicPartition>,
    ) -> Result<Vec<CommittedOffset>> {
        self.denied.retain(|_, until| !has_passed(*until));
        let allowed = places.values().filter(|place| !self.denied.contains_key(&place.topic));
        let (group, mut names, mut committed) = (&self.mailbox.group, Vec::from_iter(allowed.cloned()), Vec::new());
        names.compact_sort();
        let mut requests = vec![&names[..]];
        while let Some(names @ [first, ..]) = requests.pop() {
            match self.request(|client, _| client.fetch_offsets(group, Some(names)))? {
                Ok(found) => committed.extend(found),
                Err(error) if error.code() != Some(error_code::TOPIC_AUTHORIZATION_FAILED) => {
                    return Err(self.error(error));
                }
                Err(_) if names.iter().any(|name| name.topic != first.topic) => {
                    requests.extend(names.chunk_by(|one, next| one.topic == next.topic));
                }
                Err(_) => {
                    self.denied.insert(first.topic.clone(), Deadline::after(FAILURE_PAUSE));
                    self.mailbox
                        .report(self.context.connector.denied(Operation::Read, &Resource::topic(first.topic.as_str())));
                }
            }
        }
        places.retain(|_, place| !self.denied.contains_key(&place.topic));
        Ok(committed)
    }

    /// Returns the next response for the consumer, without changes or results.
    fn response(&self) -> HeartbeatResponse {
        let (number, generation) = (self.responses + 1, self.member.identity().1.unsigned_abs());
        let (assigned, revoke, commits) = Default::default();
        HeartbeatResponse { number, done: self.done, generation, assigned, revoke, commits }
    }

    fn respond(&mut self, response: HeartbeatResponse) {
        self.responses = response.number;
        self.mailbox.apply_response(self.id, response);
    }

    /// Applies the consumer's operations in order.
    fn apply(&mut self, operations: Vec<MemberOp>) -> Result<()> {
        let is_begin = |operation: &MemberOp| matches!(operation, MemberOp::Begin(..));
        for run in operations.chunk_by(|one, next| is_begin(one) && is_begin(next)) {
            let outcome = match &run[0] {
                MemberOp::Subscribe(topics) => {
                    self.subscribe(topics);
                    None
                }
                MemberOp::Release(places) => {
                    places.iter().for_each(|place| _ = (self.owned.remove(place), self.revoking.remove(place)));
                    self.notes.retain(|place, _| self.owned.contains_key(place));
                    self.expect_rebalance();
                    None
                }
                MemberOp::StartAtLatest => None,
                MemberOp::Begin(..) => self.store_starts(run).map(|()| None)?,
                MemberOp::Commit(commits, _) => {
                    Some(self.commit(commits, &self.mailbox.epochs_of_commit(self.done), "")?)
                }
                MemberOp::CommitWith(commits, batches) => Some(Ok(self.commit_with(commits, batches)?)),
            };
            let mut commits = Vec::new();
            match outcome {
                Some(Ok(())) => commits.push((self.done, Ok(()))),
                Some(Err(error)) => self.mailbox.fail_commit(self.done, error),
                None => {}
            }
            self.done += run.len() as u64;
            self.respond(HeartbeatResponse { commits, ..self.response() });
        }
        Ok(())
    }

    fn subscribe(&mut self, topics: &SortedSet<TopicId>) {
        self.topics = topics.iter().filter_map(|id| Some((*id, self.context.mirror.name_of(*id)?))).collect();
        self.names.extend(self.topics.iter().map(|(id, name)| fingerprint(name, *id).0));
        // A topic may have been created again under its name, with another ID.
        self.client.forget_leaders();
        let count =
            |name: &TopicName| Some((name.to_string(), self.context.mirror.find(name)?.config.partitions as usize));
        self.member
            .subscribe(self.topics.values().cloned().collect(), self.topics.values().filter_map(count).collect());
        self.expect_rebalance();
    }

    /// Commits the offsets at which a consumer with `Start::Latest` has started. Kafka has no other place for them, and
    /// the next owner would otherwise skip the records that have arrived since. Headwater also gets them as resume
    /// points, by which it later tells the partitions that were added.
    fn store_starts(&mut self, begins: &[MemberOp]) -> Result<()> {
        let start = |operation: &MemberOp| match *operation {
            MemberOp::Begin((topic, partition), offset) => Some(Commit { topic, partition, offset }),
            _ => None,
        };
        let starts = begins.iter().filter(|_| self.mailbox.starts_at_latest()).filter_map(start);
        let (starts, connector) = (Vec::from_iter(starts), &self.context.connector);
        if connector.is_headwater() && !starts.is_empty() {
            let request = GroupRequest::RecordStarts { group: self.mailbox.group.clone(), starts: starts.clone() };
            connector.native::<()>(WAITING, Target::Coordinator, &NativeRequest::Group(request))?;
        }
        match self.commit(&starts, &self.mailbox.epochs_at(&starts), START_METADATA)? {
            Ok(()) | Err(Error::Revoked { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Commits the offsets of the partitions that the member owns. The outer error ends the membership, and the inner
    /// one fails only this commit.
    fn commit(&mut self, commits: &[Commit], epochs: &[Option<LeaderEpoch>], metadata: &str) -> Result<Result<()>> {
        let registry = self.context.registry.upgrade().filter(|_| self.mailbox.expects_new_topics());
        let time = registry.map(|registry| registry.context().clock.now());
        let named = |(at, &Commit { topic, partition, offset }): (usize, &Commit)| {
            let leader_epoch = epochs.get(at).copied().flatten();
            let note = self.notes.get(&(topic, partition));
            let metadata = note.map_or_else(|| metadata.into(), |note| note.text(metadata == START_METADATA, time));
            let partition = self.owned.get(&(topic, partition))?.clone();
            let topic_id = Some(topic).filter(|id| *id != substitute_id(&partition.topic));
            Some(CommittedOffset { partition, topic_id, offset, leader_epoch, metadata })
        };
        let offsets: Vec<_> = commits.iter().enumerate().filter_map(named).collect();
        let is_foreign = |it: &&Commit| !self.owned.contains_key(&(it.topic, it.partition));
        let rejection = commits.iter().filter(is_foreign).find_map(|it| self.revoked(it));
        if offsets.is_empty() {
            return Ok(rejection.map_or(Ok(()), Err));
        }
        for _ in 0..COMMIT_ATTEMPTS {
            match self.request(|client, member| client.commit_offsets(member, &offsets))? {
                // A heartbeat either brings the current epoch, or shows that the membership has ended.
                Err(error) if is_about_membership(&error) => self.heartbeat()?,
                // A deleted topic needs no commit, and the other offsets have been stored.
                Err(error) if !error.is_unknown_topic() => {
                    return Ok(Err(self.error(error)));
                }
                _ => return Ok(rejection.map_or(Ok(()), Err)),
            }
        }
        Ok(Err(Error::Revoked { group: self.mailbox.group.clone(), partition: offsets[0].partition.clone() }))
    }

    /// Commits offsets and appends `batches` atomically. The request is sent only once, because it is not idempotent.
    /// Any failure ends the membership, so that no later commit skips records without output (ATOMIC-4).
    fn commit_with(&mut self, commits: &[Commit], batches: &[PartitionBatch]) -> Result<()> {
        let (connector, group) = (&self.context.connector, &self.mailbox.group);
        let supported = connector.require_headwater("an atomic batch with a commit");
        let committed = supported.and_then(|()| {
            let node = self.request(|client, _| client.coordinator(group))?.map_err(|error| self.error(error))?;
            let (member, epoch) = self.member.identity();
            let (group, member, commits, batches) = (group.clone(), member.into(), commits.into(), batches.into());
            let request = ProducerRequest::AtomicCommit(AtomicCommit { group, member, epoch, commits, batches });
            match self.client.native::<()>(Some(node), &NativeRequest::Producer(request)) {
                Err(error) if error.may_pass() => Err(self.evicted(UNANSWERED)),
                Err(error) => Err(self.error(error)),
                Ok(Err(Error::Timeout { .. } | Error::NotCoordinator { .. } | Error::Closed { .. })) => {
                    Err(self.evicted(UNANSWERED))
                }
                Ok(committed) => committed,
            }
        });
        committed.map_err(|error| {
            self.mailbox.fail_commit(self.done, error);
            self.evicted(REFUSED)
        })
    }

    /// Returns the error for a commit in a partition that the member does not own, or `None` if its topic is gone.
    fn revoked(&self, commit: &Commit) -> Option<Error> {
        let partition =
            TopicPartition { topic: self.context.mirror.name_of(commit.topic)?, partition: commit.partition };
        Some(Error::Revoked { group: self.mailbox.group.clone(), partition })
    }

    fn evicted(&self, reason: &'static str) -> Error {
        Error::Evicted { group: self.mailbox.group.clone(), reason, may_rejoin: reason != REPLACED }
    }

    fn error(&self, error: ClientError) -> Error {
        match error.code() {
            Some(error_code::FENCED_INSTANCE_ID) => self.evicted(REPLACED),
            Some(error_code::INCONSISTENT_GROUP_PROTOCOL | error_code::UNSUPPORTED_ASSIGNOR) => {
                Error::InconsistentGroup { group: self.mailbox.group.clone(), reason: error.to_string() }
            }
            _ => self.context.connector.error(error),
        }
    }
}
