//! Kafka's `group.initial.rebalance.delay.ms`: the first rebalance of an empty group waits for more members.

use std::time::Duration;

/// The delay before the first rebalance of an empty group, which gives more members time to join.
///
/// The delay lasts one period of `group.initial.rebalance.delay.ms`. If a member joins during a period, another period
/// follows. Extensions stop at the first member's rebalance timeout.
#[derive(Debug)]
pub(super) struct InitialDelay {
    period: Duration,
    /// The time at which the group's first rebalance stops waiting for more members, unless another member joins before
    /// then.
    ends: Duration,
    /// The latest time to which joining members can postpone the group's first rebalance.
    limit: Duration,
    has_new_member: bool,
}

impl InitialDelay {
    /// Starts delaying an empty group's first rebalance by `period`. Members that join can extend the delay up to
    /// `rebalance_timeout`. Returns `None` if the delay is zero.
    pub(super) fn start(now: Duration, period: Duration, rebalance_timeout: Duration) -> Option<Self> {
        let (ends, limit) = (now.saturating_add(period), now.saturating_add(rebalance_timeout));
        (!period.is_zero()).then_some(Self { period, ends, limit, has_new_member: false })
    }

    /// Records that another member has joined the group, which extends the delay before its first rebalance.
    pub(super) fn add_member(&mut self) {
        self.has_new_member = true;
    }

    /// Returns whether the group's first rebalance may stop waiting for more members. If a member joined during the
    /// waiting period that just ended, the delay is first extended by another period.
    pub(super) fn is_over(&mut self, now: Duration) -> bool {
        if now >= self.ends && std::mem::take(&mut self.has_new_member) {
            self.ends = self.ends.saturating_add(self.period).min(self.limit);
        }
        now >= self.ends
    }
}
