//! Storage of a multicast ring: one slot for each of the last `capacity` values, and the flags that publish them.

use std::mem::MaybeUninit;
use std::ops::Range;

use crate::platform::sync::{AtomicU8, AtomicU64, Ordering, UnsafeCell};
use crate::ring::multicast::cache_hint::{Access, warm};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// The memory layout of a ring, which determines how readers detect published values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    /// The layout for a single writer: a plain array of values. The writer makes values readable just by advancing
    /// `Ring::tail`.
    Cursor,
    /// A layout for multiple writers: an array of values, and a separate array with one "ready to read" flag byte per
    /// value.
    Flags,
    /// A layout for multiple writers in which each value is stored next to its "ready to read" flag byte, so that both
    /// can be in the same cache line.
    Stamped,
}

/// The slots of a ring. Positions count up from 0 and are never reused. Position `p` is stored in slot `p % capacity`.
///
/// A slot's flag equals [`Slots::lap`] of `p` once the value of `p` is published. Adjacent laps have different flags.
/// The byte repeats after 256 laps, which is harmless because no reader is more than one lap behind.
pub(super) struct Slots<T> {
    cells: Cells<T>,
    /// The mask that maps a position to a slot index: `capacity - 1`.
    mask: u64,
    /// The shift that divides a position by the capacity, giving the number of times that the ring has wrapped around:
    /// `log2(capacity)`.
    shift: u32,
}

type ValueCell<T> = UnsafeCell<MaybeUninit<T>>;

enum Cells<T> {
    Cursor(Box<[ValueCell<T>]>),
    Flags { values: Box<[ValueCell<T>]>, flags: Box<[AtomicU8]> },
    Stamped(Box<[Stamped<T>]>),
}

struct Stamped<T> {
    flag: AtomicU8,
    value: ValueCell<T>,
}

impl<T> Slots<T> {
    /// Allocates the slots. Returns `None` if the allocation fails.
    ///
    /// # Panics
    /// If `capacity` is not a power of two of at least 2.
    pub(super) fn new(capacity: usize, layout: Layout) -> Option<Self> {
        assert!(capacity >= 2 && capacity.is_power_of_two(), "capacity {capacity} is not a power of two of at least 2");
        let place = || UnsafeCell::new(MaybeUninit::uninit());
        let mark = || AtomicU8::new(0);
        let cells = match layout {
            Layout::Cursor => Cells::Cursor(try_boxed_slice(capacity, place)?),
            Layout::Flags => {
                Cells::Flags { values: try_boxed_slice(capacity, place)?, flags: try_boxed_slice(capacity, mark)? }
            }
            Layout::Stamped => Cells::Stamped(try_boxed_slice(capacity, || Stamped { flag: mark(), value: place() })?),
        };
        Some(Self { cells, mask: capacity as u64 - 1, shift: capacity.trailing_zeros() })
    }

    /// Returns whether the ring has the single-writer layout, in which values become readable when `Ring::tail`
    /// advances and slots have no "ready to read" flags.
    #[inline]
    pub(super) fn is_cursor(&self) -> bool {
        matches!(self.cells, Cells::Cursor(_))
    }

    #[inline]
    fn index(&self, position: u64) -> usize {
        // The cast cannot truncate: the index is less than a slice's length.
        (position & self.mask) as usize
    }

    /// Splits `positions` where the ring wraps around. Yields the first position and the slot indexes of each part.
    ///
    /// A loop over one part needs no mask and no bounds check, and all of its flags have the same value.
    #[inline(always)]
    fn spans(&self, mut positions: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
        let mask = self.mask;
        std::iter::from_fn(move || {
            let first = positions.start;
            (first < positions.end).then(|| {
                positions.start = positions.end.min((first | mask) + 1);
                // The casts cannot truncate: both values are at most a slice's length.
                let index = (first & mask) as usize;
                (first, index..index + (positions.start - first) as usize)
            })
        })
    }

    /// Calls `f` with the cell of each of `positions`, in order.
    #[inline(always)]
    fn for_each_cell(&self, positions: Range<u64>, mut f: impl FnMut(&ValueCell<T>)) {
        for (_, span) in self.spans(positions) {
            match &self.cells {
                Cells::Cursor(values) | Cells::Flags { values, .. } => values[span].iter().for_each(&mut f),
                Cells::Stamped(cells) => cells[span].iter().for_each(|cell| f(&cell.value)),
            }
        }
    }

