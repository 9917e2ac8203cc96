//! Metrics of partitions and listeners.

/// A partition's counters since it was opened, and its current size and offsets.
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
    /// Bytes of batches read by consumers, queues and Kafka clients. A batch counts each time that it is read.
    pub bytes_read: u64,
    /// Appends that were rejected because the disk was full, the partition had failed, or the broker was closed.
    pub appends_refused: u64,
    /// Offsets that consumers in this process skipped because of corruption. An offset counts each time that it is
    /// skipped.
    pub offsets_skipped: u64,
    /// The current number of segments.
    pub segments: u64,
    /// The disk space that the segments use, in bytes. A segment that existed when the topic was opened is assumed to
    /// use its whole file length, until size-based retention or the disk budget measures its real usage.
    pub bytes_on_disk: u64,
    /// Segments deleted by retention, by the disk budget, or by a request to delete the records before an offset.
    pub segments_deleted: u64,
    /// The disk space that the deleted segments used.
    pub bytes_deleted: u64,
    /// How far in the future the oldest segment's newest timestamp was, in milliseconds, when time-based retention last
    /// checked it. It is 0 if that timestamp was not in the future. [`Retention`](crate::Retention) explains when a
    /// segment with future timestamps is deleted.
    pub oldest_ahead_ms: u64,
    /// The first offset of the log.
    pub log_start: u64,
    /// The log end offset: the offset after the last record.
    pub log_end: u64,
    /// The durable offset: the offset after the last fsynced record.
    pub durable_end: u64,
}

/// The counters of a Kafka listener since it was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ListenerMetrics {
    /// The number of currently open connections.
    pub connections: usize,
    /// Connections that were accepted.
    pub accepted: u64,
    /// Connections that were rejected because a connection limit was reached.
    pub refused: u64,
    /// Requests whose header was parsed successfully.
    pub requests: u64,
    /// Connections closed because the client sent a malformed or unsupported request.
    pub malformed: u64,
    /// Connections closed because the client timed out while sending a request or reading a response.
    pub late: u64,
    /// Connections closed because the client failed to authenticate, or to reauthenticate in time.
    pub denied: u64,
    /// Connections closed because a request handler panicked, which is a bug in Headwater. Other connections are
    /// unaffected.
    pub panics: u64,
}

/// Serializes an optional duration as fractional seconds, the unit of all durations in JSON output.
#[cfg(any(feature = "json", feature = "client"))]
pub(crate) fn seconds<S: serde::Serializer>(
    time: &(impl Into<Option<std::time::Duration>> + Copy),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let time: Option<std::time::Duration> = (*time).into();
    serde::Serialize::serialize(&time.map(|time| time.as_secs_f64()), serializer)
}

/// Deserializes what [`seconds`] has written.
#[cfg(feature = "client")]
pub(crate) fn from_seconds<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<std::time::Duration>, D::Error> {
    let seconds: Option<f64> = serde::Deserialize::deserialize(from)?;
    seconds.map(std::time::Duration::try_from_secs_f64).transpose().map_err(serde::de::Error::custom)
}
