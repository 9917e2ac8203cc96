//! The fetcher: reads record batches at a consumer's positions and indexes the records in them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::auth::quota::{Meter, QuotaManager, QuotaType};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::commit::PartitionOffset;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::{RawHeaders, RecordView};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::TransactionCoordinator;
use crate::log::isolation::filter::ReadCommittedFilter;
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::log::{Cursor, Fetched};
use crate::platform::time::Deadline;

/// The maximum number of records and bytes that one poll returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

/// One consumer's assigned partitions, and the result of its last fetch.
pub(crate) struct Fetcher {
    assigned: Vec<Assigned>,
    visibility: Visibility,
    limits: Limits,
    isolation_level: IsolationLevel,
    /// The transaction coordinator, for a `read_committed` consumer. The fetcher stores it when the consumer is built
    /// and uses it for each partition that is assigned later.
    coordinator: Option<Arc<dyn TransactionCoordinator>>,
    /// Index in `assigned` of the next partition to read (round-robin).
    next_partition: usize,
    batches: Vec<FetchedBatch>,
    entries: Vec<Entry>,
    skipped: Vec<Corruption>,
    /// Indexes in `assigned` of the partitions in which the last fetch returned or skipped records.
    touched: BTreeSet<usize>,
}

/// An assigned partition and the consumer's read state in it.
struct Assigned {
    topic: Topic,
    meter: Meter,
    partition: Arc<Partition>,
    cursor: Cursor,
    /// Filter for aborted and open transactions. `None` for `read_uncommitted`.
    filter: Option<Box<ReadCommittedFilter>>,
    /// The offset of the next record to return.
    position: Offset,
    /// A fetched batch whose remaining records did not fit in the previous poll.
    rest: Option<Fetched>,
    is_paused: bool,
    /// Bytes read that have not been added to the partition's metrics yet.
    read: usize,
}

/// A record batch from the log, kept alive because the records of the current poll point into its bytes.
struct FetchedBatch {
    fetched: Fetched,
    /// Index of the batch's partition in `assigned`.
    from: usize,
}

/// The location of one fetched record within its record batch. It stores byte ranges, not references, because the
/// `Fetcher` owns both the batch and this value, and a struct cannot borrow from itself.
#[derive(Clone, Copy)]
struct Entry {
    offset: Offset,
    timestamp: Timestamp,
    batch: u32,
    headers_count: u32,
    key: ByteRange,
    value: ByteRange,
    headers: ByteRange,
}

/// A record that stays valid after the next poll. It keeps its log segment memory-mapped until the record is dropped.
pub(crate) struct PinnedRecord {
    fetched: Fetched,
    entry: Entry,
}

impl PinnedRecord {
    pub(crate) fn record(&self) -> RecordView<'_> {
        self.entry.view(self.fetched.bytes())
    }
}

impl Entry {
    /// Returns a view of the record, given the bytes of its batch.
    fn view(self, whole: &[u8]) -> RecordView<'_> {
        RecordView {
            offset: self.offset,
            timestamp: self.timestamp,
            key: self.key.get(whole),
            value: self.value.get(whole),
            headers: RawHeaders { count: self.headers_count, bytes: self.headers.get(whole).unwrap_or_default() },
        }
    }
}

/// A byte range within a batch.
#[derive(Clone, Copy)]
struct ByteRange {
    start: u32,
    len: u32,
}

/// The range that represents a null key or value.
const NULL: ByteRange = ByteRange { start: u32::MAX, len: 0 };

impl ByteRange {
    fn of(part: Option<&[u8]>, whole: &[u8]) -> Self {
        let Some(part) = part else { return NULL };
        // Both addresses are within one batch, which is at most 1 GiB, so the difference fits in a `u32`.
        let start = part.as_ptr().addr().saturating_sub(whole.as_ptr().addr()) as u32;
        Self { start, len: part.len() as u32 }
    }

    fn get(self, whole: &[u8]) -> Option<&[u8]> {
        let Range { start, end } = self.start as usize..self.start as usize + self.len as usize;
        whole.get(start..end)
    }
}

impl Assigned {
    /// Returns whether the partition can be read now, that is, it is neither paused nor throttled.
    fn is_readable(&mut self) -> Result<bool> {
        self.topic.check_open()?;
        Ok(!self.is_paused && self.meter.throttle_time()?.is_zero())
    }

