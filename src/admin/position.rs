//! Where groups stand in their partitions.
//!
//! [`positions`] decides in which partitions a group has a lag, and from which offset. [`Position::lag`] counts it, in a
//! broker's log or in the files of a directory.

use std::slice;

use crate::admin::job_log::JobLog;
use crate::broker::group::offsets::Offsets;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition};

/// Where a group stands in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    Committed(Offset),
    /// A committed offset that is known to be beyond the log end.
    BeyondEnd(Offset),
    /// The group has no commit, and has not read the records from this offset on.
    Uncommitted(Offset),
}

/// The positions of groups, by group and partition.
pub(crate) type Positions = SortedMap<String, SortedMap<TopicIdPartition, Position>>;

/// What the members of a group tell about the partitions without a commit.
#[derive(Default)]
pub(crate) struct Reading {
    /// The offsets at which Headwater's consumers have started.
    pub(crate) started: SortedMap<TopicIdPartition, Offset>,
    /// The partitions of Kafka clients, which do not say where they have started.
    pub(crate) assigned: Vec<TopicIdPartition>,
}

/// Returns the positions of the groups that `is_chosen` selects: in the partitions where they have a commit, in the other
/// partitions of those topics, and in the partitions that their members are `reading`. Some topics may be deleted.
pub(crate) fn positions(
    offsets: Option<&Offsets>,
    partition_counts: &SortedMap<TopicId, PartitionId>,
    reading: SortedMap<String, Reading>,
    is_chosen: impl Fn(&str) -> bool,
) -> Positions {
    let mut all = Positions::new();
    for (group, Reading { assigned, .. }) in &reading {
        // A client's assignor may name any partition.
        let known = assigned.iter().filter(|(topic, at)| partition_counts.get(topic).is_some_and(|count| at < count));
        all.insert(group.clone(), known.map(|place| (*place, Position::Uncommitted(0))).collect());
    }
    // These are read before the commits, so that a concurrent first commit is in at least one list.
    for (group, place, offset) in offsets.into_iter().flat_map(|it| it.uncommitted(partition_counts, &is_chosen)) {
        all.entry(group.to_string()).or_default().insert(place, Position::Uncommitted(offset));
    }
    for (group, Reading { started, .. }) in reading {
        all.entry(group).or_default().extend(started.into_iter().map(|(place, at)| (place, Position::Uncommitted(at))));
    }
    for (group, place, offset) in offsets.into_iter().flat_map(Offsets::all) {
        if is_chosen(&group) && partition_counts.contains_key(&place.0) {
            all.entry(group.to_string()).or_default().insert(place, Position::Committed(offset));
        }
    }
    all
}

impl Position {
    /// Returns the committed offset, or else the first unread one in a log that starts at `log_start`.
    pub(crate) fn offset(self, log_start: Offset) -> Offset {
        match self {
            Self::Committed(offset) | Self::BeyondEnd(offset) => offset,
            Self::Uncommitted(offset) => offset.max(log_start),
        }
    }

    /// Returns the first offset that counts as unread in a log that starts at `log_start`.
    #[cfg(feature = "queues")]
    pub(crate) fn first_unread(self, log_start: Offset) -> Offset {
        if self.is_beyond_end() { log_start } else { self.offset(log_start).max(log_start) }
    }

    /// Turns a commit into one beyond the log end if `is_beyond_end` says so of its offset.
    pub(crate) fn checked(self, is_beyond_end: impl FnOnce(Offset) -> bool) -> Self {
        match self {
            Self::Committed(offset) if is_beyond_end(offset) => Self::BeyondEnd(offset),
            position => position,
        }
    }

    #[cfg(feature = "queues")]
    pub(crate) fn is_beyond_end(self) -> bool {
        matches!(self, Self::BeyondEnd(_))
    }

    /// Counts the offsets from this position to the end of `log`, without transaction markers and aborted records.
    ///
    /// As in Kafka, the offsets that retention has deleted after a commit count, and so do those that compaction has
    /// emptied. A commit beyond the end does not show what the group has read, so the whole log counts, and at least 1.
    ///
    /// # Errors
    /// As [`JobLog::count`].
    pub(crate) fn lag(self, log: &dyn JobLog) -> Result<u64> {
        let offsets = log.offsets();
        match self {
            Self::BeyondEnd(_) => Ok(log.count(slice::from_ref(&offsets))?.max(1)),
            _ => log.count(slice::from_ref(&(self.offset(offsets.start).min(offsets.end)..offsets.end))),
        }
    }
}
