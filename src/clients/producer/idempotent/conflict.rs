//! Finds false duplicates: records that their sequence number marks as stored, although the log does not hold them.
//!
//! Deduplication compares only numbers. An application that merges several sources under one producer name, or reuses a
//! number, therefore loses records. The log has each record's number in a header, so it can show the difference.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::numbering::number_of;
use crate::broker::partition::Partition;
use crate::common::config::Visibility;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::Offset;
use crate::log::cursor::Fetched;
use crate::log::{Cursor, Log};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The longest wait for a batch of a log that is stored elsewhere.
const READ_WAIT: Duration = Duration::from_secs(30);

/// The end of an earlier search: before `offset`, the producer has stored no number above `number`. A replay goes on from there,
/// so it needs no binary search for each send.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compared {
    number: u64,
    offset: Offset,
}

/// A search among the records that one producer name has stored in a partition. Their numbers increase with the offset.
pub(super) struct StoredRecords<'a> {
    log: &'a Arc<Log>,
    /// Fires when batches have arrived from the broker or node that stores the log.
    arrived: &'a Notify,
    /// All producer IDs that the name has had.
    ids: &'a [i64],
    /// The offset after the name's last record.
    end: Offset,
    compared: &'a mut Option<Compared>,
    /// Whether batches may have escaped the search, because they are compacted or corrupt.
    has_gaps: bool,
}

/// One batch of the producer, with at least one record.
struct StoredBatch {
    base: Offset,
    end: Offset,
    last_number: u64,
}

impl<'a> StoredRecords<'a> {
    pub(super) fn new(
        partition: &'a Partition,
        ids: &'a [i64],
        end: Offset,
        compacts: bool,
        compared: &'a mut Option<Compared>,
    ) -> Self {
        let arrived = partition.visibility_notify(Visibility::APPENDED);
        Self { log: partition.log(), arrived, ids, end, compared, has_gaps: compacts }
    }

    /// Returns the number of the first of `duplicates` that was never stored, or was stored with another key or value.
    /// Their numbers must increase. A record that retention or compaction may have removed is not a conflict.
    ///
    /// # Errors
    /// The errors of [`Cursor::next`], except that deleted records are not an error.
    pub(super) fn first_conflict(mut self, duplicates: &[(u64, &Record<'_>)]) -> Result<Option<u64>> {
        match self.compare(duplicates) {
            Err(Error::OffsetOutOfRange { .. }) => Ok(None),
            compared => compared,
        }
    }

    fn compare(&mut self, mut duplicates: &[(u64, &Record<'_>)]) -> Result<Option<u64>> {
        let (Some((first, _)), Some(&(last, _))) = (duplicates.first(), duplicates.last()) else { return Ok(None) };
        let start = self.log.start();
        let passed = self.compared.filter(|it| it.number < *first && it.offset <= self.end);
        let from = self.skip_below(*first, passed.map_or(start, |it| it.offset.max(start)))?;
        // A missing number may have been deleted, until the search has seen a lower one or the whole log.
        let mut is_past_deleted = start == 0 || from > start;
        let mut cursor = Cursor::new(Arc::clone(self.log), from);
        let mut conflict = None;
        // A later search may start after this one only if no number above `last` can have been deleted.
        let mut covers_later_numbers = is_past_deleted;
        while conflict.is_none() && !duplicates.is_empty() {
            let mut missing = None;
            let mut differs = None;
            let batch = self.next_batch(&mut cursor, self.end, |number, stored| {
                let (skipped, rest) = duplicates.split_at(duplicates.partition_point(|(sent, _)| *sent < number));
                missing = missing.or(skipped.first().filter(|_| is_past_deleted).map(|(sent, _)| *sent));
                duplicates = rest;
                is_past_deleted = true;
                covers_later_numbers |= number <= last;
                if let Some((_, record)) = rest.first().filter(|(sent, _)| *sent == number) {
                    differs = differs.or((stored != (record.key, record.value)).then_some(number));
                    duplicates = &rest[1..];
                }
            })?;
            let Some(batch) = batch else { break };
            // The next send may have further numbers of this batch.
            *self.compared = covers_later_numbers.then_some(match last < batch.last_number {
                true => Compared { number: last, offset: batch.base },
                false => Compared { number: batch.last_number, offset: batch.end },
            });
            conflict = missing.filter(|_| !self.has_gaps).into_iter().chain(differs).min();
        }
        Ok(conflict)
    }

    /// Returns an offset from `low` on, before which the producer has stored only numbers below `number`.
    fn skip_below(&mut self, number: u64, mut low: Offset) -> Result<Offset> {
        let mut high = self.end;
        let mut is_first_step = true;
        while low < high {
            // In a replay, the very next batch has the number.
            let middle = if std::mem::take(&mut is_first_step) { low } else { low + (high - low) / 2 };
            match self.next_batch(&mut Cursor::new(Arc::clone(self.log), middle), high, |_, _| ())? {
                Some(batch) if batch.last_number < number => low = batch.end,
                Some(batch) => high = batch.base.min(middle),
                None => high = middle,
            }
        }
        Ok(low)
    }

    /// Returns the next batch that starts below `end`, and waits for it if the log is stored elsewhere.
    fn read(&self, cursor: &mut Cursor, end: Offset) -> Result<Option<Fetched>> {
        loop {
            let fetched = cursor.next(end)?;
            if fetched.is_some() || self.log.remote().is_none() || cursor.position() >= end {
                return Ok(fetched.filter(|fetched| fetched.base_offset() < end));
            }
            let way_out = "the partition's broker sends no records; try again";
            let late = || Error::Timeout { what: "comparing a duplicate with the log", after: READ_WAIT, way_out };
            self.arrived.wait(Deadline::after(READ_WAIT), || cursor.has_received().then_some(())).ok_or_else(late)?;
        }
    }

    /// Reads the producer's next batch that starts below `end`, and passes each number with its key and value to `visit`.
    fn next_batch(
        &mut self,
        cursor: &mut Cursor,
        end: Offset,
        mut visit: impl FnMut(u64, (Option<&[u8]>, Option<&[u8]>)),
    ) -> Result<Option<StoredBatch>> {
        loop {
            let fetched = self.read(cursor, end)?;
            self.has_gaps |= !cursor.take_skipped().is_empty();
            let Some(mut fetched) = fetched else { return Ok(None) };
            if !self.ids.contains(&fetched.batch()?.header().producer_id) {
                continue;
            }
            self.has_gaps |= fetched.inflate().is_err();
            let mut last_number = None;
            for record in fetched.batch()?.records().flatten() {
                let Some(number) = number_of(&record) else { continue };
                visit(number, (record.key(), (!record.is_tombstone()).then(|| record.value())));
                last_number = Some(number);
            }
            if let Some(last_number) = last_number {
                return Ok(Some(StoredBatch { base: fetched.base_offset(), end: fetched.end_offset(), last_number }));
            }
        }
    }
}