    #[inline]
    fn cell(&self, position: u64) -> &ValueCell<T> {
        let index = self.index(position);
        match &self.cells {
            // SAFETY: a masked index is less than the capacity, which is the length of every slice in `cells`.
            Cells::Cursor(values) | Cells::Flags { values, .. } => unsafe { values.get_unchecked(index) },
            // SAFETY: a masked index is less than the capacity, which is the length of this slice.
            Cells::Stamped(cells) => unsafe { &cells.get_unchecked(index).value },
        }
    }

    /// Returns the flag value that marks `position` as published. The value changes each time that the ring wraps
    /// around, so it differs from the slot's previous flag and from the initial 0.
    #[inline]
    fn lap(&self, position: u64) -> u8 {
        // Truncation is intended: a lap only needs to differ from its neighbours.
        ((position >> self.shift) as u8).wrapping_add(1)
    }

    /// Calls `fill`, and then makes the value at `position` visible to readers by setting its slot's "ready to read"
    /// flag. A single-writer ring has no such flags.
    #[inline(always)]
    pub(super) fn publish_after<R>(&self, position: u64, fill: impl FnOnce() -> R) -> R {
        // Find the flag first. After `fill` has stored a value, the compiler would load the layout again.
        let (index, lap) = (self.index(position), self.lap(position));
        let flag = match &self.cells {
            Cells::Cursor(_) => return fill(),
            // SAFETY: a masked index is less than the capacity, which is the length of this slice.
            Cells::Flags { flags, .. } => unsafe { flags.get_unchecked(index) },
            // SAFETY: a masked index is less than the capacity, which is the length of this slice.
            Cells::Stamped(cells) => unsafe { &cells.get_unchecked(index).flag },
        };
        let filled = fill();
        set_flag(flag, lap);
        filled
    }

    /// Makes the values at `positions` visible to readers, in order. Does nothing in a single-writer ring.
    #[inline]
    pub(super) fn publish_all(&self, positions: Range<u64>) {
        for (first, span) in self.spans(positions) {
            let lap = self.lap(first);
            match &self.cells {
                Cells::Cursor(_) => {}
                Cells::Flags { flags, .. } => flags[span].iter().for_each(|flag| set_flag(flag, lap)),
                Cells::Stamped(cells) => cells[span].iter().for_each(|cell| set_flag(&cell.flag, lap)),
            }
        }
    }

    /// Returns the end of the contiguous range of published positions that starts at `from`, scanning no further than
    /// `limit`.
    ///
    /// `from` must not be so old that writers may be overwriting its slot.
    #[inline]
    pub(super) fn visible_end(&self, tail: &AtomicU64, from: u64, limit: u64) -> u64 {
        for (first, span) in self.spans(from..limit) {
            let (lap, len) = (self.lap(first), span.len());
            let published = match &self.cells {
                // Acquire: pairs with the Release in `Ring::move_tail`, so the caller sees the values below the tail.
                Cells::Cursor(_) => return tail.load(Ordering::Acquire).clamp(from, limit),
                Cells::Flags { flags, .. } => count_published(&flags[span], |flag| flag, lap),
                Cells::Stamped(cells) => count_published(&cells[span], |cell| &cell.flag, lap),
            };
            if published < len {
                return first + published as u64;
            }
        }
        limit.max(from)
    }

    /// Asks the CPU to load the values of `positions` into this core's cache. This is only a hint, and accesses no slot.
    #[inline]
    pub(super) fn warm(&self, positions: Range<u64>, access: Access) {
        for (_, span) in self.spans(positions) {
            match &self.cells {
                Cells::Flags { values, flags } if access == Access::Write => {
                    warm(&values[span.clone()], access);
                    warm(&flags[span], access);
                }
                Cells::Cursor(values) | Cells::Flags { values, .. } => warm(&values[span], access),
                Cells::Stamped(cells) => warm(&cells[span], access),
            }
        }
    }

