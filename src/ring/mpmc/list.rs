//! The buffer of an unbounded queue: writers fill one vector while readers empty another, and the two then change places.
//!
//! The ends meet once for each batch, and a steady flow allocates nothing. A burst takes one large allocation, which allocators
//! return to the system, whereas they often keep a heap of small blocks. A larger burst takes several, so that no call copies or
//! frees more than [`VECTOR_BYTES`].
//!
//! - MPMC-5: each end is like a ring of one slot. A caller moves it only while its stamp equals its position, and then owns that
//!   end's vector until it stores the new position as the stamp. Only the allocator may run in between.
//! - MPMC-6: the reader that owns the head also owns the writers' vector, once it has flagged the tail and the stamp has caught up.

use std::collections::VecDeque;
use std::mem::{MaybeUninit, replace, take};

use crossbeam::utils::CachePadded;

use crate::platform::sync::{AtomicU64, IS_MODEL, Ordering, UnsafeCell};
use crate::ring::backoff::SlotWait;
use crate::ring::mpmc::position::{CLOSED, FLAGS, FREE, FULL, STEP, SWAPPING};
use crate::ring::mpmc::slots::{Cell, Claim};
use crate::ring::mpmc::state::{State, step_aside};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// The largest vector that is used again once it is empty.
const KEPT_BYTES: usize = 64 << 10;
/// The size from which a vector no longer grows. glibc keeps smaller allocations in its heap once it has freed one of their size.
const VECTOR_BYTES: usize = 32 << 20;

pub(super) struct List<T> {
    incoming: CachePadded<Incoming<T>>,
    outgoing: CachePadded<Outgoing<T>>,
}

struct Incoming<T> {
    stamp: AtomicU64,
    vectors: UnsafeCell<Vectors<T>>,
}

/// The values that the readers have not taken over yet. The last vector is empty only if there is no full one.
struct Vectors<T> {
    full: VecDeque<Vec<Cell<T>>>,
    last: Vec<Cell<T>>,
}

impl<T> Vectors<T> {
    /// Makes room for `count` more cells in the last vector.
    #[cold]
    fn grow(&mut self, count: usize) {
        if size_of_val(self.last.as_slice()) >= VECTOR_BYTES {
            let next = Vec::with_capacity(count.max(VECTOR_BYTES.div_ceil(size_of::<T>())));
            self.full.push_back(replace(&mut self.last, next));
        }
        self.last.reserve(count);
    }

    /// Returns the oldest vector. The empty `spare` takes its place if that is the last.
    fn pop(&mut self, spare: Vec<Cell<T>>) -> Vec<Cell<T>> {
        self.full.pop_front().unwrap_or_else(|| replace(&mut self.last, spare))
    }
}

struct Outgoing<T> {
    stamp: AtomicU64,
    /// The position after the last cell. Readers do not load the tail before they get there.
    end: AtomicU64,
    cells: UnsafeCell<Vec<Cell<T>>>,
}

// SAFETY: only the owner of an end accesses its vector (MPMC-5), so values move between threads and are never shared.
unsafe impl<T: Send> Sync for List<T> {}

impl<T> List<T> {
    pub(super) fn new() -> Self {
        let vectors = Vectors { full: VecDeque::new(), last: Vec::new() };
        let incoming = Incoming { stamp: AtomicU64::new(0), vectors: UnsafeCell::new(vectors) };
        let outgoing =
            Outgoing { stamp: AtomicU64::new(0), end: AtomicU64::new(0), cells: UnsafeCell::new(Vec::new()) };
        Self { incoming: CachePadded::new(incoming), outgoing: CachePadded::new(outgoing) }
    }

