//! Positions in a source and in the log.

use std::fmt;

use crate::common::record::OwnedRecord;
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicName};

/// The header of a record that is followed, in its partition, by another record of the same source transaction. Its
/// value is empty.
pub const CONTINUES_HEADER: &str = "hw-more";

/// The header that describes the table of a change event. Its value is the same for many records, so a SQL sink compares the
/// bytes before it parses them.
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "http"))]
pub(crate) const COLUMNS_HEADER: &str = "hw-columns";

/// What Debezium writes in place of an unchanged TOASTed value: as text, and in base64 for a `bytea` column.
#[cfg(any(feature = "postgres", feature = "sqlite", feature = "http"))]
pub(crate) const UNAVAILABLE: [&str; 2] = ["__debezium_unavailable_value", "X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1ZQ=="];

/// The header that tells a SQL sink about a whole table, such as that its snapshot has ended.
pub(in crate::connect) const TABLE_HEADER: &str = "hw-table";

/// Returns the tombstone that carries `notice`, the value of a [`TABLE_HEADER`], in place of a record that was dropped.
pub(in crate::connect) fn notice_record(notice: &[u8], timestamp: Timestamp) -> OwnedRecord {
    let headers = vec![(TABLE_HEADER.into(), Some(notice.into()))];
    OwnedRecord { key: Some(br#""hw-table""#.into()), value: None, headers, timestamp }
}

/// A record's place in its source, by which the runtime recognises it when the source repeats it after a restart.
///
/// `at` must rise strictly within a stream, and be the same each time the record is read. A stream whose positions
/// start again, such as a truncated file, needs a new `stream`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SourcePosition {
    /// The ordered sequence that the record belongs to, such as a file or a remote partition.
    pub stream: u64,
    /// The position in that sequence, such as a byte offset, or a commit LSN and an ordinal.
    pub at: u128,
}

/// The point at which a source resumes, in the source's own encoding. It is stored with every flush, so keep it small.
/// The limit is 1 MiB.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Checkpoint(pub Vec<u8>);

/// An offset in a partition: that of a record, or the one at which a sink continues.
///
/// The topic's ID tells a topic from an earlier one of the same name, and from the topics of other brokers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SinkOffset {
    /// The topic's name.
    pub topic: TopicName,
    /// The topic's ID.
    pub topic_id: TopicId,
    /// The partition.
    pub partition: PartitionId,
    /// The offset.
    pub offset: Offset,
}

impl fmt::Display for SinkOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offset {} of {}-{}", self.offset, self.topic, self.partition)
    }
}
