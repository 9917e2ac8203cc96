//! Sorting with one copy of the algorithm for all types.
//!
//! The standard library's sorts take 5 to 15 kB of machine code for each type of item and comparison. These methods sort the
//! items' indexes through a `dyn` comparison, and then move the items. That is a few times slower for long slices of
//! numbers, so code that sorts per record or per batch keeps the standard methods.

use std::cmp::Ordering;

/// Stable sorts for slices, which generate little code.
pub(crate) trait CompactSort<T> {
    /// Sorts as [`slice::sort_by`] does.
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts as [`slice::sort_by_key`] does.
    fn compact_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.compact_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Sorts as [`slice::sort`] does.
    fn compact_sort(&mut self)
    where
        T: Ord,
    {
        self.compact_sort_by(T::cmp);
    }
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() < 2 {
            return;
        }
        let swaps = swaps_that_sort(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        for (at, &other) in swaps.iter().enumerate() {
            self.swap(at, other);
        }
    }
}

/// Returns, for each index in turn, the index to swap it with so that the items end up sorted.
#[inline(never)]
fn swaps_that_sort(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order = Vec::from_iter(0..len);
    order.sort_by(|one, other| compare(*one, *other));
    swaps_for(order)
}

/// Takes the original index of the item that belongs at each place, and returns the index to swap with each place in turn.
pub(super) fn swaps_for(mut swaps: Vec<usize>) -> Vec<usize> {
    // Earlier swaps move an item, so `place_of` tracks where each item is, and `item_at` which item each place has.
    let len = swaps.len();
    let (mut place_of, mut item_at) = (Vec::from_iter(0..len), Vec::from_iter(0..len));
    for (at, swap) in swaps.iter_mut().enumerate() {
        let (from, displaced) = (place_of[*swap], item_at[at]);
        (item_at[from], place_of[displaced], *swap) = (displaced, from, from);
    }
    swaps
}
