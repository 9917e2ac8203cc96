//! What the cursor of an open log and the cursor of a follower have in common, so that one reader and one `read_committed`
//! filter serve both.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::header::BatchHeader;
use crate::batch::{BatchError, BatchView, compression};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::following::Following;
use crate::platform::sync::{Ordering, StaticCounter};

/// A read position in a partition, which yields verified batches in order.
pub(crate) trait BatchCursor {
    type Body: BatchBody;

    /// Returns the next offset to read. This can be past the end of the last batch if compaction has left a gap.
    fn position(&self) -> Offset;

    /// Moves the cursor to `offset`, typically one that it has read. The next read checks whether it is in range.
    fn rewind(&mut self, offset: Offset);

    /// Returns the next batch that ends after the position, or `None` if there is none yet. A cursor that can see more than
    /// its reader may returns only batches that start below `visible`.
    fn next_batch(&mut self, visible: Offset) -> Result<Option<Fetched<Self::Body>>>;

    /// Returns a reader of the batches below `visible` that follow `last`, the batch that this cursor returned last.
    /// Returns `None` if the next batch cannot be in the [`buffer`](Fetched::buffer) of `last`.
    fn following<'a>(&self, last: &'a Fetched<Self::Body>, visible: Offset) -> Option<Following<'a>>;

    /// Moves the cursor past the batches that `following` has read.
    fn pass(&mut self, following: &Following<'_>);

    /// Returns the error for an intact batch whose records cannot be decoded.
    fn unreadable(&self, fetched: &Fetched<Self::Body>, error: BatchError) -> Error;

    /// Fails if the batch with `header` stands for deleted records, of which a reader at `position` must learn.
    fn check_not_deleted(&self, _header: &BatchHeader, _position: Offset) -> Result<()> {
        Ok(())
    }
}

/// The storage that holds a batch's bytes.
pub(crate) trait BatchBody: Clone {
    /// Returns the batch as it is stored.
    fn bytes(&self) -> &[u8];

    /// Returns the batch as it is stored, and whatever follows it in the same storage.
    fn buffer(&self) -> &[u8];
}

/// A verified batch. It keeps the segment mapping or buffer that holds its bytes alive.
#[derive(Clone, Debug)]
pub(crate) struct Fetched<B> {
    pub(crate) body: B,
    pub(crate) offsets: Range<Offset>,
    pub(crate) is_compressed: bool,
    /// The decompressed batch, once `inflate` has been called.
    plain: Option<Arc<Inflated>>,
}

/// The memory for the decompressed batches of all readers in the process, beyond which they keep none for later.
const INFLATED_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 32 << 20 };
/// The memory that decompressed batches take at present. It orders no other memory.
static INFLATED_BYTES: StaticCounter = StaticCounter::new(0);

/// A decompressed batch, which counts in [`INFLATED_BYTES`].
#[derive(Debug)]
struct Inflated(Vec<u8>);

impl Inflated {
    fn new(bytes: Vec<u8>) -> Self {
        // Relaxed: see `INFLATED_BYTES`.
        INFLATED_BYTES.fetch_add(bytes.capacity(), Ordering::Relaxed);
        Self(bytes)
    }
}

impl Drop for Inflated {
    fn drop(&mut self) {
        // Relaxed: see `INFLATED_BYTES`.
        INFLATED_BYTES.fetch_sub(self.0.capacity(), Ordering::Relaxed);
    }
}

impl<B: BatchBody> Fetched<B> {
    #[inline]
    pub(crate) fn new(body: B, offsets: Range<Offset>, is_compressed: bool) -> Self {
        Self { body, offsets, is_compressed, plain: None }
    }

    /// Returns the batch's bytes as stored in the log, or decompressed after [`inflate`](Self::inflate).
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        self.plain.as_ref().map_or_else(|| self.body.bytes(), |plain| plain.0.as_slice())
    }

    /// Returns the batch's [`bytes`](Self::bytes), followed by those of the batches that [`BatchCursor::following`]
    /// returns.
    #[inline(always)]
    pub(crate) fn buffer(&self) -> &[u8] {
        if let Some(plain) = &self.plain { plain.0.as_slice() } else { self.body.buffer() }
    }

    /// Decompresses the batch if it is compressed, so that its records can be read. Later clones of this value share
    /// the decompressed buffer.
    ///
    /// # Errors
    /// The errors of [`compression::inflate`].
    #[inline]
    pub(crate) fn inflate(&mut self) -> Result<(), BatchError> {
        if self.is_compressed && self.plain.is_none() {
            self.plain = Some(Arc::new(Inflated::new(compression::inflate(&BatchView::parse(self.bytes())?)?)));
        }
        Ok(())
    }

    /// Calls `read` with the batch, decompressed if necessary, and keeps no copy. `read` must not wait for anything.
    ///
    /// # Errors
    /// The errors of `read` and of [`compression::with_inflated`].
    pub(crate) fn read_once<R>(
        &self,
        read: impl FnOnce(BatchView<'_>) -> Result<R, BatchError>,
    ) -> Result<R, BatchError> {
        let batch = BatchView::parse(self.bytes())?;
        if !self.is_compressed || self.plain.is_some() {
            return read(batch);
        }
        compression::with_inflated(&batch, usize::MAX, |plain| read(BatchView::parse(&plain)?))?
    }

    /// Returns whether the batch is decompressed, and all such batches together exceed `times` their budget.
    #[inline]
    pub(crate) fn exceeds_budget(&self, times: usize) -> bool {
        // Relaxed: see `INFLATED_BYTES`.
        self.plain.is_some() && INFLATED_BYTES.load(Ordering::Relaxed) > times * INFLATED_BYTES_MAX
    }

    /// Lets go of the decompressed bytes, until the next call of [`inflate`](Self::inflate).
    pub(crate) fn deflate(&mut self) {
        self.plain = None;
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

    /// Returns the length of [`bytes`](Self::bytes).
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.bytes().len()
    }
}
