//! The reader of one partition, which consumers, queues and followers share.
//!
//! It keeps a position, applies `read_committed`, decompresses batches and locates their records. Its owner chooses which
//! partition to read next, and what to do about deleted records.

pub(crate) mod active;
pub(crate) mod runs;

use std::time::Duration;

use crate::batch::decode::{Progress, Wanted};
use crate::batch::header::BatchHeader;
use crate::batch::locate::RecordLocation;
use crate::batch::{BatchError, BatchView};
use crate::broker::partition::Partition;
use crate::common::error::{Corruption, Result};
use crate::common::types::Offset;
use crate::log::batch_cursor::{BatchCursor, Fetched};
use crate::log::isolation::filter::{BodyOf, MarkerSource, ReadCommittedFilter};
use crate::log::isolation::log_markers::LogMarkers;
use crate::storage::mmap::prefetch;

/// How long a read for a queue or for its lag waits for a batch from another node.
pub(crate) const REMOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of records and bytes that one poll returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

impl Limits {
    /// Kafka's default `max.poll.records`, and its default `max.partition.fetch.bytes`.
    pub(crate) const DEFAULT: Self = Self { records: 500, bytes: 1 << 20 };
}

/// One reader's state in one partition. `S` determines the kind of cursor.
pub(crate) struct PartitionReader<S: MarkerSource> {
    /// The cursor is past `position` while the reader is inside a batch. Move it with [`seek`](Self::seek).
    pub(crate) cursor: S::Cursor,
    /// The filter for aborted and open transactions, or `None` for `read_uncommitted`.
    pub(crate) filter: Option<Box<ReadCommittedFilter<S>>>,
    /// The offset of the next record to return.
    position: Offset,
    /// A batch whose remaining records did not fit in the previous read, and where those records start.
    rest: Option<(Fetched<BodyOf<S>>, Progress)>,
    /// The stored size of the batches that were fetched since the last [`take_bytes_read`](Self::take_bytes_read).
    bytes_read: usize,
}

impl<S: MarkerSource> PartitionReader<S> {
    pub(crate) fn new(cursor: S::Cursor, filter: Option<Box<ReadCommittedFilter<S>>>) -> Self {
        Self { position: cursor.position(), cursor, filter, rest: None, bytes_read: 0 }
    }

    /// Returns the offset of the next record to return.
    pub(crate) fn position(&self) -> Offset {
        self.position
    }

    /// Returns the batch in which the last read stopped, if that has more records.
    pub(crate) fn rest(&self) -> Option<&Fetched<BodyOf<S>>> {
        self.rest.as_ref().map(|(rest, _)| rest)
    }

    /// Returns whether the reader is inside a decompressed batch for which there is no room. Its owner should finish that batch
    /// before it turns to another partition, or else call [`shed`](Self::shed).
    #[inline]
    pub(crate) fn exceeds_budget(&self) -> bool {
        self.rest().is_some_and(|rest| rest.exceeds_budget(1))
    }

