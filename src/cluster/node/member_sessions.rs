//! The coordinator's sessions for group members, which may run on any node and send heartbeats by RPC.
//!
//! Members are persisted under their session IDs, so the next coordinator can resume their sessions. A member requests
//! this with a heartbeat that acknowledges no response (`last_response` is 0). Releases that do not persist members
//! never send such a heartbeat once they own partitions.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::broker::group::GroupCoordinator;
use crate::broker::group::active::LocalMember;
use crate::broker::group::member::JoinSpec;
use crate::broker::group::member_session::{MemberSession, Reader};
use crate::broker::group::remote::member_messages::{
    CoordinatorError, HeartbeatRequest, HeartbeatResponse, JoinKind, MemberOp,
};
use crate::broker::group::restored::{MEMBER_SESSION_TIMEOUT, NODE_SHIFT, PROCESS_SHIFT, is_predecessor};
use crate::broker::group::state_machine::MOVED;
use crate::cluster::raft::runtime::blocking;
use crate::common::error::Result;
use crate::common::sorted::{Entry, SortedMap};
use crate::platform::sync::plain::Mutex;

/// The sessions of the consumer group members that this node serves as the group coordinator.
#[derive(Debug, Default)]
pub(crate) struct MemberSessions {
    /// The open sessions of consumer group members, keyed by the session ID that each member generated.
    sessions: Mutex<SortedMap<u64, SessionEntry>>,
    /// The time at which each member of the previous coordinator was first missed.
    restored_at: Mutex<SortedMap<u64, Instant>>,
    /// The last session ID generated for a consumer of this process.
    last_id: OnceLock<Mutex<u64>>,
}

#[derive(Debug)]
struct SessionEntry {
    /// The consumer group member's session with this coordinator. `None` while the member is still joining its group.
    session: Option<Arc<MemberSession>>,
    called: Instant,
}

impl MemberSessions {
    /// Returns a new ID for a local consumer's session with the group coordinator. The ID combines a hash of the node
    /// name `node`, a random part that is chosen once, and a counter.
    pub(crate) fn new_id(&self, node: &str, random: impl FnOnce() -> u64) -> u64 {
        let first = || prefix_of(node) | random() >> (64 - NODE_SHIFT);
        let mut last = self.last_id.get_or_init(|| Mutex::new(first())).lock();
        let counter = (1 << PROCESS_SHIFT) - 1;
        *last = (*last & !counter) | (last.wrapping_add(1) & counter);
        *last
    }

    /// Joins a consumer to `group` under the session ID `number`, and returns its member ID. A retry after a lost
    /// response returns the existing member.
    ///
    /// # Errors
    /// As [`GroupCoordinator::admit`] and [`GroupCoordinator::reserve`].
    pub(crate) fn open(
        &self,
        groups: &Arc<GroupCoordinator>,
        number: u64,
        group: &str,
        spec: JoinSpec,
        arrival: JoinKind,
    ) -> Result<u64, CoordinatorError> {
        self.drop_stale();
        match self.sessions.lock().entry(number) {
            Entry::Occupied(taken) => {
                return taken
                    .get()
                    .session
                    .as_ref()
                    .map(|session| session.id().0)
                    .ok_or(CoordinatorError::NotCoordinator);
            }
            // The placeholder makes a concurrent retry fail with a retriable error until the join has finished.
            Entry::Vacant(free) => _ = free.insert(SessionEntry { session: None, called: Instant::now() }),
        }
        let reader = groups.offsets().and_then(|_| match arrival {
            JoinKind::Exclusive => groups.reserve(group).map(Reader::Exclusive),
            JoinKind::First | JoinKind::Rejoin => {
                // The same number is restored if an earlier coordinator's response to this request was lost.
                dismiss_restored(groups, |restored| restored == number || is_predecessor(restored, number));
                let member = groups.admit(group, spec, arrival)?;
                member.set_session_id(number);
                Ok(Reader::Member(member))
            }
        });
        match reader {
            Ok(reader) => {
                let session = Arc::new(MemberSession::new(reader));
                let id = session.id().0;
                self.sessions.lock().insert(number, SessionEntry { session: Some(session), called: Instant::now() });
                Ok(id)
            }
            Err(error) => {
                self.sessions.lock().remove(&number);
                Err(error.into())
            }
        }
    }

