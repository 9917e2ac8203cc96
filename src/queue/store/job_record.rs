//! The record of a job, borrowed from the batch that holds it.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::decode::Wanted;
use crate::batch::locate::RecordLocation;
use crate::common::record::RecordView;
use crate::common::types::{Offset, Timestamp};
use crate::log::Fetched;
use crate::log::cursor::Committed;

/// A zero-copy handle to a job's record. It keeps the log segment that contains the record memory-mapped.
#[derive(Clone, Debug)]
pub(crate) struct JobRecord {
    /// The record batch that contains this record, shared with the batch's other records.
    fetched: Arc<Fetched>,
    location: RecordLocation,
}

impl JobRecord {
    /// Creates a handle to the record that was located at `location` in the bytes of `fetched`.
    pub(crate) fn new(fetched: &Arc<Fetched>, location: RecordLocation) -> Self {
        Self { fetched: Arc::clone(fetched), location }
    }

    /// Creates a handle to the first record of the uncompressed batch in `bytes`, or returns `None` if that is invalid.
    pub(crate) fn of_single_batch(bytes: Vec<u8>) -> Option<Self> {
        let (batch, mut found) = (BatchView::parse(&bytes).ok()?, Vec::new());
        batch.locate(batch.start(), Wanted { from: 0, max: 1, shift: 0 }, &mut found, |_| ()).ok()?;
        let offsets = batch.header().base_offset..batch.header().end_offset();
        Some(Self { fetched: Arc::new(Fetched::in_memory(bytes, offsets)), location: found.pop()? })
    }

    /// Returns the record, borrowed from its batch.
    pub(crate) fn view(&self) -> RecordView<'_> {
        self.location.view(self.fetched.bytes())
    }

    pub(crate) fn offset(&self) -> Offset {
        self.location.offset
    }

    pub(crate) fn timestamp(&self) -> Timestamp {
        self.location.timestamp
    }

    /// Returns the first offset of the record's batch.
    pub(crate) fn batch_offset(&self) -> Offset {
        self.fetched.base_offset()
    }

    /// Returns whether the batches of two records differ, but have offsets in common.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.fetched.offsets, &other.fetched.offsets);
        ours != theirs && ours.start < theirs.end && theirs.start < ours.end
    }

    /// Returns a buffer and the range in it that holds the record's batch as it is stored, so possibly compressed.
    pub(crate) fn stored_batch(&self) -> (Committed, Range<usize>) {
        let buffer = self.fetched.committed();
        let range = self.fetched.range_in(&buffer).expect("a fetched batch is within the segment's appended bytes");
        (buffer, range)
    }

    pub(crate) fn is_transactional(&self) -> bool {
        is_transactional(&self.fetched)
    }
}

pub(in crate::queue) fn is_transactional(fetched: &Fetched) -> bool {
    fetched.batch().is_ok_and(|batch| batch.header().is_transactional())
}
