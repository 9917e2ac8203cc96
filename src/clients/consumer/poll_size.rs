//! The size of a poll for a consumer whose user has set no limit.
//!
//! Each commit waits for an fsync, which takes as long as reading thousands of records. Polls therefore grow while the
//! application commits each batch and comes back quickly. Any other application keeps getting small batches.

use std::time::Duration;

use crate::broker::partition::atomic_batch::LOCAL_ATOMIC_BYTES_MAX;
use crate::clients::reader::Limits;
use crate::clients::reader::runs::EXCESS_BYTES_MAX;
use crate::platform::time::Clock;

/// The limits of the largest poll.
const LIMITS_MAX: Limits = Limits { records: 64_000, bytes: 8 << 20 };
// Its records fit into an atomic batch, even with a last batch beyond the limit, and with longer deltas.
const _: () = assert!(LIMITS_MAX.bytes + EXCESS_BYTES_MAX + 16 * LIMITS_MAX.records <= LOCAL_ATOMIC_BYTES_MAX);
/// The factor by which a poll can be larger than the previous one.
const GROWTH_MAX: f64 = 4.0;
/// The time that the application should need for a grown batch and its commit.
const TARGET: Duration = Duration::from_millis(100);
/// The target is at most one in this many parts of `max_poll_interval`.
const INTERVAL_SHARE: u32 = 10;

/// What determines the size of a consumer's next poll.
#[derive(Debug)]
pub(super) struct PollSize {
    clock: Clock,
    target: Duration,
    /// The size of the last batch, and the uptime at which it was fetched. `None` if it was too small to matter.
    last: Option<(Limits, Duration)>,
    /// Whether the application has committed the last batch.
    is_committed: bool,
}

impl PollSize {
    pub(super) fn new(clock: Clock, max_poll_interval: Duration) -> Self {
        Self { clock, target: TARGET.min(max_poll_interval / INTERVAL_SHARE), last: None, is_committed: false }
    }

    /// Records that a fetch has found a batch of this `size`, which may be empty.
    pub(super) fn record_fetch(&mut self, size: Limits) {
        let can_grow = size.records as f64 * GROWTH_MAX > Limits::DEFAULT.records as f64;
        self.last = can_grow.then(|| (size, self.clock.uptime()));
        self.is_committed = false;
    }

    pub(super) fn record_commit(&mut self) {
        self.is_committed = true;
    }

    /// Returns the limits of the next poll: as much as the application can handle in the target time, at its last speed.
    /// Returns `None` if the last batch was small or was not committed.
    pub(super) fn grown(&self) -> Option<Limits> {
        let (size, fetched_at) = self.last.filter(|_| self.is_committed)?;
        let took = self.clock.uptime().saturating_sub(fetched_at);
        let factor = GROWTH_MAX.min(self.target.div_duration_f64(took));
        let scale = |last: usize, min, max| ((last as f64 * factor) as usize).clamp(min, max);
        Some(Limits {
            records: scale(size.records, Limits::DEFAULT.records, LIMITS_MAX.records),
            bytes: scale(size.bytes, Limits::DEFAULT.bytes, LIMITS_MAX.bytes),
        })
    }
}
