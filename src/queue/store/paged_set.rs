//! A sorted set for millions of small values, with about half the memory of a `BTreeMap`.

use std::collections::VecDeque;

/// The most values in a page. An insertion moves up to half of them.
const PAGE_MAX: usize = if cfg!(test) { 8 } else { 256 };

/// A value with a unique key.
pub(crate) trait Paged {
    type Key: Ord + Copy + std::fmt::Debug;

    fn key(&self) -> Self::Key;
}

/// A set of values in key order, stored as sorted arrays. An array grows by a sixteenth, so little of it is unused.
#[derive(Debug)]
pub(crate) struct PagedSet<T: Paged> {
    /// The pages, none of which is empty. Each has a key that is greater than all keys in the earlier pages, and not
    /// greater than its own.
    pages: VecDeque<(T::Key, VecDeque<T>)>,
    len: usize,
}

impl<T: Paged> Default for PagedSet<T> {
    fn default() -> Self {
        Self { pages: VecDeque::new(), len: 0 }
    }
}

impl<T: Paged> PagedSet<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the index of the page in which `key` belongs, and its place there as a binary search does.
    fn find(&self, key: T::Key) -> (usize, Result<usize, usize>) {
        let index = self.pages.partition_point(|(first, _)| *first <= key).saturating_sub(1);
        (index, self.pages.get(index).map_or(Err(0), |(_, page)| page.binary_search_by_key(&key, T::key)))
    }

    pub(crate) fn get(&self, key: T::Key) -> Option<&T> {
        let (index, place) = self.find(key);
        self.pages.get(index)?.1.get(place.ok()?)
    }

    pub(crate) fn first(&self) -> Option<&T> {
        self.pages.front()?.1.front()
    }

    /// Adds `value`, and returns the value with the same key that it replaces.
    pub(crate) fn insert(&mut self, value: T) -> Option<T> {
        // Values often arrive in order. They then fill whole pages, which never have to grow.
        match self.pages.back_mut().filter(|(_, page)| page.back().is_some_and(|last| last.key() < value.key())) {
            Some((_, page)) if page.len() < page.capacity().min(PAGE_MAX) => page.push_back(value),
            Some((_, page)) if page.len() == PAGE_MAX => {
                let (first, mut page) = (value.key(), VecDeque::with_capacity(PAGE_MAX));
                page.push_back(value);
                self.pages.push_back((first, page));
            }
            _ => return self.insert_anywhere(value),
        }
        self.len += 1;
        None
    }

    fn insert_anywhere(&mut self, value: T) -> Option<T> {
        let (index, at) = match self.find(value.key()) {
            (index, Ok(at)) => return Some(std::mem::replace(&mut self.pages[index].1[at], value)),
            (index, Err(at)) => (index, at),
        };
        self.len += 1;
        let Some((first, page)) = self.pages.get_mut(index) else {
            self.pages.push_back((value.key(), VecDeque::from([value])));
            return None;
        };
        if page.len() == page.capacity() {
            page.reserve_exact(page.len() / 16 + 1);
        }
        *first = value.key().min(*first);
        page.insert(at, value);
        if page.len() > PAGE_MAX {
            let rest = page.split_off(PAGE_MAX / 2);
            page.shrink_to_fit();
            self.pages.insert(index + 1, (rest[0].key(), rest));
        }
        None
    }

    pub(crate) fn remove(&mut self, key: T::Key) -> Option<T> {
        let (index, place) = self.find(key);
        let (_, page) = self.pages.get_mut(index)?;
        let removed = page.remove(place.ok()?);
        if page.is_empty() {
            self.pages.remove(index);
        } else if page.len() < page.capacity() / 2 {
            page.shrink_to_fit();
        }
        self.len -= 1;
        removed
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.pages.retain_mut(|(_, page)| {
            page.retain(&mut keep);
            page.shrink_to_fit();
            !page.is_empty()
        });
        self.len = self.pages.iter().map(|(_, page)| page.len()).sum();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.pages.iter().flat_map(|(_, page)| page)
    }

    /// Returns the values whose key is at least `key`, in order.
    pub(crate) fn iter_from(&self, key: T::Key) -> impl Iterator<Item = &T> {
        let (index, Ok(at) | Err(at)) = self.find(key);
        let pages = self.pages.range(index..).enumerate();
        pages.flat_map(move |(number, (_, page))| page.range(if number == 0 { at } else { 0 }..))
    }

    /// Counts the values whose key is at least `key`. Takes time linear in the number of pages.
    pub(crate) fn count_from(&self, key: T::Key) -> usize {
        let (index, Ok(at) | Err(at)) = self.find(key);
        self.pages.range(index..).map(|(_, page)| page.len()).sum::<usize>() - at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::sorted::SortedMap;
    use proptest::collection::vec;
    use proptest::prelude::*;

    impl Paged for (u8, u8) {
        type Key = u8;

        fn key(&self) -> u8 {
            self.0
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
