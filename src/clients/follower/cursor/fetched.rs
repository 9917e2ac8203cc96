//! The batches that a cursor returns, and the buffers that hold them.

use std::ops::Range;
use std::sync::Arc;

use crate::common::types::Offset;
use crate::log::batch_cursor::{self, BatchBody};
use crate::log::read_ahead::ReadAhead;
use crate::storage::mmap::Map;

/// Consecutive frames of a segment, which do not change while this value lives.
#[derive(Clone, Debug)]
pub(super) enum Buffer {
    /// The fsynced part of a mapped segment.
    Mapped(Arc<Map>),
    /// A copy, which starts at byte `at` of the segment.
    Copied { words: Arc<Vec<usize>>, at: u64 },
}

impl Buffer {
    /// Returns the byte range of the segment that `read_ahead` has verified in this buffer.
    #[inline]
    pub(super) fn verified(&self, read_ahead: &ReadAhead) -> Range<u64> {
        match self {
            Self::Mapped(map) => read_ahead.verified(map),
            Self::Copied { .. } => 0..0,
        }
    }

    /// Returns the bytes from `position` in the segment to the end of the buffer.
    #[inline]
    pub(super) fn bytes_from(&self, position: u64) -> &[u8] {
        match self {
            Self::Mapped(map) => map.slice(position..map.committed()),
            Self::Copied { words, at } => &bytemuck::cast_slice(words)[(position - at) as usize..],
        }
    }
}

/// A verified batch of a follower.
pub(crate) type Fetched = batch_cursor::Fetched<SegmentRange>;

/// The bytes of a batch in the map or the copy that holds them.
#[derive(Clone, Debug)]
pub(crate) struct SegmentRange {
    pub(super) buffer: Buffer,
    /// The base offset of the batch's segment.
    pub(super) segment: Offset,
    /// The batch's byte range in its segment.
    pub(super) bytes: Range<u64>,
}

impl BatchBody for SegmentRange {
    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.buffer()[..(self.bytes.end - self.bytes.start) as usize]
    }

    #[inline]
    fn buffer(&self) -> &[u8] {
        self.buffer.bytes_from(self.bytes.start)
    }
}
