//! Reads a partition's records in order, as jobs that borrow from the log's segments.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::locate::RecordLocation;
use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::clients::reader::REMOTE_TIMEOUT;
use crate::clients::reader::{Limits, PartitionReader};
use crate::common::config::Visibility;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::isolation::log_markers::LogMarkers;
use crate::log::{Cursor, Fetched, Log};
use crate::platform::time::Deadline;
use crate::queue::partition::records::Records;
use crate::queue::store::job_record::{JobRecord, is_transactional};

/// A read position in a partition's log.
pub(crate) struct Reader {
    partition: Arc<Partition>,
    /// It is `read_committed` by default. Only a share group can read without the filter.
    reader: PartitionReader<LogMarkers>,
    /// The total size of the batches that were read, after decompression.
    bytes_read: usize,
    /// The offset ranges skipped since the last call to [`take_skipped`](Self::take_skipped), each with the reason.
    skipped: Vec<(Range<Offset>, &'static str)>,
    /// A buffer for the locations of one read.
    found: Vec<RecordLocation>,
    /// Whether the partition's metrics count what this reader reads and skips.
    is_counted: bool,
}

/// The alert reason for jobs that are skipped because they are before the log start.
pub(crate) const DELETED: &str = "they were deleted before the queue delivered them";

/// The size of the batches that a read takes beyond its first.
const FOLLOWING_BYTES_MAX: usize = 256 << 10;

/// What a read returns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The records of one batch.
    OneBatch,
    /// Also those of the small batches that follow it, if they need no decision. They do not know their batches.
    Following,
    /// Those of the same records that have headers.
    Headers,
}

/// The records that one `Reader::read` call returned, and the offset at which reading continues.
pub(crate) struct Read {
    pub(crate) records: Vec<JobRecord>,
    /// The next offset to read. All records before it have been returned or skipped.
    pub(crate) position: Offset,
}

impl Reader {
    pub(crate) fn new(context: &BrokerContext, partition: Arc<Partition>, position: Offset) -> Self {
        let mut cursor = Cursor::mapped(Arc::clone(partition.log()), position);
        cursor.resume();
        let reader = PartitionReader::new(cursor, Some(LogMarkers::filter(context.transaction_coordinator().as_ref())));
        Self { partition, reader, bytes_read: 0, skipped: Vec::new(), found: Vec::new(), is_counted: true }
    }

    /// Keeps the reader out of the partition's metrics, because another one reads the same records.
    pub(crate) fn uncounted(self) -> Self {
        Self { is_counted: false, ..self }
    }

    /// Selects `read_committed` or `read_uncommitted` for the batches that are fetched from now on.
    pub(crate) fn set_read_committed(&mut self, context: &BrokerContext, is_on: bool) {
        if is_on != self.reader.filter.is_some() {
            self.reader.filter = is_on.then(|| LogMarkers::filter(context.transaction_coordinator().as_ref()));
        }
    }

    pub(crate) fn is_read_committed(&self) -> bool {
        self.reader.filter.is_some()
    }

    /// Returns a wrapping counter of the bytes that were read, after decompression.
    pub(crate) fn bytes_read(&self) -> usize {
        self.bytes_read
    }

    /// Returns whether the last read stopped before the end of a batch.
    pub(crate) fn is_inside_batch(&self) -> bool {
        self.reader.rest().is_some()
    }

    /// Returns whether the last read stopped before the end of a transactional batch.
    pub(crate) fn is_inside_transactional_batch(&self) -> bool {
        self.reader.rest().is_some_and(is_transactional)
    }

    /// Returns the next offset to read.
    pub(crate) fn position(&self) -> Offset {
        self.reader.position()
    }

    /// Moves the reader to `offset`, unless it is there.
    pub(crate) fn seek(&mut self, offset: Offset) {
        if offset != self.position() {
            self.reader.seek(offset);
            self.reader.cursor.resume();
        }
    }

    /// Returns whether the next records are still being fetched from another node, or are blocked by an open
    /// transaction.
    pub(crate) fn is_waiting(&self) -> bool {
        let has_arrived = || self.partition.log().remote().is_none() || self.reader.cursor.has_received();
        !self.is_inside_batch() && !self.reader.can_unblock().unwrap_or_else(has_arrived)
    }

