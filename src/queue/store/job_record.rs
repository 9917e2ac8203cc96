//! The record of a job, in the batch that holds it or on its own.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchView;
use crate::batch::decode::Wanted;
use crate::batch::locate::RecordLocation;
use crate::common::record::RecordView;
use crate::common::types::{Offset, Timestamp};
use crate::log::Fetched;
use crate::log::cursor::Committed;

/// A handle to a job's record.
#[derive(Clone, Debug)]
pub(crate) struct JobRecord {
    buffer: Buffer,
    location: RecordLocation,
}

#[derive(Clone, Debug)]
enum Buffer {
    /// The record's batch, shared with its other records. It keeps its segment mapped, or its decompressed bytes in memory.
    Batch(Arc<Fetched>),
    /// An earlier batch, whose buffer goes on to this record. The record is not transactional.
    Following(Arc<Fetched>),
    /// A copy of this record, and perhaps of a few that were delivered with it.
    Own { bytes: Arc<[u8]>, is_transactional: bool },
    /// Only the offset is known.
    Absent,
}

impl JobRecord {
    /// Creates a handle to the record that was located at `location` in the bytes of `fetched`.
    pub(crate) fn new(fetched: Fetched, location: RecordLocation) -> Self {
        Self { buffer: Buffer::Batch(Arc::new(fetched)), location }
    }

    /// Returns a handle to the record at `location` in the same buffer.
    pub(in crate::queue) fn neighbour(&self, location: RecordLocation, is_in_same_batch: bool) -> Self {
        let buffer = match &self.buffer {
            Buffer::Batch(first) if !is_in_same_batch => Buffer::Following(Arc::clone(first)),
            buffer => buffer.clone(),
        };
        Self { buffer, location }
    }

    /// Creates a handle that has only an offset, and so keeps nothing on disk or in memory.
    pub(crate) fn absent(offset: Offset) -> Self {
        Self { buffer: Buffer::Absent, location: RecordLocation::empty(offset) }
    }

    /// Creates a handle to the first record of the uncompressed batch in `bytes`, or returns `None` if that is invalid.
    pub(crate) fn of_single_batch(bytes: Vec<u8>) -> Option<Self> {
        let (fetched, mut found) = locate_batch(bytes, 1)?;
        Some(Self::new(fetched, found.pop()?))
    }

    /// Copies the record out of its batch, so that it keeps no other record on disk or in memory.
    pub(crate) fn detach(&mut self) {
        if let Buffer::Batch(_) | Buffer::Following(_) = &self.buffer {
            *self = self.copy_through(&self.location);
        }
    }

    /// Returns a handle to this record in a copy of its buffer that ends with the record at `last`.
    pub(in crate::queue) fn copy_through(&self, last: &RecordLocation) -> Self {
        let bytes = self.location.bytes_through(last, self.bytes()).into();
        let buffer = Buffer::Own { bytes, is_transactional: self.is_transactional() };
        Self { buffer, location: self.location.relative_to(&self.location) }
    }

    /// Returns a checksum of the timestamp, the key and the value.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn checksum(&self) -> u32 {
        let view = self.view();
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.timestamp().0.to_le_bytes());
        hasher.update(view.key().unwrap_or_default());
        hasher.update(view.value());
        hasher.finalize()
    }

    /// Returns whether the record was read only because its batch follows another.
    pub(crate) fn is_read_ahead(&self) -> bool {
        matches!(self.buffer, Buffer::Following(_))
    }

    /// Returns whether the record has no [stored batch](Self::stored_batch).
    #[cfg(feature = "listener")]
    pub(crate) fn is_detached(&self) -> bool {
        !matches!(self.buffer, Buffer::Batch(_))
    }

    #[inline]
    pub(crate) fn view(&self) -> RecordView<'_> {
        self.location.view(self.bytes())
    }

    #[inline]
    pub(in crate::queue) fn location(&self) -> &RecordLocation {
        &self.location
    }

    /// Returns the buffer to which the [`location`](Self::location) refers.
    #[inline(always)]
    pub(in crate::queue) fn bytes(&self) -> &[u8] {
        match &self.buffer {
            Buffer::Batch(fetched) | Buffer::Following(fetched) => fetched.buffer(),
            Buffer::Own { bytes, .. } => bytes,
            Buffer::Absent => &[],
        }
    }

    /// Returns `false` only if the record has no headers.
    pub(crate) fn may_have_headers(&self) -> bool {
        self.location.may_have_headers()
    }

    pub(crate) fn offset(&self) -> Offset {
        self.location.offset
    }

    pub(crate) fn timestamp(&self) -> Timestamp {
        self.location.timestamp
    }

    /// Returns the size of the record's key, value and headers.
    pub(crate) fn size(&self) -> usize {
        self.location.payload_len()
    }

    /// Returns the offsets of the record's batch.
    pub(crate) fn batch_offsets(&self) -> Range<Offset> {
        match &self.buffer {
            Buffer::Batch(fetched) => fetched.offsets.clone(),
            _ => self.offset()..self.offset() + 1,
        }
    }

    /// Returns whether the batches of two records differ, but have offsets in common.
    #[cfg(feature = "listener")]
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.batch_offsets(), other.batch_offsets());
        ours != theirs && ours.start < theirs.end && theirs.start < ours.end
    }

    /// Returns a buffer and the range in it that holds the record's batch as it is stored, so possibly compressed. A
    /// [detached](Self::detach) record has none.
    pub(crate) fn stored_batch(&self) -> Option<(Committed, Range<usize>)> {
        let Buffer::Batch(fetched) = &self.buffer else { return None };
        let buffer = fetched.committed();
        let range = fetched.range_in(&buffer).expect("a fetched batch is within the segment's appended bytes");
        Some((buffer, range))
    }

    pub(crate) fn is_transactional(&self) -> bool {
        match &self.buffer {
            Buffer::Batch(fetched) => is_transactional(fetched),
            Buffer::Own { is_transactional, .. } => *is_transactional,
            Buffer::Following(_) | Buffer::Absent => false,
        }
    }
}

/// Locates up to `max` records of the uncompressed batch in `bytes`, or returns `None` if that is invalid.
pub(in crate::queue) fn locate_batch(bytes: Vec<u8>, max: usize) -> Option<(Fetched, Vec<RecordLocation>)> {
    let batch = BatchView::parse(&bytes).ok()?;
    let mut found = Vec::new();
    batch.locate(batch.start(), Wanted { from: 0, max, shift: 0 }, &mut found, |_| ()).ok()?;
    let offsets = batch.header().base_offset..batch.header().end_offset();
    Some((Fetched::in_memory(bytes, offsets), found))
}

pub(in crate::queue) fn is_transactional(fetched: &Fetched) -> bool {
    fetched.batch().is_ok_and(|batch| batch.header().is_transactional())
}
