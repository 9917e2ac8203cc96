//! Reads a partition's durable records in order, as jobs that borrow from the log's segments.

use std::ops::Range;
use std::sync::Arc;

use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::record::{RawHeaders, RecordView};
use crate::common::types::{Offset, Timestamp};
use crate::log::isolation::filter::ReadCommittedFilter;
use crate::log::{Cursor, Fetched, Log};

/// A zero-copy handle to a job's record. It keeps the log segment that contains the record memory-mapped.
#[derive(Clone, Debug)]
pub(crate) struct JobRecord {
    /// The record batch that contains this record, shared with the batch's other records.
    fetched: Arc<Fetched>,
    offset: Offset,
    timestamp: Timestamp,
    key: Option<ByteRange>,
    value: Option<ByteRange>,
    headers_count: u32,
    headers: ByteRange,
}

/// A byte range within a batch.
#[derive(Clone, Copy, Debug)]
struct ByteRange {
    start: u32,
    len: u32,
}

impl ByteRange {
    fn of(part: &[u8], whole: &[u8]) -> Self {
        // Both are addresses within one batch, which is at most 1 GiB.
        let start = part.as_ptr().addr().saturating_sub(whole.as_ptr().addr()) as u32;
        Self { start, len: part.len() as u32 }
    }

    fn get(self, whole: &[u8]) -> &[u8] {
        let start = self.start as usize;
        whole.get(start..start + self.len as usize).unwrap_or_default()
    }
}

impl JobRecord {
    fn of(record: &RecordView<'_>, fetched: &Arc<Fetched>) -> Self {
        let whole = fetched.bytes();
        Self {
            fetched: Arc::clone(fetched),
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.map(|key| ByteRange::of(key, whole)),
            value: record.value.map(|value| ByteRange::of(value, whole)),
            headers_count: record.headers.count,
            headers: ByteRange::of(record.headers.bytes, whole),
        }
    }

    /// Returns the record, borrowed from its batch.
    pub(crate) fn view(&self) -> RecordView<'_> {
        let whole = self.fetched.bytes();
        RecordView {
            offset: self.offset,
            timestamp: self.timestamp,
            key: self.key.map(|key| key.get(whole)),
            value: self.value.map(|value| value.get(whole)),
            headers: RawHeaders { count: self.headers_count, bytes: self.headers.get(whole) },
        }
    }

    pub(crate) fn offset(&self) -> Offset {
        self.offset
    }

    pub(crate) fn timestamp(&self) -> Timestamp {
        self.timestamp
    }
}

/// A read position in a partition's log, with `read_committed` isolation.
pub(crate) struct Reader {
    partition: Arc<Partition>,
    cursor: Cursor,
    filter: ReadCommittedFilter,
    /// The offset ranges skipped since the last call to [`take_skipped`](Self::take_skipped), each with the reason.
    skipped: Vec<(Range<Offset>, &'static str)>,
    position: Offset,
    /// A fetched batch that still has unread records.
    rest: Option<Arc<Fetched>>,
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
        let filter = ReadCommittedFilter::new(context.transaction_coordinator());
        Self { partition, cursor, filter, skipped: Vec::new(), position, rest: None }
    }

    /// Returns the next offset to read.
    pub(crate) fn position(&self) -> Offset {
        self.position
    }

    /// Returns whether the next records are still being fetched from another node, or are blocked by an open
    /// transaction.
    pub(crate) fn is_waiting(&self) -> bool {
        let log = self.partition.log();
        let has_news = self.filter.can_unblock(log, &self.cursor);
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
        let fetched = match self.rest.take() {
            Some(rest) => Some(rest),
            None => self.fetch_plain()?,
        };
        let mut records = Vec::new();
        if let Some(fetched) = fetched {
            self.read_batch(&fetched, max, &mut records)?;
            if self.position < fetched.end_offset() {
                self.rest = Some(fetched);
            }
        }
        Ok(Read { records, position: self.position })
    }

    /// Fetches the next batch and decompresses it.
    fn fetch_plain(&mut self) -> Result<Option<Arc<Fetched>>> {
        let Some(mut fetched) = self.fetch()? else { return Ok(None) };
        if let Err(error) = fetched.inflate() {
            self.cursor.seek(self.position);
            return Err(self.partition.log().unreadable(&fetched, error));
        }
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
        let fetched = self.filter.next(log, &mut self.cursor, log.durable_end());
        for damage in self.cursor.take_skipped().into_iter().chain(self.filter.take_skipped()) {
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

    fn read_batch(&mut self, fetched: &Arc<Fetched>, max: usize, records: &mut Vec<JobRecord>) -> Result<()> {
        let from = self.position;
        for record in fetched.batch()?.records_from(from).take(max) {
            match record {
                Ok(record) => records.push(JobRecord::of(&record, fetched)),
                Err(error) => {
                    self.cursor.seek(from);
                    return Err(self.partition.log().unreadable(fetched, error));
                }
            }
        }
        // If fewer than `max` records were left, move to the batch's end offset, which can be past its last record.
        let last = records.last().filter(|_| records.len() >= max);
        self.position = last.map_or(fetched.end_offset(), |last| last.offset + 1);
        Ok(())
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