    /// Returns whether the group member session with ID `number` is open and belongs to the coordinator's current Raft
    /// term.
    pub(crate) fn is_open(&self, number: u64) -> bool {
        self.sessions.lock().get(&number).is_some_and(|taken| !taken.is_stale())
    }

    /// Resumes the session of a group member that joined under a previous coordinator. Blocks until this node has
    /// loaded the persisted members.
    ///
    /// # Errors
    /// [`CoordinatorError::Evicted`] if the member has to join again; [`CoordinatorError::NotCoordinator`] if the
    /// member should retry.
    pub(crate) fn resume(
        &self,
        groups: &GroupCoordinator,
        number: u64,
        call: &HeartbeatRequest,
    ) -> Result<(), CoordinatorError> {
        if call.last_response > 0 {
            return Err(CoordinatorError::NotCoordinator);
        }
        let offsets = groups.offsets().map_err(|_| CoordinatorError::NotCoordinator)?;
        self.drop_stale();
        // The term can end while the members are loaded. The next coordinator then has this one.
        self.resume_restored(groups, number, call).or_else(|refusal| {
            groups.check_still_loaded(&offsets)?;
            Err(refusal)
        })
    }

    fn resume_restored(
        &self,
        groups: &GroupCoordinator,
        number: u64,
        call: &HeartbeatRequest,
    ) -> Result<(), CoordinatorError> {
        let mut taken = self.sessions.lock();
        let Entry::Vacant(free) = taken.entry(number) else { return Ok(()) };
        let evicted = || CoordinatorError::Evicted { reason: MOVED.into(), may_rejoin: true };
        let member = groups.take_restored_sessions(|restored| restored == number).pop().ok_or_else(evicted)?;
        // The previous coordinator may have committed this atomic batch, which must not be written twice (ATOMIC-4).
        if call.operations.iter().any(|operation| matches!(operation, MemberOp::CommitWith(..))) {
            drop(taken);
            dismiss(&member);
            return Err(evicted());
        }
        let session = Some(Arc::new(MemberSession::resume(member)?));
        free.insert(SessionEntry { session, called: Instant::now() });
        Ok(())
    }

    /// Handles a member's heartbeat. If there is nothing new to report, waits up to `hold_ms` for an update first.
    ///
    /// # Errors
    /// The reason why the sender is no longer a member.
    pub(crate) async fn heartbeat(
        &self,
        number: u64,
        call: &HeartbeatRequest,
        hold_ms: u32,
    ) -> Result<HeartbeatResponse, CoordinatorError> {
        let session = self.find(number).ok_or(CoordinatorError::NotCoordinator)?;
        let answering = async {
            blocking(|| session.apply(call))?;
            session.until_committed().await?;
            let (mut answer, is_news) = session.respond(call)?;
            if !is_news {
                // On timeout the member gets a response without changes.
                let _ = timeout(Duration::from_millis(hold_ms.into()), session.until_changed()).await;
                answer = session.respond(call)?.0;
            }
            if let Some(group) = session.group() {
                group.persist().await.map_err(|_| CoordinatorError::NotCoordinator)?;
            }
            Ok(answer)
        };
        // The end of a term evicts every member here, but the next coordinator restores them, so the member should
        // retry.
        answering.await.map_err(|refused| if session.is_stale() { CoordinatorError::NotCoordinator } else { refused })
    }

    fn find(&self, number: u64) -> Option<Arc<MemberSession>> {
        let mut taken = self.sessions.lock();
        let taken = taken.get_mut(&number)?;
        taken.called = Instant::now();
        taken.session.clone()
    }

