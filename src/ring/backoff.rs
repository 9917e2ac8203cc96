//! How long a waiting thread spins before it parks.
//!
//! It does not yield in between. Beside a busy thread, each yield costs a whole time slice, whereas the scheduler runs a thread that
//! is woken at once.

use crate::common::config::WaitStrategy;
use crate::platform::runtime_thread::assert_may_block;
use crate::platform::sync::plain::AtomicU32;
use crate::platform::sync::{IS_MODEL, Ordering, spin, stop_branching_in_models, yield_now};
use crate::platform::time::Deadline;

/// Adaptive policy for how long a waiter spins before it parks.
#[derive(Clone, Debug)]
pub(crate) struct SpinBackoff {
    strategy: WaitStrategy,
    /// Number of spins for the next wait. It is halved when spinning fails, because the notifying thread is then
    /// probably waiting for this core.
    spins: u32,
    /// Number of waits that have spun in vain. It wraps around.
    failures: u8,
}

impl SpinBackoff {
    /// Maximum number of spins before parking, which takes about 10 µs. It outlasts a peer that lingers, because two threads that
    /// answer each other go on parking for long once one of them has.
    const SPINS_MAX: u32 = 255;
    /// Maximum number of spins of a caller that may pass over the values that are ready, to get more at once.
    #[cfg(feature = "broker")]
    const GATHERING_SPINS_MAX: u32 = 100;
    const SPINS_MIN: u32 = 4;
    /// A wait spins in full again after so many failures. A few spins alone would never show that more of them are enough.
    const RETRY_INTERVAL: u8 = 64;

    #[inline]
    pub(crate) fn new(strategy: WaitStrategy) -> Self {
        Self { strategy, spins: Self::SPINS_MAX, failures: 0 }
    }

    /// Returns whether the strategy allows giving the core to another thread.
    #[inline]
    #[cfg(feature = "broker")]
    pub(crate) fn may_yield(&self) -> bool {
        !IS_MODEL && self.strategy != WaitStrategy::BusySpin
    }

    /// Spins `count` times, or less if spinning has recently been in vain.
    #[inline]
    #[cfg(feature = "broker")]
    pub(crate) fn delay(&self, count: u32) {
        spin(count.min(self.spins));
    }

    /// Spins at most `spins` times, and polls `ready` after every `interval` spins. The argument of `ready` says whether
    /// the poll is the last. Doubles `spins` for the next wait if `ready` returned a value, and halves it otherwise.
    #[cfg(feature = "broker")]
    pub(crate) fn poll_spinning<R>(&mut self, interval: u32, ready: impl FnMut(bool) -> Option<R>) -> Option<R> {
        self.spin_for(self.spins.min(Self::GATHERING_SPINS_MAX), interval, ready)
    }

    /// Polls `ready` while it spins for a task, which is cheaper to suspend than a thread. It spins a fifth as
    /// long, and not at all while spinning is in vain, as it always is if one thread runs both ends.
    pub(super) fn poll_in_task<R>(&mut self, mut ready: impl FnMut() -> Option<R>) -> Option<R> {
        self.spin_for((self.spins - Self::SPINS_MIN) / 5, 2, |_| ready())
    }

    fn spin_for<R>(&mut self, spins: u32, interval: u32, mut ready: impl FnMut(bool) -> Option<R>) -> Option<R> {
        // The models test parking and waking. Spinning would only enlarge their state space.
        let mut left = if IS_MODEL { 0 } else { spins };
        while left > 0 {
            let step = interval.min(left);
            spin(step);
            left -= step;
            if let Some(answer) = ready(left == 0) {
                self.spins = (self.spins * 2).min(Self::SPINS_MAX);
                return Some(answer);
            }
        }
        self.failures = self.failures.wrapping_add(1);
        let tries_again = self.failures.is_multiple_of(Self::RETRY_INTERVAL);
        self.spins = if tries_again { Self::SPINS_MAX } else { (self.spins / 2).max(Self::SPINS_MIN) };
        None
    }

