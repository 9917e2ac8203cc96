//! Reads a partition's durable records in order, as jobs that borrow from the log's segments.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::decode::{Progress, Wanted};
use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::clients::queue::job_record::{JobRecord, is_transactional};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::isolation::filter::ReadCommittedFilter;
use crate::log::{Cursor, Fetched, Log};

/// A read position in a partition's log.
pub(crate) struct Reader {
    partition: Arc<Partition>,
    cursor: Cursor,
    /// The filter for `read_committed` isolation, which is the default. Only a share group can read without it.
    filter: Option<ReadCommittedFilter>,
    /// The total size of the batches that were read, after decompression.
    bytes_read: usize,
    /// The offset ranges skipped since the last call to [`take_skipped`](Self::take_skipped), each with the reason.
    skipped: Vec<(Range<Offset>, &'static str)>,
    position: Offset,
    /// A fetched batch that still has unread records, and where they start.
    rest: Option<(Arc<Fetched>, Progress)>,
}

/// The alert reason for jobs that are skipped because they are before the log start.
pub(crate) const DELETED: &str = "they were deleted before the queue delivered them";

/// The records that one `Reader::read` call returned, and the offset at which reading continues.
pub(crate) struct Read {
    pub(crate) records: Vec<JobRecord>,
    /// The next offset to read. All records before it have been returned or skipped.
    pub(crate) position: Offset,
}

impl Reader {
    pub(crate) fn new(context: &BrokerContext, partition: Arc<Partition>, position: Offset) -> Self {
        let mut cursor = Cursor::new(Arc::clone(partition.log()), position);
        cursor.resume();
        let filter = Some(ReadCommittedFilter::new(context.transaction_coordinator()));
        Self { partition, cursor, filter, bytes_read: 0, skipped: Vec::new(), position, rest: None }
    }

    /// Selects `read_committed` or `read_uncommitted` for the batches that are fetched from now on.
    pub(crate) fn set_read_committed(&mut self, context: &BrokerContext, is_on: bool) {
        if is_on != self.filter.is_some() {
            self.filter = is_on.then(|| ReadCommittedFilter::new(context.transaction_coordinator()));
        }
    }

    /// Returns a wrapping counter of the bytes that were read, after decompression.
    pub(crate) fn bytes_read(&self) -> usize {
        self.bytes_read
    }

    /// Returns whether the last read stopped before the end of a batch.
    pub(crate) fn is_inside_batch(&self) -> bool {
        self.rest.is_some()
    }

    /// Returns whether the last read stopped before the end of a transactional batch.
    pub(crate) fn is_inside_transactional_batch(&self) -> bool {
        self.rest.as_ref().is_some_and(|(rest, _)| is_transactional(rest))
    }

    /// Returns the next offset to read.
    pub(crate) fn position(&self) -> Offset {
        self.position
    }

    /// Moves the reader to `offset`, unless it is there.
    #[allow(dead_code, reason = "for the readers of parked jobs")]
    pub(crate) fn seek(&mut self, offset: Offset) {
        if offset != self.position {
            (self.position, self.rest) = (offset, None);
            self.cursor.seek(offset);
            self.cursor.resume();
        }
    }

    /// Returns whether the next records are still being fetched from another node, or are blocked by an open
    /// transaction.
    pub(crate) fn is_waiting(&self) -> bool {
        let log = self.partition.log();
        let has_news = self.filter.as_ref().and_then(|filter| filter.can_unblock(log, &self.cursor));
        self.rest.is_none() && !has_news.unwrap_or_else(|| log.remote().is_none() || self.cursor.has_received())
    }

    /// Returns the offsets that reads have skipped since the last call, each range with the reason.
    pub(crate) fn take_skipped(&mut self) -> Vec<(Range<Offset>, &'static str)> {
        std::mem::take(&mut self.skipped)
    }