    /// Returns the partition's next record batch before offset `visible` that the consumer's isolation level allows.
    #[inline]
    fn next_batch(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        match &mut self.filter {
            None => self.cursor.next_when_repaired(visible),
            Some(filter) => filter.next(self.partition.log(), &mut self.cursor, visible),
        }
    }

    /// Returns whether the open transaction that blocks this `read_committed` reader may have ended, or `None` if no
    /// transaction blocks the reader.
    fn can_unblock(&self) -> Option<bool> {
        self.filter.as_ref()?.can_unblock(self.partition.log(), &self.cursor)
    }

    /// Moves the position past offsets that retention has deleted, provided that they held only transaction markers and
    /// aborted records, so the consumer has missed nothing. Returns whether the position moved.
    #[cold]
    fn skip_released(&mut self) -> bool {
        let next = self.partition.transactions().skip_released(self.position);
        let has_moved = next > self.position;
        if has_moved {
            self.position = next;
            self.cursor.seek(next);
        }
        has_moved
    }

    /// Adds the bytes that this consumer has read to the partition's metrics. Called once per poll instead of once per
    /// batch, because all consumers of the partition contend for that metric's counter.
    fn record_bytes_read(&mut self) {
        if self.read > 0 {
            self.partition.count_read(std::mem::take(&mut self.read));
        }
    }
}

impl Fetcher {
    pub(crate) fn new(visibility: Visibility, limits: Limits) -> Self {
        Self {
            assigned: Vec::new(),
            visibility,
            limits,
            isolation_level: IsolationLevel::ReadUncommitted,
            coordinator: None,
            next_partition: 0,
            batches: Vec::new(),
            entries: Vec::new(),
            skipped: Vec::new(),
            touched: BTreeSet::new(),
        }
    }

    /// Switches the fetcher to `read_committed`. Must be called before any partition is assigned.
    pub(crate) fn read_committed(&mut self, coordinator: Option<Arc<dyn TransactionCoordinator>>) {
        (self.isolation_level, self.coordinator) = (IsolationLevel::ReadCommitted, coordinator);
    }

    /// Resolves `start` to an offset. For `read_committed`, `Latest` and timestamps are capped at the last stable
    /// offset.
    pub(crate) fn offset_of(&self, partition: &Partition, start: Start) -> Result<Offset> {
        let log = partition.log();
        let offset = log.offset_of(start, self.visibility)?;
        match (&self.coordinator, start) {
            (Some(coordinator), Start::Latest | Start::Timestamp(_)) => {
                Ok(coordinator.last_stable_offset(log.partition_key(), offset)?.max(log.start()))
            }
            _ => Ok(offset),
        }
    }

    /// Adds a partition to read from `position`. The next fetch checks that the position is in range.
    pub(crate) fn assign(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        let partition = Arc::clone(topic.partition(partition)?);
        let cursor = Cursor::new(Arc::clone(partition.log()), position);
        let (topic, meter) = (topic.clone(), topic.meter(QuotaType::Fetch));
        let filter = (self.isolation_level == IsolationLevel::ReadCommitted)
            .then(|| Box::new(ReadCommittedFilter::new(self.coordinator.clone())));
        let assigned =
            Assigned { topic, meter, partition, cursor, filter, position, rest: None, is_paused: false, read: 0 };
        self.assigned.push(assigned);
        Ok(())
    }

    /// Starts reading a partition at `position`, an offset that the consumer group has stored. Unlike
    /// [`assign`](Self::assign), this tolerates an offset that the local replica has not reached yet, because another
    /// node may have stored it.
    pub(crate) fn resume(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        self.assign(topic, partition, position)?;
        self.assigned.last_mut().expect("the partition was just assigned").cursor.resume();
        Ok(())
    }

    /// Removes the partitions selected by `is_theirs` and returns their positions. The last fetch must have been
    /// released with [`release_fetched`](Self::release_fetched).
    pub(crate) fn unassign(&mut self, is_theirs: impl Fn(TopicId, PartitionId) -> bool) -> Vec<PartitionOffset> {
        debug_assert!(
            self.batches.is_empty(),
            "partitions unassigned while {} fetched batches are still held",
            self.batches.len()
        );
        let place = |assigned: &Assigned| (assigned.topic.id(), assigned.partition.name().partition);
        let (gone, kept) = std::mem::take(&mut self.assigned).into_iter().partition(|assigned| {
            let (topic, partition) = place(assigned);
            is_theirs(topic, partition)
        });
        self.assigned = kept;
        self.next_partition = 0;
        let left = |Assigned { topic, partition, position, .. }: Assigned| PartitionOffset {
            topic: topic.id(),
            partition,
            offset: position,
        };
        Vec::into_iter(gone).map(left).collect()
    }

