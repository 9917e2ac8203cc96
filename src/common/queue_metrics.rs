//! The metrics of a work queue.

use std::time::Duration;

use crate::common::backlog::Backlog;

/// The metrics of a work queue, summed over all its partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct QueueMetrics {
    /// The number of jobs that can be taken now, including records that the queue has not read from the log yet.
    /// Transaction markers, aborted records and records at or after the last stable offset do not count.
    pub ready: u64,
    /// Jobs that workers currently hold.
    pub in_flight: u64,
    /// Jobs that are waiting for their due time or for a retry.
    pub delayed: u64,
    /// Failed jobs that are waiting to be written to the dead-letter topic.
    pub dead_waiting: u64,
    /// Finished jobs whose offset is after the oldest unfinished job of their partition.
    pub done_beyond_prefix: u64,
    /// Age of the oldest unfinished job, by its record timestamp or, if it was scheduled, its due time. `None` if all jobs are finished.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub oldest_age: Option<Duration>,
    /// Partitions that have reached `max_in_flight`. They are not read further until a job finishes.
    pub partitions_full: usize,
    /// Deliveries made since the queue was opened.
    pub delivered: u64,
    /// Jobs acked since the queue was opened.
    pub acked: u64,
    /// Deliveries that exceeded the visibility timeout since the queue was opened.
    pub expired: u64,
    /// The number of jobs that were never delivered because retention deleted them, they were corrupt, or a full channel has dropped them. The count
    /// starts when the queue is opened, and includes losses detected during opening. Each range that was deleted or corrupt also
    /// raises an [`Alert::RecordsSkipped`](crate::Alert::RecordsSkipped).
    pub skipped: u64,
    /// Dead letters written since the queue was opened.
    pub dead_lettered: u64,
    /// Failed writes to the dead-letter topic since the queue was opened. The jobs are kept and the writes are retried.
    pub dead_letters_refused: u64,
    /// Jobs that have died without a dead letter since the queue was opened, because it has no dead-letter topic. They stay in the
    /// queue as dead jobs.
    pub archived: u64,
    /// Records that were skipped since the queue was opened, because another job has their [ID](crate::JobOptions::id).
    pub duplicates: u64,
    /// Deliveries that a worker has retried, rejected or dropped since the queue was opened.
    pub failed: u64,
    /// Jobs that were cancelled since the queue was opened.
    pub cancelled: u64,
    /// Whether the queue is [paused](crate::Queue::set_paused).
    pub is_paused: bool,
    /// What the queue has in it, if a [channel](crate::channel) has opened it. The other fields leave out the values that are only in
    /// memory. On a remote broker, only a channel's own handles get this.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "Option::is_none"))]
    pub backlog: Option<Backlog>,
}

impl QueueMetrics {
    /// Returns the number of unfinished jobs, which is the queue's lag. Jobs in or after an open Kafka transaction count
    /// only once it has ended.
    #[doc(alias = "lag")]
    pub fn unfinished(&self) -> u64 {
        self.ready + self.in_flight + self.delayed + self.dead_waiting
    }
}
