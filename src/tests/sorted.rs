//! Compares the sorted collections and sorts with those of the standard library.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use proptest::collection::vec;
use proptest::prelude::*;

use crate::common::sorted::{CompactSort, Entry, SortedMap, SortedSet};

/// Returns a range that is not reversed, with each kind of bound.
fn bounds(one: u16, other: u16, kinds: u8) -> (Bound<u16>, Bound<u16>) {
    let bound = |key, kind| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][usize::from(kind % 3)];
    (bound(one.min(other), kinds), bound(one.max(other) + 1, kinds / 3))
}

/// Takes the items from both ends, as the bits of `pattern` say, and notes the size hints if they are to be exact.
fn from_both_ends<I: DoubleEndedIterator>(mut items: I, pattern: u8, is_exact: bool) -> Vec<(I::Item, usize)> {
    let taken = (0..).map_while(|turn| {
        let item = if pattern.rotate_right(turn) & 1 == 0 { items.next() } else { items.next_back() };
        Some((item?, if is_exact { items.size_hint().0 } else { 0 }))
    });
    taken.collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A chunk has up to 128 entries, so most calls work on runs of keys, which split chunks and empty them.
    #[test]
    fn map_matches_btree_map(calls in vec((0..16_u8, 0..1000_u16, 0..1000_u16, any::<u8>()), 0..60)) {
        let (mut map, mut model) = (SortedMap::new(), BTreeMap::new());
        for (call, key, other, value) in calls {
            let (range, count) = (bounds(key, other, value), usize::from(other % 300));
            let run = (key..1000).step_by(1 + usize::from(value % 3)).take(count);
            macro_rules! both {
                (|$it:ident| $call:expr) => {
                    prop_assert_eq!({ let $it = &mut map; $call }, { let $it = &mut model; $call })
                };
            }
            match call {
                0..3 => both!(|it| Vec::from_iter(run.clone().map(|key| it.insert(key, value)))),
                3..5 => both!(|it| Vec::from_iter(run.clone().rev().map(|key| it.insert(key, value)))),
                5..8 => both!(|it| {
                    Vec::from_iter(run.clone().map(|key| *it.entry(key).and_modify(|old| *old ^= 1).or_insert(value)))
                }),
                8 => both!(|it| Vec::from_iter(run.clone().map(|key| it.remove_entry(&key)))),
                9 | 10 => both!(|it| Vec::from_iter((0..count).map(|_| it.pop_first()))),
                11 => both!(|it| it.retain(|_, old| *old > value / 2)),
                12 => both!(|it| Vec::from_iter(it.extract_if(range, |_, old| *old > value / 2).take(count))),
                13 => both!(|it| Vec::from_iter(it.clone())),
                14 => both!(|it| it.get_mut(&key).map(|old| std::mem::replace(old, value))),
                _ => both!(|it| it.values_mut().rev().take(count).for_each(|old| *old ^= value)),
            }
            both!(|it| (it.len(), it.get(&other), it.iter().next(), it.iter().next_back()));
            both!(|it| from_both_ends(it.iter(), value, true));
            both!(|it| from_both_ends(it.range(range), value, false));
        }
        prop_assert!(map == model.clone().into_iter().rev().collect());
        prop_assert_eq!(Vec::from_iter(map), Vec::from_iter(model));
    }

    #[test]
    fn set_matches_btree_set(one in vec(0..20_u8, 0..20), other in vec(0..20_u8, 0..8)) {
        macro_rules! results {
            ($set:ident) => {{
                let (one, other): ($set<u8>, $set<u8>) = (one.iter().copied().collect(), other.iter().copied().collect());
                let parts = (Vec::from_iter(one.difference(&other)), Vec::from_iter(one.intersection(&other)));
                format!("{parts:?} {:?}", (&one | &other, one.cmp(&other), one == other))
            }};
        }
        prop_assert_eq!(results!(SortedSet), results!(BTreeSet));
    }

    #[test]
    fn compact_sort_matches_the_stable_sort(mut items in vec((0..10_u8, any::<u16>()), 0..100)) {
        let mut expected = items.clone();
        expected.sort_by_key(|item| item.0);
        items.compact_sort_by_key(|item| item.0);
        prop_assert_eq!(items, expected);
    }

    #[cfg(all(feature = "network", feature = "json"))]
    #[test]
    fn serialised_form_matches_the_btree_collections(entries in vec(any::<(u32, u8)>(), 0..20)) {
        let keys = entries.iter().map(|entry| entry.0);
        let ours = (SortedMap::from_iter(entries.clone()), SortedSet::from_iter(keys.clone()));
        let model = (BTreeMap::from_iter(entries.clone()), BTreeSet::from_iter(keys));
        let (bytes, text) = (postcard::to_stdvec(&model).unwrap(), serde_json::to_string(&model).unwrap());
        prop_assert_eq!(&postcard::to_stdvec(&ours).unwrap(), &bytes);
        prop_assert_eq!(&serde_json::to_string(&ours).unwrap(), &text);
        prop_assert!(ours == postcard::from_bytes(&bytes).unwrap() && ours == serde_json::from_str(&text).unwrap());
    }
}

#[test]
fn ranges_work_at_every_key() {
    // The odd numbers fall between entries, and between chunks. Only keys that arrive backwards give the map an index.
    let model = BTreeMap::from_iter((0..400).map(|at| (2 * at, ())));
    for map in [SortedMap::from_iter(model.clone()), SortedMap::from_iter(model.clone().into_iter().rev())] {
        for (key, width) in (-1..=800).flat_map(|key| (0..4).map(move |width| (key, width))) {
            for near in [
                (Bound::Excluded(key), Bound::Included(key + width)),
                (Bound::Included(key), Bound::Excluded(key + width)),
            ] {
                assert!(map.range(near).eq(model.range(near)), "{near:?}");
                assert!(map.range(near).rev().eq(model.range(near).rev()), "{near:?} backwards");
            }
            let mut reversed = map.range((Bound::Excluded(key + 100 * width), Bound::Excluded(key)));
            assert_eq!((reversed.clone().next(), reversed.next_back()), (None, None));
        }
    }
}

#[test]
fn thinned_map_returns_its_memory() {
    for is_backwards in [false, true] {
        let mut map = SortedMap::from_iter((0..20_000).map(|key| (key, ())));
        for key in (0..20_000).map(|key| if is_backwards { 19_999 - key } else { key }).filter(|key| key % 100 != 0) {
            map.remove(&key);
        }
        assert!(map.keys().copied().eq((0..20_000).step_by(100)));
        assert!(map.capacity() <= 12 * map.len(), "{} entries have a capacity of {}", map.len(), map.capacity());
        map.retain(|_, ()| false);
        assert!(map.capacity() <= 16, "the empty map has a capacity of {}", map.capacity());
    }
}

#[test]
fn entry_names_its_key() {
    let mut map = SortedMap::from([(1, ())]);
    assert!(matches!(map.entry(1), Entry::Occupied(entry) if *entry.key() == 1));
    assert!(matches!(map.entry(2), Entry::Vacant(entry) if *entry.key() == 2));
}