    /// Writes the value of `position` into its slot.
    ///
    /// # Safety
    /// The caller must have claimed `position` and not yet published it. The slot must be empty or hold a value that
    /// needs no drop.
    #[inline]
    pub(super) unsafe fn write(&self, position: u64, value: T) {
        self.cell(position).with_mut(|place| {
            // SAFETY: the claim gives this thread exclusive access (RING-2). The caller guarantees that the slot holds
            // nothing that needs dropping, so nothing leaks.
            unsafe { place.cast::<T>().write(value) };
        });
    }

    /// Copies the bytes of `values` into the slots of the positions from `start` on.
    ///
    /// # Safety
    /// The requirements of [`Slots::write`] must hold for each of these positions. Unless `T` is `Copy`, the ring now
    /// owns the values, and the caller must not use or drop them.
    #[inline]
    pub(super) unsafe fn write_all(&self, start: u64, values: &[T]) {
        let mut next = values.as_ptr();
        self.for_each_cell(start..start + values.len() as u64, |cell| {
            // SAFETY: there is one cell for each value, so `next` points into `values`. The caller gives them up.
            let value = unsafe { next.read() };
            next = next.wrapping_add(1);
            // SAFETY: the claim gives this thread exclusive access (RING-2), and the slot holds nothing to drop.
            cell.with_mut(|place| unsafe { place.cast::<T>().write(value) });
        });
    }

    /// Moves the value of `position` out and leaves its slot empty.
    ///
    /// # Safety
    /// The slot must hold the value of `position`. No other thread may access the slot during the call, and the value
    /// must not be taken again.
    #[inline]
    pub(super) unsafe fn take(&self, position: u64) -> T {
        self.cell(position).with_mut(|place| {
            // SAFETY: the caller guarantees that the value is initialized and that this thread has exclusive access.
            unsafe { place.cast::<T>().read() }
        })
    }

    /// Calls `f` with a reference to the value of `position`.
    ///
    /// # Safety
    /// The caller must have seen that `position` is published, and must keep the gate at or below `position` until `f`
    /// returns.
    #[inline]
    pub(super) unsafe fn read<R>(&self, position: u64, f: impl FnOnce(&T) -> R) -> R {
        self.cell(position).with(|place| {
            // SAFETY: the value is published (RING-3), and no writer overwrites it while the gate is held back
            // (RING-1).
            f(unsafe { &*place.cast::<T>() })
        })
    }

    /// Calls `f` with a reference to the value of each of `positions`, in order.
    ///
    /// # Safety
    /// The requirements of [`Slots::read`] must hold for each of these positions.
    #[inline(always)]
    pub(super) unsafe fn read_all(&self, positions: Range<u64>, mut f: impl FnMut(&T)) {
        // SAFETY: the values are published (RING-3), and no writer overwrites them while the gate is held back
        // (RING-1).
        self.for_each_cell(positions, |cell| cell.with(|place| f(unsafe { &*place.cast::<T>() })));
    }
}

#[inline(always)]
fn set_flag(flag: &AtomicU8, lap: u8) {
    // Release: pairs with the Acquire in `count_published`, so readers see the value. Relaxed is a seeded bug.
    flag.store(lap, if is_seeded(Bug::RingPublishesRelaxed) { Ordering::Relaxed } else { Ordering::Release });
}

/// Returns the number of leading `slots` whose flag is `lap`.
#[inline(always)]
fn count_published<S>(slots: &[S], flag: impl Fn(&S) -> &AtomicU8, lap: u8) -> usize {
    // Acquire: pairs with the Release in `set_flag`.
    let first_unpublished = |slots: &[S]| slots.iter().position(|slot| flag(slot).load(Ordering::Acquire) != lap);
    // The compiler unrolls a loop of a fixed length, which doubles the speed of the scan.
    let (chunks, rest) = slots.as_chunks::<8>();
    for (index, chunk) in chunks.iter().enumerate() {
        if let Some(count) = first_unpublished(chunk) {
            return index * chunk.len() + count;
        }
    }
    slots.len() - rest.len() + first_unpublished(rest).unwrap_or(rest.len())
}

/// Allocates a slice of `count` elements built by `make`. Returns `None` if the allocation fails.
fn try_boxed_slice<P>(count: usize, make: impl FnMut() -> P) -> Option<Box<[P]>> {
    let mut row = Vec::new();
    row.try_reserve_exact(count).ok()?;
    row.extend(std::iter::repeat_with(make).take(count));
    Some(row.into_boxed_slice())
}
