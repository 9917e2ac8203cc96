//! Formatting and parsing of the file names in a partition's directory.

use std::path::{Path, PathBuf};

use crate::common::types::{Offset, PartitionId, TopicId};

/// The name of a partition's control file, which stores its log start offset, recovery point and shutdown state (format
/// rule F-5).
pub(crate) const CONTROL: &str = "control";

/// Digits of a base offset in a file name, so that names sort as offsets do.
const DIGITS: usize = 20;

/// Returns a partition's directory under `topics`. The name uses the topic ID, never the untrusted topic name (format
/// rule F-4).
pub(crate) fn partition_dir(topics: &Path, topic: TopicId, partition: PartitionId) -> PathBuf {
    topics.join(format!("{topic}-{partition}"))
}

/// The parsed name of a file in a partition's directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileName {
    /// A segment of the log, by base offset (format rule F-6).
    Segment(Offset),
    /// A segment's index, by the segment's base offset (format rule F-14).
    Index(Offset),
    /// A snapshot of the producer state at an offset (format rule F-20).
    Producers(Offset),
    /// A preallocated segment file, by sequence number (format rule F-15).
    Preallocated(u64),
    /// An unfinished compaction output, by the base offset of the first segment that it will replace (format rule
    /// F-22).
    Cleaned(Offset),
    /// A finished and fsynced compaction output. It replaces the segments that it covers, and recovery completes an
    /// interrupted swap (format rule F-22).
    Swap(Offset),
}

impl FileName {
    /// Parses a file name. Returns `None` for any other file, which the caller must leave untouched.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse::<u64>().ok()).flatten();
        if let Some(number) = name.strip_prefix("spare-").and_then(|rest| rest.strip_suffix(".log")) {
            return digits(number).map(Self::Preallocated);
        }
        let (base, extension) = name.split_once('.')?;
        let base = (base.len() == DIGITS).then(|| digits(base)).flatten()?;
        match extension {
            "log" => Some(Self::Segment(base)),
            "index" => Some(Self::Index(base)),
            "producers" => Some(Self::Producers(base)),
            "cleaned" => Some(Self::Cleaned(base)),
            "swap" => Some(Self::Swap(base)),
            _ => None,
        }
    }

    /// Returns the file's path in `dir`.
    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        dir.join(match self {
            Self::Segment(base) => format!("{base:020}.log"),
            Self::Index(base) => format!("{base:020}.index"),
            Self::Producers(offset) => format!("{offset:020}.producers"),
            Self::Preallocated(number) => format!("spare-{number}.log"),
            Self::Cleaned(base) => format!("{base:020}.cleaned"),
            Self::Swap(base) => format!("{base:020}.swap"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_and_unknown_names_are_rejected() {
        for name in [
            FileName::Segment(0),
            FileName::Segment(u64::MAX),
            FileName::Index(42),
            FileName::Producers(8),
            FileName::Preallocated(7),
            FileName::Cleaned(42),
            FileName::Swap(42),
        ] {
            let path = name.path(Path::new("d"));
            assert_eq!(FileName::parse(path.file_name().and_then(|n| n.to_str()).expect("a name")), Some(name));
        }
        for untrusted in
            ["control", "42.log", "99999999999999999999.log", "+0000000000000000001.log", "spare-.log", "x.log"]
        {
            assert_eq!(FileName::parse(untrusted), None, "{untrusted}");
        }
    }
}
