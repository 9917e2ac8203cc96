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

/// The range of ring buffer positions that one reader in a group has claimed but not finished reading. The reader
/// updates it as it reads. Another thread may empty it, to give the unread values back to the group.
#[derive(Debug)]
pub(super) struct Prefetch {
    /// The position of the oldest value that this reader still needs, which writers must not overwrite, or `IDLE` if it
    /// needs none. The `PAUSED` bit is set while the reader is between two reads.
    mark: AtomicU64,
    /// The exclusive end of the range of positions that this reader has prefetched. The reader stores it before `mark`.
    /// A thread that takes the unread values back lowers it while holding the `Ring::groups` mutex.
    end: AtomicU64,
}

/// A sentinel position, stored in `Prefetch::mark`, which means that a reader has no prefetched values and so does not
/// hold back writers.
pub(super) const IDLE: u64 = u64::MAX;
/// The bit of `Prefetch::mark` that is set while a member has prefetched values but is not reading them. Positions
/// never grow large enough to use this bit.
const PAUSED: u64 = 1 << 63;

impl Prefetch {
    pub(super) fn new() -> Self {
        Self { mark: AtomicU64::new(IDLE), end: AtomicU64::new(0) }
    }

    // ── Called by the owning member ──

    /// Records that this reader is claiming the positions in `run`, so that writers do not overwrite them. Call this
    /// before advancing `Group::head` past them, so that any thread that sees the new head also sees the claim
    /// (invariant RING-5).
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

    /// Records that this reader is reading its prefetched values again, from position `next`. The caller must then run
    /// `Barrier::light` and check `Group::recalls`, in case another thread has taken the values back.
    #[inline]
    pub(super) fn resume(&self, next: u64) {
        self.mark.store(next, Ordering::Release); // Release: pairs with the Acquire in `load`.
    }

    /// Records that this reader has read its prefetched values up to position `next` and is not reading now. `done` is
    /// the ordering of the store. The caller must then run `Barrier::light` and check `Group::recalls`, in case another
    /// thread has asked for the remaining values.
    #[inline]
    pub(super) fn pause(&self, next: u64, done: Ordering) {
        self.mark.store(next | PAUSED, done);
    }

    /// Records that this reader has read or given back all its prefetched values, so that it no longer holds back
    /// writers. `done` is the ordering of the store.
    #[inline]
    pub(super) fn release(&self, done: Ordering) {
        self.mark.store(IDLE, done);
    }

    /// Returns the exclusive end of the range of positions that this reader has prefetched. Another thread may lower it
    /// by taking values back, so the result is exact only under the `Ring::groups` mutex.
    pub(super) fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed) // Relaxed: a recall stores it under the lock.
    }

    // ── Called by other threads, under the groups lock ──

    /// Returns the position of the oldest prefetched value that this reader still needs, or `IDLE` (`u64::MAX`) if it
    /// has none.
    pub(super) fn lowest(&self) -> u64 {
        match self.load() {
            IDLE => IDLE,
            mark => mark & !PAUSED,
        }
    }

    /// Returns the number of values that this reader has prefetched but not read. Only used for metrics.
    pub(super) fn unread(&self) -> u64 {
        match self.load() {
            IDLE => 0,
            mark => self.end().saturating_sub(mark & !PAUSED),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.load() != IDLE
    }

    /// Takes the unread prefetched values away from this reader, so that others in its group can read them, and returns
    /// their positions. Returns `None` if the reader is in the middle of a read or has no unread values.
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
