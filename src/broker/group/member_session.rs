//! The coordinator's side of a remote member's session: deduplicates requests and repeats unacknowledged responses.

use std::future::pending;
use std::sync::Arc;

use crate::broker::group::active::{ActiveGroup, LocalMember};
use crate::broker::group::exclusive::GroupReservation;
use crate::broker::group::member::MemberId;
use crate::broker::group::offsets::{Commit, Offsets};
use crate::broker::group::remote::member_messages::{
    CoordinatorError, Granted, HeartbeatRequest, HeartbeatResponse, MemberOp,
};
use crate::broker::group::state_machine::Heartbeat;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicIdPartition};
use crate::platform::sync::plain::Mutex;

/// The coordinator's session for one remote consumer, or for a remote reader that has reserved the whole group.
/// Dropping the session leaves the group.
#[derive(Debug)]
pub(crate) struct MemberSession {
    reader: Reader,
    /// The state for deduplicating the client's requests and repeating unacknowledged responses. Lock order: this lock,
    /// then the group's locks.
    state: Mutex<State>,
}

/// The role that a session has in its group: an ordinary member, or a reader that has reserved the whole group.
#[derive(Debug)]
pub(crate) enum Reader {
    Member(Arc<LocalMember>),
    Exclusive(GroupReservation),
}

#[derive(Debug, Default)]
struct State {
    /// The number of the client's operations (commits, releases and so on) applied so far. Resent operations with a
    /// lower sequence number are skipped.
    done: u64,
    starts_at_latest: bool,
    /// Offset commits whose results the client has not acknowledged, by the sequence number of the commit operation.
    commits: SortedMap<u64, CommitStatus>,
    /// The sequence number of the last heartbeat response sent to the client.
    number: u64,
    /// Assignment changes in responses that the client has not acknowledged, by response number.
    unacknowledged: SortedMap<u64, Heartbeat>,
    /// The group's change counter at the time when the last heartbeat response was built.
    seen: u64,
    /// The last group generation sent to the client.
    generation: u32,
}

#[derive(Clone, Debug)]
enum CommitStatus {
    /// The offset commit is appended but not yet durable. The fields are the offset up to which the offsets topic must
    /// become durable, and the error for any partitions that were rejected.
    Pending(Offset, Option<CoordinatorError>),
    Known(Result<(), CoordinatorError>),
}

impl MemberSession {
    pub(crate) fn new(reader: Reader) -> Self {
        Self { reader, state: Mutex::default() }
    }

    /// Creates a session for a member that has reconnected after a restart or a change of coordinator. The first
    /// heartbeat response lists all partitions that the member owns or must release.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the member reconnected too late.
    pub(crate) fn resume(member: Arc<LocalMember>) -> Result<Self> {
        let heartbeat = member.resume()?;
        let generation = heartbeat.generation;
        let state = State { number: 1, generation, unacknowledged: [(1, heartbeat)].into(), ..State::default() };
        Ok(Self { reader: Reader::Member(member), state: Mutex::new(state) })
    }

    /// Returns the member's group, or `None` if the session has reserved the whole group instead of joining it. Such a
    /// reservation is not persisted.
    pub(crate) fn group(&self) -> Option<&Arc<ActiveGroup>> {
        match &self.reader {
            Reader::Member(member) => Some(member.active_group()),
            Reader::Exclusive(_) => None,
        }
    }

    /// Returns whether the session's group was loaded in an earlier Raft term, so that this node no longer coordinates
    /// it.
    pub(crate) fn is_stale(&self) -> bool {
        self.group().is_some_and(|group| group.store().check_open().is_err())
    }

    /// Returns the member ID, or 0 if the session has reserved the whole group instead of joining it.
    pub(crate) fn id(&self) -> MemberId {
        match &self.reader {
            Reader::Member(member) => member.id(),
            Reader::Exclusive(_) => MemberId(0),
        }
    }

