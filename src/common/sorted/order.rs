//! The key order of a map's entries. Nothing here is generic, and the larger functions are never inlined, so this code exists
//! once for all maps.
//!
//! A map keeps its entries in one vector, and an entry's place in that vector is its *slot*. While the map is small, or
//! changes only near its end, the vector is sorted. A change that would move more than [`CHUNK_LEN_MAX`] entries builds an
//! index instead, which lists the slots in key order. From then on, a new entry goes to the end of the vector, and the last
//! entry fills the slot of a removed one.
//!
//! The index is a list of short chunks, so a change moves at most [`CHUNK_LEN_MAX`] slot numbers. Only when a chunk splits
//! or two merge does the list move too, which is 24 bytes per chunk. Building the index takes linear time. So does mutable
//! iteration, which sorts the vector and drops the index.

use std::cmp::Ordering;

use crate::common::sorted::sort::swaps_for;

/// The most slots that a chunk holds, and the most entries that a change moves in a map without an index.
const CHUNK_LEN_MAX: usize = 128;

/// The slots of a map in key order. The methods take the map's number of entries as `len`.
#[derive(Clone)]
pub(super) struct Order {
    /// The index, in which no chunk is empty. Without it, the map's vector is sorted, and counts as chunk 0.
    #[allow(clippy::box_collection, reason = "each partition has several maps, and few of them have an index")]
    index: Option<Box<Vec<Vec<usize>>>>,
}

/// The place of an entry in key order, or of the gap before it. `index` can be the length of the chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    chunk: usize,
    index: usize,
}

impl Position {
    pub(super) const START: Self = Self { chunk: 0, index: 0 };

    /// Returns the gap after the entry at this position.
    pub(super) fn after(self) -> Self {
        Self { index: self.index + 1, ..self }
    }
}

impl Order {
    pub(super) const fn new() -> Self {
        Self { index: None }
    }

    #[inline]
    fn chunks(&self) -> &[Vec<usize>] {
        self.index.as_deref().map_or(&[], Vec::as_slice)
    }

    #[inline]
    pub(super) fn slot(&self, at: Position) -> usize {
        self.chunks().get(at.chunk).map_or(at.index, |chunk| chunk[at.index])
    }

    /// Returns the gap after the last entry.
    pub(super) fn end(&self, len: usize) -> Position {
        Position { chunk: self.chunks().len().saturating_sub(1), index: self.chunks().last().map_or(len, Vec::len) }
    }

    /// Returns the slot of the first entry at or after `at`, and moves `at` to that entry.
    #[inline(never)]
    pub(super) fn seek(&self, len: usize, at: &mut Position) -> Option<usize> {
        (*at < self.end(len)).then(|| self.seek_existing(at))
    }

    fn seek_existing(&self, at: &mut Position) -> usize {
        if self.chunks().get(at.chunk).is_some_and(|chunk| at.index == chunk.len()) {
            *at = Position { chunk: at.chunk + 1, index: 0 };
        }
        self.slot(*at)
    }

    /// Returns the position and the slot of the entry that `compare` finds equal, or else the gap where it belongs.
    /// `compare` compares the key in a slot with the one that is sought.
    #[inline(never)]
    pub(super) fn search(
        &self,
        len: usize,
        compare: &dyn Fn(usize) -> Ordering,
    ) -> Result<(Position, usize), Position> {
        let later = self.chunks().get(1..).unwrap_or_default();
        let chunk = later.partition_point(|chunk| compare(chunk[0]).is_le());
        let (mut index, mut end) = (0, self.chunks().get(chunk).map_or(len, Vec::len));
        while index < end {
            let middle = Position { chunk, index: index.midpoint(end) };
            let slot = self.slot(middle);
            match compare(slot) {
                Ordering::Less => index = middle.index + 1,
                Ordering::Equal => return Ok((middle, slot)),
                Ordering::Greater => end = middle.index,
            }
        }
        Err(Position { chunk, index })
    }

    /// Prepares a change at `at`, and returns whether there is an index. Builds one, and adjusts `at`, if the change would
    /// otherwise move too many entries.
    #[inline(never)]
    pub(super) fn prepare(&mut self, len: usize, at: &mut Position) -> bool {
        if self.index.is_none() && len - at.index > CHUNK_LEN_MAX {
            let chunk = |start: usize| Vec::from_iter(start..len.min(start + CHUNK_LEN_MAX));
            self.index = Some(Box::new((0..len).step_by(CHUNK_LEN_MAX).map(chunk).collect()));
            *at = Position { chunk: at.index / CHUNK_LEN_MAX, index: at.index % CHUNK_LEN_MAX };
        }
        self.index.is_some()
    }

