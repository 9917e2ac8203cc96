//! The values of a tail that its receivers may take, or hold. Each has a number, and the numbers rise in the order of the sends.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::channel::tail::values::{Values, size_of};
use crate::common::types::Offset;
use crate::queue::lease::Lease;

#[derive(Default)]
pub(super) struct Outbox {
    /// The values that have come from the inbox last, and the number of the first.
    run: Values,
    first: u64,
    /// For each leading value of the run that is no longer unread, whether the run still keeps it for a receiver.
    is_held: Vec<bool>,
    /// The number and the size of those.
    held: usize,
    held_size: usize,
    /// The unacked values that have outlasted their runs, their size, and how many of them no receiver holds.
    older: BTreeMap<u64, Older>,
    older_size: usize,
    returned: usize,
    /// The held values that have been written.
    written: BTreeMap<u64, Written>,
}

pub(super) struct Older {
    pub(super) bytes: Box<[u8]>,
    pub(super) is_held: bool,
    since: Duration,
}

/// The place of consecutive held values in the log.
pub(super) struct Written {
    pub(super) offsets: Range<Offset>,
    /// `None` if the queue could not lease them, so that they come again.
    pub(super) lease: Option<Arc<Lease>>,
}

impl Outbox {
    /// Returns the number of unacked values that are only in memory.
    pub(super) fn len(&self) -> usize {
        self.unread_len() + self.held + self.older.len()
    }

    /// Returns what those count against the limit.
    pub(super) fn size(&self) -> usize {
        self.run.size_from(self.is_held.len()) + self.held_size + self.older_size
    }

    /// Returns what the held ones among them count against the limit.
    pub(super) fn held_size(&self) -> usize {
        self.held_size
            + self.older.values().filter(|value| value.is_held).map(|value| size_of(&value.bytes)).sum::<usize>()
    }

    /// Returns the number of values that receivers have taken from memory and still hold, written or not.
    #[inline]
    pub(super) fn held_len(&self) -> usize {
        self.held + self.older.len() - self.returned + self.written.len()
    }

    /// Returns the uptime at which the oldest value in memory was sent, or an earlier one.
    pub(super) fn since(&self) -> Option<Duration> {
        let older = self.older.first_key_value().map(|(_, value)| value.since);
        older.or((self.len() > 0).then_some(self.run.since))
    }

    #[inline]
    pub(super) fn unread_len(&self) -> usize {
        self.run.len() - self.is_held.len()
    }

    pub(super) fn has_deliverable(&self) -> bool {
        self.unread_len() + self.returned > 0
    }

    pub(super) fn unread(&self) -> impl Iterator<Item = &[u8]> {
        self.run.iter_from(self.is_held.len())
    }

    /// Takes the next unread value if it has at most `bytes_max`, and returns it with its number. Returned values must go first.
    #[inline]
    pub(super) fn take(&mut self, bytes_max: usize) -> Option<(u64, &[u8])> {
        let index = self.is_held.len();
        let value = self.run.get(index).filter(|value| value.len() <= bytes_max && self.returned == 0)?;
        self.is_held.push(true);
        self.held += 1;
        self.held_size += size_of(value);
        Some((self.first + index as u64, value))
    }

    /// Copies up to `max` consecutive values that were put back to `copies`, and returns the number of the first.
    pub(super) fn take_returned(&mut self, max: usize, copies: &mut Values) -> Option<u64> {
        let mut returned = self.older.iter_mut().filter(|(_, value)| !value.is_held).peekable();
        let first = *returned.peek().filter(|_| self.returned > 0)?.0;
        for ((_, value), _) in returned.zip(first..).take_while(|((number, _), next)| *number == next).take(max) {
            value.is_held = true;
            copies.push(&value.bytes, usize::MAX);
            self.returned -= 1;
        }
        Some(first)
    }

    pub(super) fn has_returned(&self) -> bool {
        self.returned > 0
    }

    /// Removes the first `count` unread values, which have been written or dropped.
    pub(super) fn skip(&mut self, count: usize) {
        self.is_held.resize(self.is_held.len() + count, false);
    }

    /// Makes `inbox` the next run, and leaves an empty buffer in its place. No value of this run may be unread.
    pub(super) fn rotate(&mut self, inbox: &mut Values) {
        debug_assert_eq!(self.unread_len(), 0);
        self.retire_held();
        self.first += self.run.len() as u64;
        self.is_held.clear();
        self.run.clear();
        std::mem::swap(&mut self.run, inbox);
    }

    /// Moves the held values out of the run, and returns all that are not in it.
    pub(super) fn retire_held(&mut self) -> &BTreeMap<u64, Older> {
        if self.held > 0 {
            for ((is_held, bytes), number) in self.is_held.iter_mut().zip(self.run.iter_from(0)).zip(self.first..) {
                if std::mem::take(is_held) {
                    self.older.insert(number, Older { bytes: bytes.into(), is_held: true, since: self.run.since });
                }
            }
            self.held = 0;
            self.older_size += std::mem::take(&mut self.held_size);
        }
        &self.older
    }

    /// Removes a value that is not in the run.
    pub(super) fn remove_older(&mut self, number: u64) {
        if let Some(value) = self.older.remove(&number) {
            self.older_size -= size_of(&value.bytes);
            self.returned -= usize::from(!value.is_held);
        }
    }

    /// Removes the oldest value that no receiver holds, and returns whether there was one.
    pub(super) fn drop_oldest(&mut self) -> bool {
        let returned = self.older.iter().take_while(|_| self.returned > 0).find(|(_, value)| !value.is_held);
        match returned {
            Some((&number, _)) => self.remove_older(number),
            None if self.unread_len() > 0 => self.skip(1),
            None => return false,
        }
        true
    }

    pub(super) fn note_written(&mut self, number: u64, offset: Offset, lease: Option<Arc<Lease>>) {
        self.written.insert(number, Written { offsets: offset..offset + 1, lease });
    }

    #[inline]
    pub(super) fn has_written(&self, numbers: Range<u64>) -> bool {
        !self.written.is_empty() && self.written.range(numbers).next().is_some()
    }

    /// Forgets the held values with these `numbers` that have been written, and returns their places.
    pub(super) fn remove_written(&mut self, numbers: Range<u64>) -> Vec<Written> {
        let lease_of = |written: &Written| written.lease.as_ref().map(Arc::as_ptr);
        let mut runs = Vec::<Written>::new();
        for (_, value) in self.written.extract_if(numbers, |_, _| true) {
            match runs.last_mut() {
                Some(run) if (run.offsets.end, lease_of(run)) == (value.offsets.start, lease_of(&value)) => {
                    run.offsets.end = value.offsets.end;
                }
                _ => runs.push(value),
            }
        }
        runs
    }

    /// Removes the held values with these `numbers` that are in memory.
    #[inline]
    pub(super) fn ack(&mut self, numbers: Range<u64>) {
        for number in numbers {
            let index = number.wrapping_sub(self.first) as usize;
            match self.is_held.get_mut(index).filter(|is_held| **is_held && number >= self.first) {
                Some(is_held) => {
                    *is_held = false;
                    self.held -= 1;
                    self.held_size -= self.run.get(index).map_or(0, size_of);
                }
                None => self.remove_older(number),
            }
        }
    }

    /// Makes the held values with these `numbers` that are in memory the next to be taken. Returns whether there were any.
    pub(super) fn put_back(&mut self, numbers: Range<u64>) -> bool {
        self.retire_held();
        let count = self.older.range_mut(numbers).map(|(_, value)| value.is_held = false).count();
        self.returned += count;
        count > 0
    }
}
