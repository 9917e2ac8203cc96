//! Retry backoff: the delay before a job is redelivered.

use std::time::Duration;

/// Cap on any delay: 100 years, so that adding a delay to a time cannot overflow.
const LONGEST: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The delay before a job is redelivered, as a function of its delivery count.
///
/// ```
/// use headwater::Backoff;
/// use std::time::Duration;
/// let backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(60)); // 1, 2, 4 … 60 s, minus up to 20%
/// assert_eq!(backoff.jitter(0), Backoff::exponential(Duration::from_secs(1), Duration::from_secs(60)).jitter(0));
/// assert_ne!(backoff, Backoff::fixed(Duration::from_secs(1)));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    jitter_percent: u8,
}

impl Backoff {
    /// The default of a channel, and of a queue without a delivery limit. There, longer delays would keep no job alive.
    pub(crate) const BRIEF: Self = Self::exponential(Duration::from_secs(1), Duration::from_secs(300));

    /// Creates a backoff that waits `first` before the second delivery, and doubles the delay for each further
    /// delivery, up to `max`. Each delay is shortened by a random jitter of up to 20%, so that jobs that failed
    /// together are not retried together.
    pub const fn exponential(first: Duration, max: Duration) -> Self {
        Self { first, max, jitter_percent: 20 }
    }

    /// Creates a backoff that always waits `delay`, without jitter.
    pub const fn fixed(delay: Duration) -> Self {
        Self { first: delay, max: delay, jitter_percent: 0 }
    }

    /// Sets the jitter: the maximum percentage by which each delay is randomly shortened. Values above 100 count as
    /// 100.
    pub const fn jitter(self, percent: u8) -> Self {
        Self { jitter_percent: if percent > 100 { 100 } else { percent }, ..self }
    }

    /// Returns the first delay, the longest delay and the jitter.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn parts(&self) -> (Duration, Duration, u8) {
        (self.first, self.max, self.jitter_percent)
    }

    /// Returns how long a job waits for redelivery after its delivery number `delivery`, counted from 1, has failed.
    /// `random` is a random number that determines the jitter.
    pub(crate) fn delay(&self, delivery: u32, random: u64) -> Duration {
        let doublings = delivery.saturating_sub(1).min(63);
        let factor = 1_u32.checked_shl(doublings).unwrap_or(u32::MAX);
        let whole = self.first.saturating_mul(factor).min(self.max).min(LONGEST);
        let shortest = whole.mul_f64(f64::from(100 - self.jitter_percent) / 100.0);
        // Use the top 53 bits, which is the precision of an f64.
        let part = (random >> 11) as f64 / (1_u64 << 53) as f64;
        shortest + (whole - shortest).mul_f64(part)
    }
}

/// Exponential backoff from 1 second to 1 hour.
impl Default for Backoff {
    fn default() -> Self {
        Self::exponential(Duration::from_secs(1), Duration::from_secs(3600))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_max_and_jitter_only_shortens() {
        let second = Duration::from_secs(1);
        let plain = Backoff::exponential(second, 60 * second).jitter(0);
        for (delivery, seconds) in [(0, 1), (1, 1), (2, 2), (3, 4), (6, 32), (7, 60), (64, 60), (u32::MAX, 60)] {
            assert_eq!(plain.delay(delivery, u64::MAX), seconds * second, "after delivery {delivery}");
        }
        let jittered = plain.jitter(50);
        assert_eq!(jittered.delay(3, 0), 2 * second);
        assert!(jittered.delay(3, u64::MAX / 2) > Duration::from_millis(2900));
        assert!(jittered.delay(3, u64::MAX) <= 4 * second);
        let longest = Backoff::exponential(Duration::MAX, Duration::MAX).jitter(0);
        assert_eq!(longest.delay(9, 0), LONGEST);
    }
}
