//! What all topics of a broker together may take on the disk.
//!
//! What is allocated is counted as it is; what is freed is seen when it is [measured](Budget::settle) again. So the
//! count may be too high for a while, and is never too low.

use std::sync::Arc;
use std::time::Duration;

use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::platform::worker::Worker;

/// A limit, and how much of it is spent.
#[derive(Debug)]
pub(crate) struct Budget {
    /// `None`: the disk is the limit.
    limit: Option<u64>,
    /// What is used, less `taken`: as it was last measured. Wraps.
    measured: AtomicU64,
    /// All that was ever taken.
    taken: AtomicU64,
    /// Of that, what is allocated by now, so that who measures finds it.
    allocated: AtomicU64,
    /// What was asked for last and was not there, on the disk or in the budget, in bytes.
    refused: AtomicU64,
    /// The housekeeping has been asked to come by, and has not yet.
    is_asked: AtomicBool,
    /// The housekeeping has let go of all it may, and there is no room all the same.
    is_in_vain: AtomicBool,
    /// `None` where there are no threads.
    housekeeping: Option<Arc<Worker<Call>>>,
}

/// Why the housekeeping thread comes by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Call {
    /// It is time.
    Tick,
    /// Room is needed.
    Now,
}

/// Bytes of the budget, to be held until they are allocated.
#[derive(Debug)]
pub(crate) struct Taken<'a> {
    budget: &'a Budget,
    bytes: u64,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        // Release: pairs with the Acquire in `settle`.
        self.budget.allocated.fetch_add(self.bytes, Ordering::Release);
    }
}

/// The budget does not have what was asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Spent {
    pub(crate) limit: u64,
    pub(crate) left: u64,
}

impl Budget {
    pub(crate) fn new(limit: Option<u64>, housekeeping: Option<Arc<Worker<Call>>>) -> Self {
        Self {
            limit,
            measured: AtomicU64::new(0),
            taken: AtomicU64::new(0),
            allocated: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_asked: AtomicBool::new(false),
            is_in_vain: AtomicBool::new(false),
            housekeeping,
        }
    }

    pub(crate) fn limit(&self) -> Option<u64> {
        self.limit
    }

    /// What is in use, as far as it is known.
    pub(crate) fn used(&self) -> u64 {
        // Relaxed, twice: as in `take`.
        self.measured.load(Ordering::Relaxed).wrapping_add(self.taken.load(Ordering::Relaxed))
    }

    /// There was no room for so many bytes.
    pub(crate) fn note_refused(&self, bytes: u64) {
        // Relaxed: a number for people.
        self.refused.store(bytes, Ordering::Relaxed);
    }

    /// The last bytes for which there was no room; 0 where there always was. There may be by now.
    pub(crate) fn refused(&self) -> u64 {
        // Relaxed: as above.
        self.refused.load(Ordering::Relaxed)
    }

    /// How much may be in use before old segments go: so there is room for what comes while they do.
    pub(crate) fn mark(limit: u64) -> u64 {
        limit - limit / 8
    }

    /// Returns whether `bytes` more can be used without reaching the point at which old segments are deleted.
    pub(crate) fn is_below_mark(&self, bytes: u64) -> bool {
        self.limit.is_none_or(|limit| self.used().saturating_add(bytes) <= Self::mark(limit))
    }

    /// Checks that a cluster may be asked to append `bytes`. Once housekeeping can free nothing more, a sixteenth of the
    /// budget is kept for batches that are already on their way.
    pub(crate) fn admit(&self, bytes: u64) -> Result<(), Spent> {
        let Some(limit) = self.limit else { return Ok(()) };
        let reserve = if self.pause().is_zero() { 0 } else { limit / 16 };
        let left = (limit - reserve).saturating_sub(self.used());
        if bytes <= left {
            return Ok(());
        }
        self.ask();
        self.note_refused(bytes + reserve);
        Err(Spent { limit, left })
    }