    /// Blocks until another node has sent the next batch, after a read that has found nothing. Returns `false` at once if
    /// the log is on this node, or has no more to read before `end`.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn wait_for_remote(&self, end: Offset) -> Result<bool> {
        let mut first_position = None;
        wait_for_arrival(&self.partition, || self.poll_arrival(end, &mut first_position))
    }

    /// Returns the result of [`wait_for_remote`](Self::wait_for_remote), or `None` if that has to wait. The wait also ends if
    /// another thread has moved the reader since the first call, which sets `first_position`.
    pub(super) fn poll_arrival(&self, end: Offset, first_position: &mut Option<Offset>) -> Option<bool> {
        if self.partition.log().remote().is_none() || self.position() >= end {
            return Some(false);
        }
        (*first_position.get_or_insert(self.position()) != self.position() || !self.is_waiting()).then_some(true)
    }

    /// Does [`Cursor::read_ahead`].
    pub(crate) fn read_ahead(&mut self, has_finished: bool) {
        self.reader.cursor.read_ahead(has_finished);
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
    /// As [`Cursor::next`]. The position is then at the first unread record.
    pub(crate) fn read(&mut self, max: usize) -> Result<Read> {
        self.read_with(max, Reach::OneBatch)
    }

    /// Passes up to `max` durable records like [`read`](Self::read), and returns those within `reach`.
    pub(crate) fn read_with(&mut self, max: usize, reach: Reach) -> Result<Read> {
        let located = self.locate(max, reach, Visibility::Durable)?;
        let has_wanted = reach != Reach::Headers || self.found.iter().any(RecordLocation::may_have_headers);
        let records = match located.filter(|_| has_wanted).map(|batch| self.take_found(batch)) {
            Some(records) if reach == Reach::Headers => records.with_headers().collect(),
            Some(records) => records.iter().collect(),
            None => Vec::new(),
        };
        Ok(Read { records, position: self.position() })
    }

    /// Reads like [`read_with`](Self::read_with), but all records that `visibility` allows, and without a handle for each.
    pub(crate) fn read_run(&mut self, max: usize, reach: Reach, visibility: Visibility) -> Result<Option<Records>> {
        let located = self.locate(max, reach, visibility)?;
        Ok(located.filter(|_| !self.found.is_empty()).map(|batch| self.take_found(batch)))
    }

    fn take_found(&self, (fetched, in_first_batch): (Fetched, usize)) -> Records {
        Records::new(fetched, self.found.clone(), in_first_batch)
    }

    /// Puts the locations of up to `max` records into `found`. Returns their first batch, and the number of records from that.
    fn locate(&mut self, max: usize, reach: Reach, visibility: Visibility) -> Result<Option<(Fetched, usize)>> {
        let log = self.partition.log();
        let is_new_batch = !self.is_inside_batch();
        let position = self.position();
        let start = log.start();
        if is_new_batch && position < start {
            self.skipped.push((self.partition.transactions().skip_released(position)..start, DELETED));
            self.reader.seek(start);
        }
        self.found.clear();
        let end = log.visible_end(visibility);
        let fetched = self.reader.read_batch(end, Limits { records: max, bytes: usize::MAX }, &mut self.found);
        let in_first_batch = self.found.len();
        if let Ok(Some(first)) = &fetched
            && reach != Reach::OneBatch
            && self.is_read_committed()
        {
            let room = Limits { records: max - in_first_batch, bytes: FOLLOWING_BYTES_MAX };
            let following_bytes = self.reader.read_following(first, end, room, &mut self.found);
            self.bytes_read = self.bytes_read.wrapping_add(following_bytes);
        }
        self.reader.shed();
        let corrupt =
            if self.is_counted { self.reader.take_skipped(&self.partition) } else { self.reader.take_corrupt() };
        self.skipped
            .extend(corrupt.iter().map(|damage| (damage.from..damage.to, "the log is corrupt at these offsets")));
        let stored_bytes = self.reader.take_bytes_read();
        match fetched {
            // Retention deleted the records during the fetch.
            Err(Error::OffsetOutOfRange { .. }) if self.position() < log.start() => self.locate(max, reach, visibility),
            // Retention deleted them on another node. The next call starts at the new log start.
            Err(Error::OffsetOutOfRange { first, .. }) if self.position() < first => Ok(None),
            Err(error) => Err(error),
            Ok(None) => Ok(None),
            Ok(Some(fetched)) => {
                self.partition.count_read(if self.is_counted { stored_bytes } else { 0 });
                if is_new_batch {
                    self.bytes_read = self.bytes_read.wrapping_add(fetched.len());
                }
                Ok(Some((fetched, in_first_batch)))
            }
        }
    }
}

/// Blocks until `ready` returns a value. Calls it at once, and whenever another node has sent batches of `partition`.
///
/// # Errors
/// [`Error::Timeout`].
pub(super) fn wait_for_arrival<R>(partition: &Partition, ready: impl FnMut() -> Option<R>) -> Result<R> {
    let arrived = partition.visibility_notify(Default::default());
    let after = REMOTE_TIMEOUT;
    let way_out = "check that the partition's nodes are running and that no transaction is open in it, and try again";
    let ready = arrived.wait_without_spinning(Deadline::after(after), ready);
    ready.ok_or(Error::Timeout { what: "reading jobs from another node", after, way_out })
}

/// Returns whether the record at offset `position` is appended, but needs an fsync before `visibility` allows it. Returns `false`
/// if the log has failed, because an fsync is then impossible.
pub(crate) fn wants_sync(log: &Log, position: Offset, visibility: Visibility) -> bool {
    // An append between the two loads must not look like a hidden record.
    position < log.end() && position >= log.visible_end(visibility) && log.failure().is_none()
}
