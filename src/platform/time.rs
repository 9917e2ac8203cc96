//! Abstraction layer for time: the system clock, a manual clock for tests, and deadlines.

#![allow(clippy::disallowed_methods, reason = "this module wraps the system clock")]

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

#[cfg(feature = "queues")]
use crate::common::error::{Error, Result};
use crate::common::types::Timestamp;
use crate::platform::sync::plain::Mutex;

/// A source of timestamps: either the system clock, or a manual clock that tests control.
///
/// ```
/// use headwater::{Timestamp, time::Clock};
/// let clock = Clock::manual(Timestamp(1_000));
/// clock.advance(std::time::Duration::from_secs(2));
/// assert_eq!(clock.now(), Timestamp(3_000));
/// ```
#[derive(Clone, Debug, Default)]
pub struct Clock {
    source: Source,
    /// Set for the clock of a cluster node.
    correction: Option<Arc<Correction>>,
}

/// The largest difference between two clocks that agree, in milliseconds.
pub(crate) const CLOCK_TOLERANCE_MS: u64 = 30_000;

/// The time that a node uses while its own clock is wrong. Its atomics are relaxed, because they publish no other data.
#[derive(Debug)]
struct Correction {
    /// The time at which the uptime was zero, according to the cluster.
    origin: AtomicI64,
    /// Whether the node's own clock was ahead when `origin` was set. A clock that has only jumped ahead since may be right,
    /// because the uptime stands still while the machine is suspended.
    is_ahead: AtomicBool,
}

#[derive(Clone, Debug, Default)]
enum Source {
    #[default]
    System,
    Manual(Arc<Manual>),
}

/// The state of a manual clock. Times are in milliseconds.
#[derive(Debug)]
struct Manual {
    now: AtomicI64,
    /// The total milliseconds added by `Clock::advance`, which serve as the monotonic time for timeouts. `Clock::jump`
    /// does not change it.
    uptime: AtomicU64,
    /// Observers of `Clock::advance`. No callback runs and no other lock is taken while this lock is held.
    watchers: Mutex<Vec<Weak<dyn ClockObserver>>>,
}

/// An observer of a manual clock. A thread cannot sleep until a manual clock reaches some time, so timers need this
/// notification instead.
pub(crate) trait ClockObserver: fmt::Debug + Send + Sync {
    /// Handles an advance of the clock. Runs on the thread that called `Clock::advance`.
    fn on_advance(&self);
}

impl Clock {
    /// Returns the system clock. Its resolution is one kernel tick, 1 to 10 ms on Linux. Kafka's timestamps are whole
    /// milliseconds, and reading the coarse clock costs a quarter as much as reading the precise one.
    pub fn system() -> Self {
        Self::default()
    }

    /// Creates a clock that starts at `start` and moves only when you call [`advance`](Self::advance) or
    /// [`jump`](Self::jump).
    pub fn manual(start: Timestamp) -> Self {
        let source = Source::Manual(Arc::new(Manual {
            now: AtomicI64::new(start.0),
            uptime: AtomicU64::new(0),
            watchers: Mutex::default(),
        }));
        Self { source, correction: None }
    }

