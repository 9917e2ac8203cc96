//! Counts and scans the records of a partition without consuming them.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use crate::broker::partition::Partition;
use crate::clients::reader::REMOTE_TIMEOUT;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, next_in};
use crate::log::isolation::index::Counted;
use crate::log::{Cursor, Fetched};
use crate::platform::time::Deadline;

/// The size that a scan is charged for a record, besides its contents.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The callback of a scan. It returns `Break` to end the scan.
pub(crate) type Visit<'a> = dyn FnMut(&RecordView<'_>) -> ControlFlow<()> + 'a;

/// The records of one partition. Transaction markers and aborted records are not among them.
///
/// `ranges` are always sorted, disjoint, and within [`offsets`](Self::offsets).
pub(crate) trait JobLog {
    /// Returns the log's offset range when this value was created.
    fn offsets(&self) -> Range<Offset>;

    /// Counts the records in `ranges`. Reads a bounded part of the log, and beyond it counts every offset.
    fn count(&self, ranges: &[Range<Offset>]) -> Result<u64>;

    /// Calls `visit` for each record in `ranges`, in order. Skips records that retention deletes meanwhile.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    fn scan(&self, ranges: &[Range<Offset>], visit: &mut Visit<'_>) -> Result<()>;
}

/// The number of bytes that scans may still read.
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
pub(crate) struct ScanBudget(pub(crate) usize);

impl ScanBudget {
    /// Charges a record. Returns `Break` if the budget was spent before it.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn spend(&mut self, record: &RecordView<'_>) -> ControlFlow<()> {
        if self.0 == 0 {
            return ControlFlow::Break(());
        }
        let contents = record.key().map_or(0, <[u8]>::len) + record.value().len() + record.headers.len();
        self.0 = self.0.saturating_sub(contents + RECORD_OVERHEAD_BYTES);
        ControlFlow::Continue(())
    }
}

/// Returns the number of offsets in `ranges`.
pub(crate) fn offsets_in(ranges: &[Range<Offset>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Returns the parts of `ranges` from `offset` on.
#[cfg(feature = "queues")]
pub(crate) fn ranges_from(ranges: &[Range<Offset>], offset: Offset) -> Vec<Range<Offset>> {
    ranges.iter().map(|range| range.start.max(offset)..range.end).filter(|range| !range.is_empty()).collect()
}

/// Returns a range for each of the sorted `offsets` that is in `log`.
#[cfg(feature = "queues")]
pub(crate) fn single_ranges(offsets: impl IntoIterator<Item = Offset>, log: &dyn JobLog) -> Vec<Range<Offset>> {
    offsets.into_iter().filter(|offset| log.offsets().contains(offset)).map(|offset| offset..offset + 1).collect()
}

/// A partition of a broker in this process. Reading it changes no metric of the partition.
pub(crate) struct PartitionLog {
    partition: Arc<Partition>,
    offsets: Range<Offset>,
    counted: Counted,
}

impl PartitionLog {
    /// Takes the offsets that this broker knows, without asking another node.
    pub(crate) fn cached(partition: &Arc<Partition>, is_read_committed: bool) -> Self {
        let start = partition.log().start();
        let offsets = start..partition.log().visible_end(Visibility::APPENDED).max(start);
        let counted = if is_read_committed { Counted::Committed } else { Counted::NotAborted };
        Self { partition: Arc::clone(partition), offsets, counted }
    }

    /// Takes the current offsets, which may block on another node.
    ///
    /// # Errors
    /// Any error from asking that node.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn current(partition: &Arc<Partition>, is_read_committed: bool) -> Result<Self> {
        partition.log().offset_of(Start::Latest, Visibility::APPENDED)?;
        Ok(Self::cached(partition, is_read_committed))
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.partition.log().remote().is_some()
    }

    fn records_in(&self, offsets: Range<Offset>) -> u64 {
        self.partition.transactions().lag(self.partition.log(), offsets, self.counted)
    }

    /// Returns whether every offset in `ranges`, and between them, counts as a record.
    fn is_plain(&self, ranges: &[Range<Offset>]) -> bool {
        let ends = ranges.first().zip(ranges.last());
        ends.is_none_or(|(first, last)| self.records_in(first.start..last.end) == last.end - first.start)
    }

    /// Returns the next batch, or `None` at the end of the log.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    fn fetch(&self, cursor: &mut Cursor) -> Result<Option<Fetched>> {
        let deadline = Deadline::after(REMOTE_TIMEOUT);
        loop {
            let fetched = cursor.next(self.offsets.end)?;
            if fetched.is_some() || !self.is_remote() || cursor.position() >= self.offsets.end {
                return Ok(fetched);
            }
            let arrived = self.partition.visibility_notify(Visibility::APPENDED);
            arrived.wait_without_spinning(deadline, || cursor.has_received().then_some(()));
            if deadline.left().is_none() {
                let way_out = "check that the nodes with replicas of the partition are running";
                return Err(Error::Timeout { what: "reading jobs from another node", after: REMOTE_TIMEOUT, way_out });
            }
        }
    }
}

impl JobLog for PartitionLog {
    fn offsets(&self) -> Range<Offset> {
        self.offsets.clone()
    }

    fn count(&self, ranges: &[Range<Offset>]) -> Result<u64> {
        Ok(match ranges {
            [range] => self.records_in(range.clone()),
            _ if self.is_plain(ranges) => offsets_in(ranges),
            _ => ranges.iter().map(|range| self.records_in(range.clone())).sum(),
        })
    }

    fn scan(&self, mut ranges: &[Range<Offset>], visit: &mut Visit<'_>) -> Result<()> {
        let (log, is_plain) = (self.partition.log(), self.is_plain(ranges));
        let Some(mut position) = next_in(&mut ranges, 0) else { return Ok(()) };
        let mut cursor = Cursor::new(Arc::clone(log), position);
        while let Some(from) = next_in(&mut ranges, position) {
            if from > cursor.position() {
                cursor.seek(from);
            }
            let mut fetched = match self.fetch(&mut cursor) {
                Ok(Some(fetched)) => fetched,
                Ok(None) => break,
                Err(Error::OffsetOutOfRange { first, .. }) if from < first => {
                    position = first;
                    continue;
                }
                Err(error) => return Err(error),
            };
            position = fetched.end_offset();
            let is_hidden = !is_plain && self.records_in(from.max(fetched.base_offset())..position) == 0;
            if is_hidden || fetched.batch()?.header().is_control() {
                continue;
            }
            fetched.inflate().map_err(|error| log.unreadable(&fetched, error))?;
            for record in fetched.batch()?.records_from(from) {
                let record = record.map_err(|error| log.unreadable(&fetched, error))?;
                if next_in(&mut ranges, record.offset()) == Some(record.offset()) && visit(&record).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