    /// Drops the record batches and corruption reports that the previous `fetch` call kept for the consumer to read.
    pub(crate) fn release_fetched(&mut self) {
        self.batches.clear();
        self.entries.clear();
        self.skipped.clear();
        self.touched.clear();
    }

    pub(crate) fn visibility(&self) -> Visibility {
        self.visibility
    }

    /// Returns the assigned partitions, so that the consumer can wait for their notifications.
    pub(crate) fn partitions(&self) -> Vec<Arc<Partition>> {
        self.assigned.iter().map(|assigned| Arc::clone(&assigned.partition)).collect()
    }

    /// Returns whether a fetch may find records or report that a topic is closed.
    pub(crate) fn is_ready(&self) -> bool {
        let has_next = |assigned: &Assigned| match assigned.partition.log() {
            _ if let Some(has_news) = assigned.can_unblock() => has_news,
            log if log.remote().is_some() => assigned.rest.is_some() || assigned.cursor.has_received(),
            log => assigned.position < log.visible_end(self.visibility) && !assigned.cursor.awaits_repair(),
        };
        self.assigned.iter().any(|assigned| {
            let is_closed = || assigned.topic.check_open().is_err();
            let may_be_read = || !assigned.is_paused && assigned.meter.cached_throttle_time().is_zero();
            (has_next(assigned) && may_be_read()) || is_closed()
        })
    }

    /// Schedules a timer that wakes the tasks waiting on the quota manager `limiter` when the remaining throttle time,
    /// `left`, has passed. Without the timer, nothing would wake a throttled async consumer.
    pub(crate) fn wake_after(&self, left: Duration, limiter: &Arc<QuotaManager>) {
        let Some(context) = self.assigned.first().map(|assigned| assigned.topic.context()) else { return };
        let limiter: Weak<QuotaManager> = Arc::downgrade(limiter);
        if context.fs.allows_threads() {
            // If the timer thread cannot start, the next notification wakes the task instead.
            let _ = context.linger_timer.submit_at(Deadline::after(left), limiter);
        }
    }

    /// Finds the unpaused partition whose throttling ends first, and returns its quota manager and remaining throttle
    /// time. Returns `None` if no partition is throttled.
    pub(crate) fn throttled(&self) -> Option<(&Arc<QuotaManager>, Duration)> {
        let left = |assigned: &Assigned| assigned.meter.cached_throttle_time();
        let throttled = self.assigned.iter().filter(|assigned| !assigned.is_paused && !left(assigned).is_zero());
        throttled.map(|assigned| (assigned.meter.limiter(), left(assigned))).min_by_key(|(_, left)| *left)
    }

    /// Reads the next records of the assigned partitions into this fetcher, up to the poll limits, and advances the
    /// consumer's positions. Returns whether it found records or skipped corruption.
    pub(crate) fn fetch(&mut self) -> Result<bool> {
        self.release_fetched();
        let mut bytes = 0;
        for _ in 0..self.assigned.len() {
            let at = self.next_partition;
            self.next_partition = (self.next_partition + 1) % self.assigned.len();
            let is_due = self.assigned[at].is_readable();
            let fetched = is_due.and_then(|is_due| if is_due { self.fetch_from(at, &mut bytes) } else { Ok(()) });
            self.assigned[at].record_bytes_read();
            if let Err(error) = fetched {
                // Return the records of other partitions first. The next fetch starts at this partition and hits the
                // error again.
                if self.entries.is_empty() && self.skipped.is_empty() {
                    return Err(error);
                }
                self.next_partition = at;
                break;
            }
            if self.entries.len() >= self.limits.records || bytes >= self.limits.bytes {
                break;
            }
        }
        Ok(!self.entries.is_empty() || !self.skipped.is_empty())
    }

