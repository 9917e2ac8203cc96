//! A map in key order, stored as a list of short sorted vectors.
//!
//! One sorted vector would take linear time for each insertion, and clients control the size of many of these maps. Here an
//! insertion or a removal moves at most [`CHUNK_LEN_MAX`] entries. Only when a chunk splits or two merge does the list
//! of chunks move too, which is 24 bytes per chunk. A small map is a single vector.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, mem};

use crate::common::sorted::iter::{
    Chunked, IntoIter, IntoKeys, IntoValues, Iter, IterMut, Keys, Range, RangeMut, Shared, Values, ValuesMut,
};

/// The number of entries at which a chunk splits.
const CHUNK_LEN_MAX: usize = 128;

/// The largest capacity that an empty map keeps, so that adding and removing a few entries does not allocate each time.
const SPARE_MAX: usize = 16;

/// A replacement for `BTreeMap`. Its methods behave as those of the same name there, but a reversed range is empty.
#[derive(Clone)]
pub(crate) struct SortedMap<K, V> {
    /// The entries in key order. No chunk is empty, except the only one of an empty map.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The place of an entry, or of a gap before it. The index can be the length of the chunk.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    chunk: usize,
    index: usize,
}

impl<K, V> SortedMap<K, V> {
    pub(crate) const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }

    pub(crate) fn iter(&self) -> Iter<'_, K, V> {
        Iter(Chunked::new(self.chunks.iter(), self.len))
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(Chunked::new(self.chunks.iter_mut(), self.len))
    }

    pub(crate) fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter().0)
    }

    pub(crate) fn values(&self) -> Values<'_, K, V> {
        Values(self.iter().0)
    }

    pub(crate) fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut().0)
    }

    pub(crate) fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter().0)
    }

    pub(crate) fn into_values(self) -> IntoValues<K, V> {
        IntoValues(self.into_iter().0)
    }

    pub(crate) fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub(crate) fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub(crate) fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        (!self.is_empty()).then_some(OccupiedEntry { map: self, at: Position::default() })
    }

    pub(crate) fn pop_first(&mut self) -> Option<(K, V)> {
        Some(self.first_entry()?.remove_entry())
    }

    pub(crate) fn pop_last(&mut self) -> Option<(K, V)> {
        let end = self.end();
        Some(self.remove_at(&mut Position { index: end.index.checked_sub(1)?, ..end }))
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let mut at = Position::default();
        while let Some((key, value)) = self.next_from(&mut at) {
            if keep(key, value) {
                at.index += 1;
            } else {
                self.remove_at(&mut at);
            }
        }
    }

    /// Returns the number of entries for which the map has memory.
    #[cfg(test)]
    pub(crate) fn capacity(&self) -> usize {
        self.chunks.iter().map(Vec::capacity).sum()
    }

    /// Returns the gap after the last entry.
    fn end(&self) -> Position {
        Position { chunk: self.chunks.len().saturating_sub(1), index: self.chunks.last().map_or(0, Vec::len) }
    }

    /// Returns the first entry at or after `at`, and moves `at` to it.
    fn next_from(&mut self, at: &mut Position) -> Option<&mut (K, V)> {
        if at.index == self.chunks.get(at.chunk)?.len() {
            *at = Position { chunk: at.chunk + 1, index: 0 };
        }
        self.chunks.get_mut(at.chunk)?.get_mut(at.index)
    }

    #[inline(never)]
    fn insert_at(&mut self, mut at: Position, entry: (K, V)) -> &mut V {
        if self.chunks.get(at.chunk).is_none_or(|chunk| chunk.len() == CHUNK_LEN_MAX) {
            // Keys that arrive in order, such as offsets, start a new chunk and leave the last one full.
            let (next, kept, upper) = if at == self.end() {
                (self.chunks.len(), at.index, Vec::new())
            } else {
                (at.chunk + 1, CHUNK_LEN_MAX / 2, self.chunks[at.chunk].split_off(CHUNK_LEN_MAX / 2))
            };
            self.chunks.insert(next, upper);
            if at.index >= kept {
                at = Position { chunk: next, index: at.index - kept };
            }
        }
        self.len += 1;
        &mut self.chunks[at.chunk].insert_mut(at.index, entry).1
    }

    /// Removes an entry, and moves `at` to the gap before the next one.
    #[inline(never)]
    fn remove_at(&mut self, at: &mut Position) -> (K, V) {
        let entry = self.chunks[at.chunk].remove(at.index);
        self.len -= 1;
        // Merging keeps the list of chunks short, and their memory in use, when only scattered entries remain.
        let len = self.chunks[at.chunk].len();
        let merges = |other: Option<&Vec<_>>| other.is_some_and(|it| len == 0 || len + it.len() <= CHUNK_LEN_MAX / 2);
        if merges(self.chunks.get(at.chunk.wrapping_sub(1))) {
            *at = Position { chunk: at.chunk - 1, index: self.chunks[at.chunk - 1].len() + at.index };
        } else if !merges(self.chunks.get(at.chunk + 1)) {
            if self.len == 0 && self.chunks[0].capacity() > SPARE_MAX {
                self.clear();
            }
            return entry;
        }
        let mut upper = self.chunks.remove(at.chunk + 1);
        self.chunks[at.chunk].append(&mut upper);
        entry
    }

    /// Returns the position of `key`, or else the gap where it belongs.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let Some((_, later)) = self.chunks.split_first() else { return Err(Position::default()) };
        let (mut chunk, mut end) = (0, later.len());
        while chunk < end {
            let middle = chunk.midpoint(end);
            if later[middle][0].0.borrow().cmp(key).is_le() {
                chunk = middle + 1;
            } else {
                end = middle;
            }
        }
        let entries = &self.chunks[chunk];
        let (mut index, mut end) = (0, entries.len());
        while index < end {
            let middle = index.midpoint(end);
            match entries[middle].0.borrow().cmp(key) {
                Ordering::Less => index = middle + 1,
                Ordering::Equal => return Ok(Position { chunk, index: middle }),
                Ordering::Greater => end = middle,
            }
        }
        Err(Position { chunk, index })
    }

    /// Returns the gap before `key`, or the one after it.
    fn gap<Q: Ord + ?Sized>(&self, key: &Q, is_after: bool) -> Position
    where
        K: Borrow<Q>,
    {
        match self.search(key) {
            Ok(at) => Position { index: at.index + usize::from(is_after), ..at },
            Err(gap) => gap,
        }
    }

    /// Returns the gaps at the start and the end of a range, or `None` if it is certain to have no entry.
    fn gaps<Q: Ord + ?Sized>(&self, start: Bound<&Q>, end: Bound<&Q>) -> Option<(Position, Position)>
    where
        K: Borrow<Q>,
    {
        let start = match start {
            Bound::Included(key) => self.gap(key, false),
            Bound::Excluded(key) => self.gap(key, true),
            Bound::Unbounded => Position::default(),
        };
        let end = match end {
            Bound::Included(key) => self.gap(key, true),
            Bound::Excluded(key) => self.gap(key, false),
            Bound::Unbounded => self.end(),
        };
        (start < end).then_some((start, end))
    }

    fn between(&self, gaps: Option<(Position, Position)>) -> Shared<'_, K, V> {
        let (start, end) = gaps.unwrap_or_default();
        let (front, middle, back) = match self.chunks.get(start.chunk..=end.chunk) {
            Some([only]) => (&only[start.index..end.index], &[][..], &[][..]),
            Some([first, middle @ .., last]) => (&first[start.index..], middle, &last[..end.index]),
            _ => Default::default(),
        };
        Chunked { front: front.iter(), middle: middle.iter(), back: back.iter(), len: None }
    }

    pub(crate) fn range<Q: Ord + ?Sized>(&self, range: impl RangeBounds<Q>) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        Range(self.between(self.gaps(range.start_bound(), range.end_bound())))
    }

    pub(crate) fn range_mut<Q: Ord + ?Sized>(&mut self, range: impl RangeBounds<Q>) -> RangeMut<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (start, end) = self.gaps(range.start_bound(), range.end_bound()).unwrap_or_default();
        let (front, middle, back) = match self.chunks.get_mut(start.chunk..=end.chunk) {
            Some([only]) => (&mut only[start.index..end.index], &mut [][..], &mut [][..]),
            Some([first, middle @ .., last]) => (&mut first[start.index..], middle, &mut last[..end.index]),
            _ => Default::default(),
        };
        RangeMut(Chunked { front: front.iter_mut(), middle: middle.iter_mut(), back: back.iter_mut(), len: None })
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let at = self.search(key).ok()?;
        let (key, value) = &self.chunks[at.chunk][at.index];
        Some((key, value))
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(self.get_key_value(key)?.1)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let at = self.search(key).ok()?;
        Some(&mut self.chunks[at.chunk][at.index].1)
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    pub(crate) fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let mut at = self.search(key).ok()?;
        Some(self.remove_at(&mut at))
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    /// Removes and returns the entries from `key` on. Takes time linear in the number of chunks.
    pub(crate) fn split_off<Q: Ord + ?Sized>(&mut self, key: &Q) -> Self
    where
        K: Borrow<Q>,
    {
        let mut at = self.gap(key, false);
        if self.next_from(&mut at).is_none() {
            return Self::new();
        }
        let mut chunks = self.chunks.split_off(at.chunk);
        if at.index > 0 {
            let upper = chunks[0].split_off(at.index);
            self.chunks.push(mem::replace(&mut chunks[0], upper));
        }
        let len = chunks.iter().map(Vec::len).sum();
        self.len -= len;
        Self { chunks, len }
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub(crate) fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.search(&key) {
            Ok(at) => Entry::Occupied(OccupiedEntry { map: self, at }),
            Err(at) => Entry::Vacant(VacantEntry { map: self, at, key }),
        }
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(at) => Some(mem::replace(&mut self.chunks[at.chunk][at.index].1, value)),
            Err(at) => {
                self.insert_at(at, (key, value));
                None
            }
        }
    }

    /// Removes and yields the entries in `range` for which `extracts` is true. Those that are not reached stay in the map.
    pub(crate) fn extract_if(
        &mut self,
        range: impl RangeBounds<K>,
        mut extracts: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        let (mut at, _) = self.gaps(range.start_bound(), Bound::Unbounded).unwrap_or((self.end(), self.end()));
        std::iter::from_fn(move || {
            loop {
                let (key, value) = self.next_from(&mut at)?;
                if !range.contains(key) {
                    return None;
                } else if extracts(key, value) {
                    return Some(self.remove_at(&mut at));
                }
                at.index += 1;
            }
        })
    }
}