    #[inline(never)]
    pub(super) fn claim_one_free(&self, state: &State) -> Option<Claim<'_, T, FREE>> {
        self.claim_free(state, 1)?.next()
    }

    #[inline(never)]
    pub(super) fn claim_one_full(&self, state: &State) -> Option<Claim<'_, T, FULL>> {
        self.claim_full(state, 1)?.next()
    }

    /// Returns whether the readers' vector seems to be used up.
    #[inline(always)]
    pub(super) fn is_between_batches(&self, state: &State) -> bool {
        self.outgoing.end.load(Ordering::Relaxed) == state.head.peek() // Relaxed: the answer only affects speed.
    }

    /// Adds `count` cells, which must not be 0, unless the queue is closed.
    #[inline(always)]
    pub(super) fn claim_free(&self, state: &State, count: usize) -> Option<impl Iterator<Item = Claim<'_, T, FREE>>> {
        let Incoming { stamp, vectors } = &*self.incoming;
        let mut wait = SlotWait::default();
        let position = loop {
            // Acquire: pairs with the Release in `Claim::put`.
            let position = stamp.load(Ordering::Acquire);
            if state.tail.peek() == position && state.tail.advance(position, position + count as u64 * STEP) {
                break position;
            }
            match state.tail.peek() {
                tail if tail & CLOSED != 0 => return None,
                tail if tail & !SWAPPING == position => wait.pause(),
                _ => lose_race(&mut wait),
            }
        };
        let added = vectors.with_mut(
            #[inline(always)]
            |vectors| {
                // SAFETY: this caller owns the vectors until it has used the last claim (MPMC-5).
                let vectors = unsafe { &mut *vectors };
                if vectors.last.capacity() - vectors.last.len() < count {
                    vectors.grow(count);
                }
                let cells = &mut vectors.last;
                let len = cells.len();
                if IS_MODEL {
                    cells.resize_with(len + count, || UnsafeCell::new(MaybeUninit::uninit()));
                }
                // SAFETY: the room is reserved, and only a model's cell needs initializing. A push would build each on the stack.
                unsafe { cells.set_len(len + count) };
                &cells[len..]
            },
        );
        // SAFETY: the cells are new, and the last claim gives up the vector (MPMC-5).
        Some(unsafe { Claim::in_turn(added, stamp, position) })
    }

    /// Claims up to `max` of the oldest values, and at least one unless the queue seems empty. `max` must not be 0.
    #[inline(always)]
    pub(super) fn claim_full(&self, state: &State, max: usize) -> Option<impl Iterator<Item = Claim<'_, T, FULL>>> {
        let Outgoing { stamp, end, cells } = &*self.outgoing;
        let mut wait = SlotWait::default();
        let (position, count) = loop {
            let position = state.head.peek();
            // Acquire: pairs with the Release in `Claim::take`.
            if stamp.load(Ordering::Acquire) == position {
                // Relaxed: ordered by the stamp.
                let left = end.load(Ordering::Relaxed) - position;
                if left == 0 && state.tail.peek() & !FLAGS <= position {
                    return None;
                }
                // The last cell is claimed alone, because a large vector is freed before it is read.
                let count = (left / STEP).saturating_sub(1).clamp(1, max as u64);
                if state.head.advance(position, position + count * STEP) {
                    break (position, count as usize);
                }
            }
            lose_race(&mut wait);
        };
        let claimed = cells.with_mut(|cells| {
            // SAFETY: this caller owns the vector until it has used the last claim (MPMC-5).
            let cells = unsafe { &mut *cells };
            // Relaxed: ordered by the stamp.
            let mut left = ((end.load(Ordering::Relaxed) - position) / STEP) as usize;
            if left <= 1 {
                left = self.finish_batch(state, cells, left);
            }
            &cells[cells.len() - left..][..count]
        });
        // SAFETY: the cells from `position` on have not been read, and the last claim gives up the vector (MPMC-5).
        Some(unsafe { Claim::in_turn(claimed, stamp, position) })
    }

    /// Prepares the readers' `cells`, of which at most one is `left`, for the next value. Returns how many are left then.
    #[inline(never)]
    fn finish_batch(&self, state: &State, cells: &mut Vec<Cell<T>>, mut left: usize) -> usize {
        if left == 0 {
            // Writing to the lines makes this core give them up whole. Lines that both cores share cost a writer one stall each.
            // SAFETY: this caller owns the cells, and they have been read.
            cells.iter().for_each(|cell| cell.with_mut(|place| unsafe { place.write_bytes(0, 1) }));
            cells.clear();
            let tail = state.tail.flag(SWAPPING) & !FLAGS;
            let mut wait = SlotWait::default();
            // Acquire: pairs with the Release in `Claim::put`.
            while self.incoming.stamp.load(Ordering::Acquire) != tail && !is_seeded(Bug::ChannelSwapsBesideAWriter) {
                wait.pause();
            }
            // SAFETY: no writer is left inside, and none can enter (MPMC-6).
            *cells = self.incoming.vectors.with_mut(|vectors| unsafe { &mut *vectors }.pop(take(cells)));
            state.tail.unflag(SWAPPING);
            left = cells.len();
            // Relaxed (both): ordered by the stamp.
            self.outgoing.end.store(self.outgoing.end.load(Ordering::Relaxed) + left as u64 * STEP, Ordering::Relaxed);
        }
        if left == 1 && cells.capacity() > 1 && cells.capacity() * size_of::<T>() > KEPT_BYTES {
            *cells = cells.split_off(cells.len() - 1);
        }
        left
    }
}

/// Steps aside for the caller that owns an end, and offers it this core if it seems to have lost its own.
#[cold]
fn lose_race(wait: &mut SlotWait) {
    step_aside();
    wait.pause_for(8);
}
