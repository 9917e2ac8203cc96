//! Values that a group member has claimed but not yet read, tracked where other threads can see them.
//!
//! A member is *busy* while it reads. It is *paused* if it holds prefetched values but is not reading any of them.
//! Another thread can *recall* a paused member's values while holding the groups lock:
//!
//! ```text
//!   member, before it resumes                recalling thread
//!   store the mark: busy at `next`           increment the group's `recalls`
//!   light barrier                            heavy barrier
//!   if `recalls` is unchanged, read          if the mark is paused, take the run and set its end to `next`
//!   otherwise, lock and check the run's end
//! ```
//!
//! The barriers guarantee that at least one side sees the other's store. The same protocol runs when a member pauses:
//! either the recalling thread sees the paused mark, or the member sees the recall and returns its values itself.

use std::ops::Range;

use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// The range of positions that one group member has claimed but not finished reading. The member updates it as it
/// reads. Another thread may empty it, to give the unread values back to the group.
#[derive(Debug)]
pub(super) struct Prefetch {
    /// The lowest position that the member still needs, which writers must not overwrite, or `IDLE` if it needs none.
    /// The `PAUSED` bit is set while the member is not reading.
    mark: AtomicU64,
    /// The exclusive end of the claimed range. The member stores it before `mark`. A thread that takes the unread
    /// values back lowers it under the groups lock.
    end: AtomicU64,
}

/// The value of `Prefetch::mark` for a member that has no claimed values.
pub(super) const IDLE: u64 = u64::MAX;
/// The bit of `Prefetch::mark` that is set while a member has prefetched values but is not reading them. Positions
/// never grow large enough to use this bit.
const PAUSED: u64 = 1 << 63;

impl Prefetch {
    pub(super) fn new() -> Self {
        Self { mark: AtomicU64::new(IDLE), end: AtomicU64::new(0) }
    }

    // ── Called by the owning member ──

    /// Protects the positions in `run` from being overwritten. Call this before advancing the group's head past them,
    /// so that any thread that sees the new head also sees the protection (invariant RING-5).
    #[inline]
    pub(super) fn begin(&self, run: &Range<u64>) {
        // Relaxed: a recall only loads `end` after seeing a paused mark, which is stored later with Release.
        self.end.store(run.end, Ordering::Relaxed);
        if !is_seeded(Bug::RingClaimsUnmarked) {
            // This store replaces the previous mark, whose Release told other threads that the previous run was read,
            // so it must give the same guarantee. It also precedes the Release of the claim itself.
            // Release: pairs with the Acquire in `load`. Relaxed is a seeded bug.
            let done = if is_seeded(Bug::RingMarksRelaxed) { Ordering::Relaxed } else { Ordering::Release };
            self.mark.store(run.start, done);
        }
    }

    /// Records that the member is reading again, from position `next`. The caller must then run a light barrier and
    /// check `Group::recalls`, in case another thread has taken the values back.
    #[inline]
    pub(super) fn resume(&self, next: u64) {
        self.mark.store(next, Ordering::Release); // Release: pairs with the Acquire in `load`.
    }

    /// Records that the member has stopped reading, and has read everything before `next`. The caller must then run a
    /// light barrier and check `Group::recalls`, in case another thread has asked for the remaining values.
    #[inline]
    pub(super) fn pause(&self, next: u64, done: Ordering) {
        self.mark.store(next | PAUSED, done);
    }

    /// Records that the member needs no position any more, because it has read or given back all its claimed values.
    #[inline]
    pub(super) fn release(&self, done: Ordering) {
        self.mark.store(IDLE, done);
    }

    /// Returns the exclusive end of the claimed range. Another thread may lower it by taking values back, so the result
    /// is exact only under the groups lock.
    pub(super) fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed) // Relaxed: a recall stores it under the lock.
    }

    // ── Called by other threads, under the groups lock ──

    /// Returns the lowest position that the member holds, or `IDLE`.
    pub(super) fn lowest(&self) -> u64 {
        match self.load() {
            IDLE => IDLE,
            mark => mark & !PAUSED,
        }
    }

    /// Returns the number of values that the member holds but has not read. Only used for metrics.
    pub(super) fn unread(&self) -> u64 {
        match self.load() {
            IDLE => 0,
            mark => self.end().saturating_sub(mark & !PAUSED),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.load() != IDLE
    }

    /// Takes the unread positions away from a member that is not currently reading. Returns `None` if the member is
    /// reading or has no unread values.
    pub(super) fn recall(&self) -> Option<Range<u64>> {
        let mark = self.load();
        if mark == IDLE || mark & PAUSED == 0 {
            return None;
        }
        let (next, end) = (mark & !PAUSED, self.end());
        // Relaxed (both): other threads load marks under the groups lock, which the caller holds. The member also takes
        // that lock once it sees the recall.
        self.end.store(next, Ordering::Relaxed);
        self.mark.store(IDLE, Ordering::Relaxed);
        (next < end).then_some(next..end)
    }

    fn load(&self) -> u64 {
        // Acquire: pairs with the member's Release stores. The member's reads below the mark have finished, and the
        // caller sees everything that the member saw.
        self.mark.load(Ordering::Acquire)
    }
}
