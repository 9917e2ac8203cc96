//! The words that count the values which have entered and left a queue.
//!
//! From the lowest bit, a position has two flags that only the tail uses, a bit that only stamps use, the index of a slot, and
//! the lap. Because the index has bits of its own, no capacity needs a division. The word lasts for at least 2^60 values.

/// The flag of a tail that takes no more values.
pub(super) const CLOSED: u64 = 1;
/// The flag of a tail for which some room is reserved.
pub(super) const HAS_PERMITS: u64 = 2;
/// The same flag in an unbounded queue, which has no need for permits. A reader is taking the writers' vector.
pub(super) const SWAPPING: u64 = HAS_PERMITS;
pub(super) const FLAGS: u64 = CLOSED | HAS_PERMITS;
/// The bit of a stamp whose slot has a value.
pub(super) const FULL: u64 = 4;
pub(super) const FREE: u64 = 0;
/// The difference between the positions of two neighbouring slots.
pub(super) const STEP: u64 = 8;

/// The arithmetic of positions for one number of slots.
#[derive(Clone, Copy)]
pub(super) struct Laps {
    /// The bits of the index.
    mask: u64,
    /// Those bits for the last slot.
    last: u64,
}

impl Laps {
    #[inline]
    pub(super) fn new(slots: u64) -> Self {
        Self { mask: (slots.next_power_of_two() - 1) * STEP, last: (slots - 1) * STEP }
    }

    /// Returns the index of the slot, which is below the number of slots for 0 and every result of [`next`](Self::next).
    #[inline(always)]
    pub(super) fn index(self, position: u64) -> usize {
        ((position & self.mask) / STEP) as usize
    }

    /// Returns the stamp of a slot that is free for `position`. With a flag in `position`, no slot has that stamp.
    #[inline(always)]
    pub(super) fn free_stamp(self, position: u64) -> u64 {
        position & !self.mask
    }

    /// Returns the stamp of the slot once the value of `position` has been taken.
    #[inline(always)]
    pub(super) fn next_free_stamp(self, position: u64) -> u64 {
        (position | self.mask) + STEP
    }

    /// Returns the following position, with the same flags.
    #[inline(always)]
    pub(super) fn next(self, position: u64) -> u64 {
        if position & self.mask == self.last { self.next_free_stamp(position) } else { position + STEP }
    }

    /// Returns the number of positions before `position`.
    #[inline]
    pub(super) fn count(self, position: u64) -> u64 {
        let lap = position >> (self.mask + STEP).trailing_zeros();
        lap * (self.last / STEP + 1) + self.index(position) as u64
    }
}
