//! Metrics of partitions and listeners.

use std::time::Duration;

/// What a partition has done since it was opened, and where it stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PartitionMetrics {
    /// Record batches appended.
    pub batches_appended: u64,
    /// Records appended.
    pub records_appended: u64,
    /// Bytes of batches appended.
    pub bytes_appended: u64,
    /// Bytes of batches that consumers, queues and Kafka's clients have read. Who reads one again counts again.
    pub bytes_read: u64,
    /// Appends that were refused: disk full, fenced, closed.
    pub appends_refused: u64,
    /// Offsets that consumers of this process passed over because they were damaged. A consumer that reads them
    /// again counts them again.
    pub offsets_skipped: u64,
    /// Segments there are.
    pub segments: u64,
    /// What they take on the disk. One that was there when the topic was opened counts as full until retention by
    /// bytes, or the disk budget, has looked at it.
    pub bytes_on_disk: u64,
    /// Segments let go by retention, the disk budget, or because records before an offset were deleted.
    pub segments_deleted: u64,
    /// What they took on the disk.
    pub bytes_deleted: u64,
    /// By how many milliseconds the oldest segment's latest timestamp lay ahead of the clock when retention by age last
    /// looked, or 0. See [`Retention`](crate::Retention) for how such a segment ages.
    pub oldest_ahead_ms: u64,
    /// The first offset of the log.
    pub log_start: u64,
    /// The offset behind the last record.
    pub log_end: u64,
    /// The offset behind the last record that is on the disk.
    pub durable_end: u64,
}

/// What a port for Kafka's clients has counted since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PortMetrics {
    /// Connections now.
    pub connections: usize,
    /// Connections that were let in.
    pub accepted: u64,
    /// Connections that were one too many.
    pub refused: u64,
    /// Requests that were understood as far as their header.
    pub requests: u64,
    /// Connections closed since what came over them was no request that is served here.
    pub malformed: u64,
    /// Connections closed since the client took too long to send a request or to read an answer.
    pub late: u64,
    /// Connections closed since the client did not prove who it is, or not again in time.
    pub denied: u64,
    /// Connections closed since answering a request panicked: a defect of this crate. The others go on.
    pub panics: u64,
}

/// Times are seconds in JSON.
#[cfg(feature = "json")]
pub(crate) fn seconds<S: serde::Serializer>(
    time: &(impl Into<Option<Duration>> + Copy),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let time: Option<Duration> = (*time).into();
    serde::Serialize::serialize(&time.map(|time| time.as_secs_f64()), serializer)
}
