//! Tells a delivered record from another one that has got its offset after a restore (F-84).

use std::fmt;

use crate::broker::topic::handle::Topic;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId};
use crate::connect::runtime::reader::read_range;

/// The offset and a checksum of the last record that a sink has received from a partition.
///
/// A sink that stores its offsets in the target should store this beside each of them. If the broker is restored from a backup, new
/// records get offsets that the target has passed, and only the checksum shows that. See
/// [`Context::fingerprint`](crate::connect::Context::fingerprint).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fingerprint {
    /// The record's offset.
    pub offset: Offset,
    /// A checksum of its timestamp, key and value. It is the same in every release.
    pub checksum: u32,
}

impl Fingerprint {
    pub(in crate::connect) fn of(record: &RecordView<'_>) -> Self {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&record.timestamp().0.to_le_bytes());
        hasher.update(record.key().unwrap_or_default());
        hasher.update(record.value());
        Self { offset: record.offset(), checksum: hasher.finalize() }
    }

    /// Parses the text that `Display` writes, or returns `None`.
    pub fn parse(text: &str) -> Option<Self> {
        let (offset, checksum) = text.split_once('-')?;
        Some(Self { offset: offset.parse().ok()?, checksum: u32::from_str_radix(checksum, 16).ok()? })
    }

    /// Compares the fingerprint with what a partition has at its offset.
    pub(super) fn look_up(self, topic: &Topic, partition: PartitionId) -> Result<Finding> {
        let next = self.offset.saturating_add(1);
        topic.catch_up_for(partition, Start::Offset(next))?;
        if next > topic.offsets(partition)?.end {
            return Ok(Finding::Other);
        }
        let mut found = None;
        match read_range(topic, partition, self.offset..next, |record| found = Some(Self::of(&record))) {
            Ok(()) => {}
            Err(Error::OffsetOutOfRange { .. } | Error::Damaged(_)) => return Ok(Finding::Unknown),
            Err(error) => return Err(error),
        }
        Ok(match found {
            Some(found) if found == self => Finding::Same,
            Some(_) => Finding::Other,
            None if topic.known_config().cleanup_policy.compacts() || self.offset < topic.offsets(partition)?.start => {
                Finding::Unknown
            }
            None => Finding::Absent,
        })
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.offset, self.checksum)
    }
}

/// What a log has in the place of a delivered record.
pub(super) enum Finding {
    Same,
    /// Another record, or the log ends before that place.
    Other,
    /// A transaction's marker, or a hole from a repair or from a time when the topic was compacted.
    Absent,
    /// No readable record, as after retention or compaction.
    Unknown,
}
