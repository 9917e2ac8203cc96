//! Sorted collections and sorts that compile to little machine code.
//!
//! The compiler generates a collection's code again for each type of key and value. A `BTreeMap` costs about 16 kB and half
//! a second of optimisation per type, and the library has over a hundred such types. [`SortedMap`] and [`SortedSet`] keep
//! the same order at a fraction of that cost, because most of their logic is not generic. They have the methods that the
//! crate uses, and `src/tests/sorted.rs` compares those with the originals. Their look-ups are slower, so for a large map
//! on a hot path, use a `HashMap` if nothing depends on the order, and otherwise a `BTreeMap`.

mod sort;
mod order;
mod iter;
mod map;
mod set;
#[cfg(any(feature = "client", feature = "json"))]
mod serialization;

pub(crate) use map::Entry;
pub(crate) use map::SortedMap;
pub(crate) use set::SortedSet;
pub(crate) use sort::CompactSort;
