//! Values that have left the inbox together, each with its number and its state. The numbers rise in the order of the sends.

use std::ops::Range;

use crate::channel::tail::values::{Values, size_of};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    Unread,
    /// A receiver has the value.
    Held,
    /// A receiver has put the value back, so it comes before the unread ones.
    Returned,
    /// The value was acked, written or dropped.
    Gone,
}

#[derive(Clone, Copy)]
struct Slot {
    /// The value's number, less that of the run's first.
    index: u32,
    state: State,
}

#[derive(Default)]
pub(super) struct Run {
    first: u64,
    pub(super) values: Values,
    /// One for each leading value that is no longer unread. Only a [compacted](Self::compacted) run has gaps in its indexes.
    slots: Vec<Slot>,
    /// What the values that are not gone count against the limit.
    size: usize,
}

/// One value of a run.
pub(super) struct Entry<'a> {
    pub(super) number: u64,
    pub(super) state: State,
    pub(super) bytes: &'a [u8],
}

impl Run {
    /// Returns an empty run whose numbers follow those of this one.
    pub(super) fn successor(&self) -> Self {
        Self { first: self.numbers().end, ..Self::default() }
    }

    /// Replaces the values with the next ones. `exchange` gets the buffer of the former ones.
    pub(super) fn refill(&mut self, exchange: impl FnOnce(Values) -> Values) {
        self.first = self.numbers().end;
        self.values = exchange(std::mem::take(&mut self.values));
        self.slots.clear();
        self.size = self.values.size();
    }

    #[inline]
    fn number_at(&self, position: usize) -> u64 {
        self.first + self.slots.get(position).map_or(position as u64, |slot| slot.index.into())
    }

    #[inline]
    pub(super) fn numbers(&self) -> Range<u64> {
        self.first..self.values.len().checked_sub(1).map_or(self.first, |last| self.number_at(last) + 1)
    }

    #[inline]
    pub(super) fn size(&self) -> usize {
        self.size
    }

    #[inline]
    pub(super) fn has_unread(&self) -> bool {
        self.slots.len() < self.values.len()
    }

    /// Returns the values that are not gone.
    pub(super) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let entry = |(position, bytes)| {
            let state = self.slots.get(position).map_or(State::Unread, |slot: &Slot| slot.state);
            Entry { number: self.number_at(position), state, bytes }
        };
        self.values.iter().enumerate().map(entry).filter(|entry| entry.state != State::Gone)
    }

    /// Gives the next unread value this `state` if it has at most `bytes_max`, and returns it with its number.
    #[inline]
    pub(super) fn advance(&mut self, state: State, bytes_max: usize) -> Option<(u64, &[u8])> {
        let position = self.slots.len();
        let value = self.values.get(position).filter(|value| value.len() <= bytes_max)?;
        self.slots.push(Slot { index: position as u32, state });
        if state == State::Gone {
            self.size -= size_of(value);
        }
        Some((self.first + position as u64, value))
    }

    /// Gives the values with these `numbers` the state `to` if they have the state `from`, and returns how many they are.
    #[inline]
    pub(super) fn change(&mut self, numbers: Range<u64>, from: State, to: State) -> usize {
        let indexes = numbers.start.saturating_sub(self.first)..numbers.end.saturating_sub(self.first);
        let start = match self.slots.get(indexes.start as usize) {
            Some(slot) if u64::from(slot.index) == indexes.start => indexes.start as usize,
            _ => self.slots.partition_point(|slot| u64::from(slot.index) < indexes.start),
        };
        let mut count = 0;
        for (slot, position) in self.slots[start..].iter_mut().zip(start..) {
            if u64::from(slot.index) >= indexes.end {
                break;
            }
            if slot.state == from {
                slot.state = to;
                count += 1;
                if to == State::Gone {
                    self.size -= self.values.get(position).map_or(0, size_of);
                }
            }
        }
        count
    }

    /// Removes all values before the number `end`.
    pub(super) fn remove_before(&mut self, end: u64) {
        for state in [State::Held, State::Returned] {
            self.change(0..end, state, State::Gone);
        }
        while self.has_unread() && self.number_at(self.slots.len()) < end {
            self.advance(State::Gone, usize::MAX);
        }
    }

    /// Returns whether more than a third of the buffer belongs to values that are gone.
    pub(super) fn is_sparse(&self) -> bool {
        self.size < self.values.size() - self.values.size() / 3
    }

    /// Returns a copy without the values that are gone. No value may be unread.
    pub(super) fn compacted(&self) -> Self {
        let slots = Vec::from_iter(self.slots.iter().copied().filter(|slot| slot.state != State::Gone));
        let mut values = Values::with_capacity(slots.len(), self.size);
        values.since = self.values.since;
        self.entries().for_each(|entry| values.push(entry.bytes, 0));
        Self { first: self.first, values, slots: slots.into_boxed_slice().into(), size: self.size }
    }
}