    /// Fetches like [`fetch`](Self::fetch), but no more than `records` records.
    pub(crate) fn fetch_at_most(&mut self, records: usize) -> Result<bool> {
        let records_max = self.limits.records;
        self.limits.records = records_max.min(records);
        let fetched = self.fetch();
        self.limits.records = records_max;
        fetched
    }

    fn fetch_from(&mut self, at: usize, bytes: &mut usize) -> Result<()> {
        let assigned = &mut self.assigned[at];
        let visible = assigned.partition.log().visible_end(self.visibility);
        while self.entries.len() < self.limits.records && *bytes < self.limits.bytes {
            let mut fetched = match assigned.rest.take() {
                Some(rest) => rest,
                None => {
                    let fetched = assigned.next_batch(visible);
                    let mut skipped = assigned.cursor.take_skipped();
                    if let Some(filter) = &mut assigned.filter {
                        skipped.extend(filter.take_skipped());
                    }
                    for damage in skipped {
                        assigned.partition.count_skipped(damage.to - damage.from);
                        assigned.position = assigned.position.max(damage.to);
                        self.skipped.push(damage);
                        self.touched.insert(at);
                    }
                    if matches!(fetched, Err(Error::OffsetOutOfRange { .. })) && assigned.skip_released() {
                        continue;
                    }
                    match fetched? {
                        Some(fetched) => {
                            assigned.meter.charge(fetched.len());
                            assigned.read += fetched.len();
                            fetched
                        }
                        None => {
                            // Also skip offsets that compaction removed at the end of a segment.
                            assigned.position = assigned.position.max(assigned.cursor.position());
                            return Ok(());
                        }
                    }
                }
            };
            let room = self.limits.records - self.entries.len();
            let (batch, lent) = (self.batches.len() as u32, self.entries.len());
            match index_records(assigned, &mut fetched, batch, room, &mut self.entries) {
                Ok(()) => {}
                Err(error) => {
                    // The position has not moved, so the next poll reports the error again.
                    assigned.cursor.seek(assigned.position);
                    return Err(error);
                }
            }
            self.touched.insert(at);
            if self.entries.len() == lent {
                // Compaction left only the batch header, which does not count towards the poll's limits.
                continue;
            }
            *bytes += fetched.len();
            if assigned.position < fetched.end_offset() {
                assigned.rest = Some(fetched.clone());
            }
            self.batches.push(FetchedBatch { fetched, from: at });
        }
        Ok(())
    }

    /// Returns the number of records in the last fetch.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total size of the batches in the last fetch.
    #[cfg(feature = "dashboard")]
    pub(crate) fn fetched_bytes(&self) -> usize {
        self.batches.iter().map(|lent| lent.fetched.len()).sum()
    }

    /// Returns the record at `index` in the last fetch, with its topic and partition.
    pub(crate) fn record(&self, index: usize) -> Option<(RecordView<'_>, &Topic, PartitionId)> {
        let entry = self.entries.get(index)?;
        let lent = &self.batches[entry.batch as usize];
        let assigned = &self.assigned[lent.from];
        Some((entry.view(lent.fetched.bytes()), &assigned.topic, assigned.partition.name().partition))
    }

    /// Returns an owned handle to the record at `index` in the last fetch. The handle stays valid after the next fetch.
    pub(crate) fn pin_record(&self, index: usize) -> Option<PinnedRecord> {
        let entry = *self.entries.get(index)?;
        Some(PinnedRecord { fetched: self.batches[entry.batch as usize].fetched.clone(), entry })
    }

    /// Returns the corrupt ranges that the last fetch skipped.
    pub(crate) fn skipped(&self) -> &[Corruption] {
        &self.skipped
    }

    /// Returns the new position of each partition in which the last fetch returned or skipped records.
    pub(crate) fn fetched_offsets(&self) -> Vec<PartitionOffset> {
        let lent = self.touched.iter().map(|at| {
            let Assigned { topic, partition, position, .. } = &self.assigned[*at];
            PartitionOffset { topic: topic.id(), partition: Arc::clone(partition), offset: *position }
        });
        lent.collect()
    }