    /// Frees the batch if the [budget](Self::exceeds_budget) is exceeded fourfold. The next read decompresses it again, which is
    /// too costly to do merely because consumers have filled the budget.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn shed(&mut self) {
        self.rest.iter_mut().filter(|(rest, _)| rest.exceeds_budget(4)).for_each(|(rest, _)| rest.deflate());
    }

    /// Moves to `offset`. The next read checks whether it is in range.
    pub(crate) fn seek(&mut self, offset: Offset) {
        self.position = offset;
        self.rest = None;
        self.cursor.rewind(offset);
    }

    /// Stops keeping the [`rest`](Self::rest) alive. The next read fetches that batch again.
    pub(crate) fn release_rest(&mut self) {
        if self.rest.is_some() {
            self.seek(self.position);
        }
    }

    /// Returns the stored size of the batches that were fetched since the last call.
    pub(crate) fn take_bytes_read(&mut self) -> usize {
        std::mem::take(&mut self.bytes_read)
    }

    /// Appends to `records` the locations of up to `max` records of the next batch below `visible`, and advances the position
    /// past them. Returns the batch, or `None` if there is none yet. A transaction marker adds no records, and neither does a
    /// batch of which compaction left only the header. Only a single record can exceed `max.bytes`.
    ///
    /// # Errors
    /// The errors of the cursor and the filter, and one for records that cannot be decoded. The position is then at the
    /// first unread record, so the next read reports the error again.
    #[inline]
    pub(crate) fn read_batch(
        &mut self,
        visible: Offset,
        max: Limits,
        records: &mut Vec<RecordLocation>,
    ) -> Result<Option<Fetched<BodyOf<S>>>> {
        let (mut fetched, progress) = match self.rest.take() {
            Some((rest, progress)) => (rest, Some(progress)),
            None => match self.next_batch(visible)? {
                Some(fetched) => (fetched, None),
                None => return Ok(None),
            },
        };
        self.locate(&mut fetched, progress, max, records).inspect_err(|_| self.seek(self.position))?;
        Ok(Some(fetched))
    }

    /// Returns the next batch that the isolation level allows.
    #[inline]
    fn next_batch(&mut self, visible: Offset) -> Result<Option<Fetched<BodyOf<S>>>> {
        let next = match &mut self.filter {
            None => self.cursor.next_batch(visible),
            Some(filter) => filter.next(&mut self.cursor, visible),
        };
        // The cursor may have passed aborted records, corrupt ranges, or offsets that compaction removed.
        if let Ok(Some(fetched)) = &next {
            self.position = self.position.max(fetched.base_offset());
            self.bytes_read = self.bytes_read.wrapping_add(fetched.len());
        } else {
            self.position = self.position.max(self.cursor.position());
        }
        next
    }

    /// Appends the locations of up to `max` records of `fetched`, from the position on, and advances the position past
    /// them. `progress` is where an earlier read stopped in this batch.
    fn locate(
        &mut self,
        fetched: &mut Fetched<BodyOf<S>>,
        progress: Option<Progress>,
        max: Limits,
        records: &mut Vec<RecordLocation>,
    ) -> Result<()> {
        fetched.inflate().map_err(|error| self.cursor.unreadable(fetched, error))?;
        let batch = fetched.batch()?;
        self.cursor.check_not_deleted(batch.header(), self.position)?;
        let mut wanted = Wanted { from: self.position, max: max.records, shift: 0 };
        if fetched.len() > max.bytes {
            wanted.max = count_within(&batch, progress, wanted, max.bytes);
        }
        let located = locate_in_batch(&batch, progress, wanted, fetched.buffer().len(), records);
        let progress = located.map_err(|error| self.cursor.unreadable(fetched, error))?;
        match records.last().filter(|_| !progress.is_done()) {
            Some(last) => (self.position, self.rest) = (last.offset + 1, Some((fetched.clone(), progress))),
            // After compaction, the batch's end offset can be well past its last record.
            None => self.position = fetched.end_offset(),
        }
        Ok(())
    }

    /// Appends the locations of the records in the batches that follow `last` in its buffer, for as long as whole batches
    /// fit in `room` and need no special handling. Advances the position past them, and returns the size of the batches.
    #[inline(never)]
    pub(crate) fn read_following(
        &mut self,
        last: &Fetched<BodyOf<S>>,
        visible: Offset,
        room: Limits,
        records: &mut Vec<RecordLocation>,
    ) -> usize {
        if self.rest.is_some() || self.filter.as_ref().is_some_and(|filter| !filter.is_clear()) {
            return 0;
        }
        let Some(mut following) = self.cursor.following(last, visible) else { return 0 };
        let buffer_len = last.buffer().len();
        let is_filtered = self.filter.is_some();
        let records_end = records.len().saturating_add(room.records);
        let mut bytes = 0;
        let mut is_single = last.offsets.end - last.offsets.start == 1;
        loop {
            if is_single {
                bytes +=
                    following.locate_singles(records_end - records.len(), room.bytes.saturating_sub(bytes), records);
                self.position = following.offsets.start;
            }
            // A batch that does not fit is left to `read_batch`, which can divide it.
            let is_wanted = |header: &BatchHeader| {
                header.batch_len <= room.bytes.saturating_sub(bytes)
                    && is_plain(header, is_filtered, records_end - records.len())
            };
            let Some((batch, shift)) = following.next_if(is_wanted) else { break };
            if locate_in_batch(&batch, None, Wanted { from: 0, max: usize::MAX, shift }, buffer_len, records).is_err() {
                break;
            }
            self.position = batch.header().end_offset();
            is_single = batch.header().records_count == 1;
            bytes += batch.bytes().len();
        }
        self.cursor.pass(&following);
        // If the cursor has passed a batch whose records cannot be decoded, the next read must report it.
        self.cursor.rewind(self.position);
        if let Some(filter) = &mut self.filter {
            filter.passed_to(self.position);
        }
        self.bytes_read = self.bytes_read.wrapping_add(bytes);
        bytes
    }
}

