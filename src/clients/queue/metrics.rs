//! Where a queue stands, when somebody asks.

use std::time::Duration;

/// Where a queue stands, over all its partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct QueueMetrics {
    /// Jobs that can be taken now: those that wait for a worker, and records that were not read yet. Records that were
    /// already done with before the queue was opened count until they are read. Transaction markers, aborted records
    /// and those from an open transaction on do not count.
    pub ready: u64,
    /// Jobs in workers' hands.
    pub in_flight: u64,
    /// Jobs that come back later.
    pub delayed: u64,
    /// Jobs that are given up and wait to be copied to the dead letters.
    pub dead_waiting: u64,
    /// Records that are done with, beyond the oldest that is not.
    pub done_beyond_prefix: u64,
    /// How old the oldest record is that is not done with, by its timestamp; `None` where there is none.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub oldest_age: Option<Duration>,
    /// Partitions from which nothing more is read until a job is done with: `max_in_flight` is reached.
    pub partitions_full: usize,
    /// Deliveries made since the queue was opened.
    pub delivered: u64,
    /// Jobs acked since then.
    pub acked: u64,
    /// Deliveries that were not answered in time since then.
    pub expired: u64,
    /// Jobs that retention deleted before they were delivered, or that were skipped as corrupt: found since then, or when
    /// the queue was opened. Each range is also an [`Alert::RecordsSkipped`](crate::Alert::RecordsSkipped).
    pub skipped: u64,
    /// Dead letters written since then.
    pub dead_lettered: u64,
    /// Dead letters that could not be written at once since then: their jobs wait, and it is tried again.
    pub dead_letters_refused: u64,
}