    /// Returns the member's own session timeout. The reservation of a whole group has none.
    pub(crate) fn timeout(&self) -> Option<std::time::Duration> {
        if let Reader::Member(member) = &self.reader { member.session_timeout() } else { None }
    }

    /// Removes the member from its group and persists the new membership, without waiting for it to be durable.
    pub(crate) fn leave(&self) {
        if let Reader::Member(member) = &self.reader {
            member.leave();
            // If this fails the term is over, and the next coordinator evicts the member when its lease ends.
            let _ = member.active_group().save();
        }
    }

    /// Evicts the timed-out members of this session's group.
    pub(crate) fn tick(&self) {
        if let Reader::Member(member) = &self.reader {
            member.tick();
        }
    }

    /// Applies the operations in a heartbeat request (commits, releases and so on) without blocking. Resent operations
    /// that were already applied are skipped.
    ///
    /// # Errors
    /// [`Error::Evicted`], or an error that maps to [`CoordinatorError::NotCoordinator`].
    pub(crate) fn apply(&self, call: &HeartbeatRequest) -> Result<()> {
        let mut state = self.state.lock();
        state.unacknowledged.retain(|number, _| *number > call.last_response);
        state.commits.retain(|number, _| *number >= call.first);
        for (number, operation) in (call.first..).zip(&call.operations) {
            if number < state.done {
                continue;
            }
            match (operation, &self.reader) {
                (MemberOp::Commit(commits, metadata), reader) => {
                    let commitment = match reader.commit(commits, metadata) {
                        Ok((end, rejection)) => CommitStatus::Pending(end, rejection.map(CoordinatorError::from)),
                        Err(error) => match CoordinatorError::from(error.clone()) {
                            // The member rejoins, or resends the commit.
                            CoordinatorError::Evicted { .. } | CoordinatorError::NotCoordinator => return Err(error),
                            failure => CommitStatus::Known(Err(failure)),
                        },
                    };
                    state.commits.insert(number, commitment);
                }
                (MemberOp::CommitWith(commits, batches), Reader::Member(member)) => {
                    state.commits.insert(number, CommitStatus::Pending(member.commit_with(commits, batches)?, None));
                }
                (MemberOp::Subscribe(topics), Reader::Member(member)) => member.subscribe(topics.clone())?,
                (MemberOp::Release(places), Reader::Member(member)) => member.release(places),
                (MemberOp::StartAtLatest, _) => state.starts_at_latest = true,
                (MemberOp::Begin(place, offset), Reader::Member(member)) => {
                    let begun = member.begin(*place, || Ok(*offset))?;
                    member.offsets().record_start(member.group(), *place, begun, state.starts_at_latest);
                }
                (_, Reader::Exclusive(_)) => {}
            }
            state.done = number + 1;
        }
        Ok(())
    }

    /// Waits until every pending commit of this session is durable or has failed.
    ///
    /// # Errors
    /// [`CoordinatorError::NotCoordinator`] if a member's commit could not be replicated. The member then resends it to
    /// the next coordinator.
    pub(crate) async fn until_committed(&self) -> Result<(), CoordinatorError> {
        while let Some((number, end, rejection)) = self.next_pending_commit() {
            let offsets = self.reader.offsets();
            let synced = offsets.changelog().until_synced(end).await;
            // The writer fence is lost, so the changelog accepts no later commit (ATOMIC-4) and the groups end.
            if synced.is_err() && self.group().is_some() {
                return Err(CoordinatorError::NotCoordinator);
            }
            let outcome =
                synced.map_err(|_| CoordinatorError::NotCoordinator).and_then(|()| rejection.map_or(Ok(()), Err));
            self.state.lock().commits.insert(number, CommitStatus::Known(outcome));
            offsets.schedule_rewrite_if_due();
        }
        Ok(())
    }

