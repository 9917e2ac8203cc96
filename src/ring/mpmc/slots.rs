//! The ring of a bounded queue. Each slot has a stamp, which says for which lap it is free or full.

use std::alloc::{Layout, alloc_zeroed};
use std::mem::MaybeUninit;

use crate::platform::sync::{AtomicU64, IS_MODEL, Ordering, UnsafeCell};
use crate::ring::backoff::SlotWait;
use crate::ring::mpmc::position::{FLAGS, FREE, FULL, Laps, STEP};
use crate::ring::mpmc::state::{End, step_aside};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// The size from which the allocator zeroes the slots. It can then leave their pages untouched until they are used.
const LAZY_BYTES: usize = 64 << 10;

/// The memory of one value.
pub(super) type Cell<T> = UnsafeCell<MaybeUninit<T>>;

struct Slot<T> {
    stamp: AtomicU64,
    value: Cell<T>,
}

pub(super) struct Slots<T> {
    slots: Box<[Slot<T>]>,
    laps: Laps,
}

// SAFETY: only the owner of a slot accesses its value (MPMC-1), so values move between threads and are never shared.
unsafe impl<T: Send> Sync for Slots<T> {}

impl<T> Slots<T> {
    /// Returns `None` if there is no memory for `count` slots, which must be at least one.
    #[inline]
    pub(super) fn new(count: usize) -> Option<Self> {
        let laps = Laps::new(count as u64);
        let layout = Layout::array::<Slot<T>>(count).ok()?;
        if layout.size() < LAZY_BYTES || IS_MODEL {
            let free = |_| Slot { stamp: AtomicU64::new(0), value: UnsafeCell::new(MaybeUninit::uninit()) };
            return Some(Self { slots: (0..count).map(free).collect(), laps });
        }
        // SAFETY: the layout's size is not zero.
        let first = unsafe { alloc_zeroed(layout) }.cast::<Slot<T>>();
        if first.is_null() {
            return None;
        }
        // SAFETY: the global allocator has returned this memory for the slice's layout, and zeros are a free slot.
        Some(Self { slots: unsafe { Box::from_raw(std::ptr::slice_from_raw_parts_mut(first, count)) }, laps })
    }

    /// Returns the slot of `position`, and the stamp that it has when it is in `STATE` for that position.
    #[inline(always)]
    fn find<const STATE: u64>(&self, position: u64) -> (&Slot<T>, u64) {
        (&self.slots[self.laps.index(position)], self.laps.free_stamp(position) | STATE)
    }

    #[inline(always)]
    fn is_ready<const STATE: u64>(&self, position: u64) -> bool {
        let (slot, wanted) = self.find::<STATE>(position);
        slot.stamp() == wanted
    }

    /// Returns whether the slot after the next one of `end` is in `STATE` too.
    #[inline(always)]
    pub(super) fn has_two<const STATE: u64>(&self, end: &End) -> bool {
        self.is_ready::<STATE>(self.laps.next(end.peek()))
    }

