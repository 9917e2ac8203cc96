//! A map in key order, stored as one vector of entries. [`Order`] keeps changes to a large map fast.

use std::borrow::Borrow;
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, mem, vec};

use crate::common::sorted::iter::{IntoKeys, IntoValues, Iter, IterMut, Keys, Range, Values, ValuesMut};
use crate::common::sorted::order::{Order, Position};

/// The capacity up to which a map keeps its memory, so that adding and removing a few entries does not allocate each time.
const SPARE_MAX: usize = 16;

/// A replacement for `BTreeMap`. Its methods behave as those of the same name there, with three differences. A reversed range
/// is empty. Starting a mutable or owning iteration can take linear time, even if only one item is then taken. Dropping or
/// clearing a map drops its entries in no particular order.
#[derive(Clone)]
pub(crate) struct SortedMap<K, V> {
    entries: Vec<(K, V)>,
    order: Order,
}

impl<K, V> SortedMap<K, V> {
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), order: Order::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }

    pub(crate) fn iter(&self) -> Iter<'_, K, V> {
        Iter(&self.entries, self.order.all(self.len()))
    }

    pub(crate) fn keys(&self) -> Keys<'_, K, V> {
        Keys(&self.entries, self.order.all(self.len()))
    }

    pub(crate) fn values(&self) -> Values<'_, K, V> {
        Values(&self.entries, self.order.all(self.len()))
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        self.sort();
        IterMut(self.entries.iter_mut())
    }

    pub(crate) fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut().0)
    }

    pub(crate) fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub(crate) fn into_values(self) -> IntoValues<K, V> {
        IntoValues(self.into_iter())
    }

    pub(crate) fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        let mut at = Position::START;
        let slot = self.order.seek(self.len(), &mut at)?;
        Some(OccupiedEntry { map: self, at, slot })
    }

    /// Returns the number of entries and slot numbers for which the map has memory.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.entries.capacity() + self.order.capacity()
    }

    /// Puts the vector into key order. Mutable and owning iterators are the vector's own, because following the index
    /// would need `unsafe`.
    fn sort(&mut self) {
        let entries = self.entries.as_mut_slice();
        self.order.sort(&mut |one, other| entries.swap(one, other));
    }

    #[inline(never)]
    fn insert_at(&mut self, at: Position, entry: (K, V)) -> &mut V {
        let slot = self.order.insert(self.len(), at);
        &mut self.entries.insert_mut(slot, entry).1
    }

    /// Returns the position and the slot of `key`, or else the gap where it belongs.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<(Position, usize), Position>
    where
        K: Borrow<Q>,
    {
        self.order.search(self.len(), &|slot| self.entries[slot].0.borrow().cmp(key))
    }

    /// Returns the gap at which a range with this bound starts, or the one at which it ends.
    #[inline(never)]
    fn gap<Q: Ord + ?Sized>(&self, bound: Bound<&Q>, is_end: bool) -> Position
    where
        K: Borrow<Q>,
    {
        let (key, is_after) = match bound {
            Bound::Included(key) => (key, is_end),
            Bound::Excluded(key) => (key, !is_end),
            Bound::Unbounded if is_end => return self.order.end(self.len()),
            Bound::Unbounded => return Position::START,
        };
        match self.search(key) {
            Ok((at, _)) if is_after => at.after(),
            Ok((at, _)) | Err(at) => at,
        }
    }

    pub(crate) fn range<Q: Ord + ?Sized>(&self, range: impl RangeBounds<Q>) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (start, end) = (self.gap(range.start_bound(), false), self.gap(range.end_bound(), true));
        Range(&self.entries, self.order.between(start, end))
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok((_, slot)) = self.search(key) else { return None };
        let (key, value) = &self.entries[slot];
        Some((key, value))
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok((_, slot)) = self.search(key) else { return None };
        Some(&self.entries[slot].1)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok((_, slot)) = self.search(key) else { return None };
        Some(&mut self.entries[slot].1)
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.search(&key) {
            Ok((at, slot)) => Entry::Occupied(OccupiedEntry { map: self, at, slot }),
            Err(at) => Entry::Vacant(VacantEntry { map: self, at, key }),
        }
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok((_, slot)) => Some(mem::replace(&mut self.entries[slot].1, value)),
            Err(at) => {
                self.insert_at(at, (key, value));
                None
            }
        }
    }

    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let Ok((mut at, _)) = self.search(key) else { return None };
        Some(self.remove_at(&mut at))
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok((mut at, _)) = self.search(key) else { return None };
        Some(self.remove_at(&mut at).1)
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        Some(self.first_entry()?.remove_entry())
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let mut at = Position::START;
        while self.extract_next(&mut at, &mut |key, value| Some(!keep(key, value))).is_some() {}
    }

    /// Removes and yields the entries in `range` for which `extracts` is true. Those that are not reached stay in the map.
    pub(crate) fn extract_if(
        &mut self,
        range: impl RangeBounds<K>,
        mut extracts: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        let mut at = self.gap(range.start_bound(), false);
        let mut decide = move |key: &K, value: &mut V| range.contains(key).then(|| extracts(key, value));
        std::iter::from_fn(move || self.extract_next(&mut at, &mut decide))
    }

    /// Removes the first entry from `at` on for which `decide` is true, and moves `at` past it. Returns `None` at the end
    /// of the map, or as soon as `decide` does.
    #[inline(never)]
    fn extract_next(&mut self, at: &mut Position, decide: &mut Decide<'_, K, V>) -> Option<(K, V)> {
        loop {
            let slot = self.order.seek(self.len(), at)?;
            let (key, value) = &mut self.entries[slot];
            if decide(key, value)? {
                return Some(self.remove_at(at));
            }
            *at = at.after();
        }
    }

    /// Removes an entry, and moves `at` to the gap before the next one.
    #[inline(never)]
    fn remove_at(&mut self, at: &mut Position) -> (K, V) {
        let (mut slot, last) = (self.order.slot(*at), self.len() - 1);
        if self.order.prepare(self.len(), at) {
            let Ok((moved, _)) = self.search(&self.entries[last].0) else { panic!("the keys have no total order") };
            self.order.remove(at, moved);
            self.entries.swap(slot, last);
            slot = last;
        }
        if self.entries.capacity() > SPARE_MAX.max(4 * last) {
            self.entries.shrink_to(2 * last);
        }
        self.entries.remove(slot)
    }
}