    /// Adds an entry at the gap `at`, and returns the slot at which the map must insert it.
    #[inline(never)]
    pub(super) fn insert(&mut self, len: usize, mut at: Position) -> usize {
        self.prepare(len, &mut at);
        let Some(chunks) = &mut self.index else { return at.index };
        let chunk = &mut chunks[at.chunk];
        chunk.insert(at.index, len);
        if chunk.len() > CHUNK_LEN_MAX {
            let upper = chunk.split_off(CHUNK_LEN_MAX / 2);
            chunk.shrink_to(CHUNK_LEN_MAX);
            chunks.insert(at.chunk + 1, upper);
        }
        len
    }

    /// Removes the entry at `at` from the index, gives its slot to the entry at `moved`, and moves `at` to the gap before
    /// the next entry. [`prepare`](Self::prepare) must have returned true.
    #[inline(never)]
    pub(super) fn remove(&mut self, at: &mut Position, moved: Position) {
        let chunks = self.index.as_mut().expect("the map should have an index");
        chunks[moved.chunk][moved.index] = chunks[at.chunk][at.index];
        chunks[at.chunk].remove(at.index);
        // Merging keeps the list of chunks short when only scattered entries remain.
        let len = chunks[at.chunk].len();
        let merges = |other: Option<&Vec<_>>| other.is_some_and(|it| len == 0 || len + it.len() <= CHUNK_LEN_MAX / 2);
        if merges(chunks.get(at.chunk.wrapping_sub(1))) {
            *at = Position { chunk: at.chunk - 1, index: chunks[at.chunk - 1].len() + at.index };
        } else if !merges(chunks.get(at.chunk + 1)) {
            if len == 0 {
                self.index = None;
            }
            return;
        }
        let mut upper = chunks.remove(at.chunk + 1);
        chunks[at.chunk].append(&mut upper);
    }

    /// Drops the index, and calls `swap` with pairs of slots so that the map's vector is sorted again.
    #[inline(never)]
    pub(super) fn sort(&mut self, swap: &mut dyn FnMut(usize, usize)) {
        if let Some(chunks) = self.index.take() {
            swaps_for(chunks.concat()).into_iter().enumerate().for_each(|(at, other)| swap(at, other));
        }
    }

    /// Returns the slots of all entries.
    pub(super) fn all(&self, len: usize) -> Slots<'_> {
        Slots { order: self, front: Position::START, back: self.end(len), len: Some(len) }
    }

    /// Returns the slots of the entries between two gaps. There are none if `back` is before `front`.
    pub(super) fn between(&self, front: Position, back: Position) -> Slots<'_> {
        Slots { order: self, front, back, len: None }
    }

    /// Returns the number of slots for which the index has memory.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.chunks().iter().map(Vec::capacity).sum()
    }
}

/// The slots between two gaps, in key order.
#[derive(Clone)]
pub(super) struct Slots<'a> {
    order: &'a Order,
    front: Position,
    back: Position,
    /// The number of slots left, if it is known.
    pub(super) len: Option<usize>,
}

impl Slots<'_> {
    #[inline(never)]
    pub(super) fn next(&mut self) -> Option<usize> {
        if self.front >= self.back {
            return None;
        }
        let slot = self.order.seek_existing(&mut self.front);
        // The end of one chunk and the start of the next are the same gap.
        if self.front == self.back {
            return None;
        }
        (self.front, self.len) = (self.front.after(), self.len.map(|len| len - 1));
        Some(slot)
    }

    #[inline(never)]
    pub(super) fn next_back(&mut self) -> Option<usize> {
        if self.back.index == 0 && self.front < self.back {
            let chunk = self.back.chunk - 1;
            self.back = Position { chunk, index: self.order.chunks()[chunk].len() };
        }
        if self.front >= self.back {
            return None;
        }
        (self.back.index, self.len) = (self.back.index - 1, self.len.map(|len| len - 1));
        Some(self.order.slot(self.back))
    }
}
