//! The acks of a channel that the queue has yet to store.
//!
//! Such an ack only moves the end of a range, here and in an [ack file](crate::queue::store::ack_file), so it survives a killed process. The
//! window applies the ranges whenever it is next used, and maintenance moves them to the queue's state topic.
//!
//! - PENDING-1: neither the state topic nor the committed offset gets an ack before its record is durable. After a power cut,
//!   the ack would otherwise finish the next record at that offset.

use std::ops::Range;
use std::time::Duration;

use crate::common::types::Offset;
use crate::platform::sync::AtomicBool;
use crate::platform::sync::plain::Mutex;
use crate::queue::store::ack_file::{AckFile, ENTRIES_MAX};

#[derive(Default)]
pub(super) struct PendingAcks {
    pub(super) state: Mutex<State>,
    /// Whether there are acks that the window has not applied. It changes only under the lock.
    pub(super) has_news: AtomicBool,
}

#[derive(Default)]
pub(super) struct State {
    /// The entries of the file. An empty one is free, and the others never touch.
    pub(super) ranges: Vec<Range<Offset>>,
    pub(super) file: Option<AckFile>,
    /// Whether no more acks are accepted, because the queue has closed or the file has failed.
    pub(super) is_closed: bool,
    /// Whether a taker waits for the room that an ack makes.
    pub(super) is_awaited: bool,
    /// The uptime at which maintenance has to store the acks, unless there are none.
    pub(super) due: Option<Duration>,
    /// The uptime before which no file is created, because the last attempt has failed.
    pub(super) retry_at: Duration,
}

impl State {
    /// Adds `acked`, and returns whether the file has it.
    #[inline]
    pub(super) fn add(&mut self, acked: Range<Offset>) -> bool {
        // An ack in order only moves the end of the one entry.
        if let ([range], Some(file)) = (&mut self.ranges[..], &self.file)
            && range.end == acked.start
            && range.start < range.end
            && file.try_move_end(0, acked.end)
        {
            range.end = acked.end;
            return true;
        }
        self.add_anywhere(acked)
    }

    #[inline(never)]
    fn add_anywhere(&mut self, acked: Range<Offset>) -> bool {
        let (mut before, mut after, mut free) = (None, None, None);
        for (index, range) in self.ranges.iter().enumerate() {
            if range.is_empty() {
                free = Some(index);
            } else if range.end == acked.start {
                before = Some(index);
            } else if range.start == acked.end {
                after = Some(index);
            }
        }
        let start = before.map_or(acked.start, |index| self.ranges[index].start);
        let end = after.map_or(acked.end, |index| self.ranges[index].end);
        let index = before.or(after).or(free).unwrap_or(self.ranges.len());
        if index == ENTRIES_MAX || !self.set(index, start..end) {
            return false;
        }
        if let Some(merged) = after.filter(|_| before.is_some()) {
            self.set(merged, end..end);
        }
        true
    }

    /// Changes one entry, and returns whether the file has it.
    pub(super) fn set(&mut self, index: usize, range: Range<Offset>) -> bool {
        if index == self.ranges.len() {
            self.ranges.push(0..0);
        }
        let is_written = self.file.as_mut().is_some_and(|file| file.write(index, &self.ranges[index], &range));
        self.is_closed |= !is_written;
        // The file may keep acks that have been stored, but must not lack any.
        if is_written || range.is_empty() {
            self.ranges[index] = range;
        }
        is_written
    }

    pub(super) fn acked(&self) -> impl Iterator<Item = Range<Offset>> {
        self.ranges.iter().filter(|range| !range.is_empty()).cloned()
    }
}
