//! Sorted collections and sorts that compile to little machine code.
//!
//! The compiler generates a collection's code again for each type of key and value. A `BTreeMap` costs about 16 kB and half
//! a second of optimisation per type, and the library has over a hundred such types. [`SortedMap`] and [`SortedSet`] have
//! the same order and those of their methods that the crate uses, at a fraction of that cost. `tests/tidy.rs` rejects `BTreeMap` and `BTreeSet`
//! wherever a public signature or another crate does not require them. `src/tests/sorted.rs` compares them with the originals.

mod iter;
mod map;
mod set;
mod sort;
#[cfg(any(feature = "network", feature = "json"))]
mod serialization;

pub(crate) use map::Entry;
pub(crate) use map::SortedMap;
pub(crate) use set::SortedSet;
pub(crate) use sort::CompactSort;
