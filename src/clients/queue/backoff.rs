//! How long a job rests before it is delivered again.

use std::time::Duration;

/// A hundred years: far from where sums of times end.
const LONGEST: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The delay before a job's next delivery, by how often it was delivered.
///
/// ```
/// use headwater::Backoff;
/// use std::time::Duration;
/// let backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(60)); // 1, 2, 4 … 60 s, less a fifth at most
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
    /// `first` before the second delivery, twice as long before each further one, never longer than `max`; less a
    /// random part of up to 20 %, so that jobs which failed together do not come back together.
    pub const fn exponential(first: Duration, max: Duration) -> Self {
        Self { first, max, jitter_percent: 20 }
    }

    /// Always the same.
    pub const fn fixed(delay: Duration) -> Self {
        Self { first: delay, max: delay, jitter_percent: 0 }
    }

    /// The random part that a delay is shortened by, in percent of it at most. More than 100 counts as 100.
    pub const fn jitter(self, percent: u8) -> Self {
        Self { jitter_percent: if percent > 100 { 100 } else { percent }, ..self }
    }

    /// The delay behind a job's delivery with this number, from 1.
    pub(crate) fn delay(&self, delivery: u32, random: u64) -> Duration {
        let doublings = delivery.saturating_sub(1).min(63);
        let factor = 1_u32.checked_shl(doublings).unwrap_or(u32::MAX);
        let whole = self.first.saturating_mul(factor).min(self.max).min(LONGEST);
        let shortest = whole.mul_f64(f64::from(100 - self.jitter_percent) / 100.0);
        // The lowest 53 bits of it are what an f64 can say.
        let part = (random >> 11) as f64 / (1_u64 << 53) as f64;
        shortest + (whole - shortest).mul_f64(part)
    }
}

/// From 1 s to 5 min.
impl Default for Backoff {
    fn default() -> Self {
        Self::exponential(Duration::from_secs(1), Duration::from_secs(300))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_longest_and_jitter_only_shortens_them() {
        let second = Duration::from_secs(1);
        let plain = Backoff::exponential(second, 60 * second).jitter(0);
        for (delivery, seconds) in [(0, 1), (1, 1), (2, 2), (3, 4), (6, 32), (7, 60), (64, 60), (u32::MAX, 60)] {
            assert_eq!(plain.delay(delivery, u64::MAX), seconds * second, "behind delivery {delivery}");
        }
        let jittered = plain.jitter(50);
        assert_eq!(jittered.delay(3, 0), 2 * second);
        assert!(jittered.delay(3, u64::MAX / 2) > Duration::from_millis(2900));
        assert!(jittered.delay(3, u64::MAX) <= 4 * second);
        let longest = Backoff::exponential(Duration::MAX, Duration::MAX).jitter(0);
        assert_eq!(longest.delay(9, 0), LONGEST);
    }
}
