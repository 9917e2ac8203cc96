//! Builds `BTreeMap`s and `BTreeSet`s by insertion.
//!
//! Their `FromIterator` and `From` implementations sort first, and compile a complete sorting algorithm for each type of
//! iterator. With over 200 call sites, that is a seventh of the library's code. Keep `collect` for large sorted inputs on a
//! hot path, where it is faster.

use std::collections::{BTreeMap, BTreeSet};

/// A replacement for [`Iterator::collect`] into a `BTreeMap` or `BTreeSet`.
pub(crate) trait CollectOrdered: Iterator + Sized {
    /// Inserts the items one by one. Of several values for one key, the last one stays.
    fn collect_ordered<C: Default + Extend<Self::Item> + IntoIterator<Item = Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectOrdered for I {}

/// A replacement for `BTreeMap::from_iter`.
pub(crate) fn ordered_map<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    entries.into_iter().collect_ordered()
}

/// A replacement for `BTreeSet::from_iter`.
pub(crate) fn ordered_set<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeSet<T> {
    items.into_iter().collect_ordered()
}
