//! A sorted set for millions of small values.
//!
//! A value is a few integers. Neighbours in key order have similar offsets and times, and often equal counts and flags. So a
//! page stores each field as its distance from a base, in as many bytes as that page needs (frame-of-reference encoding).

use std::collections::VecDeque;
use std::fmt::Debug;

use crate::common::sorted::CompactSort;

/// The most values in a page. An insertion moves the later ones.
const PAGE_MAX: usize = if cfg!(test) { 8 } else { 256 };
/// The most fields of a value.
const FIELDS_MAX: usize = 8;
/// The unused bytes at the end of a page, which let every field be read as a whole word.
const PADDING: usize = size_of::<u64>();

/// A value with a unique key, which converts to integers and back without loss.
pub(crate) trait Paged: Copy {
    type Key: Ord + Copy + Debug;
    /// An array of at most [`FIELDS_MAX`] integers. Signed ones are cast.
    type Fields: Copy + Debug + Default + AsRef<[u64]> + AsMut<[u64]>;

    fn key(&self) -> Self::Key;
    fn to_fields(self) -> Self::Fields;
    fn from_fields(fields: Self::Fields) -> Self;
}

/// Some values in key order, each of which takes `stride` bytes.
#[derive(Debug)]
struct Page<T: Paged> {
    bases: T::Fields,
    /// The bytes that each field takes. A field that equals its base in all values takes none.
    widths: [u8; FIELDS_MAX],
    stride: usize,
    len: usize,
    bytes: Vec<u8>,
}

/// Returns the largest distance that fits into `width` bytes.
fn mask(width: u8) -> u64 {
    u64::MAX.unbounded_shr(64 - 8 * u32::from(width))
}

impl<T: Paged> Page<T> {
    /// Encodes `values`, which must not be empty.
    fn new(values: &[T]) -> Box<Self> {
        let mut bases = values[0].to_fields();
        let mut widths = [0; FIELDS_MAX];
        let mut extremes = [(0, 0); FIELDS_MAX];
        for fields in values.iter().map(|value| value.to_fields()) {
            for ((field, first), (least, most)) in fields.as_ref().iter().zip(bases.as_ref()).zip(&mut extremes) {
                let distance = field.wrapping_sub(*first).cast_signed();
                (*least, *most) = (distance.min(*least), distance.max(*most));
            }
        }
        for ((base, width), (least, most)) in bases.as_mut().iter_mut().zip(&mut widths).zip(extremes) {
            // Half the range stays free on either side, so that insertions rarely encode the page again.
            let range = most.abs_diff(least);
            *width = (64 - range.saturating_mul(2).leading_zeros()).div_ceil(8) as u8;
            *base = base.wrapping_add_signed(least).wrapping_sub((mask(*width) - range) / 2);
        }
        let stride = widths.iter().copied().map(usize::from).sum();
        let bytes = vec![0; values.len() * stride + PADDING];
        let mut page = Box::new(Self { bases, widths, stride, len: values.len(), bytes });
        values.iter().enumerate().for_each(|(at, value)| page.set(at, *value));
        page
    }

    /// Returns the value at `at`. Where this is inlined, a search decodes only the fields of the key.
    #[inline(always)]
    fn get(&self, at: usize) -> T {
        let mut fields = self.bases;
        let mut start = at * self.stride;
        for (field, width) in fields.as_mut().iter_mut().zip(self.widths) {
            let word =
                self.bytes.get(start..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word));
            *field = field.wrapping_add(word & mask(width));
            start += usize::from(width);
        }
        T::from_fields(fields)
    }

    /// Returns whether each field of `value` is within this page's width of its base.
    fn fits(&self, value: T) -> bool {
        let fields = value.to_fields();
        let distances = fields.as_ref().iter().zip(self.bases.as_ref()).map(|(field, base)| field.wrapping_sub(*base));
        distances.zip(self.widths).all(|(distance, width)| distance <= mask(width))
    }

    /// Overwrites the value at `at` with one that [fits](Self::fits).
    fn set(&mut self, at: usize, value: T) {
        let mut start = at * self.stride;
        for ((field, base), width) in value.to_fields().as_ref().iter().zip(self.bases.as_ref()).zip(self.widths) {
            let word = self.bytes[start..].first_chunk_mut().expect("a page ends with padding");
            *word = (u64::from_le_bytes(*word) & !mask(width) | field.wrapping_sub(*base)).to_le_bytes();
            start += usize::from(width);
        }
    }

    /// Inserts a value that [fits](Self::fits). The page grows by an eighth, so little of it is unused.
    fn insert(&mut self, at: usize, value: T) {
        let (start, end) = (at * self.stride, self.bytes.len());
        if self.bytes.capacity() < end + self.stride {
            self.bytes.reserve_exact(end / 8 + self.stride);
        }
        self.bytes.resize(end + self.stride, 0);
        self.bytes.copy_within(start..end, start + self.stride);
        self.len += 1;
        self.set(at, value);
    }

    fn remove(&mut self, at: usize) {
        self.bytes.drain(at * self.stride..(at + 1) * self.stride);
        self.len -= 1;
        if self.bytes.len() < self.bytes.capacity() / 2 {
            self.bytes.shrink_to_fit();
        }
    }

    fn iter_from(&self, at: usize) -> impl Iterator<Item = T> {
        (at..self.len).map(|at| self.get(at))
    }

    /// Returns the place of `key` as a binary search does.
    fn find(&self, key: T::Key) -> Result<usize, usize> {
        let (mut start, mut end) = (0, self.len);
        while start < end {
            let middle = start.midpoint(end);
            (start, end) = if self.get(middle).key() < key { (middle + 1, end) } else { (start, middle) };
        }
        if start < self.len && self.get(start).key() == key { Ok(start) } else { Err(start) }
    }
}

