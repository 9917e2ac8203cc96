//! The batches that a cursor returns, and the buffers that hold them.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::{BatchError, BatchView, compression};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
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
    /// Returns the bytes from `position` in the segment to the end of the buffer.
    #[inline]
    pub(super) fn bytes_from(&self, position: u64) -> &[u8] {
        match self {
            Self::Mapped(map) => map.slice(position..map.committed()),
            Self::Copied { words, at } => &bytemuck::cast_slice(words)[(position - at) as usize..],
        }
    }
}

/// A verified batch. It keeps the map or the copy that holds its bytes alive.
#[derive(Clone, Debug)]
pub(crate) struct Fetched {
    pub(super) buffer: Buffer,
    /// The base offset of the batch's segment.
    pub(super) segment: Offset,
    /// The batch's byte range in its segment.
    pub(super) bytes: Range<u64>,
    pub(super) offsets: Range<Offset>,
    pub(super) is_compressed: bool,
    /// The decompressed batch, once `inflate` has been called.
    pub(super) plain: Option<Arc<Vec<u8>>>,
}

impl Fetched {
    /// Returns the batch's bytes as stored in the log, or decompressed after [`inflate`](Self::inflate).
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer()[..self.len()]
    }

    /// Returns the batch's [`bytes`](Self::bytes), followed by those of the batches that
    /// [`FileCursor::following`](super::FileCursor::following) returns.
    #[inline]
    pub(crate) fn buffer(&self) -> &[u8] {
        match &self.plain {
            None => self.buffer.bytes_from(self.bytes.start),
            Some(plain) => plain,
        }
    }

    /// Returns the length of [`bytes`](Self::bytes).
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.plain.as_ref().map_or((self.bytes.end - self.bytes.start) as usize, |plain| plain.len())
    }

    /// Decompresses the batch if it is compressed, so that its records can be read.
    ///
    /// # Errors
    /// The errors of [`compression::inflate`].
    #[inline]
    pub(crate) fn inflate(&mut self) -> Result<(), BatchError> {
        if self.is_compressed && self.plain.is_none() {
            self.plain = Some(Arc::new(compression::inflate(&BatchView::parse(self.bytes())?)?));
        }
        Ok(())
    }

    /// Returns a parsed view of the batch.
    ///
    /// # Errors
    /// Fails only if another program has overwritten the segment since the batch was fetched.
    #[inline]
    pub(crate) fn batch(&self) -> Result<BatchView<'_>> {
        BatchView::parse(self.bytes()).map_err(|error| Error::Unsupported {
            what: format!("the batch at offset {} changed while it was read: {error}", self.offsets.start),
        })
    }

    /// Returns the first offset of the batch.
    pub(crate) fn base_offset(&self) -> Offset {
        self.offsets.start
    }

    /// Returns the offset after the batch.
    pub(crate) fn end_offset(&self) -> Offset {
        self.offsets.end
    }
}