    /// Takes `bytes`, and may exceed the limit by `overdraft` for that.
    pub(crate) fn take(&self, bytes: u64, overdraft: u64) -> Result<Taken<'_>, Spent> {
        let Some(limit) = self.limit else { return Ok(Taken { budget: self, bytes: 0 }) };
        // Relaxed, here and below: a count orders nothing but itself, and is exact by being one.
        let measured = self.measured.load(Ordering::Relaxed);
        let before = measured.wrapping_add(self.taken.fetch_add(bytes, Ordering::Relaxed));
        if before.saturating_add(bytes) > Self::mark(limit) {
            self.ask();
        }
        if before.saturating_add(bytes) > limit.saturating_add(overdraft) {
            self.taken.fetch_sub(bytes, Ordering::Relaxed); // Relaxed: as above.
            self.note_refused(bytes);
            return Err(Spent { limit, left: limit.saturating_sub(before) });
        }
        Ok(Taken { budget: self, bytes })
    }

    /// Counts anew: what `measure` finds, and what was taken and may not have been there when it looked.
    pub(crate) fn settle(&self, measure: impl FnOnce() -> u64) -> u64 {
        // Acquire: pairs with the Release of who has allocated it: it is found.
        let allocated = self.allocated.load(Ordering::Acquire);
        let measured = measure().wrapping_sub(allocated);
        self.measured.store(measured, Ordering::Relaxed); // Relaxed: as in `take`.
        self.used()
    }

    /// Has the housekeeping come by, once for all who ask before it is [there](Self::answer).
    pub(crate) fn ask(&self) {
        // Relaxed: a request; one that is seen late is met by the next tick.
        if let Some(housekeeping) = &self.housekeeping
            && !self.is_asked.swap(true, Ordering::Relaxed)
        {
            let asked = match self.pause() {
                Duration::ZERO => housekeeping.submit(Call::Now),
                pause => housekeeping.submit_at(Deadline::after(pause), Call::Now),
            };
            if asked.is_err() {
                self.answer();
            }
        }
    }

    /// How long the housekeeping lets whoever asks wait. It asks itself, too, where it needs room for its own work: with
    /// nothing left to let go of it would never come to rest.
    pub(crate) fn pause(&self) -> Duration {
        // Relaxed: as in `ask`.
        if self.is_in_vain.load(Ordering::Relaxed) { Duration::from_secs(1) } else { Duration::ZERO }
    }

    /// The housekeeping has let go of what it may; whether that was in vain.
    pub(crate) fn note_pass(&self, is_in_vain: bool) {
        // Relaxed: as in `ask`.
        self.is_in_vain.store(is_in_vain, Ordering::Relaxed);
    }

    /// The housekeeping is there.
    pub(crate) fn answer(&self) {
        // Relaxed: as in `ask`.
        self.is_asked.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_taken_than_there_is_and_what_was_freed_is_seen_when_it_is_measured() {
        let budget = Budget::new(Some(800), None);
        let take = |bytes| budget.take(bytes, 0).map(drop);
        assert_eq!(budget.settle(|| 500), 500);
        assert_eq!(take(300), Ok(()));
        assert_eq!(take(1), Err(Spent { limit: 800, left: 0 }));
        assert_eq!(budget.settle(|| 100), 100);
        assert_eq!(take(700), Ok(()));
        assert_eq!(take(1), Err(Spent { limit: 800, left: 0 }));
        assert!(Budget::new(None, None).take(u64::MAX, 0).is_ok());
    }

    #[test]
    fn what_is_taken_and_not_yet_on_the_disk_counts_whoever_measures_meanwhile() {
        let budget = Budget::new(Some(800), None);
        let before = budget.take(300, 0).expect("there is room");
        let used = budget.settle(|| {
            drop(budget.take(200, 0));
            0
        });
        assert_eq!(used, 500);
        drop(before);
        assert_eq!(budget.settle(|| 500), 500);
    }
}
