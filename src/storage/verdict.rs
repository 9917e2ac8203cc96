//! The one rule that decides whether invalid or missing data in a partition's files is corruption, a torn tail, or a
//! deletion that happened meanwhile (format rule F-17).
//!
//! Recovery, inspection, followers and backups all get their answer from [`verdict`], through a
//! [`PartitionView`](crate::storage::view::PartitionView). Nothing here does I/O.

use crate::common::types::Offset;
use crate::storage::control_file::{Control, RecoveryPoint, ShutdownState};

/// What a partition's control file says about the last shutdown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Shutdown {
    /// The log was closed cleanly.
    Clean,
    /// The log was opened since the machine started, so the page cache should have every write. A broker may be running.
    SameBoot,
    /// The log was open when the machine went down.
    Reboot,
    /// A write or fsync has failed.
    Failed,
    /// The control file is missing or invalid.
    Unknown,
}

impl Shutdown {
    pub(crate) fn of(control: Option<&Control>, boot_id: u128) -> Self {
        control.map_or(Self::Unknown, |control| match control.left {
            ShutdownState::Clean => Self::Clean,
            ShutdownState::Fenced => Self::Failed,
            ShutdownState::Open if control.boot_id == boot_id => Self::SameBoot,
            ShutdownState::Open => Self::Reboot,
        })
    }

    /// Returns whether writes that were only in the page cache may be gone.
    pub(crate) fn has_lost_cache(self) -> bool {
        matches!(self, Self::Reboot | Self::Failed)
    }
}

/// What is known about a log without looking at its segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Bounds {
    pub(crate) log_start: Offset,
    /// The position up to which the segments are fsynced.
    pub(crate) point: RecoveryPoint,
    /// The offset up to which entries of the shared write-ahead log prove that the log was durable.
    pub(crate) acked_end: Offset,
    pub(crate) shutdown: Shutdown,
}

impl Bounds {
    /// Returns the offset before which all records are known to have been durable.
    pub(crate) fn durable_end(&self) -> Offset {
        self.point.offset.max(self.acked_end)
    }

    /// Returns whether the byte `position` of the segment at `base`, where the record `offset` belongs, was durable.
    pub(crate) fn is_durable(&self, base: Offset, position: u64, offset: Offset) -> bool {
        (base, position) < (self.point.segment, self.point.position) || offset < self.durable_end()
    }
}

/// What is in the place of the expected data. Files begin as zeros, so only a blank place can be a lost write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flaw {
    MissingFile,
    /// A segment whose header is zeros, or that is shorter than its header says.
    BlankFile,
    /// A segment whose header was written, and is invalid.
    InvalidFile,
    /// A frame whose commit word is zero, that has a sector which was not written to its end, or that should follow an open frame.
    BlankFrame,
    /// A frame that was written completely, and is invalid.
    InvalidFrame,
}

/// A place at which a log cannot be read on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Gap {
    /// The base offset of the segment, and the byte position in it.
    pub(crate) segment: Offset,
    pub(crate) position: u64,
    /// The first offset that cannot be read.
    pub(crate) offset: Offset,
    pub(crate) flaw: Flaw,
    /// Whether the place is in a compacted segment or directly after one. Compaction only works on fsynced segments.
    pub(crate) is_compacted: bool,
    /// Whether a valid batch or another segment follows.
    pub(crate) is_followed: bool,
}

/// The meaning of a [`Gap`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// Retention has deleted the records.
    Deleted,
    /// Records are lost. Their offsets are not used again, and the log continues after them.
    Corrupt,
    /// The log ends here. Whatever follows was not known to be durable, and recovery removes it.
    TornTail,
    /// The log ends here too, but a lost write does not explain the flaw. Records that were fsynced just before a power loss
    /// may be among those that recovery removes.
    SuspectTail,
}

/// Decides what `gap` means in a log with these `bounds`.
pub(crate) fn verdict(bounds: &Bounds, gap: &Gap) -> Verdict {
    let is_file = matches!(gap.flaw, Flaw::MissingFile | Flaw::BlankFile | Flaw::InvalidFile);
    let is_at_point = gap.offset <= bounds.point.offset.max(bounds.log_start);
    match (bounds.shutdown, gap.flaw) {
        _ if is_file && gap.offset < bounds.log_start => Verdict::Deleted,
        _ if gap.is_compacted || bounds.is_durable(gap.segment, gap.position, gap.offset) => Verdict::Corrupt,
        // Without the control file, nothing shows that the last segment was never fsynced.
        (Shutdown::Unknown, Flaw::BlankFile | Flaw::InvalidFile) if gap.segment == bounds.point.segment => {
            Verdict::Corrupt
        }
        // No write was in progress, so a later segment shows that the control file is outdated.
        (Shutdown::Clean, _) if is_file && is_at_point && gap.is_followed => Verdict::Corrupt,
        // The writer finishes a frame before it starts the next, and the page cache has both.
        (Shutdown::SameBoot, Flaw::InvalidFrame) if gap.is_followed => Verdict::Corrupt,
        (_, Flaw::InvalidFrame) if gap.is_followed => Verdict::SuspectTail,
        // The control file is outdated or missing, so nothing shows that a power loss has happened.
        (Shutdown::Clean | Shutdown::Unknown, _) if gap.is_followed => Verdict::SuspectTail,
        (_, Flaw::InvalidFile) => Verdict::SuspectTail,
        _ => Verdict::TornTail,
    }
}