    /// Polls `ready` while it spins, and then passes it to `sleep`. Returns `None` once the deadline has passed.
    pub(crate) fn wait<R, F: FnMut() -> Option<R>>(
        &mut self,
        deadline: Deadline,
        mut ready: F,
        sleep: impl FnOnce(F) -> Option<R>,
    ) -> Option<R> {
        deadline.left()?;
        assert_may_block();
        self.spin_for(self.spins, 1, |_| ready()).or_else(|| self.wait_after_spinning(deadline, ready, sleep))
    }

    /// Waits like [`wait`](Self::wait), for a caller that has already spun without success.
    pub(crate) fn wait_after_spinning<R, F: FnMut() -> Option<R>>(
        &self,
        deadline: Deadline,
        mut ready: F,
        sleep: impl FnOnce(F) -> Option<R>,
    ) -> Option<R> {
        deadline.left()?;
        let polled = match self.strategy {
            _ if IS_MODEL => None,
            WaitStrategy::BusySpin => poll_until(deadline, &mut ready, || spin(16)),
            WaitStrategy::Yield => poll_until(deadline, &mut ready, yield_now),
            WaitStrategy::Park => None,
        };
        polled.or_else(|| sleep(ready))
    }
}

/// A backoff that learns from the waits of all threads that share a handle. Concurrent waits can overwrite what others have learnt.
pub(crate) struct SharedBackoff(AtomicU32);

impl SharedBackoff {
    pub(crate) fn with<R>(&self, wait: impl FnOnce(&mut SpinBackoff) -> R) -> R {
        let before = self.0.load(Ordering::Relaxed); // Relaxed: the backoff only affects speed.
        let [spins, failures, ..] = before.to_le_bytes();
        let mut backoff = SpinBackoff { strategy: WaitStrategy::Park, spins: spins.into(), failures };
        let result = wait(&mut backoff);
        if Self::pack(&backoff) != before {
            self.0.store(Self::pack(&backoff), Ordering::Relaxed); // Relaxed: as above.
        }
        result
    }

    #[inline]
    fn pack(backoff: &SpinBackoff) -> u32 {
        // The cast cannot truncate: `SPINS_MAX` is small.
        u32::from_le_bytes([backoff.spins as u8, backoff.failures, 0, 0])
    }
}

impl Default for SharedBackoff {
    #[inline]
    fn default() -> Self {
        Self(AtomicU32::new(Self::pack(&SpinBackoff::new(WaitStrategy::Park))))
    }
}

/// Alternates between `pass_time` and `ready` until `ready` returns `Some` or the deadline passes.
fn poll_until<R>(deadline: Deadline, ready: &mut impl FnMut() -> Option<R>, mut pass_time: impl FnMut()) -> Option<R> {
    loop {
        pass_time();
        if let Some(answer) = ready() {
            return Some(answer);
        }
        deadline.left()?;
    }
}

/// The wait for another caller that is inside its slot of a ring, and so only a few instructions from leaving it.
#[derive(Default)]
pub(super) struct SlotWait {
    spins: u32,
}

impl SlotWait {
    /// The spins after which the other caller counts as preempted.
    const SPINS: u32 = 64;

    /// Spins at first. If the other caller takes longer, it has probably lost its core, and is offered this one.
    #[cold]
    pub(super) fn pause(&mut self) {
        self.pause_for(1);
    }

    /// Pauses like [`pause`](Self::pause), for as long as `spins` calls of that.
    pub(super) fn pause_for(&mut self, spins: u32) {
        let has_spun = self.spins >= Self::SPINS;
        self.spins = self.spins.saturating_add(if IS_MODEL { Self::SPINS / 2 } else { spins });
        if has_spun {
            stop_branching_in_models();
        }
        if has_spun || IS_MODEL { yield_now() } else { spin(spins) }
    }
}
