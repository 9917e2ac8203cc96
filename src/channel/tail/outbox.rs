//! The values of a tail that its receivers may take, or hold. `L` is the lease of held values that have been written.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::channel::tail::inbox::Inbox;
use crate::channel::tail::run::{Run, State};
use crate::channel::tail::values::{Values, size_of};
use crate::common::types::Offset;

/// The heap that an older run takes besides its values. It counts against the limit from this many runs on, which only a receiver
/// that collects single values has.
const RUN_OVERHEAD: usize = 256;
const FREE_RUNS: usize = 64;

pub(super) struct Outbox<L> {
    /// The values that have come from the inbox last. Only this run can have unread ones.
    run: Run,
    /// The earlier runs that still have unacked values, by their first numbers.
    older: BTreeMap<u64, Run>,
    /// The numbers of the run that a write has taken out, and the uptime of its first send.
    writing: Option<(Range<u64>, Duration)>,
    /// The number and the size of the unacked values in all of those.
    len: usize,
    size: usize,
    returned: usize,
    /// The number of values that receivers have taken from here and still hold, written or not.
    held: usize,
    /// The held values that have been written, by their first numbers.
    written: BTreeMap<u64, Written<L>>,
}

/// The place of consecutive held values in the log.
pub(super) struct Written<L> {
    pub(super) number: u64,
    pub(super) offsets: Range<Offset>,
    pub(super) lease: L,
}

impl<L: Clone> Written<L> {
    fn end(&self) -> u64 {
        self.number + (self.offsets.end - self.offsets.start)
    }

    /// Removes and returns the values from `number` on.
    fn split_off(&mut self, number: u64) -> Self {
        let middle = self.offsets.start + (number - self.number);
        Self { number, offsets: middle..std::mem::replace(&mut self.offsets.end, middle), lease: self.lease.clone() }
    }
}

impl<L: Clone> Outbox<L> {
    pub(super) fn new() -> Self {
        let (older, written) = Default::default();
        Self { run: Run::default(), older, writing: None, len: 0, size: 0, returned: 0, held: 0, written }
    }

    /// Returns the number of unacked values that are only in memory.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns what those count against the limit.
    pub(super) fn size(&self) -> usize {
        self.size + self.older.len().saturating_sub(FREE_RUNS) * RUN_OVERHEAD
    }

    /// Returns what the held ones among them count against the limit.
    pub(super) fn held_size(&self) -> usize {
        let free = self.older.values().filter(|_| self.returned > 0).chain([&self.run]).flat_map(Run::entries);
        self.size() - free.filter(|entry| entry.state != State::Held).map(|entry| size_of(entry.bytes)).sum::<usize>()
    }

    #[inline]
    pub(super) fn held(&self) -> usize {
        self.held
    }

    /// Returns the uptime at which the oldest value in memory was sent, or an earlier one.
    pub(super) fn since(&self) -> Option<Duration> {
        let oldest = || self.older.values().next().unwrap_or(&self.run).values.since;
        (self.len > 0).then(|| self.writing.as_ref().map_or_else(oldest, |(_, since)| *since))
    }

    pub(super) fn has_deliverable(&self) -> bool {
        self.run.has_unread() || self.has_returned()
    }

    pub(super) fn has_returned(&self) -> bool {
        self.returned > 0
    }

    /// Takes the next unread value if it has at most `bytes_max`, and returns it with its number. Returned values must go first.
    #[inline]
    pub(super) fn take(&mut self, bytes_max: usize) -> Option<(u64, &[u8])> {
        let taken = if self.returned == 0 { self.run.advance(State::Held, bytes_max)? } else { return None };
        self.held += 1;
        Some(taken)
    }

    /// Takes up to `max` consecutive values that were put back, copies them to `copies`, and returns the number of the first.
    pub(super) fn take_returned(&mut self, max: usize, copies: &mut Values) -> Option<u64> {
        let entries = self.older.values().chain([&self.run]).flat_map(Run::entries);
        let mut returned = entries.filter(|entry| entry.state == State::Returned).peekable();
        let first = returned.peek()?.number;
        let consecutive = returned.zip(first..).take_while(|(entry, number)| entry.number == *number);
        consecutive.take(max).for_each(|(entry, _)| copies.push(entry.bytes, usize::MAX));
        let count = self.change(first..first + copies.len() as u64, State::Returned, State::Held);
        self.returned -= count;
        self.held += count;
        Some(first)
    }

    /// Makes the oldest run of `inbox` the current one. No value may be unread.
    pub(super) fn refill(&mut self, inbox: &mut Inbox) {
        debug_assert!(!self.run.has_unread());
        if self.run.size() > 0 {
            self.older.insert(self.run.numbers().start, self.run.compacted());
        }
        self.run.refill(|spare| inbox.pop(spare));
        self.len += self.run.values.len();
        self.size += self.run.size();
    }

