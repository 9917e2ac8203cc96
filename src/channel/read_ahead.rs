//! Decides how many values a channel leases before its receivers ask for them.
//!
//! The number grows only while values are acked quickly, so a slow receiver keeps no work from another process.

use std::time::Duration;

/// The time in which the receivers should get through a lease.
const WORK_TIME: Duration = Duration::from_millis(50);
/// The time after which the values that no receiver has asked for return to the queue.
pub(super) const UNREAD_TIME_MAX: Duration = Duration::from_millis(100);
/// The values that are leased ahead for each one that was acked since the last lease.
const GROWTH: usize = 8;
/// Receivers that collect values lease one ahead for every so many that they hold.
const HELD_PER_VALUE: usize = 16;

/// The most values that are leased ahead in the broker's process, where they should stay in the processor's cache.
pub(super) const LOCAL_MAX: usize = 1024;
/// The same in another process, where each lease takes a round trip.
pub(super) const REMOTE_MAX: usize = 8192;

/// The numbers of values that a channel has dealt with since it was opened. They wrap around.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) handed_out: usize,
    pub(super) acked: usize,
}

pub(super) struct ReadAhead {
    max: usize,
    /// Whether values that are only held count too. With a delivery limit they must not, because a crash counts only against the
    /// values that were asked for.
    counts_held: bool,
    /// The totals when the last lease was asked for, and the uptime at which it arrived.
    totals: Totals,
    leased_at: Duration,
}

impl ReadAhead {
    pub(super) fn new(max: usize, counts_held: bool) -> Self {
        Self { max, counts_held, totals: Totals::default(), leased_at: Duration::ZERO }
    }

    pub(super) fn leased_at(&self) -> Duration {
        self.leased_at
    }

    pub(super) fn note_lease(&mut self, now: Duration) {
        self.leased_at = now;
    }

    /// Returns how many values to lease at the uptime `now`, beyond a batch of `batch_len`. That is a number of whole batches.
    pub(super) fn next(&mut self, batch_len: usize, totals: Totals, held: usize, now: Duration) -> usize {
        let before = std::mem::replace(&mut self.totals, totals);
        let acked = totals.acked.wrapping_sub(before.acked);
        let earned = acked.saturating_mul(GROWTH) + if self.counts_held { held / HELD_PER_VALUE } else { 0 };
        let handed_out = totals.handed_out.wrapping_sub(before.handed_out) as u128;
        let in_time = handed_out * WORK_TIME.as_nanos() / now.saturating_sub(self.leased_at).as_nanos().max(1);
        let ahead = earned.min(self.max).min(usize::try_from(in_time).unwrap_or(usize::MAX).saturating_sub(batch_len));
        ahead - ahead % batch_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sizes of the first leases of a receiver that needs `time` for each value.
    fn leases(time: Duration, acks: bool) -> Vec<usize> {
        let mut read_ahead = ReadAhead::new(LOCAL_MAX, false);
        let (mut totals, mut now) = (Totals::default(), Duration::ZERO);
        let mut lease = || {
            let len = 1 + read_ahead.next(1, totals, totals.handed_out - totals.acked, now);
            read_ahead.note_lease(now);
            now += time * len as u32;
            totals.handed_out += len;
            totals.acked += if acks { len } else { 0 };
            len
        };
        (0..6).map(|_| lease()).collect()
    }

    #[test]
    fn lease_grows_only_while_values_are_acked_quickly() {
        assert_eq!(leases(Duration::from_micros(1), true), [1, 9, 73, 585, 1025, 1025]);
        assert_eq!(leases(Duration::from_millis(5), true), [1, 9, 10, 10, 10, 10]);
        assert_eq!(leases(Duration::from_millis(30), true), [1; 6]);
        assert_eq!(leases(Duration::from_micros(1), false), [1; 6]);
    }
}
