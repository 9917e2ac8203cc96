//! Input of a batch send: a `Vec` whose values are moved out from the front, or a slice whose values are copied.

use std::ops::Range;
use std::ptr;

use crate::ring::multicast::ring::Ring;

/// The values of one batch send, which a writer moves or copies into a ring buffer in order.
pub(crate) trait BatchInput<T> {
    /// Returns the number of values that have not been written to the ring buffer yet.
    fn len(&self) -> usize;

    /// Writes the next values of the batch into `ring`, at the sequence numbers `positions`. Overwritten values that
    /// need dropping are pushed to `old`, which must have enough spare capacity.
    ///
    /// # Safety
    /// The caller must have claimed `positions`, or be the single writer with `positions` as its next positions, and
    /// must not have published them. At least that many values must remain.
    unsafe fn fill(&mut self, ring: &Ring<T>, positions: Range<u64>, old: &mut Vec<T>);

    /// Undoes `fill`: moves the values at the sequence numbers `positions` out of `ring` and back into this batch. They
    /// must be the most recently written values.
    ///
    /// # Safety
    /// No reader may have seen these positions or see them later, and no other writer may have claimed their slots.
    unsafe fn take_back(&mut self, ring: &Ring<T>, positions: Range<u64>);
}

/// Batch input that moves values out of the front of a `Vec`. Dropping it shifts the remaining values to the front,
/// once.
///
/// While it exists, the `Vec` has length 0, and this struct owns the initialized elements `taken..len` of its buffer.
pub(crate) struct VecInput<'a, T> {
    values: &'a mut Vec<T>,
    taken: usize,
    len: usize,
}

impl<'a, T> VecInput<'a, T> {
    pub(crate) fn new(values: &'a mut Vec<T>) -> Self {
        let len = values.len();
        // SAFETY: a length of 0 is always valid, because it requires no initialized elements.
        unsafe { values.set_len(0) };
        Self { values, taken: 0, len }
    }

    #[inline]
    pub(super) fn take(&mut self) -> T {
        assert!(self.taken < self.len, "batch input is exhausted: took {} of {} values", self.taken, self.len);
        // SAFETY: `taken < len`, so the pointer stays within the buffer.
        let first = unsafe { self.values.as_mut_ptr().add(self.taken) };
        self.taken += 1;
        // SAFETY: the element is initialized and owned by this struct. `taken` is now past it, so it is not read again.
        unsafe { first.read() }
    }

    /// Undoes the most recent removal by putting `value` back at the front of the remaining values.
    pub(super) fn put_back(&mut self, value: T) {
        assert!(self.taken > 0, "cannot put a value back: none was taken");
        self.taken -= 1;
        // SAFETY: `taken < len`, so the pointer stays within the buffer.
        let last = unsafe { self.values.as_mut_ptr().add(self.taken) };
        // SAFETY: `take` moved this element out, so the write overwrites no live value.
        unsafe { last.write(value) };
    }
}

impl<T> BatchInput<T> for VecInput<'_, T> {
    #[inline]
    fn len(&self) -> usize {
        self.len - self.taken
    }

    #[inline]
    unsafe fn fill(&mut self, ring: &Ring<T>, positions: Range<u64>, old: &mut Vec<T>) {
        if !ring.overwrites(positions.end) {
            // The cast cannot truncate: the count is at most the number of remaining values.
            let count = (positions.end - positions.start) as usize;
            // SAFETY: `taken <= len`, so the pointer is within the buffer or one past its end.
            let first = unsafe { self.values.as_ptr().add(self.taken) };
            // SAFETY: the caller guarantees that `count` values remain, and the remaining values are initialized.
            let values = unsafe { std::slice::from_raw_parts(first, count) };
            self.taken += count;
            // SAFETY: the caller guarantees that it owns `positions`, and their slots hold nothing to drop. `taken` is
            // now past the values, so they are not used again.
            unsafe { ring.slots.write_all(positions.start, values) };
            return;
        }
        for position in positions {
            let value = self.take();
            // SAFETY: the caller guarantees that it owns `position` and has not published it.
            old.extend(unsafe { ring.replace(position, value) });
        }
    }

    unsafe fn take_back(&mut self, ring: &Ring<T>, positions: Range<u64>) {
        for position in positions.rev() {
            // SAFETY: `fill` wrote this value, and the caller guarantees that no other thread accesses the slot.
            self.put_back(unsafe { ring.slots.take(position) });
        }
    }
}

/// The input of a batch send that copies values from a slice into a ring buffer. It advances `rest`, the caller's
/// slice, past the values that were written.
pub(crate) struct SliceInput<'a, 's, T> {
    all: &'s [T],
    rest: &'a mut &'s [T],
}

impl<'a, 's, T> SliceInput<'a, 's, T> {
    pub(crate) fn new(rest: &'a mut &'s [T]) -> Self {
        Self { all: rest, rest }
    }
}

impl<T: Copy> BatchInput<T> for SliceInput<'_, '_, T> {
    #[inline]
    fn len(&self) -> usize {
        self.rest.len()
    }

    #[inline]
    unsafe fn fill(&mut self, ring: &Ring<T>, positions: Range<u64>, _: &mut Vec<T>) {
        // The cast cannot truncate: the count is at most the slice's length.
        let (now, rest) = self.rest.split_at((positions.end - positions.start) as usize);
        // SAFETY: the caller guarantees that it owns `positions`. The old values are `Copy`, so they need no drop.
        unsafe { ring.slots.write_all(positions.start, now) };
        *self.rest = rest;
    }

    unsafe fn take_back(&mut self, _: &Ring<T>, positions: Range<u64>) {
        // The cast cannot truncate: the count is at most the slice's length.
        let first = self.all.len() - self.rest.len() - (positions.end - positions.start) as usize;
        *self.rest = &self.all[first..];
    }
}

impl<T> Drop for VecInput<'_, T> {
    fn drop(&mut self) {
        let start = self.values.as_mut_ptr();
        // SAFETY: `taken <= len`, so the pointer is within the buffer or one past its end.
        let left = unsafe { start.add(self.taken) };
        // SAFETY: the `len - taken` elements at `left` are initialized and fit at the start of the buffer. The elements
        // before `left` were moved out, so no live value is lost. `ptr::copy` allows the ranges to overlap.
        unsafe { ptr::copy(left, start, self.len - self.taken) };
        // SAFETY: the first `len - taken` elements are now initialized.
        unsafe { self.values.set_len(self.len - self.taken) };
    }
}