    /// Reads up to `max` durable records, all from one batch.
    ///
    /// Skips records that retention has deleted, and corrupt ranges if the broker is configured to skip them.
    ///
    /// # Errors
    /// As [`Cursor::next`]. The position is unchanged after an error.
    pub(crate) fn read(&mut self, max: usize) -> Result<Read> {
        let records = match self.rest.take() {
            Some((rest, progress)) => self.read_batch(rest, Some(progress), max)?,
            None => self.fetch_plain()?.map_or(Ok(Vec::new()), |fetched| self.read_batch(fetched, None, max))?,
        };
        Ok(Read { records, position: self.position })
    }

    /// Fetches the next batch and decompresses it.
    fn fetch_plain(&mut self) -> Result<Option<Arc<Fetched>>> {
        let Some(mut fetched) = self.fetch()? else { return Ok(None) };
        if let Err(error) = fetched.inflate() {
            self.cursor.seek(self.position);
            return Err(self.partition.log().unreadable(&fetched, error));
        }
        self.bytes_read = self.bytes_read.wrapping_add(fetched.len());
        Ok(Some(Arc::new(fetched)))
    }

    fn fetch(&mut self) -> Result<Option<Fetched>> {
        let log = self.partition.log();
        let start = log.start();
        if self.position < start {
            let from = self.position.max(self.cursor.position().min(start));
            self.skipped.push((self.partition.transactions().skip_released(from)..start, DELETED));
            self.position = start;
            self.cursor.seek(self.position);
        }
        let (fetched, in_doubt) = match &mut self.filter {
            Some(filter) => (filter.next(log, &mut self.cursor, log.durable_end()), filter.take_skipped()),
            None => (self.cursor.next_when_repaired(log.durable_end()), Vec::new()),
        };
        for damage in self.cursor.take_skipped().into_iter().chain(in_doubt) {
            self.skipped.push((damage.from..damage.to, "the log is corrupt at these offsets"));
            self.partition.count_skipped(damage.to - damage.from);
            self.position = self.position.max(damage.to);
        }
        match fetched {
            // Retention deleted the records during the fetch.
            Err(Error::OffsetOutOfRange { .. }) if self.position < log.start() => self.fetch(),
            // Retention deleted them on another node. The next call starts at the new log start.
            Err(Error::OffsetOutOfRange { first, .. }) if self.position < first => Ok(None),
            Ok(None) => {
                // Also skip the offsets that compaction removed at the end of a segment.
                self.position = self.position.max(self.cursor.position());
                Ok(None)
            }
            Ok(Some(fetched)) => {
                self.partition.count_read(fetched.len());
                Ok(Some(fetched))
            }
            Err(error) => Err(error),
        }
    }

    /// Reads up to `max` records of `fetched`. `progress` is where an earlier read stopped in this batch.
    fn read_batch(&mut self, fetched: Arc<Fetched>, progress: Option<Progress>, max: usize) -> Result<Vec<JobRecord>> {
        let (batch, mut found) = (fetched.batch()?, Vec::new());
        let wanted = Wanted { from: self.position, max, shift: 0 };
        let progress =
            batch.locate(progress.unwrap_or(batch.start()), wanted, &mut found, |_| ()).map_err(|error| {
                self.cursor.seek(self.position);
                self.partition.log().unreadable(&fetched, error)
            })?;
        let records = found.iter().map(|it| JobRecord::new(&fetched, *it)).collect();
        match found.last().filter(|_| !progress.is_done()) {
            Some(last) => (self.position, self.rest) = (last.offset + 1, Some((fetched, progress))),
            // After compaction, the batch's end offset can be past its last record.
            None => self.position = fetched.end_offset(),
        }
        Ok(records)
    }

    /// Returns whether the log must be fsynced before this reader can continue: it has read all durable records, and
    /// more have been appended.
    pub(crate) fn wants_sync(&self) -> bool {
        wants_sync(self.partition.log(), self.position)
    }
}

/// Returns whether the record at offset `position` is appended but not yet fsynced. Returns `false` if the log has
/// failed, because an fsync is then impossible.
pub(crate) fn wants_sync(log: &Log, position: Offset) -> bool {
    position >= log.durable_end() && position < log.end() && log.failure().is_none()
}