/// The test of whether to remove an entry. As a trait object, it keeps the loop from being compiled for each closure.
type Decide<'a, K, V> = dyn FnMut(&K, &mut V) -> Option<bool> + 'a;

/// The place of one key in a map.
pub(crate) enum Entry<'a, K, V> {
    Occupied(OccupiedEntry<'a, K, V>),
    Vacant(VacantEntry<'a, K, V>),
}

/// The place of a key that the map has.
pub(crate) struct OccupiedEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    at: Position,
    slot: usize,
}

/// The place of a key that the map lacks.
pub(crate) struct VacantEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    at: Position,
    key: K,
}

impl<'a, K, V> Entry<'a, K, V> {
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn key(&self) -> &K {
        match self {
            Self::Occupied(entry) => entry.key(),
            Self::Vacant(entry) => entry.key(),
        }
    }

    #[cfg(feature = "client")]
    pub(crate) fn or_insert_with_key(self, create: impl FnOnce(&K) -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => {
                let value = create(&entry.key);
                entry.insert(value)
            }
        }
    }

    pub(crate) fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => entry.insert(create()),
        }
    }

    pub(crate) fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub(crate) fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub(crate) fn and_modify(mut self, modify: impl FnOnce(&mut V)) -> Self {
        if let Self::Occupied(entry) = &mut self {
            modify(entry.get_mut());
        }
        self
    }
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn key(&self) -> &K {
        &self.map.entries[self.slot].0
    }

    pub(crate) fn get(&self) -> &V {
        &self.map.entries[self.slot].1
    }

    pub(crate) fn get_mut(&mut self) -> &mut V {
        &mut self.map.entries[self.slot].1
    }

    pub(crate) fn into_mut(self) -> &'a mut V {
        &mut self.map.entries[self.slot].1
    }
}

impl<K: Ord, V> OccupiedEntry<'_, K, V> {
    pub(crate) fn remove_entry(mut self) -> (K, V) {
        self.map.remove_at(&mut self.at)
    }

    pub(crate) fn remove(self) -> V {
        self.remove_entry().1
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn key(&self) -> &K {
        &self.key
    }

    pub(crate) fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.at, (self.key, value))
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

// Equal maps can have their entries in different slots.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut others = other.iter();
        self.len() == other.len() && self.iter().all(|entry| others.next() == Some(entry))
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map should have the key")
    }
}

/// Of several values for one key, the last one stays.
impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<'a, K: Ord + Copy, V: Copy> Extend<(&'a K, &'a V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (&'a K, &'a V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(*key, *value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(mut self) -> vec::IntoIter<(K, V)> {
        self.sort();
        self.entries.into_iter()
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}
