//! What a member of a group has claimed and not read, where the others can see it.
//!
//! A member that is reading is *busy*; one that still has values in its hand and reads none of them at the moment is
//! *resting*. What a member rests on can be recalled by others, under the groups' lock:
//!
//! ```text
//!   the member, before it reads on          who recalls
//!   mark: busy at `next`                    the group's `recalls` + 1
//!   light half                              heavy half
//!   `recalls` as before? read on            mark: resting? then the run is taken, and ends at `next`
//!   otherwise: the lock, and see
//! ```
//!
//! One of the two sees the other. The same again when a member begins to rest: either it is found resting, or it sees
//! that it was asked, and gives back by itself.

use std::ops::Range;

use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// A member's claim. Marks are stored by their member, and by who recalls.
#[derive(Debug)]
pub(super) struct Hold {
    /// Nothing below this position is held; with `RESTING` where it is not being read. Or `IDLE`.
    mark: AtomicU64,
    /// Where the run ends that was claimed. Stored before its mark; moved by who recalls it, under the groups' lock.
    end: AtomicU64,
}

/// Nothing is held.
pub(super) const IDLE: u64 = u64::MAX;
/// Beside the position of a mark; positions do not come so far.
const RESTING: u64 = 1 << 63;

impl Hold {
    pub(super) fn new() -> Self {
        Self { mark: AtomicU64::new(IDLE), end: AtomicU64::new(0) }
    }

    // ── The member's ──

    /// To be called before the run is claimed, so that who sees the claim sees the mark (C-5).
    #[inline]
    pub(super) fn begin(&self, run: &Range<u64>) {
        // Relaxed: nobody looks at it before it finds the mark resting, which is stored later, with Release.
        self.end.store(run.end, Ordering::Relaxed);
        if !is_seeded(Bug::RingClaimsUnmarked) {
            // Release: it hides the mark before it, by which others learn that the run before is read. It comes before
            // the claim's own Release, too. Relaxed: a seeded bug.
            let done = if is_seeded(Bug::RingMarksRelaxed) { Ordering::Relaxed } else { Ordering::Release };
            self.mark.store(run.start, done);
        }
    }

    /// Reads on at `next`. A light half, and a look at the group's recalls, are to follow.
    #[inline]
    pub(super) fn resume(&self, next: u64) {
        self.mark.store(next, Ordering::Release); // Release: as in `begin`.
    }

    /// All before `next` is read, and `next` is not being read. The same is to follow.
    #[inline]
    pub(super) fn rest(&self, next: u64, done: Ordering) {
        self.mark.store(next | RESTING, done);
    }

    /// All is read, or given up.
    #[inline]
    pub(super) fn release(&self, done: Ordering) {
        self.mark.store(IDLE, done);
    }

    /// Where the run ends by now. Under the groups' lock.
    pub(super) fn end(&self) -> u64 {
        self.end.load(Ordering::Relaxed) // Relaxed: moved under the lock.
    }

    // ── The others', under the groups' lock ──

    /// The lowest position that is held, or `IDLE`.
    pub(super) fn lowest(&self) -> u64 {
        match self.load() {
            IDLE => IDLE,
            mark => mark & !RESTING,
        }
    }

    /// How many values are held and not read. For people.
    pub(super) fn unread(&self) -> u64 {
        match self.load() {
            IDLE => 0,
            mark => self.end().saturating_sub(mark & !RESTING),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.load() != IDLE
    }

    /// Takes what the member rests on.
    pub(super) fn recall(&self) -> Option<Range<u64>> {
        let mark = self.load();
        if mark == IDLE || mark & RESTING == 0 {
            return None;
        }
        let (next, end) = (mark & !RESTING, self.end());
        // Relaxed, twice: who looks at marks takes the lock that we hold, and so does the member, which was asked.
        self.end.store(next, Ordering::Relaxed);
        self.mark.store(IDLE, Ordering::Relaxed);
        (next < end).then_some(next..end)
    }

    fn load(&self) -> u64 {
        // Acquire: pairs with the Release of the member: what it has read below is read, and what it saw is seen.
        self.mark.load(Ordering::Acquire)
    }
}