    /// Does [`Run::change`] in all runs, and frees the memory of values that are gone.
    #[inline]
    fn change(&mut self, numbers: Range<u64>, from: State, to: State) -> usize {
        let size_before = self.run.size();
        let mut count = self.run.change(numbers.clone(), from, to);
        self.size -= size_before - self.run.size();
        if numbers.start < self.run.numbers().start {
            count += self.change_older(numbers, from, to);
        }
        if to == State::Gone {
            self.len -= count;
        }
        count
    }

    #[inline(never)]
    fn change_older(&mut self, numbers: Range<u64>, from: State, to: State) -> usize {
        let first = self.older.range(..=numbers.start).next_back().map_or(numbers.start, |(first, _)| *first);
        let mut count = 0;
        let is_emptied = |_: &u64, run: &mut Run| {
            let size_before = run.size();
            count += run.change(numbers.clone(), from, to);
            self.size -= size_before - run.size();
            if run.is_sparse() {
                *run = run.compacted();
            }
            run.size() == 0
        };
        self.older.extract_if(first..numbers.end, is_emptied).for_each(drop);
        count
    }

    /// Removes the held values with these `numbers` that are in memory.
    #[inline]
    pub(super) fn ack(&mut self, numbers: Range<u64>) {
        self.held -= self.change(numbers, State::Held, State::Gone);
    }

    /// Makes the held values with these `numbers` that are in memory the next to be taken. Returns whether there were any.
    pub(super) fn put_back(&mut self, numbers: Range<u64>) -> bool {
        let count = self.change(numbers, State::Held, State::Returned);
        self.held -= count;
        self.returned += count;
        count > 0
    }

    /// Removes the oldest value that no receiver holds, and returns whether there was one.
    pub(super) fn drop_oldest(&mut self) -> bool {
        if self.returned > 0 {
            let number = self.take_returned(1, &mut Values::default()).expect("a value is returned");
            self.ack(number..number + 1);
            return true;
        }
        let Some((_, value)) = self.run.advance(State::Gone, usize::MAX) else { return false };
        self.size -= size_of(value);
        self.len -= 1;
        true
    }

    /// Takes the oldest run out for a write, unless there is no value. Its values still count until [`end_write`](Self::end_write).
    pub(super) fn begin_write(&mut self) -> Option<Run> {
        let run = match self.older.pop_first() {
            Some((_, run)) => run,
            None if self.run.size() == 0 => return None,
            None => {
                let successor = self.run.successor();
                std::mem::replace(&mut self.run, successor)
            }
        };
        self.writing = Some((run.numbers(), run.values.since));
        Some(run)
    }

    /// Notes that the first `count` values of `run` have been written, and where the `held` ones are. Puts the others back.
    pub(super) fn end_write(&mut self, mut run: Run, count: usize, held: Vec<Written<L>>) {
        self.writing = None;
        self.written.extend(held.into_iter().map(|written| (written.number, written)));
        self.len -= count;
        if self.returned > 0 {
            self.returned -= run.entries().take(count).filter(|entry| entry.state == State::Returned).count();
        }
        self.size -= run.size();
        let Some(end) = run.entries().nth(count).map(|entry| entry.number) else { return };
        run.remove_before(end);
        self.size += run.size();
        if run.has_unread() {
            self.run = run;
        } else {
            self.older.insert(run.numbers().start, run.compacted());
        }
    }

    /// Returns whether a write has taken out some of the values with these `numbers`.
    #[inline]
    pub(super) fn is_writing(&self, numbers: &Range<u64>) -> bool {
        self.writing.as_ref().is_some_and(|(writing, _)| writing.start < numbers.end && numbers.start < writing.end)
    }

    /// Returns whether some of the held values with these `numbers` have been written.
    #[inline]
    pub(super) fn has_written(&self, numbers: &Range<u64>) -> bool {
        !self.written.is_empty()
            && self.written.range(..numbers.end).next_back().is_some_and(|(_, last)| last.end() > numbers.start)
    }

    /// Forgets the held values with these `numbers` that have been written, and returns their places.
    pub(super) fn remove_written(&mut self, numbers: Range<u64>) -> Vec<Written<L>> {
        for bound in [numbers.start, numbers.end] {
            if let Some((_, before)) = self.written.range_mut(..bound).next_back().filter(|(_, it)| it.end() > bound) {
                let rest = before.split_off(bound);
                self.written.insert(bound, rest);
            }
        }
        let removed = Vec::from_iter(self.written.extract_if(numbers, |_, _| true).map(|(_, written)| written));
        self.held -= removed.iter().map(|written| (written.end() - written.number) as usize).sum::<usize>();
        removed
    }
}