impl PartitionReader<LogMarkers> {
    /// Returns whether the open transaction that blocks this `read_committed` reader may have ended, or `None` if no
    /// transaction blocks the reader.
    pub(crate) fn can_unblock(&self) -> Option<bool> {
        self.filter.as_ref().filter(|filter| filter.is_blocked(&self.cursor))?.source.can_advance(self.cursor.log())
    }

    /// Returns the corrupt ranges that reads have skipped since the last call, and adds them to the metrics of `partition`.
    pub(crate) fn take_skipped(&mut self, partition: &Partition) -> Vec<Corruption> {
        let skipped = self.take_corrupt();
        skipped.iter().for_each(|damage| partition.count_skipped(damage.to - damage.from));
        skipped
    }

    /// Returns the corrupt ranges that reads have skipped since the last call, without counting them.
    pub(crate) fn take_corrupt(&mut self) -> Vec<Corruption> {
        let mut skipped = self.cursor.take_skipped();
        self.filter.iter_mut().for_each(|filter| skipped.append(&mut filter.skipped));
        skipped
    }
}

/// Returns whether a batch has between 1 and `records_left` records, none of which need a decision by the `read_committed`
/// filter.
#[inline(always)]
fn is_plain(header: &BatchHeader, is_filtered: bool, records_left: usize) -> bool {
    let is_special = header.is_control() || is_filtered && header.is_transactional();
    !is_special && (1..=records_left).contains(&(header.records_count as usize))
}

/// Returns how many of the `wanted` records of `batch` after `progress` fit into `bytes`, or 1 if none does.
#[cold]
fn count_within(batch: &BatchView<'_>, mut progress: Option<Progress>, wanted: Wanted, bytes: usize) -> usize {
    const STEP: usize = 512;
    let mut records = Vec::new();
    let mut count = 0;
    let mut total = 0;
    // After an error, the caller meets it too.
    while count < wanted.max
        && progress.is_none_or(|progress| !progress.is_done())
        && let step = (Wanted { max: STEP.min(wanted.max - count), ..wanted })
        && let Ok(next) = locate_in_batch(batch, progress, step, batch.bytes().len(), &mut records)
    {
        for record in records.drain(..) {
            total += record.len();
            if total > bytes {
                return count.max(1);
            }
            count += 1;
        }
        progress = Some(next);
    }
    wanted.max
}

/// Appends the locations of the `wanted` records of `batch` to `records`, starting at `progress`, and returns how far it
/// got. The batch is at `wanted.shift` in a buffer of `buffer_len` bytes. After an error, `records` is unchanged.
#[inline(always)]
fn locate_in_batch(
    batch: &BatchView<'_>,
    progress: Option<Progress>,
    wanted: Wanted,
    buffer_len: usize,
    records: &mut Vec<RecordLocation>,
) -> Result<Progress, BatchError> {
    let before = records.len();
    let ahead = prefetch_distance(batch.bytes().len(), buffer_len - wanted.shift);
    let located = batch.locate(progress.unwrap_or(batch.start()), wanted, records, move |it| prefetch(it, ahead));
    located.inspect_err(|_| records.truncate(before))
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