/// The place of one key in a map.
pub(crate) enum Entry<'a, K, V> {
    Occupied(OccupiedEntry<'a, K, V>),
    Vacant(VacantEntry<'a, K, V>),
}

/// The place of a key that the map has.
pub(crate) struct OccupiedEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    at: Position,
}

/// The place of a key that the map lacks.
pub(crate) struct VacantEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    at: Position,
    key: K,
}

impl<'a, K, V> Entry<'a, K, V> {
    pub(crate) fn key(&self) -> &K {
        match self {
            Self::Occupied(entry) => entry.key(),
            Self::Vacant(entry) => entry.key(),
        }
    }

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
    pub(crate) fn key(&self) -> &K {
        &self.map.chunks[self.at.chunk][self.at.index].0
    }

    pub(crate) fn get(&self) -> &V {
        &self.map.chunks[self.at.chunk][self.at.index].1
    }

    pub(crate) fn get_mut(&mut self) -> &mut V {
        &mut self.map.chunks[self.at.chunk][self.at.index].1
    }

    pub(crate) fn into_mut(self) -> &'a mut V {
        &mut self.map.chunks[self.at.chunk][self.at.index].1
    }

    pub(crate) fn remove_entry(mut self) -> (K, V) {
        self.map.remove_at(&mut self.at)
    }

    pub(crate) fn remove(self) -> V {
        self.remove_entry().1
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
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

// Equal maps can be split into chunks differently.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut others = other.iter();
        self.len == other.len && self.iter().all(|entry| others.next() == Some(entry))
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
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter(Chunked::new(self.chunks.into_iter(), self.len))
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
