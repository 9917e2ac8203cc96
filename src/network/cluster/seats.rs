//! The members of all groups, on the node that coordinates them: each sits on some node, and calls from there.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::error::Result;
use crate::group::Groups;
use crate::group::errand::{Answer, Arrival, Call, Refused};
use crate::group::member::JoinSpec;
use crate::group::seat::{Reader, Seat};
use crate::network::raft::runtime::blocking;
use crate::sync::plain::Mutex;

/// Whoever has not called for so long is gone, with its node perhaps. They call every second.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// By the numbers that the members have drawn.
#[derive(Debug, Default)]
pub(crate) struct Seats(Mutex<BTreeMap<u64, Taken>>);

#[derive(Debug)]
struct Taken {
    /// `None` while it is being made a member.
    seat: Option<Arc<Seat>>,
    called: Instant,
}

impl Seats {
    /// Makes somebody a member; who asks again, since an answer was lost, is one already. Gives the member's id.
    ///
    /// # Errors
    /// As [`Groups::admit`] and [`Groups::reserve`].
    pub(crate) fn sit(
        &self,
        groups: &Arc<Groups>,
        number: u64,
        group: &str,
        spec: JoinSpec,
        arrival: Arrival,
    ) -> Result<u64, Refused> {
        match self.0.lock().entry(number) {
            Entry::Occupied(taken) => {
                return taken.get().seat.as_ref().map(|seat| seat.id().0).ok_or(Refused::NotCoordinator);
            }
            // Whoever asks again while this lasts is to wait.
            Entry::Vacant(free) => _ = free.insert(Taken { seat: None, called: Instant::now() }),
        }
        let reader = groups.offsets().and_then(|_| match arrival {
            Arrival::Alone => groups.reserve(group).map(Reader::Sole),
            Arrival::First | Arrival::Again => groups.admit(group, spec, arrival).map(Reader::Member),
        });
        match reader {
            Ok(reader) => {
                let seat = Arc::new(Seat::new(reader));
                let id = seat.id().0;
                self.0.lock().insert(number, Taken { seat: Some(seat), called: Instant::now() });
                Ok(id)
            }
            Err(error) => {
                self.0.lock().remove(&number);
                Err(error.into())
            }
        }
    }

    /// Hears what a member says, and tells it what there is, or will be within so many milliseconds.
    ///
    /// # Errors
    /// Why it is a member no more.
    pub(crate) async fn answer(&self, number: u64, call: &Call, hold_ms: u32) -> Result<Answer, Refused> {
        let seat = self.find(number).ok_or(Refused::NotCoordinator)?;
        blocking(|| seat.take(call))?;
        seat.until_committed().await;
        let (answer, is_news) = seat.answer(call)?;
        if is_news {
            return Ok(answer);
        }
        // Where there is none, it is told that.
        let _ = timeout(Duration::from_millis(hold_ms.into()), seat.until_news()).await;
        Ok(seat.answer(call)?.0)
    }

    fn find(&self, number: u64) -> Option<Arc<Seat>> {
        let mut taken = self.0.lock();
        let taken = taken.get_mut(&number)?;
        taken.called = Instant::now();
        taken.seat.clone()
    }

    /// A member leaves.
    pub(crate) fn rise(&self, number: u64) {
        let left = self.0.lock().remove(&number);
        // Others are told: not under the lock.
        drop(left);
    }

    /// Has those leave that do not call any more, and those evicted that do not poll.
    pub(crate) fn look_after(&self) {
        let is_there = |taken: &Taken| taken.seat.is_none() || taken.called.elapsed() < SILENCE_MAX;
        let (gone, there) = {
            let mut taken = self.0.lock();
            let gone: Vec<Taken> = taken.extract_if(.., |_, taken| !is_there(taken)).map(|(_, taken)| taken).collect();
            (gone, taken.values().filter_map(|taken| taken.seat.clone()).collect::<Vec<_>>())
        };
        drop(gone);
        there.iter().for_each(|seat| seat.tick());
    }
}