/// A set of values in key order.
#[derive(Debug)]
pub(crate) struct PagedSet<T: Paged> {
    /// The pages, none of which is empty. Each has a key that is greater than all keys in the earlier pages, and not
    /// greater than its own.
    pages: VecDeque<(T::Key, Box<Page<T>>)>,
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
        // Values often arrive in order.
        if let Some((_, last)) =
            self.pages.back().filter(|(first, last)| *first < key && last.get(last.len - 1).key() < key)
        {
            return (self.pages.len() - 1, Err(last.len));
        }
        let index = self.pages.partition_point(|(first, _)| *first <= key).saturating_sub(1);
        (index, self.pages.get(index).map_or(Err(0), |(_, page)| page.find(key)))
    }

    pub(crate) fn get(&self, key: T::Key) -> Option<T> {
        let (index, place) = self.find(key);
        place.ok().map(|at| self.pages[index].1.get(at))
    }

    pub(crate) fn first(&self) -> Option<T> {
        self.pages.front().map(|(_, page)| page.get(0))
    }

    /// Adds `value`, and returns the value with the same key that it replaces.
    pub(crate) fn insert(&mut self, value: T) -> Option<T> {
        let (index, place) = self.find(value.key());
        let count = self.pages.len();
        self.len += usize::from(place.is_err());
        // Values that arrive in order fill whole pages.
        if count == 0 || (index + 1, place) == (count, Err(PAGE_MAX)) {
            self.pages.push_back((value.key(), Page::new(&[value])));
            return None;
        }
        let (first, page) = &mut self.pages[index];
        *first = value.key().min(*first);
        let replaced = place.ok().map(|at| page.get(at));
        match (place, page.fits(value)) {
            (Ok(at), true) => page.set(at, value),
            (Err(at), true) if page.len < PAGE_MAX => page.insert(at, value),
            _ => {
                let mut values = Vec::from_iter(page.iter_from(0));
                match place {
                    Ok(at) => values[at] = value,
                    Err(at) => values.insert(at, value),
                }
                let (kept, rest) = values.split_at(if values.len() > PAGE_MAX { PAGE_MAX / 2 } else { values.len() });
                *page = Page::new(kept);
                if let Some(next) = rest.first() {
                    self.pages.insert(index + 1, (next.key(), Page::new(rest)));
                }
            }
        }
        replaced
    }

    pub(crate) fn remove(&mut self, key: T::Key) -> Option<T> {
        let (index, Ok(at)) = self.find(key) else { return None };
        let page = &mut self.pages[index].1;
        let removed = page.get(at);
        page.remove(at);
        if page.len == 0 {
            self.pages.remove(index);
        }
        self.len -= 1;
        Some(removed)
    }

    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        let mut kept = Vec::new();
        self.pages.retain_mut(|(_, page)| {
            kept.clear();
            kept.extend(page.iter_from(0).filter(&mut keep));
            if (1..page.len).contains(&kept.len()) {
                *page = Page::new(&kept);
            }
            !kept.is_empty()
        });
        self.len = self.pages.iter().map(|(_, page)| page.len).sum();
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = T> {
        self.pages.iter().flat_map(|(_, page)| page.iter_from(0))
    }

    /// Returns the values whose key is at least `key`, in order.
    pub(crate) fn iter_from(&self, key: T::Key) -> impl Iterator<Item = T> {
        let (index, Ok(at) | Err(at)) = self.find(key);
        let pages = self.pages.range(index..).enumerate();
        pages.flat_map(move |(number, (_, page))| page.iter_from(if number == 0 { at } else { 0 }))
    }

    /// Counts the values whose key is at least `key`. Takes time linear in the number of pages.
    pub(crate) fn count_from(&self, key: T::Key) -> usize {
        let (index, Ok(at) | Err(at)) = self.find(key);
        self.pages.range(index..).map(|(_, page)| page.len).sum::<usize>() - at
    }
}

/// Values that wait to be added to a large set, which nobody reads meanwhile.
///
/// An insertion at a random place misses the processor's cache several times, and more often the larger the set is. Merging
/// sorted values into the set reads it in order.
#[derive(Debug)]
pub(crate) struct Unsorted<T>(Vec<T>);

