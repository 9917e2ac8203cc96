//! The values that senders have added to a tail. They are kept in small runs, so that memory is allocated and freed in small steps.

use std::collections::VecDeque;
use std::time::Duration;

use crate::channel::tail::values::{Values, size_of};

/// The bounds on the size of a run, which is otherwise a sixteenth of the limit. A larger value has a run of its own.
const RUN_SIZE_MIN: usize = 4 << 10;
const RUN_SIZE_MAX: usize = 64 << 10;

pub(super) struct Inbox {
    sealed: VecDeque<Values>,
    last: Values,
    run_size: usize,
    /// The number and the size of all values.
    pub(super) len: usize,
    pub(super) size: usize,
}

impl Inbox {
    pub(super) fn new(limit: usize) -> Self {
        let run_size = (limit / 16).clamp(RUN_SIZE_MIN, RUN_SIZE_MAX);
        Self { sealed: VecDeque::new(), last: Values::default(), run_size, len: 0, size: 0 }
    }

    /// Adds a value. Calls `now` for the uptime if it starts a run.
    #[inline]
    pub(super) fn push(&mut self, value: &[u8], now: impl Fn() -> Duration) {
        if self.last.size() + size_of(value) > self.run_size {
            self.seal();
        }
        if self.last.len() == 0 {
            self.last.since = now();
        }
        self.last.push(value, self.run_size);
        self.len += 1;
        self.size += size_of(value);
    }

    /// Makes the next value start a run, and returns the number of runs before it.
    #[inline(never)]
    pub(super) fn seal(&mut self) -> usize {
        if self.last.len() > 0 {
            let next = Values::with_capacity(self.last.len(), self.last.size().min(self.run_size));
            self.last.trim();
            self.sealed.push_back(std::mem::replace(&mut self.last, next));
        }
        self.sealed.len()
    }

    /// Removes the oldest run. Its place may go to `spare`, whose values are discarded.
    pub(super) fn pop(&mut self, mut spare: Values) -> Values {
        let run = self.sealed.pop_front().unwrap_or_else(|| {
            spare.clear(self.run_size);
            std::mem::replace(&mut self.last, spare)
        });
        self.len -= run.len();
        self.size -= run.size();
        run
    }

    /// Returns the uptime at which the oldest value was sent.
    pub(super) fn since(&self) -> Option<Duration> {
        (self.len > 0).then(|| self.sealed.front().unwrap_or(&self.last).since)
    }
}