    pub(crate) fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        let assigned = self.find_mut(partition)?;
        assigned.position = assigned.partition.log().check_offset(offset)?;
        assigned.cursor.seek(offset);
        assigned.rest = None;
        Ok(())
    }

    /// Rewinds a partition to an offset that was read earlier. If retention has deleted that offset, the next fetch
    /// fails.
    pub(crate) fn rewind_to(&mut self, place: TopicIdPartition, offset: Offset) {
        let place_of = |assigned: &Assigned| (assigned.topic.id(), assigned.partition.name().partition);
        if let Some(assigned) = self.assigned.iter_mut().find(|assigned| place_of(assigned) == place)
            && assigned.position != offset
        {
            assigned.position = offset;
            assigned.cursor.seek(offset);
            assigned.rest = None;
        }
    }

    /// Resolves `start` to an offset, seeks to it and returns it.
    pub(crate) fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = self.offset_of(&assigned.partition, start)?;
        self.seek(partition, position)?;
        Ok(position)
    }

    /// Pauses or resumes a partition.
    pub(crate) fn pause(&mut self, partition: &TopicPartition, is_paused: bool) -> Result<()> {
        self.find_mut(partition)?.is_paused = is_paused;
        Ok(())
    }

    /// Returns the paused partitions.
    pub(crate) fn paused(&self) -> Vec<TopicPartition> {
        let paused = self.assigned.iter().filter(|assigned| assigned.is_paused);
        paused.map(|assigned| assigned.partition.name().clone()).collect()
    }

    /// Returns the age of the next unread record in a partition, or `None` if there is none.
    pub(crate) fn age_of_next(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let log = assigned.partition.log();
        let position = match assigned.filter {
            Some(_) if log.remote().is_none() && self.lag_of(assigned) == 0 => return Ok(None),
            Some(_) => assigned.partition.transactions().next_readable(log, assigned.position, LAG_SCAN_BYTES),
            None => assigned.partition.transactions().skip_released(assigned.position),
        };
        let next = log.time_of_next(position, log.visible_end(self.visibility))?;
        Ok(next.map(|time| assigned.topic.context().clock.since(time)))
    }

    /// Validates `offset` for a commit. It must be in the log and must not exceed the partition's position.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`], [`Error::CommitAhead`] or [`Error::OffsetOutOfRange`].
    pub(crate) fn prepare_commit(&self, partition: &TopicPartition, offset: Offset) -> Result<PartitionOffset> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = assigned.position;
        if offset > position {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position });
        }
        let log = assigned.partition.log();
        let is_deleted = offset < log.start();
        let offset = if is_deleted { assigned.partition.transactions().skip_released(offset) } else { offset };
        let offset = log.check_offset(offset)?;
        Ok(PartitionOffset { topic: assigned.topic.id(), partition: Arc::clone(&assigned.partition), offset })
    }

    /// Checks that the position of each partition selected by `is_meant` is within its log.
    ///
    /// # Errors
    /// Returns [`Error::OffsetOutOfRange`] for the first position that is not.
    pub(crate) fn check_positions(&self, is_meant: impl Fn(&TopicPartition) -> bool) -> Result<()> {
        let mut meant = self.assigned.iter().filter(|assigned| is_meant(assigned.partition.name()));
        meant.try_for_each(|assigned| assigned.partition.log().check_offset(assigned.position).map(drop))
    }

    /// Returns the topic ID and partition number of each assigned partition.
    pub(crate) fn partition_keys(&self) -> BTreeSet<TopicIdPartition> {
        self.assigned.iter().map(|assigned| (assigned.topic.id(), assigned.partition.name().partition)).collect()
    }

    pub(crate) fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.find(partition).map(|assigned| assigned.position)
    }

    pub(crate) fn positions(&self) -> Vec<(TopicPartition, Offset)> {
        self.assigned.iter().map(|assigned| (assigned.partition.name().clone(), assigned.position)).collect()
    }

    pub(crate) fn topic_of(&self, partition: &TopicPartition) -> Option<TopicId> {
        self.find(partition).map(|assigned| assigned.topic.id())
    }

    pub(crate) fn lag(&self) -> u64 {
        self.assigned.iter().map(|assigned| self.lag_of(assigned)).sum()
    }

    pub(crate) fn partition_lag(&self, partition: &TopicPartition) -> Option<u64> {
        self.find(partition).map(|assigned| self.lag_of(assigned))
    }

    fn lag_of(&self, assigned: &Assigned) -> u64 {
        if assigned.can_unblock() == Some(false) {
            return 0;
        }
        let log = assigned.partition.log();
        let counted = if assigned.filter.is_some() { Counted::Committed } else { Counted::All };
        assigned.partition.transactions().lag(log, assigned.position..log.visible_end(self.visibility), counted)
    }

    fn find(&self, partition: &TopicPartition) -> Option<&Assigned> {
        self.assigned.iter().find(|assigned| assigned.partition.name() == partition)
    }

    fn find_mut(&mut self, partition: &TopicPartition) -> Result<&mut Assigned> {
        let found = self.assigned.iter_mut().find(|assigned| assigned.partition.name() == partition);
        found.ok_or_else(|| not_assigned(partition))
    }

    /// Rewinds the positions, so that the next poll returns the records of the last fetch again.
    pub(crate) fn rewind_last_fetch(&mut self) {
        // Iterate in reverse, so that each partition ends up at the offset of its first record.
        for entry in self.entries.iter().rev() {
            let assigned = &mut self.assigned[self.batches[entry.batch as usize].from];
            (assigned.position, assigned.rest) = (entry.offset, None);
        }
        for at in &self.touched {
            let assigned = &mut self.assigned[*at];
            assigned.cursor.seek(assigned.position);
        }
    }
}