impl<T> Default for Unsorted<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Paged> Unsorted<T> {
    /// Adds `value` to `set`, at the latest in the next [`merge_into`](Self::merge_into).
    pub(crate) fn add(&mut self, set: &mut PagedSet<T>, value: T) {
        let is_last = || set.pages.back().is_none_or(|(_, page)| page.get(page.len - 1).key() < value.key());
        if self.0.is_empty() && is_last() {
            set.insert(value);
            return;
        }
        self.0.push(value);
        // Each merge takes time linear in the size of the set.
        if self.0.len() >= PAGE_MAX + set.len / 4 {
            self.merge_into(set);
        }
    }

    /// Adds the waiting values to `set`. Of those with equal keys, the last one stays.
    pub(crate) fn merge_into(&mut self, set: &mut PagedSet<T>) {
        let mut new = std::mem::take(&mut self.0);
        if new.len() <= set.len / 32 {
            return new.into_iter().for_each(|value| _ = set.insert(value));
        }
        new.compact_sort_by_key(T::key);
        let mut new = new.into_iter().peekable();
        let mut values = Vec::with_capacity(PAGE_MAX);
        for (_, page) in std::mem::take(set).pages {
            for old in page.iter_from(0) {
                while let Some(earlier) = new.next_if(|value| value.key() < old.key()) {
                    set.push_merged(&mut values, earlier);
                }
                set.push_merged(&mut values, old);
            }
        }
        new.for_each(|value| set.push_merged(&mut values, value));
        set.push_page(&mut values);
    }
}

impl<T: Paged> PagedSet<T> {
    /// Adds the next value of a merge to `values`, which become the next page.
    fn push_merged(&mut self, values: &mut Vec<T>, value: T) {
        values.pop_if(|last| last.key() == value.key());
        if values.len() == PAGE_MAX {
            self.push_page(values);
        }
        values.push(value);
    }

    fn push_page(&mut self, values: &mut Vec<T>) {
        self.pages.push_back((values[0].key(), Page::new(values)));
        self.len += values.len();
        values.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::sorted::SortedMap;
    use proptest::collection::vec;
    use proptest::prelude::*;

    impl Paged for (u8, i64) {
        type Key = u8;
        type Fields = [u64; 2];

        fn key(&self) -> u8 {
            self.0
        }

        fn to_fields(self) -> [u64; 2] {
            [self.0.into(), self.1.cast_unsigned()]
        }

        fn from_fields([key, value]: [u64; 2]) -> Self {
            (key as u8, value.cast_signed())
        }
    }

    /// Returns integers of every width and sign.
    fn values() -> impl Strategy<Value = i64> {
        prop_oneof![6 => (any::<i64>(), 0..64).prop_map(|(value, shift)| value >> shift), 1 => Just(i64::MIN), 1 => Just(i64::MAX)]
    }

    proptest! {
        #[test]
        fn paged_set_matches_btree_map(calls in vec((0..9_u8, 0..80_u8, values()), 0..200)) {
            let mut set = PagedSet::default();
            let mut map = SortedMap::new();
            for (call, key, value) in calls {
                match call {
                    0..5 => prop_assert_eq!(set.insert((key, value)).map(|it| it.1), map.insert(key, value)),
                    5..8 => prop_assert_eq!(set.remove(key).map(|it| it.1), map.remove(&key)),
                    _ => {
                        set.retain(|it| it.1 % 8 != value % 8);
                        map.retain(|_, it| *it % 8 != value % 8);
                    }
                }
                let expected = Vec::from_iter(map.range(key..).map(|(key, value)| (*key, *value)));
                prop_assert_eq!((set.len(), set.count_from(key)), (map.len(), expected.len()));
                prop_assert_eq!(Vec::from_iter(set.iter_from(key)), expected);
                prop_assert_eq!(set.get(key).map(|it| it.1), map.get(&key).copied());
            }
        }

        #[test]
        fn merge_keeps_the_last_value_of_each_key(added in vec((any::<u8>(), values()), 0..600)) {
            let mut set = PagedSet::default();
            let mut unsorted = Unsorted::default();
            added.iter().for_each(|value| unsorted.add(&mut set, *value));
            unsorted.merge_into(&mut set);
            let expected = Vec::from_iter(std::collections::BTreeMap::from_iter(added));
            prop_assert_eq!((set.len(), Vec::from_iter(set.iter_from(0))), (expected.len(), expected));
        }
    }

    #[test]
    fn similar_values_take_one_byte_for_each_field_that_differs() {
        for (step, stride) in [(0, 1), (1, 2)] {
            let mut set = PagedSet::default();
            (0..=255).for_each(|key| _ = set.insert((key, i64::MIN / 3 + step * i64::from(key))));
            assert_eq!(Vec::from_iter(set.pages.iter().map(|(_, page)| page.stride)), [stride; 256 / PAGE_MAX]);
        }
    }
}
