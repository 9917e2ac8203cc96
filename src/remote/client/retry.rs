//! The pauses between the attempts of a request, and the point at which a caller gives up.

use std::fmt;
use std::time::Duration;

use crate::common::error::Error;
use crate::platform::time::Deadline;
use crate::wire::native::intern::TextPool;

const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Returns the pause before the next attempt, after `failures` consecutive ones have failed.
pub(crate) fn backoff(failures: u32) -> Duration {
    BACKOFF_MAX.min(BACKOFF_MIN * (1 << failures.saturating_sub(1).min(8)))
}

/// A series of failed attempts.
#[derive(Debug)]
pub struct Retry {
    limit: Limit,
    failures: u32,
}

#[derive(Clone, Copy, Debug)]
enum Limit {
    /// The time from the first failure on.
    Time(Duration),
    Deadline(Deadline),
    #[cfg(feature = "kafka")]
    Retries(u32),
}

/// The reason why no further attempt follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryEnd {
    /// The limit is reached.
    Exhausted,
    /// The pause was interrupted.
    Stopped,
}

impl Retry {
    /// Allows retries for `time` after the first failure.
    pub fn within(time: Duration) -> Self {
        Self { limit: Limit::Time(time), failures: 0 }
    }

    pub(crate) fn until(deadline: Deadline) -> Self {
        Self { limit: Limit::Deadline(deadline), failures: 0 }
    }

    #[cfg(feature = "kafka")]
    pub(crate) fn times(retries: u32) -> Self {
        Self { limit: Limit::Retries(retries), failures: 0 }
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Counts a failure, and waits for the next attempt with `pause`, which returns `false` to stop.
    ///
    /// # Errors
    /// [`RetryEnd`], if the caller must give up.
    pub fn back_off(&mut self, pause: impl FnOnce(Duration) -> bool) -> Result<(), RetryEnd> {
        let deadline = match self.limit {
            Limit::Time(time) => Deadline::after(time),
            Limit::Deadline(deadline) => deadline,
            #[cfg(feature = "kafka")]
            Limit::Retries(retries) if self.failures >= retries => return Err(RetryEnd::Exhausted),
            #[cfg(feature = "kafka")]
            Limit::Retries(_) => Deadline::never(),
        };
        if let Limit::Time(_) = self.limit {
            self.limit = Limit::Deadline(deadline);
        }
        self.failures += 1;
        if !pause(backoff(self.failures).min(deadline.left().unwrap_or_default())) {
            return Err(RetryEnd::Stopped);
        }
        deadline.left().map(drop).ok_or(RetryEnd::Exhausted)
    }
}

/// Returns the error for an operation whose retries have failed for the time `after`, the last one with `cause`.
pub(crate) fn timed_out(what: &'static str, after: Duration, cause: &dyn fmt::Display) -> Error {
    // Causes name addresses and partitions, so they can fill a pool. The errors of a broker must not share it.
    static CAUSES: TextPool = TextPool::new();
    let way_out = CAUSES.intern(&format!("the last attempt failed: {cause}"));
    Error::Timeout { what, after, way_out: way_out.unwrap_or("check that the broker is running and can be reached") }
}
