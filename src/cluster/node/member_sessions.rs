//! The coordinator's sessions for group members, which may run on any node or cluster client and send heartbeats by
//! RPC.
//!
//! Members are persisted under their session IDs, so the next coordinator can resume them. A member requests that with
//! a heartbeat that acknowledges no response (`heard` is 0). Releases that do not persist members never send such a
//! heartbeat once they own partitions.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::broker::group::Groups;
use crate::broker::group::active::Membership;
use crate::broker::group::member::JoinSpec;
use crate::broker::group::member_session::{Reader, Seat};
use crate::broker::group::remote::member_messages::{Answer, Arrival, Call, Errand, Refused};
use crate::broker::group::restored::{NODE_SHIFT, PROCESS_SHIFT, SEAT_TIMEOUT, is_predecessor};
use crate::broker::group::state_machine::MOVED;
use crate::cluster::raft::runtime::blocking;
use crate::common::error::Result;
use crate::platform::sync::plain::Mutex;

/// The member sessions that this node holds as the group coordinator.
#[derive(Debug, Default)]
pub(crate) struct Seats {
    /// The sessions, keyed by the IDs that the members generated.
    taken: Mutex<BTreeMap<u64, Taken>>,
    /// The last session ID generated for a consumer of this process.
    last_drawn: OnceLock<Mutex<u64>>,
}

#[derive(Debug)]
struct Taken {
    /// The member's session. `None` while the join is in progress.
    seat: Option<Arc<Seat>>,
    called: Instant,
}

impl Seats {
    /// Returns a new session ID for a consumer of this process.
    pub(crate) fn draw(&self, node: &str, random: impl FnOnce() -> u64) -> u64 {
        let first = || u64::from(crc32fast::hash(node.as_bytes())) << NODE_SHIFT | random() >> (64 - NODE_SHIFT);
        let mut last = self.last_drawn.get_or_init(|| Mutex::new(first())).lock();
        let counter = (1 << PROCESS_SHIFT) - 1;
        *last = (*last & !counter) | (last.wrapping_add(1) & counter);
        *last
    }

    /// Opens session `number`, joins it to `group` and returns the member ID. A retry after a lost response returns the
    /// existing member.
    ///
    /// # Errors
    /// As [`GroupCoordinator::admit`] and [`GroupCoordinator::reserve`].
    pub(crate) fn sit(
        &self,
        groups: &Arc<Groups>,
        number: u64,
        group: &str,
        spec: JoinSpec,
        arrival: Arrival,
    ) -> Result<u64, Refused> {
        self.drop_stale();
        match self.taken.lock().entry(number) {
            Entry::Occupied(taken) => {
                return taken.get().seat.as_ref().map(|seat| seat.id().0).ok_or(Refused::NotCoordinator);
            }
            // The placeholder makes a concurrent retry fail with a retriable error until the join has finished.
            Entry::Vacant(free) => _ = free.insert(Taken { seat: None, called: Instant::now() }),
        }
        let reader = groups.offsets().and_then(|_| match arrival {
            Arrival::Alone => groups.reserve(group).map(Reader::Sole),
            Arrival::First | Arrival::Again => {
                // The same number is restored if an earlier coordinator's response to this request was lost.
                dismiss_restored(groups, |restored| restored == number || is_predecessor(restored, number));
                let member = groups.admit(group, spec, arrival)?;
                member.set_seat(number);
                Ok(Reader::Member(member))
            }
        });
        match reader {
            Ok(reader) => {
                let seat = Arc::new(Seat::new(reader));
                let id = seat.id().0;
                self.taken.lock().insert(number, Taken { seat: Some(seat), called: Instant::now() });
                Ok(id)
            }
            Err(error) => {
                self.taken.lock().remove(&number);
                Err(error.into())
            }
        }
    }

    /// Returns whether session `number` exists in the current term.
    pub(crate) fn is_taken(&self, number: u64) -> bool {
        self.taken.lock().get(&number).is_some_and(|taken| !taken.is_stale())
    }