    /// Tries once to move `end` past its next slot. `end` must be the tail for `FREE`, and the head for `FULL`.
    #[inline(always)]
    pub(super) fn claim_once<const STATE: u64>(&self, end: &End) -> Option<Claim<'_, T, STATE>> {
        let laps = self.laps;
        let position = end.peek();
        let (slot, wanted) = self.find::<STATE>(position);
        if slot.stamp() != wanted {
            return None;
        }
        if !end.advance(position, laps.next(position)) {
            step_aside();
            return None;
        }
        Some(Claim::new(slot, laps, position))
    }

    /// Claims like [`claim_once`](Self::claim_once), but fails only if the slot is not in `STATE` yet, or if `end` has a flag.
    #[inline]
    pub(super) fn claim<const STATE: u64>(&self, end: &End) -> Option<Claim<'_, T, STATE>> {
        loop {
            if let Some(claim) = self.claim_once(end) {
                return Some(claim);
            }
            let position = end.peek();
            let (slot, wanted) = self.find::<STATE>(position);
            let stamp = slot.stamp();
            if stamp < wanted || position & FLAGS != 0 {
                return None;
            }
            if stamp > wanted {
                step_aside();
            }
        }
    }

    /// Claims up to `max` slots with one compare-exchange. Returns none if another caller was faster.
    pub(super) fn claim_many<const STATE: u64>(
        &self,
        end: &End,
        max: usize,
    ) -> impl ExactSizeIterator<Item = Claim<'_, T, STATE>> {
        let mut position = end.peek();
        let mut after = position;
        let mut count = 0;
        while count < max && self.is_ready::<STATE>(after) {
            after = self.laps.next(after);
            count += 1;
        }
        if count > 0 && !end.advance(position, after) {
            count = 0;
        }
        (0..count).map(move |_| {
            let claim = Claim::new(self.find::<STATE>(position).0, self.laps, position);
            position = self.laps.next(position);
            claim
        })
    }

    /// Waits until the reader of the previous lap has left the slot of `position`.
    ///
    /// # Safety
    /// The caller must have moved the tail past `position`, and must call this only once for it.
    pub(super) unsafe fn claim_at(&self, position: u64) -> Claim<'_, T, FREE> {
        let mut wait = SlotWait::default();
        while !self.is_ready::<FREE>(position) {
            wait.pause();
        }
        Claim::new(self.find::<FREE>(position).0, self.laps, position)
    }
}

impl<T> Slot<T> {
    #[inline(always)]
    fn stamp(&self) -> u64 {
        // Acquire: pairs with the Release in `put` and `take`, so that the slot's previous owner is done with it.
        self.stamp.load(Ordering::Acquire)
    }
}

/// The ownership of a slot that is `FREE` or `FULL`. The other end waits until this is used (MPMC-1).
#[must_use]
pub(super) struct Claim<'a, T, const STATE: u64> {
    value: &'a Cell<T>,
    stamp: &'a AtomicU64,
    /// The stamp that passes the slot on.
    next_stamp: u64,
}

impl<'a, T, const STATE: u64> Claim<'a, T, STATE> {
    #[inline(always)]
    fn new(slot: &'a Slot<T>, laps: Laps, position: u64) -> Self {
        let next_stamp = if STATE == FREE { laps.free_stamp(position) | FULL } else { laps.next_free_stamp(position) };
        Self { value: &slot.value, stamp: &slot.stamp, next_stamp }
    }

    /// Returns the claims of `cells` that share a stamp, which each sets to the position after its own.
    ///
    /// # Safety
    /// The cells must be in `STATE`. The caller must own them until the last claim is used, and must use the claims in order.
    #[inline(always)]
    pub(super) unsafe fn in_turn(cells: &'a [Cell<T>], stamp: &'a AtomicU64, first: u64) -> impl Iterator<Item = Self> {
        cells.iter().zip(1..).map(move |(value, count)| Self { value, stamp, next_stamp: first + count * STEP })
    }
}

impl<T> Claim<'_, T, FREE> {
    /// Writes the value, and passes the slot to its reader.
    #[inline(always)]
    pub(super) fn put(self, value: T) {
        // SAFETY: this claim owns the slot, which has no value (MPMC-1).
        self.value.with_mut(|place| unsafe { place.cast::<T>().write(value) });
        // Release: pairs with the Acquire in `Slot::stamp`.
        let ordering = if is_seeded(Bug::ChannelPublishesRelaxed) { Ordering::Relaxed } else { Ordering::Release };
        self.stamp.store(self.next_stamp, ordering);
    }
}

impl<T> Claim<'_, T, FULL> {
    /// Moves the value out, and passes the slot to the writer of the next lap.
    #[inline(always)]
    pub(super) fn take(self) -> T {
        // SAFETY: this claim owns the slot, whose stamp has shown that it has a value (MPMC-1).
        let value = self.value.with(|place| unsafe { place.cast::<T>().read() });
        // Release: pairs with the Acquire in `Slot::stamp`.
        self.stamp.store(self.next_stamp, Ordering::Release);
        value
    }
}
