//! How long a waiting thread spins and yields before it parks.

use std::time::Duration;

use crate::common::config::WaitStrategy;
use crate::platform::runtime_thread::assert_may_block;
use crate::platform::sync::plain::AtomicU32;
use crate::platform::sync::{IS_MODEL, Ordering, spin, yield_now};
use crate::platform::time::{Deadline, Stopwatch};

/// Adaptive policy for how long a waiter spins and yields before it parks.
#[derive(Clone, Debug)]
pub(crate) struct SpinBackoff {
    strategy: WaitStrategy,
    /// Number of spins for the next wait. It is halved when spinning fails, because the notifying thread is then
    /// probably waiting for this core.
    spins: u32,
    /// Number of waits that have spun in vain. It wraps around.
    failures: u8,
    /// Number of waits in a row that parked and outlasted `LONG_WAIT_NS`, among those that outlasted their spins.
    long_waits: u8,
}

impl SpinBackoff {
    /// Maximum number of spins before yielding, which takes about 4 µs.
    const SPINS_MAX: u32 = 100;
    const SPINS_MIN: u32 = 4;
    /// A wait spins in full again after so many failures. A few spins alone would never show that more of them are enough.
    const RETRY_INTERVAL: u8 = 64;
    /// Maximum number of times that a waiting thread yields to the scheduler before it parks. It parks earlier if
    /// `AWAKE_MAX` or its deadline passes.
    const YIELDS: u32 = 100;
    /// Maximum time that a waiting thread spends yielding to the scheduler before it parks. For comparison, a parked
    /// thread takes 33 to 40 µs to wake up.
    const AWAKE_MAX: Duration = Duration::from_micros(50);
    /// The length of a wait that yielding could not have shortened, with a wide margin for the wake-up.
    const LONG_WAIT_NS: u64 = 250_000;
    /// After this many long waits, events count as rare, and a thread parks without yielding. A few say little: with more
    /// threads than cores, a busy stream has one whenever a peer keeps the core.
    const LONG_WAITS: u8 = 4;

    #[inline]
    pub(crate) fn new(strategy: WaitStrategy) -> Self {
        // Nothing shows yet that the stream is busy, so one long wait is enough.
        Self { strategy, spins: Self::SPINS_MAX, failures: 0, long_waits: Self::LONG_WAITS - 1 }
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
    pub(crate) fn poll_spinning<R>(&mut self, interval: u32, mut ready: impl FnMut(bool) -> Option<R>) -> Option<R> {
        // The models test parking and waking. Spinning would only enlarge their state space.
        let mut left = if IS_MODEL { 0 } else { self.spins };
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

    /// Polls `ready` while it spins and yields, and then passes it to `sleep`. Returns `None` once the deadline has passed.
    pub(crate) fn wait<R, F: FnMut() -> Option<R>>(
        &mut self,
        deadline: Deadline,
        mut ready: F,
        sleep: impl FnOnce(F) -> Option<R>,
    ) -> Option<R> {
        deadline.left()?;
        assert_may_block();
        self.poll_spinning(1, |_| ready()).or_else(|| self.wait_after_spinning(deadline, ready, sleep))
    }

    /// Waits like [`wait`](Self::wait), for a caller that has already spun without success.
    pub(crate) fn wait_after_spinning<R, F: FnMut() -> Option<R>>(
        &mut self,
        deadline: Deadline,
        mut ready: F,
        sleep: impl FnOnce(F) -> Option<R>,
    ) -> Option<R> {
        deadline.left()?;
        let since = Stopwatch::start();
        if let Some(answer) = self.poll_after_spinning(deadline, &mut ready) {
            self.long_waits = 0;
            return Some(answer);
        }
        let answer = sleep(ready);
        let was_long = since.elapsed_ns() > Self::LONG_WAIT_NS;
        self.long_waits = if was_long { self.long_waits.saturating_add(1) } else { 0 };
        answer
    }

    /// Polls `ready` without parking. `BusySpin` and `Yield` poll until the deadline. `Park` polls for about as long as
    /// it would take to wake an idle core.
    fn poll_after_spinning<R>(&self, deadline: Deadline, ready: &mut impl FnMut() -> Option<R>) -> Option<R> {
        if IS_MODEL {
            return None;
        }
        match self.strategy {
            WaitStrategy::BusySpin => poll_until(deadline, ready, || spin(16)),
            WaitStrategy::Yield => poll_until(deadline, ready, yield_now),
            WaitStrategy::Park if self.long_waits >= Self::LONG_WAITS => None,
            WaitStrategy::Park => Self::poll_yielding(deadline, ready),
        }
    }

    fn poll_yielding<R>(deadline: Deadline, ready: &mut impl FnMut() -> Option<R>) -> Option<R> {
        let awake = Deadline::after(Self::AWAKE_MAX);
        for _ in 0..Self::YIELDS {
            yield_now();
            if let Some(answer) = ready() {
                return Some(answer);
            }
            if awake.left().is_none() || deadline.left().is_none() {
                break;
            }
        }
        None
    }
}

/// A backoff that learns from the waits of all threads that share a handle. Concurrent waits can overwrite what others have learnt.
pub(crate) struct SharedBackoff(AtomicU32);

impl SharedBackoff {
    pub(crate) fn with<R>(&self, wait: impl FnOnce(&mut SpinBackoff) -> R) -> R {
        let before = self.0.load(Ordering::Relaxed); // Relaxed: the backoff only affects speed.
        let [spins, failures, long_waits, _] = before.to_le_bytes();
        let mut backoff = SpinBackoff { strategy: WaitStrategy::Park, spins: spins.into(), failures, long_waits };
        let result = wait(&mut backoff);
        if Self::pack(&backoff) != before {
            self.0.store(Self::pack(&backoff), Ordering::Relaxed); // Relaxed: as above.
        }
        result
    }

    #[inline]
    fn pack(backoff: &SpinBackoff) -> u32 {
        // The cast cannot truncate: `SPINS_MAX` is small.
        u32::from_le_bytes([backoff.spins as u8, backoff.failures, backoff.long_waits, 0])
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
