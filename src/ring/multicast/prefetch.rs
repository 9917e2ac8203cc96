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

/// The run of positions that one group member has claimed. The member writes it, and so does a thread that recalls it.
#[derive(Debug)]
pub(super) struct Prefetch {
    /// The lowest position that the member holds, or `IDLE`. The `PAUSED` bit is set while the member is not reading.
    mark: AtomicU64,
    /// The end of the claimed run. The member stores it before the mark. A recall lowers it under the groups lock.
    end: AtomicU64,
}

/// The mark of a member that holds no values.
pub(super) const IDLE: u64 = u64::MAX;
/// The bit that is set in a paused member's mark. Positions never grow large enough to use it.
const PAUSED: u64 = 1 << 63;

impl Prefetch {
    pub(super) fn new() -> Self {
        Self { mark: AtomicU64::new(IDLE), end: AtomicU64::new(0) }
    }

    // ── Called by the owning member ──

    /// Marks `run` as held. Call this before claiming the run, so that any thread that sees the claim also sees the
    /// mark (RING-5).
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

    /// Marks the member as busy at `next`. The caller must then run a light barrier and check the group's `recalls`.
    #[inline]
    pub(super) fn resume(&self, next: u64) {
        self.mark.store(next, Ordering::Release); // Release: pairs with the Acquire in `load`.
    }

    /// Marks the member as paused, with everything before `next` read. The caller must then run a light barrier and
    /// check the group's `recalls`.
    #[inline]
    pub(super) fn pause(&self, next: u64, done: Ordering) {
        self.mark.store(next | PAUSED, done);
    }

    /// Clears the mark, after the member has read or returned its whole run.
    #[inline]
    pub(super) fn release(&self, done: Ordering) {
        self.mark.store(IDLE, done);
    }

    /// Returns the end of the run, which a recall may have lowered. The result is exact only under the groups lock.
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

    /// Takes the unread part of a paused member's run. Returns `None` if the member is busy or holds nothing.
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
