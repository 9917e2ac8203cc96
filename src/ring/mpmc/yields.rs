//! When a spinning thread yields its core.
//!
//! If a queue has more threads than there are cores, a yield lets the other end move many values at once, whereas a parked thread
//! is woken for each. Beside an unrelated busy thread, though, a yield costs a whole time slice. An end therefore stops yielding
//! for thousands of waits once that has happened.

use crate::platform::sync::plain::AtomicU32;
use crate::platform::sync::{Ordering, yield_now};
use crate::platform::time::Stopwatch;

/// The spins between two chances to yield.
pub(super) const SPINS_PER_YIELD: u32 = 8;
/// The chances that a new end skips, so that a queue for a few replies never yields.
const FIRST_SKIPS: u32 = 1024;
/// The chances that are skipped after a yield that has found no other thread to run, and so has only delayed a reply.
const IDLE_SKIPS: u32 = 16;
/// The time within which such a yield returns.
const IDLE_NS: u64 = 1000;
const SKIPS_MAX: u32 = 60_000;
/// The time from which a yield has lost a time slice.
const SLICE_NS: u64 = 700_000;
/// The time for which a value can be passed by waking a thread.
const WAKE_NS: u64 = 10_000;
/// A chance is skipped for so many nanoseconds that a yield has taken for each value.
const NS_PER_SKIP: u64 = 8;

/// The number of chances to yield that an end still skips. All accesses are Relaxed, because it only affects speed.
pub(super) struct Yields(AtomicU32);

impl Default for Yields {
    #[inline]
    fn default() -> Self {
        Self(AtomicU32::new(FIRST_SKIPS))
    }
}

impl Yields {
    /// Yields unless that has recently been wasteful. `moved` returns the number of values that the other end has moved so far.
    pub(super) fn offer(&self, moved: impl Fn() -> u64) {
        let skips = self.0.load(Ordering::Relaxed); // Relaxed: see the type.
        if skips > 0 {
            return self.0.store(skips - 1, Ordering::Relaxed); // Relaxed: see the type.
        }
        let before = moved();
        let stopwatch = Stopwatch::start();
        yield_now();
        let skips = skips_after(stopwatch.elapsed_ns(), moved().saturating_sub(before));
        self.0.store(skips, Ordering::Relaxed); // Relaxed: see the type.
    }

    /// Skips the next chances. Call this if the other end waits in a way that does not give the core back.
    pub(super) fn postpone(&self) {
        // Relaxed (both): see the type.
        if self.0.load(Ordering::Relaxed) < SKIPS_MAX / 2 {
            self.0.store(SKIPS_MAX, Ordering::Relaxed);
        }
    }
}

/// Returns the chances to skip after a yield in which the other end has moved `values`.
fn skips_after(elapsed_ns: u64, values: u64) -> u32 {
    let ns_per_value = elapsed_ns / (values + 1);
    match elapsed_ns {
        ..IDLE_NS => IDLE_SKIPS,
        SLICE_NS.. if ns_per_value > WAKE_NS => (ns_per_value / NS_PER_SKIP).min(SKIPS_MAX.into()) as u32,
        _ => 0,
    }
}

#[cfg(all(test, not(loom), not(shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn time_slice_that_has_moved_few_values_stops_the_yields() {
        assert_eq!(skips_after(3_000_000, 1000), 0, "other senders have used the slice");
        assert!(skips_after(3_000_000, 60) > 5000, "values at 20,000/s have waited");
        assert_eq!(skips_after(1_400_000, 1), SKIPS_MAX, "a reply has waited");
    }
}
