//! Kafka's `group.initial.rebalance.delay.ms`: the first rebalance of an empty group waits for more members.

use std::time::Duration;

/// A wait that is extended by one more period whenever a member has joined during the last one, up to the first member's
/// rebalance timeout in total.
#[derive(Debug)]
pub(super) struct InitialDelay {
    period: Duration,
    /// The end of the current period.
    ends: Duration,
    /// The latest end of any extension.
    limit: Duration,
    has_new_member: bool,
}

impl InitialDelay {
    /// Starts the wait. Returns `None` if the delay is zero.
    pub(super) fn start(now: Duration, period: Duration, rebalance_timeout: Duration) -> Option<Self> {
        let (ends, limit) = (now.saturating_add(period), now.saturating_add(rebalance_timeout));
        (!period.is_zero()).then_some(Self { period, ends, limit, has_new_member: false })
    }

    /// Records that another member has joined.
    pub(super) fn add_member(&mut self) {
        self.has_new_member = true;
    }

    /// Returns whether the wait is over, after extending it if that is due.
    pub(super) fn is_over(&mut self, now: Duration) -> bool {
        if now >= self.ends && std::mem::take(&mut self.has_new_member) {
            self.ends = self.ends.saturating_add(self.period).min(self.limit);
        }
        now >= self.ends
    }
}
