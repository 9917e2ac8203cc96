//! Parked jobs: those that have left the order of their partition, because they wait, have a priority, run long or
//! have failed.
//!
//! A parked job is one small entry in the queue's state. Its record stays in the topic, and is read again when the job
//! is delivered. If the job would keep later records on disk for long, its record is copied to the job store.

use std::ops::Range;
use std::time::Duration;

use crate::common::types::{Offset, Timestamp};
use crate::queue::store::paged_set::{Paged, PagedSet};

/// A retry deadline in wall-clock time. The delay's length is stored too, so that a clock change cannot lengthen the
/// wait.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RetryDelay {
    pub(crate) not_before: Timestamp,
    pub(crate) delay_ms: u64,
}

impl RetryDelay {
    /// Creates the wait of a job that is scheduled for `time`. It follows the wall clock, however that changes.
    pub(crate) fn until(time: Timestamp) -> Self {
        Self { not_before: time, delay_ms: u64::MAX }
    }

    pub(crate) fn follows_wall_clock(self) -> bool {
        self.delay_ms == u64::MAX
    }

    pub(crate) fn new(now: Timestamp, delay: Duration) -> Self {
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let not_before = now.0.saturating_add(i64::try_from(delay_ms).unwrap_or(i64::MAX));
        Self { not_before: Timestamp(not_before), delay_ms }
    }

    /// Returns how much of the retry delay remains at `now`: zero after the deadline, and never more than the original
    /// delay.
    pub(crate) fn left(self, now: Timestamp) -> Duration {
        let left = self.not_before.0.saturating_sub(now.0).max(0).unsigned_abs();
        Duration::from_millis(left.min(self.delay_ms))
    }
}

/// The place of a job's record in the job store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredCopy {
    /// The offset of the first chunk.
    pub(crate) position: Offset,
    /// The number of chunks, saturated. It measures the space that is in use.
    pub(crate) chunks: u16,
}

impl StoredCopy {
    /// Returns the offset after the last chunk, or the maximum if there are too many chunks to count.
    pub(crate) fn end(self) -> Offset {
        if self.chunks == u16::MAX { Offset::MAX } else { self.position.saturating_add(self.chunks.into()) }
    }
}

/// The stored entry of a parked job (F-51).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ParkedJob {
    pub(crate) offset: Offset,
    pub(crate) wait: RetryDelay,
    pub(crate) deliveries: u32,
    pub(crate) priority: i8,
    /// Whether the latest delivery has no outcome yet. After a restart, this means that it was interrupted.
    pub(crate) is_delivered: bool,
    /// The fields of a [`StoredCopy`], or 0 chunks without one.
    position: Offset,
    chunks: u16,
}

impl ParkedJob {
    /// Creates the entry of a job that has no delivery and no copy.
    pub(crate) fn new(offset: Offset, priority: i8, wait: RetryDelay) -> Self {
        Self { offset, wait, deliveries: 0, priority, is_delivered: false, position: 0, chunks: 0 }
    }

    pub(crate) fn copy(self) -> Option<StoredCopy> {
        (self.chunks > 0).then_some(StoredCopy { position: self.position, chunks: self.chunks })
    }

    pub(crate) fn with_copy(self, StoredCopy { position, chunks }: StoredCopy) -> Self {
        Self { position, chunks, ..self }
    }

    /// Returns the entry for the job's delivery with the number `deliveries`.
    pub(crate) fn delivered(self, deliveries: u32) -> Self {
        Self { deliveries, is_delivered: true, ..self }
    }

    /// Returns whether the job is finished although it has this entry, because a power failure has lost its ack. The
    /// queue's `committed` offset passes a job without a copy only when it is finished.
    pub(crate) fn has_lost_its_ack(&self, committed: Option<Offset>) -> bool {
        self.copy().is_none() && committed.is_some_and(|committed| self.offset < committed)
    }

    pub(crate) fn is_waiting(&self, now: Timestamp) -> bool {
        !self.left(now).is_zero()
    }

    /// Returns how much of the job's wait remains at `now`.
    pub(crate) fn left(&self, now: Timestamp) -> Duration {
        if self.is_delivered { Duration::ZERO } else { self.wait.left(now) }
    }
}

impl Paged for ParkedJob {
    type Key = Offset;
    type Fields = [u64; 6];

    fn key(&self) -> Offset {
        self.offset
    }

    fn to_fields(self) -> Self::Fields {
        let Self { offset, wait, deliveries, priority, is_delivered, position, chunks } = self;
        let attempts = u64::from(deliveries) << 1 | u64::from(is_delivered);
        let others = u64::from(chunks) << 8 | u64::from(priority.cast_unsigned());
        [offset, wait.not_before.0.cast_unsigned(), wait.delay_ms, position, attempts, others]
    }

    fn from_fields([offset, not_before, delay_ms, position, attempts, others]: Self::Fields) -> Self {
        let wait = RetryDelay { not_before: Timestamp(not_before.cast_signed()), delay_ms };
        let deliveries = (attempts >> 1) as u32;
        let is_delivered = attempts & 1 == 1;
        Self { offset, wait, deliveries, priority: others as i8, is_delivered, position, chunks: (others >> 8) as u16 }
    }
}

/// The parked jobs of one partition, by offset.
pub(crate) type ParkedJobs = PagedSet<ParkedJob>;

impl ParkedJobs {
    pub(crate) fn count_in(&self, offsets: &Range<Offset>) -> u64 {
        self.count_from(offsets.start).saturating_sub(self.count_from(offsets.end)) as u64
    }
}
