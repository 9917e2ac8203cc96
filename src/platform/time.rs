//! The one door to time: a clock that runs by itself or is moved by hand, and deadlines.

#![allow(clippy::disallowed_methods, reason = "the door to the clock")]

use std::fmt;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use crate::common::types::Timestamp;
use crate::platform::sync::plain::Mutex;

/// Where timestamps come from.
///
/// ```
/// use headwater::{Timestamp, time::Clock};
/// let clock = Clock::manual(Timestamp(1_000));
/// clock.advance(std::time::Duration::from_secs(2));
/// assert_eq!(clock.now(), Timestamp(3_000));
/// ```
#[derive(Clone, Debug, Default)]
pub struct Clock(Source);

#[derive(Clone, Debug, Default)]
enum Source {
    #[default]
    System,
    Manual(Arc<Manual>),
}

/// A clock that stands still, in milliseconds.
#[derive(Debug)]
struct Manual {
    now: AtomicI64,
    /// What it was moved forward: no jump changes it.
    uptime: AtomicU64,
    /// Nothing else is done while it is locked.
    watchers: Mutex<Vec<Weak<dyn Watcher>>>,
}

/// Who wants to hear that a clock was moved by hand: nobody can sleep until a time that comes by itself for others.
pub(crate) trait Watcher: fmt::Debug + Send + Sync {
    /// The clock was moved forward, by the thread that calls.
    fn moved(&self);
}

impl Clock {
    /// The system's clock, to the resolution of its tick (1 to 10 ms on Linux): Kafka's timestamps are whole
    /// milliseconds, and the coarse clock costs a quarter of the fine one.
    pub fn system() -> Self {
        Self(Source::System)
    }

    /// A clock that stands still until it is moved.
    pub fn manual(start: Timestamp) -> Self {
        Self(Source::Manual(Arc::new(Manual {
            now: AtomicI64::new(start.0),
            uptime: AtomicU64::new(0),
            watchers: Mutex::default(),
        })))
    }

    /// Moves a manual clock, and all its clones, forward. Does nothing to the system's. Clients at a Kafka port whose
    /// session has ended by that are no members any more when this returns.
    pub fn advance(&self, by: Duration) {
        if let Source::Manual(clock) = &self.0 {
            // Relaxed, twice: a time orders nothing but itself.
            clock.now.fetch_add(i64::try_from(by.as_millis()).unwrap_or(i64::MAX), Ordering::Relaxed);
            clock.uptime.fetch_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
            let watchers: Vec<_> = {
                let mut watchers = clock.watchers.lock();
                watchers.retain(|watcher| watcher.strong_count() > 0);
                watchers.iter().filter_map(Weak::upgrade).collect()
            };
            watchers.iter().for_each(|watcher| watcher.moved());
        }
    }

    /// Whether it stands still until it is moved.
    pub(crate) fn is_manual(&self) -> bool {
        matches!(self.0, Source::Manual(_))
    }

    /// Has somebody hear whenever a manual clock is moved forward, for as long as it is there.
    pub(crate) fn watch(&self, watcher: Weak<dyn Watcher>) {
        if let Source::Manual(clock) = &self.0 {
            clock.watchers.lock().push(watcher);
        }
    }

    /// Has a manual clock, and all its clones, jump to a time, forward or back, as an operator or a time server may
    /// have a system's. Timeouts do not take notice of it. Does nothing to the system's.
    pub fn jump(&self, to: Timestamp) {
        if let Source::Manual(clock) = &self.0 {
            // Relaxed: as in `advance`.
            clock.now.store(to.0, Ordering::Relaxed);
        }
    }

    /// The time now.
    pub fn now(&self) -> Timestamp {
        match &self.0 {
            Source::System => system_now(),
            // Relaxed: as in `advance`.
            Source::Manual(clock) => Timestamp(clock.now.load(Ordering::Relaxed)),
        }
    }

    /// How long ago `time` was; nothing where it is yet to come.
    pub(crate) fn since(&self, time: Timestamp) -> Duration {
        Duration::from_millis(u64::try_from(self.now().0.saturating_sub(time.0)).unwrap_or(0))
    }

    /// Time that only goes forward, for timeouts: since some moment before the first call.
    pub(crate) fn uptime(&self) -> Duration {
        static SINCE: LazyLock<Instant> = LazyLock::new(Instant::now);
        match &self.0 {
            Source::System => SINCE.elapsed(),
            // Relaxed: as in `advance`.
            Source::Manual(clock) => Duration::from_millis(clock.uptime.load(Ordering::Relaxed)),
        }
    }
}

#[cfg(target_os = "linux")]
fn system_now() -> Timestamp {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    Timestamp(now.tv_sec.saturating_mul(1_000).saturating_add(now.tv_nsec / 1_000_000))
}

#[cfg(not(target_os = "linux"))]
fn system_now() -> Timestamp {
    std::time::SystemTime::now().into()
}

/// The point at which somebody stops waiting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Deadline(Option<Instant>);

impl Deadline {
    /// `timeout` from now; never, where that is beyond what the platform can count.
    pub(crate) fn after(timeout: Duration) -> Self {
        Self(Instant::now().checked_add(timeout))
    }

    /// No end to the waiting.
    pub(crate) fn never() -> Self {
        Self(None)
    }

    /// The one that comes first.
    pub(crate) fn earlier(self, other: Self) -> Self {
        match (self.0, other.0) {
            (Some(one), Some(two)) => Self(Some(one.min(two))),
            (one, two) => Self(one.or(two)),
        }
    }

    /// What is left; `None` once it has passed, `Duration::MAX` for never.
    pub(crate) fn left(self) -> Option<Duration> {
        match self.0 {
            None => Some(Duration::MAX),
            Some(at) => at.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()),
        }
    }
}

/// How long something has taken.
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
