//! Values that go in together: the front of a caller's `Vec`, from which they are moved, or of a slice, copied.

use std::ops::Range;
use std::ptr;

use crate::ring::multicast::ring::Ring;

/// Values on their way into a ring, from the first to the last.
pub(crate) trait Source<T> {
    /// Values that are left.
    fn len(&self) -> usize;

    /// Puts as many into the places of `positions`; what they overwrite goes to `old`, where there is room for it.
    ///
    /// # Safety
    /// The caller has claimed `positions`, or is the one writer and comes to them, and has not published them. So many
    /// are left.
    unsafe fn fill(&mut self, ring: &Ring<T>, positions: Range<u64>, old: &mut Vec<T>);

    /// Takes those of `positions`, the last that were put in, back.
    ///
    /// # Safety
    /// No reader has seen or will see them, and no writer has claimed their places.
    unsafe fn take_back(&mut self, ring: &Ring<T>, positions: Range<u64>);
}

/// Takes from the front; what is left moves up once, when it is dropped.
///
/// While it lives the `Vec` is empty for everybody else, and the values from `taken` to `len` of its memory are ours.
pub(crate) struct Front<'a, T> {
    values: &'a mut Vec<T>,
    taken: usize,
    len: usize,
}

impl<'a, T> Front<'a, T> {
    pub(crate) fn new(values: &'a mut Vec<T>) -> Self {
        let len = values.len();
        // SAFETY: zero values are initialised, whatever the memory holds.
        unsafe { values.set_len(0) };
        Self { values, taken: 0, len }
    }

    #[inline]
    pub(super) fn take(&mut self) -> T {
        assert!(self.taken < self.len, "nothing is left at {} of {}", self.taken, self.len);
        // SAFETY: `taken` is less than the number of values in the memory.
        let first = unsafe { self.values.as_mut_ptr().add(self.taken) };
        self.taken += 1;
        // SAFETY: the value is there and ours (see above), and is passed over from now on.
        unsafe { first.read() }
    }

    /// Puts the value back that was taken last.
    pub(super) fn put_back(&mut self, value: T) {
        assert!(self.taken > 0, "nothing was taken");
        self.taken -= 1;
        // SAFETY: `taken` is less than the number of values in the memory.
        let last = unsafe { self.values.as_mut_ptr().add(self.taken) };
        // SAFETY: the place was left empty by `take`.
        unsafe { last.write(value) };
    }
}

impl<T> Source<T> for Front<'_, T> {
    #[inline]
    fn len(&self) -> usize {
        self.len - self.taken
    }

    #[inline]
    unsafe fn fill(&mut self, ring: &Ring<T>, positions: Range<u64>, old: &mut Vec<T>) {
        for position in positions {
            let value = self.take();
            // SAFETY: the caller's, as it says.
            old.extend(unsafe { ring.replace(position, value) });
        }
    }

    unsafe fn take_back(&mut self, ring: &Ring<T>, positions: Range<u64>) {
        for position in positions.rev() {
            // SAFETY: put in by `fill`, and nobody else's, as the caller says.
            self.put_back(unsafe { ring.slots.take(position) });
        }
    }
}

/// A slice whose values are copied; `rest` is what is left of it.
pub(crate) struct Copies<'a, 's, T> {
    all: &'s [T],
    rest: &'a mut &'s [T],
}

impl<'a, 's, T> Copies<'a, 's, T> {
    pub(crate) fn new(rest: &'a mut &'s [T]) -> Self {
        Self { all: rest, rest }
    }
}

impl<T: Copy> Source<T> for Copies<'_, '_, T> {
    #[inline]
    fn len(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    unsafe fn fill(&mut self, ring: &Ring<T>, positions: Range<u64>, _: &mut Vec<T>) {
        // Cannot lose: at most the length of a slice.
        let (now, rest) = self.rest.split_at((positions.end - positions.start) as usize);
        // SAFETY: the caller's, as it says; what lies there is `Copy`, and needs no drop.
        unsafe { ring.slots.write_copies(positions.start, now) };
        *self.rest = rest;
    }

    unsafe fn take_back(&mut self, _: &Ring<T>, positions: Range<u64>) {
        // Cannot lose: as above.
        let first = self.all.len() - self.rest.len() - (positions.end - positions.start) as usize;
        *self.rest = &self.all[first..];
    }
}

impl<T> Drop for Front<'_, T> {
    fn drop(&mut self) {
        let start = self.values.as_mut_ptr();
        // SAFETY: at most the number of values in the memory.
        let left = unsafe { start.add(self.taken) };
        // SAFETY: so many values lie there, and there is memory for them at the start, which is empty up to there.
        unsafe { ptr::copy(left, start, self.len - self.taken) };
        // SAFETY: they lie at the start now.
        unsafe { self.values.set_len(self.len - self.taken) };
    }
}