    fn next_pending_commit(&self) -> Option<(u64, Offset, Option<CoordinatorError>)> {
        let state = self.state.lock();
        state.commits.iter().find_map(|(number, commitment)| match commitment {
            CommitStatus::Pending(end, rejection) => Some((*number, *end, rejection.clone())),
            CommitStatus::Known(_) => None,
        })
    }

    /// Waits until the group has changed since the last heartbeat response. Never completes if the session has reserved
    /// the whole group instead of joining it.
    pub(crate) async fn until_changed(&self) {
        let Reader::Member(member) = &self.reader else { return pending().await };
        let seen = self.state.lock().seen;
        member.changed().until(|| (member.version() != seen).then_some(())).await;
    }

    /// Builds the response to `call`. Also returns whether the response has new information for the client.
    ///
    /// # Errors
    /// [`Error::Evicted`], [`Error::NotCoordinator`].
    pub(crate) fn respond(&self, call: &HeartbeatRequest) -> Result<(HeartbeatResponse, bool)> {
        let mut state = self.state.lock();
        state.number += 1;
        let number = state.number;
        match &self.reader {
            // A consumer that has stopped polling gets no heartbeat, so that its poll timeout can expire.
            Reader::Member(member) if call.is_alive || !member.is_active() => {
                state.seen = member.version();
                let heartbeat = member.sync()?;
                state.generation = heartbeat.generation;
                state.unacknowledged.insert(number, heartbeat);
            }
            Reader::Member(member) => state.seen = member.version(),
            Reader::Exclusive(reserved) if !reserved.is_valid() => {
                return Err(Error::NotCoordinator { what: "the groups".into() });
            }
            Reader::Exclusive(reserved) if number == 1 => {
                let assigned = reserved.committed().into_iter().map(|(place, ..)| place).collect();
                state.unacknowledged.insert(number, Heartbeat { assigned, ..Heartbeat::default() });
            }
            Reader::Exclusive(_) => {}
        }
        let assigned =
            state.unacknowledged.values().flat_map(|sent| &sent.assigned).map(|place| self.reader.granted(*place));
        let revoke = state.unacknowledged.values().flat_map(|sent| sent.revoke.iter().copied());
        let (assigned, revoke): (Vec<_>, Vec<_>) = (assigned.collect(), revoke.collect());
        let commits = state.commits.iter().filter_map(|(number, commitment)| match commitment {
            CommitStatus::Pending(..) => None,
            CommitStatus::Known(outcome) => Some((*number, outcome.clone())),
        });
        let commits: Vec<_> = commits.collect();
        let is_news =
            !assigned.is_empty() || !revoke.is_empty() || !call.operations.is_empty() || call.last_response == 0;
        let (done, generation) = (state.done, state.generation);
        Ok((HeartbeatResponse { number, done, generation, assigned, revoke, commits }, is_news))
    }
}

impl Reader {
    fn group(&self) -> &str {
        match self {
            Self::Member(member) => member.group(),
            Self::Exclusive(reserved) => reserved.group(),
        }
    }

    fn offsets(&self) -> &Offsets {
        match self {
            Self::Member(member) => member.offsets(),
            Self::Exclusive(reserved) => reserved.offsets(),
        }
    }

    fn commit(&self, commits: &[Commit], metadata: &str) -> Result<(Offset, Option<Error>)> {
        match self {
            Self::Member(member) => member.commit(commits),
            Self::Exclusive(reserved) => Ok((reserved.commit(commits, metadata)?, None)),
        }
    }

    fn granted(&self, place: TopicIdPartition) -> Granted {
        let begun = match self {
            Self::Member(member) => member.find_or_record_start(place),
            Self::Exclusive(_) => None,
        };
        let noted = self.offsets().committed_with_metadata(self.group(), place);
        let (committed, metadata) = noted.map(|noted| (noted.offset, noted.metadata)).unzip();
        Granted { place, committed, start_offset: begun, metadata: metadata.unwrap_or_default() }
    }
}