    /// Moves a manual clock and all its clones forward, at most to the largest timestamp. Does nothing to the system
    /// clock.
    ///
    /// Kafka clients whose group sessions expire as a result have been removed from their groups when this returns.
    pub fn advance(&self, by: Duration) {
        if let Source::Manual(clock) = &self.source {
            let by = u64::try_from(by.as_millis()).unwrap_or(u64::MAX);
            let later = |now: i64| Some(now.saturating_add_unsigned(by));
            // Relaxed (both): the time does not synchronize any other data.
            let _ = clock.now.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
            let _ = clock.uptime.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |it| Some(it.saturating_add(by)));
            let watchers: Vec<_> = {
                let mut watchers = clock.watchers.lock();
                watchers.retain(|watcher| watcher.strong_count() > 0);
                watchers.iter().filter_map(Weak::upgrade).collect()
            };
            watchers.iter().for_each(|watcher| watcher.on_advance());
        }
    }

    /// Returns whether this is a manual clock.
    #[cfg(feature = "broker")]
    pub(crate) fn is_manual(&self) -> bool {
        matches!(self.source, Source::Manual(_))
    }

    /// Registers an observer that is called whenever a manual clock advances, until the observer is dropped. Does
    /// nothing for the system clock.
    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
    pub(crate) fn watch(&self, watcher: Weak<dyn ClockObserver>) {
        if let Source::Manual(clock) = &self.source {
            clock.watchers.lock().push(watcher);
        }
    }

    /// Sets a manual clock and all its clones to an earlier or later time, as an operator or NTP may do to a system
    /// clock. Timeouts are not affected. Does nothing to the system clock.
    pub fn jump(&self, to: Timestamp) {
        if let Source::Manual(clock) = &self.source {
            // Relaxed: the time does not synchronize any other data.
            clock.now.store(to.0, Ordering::Relaxed);
        }
    }

    /// Returns the current time.
    #[inline]
    pub fn now(&self) -> Timestamp {
        let own = self.own_time();
        self.correction.as_ref().map_or(own, |correction| self.corrected(own, correction))
    }

    fn corrected(&self, own: Timestamp, correction: &Correction) -> Timestamp {
        // Relaxed (both): see `Correction`.
        let (origin, is_ahead) =
            (correction.origin.load(Ordering::Relaxed), correction.is_ahead.load(Ordering::Relaxed));
        let expected = Timestamp(origin.saturating_add(self.uptime_millis()));
        let is_wrong = own.0.abs_diff(expected.0) > CLOCK_TOLERANCE_MS && (own < expected || is_ahead);
        if is_wrong { expected } else { own }
    }

    fn uptime_millis(&self) -> i64 {
        i64::try_from(self.uptime().as_millis()).unwrap_or(i64::MAX)
    }

    /// Returns a clock with the same source that can be [corrected](Self::correct).
    #[cfg(feature = "broker")]
    pub(crate) fn correctable(self) -> Self {
        let correction = Correction { origin: AtomicI64::new(i64::MIN), is_ahead: AtomicBool::new(false) };
        Self { correction: Some(Arc::new(correction)), ..self }
    }

    /// Records that it is `time` now. [`now`](Self::now) continues from there while the source differs by more than the tolerance.
    #[cfg(feature = "listener")]
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn correct(&self, time: Timestamp) {
        let Some(correction) = &self.correction else { return };
        let is_ahead = self.own_time().0 > time.0.saturating_add_unsigned(CLOCK_TOLERANCE_MS);
        // Relaxed (both): see `Correction`.
        correction.origin.store(time.0.saturating_sub(self.uptime_millis()), Ordering::Relaxed);
        correction.is_ahead.store(is_ahead, Ordering::Relaxed);
    }

    /// Returns the time of the source, without a correction.
    #[inline]
    pub(crate) fn own_time(&self) -> Timestamp {
        match &self.source {
            Source::System => system_now(),
            // Relaxed: the time does not synchronize any other data.
            Source::Manual(clock) => Timestamp(clock.now.load(Ordering::Relaxed)),
        }
    }

    /// Returns the time that has elapsed since `time`, or zero if `time` is in the future.
    #[cfg(feature = "broker")]
    pub(crate) fn since(&self, time: Timestamp) -> Duration {
        Duration::from_millis(u64::try_from(self.now().0.saturating_sub(time.0)).unwrap_or(0))
    }

    /// Returns a monotonic time for measuring timeouts. Its origin is arbitrary, so only differences are meaningful.
    pub(crate) fn uptime(&self) -> Duration {
        static SINCE: LazyLock<Instant> = LazyLock::new(Instant::now);
        match &self.source {
            Source::System => SINCE.elapsed(),
            // Relaxed: the time does not synchronize any other data.
            Source::Manual(clock) => Duration::from_millis(clock.uptime.load(Ordering::Relaxed)),
        }
    }
}

// On 32-bit targets, the C library's seconds can overflow in 2038.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[inline]
fn system_now() -> Timestamp {
    let (seconds, nanoseconds) = crate::platform::system_clock::realtime_coarse();
    // The kernel keeps the time in 64 bits of nanoseconds, so this cannot overflow.
    Timestamp(seconds * 1_000 + i64::from(nanoseconds as u32 / 1_000_000))
}

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
fn system_now() -> Timestamp {
    std::time::SystemTime::now().into()
}

/// The longest timeout that is added to an instant without a check: 100 years.
#[cfg(feature = "queues")]
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Returns a timeout that the user has set, in a form that can be added to any instant: at least 1 ms, and capped at 100
/// years. Code that cannot use a [`Deadline`], because it runs on tokio's clock, gets its timeouts through this function.
///
/// # Errors
/// [`Error::InvalidConfig`] for a shorter timeout, within which nothing could succeed.
#[cfg(feature = "queues")]
pub(crate) fn usable_timeout(setting: &'static str, timeout: Duration) -> Result<Duration> {
    if timeout < Duration::from_millis(1) {
        let limit = "it must be at least 1 ms; use `Duration::MAX` for no limit".into();
        return Err(Error::InvalidConfig { setting, value: format!("{timeout:?}"), limit });
    }
    Ok(timeout.min(TIMEOUT_MAX))
}

/// The instant at which a wait times out. It uses real time, even if the broker has a manual clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Deadline(Option<Instant>);

