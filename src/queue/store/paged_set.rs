//! A sorted set for millions of small values, with about half the memory of a `BTreeMap`.

use std::collections::VecDeque;

use crate::common::sorted::SortedMap;

/// A value with a unique key.
pub(crate) trait Paged: Copy {
    type Key: Ord + Copy;

    fn key(&self) -> Self::Key;

    /// Returns the page of a key. The result must not decrease as keys grow, and should be the same for at most a few
    /// thousand keys.
    fn page(key: Self::Key) -> u64;
}

/// A set of values in key order, stored as sorted arrays. An array grows by an eighth, so little of it is unused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PagedSet<T> {
    /// No page is empty.
    pages: SortedMap<u64, VecDeque<T>>,
    len: usize,
}

impl<T> Default for PagedSet<T> {
    fn default() -> Self {
        Self { pages: SortedMap::new(), len: 0 }
    }
}

impl<T: Paged> PagedSet<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: T::Key) -> Option<&T> {
        let page = self.pages.get(&T::page(key))?;
        page.get(page.binary_search_by_key(&key, T::key).ok()?)
    }

    /// Adds `value`, and returns the value with the same key that it replaces.
    pub(crate) fn insert(&mut self, value: T) -> Option<T> {
        let page = self.pages.entry(T::page(value.key())).or_default();
        match page.binary_search_by_key(&value.key(), T::key) {
            Ok(at) => Some(std::mem::replace(&mut page[at], value)),
            Err(at) => {
                if page.len() == page.capacity() {
                    page.reserve_exact(page.len() / 8 + 1);
                }
                page.insert(at, value);
                self.len += 1;
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, key: T::Key) -> Option<T> {
        let page = self.pages.get_mut(&T::page(key))?;
        let removed = page.remove(page.binary_search_by_key(&key, T::key).ok()?);
        if page.is_empty() {
            self.pages.remove(&T::page(key));
        } else if page.len() < page.capacity() / 2 {
            page.shrink_to_fit();
        }
        self.len -= 1;
        removed
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.pages.retain(|_, page| {
            page.retain(&mut keep);
            page.shrink_to_fit();
            !page.is_empty()
        });
        self.len = self.pages.values().map(VecDeque::len).sum();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.pages.values().flatten()
    }

    /// Returns the values whose key is at least `key`, in order.
    pub(crate) fn iter_from(&self, key: T::Key) -> impl Iterator<Item = &T> {
        let pages = self.pages.range(T::page(key)..);
        pages.flat_map(move |(_, page)| page.range(page.partition_point(|value| value.key() < key)..))
    }

    /// Counts the values whose key is at least `key`. Takes time linear in the number of pages.
    pub(crate) fn count_from(&self, key: T::Key) -> usize {
        let mut pages = self.pages.range(T::page(key)..).map(|(_, page)| page);
        let first = pages.next().map_or(0, |page| page.len() - page.partition_point(|value| value.key() < key));
        first + pages.map(VecDeque::len).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    impl Paged for (u8, u8) {
        type Key = u8;

        fn key(&self) -> u8 {
            self.0
        }

        fn page(key: u8) -> u64 {
            u64::from(key / 16)
        }
    }

    proptest! {
        #[test]
        fn paged_set_matches_btree_map(calls in vec((0..9_u8, 0..80_u8, any::<u8>()), 0..200)) {
            let (mut set, mut map) = (PagedSet::default(), SortedMap::new());
            for (call, key, value) in calls {
                match call {
                    0..5 => prop_assert_eq!(set.insert((key, value)).map(|it| it.1), map.insert(key, value)),
                    5..8 => prop_assert_eq!(set.remove(key).map(|it| it.1), map.remove(&key)),
                    _ => {
                        set.retain(|it| it.1 > value / 8);
                        map.retain(|_, it| *it > value / 8);
                    }
                }
                let expected = Vec::from_iter(map.range(key..).map(|(key, value)| (*key, *value)));
                prop_assert_eq!((set.len(), set.count_from(key)), (map.len(), expected.len()));
                prop_assert_eq!(Vec::from_iter(set.iter_from(key).copied()), expected);
                prop_assert_eq!(set.get(key).map(|it| &it.1), map.get(&key));
            }
        }
    }
}