fn not_assigned(partition: &TopicPartition) -> Error {
    Error::NotAssigned { partition: partition.clone() }
}

/// Appends to `entries` the location of each record in `fetched` from the consumer's position on, up to `room` records,
/// and advances the position past them. `batch` is the index of `fetched` among the current poll's batches.
fn index_records(
    assigned: &mut Assigned,
    fetched: &mut Fetched,
    batch: u32,
    room: usize,
    entries: &mut Vec<Entry>,
) -> Result<()> {
    let log = assigned.partition.log();
    fetched.inflate().map_err(|error| log.unreadable(fetched, error))?;
    let before = (entries.len(), assigned.position);
    let whole = fetched.bytes();
    for record in fetched.batch()?.records_from(assigned.position).take(room) {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                (_, assigned.position) = before;
                entries.truncate(before.0);
                return Err(log.unreadable(fetched, error));
            }
        };
        entries.push(Entry {
            offset: record.offset,
            timestamp: record.timestamp,
            batch,
            headers_count: record.headers.count,
            key: ByteRange::of(record.key, whole),
            value: ByteRange::of(record.value, whole),
            headers: ByteRange::of(Some(record.headers.bytes), whole),
        });
        assigned.position = record.offset + 1;
    }
    if entries.len() - before.0 < room {
        // The batch is exhausted. After compaction, its end offset can be well past its last record.
        assigned.position = fetched.end_offset();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::common::record::Record;

    #[test]
    fn topic_deleted_during_fetch_keeps_other_topics_records() {
        let broker = Broker::in_memory().expect("a broker");
        let mut fetcher = Fetcher::new(Visibility::default(), Limits { records: 500, bytes: 1 << 20 });
        let topics = ["a", "b"].map(|name| broker.topic(name).create().expect("a topic"));
        for topic in &topics {
            topic.producer().expect("a producer").send(Record::new("v")).expect("sent");
            fetcher.assign(topic, 0, 0).expect("there");
        }
        topics[1].delete_with(|| Ok(())).expect("deleted");
        assert!(fetcher.fetch().expect("the remaining topic's records are returned first"));
        assert_eq!(fetcher.len(), 1);
        assert!(matches!(fetcher.fetch(), Err(Error::TopicDeleted { .. })));
    }

    #[test]
    fn poll_succeeds_while_a_topic_is_being_deleted() {
        for is_in_group in [false, true] {
            let broker = Broker::in_memory().expect("a broker");
            let [_, gone] = ["a", "b"].map(|name| broker.topic(name).create().expect("a topic"));
            let start = Start::Earliest;
            let builder = if is_in_group { broker.consumer("g", start) } else { broker.reader(start) };
            let mut consumer = builder.topics(["a", "b"]).build().expect("a consumer");
            // Simulate a deletion that has closed the topic but not yet updated the registry.
            gone.delete_with(|| Ok(())).expect("deleted");
            for _ in 0..3 {
                assert!(consumer.poll(Duration::ZERO).expect("the other topic still exists").is_none());
            }
            assert_eq!(consumer.positions().len(), 1);
        }
    }
}