/// A deadline that never expires is later than all others.
impl Ord for Deadline {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.0.is_none(), self.0).cmp(&(other.0.is_none(), other.0))
    }
}

impl PartialOrd for Deadline {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Deadline {
    /// Returns the deadline `timeout` from now. If that overflows `Instant`, the deadline never expires.
    pub(crate) fn after(timeout: Duration) -> Self {
        Self(Instant::now().checked_add(timeout))
    }

    pub(crate) fn at(instant: Instant) -> Self {
        Self(Some(instant))
    }

    /// Returns a deadline that never expires.
    pub(crate) fn never() -> Self {
        Self(None)
    }

    /// Returns the deadline `time` after this one.
    #[cfg(feature = "client")]
    pub(crate) fn later_by(self, time: Duration) -> Self {
        Self(self.0.and_then(|at| at.checked_add(time)))
    }

    /// Returns the earlier of two deadlines.
    #[cfg(feature = "broker")]
    pub(crate) fn earlier(self, other: Self) -> Self {
        self.min(other)
    }

    #[cfg(feature = "dashboard")]
    pub(crate) fn has_passed(self) -> bool {
        self.left().is_none()
    }

    /// Returns the remaining time: `None` once the deadline has passed, and `Duration::MAX` if it never expires.
    pub(crate) fn left(self) -> Option<Duration> {
        match self.0 {
            None => Some(Duration::MAX),
            Some(at) => at.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()),
        }
    }
}

/// Returns for how long the machine has been suspended or paused, from an arbitrary origin. An [`Instant`] does not count that time,
/// but the other hosts do, so every lease has to add it.
///
/// Only the wall clock shows the pause of a virtual machine. Setting that clock forward looks the same, which only ends a lease early.
#[cfg(feature = "client")]
pub(crate) fn time_suspended() -> Duration {
    static JUMPS: Mutex<Option<WallClockJumps>> = Mutex::new(None);

    let mut jumps = JUMPS.lock();
    let (before, wall, after) = (Instant::now(), std::time::SystemTime::now(), Instant::now());
    jumps.get_or_insert(WallClockJumps { instant: before, wall, sum: Duration::ZERO }).note(before..after, wall)
}

/// The sum of the steps by which the wall clock has gone ahead of [`Instant`].
#[cfg(feature = "client")]
struct WallClockJumps {
    /// The two clocks at the last step in either direction.
    instant: Instant,
    wall: std::time::SystemTime,
    sum: Duration,
}

#[cfg(feature = "client")]
impl WallClockJumps {
    /// Notes that the wall clock has shown `wall` at some time in `read`, and returns the sum.
    fn note(&mut self, read: std::ops::Range<Instant>, wall: std::time::SystemTime) -> Duration {
        /// Smaller differences are noise from reading two clocks.
        const STEP_MIN: Duration = Duration::from_millis(20);

        let expected = |instant: Instant| self.wall + instant.saturating_duration_since(self.instant);
        let forward = wall.duration_since(expected(read.end)).unwrap_or_default();
        let backward = expected(read.start).duration_since(wall).unwrap_or_default();
        if forward.max(backward) > STEP_MIN {
            *self =
                Self { instant: if forward.is_zero() { read.start } else { read.end }, wall, sum: self.sum + forward };
        }
        self.sum
    }
}

/// The age of a lease, including the [time](time_suspended) for which the machine was suspended. It starts at its creation.
#[cfg(feature = "client")]
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseAge(Instant);

#[cfg(feature = "client")]
impl Default for LeaseAge {
    fn default() -> Self {
        Self(Instant::now() + time_suspended())
    }
}

#[cfg(feature = "client")]
impl LeaseAge {
    pub(crate) fn elapsed(self) -> Duration {
        Self::default().0.saturating_duration_since(self.0)
    }
}

/// A timer that measures the real time elapsed since it was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn elapsed_ns(self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

#[cfg(all(test, feature = "client"))]
mod tests {
    use super::*;

    #[test]
    fn pause_counts_also_after_the_wall_clock_was_set_back() {
        let (instant, wall, seconds) = (Instant::now(), std::time::SystemTime::now(), Duration::from_secs);
        let mut jumps = WallClockJumps { instant, wall, sum: Duration::ZERO };
        let mut note = |read: std::ops::Range<u64>, shown| {
            jumps.note(instant + seconds(read.start)..instant + seconds(read.end), wall + seconds(shown)).as_secs()
        };
        assert_eq!(note(100..100, 100), 0);
        assert_eq!(note(110..120, 111), 0, "the thread was preempted between the clocks");
        assert_eq!(note(130..130, 170), 40);
        assert_eq!(note(140..140, 10), 40);
        assert_eq!(note(150..150, 25), 45);
    }
}
