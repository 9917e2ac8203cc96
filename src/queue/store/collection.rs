//! What the job store's only writer knows about the space of finished jobs.
//!
//! All of it can be lost at any time. The progress of a collection is the start of the store, and that of an erasure is
//! stored beside it (F-85).

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::common::byte_reader::ByteReader;
use crate::common::types::{Offset, Timestamp};
use crate::queue::store::parked::StoredCopy;
use crate::queue::store::stored_state::{RowId, StoredState};

#[derive(Debug, Default)]
pub(in crate::queue) struct Collector {
    /// The uptime before which a failed collection is not retried.
    pub(in crate::queue) retry_at: Duration,
    /// The position before which copies have been deleted. A replica's start follows it with a delay.
    pub(in crate::queue) start: Offset,
    /// The copies that are moved next.
    pub(in crate::queue) front: Window,
    /// The copies that were found to have more chunks than their entries can count, each with the excess.
    pub(in crate::queue) oversized: Vec<(JobCopy, u64)>,
    /// The latest erasure.
    pub(in crate::queue) sweep: Option<Sweep>,
    /// The store's end and its number of used chunks at the start of the last erasure that has left nothing.
    pub(in crate::queue) erased: (Offset, u64),
}

/// The copy of a parked job.
#[derive(Clone, Copy, Debug)]
pub(in crate::queue) struct JobCopy {
    pub(in crate::queue) row: RowId,
    pub(in crate::queue) job: Offset,
    pub(in crate::queue) place: StoredCopy,
}

impl JobCopy {
    /// Returns whether the job still has this copy. No other job ever gets its position, even if one gets its row.
    pub(in crate::queue) fn is_used(&self, state: &StoredState) -> bool {
        state.at(self.row).parked.get(self.job).and_then(|job| job.copy()) == Some(self.place)
    }
}

/// A part of the store, and the copies in it that were in use at some time. Its other chunks are never used again.
#[derive(Debug, Default)]
pub(in crate::queue) struct Window {
    pub(in crate::queue) positions: Range<Offset>,
    /// In the order of their positions.
    pub(in crate::queue) copies: VecDeque<JobCopy>,
}

impl Window {
    /// Returns the position before which the window has no copy that is in use.
    pub(in crate::queue) fn first_used(&self) -> Offset {
        self.copies.front().map_or(self.positions.end, |copy| copy.place.position)
    }
}

/// One pass through the store that erases the copies of finished jobs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::queue) struct Sweep {
    pub(in crate::queue) started: Timestamp,
    /// The positions that are left. It is empty once the sweep has ended.
    pub(in crate::queue) left: Range<Offset>,
}

impl Sweep {
    pub(in crate::queue) fn encode(&self) -> Vec<u8> {
        [self.started.0.to_le_bytes(), self.left.start.to_le_bytes(), self.left.end.to_le_bytes()].concat() // F-85
    }

    pub(in crate::queue) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut bytes = ByteReader::new(bytes);
        Some(Self { started: Timestamp(bytes.i64()?), left: bytes.u64()?..bytes.u64()? })
    }
}