    /// Resumes the session of a restored member. Blocks until the stored members are loaded.
    ///
    /// # Errors
    /// [`Refused::Evicted`] if the member has to join again; [`Refused::NotCoordinator`] if it is to retry.
    pub(crate) fn resume(&self, groups: &Groups, number: u64, call: &Call) -> Result<(), Refused> {
        if call.heard > 0 {
            return Err(Refused::NotCoordinator);
        }
        groups.offsets().map_err(|_| Refused::NotCoordinator)?;
        self.drop_stale();
        let mut taken = self.taken.lock();
        let Entry::Vacant(free) = taken.entry(number) else { return Ok(()) };
        let evicted = || Refused::Evicted { reason: MOVED.into(), may_rejoin: true };
        let member = groups.take_restored_seats(|restored| restored == number).pop().ok_or_else(evicted)?;
        // The previous coordinator may have committed this atomic batch, which must not be written twice (ATOMIC-4).
        if call.errands.iter().any(|errand| matches!(errand, Errand::CommitWith(..))) {
            drop(taken);
            dismiss(&member);
            return Err(evicted());
        }
        let seat = Some(Arc::new(Seat::resume(member)?));
        free.insert(Taken { seat, called: Instant::now() });
        Ok(())
    }

    /// Handles a member's heartbeat. If there is nothing new to report, waits up to `hold_ms` for an update first.
    ///
    /// # Errors
    /// The reason why the sender is no longer a member.
    pub(crate) async fn answer(&self, number: u64, call: &Call, hold_ms: u32) -> Result<Answer, Refused> {
        let seat = self.find(number).ok_or(Refused::NotCoordinator)?;
        let answering = async {
            blocking(|| seat.take(call))?;
            seat.until_committed().await?;
            let (mut answer, is_news) = seat.answer(call)?;
            if !is_news {
                // On timeout the member gets a response without changes.
                let _ = timeout(Duration::from_millis(hold_ms.into()), seat.until_news()).await;
                answer = seat.answer(call)?.0;
            }
            if let Some(group) = seat.group() {
                group.persist().await.map_err(|_| Refused::NotCoordinator)?;
            }
            Ok(answer)
        };
        // The end of a term evicts every member here, but the next coordinator restores them, so the member should
        // retry.
        answering.await.map_err(|refused| if seat.is_stale() { Refused::NotCoordinator } else { refused })
    }

    fn find(&self, number: u64) -> Option<Arc<Seat>> {
        let mut taken = self.taken.lock();
        let taken = taken.get_mut(&number)?;
        taken.called = Instant::now();
        taken.seat.clone()
    }

    /// Closes a session and removes its member, even a restored member that never resumed. Blocks until the stored
    /// members are loaded.
    pub(crate) fn rise(&self, groups: &Groups, number: u64) {
        let is_restored = !self.is_taken(number);
        self.vacate(|seat, _| seat == number);
        if is_restored && groups.offsets().is_ok() {
            dismiss_restored(groups, |restored| restored == number);
        }
    }

    /// Expires sessions that have stopped sending heartbeats, and evicts members that have stopped polling.
    pub(crate) fn look_after(&self) {
        self.vacate(|_, taken| taken.seat.is_some() && taken.called.elapsed() >= SEAT_TIMEOUT);
        let there: Vec<_> = self.taken.lock().values().filter_map(|taken| taken.seat.clone()).collect();
        there.iter().for_each(|seat| seat.tick());
    }

    fn drop_stale(&self) {
        self.vacate(|_, taken| taken.is_stale());
    }

    /// Closes the matching sessions, and persists that their members have left.
    fn vacate(&self, is_gone: impl Fn(u64, &Taken) -> bool) {
        let gone: Vec<_> = self.taken.lock().extract_if(.., |seat, taken| is_gone(*seat, taken)).collect();
        // Leaving notifies other members, so do it outside the lock. A held heartbeat may keep a session alive briefly.
        gone.into_iter().filter_map(|(_, taken)| taken.seat).for_each(|seat| seat.leave());
    }
}

impl Taken {
    fn is_stale(&self) -> bool {
        self.seat.as_ref().is_some_and(|seat| seat.is_stale())
    }
}

fn dismiss_restored(groups: &Groups, matches: impl Fn(u64) -> bool) {
    groups.take_restored_seats(matches).iter().for_each(|member| dismiss(member));
}

fn dismiss(member: &Membership) {
    member.dismiss();
    // If this fails the term is over, and the next coordinator evicts the member when its lease ends.
    let _ = member.live_group().save();
}
