//! Finds the records that a poll returns within the batches that a cursor has verified. Consumers and followers share it.

use crate::batch::decode::{Progress, Wanted};
use crate::batch::header::BatchHeader;
use crate::batch::locate::RecordLocation;
use crate::batch::{BatchError, BatchView};
use crate::common::types::Offset;
use crate::storage::mmap::prefetch;

/// The maximum number of records and bytes that one poll returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

/// Appends the locations of the `wanted` records of `batch` to `records`, starting at `progress`, and returns how far it
/// got. The batch is at `wanted.shift` in a buffer of `buffer_len` bytes. After an error, `records` is unchanged.
#[inline(always)]
pub(crate) fn locate_in_batch(
    batch: &BatchView<'_>,
    progress: Option<Progress>,
    wanted: Wanted,
    buffer_len: usize,
    records: &mut Vec<RecordLocation>,
) -> Result<Progress, BatchError> {
    let (before, ahead) = (records.len(), prefetch_distance(batch.bytes().len(), buffer_len - wanted.shift));
    let located = batch.locate(progress.unwrap_or(batch.start()), wanted, records, move |it| prefetch(it, ahead));
    located.inspect_err(|_| records.truncate(before))
}

/// The condition for a batch to take the fast path of [`locate_following`].
#[derive(Clone, Copy)]
pub(crate) struct FastPath {
    /// Whether transactional batches need a decision by the `read_committed` filter.
    is_filtered: bool,
    records_left: usize,
}

impl FastPath {
    /// Returns whether all records of the batch fit in the poll and need no special handling.
    #[inline(always)]
    pub(crate) fn accepts(self, header: &BatchHeader) -> bool {
        let is_special = header.is_control() || self.is_filtered && header.is_transactional();
        !is_special && (1..=self.records_left).contains(&(header.records_count as usize))
    }
}

/// The result of [`locate_following`].
#[derive(Default)]
pub(crate) struct Located {
    /// The size of the batches whose records were added.
    pub(crate) bytes: usize,
    /// Whether the cursor has passed one more batch, whose records cannot be decoded. The caller moves the cursor back to
    /// its position, so that the next read reports the error.
    pub(crate) is_malformed: bool,
}

/// Appends the locations of the records in consecutive batches of one buffer, for as long as whole batches fit in `room`,
/// and advances `position` past them. `next` returns the next batch and its place in the buffer, if its argument accepts
/// the batch.
#[inline(always)]
pub(crate) fn locate_following<'a>(
    mut next: impl FnMut(FastPath) -> Option<(BatchView<'a>, usize)>,
    buffer_len: usize,
    is_filtered: bool,
    room: Limits,
    position: &mut Offset,
    records: &mut Vec<RecordLocation>,
) -> Located {
    let (mut fast_path, mut bytes) = (FastPath { is_filtered, records_left: room.records }, 0);
    while bytes < room.bytes
        && let Some((batch, shift)) = next(fast_path)
    {
        if locate_in_batch(&batch, None, Wanted { from: 0, max: usize::MAX, shift }, buffer_len, records).is_err() {
            return Located { bytes, is_malformed: true };
        }
        *position = batch.header().end_offset();
        fast_path.records_left -= batch.header().records_count as usize;
        bytes += batch.bytes().len();
    }
    Located { bytes, is_malformed: false }
}

/// Returns how far ahead of its records to prefetch while a batch of `batch_len` bytes is parsed. `available` is the number
/// of readable bytes from the batch's start.
///
/// Verifying a checksum waits for memory, and parsing does not, so the next batch is loaded while this one is parsed. A
/// reader near the end of the log prefetches nothing new: it would take cache lines from the appender.
#[inline]
fn prefetch_distance(batch_len: usize, available: usize) -> usize {
    let distance = batch_len.max(2 << 10);
    if batch_len + distance <= available { distance } else { 0 }
}