    /// Closes a session and removes its member from the group. This also works for a member that joined under a
    /// previous coordinator and has not resumed its session here. Blocks until this node has loaded the persisted
    /// members.
    pub(crate) fn close(&self, groups: &GroupCoordinator, number: u64) {
        let is_restored = !self.is_open(number);
        self.close_matching(|session, _| session == number);
        if is_restored && groups.offsets().is_ok() {
            dismiss_restored(groups, |restored| restored == number);
        }
    }

    /// Returns the IDs of the sessions that have been silent for `time`, including those of the previous coordinator.
    pub(crate) fn silent_for(&self, groups: &GroupCoordinator, time: Duration) -> Vec<u64> {
        let ids = groups.restored_session_ids();
        let mut times = Vec::from_iter(self.sessions.lock().iter().map(|(id, entry)| (*id, entry.called)));
        let mut restored = self.restored_at.lock();
        *restored = ids.into_iter().map(|id| (id, restored.get(&id).copied().unwrap_or_else(Instant::now))).collect();
        times.extend(restored.clone());
        times.into_iter().filter(|(_, at)| at.elapsed() >= time).map(|(id, _)| id).collect()
    }

    /// Restarts the timeouts of all members. A reader that has reserved a whole group opens a new session instead.
    pub(crate) fn forgive_silence(&self) {
        let is_member = |entry: &&mut SessionEntry| entry.session.as_ref().is_some_and(|it| it.group().is_some());
        self.sessions.lock().values_mut().filter(is_member).for_each(|entry| entry.called = Instant::now());
        self.restored_at.lock().clear();
    }

    /// Expires sessions that have stopped sending heartbeats, and evicts members that have stopped polling. A member whose
    /// process `is_paused` gets its own session timeout.
    pub(crate) fn expire(&self, groups: &GroupCoordinator, is_paused: impl Fn(u64) -> bool) {
        for id in self.silent_for(groups, MEMBER_SESSION_TIMEOUT) {
            let session = self.sessions.lock().get(&id).and_then(|entry| entry.session.clone());
            let own = session.filter(|_| is_paused(id)).and_then(|session| session.timeout());
            let limit = own.unwrap_or_default().max(MEMBER_SESSION_TIMEOUT);
            self.close_matching(|its, entry| its == id && entry.session.is_some() && entry.called.elapsed() >= limit);
            dismiss_restored(groups, |its| its == id && !is_paused(id));
        }
        let there: Vec<_> = self.sessions.lock().values().filter_map(|taken| taken.session.clone()).collect();
        there.iter().for_each(|session| session.tick());
    }

    fn drop_stale(&self) {
        self.close_matching(|_, taken| taken.is_stale());
    }

    /// Closes the sessions for which `is_gone` returns true, and persists that their members have left their groups.
    fn close_matching(&self, is_gone: impl Fn(u64, &SessionEntry) -> bool) {
        let gone: Vec<_> = self.sessions.lock().extract_if(.., |session, taken| is_gone(*session, taken)).collect();
        // Leaving notifies other members, so do it outside the lock. A held heartbeat may keep a session alive briefly.
        gone.into_iter().filter_map(|(_, taken)| taken.session).for_each(|session| session.leave());
    }
}

impl SessionEntry {
    fn is_stale(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.is_stale())
    }
}

fn prefix_of(node: &str) -> u64 {
    u64::from(crc32fast::hash(node.as_bytes())) << NODE_SHIFT
}

/// Returns whether the node with this name has issued the ID `session`.
pub(crate) fn is_of_node(session: u64, node: &str) -> bool {
    (session ^ prefix_of(node)) >> NODE_SHIFT == 0
}

fn dismiss_restored(groups: &GroupCoordinator, matches: impl Fn(u64) -> bool) {
    groups.take_restored_sessions(matches).iter().for_each(|member| dismiss(member));
}

fn dismiss(member: &LocalMember) {
    member.dismiss();
    // If this fails the term is over, and the next coordinator evicts the member when its lease ends.
    let _ = member.active_group().save();
}
